//! pgbench as a load: how many of its transactions fail, and how long its clients wait.

use std::fmt;
use std::fs::read_to_string;
use std::time::Duration;

use crate::support::harness::{Cluster, PASSWORD, as_user, pg_bin, signal, stderr};
use crate::support::services::Service;

const LIMIT: Duration = Duration::from_secs(60);

/// The load: 100 transactions per second of 16 clients. `idle.sql` is in one of 21 transactions.
const OPTIONS: &str = "-n -c 16 -R 100 -T 7200 -P 1 -l --log-prefix=transactions -b simple-update@20 -f idle.sql@1";

/// Some clients are idle for longer than a switchover takes. They write at any time, also right after it.
const IDLE: &str =
    "\\set ms random(1, 3000)\n\\sleep :ms ms\nINSERT INTO pgbench_history VALUES (1, 1, 1, 0, now());\n";

/// A running pgbench.
pub struct Pgbench(Service);

/// What the clients of pgbench have seen.
#[derive(Debug)]
pub struct ClientView {
    transactions: usize,
    pub failed: usize,
    /// The longest transaction.
    latency: Duration,
    /// The longest time in which no transaction of any client has ended.
    pub gap: Duration,
}

impl fmt::Display for ClientView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { transactions, failed, latency, gap } = self;
        write!(
            f,
            "failed transactions: {failed} of {transactions}; longest transaction: {latency:.2?}; longest time without \
             one: {gap:.2?}"
        )
    }
}

impl Pgbench {
    /// Creates the tables on the leader, and starts clients that connect to this port.
    pub async fn start(cluster: &Cluster, leader: usize, port: u16) -> Self {
        let program = pg_bin().join("pgbench");
        let mut command = as_user(&program);
        command.args(["-i", "-q", "-I", "dtgp", &cluster.dsn(leader)]).current_dir(cluster.path(""));
        let output = command.output().unwrap();
        assert!(output.status.success(), "{}", stderr(&output));
        cluster.write("idle.sql", IDLE);
        let server = format!("host=127.0.0.1 port={port} user=postgres password={PASSWORD} dbname=postgres");
        let args: Vec<&str> = OPTIONS.split(' ').chain([server.as_str()]).collect();
        let pgbench = Self(Service::start(cluster, &program, &args));
        cluster.until("transactions of pgbench", LIMIT, async || printed(cluster).contains("progress: ")).await;
        pgbench
    }

    /// Ends pgbench, and evaluates its log.
    pub async fn finish(self, cluster: &Cluster) -> ClientView {
        let pid = self.0.0.id();
        // This is how pgbench notices the end of its own time limit.
        signal(pid, "ALRM");
        cluster.wait_process_ended(pid, LIMIT).await;
        // A client ends with its first failure.
        let mut failed =
            printed(cluster).lines().filter(|line| line.contains(" client ") && line.contains(" aborted")).count();
        let (mut ends, mut latency) = (Vec::new(), Duration::ZERO);
        for line in read_to_string(cluster.path(&format!("transactions.{pid}"))).unwrap().lines() {
            // Client, transaction, duration with the delay of its start (µs), script, end (s and µs), that delay (µs).
            let fields: Vec<u64> = line.split(' ').map_while(|field| field.parse().ok()).collect();
            let [_, _, duration, script, seconds, micros, delay] = fields[..] else {
                failed += 1;
                continue;
            };
            ends.push(Duration::from_secs(seconds) + Duration::from_micros(micros));
            if script == 0 {
                latency = latency.max(Duration::from_micros(duration.saturating_sub(delay)));
            }
        }
        ends.sort();
        let gap = ends.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
        ClientView { transactions: ends.len() + failed, failed, latency, gap }
    }
}

fn printed(cluster: &Cluster) -> String {
    read_to_string(cluster.path("pgbench.log")).unwrap_or_default()
}
