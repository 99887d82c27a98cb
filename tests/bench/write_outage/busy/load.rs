//! The loads: pgbench at full speed, bulk loads that only make WAL, and caches without the pages that clients read.

use std::process::Command;
use std::time::{Duration, Instant};

use super::LONG;
use crate::support::harness::{Cluster, PASSWORD, as_user, pg_bin, stderr};
use crate::support::services::Service;

/// A throughput that is not back after this time is reported as infinite.
const THROUGHPUT_LIMIT: Duration = Duration::from_secs(60);

/// A running pgbench with eight clients. They end with their connections.
pub struct Pgbench(#[allow(dead_code, reason = "dropping it ends the program")] Service);

impl Pgbench {
    pub fn start(cluster: &Cluster, only_reads: bool) -> Self {
        let ports = Vec::from_iter(cluster.members.iter().map(|member| member.pg_port.to_string())).join(",");
        let leader = format!(
            "host=127.0.0.1,127.0.0.1,127.0.0.1 port={ports} target_session_attrs=read-write user=postgres \
             password={PASSWORD} dbname=postgres connect_timeout=2"
        );
        let script = if only_reads { "select-only" } else { "tpcb-like" };
        let args = ["-n", "-c", "8", "-T", "7200", "-P", "1", "-b", script, &leader];
        Self(Service::start(cluster, &pg_bin().join("pgbench"), &args))
    }

    /// The transactions of each second so far.
    pub fn rates(&self, cluster: &Cluster) -> Vec<f64> {
        let printed = std::fs::read_to_string(cluster.path("pgbench.log")).unwrap();
        // progress: 1.0 s, 1234.5 tps, lat …
        printed.lines().filter_map(|line| line.strip_prefix("progress: ")?.split(' ').nth(2)?.parse().ok()).collect()
    }

    /// Waits for the first second with this many transactions, and returns the seconds before it.
    pub async fn seconds_until(self, cluster: &Cluster, rate: f64) -> f64 {
        let began = Instant::now();
        while began.elapsed() < THROUGHPUT_LIMIT {
            let rates = self.rates(cluster);
            if let Some(second) = rates.iter().position(|reached| *reached >= rate) {
                eprintln!("transactions of each second until {rate:.0}: {rates:.0?}");
                return second as f64;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        f64::INFINITY
    }
}

pub fn create_tables(cluster: &Cluster, leader: usize) {
    let mut command = as_user(&pg_bin().join("pgbench"));
    command.args(["-i", "-q", "-s", "100", &cluster.dsn(leader)]).current_dir(cluster.path(""));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
}

async fn value(cluster: &Cluster, i: usize, query: &str) -> String {
    cluster.sql_within(LONG, i, query).await.unwrap()[0][0].clone().unwrap()
}

/// In bytes.
pub async fn wal_since_checkpoint(cluster: &Cluster, leader: usize) -> u64 {
    value(cluster, leader, "SELECT pg_current_wal_lsn() - redo_lsn FROM pg_control_checkpoint()").await.parse().unwrap()
}

/// Waits until both standbys have replayed what the leader has now.
pub async fn wait_replayed(cluster: &Cluster, leader: usize) {
    let end = value(cluster, leader, "SELECT pg_current_wal_lsn()").await;
    let query = format!("SELECT count(*) FROM pg_stat_replication WHERE replay_lsn >= '{end}'");
    cluster.until("the replay of both standbys", LONG, async || value(cluster, leader, &query).await == "2").await;
}

/// Fills and empties a table until there are so many bytes of WAL since the checkpoint.
pub async fn write_wal(cluster: &Cluster, leader: usize, bytes: u64) {
    let create = "CREATE TABLE IF NOT EXISTS bulk (filler text); ALTER TABLE bulk ALTER filler SET STORAGE PLAIN";
    let fill = "INSERT INTO bulk SELECT repeat('x', 1900) FROM generate_series(1, 50000); TRUNCATE bulk";
    cluster.sql(leader, create).await.unwrap();
    while wal_since_checkpoint(cluster, leader).await < bytes {
        cluster.sql_within(LONG, leader, fill).await.unwrap();
    }
    wait_replayed(cluster, leader).await;
}

/// Restarts the standbys, and removes their tables from the system's cache.
pub async fn empty_caches_of_standbys(cluster: &Cluster, leader: usize) {
    for standby in [leader + 1, leader + 2].map(|i| &cluster.members[i % 3].name) {
        cluster.run_ctl(&["restart", "e2e", standby, "--force"]);
        let evict = "sync; find \"$0\" -type f -size +1M -exec dd if={} iflag=nocache count=0 status=none ';'";
        let tables = cluster.path(&format!("data-{standby}/base"));
        assert!(Command::new("sh").args(["-ec", evict]).arg(tables).status().unwrap().success());
    }
}
