//! The files that a standby has recycled for future WAL. A busy one has hundreds. A promotion removes them one after
//! the other, each with an `fsync`, before it accepts writes. So the agent moves them out of its way.

use std::io::Read as _;
use std::path::Path;

use super::wal_files::{is_segment, segment_start};

/// So many stay, because the new primary needs them at once.
const KEPT: usize = 3;

/// PostgreSQL removes files with the prefix `xlogtemp.` in a crash recovery, if the agent has not done so.
const PREFIX: &str = "xlogtemp.pgherd.";

/// Renames the unused segments after the last used one. The server must receive no WAL. Blocks.
pub(crate) fn set_aside(wal_dir: &Path) {
    let mut segments = Vec::from_iter(names(wal_dir).filter(|name| is_segment(name)));
    segments.sort();
    let unused = segments.iter().rev().take_while(|name| is_unused(wal_dir, name) == Some(true)).count();
    // Without any used segment, these files have another format.
    for name in segments.iter().rev().take(if unused < segments.len() { unused.saturating_sub(KEPT) } else { 0 }) {
        let _ = std::fs::rename(wal_dir.join(name), wal_dir.join(format!("{PREFIX}{name}")));
    }
}

/// Deletes what was set aside. Blocks.
pub(crate) fn delete(wal_dir: &Path) {
    names(wal_dir)
        .filter(|name| name.starts_with(PREFIX))
        .for_each(|name| drop(std::fs::remove_file(wal_dir.join(name))));
}

fn names(wal_dir: &Path) -> impl Iterator<Item = String> {
    std::fs::read_dir(wal_dir).into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok())
}

/// Whether the first page was written for an earlier position than the name says. Its header has that at the byte 8.
fn is_unused(wal_dir: &Path, name: &str) -> Option<bool> {
    let (mut file, mut header) = (std::fs::File::open(wal_dir.join(name)).ok()?, [0; 16]);
    file.read_exact(&mut header).ok()?;
    let start = segment_start(name, file.metadata().ok()?.len())?;
    Some(u64::from_ne_bytes(header[8..].try_into().ok()?) < start.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::wal_files::segment_name;
    use pgherd_cluster::Timeline;

    const SIZE: u64 = 1 << 20;

    #[test]
    fn only_segments_without_wal_are_deleted() {
        // For the segments from 10 on, the segment for which each was last written; and how many stay.
        for (written_for, staying) in [
            (&[10, 11, 2, 3, 4, 5, 0, 7][..], 5),
            (&[10, 11, 2, 3], 4),
            (&[10, 1, 2, 3, 4, 5, 16], 7),
            (&[1, 2, 3, 4, 5], 5),
        ] {
            let wal_dir = tempfile::tempdir().unwrap();
            let name = |number| segment_name(Timeline(2), number, SIZE);
            for (number, written_for) in (10..).zip(written_for) {
                let mut bytes = [[0; 8], (written_for * SIZE).to_ne_bytes()].concat();
                bytes.resize(usize::try_from(SIZE).unwrap(), 0);
                std::fs::write(wal_dir.path().join(name(number)), bytes).unwrap();
            }
            set_aside(wal_dir.path());
            delete(wal_dir.path());
            let mut left = Vec::from_iter(names(wal_dir.path()));
            left.sort();
            assert_eq!(left, Vec::from_iter((10..10 + staying).map(name)), "{written_for:?}");
        }
    }
}
