//! A standby whose timeline has no checkpoint yet, because a second leader change has followed the first one quickly.
//!
//! Before version 16, `pg_rewind` takes the timeline of the last checkpoint for the server's. It then reads the wrong
//! segments and fails, or finds nothing to do. So the server first writes a checkpoint of its own, as after a crash.

use tokio_util::sync::CancellationToken;

use pgherd_cluster::{Lsn, RewindOutcome, Timeline, Upstream};

use super::branch::Branch;
use super::{Comparison, compare_with_leader, own_history, stopped_position};
use crate::PgError;
use crate::data::crash_recovery::crash_recovery;
use crate::installation::Installation;
use crate::wal::wal_files::segment_size;

/// The first version whose `pg_rewind` also reads the timeline of the minimum recovery position.
const FIRST_CORRECT: u32 = 160_000;

/// Gives the stopped server a checkpoint on its timeline, if `pg_rewind` needs that. An error is the outcome of a
/// rewind that must not begin.
pub(super) async fn write_checkpoint(
    installation: &Installation,
    leader: &Upstream,
    cancel: &CancellationToken,
) -> Result<(), RewindOutcome> {
    let lost = |error: PgError| RewindOutcome::SourceLost(error.to_string());
    if installation.tools_version().await.map_err(lost)? >= FIRST_CORRECT {
        return Ok(());
    }
    let control = installation.control_data().await.map_err(lost)?;
    let young = stopped_position(&control).filter(|local| Some(local.timeline) > control.checkpoint_timeline);
    let Some(local) = young else { return Ok(()) };
    // No other server has that checkpoint, so the data cannot follow any leader afterwards without a rewind.
    if compare_with_leader(installation, leader).await.map_err(lost)? == Comparison::Consistent {
        return Ok(());
    }
    if let Some(segment) = missing_segment(installation, local.timeline, local.lsn).await.map_err(lost)? {
        return Err(RewindOutcome::Failed(format!(
            "the WAL segment {segment} no longer exists, so the changes of these data are not known: reinitialize \
             this member"
        )));
    }
    tracing::info!("timeline {} has no checkpoint yet, which pg_rewind needs: running crash recovery", local.timeline);
    crash_recovery(installation, cancel).await.map_err(|error| match error {
        PgError::Cancelled => lost(error),
        error => super::passing_failure(&error.to_string()).unwrap_or(RewindOutcome::Failed(error.to_string())),
    })
}

/// The first segment that a recovery up to `end` lacks. It would stop there without an error, and `pg_rewind` would
/// miss the pages that were changed later.
async fn missing_segment(installation: &Installation, timeline: Timeline, end: Lsn) -> Result<Option<String>, PgError> {
    let report = installation.control_report().await?;
    let redo = report.get("Latest checkpoint's REDO location").and_then(|text| text.parse::<Lsn>().ok());
    let redo = redo.ok_or_else(|| PgError::Refused("the control file has no redo location".to_owned()))?;
    let (branch, size) =
        (Branch::new(&own_history(installation, timeline), timeline), segment_size(installation).await?);
    let mut names = (redo.0 / size..end.0.div_ceil(size)).map(|number| branch.segment(number, size));
    Ok(names.find(|name| !installation.wal_dir().join(name).exists()))
}
