//! Makes sure that a new cluster which is to get all archived WAL does get it.
//!
//! Without a target, PostgreSQL takes the first file that it cannot fetch for the end of the archive, and begins a new
//! timeline there. Every later restore would follow that timeline.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use tokio_util::sync::CancellationToken;

use pgherd_cluster::backup::Backup;
use pgherd_cluster::restore::RestoreTarget;
use pgherd_cluster::{Lsn, Timeline};

use super::restore_wal::{needed_segments, segment_number};
use crate::backup::pgbackrest::Archive;
use crate::client::replication::parse_history;
use crate::data::data_dir;
use crate::installation::Installation;
use crate::{PgError, conf};

/// The length of the name of a directory with segments: timeline and upper half of the position.
const DIRECTORY_DIGITS: usize = 16;

/// How far an archive leads from a backup.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ArchiveEnd {
    /// The last timeline that a recovery reaches.
    pub timeline: Timeline,
    /// The first file that is missing although later WAL was written.
    pub gap: Option<String>,
}

/// Lists the archive from this backup on. `None`: the WAL of the backup is unknown. If the archive has the timeline
/// `via`, later ones that do not come from it are passed over: a second primary has written them.
pub(crate) async fn find(
    installation: &Installation,
    stanza: Option<&str>,
    backup: &Backup,
    via: Option<Timeline>,
    cancel: &CancellationToken,
) -> Result<Option<ArchiveEnd>, PgError> {
    let (Some(first), Some(since)) = (timeline_of(&backup.wal.0), backup.wal.0.get(..DIRECTORY_DIGITS)) else {
        return Ok(None);
    };
    let archive = Archive::open(installation, stanza, cancel).await?;
    let mut files = archive.list(None).await?;
    let directories = files.keys().filter(|name| is_directory(name) && name.as_str() >= since);
    for directory in Vec::from_iter(directories.cloned()) {
        files.extend(archive.list(Some(&directory)).await?);
    }
    let histories = files.keys().filter(|name| name.ends_with(".history")).filter_map(|name| timeline_of(name));
    let later = BTreeSet::from_iter(histories.filter(|timeline| *timeline > first));
    let via = via.filter(|via| *via == first || later.contains(via));
    for latest in later.into_iter().rev() {
        let lines = parse_history(&archive.read(&latest.history_file()).await?);
        if via.is_none_or(|via| via == latest || lines.iter().any(|line| line.timeline == via)) {
            let earlier = Vec::from_iter(lines.iter().map(|line| (line.timeline, line.switch)));
            return Ok(end(backup, &earlier, latest, &files));
        }
        tracing::warn!("timeline {latest} in the archive is that of a second primary, and is not restored");
        files.retain(|name, _| timeline_of(name) != Some(latest));
    }
    Ok(end(backup, &[], first, &files))
}

/// `earlier`: the timelines that lead to the `latest` one with a history, each with its end.
fn end(
    backup: &Backup,
    earlier: &[(Timeline, Lsn)],
    latest: Timeline,
    files: &BTreeMap<String, i64>,
) -> Option<ArchiveEnd> {
    let size = segment_size(backup);
    let segments = || files.keys().filter(|name| name.len() == backup.wal.0.len());
    let own = segments().filter(|name| timeline_of(name) == Some(latest)).filter_map(|name| segment_number(name, size));
    let end = own.max().map(|last| Lsn((last + 1) * size)).or(earlier.last().map(|(_, switch)| *switch))?;
    let needed = needed_segments(backup, &RestoreTarget::End, &[earlier, &[(latest, end)]].concat(), size)?;
    let mut reached = timeline_of(&backup.wal.0)?;
    // The copy of a segment on an earlier timeline lacks what the later one has written.
    for name in needed.into_iter().filter_map(|mut names| names.pop()) {
        if !files.contains_key(&name) {
            return Some(ArchiveEnd { timeline: reached, gap: Some(name) });
        }
        reached = timeline_of(&name)?;
    }
    let without_history = segments().filter_map(|name| timeline_of(name)).filter(|timeline| *timeline > latest).max();
    Some(ArchiveEnd { timeline: latest, gap: without_history.map(Timeline::history_file) })
}

/// The size in bytes with which the backup's last segment contains its end. No control file is there to be asked yet.
fn segment_size(backup: &Backup) -> u64 {
    const USUAL: u64 = 16 << 20;
    let fits = |size: &u64| segment_number(&backup.wal.1, *size) == Some(backup.end_lsn.0.saturating_sub(1) / size);
    std::iter::once(USUAL).chain((20..=30).map(|bits| 1 << bits)).find(fits).unwrap_or(USUAL)
}

fn is_directory(name: &str) -> bool {
    name.len() == DIRECTORY_DIGITS && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn timeline_of(file: &str) -> Option<Timeline> {
    u32::from_str_radix(file.get(..8)?, 16).ok().map(Timeline)
}

/// Lets the recovery of restored data fail at a file that pgBackRest cannot read. That program ends with 1 only for a
/// missing file, and PostgreSQL gives up only above 125. Blocks.
pub(crate) fn fail_at_damage(data_dir: &Path) -> Result<(), PgError> {
    let path = data_dir.join("postgresql.auto.conf");
    let text = std::fs::read(&path).map_err(|source| PgError::Io { path: path.display().to_string(), source })?;
    let strict = |line: &str| match line.strip_suffix('\'').filter(|_| line.starts_with("restore_command")) {
        Some(command) => format!("{command} || exit $(($? == 1 ? 1 : 255))'\n"),
        None => format!("{line}\n"),
    };
    let text = String::from_iter(String::from_utf8_lossy(&text).lines().map(strict));
    conf::write::replace(&path, &text, data_dir::file_modes(data_dir).file).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::wal_files::segment_name;
    use pgherd_cluster::backup::BackupKind;

    /// The backup is in segment 3. Timeline 2 begins in segment 5, and timeline 4 in segment 7.
    #[test]
    fn only_a_gap_before_later_wal_is_one() {
        for size in [1 << 20, 16 << 20, 1 << 30] {
            let name = |short: &str| {
                let (timeline, number) = short.split_once('/').unwrap();
                segment_name(Timeline(timeline.parse().unwrap()), number.parse().unwrap(), size)
            };
            let plain = pgherd_cluster::fixtures::backup(BackupKind::Full, 1);
            let backup = Backup { wal: (name("1/3"), name("1/3")), end_lsn: Lsn(3 * size + 9), ..plain };
            let earlier = [(Timeline(1), Lsn(5 * size + 9)), (Timeline(2), Lsn(7 * size + 9))];
            for (archived, timeline, gap) in [
                ("1/3 1/4 2/5 2/6 4/7 4/8", 4, None),
                ("1/3 1/4 2/5 2/6", 4, None),
                ("1/3 1/4 1/9 2/5 2/6 3/9 4/7", 4, None),
                ("1/3 2/5 2/6 4/7 4/8", 1, Some(name("1/4"))),
                ("1/3 1/4 1/5 2/6 4/7", 1, Some(name("2/5"))),
                ("1/3 1/4 2/5", 2, Some(name("2/6"))),
                ("1/3 1/4 2/5 2/6 4/7 4/9", 4, Some(name("4/8"))),
                ("1/3 1/4 2/5 2/6 4/7 5/8", 4, Some("00000005.history".to_owned())),
            ] {
                let files = archived.split(' ').map(|short| (name(short), 0)).collect();
                let expected = ArchiveEnd { timeline: Timeline(timeline), gap };
                assert_eq!(end(&backup, &earlier, Timeline(4), &files), Some(expected), "{archived}, {size}");
            }
        }
    }
}
