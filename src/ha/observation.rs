//! The input of a decision.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use pgherd_cluster::backup::{BackupServer, BackupSummary};
use pgherd_cluster::sites::conditions::Sites;
use pgherd_cluster::sites::contact::SiteContact;
use pgherd_cluster::{
    Cause, ClusterView, Divergence, FollowChange, HistoryLine, InstanceState, Lsn, MemberName, PeerAnswer,
    ReinitRequest, RestartRequest, RewindOutcome, ScheduledRestart, StartOutcome, StopProgress, Tags, Version, as_ms,
};
use pgherd_config::Dynamic;

use super::decision::Task;

/// The cluster at one time, as this member sees it. Any part may be out of date when the decision is executed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Observation {
    /// Milliseconds of this process's monotonic clock.
    pub now_ms: u64,
    /// The wall clock at `now_ms`, in milliseconds since the epoch. Only schedules and published times use it.
    pub wall_ms: i64,
    /// This member's configuration.
    pub node: NodeConfig,
    /// The DCS snapshot, or why it could not be read.
    pub view: Snapshot,
    /// The dynamic configuration in force.
    pub settings: Dynamic,
    /// The state of the local server.
    pub instance: InstanceState,
    /// The state of the cluster's backups, as far as this member knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSummary>,
    /// How long this member's lease is certainly valid, on the monotonic clock: counted from before the last successful
    /// renewal was sent. `None`: this member does not hold the leader key.
    pub leads_until_ms: Option<u64>,
    /// The last moment at which a primary without the DCS can begin a fast shutdown that neither the deadline of its
    /// lease nor the watchdog interrupts, on the monotonic clock. `None`: there is no deadline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub awaits_dcs_until_ms: Option<u64>,
    /// The last renewal of the leader key, by any member. `None`: the DCS never ends a lease before its time, or the
    /// last leader has released the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_renewal: Option<LastRenewal>,
    /// The leader that this member has given up as its witness, and must not follow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fenced: Option<MemberName>,
    /// If this member had witnesses when it last led: how long ago its server was last seen running and not frozen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub served_ago_ms: Option<u64>,
    /// What the witnesses know about a leader that hands over by itself.
    #[serde(default, skip_serializing_if = "Handover::is_empty")]
    pub handover: Handover,
    /// What this member has heard, if its cluster is one of two sites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_site: Option<Box<SiteContact>>,
    /// The long task, if one runs.
    pub task: Option<RunningTask>,
    /// The task that has ended since the last decision.
    pub ended: Option<EndedTask>,
    /// Operators' requests to this member, oldest first.
    pub requests: Vec<OperatorRequest>,
    /// The failsafe topology as it was last read or written, also while the DCS is unreachable: members and their REST
    /// addresses.
    #[serde(default)]
    pub failsafe: BTreeMap<MemberName, String>,
    /// The primary that last asked this member, over REST, whether it may continue without the DCS.
    pub failsafe_peer: Option<FailsafePeer>,
    /// The state of the watchdog device.
    #[serde(default)]
    pub watchdog: Watchdog,
    /// The agent was asked to end.
    pub is_leaving: bool,
    /// Outcomes of the steps that were executed in this cycle.
    pub done: StepOutcomes,
}

/// What the witnesses know about a leader that hands over by itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Handover {
    /// The network of this leader is worse than that of the other members.
    pub link_fault: Option<LinkFault>,
    /// The version of its leader key that this member has left to the witnesses, or that they may have given up.
    pub resigned_key: Option<Version>,
    /// Another member that has just done so, and why.
    pub resignation: Option<(MemberName, Cause)>,
}

/// Why another member would be a better leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkFault {
    /// No standby acknowledges the packets of replication, while all witnesses answer.
    Replication,
    /// The leader loses packets to all witnesses, which lose none among themselves.
    PacketLoss,
}

impl Handover {
    /// Whether there is nothing to tell.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A primary that continues without the DCS because this member, among others, has agreed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FailsafePeer {
    /// Its name.
    pub name: MemberName,
    /// Its connection URL.
    pub conn_url: String,
    /// Its REST address.
    pub api_url: String,
    /// The positions of its slots, and its own WAL position under the name of its own slot.
    #[serde(default)]
    pub slots: Option<BTreeMap<String, Lsn>>,
    /// For how long it relies on this member's promise, as it reported.
    #[serde(default)]
    pub ttl_ms: Option<u64>,
    /// When its request arrived, monotonic.
    pub at_ms: u64,
}

impl FailsafePeer {
    /// Whether the promise to this primary is still valid. It stays valid when `ttl` is changed or failsafe mode is
    /// switched off, because a primary that cannot reach the DCS does not learn of that.
    pub fn is_promised(&self, seen: &Observation) -> bool {
        self.promised_ms(seen) > 0
    }

    /// For how long the promise is still valid, in milliseconds.
    pub fn promised_ms(&self, seen: &Observation) -> u64 {
        let ttl_ms = as_ms(seen.settings.ttl);
        let passed = seen.now_ms.saturating_sub(self.at_ms);
        self.ttl_ms.unwrap_or_default().max(ttl_ms).saturating_sub(passed)
    }
}

/// The last renewal of the leader key, as the DCS shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastRenewal {
    /// The member that has renewed the key.
    pub leader: MemberName,
    /// When this agent has noticed it, monotonic. The leader counts its lease from an earlier time.
    pub noticed_ms: u64,
}

/// This member's own configuration, as far as decisions need it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeConfig {
    /// The setting `name`, which is also that of its key in the DCS.
    pub name: MemberName,
    /// Name of the cluster.
    #[serde(default)]
    pub scope: String,
    /// Where this member runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The machine below this member's container or virtual machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// The configured tags.
    pub tags: Tags,
    /// The published connection URL.
    pub conn_url: String,
    /// The published REST address.
    pub api_url: String,
    /// The REST API accepts commands from everybody who can reach it.
    #[serde(default)]
    pub is_api_open: bool,
    /// Clients find the leader by a Service of Kubernetes or Consul, which follows a change late and ends no session.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_service: bool,
    /// The published proxy URL.
    pub proxy_url: Option<String>,
    /// Where the leader can read this member's files for a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_server: Option<BackupServer>,
    /// A `bootstrap` section exists: this member may create a new cluster.
    pub may_bootstrap: bool,
    /// The dynamic configuration for a new cluster, or for a DCS that has lost its keys.
    pub initial_config: Map<String, Value>,
    /// A replica creation method that needs no leader is configured.
    pub has_leaderless_method: bool,
    /// `remove_data_directory_on_diverged_timelines`: clone diverged data again instead of rewinding them.
    pub remove_on_divergence: bool,
    /// `remove_data_directory_on_rewind_failure`: clone again after a failed rewind.
    pub remove_on_rewind_failure: bool,
}

/// The watchdog device, which must be armed while this member is a primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Watchdog {
    /// It is armed, or not configured, or not available and not required.
    #[default]
    Settled,
    /// It must be armed before this member leads.
    Idle,
    /// It is required and does not work: this member must not lead.
    Unusable,
}

/// The DCS snapshot of this cycle.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Snapshot {
    /// It was read in this cycle.
    Read(Arc<ClusterView>),
    /// The DCS could not be reached, with the error message.
    Unreachable(String),
}

impl Snapshot {
    /// The snapshot, to update it after a write of this cycle; `None`: it could not be read.
    pub fn edit(&mut self) -> Option<&mut ClusterView> {
        match self {
            Self::Read(view) => Some(Arc::make_mut(view)),
            Self::Unreachable(_) => None,
        }
    }
}

/// The long task while it runs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunningTask {
    /// The task.
    pub task: Task,
    /// Its start time, monotonic.
    pub since_ms: u64,
    /// The progress of a shutdown.
    pub progress: Option<StopProgress>,
}

/// The long task after its end.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EndedTask {
    /// The task.
    pub task: Task,
    /// Its outcome.
    pub outcome: TaskOutcome,
    /// The last progress of a shutdown.
    pub progress: Option<StopProgress>,
}

/// The outcome of a long task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskOutcome {
    /// It succeeded.
    Done,
    /// A start or restart, with its result.
    Started(StartOutcome),
    /// A promotion; `true`: the server is out of recovery, `false`: it was still in recovery at the end of the time
    /// limit.
    Promoted(bool),
    /// The `pre_promote` script failed.
    PrePromoteFailed,
    /// A rewind, with its result.
    Rewound(RewindOutcome),
    /// It failed, with the error message.
    Failed(String),
    /// It was cancelled.
    Cancelled,
}

/// An operator's request to this member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OperatorRequest {
    /// ID of the request; the response has the same one.
    pub id: u64,
    /// The request.
    pub kind: RequestKind,
}

/// The requests that operators can send to one member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RequestKind {
    /// Restart now.
    Restart(RestartRequest),
    /// Restart at a later time. Refused if a restart is already scheduled.
    ScheduleRestart(ScheduledRestart),
    /// Cancel the scheduled restart.
    CancelRestart,
    /// Delete the data directory and clone it again.
    Reinitialize(ReinitRequest),
    /// Replace the data with those that were restored to an earlier point in time, and lead with them.
    LeadRestored,
    /// The same with data that `pg_upgrade` converts to this major version in between.
    LeadUpgraded(u32),
    /// Stop the server and leave the cluster.
    Leave,
    /// Forget a member that has left or is lost: its replication slot, and its place among the synchronous standbys.
    Forget(MemberName),
}

/// Outcomes of the steps of this cycle; `None`: the step was not executed. A rule that needs an outcome orders the step
/// and is called again.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StepOutcomes {
    /// The renewal of the leader key.
    pub renewal: Option<LockOutcome>,
    /// The creation of the leader key; `Lost`: another member was faster.
    pub acquire: Option<LockOutcome>,
    /// `true`: the watchdog is armed or not required; `false`: this member must not lead.
    #[serde(default)]
    pub watchdog: Option<bool>,
    /// Whether this member created the `initialize` key.
    pub initialize: Option<bool>,
    /// The peers' responses.
    pub peers: Option<BTreeMap<MemberName, PeerAnswer>>,
    /// The responses of the failsafe topology to the request to continue without the DCS: `None` is an agreement, else
    /// the reason of the refusal.
    #[serde(default)]
    pub failsafe: Option<BTreeMap<MemberName, Option<String>>>,
    /// The WAL positions of the members that agreed.
    #[serde(default)]
    pub failsafe_positions: BTreeMap<MemberName, Lsn>,
    /// How the standby's recovery configuration must change.
    pub follow: Option<FollowChange>,
    /// Whether the server to clone from is reachable; if not, why.
    #[serde(default)]
    pub source: Option<Result<(), String>>,
    /// Whether the last leader's server may still be a primary.
    #[serde(default)]
    pub may_be_primary: Option<bool>,
    /// Whether the local server has WAL that the leader does not have.
    pub divergence: Option<Divergence>,
    /// The history file of the current timeline, and when it was written.
    pub history: Option<(Vec<HistoryLine>, Option<String>)>,
    /// A conditional write of `sync` failed because another member had changed the key.
    pub sync_conflict: bool,
    /// Whether the DCS has confirmed the write of the sites' record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sites: Option<bool>,
    /// The error of a write that must succeed, if it has failed.
    pub lost_write: Option<String>,
}

/// The outcome of an operation on the leader key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockOutcome {
    /// This member holds the key.
    Kept,
    /// This member does not hold the key.
    Lost,
    /// The DCS did not respond, with the error message.
    Unreachable(String),
}

impl Observation {
    /// What this member knows about both sites. `None`: the cluster has one site.
    pub(super) fn sites(&self) -> Option<Sites<'_>> {
        let (record, contact) = self.settings.sites.as_deref().zip(self.other_site.as_deref())?;
        Some(Sites { record, contact, ttl: self.settings.ttl.as_secs() })
    }

    /// The snapshot; `None`: it could not be read.
    pub fn view(&self) -> Option<&ClusterView> {
        match &self.view {
            Snapshot::Read(view) => Some(view),
            Snapshot::Unreachable(_) => None,
        }
    }

    /// Moves the observation to a later moment of its cycle: a step may have waited seconds for the DCS. Both clocks
    /// and all durations advance together, so that each duration still leads back to the same event.
    pub fn advance_to(&mut self, now_ms: u64) {
        let passed_ms = now_ms.saturating_sub(self.now_ms);
        self.now_ms += passed_ms;
        self.wall_ms = self.wall_ms.saturating_add_unsigned(passed_ms);
        self.served_ago_ms = self.served_ago_ms.map(|ago_ms| ago_ms.saturating_add(passed_ms));
        self.instance = std::mem::take(&mut self.instance).later_by(passed_ms);
    }

    /// Whether this member's lease is certainly valid now.
    pub fn leads(&self) -> bool {
        self.leads_until_ms.is_some_and(|until| self.now_ms < until)
    }
}
