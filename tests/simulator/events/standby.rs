//! Standbys that do not confirm commits, and receivers that confirm them in a member's name.

use serde::{Deserialize, Serialize};

use super::MemberIndex;
use crate::commits::{CommitLevel, Delay};
use crate::simulation::{SimResult, Simulation};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Standby {
    /// The member's WAL receiver hangs until its server ends. Its agent and its connection live.
    HangingReceiver(MemberIndex),
    /// The member receives WAL, and replays nothing within a simulation.
    DelayedReplay { member: MemberIndex, delay: Delay },
    /// A WAL receiver with this member's name, and without its slot, confirms all WAL of every primary.
    Namesake(MemberIndex),
    /// Ends these three faults.
    StandbysRecover,
    /// A query holds up the replay of a standby, which then connects to no upstream.
    HeldReplay(MemberIndex),
    /// Sets what commits wait for. This is no fault, and stays.
    SynchronousCommit(CommitLevel),
}

impl Standby {
    pub(super) fn apply(self, sim: &Simulation) -> SimResult {
        let mut state = sim.servers.state();
        match self {
            Self::HangingReceiver(member) => {
                state.standbys.hangs[member.0] = Some(state.servers[member.0].incarnation);
            }
            Self::DelayedReplay { member, delay } => state.standbys.delays[member.0] = Some(delay),
            Self::Namesake(member) => {
                state.standbys.namesake = Some(member.0);
                state.standbys.is_namesake_known = false;
            }
            Self::HeldReplay(member) => state.servers[member.0].is_replay_held = state.servers[member.0].is_streaming(),
            Self::StandbysRecover => state.standbys.recover(),
            Self::SynchronousCommit(level) => state.standbys.level = level,
        }
        Ok(())
    }
}
