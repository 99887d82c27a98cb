//! Finds the end of the WAL of a server that cannot tell it, in the background, because `pg_waldump` reads all WAL
//! since the last checkpoint.

use std::sync::Arc;

use crate::processes::process::Postmaster;
use crate::wal::waldump;
use pgherd_cluster::{ControlData, Lsn, Monitor, WalOnDisk};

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
    known.is_reading_wal = true;
    inner.stopped_wal.notify_one();
    before.unwrap_or_default()
}

/// The WAL that a standby had before its start, until it has replayed all of it. A standby accepts connections earlier,
/// and then reports less than it has confirmed to its primary. It asks for a stream only after that WAL.
///
/// `control` is read only if no probe has seen the server stopped: it was restarted quickly, or before this agent.
pub(super) async fn unreplayed_wal(
    inner: &ServerInner,
    postmaster: Postmaster,
    monitor: &Monitor,
    control: impl Future<Output = Option<ControlData>>,
) -> Option<WalOnDisk> {
    let may_replay =
        monitor.in_recovery && monitor.receive_lsn == Lsn::ZERO && inner.known.lock().has_replayed != Some(postmaster);
    if may_replay && inner.known.lock().wal_on_disk.is_none() {
        known_wal(inner, control.await.as_ref());
    }
    let mut known = inner.known.lock();
    let wal = known.wal_on_disk.as_ref().map(|(_, wal)| *wal).filter(|_| !known.is_reading_wal);
    if may_replay && wal.is_none_or(|wal| wal.end.is_some() && wal.may_exceed(monitor.replay_lsn)) {
        return Some(wal.unwrap_or_default());
    }
    known.wal_on_disk = None;
    // After the crash of a backend, the same postmaster replays again, and has forgotten what it had received.
    known.has_replayed = (monitor.receive_lsn == Lsn::ZERO).then_some(postmaster);
    None
}

/// Reads the WAL whenever the control data of the stopped server have changed. Runs until the task is dropped.
pub(super) async fn watch(inner: Arc<ServerInner>) {
    loop {
        inner.stopped_wal.notified().await;
        let Some(control) = inner.known.lock().wal_on_disk.as_ref().map(|(control, _)| control.clone()) else {
            continue;
        };
        let wal = read(&inner, &control).await;
        let mut known = inner.known.lock();
        if let Some((_, found)) = known.wal_on_disk.as_mut().filter(|(of, _)| *of == control) {
            *found = wal;
            known.is_reading_wal = false;
            inner.events.notify_one();
        }
    }
}

async fn read(inner: &ServerInner, control: &ControlData) -> WalOnDisk {
    let installation = &inner.installation;
    let shutdown = waldump::shutdown_lsns(installation, control).await.map(|(_, previous)| previous);
    let end = match shutdown {
        Some(end) => Some(end),
        None => waldump::wal_end(installation, control).await,
    };
    if end.is_none()
        && let Some((timeline, end)) = waldump::later_end(installation, control).await
        && end >= control.min_recovery
    {
        return WalOnDisk { end: Some(end), timeline: Some(timeline), returns: false };
    }
    // A standby has replayed at least this much, perhaps on a later timeline than that of its last checkpoint.
    let replayed = Some(control.min_recovery).filter(|replayed| *replayed != Lsn::ZERO && Some(*replayed) > end);
    let timeline = if replayed.is_some() { control.min_recovery_timeline } else { control.checkpoint_timeline };
    WalOnDisk { end: replayed.or(end), timeline, returns: false }
}
