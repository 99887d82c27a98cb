//! Asks the agents for the state of their servers and hosts, for `doctor` and other checks.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;

use crate::{Context, CtlError};
use pgherd_answers::answers::forecast::server_problem;
use pgherd_answers::view::{ServerReport, ServerReports, Survey};
use pgherd_api::Client;
use pgherd_api::server_health::ServerHealth;
use pgherd_cluster::{ClusterView, Member};

/// Time limit for the response of a member, which asks its PostgreSQL and its disk.
const TIMEOUT: Duration = Duration::from_secs(6);

/// The same for commands that may be the way out of a server that hangs.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks all members that run pgherd at the same time.
///
/// # Errors
///
/// The section `ctl` of the configuration is wrong. A member that does not answer is no error.
pub(crate) async fn ask(context: &Context<'_>, view: &ClusterView) -> Result<ServerReports, CtlError> {
    ask_within(context, view.members.iter(), TIMEOUT).await
}

/// Like [`ask`], with less patience.
pub(crate) async fn ask_briefly(context: &Context<'_>, view: &ClusterView) -> Result<ServerReports, CtlError> {
    ask_within(context, view.members.iter(), SHORT_TIMEOUT).await
}

/// Like [`ask`], but it does not wait again for a member or a server that has just been silent.
pub(crate) async fn ask_answering(context: &Context<'_>, survey: &Survey) -> Result<ServerReports, CtlError> {
    let silence = |member: &Member| match survey.statuses.get(&member.name)? {
        Ok(status) => server_problem(status),
        Err(why) => Some(why.clone()),
    };
    let members = || survey.view.members.iter().filter(|member| member.runs_pgherd());
    let mut reports = ask_within(context, members().filter(|member| silence(member).is_none()), TIMEOUT).await?;
    reports.extend(members().filter_map(|member| Some((member.name.clone(), Err(silence(member)?)))));
    Ok(reports)
}

async fn ask_within(
    context: &Context<'_>,
    members: impl Iterator<Item = &Member>,
    limit: Duration,
) -> Result<ServerReports, CtlError> {
    let client = &context.api(limit)?;
    let members = members.filter(|member| member.runs_pgherd());
    let asked = members.map(|member| async move { (member.name.clone(), ask_member(context, client, member).await) });
    Ok(join_all(asked).await.into_iter().collect())
}

/// Like [`ask`], but there are no responses unless the leader says at once that it has logical slots.
pub(crate) async fn ask_for_consumers(context: &Context<'_>, view: &ClusterView) -> Result<ServerReports, CtlError> {
    let slots = ask_leader(context, view).await?.and_then(|report| report.health.logical_slots);
    let has_slots = slots.is_some_and(|slots| !slots.is_empty());
    if has_slots { ask(context, view).await } else { Ok(ServerReports::new()) }
}

/// The report of the leader; `None` unless it gives one at once.
pub(crate) async fn ask_leader(context: &Context<'_>, view: &ClusterView) -> Result<Option<ServerReport>, CtlError> {
    let Some(leader) = view.leader_member().filter(|leader| leader.runs_pgherd()) else { return Ok(None) };
    Ok(ask_member(context, &context.api(SHORT_TIMEOUT)?, leader).await.ok())
}

async fn ask_member(context: &Context<'_>, client: &Client, member: &Member) -> Result<ServerReport, String> {
    let api_url = member.api_url().ok_or_else(|| "it publishes no address of its REST API".to_owned())?;
    let (began, began_ms) = (Instant::now(), context.ui.timestamp().as_millisecond());
    let response = client.get_guarded(api_url, "/server_health").await.map_err(|error| error.to_string())?;
    let took_ms = i64::try_from(began.elapsed().as_millis()).unwrap_or(i64::MAX);
    match (response.status, serde_json::from_str::<ServerHealth>(&response.text)) {
        (401 | 403, _) => Err("it denies access: check `ctl.authentication`".to_owned()),
        (_, Ok(health)) => {
            let ahead_ms = health.now_ms.saturating_sub(began_ms);
            Ok(ServerReport { health, ahead_ms: (ahead_ms.saturating_sub(took_ms), ahead_ms) })
        }
        (503, Err(_)) if !response.text.starts_with('{') => Err(response.text.trim().to_owned()),
        // An earlier version answers an unknown path like a health check.
        (_, Err(_)) => Err("its agent has an earlier version".to_owned()),
    }
}
