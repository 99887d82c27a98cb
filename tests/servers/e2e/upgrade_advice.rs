//! The statements and commands that `upgrade` prints for its obstacles and for what remains are pasted.

use std::fs;
use std::time::Duration;

use serde_json::json;

use crate::e2e::backup::backups;
use crate::e2e::consumers::Consumer;
use crate::e2e::many_objects::value_in;
use crate::e2e::upgrade::install;
use crate::e2e::upgrade_backups::{NO_BACKUP, section};
use crate::e2e::upgrade_members::{UPGRADE, assert_says, run};
use crate::support::harness::{AgentKind, Cluster, Store};

const LONG: Duration = Duration::from_secs(90);

/// What PostgreSQL 13 has and 18 refuses, and the beginning of the statement that solves it.
const OBSTACLES: [(&str, &str); 6] = [
    (
        "CREATE TABLE t (i int); BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'it''s open'",
        "COMMIT PREPARED 'it''s open'",
    ),
    ("CREATE TABLE \"My audit\" AS SELECT 'now'::regproc AS f", "ALTER TABLE public.\"My audit\" ALTER f TYPE"),
    (
        "CREATE TABLE parent (i int NOT NULL); CREATE TABLE child () INHERITS (parent); ALTER TABLE child ALTER i DROP NOT NULL",
        "ALTER TABLE public.child ALTER i SET NOT NULL",
    ),
    ("CREATE FUNCTION \"Un link\"(text) RETURNS bool AS '$libdir/adminpack', 'pg_file_unlink' LANGUAGE c", "DROP "),
    (
        "CREATE AGGREGATE \"all; of\"(anyelement) (SFUNC = array_append, STYPE = anyarray)",
        "DROP aggregate public.\"all",
    ),
    (
        "CREATE SUBSCRIPTION \"My feed\" CONNECTION 'dbname=none' PUBLICATION p WITH (connect = false, slot_name = NONE)",
        "DROP SUBSCRIPTION",
    ),
];

/// `ANALYZE` fails while the table `broken` has a row.
const NO_STATISTICS: &str = "
    CREATE TABLE broken (); CREATE TABLE numbers AS SELECT 1 AS i;
    CREATE FUNCTION fragile(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
      RETURN $1 / (1 - (SELECT count(*) FROM public.broken)); END $$;
    CREATE INDEX fragile_index ON numbers (fragile(i)); INSERT INTO broken DEFAULT VALUES";

/// The statement in a line of advice, without the words around it and without its alternative.
fn statement(advice: &str) -> &str {
    let advice = advice.split_once(", or ").map_or(advice, |(_, statement)| statement);
    [" or ROLLBACK", ", and create"].iter().find_map(|end| advice.split_once(end)).map_or(advice, |(it, _)| it)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_printed_statements_solve_what_they_are_printed_for() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 5,
                          "postgresql": {"parameters": {"max_prepared_transactions": 5}}});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], settings);
    let Some(()) = install(&cluster, &[13, 18]) else { return };
    cluster.make_dir("repository");
    let backup = section(&cluster);
    cluster.reconfigure(0, |config| config["backup"] = backup.clone());
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    cluster.until("the first backup", LONG, async || !backups(&cluster, 0).await.is_empty()).await;
    let value = async |query: &str| value_in(&cluster, 0, "postgres", query).await;
    value("ALTER SYSTEM SET password_encryption = on").await;
    let unrehearsed = [UPGRADE.as_slice(), &["--without-rehearsal"]].concat();
    assert_says(&run(&cluster, &unrehearsed), 1, &["invalid value for parameter \"password_encryption\""]);
    value("ALTER SYSTEM RESET password_encryption").await;
    let rehearse = ["upgrade", "--to", "18", "--rehearse"];
    // The copy cannot do without this column.
    value("CREATE TABLE keyed (f regproc) PARTITION BY LIST (f); CREATE TABLE keyed_1 PARTITION OF keyed DEFAULT")
        .await;
    assert_says(&run(&cluster, &rehearse), 1, &["column public.keyed_1.f has the type regproc"]);
    value("DROP TABLE keyed").await;
    for (create, _) in OBSTACLES {
        value(create).await;
    }
    let (_, said) = run(&cluster, &rehearse);
    let statements: Vec<&str> = said.lines().filter_map(|line| line.strip_prefix("    -> ")).map(statement).collect();
    assert_eq!(statements.len(), OBSTACLES.len(), "{said}");
    for (_, beginning) in OBSTACLES {
        assert!(statements.iter().any(|it| it.starts_with(beginning)), "{beginning}: {said}");
    }
    for statement in statements {
        value(statement).await;
    }
    assert_says(&run(&cluster, &rehearse), 0, &[]);

    value(NO_STATISTICS).await;
    fs::write(cluster.path(NO_BACKUP), "").unwrap();
    let create = "pgherdctl backup create e2e --type full";
    assert_says(&run(&cluster, &UPGRADE), 9, &["division by zero", "then ANALYZE in each database", create]);
    assert_eq!(value("SELECT concat(i, f) FROM t, \"My audit\"").await, "1now");
    let statistics = "SELECT count(*) FROM pg_stats WHERE tablename = 'fragile_index'";
    assert_eq!([value(statistics).await, backups(&cluster, 0).await.len().to_string()], ["0", "0"]);
    assert_says(&run(&cluster, &["upgrade", "--finish", "--dry-run"]), 0, &["no backup of the new version"]);
    value("DELETE FROM broken; ANALYZE").await;
    fs::remove_file(cluster.path(NO_BACKUP)).unwrap();
    cluster.run_ctl(&create.split(' ').skip(1).collect::<Vec<_>>());
    assert_eq!(value(statistics).await, "1");
    assert!(!backups(&cluster, 0).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_that_stands_still_costs_no_rows_and_its_slot_can_be_dropped() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 5, "ignore_slots": [{"name": "feed"}],
                          "postgresql": {"parameters": {"wal_level": "logical"}}});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], settings);
    let Some(()) = install(&cluster, &[17, 18]) else { return };
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    let value = async |query: &str| value_in(&cluster, 0, "postgres", query).await;
    value("SELECT pg_create_logical_replication_slot('feed', 'test_decoding')").await;
    let consumer = Consumer::connect(&cluster, 0, "feed").await;
    consumer.suspend();
    value("CREATE UNLOGGED TABLE cache AS SELECT 1; CREATE TABLE t AS SELECT 1").await;
    let unrehearsed = [UPGRADE.as_slice(), &["--without-rehearsal"]].concat();
    assert_says(&run(&cluster, &unrehearsed), 1, &["the cluster has the old version", "\"feed\" has not consumed"]);
    cluster.wait_healthy(LONG).await;
    cluster.assert_rows(value("SELECT count(*) FROM cache").await, "1");

    let _connected = Consumer::connect(&cluster, 0, "feed").await;
    assert_says(&run(&cluster, &[&unrehearsed, ["--drop-slot", "feed"].as_slice()].concat()), 0, &[]);
    cluster.assert_rows(value("SELECT concat((TABLE cache), count(*)) FROM pg_replication_slots").await, "10");
}
