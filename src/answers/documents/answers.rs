//! The documents of `check`, `doctor`, `explain`, `forecast` and `runbook`.

use serde::Serialize;

use super::Document;
use crate::view::{Runbook, ShownRole, WaitingCommits};
use pgherd_cluster::{Event, EventKind};

/// The severity of a finding, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// No problem.
    Ok,
    /// The state is unknown.
    Unknown,
    /// An operator should look at it.
    Warning,
    /// An operator must act now.
    Critical,
}

impl Severity {
    /// What an event means for an operator.
    pub fn of(event: &Event) -> Self {
        let serves =
            |state: &String| ["running", "streaming", "in archive recovery"].iter().any(|word| state.contains(word));
        match event.kind {
            EventKind::Leader if event.after.is_none() => Self::Critical,
            EventKind::Leader if event.before.is_some() => Self::Warning,
            EventKind::Member if !event.after.as_ref().is_some_and(serves) => Self::Warning,
            EventKind::Warning => Self::Warning,
            EventKind::Cluster
            | EventKind::Leader
            | EventKind::Timeline
            | EventKind::Member
            | EventKind::Request
            | EventKind::Sync
            | EventKind::Config
            | EventKind::Backup
            | EventKind::Operation
            | EventKind::Access
            | EventKind::Decision
            | EventKind::Idle
            | EventKind::Agent
            | EventKind::Postgres
            | EventKind::Other => Self::Ok,
        }
    }
}

/// Something that is wrong with a cluster now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Condition"))]
pub struct ConditionEntry {
    /// Its code in the reference of conditions, such as `NO_LEADER`.
    pub code: &'static str,
    /// The severity; `ok` if it belongs to work that goes well, such as the first copy of a new member.
    pub severity: Severity,
    /// `outage`, `fault`, `notice` or `risk`.
    pub impact: &'static str,
    /// The member that has it; null if it concerns several, or the cluster.
    pub member: Option<String>,
    /// The Citus group that has it; null without Citus, or if it concerns all.
    pub group: Option<i64>,
    /// A sentence without a full stop, with the evidence.
    pub text: String,
    /// The code of the condition that it is a consequence of; null for a root cause.
    pub caused_by: Option<&'static str>,
    /// What ends it. The steps after the first one are alternatives.
    pub next: Vec<String>,
    /// The runbook for it.
    pub runbook: Runbook,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Finding"))]
pub struct HealthFinding {
    /// The topic: `leader`, `lag` and so on.
    pub topic: String,
    /// The severity.
    pub severity: Severity,
    /// The finding, a sentence without a full stop.
    pub text: String,
    /// The measured value, in the unit of the topic; null if there is none.
    pub value: Option<f64>,
    /// The limit for a warning, in the same unit; null if there is none.
    pub limit: Option<f64>,
    /// What to do; null if there is nothing to do.
    pub next: Option<String>,
    /// The runbook for it; null if there is nothing to do, and in `migrate check`.
    pub runbook: Option<Runbook>,
    /// The conditions that it is made of.
    pub conditions: Vec<ConditionEntry>,
}

impl HealthFinding {
    /// A finding without a value.
    pub fn new(topic: &str, severity: Severity, text: impl Into<String>) -> Self {
        let runbook = Runbook::of_topic(topic).filter(|_| severity != Severity::Ok);
        Self {
            topic: topic.to_owned(),
            severity,
            text: text.into(),
            value: None,
            limit: None,
            next: None,
            runbook,
            conditions: Vec::new(),
        }
    }

    /// Names the runbook for the cause, if that is known, in place of the one for the topic.
    pub fn caused_by(self, cause: Option<Runbook>) -> Self {
        Self { runbook: self.runbook.map(|of_topic| cause.unwrap_or(of_topic)), ..self }
    }

    /// Adds the measured value.
    pub fn value(self, value: f64) -> Self {
        Self { value: Some(value), ..self }
    }

    /// Adds the limit for the value.
    pub fn limit(self, limit: f64) -> Self {
        Self { limit: Some(limit), ..self }
    }

    /// Adds what to do, unless the severity is [`Severity::Ok`].
    pub fn next(self, next: impl Into<String>) -> Self {
        let next = (self.severity != Severity::Ok).then(|| next.into());
        Self { next, ..self }
    }
}

/// The findings for a monitoring system: `check`. Units of the values: `members` and `restart` are numbers of members,
/// `scheduled` is the number of scheduled restarts and switchovers, `lag` is in bytes, `archive` is the number of
/// waiting segments, `backup` is the age of the newest backup in seconds, `settings` is the number of PostgreSQL
/// settings that differ between the members, and `pause` and `dcs` are 0 or 1.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Check {
    /// The cluster.
    pub cluster: String,
    /// The worst severity of the findings.
    pub severity: Severity,
    /// All findings.
    pub findings: Vec<HealthFinding>,
}

impl Document for Check {
    const KIND: &'static str = "Check";
}

/// The findings about the configuration of a cluster: `doctor`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Diagnosis {
    /// The cluster.
    pub cluster: String,
    /// The worst severity of the findings.
    pub severity: Severity,
    /// All findings, the worst first.
    pub findings: Vec<HealthFinding>,
}

impl Document for Diagnosis {
    const KIND: &'static str = "Diagnosis";
}

/// The explanation of a cluster's or a member's state: `explain`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Explanation {
    /// The cluster.
    pub cluster: String,
    /// The subject: `leader`, `failover`, `switchover`, or a member's name.
    pub about: String,
    /// The answer, a sentence.
    pub answer: String,
    /// The reasons, one sentence each.
    pub reasons: Vec<String>,
    /// What to do about the most urgent root cause. The steps after the first one are alternatives.
    pub next: Vec<String>,
    /// The runbook for the most urgent problem; null if there is none.
    pub runbook: Option<Runbook>,
    /// The present conditions, the most urgent root cause first.
    pub conditions: Vec<ConditionEntry>,
    /// For each member, whether it could lead.
    pub members: Vec<MemberChance>,
    /// Why commits wait; null if they do not.
    pub commit_wait: Option<WaitingCommits>,
    /// What the loss of the leader would cost. Only for `failover`, and while there is a leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forecast: Option<Forecast>,
}

impl Document for Explanation {
    const KIND: &'static str = "Explanation";
}

/// What a member would do if the leader were lost now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ChanceWord {
    /// It is the leader.
    Leads,
    /// It would take over. If several members would, the first one to reach the DCS becomes the leader.
    WouldLead,
    /// It would leave the leadership to another member.
    WouldWait,
    /// It cannot take over.
    CannotLead,
}

/// What a member needs to take over, and what else matters when the leader is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RequirementWord {
    /// Its REST API answers.
    Rest,
    /// Its lag behind the leader's published position is at most `maximum_lag_on_failover`.
    Lag,
    /// No other candidate has more WAL.
    Wal,
    /// It is on the timeline of the cluster, and a restore has not discarded its WAL.
    Timeline,
    /// With synchronous replication: the key `sync` names it.
    Sync,
    /// Its tags allow it.
    Tags,
    /// If members have sites: it is in that of the last leader, or no candidate with the same WAL is.
    Site,
    /// No other candidate with the same WAL has a higher priority.
    Priority,
    /// Its watchdog works, if one is required.
    Watchdog,
    /// With failsafe mode: the key `failsafe` names it.
    Failsafe,
    /// It has not promised a primary without the DCS to let it lead.
    Promise,
    /// Maintenance mode is off.
    Pause,
    /// A guard stops its PostgreSQL if its agent ends.
    Guard,
    /// The leader's lease, which must end first unless the leader releases it.
    Lease,
    /// It has the slots of the logical consumers; only present if the leader has such slots.
    Consumers,
}

/// Whether a requirement is met.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RequirementVerdict {
    /// It is met.
    Met,
    /// It is not met, but that does not prevent a takeover by itself.
    Warning,
    /// It is not met, and the member cannot take over.
    Unmet,
    /// It is not known.
    Unknown,
}

/// A requirement with the value on which it depends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RequirementCheck {
    /// The requirement.
    pub requirement: RequirementWord,
    /// Whether it is met.
    pub verdict: RequirementVerdict,
    /// The value in words; empty if the verdict says everything.
    pub text: String,
    /// The value as a number: `lag` in bytes, `wal` as a position, `timeline`, `priority`, `lease` in seconds that are
    /// left; null for all others, and if unknown.
    pub value: Option<i64>,
    /// The limit for this number; null if there is none.
    pub limit: Option<i64>,
}

/// A member with all values that decide whether it can lead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MemberChance {
    /// Its name.
    pub name: String,
    /// Its role.
    pub role: ShownRole,
    /// What it would do.
    pub chance: ChanceWord,
    /// Why it would not take over; null if it would, or if it is the leader.
    pub why: Option<String>,
    /// Its lag behind the leader; null if unknown.
    pub lag_bytes: Option<u64>,
    /// Its timeline; null if unknown.
    pub timeline: Option<u32>,
    /// Its `failover_priority`, which decides between members with the same WAL. 0: it must not lead.
    pub priority: i64,
    /// Whether its REST API answers.
    pub reachable: bool,
    /// Whether a guard would stop its PostgreSQL if its agent ended; null if unknown, because the member runs Patroni.
    pub guarded: Option<bool>,
    /// Each requirement for a takeover. For the leader, only those that concern it.
    pub requirements: Vec<RequirementCheck>,
}

/// What happens if the leader is lost now: `forecast`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Forecast {
    /// The cluster.
    pub cluster: String,
    /// The current leader; null if there is none.
    pub leader: Option<String>,
    /// The next leaders in order of succession. Members in one group have the same WAL; the first one to reach the DCS
    /// becomes the leader. A later group takes over only if all members before it are lost, too.
    pub successors: Vec<Vec<String>>,
    /// The members that could not take over, with the reasons.
    pub excluded: Vec<Excluded>,
    /// The consequences of each fault.
    pub faults: Vec<FaultCost>,
    /// Why commits wait now; null if they do not.
    pub commit_wait: Option<WaitingCommits>,
    /// The slots of logical consumers that would not work on a next leader, as sentences.
    pub consumers: Vec<String>,
    /// Why no member takes over if the leader's whole host is lost: the cluster's own etcd needs it. Else null.
    pub etcd_obstacle: Option<String>,
    /// Why no member takes over if the leader's whole host is lost: other members run on it, too. Else absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine_obstacle: Option<String>,
    /// The other hosts that the cluster's own etcd needs, as a sentence; null if there are none.
    pub needed_hosts: Option<String>,
    /// With five members or more: what happens if the leader and its successor are lost at once, as a sentence. Else
    /// null.
    pub double_loss: Option<String>,
    /// If members have sites: which of them wait because of that, and what happens if the leader's site is lost, as
    /// sentences.
    pub sites: Vec<String>,
    /// In a Citus cluster: what clients of the coordinator would see, as a sentence. Else null.
    pub shards: Option<String>,
}

impl Forecast {
    /// Whether a member takes over, however the leader is lost.
    pub fn has_successor(&self) -> bool {
        !self.successors.is_empty() && self.host_obstacle().is_none()
    }

    /// Why no member takes over if the leader's whole host is lost.
    pub fn host_obstacle(&self) -> Option<&String> {
        self.etcd_obstacle.as_ref().or(self.machine_obstacle.as_ref())
    }
}

impl Document for Forecast {
    const KIND: &'static str = "Forecast";
}

/// A member that could not take over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Excluded {
    /// Its name.
    pub name: String,
    /// The reason.
    pub why: String,
}

/// A fault of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum FaultWord {
    /// PostgreSQL ends, and the agent continues.
    Server,
    /// The agent ends, and PostgreSQL continues.
    Agent,
    /// The host is lost.
    Host,
}

/// The consequences of a fault of the leader.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FaultCost {
    /// The fault.
    pub fault: FaultWord,
    /// The leader afterwards. Several names: one of them. Empty: there would be no leader.
    pub leader: Vec<String>,
    /// The expected time without writes; null: until an operator intervenes.
    pub pause_seconds: Option<f64>,
    /// The minimum of this time.
    pub pause_least_seconds: Option<f64>,
    /// The maximum of this time.
    pub pause_most_seconds: Option<f64>,
    /// The WAL that only the leader has and that would be lost; null if unknown.
    pub lost_bytes: Option<u64>,
    /// A remark; null if there is none.
    pub remark: Option<String>,
}

/// The runbooks, or one of them: `runbook`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RunbookList {
    /// In the order of the book.
    pub runbooks: Vec<RunbookEntry>,
}

impl Document for RunbookList {
    const KIND: &'static str = "RunbookList";
}

/// One runbook.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RunbookEntry {
    /// Its name.
    pub name: Runbook,
    /// The symptom.
    pub title: String,
    /// The page, in Markdown.
    pub text: String,
}
