//! A process between the agent and a program that works in the data directory. When the agent ends for any reason, it
//! kills the program and all its children.
//!
//! The kernel's parent-death signal is not sufficient: the kernel sends it when the *thread* that started the program
//! exits, and not to the program's children. The supervisor itself may be killed by SIGKILL. In that case, and after a
//! restart by another version, the next agent kills what is left, see `leftovers`. The supervisor runs with the rights
//! of its caller and can do nothing that the caller cannot.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicBool, Ordering};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal, raise};
use nix::unistd::{getpgrp, getpid, getppid};

use super::process_tree;

/// The subcommand of `pgherd` that calls [`run`].
pub const SUBCOMMAND: &str = "supervise";

/// How often the processes are checked if the kernel does not support pidfds, in milliseconds.
const POLL_MS: u16 = 50;

/// Whether this process is the agent, whose program has the subcommand.
static IS_ON: AtomicBool = AtomicBool::new(false);

/// Enables supervision of programs that work in the data directory. The agent calls this when it starts.
pub fn enable() {
    IS_ON.store(true, Ordering::Relaxed);
}

/// The command that runs the program under supervision, without the program's arguments. `None`: run the program
/// directly.
pub fn command(program: &Path) -> Option<tokio::process::Command> {
    // If the program cannot be run, the agent's own call must fail.
    if !IS_ON.load(Ordering::Relaxed) || !is_runnable(program) {
        return None;
    }
    // The file of the running program may have been replaced by an upgrade.
    let own = std::env::current_exe().ok().filter(|path| path.exists());
    let mut command = tokio::process::Command::new(own.unwrap_or_else(|| PathBuf::from("/proc/self/exe")));
    command.arg0("pgherd").arg(SUBCOMMAND).arg(std::process::id().to_string()).arg(program);
    Some(command)
}

fn is_runnable(program: &Path) -> bool {
    let runs = |path: &Path| path.is_file() && nix::unistd::access(path, nix::unistd::AccessFlags::X_OK).is_ok();
    if program.components().count() > 1 {
        return runs(program);
    }
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|directory| runs(&directory.join(program)))
}

/// Instead of the agent's process ID: this process replaces itself by the program.
const EXEC_PROGRAM: i32 = 0;

/// Runs a program until it exits, or until the parent process `agent` ends. Returns the program's exit code.
pub fn run(agent: i32, program: &OsStr, args: &[OsString]) -> io::Result<u8> {
    let orders: SigSet = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP].into_iter().collect();
    if agent == EXEC_PROGRAM {
        orders.thread_unblock()?;
        return Err(Command::new(program).args(args).exec());
    }
    // The agent sends its signals to the whole group. The program must handle them, and the supervisor exits after it.
    // The signals are blocked before the program exists. The program would inherit that, so an intermediate process
    // unblocks them and then replaces itself by the program.
    orders.thread_block()?;
    let mut begin = Command::new("/proc/self/exe");
    let mut child =
        begin.arg0("pgherd").args([SUBCOMMAND, &EXEC_PROGRAM.to_string()]).arg(program).args(args).spawn()?;
    let pid = child.id().cast_signed();
    let ends: Vec<OwnedFd> = [pid, agent].into_iter().filter_map(pidfd).collect();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(end_like(status, &orders));
        }
        if getppid().as_raw() != agent {
            process_tree::kill_tree(pid);
            if getpgrp() == getpid() {
                // This also kills group members whose parent has exited, and the supervisor itself.
                process_tree::signal_group(getpid().as_raw(), Signal::SIGKILL);
            }
        }
        let mut fds: Vec<PollFd<'_>> = ends.iter().map(|fd| PollFd::new(fd.as_fd(), PollFlags::POLLIN)).collect();
        let limit = if ends.len() == 2 { PollTimeout::NONE } else { PollTimeout::from(POLL_MS) };
        // If a signal interrupts the wait, the loop only checks early.
        let _ = poll(&mut fds, limit);
    }
}

fn pidfd(pid: i32) -> Option<OwnedFd> {
    rustix::process::pidfd_open(rustix::process::Pid::from_raw(pid)?, rustix::process::PidfdFlags::empty()).ok()
}

/// The exit code to return. If a signal ended the program, the supervisor sends itself the same signal.
fn end_like(status: ExitStatus, blocked: &SigSet) -> u8 {
    let Some(signal) = status.signal() else {
        return status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX);
    };
    if let Ok(signal) = Signal::try_from(signal) {
        let _ = blocked.thread_unblock();
        let _ = raise(signal);
    }
    // If the process is still running, return the code that shells use for signals.
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}
