//! The member value: what this member publishes about itself, in the order in which it is written.

use serde_json::{Map, Value, json};

use pgherd_cluster::backup::BACKUP_SERVER;
use pgherd_cluster::leader_change::LEADERSHIP_END;
use pgherd_cluster::member::PGHERD_VERSION;
use pgherd_cluster::wal_on_disk::WAL_ON_DISK;
use pgherd_cluster::{Archiving, Lsn, MemberName, MemberReport, Monitor, PostgresState, Role};
use pgherd_cluster::{COMPATIBLE_VERSION, VERSION};

use super::decision::Task;
use super::memory::Memory;
use super::observation::Observation;
use super::returning::wal_on_disk;
use super::{sync, timeline_owner};

/// The value for `members/NAME`. The WAL part is omitted while a long task other than a promotion runs, and when the
/// server did not respond.
pub(super) fn member_value(seen: &Observation, memory: &Memory) -> Map<String, Value> {
    let node = &seen.node;
    let state = seen.instance.published_state(seen.settings.pause).unwrap_or(PostgresState::Stopped);
    let role = memory.role.unwrap_or(Role::Uninitialized);
    let mut value = Map::new();
    let mut put = |key: &str, entry: Value| {
        value.insert(key.to_owned(), entry);
    };
    put("conn_url", json!(node.conn_url));
    put("api_url", json!(node.api_url));
    put("state", json!(state.as_str()));
    put("role", json!(role.as_str()));
    put("version", json!(COMPATIBLE_VERSION));
    if let Some(site) = &node.site {
        put("site", json!(site));
    }
    put(PGHERD_VERSION, json!(VERSION));
    if let Some(url) = &node.proxy_url {
        put("proxy_url", json!(url));
    }
    if seen.leads() && !memory.promotion.is_checkpoint_done {
        put("checkpoint_after_promote", json!(false));
    }
    let mut tags = node.tags.published();
    if memory.sync.nosync_since_ms.is_some() {
        // This standby is about to stop: commits must no longer wait for it.
        tags.0.insert("nosync".into(), json!(true));
        tags.0.insert("sync_priority".into(), json!(0));
    }
    if !tags.is_empty() {
        put("tags", Value::Object(tags.0));
    }
    if !seen.instance.pending_restart.is_empty() {
        put("pending_restart", json!(true));
        put("pending_restart_reason", json!(seen.instance.pending_restart));
    }
    wal_part(seen, memory, state, &mut put);
    if let Some(end) = &memory.leader_change.end {
        put(LEADERSHIP_END, json!(end));
    }
    for (key, entry) in report(seen, memory).fields() {
        put(&key, entry);
    }
    if let Some(server) = &node.backup_server {
        put(BACKUP_SERVER, json!(server));
    }
    if let Some(restart) = &memory.restart.scheduled {
        let mut published = restart.published.clone();
        published.insert("postmaster_start_time".into(), json!(restart.postmaster_start_time));
        put("scheduled_restart", Value::Object(published));
    }
    if seen.settings.pause {
        put("pause", json!(true));
    }
    value
}

fn report(seen: &Observation, memory: &Memory) -> MemberReport {
    let awaits_upstream = seen.instance.monitor.as_ref().is_some_and(Monitor::awaits_upstream);
    let last_primary = memory.leader_health.last_primary.as_ref();
    let is_sync_standby = seen.settings.is_synchronous() && seen.instance.is_primary() != Some(true);
    let slots = seen.instance.monitor.iter().filter(|monitor| monitor.in_recovery).flat_map(|monitor| &monitor.slots);
    MemberReport {
        knows_sites: seen.settings.sites.is_some(),
        machine: seen.node.machine.clone(),
        is_leaving: memory.leaving_since_ms.is_some(),
        is_api_open: seen.node.is_api_open,
        connecting_since: memory.stream.connecting_since.filter(|_| awaits_upstream),
        namesakes: memory.sync.namesakes.keys().cloned().collect(),
        is_warming: sync::awaits_own_names(seen, memory),
        uses_slot: memory.stream.uses_own_slot && is_sync_standby,
        synced_slots: Some(slots.filter(|slot| slot.is_synced && !slot.is_lost()).count()).filter(|count| *count > 0),
        timeline_creator: timeline_owner::unrecorded(seen, memory),
        after_crash: last_primary.filter(|_| seen.instance.is_primary() == Some(true)).map(|it| it.after_crash.clone()),
        streams_from: unexpected_upstream(seen).map(ToString::to_string),
        // Only the leader publishes the backups, because it creates them.
        backup: seen.backup.clone().filter(|_| seen.leads()),
        archiving: seen.instance.archiving.map(Archiving::published),
        upgrading_to: seen.task.as_ref().and_then(|running| running.task.upgrade_to()),
        ..MemberReport::of_server(&seen.instance)
    }
}

/// The member from which this standby streams, if neither its tag `replicatefrom` nor the leader key names it.
fn unexpected_upstream(seen: &Observation) -> Option<&MemberName> {
    let monitor = seen.instance.monitor.as_ref().filter(|monitor| monitor.is_streaming())?;
    let sender = monitor.receiver.as_ref()?.sender.as_ref()?;
    let view = seen.view()?;
    let expected = seen.node.tags.replicatefrom().or(view.leader_name().map(MemberName::as_str))?;
    let upstream = view.members.iter().find(|member| member.address().as_ref() == Some(sender))?;
    // The leader of a standby cluster streams from another cluster.
    (upstream.name != expected && !view.has_lock(&seen.node.name)).then_some(&upstream.name)
}

fn wal_part(seen: &Observation, memory: &Memory, state: PostgresState, put: &mut impl FnMut(&str, Value)) {
    if let Some(wal) = wal_on_disk(seen, memory).filter(|wal| wal.end.is_some()) {
        put(WAL_ON_DISK, json!(wal));
    }
    let busy = seen.task.as_ref().is_some_and(|task| !matches!(task.task, Task::Promote { .. }));
    let live = matches!(state, PostgresState::Running | PostgresState::Restarting | PostgresState::Starting);
    let Some(monitor) = seen.instance.monitor.as_ref().filter(|_| live && !busy) else { return };
    put("xlog_location", json!(monitor.position()));
    if monitor.in_recovery {
        for (key, lsn) in [("replay_lsn", monitor.replay_lsn), ("receive_lsn", monitor.receive_lsn)] {
            if lsn != Lsn::ZERO {
                put(key, json!(lsn));
            }
        }
        if let Some(replication_state) = monitor.replication_state() {
            put("replication_state", json!(replication_state));
        }
    }
    if let Some(timeline) = monitor.timeline {
        put("timeline", json!(timeline));
    }
}
