//! Faults of the network and of the DCS.

use std::time::Duration;

use pgherd::dcs::layout::KeyValue;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::MemberIndex;
use crate::server::HalfOpen;
use crate::simulation::{LEADER, SimResult, Simulation};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Network {
    /// No message gets to or from this member.
    Isolate(MemberIndex),
    /// Cuts one direction of a connection.
    Cut {
        from: MemberIndex,
        to: MemberIndex,
    },
    /// Only the replication from and to this member is cut.
    CutReplication(MemberIndex),
    /// This member loses packets to and from the other members.
    LosePackets(MemberIndex),
    CutToDcs(MemberIndex),
    CutFromDcs(MemberIndex),
    NoDcs(MemberIndex),
    NoDcsForAll,
    /// Messages take up to `delay_ms`, a share of the messages to and from the DCS gets lost, and standbys receive no
    /// WAL in a share of the ticks.
    Quality {
        delay_ms: u64,
        loss_percent: u64,
        lag_percent: u64,
    },
    /// All connections work again.
    Heal,
    /// A standby's connection becomes half-open: its upstream is gone, and no packet reports it.
    HalfOpen {
        member: MemberIndex,
        status: HalfOpen,
    },
    /// This standby receives no WAL although its connection looks alive. All other standbys do.
    NoWal(MemberIndex),
    /// The member is cut off together with a DCS server that does not know yet that it was replaced as the leader.
    StaleDcs(MemberIndex),
    /// The DCS ends the member's session before its time, with all keys that belong to it. Without `may_forget` in the
    /// cluster's setup, nothing happens: the other kinds of DCS keep their promise.
    ForgottenSession(MemberIndex),
    /// The member is cut off together with a server of another DCS, for example because the one on its host has lost
    /// its data and was started again alone.
    ForeignDcs(MemberIndex),
    /// A forged failsafe request to every member claims that this one leads without the DCS.
    ForgedFailsafeRequest {
        leader: MemberIndex,
        ttl: Option<u64>,
    },
    /// The DCS fails for longer than a lease lasts.
    DcsOutage {
        how: OutageKind,
        for_ms: u64,
        /// All other faults end first. Then no member has a reason to refuse, and in failsafe mode the primary must
        /// continue to lead.
        heal_first: bool,
        /// The primary's agent is killed and restarted after half of the outage.
        restarts_agent: bool,
    },
    /// Restarts every agent but the primary's, and then cuts them off from it. They must still respect the failsafe
    /// requests that they have accepted.
    RestartReplicaAgents,
}

/// How the DCS fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum OutageKind {
    /// Only the leader cannot reach it.
    Leader,
    /// It refuses connections.
    Stopped,
    /// It does not respond to any member.
    Hangs,
}

impl Network {
    pub(super) async fn apply(self, sim: &mut Simulation) -> SimResult {
        let dcs = sim.len();
        match self {
            Self::Isolate(member) => sim.isolate(member.0, true),
            Self::Cut { from, to } => sim.cut(from.0, to.0, true),
            Self::CutReplication(member) => sim.servers.state().is_replication_cut[member.0] = true,
            Self::LosePackets(member) => sim.servers.state().loses_packets[member.0] = true,
            Self::CutToDcs(member) => sim.cut(member.0, dcs, true),
            Self::CutFromDcs(member) => sim.cut(dcs, member.0, true),
            Self::NoDcs(member) => sim.set_dcs_reachable(member.0, false),
            Self::NoDcsForAll => (0..dcs).for_each(|member| sim.set_dcs_reachable(member, false)),
            Self::Quality { delay_ms, loss_percent, lag_percent } => {
                let mut state = sim.servers.state();
                (state.delay_ms, state.loss_percent, state.lag_percent) = (delay_ms, loss_percent, lag_percent);
            }
            Self::Heal => sim.heal(),
            Self::HalfOpen { member, status } => {
                sim.servers.state().make_half_open(member.0, status);
            }
            Self::NoWal(member) => {
                let mut state = sim.servers.state();
                state.receives_no_wal.fill(false);
                state.receives_no_wal[member.0] = true;
            }
            Self::StaleDcs(member) => sim.isolate_with_stale_dcs(member.0),
            Self::ForgottenSession(member) => sim.forget_session(member.0),
            Self::ForeignDcs(member) => sim.isolate_with_foreign_dcs(member.0),
            Self::ForgedFailsafeRequest { leader, ttl } => {
                for member in 0..sim.len() {
                    if sim.send_forged_request(member, leader.0, ttl) {
                        sim.log(format!("{} accepts the forged request of {}", sim.name(member), sim.name(leader.0)));
                    }
                }
            }
            Self::DcsOutage { how, for_ms, heal_first, restarts_agent } => {
                return sim.outage(how, Duration::from_millis(for_ms), heal_first, restarts_agent).await;
            }
            Self::RestartReplicaAgents => sim.restart_replica_agents(),
        }
        Ok(())
    }
}

impl Simulation {
    pub(super) fn heal(&self) {
        for member in 0..self.len() {
            self.isolate(member, false);
        }
        let mut state = self.servers.state();
        state.is_dcs_stopped = false;
        state.is_replication_cut.fill(false);
        state.loses_packets.fill(false);
        state.children.agent_kills.fill(None);
        (state.delay_ms, state.loss_percent) = (5, 0);
    }

    /// Ends all sessions of the member, if this kind of DCS does that.
    fn forget_session(&self, member: usize) {
        let (name, me) = (self.name(member), format!("/service/sim/members/{}", self.name(member)));
        let belongs = |kv: &KeyValue| kv.key == me || (kv.key == LEADER && kv.text() == name);
        let keys = self.store.keys().into_iter().filter(|kv| self.may_forget() && belongs(kv));
        keys.filter_map(|kv| kv.session).for_each(|session| self.store.revoke(&session));
    }

    async fn outage(&mut self, how: OutageKind, time: Duration, heal_first: bool, mut restart: bool) -> SimResult {
        if heal_first {
            self.heal_and_wait().await?;
            // An agent that starts without the DCS does not know which members to ask.
            self.servers.state().cancel_pending_kills();
        }
        let leader = self.leader();
        let must_lead = leader.filter(|_| heal_first && !self.is_paused() && self.is_ready_for_failsafe());
        match (how, leader) {
            (OutageKind::Leader, Some(leader)) => self.set_dcs_reachable(leader, false),
            (OutageKind::Stopped, _) => self.servers.state().is_dcs_stopped = true,
            (OutageKind::Leader | OutageKind::Hangs, _) => {
                (0..self.len()).for_each(|member| self.set_dcs_reachable(member, false))
            }
        }
        let Some(leader) = must_lead else { return self.run_for(time).await };
        self.log(format!("{} must keep leading for {time:?}", self.name(leader)));
        let began = Instant::now();
        while began.elapsed() < time {
            self.run_for(Duration::from_millis(100)).await?;
            let is_accepted = self.shared_state(leader).is_some_and(|shared| shared.state().failsafe_since.is_some());
            if is_accepted && began.elapsed() > time / 2 && std::mem::take(&mut restart) {
                self.log(format!("the agent of {} is killed and started", self.name(leader)));
                self.kill_agent(leader);
                self.start_agent(leader);
            }
            if self.writable() != Some(leader) {
                return Err(self.failure("a primary that every member accepts does not keep leading without the DCS"));
            }
        }
        Ok(())
    }

    fn restart_replica_agents(&mut self) {
        let Some(leader) = self.writable() else { return };
        for member in (0..self.len()).filter(|member| *member != leader) {
            self.kill_agent(member);
            self.start_agent(member);
        }
        self.isolate(leader, true);
        self.servers.state().is_dcs_stopped = false;
        (0..self.len()).filter(|member| *member != leader).for_each(|member| self.set_dcs_reachable(member, true));
    }
}
