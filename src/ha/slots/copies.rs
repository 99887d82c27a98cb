//! Copies of the primary's logical slots on a standby: creating them, advancing them, and checking whether they are
//! usable.

use std::collections::BTreeMap;

use crate::context::Context;
use crate::decision::{Step, Task};
use crate::reason::Reason;
use pgherd_cluster::{ClusterView, Member, SlotAdvance, SlotCopyUpdate, SlotState, Upstream, WantedSlot, as_ms};

use super::wanted;

/// The first server version that can advance slots (`pg_replication_slot_advance`).
const CAN_ADVANCE: u32 = 110_000;

/// Each copy restarts the standby. After so many restarts for one slot, copying that slot does more harm than good.
const MAX_RESTARTS: u32 = 3;

/// The time until the next attempt then, and after which a copy that has lasted ends the count.
const RESTART_PAUSE_MS: u64 = 3_600_000;

/// Forces `hot_standby_feedback`, so that the primary keeps the catalog rows that copied slots need. This step comes
/// first, before a start or a reload: the primary removes the rows as soon as the standby has once reported that it
/// needs none.
pub(super) fn feedback(cx: &mut Context<'_>, view: &ClusterView) {
    let needed = needs_feedback(cx, view);
    if cx.memory.slots.is_feedback_forced != Some(needed) {
        cx.memory.slots.is_feedback_forced = Some(needed);
        cx.steps.insert(0, Step::ForceFeedback(needed));
    }
}

/// Whether this member has logical slots, or a standby below it does.
fn needs_feedback(cx: &Context<'_>, view: &ClusterView) -> bool {
    let is_old = cx.instance().server_version.is_some_and(|version| version < CAN_ADVANCE);
    if cx.in_standby_cluster() || is_old || !cx.settings().use_slots || !wanted::are_logical_configured(cx) {
        return false;
    }
    wanted::has_logical(cx, view) || (!cx.seen.node.tags.nostream() && relays(cx, view))
}

/// Whether a standby below this one in the cascade has logical slots.
fn relays(cx: &Context<'_>, view: &ClusterView) -> bool {
    let comes_through_us = |member: &&Member| {
        let mut below = *member;
        for _ in 0..view.members.len() {
            let tags = below.tags();
            if tags.nostream() {
                return false;
            }
            match view.cascade_source(&below.name, &tags) {
                Some(source) if source.name == *cx.me() => return true,
                Some(source) => below = source,
                None => return false,
            }
        }
        false
    };
    view.members.iter().filter(|member| !member.tags().nofailover()).any(|member| comes_through_us(&member))
}

/// Orders what a standby must do for its copies. If that starts a task, the result is the cycle's reason.
pub(super) fn order(cx: &mut Context<'_>, view: &ClusterView, wanted: &[WantedSlot]) -> Option<Reason> {
    let monitor = cx.monitor()?;
    let leader = view.leader_member().filter(|leader| leader.name != *cx.me())?;
    let primary = cx.member_upstream(leader)?;
    if !monitor.in_recovery || cx.has_lock() || cx.memory.rewind.is_open() {
        return None;
    }
    let carrier = wanted::top_of_cascade(cx, view).unwrap_or_else(|| cx.me().clone()).slot_name();
    let (update, mut missing) = plan_updates(cx, wanted, primary.clone(), carrier)?;
    forget_restarts(cx, wanted, &missing, &primary);
    missing.retain(|slot| !is_given_up(cx, &slot.name));
    if !update.advance.is_empty() || !update.unready.is_empty() {
        cx.step(Step::UpdateSlotCopies(update));
    }
    // A primary that continues in failsafe mode is not asked for new copies.
    if cx.promised_leader().is_some() { None } else { copy(cx, view, missing, primary) }
}

/// The work for the existing copies, and the slots that must still be copied. `None`: nothing can be done.
pub(super) fn plan_updates(
    cx: &Context<'_>,
    wanted: &[WantedSlot],
    primary: Upstream,
    carrier: String,
) -> Option<(SlotCopyUpdate, Vec<WantedSlot>)> {
    let monitor = cx.monitor().filter(|monitor| monitor.in_recovery)?;
    if cx.instance().server_version.is_some_and(|version| version < CAN_ADVANCE) {
        return None;
    }
    let have: BTreeMap<&str, &SlotState> = monitor.slots.iter().map(|slot| (slot.name.as_str(), slot)).collect();
    let (mut missing, mut advance, mut unready) = (Vec::new(), Vec::new(), Vec::new());
    for slot in wanted.iter().filter(|slot| !slot.is_ignored) {
        let (Some((database, plugin)), Some(published)) = (&slot.logical, slot.advance_to) else { continue };
        let same = |have: &&&SlotState| {
            have.database.as_ref() == Some(database) && have.plugin.as_ref() == Some(plugin) && !have.is_lost()
        };
        match have.get(slot.name.as_str()).filter(same) {
            Some(have) if !have.is_managed_logical() => {}
            Some(_) if cx.instance().broken_slots.contains(&slot.name) => missing.push(slot.clone()),
            Some(have) => {
                let to = published.min(monitor.replay_lsn);
                if have.confirmed_flush_lsn.is_none_or(|at| at < to) {
                    advance.push(SlotAdvance { name: slot.name.clone(), database: database.clone(), to });
                }
                if cx.instance().unready_slots.contains(&slot.name) {
                    unready.push(slot.name.clone());
                }
            }
            None => missing.push(slot.clone()),
        }
    }
    Some((SlotCopyUpdate { advance, unready, primary, carrier }, missing))
}

/// A restart counts only for the same slot of the same leader, and until its copy has lasted.
fn forget_restarts(cx: &mut Context<'_>, wanted: &[WantedSlot], missing: &[WantedSlot], primary: &Upstream) {
    let now_ms = cx.now();
    cx.memory.slots.copy_restarts.retain(|name, restarts| {
        let is_among = |slots: &[WantedSlot]| slots.iter().any(|slot| slot.name == *name);
        let has_lasted = !is_among(missing) && now_ms.saturating_sub(restarts.last_ms) >= RESTART_PAUSE_MS;
        restarts.leader == primary.member && is_among(wanted) && !has_lasted
    });
}

/// Whether the copies of this slot keep failing, so that the standby runs without one for now.
fn is_given_up(cx: &mut Context<'_>, name: &str) -> bool {
    let now_ms = cx.now();
    let Some(restarts) = cx.memory.slots.copy_restarts.get_mut(name) else { return false };
    let count = restarts.count;
    let is_given_up = count >= MAX_RESTARTS && now_ms.saturating_sub(restarts.last_ms) < RESTART_PAUSE_MS;
    if is_given_up && !std::mem::replace(&mut restarts.is_reported, true) {
        cx.error(format!(
            "This standby has restarted {count} times to copy the logical slot '{name}', and still has no usable copy. \
             PostgreSQL's log has the cause. The next attempt is in an hour, or after a restart of the agent"
        ));
    }
    is_given_up
}

/// How long the standbys before this one, by name, get for their restarts. Commits need a standby that stays up.
///
/// Each may see a new slot a cycle later than this one, and needs another cycle to report its restart. One that does
/// not stream gets `ttl` to come back.
fn turn_ms(cx: &Context<'_>, view: &ClusterView) -> u64 {
    let (cycle_ms, ttl_ms) = (as_ms(cx.settings().loop_wait), as_ms(cx.settings().ttl));
    let copies = |member: &&Member| !view.has_lock(&member.name) && !member.tags().nofailover();
    let before = view.members.iter().filter(|member| member.name < *cx.me()).filter(copies);
    before.map(|member| 2 * cycle_ms + if member.is_streaming() { 0 } else { ttl_ms }).sum()
}

fn copy(cx: &mut Context<'_>, view: &ClusterView, missing: Vec<WantedSlot>, leader: Upstream) -> Option<Reason> {
    if missing.is_empty() {
        cx.memory.slots.missing_since_ms = None;
        return None;
    }
    let now_ms = cx.now();
    let since_ms = *cx.memory.slots.missing_since_ms.get_or_insert(now_ms);
    let turn_at_ms = since_ms.saturating_add(turn_ms(cx, view));
    if cx.awaits(cx.memory.slots.copy_hold_ms.max(Some(turn_at_ms))) {
        return None;
    }
    let names = missing.iter().map(|slot| slot.name.clone()).collect();
    cx.begin(Task::CopySlots { leader, slots: missing });
    Some(Reason::CopyingSlots { names })
}
