//! Changes of the leader: their cause and their cost.
//!
//! The old leader and the new one know one half each, and either may be lost. So each publishes or records its own
//! half:
//!
//! * A member that stops leading publishes a [`LeadershipEnd`] in its member value. This costs no additional write, and
//!   works without a connection between the members.
//! * The new leader records a [`LeaderChange`] in the key `operations` when its server accepts writes. If the old
//!   leader reports more later, for example because it had lost the DCS, the new leader completes the record.
//!
//! Both measure durations with their own monotonic clock, so their sum does not depend on synchronised clocks. It lacks
//! the short time that the DCS takes to report the released key. The difference of the wall clocks includes that time,
//! and is recorded instead if it is possible, as it is with synchronised clocks.
//!
//! Patroni ignores these data. If a member of Patroni was the old leader, cause and lost WAL may be unknown; if it is
//! the new one, there is no record.

use serde::{Deserialize, Serialize};

use super::lsn::Lsn;
use super::member::Member;
use super::names::MemberName;
use super::timeline::Timeline;

/// The field of a member's value that contains its [`LeadershipEnd`].
pub const LEADERSHIP_END: &str = "leadership_end";

/// Why a leader stopped leading.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// An operator requested it, or shut down its PostgreSQL by hand.
    Operator,
    /// Its agent was stopped in an orderly way, for example to restart the host.
    Shutdown,
    /// Its PostgreSQL failed.
    Server,
    /// Its agent ended or hung.
    Agent,
    /// Its host does not answer any more.
    Host,
    /// It lost the leader key while it could reach the DCS, or released it without having been promoted.
    Lease,
    /// It could not reach the DCS.
    Dcs,
    /// Its replication was cut, or its host lost packets.
    Network,
    /// Not known, for example because the old leader ran Patroni.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Cause {
    /// The name in documents.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Operator => "operator",
            Self::Shutdown => "shutdown",
            Self::Server => "server",
            Self::Agent => "agent",
            Self::Host => "host",
            Self::Lease => "lease",
            Self::Dcs => "dcs",
            Self::Network => "network",
            Self::Unknown => "unknown",
        }
    }

    /// The cause as a sentence about the old leader, without a full stop. `None`: it is not known.
    pub fn describe(self, leader: &str) -> Option<String> {
        Some(match self {
            Self::Operator => "requested by an operator".to_owned(),
            Self::Shutdown => format!("the agent of {leader} was stopped"),
            Self::Server => format!("PostgreSQL on {leader} failed"),
            Self::Agent => format!("the agent of {leader} ended or hung"),
            Self::Host => format!("the host of {leader} did not answer"),
            Self::Lease => format!("{leader} lost or released the leader key"),
            Self::Dcs => format!("{leader} could not reach the DCS"),
            Self::Network => format!("{leader} could not reach its standbys, or lost packets"),
            Self::Unknown => return None,
        })
    }
}

/// Commits of a member that its successor lacks, and that a rewind has removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostCommits {
    /// The timeline of these commits.
    pub timeline: Timeline,
    /// Their number.
    pub commits: u64,
    /// The copy of the data that has them, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
}

/// How the last leadership of a member ended, as the member itself knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeadershipEnd {
    /// The last timeline that it led.
    pub timeline: Timeline,
    /// Why it stopped leading.
    #[serde(default)]
    pub cause: Cause,
    /// When its server stopped accepting writes, in milliseconds since the epoch by its own clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_ms: Option<i64>,
    /// Its server hung, and `at_ms` is when that was noticed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_hung: bool,
    /// If it had witnesses: when its server was last seen running and not frozen, by the same clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub served_until_ms: Option<i64>,
    /// How long after `at_ms` it released the leader key; `None`: it did not release it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub released_after_ms: Option<u64>,
    /// The end of its WAL on that timeline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal_end: Option<Lsn>,
    /// How many commits on that timeline its successor lacks; counted before they are removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_commits: Option<u64>,
    /// Its server has written its shutdown checkpoint, so its WAL does not end in the middle of a record.
    #[serde(default)]
    pub is_clean: bool,
}

impl LeadershipEnd {
    /// The end of a leadership of which nothing is measured yet.
    pub fn new(timeline: Timeline, cause: Cause) -> Self {
        Self {
            timeline,
            cause,
            at_ms: None,
            has_hung: false,
            served_until_ms: None,
            released_after_ms: None,
            wal_end: None,
            lost_commits: None,
            is_clean: false,
        }
    }

    /// Reads it from a member's value; `None`: the member reports none.
    pub fn of(member: &Member) -> Option<Self> {
        Self::deserialize(member.data.get(LEADERSHIP_END)?).ok()
    }
}

/// A change of the leader that began a new timeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderChange {
    /// The new timeline.
    pub timeline: Timeline,
    /// The old leader, if it is known. It may be the same member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<MemberName>,
    /// The new leader.
    pub to: MemberName,
    /// Why the old leader stopped leading.
    #[serde(default)]
    pub cause: Cause,
    /// When the new leader accepted writes, in milliseconds since the epoch.
    pub at_ms: i64,
    /// How long no server accepted writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause_ms: Option<u64>,
    /// The old leader has not reported when its writes ended. It may have accepted more, which the new one lacks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pause_estimated: bool,
    /// WAL of the old leader that the new timeline does not contain, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_bytes: Option<u64>,
    /// How many commits this WAL contains. Until the old leader follows again, only the archived ones are known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_commits: Option<u64>,
}

impl LeaderChange {
    /// The time without writes as `format` writes it, after `about` if it is an estimate.
    pub fn pause_text(&self, format: impl FnOnce(u64) -> String) -> Option<String> {
        Some(format!("{}{}", if self.is_pause_estimated { "about " } else { "" }, format(self.pause_ms?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Map, json};

    #[test]
    fn a_member_value_without_a_valid_end_has_none() {
        let end = |value: serde_json::Value| {
            let data = Map::from_iter([(LEADERSHIP_END.to_owned(), value)]);
            LeadershipEnd::of(&Member { data, ..Member::unknown("a".into()) })
        };
        let known = end(json!({"timeline": 3, "cause": "server", "wal_end": 7, "more": 1})).unwrap();
        assert_eq!((known.timeline, known.cause, known.wal_end), (Timeline(3), Cause::Server, Some(Lsn(7))));
        assert_eq!(end(json!({"timeline": 3, "cause": "of a later release"})).unwrap().cause, Cause::Unknown);
        assert_eq!(end(json!({"cause": "server"})), None);
        assert_eq!(end(json!("x")), None);
    }
}
