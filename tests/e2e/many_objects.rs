//! A database with many kinds of objects and owners, and `pg_dump` as the judge of a copy.

use std::path::Path;
use std::process::Command;

use tokio_postgres::{NoTls, SimpleQueryMessage};

use crate::harness::{Cluster, stderr, stdout};

/// The beginnings of lines that differ between dumps of the same data. After recovery, sequences are up to 32 ahead.
const NOISE: [&str; 4] = ["--", "\\restrict", "\\unrestrict", "SELECT pg_catalog.setval("];

/// Creates the roles and the database `shop`.
pub async fn create_shop(cluster: &Cluster, leader: usize) {
    cluster.sql(leader, "CREATE ROLE app; CREATE ROLE hr; CREATE ROLE analyst; CREATE ROLE temp").await.unwrap();
    let create = "CREATE DATABASE shop OWNER app TEMPLATE template0 ENCODING 'UTF8' LOCALE 'C' \
                  LOCALE_PROVIDER icu ICU_LOCALE 'de'";
    cluster.sql(leader, create).await.unwrap();
    value_in(cluster, leader, "shop", include_str!("../fixtures/many_objects.sql")).await;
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
    let mut command = Command::new(programs.join("pg_dump"));
    command.args(["--no-unlogged-table-data", &format!("--dbname={} dbname='{database}'", cluster.dsn(member))]);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
    // From PostgreSQL 16 on, the columns of a view on one table are written without it.
    let without_table = |line: &str| line.replace("(orders.", "(").replace(" orders.", " ");
    let is_noise = |line: &&str| line.is_empty() || NOISE.iter().any(|it| line.starts_with(it));
    stdout(&output).lines().filter(|line| !is_noise(line)).map(without_table).collect()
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
