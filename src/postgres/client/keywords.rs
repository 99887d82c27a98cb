//! The keywords of a connection, and the error for a wrong one.

use std::collections::BTreeMap;

use crate::PgError;

/// Connection keywords by name.
pub type Keywords = BTreeMap<String, String>;

/// Why connection parameters cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}")]
pub struct ConnInfoError {
    /// What is wrong.
    pub problem: String,
    /// What to do about it.
    pub hint: String,
}

impl ConnInfoError {
    pub(crate) fn new(problem: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { problem: problem.into(), hint: hint.into() }
    }
}

impl From<ConnInfoError> for PgError {
    fn from(unusable: ConnInfoError) -> Self {
        Self::Refused(format!("{}; {}", unusable.problem, unusable.hint))
    }
}
