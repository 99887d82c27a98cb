//! The log of the guard's process. A thread writes it, because standard error may be a full pipe or on a disk that
//! hangs.

use std::io::{self, Write as _};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use jiff::Timestamp;

use pgherd_io::clock::local_zone;

/// How long the guard waits at its end until the lines are written.
const FLUSH_LIMIT: Duration = Duration::from_secs(2);

enum Entry {
    Line(Timestamp, String),
    /// Is dropped when all earlier lines are written.
    Mark(Sender<()>),
}

/// The way to the thread, which starts with the first line. `None`: it could not be started.
static WRITER: OnceLock<Option<Sender<Entry>>> = OnceLock::new();

/// Logs an error without waiting.
pub(super) fn log(data_dir: &Path, what: &str) {
    log_as("ERROR", data_dir, what);
}

/// Logs a line of this level without waiting.
pub(super) fn log_as(level: &str, data_dir: &Path, what: &str) {
    let line = Entry::Line(Timestamp::now(), format!("{level}: guard of {}: {what}", data_dir.display()));
    let start = || {
        let (sender, entries) = channel();
        let thread = std::thread::Builder::new().name("log".into()).spawn(move || entries.into_iter().for_each(write));
        thread.ok().map(|_| sender)
    };
    match WRITER.get_or_init(start) {
        Some(writer) => drop(writer.send(line)),
        None => write(line),
    }
}

/// Waits until the lines are written.
pub(super) fn flush() {
    if let Some(Some(writer)) = WRITER.get() {
        let (mark, written) = channel();
        let _ = writer.send(Entry::Mark(mark));
        let _ = written.recv_timeout(FLUSH_LIMIT);
    }
}

fn write(entry: Entry) {
    match entry {
        Entry::Line(at, text) => {
            let line = format!("{} {text}\n", at.to_zoned_datetime(local_zone()).strftime("%Y-%m-%d %H:%M:%S"));
            // The guard must go on even if standard error is closed.
            let _ = io::stderr().write_all(line.as_bytes());
        }
        Entry::Mark(mark) => drop(mark),
    }
}
