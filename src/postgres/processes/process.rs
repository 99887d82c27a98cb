//! Finds, starts, signals and watches the postmaster.
//!
//! A process is identified by its ID and start time. Both are kept in atomics, so that the server can be stopped at the
//! lease deadline, even if the rest of the agent hangs.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use parking_lot::Mutex;
use tokio::io::unix::AsyncFd;
use tokio::process::Command;

use super::process_tree;
use super::process_tree::Process;
use super::programs::{MARK, is_for_agent_only};
use super::server_processes::{FileId, is_server, program_of_server, servers_in};
use crate::PgError;
use pgherd_config::PostgresConfig;

/// How much the start time in the pid file may differ from that of the process. The file is written a little later.
const START_TOLERANCE_SECONDS: i64 = 3;

/// Time limit for the shell that starts the server. It only forks and prints the process ID.
const SPAWN_LIMIT: Duration = Duration::from_secs(10);

/// How often SIGQUIT is sent again during the grace period.
const RESEND_INTERVAL: Duration = Duration::from_millis(50);

/// How often a server that was told to quit is checked during the grace period.
const QUIT_POLL: Duration = Duration::from_millis(5);

/// How often a process is checked if the kernel does not support pidfds.
const POLL: Duration = Duration::from_millis(50);

/// A postmaster, identified by process ID and start time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Postmaster {
    /// The process ID.
    pub pid: i32,
    /// When it started, in clock ticks since boot.
    pub start_ticks: u64,
}

impl Postmaster {
    /// The running process with this ID. `None`: there is none, or it is a zombie.
    pub fn of(pid: i32) -> Option<Self> {
        let process = process_tree::process(pid).filter(|process| pid > 1 && !process.is_zombie)?;
        Some(Self { pid, start_ticks: process.start_ticks })
    }

    /// Whether the process is still running.
    pub fn is_alive(self) -> bool {
        self.pid > 1 && process_tree::is_running(self.pid, self.start_ticks)
    }

    /// Sends a signal. `false`: the process has exited, or the agent may not signal it.
    pub fn signal(self, signal: Signal) -> bool {
        self.is_alive() && process_tree::signal(self.pid, signal)
    }

    /// Sends SIGQUIT. A server that has just been started still ignores it, so callers that need certainty must repeat
    /// it.
    pub fn quit(self) {
        if self.signal(Signal::SIGQUIT) {
            self.kill_if_suspended();
        }
    }

    /// Kills a suspended postmaster with its children, because it would not handle SIGQUIT. It must not continue: it
    /// may be frozen because another member leads.
    pub(crate) fn kill_if_suspended(self) {
        if self.is_alive() && process_tree::is_stopped(self.pid) == Some(true) {
            let killed = process_tree::kill_with_children(self.pid);
            tracing::warn!("PostgreSQL has to quit, but is frozen or suspended: {killed} processes were killed");
        }
    }

    /// Waits until the process has exited. Can be dropped at any time.
    pub async fn ended(self) {
        if let Some(fd) = pidfd(self.pid)
            && self.is_alive()
            && let Some(fd) = readable(fd)
        {
            let _ = fd.readable().await;
            return;
        }
        while self.is_alive() {
            tokio::time::sleep(POLL).await;
        }
    }
}

/// Waits until the process has exited. `false`: it cannot be watched, or had already exited.
pub(crate) async fn process_ended(pid: i32) -> bool {
    let Some(fd) = pidfd(pid).and_then(readable) else { return false };
    fd.readable().await.is_ok()
}

/// Registers a descriptor with the runtime.
#[allow(deprecated, reason = "the replacement is unsafe, and an owned descriptor is not closed while it is registered")]
pub fn readable(fd: OwnedFd) -> Option<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(fd, tokio::io::Interest::READABLE).ok()
}

fn pidfd(pid: i32) -> Option<OwnedFd> {
    let pid = rustix::process::Pid::from_raw(pid)?;
    rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty()).ok()
}

/// The postmaster last seen. Can be read without blocking.
#[derive(Debug, Default)]
pub struct KnownPostmaster {
    pid: AtomicI32,
    start_ticks: AtomicU64,
    /// The program that the postmaster ran.
    program: Mutex<Option<(Postmaster, FileId)>>,
    /// Counts the calls of `quit`, so that a start in progress notices them.
    quits: AtomicU64,
}

impl KnownPostmaster {
    /// The postmaster last seen, whether it is running or not.
    pub fn get(&self) -> Option<Postmaster> {
        let pid = self.pid.load(Ordering::Acquire);
        (pid > 1).then(|| Postmaster { pid, start_ticks: self.start_ticks.load(Ordering::Acquire) })
    }

    /// The postmaster last seen, if it is still running.
    pub fn living(&self) -> Option<Postmaster> {
        self.get().filter(|postmaster| postmaster.is_alive())
    }

    /// Replaces the postmaster. `true`: it is another one than before.
    pub fn set(&self, postmaster: Postmaster) -> bool {
        let is_new = self.get() != Some(postmaster);
        // Never combine a new ID with an old start time: a concurrent reader must get a value that matches no process.
        self.pid.store(0, Ordering::Release);
        self.start_ticks.store(postmaster.start_ticks, Ordering::Release);
        self.pid.store(postmaster.pid, Ordering::Release);
        is_new
    }

    /// Identifies the program of the running postmaster, once for each postmaster. Must be called repeatedly, because a
    /// process that has just been started cannot be distinguished from the shell that starts it.
    pub fn learn_program(&self) {
        let last = || self.program.lock();
        let Some(postmaster) = self.living() else { return };
        if last().is_some_and(|(of, _)| of == postmaster) {
            return;
        }
        if let Some(program) = program_of_server(postmaster.pid) {
            *last() = Some((postmaster, program));
        }
    }

    /// The postmaster and its program.
    pub fn known(&self) -> KnownServer {
        let program = *self.program.lock();
        KnownServer { postmaster: self.get(), program: program.map(|(_, program)| program) }
    }

    /// How often `quit` was called.
    pub fn quit_count(&self) -> u64 {
        self.quits.load(Ordering::Acquire)
    }

    /// Sends SIGQUIT to the postmaster at once.
    pub fn quit(&self) {
        self.quits.fetch_add(1, Ordering::AcqRel);
        if let Some(postmaster) = self.get() {
            postmaster.quit();
        }
    }
}

/// What is known about a server, to find processes that no file names. Both fields are optional.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KnownServer {
    /// The postmaster last seen.
    pub postmaster: Option<Postmaster>,
    /// The program that it ran.
    pub program: Option<FileId>,
}

impl KnownServer {
    /// Updates the postmaster, and its program as soon as that can be identified.
    #[must_use]
    pub fn seen(self, postmaster: Option<Postmaster>) -> Self {
        // The guard asks ten times a second, and reading the memory map of a process is expensive.
        let is_news = |it: &Postmaster| self.program.is_none() || FileId::of_program(it.pid) != self.program;
        let living = postmaster.filter(|postmaster| is_news(postmaster) && postmaster.is_alive());
        let program = living.and_then(|postmaster| program_of_server(postmaster.pid));
        Self { postmaster, program: program.or(self.program) }
    }
}

/// The content of `postmaster.pid`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PidFile {
    /// The process ID; negative for a server in single-user mode.
    pub pid: i32,
    /// When it was started, in seconds since the epoch.
    pub started: Option<i64>,
    /// The port it listens on.
    pub port: Option<u16>,
    /// `starting`, `ready`, `standby`, `stopping` (PostgreSQL 10 and later).
    pub status: Option<String>,
}

impl PidFile {
    /// Parses the file. PostgreSQL writes it line by line, so the later lines may be missing.
    pub fn parse(text: &str) -> Option<Self> {
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        Some(Self {
            pid: lines.first()?.parse().ok()?,
            started: lines.get(2).and_then(|line| line.parse().ok()),
            port: lines.get(3).and_then(|line| line.parse().ok()),
            status: lines.get(7).filter(|line| !line.is_empty()).map(|line| (*line).to_owned()),
        })
    }

    /// Reads `postmaster.pid` in the data directory.
    pub fn read(data_dir: &Path) -> Option<Self> {
        Self::parse(&fs::read_to_string(data_dir.join("postmaster.pid")).ok()?)
    }
}

/// The process that `postmaster.pid` names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PidFileOwner {
    /// No such process exists.
    NoProcess,
    /// The postmaster of this data directory.
    Postmaster(Postmaster),
    /// A server in single-user mode, which does not react to shutdown signals.
    SingleUser(i32),
    /// Another process, which has got the same ID.
    OtherProcess(i32),
}

/// Finds out what kind of process the pid file names. `program`: the program that the server last ran, if known.
pub fn pid_file_owner(data_dir: &Path, program: Option<FileId>) -> PidFileOwner {
    let text = match fs::read_to_string(data_dir.join("postmaster.pid")) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return PidFileOwner::NoProcess,
        // The directory may have become inaccessible while the server runs.
        Err(_) => {
            return find_postmaster(data_dir, program).map_or(PidFileOwner::NoProcess, PidFileOwner::Postmaster);
        }
    };
    let Some(file) = PidFile::parse(&text) else { return PidFileOwner::NoProcess };
    let (pid, is_single_user) = (file.pid.saturating_abs(), file.pid < 0);
    let Some(found) = Postmaster::of(pid) else {
        // PostgreSQL only checks whether the process ID is in use, and a zombie still uses it. In another container,
        // the server may have had process ID 1.
        return match process_tree::process(pid) {
            Some(_) => PidFileOwner::OtherProcess(pid),
            None => PidFileOwner::NoProcess,
        };
    };
    // The agent's own child may be a server in single-user mode.
    if (is_related(pid) && !is_single_user) || !looks_like_server(found, &file, data_dir, program) {
        return PidFileOwner::OtherProcess(pid);
    }
    if is_single_user { PidFileOwner::SingleUser(pid) } else { PidFileOwner::Postmaster(found) }
}

/// The process that the lock file of a socket names, if a server of this data directory has left that file and the ID
/// is now that of a zombie or of another program. That file outlasts `postmaster.pid` in a crash recovery or a new
/// clone, and PostgreSQL does not start beside such a process. Blocks.
pub(crate) fn stale_socket_holder(config: &PostgresConfig) -> Option<i32> {
    // Debian's default, and that of PostgreSQL's source code.
    let directories =
        config.parameters.get("unix_socket_directories").map_or("/var/run/postgresql,/tmp", String::as_str);
    let data_dir = fs::canonicalize(&config.data_dir).ok()?;
    let owner = fs::metadata(&data_dir).ok()?.uid();
    directories.split(',').find_map(|directory| {
        let path = data_dir.join(directory.trim()).join(format!(".s.PGSQL.{}.lock", config.port));
        // In `/tmp`, every user can give this name to a pipe or to a huge file.
        fs::symlink_metadata(&path).ok().filter(|file| file.is_file() && file.uid() == owner)?;
        let text = fs::read_to_string(&path).ok()?;
        let (file, its_data_dir) = (PidFile::parse(&text)?, fs::canonicalize(text.lines().nth(1)?).ok()?);
        let runs = Postmaster::of(file.pid).is_some_and(|found| looks_like_server(found, &file, &data_dir, None));
        process_tree::process(file.pid).filter(|_| its_data_dir == data_dir && !runs).map(|process| process.pid)
    })
}

/// Finds the postmaster without its pid file: the server process that is the parent of others.
fn find_postmaster(data_dir: &Path, program: Option<FileId>) -> Option<Postmaster> {
    let servers = servers_in(data_dir, program);
    let is_parent = |process: &&Process| servers.iter().any(|other| other.parent == process.pid);
    let found = servers.iter().filter(|process| !process.is_zombie).find(is_parent)?;
    Some(Postmaster { pid: found.pid, start_ticks: found.start_ticks })
}

/// Whether the process is the agent itself, its parent or its child. The postmaster is none of them, because it is
/// started in a separate session. In containers, process IDs are often the same after a restart.
fn is_related(pid: i32) -> bool {
    let own = i32::try_from(std::process::id()).unwrap_or(0);
    let parent = process_tree::process(own).map_or(0, |own| own.parent);
    pid == own || pid == parent || process_tree::process(pid).is_some_and(|process| process.parent == own)
}

fn looks_like_server(found: Postmaster, file: &PidFile, data_dir: &Path, program: Option<FileId>) -> bool {
    let started = started_seconds(found.start_ticks);
    if let (Some(own), Some(noted)) = (started, file.started)
        && (own - noted).abs() <= START_TOLERANCE_SECONDS
    {
        return true;
    }
    // The clock may have been set since. Check the process itself.
    is_server(found.pid, data_dir, program)
}

/// Clock ticks since boot as seconds since the epoch.
fn started_seconds(ticks: u64) -> Option<i64> {
    let per_second = nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK).ok()??;
    let stat = fs::read_to_string("/proc/stat").ok()?;
    let boot: i64 = stat.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    Some(boot + i64::try_from(ticks).ok()? / per_second)
}

/// Stops all processes of this server that started before `started_before` (in clock ticks since boot): the known
/// postmaster, the one in the pid file, and their children. Sends SIGQUIT first, and SIGKILL after `grace`, or at once
/// to a suspended server. Returns how many postmasters were stopped, and how many processes had to be killed.
/// Blocks.
pub fn stop_immediately(data_dir: &Path, known: KnownServer, started_before: u64, grace: Duration) -> (usize, usize) {
    let is_due = |postmaster: &Postmaster| postmaster.start_ticks < started_before && postmaster.is_alive();
    let (mut stopped, mut killed, mut left) = (0, 0, grace);
    // The known postmaster is dead before any file is read. If the disk hangs, a read may never return, and the server
    // could still answer clients, for example because its WAL is on another disk.
    if let Some(postmaster) = known.postmaster.filter(is_due) {
        if grace.is_zero() {
            // The deadline has passed and another member may be the leader. First kill the processes that answer
            // clients.
            killed += process_tree::kill_with_children(postmaster.pid);
        }
        killed += quit_or_kill(postmaster, &mut left);
        stopped += 1;
    }
    if let PidFileOwner::Postmaster(postmaster) = pid_file_owner(data_dir, known.program)
        && known.postmaster != Some(postmaster)
        && is_due(&postmaster)
    {
        killed += quit_or_kill(postmaster, &mut left);
        stopped += 1;
    }
    let rest = servers_in(data_dir, known.program).into_iter().filter(|process| process.start_ticks < started_before);
    killed += rest.filter(|p| !p.is_zombie && process_tree::signal(p.pid, Signal::SIGKILL)).count();
    (stopped, killed)
}

/// Sends SIGQUIT repeatedly until the postmaster has exited, and kills it with its children when no time is `left`
/// or it is suspended. Returns 1 if it was killed, else 0.
fn quit_or_kill(postmaster: Postmaster, left: &mut Duration) -> usize {
    while postmaster.is_alive() && !left.is_zero() && process_tree::is_stopped(postmaster.pid) != Some(true) {
        postmaster.signal(Signal::SIGQUIT);
        let resend_at = left.saturating_sub(RESEND_INTERVAL);
        while postmaster.is_alive() && *left > resend_at {
            let pause = QUIT_POLL.min(*left - resend_at);
            std::thread::sleep(pause);
            *left -= pause;
        }
    }
    usize::from(postmaster.is_alive() && process_tree::kill_tree(postmaster.pid))
}

/// Whether no process of this server is left: not the known postmaster, not the one in the pid file, and no orphaned
/// process that may still answer a client. `false` if `/proc` cannot be read, for example for lack of file descriptors.
pub fn is_fully_stopped(data_dir: &Path, known: KnownServer) -> bool {
    process_tree::is_readable()
        && !known.postmaster.is_some_and(Postmaster::is_alive)
        && matches!(pid_file_owner(data_dir, known.program), PidFileOwner::NoProcess | PidFileOwner::OtherProcess(_))
        && servers_in(data_dir, known.program).iter().all(|process| process.is_zombie)
}

/// Converts a time since boot into clock ticks, the unit of process start times.
pub fn ticks(since_boot: Duration) -> u64 {
    let per_second = nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK).ok().flatten();
    let per_second = per_second.and_then(|ticks| u128::try_from(ticks).ok()).unwrap_or(100);
    u64::try_from(since_boot.as_millis() * per_second / 1000).unwrap_or(u64::MAX)
}

/// The command that starts a server.
#[derive(Clone, Debug)]
pub struct PostmasterCommand {
    /// The path of the program.
    pub program: PathBuf,
    /// Its arguments.
    pub args: Vec<String>,
    /// Additional environment variables.
    pub env: BTreeMap<String, String>,
}

/// The shell starts the server in the background, prints its process ID and exits, so the server becomes a child of
/// init. `setsid` gives it its own session, so that it does not get the agent's signals.
const SPAWN_SCRIPT: &str = r#"if command -v setsid >/dev/null 2>&1; then
  setsid "$@" </dev/null >&2 &
else
  "$@" </dev/null >&2 &
fi
echo $!"#;

/// Starts a server that keeps running when the agent exits. Its output goes to the agent's standard error.
pub async fn spawn(spawn: &PostmasterCommand) -> Result<Postmaster, PgError> {
    spawn_with_output(spawn, Stdio::inherit()).await
}

/// Like [`spawn`], with another stream for the output.
pub(crate) async fn spawn_with_output(spawn: &PostmasterCommand, output: Stdio) -> Result<Postmaster, PgError> {
    let failed = |detail: String| PgError::Program { program: spawn.program.display().to_string(), detail };
    let mut command = Command::new("/bin/sh");
    command.args(["-c", SPAWN_SCRIPT, "sh"]).arg(&spawn.program).args(&spawn.args);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(output).process_group(0).kill_on_drop(true);
    for (name, value) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text == "PG_MALLOC_ARENA_MAX" {
            command.env("MALLOC_ARENA_MAX", value).env_remove(&name);
        } else if is_for_agent_only(&text) || text.starts_with("KUBERNETES_") {
            command.env_remove(&name);
        }
    }
    // The mark identifies helper programs that must end with the agent. The server is not one of them.
    command.env_remove(MARK).envs(&spawn.env);
    // `output()` would also capture standard error, and wait until the server closes it.
    let child = command.spawn().map_err(|error| failed(format!("cannot be run: {error}")))?;
    let shell = child.id().map_or(0, u32::cast_signed);
    let output = child.wait_with_output();
    tokio::pin!(output);
    let output = tokio::time::timeout(SPAWN_LIMIT, &mut output)
        .await
        .map_err(|_| {
            // Kill the shell with its children, while its process ID is still known to be its own.
            process_tree::kill_tree(shell);
            PgError::Timeout(SPAWN_LIMIT, "the shell that starts the server".to_owned())
        })?
        .map_err(|error| failed(format!("cannot be run: {error}")))?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let pid = printed.trim().parse().map_err(|_| failed(format!("the shell printed `{}`", printed.trim())))?;
    Postmaster::of(pid).ok_or_else(|| failed("ended at once; the reason is in the log".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sleeper(seconds: &str) -> PostmasterCommand {
        PostmasterCommand { program: "/bin/sleep".into(), args: vec![seconds.to_owned()], env: BTreeMap::new() }
    }

    struct KillOnDrop(Postmaster);
    impl Drop for KillOnDrop {
        fn drop(&mut self) {
            self.0.signal(Signal::SIGKILL);
        }
    }

    #[tokio::test]
    async fn a_spawned_process_is_no_child_and_its_exit_is_noticed() {
        let spawned = spawn(&sleeper("60")).await.unwrap();
        let _guard = KillOnDrop(spawned);
        let own = i32::try_from(std::process::id()).unwrap();
        let process = process_tree::process(spawned.pid).unwrap();
        assert_ne!(process.parent, own);
        let ended = spawned.ended();
        tokio::pin!(ended);
        assert!(tokio::time::timeout(Duration::from_millis(50), &mut ended).await.is_err());
        spawned.signal(Signal::SIGTERM);
        tokio::time::timeout(Duration::from_secs(10), ended).await.unwrap();
    }

    #[tokio::test]
    async fn a_suspended_postmaster_quits() {
        let mut child = Command::new("/bin/sleep").arg("60").kill_on_drop(true).spawn().unwrap();
        let sleeper = Postmaster::of(child.id().unwrap().cast_signed()).unwrap();
        let remembered = KnownPostmaster::default();
        assert!(remembered.set(sleeper) && !remembered.set(sleeper));
        assert_eq!(remembered.living(), Some(sleeper));
        sleeper.signal(Signal::SIGSTOP);
        remembered.quit();
        tokio::time::timeout(Duration::from_secs(10), sleeper.ended()).await.unwrap();
        assert_eq!((remembered.living(), remembered.quit_count()), (None, 1));
        child.wait().await.unwrap();
    }

    #[tokio::test]
    async fn a_missing_program_leaves_no_process() {
        match spawn(&PostmasterCommand { program: "/nonexistent/postgres".into(), ..sleeper("1") }).await {
            // The shell's child may exist for a moment before the program turns out to be missing.
            Ok(postmaster) => tokio::time::timeout(Duration::from_secs(10), postmaster.ended()).await.unwrap(),
            Err(error) => assert!(error.to_string().contains("ended at once"), "{error}"),
        }
    }

    #[tokio::test]
    async fn a_server_is_found_although_its_pid_file_cannot_be_read() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("postmaster.pid")).unwrap();
        let program = FileId::of(Path::new("/bin/sh"));
        assert_eq!(pid_file_owner(root.path(), program), PidFileOwner::NoProcess);
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "/bin/sh -c 'sleep 60; :' & wait"]).current_dir(root.path()).kill_on_drop(true);
        let mut server = command.spawn().unwrap();
        let postmaster = Postmaster::of(server.id().unwrap().cast_signed()).unwrap();
        let mut found = PidFileOwner::NoProcess;
        for _ in 0..2_000 {
            found = pid_file_owner(root.path(), program);
            if found != PidFileOwner::NoProcess {
                break;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        process_tree::kill_tree(postmaster.pid);
        server.wait().await.unwrap();
        assert_eq!(found, PidFileOwner::Postmaster(postmaster));
    }

    /// Runs a shell script that first prints the process ID of a server. Returns the shell and that server.
    fn server_of(script: &str) -> (std::process::Child, Postmaster) {
        let mut command = std::process::Command::new("/bin/sh");
        let mut shell = command.args(["-c", script]).stdout(Stdio::piped()).spawn().unwrap();
        let mut printed = String::new();
        std::io::BufRead::read_line(&mut std::io::BufReader::new(shell.stdout.take().unwrap()), &mut printed).unwrap();
        (shell, Postmaster::of(printed.trim().parse().unwrap()).unwrap())
    }

    /// A FIFO in place of the pid file: reading it blocks, as on a disk that does not answer.
    #[test]
    fn the_known_server_is_killed_although_its_disk_hangs() {
        let root = tempfile::tempdir().unwrap();
        let pid_file = root.path().join("postmaster.pid");
        nix::unistd::mkfifo(&pid_file, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let (mut shell, server) = server_of("trap '' QUIT; echo $$; sleep 60; :");
        let (data_dir, known) = (root.path().to_owned(), KnownServer { postmaster: Some(server), program: None });
        let grace = Duration::from_millis(20);
        let stop = std::thread::spawn(move || stop_immediately(&data_dir, known, u64::MAX, grace));
        let limit = tokio::time::Instant::now() + Duration::from_secs(10);
        while server.is_alive() && tokio::time::Instant::now() < limit {
            std::thread::sleep(QUIT_POLL);
        }
        let is_killed = !server.is_alive();
        // Unblocks the thread, whether it has opened the FIFO already or not.
        let other_end = fs::File::options().read(true).write(true).open(&pid_file).unwrap();
        fs::remove_file(&pid_file).unwrap();
        drop(other_end);
        let result = stop.join().unwrap();
        shell.wait().unwrap();
        assert!(is_killed);
        assert_eq!(result, (1, 1));
    }

    #[test]
    fn a_server_that_only_its_pid_file_names_is_told_to_quit() {
        let root = tempfile::tempdir().unwrap();
        // The server is a child of the shell: a child of this process would not count as a server.
        let (mut shell, server) = server_of("/bin/sh -c 'echo $$; exec sleep 60'; :");
        let started = started_seconds(server.start_ticks).unwrap();
        fs::write(root.path().join("postmaster.pid"), format!("{}\n/data\n{started}\n", server.pid)).unwrap();
        // Most grace periods are no multiple of the interval at which the signal is sent.
        let grace = Duration::from_micros(4_999_900);
        assert_eq!(stop_immediately(root.path(), KnownServer::default(), u64::MAX, grace), (1, 0));
        shell.wait().unwrap();
    }

    #[test]
    fn a_reused_process_id_is_not_signalled() {
        let remembered = KnownPostmaster::default();
        let me = i32::try_from(std::process::id()).unwrap();
        remembered.set(Postmaster { pid: me, start_ticks: 1 });
        remembered.quit();
        assert_eq!(remembered.living(), None);
    }

    #[test]
    fn incomplete_pid_files_are_parsed() {
        let text = "4711\n/data\n1763690000\n5432\n/run\n*\n  123  456\nready   \n";
        let file = PidFile::parse(text).unwrap();
        assert_eq!((file.pid, file.started, file.port), (4711, Some(1_763_690_000), Some(5432)));
        assert_eq!(file.status.as_deref(), Some("ready"));
        assert_eq!(PidFile::parse("-12\n"), Some(PidFile { pid: -12, ..PidFile::default() }));
        assert_eq!(PidFile::parse(""), None);
        assert_eq!(PidFile::parse("x\n"), None);
    }

    #[tokio::test]
    async fn the_owner_of_the_pid_file_is_classified() {
        let root = tempfile::tempdir().unwrap();
        let write = |text: String| fs::write(root.path().join("postmaster.pid"), text).unwrap();
        assert_eq!(pid_file_owner(root.path(), None), PidFileOwner::NoProcess);
        let me = std::process::id();
        write(format!("{me}\n"));
        assert_eq!(pid_file_owner(root.path(), None), PidFileOwner::OtherProcess(i32::try_from(me).unwrap()));
        // This process takes the place of a server in single-user mode. After a restart of the machine, another program
        // has its process ID.
        let mine = process_tree::process(i32::try_from(me).unwrap()).unwrap();
        let started = started_seconds(mine.start_ticks).unwrap();
        write(format!("-{me}\n/data\n{started}\n"));
        assert_eq!(pid_file_owner(root.path(), None), PidFileOwner::SingleUser(mine.pid));
        write(format!("-{me}\n/data\n{}\n", started - 1000));
        assert_eq!(pid_file_owner(root.path(), None), PidFileOwner::OtherProcess(mine.pid));
        write(format!("{}\n", i32::MAX));
        assert_eq!(pid_file_owner(root.path(), None), PidFileOwner::NoProcess);

        let sleeper = spawn(&sleeper("60")).await.unwrap();
        let _guard = KillOnDrop(sleeper);
        let started = started_seconds(sleeper.start_ticks).unwrap();
        write(format!("{}\n{}\n{started}\n", sleeper.pid, root.path().display()));
        assert_eq!(pid_file_owner(root.path(), None), PidFileOwner::Postmaster(sleeper));
        write(format!("{}\n{}\n{}\n", sleeper.pid, root.path().display(), started - 1000));
        assert_eq!(pid_file_owner(root.path(), None), PidFileOwner::OtherProcess(sleeper.pid));
    }
}
