//! How far the last upgrade has come, by the keys of the DCS. Pure.

use pgherd_cluster::ClusterView;
use pgherd_cluster::upgrade::{LaterWork, UpgradeRecord};

/// See [`UpgradeRecord::of`].
pub fn upgrade_record(view: &ClusterView) -> Option<UpgradeRecord> {
    UpgradeRecord::of(view)
}

/// See [`UpgradeRecord::stranded`].
pub fn stranded_upgrade(view: &ClusterView) -> Option<UpgradeRecord> {
    UpgradeRecord::stranded(view)
}

/// What remains of the upgrade that has made the present data.
pub(super) fn later_work(view: &ClusterView) -> Option<LaterWork> {
    let record = upgrade_record(view)?;
    record.later.filter(|_| view.system_id() == Some(record.to_id))
}
