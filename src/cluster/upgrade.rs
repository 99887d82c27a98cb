//! The upgrade of a cluster to another major version of PostgreSQL. Times are in milliseconds since the epoch.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::copying::CopyProgress;
use super::lsn::Lsn;
use super::names::{MemberName, SystemId};
use super::operations::step::RunStep;
use super::role::Role;
use super::timeline::Timeline;
use super::view::ClusterView;

/// The setting of the dynamic configuration that contains an [`UpgradeRecord`]. Patroni ignores it.
pub const UPGRADE: &str = "upgrade";

/// The last upgrade of a cluster. It counts only if the key `initialize` contains `to_id`: this key decides which data
/// are the cluster's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeRecord {
    /// The system identifier of the old data.
    pub from_id: SystemId,
    /// The system identifier of the new data.
    pub to_id: SystemId,
    /// The new major version, such as 18.
    pub version: u32,
    /// The replicas that keep their old data and copy the new ones. `None`: see
    /// [`ClusterView::last_replica`](super::ClusterView::last_replica).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keepers: Option<Vec<MemberName>>,
    /// When the upgrade was prepared; `None`: not recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prepared_ms: Option<i64>,
    /// The end of the old data. `None`: the agent ended before it had recorded that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_end: Option<OldEnd>,
    /// The subscriptions that are enabled in the old data, each as `database: name`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subscriptions: Vec<String>,
    /// An operator has ordered the cluster back to the old data, which this member has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub back_to: Option<MemberName>,
    /// That order is for a [stranded](Self::stranded) upgrade. It is void if the new data have led after all: the
    /// replicas then give their old data up, and the operator has not seen what the way back loses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_back_from_stranded: bool,
    /// What the leader has yet to do with the new data, whichever member that is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub later: Option<LaterWork>,
}

impl UpgradeRecord {
    /// Reads the record of the last upgrade. That upgrade may have failed, or an operator may have taken it back.
    pub fn of(view: &ClusterView) -> Option<Self> {
        Self::deserialize(view.config_document()?.get(UPGRADE)?).ok()
    }

    /// The upgrade whose leader has stopped the old version and does not lead with the new one. `/sync` then bars the
    /// replicas, which still have the old version.
    pub fn stranded(view: &ClusterView) -> Option<Self> {
        let is_led = view.leader_member().is_some_and(|it| it.is_running() && it.role() == Some(Role::Primary));
        let is_barred = view.sync.leader.is_some() && view.sync.voters.is_empty();
        Self::of(view).filter(|upgrade| view.system_id().as_ref() == Some(&upgrade.from_id) && is_barred && !is_led)
    }

    /// The record of an upgrade that is prepared.
    pub fn new(from_id: SystemId, to_id: SystemId, version: u32) -> Self {
        let (keepers, prepared_ms, old_end, subscriptions) = (None, None, None, Vec::new());
        Self {
            from_id,
            to_id,
            version,
            keepers,
            prepared_ms,
            old_end,
            subscriptions,
            back_to: None,
            is_back_from_stranded: false,
            later: None,
        }
    }

    /// Whether a replica may still keep the old data. `upgrade --finish` empties the list.
    pub fn has_way_back(&self) -> bool {
        self.keepers.as_ref().is_none_or(|keepers| !keepers.is_empty())
    }

    /// Whether the cluster, which has this system identifier, stays on its version: the upgrade was finished or taken
    /// back. The record outlasts both.
    pub fn is_settled(&self, cluster: Option<&SystemId>) -> bool {
        match self.back_to {
            Some(_) => cluster == Some(&self.from_id),
            None => cluster == Some(&self.to_id) && !self.has_way_back(),
        }
    }

    /// The latest time at which the old version is known to have run.
    pub fn old_until_ms(&self) -> Option<i64> {
        self.old_end.map(|end| end.at_ms).or(self.prepared_ms)
    }
}

/// The work that `pg_upgrade` leaves, as far as it is not done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LaterWork {
    /// The old major version, such as 150000.
    pub from_version: u32,
    /// The databases whose extensions and indexes are yet to be updated.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub databases: BTreeMap<String, OldDatabase>,
    /// The planner's statistics are yet to be collected.
    pub lacks_statistics: bool,
    /// Indexes that may give wrong answers: all whose rebuild has failed, and the first ones of `databases`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub outdated: Vec<OutdatedIndex>,
    /// The number of the other ones of `databases`.
    pub unnamed: usize,
}

impl LaterWork {
    /// Whether nothing is left.
    pub fn is_over(&self) -> bool {
        self.databases.is_empty() && !self.lacks_statistics && self.outdated.is_empty()
    }

    /// The indexes that the leader has given up, so that an operator must rebuild them.
    pub fn given_up(&self) -> impl Iterator<Item = &OutdatedIndex> {
        self.outdated.iter().filter(|index| !self.databases.contains_key(&index.database))
    }
}

/// What only the old server knows about a database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OldDatabase {
    /// The versions of the predefined collations that something uses.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub collations: BTreeMap<String, String>,
    /// The OIDs of the indexes in which a rehearsal has found faults with the new version.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub faulty: Vec<u32>,
}

/// An index that the new version reads differently.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutdatedIndex {
    /// Its `datname`, without quotes.
    pub database: String,
    /// Its name with its schema, as in a statement.
    pub name: String,
    /// Its `relfilenode`, which every rebuild changes.
    pub file: u32,
    /// It can be rebuilt while clients write.
    pub is_concurrent: bool,
}

impl OutdatedIndex {
    /// The statement that rebuilds it.
    pub fn reindex(&self) -> String {
        format!("REINDEX INDEX {}{}", if self.is_concurrent { "CONCURRENTLY " } else { "" }, self.name)
    }
}

/// The last moment of the old version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldEnd {
    /// When its server was told to stop.
    pub at_ms: i64,
    /// Its last checkpoint.
    pub checkpoint: Lsn,
    /// Its last timeline; `None`: not recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Timeline>,
}

/// Data from before the last upgrade, on a member's host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldData {
    /// Their directory.
    pub path: String,
    /// Their last checkpoint. If it is that of [`OldEnd`], they have all rows.
    pub checkpoint: Lsn,
    /// They stay until `pgherdctl upgrade --finish`. Otherwise they are in use, or a copy of replaced data.
    pub is_kept: bool,
}

/// What an operator requests: `POST /upgrade`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpgradeOrder {
    /// The new major version, such as 18.
    #[serde(default)]
    pub to: u32,
    /// Only try it, on a copy of the data.
    #[serde(default)]
    pub rehearse: bool,
    /// Extensions to drop before the upgrade.
    #[serde(default)]
    pub drop_extensions: Vec<String>,
    /// Logical replication slots to drop before the upgrade.
    #[serde(default)]
    pub drop_slots: Vec<String>,
    /// Objects that a rehearsal need not report if `pg_upgrade` leaves them out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub accepted_losses: Vec<String>,
    /// Continue the upgrade that is prepared.
    #[serde(default)]
    pub go: bool,
    /// See [`UpgradeRecord::keepers`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keepers: Option<Vec<MemberName>>,
    /// Delete the old data that this member keeps. It need not be the leader.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub finish: bool,
    /// Only try whether the new version starts with this member's files and libraries. It need not be the leader.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub try_start: bool,
    /// Only answer with the [`OldData`] that this member has, or with `null`. Its PostgreSQL need not run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub find_old_data: bool,
}

/// The answer to an accepted request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedUpgrade {
    /// Identifies the request.
    pub accepted_ms: i64,
    /// The present version of PostgreSQL, such as 150018.
    pub from_version: u32,
    /// The new version.
    pub to_version: u32,
    /// The size of the data in bytes.
    pub size_bytes: u64,
    /// The free space for a copy in bytes; `None`: unknown.
    pub free_bytes: Option<u64>,
}

/// The state of the running upgrade, or the result of the last one: `GET /upgrade`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeState {
    /// The request.
    pub accepted: AcceptedUpgrade,
    /// What has been done.
    pub steps: Vec<RunStep>,
    /// The progress of the copy that is being made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copying: Option<CopyProgress>,
    /// Everything is prepared, and the leader waits for a request with `go` before it stops PostgreSQL.
    #[serde(default)]
    pub is_prepared: bool,
    /// The new version accepts writes. Before that, no server did for at most this time.
    #[serde(default)]
    pub pause_ms: Option<u64>,
    /// The leader has the data of the new version.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_replaced: bool,
    /// The work after the upgrade that has failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remaining: Vec<UpgradeObstacle>,
    /// The result; `None`: it is still running.
    pub outcome: Option<UpgradeOutcome>,
}

/// What an upgrade reports besides its outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeReport {
    /// See [`UpgradeState::is_replaced`].
    pub is_replaced: bool,
    /// See [`UpgradeState::pause_ms`].
    pub pause_ms: Option<u64>,
    /// What has failed of the work after the upgrade; `None`: that work has not ended.
    pub remaining: Option<Vec<UpgradeObstacle>>,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeOutcome {
    /// The rehearsal is complete.
    Rehearsed(Rehearsal),
    /// The cluster has the new version.
    Upgraded,
    /// It has failed, with this reason.
    Failed(String),
}

/// What a rehearsal has found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rehearsal {
    /// For how long the upgrade would interrupt writes.
    pub pause_ms: u64,
    /// What must be solved before the upgrade.
    pub obstacles: Vec<UpgradeObstacle>,
    /// What the upgrade changes besides the version.
    pub changes: Vec<UpgradeChange>,
    /// The indexes that the upgrade rebuilds because `amcheck` has found faults in them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faulty_indexes: Vec<FaultyIndex>,
    /// Only the start was tried, see [`UpgradeOrder::try_start`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_only_start: bool,
}

/// An index that does not match its table with the new version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultyIndex {
    /// Its `datname`, without quotes.
    pub database: String,
    /// Its OID, which the upgrade keeps.
    pub oid: u32,
}

/// Something that prevents the upgrade.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UpgradeObstacle {
    /// The database; `None`: it concerns the whole server.
    pub database: Option<String>,
    /// What it is.
    pub what: String,
    /// How to solve it; `None`: unknown.
    pub solution: Option<String>,
}

impl fmt::Display for UpgradeObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.database.iter().try_for_each(|database| write!(f, "{database}: "))?;
        f.write_str(&self.what)?;
        self.solution.iter().try_for_each(|solution| write!(f, " -> {solution}"))
    }
}

/// Something that the upgrade changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UpgradeChange {
    /// The database; `None`: it concerns the whole server.
    pub database: Option<String>,
    /// The change.
    pub what: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_is_settled_when_it_is_finished_or_taken_back() {
        let [old, new] = ["7721674780735462635", "7721674780735462636"].map(|id| SystemId::parse(id).unwrap());
        for (case, cluster, keeper, back_to, is_settled) in [
            ("under way", &old, None, None, false),
            ("with a way back", &new, Some("b"), None, false),
            ("finished", &new, None, None, true),
            ("on its way back", &new, Some("b"), Some("b"), false),
            ("taken back", &old, Some("b"), Some("b"), true),
        ] {
            let (keepers, back_to) =
                (Some(Vec::from_iter(keeper.map(MemberName::from))), back_to.map(MemberName::from));
            let record = UpgradeRecord { keepers, back_to, ..UpgradeRecord::new(old.clone(), new.clone(), 18) };
            assert_eq!(record.is_settled(Some(cluster)), is_settled, "{case}");
        }
    }
}
