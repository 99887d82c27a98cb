//! The agent beside each PostgreSQL server, and the other commands of `pgherd`.

mod backups;
mod citus;
pub mod commands;
mod config;
mod cycle;
mod dcs_refusal;
mod declared;
pub mod fencing;
mod file_thread;
pub mod lifecycle;
mod logs;
mod operations;
mod ports;
mod prewarm;
mod rotation;
pub mod service;
mod serving;
mod shared_state;
mod sites;
mod upgrades;

pub use cycle::executor::ExitReason;
pub use cycle::member_urls::MemberUrls;
pub use cycle::run::{Rules, Runner};
pub use fencing::failsafe_term::FailsafeTerm;
pub use fencing::lease::{DeadlineState, FreezeDeadline, LeaderLease};
pub use fencing::promise::LastLeader;
pub use fencing::witnesses::{WitnessHost, Witnesses};
pub use ports::{ConfigSource, EffectiveConfig, Peers, Ports, ReloadScope};
pub use shared_state::SharedState;
pub use sites::SiteExchange;
#[doc(hidden)]
pub use sites::SiteExchange as SiteLink;
