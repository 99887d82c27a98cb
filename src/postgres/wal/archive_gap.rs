//! Finds WAL that an earlier primary has not archived before it was lost.
//!
//! With `archive_mode=on`, a standby archives nothing, and marks each file that it receives as archived. If the primary
//! is lost while its archive does not work, no server would archive these files, and no backup from before the failover
//! could be restored to a later time. So the new primary compares the archive with the WAL between the last backup and
//! its own timeline. It marks the missing files as ready, and PostgreSQL archives them.
//!
//! Only missing files are marked. pgBackRest refuses a segment if the archive has another one with the same name, and
//! PostgreSQL would never get beyond it.

use std::fs;
use std::path::Path;

use tokio_util::sync::CancellationToken;

use pgherd_cluster::restore::Branch;
use pgherd_cluster::{HistoryLine, Lsn, Timeline};
use pgherd_config::PostgresConfig;

use super::wal_files::{segment_name, segment_size};
use crate::backup::pgbackrest;
use crate::installation::Installation;
use crate::{PgError, blocking};

/// The files that the archive lacked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArchiveGap {
    /// This server has them, and archives them now.
    pub found: Vec<String>,
    /// This server does not have them any more.
    pub lost: Vec<String>,
}

/// Archives the missing files of the timelines before that of the branch, from the position `since` on. Does nothing if
/// the operator has an `archive_command` of his own: only the archive of the backups is known.
pub(crate) async fn close(
    installation: &Installation,
    since: Lsn,
    branch: &Branch,
    cancel: &CancellationToken,
) -> Result<ArchiveGap, PgError> {
    if !archives_to_repository(&installation.config()) {
        return Ok(ArchiveGap::default());
    }
    let segment_size = segment_size(installation).await?;
    let (wal_dir, needed) = (installation.wal_dir(), needed_files(branch, since, segment_size));
    let place = wal_dir.clone();
    let is_unmarked = move |name: &String| !is_ready(&place, name);
    let mut missing: Vec<String> = blocking(move || Ok(needed.into_iter().filter(is_unmarked).collect())).await?;
    if missing.is_empty() {
        return Ok(ArchiveGap::default());
    }
    let archived = pgbackrest::archived_files(installation, &missing, cancel).await?;
    missing.retain(|name| !archived.contains_key(name));
    blocking(move || archive(&wal_dir, missing)).await
}

/// Whether `archive_command` is that of the section `backup`.
pub fn archives_to_repository(config: &PostgresConfig) -> bool {
    let command = config.backup.as_ref().map(|backup| backup.archive_command(&config.data_dir));
    command.is_some() && config.parameters.get("archive_command") == command.as_ref()
}

/// Whether this file is marked as ready: then PostgreSQL archives it without help.
pub(crate) fn is_ready(wal_dir: &Path, name: &str) -> bool {
    wal_dir.join(format!("archive_status/{name}.ready")).exists()
}

/// The names of the files that lead from this position to the present timeline. The last segment of a timeline is not
/// needed, because the next timeline begins with a copy of it. But to find the latest timeline, PostgreSQL requests
/// history files in the order of their numbers, up to the first one that is missing. So those of numbers that a
/// promotion has skipped are needed, too.
fn needed_files(branch: &Branch, since: Lsn, segment_size: u64) -> Vec<String> {
    let lines: Vec<&HistoryLine> = branch.lines.iter().filter(|line| line.switch > since).collect();
    let (Some(first), Some(present)) = (lines.first(), branch.timeline) else { return Vec::new() };
    let numbers = first.timeline.0.max(2)..present.0;
    let mut files: Vec<String> = numbers.map(|number| Timeline(number).history_file()).collect();
    let mut next = since.0 / segment_size;
    for HistoryLine { timeline, switch, .. } in lines {
        let last = switch.0 / segment_size;
        files.extend((next..last).map(|number| segment_name(*timeline, number, segment_size)));
        next = last;
    }
    files
}

/// Marks these files as ready. PostgreSQL archives them within a minute, or together with the next segment.
fn archive(wal_dir: &Path, missing: Vec<String>) -> Result<ArchiveGap, PgError> {
    let mut gap = ArchiveGap::default();
    for name in missing {
        if !wal_dir.join(&name).is_file() {
            gap.lost.push(name);
            continue;
        }
        let [done, ready] = ["done", "ready"].map(|mark| wal_dir.join(format!("archive_status/{name}.{mark}")));
        let marked = fs::rename(done, &ready).or_else(|_| fs::write(&ready, ""));
        marked.map_err(|source| PgError::Io { path: ready.display().to_string(), source })?;
        gap.found.push(name);
    }
    Ok(gap)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 16 << 20;

    #[test]
    fn complete_segments_and_history_files_lead_to_the_present_timeline() {
        let line = |timeline, segment: u64, offset| HistoryLine {
            timeline: Timeline(timeline),
            switch: Lsn(segment * SEGMENT + offset),
            reason: String::new(),
            timestamp: None,
            new_leader: None,
        };
        // The third timeline began in the same segment as the second, and the fourth at the end of a segment.
        let mut branch =
            Branch { timeline: Some(Timeline(4)), lines: vec![line(1, 5, 100), line(2, 5, 200), line(3, 257, 0)] };
        let needed = |segment: u64| needed_files(&branch, Lsn(segment * SEGMENT + 50), SEGMENT);
        let files = needed(3);
        let first = ["00000002.history", "00000003.history", "000000010000000000000003", "000000010000000000000004"];
        assert_eq!(files[..4], first);
        assert_eq!((files[4].as_str(), files.len()), ("000000030000000000000005", 4 + 252));
        assert_eq!(files.last().unwrap(), "000000030000000100000000");
        // The last backup was made on the third timeline, or on the present one.
        assert_eq!(needed(256), ["00000003.history", "000000030000000100000000"]);
        assert!(needed(257).is_empty() && needed_files(&Branch::default(), Lsn(0), SEGMENT).is_empty());
        // The promotion has skipped the numbers 2 and 3, which another member had used.
        branch.lines.truncate(1);
        assert_eq!(needed_files(&branch, Lsn(5 * SEGMENT), SEGMENT), ["00000002.history", "00000003.history"]);
    }

    #[test]
    fn missing_files_are_marked_for_the_archiver_or_reported_as_lost() {
        let root = tempfile::tempdir().unwrap();
        let status = root.path().join("archive_status");
        fs::create_dir(&status).unwrap();
        let [lost, received, history] =
            ["000000010000000000000003", "000000010000000000000004", "00000002.history"].map(str::to_owned);
        for name in [&received, &history] {
            fs::write(root.path().join(name), "").unwrap();
        }
        fs::write(status.join(format!("{received}.done")), "").unwrap();
        let gap = archive(root.path(), vec![lost.clone(), received.clone(), history.clone()]).unwrap();
        assert_eq!(gap, ArchiveGap { found: vec![received.clone(), history.clone()], lost: vec![lost] });
        assert!([received, history].iter().all(|name| status.join(format!("{name}.ready")).exists()));
        assert_eq!(fs::read_dir(status).unwrap().count(), 2);
    }
}
