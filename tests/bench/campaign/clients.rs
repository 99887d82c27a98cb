//! Clients outside of the hosts. There is one for each server, which writes rows as long as the server accepts them.
//!
//! A single client that follows the primary would not notice two primaries.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use crate::hosts::Hosts;

/// Time between two rows. A standby is asked less often whether it has been promoted. Shorter times would keep the
/// processor busy, because several clusters share it.
const STEP: Duration = Duration::from_millis(60);
/// A client reconnects after this time without a response.
const ANSWER: Duration = Duration::from_secs(2);

/// A row that a server has acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Acknowledged {
    pub id: u64,
    pub host: usize,
    pub timeline: u64,
    pub sent: Instant,
    pub at: Instant,
    /// When the client last tried in vain to write to this server, or saw that it was a standby.
    pub refused: Instant,
}

type Rows = Arc<Mutex<Vec<Acknowledged>>>;

pub struct Clients {
    rows: Rows,
}

impl Clients {
    /// Creates the table and starts the clients.
    pub async fn start(hosts: &Hosts) -> Self {
        let leader = hosts.wait_leader().await;
        let client = connect(&hosts.host(leader).address).await.expect("the leader accepts clients");
        client.batch_execute("CREATE TABLE written (id bigint PRIMARY KEY)").await.expect("the leader accepts writes");
        let (rows, ids) = (Rows::default(), Arc::new(AtomicU64::new(0)));
        for i in 0..hosts.count() {
            tokio::spawn(write(hosts.host(i).address.clone(), i, Arc::clone(&ids), Arc::clone(&rows)));
        }
        let clients = Self { rows };
        assert!(clients.write_after(Instant::now(), ANSWER * 5).await, "the leader accepts writes");
        clients
    }

    pub fn count(&self) -> usize {
        self.rows.lock().len()
    }

    /// All rows that were acknowledged since `moment`, in the order of their acknowledgement.
    pub fn since(&self, moment: Instant) -> Vec<Acknowledged> {
        let rows = self.rows.lock();
        rows[rows.partition_point(|row| row.at < moment)..].to_vec()
    }

    /// Number of rows that were acknowledged before `moment`.
    pub fn before(&self, moment: Instant) -> usize {
        self.rows.lock().partition_point(|row| row.at < moment)
    }

    /// Waits until a row is acknowledged after `moment`. `false`: there was none within the limit.
    pub async fn write_after(&self, moment: Instant, limit: Duration) -> bool {
        while moment.elapsed() < limit {
            if self.rows.lock().last().is_some_and(|row| row.at > moment) {
                return true;
            }
            tokio::time::sleep(STEP).await;
        }
        false
    }

    /// Whether another host than this one has acknowledged a row that was sent after `moment`.
    pub fn have_written_without(&self, host: usize, moment: Instant) -> bool {
        let rows = self.rows.lock();
        rows.iter().rev().take_while(|row| row.at > moment).any(|row| row.host != host && row.sent > moment)
    }

    /// Longest time between two acknowledgements since `moment`.
    pub fn longest_gap_since(&self, moment: Instant) -> Duration {
        let rows = self.rows.lock();
        let first = rows.partition_point(|row| row.at < moment).saturating_sub(1);
        rows[first..].windows(2).map(|pair| pair[1].at - pair[0].at).max().unwrap_or_default()
    }

    /// The rows that the current leader lacks, of those from number `first` on.
    pub async fn lost(&self, hosts: &Hosts, first: usize) -> Vec<Acknowledged> {
        let rows = self.rows.lock()[first..].to_vec();
        let Some(least) = rows.iter().map(|row| row.id).min() else { return Vec::new() };
        loop {
            if let Some(present) = present(hosts, least).await {
                return rows.into_iter().filter(|row| !present.contains(&row.id)).collect();
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
}

async fn present(hosts: &Hosts, least: u64) -> Option<BTreeSet<u64>> {
    let client = connect(&hosts.host(hosts.leader().await?).address).await?;
    let query = format!("SELECT id FROM written WHERE id >= {least}");
    let answer = tokio::time::timeout(Duration::from_secs(30), client.simple_query(&query)).await.ok()?.ok()?;
    answer.iter().filter_map(first_column).map(|id| id.parse().ok()).collect()
}

/// Connects to a server. `None`: not within two seconds.
pub async fn connect(host: &str) -> Option<Client> {
    let settings = format!("host={host} user=postgres dbname=postgres application_name=client connect_timeout=2");
    let (client, connection) =
        tokio::time::timeout(ANSWER, tokio_postgres::connect(&settings, NoTls)).await.ok()?.ok()?;
    tokio::spawn(connection);
    Some(client)
}

fn first_column(message: &SimpleQueryMessage) -> Option<&str> {
    if let SimpleQueryMessage::Row(row) = message { row.get(0) } else { None }
}

async fn ask(client: &Client, query: &str) -> Option<String> {
    let answer = tokio::time::timeout(ANSWER, client.simple_query(query)).await.ok()?.ok()?;
    answer.iter().find_map(first_column).map(str::to_owned)
}

async fn write(address: String, host: usize, ids: Arc<AtomicU64>, rows: Rows) {
    let mut refused = Instant::now();
    loop {
        let mut tried = Instant::now();
        if let Some(client) = connect(&address).await {
            while let Some(is_standby) = ask(&client, "SELECT pg_is_in_recovery()").await {
                if is_standby == "f" {
                    tried = write_on(&client, host, &ids, &rows, refused).await;
                    break;
                }
                refused = tried;
                tokio::time::sleep(STEP * 3).await;
                tried = Instant::now();
            }
        }
        refused = tried;
        tokio::time::sleep(STEP * 3).await;
    }
}

/// Commits 4 MB of WAL per second while this server accepts it. The data do not grow, because their disk is small.
pub async fn load(address: String) {
    let query = "SELECT pg_logical_emit_message(true, 'load', repeat('x', 240000)) WHERE NOT pg_is_in_recovery()";
    loop {
        if let Some(client) = connect(&address).await {
            while ask(&client, query).await.is_some() {
                tokio::time::sleep(STEP).await;
            }
        }
        tokio::time::sleep(STEP * 8).await;
    }
}

/// Writes rows until a write fails. Returns when that one was sent.
async fn write_on(client: &Client, host: usize, ids: &AtomicU64, rows: &Rows, refused: Instant) -> Instant {
    loop {
        let (id, sent) = (ids.fetch_add(1, Ordering::SeqCst), Instant::now());
        // The first eight digits of a WAL file name are the timeline.
        let query = format!(
            "INSERT INTO written VALUES ({id}) RETURNING left(pg_walfile_name(pg_current_wal_insert_lsn()), 8)"
        );
        let Some(timeline) = ask(client, &query).await else { return sent };
        let timeline = u64::from_str_radix(&timeline, 16).expect("a timeline is a hexadecimal number");
        note(rows, |at| Acknowledged { id, host, timeline, sent, at, refused });
        tokio::time::sleep(STEP).await;
    }
}

/// Appends a row. The lock guarantees that the rows are in the order of their times.
fn note(rows: &Rows, row: impl FnOnce(Instant) -> Acknowledged) {
    let mut rows = rows.lock();
    rows.push(row(Instant::now()));
}
