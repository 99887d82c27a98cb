//! An operator has ordered the cluster back to the version before its upgrade.
//!
//! The primary with the new data stops and releases the leader key, and no member with such data races for it. The
//! member that kept the old data then bars all others in `/sync`, and puts these data in place. From there on they are
//! like restored ones: see [`super::unfinished`]. When the key `initialize` names them, the others copy them: see
//! [`super::upgraded`].
//!
//! If the new data have never led, the replicas still have the old ones. The member with the new data then only stays
//! down, and a manual failover does the rest.

use serde_json::json;

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::{Step, Task};
use crate::leader_health::LeaderHealth;
use crate::memory::{DemoteMode, RewindState};
use crate::reason::{Line, Reason};
use crate::sync;
use pgherd_cluster::upgrade::{UPGRADE, UpgradeRecord};
use pgherd_cluster::{ClusterView, Role, StopMode, UnfinishedJob, as_ms};

use super::identity::is_requested_candidate;

/// How soon a replacement of the data is repeated if it has failed.
const RETRY_MS: u64 = 1_000;

/// The name of the action in status lines.
const ACTION: &str = "return to the old version";

/// Decides while the way back is ordered and the old data do not lead yet.
pub(crate) fn downgrading(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let Some(upgrade) = cx.settings().upgrade.as_ref().filter(|_| !cx.is_paused()) else { return PASS };
    let Some(home) = &upgrade.back_to else { return PASS };
    if upgrade.is_back_from_stranded && view.system_id().as_ref() == Some(&upgrade.to_id) {
        if cx.has_lock() {
            return give_up(cx, view, upgrade, "it has accepted writes before the way back was ordered");
        }
        return PASS;
    }
    let own = cx.instance().system_id.as_ref();
    let has_new = own == Some(&upgrade.to_id);
    if has_new {
        stop_leading(cx)?;
    }
    let is_next_leader = cx.instance().unfinished == Some(UnfinishedJob::Restored);
    let is_ready = own == Some(&upgrade.from_id) && is_next_leader;
    let would_lead = has_new && is_next_leader && view.is_unlocked();
    if (view.system_id().as_ref() != Some(&upgrade.to_id) && !would_lead) || is_ready {
        return PASS;
    }
    if has_new && view.is_unlocked() && is_requested_candidate(cx) {
        return give_up(cx, view, upgrade, "a manual failover names this member");
    }
    if home != cx.me() || cx.other_leader().is_some() {
        return Flow::end(Reason::AwaitingOldVersion { member: home.to_string() });
    }
    if cx.done().sync_conflict {
        cx.wake_within(RETRY_MS);
        return Flow::end(Line::ReturningToOldData);
    }
    sync::bar_other_members(cx, view)?;
    cx.step(Step::ReturnToOldData);
    // What is known of timelines is about the new data.
    (cx.memory.cluster.timeline_owner, cx.memory.promotion.recorded_timeline) = (None, None);
    cx.memory.rewind = RewindState::Initial;
    // So are failed starts.
    (cx.memory.start.hold_until_ms, cx.memory.leader_health) = (None, LeaderHealth::default());
    cx.memory.start.is_fresh_clone = true;
    cx.wake_within(RETRY_MS);
    Flow::end(Line::ReturningToOldData)
}

/// Ends the writes to the new data. The shutdown is a clean one, so that their last WAL is archived.
fn stop_leading(cx: &mut Context<'_>) -> RuleResult {
    if cx.is_alive() && (cx.is_primary() || cx.instance().is_promoting) {
        if cx.has_lock() {
            let timeout_ms = Some(as_ms(cx.settings().stop_limit()));
            cx.begin(Task::Stop { action: ACTION.into(), mode: StopMode::Fast, checkpoint: false, timeout_ms });
        } else {
            cx.demote(DemoteMode::ImmediateNolock, ACTION);
        }
        return Flow::end(Reason::InProgress { action: ACTION.into() });
    }
    if !cx.has_lock() {
        return PASS;
    }
    cx.memory.role = Some(Role::Demoted);
    cx.release(None);
    cx.wake_within(1);
    Flow::end(Reason::InProgress { action: ACTION.into() })
}

/// Removes the order, so that the cluster continues with the new data.
fn give_up(cx: &mut Context<'_>, view: &ClusterView, upgrade: &UpgradeRecord, why: &str) -> RuleResult {
    cx.warn(format!("the cluster continues with the new version, because {why}"));
    let mut document = view.config_document().cloned().unwrap_or_default();
    let record = UpgradeRecord { back_to: None, is_back_from_stranded: false, ..upgrade.clone() };
    document.insert(UPGRADE.to_owned(), json!(record));
    cx.step(Step::WriteConfig(document));
    cx.wake_within(1);
    Flow::end(Line::KeepingNewVersion)
}
