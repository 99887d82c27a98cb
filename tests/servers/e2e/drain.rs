//! Clients behind the generated HAProxy, while their server is stopped on purpose.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio_postgres::{Client, NoTls};

use crate::e2e::backup::count;
use crate::e2e::load_balancers::is_standby;
use crate::e2e::pooler_chain::{PoolerChain, as_pooler_admin};
use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, stderr};
use crate::support::services::{Service, haproxy};
use crate::support::wait::Wait;
use crate::support::writer::{Writer, assert_nothing_lost};

const LONG: Duration = Duration::from_secs(60);
const HAPROXY: &str = "/usr/sbin/haproxy";
const INSERT: &str = "INSERT INTO t DEFAULT VALUES";

async fn session(port: u16, statements: &str) -> Client {
    let dsn = format!("host=127.0.0.1 port={port} user=postgres password={PASSWORD} dbname=postgres");
    let (client, connection) = tokio_postgres::connect(&dsn, NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute(statements).await.unwrap();
    client
}

/// Returns the cluster, its HAProxy, and the ports for writes and for reads.
async fn start(kinds: &[AgentKind]) -> (Cluster, Service, u16, u16) {
    let cluster = Cluster::healthy(Store::Etcd, kinds, json!({"loop_wait": 2})).await;
    cluster.sql(cluster.settled_leader(LONG).await, "CREATE TABLE t ()").await.unwrap();
    let (balancer, writes, reads) = haproxy(&cluster, Path::new(HAPROXY));
    cluster.until("the leader behind HAProxy", LONG, async || is_standby(writes).await == Some(false)).await;
    (cluster, balancer, writes, reads)
}

/// Begins a stop of this member: by a signal, or by a command in which `NAME` stands for it.
fn begin_stop(cluster: &Cluster, member: usize, cause: &str) -> Option<Service> {
    if cause == "TERM" {
        cluster.signal_agent(member, cause);
        return None;
    }
    let soon = (jiff::Timestamp::now() + Duration::from_secs(4)).strftime("%FT%T+00:00").to_string();
    let line = cause.replace("NAME", &format!("n{member}")).replace("SOON", &soon) + " --yes";
    Some(Service(cluster.ctl_command(&Vec::from_iter(line.split(' '))).stdout(Stdio::null()).spawn().unwrap()))
}

async fn end_stop(cluster: &mut Cluster, member: usize, command: Option<Service>) {
    if let Some(mut command) = command {
        assert!(command.0.wait().unwrap().success(), "{}", cluster.dump());
    } else {
        cluster.wait_agent_ended(member, LONG).await;
        cluster.start(member);
    }
    cluster.wait_healthy(LONG).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_planned_stop_ends_sessions_between_their_transactions() {
    let (mut cluster, _haproxy, writes, reads) = start(&[AgentKind::Pgherd; 2]).await;
    let cases = [
        (writes, "switchover e2e"),
        (writes, "switchover e2e --scheduled SOON"),
        (writes, "restart e2e NAME"),
        (writes, "restart e2e NAME --scheduled SOON"),
        (writes, "TERM"),
        (reads, "restart e2e NAME"),
        (reads, "TERM"),
    ];
    for (port, cause) in cases {
        let leader = cluster.settled_leader(LONG).await;
        let (member, statement) = if port == writes { (leader, INSERT) } else { (1 - leader, "TABLE t") };
        let open = async |statements: &str| {
            let mut wait = Wait::at_most(LONG);
            loop {
                let client = session(port, statements).await;
                if client.query_one("SELECT pg_is_in_recovery()", &[]).await.unwrap().get::<_, bool>(0)
                    == (port == reads)
                {
                    return client;
                }
                assert!(wait.pause().await, "{cause}: no session on n{member}");
            }
        };
        let (idle, busy) = (open("SELECT").await, open("BEGIN").await);
        let command = begin_stop(&cluster, member, cause);
        cluster.until("the end of the idle session", LONG, async || idle.is_closed()).await;
        let rest = format!("SELECT pg_sleep(0.5); {statement}; COMMIT");
        let (newcomer, ended) = tokio::join!(session(port, statement), busy.batch_execute(&rest));
        assert!(ended.is_ok(), "{cause}: {ended:?}\n{}", cluster.dump());
        end_stop(&mut cluster, member, command).await;
        newcomer.batch_execute("SELECT").await.expect("a new session does not reach the server that stops");
    }
    let (leader, endless) = (cluster.settled_leader(LONG).await, session(writes, &format!("BEGIN; {INSERT}")).await);
    cluster.switch_to(1 - leader, LONG).await;
    endless.batch_execute("COMMIT").await.expect_err("a transaction does not prevent the stop");
    cluster.assert_rows(count(&cluster, 1 - leader).await, "10");
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_silent_agent_nor_a_start_of_haproxy_harms_a_client() {
    let (mut cluster, _haproxy, writes, _) = start(&[AgentKind::Pgherd; 2]).await;
    for _ in 0..20 {
        let (_other, port, _) = haproxy(&cluster, Path::new(HAPROXY));
        let mut wait = Wait::at_most(LONG).every(Duration::from_millis(1));
        while std::net::TcpStream::connect(("127.0.0.1", port)).is_err() {
            assert!(wait.pause().await, "HAProxy does not listen");
        }
        tokio::join!(session(port, INSERT), session(port, INSERT));
    }
    let (leader, client) = (cluster.settled_leader(LONG).await, session(writes, "BEGIN").await);
    cluster.run_ctl(&["pause", "--wait"]);
    cluster.signal_agent(leader, "STOP");
    client.batch_execute("SELECT pg_sleep(12)").await.expect("a frozen agent");
    cluster.signal_agent(leader, "CONT");
    cluster.terminate_agent(leader, LONG);
    client.batch_execute("SELECT pg_sleep(5)").await.expect("a stopped agent");
    cluster.start(leader);
    session(writes, INSERT).await;
    client.batch_execute("COMMIT").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_checks_find_a_member_of_patroni() {
    let (cluster, _haproxy, writes, reads) = start(&[AgentKind::Pgherd, AgentKind::Patroni]).await;
    for _ in 0..2 {
        cluster.switch_to(1 - cluster.settled_leader(LONG).await, LONG).await;
        session(writes, INSERT).await;
        cluster.until("a standby behind the other port", LONG, async || is_standby(reads).await == Some(true)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pgbouncer_stays_paused_during_a_long_change() {
    let cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 2], json!({})).await;
    let Some(pooler) = PoolerChain::start(&cluster).await else { return };
    for hook in ["before_stop", "pre_promote"] {
        let script = cluster.write_script(hook, &format!("#!/bin/sh\nif rm DIR/slow-{hook}; then sleep 36; fi\n"));
        (0..2).for_each(|i| cluster.reconfigure(i, |config| config["postgresql"][hook] = json!(script)));
    }
    cluster.run_ctl(&["reload", "e2e", "--yes"]);
    cluster.wait_dcs_read(&[0, 1], LONG).await;
    Writer::start(&cluster).await.finish().await;
    let writer = Writer::start_behind_pooler(pooler.port, 1_000_000_000);
    for (command, hook) in [
        ("switchover e2e", "before_stop"),
        ("restart e2e -r primary", "before_stop"),
        ("switchover e2e", "pre_promote"),
    ] {
        cluster.wait_healthy(LONG).await;
        let began = writer.wait_acknowledged_after(Instant::now(), LONG).await;
        cluster.write(&format!("slow-{hook}"), "");
        let line = format!("{command} --yes --pooler {}", pooler.address());
        let output = as_pooler_admin(&cluster, &Vec::from_iter(line.split(' ')));
        assert!(output.status.success() && stderr(&output).contains("PgBouncer is resumed"), "{hook}: {output:?}");
        writer.wait_acknowledged_after(Instant::now(), LONG).await;
        assert!(writer.longest_gap_since(began) >= Duration::from_secs(36), "{command}: clients wrote during {hook}");
        assert_eq!(writer.interruptions(), 0, "{command}, {hook}");
    }
    assert_nothing_lost(&cluster, writer.finish().await).await;
}
