//! Why the work on a link has stopped.

use std::error::Error;
use std::fmt;

use pgherd_answers::exit::Exit;
use pgherd_cluster::printable;
use pgherd_io::failure;

/// What one look of a wait has found.
pub(crate) type Look<T> = pgherd_operations::waiter::Look<T, LinkError>;

/// A failure or a refusal. It is displayed with its causes, as one sentence.
#[derive(Debug)]
pub struct LinkError {
    /// The result of the command.
    pub exit: Exit,
    /// What has failed.
    pub message: String,
    /// The causes, outermost first.
    pub causes: Vec<String>,
    /// What to do next.
    pub hint: Option<String>,
    /// The error of one of the [ports](crate::ports), which their owner gets back.
    pub of_port: Option<Box<dyn Error + Send + Sync>>,
}

impl LinkError {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { exit: Exit::Failed, message: message.into(), causes: Vec::new(), hint: None, of_port: None }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(message).with_exit(Exit::Usage)
    }

    pub(crate) fn with_exit(self, exit: Exit) -> Self {
        Self { exit, ..self }
    }

    pub(crate) fn because(self, cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        let causes = failure::causes(&*cause.into());
        Self { causes: causes.iter().map(|text| printable::without_error_numbers(text)).collect(), ..self }
    }

    pub(crate) fn next(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }
}

impl fmt::Display for LinkError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.causes.iter().try_for_each(|cause| write!(f, ": {cause}"))
    }
}

impl Error for LinkError {}
