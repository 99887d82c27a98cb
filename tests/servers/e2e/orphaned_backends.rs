//! Backends that outlive their postmaster are found and killed, also when PostgreSQL's program has another name.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::json;
use tokio_postgres::{AsyncMessage, NoTls};

use crate::support::harness::{AgentKind, Cluster, Store, as_user, pg_bin};
use crate::support::services::Service;

const LONG: Duration = Duration::from_secs(60);

/// Commits in a loop without reading from the client, so that the backend does not notice the death of the postmaster.
/// The client gets a notice after each commit.
const BUSY: &str = "CREATE TABLE busy (at timestamptz);
    CREATE PROCEDURE be_busy() LANGUAGE plpgsql AS $$
    DECLARE over timestamptz := clock_timestamp() + interval '60 s';
    BEGIN
        WHILE clock_timestamp() < over LOOP
            INSERT INTO busy VALUES (clock_timestamp());
            COMMIT;
            RAISE NOTICE 'committed';
        END LOOP;
    END $$";

/// Configures the members to run a copy of PostgreSQL's program with another name.
fn rename_server(cluster: &Cluster) {
    // The number looks like another major version.
    let programs = cluster.path("programs-39/bin");
    std::fs::create_dir_all(&programs).unwrap();
    // The copy looks for its libraries beside its own directory.
    symlink(pg_bin().with_file_name("lib"), programs.with_file_name("lib")).unwrap();
    for entry in std::fs::read_dir(pg_bin()).unwrap() {
        let path = entry.unwrap().path();
        symlink(&path, programs.join(path.file_name().unwrap())).unwrap();
    }
    std::fs::copy(pg_bin().join("postgres"), programs.join("mypg")).unwrap();
    for i in 0..cluster.members.len() {
        cluster.reconfigure(i, |document| {
            document["postgresql"]["bin_dir"] = json!(programs);
            document["postgresql"]["bin_name"] = json!({"postgres": "mypg"});
        });
    }
}

/// Starts the loop of commits. Returns the time of the last notice, which is updated continuously.
async fn keep_busy(cluster: &Cluster, i: usize) -> Arc<Mutex<Instant>> {
    cluster.sql(i, BUSY).await.unwrap();
    let (client, mut connection) = tokio_postgres::connect(&cluster.dsn(i), NoTls).await.unwrap();
    let last = Arc::new(Mutex::new(Instant::now()));
    let last_notice = Arc::clone(&last);
    tokio::spawn(async move {
        while let Some(Ok(message)) = std::future::poll_fn(|cx| connection.poll_message(cx)).await {
            if matches!(message, AsyncMessage::Notice(_)) {
                *last_notice.lock() = Instant::now();
            }
        }
    });
    tokio::spawn(async move { client.batch_execute("CALL be_busy()").await });
    let began = *last.lock();
    cluster.until("commits", LONG, async || *last.lock() > began).await;
    last
}

/// The TTL is longer than any wait in this test, so only the guard can release the leader key.
#[tokio::test(flavor = "multi_thread")]
async fn orphaned_backends_of_a_renamed_server_are_killed_before_another_member_leads() {
    let dynamic = json!({
        "ttl": 120, "loop_wait": 1, "retry_timeout": 5, "maximum_lag_on_failover": 104_857_600,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_log_hints": "on"}},
    });
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], dynamic);
    rename_server(&cluster);
    (0..2).for_each(|i| cluster.start(i));
    cluster.wait_healthy(Duration::from_secs(90)).await;
    let leader = cluster.settled_leader(LONG).await;

    // A process of the server's user in the data directory that does not belong to the server must survive.
    let data_dir = cluster.path(&format!("data-{}", cluster.members[leader].name));
    let mut reader = Service(as_user(Path::new("/bin/sleep")).arg("600").current_dir(data_dir).spawn().unwrap());

    let last = keep_busy(&cluster, leader).await;
    cluster.kill_postmaster(leader);
    cluster.kill_agent(leader);
    let other = 1 - leader;
    cluster.until("another leader", LONG, async || cluster.leader().await == Some(other)).await;
    let promoted = Instant::now();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let last = *last.lock();
    cluster.assert_safe(last < promoted, &format!("acknowledged {:?} after the promotion", last - promoted));
    assert!(reader.0.try_wait().unwrap().is_none(), "the reader was killed\n{}", cluster.dump());
    drop(reader);
    cluster.start(leader);
    cluster.wait_healthy(LONG).await;
}
