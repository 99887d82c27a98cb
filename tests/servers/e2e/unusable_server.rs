//! A leader whose server cannot work (full, read-only, failing or damaged disk, no memory, suspended processes, crashes
//! in a row, hanging or failed promotion, no new connections) loses the leader key to a member that can, and so does
//! one whose agent cannot work.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::e2e::emergencies::wait_told;
use crate::e2e::power_failure::suspend_sender;
use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, is_running, set_limit, signal, stderr, stdout};
use crate::support::small_disk::SmallDisk;
use crate::views::wait_named;
use pgherd::ctl::conditions::{disk::LEADER_DISK_FULL, leader::LEADER_REFUSES_CONNECTIONS};

const OURS: [AgentKind; 2] = [AgentKind::Pgherd; 2];
const LONG: Duration = Duration::from_secs(90);

/// Ends the agent's open sessions, so that it has to connect again.
const END_AGENTS_SESSIONS: &str =
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name LIKE 'Patroni%'";

/// Mounts a small file system as a member's data directory. `None`: the test has no right to mount.
fn small_disk(cluster: &Cluster, i: usize, megabytes: u32) -> Option<SmallDisk> {
    let name = format!("data-{}", cluster.members[i].name);
    cluster.make_dir(&name);
    SmallDisk::new(&cluster.path(&name), megabytes)
}

/// Switches WAL segments until the disk is full and PostgreSQL panics. Returns the time before the last attempt.
async fn write_until_panic(cluster: &Cluster, i: usize) -> Instant {
    let mut began = Instant::now();
    // A failed statement is not enough: a busy server may need too long for it.
    let has_panicked = async || {
        began = Instant::now();
        let fill = "SELECT pg_logical_emit_message(false, 'x', 'x'); SELECT pg_switch_wal()";
        cluster.sql(i, fill).await.is_err() && cluster.count_in_log(i, "PANIC:") > 0
    };
    cluster.until("a full disk", LONG, has_panicked).await;
    began
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_gives_the_key_to_a_member_that_can_write() {
    let dynamic = json!({
        "ttl": 30, "loop_wait": 10, "retry_timeout": 10, "maximum_lag_on_failover": 104_857_600,
        "postgresql": {"use_pg_rewind": true, "parameters": {"min_wal_size": "32MB", "wal_keep_size": "64MB"}}
    });
    let mut cluster = Cluster::new(Store::Etcd, &OURS, dynamic);
    let Some(disk) = small_disk(&cluster, 0, 320) else { return };
    cluster.start(0);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    cluster.start(1);
    cluster.wait_healthy(LONG).await;
    cluster.switch_to(0, LONG).await;
    disk.fill();
    let starts = cluster.count_in_log(0, "postmaster pid=");
    let panicked = write_until_panic(&cluster, 0).await;
    cluster.wait_leader(LONG, |leader| leader == 1).await;
    let took = panicked.elapsed();
    assert!(took < Duration::from_secs(20), "{took:?}\n{}", cluster.dump());
    let starts = cluster.count_in_log(0, "postmaster pid=") - starts;
    assert!(starts < 10, "{starts} starts\n{}", cluster.dump());
    cluster.wait_log(1, "started a new WAL segment after the promotion", LONG).await;
    disk.free();
    cluster.wait_healthy(LONG).await;
}

/// The disk of a tablespace is full: the server goes on, with errors for its clients.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_tables_cannot_grow_is_reported() {
    let mut cluster = Cluster::new(Store::Etcd, &OURS[..1], short_timeouts());
    cluster.make_dir("space");
    let Some(disk) = SmallDisk::new(&cluster.path("space"), 8) else { return };
    cluster.make_dir("space/tables");
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    cluster
        .sql(0, &format!("CREATE TABLESPACE small LOCATION '{}'", cluster.path("space/tables").display()))
        .await
        .unwrap();
    disk.fill();
    wait_told(&cluster, &["writes fail", "No space left on device ("]).await;
    let steps = wait_named(&cluster, LEADER_DISK_FULL, "No space");
    assert!(steps[0].starts_with("free space on n0"), "{steps:?}");
    assert_eq!(cluster.ctl(&["list", "--check"]).status.code(), Some(1));
    disk.free();
    cluster.until("free space in `list`", LONG, async || !cluster.run_ctl(&["list"]).contains("fail")).await;
}

/// Clients fill the disk of an asynchronous leader faster than its standby receives WAL: at that moment, the standby is
/// further behind than `maximum_lag_on_failover`.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_full_disk_hands_on_the_rows_that_the_other_member_lacks() {
    let mut dynamic = short_timeouts();
    dynamic["maximum_lag_on_failover"] = json!(1000);
    dynamic["postgresql"]["parameters"] = json!({"min_wal_size": "32MB", "wal_keep_size": "200MB"});
    let mut cluster = Cluster::new(Store::Etcd, &OURS, dynamic);
    let Some(disk) = small_disk(&cluster, 0, 420) else { return };
    cluster.start(0);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    cluster.start(1);
    cluster.wait_healthy(LONG).await;
    cluster.switch_to(0, LONG).await;
    cluster.sql(0, "CREATE TABLE t AS SELECT 1 AS a").await.unwrap();
    disk.fill();
    let sender = suspend_sender(&cluster, 0).await;
    let mut written = 0;
    // Each row is acknowledged before the next one. They fit into the first page of the table.
    let has_panicked = async || {
        let row = "INSERT INTO t VALUES (2); SELECT pg_logical_emit_message(false, 'x', repeat('x', 1000000))";
        written += usize::from(cluster.sql(0, row).await.is_ok());
        cluster.count_in_log(0, "PANIC:") > 0
    };
    cluster.until("a full disk", LONG, has_panicked).await;
    let began = Instant::now();
    signal(sender, "KILL");
    cluster.wait_leader(LONG, |leader| leader == 1).await;
    assert!(began.elapsed() < Duration::from_secs(20), "{:?}\n{}", began.elapsed(), cluster.dump());
    let rows = cluster.sql(1, "SELECT count(*) FROM t").await.unwrap();
    let count: usize = rows[0][0].as_ref().unwrap().parse().unwrap();
    cluster.assert_safe(written > 3 && count >= written, &format!("{count} of {written} rows"));
    disk.free();
    cluster.wait_healthy(LONG).await;
}

/// Short timeouts that still work on a busy machine.
fn short_timeouts() -> Value {
    json!({
        "ttl": 20, "loop_wait": 2, "retry_timeout": 5, "maximum_lag_on_failover": 104_857_600,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB"}}
    })
}

/// Like a file system that the kernel has remounted read-only after an error: the server cannot be started again.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_disk_gives_the_key_to_a_member_that_can_write() {
    let mut cluster = Cluster::new(Store::Etcd, &OURS, short_timeouts());
    let Some(disk) = small_disk(&cluster, 0, 400) else { return };
    cluster.start(0);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    cluster.start(1);
    cluster.wait_healthy(LONG).await;
    cluster.switch_to(0, LONG).await;
    cluster.signal_agent(0, "STOP");
    cluster.kill_postmaster(0);
    let is_read_only = async || disk.remount("ro");
    cluster.until("a read-only file system", LONG, is_read_only).await;
    cluster.signal_agent(0, "CONT");
    let began = Instant::now();
    cluster.wait_leader(LONG, |leader| leader == 1).await;
    assert!(began.elapsed() < Duration::from_secs(20), "{:?}\n{}", began.elapsed(), cluster.dump());
    assert!(disk.remount("rw"));
    cluster.wait_healthy(LONG).await;
}

/// Every process of the server is suspended while its agent runs.
#[tokio::test(flavor = "multi_thread")]
async fn a_suspended_server_is_killed_before_another_member_leads() {
    let cluster = Cluster::healthy(Store::Etcd, &OURS, short_timeouts()).await;
    let leader = cluster.settled_leader(LONG).await;
    let postmaster = cluster.postmaster(leader).unwrap();
    for pid in cluster.server_processes(leader) {
        signal(pid, "STOP");
    }
    let began = Instant::now();
    cluster.wait_leader(LONG, |now| now != leader).await;
    assert!(!is_running(postmaster), "{}", cluster.dump());
    // The TTL has to expire, and the suspended server has to be resumed to stop.
    assert!(began.elapsed() > Duration::from_secs(20), "{:?}\n{}", began.elapsed(), cluster.dump());
    cluster.wait_healthy(LONG).await;
}

/// The agent can open no files, processes or connections. It keeps its connections to the DCS and to its server, but
/// neither load balancers nor other members get an answer.
#[tokio::test(flavor = "multi_thread")]
async fn an_agent_without_file_descriptors_loses_the_key_after_its_server_has_stopped() {
    let cluster = Cluster::healthy(Store::Etcd, &OURS, short_timeouts()).await;
    let leader = cluster.settled_leader(LONG).await;
    let postmaster = cluster.postmaster(leader).unwrap();
    let elections = || cluster.count_in_log(1 - leader, "promoted self to leader by acquiring session lock");
    let before = elections();
    set_limit(cluster.agent(leader), "nofile", Some(3));
    cluster.until("the election of the other member", LONG, async || elections() > before).await;
    cluster.assert_safe(!is_running(postmaster), "two primaries");
    set_limit(cluster.agent(leader), "nofile", None);
    cluster.wait_healthy(LONG).await;
}

/// The elected member hangs in its `restore_command`. Another member also has every row.
#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_promotion_is_ended_before_another_member_leads() {
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 3], short_timeouts());
    let restore = "while [ -e ../hangs-$(basename \"$PWD\") ]; do sleep 0.1; done; exit 1";
    for i in 0..3 {
        cluster
            .reconfigure(i, |document| document["postgresql"]["recovery_conf"] = json!({"restore_command": restore}));
        cluster.start(i);
    }
    cluster.wait_healthy(LONG).await;
    let leader = cluster.settled_leader(LONG).await;
    let flag = |cluster: &Cluster, i: usize| cluster.path(&format!("hangs-data-{}", cluster.members[i].name));
    for i in 0..3 {
        fs::write(flag(&cluster, i), "").unwrap();
    }
    cluster.kill_agent(leader);
    cluster.kill_postmaster(leader);
    let others: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
    let is_elected = |i: usize| cluster.count_in_log(i, "promoted self to leader by acquiring session lock") > 0;
    cluster.until("an election", LONG, async || others.iter().any(|i| is_elected(*i))).await;
    let first = *others.iter().find(|i| is_elected(**i)).unwrap();
    let other = others.into_iter().find(|i| *i != first).unwrap();
    fs::remove_file(flag(&cluster, other)).unwrap();
    let began = Instant::now();
    let postmaster = cluster.postmaster(first).unwrap();
    cluster
        .until("a leader that takes no writes", LONG, async || {
            let code = async |path| cluster.get(first, path).await.map(|(code, _)| code);
            code("/leader").await == Some(200) && code("/primary").await == Some(503)
        })
        .await;
    cluster.wait_leader(LONG, |now| now == other).await;
    assert!(!is_running(postmaster), "{}", cluster.dump());
    assert!(began.elapsed() > Duration::from_secs(15), "{:?}\n{}", began.elapsed(), cluster.dump());
    fs::remove_file(flag(&cluster, first)).unwrap();
    fs::remove_file(flag(&cluster, leader)).unwrap();
    cluster.start(leader);
    cluster.wait_healthy(LONG).await;
}

/// Whether a member reports that its server accepts no new connections, in its status and as a metric.
async fn refuses_connections(cluster: &Cluster, i: usize) -> bool {
    let is_shown = cluster.status(i).await.is_some_and(|status| status.get("turns_away").is_some());
    let metrics = cluster.get(i, "/metrics").await.map(|(_, page)| page).unwrap_or_default();
    let is_measured =
        metrics.lines().any(|line| line.starts_with("pgherd_refuses_connections{") && line.ends_with(" 1"));
    is_shown && is_measured
}

/// First the postmaster has no file descriptors for new connections. Then all connections are used, also those reserved
/// for superusers, and the agent has lost its own. The server rejects the agent's connection attempts, which proves
/// that it runs.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_free_connections_keeps_leading() {
    let cluster = Cluster::healthy(Store::Etcd, &OURS, short_timeouts()).await;
    let leader = cluster.settled_leader(LONG).await;
    let postmaster = cluster.postmaster(leader);
    set_limit(postmaster.unwrap(), "nofile", Some(3));
    cluster.until("the report", LONG, async || refuses_connections(&cluster, leader).await).await;
    set_limit(postmaster.unwrap(), "nofile", None);
    cluster.until("the end of the report", LONG, async || !refuses_connections(&cluster, leader).await).await;
    let dsn = format!(
        "host=127.0.0.1 port={} user=postgres password={PASSWORD} dbname=postgres",
        cluster.members[leader].pg_port
    );
    let mut taken = Vec::new();
    let give_up = Instant::now() + LONG;
    let mut refused = 0;
    while refused < 50 {
        assert!(Instant::now() < give_up, "{}", cluster.dump());
        match tokio_postgres::connect(&dsn, tokio_postgres::NoTls).await {
            Ok((client, connection)) => {
                tokio::spawn(connection);
                taken.push(client);
                refused = 0;
            }
            Err(_) => {
                // Terminate the agent's remaining sessions, so that this client can take their connections.
                taken[0].batch_execute(END_AGENTS_SESSIONS).await.unwrap();
                refused += 1;
            }
        }
    }
    // PostgreSQL has logged the refusals of this client, too.
    let refusals = || cluster.count_in_log(leader, "too many clients already");
    let before = refusals();
    // After the TTL of 20 seconds, a server that does not answer at all is taken for a suspended one.
    tokio::time::sleep(Duration::from_secs(25)).await;
    cluster.until("more refusals", LONG, async || refusals() > before + 5).await;
    assert_eq!(cluster.count_in_log(leader, "Demoting self"), 0, "{}", cluster.dump());
    assert_eq!(cluster.get(leader, "/primary").await.map(|(code, _)| code), Some(200), "{}", cluster.dump());
    wait_named(&cluster, LEADER_REFUSES_CONNECTIONS, "too many clients");
    taken[0].batch_execute("CREATE TABLE still_works ()").await.unwrap();
    drop(taken);
    assert_eq!(cluster.settled_leader(LONG).await, leader);
    assert_eq!(cluster.postmaster(leader), postmaster);
}

/// Waits until `explain` names the server of the old leader as the cause of the last change.
async fn wait_explained(cluster: &Cluster, old: usize) {
    let cause = format!("PostgreSQL on {} failed", cluster.members[old].name);
    let is_explained = async || stdout(&cluster.ctl(&["explain"])).contains(&cause);
    cluster.until(&cause, LONG, is_explained).await;
}

/// The postmaster has no file descriptors for new connections, and the existing ones write nothing.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_new_connections_and_writes_loses_the_key() {
    let dynamic = json!({"ttl": 11, "loop_wait": 1, "retry_timeout": 5, "primary_start_timeout": 20});
    let cluster = Cluster::healthy(Store::Etcd, &OURS, dynamic).await;
    let leader = cluster.settled_leader(LONG).await;
    let began = Instant::now();
    set_limit(cluster.postmaster(leader).unwrap(), "nofile", Some(3));
    cluster.until("the report", LONG, async || refuses_connections(&cluster, leader).await).await;
    cluster.wait_leader(LONG, |now| now != leader).await;
    // Twice the TTL.
    assert!(began.elapsed() > Duration::from_secs(22), "{:?}\n{}", began.elapsed(), cluster.dump());
    wait_explained(&cluster, leader).await;
}

/// A preloaded library: writes and syncs of the server fail with `EIO` while the file named in `PGHERD_TEST_EIO`
/// exists.
const SHIM: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <sys/uio.h>
#include <unistd.h>
static int fails(void) {
    const char *flag = getenv("PGHERD_TEST_EIO");
    if (!flag || access(flag, F_OK)) return 0;
    errno = EIO;
    return 1;
}
#define NEXT(name) ((__typeof__(&name)) dlsym(RTLD_NEXT, #name))
ssize_t pwrite(int fd, const void *b, size_t n, off_t at) { return fails() ? -1 : NEXT(pwrite)(fd, b, n, at); }
ssize_t pwrite64(int fd, const void *b, size_t n, off64_t at) { return fails() ? -1 : NEXT(pwrite64)(fd, b, n, at); }
ssize_t pwritev(int fd, const struct iovec *v, int n, off_t at) { return fails() ? -1 : NEXT(pwritev)(fd, v, n, at); }
ssize_t pwritev64(int fd, const struct iovec *v, int n, off64_t at) { return fails() ? -1 : NEXT(pwritev64)(fd, v, n, at); }
int fsync(int fd) { return fails() ? -1 : NEXT(fsync)(fd); }
int fdatasync(int fd) { return fails() ? -1 : NEXT(fdatasync)(fd); }
"#;

/// A healthy cluster. The disk of a member fails while the file `eio-NAME` exists, and its machine has no memory to
/// start a server while `eio-NAME-memory` exists. `None`: there is no C compiler.
async fn with_failing_disks(kinds: &[AgentKind]) -> Option<Cluster> {
    let compiler = crate::support::prerequisites::program("cc", "gcc")?;
    let mut cluster = Cluster::new(Store::Etcd, kinds, short_timeouts());
    cluster.write("shim.c", SHIM);
    let built = Command::new(compiler)
        .args(["-shared", "-fPIC", "-o"])
        .arg(cluster.path("shim.so"))
        .arg(cluster.path("shim.c"))
        .arg("-ldl")
        .output();
    let built = built.unwrap();
    assert!(built.status.success(), "{}", stderr(&built));
    for i in 0..kinds.len() {
        let flag = format!("DIR/eio-{}", cluster.members[i].name);
        let script = format!(
            "#!/bin/sh\n[ ! -e {flag}-memory ] || ulimit -v 20000\n\
             PGHERD_TEST_EIO={flag} LD_PRELOAD=DIR/shim.so exec BIN/postgres \"$@\"\n"
        );
        cluster.start_server_by(i, &script);
        cluster.start(i);
    }
    cluster.wait_healthy(LONG).await;
    Some(cluster)
}

/// First the disk fails. Then the machine has no memory: the kernel kills the server, and it cannot be started again.
#[tokio::test(flavor = "multi_thread")]
async fn a_disk_with_errors_and_a_lack_of_memory_give_the_key_to_a_member_that_can_write() {
    let Some(cluster) = with_failing_disks(&OURS).await else { return };
    let leader = cluster.settled_leader(LONG).await;
    let flag = cluster.path(&format!("eio-{}", cluster.members[leader].name));
    fs::write(&flag, "").unwrap();
    let began = Instant::now();
    assert!(cluster.sql(leader, "CREATE TABLE lost ()").await.is_err());
    cluster.wait_leader(LONG, |now| now != leader).await;
    assert!(began.elapsed() < Duration::from_secs(20), "{:?}\n{}", began.elapsed(), cluster.dump());
    fs::remove_file(flag).unwrap();
    cluster.wait_healthy(LONG).await;

    let leader = cluster.settled_leader(LONG).await;
    let flag = cluster.path(&format!("eio-{}-memory", cluster.members[leader].name));
    fs::write(&flag, "").unwrap();
    let began = Instant::now();
    cluster.kill_postmaster(leader);
    cluster.wait_leader(LONG, |now| now != leader).await;
    assert!(began.elapsed() < Duration::from_secs(20), "{:?}\n{}", began.elapsed(), cluster.dump());
    fs::remove_file(flag).unwrap();
    cluster.wait_healthy(LONG).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_promotion_repeated_crashes_and_refused_connections_give_the_key_to_another_member() {
    let Some(cluster) = with_failing_disks(&[AgentKind::Pgherd; 3]).await else { return };
    promotion_fails(&cluster).await;
    server_crashes_again_and_again(&cluster).await;
    damaged_server_refuses_connections(&cluster).await;
}

/// The disk of a switchover's candidate fails as soon as its server is being promoted.
async fn promotion_fails(cluster: &Cluster) {
    let leader = cluster.settled_leader(LONG).await;
    let candidate = (leader + 1) % cluster.members.len();
    let (from, to) = (&cluster.members[leader].name, &cluster.members[candidate].name);
    let flag = cluster.path(&format!("eio-{to}"));
    // The agent creates this file before a promotion, and deletes it before the next start.
    symlink(cluster.path(&format!("data-{to}/pgherd.promotion")), &flag).unwrap();
    // The answer depends on which member holds the key at that moment.
    cluster.request("POST", leader, "/switchover", &json!({"leader": from, "candidate": to})).await;
    cluster.wait_log(candidate, "Demoting self because a start or promotion of its server has failed", LONG).await;
    cluster.wait_leader(LONG, |now| now != candidate).await;
    fs::remove_file(flag).unwrap();
    wait_explained(cluster, candidate).await;
}

/// The leader's server is killed each time that it works again, until another member leads.
async fn server_crashes_again_and_again(cluster: &Cluster) {
    let leader = cluster.settled_leader(LONG).await;
    let mut killed = Vec::new();
    let has_failed_over = async || {
        let server = cluster.postmaster(leader).filter(|server| !killed.contains(server));
        let now = cluster.leader().await;
        if let Some(server) = server.filter(|_| now == Some(leader)) {
            signal(server, "KILL");
            killed.push(server);
        }
        now.is_some_and(|now| now != leader)
    };
    cluster.until("another leader", LONG, has_failed_over).await;
    // A busy agent may not have seen the server work between two crashes, and counts them as one.
    assert!(killed.len() >= 3, "{killed:?}\n{}", cluster.dump());
    cluster.wait_log(leader, "its server has gone down 3 times in a row", LONG).await;
    wait_explained(cluster, leader).await;
}

/// A file that each new session reads is damaged, so the server runs but refuses all connections.
async fn damaged_server_refuses_connections(cluster: &Cluster) {
    let leader = cluster.settled_leader(LONG).await;
    let (client, connection) = tokio_postgres::connect(&cluster.dsn(leader), tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    let catalog: String = client.query_one("SELECT pg_relation_filepath('pg_class')", &[]).await.unwrap().get(0);
    let catalog = cluster.path(&format!("data-{}/{catalog}", cluster.members[leader].name));
    let began = Instant::now();
    fs::write(catalog.with_file_name("pg_filenode.map"), "").unwrap();
    let has_failed_over = async || {
        // Fails when the server has been stopped.
        let _ = client.batch_execute(END_AGENTS_SESSIONS).await;
        cluster.leader().await.is_some_and(|now| now != leader)
    };
    cluster.until("another leader", LONG, has_failed_over).await;
    assert!(began.elapsed() > Duration::from_secs(10), "{:?}\n{}", began.elapsed(), cluster.dump());
    cluster.wait_log(leader, "its server takes no connections: its disk is full or fails", LONG).await;
    wait_explained(cluster, leader).await;
}
