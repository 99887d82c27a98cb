//! Clients behind the generated HAProxy, while their server is stopped on purpose.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio_postgres::{Client, NoTls};

use crate::e2e::backup::count;
use crate::e2e::load_balancers::is_standby;
use crate::e2e::pooler_chain::{PoolerChain, as_pooler_admin};
use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, free_port, signal, stderr, stdout};
use crate::support::services::{Service, haproxy, haproxy_without};
use crate::support::stores::DcsServer;
use crate::support::wait::Wait;
use crate::support::writer::{Writer, assert_nothing_lost};
use crate::views::wait_named_by;
use pgherd::ctl::conditions::addresses::BALANCER_LACKS_LEADER;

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
        let (idle, busy, _holder) =
            (open("SELECT").await, open("BEGIN").await, open("SELECT pg_advisory_lock(1)").await);
        let command = begin_stop(&cluster, member, cause);
        cluster.until("the end of the idle session", LONG, async || idle.is_closed()).await;
        let is_locked = "DO 'BEGIN ASSERT NOT pg_try_advisory_lock(1); END'";
        let rest = format!("SELECT pg_sleep(0.5); {is_locked}; {statement}; COMMIT");
        let (newcomer, ended) = tokio::join!(session(port, statement), busy.batch_execute(&rest));
        assert!(ended.is_ok(), "{cause}: {ended:?}\n{}", cluster.dump());
        end_stop(&mut cluster, member, command).await;
        newcomer.batch_execute("SELECT").await.expect("a new session does not reach the server that stops");
    }
    let (leader, endless) = (cluster.settled_leader(LONG).await, session(writes, &format!("BEGIN; {INSERT}")).await);
    let (out, err) = cluster.run_ctl_with_stderr(&["switchover", "e2e", "--yes"]);
    let said = out + &err;
    let seconds = said.split_once("accepted writes for ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
    assert!(seconds >= Some(5.0), "the outage includes the drain: {said}");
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
    // Only the standby is unchecked. A connection that waits for DNS has passed `tcp-request` long before.
    cluster.signal_agent(1 - leader, "STOP");
    for left_out in [&[][..], &["tcp-request"]] {
        let (_other, port, _) = haproxy_without(&cluster, Path::new(HAPROXY), left_out);
        let attempts = (0..20).map(|tenths| async move {
            tokio::time::sleep(Duration::from_millis(100) * tenths).await;
            tokio::time::timeout(Duration::from_secs(3), is_standby(port)).await.ok().flatten()
        });
        assert!(!futures::future::join_all(attempts).await.contains(&Some(true)), "a standby, without {left_out:?}");
    }
    cluster.signal_agent(1 - leader, "CONT");
    cluster.start(leader);
    session(writes, INSERT).await;
    client.batch_execute("COMMIT").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sessions_of_a_frozen_leader_end_when_another_member_leads() {
    let (cluster, _haproxy, writes, _) = start(&[AgentKind::Pgherd; 2]).await;
    let (leader, client) = (cluster.settled_leader(LONG).await, session(writes, "BEGIN").await);
    let frozen = [vec![cluster.wait_guard(leader).await], cluster.server_processes(leader)].concat();
    cluster.signal_agent(leader, "STOP");
    frozen.iter().for_each(|pid| signal(*pid, "STOP"));
    let answer = tokio::time::timeout(2 * LONG, client.batch_execute(INSERT)).await;
    frozen.iter().for_each(|pid| signal(*pid, "KILL"));
    cluster.signal_agent(leader, "KILL");
    answer.expect("the session does not hang").unwrap_err();
    session(writes, "SELECT txid_current()").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_haproxy_does_not_know_is_reported_and_is_no_candidate() {
    let cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 2], json!({"loop_wait": 2})).await;
    let other = format!("n{}", 1 - cluster.settled_leader(LONG).await);
    let outdated = haproxy_without(&cluster, Path::new(HAPROXY), &[&format!("server {other} ")]);
    let is_reported = |command| stdout(&cluster.ctl(&[command])).contains(&format!("does not check {other}"));
    cluster.until("the finding", LONG, async || is_reported("doctor") && is_reported("check")).await;
    let refusal = cluster.ctl(&["switchover", "--yes"]);
    assert!(!refusal.status.success() && stderr(&refusal).contains("generate haproxy e2e"), "{refusal:?}");
    cluster.run_ctl(&["switchover", "--force"]);
    wait_named_by(&cluster, &["check", "doctor", "explain"], BALANCER_LACKS_LEADER, &other);
    drop(outdated);
    let _haproxy = haproxy(&cluster, Path::new(HAPROXY));
    cluster.until("the end of the finding", LONG, async || !is_reported("doctor")).await;
    cluster.run_ctl(&["switchover", "--yes"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_and_earlier_files_find_a_member_of_patroni() {
    let (cluster, _haproxy, writes, reads) = start(&[AgentKind::Pgherd, AgentKind::Patroni]).await;
    let (_earlier, earlier_writes, earlier_reads) = earlier_haproxy(&cluster);
    for _ in 0..2 {
        cluster.switch_to(1 - cluster.settled_leader(LONG).await, LONG).await;
        session(writes, INSERT).await;
        for (port, wanted) in [(reads, true), (earlier_writes, false), (earlier_reads, true)] {
            let is_right = async || [is_standby(port).await, is_standby(port).await] == [Some(wanted); 2];
            cluster.until(&format!("a standby behind port {port}: {wanted}"), LONG, is_right).await;
        }
    }
}

/// Runs the file that de0126d2 generated for one member of each kind, with this cluster's ports.
fn earlier_haproxy(cluster: &Cluster) -> (Service, u16, u16) {
    let (writes, reads, [ours, theirs]) = (free_port(), free_port(), [0, 1].map(|i| &cluster.members[i]));
    let ports = [writes, reads, ours.pg_port, ours.api_port, theirs.pg_port, theirs.api_port];
    let ports = ["WRITES", "READS", "PG0", "API0", "PG1", "API1"].into_iter().zip(ports);
    let text = include_str!("../../fixtures/applications/earlier_haproxy.cfg").to_owned();
    cluster.write("earlier.cfg", &ports.fold(text, |text, (name, port)| text.replace(name, &port.to_string())));
    (Service::start(cluster, Path::new(HAPROXY), &["-db", "-f", "earlier.cfg"]), writes, reads)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_leader_ends_the_sessions_that_an_outdated_service_has_sent() {
    for section in ["kubernetes", "consul"] {
        let Some(store) = DcsServer::start(section).await else { return };
        let mut cluster = store.cluster(&[AgentKind::Pgherd; 2], json!({"loop_wait": 2})).await;
        for i in 0..2 {
            if section == "consul" {
                cluster.reconfigure(i, |config| config[section]["register_service"] = json!(true));
            }
            cluster.start(i);
        }
        let former = cluster.settled_leader(LONG).await;
        cluster.switch_to(1 - former, LONG).await;
        let port = cluster.members[former].pg_port;
        let (writer, reader) = (session(port, "SELECT").await, session(port, "BEGIN").await);
        cluster.until("the end of the writer's session", LONG, async || writer.is_closed()).await;
        let later = session(port, "SELECT").await;
        reader.batch_execute("SELECT pg_sleep(1); COMMIT").await.expect("a transaction is not cut");
        later.batch_execute("SELECT").await.expect("a later session stays");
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
