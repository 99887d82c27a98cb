//! Whether this member races for the free leader key.

use std::collections::BTreeMap;

use crate::context::Context;
use crate::decision::Step;
use crate::failsafe;
use crate::observation::Watchdog;
use pgherd_cluster::{FailoverKey, Lsn, Member, MemberName, PeerAnswer, SystemId, Version, as_ms};

use super::past_promise::past_promise;
use super::takeover::failover_possible;
use super::votes::compare;
use super::yielded::yields;
use super::{
    Candidacy, action_name, ask_all_members, is_other_timeline, is_outside_sync, is_outside_topology, is_planned,
    is_recently_unlocked, limitation,
};

/// How soon a member that lacks WAL checks again whether the WAL has arrived.
const RECHECK_MS: u64 = 500;

/// The cluster has no leader: decides whether this member races for the key.
pub(crate) fn candidacy(cx: &mut Context<'_>) -> Candidacy {
    let Some(view) = cx.view() else { return Candidacy::StandDown };
    if let Some(decided) = yields(cx) {
        return decided;
    }
    let request = view.failover_request().cloned();
    let nofailover = cx.seen.node.tags.nofailover();
    if cx.is_paused()
        && !nofailover
        && let Some(request) = request.as_ref().filter(|request| request.scheduled_at.is_none())
    {
        if request.is_switchover() && request.candidate.as_ref() == Some(cx.me()) && is_outside_sync(cx) {
            return refuse_outside_sync(cx, request.version);
        }
        match without_leader(cx, request) {
            // A request that was withdrawn decides nothing, and neither does one without a candidate in maintenance
            // mode.
            None => {}
            Some(Candidacy::StandDown) if request.candidate.is_none() => {}
            Some(decided) => return decided,
        }
    }
    if cx.is_starting() || is_barred_by_failsafe(cx) {
        return Candidacy::StandDown;
    }
    if cx.is_primary() {
        return running_primary(cx, view.system_id()).into();
    }
    if cx.is_paused() || nofailover {
        return Candidacy::StandDown;
    }
    if let Some(decided) = past_promise(cx) {
        return decided;
    }
    if let Some(request) = &request {
        if request.is_switchover() && is_outside_sync(cx) {
            return Candidacy::StandDown;
        }
        return without_leader(cx, request).unwrap_or(Candidacy::StandDown);
    }
    if cx.seen.watchdog == Watchdog::Unusable {
        cx.warn("not racing: the watchdog or guard that the configuration requires is not usable");
        return Candidacy::StandDown;
    }
    let mut members = cx.memory.cluster.members.clone();
    if !cx.is_quorum_active() && is_outside_sync(cx) {
        cx.info("not racing: this node is not a synchronous standby and may lack acknowledged commits");
        return Candidacy::StandDown;
    }
    if cx.is_sync_active() {
        members.retain(|name, _| view.sync.matches(name));
    }
    compare(cx, &members, true, false)
}

/// The leader failed before it could execute a switchover to this member, which may lack acknowledged commits. In
/// maintenance mode no other member takes over, so the request is deleted. An operator who accepts the loss of these
/// commits requests a manual failover.
fn refuse_outside_sync(cx: &mut Context<'_>, request: Version) -> Candidacy {
    let why = "switchover refused: this member is not a synchronous standby and may lack acknowledged commits";
    cx.record_refusal(why);
    cx.warn(why);
    cx.info("Cleaning up failover key");
    cx.step(Step::BlankFailover(Some(request)));
    Candidacy::StandDown
}

/// Whether failsafe mode forbids a candidacy: a primary without the DCS may continue to lead after this member has
/// agreed, and a member outside of the last leader's failsafe topology must not race.
fn is_barred_by_failsafe(cx: &mut Context<'_>) -> bool {
    if has_promised(cx) {
        return true;
    }
    if !cx.settings().failsafe_mode {
        return false;
    }
    let is_outside = is_outside_topology(cx, cx.me());
    if is_outside {
        cx.info("not racing: this member is not in the last leader's failsafe topology");
    }
    is_outside
}

/// Whether a promise to a primary without the DCS is valid. It may have been given while this member created the leader
/// key.
pub(crate) fn has_promised(cx: &mut Context<'_>) -> bool {
    let Some(leader) = cx.promised_leader() else { return false };
    let end = cx.time_in(leader.promised_ms(cx.seen));
    cx.info(format!("not racing before {end}: {} leads in failsafe mode", leader.name));
    failsafe::wake_at_promise_end(cx);
    true
}

/// Whether the peers' responses are too old, because this member was suspended in between. Another leader would have
/// changed `/sync`, which the DCS checks, unless it is the leader that `/sync` names; and its lease is valid for longer
/// than this limit.
pub(crate) fn is_outdated(cx: &mut Context<'_>) -> bool {
    let limit = as_ms(cx.settings().ttl) / 2;
    let is_old = cx.memory.race.since_ms.is_some_and(|since| cx.now().saturating_sub(since) > limit);
    if is_old {
        cx.warn("Releasing the leader key: it was won with outdated information about the other members");
        cx.wake_within(1);
    }
    is_old
}

/// Whether a running primary without a leader key takes it: yes, unless another member was promoted since.
fn running_primary(cx: &mut Context<'_>, cluster_id: Option<SystemId>) -> bool {
    if cx.is_paused() {
        return cluster_id.is_none() || cluster_id == cx.instance().system_id;
    }
    let cluster = cx.view().and_then(|view| view.timeline());
    let own = cx.timeline();
    if let (Some(own), Some(cluster)) = (own, cluster)
        && own < cluster
    {
        cx.warn(format!("My timeline {own} is behind last known cluster timeline {cluster}"));
        return false;
    }
    // Another member was promoted since, and may have failed before it could write its timeline to `/history`.
    if is_outside_sync(cx) {
        cx.warn("not taking the leader key: /sync does not name this primary, which may lack acknowledged commits");
        return false;
    }
    // The successor keeps its predecessor among the voters, and a voter needs votes.
    if cx.is_quorum_active() && cx.view().is_some_and(|view| !view.sync.is_leader(cx.me())) {
        cx.warn("not taking the leader key: /sync names another leader, which may have acknowledged commits");
        return false;
    }
    true
}

/// Decides on a switchover or manual failover when there is no leader any more. `None`: the request decides nothing.
fn without_leader(cx: &mut Context<'_>, request: &FailoverKey) -> Option<Candidacy> {
    let view = cx.view()?;
    let me = cx.me();
    let action = action_name(Some(request));
    let candidate = request.candidate.clone().filter(|name| !name.is_empty());
    if candidate.as_ref() == Some(me) {
        if lacks_final_wal(cx, request) {
            return Some(Candidacy::StandDown);
        }
        // Every synchronous standby has every acknowledged commit, but in quorum mode only one that gets enough votes.
        return Some(if is_bound_by_quorum(cx, request) {
            compare(cx, &voters(cx), false, true)
        } else {
            Candidacy::Run
        });
    }
    if let Some(candidate) = &candidate {
        if cx.is_paused() {
            if view.member(candidate).is_none() && cx.is_primary() {
                cx.warn(format!("{action}: removing failover key because failover candidate is not running"));
                cx.step(Step::BlankFailover(Some(request.version)));
                return None;
            }
            return Some(Candidacy::StandDown);
        }
        if !cx.is_quorum_active() && is_outside_sync(cx) {
            return Some(Candidacy::StandDown);
        }
        if view.member(candidate).is_some() {
            let Some(answers) = ask_all_members(cx) else { return Some(Candidacy::Asking) };
            match why_not_awaited(cx, request, candidate, answers.get(candidate)) {
                None => {
                    cx.info(format!("{action}: to {candidate}, i am {me}"));
                    return Some(Candidacy::StandDown);
                }
                Some(why) => cx.warn(format!("{action}: member {candidate} is {why}")),
            }
        }
    }
    if cx.is_paused() {
        return Some(Candidacy::StandDown);
    }
    // A leader that was asked to switch over leaves the key to the others for one `ttl`, unless none of them can lead.
    if request.leader.as_ref() == Some(me) && is_recently_unlocked(cx) {
        // A member that lacks WAL of this one does not take over from it.
        let end = is_planned(cx, request).then(|| view.last_lsn());
        return Some(match failover_possible(cx, end, true) {
            None => Candidacy::Asking,
            Some(possible) => (!possible).into(),
        });
    }
    if lacks_final_wal(cx, request) {
        return Some(Candidacy::StandDown);
    }
    if cx.is_quorum_active() {
        // The former leader votes like all other members.
        return Some(compare(cx, &voters(cx), false, false));
    }
    let mut members = cx.memory.cluster.members.clone();
    members.retain(|name, _| Some(name) != request.leader.as_ref());
    if cx.is_sync_active() {
        members.retain(|name, _| view.sync.is_voter(name));
    }
    Some(compare(cx, &members, false, false))
}

/// Why this member does not leave the key to the requested candidate, which would never take it.
fn why_not_awaited(
    cx: &Context<'_>,
    request: &FailoverKey,
    candidate: &MemberName,
    answer: Option<&PeerAnswer>,
) -> Option<&'static str> {
    let view = cx.view()?;
    // A switchover goes only to synchronous standbys; another candidate would wait for this member, as this member for
    // it.
    let outside = request.is_switchover() && cx.is_sync_active() && !view.sync.matches(candidate);
    let is_overdue = request.is_switchover() && !is_recently_unlocked(cx);
    match outside {
        true => Some("not a synchronous standby"),
        // This candidate does not race.
        false if is_outside_topology(cx, candidate) => Some("not in the last leader's failsafe topology"),
        // It has taken over since the key was read, and a primary reports no position.
        false if matches!(answer, Some(PeerAnswer::Answered { in_recovery: false, .. })) => limitation(answer),
        // Members that are ahead do not vote for this candidate.
        false if is_bound_by_quorum(cx, request) && is_behind(cx, answer) => Some("behind this node"),
        // A candidate whose new agent finds more WAL here does not race (`ha::recency`).
        false if is_overdue && is_behind(cx, answer) => Some("behind this node, and has not taken over"),
        false if is_planned(cx, request) && lacks(cx, answer, view.last_lsn()) => {
            Some("lacking WAL of the last leader")
        }
        false => limitation(answer),
    }
}

/// Whether this member lacks WAL of the leader that has switched over.
fn lacks_final_wal(cx: &mut Context<'_>, request: &FailoverKey) -> bool {
    let end = cx.view().map(|view| view.last_lsn()).unwrap_or_default();
    let own = cx.position().unwrap_or_default();
    let is_diverged = is_other_timeline(cx, cx.timeline());
    let lacks = (own < end || is_diverged) && is_planned(cx, request);
    if lacks {
        let whose = if is_diverged { ", on another timeline" } else { "" };
        let since = cx.memory.cluster.unlocked_since_ms.unwrap_or(cx.now());
        let limit = since.saturating_add(as_ms(cx.settings().ttl)).saturating_sub(cx.now());
        cx.info(format!(
            "not racing: the last leader wrote WAL up to {end}, and this node has it up to {own}{whose}. Unless a member \
             that has all of it leads before {}, the others race",
            cx.time_in(limit)
        ));
        cx.wake_within(RECHECK_MS);
    }
    lacks
}

fn lacks(cx: &Context<'_>, answer: Option<&PeerAnswer>, end: Lsn) -> bool {
    let Some(PeerAnswer::Answered { position, timeline, .. }) = answer else { return false };
    *position < end || is_other_timeline(cx, *timeline)
}

/// Whether votes decide: only for a switchover in quorum mode. A manual failover ignores them, as the operator ordered.
fn is_bound_by_quorum(cx: &Context<'_>, request: &FailoverKey) -> bool {
    request.is_switchover() && cx.is_quorum_active()
}

/// The known members that are named in `/sync`.
fn voters(cx: &Context<'_>) -> BTreeMap<MemberName, Member> {
    let mut members = cx.memory.cluster.members.clone();
    members.retain(|name, _| cx.view().is_some_and(|view| view.sync.matches(name)));
    members
}

/// Whether the peer is on an earlier timeline, or behind on the same one. A higher LSN on an earlier timeline does not
/// count.
fn is_behind(cx: &Context<'_>, answer: Option<&PeerAnswer>) -> bool {
    let (Some(PeerAnswer::Answered { position, timeline, .. }), Some(own)) = (answer, cx.position()) else {
        return false;
    };
    match (*timeline, cx.timeline()) {
        (Some(theirs), Some(ours)) if theirs != ours => theirs < ours,
        _ => *position < own,
    }
}
