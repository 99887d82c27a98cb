//! The agent as a service of systemd or as the process of a container.

pub(crate) mod departure;
pub mod init;
pub mod notify;
pub(crate) mod replacement;
pub(super) mod volume;
