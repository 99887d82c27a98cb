//! The cluster was upgraded to another major version, or has returned from it, and the local data have the other one.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::{Step, Task};
use crate::reason::{Line, Reason};
use pgherd_cluster::upgrade::UpgradeRecord;
use pgherd_cluster::{ClusterView, UnfinishedJob};

use super::empty_data_dir::clone_source;
use super::identity::is_requested_candidate;

/// Follows the leader. Until it answers, the server stays as it is: if the new data are lost, an operator can return to
/// the old version.
pub(crate) fn upgraded(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let (Some(known), Some(own)) = (view.system_id(), cx.instance().system_id.clone()) else { return PASS };
    let Some(upgrade) = &cx.settings().upgrade else { return PASS };
    let is_behind = upgrade.from_id == own && upgrade.to_id == known;
    let is_next_leader = cx.instance().unfinished == Some(UnfinishedJob::Restored);
    if !((is_behind && !is_next_leader) || is_ahead(cx, view)) || cx.has_lock() || cx.is_paused() {
        return PASS;
    }
    if is_behind && view.is_unlocked() && is_requested_candidate(cx) {
        cx.warn("the cluster continues with the old version, because a manual failover names this member");
        cx.step(Step::SetInitialize(own.to_string()));
        return Flow::ask("the DCS to register the old data again");
    }
    let waiting = match is_behind {
        true if view.is_unlocked() => Line::UpgradedLeaderLost,
        true => Line::WaitingForUpgradedLeader,
        false => Line::WaitingForOldLeader,
    };
    let Some((source, from)) = clone_source(cx, true).filter(|_| !view.is_unlocked()) else {
        return Flow::end(waiting);
    };
    match &cx.done().source {
        None => {
            cx.step(Step::CheckSource(source));
            Flow::ask("the upgraded server that the copy is to come from")
        }
        Some(Err(_)) => Flow::end(waiting),
        Some(Ok(())) => {
            let instead = Some(action(cx, view, upgrade).to_owned());
            cx.begin(Task::Clone { source: Some(source), from: from.clone(), basebackup_only: true, instead });
            Flow::end(Reason::TryingToClone { from })
        }
    }
}

/// Whether the local data have the new version, and the cluster has the old one because an operator has ordered that.
pub(super) fn is_ahead(cx: &Context<'_>, view: &ClusterView) -> bool {
    cx.settings().upgrade.as_ref().is_some_and(|upgrade| {
        let has_new = cx.instance().system_id.as_ref() == Some(&upgrade.to_id);
        has_new && upgrade.back_to.is_some() && view.system_id().as_ref() == Some(&upgrade.from_id)
    })
}

/// A replica that is the way back copies all data and keeps the old ones. The others use their own files.
fn action(cx: &Context<'_>, view: &ClusterView, upgrade: &UpgradeRecord) -> &'static str {
    let is_keeper = upgrade.keepers.as_ref().map_or(view.last_replica() == Some(cx.me()), |it| it.contains(cx.me()));
    match is_ahead(cx, view) {
        true => "copying the data of the old version",
        false if is_keeper => Task::COPY_UPGRADE,
        false => Task::FOLLOW_UPGRADE,
    }
}
