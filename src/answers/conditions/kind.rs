//! An entry of the catalogue: what is the same for all conditions with one code.

use crate::documents::Severity;
use crate::view::{Runbook, Topic};

/// What a condition means for the cluster, in ascending order. That decides which views show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impact {
    /// Nothing fails yet, but the next fault would be worse than necessary. `doctor` shows it.
    Risk,
    /// The members work, but an operator has something left to do.
    Notice,
    /// A part of the cluster does not work.
    Fault,
    /// Applications cannot write, or what they write will be lost.
    Outage,
}

impl Impact {
    /// The word in documents.
    pub fn word(self) -> &'static str {
        match self {
            Self::Risk => "risk",
            Self::Notice => "notice",
            Self::Fault => "fault",
            Self::Outage => "outage",
        }
    }
}

/// An entry of the catalogue.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// Its name in documents, metrics and alerts. A code is never renamed, and never gets another meaning.
    pub code: &'static str,
    /// Its description in the reference.
    pub meaning: &'static str,
    /// What it means for the cluster.
    pub impact: Impact,
    /// The topic of `check` and `doctor`.
    pub topic: &'static str,
    /// Its severity, unless a measured value makes it worse.
    pub severity: Severity,
    /// Commands that change the cluster wait for its end, as a problem of this part.
    pub holds_up: Option<Topic>,
    /// A healthy cluster has it for a moment while its leader changes or a member joins.
    pub may_pass: bool,
    /// Whether the agents have its facts, and publish it as a metric.
    pub has_metric: bool,
    /// The alert that finds it by other metrics, which also members with Patroni or an earlier agent may have.
    pub alert: Option<&'static str>,
    pub(super) page: Option<Runbook>,
    pub(super) explains: &'static [&'static Kind],
    pub(super) explains_own: &'static [&'static Kind],
}

impl PartialEq for Kind {
    fn eq(&self, other: &Self) -> bool {
        self.code == other.code
    }
}

impl Kind {
    /// The page that leads to its repair, unless its evidence points to another one.
    pub fn runbook(&self) -> Runbook {
        self.page.or_else(|| Runbook::of_topic(self.topic)).unwrap_or(Runbook::Settings)
    }

    pub(super) const fn fault(topic: &'static str) -> Self {
        Self {
            code: "",
            meaning: "",
            impact: Impact::Fault,
            topic,
            severity: Severity::Warning,
            holds_up: None,
            may_pass: false,
            has_metric: true,
            alert: None,
            page: None,
            explains: &[],
            explains_own: &[],
        }
    }

    pub(super) const fn outage(topic: &'static str) -> Self {
        Self { impact: Impact::Outage, ..Self::fault(topic).critical() }
    }

    pub(super) const fn notice(topic: &'static str) -> Self {
        Self { impact: Impact::Notice, ..Self::fault(topic) }
    }

    /// A risk has no metric by default: everybody may read the metrics, and some risks are open doors.
    pub(super) const fn risk(topic: &'static str) -> Self {
        Self { impact: Impact::Risk, ..Self::fault(topic).metric(false) }
    }

    /// Something that was not tried, so that `doctor` does not call its topic ok.
    pub(super) const fn doubt(topic: &'static str) -> Self {
        Self::risk(topic).unknown()
    }

    pub(super) const fn critical(self) -> Self {
        Self { severity: Severity::Critical, ..self }
    }

    pub(super) const fn unknown(self) -> Self {
        Self { severity: Severity::Unknown, ..self }
    }

    /// Names another runbook than the topic has.
    pub(super) const fn see(self, runbook: Runbook) -> Self {
        Self { page: Some(runbook), ..self }
    }

    pub(super) const fn holds_up(self, topic: Topic) -> Self {
        Self { holds_up: Some(topic), ..self }
    }

    pub(super) const fn may_pass(self) -> Self {
        Self { may_pass: true, ..self }
    }

    pub(super) const fn metric(self, has_metric: bool) -> Self {
        Self { has_metric, ..self }
    }

    pub(super) const fn alert(self, name: &'static str) -> Self {
        Self { alert: Some(name), ..self }
    }

    /// Names its consequences anywhere in its Citus group. Constants cannot refer to each other in a circle, so each
    /// chain of causes has an end.
    pub(super) const fn explains(self, explains: &'static [&'static Kind]) -> Self {
        Self { explains, ..self }
    }

    /// Names its consequences on the same member.
    pub(super) const fn explains_own(self, explains_own: &'static [&'static Kind]) -> Self {
        Self { explains_own, ..self }
    }
}

/// Declares the entries of one file, and their list `KINDS`. The name is the code, and the comment is the meaning.
macro_rules! kinds {
    ($($(#[doc = $meaning:literal])+ $code:ident = $kind:expr;)+) => {
        $(
            $(#[doc = $meaning])+
            pub const $code: &Kind = &Kind { code: stringify!($code), meaning: concat!($($meaning),+), ..$kind };
        )+
        pub(crate) const KINDS: &[&Kind] = &[$($code),+];
    };
}

pub(super) use kinds;
