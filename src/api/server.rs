//! The HTTP server: sockets, TLS, limits, and the headers that all responses have.
//!
//! A connection can send several read-only requests; it is closed after any other request. A client that is idle or
//! hangs occupies its connection for a bounded time. Everything that can be slow (a client, PostgreSQL, the DCS) has a
//! time limit, after which the server responds or closes the connection.
//!
//! The head of a request decides whether its client may use the route. Otherwise the body is never stored, nor is one
//! that no handler reads.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body as AxumBody;
use hyper::body::{Bytes, Incoming};
use hyper::ext::ReasonPhrase;
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderName, HeaderValue, SERVER, TRANSFER_ENCODING, USER_AGENT};
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::pki_types::CertificateDer;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use pgherd_cluster::access::{AccessRole, Requester};
use pgherd_config::RestApiConfig;
use pgherd_io::clock::{Clock, SystemClock};
use pgherd_io::tls;

use super::access::{Caller, MemberAddresses, RestSettings};
use super::bodies::{BodyBuffers, BodyLimits};
use super::connection_limiter::{Activity, ConnectionLimiter, ConnectionLimits, ConnectionPermit};
use super::gateway::Verified;
use super::health::parse_query;
use super::identity::{Proof, check_role};
use super::open_runs;
use super::permissions::{Needs, Route, route};
use super::record::{Origin, Refusals, answer_and_record};
use super::request::ApiRequest;
use super::rest_backend::RestBackend;
use super::routes::role_for_body;
use super::wire::{ApiResponse, ResponseShape};

/// Maximum size of a request's head, and of a connection's read and write buffers, in bytes.
const HEAD_BYTES: usize = 8 << 10;

/// Minimum number of connections that can wait to be accepted. Further clients only succeed with their next attempt, a
/// second later.
const MIN_BACKLOG: u32 = 1024;

/// Limits for connections.
#[derive(Clone, Copy, Debug)]
pub struct ServerLimits {
    /// Number of connections.
    pub connection_limits: ConnectionLimits,
    /// Time limit for the TLS handshake, and again for the head of a request, unless the settings have one.
    pub head: Duration,
    /// The same if most connections are in use.
    pub scarce_head: Duration,
    /// Limits for bodies.
    pub body: BodyLimits,
    /// Time limit for the client to receive a response.
    pub drain: Duration,
    /// After the last response: how long the client may take to send more data or to close the connection.
    pub linger: Duration,
    /// Time for running requests to finish when the server is stopped.
    pub grace: Duration,
}

impl Default for ServerLimits {
    fn default() -> Self {
        Self {
            connection_limits: ConnectionLimits::default(),
            head: Duration::from_secs(10),
            scarce_head: Duration::from_secs(2),
            body: BodyLimits::default(),
            drain: Duration::from_secs(30),
            linger: Duration::from_secs(1),
            grace: Duration::from_millis(500),
        }
    }
}

/// The REST server.
#[derive(Clone)]
pub struct RestServer {
    node: Arc<dyn RestBackend>,
    settings: watch::Receiver<Arc<RestSettings>>,
    limits: ServerLimits,
    bodies: BodyBuffers,
    refusals: Arc<Refusals>,
}

/// Opens the listening socket of `restapi.listen`. For all addresses it uses one socket for IPv6 and IPv4, or an IPv4
/// socket if there is no IPv6.
///
/// # Errors
///
/// Fails if the address is invalid or in use, or does not belong to this machine.
pub async fn bind(config: &RestApiConfig) -> io::Result<TcpListener> {
    let invalid =
        |what: &str| io::Error::new(io::ErrorKind::InvalidInput, format!("restapi.listen `{}` {what}", config.listen));
    let failed =
        |error: io::Error| io::Error::new(error.kind(), format!("cannot listen on {}: {error}", config.listen));
    let (host, port) = config.listen_address().map_err(|why| io::Error::new(io::ErrorKind::InvalidInput, why))?;
    let backlog = config.request_queue_size.max(MIN_BACKLOG);
    if host.is_empty() || host == "*" {
        let any_v6 = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        return listen_on(any_v6, backlog)
            .or_else(|_| listen_on(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)), backlog))
            .map_err(failed);
    }
    let mut last = invalid("does not resolve to an address");
    for address in tokio::net::lookup_host((host, port)).await.map_err(failed)? {
        match listen_on(address, backlog) {
            Ok(listener) => return Ok(listener),
            Err(error) => last = failed(error),
        }
    }
    Err(last)
}

fn listen_on(address: SocketAddr, backlog: u32) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() && address.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED) {
        socket.set_only_v6(false)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(i32::try_from(backlog).unwrap_or(i32::MAX))?;
    TcpListener::from_std(socket.into())
}

impl RestServer {
    /// Creates a server with the default limits.
    pub fn new(node: Arc<dyn RestBackend>, settings: watch::Receiver<Arc<RestSettings>>) -> Self {
        let limits = ServerLimits::default();
        Self { node, settings, limits, bodies: BodyBuffers::new(limits.body), refusals: Arc::default() }
    }

    /// Replaces the limits.
    #[cfg(test)]
    pub fn with_limits(self, limits: ServerLimits) -> Self {
        Self { limits, bodies: BodyBuffers::new(limits.body), ..self }
    }

    /// Accepts and serves connections until `shutdown`, then gives running requests a short time to finish. Changed
    /// settings, including certificates, apply to new connections.
    pub async fn run(self, listener: TcpListener, shutdown: CancellationToken) {
        let (limiter, member_addresses) =
            (ConnectionLimiter::new(self.connection_limits()), Arc::new(MemberAddresses::default()));
        let mut connections = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                biased;
                () = shutdown.cancelled() => break,
                Some(ended) = connections.join_next() => {
                    note_panic(ended);
                    continue;
                }
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, address)) => {
                    if member_addresses.is_refresh_due() {
                        let (known, view) = (Arc::clone(&member_addresses), self.node.snapshot());
                        connections.spawn(async move { known.refresh(view.as_deref()).await });
                    }
                    limiter.set_limits(self.connection_limits());
                    let Some(permit) = limiter.acquire(address.ip(), member_addresses.contains(address.ip())) else {
                        continue;
                    };
                    let server = self.clone();
                    connections.spawn(async move {
                        // After a burst, many tasks exist whose connections are replaced already. So the large state
                        // of a connection is allocated only when its task runs.
                        let connection = Box::pin(server.connection(stream, address, &permit));
                        tokio::select! {
                            biased;
                            () = permit.revoked() => tracing::debug!(%address, "replaced by another REST connection"),
                            () = connection => {}
                        }
                    });
                }
                Err(error) => {
                    // Usually the process has too many open files. The pause keeps the loop from spinning.
                    tracing::warn!(%error, "cannot accept a connection to the REST API");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
        drop(listener);
        let all_ended = async { while connections.join_next().await.is_some() {} };
        if tokio::time::timeout(self.limits.grace, all_ended).await.is_err() {
            connections.abort_all();
        }
    }

    /// Returns the limits for the number of connections, which depend on whether TLS is on.
    fn connection_limits(&self) -> ConnectionLimits {
        let connection_limits = self.limits.connection_limits;
        if self.settings.borrow().tls.is_some() { connection_limits.for_tls() } else { connection_limits }
    }

    async fn connection(&self, stream: TcpStream, address: SocketAddr, permit: &ConnectionPermit) {
        if let Err(error) = set_socket_options(&stream) {
            tracing::debug!(%address, %error, "cannot set socket options");
        }
        let tls = self.settings.borrow().tls.clone();
        let Some(tls) = tls else {
            return self.exchange(stream, address, &[], permit).await;
        };
        let handshake = TlsAcceptor::from(tls.config).accept(stream);
        let limit = self.head_timeout(permit, |settings| settings.handshake_timeout);
        match tokio::time::timeout(limit, handshake).await {
            Ok(Ok(stream)) => {
                let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
                self.exchange(stream, address, &chain, permit).await;
            }
            Ok(Err(error)) => tracing::debug!(%address, %error, "TLS handshake failed"),
            Err(_) => tracing::debug!(%address, "TLS handshake took too long"),
        }
    }

    /// Returns the time limit for the TLS handshake and for the head of a request.
    fn head_timeout(&self, permit: &ConnectionPermit, setting: fn(&RestSettings) -> Option<Duration>) -> Duration {
        let limit = setting(&self.settings.borrow()).unwrap_or(self.limits.head);
        if permit.is_scarce() { limit.min(self.limits.scarce_head) } else { limit }
    }

    /// Serves the requests of a connection. `chain`: the client's certificate and its issuers; empty if the client has
    /// none.
    async fn exchange<S>(
        &self,
        stream: S,
        address: SocketAddr,
        chain: &[CertificateDer<'static>],
        permit: &ConnectionPermit,
    ) where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let (answered, answers) = watch::channel(false);
        let is_answering = AtomicBool::new(false);
        let service = service_fn(|request: Request<Incoming>| {
            let (answered, is_answering) = (&answered, &is_answering);
            Box::pin(async move {
                is_answering.store(true, Ordering::Relaxed);
                // Use the current settings for each request: changed access rules must apply to open connections, too.
                let settings = Arc::clone(&self.settings.borrow());
                // Verify the certificate again, too: a reload may have removed its CA.
                let has_certificate = settings.tls.as_ref().is_some_and(|tls| tls.accepts(chain));
                let stays = may_ask_again(&request) && (has_certificate || chain.is_empty());
                let name = chain.first().filter(|_| has_certificate).map(tls::subject_name);
                let line = format!("{} {}", request.method(), request.uri());
                let answer = self.handle(request, address.ip(), name.as_deref(), &settings, permit).await;
                let mut response = self.respond(&answer, &settings);
                tracing::debug!(client = %address, request = line, status = response.status().as_u16(), "REST request");
                if !stays {
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
                permit.set_activity(Activity::Idle);
                is_answering.store(false, Ordering::Relaxed);
                answered.send_replace(true);
                Ok::<_, Infallible>(response)
            })
        });
        let mut connection = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.head_timeout(permit, |settings| settings.request_timeout))
            .max_buf_size(HEAD_BYTES)
            // A client may close its sending side after the request.
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service);
        let ended = tokio::select! {
            biased;
            ended = poll_fn(|context| connection.poll_without_shutdown(context)) => ended,
            () = self.response_timeout(answers, &is_answering) => {
                return tracing::debug!(%address, "the client did not take its answer");
            }
        };
        let parts = connection.into_parts();
        let mut stream = parts.io.into_inner();
        if let Err(error) = ended {
            tracing::debug!(%address, %error, "REST connection ended early");
            let code = match &parts.read_buf[..] {
                // A client that has begun a request gets a response; an idle connection is closed without one.
                [_, ..] if error.is_timeout() => Some(StatusCode::REQUEST_TIMEOUT),
                [b'P', b'R', b'I', b' ', ..] => Some(StatusCode::HTTP_VERSION_NOT_SUPPORTED),
                _ => None,
            };
            if let Some(answer) = code.map(raw_error_response) {
                let _ = tokio::time::timeout(self.limits.grace, stream.write_all(answer.as_bytes())).await;
            }
        }
        let _ = self.close_gracefully(stream).await;
    }

    /// Closes a connection so that the client receives the last response. Reads what the client is still sending, such
    /// as a refused body: closing a socket with unread data would make the client's system discard the response.
    async fn close_gracefully(&self, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
        let drain = async {
            stream.shutdown().await?;
            let mut unread = vec![0; 4096];
            while tokio::time::timeout(self.limits.linger, stream.read(&mut unread)).await?? > 0 {}
            Ok(())
        };
        tokio::time::timeout(self.limits.body.time, drain).await?
    }

    fn respond(&self, answer: &ApiResponse, settings: &RestSettings) -> Response<AxumBody> {
        let held = answer.content().map(|(content_type, text)| Ok((content_type, self.bodies.buffer_response(text)?)));
        match held.transpose() {
            Ok(content) => to_http(answer, content, settings),
            // This response is short, so it always fits.
            Err(refusal) => self.respond(&refusal, settings),
        }
    }

    /// Returns when the client has not received its response in time.
    async fn response_timeout(&self, mut answered: watch::Receiver<bool>, is_answering: &AtomicBool) {
        loop {
            match tokio::time::timeout(self.limits.drain, answered.changed()).await {
                Ok(Ok(())) => {}
                Err(_) if !*answered.borrow() || is_answering.load(Ordering::Relaxed) => {}
                Ok(Err(_)) | Err(_) => return,
            }
        }
    }

    /// Handles a request. `certificate`: the common name of the client's verified one.
    async fn handle(
        &self,
        request: Request<Incoming>,
        address: IpAddr,
        certificate: Option<&str>,
        settings: &RestSettings,
        permit: &ConnectionPermit,
    ) -> ApiResponse {
        let (head, body) = request.into_parts();
        let Some(route) = route(&head.method, head.uri.path()) else { return ApiResponse::unsupported(&head.method) };
        let mut origin = Origin::of(head.method.as_str(), head.uri.path(), &head.headers);
        let requester = Requester { login: None, address: address.to_canonical().to_string() };
        let mut client = Verified { requester, role: AccessRole::Look };
        let answer = async {
            if route.needs != Needs::Nothing {
                settings.check_source(&Caller::of(&head, route, address), self.node.snapshot().as_deref()).await?;
            }
            if let Needs::Role(role) = route.needs {
                let proof = Proof::of(&head.headers, certificate);
                let identified = settings.logins.identify(&proof, &*self.node, role).await;
                (client.requester.login, client.role) = identified.inspect_err(|_| {
                    origin.actor = proof.user().map(str::to_owned).or(origin.actor.take());
                })?;
                check_role(&client, role)?;
            }
            self.serve(route, (head, body), &client, origin.clone(), permit).await
        };
        let answer = answer.await.unwrap_or_else(|refusal| refusal);
        self.refusals.note(&*self.node, &origin, &client.requester, &answer).await;
        answer
    }

    /// Reads the body of a request whose head has passed the access checks, and answers it.
    async fn serve(
        &self,
        route: Route,
        (head, body): (Parts, Incoming),
        client: &Verified,
        origin: Origin,
        permit: &ConnectionPermit,
    ) -> Result<ApiResponse, ApiResponse> {
        // A restart whose conditions were ignored would be a different command.
        if route.endpoint.has_optional_body() && head.headers.contains_key(TRANSFER_ENCODING) {
            return Err(ApiResponse::error_page(StatusCode::LENGTH_REQUIRED));
        }
        let limit = self.settings.borrow().request_timeout.unwrap_or(self.limits.body.time);
        let (body, _memory) = self.bodies.read(route, &head.headers, AxumBody::new(body), limit).await?;
        permit.set_activity(if route.changes_something() { Activity::Command } else { Activity::ReadRequest });
        let request = ApiRequest {
            route,
            is_get: head.method == Method::GET,
            path: head.uri.path().to_owned(),
            query: head.uri.query().map(parse_query).unwrap_or_default(),
            body,
            now_ms: SystemClock.now_ms(),
        };
        role_for_body(&*self.node, &request).map_or(Ok(()), |role| check_role(client, role))?;
        open_runs::check(&*self.node, &request, client).await?;
        let deadline = route.endpoint.deadline(&self.node.facts().dynamic);
        let answer = tokio::time::timeout(deadline, answer_and_record(&*self.node, &request, client, origin));
        answer.await.map_err(|_| {
            let message = format!("no result within {} s; what was begun may go on", deadline.as_secs());
            ApiResponse::text(StatusCode::SERVICE_UNAVAILABLE, message)
        })
    }
}

/// Whether the connection stays open for another request. Not for Patroni's agents: their requests are so rare that the
/// server would close the idle connection just when they use it again.
fn may_ask_again(request: &Request<Incoming>) -> bool {
    let is_patroni = request.headers().get(USER_AGENT).is_some_and(|name| name.as_bytes().starts_with(b"Patroni/"));
    matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS) && !is_patroni
}

/// Returns an error page for a connection without a valid request.
fn raw_error_response(code: StatusCode) -> String {
    let (content_type, page) = ApiResponse::error_page(code).content().unwrap_or_default();
    let length = page.len();
    format!(
        "HTTP/1.1 {code}\r\nConnection: close\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\n\r\n{page}"
    )
}

fn note_panic(ended: Result<(), tokio::task::JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a REST request ended in a panic; this is a bug");
    }
}

/// Detects within seconds that the client's host is gone, even while a response is being sent.
fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    let keepalive =
        TcpKeepalive::new().with_time(Duration::from_secs(3)).with_interval(Duration::from_secs(2)).with_retries(3);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_tcp_user_timeout(Some(Duration::from_secs(10)))?;
    stream.set_nodelay(true)
}

/// Creates the HTTP response with its headers and body.
fn to_http(
    answer: &ApiResponse,
    content: Option<(&'static str, Bytes)>,
    settings: &RestSettings,
) -> Response<AxumBody> {
    let mut response = Response::new(AxumBody::empty());
    *response.status_mut() = answer.status;
    let headers = response.headers_mut();
    if content.is_some()
        && let Ok(name) = HeaderValue::from_str(&settings.server_name)
    {
        headers.insert(SERVER, name);
    }
    for (name, value) in &answer.headers {
        if let (Ok(name), Ok(value)) = (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_str(value)) {
            headers.insert(name, value);
        }
    }
    match &answer.shape {
        ResponseShape::Full { .. } => headers.extend(settings.extra_headers.iter().cloned()),
        ResponseShape::StatusOnly => {}
        ResponseShape::StatusLine { reason } => {
            response.extensions_mut().insert(ReasonPhrase::from_static(reason.as_bytes()));
        }
        ResponseShape::ErrorPage { reason } => {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
            if let Ok(reason) = ReasonPhrase::try_from(reason.as_bytes()) {
                response.extensions_mut().insert(reason);
            }
        }
    }
    if let Some((content_type, body)) = content {
        response.headers_mut().entry(CONTENT_TYPE).or_insert(HeaderValue::from_static(content_type));
        *response.body_mut() = AxumBody::from(body);
    }
    response
}

#[cfg(test)]
#[path = "server/role_tests.rs"]
mod role_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
#[path = "server/tls_tests.rs"]
mod tls_tests;
