//! Who has created a timeline. Two members may promote to the same number if one of them ignores
//! [claims](crate::timeline_claim), or if the DCS has lost its keys. PostgreSQL identifies a timeline only by its
//! number: neither positions nor `pg_rewind` tell the two apart.
//!
//! `/history` names the creators of the timelines in the leader's WAL. Until it does, a member's key says it.

use std::cmp::Ordering;

use pgherd_cluster::{Member, MemberReport, Role, Timeline, TimelineCreator};

use super::context::Context;
use super::decision::Task;
use super::memory::Memory;
use super::observation::Observation;

pub(super) fn update(cx: &mut Context<'_>) {
    find(cx);
    let is_promoting = cx.seen.task.as_ref().is_some_and(|running| matches!(running.task, Task::Promote { .. }));
    if cx.instance().is_primary() == Some(false) && !is_promoting {
        cx.memory.cluster.owner_before_promotion = cx.memory.cluster.timeline_owner.clone();
    }
}

fn find(cx: &mut Context<'_>) {
    if let Some((system, timeline)) =
        cx.memory.cluster.created_before_start.take_if(|_| !cx.seen.instance.is_postmaster_unknown)
        && cx.instance().system_id == Some(system)
        && cx.instance().unfinished.is_none()
    {
        cx.memory.cluster.timeline_owner = Some((timeline, cx.me().clone()));
    }
    if cx.in_standby_cluster() {
        cx.memory.cluster.timeline_owner = None;
        return;
    }
    let instance = cx.instance();
    if let Some(control) = instance.control.as_ref().filter(|control| control.cluster_state == "shut down")
        && !instance.is_postmaster_alive
        && !instance.is_recovery_configured
        && cx.memory.role != Some(Role::Replica)
        && let Some(own) = control.checkpoint_timeline
    {
        // It was a primary, possibly under an earlier agent. A standby looks the same after its crash recovery.
        if cx.memory.cluster.timeline_owner.as_ref().is_none_or(|(known, _)| *known != own) {
            cx.memory.cluster.timeline_owner = Some((own, cx.me().clone()));
        }
        return;
    }
    let Some(monitor) = cx.monitor() else { return };
    let Some(own) = monitor.timeline else { return };
    if cx.memory.cluster.timeline_owner.as_ref().is_some_and(|(known, _)| *known == own) {
        return;
    }
    if !monitor.in_recovery {
        // Also without the DCS: it may be lost right after the promotion.
        cx.memory.cluster.timeline_owner = Some((own, cx.me().clone()));
        return;
    }
    let Some(view) = cx.view() else { return };
    let leads = |leader: &&Member| leader.role() == Some(Role::Primary) && leader.timeline() == Some(own);
    let leader = view.leader_member().filter(|_| monitor.is_streaming()).filter(leads);
    cx.memory.cluster.timeline_owner = leader.map(|leader| (own, leader.name.clone()));
}

/// Returns the creator of this standby's timeline, or of the one from which this primary was promoted. `None`:
/// `/history` already names that member, or the creator is not known.
pub(super) fn unrecorded(seen: &Observation, memory: &Memory) -> Option<TimelineCreator> {
    let (timeline, member) = memory.cluster.owner_before_promotion.clone().filter(|(it, _)| *it > Timeline(1))?;
    let view = seen.view()?;
    let recorded = match seen.instance.monitor.as_ref()? {
        monitor if monitor.in_recovery => view.history.as_ref().and_then(|it| it.likely_creator_of(timeline)),
        monitor if monitor.timeline > Some(timeline) => view.history.as_ref().and_then(|it| it.creator_of(timeline)),
        _ => return None,
    };
    (!recorded.is_some_and(|name| member.matches(&name))).then_some(TimelineCreator { timeline, member })
}

/// Whether another member has created a timeline with the number of the local one, and the leader is a primary on that
/// one or on a later one.
pub(super) fn is_duplicate(cx: &Context<'_>) -> bool {
    let (Some((timeline, owner)), Some(view)) = (&cx.memory.cluster.timeline_owner, cx.view()) else { return false };
    let leader = view.leader_member().filter(|leader| leader.name != *cx.me() && leader.role() == Some(Role::Primary));
    let Some((leader, leaders)) = leader.and_then(|leader| Some((leader, leader.timeline()?))) else { return false };
    match leaders.cmp(timeline) {
        Ordering::Less => false,
        Ordering::Equal => leader.name != *owner,
        Ordering::Greater => match MemberReport::of(&leader.data).creator_of(*timeline) {
            Some(creator) => creator != *owner,
            None => view.history.as_ref().and_then(|it| it.creator_of(*timeline)).is_some_and(|it| !owner.matches(&it)),
        },
    }
}
