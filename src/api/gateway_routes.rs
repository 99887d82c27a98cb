//! The handlers of the routes in [`gateway`](super::gateway).

use std::time::Duration;

use hyper::StatusCode;
use serde::Deserialize;
use serde_json::json;

use super::gateway::{DcsRead, DcsWrite, LoginsAnswer, Verified, Written};
use super::permissions::Endpoint;
use super::request::ApiRequest;
use super::rest_backend::RestBackend;
use super::wire::ApiResponse;
use pgherd_cluster::access::{AccessRole, NamedLogin};
use pgherd_dcs::DcsError;
use pgherd_io::failure::chain;

type Answered = Result<ApiResponse, ApiResponse>;

/// 503: the outcome of a write is unknown. 502: the DCS has not carried it out.
fn failed(error: &DcsError) -> ApiResponse {
    let status = match error {
        DcsError::Unavailable { .. } => StatusCode::SERVICE_UNAVAILABLE,
        DcsError::Denied { .. } | DcsError::Refused { .. } | DcsError::Config(_) => StatusCode::BAD_GATEWAY,
    };
    ApiResponse::text(status, chain(error))
}

/// `GET /dcs/…`. With `cluster=NAME`, only a member of that cluster answers.
pub(super) async fn read(node: &dyn RestBackend, request: &ApiRequest) -> Answered {
    let scope = node.facts().scope;
    if request.query.get("cluster").is_some_and(|wanted| *wanted != scope) {
        return Err(ApiResponse::text(StatusCode::NOT_FOUND, format!("this is a member of cluster {scope}")));
    }
    let subject = request.second_segment().and_then(|word| DcsRead::of(&word));
    let unknown = || ApiResponse::text(StatusCode::NOT_FOUND, "the path names nothing to read: GET /dcs/cluster");
    let document = node.gateway().read(subject.ok_or_else(unknown)?).await.map_err(|error| failed(&error))?;
    Ok(ApiResponse::json(StatusCode::OK, &document))
}

/// The body of `PUT /logins/NAME`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewLogin {
    role: AccessRole,
    digest: String,
}

fn parse_change(request: &ApiRequest, client: &Verified) -> Result<DcsWrite, ApiResponse> {
    let name = request.second_segment();
    let name = name.ok_or_else(|| ApiResponse::text(StatusCode::BAD_REQUEST, "the path needs one name at its end"))?;
    Ok(if request.endpoint() == Endpoint::RemoveHost {
        DcsWrite::RemoveHost(name)
    } else if request.endpoint() == Endpoint::RevokeLogin {
        DcsWrite::RevokeLogin(name)
    } else if request.endpoint() == Endpoint::IssueLogin {
        let NewLogin { role, digest } = request.body.parse()?;
        let issuer = client.requester.name().to_owned();
        DcsWrite::IssueLogin(NamedLogin { name, role, digest, at_ms: request.now_ms, issuer })
    } else {
        // The table has a row for each of these keys.
        match request.route.path {
            "/dcs/config" => DcsWrite::Config(request.body.parse()?),
            "/dcs/failover" => DcsWrite::Failover(request.body.parse()?),
            "/dcs/runs" => DcsWrite::Runs(request.body.parse()?),
            _ => DcsWrite::Operations(request.body.parse()?),
        }
    })
}

/// All routes that change the DCS.
pub(super) async fn write(node: &dyn RestBackend, request: &ApiRequest, client: &Verified) -> Answered {
    let written = node.gateway().write(parse_change(request, client)?, client).await;
    Ok(match written.map_err(|error| failed(&error))? {
        Written::Done => ApiResponse::text(StatusCode::OK, "written"),
        Written::Conflict(why) => ApiResponse::text(StatusCode::CONFLICT, why),
        Written::Absent(why) => ApiResponse::text(StatusCode::NOT_FOUND, why),
        Written::Forbidden(why) => ApiResponse::text(StatusCode::FORBIDDEN, why),
        Written::Refused(why) => why.into(),
    })
}

/// `GET /logins`.
pub(super) async fn logins(node: &dyn RestBackend, client: &Verified) -> Answered {
    let known = node.gateway().logins(Duration::ZERO).await;
    if let Some(problem) = known.problem {
        return Err(ApiResponse::text(StatusCode::SERVICE_UNAVAILABLE, problem));
    }
    let logins = known.logins.iter().map(|login| NamedLogin { digest: String::new(), ..login.clone() }).collect();
    let answer = LoginsAnswer { logins, login: client.requester.login.clone(), role: client.role };
    Ok(ApiResponse::json(StatusCode::OK, &answer))
}

/// `POST /invitations`.
pub(super) async fn token(node: &dyn RestBackend, request: &ApiRequest) -> Answered {
    #[derive(Deserialize)]
    struct Wanted {
        until: u32,
    }
    let Wanted { until } = request.body.parse()?;
    let token = node.gateway().token(until).await.map_err(|why| ApiResponse::text(StatusCode::CONFLICT, why))?;
    Ok(ApiResponse::json(StatusCode::OK, &json!({"token": token})))
}
