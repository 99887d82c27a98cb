//! A DCS that can end a session before its time, such as Consul when a node is deregistered.
//!
//! There, a missing leader key does not prove that the last leader's lease has ended. If that leader is isolated, it
//! accepts writes until then. So a member that cannot know that it has stopped waits for one `ttl` after its last
//! renewal. [`Observation::last_renewal`](crate::Observation::last_renewal) is only set for such a DCS. After a
//! usual failure the session ends after that time, so the wait does not delay the failover.

use crate::context::Context;
use pgherd_cluster::{ClusterView, MemberName, PeerAnswer, Role};

use super::{Candidacy, ask_all_members};

/// Whether this member must not race yet, because the last leader may still accept writes. `None`: it may.
pub(crate) fn wait_for_lease(cx: &mut Context<'_>, view: &ClusterView) -> Option<Candidacy> {
    // In maintenance mode a primary outlives its lease, and `rules::race` asks its server. The leader of a standby
    // cluster accepts no writes.
    if cx.is_paused() || cx.in_standby_cluster() {
        return None;
    }
    let last = cx.seen.last_renewal.as_ref().filter(|last| last.leader != *cx.me())?;
    let ends_ms = last.noticed_ms.saturating_add(cx.memory.cluster.largest_ttl.ttl_ms);
    let left_ms = ends_ms.saturating_sub(cx.now());
    if left_ms == 0 || has_stepped_down(cx, view, &last.leader) {
        return None;
    }
    let Some(answers) = ask_all_members(cx) else { return Some(Candidacy::Asking) };
    // A standby that has never been a primary may be about to be promoted: it may have created the leader key.
    let was_primary = cx.memory.cluster.members.get(&last.leader).is_some_and(|it| it.role() == Some(Role::Primary));
    let is_standby = matches!(answers.get(&last.leader), Some(PeerAnswer::Answered { in_recovery: true, .. }));
    if was_primary && is_standby {
        return None;
    }
    // The next whole second, so that the text stays the same.
    let until_s = cx.seen.wall_ms.saturating_add(i64::try_from(left_ms).unwrap_or(i64::MAX)) / 1000 + 1;
    let until = jiff::Timestamp::from_second(until_s).unwrap_or_default().strftime("%H:%M:%S UTC");
    cx.info(format!(
        "not racing before {until}: the leader key is gone, but {} has not released it and may accept writes until its \
         lease ends, because this DCS can end sessions too early",
        last.leader
    ));
    cx.wake_within(left_ms);
    Some(Candidacy::StandDown)
}

/// Whether the last leader is known to have released the key, or to have stopped its server.
fn has_stepped_down(cx: &Context<'_>, view: &ClusterView, leader: &MemberName) -> bool {
    let cluster = &cx.memory.cluster;
    let session = cluster.former_session.as_ref().filter(|_| cluster.former_leader.as_ref() == Some(leader));
    view.was_released_by(leader, session) || view.member(leader).is_some_and(|it| it.role() == Some(Role::Demoted))
}
