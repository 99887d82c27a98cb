//! The first copy of a database beside pgcopydb, and the cost of `--last-wins`: `make bench-links`.

use std::process::Command;
use std::time::{Duration, Instant};

use super::clusters::start;
use super::{LONG, Move, OLD, configure, link, text};
use crate::support::harness::PASSWORD;

const TABLES: u64 = 4;

/// With its four indexes, a row takes about that many bytes.
const ROW_BYTES: u64 = 360;

fn fill(it: &Move, gigabytes: u64) {
    let rows = (gigabytes << 30) / ROW_BYTES / TABLES;
    let fill_table = |table| {
        it.old.sql(&format!(
            "SET ROLE app; SET maintenance_work_mem = '1GB'; CREATE TABLE t{table} AS \
               SELECT id, hashint8(id) % 100000 AS account, to_timestamp(1.7e9::float8 + id) AS at, md5(id::text)::uuid AS code, \
                 rpad(id::text, 200, 'lorem ipsum ') AS note FROM (SELECT generate_series(1, {rows}::int8)) it (id); \
             ALTER TABLE t{table} ADD PRIMARY KEY (id), ADD UNIQUE (code); \
             CREATE INDEX ON t{table} (account, at); CREATE INDEX ON t{table} (at)"
        ));
        it.old.sql(&format!("VACUUM (FREEZE, ANALYZE) t{table}"));
    };
    std::thread::scope(|scope| (0..TABLES).for_each(|table| drop(scope.spawn(move || fill_table(table)))));
    it.old.sql("CHECKPOINT");
}

/// Times a copy, and checks and drops it.
fn timed(it: &Move, copy: impl FnOnce(), end: impl FnOnce()) -> Duration {
    let server = it.new.with("dbname=postgres");
    server.sql("CHECKPOINT");
    let began = Instant::now();
    copy();
    let took = began.elapsed();
    let contents = "SELECT count(*), max(id), (SELECT count(*) FROM pg_index WHERE indisvalid AND indrelid::regclass::text ~ '^t.$') FROM t0";
    assert_eq!(it.new.sql(contents), it.old.sql(contents));
    end();
    server.sql("DROP DATABASE shop WITH (FORCE)");
    took
}

fn pgcopydb(it: &Move) {
    it.new.with("dbname=postgres").sql("CREATE DATABASE shop OWNER app");
    let uri = |port: String| format!("postgresql://postgres:{PASSWORD}@{OLD}:{port}/shop");
    let mut command = Command::new("pgcopydb");
    command.args(["clone", "--source", &uri(it.port.to_string()), "--target", &uri(it.new.sql("SHOW port")), "--dir"]);
    let directory = tempfile::tempdir().unwrap();
    let output = command.arg(directory.path().join("work")).output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: a benchmark"]
async fn beside_pgcopydb() {
    let number = |name: &str, usual: u64| std::env::var(name).map_or(usual, |text| text.parse().unwrap());
    let Some(it) = Move::between([15, 15], 1, "SUPERUSER", "").await else { return };
    // pgcopydb gives its sessions that much memory, whatever the server has.
    for (side, setting) in [
        (&it.new, "maintenance_work_mem = '1GB'"),
        (&it.new, "max_wal_size = '4GB'"),
        (&it.old, "max_wal_size = '4GB'"),
    ] {
        side.with("dbname=postgres").sql(&format!("ALTER SYSTEM SET {setting}"));
        side.with("dbname=postgres").sql("SELECT pg_reload_conf()");
    }
    fill(&it, number("PGHERD_BENCH_GB", 5));
    println!("{}", it.old.sql("SELECT pg_size_pretty(pg_database_size('shop'))"));
    let mut ratios = Vec::from_iter((0..number("PGHERD_ROUNDS", 3)).map(|_| {
        let ours = timed(
            &it,
            || drop(it.link("create shop SOURCE --yes", 0, &[])),
            || drop(it.link("drop shop --yes", 0, &[])),
        );
        let theirs = timed(&it, || pgcopydb(&it), || ());
        println!("link create: {ours:.1?}; pgcopydb clone: {theirs:.1?}");
        ours.as_secs_f64() / theirs.as_secs_f64()
    }));
    ratios.sort_by(f64::total_cmp);
    println!("median ratio: {:.2}", ratios[ratios.len() / 2]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: a benchmark"]
async fn cost_of_last_wins() {
    for option in ["", "--last-wins"] {
        let (Some(west), Some(demo)) = (configure("west", 2, 18), configure("demo", 2, 18)) else { return };
        let mut clusters = [west, demo];
        let (sides, [_, demo]) = (start(&mut clusters).await, &clusters);
        sides[0].sql(
            "SET ROLE app; CREATE TABLE items (id int PRIMARY KEY, round int, note text); \
             INSERT INTO items SELECT id, 0, md5(id::text) FROM generate_series(1, 10000) id",
        );
        link(demo, &format!("create shop --from-context west --both-ways --yes {option}"), 0, &[]);
        for round in 1..=3 {
            let began = Instant::now();
            sides[0].sql(&format!("UPDATE items SET round = {round}"));
            let committed = began.elapsed();
            let has_arrived = async || sides[1].sql("SELECT min(round) FROM items") == round.to_string();
            demo.until("the changed rows", LONG, has_arrived).await;
            println!("--both-ways {option}: committed after {committed:.2?}, applied after {:.2?}", began.elapsed());
        }
    }
}
