//! Half-open connections: the network drops all packets, so the standbys' connections stay open but no WAL arrives.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::harness::{AgentKind, Cluster, Store, stdout};
use crate::support::proxy::{Mode, Proxy};

const LONG: Duration = Duration::from_secs(60);
const TTL: u64 = 15;

/// Writes a row to n0 and waits until the other members have it.
async fn assert_replicates(cluster: &Cluster) {
    cluster.sql(0, "INSERT INTO t SELECT").await.unwrap();
    let rows = cluster.sql(0, "SELECT count(*) FROM t").await.unwrap();
    for i in 1..3 {
        cluster
            .until(&format!("all rows on n{i}"), LONG, async || {
                cluster.sql(i, "SELECT count(*) FROM t").await.as_ref() == Ok(&rows)
            })
            .await;
    }
}

/// Restarts the server of n0 while the network drops the packets that would close its connections.
async fn restart_during_packet_loss(cluster: &Cluster, proxy: &Proxy) {
    proxy.set(Mode::Blackhole);
    let before = cluster.postmaster(0);
    cluster.kill_postmaster(0);
    cluster
        .until("n0 takes writes again", LONG, async || {
            cluster.postmaster(0) != before && cluster.sql(0, "INSERT INTO t SELECT").await.is_ok()
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standbys_recover_from_half_open_connections() {
    // Without PostgreSQL's own timeout only the agents can notice the broken connection.
    let parameters = json!({"wal_receiver_timeout": 0});
    let dynamic = json!({
        "ttl": TTL, "loop_wait": 2, "retry_timeout": 4, "postgresql": {"parameters": parameters}
    });
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 3], dynamic);
    let proxy = Proxy::new(format!("127.0.0.1:{}", cluster.members[0].pg_port)).await;
    cluster.reconfigure(0, |document| document["postgresql"]["connect_address"] = json!(proxy.address()));
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    for i in 1..3 {
        cluster.reconfigure(i, |document| document["tags"] = json!({"nofailover": true}));
        cluster.start(i);
    }
    cluster.wait_healthy(LONG).await;
    cluster.sql(0, "CREATE TABLE t ()").await.unwrap();
    assert_replicates(&cluster).await;

    // The standbys report that they stream, while the leader writes more WAL.
    restart_during_packet_loss(&cluster, &proxy).await;
    proxy.set(Mode::Open);
    let began = Instant::now();
    assert_replicates(&cluster).await;
    assert!(began.elapsed() < Duration::from_secs(2 * TTL), "{:?}\n{}", began.elapsed(), cluster.dump());

    // The standbys try to connect without a response. That is reported.
    restart_during_packet_loss(&cluster, &proxy).await;
    for i in 1..3 {
        cluster.wait_log(i, "No WAL has come from n0", LONG).await;
        cluster
            .until("`connecting_since` in the status", LONG, async || {
                cluster.status(i).await.is_some_and(|status| status["connecting_since"].is_i64())
            })
            .await;
    }
    let are_listed = async || stdout(&cluster.ctl(&["list"])).matches("connecting for ").count() == 2;
    cluster.until("both waits in `list`", LONG, are_listed).await;
    let is_explained = async || stdout(&cluster.ctl(&["explain", "e2e", "n1"])).contains("it receives no WAL: ");
    cluster.until("the reason in `explain`", LONG, is_explained).await;
    let listed = stdout(&cluster.as_patronictl(&["list"]));
    assert!(listed.contains("n1") && !listed.contains("connecting"), "Patroni knows no such state: {listed}");
    proxy.set(Mode::Open);
    let began = Instant::now();
    assert_replicates(&cluster).await;
    assert!(began.elapsed() < Duration::from_secs(2 * TTL), "{:?}\n{}", began.elapsed(), cluster.dump());
    for i in 1..3 {
        cluster.wait_log(i, "The wait for WAL is over", LONG).await;
    }
    cluster.assert_journals_replay().await;
}
