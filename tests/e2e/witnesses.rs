//! A leader with witnesses on every major version of PostgreSQL, with hundreds of clients: its server is frozen and
//! continues, and then its host is lost. `tests/hosts` has the faults of the network.

#![allow(clippy::print_stdout, reason = "the measured times")]

use std::time::{Duration, Instant};

use serde_json::json;
use tokio_postgres::{Client, NoTls};

use crate::harness::{AgentKind, Cluster, Store, signal};
use crate::versions::programs;
use crate::writer::{Writer, assert_nothing_lost};

const LONG: Duration = Duration::from_secs(60);
const CLIENTS: usize = 300;

async fn connect(cluster: &Cluster, member: usize) -> Client {
    let (client, connection) = tokio_postgres::connect(&cluster.dsn(member), NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

fn is_stopped(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/status")).map_or(true, |status| status.contains("(stopped)"))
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
    println!("  frozen after {:.2?}", began.elapsed());
    assert_eq!(cluster.get(leader, "/primary").await.unwrap().0, 503);
    cluster.freeze_store(false);
    for client in &clients {
        client.simple_query("SELECT 1").await.unwrap();
    }
    cluster.signal_agent(1 - leader, "CONT");
    assert_eq!(cluster.sql(leader, walsender).await.unwrap(), before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make test-witnesses` runs it"]
async fn on_every_version() {
    for major in 13..=18 {
        let Some(programs) = programs(major) else { continue };
        let settings = json!({
            "ttl": 20, "loop_wait": 2, "retry_timeout": 5, "synchronous_mode": "quorum", "fast_failover": "auto",
            "postgresql": {"use_pg_rewind": true, "parameters": {"max_connections": CLIENTS + 50}}
        });
        let store = if major % 2 == 0 { Store::Etcd } else { Store::Embedded };
        let mut cluster = Cluster::new(store, &[AgentKind::Pgherd; 2], settings);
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
        cluster.wait_fast_failover(leader, "on", LONG).await;

        let began = Instant::now();
        signal(cluster.guard(leader).unwrap(), "KILL");
        cluster.kill_agent(leader);
        cluster.kill_postmaster(leader);
        cluster.wait_leader(LONG, |now| now != leader).await;
        writer.wait_acknowledged_after(Instant::now(), LONG).await;
        let gap = writer.longest_gap_since(began);
        println!("  no writes for {gap:.2?} after the loss of the host");
        assert!(gap < Duration::from_secs(10), "the lease would take more than 15 s");
        cluster.start(leader);
        cluster.wait_healthy(LONG).await;
        assert_nothing_lost(&cluster, writer.finish().await).await;
    }
}
