//! The agent as a service of systemd or as the process of a container.

pub mod departure;
pub mod first_process;
pub(super) mod volume;
