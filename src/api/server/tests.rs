use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::client::{Client, ClientError};
use crate::fake::{FakeNode, RecordedCall, dynamic, object};
use crate::rest_backend::{CommandReply, FailsafeRefusal, FailsafeRequest, NodeCommand};
use pgherd_cluster::{Lsn, Operation, OperationResult, PeerAnswer, RestartRequest, Version};
use pgherd_config::{CtlConfig, Secret, VerifyClient};

pub(super) fn config() -> RestApiConfig {
    RestApiConfig {
        listen: "127.0.0.1:0".to_owned(),
        connect_address: String::new(),
        authentication: None,
        certfile: None,
        keyfile: None,
        keyfile_password: None,
        cafile: None,
        ciphers: None,
        verify_client: VerifyClient::None,
        certificate_roles: None,
        allowlist: Vec::new(),
        allowlist_include_members: false,
        http_extra_headers: BTreeMap::new(),
        https_extra_headers: BTreeMap::new(),
        request_queue_size: 5,
        handshake_timeout: None,
        request_timeout: None,
        server_tokens: "original".to_owned(),
    }
}

/// A server on a free port. It stops when dropped.
pub(super) struct TestServer {
    pub(super) node: Arc<FakeNode>,
    pub(super) address: SocketAddr,
    pub(super) settings: watch::Sender<Arc<RestSettings>>,
    shutdown: CancellationToken,
    task: Option<tokio::task::JoinHandle<()>>,
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

impl TestServer {
    pub(super) async fn start(node: FakeNode, config: &RestApiConfig) -> Self {
        Self::start_with(node, config, ServerLimits::default()).await
    }

    async fn start_with(node: FakeNode, config: &RestApiConfig, limits: ServerLimits) -> Self {
        let listener = bind(config).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (settings, receiver) = watch::channel(Arc::new(RestSettings::load(config).await.unwrap()));
        let (node, shutdown) = (Arc::new(node), CancellationToken::new());
        let server = RestServer::new(node.clone(), receiver).with_limits(limits);
        let task = Some(tokio::spawn(server.run(listener, shutdown.clone())));
        Self { node, address, settings, shutdown, task }
    }

    /// Sends text and returns the whole response.
    pub(super) async fn raw(&self, request: &str) -> String {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        let read = stream.read_to_string(&mut answer);
        tokio::time::timeout(Duration::from_secs(20), read).await.expect("an answer in time").unwrap();
        answer
    }

    /// Sends a request. Returns the status code, the head in lower case, and the body.
    async fn ask(&self, method: &str, target: &str, body: Option<&str>) -> (u16, String, String) {
        let length = body.map(|body| format!("Content-Length: {}\r\n", body.len())).unwrap_or_default();
        let request = format!(
            "{method} {target} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{length}\r\n{}",
            body.unwrap_or_default()
        );
        parse_response(&self.raw(&request).await)
    }

    async fn code(&self, method: &str, target: &str) -> u16 {
        self.ask(method, target, None).await.0
    }

    async fn send(&self, method: &str, target: &str, body: &str) -> (u16, String) {
        let (code, _, body) = self.ask(method, target, Some(body)).await;
        (code, body)
    }
}

pub(super) fn parse_response(answer: &str) -> (u16, String, String) {
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no head in {answer:?}"));
    let code = head.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status line");
    (code, head.to_lowercase(), body.to_owned())
}

async fn leader() -> TestServer {
    TestServer::start(FakeNode::leader(), &config()).await
}

#[tokio::test]
async fn statuses_and_health_checks() {
    let server = leader().await;
    let (code, head, body) = server.ask("GET", "/patroni/whatever", None).await;
    assert_eq!(code, 200);
    assert!(head.contains("content-type: application/json") && head.contains("connection: close"), "{head}");
    assert!(body.starts_with(r#"{"state": "running", "postmaster_start_time": "2026"#), "{body}");
    let (code, _, body) = server.ask("GET", "/no/such/path", None).await;
    assert_eq!(code, 503);
    assert!(body.starts_with(r#"{"state": "running""#), "{body}");
    assert_eq!(server.code("GET", "/").await, 200);
    assert_eq!(server.code("GET", "/switchover").await, 503);
    let (code, head, body) = server.ask("HEAD", "/primary", None).await;
    assert_eq!((code, body.as_str()), (200, ""));
    assert!(!head.contains("content-type") && !head.contains("server:"), "{head}");
    assert_eq!(server.ask("OPTIONS", "/replica", None).await.0, 503);
    assert_eq!(server.code("HEAD", "/patroni").await, 503);
    let (code, head, body) = server.ask("GET", "/journal", None).await;
    assert_eq!((code, body.as_str()), (200, "{\"seen\":1}\n{\"seen\":2}\n"));
    assert!(head.contains("content-type: application/x-ndjson"), "{head}");
    let (code, _, body) = server.ask("GET", "/events?from=7", None).await;
    assert_eq!((code, body.as_str()), (200, "{\"from\": Some(7)}\n"));
    assert_eq!(server.code("GET", "/events?from=x").await, 400);
    let (code, _, body) = server.ask("GET", "/postgres_log?since=3&until=5", None).await;
    assert_eq!((code, body.as_str()), (200, "3 5"));
    assert_eq!(server.code("GET", "/postgres_log?since=x").await, 400);
    assert_eq!(server.code("GET", "/postgres_log?since=5&until=3").await, 503);
    let (code, _, body) = server.ask("GET", "/server_health", None).await;
    assert!(code == 200 && body.contains(r#""xid_age": 7"#), "{body}");
    assert_eq!(server.code("GET", "/backup_config").await, 404, "no backups are configured");
    let (code, head, body) = server.ask("GET", "/liveness", None).await;
    assert_eq!((code, body.as_str()), (200, ""));
    assert!(!head.contains("content-type"), "{head}");
    assert_eq!(server.code("GET", "/readiness").await, 200);
    let replica = TestServer::start(FakeNode::replica(), &config()).await;
    assert_eq!(replica.code("GET", "/replica?lag=1MB&tag_a=").await, 200);
    assert_eq!(replica.code("GET", "/replica?tag_a=1").await, 503);
}

#[tokio::test]
async fn documents() {
    let server = leader().await;
    let (code, _, body) = server.ask("GET", "/cluster", None).await;
    assert_eq!(code, 200);
    assert!(body.starts_with(r#"{"members": [{"name": "pg1", "role": "leader", "state": "running""#), "{body}");
    assert_eq!(server.ask("GET", "/history", None).await.2, "[]");
    assert_eq!(server.ask("GET", "/config", None).await.2, r#"{"ttl": 30}"#);
    assert_eq!(server.ask("GET", "/failsafe", None).await.2, "{}");
    let (code, head, body) = server.ask("GET", "/metrics", None).await;
    assert_eq!(code, 200);
    assert!(head.contains("content-type: text/plain"));
    assert!(body.contains("patroni_primary{scope=\"demo\",name=\"pg1\"} 1\n"));
    assert!(body.contains("\npgherd_failover_candidates{scope=\"demo\",name=\"pg1\"} 1\n"), "{body}");
    assert!(body.contains("\npgherd_forecast_seconds{scope=\"demo\",name=\"pg1\",fault=\"host\"} 27.6\n"), "{body}");
    server.node.facts.lock().failsafe = None;
    assert_eq!(server.code("GET", "/failsafe").await, 502);
    server.node.view.lock().as_mut().unwrap().config = None;
    assert_eq!(server.code("GET", "/config").await, 502);
    assert_eq!(server.send("PATCH", "/config", "{\"a\": 1}").await.0, 503);
}

#[tokio::test]
async fn settings_of_the_snapshot_apply_before_the_loop_has_applied_them() {
    let server = leader().await;
    server.node.set(json!({"pause": true}));
    server.node.facts.lock().dynamic = Arc::new(dynamic(json!({})));
    assert!(server.ask("GET", "/patroni", None).await.2.contains(r#""pause": true"#));
    assert!(server.ask("GET", "/cluster", None).await.2.contains(r#""pause": true"#));
    let (code, message) = server.send("POST", "/switchover", r#"{"leader": "pg1"}"#).await;
    assert_eq!(code, 400, "{message}");
}

#[tokio::test]
async fn requests_fail_at_once_if_the_dcs_is_unreachable() {
    let server = leader().await;
    *server.node.view.lock() = None;
    for (method, target, body) in [
        ("GET", "/cluster", ""),
        ("GET", "/history", ""),
        ("GET", "/config", ""),
        ("PATCH", "/config", "{\"a\": 1}"),
        ("PUT", "/config", "{\"a\": 1}"),
        ("POST", "/switchover", "{\"leader\": \"pg1\"}"),
        ("POST", "/failover", "{\"candidate\": \"pg2\"}"),
        ("DELETE", "/switchover", ""),
        ("POST", "/restart", "{\"schedule\": \"2099-01-01T00:00Z\"}"),
    ] {
        let (code, text) = server.send(method, target, body).await;
        assert_eq!((code, text.as_str()), (503, "DCS is not accessible: 127.0.0.1:2379"), "{method} {target}");
    }
    assert_eq!(server.code("GET", "/primary").await, 200);
    assert_eq!(server.code("GET", "/async").await, 503);
}

#[tokio::test]
async fn configuration_is_patched_and_replaced() {
    let server = leader().await;
    let node = &server.node;
    assert_eq!(
        server.send("PATCH", "/config", r#"{"pause": true}"#).await,
        (200, r#"{"ttl": 30, "pause": true}"#.into())
    );
    let written = object(json!({"ttl": 30, "pause": true}));
    assert_eq!(node.calls(), [RecordedCall::Config(written, Some(Version::new(7))), RecordedCall::Wake]);
    assert_eq!(server.send("PATCH", "/config", r#"{"ttl": "30", "no": null}"#).await.0, 200);
    assert_eq!(node.calls(), [RecordedCall::Wake], "nothing changed, nothing written");
    let over = r#"{"pause": true, "pause_until": "2020-01-01T00:00:00Z"}"#;
    let refusal = "Cannot schedule end of maintenance mode in the past";
    assert_eq!(server.send("PATCH", "/config", over).await, (422, refusal.into()));
    assert!(node.calls().is_empty());
    let stored = r#"{"ttl": 30, "pause_until": "2099-01-31T04:00:00+00:00"}"#;
    let answer = server.send("PATCH", "/config", r#"{"pause_until": "2099/01/31 04:00 UTC"}"#).await;
    assert_eq!(answer, (200, stored.into()), "in a format that the agents read");
    node.calls();
    assert_eq!(server.send("PUT", "/config", r#"{"x": null}"#).await, (200, r#"{"x": null}"#.into()));
    assert_eq!(node.calls()[0], RecordedCall::Config(object(json!({"x": null})), None));
    assert_eq!(server.send("PUT", "/config", r#"{"ttl": 30}"#).await.0, 200);
    assert_eq!(node.calls(), [RecordedCall::Wake]);
    *node.accepts_writes.lock() = false;
    assert_eq!(server.send("PATCH", "/config", r#"{"a": 1}"#).await.0, 409);
    assert_eq!(server.send("PUT", "/config", r#"{"a": 1}"#).await.0, 502);
}

/// The operations that a request is recorded as.
async fn recorded(server: &TestServer, request: &str, headers: &str, body: &str) -> Vec<Operation> {
    let length = format!("Content-Length: {}\r\n", body.len());
    server.raw(&format!("{request} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{length}{headers}\r\n{body}")).await;
    std::mem::take(&mut *server.node.operations.lock()).iter().cloned().collect()
}

#[tokio::test]
async fn the_record_of_a_request_has_its_reason_members_and_outcome() {
    let server = leader().await;
    let members = |operation: &Operation| operation.members.iter().map(ToString::to_string).collect::<Vec<_>>();
    let operations = recorded(&server, "POST /restart", "Pgherd-Reason: new kernel\r\n", "").await;
    let [ended] = operations.as_slice() else { panic!("{operations:?}") };
    assert_eq!((ended.command.as_str(), ended.reason.as_deref()), ("restart", Some("new kernel")));
    assert_eq!((ended.actor.as_deref(), ended.id.len()), (Some("127.0.0.1"), 6));
    assert_eq!((members(ended).join(" ").as_str(), ended.leader.as_deref()), ("pg1", Some("pg1")));
    assert_eq!(ended.outcome.as_ref().map(|outcome| outcome.result), Some(OperationResult::Done));

    let actor = "Pgherd-Actor: deploy 17\r\n";
    let later = r#"{"leader": "pg1", "candidate": "pg1", "scheduled_at": "2099-01-01T00:00Z"}"#;
    let refused = recorded(&server, "POST /switchover", actor, later).await.pop().unwrap();
    assert_eq!((refused.actor.as_deref(), members(&refused).join(" ").as_str()), (Some("deploy 17"), "pg1"));
    assert_eq!(refused.scheduled_at.as_deref(), Some("2099-01-01T00:00Z"));
    assert_eq!(refused.outcome.map(|outcome| outcome.result), Some(OperationResult::Failed));
}

#[tokio::test]
async fn commands_and_their_codes() {
    let server = leader().await;
    let node = &server.node;
    let reply = |reply: CommandReply| *node.reply.lock() = reply;
    assert_eq!(server.send("POST", "/reload", "ignored").await, (202, "reload scheduled".into()));
    assert_eq!(node.calls(), [RecordedCall::Reload]);
    reply(CommandReply::Ok("restarted successfully".into()));
    let (code, head, body) = server.ask("POST", "/restart", None).await;
    assert_eq!((code, body.as_str()), (200, "restarted successfully"));
    assert!(head.contains("content-type: text/html"));
    assert_eq!(node.calls(), [RecordedCall::NodeCommand(NodeCommand::Restart(RestartRequest::default()))]);
    reply(CommandReply::Refused("restart already in progress".into()));
    assert_eq!(server.send("POST", "/restart", "{}").await, (503, "restart already in progress".into()));
    let later = r#"{"schedule": "2099-01-01T00:00Z"}"#;
    assert_eq!(server.send("POST", "/restart", later).await.0, 409);
    reply(CommandReply::Ok("Restart scheduled".into()));
    assert_eq!(server.send("POST", "/restart", later).await, (202, "Restart scheduled".into()));
    assert_eq!(server.send("POST", "/restart", r#"{"x": 1}"#).await.0, 400);
    assert_eq!(server.code("DELETE", "/restart").await, 200);
    reply(CommandReply::Refused("no restarts are scheduled".into()));
    assert_eq!(server.code("DELETE", "/restart").await, 404);
    assert_eq!(server.send("POST", "/reinitialize", r#"{"force": true}"#).await.0, 503);
    assert!(
        matches!(node.calls()[..], [.., RecordedCall::NodeCommand(NodeCommand::Reinitialize(request))] if request.force)
    );
    assert_eq!(server.send("DELETE", "/switchover", "").await, (404, "no switchover is scheduled".into()));
    assert_eq!(server.code("POST", "/sigterm").await, 202);
    reply(CommandReply::Refused("it leads".into()));
    assert_eq!(server.send("POST", "/leave", "").await, (412, "it leads".into()));
    reply(CommandReply::Ok("forgotten".into()));
    assert_eq!(server.code("DELETE", "/members/node%201+").await, 200);
    assert_eq!(
        node.calls(),
        [NodeCommand::Leave, NodeCommand::Forget("node 1+".into())].map(RecordedCall::NodeCommand)
    );
    assert_eq!(server.code("DELETE", "/members").await, 400);
    node.set(json!({"pause": true}));
    let paused = (500, "Can't schedule restart in the paused state".to_owned());
    assert_eq!(server.send("POST", "/restart", later).await, paused);
}

#[tokio::test]
async fn bodies_and_methods_that_are_refused() {
    let server = leader().await;
    for (method, target, body, code) in [
        ("POST", "/switchover", None, 411),
        ("PATCH", "/config", None, 411),
        ("POST", "/switchover", Some(""), 400),
        ("POST", "/switchover", Some("{}"), 400),
        ("POST", "/switchover", Some("[1]"), 400),
        ("POST", "/failover", Some("{"), 400),
        ("POST", "/restart", Some("null"), 400),
        ("POST", "/reinitialize", Some("x"), 400),
        ("POST", "/nothing", Some("{}"), 501),
        ("DELETE", "/failover", None, 501),
        ("TRACE", "/", None, 501),
    ] {
        let (got, head, page) = server.ask(method, target, body).await;
        assert_eq!(got, code, "{method} {target} {body:?}");
        assert!(head.contains("content-type: text/html;charset=utf-8"), "{head}");
        assert!(page.contains(&format!("Error code: {code}")), "{page}");
    }
    let answer = server.raw("POST /x HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 501 Unsupported method ('POST')\r\n"), "{answer}");
    let long = "POST /restart HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999\r\n\r\n";
    assert!(server.raw(long).await.contains(" 413 "));
    let chunked = "POST /switchover HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n";
    assert!(server.raw(chunked).await.contains(" 411 "));
    assert!(server.raw("GET /patroni HTTP/1.0\r\n\r\n").await.contains(" 200 OK"));
    assert!(server.node.calls().is_empty());
}

#[tokio::test]
async fn requests_that_change_something_need_credentials() {
    let mut config = config();
    config.authentication = Some(("u".to_owned(), Secret::new("pä:ss")));
    config.server_tokens = "Minimal".to_owned();
    config.http_extra_headers.insert("X-Extra".to_owned(), "yes".to_owned());
    let server = TestServer::start(FakeNode::leader(), &config).await;
    let (code, head, body) = server.ask("POST", "/reload", None).await;
    assert_eq!((code, body.as_str()), (401, "no auth header received"));
    assert!(head.contains("www-authenticate: basic realm=\"patroni\"") && head.contains("x-extra: yes"), "{head}");
    assert!(head.contains("server: patroni/4.1.6"), "{head}");
    for wrong in ["Basic x", "basic dTpww6Q6c3M=", "Basic  dTpww6Q6c3M=", "Bearer x", "Basic dTpww6Q6c3M"] {
        let request = format!("POST /reload HTTP/1.1\r\nHost: x\r\nAuthorization: {wrong}\r\n\r\n");
        let (code, _, body) = parse_response(&server.raw(&request).await);
        assert_eq!((code, body.as_str()), (401, "not authenticated"), "{wrong}");
    }
    assert_eq!(server.code("GET", "/config").await, 200);
    for guarded in ["/journal", "/events", "/postgres_log", "/login?user=rewind", "/server_health", "/backup_config"] {
        assert_eq!(server.send("GET", guarded, "").await, (401, "no auth header received".into()), "{guarded}");
    }
    let journal = "GET /journal HTTP/1.1\r\nHost: x\r\nConnection: close\r\nAuthorization: Basic dTpww6Q6c3M=\r\n\r\n";
    assert_eq!(parse_response(&server.raw(journal).await).0, 200);
    assert!(server.node.calls().is_empty());
    let ctl = CtlConfig { authentication: config.authentication.clone(), ..CtlConfig::default() };
    let client = Client::new(&ctl, Duration::from_secs(10)).unwrap();
    let api_url = format!("http://{}/patroni", server.address);
    let answer = client.post(&api_url, "/reload", None).await.unwrap();
    assert_eq!((answer.status, answer.text.as_str()), (202, "reload scheduled"));
    assert_eq!(client.get(&api_url, Some("/events")).await.unwrap().status, 401);
    let answer = client.get_guarded(&api_url, "/events?from=2").await.unwrap();
    assert_eq!((answer.status, answer.text.as_str()), (200, "{\"from\": Some(2)}\n"));
}

#[tokio::test]
async fn the_page_for_browsers_has_no_external_parts() {
    let server = TestServer::start(FakeNode::leader(), &config()).await;
    let (code, head, page) = server.ask("GET", "/ui", None).await;
    assert!(code == 200 && head.contains("script-src 'sha256-") && page.contains("</html>"), "{head}\n{page}");
    let without_namespace = page.replace("http://www.w3.org/2000/svg", "");
    assert!(!without_namespace.contains("http:") && !without_namespace.contains("https:"), "an external part");
    assert!(!page.contains("innerHTML") && !page.contains(" style=\""), "the policy forbids it");
}

/// The browser of an operator can reach the members, and knows the password.
#[tokio::test]
async fn other_websites_cannot_send_commands() {
    let ask = async |server: &TestServer, request: &str, headers: &str| {
        let request =
            format!("{request} HTTP/1.1\r\nHost: pg1:8008\r\nConnection: close\r\nContent-Length: 0\r\n{headers}\r\n");
        parse_response(&server.raw(&request).await).0
    };
    let named = RestApiConfig { connect_address: "pg1:8008".to_owned(), ..config() };
    let server = TestServer::start(FakeNode::leader(), &named).await;
    for (headers, code) in [
        ("", 202),
        ("Origin: http://pg1:8008\r\n", 202),
        ("Origin: http://dashboard\r\nSec-Fetch-Site: same-origin\r\n", 202),
        ("Origin: http://evil.example\r\n", 403),
        ("Origin: null\r\n", 403),
        ("Sec-Fetch-Site: cross-site\r\nSec-Fetch-Mode: navigate\r\n", 403),
    ] {
        assert_eq!(ask(&server, "POST /reload", headers).await, code, "{headers}");
    }
    let evil = "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Mode: no-cors\r\n";
    assert_eq!(ask(&server, "GET /server_health", evil).await, 403);
    assert_eq!(ask(&server, "GET /primary", evil).await, 200);
    let allowed = [("Access-Control-Allow-Origin".to_owned(), "http://dashboard".to_owned())].into();
    let server =
        TestServer::start(FakeNode::leader(), &RestApiConfig { http_extra_headers: allowed, ..named.clone() }).await;
    assert_eq!(ask(&server, "POST /reload", "Origin: http://dashboard\r\n").await, 202);
    assert_eq!(ask(&server, "POST /reload", "Origin: http://evil.example\r\n").await, 403);
    // With `*`, every dashboard may read.
    let all = [("Access-Control-Allow-Origin".to_owned(), "*".to_owned())].into();
    let server = TestServer::start(FakeNode::leader(), &RestApiConfig { http_extra_headers: all, ..named }).await;
    assert_eq!(ask(&server, "POST /reload", "Origin: http://evil.example\r\n").await, 403);
    assert_eq!(ask(&server, "GET /server_health", "Origin: http://evil.example\r\n").await, 200);
}

/// A website can let its own name lead to this host (DNS rebinding). For the browser, its pages then belong to the API.
#[tokio::test]
async fn pages_at_other_names_cannot_send_commands_without_a_login() {
    let ask = async |config: &RestApiConfig, host: &str, more: &str| {
        let server = TestServer::start(FakeNode::leader(), config).await;
        let request = format!("POST /reload HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\nContent-Length: 0\r\n");
        parse_response(&server.raw(&format!("{request}{more}\r\n")).await).0
    };
    let open = RestApiConfig { connect_address: "pg1.example:8008".to_owned(), ..config() };
    for (host, code) in [
        ("evil.example:8008", 403),
        ("", 403),
        ("127.0.0.1:8008", 202),
        ("[::1]:8008", 202),
        ("LocalHost", 202),
        ("pg1.example:8008", 202),
    ] {
        assert_eq!(ask(&open, host, &format!("Origin: http://{host}\r\n")).await, code, "{host}");
        assert_eq!(ask(&open, host, "Sec-Fetch-Site: same-origin\r\n").await, code, "{host}");
    }
    assert_eq!(ask(&open, "evil.example:8008", "").await, 202, "programs that are no browsers");
    let login = Some(("u".to_owned(), Secret::new("p")));
    let closed = RestApiConfig { authentication: login, ..open };
    let authorized = "Authorization: Basic dTpw\r\nOrigin: http://db.example:8008\r\n";
    assert_eq!(ask(&closed, "db.example:8008", authorized).await, 202, "a page gets no login by its name");
}

#[tokio::test]
async fn the_allowlist_applies_to_write_requests() {
    let mut config = config();
    config.allowlist = vec!["10.0.0.0/8".to_owned(), "nonsense/x".to_owned()];
    let server = TestServer::start(FakeNode::leader(), &config).await;
    assert_eq!(server.send("POST", "/reload", "").await, (403, "Access is denied".into()));
    assert_eq!(server.code("GET", "/patroni").await, 200);
    // Changed settings apply to the next connection.
    config.allowlist_include_members = true;
    let mut view = server.node.view.lock().clone().unwrap();
    view.members[1].data = object(json!({"api_url": "http://127.0.0.1:1/patroni"}));
    *server.node.view.lock() = Some(view);
    server.settings.send(Arc::new(RestSettings::load(&config).await.unwrap())).unwrap();
    assert_eq!(server.send("POST", "/reload", "").await.0, 202);
    assert_eq!(server.send("POST", "/failsafe", "{}").await.0, 403, "only the list counts there");
    *server.node.cached.lock() = false;
    assert_eq!(server.send("POST", "/reload", "").await.0, 403);
    config.allowlist = vec!["localhost".to_owned()];
    server.settings.send(Arc::new(RestSettings::load(&config).await.unwrap())).unwrap();
    assert_eq!(server.send("POST", "/reload", "").await.0, 202);
}

#[tokio::test]
async fn failsafe_requests() {
    let node = FakeNode::replica().settings(json!({"failsafe_mode": true}));
    let server = TestServer::start(node, &config()).await;
    let api_url = format!("http://{}/patroni", server.address);
    let client = Client::new(&CtlConfig::default(), Duration::from_secs(10)).unwrap();
    let request =
        FailsafeRequest { name: "pg1".into(), conn_url: "c".into(), api_url: "a".into(), slots: None, ttl: None };
    assert_eq!(client.failsafe(&api_url, &request).await.unwrap(), Ok(Some(Lsn(77))));
    assert_eq!(server.node.calls(), [RecordedCall::Failsafe("pg1".into())]);
    assert_eq!(server.send("POST", "/failsafe", r#"{"name": "pg1"}"#).await.0, 400);
    let of_patroni = r#"{"name": "pg1", "conn_url": "c", "api_url": "a", "slots": {"pg1": 7, "unused": null}}"#;
    assert_eq!(server.send("POST", "/failsafe", of_patroni).await, (200, "Accepted".into()));
    *server.node.facts.lock() = FakeNode::leader().settings(json!({"failsafe_mode": true})).facts();
    assert_eq!(client.failsafe(&api_url, &request).await.unwrap(), Err(FailsafeRefusal::RunningAsLeader.to_string()));
    server.node.facts.lock().dynamic = Arc::new(dynamic(json!({})));
    assert_eq!(server.send("POST", "/failsafe", "").await.0, 502);
}

#[tokio::test]
async fn peers_ask_each_other() {
    let leader = leader().await;
    let replica = TestServer::start(FakeNode::replica(), &config()).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = |address: SocketAddr| format!("http://{address}/patroni");
    let peers = BTreeMap::from([
        ("pg1".into(), url(leader.address)),
        ("pg2".into(), url(replica.address)),
        ("pg3".into(), url(silent.local_addr().unwrap())),
        ("pg4".into(), "nonsense".to_owned()),
    ]);
    let client = Client::new(&CtlConfig::default(), Duration::from_secs(3)).unwrap();
    let answers = client.ask_all(&peers).await;
    assert!(matches!(answers["pg1"], PeerAnswer::Answered { in_recovery: false, position: Lsn(0), .. }));
    assert!(matches!(answers["pg2"], PeerAnswer::Answered { in_recovery: true, position: Lsn(1000), .. }));
    assert!(matches!(&answers["pg3"], PeerAnswer::Unreachable(why) if why.contains("no answer in time")));
    assert!(matches!(answers["pg4"], PeerAnswer::Unreachable(_)));
    let status = client.node_status(&url(leader.address)).await.unwrap();
    assert_eq!((status.state.as_str(), status.server_version), ("running", Some(150_018)));
    assert_eq!(status.agent_version.as_deref(), Some("4.1.6"));
    let refused = client.node_status("http://127.0.0.1:1/patroni").await.unwrap_err();
    assert!(
        matches!(&refused, ClientError::Unreachable { problem, is_timeout: false, .. }
        if problem.contains("refused")),
        "{refused}"
    );
}

#[tokio::test]
async fn all_addresses_serve_both_families() {
    let mut config = config();
    config.listen = "*:0".to_owned();
    config.allowlist = vec!["127.0.0.1".to_owned()];
    let mut server = TestServer::start(FakeNode::leader(), &config).await;
    let port = server.address.port();
    server.address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    assert_eq!(server.send("POST", "/reload", "").await.0, 202, "a mapped address is unmapped");
    if TcpListener::bind("[::1]:0").await.is_ok() {
        server.address = SocketAddr::from((Ipv6Addr::LOCALHOST, port));
        assert_eq!(server.send("POST", "/reload", "").await.0, 403);
    }
    config.listen = server.address.to_string();
    let taken = bind(&config).await.unwrap_err().to_string();
    assert!(taken.contains(&format!("cannot listen on {}", config.listen)), "{taken}");
    config.listen = "no-port".to_owned();
    assert!(bind(&config).await.unwrap_err().to_string().contains("HOST:PORT"));
}

#[tokio::test]
async fn shutdown_lets_a_request_finish_and_then_closes() {
    let mut server = leader().await;
    *server.node.command_duration.lock() = Duration::from_millis(200);
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(b"POST /restart HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    // The response on another connection shows that the first one was accepted before it.
    assert_eq!(server.code("GET", "/patroni").await, 200);
    server.shutdown.cancel();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.contains("200 OK"), "{answer:?}");
    server.task.take().unwrap().await.unwrap();
    assert!(TcpStream::connect(server.address).await.is_err());
}

#[tokio::test]
async fn a_connection_serves_one_reading_request_after_another() {
    let server = leader().await;
    let ask = |method: &str, more: &str| format!("{method} /patroni HTTP/1.1\r\nHost: x\r\n{more}\r\n");
    let three = ask("GET", "") + &ask("HEAD", "") + &ask("GET", "User-Agent: Patroni/4.1.5 Python/3.11\r\n");
    let answer = server.raw(&(three + &ask("GET", ""))).await;
    // The first two requests leave the connection open, the third closes it.
    assert_eq!(answer.matches("HTTP/1.1 ").count(), 3, "{answer}");
    assert_eq!(answer.to_lowercase().matches("connection: close").count(), 1, "{answer}");
    let writing = "POST /reload HTTP/1.1\r\nHost: x\r\n\r\n";
    assert_eq!(server.raw(&format!("{writing}{writing}")).await.matches("HTTP/1.1 ").count(), 1);
}

#[tokio::test]
async fn connections_are_limited_and_released() {
    let limits = ServerLimits {
        connection_limits: ConnectionLimits { connections: 1, reserved_for_members: 0, per_address: 2 },
        ..ServerLimits::default()
    };
    let server = TestServer::start_with(FakeNode::leader(), &config(), limits).await;
    let mut idle = TcpStream::connect(server.address).await.unwrap();
    // The idle client loses its connection to the next one, long before its time limit.
    let next = tokio::time::timeout(Duration::from_secs(5), server.code("GET", "/patroni"));
    assert_eq!(next.await.expect("new connections do not wait"), 200);
    let mut rest = Vec::new();
    let _ = idle.read_to_end(&mut rest).await;
    assert_eq!(server.code("GET", "/patroni").await, 200);
}

#[tokio::test]
async fn the_body_of_a_refused_request_is_not_read() {
    let mut config = config();
    config.authentication = Some(("u".to_owned(), Secret::new("p")));
    let server = TestServer::start(FakeNode::leader(), &config).await;
    // If the server waited for the body, the response would take ten seconds.
    for (request, code) in [
        ("POST /restart HTTP/1.1\r\nHost: x\r\nContent-Length: 60000\r\n\r\n{", "401"),
        ("PATCH /config HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n{", "401"),
        ("POST /restart HTTP/1.1\r\nHost: x\r\nAuthorization: Basic dTpw\r\nContent-Length: 70000\r\n\r\n{", "413"),
        ("POST /reload HTTP/1.1\r\nHost: x\r\nAuthorization: Basic dTpw\r\nContent-Length: 60000\r\n\r\n{", "202"),
    ] {
        let answer = tokio::time::timeout(Duration::from_secs(5), server.raw(request)).await.expect(request);
        assert!(answer.starts_with(&format!("HTTP/1.1 {code} ")), "{request}: {answer}");
    }
    let document = format!("{{\"a\": \"{}\"}}", "x".repeat(1 << 20));
    let length = document.len();
    let request = format!(
        "PATCH /config HTTP/1.1\r\nHost: x\r\nAuthorization: Basic dTpw\r\nContent-Length: {length}\r\n\r\n{document}"
    );
    assert!(server.raw(&request).await.starts_with("HTTP/1.1 200 "), "a configuration may be long");
}

#[tokio::test(start_paused = true)]
async fn a_client_that_is_still_sending_receives_the_refusal() {
    let mut config = config();
    config.authentication = Some(("u".to_owned(), Secret::new("p")));
    let (_settings, receiver) = watch::channel(Arc::new(RestSettings::load(&config).await.unwrap()));
    let limits = ServerLimits { linger: Duration::from_millis(300), ..ServerLimits::default() };
    let server = RestServer::new(Arc::new(FakeNode::leader()), receiver).with_limits(limits);
    let (mut ours, theirs) = tokio::io::duplex(1 << 16);
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    let permit = ConnectionLimiter::new(ConnectionLimits::default()).acquire(address.ip(), false).unwrap();
    let serving = server.exchange(theirs, address, &[], &permit);
    let sending = async move {
        ours.write_all(b"PATCH /config HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n").await.unwrap();
        for _ in 0..10 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            ours.write_all(&[b' '; 100_000]).await.expect("the server listens on");
        }
        let mut answer = String::new();
        ours.read_to_string(&mut answer).await.unwrap();
        answer
    };
    let ((), answer) = tokio::join!(serving, sending);
    assert!(answer.starts_with("HTTP/1.1 401 "), "{answer}");
}

/// Sends a request through an in-memory pipe, so that the test can use tokio's paused clock.
async fn over_a_pipe(node: FakeNode, request: &str) -> (String, Duration) {
    let (_settings, receiver) = watch::channel(Arc::new(RestSettings::load(&config()).await.unwrap()));
    let server = RestServer::new(Arc::new(node), receiver);
    let (mut ours, theirs) = tokio::io::duplex(1 << 16);
    let begun = tokio::time::Instant::now();
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    let permit = ConnectionLimiter::new(ConnectionLimits::default()).acquire(address.ip(), false).unwrap();
    let serving = server.exchange(theirs, address, &[], &permit);
    let asking = async move {
        ours.write_all(request.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        let _ = ours.read_to_end(&mut answer).await;
        String::from_utf8(answer).unwrap()
    };
    let ((), answer) = tokio::join!(serving, asking);
    (answer, begun.elapsed())
}

#[tokio::test(start_paused = true)]
async fn every_wait_has_a_limit() {
    let (_, took) = over_a_pipe(FakeNode::leader(), "GET / HTTP/1.1\r\nHost: x\r\n").await;
    assert!(took <= Duration::from_secs(11), "a head that never ends: {took:?}");
    let half = "POST /restart HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\n{";
    let (answer, took) = over_a_pipe(FakeNode::leader(), half).await;
    assert!(answer.starts_with("HTTP/1.1 408"), "{answer}");
    assert!(took <= Duration::from_secs(11), "a body that never ends: {took:?}");
    let node = FakeNode::leader();
    *node.command_duration.lock() = Duration::from_secs(100_000);
    let (answer, took) = over_a_pipe(node, "POST /restart HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
    assert!(answer.contains("no result within 3600 s"), "{answer}");
    assert_eq!(took.as_secs(), 3600);
}

#[test]
fn every_endpoint_has_a_deadline_that_outlasts_the_dcs() {
    let dynamic = dynamic(json!({"retry_timeout": 10, "loop_wait": 60}));
    let endpoint = |method: &str, path: &str| route(&method.parse().unwrap(), path).unwrap().endpoint;
    assert!(endpoint("GET", "/cluster").deadline(&dynamic) > dynamic.retry_timeout);
    let switchover = endpoint("POST", "/switchover").deadline(&dynamic);
    assert!(switchover > 2 * dynamic.loop_wait + dynamic.retry_timeout && switchover < Duration::from_secs(600));
}
