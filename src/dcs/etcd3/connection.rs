//! A connection to one endpoint, and the classification of its errors.

use std::any::Any;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use etcd_client::proto::{PbWatchRequest, PbWatchRequestUnion, PbWatchResponse};
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures::channel::oneshot;
use futures::future::ready;
use futures::{StreamExt, stream};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_util::io::InspectReader;
use tonic::client::Grpc;
use tonic::codegen::http::Uri;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, ConnectError, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::request::GrpcRequest;
use crate::dial::{self, FirstAddress};
use crate::error::root_cause;
use crate::layout::range_end;

/// The maximum size of a message. All keys of a cluster are one message; with a large configuration and history it
/// exceeds the default of 4 MiB.
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// The interval of keep-alive pings. etcd closes connections that send them more often than every five seconds.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a server has to respond on a stream that is already open. After that it gets the request on a new one.
const OPEN_STREAM_LIMIT: Duration = Duration::from_millis(500);

/// How long the server then has to end that stream.
const STREAM_END_LIMIT: Duration = Duration::from_millis(250);

/// The authentication token that is sent with every request.
pub(super) type Token = MetadataValue<Ascii>;

/// A failed request, classified by its consequences.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum EtcdError {
    /// The request was not sent.
    #[error("cannot connect: {0}")]
    NotConnected(String),
    /// This server cannot serve the request, and has not applied it. Another one may.
    #[error("{0}")]
    NotServed(String),
    /// The request was sent, but it is unknown whether it was applied.
    #[error("{0}")]
    OutcomeUnknown(String),
    /// The server requests a later retry. It is unknown whether the request was applied.
    #[error("{0}")]
    RetryLater(String),
    /// The request contains a lease that has ended.
    #[error("the lease is gone")]
    LeaseNotFound,
    /// The server requires a (new) token.
    #[error("{0}")]
    Unauthenticated(String),
    /// The user or the password is wrong.
    #[error("{0}")]
    BadCredentials(String),
    /// The server rejected the request for another reason.
    #[error("{0}")]
    Refused(String),
}

impl EtcdError {
    fn from_status(status: &Status) -> Self {
        let text = status.message();
        let message = || format!("the server says: {text}");
        let has_text = |words: &str| text.contains(words);
        if has_source::<ConnectError>(status) {
            return Self::NotConnected(connection_problem(status));
        }
        // A status with a source was created by the client library.
        if status.source().is_some() {
            return Self::OutcomeUnknown(format!("connection lost: {}", connection_problem(status)));
        }
        match status.code() {
            // The client library has derived the status from an HTTP response that is not etcd's, but that of a proxy.
            _ if has_text("grpc-status header missing") => Self::OutcomeUnknown(message()),
            _ if has_text("requested lease not found") => Self::LeaseNotFound,
            _ if has_text("authentication failed, invalid user") => Self::BadCredentials(message()),
            _ if TOKEN_ERRORS.iter().any(|words| has_text(words)) => Self::Unauthenticated(message()),
            // Up to etcd 3.5 the code is `Unavailable`, later `FailedPrecondition`.
            _ if ROLE_ERRORS.iter().any(|words| has_text(words)) => Self::NotServed(message()),
            Code::Unavailable => Self::OutcomeUnknown(message()),
            Code::Unknown if has_text("not a primary lessor") => Self::OutcomeUnknown(message()),
            // The sender is a proxy, or the server stopped while it responded.
            Code::Cancelled | Code::Internal if !has_text("etcdserver:") => Self::OutcomeUnknown(message()),
            Code::DeadlineExceeded | Code::FailedPrecondition => Self::RetryLater(message()),
            code if text.is_empty() => Self::Refused(format!("the server says: {code}")),
            _ => Self::Refused(message()),
        }
    }
}

const TOKEN_ERRORS: [&str; 4] =
    ["user name is empty", "permission denied", "invalid auth token", "revision of auth store is old"];

/// The server is a learner, which only receives the data, or is older than the others.
const ROLE_ERRORS: [&str; 2] = ["not supported for learner", "not capable"];

/// The error of a server that speaks only HTTP/1.1, with TLS: it already rejects the protocol.
const NO_HTTP2: &str = "NoApplicationProtocol";

/// The begin of a response of HTTP/1.1. No first message of HTTP/2 begins like that.
const HTTP1_RESPONSE: &[u8] = b"HTTP/1.";

/// The problem, with advice, of a server that speaks only HTTP/1.1.
pub(super) const ONLY_HTTP1: &str = "the server speaks only HTTP/1.1, like a reverse proxy in front of etcd's JSON \
                                     gateway, or an address of --listen-client-http-urls; section etcd3 needs an \
                                     address for gRPC (HTTP/2)";

/// Returns the last cause of a failed connection, with advice if the server does not speak gRPC.
fn connection_problem(error: &(dyn Error + 'static)) -> String {
    let cause = root_cause(error);
    if cause.contains(NO_HTTP2) { format!("{ONLY_HTTP1} ({cause})") } else { cause }
}

fn has_source<E: Error + 'static>(status: &Status) -> bool {
    let mut next: Option<&(dyn Error + 'static)> = Some(status);
    while let Some(error) = next {
        if error.is::<E>() {
            return true;
        }
        next = error.source();
    }
    false
}

/// A connection. Clones share it.
#[derive(Clone)]
pub(super) struct Connection {
    channel: Channel,
    /// The address of the server.
    pub(super) server: SocketAddr,
    /// The server has responded with HTTP/1.1.
    has_only_http1: Arc<AtomicBool>,
    idle_stream: Arc<Mutex<IdleStream>>,
}

/// The stream of the last renewal of a lease, while no request uses it.
#[derive(Default)]
struct IdleStream {
    /// An [`OpenStream`].
    stream: Option<Box<dyn Any + Send>>,
    /// No stream is kept: each is closed after its first response.
    is_disabled: bool,
}

/// A stream on which the server sends one response to each request. It stays open between the renewals of a lease, so
/// that etcd need not begin a new call for each of them.
struct OpenStream<R: GrpcRequest> {
    requests: UnboundedSender<R>,
    responses: Streaming<R::Response>,
    token: Option<Token>,
}

impl<R: GrpcRequest> OpenStream<R> {
    /// Waits for the response to the last request.
    async fn response(&mut self) -> Result<R::Response, EtcdError> {
        let message = self.responses.message().await.map_err(|status| EtcdError::from_status(&status))?;
        message.ok_or_else(|| EtcdError::OutcomeUnknown("the stream ended without an answer".to_owned()))
    }
}

/// The messages of a watch. The watch ends on the server when this is dropped.
pub(super) struct WatchEvents {
    messages: Streaming<PbWatchResponse>,
    /// Ends the stream of requests. The library cancels a call only when both of its streams have ended. Until then the
    /// server sends events, and the connection stays open.
    _requests: oneshot::Sender<()>,
}

impl WatchEvents {
    /// Waits for the next message. `None`: the server has ended the watch.
    pub(super) async fn message(&mut self) -> Result<Option<PbWatchResponse>, Status> {
        self.messages.message().await
    }
}

impl Connection {
    /// Connects within `timeout`. `url` is `http://HOST:PORT` or `https://HOST:PORT`. `first`: the first address
    /// to try if the host has several.
    pub(super) async fn connect(
        url: &str,
        first: FirstAddress,
        tls: Option<Arc<ClientConfig>>,
        timeout: Duration,
    ) -> Result<Self, EtcdError> {
        let failed = |error: &(dyn Error + 'static)| EtcdError::NotConnected(connection_problem(error));
        let origin: Uri = url.parse().map_err(|error| EtcdError::NotConnected(format!("{url}: {error}")))?;
        // The stream below adds TLS, because it supports certificates that are their own CA. For the library the
        // connection is a plain one, with the original URL as its origin.
        let plain = url.replacen("https://", "http://", 1);
        let tls = origin.scheme_str().filter(|scheme| *scheme == "https").and(tls);
        let (stream, server) = open(origin.clone(), first, tls, timeout).await.map_err(|error| failed(&error))?;
        let endpoint = Endpoint::from_shared(plain)
            .map_err(|error| failed(&error))?
            .origin(origin)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .user_agent(concat!("pgherd/", env!("CARGO_PKG_VERSION")))
            .map_err(|error| failed(&error))?;
        // The library would connect again by itself after a failure. But the address may have another server by then,
        // and the caller must check to which cluster it belongs.
        let has_only_http1 = Arc::new(AtomicBool::new(false));
        let found = Arc::clone(&has_only_http1);
        // The library's error depends on the moment in which such a response arrives, and rarely names it.
        let stream = InspectReader::new(stream, move |bytes: &[u8]| {
            if bytes.starts_with(HTTP1_RESPONSE) {
                found.store(true, Ordering::Relaxed);
            }
        });
        let mut stream = Some(TokioIo::new(stream));
        let connector = service_fn(move |_: Uri| {
            ready(stream.take().ok_or_else(|| io::Error::new(io::ErrorKind::NotConnected, "the connection was closed")))
        });
        let channel = endpoint.connect_with_connector(connector).await.map_err(|error| failed(&error))?;
        Ok(Self { channel, server, has_only_http1, idle_stream: Arc::default() })
    }

    /// Whether the first request failed because the server speaks only HTTP/1.1.
    pub(super) fn has_only_http1(&self) -> bool {
        self.has_only_http1.load(Ordering::Relaxed)
    }

    /// Uses a new stream for each renewal. This is necessary with etcd's proxy: while a stream is open, the proxy
    /// renews the lease by itself, even if this agent hangs, and it answers a request on this stream only when it does
    /// so.
    pub(super) fn disable_idle_stream(&self) {
        *self.idle_stream.lock() = IdleStream { stream: None, is_disabled: true };
    }

    /// Waits until the connection accepts a call, and returns the client for it.
    async fn grpc(&self) -> Result<Grpc<Channel>, EtcdError> {
        let mut grpc = Grpc::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        grpc.ready().await.map_err(|error| EtcdError::NotConnected(connection_problem(&error)))?;
        Ok(grpc)
    }

    /// Sends a request and waits for its response until the deadline.
    pub(super) async fn send<R: GrpcRequest>(
        &self,
        request: &R,
        token: Option<&Token>,
        until: Instant,
    ) -> Result<R::Response, EtcdError> {
        let begin = Instant::now();
        let response = timeout_at(until, self.send_unbounded(request.clone(), token)).await;
        response.unwrap_or_else(|_| Err(EtcdError::OutcomeUnknown(format!("no answer within {:.1?}", begin.elapsed()))))
    }

    async fn send_unbounded<R: GrpcRequest>(
        &self,
        request: R,
        token: Option<&Token>,
    ) -> Result<R::Response, EtcdError> {
        if R::IS_STREAM {
            return self.send_on_stream(request, token).await;
        }
        let (path, codec) = (PathAndQuery::from_static(R::PATH), ProstCodec::<R, R::Response>::default());
        let response = self.grpc().await?.unary(with_token(request, token), path, codec).await;
        response.map(tonic::Response::into_inner).map_err(|status| EtcdError::from_status(&status))
    }

    /// Sends a request on the idle stream, or on a new one if there is none or the server has ended it.
    ///
    /// Nothing else uses the stream until the response has arrived. If the caller gives up before that, the stream is
    /// closed: a late response must not count as the response to the next request.
    async fn send_on_stream<R: GrpcRequest>(
        &self,
        request: R,
        token: Option<&Token>,
    ) -> Result<R::Response, EtcdError> {
        let idle = self.idle_stream.lock().stream.take();
        let idle = idle.and_then(|stream| stream.downcast::<OpenStream<R>>().ok());
        if let Some(mut open) = idle.filter(|open| open.token.as_ref() == token)
            && open.requests.unbounded_send(request.clone()).is_ok()
        {
            match timeout(OPEN_STREAM_LIMIT, open.response()).await {
                Ok(Ok(response)) => {
                    self.keep_stream(open);
                    return Ok(response);
                }
                // The server has ended the stream.
                Ok(Err(_)) => {}
                // This may be a proxy that the configuration does not mention. It would not answer a new stream
                // either until it has ended this one.
                Err(_) => {
                    self.disable_idle_stream();
                    open.requests.close_channel();
                    if let Ok(Ok(response)) = timeout(STREAM_END_LIMIT, open.response()).await {
                        return Ok(response);
                    }
                }
            }
        }
        let mut open = Box::new(self.open_stream(request, token).await?);
        let response = open.response().await?;
        self.keep_stream(open);
        Ok(response)
    }

    async fn open_stream<R: GrpcRequest>(&self, request: R, token: Option<&Token>) -> Result<OpenStream<R>, EtcdError> {
        let (path, codec) = (PathAndQuery::from_static(R::PATH), ProstCodec::<R, R::Response>::default());
        let (requests, received) = unbounded();
        // The receiver exists, so this cannot fail.
        let _ = requests.unbounded_send(request);
        let response = self.grpc().await?.streaming(with_token(received, token), path, codec).await;
        let responses = response.map_err(|status| EtcdError::from_status(&status))?.into_inner();
        Ok(OpenStream { requests, responses, token: token.cloned() })
    }

    fn keep_stream<R: GrpcRequest>(&self, open: Box<OpenStream<R>>) {
        let mut idle = self.idle_stream.lock();
        if !idle.is_disabled {
            idle.stream = Some(open);
        }
    }

    /// Opens a watch on all keys below `prefix`, starting with the current revision. The server ends the watch when it
    /// loses its quorum; otherwise the watch would stay open without events. Each of the `progress_requests` asks for
    /// the current revision of the watch. The response is a message without events, sent after all earlier events.
    pub(super) async fn watch(
        &self,
        prefix: &str,
        progress_requests: UnboundedReceiver<()>,
        token: Option<&Token>,
    ) -> Result<WatchEvents, EtcdError> {
        let mut union = PbWatchRequestUnion::CreateRequest(Default::default());
        if let PbWatchRequestUnion::CreateRequest(create) = &mut union {
            create.key = prefix.into();
            create.range_end = range_end(prefix);
        }
        let create = PbWatchRequest { request_union: Some(union) };
        let progress_requests = progress_requests
            .map(|()| PbWatchRequest { request_union: Some(PbWatchRequestUnion::ProgressRequest(Default::default())) });
        let requests = stream::once(async { create }).chain(progress_requests).chain(stream::pending());
        let (keeps_open, dropped) = oneshot::channel();
        let mut request = with_token(requests.take_until(dropped), token);
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let codec = ProstCodec::<PbWatchRequest, PbWatchResponse>::default();
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let response = self.grpc().await?.streaming(request, path, codec).await;
        let messages = response.map_err(|status| EtcdError::from_status(&status))?.into_inner();
        Ok(WatchEvents { messages, _requests: keeps_open })
    }
}

/// A channel to the etcd server at this URL, for requests that are not about a cluster's keys. It connects at the first
/// request and after a failure, each time within `timeout`.
pub fn etcd_channel(url: &str, mut tls: ClientConfig, timeout: Duration) -> Result<Channel, String> {
    let address = url.trim_start_matches("https://");
    let origin: Uri = format!("https://{address}").parse().map_err(|error| format!("{url}: {error}"))?;
    let plain = Endpoint::from_shared(format!("http://{address}")).map_err(|error| format!("{url}: {error}"))?;
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let (tls, plain) = (Arc::new(tls), plain.origin(origin.clone()));
    Ok(plain.connect_with_connector_lazy(service_fn(move |_: Uri| {
        let opened = open(origin.clone(), FirstAddress::default(), Some(Arc::clone(&tls)), timeout);
        async move { opened.await.map(|(stream, _)| TokioIo::new(stream)) }
    })))
}

fn with_token<T>(message: T, token: Option<&Token>) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.clone());
    }
    request
}

pub(super) trait EtcdStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> EtcdStream for T {}

async fn open(
    uri: Uri,
    first: FirstAddress,
    tls: Option<Arc<ClientConfig>>,
    timeout: Duration,
) -> io::Result<(Box<dyn EtcdStream>, SocketAddr)> {
    let in_time = tokio::time::timeout(timeout, open_unbounded(uri, first, tls)).await;
    let late = || io::Error::new(io::ErrorKind::TimedOut, format!("no connection within {timeout:.1?}"));
    in_time.unwrap_or_else(|_| Err(late()))
}

/// Connects to the host, without a time limit. Returns the stream and the address of the server.
pub(super) async fn open_unbounded(
    uri: Uri,
    first: FirstAddress,
    tls: Option<Arc<ClientConfig>>,
) -> io::Result<(Box<dyn EtcdStream>, SocketAddr)> {
    let invalid = |text: &str| io::Error::new(io::ErrorKind::InvalidInput, format!("{uri}: {text}"));
    let host = uri.host().ok_or_else(|| invalid("no host"))?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let addresses = dial::resolve((host, uri.port_u16().unwrap_or(2379)), first).await?;
    let tcp = dial::connect(addresses).await?;
    let server = tcp.peer_addr()?;
    tcp.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok((Box::new(tcp), server)) };
    let name = ServerName::try_from(host.to_owned()).map_err(|_| invalid("not a host name"))?;
    Ok((Box::new(TlsConnector::from(tls).connect(name, tcp).await?), server))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class(code: Code, message: &str) -> &'static str {
        match EtcdError::from_status(&Status::new(code, message)) {
            EtcdError::NotConnected(_) => "not connected",
            EtcdError::NotServed(_) => "another server",
            EtcdError::OutcomeUnknown(_) => "lost",
            EtcdError::RetryLater(_) => "later",
            EtcdError::LeaseNotFound => "lease",
            EtcdError::Unauthenticated(_) => "token",
            EtcdError::BadCredentials(_) => "credentials",
            EtcdError::Refused(_) => "refused",
        }
    }

    #[test]
    fn errors_are_classified_by_text_before_the_code() {
        assert_eq!(class(Code::NotFound, "etcdserver: requested lease not found"), "lease");
        assert_eq!(class(Code::InvalidArgument, "etcdserver: user name is empty"), "token");
        assert_eq!(class(Code::Unauthenticated, "etcdserver: invalid auth token"), "token");
        assert_eq!(class(Code::PermissionDenied, "etcdserver: permission denied"), "token");
        let bad = "etcdserver: authentication failed, invalid user ID or password";
        assert_eq!(class(Code::InvalidArgument, bad), "credentials");
        assert_eq!(class(Code::Unavailable, "etcdserver: request timed out"), "lost");
        assert_eq!(class(Code::Unknown, "etcdserver: not a primary lessor"), "lost");
        assert_eq!(class(Code::DeadlineExceeded, "context deadline exceeded"), "later");
        assert_eq!(class(Code::FailedPrecondition, "etcdserver: not leader"), "later");
        for code in [Code::Unavailable, Code::FailedPrecondition] {
            assert_eq!(class(code, "etcdserver: rpc not supported for learner"), "another server");
            assert_eq!(class(code, "etcdserver: not capable"), "another server");
        }
        assert_eq!(class(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"), "refused");
        assert_eq!(class(Code::Unimplemented, ""), "refused");
        let page = "grpc-status header missing, mapped from HTTP status code 404";
        assert_eq!(class(Code::Unimplemented, page), "lost");
        assert_eq!(class(Code::Cancelled, "grpc: the client connection is closing"), "lost");
    }

    #[tokio::test]
    async fn a_refused_connection_is_not_connected() {
        let failure = Connection::connect("http://127.0.0.1:1", FirstAddress::default(), None, Duration::from_secs(5))
            .await
            .err()
            .unwrap();
        assert!(matches!(&failure, EtcdError::NotConnected(text) if text.contains("refused")), "{failure}");
    }
}
