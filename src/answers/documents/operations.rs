//! The document of `op list` and `op show`.

use serde::Serialize;

use super::Document;

/// The last operations of a cluster: commands of operators, and changes of the leader.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct OperationList {
    /// The cluster.
    pub cluster: String,
    /// The oldest first.
    pub operations: Vec<OperationEntry>,
}

impl Document for OperationList {
    const KIND: &'static str = "OperationList";
}

/// One operation.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct OperationEntry {
    /// Its ID.
    pub id: String,
    /// When it began.
    pub started_at: Option<String>,
    /// The command; `failover` if the members decided on it.
    pub command: String,
    /// Who requested it, as that client claims; null if the members decided on it.
    pub actor: Option<String>,
    /// The login that a member has verified; null if there was none, or if the client has written to the DCS itself.
    pub login: Option<String>,
    /// The address of the client's connection to that member.
    pub address: Option<String>,
    /// Method and path of the requests that members have accepted for it.
    pub requests: Vec<String>,
    /// The reason that the operator gave.
    pub comment: Option<String>,
    /// The members that it changes; for a change of the leader, the candidate.
    pub members: Vec<String>,
    /// The time for which it is scheduled; null: at once.
    pub scheduled_at: Option<String>,
    /// `scheduled`, `running`, `done`, `failed`, `cancelled`, or `unreported`: its command was interrupted, and the
    /// cluster does not show its effect.
    pub state: String,
    /// More about the state, such as an error message; may be empty.
    pub message: String,
    /// What its command has seen happen, with the time since the command began; empty if it was interrupted.
    pub steps: Vec<String>,
    /// The change of the leader; null if there was none, or if the new leader has not recorded it.
    pub leader_change: Option<RecordedLeaderChange>,
}

/// A change of the leader, as the new leader has recorded it.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RecordedLeaderChange {
    /// The new timeline.
    pub timeline: u32,
    /// The old leader.
    pub old_leader: Option<String>,
    /// The new leader.
    pub new_leader: String,
    /// Why the old leader stopped leading: `operator`, `shutdown` (of its agent), `server`, `agent`, `host`, `lease`,
    /// `dcs`, `network` or `unknown`.
    pub cause: String,
    /// How long no server accepted writes.
    pub write_pause_seconds: Option<f64>,
    /// That time is an estimate, because the old leader has not reported when its writes ended.
    pub write_pause_is_estimate: bool,
    /// WAL of the old leader that the new timeline does not contain.
    pub left_wal_bytes: Option<u64>,
    /// How many commits this WAL contains; null until the old leader follows the new one.
    pub left_commits: Option<u64>,
}
