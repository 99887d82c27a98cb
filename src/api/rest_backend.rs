//! The interface between the REST server and the agent.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::sync::watch;
use tokio::time::Instant;

use pgherd_cluster::access::Requester;
use pgherd_cluster::backup::BackupState;
use pgherd_cluster::citus::GroupEvent;
use pgherd_cluster::citus::shards::DatabaseShards;
use pgherd_cluster::hot_pages::HotPages;
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::operations::refusal::RequestRefusal;
use pgherd_cluster::operations::running::{Run, RunState};
use pgherd_cluster::restore::RestoreOrder;
use pgherd_cluster::sites::contact::{SiteMessage, SiteState};
use pgherd_cluster::upgrade::UpgradeState;
use pgherd_cluster::{
    ClusterView, FailoverKey, Lsn, MemberName, MemberReport, Operations, PeerAnswer, PendingValue, PostgresState,
    ReinitRequest, RestartRequest, Role, ScheduledRestart, SystemId, Tags, Timeline, Version, WalOnDisk,
};
use pgherd_config::Dynamic;
use pgherd_dcs::DcsError;
use pgherd_io::routing::Routing;

use super::gateway::DcsGateway;
use super::invitation::{JoinAnswer, JoinRefusal, JoinRequest};
use super::login::{DatabaseUser, LoginResult};
use super::rotation::{RotationMember, SiteRotation};
use super::server_health::ServerHealth;

/// What the REST server needs from the agent: facts and the execution of commands. The rules of the REST API are not
/// part of it.
///
/// The server may drop any of the futures before it is complete, because the client has disconnected or a deadline has
/// passed. The agent must then finish or undo the work, and must not hang.
#[async_trait]
pub trait RestBackend: Send + Sync + 'static {
    /// Returns what the agent knows now. Must not block.
    fn facts(&self) -> NodeFacts;

    /// Returns the member's role; the receiver is notified of each change.
    fn role_changes(&self) -> watch::Receiver<RoleState>;

    /// Returns the route to the local server. By default it is closed.
    fn routing(&self) -> Arc<Routing> {
        Arc::default()
    }

    /// Returns PostgreSQL's current status within a bounded time; `None` if it does not answer. With `retry`, a failed
    /// query is repeated for a second. Without it the call waits only a few milliseconds, and a slow server is reported
    /// with its last status, which may be up to two seconds old. If there is no such status, the call waits for up to
    /// two seconds, unless the server is known to hang.
    async fn live(&self, retry: bool) -> Option<Arc<LiveStatus>>;

    /// Returns the cached snapshot. `None` if it is older than `ttl`, or if a read has failed since.
    fn snapshot(&self) -> Option<Arc<ClusterView>>;

    /// Returns what would happen if this leader were lost now, without asking other members. `None` if this member does
    /// not lead, or does not know enough yet.
    fn failover_forecast(&self) -> Option<FailoverForecast>;

    /// Returns what is wrong with the cluster, as this member sees it; `None`: that is not known. Does not wait.
    fn conditions(&self) -> Option<Vec<RaisedCondition>> {
        None
    }

    /// Reads the cluster from the DCS, within `retry_timeout`. Success updates the cached snapshot, failure drops it.
    async fn load(&self) -> Result<Arc<ClusterView>, DcsError>;

    /// Writes the dynamic configuration. With `expected` only if the key still has this version; `false`: it has
    /// changed.
    async fn write_config(&self, document: &Map<String, Value>, expected: Option<Version>) -> Result<bool, DcsError>;

    /// Writes the failover key (an empty request as `{}`) under the same condition.
    async fn write_failover(&self, request: &FailoverKey, expected: Option<Version>) -> Result<bool, DcsError>;

    /// Changes the recorded operations of the cluster, and returns whether that has succeeded. A failure is logged and
    /// does not stop the command. Takes at most a few seconds.
    async fn record(&self, change: &(dyn for<'a> Fn(&'a mut Operations) + Sync)) -> bool;

    /// Writes a line about a request into the log and the events.
    fn audit(&self, text: &str, is_refusal: bool);

    /// The DCS, for clients without access to it.
    fn gateway(&self) -> &dyn DcsGateway;

    /// This member's part in `rotate authority`.
    fn rotation(&self) -> &dyn RotationMember;

    /// Returns the last decisions with their inputs, as JSON lines without secrets, oldest first.
    fn journal(&self) -> Vec<String>;

    /// Returns the events that the agent has recorded, as JSON lines without secrets, oldest first, after a line with
    /// an [`EventsHead`](pgherd_cluster::event::EventsHead). With `from`, leaves out the first ones since the agent's
    /// start.
    fn events(&self, from: Option<u64>) -> String;

    /// Returns messages about the server from PostgreSQL's log, in the form of [`Self::events`]. The times are in
    /// milliseconds since the epoch.
    async fn postgres_log(&self, since_ms: i64, until_ms: i64) -> Result<String, String>;

    /// Logs in to PostgreSQL as one of the configured users.
    async fn check_login(&self, user: DatabaseUser) -> Result<LoginResult, String>;

    /// Reads what `pgherdctl doctor` checks in the local server. Takes at most a few seconds.
    ///
    /// # Errors
    ///
    /// Returns the reason if the server does not answer, or if another request reads the same.
    async fn server_health(&self) -> Result<ServerHealth, String>;

    /// In a fleet: returns why it could not do without another machine now. Takes at most a few seconds.
    async fn fleet_problem(&self) -> Option<String>;

    /// In a fleet: returns the running statements of clients per processor; `None` also if the server does not answer.
    async fn read_load(&self) -> Option<f64>;

    /// Whether this member belongs to group 0 of a cluster with groups.
    fn is_coordinator(&self) -> bool;

    /// Acts on the event of another group, or says why not. It may wait until the writes to that group are paused.
    async fn group_event(&self, event: GroupEvent) -> Result<(), String>;

    /// Returns the shards of each database, if asked with what a rebalancing would move.
    async fn shards(&self, with_plan: bool) -> Result<Vec<DatabaseShards>, String>;

    /// Returns the last list of this primary's hot pages.
    fn hot_pages(&self) -> Option<Arc<HotPages>>;

    /// `None`: the cluster is not one of two sites.
    fn site_state(&self) -> Option<SiteState>;

    /// Does what the other site's `rotate authority` needs of this site's DCS.
    async fn rotate_for_site(&self, request: SiteRotation) -> Result<Value, String>;

    /// Answers a message of either site, or says why its sender is a stranger.
    fn answer_site(&self, message: SiteMessage) -> Result<SiteMessage, String>;

    /// Answers as [`Self::answer_site`] does, with the code of a refusal.
    fn exchange_with_site(&self, message: SiteMessage) -> Result<SiteMessage, RequestRefusal> {
        Ok(self.answer_site(message)?)
    }

    /// Returns the state of the cluster's backups; `None` if none are configured on this member.
    fn backups(&self) -> Option<BackupState>;

    /// Returns the backup engine's configuration without secrets; `None` if no backups are configured on this member.
    fn backup_config(&self) -> Option<String>;

    /// Returns the running upgrade to another major version, or the result of the last one; `None`: there was none.
    fn upgrade(&self) -> Option<UpgradeState>;

    /// Returns a long operation of this agent; `None`: it has no such one, or has forgotten it.
    fn run(&self, selector: &RunSelector) -> Option<RunState>;

    /// Starts the next cycle at once.
    fn wake(&self);

    /// Makes the loop read the configuration files again before its next cycle.
    fn reload(&self);

    /// Reads the configuration files, and applies nothing. `None`: the disk does not answer.
    async fn files_on_disk(&self) -> Option<FilesOnDisk> {
        None
    }

    /// Executes a command and returns its result. The result of an immediate restart arrives when the restart is
    /// complete.
    async fn command(&self, command: NodeCommand) -> CommandReply;

    /// Lets a new host join the cluster: checks its invitation, and returns what the host needs.
    async fn join(&self, request: JoinRequest, client: &Requester) -> Result<JoinAnswer, JoinRefusal>;

    /// Requests the status of other members, given by name and `api_url`, at the same time. Takes at most two seconds.
    async fn ask_peers(&self, peers: &BTreeMap<MemberName, String>) -> BTreeMap<MemberName, PeerAnswer>;

    /// Answers a primary that cannot reach the DCS and asks to stay the leader. Only called if this member is not a
    /// running primary. Returns the last known WAL position, the higher of received and replayed. After accepting, this
    /// member does not become a primary for one `ttl`.
    async fn accept_failsafe(&self, request: FailsafeRequest) -> Result<Option<Lsn>, FailsafeRefusal>;
}

/// The configuration files as a reload would find them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilesOnDisk {
    /// The digest of their texts. It stays in the agent, because the files may contain passwords.
    pub digest: String,
    /// Whether a reload would accept them.
    pub are_valid: bool,
}

/// What determines whether the member serves writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoleState {
    /// Whether the agent holds the leader lease.
    pub leads: bool,
    /// Whether the local server is a primary; `None`: it does not answer.
    pub is_primary: Option<bool>,
    /// When one of these has last changed.
    pub since: Instant,
}

/// What the agent knows without asking PostgreSQL or the DCS.
#[derive(Clone, Debug)]
pub struct NodeFacts {
    /// The member's name.
    pub name: MemberName,
    /// The cluster's name.
    pub scope: String,
    /// Where the member runs.
    pub site: Option<String>,
    /// The role of the local server, as the agent sees it.
    pub role: Role,
    /// The state of the server; `None` is shown as `unknown`.
    pub state: Option<PostgresState>,
    /// The agent holds the leader lease by its own clock. The snapshot may be older and show another leader.
    pub holds_lock: bool,
    /// The dynamic configuration in force.
    pub dynamic: Arc<Dynamic>,
    /// The member's tags, as published.
    pub tags: Tags,
    /// When the next cycle is due. It must not change while the loop hangs, because liveness depends on it.
    pub next_cycle: Instant,
    /// The scheduled restart.
    pub scheduled_restart: Option<ScheduledRestart>,
    /// Parameters that wait for a restart.
    pub pending_restart: BTreeMap<String, PendingValue>,
    /// The watchdog is required but not available.
    pub watchdog_failed: bool,
    /// What it reports beyond Patroni's fields.
    pub report: MemberReport,
    /// How many subscriptions received no changes in the last cycle.
    pub stopped_subscriptions: u32,
    /// The leader's server does not accept writes, and is not expected to within `primary_start_timeout`.
    pub is_unable: bool,
    /// Number of queued log lines, and of lines lost since the last report of lost lines.
    pub log_queue: (usize, usize),
    /// The last decision: the number of its rule, and the status line of the log.
    pub last_decision: (u16, String),
    /// What an operator has to do before the agent can continue.
    pub advice: Option<String>,
    /// Why this leader has not executed the last switchover or failover.
    pub refusal: Option<String>,
    /// The replication slots that this leader keeps for absent members, and when it last saw each member, in seconds
    /// since the epoch. A leader sees them from the beginning of its leadership at the earliest.
    pub absent: BTreeMap<String, i64>,
    /// The WAL of a server that did not know its position in the last cycle.
    pub wal_on_disk: Option<WalOnDisk>,
    /// When the DCS was last read, in seconds since the epoch; 0: never.
    pub dcs_last_seen: i64,
    /// A failsafe request was accepted within the last `ttl`, by this member or by the others.
    pub is_failsafe_active: bool,
    /// The `failsafe` key as last read; empty before the first read, `None` if there is none.
    pub failsafe: Option<BTreeMap<MemberName, String>>,
    /// PostgreSQL's system identifier, if known.
    pub system_id: Option<SystemId>,
    /// The files that the configuration names.
    pub files: Arc<FileStatus>,
}

/// The labels of a condition in the metrics.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaisedCondition {
    /// Its code.
    pub code: &'static str,
    /// `warning` or `critical`.
    pub severity: &'static str,
    /// The Citus group that has it.
    pub group: Option<i64>,
    /// The member that has it.
    pub member: Option<String>,
}

/// What would happen if the leader were lost now.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FailoverForecast {
    /// Number of members that could take over.
    pub candidates: usize,
    /// The expected seconds without writes after each fault: `server`, `agent`, `host`. Faults are left out after which
    /// an operator must act, or whose duration is unknown.
    pub seconds: Vec<(&'static str, f64)>,
}

/// The field of a status document with the certificates of the member's configuration: setting, and expiry in seconds
/// since the epoch.
pub const CERTIFICATES: &str = "certificates";

/// The field of a status document with the settings whose secret file cannot be used.
pub const UNUSABLE_SECRETS: &str = "unusable_secrets";

/// The field of a leader's status document with the absent members for which it keeps replication slots: name of the
/// slot, and when the leader last saw the member, in seconds since the epoch.
pub const ABSENT: &str = "absent_members";

/// The state of the files that a member's configuration names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileStatus {
    /// When the certificates of each setting expire, in seconds since the epoch.
    pub certificates: BTreeMap<String, i64>,
    /// Settings whose file has no usable secret. If there was one before, it is still in use.
    pub unusable_secrets: Vec<String>,
}

/// The status of a running PostgreSQL, as queried for a REST request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LiveStatus {
    /// `pg_is_in_recovery()`.
    pub in_recovery: bool,
    /// PostgreSQL's version number (150018).
    pub server_version: u32,
    /// Start time of the postmaster: `YYYY-MM-DD HH:MM:SS.ffffff+HH:MM`.
    pub postmaster_start_time: Option<String>,
    /// Primary: the flushed WAL position.
    pub location: Lsn,
    /// Standby: the first of these positions that is not zero: written by the WAL receiver, last received, replayed.
    pub received: Lsn,
    /// Standby: the replayed WAL position.
    pub replayed: Lsn,
    /// Standby: commit time of the last replayed transaction, in the format of `postmaster_start_time`.
    pub replayed_timestamp: Option<String>,
    /// Standby: whether replay is paused.
    pub is_replay_paused: bool,
    /// The timeline, as in the member key.
    pub timeline: Option<Timeline>,
    /// `streaming` or `in archive recovery`.
    pub replication_state: Option<String>,
    /// The end of the upstream's WAL, as last reported to the WAL receiver.
    pub latest_end_lsn: Option<Lsn>,
    /// Standby: the WAL that it had before its start, until it has replayed it. The positions above are too low then.
    pub unreplayed_wal: Option<WalOnDisk>,
    /// One object per WAL sender: `usename`, `application_name`, `client_addr`, `state`, `sync_state`,
    /// `sync_priority`.
    pub replication: Vec<Value>,
}

/// Commands from operators to one member.
#[derive(Clone, Debug, PartialEq)]
pub enum NodeCommand {
    /// Restart PostgreSQL now.
    Restart(RestartRequest),
    /// Restart PostgreSQL later.
    ScheduleRestart(ScheduledRestart),
    /// End the agent as SIGTERM does, and run its program file again. The reply arrives before that.
    RestartAgent,
    /// Cancel the scheduled restart.
    CancelRestart,
    /// Delete the data directory and clone it again.
    Reinitialize(ReinitRequest),
    /// Stop PostgreSQL and leave the cluster. The reply arrives before that.
    Leave,
    /// Forget a member that has left or is lost. The reply arrives when nothing about it is left.
    Forget(MemberName),
    /// Work beside the loop.
    Operation(Box<OperationCommand>),
}

/// Commands about long operations, and the short steps around them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationCommand {
    /// Accept an order. The reply is its [`Run`].
    Submit(Order, OrderTerms),
    /// Let a run continue that waits for this.
    Continue(RunSelector),
    /// Cancel a run. The reply arrives before it has ended.
    Cancel(RunSelector),
    /// Return what an order would restore, and begin nothing.
    Plan(Order),
    /// Return the plan for a new cluster that starts from this cluster's backup.
    PlanClone(RestoreOrder),
    /// The same for all groups.
    PlanGroupsClone(RestoreOrder),
    /// Create a restore point with this name.
    RestorePoint(String),
    /// Return the data from before an upgrade that this member has.
    FindOldData,
    /// Delete them.
    DeleteOldData,
}

/// The run that a request means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunSelector {
    /// That of this operation.
    Id(String),
    /// The one that works with backups.
    Backups,
    /// The upgrade or its rehearsal.
    Upgrade,
}

impl RunSelector {
    /// Whether this is such a run.
    pub fn selects(&self, order: &Order, run: &Run) -> bool {
        match self {
            Self::Id(id) => run.serves(id),
            Self::Backups => order.facts().work.is_some(),
            Self::Upgrade => matches!(order, Order::Upgrade(_)),
        }
    }
}

/// The result of a [`NodeCommand`]. The client receives the text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandReply {
    /// The command was executed or started.
    Ok(String),
    /// The command was refused.
    Refused(String),
}

/// Why this member does not accept a primary without the DCS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FailsafeRefusal {
    /// This member holds the leader key or is already a primary.
    #[error("Running as a leader")]
    RunningAsLeader,
    /// The DCS has named another leader since, or the primary has released its key.
    #[error("Not the leader that the DCS named last")]
    NotTheLeader,
    /// There is no primary at the leader's address that the DCS showed.
    #[error("No primary at the leader's known address")]
    NotThere,
    /// The request's `ttl` is longer than this member may promise.
    #[error("The ttl is longer than the cluster's")]
    TooLong,
    /// After a restart, the agent would not know of the promise.
    #[error("The promise cannot be stored in the data directory")]
    NotRecorded,
}

/// The body of `POST /failsafe`, which a primary sends if it cannot reach the DCS.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FailsafeRequest {
    /// The primary's name.
    pub name: MemberName,
    /// The connection URL of its PostgreSQL.
    pub conn_url: String,
    /// The URL of its REST API.
    pub api_url: String,
    /// The positions of its replication slots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slots: Option<BTreeMap<String, Lsn>>,
    /// For how long the primary relies on an acceptance, in seconds: its `ttl`. Patroni does not send it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<u64>,
}
