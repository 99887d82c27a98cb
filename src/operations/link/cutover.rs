//! `link cutover`: makes the other side of a link its writer.

use serde::{Deserialize, Serialize};

use super::LinkPorts;
use crate::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use crate::record::RunRecord;
use pgherd_cluster::link::{LinkPhase, LinkSide, LinkTurn};

/// A phase of the cut-over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CutoverPhase {
    /// Give up an earlier cut-over that has not decided.
    Reopen,
    /// Check both sides, and create the way back.
    Prepare,
    /// All that happens while clients wait. It is one phase, so that they never wait for the DCS.
    Switch,
    /// Open the writer on which an earlier command has decided.
    Open,
    /// Let the former writer follow.
    Follow,
}

/// What the cut-over sees.
#[derive(Clone, Debug)]
pub struct CutoverSeen {
    /// From the target.
    pub turn: LinkTurn,
    /// By side; `None`: it does not answer.
    pub is_open: [Option<bool>; 2],
}

/// The phase that follows `last` on the way to the writer `to`.
pub fn next_phase(turn: &LinkTurn, to: LinkSide, last: Option<CutoverPhase>) -> Option<CutoverPhase> {
    use CutoverPhase::{Follow, Open, Prepare, Reopen, Switch};
    match (turn.phase, turn.writer == to, last) {
        (LinkPhase::Closing | LinkPhase::Reopening, _, None) => Some(Reopen),
        (LinkPhase::Streaming, false, None | Some(Reopen)) => Some(Prepare),
        (LinkPhase::Streaming, false, Some(Prepare)) => Some(Switch),
        (LinkPhase::CutOver, true, None | Some(Reopen)) => Some(Open),
        (LinkPhase::CutOver, true, Some(Switch | Open)) => Some(Follow),
        (LinkPhase::Creating | LinkPhase::Copying | LinkPhase::Streaming, ..)
        | (LinkPhase::Closing | LinkPhase::Reopening | LinkPhase::CutOver, ..) => None,
    }
}

/// The procedure.
pub struct Cutover<'a, P> {
    /// The databases.
    pub ports: &'a mut P,
    /// The side that is to write.
    pub to: LinkSide,
    /// The names of the sides.
    pub labels: [&'a str; 2],
}

impl<P: LinkPorts<CutoverPhase, CutoverSeen>> Procedure for Cutover<'_, P> {
    type Phase = CutoverPhase;
    type Notes = ();
    type Seen = CutoverSeen;
    type Error = P::Error;

    async fn observe(&mut self, _: &Position<Self>) -> Result<CutoverSeen, P::Error> {
        self.ports.look().await
    }

    fn next(&self, at: &Position<Self>, seen: &CutoverSeen) -> Next<CutoverPhase> {
        next_phase(&seen.turn, self.to, at.last.map(|(phase, _)| phase)).map_or(Next::Conclude, Next::Do)
    }

    fn describe(&self, phase: &CutoverPhase) -> PhaseFacts {
        let (new, old) = (self.labels[self.to], self.labels[self.to.other()]);
        match phase {
            CutoverPhase::Reopen => PhaseFacts::of("giving up an interrupted cut-over"),
            CutoverPhase::Prepare => PhaseFacts::of("checking both sides, and preparing the way back"),
            CutoverPhase::Switch => PhaseFacts { is_irreversible: true, ..PhaseFacts::of(format!("closing {old}")) },
            CutoverPhase::Open => PhaseFacts::of(format!("opening {new}")),
            CutoverPhase::Follow => PhaseFacts::of(format!("letting {old} follow {new}")),
        }
    }

    async fn perform(&mut self, phase: &CutoverPhase, (): &mut (), record: &RunRecord) -> Result<(), P::Error> {
        self.ports.take(*phase, record).await
    }

    fn postcondition(&self, at: &Position<Self>, seen: &CutoverSeen) -> Result<String, Shortfall> {
        let (new, old) = (self.labels[self.to], self.labels[self.to.other()]);
        let is_complete = seen.turn.phase == LinkPhase::Streaming && !matches!(at.last, Some((_, PhaseEnd::Failed)));
        let shortfall = match (seen.is_open[self.to], seen.is_open[self.to.other()]) {
            (Some(true), Some(false)) if is_complete && seen.turn.writer == self.to => {
                return Ok(format!("{new} accepts writes, and {old} is closed"));
            }
            (Some(true), Some(false)) => Shortfall::partly(format!("{new} is open, but the cut-over is not complete")),
            (Some(false), Some(true)) => Shortfall::failed(format!("{old} is still open, and {new} is closed")),
            (Some(false), Some(false)) => Shortfall::partly(format!("{new} and {old} are both closed")),
            (Some(true), Some(true)) => Shortfall::failed(format!("{new} and {old} are both open")),
            (None, _) => Shortfall::unknown(format!("{new} does not answer")),
            (_, None) => Shortfall::unknown(format!("{old} does not answer")),
        };
        Err(shortfall.next("`pgherdctl link list` shows what to do"))
    }
}
