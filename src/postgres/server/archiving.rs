//! Measures the state of WAL archiving in the background, not as part of a probe: the WAL directory may be large and
//! its disk slow.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::backup::backup_engine;
use crate::client::connection::ConnectionFailure;
use crate::client::query;
use crate::wal::abandoned_segments;
use crate::wal::archive_gap::archives_to_repository;
use crate::wal::wal_files::{is_segment, segment_timeline};
use pgherd_cluster::archiving::{ConsecutiveFailures, WalRate};
use pgherd_cluster::symptoms::FailingStep;
use pgherd_cluster::{Archiving, Timeline, as_ms};
use pgherd_io::clock::{Clock, SystemClock};

use super::{QUERY_LIMIT, ServerInner, blocking, last_words, log_tail};

/// Time between two measurements.
const PERIOD: Duration = Duration::from_secs(10);

/// Time limit for asking the repository why archiving fails.
const REPOSITORY_LIMIT: Duration = Duration::from_secs(5);

/// What the files in the WAL directory show.
struct WalDirFacts {
    ready_segments: u64,
    /// When the oldest waiting segment became ready for archiving, in seconds since the epoch. `None`: no segment is
    /// waiting.
    ready_since: Option<i64>,
    /// When the last archived segment of the present timeline was completed, in seconds since the epoch.
    archived_until: Option<i64>,
    wal_bytes: u64,
    free_bytes: u64,
}

/// Measures until the task is dropped. Notifies the agent when archiving falls behind or has caught up.
pub(super) async fn watch(inner: Arc<ServerInner>) {
    let began = Instant::now();
    let (mut row, mut pace) = (ConsecutiveFailures::default(), WalRate::default());
    loop {
        tokio::time::sleep(PERIOD).await;
        let has_archive = inner.known.lock().has_archive;
        let measured = match has_archive {
            true => measure(&inner, began, &mut row, &mut pace).await,
            false => None,
        };
        let before = std::mem::replace(&mut inner.known.lock().archiving, measured);
        report_change(&inner, before, measured);
        note_error(&inner, measured).await;
    }
}

/// Records why archiving fails. The agent does not run the command itself, because two runs for the same segment could
/// damage the archive.
async fn note_error(inner: &ServerInner, measured: Option<Archiving>) {
    let Some(archiving) = measured.filter(|it| it.failures_in_row > 0 || it.is_behind) else {
        return inner.set_step_error(FailingStep::Archive, None);
    };
    let logged = last_words::of_archiver(&log_tail::read(inner).await);
    let is_known = inner.errors.lock().has(FailingStep::Archive);
    let message = match logged {
        Some(failure) if failure.is_fatal || archiving.failures_in_row > 0 => Some(failure.words),
        // Other messages may have pushed the failure out of the end of the log.
        None if is_known => return,
        None if archiving.failures_in_row > 0 => {
            let plain = || "archive_command fails; its output is in PostgreSQL's log".to_owned();
            Some(repository_error(inner).await.unwrap_or_else(plain))
        }
        Some(_) | None => None,
    };
    inner.set_step_error(FailingStep::Archive, message.as_deref());
}

/// Why pgBackRest cannot even list the archive to which the server writes.
async fn repository_error(inner: &ServerInner) -> Option<String> {
    let config = inner.installation.config();
    config.backup.as_ref().filter(|_| archives_to_repository(&config))?.pgbackrest()?;
    let listed = timeout(REPOSITORY_LIMIT, backup_engine::has_timeline(&inner.installation, Timeline(1))).await;
    Some(listed.ok()?.err()?.to_string())
}

/// `None`: the server does not archive, or the state could not be measured.
async fn measure(
    inner: &ServerInner,
    began: Instant,
    row: &mut ConsecutiveFailures,
    pace: &mut WalRate,
) -> Option<Archiving> {
    let asked = inner.run_query(QUERY_LIMIT, |client| Box::pin(query::archiver(client))).await;
    let log = |why: &ConnectionFailure| tracing::debug!("the statistics of the archiver could not be read: {why:?}");
    let archiver = asked.inspect_err(log).ok()??;
    let wal_dir = inner.installation.wal_dir();
    let (written, before) = {
        let known = inner.known.lock();
        (known.timeline.filter(|_| known.replayed.is_none()), known.archiving)
    };
    let is_failing = archiver.last_failed > archiver.last_archived;
    let look = move || {
        if is_failing && written.is_some() {
            abandoned_segments::mark_archived(&wal_dir);
        }
        Ok(measure_wal_dir(&wal_dir, written))
    };
    let files = blocking(look).await.ok()?;
    let files = files.inspect_err(|error| tracing::debug!("pg_wal could not be read: {error}")).ok()?;
    let elapsed = as_ms(began.elapsed());
    let pace = pace.at(elapsed, archiver.position.0).filter(|pace| *pace > 0);
    let archiving = Archiving {
        last_archived: archiver.last_archived,
        // A checkpoint removes the files of archived segments.
        archived_until: files.archived_until.or(before.and_then(|before| before.archived_until)),
        last_failed: archiver.last_failed,
        failures: u64::try_from(archiver.failed).unwrap_or_default(),
        failures_in_row: row.count(archiver.archived, archiver.failed, is_failing),
        ready_segments: files.ready_segments,
        ready_since: files.ready_since,
        wal_bytes: Some(files.wal_bytes),
        free_bytes: Some(files.free_bytes),
        full_in_seconds: pace.filter(|_| files.ready_segments > 0).map(|pace| files.free_bytes / pace),
        is_behind: false,
        foreign_timeline: None,
    };
    Some(archiving.evaluated(i64::try_from(SystemClock.since_epoch().as_secs()).unwrap_or(i64::MAX)))
}

/// Counts the segments and the `.ready` files. Reads the metadata of three files at most. `written`: the timeline of
/// this primary. A standby marks what it receives as archived.
fn measure_wal_dir(wal_dir: &Path, written: Option<Timeline>) -> io::Result<WalDirFacts> {
    let (mut segments, mut size) = (0, 0);
    for entry in fs::read_dir(wal_dir)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(is_segment) {
            segments += 1;
            if size == 0 {
                // The segment may have been recycled since the directory was listed.
                size = entry.metadata().map_or(0, |metadata| metadata.len());
            }
        }
    }
    let status = wal_dir.join("archive_status");
    let (mut ready, mut done) = (Vec::new(), Vec::new());
    for entry in fs::read_dir(&status)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        match name.split_once('.').filter(|(segment, _)| is_segment(segment)) {
            Some((_, "ready")) => ready.push(name),
            Some((segment, "done")) if segment_timeline(segment) == written => done.push(name),
            Some(_) | None => {}
        }
    }
    let oldest = ready.iter().min();
    let last = done.iter().filter(|name| oldest.is_none_or(|oldest| *name < oldest)).max();
    // PostgreSQL creates such a file when its segment is complete, and renames it later, perhaps just now.
    let completed = |name: Option<&String>| Some(fs::metadata(status.join(name?)).ok()?.mtime());
    let volume = rustix::fs::statvfs(wal_dir)?;
    Ok(WalDirFacts {
        ready_segments: ready.len() as u64,
        ready_since: completed(oldest),
        archived_until: completed(last),
        wal_bytes: size.saturating_mul(segments),
        free_bytes: volume.f_bavail.saturating_mul(volume.f_frsize),
    })
}

/// Logs once when archiving falls behind, and once when it has caught up.
fn report_change(inner: &ServerInner, before: Option<Archiving>, now: Option<Archiving>) {
    let was_behind = before.is_some_and(|archiving| archiving.is_behind);
    let Some(now) = now.filter(|now| now.is_behind != was_behind) else { return };
    if now.is_behind {
        tracing::warn!(
            "archiving is behind: segments that wait: {}, attempts that failed in a row: {}; PostgreSQL's log says why, \
             and keeps WAL until it is archived",
            now.ready_segments,
            now.failures_in_row
        );
    } else {
        tracing::info!("archiving is no longer behind");
    }
    inner.events.notify_one();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ready_segments_are_counted_with_the_age_of_the_oldest() {
        let root = tempfile::tempdir().unwrap();
        let status = root.path().join("archive_status");
        fs::create_dir(&status).unwrap();
        for number in 1..=4 {
            fs::write(root.path().join(format!("00000001000000000000000{number}")), [0; 64]).unwrap();
        }
        for name in ["000000010000000000000003.ready", "000000010000000000000002.ready", "00000002.history.ready"] {
            fs::write(status.join(name), "").unwrap();
        }
        for (number, seconds) in [(1, 400), (4, 600)] {
            let done = fs::File::create(status.join(format!("00000001000000000000000{number}.done"))).unwrap();
            done.set_modified(std::time::UNIX_EPOCH + Duration::from_secs(seconds)).unwrap();
        }
        let old = std::time::UNIX_EPOCH + Duration::from_secs(500);
        fs::File::open(status.join("000000010000000000000002.ready")).unwrap().set_modified(old).unwrap();
        for (written, until) in [(None, None), (Some(1), Some(400)), (Some(2), None)] {
            assert_eq!(measure_wal_dir(root.path(), written.map(Timeline)).unwrap().archived_until, until);
        }
        let files = measure_wal_dir(root.path(), None).unwrap();
        assert_eq!((files.ready_segments, files.wal_bytes), (2, 256));
        assert_eq!(files.ready_since, Some(500));
        assert!(files.free_bytes > 0);
        assert!(measure_wal_dir(&root.path().join("missing"), None).is_err());
    }
}
