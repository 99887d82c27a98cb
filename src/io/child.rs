//! A child process that a command keeps running: a store, or a member's agent.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, User};
use tokio::process::{Child as Process, Command};

use super::failure::Failure;

/// The name of the guard's process. It does not contain the agent's, so that `pkill pgherd` leaves the server guarded.
pub const GUARD_NAME: &str = "lease-guard";

/// When a program starts and its log is larger than this, in bytes, the log is renamed to `NAME.log.old`.
const LARGE_LOG: u64 = 16 << 20;

/// Number of bytes at the end of a log that [`Child::tail`] reads.
const TAIL: u64 = 64 << 10;

/// A program with its arguments and log file, running or not.
pub struct Child {
    /// For messages, such as the member's name.
    pub name: String,
    /// Log file with its stdout and stderr.
    pub log: PathBuf,
    /// Further environment variables.
    pub variables: Vec<(&'static str, String)>,
    program: PathBuf,
    args: Vec<OsString>,
    process: Option<Process>,
}

impl Child {
    /// A program that is not started yet.
    pub fn new(name: &str, program: PathBuf, args: Vec<OsString>, log: PathBuf) -> Self {
        Self { name: name.to_owned(), log, variables: Vec::new(), program, args, process: None }
    }

    /// Starts the program in its own process group, so that Ctrl-C reaches only this process, which stops the
    /// programs in order.
    pub fn start(&mut self) -> Result<(), Failure> {
        let cannot_log = |error| Failure::new(format!("cannot write {}", self.log.display())).because(error);
        if fs::metadata(&self.log).is_ok_and(|log| log.len() > LARGE_LOG) {
            let _ = fs::rename(&self.log, self.log.with_extension("log.old"));
        }
        let log = File::options().create(true).append(true).open(&self.log).map_err(cannot_log)?;
        let errors = log.try_clone().map_err(cannot_log)?;
        let mut command = Command::new(&self.program);
        command.args(&self.args).process_group(0).stdin(Stdio::null()).stdout(log).stderr(errors).kill_on_drop(true);
        // The configuration files in the directory must not be overridden by environment variables.
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("PATRONI_") || text.starts_with("PG") {
                command.env_remove(&name);
            }
        }
        let process = command.envs(self.variables.iter().cloned()).spawn();
        let cannot_run = |error| Failure::new(format!("cannot run {}", self.program.display())).because(error);
        self.process = Some(process.map_err(cannot_run)?);
        Ok(())
    }

    /// Process id, while the program runs.
    pub fn pid(&self) -> Option<i32> {
        self.process.as_ref()?.id().and_then(|pid| i32::try_from(pid).ok())
    }

    /// Exit status of the program, returned once. `None` while it runs, if it was not started, and on later calls.
    pub fn take_exit(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.try_wait().ok()??;
        self.process = None;
        Some(status)
    }

    /// Sends a signal to the program, if it runs.
    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = self.pid() {
            send(pid, signal);
        }
    }

    /// Waits until the program has ended. Returns its exit status, once; `None`: it does not run. Cancel-safe.
    pub async fn wait(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.wait().await.ok();
        self.process = None;
        status
    }

    /// The last lines of the log.
    pub fn tail(&self, lines: usize) -> String {
        let text = self.log_from(self.log_end().saturating_sub(TAIL));
        let all: Vec<&str> = text.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    /// Current size of the log, in bytes.
    pub fn log_end(&self) -> u64 {
        fs::metadata(&self.log).map_or(0, |log| log.len())
    }

    /// Text of the log from `position` on, in bytes.
    pub fn log_from(&self, position: u64) -> String {
        let mut bytes = Vec::new();
        let read = File::open(&self.log).and_then(|mut file| {
            file.seek(SeekFrom::Start(position))?;
            file.read_to_end(&mut bytes)
        });
        if read.is_err() {
            return String::new();
        }
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// The beginning of a command with which root runs a program as this user.
pub fn as_user(user: &User) -> std::process::Command {
    let mut command = std::process::Command::new("setpriv");
    command.args(["--reuid", &user.uid.to_string(), "--regid", &user.gid.to_string(), "--init-groups", "--"]);
    command
}

/// Sends a signal to a process. Returns whether that succeeded.
pub fn send(pid: i32, signal: Signal) -> bool {
    pid > 1 && kill(Pid::from_raw(pid), signal).is_ok()
}

/// Text for an exit status: `exited with code 1` or `was killed by SIGKILL`.
pub fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exited with code {code}"),
        (None, Some(number)) => match Signal::try_from(number) {
            Ok(signal) => format!("was killed by {signal}"),
            Err(_) => format!("was killed by signal {number}"),
        },
        (None, None) => "ended".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(dir: &std::path::Path, script: &str) -> Child {
        Child::new("sh", "/bin/sh".into(), vec!["-c".into(), script.into()], dir.join("log"))
    }

    #[tokio::test]
    async fn the_exit_status_is_returned_once_and_the_log_can_be_read() {
        let dir = tempfile::tempdir().unwrap();
        let mut child = shell(dir.path(), "seq 1 100; exit 3");
        child.start().unwrap();
        let status = loop {
            if let Some(status) = child.take_exit() {
                break status;
            }
            tokio::task::yield_now().await;
        };
        assert_eq!(describe_exit(status), "exited with code 3");
        assert!(child.take_exit().is_none());
        assert_eq!(child.tail(2), "99\n100");
        assert_eq!(child.log_from(child.log_end()), "");
    }

    #[tokio::test]
    async fn a_child_has_its_own_process_group() {
        let dir = tempfile::tempdir().unwrap();
        let mut child = shell(dir.path(), "exec sleep 60");
        child.start().unwrap();
        let pid = child.pid().unwrap();
        assert_eq!(nix::unistd::getpgid(Some(nix::unistd::Pid::from_raw(pid))).unwrap().as_raw(), pid);
        child.signal(Signal::SIGKILL);
        child.wait().await;
        assert_eq!(child.pid(), None);
    }
}
