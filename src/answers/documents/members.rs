//! The document of `list` and `topology`.

use serde::Serialize;
use serde_json::{Map, Value};

use crate::view::{MissingMember, ShownRole, Sync, WaitingCommits};
use pgherd_cluster::etcd_state::EtcdState;

use super::{ConditionEntry, Document, TwoSites};

/// Clusters with their members: `list` and `topology`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ClusterList {
    /// In the order of the command line. Each group of a Citus cluster is one entry.
    pub clusters: Vec<Cluster>,
}

impl Document for ClusterList {
    const KIND: &'static str = "ClusterList";
}

/// A cluster without Citus, or one Citus group.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Cluster {
    /// Its name.
    pub name: String,
    /// The Citus group; null without Citus.
    pub group: Option<i64>,
    /// The source of the data.
    pub source: SourceWord,
    /// False if the DCS has no keys of this cluster.
    pub known: bool,
    /// PostgreSQL's system identifier; null before the cluster is initialized.
    pub system_id: Option<String>,
    /// The first member is initializing the cluster.
    pub initializing: bool,
    /// The leader; null if there is none.
    pub leader: Option<String>,
    /// When the leader's lease ends unless the leader renews it, in seconds since the epoch; null if unknown. Only
    /// etcd's v3 API shows it, and `list` reads it with `-e`, `--check` and `-W`, and if the cluster has a problem.
    pub lease_end_epoch_seconds: Option<i64>,
    /// Maintenance mode is on.
    pub paused: bool,
    /// When maintenance mode ends by itself; null if it is off or has no end.
    pub paused_until: Option<String>,
    /// Whether commits wait for standbys.
    pub synchronous_mode: Synchronous,
    /// The synchronization state; null if replication is asynchronous, or if the state is unknown.
    pub sync: Option<Sync>,
    /// Why the leader acknowledges no commits; null if it does, or if there is no leader.
    pub commit_wait: Option<WaitingCommits>,
    /// The present conditions, the most urgent root cause first.
    pub conditions: Vec<ConditionEntry>,
    /// Whether this is a standby cluster, which replicates from another cluster.
    pub standby_cluster: bool,
    /// Null unless the cluster is one of two sites, and has a leader.
    pub two_sites: Option<TwoSites>,
    /// The scheduled switchover; null if there is none.
    pub scheduled_switchover: Option<ScheduledSwitchover>,
    /// Sorted by name; in `topology`, each member follows its upstream.
    pub members: Vec<Member>,
    /// Expected members without a member key in the DCS.
    pub missing_members: Vec<MissingMember>,
    /// The etcd servers that the cluster's hosts run; null with another DCS, and on other computers.
    pub etcd: Option<EtcdState>,
}

/// The source of the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum SourceWord {
    /// The DCS.
    Dcs,
    /// The members, because the DCS does not answer.
    Members,
}

/// Whether commits wait for standbys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Synchronous {
    /// No: replication is asynchronous.
    Off,
    /// For all synchronous standbys.
    On,
    /// For a quorum of the synchronous standbys.
    Quorum,
}

/// A scheduled switchover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ScheduledSwitchover {
    /// The time, as stored in the DCS.
    pub at: String,
    /// The leader to demote; null means the current one.
    pub from: Option<String>,
    /// The candidate; null means any.
    pub to: Option<String>,
    /// The site of the new leader; null means any.
    pub site: Option<String>,
}

/// One member.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Member {
    /// Its name.
    pub name: String,
    /// Where it runs; null if it has no site.
    pub site: Option<String>,
    /// The number of upstreams between this member and the top of the tree; null in `list`.
    pub depth: Option<usize>,
    /// Host of its PostgreSQL.
    pub host: Option<String>,
    /// Port of its PostgreSQL.
    pub port: Option<u16>,
    /// URL of its REST API.
    pub api_url: Option<String>,
    /// Its role.
    pub role: ShownRole,
    /// The state of its PostgreSQL, or the replication state of a standby; null if unknown.
    pub state: Option<String>,
    /// Its timeline.
    pub timeline: Option<u64>,
    /// The received LSN; null for a leader, or if unknown.
    pub receive_lsn: Option<String>,
    /// The lag of the received LSN behind the leader, in bytes.
    pub receive_lag_bytes: Option<u64>,
    /// The replayed LSN; null for a leader, or if unknown.
    pub replay_lsn: Option<String>,
    /// The lag of the replayed LSN behind the leader, in bytes.
    pub replay_lag_bytes: Option<u64>,
    /// The age of the last replayed transaction; null unless the lag exceeds `maximum_lag_on_failover`.
    pub replay_lag_seconds: Option<u64>,
    /// Its `recovery_min_apply_delay` in milliseconds; null if it has none. Members that run Patroni do not report it.
    pub apply_delay_ms: Option<u64>,
    /// The time until the member has caught up with the leader; null unless its lag exceeds `maximum_lag_on_failover`
    /// and falls, and the command shows the members repeatedly.
    pub catch_up_seconds: Option<u64>,
    /// The member that it streams from; null unless this is another one than the tag `replicatefrom` names, or, without
    /// this tag, another one than the leader. Members that run Patroni do not report it.
    pub streams_from: Option<String>,
    /// When its agent was last in contact with the DCS, in seconds since the epoch: the other values may be as old as
    /// that. Null if unknown; read under the same conditions as the end of the leader's lease.
    pub last_seen_epoch_seconds: Option<i64>,
    /// Since when it has been trying to connect to its upstream, in seconds since the epoch; null if it is connected or
    /// has been trying only for a short time.
    pub connecting_since_epoch_seconds: Option<i64>,
    /// Why its running PostgreSQL rejects the connections of its agent; null if it does not.
    pub rejects_agent: Option<String>,
    /// Whether it has no guard although it should have one. Then a primary continues to run when its agent dies.
    pub guard_missing: bool,
    /// Whether its REST API executes commands without authentication.
    pub api_open: bool,
    /// The state of WAL archiving; null if the member does not archive or does not report it.
    pub archiving: Option<Archiving>,
    /// The state of the cluster's backups; null if this member does not make them.
    pub backup: Option<BackupHealth>,
    /// The progress of the copy that the member makes, of another member or from a backup; null if there is none, or if
    /// its progress is unknown.
    pub copying: Option<Copying>,
    /// Whether settings wait for a restart.
    pub pending_restart: bool,
    /// These settings; may be empty although a restart is pending.
    pub pending_restart_reasons: Vec<PendingReason>,
    /// The scheduled restart; null if there is none.
    pub scheduled_restart: Option<ScheduledRestart>,
    /// Its tags.
    pub tags: Map<String, Value>,
    /// Program and version of its agent, such as `pgherd 0.1.0` or `Patroni 4.1.5`; null if unknown.
    pub agent: Option<String>,
}

/// The state of WAL archiving on a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Archiving {
    /// Whether an operator must act: a segment has waited for a minute, or three attempts in a row have failed.
    pub behind: bool,
    /// The number of finished segments that are not archived yet.
    pub ready_segments: u64,
    /// Since when the oldest of them has waited, in seconds since the epoch; null if none waits.
    pub ready_since_epoch_seconds: Option<i64>,
    /// The number of failed attempts since the last success.
    pub failures_in_row: u64,
    /// When a segment was last archived, in seconds since the epoch; null if none was.
    pub last_archived_epoch_seconds: Option<i64>,
    /// Size of all segments in `pg_wal`; null if none waits.
    pub wal_bytes: Option<u64>,
    /// Free space on the file system of `pg_wal`; null if none waits.
    pub free_bytes: Option<u64>,
    /// The time until that space is used up if nothing is archived; null if unknown.
    pub full_in_seconds: Option<u64>,
}

/// The state of the cluster's backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BackupHealth {
    /// Why an operator must act: the newest backup is too old, damaged or missing, its test failed, or the repository
    /// is damaged; null if there is no problem.
    pub alarm: Option<String>,
    /// When the newest backup was completed, in seconds since the epoch; null if there is none.
    pub last_epoch_seconds: Option<i64>,
    /// Type of the newest backup: `full`, `differential` or `incremental`.
    pub last_type: Option<String>,
    /// When the oldest intact backup was completed, in seconds since the epoch. The cluster can be restored to any
    /// later time whose WAL is archived.
    pub oldest_epoch_seconds: Option<i64>,
    /// The number of failed attempts since the last success.
    pub failures_in_row: u32,
    /// Why the last attempt failed, or why the repository cannot be used.
    pub problem: Option<String>,
}

/// The progress of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Copying {
    /// The completed part in percent.
    pub percent: u8,
    /// The completed part in bytes; null if only the percentage is known.
    pub bytes: Option<u64>,
    /// The expected size of the complete copy.
    pub total_bytes: Option<u64>,
    /// The average rate since the start of the copy; null at its start.
    pub bytes_per_second: Option<u64>,
    /// How long the rest takes at this rate.
    pub seconds_left: Option<u64>,
}

/// A setting that waits for a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PendingReason {
    /// Its name.
    pub parameter: String,
    /// The current value.
    pub old_value: String,
    /// The value after the restart.
    pub new_value: String,
}

/// A scheduled restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ScheduledRestart {
    /// The time, as stored in the DCS.
    pub at: String,
    /// The restart only happens if the PostgreSQL version is lower; null means always.
    pub if_version_below: Option<String>,
}
