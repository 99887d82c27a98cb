//! What the leader publishes about its slots.

use std::collections::BTreeMap;

use crate::context::Context;
use crate::departure;
use crate::observation::Observation;
use crate::timeline_claim;
use pgherd_cluster::{ClusterView, Lsn, Status, as_ms};

/// The status to publish after a renewal, if it differs from the one in the DCS.
pub(crate) fn status(cx: &mut Context<'_>) -> Option<Status> {
    let view = cx.view()?;
    let position = cx.position().filter(|position| *position != Lsn::ZERO)?;
    let slots = positions(cx.seen)?;
    let keeps = !cx.settings().member_slots_ttl.is_zero();
    let retain = if keeps { retain(cx, view, &slots) } else { None };
    let current_site = cx.seen.node.site.clone().or_else(|| view.status.current_site.clone());
    let timeline = timeline_claim::highest(cx, view);
    let status = Status { optime: Some(position), slots: Some(slots), retain_slots: retain, current_site, timeline };
    (status != view.status).then_some(status)
}

/// The positions of a primary's slots, so that other members can advance theirs, and its own WAL position under the
/// name of its own slot.
pub fn positions(seen: &Observation) -> Option<BTreeMap<String, Lsn>> {
    let monitor = seen.instance.monitor.as_ref()?;
    let keeps = !seen.settings.member_slots_ttl.is_zero();
    let configured = &seen.settings.slots;
    let mut slots: BTreeMap<String, Lsn> = monitor
        .slots
        .iter()
        .filter(|slot| keeps || configured.contains_key(&slot.name))
        // PostgreSQL copies slots with `failover = true` itself.
        .filter(|slot| !slot.is_logical() || slot.is_managed_logical())
        .filter_map(|slot| Some((slot.name.clone(), slot.position()?)))
        .collect();
    slots.insert(seen.node.name.slot_name(), monitor.position());
    Some(slots)
}

/// The slots of members that were seen within `member_slots_ttl`, including this member's own.
fn retain(cx: &mut Context<'_>, view: &ClusterView, present: &BTreeMap<String, Lsn>) -> Option<Vec<String>> {
    let now = cx.now();
    let ttl_ms = as_ms(cx.settings().member_slots_ttl);
    if cx.memory.slots.last_seen_ms.is_empty() {
        for name in view.status.retain_slots.iter().flatten() {
            cx.memory.slots.last_seen_ms.insert(name.clone(), now);
        }
    }
    for name in departure::forgotten_slots(cx) {
        cx.memory.slots.last_seen_ms.remove(&name);
    }
    let own = cx.me().slot_name();
    let members = view.members.iter().filter(|member| !member.tags().nostream()).map(|member| member.name.slot_name());
    for name in members.chain([own]) {
        if present.contains_key(&name) && !super::wanted::is_permanent(cx, &name) {
            cx.memory.slots.last_seen_ms.insert(name, now);
        }
    }
    let expired: Vec<String> = cx
        .memory
        .slots
        .last_seen_ms
        .iter()
        .filter(|(_, seen)| now.saturating_sub(**seen) > ttl_ms)
        .map(|(name, _)| name.clone())
        .collect();
    for name in expired {
        cx.memory.slots.last_seen_ms.remove(&name);
        let seconds = ttl_ms / 1000;
        cx.info(format!("Replication slot '{name}' for absent cluster member is expired after {seconds} sec."));
    }
    let names: Vec<String> = cx.memory.slots.last_seen_ms.keys().cloned().collect();
    (!names.is_empty()).then_some(names)
}
