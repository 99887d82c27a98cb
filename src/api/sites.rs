//! The routes of a cluster that is one of two sites.

use hyper::StatusCode;

use super::request::ApiRequest;
use super::rest_backend::RestBackend;
use super::wire::ApiResponse;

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
