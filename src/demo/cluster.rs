//! Starts, monitors and stops the processes of the demo cluster.

use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::time::{Instant, sleep, timeout_at};

use super::leftovers;
use super::observer::Observer;
use super::plan::DemoPlan;
use super::scan;
use super::workspace::Workspace;
use pgherd_io::child::{Child, describe_exit, send};
use pgherd_io::failure::Failure;
use pgherd_io::stop_request::StopRequest;

/// Timeout for the start of the store.
const STORE_LIMIT: Duration = Duration::from_secs(20);

/// Time that the replicas get to stop before they are killed; afterwards the leader gets the same time.
const STOP_LIMIT: Duration = Duration::from_secs(15);

/// Time that the store gets to stop before it is killed.
const STORE_STOP_LIMIT: Duration = Duration::from_secs(5);

/// The store and the agents of the demo.
pub(super) struct DemoCluster {
    /// The demo's directory.
    pub workspace: Arc<Workspace>,
    /// Ports and passwords.
    pub plan: Arc<DemoPlan>,
    /// Reads the state of the cluster from outside.
    pub observer: Observer,
    /// Path of `pgherdctl`, in the directory of this program.
    pub ctl: PathBuf,
    store: Child,
    agents: Vec<Child>,
}

impl DemoCluster {
    /// Prepares the cluster. Starts no process.
    pub(super) async fn new(workspace: Arc<Workspace>, plan: Arc<DemoPlan>) -> Result<Self, Failure> {
        let own =
            std::env::current_exe().map_err(|error| Failure::new("cannot find the own program").because(error))?;
        let listen = format!("127.0.0.1:{}", plan.store_port);
        let args = vec![
            "dcs".into(),
            "--listen".into(),
            listen.into(),
            "--data-dir".into(),
            workspace.store().into(),
            "--credentials-file".into(),
            workspace.store_login().into(),
        ];
        let store = Child::new("store", own.clone(), args, workspace.log("store"));
        let agent =
            |name: &str| Child::new(name, own.clone(), vec![workspace.config(name).into()], workspace.log(name));
        let agents = plan.members.iter().map(|member| agent(&member.name)).collect();
        let ctl = own.with_file_name("pgherdctl");
        Ok(Self { observer: Observer::open(&plan)?, ctl, store, agents, workspace, plan })
    }

    /// Starts the store and waits until it answers requests.
    pub(super) async fn start_store(&mut self) -> Result<(), Failure> {
        self.store.start()?;
        let deadline = Instant::now() + STORE_LIMIT;
        loop {
            if let Some(status) = self.store.take_exit() {
                return Err(failure(&self.store, &format!("the store {}", describe_exit(status))));
            }
            let Err(why) = self.observer.view().await else { return Ok(()) };
            if Instant::now() > deadline {
                return Err(failure(
                    &self.store,
                    &format!("the store is not ready after {} s: {why}", STORE_LIMIT.as_secs()),
                ));
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Starts the agent of member `i`.
    pub(super) fn start_agent(&mut self, i: usize) -> Result<(), Failure> {
        self.agents[i].start()
    }

    /// Starts the agents of all members.
    pub(super) fn start_agents(&mut self) -> Result<(), Failure> {
        self.agents.iter_mut().try_for_each(Child::start)
    }

    /// The agent of member `i`.
    pub(super) fn agent(&self, i: usize) -> &Child {
        &self.agents[i]
    }

    /// Process id of the postmaster of member `i`, if it runs.
    pub(super) fn postmaster(&self, i: usize) -> Option<i32> {
        scan::postmaster(&self.workspace, &self.plan.members[i].name)
    }

    /// Kills an agent and its postmaster, to simulate the loss of a host.
    pub(super) async fn kill_member(&mut self, i: usize) {
        let postmaster = self.postmaster(i);
        self.agents[i].signal(Signal::SIGKILL);
        if let Some(pid) = postmaster {
            send(pid, Signal::SIGKILL);
        }
        self.agents[i].wait().await;
    }

    /// The programs that have ended since the last call, with a message. Number 0 is the store, `i + 1` the agent of
    /// member `i`.
    pub(super) fn take_exits(&mut self) -> Vec<(usize, String)> {
        let children = [&mut self.store].into_iter().chain(&mut self.agents).enumerate();
        let describe = |child: &Child, status: ExitStatus| match child.name.as_str() {
            "store" => format!("the store {}", describe_exit(status)),
            name => format!("{name}'s agent {}", describe_exit(status)),
        };
        children.filter_map(|(i, child)| child.take_exit().map(|status| (i, describe(child, status)))).collect()
    }

    /// Returns an error with the end of the log if a program has ended unexpectedly.
    pub(super) fn check(&mut self) -> Result<(), Failure> {
        match self.take_exits().first() {
            None => Ok(()),
            Some((0, message)) => Err(failure(&self.store, message)),
            Some((i, message)) => Err(failure(&self.agents[i - 1], message)),
        }
    }

    /// Starts a program again. `i` is the number that [`Self::take_exits`] returned.
    pub(super) fn restart(&mut self, i: usize) -> Result<(), Failure> {
        if i == 0 { self.store.start() } else { self.agents[i - 1].start() }
    }

    /// The last lines of all logs, for failures that do not point to one program.
    pub(super) fn tails(&self, lines: usize) -> String {
        let all = self.agents.iter().chain([&self.store]);
        all.map(|child| tail(child, lines)).collect::<Vec<_>>().join("\n")
    }

    /// Stops all processes. Returns messages about those that had to be killed. The replicas stop first: a leader that
    /// stops hands over to a running replica, so the cluster would otherwise change its leader at every stop.
    pub(super) async fn stop(&mut self, stop: &StopRequest) -> Vec<String> {
        let mut remarks = Vec::new();
        let leader = self.current_leader().await;
        let is_leader = |child: &Child| leader.as_deref() == Some(&child.name);
        let (leaders, replicas): (Vec<_>, Vec<_>) = self.agents.iter_mut().partition(|child| is_leader(child));
        for group in [replicas, leaders] {
            stop_children(group, Instant::now() + STOP_LIMIT, stop, &mut remarks).await;
        }
        remarks.extend(leftovers::stop_servers(&self.workspace, stop).await);
        stop_children(vec![&mut self.store], Instant::now() + STORE_STOP_LIMIT, stop, &mut remarks).await;
        remarks.extend(leftovers::stop_all(&self.workspace, stop).await);
        remarks
    }

    async fn current_leader(&self) -> Option<String> {
        self.store.pid()?;
        let view = timeout_at(Instant::now() + Duration::from_secs(1), self.observer.view()).await.ok()?.ok()?;
        view.leader_name().map(ToString::to_string)
    }
}

async fn stop_children(mut children: Vec<&mut Child>, limit: Instant, stop: &StopRequest, remarks: &mut Vec<String>) {
    children.iter().for_each(|child| child.signal(Signal::SIGTERM));
    for child in &mut children {
        if child.pid().is_none() {
            continue;
        }
        let has_timed_out = tokio::select! {
            biased;
            ended = timeout_at(limit, child.wait()) => ended.is_err(),
            () = stop.forced() => true,
        };
        if has_timed_out {
            remarks.push(format!("{} did not end in time and was killed", child.name));
            child.signal(Signal::SIGKILL);
            child.wait().await;
        }
    }
}

fn failure(child: &Child, message: &str) -> Failure {
    Failure::new(format!("{message}\n{}", tail(child, 20)))
}

fn tail(child: &Child, lines: usize) -> String {
    let text = child.tail(lines);
    let text = if text.is_empty() { "(empty)".to_owned() } else { text };
    let indented: Vec<String> = text.lines().map(|line| format!("    {line}")).collect();
    format!("  the end of {}:\n{}", child.log.display(), indented.join("\n"))
}

impl Drop for DemoCluster {
    /// Cleans up after a panic. The process handles kill the agents and the store; this function stops PostgreSQL.
    fn drop(&mut self) {
        for process in scan::scan(&self.workspace) {
            let signal = if process.kind == scan::ProcessKind::Postmaster { Signal::SIGQUIT } else { Signal::SIGKILL };
            send(process.pid, signal);
        }
    }
}
