//! The HTTP server of `web`: one page, and the stream of data for it.
//!
//! The page is read-only: the server accepts only `GET` and `HEAD`, and has no path that changes anything. Page, styles
//! and script are one file without external parts. [`access`] decides who may read it.
//!
//! All clients share one reader of the cluster, so many of them cost the members nothing. A client that reads slowly
//! skips data, because the stream contains only the newest view.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::stream;
use hyper::body::{Bytes, Incoming};
use hyper::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, REFERRER_POLICY, WWW_AUTHENTICATE,
    X_CONTENT_TYPE_OPTIONS,
};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use pgherd_api::CLUSTER_PAGE;
use pgherd_io::spawn;
use pgherd_io::web_page;

use access::{Access, AccessDenied};

pub(super) mod access;

/// Maximum number of connections. A new one then replaces the oldest one, whose page connects again by itself.
const MAX_CONNECTIONS: usize = 64;

/// Time limit for the head of a request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The server.
pub(super) struct WebServer {
    access: Access,
    /// The newest view as JSON.
    view: watch::Receiver<Arc<str>>,
    content_security_policy: HeaderValue,
}

impl WebServer {
    /// A server that sends these views.
    pub(super) fn new(access: Access, view: watch::Receiver<Arc<str>>) -> Self {
        let content_security_policy = HeaderValue::from_str(&web_page::security_policy(CLUSTER_PAGE))
            .unwrap_or(HeaderValue::from_static("default-src 'none'"));
        Self { access, view, content_security_policy }
    }

    /// Serves until the future is dropped.
    pub(super) async fn serve(self, listener: TcpListener) {
        let server = Arc::new(self);
        let mut connections: VecDeque<AbortOnDropHandle<()>> = VecDeque::new();
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                // Usually the process has too many open files. The pause keeps the loop from spinning.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            connections.retain(|connection| !connection.is_finished());
            if connections.len() >= MAX_CONNECTIONS {
                connections.pop_front();
            }
            connections.push_back(AbortOnDropHandle::new(spawn::task(Arc::clone(&server).connection(stream))));
        }
    }

    async fn connection(self: Arc<Self>, stream: TcpStream) {
        let service = service_fn(|request| {
            let response = self.respond(&request);
            async { Ok::<_, Infallible>(response) }
        });
        let mut http = hyper::server::conn::http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT);
        // An error means that the client has closed the connection, or sends no HTTP.
        let _ = http.serve_connection(TokioIo::new(stream), service).await;
    }

    fn respond(&self, request: &Request<Incoming>) -> Response<Body> {
        let mut response = match (self.access.check(request.headers()), request.method(), request.uri().path()) {
            (Err(AccessDenied { status, message }), ..) => text(status, message),
            (_, method, _) if ![Method::GET, Method::HEAD].contains(method) => {
                let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "this page is read-only");
                response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
                response
            }
            (_, _, "/") => content("text/html; charset=utf-8", CLUSTER_PAGE),
            (_, _, "/events") => content("text/event-stream", Body::from_stream(events(self.view.clone()))),
            _ => text(StatusCode::NOT_FOUND, "there is only the page /"),
        };
        let headers = response.headers_mut();
        headers.insert(CONTENT_SECURITY_POLICY, self.content_security_policy.clone());
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
        response
    }
}

fn content(content_type: &'static str, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn text(status: StatusCode, message: &'static str) -> Response<Body> {
    let mut response = content("text/plain; charset=utf-8", format!("{message}\n"));
    *response.status_mut() = status;
    if status == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static("Basic realm=\"pgherdctl web: any name, and the token as password\"");
        response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    }
    response
}

/// The newest view, and then each new one, as server-sent events. The page reconnects a second after an interruption.
fn events(view: watch::Receiver<Arc<str>>) -> impl futures::Stream<Item = Result<Bytes, Infallible>> {
    stream::unfold((view, "retry: 1000\n"), |(mut view, start)| async move {
        if start.is_empty() {
            view.changed().await.ok()?;
        }
        // JSON contains no newline, which would end the event.
        let event = format!("{start}data: {}\n\n", *view.borrow_and_update());
        Some((Ok(Bytes::from(event)), (view, "")))
    })
}

#[cfg(test)]
mod tests;
