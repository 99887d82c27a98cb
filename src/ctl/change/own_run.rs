//! A long operation that this program carries out itself, with the runner of the agents.

use std::fmt;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::claims::conflict;
use super::cluster_session::ClusterSession;
use crate::log::CommandEvent;
use crate::{Context, CtlError, Exit};
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::operations::running::{Run, RunResult};
use pgherd_dcs::DcsError;
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_operations::procedure::Procedure;
use pgherd_operations::record::{OpenError, RunOrigin, RunRecord, RunStore};
use pgherd_operations::runner::{self, RunEnd};

/// Why a phase has failed.
#[derive(Debug)]
pub(crate) enum PhaseError {
    /// Still to be printed.
    Error(CtlError),
    /// The operator has been told.
    Reported(Exit),
}

impl PhaseError {
    /// The result of a step that prints its own problems.
    pub(crate) fn unless_done(exit: Exit) -> Result<(), Self> {
        if exit == Exit::Done { Ok(()) } else { Err(Self::Reported(exit)) }
    }
}

impl From<CtlError> for PhaseError {
    fn from(error: CtlError) -> Self {
        Self::Error(error)
    }
}

impl fmt::Display for PhaseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Error(error) => f.write_str(&[vec![error.to_string()], error.causes()].concat().join(": ")),
            Self::Reported(exit) => write!(f, "a request to a member has ended as `{}`", exit.word()),
        }
    }
}

/// A run with its claims.
pub(crate) struct OwnRun<'a> {
    context: &'a Context<'a>,
    pub(crate) record: Arc<RunRecord>,
}

impl<'a> OwnRun<'a> {
    /// Records the order. Fails if another operation is in its way.
    pub(crate) async fn open(
        session: &ClusterSession<'a>,
        order: &Order,
        terms: &OrderTerms,
    ) -> Result<Self, CtlError> {
        let run = Run::new(terms.id.clone().unwrap_or_default(), order, terms, SystemClock.now_ms());
        let dcs = Arc::clone(session.dcs());
        let store = RunStore { dcs, clock: Arc::new(SystemClock), stop: CancellationToken::new() };
        let record = Arc::new(RunRecord::new(store, run, RunOrigin::Ordered, false));
        match record.open(|_| !terms.force).await {
            Ok(()) => {}
            Err(OpenError::Conflict(other)) => return Err(conflict(session, &other)),
            // The role is too low, so no step must begin.
            Err(OpenError::Dcs(error @ DcsError::Denied { .. })) if !session.context().gateways().is_empty() => {
                return Err(CtlError::dcs("nothing was changed", error));
            }
            Err(OpenError::Dcs(error)) => session.warn(&format!("other commands cannot see this one: {error}"))?,
        }
        session.context().log.add(CommandEvent::Runs(Some(Arc::clone(&record))));
        Ok(Self { context: session.context(), record })
    }

    /// Returns [`Exit::Done`] only if the procedure's postcondition holds.
    pub(crate) async fn carry_out(self, mut procedure: impl Procedure<Error = PhaseError>) -> Result<Exit, CtlError> {
        // The compiler limits how deeply futures may contain each other.
        let work = Box::pin(runner::run(&mut procedure, &self.record, || true));
        close(self.context, &self.record, self.record.renewed_during(work).await).await
    }
}

/// Records the end of a run, and returns the result of its command.
pub(crate) async fn close(
    context: &Context<'_>,
    record: &RunRecord,
    end: RunEnd<PhaseError>,
) -> Result<Exit, CtlError> {
    let RunEnd { mut outcome, error } = end;
    let result = match error {
        Some(PhaseError::Error(error)) => Err(error),
        Some(PhaseError::Reported(exit)) => Ok(exit),
        None => CtlError::unless_done(&outcome).map(|()| Exit::Done),
    };
    // A request without an answer may still take effect.
    if result.as_ref().map_or_else(CtlError::exit, |exit| *exit) == Exit::Unknown {
        outcome.result = RunResult::Unknown;
    }
    record.close(&outcome).await;
    context.log.add(CommandEvent::Runs(None));
    result
}
