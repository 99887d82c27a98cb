//! The error of a command, as data. [`super::output::report`] formats and prints it.

use std::error::Error;

use pgherd_answers::exit::Exit;
use pgherd_cluster::operations::running::RunOutcome;
use pgherd_cluster::printable;
use pgherd_dcs::DcsError;
use pgherd_io::failure;

/// What usually follows if the operator does not confirm a command.
pub(super) const NOTHING_CHANGED: &str = "nothing was changed";

/// Why the command ended; decides the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The command did not do what was requested.
    Failed(Exit),
    /// The input ended before a question was answered.
    Aborted,
    /// The operator pressed Ctrl-C.
    Interrupted,
    /// The reader of the output has closed the pipe (`| head`). The output is dropped, and the command goes on.
    ClosedPipe,
}

/// What an error concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ErrorSubject {
    /// The DCS has no keys of this cluster: its name may be misspelt.
    UnknownCluster(String),
    /// One of several members that the command works on.
    Member(String),
    /// The DCS does not answer.
    SilentDcs,
}

/// Why a command stopped.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct CtlError {
    /// Why the command ended.
    pub kind: ErrorKind,
    /// What failed. As patronictl, this is its exact text.
    pub message: String,
    /// A clearer message for pgherdctl, where patronictl's is unclear.
    pub pgherdctl_message: Option<String>,
    /// What to do next.
    pub hint: Option<String>,
    /// The cluster or member concerned, if a caller needs to know it.
    pub about: Option<Box<ErrorSubject>>,
    /// The operator has pressed Ctrl-C after a change had begun, so the cursor is behind `^C`.
    pub(super) follows_interrupt: bool,
    /// Whether patronictl does not print the causes.
    hides_causes: bool,
    #[source]
    source: Option<Box<dyn Error + Send + Sync>>,
}

/// A member has not done in the DCS what it was asked for. This is the `source` of a [`DcsError`], whose own text would
/// blame the DCS.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(super) struct MemberFailure {
    pub(super) text: String,
    pub(super) advice: Option<&'static str>,
}

impl CtlError {
    fn of(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            pgherdctl_message: None,
            hint: None,
            about: None,
            follows_interrupt: false,
            hides_causes: false,
            source: None,
        }
    }

    /// A failure or a refusal. As patronictl, the program prints the message after `Error: `.
    pub fn new(message: impl Into<String>) -> Self {
        Self::of(ErrorKind::Failed(Exit::Failed), message)
    }

    /// The operator has pressed Ctrl-C after a change had begun.
    pub(super) fn after_interrupt(message: impl Into<String>) -> Self {
        Self { follows_interrupt: true, ..Self::new(message) }
    }

    /// The operator has answered no. `consequence` says what has not happened therefore.
    pub(super) fn not_confirmed(consequence: &str) -> Self {
        Self::new(format!("not confirmed: {consequence}"))
    }

    /// Wrong usage that the command-line parser cannot detect.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(message).with_exit(Exit::Usage)
    }

    /// The result of the command.
    pub fn exit(&self) -> Exit {
        match self.kind {
            ErrorKind::Failed(exit) => exit,
            _ => Exit::Failed,
        }
    }

    /// Replaces the result, which is [`Exit::Failed`] by default.
    pub fn with_exit(mut self, exit: Exit) -> Self {
        self.kind = ErrorKind::Failed(exit);
        self
    }

    /// Combines the result with that of the earlier operations of the same command.
    pub fn after(self, earlier: Option<Exit>) -> Self {
        match (self.kind, earlier) {
            (ErrorKind::Failed(exit), Some(earlier)) => self.with_exit(earlier.and(exit)),
            _ => self,
        }
    }

    /// The input ended before a question was answered.
    pub fn aborted() -> Self {
        Self::of(ErrorKind::Aborted, "the input ended before the question was answered")
            .next("answer it, or use --force where the command has it")
    }

    /// A question that cannot be asked, because stdin is not a terminal. `flag` is the option that answers it.
    pub fn cannot_ask(question: &str, flag: &str) -> Self {
        let question = question.trim().trim_end_matches(':');
        let question = question.trim_end_matches("[y/N]").trim_end_matches("[y/N/e]").trim();
        Self::usage(format!("cannot ask \"{question}\": stdin is not a terminal"))
            .next(format!("answer it with {flag}"))
    }

    /// The error after Ctrl-C.
    pub fn interrupted() -> Self {
        Self::of(ErrorKind::Interrupted, "interrupted")
    }

    /// The error if stdout or stderr cannot be written.
    pub fn output(error: std::io::Error) -> Self {
        if error.kind() == std::io::ErrorKind::BrokenPipe {
            return Self::of(ErrorKind::ClosedPipe, "closed pipe");
        }
        Self::new("could not write the output").because(error)
    }

    /// A failed DCS operation. `what` says what failed.
    pub fn dcs(what: impl Into<String>, error: DcsError) -> Self {
        let hint = match &error {
            DcsError::Unavailable { source: Some(source), .. } if is_about_certificate(source.as_ref()) => {
                "check the certificates: the server's must be valid and signed by `cacert`, and yours accepted by it"
            }
            DcsError::Unavailable { .. } => {
                "check that the endpoints are right (-d, or the DCS section of the configuration file) and answer"
            }
            DcsError::Denied { .. } => "check the DCS user, its password and its permissions",
            DcsError::Refused { .. } => "see the log of the DCS; if it is full: pgherdctl runbook dcs-down",
            DcsError::Config(_) => "correct the DCS section of the configuration file, or use -d",
        };
        let exit = match &error {
            DcsError::Unavailable { .. } => Exit::Unreachable,
            DcsError::Denied { .. } => Exit::Denied,
            DcsError::Refused { .. } => Exit::Failed,
            DcsError::Config(_) => Exit::Usage,
        };
        let about = (exit == Exit::Unreachable).then(|| Box::new(ErrorSubject::SilentDcs));
        if let Some(failure) =
            std::error::Error::source(&error).and_then(|source| source.downcast_ref::<MemberFailure>())
        {
            let hint = failure.advice.map(str::to_owned);
            return Self { about, hint, ..Self::new(what).because(failure.text.clone()).with_exit(exit) };
        }
        Self { about, ..Self::new(what).because(error).next(hint).with_exit(exit) }
    }

    /// Fails unless a long operation is done.
    pub fn unless_done(outcome: &RunOutcome) -> Result<(), Self> {
        let error = Self {
            hint: outcome.next.clone(),
            source: outcome.cause.clone().map(Into::into),
            ..Self::new(&outcome.message)
        };
        let exit = Exit::of_run(outcome.result);
        if exit == Exit::Done { Ok(()) } else { Err(error.with_exit(exit)) }
    }

    /// Whether nothing was done, because the DCS does not answer.
    pub fn is_about_silent_dcs(&self) -> bool {
        self.about.as_deref() == Some(&ErrorSubject::SilentDcs) && self.exit() == Exit::Unreachable
    }

    /// Adds a message that pgherdctl prints instead of patronictl's.
    pub fn for_pgherdctl(mut self, text: impl Into<String>) -> Self {
        self.pgherdctl_message = Some(text.into());
        self
    }

    /// Adds what the operator can do next.
    pub fn next(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Adds a further next step.
    pub(crate) fn also(self, hint: &str) -> Self {
        let hints = Vec::from_iter(self.hint.as_deref().into_iter().chain([hint])).join("; ");
        self.next(hints)
    }

    /// Adds the cluster or member that the error concerns.
    pub fn about(mut self, about: ErrorSubject) -> Self {
        self.about = Some(Box::new(about));
        self
    }

    /// The name of the cluster if the DCS has no keys of it.
    pub fn unknown_cluster(&self) -> Option<&str> {
        if let Some(ErrorSubject::UnknownCluster(name)) = self.about.as_deref() { Some(name) } else { None }
    }

    /// The member that the error concerns, if it is about one.
    pub fn member(&self) -> Option<&str> {
        if let Some(ErrorSubject::Member(name)) = self.about.as_deref() { Some(name) } else { None }
    }

    /// Adds the cause.
    pub fn because(mut self, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        self.source = Some(source.into());
        self
    }

    /// Makes patronictl print the message without its causes.
    pub fn without_causes_in_patronictl(mut self) -> Self {
        self.hides_causes = true;
        self
    }

    /// The text that patronictl prints after `Error: `.
    pub fn as_patronictl(&self) -> String {
        let causes = if self.hides_causes { Vec::new() } else { self.causes() };
        std::iter::once(self.message.clone()).chain(causes).collect::<Vec<_>>().join(": ")
    }

    /// The causes, outermost first.
    pub fn causes(&self) -> Vec<String> {
        let causes = Error::source(self).map(failure::causes).unwrap_or_default();
        causes.iter().map(|text| printable::without_error_numbers(text)).collect()
    }
}

/// Whether a connection has failed because of a certificate, which may have expired.
fn is_about_certificate(error: &(dyn Error + 'static)) -> bool {
    error.to_string().contains("certificate") || error.source().is_some_and(is_about_certificate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_certificate_has_its_own_hint() {
        let hint = |cause: &str| {
            let error = DcsError::Unavailable { what: "reading".to_owned(), source: Some(cause.into()) };
            CtlError::dcs("could not read", error).hint.unwrap()
        };
        assert!(hint("invalid peer certificate: certificate expired").contains("`cacert`"));
        assert!(hint("connection refused").contains("endpoints"));
    }
}
