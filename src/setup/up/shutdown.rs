//! What a machine does before it is off. A reboot looks the same as its end.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::steps::pgherdctl;
use super::{Machine, SHORT_PAUSE, probe};
use crate::setup::{existing, external_dcs, host, reset, say};
use pgherd_cluster::fleet::{FleetRecord, HostPhase, HostReport};
use pgherd_cluster::{ClusterView, MemberName};
use pgherd_config::{Dynamic, LocalConfig};
use pgherd_ctl::Exit;
use pgherd_etcd::OwnEtcd;
use pgherd_ha::fleet::{ShutdownStep, Silences, at_shutdown, keeps_server};
use pgherd_io::failure::{Failure, chain};

/// How long a machine waits for another leader, and then until it is forgotten.
const LIMIT: Duration = Duration::from_secs(30);

/// Machines that are ended together begin their shutdown within about this time.
const GATHERING: Duration = Duration::from_secs(1);

/// How long the repository may delay each step of the handover.
const REPORT_LIMIT: Duration = Duration::from_secs(2);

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
                    Err(_) => self.tell("waits no longer; `pgherdctl fleet status` shows what the others do"),
                },
            }
        }
        self.programs.stop_children(&stop).await;
        stopped
    }

    /// Follows [`at_shutdown`]. It does not wait where no other leader can come.
    async fn wait_for_other_leader(&mut self) -> Option<()> {
        let (local, began) = (existing(&self.places, &self.config.scope).ok()??, Instant::now());
        let mut switchovers = 0;
        self.report_leaving().await;
        sleep(GATHERING).await;
        while began.elapsed() < LIMIT && switchovers < SWITCHOVERS {
            let (record, silences) = self.report_leaving().await.unwrap_or_default();
            let view = probe::probe(&self.places, &local, false).await.view.filter(|view| view.members.len() > 1)?;
            if view.config_document().is_some_and(|config| Dynamic::from_document(config).0.pause) {
                if view.has_lock(&local.name) {
                    say(&format!(
                        "{} hands nothing over in maintenance mode; no member leads before `pgherdctl resume`",
                        local.name
                    ));
                }
                return Some(());
            }
            match at_shutdown(&local.name, view.leader_name().map(MemberName::as_str), &record, &silences) {
                ShutdownStep::Stop => return Some(()),
                ShutdownStep::Wait => {}
                ShutdownStep::SwitchOver(candidate) => {
                    switchovers += 1;
                    // The candidate may be one that must not lead.
                    self.switch_over(&local, candidate.filter(|_| switchovers < SWITCHOVERS)).await;
                }
            }
            sleep(SHORT_PAUSE).await;
        }
        say(&format!("{} stops, although no member that stays is seen to lead", local.name));
        Some(())
    }

    /// Returns the record as it is afterwards.
    async fn report_leaving(&mut self) -> Option<(FleetRecord, Silences)> {
        let last = self.last.as_ref().filter(|last| last.record.is_ok())?.report.clone();
        let report = HostReport { is_leaving: true, invitation: None, activity: self.activity.clone(), ..last };
        let reading = timeout(REPORT_LIMIT, self.exchange(report)).await.ok()?.ok()?;
        Some((reading.record.as_ref().ok()?.content.clone(), reading.silences.clone()))
    }

    /// Returns when another member has the leader key, or none is left. The command would wait longer.
    async fn switch_over(&self, local: &LocalConfig, candidate: Option<String>) {
        let (file, candidate) = (self.places.member(&local.scope), candidate.map(|name| format!("--candidate={name}")));
        let args =
            Vec::from_iter(["switchover", "--leader", &local.name, "--yes"].into_iter().chain(candidate.as_deref()));
        let other_leads = async {
            let is_over = |view: Arc<ClusterView>| {
                view.members.len() < 2 || view.leader_name().is_some_and(|leader| *leader != local.name)
            };
            while !probe::probe(&self.places, local, false).await.view.is_some_and(is_over) {
                sleep(GATHERING).await;
            }
        };
        let ended = tokio::select! {
            () = other_leads => Ok(()),
            () = sleep(LIMIT) => Err(Failure::new("it has not ended in time")),
            ended = pgherdctl(&file, &args, Exit::Done) => ended.map(drop),
        };
        ended.unwrap_or_else(|error| say(&format!("No switchover: {}", chain(&error))));
    }

    /// The farewell lets the leader forget this host without a wait. If enough others remain, this returns when that
    /// is done, and its etcd server has moved. `None`: the record cannot be used.
    async fn say_farewell(&mut self) -> Option<()> {
        let last = &self.last.as_ref().filter(|last| last.record.is_ok())?.report;
        let (phase, generation, api) = (HostPhase::Farewell, self.note.get().generation, last.api.clone());
        let report = HostReport { phase, generation, api, wal: self.wal, ..HostReport::default() };
        let reading = self.exchange(report).await.ok()?;
        let record = &reading.record.as_ref().ok()?.content;
        let others = record.hosts.iter().filter(|(name, report)| {
            record.is_ready(report) && !report.is_leaving && reading.silences.is_present(name)
        });
        if !self.programs.is_started() {
            return Some(());
        }
        if others.count() < self.config.policy.size || record.is_paused() {
            self.outlast_leader(record).await;
            self.keep_majority(record, &reading.silences).await;
            return Some(());
        }
        // If this fails, the leader waits for the end of the key.
        if let Ok(Some(local)) = existing(&self.places, &self.config.scope) {
            let _ = external_dcs::withdraw(&self.places.member(&local.scope), &local).await;
        }
        if self.config.policy.has_own_etcd {
            self.tell(&format!("has stopped its member, and waits up to {} s until it is forgotten", LIMIT.as_secs()));
            while !self.places.server_list().is_removed {
                sleep(SHORT_PAUSE).await;
            }
        }
        Some(())
    }

    /// Keeps this host's etcd server while a leader that shuts down has its key. Without its lease, its guard would
    /// stop the server before the last WAL is archived.
    async fn outlast_leader(&mut self, record: &FleetRecord) -> Option<()> {
        let local = existing(&self.places, &self.config.scope).ok()?.filter(|_| self.config.policy.has_own_etcd)?;
        loop {
            let view = probe::probe(&self.places, &local, false).await.view?;
            let leader = view.leader_name().filter(|leader| **leader != local.name && !record.is_paused())?;
            record.hosts.get(leader.as_str()).filter(|report| report.is_leaving)?;
            self.tell(&format!("keeps its etcd server for up to {} s, until {leader} has stopped", LIMIT.as_secs()));
            sleep(SHORT_PAUSE).await;
        }
    }

    /// Returns when etcd can do without this host's server, or waiting is of no use. `None`: its state is not known.
    async fn keep_majority(&mut self, record: &FleetRecord, silences: &Silences) -> Option<()> {
        let (name, file) = (self.note.get().name.clone(), self.places.member(&self.config.scope));
        let etcd = OwnEtcd::open(&external_dcs::read(&file.to_string_lossy()).ok()?.dcs).ok()??;
        let mut state = etcd.state().await.ok()?;
        while keeps_server(&name, &state, record, silences) {
            self.tell(&format!("keeps its etcd server for up to {} s, because the majority needs it", LIMIT.as_secs()));
            sleep(SHORT_PAUSE).await;
            state = etcd.state().await.ok()?;
        }
        Some(())
    }
}
