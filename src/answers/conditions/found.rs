//! What the files of the catalogue find: conditions, and readings of the topics that they have looked at.

use super::kind::Kind;
use crate::documents::Severity;
use crate::view::{Part, Runbook, Step};

/// Something that is wrong with a cluster now.
#[derive(Clone, Debug, PartialEq)]
pub struct Condition {
    /// Its entry of the catalogue.
    pub kind: &'static Kind,
    /// [`Severity::Ok`] if it belongs to work that goes well, such as the first copy of a new member.
    pub severity: Severity,
    /// The member that has it; `None`: it concerns several, or the cluster.
    pub member: Option<String>,
    /// The Citus group that has it, which is 0 without Citus; `None`: it concerns all.
    pub group: Option<i64>,
    /// A sentence without a full stop, with the evidence.
    pub text: String,
    /// More evidence, which may change with time. Commands compare `text` before and after their work.
    pub detail: Option<String>,
    /// What ends it. The steps after the first one are alternatives.
    pub advice: Vec<Step>,
    /// The page that leads to its repair.
    pub runbook: Runbook,
    /// Whether it may be a moment of a planned change. That is not so if a program has reported an error.
    pub may_pass: bool,
    /// Whether `text` ends with the words of another program. They may end with a path or a command.
    pub is_quoting: bool,
}

impl Condition {
    /// The text with its detail.
    pub fn sentence(&self) -> String {
        self.detail.iter().fold(self.text.clone(), |text, detail| format!("{text} ({detail})"))
    }

    pub(super) fn on(&mut self, member: &str) -> &mut Self {
        self.member = Some(member.to_owned());
        self
    }

    pub(super) fn within(&mut self, part: &Part) -> &mut Self {
        self.group = Some(part.group);
        self
    }

    /// Adds the error of a program, in that program's words.
    pub(super) fn because(&mut self, error: Option<&str>) -> &mut Self {
        self.text.extend(error.map(|error| format!(": {error}")));
        self.may_pass &= error.is_none();
        self.is_quoting |= error.is_some();
        self
    }

    pub(super) fn detail(&mut self, detail: impl Into<Option<String>>) -> &mut Self {
        self.detail = detail.into();
        self
    }

    pub(super) fn next(&mut self, step: Step) -> &mut Self {
        self.steps([step])
    }

    pub(super) fn steps(&mut self, steps: impl IntoIterator<Item = Step>) -> &mut Self {
        self.advice.extend(steps);
        self
    }

    pub(super) fn say(&mut self, advice: impl Into<String>) -> &mut Self {
        self.next(Step::say(advice))
    }

    pub(super) fn critical_if(&mut self, is_critical: bool) -> &mut Self {
        self.severity = if is_critical { Severity::Critical } else { self.severity };
        self
    }

    pub(super) fn expected_if(&mut self, is_expected: bool) -> &mut Self {
        self.severity = if is_expected { Severity::Ok } else { self.severity };
        self
    }

    /// Names the runbook that the evidence points to.
    pub(super) fn see(&mut self, runbook: Option<Runbook>) -> &mut Self {
        self.runbook = runbook.unwrap_or(self.runbook);
        self
    }
}

/// A topic that was looked at.
#[derive(Clone, Debug)]
pub(super) struct Reading {
    pub(super) topic: &'static str,
    /// What is said of the topic if it has no condition.
    pub(super) text: String,
    pub(super) value: Option<f64>,
    pub(super) limit: Option<f64>,
    /// Only `doctor` shows it.
    pub(super) is_of_setup: bool,
}

impl Reading {
    pub(super) fn value(&mut self, value: impl Into<Option<f64>>) -> &mut Self {
        self.value = value.into();
        self
    }

    pub(super) fn limit(&mut self, limit: impl Into<Option<f64>>) -> &mut Self {
        self.limit = limit.into();
        self
    }
}

/// The results so far.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) conditions: Vec<Condition>,
    pub(super) readings: Vec<Reading>,
}

impl Found {
    pub(super) fn raise(&mut self, kind: &'static Kind, text: impl Into<String>) -> &mut Condition {
        let at = self.conditions.len();
        self.conditions.push(Condition {
            kind,
            severity: kind.severity,
            member: None,
            group: None,
            text: text.into(),
            detail: None,
            advice: Vec::new(),
            runbook: kind.runbook(),
            may_pass: kind.may_pass,
            is_quoting: false,
        });
        &mut self.conditions[at]
    }

    /// Records that a topic of `check` and `doctor` was looked at.
    pub(super) fn state(&mut self, topic: &'static str, text: impl Into<String>) -> &mut Reading {
        let at = self.readings.len();
        self.readings.push(Reading { topic, text: text.into(), value: None, limit: None, is_of_setup: false });
        &mut self.readings[at]
    }

    /// Records that a topic of `doctor` was looked at.
    pub(super) fn setup(&mut self, topic: &'static str, text: impl Into<String>) -> &mut Reading {
        let reading = self.state(topic, text);
        reading.is_of_setup = true;
        reading
    }
}
