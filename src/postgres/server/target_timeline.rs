//! Keeps a standby from following a timeline that another server has put into the archive.
//!
//! A standby follows the timeline `latest`, so that a failover needs no restart. For PostgreSQL that is the highest one
//! with a history file, and a copy that was promoted for tests may have archived it. The standby would replay that
//! copy's WAL, or refuse to start. So the agent looks for history files before a start, as PostgreSQL will. If the
//! highest timeline is not the cluster's, the server gets a fixed one, until its upstream is on a later one.
//!
//! A running standby looks for a later timeline whenever its stream ends, and follows one whose fork it has not passed.
//! So the agent also looks from time to time, and restarts such a standby.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::client::query;
use crate::client::replication::parse_history;
use crate::data::rewind::{check_divergence, timeline_beyond_fork};
use crate::installation::Installation;
use crate::wal::archive_reader::ArchiveReader;
use crate::wal::wal_files::segment_timeline;
use crate::{PgError, configured};
use pgherd_cluster::{ControlData, Divergence, HistoryLine, Lsn, Timeline, Upstream};

use super::follow::timelines_of;
use super::{QUERY_LIMIT, ServerInner, blocking};

/// The search ends after so many history files: a faulty `restore_command` may succeed for every name.
const MAX_SEARCHED: usize = 1_000;

/// Time between two looks into the archive of a running server.
const PERIOD: Duration = Duration::from_secs(30);

/// A timeline in the archive that is later than the cluster's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ForeignTimeline {
    pub(super) timeline: Timeline,
    history: Vec<HistoryLine>,
}

impl ForeignTimeline {
    /// Whether a standby that has replayed up to this position would follow it.
    pub(super) fn attracts(&self, replayed: (Timeline, Lsn)) -> bool {
        continues(&self.history, replayed)
    }
}

/// Looks for a foreign timeline until the task is dropped.
pub(super) async fn watch(inner: Arc<ServerInner>) {
    loop {
        tokio::time::sleep(PERIOD).await;
        let Some(archive) = ArchiveReader::configured(&inner.installation, "foreign") else { continue };
        let Some(own) = inner.known.lock().timeline.filter(|_| !inner.is_job_running()) else { continue };
        let own = inner.cluster_position.lock().map_or(own, |(timeline, _)| own.max(timeline));
        let Ok((timeline, history)) = latest(&inner, own, &archive).await else { continue };
        // The cluster may have begun it in the meantime.
        if timeline > own && !is_cluster_before(&inner, timeline).await {
            continue;
        }
        let found = (timeline > own).then_some(ForeignTimeline { timeline, history });
        if note(&inner, found.clone()) != found {
            if found.is_some() {
                tracing::warn!("the WAL archive has timeline {timeline}, which this cluster is not on");
            }
            inner.events.notify_one();
        }
    }
}

/// Records the result of a search, and returns the one before.
fn note(inner: &ServerInner, found: Option<ForeignTimeline>) -> Option<ForeignTimeline> {
    // If the operator deletes the foreign files, a skipped number leaves a gap. Only with pgBackRest is that closed.
    let closes_gaps = inner.installation.config().backup.as_ref().is_some_and(|it| it.pgbackrest().is_some());
    let mut known = inner.known.lock();
    known.taken_timeline = known.taken_timeline.max(found.as_ref().filter(|_| closes_gaps).map(|it| it.timeline));
    std::mem::replace(&mut known.foreign_timeline, found)
}

/// The numbers that a promotion must skip, even if the archive does not answer then. The cluster's WAL could not be
/// archived under them, and its standbys would read the foreign segments.
pub(super) fn taken_numbers(inner: &ServerInner) -> Vec<Timeline> {
    let known = inner.known.lock();
    let highest = known.taken_timeline.max(known.foreign_timeline.as_ref().map(|foreign| foreign.timeline));
    known.timeline.zip(highest).into_iter().flat_map(|(own, highest)| own.0 + 1..=highest.0).map(Timeline).collect()
}

/// Whether this primary, or the upstream of this standby, is known to be on an earlier timeline.
async fn is_cluster_before(inner: &ServerInner, timeline: Timeline) -> bool {
    let (own, is_standby, upstream) = {
        let known = inner.known.lock();
        (known.timeline, known.replayed.is_some(), known.upstream.clone())
    };
    let present = if is_standby {
        timelines_of(inner, upstream.as_ref()).await.unwrap_or_default().pop()
    } else {
        // A primary that is frozen or stopped may have been replaced.
        inner.run_query(QUERY_LIMIT, |client| Box::pin(query::ping(client))).await.ok().and(own)
    };
    present.is_some_and(|present| present < timeline)
}

/// The fixed timeline for a standby whose files are written for its start. `None`: it can follow `latest`, or the
/// cluster's timelines are not known.
pub(super) async fn for_start(
    inner: &ServerInner,
    upstream: Option<&Upstream>,
    cancel: &CancellationToken,
) -> Result<Option<Timeline>, PgError> {
    inner.known.lock().foreign_timeline = None;
    let installation = &inner.installation;
    let command = configured::value(installation, "restore_command", cancel).await?;
    let (control, wal_dir) = (installation.control_data().await?, installation.wal_dir());
    if let Some(own) = beyond_fork(installation, upstream, control.clone()).await? {
        return Ok(Some(own));
    }
    let Some(command) = command.filter(|command| !command.is_empty()) else { return Ok(None) };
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
        note(inner, Some(ForeignTimeline { timeline: latest, history }));
        tracing::warn!(
            "the WAL archive has timeline {latest}, which this cluster is not on: the server follows timeline {target}. \
             If a promoted copy writes to this archive, stop it"
        );
    }))
}

/// The own timeline of a standby that has passed the fork of a later one, unless a primary decides between the two.
/// Without a primary, nothing can be rewound, and these data may have to be promoted.
async fn beyond_fork(
    installation: &Installation,
    upstream: Option<&Upstream>,
    control: ControlData,
) -> Result<Option<Timeline>, PgError> {
    let wal_dir = installation.wal_dir();
    let own = blocking(move || Ok(timeline_beyond_fork(&wal_dir, &control))).await?;
    let Some(upstream) = upstream.filter(|it| own.is_some() && it.host.is_some()) else { return Ok(own) };
    Ok(match check_divergence(installation, upstream).await {
        Divergence::Consistent | Divergence::Diverged => None,
        Divergence::Unknown(_) => own,
    })
}

/// Whether a timeline with this history has all WAL up to this position. Then it may be the cluster's own, with commits
/// that a DCS from an old copy does not know.
fn continues(history: &[HistoryLine], (timeline, position): (Timeline, Lsn)) -> bool {
    history.iter().any(|line| line.timeline == timeline && line.switch >= position)
}

/// The control file lags behind the WAL that a standby has received and confirmed. `pg_rewind` may leave
/// segments of the timeline that it has discarded, but not its history file. Blocks.
fn highest_of_segments(wal_dir: &Path) -> Option<Timeline> {
    let timelines = fs::read_dir(wal_dir).ok()?.flatten().filter_map(|it| segment_timeline(it.file_name().to_str()?));
    BTreeSet::from_iter(timelines).into_iter().rfind(|timeline| wal_dir.join(timeline.history_file()).exists())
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
