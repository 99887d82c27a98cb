//! Runs the operator's event scripts (`postgresql.callbacks`).
//!
//! The agent does not wait for a script. Only one runs at a time: a new event kills the script of the previous one,
//! because it is outdated. If several events are waiting, only the newest runs. `on_reload` has its own worker, so that
//! a configuration change never interrupts a script that moves an IP address.

use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::process::Child;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use pgherd_cluster::Role;
use pgherd_io::spawn;

use super::process_tree;
use super::programs::Program;
use crate::Callback;

/// How long to wait for a killed script to exit. After that, the next one starts anyway, so that its event is not lost.
const KILL_LIMIT: Duration = Duration::from_secs(10);

/// The newest call for a worker. The number shows whether the worker has handled it.
#[derive(Clone, Debug, Default)]
struct PendingCallback {
    number: u64,
    program: Option<Program>,
}

/// Runs the scripts. A running script continues when this is dropped.
#[derive(Debug)]
pub struct Callbacks {
    ordinary: CallbackWorker,
    reload: CallbackWorker,
}

#[derive(Debug)]
struct CallbackWorker {
    newest: watch::Sender<PendingCallback>,
    taken: watch::Receiver<u64>,
    _task: AbortOnDropHandle<()>,
}

impl Callbacks {
    /// Starts both workers. Must be called inside a runtime.
    pub fn new() -> Self {
        Self { ordinary: CallbackWorker::start(false), reload: CallbackWorker::start(true) }
    }

    /// Runs `command EVENT ROLE SCOPE` in the background.
    pub fn call(&self, command: &str, event: Callback, role: Role, scope: &str) {
        let program = match Program::script(command) {
            Ok(program) => program.arg(event.name()).arg(role.for_callback()).arg(scope),
            Err(error) => {
                tracing::error!(%error, "callback {command} {} {role} {scope} failed", event.name());
                return;
            }
        };
        let worker = if event == Callback::OnReload { &self.reload } else { &self.ordinary };
        worker.newest.send_modify(|call| *call = PendingCallback { number: call.number + 1, program: Some(program) });
    }

    /// Waits at most `limit` until every call so far was started. For the end of the agent.
    pub async fn wait_until_taken(&self, limit: Duration) {
        for worker in [&self.ordinary, &self.reload] {
            let number = worker.newest.borrow().number;
            let mut taken = worker.taken.clone();
            let _ = tokio::time::timeout(limit, taken.wait_for(|taken| *taken >= number)).await;
        }
    }
}

impl Default for Callbacks {
    fn default() -> Self {
        Self::new()
    }
}

impl CallbackWorker {
    fn start(is_reload: bool) -> Self {
        let (newest, calls) = watch::channel(PendingCallback::default());
        let (done, taken) = watch::channel(0);
        Self { newest, taken, _task: AbortOnDropHandle::new(spawn::task(run(calls, done, is_reload))) }
    }
}

async fn run(mut calls: watch::Receiver<PendingCallback>, taken: watch::Sender<u64>, is_reload: bool) {
    let mut running: Option<(Child, String)> = None;
    loop {
        // Waiting for the running script also reaps it, so that it does not remain as a zombie.
        let changed = match &mut running {
            Some((child, line)) => tokio::select! {
                biased;
                status = child.wait() => {
                    if let Ok(status) = status && !status.success() {
                        tracing::warn!("callback {line} ended with {status}");
                    }
                    running = None;
                    continue;
                }
                changed = calls.changed() => changed,
            },
            None => calls.changed().await,
        };
        if changed.is_err() {
            return;
        }
        if let Some((child, line)) = running.take() {
            end(child, &line, is_reload).await;
        }
        // Read the call only now: a newer one may have arrived while the old script was being killed.
        let call = calls.borrow_and_update().clone();
        if let Some(program) = call.program {
            running = start(&program);
        }
        taken.send_replace(call.number);
    }
}

fn start(program: &Program) -> Option<(Child, String)> {
    let line = program.command_line();
    match program.command().spawn() {
        Ok(child) => Some((child, line)),
        Err(error) => {
            tracing::error!(%error, "callback {line} failed");
            None
        }
    }
}

/// Kills a script that is still running. A reload script gets SIGTERM first, but no time to react.
async fn end(mut child: Child, line: &str, is_reload: bool) {
    let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) else { return };
    if matches!(child.try_wait(), Ok(Some(_))) {
        return;
    }
    // List the children first: after SIGTERM the script may exit, and its children could not be identified any more.
    let known = process_tree::descendants(pid);
    if is_reload {
        process_tree::signal(pid, Signal::SIGTERM);
    }
    let killed = process_tree::kill_tree(pid);
    process_tree::kill_remaining(pid, &known);
    if killed {
        tracing::warn!("Killed {line} because it was still running");
        let _ = tokio::time::timeout(KILL_LIMIT, child.wait()).await;
    } else {
        // The agent may not kill this process (for example a set-user-ID program), so the next script has to wait.
        let _ = child.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::{Path, PathBuf};

    struct CallbackFixture {
        root: tempfile::TempDir,
        callbacks: Callbacks,
    }

    impl CallbackFixture {
        fn new() -> Self {
            Self { root: tempfile::tempdir().unwrap(), callbacks: Callbacks::new() }
        }

        fn log(&self) -> PathBuf {
            self.root.path().join("log")
        }

        /// A script that logs its arguments and a process ID, then runs for `seconds`.
        fn script(&self, seconds: u32) -> String {
            let path = self.root.path().join(format!("script{seconds}"));
            let text = format!("#!/bin/sh\nsleep {seconds} &\necho \"$* $!\" >> {}\nwait\n", self.log().display());
            std::fs::write(&path, text).unwrap();
            format!("/bin/sh '{}'", path.display())
        }

        async fn lines(&self, count: usize) -> Vec<String> {
            lines(&self.log(), count).await
        }
    }

    async fn lines(path: &Path, count: usize) -> Vec<String> {
        for _ in 0..2400 {
            let text = std::fs::read_to_string(path).unwrap_or_default();
            let lines: Vec<String> = text.lines().map(str::to_owned).collect();
            if lines.len() >= count {
                return lines;
            }
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
        panic!("{} never had {count} lines", path.display());
    }

    fn sleeper(line: &str) -> i32 {
        line.rsplit(' ').next().unwrap().parse().unwrap()
    }

    async fn gone(pid: i32) -> bool {
        for _ in 0..2400 {
            if process_tree::process(pid).is_none_or(|process| process.is_zombie) {
                return true;
            }
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
        false
    }

    #[tokio::test]
    async fn a_new_event_kills_the_previous_script() {
        let fixture = CallbackFixture::new();
        let (long, short) = (fixture.script(600), fixture.script(0));
        fixture.callbacks.call(&long, Callback::OnStart, Role::Promoted, "demo");
        let first = fixture.lines(1).await.remove(0);
        assert!(first.starts_with("on_start primary demo "), "{first}");
        fixture.callbacks.call(&short, Callback::OnRoleChange, Role::Replica, "demo");
        let second = fixture.lines(2).await.remove(1);
        assert!(second.starts_with("on_role_change replica demo "), "{second}");
        assert!(gone(sleeper(&first)).await);
    }

    #[tokio::test]
    async fn on_reload_does_not_kill_other_scripts() {
        let fixture = CallbackFixture::new();
        let long = fixture.script(600);
        fixture.callbacks.call(&long, Callback::OnStart, Role::Replica, "demo");
        let first = fixture.lines(1).await.remove(0);
        fixture.callbacks.call(&long, Callback::OnReload, Role::Replica, "demo");
        let reload = fixture.lines(2).await.remove(1);
        fixture.callbacks.call(&fixture.script(0), Callback::OnReload, Role::Replica, "demo");
        fixture.lines(3).await;
        assert!(gone(sleeper(&reload)).await);
        assert!(process_tree::process(sleeper(&first)).is_some_and(|process| !process.is_zombie));
        fixture.callbacks.call(&fixture.script(0), Callback::OnStop, Role::Replica, "demo");
        fixture.lines(4).await;
        assert!(gone(sleeper(&first)).await);
    }

    #[tokio::test]
    async fn the_last_callback_is_started_before_the_agent_ends() {
        let fixture = CallbackFixture::new();
        fixture.callbacks.call(&fixture.script(0), Callback::OnStart, Role::Primary, "demo");
        fixture.callbacks.call(&fixture.script(0), Callback::OnStop, Role::Primary, "demo");
        fixture.callbacks.wait_until_taken(Duration::from_secs(60)).await;
        let log = fixture.log();
        drop(fixture.callbacks);
        let lines = lines(&log, 1).await;
        assert!(lines.last().unwrap().starts_with("on_stop primary demo "), "{lines:?}");
    }

    #[tokio::test]
    async fn an_invalid_command_does_not_block_later_ones() {
        let fixture = CallbackFixture::new();
        fixture.callbacks.call("/nonexistent/script", Callback::OnStart, Role::Primary, "demo");
        fixture.callbacks.call("a 'b", Callback::OnStart, Role::Primary, "demo");
        fixture.callbacks.wait_until_taken(Duration::from_secs(60)).await;
        fixture.callbacks.call(&fixture.script(0), Callback::OnStop, Role::Primary, "demo");
        assert!(fixture.lines(1).await[0].starts_with("on_stop primary demo "));
    }
}
