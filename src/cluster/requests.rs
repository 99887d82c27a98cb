//! Operators' requests: switchover, failover, restart, reinitialise.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::names::MemberName;
use super::version::Version;

/// The `/failover` document. The key is never deleted: `{}` means that there is no request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FailoverKey {
    /// Version of the key, also when it is blank.
    pub version: Version,
    /// The leader to switch away from; only in a switchover.
    pub leader: Option<MemberName>,
    /// The member that should become the leader.
    pub candidate: Option<MemberName>,
    /// The scheduled time as it was written: ISO 8601 with an offset.
    pub scheduled_at: Option<String>,
    /// The site in which the next leader should be; only without a candidate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
}

impl FailoverKey {
    /// Whether nothing is requested: the document names neither a leader nor a candidate. A site alone is what an agent
    /// that knows none has left of a request.
    pub fn is_blank(&self) -> bool {
        let empty = |name: &Option<MemberName>| name.as_ref().is_none_or(|n| n.is_empty());
        empty(&self.leader) && empty(&self.candidate)
    }

    /// Whether this is a switchover: it names the leader. Without a leader it is a manual failover.
    pub fn is_switchover(&self) -> bool {
        self.leader.as_ref().is_some_and(|name| !name.is_empty())
    }
}

/// The conditions of a restart and its timeout: the keys of `POST /restart`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RestartRequest {
    /// Restart only when the member has this role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// Restart only when the running server is older than this version (`15.2`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub postgres_version: Option<String>,
    /// Restart only when a restart is pending; the presence of the key is the condition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_pending: Option<Value>,
    /// Replaces `primary_start_timeout` for this start, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u64>,
}

/// A scheduled restart. The member keeps it and publishes it in its key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ScheduledRestart {
    /// The scheduled time, in milliseconds since the epoch.
    pub at_ms: i64,
    /// The scheduled time as it was requested: ISO 8601 with an offset.
    pub schedule: String,
    /// The conditions, checked at the scheduled time.
    pub request: RestartRequest,
    /// The postmaster's start time when the request arrived. If it differs later, the server was restarted already.
    pub postmaster_start_time: Option<String>,
    /// The request's keys in their original order, as they are published (including `schedule`, and `timeout` in
    /// seconds).
    pub published: Map<String, Value>,
}

/// A request to delete the data directory and clone it again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReinitRequest {
    /// Cancel a running task instead of refusing the request.
    pub force: bool,
    /// Clone from the leader and ignore `clonefrom` tags.
    pub from_leader: bool,
}
