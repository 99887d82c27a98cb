//! The error of a command for people, and the texts of any error's causes.

use std::error::Error;
use std::iter::successors;

/// A failed command: one sentence for the user, with the cause and the next step.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    message: String,
    #[source]
    source: Option<Box<dyn Error + Send + Sync>>,
}

impl Failure {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), source: None }
    }

    pub(crate) fn because(self, error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { source: Some(error.into()), ..self }
    }
}

/// Returns an error with its causes, on one line.
pub(crate) fn chain(error: &dyn Error) -> String {
    causes(error).join(": ")
}

/// Returns the texts of an error and of its causes. A cause that the text before it already ends with is left out,
/// because some libraries repeat their source in their own text.
pub fn causes(error: &dyn Error) -> Vec<String> {
    let mut texts: Vec<String> = successors(Some(error), |error| (*error).source()).map(ToString::to_string).collect();
    texts.dedup_by(|cause, before| before.ends_with(cause.as_str()));
    texts
}
