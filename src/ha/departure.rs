//! Members that leave the cluster or are lost for good, and what the leader forgets about them.

use std::collections::BTreeSet;

use pgherd_cluster::operations::refusal::{RefusalCode, RequestRefusal};
use pgherd_cluster::{ClusterView, MemberName, SyncState};

use super::context::Context;
use super::decision::{Reply, Step};
use super::observation::RequestKind;

/// How soon the leader checks again whether everything about a member is gone.
const RECHECK_MS: u64 = 50;

/// Answers the request to leave the cluster. The leader refuses it while the cluster has other members: a switchover
/// must come first.
pub(super) fn leave(cx: &mut Context<'_>, id: u64) {
    let has_others = cx.view().is_some_and(|view| view.members.iter().any(|member| member.name != *cx.me()));
    let refusal = if cx.is_paused() {
        Some(RefusalCode::Paused.saying("in maintenance mode, the agent does not stop PostgreSQL"))
    } else if cx.has_lock() && has_others {
        Some("it leads, and other members exist".into())
    } else {
        None
    };
    let reply = match refusal.clone() {
        Some(why) => Reply::Refused(why.into_text()),
        None => Reply::Ok("leaving".into()),
    };
    cx.step(Step::Reply { id, reply });
    if refusal.is_none() {
        cx.info("An operator removes this member from the cluster");
        cx.step(Step::Leave);
    }
}

/// Responds to the request that the leader forgets a member, as soon as everything about it is gone. Until then, the
/// request stays pending, and the functions below take effect.
pub(super) fn forget(cx: &mut Context<'_>, id: u64, name: &MemberName) {
    let reply = match objection(cx, name) {
        Some(why) => Reply::Refused(why.into_text()),
        None if is_forgotten(cx, name) => {
            cx.info(format!("Member '{name}' is forgotten, as an operator has requested"));
            Reply::Ok("forgotten".into())
        }
        None => return cx.wake_within(RECHECK_MS),
    };
    cx.step(Step::Reply { id, reply });
}

/// Why this member cannot forget the other one.
fn objection(cx: &Context<'_>, name: &MemberName) -> Option<RequestRefusal> {
    let Some(view) = cx.view().filter(|_| cx.has_lock()) else {
        return Some(RefusalCode::NotLeader.saying("only the leader forgets members"));
    };
    if cx.me().matches(name) {
        return Some("it leads".into());
    }
    if cx.is_paused() {
        return Some(RefusalCode::Paused.saying("in maintenance mode, the leader drops no replication slots"));
    }
    if view.members.iter().any(|member| member.name.matches(name)) {
        return Some(
            RefusalCode::StillRegistered.saying("its key is still in the DCS, so it runs, or did a moment ago"),
        );
    }
    let streams = cx.monitor().is_some_and(|monitor| {
        let slot = name.slot_name();
        monitor.senders.iter().any(|sender| name.matches(&sender.application_name))
            || (!is_shared(cx, view, &slot) && monitor.slots.iter().any(|it| it.name == slot && it.is_active))
    });
    streams.then(|| RefusalCode::StillReplicating.saying("its PostgreSQL still replicates from this one"))
}

/// Whether a slot of this name is kept for another reason: for a member whose name leads to the same slot, or because
/// it is configured.
fn is_shared(cx: &Context<'_>, view: &ClusterView, slot: &str) -> bool {
    cx.settings().slots.contains_key(slot) || view.members.iter().any(|member| member.name.slot_name() == slot)
}

/// Whether nothing about the member is left.
fn is_forgotten(cx: &Context<'_>, name: &MemberName) -> bool {
    let (Some(view), Some(monitor)) = (cx.view(), cx.monitor()) else { return false };
    let slot = name.slot_name();
    let is_retained = view.status.retain_slots.iter().flatten().any(|kept| *kept == slot);
    let has_slot = cx.settings().use_slots && monitor.slots.iter().any(|kept| kept.name == slot);
    !view.sync.matches(name) && (is_shared(cx, view, &slot) || !(is_retained || has_slot))
}

/// The members that the leader forgets now.
fn forgotten<'a>(cx: &Context<'a>) -> impl Iterator<Item = &'a MemberName> {
    let seen = cx.seen;
    let named = seen.requests.iter().filter_map(|request| match &request.kind {
        RequestKind::Forget(name) => Some(name),
        RequestKind::Restart(_)
        | RequestKind::ScheduleRestart(_)
        | RequestKind::CancelRestart
        | RequestKind::Reinitialize(_)
        | RequestKind::LeadRestored
        | RequestKind::LeadUpgraded(_)
        | RequestKind::Leave => None,
    });
    named.filter(|name| objection(cx, name).is_none()).collect::<Vec<_>>().into_iter()
}

/// The replication slots that are no longer kept for absent members.
pub(super) fn forgotten_slots(cx: &Context<'_>) -> BTreeSet<String> {
    forgotten(cx).map(MemberName::slot_name).collect()
}

/// `/sync` without the forgotten members; `None`: it names none of them. With fewer voters and the same number of
/// votes, no member may lead that could not before.
pub(super) fn without_forgotten(cx: &Context<'_>, sync: &SyncState) -> Option<SyncState> {
    let gone: Vec<&MemberName> = forgotten(cx).collect();
    let is_kept = |voter: &&MemberName| !gone.iter().any(|name| name.matches(voter));
    let voters: Vec<MemberName> = sync.voters.iter().filter(is_kept).cloned().collect();
    (voters.len() < sync.voters.len()).then(|| SyncState { voters, ..sync.clone() })
}
