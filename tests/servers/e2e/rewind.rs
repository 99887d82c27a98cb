//! A former leader with diverged WAL is rewound, cloned again, or stays down, as configured, and does not retry
//! endlessly.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::e2e::interrupted_bootstrap::copies;
use crate::support::harness::{AgentKind, Cluster, Store, signal, stdout};

const LONG: Duration = Duration::from_secs(60);

/// `pg_rewind` fails while the file `fail-rewind` exists.
const FAILING_REWIND: &str = r#"#!/bin/sh
if [ "$1" != --help ] && [ -e DIR/fail-rewind ]; then echo 'made to fail' >&2; exit 1; fi
exec BIN/pg_rewind "$@"
"#;

/// `pg_rewind` creates the file `begun`, and waits for the file `go`.
const WAITING_REWIND: &str = r#"#!/bin/sh
if [ "$1" != --help ]; then
  touch DIR/begun
  while [ ! -e DIR/go ]; do sleep 0.02; done
fi
exec BIN/pg_rewind "$@"
"#;

/// The member that may remove its data directory; the other member may not.
const MAY_REMOVE: usize = 1;

/// `ttl` is long, because a standby reconnects if it receives nothing for a third of it. Before that, the tests must
/// have killed the leader whose WAL senders are suspended.
fn settings() -> Value {
    json!({
        "ttl": 60, "loop_wait": 2, "retry_timeout": 5, "primary_start_timeout": 0,
        "maximum_lag_on_failover": 1_073_741_824,
        "postgresql": {"use_pg_rewind": true, "parameters": {
            "archive_mode": "on", "wal_keep_size": "64MB", "wal_retrieve_retry_interval": "200ms"
        }}
    })
}

/// A healthy cluster of two members with a shared archive, and a `pg_rewind` that can be made to fail.
async fn archiving_cluster() -> Cluster {
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings());
    let archive = cluster.path("archive");
    cluster.make_dir("archive");
    let program = cluster.write_script("pg_rewind", FAILING_REWIND);
    for i in 0..2 {
        cluster.reconfigure(i, |document| {
            let postgresql = &mut document["postgresql"];
            postgresql["bin_name"] = json!({"pg_rewind": program});
            postgresql["parameters"]["archive_command"] =
                json!(format!("test -f {0}/%f || cp %p {0}/%f", archive.display()));
            postgresql["recovery_conf"] = json!({"restore_command": format!("cp {}/%f %p", archive.display())});
            postgresql["remove_data_directory_on_rewind_failure"] = json!(i == MAY_REMOVE);
            postgresql["remove_data_directory_on_diverged_timelines"] = json!(i == MAY_REMOVE);
        });
        cluster.start(i);
    }
    cluster.wait_healthy(LONG).await;
    cluster
}

/// Suspends the WAL senders, so that no standby receives later WAL. Before that, every standby has received the present
/// WAL, for example the new table of a test. Returns the process IDs.
async fn suspend_senders(cluster: &Cluster, leader: usize) -> Vec<u32> {
    let end = value(cluster, leader, "SELECT pg_current_wal_flush_lsn()").await;
    let received = format!("SELECT pid FROM pg_stat_replication WHERE state = 'streaming' AND flush_lsn >= '{end}'");
    let mut pids: Vec<u32> = Vec::new();
    let have_received = async || {
        let rows = cluster.sql(leader, &received).await.unwrap_or_default();
        pids = rows.iter().map(|row| row[0].as_deref().unwrap().parse().unwrap()).collect();
        pids.len() == cluster.members.len() - 1
    };
    cluster.until("the standbys have the leader's WAL", LONG, have_received).await;
    pids.iter().for_each(|pid| signal(*pid, "STOP"));
    pids
}

/// Kills the leader's server and suspended WAL senders, and waits until the other member leads.
async fn crash(cluster: &Cluster, leader: usize, senders: &[u32]) {
    cluster.kill_postmaster(leader);
    senders.iter().for_each(|pid| signal(*pid, "KILL"));
    cluster.wait_leader(LONG, |now| now != leader).await;
}

/// The leader crashes with WAL that no other member has (rows of the table `extra`), and another member leads. Returns
/// the former leader.
pub async fn crash_with_extra_wal(cluster: &Cluster) -> usize {
    let leader = cluster.wait_leader(LONG, |_| true).await;
    let senders = suspend_senders(cluster, leader).await;
    cluster.sql(leader, "INSERT INTO extra SELECT generate_series(1, 1000)").await.unwrap();
    crash(cluster, leader, &senders).await;
    leader
}

/// The number of failed `pg_rewind` runs in the log of the current leader.
async fn failures(cluster: &Cluster) -> usize {
    cluster.count_in_log(cluster.wait_leader(LONG, |_| true).await, "pg_rewind exit code=1")
}

async fn value(cluster: &Cluster, i: usize, query: &str) -> String {
    cluster.sql(i, query).await.unwrap()[0][0].clone().unwrap()
}

/// Asserts that a former leader is a healthy replica again, without the rows that only it had.
async fn assert_rejoined(cluster: &Cluster, i: usize) {
    cluster.wait_healthy(LONG).await;
    assert_ne!(cluster.wait_leader(LONG, |_| true).await, i);
    assert_eq!(value(cluster, i, "SELECT count(*) FROM extra").await, "0", "{}", cluster.dump());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_diverged_leader_is_rewound_cloned_or_stays_down_as_configured() {
    let cluster = archiving_cluster().await;
    cluster.sql(cluster.wait_leader(LONG, |_| true).await, "CREATE TABLE extra (id int)").await.unwrap();
    missing_wal_comes_from_the_archive(&cluster).await;
    fs::write(cluster.path("fail-rewind"), "").unwrap();
    for _ in 0..2 {
        if cluster.wait_leader(LONG, |_| true).await == MAY_REMOVE {
            failed_rewind_makes_way_for_a_clone(&cluster).await;
        } else {
            failed_rewind_stays_down(&cluster).await;
        }
    }
    cluster.switch_to(MAY_REMOVE, LONG).await;
    divergence_without_rewind_makes_way_for_a_clone(&cluster).await;
}

/// An idle primary may keep its latest WAL unflushed for long, and a rewound server needs it to reach consistency.
#[tokio::test(flavor = "multi_thread")]
async fn a_rewound_server_does_not_wait_for_wal_that_an_idle_primary_has_not_flushed() {
    // `fsync` is off to save time. An autovacuum could flush the WAL by a commit.
    let settings = json!({
        "ttl": 20, "loop_wait": 2, "retry_timeout": 5, "primary_start_timeout": 0,
        "maximum_lag_on_failover": 1_073_741_824,
        "postgresql": {"use_pg_rewind": true, "parameters": {
            "wal_keep_size": "64MB", "fsync": "off", "autovacuum": "off"
        }}
    });
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings);
    let program = cluster.write_script("pg_rewind", WAITING_REWIND);
    for i in 0..2 {
        cluster.reconfigure(i, |document| document["postgresql"]["bin_name"] = json!({"pg_rewind": program}));
        cluster.start(i);
    }
    cluster.wait_healthy(LONG).await;
    cluster.sql(cluster.wait_leader(LONG, |_| true).await, "CREATE TABLE extra (id int)").await.unwrap();
    cluster.wait_healthy(LONG).await;
    let former = crash_with_extra_wal(&cluster).await;
    cluster.until("pg_rewind", LONG, async || cluster.path("begun").exists()).await;
    let (client, connection) = tokio_postgres::connect(&cluster.dsn(1 - former), tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    // Suspend the background writer, which would flush the WAL once in 15 seconds. The next checkpoint is minutes away.
    let query = "SELECT pid::text FROM pg_stat_activity WHERE backend_type = 'background writer'";
    let writer: u32 = value(&cluster, 1 - former, query).await.parse().unwrap();
    signal(writer, "STOP");
    client.batch_execute("BEGIN; INSERT INTO extra VALUES (1)").await.unwrap();
    cluster.write("go", "");
    cluster.wait_log(former, "pg_rewind exit code=0", LONG).await;
    let rewound = Instant::now();
    assert_rejoined(&cluster, former).await;
    eprintln!("started and streaming {:?} after pg_rewind", rewound.elapsed());
    signal(writer, "CONT");
    // The rows that only the old leader had are counted, and its data are kept.
    assert!(copies(&cluster, former).last().unwrap().join("PG_VERSION").exists(), "{}", cluster.dump());
    let is_counted = async || stdout(&cluster.ctl(&["history"])).contains(" commit");
    cluster.until("the number of lost commits", LONG, is_counted).await;
}

/// `pg_rewind` needs WAL that is not on the former leader any more, but in the archive.
async fn missing_wal_comes_from_the_archive(cluster: &Cluster) {
    let leader = cluster.wait_leader(LONG, |_| true).await;
    let senders = suspend_senders(cluster, leader).await;
    let last = value(cluster, leader, "SELECT pg_walfile_name(pg_switch_wal())").await;
    cluster.sql(leader, "CHECKPOINT").await.unwrap();
    let archived = cluster.path(&format!("archive/{last}"));
    cluster.until("the last segment in the archive", LONG, async || archived.exists()).await;
    cluster.sql(leader, "INSERT INTO extra SELECT generate_series(1, 1000)").await.unwrap();
    let needed = value(cluster, leader, "SELECT pg_walfile_name(redo_lsn) FROM pg_control_checkpoint()").await;
    let directory = cluster.path(&format!("data-{}/pg_wal", cluster.members[leader].name));
    let old: Vec<_> = fs::read_dir(&directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_file() && path.file_name().is_some_and(|name| *name.to_string_lossy() < *needed))
        .collect();
    assert!(!old.is_empty(), "{needed}");
    old.iter().for_each(|path| fs::remove_file(path).unwrap());
    crash(cluster, leader, &senders).await;
    assert_rejoined(cluster, leader).await;
    assert!(cluster.count_in_log(leader, "pg_rewind exit code=0") > 0, "{}", cluster.dump());
}

/// Without the permission to remove data the server stays down and logs what to do, for example `reinit`.
async fn failed_rewind_stays_down(cluster: &Cluster) {
    let failures = failures(cluster).await;
    let former = crash_with_extra_wal(cluster).await;
    let message = "postgres stays down because pg_rewind failed: reinitialize this member";
    cluster.wait_log(former, message, LONG).await;
    // The second message shows that more cycles have run; `pg_rewind` was not retried.
    cluster.until("a second message", LONG, async || cluster.count_in_log(former, message) >= 2).await;
    assert_eq!(cluster.count_in_log(former, "pg_rewind exit code=1"), failures + 1, "{}", cluster.dump());
    assert_eq!(cluster.count_in_log(former, "removing..."), 0);
    cluster.run_ctl(&["reinit", "e2e", &cluster.members[former].name, "--force"]);
    assert_rejoined(cluster, former).await;
}

/// With the permission to remove data the data directory is set aside and the member is cloned again.
async fn failed_rewind_makes_way_for_a_clone(cluster: &Cluster) {
    let failures = failures(cluster).await;
    let former = crash_with_extra_wal(cluster).await;
    cluster.wait_log(former, "remove_data_directory_on_rewind_failure is set. removing...", LONG).await;
    assert_rejoined(cluster, former).await;
    assert_eq!(cluster.count_in_log(former, "pg_rewind exit code=1"), failures + 1, "{}", cluster.dump());
    assert!(copies(cluster, former).last().unwrap().join("PG_VERSION").exists());
}

/// `use_pg_rewind` is off and the data directory may be removed.
async fn divergence_without_rewind_makes_way_for_a_clone(cluster: &Cluster) {
    let leader = cluster.wait_leader(LONG, |_| true).await;
    let off = json!({"postgresql": {"use_pg_rewind": false}});
    cluster.patch_config(leader, &off).await;
    let rewinds = cluster.count_in_log(leader, "running pg_rewind");
    let former = crash_with_extra_wal(cluster).await;
    cluster.wait_log(former, "remove_data_directory_on_diverged_timelines is set. removing...", LONG).await;
    assert_rejoined(cluster, former).await;
    assert_eq!(cluster.count_in_log(former, "running pg_rewind"), rewinds, "{}", cluster.dump());
}
