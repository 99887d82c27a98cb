//! Backups, recoveries and upgrades in databases whose owner has limited all sessions, and shadowed what pgherd names.

use std::time::Duration;

use serde_json::json;

use crate::e2e::backup::backups;
use crate::e2e::many_objects::value_in;
use crate::e2e::upgrade::install;
use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, stderr, stdout};
use crate::support::shadows::MEANINGS;

const LONG: Duration = Duration::from_secs(90);

const LIMITS: [&str; 9] = [
    "role = OWNER",
    "exit_on_error = on",
    "array_nulls = off",
    "extra_float_digits = -15",
    "statement_timeout = 1",
    "lock_timeout = 1",
    "idle_in_transaction_session_timeout = 1",
    "default_transaction_read_only = on",
    "default_transaction_isolation = serializable",
];

#[tokio::test(flavor = "multi_thread")]
async fn no_limit_of_a_database_applies_to_the_agents_work() {
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], json!({}));
    let Some(()) = install(&cluster, &[14, 15]) else { return };
    cluster.make_dir("repository");
    let backup = json!({"engine": "pgbackrest", "repository": cluster.path("repository")});
    for i in 0..2 {
        cluster.reconfigure(i, |config| config["backup"] = backup.clone());
    }
    cluster.start(0);
    cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;
    cluster
        .sql(0, "CREATE EXTENSION amcheck; CREATE TABLE t (i int PRIMARY KEY); INSERT INTO t SELECT 1")
        .await
        .unwrap();
    cluster.shadow(&cluster.dsn(0), &[LIMITS.as_slice(), &MEANINGS].concat());
    cluster.environment = vec![("PGUSER".into(), "postgres".into()), ("PGPASSWORD".into(), PASSWORD.into())];
    cluster.start(1);
    let mut failures = Vec::new();
    for command in [
        "backup create",
        "restore-point p",
        "backup drill",
        "recover e2e --table t --to-name p",
        "wait e2e --member n1 --for streaming --timeout 60",
        "restart e2e n0 --yes",
        "restore e2e --to-name p --confirm e2e",
        "wait e2e --member n1 --for streaming --timeout 60",
        "switchover e2e --candidate n1 --yes",
        "wait e2e --member n0 --for streaming --timeout 60",
        "upgrade e2e --to 15 --rehearse",
        "upgrade e2e --to 15 --confirm e2e",
    ] {
        let output = cluster.ctl(&Vec::from_iter(command.split(' ')));
        failures.extend((!output.status.success()).then(|| format!("{command}: {}", stderr(&output))));
    }
    let findings = stdout(&cluster.ctl(&["doctor"]));
    cluster.assert_no_shadow_ran();
    assert!(failures.is_empty(), "{failures:#?}\n{}", cluster.dump());
    assert!(findings.contains("default_transaction_read_only"), "{findings}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_transaction_timeout_ends_an_upgrade() {
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], json!({}));
    let Some(()) = install(&cluster, &[17, 18]) else { return };
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    for statement in ["CREATE DATABASE app", "ALTER DATABASE app SET transaction_timeout = 1"] {
        cluster.sql(0, statement).await.unwrap();
    }
    for limit in ["idle_session_timeout", "transaction_timeout"] {
        cluster.sql(0, &format!("ALTER DATABASE postgres SET {limit} = '1s'")).await.unwrap();
    }
    cluster.run_ctl(&["restart", "e2e", "n0", "--yes"]);
    cluster.run_ctl(&["upgrade", "--to", "18", "--rehearse"]);
    cluster.run_ctl(&["upgrade", "--to", "18", "--confirm", "e2e"]);
    assert_eq!(cluster.count_in_log(0, "idle-session timeout"), 0, "{}", cluster.dump());
}

#[tokio::test(flavor = "multi_thread")]
async fn no_setting_of_a_database_changes_what_is_recovered() {
    const TABLE: &str = r#"SET ROLE app; CREATE FUNCTION f(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1';
        CREATE TABLE t (i int PRIMARY KEY CHECK (i = NULL), a text[], same float GENERATED ALWAYS AS (i / 3.0) STORED,
                        other text GENERATED ALWAYS AS (int4send(i)::text) STORED); CREATE INDEX ON t (f(i));
        INSERT INTO t SELECT generate_series(1, 100000), '{NULL,"NULL",€}'; SELECT 1"#;
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], json!({}));
    cluster.make_dir("repository");
    let backup = json!({"engine": "pgbackrest", "repository": cluster.path("repository")});
    cluster.reconfigure(0, |config| config["backup"] = backup);
    cluster.start(0);
    cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;
    for statement in ["CREATE ROLE app", "CREATE DATABASE app OWNER app ENCODING utf8 TEMPLATE template0"] {
        cluster.sql(0, statement).await.unwrap();
    }
    value_in(&cluster, 0, "app", TABLE).await;
    for setting in [
        "array_nulls = off",
        "bytea_output = escape",
        "client_encoding = latin1",
        "transform_null_equals = on",
        "standard_conforming_strings = off",
        "quote_all_identifiers = on",
        "exit_on_error = on",
        "maintenance_work_mem = '1MB'",
        "temp_file_limit = 0",
    ] {
        cluster.sql(0, &format!("ALTER DATABASE app SET {setting}")).await.unwrap();
    }
    cluster.run_ctl(&["restore-point", "p"]);
    let recover = ["recover", "e2e", "--dbname", "app", "--table", "t", "--to-name", "p"];
    let said = <[String; 2]>::from(cluster.run_ctl_with_stderr(&recover)).concat();
    assert!(said.contains("generated column recovered.t.other") && !said.contains("t.same"), "{said}");
    let found =
        "SELECT concat(a, (SELECT count(*) FROM pg_index WHERE indrelid = t.tableoid)) FROM recovered.t LIMIT 1";
    cluster.assert_rows(value_in(&cluster, 0, "app", found).await, r#"{NULL,"NULL",€}2"#);

    cluster.sql(0, "ALTER DATABASE app CONNECTION LIMIT 0").await.unwrap();
    let refusal = stderr(&cluster.ctl(&[recover.as_slice(), &["--into", "again"]].concat()));
    assert!(refusal.contains("add --into-database app_recovered"), "{refusal}");
    cluster.run_ctl(&[recover.as_slice(), &["--into-database", "app_recovered"]].concat());
}
