//! Resource usage of an agent in a healthy cluster, and how many REST requests it can answer. Compares pgherd and
//! Patroni in one run, with the same PostgreSQL, the same etcd, default timing, and a client that writes.
//!
//! `make bench-at-rest` prints the table. `PGHERD_BENCH_SECONDS` sets the duration of the measurement (default 60).

#![allow(clippy::unwrap_used, unreachable_pub, reason = "a failed step is a failed run; the harness is shared")]
#![allow(clippy::disallowed_methods, reason = "processes use the real clock")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the table and the progress")]

#[path = "../support/mod.rs"]
mod support;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::support::harness;
use crate::support::harness::{AgentKind, Cluster, Store};
use crate::support::writer::Writer;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const CONNECTIONS: usize = 16;
const BURST: Duration = Duration::from_secs(4);
const PATHS: [&str; 3] = ["/primary", "/patroni", "/metrics"];

/// Duration of the health checks while something hangs. Shorter than a lease, so that no failover happens.
const HANG_DURATION: Duration = Duration::from_secs(8);
/// A health check that takes longer is recorded with this duration.
const RESPONSE_LIMIT: Duration = Duration::from_secs(2);

/// Memory of a process, in bytes.
#[derive(Clone, Copy, Default)]
struct ProcessMemory {
    /// Resident set size, including shared memory.
    resident: u64,
    /// Proportional set size: shared memory is divided by the number of processes that share it.
    proportional: u64,
    /// Anonymous memory, which is not shared.
    anonymous: u64,
}

/// The results for one kind of agent.
struct AgentMeasurements {
    /// Memory of the leader's agent, of a replica's agent, and of the leader's guard.
    memory: [ProcessMemory; 3],
    /// Milliseconds of CPU time per cycle, for the same processes.
    cpu: [f64; 3],
    /// Requests to etcd per member and cycle, by method.
    dcs: BTreeMap<String, f64>,
    /// Responses per second of the leader, by path.
    rest: Vec<f64>,
    /// Median, 99th percentile and maximum response time in milliseconds while something hangs. The text names what
    /// hangs, and the path.
    hanging: Vec<(String, [f64; 3])>,
}

fn main() {
    let seconds = std::env::var("PGHERD_BENCH_SECONDS").ok().and_then(|text| text.parse().ok()).unwrap_or(60);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime starts");
    let ours = runtime.block_on(measure(AgentKind::Pgherd, Duration::from_secs(seconds)));
    let theirs = runtime.block_on(measure(AgentKind::Patroni, Duration::from_secs(seconds)));
    println!("{:<44} {:>12} {:>12} {:>8}", "three members, defaults, a writer", "pgherd", "Patroni", "ratio");
    let line = |title: &str, ours: f64, theirs: f64, digits: usize| {
        println!("{title:<44} {ours:>12.digits$} {theirs:>12.digits$} {:>8.2}", ours / theirs);
    };
    let mb = |bytes: u64| bytes as f64 / 1_048_576.0;
    let roles = ["the leader's agent", "a replica's agent", "the leader's guard"];
    for (i, role) in roles.iter().enumerate() {
        let (ours, theirs) = (ours.memory[i], theirs.memory[i]);
        line(&format!("RSS of {role}, MiB"), mb(ours.resident), mb(theirs.resident), 1);
        line(&format!("PSS of {role}, MiB"), mb(ours.proportional), mb(theirs.proportional), 1);
        line(&format!("anonymous of {role}, MiB"), mb(ours.anonymous), mb(theirs.anonymous), 1);
    }
    for (i, role) in roles.iter().enumerate() {
        line(&format!("CPU of {role}, ms per loop"), ours.cpu[i], theirs.cpu[i], 2);
    }
    let sum = |measurements: &AgentMeasurements| measurements.dcs.values().sum::<f64>();
    line("DCS requests per member and loop", sum(&ours), sum(&theirs), 2);
    for (i, path) in PATHS.iter().enumerate() {
        line(&format!("{path}, answers per second"), ours.rest[i], theirs.rest[i], 0);
    }
    for ((title, ours), (_, theirs)) in ours.hanging.iter().zip(&theirs.hanging) {
        for ((what, ours), theirs) in ["p50", "p99", "max"].iter().zip(ours).zip(theirs) {
            line(&format!("{title}, {what} ms"), *ours, *theirs, 1);
        }
    }
    println!("DCS requests by method: pgherd {:.2?}, Patroni {:.2?}", ours.dcs, theirs.dcs);
}

async fn measure(kind: AgentKind, length: Duration) -> AgentMeasurements {
    let cluster = Cluster::healthy(Store::Etcd, &[kind; 3], json!({"postgresql": {"use_pg_rewind": true}})).await;
    let writer = Writer::start(&cluster).await;
    // The last steps of a bootstrap take two more cycles.
    tokio::time::sleep(Duration::from_secs(20)).await;
    let leader = cluster.leader().await.expect("a healthy cluster has a leader");
    let agents = [Some(cluster.agent(leader)), Some(cluster.agent((leader + 1) % 3)), cluster.guard(leader)];
    let (cpu, dcs, began) = (agents.map(processor_time), store_requests(&cluster).await, Instant::now());
    tokio::time::sleep(length).await;
    let took = began.elapsed().as_secs_f64();
    let after = store_requests(&cluster).await;
    let per_loop_ms = |i: usize| (processor_time(agents[i]) - cpu[i]) * 1_000.0 / (took / 10.0);
    let per_loop = |count: f64| count / 3.0 / (took / 10.0);
    let dcs = after.iter().map(|(name, count)| (name.clone(), per_loop(count - dcs.get(name).unwrap_or(&0.0))));
    let mut measurements = AgentMeasurements {
        memory: agents.map(memory),
        cpu: [0, 1, 2].map(per_loop_ms),
        dcs: dcs.filter(|(_, count)| *count > 0.0).collect(),
        rest: Vec::new(),
        hanging: Vec::new(),
    };
    for path in PATHS {
        measurements.rest.push(answers_per_second(cluster.members[leader].api_port, path).await);
    }
    eprintln!("{kind:?}: CPU {:.2?} ms per loop, answers per second {:.0?}", measurements.cpu, measurements.rest);
    writer.finish().await;
    measurements.hanging = while_hanging(&cluster, leader).await;
    measurements
}

/// Response times of health checks while PostgreSQL or etcd is suspended, and while a replica is cloned.
async fn while_hanging(cluster: &Cluster, leader: usize) -> Vec<(String, [f64; 3])> {
    let replica = (leader + 1) % 3;
    let mut measurements = Vec::new();
    let server = cluster.server_processes(leader);
    for (what, member) in [("PostgreSQL suspended", leader), ("etcd suspended", leader), ("a clone running", replica)] {
        match what {
            "PostgreSQL suspended" => server.iter().for_each(|pid| harness::signal(*pid, "STOP")),
            "etcd suspended" => cluster.freeze_store(true),
            _ => {
                let name = cluster.members[replica].name.clone();
                let output = cluster.ctl(&["reinit", "e2e", &name, "--force"]);
                assert!(output.status.success(), "{}", harness::stderr(&output));
            }
        }
        let port = cluster.members[member].api_port;
        let (liveness, primary) = tokio::join!(latencies(port, "/liveness"), latencies(port, "/primary"));
        measurements.push((format!("/liveness, {what}"), liveness));
        measurements.push((format!("/primary, {what}"), primary));
        server.iter().for_each(|pid| harness::signal(*pid, "CONT"));
        cluster.freeze_store(false);
        // The responses count even if the cluster does not recover. The next measurements do not need a healthy server.
        let give_up = Instant::now() + Duration::from_secs(120);
        while !cluster.is_healthy().await && Instant::now() < give_up {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
    measurements
}

/// Response times of successive health checks, each on a new connection: median, 99th percentile and maximum, in
/// milliseconds.
async fn latencies(port: u16, path: &str) -> [f64; 3] {
    let (mut took, began) = (Vec::new(), Instant::now());
    while began.elapsed() < HANG_DURATION {
        let asked = Instant::now();
        let answer = harness::http_within(RESPONSE_LIMIT, "GET", port, path, None).await;
        took.push(if answer.is_some() { asked.elapsed() } else { RESPONSE_LIMIT });
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    took.sort();
    let at = |share: f64| took[((took.len() - 1) as f64 * share).round() as usize].as_secs_f64() * 1_000.0;
    [at(0.5), at(0.99), at(1.0)]
}

fn memory(pid: Option<u32>) -> ProcessMemory {
    let Some(pid) = pid else { return ProcessMemory::default() };
    let rollup = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap();
    let bytes = |name: &str| {
        let line = rollup.lines().find(|line| line.starts_with(name)).expect("the kernel reports it");
        line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() * 1024
    };
    ProcessMemory { resident: bytes("Rss:"), proportional: bytes("Pss:"), anonymous: bytes("Anonymous:") }
}

/// CPU time of a process in seconds. The resolution of `/proc` is too low: an idle agent uses only a few ticks per
/// minute.
fn processor_time(pid: Option<u32>) -> f64 {
    let Some(pid) = pid else { return 0.0 };
    let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid.cast_signed())).unwrap();
    Duration::from(nix::time::clock_gettime(clock).unwrap()).as_secs_f64()
}

/// Number of requests that etcd has received, by method.
async fn store_requests(cluster: &Cluster) -> BTreeMap<String, f64> {
    let mut socket = TcpStream::connect(("127.0.0.1", cluster.store_port)).await.unwrap();
    // HTTP/1.0 has no chunked responses.
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.unwrap();
    let mut text = String::new();
    socket.read_to_string(&mut text).await.unwrap();
    let mut counts = BTreeMap::new();
    for line in text.lines().filter(|line| line.starts_with("grpc_server_started_total")) {
        let method = line.split("grpc_method=\"").nth(1).and_then(|rest| rest.split('"').next()).unwrap();
        let count: f64 = line.rsplit_once(' ').unwrap().1.parse().unwrap();
        *counts.entry(method.to_owned()).or_default() += count;
    }
    counts
}

/// Responses per second to 16 concurrent connections.
async fn answers_per_second(port: u16, path: &'static str) -> f64 {
    let began = Instant::now();
    let clients: Vec<_> = (0..CONNECTIONS).map(|_| tokio::spawn(ask(port, path, began + BURST))).collect();
    let mut answers = 0;
    for client in clients {
        answers += client.await.unwrap();
    }
    answers as f64 / began.elapsed().as_secs_f64()
}

async fn ask(port: u16, path: &str, until: Instant) -> usize {
    let mut answers = 0;
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    while Instant::now() < until {
        let mut socket = BufReader::new(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
        while Instant::now() < until {
            if socket.write_all(request.as_bytes()).await.is_err() {
                break;
            }
            let Some(stays) = read_answer(&mut socket).await else { break };
            answers += 1;
            if !stays {
                break;
            }
        }
    }
    answers
}

/// Reads one response. Returns whether the connection can be used again. `None`: it broke.
async fn read_answer(socket: &mut BufReader<TcpStream>) -> Option<bool> {
    let (mut length, mut stays, mut line) = (None, true, String::new());
    socket.read_line(&mut line).await.ok().filter(|read| *read > 0)?;
    assert!(line.contains("200"), "{line}");
    let is_old = line.starts_with("HTTP/1.0");
    loop {
        line.clear();
        socket.read_line(&mut line).await.ok().filter(|read| *read > 0)?;
        let header = line.trim_end().to_ascii_lowercase();
        if header.is_empty() {
            break;
        }
        if let Some(text) = header.strip_prefix("content-length: ") {
            length = text.parse::<usize>().ok();
        }
        stays &= header != "connection: close";
    }
    let mut body = Vec::new();
    match length {
        Some(length) => {
            body.resize(length, 0);
            socket.read_exact(&mut body).await.ok()?;
        }
        None => {
            socket.read_to_end(&mut body).await.ok()?;
        }
    }
    Some(stays && !is_old && length.is_some())
}
