//! Clients that write one row every 20 ms, the record of the rows that were acknowledged, and the judge of those rows.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::harness::{Cluster, PASSWORD};
use super::wait::Wait;

pub mod clients;

/// How long a client waits for the acknowledgement of a row. Other tests use the same disk, which may stand still for
/// five seconds.
const LIMIT: Duration = Duration::from_secs(10);

/// A row of the table `written` that a server has acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    pub id: u64,
    /// The host of that server; 0 in a cluster without hosts.
    pub host: usize,
    /// When the client has sent it.
    pub sent: Instant,
    /// When it was acknowledged.
    pub at: Instant,
}

/// What the clients share.
#[derive(Default)]
struct Log {
    is_over: AtomicBool,
    last_id: AtomicU64,
    interruptions: AtomicUsize,
    acknowledged: Mutex<Vec<Row>>,
}

impl Log {
    fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn note_interruption(&self) {
        self.interruptions.fetch_add(1, Ordering::Relaxed);
    }
}

/// The running clients. Each has a thread, so that a test that blocks does not hold it up.
pub struct Writer {
    log: Arc<Log>,
    clients: Vec<JoinHandle<()>>,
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
        Self::connect_by(&format!("host=127.0.0.1 port={port}"), last_id, Duration::from_secs(120))
    }

    fn connect_by(server: &str, last_id: u64, limit: Duration) -> Self {
        let dsn = format!("{server} user=postgres password={PASSWORD} dbname=postgres connect_timeout=1");
        let log = Arc::new(Log { last_id: last_id.into(), ..Log::default() });
        let shared = Arc::clone(&log);
        let client = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(clients::write_by_driver(&dsn, limit, &shared));
        });
        Self { log, clients: vec![client] }
    }

    /// Creates the table on host 0, and starts a client for each of so many hosts.
    pub fn on_hosts(hosts: usize, password: &str) -> Self {
        Self::on_hosts_as(hosts, "postgres", password)
    }

    /// Like [`Writer::on_hosts`], as another user.
    pub fn on_hosts_as(hosts: usize, user: &'static str, password: &str) -> Self {
        let created = clients::psql_as(0, user, password).args(["-c", "CREATE TABLE written (id bigint)"]).status();
        assert!(created.unwrap().success());
        Self::on_hosts_every(clients::PAUSE, hosts, user, password)
    }

    /// Starts a client for each of so many hosts, which have the table. Each client makes this pause after a row.
    pub fn on_hosts_every(pause: Duration, hosts: usize, user: &'static str, password: &str) -> Self {
        let log = Arc::new(Log::default());
        let client = |host: usize| {
            let (log, password) = (Arc::clone(&log), password.to_owned());
            std::thread::spawn(move || clients::write_to_host(host, user, &password, pause, &log))
        };
        Self { clients: (0..hosts).map(client).collect(), log }
    }

    /// The rows that were acknowledged.
    pub fn rows(&self) -> Vec<Row> {
        self.log.acknowledged.lock().clone()
    }

    /// The rows that were acknowledged after this time.
    pub fn rows_since(&self, since: Instant) -> Vec<Row> {
        let rows = self.log.acknowledged.lock();
        rows[rows.partition_point(|row| row.at <= since)..].to_vec()
    }

    /// The IDs of the rows that were acknowledged.
    pub fn acknowledged(&self) -> Vec<u64> {
        self.rows().iter().map(|row| row.id).collect()
    }

    /// Waits until a row is acknowledged after `since`. Returns the time of that acknowledgement.
    pub async fn wait_acknowledged_after(&self, since: Instant, limit: Duration) -> Instant {
        let mut wait = Wait::at_most(limit.saturating_sub(since.elapsed()));
        loop {
            if let Some(row) = self.rows_since(since).first() {
                return row.at;
            }
            assert!(wait.pause().await, "no write was acknowledged within {limit:?}");
        }
    }

    /// The longest time between two acknowledgements of which the second came after `since`.
    pub fn longest_gap_since(&self, since: Instant) -> Duration {
        self.gaps().into_iter().filter(|(_, to)| *to >= since).map(|(from, to)| to - from).max().unwrap_or_default()
    }

    /// The acknowledgements before and after the longest time without one that overlaps the time from `since` to
    /// `until`.
    pub fn gap_around(&self, since: Instant, until: Instant) -> (Instant, Instant) {
        let overlapping = self.gaps().into_iter().filter(|(from, to)| *to >= since && *from <= until);
        overlapping.max_by_key(|(from, to)| *to - *from).expect("rows were acknowledged before and after")
    }

    /// The acknowledgements before and after the outage that contains this time. A server that ends many sessions
    /// answers its last commit late. So the outage includes each pause of over 200 ms that directly precedes it.
    pub fn outage_around(&self, at: Instant) -> (Instant, Instant) {
        let (from, to) = self.gap_around(at, at);
        let earlier = self.gaps().into_iter().rev().skip_while(|gap| gap.1 > from);
        let first = earlier.take_while(|(from, to)| *to - *from > Duration::from_millis(200)).last();
        (first.map_or(from, |gap| gap.0), to)
    }

    fn gaps(&self) -> Vec<(Instant, Instant)> {
        self.rows().windows(2).map(|pair| (pair[0].at, pair[1].at)).collect()
    }

    /// The longest time from `since` until now in which no row was acknowledged.
    pub fn longest_pause_since(&self, since: Instant) -> Duration {
        let later = self.rows_since(since).into_iter().map(|row| row.at);
        let times: Vec<Instant> = [since].into_iter().chain(later).chain([Instant::now()]).collect();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }

    /// The number of connections that accepted writes and were lost, or did not acknowledge a write in time.
    pub fn interruptions(&self) -> usize {
        self.log.interruptions.load(Ordering::Relaxed)
    }

    /// Stops the clients and returns the IDs of the acknowledged rows.
    pub fn stop(&mut self) -> Vec<u64> {
        self.log.is_over.store(true, Ordering::Relaxed);
        self.clients.drain(..).for_each(|client| client.join().unwrap());
        self.acknowledged()
    }

    /// Like [`Writer::stop`], within a runtime.
    pub async fn finish(mut self) -> Vec<u64> {
        tokio::task::spawn_blocking(move || self.stop()).await.unwrap()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.log.is_over.store(true, Ordering::Relaxed);
    }
}

/// The acknowledged IDs that are not in `table`, which is what a client has printed for `TABLE written`.
pub fn missing(acknowledged: impl IntoIterator<Item = u64>, table: &str) -> BTreeSet<u64> {
    let kept: BTreeSet<u64> = table.lines().filter_map(|line| line.trim().parse().ok()).collect();
    acknowledged.into_iter().filter(|id| !kept.contains(id)).collect()
}

/// The acknowledged rows that the current leader does not have.
pub async fn lost(cluster: &Cluster, acknowledged: Vec<u64>) -> BTreeSet<u64> {
    let leader = cluster.wait_leader(Duration::from_secs(60), |_| true).await;
    let rows = cluster.sql(leader, "TABLE written").await.unwrap();
    missing(acknowledged, &Vec::from_iter(rows.into_iter().flatten().flatten()).join("\n"))
}

/// Asserts that the current leader has every acknowledged row.
pub async fn assert_nothing_lost(cluster: &Cluster, acknowledged: Vec<u64>) {
    let lost = lost(cluster, acknowledged).await;
    cluster.assert_safe(lost.is_empty(), &format!("acknowledged rows are gone: {lost:?}"));
}
