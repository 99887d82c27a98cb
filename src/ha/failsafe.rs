//! Failsafe mode: a primary that cannot reach the DCS continues as long as every member that could take over promises
//! not to. This module also contains the effect of such a promise on the member that gave it.
//!
//! A promise is valid for one `ttl`. During that time the primary takes the place of the leader if the DCS knows none:
//! this member follows it, so that a synchronous primary keeps its standby, advances its slots to the positions that
//! this primary reports, and does not race. It is used for nothing else: no rule ever concludes from it that a leader
//! key is held.

use std::sync::Arc;

use pgherd_cluster::{ClusterView, FollowChange, LeaderKey, Member, MemberName};

use super::context::{Context, Flow, PASS, RuleResult};
use super::decision::Step;
use super::memory::RewindState;
use super::observation::{FailsafePeer, Observation, Snapshot};
use super::reason::Line;
use super::slots;
use super::watchdog::{WatchdogBlock, arm_watchdog};

/// Lets a primary without the DCS continue when every member that could take over has agreed. If this function does not
/// decide the cycle, the primary must stop.
pub(super) fn continue_without_dcs(cx: &mut Context<'_>) -> RuleResult {
    if !cx.settings().failsafe_mode || !cx.seen.failsafe.contains_key(cx.me()) {
        return PASS;
    }
    let Some(answers) = cx.done().failsafe.clone() else {
        let others = cx.seen.failsafe.iter().filter(|(name, _)| *name != cx.me());
        let others = others.map(|(name, api_url)| (name.clone(), api_url.clone())).collect();
        cx.memory.leader_health.asked_failsafe_ms = Some(cx.now());
        cx.step(Step::AskFailsafe(others));
        return Flow::ask("the members whether we may lead on");
    };
    let mut refusals = answers.iter().filter_map(|(name, why)| Some((name, why.as_ref()?))).peekable();
    if refusals.peek().is_some() {
        for (name, why) in refusals {
            cx.warn(format!("failsafe mode: {name} does not accept us as the leader: {why}"));
        }
        return PASS;
    }
    // The watchdog may have been armed by an earlier agent, and must then be served.
    match arm_watchdog(cx) {
        Some(WatchdogBlock::Arming) => return Flow::ask("the watchdog to be armed"),
        Some(WatchdogBlock::Failed) => {
            cx.warn("failsafe mode: the watchdog is required and could not be armed");
            return PASS;
        }
        None => {}
    }
    cx.step(Step::LeadByFailsafe);
    advance_cascading_slots(cx);
    Flow::end(Line::ContinueInFailsafe)
}

/// Members that stream from another standby report their positions when they agree; advances the slots that are kept
/// for them here.
fn advance_cascading_slots(cx: &mut Context<'_>) {
    let positions = &cx.done().failsafe_positions;
    let cascades = |name: &MemberName| {
        let known = cx.memory.cluster.members.get(name);
        known.is_some_and(|member| member.tags().replicatefrom().is_some_and(|from| *cx.me() != from))
    };
    let reported =
        positions.iter().filter(|(name, _)| cascades(name)).map(|(name, at)| (name.slot_name(), *at)).collect();
    slots::advance_physical(cx, &reported);
}

/// The end of a promise is no event, but another member may have to lead from then on.
pub(super) fn wake_at_promise_end(cx: &mut Context<'_>) {
    if let Some(leader) = cx.promised_leader() {
        cx.wake_within(leader.promised_ms(cx.seen));
    }
}

/// The observation with the promised primary as the leader, if the DCS knows none. It does not apply after this member
/// has created the leader key: then the race decides.
pub(super) fn with_failsafe_leader(cx: &Context<'_>) -> Option<Observation> {
    let leader = cx.promised_leader().filter(|_| !cx.in_standby_cluster() && cx.done().acquire.is_none())?;
    let mut view: ClusterView = cx.view().filter(|view| view.is_unlocked())?.clone();
    view.leader = Some(LeaderKey { name: leader.name.clone(), version: Default::default(), session: None });
    if let Some(slots) = &leader.slots {
        for member in view.members.iter_mut().filter(|member| member.tags().replicatefrom().is_some()) {
            if let Some(position) = slots.get(member.name.as_str()) {
                member.data.insert("xlog_location".into(), position.0.into());
            }
        }
        view.status.slots = Some(slots.clone());
    }
    let mut member = as_member(leader);
    if let Some(tags) = view.member(&leader.name).and_then(|known| known.data.get("tags").cloned()) {
        member.data.insert("tags".into(), tags);
    }
    view.members.retain(|known| known.name != leader.name);
    view.members.push(member);
    view.members.sort_by(|a, b| a.name.cmp(&b.name));
    Some(Observation { view: Snapshot::Read(Arc::new(view)), ..cx.seen.clone() })
}

/// Without role and timeline, because the values that it published before it lost the DCS are out of date.
fn as_member(leader: &FailsafePeer) -> Member {
    let mut member = Member::unknown(leader.name.clone());
    member.data.insert("conn_url".into(), leader.conn_url.clone().into());
    member.data.insert("api_url".into(), leader.api_url.clone().into());
    member
}

/// For a standby that cannot reach the DCS either: it follows the promised primary, unless it already streams, and
/// advances its slots. No slot is created or dropped, and the server is not restarted.
pub(super) fn follow_failsafe_leader(cx: &mut Context<'_>) -> RuleResult {
    let leader = cx.promised_leader().filter(|_| !cx.is_paused() && !cx.in_standby_cluster());
    let Some(leader) = leader else { return PASS };
    let is_settled = cx.seen.task.is_none() && cx.memory.bootstrap.is_none() && cx.memory.demotion.is_none();
    if !is_settled || !cx.is_alive() || !cx.instance().accepts_connections {
        return PASS;
    }
    // A pending comparison of histories forbids changes of the upstream and of logical slots, but not of physical
    // slots.
    let is_open = cx.memory.rewind.is_open();
    if !is_open || has_timeline_of(cx, leader) {
        follow(cx, leader)?;
    }
    if let Some(reported) = &leader.slots {
        let source = cx.member_upstream(&as_member(leader)).filter(|_| !is_open);
        slots::advance(cx, reported, source);
    }
    PASS
}

/// Whether this standby has received its present timeline from this primary, and so has no WAL that the primary lacks.
/// A standby that had no upstream while there was no leader must compare the histories all the same, and only the DCS
/// names the server for that. Until then commits could wait for this standby.
fn has_timeline_of(cx: &Context<'_>, leader: &FailsafePeer) -> bool {
    let own = cx.timeline();
    let owner = cx.memory.cluster.timeline_owner.as_ref();
    cx.memory.rewind == RewindState::Check
        && owner.is_some_and(|(timeline, owner)| Some(*timeline) == own && *owner == leader.name)
}

/// Does not change a standby that streams, or whose last known leader in the DCS was another member.
fn follow(cx: &mut Context<'_>, leader: &FailsafePeer) -> RuleResult {
    let tags = &cx.seen.node.tags;
    let streams = cx.monitor().is_none_or(|monitor| monitor.is_streaming());
    let has_another = cx.memory.cluster.former_leader.as_ref().is_some_and(|former| *former != leader.name);
    if streams || has_another || tags.nostream() || tags.replicatefrom().is_some() {
        return PASS;
    }
    let Some(upstream) = cx.member_upstream(&as_member(leader)) else { return PASS };
    let Some(change) = cx.done().follow else {
        cx.step(Step::CompareFollow(Some(upstream)));
        return Flow::ask("the server what it follows");
    };
    if change == FollowChange::Reload {
        cx.info(format!("following {}, which leads in failsafe mode", leader.name));
        cx.require_divergence_check();
        cx.step(Step::Follow(Some(upstream)));
    }
    PASS
}
