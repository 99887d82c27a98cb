//! Keeps a primary from archiving the segments in which earlier timelines have ended.
//!
//! A standby that has received only a part of such a segment has no archive status for it. As a primary, it would
//! archive that part when it wants to remove the file. If the former leader has archived its own, longer version, the
//! archive refuses the file for ever, and no later WAL is archived. No restore needs it: the next timeline begins with
//! a copy. Patroni deletes all statuses before a crash recovery, which then marks such a part as ready; `pg_rewind`
//! copies that mark to other members.
//!
//! The same holds for a `.partial` file, if two members were promoted in the same segment.

use std::fs;
use std::path::Path;

use super::wal_files::{segment_start, segment_timeline};
use crate::client::replication::parse_history;

/// Marks them as archived. Blocks.
pub(crate) fn mark_archived(wal_dir: &Path) {
    let names =
        fs::read_dir(wal_dir).into_iter().flatten().flatten().filter_map(|it| it.file_name().into_string().ok());
    let segments = Vec::from_iter(names.filter_map(|name| Some((segment_timeline(segment_of(&name))?, name))));
    let Some((latest, _)) = segments.iter().max() else { return };
    let history = parse_history(&fs::read_to_string(wal_dir.join(latest.history_file())).unwrap_or_default());
    for (timeline, name) in &segments {
        let Some(line) = history.iter().find(|line| line.timeline == *timeline) else { continue };
        let Ok(size) = fs::metadata(wal_dir.join(name)).map(|metadata| metadata.len()) else { continue };
        let is_abandoned =
            segment_start(segment_of(name), size).is_some_and(|start| start.0.saturating_add(size) > line.switch.0);
        let [done, ready] = ["done", "ready"].map(|status| wal_dir.join(format!("archive_status/{name}.{status}")));
        if is_abandoned
            && !done.exists()
            && let Err(error) = fs::rename(ready, &done).or_else(|_| fs::write(&done, ""))
        {
            tracing::warn!("cannot write {}: {error}", done.display());
        }
    }
}

fn segment_of(name: &str) -> &str {
    name.strip_suffix(".partial").unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::wal_files::segment_name;
    use pgherd_cluster::Timeline;

    const SIZE: u64 = 1 << 20;

    #[test]
    fn only_segments_beyond_the_end_of_their_timeline_are_marked() {
        // Timeline 1 ends within segment 5, and timeline 2 with the end of segment 7.
        let cases = [
            (1, 4, None, None),
            (1, 5, None, Some("done")),
            (1, 6, Some("ready"), Some("done")),
            (2, 5, None, None),
            (2, 6, Some("ready"), Some("ready")),
            (2, 7, None, None),
            (2, 8, None, Some("done")),
            (3, 8, None, None),
        ];
        let root = tempfile::tempdir().unwrap();
        let (wal_dir, name) = (root.path(), |timeline, number| segment_name(Timeline(timeline), number, SIZE));
        let status = |name: &str, status: &str| wal_dir.join(format!("archive_status/{name}.{status}"));
        fs::create_dir(wal_dir.join("archive_status")).unwrap();
        fs::write(wal_dir.join("00000003.history"), "1\t0/50A700\tno target\n\n2\t0/800000\tno target\n").unwrap();
        for (timeline, number, before, _) in cases {
            let name = name(timeline, number);
            fs::File::create(wal_dir.join(&name)).unwrap().set_len(SIZE).unwrap();
            before.into_iter().for_each(|before| fs::write(status(&name, before), "").unwrap());
        }
        let partial = name(1, 5) + ".partial";
        fs::copy(wal_dir.join(name(1, 5)), wal_dir.join(&partial)).unwrap();
        fs::write(status(&partial, "ready"), "").unwrap();
        mark_archived(wal_dir);
        assert!(status(&partial, "done").exists() && !status(&partial, "ready").exists());
        for (timeline, number, _, after) in cases {
            let found = ["done", "ready"].into_iter().filter(|it| status(&name(timeline, number), it).exists());
            assert_eq!(Vec::from_iter(found), Vec::from_iter(after), "segment {number} of timeline {timeline}");
        }
    }
}
