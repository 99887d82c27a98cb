//! Real Consul servers as processes, and plain HTTP requests to them, without the code under test.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use super::etcd::{Server, sum};
use super::prerequisites::{cache, found_or_skip, free_port};
use super::wait::Wait;

/// Whether Consul is installed. If not, prints that the test is skipped.
pub fn is_installed() -> bool {
    program().is_some()
}

/// The program that `.ci/setup` has installed.
fn program() -> Option<PathBuf> {
    found_or_skip(Some(cache().join("consul")).filter(|file| file.is_file()), "consul", "nothing; run .ci/setup test")
}

/// A Consul server.
pub struct Consul {
    server: Server,
    scheme: &'static str,
    /// Port for the other servers. It identifies the server in `status/leader`.
    peer_port: u16,
}

impl Consul {
    /// A single server. `extra`: more configuration, in HCL.
    pub fn single(extra: &str) -> Self {
        let consul = Self::spawn(free_port(), free_port(), "bootstrap_expect = 1", extra);
        consul.wait();
        consul
    }

    /// Three servers of one cluster. Each accepts clients.
    pub fn cluster() -> [Self; 3] {
        let gossip = [(); 3].map(|()| free_port());
        let peers = gossip.map(|port| format!("\"127.0.0.1:{port}\"")).join(", ");
        let join = format!("bootstrap_expect = 3 retry_join = [{peers}] retry_interval = \"1s\"");
        let servers = gossip.map(|gossip| Self::spawn(free_port(), gossip, &join, ""));
        servers.iter().for_each(Self::wait);
        servers
    }

    fn spawn(port: u16, gossip: u16, join: &str, extra: &str) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let data = dir.path().join("data");
        let (is_tls, peer_port) = (extra.contains("cert_file"), free_port());
        let (http, https) =
            if is_tls { ("-1".to_owned(), port.to_string()) } else { (port.to_string(), "-1".to_owned()) };
        // Sessions of a second need quick elections. `extra` comes last and overrides these settings.
        let config = format!(
            "node_name = \"n{port}\" server = true client_addr = \"127.0.0.1\" bind_addr = \"127.0.0.1\" {join} \
             performance {{ raft_multiplier = 1 }} session_ttl_min = \"1s\" disable_update_check = true \
             ports {{ http = {http} https = {https} dns = -1 grpc = -1 server = {peer_port} serf_lan = {gossip} serf_wan = -1 }}"
        );
        let program = program().expect("the test was skipped without it");
        let extra = extra.to_owned();
        let command = move || {
            let mut command = Command::new(&program);
            command.args(["agent", "-hcl", &config, "-hcl", &extra, "-data-dir"]).arg(&data);
            command
        };
        let server = Server::start_unready(Box::new(command), port, dir);
        Self { server, scheme: if is_tls { "https" } else { "http" }, peer_port }
    }

    /// Waits until the server has a leader and answers consistent reads.
    fn wait(&self) {
        let mut wait = Wait::at_most(Duration::from_secs(60));
        while !self.has_majority() {
            assert!(wait.pause_thread(), "Consul finds no leader");
        }
    }

    /// The server that leads. Waits until there is one.
    pub fn leading(servers: &[Self; 3]) -> &Self {
        let mut wait = Wait::at_most(Duration::from_secs(60));
        loop {
            if let Some(leader) = servers.iter().find(|server| server.is_leading()) {
                return leader;
            }
            assert!(wait.pause_thread(), "no server leads");
        }
    }

    fn has_majority(&self) -> bool {
        if self.scheme == "https" {
            return TcpStream::connect(self.server.address()).is_ok();
        }
        // Without permissions the response is 403. It also proves that there is a leader.
        let answer = self.ask("GET", "kv/x?consistent", "");
        answer.starts_with("HTTP/1.1 404") || answer.starts_with("HTTP/1.1 403")
    }

    /// Whether the server considers itself the raft leader.
    fn is_leading(&self) -> bool {
        self.ask("GET", "status/leader", "").contains(&format!(":{}\"", self.peer_port))
    }

    /// Sends a request to the API and returns the whole response. Empty: there was none.
    pub fn ask(&self, method: &str, path: &str, body: &str) -> String {
        let exchange = || -> std::io::Result<String> {
            let mut stream = TcpStream::connect(self.server.address())?;
            stream.set_read_timeout(Some(Duration::from_secs(10)))?;
            let length = body.len();
            write!(
                stream,
                "{method} /v1/{path} HTTP/1.1\r\nHost: consul\r\nX-Consul-Token: {ROOT}\r\nConnection: close\r\n\
                 Content-Length: {length}\r\n\r\n{body}"
            )?;
            let mut answer = Vec::new();
            stream.read_to_end(&mut answer)?;
            Ok(String::from_utf8_lossy(&answer).into_owned())
        };
        exchange().unwrap_or_default()
    }

    /// Sends a request that must succeed, and returns the body of the response.
    pub fn body(&self, method: &str, path: &str, body: &str) -> String {
        let answer = self.ask(method, path, body);
        let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{method} {path}: no answer"));
        assert!(head.starts_with("HTTP/1.1 200"), "{method} {path}: {answer}");
        body.to_owned()
    }

    /// Number of requests that the server has received. It must run with [`TELEMETRY`].
    pub fn requests(&self) -> f64 {
        let text = self.body("GET", "agent/metrics?format=prometheus", "");
        let is_request = |line: &str| line.starts_with("consul_http_") && line.contains("_count ");
        sum(&text, |line| is_request(line) && !line.contains("agent_metrics"))
    }

    /// URL for clients: `SCHEME://127.0.0.1:PORT`.
    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme, self.server.address())
    }

    /// The process of the server.
    pub fn process(&self) -> &Server {
        &self.server
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) {
        self.server.kill();
    }

    /// Restarts the server with the same data.
    pub fn restart(&mut self) {
        self.server.restart();
        self.wait();
    }
}

/// Configuration that makes the server count requests.
pub const TELEMETRY: &str = r#"telemetry { prometheus_retention_time = "1h" disable_hostname = true }"#;

/// The token that [`Consul::ask`] sends, for servers with ACLs.
pub const ROOT: &str = "11111111-2222-3333-4444-555555555555";
