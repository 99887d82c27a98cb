//! What a machine does before it is off. A reboot looks the same as its end.
//!
//! A platform ends several machines at once. If the leader and a standby just stopped, the other standbys would lack
//! the quorum for a failover. So a host stops its agent only after it has seen another member lead.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{Machine, SHORT_PAUSE, probe};
use crate::cluster::fleet::{HostPhase, HostReport};
use crate::ctl::Exit;
use crate::io::failure::{Failure, chain};
use crate::setup::{existing, host, reset, say};

/// How long a machine waits for another leader, and then until it is forgotten.
const LIMIT: Duration = Duration::from_secs(30);

/// How often a leader tries a switchover: the candidate may be shutting down, too.
const SWITCHOVERS: u32 = 3;

impl Machine<'_> {
    /// If only this command ends, its units go on. A second signal ends the waiting.
    pub(super) async fn shut_down(&mut self) -> Result<(), Failure> {
        if !self.programs.end_with_command() {
            return Ok(());
        }
        let stop = Arc::clone(&self.stop);
        if self.programs.is_started() {
            self.tell("shuts down");
            tokio::select! {
                () = stop.forced() => {}
                _ = self.wait_for_other_leader() => {}
            }
        }
        self.programs.end_agent(&stop).await;
        // In maintenance mode, PostgreSQL outlives its agent.
        let local = existing(&self.places, &self.config.scope).ok().flatten().filter(|_| self.programs.is_started());
        let stopped = local.iter().try_for_each(|local| reset::stop_server(host::data_dir(local), &self.writer));
        if stopped.is_ok() {
            tokio::select! {
                () = stop.forced() => {}
                farewell = timeout(LIMIT, self.say_farewell()) => match farewell {
                    Ok(Some(())) => {}
                    Ok(None) => self.tell("has written no farewell, so the leader waits for `forget_after`"),
                    Err(_) => self.tell("ends before it is forgotten; `pgherdctl fleet status` shows when that is done"),
                },
            }
        }
        self.programs.stop_children(&stop).await;
        stopped
    }

    /// Hands over if this host leads. It does not wait where no other leader can come.
    async fn wait_for_other_leader(&self) -> Option<()> {
        let (local, began) = (existing(&self.places, &self.config.scope).ok()??, Instant::now());
        let mut switchovers = 0;
        while began.elapsed() < LIMIT && switchovers < SWITCHOVERS {
            let seen = probe::probe(&self.places, &local, false).await;
            match seen.view.filter(|view| view.members.len() > 1)?.leader_name() {
                Some(leader) if *leader != local.name => return Some(()),
                Some(_) => {
                    switchovers += 1;
                    let args = ["switchover", "--leader", local.name.as_str(), "--yes"];
                    let switchover = timeout(LIMIT, self.pgherdctl(&args, Exit::Done)).await;
                    let switchover = switchover.unwrap_or_else(|_| Err(Failure::new("it has not ended in time")));
                    switchover.unwrap_or_else(|error| say(&format!("No switchover: {}", chain(&error))));
                }
                None => {}
            }
            sleep(SHORT_PAUSE).await;
        }
        say(&format!("{} stops, although no other member leads", local.name));
        Some(())
    }

    /// The farewell lets the leader forget this host without a wait. If enough others remain, this returns when that
    /// is done, and its etcd server has moved. `None`: the record cannot be used.
    async fn say_farewell(&mut self) -> Option<()> {
        let last = &self.last.as_ref().filter(|last| last.record.is_ok())?.report;
        let (phase, generation, api) = (HostPhase::Farewell, self.note.get().generation, last.api.clone());
        let report = HostReport { phase, generation, api, wal: self.wal, ..HostReport::default() };
        let reading = self.reporter.exchange(report, &self.note.get().fleet).await.ok()?;
        let record = &reading.record.as_ref().ok()?.content;
        let others =
            record.hosts.iter().filter(|(name, report)| record.is_ready(report) && reading.silences.is_present(name));
        if others.count() >= self.config.policy.size && self.programs.is_started() {
            self.tell(&format!("has stopped its member, and waits up to {} s until it is forgotten", LIMIT.as_secs()));
            while !self.places.server_list().is_removed {
                sleep(SHORT_PAUSE).await;
            }
        }
        Some(())
    }
}
