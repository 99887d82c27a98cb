//! Configuration documents and their rules. This module parses text and maps; the callers read the files.

pub mod access_rules;
pub mod address;
pub mod backup;
pub mod by_role;
pub mod ciphers;
pub mod citus;
pub mod command_line;
pub mod dcs;
pub mod declared;
pub mod difflib;
pub mod duration;
pub mod dynamic;
pub mod etcd_servers;
mod finding;
#[cfg(feature = "testing")]
pub mod fixtures;
pub mod fleet;
pub mod generate;
pub mod ignored;
pub mod inspection;
pub mod keepalive;
mod local;
pub mod merge;
pub mod new_member;
pub mod open_access;
mod operator;
mod origin;
pub mod overlay;
pub mod parameters;
pub mod pg_environment;
pub mod places;
pub mod pooler;
pub mod postgresql;
mod reader;
pub mod recommended;
pub mod repository;
pub mod schema;
pub mod second_site;
mod secret;
pub mod secret_files;
pub mod secret_settings;
pub mod sizing;
pub mod spilo;
pub mod yaml;

pub use backup::{BackupConfig, BackupPolicy};
pub use citus::CitusConfig;
pub use dcs::{
    Consistency, ConsulConfig, DcsConfig, Etcd3Config, ExhibitorConfig, KubernetesConfig, ServicePort, ZooKeeperConfig,
};
pub use dynamic::{Dynamic, FastFailover, PAUSE_UNTIL, StandbyCluster, SynchronousMode, TimingLimits};
pub use finding::{ConfigError, Finding, MissingSetting, Severity};
pub use keepalive::Keepalive;
pub use local::{
    BootstrapConfig, CtlConfig, GuardMode, LocalConfig, LogConfig, RestApiConfig, VerifyClient, WatchdogConfig,
    WatchdogMode,
};
pub use operator::OperatorConfig;
pub use origin::Origins;
pub use postgresql::{Credentials, FailedCopies, PostgresConfig};
pub use secret::Secret;
