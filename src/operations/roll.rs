//! `roll`: restarts PostgreSQL wherever that is necessary, one member after the other, with one switchover.
//!
//! Each restart and the switchover is a phase, chosen from the present state of all members. So a repeated command goes
//! on where another has ended. A cancellation lets the present phase end. Elsewhere: `ctl/plan/roll.rs` judges the
//! members, and `ctl/commands/roll.rs` asks them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use super::record::RunRecord;
use pgherd_cluster::MemberName;

/// A phase of `roll`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RollPhase {
    /// Restart this replica.
    Restart(MemberName),
    /// Restart the leader in place.
    RestartLeader(MemberName),
    /// Let another member lead instead of this one.
    SwitchOver(MemberName),
}

/// What the state of the members calls for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RollStep {
    /// Wait, because another restart would take a second member out of service. Says for whom.
    Wait(String),
    /// All members work, and one needs this.
    Do(RollPhase),
    /// Give up: this member still needs a restart after several ones, for these reasons.
    GiveUp(MemberName, String),
    /// All members work, and none needs a restart.
    Finished,
}

/// The members, as `roll` reaches them.
#[expect(async_fn_in_trait, reason = "as for `Procedure`")]
pub trait RollPorts {
    /// Why a request has failed.
    type Error: std::fmt::Display;

    /// Asks all members for their state.
    async fn look(&mut self) -> Result<RollStep, Self::Error>;

    /// Does what the last look has called for.
    async fn take(&mut self, phase: &RollPhase, record: &RunRecord) -> Result<(), Self::Error>;
}

/// The procedure.
pub struct RollingRestart<'a, P> {
    /// The real members, or those of the simulator.
    pub ports: &'a mut P,
    /// Its name, for advice.
    pub cluster: &'a str,
    /// How long a member may take until it replicates again.
    pub patience: Duration,
}

impl<P: RollPorts> Procedure for RollingRestart<'_, P> {
    type Phase = RollPhase;
    type Notes = ();
    type Seen = RollStep;
    type Error = P::Error;

    async fn observe(&mut self, _: &Position<Self>) -> Result<RollStep, P::Error> {
        self.ports.look().await
    }

    fn next(&self, _: &Position<Self>, step: &RollStep) -> Next<RollPhase> {
        match step {
            RollStep::Wait(why) => {
                let text = format!("gave up after {} s; no other member is restarted", self.patience.as_secs());
                let next = format!("pgherdctl explain {}; then repeat the command", self.cluster);
                Next::Wait(Shortfall::failed(text).because(why.clone()).next(next).after(self.patience))
            }
            RollStep::Do(phase) => Next::Do(phase.clone()),
            RollStep::GiveUp(..) | RollStep::Finished => Next::Conclude,
        }
    }

    fn describe(&self, phase: &RollPhase) -> PhaseFacts {
        PhaseFacts::of(match phase {
            RollPhase::Restart(name) | RollPhase::RestartLeader(name) => format!("restarting {name}"),
            RollPhase::SwitchOver(name) => format!("letting another member take over from {name}"),
        })
    }

    async fn perform(&mut self, phase: &RollPhase, (): &mut (), record: &RunRecord) -> Result<(), P::Error> {
        self.ports.take(phase, record).await
    }

    fn postcondition(&self, at: &Position<Self>, step: &RollStep) -> Result<String, Shortfall> {
        match step {
            RollStep::Finished if !matches!(at.last, Some((_, PhaseEnd::Failed))) => {
                Ok("all members work, and none needs a restart now".to_owned())
            }
            RollStep::GiveUp(name, reasons) => {
                let shortfall = Shortfall::failed(format!("{name} still needs a restart after several ones"));
                Err(shortfall.because(reasons.clone()).next("the log of its agent says why"))
            }
            RollStep::Finished | RollStep::Wait(_) | RollStep::Do(_) => {
                Err(Shortfall::failed("no other member is restarted").next("repeat the command to complete it"))
            }
        }
    }
}
