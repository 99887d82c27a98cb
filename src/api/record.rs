//! Records requests that change something as operations, if the client names itself or a reason in a header.
//!
//! `pgherdctl` records its commands itself and sends neither header, nor do Patroni's tools. Only requests that have
//! passed the access checks get here. The headers prove nothing: a client that may change the cluster can claim any
//! name. [`Operations`](crate::cluster::Operations) limits the length of the texts, and programs that print them escape
//! them.

use std::net::IpAddr;

use hyper::header::{HeaderMap, HeaderValue};
use serde_json::{Map, Value};
use tokio::time::Instant;

use crate::cluster::operations::EDIT_CONFIG;
use crate::cluster::operations::order::OrderTerms;
use crate::cluster::{MemberName, Operation, OperationOutcome, OperationResult};
use crate::io::random;

use super::rest_backend::RestBackend;
use super::routes::{ApiRequest, Endpoint, answer, named_member};
use super::wire::{ApiResponse, ResponseShape};

/// The header that names who sends the request.
const ACTOR: &str = "pgherd-actor";

/// The header with the reason for the request.
const REASON: &str = "pgherd-reason";

/// Who sends a request, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    actor: String,
    reason: Option<String>,
    /// The request has one of the headers.
    is_given: bool,
}

impl Origin {
    /// Reads the two headers. Without a name, the client's address stands for it.
    pub(super) fn of(headers: &HeaderMap, client: IpAddr) -> Self {
        let text = |name: &str| {
            let value = headers.get(name).map(HeaderValue::as_bytes)?;
            Some(String::from_utf8_lossy(value).trim().to_owned()).filter(|text| !text.is_empty())
        };
        let (actor, reason) = (text(ACTOR), text(REASON));
        let is_given = actor.is_some() || reason.is_some();
        Self { actor: actor.unwrap_or_else(|| client.to_canonical().to_string()), reason, is_given }
    }
}

/// Answers a request, and records it before and after. A long operation always has the record of its run.
pub(super) async fn answer_and_record(node: &dyn RestBackend, request: &ApiRequest, origin: Origin) -> ApiResponse {
    let terms =
        OrderTerms { actor: Some(origin.actor.clone()), reason: origin.reason.clone(), ..OrderTerms::default() };
    let Some(mut operation) = origin.is_given.then(|| operation(node, request, origin)).flatten() else {
        return answer(node, request, terms).await;
    };
    // The record must exist before the command: a new leader adds its change to the request that caused it.
    node.record_operation(&operation).await;
    let began = Instant::now();
    let response = answer(node, request, OrderTerms { id: Some(operation.id.clone()), ..terms }).await;
    // It is only accepted; its runner adds the outcome.
    if node.run(&operation.id).is_some_and(|state| state.run.order().is_some_and(|order| !order.is_local())) {
        return response;
    }
    let took_ms = i64::try_from(began.elapsed().as_millis()).unwrap_or(0);
    operation.outcome = outcome(&response, request.now_ms.saturating_add(took_ms), operation.scheduled_at.is_some());
    if operation.outcome.is_some() {
        node.record_operation(&operation).await;
    }
    response
}

/// The operation that a request starts; `None`: it is not a command of an operator.
fn operation(node: &dyn RestBackend, request: &ApiRequest, origin: Origin) -> Option<Operation> {
    let (command, target) = command(request.endpoint)?;
    let body: Map<String, Value> =
        request.body.0.as_ref().and_then(|body| serde_json::from_slice(body).ok()).unwrap_or_default();
    let text = |key: &str| body.get(key).and_then(Value::as_str).filter(|text| !text.is_empty());
    let (member, schedule) = match target {
        Target::Cluster => (None, None),
        Target::ThisMember => (Some(node.facts().name), text("schedule")),
        Target::NamedMember => (named_member(&request.path), None),
        Target::Candidate => (text("candidate").or_else(|| text("member")).map(MemberName::from), text("scheduled_at")),
    };
    Some(Operation {
        id: random::short_id(),
        at_ms: request.now_ms,
        command: command.to_owned(),
        actor: Some(origin.actor),
        reason: origin.reason,
        leader: node.snapshot().and_then(|view| view.leader_name().cloned()),
        members: member.into_iter().collect(),
        scheduled_at: schedule.map(str::to_owned),
        ..Operation::default()
    })
}

/// What a command changes.
enum Target {
    Cluster,
    ThisMember,
    /// The member in the path.
    NamedMember,
    /// The new leader, if the request names one.
    Candidate,
}

/// The command of `pgherdctl` that sends such a request, and what it changes. `None`: operators do not send it.
fn command(endpoint: Endpoint) -> Option<(&'static str, Target)> {
    match endpoint {
        Endpoint::PatchConfig | Endpoint::PutConfig => Some((EDIT_CONFIG, Target::Cluster)),
        Endpoint::Backup | Endpoint::CancelBackup => Some(("backup", Target::Cluster)),
        Endpoint::Upgrade | Endpoint::CancelUpgrade => Some(("upgrade", Target::Cluster)),
        Endpoint::CancelSwitchover => Some(("flush", Target::Cluster)),
        Endpoint::CancelRestart => Some(("flush", Target::ThisMember)),
        Endpoint::Reload => Some(("reload", Target::ThisMember)),
        Endpoint::Restart => Some(("restart", Target::ThisMember)),
        Endpoint::Reinitialize => Some(("reinit", Target::ThisMember)),
        Endpoint::Leave => Some(("leave", Target::ThisMember)),
        Endpoint::Forget => Some(("forget", Target::NamedMember)),
        Endpoint::Handover(kind) => Some((kind.word(), Target::Candidate)),
        // The agent records runs, and a host that joins.
        Endpoint::Submit
        | Endpoint::RunState
        | Endpoint::ContinueRun
        | Endpoint::CancelRun
        | Endpoint::Join
        | Endpoint::FailsafeRequest
        | Endpoint::Sigterm
        | Endpoint::Mpp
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
        | Endpoint::Decision
        | Endpoint::Page
        | Endpoint::Backups
        | Endpoint::BackupConfig
        | Endpoint::UpgradeState => None,
    }
}

/// The outcome that a response shows. `None`: it is open, because the command is scheduled or its result is not known.
fn outcome(response: &ApiResponse, at_ms: i64, is_scheduled: bool) -> Option<OperationOutcome> {
    let text = match &response.shape {
        ResponseShape::Full { body, .. } => Some(body.clone()),
        ResponseShape::ErrorPage { reason } => Some(reason.clone()),
        ResponseShape::StatusOnly | ResponseShape::StatusLine { .. } => None,
    };
    if response.status.is_success() {
        return (!is_scheduled).then_some(OperationOutcome { at_ms, result: OperationResult::Done, message: None });
    }
    let is_unknown = text.as_ref().is_some_and(|text| text.to_lowercase().contains("status unknown"));
    (!is_unknown).then_some(OperationOutcome { at_ms, result: OperationResult::Failed, message: text })
}
