//! The copy beside the data directory. A backup is restored into it: to replace the data directory, when the cluster
//! returns to an earlier point in time, or to test the backup. A major upgrade prepares its data there, too.
//!
//! The cluster continues to run on the same machine, so the server of the copy is isolated. Its recovery ends where the
//! WAL creates a tablespace, whose directory the cluster may use. It ends before the disk is full.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use pgherd_cluster::backup::RestorePhase;
use pgherd_cluster::{HistoryLine, UnfinishedJob};
use pgherd_config::dynamic::CACHE_FILE;
use pgherd_io::files::sync_parent;

use super::isolated_server::{IsolatedServer, remove_runtime_files};
use super::shared_tablespaces;
use crate::backup::backup_job::{NICENESS, RestoreJob, RestorePlace, RestorePurpose};
use crate::backup::{backup_engine, early_drop};
use crate::citus::restore::{IDLE_LIBRARY, detach_part, renew_login};
use crate::client::connection::{self, PgSession};
use crate::client::present_passwords;
use crate::client::replication::parse_history;
use crate::create::bootstrap::subscriptions::{self, SlotOwner};
use crate::data::control_data::ControlReport;
use crate::data::data_dir_removal::{self, RetentionLimits, link_target};
use crate::data::unfinished;
use crate::installation::Installation;
use crate::processes::leftovers::{self, marked};
use crate::processes::programs::Program;
use crate::wal::skipped_timelines::reserve_timelines;
use crate::{PgError, blocking, conf};

mod request;
mod tablespaces;

use request::other_tablespaces;
pub use request::{RestoreRequest, directory, exists, upgraded_copy};
pub use tablespaces::{RoomShortage, check_room, missing_room};

/// How often the free space is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The test query that runs in each database of the copy.
pub(crate) const CHECK_QUERY: &str = "SET statement_timeout = '60s'; SELECT count(*) FROM pg_class";

/// The free space of the copy's file system, in bytes. `None`: it cannot be determined.
pub fn free_bytes(data_dir: &Path) -> Option<u64> {
    data_dir_removal::free_bytes(link_target(data_dir).parent()?)
}

/// Checks in advance whether a copy can replace the data directory.
pub fn check_replaceable(data_dir: &Path) -> Result<(), PgError> {
    data_dir_removal::check_movable(data_dir).map_err(|why| {
        PgError::Refused(format!(
            "the data in {} cannot be replaced, because {why}; begin a new cluster with the backup instead \
             (pgherdctl clone)",
            data_dir.display()
        ))
    })
}

/// Restores a backup beside the data directory, replays WAL on it, and shuts its server down. Reports each phase to
/// `report`.
///
/// # Errors
///
/// Fails if the backup cannot be restored, replayed or checked, if the disk is nearly full, or if it is cancelled. Only
/// the copy has changed then, and the caller must discard it.
pub async fn restore(
    installation: &Installation,
    wanted: &RestoreRequest,
    report: impl Fn(RestorePhase) + Send + Sync,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    discard(installation).await?;
    let work = async |cancel: &CancellationToken| restore_all(installation, wanted, &report, cancel).await;
    while_there_is_room(installation, wanted.replaces_data_dir, work, cancel).await
}

/// Runs work that fills the disk of the data directory. Cancels it when the cluster will soon need the remaining space.
///
/// # Errors
///
/// Fails as the work does, or because the disk is nearly full.
pub(crate) async fn while_there_is_room<T>(
    installation: &Installation,
    replaces_data_dir: bool,
    work: impl AsyncFnOnce(&CancellationToken) -> Result<T, PgError>,
    cancel: &CancellationToken,
) -> Result<T, PgError> {
    let (cancel, data_dir) = (cancel.child_token(), installation.data_dir());
    let mut work = std::pin::pin!(work(&cancel));
    let mut is_full = false;
    loop {
        tokio::select! {
            biased;
            done = &mut work => {
                let why = "it was stopped because the disk was nearly full, and the cluster needs the space";
                return if is_full { Err(PgError::Refused(why.to_owned())) } else { done };
            }
            () = tokio::time::sleep(CHECK_INTERVAL) => {
                is_full |= tablespaces::is_nearly_full(&data_dir, replaces_data_dir);
            }
        }
        if is_full {
            cancel.cancel();
        }
    }
}

async fn restore_all(
    installation: &Installation,
    wanted: &RestoreRequest,
    report: &(impl Fn(RestorePhase) + Send + Sync),
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let server = copy_files(installation, wanted, report, cancel).await?;
    if !wanted.replaces_data_dir {
        return check(&server, installation, report, cancel).await;
    }
    let adapt = async |session: PgSession| {
        early_drop::check(&session, &wanted.target, None).await?;
        subscriptions::disable(&session, SlotOwner::ThisCluster).await?;
        if let Some(part) = &wanted.part {
            detach_part(&server.params(None), part).await?;
        }
        present_passwords::renew(&installation.config(), &session).await
    };
    server.run(&[], adapt, cancel).await?;
    // Start once more and replay to the end of the copy's own WAL. This creates a second new timeline, whose history
    // shows where the first one began. Members that have WAL after that point recognise it; see
    // `History::is_discarded`.
    reset_recovery(&server.data_dir).await?;
    let settings = [&["restore_command=false"][..], if wanted.part.is_some() { &IDLE_LIBRARY } else { &[] }].concat();
    let renew = async |session: PgSession| renew_login(installation, &server.params(None), &session).await;
    server.run(&settings, renew, cancel).await?;
    remove_recovery_settings(&server.data_dir).await?;
    let copy = server.data_dir;
    blocking(move || shared_tablespaces::allow_new(&copy)).await
}

/// Restores the files of a backup beside the data directory. Returns the server that replays WAL on them when it runs.
pub(crate) async fn copy_files<'a>(
    installation: &'a Installation,
    wanted: &RestoreRequest,
    report: &(impl Fn(RestorePhase) + Send + Sync),
    cancel: &CancellationToken,
) -> Result<IsolatedServer<'a>, PgError> {
    let data_dir = installation.data_dir();
    let copy = directory(&data_dir);
    let places = tablespaces::places(&data_dir, &copy, wanted.replaces_data_dir, &wanted.backup_time)?;
    report(RestorePhase::Copying);
    tracing::info!("restoring backup {} in {}, {}", wanted.backup, copy.display(), wanted.target.description());
    let job = RestoreJob {
        stanza: None,
        backup: Some(wanted.backup.clone()),
        size_bytes: Some(wanted.size_bytes),
        purpose: RestorePurpose::Primary(wanted.target.clone()),
        timeline: wanted.timeline.map(|timeline| timeline.to_string()),
        place: RestorePlace::Copy {
            directory: copy.clone(),
            tablespaces: places,
            other_tablespaces: other_tablespaces(&copy),
        },
    };
    backup_engine::restore(installation, &job, cancel).await?;
    let (from, to) = (installation.wal_dir(), copy.clone());
    blocking(move || copy_history_files(&from, &to)).await?;
    report(RestorePhase::Replaying);
    if wanted.replaces_data_dir {
        let (wal_dir, skipped) =
            (copy.join("pg_wal"), backup_engine::numbers_to_skip(installation, &job, cancel).await?);
        blocking(move || reserve_timelines(&wal_dir, &skipped)).await?;
        tablespaces::check_replaceable(&copy)?;
    }
    IsolatedServer::prepare(installation, copy, wanted.replaces_data_dir).await
}

/// Copies the timeline history files. The copy takes the next timeline number without one, and the archive may not have
/// all of them yet.
fn copy_history_files(wal_dir: &Path, copy: &Path) -> Result<(), PgError> {
    let failed = |path: &Path, source| PgError::Io { path: path.display().to_string(), source };
    for entry in fs::read_dir(wal_dir).map_err(|error| failed(wal_dir, error))?.flatten() {
        if entry.path().extension().is_some_and(|extension| extension == "history") {
            let to = copy.join("pg_wal").join(entry.file_name());
            fs::copy(entry.path(), &to).map_err(|error| failed(&to, error))?;
        }
    }
    Ok(())
}

/// The line about the beginning of the restored copy's timeline, which has the highest number.
pub async fn last_history_line(installation: &Installation) -> Result<HistoryLine, PgError> {
    let wal_dir = directory(&installation.data_dir()).join("pg_wal");
    blocking(move || {
        let failed = |source| PgError::Io { path: wal_dir.display().to_string(), source };
        let files = fs::read_dir(&wal_dir).map_err(failed)?.flatten().map(|entry| entry.path());
        let last = files.filter(|path| path.extension().is_some_and(|extension| extension == "history")).max();
        let text = last.map(fs::read_to_string).transpose().map_err(failed)?.unwrap_or_default();
        parse_history(&text).pop().ok_or_else(|| PgError::Refused("the restored data have no new timeline".to_owned()))
    })
    .await
}

/// Kills the programs that work on the copy, and removes it.
///
/// # Errors
///
/// Fails if the copy cannot be removed, or if it is just replacing the data directory and may be the only data left.
pub async fn discard(installation: &Installation) -> Result<(), PgError> {
    let data_dir = installation.data_dir();
    let copy = directory(&data_dir);
    blocking(move || {
        if unfinished::read_marker(&data_dir) == Some(UnfinishedJob::Replacement) {
            return Err(PgError::Refused("the cluster is being restored to an earlier point in time".to_owned()));
        }
        leftovers::kill_all(&copy, None).map_err(|stuck| PgError::Refused(stuck.why))?;
        undo_upgrade(&data_dir)?;
        let upgraded = upgraded_copy(&copy);
        // Nothing can be deleted in a directory that is write-protected.
        shared_tablespaces::allow_new(&copy)?;
        shared_tablespaces::allow_new(&upgraded)?;
        // The copy is removed last, because its links name the others.
        for path in tablespaces::leftovers(&data_dir, &copy).into_iter().chain([upgraded, copy]) {
            match fs::remove_dir_all(&path) {
                Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                    return Err(PgError::Io { path: path.display().to_string(), source });
                }
                _ => {}
            }
        }
        remove_runtime_files(&data_dir);
        Ok(())
    })
    .await
}

/// Makes the old data usable again after `pg_upgrade` has linked them. Must not be called when a server of the new
/// version has written. Blocks.
pub(crate) fn undo_upgrade(data_dir: &Path) -> Result<(), PgError> {
    let control = data_dir.join("global/pg_control");
    if control.exists() {
        return Ok(());
    }
    match fs::rename(data_dir.join("global/pg_control.old"), &control) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
            Err(PgError::Io { path: control.display().to_string(), source })
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Whether the copy is replacing the data directory, or has replaced it and has not been promoted to leader yet.
pub fn is_replacing_data_dir(data_dir: &Path) -> bool {
    matches!(unfinished::read_marker(data_dir), Some(UnfinishedJob::Replacement | UnfinishedJob::Restored))
}

/// Replaces the data directory by the copy, and keeps the old data beside it. Can be repeated after an interruption.
pub(crate) fn replace(data_dir: &Path, keep: RetentionLimits) -> Result<(), PgError> {
    let copy = directory(data_dir);
    if !copy.is_dir() {
        return Ok(());
    }
    unfinished::write_marker(data_dir, UnfinishedJob::Replacement);
    // An agent that starts without the DCS uses this file. The version in the backup is outdated.
    if let Err(error) = fs::copy(data_dir.join(CACHE_FILE), copy.join(CACHE_FILE)) {
        tracing::debug!("{CACHE_FILE} was not copied: {error}");
    }
    // Always keep at least one copy: an operator who goes back in time on purpose may soon want the old data again.
    let aside = data_dir_removal::set_aside(
        data_dir,
        RetentionLimits { copies: keep.copies.max(1), is_optional: false, ..keep },
    );
    let real = link_target(data_dir);
    if let Err(error) = aside {
        // Otherwise only a tablespace could not be renamed, and the next attempt continues there.
        if real.join("PG_VERSION").exists() {
            unfinished::remove_marker(data_dir)?;
        }
        return Err(error);
    }
    let moved = tablespaces::replace_originals(&copy);
    let renamed = moved.and_then(|()| fs::rename(&copy, &real)).and_then(|()| sync_parent(&real));
    renamed.map_err(|source| PgError::Io { path: real.display().to_string(), source })
}

/// Queries the catalogue of every database, and verifies all pages if data checksums are enabled.
async fn check(
    server: &IsolatedServer<'_>,
    installation: &Installation,
    report: &impl Fn(RestorePhase),
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let query = |error: tokio_postgres::Error| PgError::Query(connection::describe(&error));
    let look = async |session: PgSession| {
        report(RestorePhase::Checking);
        let rows = session.query("SELECT datname FROM pg_database WHERE datallowconn", &[]).await.map_err(query)?;
        for row in rows {
            let database: String = row.try_get(0).map_err(query)?;
            server.connect(Some(&database)).await?.batch_execute(CHECK_QUERY).await.map_err(query)?;
        }
        Ok(())
    };
    server.run(&[], look, cancel).await?;
    let copy = server.data_dir.display().to_string();
    let output = installation.tool("pg_controldata").in_c_locale().arg(&copy).run_ok(cancel).await?;
    if ControlReport::parse(&output.stdout).get("Data page checksum version").is_none_or(|version| version == "0") {
        return Ok(());
    }
    let nice = marked(Program::new("nice"), &server.data_dir).in_c_locale().args(["-n", NICENESS]);
    let program = installation.program_path("pg_checksums").display().to_string();
    nice.args([&program, "--check", "-D", &copy]).run_ok(cancel).await.map(drop)
}

/// Makes the next start recover to the end of the local WAL.
async fn reset_recovery(copy: &Path) -> Result<(), PgError> {
    remove_recovery_settings(copy).await?;
    let signal = copy.join("recovery.signal");
    blocking(move || conf::write::replace(&signal, "", 0o600).map(drop)).await
}

/// Removes the recovery settings that the engine has written. They would apply whenever this server is a standby.
async fn remove_recovery_settings(copy: &Path) -> Result<(), PgError> {
    let path = copy.join("postgresql.auto.conf");
    blocking(move || {
        let text = fs::read_to_string(&path).unwrap_or_default();
        match conf::postgresql::without_recovery(&text) {
            Some(clean) => conf::write::replace(&path, &clean, 0o600).map(drop),
            None => Ok(()),
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_replaces_the_data_directory() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("data");
        let write = |directory: &Path, text: &str| {
            fs::create_dir_all(directory).unwrap();
            fs::write(directory.join("PG_VERSION"), text).unwrap();
        };
        write(&data_dir, "old");
        write(&directory(&data_dir), "new");
        let none = RetentionLimits { copies: 0, ..RetentionLimits::default() };
        check_replaceable(&data_dir).unwrap();
        replace(&data_dir, none).unwrap();
        assert_eq!(fs::read_to_string(data_dir.join("PG_VERSION")).unwrap(), "new");
        assert_eq!(
            fs::read_to_string(data_dir_removal::failed_copies(&data_dir)[0].join("PG_VERSION")).unwrap(),
            "old"
        );
        assert_eq!(unfinished::read_marker(&data_dir), Some(UnfinishedJob::Restored));
        // The next agent repeats this without effect. Then the case that the last agent was killed between the two
        // renames.
        replace(&data_dir, none).unwrap();
        fs::rename(&data_dir, directory(&data_dir)).unwrap();
        assert_eq!(unfinished::read_marker(&data_dir), Some(UnfinishedJob::Replacement));
        replace(&data_dir, none).unwrap();
        assert_eq!(fs::read_to_string(data_dir.join("PG_VERSION")).unwrap(), "new");
    }
}
