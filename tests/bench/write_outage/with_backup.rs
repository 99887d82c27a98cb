//! Measures the write outages of pgherd with pgBackRest as the backup engine: without a backup, during one, and while
//! pgBackRest hangs. Prints them side by side.

use std::collections::BTreeSet;
use std::fs::{read_dir, remove_file};
use std::time::{Duration, Instant};

use pgherd::postgres::processes::process_tree;
use serde_json::{Value, json};

use crate::support::harness::{AgentKind, Cluster, Store};
use crate::support::writer::Writer;
use crate::{LONG, Outage, interrupt, median, repair};

const OUTAGES: [Outage; 3] = [Outage::Switchover, Outage::PostmasterKilled, Outage::BothKilled];

/// What pgBackRest is doing during the outages.
#[derive(Clone, Copy, Debug)]
enum Engine {
    Idle,
    BacksUp,
    /// Each call hangs, also those of `archive_command` and `restore_command`.
    Hangs,
}

const ENGINES: [Engine; 3] = [Engine::Idle, Engine::BacksUp, Engine::Hangs];

/// Runs pgBackRest. Hangs while there is a file `hangs`. A backup compresses slowly, so that it takes longer than an
/// outage; the archive does not, because that would make each outage longer.
const PROGRAM: &str = r#"#!/bin/sh
while [ -e DIR/hangs ]; do sleep 0.2; done
for command; do :; done
if [ "$command" = backup ]; then set -- --compress-type=bz2 --compress-level=9 "$@"; fi
exec pgbackrest "$@"
"#;

/// Adds 25 MB of random text.
const FILL: &str =
    "INSERT INTO filler SELECT string_agg(md5(random()::text), '') FROM generate_series(1, 800000) i GROUP BY i / 50";

/// Prints the table.
pub async fn print_table(rounds: usize) {
    let mut columns = Vec::new();
    for engine in ENGINES {
        columns.push(measure(engine, rounds).await);
    }
    println!("\nttl 20, loop_wait 5, medians of {rounds}, longest time without an acknowledged write");
    println!("| Event | no backup | during a backup | pgBackRest hangs |");
    println!("|---|---|---|---|");
    for (row, outage) in OUTAGES.iter().enumerate() {
        let cells: Vec<String> = columns.iter().map(|column| format!("{:.2} s", median(&column[row]))).collect();
        println!("| {outage:?} | {} |", cells.join(" | "));
    }
}

/// For each outage the seconds of every round. All rounds have the same cluster.
async fn measure(engine: Engine, rounds: usize) -> [Vec<f64>; 3] {
    let mut cluster = start().await;
    let writer = Writer::start(&cluster).await;
    let mut seconds = [Vec::new(), Vec::new(), Vec::new()];
    for round in 0..rounds {
        for (outage, seconds) in OUTAGES.into_iter().zip(&mut seconds) {
            let leader = cluster.settled_leader(LONG).await;
            // A server archives its remaining WAL before it stops.
            cluster.wait_archived(leader, LONG).await;
            // Start at different times within a cycle.
            tokio::time::sleep(Duration::from_secs(1 + round as u64)).await;
            let complete = complete_backups(&cluster);
            match engine {
                Engine::Idle => {}
                Engine::BacksUp => begin_backup(&cluster).await,
                Engine::Hangs => hang(&cluster),
            }
            let began = Instant::now();
            let leader = interrupt(&mut cluster, [&writer], outage).await;
            // Otherwise the fault was not during the backup.
            assert_eq!(complete_backups(&cluster), complete, "a backup has ended before the outage: add more data");
            // The old leader archives its WAL before it returns to the cluster.
            let _ = remove_file(cluster.path("hangs"));
            repair(&mut cluster, [&writer], outage, leader).await;
            let gap = writer.longest_gap_since(began);
            eprintln!("{engine:?} {outage:?} {gap:.2?}");
            seconds.push(gap.as_secs_f64());
        }
    }
    writer.finish().await;
    seconds
}

/// Starts a cluster with 200 MB of data.
async fn start() -> Cluster {
    // Backups are only made on request.
    let dynamic = json!({"ttl": 20, "loop_wait": 5, "retry_timeout": 5, "backup": {"schedule": []},
                         "postgresql": {"use_pg_rewind": true}});
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 3], dynamic);
    cluster.make_dir("repository");
    let (engine, repository) = (cluster.write_script("engine", PROGRAM), cluster.path("repository"));
    for i in 0..3 {
        cluster.reconfigure(i, |config| {
            config["backup"] = json!({"engine": "pgbackrest", "program": engine, "repository": repository});
        });
        cluster.start(i);
    }
    cluster.wait_healthy(LONG).await;
    let leader = cluster.wait_leader(LONG, |_| true).await;
    cluster.sql(leader, "CREATE TABLE filler (text text)").await.unwrap();
    for _ in 0..8 {
        cluster.sql(leader, FILL).await.unwrap();
    }
    cluster
}

/// Makes pgBackRest hang. The members have not noticed it yet: otherwise a promotion would not use the repository.
fn hang(cluster: &Cluster) {
    cluster.write("hangs", "");
    for member in &cluster.members {
        let _ = remove_file(cluster.path(&format!("data-{}.pgbackrest/archive-silent", member.name)));
    }
}

/// The names of the complete backups. Only these have a file `backup.manifest`.
fn complete_backups(cluster: &Cluster) -> BTreeSet<String> {
    let backups = read_dir(cluster.path("repository/backup/e2e")).into_iter().flatten().flatten();
    let complete = backups.filter(|backup| backup.path().join("backup.manifest").exists());
    complete.map(|backup| backup.file_name().to_string_lossy().into_owned()).collect()
}

/// Requests a full backup, and waits until pgBackRest copies files.
async fn begin_backup(cluster: &Cluster) {
    let is_accepted = async || {
        let Some(leader) = cluster.leader().await else { return false };
        // After an outage, the new leader may still be busy in the repository.
        let state = cluster.get(leader, "/backup").await.unwrap_or_default().1;
        if !serde_json::from_str::<Value>(&state).is_ok_and(|state| state["running"].is_null()) {
            return false;
        }
        let answer = cluster.request("POST", leader, "/backup", &json!({"type": "full"})).await;
        answer.is_some_and(|(code, _)| code == 202)
    };
    cluster.until("an accepted backup", LONG, is_accepted).await;
    let copies_files = |pid: i32| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.ends_with(b"\0backup:local\0")
    };
    let is_copying = async || process_tree::processes().iter().any(|process| copies_files(process.pid));
    cluster.until("a backup that copies files", LONG, is_copying).await;
}
