//! The guard as a process: what it does at its deadline, which commands it obeys, and when it ends.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};
use nix::sys::signal::Signal;
use pgherd::agent::fencing::guard::GuardCommand;
use pgherd::cluster::{Version, as_ms};
use pgherd::io::clock::since_boot;
use pgherd::postgres::processes::process::Postmaster;
use pgherd::postgres::processes::process_tree;

use crate::support::wait::Wait;

const LONG: Duration = Duration::from_secs(60);

/// The guard acts on a deadline within this time.
const REACTION_TIME: Duration = Duration::from_millis(100);

/// The bit of this capability in `/proc`.
const CAP_IPC_LOCK: u64 = 1 << 14;

/// A child process. Dropping this kills it and its descendants.
struct ChildProcess(Child);

impl Drop for ChildProcess {
    fn drop(&mut self) {
        process_tree::kill_tree(self.0.id().cast_signed());
        let _ = self.0.wait();
    }
}

impl ChildProcess {
    fn start(program: &str, args: &[&str]) -> Self {
        Self(Command::new(program).args(args).stdin(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
    }

    /// Starts a guard. Returns it with the agent's end of the connection. Its log is `guard.log` in the directory.
    fn guard(data_dir: &Path) -> (Self, UnixStream) {
        let (stream, theirs) = UnixStream::pair().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_pgherd"));
        command.arg("guard").arg("--data-dir").arg(data_dir).stdin(OwnedFd::from(theirs));
        command.stderr(File::create(data_dir.join("guard.log")).unwrap());
        (Self(command.spawn().unwrap()), stream)
    }

    fn postmaster(&self) -> Postmaster {
        Postmaster::of(self.0.id().cast_signed()).unwrap()
    }

    fn has_ended(&mut self) -> bool {
        self.0.try_wait().unwrap().is_some()
    }
}

/// Waits until a condition is true. `what` names it in the panic message.
fn wait(what: &str, mut is_so: impl FnMut() -> bool) {
    let mut wait = Wait::at_most(LONG).every(Duration::from_millis(5));
    while !is_so() {
        assert!(wait.pause_thread(), "not within {LONG:?}: {what}");
    }
}

/// Sends a line and returns the response.
fn send(stream: &UnixStream, line: &str) -> String {
    (&*stream).write_all(format!("{line}\n").as_bytes()).unwrap();
    read_response(stream)
}

/// Reads one line and no further byte: what follows is the response to the next command.
#[allow(clippy::unbuffered_bytes, reason = "a buffer would take more than the line")]
fn read_response(stream: &UnixStream) -> String {
    let line = stream.bytes().map(Result::unwrap).take_while(|byte| *byte != b'\n');
    String::from_utf8(line.collect()).unwrap()
}

/// Gives the guard a deadline, after which it has to stop this server. Returns the deadline.
fn arm(stream: &UnixStream, after: Duration, server: Postmaster) -> Duration {
    let deadline = since_boot() + after;
    let command = GuardCommand::arm(deadline, Some(server), None);
    assert_eq!(send(stream, &command.to_string()), format!("ok {command}"));
    deadline
}

#[test]
fn the_deadline_stays_after_a_lost_connection_and_suspended_processes_are_killed() {
    let dir = tempfile::tempdir().unwrap();
    let (mut guard, stream) = ChildProcess::guard(dir.path());
    // A process that ignores SIGQUIT, with a child. Both are suspended.
    let stubborn = ChildProcess::start("/bin/sh", &["-c", "trap '' QUIT; sleep 61; :"]);
    let head = stubborn.postmaster();
    wait("the child runs", || !process_tree::descendants(head.pid).is_empty());
    let child = Postmaster::of(process_tree::descendants(head.pid)[0].pid).unwrap();
    for process in [head, child] {
        process.signal(Signal::SIGSTOP);
    }
    let deadline = arm(&stream, Duration::from_millis(300), head);
    drop(stream);
    let are_alive = head.is_alive() && child.is_alive();
    assert!(are_alive || since_boot() >= deadline, "they were killed before the deadline");
    wait("both processes are dead", || !head.is_alive() && !child.is_alive());
    wait("the guard ends after its work", || guard.has_ended());
}

#[test]
fn commands_before_the_deadline_keep_the_server_running() {
    wait("this machine sends the commands in time", is_server_kept_by_commands);
}

/// `false`: the machine was too busy to send the commands before the deadlines.
fn is_server_kept_by_commands() -> bool {
    let dir = tempfile::tempdir().unwrap();
    let (mut guard, stream) = ChildProcess::guard(dir.path());
    let mut server = ChildProcess::start("/bin/sleep", &["62"]);
    // Read before the commands: if the first deadline is missed, the server is dead before the second command.
    let postmaster = server.postmaster();
    let first = arm(&stream, Duration::from_millis(400), postmaster);
    let second = arm(&stream, Duration::from_millis(900), postmaster);
    if since_boot() >= first {
        return false;
    }
    wait("the guard could have acted at the first deadline", || since_boot() > first + REACTION_TIME);
    assert_eq!(send(&stream, "disarm"), "ok disarm");
    if since_boot() >= second {
        return false;
    }
    assert!(!server.has_ended(), "the first deadline was replaced");
    assert!(send(&stream, "nonsense").starts_with("error"));
    wait("the guard could have acted at the second one", || since_boot() > second + REACTION_TIME);
    assert!(!server.has_ended(), "nothing was to be stopped");
    assert!(!guard.has_ended(), "the agent is connected");
    drop(stream);
    wait("the guard ends with its agent", || guard.has_ended());
    true
}

#[test]
fn commands_sent_before_the_agent_ends_are_executed() {
    let dir = tempfile::tempdir().unwrap();
    let (guard, stream) = ChildProcess::guard(dir.path());
    let process = ChildProcess::start("/bin/sleep", &["65"]);
    let server = process.postmaster();
    guard.postmaster().signal(Signal::SIGSTOP);
    let command = GuardCommand::arm(since_boot() + Duration::from_millis(300), Some(server), None);
    (&stream).write_all(format!("{command}\n").as_bytes()).unwrap();
    drop(stream);
    guard.postmaster().signal(Signal::SIGCONT);
    wait("the server is stopped", || !server.is_alive());
}

#[test]
fn a_resumed_guard_reads_commands_before_it_acts() {
    let dir = tempfile::tempdir().unwrap();
    let (guard, stream) = ChildProcess::guard(dir.path());
    // The guard may be suspended at any point of its work, so a single try proves little.
    let mut tries = 0;
    wait("this machine suspends the guard five times before the deadline", || {
        let mut server = ChildProcess::start("/bin/sleep", &["63"]);
        let deadline = arm(&stream, Duration::from_millis(300), server.postmaster());
        guard.postmaster().signal(Signal::SIGSTOP);
        if since_boot() >= deadline {
            guard.postmaster().signal(Signal::SIGCONT);
            return false;
        }
        let command = GuardCommand::arm(since_boot() + LONG, Some(server.postmaster()), None);
        (&stream).write_all(format!("{command}\n").as_bytes()).unwrap();
        wait("the deadline has passed", || since_boot() > deadline);
        guard.postmaster().signal(Signal::SIGCONT);
        assert_eq!(read_response(&stream), format!("ok {command}"));
        assert_eq!(send(&stream, "disarm"), "ok disarm");
        assert!(!server.has_ended(), "the server was stopped");
        tries += 1;
        tries == 5
    });
}

#[test]
fn a_server_that_started_after_the_deadline_is_not_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let (_guard, stream) = ChildProcess::guard(dir.path());
    let deadline = since_boot();
    std::thread::sleep(Duration::from_millis(50));
    let server = ChildProcess::start("/bin/sleep", &["64"]);
    let command = GuardCommand::arm(deadline, Some(server.postmaster()), None);
    assert_eq!(send(&stream, &command.to_string()), format!("ok {command}"));
    std::thread::sleep(Duration::from_millis(300));
    assert!(server.postmaster().is_alive());
}

/// The guard has no configuration here, so its attempt to renumber the key shows as a warning.
#[test]
fn the_key_is_renumbered_for_a_server_that_the_agent_has_not_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (_guard, stream) = ChildProcess::guard(dir.path());
    let bind = GuardCommand::Bind(Some((Version::new(7), as_ms(since_boot() + 2 * LONG))));
    assert_eq!(send(&stream, &bind.to_string()), format!("ok {bind}"));
    let server = ChildProcess::start("/bin/sleep", &["66"]);
    let pid_file = format!("{}\n\n{}\n", server.0.id(), jiff::Timestamp::now().as_second());
    fs::write(dir.path().join("postmaster.pid"), pid_file).unwrap();
    drop(stream);
    let log = || fs::read_to_string(dir.path().join("guard.log")).unwrap();
    wait("an attempt to renumber the key", || log().contains("the leader key could not be confirmed"));
}

/// Whether it may lock its memory depends on the user and the limits. It must work either way.
#[test]
fn a_guard_locks_its_memory_if_it_may() {
    let dir = tempfile::tempdir().unwrap();
    let (guard, stream) = ChildProcess::guard(dir.path());
    assert_eq!(send(&stream, "greet"), "ok greet");
    let status = fs::read_to_string(format!("/proc/{}/status", guard.0.id())).unwrap();
    let field =
        |name: &str| status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()).unwrap();
    let kilobytes = |name: &str| field(name).parse::<u64>().unwrap();
    let has_capability = u64::from_str_radix(field("CapEff:"), 16).unwrap() & CAP_IPC_LOCK != 0;
    let (limit, _) = getrlimit(Resource::RLIMIT_MEMLOCK).unwrap();
    assert_eq!(kilobytes("VmLck:") > 0, has_capability || kilobytes("VmSize:") * 1024 <= limit, "{status}");
}

#[test]
fn a_guard_started_by_hand_explains_itself() {
    let output = Command::new(env!("CARGO_BIN_EXE_pgherd"))
        .args(["guard", "--data-dir", "/nonexistent"])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && stderr.contains("the agent starts its guard by itself"), "{stderr}");
}
