//! The error of a command for people, and the texts of any error's causes.

use std::error::Error;
use std::iter::successors;

use crate::tls::refusal::with_advice;

/// A failed command: one sentence for the user, with the cause and the next step.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    message: String,
    #[source]
    source: Option<Box<dyn Error + Send + Sync>>,
    code: u8,
}

/// Exit codes that say more than 1. `pgherdctl` has the same.
#[derive(Clone, Copy, Debug)]
pub enum FailureKind {
    /// The command needs other options, or an answer.
    Usage = 2,
    /// The cluster does not accept the token.
    Denied = 4,
    /// Another host does not answer, or does not reach this one.
    Unreachable = 7,
    /// What was begun has not finished in time.
    Unfinished = 8,
}

impl Failure {
    /// A failure with the exit code 1.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), source: None, code: 1 }
    }

    /// Sets the exit code.
    pub fn of_kind(self, kind: FailureKind) -> Self {
        Self { code: kind as u8, ..self }
    }

    /// The exit code of the program.
    pub fn code(&self) -> u8 {
        self.code
    }

    /// Adds the cause.
    pub fn because(self, error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { source: Some(error.into()), ..self }
    }
}

/// Returns an error with its causes, on one line.
pub fn chain(error: &dyn Error) -> String {
    causes(error).join(": ")
}

/// Returns the texts of an error and of its causes. A cause that the text before it already ends with is left out,
/// because some libraries repeat their source in their own text. A refused certificate gets its next step.
pub fn causes(error: &dyn Error) -> Vec<String> {
    let mut texts: Vec<String> = successors(Some(error), |error| (*error).source()).map(ToString::to_string).collect();
    texts.dedup_by(|cause, before| before.ends_with(cause.as_str()));
    let last = texts.pop();
    texts.extend(last.map(with_advice));
    texts
}
