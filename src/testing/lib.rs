//! What the tests of several crates share. No program depends on this crate.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "only tests run this code")]

pub mod fuzz;
pub mod growth;
pub mod released;
pub mod rng;

/// The root of the repository.
pub const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
