//! A primary whose server crashes, hangs while starting, cannot start, does not stop, or loses its leader key: each
//! case ends as configured, and always with a primary.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::e2e::synchronous::wait_synchronous;
use crate::support::harness::{AgentKind, Cluster, Store, as_user, signal};

const OURS: [AgentKind; 2] = [AgentKind::Pgherd; 2];
const LONG: Duration = Duration::from_secs(60);
const LOOP_WAIT: u64 = 2;

fn settings() -> Value {
    json!({
        "ttl": 20, "loop_wait": LOOP_WAIT, "retry_timeout": 5, "synchronous_mode": true, "primary_stop_timeout": 1,
        "maximum_lag_on_failover": 1_048_576,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB", "wal_retrieve_retry_interval": "200ms"}}
    })
}

/// A file in a member's data directory.
fn data_file(cluster: &Cluster, i: usize, name: &str) -> PathBuf {
    cluster.path(&format!("data-{}/{name}", cluster.members[i].name))
}

/// Waits until the cluster is healthy and has a synchronous standby. Returns the leader.
async fn settled(cluster: &Cluster) -> usize {
    cluster.wait_healthy(LONG).await;
    wait_synchronous(cluster).await;
    cluster.wait_leader(LONG, |_| true).await
}

/// Sets `primary_start_timeout`, and waits until the leader's agent has applied it: then it writes a copy.
async fn set_start_timeout(cluster: &Cluster, leader: usize, value: &Value) {
    cluster.patch_config(leader, &json!({"primary_start_timeout": value})).await;
    let file = data_file(cluster, leader, "patroni.dynamic.json");
    let applied = async || {
        let copy = fs::read(&file).ok().and_then(|text| serde_json::from_slice::<Value>(&text).ok());
        copy.is_some_and(|copy| copy["primary_start_timeout"] == *value)
    };
    cluster.until("the new primary_start_timeout", LONG, applied).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn crashes_end_as_configured() {
    let cluster = Cluster::healthy(Store::Etcd, &OURS, settings()).await;
    crashed_server_is_restarted_in_place(&cluster).await;
    slow_start_fails_over(&cluster).await;
    crash_fails_over_at_once(&cluster).await;
    server_that_cannot_start_fails_over(&cluster).await;
    hanging_stop_is_cut_short(&cluster).await;
    lost_key_stops_the_primary(&cluster).await;
}

/// With the default `primary_start_timeout` the same member starts its server again.
async fn crashed_server_is_restarted_in_place(cluster: &Cluster) {
    let leader = settled(cluster).await;
    let before = cluster.postmaster(leader);
    cluster.kill_postmaster(leader);
    cluster.wait_log(leader, "starting primary after failure", LONG).await;
    assert_eq!(settled(cluster).await, leader, "{}", cluster.dump());
    assert_ne!(cluster.postmaster(leader), before);
}

/// A start takes longer than `primary_start_timeout`. The server ignores signals during that time: it waits in `open`
/// of a FIFO with its signals blocked.
async fn slow_start_fails_over(cluster: &Cluster) {
    let leader = settled(cluster).await;
    set_start_timeout(cluster, leader, &json!(2)).await;
    let (file, kept) = (data_file(cluster, leader, "pg_ident.conf"), data_file(cluster, leader, "pg_ident.kept"));
    fs::rename(&file, &kept).unwrap();
    assert!(as_user("/usr/bin/mkfifo".as_ref()).arg(&file).status().unwrap().success());
    cluster.kill_postmaster(leader);
    cluster.wait_leader(LONG, |now| now != leader).await;
    cluster.wait_log(leader, "Demoting self because primary startup is taking too long", LONG).await;
    // Opening and closing the other end of the FIFO lets the server read an empty file and continue.
    let writer = fs::File::options().read(true).write(true).open(&file).unwrap();
    fs::rename(&kept, &file).unwrap();
    drop(writer);
    assert_ne!(settled(cluster).await, leader);
}

/// `primary_start_timeout: 0`: the other member takes over without an attempt to restart the crashed server.
async fn crash_fails_over_at_once(cluster: &Cluster) {
    let leader = settled(cluster).await;
    set_start_timeout(cluster, leader, &json!(0)).await;
    let starts = cluster.count_in_log(leader, "starting primary after failure");
    cluster.kill_postmaster(leader);
    cluster.wait_leader(LONG, |now| now != leader).await;
    cluster.wait_log(leader, "Primary crashed. Failing over.", LONG).await;
    assert_eq!(cluster.count_in_log(leader, "starting primary after failure"), starts);
    assert_ne!(settled(cluster).await, leader);
}

/// PostgreSQL rejects its configuration: the other member leads, the log contains the reason, and the broken member
/// retries at most once per cycle until the file is repaired.
async fn server_that_cannot_start_fails_over(cluster: &Cluster) {
    let leader = settled(cluster).await;
    set_start_timeout(cluster, leader, &Value::Null).await;
    let file = data_file(cluster, leader, "postgresql.auto.conf");
    let good = fs::read(&file).unwrap();
    fs::File::options().append(true).open(&file).unwrap().write_all(b"this is no setting\n").unwrap();
    let before = cluster.count_in_log(leader, "postmaster pid=");
    let began = Instant::now();
    cluster.kill_postmaster(leader);
    cluster.wait_leader(LONG, |now| now != leader).await;
    cluster.wait_log(leader, "removed leader key after trying and failing to start postgres", LONG).await;
    // PostgreSQL's reason.
    cluster.wait_log(leader, "postgresql.auto.conf\" line", LONG).await;
    let has_tried_again = async || cluster.count_in_log(leader, "postmaster pid=") >= before + 3;
    cluster.until("three more tries", LONG, has_tried_again).await;
    let tries = cluster.count_in_log(leader, "postmaster pid=") - before;
    let periods = usize::try_from(began.elapsed().as_secs() / LOOP_WAIT).unwrap();
    assert!(tries <= periods + 2, "{tries} tries in {periods} periods\n{}", cluster.dump());
    fs::write(&file, good).unwrap();
    assert_ne!(settled(cluster).await, leader);
}

/// A suspended session blocks a fast stop; `primary_stop_timeout` limits the wait.
async fn hanging_stop_is_cut_short(cluster: &Cluster) {
    let leader = settled(cluster).await;
    let (client, connection) = tokio_postgres::connect(&cluster.dsn(leader), tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    let pid: i32 = client.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    signal(pid.cast_unsigned(), "STOP");
    let (from, to) = (&cluster.members[leader].name, &cluster.members[1 - leader].name);
    cluster.run_ctl(&["switchover", "e2e", "--leader", from, "--candidate", to, "--force"]);
    cluster.wait_log(leader, "Timeout during postmaster stop, aborting Postgres.", LONG).await;
    assert_eq!(settled(cluster).await, 1 - leader);
}

/// The leader key names the other member, which has won no election: the primary stops at once and does not change the
/// key. The other member releases it, because only the former leader is certain to have all commits.
async fn lost_key_stops_the_primary(cluster: &Cluster) {
    let leader = settled(cluster).await;
    // Otherwise, it might release the key before the leader has read it.
    cluster.signal_agent(1 - leader, "STOP");
    cluster.put_key(&cluster.key("leader"), &cluster.members[1 - leader].name);
    cluster.wait_log(leader, "Demoting self (immediate-nolock)", LONG).await;
    cluster.signal_agent(1 - leader, "CONT");
    cluster.wait_log(1 - leader, "Releasing the leader key: it names this member", LONG).await;
    assert_eq!(settled(cluster).await, leader);
}
