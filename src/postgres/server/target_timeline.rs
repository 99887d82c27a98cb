//! Keeps a standby from following a timeline that another server has put into the archive.
//!
//! A standby follows the timeline `latest`, so that a failover needs no restart. For PostgreSQL that is the highest one
//! with a history file, and a copy that was promoted for tests may have archived it. The standby would replay that
//! copy's WAL, or refuse to start. So the agent looks for history files before a start, as PostgreSQL will. If the
//! highest timeline is not the cluster's, the server gets a fixed one, until its upstream is on a later one.

use std::fs;
use std::path::Path;

use tokio_util::sync::CancellationToken;

use crate::client::replication::parse_history;
use crate::wal::archive_reader::ArchiveReader;
use crate::wal::wal_files::segment_timeline;
use crate::{PgError, configured};
use pgherd_cluster::{HistoryLine, Lsn, Timeline, Upstream};

use super::follow::timelines_of;
use super::{ServerInner, blocking};

/// The search ends after so many history files: a faulty `restore_command` may succeed for every name.
const MAX_SEARCHED: usize = 1_000;

/// The fixed timeline for a standby whose files are written for its start. `None`: it can follow `latest`, or the
/// cluster's timelines are not known.
pub(super) async fn for_start(
    inner: &ServerInner,
    upstream: Option<&Upstream>,
    cancel: &CancellationToken,
) -> Result<Option<Timeline>, PgError> {
    let installation = &inner.installation;
    let command = configured::value(installation, "restore_command", cancel).await?;
    let Some(command) = command.filter(|command| !command.is_empty()) else { return Ok(None) };
    let (control, wal_dir) = (installation.control_data().await?, installation.wal_dir());
    let received = blocking(move || Ok(highest_of_segments(&wal_dir))).await?;
    let Some(own) = control.checkpoint_timeline.max(control.min_recovery_timeline).max(received) else {
        return Ok(None);
    };
    let (latest, history) = latest(inner, own, &ArchiveReader::new(installation, command, "history", cancel)).await?;
    if latest == own {
        return Ok(None);
    }
    let target = match timelines_of(inner, upstream).await {
        Some(timelines) => timelines.into_iter().filter(|timeline| *timeline <= latest).max(),
        None => inner.cluster_position.lock().filter(|known| !continues(&history, *known)).map(|known| known.0),
    };
    Ok(target.map(|target| target.max(own)).filter(|target| *target < latest).inspect(|target| {
        tracing::warn!(
            "the WAL archive has timeline {latest}, which this cluster is not on: the server follows timeline {target}. \
             If a promoted copy writes to this archive, stop it"
        );
    }))
}

/// Whether a timeline with this history has all WAL up to this position. Then it may be the cluster's own, with commits
/// that a DCS from an old copy does not know.
fn continues(history: &[HistoryLine], (timeline, position): (Timeline, Lsn)) -> bool {
    history.iter().any(|line| line.timeline == timeline && line.switch >= position)
}

/// The control file lags behind the WAL that a standby has received and confirmed. Blocks.
fn highest_of_segments(wal_dir: &Path) -> Option<Timeline> {
    fs::read_dir(wal_dir).ok()?.flatten().filter_map(|entry| segment_timeline(entry.file_name().to_str()?)).max()
}

/// The timeline that PostgreSQL would choose, with its history: the last one before the first number without a file.
async fn latest(
    inner: &ServerInner,
    own: Timeline,
    archive: &ArchiveReader<'_>,
) -> Result<(Timeline, Vec<HistoryLine>), PgError> {
    let (mut latest, mut history) = (own, Vec::new());
    for _ in 0..MAX_SEARCHED {
        let next = Timeline(latest.0.saturating_add(1));
        let path = inner.installation.wal_dir().join(next.history_file());
        let found = match blocking(move || Ok(fs::read_to_string(path).ok())).await? {
            None => archive.history(next).await?,
            Some(text) => Some(parse_history(&text)),
        };
        let Some(lines) = found else { break };
        (latest, history) = (next, lines);
    }
    Ok((latest, history))
}
