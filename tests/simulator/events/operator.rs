//! Requests of an operator, changes of settings and tags, and the end of all faults. The operator never does what the
//! guide forbids, so every failure is a defect of pgherd.

use std::time::Duration;

use pgherd::cluster::{ReinitRequest, RestartRequest, ScheduledRestart, Tags};
use pgherd::ha::RequestKind;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::MemberIndex;
use crate::archive::Condition;
use crate::simulation::{SimResult, Simulation};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Operator {
    /// Replaces the dynamic configuration. Maintenance mode stays as it is.
    Configure(Map<String, Value>),
    /// Turns maintenance mode on or off.
    Pause(bool),
    /// From the current leader to a member, or to any.
    Switchover {
        to: Option<MemberIndex>,
        /// Schedules the switchover for this time from now, according to the DCS's clock. It may be in the past.
        in_ms: Option<i64>,
    },
    /// A manual failover, which may lose rows.
    Failover(MemberIndex),
    Restart(MemberIndex),
    RestartLater {
        member: MemberIndex,
        in_ms: u64,
    },
    Reinitialize(MemberIndex),
    /// Replaces the member's local tags.
    Tags {
        member: MemberIndex,
        tags: Tags,
    },
    /// Ends all faults. The cluster must become healthy within a limited time, without having lost a row.
    EndFaults,
}

impl Operator {
    pub(super) async fn apply(self, sim: &mut Simulation) -> SimResult {
        match self {
            Self::Configure(document) => sim.configure_unpaused(document),
            Self::Pause(pause) => return sim.set_pause(pause).await,
            Self::Switchover { to, in_ms } => return sim.switchover(to, in_ms).await,
            Self::Failover(to) => {
                if sim.is_paused() {
                    sim.heal_and_wait().await?;
                }
                sim.request_failover(&json!({"member": sim.name(to.0)}));
            }
            Self::Restart(member) => {
                sim.allow_server_changes();
                send_request(sim, member.0, RequestKind::Restart(RestartRequest::default()));
            }
            Self::RestartLater { member, in_ms } => {
                sim.allow_server_changes();
                let at_ms = sim.now_ms() + in_ms.cast_signed();
                let restart = ScheduledRestart {
                    at_ms,
                    schedule: timestamp(at_ms),
                    request: RestartRequest::default(),
                    postmaster_start_time: None,
                    published: Map::new(),
                };
                send_request(sim, member.0, RequestKind::ScheduleRestart(restart));
            }
            Self::Reinitialize(member) => {
                sim.allow_server_changes();
                sim.servers.state().reinit_requested[member.0] = true;
                send_request(
                    sim,
                    member.0,
                    RequestKind::Reinitialize(ReinitRequest { force: true, from_leader: false }),
                );
            }
            Self::Tags { member, tags } => sim.set_tags(member.0, tags),
            Self::EndFaults => return sim.end_faults().await,
        }
        Ok(())
    }
}

fn timestamp(ms: i64) -> String {
    jiff::Timestamp::from_millisecond(ms).unwrap().to_string()
}

/// Sends a request to one agent's REST API, without waiting for the response.
fn send_request(sim: &Simulation, member: usize, request: RequestKind) {
    if let Some(shared) = sim.shared_state(member) {
        tokio::spawn(async move { shared.ask(request).await });
    }
}

impl Simulation {
    /// The simulated wall clock, in milliseconds since 1970.
    fn now_ms(&self) -> i64 {
        1_800_000_000_000 + i64::try_from(self.servers.began.elapsed().as_millis()).unwrap()
    }

    /// The dynamic configuration without the key `pause`.
    pub(crate) fn document(&self) -> Map<String, Value> {
        let mut document = self.config.clone();
        document.shift_remove("pause");
        document
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.config.contains_key("pause")
    }

    fn configure_unpaused(&mut self, mut document: Map<String, Value>) {
        if self.is_paused() {
            document.insert("pause".into(), json!(true));
        }
        self.configure(document.into());
    }

    async fn switchover(&mut self, to: Option<MemberIndex>, in_ms: Option<i64>) -> SimResult {
        if self.is_paused() {
            // In maintenance mode nothing stops a primary that cannot be reached, so it would continue beside the new
            // one.
            self.heal_and_wait().await?;
        }
        let Some(leader) = self.leader() else { return Ok(()) };
        let mut request = json!({"leader": self.name(leader)});
        // With sites, every other request names that of the member.
        match to.map(|to| (to, self.servers.setups[to.0].site.as_ref().filter(|_| to.0 % 2 == 0))) {
            Some((_, Some(site))) => request["site"] = json!(site),
            Some((to, None)) => request["member"] = json!(self.name(to.0)),
            None => {}
        }
        if let Some(in_ms) = in_ms {
            request["scheduled_at"] = json!(timestamp(self.now_ms() + in_ms));
        }
        self.request_failover(&request);
        Ok(())
    }

    /// Turns maintenance mode on or off. An agent that does not learn of it would run a second primary. Therefore all
    /// agents and the DCS must be reachable when it changes.
    async fn set_pause(&mut self, pause: bool) -> SimResult {
        if pause == self.is_paused() {
            return Ok(());
        }
        self.heal_and_wait().await?;
        let mut document = self.document();
        if pause {
            document.insert("pause".into(), json!(true));
        }
        self.configure(document.into());
        if pause {
            self.heal_and_wait().await?;
            self.enforce_pause();
        }
        Ok(())
    }

    /// Ends all faults of processes and of the network, and waits until every agent has noticed.
    pub(crate) async fn heal_and_wait(&mut self) -> SimResult {
        self.heal();
        self.resume();
        self.run_for(Duration::from_secs(15)).await
    }

    /// Whether a member may get the tag `nofailover`: it neither leads nor may have to, and no other member has the
    /// tag. Otherwise only an operator could repair the cluster.
    pub(crate) fn may_set_nofailover(&self, member: usize) -> bool {
        let is_free = (0..self.len()).all(|other| other == member || !self.servers.state().tags[other].nofailover());
        let leads = self.leader() == Some(member) || self.is_sync_leader(member);
        is_free && !leads && self.leader().is_some()
    }

    fn set_tags(&self, member: usize, mut tags: Tags) {
        let is_barred = self.servers.state().tags[member].nofailover();
        if tags.nofailover() && !is_barred && !self.may_set_nofailover(member) {
            tags.0.shift_remove("nofailover");
        }
        self.servers.set_tags(member, tags);
        if let Some(shared) = self.shared_state(member) {
            shared.order_reload(pgherd::agent::ReloadScope::All);
        }
    }

    async fn end_faults(&mut self) -> SimResult {
        if self.servers.has_remote() {
            self.restore_remote();
        }
        {
            let mut state = self.servers.state();
            state.start_delay.fill(Duration::ZERO);
            state.failing_starts.fill(0);
            state.stop_delay.fill(Duration::ZERO);
            state.stop_hangs.fill(false);
            state.receives_no_wal.fill(false);
            state.standbys.recover();
            state.servers.iter_mut().for_each(|server| server.is_replay_held = false);
            state.archive.iter_mut().for_each(|archive| archive.condition = Condition::Healthy);
            state.failing_pre_promotes.fill(0);
            state.cancel_pending_kills();
            (state.delay_ms, state.loss_percent, state.lag_percent) = (5, 0, 0);
        }
        for member in &self.members {
            member.set_clock(0);
        }
        self.heal_and_wait().await?;
        self.set_pause(false).await?;
        let seconds = |name: &str| self.config[name].as_u64().unwrap();
        let bound = Duration::from_secs(2 * seconds("ttl") + 10 * seconds("loop_wait") + 30);
        let took = self.run_until("settled cluster", bound, Self::is_settled).await?;
        self.log(format!("settled after {took:?}"));
        if self.is_standby_cluster() {
            return self.wait_for_remote_row().await;
        }
        if !self.blocks_as_configured() {
            let before = self.servers.state().acknowledged_count;
            let acknowledges = |sim: &Self| sim.servers.state().acknowledged_count > before;
            self.run_until("a commit", Duration::from_secs(30), acknowledges).await?;
        }
        self.check_no_lost_rows()?;
        self.check_archive().await
    }
}
