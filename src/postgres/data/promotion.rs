//! Remembers that a standby is being promoted.
//!
//! After a promotion request, PostgreSQL first replays all WAL that it can get. With a slow `restore_command` this can
//! take minutes, and the agent that requested the promotion may die. The next agent would see an ordinary standby,
//! because `pg_is_in_recovery()` is true until the end and PostgreSQL soon removes the signal file. If that agent let
//! another member take the leader key, there would be two primaries.
//!
//! Therefore the agent writes a marker file with the postmaster's identity into the data directory, and syncs it to
//! disk, before it requests the promotion. The request is void when the postmaster exits, so a marker for another
//! process has no effect. For the same reason a marker in a copy of the data directory does no harm.
//!
//! Promotions requested by Patroni or an operator leave no marker.
//! [`crate::client::query::is_promotion_ongoing`] detects them.

use std::path::{Path, PathBuf};

use super::data_dir;
use crate::PgError;
use crate::conf::write;
use crate::processes::process::Postmaster;
use pgherd_cluster::ArchiveNeed;

/// The name of the marker file in the data directory.
const MARKER: &str = "pgherd.promotion";

/// The signal file of `pg_ctl promote`. PostgreSQL removes it after reading it.
const SIGNAL: &str = "promote";

/// Writes the marker for this server. Must be called before the promotion is requested. A marker that this
/// server has already stays: the script that fetches WAL reads its time and its `need`.
///
/// # Errors
///
/// Fails if the marker cannot be written or synced. The promotion must not be requested then.
pub(crate) fn write_marker(directory: &Path, postmaster: Postmaster, need: ArchiveNeed) -> Result<(), PgError> {
    if noted_need(directory, postmaster).is_some() {
        return Ok(());
    }
    let text = format!(
        "{} {} {}\nProcess number and start time of the server that was told to promote, and its need of archived WAL. \
         The agent removes this file.\n",
        postmaster.pid,
        postmaster.start_ticks,
        need.as_str()
    );
    write::replace(&marker_path(directory), &text, data_dir::file_modes(directory).file).map(drop)
}

/// Removes the marker: the server is a primary, or the promotion was not requested.
pub(crate) fn remove_marker(directory: &Path) {
    if let Err(error) = write::remove(&marker_path(directory)) {
        tracing::warn!("{error}; the file has no effect any more");
    }
}

/// Whether the promotion of this server was requested, according to the marker or the signal file.
pub(crate) fn is_requested(directory: &Path, postmaster: Postmaster) -> bool {
    noted_need(directory, postmaster).is_some() || directory.join(SIGNAL).exists()
}

/// `None`: there is no marker for this server. The markers of earlier versions name no need.
pub(crate) fn noted_need(directory: &Path, postmaster: Postmaster) -> Option<ArchiveNeed> {
    let text = std::fs::read_to_string(marker_path(directory)).ok()?;
    let mut words = text.lines().next()?.split(' ');
    let is_own = words.next()? == postmaster.pid.to_string() && words.next()? == postmaster.start_ticks.to_string();
    is_own.then(|| words.next().and_then(ArchiveNeed::parse).unwrap_or_default())
}

/// The path of the marker. The file exists while a server is being promoted.
pub(crate) fn marker_path(directory: &Path) -> PathBuf {
    directory.join(MARKER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_is_valid_for_one_postmaster() {
        let dir = tempfile::tempdir().unwrap();
        let postmaster = Postmaster { pid: 42, start_ticks: 7 };
        assert!(!is_requested(dir.path(), postmaster));
        // As version 0.1 wrote it.
        std::fs::write(marker_path(dir.path()), "42 7\nProcess number and start time of the server\n").unwrap();
        assert_eq!(noted_need(dir.path(), postmaster), Some(ArchiveNeed::Unlikely));
        remove_marker(dir.path());
        for need in [ArchiveNeed::Likely, ArchiveNeed::None] {
            write_marker(dir.path(), postmaster, need).unwrap();
            assert_eq!(noted_need(dir.path(), postmaster), Some(ArchiveNeed::Likely));
        }
        assert!(is_requested(dir.path(), postmaster));
        for other in [Postmaster { pid: 43, ..postmaster }, Postmaster { start_ticks: 8, ..postmaster }] {
            assert!(!is_requested(dir.path(), other), "{other:?} has been started since");
        }
        remove_marker(dir.path());
        remove_marker(dir.path());
        assert!(!is_requested(dir.path(), postmaster));
        std::fs::write(dir.path().join(SIGNAL), "").unwrap();
        assert!(is_requested(dir.path(), postmaster), "an order of others that the server has not read yet");
    }

    #[test]
    fn a_marker_that_cannot_be_written_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let gone = dir.path().join("gone");
        let error = write_marker(&gone, Postmaster { pid: 42, start_ticks: 7 }, ArchiveNeed::None).unwrap_err();
        assert!(error.to_string().contains("gone"), "{error}");
    }

    #[test]
    fn what_releases_have_stored_opens_whole() {
        let dir = tempfile::tempdir().unwrap();
        for text in pgherd_testing::released::texts(MARKER) {
            std::fs::write(marker_path(dir.path()), &text).unwrap();
            let words = Vec::from_iter(text.lines().next().unwrap().split(' '));
            let postmaster = Postmaster { pid: words[0].parse().unwrap(), start_ticks: words[1].parse().unwrap() };
            let need = noted_need(dir.path(), postmaster).unwrap();
            assert!(words.get(2).is_none_or(|word| *word == need.as_str()), "{text}");
        }
    }
}
