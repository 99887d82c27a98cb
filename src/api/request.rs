//! A parsed request, and how the server reads the body of each endpoint.

use std::time::Duration;

use hyper::StatusCode;
use hyper::body::Bytes;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::health::{Query, percent_decode};
use super::permissions::{Endpoint, Route};
use super::requests::parse_body;
use super::wire::ApiResponse;
use pgherd_config::Dynamic;

/// Time limit for a restart. It is complete when PostgreSQL accepts connections again, and the shutdown checkpoint
/// alone may take long.
const RESTART_DEADLINE: Duration = Duration::from_secs(3600);

/// Time limit for creating a restore point, which includes archiving its WAL.
const ARCHIVE_DEADLINE: Duration = Duration::from_secs(150);

impl Route {
    /// Whether the request may change something.
    pub(super) fn changes_something(self) -> bool {
        self.method != "GET"
    }
}

impl Endpoint {
    /// Whether the body is a whole document of the DCS.
    pub(super) fn takes_document(self) -> bool {
        matches!(self, Self::PatchConfig | Self::PutConfig | Self::WriteConfig | Self::WriteRecord)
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
                | Self::RemoveHost
                | Self::RevokeLogin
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
            Self::Backup | Self::Upgrade | Self::Submit | Self::Shards => spare.max(ARCHIVE_DEADLINE),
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
    pub(super) fn required(&self) -> Result<Map<String, Value>, ApiResponse> {
        let bytes = self.0.as_ref().ok_or_else(|| ApiResponse::error_page(StatusCode::LENGTH_REQUIRED))?;
        let body = parse_body(bytes)?;
        if body.is_empty() { Err(ApiResponse::error_page(StatusCode::BAD_REQUEST)) } else { Ok(body) }
    }

    pub(super) fn optional(&self) -> Result<Map<String, Value>, ApiResponse> {
        match &self.0 {
            Some(bytes) if !bytes.is_empty() => parse_body(bytes),
            _ => Ok(Map::new()),
        }
    }

    /// A required body of this type.
    pub(super) fn parse<T: DeserializeOwned>(&self) -> Result<T, ApiResponse> {
        let parsed = serde_json::from_value(self.required()?.into());
        parsed.map_err(|error| ApiResponse::text(StatusCode::BAD_REQUEST, error.to_string()))
    }
}

/// A parsed request.
#[derive(Clone, Debug)]
pub(super) struct ApiRequest {
    pub(super) route: Route,
    pub(super) is_get: bool,
    pub(super) path: String,
    pub(super) query: Query,
    pub(super) body: RequestBody,
    /// The current time, in milliseconds since the epoch.
    pub(super) now_ms: i64,
}

impl ApiRequest {
    pub(super) fn endpoint(&self) -> Endpoint {
        self.route.endpoint
    }

    /// The name in a path such as `/members/node1`. `None` if the path has fewer or more segments than two.
    pub(super) fn second_segment(&self) -> Option<String> {
        // In a path, unlike in a query, `+` is no blank.
        let name = percent_decode(&self.path.trim_start_matches('/').split_once('/')?.1.replace('+', "%2B"));
        (!name.is_empty() && !name.contains('/')).then_some(name)
    }
}
