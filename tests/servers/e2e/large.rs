//! `roll`, `recover` and `upgrade` with 8 GB of data, while pgbench writes through PgBouncer. `make test-large` runs
//! this, and prints the figures of the guide.

#![allow(clippy::print_stdout, reason = "the result of the measurement")]

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::e2e::pgbench::Pgbench;
use crate::e2e::pooler_chain::{PoolerChain, as_pooler_admin};
use crate::e2e::upgrade_versions::{LARGE, create, go_back, moment_after_the_backups, upgrade, value};
use crate::support::harness::{Cluster, PASSWORD, signal, stderr, stdout};

const LONG: Duration = Duration::from_secs(120);

const CHECKSUM: &str = "SELECT sum(hashtext(o::text)) FROM orders o";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs 50 GB in /tmp"]
async fn a_large_cluster_is_maintained_without_a_failed_transaction() {
    let Some(cluster) = create(LARGE).await else { return };
    let pooler = PoolerChain::start(&cluster).await.unwrap();
    roll(&cluster, &pooler).await;
    recover(&cluster, &pooler).await;
    upgrade(&cluster, &pooler, LARGE).await;
    go_back(&cluster, LARGE).await;
}

/// One setting is raised and one is lowered. The first command is interrupted.
async fn roll(cluster: &Cluster, pooler: &PoolerChain) {
    let leader = cluster.settled_leader(LONG).await;
    let pgbench = Pgbench::start(cluster, leader, pooler.port).await;
    cluster.run_ctl(&["edit-config", "e2e", "-p", "max_connections=110", "-p", "max_worker_processes=7", "--yes"]);
    let pending = async || {
        let mut members = 0;
        for i in 0..3 {
            members += usize::from(cluster.status(i).await.is_some_and(|status| status["pending_restart"] == true));
        }
        members
    };
    cluster.until("pending restarts", LONG, async || pending().await == 3).await;
    let args = ["roll", "e2e", "--yes", "--pooler", &pooler.address()];

    let replica = usize::from(leader == 0);
    // The agent would end `pg_wal_replay_pause()` in its next cycle.
    let replay = value(cluster, replica, "SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'").await;
    signal(replay.parse().unwrap(), "STOP");
    cluster.sql(leader, "CREATE TABLE unreplayed AS SELECT generate_series(1, 100000)").await.unwrap();
    let is_named = async || {
        let said = stderr(&as_pooler_admin(cluster, &[&args[..], &["--dry-run"]].concat()));
        said.contains("nothing is restarted") && said.contains(&format!("n{replica}"))
    };
    cluster.until("a refusal that names the replica", LONG, is_named).await;
    assert!(!as_pooler_admin(cluster, &args).status.success());
    assert_eq!(pending().await, 3);
    signal(replay.parse().unwrap(), "CONT");
    let is_possible = async || as_pooler_admin(cluster, &[&args[..], &["--dry-run"]].concat()).status.success();
    cluster.until("a replica that has caught up", LONG, is_possible).await;

    let mut command = cluster.ctl_command(&args);
    let command = command.env("PGUSER", "postgres").env("PGPASSWORD", PASSWORD);
    let mut first = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(first.stderr.take().unwrap()).lines().map_while(Result::ok);
    assert!(lines.by_ref().filter(|line| line.contains(" restarts: ")).nth(1).is_some());
    signal(first.id(), "INT");
    println!("after Ctrl-C: {}", lines.collect::<Vec<_>>().join("\n"));
    assert!(!first.wait().unwrap().success());
    cluster.until("the end of the last restart", LONG, is_possible).await;
    let second = as_pooler_admin(cluster, &args);
    assert!(second.status.success(), "{}{}", stdout(&second), stderr(&second));
    assert_eq!(pending().await, 0);
    let seen = pgbench.finish(cluster).await;
    println!("roll: {seen}\n{}", stderr(&second));
    assert!(seen.failed == 0 && seen.gap < Duration::from_secs(2));
}

/// A table is dropped, and other rows are written after that.
async fn recover(cluster: &Cluster, pooler: &PoolerChain) {
    let leader = cluster.settled_leader(LONG).await;
    let create = "CREATE TABLE orders AS SELECT i AS id, md5(i::text) AS note FROM generate_series(1, 1500000) i;
                  ALTER TABLE orders ADD PRIMARY KEY (id)";
    cluster.sql_within(LONG, leader, create).await.unwrap();
    let pgbench = Pgbench::start(cluster, leader, pooler.port).await;
    let (checksum, before) = (value(cluster, leader, CHECKSUM).await, moment_after_the_backups(cluster).await);
    let mistake = "DROP TABLE orders CASCADE; CREATE TABLE later AS SELECT generate_series(1, 1000)";
    cluster.sql(leader, mistake).await.unwrap();
    let args = ["recover", "e2e", "--table", "public.orders", "--to", &before];

    let began = Instant::now();
    cluster.run_ctl(&args);
    let took = began.elapsed();
    cluster.sql(leader, "ALTER TABLE recovered.orders SET SCHEMA public; DROP SCHEMA recovered").await.unwrap();
    assert_eq!(value(cluster, leader, CHECKSUM).await, checksum);
    cluster.assert_rows(value(cluster, leader, "SELECT count(*) FROM later").await, "1000");
    assert!(!cluster.path(&format!("data-n{leader}.restored")).exists());

    // Half of the backup would fit.
    let (filler, disk) = (cluster.path("filler"), rustix::fs::statvfs(cluster.path("")).unwrap());
    let length = (disk.f_bavail * disk.f_frsize - (4 << 30)).to_string();
    assert!(Command::new("fallocate").args(["-l", &length]).arg(&filler).status().unwrap().success());
    let began = Instant::now();
    let (refused, refused_after) = (cluster.ctl(&args), began.elapsed());
    std::fs::remove_file(filler).unwrap();
    let seen = pgbench.finish(cluster).await;
    println!("recover: {took:.1?}; {seen}\nrefused after {refused_after:.1?}: {}", stderr(&refused));
    assert!(seen.failed == 0 && !refused.status.success() && stderr(&refused).contains("are free"));
}
