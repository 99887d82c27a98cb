//! Keeps the WAL that a rewound server needs.
//!
//! It first replays the WAL since the last common checkpoint, from the redo location on. The leader may have recycled
//! this WAL, and `pg_rewind` deletes local files that the leader does not have. New versions spare the segments since
//! the checkpoint record, but not those between redo location and record, which are many if the checkpoint was slow.
//! Without them the server would wait for WAL for ever.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::path::Path;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::conf::write;
use crate::installation::Installation;
use crate::wal::wal_files::{is_segment, segment_name, segment_size, segment_start, segment_timeline};
use crate::{PgError, blocking};
use pgherd_cluster::{Lsn, Timeline};
use pgherd_io::files::sync_parent;

use super::{missing, own_history};

/// The number of segments that are kept open, the latest ones. A process may usually open 1,024 files.
const MAX_OPEN: usize = 512;

/// Open WAL segments by name. Their content remains readable when `pg_rewind` has deleted them.
#[derive(Default)]
pub(super) struct OpenSegments(BTreeMap<String, File>);

impl OpenSegments {
    /// Opens the segments of a stopped server.
    pub(super) async fn open(installation: &Installation) -> Result<Self, PgError> {
        let wal_dir = installation.wal_dir();
        blocking(move || {
            let mut names = segments(&wal_dir);
            names.sort_unstable_by(|a, b| b[8..].cmp(&a[8..]));
            names.truncate(MAX_OPEN);
            let open = |name: String| Some((name.clone(), File::open(wal_dir.join(name)).ok()?));
            Ok(Self(names.into_iter().filter_map(open).collect()))
        })
        .await
    }

    /// Writes a deleted segment of the common history back. `false`: it was not open, or was truncated.
    fn put_back(&self, wal_dir: &Path, number: u64, needed: &NeededWal) -> io::Result<bool> {
        let start = Lsn(number * needed.segment_size);
        // Later segments contain the changes that the leader does not have.
        let is_it = |name: &str| needed.is_common(start) && needed.position(name) == Some(start);
        let Some((name, mut open)) = self.0.iter().rfind(|(name, _)| is_it(name)) else { return Ok(false) };
        if open.metadata()?.len() < needed.segment_size {
            return Ok(false);
        }
        // PostgreSQL deletes files with this prefix when it starts.
        let (temporary, path) = (wal_dir.join(format!("xlogtemp.{name}")), wal_dir.join(name));
        let mut copy = File::create(&temporary)?;
        copy.set_permissions(open.metadata()?.permissions())?;
        open.rewind()?;
        io::copy(&mut open, &mut copy)?;
        copy.sync_all()?;
        fs::rename(&temporary, &path)?;
        sync_parent(&path)?;
        Ok(true)
    }
}

/// The WAL that the rewound server replays first.
struct NeededWal {
    /// Where it begins.
    redo: Lsn,
    /// The timeline of this position.
    timeline: Timeline,
    /// Where the leader's history leaves this timeline. `None`: it is the leader's present one.
    fork: Option<Lsn>,
    segment_size: u64,
}

impl NeededWal {
    /// Whether the segment that begins here ends before the fork.
    fn is_common(&self, start: Lsn) -> bool {
        self.fork.is_none_or(|fork| start.0 + self.segment_size <= fork.0)
    }

    /// The start position of a segment. `None`: it is not part of the leader's history.
    fn position(&self, name: &str) -> Option<Lsn> {
        let start = segment_start(name, self.segment_size)?;
        let is_later = segment_timeline(name)? > self.timeline;
        (is_later != self.is_common(start)).then_some(start)
    }
}

/// Makes the WAL complete after a successful `pg_rewind`: writes deleted segments back, or fetches them from the
/// archive.
///
/// # Errors
///
/// Fails if a segment is in none of these places. Then the server cannot be recovered.
pub(super) async fn complete(
    installation: &Installation,
    open: OpenSegments,
    restore_command: Option<&str>,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let Ok(label) = fs::read_to_string(installation.data_dir().join("backup_label")) else {
        // There was nothing to rewind.
        return Ok(());
    };
    let Some((redo, timeline)) = recovery_start(&label) else {
        return Err(PgError::Refused("the backup_label that pg_rewind wrote has no start location".to_owned()));
    };
    let control = installation.control_data().await?;
    let newest = control.min_recovery_timeline.unwrap_or(timeline);
    let fork = own_history(installation, newest).iter().find(|line| line.timeline == timeline).map(|line| line.switch);
    let needed = Arc::new(NeededWal { redo, timeline, fork, segment_size: segment_size(installation).await? });
    let (wal_dir, open) = (installation.wal_dir(), Arc::new(open));
    remove_truncated(&wal_dir, needed.segment_size)?;
    let present = segments(&wal_dir).iter().filter_map(|name| needed.position(name)).collect();
    let mut missing = Vec::new();
    for number in gaps(&present, redo, control.min_recovery, needed.segment_size) {
        let (directory, open, wal) = (wal_dir.clone(), Arc::clone(&open), Arc::clone(&needed));
        let put_back = move || {
            let failed = |source| PgError::Io { path: directory.display().to_string(), source };
            open.put_back(&directory, number, &wal).map_err(failed)
        };
        if !blocking(put_back).await? {
            let is_common = needed.is_common(Lsn(number * needed.segment_size));
            missing.push(segment_name(if is_common { timeline } else { newest }, number, needed.segment_size));
        }
    }
    for name in missing {
        let is_fetched = match restore_command {
            Some(command) => missing::fetch_segment(installation, &name, command, cancel).await?,
            None => false,
        };
        if !is_fetched {
            return Err(PgError::Refused(format!(
                "the rewound server needs the WAL from {} on, but segment {name} exists neither here nor on the leader, \
                 and was not found in an archive: reinitialize this member",
                needed.redo
            )));
        }
    }
    Ok(())
}

/// `pg_rewind` truncates a segment before it copies it. If a checkpoint of the leader removes the segment in between,
/// it stays incomplete, and the server would wait for ever.
fn remove_truncated(wal_dir: &Path, segment_size: u64) -> Result<(), PgError> {
    let paths = segments(wal_dir).into_iter().map(|name| wal_dir.join(name));
    let mut truncated = paths.filter(|path| fs::metadata(path).is_ok_and(|it| it.len() < segment_size));
    truncated.try_for_each(|path| write::remove(&path))
}

/// The names of the segments in `pg_wal`.
fn segments(wal_dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(wal_dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).filter(|name| is_segment(name)).collect()
}

/// The redo location and its timeline in a `backup_label`.
fn recovery_start(label: &str) -> Option<(Lsn, Timeline)> {
    let line = label.lines().find_map(|line| line.strip_prefix("START WAL LOCATION: "))?;
    let (redo, file) = line.split_once(" (file ")?;
    Some((redo.parse().ok()?, segment_timeline(file.strip_suffix(')')?)?))
}

/// The numbers of the segments that are missing between the redo location and the last segment. `end` is the position
/// that the recovery must reach; the leader still has to send the WAL at the end.
fn gaps(present: &BTreeSet<Lsn>, redo: Lsn, end: Lsn, segment_size: u64) -> impl Iterator<Item = u64> {
    let first = redo.0 / segment_size;
    let last = present.last().map_or(first, |start| start.0.min(end.0) / segment_size);
    (first..=last.max(first)).filter(move |number| !present.contains(&Lsn(number * segment_size)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_begins_at_the_redo_location() {
        let label = "START WAL LOCATION: 0/3D0B7F8 (file 00000002000000000000003D)\nCHECKPOINT LOCATION: 0/8E3C208\n\
                     BACKUP METHOD: pg_rewind\nBACKUP FROM: standby\n";
        assert_eq!(recovery_start(label), Some((Lsn(0x3D0_B7F8), Timeline(2))));
        assert_eq!(recovery_start("CHECKPOINT LOCATION: 0/8E3C208\n"), None);
        assert_eq!(recovery_start("START WAL LOCATION: 0/3D0B7F8 (file x)\n"), None);
    }

    #[test]
    fn gaps_begin_at_the_redo_location() {
        let present = [10, 30, 50].map(Lsn).into();
        let gaps = |present: &BTreeSet<Lsn>, redo, end| gaps(present, Lsn(redo), Lsn(end), 10).collect::<Vec<_>>();
        assert_eq!(gaps(&present, 25, 59), [2, 4]);
        assert_eq!(gaps(&present, 25, 39), [2]);
        assert_eq!(gaps(&present, 55, 59), [0; 0]);
        assert_eq!(gaps(&present, 61, 69), [6]);
        assert_eq!(gaps(&BTreeSet::new(), 61, 99), [6]);
    }

    #[test]
    fn a_truncated_segment_counts_as_missing() {
        let root = tempfile::tempdir().unwrap();
        let (wal_dir, names) = (root.path(), [1, 2, 3].map(|number| segment_name(Timeline(1), number, 10)));
        names.iter().for_each(|name| fs::write(wal_dir.join(name), [0; 10]).unwrap());
        let open =
            OpenSegments(names.iter().map(|name| (name.clone(), File::open(wal_dir.join(name)).unwrap())).collect());
        fs::write(wal_dir.join(&names[0]), []).unwrap();
        fs::write(wal_dir.join(&names[1]), [0; 4]).unwrap();
        remove_truncated(wal_dir, 10).unwrap();
        let needed = NeededWal { redo: Lsn(15), timeline: Timeline(1), fork: None, segment_size: 10 };
        assert_eq!([1, 2].map(|number| open.put_back(wal_dir, number, &needed).unwrap()), [false; 2]);
        assert_eq!(segments(wal_dir), names[2..]);
    }

    /// The leader has left timeline 2 at position 35.
    #[test]
    fn only_the_common_history_is_written_back() {
        let root = tempfile::tempdir().unwrap();
        let wal_dir = root.path();
        let names = [(1, 2), (2, 2), (3, 2), (2, 3), (1, 1)]
            .map(|(timeline, number)| segment_name(Timeline(timeline), number, 10));
        let files = names.iter().map(|name| {
            fs::write(wal_dir.join(name), name).unwrap();
            (name.clone(), File::open(wal_dir.join(name)).unwrap())
        });
        let open = OpenSegments(files.collect());
        names.iter().for_each(|name| fs::remove_file(wal_dir.join(name)).unwrap());
        let needed = NeededWal { redo: Lsn(15), timeline: Timeline(2), fork: Some(Lsn(35)), segment_size: 10 };
        let found: Vec<bool> = (1..5).map(|number| open.put_back(wal_dir, number, &needed).unwrap()).collect();
        assert_eq!(found, [true, true, false, false]);
        // The leader's timeline 3 begins with a copy of the segment with the fork.
        assert_eq!([1, 3, 4].map(|name| needed.position(&names[name])), [Some(Lsn(20)), None, Some(Lsn(10))]);
        assert_eq!(needed.position(&segment_name(Timeline(3), 3, 10)), Some(Lsn(30)));
        let mut left = segments(wal_dir);
        left.sort();
        assert_eq!(left, [names[4].clone(), names[1].clone()]);
        assert_eq!(fs::read_to_string(wal_dir.join(&names[1])).unwrap(), names[1]);
    }
}
