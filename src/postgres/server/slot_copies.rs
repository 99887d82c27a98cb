//! Logical slots of a standby: copies them from the leader, which needs a restart, and maintains the copies in the
//! background.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::client::query;
use crate::slots::copy::{self, PrimarySlot};
use crate::{PgError, Recovery, StartOutcome, StartPlan};
use pgherd_cluster::{Lsn, Role, SlotCopyUpdate, Upstream, WantedSlot};
use pgherd_io::spawn;

use super::{QUERY_LIMIT, ServerInner, blocking, settings, start};

pub(super) fn update(inner: &Arc<ServerInner>, update: &SlotCopyUpdate) {
    let (here, update) = (Arc::clone(inner), update.clone());
    let round = || {
        AbortOnDropHandle::new(spawn::task(async move {
            if here.slot_maintenance.run_round(&here.installation, &update).await {
                here.events.notify_one();
            }
        }))
    };
    inner.slot_maintenance.start_round(round);
}

pub(super) async fn copy(
    inner: &Arc<ServerInner>,
    leader: &Upstream,
    wanted: &[WantedSlot],
    cancel: &CancellationToken,
) -> Result<Option<StartOutcome>, PgError> {
    let originals = originals(inner, leader, wanted).await?;
    if originals.is_empty() {
        return Ok(None);
    }
    let (directory, copied) = (inner.installation.data_dir().join("pg_replslot"), originals.clone());
    let directory = blocking(move || {
        // Do not stop the server if the slots cannot be written.
        std::fs::metadata(&directory)
            .map_err(|source| PgError::Io { path: directory.display().to_string(), source })
            .map(|_| directory)
    })
    .await?;
    let plan = StartPlan { recovery: Recovery::Keep, role: Role::Replica, timeout: None };
    let between = async move {
        match blocking(move || copy::write(&directory, &copied)).await {
            Ok(()) => {
                for PrimarySlot { name, .. } in &originals {
                    tracing::info!("Copied logical slot '{name}' from the primary");
                }
            }
            // The server must start again even if this fails.
            Err(error) => tracing::error!(%error, "Failed to copy logical slots from the primary"),
        }
    };
    start::restart_after(inner, &plan, cancel, between).await.map(Some)
}

/// The slots that can be copied now.
async fn originals(inner: &ServerInner, leader: &Upstream, wanted: &[WantedSlot]) -> Result<Vec<PrimarySlot>, PgError> {
    let here = inner.run_query(QUERY_LIMIT, |client| Box::pin(query::slots(client))).await?;
    let names: Vec<String> = wanted.iter().map(|slot| slot.name.clone()).collect();
    let fetched = async {
        let primary = inner.installation.connect(&inner.installation.rewind_params(leader)).await?;
        copy::fetch(&primary, here.version, &names).await
    };
    let fetched = fetched.await.map_err(|error| {
        let leader = leader.member.as_ref().map_or("primary", |name| name.as_str());
        PgError::Query(format!("Failed to copy logical slots from the {leader} via postgresql connection: {error}"))
    })?;
    let oldest = oldest_wal(inner).await;
    let before = std::mem::take(&mut inner.known.lock().uncopied_slots);
    for slot in &fetched {
        let Some(why) = copy::obstacle(slot, wanted, oldest) else { continue };
        if !before.contains(&slot.name) {
            tracing::warn!("Will not copy the logical slot \"{}\": {why}", slot.name);
        }
        inner.known.lock().uncopied_slots.push(slot.name.clone());
    }
    Ok(copy::usable(fetched, wanted, oldest))
}

/// The oldest WAL in the local WAL directory. `None`: the segment size is not known.
async fn oldest_wal(inner: &ServerInner) -> Option<Lsn> {
    let segment_size = inner.installation.control_report().await.ok()?.wal_segment_size()?;
    let wal_dir = inner.installation.wal_dir();
    blocking(move || Ok(copy::oldest_wal(&wal_dir, segment_size))).await.ok()?
}

/// Sets whether `hot_standby_feedback` is forced to `on`, and applies a change.
pub(super) async fn force_feedback(inner: &Arc<ServerInner>, on: bool) -> Result<(), PgError> {
    let before = inner.known.lock().feedback.replace(on);
    if before.unwrap_or(false) == on {
        return Ok(());
    }
    settings::apply_or_retry(inner, false).await
}
