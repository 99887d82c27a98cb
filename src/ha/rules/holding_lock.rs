//! This member holds the leader key: renew the lease, and make the local server the primary.

use std::collections::BTreeMap;
use std::ops::ControlFlow::Break;

use serde_json::{Value, json};

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::{Step, Task};
use crate::election::{is_outdated, is_outside_sync};
use crate::memory::DemoteMode;
use crate::observation::LockOutcome;
use crate::reason::{Line, Reason};
use crate::watchdog::{WatchdogBlock, arm_watchdog};
use crate::{archive_need, leader_change, requests, slots, sync, timeline_claim};
use pgherd_cluster::{ClusterView, MemberName, Role, Timeline, as_ms};

/// Decides while this member holds the leader key.
pub(crate) fn holding_lock(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    if !cx.has_lock() {
        return PASS;
    }
    let in_standby_cluster = cx.in_standby_cluster();
    if cx.is_paused() && !cx.is_primary() {
        if view.failover_request().is_some_and(|request| request.candidate.as_ref() == Some(cx.me())) {
            return Flow::end(Line::WaitingToBecomePrimary);
        }
        // A promotion was requested: when it is complete, the key must exist.
        if !in_standby_cluster && !cx.instance().is_promoting {
            cx.release(None);
            return Flow::end(Line::RemovedLockNotPrimary);
        }
    }
    if cx.has_outdated_key() {
        return release_outdated_key(cx, view);
    }
    super::in_doubt::with_leader_key(cx, view)?;
    match cx.renewal_with(slots::status) {
        None => Flow::ask("the DCS to renew the lease"),
        Some(LockOutcome::Kept) => kept(cx, view),
        Some(LockOutcome::Lost | LockOutcome::Unreachable(_)) => lost(cx),
    }
}

/// The last leader may have commits that this member lacks. It may have stopped its server because of the same key, so
/// it gets one `ttl` to return.
pub(super) fn release_outdated_key(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let known = cx.memory.cluster.former_leader.as_ref().filter(|last| *last != cx.me());
    let last = known.or(view.sync.leader.as_ref()).map(ToString::to_string).unwrap_or_default();
    cx.warn(format!(
        "Releasing the leader key: it names this member, but {last} has led since. Was the DCS restored from an old \
         copy, or this host suspended?"
    ));
    let ttl_ms = as_ms(cx.settings().ttl);
    cx.memory.leader_health.no_race_before_ms = Some(cx.now().saturating_add(ttl_ms));
    if cx.is_alive() {
        cx.release(None);
    } else {
        // The other members must also learn that this one is no primary any more.
        cx.demote(DemoteMode::Immediate, "demotion");
    }
    Flow::end(Line::FollowingNotHealthiest)
}

fn kept(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    // If the renewal has written the status, there is nothing left to write.
    if let Some(status) = slots::status(cx) {
        cx.step(Step::WriteStatus(status));
    }
    failsafe_topology(cx);
    if view.config_document().is_none_or(|document| document.is_empty()) {
        cx.step(Step::WriteConfig(cx.seen.node.initial_config.clone()));
    }
    super::manual::on_the_leader(cx, view)?;
    super::two_sites::on_the_leader(cx)?;
    checkpoint_after_promotion(cx);
    switch_wal_after_promotion(cx, view);
    let me = cx.me().to_string();
    let flow = if cx.in_standby_cluster() {
        delete_stale_sync(cx);
        let reason = if cx.role() == Some(Role::StandbyLeader) {
            Reason::Leading { me, is_standby_leader: true }
        } else {
            Line::StandbyLeaderHadLock.into()
        };
        super::following::follow(cx, view, Line::CannotLeadStandbyClusterAsPrimary.into(), reason)
    } else {
        enforce_primary(cx, view, Reason::Leading { me, is_standby_leader: false }, Line::PromotedHadLock.into())
    };
    if matches!(flow, Break(Flow::End(_))) {
        register_cluster(cx);
    }
    match flow {
        Break(Flow::End(reason)) if !cx.steps.iter().any(|step| matches!(step, Step::Begin(_))) => {
            Break(Flow::End(requests::scheduled_restart(cx, reason)))
        }
        other => other,
    }
}

/// Deletes a `/sync` that is older than the standby cluster: the remote cluster does not have the commits that were
/// acknowledged then. The document would only require votes, and keep members from leading after the cluster is
/// promoted.
fn delete_stale_sync(cx: &mut Context<'_>) {
    let Some(view) = cx.view().filter(|view| view.sync.version.is_some() && !view.sync.is_empty()) else { return };
    if cx.role() == Some(Role::StandbyLeader) {
        cx.step(Step::DeleteSync(view.sync.version));
    }
}

/// Registers a cluster that the DCS does not know. This is the last step, after the leader key, the configuration and
/// `/sync`: as soon as the cluster is registered, members race for a free leader key, and by then `/sync` must show
/// which of them may.
fn register_cluster(cx: &mut Context<'_>) {
    let Some(view) = cx.view().filter(|view| view.system_id().is_none()) else { return };
    let leads = if cx.in_standby_cluster() { cx.role() == Some(Role::StandbyLeader) } else { cx.is_primary() };
    let is_guarded = !cx.is_sync_mode() || view.sync.is_leader(cx.me());
    if let (true, true, Some(id)) = (leads && cx.memory.demotion.is_none(), is_guarded, &cx.instance().system_id) {
        cx.step(Step::SetInitialize(id.to_string()));
    }
}

/// Updates the failsafe topology: the members that must agree when the DCS is unreachable. A member outside of it does
/// not race. Therefore it also contains members that `/sync` allows to be elected after their own key has expired,
/// because no other member may have their rows. A leader removes no member before its promotion: if that fails, the
/// leader restores the `/sync` of the last primary. The topology is empty when failsafe mode is off.
fn failsafe_topology(cx: &mut Context<'_>) {
    let Some(view) = cx.view() else { return };
    if !cx.settings().failsafe_mode {
        if view.failsafe.as_ref().is_some_and(|left| !left.is_empty()) {
            cx.step(Step::WriteFailsafe(BTreeMap::new()));
        }
        return;
    }
    let members = view.members.iter().filter_map(|member| Some((member.name.clone(), member.api_url()?.to_owned())));
    let may_be_elected = |name: &MemberName| cx.is_sync_active() && (view.sync.matches(name) || !cx.is_primary());
    let kept = view.failsafe.iter().flatten().filter(|(name, _)| may_be_elected(name));
    let mut topology: BTreeMap<_, _> = kept.map(|(name, api_url)| (name.clone(), api_url.clone())).collect();
    topology.extend(members);
    topology.insert(cx.me().clone(), cx.seen.node.api_url.clone());
    if view.failsafe.as_ref() != Some(&topology) {
        cx.step(Step::WriteFailsafe(topology));
    }
}

fn lost(cx: &mut Context<'_>) -> RuleResult {
    cx.error("failed to update leader lock");
    if !cx.is_primary() {
        return Flow::end(Line::NotPromotingFailedUpdate);
    }
    if cx.is_paused() {
        return Flow::end(Line::ContinueAsPrimaryAfterFailedUpdate);
    }
    cx.demote(DemoteMode::ImmediateNolock, "demotion");
    Flow::end(Line::DemotedFailedUpdate)
}

/// Makes the local server the primary, or confirms that it is. `is_primary` is the reason in that case, `promotes` that
/// of a promotion.
pub(crate) fn enforce_primary(
    cx: &mut Context<'_>,
    view: &ClusterView,
    is_primary: Reason,
    promotes: Reason,
) -> RuleResult {
    watchdog(cx)?;
    if !cx.is_paused() && std::mem::take(&mut cx.memory.promotion.is_refused) {
        cx.warn("Releasing the leader key voluntarily because the pre-promote script failed");
        cx.release(None);
        return Flow::end(Line::PromotionCancelled);
    }
    if cx.is_primary() {
        cx.memory.role = Some(Role::Primary);
        cx.memory.race.since_ms = None;
        sync::update(cx, view)?;
        history(cx, view)?;
        leader_change::record(cx, view);
        return Flow::end(is_primary);
    }
    if matches!(cx.role(), Some(Role::Primary | Role::Promoted)) && cx.monitor().is_none() {
        return Flow::end(is_primary);
    }
    // An agent that ordered a promotion had won the race itself, and the key was never lost since.
    let is_decided = cx.memory.race.has_won || cx.instance().is_promoting;
    if !is_decided && cx.role() != Some(Role::StandbyLeader) && is_in_doubt(cx) {
        cx.release(None);
        return Flow::end(Line::FollowingNotHealthiest);
    }
    super::two_sites::unless_closed(cx, view)?;
    sync::before_promotion(cx, view)?;
    super::two_sites::before_promotion(cx)?;
    leader_change::promoted_again(cx, view);
    slots::warn_unready(cx);
    let limit_ms = as_ms(cx.settings().loop_wait);
    let reserved_timelines = timeline_claim::claim(cx, view, super::two_sites::highest_timeline(cx));
    cx.memory.promotion.is_refused = false;
    cx.memory.promotion.may_switch_wal = true;
    archive_need::announce(cx, view);
    cx.begin(Task::Promote { limit_ms, reserved_timelines });
    Flow::end(promotes)
}

/// Whether the key may have been won with outdated knowledge: the agent was restarted since, or the DCS did not
/// respond.
fn is_in_doubt(cx: &mut Context<'_>) -> bool {
    let is_outside = is_outside_sync(cx);
    if is_outside {
        cx.warn("Releasing the leader key: /sync does not name this member, which may lack acknowledged commits");
        cx.wake_within(1);
    }
    is_outside || is_outdated(cx)
}

/// Arms the watchdog before this member becomes a primary; never in maintenance mode.
fn watchdog(cx: &mut Context<'_>) -> RuleResult {
    if cx.is_paused() {
        return PASS;
    }
    match arm_watchdog(cx) {
        None => PASS,
        Some(WatchdogBlock::Arming) => Flow::ask("the watchdog to be armed"),
        Some(WatchdogBlock::Failed) if cx.is_primary() => {
            cx.demote(DemoteMode::Immediate, "demotion");
            Flow::end(Line::DemotingWithoutWatchdog)
        }
        Some(WatchdogBlock::Failed) => {
            cx.release(None);
            Flow::end(Line::NotPromotingWithoutWatchdog)
        }
    }
}

/// Other members can rewind from this one when the control file contains the new timeline; a checkpoint writes it.
fn checkpoint_after_promotion(cx: &mut Context<'_>) {
    if !cx.is_primary() || cx.memory.promotion.is_checkpoint_done {
        return;
    }
    let Some(monitor) = cx.monitor() else { return };
    if monitor.timeline.is_some() && monitor.timeline == monitor.control_timeline {
        cx.memory.promotion.is_checkpoint_done = true;
    } else if !cx.memory.promotion.is_checkpoint_ordered && !sync::postpones_checkpoint(cx) {
        cx.memory.promotion.is_checkpoint_ordered = true;
        cx.step(Step::Checkpoint);
    }
}

/// If the old leader has crashed in the middle of a WAL record, it or a standby may have only the beginning of the
/// record. Such a server cannot stream before the new primary has reached the segment in which the record would
/// continue.
fn switch_wal_after_promotion(cx: &mut Context<'_>, view: &ClusterView) {
    let is_new = cx.is_primary() && std::mem::take(&mut cx.memory.promotion.may_switch_wal);
    if is_new && !leader_change::was_clean(cx, view) {
        cx.step(Step::SwitchWal);
    }
}

/// Updates `/history` after a promotion.
fn history(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let Some(timeline) = cx.timeline() else { return PASS };
    let known: Vec<Value> =
        view.history.as_ref().and_then(|history| history.raw.as_array().cloned()).unwrap_or_default();
    if timeline == Timeline(1) {
        if !known.is_empty() {
            cx.step(Step::WriteHistory(json!([])));
        }
        return PASS;
    }
    let last = known.last().and_then(Value::as_array);
    // Another member may have begun a timeline of the same number.
    let is_own = |leader: &Value| !cx.has_created_timeline() || leader.as_str().is_some_and(|it| cx.me().matches(it));
    let before = u64::from(timeline.0.saturating_sub(1));
    let is_current = last.is_some_and(|line| line.len() == 5 && line[0].as_u64() == Some(before) && is_own(&line[4]));
    if is_current {
        cx.memory.promotion.recorded_timeline = Some(timeline);
        return PASS;
    }
    let Some((lines, written)) = &cx.done().history else {
        cx.step(Step::ReadHistory(timeline));
        return Flow::ask("the server for its timeline history");
    };
    let keep = match cx.settings().max_timelines_history {
        0 => lines.len(),
        limit => limit,
    };
    let mut document: Vec<Value> = lines
        .iter()
        .skip(lines.len().saturating_sub(keep))
        .map(|line| {
            let fresh = json!([line.timeline, line.switch, line.reason]);
            known.iter().find(|old| old[0] == fresh[0] && old[1] == fresh[1]).cloned().unwrap_or(fresh)
        })
        .collect();
    // The last line is about the beginning of this timeline, also if the promotion has skipped numbers.
    if let (Some(Value::Array(line)), Some(written)) = (document.last_mut(), written) {
        line.truncate(3);
        line.extend([json!(written), json!(cx.me().as_str())]);
    }
    name_former_creator(cx, &mut document);
    if document == known {
        // The promotion has skipped numbers.
        cx.memory.promotion.recorded_timeline = Some(timeline);
    } else if !document.is_empty() {
        cx.step(Step::WriteHistory(Value::Array(document)));
    }
    PASS
}

/// Names the member that has created the timeline from which this one was promoted. That member may not have reached
/// the DCS, or the line may be about another timeline of the same number. Then the time is not known.
fn name_former_creator(cx: &Context<'_>, document: &mut [Value]) {
    let Some((timeline, creator)) = &cx.memory.cluster.owner_before_promotion else { return };
    let began = document.iter().position(|line| line[0] == json!(timeline)).and_then(|ended| ended.checked_sub(1));
    if let Some(Value::Array(line)) = began.map(|index| &mut document[index])
        && !line.get(4).and_then(Value::as_str).is_some_and(|name| creator.matches(name))
    {
        line.truncate(3);
        line.extend([Value::Null, json!(creator.as_str())]);
    }
}
