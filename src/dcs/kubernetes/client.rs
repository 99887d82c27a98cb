//! A request to one API server and its JSON response, or the events of a watch. Responses are read here, because `kube`
//! would keep an error page or a line of any length in memory, and hide `Retry-After`.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderValue, USER_AGENT};
use hyper::{Method, Request};
use kube::{Client, Config};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::login::{Login, Proof};
use super::objects::Object;
use super::requested_pause::RequestedPause;
use super::transport::connect;
use crate::http::{MAX_RESPONSE_BYTES, excerpt};
use pgherd_io::failure;

/// The maximum length of a server's message in an error.
const MAX_MESSAGE_CHARS: usize = 1000;

pub(super) type BoxedError = Box<dyn Error + Send + Sync>;

/// How much of the objects a response contains.
#[derive(Clone, Copy, Debug)]
pub(super) enum Detail {
    Whole,
    Metadata,
    MetadataOfList,
}

/// A request, which can be sent again and to any server.
#[derive(Debug)]
pub(super) struct ApiRequest {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) query: Vec<(&'static str, String)>,
    pub(super) detail: Detail,
    /// For `PATCH`, a merge patch.
    pub(super) body: Option<Value>,
}

impl ApiRequest {
    pub(super) fn new(method: Method, path: String, detail: Detail) -> Self {
        Self { method, path, query: Vec::new(), detail, body: None }
    }

    pub(super) fn with_body(self, body: &Value) -> Self {
        Self { body: Some(body.clone()), ..self }
    }
}

/// The server's description of a failure.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct FailureStatus {
    pub(super) code: u16,
    pub(super) reason: String,
    pub(super) message: String,
    details: Box<Value>,
}

impl FailureStatus {
    /// Reads the body of a response with this code. That of a proxy is any text.
    fn parse(code: u16, body: &[u8]) -> Self {
        let status =
            serde_json::from_slice(body).unwrap_or_else(|_| Self { message: excerpt(body), ..Self::default() });
        Self { code, message: status.message.chars().take(MAX_MESSAGE_CHARS).collect(), ..status }
    }

    /// The pause that the server asks for.
    pub(super) fn retry_after(&self) -> Duration {
        Duration::from_secs(self.details["retryAfterSeconds"].as_u64().unwrap_or(0).min(u32::MAX.into()))
    }
}

/// A failed request.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    #[error("{} ({})", .0.message, .0.code)]
    Status(FailureStatus),
    /// There was no usable response.
    #[error(transparent)]
    NoResponse(BoxedError),
}

fn no_response(error: impl Into<BoxedError>) -> SendError {
    SendError::NoResponse(error.into())
}

/// A line of a watch.
#[derive(Debug, Deserialize)]
#[serde(tag = "type", content = "object", rename_all = "UPPERCASE")]
pub(super) enum WatchEvent {
    Added(Object),
    Modified(Object),
    Deleted(Object),
    /// Contains only a version.
    Bookmark(Object),
    Error(FailureStatus),
}

/// The connections to one server.
#[derive(Clone)]
pub(super) struct ApiClient {
    config: Arc<Config>,
    /// With the proof whose certificate they present.
    connections: Arc<Mutex<(Client, Proof)>>,
    login: Arc<Login>,
    requested_pause: RequestedPause,
    /// All requests pass a task of the library. It runs where the DCS was opened, so that the loop needs no other
    /// thread.
    runtime: Handle,
}

impl ApiClient {
    /// Reads the certificates. No request is sent yet.
    pub(super) fn new(
        config: &Config,
        login: &Arc<Login>,
        requested_pause: &RequestedPause,
        runtime: &Handle,
    ) -> Result<Self, String> {
        let proof = login.last_proof();
        Ok(Self {
            connections: Arc::new(Mutex::new((connect(config, &proof, runtime)?, proof))),
            config: Arc::new(config.clone()),
            login: Arc::clone(login),
            requested_pause: requested_pause.clone(),
            runtime: runtime.clone(),
        })
    }

    /// New connections are needed when a login program has printed another certificate.
    fn connections_for(&self, proof: Proof) -> Result<Client, String> {
        let mut connections = self.connections.lock();
        if connections.1.identity != proof.identity {
            *connections = (connect(&self.config, &proof, &self.runtime)?, proof);
        }
        Ok(connections.0.clone())
    }

    /// Sends a request and parses the response.
    pub(super) async fn send<T: DeserializeOwned>(&self, request: &ApiRequest) -> Result<T, SendError> {
        serde_json::from_slice(&whole(self.open(request).await?).await?).map_err(no_response)
    }

    /// Opens a watch. It ends without an error if its connection is closed, also in the middle of a line.
    pub(super) async fn watch(
        &self,
        request: &ApiRequest,
    ) -> Result<BoxStream<'static, Result<WatchEvent, SendError>>, SendError> {
        let chunks = self.open(request).await?.map_err(std::io::Error::other);
        let lines = FramedRead::new(StreamReader::new(chunks), LinesCodec::new());
        let events = lines.scan((), |(), line| {
            let event = line.ok().map(|line| serde_json::from_str::<WatchEvent>(&line));
            let is_cut = |event: &serde_json::Result<_>| event.as_ref().is_err_and(serde_json::Error::is_eof);
            std::future::ready(event.filter(|event| !is_cut(event)).map(|event| event.map_err(no_response)))
        });
        Ok(events.boxed())
    }

    /// Returns the body of a response without a failure. It ends with an error after the maximum size.
    async fn open(&self, request: &ApiRequest) -> Result<BoxStream<'static, Result<Bytes, SendError>>, SendError> {
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(&request.query).finish();
        let url = format!("{}{}{query}", request.path, if query.is_empty() { "" } else { "?" });
        let accept = match request.detail {
            Detail::Whole => "application/json",
            Detail::Metadata => "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1",
            Detail::MetadataOfList => "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1",
        };
        let is_patch = request.method == Method::PATCH;
        let built = Request::builder()
            .method(&request.method)
            .uri(url)
            .header(USER_AGENT, concat!("pgherd/", env!("CARGO_PKG_VERSION")))
            .header(ACCEPT, accept)
            .header(CONTENT_TYPE, if is_patch { "application/merge-patch+json" } else { "application/json" })
            .body(
                request
                    .body
                    .as_ref()
                    .map_or_else(kube::client::Body::empty, |body| body.to_string().into_bytes().into()),
            );
        let mut built = built.map_err(no_response)?;
        let proof = self.login.proof().await.map_err(no_response)?;
        if let Some(token) = &proof.token {
            let value = HeaderValue::from_str(&format!("Bearer {}", token.trim()));
            let mut value = value.map_err(|_| no_response("the token contains characters that no token has"))?;
            value.set_sensitive(true);
            built.headers_mut().insert(AUTHORIZATION, value);
        }
        let response = self.connections_for(proof).map_err(no_response)?.send(built).await.map_err(|error| {
            let proxy = self.config.proxy_url.as_ref().and_then(|url| url.host());
            let cause = if let kube::Error::Service(cause) = error { cause } else { error.into() };
            let server = self.config.cluster_url.authority().and_then(|it| it.as_str().rsplit('@').next());
            let way = proxy.map(|proxy| format!(" through the proxy {proxy}")).unwrap_or_default();
            no_response(format!("{}{way}: {}", server.unwrap_or_default(), failure::chain(&*cause)))
        })?;
        self.requested_pause.observe(response.headers());
        let (code, mut left) = (response.status(), MAX_RESPONSE_BYTES);
        let chunks = Body::new(response.into_body()).into_data_stream().map(move |chunk| {
            let chunk = chunk.map_err(no_response)?;
            left = left.checked_sub(chunk.len()).ok_or_else(|| no_response("the answer is too long"))?;
            Ok(chunk)
        });
        if code.is_client_error() || code.is_server_error() {
            return Err(SendError::Status(FailureStatus::parse(code.as_u16(), &whole(chunks.boxed()).await?)));
        }
        Ok(chunks.boxed())
    }
}

async fn whole(chunks: BoxStream<'static, Result<Bytes, SendError>>) -> Result<Vec<u8>, SendError> {
    Ok(chunks.try_collect::<Vec<Bytes>>().await?.concat())
}
