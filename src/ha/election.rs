//! Which members may become the leader, and why the others may not.
//!
//! No member is chosen here: each one decides only for itself, several may race at the same time, and the leader key,
//! which only one of them can create, decides between them.

use std::collections::BTreeMap;

use pgherd_cluster::addresses::neighbours;
use pgherd_cluster::{FailoverKey, MemberName, PeerAnswer, Timeline, as_ms};

use super::context::Context;
pub(super) use candidacy::{candidacy, has_promised, is_outdated};
pub(super) use early_end::wait_for_lease;
pub(super) use kept_wal::kept_position;
pub(super) use takeover::{could_race, failover_possible};
pub(super) use votes::GOT_VOTE;

mod awaited;
mod candidacy;
mod early_end;
mod kept_wal;
mod past_promise;
mod preference;
mod takeover;
mod votes;
mod yielded;

/// Whether this member races for the leader key.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Candidacy {
    /// It races.
    Run,
    /// It leaves the race to others.
    StandDown,
    /// The peers must be asked first; the step is ordered.
    Asking,
}

impl From<bool> for Candidacy {
    fn from(run: bool) -> Self {
        if run { Self::Run } else { Self::StandDown }
    }
}

/// Whether the member must not race because the last leader did not list it in the failsafe topology. Such a member
/// cannot hold up others.
fn is_outside_topology(cx: &Context<'_>, name: &MemberName) -> bool {
    active_topology(cx).is_some_and(|members| !members.is_empty() && !members.contains_key(name))
}

/// The failsafe topology of the last leader; `None` when failsafe mode is off.
fn active_topology<'a>(cx: &Context<'a>) -> Option<&'a BTreeMap<MemberName, String>> {
    failsafe_topology(cx).filter(|_| cx.settings().failsafe_mode)
}

/// The failsafe topology, even if failsafe mode is off. A leader then empties it.
fn failsafe_topology<'a>(cx: &Context<'a>) -> Option<&'a BTreeMap<MemberName, String>> {
    cx.view()?.failsafe.as_ref()
}

/// Whether this timeline is earlier than the cluster's. A former leader may have more WAL on it than its successor has,
/// but lacks the successor's.
fn is_earlier_timeline(cx: &Context<'_>, timeline: Option<Timeline>) -> bool {
    let cluster = cx.view().and_then(|view| view.timeline());
    matches!((timeline, cluster), (Some(timeline), Some(cluster)) if timeline < cluster)
}

/// Whether this is not the timeline of the last leader. A later one was begun by a member that this leader never saw.
fn is_other_timeline(cx: &Context<'_>, timeline: Option<Timeline>) -> bool {
    let reported = cx.view().and_then(|view| view.reported_timeline());
    is_earlier_timeline(cx, timeline) || timeline.zip(reported).is_some_and(|(timeline, reported)| timeline > reported)
}

/// Whether commits may have been acknowledged without this member.
pub(super) fn is_outside_sync(cx: &Context<'_>) -> bool {
    cx.is_sync_active() && cx.view().is_some_and(|view| !view.sync.matches(cx.me()))
}

/// Whether the cluster has been without a leader for less than one `ttl`.
pub(super) fn is_recently_unlocked(cx: &Context<'_>) -> bool {
    let ttl_ms = as_ms(cx.settings().ttl);
    cx.memory.cluster.unlocked_since_ms.is_none_or(|since| cx.now().saturating_sub(since) < ttl_ms)
}

/// Whether this is a switchover whose leader has published the end of its WAL before it released the key: then no row
/// may be lost. In synchronous mode `/sync` lists the members that have every row. It applies for one `ttl` only,
/// because the one member that has everything may have failed.
fn is_planned(cx: &Context<'_>, request: &FailoverKey) -> bool {
    is_due(cx, request)
        && request.is_switchover()
        && !cx.is_sync_active()
        && !cx.in_standby_cluster()
        && is_recently_unlocked(cx)
}

/// A switchover that is scheduled for later is not the reason why the leader changes now.
fn is_due(cx: &Context<'_>, request: &FailoverKey) -> bool {
    let loop_ms = i64::try_from(cx.settings().loop_wait.as_millis()).unwrap_or(i64::MAX);
    let has_come = |at: jiff::Timestamp| at.as_millisecond() <= cx.seen.wall_ms.saturating_add(loop_ms);
    request.scheduled_at.as_ref().is_none_or(|text| text.parse().is_ok_and(has_come))
}

/// The candidate of a switchover that is due, if it runs on the machine of this member. Only a voter may take over, so
/// the leader of a quorum counts that candidate while the request lasts.
pub(super) fn named_neighbour(cx: &Context<'_>) -> Option<MemberName> {
    let view = cx.view().filter(|_| cx.is_quorum_active())?;
    let request = view.failover_request().filter(|request| request.is_switchover() && is_due(cx, request))?;
    request.candidate.clone().filter(|name| neighbours(&view.members, cx.me()).contains(name))
}

const DISCARDED: &str = "has data from after the point in time to which the cluster was restored";

const UNVERIFIED: &str = "not trusted: its certificate or its name cannot be verified";

/// Why this member cannot lead, independently of its WAL position.
fn limitation(answer: Option<&PeerAnswer>) -> Option<&'static str> {
    match answer {
        None | Some(PeerAnswer::Unreachable(_)) => Some("not reachable"),
        Some(PeerAnswer::Unverified(_)) => Some(UNVERIFIED),
        Some(PeerAnswer::Answered { tags, .. }) if tags.nofailover() => Some("not allowed to promote"),
        Some(PeerAnswer::Answered { watchdog_failed: true, .. }) => Some("not watchdog capable"),
        Some(PeerAnswer::Returning { .. }) => Some("not running yet"),
        Some(PeerAnswer::Answered { .. }) => None,
    }
}

/// Requests the status of all members at once, because one round serves every comparison of a cycle.
fn ask_all_members<'a>(cx: &mut Context<'a>) -> Option<&'a BTreeMap<MemberName, PeerAnswer>> {
    let me = cx.me().clone();
    let peers = cx.memory.cluster.members.values().filter(|member| member.name != me);
    // A member in the failsafe topology may lead without the DCS after its own key has expired.
    let mut addresses = failsafe_topology(cx).cloned().unwrap_or_default();
    addresses.extend(cx.memory.recency.members.clone());
    addresses.extend(peers.filter_map(|member| Some((member.name.clone(), member.api_url()?.to_owned()))));
    addresses.remove(&me);
    cx.ask(addresses)
}

/// Name of the action in the log.
pub(super) fn action_name(request: Option<&FailoverKey>) -> &'static str {
    match request {
        None => "failover",
        Some(request) if request.is_switchover() => "switchover",
        Some(_) => "manual failover",
    }
}
