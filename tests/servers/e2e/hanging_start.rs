//! The leader's server hangs while it starts, before it accepts connections: another member leads, and the hanging
//! start never becomes a second primary, however late it continues.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::task::JoinHandle;

use crate::support::harness::{AgentKind, Cluster, Store, as_user};

const OURS: [AgentKind; 2] = [AgentKind::Pgherd; 2];
const LONG: Duration = Duration::from_secs(60);

const TOO_LONG: &str = "Demoting self because primary startup is taking too long";

/// Queries one server continuously for whether it is a primary.
struct PrimaryMonitor {
    stop: Arc<AtomicBool>,
    task: JoinHandle<Option<Instant>>,
}

impl PrimaryMonitor {
    fn start(cluster: &Cluster, i: usize) -> Self {
        let (stop, dsn) = (Arc::new(AtomicBool::new(false)), cluster.dsn(i));
        let stopped = Arc::clone(&stop);
        let task = tokio::spawn(async move {
            while !stopped.load(Ordering::SeqCst) {
                if let Ok((client, connection)) = tokio_postgres::connect(&dsn, tokio_postgres::NoTls).await {
                    tokio::spawn(connection);
                    while let Ok(row) = client.query_one("SELECT pg_is_in_recovery()", &[]).await {
                        if !row.get::<_, bool>(0) {
                            return Some(Instant::now());
                        }
                        if stopped.load(Ordering::SeqCst) {
                            break;
                        }
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            None
        });
        Self { stop, task }
    }

    async fn assert_never_primary(self, cluster: &Cluster) {
        self.stop.store(true, Ordering::SeqCst);
        let seen = tokio::time::timeout(LONG, self.task).await.expect("the monitor ends").unwrap();
        cluster.assert_safe(seen.is_none(), &format!("a second primary: {seen:?}"));
    }
}

/// A FIFO in place of a file: `open` blocks until the other end is opened.
struct BlockingFile {
    path: PathBuf,
    kept: Option<PathBuf>,
}

impl BlockingFile {
    /// Replaces the file if it exists.
    fn new(path: PathBuf) -> Self {
        let kept = path.with_extension("kept");
        let kept = fs::rename(&path, &kept).is_ok().then_some(kept);
        assert!(as_user(Path::new("/usr/bin/mkfifo")).arg(&path).status().unwrap().success());
        Self { path, kept }
    }

    /// Unblocks the waiting process, which reads an empty file. Later readers get the original file.
    fn unblock(self) {
        let other_end = fs::File::options().read(true).write(true).open(&self.path).unwrap();
        match self.kept {
            Some(kept) => fs::rename(kept, &self.path).unwrap(),
            None => fs::remove_file(&self.path).unwrap(),
        }
        drop(other_end);
    }
}

/// Starts the server, but blocks while a FIFO exists beside the script. It ignores signals during that time: a server
/// in the background is started with SIGINT and SIGQUIT ignored.
const BLOCKING_START: &str = r#"#!/bin/sh
if [ "$1" = -D ] && [ -p "$0.blocker" ]; then read -r _ <"$0.blocker"; fi
exec BIN/postgres "$@"
"#;

#[tokio::test(flavor = "multi_thread")]
async fn hanging_start_does_not_keep_the_key_and_never_becomes_a_second_primary() {
    let dynamic = json!({
        "ttl": 20, "loop_wait": 1, "retry_timeout": 5, "primary_start_timeout": 2,
        "maximum_lag_on_failover": 1_048_576,
        "postgresql": {"use_pg_rewind": true, "parameters": {"max_wal_size": "256MB", "wal_keep_size": "64MB"}}
    });
    let mut cluster = Cluster::new(Store::Etcd, &OURS, dynamic);
    for i in 0..OURS.len() {
        cluster.start_server_by(i, BLOCKING_START);
        cluster.start(i);
    }

    // The agent itself blocks on a file of the data directory before it starts a process. It continues when the other
    // member leads, and was about to start a primary.
    let leader = cluster.settled_leader(LONG).await;
    let name = cluster.members[leader].name.clone();
    let blocker = BlockingFile::new(cluster.path(&format!("data-{name}/pg_hba.conf")));
    let starts = cluster.count_in_log(leader, "postmaster pid=");
    cluster.kill_postmaster(leader);
    cluster.wait_log(leader, "starting primary after failure", LONG).await;
    let monitor = PrimaryMonitor::start(&cluster, leader);
    cluster.wait_leader(LONG, |now| now != leader).await;
    cluster.wait_log(leader, TOO_LONG, LONG).await;
    assert_eq!(cluster.count_in_log(leader, TOO_LONG), 1, "{}", cluster.dump());
    assert_eq!(
        cluster.count_in_log(leader, "postmaster pid="),
        starts,
        "the start got further than intended\n{}",
        cluster.dump()
    );
    cluster.wait_log(leader, "Leader key released", LONG).await;
    blocker.unblock();
    assert_ne!(cluster.settled_leader(LONG).await, leader);
    monitor.assert_never_primary(&cluster).await;

    // The server's process exists but does not accept connections yet.
    let leader = cluster.settled_leader(LONG).await;
    let blocker = BlockingFile::new(cluster.path(&format!("bin-{}/postgres.blocker", cluster.members[leader].name)));
    cluster.kill_postmaster(leader);
    cluster.wait_log(leader, "starting primary after failure", LONG).await;
    let monitor = PrimaryMonitor::start(&cluster, leader);
    cluster.wait_leader(LONG, |now| now != leader).await;
    cluster.wait_log(leader, TOO_LONG, LONG).await;
    assert_eq!(cluster.count_in_log(leader, TOO_LONG), 1, "{}", cluster.dump());
    blocker.unblock();
    assert_ne!(cluster.settled_leader(LONG).await, leader);
    monitor.assert_never_primary(&cluster).await;
}
