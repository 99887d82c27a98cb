//! Process 1 of a container: the agent runs as a child, and this process does the work of an init process. It forwards
//! signals, reaps orphaned processes (the postmaster is one, because it is detached from the agent on purpose), and
//! exits when the agent exits.

use std::io::{self, Write};
use std::process::{Command, ExitCode};

use jiff::ZonedDateTime;
use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

/// Signals that this process waits for. All except SIGCHLD are forwarded to the agent.
const SIGNALS: [Signal; 8] = [
    Signal::SIGCHLD,
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGINT,
    Signal::SIGABRT,
    Signal::SIGTERM,
];

/// Whether this process is process 1 of its system or container.
pub fn is_needed() -> bool {
    std::process::id() == 1
}

/// Unblocks the signals that the parent process has blocked. Must be called while there is only one thread.
pub fn accept_signals() {
    let signals: SigSet = SIGNALS.into_iter().collect();
    // This cannot fail for valid signals.
    let _ = signals.thread_unblock();
}

/// Starts this program again with the same arguments, and serves it as its init process. Returns its exit code, or 128
/// plus the signal number if it was killed.
pub fn run() -> io::Result<ExitCode> {
    let signals: SigSet = SIGNALS.into_iter().collect();
    // Block them before the child starts, so that none is lost. The child inherits this; `accept_signals` undoes it.
    signals.thread_block()?;
    let child = Command::new("/proc/self/exe").args(std::env::args_os().skip(1)).spawn()?;
    let agent = Pid::from_raw(i32::try_from(child.id()).map_err(io::Error::other)?);
    loop {
        // Before the first wait, too: there is no SIGCHLD for children that ended before the signals were blocked.
        if let Some(code) = reap(agent) {
            return Ok(ExitCode::from(code));
        }
        let signal = signals.wait()?;
        if signal != Signal::SIGCHLD {
            // If the agent has just ended, the next signal is its SIGCHLD.
            let _ = kill(agent, signal);
        }
    }
}

/// Reaps all children that have ended. Returns the agent's exit code if the agent is among them.
fn reap(agent: Pid) -> Option<u8> {
    let mut code = None;
    loop {
        // One SIGCHLD may stand for several children.
        let (pid, status, as_exit_code) = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, status)) => (pid, status << 8, status),
            Ok(WaitStatus::Signaled(pid, signal, _)) => (pid, signal as i32, 128 + signal as i32),
            Ok(WaitStatus::StillAlive) => return code,
            Ok(_) | Err(Errno::EINTR) => continue,
            Err(_) => return code,
        };
        if pid == agent {
            code = Some(u8::try_from(as_exit_code).unwrap_or(u8::MAX));
        } else {
            let now = ZonedDateTime::now().strftime("%Y-%m-%d %H:%M:%S,%3f").to_string();
            let _ = writeln!(io::stderr(), "{now} INFO: Reaped pid={pid}, exit status={status}");
        }
    }
}
