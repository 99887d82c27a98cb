//! Finds the end of the WAL of a server that cannot tell it, in the background, because `pg_waldump` reads all WAL
//! since the last checkpoint.

use std::sync::Arc;

use crate::client::query::StartupProcess;
use crate::wal::waldump;
use pgherd_cluster::{ControlData, InstanceState, Lsn, WalOnDisk};

use super::ServerInner;

/// What is known about the WAL of a server that accepts no connections. `control`: its control data, if it is stopped.
/// The agent is notified when the end of the WAL is known.
pub(super) fn known_wal(inner: &ServerInner, control: Option<&ControlData>) -> WalOnDisk {
    let mut known = inner.known.lock();
    let found = known.wal_on_disk.as_ref();
    let Some(control) = control else {
        // A server that starts only adds to the WAL that it had.
        return found.map(|(_, wal)| *wal).unwrap_or_default();
    };
    if let Some((_, wal)) = found.filter(|(of, _)| of == control) {
        return *wal;
    }
    // Crash recovery changes the control data, but removes no WAL.
    let before = found.filter(|(of, _)| of.checkpoint_timeline == control.checkpoint_timeline).map(|(_, wal)| *wal);
    known.wal_on_disk = Some((control.clone(), before.unwrap_or_default()));
    (known.is_wal_end_found, known.replay) = (false, None);
    inner.stopped_wal.notify_one();
    before.unwrap_or_default()
}

/// The WAL that a standby had before its start, until it is seen to have replayed all of it. A standby accepts
/// connections earlier, and then reports less than it has confirmed to its primary. It asks for a stream only after
/// that WAL.
///
/// `control` is read only if no probe has seen the server stopped: it was restarted quickly, or before this agent, or a
/// backend has crashed.
pub(super) async fn unreplayed_wal(
    inner: &ServerInner,
    replayed: Lsn,
    startup: Option<StartupProcess>,
    control: impl Future<Output = Option<ControlData>>,
) -> Option<WalOnDisk> {
    let Some(startup) = startup else {
        let mut known = inner.known.lock();
        (known.wal_on_disk, known.replay) = (None, None);
        return None;
    };
    let before = inner.known.lock().replay;
    if before.is_some_and(|(it, _)| it.pid != startup.pid) {
        // The earlier process may have streamed more WAL since that probe.
        inner.known.lock().wal_on_disk = None;
    }
    let is_done = startup.awaits_wal || before.is_some_and(|(it, is_done)| is_done && it.pid == startup.pid);
    if !is_done && inner.known.lock().wal_on_disk.is_none() {
        known_wal(inner, control.await.as_ref());
    }
    let mut known = inner.known.lock();
    let wal = known.wal_on_disk.as_ref().filter(|_| known.is_wal_end_found).map(|(_, wal)| *wal).unwrap_or_default();
    let is_done = is_done || !wal.may_exceed(replayed);
    known.replay = Some((startup, is_done));
    known.wal_on_disk.take_if(|_| is_done);
    (!is_done).then_some(wal)
}

/// Reports the WAL that a standby still replays as received, if its end is known: PostgreSQL has only forgotten that.
/// A position counts on the timeline that is being replayed, so WAL of a later one stays apart.
pub(super) fn count_as_received(found: &mut InstanceState) {
    if let (Some(monitor), Some(WalOnDisk { end: Some(end), timeline, .. })) = (&mut found.monitor, found.wal_on_disk)
        && timeline == monitor.timeline
    {
        (monitor.receive_lsn, found.wal_on_disk) = (end, None);
    }
}

/// Reads the WAL whenever the control data of the stopped server have changed. Runs until the task is dropped.
pub(super) async fn watch(inner: Arc<ServerInner>) {
    loop {
        inner.stopped_wal.notified().await;
        let Some(control) = inner.known.lock().wal_on_disk.as_ref().map(|(control, _)| control.clone()) else {
            continue;
        };
        let read = read(&inner, &control).await;
        let mut known = inner.known.lock();
        if let Some((_, found)) = known.wal_on_disk.as_mut().filter(|(of, _)| *of == control) {
            *found = read.unwrap_or_else(|| at_least(&control, None));
            known.is_wal_end_found = read.is_some();
            inner.events.notify_one();
        }
    }
}

/// `None`: `pg_waldump` has failed, or has not found the last checkpoint.
async fn read(inner: &ServerInner, control: &ControlData) -> Option<WalOnDisk> {
    let installation = &inner.installation;
    let shutdown = waldump::shutdown_lsns(installation, control).await.map(|(_, previous)| previous);
    let end = match shutdown {
        Some(end) => Some(end),
        None => waldump::wal_end(installation, control).await,
    };
    if end.is_some() {
        return Some(at_least(control, end));
    }
    let later = waldump::later_end(installation, control).await;
    let (timeline, end) = later.filter(|(_, end)| *end >= control.min_recovery)?;
    Some(WalOnDisk { end: Some(end), timeline: Some(timeline), returns: false })
}

/// The later one of `end` and of what a standby has replayed for certain, perhaps on a later timeline than that of its
/// last checkpoint.
fn at_least(control: &ControlData, end: Option<Lsn>) -> WalOnDisk {
    let replayed = Some(control.min_recovery).filter(|replayed| *replayed != Lsn::ZERO && Some(*replayed) > end);
    let timeline = if replayed.is_some() { control.min_recovery_timeline } else { control.checkpoint_timeline };
    WalOnDisk { end: replayed.or(end), timeline, returns: false }
}
