//! Finds and kills programs that a dead agent has left working in the data directory.
//!
//! `pg_rewind`, `pg_basebackup`, `initdb`, single-user recovery and the operator's scripts may continue when their
//! agent is killed. If one of them writes to a data directory in which the next agent has started a server, it destroys
//! that server's data without an error. Therefore they all have a mark in their environment, which their children
//! inherit. Before the agent starts, rewinds, fills or removes anything in a data directory, it kills the programs with
//! the mark of that directory and waits for their end. This does not find programs that have changed their user or
//! cleared their environment, or those in another container that uses the same storage.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use super::process_tree::{self, Process};
use super::programs::{MARK, Program};

/// How long to wait after SIGKILL. Only the kernel can delay the end of a process then.
pub(crate) const KILLED_LIMIT: Duration = Duration::from_secs(10);

/// How often the end of the killed processes is checked.
const PAUSE: Duration = Duration::from_millis(5);

/// Programs that cannot be killed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UnkillablePrograms {
    /// Why nothing can be started in this data directory, and what the operator can do.
    pub why: String,
    processes: Vec<Process>,
}

impl UnkillablePrograms {
    /// Whether one of them is still running.
    pub(crate) fn is_any_alive(&self) -> bool {
        self.processes.iter().any(lives)
    }
}

/// Marks a program as working in this data directory. It also ends with the agent, see [`super::supervisor`].
pub(crate) fn marked(program: Program, data_dir: &Path) -> Program {
    program.env(MARK, mark(data_dir)).supervised()
}

/// Kills the programs that work in this data directory, with their children, and waits for their end. `server` is the
/// running postmaster, if there is one: it has the mark if a script has started it, and is spared. Blocks, at most for
/// [`KILLED_LIMIT`].
pub(crate) fn kill_all(data_dir: &Path, server: Option<i32>) -> Result<(), UnkillablePrograms> {
    let until = Instant::now() + KILLED_LIMIT;
    let mut killed: Vec<Process> = Vec::new();
    loop {
        let found = programs_in(data_dir, server);
        for process in &found {
            if !killed.iter().any(|known| is_same(known, process)) {
                tracing::warn!(
                    "killing process {} ({}), which an earlier agent has left working in {}",
                    process.pid,
                    name(process.pid),
                    data_dir.display()
                );
            }
            killed.extend(process_tree::descendants(process.pid));
            killed.push(*process);
            process_tree::kill_tree(process.pid);
        }
        killed.retain(lives);
        if found.is_empty() && killed.is_empty() {
            return Ok(());
        }
        if Instant::now() >= until {
            return Err(stuck(data_dir, killed));
        }
        std::thread::sleep(PAUSE);
    }
}

fn stuck(data_dir: &Path, processes: Vec<Process>) -> UnkillablePrograms {
    let named: Vec<String> = processes.iter().map(|it| format!("{} ({})", it.pid, name(it.pid))).collect();
    let why = format!(
        "nothing is started, because a program that an earlier agent has left working in {} cannot be killed: \
         process {}. The kernel blocks it, usually because a disk does not answer: repair the disk or restart the \
         machine",
        data_dir.display(),
        named.join(", ")
    );
    UnkillablePrograms { why, processes }
}

/// The programs that work in this data directory, without the server, the agent itself and its ancestors.
pub(crate) fn programs_in(data_dir: &Path, server: Option<i32>) -> Vec<Process> {
    let (wanted, real) = (mark(data_dir), fs::canonicalize(data_dir).ok());
    let is_here = |value: &[u8]| {
        // The mark may contain another path to the same directory, through a link.
        value == wanted.as_bytes()
            || real.as_ref().is_some_and(|real| fs::canonicalize(OsStr::from_bytes(value)).ok().as_ref() == Some(real))
    };
    let works = |process: &Process| {
        let environment = fs::read(format!("/proc/{}/environ", process.pid)).unwrap_or_default();
        let mut variables = environment.split(|byte| *byte == 0);
        variables.any(|it| it.strip_prefix(MARK.as_bytes()).and_then(|it| it.strip_prefix(b"=")).is_some_and(is_here))
    };
    let all = process_tree::processes();
    let spared = ancestors(&all);
    let is_spared = |process: &Process| {
        let is_server = server.is_some_and(|server| process.pid == server || process.parent == server);
        process.is_zombie || is_server || spared.contains(&process.pid)
    };
    all.iter().filter(|process| !is_spared(process) && works(process)).copied().collect()
}

/// The process IDs of the agent, its parent and so on. A marked script may have started the agent itself.
fn ancestors(all: &[Process]) -> Vec<i32> {
    let mut line = vec![i32::try_from(std::process::id()).unwrap_or(0)];
    while let Some(own) = all.iter().find(|process| Some(&process.pid) == line.last())
        && own.parent > 0
        && !line.contains(&own.parent)
    {
        line.push(own.parent);
    }
    line
}

fn lives(seen: &Process) -> bool {
    process_tree::process(seen.pid).is_some_and(|now| is_same(seen, &now) && !now.is_zombie)
}

fn is_same(a: &Process, b: &Process) -> bool {
    a.pid == b.pid && a.start_ticks == b.start_ticks
}

fn name(pid: i32) -> String {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    name.trim().escape_default().to_string()
}

fn mark(data_dir: &Path) -> String {
    std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned()).display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_util::sync::CancellationToken;

    async fn until(holds: impl Fn() -> bool) {
        let give_up = Instant::now() + Duration::from_secs(60);
        while !holds() {
            assert!(Instant::now() < give_up, "not within a minute");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    #[tokio::test]
    async fn marked_programs_are_killed_with_their_children() {
        let root = tempfile::tempdir().unwrap();
        let (data_dir, other_dir, link) =
            (root.path().join("data"), root.path().join("data2"), root.path().join("link"));
        fs::create_dir(&data_dir).unwrap();
        std::os::unix::fs::symlink(&data_dir, &link).unwrap();
        let script = |program: Program| tokio::spawn(async move { program.run(&CancellationToken::new()).await });
        // The second child has its own session and ignores SIGTERM.
        let program = Program::script("sh -c 'sleep 600 & setsid sh -c \"trap : TERM; sleep 600\" & wait'").unwrap();
        let (ours, other) = (marked(program.clone(), &data_dir), marked(program, &other_dir));
        let (ours, other) = (script(ours), script(other));
        until(|| programs_in(&data_dir, None).len() >= 3 && programs_in(&other_dir, None).len() >= 3).await;
        let found = programs_in(&link, None);
        assert!(found.len() >= 3, "by another path: {found:?}");
        kill_all(&link, None).unwrap();
        assert!(!found.iter().any(lives), "their end is waited for");
        assert!(programs_in(&other_dir, None).len() >= 3);
        let ended = ours.await.unwrap().unwrap();
        assert_eq!(ended.signal, Some(9), "{ended:?}");
        other.abort();
        let _ = other.await;
        kill_all(&other_dir, None).unwrap();
    }

    #[test]
    fn unkillable_programs_are_reported_with_a_remedy() {
        let me = process_tree::process(i32::try_from(std::process::id()).unwrap()).unwrap();
        let stuck = stuck(Path::new("/data"), vec![me]);
        assert!(
            stuck.is_any_alive() && stuck.why.contains(&me.pid.to_string()) && stuck.why.contains("/data"),
            "{stuck:?}"
        );
        assert!(!UnkillablePrograms { processes: vec![Process { start_ticks: 1, ..me }], ..stuck }.is_any_alive());
    }
}
