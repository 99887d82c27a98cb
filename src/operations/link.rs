//! The procedures of `pgherdctl link`. Each phase is chosen from the state in the databases, so a repeated command goes
//! on where another has ended. Elsewhere: the crate `link` has the statements.

use super::record::RunRecord;

pub mod copy;
pub mod cutover;
pub mod repair;
pub mod switch;
pub mod turns;

/// The two databases, as one procedure reaches them.
#[expect(async_fn_in_trait, reason = "as for `Procedure`")]
pub trait LinkPorts<Phase, Seen> {
    /// Why a statement has failed.
    type Error: std::fmt::Display;

    /// Changes nothing that applications see.
    async fn look(&mut self) -> Result<Seen, Self::Error>;

    /// Any part of the phase may have been done before.
    async fn take(&mut self, phase: Phase, record: &RunRecord) -> Result<(), Self::Error>;
}
