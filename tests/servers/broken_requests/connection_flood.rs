//! More hostile connections than the REST API accepts: it still responds to health checks and members, and the agent's
//! memory does not grow much.

#![allow(clippy::print_stdout, reason = "prints measurements")]

use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pgherd::io::tls::{Trust, client_config};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::support::harness::{AgentKind, Cluster, Store};

/// The number of connections that the hostile clients keep open or open again.
const CONNECTIONS: usize = 600;

const FLOOD_DURATION: Duration = Duration::from_secs(12);

/// The allowed growth of the agent's resident memory, in KiB.
const MAX_GROWTH_KIB: u64 = 10 << 10;

/// Connects from any address in 127.0.0.0/8, all of which belong to this machine.
async fn connect(from: Ipv4Addr, port: u16) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddrV4::new(from, 0).into())?;
    socket.connect(SocketAddrV4::new(Ipv4Addr::LOCALHOST, port).into()).await
}

/// The bytes that a hostile client sends before it stops. None of them is a complete and permitted request.
fn partial_request(number: usize) -> Vec<u8> {
    let body = |method: &str, path: &str, length: usize| {
        let head = format!("{method} {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", length + 1);
        [head.into_bytes(), vec![b' '; length]].concat()
    };
    match number % 5 {
        0 => Vec::new(),
        1 => b"GET /primary HTTP/1.1\r\nHost: x\r\n".to_vec(),
        2 => format!("GET /primary HTTP/1.1\r\nHost: x\r\n{}", "X-More: and more\r\n".repeat(400)).into_bytes(),
        3 => body("POST", "/restart", 60_000),
        _ => body("PATCH", "/config", 200_000),
    }
}

/// The agent's port, and the TLS settings if the REST API uses TLS.
#[derive(Clone)]
struct RestEndpoint {
    port: u16,
    tls: Option<Arc<ClientConfig>>,
}

trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> ByteStream for T {}

fn name() -> ServerName<'static> {
    ServerName::try_from("127.0.0.1").unwrap()
}

impl RestEndpoint {
    async fn connect(&self, from: Ipv4Addr) -> std::io::Result<Box<dyn ByteStream>> {
        let stream = connect(from, self.port).await?;
        Ok(match self.tls.clone() {
            Some(config) => Box::new(TlsConnector::from(config).connect(name(), stream).await?),
            None => Box::new(stream),
        })
    }

    /// Opens a connection and returns it with the bytes to send. With TLS, half of the clients never finish the
    /// handshake.
    async fn begin(&self, number: usize, from: Ipv4Addr) -> std::io::Result<(Box<dyn ByteStream>, Vec<u8>)> {
        let partial_handshake = match self.tls.clone().filter(|_| number.is_multiple_of(2)) {
            Some(config) => partial_handshake(number, config),
            None => return Ok((self.connect(from).await?, partial_request(number))),
        };
        Ok((Box::new(connect(from, self.port).await?), partial_handshake))
    }
}

/// A complete `ClientHello` without a continuation, or most of one with the maximum length.
fn partial_handshake(number: usize, config: Arc<ClientConfig>) -> Vec<u8> {
    if number.is_multiple_of(4) {
        let mut hello = Vec::new();
        ClientConnection::new(config, name()).unwrap().write_tls(&mut hello).unwrap();
        return hello;
    }
    // One record of 16 KiB, whose handshake message declares four times that length.
    [&[22, 3, 1, 0x40, 0, 1, 0, 0xff, 0xff][..], &[3; 16_000]].concat()
}

/// Connects repeatedly. After sending its bytes it waits until the server closes the connection.
async fn run_hostile_client(number: usize, from: Ipv4Addr, endpoint: RestEndpoint) {
    loop {
        if let Ok((mut stream, bytes)) = endpoint.begin(number, from).await {
            let _ = stream.write_all(&bytes).await;
            let _ = stream.flush().await;
            while let Ok(1..) = stream.read(&mut [0; 4096]).await {}
        }
        sleep(Duration::from_millis(500)).await;
    }
}

/// The response time of `/primary` for a client with this address.
async fn health_check(from: Ipv4Addr, endpoint: &RestEndpoint) -> Result<Duration, String> {
    let started = Instant::now();
    let request = async {
        let mut stream = endpoint.connect(from).await?;
        stream.write_all(b"GET /primary HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok::<_, std::io::Error>(response)
    };
    // Longer than the limits below: one response in twenty may be late.
    match timeout(Duration::from_secs(20), request).await {
        Ok(Ok(response)) if response.starts_with("HTTP/1.1 200 ") => Ok(started.elapsed()),
        other => Err(format!("after {:?}: {other:?}", started.elapsed())),
    }
}

/// Resident memory of a process in KiB.
fn resident(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// Runs the hostile clients. Returns the sorted response times of `/primary` for a member and a load balancer, and the
/// growth of the agent's memory in KiB.
async fn flood(
    cluster: &Cluster,
    tls: Option<Arc<ClientConfig>>,
    origin: impl Fn(usize) -> Ipv4Addr,
) -> (Vec<Duration>, u64) {
    let (endpoint, agent) = (RestEndpoint { port: cluster.members[0].api_port, tls }, cluster.agent(0));
    let (member, balancer) = (Ipv4Addr::LOCALHOST, Ipv4Addr::new(127, 0, 0, 9));
    // Both have sent requests before, as members and load balancers do.
    for from in [member, balancer] {
        health_check(from, &endpoint).await.unwrap();
    }
    // A few hostile clients run first, so that the code for invalid requests is loaded before the memory is measured.
    for number in 0..5 {
        let _ = timeout(Duration::from_millis(300), run_hostile_client(number, origin(number), endpoint.clone())).await;
    }
    let before = resident(agent);
    let mut clients = JoinSet::new();
    for number in 0..CONNECTIONS {
        clients.spawn(run_hostile_client(number, origin(number), endpoint.clone()));
    }
    let (started, mut times, mut most) = (Instant::now(), Vec::new(), before);
    while started.elapsed() < FLOOD_DURATION {
        for from in [member, balancer] {
            let took = health_check(from, &endpoint).await;
            times.push(took.unwrap_or_else(|why| panic!("{from} got no answer {why}\n{}", cluster.log(0))));
        }
        most = most.max(resident(agent));
        sleep(Duration::from_millis(100)).await;
    }
    times.sort();
    (times, most - before)
}

#[tokio::test(flavor = "multi_thread")]
async fn hostile_connections_neither_block_health_checks_nor_use_much_memory() {
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], json!({"loop_wait": 1}));
    cluster.reconfigure(0, |document| {
        document["restapi"]["authentication"] = json!({"username": "operator", "password": "pä:ss"});
    });
    cluster.start(0);
    cluster.wait_healthy(Duration::from_secs(120)).await;
    let from_one = flood(&cluster, None, |_| Ipv4Addr::new(127, 0, 0, 66)).await;
    let from_many = flood(&cluster, None, many_addresses).await;
    assert_limits("one address", Duration::from_secs(1), from_one);
    assert_limits("250 addresses", Duration::from_secs(1), from_many);
}

#[tokio::test(flavor = "multi_thread")]
async fn hostile_tls_connections_neither_block_health_checks_nor_use_much_memory() {
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], json!({"loop_wait": 1}));
    let certificate = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    cluster.write("rest.pem", &(certificate.cert.pem() + &certificate.signing_key.serialize_pem()));
    cluster.reconfigure(0, |document| document["restapi"]["certfile"] = json!(cluster.path("rest.pem")));
    let tls = client_config(Trust::Insecure, None).unwrap();
    let client = reqwest::Client::builder().tls_backend_preconfigured(tls.clone()).build().unwrap();
    cluster.over_tls = Some(client);
    cluster.start(0);
    cluster.wait_healthy(Duration::from_secs(120)).await;
    // Clients and server share the processor, and both compute about a thousand key exchanges per second.
    assert_limits(
        "250 addresses over TLS",
        Duration::from_secs(3),
        flood(&cluster, Some(Arc::new(tls)), many_addresses).await,
    );
}

fn many_addresses(number: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 66, (number % 250) as u8 + 1)
}

/// Asserts the limits for response time and memory. `limit` applies to 95 % of the responses.
fn assert_limits(origin: &str, limit: Duration, (times, growth): (Vec<Duration>, u64)) {
    // The hostile clients run on the same machine, so one response in twenty may be late.
    let (median, most, worst) = (times[times.len() / 2], times[times.len() * 19 / 20], times[times.len() - 1]);
    println!("from {origin}: /primary took {median:?}, {most:?}, at worst {worst:?}; the agent grew by {growth} KiB");
    assert!(most < limit, "from {origin}: {most:?}");
    assert!(growth < MAX_GROWTH_KIB, "from {origin}: {growth} KiB");
}
