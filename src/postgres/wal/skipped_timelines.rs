//! Timeline numbers that the next promotion must not take.

use std::path::{Path, PathBuf};

use pgherd_cluster::Timeline;
use pgherd_io::files;

use super::wal_fetch;
use crate::PgError;
use crate::client::replication::parse_history;
use crate::conf::write;

/// Makes PostgreSQL skip these timeline numbers: it takes the next number without a history file. A history file
/// without entries is no branch of any timeline, so a running standby does not follow it.
pub(crate) fn reserve_timelines(wal_dir: &Path, taken: &[Timeline]) -> Result<(), PgError> {
    if let (Some(first), Some(last)) = (taken.first(), taken.last()) {
        tracing::info!(
            "other servers may have started the timelines {first} to {last}: these numbers are skipped here"
        );
    }
    for timeline in taken {
        let path = wal_dir.join(timeline.history_file());
        match files::create_private(&path, format!("{}\n", wal_fetch::SKIPPED_TIMELINE).as_bytes()) {
            Ok(()) => {}
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
            Err(source) => return Err(PgError::Io { path: path.display().to_string(), source }),
        }
    }
    Ok(())
}

/// Removes the reserved timelines after `own` if the promotion was not completed. A standby starts on the newest
/// timeline that has a history file, and PostgreSQL refuses to start if that is no branch of its own one.
pub(crate) fn release_timelines(wal_dir: &Path, own: Timeline) -> Result<(), PgError> {
    let later = (own.0 + 1..).map(|number| wal_dir.join(Timeline(number).history_file()));
    let later: Vec<PathBuf> = later.take_while(|path| path.exists()).collect();
    // A real timeline after a reserved one may have WAL here. PostgreSQL finds it only if no number is missing.
    let is_reserved = |path: &&PathBuf| std::fs::read_to_string(path).is_ok_and(|text| parse_history(&text).is_empty());
    later.iter().rev().take_while(is_reserved).try_for_each(|path| write::remove(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_timelines_are_released_unless_a_real_one_follows() {
        let root = tempfile::tempdir().unwrap();
        let path = |number: u32| root.path().join(Timeline(number).history_file());
        let left = || (2..=5).filter(|number| path(*number).exists()).collect::<Vec<_>>();
        std::fs::write(path(4), "1\t0/3000148\tx\n").unwrap();
        reserve_timelines(root.path(), &[2, 3, 4, 5].map(Timeline)).unwrap();
        assert_eq!(parse_history(&std::fs::read_to_string(path(4)).unwrap()).len(), 1, "it exists already");
        release_timelines(root.path(), Timeline(1)).unwrap();
        assert_eq!(left(), [2, 3, 4]);
        std::fs::remove_file(path(4)).unwrap();
        release_timelines(root.path(), Timeline(2)).unwrap();
        assert_eq!(left(), [2]);
    }
}
