//! Commits that wait for standbys. For clients that is an outage, although the leader runs and answers.

use std::fmt;

use serde::{Deserialize, Serialize};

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
