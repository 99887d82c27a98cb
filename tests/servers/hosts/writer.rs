//! Clients that write all the time, one for each host.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::support::network::address;

/// The pause of a client between two rows, and before it connects again.
const PAUSE: Duration = Duration::from_millis(20);
const CONNECT_PAUSE: Duration = Duration::from_millis(200);

/// A row that a server has acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    pub number: u32,
    pub host: usize,
    /// When the client has sent it.
    pub sent: Instant,
    pub at: Instant,
}

/// What the clients have written.
struct Log {
    is_over: AtomicBool,
    numbers: AtomicU32,
    interruptions: AtomicU32,
    acknowledged: Mutex<Vec<Row>>,
}

pub struct Writer {
    log: Arc<Log>,
    clients: Vec<JoinHandle<()>>,
}

pub fn psql(host: usize, password: &str) -> Command {
    psql_as(host, "postgres", password)
}

fn psql_as(host: usize, user: &str, password: &str) -> Command {
    let target = format!(
        "host={} user={user} dbname=postgres sslmode=require connect_timeout=2 tcp_user_timeout=3000 \
         keepalives_idle=1 keepalives_interval=1",
        address(host)
    );
    let mut psql = Command::new("psql");
    psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-d", &target]).env("PGPASSWORD", password).stderr(Stdio::null());
    psql
}

/// Writes rows whenever the host has the primary, until the connection or a statement fails.
fn write(host: usize, user: &str, password: &str, log: &Log) {
    let mut client = psql_as(host, user, password).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut input, mut lines) = (client.stdin.take().unwrap(), BufReader::new(client.stdout.take().unwrap()).lines());
    let mut has_written = false;
    while !log.is_over.load(Ordering::Relaxed) {
        let (number, sent) = (log.numbers.fetch_add(1, Ordering::Relaxed), Instant::now());
        let script = format!(
            "SELECT NOT pg_is_in_recovery() AS leads \\gset\n\\if :leads\nINSERT INTO written VALUES ({number});\n\\endif\n\
             \\echo :leads\n"
        );
        let Some(Ok(leads)) = input.write_all(script.as_bytes()).ok().and_then(|()| lines.next()) else { break };
        if leads == "t" {
            has_written = true;
            log.acknowledged.lock().push(Row { number, host, sent, at: Instant::now() });
        }
        std::thread::sleep(PAUSE);
    }
    log.interruptions.fetch_add(u32::from(has_written), Ordering::Relaxed);
    drop(input);
    client.wait().unwrap();
}

impl Writer {
    /// Creates the table `written` on host 0 and begins to write.
    pub fn start(hosts: usize, password: &str) -> Self {
        Self::start_as(hosts, "postgres", password)
    }

    /// The same as another user.
    pub fn start_as(hosts: usize, user: &'static str, password: &str) -> Self {
        let created = psql_as(0, user, password).args(["-c", "CREATE TABLE written (number int)"]).status();
        assert!(created.unwrap().success());
        let log = Arc::new(Log {
            is_over: AtomicBool::new(false),
            numbers: AtomicU32::new(0),
            interruptions: AtomicU32::new(0),
            acknowledged: Mutex::default(),
        });
        let client = |host: usize| {
            let (log, password) = (Arc::clone(&log), password.to_owned());
            std::thread::spawn(move || {
                while !log.is_over.load(Ordering::Relaxed) {
                    write(host, user, &password, &log);
                    std::thread::sleep(CONNECT_PAUSE);
                }
            })
        };
        let clients = (0..hosts).map(client).collect();
        Self { log, clients }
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

    /// The number of connections to a primary that have ended.
    pub fn interruptions(&self) -> u32 {
        self.log.interruptions.load(Ordering::Relaxed)
    }

    /// The longest time after `since` in which no row was acknowledged.
    pub fn longest_pause_since(&self, since: Instant) -> Duration {
        let later = self.rows_since(since).into_iter().map(|row| row.at);
        let times: Vec<Instant> = [since].into_iter().chain(later).chain([Instant::now()]).collect();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }

    pub fn stop(&mut self) {
        self.log.is_over.store(true, Ordering::Relaxed);
        self.clients.drain(..).for_each(|client| client.join().unwrap());
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.log.is_over.store(true, Ordering::Relaxed);
    }
}
