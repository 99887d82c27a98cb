//! The routes of a cluster that is one of two sites.

use hyper::StatusCode;
use serde_json::{Map, Value};

use super::request::ApiRequest;
use super::rest_backend::RestBackend;
use super::wire::ApiResponse;
use pgherd_cluster::sites::refusal_of_edit;

/// `POST /site`.
pub(super) fn exchange(node: &dyn RestBackend, request: &ApiRequest) -> Result<ApiResponse, ApiResponse> {
    let answer = node
        .exchange_with_site(request.body.parse()?)
        .map_err(|why| ApiResponse::refusal(StatusCode::CONFLICT, why))?;
    Ok(ApiResponse::json(StatusCode::OK, &answer))
}

/// `POST /site/authority`.
pub(super) async fn rotation(node: &dyn RestBackend, request: &ApiRequest) -> Result<ApiResponse, ApiResponse> {
    let answer = node.rotate_for_site(request.body.parse()?).await;
    Ok(ApiResponse::json(StatusCode::OK, &answer.map_err(|why| ApiResponse::text(StatusCode::CONFLICT, why))?))
}

/// Refuses a new dynamic configuration that could give both sites a primary.
pub(super) fn check_edit(old: &Map<String, Value>, new: &Map<String, Value>) -> Result<(), ApiResponse> {
    refusal_of_edit(old, new).map_or(Ok(()), |why| Err(ApiResponse::text(StatusCode::CONFLICT, why)))
}
