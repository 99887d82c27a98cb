//! PostgreSQL high availability, wire-compatible with Patroni.
//!
//! The book in `src/guide` (`make book`) has pages for operators and for developers. Developers start with
//! `architecture.md` and `glossary.md`.
//!
//! # Layers
//!
//! A module imports only modules of lower layers, not those beside it. `tests/programs/architecture.rs` checks this,
//! and lists the few exceptions.
//!
//! ```text
//! programs     pgherdctl · pgherd                 arguments, runtime, exit code
//! applications ctl · agent · demo · setup         connect the modules below
//! procedures   operations · etcd                  long operations; the cluster's own etcd servers
//! services     service                            systemd, and the change to a new program
//! modules      ha · api · postgres · dcs · store  one task each; ha has no I/O
//! system       io                                 clocks, files, TLS; not for ha
//! data         cluster · config                   plain data: no async, I/O, clock, randomness or logging
//! ```

pub mod agent;
pub mod api;
pub mod cluster;
pub mod config;
pub mod ctl;
pub mod dcs;
pub mod demo;
pub mod etcd;
#[cfg(test)]
mod fuzz;
pub mod generated;
#[cfg(test)]
mod growth;
pub mod ha;
pub mod io;
pub mod operations;
pub mod postgres;
mod service;
pub mod setup;
pub mod store;

/// The version that members publish: the Patroni release with which this program is compatible. Patroni falls back to
/// older formats if a member publishes a version below 4.0.0.
pub const COMPATIBLE_VERSION: &str = "4.1.5";

/// The version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
