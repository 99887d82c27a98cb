//! Faults of processes and machines.

use std::time::Duration;

use pgherd::dcs::Leadership as _;
use serde::{Deserialize, Serialize};

use super::MemberIndex;
use crate::scenarios::delayed_release::leader_key;
use crate::servers::{PendingKill, ServerDefects};
use crate::simulation::{SimResult, Simulation};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Process {
    KillAgent(MemberIndex),
    /// Does nothing if the agent is running.
    StartAgent(MemberIndex),
    TerminateAgent(MemberIndex),
    SuspendAgent(MemberIndex),
    KillServer(MemberIndex),
    KillBackend(MemberIndex),
    SuspendServer(MemberIndex),
    SuspendMachine(MemberIndex),
    PowerOff(MemberIndex),
    /// The simulation takes an image of the member's disk. Its server may be in any state.
    TakeImage(MemberIndex),
    /// The member loses power, and its disk returns to its last image. Does nothing without an image.
    ReturnFromImage(MemberIndex),
    /// Ends all suspensions and defects of servers, and starts every agent that is not running.
    Resume,
    /// An agent dies between two steps of a decision, after this number of major steps.
    KillBetweenSteps {
        member: MemberIndex,
        steps: usize,
        /// The whole machine loses power.
        with_machine: bool,
        restart_after_ms: u64,
    },
    /// The next agent of each member that runs `pg_rewind` or `pg_basebackup` is killed in the meantime. Its child
    /// process continues beside the next agent.
    KillDuringCopy {
        restart_after_ms: u64,
    },
    /// Agent and server of the leader die, and the next agent starts at once. The request that releases the dead
    /// agent's key is delayed.
    DelayedRelease {
        member: MemberIndex,
        after_ms: u64,
    },
}

impl Process {
    pub(super) fn apply(self, sim: &mut Simulation) -> SimResult {
        match self {
            Self::KillAgent(member) => sim.kill_agent(member.0),
            Self::StartAgent(member) => sim.ensure_agent(member.0),
            Self::TerminateAgent(member) => sim.members[member.0].terminate(),
            Self::SuspendAgent(member) => sim.members[member.0].freeze_agent(true),
            Self::KillServer(member) => sim.servers.kill(member.0),
            Self::KillBackend(member) => sim.servers.kill_backend(member.0),
            Self::SuspendServer(member) => {
                let mut state = sim.servers.state();
                state.servers[member.0].is_frozen = state.servers[member.0].is_alive();
            }
            Self::SuspendMachine(member) => sim.members[member.0].freeze_machine(true),
            Self::PowerOff(member) => sim.members[member.0].power_off(),
            Self::TakeImage(member) => sim.images[member.0] = Some(sim.image(member.0)),
            Self::ReturnFromImage(member) => {
                if let Some(image) = sim.images[member.0].take() {
                    sim.members[member.0].power_off();
                    sim.restore_data(&image);
                }
            }
            Self::Resume => sim.resume(),
            Self::KillBetweenSteps { member, steps, with_machine, restart_after_ms } => {
                let restart_after = Duration::from_millis(restart_after_ms);
                sim.servers.state().pending_kills[member.0] =
                    Some(PendingKill { steps_before: steps, with_machine, restart_after, has_begun: false });
            }
            Self::KillDuringCopy { restart_after_ms } => {
                sim.servers.state().children.agent_kills.fill(Some(Duration::from_millis(restart_after_ms)));
            }
            Self::DelayedRelease { member, after_ms } => delay_release(sim, member.0, Duration::from_millis(after_ms)),
        }
        Ok(())
    }
}

fn delay_release(sim: &mut Simulation, member: usize, after: Duration) {
    let Some(seen) = leader_key(sim).filter(|_| sim.leader() == Some(member)) else { return };
    let guard = sim.store.handle("sim", Some(&sim.name(member)));
    sim.kill_agent(member);
    sim.servers.kill(member);
    sim.start_agent(member);
    tokio::spawn(async move {
        tokio::time::sleep(after).await;
        let _ = guard.release_dead_leader(seen).await;
    });
}

impl Simulation {
    pub(super) fn resume(&mut self) {
        // After a suspension, the deadline thread or the agent's loop continues first. This is not random, because a
        // random number would change the recorded schedules.
        let is_thread_first = (self.servers.began.elapsed().as_millis() / 20).is_multiple_of(2);
        for member in &mut self.members {
            member.freeze_machine(false);
            if is_thread_first {
                member.deadline();
            }
        }
        {
            let mut state = self.servers.state();
            state.servers.iter_mut().for_each(|server| server.is_frozen = server.is_held);
            state.disk_hangs.fill(false);
            state.defects.fill(ServerDefects::default());
        }
        for member in 0..self.len() {
            self.ensure_agent(member);
        }
    }
}
