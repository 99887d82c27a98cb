//! Clients behind real HAProxy and PgBouncer, configured by `pgherdctl generate`: their writes follow the leader. Real
//! Prometheus reads the metrics that the dashboard shows.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::e2e::pgbench::Pgbench;
use crate::e2e::pooler_chain::as_pooler_admin;
use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, free_port, http, stderr, stdout};
use crate::support::prerequisites::found_or_skip;
use crate::support::services::{Service, generate, haproxy, pgbouncer};
use crate::support::writer::{Writer, assert_nothing_lost};

const OURS: [AgentKind; 3] = [AgentKind::Pgherd; 3];
const LONG: Duration = Duration::from_secs(60);

/// The longest time without a write. It allows for a busy machine: usually it is about a second. If a client had to
/// wait for the end of the lease, it would be at least 15 seconds.
const MAX_GAP: Duration = Duration::from_secs(8);

/// Starts Prometheus. Returns its port.
fn prometheus(cluster: &Cluster, program: &Path) -> (Service, u16) {
    let port = free_port();
    let text = format!("global: {{scrape_interval: 1s}}\n{}", generate(cluster, &["prometheus"]));
    cluster.write("prometheus.yml", &text);
    cluster.make_dir("prometheus");
    let args = [
        format!("--config.file={}", cluster.path("prometheus.yml").display()),
        format!("--storage.tsdb.path={}", cluster.path("prometheus").display()),
        format!("--web.listen-address=127.0.0.1:{port}"),
        "--log.level=warn".to_owned(),
    ];
    (Service::start(cluster, program, &args.each_ref().map(String::as_str)), port)
}

/// Whether the server behind this port is a standby.
pub async fn is_standby(port: u16) -> Option<bool> {
    let dsn = format!("host=127.0.0.1 port={port} user=postgres password={PASSWORD} dbname=postgres connect_timeout=2");
    let (client, connection) = tokio_postgres::connect(&dsn, tokio_postgres::NoTls).await.ok()?;
    tokio::spawn(connection);
    Some(client.query_one("SELECT pg_is_in_recovery()", &[]).await.ok()?.get(0))
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_follow_the_leader_through_haproxy_and_pgbouncer() {
    let program =
        |path: &'static str, package| found_or_skip(Some(Path::new(path)).filter(|path| path.exists()), path, package);
    let (Some(haproxy_program), Some(pgbouncer_program), Some(prometheus_program)) = (
        program("/usr/sbin/haproxy", "haproxy"),
        program("/usr/sbin/pgbouncer", "pgbouncer"),
        program("/usr/bin/prometheus", "prometheus"),
    ) else {
        return;
    };
    let dynamic = json!({
        "ttl": 20, "loop_wait": 5, "retry_timeout": 5, "maximum_lag_on_failover": 1_048_576,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB"}}
    });
    let mut cluster = Cluster::healthy(Store::Etcd, &OURS, dynamic).await;
    let leader = cluster.settled_leader(LONG).await;
    let (_prometheus, metrics) = prometheus(&cluster, prometheus_program);
    let (_haproxy, primary, replicas) = haproxy(&cluster, haproxy_program);
    let (_pgbouncer, pool) = pgbouncer(&cluster, pgbouncer_program, primary);
    let writers = [
        ("a direct connection", Writer::start(&cluster).await),
        ("HAProxy", Writer::start_at(primary, 3_000_000_000)),
        ("PgBouncer", Writer::start_at(pool, 1_000_000_000)),
    ];
    let writes = async |since: Instant| {
        for (_, writer) in &writers {
            writer.wait_acknowledged_after(since, LONG).await;
        }
    };
    writes(Instant::now()).await;
    cluster.until("a standby behind the other port", LONG, async || is_standby(replicas).await == Some(true)).await;

    let began = Instant::now();
    cluster.switch_to((leader + 1) % 3, LONG).await;
    writes(Instant::now()).await;
    assert_gaps(&cluster, &writers, "switchover", began);

    no_transaction_fails_behind_a_paused_pooler(&mut cluster, pool).await;

    // An agent that restarts does not disturb the clients of its server.
    let leader = cluster.settled_leader(LONG).await;
    let interruptions = || writers.each_ref().map(|(_, writer)| writer.interruptions());
    let before = interruptions();
    cluster.kill_agent(leader);
    cluster.start(leader);
    cluster.wait_healthy(LONG).await;
    // The new agent rewrites the leader key, and its guard can only release the revision that a later cycle has read.
    // Only the next read shows that this cycle has ended.
    for _ in 0..2 {
        cluster.wait_dcs_read(&[leader], LONG).await;
    }
    writes(Instant::now()).await;
    assert_eq!(interruptions(), before, "{}", cluster_logs(&cluster));

    let began = Instant::now();
    cluster.kill_agent(leader);
    cluster.kill_postmaster(leader);
    let new = cluster.wait_leader(LONG, |now| now != leader).await;
    writes(Instant::now()).await;
    assert_gaps(&cluster, &writers, "agent and server killed", began);

    the_dashboard_shows_data(&cluster, metrics).await;
    promtool_accepts_the_metrics(&cluster, new).await;

    // Without a replica, readers get the leader.
    cluster.terminate_agent(3 - leader - new, LONG);
    cluster.until("the leader behind the other port", LONG, async || is_standby(replicas).await == Some(false)).await;
}

/// During switchovers with `--pooler`, the clients of PgBouncer wait and get no error. `make bench-pooler` sets the
/// number of switchovers.
#[allow(clippy::print_stdout, reason = "the result of the measurement")]
async fn no_transaction_fails_behind_a_paused_pooler(cluster: &mut Cluster, pool: u16) {
    let switchovers = std::env::var("PGHERD_POOLER_SWITCHOVERS").map_or(3, |text| text.parse::<u32>().unwrap());
    let writer = Writer::start_behind_pooler(pool, 2_000_000_000);
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    let leader = cluster.settled_leader(LONG).await;
    let pgbench = Pgbench::start(cluster, leader, pool).await;
    for _ in 0..switchovers {
        switch_over_behind_a_paused_pooler(cluster, pool).await;
    }
    roll_behind_a_paused_pooler(cluster, pool).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    let seen = pgbench.finish(cluster).await;
    println!("{switchovers} switchovers with --pooler under pgbench; {seen}");
    assert_eq!(seen.failed, 0, "{seen}\n{}", cluster_logs(cluster));

    // `pgherdctl` is killed during the pause, which closes its end of the pipe, or it is frozen.
    for (limit_ms, is_killed) in [(60_000, true), (200, false)] {
        pause(pool).await;
        a_second_process_ends_the_pause(cluster, pool, limit_ms, is_killed);
        writer.wait_acknowledged_after(Instant::now(), LONG).await;
    }
    assert_eq!(writer.interruptions(), 0, "{}", cluster_logs(cluster));
    assert_nothing_lost(cluster, writer.finish().await).await;
}

async fn switch_over_behind_a_paused_pooler(cluster: &mut Cluster, pool: u16) {
    let candidate = (cluster.settled_leader(LONG).await + 1) % 3;
    let name = cluster.members[candidate].name.clone();
    let address = format!("127.0.0.1:{pool}/postgres");
    run_with_pooler(cluster, &["switchover", "e2e", "--candidate", &name, "--yes", "--pooler", &address]);
    cluster.wait_leader(LONG, |now| now == candidate).await;
}

/// One setting is raised and another one lowered. That needs two restarts of the replicas, and one of the leader in
/// between.
async fn roll_behind_a_paused_pooler(cluster: &mut Cluster, pool: u16) {
    // The PgBouncer is a setting of the cluster from now on.
    let poolers = format!("poolers=[\"127.0.0.1:{pool}/postgres\"]");
    let parameters = ["-p", "max_connections=110", "-p", "max_wal_senders=9"];
    cluster.run_ctl(&[&["edit-config", "e2e", "-s", &poolers, "--yes"], &parameters[..]].concat());
    let pending = async |cluster: &Cluster| {
        let mut members = 0;
        for i in 0..3 {
            let status = cluster.status(i).await.unwrap_or_default();
            members += usize::from(status["pending_restart_reason"].as_object().is_some_and(|all| all.len() == 2));
        }
        members
    };
    let findings = stdout(&as_pooler_admin(cluster, &["doctor", "e2e", "-f", "json"]));
    assert!(findings.contains("can be paused"), "{findings}");
    let findings = stdout(&cluster.ctl(&["doctor", "e2e"]));
    assert!(findings.contains("the console of"), "without a password: {findings}");
    cluster.until("pending restarts", LONG, async || pending(cluster).await == 3).await;
    run_with_pooler(cluster, &["roll", "e2e", "--yes"]);
    let leader = cluster.settled_leader(LONG).await;
    run_with_pooler(cluster, &["restart", "e2e", &cluster.members[leader].name.clone(), "--yes"]);
    for i in 0..3 {
        let status = cluster.status(i).await.unwrap();
        assert!(status["pending_restart"].is_null(), "{status}\n{}", cluster_logs(cluster));
        let query = "SELECT current_setting('max_connections') || ' ' || current_setting('max_wal_senders')";
        assert_eq!(cluster.sql(i, query).await.unwrap()[0][0].as_deref(), Some("110 9"));
    }
}

/// Runs a command that pauses PgBouncer, and asserts that it succeeds.
fn run_with_pooler(cluster: &mut Cluster, args: &[&str]) {
    let output = as_pooler_admin(cluster, args);
    let messages = stderr(&output);
    assert!(
        output.status.success() && messages.contains("PgBouncer is resumed"),
        "{messages}\n{}",
        cluster_logs(cluster)
    );
    assert!(!messages.contains("cannot be checked from here"), "{messages}");
}

/// Pauses PgBouncer in its console.
async fn pause(pool: u16) {
    let dsn = format!("host=127.0.0.1 port={pool} user=postgres password={PASSWORD} dbname=pgbouncer");
    let (console, connection) = tokio_postgres::connect(&dsn, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    console.simple_query("PAUSE postgres").await.unwrap();
}

/// Runs the process that `pgherdctl` starts before it pauses PgBouncer.
fn a_second_process_ends_the_pause(cluster: &Cluster, pool: u16, limit_ms: u64, is_killed: bool) {
    let pooler = json!({"user": "postgres", "host": "127.0.0.1", "port": pool, "databases": ["postgres"]});
    let mut command = Command::new(cluster.path("pgherdctl"));
    command.env("PGHERDCTL_RESUME_POOLERS", "1").env("PGPASSWORD", PASSWORD);
    let mut process = Service(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
    let mut input = process.0.stdin.take().unwrap();
    writeln!(input, "{}", json!({"poolers": [pooler], "limit_ms": limit_ms})).unwrap();
    let mut lines = BufReader::new(process.0.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "ready");
    let input = (!is_killed).then_some(input);
    assert_eq!(lines.next().unwrap().unwrap(), "resumed", "{}", cluster_logs(cluster));
    drop(input);
}

/// Asserts that no client waited long for a write, and prints the longest time. `make bench` measures it.
#[allow(clippy::print_stdout, reason = "the time helps to find out why a run was slow")]
fn assert_gaps(cluster: &Cluster, writers: &[(&str, Writer)], event: &str, since: Instant) {
    for (name, writer) in writers {
        let gap = writer.longest_gap_since(since);
        println!("{event}, through {name}: {gap:.2?} without a write");
        assert!(gap < MAX_GAP, "{event}, through {name}: {gap:?}\n{}", cluster_logs(cluster));
    }
}

fn cluster_logs(cluster: &Cluster) -> String {
    let log = |name: &str| std::fs::read_to_string(cluster.path(&format!("{name}.log"))).unwrap_or_default();
    let logs = ["haproxy", "pgbouncer", "pgbench"].map(|name| format!("==== {name} ====\n{}\n", log(name)));
    logs.concat() + &cluster.dump()
}

/// Every query of the dashboard is valid and returns data. Metrics that only exist with an archive or backups are
/// checked by a unit test.
async fn the_dashboard_shows_data(cluster: &Cluster, prometheus: u16) {
    let dashboard: Value = serde_json::from_str(&generate(cluster, &["dashboard"])).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let queries = panels.iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    for query in queries.map(|target| target["expr"].as_str().unwrap()) {
        let concrete = query.replace("$scope", &cluster.scope).replace("$__rate_interval", "1m");
        let path = format!("/api/v1/query?query={}", url_encoded(&concrete));
        let has_data = async || {
            let (code, body) = http("GET", prometheus, &path, None).await?;
            assert_eq!(code, 200, "{query}: {body}");
            let body: Value = serde_json::from_str(body.trim()).ok()?;
            Some(!body["data"]["result"].as_array()?.is_empty())
        };
        let is_optional = query.contains("pgherd_archive") || query.contains("pgherd_wal") || query.contains("backup");
        cluster
            .until(&format!("data for {query}"), LONG, async || {
                has_data().await.is_some_and(|has_data| has_data || is_optional)
            })
            .await;
    }
}

/// `promtool` complains only about counters whose names are those of Patroni.
async fn promtool_accepts_the_metrics(cluster: &Cluster, member: usize) {
    let (_, text) = cluster.get(member, "/metrics").await.unwrap();
    cluster.write("metrics.txt", &text);
    let mut promtool = Command::new("/usr/bin/promtool");
    promtool.args(["check", "metrics"]).stdin(std::fs::File::open(cluster.path("metrics.txt")).unwrap());
    let output = promtool.output().unwrap();
    let complaints = stderr(&output);
    let is_expected = |line: &str| line.starts_with("patroni_xlog_") && line.contains("\"_total\" suffix");
    assert!(text.contains("pgherd_") && complaints.lines().all(is_expected), "{complaints}\n{text}");
}

fn url_encoded(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}
