//! The standbys that could be synchronous, and conditions of them that no event reports.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::backoff;
use crate::context::Context;
use crate::election::named_neighbour;
use crate::memory::Condition;
use pgherd_cluster::addresses::neighbours;
use pgherd_cluster::{Lsn, Member, MemberName, MemberReport, Monitor, Names, StandbyNames, WalSender};

use super::watch::SILENT_MS;

/// A standby that could be synchronous.
pub(super) struct Candidate {
    pub(super) name: MemberName,
    pub(super) sync_state: String,
    pub(super) lsn: Lsn,
    pub(super) priority: i64,
    pub(super) nofailover: bool,
    /// It has a `recovery_min_apply_delay`.
    pub(super) is_delayed: bool,
    /// It runs on the machine of this primary, so it is no second copy.
    pub(super) is_neighbour: bool,
    /// By what the member reports, the WAL receiver with its name may be a namesake.
    is_denied: bool,
}

/// Polls for standbys that report that they stream but that the primary does not count yet: a standby counts only after
/// it has caught up and sent its position, and no event reports that. Without votes this ends when there are enough
/// synchronous standbys.
pub(super) fn await_senders(cx: &mut Context<'_>, present: usize, is_quorum: bool) {
    let (Some(view), Some(monitor)) = (cx.view(), cx.monitor()) else { return };
    let is_enough = !is_quorum && present >= cx.settings().synchronous_node_count.max(1);
    let is_missing = |member: &&Member| {
        let tags = member.tags();
        let counts = |it: &WalSender| member.name.matches(&it.application_name) && position(monitor, it).is_some();
        member.is_streaming()
            && member.name != *cx.me()
            && !tags.nosync()
            && !cascades(cx, tags.replicatefrom())
            && !monitor.senders.iter().any(counts)
    };
    let missing: Vec<&str> = view.members.iter().filter(is_missing).map(|member| member.name.as_str()).collect();
    if is_enough || missing.is_empty() {
        backoff::satisfied(cx, Condition::Sender);
    } else {
        backoff::recheck(cx, Condition::Sender, &missing.join(","));
    }
}

/// Polls standbys close to the lag limit, because no event reports that one exceeds the limit or has caught up.
pub(super) fn await_lag(cx: &mut Context<'_>, candidates: &[Candidate]) {
    let reference = lag_reference(cx, candidates);
    let limit = cx.settings().maximum_lag_on_syncnode_bytes;
    let is_near = |candidate: &Candidate| limit.is_some_and(|limit| reference.bytes_since(candidate.lsn) > limit / 2);
    if candidates.iter().any(is_near) {
        backoff::recheck(cx, Condition::Lag, "");
    } else {
        backoff::satisfied(cx, Condition::Lag);
    }
}

/// The standbys that commits may wait for, best first: without those that do not confirm in time.
pub(super) fn candidates(cx: &mut Context<'_>, present: &StandbyNames) -> Vec<Candidate> {
    let commits = &cx.instance().commits;
    // If this member was cut off, the standbys were silent because of that, and need a moment to answer.
    let was_cut_off = !commits.left_out().is_empty() && cx.awaits(cx.memory.sync.cut_off_ms.map(|at| at + SILENT_MS));
    let is_in = |candidate: &Candidate, lapsed: &Names| {
        let name = candidate.name.to_lowercase();
        lapsed.contains(&name) && !(was_cut_off && present.names.contains(&name))
    };
    let mut found = streaming(cx);
    found.retain(|candidate| !is_in(candidate, &commits.silent));
    let is_slow = |it: &Candidate| is_in(it, &commits.unsteady) || (it.is_delayed && commits.await_replay);
    // In strict mode, a slow standby is better than none.
    if !cx.settings().synchronous_mode_strict || !found.iter().all(is_slow) {
        found.retain(|candidate| !is_slow(candidate));
    }
    found
}

/// The position of a standby that commits wait for. A standby that reports more than was sent to it has the WAL of
/// another primary, and would confirm commits that it lacks.
pub(super) fn position(monitor: &Monitor, sender: &WalSender) -> Option<Lsn> {
    let position = match monitor.synchronous_commit.as_str() {
        "remote_apply" => sender.replay_lsn,
        "remote_write" => sender.write_lsn,
        _ => sender.flush_lsn,
    };
    position.filter(|position| sender.sent_lsn.is_none_or(|sent| *position <= sent))
}

/// The streaming standbys that may be synchronous, best first.
fn streaming(cx: &Context<'_>) -> Vec<Candidate> {
    let (Some(view), Some(monitor)) = (cx.view(), cx.monitor()) else { return Vec::new() };
    let await_replay = monitor.synchronous_commit == "remote_apply";
    let (neighbours, successor) = (neighbours(&view.members, cx.me()), named_neighbour(cx));
    let mut found: Vec<Candidate> = Vec::new();
    for sender in &monitor.senders {
        let member = view.members.iter().find(|member| member.name.matches(&sender.application_name));
        let Some(member) = member.filter(|member| member.is_running() && member.name != *cx.me()) else { continue };
        let tags = member.tags();
        let Some(lsn) = position(monitor, sender) else { continue };
        let is_delayed = MemberReport::of(&member.data).apply_delay_ms.is_some();
        let has_namesake = cx.memory.sync.namesakes.contains_key(&member.name.to_lowercase());
        if tags.nosync() || cascades(cx, tags.replicatefrom()) || has_namesake || (is_delayed && await_replay) {
            continue;
        }
        // A member reports a failure to connect only after a while. Until then, its slot or its word must vouch for it.
        let lacks_slot = cx.settings().use_slots && sender.slot != Some(member.name.slot_name());
        found.push(Candidate {
            is_denied: member.connecting_since().is_some()
                || (lacks_slot && member.runs_pgherd() && !member.is_streaming()),
            name: member.name.clone(),
            sync_state: sender.sync_state.clone(),
            lsn,
            priority: tags.sync_priority(),
            nofailover: tags.nofailover(),
            is_delayed,
            is_neighbour: neighbours.contains(&member.name) && successor.as_ref() != Some(&member.name),
        });
    }
    found.sort_by(|a, b| {
        let rank = |c: &Candidate| (Reverse(c.priority), c.is_delayed, Reverse(c.sync_state.clone()));
        rank(a).cmp(&rank(b)).then(b.lsn.cmp(&a.lsn)).then(a.name.cmp(&b.name))
    });
    found.sort_by_key(|candidate| (candidate.nofailover, candidate.is_neighbour));
    found
}

/// Whether a member with `replicatefrom: from` should stream from another standby that streams from here. Such a member
/// will move there.
pub(super) fn cascades(cx: &Context<'_>, from: Option<&str>) -> bool {
    let (Some(view), Some(monitor)) = (cx.view(), cx.monitor()) else { return false };
    let mut upstream = from.map(str::to_owned);
    let mut seen = BTreeSet::new();
    while let Some(name) = upstream {
        if *cx.me() == *name || !seen.insert(name.clone()) {
            return false;
        }
        let Some(member) = view.member(&name) else { return false };
        match member.tags().replicatefrom() {
            Some(next) => upstream = Some(next.to_owned()),
            None => return monitor.senders.iter().any(|sender| member.name.matches(&sender.application_name)),
        }
    }
    false
}

/// Updates the confirmed standbys. A standby is confirmed when all processes of the server wait for it and it has
/// received everything that was written before. One that is in `/sync` was confirmed when it was added; not so in
/// quorum mode, where a voter may lack commits that others have acknowledged.
pub(super) fn mark_ready(cx: &mut Context<'_>, candidates: &[Candidate], present: &StandbyNames, is_quorum: bool) {
    let Some(view) = cx.view() else { return };
    let state = if present.is_quorum { "quorum" } else { "sync" };
    for candidate in candidates {
        let name = candidate.name.to_lowercase();
        let has_everything = candidate.sync_state == state && candidate.lsn >= cx.memory.sync.confirmed_from;
        let confirms = cx.memory.sync.is_settled && has_everything && !candidate.is_denied;
        let is_known = !is_quorum && !present.is_quorum && view.sync.matches(&candidate.name);
        if present.names.contains(&name) && (confirms || is_known) {
            cx.memory.sync.ready.insert(name);
        }
    }
}

/// The position from which the lag of standbys is measured.
pub(super) fn lag_reference(cx: &Context<'_>, candidates: &[Candidate]) -> Lsn {
    let best = candidates.iter().map(|candidate| candidate.lsn).max().filter(|_| candidates.len() > 1);
    best.or_else(|| Some(cx.monitor()?.flush_lsn)).unwrap_or_default()
}

/// The standbys to use, best first, within the lag limit.
pub(super) fn choose<'c>(cx: &Context<'_>, candidates: &'c [Candidate], is_quorum: bool) -> Vec<&'c Candidate> {
    let reference = lag_reference(cx, candidates);
    let limit = cx.settings().maximum_lag_on_syncnode_bytes.unwrap_or(u64::MAX);
    let wanted = cx.settings().synchronous_node_count.max(1);
    let mut chosen: Vec<&Candidate> = Vec::new();
    for candidate in candidates.iter().filter(|candidate| reference.bytes_since(candidate.lsn) <= limit) {
        let enough = chosen.len() >= wanted;
        // In a quorum, the neighbours could confirm a commit before it has left this machine.
        let is_worse = candidate.nofailover || (candidate.is_neighbour && chosen.iter().any(|it| !it.is_neighbour));
        if enough && (!is_quorum || is_worse) {
            break;
        }
        chosen.push(candidate);
    }
    chosen
}
