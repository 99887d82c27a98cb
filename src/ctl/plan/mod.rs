//! What the plans of all commands that change a cluster have in common: their input, their questions and their
//! refusals.
//!
//! A plan is a pure function. It takes each answer from [`PromptAnswers`] where it needs it. If an answer is missing,
//! the plan returns the question ([`NotReady::Ask`]). The caller asks the operator, adds the answer, and runs the plan
//! again from the start. So each answer is checked before the next question, and a test passes all answers as a list.
//! After a wrong answer ([`NotReady::AskAgain`]), the caller asks the same question again.

use jiff::ZonedDateTime;

use pgherd_cluster::ClusterView;

use pgherd_answers::exit::Exit;
use pgherd_answers::view::Mode;

pub(super) mod commits;
pub(super) mod configuration;
pub(super) mod lockout;
pub(super) mod overrides;
pub(super) mod past_time;
pub(super) mod restart;
pub(super) mod roll;
pub(super) mod schedule;
pub(super) mod switchover;
pub(super) mod targets;
pub(super) mod upgrade;

use schedule::{InvalidTimestamp, Schedule};

/// The input of a plan besides the command's arguments.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlanInput<'a> {
    /// The name of the cluster, as the operator typed it.
    pub cluster: &'a str,
    /// The DCS snapshot.
    pub view: &'a ClusterView,
    /// The modes of the dynamic configuration.
    pub mode: Mode,
    /// The current time in the local time zone.
    pub now: &'a ZonedDateTime,
    /// Ask no questions (`--force`, `--yes` or `--dry-run`).
    pub is_confirmed: bool,
    /// Skip safety checks (`--force`).
    pub is_forced: bool,
    /// Refuse probable typing errors, which patronictl ignores or interprets, and ask in pgherdctl's words.
    pub is_strict: bool,
}

impl PlanInput<'_> {
    /// The holder of the leader key.
    pub(super) fn leader(&self) -> Option<&str> {
        self.view.leader_name().map(|name| name.as_str())
    }

    /// Parses `--scheduled` or the answer to its question. `None` means at once.
    ///
    /// # Errors
    ///
    /// The text is not a valid time, or in strict mode a probable typing error.
    pub(super) fn parse_schedule(&self, text: &str) -> Result<Option<Schedule>, Refusal> {
        let at = Schedule::parse(text, self.now)?;
        match at.as_ref().and_then(|at| at.guesses.first()).filter(|_| self.is_strict) {
            Some(guess) => Err(Refusal::from(InvalidTimestamp { text: text.to_owned() }).advise(guess.to_string())),
            None => Ok(at),
        }
    }

    /// Selects the time: that of `--scheduled` (`option`), else the answer to the question for it. `None` means at
    /// once. `question` returns patronictl's question with this example.
    ///
    /// # Errors
    ///
    /// The question has no answer yet, or the time is wrong.
    pub(super) fn select_time(
        &self,
        option: Option<&str>,
        question: impl FnOnce(&str) -> String,
        answers: &mut PromptAnswers<'_>,
    ) -> Result<Option<Schedule>, NotReady> {
        let text = match option {
            Some("") if self.is_strict => {
                let refusal = Refusal::new("the value of --scheduled is empty").with_exit(Exit::Usage);
                return Err(NotReady::Refuse(refusal.advise("check the variables of the script, or write `now`")));
            }
            Some(text) => text,
            None if self.is_confirmed => "",
            None => {
                let in_one_hour = self.now.saturating_add(jiff::SignedDuration::from_hours(1));
                let example = in_one_hour.strftime("%Y-%m-%dT%H:%M").to_string();
                let question = match self.is_strict {
                    true => format!("When? For example {example}"),
                    false => question(&example),
                };
                answers.text(question, "now", "--scheduled, or with --yes for now")?
            }
        };
        self.parse_schedule(text).map_err(|refusal| self.refuse_value(refusal, option))
    }

    /// Refuses a value. If it is not from the command line (`option`), the operator has typed it as an answer, and
    /// pgherdctl asks again.
    pub(super) fn refuse_value(&self, refusal: Refusal, option: Option<&str>) -> NotReady {
        let is_answer = option.is_none() && !self.is_confirmed;
        if is_answer && self.is_strict { NotReady::AskAgain(refusal) } else { NotReady::Refuse(refusal) }
    }
}

/// A question to the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Prompt {
    /// Asks for a line of text. An empty answer means the default.
    Text {
        /// The question, without the default and the colon.
        text: String,
        /// The default.
        default: String,
        /// The command-line option that answers it.
        option: &'static str,
    },
    /// Asks for yes or no. The default is no.
    Confirm {
        /// The question.
        text: String,
    },
}

/// The operator's answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PromptAnswer {
    /// A line of text; the default if the answer was empty.
    Text(String),
    /// Yes or no.
    Confirm(bool),
}

/// Why a command cannot be executed as requested. Nothing has been changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The reason, in patronictl's words if it has the same check.
    pub reason: String,
    /// A clearer reason for pgherdctl, where patronictl's is unclear.
    pub pgherdctl_reason: Option<String>,
    /// What to do instead.
    pub advice: Option<String>,
    /// The result of the command.
    pub exit: Exit,
}

impl Refusal {
    /// A refusal with [`Exit::Failed`] and without advice.
    pub fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), pgherdctl_reason: None, advice: None, exit: Exit::Failed }
    }

    /// Adds what to do instead.
    pub fn advise(self, advice: impl Into<String>) -> Self {
        Self { advice: Some(advice.into()), ..self }
    }

    /// Adds a reason that pgherdctl prints instead of patronictl's.
    pub fn for_pgherdctl(self, text: impl Into<String>) -> Self {
        Self { pgherdctl_reason: Some(text.into()), ..self }
    }

    /// Replaces the result of the command.
    pub fn with_exit(self, exit: Exit) -> Self {
        Self { exit, ..self }
    }
}

impl From<InvalidTimestamp> for Refusal {
    fn from(error: InvalidTimestamp) -> Self {
        let reason = format!("`{}` is not a valid time", error.text);
        Self::new(error.to_string()).for_pgherdctl(reason).advise("write it like 2030-01-31T04:00+01:00, or now")
    }
}

/// Why a plan is not complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NotReady {
    /// The operator must answer this question first.
    Ask(Prompt),
    /// The last answer is not valid: the operator must answer the question again.
    AskAgain(Refusal),
    /// The command cannot be executed.
    Refuse(Refusal),
}

impl From<Refusal> for NotReady {
    fn from(refusal: Refusal) -> Self {
        Self::Refuse(refusal)
    }
}

/// The answers so far in the order of the questions. The plan takes one after the other.
#[derive(Debug)]
pub(super) struct PromptAnswers<'a> {
    given: &'a [PromptAnswer],
    at: usize,
}

impl<'a> PromptAnswers<'a> {
    /// Starts with the first answer.
    pub(super) fn new(given: &'a [PromptAnswer]) -> Self {
        Self { given, at: 0 }
    }

    /// Takes the answer to a question for text. `option` is the command-line option that answers it, for the error
    /// message.
    ///
    /// # Errors
    ///
    /// The question has no answer yet.
    pub(super) fn text(
        &mut self,
        text: impl Into<String>,
        default: impl Into<String>,
        option: &'static str,
    ) -> Result<&'a str, NotReady> {
        match self.next() {
            Some(PromptAnswer::Text(answer)) => Ok(answer),
            Some(PromptAnswer::Confirm(_)) | None => {
                Err(NotReady::Ask(Prompt::Text { text: text.into(), default: default.into(), option }))
            }
        }
    }

    /// Takes the answer to a yes-or-no question. After a no, the plan is refused; patronictl then prints `aborted`.
    ///
    /// # Errors
    ///
    /// The question has no answer yet, or the answer is no.
    pub(super) fn confirm(&mut self, text: impl Into<String>, aborted: &str) -> Result<(), NotReady> {
        match self.next() {
            Some(PromptAnswer::Confirm(true)) => Ok(()),
            Some(PromptAnswer::Confirm(false)) => {
                Err(Refusal::new(aborted).for_pgherdctl("not confirmed: nothing was changed").into())
            }
            Some(PromptAnswer::Text(_)) | None => Err(NotReady::Ask(Prompt::Confirm { text: text.into() })),
        }
    }

    fn next(&mut self) -> Option<&'a PromptAnswer> {
        let answer = self.given.get(self.at);
        self.at += 1;
        answer
    }
}
