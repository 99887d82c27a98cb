//! Detects a shutdown that makes no progress, or the checkpoint before it. PostgreSQL has no time limit of its own: one
//! process that does not react blocks the whole shutdown, because it is suspended, its file system does not answer, or
//! it waits for a lock. A shutdown that makes progress is not limited.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::held_senders::{self, Hindrance};
use crate::data::control_data::{ClusterState, read_control_head};
use crate::processes::process::Postmaster;
use crate::processes::process_tree;
use pgherd_cluster::Lsn;

/// How often the checkpointer is checked before the shutdown. Each check lists all processes of the machine.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How often the server's processes are checked during the shutdown, while clients wait.
const SHUTDOWN_INTERVAL: Duration = Duration::from_millis(200);

/// How long the shutdown waits for one check. If the disk does not answer, the check continues in the background.
const CHECK_LIMIT: Duration = Duration::from_millis(100);

/// The least time limit for a checkpoint, which may wait for its disk, and for archiving a segment. Both can show no
/// progress for long.
const SLOW: Duration = Duration::from_secs(60);

/// How long the checkpointer may not run at all during the checkpoint before a shutdown. Linux wakes a process that
/// waits for a disk every minute, so this must be shorter.
const CHECKPOINTER_LIMIT: Duration = Duration::from_secs(30);

/// What changes while a shutdown makes progress.
#[derive(Debug, Default, PartialEq, Eq)]
struct ShutdownActivity {
    state: Option<ClusterState>,
    /// The server's processes with their titles, in which WAL senders and the archiver show their positions.
    processes: Vec<(i32, String)>,
    /// The WAL senders among them.
    senders: BTreeMap<i32, Hindrance>,
    /// Bytes that the processes have written. 0 until the shutdown checkpoint begins: writes of an ordinary checkpoint
    /// are no progress of the shutdown.
    written: u64,
    /// How often the checkpointer has run. Only counted before the shutdown.
    checkpointer_runs: u64,
}

/// Observes one shutdown, or the checkpoint before it.
pub(super) struct ShutdownWatch {
    postmaster: Postmaster,
    data_dir: PathBuf,
    observe: fn(Postmaster, &Path) -> ShutdownActivity,
    limit: Duration,
    last: ShutdownActivity,
    /// When the activity last changed.
    moved: Instant,
    next: Instant,
    is_woken: bool,
    /// The WAL senders that were told to end.
    disconnected: BTreeSet<i32>,
    /// The running check. There is only one: while the disk does not answer, each would block a thread.
    check: Option<JoinHandle<ShutdownActivity>>,
}

impl ShutdownWatch {
    /// `limit`: how long the activity may stay unchanged.
    pub(super) fn new(postmaster: Postmaster, data_dir: PathBuf, limit: Duration) -> Self {
        let now = Instant::now();
        Self {
            postmaster,
            data_dir,
            observe,
            limit,
            last: ShutdownActivity::default(),
            moved: now,
            next: now + SHUTDOWN_INTERVAL,
            is_woken: false,
            disconnected: BTreeSet::new(),
            check: None,
        }
    }

    /// Observes the checkpoint before a shutdown. While clients still work, only the checkpointer shows its progress.
    fn of_checkpoint(postmaster: Postmaster) -> Self {
        Self { observe: observe_checkpointer, ..Self::new(postmaster, PathBuf::new(), CHECKPOINTER_LIMIT) }
    }

    /// Waits until the activity has not changed for too long, and describes the remaining processes.
    async fn until_stalled(&mut self) -> String {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Some(who) = self.stalled().await {
                return who;
            }
        }
    }

    /// Describes the remaining processes if the activity has not changed for too long. Must be called often.
    pub(super) async fn stalled(&mut self) -> Option<String> {
        let now = Instant::now();
        if now < self.next {
            return None;
        }
        self.next = now + SHUTDOWN_INTERVAL;
        let (postmaster, data_dir, observe) = (self.postmaster, self.data_dir.clone(), self.observe);
        let begin = || tokio::task::spawn_blocking(move || observe(postmaster, &data_dir));
        let checked = timeout(CHECK_LIMIT, self.check.get_or_insert_with(begin)).await;
        // A check without a result counts as no change.
        if let Ok(done) = checked {
            self.check = None;
            let signs = done.ok()?;
            if signs != self.last {
                (self.last, self.moved, self.is_woken) = (signs, now, false);
            }
            self.disconnect_held_senders(now.duration_since(self.moved));
        }
        let limit = if self.last.is_slow() { self.limit.max(SLOW) } else { self.limit };
        let still = now.duration_since(self.moved);
        // A postmaster that stands still has not told its backends to exit, so they would execute statements. The guard
        // may have frozen the server because another member leads.
        let may_wake = still >= limit / 2 && process_tree::is_stopped(self.postmaster.pid) != Some(true);
        if may_wake && !std::mem::replace(&mut self.is_woken, true) {
            // Suspended processes can then exit in an orderly way.
            for (pid, _) in &self.last.processes {
                process_tree::signal(*pid, Signal::SIGCONT);
            }
        }
        (still >= limit).then(|| self.last.describe(self.postmaster))
    }

    /// Ends the WAL senders that hold up the shutdown, which has made no progress for the time `still`. A sender whose
    /// socket is full needs a second signal: after the first one, it tries to send an error.
    fn disconnect_held_senders(&mut self, still: Duration) {
        let has_waited = still >= self.limit / 2;
        let is_checkpoint_written = self.last.state == Some(ClusterState::ShutDown);
        for (pid, title) in &self.last.processes {
            let Some(hindrance) = self.last.senders.get(pid) else { continue };
            let is_due = match hindrance {
                Hindrance::Unreachable => true,
                Hindrance::NotReading | Hindrance::Consumer => has_waited,
                // Before the checkpoint, the sender of a healthy standby waits, too.
                Hindrance::None => has_waited && is_checkpoint_written,
            };
            if is_due && self.disconnected.insert(*pid) {
                let title = title.trim().escape_debug();
                tracing::warn!("the shutdown waits for a standby or a consumer, which is disconnected: {title}");
            }
            if self.disconnected.contains(pid) {
                process_tree::signal(*pid, Signal::SIGTERM);
            }
        }
    }
}

/// Waits until the checkpoint before a shutdown makes no progress, and describes the checkpointer. `wal` returns the
/// server's position in the WAL. While that advances, the disk is only slow, and a shutdown would wait for it, too, but
/// without clients.
pub(super) async fn until_checkpoint_stalls<F>(postmaster: Postmaster, wal: impl Fn() -> F) -> String
where
    F: Future<Output = Option<Lsn>>,
{
    loop {
        // Most checkpoints are complete before this. A query would then be interrupted by the shutdown.
        tokio::time::sleep(CHECK_INTERVAL).await;
        let before = wal().await;
        let who = ShutdownWatch::of_checkpoint(postmaster).until_stalled().await;
        let now = wal().await;
        if now.is_none() || now == before {
            return who;
        }
    }
}

impl ShutdownActivity {
    fn is_slow(&self) -> bool {
        let archives = |(_, title): &(i32, String)| title.contains("archiver");
        match self.state {
            Some(ClusterState::ShuttingDown) => true,
            Some(ClusterState::ShutDown) => self.processes.iter().any(archives),
            _ => false,
        }
    }

    /// The remaining processes. If no other is known, the postmaster itself remains.
    fn describe(&self, postmaster: Postmaster) -> String {
        let named = self.processes.iter().map(|(pid, title)| format!("{pid} ({})", title.trim().escape_debug()));
        let named = named.collect::<Vec<_>>().join(", ");
        if named.is_empty() { format!("{} (postmaster)", postmaster.pid) } else { named }
    }
}

fn observe(postmaster: Postmaster, data_dir: &Path) -> ShutdownActivity {
    let state = read_control_head(data_dir).map(|head| head.state);
    let processes = children(postmaster);
    let counts = state != Some(ClusterState::Production);
    let written = |(pid, _): &(i32, String)| process_tree::written(*pid).unwrap_or(0);
    let written = if counts { processes.iter().map(written).sum() } else { 0 };
    ShutdownActivity { state, senders: held_senders::among(&processes), processes, written, checkpointer_runs: 0 }
}

/// The context switches show that the checkpointer works, also while it only waits for its writes to reach the disk.
fn observe_checkpointer(postmaster: Postmaster, _data_dir: &Path) -> ShutdownActivity {
    let mut processes = children(postmaster);
    processes.retain(|(_, title)| title.contains("checkpointer"));
    let checkpointer_runs = processes.iter().map(|(pid, _)| process_tree::times_run(*pid)).sum();
    ShutdownActivity { processes, checkpointer_runs, ..ShutdownActivity::default() }
}

/// The server's processes with their titles.
fn children(postmaster: Postmaster) -> Vec<(i32, String)> {
    let children = process_tree::processes().into_iter();
    let children = children.filter(|process| process.parent == postmaster.pid && !process.is_zombie);
    children.map(|process| (process.pid, title(process.pid))).collect()
}

fn title(pid: i32) -> String {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&line).replace('\0', " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A FIFO in place of the control file: reading it blocks, as on a disk that does not answer.
    #[tokio::test]
    async fn a_shutdown_on_a_hanging_disk_makes_no_progress() {
        let root = tempfile::tempdir().unwrap();
        let control = root.path().join("global/pg_control");
        fs::create_dir(root.path().join("global")).unwrap();
        nix::unistd::mkfifo(&control, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let postmaster = Postmaster { pid: i32::MAX, start_ticks: 0 };
        let mut watch = ShutdownWatch::new(postmaster, root.path().to_owned(), Duration::ZERO);
        watch.next = Instant::now();
        let stalled = timeout(Duration::from_secs(10), watch.stalled()).await;
        // Unblocks the check, whether it has opened the FIFO already or not.
        let other_end = fs::File::options().read(true).write(true).open(&control).unwrap();
        fs::remove_file(&control).unwrap();
        drop(other_end);
        assert_eq!(stalled.unwrap().as_deref(), Some("2147483647 (postmaster)"));
    }

    /// This process takes the place of the postmaster, and its child that of the checkpointer.
    #[tokio::test(start_paused = true)]
    async fn a_checkpoint_makes_progress_while_the_checkpointer_runs() {
        use std::io::{BufRead as _, BufReader, Write as _};
        use std::process::{Command, Stdio};
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "echo; while read -r line; do echo; done; : checkpointer"]);
        let mut checkpointer = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (mut orders, mut answers) =
            (checkpointer.stdin.take().unwrap(), BufReader::new(checkpointer.stdout.take().unwrap()));
        answers.read_line(&mut String::new()).unwrap();
        let postmaster = Postmaster { pid: std::process::id().cast_signed(), start_ticks: 0 };
        let mut watch = ShutdownWatch::of_checkpoint(postmaster);
        let began = Instant::now();
        let who = watch.until_stalled().await;
        let pid = checkpointer.id().to_string();
        assert!(who.starts_with(&pid) && who.contains("checkpointer"), "{who}");
        assert!(began.elapsed() >= CHECKPOINTER_LIMIT);
        // While WAL is written, the disk is only slow.
        let positions = std::cell::RefCell::new([1, 2, 3, 3].map(Lsn).into_iter());
        let who = until_checkpoint_stalls(postmaster, || std::future::ready(positions.borrow_mut().next())).await;
        assert!(who.starts_with(&pid), "{who}");
        assert_eq!(positions.borrow_mut().next(), None);
        writeln!(orders).unwrap();
        answers.read_line(&mut String::new()).unwrap();
        // It counts as soon as the process sleeps again.
        let mut checks = 0;
        while checks == 0 || watch.stalled().await.is_some() {
            checks += 1;
            assert!(checks < 1_000);
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        drop(orders);
        checkpointer.wait().unwrap();
    }
}
