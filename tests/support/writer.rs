//! A client that writes one row every 20 ms to the current primary, and records which rows were acknowledged and when.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_postgres::NoTls;

use super::harness::{Cluster, PASSWORD};

const STEP: Duration = Duration::from_millis(20);

/// How long the client waits for the acknowledgement of a row. Other tests use the same disk, which may stand still for
/// five seconds.
const LIMIT: Duration = Duration::from_secs(10);

/// The running client.
pub struct Writer {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<Mutex<Vec<(u64, Instant)>>>,
    interruptions: Arc<AtomicUsize>,
    task: JoinHandle<()>,
}

impl Writer {
    /// Creates the table and starts to write.
    pub async fn start(cluster: &Cluster) -> Self {
        let leader = cluster.wait_leader(Duration::from_secs(60), |_| true).await;
        cluster.sql(leader, "CREATE TABLE IF NOT EXISTS written (id bigint PRIMARY KEY)").await.unwrap();
        let ports = cluster.members.iter().map(|member| member.pg_port.to_string()).collect::<Vec<_>>().join(",");
        let hosts = vec!["127.0.0.1"; cluster.members.len()].join(",");
        Self::connect_by(&format!("host={hosts} port={ports} target_session_attrs=read-write"), 0, LIMIT)
    }

    /// Starts to write to the server at this port, which must lead to the leader. The IDs of the rows follow `last_id`.
    pub fn start_at(port: u16, last_id: u64) -> Self {
        Self::connect_by(&format!("host=127.0.0.1 port={port}"), last_id, LIMIT)
    }

    /// Like [`Writer::start_at`], for a pooler that may hold a write back for some time.
    pub fn start_behind_pooler(port: u16, last_id: u64) -> Self {
        Self::connect_by(&format!("host=127.0.0.1 port={port}"), last_id, Duration::from_secs(30))
    }

    fn connect_by(server: &str, last_id: u64, limit: Duration) -> Self {
        let dsn = format!("{server} user=postgres password={PASSWORD} dbname=postgres connect_timeout=1");
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(Mutex::new(Vec::new()));
        let interruptions = Arc::new(AtomicUsize::new(0));
        let write =
            write((dsn, last_id, limit), Arc::clone(&stop), Arc::clone(&acknowledged), Arc::clone(&interruptions));
        Self { stop, acknowledged, interruptions, task: tokio::spawn(write) }
    }

    /// Waits until a row is acknowledged after `since`. Returns the time of that acknowledgement.
    pub async fn wait_acknowledged_after(&self, since: Instant, limit: Duration) -> Instant {
        loop {
            let last = self.acknowledged.lock().iter().map(|(_, at)| *at).find(|at| *at > since);
            if let Some(at) = last {
                return at;
            }
            assert!(since.elapsed() < limit, "no write was acknowledged within {limit:?}");
            tokio::time::sleep(STEP).await;
        }
    }

    /// The longest time without an acknowledged write between `since` and the last acknowledged write.
    pub fn longest_gap_since(&self, since: Instant) -> Duration {
        let acknowledged = self.acknowledged.lock();
        let first = acknowledged.partition_point(|(_, at)| *at < since).saturating_sub(1);
        let times: Vec<Instant> = acknowledged[first..].iter().map(|(_, at)| *at).collect();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }

    /// The acknowledgements before and after the longest time without one that overlaps the time from `since` to
    /// `until`.
    pub fn gap_around(&self, since: Instant, until: Instant) -> (Instant, Instant) {
        let acknowledged = self.acknowledged.lock();
        let gaps = acknowledged.windows(2).map(|pair| (pair[0].1, pair[1].1));
        let overlapping = gaps.filter(|(from, to)| *to >= since && *from <= until);
        overlapping.max_by_key(|(from, to)| *to - *from).expect("rows were acknowledged before and after")
    }

    /// The number of connections that accepted writes and were lost, or did not acknowledge a write in time.
    pub fn interruptions(&self) -> usize {
        self.interruptions.load(Ordering::SeqCst)
    }

    /// The IDs of the rows that are acknowledged so far.
    pub fn acknowledged(&self) -> Vec<u64> {
        self.acknowledged.lock().iter().map(|(id, _)| *id).collect()
    }

    /// Stops the client and returns the IDs of the acknowledged rows.
    pub async fn finish(self) -> Vec<u64> {
        self.stop.store(true, Ordering::SeqCst);
        let acknowledged = Arc::clone(&self.acknowledged);
        self.task.await.unwrap();
        acknowledged.lock().iter().map(|(id, _)| *id).collect()
    }
}

/// The acknowledged rows that the current leader does not have.
pub async fn lost(cluster: &Cluster, acknowledged: Vec<u64>) -> Vec<u64> {
    let leader = cluster.wait_leader(Duration::from_secs(60), |_| true).await;
    let rows = cluster.sql(leader, "SELECT id FROM written").await.unwrap();
    let present: BTreeSet<u64> = rows.iter().map(|row| row[0].as_deref().unwrap().parse().unwrap()).collect();
    acknowledged.into_iter().filter(|id| !present.contains(id)).collect()
}

/// Asserts that the current leader has every acknowledged row.
pub async fn assert_nothing_lost(cluster: &Cluster, acknowledged: Vec<u64>) {
    let lost = lost(cluster, acknowledged).await;
    cluster.assert_safe(lost.is_empty(), &format!("acknowledged rows are gone: {lost:?}"));
}

async fn write(
    (dsn, mut id, limit): (String, u64, Duration),
    stop: Arc<AtomicBool>,
    acknowledged: Arc<Mutex<Vec<(u64, Instant)>>>,
    interruptions: Arc<AtomicUsize>,
) {
    let mut client = None;
    while !stop.load(Ordering::SeqCst) {
        if client.is_none() {
            let connect = tokio::time::timeout(Duration::from_secs(2), tokio_postgres::connect(&dsn, NoTls)).await;
            if let Ok(Ok((fresh, connection))) = connect {
                tokio::spawn(connection);
                client = Some(fresh);
            }
        }
        if let Some(connected) = &client {
            id += 1;
            let query = format!("INSERT INTO written VALUES ({id})");
            match tokio::time::timeout(limit, connected.batch_execute(&query)).await {
                Ok(Ok(())) => acknowledged.lock().push((id, Instant::now())),
                _ => {
                    interruptions.fetch_add(1, Ordering::SeqCst);
                    client = None;
                }
            }
        }
        tokio::time::sleep(STEP).await;
    }
}
