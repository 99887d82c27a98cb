//! Measures the two write outages that depend most on the DCS, and the number of requests to it, for one kind of DCS.
//! Prints one row of a table.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::harness::AgentKind;
use crate::support::stores::DcsServer;
use crate::support::writer::Writer;
use crate::{LONG, Outage, cause, median};

/// The shortest `ttl` that Patroni accepts.
const TTL: u64 = 20;

const LOOP_WAIT: u64 = 5;

/// Number of cycles during which requests are counted.
const CYCLES: u64 = 3;

const OUTAGES: [Outage; 2] = [Outage::Switchover, Outage::BothKilled];

/// The results for one kind of agent: requests per member and cycle, and seconds of each outage.
struct DcsMeasurements {
    requests: f64,
    outages: [Vec<f64>; 2],
}

/// `section`: name of the DCS as in the configuration file.
pub async fn print_row(section: &str, rounds: usize) {
    let ours = measure(section, AgentKind::Pgherd, rounds).await;
    let theirs = measure(section, AgentKind::Patroni, rounds).await;
    println!("\nttl {TTL}, loop_wait {LOOP_WAIT}, medians of {rounds}, each pgherd / Patroni");
    println!("| DCS | switchover | `kill -9` of agent and postmaster | requests per member and cycle |");
    println!("|---|---|---|---|");
    let [switchover, killed] =
        [0, 1].map(|i| format!("{:.2} s / {:.2} s", median(&ours.outages[i]), median(&theirs.outages[i])));
    println!("| `{section}` | {switchover} | {killed} | {:.1} / {:.1} |", ours.requests, theirs.requests);
}

/// Measures all rounds in one cluster.
async fn measure(section: &str, kind: AgentKind, rounds: usize) -> DcsMeasurements {
    let store = DcsServer::start(section).await.expect("its server is installed: run .ci/setup test");
    let dynamic =
        json!({"ttl": TTL, "loop_wait": LOOP_WAIT, "retry_timeout": 5, "postgresql": {"use_pg_rewind": true}});
    let mut cluster = store.cluster(&[kind; 3], dynamic).await;
    (0..3).for_each(|i| cluster.start(i));
    cluster.wait_healthy(LONG).await;
    // The last steps of a bootstrap take one more cycle.
    tokio::time::sleep(Duration::from_secs(LOOP_WAIT)).await;
    let (before, began) = (store.requests().await, Instant::now());
    tokio::time::sleep(Duration::from_secs(CYCLES * LOOP_WAIT)).await;
    let cycles = began.elapsed().as_secs_f64() / LOOP_WAIT as f64;
    let requests = (store.requests().await - before) / cycles / 3.0;
    eprintln!("{section} {kind:?} {requests:.1} requests");
    let writer = Writer::start(&cluster).await;
    let mut outages = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        for (outage, seconds) in OUTAGES.into_iter().zip(&mut outages) {
            cluster.wait_healthy(LONG).await;
            // Start at different times within a cycle.
            tokio::time::sleep(Duration::from_secs(1 + round as u64)).await;
            let [gap] = cause(&mut cluster, [&writer], outage).await;
            eprintln!("{section} {kind:?} {outage:?} {gap:.2?}");
            seconds.push(gap.as_secs_f64());
        }
    }
    writer.finish().await;
    DcsMeasurements { requests, outages }
}
