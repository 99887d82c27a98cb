//! Finds the operation that is in another one's way.
//!
//! A claim ends when its owner stops renewing the record. The clocks of two hosts may differ by any time, so the age of
//! a record decides nothing: a blocked command watches the record until it changes, or for [`SILENCE`].

use std::time::Duration;

use tokio::time::Instant;

use pgherd_cluster::operations::order::Claim;
use pgherd_cluster::operations::running::{Run, RunOutcome, Runs, SILENCE};
use pgherd_dcs::{Dcs, DcsError, update_runs};

/// How often a record is read while it is watched.
const LOOK_INTERVAL: Duration = Duration::from_millis(300);

/// The open run that has one of these claims, and whose owner lives.
pub async fn holder(dcs: &dyn Dcs, claims: &[Claim]) -> Result<Option<Run>, DcsError> {
    for run in dcs.read_runs().await?.iter() {
        if is_held(dcs, run, claims).await? {
            return Ok(Some(run.clone()));
        }
    }
    Ok(None)
}

/// Whether a run keeps one of these claims. Ends the run of a silent `pgherdctl`, which has no successor.
pub(super) async fn is_held(dcs: &dyn Dcs, run: &Run, claims: &[Claim]) -> Result<bool, DcsError> {
    if !run.holds(claims) {
        return Ok(false);
    }
    let Some(renewed) = next_write(dcs, run).await? else {
        return Ok(run.owner.is_none() && !end_unless_renewed(dcs, run, &run.abandoned()).await?);
    };
    Ok(renewed.holds(claims))
}

/// Ends a run with this outcome if its owner is silent. Returns whether that is so.
pub async fn end_if_silent(dcs: &dyn Dcs, run: &Run, outcome: &RunOutcome) -> Result<bool, DcsError> {
    Ok(next_write(dcs, run).await?.is_none() && end_unless_renewed(dcs, run, outcome).await?)
}

async fn end_unless_renewed(dcs: &dyn Dcs, seen: &Run, outcome: &RunOutcome) -> Result<bool, DcsError> {
    let end = |runs: &mut Runs| {
        let is_silent = runs.get(&seen.id).is_none_or(|now| now.renewed_ms == seen.renewed_ms);
        if is_silent {
            runs.change(&seen.id, |run| run.end(outcome.clone()));
        }
        is_silent
    };
    update_runs(dcs, end).await
}

/// Waits until a run is renewed or has ended, and returns it. `None`: its owner is silent, or the record is gone.
pub(super) async fn next_write(dcs: &dyn Dcs, run: &Run) -> Result<Option<Run>, DcsError> {
    let began = Instant::now();
    while began.elapsed() < SILENCE {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let now = dcs.read_runs().await?.get(&run.id).cloned();
        if now.as_ref().is_none_or(|now| now.renewed_ms != run.renewed_ms || now.outcome.is_some()) {
            return Ok(now);
        }
    }
    Ok(None)
}
