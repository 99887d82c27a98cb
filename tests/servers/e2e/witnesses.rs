//! A leader with witnesses on every major version of PostgreSQL and every kind of DCS: its server is frozen and
//! continues with hundreds of clients, and its host is lost. `tests/servers/hosts` has the faults of the network.

#![allow(clippy::print_stdout, reason = "the measured times")]

use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_postgres::{Client, NoTls};

use crate::e2e::versions::programs;
use crate::support::harness::{AgentKind, Cluster, Store, signal};
use crate::support::stores::{DcsServer, use_dcs};
use crate::support::writer::{Writer, assert_nothing_lost};
use crate::support::{consul, etcd, zookeeper};

mod harmless;

const LONG: Duration = Duration::from_secs(60);
const CLIENTS: usize = 300;

async fn connect(cluster: &Cluster, member: usize) -> Client {
    let (client, connection) = tokio_postgres::connect(&cluster.dsn(member), NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// A process that has ended counts too: it remains a zombie while its postmaster is stopped.
fn is_stopped(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
    status.map_or(true, |status| status.contains("(stopped)") || status.contains("(zombie)"))
}

/// Without its only witness and the DCS, the leader cannot know that it still leads.
async fn the_server_is_frozen_and_keeps_its_clients(cluster: &Cluster, leader: usize) {
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        clients.push(connect(cluster, leader).await);
    }
    let walsender = "SELECT pid FROM pg_stat_replication WHERE application_name LIKE 'n%'";
    let (before, processes) = (cluster.sql(leader, walsender).await.unwrap(), cluster.server_processes(leader));
    assert!(processes.len() > CLIENTS && !before.is_empty());
    cluster.freeze_store(true);
    cluster.signal_agent(1 - leader, "STOP");
    let began = Instant::now();
    cluster.until("a frozen server", LONG, async || processes.iter().all(|pid| is_stopped(*pid))).await;
    println!("  speed: frozen after {:.2?}", began.elapsed());
    let backend = *processes.iter().find(|pid| Some(**pid) != cluster.postmaster(leader)).unwrap();
    signal(backend, "CONT");
    cluster.until("a process that is frozen again", Duration::from_secs(2), async || is_stopped(backend)).await;
    assert_eq!(cluster.get(leader, "/primary").await.unwrap().0, 503);
    cluster.freeze_store(false);
    for client in &clients {
        client.simple_query("SELECT 1").await.unwrap();
    }
    cluster.signal_agent(1 - leader, "CONT");
    assert_eq!(cluster.sql(leader, walsender).await.unwrap(), before);
}

fn settings() -> Value {
    json!({
        "ttl": 20, "loop_wait": 2, "retry_timeout": 5, "synchronous_mode": "quorum", "fast_failover": "auto",
        "postgresql": {"use_pg_rewind": true, "parameters": {"max_connections": CLIENTS + 50}}
    })
}

/// A leader that is cut off for longer than `retry_timeout` shuts its frozen server down. By then another member may
/// lead, so no backend may run again.
#[tokio::test(flavor = "multi_thread")]
async fn the_shutdown_of_a_frozen_server_executes_no_statement() {
    let settings = json!({"ttl": 40, "loop_wait": 1, "retry_timeout": 3, "fast_failover": "always"});
    let cluster = Cluster::healthy(Store::Embedded, &[AgentKind::Pgherd; 2], settings).await;
    let leader = cluster.settled_leader(LONG).await;
    cluster.wait_fast_failover(leader, "on", LONG).await;
    cluster.sql(leader, "CREATE TABLE written (id int)").await.unwrap();
    let (client, processes) = (connect(&cluster, leader).await, cluster.server_processes(leader));
    // With warm caches, the statement is faster than the guard, which would stop its backend again.
    let insert = "SET synchronous_commit = off; INSERT INTO written VALUES (1)";
    client.batch_execute(insert).await.unwrap();
    cluster.signal_agent(1 - leader, "STOP");
    cluster.freeze_store(true);
    cluster.until("a frozen server", LONG, async || processes.iter().all(|pid| is_stopped(*pid))).await;
    let answer = timeout(LONG, client.batch_execute(insert)).await.unwrap();
    cluster.assert_safe(answer.is_err(), "the frozen server has acknowledged a commit");
    cluster.wait_log(leader, "PostgreSQL is killed: it has to stop, and is frozen", LONG).await;
    cluster.until("a server for readers", LONG, async || cluster.is_standby(leader).await == Some(true)).await;
}

/// How often a member has given its leader up.
fn promises(cluster: &Cluster) -> usize {
    (0..cluster.members.len()).map(|member| cluster.count_in_log(member, "this member gives it up")).sum()
}

/// Kills all processes of the leader, and starts it again after the failover. A server of the DCS on its host answers
/// nothing until then. Returns whether witnesses have given the leader up.
async fn lose_host(cluster: &mut Cluster, leader: usize, dcs: Option<&etcd::Server>, writer: &Writer) -> bool {
    let (began, before) = (Instant::now(), promises(cluster));
    dcs.into_iter().for_each(etcd::Server::freeze);
    // The agent would start another guard, which releases the key.
    cluster.signal_agent(leader, "STOP");
    signal(cluster.guard(leader).unwrap(), "KILL");
    cluster.kill_agent(leader);
    cluster.kill_postmaster(leader);
    cluster.wait_leader(LONG, |now| now != leader).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    let gap = writer.longest_gap_since(began);
    println!("  speed: no writes for {gap:.2?} after the loss of the host");
    let is_deposed = promises(cluster) > before;
    dcs.into_iter().for_each(etcd::Server::thaw);
    cluster.start(leader);
    cluster.wait_healthy(LONG).await;
    is_deposed
}

async fn lose_witnessed_host(cluster: &mut Cluster, writer: &Writer) {
    let leader = cluster.settled_leader(LONG).await;
    cluster.wait_fast_failover(leader, "on", LONG).await;
    assert!(lose_host(cluster, leader, None, writer).await, "the lease has decided{}", cluster.dump());
}

#[tokio::test(flavor = "multi_thread")]
async fn on_every_version() {
    for major in 13..=18 {
        let Some(programs) = programs(major) else { continue };
        let store = if major % 2 == 0 { Store::Etcd } else { Store::Embedded };
        let mut cluster = Cluster::new(store, &[AgentKind::Pgherd; 2], settings());
        for i in 0..2 {
            cluster.reconfigure(i, |document| document["postgresql"]["bin_dir"] = json!(programs));
            cluster.start(i);
        }
        cluster.wait_healthy(LONG).await;
        let (leader, writer) = (cluster.settled_leader(LONG).await, Writer::start(&cluster).await);
        println!("PostgreSQL {major}");
        cluster.wait_fast_failover(leader, "on", LONG).await;
        the_server_is_frozen_and_keeps_its_clients(&cluster, leader).await;
        cluster.wait_dcs_read(&[0, 1], LONG).await;
        lose_witnessed_host(&mut cluster, &writer).await;
        assert_nothing_lost(&cluster, writer.finish().await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn on_every_dcs() {
    for section in ["consul", "zookeeper", "kubernetes"] {
        let Some(store) = DcsServer::start(section).await else { continue };
        let mut cluster = store.cluster(&[AgentKind::Pgherd; 3], settings()).await;
        (0..3).for_each(|member| cluster.start(member));
        cluster.wait_healthy(LONG).await;
        let (leader, writer) = (cluster.settled_leader(LONG).await, Writer::start(&cluster).await);
        println!("{section}");
        cluster.wait_fast_failover(leader, "on", LONG).await;
        // The guard renumbers the key in time, or the witnesses would depose the leader.
        cluster.signal_agent(leader, "STOP");
        writer.wait_acknowledged_after(Instant::now() + Duration::from_secs(3), LONG).await;
        cluster.signal_agent(leader, "CONT");
        // The agent reports its old witnesses until it has noticed that.
        writer.wait_acknowledged_after(Instant::now() + Duration::from_secs(3), LONG).await;
        assert_eq!((cluster.settled_leader(LONG).await, writer.interruptions()), (leader, 0), "{}", cluster.dump());
        for _ in 0..5 {
            lose_witnessed_host(&mut cluster, &writer).await;
        }
        assert_nothing_lost(&cluster, writer.finish().await).await;
    }
}

/// Each host has a member and a server of the DCS. In turn, the lost host has the leader of the DCS, and a follower.
async fn lose_hosts_with(mut cluster: Cluster, servers: [&etcd::Server; 3], dcs_leader: impl AsyncFn() -> usize) {
    (0..3).for_each(|member| cluster.start(member));
    cluster.wait_healthy(LONG).await;
    let writer = Writer::start(&cluster).await;
    for (role, offset) in [("leader", 0), ("follower", 1)].repeat(5) {
        let host = (dcs_leader().await + offset) % 3;
        cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
        cluster.switch_to(host, LONG).await;
        cluster.wait_healthy(LONG).await;
        cluster.wait_fast_failover(host, "on", LONG).await;
        writer.wait_acknowledged_after(Instant::now(), LONG).await;
        println!("with the {role} of the DCS");
        let is_deposed = lose_host(&mut cluster, host, Some(servers[host]), &writer).await;
        assert!(is_deposed, "the lease has decided{}", cluster.dump());
    }
    assert_nothing_lost(&cluster, writer.finish().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_lost_server_of_consul() {
    let Some(servers) = consul::is_installed().then(consul::Consul::cluster) else { return };
    let cluster = Cluster::new(Store::External, &[AgentKind::Pgherd; 3], settings());
    use_dcs(&cluster, "consul", |member| json!({"url": servers[member].url()}));
    let leader = async || {
        let url = consul::Consul::leading(&servers).url();
        servers.iter().position(|server| server.url() == url).unwrap()
    };
    lose_hosts_with(cluster, servers.each_ref().map(consul::Consul::process), leader).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_lost_server_of_zookeeper() {
    let Some(servers) = zookeeper::is_zookeeper_installed().then(zookeeper::ensemble) else { return };
    let cluster = Cluster::new(Store::External, &[AgentKind::Pgherd; 3], settings());
    use_dcs(&cluster, "zookeeper", |_| json!({"hosts": servers.each_ref().map(etcd::Server::address)}));
    let leader = async || {
        let modes = join_all(servers.iter().map(zookeeper::mode)).await;
        modes.iter().position(|mode| mode.as_deref() == Some("leader")).expect("the members use ZooKeeper")
    };
    lose_hosts_with(cluster, servers.each_ref(), leader).await;
}

/// The standbys confirm a commit while the leader's host is suspended. When it resumes, the server can answer before
/// its guard or agent runs, and the new leader already accepts writes. That answer is late, but true.
#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_server_acknowledges_only_what_the_new_leader_has() {
    let cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 3], settings()).await;
    let old = cluster.settled_leader(LONG).await;
    cluster.wait_fast_failover(old, "on", LONG).await;
    cluster.sql(old, "CREATE TABLE written (id int)").await.unwrap();
    let value = async |member, sql| cluster.sql(member, sql).await.unwrap().concat().swap_remove(0).unwrap();
    let insert = |client: Client, id: u32| {
        tokio::spawn(async move { client.batch_execute(&format!("INSERT INTO written VALUES ({id})")).await })
    };
    let is_waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    let is_sent = "SELECT bool_and(sent_lsn = pg_current_wal_flush_lsn()) FROM pg_stat_replication";
    let receivers = [1, 2].map(|next| value((old + next) % 3, "SELECT pid FROM pg_stat_wal_receiver"));
    let receivers: Vec<u32> = join_all(receivers).await.iter().map(|pid| pid.parse().unwrap()).collect();
    let signal_all = |pids: &[u32], name| pids.iter().for_each(|pid| signal(*pid, name));

    signal_all(&receivers, "STOP");
    let (before, late_client) = (insert(connect(&cluster, old).await, 1), connect(&cluster, old).await);
    let is_on_its_way = async || value(old, is_waiting).await == "1" && value(old, is_sent).await == "t";
    cluster.until("a commit on its way", LONG, is_on_its_way).await;
    let (server, agent) = (cluster.server_processes(old), [cluster.agent(old), cluster.guard(old).unwrap()]);
    signal_all(&[&server[..], &agent].concat(), "STOP");
    cluster.until("a suspended server", LONG, async || server.iter().all(|pid| is_stopped(*pid))).await;
    signal_all(&receivers, "CONT");
    let during = insert(late_client, 2);
    let new = cluster.wait_leader(LONG, |now| now != old).await;
    cluster.sql(new, "INSERT INTO written VALUES (3)").await.unwrap();
    assert!(!before.is_finished());

    signal_all(&server, "CONT");
    timeout(LONG, before).await.unwrap().unwrap().unwrap();
    cluster.until("a commit that waits", LONG, async || value(old, is_waiting).await == "1").await;
    signal_all(&agent, "CONT");
    cluster.assert_safe(timeout(LONG, during).await.unwrap().unwrap().is_err(), "the old leader has committed");
    let rows = value(new, "SELECT string_agg(id::text, ' ' ORDER BY id) FROM written").await;
    cluster.assert_safe(rows == "1 3", &format!("the new leader has the rows {rows}"));
}

/// The second member runs Patroni, or the program in `PGHERD_TEST_OTHER_VERSION`.
#[tokio::test(flavor = "multi_thread")]
async fn beside_a_member_that_is_no_witness() {
    let other = std::env::var_os("PGHERD_TEST_OTHER_VERSION").map_or(AgentKind::Patroni, |_| AgentKind::Pgherd);
    let mut cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd, other, AgentKind::Pgherd], settings()).await;
    cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
    cluster.switch_to(0, LONG).await;
    let says_why = async || cluster.run_ctl_with_stderr(&["list"]).0.contains("is off: n1 does not answer on UDP.");
    cluster.until("the reason", LONG, says_why).await;
    let writer = Writer::start(&cluster).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    assert!(!lose_host(&mut cluster, 0, None, &writer).await, "the lease decides");
    assert_nothing_lost(&cluster, writer.finish().await).await;
}
