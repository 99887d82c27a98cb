//! Cancels a run, and waits until it has ended.

use std::time::Duration;

use super::FollowedRun;
use crate::change::advice::next_step;
use crate::change::cluster_session::ClusterSession;
use crate::change::member_request::MemberRequest;
use crate::{CtlError, Exit};
use pgherd_cluster::operations::order::Order;
use pgherd_cluster::operations::running::{Run, RunOutcome, RunResult};
use pgherd_cluster::{ClusterView, MemberName};
use pgherd_dcs::update_runs;
use pgherd_operations::claims::end_if_silent;

/// How long a run may take to end: it first completes the restart of a member, or deletes a copy of the data.
const END_LIMIT: Duration = Duration::from_secs(120);

/// Returns how the run has ended. Fails if it goes on, or was done before it could be cancelled.
pub(crate) async fn cancel(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    run: &Run,
) -> Result<RunOutcome, CtlError> {
    let Run { id, owner, .. } = run;
    let attach = format!("pgherdctl op attach {id} {}", session.cluster);
    let cannot = |why: &str| CtlError::new(format!("operation {id} cannot be cancelled: {why}"));
    let change = async |change: fn(&mut Run)| {
        let write = update_runs(session.dcs().as_ref(), |runs| runs.change(id, change));
        session.context().write_dcs(format!("could not cancel operation {id}"), write).await
    };
    if let Some(owner) = owner {
        // The member decides who may do that.
        let request = MemberRequest::CancelRun(id.clone());
        let answer = session.ask_member(&session.client()?, view, owner, "cancelling", &request).await;
        if answer.as_ref().map_or(true, |answer| answer.status == 501)
            && let Some(outcome) = give_up(session, view, run).await?
        {
            return Ok(outcome);
        }
        let answer = answer.map_err(|error| error.next(&attach))?;
        if !answer.is_success() {
            let exit = Exit::of_status(answer.status);
            let next = next_step(&answer).filter(|_| exit == Exit::Denied);
            return Err(cannot(&answer.text).with_exit(exit).next(next.unwrap_or(&attach)));
        }
    } else {
        change(|run| run.cancel = true).await?;
    }
    session.begin(&format!("the end of operation {id}"));
    let followed = FollowedRun { printed: usize::MAX, ..FollowedRun::new(session, view, run.clone())? };
    let Ok(ended) = tokio::time::timeout(END_LIMIT, followed.until_end()).await else {
        let error = CtlError::new(format!("operation {id} is told to end, and is still completing its present step"));
        return Err(error.with_exit(Exit::Unknown).next(attach));
    };
    let outcome = ended?.outcome;
    if owner.is_none() {
        // Without effect unless its command has died.
        change(|run| run.end(RunOutcome { result: RunResult::Cancelled, ..run.abandoned() })).await?;
    }
    match outcome.result == RunResult::Done {
        true => Err(cannot(&format!("it is done: {}", outcome.message))),
        false => Ok(outcome),
    }
}

/// Ends the record of a silent agent if the leader is one that takes no runs over: Patroni, or an earlier version.
async fn give_up(session: &ClusterSession<'_>, view: &ClusterView, run: &Run) -> Result<Option<RunOutcome>, CtlError> {
    let Some(leader) = view.leader_name() else { return Ok(None) };
    let request = MemberRequest::CancelRun(run.id.clone());
    let answer = session.ask_member(&session.client()?, view, leader, "cancelling", &request).await;
    if !answer.is_ok_and(|answer| answer.status == 501) {
        return Ok(None);
    }
    let outcome =
        RunOutcome::new(RunResult::Unknown, format!("its agent has ended, and {leader} cannot find its outcome"));
    let is_ended = end_if_silent(session.dcs().as_ref(), run, &outcome).await;
    Ok(is_ended.map_err(|error| CtlError::dcs("could not end its record", error))?.then_some(outcome))
}

/// Cancels the leader's present run of such an order. `request` does so for work without a record.
pub(crate) async fn cancel_present(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    leader: &MemberName,
    is_meant: fn(&Order) -> bool,
    request: MemberRequest,
) -> Result<Exit, CtlError> {
    if session.dry_run(std::slice::from_ref(leader), &request)? {
        return Ok(Exit::Done);
    }
    let runs = session.runs().await.unwrap_or_default();
    let is_open = |run: &&Run| run.outcome.is_none() && run.owner.as_ref() == Some(leader);
    let meant = runs.iter().filter(is_open).filter(|run| run.order().as_ref().is_some_and(is_meant));
    // One that has made way for a restore is ending already.
    if let Some(run) = meant.min_by_key(|run| (run.cancel, run.position.is_null())) {
        let outcome = cancel(session, view, run).await?;
        session.message(&format!("{}: {}", run.title(), outcome.message))?;
    } else {
        let answer = session.ask_member(&session.client()?, view, leader, "cancelling", &request).await?;
        if !answer.is_success() {
            return session.report_refusal("cancelling", leader, &answer);
        }
    }
    session.result("Cancelled").map(|()| Exit::Done)
}
