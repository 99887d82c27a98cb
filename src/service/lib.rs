//! What the agent and the service for etcd need as services: messages to systemd, the change to a new program, and the
//! last error.

pub mod last_error;
pub mod notify;
pub mod replacement;
