//! HTTP with one API server: a request and its JSON response, or the events of a watch.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use hyper::header::{ACCEPT, CONTENT_TYPE, USER_AGENT};
use hyper::{Method, Request, Uri};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::pki_types::ServerName;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::kubeconfig::{Entry, Pem};
use super::login::Login;
use super::objects::Object;
use super::requested_pause::RequestedPause;
use crate::dcs::http::{MAX_RESPONSE_BYTES, excerpt};
use crate::io::tls::{self, PemSource};

/// Time limit for establishing a connection. Requests have their own timeouts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// Without a slash at the end. It has a path if the server is behind a gateway.
    url: String,
    connections: hyper_util::client::legacy::Client<HttpsConnector<HttpConnector>, Body>,
    login: Arc<Login>,
    requested_pause: RequestedPause,
}

impl ApiClient {
    /// Reads the certificates. No request is sent yet.
    pub(super) fn new(cluster: &Entry, login: &Arc<Login>, requested_pause: &RequestedPause) -> Result<Self, String> {
        let url = cluster.text("server").unwrap_or_default().trim_end_matches('/').to_owned();
        if !url.parse::<Uri>().is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https"))) {
            return Err(format!("the `server` of the kubeconfig, {url:?}, is no URL like https://host:6443"));
        }
        if cluster.text("proxy-url").is_some() {
            return Err("the kubeconfig has a `proxy-url`, which is not supported; use `kubectl proxy`".to_owned());
        }
        let (authority, identity) = (cluster.pem("certificate-authority")?, login.identity()?);
        let config = tls::client_config_of(
            authority.as_ref().map(|pem| source(pem, "certificate-authority-data")),
            cluster.settings["insecure-skip-tls-verify"] == true,
            identity.as_ref().map(|(it, key)| (source(it, "client-certificate-data"), source(key, "client-key-data"))),
        );
        let mut tls =
            HttpsConnectorBuilder::new().with_tls_config(config.map_err(|it| it.to_string())?).https_or_http();
        if let Some(name) = cluster.text("tls-server-name") {
            let name = ServerName::try_from(name).map_err(|error| format!("`tls-server-name`: {error}"))?;
            tls = tls.with_server_name_resolver(FixedServerNameResolver::new(name));
        }
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let mut builder = hyper_util::client::legacy::Client::builder(TokioExecutor::new());
        let connections = builder.pool_timer(TokioTimer::new()).build(tls.enable_http1().wrap_connector(tcp));
        Ok(Self { url, connections, login: Arc::clone(login), requested_pause: requested_pause.clone() })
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
        let url = format!("{}{}{}{query}", self.url, request.path, if query.is_empty() { "" } else { "?" });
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
            .body(request.body.as_ref().map_or_else(Body::empty, |body| body.to_string().into()));
        let mut built = built.map_err(no_response)?;
        built.headers_mut().extend(self.login.headers().await.map_err(no_response)?);
        let response = self.connections.request(built).await.map_err(no_response)?;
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

fn source<'a>(pem: &'a Pem, setting: &'a str) -> PemSource<'a> {
    match pem {
        Pem::File(path) => PemSource::File(path),
        Pem::Text(text) => PemSource::Text { setting, text },
    }
}

async fn whole(chunks: BoxStream<'static, Result<Bytes, SendError>>) -> Result<Vec<u8>, SendError> {
    Ok(chunks.try_collect::<Vec<Bytes>>().await?.concat())
}
