//! PostgreSQL high availability, wire-compatible with Patroni.
//!
//! The book in `docs` (`make book`) has pages for operators and for developers. Developers start with
//! `architecture.md` and `glossary.md`.
//!
//! # Layers
//!
//! Each layer is a crate in a directory of `src`, and its `Cargo.toml` names the layers that it may use. This crate has
//! the programs, and gives the layers their public paths.
//!
//! ```text
//! programs     pgherdctl · pgherd · demo · setup  arguments, runtime, exit code; this crate
//!              chart                              the hook of the Helm chart; this crate
//! applications ctl · agent                        connect the layers below
//! diagnosis    answers                            conditions, documents and text; no I/O
//! procedures   operations · etcd                  long operations; the cluster's own etcd servers
//! services     service                            systemd, and the change to a new program
//! modules      ha · api · postgres · dcs · store  one task each; ha has no I/O
//! system       io                                 clocks, files, TLS; not for ha
//! data         cluster · config                   plain data: no async, I/O, clock, randomness or logging
//! ```

pub mod chart;
pub mod demo;
pub mod generated;
pub mod setup;

pub use pgherd_agent as agent;
pub use pgherd_api as api;
pub use pgherd_cluster as cluster;
pub use pgherd_cluster::{COMPATIBLE_VERSION, VERSION};
pub use pgherd_config as config;
pub use pgherd_ctl as ctl;
pub use pgherd_dcs as dcs;
pub use pgherd_etcd as etcd;
pub use pgherd_ha as ha;
pub use pgherd_io as io;
pub use pgherd_operations as operations;
pub use pgherd_postgres as postgres;
pub use pgherd_store as store;
