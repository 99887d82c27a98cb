//! A leader that can read but not write, for example because its disk is full, hands on its WAL before the leadership.
//!
//! Such a server cannot be a primary, but it can run as a standby. The other members receive the rest of its WAL from
//! it, and one that has everything takes over without a loss, however far it was behind. In synchronous mode that is
//! not necessary: the members that may lead have all acknowledged commits.

use crate::context::Context;
use crate::election::could_race;
use crate::leader_health::Progress;
use pgherd_cluster::{PeerAnswer, Role, as_ms};

/// How soon the positions of the other members are compared again.
const RECHECK_MS: u64 = 250;

/// If no member receives anything for this long, the rest of the WAL is given up. A standby may wait for
/// `wal_retrieve_retry_interval`, 5 seconds by default, before it connects.
const IDLE_LIMIT_MS: u64 = 10_000;

/// Whether the server of this leader, which cannot run as a primary, is to be started as a standby.
pub(crate) fn must_start(cx: &Context<'_>) -> bool {
    !cx.is_alive() && cx.has_lock() && may_relay(cx) && could_race(cx)
}

/// Whether the server of this leader runs as a standby because it cannot be a primary.
pub(super) fn is_relaying(cx: &Context<'_>) -> bool {
    let is_standby = cx.instance().accepts_connections && cx.instance().is_primary() == Some(false);
    is_standby && !cx.instance().is_promoting && may_relay(cx)
}

fn may_relay(cx: &Context<'_>) -> bool {
    let leader_health = &cx.memory.leader_health;
    let is_idle = leader_health.relay.is_some_and(|relay| relay.unchanged_ms >= IDLE_LIMIT_MS);
    let can_read = !leader_health.has_failed_as_standby && cx.instance().obstacle.is_none();
    leader_health.has_failed
        && can_read
        && !is_idle
        && !cx.is_paused()
        && !cx.is_sync_active()
        && !cx.in_standby_cluster()
}

/// No member has all WAL yet. Whether one may still get it: a standby that could lead answers, and has received
/// something a short time ago.
pub(super) fn awaits_receiver(cx: &mut Context<'_>) -> bool {
    // An operator's request decides first who may lead.
    let is_requested = cx.view().and_then(|view| view.failover_request()).is_some_and(|it| it.scheduled_at.is_none());
    if !is_relaying(cx) || is_requested {
        return false;
    }
    let answers = cx.done().peers.iter().flat_map(|peers| peers.values());
    let received = answers.filter_map(|answer| match answer {
        PeerAnswer::Answered { in_recovery: true, position, tags, .. } if !tags.nofailover() => Some(position.0),
        PeerAnswer::Answered { .. }
        | PeerAnswer::Returning { .. }
        | PeerAnswer::Unverified(_)
        | PeerAnswer::Unreachable(_) => None,
    });
    let Some(received) = received.max() else { return false };
    let (now, most_ms) = (cx.now(), as_ms(cx.settings().loop_wait));
    let relay = cx.memory.leader_health.relay.get_or_insert(Progress::new(received, now));
    relay.measure(Some(received), now, most_ms);
    cx.wake_within(RECHECK_MS);
    is_relaying(cx)
}

/// A start of the server has failed in this role.
pub(crate) fn start_failed(cx: &mut Context<'_>, role: Role) {
    cx.memory.leader_health.has_failed_as_standby |= role == Role::Replica;
}
