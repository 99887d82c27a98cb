//! Measures the progress of a copy or a backup by the output of the program that makes it: `pg_basebackup`, `pg_rewind`
//! or pgBackRest. Whether `pg_basebackup` or `pg_rewind` does anything at all is read from the kernel.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use pgherd_cluster::CopyProgress;

use crate::processes::process_tree;

/// Hundredths of a percent in a whole.
const WHOLE: u64 = 10_000;

/// Measures one copy or backup.
#[derive(Debug, Default)]
pub(crate) struct CopyMeter {
    /// The size of the backup that pgBackRest restores, because it reports only percentages.
    backup_bytes: Option<u64>,
    /// The program copies from a PostgreSQL server, and waits for nothing else.
    reads_server: bool,
    measured: Mutex<Option<Measured>>,
    /// `None`: it was not started yet, or is not observed.
    program: Mutex<Option<ObservedProgram>>,
}

/// The first and the last measurement. Unless a size is known, the unit is a hundredth of a percent.
#[derive(Clone, Copy, Debug)]
struct Measured {
    since: Instant,
    first: u64,
    done: u64,
    total: u64,
    is_in_bytes: bool,
}

/// A program that copies from a PostgreSQL server.
#[derive(Clone, Copy, Debug)]
struct ObservedProgram {
    pid: i32,
    /// The bytes that it had written at the last look; `None`: it was busy.
    written: Option<u64>,
    /// When it was last seen to do anything.
    active: Instant,
    /// How many of its two output streams were read until their end.
    ended_streams: u8,
    /// It has printed that it is connected. Only `pg_rewind --progress` prints this and the next step.
    is_connected: bool,
    /// It has printed how much it must copy, which it does just before it begins to change the data directory.
    is_copying: bool,
}

impl CopyMeter {
    /// For the restore of a backup of this size.
    pub(crate) fn of_backup(bytes: Option<u64>) -> Self {
        Self { backup_bytes: bytes, ..Self::default() }
    }

    /// For `pg_basebackup` or `pg_rewind`.
    pub(crate) fn of_server() -> Self {
        Self { reads_server: true, ..Self::default() }
    }

    /// Begins to observe the program with this process ID, and its children. Other programs than those of
    /// [`Self::of_server`] are not observed: they may wait for a repository or a snapshot, or let another host write.
    pub(crate) fn observe(&self, pid: i32) {
        if self.reads_server {
            *self.program.lock() = Some(ObservedProgram {
                pid,
                written: None,
                active: Instant::now(),
                ended_streams: 0,
                is_connected: false,
                is_copying: false,
            });
        }
    }

    /// For how long the program has only waited for the server that it copies: all of its processes sleep, and write
    /// nothing. Each call looks once, so this must be called repeatedly. Blocks briefly. `None`: nothing is observed.
    pub(crate) fn idle(&self) -> Option<Duration> {
        // Without the lock, because those who read the output need it, too.
        let pid = self.program.lock().as_ref()?.pid;
        let written = process_tree::written_if_asleep(pid);
        let mut program = self.program.lock();
        let program = program.as_mut()?;
        if written.is_none() || written != program.written {
            (program.written, program.active) = (written, Instant::now());
        }
        Some(program.active.elapsed())
    }

    /// One of the program's output streams was read until its end.
    pub(crate) fn end_stream(&self) {
        if let Some(program) = self.program.lock().as_mut() {
            program.ended_streams += 1;
        }
    }

    /// Whether `pg_rewind` certainly changed nothing until its end, or was not even started. `was_killed`: it did not
    /// exit by itself. Then its output must contain an earlier step, because a script in its place may hide the output.
    pub(crate) fn has_rewound_nothing(&self, was_killed: bool) -> bool {
        let Some(program) = *self.program.lock() else { return true };
        let is_complete = program.ended_streams == 2 && (program.is_connected || !was_killed);
        is_complete && !program.is_copying
    }

    /// Reads a line of the program's output. `true`: it only reports progress, and explains no failure.
    pub(crate) fn read_line(&self, line: &[u8]) -> bool {
        let line = String::from_utf8_lossy(line);
        let line = line.trim();
        if let Some(program) = self.program.lock().as_mut() {
            program.is_connected |= line.ends_with("connected to server");
            program.is_copying |= line.contains("need to copy ");
        }
        if let Some((done, total)) = received_bytes(line) {
            self.record(done, total, true);
        } else if let Some(share) = finished_share(line) {
            match self.backup_bytes {
                Some(bytes) => {
                    let done = u128::from(bytes) * u128::from(share) / u128::from(WHOLE);
                    self.record(u64::try_from(done).unwrap_or(bytes), bytes, true);
                }
                None => self.record(share, WHOLE, false),
            }
        } else {
            return line == "waiting for checkpoint";
        }
        true
    }

    fn record(&self, done: u64, total: u64, is_in_bytes: bool) {
        let mut measured = self.measured.lock();
        *measured = match *measured {
            Some(before) if before.done <= done => Some(Measured { done, total, ..before }),
            // The copy begins, or it begins again after a failure.
            _ => Some(Measured { since: Instant::now(), first: done, done, total, is_in_bytes }),
        };
    }

    /// The progress; `None` until the program has reported some.
    pub(crate) fn progress(&self) -> Option<CopyProgress> {
        let measured = (*self.measured.lock())?;
        let Measured { since, first, done, total, is_in_bytes } = measured;
        CopyProgress::measured(first, done, total, since.elapsed(), is_in_bytes)
    }
}

/// The received and the expected number of bytes, from a line of `pg_basebackup --progress`.
fn received_bytes(line: &str) -> Option<(u64, u64)> {
    let (done, rest) = line.split_once('/')?;
    let (total, _) = rest.split_once(" kB (")?;
    Some((done.parse::<u64>().ok()?.checked_mul(1024)?, total.parse::<u64>().ok()?.checked_mul(1024)?))
}

/// The finished part of a restore or a backup in hundredths of a percent, from the line that pgBackRest logs for each
/// file.
fn finished_share(line: &str) -> Option<u64> {
    const FILES: [&str; 3] = ["restore file ", "backup file ", "match file from prior backup "];
    let (_, message) = line.split_once("DETAIL: ")?;
    let file = FILES.iter().find_map(|prefix| message.strip_prefix(prefix))?;
    // The path may contain anything, so the line is read from its end.
    let (before, _) = file.rsplit_once("%)")?;
    let percent: f64 = before.rsplit_once(", ")?.1.parse().ok()?;
    (0.0..=100.0).contains(&percent).then(|| (percent * 100.0).round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_program_that_waits_and_writes_nothing_is_idle() {
        use std::io::{Read as _, Write as _};
        use std::process::{Command, Stdio};
        let (meter, restore) = (CopyMeter::of_server(), CopyMeter::of_backup(None));
        assert_eq!(meter.idle(), None);
        // It waits for its input as `pg_basebackup` waits for a server.
        let mut program = Command::new("/bin/cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (mut input, mut output) = (program.stdin.take().unwrap(), program.stdout.take().unwrap());
        meter.observe(program.id().cast_signed());
        restore.observe(program.id().cast_signed());
        assert_eq!(restore.idle(), None, "it may wait for its repository");
        let minute = Duration::from_secs(60);
        let mut looks = 0;
        while meter.idle().unwrap() < minute {
            looks += 1;
            assert!(looks < 10_000, "it is never idle");
            std::thread::sleep(Duration::from_millis(1));
            tokio::time::advance(minute / 2).await;
        }
        input.write_all(b"x").unwrap();
        output.read_exact(&mut [0]).unwrap();
        assert_eq!(meter.idle(), Some(Duration::ZERO), "it has written");
        drop(input);
        program.wait().unwrap();
        tokio::time::advance(minute).await;
        assert_eq!(meter.idle(), Some(Duration::ZERO), "it has ended");
    }

    #[test]
    fn progress_is_read_from_pg_basebackup() {
        let meter = CopyMeter::default();
        assert!(meter.read_line(b"waiting for checkpoint"));
        assert_eq!(meter.progress(), None);
        assert!(meter.read_line(b"  2048/4096 kB (50%), 0/1 tablespace\n"));
        let progress = meter.progress().unwrap();
        assert_eq!((progress.percent, progress.bytes, progress.total_bytes), (50, Some(2 << 20), Some(4 << 20)));
        // With --verbose, the line contains the current file.
        assert!(meter.read_line(b"3072/4096 kB (75%), 0/1 tablespace (/data/base/1/2 (x)       )"));
        assert_eq!(meter.progress().unwrap().percent, 75);
        // The second attempt.
        assert!(meter.read_line(b"    0/4096 kB (0%), 0/1 tablespace"));
        assert_eq!(meter.progress().unwrap().percent, 0);
        let error = b"pg_basebackup: error: could not write to file \"base/1/2\": No space left on device";
        assert!(!meter.read_line(error) && !meter.read_line(b"") && !meter.read_line(b"x/\xff kB (50%)"));
    }

    #[test]
    fn progress_is_read_from_pgbackrest() {
        let line = |percent: &str| {
            format!(
                "2026-01-31 12:00:00.123 P01 DETAIL: restore file /data, 7%)/base/1/1255 (792KB, {percent}%) checksum 7be9"
            )
        };
        let meter = CopyMeter::of_backup(Some(1 << 30));
        assert!(meter.read_line(line("50.00").as_bytes()));
        let progress = meter.progress().unwrap();
        assert_eq!((progress.percent, progress.bytes, progress.total_bytes), (50, Some(1 << 29), Some(1 << 30)));
        let kept = b"P01 DETAIL: restore file /data/base/1/113 - exists and matches backup (bundle 20260131-190648F/1/2665, 8KB, 88.04%) checksum 1cd6";
        assert!(meter.read_line(kept));
        assert_eq!(meter.progress().unwrap().percent, 88);
        for (line, percent) in [
            ("P01 DETAIL: match file from prior backup n1:/data/base/1/2 (8KB, 3.07%) checksum 1cd6", 3),
            ("P01 DETAIL: backup file /data/base/1/1255 (bundle 1/0, 792KB, 100%) checksum 7be9", 100),
        ] {
            let meter = CopyMeter::default();
            assert!(meter.read_line(line.as_bytes()));
            assert_eq!(meter.progress().unwrap().percent, percent);
        }
        let unknown_size = CopyMeter::of_backup(None);
        assert!(unknown_size.read_line(line("42.5").as_bytes()));
        let progress = unknown_size.progress().unwrap();
        assert_eq!((progress.percent, progress.bytes, progress.total_bytes), (42, None, None));
        for other in [line("nan"), line("900"), "P00   INFO: restore command end: completed".to_owned()] {
            assert!(!meter.read_line(other.as_bytes()), "{other}");
        }
    }
}
