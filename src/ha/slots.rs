//! Replication slots: which ones should exist on this server, what a standby does for its copies of logical slots, and
//! what the leader publishes about them.

mod copies;
mod status;
mod strangers;
mod wanted;

use std::collections::{BTreeMap, BTreeSet};

use pgherd_cluster::slots::{SlotContext, SlotStep, plan};
use pgherd_cluster::{ClusterView, Lsn, SlotState, SlotSync, Upstream, WantedSlot};

pub use status::positions;
pub(super) use status::status;

use super::backoff;
use super::context::Context;
use super::decision::Step;
use super::memory::Condition;
use super::reason::Reason;

/// A new slot is published after this time, so that standbys can copy it soon.
const PUBLISH_WITHIN_MS: u64 = 100;

/// Orders the changes of slots at the end of a cycle. If that starts a task, the result is the cycle's reason.
pub(super) fn order(cx: &mut Context<'_>) -> Option<Reason> {
    let view = cx.view()?;
    view.config_document()?;
    if cx.has_lock() {
        cx.memory.slots.copy_restarts.clear();
    } else {
        // A new leader measures the absence of members from its own start.
        cx.memory.slots.last_seen_ms.clear();
    }
    copies::feedback(cx, view);
    let begins = cx.steps.iter().any(|step| matches!(step, Step::Begin(_) | Step::Exit { .. }));
    let settled = cx.seen.task.is_none() && !begins && cx.memory.demotion.is_none() && cx.memory.bootstrap.is_none();
    let Some(monitor) = cx.monitor().filter(|_| settled && cx.instance().accepts_connections) else {
        strangers::suspend(cx);
        return None;
    };
    let mut wanted = wanted::wanted(cx, view);
    let obsolete = strangers::review(cx, view, &monitor.slots, &mut wanted);
    let context = SlotContext {
        version: cx.instance().server_version.unwrap_or(u32::MAX),
        is_primary: cx.is_primary(),
        has_other_leader: has_other_leader(cx, view),
        may_drop: !cx.is_paused(),
        obsolete: &obsolete,
    };
    let steps = plan(&monitor.slots, &wanted, context);
    wake_for_new(cx, &steps);
    await_settled(cx, &steps);
    if !steps.is_empty() {
        cx.step(sync_step(&wanted, context));
        if wanted::must_spare_disk(cx) {
            // Only a checkpoint removes the files, and the disk may be full before the next one.
            cx.step(Step::Checkpoint);
        }
    }
    cx.memory.slots.is_site_wal_given_up &= wanted::site_slot(cx).is_some_and(|slot| !slot.is_active);
    copies::order(cx, view, &wanted)
}

/// Without the DCS: advances the existing slots to the positions that `primary` reported. No slot is created or
/// dropped.
pub(super) fn advance(cx: &mut Context<'_>, reported: &BTreeMap<String, Lsn>, primary: Option<Upstream>) {
    let Some(wanted) = advance_physical(cx, reported) else { return };
    let carrier = cx.me().slot_name();
    let update = primary.and_then(|primary| copies::plan_updates(cx, &wanted, primary, carrier));
    if let Some((mut update, _)) = update.filter(|(update, _)| !update.advance.is_empty()) {
        // Whether the copies are usable is checked when the primary has reached the DCS again.
        update.unready.clear();
        cx.step(Step::UpdateSlotCopies(update));
    }
}

/// Advances the existing physical slots to the reported positions. Returns the reported slots that exist here.
pub(super) fn advance_physical(cx: &mut Context<'_>, reported: &BTreeMap<String, Lsn>) -> Option<Vec<WantedSlot>> {
    let monitor = cx.monitor().filter(|_| cx.settings().use_slots)?;
    // A slot without a position reserves no WAL and cannot be advanced.
    let is_ours = |slot: &&SlotState| slot.position().is_some() && !wanted::is_ignored(cx, slot);
    let wanted = |slot: &SlotState| {
        let logical = slot.database.clone().zip(slot.plugin.clone());
        let to = *reported.get(&slot.name)?;
        Some(WantedSlot { name: slot.name.clone(), logical, advance_to: Some(to), ..WantedSlot::default() })
    };
    let wanted: Vec<WantedSlot> = monitor.slots.iter().filter(is_ours).filter_map(wanted).collect();
    let version = cx.instance().server_version.unwrap_or(u32::MAX);
    let context = SlotContext {
        version,
        is_primary: cx.is_primary(),
        has_other_leader: !cx.is_primary(),
        may_drop: false,
        obsolete: &BTreeSet::new(),
    };
    let has_to_move = |step: &SlotStep| matches!(step, SlotStep::Advance { .. });
    if plan(&monitor.slots, &wanted, context).iter().any(has_to_move) {
        cx.step(sync_step(&wanted, context));
    }
    Some(wanted)
}

fn sync_step(wanted: &[WantedSlot], context: SlotContext<'_>) -> Step {
    let SlotContext { may_drop, has_other_leader, obsolete, .. } = context;
    Step::SyncSlots(SlotSync { wanted: wanted.to_vec(), obsolete: obsolete.clone(), may_drop, has_other_leader })
}

/// Whether another member is the leader.
fn has_other_leader(cx: &Context<'_>, view: &ClusterView) -> bool {
    !cx.has_lock() && !view.is_unlocked()
}

/// A leader publishes a new slot soon and not only in the next cycle. This applies only to the first attempt to create
/// it.
fn wake_for_new(cx: &mut Context<'_>, steps: &[SlotStep]) {
    let name = |step: &SlotStep| match step {
        SlotStep::CreatePhysical(name) | SlotStep::CreateLogical { name, .. } => Some(name.clone()),
        SlotStep::Drop { .. } | SlotStep::Advance { .. } => None,
    };
    let ordered: BTreeSet<String> = steps.iter().filter_map(name).collect();
    if cx.has_lock() && !ordered.is_subset(&cx.memory.slots.ordered) {
        cx.wake_within(PUBLISH_WITHIN_MS);
    }
    cx.memory.slots.ordered = ordered;
}

/// Polls until all slots could be created or dropped: no event reports that a slot is no longer in use.
fn await_settled(cx: &mut Context<'_>, steps: &[SlotStep]) {
    let name = |step: &SlotStep| match step {
        SlotStep::Drop { name, .. } | SlotStep::CreatePhysical(name) | SlotStep::CreateLogical { name, .. } => {
            Some(name.clone())
        }
        SlotStep::Advance { .. } => None,
    };
    let names: Vec<String> = steps.iter().filter_map(name).collect();
    if names.is_empty() {
        backoff::satisfied(cx, Condition::Slots);
    } else {
        backoff::recheck(cx, Condition::Slots, &names.join(","));
    }
}

/// Warns before a promotion about logical slots that may have lost rows they need.
pub(super) fn warn_unready(cx: &mut Context<'_>) {
    let unready = &cx.instance().unready_slots;
    if unready.is_empty() {
        return;
    }
    let names: Vec<String> = unready.iter().map(|name| format!("'{name}'")).collect();
    let names = names.join(", ");
    cx.warn(format!("Logical replication slots that might be unsafe to use after promote: {{{names}}}"));
}
