//! Reads single WAL records, and counts transactions, with `pg_waldump`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use regex_lite::Regex;
use tokio_util::sync::CancellationToken;

use pgherd_cluster::{ControlData, Lsn, Timeline};

use super::archive_gap::is_ready;
use super::wal_files::{segment_name, segment_size, segment_start, segment_timeline};
use crate::installation::Installation;
use crate::processes::programs::ProgramOutput;
use crate::{PgError, blocking};
use pgherd_config::PostgresConfig;

/// Time limit for `pg_waldump`. Reading one or two records takes milliseconds, unless the disk hangs.
const LIMIT: Duration = Duration::from_secs(10);

/// Time limit for counting, which reads many segments.
const COUNT_LIMIT: Duration = Duration::from_secs(60);

/// The transactions in a part of the WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Transactions {
    /// `COMMIT` and `COMMIT PREPARED`.
    pub(crate) commits: u64,
    /// `PREPARE TRANSACTION`: a coordinator relies on these.
    pub(crate) prepared: u64,
}

/// The fields of a WAL record that are used here.
#[derive(Clone, Debug, PartialEq, Eq)]
struct WalRecord {
    manager: String,
    lsn: Lsn,
    previous: Lsn,
    description: String,
}

async fn dump(
    installation: &Installation,
    timeline: Timeline,
    from: Lsn,
    count: u32,
) -> Result<ProgramOutput, PgError> {
    let program =
        installation.tool("pg_waldump").in_c_locale().env("PGDATA", installation.data_dir().display().to_string());
    let program = program.args(["-t", &timeline.to_string(), "-s", &from.to_string(), "-n", &count.to_string()]);
    program.limit(LIMIT).run(&CancellationToken::new()).await
}

async fn record(installation: &Installation, timeline: Timeline, lsn: Lsn) -> Option<WalRecord> {
    let finished = dump(installation, timeline, lsn, 1).await.ok()?;
    finished.stdout.lines().find_map(parse)
}

/// Parses one line of output, for example `rmgr: XLOG  len (rec/tot): 114/ 114, tx: 0, lsn: 0/01500028, prev
/// 0/014F3A10, desc: CHECKPOINT_SHUTDOWN …`.
fn parse(line: &str) -> Option<WalRecord> {
    let pattern =
        r"^rmgr:\s+(\S+)\s+len .*?lsn: ([0-9A-Fa-f]+/[0-9A-Fa-f]+), prev ([0-9A-Fa-f]+/[0-9A-Fa-f]+), .*?desc: (.+)$";
    let fields = Regex::new(pattern).ok()?.captures(line)?;
    Some(WalRecord {
        manager: fields[1].to_owned(),
        lsn: fields[2].parse().ok()?,
        previous: fields[3].parse().ok()?,
        description: fields[4].trim().to_lowercase(),
    })
}

/// The shutdown checkpoint of a server that was shut down as a primary, and the position that a standby must have
/// received. That is the record before the checkpoint if it is a WAL switch, else the checkpoint itself: with
/// archiving, the checkpoint is alone in a new segment, which standbys do not need. `None`: the control data do not say
/// `shut down`.
pub async fn shutdown_lsns(installation: &Installation, control: &ControlData) -> Option<(Lsn, Lsn)> {
    if control.cluster_state != "shut down" {
        return None;
    }
    let checkpoint = control.checkpoint;
    let previous = switch_before(installation, control.checkpoint_timeline?, checkpoint).await;
    Some((checkpoint, previous.unwrap_or(checkpoint)))
}

/// The last record that a primary has archived before it was shut down, if no commit follows it. `data_dir`: where its
/// data are now.
pub async fn archived_end(installation: &Installation, data_dir: &str) -> Option<(Timeline, Lsn)> {
    let config = PostgresConfig { data_dir: data_dir.to_owned(), ..PostgresConfig::clone(&installation.config()) };
    let stopped = Installation::new(config.into());
    let control = stopped.control_data().await.ok()?;
    let timeline = control.checkpoint_timeline?;
    let (_, switch) = shutdown_lsns(&stopped, &control).await.filter(|(checkpoint, switch)| switch < checkpoint)?;
    let size = segment_size(&stopped).await.ok()?;
    let is_waiting = is_ready(&stopped.wal_dir(), &segment_name(timeline, switch.0 / size, size));
    (!is_waiting).then_some((timeline, switch))
}

async fn switch_before(installation: &Installation, timeline: Timeline, checkpoint: Lsn) -> Option<Lsn> {
    let last = record(installation, timeline, checkpoint).await?;
    let is_shutdown = last.description.starts_with("checkpoint") && last.description.ends_with("shutdown");
    if last.manager != "XLOG" || last.lsn != checkpoint || !is_shutdown {
        return None;
    }
    let before = record(installation, timeline, last.previous).await?;
    let is_switch = matches!(before.description.as_str(), "switch" | "xlog switch");
    (before.lsn == last.previous && is_switch).then_some(before.lsn)
}

/// The end of a shutdown checkpoint's record. No record follows it, so the error message about the next record contains
/// the position. `None`: there is no such message.
pub async fn checkpoint_end(installation: &Installation, timeline: Timeline, checkpoint: Lsn) -> Option<Lsn> {
    let finished = dump(installation, timeline, checkpoint, 2).await.ok()?;
    let end = invalid_record_lsn(&finished.stderr);
    if end.is_none() {
        tracing::error!("Failed to parse pg_waldump output: {}", finished.detail());
    }
    end
}

/// The end of the WAL of a server that was not shut down: the end of the last complete record after its last
/// checkpoint. `None`: it cannot be determined.
pub async fn wal_end(installation: &Installation, control: &ControlData) -> Option<Lsn> {
    let timeline = control.checkpoint_timeline?;
    if control.min_recovery_timeline.is_some_and(|later| later > timeline) || has_later_segments(installation, timeline)
    {
        // The server was promoted after its last checkpoint. The result would be the end of the old timeline.
        return None;
    }
    end_after(installation, timeline, control.checkpoint).await
}

/// The last timeline in `pg_wal` with its end, if that timeline began after the last checkpoint. The server was
/// promoted, or has followed a new leader, shortly before it was lost.
pub(crate) async fn later_end(installation: &Installation, control: &ControlData) -> Option<(Timeline, Lsn)> {
    let files = std::fs::read_dir(installation.wal_dir()).ok()?.flatten();
    let segments = files.filter_map(|entry| entry.file_name().into_string().ok());
    // The last segments of a timeline may be recycled ones, without records.
    let (timeline, Reverse(first)) =
        segments.filter_map(|name| Some((segment_timeline(&name)?, Reverse(name)))).max()?;
    if timeline <= control.checkpoint_timeline? {
        return None;
    }
    let start = segment_start(&first, segment_size(installation).await.ok()?)?;
    Some((timeline, end_after(installation, timeline, start).await?))
}

/// The end of the last complete record of this timeline that begins at `start` or later. `None`: there is none, or it
/// cannot be determined.
async fn end_after(installation: &Installation, timeline: Timeline, start: Lsn) -> Option<Lsn> {
    let program =
        installation.tool("pg_waldump").in_c_locale().env("PGDATA", installation.data_dir().display().to_string());
    let program = program.args(["--quiet", "-t", &timeline.to_string(), "-s", &start.to_string()]);
    let finished = program.limit(LIMIT).run(&CancellationToken::new()).await.ok()?;
    let last = last_record_lsn(&finished.stderr)?;
    if let Some(end) = invalid_record_lsn(&finished.stderr).filter(|end| *end > last) {
        return Some(end);
    }
    // The last record ends at the end of its page, and the next page contains old data.
    let dumped = dump(installation, timeline, last, 1).await.ok()?;
    let length = dumped.stdout.lines().find_map(record_length)?;
    let segment_size = installation.control_report().await.ok()?.wal_segment_size()?;
    Some(record_end(last, length, segment_size))
}

/// Counts the transactions from `range.start` to the end of consecutive segments, which are given by number. Also
/// returns the position of the last record, if `pg_waldump` names it. `None`: there is no record.
///
/// # Errors
///
/// Fails if the WAL cannot be read at least up to `range.end`, because the count would be too low.
pub(crate) async fn transactions(
    installation: &Installation,
    segments: &BTreeMap<u64, PathBuf>,
    segment_size: u64,
    range: Range<Lsn>,
    cancel: &CancellationToken,
) -> Result<Option<(Transactions, Option<Lsn>)>, PgError> {
    let Some(last) = segments.keys().next_back() else { return Ok(None) };
    let (wal_dir, segments) = (installation.wal_dir(), segments.clone());
    // `pg_waldump` reads the files of one timeline, so all segments get a name of the first.
    let link = move || {
        let failed = |source| PgError::Io { path: "links for pg_waldump".to_owned(), source };
        let links = tempfile::tempdir().or_else(|_| tempfile::tempdir_in(wal_dir)).map_err(failed)?;
        for (number, file) in segments {
            let name = links.path().join(segment_name(Timeline(1), number, segment_size));
            std::path::absolute(file).and_then(|file| std::os::unix::fs::symlink(file, name)).map_err(failed)?;
        }
        Ok(links)
    };
    let links = blocking(link).await?;
    let (start, end) = (range.start.to_string(), Lsn((last + 1) * segment_size).to_string());
    let program = installation.tool("pg_waldump").in_c_locale().arg("-p").arg(links.path().display().to_string());
    let program = program.args(["--stats=record", "-t", "1", "-s", &start, "-e", &end]);
    let finished = program.limit(COUNT_LIMIT).run(cancel).await?;
    if finished.stderr.contains("could not find a valid record after") {
        return Ok(None);
    }
    // It ends with an error at the end of the WAL, and also at a damaged record.
    let ends = [last_record_lsn(&finished.stderr), invalid_record_lsn(&finished.stderr), counted_end(&finished.stdout)];
    let is_read = finished.is_success() || ends.into_iter().flatten().any(|end| end >= range.end);
    let count = count(&finished.stdout).filter(|_| is_read).map(|count| (count, ends[0]));
    count.map(Some).ok_or_else(|| PgError::Program { program: "pg_waldump".to_owned(), detail: finished.detail() })
}

/// The transactions in the statistics of `pg_waldump`. `None`: it has printed none.
fn count(statistics: &str) -> Option<Transactions> {
    let sum = |kinds: &[&str]| {
        let number = |line: &str| {
            let mut words = line.split_whitespace();
            if kinds.contains(&words.next()?.strip_prefix("Transaction/")?) {
                words.next()?.parse::<u64>().ok()
            } else {
                None
            }
        };
        statistics.lines().filter_map(number).sum()
    };
    let count = Transactions { commits: sum(&["COMMIT", "COMMIT_PREPARED"]), prepared: sum(&["PREPARE"]) };
    statistics.contains("Combined size").then_some(count)
}

/// The end of the last record in the statistics (PostgreSQL 15 and later).
fn counted_end(statistics: &str) -> Option<Lsn> {
    let fields =
        Regex::new(r"WAL statistics between \S+ and ([0-9A-Fa-f]+/[0-9A-Fa-f]+)").ok()?.captures(statistics)?;
    fields[1].parse().ok()
}

fn has_later_segments(installation: &Installation, timeline: Timeline) -> bool {
    let names =
        std::fs::read_dir(installation.wal_dir()).into_iter().flatten().flatten().map(|entry| entry.file_name());
    let number = |name: std::ffi::OsString| u32::from_str_radix(name.to_str()?.get(..8)?, 16).ok();
    names.filter_map(number).any(|number| number > timeline.0)
}

/// The last valid record, from the error message about the record after it.
fn last_record_lsn(message: &str) -> Option<Lsn> {
    let fields = Regex::new(r"error in WAL record at ([0-9A-Fa-f]+/[0-9A-Fa-f]+)").ok()?.captures(message)?;
    fields[1].parse().ok()
}

/// The total length of a record, from one line of output.
fn record_length(line: &str) -> Option<u64> {
    let fields = Regex::new(r"len \(rec/tot\):\s*\d+/\s*(\d+),").ok()?.captures(line)?;
    fields[1].parse().ok()
}

/// The end of a record with this length. Each page of 8 kB begins with a header of 24 bytes, or 40 bytes in the first
/// page of a segment. Records are aligned to 8 bytes.
fn record_end(start: Lsn, length: u64, segment_size: u64) -> Lsn {
    const PAGE: u64 = 8192;
    let (mut at, mut left) = (start.0, length);
    loop {
        let room = PAGE - at % PAGE;
        if left <= room {
            return Lsn((at + left).next_multiple_of(8));
        }
        left -= room;
        at += room;
        at += if at.is_multiple_of(segment_size) { 40 } else { 24 };
    }
}

fn invalid_record_lsn(message: &str) -> Option<Lsn> {
    let fields = Regex::new(r"invalid record length at ([0-9A-Fa-f]+/[0-9A-Fa-f]+)").ok()?.captures(message)?;
    fields[1].parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pg_waldump_output_is_parsed() {
        let line = "rmgr: XLOG        len (rec/tot):    114/   114, tx:          0, lsn: 0/01500028, \
                    prev 0/014F3A10, desc: CHECKPOINT_SHUTDOWN redo 0/1500028; tli 1; oldest running xid 0; shutdown";
        let record = parse(line).unwrap();
        assert_eq!((record.manager.as_str(), record.lsn, record.previous), ("XLOG", Lsn(0x150_0028), Lsn(0x14F_3A10)));
        assert!(record.description.ends_with("shutdown"));
        let switch = "rmgr: XLOG        len (rec/tot):     24/    24, tx:          0, lsn: 0/03000148, \
                      prev 0/03000110, desc: SWITCH ";
        assert_eq!(parse(switch).unwrap().description, "switch");
        assert!(parse("pg_waldump: error").is_none());
    }

    #[test]
    fn transactions_are_counted() {
        let text = "WAL statistics between 0/3000060 and 0/40000B8:\n\
            Type                 N      (%)   Record size      (%)   FPI size      (%)   Combined size      (%)\n\
            ----                 -      ---   -----------      ---   --------      ---   -------------      ---\n\
            Transaction/COMMIT   17 ( 89.47)  578 ( 93.53)  0 (  0.00)  578 ( 93.53)\n\
            Transaction/PREPARE   3 ( 10.53)   40 (  6.47)  0 (  0.00)   40 (  6.47)\n\
            Transaction/ABORT     2 ( 10.53)   40 (  6.47)  0 (  0.00)   40 (  6.47)\n\
            Transaction/COMMIT_PREPARED   1 ( 89.47)  578 ( 93.53)  0 (  0.00)  578 ( 93.53)\n";
        assert_eq!(count(text), Some(Transactions { commits: 18, prepared: 3 }));
        assert_eq!(counted_end(text), Some(Lsn(0x400_00B8)));
        assert_eq!(count("Type N (%) Record size (%) FPI size (%) Combined size (%)\n"), Some(Transactions::default()));
        assert_eq!(count(""), None);
    }

    #[test]
    fn the_wal_end_is_in_the_error_message() {
        let message = "pg_waldump: error: error in WAL record at 0/15000A0: invalid record length at 0/1500110: \
                         wanted 24, got 0";
        assert_eq!(invalid_record_lsn(message), Some(Lsn(0x150_0110)));
        assert_eq!(invalid_record_lsn("pg_waldump: error: could not find file"), None);
    }
    #[test]
    fn record_ends_include_page_headers() {
        let message = "pg_waldump: error: error in WAL record at 0/3FFFFB0: unexpected pageaddr 0/2000000 in WAL \
                         segment 000000010000000000000004, LSN 0/4000000, offset 0";
        assert_eq!((last_record_lsn(message), invalid_record_lsn(message)), (Some(Lsn(0x3FF_FFB0)), None));
        let line = "rmgr: Heap        len (rec/tot):     54/    80, tx:        739, lsn: 0/03FFFFB0, prev 0/03FFFF78, desc: INSERT";
        assert_eq!(record_length(line), Some(80));
        let megabytes = |count: u64| count * 1024 * 1024;
        let end = |start, length| record_end(Lsn(start), length, megabytes(16));
        assert_eq!(end(0x3FF_FFB0, 80), Lsn(0x400_0000));
        assert_eq!(end(0x3FF_FFB0, 81), Lsn(0x400_0000 + 40 + 8));
        assert_eq!(end(0x300_1FF8, 8 + 8168 + 1), Lsn(0x300_4000 + 24 + 8));
        assert_eq!(end(0x300_0028, 51), Lsn(0x300_0028 + 56));
        // `initdb --wal-segsize` changes where the longer headers are.
        assert_eq!(record_end(Lsn(0x3FF_FFB0), 81, megabytes(128)), Lsn(0x400_0000 + 24 + 8));
        assert_eq!(record_end(Lsn(0x30F_FFB0), 81, megabytes(1)), Lsn(0x310_0000 + 40 + 8));
    }
}
