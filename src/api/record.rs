//! The record of what clients have changed and were refused: a line in the log, an event, and an entry for `op list`.
//!
//! Each has the login that this member has verified, and the address of the connection. The headers prove nothing, so
//! their name is kept as a claim. `pgherdctl` records its command itself and names that entry, which then gets the
//! verified login and the request. [`Operations`] limits the length of the texts, and
//! programs that print them escape them.

use hyper::StatusCode;
use hyper::header::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use pgherd_cluster::access::{AccessRole, Requester};
use pgherd_cluster::guards::is_id;
use pgherd_cluster::operations::order::OrderTerms;
use pgherd_cluster::operations::refusal::RefusalCode;
use pgherd_cluster::operations::{EDIT_CONFIG, REFUSED};
use pgherd_cluster::tags::is_truthy;
use pgherd_cluster::{MemberName, Operation, OperationOutcome, OperationResult, Operations, printable};
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_io::random;

use super::client::OPERATION_HEADER;
use super::gateway::Verified;
use super::orders;
use super::permissions::{Endpoint, role_for_patch};
use super::refusals::RefusalLimit;
use super::request::ApiRequest;
use super::rest_backend::{OperationCommand, RestBackend, RunSelector};
use super::routes::answer;
use super::wire::{ApiResponse, ResponseShape};

/// The header that names who sends the request.
const ACTOR: &str = "pgherd-actor";

/// The header with the reason for the request.
const REASON: &str = "pgherd-reason";

/// Maximum length of a path and of a claimed name in a record, in characters.
const MAX_CHARS: usize = 80;

/// What a client says of its request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    /// Method and path.
    line: String,
    pub(super) actor: Option<String>,
    reason: Option<String>,
    operation: Option<String>,
}

impl Origin {
    pub(super) fn of(method: &str, path: &str, headers: &HeaderMap) -> Self {
        let text = |name: &str| {
            let value = headers.get(name).map(HeaderValue::as_bytes)?;
            Some(String::from_utf8_lossy(value).trim().to_owned()).filter(|text| !text.is_empty())
        };
        let line = format!("{method} {path:.MAX_CHARS$}");
        Self { line, actor: text(ACTOR), reason: text(REASON), operation: text(OPERATION_HEADER) }
    }

    fn describe(&self, requester: &Requester) -> String {
        let claimed = self.actor.as_ref().map(|name| format!("{name:.MAX_CHARS$}"));
        let who = Requester::describe(Some(requester), claimed.as_deref()).unwrap_or_default();
        printable::line(&format!("{} by {who}", self.line)).into_owned()
    }

    fn entry(&self, command: String, requester: &Requester, at_ms: i64) -> Operation {
        Operation {
            id: random::short_id(),
            at_ms,
            command,
            actor: Some(self.actor.clone().unwrap_or_else(|| requester.name().to_owned())),
            requester: Some(requester.clone()),
            reason: self.reason.clone(),
            ..Operation::default()
        }
    }
}

/// The limits for clients without and with a login. The former cannot keep the latter out of the record.
#[derive(Debug, Default)]
pub(super) struct Refusals([Mutex<RefusalLimit>; 2]);

impl Refusals {
    /// Records a response if it refuses its client.
    pub(super) async fn note(&self, node: &dyn RestBackend, origin: &Origin, client: &Requester, answer: &ApiResponse) {
        if ![StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&answer.status) {
            return;
        }
        let mut why = text_of(answer).unwrap_or_default();
        let line = format!("{REFUSED}{}", origin.describe(client));
        let limit = &self.0[usize::from(client.login.is_some())];
        let Some(left_out) = limit.lock().admit(&format!("{line}: {why}"), Instant::now()) else { return };
        why.extend((left_out > 0).then(|| format!(" ({left_out} earlier refusals were only counted)")));
        node.audit(&format!("{line}: {}", printable::line(&why)), true);
        let at_ms = SystemClock.now_ms();
        let outcome = Some(OperationOutcome { at_ms, result: OperationResult::Failed, message: Some(why) });
        let entry = Operation { outcome, ..origin.entry(format!("{REFUSED}{}", origin.line), client, at_ms) };
        node.record(&|operations| operations.put(entry.clone())).await;
    }
}

/// Answers a request that the client's role allows, and records it before and after.
pub(super) async fn answer_and_record(
    node: &dyn RestBackend,
    request: &ApiRequest,
    client: &Verified,
    mut origin: Origin,
) -> ApiResponse {
    let order = orders::command(request).and_then(Result::ok);
    if let Some(OperationCommand::Submit(_, terms)) = &order {
        origin.actor = terms.actor.clone().or(origin.actor);
        origin.reason = terms.reason.clone().or(origin.reason);
        origin.operation = terms.id.clone().or(origin.operation);
    }
    let mut entry = origin.entry(String::new(), &client.requester, request.now_ms);
    let mut terms = OrderTerms {
        actor: entry.actor.clone(),
        requester: entry.requester.clone(),
        reason: entry.reason.clone(),
        ..OrderTerms::default()
    };
    if !describe(node, request, order.as_ref(), &mut entry) {
        return answer(node, request, client, terms).await;
    }
    node.audit(&origin.describe(&client.requester), false);
    // The record must exist before the command: a new leader adds its change to the request that caused it.
    let is_order = matches!(order, Some(OperationCommand::Submit(..)));
    let added = Mutex::new(None);
    let add = |operations: &mut Operations| *added.lock() = begin(operations, &entry, &origin, client, is_order);
    let added = if node.record(&add).await { added.into_inner() } else { None };
    terms.id = added.as_ref().map(|entry| entry.id.clone());
    let began = Instant::now();
    let response = answer(node, request, client, terms).await;
    let Some(mut entry) = added else { return response };
    // It is only accepted; its runner adds the outcome.
    let run = node.run(&RunSelector::Id(entry.id.clone())).and_then(|state| state.run.order());
    if run.is_some_and(|order| !order.is_local()) && response.status.is_success() {
        return response;
    }
    let took_ms = i64::try_from(began.elapsed().as_millis()).unwrap_or(0);
    entry.outcome = outcome(&response, request.now_ms.saturating_add(took_ms), entry.scheduled_at.is_some());
    if entry.outcome.is_some() {
        node.record(&|operations| operations.put(entry.clone())).await;
    }
    response
}

/// Adds a request to the operation that its client names, or else as an entry of its own, which is returned.
fn begin(
    operations: &mut Operations,
    entry: &Operation,
    origin: &Origin,
    client: &Verified,
    is_order: bool,
) -> Option<Operation> {
    let named = origin.operation.as_ref();
    if named.is_some_and(|id| operations.attest(id, &origin.line, &client.requester, client.role)) {
        return None;
    }
    // A run has the ID of its entry.
    let id = named.filter(|id| is_order && is_id(id) && operations.get(id).is_none());
    let entry = Operation { id: id.unwrap_or(&entry.id).clone(), requests: vec![origin.line.clone()], ..entry.clone() };
    operations.put(entry.clone());
    Some(entry)
}

/// Fills in what a request does. `false`: it changes nothing, or the agent records it.
fn describe(
    node: &dyn RestBackend,
    request: &ApiRequest,
    order: Option<&OperationCommand>,
    entry: &mut Operation,
) -> bool {
    let body = request.body.optional().unwrap_or_default();
    let command = match (order, request.endpoint()) {
        (Some(order), _) => name_of(order).map(|name| (name, Target::Cluster)),
        (None, Endpoint::PatchConfig) if !body.is_empty() && role_for_patch(&body) == AccessRole::Operate => {
            Some((if body.get("pause").is_none_or(is_truthy) { "pause" } else { "resume" }, Target::Cluster))
        }
        (None, endpoint) => command(endpoint),
    };
    let Some((command, target)) = command else { return false };
    let text = |key: &str| body.get(key).and_then(Value::as_str).filter(|text| !text.is_empty());
    let (member, schedule) = match target {
        Target::Cluster => (None, None),
        Target::ThisMember => (Some(node.facts().name), text("schedule")),
        Target::Named => (request.second_segment().map(MemberName::from), None),
        Target::Candidate => (text("candidate").or_else(|| text("member")).map(MemberName::from), text("scheduled_at")),
    };
    command.clone_into(&mut entry.command);
    entry.leader = node.snapshot().and_then(|view| view.leader_name().cloned());
    (entry.members, entry.scheduled_at) = (member.into_iter().collect(), schedule.map(str::to_owned));
    true
}

/// The command of `pgherdctl` for a request about a long operation. `None`: it only asks.
fn name_of(command: &OperationCommand) -> Option<&'static str> {
    match command {
        OperationCommand::Submit(order, _) => (!order.is_local()).then(|| order.facts().command),
        OperationCommand::Continue(_) => Some("continue"),
        OperationCommand::Cancel(_) => Some("op cancel"),
        OperationCommand::RestorePoint(_) => Some("restore-point"),
        OperationCommand::DeleteOldData => Some("upgrade --finish"),
        OperationCommand::Plan(_)
        | OperationCommand::PlanClone(_)
        | OperationCommand::PlanGroupsClone(_)
        | OperationCommand::FindOldData => None,
    }
}

/// What a command changes.
enum Target {
    Cluster,
    ThisMember,
    /// The member, host or login in the path.
    Named,
    /// The new leader, if the request names one.
    Candidate,
}

/// The command of `pgherdctl` that sends such a request, and what it changes. `None`: it changes nothing.
fn command(endpoint: Endpoint) -> Option<(&'static str, Target)> {
    match endpoint {
        Endpoint::PatchConfig | Endpoint::PutConfig | Endpoint::WriteConfig => Some((EDIT_CONFIG, Target::Cluster)),
        Endpoint::CancelSwitchover => Some(("flush", Target::Cluster)),
        Endpoint::WriteFailover => Some(("write failover", Target::Cluster)),
        Endpoint::CancelRestart => Some(("flush", Target::ThisMember)),
        Endpoint::Reload => Some(("reload", Target::ThisMember)),
        Endpoint::Restart => Some(("restart", Target::ThisMember)),
        Endpoint::Reinitialize => Some(("reinit", Target::ThisMember)),
        Endpoint::Leave => Some(("leave", Target::ThisMember)),
        Endpoint::Forget | Endpoint::RemoveHost => Some(("forget", Target::Named)),
        Endpoint::Handover(kind) => Some((kind.word(), Target::Candidate)),
        Endpoint::IssueLogin => Some(("login create", Target::Named)),
        Endpoint::RevokeLogin => Some(("login revoke", Target::Named)),
        Endpoint::Token => Some(("invite", Target::Cluster)),
        Endpoint::RotationStep => Some(("step of rotate authority", Target::ThisMember)),
        // Their bodies were not understood.
        Endpoint::Backup
        | Endpoint::CancelBackup
        | Endpoint::Upgrade
        | Endpoint::CancelUpgrade
        | Endpoint::Submit
        | Endpoint::ContinueRun
        | Endpoint::CancelRun
        // The agent records these.
        | Endpoint::Join
        | Endpoint::WriteRecord
        // A leader without the DCS sends this in every cycle.
        | Endpoint::FailsafeRequest
        | Endpoint::Sigterm
        | Endpoint::Mpp
        | Endpoint::Shards
        | Endpoint::SiteState
        | Endpoint::SiteRotation
        | Endpoint::SiteExchange
        | Endpoint::RunState
        | Endpoint::Health
        | Endpoint::Watch
        | Endpoint::Liveness
        | Endpoint::Readiness
        | Endpoint::Status
        | Endpoint::Cluster
        | Endpoint::History
        | Endpoint::Config
        | Endpoint::Failsafe
        | Endpoint::Metrics
        | Endpoint::Journal
        | Endpoint::Events
        | Endpoint::PostgresLog
        | Endpoint::Login
        | Endpoint::ServerHealth
        | Endpoint::HotPages
        | Endpoint::Decision
        | Endpoint::Page
        | Endpoint::Backups
        | Endpoint::BackupConfig
        | Endpoint::UpgradeState
        | Endpoint::ReadDcs
        | Endpoint::HasRole
        | Endpoint::Logins
        | Endpoint::RotationState => None,
    }
}

fn text_of(response: &ApiResponse) -> Option<String> {
    match &response.shape {
        ResponseShape::Full { body, .. } => Some(body.clone()),
        ResponseShape::ErrorPage { reason } => Some(reason.clone()),
        ResponseShape::StatusOnly | ResponseShape::StatusLine { .. } => None,
    }
}

/// The outcome that a response shows. `None`: it is open, because the command is scheduled or its result is not known.
fn outcome(response: &ApiResponse, at_ms: i64, is_scheduled: bool) -> Option<OperationOutcome> {
    if response.status.is_success() {
        return (!is_scheduled).then_some(OperationOutcome { at_ms, result: OperationResult::Done, message: None });
    }
    let text = text_of(response);
    let is_unknown = response.code() == Some(RefusalCode::OutcomeUnknown);
    (!is_unknown).then_some(OperationOutcome { at_ms, result: OperationResult::Failed, message: text })
}
