//! The command line of `pgherd`, and its commands that do not run the loop themselves.

pub mod cli;
pub mod container;
pub mod generate;
pub mod host_probe;
pub mod inspection;
pub mod replay;
pub mod store;
pub mod validate;
