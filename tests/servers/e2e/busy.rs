//! A server with much WAL since its checkpoint, or with hot pages: what a crash costs, and what the standbys prepare.

use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::harness::{AgentKind, Cluster, Store, signal, stdout};
use crate::support::prerequisites::ON_DISK;
use crate::support::writer::{Writer, assert_nothing_lost};

const LONG: Duration = Duration::from_secs(90);

async fn start() -> Cluster {
    let dynamic = json!({"ttl": 30, "loop_wait": 1, "retry_timeout": 8, "synchronous_mode": "quorum",
                         "postgresql": {"use_pg_rewind": true, "keep_failed_copies": 0}});
    let mut cluster = Cluster::new_in(ON_DISK, Store::Etcd, &[AgentKind::Pgherd; 3], dynamic);
    (0..3).for_each(|i| cluster.start(i));
    cluster.wait_healthy(LONG).await;
    cluster
}

/// Waits until `forecast` says this about a crash, and returns the leader.
async fn wait_forecast(cluster: &Cluster, part: &str) -> usize {
    let leader = cluster.settled_leader(LONG).await;
    let says = async || {
        let forecast: Value =
            serde_json::from_slice(&cluster.ctl(&["forecast", "-f", "json"]).stdout).unwrap_or_default();
        let has_both = stdout(&cluster.ctl(&["list"])).matches("Quorum Standby").count() == 2;
        has_both && forecast["faults"][0]["remark"].as_str().is_some_and(|remark| remark.contains(part))
    };
    cluster.until(part, LONG, says).await;
    leader
}

/// Writes 60 MB of WAL.
async fn write_wal(cluster: &Cluster, leader: usize) {
    let query = "SELECT count(pg_logical_emit_message(true, 'x', repeat('x', 1000000))) FROM generate_series(1, 60)";
    cluster.sql_within(LONG, leader, query).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_takes_over_after_a_crash_unless_that_loses_something() {
    let cluster = start().await;
    let writer = Writer::start(&cluster).await;
    for kills_backend in [false, true] {
        let leader = cluster.settled_leader(LONG).await;
        // The checkpoint after a promotion must not come later.
        cluster.sql_within(LONG, leader, "CHECKPOINT").await.unwrap();
        write_wal(&cluster, leader).await;
        wait_forecast(&cluster, "a standby takes over").await;
        let query = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'";
        let backend = cluster.sql(leader, query).await.unwrap()[0][0].as_ref().unwrap().parse().unwrap();
        signal(if kills_backend { backend } else { cluster.postmaster(leader).unwrap() }, "KILL");
        cluster.wait_leader(LONG, |now| now != leader).await;
        assert_ne!(cluster.count_in_log(leader, "Primary crashed. Failing over"), 0, "{}", cluster.dump());
        writer.wait_acknowledged_after(Instant::now(), LONG).await;
    }
    let leader = cluster.settled_leader(LONG).await;
    for (change, reason) in [
        ("SELECT pg_create_physical_replication_slot('consumer')", "would lose the replication slot consumer"),
        ("CREATE ROLE hasty; ALTER ROLE hasty SET synchronous_commit = LOCAL", "the commits of a role"),
    ] {
        cluster.sql_within(LONG, leader, change).await.unwrap();
        wait_forecast(&cluster, reason).await;
    }
    write_wal(&cluster, leader).await;
    cluster.kill_postmaster(leader);
    cluster.wait_log(leader, "starting primary after failure", LONG).await;
    assert_eq!(cluster.settled_leader(LONG).await, leader);
    assert_nothing_lost(&cluster, writer.finish().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standbys_load_the_pages_that_the_leader_reads() {
    let cluster = start().await;
    let leader = cluster.settled_leader(LONG).await;
    let standby = (leader + 1) % 3;
    let sql = async |i, query: &str| cluster.sql_within(LONG, i, query).await.unwrap();
    sql(leader, "CREATE TABLE hot AS SELECT repeat('x', 1000) FROM generate_series(1, 21000)").await;
    sql(leader, "VACUUM FREEZE hot").await;
    let place = sql(leader, "SELECT pg_relation_filepath('hot'), pg_current_wal_lsn()").await.remove(0);
    cluster.run_ctl(&["wait", "e2e", "--for", &format!("replayed={}", place[1].as_ref().unwrap())]);
    let file = cluster.path(&format!("data-n{standby}/{}", place[0].as_ref().unwrap()));
    let run = |script: &str| stdout(&Command::new("sh").args(["-ec", script]).arg(&file).output().unwrap());
    let cached = || run("fincore --bytes --noheadings --output RES $0").trim().parse::<u64>().unwrap();
    // The standby writes its pages, and the system forgets them.
    sql(leader, "CHECKPOINT").await;
    cluster.run_ctl(&["restart", "e2e", &format!("n{standby}"), "--force"]);
    cluster.wait_healthy(LONG).await;
    run("sync $0; dd if=$0 iflag=nocache count=0");
    assert!(cached() < 1_000_000, "the directory of the test must be on a disk");
    // Single rows go through all of `shared_buffers`, unlike a scan.
    let read = "SELECT count((SELECT 1 FROM hot WHERE ctid = format('(%s,1)', n % 3000)::tid)) FROM generate_series(1, 30000) n";
    let is_loaded = async || {
        sql(leader, read).await;
        cached() > 8_000_000
    };
    cluster.until("the hot table in the standby's cache", LONG, is_loaded).await;
    let functions = sql(leader, "SELECT count(*) FROM pg_proc WHERE proname LIKE 'pgherd%'").await;
    assert_eq!(functions[0][0].as_deref(), Some("0"), "nothing stays in the catalog");
    let pages: Value = serde_json::from_str(&cluster.get(leader, "/hot_pages").await.unwrap().1).unwrap();
    let chunks = pages["files"].as_array().unwrap().iter().map(|file| file["chunks"].as_array().unwrap().len() as u64);
    assert!(
        chunks.sum::<u64>() * pages["chunk_bytes"].as_u64().unwrap() <= 32 << 20,
        "twice `shared_buffers`: {pages}"
    );
}
