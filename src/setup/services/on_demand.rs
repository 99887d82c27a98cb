//! The programs of a fleet's member. They never start at a boot by themselves: while the machine was off, a later
//! generation may have begun.

use std::convert::Infallible;
use std::fs::File;
use std::process::Command;

use nix::sys::signal::Signal;
use tokio::time::sleep;

use super::{ETCD_UNIT, POLL_INTERVAL, RESTART_PAUSE, children, lock, next_end, start_etcd, stop_all};
use crate::setup::places::Places;
use crate::setup::{mounts, output, say};
use pgherd_config::LocalConfig;
use pgherd_io::child::{Child, describe_exit, send};
use pgherd_io::failure::{Failure, chain};
use pgherd_io::stop_request::StopRequest;

/// Units of systemd, or with `--dir` child processes.
pub(in crate::setup) struct OnDemand {
    places: Places,
    /// The unit of the agent.
    agent: String,
    /// The agent last.
    children: Vec<Child>,
    lock: Option<File>,
    is_started: bool,
}

fn systemctl(args: &[&str]) -> Result<String, Failure> {
    output(Command::new("systemctl").args(args), "")
}

impl OnDemand {
    /// Units may run already: they outlast a restart of `pgherd up`.
    pub(in crate::setup) fn new(places: &Places, cluster: &str) -> Self {
        let agent = format!("pgherd@{cluster}.service");
        let is_started = places.dir.is_none() && systemctl(&["is-active", &agent]).is_ok();
        Self { places: places.clone(), agent, children: Vec::new(), lock: None, is_started }
    }

    /// Whether they were started, and not stopped since. What an operator stops stays stopped.
    pub(in crate::setup) fn is_started(&self) -> bool {
        self.is_started
    }

    /// Whether they end with this command: the machine shuts down, or they are its children.
    pub(in crate::setup) fn end_with_command(&self) -> bool {
        let state = || Command::new("systemctl").arg("is-system-running").output();
        self.places.dir.is_some() || state().is_ok_and(|state| state.stdout.starts_with(b"stopping"))
    }

    /// Keeps systemd from starting them at a boot, as `init` and `join` have arranged.
    pub(in crate::setup) fn disable(&self) -> Result<(), Failure> {
        if self.places.dir.is_some() {
            return Ok(());
        }
        systemctl(&["disable", ETCD_UNIT, &self.agent]).map(drop)
    }

    /// Does not wait for the member.
    pub(in crate::setup) async fn start(&mut self, local: &LocalConfig) -> Result<(), Failure> {
        if self.places.dir.is_none() {
            mounts::write_drop_in(local)?;
            // This reloads the units, too.
            self.disable()?;
            let etcd = self.places.etcd().exists().then_some(ETCD_UNIT);
            systemctl(&[&["start", "--no-block", &self.agent], etcd.as_slice()].concat())?;
        } else {
            let in_use = || Failure::new("another command runs the member of this directory; end it with Ctrl-C");
            let (lock, mut children) =
                (lock(&self.places)?.ok_or_else(in_use)?, children(&self.places, Some(&local.scope))?);
            if let [etcd, _] = children.as_mut_slice() {
                start_etcd(etcd).await?;
            }
            children.last_mut().map_or(Ok(()), Child::start)?;
            (self.lock, self.children) = (Some(lock), children);
        }
        self.is_started = true;
        Ok(())
    }

    /// Starts child processes again that have failed. Cancel-safe.
    pub(in crate::setup) async fn keep_running(&mut self) -> Infallible {
        while let Some((index, exit)) = next_end(&mut self.children).await {
            let child = &mut self.children[index];
            if !exit.success() {
                say(&format!(
                    "{} {}; it is started again. See: {}",
                    child.name,
                    describe_exit(exit),
                    child.log.display()
                ));
                child.start().unwrap_or_else(|error| say(&chain(&error)));
                sleep(RESTART_PAUSE).await;
            }
        }
        std::future::pending().await
    }

    /// Stops the agent at a shutdown. systemd would do that only after this command, so it gets the signal from here.
    pub(in crate::setup) async fn end_agent(&mut self, stop: &StopRequest) {
        if self.places.dir.is_some() {
            return stop_all(Vec::from_iter(self.children.pop()), stop).await;
        }
        let agent = || systemctl(&["show", "--property=MainPID", "--value", &self.agent]).ok()?.trim().parse().ok();
        if let Some(pid) = agent().filter(|pid| send(*pid, Signal::SIGTERM)) {
            while agent() == Some(pid) && !stop.is_forced() {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Stops the agent, and then etcd.
    pub(in crate::setup) async fn stop(&mut self, stop: &StopRequest) -> Result<(), Failure> {
        if self.places.dir.is_none() {
            systemctl(&["stop", &self.agent])?;
            systemctl(&["stop", ETCD_UNIT])?;
        }
        self.stop_children(stop).await;
        self.is_started = false;
        Ok(())
    }

    /// At a shutdown, systemd stops etcd after this command, which therefore must not wait for that.
    pub(in crate::setup) async fn stop_children(&mut self, stop: &StopRequest) {
        stop_all(std::mem::take(&mut self.children), stop).await;
        self.lock = None;
    }
}
