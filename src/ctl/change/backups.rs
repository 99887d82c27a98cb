//! Backup requests to the leader, shared by `backup`, `restore` and `clone`.

use std::ops::ControlFlow;
use std::time::Duration;

use serde_json::{Map, Value};

use crate::api::Client;
use crate::cluster::backup::{BackupRequestId, BackupState, BackupWork, EndedWork, RestorePhase};
use crate::cluster::restore::RestorePlan;
use crate::cluster::{ClusterView, MemberName};

use super::cluster_session::ClusterSession;
use super::member_request::{LivenessCheck, MemberRequest, RequestOutcome, send};
use super::waiter::{Look, Waiter};
use crate::ctl::gather::backups::state;
use crate::ctl::view::{copied, find};
use crate::ctl::{CtlError, Exit};

/// The program gives up when the member has reported no running work for this time.
const STATE_TIMEOUT: Duration = Duration::from_secs(30);

/// The leader, which makes the backups.
pub(crate) fn leader(view: &ClusterView) -> Result<&MemberName, CtlError> {
    let none = || CtlError::new("there is no leader, which makes the backups").next("look at `list`");
    view.leader_name().ok_or_else(none)
}

/// Sends a backup request. Returns the answer of the member that has accepted it. Otherwise the command is over, with
/// this result.
pub(crate) async fn ask(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    client: &Client,
    leader: &MemberName,
    request: MemberRequest,
) -> Result<ControlFlow<Exit, String>, CtlError> {
    if session.dry_run(std::slice::from_ref(leader), &request)? {
        return Ok(ControlFlow::Break(Exit::Done));
    }
    let answer = session.ask_member(client, view, leader, "backup", &request).await?;
    if answer.is_success() {
        return Ok(ControlFlow::Continue(answer.text));
    }
    session.report_refusal("backup", leader, &answer).map(ControlFlow::Break)
}

/// Waits for the end of the work `what`, which the leader has accepted with `answer`.
///
/// # Errors
///
/// The member has reported no running work for 30 seconds: the outcome is unknown.
pub(crate) async fn wait_for_end(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    client: &Client,
    leader: &MemberName,
    accepted: (&str, BackupWork),
) -> Result<BackupState, CtlError> {
    wait_for(session, view, client, leader, accepted, None).await
}

/// Like [`wait_for_end`], but also returns in this phase. The state then has no `ended`.
pub(crate) async fn wait_for(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    client: &Client,
    leader: &MemberName,
    (answer, what): (&str, BackupWork),
    wanted: Option<RestorePhase>,
) -> Result<BackupState, CtlError> {
    let id: BackupRequestId = serde_json::from_str(answer).map_err(|_| {
        let error = CtlError::new(format!("{leader} has accepted the request, with an unexpected answer"));
        error.with_exit(Exit::Unknown).because(answer).next("`backup list` shows the result")
    })?;
    let is_requested = |ended: &EndedWork| match ended.request {
        Some(request) => request == id,
        // An agent that completes the restore of the previous agent does not know the request.
        None => what == BackupWork::Restore && ended.work == what && ended.at.cast_unsigned() >= id.accepted_ms / 1_000,
    };
    let progress = session.progress(&format!("{leader} works in the backup repository"));
    let mut phase = None;
    let look = async || {
        let now = match state(client, view, leader).await {
            Ok(now) => now,
            Err(why) => return Ok(unknown_outcome(why)),
        };
        if let Some(ended) = now.ended.iter().chain(&now.earlier).find(|ended| is_requested(ended)) {
            return Ok(Look::Done(BackupState { ended: Some(ended.clone()), ..now.clone() }));
        }
        let Some(running) = now.running else { return Ok(unknown_outcome("the member has not started it".to_owned())) };
        // `Ready` is told by the wait that ends with it.
        if running.phase != phase && (wanted.is_some() || running.phase != Some(RestorePhase::Ready)) {
            phase = running.phase;
            phase.map_or(Ok(()), |phase| session.message(&format!("{leader}: {}", phase.description())))?;
        }
        if wanted.is_some() && phase == wanted {
            return Ok(Look::Done(BackupState { ended: None, ..now }));
        }
        if let Some(done) = &running.copying {
            let task = phase.map_or_else(|| running.work.description(), |phase| phase.description());
            progress.set(&format!("{leader}: {task}, {}", copied(done)));
        }
        Ok(Look::Progress)
    };
    Waiter::default().until(STATE_TIMEOUT, look).await
}

fn unknown_outcome(why: String) -> Look<BackupState> {
    let error = CtlError::new("it was requested, and its outcome is unknown").with_exit(Exit::Unknown).because(why);
    Look::NotYet(Err(error.next("look at `list` and `backup list`")))
}

/// Asks the leader to check a restore without starting it (`dry_run`), and returns its plan.
pub(crate) async fn plan(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    client: &Client,
    body: &Map<String, Value>,
) -> Result<RestorePlan, CtlError> {
    let leader = leader(view)?;
    let api_url = find(view, leader).and_then(|member| member.api_url());
    let api_url = api_url.ok_or_else(|| CtlError::new(format!("{leader} publishes no address of its REST API")))?;
    let mut body = body.clone();
    body.insert("dry_run".to_owned(), true.into());
    let request = MemberRequest::Backup(body);
    let progress = session.progress(&format!("{leader} checks whether that is possible"));
    let outcome = send(client, LivenessCheck::default(), Some(api_url), &request, request.limit(view)).await;
    drop(progress);
    let cannot = |why: String| CtlError::new(format!("cluster {} cannot be restored so", session.cluster)).because(why);
    let answer = match outcome {
        RequestOutcome::Answered(answer) => answer,
        RequestOutcome::NotSent(why) | RequestOutcome::Unknown(why) => {
            return Err(cannot(why).with_exit(Exit::Unreachable));
        }
    };
    match serde_json::from_str::<RestorePlan>(&answer.text) {
        Ok(plan) if answer.is_success() => {
            if let Some(why) = &plan.unknown_wal {
                session.warn(&format!("it is not known whether the archive has all WAL for this restore: {why}"))?;
            }
            Ok(plan)
        }
        _ => Err(cannot(answer.text).next("nothing was done; `backup list` shows what can be restored")),
    }
}
