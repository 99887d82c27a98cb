//! The slots that should exist on this node.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::context::Context;
use crate::departure;
use pgherd_cluster::slots::PermanentSlot;
use pgherd_cluster::{ClusterView, Lsn, Member, MemberName, Role, SlotState, WantedSlot};

/// From this version on a leader publishes the positions of all slots, older ones only their own WAL position.
const PUBLISHES_SLOTS: [u32; 3] = [4, 0, 0];

/// With less WAL, the slot for the other site is not what fills a disk.
const SPARED_BYTES: u64 = 64 << 20;

/// All slots that should exist.
pub(super) fn wanted(cx: &mut Context<'_>, view: &ClusterView) -> Vec<WantedSlot> {
    let mut slots = BTreeMap::new();
    if cx.settings().use_slots {
        member_slots(cx, view, &mut slots);
        retained(cx, view, &mut slots);
        permanent(cx, view, &mut slots);
        spare_disk(cx, &mut slots);
    }
    ignored(cx, &mut slots);
    slots.into_values().collect()
}

/// The slot for the other site on this server.
pub(super) fn site_slot<'a>(cx: &Context<'a>) -> Option<&'a SlotState> {
    let name = &cx.settings().sites.as_ref()?.other.slot;
    cx.monitor()?.slots.iter().find(|slot| slot.name == *name)
}

/// Whether the WAL for the other site is about to fill the primary's disk.
pub(super) fn must_spare_disk(cx: &Context<'_>) -> bool {
    let kept = site_slot(cx).filter(|slot| !slot.is_active).and_then(|slot| slot.restart_lsn);
    let is_much = kept.zip(cx.position()).is_some_and(|(from, end)| end.bytes_since(from) > SPARED_BYTES);
    is_much && cx.instance().is_wal_disk_low && cx.is_primary()
}

/// Gives that WAL up. The standbys move their slots with this one.
fn spare_disk(cx: &mut Context<'_>, slots: &mut BTreeMap<String, WantedSlot>) {
    let Some((record, end)) = cx.settings().sites.as_ref().zip(cx.position()) else { return };
    let other = &record.other;
    if let Some(slot) = slots.get_mut(&other.slot).filter(|_| must_spare_disk(cx)) {
        cx.memory.slots.is_site_wal_given_up = true;
        (slot.advance_to, slot.expected_active) = (Some(end), Some(false));
        cx.warn(format!(
            "The WAL for site {} is given up, because less than a tenth of its disk is free. When that site returns, its \
             members need `pgherdctl reinit`, its leader first",
            other.name
        ));
    }
}

fn is_upstream_role(cx: &Context<'_>) -> bool {
    matches!(cx.role(), Some(Role::Primary | Role::StandbyLeader))
}

fn member_slots(cx: &mut Context<'_>, view: &ClusterView, slots: &mut BTreeMap<String, WantedSlot>) {
    let me = cx.me().clone();
    let keeps_all = !cx.settings().member_slots_ttl.is_zero();
    let nofailover = cx.seen.node.tags.nofailover();
    let leader_version = view.leader_member().and_then(Member::agent_version);
    let is_old_leader = leader_version.is_some_and(|version| version.as_slice() < PUBLISHES_SLOTS.as_slice());
    let mut owners: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for member in view.members.iter().filter(|member| member.name != me) {
        let tags = member.tags();
        if tags.nostream() {
            continue;
        }
        let active = expected_active(cx, view, member);
        let wanted = if keeps_all { !nofailover || active } else { active };
        if !wanted {
            continue;
        }
        let name = member.name.slot_name();
        owners.entry(name.clone()).or_default().push(member.name.to_string());
        let published = published(view, &name);
        let own_word = tags.replicatefrom().is_some() || is_old_leader;
        let advance_to = if own_word { published.max(member.xlog_location()) } else { published };
        let slot =
            WantedSlot { name: name.clone(), advance_to, expected_active: Some(active), ..WantedSlot::default() };
        slots.insert(name, slot);
    }
    for (slot, owners) in owners.iter().filter(|(_, owners)| owners.len() > 1) {
        let members = owners.join(", ");
        cx.error(format!("Following cluster members share a replication slot name: {members} map to {slot}"));
    }
}

/// Whether this member should stream from this server now.
fn expected_active(cx: &Context<'_>, view: &ClusterView, member: &Member) -> bool {
    let from = view.cascade_source(&member.name, &member.tags());
    if is_upstream_role(cx) {
        return from.is_none_or(|source| source.name == *cx.me());
    }
    from.is_some_and(|source| source.name == *cx.me()) && !view.has_lock(&member.name)
}

fn retained(cx: &Context<'_>, view: &ClusterView, slots: &mut BTreeMap<String, WantedSlot>) {
    if cx.seen.node.tags.nofailover() {
        return;
    }
    let (own, forgotten) = (cx.me().slot_name(), departure::forgotten_slots(cx));
    let is_kept = |name: &&String| **name != own && !forgotten.contains(*name);
    for name in view.status.retain_slots.iter().flatten().filter(is_kept) {
        slots.entry(name.clone()).or_insert_with(|| WantedSlot { name: name.clone(), ..WantedSlot::default() });
    }
}

/// Whether only physical permanent slots are kept here, because logical ones cannot be copied from the primary.
fn takes_physical_only(cx: &Context<'_>, view: &ClusterView) -> bool {
    cx.in_standby_cluster() || !(cx.has_lock() || top_of_cascade(cx, view).is_some())
}

/// The topmost standby of the cascade through which this member receives its WAL; this member itself if it streams from
/// the primary. `None`: a member in between does not stream.
pub(super) fn top_of_cascade(cx: &Context<'_>, view: &ClusterView) -> Option<MemberName> {
    let (mut name, mut tags) = (cx.me().clone(), cx.seen.node.tags.clone());
    for _ in 0..=view.members.len() {
        if tags.nostream() {
            return None;
        }
        match view.cascade_source(&name, &tags).filter(|source| !view.has_lock(&source.name)) {
            Some(source) => (name, tags) = (source.name.clone(), source.tags()),
            None => return Some(name),
        }
    }
    None
}

/// Whether the entry is for the other type of cluster (`cluster_type`). Only checked where physical slots alone are
/// kept.
fn is_for_others(cx: &Context<'_>, value: &Value) -> bool {
    let wanted = value.get("cluster_type").and_then(Value::as_str);
    wanted.is_some_and(|wanted| wanted != if cx.in_standby_cluster() { "standby" } else { "primary" })
}

/// Whether a permanent slot of this name is configured, so that it needs no other reason to be kept.
pub(super) fn is_permanent(cx: &Context<'_>, name: &str) -> bool {
    cx.settings().slots.get(name).is_some_and(|value| !is_for_others(cx, value))
}

/// Whether logical permanent slots are kept on this server.
pub(super) fn has_logical(cx: &Context<'_>, view: &ClusterView) -> bool {
    cx.settings().use_slots
        && !cx.seen.node.tags.nofailover()
        && !takes_physical_only(cx, view)
        && are_logical_configured(cx)
}

/// Whether logical permanent slots are configured.
pub(super) fn are_logical_configured(cx: &Context<'_>) -> bool {
    cx.settings().slots.values().any(|value| matches!(PermanentSlot::read(value), PermanentSlot::Logical { .. }))
}

fn permanent(cx: &mut Context<'_>, view: &ClusterView, slots: &mut BTreeMap<String, WantedSlot>) {
    if cx.seen.node.tags.nofailover() {
        return;
    }
    let physical_only = takes_physical_only(cx, view);
    let cascading = cascading(view);
    let present = cx.monitor().map(|monitor| monitor.slots.as_slice()).unwrap_or_default();
    let failover: BTreeSet<&str> =
        present.iter().filter(|slot| slot.is_failover).map(|slot| slot.name.as_str()).collect();
    let mut synchronised = BTreeSet::new();
    for (name, value) in &cx.settings().slots {
        if !PermanentSlot::is_valid_name(name) {
            cx.error(format!("Invalid permanent replication slot name '{name}'"));
            cx.error("Slot name may only contain lower case letters, numbers, and the underscore chars");
            continue;
        }
        match PermanentSlot::read(value) {
            PermanentSlot::Physical if physical_only && is_for_others(cx, value) => {}
            PermanentSlot::Physical if *name == cx.me().slot_name() => {}
            PermanentSlot::Physical => {
                let slot = permanent_physical(cx, view, name, &cascading);
                slots.entry(name.clone()).or_insert(slot);
            }
            PermanentSlot::Logical { .. } if physical_only => {}
            PermanentSlot::Logical { .. } if slots.contains_key(name) => {
                let text = format!(
                    "Permanent logical replication slot {{'{name}': {value}}} is conflicting with physical replication \
                     slot for cluster member"
                );
                cx.error(text);
            }
            PermanentSlot::Logical { database, plugin } => {
                if cx.has_lock() && failover.contains(name.as_str()) {
                    synchronised.insert(name.clone());
                }
                let advance_to = published(view, name);
                let logical = Some((database, plugin));
                slots.insert(
                    name.clone(),
                    WantedSlot { name: name.clone(), logical, advance_to, ..WantedSlot::default() },
                );
            }
            PermanentSlot::Invalid => {
                cx.error(format!("Bad value for slot '{name}' in permanent_slots: {value}"));
            }
        }
    }
    let known = std::mem::replace(&mut cx.memory.slots.synchronised, synchronised.clone());
    for name in synchronised.difference(&known) {
        cx.warn(format!(
            "PostgreSQL synchronises slot '{name}' itself, because it has failover=true. Remove it from `slots`, or an \
             older copy on a standby keeps all further WAL there"
        ));
    }
}

/// The positions of the members that stream from another standby, by the names of their slots.
fn cascading(view: &ClusterView) -> BTreeMap<String, Option<Lsn>> {
    let streams_from_standby = |member: &&Member| member.tags().replicatefrom().is_some();
    // Of several members with one slot name, the first one counts.
    let members = view.members.iter().rev().filter(streams_from_standby);
    members.map(|member| (member.name.slot_name(), member.xlog_location())).collect()
}

fn permanent_physical(
    cx: &Context<'_>,
    view: &ClusterView,
    name: &str,
    cascading: &BTreeMap<String, Option<Lsn>>,
) -> WantedSlot {
    let cascading = cascading.get(name).copied();
    let advance_to = published(view, name).max(cascading.flatten());
    let expected_active = Some(cx.has_lock() && cascading.is_none());
    WantedSlot { name: name.to_owned(), advance_to, expected_active, ..WantedSlot::default() }
}

fn published(view: &ClusterView, name: &str) -> Option<Lsn> {
    view.status.slots.as_ref().and_then(|slots| slots.get(name)).copied()
}

/// Slots that match `ignore_slots` count as wanted, exactly as they are.
fn ignored(cx: &Context<'_>, slots: &mut BTreeMap<String, WantedSlot>) {
    for slot in cx.monitor().map(|monitor| monitor.slots.as_slice()).unwrap_or_default() {
        if is_ignored(cx, slot) {
            let logical = slot.database.clone().zip(slot.plugin.clone());
            let name = slot.name.clone();
            let left = WantedSlot { name: name.clone(), logical, is_ignored: true, ..WantedSlot::default() };
            slots.entry(name).or_insert(left);
        }
    }
}

pub(super) fn is_ignored(cx: &Context<'_>, slot: &SlotState) -> bool {
    if pgherd_cluster::citus::moves_a_shard(slot) && cx.is_primary() {
        return true;
    }
    cx.settings().ignore_slots.iter().filter_map(Value::as_object).any(|matcher| {
        let field = |key: &str, value: Option<&str>| {
            matcher.get(key).is_none_or(|wanted| wanted.as_str().is_some_and(|wanted| value == Some(wanted)))
        };
        let kind = if slot.is_logical() { "logical" } else { "physical" };
        field("name", Some(&slot.name))
            && field("database", slot.database.as_deref())
            && field("plugin", slot.plugin.as_deref())
            && field("type", Some(kind))
    })
}
