//! Links under pgbench, with their times.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tokio::time::Instant;

use super::{Database, LONG, Move, shell, text};
use crate::support::harness::{PASSWORD, free_port, pg_bin, signal};
use crate::support::services::Service;

/// Each unit of the scale has 100,000 rows.
fn fill(it: &Move, scale: u32) {
    let mut pgbench = Command::new(pg_bin().join("pgbench"));
    let output =
        pgbench.args(["-i", "-I", "dtGvp", "-s", &scale.to_string(), &it.old.with("user=app").0]).output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    it.old.sql("ALTER TABLE pgbench_history ADD id serial PRIMARY KEY");
}

/// 100 transactions a second.
fn start_load(it: &Move, to: &Database) -> Service {
    let args = ["-n", "-c", "4", "-R", "100", "-T", "7200", &to.with("user=app").0];
    Service::start(&it.cluster, &pg_bin().join("pgbench"), &args)
}

/// Returns the database behind PgBouncer. The script `point PORT` gives it another server.
async fn start_pooler(it: &Move, port: u16) -> (Service, Database) {
    let pooled = it.old.with(&format!("port={port}"));
    let server = "echo \"shop = host=127.0.0.1 port=$1\" > server.ini";
    it.cluster
        .write_script("point", &format!("#!/bin/sh\n{server}\nBIN/psql -Xq '{} dbname=pgbouncer' -c RELOAD", pooled.0));
    it.cluster.write("server.ini", &format!("shop = host=127.0.0.1 port={}\n", it.port));
    it.cluster.write("users.txt", &format!("\"postgres\" \"{PASSWORD}\"\n\"app\" \"{PASSWORD}\"\n"));
    let settings = format!(
        "[databases]\n%include server.ini\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
         auth_type = scram-sha-256\nauth_file = users.txt\nadmin_users = postgres\npool_mode = transaction\n"
    );
    it.cluster.write("pgbouncer.ini", &settings);
    let pooler = Service::start(&it.cluster, Path::new("/usr/sbin/pgbouncer"), &["pgbouncer.ini"]);
    it.cluster.until("PgBouncer", LONG, async || pooled.with("user=app").attempt("SELECT").is_ok()).await;
    (pooler, pooled)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_transaction_fails_in_a_move_through_pgbouncer() {
    let sequences = String::from_iter((0..1000).map(|i| format!("CREATE SEQUENCE s{i};")));
    for major in [13, 15] {
        let (Some(mut it), port) = (Move::start(major, 2, "SUPERUSER", &sequences).await, free_port()) else { return };
        it.cluster.environment.push(("PGPASSWORD".to_owned(), PASSWORD.to_owned()));
        fill(&it, 1);
        let (_pooler, pooled) = start_pooler(&it, port).await;
        let mut load = start_load(&it, &pooled);
        it.link("create shop SOURCE --yes", 0, &[]);
        let compared = shell(&it.cluster, "pgherdctl link compare shop").output().unwrap();
        assert!(matches!(compared.status.code(), Some(0 | 6)), "{}", text(&compared));
        let (leader, count) = (it.new.sql("SHOW port"), "SELECT count(*) FROM pgbench_history");
        for to in [format!("{leader}'"), format!("{}' --back", it.port)].iter().cycle().take(4) {
            let words = format!("cutover shop --yes --pooler postgres@127.0.0.1:{port} --then './point {to}");
            println!("PostgreSQL {major}: {}", it.link(&words, 0, &["1001 sequences"]).lines().next().unwrap());
            let before = it.old.sql(count);
            it.cluster.until("further transactions", LONG, async || it.old.sql(count) != before).await;
        }
        signal(load.0.id(), "ALRM");
        it.cluster.assert_safe(load.0.wait().unwrap().success(), &it.cluster.log_of("pgbench"));
        let processed = format!("actually processed: {}\n", it.old.sql(count));
        it.cluster.assert_safe(it.cluster.log_of("pgbench").contains(&processed), &processed);
        for table in ["history", "accounts", "tellers", "branches"] {
            it.wait_equal(&format!("pgbench_{table}")).await;
        }
    }
}

/// Runs a command, and prints its time and its most memory. Returns its output, and that memory in kB.
async fn measured(it: &Move, what: &str, words: &str) -> (String, u64) {
    let line = format!("exec pgherdctl link {words} > measured.log 2>&1");
    let (began, mut command, mut peak) = (Instant::now(), Service(shell(&it.cluster, &line).spawn().unwrap()), 0);
    while command.0.try_wait().unwrap().is_none() {
        let status = std::fs::read_to_string(format!("/proc/{}/status", command.0.id())).unwrap();
        let found = status.split_once("VmHWM:").and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
        peak = found.unwrap_or(peak);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    println!("{what}: {:.1?}, {} MB", began.elapsed(), peak / 1024);
    (it.cluster.log_of("measured"), peak)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_changed_row_among_millions_is_found_in_bounded_memory() {
    let mut peaks = Vec::new();
    for millions in [1, 10] {
        let Some(it) = Move::start(15, 1, "SUPERUSER", "").await else { return };
        fill(&it, 10 * millions);
        // pgbench never overwrites this row.
        it.old.sql("INSERT INTO pgbench_accounts VALUES (0, 1, 0)");
        let _load = start_load(&it, &it.old);
        let (printed, copy) =
            measured(&it, &format!("{millions} million, copy"), &format!("create shop --yes {}", it.source())).await;
        assert!(printed.contains("demo follows"), "{printed}");
        it.new.sql("UPDATE pgbench_accounts SET abalance = 1 WHERE aid = 0");
        let (printed, one) = measured(&it, &format!("{millions} million, one differs"), "compare shop").await;
        assert!(printed.contains(": 1 different row") && printed.matches("  (").count() == 1, "{printed}");
        assert!(printed.contains("(aid)=(0) differs"), "{printed}");
        it.new.sql("TRUNCATE pgbench_accounts");
        let (printed, all) = measured(&it, &format!("{millions} million, all differ"), "compare shop").await;
        assert!(printed.contains("further rows were not examined"), "{printed}");
        peaks.push([copy, one, all]);
    }
    assert!(peaks[0].iter().zip(peaks[1]).all(|(small, large)| large < small * 3 / 2), "{peaks:?}");
}
