//! The checks find what would fail later, and a link that has gone back in time says so.

use super::{LONG, Move, OLD, ORDERS, advised};
use crate::views::wait_named;
use pgherd::ctl::conditions::logical::SUBSCRIPTION_FAILS;

/// The function `outside` works only with the usual search path.
const FUNCTIONS: &str = "CREATE FUNCTION inside(int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN true; END'; \
    CREATE FUNCTION outside(int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN inside($1); END'";

/// The tables that use that function in each way, by name.
const USERS: [(&str, &str); 5] = [
    ("checked", "(i int PRIMARY KEY CHECK (outside(i)))"),
    ("indexed", "(i int PRIMARY KEY, EXCLUDE (int4(outside(i)) WITH =))"),
    ("partial", "(i int PRIMARY KEY, EXCLUDE (i WITH =) WHERE (outside(i)))"),
    ("generated", "(i int PRIMARY KEY, g bool GENERATED ALWAYS AS (outside(i)) STORED)"),
    ("typed", "(i fine PRIMARY KEY)"),
];

fn try_creation(it: &Move) {
    let tables = USERS.map(|(name, columns)| format!("CREATE TABLE {name} {columns}; INSERT INTO {name} VALUES (1);"));
    it.old.sql(&format!(
        "SET ROLE app; {FUNCTIONS}; CREATE DOMAIN fine AS int CHECK (outside(VALUE)); {}",
        tables.concat()
    ));
    it.old
        .sql("SET ROLE app; CREATE TABLE unique_only (a text, b int NOT NULL UNIQUE); ALTER TABLE unique_only REPLICA IDENTITY NOTHING");
    it.old.sql("SET ROLE app; CREATE TABLE documents (j json); CREATE TABLE sums (a int, b int GENERATED ALWAYS AS (a) STORED)");
    let refused = it.link("create shop SOURCE --dry-run", 1, &["documents has no key", "sums has no key"]);
    assert!(!refused.contains("IDENTITY FULL"), "{refused}");
    it.old.sql("DROP TABLE documents, sums");
    it.old.sql("SET ROLE app; CREATE TABLE empty (i int PRIMARY KEY CHECK (outside(i))); REVOKE ALL ON FUNCTION outside FROM PUBLIC, app");
    it.link(
        "create shop SOURCE --dry-run",
        1,
        &["its owner app may not run that", "GRANT EXECUTE ON FUNCTION public.outside"],
    );
    it.old.sql("GRANT ALL ON FUNCTION outside TO app");
    it.link("create shop SOURCE --dry-run", 1, &["of table public.empty could not be tried"]);
    it.old.sql("SET ROLE app; CREATE TYPE mood AS ENUM ('a')");
    it.old.sql("SET ROLE app; CREATE TABLE moods (m mood PRIMARY KEY); CREATE TABLE log (id int REFERENCES orders)");
    let server = it.new.with("dbname=postgres");
    server.sql("SELECT pg_replication_origin_create('other' || i) FROM generate_series(1, 8) i");
    it.link("create shop SOURCE --yes", 1, &["max_active_replication_origins is 10, with 8 in use"]);
    server.sql("SELECT pg_replication_origin_drop(roname) FROM pg_replication_origin");
    let said = USERS.map(|(name, _)| format!("the copy of table public.{name} would fail"));
    let refused = it.link("create shop SOURCE --yes --exclude log", 1, &said.each_ref().map(String::as_str));
    assert!(refused.contains("function inside(") && refused.contains("USING INDEX unique_only_b_key"), "{refused}");
    advised(&refused).iter().for_each(|statement| drop(it.old.sql(statement)));
    it.link("create shop SOURCE --yes --exclude log", 0, &["a TRUNCATE of public.orders, which stops the link"]);
}

async fn try_cutover(it: &Move) {
    it.link("compare shop", 0, &[]);
    it.link("cutover shop --dry-run", 0, &[]);
    let view = "SET ROLE app; CREATE MATERIALIZED VIEW late AS SELECT 1 / (current_setting('port')::int - PORT) AS it";
    let view = view.replace("PORT", &it.new.sql("SHOW port"));
    it.old.sql(&view);
    it.new.sql(&format!("{view} WITH NO DATA"));
    it.link("cutover shop --dry-run", 1, &["materialized view public.late cannot be refreshed", "division by zero"]);
    it.link("cutover shop --dry-run --accept schema", 0, &["cannot be refreshed"]);
    [&it.old, &it.new].into_iter().for_each(|side| drop(side.sql("DROP MATERIALIZED VIEW late")));
    let rules = it.new.sql("SHOW hba_file");
    let usual = std::fs::read_to_string(&rules).unwrap();
    std::fs::write(&rules, format!("host all pgherd_shop all reject\n{usual}")).unwrap();
    it.new.sql("SELECT pg_reload_conf(), pg_sleep(0.2)");
    it.link("cutover shop --dry-run", 1, &["cannot log in to demo", "pg_hba.conf rejects", "--no-way-back"]);
    std::fs::write(&rules, usual).unwrap();
    it.old.sql("ALTER TYPE mood ADD VALUE 'b'");
    it.old.sql("INSERT INTO moods VALUES ('b')");
    it.link("compare shop", 1, &["invalid input value for enum"]);
    it.new.sql("ALTER TYPE mood ADD VALUE 'b'");
    it.wait_equal("moods").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_checks_find_what_would_fail_later() {
    let Some(mut it) = Move::start(17, 1, "SUPERUSER", ORDERS).await else { return };
    try_creation(&it);
    try_cutover(&it).await;
    it.server = None;
    it.link("drop shop --force", 9, &["continue after its highest value"]);
    assert_eq!(it.new.sql("INSERT INTO orders DEFAULT VALUES RETURNING id"), "101");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_stays_in_doubt_until_a_comparison_holds() {
    let Some(it) = Move::start(17, 1, "SUPERUSER", ORDERS).await else { return };
    it.link("create shop SOURCE --yes", 0, &[]);
    // What a restore leaves: older rows, and a disabled subscription.
    it.new.sql("ALTER SUBSCRIPTION pgherd_shop DISABLE; DELETE FROM orders WHERE id > 7");
    it.link("refresh shop --yes", 0, &["may have different rows", "pgherdctl link compare demo shop"]);
    it.link("compare shop", 1, &["93 different"]);
    it.link("list", 1, &["streaming", "may have different rows"]);
    wait_named(&it.cluster, SUBSCRIPTION_FAILS, "database shop");
    it.link(&format!("repair shop --keep {OLD} --yes"), 0, &[]);
    it.link("list", 0, &[]);
    it.cluster.until("a calm check", LONG, async || it.cluster.ctl(&["check"]).status.success()).await;
    // What the way back of an upgrade leaves in the configuration.
    let id = it.new.sql("SELECT system_identifier FROM pg_control_system()");
    let record = format!(r#"upgrade={{"from_id": "{id}", "to_id": "1", "version": 19, "back_to": "n0"}}"#);
    it.cluster.run_ctl(&["edit-config", "--force", "-s", &record]);
    it.link("list", 1, &["demo has gone back in time"]);
    it.link("compare shop", 0, &[]);
    it.link("list", 0, &[]);
    // What a restore to a moment within a cut-over leaves.
    it.link("cutover shop --yes", 0, &[]);
    it.new.sql("INSERT INTO orders DEFAULT VALUES");
    it.wait_equal("orders").await;
    it.new.sql(r#"UPDATE pgherd_link.state SET turn = turn || '{"phase": "closing", "writer": "source"}'"#);
    for command in ["list", "cutover shop --back --yes"] {
        it.link(command, 1, &["that a restore has undone", "pgherdctl link drop demo shop --force"]);
    }
    it.old.sql(super::opening(&it.link("drop shop --force", 0, &["on both sides"])));
    assert_eq!(it.old.with("user=app").sql("INSERT INTO orders DEFAULT VALUES RETURNING id"), "102");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs PostgreSQL 19"]
async fn a_database_moves_into_postgresql_19() {
    let Some(it) = Move::between([15, 19], 1, "SUPERUSER", ORDERS).await else { return };
    it.old.sql("CREATE TABLE old AS SELECT 0 AS i; ALTER TABLE old ADD PRIMARY KEY (i), ADD CHECK (i > 0 OR version() ~ ' 15')");
    it.link("create shop SOURCE --yes", 9, &["fails to copy public.old", "violates check constraint"]);
    it.old.sql("UPDATE old SET i = 1");
    for command in
        ["create shop --yes", "compare shop", "cutover shop --yes", "cutover shop --yes --back", "drop shop --yes"]
    {
        it.link(command, 0, &[]);
    }
    assert_eq!(it.old.digest("orders"), it.new.digest("orders"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_on_transactions_stops_neither_direction() {
    let Some(it) = Move::start(17, 1, "SUPERUSER", ORDERS).await else { return };
    it.old.sql("ALTER DATABASE shop SET transaction_timeout = '100ms'");
    let [old, new] = [&it.old, &it.new].map(|side| side.with("options=-ctransaction_timeout=0"));
    it.link("create shop SOURCE --yes", 0, &["SET transaction_timeout = 0"]);
    for (writer, option) in [(&old, ""), (&new, "--back")] {
        writer.sql("INSERT INTO orders (code) SELECT random() FROM generate_series(1, 60000)");
        it.link("compare shop", 0, &[]);
        it.link(&format!("cutover shop --yes {option}"), 0, &[]);
    }
    assert_eq!(it.old.with("user=app").sql("SHOW transaction_timeout"), "100ms");
}
