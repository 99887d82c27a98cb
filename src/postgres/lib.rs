//! One PostgreSQL server on this machine.
//!
//! [`Postgres`] is the port through which the agent controls the server. It executes and reports; it never decides. The
//! agent runs its long operations as a task beside the loop, one at a time. [`Postgres::probe`] has a time limit and
//! never fails as a whole.

pub mod agent_passwords;
pub mod backup;
pub mod citus;
pub mod client;
pub mod conf;
mod configured;
pub mod create;
pub mod data;
pub mod declared;
pub mod installation;
pub mod processes;
pub mod program_parameters;
mod program_search;
pub mod queries;
pub mod server;
pub mod server_log;
pub mod slots;
pub mod staging;
pub mod version;
pub mod version_paths;
pub mod wal;

pub use server::Server;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

pub use pgherd_cluster::server::{
    Callback, Divergence, FollowChange, Recovery, RewindOutcome, SlotSync, StartOutcome, StopMode, StopProgress,
    WantedSlot,
};
use pgherd_cluster::{ArchiveNeed, HistoryLine, InstanceState, Role, SlotCopyUpdate, Timeline, Upstream};
use pgherd_config::PostgresConfig;
use pgherd_io::spawn;

/// Why an operation on the server failed, in words an operator can act on.
#[derive(Debug, thiserror::Error)]
pub enum PgError {
    /// A program could not be started, or it failed.
    #[error("{program} failed: {detail}")]
    Program {
        /// The name or path of the program.
        program: String,
        /// The exit code and the last lines of its output.
        detail: String,
    },
    /// The server did not answer, or it answered with an error.
    #[error("a request to PostgreSQL failed: {0}")]
    Query(String),
    /// A file or directory could not be read or written.
    #[error("{path}: {source}")]
    Io {
        /// The path.
        path: String,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// The operation was cancelled.
    #[error("cancelled")]
    Cancelled,
    /// It did not happen within its limit.
    #[error("timed out after {0:?}: {1}")]
    Timeout(Duration, String),
    /// The operation is not possible in the server's present state.
    #[error("{0}")]
    Refused(String),
}

impl From<PgError> for String {
    fn from(error: PgError) -> Self {
        error.to_string()
    }
}

/// What [`Postgres::probe`] reads besides the basic facts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Probe {
    /// Read the replication slots.
    pub slots: bool,
    /// Read the connected standbys and the synchronous replication settings.
    pub senders: bool,
    /// If the WAL receiver of a standby does not show its timeline, ask for it over a replication connection.
    pub standby_timeline: bool,
    /// The time limit of the whole probe. What is not known by then is left out.
    pub budget: Duration,
}

/// How to stop the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StopPlan {
    /// Fast or immediate shutdown.
    pub mode: StopMode,
    /// The stop is planned. A CHECKPOINT before the signal makes the shutdown short, and a primary drains its clients.
    pub checkpoint: bool,
    /// After this time, switch to an immediate shutdown, then to SIGKILL. `None`: no limit.
    pub timeout: Option<Duration>,
}

/// How to start the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartPlan {
    /// The recovery configuration to write before the start.
    pub recovery: Recovery,
    /// The role that the server will have, for parameters and callbacks.
    pub role: Role,
    /// How long to wait until the server accepts connections; `None` means `pg_ctl_timeout`. After that the start
    /// continues in the background.
    pub timeout: Option<Duration>,
}

/// How to create a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClonePlan {
    /// The server to copy. `None` only for methods that need no leader.
    pub source: Option<Upstream>,
    /// Use `pg_basebackup` and ignore `create_replica_methods`.
    pub basebackup_only: bool,
}

/// The server, as the agent controls it.
///
/// Operations with a [`CancellationToken`] are long. When cancelled, they stop their programs (SIGTERM, after 10 s
/// SIGKILL to the process group) and return [`PgError::Cancelled`].
///
/// # Errors
///
/// [`PgError`] names the program, query or file that has failed. The agent logs it and decides again after the next
/// probe.
#[async_trait]
pub trait Postgres: Send + Sync {
    /// Reads the state of the server and its files once, within a time limit.
    async fn probe(&self, ask: &Probe) -> InstanceState;

    /// Notified when the postmaster exits, or when a starting server accepts connections.
    fn events(&self) -> Arc<Notify>;

    /// Starts the server and waits for it. Fails if the postmaster cannot be started or exits.
    async fn start(&self, plan: &StartPlan, cancel: &CancellationToken) -> Result<StartOutcome, PgError>;

    /// Stops the server. Succeeds if none is running. Sends each step of the shutdown to `progress`.
    async fn stop(
        &self,
        plan: &StopPlan,
        progress: Option<mpsc::Sender<StopProgress>>,
        cancel: &CancellationToken,
    ) -> Result<(), PgError>;

    /// Stops the server, then starts it by `plan`.
    async fn restart(&self, plan: &StartPlan, cancel: &CancellationToken) -> Result<StartOutcome, PgError>;

    /// Sends SIGQUIT to the postmaster without waiting. For the lease deadline: it must not block or allocate much.
    fn quit_now(&self);

    /// Whether a server process may still answer a client, including one that outlived its postmaster.
    async fn serves_clients(&self) -> bool;

    /// Runs the `pre_promote` script, if one is configured. `false`: it failed.
    async fn pre_promote(&self, cancel: &CancellationToken) -> bool;

    /// Makes sure that the next promotion does not use the numbers of these timelines.
    async fn reserve_timelines(&self, taken: &[Timeline]) -> Result<(), PgError>;

    /// Sets how long the next promotion waits for the backup repository.
    fn expect_from_archive(&self, _need: ArchiveNeed) {}

    /// Promotes the server and waits at most `limit` until the control file says `in production`. `false`: the
    /// promotion was requested and has not finished yet.
    async fn promote(&self, limit: Duration, cancel: &CancellationToken) -> Result<bool, PgError>;

    /// Counts the archived commits that a promotion has left behind, at its fork and on `skipped` timelines. Fails
    /// unless the archive delivers the history of this primary's `present` timeline. 0 without a `restore_command`.
    async fn commits_left_in_archive(
        &self,
        _fork: &HistoryLine,
        _skipped: &[Timeline],
        _present: Timeline,
    ) -> Result<u64, PgError> {
        Ok(0)
    }

    /// Compares the present recovery configuration with the one for `upstream`.
    async fn follow_change(&self, upstream: Option<&Upstream>) -> FollowChange;

    /// Writes the recovery configuration for `upstream` and reloads.
    async fn follow(&self, upstream: Option<&Upstream>) -> Result<(), PgError>;

    /// Makes a standby that does not stream connect to its upstream now, not after `wal_retrieve_retry_interval`.
    async fn retry_stream(&self) -> Result<(), PgError>;

    /// Terminates the WAL receiver with this process ID. The server starts another one.
    async fn end_receiver(&self, pid: i32) -> Result<(), PgError>;

    /// Why this standby gets no WAL from `upstream`, as far as a test connection shows. If the upstream has removed a
    /// segment that this standby requests but has already, copies the WAL after it. Has a time limit and never fails.
    async fn repair_stream(&self, upstream: &Upstream) -> String;

    /// Resumes paused WAL replay.
    async fn resume_replay(&self) -> Result<(), PgError>;

    /// Begins to end the present sessions of clients, each between two transactions. A long transaction keeps its own.
    fn end_sessions(&self) {}

    /// Terminates the sessions for which WAL replay waits.
    async fn release_replay(&self) -> Result<(), PgError> {
        Err(PgError::Refused("this server cannot terminate sessions".to_owned()))
    }

    /// Applies new settings: rewrites the configuration files and reloads them if something has changed or `force` is
    /// set. Parameters that need a restart appear in [`InstanceState::pending_restart`].
    async fn configure(&self, config: Arc<PostgresConfig>, force: bool) -> Result<(), PgError>;

    /// Sets or removes the managed `synchronous_standby_names`, and reloads.
    async fn set_synchronous_standby_names(&self, value: Option<&str>) -> Result<(), PgError>;

    /// Creates a new cluster by `initdb` or the configured method and starts it.
    async fn bootstrap(&self, cancel: &CancellationToken) -> Result<(), PgError>;

    /// Creates the users and runs the `post_bootstrap` script, once the new cluster is a primary.
    async fn post_bootstrap(&self, cancel: &CancellationToken) -> Result<(), PgError>;

    /// Checks that `upstream` accepts a replication connection, which is needed to clone it. Has a time limit.
    async fn check_source(&self, upstream: &Upstream) -> Result<(), PgError>;

    /// Whether a primary of this cluster may be running at this address. Has a time limit. `if_silent` is the result if
    /// the host cannot be reached.
    async fn may_be_primary(&self, upstream: &Upstream, if_silent: bool) -> bool;

    /// Fills an empty (or emptied) data directory. Does not start the server.
    async fn clone_from(&self, plan: &ClonePlan, cancel: &CancellationToken) -> Result<(), PgError>;

    /// Stops the server, and lets it follow an upgrade of the leader with its own files instead of a copy of all data.
    async fn follow_upgrade(&self, leader: &Upstream, cancel: &CancellationToken) -> Result<(), PgError>;

    /// Compares the local timeline history with the leader's.
    async fn check_divergence(&self, leader: &Upstream) -> Divergence;

    /// Runs `pg_rewind` on a stopped server.
    async fn rewind(&self, leader: &Upstream, cancel: &CancellationToken) -> RewindOutcome;

    /// Runs the server once in single-user mode, so that a crashed data directory is shut down cleanly.
    async fn crash_recovery(&self, cancel: &CancellationToken) -> Result<(), PgError>;

    /// Archives the segment that contains the shutdown checkpoint of the stopped server. Clusters that replay from the
    /// archive alone need it to reach the end of the WAL. Does nothing if archiving is off.
    async fn archive_last_segment(&self, cancel: &CancellationToken) -> Result<(), PgError>;

    /// Runs CHECKPOINT.
    async fn checkpoint(&self) -> Result<(), PgError>;

    /// Starts a new WAL segment on a primary, and writes a record to it.
    ///
    /// A crash in the middle of a WAL record can leave its beginning on a server, up to the end of a segment. This
    /// server requests the next segment, where the record would continue. A new primary refuses that until its own WAL
    /// has reached this segment. Then the server finds out, by the first record there, that its own record was never
    /// completed, and receives the new primary's WAL from the place where the record begins. A record that is longer
    /// than a segment can end more than one segment ahead; one call is not enough then.
    async fn switch_wal(&self) -> Result<(), PgError>;

    /// Makes room for a new clone: renames the data directory, with its WAL and tablespace directories, to
    /// `….failed-TIME`. Deletes the data only if `postgresql.keep_failed_copies` is 0, or if they are half rewound,
    /// cannot be renamed, and a setting allows to remove them.
    async fn remove_data_dir(&self) -> Result<(), PgError>;

    /// Renames the data directory to `….failed-TIME`. Deletes it if it cannot be renamed.
    async fn move_data_dir_away(&self) -> Result<(), PgError>;

    /// Kills the programs of a dead agent that still fill the data directory, then sets aside or removes its content.
    async fn discard_unfinished(&self) -> Result<(), PgError>;

    /// Records that the data directory is complete.
    async fn forget_unfinished(&self) -> Result<(), PgError>;

    /// Replaces the data of the stopped server by the copy that was restored beside them. Keeps the old data. Does
    /// nothing if there is no such copy.
    async fn replace_data(&self) -> Result<(), PgError>;

    /// Stops the server, and keeps its data as the way back from an upgrade. The data directory is empty then.
    async fn keep_old_data(&self, cancel: &CancellationToken) -> Result<(), PgError>;

    /// Replaces the data of the stopped server by those from before the last upgrade, as if these were restored.
    async fn return_to_old_data(&self) -> Result<(), PgError>;

    /// Creates missing slots and drops unwanted ones.
    async fn sync_slots(&self, sync: &SlotSync) -> Result<(), PgError>;

    /// Advances the copies of logical slots and checks whether they are safe, in the background. The next probe
    /// contains the result. Does nothing while an earlier round is running.
    fn update_slot_copies(&self, update: &SlotCopyUpdate);

    /// Copies logical slots from the leader and restarts the server. `None`: there was nothing to copy, and the server
    /// was not restarted.
    async fn copy_slots(
        &self,
        leader: &Upstream,
        slots: &[WantedSlot],
        cancel: &CancellationToken,
    ) -> Result<Option<StartOutcome>, PgError>;

    /// `true` sets `hot_standby_feedback` to `on`, even if `off` is configured. `false` restores the configured value.
    async fn force_hot_standby_feedback(&self, on: bool) -> Result<(), PgError>;

    /// Reads the history file of a timeline: its lines, and the time when it was written (ISO 8601, local time zone).
    async fn timeline_history(&self, timeline: Timeline) -> Result<(Vec<HistoryLine>, Option<String>), PgError>;

    /// Starts the operator's script for an event, without waiting for it.
    fn callback(&self, event: Callback, role: Role);

    /// Tells the server whether this member has the leader key, because a standby leader may have settings of its own.
    /// `None`: no leader is known.
    fn note_leader(&self, _has_lock: Option<bool>) {}

    /// Tells the server how far the cluster has written, by the DCS. A standby without an upstream starts on no
    /// timeline that branches off before. `None`: the DCS does not know it.
    fn note_position(&self, _highest: Option<(Timeline, pgherd_cluster::Lsn)>) {}

    /// The connected standbys, as `GET /patroni` shows them.
    async fn replication(&self) -> Vec<serde_json::Value>;
}

/// Runs blocking work on files outside of the runtime's worker threads.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, PgError> + Send + 'static) -> Result<T, PgError> {
    let done = spawn::blocking(work).await;
    done.unwrap_or_else(|error| Err(PgError::Refused(format!("work on files was aborted: {error}"))))
}
