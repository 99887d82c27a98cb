//! Commits that wait for standbys. For clients that is an outage, although the leader runs and answers.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::standby_names::Names;

/// What a primary's agent has found by following its commits and standbys over time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Commits {
    /// They wait for longer than the agent needs to leave out a standby.
    pub wait: Option<CommitWait>,
    /// Standbys that have not confirmed WAL in time, and confirm nothing now.
    pub silent: Names,
    /// Standbys that have not confirmed WAL in time. They receive it again, but have yet to show that they keep up.
    pub unsteady: Names,
    /// Some have lately waited for the replay of a standby, as with `synchronous_commit: remote_apply`.
    pub await_replay: bool,
    /// A commit waits, and for a second no standby's host has acknowledged a packet of replication.
    pub is_replication_cut: bool,
}

impl Commits {
    /// Whether there is nothing to tell.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The standbys that commits should not wait for.
    pub fn left_out(&self) -> Names {
        self.silent.union(&self.unsteady).cloned().collect()
    }

    /// Whether both lead to the same decisions. Only strict mode has a use for an unsteady standby.
    pub fn has_same_effect(&self, other: &Self, is_strict: bool) -> bool {
        let is_same = self.wait == other.wait && self.await_replay == other.await_replay;
        is_same && self.left_out() == other.left_out() && (!is_strict || self.silent == other.silent)
    }
}

/// What a primary publishes while its commits are not acknowledged, or a commit would not be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitWait {
    /// Since when, in seconds since the epoch by the primary's clock.
    pub since: i64,
    /// Why.
    pub cause: WaitCause,
    /// The standbys that commits wait for; empty if none is known.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub standbys: Vec<String>,
}

/// Why commits wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaitCause {
    /// `synchronous_mode_strict` is on, and no standby can confirm.
    Strict,
    /// The standbys are not connected.
    Absent,
    /// The standbys are connected, but confirm nothing.
    Silent,
    /// `synchronous_standby_names` has a value that the agent did not set, and that too few standbys meet.
    ForeignNames,
    /// Sessions wait for another reason, or for one that only a newer version knows.
    #[serde(other)]
    Other,
}

impl WaitCause {
    /// All causes, with their names in documents and metrics.
    pub const ALL: [(Self, &str); 5] = [
        (Self::Strict, "strict"),
        (Self::Absent, "absent"),
        (Self::Silent, "silent"),
        (Self::ForeignNames, "foreign_names"),
        (Self::Other, "other"),
    ];
}

/// The cause as a clause, such as `n2 is connected, but confirms nothing`.
impl fmt::Display for CommitWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = if self.standbys.is_empty() { "the standby".to_owned() } else { self.standbys.join(", ") };
        let (is, confirms) = if self.standbys.len() > 1 { ("are", "confirm") } else { ("is", "confirms") };
        match self.cause {
            WaitCause::Strict => write!(f, "synchronous_mode_strict is on, and no standby can confirm them"),
            WaitCause::Absent => write!(f, "{names} {is} not connected"),
            WaitCause::Silent => write!(f, "{names} {is} connected, but {confirms} nothing"),
            WaitCause::ForeignNames => {
                write!(f, "synchronous_standby_names was not set by the agent, and waits for {names}")
            }
            WaitCause::Other => write!(f, "no standby has confirmed them"),
        }
    }
}
