//! What the procedures need from the agent that runs them. The simulator has a model of it.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde_json::Value;

use super::citus::ShardHost;
use super::citus::restore::GroupsHost;
use super::procedure::{Next, Shortfall};
use super::record::RunRecord;
use super::rotate::RotationHost;
use super::sites::SiteHost;
use pgherd_cluster::backup::{BackupState, BackupWork};
use pgherd_cluster::citus::origin::RestorePart;
use pgherd_cluster::lost_tables::{RecoveredTables, TableSelection};
use pgherd_cluster::operations::order::{Order, RecoverOrder};
use pgherd_cluster::operations::running::RunState;
use pgherd_cluster::restore::{RestoreOrder, RestoreReport};
use pgherd_cluster::upgrade::{Rehearsal, UpgradeObstacle, UpgradeOrder};
use pgherd_cluster::{ClusterView, HistoryLine, Member, MemberName, Role, SystemId, Timeline};

/// How long a cluster may take to have a writable leader again: a lease ends, and a server recovers from a crash.
pub(super) const LEADER_LIMIT: Duration = Duration::from_secs(180);

/// How long the keys and the standbys may take to show what the leader has.
pub(super) const PUBLISH_LIMIT: Duration = Duration::from_secs(5);

/// The member that runs procedures. Errors are sentences for the operator.
#[async_trait]
pub trait OperationHost: Send + Sync {
    /// Whether this agent holds the leader lease. Must not block.
    fn leads(&self) -> bool;

    /// This member's present state.
    fn member(&self) -> OwnMember;

    /// Reads the cluster; `None`: the DCS does not answer.
    async fn cluster(&self) -> Option<Arc<ClusterView>>;

    /// Checks what can be checked before an order is accepted, and completes it. Returns the run's `plan`.
    async fn check(&self, order: &mut Order) -> Result<Value, String>;

    /// The turn of an order has come.
    fn began(&self, order: &Order);

    /// A run of this member has its outcome. It may have been cancelled before its turn.
    fn ended(&self, order: &Order, state: &RunState, had_turn: bool);

    /// The lock for the copy beside the data directory, which the agent's own work takes, too.
    fn staged_data(&self) -> Arc<tokio::sync::Mutex<()>>;

    /// Deletes that copy, unless it is replacing the data.
    async fn discard_copy(&self) -> Result<(), String>;

    /// The work with backups.
    fn backups(&self) -> &dyn BackupHost;

    /// The work with another major version.
    fn upgrades(&self) -> &dyn UpgradeHost;

    /// The certificates and passwords of all hosts.
    fn rotation(&self) -> &dyn RotationHost;

    /// The site with the other DCS.
    fn sites(&self) -> &dyn SiteHost;

    /// The shards of all groups; `None`: the cluster has none.
    fn shards(&self) -> Option<&dyn ShardHost>;

    /// The data of all groups; `None`: the cluster has none.
    fn groups(&self) -> Option<&dyn GroupsHost>;
}

/// The backup repository, and the copies that are restored from it.
#[async_trait]
pub trait BackupHost: Send + Sync {
    /// What the member knows of the repository; `None`: no backups are configured.
    fn state(&self) -> Option<BackupState>;

    /// Reads the repository again.
    async fn read_again(&self);

    /// Prepares the repository for this leader, and reads it, unless that is done.
    async fn open(&self, record: &RunRecord) -> Result<(), String>;

    /// Makes a backup, verifies or expires, and reads the repository.
    async fn work(&self, work: BackupWork, record: &RunRecord) -> Result<(), String>;

    /// Restores a backup beside the data, reads it, and notes the result in the repository. Returns its name.
    async fn test(&self, from: &RestoreOrder, record: &RunRecord) -> Result<String, String>;

    /// Restores a backup beside the data, and copies tables from it into the cluster, all or nothing.
    async fn copy_tables(&self, order: &RecoverOrder, record: &RunRecord) -> Result<RecoveredTables, String>;

    /// Whether this member's server has the complete schema or database into which these tables are copied.
    async fn has_tables(&self, selection: &TableSelection) -> Result<bool, String>;

    /// Restores a backup beside the data, so that it can replace them. Returns the last line of its history.
    async fn stage(
        &self,
        from: &RestoreOrder,
        part: Option<&RestorePart>,
        record: &RunRecord,
    ) -> Result<HistoryLine, String>;

    /// Creates a restore point. Returns the options of `pgherdctl restore` that lead to it.
    async fn mark_way_back(&self, record: &RunRecord) -> Result<String, String>;

    /// Lets the loop restart the server on the restored data. The report has a way back if the archive has all commits
    /// of the old ones. After an error, these are still in place.
    async fn replace_data(&self, record: &RunRecord) -> Result<RestoreReport, String>;
}

/// `pg_upgrade`, and what comes before and after it.
#[async_trait]
pub trait UpgradeHost: Send + Sync {
    /// Upgrades a copy of the data and deletes it, or only tries to start the new version.
    async fn rehearse(&self, order: &UpgradeOrder, record: &RunRecord) -> Result<Rehearsal, String>;

    /// Creates empty data of the new version, and names them in the setting `upgrade`. Returns their identifier.
    async fn prepare(&self, order: &UpgradeOrder, record: &RunRecord) -> Result<SystemId, String>;

    /// Removes that setting, unless the data were replaced.
    async fn withdraw(&self);

    /// Lets the loop restart the server on the new data, which `pg_upgrade` fills in between. After an error, the old
    /// ones are still in place.
    async fn replace_data(&self, order: &UpgradeOrder) -> Result<(), String>;

    /// Waits until a commit is acknowledged. Returns the milliseconds since the old server was told to stop, if this
    /// agent did that.
    async fn commit(&self, record: &RunRecord) -> Result<Option<u64>, String>;

    /// Updates extensions, indexes and statistics, as far as that is not done. Returns what remains.
    async fn complete(&self, record: &RunRecord) -> Result<Vec<UpgradeObstacle>, String>;

    /// The major version of a member's server, such as 18, if that leads or streams.
    async fn working_version(&self, member: &Member) -> Option<u32>;
}

/// The member that runs a procedure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnMember {
    /// For messages.
    pub name: MemberName,
    /// The cluster's name, for advice.
    pub scope: String,
    /// It leads, and its server accepts writes.
    pub is_primary: bool,
    /// Its server streams from another one.
    pub is_streaming: bool,
    /// Another member holds the leader key.
    pub is_deposed: bool,
    /// That of its data.
    pub system_id: Option<SystemId>,
    /// That of its server; `None`: it does not answer.
    pub timeline: Option<Timeline>,
    /// The copy is replacing its data, or has, and the DCS does not show that yet.
    pub is_replacing: bool,
    /// Why its server accepts no connections.
    pub trouble: Option<String>,
}

impl OwnMember {
    /// Goes on with a phase if this member leads, or does so again after a restart of its agent.
    pub(super) fn resume<Phase>(&self, phase: Phase) -> Next<Phase> {
        match (self.is_primary, self.is_deposed) {
            (true, _) => Next::Do(phase),
            (false, true) => Next::Conclude,
            (false, false) => {
                let left = Shortfall::unknown(format!("{} has not become the leader again", self.name));
                Next::Wait(left.after(LEADER_LIMIT))
            }
        }
    }

    /// Whether the cluster has a leader that accepts writes.
    pub(super) fn sees_writes(&self, view: &ClusterView) -> bool {
        view.leader_member().is_some_and(|leader| match leader.name == self.name {
            true => self.is_primary && !self.is_replacing,
            false => leader.is_running() && leader.role() == Some(Role::Primary),
        })
    }

    /// A failure that has changed nothing.
    pub(super) fn failure(&self, message: impl Into<String>) -> Shortfall {
        let next = format!("correct the cause and try again; the log of {} has the details", self.name);
        Shortfall::failed(message).next(next)
    }

    /// The advice if the cluster accepts no writes.
    pub(super) fn explain(&self) -> String {
        format!("pgherdctl explain {}", self.scope)
    }
}

/// Deletes the copy at the end of a run. The next one tries that again.
pub(super) async fn discard_copy(host: &dyn OperationHost) {
    if let Err(error) = host.discard_copy().await {
        tracing::warn!("the copy beside the data directory is not needed and could not be removed: {error}");
    }
}
