//! The recovery of a fleet: the founder of a new generation lets its member lead, and says which commits have survived.
//!
//! Phases of a survivor: begin again with one etcd server; take over, when the key of the lost leader has ended. After
//! a restore of the backups: write the dynamic configuration. Last: record the outcome. There may be no DCS at first,
//! so the run has no record in it; each phase is chosen from the member's state, and can be repeated. Elsewhere:
//! `ha/fleet.rs` chooses the founder, and `setup/up/recovery.rs` does the work.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use super::record::RunRecord;

/// How long each wait may take before the founder looks at the fleet's record again.
const PATIENCE: Duration = Duration::from_secs(30);

/// The same after a phase has failed. A failover is refused if the member is just taking over by itself.
const AFTER_FAILURE: Duration = Duration::from_secs(5);

/// A phase, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GenerationPhase {
    /// Begin again with one etcd server, on this host.
    RecoverEtcd,
    /// Order a failover to its member. A standby that may lack commits does not take over by itself.
    Promote,
    /// Write the dynamic configuration of the fleet's record, which is later than that of the backup.
    Configure,
    /// Find the last commit that has survived, and add it to the cluster's operations.
    Record,
}

/// The founder's member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FounderState {
    /// Its DCS does not answer.
    WithoutDcs,
    /// The DCS has a leader key, perhaps of a lost host, or no key of this member.
    Waiting,
    /// It may take over.
    Candidate,
    /// It has the leader key, and its server runs as the leader's.
    Leads,
}

/// The member of this host, as `pgherd up` reaches it.
#[expect(async_fn_in_trait, reason = "as for `Procedure`")]
pub trait FounderPorts {
    /// Asks the member and its DCS.
    async fn look(&mut self) -> FounderState;

    /// Performs a phase. [`GenerationPhase::Record`] returns the sentence that it has recorded.
    async fn take(&mut self, phase: GenerationPhase) -> Result<Option<String>, String>;
}

/// What a recovery needs.
#[derive(Clone, Copy, Debug)]
pub struct GenerationPlan {
    /// The data are those of the backups, and not the founder's own.
    pub is_restored: bool,
    /// The DCS was lost with the hosts.
    pub has_own_etcd: bool,
}

impl GenerationPlan {
    /// The phase that follows the `last` one; `None`: wait, or conclude.
    #[must_use]
    pub fn due(self, last: Option<GenerationPhase>, seen: FounderState) -> Option<GenerationPhase> {
        let phase = match seen {
            FounderState::WithoutDcs if self.has_own_etcd && !self.is_restored => GenerationPhase::RecoverEtcd,
            FounderState::Candidate if !self.is_restored => GenerationPhase::Promote,
            FounderState::WithoutDcs | FounderState::Waiting | FounderState::Candidate => return None,
            FounderState::Leads if self.is_restored && last < Some(GenerationPhase::Configure) => {
                GenerationPhase::Configure
            }
            FounderState::Leads => GenerationPhase::Record,
        };
        (last < Some(phase)).then_some(phase)
    }
}

/// The procedure.
pub struct FleetRecovery<P> {
    /// The member.
    pub ports: P,
    /// What it needs.
    pub plan: GenerationPlan,
}

impl<P: FounderPorts> Procedure for FleetRecovery<P> {
    type Phase = GenerationPhase;
    type Notes = Option<String>;
    type Seen = FounderState;
    type Error = String;

    async fn observe(&mut self, _: &Position<Self>) -> Result<FounderState, String> {
        Ok(self.ports.look().await)
    }

    fn next(&self, at: &Position<Self>, seen: &FounderState) -> Next<GenerationPhase> {
        let wait = || self.postcondition(at, seen).err().map_or(Next::Conclude, Next::Wait);
        self.plan.due(at.last.map(|(phase, _)| phase), *seen).map_or_else(wait, Next::Do)
    }

    fn describe(&self, phase: &GenerationPhase) -> PhaseFacts {
        PhaseFacts::of(match phase {
            GenerationPhase::RecoverEtcd => "beginning again with one etcd server",
            GenerationPhase::Promote => "letting the member take over",
            GenerationPhase::Configure => "writing the dynamic configuration",
            GenerationPhase::Record => "looking for the last commit",
        })
    }

    async fn perform(&mut self, phase: &GenerationPhase, notes: &mut Self::Notes, _: &RunRecord) -> Result<(), String> {
        self.ports.take(*phase).await.map(|recorded| *notes = recorded)
    }

    fn postcondition(&self, at: &Position<Self>, seen: &FounderState) -> Result<String, Shortfall> {
        let message = match (seen, &at.notes) {
            (FounderState::Leads, Some(recorded)) => return Ok(recorded.clone()),
            (FounderState::Leads, None) => "its member leads, and the recovery is not complete",
            (FounderState::WithoutDcs, _) => "the DCS does not answer",
            (FounderState::Waiting | FounderState::Candidate, _) => {
                "its member does not lead yet; `pgherdctl explain` there says why"
            }
        };
        let has_failed = matches!(at.last, Some((_, PhaseEnd::Failed)));
        Err(Shortfall::failed(message).after(if has_failed { AFTER_FAILURE } else { PATIENCE }))
    }
}
