//! `leave` and `forget`: remove a member from its cluster.
//!
//! Phases: hand over, if it leads; stop it; let the leader forget it; remove its host from the cluster's own etcd. Each
//! is chosen from what is left of the member, so a repeated command goes on where another has ended. Elsewhere:
//! `ha/departure.rs` has the members' rules, and `ctl/commands/leave.rs` asks them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use super::record::RunRecord;
use pgherd_cluster::{ClusterView, MemberName};

/// How long a member may take to stop: the last checkpoint can be large.
const STOP_LIMIT: Duration = Duration::from_secs(900);

/// How long the keys may take to show what the leader has done.
const PUBLISH_LIMIT: Duration = Duration::from_secs(10);

/// A phase of `leave`, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeavePhase {
    /// Let another member lead.
    HandOver,
    /// Tell the member to stop. Its last step is to delete its key.
    Stop,
    /// Let the leader drop its replication slot, and wait for it no longer.
    Forget,
    /// Remove its etcd server, if it has one.
    RemoveHost,
}

/// What is left of the member.
#[derive(Clone, Debug)]
pub struct Remains {
    /// The keys of the cluster.
    pub view: ClusterView,
    /// The member has no key, and the leader keeps a slot for it or waits for it.
    pub is_expected: bool,
}

/// The members, as `leave` reaches them.
#[expect(async_fn_in_trait, reason = "as for `Procedure`")]
pub trait LeavePorts {
    /// Why a request has failed.
    type Error: std::fmt::Display;

    /// Reads the cluster, or says why that is not possible now.
    async fn look(&mut self) -> Result<Remains, String>;

    /// Performs a phase in the cluster of the last look.
    async fn take(&mut self, phase: LeavePhase) -> Result<(), Self::Error>;
}

/// The procedure.
pub struct MemberRemoval<'a, P> {
    /// The real members, or those of the simulator.
    pub ports: &'a mut P,
    /// The member to remove.
    pub name: &'a MemberName,
    /// The operator has agreed that it is stopped. Otherwise it had no key, and stays if it returns.
    pub may_stop: bool,
    /// It is the only member, so no leader remains to forget it, and its host keeps etcd.
    pub is_last: bool,
}

impl<P: LeavePorts> Procedure for MemberRemoval<'_, P> {
    type Phase = LeavePhase;
    type Notes = ();
    type Seen = Result<Remains, String>;
    type Error = P::Error;

    async fn observe(&mut self, _: &Position<Self>) -> Result<Self::Seen, P::Error> {
        Ok(self.ports.look().await)
    }

    fn next(&self, at: &Position<Self>, seen: &Self::Seen) -> Next<LeavePhase> {
        let last = at.last.map(|(phase, _)| phase);
        let wait = || self.postcondition(at, seen).err().map_or(Next::Conclude, Next::Wait);
        let Ok(Remains { view, is_expected }) = seen else { return wait() };
        let phase = match view.member(self.name) {
            Some(_) if !self.may_stop => return Next::Conclude,
            Some(_) if view.has_lock(self.name) && !self.is_last => LeavePhase::HandOver,
            Some(_) => LeavePhase::Stop,
            None if self.is_last => return Next::Conclude,
            None if *is_expected && last < Some(LeavePhase::Forget) => LeavePhase::Forget,
            None => LeavePhase::RemoveHost,
        };
        if last < Some(phase) { Next::Do(phase) } else { wait() }
    }

    fn describe(&self, phase: &LeavePhase) -> PhaseFacts {
        let name = self.name;
        match phase {
            LeavePhase::HandOver => PhaseFacts::of(format!("letting another member take over from {name}")),
            LeavePhase::Stop => PhaseFacts::of(format!("stopping {name}")),
            LeavePhase::Forget => PhaseFacts::of(format!("letting the leader forget {name}")),
            LeavePhase::RemoveHost => PhaseFacts::of(format!("removing the host of {name}")),
        }
    }

    async fn perform(&mut self, phase: &LeavePhase, (): &mut (), _: &RunRecord) -> Result<(), P::Error> {
        self.ports.take(*phase).await
    }

    fn postcondition(&self, at: &Position<Self>, seen: &Self::Seen) -> Result<String, Shortfall> {
        let name = self.name;
        let is_stopping = at.last == Some((LeavePhase::Stop, PhaseEnd::Complete));
        let patience = match at.last {
            Some((_, PhaseEnd::Failed)) => Duration::ZERO,
            Some(_) | None if is_stopping => STOP_LIMIT,
            Some(_) | None => PUBLISH_LIMIT,
        };
        let Remains { view, is_expected } = seen.as_ref().map_err(|why| {
            let unknown = Shortfall::unknown(format!("it is not known what is left of {name}")).because(why.clone());
            unknown.next("repeat this command when the DCS answers again").after(patience)
        })?;
        let shortfall = match view.member(name) {
            Some(_) if is_stopping => Shortfall::unknown(format!("{name} was told to leave, and has not stopped")),
            Some(_) => Shortfall::failed(format!("{name} is still a member")),
            None if self.is_last => return Ok(format!("{name}, the last member, has stopped")),
            None if !is_expected && at.last == Some((LeavePhase::RemoveHost, PhaseEnd::Complete)) => {
                return Ok(format!("nothing is left of {name} in the cluster"));
            }
            None => Shortfall::partly(format!("{name} is not running, and its removal is not complete")),
        };
        Err(shortfall.next("see the logs of its agent and of the leader, and repeat this command").after(patience))
    }
}
