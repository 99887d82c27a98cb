//! History files of a timeline whose fork this standby has passed. It fetches them from any upstream before it finds
//! that out. With them, PostgreSQL neither starts on the timeline `latest` nor follows another one with that number.

use std::path::{Path, PathBuf};

use pgherd_cluster::Timeline;

use super::LocalPosition;
use crate::PgError;
use crate::client::replication::parse_history;
use crate::conf::write;

/// The history files after the local timeline, if the last one has left it before the local position. Blocks.
pub(super) fn files(wal_dir: &Path, local: &LocalPosition) -> Vec<PathBuf> {
    let later = (local.timeline.0..u32::MAX).map(|before| wal_dir.join(Timeline(before + 1).history_file()));
    let later = Vec::from_iter(later.take_while(|path| path.exists()));
    let history = later.last().and_then(|path| std::fs::read_to_string(path).ok()).map(|text| parse_history(&text));
    let has_passed = history.iter().flatten().any(|line| line.timeline == local.timeline && line.switch < local.lsn);
    if has_passed { later } else { Vec::new() }
}

/// Removes these files, for a standby whose leader continues its WAL. It then fetches the leader's. Blocks.
pub(super) fn remove(wal_dir: &Path, local: &LocalPosition) -> Result<(), PgError> {
    let files = files(wal_dir, local);
    if let Some(last) = files.last() {
        tracing::warn!("{} is the history of another server than the leader, and is removed", last.display());
    }
    files.iter().try_for_each(|path| write::remove(path))
}

#[cfg(test)]
mod tests {
    use pgherd_cluster::Lsn;

    use super::*;

    #[test]
    fn only_a_fork_before_the_local_position_counts_also_behind_skipped_numbers() {
        let root = tempfile::tempdir().unwrap();
        for (number, text) in [(2, "# skipped\n"), (3, "1\t0/100\tx\n")] {
            std::fs::write(root.path().join(Timeline(number).history_file()), text).unwrap();
        }
        let at = |timeline, lsn| LocalPosition { in_recovery: true, timeline: Timeline(timeline), lsn: Lsn(lsn) };
        assert_eq!([at(1, 0x100), at(1, 0x101), at(3, 0x200)].map(|it| files(root.path(), &it).len()), [0, 2, 0]);
    }
}
