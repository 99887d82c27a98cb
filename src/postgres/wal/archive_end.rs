//! Makes sure that a new cluster gets the history of the cluster in the backups, and all of it if it has no target.
//!
//! By itself, PostgreSQL follows the highest timeline, which a promoted copy may have archived.
//!
//! Without a target, PostgreSQL takes the first file that it cannot fetch for the end of the archive, and begins a new
//! timeline there. Every later restore would follow that timeline.

use std::collections::BTreeMap;
use std::path::Path;

use tokio_util::sync::CancellationToken;

use pgherd_cluster::backup::Backup;
use pgherd_cluster::restore::{Branch, RestoreTarget};
use pgherd_cluster::{HistoryLine, Lsn, Timeline};

use super::restore_wal::{needed_segments, segment_number};
use super::wal_files::segment_name;
use crate::backup::pgbackrest::Archive;
use crate::client::replication::parse_history;
use crate::data::data_dir;
use crate::installation::Installation;
use crate::{PgError, conf};

/// The length of the name of a directory with segments: timeline and upper half of the position.
const DIRECTORY_DIGITS: usize = 16;

/// The last mark of a leader may arrive this late, in seconds.
const MARK_DELAY_S: i64 = 10;

/// A backup's last segment is archived before the backup ends. If its file is younger by this many seconds, the
/// repository is a copy without the times of the files.
const COPY_DELAY_S: i64 = 60;

/// No more timeline numbers are skipped: a stray file may have any name.
const MAX_SKIPPED: usize = 1_000;

/// How far an archive leads from a backup.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ArchiveEnd {
    /// The last timeline that a recovery reaches.
    pub timeline: Timeline,
    /// The first file that is missing although later WAL was written.
    pub gap: Option<String>,
}

/// The history of a cluster in its archive, and the last backup on it.
pub(crate) struct ArchivedHistory<'a> {
    pub backup: &'a Backup,
    pub timeline: Timeline,
    /// The timelines that lead to that one, each with its end.
    earlier: Vec<(Timeline, Lsn)>,
    archive: Archive<'a>,
    /// The directories and history files, without those of foreign timelines.
    files: BTreeMap<String, i64>,
}

impl<'a> ArchivedHistory<'a> {
    /// `None`: none of these backups is known to be on it. If the archive has the timeline `via`, later ones that do
    /// not come from it are passed over: a second primary has written them.
    pub(crate) async fn find(
        installation: &'a Installation,
        stanza: Option<&str>,
        mut backups: Vec<&'a Backup>,
        via: Option<Timeline>,
        cancel: &'a CancellationToken,
    ) -> Result<Option<Self>, PgError> {
        let Some((archive, cluster)) = Archive::of_backups(installation, stanza, &backups, cancel).await? else {
            return Ok(None);
        };
        backups.retain(|backup| backup.is_of(Some(&cluster)));
        let Some((last, first)) = backups.last().and_then(|last| Some((*last, timeline_of(&last.wal.0)?))) else {
            return Ok(None);
        };
        let (mut files, marks) = (archive.list(None).await?, archive.marked_timelines(&cluster).await?);
        let histories = files.iter().filter(|(name, _)| name.ends_with(".history"));
        let mut later = BTreeMap::from_iter(histories.filter_map(|(name, at)| Some((timeline_of(name)?, *at))));
        later.retain(|timeline, _| *timeline > first);
        let via = via.filter(|via| *via == first || later.contains_key(via));
        let mut branch = Branch { timeline: Some(first), lines: Vec::new() };
        for (latest, archived_at) in later.into_iter().rev() {
            let lines = parse_history(&archive.read(&latest.history_file()).await?);
            let is_via = via.is_none_or(|via| lines.iter().any(|line| line.timeline == via));
            let is_own = match marks.range(..=latest).next_back() {
                Some((marked, _)) if *marked < latest && is_copy(&archive, last).await? => {
                    !has_wal_beside(&archive, *marked, &lines, segment_size(last)).await?
                }
                Some(_) | None => !is_foreign(latest, archived_at, &marks),
            };
            if via == Some(latest) || (is_via && is_own) {
                branch = Branch { timeline: Some(latest), lines };
                break;
            }
            tracing::warn!("timeline {latest} in the archive is that of a second primary, and is not restored");
            files.retain(|name, _| timeline_of(name) != Some(latest));
        }
        let earlier = Vec::from_iter(branch.lines.iter().map(|line| (line.timeline, line.switch)));
        let found = backups.into_iter().rfind(|backup| backup.is_on(&branch)).zip(branch.timeline);
        Ok(found.map(|(backup, timeline)| Self { backup, timeline, earlier, archive, files }))
    }

    /// Lists the archive from the backup on. `None`: the WAL of the backup is unknown.
    pub(crate) async fn end(mut self) -> Result<Option<ArchiveEnd>, PgError> {
        let Some(since) = self.backup.wal.0.get(..DIRECTORY_DIGITS) else { return Ok(None) };
        let directories = self.files.keys().filter(|name| is_directory(name) && name.as_str() >= since);
        for directory in Vec::from_iter(directories.cloned()) {
            self.files.extend(self.archive.list(Some(&directory)).await?);
        }
        Ok(end(self.backup, &self.earlier, self.timeline, &self.files))
    }
}

/// The numbers without a history file in the archive of these backups, from the timeline after `reached` to the
/// highest one. PostgreSQL would begin the first such timeline again, and could not archive its segments.
pub(crate) async fn numbers_without_history(
    installation: &Installation,
    stanza: Option<&str>,
    backups: &[&Backup],
    reached: Timeline,
    cancel: &CancellationToken,
) -> Result<Vec<Timeline>, PgError> {
    let Some((archive, _)) = Archive::of_backups(installation, stanza, backups, cancel).await? else {
        return Ok(Vec::new());
    };
    let files = archive.list(None).await?;
    let highest = files.keys().filter_map(|name| timeline_of(name)).max().unwrap_or(reached);
    let later = (reached.0..=highest.0).skip(1).map(Timeline);
    Ok(later.filter(|timeline| !files.contains_key(&timeline.history_file())).take(MAX_SKIPPED).collect())
}

/// Whether no leader has shown this timeline, and one has shown an earlier one after its history was archived. A leader
/// may be lost before it shows its timeline, or run Patroni, but then the leader before it has stopped, too.
fn is_foreign(timeline: Timeline, archived_at: i64, marks: &BTreeMap<Timeline, i64>) -> bool {
    !marks.contains_key(&timeline) && marks.range(..timeline).any(|(_, at)| *at > archived_at + MARK_DELAY_S)
}

/// Whether the times of the files are those of a copying, so that [`is_foreign`] cannot be used.
async fn is_copy(archive: &Archive<'_>, backup: &Backup) -> Result<bool, PgError> {
    Ok(time_of_segment(archive, &backup.wal.1).await?.is_some_and(|at| at > backup.ended + COPY_DELAY_S))
}

/// Whether the cluster's timeline `own` has gone on where this history leaves it, or is not in this history.
async fn has_wal_beside(
    archive: &Archive<'_>,
    own: Timeline,
    history: &[HistoryLine],
    size: u64,
) -> Result<bool, PgError> {
    let Some(fork) = history.iter().find(|line| line.timeline == own) else { return Ok(true) };
    Ok(time_of_segment(archive, &segment_name(own, fork.switch.0 / size, size)).await?.is_some())
}

/// `None`: the archive lacks this segment.
async fn time_of_segment(archive: &Archive<'_>, name: &str) -> Result<Option<i64>, PgError> {
    Ok(archive.list(name.get(..DIRECTORY_DIGITS)).await?.remove(name))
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

    /// The history of timeline 2 was archived at the time 100.
    #[test]
    fn a_timeline_is_foreign_if_the_cluster_went_on_without_it() {
        for (marks, expected) in [
            (&[][..], false),
            (&[(1, 99)], false),
            (&[(1, 105)], false),
            (&[(1, 200)], true),
            (&[(1, 200), (2, 150)], false),
            (&[(1, 99), (3, 200)], false),
        ] {
            let marks = marks.iter().map(|(timeline, at)| (Timeline(*timeline), *at)).collect();
            assert_eq!(is_foreign(Timeline(2), 100, &marks), expected, "{marks:?}");
        }
    }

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
