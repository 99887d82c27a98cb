//! Times in which this member leaves the leader key to others, because it has released the key itself.

use crate::context::Context;
use pgherd_cluster::as_ms;

use super::Candidacy;
use super::takeover::failover_possible;

/// Whether this member stays out of the race for now. `None`: no such time, or its reason has ended.
pub(super) fn yields(cx: &mut Context<'_>) -> Option<Candidacy> {
    let ttl_ms = as_ms(cx.settings().ttl);
    let refused_until = cx.memory.promotion.script_failed_ms.map(|at| at.saturating_add(ttl_ms));
    if cx.awaits(refused_until) {
        let end = end(cx, refused_until);
        cx.info(format!(
            "backoff: skip leader race after pre_promote script failure and releasing the lock voluntarily, until {end}"
        ));
        return Some(Candidacy::StandDown);
    }
    let until = cx.memory.leader_health.no_race_before_ms;
    if !cx.awaits(until) {
        return None;
    }
    if cx.memory.leader_health.has_yielded {
        // It was released because another member could lead. That one may have failed since.
        match failover_possible(cx, None, false) {
            None => return Some(Candidacy::Asking),
            Some(true) => {}
            Some(false) => {
                cx.info("racing for the leader key although this member has just released it: no other one can lead");
                return None;
            }
        }
    }
    let end = end(cx, until);
    cx.info(format!("not racing before {end}: this member has just released the leader key and leaves it to others"));
    Some(Candidacy::StandDown)
}

fn end(cx: &Context<'_>, until_ms: Option<u64>) -> String {
    cx.time_in(until_ms.unwrap_or_default().saturating_sub(cx.now()))
}
