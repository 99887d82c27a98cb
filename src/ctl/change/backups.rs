//! The short requests about backups, which the leader answers with their result.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use pgherd_api::Client;
use pgherd_cluster::restore::RestorePlan;
use pgherd_cluster::{ClusterView, MemberName};

use super::advice::next_step;
use super::cluster_session::ClusterSession;
use super::member_request::{LivenessCheck, MemberRequest, RequestOutcome, fields, send};
use crate::{CtlError, Exit};
use pgherd_answers::view::find;

/// The leader, which makes the backups.
pub(crate) fn leader(view: &ClusterView) -> Result<&MemberName, CtlError> {
    let none = || {
        CtlError::new("there is no leader, which makes the backups")
            .next("look at `list`; `backup list` and `clone` need no leader")
    };
    view.leader_name().ok_or_else(none)
}

/// The request that creates a restore point.
pub(crate) fn restore_point(name: &str) -> MemberRequest {
    MemberRequest::Backup(fields(&json!({"do": "point", "name": name})))
}

/// Asks a member to check a restore without starting it (`dry_run`), and returns its plan.
pub(crate) async fn plan(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    client: &Client,
    body: &Map<String, Value>,
) -> Result<RestorePlan, CtlError> {
    let plan: RestorePlan = ask_for_plan(session, view, client, body).await?;
    if let Some(why) = &plan.unknown_wal {
        session.warn(&format!("it is not known whether the archive has all WAL for this restore: {why}"))?;
    }
    Ok(plan)
}

/// The same for any kind of plan.
pub(crate) async fn ask_for_plan<Plan: DeserializeOwned>(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    client: &Client,
    body: &Map<String, Value>,
) -> Result<Plan, CtlError> {
    // Any member can read the repository for a new cluster.
    let is_clone = body.get("do").is_some_and(|work| work == "clone");
    let first = if is_clone { view.leader_name() } else { Some(leader(view)?) };
    let others = view.members.iter().map(|member| &member.name).filter(|name| is_clone && first != Some(*name));
    let mut body = body.clone();
    body.insert("dry_run".to_owned(), true.into());
    let request = MemberRequest::Backup(body);
    let mut outcome = RequestOutcome::NotSent("no agent of it runs".to_owned());
    for member in Vec::from_iter(first.into_iter().chain(others)) {
        let api_url = find(view, member).and_then(|member| member.api_url());
        let _progress = session.progress(&format!("{member} checks whether that is possible"));
        outcome = send(client, LivenessCheck::default(), api_url, &request, request.limit(view)).await;
        if matches!(outcome, RequestOutcome::Answered(_)) {
            break;
        }
    }
    let cannot =
        |why: String| CtlError::new(format!("the backups of {} cannot be used for that", session.cluster)).because(why);
    let answer = match outcome {
        RequestOutcome::Answered(answer) => answer,
        RequestOutcome::NotSent(why) | RequestOutcome::Unknown(why) => {
            return Err(cannot(why).with_exit(Exit::Unreachable));
        }
    };
    match serde_json::from_str(&answer.text) {
        Ok(plan) if answer.is_success() => Ok(plan),
        _ if Exit::of_status(answer.status) == Exit::Denied => {
            let next = next_step(&answer).unwrap_or_default();
            Err(cannot(answer.text).with_exit(Exit::Denied).next(next))
        }
        _ => {
            let error = CtlError::new(format!("cluster {} refuses that", session.cluster)).because(answer.text);
            Err(error.next("nothing was changed; if the time is the cause, `backup list` shows what the backups cover"))
        }
    }
}
