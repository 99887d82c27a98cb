//! What the agent and the service for etcd share as services: messages to systemd, and the change to a new program.

pub mod notify;
pub mod replacement;
