//! A member whose REST API sends scripted responses and records the requests. It speaks plain HTTP over its own socket,
//! because many tests need missing or broken responses.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// A scripted response.
#[derive(Clone, Debug)]
pub(crate) enum FakeResponse {
    /// Status code and body.
    Status(u16, String),
    /// Keep the connection open without a response, as a suspended process does.
    Hang,
    /// Close the connection without a response.
    Close,
}

/// A received request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RecordedRequest {
    pub(crate) method: String,
    pub(crate) path: String,
    pub(crate) body: Option<Value>,
    pub(crate) authorization: Option<String>,
}

type Hook = Box<dyn FnMut(&RecordedRequest) + Send>;

/// Shared with the connections.
#[derive(Default)]
struct FakeMemberState {
    responses: VecDeque<(String, FakeResponse)>,
    requests: Vec<RecordedRequest>,
    is_frozen: bool,
    before_response: Option<Hook>,
}

/// The running server; dropping it closes the port.
pub(crate) struct FakeMember {
    pub(crate) port: u16,
    state: Arc<Mutex<FakeMemberState>>,
    task: JoinHandle<()>,
}

impl FakeMember {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let state = Arc::new(Mutex::new(FakeMemberState::default()));
        let shared = state.clone();
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, shared.clone()));
            }
        });
        Self { port, state, task }
    }

    /// The address as a member publishes it.
    pub(crate) fn api_url(&self) -> String {
        format!("http://127.0.0.1:{}/patroni", self.port)
    }

    /// Sets the response to the next request `METHOD /path`. Requests without a scripted response get 200 with an empty
    /// body.
    pub(crate) fn respond_to(&self, request: &str, response: FakeResponse) {
        self.state.lock().responses.push_back((request.to_owned(), response));
    }

    /// From now on the member does not respond to any request.
    pub(crate) fn freeze(&self) {
        self.state.lock().is_frozen = true;
    }

    /// Sets a function that is called with each request before the response is sent, except health checks
    /// (`/liveness`).
    pub(crate) fn before_response(&self, hook: impl FnMut(&RecordedRequest) + Send + 'static) {
        self.state.lock().before_response = Some(Box::new(hook));
    }

    /// The received requests without health checks.
    pub(crate) fn requests(&self) -> Vec<RecordedRequest> {
        let state = self.state.lock();
        state.requests.iter().filter(|request| request.path != "/liveness").cloned().collect()
    }

    /// The received requests as lines `METHOD /path BODY`.
    pub(crate) fn request_lines(&self) -> Vec<String> {
        let line = |request: RecordedRequest| match request.body {
            Some(body) => format!("{} {} {body}", request.method, request.path),
            None => format!("{} {}", request.method, request.path),
        };
        self.requests().into_iter().map(line).collect()
    }
}

impl Drop for FakeMember {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(mut stream: TcpStream, state: Arc<Mutex<FakeMemberState>>) {
    while let Some(request) = read_request(&mut stream).await {
        let response = {
            let mut state = state.lock();
            state.requests.push(request.clone());
            let key = format!("{} {}", request.method, request.path);
            let at = state.responses.iter().position(|(request, _)| *request == key);
            if state.is_frozen {
                FakeResponse::Hang
            } else if request.path == "/liveness" {
                FakeResponse::Status(200, String::new())
            } else {
                if let Some(hook) = state.before_response.as_mut() {
                    hook(&request);
                }
                at.and_then(|at| state.responses.remove(at))
                    .map_or(FakeResponse::Status(200, String::new()), |(_, response)| response)
            }
        };
        match response {
            FakeResponse::Status(status, body) => {
                let head = format!("HTTP/1.1 {status} Whatever\r\nContent-Length: {}\r\n\r\n", body.len());
                if stream.write_all(format!("{head}{body}").as_bytes()).await.is_err() {
                    return;
                }
            }
            FakeResponse::Hang => std::future::pending().await,
            FakeResponse::Close => return,
        }
    }
}

/// Reads one request. `None`: the connection was closed.
async fn read_request(stream: &mut TcpStream) -> Option<RecordedRequest> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?);
    }
    let head = String::from_utf8(head).ok()?;
    let mut lines = head.lines();
    let mut first = lines.next()?.split(' ');
    let (method, path) = (first.next()?.to_owned(), first.next()?.to_owned());
    let header = |name: &str| {
        head.lines().find_map(|line| {
            let (key, value) = line.split_once(':')?;
            key.eq_ignore_ascii_case(name).then(|| value.trim().to_owned())
        })
    };
    let mut body = vec![0; header("content-length").and_then(|length| length.parse().ok()).unwrap_or(0)];
    stream.read_exact(&mut body).await.ok()?;
    let body = (!body.is_empty()).then(|| serde_json::from_slice(&body).unwrap());
    Some(RecordedRequest { method, path, body, authorization: header("authorization") })
}
