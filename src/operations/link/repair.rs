//! `link repair`: makes one side's rows equal to the other's. Applications go on writing, so it ends only with a pass
//! over all tables that finds nothing to overwrite.

use serde::{Deserialize, Serialize};

use super::LinkPorts;
use crate::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use crate::record::RunRecord;

/// After that many passes, applications make new differences as fast as the old ones are removed.
const MAX_PASSES: u32 = 5;

/// A phase of the repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepairPhase {
    /// Remove the rows at which a subscription stops, until changes arrive again.
    Unblock,
    /// Compare all tables, and overwrite the rows that differ.
    Overwrite,
}

/// The procedure. It sees whether the last pass has found the sides equal.
pub struct RowRepair<'a, P>(pub &'a mut P);

impl<P: LinkPorts<RepairPhase, bool>> Procedure for RowRepair<'_, P> {
    type Phase = RepairPhase;
    /// The number of passes.
    type Notes = u32;
    type Seen = bool;
    type Error = P::Error;

    async fn observe(&mut self, _: &Position<Self>) -> Result<bool, P::Error> {
        self.0.look().await
    }

    fn next(&self, at: &Position<Self>, is_equal: &bool) -> Next<RepairPhase> {
        match at.last {
            Some((RepairPhase::Unblock, _)) => Next::Do(RepairPhase::Overwrite),
            Some((RepairPhase::Overwrite, _)) if *is_equal || at.notes == MAX_PASSES => Next::Conclude,
            Some((RepairPhase::Overwrite, _)) | None => Next::Do(RepairPhase::Unblock),
        }
    }

    fn describe(&self, phase: &RepairPhase) -> PhaseFacts {
        PhaseFacts::of(match phase {
            RepairPhase::Unblock => "removing the rows that stop the link",
            RepairPhase::Overwrite => "comparing the tables, and overwriting rows",
        })
    }

    async fn perform(&mut self, phase: &RepairPhase, passes: &mut u32, record: &RunRecord) -> Result<(), P::Error> {
        *passes += u32::from(*phase == RepairPhase::Overwrite);
        self.0.take(*phase, record).await
    }

    fn postcondition(&self, at: &Position<Self>, is_equal: &bool) -> Result<String, Shortfall> {
        if *is_equal && at.last == Some((RepairPhase::Overwrite, PhaseEnd::Complete)) {
            return Ok("no row differs".to_owned());
        }
        let next = "repeat the command; if that does not help, applications change the same rows on both sides";
        Err(Shortfall::partly("the sides have not been seen equal").next(next))
    }
}
