//! A database with many kinds of objects and owners, and `pg_dump` and `pg_amcheck` as the judges of a copy.

use std::path::Path;
use std::process::Command;

use tokio_postgres::{NoTls, SimpleQueryMessage};

use crate::support::harness::{Cluster, stderr, stdout};

/// The beginnings of lines that differ between dumps of the same data. After recovery, sequences are up to 32 ahead.
const NOISE: [&str; 4] = ["--", "\\restrict", "\\unrestrict", "SELECT pg_catalog.setval("];

/// For each kind of index, a table `t` and a condition that uses the index.
const INDEXED: [&str; 7] = [
    "customers t WHERE name > 'Ärger 5' AND id > 0",
    "orders t WHERE checked(customer) + checked(0) = 7",
    "rooms t WHERE during && '[2,3)'",
    "notices t WHERE body LIKE '%rger 7%'",
    "notices t WHERE to_tsvector('simple', body) @@ to_tsquery('simple', 'Ärger')",
    "notices t WHERE body = 'Ärger 7'",
    "notices t WHERE id < 5",
];

/// Creates the roles and the database `shop`.
pub async fn create_shop(cluster: &Cluster, leader: usize, has_icu: bool) {
    cluster.sql(leader, "CREATE ROLE app; CREATE ROLE hr; CREATE ROLE analyst; CREATE ROLE temp").await.unwrap();
    let version: u32 = value_in(cluster, leader, "postgres", "SHOW server_version_num").await.parse().unwrap();
    let provider = if has_icu && version >= 150_000 { "LOCALE_PROVIDER icu ICU_LOCALE 'de'" } else { "" };
    let create = format!("CREATE DATABASE shop OWNER app TEMPLATE template0 ENCODING 'UTF8' LOCALE 'C' {provider}");
    cluster.sql(leader, &create).await.unwrap();
    let (objects, icu) = (include_str!("../../fixtures/many_objects.sql"), "PROVIDER = icu, LOCALE = 'de'");
    value_in(cluster, leader, "shop", &objects.replace(icu, if has_icu { icu } else { "LOCALE = 'C'" })).await;
}

/// Whether these programs were built with ICU. The others contain their refusal.
pub fn has_icu(programs: &Path) -> bool {
    let mut search = Command::new("grep");
    !search
        .args(["-qF", "ICU is not supported in this build"])
        .arg(programs.join("postgres"))
        .status()
        .unwrap()
        .success()
}

/// The first value that the statements return in this database, or the server's error.
pub async fn try_in(cluster: &Cluster, member: usize, database: &str, query: &str) -> Result<String, String> {
    let connected = tokio_postgres::connect(&format!("{} dbname='{database}'", cluster.dsn(member)), NoTls).await;
    let (client, connection) = connected.map_err(|error| format!("{error:?}"))?;
    tokio::spawn(connection);
    let answers = client.simple_query(query).await.map_err(|error| format!("{error:?}"))?;
    let first = answers.iter().find_map(|it| if let SimpleQueryMessage::Row(row) = it { row.get(0) } else { None });
    Ok(first.unwrap_or_default().to_owned())
}

/// Like [`try_in`], for statements that must succeed.
pub async fn value_in(cluster: &Cluster, member: usize, database: &str, query: &str) -> String {
    try_in(cluster, member, database, query).await.unwrap_or_else(|error| panic!("{query}: {error}"))
}

/// The lines of a dump, with owners, permissions and rows.
pub fn dump(cluster: &Cluster, member: usize, programs: &Path, database: &str) -> Vec<String> {
    dump_of(programs, &format!("{} dbname='{database}'", cluster.dsn(member)))
}

/// The same for a connection string.
pub fn dump_of(programs: &Path, dsn: &str) -> Vec<String> {
    let mut command = Command::new(programs.join("pg_dump"));
    command.args(["--no-unlogged-table-data", "--dbname", dsn]);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
    // From PostgreSQL 16 on, the columns of a view on one table are written without it.
    let without_table = |line: &str| line.replace("(orders.", "(").replace(" orders.", " ");
    // From 14 on, parameters of procedures are written with their mode, and a range has a multirange.
    let text = stdout(&output).replace("(IN ", "(").replace(",\n    multirange_type_name = public.span_multirange", "");
    let is_noise = |line: &&str| line.is_empty() || NOISE.iter().any(|it| line.starts_with(it));
    text.lines().filter(|line| !is_noise(line)).map(without_table).collect()
}

/// Asserts that `pg_amcheck` finds no fault in the tables and B-trees, and that the indexes give the answers of the
/// tables. A primary gets the extension `amcheck`; its standbys must have replayed that.
pub async fn assert_sound(cluster: &Cluster, member: usize, programs: &Path, database: &str) {
    let mut command = Command::new(programs.join("pg_amcheck"));
    let install =
        (value_in(cluster, member, database, "SELECT pg_is_in_recovery()").await == "f").then_some("--install-missing");
    command.args(install).args(["--heapallindexed", "--no-dependent-toast", "--exclude-schema=pg_catalog"]);
    let output = command.arg(format!("{} dbname='{database}'", cluster.dsn(member))).output().unwrap();
    assert!(output.status.success(), "n{member}: {}{}", stdout(&output), stderr(&output));
    for condition in INDEXED {
        let query = format!("SELECT string_agg(t::text, ' ' ORDER BY t::text) FROM {condition}");
        let answer = async |settings| value_in(cluster, member, database, &format!("{settings}; {query}")).await;
        let scanned = answer("SET enable_indexscan = off; SET enable_bitmapscan = off").await;
        assert!(!scanned.is_empty() && scanned == answer("SET enable_seqscan = off").await, "n{member}: {query}");
    }
}

/// The lines that only the first dump has, after `-`, and those that only the second one has, after `+`.
pub fn differences(before: &[String], after: &[String]) -> Vec<String> {
    let mut added = after.to_vec();
    let mut found = Vec::new();
    for line in before {
        match added.iter().position(|it| it == line) {
            Some(i) => drop(added.remove(i)),
            None => found.push(format!("-{line}")),
        }
    }
    found.into_iter().chain(added.iter().map(|line| format!("+{line}"))).collect()
}
