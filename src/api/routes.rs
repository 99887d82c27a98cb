//! The endpoints of the REST API: routing and handlers.

use std::sync::Arc;
use std::time::Duration;

use hyper::body::Bytes;
use hyper::{Method, StatusCode};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::cluster::operations::order::OrderTerms;
use crate::cluster::tags::is_truthy;
use crate::cluster::{ClusterView, MemberName, PostgresState, Role};
use crate::config::{Dynamic, PAUSE_UNTIL, merge};
use crate::dcs::DcsError;
use crate::io::web_page;

use super::health::{self, Query};
use super::invitation::JoinRefusal;
use super::login::DatabaseUser;
use super::metrics;
use super::orders;
use super::requests::{HandoverKind, RestartOrder, parse_body, parse_reinitialize, parse_restart, parse_schedule};
use super::rest_backend::{
    CommandReply, FailsafeRefusal, FailsafeRequest, NodeCommand, NodeFacts, RestBackend, RunSelector,
};
use super::snapshot::{settings, with_status_snapshot};
use super::status::cluster_document;
use super::switchover;
use super::watch;
use super::wire::ApiResponse;

/// Time limit for a restart. It is complete when PostgreSQL accepts connections again, and the shutdown checkpoint
/// alone may take long.
const RESTART_DEADLINE: Duration = Duration::from_secs(3600);

/// Time limit for creating a restore point, which includes archiving its WAL.
const ARCHIVE_DEADLINE: Duration = Duration::from_secs(150);

/// All endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Endpoint {
    Health,
    Watch,
    Liveness,
    Readiness,
    Status,
    Cluster,
    History,
    Config,
    Failsafe,
    Metrics,
    Journal,
    Events,
    PostgresLog,
    Login,
    ServerHealth,
    Decision,
    Page,
    Backups,
    BackupConfig,
    Backup,
    CancelBackup,
    UpgradeState,
    Upgrade,
    CancelUpgrade,
    Submit,
    RunState,
    ContinueRun,
    CancelRun,
    PatchConfig,
    PutConfig,
    Reload,
    Restart,
    CancelRestart,
    Reinitialize,
    Leave,
    Forget,
    Join,
    Handover(HandoverKind),
    CancelSwitchover,
    FailsafeRequest,
    Sigterm,
    Mpp,
}

/// Finds the endpoint by method and first path segment. Unknown paths are health checks if the method allows it, as
/// with Patroni. `None`: the method is not supported for this path.
pub(super) fn route(method: &Method, path: &str) -> Option<Endpoint> {
    let segment = path.trim_start_matches('/').split('/').next().unwrap_or_default();
    Some(match (method.as_str(), segment) {
        ("GET", "patroni") => Endpoint::Status,
        ("GET", "cluster") => Endpoint::Cluster,
        ("GET", "history") => Endpoint::History,
        ("GET", "config") => Endpoint::Config,
        ("GET", "failsafe") => Endpoint::Failsafe,
        ("GET", "metrics") => Endpoint::Metrics,
        ("GET", "journal") => Endpoint::Journal,
        ("GET", "events") => Endpoint::Events,
        ("GET", "postgres_log") => Endpoint::PostgresLog,
        ("GET", "login") => Endpoint::Login,
        ("GET", "server_health") => Endpoint::ServerHealth,
        ("GET", "decision") => Endpoint::Decision,
        ("GET", "ui") => Endpoint::Page,
        ("GET", "backup") => Endpoint::Backups,
        ("GET", "backup_config") => Endpoint::BackupConfig,
        ("POST", "backup") => Endpoint::Backup,
        ("DELETE", "backup") => Endpoint::CancelBackup,
        ("GET", "upgrade") => Endpoint::UpgradeState,
        ("POST", "upgrade") => Endpoint::Upgrade,
        ("DELETE", "upgrade") => Endpoint::CancelUpgrade,
        ("POST", "operations") if second_segment(path).is_some() => Endpoint::ContinueRun,
        ("POST", "operations") => Endpoint::Submit,
        ("GET", "operations") => Endpoint::RunState,
        ("DELETE", "operations") => Endpoint::CancelRun,
        ("GET", "liveness") => Endpoint::Liveness,
        ("GET", "readiness") => Endpoint::Readiness,
        ("GET" | "HEAD" | "OPTIONS", "watch") => Endpoint::Watch,
        ("GET" | "HEAD" | "OPTIONS", _) => Endpoint::Health,
        ("PATCH", "config") => Endpoint::PatchConfig,
        ("PUT", "config") => Endpoint::PutConfig,
        ("POST", "reload") => Endpoint::Reload,
        ("POST", "restart") => Endpoint::Restart,
        ("DELETE", "restart") => Endpoint::CancelRestart,
        ("POST", "reinitialize") => Endpoint::Reinitialize,
        ("POST", "leave") => Endpoint::Leave,
        ("DELETE", "members") => Endpoint::Forget,
        ("POST", "join") => Endpoint::Join,
        ("POST", "switchover") => Endpoint::Handover(HandoverKind::Switchover),
        ("POST", "failover") => Endpoint::Handover(HandoverKind::Failover),
        ("DELETE", "switchover") => Endpoint::CancelSwitchover,
        ("POST", "failsafe") => Endpoint::FailsafeRequest,
        ("POST", "sigterm") => Endpoint::Sigterm,
        ("POST", "citus" | "mpp") => Endpoint::Mpp,
        _ => return None,
    })
}

impl Endpoint {
    /// Whether the access checks apply: to all requests that change something, to journal, events, log and
    /// configuration, which reveal much more than a status, and to requests that take connections of the server. Not to
    /// a host that joins: it has an invitation instead of the login.
    pub(super) fn is_guarded(self) -> bool {
        let takes_connection = matches!(self, Self::Login | Self::ServerHealth);
        let reveals_more = matches!(
            self,
            Self::Journal | Self::Events | Self::PostgresLog | Self::BackupConfig | Self::UpgradeState | Self::RunState
        );
        (self.changes_something() && self != Self::Join) || takes_connection || reveals_more
    }

    /// Whether the request may change something.
    pub(super) fn changes_something(self) -> bool {
        !matches!(
            self,
            Self::Health
                | Self::Watch
                | Self::Liveness
                | Self::Readiness
                | Self::Status
                | Self::Cluster
                | Self::History
                | Self::Config
                | Self::Failsafe
                | Self::Metrics
                | Self::Journal
                | Self::Events
                | Self::PostgresLog
                | Self::Login
                | Self::ServerHealth
                | Self::Decision
                | Self::Page
                | Self::Backups
                | Self::BackupConfig
                | Self::UpgradeState
                | Self::RunState
        )
    }

    /// Whether the body is a document of the dynamic configuration.
    pub(super) fn takes_document(self) -> bool {
        matches!(self, Self::PatchConfig | Self::PutConfig)
    }

    /// Whether the body has no effect.
    pub(super) fn ignores_body(self) -> bool {
        matches!(
            self,
            Self::Reload
                | Self::CancelRestart
                | Self::CancelSwitchover
                | Self::CancelBackup
                | Self::CancelUpgrade
                | Self::ContinueRun
                | Self::CancelRun
                | Self::Sigterm
                | Self::Leave
                | Self::Forget
        )
    }

    /// Whether the body is optional. A chunked body is not read, so it must be refused instead of being treated as
    /// missing.
    pub(super) fn has_optional_body(self) -> bool {
        matches!(self, Self::Restart | Self::Reinitialize | Self::Backup | Self::Submit)
    }

    /// Returns the time after which the server answers even without a result.
    pub(super) fn deadline(self, dynamic: &Dynamic) -> Duration {
        let spare = 2 * dynamic.retry_timeout + Duration::from_secs(10);
        match self {
            Self::Restart => RESTART_DEADLINE,
            // The size of the data is measured first.
            Self::Backup | Self::Upgrade | Self::Submit => spare.max(ARCHIVE_DEADLINE),
            Self::Handover(_) => 2 * dynamic.loop_wait.max(Duration::from_secs(10)) + 2 * spare,
            // The loop answers these, and a task that is being cancelled may delay it.
            Self::Reinitialize | Self::CancelRestart | Self::Leave | Self::Forget => 2 * dynamic.loop_wait + 2 * spare,
            _ => spare,
        }
    }
}

/// The body of a request; `None`: the client sent none.
#[derive(Clone, Debug, Default)]
pub(super) struct RequestBody(pub(super) Option<Bytes>);

impl RequestBody {
    fn required(&self) -> Result<Map<String, Value>, ApiResponse> {
        let bytes = self.0.as_ref().ok_or_else(|| ApiResponse::error_page(StatusCode::LENGTH_REQUIRED))?;
        let body = parse_body(bytes)?;
        if body.is_empty() { Err(ApiResponse::error_page(StatusCode::BAD_REQUEST)) } else { Ok(body) }
    }

    fn optional(&self) -> Result<Map<String, Value>, ApiResponse> {
        match &self.0 {
            Some(bytes) if !bytes.is_empty() => parse_body(bytes),
            _ => Ok(Map::new()),
        }
    }
}

/// A parsed request.
#[derive(Clone, Debug)]
pub(super) struct ApiRequest {
    pub(super) endpoint: Endpoint,
    pub(super) is_get: bool,
    pub(super) path: String,
    pub(super) query: Query,
    pub(super) body: RequestBody,
    /// The current time, in milliseconds since the epoch.
    pub(super) now_ms: i64,
}

/// Answers a request that has passed the access checks. `terms`: those of an order in it.
pub(super) async fn answer(node: &dyn RestBackend, request: &ApiRequest, terms: OrderTerms) -> ApiResponse {
    try_answer(node, request, terms).await.unwrap_or_else(|answer| answer)
}

async fn try_answer(
    node: &dyn RestBackend,
    request: &ApiRequest,
    terms: OrderTerms,
) -> Result<ApiResponse, ApiResponse> {
    let id = || second_segment(&request.path).unwrap_or_default();
    match request.endpoint {
        Endpoint::Health => Ok(health_check(node, request).await),
        Endpoint::Watch => Ok(watch::answer(node, &request.path, &request.query).await),
        Endpoint::Liveness => Ok(ApiResponse::status_only(health::liveness(&node.facts(), Instant::now()))),
        Endpoint::Readiness => Ok(readiness(node, request).await),
        Endpoint::Status => {
            Ok(with_status_snapshot(node, true, |snapshot| ApiResponse::json(StatusCode::OK, &snapshot.document()))
                .await)
        }
        Endpoint::Metrics => Ok(with_status_snapshot(node, true, |snapshot| {
            let forecast = node.failover_forecast().map(|forecast| metrics::forecast(snapshot.facts, &forecast));
            let backups = node.backups().map(|state| metrics::backups(snapshot.facts, &state));
            let page = metrics::render(snapshot) + &forecast.unwrap_or_default() + &backups.unwrap_or_default();
            ApiResponse::full(StatusCode::OK, metrics::CONTENT_TYPE, page)
        })
        .await),
        Endpoint::Journal => Ok(journal(node)),
        Endpoint::Events => Ok(events(node, &request.query)),
        Endpoint::PostgresLog => postgres_log(node, request).await,
        Endpoint::Login => login(node, &request.query).await,
        Endpoint::ServerHealth => server_health(node).await,
        Endpoint::Decision => Ok(decision(&node.facts())),
        Endpoint::Page => Ok(page()),
        Endpoint::Backups => Ok(backups(node)),
        Endpoint::BackupConfig => Ok(match node.backup_config() {
            Some(text) => ApiResponse::full(StatusCode::OK, "text/plain", text),
            None => no_backups(),
        }),
        Endpoint::Backup => orders::backup(node, request.body.optional()?, terms).await,
        Endpoint::UpgradeState => Ok(match node.upgrade() {
            Some(state) => ApiResponse::json(StatusCode::OK, &state),
            None => ApiResponse::text(StatusCode::NOT_FOUND, "no upgrade was requested since this agent started"),
        }),
        Endpoint::Upgrade => orders::upgrade(node, request.body.required()?, terms).await,
        Endpoint::CancelUpgrade => orders::cancel(node, RunSelector::Upgrade).await,
        Endpoint::CancelBackup => orders::cancel(node, RunSelector::Backups).await,
        Endpoint::Submit => orders::submit(node, request.body.optional()?, terms).await,
        Endpoint::RunState => orders::state(node, &id()),
        Endpoint::ContinueRun => orders::go(node, id()).await,
        Endpoint::CancelRun => orders::cancel(node, RunSelector::Id(id())).await,
        Endpoint::Cluster => cluster(node).await,
        Endpoint::History => history(node).await,
        Endpoint::Config => config(node).await,
        Endpoint::Failsafe => Ok(failsafe(&node.facts())),
        Endpoint::PatchConfig => patch_config(node, request).await,
        Endpoint::PutConfig => put_config(node, &request.body).await,
        Endpoint::Reload => Ok(reload(node)),
        Endpoint::Restart => restart(node, request).await,
        Endpoint::CancelRestart => Ok(run_command(node, NodeCommand::CancelRestart, 200, 404).await),
        Endpoint::Reinitialize => reinitialize(node, &request.body).await,
        Endpoint::Leave => Ok(run_command(node, NodeCommand::Leave, 202, 412).await),
        Endpoint::Forget => forget(node, &request.path).await,
        Endpoint::Join => join(node, &request.body).await,
        Endpoint::Handover(kind) => execute_handover(node, kind, request).await,
        Endpoint::CancelSwitchover => cancel_switchover(node).await,
        Endpoint::FailsafeRequest => accept_failsafe(node, &request.body).await,
        Endpoint::Sigterm => Ok(ApiResponse::text(StatusCode::ACCEPTED, "shutdown scheduled")),
        Endpoint::Mpp => request.body.required().map(|_| ApiResponse::text(StatusCode::OK, "OK")),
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
    let ready = with_status_snapshot(node, true, |snapshot| health::readiness(snapshot, &request.query)).await;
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
        *end = parse_schedule(end, "end of maintenance mode", request.now_ms)?.iso().into();
    }
    let view = load(node).await?;
    let Some((config, present)) = view.config.as_ref().and_then(|config| Some((config, config.document.as_ref()?)))
    else {
        return Err(ApiResponse::error_page(StatusCode::SERVICE_UNAVAILABLE));
    };
    let mut document = present.clone();
    if merge::patch(&mut document, &patch) {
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
        match node.write_config(&document, None).await {
            Ok(true) => {}
            Ok(false) | Err(_) => return Err(ApiResponse::error_page(StatusCode::BAD_GATEWAY)),
        }
    }
    node.wake();
    Ok(ApiResponse::json(StatusCode::OK, &document))
}

fn reload(node: &dyn RestBackend) -> ApiResponse {
    node.reload();
    ApiResponse::text(StatusCode::ACCEPTED, "reload scheduled")
}

/// Executes a command. The reply's text is the body; the status code is `done` or `refused`.
async fn run_command(node: &dyn RestBackend, command: NodeCommand, done: u16, refused: u16) -> ApiResponse {
    let (code, text) = match node.command(command).await {
        CommandReply::Ok(text) => (done, text),
        CommandReply::Refused(text) => (refused, text),
    };
    ApiResponse::text(StatusCode::from_u16(code).unwrap_or(StatusCode::SERVICE_UNAVAILABLE), text)
}

async fn restart(node: &dyn RestBackend, request: &ApiRequest) -> Result<ApiResponse, ApiResponse> {
    let mut body = request.body.optional()?;
    let (is_agent, is_plain) = (body.remove("agent").is_some_and(|value| is_truthy(&value)), body.is_empty());
    if body.contains_key("schedule") {
        let view = load(node).await?;
        if settings(&node.facts(), Some(&view)).pause {
            let message = "Can't schedule restart in the paused state";
            return Err(ApiResponse::text(StatusCode::INTERNAL_SERVER_ERROR, message));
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

/// The member that a path such as `/members/node1` names.
pub(super) fn named_member(path: &str) -> Option<MemberName> {
    second_segment(path).map(MemberName::from)
}

/// `None` if the path has fewer or more segments than two.
fn second_segment(path: &str) -> Option<String> {
    // In a path, unlike in a query, `+` is no blank.
    let name = health::percent_decode(&path.trim_start_matches('/').split_once('/')?.1.replace('+', "%2B"));
    (!name.is_empty() && !name.contains('/')).then_some(name)
}

async fn forget(node: &dyn RestBackend, path: &str) -> Result<ApiResponse, ApiResponse> {
    let Some(name) = named_member(path) else {
        return Err(ApiResponse::text(StatusCode::BAD_REQUEST, "the path names no member: DELETE /members/NAME"));
    };
    Ok(run_command(node, NodeCommand::Forget(name), 200, 412).await)
}

async fn join(node: &dyn RestBackend, body: &RequestBody) -> Result<ApiResponse, ApiResponse> {
    let body = Value::Object(body.required()?);
    let request = serde_json::from_value(body);
    let request = request.map_err(|error| ApiResponse::text(StatusCode::BAD_REQUEST, error.to_string()))?;
    Ok(match node.join(request).await {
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
