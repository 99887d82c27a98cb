//! Executes switchover and failover requests: checks them, writes the failover key, and waits for the result. The
//! agents' loops do the rest. Any member of the cluster accepts such a request.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hyper::StatusCode;
use serde_json::{Map, Value};
use tokio::time::Instant;

use pgherd_cluster::guards::{check_failover, check_open_site};
use pgherd_cluster::operations::refusal::{RefusalCode, RequestRefusal};
use pgherd_cluster::{ClusterView, FailoverKey, Member, MemberName, PeerAnswer};
use pgherd_config::{Dynamic, SynchronousMode};

use super::requests::{HandoverKind, parse_handover};
use super::rest_backend::RestBackend;
use super::status::synchronous_mode;
use super::wire::ApiResponse;

/// How often to check for the result.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// An empty key shortly after the request may be older than the request. After this time it means that the request was
/// dropped.
const EMPTY_KEY_GRACE: Duration = Duration::from_secs(1);

/// Time between the removal of the request and the publication of the reason.
const REASON_DELAY: Duration = Duration::from_millis(100);

/// Handles `POST /switchover` and `POST /failover`. `view` must be freshly read.
pub(super) async fn execute(
    node: &dyn RestBackend,
    requested: HandoverKind,
    body: &Map<String, Value>,
    view: &ClusterView,
    dynamic: &Dynamic,
    now_ms: i64,
) -> ApiResponse {
    match try_execute(node, requested, body, view, dynamic, now_ms).await {
        Ok(answer) | Err(answer) => answer,
    }
}

async fn try_execute(
    node: &dyn RestBackend,
    requested: HandoverKind,
    body: &Map<String, Value>,
    view: &ClusterView,
    dynamic: &Dynamic,
    now_ms: i64,
) -> Result<ApiResponse, ApiResponse> {
    let (kind, request) = parse_handover(requested, body, dynamic.pause, now_ms)?;
    check_failover(&request)?;
    log_request(requested, kind, &request);
    if request.scheduled_at.is_none() {
        let refused = |why| ApiResponse::refusal(StatusCode::PRECONDITION_FAILED, why);
        let peers = peers_to_ask(kind, &request, view, dynamic).map_err(refused)?;
        if !ends_way_back(&request, view, dynamic) && !has_good_peer(node, peers).await {
            return Err(refused(
                RefusalCode::NoCandidate
                    .saying(format!("{} is not possible: no good candidates have been found", kind.word())),
            ));
        }
    }
    match node.write_failover(&request, None).await {
        Ok(true) => {}
        Ok(false) | Err(_) => {
            return Err(ApiResponse::text(StatusCode::SERVICE_UNAVAILABLE, "failed to write failover key into DCS"));
        }
    }
    node.wake();
    if request.scheduled_at.is_some() {
        return Ok(ApiResponse::text(StatusCode::ACCEPTED, "Switchover scheduled"));
    }
    Ok(wait_for_outcome(node, kind, &request, view.leader_name(), dynamic.loop_wait).await)
}

fn log_request(requested: HandoverKind, kind: HandoverKind, request: &FailoverKey) {
    let name = |name: &Option<MemberName>| name.as_ref().map_or("None", |name| name.as_str()).to_owned();
    let at = request.scheduled_at.as_deref().unwrap_or("None");
    let (leader, candidate) = (name(&request.leader), name(&request.candidate));
    let (word, site) = (requested.word(), request.site.as_deref().unwrap_or("None"));
    tracing::info!("received {word} request with leader={leader} candidate={candidate} site={site} scheduled_at={at}");
    if kind != requested {
        tracing::warn!("the {word} request names a leader, so it is a {}", kind.word());
    }
}

/// Returns the members that could take over, with their REST addresses, or the reason why there are none.
fn peers_to_ask(
    kind: HandoverKind,
    request: &FailoverKey,
    view: &ClusterView,
    dynamic: &Dynamic,
) -> Result<BTreeMap<MemberName, String>, RequestRefusal> {
    if request.leader.as_ref().is_some_and(|leader| view.leader_name() != Some(leader)) {
        return Err(RefusalCode::OtherLeader.saying("leader name does not match"));
    }
    check_open_site(view)?;
    let is_priority = synchronous_mode(dynamic) == SynchronousMode::Priority;
    let address = |member: &Member| Some((member.name.clone(), member.api_url()?.to_owned()));
    let Some(candidate) = &request.candidate else {
        let is_in_site = |member: &&Member| request.site.is_none() || member.site() == request.site.as_deref();
        let members = view.members.iter().filter(is_in_site);
        if let Some(site) = request.site.as_ref().filter(|_| members.clone().next().is_none()) {
            return Err(RefusalCode::EmptySite
                .saying(format!("{} is not possible: can not find members in site {site}", kind.word())));
        }
        let mut others = members.clone().filter(|member| !view.has_lock(&member.name));
        if !is_priority {
            let peers: BTreeMap<_, _> = others.filter_map(address).collect();
            let none = || format!("{} is not possible: cluster does not have members except leader", kind.word());
            return if peers.is_empty() { Err(none().into()) } else { Ok(peers) };
        }
        if !others.any(|member| view.sync.is_voter(&member.name)) {
            return Err(RefusalCode::NoSynchronousStandby
                .saying(format!("{} is not possible: can not find sync_standby", kind.word())));
        }
        return Ok(members.filter(|member| view.sync.is_voter(&member.name)).filter_map(address).collect());
    };
    if kind == HandoverKind::Switchover && is_priority && !view.sync.is_voter(candidate) {
        return Err(RefusalCode::CandidateNotSynchronous.saying("candidate name does not match with sync_standby"));
    }
    let member = view.member(candidate).ok_or("candidate does not exists")?;
    Ok(address(member).into_iter().collect())
}

/// Whether the request lets the cluster continue with the new version, although the way back of an upgrade is ordered.
/// That order has stopped the candidate's server, so only its key shows that it can lead.
fn ends_way_back(request: &FailoverKey, view: &ClusterView, dynamic: &Dynamic) -> bool {
    let upgrade = dynamic.upgrade.as_ref().filter(|upgrade| view.system_id().as_ref() == Some(&upgrade.to_id));
    let candidate = request.candidate.as_ref().and_then(|name| view.member(name));
    upgrade.is_some_and(|upgrade| upgrade.back_to.is_some())
        && view.is_unlocked()
        && candidate.is_some_and(|member| !member.tags().nofailover())
}

/// Ends with the first good answer, so that a lost host does not delay the request.
async fn has_good_peer(node: &dyn RestBackend, peers: BTreeMap<MemberName, String>) -> bool {
    let ask = |peer| async move { node.ask_peers(&BTreeMap::from([peer])).await.values().any(is_good) };
    FuturesUnordered::from_iter(peers.into_iter().map(ask)).any(std::future::ready).await
}

fn is_good(answer: &PeerAnswer) -> bool {
    match answer {
        PeerAnswer::Answered { tags, watchdog_failed, .. } => !tags.nofailover() && !watchdog_failed,
        PeerAnswer::Returning { .. } | PeerAnswer::Unverified(_) | PeerAnswer::Unreachable(_) => false,
    }
}

async fn wait_for_outcome(
    node: &dyn RestBackend,
    kind: HandoverKind,
    request: &FailoverKey,
    before: Option<&MemberName>,
    loop_wait: Duration,
) -> ApiResponse {
    let timeout = 2 * loop_wait.max(Duration::from_secs(10));
    let started = Instant::now();
    while started.elapsed() < timeout {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(view) = node.load().await else { continue };
        if let Some(answer) = outcome(&view, kind, request, before) {
            return answer;
        }
        if view.failover_request().is_none() && started.elapsed() >= EMPTY_KEY_GRACE {
            // The loop publishes the reason at the end of the cycle that has removed the request.
            tokio::time::sleep(REASON_DELAY).await;
            let why = node.facts().refusal.map(|why| format!(": {why}")).unwrap_or_default();
            return ApiResponse::text(StatusCode::SERVICE_UNAVAILABLE, format!("{} failed{why}", kind.title()));
        }
    }
    let title = kind.title();
    let seconds = timeout.as_secs();
    let message = format!("{title} status unknown after {seconds} seconds; operation may still be in progress");
    ApiResponse::refusal(StatusCode::SERVICE_UNAVAILABLE, RefusalCode::OutcomeUnknown.saying(message))
}

/// Returns the response once another member leads. A member that has won an election at the same time executes a
/// failover that is still requested, so that is not the outcome yet.
fn outcome(
    view: &ClusterView,
    kind: HandoverKind,
    request: &FailoverKey,
    before: Option<&MemberName>,
) -> Option<ApiResponse> {
    let leader = view.leader_name().filter(|leader| Some(*leader) != before)?;
    let actual_site = view.member(leader).and_then(Member::site);
    let missed_site = request.site.as_deref().filter(|site| actual_site != Some(site));
    let missed = request.candidate.as_ref().filter(|wanted| *wanted != leader).map(ToString::to_string);
    if missed.is_some() && view.failover_request().is_some_and(|open| !open.is_switchover()) {
        return None;
    }
    let message = match missed.or_else(|| missed_site.map(|site| format!("site {site}"))) {
        Some(wanted) => {
            let done = match kind {
                HandoverKind::Switchover => "Switched over",
                HandoverKind::Failover => "Failed over",
            };
            format!("{done} to \"{leader}\" instead of \"{wanted}\"")
        }
        None => format!("Successfully {} to \"{leader}\"", kind.done()),
    };
    Some(ApiResponse::text(StatusCode::OK, message))
}

/// Handles `DELETE /switchover`. `view` must be freshly read.
pub(super) async fn cancel(node: &dyn RestBackend, view: &ClusterView) -> ApiResponse {
    let Some(key) = view.failover_request().filter(|key| key.scheduled_at.is_some()) else {
        return ApiResponse::text(StatusCode::NOT_FOUND, "no switchover is scheduled");
    };
    match node.write_failover(&FailoverKey::default(), Some(key.version)).await {
        Ok(true) => ApiResponse::text(StatusCode::OK, "scheduled switchover deleted"),
        Ok(false) | Err(_) => ApiResponse::error_page(StatusCode::CONFLICT),
    }
}

#[cfg(test)]
mod tests;
