//! The result of reading the file of a member, for `pgherdctl migrate check`.

use crate::{Finding, LocalConfig, PostgresConfig};

/// What an agent would say about the configuration of a member. Each message contains the place of its setting.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Inspection {
    /// Whether the member belongs to this host, so that its paths and programs were checked.
    pub is_this_host: bool,
    /// The configuration, as far as it can be used.
    pub local: Option<LocalConfig>,
    /// The settings of its server, as far as they can be used.
    pub postgres: Option<PostgresConfig>,
    /// Reasons why an agent would not start.
    pub errors: Vec<Finding>,
    /// Values that the schema does not allow, with the expected value. Neither Patroni nor pgherd checks it at its
    /// start.
    pub invalid: Vec<(Finding, String)>,
    /// What an agent would replace, ignore or warn about.
    pub warnings: Vec<Finding>,
    /// Settings that Patroni does not know and that the member needs, with what to do instead.
    pub unknown_to_patroni: Vec<(Finding, String)>,
}
