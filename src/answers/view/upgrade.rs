//! How far the last upgrade has come, by the keys of the DCS. Pure.

use serde::Deserialize as _;

use pgherd_cluster::upgrade::{LaterWork, UPGRADE, UpgradeRecord};
use pgherd_cluster::{ClusterView, Role};

/// Reads the record of the last upgrade. That upgrade may have failed, or an operator may have taken it back.
pub fn upgrade_record(view: &ClusterView) -> Option<UpgradeRecord> {
    UpgradeRecord::deserialize(view.config_document()?.get(UPGRADE)?).ok()
}

/// The upgrade whose leader has stopped the old version and does not lead with the new one. `/sync` then bars the
/// replicas, which still have the old version.
pub fn stranded_upgrade(view: &ClusterView) -> Option<UpgradeRecord> {
    let is_led = view.leader_member().is_some_and(|it| it.is_running() && it.role() == Some(Role::Primary));
    let is_barred = view.sync.leader.is_some() && view.sync.voters.is_empty();
    upgrade_record(view).filter(|upgrade| view.system_id().as_ref() == Some(&upgrade.from_id) && is_barred && !is_led)
}

/// What remains of the upgrade that has made the present data.
pub(super) fn later_work(view: &ClusterView) -> Option<LaterWork> {
    let record = upgrade_record(view)?;
    record.later.filter(|_| view.system_id() == Some(record.to_id))
}
