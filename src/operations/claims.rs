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
    let holders = dcs.read_runs().await?.iter().filter(|run| run.holds(claims)).cloned().collect();
    living_holder(dcs, holders, claims).await
}

/// Finds one of these runs that keeps one of these claims. All are watched at once, so their number costs no time.
/// Ends the runs of a silent `pgherdctl`, which has no successor.
pub(super) async fn living_holder(
    dcs: &dyn Dcs,
    mut seen: Vec<Run>,
    claims: &[Claim],
) -> Result<Option<Run>, DcsError> {
    let began = Instant::now();
    while !seen.is_empty() && began.elapsed() < SILENCE {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let runs = dcs.read_runs().await?;
        seen.retain(|run| runs.get(&run.id).is_some_and(|now| now.holds(claims)));
        if let Some(run) = seen.iter().find(|run| runs.get(&run.id).is_some_and(|it| it.renewed_ms != run.renewed_ms)) {
            return Ok(Some(run.clone()));
        }
    }
    for run in seen.into_iter().filter(|run| run.owner.is_none()) {
        if !end_unless_renewed(dcs, &run, &run.abandoned()).await? {
            return Ok(Some(run));
        }
    }
    Ok(None)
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
