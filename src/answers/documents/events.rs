//! The document of `events`.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Document;
use pgherd_cluster::Event;

/// One thing that has happened. `events` prints one such document per line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct EventRecord {
    /// The cluster.
    pub cluster: String,
    /// When it happened, in UTC.
    pub at: String,
    /// The member that it is about; null: the whole cluster.
    pub member: Option<String>,
    /// Its kind: `cluster`, `leader`, `timeline`, `member`, `request`, `sync`, `config` or `backup` for a change in the
    /// DCS; `operation` for a command of an operator or the cause of a new leader; `decision`, `warning` or `agent` for
    /// what an agent did; `postgres` for a message in PostgreSQL's log. Later versions may have more.
    pub event: String,
    /// What has happened, without a full stop.
    pub text: String,
    /// The value before a change in the DCS; null if there was none.
    pub before: Option<String>,
    /// The value after a change in the DCS; null if there is none.
    pub after: Option<String>,
    /// The rule that decided, for `decision`.
    pub rule: Option<u16>,
    /// Further reasons of a decision.
    pub details: Vec<String>,
}

impl Document for EventRecord {
    const KIND: &'static str = "Event";
}

impl EventRecord {
    /// The document of an event.
    pub fn new(cluster: &str, event: &Event) -> Self {
        Self {
            cluster: cluster.to_owned(),
            at: utc(event.at_ms),
            member: event.member.as_ref().map(ToString::to_string),
            event: event.kind.as_str().to_owned(),
            text: event.text.clone(),
            before: event.before.clone(),
            after: event.after.clone(),
            rule: event.rule,
            details: event.details.clone(),
        }
    }
}

/// A time in milliseconds since the epoch as `2026-01-31T12:00:00.123Z`.
pub fn utc(at_ms: i64) -> String {
    let at = jiff::Timestamp::from_millisecond(at_ms).unwrap_or_default();
    at.strftime("%Y-%m-%dT%H:%M:%S.%3fZ").to_string()
}

/// The explanation of a time in the past: `explain --at`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PastExplanation {
    /// The cluster.
    pub cluster: String,
    /// The subject: `leader`, `failover`, `switchover`, or a member's name.
    pub about: String,
    /// The time, in UTC.
    pub at: String,
    /// The leader at that time; null if there was none.
    pub leader: Option<String>,
    /// The answer, a sentence.
    pub answer: String,
    /// The reasons, one sentence each. Decisions contain the number of their rule.
    pub reasons: Vec<String>,
    /// The last decision of each agent until that time, as far as its events are available.
    pub decisions: Vec<EventRecord>,
    /// What to do, one command each.
    pub next: Vec<String>,
}

impl Document for PastExplanation {
    const KIND: &'static str = "PastExplanation";
}

/// The report of a time span: `incident`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Incident {
    /// The cluster.
    pub cluster: String,
    /// The start of the time span, in UTC.
    pub since: String,
    /// Its end, in UTC.
    pub until: String,
    /// Each loss and each takeover of the leadership, one sentence with its time.
    pub summary: Vec<String>,
    /// The events and logs that are missing, with the reasons.
    pub missing: Vec<String>,
    /// The events, oldest first.
    pub steps: Vec<IncidentStep>,
}

impl Document for Incident {
    const KIND: &'static str = "Incident";
}

/// One event with the state of the cluster after it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct IncidentStep {
    /// The event.
    pub event: EventRecord,
    /// The state after it; null if it is the same as after the event before.
    pub topology: Option<Topology>,
}

/// The members of a cluster at one time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Topology {
    /// The leader; null if there is none.
    pub leader: Option<String>,
    /// Role and state of each member.
    pub members: BTreeMap<String, String>,
}
