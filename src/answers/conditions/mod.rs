//! The catalogue of conditions: all that can be wrong with a cluster, derived from [`Facts`] by [`Health::of`]. Pure.
//!
//! `list`, `check`, `doctor`, `explain`, `wait`, `top`, `web`, the metric `pgherd_condition`, its alerts and the
//! reference are views of it. They select and format conditions, and judge nothing.
//!
//! A file of this directory declares its entries with `kinds!`, and raises them in its function `find`. A cause names
//! its consequences, so the files of causes import those of symptoms.

pub mod access;
pub mod addresses;
pub mod backups;
pub mod citus;
pub mod clients;
pub mod commits;
pub mod contact;
pub mod damage;
pub mod dcs;
pub mod declared;
pub mod disk;
pub mod failover;
pub mod leader;
pub mod logical;
pub mod maintenance;
pub mod members;
pub mod poolers;
pub mod quorum;
pub mod rejoining;
pub mod replication;
pub mod settings;
pub mod two_sites;
pub mod writes;

mod catalogue;
mod facts;
mod found;
mod health;
mod kind;
mod repairs;
mod topics;
pub(crate) mod vacancy;

pub use catalogue::catalogue;
pub use facts::{CheckLimits, Facts, Latency, PoolerTrial};
pub use found::Condition;
pub use health::{Health, SETTLING};
pub use kind::{Impact, Kind};

#[cfg(test)]
mod tests;
