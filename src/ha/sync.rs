//! Synchronous replication on the primary: `/sync` lists the members that may be elected, `synchronous_standby_names`
//! the standbys that commits wait for. A name may be in `/sync` only while the server really waits for it: a new name
//! is first given to the server, and added to `/sync` when the server has confirmed it; a name is removed from `/sync`
//! first.
//!
//! Each cycle changes at most one of the two and then reads the state again, so a crash between two changes is safe.

use pgherd_cluster::{ClusterView, Member, Names, StandbyNames, SyncState, UnfinishedJob, WalSender, as_ms};

use super::backoff;
use super::context::{Context, Flow, PASS, RuleResult};
use super::decision::Step;
use super::departure;
use super::leader_change;
use super::memory::{Condition, Memory};
use candidates::{Candidate, await_lag, await_senders, choose, mark_ready, position};
pub(super) use promotion::{awaits_own_names, before_promotion, observe_names, prepare_standby_names, restore_sync};
pub use watch::{CommitWatch, Look};

mod by_priority;
mod by_quorum;
mod candidates;
mod namesakes;
mod promotion;
mod watch;

/// How long a new `synchronous_standby_names` is given to reach every process of the server before `/sync` relies on
/// it, unless the agent [sees that earlier](pgherd_cluster::Monitor::are_names_in_force). Until the checkpointer and
/// the WAL senders have reloaded, a commit may be acknowledged by the old setting. When the setting was empty, the
/// checkpointer may take much longer, see [`pgherd_cluster::Monitor::is_checkpointer_busy`].
const SETTLE_MS: u64 = 2_000;

/// The shortest time between two looks at a server that has a new `synchronous_standby_names`.
const LOOK_MS: u64 = 20;

/// A checkpointer that has not reloaded after this time is reported.
const REPORT_MS: u64 = 5_000;

/// How long a disconnected standby stays synchronous before commits no longer wait for it.
const MISSING_MS: u64 = 1_000;

/// How long a new primary postpones its first checkpoint until commits wait for standbys.
const POSTPONED_MS: u64 = 5_000;

/// Updates both documents on the primary that holds the leader key. It decides the cycle after a change, or when it
/// needs an outcome.
pub(super) fn update(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    if cx.done().sync_conflict {
        cx.info("Synchronous replication key updated by someone else.");
        return PASS;
    }
    if cx.is_sync_mode() {
        return if view.sync.is_empty() { enable(cx, view) } else { keep(cx, view) };
    }
    disable(cx, view)
}

fn enable(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    cx.info("Enabled synchronous replication");
    write(cx, view, SyncState { leader: Some(cx.me().clone()), ..SyncState::default() })
}

/// Makes this member the only one in `/sync`, so that no other one may be elected. It decides the cycle until that is
/// done.
pub(super) fn bar_other_members(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let me = cx.me().clone();
    if view.sync.is_leader(&me) && view.sync.voters.is_empty() && view.sync.quorum == 0 {
        return PASS;
    }
    write(cx, view, SyncState { leader: Some(me), ..SyncState::default() })
}

fn disable(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    if cx.instance().unfinished == Some(UnfinishedJob::Restored) {
        // `/sync` prevents members with discarded WAL from leading, until `/history` does.
        return PASS;
    }
    if !view.sync.is_empty() && !cx.in_standby_cluster() {
        cx.step(Step::DeleteSync(view.sync.version));
        cx.memory.sync.removed_ms = None;
        return Flow::ask("the DCS to forget the synchronous standbys");
    }
    if is_removal_due(cx) {
        let now = cx.now();
        let first = cx.memory.sync.removed_ms.map_or(now, |(first, _)| first);
        cx.memory.sync.removed_ms = Some((first, now));
        cx.step(Step::SetSyncNames(None));
    }
    PASS
}

/// Whether the server must be told to remove the names of synchronous mode. If it was busy, the last attempt may have
/// failed, and commits would go on waiting for these standbys. An operator may also have configured the same names, so
/// the pauses between the attempts grow.
fn is_removal_due(cx: &Context<'_>) -> bool {
    let Some((first, last)) = cx.memory.sync.removed_ms else { return true };
    let names = cx.monitor().map(|monitor| &monitor.synchronous_standby_names).filter(|names| !names.is_empty());
    let is_kept = names.is_some() && names == cx.memory.sync.names_seen.as_ref();
    is_kept && cx.now().saturating_sub(last) >= last.saturating_sub(first).max(SETTLE_MS)
}

/// Writes `/sync` if it still has the version that was read.
fn write(cx: &mut Context<'_>, view: &ClusterView, state: SyncState) -> RuleResult {
    cx.step(Step::WriteSync { state, expected: view.sync.version });
    Flow::ask("the DCS to note the synchronous standbys")
}

fn set_names(cx: &mut Context<'_>, wanted: &StandbyNames) -> RuleResult {
    cx.memory.sync.removed_ms = None;
    // An empty value is assigned, too: without it, one from the operator's files would apply.
    let text = wanted.write().unwrap_or_default();
    cx.info(format!("Assigning synchronous_standby_names to {}", if text.is_empty() { "''" } else { &text }));
    // The server reports the new value as soon as it has reloaded, or never if another setting overrides it.
    backoff::recheck(cx, Condition::Names, &text);
    cx.step(Step::SetSyncNames(Some(text)));
    PASS
}

/// Whether the server keeps another `synchronous_standby_names` than the agent assigns, such as one from its command
/// line. `now_ms`: monotonic.
pub fn are_names_overridden(memory: &Memory, now_ms: u64) -> bool {
    memory.sync.assigning_since_ms.is_some_and(|since| now_ms >= since + SETTLE_MS)
}

fn keep(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let flow = adjust(cx, view);
    let assigns = cx.steps.iter().any(|step| matches!(step, Step::SetSyncNames(_)));
    let since = cx.memory.sync.assigning_since_ms.unwrap_or(cx.now());
    cx.memory.sync.assigning_since_ms = assigns.then_some(since);
    flow
}

fn adjust(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let Some(monitor) = cx.monitor() else { return PASS };
    let text = monitor.synchronous_standby_names.clone();
    let present = StandbyNames::parse(&text);
    let is_quorum = cx.settings().is_quorum();
    if cx.memory.sync.names_seen.as_deref() != Some(text.as_str()) {
        let before = StandbyNames::parse(cx.memory.sync.names_seen.as_deref().unwrap_or_default());
        cx.memory.sync.names_seen = Some(text);
        backoff::satisfied(cx, Condition::Names);
        (cx.memory.sync.names_since_ms, cx.memory.sync.assigning_since_ms) = (cx.now(), None);
        // If the last value never took effect, the one before it counts.
        cx.memory.sync.was_off &= !cx.memory.sync.is_settled;
        cx.memory.sync.was_off |= before == StandbyNames::default();
        cx.memory.sync.is_settled = false;
        // If commits waited for all standbys, each one that stays in the list has all commits. If they waited for any
        // of several, a standby that stays may lack what a removed one has acknowledged.
        let all_count = !before.is_quorum && !present.is_quorum;
        cx.memory.sync.ready.retain(|name| all_count && present.names.contains(name));
    }
    if namesakes::exclude(cx, view, &present)? {
        return PASS;
    }
    let may_be_off = cx.memory.sync.was_off && monitor.is_checkpointer_busy;
    let is_reloaded = monitor.are_names_in_force || (reload_remaining_ms(cx) == 0 && !may_be_off);
    if !cx.memory.sync.is_settled && is_reloaded {
        // Until now commits may have been acknowledged by the old setting: only standbys that have received everything
        // up to here are confirmed.
        cx.memory.sync.is_settled = true;
        cx.memory.sync.confirmed_from = monitor.flush_lsn;
    }
    if !cx.memory.sync.is_settled && may_be_off && cx.now() >= cx.memory.sync.names_since_ms + REPORT_MS {
        cx.warn(
            "Commits may not wait for standbys yet: PostgreSQL's checkpointer has to reload the settings first, and \
             is busy or does not run. Until it pauses, no further standby can take over",
        );
    }
    let candidates = candidates::candidates(cx, &present);
    await_senders(cx, candidates.len(), is_quorum);
    let grace_ms = disconnect_grace_ms(cx, &present);
    if let Some(wait_ms) = grace_ms {
        cx.wake_within(wait_ms);
        // After a switchover, the former leader is about to return, and can take over as long as it stays in `/sync`.
        if !has_stand_in(cx, &candidates, &present) || (!is_quorum && leader_change::was_clean(cx, view)) {
            return PASS;
        }
    }
    mark_ready(cx, &candidates, &present, is_quorum);
    await_lag(cx, &candidates);
    let active = choose(cx, &candidates, is_quorum);
    if is_quorum {
        // A quorum can grow first, so that it is never empty. A list by priority has to be replaced.
        let mut names: Names = active.iter().map(|candidate| candidate.name.to_lowercase()).collect();
        names.extend(present.names.iter().filter(|_| grace_ms.is_some()).cloned());
        by_quorum::by_quorum(cx, view, names, &present)
    } else {
        by_priority::by_priority(cx, view, &active, &present)
    }
}

/// Milliseconds until a standby that has just disconnected is removed; `None`: none is missing, or the time is over.
/// The local server may be failing, and its WAL senders end first: then a possible successor must not have been removed
/// just before. Or only the standby's member key has expired, perhaps with all others, and its agent will restore it.
fn disconnect_grace_ms(cx: &mut Context<'_>, present: &StandbyNames) -> Option<u64> {
    let (view, monitor) = (cx.view()?, cx.monitor()?);
    let has_gone = |member: &Member| {
        // A WAL receiver that has just connected again has not reported its position yet.
        let counts = |it: &WalSender| member.name.matches(&it.application_name) && position(monitor, it).is_some();
        let streams = monitor.senders.iter().any(counts);
        !streams && !member.tags().nosync() && present.names.contains(&member.name.to_lowercase())
    };
    let has_lost_key = |sender: &WalSender| {
        let is_member = view.members.iter().any(|member| member.name.matches(&sender.application_name));
        !is_member && present.names.contains(&sender.application_name.to_lowercase())
    };
    let misses = view.members.iter().any(has_gone) || monitor.senders.iter().any(has_lost_key);
    if !view.sync.is_leader(cx.me()) || !misses {
        cx.memory.sync.missing_since_ms = None;
        return None;
    }
    let since = *cx.memory.sync.missing_since_ms.get_or_insert(cx.seen.now_ms);
    Some((since + MISSING_MS).saturating_sub(cx.now())).filter(|left| *left > 0)
}

/// Whether a standby streams, while commits wait only for others that have confirmed nothing here, such as the former
/// leader. These have not disconnected, so their absence is no sign that the local server fails.
fn has_stand_in(cx: &Context<'_>, candidates: &[Candidate], present: &StandbyNames) -> bool {
    let is_named = |candidate: &Candidate| present.names.contains(&candidate.name.to_lowercase());
    cx.memory.sync.ready.is_empty() && !candidates.is_empty() && !candidates.iter().any(is_named)
}

/// Whether a new primary must not order its first checkpoint yet. The checkpoint may take minutes, and if it began
/// before the standbys connect, commits would not wait for them until its end.
pub(super) fn postpones_checkpoint(cx: &mut Context<'_>) -> bool {
    let (Some(monitor), Some(writable_ms)) = (cx.monitor(), cx.instance().writable_ms) else { return false };
    let left = POSTPONED_MS.saturating_sub(writable_ms);
    // The names are removed again if their standbys do not connect.
    let do_names_stay = reload_remaining_ms(cx) == 0 && !monitor.synchronous_standby_names.is_empty();
    let postpones = cx.is_sync_mode() && !(cx.memory.sync.is_settled && do_names_stay) && left > 0;
    if postpones {
        // Rewinds wait for this checkpoint.
        let reload_ms = Some(reload_remaining_ms(cx)).filter(|ms| *ms > 0);
        cx.wake_within(reload_ms.map_or(left, |ms| ms.min(left)));
    }
    postpones
}

/// Waits for these standbys to confirm.
fn await_confirmed(cx: &mut Context<'_>, of: &str) {
    match reload_remaining_ms(cx) {
        0 => backoff::recheck(cx, Condition::Confirmation, of),
        left => look_again(cx, left),
    }
}

/// Polls a server whose new names count as settled in `left_ms`, after half of the time that has passed.
fn look_again(cx: &mut Context<'_>, left_ms: u64) {
    cx.wake_within((SETTLE_MS.saturating_sub(left_ms) / 2).max(LOOK_MS).min(left_ms));
}

/// Milliseconds until all processes of the server are expected to use the current `synchronous_standby_names`.
fn reload_remaining_ms(cx: &Context<'_>) -> u64 {
    (cx.memory.sync.names_since_ms + SETTLE_MS).saturating_sub(cx.now())
}

/// No standby can acknowledge, and strict mode is on: commits must block instead of losing their protection.
fn block_commits(
    cx: &mut Context<'_>,
    voters: Names,
    quorum: usize,
    present: &StandbyNames,
    is_quorum: bool,
) -> RuleResult {
    if let Some((view, state)) = cx.view().and_then(|view| Some((view, departure::without_forgotten(cx, &view.sync)?)))
    {
        return write(cx, view, state);
    }
    let number = 1.max(voters.len().saturating_sub(quorum));
    let wanted = if voters.is_empty() && present.is_quorum == is_quorum && !present.names.is_empty() {
        // The last standbys are not known to have everything, but commits can wait for them all the same.
        present.clone()
    } else {
        StandbyNames { is_quorum, number, blocks: voters.is_empty(), names: voters }
    };
    let is_set = *present == wanted;
    if !std::mem::replace(&mut cx.memory.sync.is_strict_warned, true) {
        let kept = match wanted.write().filter(|_| is_set && !wanted.names.is_empty()) {
            Some(text) => format!("Continue using old value of synchronous_standby_names=\"{text}\". "),
            None => String::new(),
        };
        cx.warn(format!(
            "No active replication connections from Patroni members and synchronous_mode_strict is requested. {kept}\
             Commits will be delayed."
        ));
    }
    if is_set { PASS } else { set_names(cx, &wanted) }
}

fn list(names: &Names) -> String {
    names.iter().map(String::as_str).collect::<Vec<_>>().join(",")
}

/// Whether this standby must delay its shutdown until the primary no longer waits for it. It publishes `nosync` and
/// gives the primary two cycles.
pub(super) fn awaits_sync_release(cx: &mut Context<'_>) -> bool {
    let Some(view) = cx.view() else { return false };
    if cx.has_lock() || !cx.is_sync_mode() || cx.seen.node.tags.nosync() {
        return false;
    }
    let now = cx.now();
    let since = *cx.memory.sync.nosync_since_ms.get_or_insert(now);
    let is_waited_for =
        view.sync.is_voter(cx.me()) && view.leader_name().is_some_and(|leader| view.sync.is_leader(leader));
    let loop_ms = as_ms(cx.settings().loop_wait);
    let until = since.saturating_add(loop_ms.saturating_mul(2));
    if !is_waited_for || now >= until {
        return false;
    }
    cx.info("Waiting for primary to release us from synchronous standby");
    cx.wake_within(until.saturating_sub(now));
    true
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod who_counts;
