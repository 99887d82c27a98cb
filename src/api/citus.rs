//! The routes of a Citus coordinator.

use hyper::StatusCode;

use super::request::ApiRequest;
use super::rest_backend::RestBackend;
use super::wire::ApiResponse;

fn unavailable(why: String) -> ApiResponse {
    ApiResponse::text(StatusCode::SERVICE_UNAVAILABLE, why)
}

/// `POST /citus`. As with Patroni, other members accept any event.
pub(super) async fn event(node: &dyn RestBackend, request: &ApiRequest) -> Result<ApiResponse, ApiResponse> {
    request.body.required()?;
    if node.is_coordinator() {
        node.group_event(request.body.parse()?).await.map_err(unavailable)?;
    }
    Ok(ApiResponse::text(StatusCode::OK, "OK"))
}

/// `GET /groups` and `GET /groups/plan`.
pub(super) async fn shards(node: &dyn RestBackend, request: &ApiRequest) -> Result<ApiResponse, ApiResponse> {
    if !node.is_coordinator() {
        return Err(ApiResponse::text(StatusCode::NOT_FOUND, "this member does not belong to a Citus coordinator"));
    }
    let with_plan = request.second_segment().as_deref() == Some("plan");
    Ok(ApiResponse::json(StatusCode::OK, &node.shards(with_plan).await.map_err(unavailable)?))
}
