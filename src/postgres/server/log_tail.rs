//! Reads the end of the running server's plain log: the collector's file, a file that its error output goes to, or the
//! copy that a relay makes on the way to systemd's journal or a container's log.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use super::ServerInner;
use crate::processes::process::Postmaster;
use crate::processes::relay::{KeptLines, RelayedOutput, last_lines};
use pgherd_io::spawn;

/// The agent's error output, which the server or its relay inherits.
const OWN_OUTPUT: &str = "/proc/self/fd/2";

/// A start that fails says why within this many lines.
const START_LINES: u16 = 500;

/// A relay's copy is in memory, and is emptied at this size, in bytes.
const MAX_COPY_BYTES: u64 = 1 << 20;

/// Starts the relay for the next postmaster, and returns its stream. `None`: the server writes directly.
pub(super) async fn relay_for_start(inner: &ServerInner) -> Option<Stdio> {
    // In a file, the first errors of a start have no mark that tells them from the agent's lines.
    let kept = match Path::new(OWN_OUTPUT).is_file() {
        true => inner.known.lock().is_start_failing.then_some(KeptLines::First(START_LINES))?,
        false => KeptLines::All,
    };
    let (output, stream) = RelayedOutput::start(kept).await?;
    inner.known.lock().output = Some(Arc::new(output));
    Some(stream)
}

/// Reads the end of the log, which is empty if the agent cannot read it. That takes as long as the disk needs.
pub(super) async fn read(inner: &ServerInner) -> String {
    let Some(log) = Log::of(inner) else { return String::new() };
    spawn::blocking(move || Some(last_lines(&log.open()?, 0).ok()?.0)).await.ok().flatten().unwrap_or_default()
}

/// The places where a running server's log may be.
struct Log {
    data_dir: PathBuf,
    postmaster: Postmaster,
    copy: Option<Arc<RelayedOutput>>,
}

impl Log {
    fn of(inner: &ServerInner) -> Option<Self> {
        let (data_dir, postmaster) = (inner.installation.data_dir(), inner.installation.postmaster.living()?);
        Some(Self { data_dir, postmaster, copy: inner.known.lock().output.clone() })
    }

    fn open(&self) -> Option<File> {
        let current = fs::read_to_string(self.data_dir.join("current_logfiles")).unwrap_or_default();
        let collected = current.lines().find_map(|line| Some(self.data_dir.join(line.strip_prefix("stderr ")?)));
        let direct = PathBuf::from(format!("/proc/{}/fd/2", self.postmaster.pid));
        let relayed = self.copy.as_ref().map(|_| PathBuf::from(OWN_OUTPUT));
        // A reader of a pipe would take lines away from the log.
        match [collected, Some(direct), relayed].into_iter().flatten().find(|path| path.is_file()) {
            Some(path) => File::open(path).ok(),
            None => self.copy.as_ref()?.file().try_clone().ok(),
        }
    }
}

/// Follows the log. It also keeps a relay's copy small, so a server has exactly one.
#[derive(Default)]
pub(super) struct LogFollower {
    /// The postmaster whose relay was last looked for.
    searched: Option<Postmaster>,
    /// The inode of the log, and the number of its bytes that were read.
    position: Option<(u64, u64)>,
}

impl LogFollower {
    /// Returns the lines since the last call. The first call returns none, because their age is not known.
    pub(super) async fn news(&mut self, inner: &ServerInner) -> String {
        let Some(mut log) = Log::of(inner) else { return String::new() };
        if self.searched.replace(log.postmaster) != Some(log.postmaster) && log.copy.is_none() {
            let pid = log.postmaster.pid;
            let found = spawn::blocking(move || RelayedOutput::of_process(pid)).await.ok().flatten();
            log.copy = found.map(|found| Arc::clone(inner.known.lock().output.get_or_insert(Arc::new(found))));
        }
        let before = self.position;
        let read = move || {
            let file = log.open()?;
            let inode = file.metadata().ok()?.ino();
            let (text, mut end) = last_lines(&file, before.filter(|it| it.0 == inode).map_or(0, |it| it.1)).ok()?;
            if let Some(copy) = log.copy.as_deref().map(RelayedOutput::file)
                && let Some(large) = copy.metadata().ok().filter(|it| it.len() > MAX_COPY_BYTES)
                && copy.set_len(0).is_ok()
                && large.ino() == inode
            {
                end = 0;
            }
            Some((text, (inode, end)))
        };
        let (text, position) = spawn::blocking(read).await.ok().flatten().unzip();
        self.position = position;
        before.and(text).unwrap_or_default()
    }
}
