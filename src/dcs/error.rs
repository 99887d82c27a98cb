//! Errors of the DCS, grouped by what the caller can do about them.

use std::error::Error;

/// A failed DCS operation. A condition that did not hold is not an error but a normal result.
#[derive(Debug, thiserror::Error)]
pub enum DcsError {
    /// No usable response before the deadline: connection failure, timeout or lost quorum. It is unknown whether a
    /// write was applied. A leader that cannot renew its key for this reason demotes or enters failsafe mode.
    #[error("DCS is not accessible: {what}")]
    Unavailable {
        /// Endpoint and operation, for the message.
        what: String,
        /// The error of the client library.
        #[source]
        source: Option<Box<dyn Error + Send + Sync>>,
    },
    /// The server denies this user the operation. The write was not applied.
    #[error("the DCS denied {what}")]
    Denied {
        /// Operation and key, for the message.
        what: String,
        /// The server's error message.
        #[source]
        source: Option<Box<dyn Error + Send + Sync>>,
    },
    /// The server rejected the request for another reason, such as a quota or limit. The write was not applied.
    #[error("the DCS refused {what}")]
    Refused {
        /// Operation and key, for the message.
        what: String,
        /// The server's error message.
        #[source]
        source: Option<Box<dyn Error + Send + Sync>>,
    },
    /// The configuration does not describe a usable DCS. The text names the section and the remedy.
    #[error("{0}")]
    Config(String),
}

impl DcsError {
    /// The error when the connection of a command is used for an operation of a member.
    pub(super) fn not_a_member(what: &str) -> Self {
        Self::Refused { what: format!("{what}: this connection belongs to no member"), source: None }
    }

    /// The error as the field `error` of a log line, which then contains the causes, too. `%error` has the first text
    /// only.
    pub(super) fn field(&self) -> &(dyn Error + 'static) {
        self
    }

    /// Creates the error [`DcsError::Unavailable`] without an underlying error.
    pub fn unavailable(what: impl Into<String>) -> Self {
        Self::Unavailable { what: what.into(), source: None }
    }
}

/// Returns the message of the last cause in the chain, which is the most specific one.
pub(super) fn root_cause(error: &(dyn Error + 'static)) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    pgherd_io::tls::refusal::with_advice(last.to_string())
}
