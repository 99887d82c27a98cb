//! Promises that earlier agents of this member gave to a primary without the DCS (failsafe mode).
//!
//! The agent keeps its promises on record beside the data. Nothing is known about the time before the record begins:
//! for one `ttl` from then on, every member of the failsafe topology may lead by a promise. The largest `ttl` counts,
//! because the value may have been lowered since the promise.

use std::collections::BTreeMap;

use crate::context::Context;
use pgherd_cluster::{MemberName, PeerAnswer, Role};

use super::{Candidacy, ask_all_members, failsafe_topology};

/// Until such a promise has ended, this member races only if the primary to which it was given is known to be none any
/// more. `None`: no promise is in force.
pub(super) fn past_promise(cx: &mut Context<'_>) -> Option<Candidacy> {
    let possible = possible_promises(cx);
    if possible.is_empty() {
        return None;
    }
    let view = cx.view()?;
    // A member that held the key was the only leader, and it has stopped its server before it released the key.
    let cluster = &cx.memory.cluster;
    let former = cluster.former_leader.as_ref();
    if former.is_some_and(|former| view.was_released_by(former, cluster.former_session.as_ref())) {
        return None;
    }
    let Some(answers) = ask_all_members(cx) else { return Some(Candidacy::Asking) };
    let may_lead = |name: &MemberName| {
        // A demoted member has published its role itself, in the DCS that a leader in failsafe mode cannot reach.
        let has_stepped_down = view.member(name).is_some_and(|member| member.role() == Some(Role::Demoted));
        let is_standby = matches!(answers.get(name), Some(PeerAnswer::Answered { in_recovery: true, .. }));
        !is_standby && !has_stepped_down
    };
    let (other, promise) = possible.into_iter().find(|(name, _)| may_lead(name))?;
    let has_promised = if promise.is_recorded { "has" } else { "may have" };
    let left_ms = promise.until_ms.saturating_sub(cx.now());
    cx.info(format!(
        "not racing before {}: before its start this node {has_promised} promised {other} that it may continue to lead \
         (failsafe mode), and {other} is not known to be a standby",
        cx.time_in(left_ms)
    ));
    cx.wake_within(left_ms);
    Some(Candidacy::StandDown)
}

struct Promise {
    /// Its end, monotonic.
    until_ms: u64,
    /// It is on record. Otherwise it is only possible.
    is_recorded: bool,
}

/// The members to which a promise may still be in force.
fn possible_promises(cx: &Context<'_>) -> BTreeMap<MemberName, Promise> {
    let cluster = &cx.memory.cluster;
    let past = &cluster.past_promises;
    let unrecorded =
        || Promise { until_ms: cluster.largest_ttl.ttl_ms.saturating_sub(past.recorded_ms), is_recorded: false };
    // Also when failsafe mode was just switched off: a primary without the DCS does not know that.
    let listed = failsafe_topology(cx).into_iter().flat_map(BTreeMap::keys);
    let mut possible: BTreeMap<_, _> = listed.map(|name| (name.clone(), unrecorded())).collect();
    if let Some((leader, until_ms)) = past.last.clone() {
        let recorded = Promise { until_ms, is_recorded: true };
        let known = possible.entry(leader).or_insert_with(unrecorded);
        if recorded.until_ms >= known.until_ms {
            *known = recorded;
        }
    }
    possible.retain(|name, promise| name != cx.me() && promise.until_ms > cx.now());
    possible
}
