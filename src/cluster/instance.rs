//! What a member knows about its own PostgreSQL server.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::archiving::Archiving;
use super::commit_wait::Commits;
use super::copying::CopyProgress;
use super::faulty_setting::FaultySetting;
use super::leader_change::LostCommits;
use super::lsn::Lsn;
use super::names::SystemId;
use super::role::PostgresState;
use super::symptoms::{LinkFault, StepError, WriteObstacle};
use super::timeline::Timeline;
use super::wal_on_disk::WalOnDisk;

/// The state of the data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataDir {
    /// Missing, or it contains nothing but dot files and `lost+found`.
    #[default]
    Empty,
    /// It contains a cluster.
    Present,
    /// It cannot be read, with the operating system's error.
    Inaccessible(String),
}

/// What an agent was doing with the data directory when it ended. A marker file records it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnfinishedJob {
    /// Creating a new cluster.
    Bootstrap,
    /// Copying another member.
    Clone,
    /// Running `pg_rewind`: the data are a mixture of the old ones and the leader's, although they look intact.
    Rewind,
    /// Restoring the cluster to an earlier point in time: the restored data are beside the data directory and must
    /// replace it.
    Replacement,
    /// The restored data have replaced the old ones, but `/history` does not contain the new timelines yet.
    Restored,
}

/// The output of `pg_controldata`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlData {
    /// `Database cluster state`: `in production`, `shut down`, `in archive recovery` and so on.
    pub cluster_state: String,
    /// `Database system identifier`.
    pub system_id: Option<SystemId>,
    /// `Latest checkpoint location`.
    pub checkpoint: Lsn,
    /// `Latest checkpoint's TimeLineID`.
    pub checkpoint_timeline: Option<Timeline>,
    /// `Minimum recovery ending location`.
    pub min_recovery: Lsn,
    /// `Min recovery ending loc's timeline`.
    pub min_recovery_timeline: Option<Timeline>,
    /// `wal_log_hints setting` is on, or data checksums are enabled: a requirement of `pg_rewind`.
    pub rewindable: bool,
}

/// The WAL receiver of a standby (`pg_stat_wal_receiver`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalReceiver {
    /// Its process ID.
    #[serde(default)]
    pub pid: Option<i32>,
    /// `streaming`; [`CONNECTING`] until its upstream has answered; otherwise another status of PostgreSQL.
    pub status: Option<String>,
    /// The timeline it receives.
    pub timeline: Option<Timeline>,
    /// The slot in use.
    pub slot_name: Option<String>,
    /// The connection string in use; PostgreSQL masks passwords.
    pub conninfo: Option<String>,
    /// Host and port of the server that it is connected to.
    #[serde(default)]
    pub sender: Option<(String, u16)>,
    /// The upstream's end of WAL as it last reported it.
    pub latest_end_lsn: Option<Lsn>,
    /// For how long nothing has arrived from the upstream, in milliseconds.
    #[serde(default)]
    pub silent_ms: Option<u64>,
}

/// The status of a WAL receiver that waits for the first answer of its upstream. PostgreSQL before version 19 does not
/// show this status: it shows no receiver at all, or one that is `streaming`.
pub const CONNECTING: &str = "connecting";

/// A replication slot on this server (`pg_replication_slots`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotState {
    /// Name of the slot.
    pub name: String,
    /// Output plugin; only logical slots have one.
    pub plugin: Option<String>,
    /// Database of a logical slot.
    pub database: Option<String>,
    /// Restart LSN.
    pub restart_lsn: Option<Lsn>,
    /// Confirmed flush LSN of a logical slot.
    pub confirmed_flush_lsn: Option<Lsn>,
    /// `xmin`, as text.
    pub xmin: Option<String>,
    /// `catalog_xmin`, as text.
    pub catalog_xmin: Option<String>,
    /// `wal_status`, such as `lost` (PostgreSQL 13+).
    pub wal_status: Option<String>,
    /// A client streams from it.
    pub is_active: bool,
    /// A logical slot with `failover = true`: PostgreSQL synchronises it to the standbys (PostgreSQL 17+).
    #[serde(default)]
    pub is_failover: bool,
    /// A slot on a standby that PostgreSQL synchronises from the primary.
    #[serde(default)]
    pub is_synced: bool,
}

impl SlotState {
    /// Whether it is a logical slot.
    pub fn is_logical(&self) -> bool {
        self.plugin.is_some()
    }

    /// Whether it is a logical slot that the agent manages, not PostgreSQL.
    pub fn is_managed_logical(&self) -> bool {
        self.is_logical() && !self.is_failover && !self.is_synced
    }

    /// Whether the WAL that it needs was removed.
    pub fn is_lost(&self) -> bool {
        self.wal_status.as_deref() == Some("lost")
    }

    /// The position that is published in `/status`.
    pub fn position(&self) -> Option<Lsn> {
        if self.is_logical() { self.confirmed_flush_lsn } else { self.restart_lsn }
    }
}

/// A standby that streams from this server (`pg_stat_replication`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalSender {
    /// The standby's `application_name`: a member's name.
    pub application_name: String,
    /// `sync`, `potential`, `quorum` or `async`.
    pub sync_state: String,
    /// Written position.
    pub write_lsn: Option<Lsn>,
    /// Flushed position.
    pub flush_lsn: Option<Lsn>,
    /// Replayed position.
    pub replay_lsn: Option<Lsn>,
    /// Sent position.
    #[serde(default)]
    pub sent_lsn: Option<Lsn>,
    /// The sender's process ID.
    #[serde(default)]
    pub pid: Option<i32>,
    /// The replication slot in use.
    #[serde(default)]
    pub slot: Option<String>,
    /// The standby's IP address; `None` for a Unix socket.
    #[serde(default)]
    pub address: Option<String>,
    /// The standby's port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// How many attempts in a row the standby's host has not acknowledged. Only read while a commit is overdue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retransmissions: Option<u32>,
}

/// The result of the monitoring query.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Monitor {
    /// `pg_is_in_recovery()`.
    pub in_recovery: bool,
    /// The current timeline of a primary. On a standby that of the WAL receiver, or that of a replication connection to
    /// the local server.
    pub timeline: Option<Timeline>,
    /// Flushed position of a primary.
    pub flush_lsn: Lsn,
    /// Replayed position of a standby.
    pub replay_lsn: Lsn,
    /// Received position of a standby: the higher of received and written.
    pub receive_lsn: Lsn,
    /// Commit time of the last transaction a standby replayed, `YYYY-MM-DD HH:MM:SS.ffffff+HH:MM`.
    pub replayed_timestamp: Option<String>,
    /// WAL replay is paused.
    pub replay_paused: bool,
    /// The timeline of the last checkpoint in the control file.
    pub control_timeline: Option<Timeline>,
    /// The WAL that a primary would replay after a crash: that since the beginning of its last checkpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_bytes: Option<u64>,
    /// The WAL receiver, if it runs.
    pub receiver: Option<WalReceiver>,
    /// `restore_command` is set.
    pub has_restore_command: bool,
    /// Completed WAL segments are archived by a command.
    #[serde(default)]
    pub is_archiving: bool,
    /// The history file of the next timeline has arrived: an upstream server was promoted.
    #[serde(default)]
    pub has_next_history: bool,
    /// Non-temporary slots.
    pub slots: Vec<SlotState>,
    /// Standbys in state `streaming`.
    pub senders: Vec<WalSender>,
    /// The server's `synchronous_commit`.
    pub synchronous_commit: String,
    /// A role or a database has a `synchronous_commit` that waits for no standby, or a subscription runs. When the
    /// postmaster dies, a subscription stops waiting, and still confirms its commit to the publisher.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_local_commits: bool,
    /// The number of a primary's subscriptions that receive no changes; `None`: 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped_subscriptions: Option<u32>,
    /// The server's `synchronous_standby_names`.
    pub synchronous_standby_names: String,
    /// The checkpointer is busy with a checkpoint or restartpoint, or does not run, and may not have reloaded the
    /// settings. Commits begin to wait for standbys only when this process has read that `synchronous_standby_names` is
    /// no longer empty. Always `false` while it is empty.
    #[serde(default)]
    pub is_checkpointer_busy: bool,
    /// Before these positions were read, every process that decides about commits was seen to use this
    /// `synchronous_standby_names`. `false`: that is not known, or the setting is empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub are_names_in_force: bool,
    /// Some of the commits that wait for standbys, each as a text that stays the same while it waits.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting_commits: Vec<String>,
    /// A standby's `recovery_min_apply_delay` in milliseconds, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub apply_delay_ms: Option<u64>,
    /// Replay waits for that delay now. After a start, PostgreSQL asks for no WAL until it has replayed what it has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_delaying: bool,
    /// Replay waits for a client's transaction. Until that ends, the server cannot connect to an upstream either.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_replay_held: bool,
}

impl Monitor {
    /// Whether a commit waits for synchronous standbys, unless its session has another `synchronous_commit`.
    pub fn do_commits_wait(&self) -> bool {
        !matches!(self.synchronous_commit.as_str(), "off" | "local")
    }

    /// Whether it is a standby that needs WAL, and does not stream.
    pub fn awaits_upstream(&self) -> bool {
        self.awaits_stream() && !self.is_delaying
    }

    /// The WAL position of this server: flushed on a primary, the higher of received and replayed on a standby.
    pub fn position(&self) -> Lsn {
        if self.in_recovery { self.receive_lsn.max(self.replay_lsn) } else { self.flush_lsn }
    }

    /// Whether it is a standby that does not stream.
    pub fn awaits_stream(&self) -> bool {
        self.in_recovery && !self.is_streaming()
    }

    /// Whether it is a standby that receives WAL from its upstream.
    pub fn is_streaming(&self) -> bool {
        self.replication_state() == Some("streaming")
    }

    /// `streaming`, `in archive recovery`, or `None`.
    pub fn replication_state(&self) -> Option<&'static str> {
        let streaming = self.receiver.as_ref().and_then(|r| r.status.as_deref()) == Some("streaming");
        match (self.in_recovery, streaming, self.has_restore_command) {
            (false, ..) => None,
            (true, true, _) => Some("streaming"),
            (true, false, true) => Some("in archive recovery"),
            (true, false, false) => None,
        }
    }
}

/// A parameter whose change needs a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingValue {
    /// The value in use.
    pub old_value: String,
    /// The value after the restart.
    pub new_value: String,
}

/// The state of the local PostgreSQL, as one probe found it. Facts that could not be read are `None`; the probe itself
/// never fails.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct InstanceState {
    /// The data directory.
    pub data_dir: DataDir,
    /// The data directory is incomplete: a task is filling it, or an agent ended while it did so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfinished: Option<UnfinishedJob>,
    /// The progress of the copy that fills the data directory, or of a backup that is restored beside it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copying: Option<CopyProgress>,
    /// For how long `pg_basebackup` or `pg_rewind` has only waited for the server that it copies, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_idle_ms: Option<u64>,
    /// Why no server can be started and no data directory be filled here, and how to solve that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    /// Why the data of a stopped server cannot be replaced either: a volume with a part of them is not mounted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_volume: Option<String>,
    /// The server's state.
    pub state: Option<PostgresState>,
    /// A postmaster of this data directory runs.
    pub is_postmaster_alive: bool,
    /// The disk has not answered since the agent started, so a postmaster may run that the agent has not found.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_postmaster_unknown: bool,
    /// The server accepts connections.
    pub accepts_connections: bool,
    /// One of its processes has crashed, so the postmaster starts all of them again, with crash recovery.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_restarting_backends: bool,
    /// For how long the server has accepted no writes, in milliseconds: since it was told to stop, or was found dead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub down_ms: Option<u64>,
    /// For how long before that its commits had waited for standbys, in milliseconds; known after an unplanned stop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit_wait_ms: Option<u64>,
    /// The server did not answer just before that stop, so its writes may have ended earlier.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_silent_at_stop: bool,
    /// For how long the server has accepted writes since its agent promoted it, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writable_ms: Option<u64>,
    /// How long before the observation the probe has ended, in milliseconds; `None`: just then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
    /// Start time of the postmaster, `YYYY-MM-DD HH:MM:SS.ffffff+HH:MM`.
    pub postmaster_start_time: Option<String>,
    /// The result of the monitoring query; `None` when the server is down, is starting, or did not answer in time.
    pub monitor: Option<Monitor>,
    /// The control file; read while the server is down.
    pub control: Option<ControlData>,
    /// The WAL of a server that accepts no connections, or of a standby that has not replayed it since its start.
    /// `None`: the server knows its position, or there are no complete data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal_on_disk: Option<WalOnDisk>,
    /// The commits that the last rewind has removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_commits: Option<LostCommits>,
    /// The system identifier, cached from the control file.
    pub system_id: Option<SystemId>,
    /// `standby.signal`, `recovery.signal` or `recovery.conf` exists.
    pub is_recovery_configured: bool,
    /// The data directory is a backup that was restored by hand, and its recovery is not complete.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_restored: bool,
    /// A promotion was requested and the server is still in recovery: it can start to accept writes at any time, even
    /// without its agent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_promoting: bool,
    /// During a promotion: a number that grows whenever a call of `restore_command` ends, with or without a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive_progress: Option<u64>,
    /// A `backup_label` file exists.
    pub has_backup_label: bool,
    /// The version as PostgreSQL numbers it (`150018`); that of the data directory's major version while the server is
    /// down.
    pub server_version: Option<u32>,
    /// Parameters whose change needs a restart.
    pub pending_restart: BTreeMap<String, PendingValue>,
    /// `use_pg_rewind` is on, the program works, and the data directory meets its requirements.
    pub can_rewind: bool,
    /// Logical slots of a standby that may not be usable after a failover.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unready_slots: BTreeSet<String>,
    /// Logical slots of a standby that could not be advanced and must be copied again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub broken_slots: BTreeSet<String>,
    /// The agent lacks file descriptors or memory to read the data directory, with the operating system's error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shortage: Option<String>,
    /// The control file exists but cannot be opened for another reason, such as its owner: its path and the operating
    /// system's error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control_error: Option<String>,
    /// The server runs but accepts no new connections, because its disk is full or fails.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_disk_failing: bool,
    /// Less than a tenth of the WAL's file system is free.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_wal_disk_low: bool,
    /// New connections fail because the server lacks memory, processes or file descriptors, or does not answer, while
    /// it serves the existing ones. Not set if it refuses them with an answer, such as `too many clients`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub new_connections_fail: bool,
    /// Why the running server does not accept the agent's connections, in PostgreSQL's words: a rule in `pg_hba.conf`,
    /// a password, a certificate, `max_connections`, or a lack of memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub turns_away: Option<String>,
    /// Why the server has ended, did not start or could not be promoted, in its own words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// The parameter that `failure` is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub faulty_setting: Option<FaultySetting>,
    /// The state of WAL archiving as it was last measured; `None` when the server does not archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archiving: Option<Archiving>,
    /// The postmaster's number of context switches; only while it does not answer and is stopped or blocked by the
    /// kernel. If the number does not change, the process does nothing at all. `None` for a process that sleeps: it may
    /// have nothing to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked_context_switches: Option<u64>,
    /// The commits of a primary. The agent adds this to a probe's result.
    #[serde(default, skip_serializing_if = "Commits::is_empty")]
    pub commits: Commits,
    /// The last error of each step that has not succeeded since, and is still needed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub last_errors: Vec<StepError>,
    /// What keeps an ordinary role from writing. A standby has only refused logins. `None`: that was not tried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write_obstacles: Option<Vec<WriteObstacle>>,
    /// Only of the leader: the size of all databases some minutes ago, with two significant digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Only of a primary: what its databases show of links that do not work.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub link_faults: Vec<LinkFault>,
}

impl InstanceState {
    /// Whether the server is out of recovery; `None`: unknown.
    pub fn is_primary(&self) -> Option<bool> {
        self.monitor.as_ref().map(|monitor| !monitor.in_recovery)
    }

    /// The same state some time later: its durations count up to the observation that contains it.
    #[must_use]
    pub fn later_by(mut self, ms: u64) -> Self {
        for duration in [&mut self.down_ms, &mut self.writable_ms].into_iter().flatten() {
            *duration = duration.saturating_add(ms);
        }
        self.age_ms = Some(self.age_ms.unwrap_or(0).saturating_add(ms)).filter(|age_ms| *age_ms > 0);
        self
    }

    /// The state for other members. In maintenance mode a server that is down is `stopped`, even after a crash: the
    /// operator decides when it starts, so nothing has failed.
    pub fn published_state(&self, is_paused: bool) -> Option<PostgresState> {
        match self.state {
            Some(PostgresState::Crashed | PostgresState::StartFailed) if is_paused && !self.is_postmaster_alive => {
                Some(PostgresState::Stopped)
            }
            state => state,
        }
    }
}
