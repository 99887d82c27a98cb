//! Members that may have more WAL than this one, and whose server cannot be queried yet.
//!
//! The rest of the members must not take over while such a member only needs time to start: after a power failure of
//! all hosts, at the end of maintenance mode, or after a restart of all agents. Its rows would be discarded. They wait
//! for as long as a leader's server may take to start (`primary_start_timeout`).

use crate::context::Context;
use crate::memory::AwaitedMember;
use pgherd_cluster::{Lsn, MemberName, PeerAnswer, WalOnDisk, as_ms};

use super::{is_earlier_timeline, is_outside_topology};

/// Whether this member, whose WAL ends at `own`, leaves the leader key free for this peer.
pub(super) fn is_awaited(cx: &mut Context<'_>, name: &MemberName, answer: Option<&PeerAnswer>, own: Lsn) -> bool {
    // `/sync` decides who has all acknowledged commits, and the failsafe topology who may lead.
    if cx.is_sync_active() || is_outside_topology(cx, name) {
        return false;
    }
    let more_bytes = match answer {
        Some(PeerAnswer::Returning { wal, tags }) if !tags.nofailover() => match surplus(cx, name, wal, own) {
            Some(more_bytes) => more_bytes,
            None => return false,
        },
        None | Some(PeerAnswer::Unreachable(_)) if may_be_booting(cx, name) => None,
        None
        | Some(
            PeerAnswer::Returning { .. }
            | PeerAnswer::Answered { .. }
            | PeerAnswer::Unverified(_)
            | PeerAnswer::Unreachable(_),
        ) => return false,
    };
    let now = cx.now();
    let waited_ms = now.saturating_sub(*cx.memory.race.awaits_since_ms.get_or_insert(now));
    let limit_ms = as_ms(cx.settings().primary_start_timeout);
    if waited_ms >= limit_ms {
        cx.warn(format!(
            "no longer waiting for {name}, which may have more WAL: its server has not started within {} s \
             (primary_start_timeout)",
            limit_ms / 1000
        ));
        return false;
    }
    let answers = matches!(answer, Some(PeerAnswer::Returning { .. }));
    if !answers {
        cx.wake_within(as_ms(cx.settings().ttl).saturating_sub(now));
    }
    cx.memory.race.awaited = Some(AwaitedMember { name: name.clone(), more_bytes, answers });
    true
}

/// How much more WAL the peer has, in bytes, or `Some(None)` if it may have more. `None`: it has nothing that this
/// member lacks.
fn surplus(cx: &Context<'_>, name: &MemberName, wal: &WalOnDisk, own: Lsn) -> Option<Option<u64>> {
    let own_timeline = cx.timeline();
    // A former leader may have more WAL than its successor, but on an abandoned timeline.
    let is_earlier = matches!((wal.timeline, own_timeline), (Some(theirs), Some(own)) if theirs < own);
    if is_earlier || is_earlier_timeline(cx, wal.timeline) {
        return None;
    }
    let Some(end) = wal.end else {
        // Only the last leader is certain to have had all WAL.
        let cluster = &cx.memory.cluster;
        let was_leader =
            [&cluster.former_leader, &cluster.leader_before_start].into_iter().flatten().any(|it| it == name);
        return was_leader.then_some(None);
    };
    if cx.was_discarded(wal.timeline, end) {
        return None;
    }
    let is_later = matches!((wal.timeline, own_timeline), (Some(theirs), Some(own)) if theirs > own);
    (is_later || end > own).then(|| Some(end.bytes_since(own)))
}

/// Whether this is the last leader that the previous agent knew, and its host may still be starting. A leader that this
/// agent has seen is lost when its lease has expired. After a restart, the same time counts from the start.
fn may_be_booting(cx: &Context<'_>, name: &MemberName) -> bool {
    cx.memory.cluster.leader_before_start.as_ref() == Some(name) && cx.now() < as_ms(cx.settings().ttl)
}
