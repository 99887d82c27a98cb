//! Starts, finds and ends processes: those of the server, PostgreSQL's tools and the operator's scripts.

pub mod callbacks;
pub(super) mod client_backends;
pub(crate) mod essence;
pub mod freeze;
pub(super) mod leftovers;
pub mod orphans;
pub mod process;
pub mod process_tree;
pub mod programs;
pub(crate) mod relay;
pub mod server_processes;
pub(super) mod sockets;
pub mod supervisor;
