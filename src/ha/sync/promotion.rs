//! The state of `/sync` and `synchronous_standby_names` before a promotion, and after one that failed.

use crate::backoff;
use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::Step;
use crate::memory::{Condition, Memory};
use crate::observation::Observation;
use crate::reason::Line;
use pgherd_cluster::{ClusterView, MemberName, Names, StandbyNames, SyncState};

use super::{SETTLE_MS, bar_other_members, look_again, write};

/// How often it is checked then.
const RECHECK_MS: u64 = 200;

/// How long a promotion in strict mode waits for a busy checkpointer, from when `synchronous_standby_names` was set.
const BUSY_MS: u64 = 5_000;

/// Prepares both for a promotion. It decides the cycle until nothing is left to change.
pub(crate) fn before_promotion(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    if !cx.is_sync_mode() && (cx.in_standby_cluster() || view.sync.is_empty()) {
        return PASS;
    }
    let me = cx.me().clone();
    if cx.done().sync_conflict {
        cx.warn("Postponing promotion because synchronous replication state was updated by somebody else");
        return Flow::end(Line::PromotionPostponed);
    }
    if view.sync.is_empty() || !cx.memory.sync.is_in_force {
        await_names(cx, view)?;
        // The first commits may not wait for standbys. Others become eligible when they have confirmed. A standby
        // cluster has no `/sync`, and without `/sync` every member is eligible.
        let barred = bar_other_members(cx, view);
        if barred.is_break() {
            remember(cx, view);
        }
        barred?;
    }
    if cx.settings().is_quorum() {
        if !view.sync.is_leader(&me) {
            // The leader in `/sync` can be elected without votes. From the first commit of this member on, that must
            // not be its predecessor. The other members vote as before, and so does the predecessor.
            cx.memory.sync.before_election = None;
            let (quorum, voters) = (view.sync.quorum, others(&view.sync, &me));
            return write(cx, view, SyncState { leader: Some(me), quorum, voters, version: None });
        }
    } else {
        let kept = strict_voters(cx, &view.sync);
        let mut listed = view.sync.voters.clone();
        listed.sort();
        if !view.sync.is_leader(&me) || listed != kept {
            remember(cx, view);
            return write(cx, view, SyncState { leader: Some(me), voters: kept, ..SyncState::default() });
        }
        if !cx.is_sync_mode() {
            // Synchronous mode was just switched off. A name that stays in the document would be eligible again as soon
            // as the mode is switched on, so the primary deletes the document completely.
            return PASS;
        }
    }
    // Commits wait for the members that were in `/sync`, also if it names only this one by now.
    let wanted = names_as_primary(cx, cx.memory.sync.before_election.as_ref().unwrap_or(&view.sync));
    cx.step(Step::SetSyncNames(wanted.write()));
    PASS
}

/// In strict mode, a new leader without any standby keeps the last synchronous ones in `/sync`: it acknowledges nothing
/// without them, so they may take over from it. This is only certain if its server waits for them from the first commit
/// on. So a promotion soon after `synchronous_standby_names` was first set is postponed. Otherwise no member could take
/// over until a standby streams and has confirmed. Without strict mode, such a leader does not wait for anyone.
fn await_names(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let Some(since) = cx.memory.sync.names_set_ms else { return PASS };
    let has_standbys = cx.is_sync_mode() && !others(&view.sync, cx.me()).is_empty();
    let is_busy = cx.monitor().is_some_and(|monitor| monitor.is_checkpointer_busy);
    let settled = since.saturating_add(SETTLE_MS);
    let until = if is_busy { since.saturating_add(BUSY_MS) } else { settled };
    if !cx.settings().synchronous_mode_strict || !has_standbys || cx.now() >= until {
        return PASS;
    }
    // Nothing reports that the checkpointer is no longer busy.
    cx.wake_within(settled.saturating_sub(cx.now()).max(RECHECK_MS));
    Flow::end(Line::PromotionAwaitsNames)
}

/// Remembers `/sync` just before this member changes it. Its own earlier change in the same election does not count.
fn remember(cx: &mut Context<'_>, view: &ClusterView) {
    if !view.sync.is_leader(cx.me()) || cx.memory.sync.before_election.is_none() {
        cx.memory.sync.before_election = Some(view.sync.clone());
    }
}

/// Restores `/sync` when the leader key is released, see [`Context::restorable_sync`].
pub(crate) fn restore_sync(cx: &mut Context<'_>) {
    let restorable = cx.restorable_sync().cloned();
    cx.memory.sync.before_election = None;
    if let (Some(before), Some(view)) = (restorable, cx.view()) {
        cx.step(Step::WriteSync { state: SyncState { version: None, ..before }, expected: view.sync.version });
    }
}

/// The standbys that stay eligible. In strict mode commits wait for them from the first one on. Otherwise there are
/// none until standbys stream from here. A list of voters from quorum mode is not kept, because some of them may lack
/// commits.
fn strict_voters(cx: &Context<'_>, sync: &SyncState) -> Vec<MemberName> {
    let strict = cx.is_sync_mode() && cx.settings().synchronous_mode_strict && sync.quorum == 0;
    if strict { others(sync, cx.me()) } else { Vec::new() }
}

/// What commits must wait for as soon as the server becomes a primary. `sync` is `/sync` at the election.
fn names_as_primary(cx: &Context<'_>, sync: &SyncState) -> StandbyNames {
    let floor = usize::from(cx.settings().synchronous_mode_strict);
    if !cx.settings().is_quorum() {
        let names: Names = strict_voters(cx, sync).iter().map(|name| name.to_lowercase()).collect();
        return StandbyNames { is_quorum: false, number: names.len().max(floor), blocks: names.is_empty(), names };
    }
    let mut names: Names = sync.voters.iter().chain(&sync.leader).map(|name| name.to_lowercase()).collect();
    let mut number = names.len().saturating_sub(sync.quorum as usize + 1);
    if !names.remove(&cx.me().to_lowercase()) && !sync.is_empty() {
        number += 1;
    }
    StandbyNames { is_quorum: true, number: number.min(names.len()).max(floor), blocks: names.is_empty(), names }
}

/// Observes whether commits wait for standbys from the first one after a promotion on: `synchronous_standby_names` is
/// not empty, and the checkpointer has read that. During a long restartpoint it does not reload the settings.
pub(crate) fn observe_names(cx: &mut Context<'_>) {
    observe_leadership(cx);
    let Some(monitor) = cx.monitor() else { return };
    if monitor.synchronous_standby_names.is_empty() {
        (cx.memory.sync.names_set_ms, cx.memory.sync.is_in_force) = (None, false);
        return;
    }
    let now = cx.now();
    let settled = cx.memory.sync.names_set_ms.get_or_insert(now).saturating_add(SETTLE_MS);
    cx.memory.sync.is_in_force |= monitor.are_names_in_force || (!monitor.is_checkpointer_busy && now >= settled);
    if monitor.in_recovery && !cx.memory.sync.is_in_force && now < settled {
        look_again(cx, settled - now);
    }
}

/// Whether this standby would have to begin as the only member in `/sync`, only because its server may not use
/// `synchronous_standby_names` yet. No member could take over from it then, so a switchover waits for that. In quorum
/// mode, that includes a standby which is about to enter `/sync`.
pub(crate) fn awaits_own_names(seen: &Observation, memory: &Memory) -> bool {
    let (settings, tags) = (&seen.settings, &seen.node.tags);
    let Some(sync) = seen.view().map(|view| &view.sync).filter(|sync| !sync.is_empty()) else { return false };
    let keeps_voters = settings.is_quorum() || (settings.is_synchronous() && settings.synchronous_mode_strict);
    let will_vote = settings.is_quorum() && !tags.nosync() && tags.replicatefrom().is_none();
    let is_standby = seen.instance.is_primary() == Some(false);
    keeps_voters && is_standby && if sync.is_voter(&seen.node.name) { !memory.sync.is_in_force } else { will_vote }
}

/// Notes an unreachable DCS, and forgets what only holds on a primary in a synchronous mode.
fn observe_leadership(cx: &mut Context<'_>) {
    if cx.view().is_none() {
        cx.memory.sync.cut_off_ms = Some(cx.now());
    }
    if !cx.is_sync_mode() || !cx.is_primary() {
        let sync = &mut cx.memory.sync;
        sync.assigning_since_ms = None;
        sync.namesakes.clear();
        sync.on_own_slot.clear();
        sync.denied_since_ms.clear();
    }
}

/// Sets `synchronous_standby_names` on a standby that could be elected. The server's processes reload one after the
/// other, the checkpointer only after its current fsyncs. If the setting changed together with the promotion, the first
/// commits might not wait for any standby.
pub(crate) fn prepare_standby_names(cx: &mut Context<'_>) {
    let (Some(view), Some(monitor)) = (cx.view(), cx.monitor()) else { return };
    if cx.is_paused() || !monitor.in_recovery {
        return;
    }
    let is_electable = cx.is_sync_mode() && view.sync.is_voter(cx.me());
    let wanted = if is_electable { names_as_primary(cx, &view.sync).write() } else { None };
    let present = StandbyNames::parse(&monitor.synchronous_standby_names);
    if StandbyNames::parse(wanted.as_deref().unwrap_or_default()) == present {
        return;
    }
    // The agent removes only a value that it has set itself.
    if wanted.is_some() || std::mem::take(&mut cx.memory.sync.is_prepared) {
        cx.memory.sync.is_prepared = wanted.is_some();
        if wanted.is_some() {
            // If they cannot be removed here, that is done after a promotion.
            cx.memory.sync.removed_ms = None;
        }
        if wanted.is_some() {
            // The server reports the new value as soon as it has reloaded, or never if another setting overrides it.
            backoff::recheck(cx, Condition::Names, wanted.as_deref().unwrap_or_default());
        }
        cx.step(Step::SetSyncNames(wanted));
    }
}

/// The members in `/sync` except this one, sorted.
fn others(sync: &SyncState, me: &MemberName) -> Vec<MemberName> {
    let mut names: Vec<MemberName> = sync.voters.iter().chain(&sync.leader).cloned().collect();
    names.retain(|name| !name.matches(me));
    names.sort();
    names.dedup();
    names
}
