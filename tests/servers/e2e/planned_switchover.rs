//! A planned switchover loses no rows, also in asynchronous mode: a candidate that receives no WAL is refused while the
//! primary keeps serving, and a primary whose stop hangs is replaced by a member that has every row.

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::harness::{AgentKind, Cluster, Store, as_user, signal, stderr, stdout};
use crate::support::wait::Wait;

const OURS: [AgentKind; 2] = [AgentKind::Pgherd; 2];
const LONG: Duration = Duration::from_secs(60);

async fn write(cluster: &Cluster, member: usize, rows: u32) {
    let statement = format!("INSERT INTO kept SELECT FROM generate_series(1, {rows})");
    cluster.sql(member, &statement).await.unwrap_or_else(|error| panic!("{error}\n{}", cluster.dump()));
}

async fn rows(cluster: &Cluster, member: usize) -> String {
    cluster.sql(member, "SELECT count(*) FROM kept").await.unwrap()[0][0].clone().unwrap()
}

/// Suspends the standby's WAL receiver. Returns its process ID.
async fn suspend_receiver(cluster: &Cluster, standby: usize) -> u32 {
    const QUERY: &str = "SELECT pid FROM pg_stat_wal_receiver WHERE status = 'streaming'";
    loop {
        let found = cluster.sql(standby, QUERY).await.unwrap();
        let receiver = found[0][0].as_ref().unwrap().parse().unwrap();
        signal(receiver, "STOP");
        // It may hold a lock. Then the server could not answer its agent either.
        if tokio::time::timeout(Duration::from_secs(2), cluster.sql(standby, QUERY)).await.is_ok() {
            return receiver;
        }
        signal(receiver, "CONT");
    }
}

/// Runs `switchover`. Returns whether it succeeded, its output, and its duration.
fn switch(cluster: &Cluster, from: usize) -> (bool, String, Duration) {
    let (from, to) = (&cluster.members[from].name, &cluster.members[1 - from].name);
    let began = Instant::now();
    let output = cluster.ctl(&["switchover", &cluster.scope, "--leader", from, "--candidate", to, "--force"]);
    (output.status.success(), format!("{}\n{}", stdout(&output), stderr(&output)), began.elapsed())
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_switchover_loses_nothing_and_hanging_stop_ends() {
    // A third of the `ttl` must be longer than both refusals take: after that time the agent ends a silent WAL
    // receiver, and the standby would catch up.
    let dynamic = json!({
        "ttl": 75, "loop_wait": 2, "retry_timeout": 5, "stop_timeout": 3, "maximum_lag_on_failover": 1_048_576,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB", "wal_retrieve_retry_interval": "200ms"}}
    });
    let mut cluster = Cluster::healthy(Store::Etcd, &OURS, dynamic).await;
    let leader = cluster.settled_leader(LONG).await;
    cluster.sql(leader, "CREATE TABLE kept ()").await.unwrap();
    candidate_without_wal_is_refused(&cluster).await;
    backend_that_does_not_react(&cluster).await;
    suspended_backend_and_terminated_agent(&mut cluster).await;
}

/// The candidate's WAL receiver is suspended: both sides consider the connection alive, and the standby reports that it
/// streams.
async fn candidate_without_wal_is_refused(cluster: &Cluster) {
    let leader = cluster.settled_leader(LONG).await;
    let receiver = suspend_receiver(cluster, 1 - leader).await;
    write(cluster, leader, 859).await;
    let failover = cluster.ctl(&["failover", "--candidate", &cluster.members[1 - leader].name, "--yes"]);
    let said = stderr(&failover);
    assert!(failover.status.code() == Some(1) && said.contains(" more WAL"), "{said}");
    // A busy machine may delay the candidate's answer to its leader.
    let mut wait = Wait::at_most(LONG);
    let (is_done, printed) = loop {
        let (is_done, printed, _) = switch(cluster, leader);
        if !printed.contains("no good candidates") || !wait.pause().await {
            break (is_done, printed);
        }
    };
    assert!(
        !is_done && printed.contains("Switchover failed") && printed.contains("bytes before"),
        "{printed}\n{}",
        cluster.dump()
    );
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, leader);
    write(cluster, leader, 1).await;
    assert_eq!(cluster.count_in_log(leader, "Demoting self"), 0, "the primary was stopped\n{}", cluster.dump());
    signal(receiver, "CONT");
    cluster.wait_healthy(LONG).await;
    let (is_done, printed, _) = switch(cluster, leader);
    assert!(is_done, "{printed}\n{}", cluster.dump());
    cluster.assert_rows(rows(cluster, 1 - leader).await, "860");
}

/// The backend waits in `open` of a FIFO, as on a dead network file system, and reacts only to an immediate shutdown.
async fn backend_that_does_not_react(cluster: &Cluster) {
    let leader = cluster.settled_leader(LONG).await;
    let pipe = cluster.path("pipe");
    assert!(as_user(Path::new("/usr/bin/mkfifo")).arg(&pipe).status().unwrap().success());
    let (client, connection) = tokio_postgres::connect(&cluster.dsn(leader), tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    let copy = format!("COPY kept FROM '{}'", pipe.display());
    let hanging = tokio::spawn(async move { client.batch_execute(&copy).await });
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'COPY kept%' AND state = 'active'";
    cluster
        .until("the copy", LONG, async || cluster.sql(leader, waits).await.unwrap()[0][0].as_deref() == Some("1"))
        .await;
    write(cluster, leader, 40).await;
    let (is_done, printed, took) = switch(cluster, leader);
    assert!(is_done && printed.contains("Successfully switched over"), "{printed}\n{}", cluster.dump());
    assert!(took < Duration::from_secs(20), "{took:?}\n{}", cluster.dump());
    assert!(hanging.await.unwrap().is_err(), "the client is disconnected");
    assert_eq!(cluster.count_in_log(leader, "The fast shutdown makes no progress"), 1, "{}", cluster.dump());
    cluster.assert_rows(rows(cluster, 1 - leader).await, "900");
    cluster.wait_healthy(LONG).await;
}

/// The agent is terminated while a backend is suspended: the standby still gets every row.
async fn suspended_backend_and_terminated_agent(cluster: &mut Cluster) {
    let leader = cluster.settled_leader(LONG).await;
    let (client, connection) = tokio_postgres::connect(&cluster.dsn(leader), tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    let pid: i32 = client.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    write(cluster, leader, 100).await;
    signal(pid.cast_unsigned(), "STOP");
    cluster.terminate_agent(leader, LONG);
    cluster.wait_leader(LONG, |now| now != leader).await;
    cluster.assert_rows(rows(cluster, 1 - leader).await, "1000");
    cluster.start(leader);
    cluster.wait_healthy(LONG).await;
}
