//! Slots that the agent has not asked for. Somebody else may use them, so they are announced once, and dropped only
//! when nobody has used them for a while.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::context::Context;
use crate::departure;
use pgherd_cluster::slots::SlotUse;
use pgherd_cluster::{ClusterView, SlotState, WantedSlot, as_ms};
use pgherd_config::backup::shell_quote;

/// The time of grace if `member_slots_ttl` is 0: that setting's default.
const DEFAULT_GRACE_MS: u64 = 1_800_000;

/// From this version on, a logical slot can be read on a standby.
const DECODES_ON_STANDBY: u32 = 160_000;

/// While nobody can use the slots, or the agent drops none, their time of grace does not pass.
pub(super) fn suspend(cx: &mut Context<'_>) {
    cx.memory.slots.uses.values_mut().for_each(|slot| slot.idle_since_ms = None);
}

/// Returns the slots that are not wanted and may be dropped now. Lets an unused slot of a standby cluster move on.
pub(super) fn review(
    cx: &mut Context<'_>,
    view: &ClusterView,
    present: &[SlotState],
    wanted: &mut [WantedSlot],
) -> BTreeSet<String> {
    let mut members: BTreeSet<String> = view.members.iter().map(|member| member.name.slot_name()).collect();
    members.extend(departure::forgotten_slots(cx).into_iter().chain([cx.me().slot_name()]));
    members.extend(view.status.retain_slots.iter().flatten().cloned());
    warn_of_vanished(cx, present, &members);
    if cx.is_paused() {
        suspend(cx);
        return BTreeSet::new();
    }
    let mut wanted: BTreeMap<String, &mut WantedSlot> = wanted.iter_mut().map(|it| (it.name.clone(), it)).collect();
    let (mut uses, ours) = (std::mem::take(&mut cx.memory.slots.uses), std::mem::take(&mut cx.memory.slots.ours));
    let mut obsolete = BTreeSet::new();
    // PostgreSQL manages slots with `failover = true`.
    for slot in present.iter().filter(|slot| !slot.is_logical() || slot.is_managed_logical()) {
        let (name, before) = (&slot.name, uses.remove(&slot.name));
        let is_configured = cx.settings().slots.contains_key(name);
        if let Some(wanted) = wanted.get_mut(name) {
            if !wanted.is_ignored {
                cx.memory.slots.ours.insert(name.clone(), is_configured);
                review_wanted(cx, slot, wanted, before, members.contains(name));
            }
            continue;
        }
        let was_permanent = ours.get(name).copied();
        // The entry is for other members, or for another type of cluster.
        let is_for_others = is_configured && !cx.is_primary() && !slot.is_active;
        if !slot.is_logical() && (members.contains(name) || was_permanent == Some(false)) {
            cx.memory.slots.ours.insert(name.clone(), false);
        } else if was_permanent == Some(true) && !is_configured && !slot.is_active {
            cx.warn(format!("Replication slot '{name}' is dropped, because it is no longer in `slots`"));
        } else if !is_for_others && !review_unknown(cx, view, slot, before) {
            continue;
        }
        obsolete.insert(name.clone());
    }
    obsolete
}

/// A rewind, a new clone, a restore and an upgrade all lose the slots of a server.
fn warn_of_vanished(cx: &mut Context<'_>, present: &[SlotState], members: &BTreeSet<String>) {
    let is_consumers = |slot: &&SlotState| !members.contains(&slot.name) && !slot.is_synced && !slot.is_failover;
    let now = present.iter().filter(is_consumers).map(|slot| slot.name.clone()).collect();
    let started = &cx.instance().postmaster_start_time;
    let (before, started_before) = std::mem::replace(&mut cx.memory.slots.consumers, (now, started.clone()));
    if started_before == *started {
        return;
    }
    // A standby has only a copy of a permanent slot, and makes it again.
    let is_elsewhere = |name: &String| !cx.is_primary() && cx.settings().slots.contains_key(name);
    let is_gone = |name: &String| present.iter().all(|slot| slot.name != *name) && !is_elsewhere(name);
    for name in before.into_iter().filter(is_gone).collect::<Vec<_>>() {
        cx.warn(format!(
            "Replication slot '{name}' is gone since PostgreSQL was started again: a rewind, a new clone, a restore \
             and an upgrade keep no slots. A consumer that still needs it misses changes"
        ));
    }
}

fn grace_ms(cx: &Context<'_>) -> u64 {
    Some(as_ms(cx.settings().member_slots_ttl)).filter(|ms| *ms > 0).unwrap_or(DEFAULT_GRACE_MS)
}

/// What has become of a watched slot.
struct Watched {
    is_new: bool,
    /// Nobody has used it for the time of grace.
    is_idle: bool,
    /// That is so for the first time.
    is_news: bool,
}

/// A slot is in use while a client streams from it, and when its position moves: a client may poll it with SQL.
fn watch(cx: &mut Context<'_>, slot: &SlotState, before: Option<SlotUse>) -> Watched {
    let before = before.filter(|before| (&before.database, &before.plugin) == (&slot.database, &slot.plugin));
    let unmoved = before.as_ref().filter(|before| before.position == slot.position());
    let idle_since_ms = (!slot.is_active).then(|| unmoved.and_then(|before| before.idle_since_ms).unwrap_or(cx.now()));
    let is_idle = idle_since_ms.is_some_and(|since| cx.now().saturating_sub(since) >= grace_ms(cx));
    let was_idle = before.as_ref().is_some_and(|before| before.was_idle);
    let now = SlotUse {
        database: slot.database.clone(),
        plugin: slot.plugin.clone(),
        position: slot.position(),
        idle_since_ms,
        was_idle: was_idle || is_idle,
    };
    cx.memory.slots.uses.insert(slot.name.clone(), now);
    Watched { is_new: before.is_none(), is_idle, is_news: is_idle && !was_idle }
}

/// Whether a slot of somebody else is dropped now.
fn review_unknown(cx: &mut Context<'_>, view: &ClusterView, slot: &SlotState, before: Option<SlotUse>) -> bool {
    let (name, seconds, watched) = (&slot.name, grace_ms(cx) / 1000, watch(cx, slot, before));
    if slot.is_initial_copy() {
        if watched.is_news {
            let query = format!("\"SELECT pg_catalog.pg_drop_replication_slot('{name}')\"");
            let (scope, me) = (shell_quote(&cx.seen.node.scope), shell_quote(cx.me()));
            cx.warn(format!(
                "Replication slot '{name}' of a subscription's initial copy keeps WAL, and nobody has used it for \
                 {seconds} s. The agent never drops it. If the copy is over: `pgherdctl psql {scope} -m {me} -- -c {query}`"
            ));
        }
        return false;
    }
    let follows = !cx.is_primary() && !cx.has_lock() && !view.is_unlocked();
    let is_unreadable = follows && cx.instance().server_version.is_some_and(|version| version < DECODES_ON_STANDBY);
    let why = match slot {
        _ if slot.is_active => None,
        _ if slot.is_lost() => Some("PostgreSQL has invalidated it".to_owned()),
        // Nothing protects the catalog rows that it would need after another switchover.
        _ if slot.is_logical() && is_unreadable => Some("this server is a standby now".to_owned()),
        _ => watched.is_idle.then(|| format!("nobody has used it for {seconds} s")),
    };
    match &why {
        Some(why) => cx.warn(format!(
            "Replication slot '{name}' is dropped, because it is neither in `slots` nor in `ignore_slots`, and {why}. \
             A consumer that still needs it misses changes"
        )),
        None if watched.is_new => {
            let advice = how_to_keep(cx, slot);
            cx.warn(format!(
                "Replication slot '{name}' is neither in `slots` nor in `ignore_slots`, and will be dropped when \
                 nobody has used it for {seconds} s. {advice}"
            ));
        }
        None => {}
    }
    why.is_some()
}

fn edit_config(cx: &Context<'_>, setting: &str) -> String {
    format!("`pgherdctl edit-config {} --yes -s {}`", shell_quote(&cx.seen.node.scope), shell_quote(setting))
}

fn how_to_keep(cx: &Context<'_>, slot: &SlotState) -> String {
    // The command replaces the whole list.
    let ignored = cx.settings().ignore_slots.iter().cloned().chain([json!({"name": slot.name})]);
    let here = edit_config(cx, &format!("ignore_slots={}", ignored.collect::<Value>()));
    // Permanent slots follow those of the primary.
    if !cx.settings().use_slots || !cx.is_primary() {
        return format!("To keep it: {here}");
    }
    let entry = match (&slot.database, &slot.plugin) {
        (Some(database), Some(plugin)) => json!({"type": "logical", "database": database, "plugin": plugin}),
        _ => json!({"type": "physical"}),
    };
    let everywhere = edit_config(cx, &format!("slots.{}={entry}", slot.name));
    format!("To keep it, also after a failover: {everywhere}. On this server only: {here}")
}

/// Tells of a slot that cannot be replaced, and of a standby cluster's permanent slot that may be meant for the primary
/// cluster: both often have the same configuration.
fn review_wanted(
    cx: &mut Context<'_>,
    slot: &SlotState,
    wanted: &mut WantedSlot,
    before: Option<SlotUse>,
    is_members: bool,
) {
    let name = &slot.name;
    if slot.database.clone().zip(slot.plugin.clone()) != wanted.logical {
        if slot.is_active && watch(cx, slot, before).is_new {
            cx.warn(format!(
                "Replication slot '{name}' is in use, but a member or an entry of `slots` needs another kind of slot \
                 with this name. It is replaced as soon as its consumer disconnects"
            ));
        }
        return;
    }
    let Some(standby) = cx.settings().standby_cluster.as_ref().filter(|_| cx.has_lock() && !is_members) else { return };
    if cx.settings().slots.get(name).is_none_or(|entry| entry.get("cluster_type").is_some()) {
        return;
    }
    let watched = watch(cx, slot, before);
    // This cluster streams from the slot of this name on the remote primary.
    let is_own = standby.primary_slot_name.as_ref() == Some(name);
    if watched.is_idle && is_own {
        (wanted.expected_active, wanted.advance_to) = (Some(false), cx.monitor().map(|monitor| monitor.replay_lsn));
    }
    if watched.is_news {
        let effect = if is_own { "so it is moved forward" } else { "and it keeps all WAL" };
        let (seconds, command) = (grace_ms(cx) / 1000, edit_config(cx, &format!("slots.{name}.cluster_type=primary")));
        cx.warn(format!(
            "Nobody has used the permanent slot '{name}' of this standby cluster for {seconds} s, {effect}. If only a \
             primary cluster needs it: {command}"
        ));
    }
}
