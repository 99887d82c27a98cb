//! Durations of write outages. Compares pgherd and Patroni in one run, with the same PostgreSQL and the same etcd.
//!
//! `make bench` prints a table of medians. `PGHERD_BENCH_ROUNDS` sets the number of rounds (default 5).
//! `PGHERD_BENCH_ONLY` selects the tables whose title contains this text. `make bench DCS=consul` (or `etcd`, `etcd3`,
//! `kubernetes`, `zookeeper`) prints one row for that kind of DCS instead. `make bench BACKUP=1` prints the outages of
//! pgherd with and without a running backup, `make bench COMMITS=1` what a commit costs in quorum mode, `make bench
//! BUSY=1` the outages of a server under load, with their parts.

#![allow(clippy::unwrap_used, unreachable_pub, reason = "a failed step is a failed run; the harness is shared")]
#![allow(clippy::disallowed_methods, reason = "processes use the real clock")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the table and the progress")]

#[path = "write_outage/busy.rs"]
mod busy;
#[path = "write_outage/commits.rs"]
mod commits;
#[path = "write_outage/one_dcs.rs"]
mod one_dcs;
#[path = "../support/mod.rs"]
mod support;
#[path = "write_outage/with_backup.rs"]
mod with_backup;

use std::path::Path;
use std::time::{Duration, Instant};

use crate::support::harness::{AgentKind, Cluster, Store, signal, stdout};
use crate::support::services;
use crate::support::writer::Writer;
use serde_json::json;

const LONG: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug)]
enum Outage {
    Switchover,
    AgentTerminated,
    PostmasterKilled,
    BothKilled,
    /// The guard dies as well, so the leader key expires instead of being released.
    HostLost,
}

const OUTAGES: [Outage; 5] =
    [Outage::Switchover, Outage::AgentTerminated, Outage::PostmasterKilled, Outage::BothKilled, Outage::HostLost];

/// How the other clients reach the leader. PgBouncer connects to HAProxy, and is not paused during a switchover.
const WAYS: [&str; 2] = ["HAProxy", "PgBouncer"];

/// The rows of a table. The first one is the time until two replicas stream from a new primary. Each outage has a row
/// for a client that connects to the members directly, and one for each of [`WAYS`].
fn rows() -> Vec<String> {
    let mut rows = vec!["ReplicasStreaming".to_owned()];
    for outage in OUTAGES {
        rows.push(format!("{outage:?}"));
        rows.extend(WAYS.map(|way| format!("  through {way}")));
    }
    rows
}

fn main() {
    let rounds = std::env::var("PGHERD_BENCH_ROUNDS").ok().and_then(|text| text.parse().ok());
    let runtime = tokio::runtime::Runtime::new().expect("a runtime starts");
    if let Ok(section) = std::env::var("PGHERD_BENCH_DCS") {
        return runtime.block_on(one_dcs::print_row(&section, rounds.unwrap_or(3)));
    }
    if std::env::var_os("PGHERD_BENCH_BACKUP").is_some() {
        return runtime.block_on(with_backup::print_table(rounds.unwrap_or(3)));
    }
    if std::env::var_os("PGHERD_BENCH_BUSY").is_some() {
        return runtime.block_on(busy::print_table(rounds.unwrap_or(3)));
    }
    if std::env::var_os("PGHERD_BENCH_COMMITS").is_some() {
        return runtime.block_on(commits::print_table());
    }
    let rounds: usize = rounds.unwrap_or(5);
    let only = std::env::var("PGHERD_BENCH_ONLY").unwrap_or_default();
    let tables = [
        (
            "ttl 20, loop_wait 5",
            json!({"ttl": 20, "loop_wait": 5, "retry_timeout": 5, "postgresql": {"use_pg_rewind": true}}),
        ),
        (
            "synchronous mode, ttl 20, loop_wait 5",
            json!({"ttl": 20, "loop_wait": 5, "retry_timeout": 5, "synchronous_mode": true,
                   "postgresql": {"use_pg_rewind": true}}),
        ),
        (
            "quorum mode without witnesses, ttl 20, loop_wait 5",
            json!({"ttl": 20, "loop_wait": 5, "retry_timeout": 5, "synchronous_mode": "quorum",
                   "postgresql": {"use_pg_rewind": true}}),
        ),
        (
            "quorum mode with fast_failover, ttl 20, loop_wait 5",
            json!({"ttl": 20, "loop_wait": 5, "retry_timeout": 5, "synchronous_mode": "quorum", "fast_failover": "auto",
                   "postgresql": {"use_pg_rewind": true}}),
        ),
        ("ttl 30, loop_wait 10 (defaults)", json!({"postgresql": {"use_pg_rewind": true}})),
        (
            "ttl 10, loop_wait 2 (generated configurations)",
            json!({"ttl": 10, "loop_wait": 2, "retry_timeout": 4, "failsafe_mode": true, "synchronous_mode": "quorum",
                   "fast_failover": "auto", "postgresql": {"use_pg_rewind": true}}),
        ),
        (
            "ttl 5, loop_wait 1",
            json!({"ttl": 5, "loop_wait": 1, "retry_timeout": 1, "postgresql": {"use_pg_rewind": true}}),
        ),
    ];
    for (title, dynamic) in tables.into_iter().filter(|(title, _)| title.contains(&only)) {
        println!("\n{title}, medians of {rounds}, longest time without an acknowledged write (20 ms steps)");
        println!("{:<19} {:>10} {:>10} {:>8}", "event", "pgherd", "Patroni", "ratio");
        let ours = runtime.block_on(measure(AgentKind::Pgherd, rounds, &dynamic));
        // Patroni does not accept a lower one.
        if dynamic["ttl"].as_u64().is_some_and(|ttl| ttl < 20) {
            for (i, row) in rows().iter().enumerate() {
                println!("{row:<19} {:>9.2}s {:>10} {:>8}", median(&ours[i]), "-", "-");
            }
            continue;
        }
        let theirs = runtime.block_on(measure(AgentKind::Patroni, rounds, &dynamic));
        for (i, row) in rows().iter().enumerate() {
            let (a, b) = (median(&ours[i]), median(&theirs[i]));
            println!("{row:<19} {a:>9.2}s {b:>9.2}s {:>8.2}", a / b);
        }
    }
}

fn median(values: &[f64]) -> f64 {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// For each row the seconds of every round. Each round has its own cluster.
async fn measure(kind: AgentKind, rounds: usize, dynamic: &serde_json::Value) -> Vec<Vec<f64>> {
    let mut seconds = vec![Vec::new(); rows().len()];
    for round in 0..rounds {
        let mut cluster = Cluster::new(Store::Etcd, &[kind; 3], dynamic.clone());
        (0..3).for_each(|i| cluster.start(i));
        cluster.wait_leader(LONG, |_| true).await;
        let began = Instant::now();
        cluster.wait_healthy(LONG).await;
        seconds[0].push(began.elapsed().as_secs_f64());
        let writer = Writer::start(&cluster).await;
        let (_haproxy, port, _) = services::haproxy(&cluster, Path::new("/usr/sbin/haproxy"));
        let (_pgbouncer, pool) = services::pgbouncer(&cluster, Path::new("/usr/sbin/pgbouncer"), port);
        let behind_haproxy = Writer::start_at(port, 1_000_000_000);
        let behind_pgbouncer = Writer::start_at(pool, 2_000_000_000);
        for (i, outage) in OUTAGES.into_iter().enumerate() {
            // Start at different times within a cycle.
            cluster.wait_healthy(LONG).await;
            if !dynamic["synchronous_mode"].is_null() {
                cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
            }
            if kind == AgentKind::Pgherd && !dynamic["fast_failover"].is_null() {
                cluster.wait_fast_failover(cluster.settled_leader(LONG).await, "on", LONG).await;
            }
            tokio::time::sleep(Duration::from_secs(2 + round as u64)).await;
            let gaps = cause(&mut cluster, [&writer, &behind_haproxy, &behind_pgbouncer], outage).await;
            eprintln!("{kind:?} {outage:?} {gaps:.2?}");
            for (row, gap) in gaps.iter().enumerate() {
                seconds[1 + gaps.len() * i + row].push(gap.as_secs_f64());
            }
        }
        writer.finish().await;
        behind_haproxy.finish().await;
        behind_pgbouncer.finish().await;
    }
    seconds
}

/// Returns the longest time without an acknowledged write for each writer.
async fn cause<const N: usize>(cluster: &mut Cluster, writers: [&Writer; N], outage: Outage) -> [Duration; N] {
    let began = Instant::now();
    let leader = interrupt(cluster, writers, outage).await;
    repair(cluster, writers, outage, leader).await;
    writers.map(|writer| writer.longest_gap_since(began))
}

/// Causes an outage and waits for its end. Returns the old leader.
async fn interrupt<const N: usize>(cluster: &mut Cluster, writers: [&Writer; N], outage: Outage) -> usize {
    let leader = cluster.leader().await.expect("a healthy cluster has a leader");
    match outage {
        Outage::Switchover => {
            let from = cluster.members[leader].name.clone();
            let output = cluster.patronictl(&["switchover", "e2e", "--leader", &from, "--force"]);
            assert!(stdout(&output).contains("Successfully"), "{}", stdout(&output));
        }
        Outage::AgentTerminated => cluster.terminate_agent(leader, LONG),
        Outage::PostmasterKilled => cluster.kill_postmaster(leader),
        Outage::BothKilled | Outage::HostLost => {
            if let Some(guard) = cluster.guard(leader).filter(|_| matches!(outage, Outage::HostLost)) {
                signal(guard, "KILL");
            }
            cluster.kill_agent(leader);
            cluster.kill_postmaster(leader);
        }
    }
    let soon = Instant::now() + Duration::from_millis(200);
    for writer in writers {
        writer.wait_acknowledged_after(soon, LONG).await;
    }
    leader
}

/// Starts the old leader again if necessary, and waits until the cluster is healthy.
async fn repair<const N: usize>(cluster: &mut Cluster, writers: [&Writer; N], outage: Outage, leader: usize) {
    if matches!(outage, Outage::AgentTerminated | Outage::BothKilled | Outage::HostLost) {
        cluster.start(leader);
    }
    cluster.wait_healthy(LONG).await;
    let healthy = Instant::now();
    for writer in writers {
        writer.wait_acknowledged_after(healthy, LONG).await;
    }
}
