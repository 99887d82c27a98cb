//! The results of reading a configuration: findings, which do not stop it, and errors, which do.

use std::fmt;

use super::origin::Origins;
use super::yaml::YamlError;

/// How severe a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// For information only.
    Info,
    /// A value was replaced or ignored.
    Warning,
    /// A whole part of the document was ignored.
    Error,
}

/// A remark about a document. Findings are returned, not logged: the caller decides where to report them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// How severe it is.
    pub severity: Severity,
    /// The setting, as keys joined by dots. Empty for a remark about no setting in particular.
    pub path: String,
    /// The sentence for the log. It names the setting, so that it can be understood without `path`.
    pub message: String,
}

impl Finding {
    /// A value was replaced or ignored.
    pub fn warning(path: impl Into<String>, message: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, path: path.into(), message: message.into() }
    }

    /// A whole part of the document was ignored.
    pub fn error(path: impl Into<String>, message: impl Into<String>) -> Self {
        Self { severity: Severity::Error, path: path.into(), message: message.into() }
    }

    /// Adds the place of the setting to the message. A finding without a path stays as it is.
    #[must_use]
    pub fn located(self, origins: &Origins) -> Self {
        if self.path.is_empty() {
            return self;
        }
        Self { message: origins.locate(&self.path, &self.message), ..self }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Why the configuration cannot be used. Each message says what to do.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum ConfigError {
    /// A file, or the variable that replaces it, is not valid YAML.
    #[error("invalid config file {name}: {cause}")]
    Yaml {
        /// Name of the file or variable.
        name: String,
        /// The syntax error with its position.
        cause: YamlError,
    },
    /// The top level of a file is not a mapping.
    #[error("invalid config file {name}: {name} does not contain a dict; its top level must be `key: value` lines")]
    NotAMap {
        /// Name of the file or variable.
        name: String,
    },
    /// There are neither files nor variables.
    #[error("Config is empty. Name a configuration file, or set PATRONI_* variables")]
    Empty,
    /// Required settings are missing.
    #[error("{}", missing_text(.0))]
    Missing(Vec<MissingSetting>),
    /// A value cannot be used.
    #[error("{path}: {message}")]
    Invalid {
        /// The setting, as keys joined by dots.
        path: String,
        /// What is wrong, and what is expected.
        message: String,
    },
    /// The scheme of `--dcs-url` is not a supported kind of DCS.
    #[error("Unknown dcs scheme: {0}")]
    UnknownDcsScheme(String),
}

/// A required setting that is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingSetting {
    /// The setting, as keys joined by dots.
    pub path: &'static str,
    /// What to add to the configuration.
    pub advice: &'static str,
    /// The place of its section, or else the name of the file.
    pub place: Option<String>,
}

fn missing_text(missing: &[MissingSetting]) -> String {
    let line = |key: &MissingSetting| {
        let place = key.place.as_ref().map(|place| format!(" ({place})")).unwrap_or_default();
        format!("{} is not defined: {}{place}", key.path, key.advice)
    };
    missing.iter().map(line).collect::<Vec<_>>().join("\n")
}

pub(super) fn invalid(path: &str, message: impl Into<String>) -> ConfigError {
    ConfigError::Invalid { path: path.to_owned(), message: message.into() }
}

impl ConfigError {
    /// Adds the place of the settings to the message.
    #[must_use]
    pub fn located(self, origins: &Origins) -> Self {
        match self {
            Self::Invalid { path, message } => {
                let message = origins.locate(&path, &message);
                Self::Invalid { path, message }
            }
            Self::Missing(missing) => {
                let place = |key: MissingSetting| MissingSetting { place: origins.of(key.path), ..key };
                Self::Missing(missing.into_iter().map(place).collect())
            }
            other => other,
        }
    }
}
