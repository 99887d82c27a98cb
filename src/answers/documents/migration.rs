//! The document of `migrate check`.

use serde::Serialize;

use super::{Document, HealthFinding, Severity};

/// The findings about the configuration files of members that change between Patroni and pgherd: `migrate check`. The
/// topic of each finding is a setting.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MigrationCheck {
    /// True for the change back to Patroni.
    pub back: bool,
    /// The worst severity of all findings.
    pub severity: Severity,
    /// The files, in the order of the command line.
    pub files: Vec<CheckedFile>,
    /// The findings about several files together.
    pub findings: Vec<HealthFinding>,
}

impl Document for MigrationCheck {
    const KIND: &'static str = "MigrationCheck";
}

/// A member's configuration file.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CheckedFile {
    /// Its path.
    pub path: String,
    /// The cluster; null if the file cannot be used.
    pub cluster: Option<String>,
    /// The member; null if the file cannot be used.
    pub member: Option<String>,
    /// Whether the member belongs to this host. Only then were its paths, programs and certificates checked.
    pub this_host: bool,
    /// The findings about this file alone, the worst first.
    pub findings: Vec<HealthFinding>,
}
