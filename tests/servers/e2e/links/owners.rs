//! A link replicates a table whose owner lacks privileges on it, and grants no privilege to do so.

use super::{Database, Move, OLD, advised};
use crate::support::harness::PASSWORD;

/// A change of the rights on the table `s.t` of `app`, and how the link then names the owner's limit.
const LIMITS: [(&str, Option<&str>); 9] = [
    ("REVOKE INSERT ON s.t FROM app", Some("has given up INSERT")),
    ("REVOKE SELECT ON s.t FROM app", Some("has given up SELECT")),
    ("REVOKE USAGE ON SCHEMA s FROM app", Some("may not use its schema")),
    ("REVOKE UPDATE, DELETE, TRUNCATE ON s.t FROM app", None),
    ("REVOKE DELETE ON s.t FROM app; GRANT DELETE ON s.t TO pg_monitor", Some("has given up DELETE")),
    ("REVOKE UPDATE ON s.t FROM app; GRANT UPDATE (i) ON s.t TO PUBLIC", Some("has given up UPDATE")),
    (
        "CREATE TABLE s.all (i int PRIMARY KEY); ALTER TABLE s.t INHERIT s.all; REVOKE DELETE ON s.t FROM app",
        Some("has given up DELETE"),
    ),
    (
        "CREATE TABLE s.all (i int PRIMARY KEY) PARTITION BY LIST (i); ALTER TABLE s.all ATTACH PARTITION s.t DEFAULT; \
         REVOKE UPDATE ON s.t FROM app",
        Some("has given up UPDATE"),
    ),
    (
        "REVOKE DELETE ON s.t FROM app; RESET ROLE; CREATE ROLE writer IN ROLE pg_write_all_data",
        Some("has given up DELETE"),
    ),
];

/// The tables `s.t` and `closed.t`, on which a superuser's statement is needed for each change.
const UNFIT: &str = "SET ROLE app; CREATE SCHEMA s; CREATE SCHEMA closed; CREATE TABLE s.t (i int PRIMARY KEY); \
    CREATE TABLE closed.t (i int PRIMARY KEY); INSERT INTO s.t VALUES (1), (2); INSERT INTO closed.t TABLE s.t; \
    REVOKE ALL ON s.t FROM app; REVOKE USAGE ON SCHEMA closed FROM app";

/// With the owner's code in a table, the refusal shows whether a superuser would apply the changes, and why.
fn name_each_limit(it: &Move) {
    let table = "SET ROLE app; CREATE SCHEMA s; CREATE FUNCTION s.f(int) RETURNS bool IMMUTABLE RETURN true; \
                 CREATE TABLE s.t (i int PRIMARY KEY); CREATE TABLE s.u (i int PRIMARY KEY CHECK (s.f(i)))";
    for (change, limit) in LIMITS {
        it.old.sql(&format!("{table}; {change}"));
        let said = Vec::from_iter(limit.map(|limit| format!("because s.t has an owner who {limit}")));
        it.link(
            "create shop SOURCE --dry-run",
            limit.map_or(0, |_| 1),
            &Vec::from_iter(said.iter().map(String::as_str)),
        );
        it.old.sql("DROP SCHEMA s CASCADE; DROP ROLE IF EXISTS writer");
    }
}

async fn change_rows(it: &Move, side: &Database) {
    for table in ["s.t", "closed.t"] {
        side.sql(&format!("TRUNCATE {table}; INSERT INTO {table} VALUES (3), (4); DELETE FROM {table} WHERE i = 3"));
        side.sql(&format!("UPDATE {table} SET i = pg_backend_pid()"));
        it.wait_equal(table).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_moves_although_its_owner_lacks_rights() {
    let Some(it) = Move::start(17, 1, "SUPERUSER", "SELECT").await else { return };
    name_each_limit(&it);
    it.old.sql(UNFIT);
    it.link("create shop SOURCE --yes", 0, &["a superuser applies all changes on demo"]);
    it.new.sql(
        "SET ROLE app; CREATE FUNCTION s.f(int) RETURNS bool IMMUTABLE RETURN true; ALTER TABLE s.t ADD CHECK (s.f(i))",
    );
    it.link("list", 1, &["table s.t can run the code of another role"]);
    it.new.sql("DROP FUNCTION s.f CASCADE");
    it.new.sql("DELETE FROM s.t WHERE i = 1; UPDATE closed.t SET i = 9 WHERE i = 1");
    it.link("compare shop", 1, &[]);
    it.link("list", 1, &["a comparison has found a difference"]);
    it.link(&format!("repair shop --keep {OLD} --yes"), 0, &["Repaired 3 rows."]);
    change_rows(&it, &it.old).await;
    it.link("compare shop", 0, &[]);
    it.link("cutover shop --yes", 0, &[]);
    change_rows(&it, &it.new).await;
    it.link("drop shop --yes", 0, &[]);
    for table in ["s.t", "closed.t"] {
        assert!(it.new.with("user=app").attempt(&format!("TABLE {table}")).unwrap_err().contains("permission denied"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_way_back_without_a_superuser_gets_the_rights_that_owners_lack() {
    let Some(it) = Move::start(16, 1, "", UNFIT).await else { return };
    for command in ["create shop SOURCE --yes", "cutover shop --dry-run --accept rows,logins,schema"] {
        advised(&it.link(command, 1, &[])).iter().for_each(|statement| drop(it.old.sql(statement)));
        it.link(command, 0, &[]);
    }
    it.new.sql(&format!("ALTER ROLE app PASSWORD '{PASSWORD}'"));
    it.link("compare shop", 0, &[]);
    it.link("cutover shop --yes --accept schema", 0, &[]);
    change_rows(&it, &it.new).await;
}
