//! Everything that is remembered from one decision to the next. Each decision returns it, and the next one receives it;
//! there is no other state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use pgherd_cluster::{
    Callback, Cause, LeaderChange, LeadershipEnd, Lsn, Member, MemberName, RestartRequest, Role, ScheduledRestart,
    Session, SystemId, Timeline, Version,
};

use super::leader_health::LeaderHealth;
pub(super) use recency::RecencyMemory;
use slots::SlotMemory;
use sync::SyncMemory;

mod recency;
mod slots;
mod sync;

/// The memory of an agent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Memory {
    /// The state at the start of the agent was evaluated.
    pub is_attached: bool,
    /// The last known role of the local server.
    pub role: Option<Role>,
    /// The last cycle was in maintenance mode.
    pub was_paused: bool,
    /// The last cycle was in a standby cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_standby_cluster: bool,
    /// The cluster as it was last seen.
    pub cluster: KnownCluster,
    /// Whether the local data are the present ones.
    pub recency: RecencyMemory,
    /// The race for the leader key.
    pub race: RaceMemory,
    /// The stage of the bootstrap, while this member creates a new cluster.
    pub bootstrap: Option<BootstrapStage>,
    /// The DCS does not know the cluster, and the data found here are those of a stopped primary: this member may
    /// register the cluster in the DCS.
    pub may_register_cluster: bool,
    /// Starts of the server.
    pub start: StartMemory,
    /// Whether the server's timeline history has diverged from the leader's.
    pub rewind: RewindState,
    /// The current demotion.
    pub demotion: Option<Demotion>,
    /// Since when the agent has been asked to end and to stop its server, monotonic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leaving_since_ms: Option<u64>,
    /// The log has said that the stop waits for other members.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stop_postponed: bool,
    /// Planned switchovers.
    pub switchover: SwitchoverMemory,
    /// Promotions of the server.
    pub promotion: PromotionMemory,
    /// Changes of the leader in which this member took part.
    pub leader_change: LeaderChangeMemory,
    /// Failures of the leader's server.
    pub leader_health: LeaderHealth,
    /// Synchronous replication.
    pub sync: SyncMemory,
    /// The WAL receiver of this standby.
    pub stream: StreamMemory,
    /// Sessions of this server may be meant for the leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stray_clients: Option<StrayClients>,
    /// Restarts that operators requested.
    pub restart: RestartMemory,
    /// Replication slots.
    pub slots: SlotMemory,
    /// Operators' scripts.
    pub callbacks: CallbackMemory,
    /// Conditions that no event reports, and that are therefore polled with backoff.
    pub backoffs: BTreeMap<Condition, Backoff>,
}

/// The cluster as it was last seen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownCluster {
    /// The members that take part in an election: those of the last snapshot with a leader, that leader even if its own
    /// key was missing, and all members seen since.
    pub members: BTreeMap<MemberName, Member>,
    /// The leader in the last snapshot that had one.
    pub former_leader: Option<MemberName>,
    /// The timeline that the previous agent had created, until it is known that the data are of the same system.
    pub created_before_start: Option<(SystemId, Timeline)>,
    /// The session to which its leader key belonged.
    pub former_session: Option<Session>,
    /// The last leader that the previous agent knew. Its key has expired since; whether it has released it is unknown.
    pub leader_before_start: Option<MemberName>,
    /// The timeline that the current leader published, if it is another member.
    pub leader_timeline: Option<Timeline>,
    /// The timeline of the local WAL, and the member that was first seen to lead on it. Only one member can create a
    /// timeline: if another one leads on the same number, it has created that number a second time, with different WAL.
    pub timeline_owner: Option<(Timeline, MemberName)>,
    /// The same when the server was last a standby.
    pub owner_before_promotion: Option<(Timeline, MemberName)>,
    /// Since when there is no leader key, as far as this agent has seen, monotonic.
    pub unlocked_since_ms: Option<u64>,
    /// The largest `ttl` that another member may still use.
    pub largest_ttl: LargestTtl,
    /// What earlier agents of this member have promised in failsafe mode.
    pub past_promises: PastPromises,
}

/// The record of the promises that earlier agents gave to primaries without the DCS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PastPromises {
    /// How long before the start of this agent the record begins, in milliseconds. 0: there is none.
    pub recorded_ms: u64,
    /// The last promise: the primary, and the end of the promise, monotonic.
    pub last: Option<(MemberName, u64)>,
}

/// The race for the leader key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RaceMemory {
    /// When the current race, or one within the last `ttl`, began for this member, monotonic: its knowledge about the
    /// other members may be as old as that.
    pub since_ms: Option<u64>,
    /// This agent has won the leader key itself. An earlier agent may have won it with other knowledge.
    pub has_won: bool,
    /// Since when this member has waited for others that may have more WAL, monotonic.
    pub awaits_since_ms: Option<u64>,
    /// The member that it waits for at present.
    pub awaited: Option<AwaitedMember>,
    /// When the backoff before the race began, monotonic.
    pub backoff_since_ms: Option<u64>,
    /// The local server's WAL position at the end of the last cycle.
    pub previous_position: Option<Lsn>,
}

/// A member that may have more WAL than this one, and whose server cannot be queried yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitedMember {
    /// Its name.
    pub name: MemberName,
    /// How much more it has, in bytes; `None`: not known.
    pub more_bytes: Option<u64>,
    /// Its agent answers.
    pub answers: bool,
}

/// Starts of the server.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StartMemory {
    /// A start after a crash, demotion or restart was ordered; its result is checked when the task has ended.
    pub is_recovering: bool,
    /// The data directory was cloned and the server has not been started since.
    pub is_fresh_clone: bool,
    /// When single-user crash recovery was last tried, monotonic; `None`: not since the last successful start.
    pub crash_recovery_tried_ms: Option<u64>,
    /// That recovery was a standby's, so no other member has its checkpoint. Only a rewind or a clone removes it.
    pub has_private_wal: bool,
    /// Since when the server is starting, monotonic.
    pub since_ms: Option<u64>,
    /// The start timeout that an operator's restart requested, in milliseconds.
    pub timeout_ms: Option<u64>,
    /// Failed starts and clones are not repeated before this time, monotonic.
    pub hold_until_ms: Option<u64>,
}

/// Planned switchovers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SwitchoverMemory {
    /// A switchover was requested, and this primary waits until a candidate has caught up.
    pub catch_up: Option<CatchUp>,
    /// The request whose candidate is to become a voter first, and since when it waits, monotonic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vote_wait: Option<(Version, u64)>,
    /// Why the last switchover was refused; for the operator who requested it.
    pub refusal: Option<String>,
    /// This member was stopped for a switchover: it may start again as a standby, even in maintenance mode.
    pub has_stepped_down: bool,
    /// The last switchover to the other site that was begun: the ID of its order, and the primary's timeline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to_site: Option<(String, Timeline)>,
    /// The ID of the last one that was taken back, and why.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site_refusal: Option<(String, String)>,
}

/// Promotions of the server.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PromotionMemory {
    /// The own timeline that `/history` was last seen to contain completely.
    pub recorded_timeline: Option<Timeline>,
    /// When the `pre_promote` script last failed, monotonic.
    pub script_failed_ms: Option<u64>,
    /// The script failed while this member held the current leader key: it must release the key.
    pub is_refused: bool,
    /// The checkpoint after the promotion was ordered.
    pub is_checkpoint_ordered: bool,
    /// The checkpoint after the promotion is complete: others can rewind from this member.
    pub is_checkpoint_done: bool,
    /// A promotion was ordered, and it has not been decided yet whether the new primary starts a new WAL segment.
    pub may_switch_wal: bool,
    /// The timeline that this member has claimed since it took the leader key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claimed_timeline: Option<Timeline>,
    /// When the last promotion has ended, monotonic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
}

/// What this member knows about changes of the leader in which it took part.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaderChangeMemory {
    /// How its last leadership ended; part of its member value.
    pub end: Option<LeadershipEnd>,
    /// When its server stopped accepting writes then, monotonic.
    pub stopped_ms: Option<u64>,
    /// That server has archived its WAL.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_archived: bool,
    /// How it became the leader, while it leads.
    pub takeover: Option<Takeover>,
    /// How it took over from another member, if it has been promoted again since.
    pub from_another: Option<Takeover>,
    /// This agent found its server running, and no other member has led since. The agent before it may have ended
    /// between a promotion and its record.
    pub may_lack_record: bool,
    /// The last replayed commit as a cycle saw it, and the one that an earlier cycle saw; as
    /// [`Takeover::last_commit_ms`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seen_commits: Option<(i64, Option<i64>)>,
    /// When the guard stops its primary unless the lease is renewed, as the last decision saw it; monotonic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
    /// When a decision found that deadline passed although the DCS answers, monotonic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub late_ms: Option<u64>,
    /// When this agent last lost the DCS, in milliseconds since the epoch, and when that answered again, monotonic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dcs_outage: Option<(i64, Option<u64>)>,
}

/// How this member became the leader.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Takeover {
    /// The old leader.
    pub from: Option<MemberName>,
    /// Its member key during the election, for a record without the DCS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_key: Option<Member>,
    /// The end of the previous leadership, if this member was the old leader itself.
    pub own_end: Option<LeadershipEnd>,
    /// An operator had requested the change.
    pub is_requested: bool,
    /// The old leader's host responded during the election, even if only by refusing the connection.
    pub is_host_alive: bool,
    /// The cause that follows from the response of the old leader's agent during the election, if its keys had expired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause_by_answer: Option<Cause>,
    /// The old leader's witnesses did not hear it, and have given it up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_deposed: bool,
    /// The cause with which the old leader has left its key to the witnesses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resigned_for: Option<Cause>,
    /// An earlier agent of this member took the leader key, so the time until `unlocked_ms` was not measured.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_resumed: bool,
    /// When this member found the leader key free, monotonic.
    pub unlocked_ms: u64,
    /// When this member lost the DCS, in milliseconds since the epoch, if the old leader has not renewed its key since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dcs_lost_at_ms: Option<i64>,
    /// The last commit that this member has replayed, in milliseconds since the epoch by the old leader's clock.
    pub last_commit_ms: Option<i64>,
    /// The last one that an earlier cycle saw. A server that hung may have woken up for some commits before its stop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier_commit_ms: Option<i64>,
    /// The last WAL position that the old leader published.
    pub last_lsn: Lsn,
    /// When this member's server accepted writes: monotonic, and in milliseconds since the epoch.
    pub writable: Option<(u64, i64)>,
    /// For how long after that its commits were seen waiting for a first standby, in milliseconds.
    #[serde(default)]
    pub commit_wait_ms: u64,
    /// Since then it has had the standbys that its commits need.
    #[serde(default)]
    pub had_standbys: bool,
    /// What was recorded last, without that wait.
    pub recorded: Option<LeaderChange>,
    /// The wait that was added to it, in milliseconds.
    #[serde(default)]
    pub recorded_wait_ms: u64,
}

/// Why sessions of this server may be meant for the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StrayClients {
    /// The server was a primary, and has not streamed since. Its host may be cut off, with an outdated Service.
    Arriving,
    /// The sessions are ended at this time, monotonic.
    Until(u64),
}

/// The WAL receiver of this standby.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StreamMemory {
    /// A WAL receiver that receives nothing although more WAL exists.
    pub stalled_receiver: Option<StalledReceiver>,
    /// How many such receivers were terminated since one has worked.
    pub terminated_receivers: u32,
    /// Since when this standby has waited for its upstream, in seconds since the epoch; set after a long wait.
    pub connecting_since: Option<i64>,
    /// How long it had waited for the present upstream at the last attempt to repair the cause, in milliseconds; 0:
    /// there was none.
    pub repaired_wait_ms: u64,
    /// The last receiver that streamed used this member's replication slot.
    pub uses_own_slot: bool,
}

/// Restarts that operators requested.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestartMemory {
    /// A scheduled restart that is due and waits until commits no longer wait for this standby.
    pub held: Option<RestartRequest>,
    /// The scheduled restart.
    pub scheduled: Option<ScheduledRestart>,
    /// ID of the request that the running restart responds to.
    pub reply: Option<u64>,
}

/// Operators' scripts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CallbackMemory {
    /// The event whose script runs as soon as the server accepts connections.
    pub pending: Option<Callback>,
    /// A script was ordered at least once.
    pub was_called: bool,
}

/// The largest `ttl` in use anywhere in the cluster. When an operator lowers `ttl` while a member cannot read the DCS,
/// that member continues to lead by the old value. So a larger value counts until its own duration has passed since it
/// was last configured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LargestTtl {
    /// The value in milliseconds.
    pub ttl_ms: u64,
    /// When this value was last configured, monotonic.
    pub seen_ms: u64,
}

impl LargestTtl {
    /// The new state when `ttl_ms` is configured at `now_ms`.
    pub fn after(self, ttl_ms: u64, now_ms: u64) -> Self {
        let is_over = now_ms.saturating_sub(self.seen_ms) >= self.ttl_ms;
        if ttl_ms >= self.ttl_ms || is_over { Self { ttl_ms, seen_ms: now_ms } } else { self }
    }
}

/// A condition that no event reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// This standby streams.
    Stream,
    /// This standby receives WAL from its configured upstream.
    Upstream,
    /// The primary sees a standby that reports that it streams.
    Sender,
    /// Enough standbys have confirmed.
    Confirmation,
    /// The server uses the new `synchronous_standby_names`.
    Names,
    /// A standby that is close to the lag limit exceeds it or catches up.
    Lag,
    /// A slot that could not be created or dropped is created or dropped.
    Slots,
    /// Another member takes the free leader key.
    Leader,
    /// The leader reports its timeline.
    Divergence,
    /// This standby reaches the leader's timeline.
    Timeline,
    /// A new cluster that is restored from an archive ends its recovery.
    Recovery,
}

/// The backoff of one condition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backoff {
    /// What exactly is awaited, if several conditions of this kind are possible.
    pub target: Option<String>,
    /// Since when it has been awaited, monotonic.
    pub since_ms: u64,
    /// When it was last found not to be met, monotonic.
    #[serde(default)]
    pub unmet_ms: u64,
    /// Since when it has been met, monotonic.
    pub met_since_ms: Option<u64>,
    /// For how long in all it was met in between, each time too briefly to end the wait; in milliseconds.
    #[serde(default)]
    pub met_ms: u64,
}

/// A WAL receiver when it was first found to receive nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StalledReceiver {
    /// Its process ID.
    pub pid: i32,
    /// The received WAL position.
    pub received: Lsn,
    /// When that was, monotonic.
    pub since_ms: u64,
}

/// The stages of creating a new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BootstrapStage {
    /// `initdb` or the custom method runs or has just ended.
    Creating,
    /// Users and scripts are being set up.
    PostBootstrap,
    /// Everything is complete, and the keys must be written.
    Ready,
    /// It failed.
    Failed,
}

/// Whether the local history has diverged from the leader's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RewindState {
    /// No reason to check.
    #[default]
    Initial,
    /// Must be compared with the leader.
    Check,
    /// The local server has WAL that the leader does not have.
    Need,
    /// Compared: it can follow.
    NotNeed,
    /// The rewind succeeded.
    Success,
    /// The rewind failed.
    Failed,
}

impl RewindState {
    /// Whether a comparison or a rewind is needed before the server can stream.
    pub fn is_open(self) -> bool {
        matches!(self, Self::Check | Self::Need)
    }

    /// Whether a rewind was run.
    pub fn was_executed(self) -> bool {
        matches!(self, Self::Success | Self::Failed)
    }
}

/// The ways to demote a primary. The names are Patroni's (`patroni/ha.py`, `demote`), except for the last three.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DemoteMode {
    /// The DCS is unreachable: fast shutdown, the leader key expires, then a start as a read-only server.
    Offline,
    /// Switchover or failover: checkpoint, fast shutdown, and release of the key as soon as a candidate has all WAL.
    Graceful,
    /// The member or its server has failed: immediate shutdown, then release of the key.
    Immediate,
    /// The leader key is already lost: immediate shutdown.
    ImmediateNolock,
    /// The cluster becomes a standby cluster: fast shutdown, and release of the key as soon as a member has all WAL.
    Cluster,
    /// The same with WAL archiving: the key is kept until the last segment is archived.
    ClusterArchiving,
    /// Switchover to the other site: checkpoint and fast shutdown. The key is kept.
    Site,
}

impl DemoteMode {
    /// Whether this mode releases the leader key.
    pub fn releases(self) -> bool {
        matches!(self, Self::Graceful | Self::Immediate | Self::Cluster)
    }

    /// Whether clients wait for a successor that needs the last WAL.
    pub(super) fn is_switchover(self) -> bool {
        matches!(self, Self::Graceful | Self::Site)
    }

    /// The mode's name in the log.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Offline => "offline",
            Self::Graceful => "graceful",
            Self::Immediate => "immediate",
            Self::ImmediateNolock => "immediate-nolock",
            Self::Cluster | Self::ClusterArchiving => "demote-cluster",
            Self::Site => "site",
        }
    }
}

/// A demotion in progress.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Demotion {
    /// How the server is stopped and the key released.
    pub mode: DemoteMode,
    /// Name of the action in status lines (`switchover: demote`).
    pub action: String,
    /// The current stage.
    pub stage: DemotionStage,
    /// When it was ordered, monotonic.
    #[serde(default)]
    pub began_ms: u64,
    /// The leader key was released.
    pub is_released: bool,
    /// The WAL position to publish with the release: that of the clean shutdown, or the end of WAL on disk after an
    /// unclean one. A member that has received it has every row.
    pub shutdown_lsn: Option<Lsn>,
    /// Since when no more WAL is written but no member has received all of it, monotonic.
    #[serde(default)]
    pub lacking_since_ms: Option<u64>,
}

/// A switchover that waits until a candidate is close behind the primary, which continues to serve clients.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CatchUp {
    /// The version of the `/failover` key, which identifies the request.
    pub request: Version,
    /// When the request was first seen, monotonic.
    pub since_ms: u64,
    /// The position that a candidate must have received: that of the primary at `mark_ms`.
    pub mark: Lsn,
    /// When the primary was at this position, monotonic.
    pub mark_ms: u64,
}

/// The stages of a demotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DemotionStage {
    /// The stop is ordered as soon as no other task runs.
    Ordered,
    /// The server is stopping.
    Stopping,
    /// The server is down, and the leader key must be released.
    Stopped,
    /// The leader key is free, and this member leaves the race to the others.
    Yielding {
        /// Until this time, monotonic.
        until_ms: u64,
    },
}
