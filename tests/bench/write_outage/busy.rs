//! The outages of a server under load, in quorum mode: their parts, and the time until everything is as before.
//!
//! `PGHERD_BENCH_ONLY` selects loads (`idle,busy,tenfold,reads`), `PGHERD_BENCH_AGENTS` programs (`pgherd,patroni`),
//! `PGHERD_BENCH_EVENTS` events (`switchover,postmaster,backend,member`). `PGHERD_BENCH_SECONDS` is the time of load
//! before each event (45). `PGHERD_BENCH_LOGS` names a directory for the members' logs.

#[path = "busy/load.rs"]
mod load;
#[path = "busy/parts.rs"]
mod parts;

use std::time::{Duration, Instant};

use serde_json::json;

use crate::median;
use crate::support::harness::{AgentKind, Cluster, Store, signal, stdout};
use crate::support::writer::{Writer, assert_nothing_lost};
use load::Pgbench;
use parts::KeyWatch;

/// Crash recovery and a rewind of gigabytes take minutes on a small machine.
const LONG: Duration = Duration::from_secs(900);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Load {
    Idle,
    /// pgbench writes at full speed.
    Busy,
    /// The same, after so many bulk loads that there is ten times the WAL since the checkpoint. It takes
    /// minutes, so each event is measured once.
    Tenfold,
    /// pgbench only reads, and the standbys have none of its pages in memory.
    Reads,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Switchover,
    /// `kill -9` of the postmaster.
    Postmaster,
    /// `kill -9` of a backend, as the kernel does it when memory is short.
    Backend,
    /// `kill -9` of agent and postmaster.
    Member,
}

/// Seconds, except for the first column.
const COLUMNS: [&str; 8] = [
    "WAL since the checkpoint, MB",
    "no writes",
    "stop",
    "election",
    "promotion or recovery",
    "first commit",
    "90 % again",
    "all stream",
];

type Measurement = [f64; COLUMNS.len()];

/// The values whose names are in this variable; all if it is not set.
fn selected<T: std::fmt::Debug>(variable: &str, all: impl IntoIterator<Item = T>) -> Vec<T> {
    let names = std::env::var(variable).ok();
    let is_named = |value: &T| names.as_ref().is_none_or(|names| names.contains(&format!("{value:?}").to_lowercase()));
    all.into_iter().filter(is_named).collect()
}

pub async fn print_table(rounds: usize) {
    let mut rows = Vec::new();
    for kind in selected("PGHERD_BENCH_AGENTS", [AgentKind::Pgherd, AgentKind::Patroni]) {
        let mut bench = Bench::start(kind).await;
        for load in selected("PGHERD_BENCH_ONLY", [Load::Idle, Load::Busy, Load::Reads, Load::Tenfold]) {
            let all = [Event::Switchover, Event::Postmaster, Event::Backend, Event::Member];
            let events = selected("PGHERD_BENCH_EVENTS", all).into_iter();
            for event in events.filter(|event| load != Load::Reads || *event == Event::Switchover) {
                let mut measured = Vec::new();
                for _ in 0..if load == Load::Tenfold { 1 } else { rounds } {
                    measured.push(bench.measure(load, event).await);
                    eprintln!("{kind:?} {load:?} {event:?} {:.2?}", measured[measured.len() - 1]);
                }
                let medians: Measurement =
                    std::array::from_fn(|i| median(&Vec::from_iter(measured.iter().map(|round| round[i]))));
                rows.push((load, event, kind, medians));
            }
        }
        bench.finish().await;
    }
    println!("\nquorum mode, ttl 20, loop_wait 5, scale 100, medians of {rounds}; one round of Tenfold");
    println!("| Load | Event | Program | {} | ratio |\n{}|", COLUMNS.join(" | "), "|---".repeat(COLUMNS.len() + 4));
    rows.sort_by_key(|(load, event, ..)| (*load as u8, *event as u8));
    let cell = |value: &f64| if value.is_nan() { String::new() } else { format!("{value:.2}") };
    for (load, event, kind, [wal, seconds @ ..]) in &rows {
        let theirs = rows.iter().find(|row| (row.0, row.1, row.2) == (*load, *event, AgentKind::Patroni));
        let ratio = cell(&theirs.map_or(f64::NAN, |(.., theirs)| seconds[0] / theirs[1]));
        let seconds = seconds.each_ref().map(cell).join(" | ");
        println!("| {load:?} | {event:?} | {kind:?} | {wal:.0} | {seconds} | {ratio} |");
    }
}

/// One cluster for all measurements of a program.
struct Bench {
    cluster: Cluster,
    writer: Writer,
    keys: KeyWatch,
    has_tables: bool,
    /// The WAL that the last busy phase has written.
    busy_bytes: Option<u64>,
}

impl Bench {
    async fn start(kind: AgentKind) -> Self {
        let parameters = json!({"checkpoint_timeout": "15min", "max_wal_size": "50GB"});
        let dynamic = json!({"ttl": 20, "loop_wait": 5, "retry_timeout": 5, "synchronous_mode": "quorum",
                             "fast_failover": "auto",
                             "postgresql": {"use_pg_rewind": true, "keep_failed_copies": 0, "parameters": parameters}});
        let mut cluster = Cluster::new(Store::Etcd, &[kind; 3], dynamic);
        for i in 0..3 {
            cluster.reconfigure(i, |file| file["postgresql"]["parameters"]["shared_buffers"] = json!("2GB"));
            cluster.start(i);
        }
        cluster.wait_healthy(LONG).await;
        let (writer, keys) = (Writer::start(&cluster).await, KeyWatch::start(&cluster));
        Self { cluster, writer, keys, has_tables: false, busy_bytes: None }
    }

    async fn finish(self) {
        assert_nothing_lost(&self.cluster, self.writer.finish().await).await;
    }

    /// Waits until both standbys are in the quorum and have caught up, and begins with a checkpoint everywhere.
    async fn settle(&self) -> usize {
        let cluster = &self.cluster;
        let leader = cluster.settled_leader(LONG).await;
        let has_quorum = async || {
            let members = cluster.get(leader, "/cluster").await;
            members.is_some_and(|(_, members)| members.matches("quorum_standby").count() == 2)
        };
        cluster.until("two quorum standbys", LONG, has_quorum).await;
        for i in [leader, leader + 1, leader + 2] {
            cluster.sql_within(LONG, i % 3, "CHECKPOINT").await.unwrap();
            load::wait_replayed(cluster, leader).await;
        }
        leader
    }

    /// Runs the load. Returns it, and its transactions per second.
    async fn run_load(&mut self, load: Load, leader: usize) -> Option<(Pgbench, f64)> {
        let seconds = std::env::var("PGHERD_BENCH_SECONDS").map_or(45, |text| text.parse().unwrap());
        match load {
            Load::Idle => {
                // After a change of the leader, `/sync` needs some seconds until it stays as it is.
                tokio::time::sleep(Duration::from_secs(3)).await;
                return None;
            }
            Load::Busy => {}
            Load::Tenfold => {
                let bytes = self.busy_bytes.expect("the load `busy` comes first");
                load::write_wal(&self.cluster, leader, 9 * bytes).await;
            }
            Load::Reads => load::empty_caches_of_standbys(&self.cluster, leader).await,
        }
        let pgbench = Pgbench::start(&self.cluster, load == Load::Reads);
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        let rates = pgbench.rates(&self.cluster);
        Some((pgbench, median(&rates[rates.len() * 2 / 3..])))
    }

    async fn measure(&mut self, load: Load, event: Event) -> Measurement {
        if load != Load::Idle && !std::mem::replace(&mut self.has_tables, true) {
            load::create_tables(&self.cluster, self.cluster.settled_leader(LONG).await);
        }
        let leader = self.settle().await;
        let running = self.run_load(load, leader).await;
        let wal = load::wal_since_checkpoint(&self.cluster, leader).await;
        self.busy_bytes = if load == Load::Busy { Some(wal) } else { self.busy_bytes };
        let (began, interruptions) = (Instant::now(), self.writer.interruptions());
        let request = self.cause(event, leader).await;
        self.cluster.until("the outage", LONG, async || self.writer.interruptions() > interruptions).await;
        let interrupted = Instant::now();
        self.writer.wait_acknowledged_after(interrupted, LONG).await;
        let (stopped, resumed) = self.writer.gap_around(began, interrupted);
        let again = running.map(|(ended, rate)| {
            drop(ended);
            (Pgbench::start(&self.cluster, load == Load::Reads), Instant::now(), rate)
        });
        if event == Event::Member {
            self.cluster.start(leader);
        }
        let throughput = async {
            let Some((pgbench, since, rate)) = again else { return f64::NAN };
            (since - stopped).as_secs_f64() + pgbench.seconds_until(&self.cluster, 0.9 * rate).await
        };
        let streaming = async {
            self.cluster.wait_healthy(LONG).await;
            stopped.elapsed().as_secs_f64()
        };
        let (throughput, streaming) = tokio::join!(throughput, streaming);
        if let Some(request) = request {
            let output = request.wait_with_output().unwrap();
            eprintln!("{}", stdout(&output).lines().find(|line| line.contains("witch")).unwrap_or_default());
        }
        self.save_logs();
        let [stop, election, promotion, commit] = parts::of_outage(&self.cluster, &self.keys, stopped..resumed);
        let outage = (resumed - stopped).as_secs_f64();
        [wal as f64 / 1e6, outage, stop, election, promotion, commit, throughput, streaming]
    }

    /// Returns the command that requests a switchover.
    async fn cause(&mut self, event: Event, leader: usize) -> Option<std::process::Child> {
        let cluster = &mut self.cluster;
        match event {
            Event::Switchover => {
                let args = ["switchover", "e2e", "--leader", &cluster.members[leader].name, "--force"];
                let piped = std::process::Stdio::piped;
                return Some(cluster.ctl_command(&args).stdout(piped()).stderr(piped()).spawn().unwrap());
            }
            Event::Postmaster => cluster.kill_postmaster(leader),
            Event::Backend => {
                let query = "SELECT pid FROM pg_stat_activity WHERE query LIKE 'INSERT INTO written%'";
                signal(cluster.sql(leader, query).await.unwrap()[0][0].as_ref().unwrap().parse().unwrap(), "KILL");
            }
            Event::Member => {
                cluster.kill_agent(leader);
                cluster.kill_postmaster(leader);
            }
        }
        None
    }

    fn save_logs(&self) {
        let Some(directory) = std::env::var_os("PGHERD_BENCH_LOGS") else { return };
        for member in &self.cluster.members {
            let to = std::path::Path::new(&directory).join(format!("{:?}-{}.log", member.kind, member.name));
            std::fs::copy(self.cluster.path(&format!("{}.log", member.name)), to).unwrap();
        }
    }
}
