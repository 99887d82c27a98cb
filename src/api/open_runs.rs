//! Keeps a lower role from disturbing an operation that it may not cancel.

use hyper::StatusCode;

use pgherd_cluster::access::AccessRole;
use pgherd_cluster::operations::order::Claim;
use pgherd_cluster::operations::refusal::RefusalCode;
use pgherd_cluster::operations::running::{Run, Runs};

use super::gateway::{DcsRead, Verified};
use super::orders;
use super::permissions::{Endpoint, role_for_order};
use super::request::ApiRequest;
use super::requests::HandoverKind;
use super::rest_backend::{OperationCommand, RestBackend};
use super::wire::ApiResponse;

/// The endpoints that change the leader, stop a server or pause the agents, or take such a request back.
const DISTURBING: [Endpoint; 5] = [
    Endpoint::Handover(HandoverKind::Switchover),
    Endpoint::WriteFailover,
    Endpoint::CancelSwitchover,
    Endpoint::Restart,
    Endpoint::PatchConfig,
];

/// Refuses such a request, or a forced order, while an operation of a higher role needs the members as they are.
/// Records that cannot be read stop no request.
pub(super) async fn check(node: &dyn RestBackend, request: &ApiRequest, client: &Verified) -> Result<(), ApiResponse> {
    let is_forced = || matches!(orders::command(request), Some(Ok(OperationCommand::Submit(_, terms))) if terms.force);
    if client.role == AccessRole::Administer || !(DISTURBING.contains(&request.endpoint()) || is_forced()) {
        return Ok(());
    }
    let Ok(record) = node.gateway().read(DcsRead::Runs).await else { return Ok(()) };
    let runs = Runs::read(record["value"].to_string().as_bytes());
    let is_higher = |run: &Run| run.order().is_none_or(|order| role_for_order(&order) > client.role);
    let is_in_the_way =
        |run: &&Run| run.holds(&[Claim::Members]) && !run.seems_silent(request.now_ms) && is_higher(run);
    let Some(run) = runs.iter().find(is_in_the_way) else { return Ok(()) };
    let why = format!("this needs the role {} until {} has ended", AccessRole::Administer, run.title());
    Err(ApiResponse::refusal(StatusCode::FORBIDDEN, RefusalCode::RoleTooLow.saying(why)))
}
