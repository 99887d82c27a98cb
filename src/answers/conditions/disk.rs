//! Whether the disks have room, and which replication slots fill them.

use serde_json::Value;

use super::clients::{CLIENTS_FAIL, SOME_CLIENTS_FAIL};
use super::facts::{Facts, some};
use super::found::Found;
use super::kind::{Kind, kinds};
use super::leader::LEADER_REFUSES_CONNECTIONS;
use super::repairs::repairs;
use super::replication::{REPLICA_BEHIND, REPLICA_REFUSES_CONNECTIONS};
use crate::answers::all_of;
use crate::view::{Mode, Runbook, Step, Survey, Topic, bytes, span, sql_text};
use pgherd_api::server_health::{ServerHealth, WalSlot};
use pgherd_cluster::MemberName;

/// PostgreSQL keeps this much WAL for itself, by the default of `max_wal_size`.
const USUAL_WAL_BYTES: u64 = 1 << 30;
/// Less free space than this is a warning: 16 segments of WAL.
const LEAST_FREE_BYTES: u64 = 256 << 20;
/// If a slot fills the disk within this time, that is critical, in seconds.
const CRITICAL_SECONDS: u64 = 24 * 3_600;

kinds! {
    /// The server of the leader runs, but its disk is full.
    LEADER_DISK_FULL = Kind::outage("leader")
        .see(Runbook::DiskFull)
        .holds_up(Topic::Leader)
        .explains_own(&[LEADER_REFUSES_CONNECTIONS, CLIENTS_FAIL, SOME_CLIENTS_FAIL]);
    /// The server of a replica runs, but its disk is full.
    REPLICA_DISK_FULL = Kind::fault("replication")
        .see(Runbook::DiskFull)
        .holds_up(Topic::Replication)
        .explains_own(&[REPLICA_REFUSES_CONNECTIONS, REPLICA_BEHIND]);
    /// Less than 256 MB are free for the WAL of a member.
    DISK_LOW = Kind::notice("disk");
    /// A replication slot keeps more than 1 GB of WAL. It is critical if that fills the disk within a day.
    SLOT_KEEPS_WAL = Kind::risk("wal").metric(true).explains_own(&[LEADER_DISK_FULL, REPLICA_DISK_FULL, DISK_LOW]);
    /// A permanent physical slot has no client.
    SLOT_WITHOUT_CLIENT = Kind::risk("slots");
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    // The conditions of a server that does not work quote this error.
    for (part, row) in facts.members().filter(|(_, row)| row.serves() && !row.is_read_only && row.full_disk().is_some())
    {
        let condition = match row.role.is_leader() {
            true => found.raise(LEADER_DISK_FULL, format!("{} leads, but writes fail", row.name)),
            false => found.raise(REPLICA_DISK_FULL, format!("{} will stop replicating", row.name)),
        };
        condition.on(&row.name).because(row.full_disk()).steps(repairs(facts, part, row, row.full_disk()));
    }
    let least = facts.healths().filter_map(|(name, health)| Some((health.free_bytes?, name))).min();
    if let Some((free, name)) = least {
        let reading = found.state("disk", format!("at least {} are free for the WAL of each member", bytes(free)));
        reading.value(free as f64).limit(LEAST_FREE_BYTES as f64);
        if free < LEAST_FREE_BYTES {
            let text = format!("only {} are free for the WAL of {name}; without space, PostgreSQL stops", bytes(free));
            found.raise(DISK_LOW, text).on(name).say(format!("free space on {name}"));
        }
    }
    if facts.healths().next().is_some() {
        kept_wal(facts, found);
    }
    if let Some((leader, idle)) = facts.survey.and_then(|survey| idle_slots(facts, survey)) {
        let text = format!("permanent slots of {leader} have no client: {}", all_of(&idle));
        let condition = found.raise(SLOT_WITHOUT_CLIENT, text);
        condition.say("start its client, which needs a new copy if the slot has lost its WAL");
        condition.next(removal(facts, leader, idle[0]));
    }
}

/// Looks at the slot that keeps the most WAL. One that will soon fill its disk goes first.
fn kept_wal(facts: &Facts<'_>, found: &mut Found) {
    let slots = facts.healths().flat_map(|(name, health)| health.slots.iter().map(move |slot| (name, health, slot)));
    let Some((name, health, slot)) = slots.max_by_key(|(_, health, slot)| (is_urgent(health, slot), slot.kept_bytes))
    else {
        found.setup("wal", "no replication slot keeps WAL");
        return;
    };
    let kept = slot.kept_bytes;
    let reading = found.setup("wal", format!("replication slots keep up to {} of WAL", bytes(kept)));
    reading.value(kept as f64).limit(USUAL_WAL_BYTES as f64);
    if kept < USUAL_WAL_BYTES {
        return;
    }
    let client = if slot.is_active { "" } else { ", which has no client," };
    let left = seconds_until_full(health, slot).map(|left| span(i64::try_from(left).unwrap_or(i64::MAX)));
    let mut text = format!("slot {} of {name}{client} keeps {} of WAL", slot.name, bytes(kept));
    text.extend(health.free_bytes.map(|free| format!("; {} are free", bytes(free))));
    text.extend(left.map(|left| format!(", enough for about {left}")));
    let condition = found.raise(SLOT_KEEPS_WAL, text).on(name).critical_if(is_urgent(health, slot));
    match slot.is_active {
        true => condition.say("see why its client reads slowly; max_slot_wal_keep_size limits what all slots keep"),
        false => condition.say("start its client").next(removal(facts, name, &slot.name)),
    };
}

/// Removes a slot at its origin. The agent would create one again that the settings or a member ask for.
fn removal(facts: &Facts<'_>, member: &str, slot: &str) -> Step {
    let (target, part) = (facts.at(member), facts.view.part_of(member));
    let site = facts.survey.and_then(|survey| survey.settings.sites.as_ref());
    let missing = part.and_then(|part| part.expected().find(|name| MemberName::from(*name).slot_name() == slot));
    let step = if let Some(record) = site.filter(|record| record.other.slot == slot) {
        target.ctl("forget", &["--site", &record.other.name])
    } else if part.is_some_and(|part| part.config.get("slots").is_some_and(|slots| slots.get(slot).is_some())) {
        target.set(&format!("slots.{slot}="))
    } else if let Some(name) = missing {
        target.ctl("forget", &[name])
    } else {
        target.sql_on(member, &[&format!("SELECT pg_catalog.pg_drop_replication_slot({})", sql_text(slot))])
    };
    step.lead("if it will not return")
}

/// The leader with its permanent physical slots that are inactive. The agent replaces a slot that has lost its WAL by
/// a new one, which its client cannot use: afterwards, only the missing client shows the loss.
fn idle_slots<'a>(facts: &Facts<'a>, survey: &'a Survey) -> Option<(&'a str, Vec<&'a str>)> {
    let leader = facts.leader().filter(|_| survey.settings.use_slots)?;
    let slots = &facts.health(leader)?.slots;
    let cluster_type = if Mode::of(survey.view.config_document()).is_standby_cluster { "standby" } else { "primary" };
    let is_idle = |(name, entry): &(&String, &Value)| {
        let is_physical = entry["type"] != "logical" && entry["plugin"].is_null();
        let is_kept_here = entry["cluster_type"].as_str().is_none_or(|wanted| wanted == cluster_type);
        // Other conditions report the members.
        let is_of_member = survey.view.members.iter().any(|member| member.name.slot_name() == **name);
        let is_read = slots.iter().any(|slot| slot.name == **name && slot.is_active);
        is_physical && is_kept_here && !is_of_member && !is_read
    };
    Some((leader, some(survey.settings.slots.iter().filter(is_idle).map(|(name, _)| name.as_str()))?))
}

/// How long the free space lasts, if WAL is written as fast as since the slot's oldest WAL.
fn seconds_until_full(health: &ServerHealth, slot: &WalSlot) -> Option<u64> {
    let seconds = slot.kept_seconds.filter(|seconds| *seconds > 0)?;
    health.free_bytes?.saturating_mul(seconds).checked_div(slot.kept_bytes)
}

/// Whether the slot keeps more WAL than usual and will soon fill the disk.
fn is_urgent(health: &ServerHealth, slot: &WalSlot) -> bool {
    slot.kept_bytes >= USUAL_WAL_BYTES && seconds_until_full(health, slot).is_some_and(|left| left < CRITICAL_SECONDS)
}
