//! Requests to the API server, with retries and the classification of errors.

use std::mem;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use hyper::Method;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::access::ApiServers;
use super::client::{ApiClient, ApiRequest, BoxedError, Detail, SendError, WatchEvent};
use super::objects::{Object, ObjectList, ObjectNames, Resource};
use crate::{DcsError, budget};

/// Status codes of a server that does not work or has lost its store.
const RETRIABLE_CODES: [u16; 3] = [500, 503, 504];

/// The status code of a server that is overloaded.
const TOO_MANY_REQUESTS: u16 = 429;

/// So much earlier than necessary, an overloaded server gets the last request of an operation.
const LAST_TRY_MARGIN: Duration = Duration::from_millis(50);

/// An operation with its time limit and retry rule.
#[derive(Clone, Copy, Debug)]
pub(super) struct ApiOperation {
    pub(super) what: &'static str,
    time_limit: Duration,
    deadline: Instant,
    retry_policy: RetryPolicy,
}

/// The failures after which a request is repeated while time is left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetryPolicy {
    /// No failure, because a write may have been applied.
    Never,
    /// There was no usable response.
    NoResponse,
    /// Also a denied request. A server that has just started denies everything for a moment, and changed permissions
    /// reach one server after the other. A leader need not step down for that.
    NoResponseOrDenied,
}

impl ApiOperation {
    pub(super) fn new(what: &'static str, time_limit: Duration, retry_policy: RetryPolicy) -> Self {
        Self { what, time_limit, deadline: Instant::now() + time_limit, retry_policy }
    }
}

/// A failed request.
#[derive(Debug)]
pub(super) enum ApiError {
    /// The object does not exist.
    Absent,
    /// The object has another version, or exists already.
    Conflict {
        /// Whether an earlier try, whose response was lost, may have caused the conflict.
        is_ambiguous: bool,
    },
    Dcs(DcsError),
}

impl ApiError {
    /// Converts the error of a request without conditions.
    pub(super) fn into_error(self, what: &str) -> DcsError {
        let definite = |text: &str| DcsError::Refused { what: what.to_owned(), source: Some(text.into()) };
        match self {
            Self::Absent => definite("there is no such object"),
            Self::Conflict { .. } => definite("it has changed in the meantime"),
            Self::Dcs(error) => error,
        }
    }
}

/// The API servers, for the objects of one cluster.
pub(super) struct Api {
    pub(super) names: ObjectNames,
    pub(super) servers: Mutex<ApiServers>,
    /// Counts how often another server, or new connections, were taken into use. Each time the watches end, and are
    /// opened again on the server in use.
    switches: watch::Sender<u64>,
}

impl Api {
    pub(super) fn new(names: ObjectNames, servers: ApiServers) -> Self {
        Self { names, servers: Mutex::new(servers), switches: watch::Sender::new(0) }
    }

    /// The client for the server in use, and the number of switches so far.
    fn current(&self) -> (ApiClient, u64) {
        let mut servers = self.servers.lock();
        let switches = *self.switches.borrow();
        (servers.current(), switches)
    }

    /// Uses another server, because the one in use after `seen` switches has not responded. If several requests fail at
    /// the same time, only the first one has an effect: the others would skip a server that works.
    fn switch_server(&self, seen: u64) {
        let mut servers = self.servers.lock();
        self.switches.send_if_modified(|switches| {
            let is_in_use = *switches == seen;
            if is_in_use {
                servers.switch_server();
                *switches += 1;
            }
            is_in_use
        });
    }

    /// Time limit of one try in an operation with this time limit, which leaves time for the other servers.
    fn try_limit(&self, time_limit: Duration) -> Duration {
        budget::round(time_limit, self.servers.lock().count(), budget::min_try_time(time_limit)).per_try
    }

    /// The path of all objects of this kind.
    fn all(&self, resource: Resource) -> String {
        format!("/api/v1/namespaces/{}/{}", self.names.namespace, self.names.resource(resource))
    }

    /// A request for the object with this name.
    fn one(&self, method: Method, resource: Resource, name: &str, detail: Detail) -> ApiRequest {
        let name: String = form_urlencoded::byte_serialize(name.as_bytes()).collect();
        ApiRequest::new(method, format!("{}/{name}", self.all(resource)), detail)
    }

    /// A request for the cluster's objects of this kind.
    fn selected(&self, resource: Resource, detail: Detail) -> ApiRequest {
        let query = vec![("labelSelector", self.names.selector())];
        ApiRequest { query, ..ApiRequest::new(Method::GET, self.all(resource), detail) }
    }

    /// Reads the metadata of an object as the majority of the store has it.
    pub(super) async fn read(
        &self,
        operation: &ApiOperation,
        resource: Resource,
        name: &str,
    ) -> Result<Option<Object>, DcsError> {
        if_exists(self.send(operation, self.one(Method::GET, resource, name, Detail::Metadata)).await, operation)
    }

    /// Reads a complete object.
    pub(super) async fn read_whole(
        &self,
        operation: &ApiOperation,
        resource: Resource,
        name: &str,
    ) -> Result<Option<Value>, DcsError> {
        if_exists(self.send(operation, self.one(Method::GET, resource, name, Detail::Whole)).await, operation)
    }

    /// Lists the cluster's objects as the majority of the store has them.
    pub(super) async fn list(&self, operation: &ApiOperation, resource: Resource) -> Result<ObjectList, DcsError> {
        self.send(operation, self.selected(resource, Detail::MetadataOfList))
            .await
            .map_err(|failed| failed.into_error(operation.what))
    }

    pub(super) async fn patch(
        &self,
        operation: &ApiOperation,
        resource: Resource,
        name: &str,
        body: &Value,
    ) -> Result<Object, ApiError> {
        self.send(operation, self.one(Method::PATCH, resource, name, Detail::Metadata).with_body(body)).await
    }

    pub(super) async fn create(
        &self,
        operation: &ApiOperation,
        resource: Resource,
        body: &Value,
    ) -> Result<Object, ApiError> {
        self.send(operation, ApiRequest::new(Method::POST, self.all(resource), Detail::Whole).with_body(body)).await
    }

    /// Deletes an object. It may be absent already.
    pub(super) async fn delete(
        &self,
        operation: &ApiOperation,
        resource: Resource,
        name: &str,
    ) -> Result<(), DcsError> {
        let request = self.one(Method::DELETE, resource, name, Detail::Whole);
        if_exists(self.send::<Value>(operation, request).await, operation).map(drop)
    }

    /// Opens a watch on the cluster's objects from this version. The server ends it after this number of seconds. It
    /// also ends when a request finds that this server does not respond. `time_limit`: of the operation that opens it.
    pub(super) async fn watch(
        &self,
        resource: Resource,
        version: u64,
        seconds: u32,
        time_limit: Duration,
    ) -> Result<BoxStream<'static, Result<WatchEvent, SendError>>, SendError> {
        let mut request = self.selected(resource, Detail::Metadata);
        request.query.extend(["watch", "allowWatchBookmarks"].map(|option| (option, true.to_string())));
        request.query.extend([("timeoutSeconds", seconds.to_string()), ("resourceVersion", version.to_string())]);
        let (client, seen) = self.current();
        let opened = timeout(self.try_limit(time_limit), client.watch(&request)).await;
        let events = match opened.unwrap_or_else(|error| Err(SendError::NoResponse(error.into()))) {
            Ok(events) => events,
            Err(error) => {
                if matches!(error, SendError::NoResponse(_)) {
                    self.switch_server(seen);
                }
                return Err(error);
            }
        };
        let mut switches = self.switches.subscribe();
        let is_left = async move { drop(switches.wait_for(|switches| *switches != seen).await) };
        Ok(events.take_until(is_left).boxed())
    }

    /// Returns the version of the server.
    pub(super) async fn version(&self, operation: &ApiOperation) -> Result<String, DcsError> {
        let request = ApiRequest::new(Method::GET, "/version".to_owned(), Detail::Whole);
        let version: Value = self.send(operation, request).await.map_err(|failed| failed.into_error(operation.what))?;
        Ok(version.get("gitVersion").and_then(Value::as_str).unwrap_or_default().to_owned())
    }

    /// Requests from the server whether this user has a permission in the namespace. `name`: the object, because a role
    /// may be limited to some.
    pub(super) async fn is_allowed(
        &self,
        operation: &ApiOperation,
        verb: &str,
        resource: Resource,
        name: Option<&str>,
    ) -> Result<bool, DcsError> {
        let resource = self.names.resource(resource);
        let what = json!({"namespace": self.names.namespace, "verb": verb, "resource": resource, "name": name});
        let (api, kind) = ("authorization.k8s.io/v1", "SelfSubjectAccessReview");
        let review = json!({"apiVersion": api, "kind": kind, "spec": {"resourceAttributes": what}});
        let path = format!("/apis/{api}/selfsubjectaccessreviews");
        let request = ApiRequest::new(Method::POST, path, Detail::Whole).with_body(&review);
        let answer: Value = self.send(operation, request).await.map_err(|failed| failed.into_error(operation.what))?;
        Ok(answer.pointer("/status/allowed") == Some(&Value::Bool(true)))
    }

    /// Reads the addresses of the API servers behind the service, if they are to be used. Without a response the old
    /// ones stay in use.
    pub(super) async fn discover_servers(&self, operation: &ApiOperation, period: Duration) {
        if !self.servers.lock().is_discovery_due(period) {
            return;
        }
        let once = ApiOperation { retry_policy: RetryPolicy::Never, ..*operation };
        let path = "/api/v1/namespaces/default/endpoints/kubernetes".to_owned();
        match self.send::<Value>(&once, ApiRequest::new(Method::GET, path, Detail::Whole)).await {
            Ok(endpoints) => {
                if self.servers.lock().set_addresses(&endpoints) {
                    self.switches.send_modify(|switches| *switches += 1);
                }
            }
            Err(ApiError::Dcs(error @ DcsError::Denied { .. })) => {
                if self.servers.lock().postpone_discovery() {
                    tracing::warn!(error = error.field(), "`kubernetes.bypass_api_service` needs this permission");
                }
            }
            Err(failed) => tracing::debug!(?failed, "the API servers behind the service are not known"),
        }
    }

    pub(super) async fn send<T: DeserializeOwned>(
        &self,
        operation: &ApiOperation,
        request: ApiRequest,
    ) -> Result<T, ApiError> {
        let min_try_time = budget::min_try_time(operation.time_limit);
        let (mut tries, mut has_reloaded) = (0_u32, false);
        loop {
            let (client, seen) = self.current();
            let left = operation.deadline.saturating_duration_since(Instant::now());
            let limit = left.min(self.try_limit(operation.time_limit));
            let failure = match timeout(limit, client.send(&request)).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error)) => self.classify(error),
                Err(_) => RequestFailure::NoResponse(format!("no answer within {limit:?}").into()),
            };
            tries += 1;
            // A rejected token may have been replaced since it was read. The request was not executed, so every kind of
            // request can be repeated.
            if matches!(failure, RequestFailure::Unauthenticated(_))
                && !mem::replace(&mut has_reloaded, true)
                && self.servers.lock().reload_credentials()
            {
                continue;
            }
            let (pause, is_repeatable) = match &failure {
                RequestFailure::Absent => return Err(ApiError::Absent),
                RequestFailure::Conflict => return Err(ApiError::Conflict { is_ambiguous: tries > 1 }),
                RequestFailure::NoResponse(_) => {
                    // If too little time was left for a response, this is no failure of the server.
                    if limit >= min_try_time {
                        self.switch_server(seen);
                    }
                    (self.pause_after(tries), operation.retry_policy != RetryPolicy::Never)
                }
                RequestFailure::Overloaded { wait, .. } => {
                    // The server wants less work: the connections and watches stay. Before the time limit, one more
                    // request is worth it, even if the server has asked for a longer pause.
                    let latest =
                        operation.deadline.saturating_duration_since(Instant::now() + min_try_time + LAST_TRY_MARGIN);
                    (budget::backoff(tries).max((*wait).min(latest)), operation.retry_policy != RetryPolicy::Never)
                }
                RequestFailure::Denied(_) | RequestFailure::Unauthenticated(_) => {
                    (budget::backoff(tries), operation.retry_policy == RetryPolicy::NoResponseOrDenied)
                }
                RequestFailure::Refused(_) => (Duration::ZERO, false),
            };
            if !is_repeatable || Instant::now() + pause + min_try_time > operation.deadline {
                return Err(ApiError::Dcs(failure.into_dcs_error(operation.what, &describe(&request))));
            }
            sleep(pause).await;
        }
    }

    /// The pause after this number of tries without a response. There is none until each server was tried.
    fn pause_after(&self, tries: u32) -> Duration {
        let servers = self.servers.lock().count() as u32;
        match tries.is_multiple_of(servers) {
            true => budget::backoff(tries / servers),
            false => Duration::ZERO,
        }
    }

    fn classify(&self, error: SendError) -> RequestFailure {
        let status = match error {
            SendError::Status(status) => status,
            SendError::NoResponse(source) => return RequestFailure::NoResponse(source),
        };
        let wait = status.retry_after().max(self.servers.lock().requested_pause());
        let source: BoxedError = status.message.into();
        match status.code {
            404 if status.reason == "NotFound" => RequestFailure::Absent,
            // A proxy that does not reach the API server. This must not look like a cluster without a leader.
            404 => RequestFailure::NoResponse(source),
            409 => RequestFailure::Conflict,
            401 => {
                let advice = self.servers.lock().credentials_advice();
                RequestFailure::Unauthenticated(format!("{source}: {advice}").into())
            }
            403 => RequestFailure::Denied(source),
            code if code == TOO_MANY_REQUESTS || !wait.is_zero() => RequestFailure::Overloaded { source, wait },
            code if RETRIABLE_CODES.contains(&code) || self.servers.lock().retriable_codes.contains(&code) => {
                RequestFailure::NoResponse(source)
            }
            _ => RequestFailure::Refused(source),
        }
    }
}

/// A failed try, classified by its consequences.
enum RequestFailure {
    Absent,
    Conflict,
    Denied(BoxedError),
    /// The server does not accept the token or the certificate. The text says what to do.
    Unauthenticated(BoxedError),
    Refused(BoxedError),
    /// There was no usable response.
    NoResponse(BoxedError),
    /// The server works, but has too much to do. `wait`: the pause that it has asked for.
    Overloaded {
        source: BoxedError,
        wait: Duration,
    },
}

impl RequestFailure {
    fn into_dcs_error(self, what: &str, request: &str) -> DcsError {
        let what = format!("{what} ({request})");
        match self {
            // An admission controller, such as that for quotas, refuses with the same status, and names no user.
            Self::Denied(source)
                if source.to_string().contains("is forbidden: ") && !source.to_string().contains("User ") =>
            {
                DcsError::Denied { what, source: Some(source) }
            }
            Self::Denied(source) => {
                let hint = format!("{source}; deploy/kubernetes/rbac.yml contains the permissions that a member needs");
                DcsError::Denied { what, source: Some(hint.into()) }
            }
            Self::Unauthenticated(source) => DcsError::Denied { what, source: Some(source) },
            Self::Refused(source) => DcsError::Refused { what, source: Some(source) },
            Self::NoResponse(source) | Self::Overloaded { source, .. } => {
                DcsError::Unavailable { what, source: Some(source) }
            }
            Self::Absent | Self::Conflict => DcsError::Refused { what, source: None },
        }
    }
}

pub(super) fn if_exists<T>(answer: Result<T, ApiError>, operation: &ApiOperation) -> Result<Option<T>, DcsError> {
    match answer {
        Ok(object) => Ok(Some(object)),
        Err(ApiError::Absent) => Ok(None),
        Err(failed) => Err(failed.into_error(operation.what)),
    }
}

/// Describes a request in the terms of a role: `patch configmaps/demo-leader in namespace pg`.
fn describe(request: &ApiRequest) -> String {
    let parts: Vec<&str> = request.path.trim_matches('/').split('/').collect();
    let parts = parts.strip_prefix(&["apis"]).filter(|rest| rest.contains(&"namespaces")).unwrap_or(&parts);
    let (namespace, resource) = (parts.get(3).copied().unwrap_or_default(), parts.get(4..).unwrap_or_default());
    let verb = match request.method {
        Method::GET if resource.len() < 2 => "list",
        Method::GET => "get",
        Method::PATCH => "patch",
        Method::POST => "create",
        _ => "delete",
    };
    format!("{verb} {} in namespace {namespace}", resource.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_described_like_a_rule_of_a_role() {
        let list = ApiRequest::new(Method::GET, "/api/v1/namespaces/pg/configmaps".to_owned(), Detail::Whole);
        assert_eq!(describe(&list), "list configmaps in namespace pg");
        let patch = ApiRequest::new(Method::PATCH, format!("{}/demo", list.path), Detail::Whole);
        assert_eq!(describe(&patch), "patch configmaps/demo in namespace pg");
    }
}
