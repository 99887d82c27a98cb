//! Promotion, the `pre_promote` script, and timeline history files.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::client::query;
use crate::client::replication::parse_history;
use crate::data::control_data::{ClusterState, read_control_head};
use crate::data::promotion;
use crate::processes::process::{PidFileOwner, Postmaster};
use crate::processes::programs::Program;
use crate::wal::archive_reader::ArchiveReader;
use crate::wal::skipped_timelines::reserve_timelines;
use crate::wal::{abandoned_segments, unused_segments, wal_fetch};
use crate::{PgError, blocking};
use pgherd_cluster::{HistoryLine, Role, Timeline};
use pgherd_io::clock::local_zone;
use pgherd_io::spawn;

use super::{ServerInner, failure, file_check, follow, settings, target_timeline};

/// How often the control file is read.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Time limit for `pg_ctl promote -W`, which only creates a file and sends a signal.
const ISSUE_LIMIT: Duration = Duration::from_secs(30);

/// How long a question to the server may delay a promotion.
const QUESTION_LIMIT: Duration = Duration::from_millis(200);

/// How often a promotion that has not ended looks for clients that hold it up.
const RELEASE_INTERVAL: Duration = Duration::from_millis(100);

/// Unused WAL segments are deleted this long after a promotion, so that the first commits have the disk.
const DELETE_PAUSE: Duration = Duration::from_secs(1);

pub(super) async fn pre_promote(inner: &ServerInner, cancel: &CancellationToken) -> bool {
    let config = inner.installation.config();
    let Some(command) = config.pre_promote.as_deref().filter(|command| !command.trim().is_empty()) else { return true };
    let ran = match Program::script(command) {
        Ok(program) => program.run(cancel).await,
        Err(error) => Err(error),
    };
    match ran {
        Ok(finished) => {
            tracing::info!("pre_promote script `{command}` exited with {}", finished.code_text());
            finished.is_success()
        }
        Err(error) => {
            tracing::error!(%error, "pre_promote script `{command}` failed");
            false
        }
    }
}

pub(super) async fn promote(
    inner: &Arc<ServerInner>,
    limit: Duration,
    cancel: &CancellationToken,
) -> Result<bool, PgError> {
    let PidFileOwner::Postmaster(postmaster) = inner.installation.pid_file_owner() else {
        return Err(PgError::Refused("there is no running server to promote".to_owned()));
    };
    if cancel.is_cancelled() {
        tracing::info!("PostgreSQL promote cancelled.");
        return Err(PgError::Cancelled);
    }
    inner.slot_maintenance.cancel_round();
    inner.known.lock().promotion_began.get_or_insert_with(Instant::now);
    if !in_production(inner).await {
        let requested = request(inner, postmaster, cancel).await;
        requested.inspect_err(|_| inner.known.lock().is_to_be_promoted = false)?;
    }
    let fetch_until = {
        let mut known = inner.known.lock();
        known.role = Some(Role::Promoted);
        *known.promoting_since.get_or_insert_with(Instant::now) + known.archive_need.patience()
    };
    let is_done = tokio::select! {
        biased;
        is_done = wait(inner, postmaster, limit, fetch_until) => is_done,
        never = keep_releasing_replay(inner) => match never {},
    };
    let wal_dir = inner.installation.wal_dir();
    spawn::task(async move {
        tokio::time::sleep(DELETE_PAUSE).await;
        spawn::blocking(move || unused_segments::delete(&wal_dir)).await
    });
    let is_done = is_done?;
    if is_done {
        let mut known = inner.known.lock();
        known.role = Some(Role::Primary);
        known.recovery = None;
        drop(known);
        promotion::remove_marker(&inner.installation.data_dir());
    }
    inner.events.notify_one();
    Ok(is_done)
}

async fn request(inner: &Arc<ServerInner>, postmaster: Postmaster, cancel: &CancellationToken) -> Result<(), PgError> {
    // `prepare` can wait for the server. If the agent loses the leader key meanwhile, it cancels the promotion.
    if cancel.run_until_cancelled(prepare(inner)).await.is_none() {
        tracing::info!("PostgreSQL promote cancelled.");
        return Err(PgError::Cancelled);
    }
    set_unused_segments_aside(inner).await;
    let directory = inner.installation.data_dir();
    let (noted, need) = (directory.clone(), inner.known.lock().archive_need);
    let (wal_dir, taken) = (inner.installation.wal_dir(), target_timeline::taken_numbers(inner));
    blocking(move || {
        abandoned_segments::mark_archived(&wal_dir);
        reserve_timelines(&wal_dir, &taken).and_then(|()| promotion::write_marker(&noted, postmaster, need))
    })
    .await?;
    let directory = directory.display().to_string();
    let program = inner.installation.tool("pg_ctl").args(["promote", "-D", &directory, "-W"]).limit(ISSUE_LIMIT);
    // Cannot be cancelled: the promotion may already have been requested, and then only its result counts.
    program.run_ok(&CancellationToken::new()).await.map(drop)
}

/// Gives a standby the settings of a primary, which are then in force from its first write on. If that fails, the
/// promotion goes on and the watcher tries again: a cluster without a primary is the greater harm.
async fn prepare(inner: &Arc<ServerInner>) {
    let was_prepared = std::mem::replace(&mut inner.known.lock().is_to_be_promoted, true);
    if was_prepared || inner.installation.config().roles.is_empty() {
        return;
    }
    if let Err(error) = settings::apply_or_retry(inner, false).await {
        tracing::warn!("the settings of a primary are not in force before the promotion: {error}");
    }
    match file_check::access_error(inner, QUESTION_LIMIT).await {
        Ok(Some(error)) => tracing::warn!(
            "the server keeps the access rules of a standby, because it rejects those of a primary: {error}"
        ),
        Ok(None) => {}
        Err(error) => tracing::warn!("it is not known whether the server has the access rules of a primary: {error}"),
    }
}

/// Unless WAL still arrives, which could be written to them.
async fn set_unused_segments_aside(inner: &ServerInner) {
    let streams = inner.run_query(QUESTION_LIMIT, |client| Box::pin(query::is_receiving(client))).await;
    if matches!(streams, Ok(false)) {
        let wal_dir = inner.installation.wal_dir();
        let _ = spawn::blocking(move || unused_segments::set_aside(&wal_dir)).await;
    }
}

/// A promotion first replays all WAL, and clients that reconnect can hold that up again.
async fn keep_releasing_replay(inner: &ServerInner) -> Infallible {
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        if let Err(error) = follow::release_replay(inner).await {
            tracing::debug!("it is not known whether clients hold up the promotion: {error}");
        }
    }
}

/// Waits for the end of the promotion, at most `limit`. At `fetch_until`, kills a request to the archive that
/// has run since before the promotion.
async fn wait(
    inner: &Arc<ServerInner>,
    postmaster: Postmaster,
    limit: Duration,
    fetch_until: Instant,
) -> Result<bool, PgError> {
    let until = Instant::now() + limit;
    let ended = postmaster.ended();
    tokio::pin!(ended);
    let mut fetch_until = Some(fetch_until);
    loop {
        if in_production(inner).await {
            return Ok(true);
        }
        tokio::select! {
            biased;
            () = &mut ended => {
                failure::find(inner, None);
                return Err(PgError::Refused("the server ended during its promotion; see its log".to_owned()));
            }
            () = tokio::time::sleep_until(until) => return Ok(false),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        if fetch_until.take_if(|until| *until <= Instant::now()).is_some() {
            let config = inner.installation.config();
            let _ = spawn::blocking(move || wal_fetch::kill_overdue(&config.data_dir, postmaster)).await;
        }
    }
}

/// Reads the control file directly, because that is cheap, and then confirms the result with `pg_controldata`. Records
/// since when the server accepts writes.
async fn in_production(inner: &ServerInner) -> bool {
    let data_dir = inner.installation.data_dir();
    if read_control_head(&data_dir).is_none_or(|head| head.state != ClusterState::Production) {
        return false;
    }
    let written = std::fs::metadata(data_dir.join("global/pg_control")).and_then(|metadata| metadata.modified());
    inner.known.lock().note_writable(written.ok());
    inner.installation.control_data().await.is_ok_and(|control| control.cluster_state == "in production")
}

/// See [`Postgres::commits_left_in_archive`](crate::Postgres::commits_left_in_archive).
pub(super) async fn commits_left_in_archive(
    inner: &ServerInner,
    fork: &HistoryLine,
    skipped: &[Timeline],
    present: Timeline,
) -> Result<u64, PgError> {
    let Some(archive) = ArchiveReader::configured(&inner.installation, "left") else { return Ok(0) };
    // A `restore_command` fails in the same way for a missing file and for an archive that is out of reach.
    let silent = || PgError::Refused(format!("restore_command does not find {}", present.history_file()));
    archive.history(present).await?.ok_or_else(silent)?;
    let mut commits = archive.commits_from(fork.timeline, fork.switch).await?;
    for &timeline in skipped {
        if let Some(began) = archive.history(timeline).await?.unwrap_or_default().pop() {
            commits += archive.commits_from(timeline, began.switch).await?;
        }
    }
    archive.history(present).await?.ok_or_else(silent).map(|_| commits)
}

/// Reads a history file and its modification time. The first timeline has no such file.
pub(super) fn history(path: &Path, timeline: Timeline) -> Result<(Vec<HistoryLine>, Option<String>), PgError> {
    if timeline == Timeline(1) {
        return Ok((Vec::new(), None));
    }
    let failed = |source| PgError::Io { path: path.display().to_string(), source };
    let text = std::fs::read_to_string(path).map_err(failed)?;
    let written = std::fs::metadata(path).and_then(|metadata| metadata.modified()).map_err(failed)?;
    Ok((parse_history(&text), Timestamp::try_from(written).ok().map(local)))
}

fn local(at: Timestamp) -> String {
    at.to_zoned_datetime(local_zone()).strftime("%Y-%m-%dT%H:%M:%S%.6f%:z").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_time_is_the_modification_time() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("00000002.history");
        assert!(history(&path, Timeline(2)).unwrap_err().to_string().contains("00000002.history"));
        assert_eq!(history(&path, Timeline(1)).unwrap(), (Vec::new(), None));
        std::fs::write(&path, "1\t0/3000148\tx\n").unwrap();
        let (lines, at) = history(&path, Timeline(2)).unwrap();
        assert_eq!(lines.len(), 1);
        assert!(at.unwrap().parse::<Timestamp>().is_ok());
    }
}
