//! The endpoints of the REST API: their handlers.

use std::sync::Arc;

use hyper::StatusCode;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use pgherd_cluster::access::AccessRole;
use pgherd_cluster::guards::check_config;
use pgherd_cluster::operations::order::OrderTerms;
use pgherd_cluster::operations::refusal::{RefusalCode, RequestRefusal};
use pgherd_cluster::sites::SITES;
use pgherd_cluster::tags::is_truthy;
use pgherd_cluster::{ClusterView, FailoverKey, MemberName, PostgresState, Role};
use pgherd_config::{PAUSE_UNTIL, merge};
use pgherd_dcs::DcsError;
use pgherd_io::web_page;

use super::citus;
use super::gateway::{Verified, Versioned};
use super::gateway_routes;
use super::health::{self, Query};
use super::invitation::JoinRefusal;
use super::login::DatabaseUser;
use super::metrics;
use super::orders;
use super::permissions::{Endpoint, role_for_command, role_for_handover, role_for_patch};
use super::request::{ApiRequest, RequestBody};
use super::requests::{HandoverKind, RestartOrder, parse_handover, parse_reinitialize, parse_restart, parse_schedule};
use super::rest_backend::{CommandReply, FailsafeRefusal, FailsafeRequest, NodeCommand, NodeFacts, RestBackend};
use super::sites;
use super::snapshot::{settings, with_status_snapshot};
use super::status::cluster_document;
use super::switchover;
use super::wire::ApiResponse;
use super::{route_check, watch};

/// The role that a request needs if its body or its subject asks for more than its route.
pub(super) fn role_for_body(node: &dyn RestBackend, request: &ApiRequest) -> Option<AccessRole> {
    if request.endpoint() == Endpoint::PatchConfig {
        return Some(role_for_patch(&request.body.required().ok()?));
    }
    if request.endpoint() == Endpoint::WriteFailover {
        let Versioned { value, .. } = request.body.parse().ok()?;
        return Some(role_for_handover(&value, node.snapshot().as_deref()));
    }
    if request.endpoint() == Endpoint::Handover(HandoverKind::Switchover) {
        let body = request.body.required().ok()?;
        let (_, key) = parse_handover(HandoverKind::Switchover, &body, false, request.now_ms).ok()?;
        // The handler refuses an immediate request that names another leader, as Patroni does.
        let key = if key.scheduled_at.is_some() { key } else { FailoverKey::default() };
        return Some(role_for_handover(&key, node.snapshot().as_deref()));
    }
    Some(role_for_command(node, &orders::command(request)?.ok()?))
}

/// Answers a request that has passed the access checks. `terms`: those of an order in it.
pub(super) async fn answer(
    node: &dyn RestBackend,
    request: &ApiRequest,
    client: &Verified,
    terms: OrderTerms,
) -> ApiResponse {
    try_answer(node, request, client, terms).await.unwrap_or_else(|answer| answer)
}

async fn try_answer(
    node: &dyn RestBackend,
    request: &ApiRequest,
    client: &Verified,
    terms: OrderTerms,
) -> Result<ApiResponse, ApiResponse> {
    match request.endpoint() {
        Endpoint::Health => Ok(health_check(node, request).await),
        Endpoint::Watch => Ok(watched_check(node, request, client).await),
        Endpoint::Liveness => Ok(ApiResponse::status_only(health::liveness(&node.facts(), Instant::now()))),
        Endpoint::Readiness => Ok(readiness(node, request).await),
        Endpoint::Status => Ok(status_page(node).await),
        Endpoint::Metrics => Ok(metrics_page(node).await),
        Endpoint::Journal => Ok(journal(node)),
        Endpoint::Events => Ok(events(node, &request.query)),
        Endpoint::PostgresLog => postgres_log(node, request).await,
        Endpoint::Login => login(node, &request.query).await,
        Endpoint::ServerHealth => server_health(node).await,
        Endpoint::HotPages => hot_pages(node),
        Endpoint::Decision => Ok(decision(&node.facts())),
        Endpoint::Page => Ok(page()),
        Endpoint::Backups => Ok(backups(node)),
        Endpoint::BackupConfig => {
            Ok(node.backup_config().map_or_else(no_backups, |it| ApiResponse::full(StatusCode::OK, "text/plain", it)))
        }
        Endpoint::UpgradeState => Ok(upgrade_state(node)),
        Endpoint::Backup
        | Endpoint::CancelBackup
        | Endpoint::Upgrade
        | Endpoint::CancelUpgrade
        | Endpoint::Submit
        | Endpoint::ContinueRun
        | Endpoint::CancelRun => orders::answer(node, request, terms).await,
        Endpoint::RunState => orders::state(node, &request.second_segment().unwrap_or_default()),
        Endpoint::Cluster => cluster(node).await,
        Endpoint::History => history(node).await,
        Endpoint::Config => config(node).await,
        Endpoint::Failsafe => Ok(failsafe(&node.facts())),
        Endpoint::PatchConfig => patch_config(node, request).await,
        Endpoint::PutConfig => put_config(node, &request.body).await,
        Endpoint::Reload => Ok(super::reload::answer(node, request).await),
        Endpoint::Restart => restart(node, request).await,
        Endpoint::CancelRestart => Ok(run_command(node, NodeCommand::CancelRestart, 200, 404).await),
        Endpoint::Reinitialize => reinitialize(node, &request.body).await,
        Endpoint::Leave => Ok(run_command(node, NodeCommand::Leave, 202, 412).await),
        Endpoint::Forget => forget(node, request).await,
        Endpoint::Join => join(node, &request.body, client).await,
        Endpoint::Handover(kind) => execute_handover(node, kind, request).await,
        Endpoint::CancelSwitchover => cancel_switchover(node).await,
        Endpoint::FailsafeRequest => accept_failsafe(node, &request.body).await,
        Endpoint::ReadDcs => gateway_routes::read(node, request).await,
        Endpoint::WriteConfig
        | Endpoint::WriteFailover
        | Endpoint::WriteRecord
        | Endpoint::RemoveHost
        | Endpoint::IssueLogin
        | Endpoint::RevokeLogin => gateway_routes::write(node, request, client).await,
        Endpoint::HasRole => Ok(ApiResponse::json(StatusCode::OK, &true)),
        Endpoint::Logins => gateway_routes::logins(node, client).await,
        Endpoint::Token => gateway_routes::token(node, request).await,
        Endpoint::RotationState => Ok(ApiResponse::json(StatusCode::OK, &node.rotation().report().await)),
        Endpoint::RotationStep => match node.rotation().take(request.body.parse()?).await {
            Ok(()) => Ok(ApiResponse::text(StatusCode::OK, "done")),
            Err(why) => Err(ApiResponse::text(StatusCode::CONFLICT, why)),
        },
        Endpoint::Sigterm => Ok(ApiResponse::text(StatusCode::ACCEPTED, "shutdown scheduled")),
        Endpoint::SiteState => Ok(ApiResponse::json(StatusCode::OK, &node.site_state())),
        Endpoint::SiteExchange => sites::exchange(node, request),
        Endpoint::SiteRotation => sites::rotation(node, request).await,
        Endpoint::Mpp => citus::event(node, request).await,
        Endpoint::Shards => citus::shards(node, request).await,
    }
}

async fn status_page(node: &dyn RestBackend) -> ApiResponse {
    with_status_snapshot(node, true, |snapshot| ApiResponse::json(StatusCode::OK, &snapshot.document())).await
}

async fn metrics_page(node: &dyn RestBackend) -> ApiResponse {
    let read_load = node.read_load().await;
    with_status_snapshot(node, true, |snapshot| {
        let fleet = read_load.map(|load| metrics::fleet(snapshot.facts, load));
        let forecast = node.failover_forecast().map(|forecast| metrics::forecast(snapshot.facts, &forecast));
        let backups = node.backups().map(|state| metrics::backups(snapshot.facts, &state));
        let conditions = node.conditions().map(|conditions| metrics::conditions(snapshot.facts, &conditions));
        let balancers = node.routing().balancers().into_values().filter(|keeps_asking| *keeps_asking).count();
        let page = metrics::render(snapshot)
            + &metrics::balancers(snapshot.facts, balancers)
            + &String::from_iter([forecast, backups, fleet, conditions].into_iter().flatten());
        ApiResponse::full(StatusCode::OK, metrics::CONTENT_TYPE, page)
    })
    .await
}

async fn watched_check(node: &dyn RestBackend, request: &ApiRequest, client: &Verified) -> ApiResponse {
    match route_check::traffic(&request.path) {
        Some(traffic) => route_check::answer(node, (client.requester.address.clone(), traffic), &request.query).await,
        None => watch::answer(node, &request.path, &request.query).await,
    }
}

async fn health_check(node: &dyn RestBackend, request: &ApiRequest) -> ApiResponse {
    with_status_snapshot(node, false, |snapshot| {
        let status = health::check(snapshot, &request.path, &request.query);
        if request.is_get { ApiResponse::json(status, &snapshot.document()) } else { ApiResponse::status_only(status) }
    })
    .await
}

async fn readiness(node: &dyn RestBackend, request: &ApiRequest) -> ApiResponse {
    let mut ready = with_status_snapshot(node, true, |snapshot| health::readiness(snapshot, &request.query)).await;
    if ready.is_ok() {
        ready = node.fleet_problem().await.map_or(Ok(()), Err);
    }
    ApiResponse::status_only(match ready {
        Ok(()) => StatusCode::OK,
        Err(why) => {
            tracing::debug!(why, "not ready");
            StatusCode::SERVICE_UNAVAILABLE
        }
    })
}

/// If the DCS is unreachable, Patroni closes the connection without a response. Clients treat both as a failure; this
/// response names the reason.
fn dcs_unreachable(error: &DcsError) -> ApiResponse {
    ApiResponse::text(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

async fn load(node: &dyn RestBackend) -> Result<Arc<ClusterView>, ApiResponse> {
    node.load().await.map_err(|error| dcs_unreachable(&error))
}

async fn cached_or_loaded(node: &dyn RestBackend) -> Result<Arc<ClusterView>, ApiResponse> {
    match node.snapshot() {
        Some(view) => Ok(view),
        None => load(node).await,
    }
}

async fn cluster(node: &dyn RestBackend) -> Result<ApiResponse, ApiResponse> {
    let view = load(node).await?;
    let facts = node.facts();
    Ok(ApiResponse::json(StatusCode::OK, &cluster_document(&view, &settings(&facts, Some(&view)), &facts.scope)))
}

async fn history(node: &dyn RestBackend) -> Result<ApiResponse, ApiResponse> {
    let view = cached_or_loaded(node).await?;
    let lines = view.history.as_ref().map(|history| &history.raw).filter(|raw| raw.is_array());
    Ok(ApiResponse::json(StatusCode::OK, lines.unwrap_or(&Value::Array(Vec::new()))))
}

async fn config(node: &dyn RestBackend) -> Result<ApiResponse, ApiResponse> {
    let view = cached_or_loaded(node).await?;
    match view.config_document() {
        Some(document) => Ok(ApiResponse::json(StatusCode::OK, document)),
        None => Err(ApiResponse::error_page(StatusCode::BAD_GATEWAY)),
    }
}

fn failsafe(facts: &NodeFacts) -> ApiResponse {
    match &facts.failsafe {
        Some(members) => ApiResponse::json(StatusCode::OK, members),
        None => ApiResponse::error_page(StatusCode::BAD_GATEWAY),
    }
}

/// Returns the journal, one decision per line.
fn journal(node: &dyn RestBackend) -> ApiResponse {
    let lines = node.journal().into_iter().map(|line| line + "\n").collect();
    ApiResponse::full(StatusCode::OK, "application/x-ndjson", lines)
}

/// Returns the recorded events, one per line after a first line with an `EventsHead`. `from=N` leaves out the first N
/// since the start of the agent.
fn events(node: &dyn RestBackend, query: &Query) -> ApiResponse {
    match query.get("from").map(|from| from.parse()).transpose() {
        Ok(from) => ApiResponse::full(StatusCode::OK, "application/x-ndjson", node.events(from)),
        Err(_) => ApiResponse::text(StatusCode::BAD_REQUEST, "from is no number"),
    }
}

/// Returns messages from PostgreSQL's log between `since` and `until`, in milliseconds since the epoch; by default
/// those of the last hour.
async fn postgres_log(node: &dyn RestBackend, request: &ApiRequest) -> Result<ApiResponse, ApiResponse> {
    let time = |name: &str, default: i64| match request.query.get(name).map(|text| text.parse()) {
        None => Ok(default),
        Some(Ok(time)) => Ok(time),
        Some(Err(_)) => Err(ApiResponse::text(StatusCode::BAD_REQUEST, format!("{name} is no number"))),
    };
    let (since, until) = (time("since", request.now_ms - 3_600_000)?, time("until", request.now_ms)?);
    match node.postgres_log(since, until).await {
        Ok(lines) => Ok(ApiResponse::full(StatusCode::OK, "application/x-ndjson", lines)),
        Err(why) => Err(ApiResponse::text(StatusCode::SERVICE_UNAVAILABLE, why)),
    }
}

/// Logs in to PostgreSQL as the configured `user`, and returns a [`LoginResult`](super::login::LoginResult).
async fn login(node: &dyn RestBackend, query: &Query) -> Result<ApiResponse, ApiResponse> {
    let Some(user) = query.get("user").and_then(|word| DatabaseUser::of(word)) else {
        return Err(ApiResponse::text(StatusCode::BAD_REQUEST, "user is none of superuser, replication, rewind"));
    };
    match node.check_login(user).await {
        Ok(result) => Ok(ApiResponse::json(StatusCode::OK, &result)),
        Err(why) => Err(ApiResponse::text(StatusCode::SERVICE_UNAVAILABLE, why)),
    }
}

/// Returns the [`ServerHealth`](super::server_health::ServerHealth) of the local server.
async fn server_health(node: &dyn RestBackend) -> Result<ApiResponse, ApiResponse> {
    match node.server_health().await {
        Ok(health) => Ok(ApiResponse::json(StatusCode::OK, &health)),
        Err(why) => Err(ApiResponse::text(StatusCode::SERVICE_UNAVAILABLE, why)),
    }
}

fn upgrade_state(node: &dyn RestBackend) -> ApiResponse {
    match node.upgrade() {
        Some(state) => ApiResponse::json(StatusCode::OK, &state),
        None => ApiResponse::text(StatusCode::NOT_FOUND, "no upgrade was requested since this agent started"),
    }
}

fn hot_pages(node: &dyn RestBackend) -> Result<ApiResponse, ApiResponse> {
    let missing = || ApiResponse::text(StatusCode::SERVICE_UNAVAILABLE, "this member has no list of hot pages");
    node.hot_pages().map(|pages| ApiResponse::json(StatusCode::OK, &*pages)).ok_or_else(missing)
}

/// Returns the last decision as the log shows it.
fn decision(facts: &NodeFacts) -> ApiResponse {
    let (rule, reason) = &facts.last_decision;
    ApiResponse::json(StatusCode::OK, &json!({"rule": rule, "reason": reason}))
}

/// The page that shows a cluster in a browser, for the REST API and for `pgherdctl web`.
pub const CLUSTER_PAGE: &str = include_str!("page.html");

/// Returns the page for browsers. It reads `/cluster`, `/history`, `/decision` and `/config`, so it needs no other
/// permissions than these, and it cannot change anything.
fn page() -> ApiResponse {
    let response = ApiResponse::full(StatusCode::OK, "text/html; charset=utf-8", CLUSTER_PAGE.to_owned());
    response.with_header("Content-Security-Policy", web_page::security_policy(CLUSTER_PAGE))
}

fn backups(node: &dyn RestBackend) -> ApiResponse {
    match node.backups() {
        Some(state) => ApiResponse::json(StatusCode::OK, &state),
        None => no_backups(),
    }
}

fn no_backups() -> ApiResponse {
    ApiResponse::text(StatusCode::NOT_FOUND, "no backups are configured on this member")
}

async fn patch_config(node: &dyn RestBackend, request: &ApiRequest) -> Result<ApiResponse, ApiResponse> {
    let mut patch = request.body.required()?;
    if let Some(end) = patch.get_mut(PAUSE_UNTIL).filter(|end| !end.is_null()) {
        // If the client's clock is wrong, maintenance mode could end before the operator's work begins. The agents read
        // fewer formats than this request accepts, so write the time in one that they know.
        *end =
            parse_schedule(end, "end of maintenance mode", RefusalCode::PauseEndPassed, request.now_ms)?.iso().into();
    }
    let view = load(node).await?;
    let Some((config, present)) = view.config.as_ref().and_then(|config| Some((config, config.document.as_ref()?)))
    else {
        return Err(ApiResponse::error_page(StatusCode::SERVICE_UNAVAILABLE));
    };
    let mut document = present.clone();
    if merge::patch(&mut document, &patch) {
        check_config(Some(present), &document)?;
        match node.write_config(&document, Some(config.version)).await {
            Ok(true) => {}
            Ok(false) | Err(_) => return Err(ApiResponse::error_page(StatusCode::CONFLICT)),
        }
    }
    node.wake();
    Ok(ApiResponse::json(StatusCode::OK, &document))
}

async fn put_config(node: &dyn RestBackend, body: &RequestBody) -> Result<ApiResponse, ApiResponse> {
    let document = body.required()?;
    let view = load(node).await?;
    let is_same = |present: &Map<String, Value>| merge::equal(&present.clone().into(), &document.clone().into());
    if !view.config_document().is_some_and(is_same) {
        check_config(view.config_document(), &document)?;
        // An unconditional write could bring an earlier term back.
        let expected = view.config.as_ref().filter(|_| document.contains_key(SITES)).map(|config| config.version);
        match node.write_config(&document, expected).await {
            Ok(true) => {}
            Ok(false) | Err(_) => return Err(ApiResponse::error_page(StatusCode::BAD_GATEWAY)),
        }
    }
    node.wake();
    Ok(ApiResponse::json(StatusCode::OK, &document))
}

/// Executes a command. The reply's text is the body; the status code is `done` or `refused`.
async fn run_command(node: &dyn RestBackend, command: NodeCommand, done: u16, refused: u16) -> ApiResponse {
    let status = |code| StatusCode::from_u16(code).unwrap_or(StatusCode::SERVICE_UNAVAILABLE);
    match node.command(command).await {
        CommandReply::Ok(text) => ApiResponse::text(status(done), text),
        CommandReply::Refused(why) => ApiResponse::refusal(status(refused), RequestRefusal::from_text(why)),
    }
}

async fn restart(node: &dyn RestBackend, request: &ApiRequest) -> Result<ApiResponse, ApiResponse> {
    let mut body = request.body.optional()?;
    let (is_agent, is_plain) = (body.remove("agent").is_some_and(|value| is_truthy(&value)), body.is_empty());
    if body.contains_key("schedule") {
        let view = load(node).await?;
        if settings(&node.facts(), Some(&view)).pause {
            let message = "Can't schedule restart in the paused state";
            return Err(ApiResponse::refusal(StatusCode::INTERNAL_SERVER_ERROR, RefusalCode::Paused.saying(message)));
        }
    }
    Ok(match parse_restart(&body, request.now_ms)? {
        _ if is_agent && !is_plain => {
            ApiResponse::text(StatusCode::BAD_REQUEST, "agent cannot be combined with other keys")
        }
        _ if is_agent => run_command(node, NodeCommand::RestartAgent, 202, 409).await,
        RestartOrder::Now(request) => run_command(node, NodeCommand::Restart(request), 200, 503).await,
        RestartOrder::Later(restart) => run_command(node, NodeCommand::ScheduleRestart(restart), 202, 409).await,
    })
}

async fn reinitialize(node: &dyn RestBackend, body: &RequestBody) -> Result<ApiResponse, ApiResponse> {
    let request = parse_reinitialize(&body.optional()?);
    Ok(run_command(node, NodeCommand::Reinitialize(request), 200, 503).await)
}

async fn forget(node: &dyn RestBackend, request: &ApiRequest) -> Result<ApiResponse, ApiResponse> {
    let Some(name) = request.second_segment().map(MemberName::from) else {
        return Err(ApiResponse::text(StatusCode::BAD_REQUEST, "the path names no member: DELETE /members/NAME"));
    };
    Ok(run_command(node, NodeCommand::Forget(name), 200, 412).await)
}

async fn join(node: &dyn RestBackend, body: &RequestBody, client: &Verified) -> Result<ApiResponse, ApiResponse> {
    Ok(match node.join(body.parse()?, &client.requester).await {
        Ok(answer) => ApiResponse::json(StatusCode::OK, &answer),
        Err(JoinRefusal { status, message }) => {
            ApiResponse::text(StatusCode::from_u16(status).unwrap_or(StatusCode::FORBIDDEN), message)
        }
    })
}

async fn execute_handover(
    node: &dyn RestBackend,
    kind: HandoverKind,
    request: &ApiRequest,
) -> Result<ApiResponse, ApiResponse> {
    let body = request.body.required()?;
    let view = load(node).await?;
    let dynamic = settings(&node.facts(), Some(&view));
    Ok(switchover::execute(node, kind, &body, &view, &dynamic, request.now_ms).await)
}

async fn cancel_switchover(node: &dyn RestBackend) -> Result<ApiResponse, ApiResponse> {
    let view = load(node).await?;
    Ok(switchover::cancel(node, &view).await)
}

async fn accept_failsafe(node: &dyn RestBackend, body: &RequestBody) -> Result<ApiResponse, ApiResponse> {
    let facts = node.facts();
    if !facts.dynamic.failsafe_mode {
        return Err(ApiResponse::error_page(StatusCode::BAD_GATEWAY));
    }
    let mut body = body.required()?;
    if let Some(Value::Object(slots)) = body.get_mut("slots") {
        // Patroni sends null for a slot that has no position, because it was never used or has lost its WAL.
        slots.retain(|_, position| !position.is_null());
    }
    let request: FailsafeRequest =
        serde_json::from_value(body.into()).map_err(|_| ApiResponse::error_page(StatusCode::BAD_REQUEST))?;
    let refused = |why: FailsafeRefusal| ApiResponse::text(StatusCode::INTERNAL_SERVER_ERROR, why.to_string());
    if facts.role == Role::Primary && facts.state == Some(PostgresState::Running) {
        return Err(refused(FailsafeRefusal::RunningAsLeader));
    }
    let accepted = ApiResponse::text(StatusCode::OK, "Accepted");
    match node.accept_failsafe(request).await {
        Ok(Some(lsn)) => Ok(accepted.with_header("lsn", lsn.0.to_string())),
        Ok(None) => Ok(accepted),
        Err(why) => Err(refused(why)),
    }
}
