//! Checks before a restore whether the archive has the WAL from the backup to the target.
//!
//! A restore that would work must not be refused. So a segment counts as missing only if recovery certainly needs it,
//! and if PostgreSQL does not still have to archive it.

use std::collections::BTreeMap;
use std::ops::Range;

use tokio_util::sync::CancellationToken;

use pgherd_cluster::backup::Backup;
use pgherd_cluster::restore::RestoreTarget;
use pgherd_cluster::{Lsn, Timeline};

use super::archive_gap::is_ready;
use super::wal_files::{segment_name, segment_size};
use crate::backup::pgbackrest;
use crate::installation::Installation;
use crate::{PgError, blocking};

/// The missing segments, in the order of the WAL. `timelines` lead to the target, each with its end. The last one ends
/// at the server's present position.
pub(crate) async fn missing(
    installation: &Installation,
    backup: &Backup,
    target: &RestoreTarget,
    timelines: &[(Timeline, Lsn)],
    cancel: &CancellationToken,
) -> Result<Vec<String>, PgError> {
    let needed = needed_segments(backup, target, timelines, segment_size(installation).await?);
    let needed = needed.ok_or_else(|| PgError::Refused("the WAL segments of the backup are unknown".to_owned()))?;
    let (wal_dir, names) = (installation.wal_dir(), needed.concat());
    // This comes first, because PostgreSQL may archive these files while the archive is listed.
    let split = move || Ok(names.into_iter().partition::<Vec<String>, _>(|name| is_ready(&wal_dir, name)));
    let (ready, others) = blocking(split).await?;
    let mut found = pgbackrest::archived_files(installation, &others, cancel).await?;
    found.extend(ready.into_iter().map(|name| (name, i64::MAX)));
    Ok(missing_segments(needed, &found, backup, target))
}

/// The segments from the beginning of the backup to the target, each with the names under which recovery finds it: a
/// timeline begins with a copy of the segment in which the one before it ends. `None`: the backup's WAL is unknown.
pub fn needed_segments(
    backup: &Backup,
    target: &RestoreTarget,
    timelines: &[(Timeline, Lsn)],
    segment_size: u64,
) -> Option<Vec<Vec<String>>> {
    let first = segment_number(&backup.wal.0, segment_size)?;
    let last = segment_number(&backup.wal.1, segment_size)?;
    // PostgreSQL still writes to this segment.
    let present = timelines.last()?.1.0 / segment_size;
    let end = match target {
        RestoreTarget::Time(_) | RestoreTarget::End => present,
        RestoreTarget::Lsn(lsn) => lsn.0.div_ceil(segment_size),
        // The positions of these targets are unknown: only the WAL of the backup is certainly needed.
        RestoreTarget::Name(_) | RestoreTarget::Xid(_) | RestoreTarget::Immediate => last + 1,
    };
    let (mut begin, mut spans) = (0, Vec::new());
    for (timeline, end) in timelines {
        let end = end.0 / segment_size;
        spans.push((*timeline, begin..=end));
        begin = end;
    }
    let names = |number: u64| {
        let timelines = spans.iter().filter(|(_, span)| span.contains(&number));
        timelines.map(|(timeline, _)| segment_name(*timeline, number, segment_size)).collect()
    };
    Some((first..end.min(present)).map(names).collect())
}

pub(crate) fn segment_number(name: &str, segment_size: u64) -> Option<u64> {
    let part = |range: Range<usize>| u64::from_str_radix(name.get(range)?, 16).ok();
    Some(part(8..16)? * ((1_u64 << 32) / segment_size) + part(16..24)?)
}

/// The segments without a file in `found`, which contains the time at which each file was archived.
pub fn missing_segments(
    mut needed: Vec<Vec<String>>,
    found: &BTreeMap<String, i64>,
    backup: &Backup,
    target: &RestoreTarget,
) -> Vec<String> {
    if let RestoreTarget::Time(time) = target {
        // The position of this time is unknown. It is after the backup, and after all WAL that was archived earlier.
        let is_before =
            |name: &String| *name == backup.wal.1 || found.get(name).is_some_and(|at| *at < time.as_second());
        let last = needed.iter().rposition(|names| names.iter().any(is_before));
        needed.truncate(last.map_or(0, |last| last + 1));
    }
    // The copy of a segment on an earlier timeline lacks what the later one has written. Only a target may be in it.
    let passed = needed.len().saturating_sub(usize::from(*target != RestoreTarget::End));
    for names in &mut needed[..passed] {
        names.drain(..names.len().saturating_sub(1));
    }
    needed.retain(|names| !names.iter().any(|name| found.contains_key(name)));
    needed.into_iter().filter_map(|mut names| names.pop()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::backup::BackupKind;

    const SEGMENT: u64 = 16 << 20;

    /// The missing segments for a restore from a backup in the segments 3 and 4. The first timeline has ended in
    /// segment 6, and the server writes to segment 9 of the second one. `archived`: short names with their times.
    fn missing(target: &RestoreTarget, archived: &[(&str, i64)]) -> Vec<String> {
        let wal = ["000000010000000000000003", "000000010000000000000004"].map(str::to_owned);
        let backup = Backup { wal: wal.into(), ..pgherd_cluster::fixtures::backup(BackupKind::Full, 40) };
        let timelines = [(Timeline(1), Lsn(6 * SEGMENT + 100)), (Timeline(2), Lsn(9 * SEGMENT + 100))];
        let needed = needed_segments(&backup, target, &timelines, SEGMENT).unwrap();
        let found = archived.iter().map(|(name, at)| (format!("{}00000000{}", &name[..8], &name[8..]), *at)).collect();
        missing_segments(needed, &found, &backup, target)
    }

    const ARCHIVED: [(&str, i64); 6] = [
        ("0000000100000003", 30),
        ("0000000100000004", 40),
        ("0000000100000005", 50),
        ("0000000200000006", 60),
        ("0000000200000007", 70),
        ("0000000200000008", 80),
    ];

    fn without(segment: usize) -> Vec<(&'static str, i64)> {
        ARCHIVED.into_iter().filter(|(name, _)| !name.ends_with(&segment.to_string())).collect()
    }

    #[test]
    fn a_restore_across_a_failover_needs_the_wal_of_both_timelines() {
        assert!(missing(&RestoreTarget::End, &ARCHIVED).is_empty());
        assert_eq!(missing(&RestoreTarget::End, &without(5)), ["000000010000000000000005"]);
        assert_eq!(missing(&RestoreTarget::End, &without(6)), ["000000020000000000000006"]);
        // The old leader has archived the segment in which its timeline ends.
        let both = [without(6), vec![("0000000100000006", 60)]].concat();
        assert_eq!(missing(&RestoreTarget::End, &both), ["000000020000000000000006"]);
        assert!(missing(&RestoreTarget::Lsn(Lsn(6 * SEGMENT + 1)), &both).is_empty());
        // WAL that the old leader has written after the failover does not help.
        let other = [without(7), vec![("0000000100000007", 70)]].concat();
        assert_eq!(missing(&RestoreTarget::End, &other), ["000000020000000000000007"]);
    }

    #[test]
    fn wal_after_the_target_is_not_needed() {
        let lsn = |segment: u64| RestoreTarget::Lsn(Lsn(segment * SEGMENT + 1));
        assert!(missing(&lsn(6), &without(7)).is_empty());
        assert_eq!(missing(&lsn(7), &without(7)).len(), 1);
        // PostgreSQL has not archived this position yet.
        assert!(missing(&lsn(9), &ARCHIVED).is_empty());
        for target in [RestoreTarget::Immediate, RestoreTarget::Xid(7), RestoreTarget::Name("own".to_owned())] {
            assert!(missing(&target, &without(5)).is_empty(), "{target:?}");
            assert_eq!(missing(&target, &without(4)).len(), 1, "{target:?}");
        }
    }

    #[test]
    fn a_time_is_after_the_wal_that_was_archived_before_it() {
        let time = |second| RestoreTarget::Time(jiff::Timestamp::from_second(second).unwrap());
        assert_eq!(missing(&time(71), &without(5)), ["000000010000000000000005"]);
        // The target may be in segment 5 or before it.
        assert!(missing(&time(60), &without(5)).is_empty());
        assert_eq!(missing(&time(41), &without(4)), ["000000010000000000000004"]);
    }
}
