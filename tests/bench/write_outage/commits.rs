//! What a commit costs in quorum mode, beside one that waits for no standby, and one that waits for no disk.

use std::time::Instant;

use serde_json::json;
use tokio_postgres::NoTls;

use crate::support::harness::{AgentKind, Cluster, Store};
use crate::{LONG, median};

/// The values of `synchronous_commit`. `local` is what asynchronous replication does.
const LEVELS: [&str; 4] = ["off", "local", "remote_write", "on"];

/// The levels take turns, so that a slow phase of the machine affects all of them.
const TURNS: usize = 20;
const COMMITS_PER_TURN: usize = 200;

pub async fn print_table() {
    let cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 3], json!({"synchronous_mode": "quorum"})).await;
    cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
    let (client, connection) =
        tokio_postgres::connect(&cluster.dsn(cluster.settled_leader(LONG).await), NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute("CREATE TABLE written (id int)").await.unwrap();
    let mut times = LEVELS.map(|_| Vec::new());
    for _ in 0..TURNS {
        for (level, times) in LEVELS.iter().zip(&mut times) {
            client.batch_execute(&format!("SET synchronous_commit = {level}")).await.unwrap();
            for _ in 0..COMMITS_PER_TURN {
                let began = Instant::now();
                client.batch_execute("INSERT INTO written VALUES (1)").await.unwrap();
                times.push(began.elapsed().as_secs_f64() * 1e3);
            }
        }
    }
    let medians = times.map(|times| median(&times));
    let (local, flush) = (medians[1], medians[1] - medians[0]);
    println!("\nquorum mode, one client, medians of {}; a local flush takes {flush:.3} ms", TURNS * COMMITS_PER_TURN);
    println!("| `synchronous_commit` | commit | local flushes more than `local` |\n|---|---|---|");
    for (level, time) in LEVELS.iter().zip(medians) {
        println!("| `{level}` | {time:.3} ms | {:.1} |", (time - local) / flush);
    }
}
