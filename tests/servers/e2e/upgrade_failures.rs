//! Upgrades that do not come to their end: the new server does not start, or the work after it does not end.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::json;

use crate::e2e::many_objects::value_in;
use crate::e2e::upgrade::{install, wait_for_version};
use crate::e2e::upgrade_members::{UPGRADE, assert_says, run};
use crate::e2e::versions::programs;
use crate::support::harness::{AgentKind, Cluster, Store, stderr, stdout};

const LONG: Duration = Duration::from_secs(90);

/// While this file exists, PostgreSQL 18 does not start on a member's data directory, nor in the check that
/// finds the reason.
const NO_START: &str = "no-start";

/// While this file exists, the rebuild of the index `held_index` does not end.
const HOLD: &str = "hold";

/// Two members with PostgreSQL 17, and their leader.
async fn started() -> Option<(Cluster, usize)> {
    let settings = json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 5, "synchronous_mode": "quorum"});
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings);
    install(&cluster, &[17])?;
    let real = programs(18)?;
    cluster.make_dir("pg18");
    cluster.make_dir("pg18/bin");
    for program in fs::read_dir(&real).unwrap().flatten().filter(|program| program.file_name() != "postgres") {
        symlink(program.path(), cluster.path("pg18/bin").join(program.file_name())).unwrap();
    }
    let script = format!(
        "#!/bin/sh\ncase \"$* \" in *data-n?\\ *|*shared_memory_size*) [ -e {} ] && set -- \"$@\" --ssl=on --ssl_cert_file=lost.crt;; esac\n\
         exec {} \"$@\"\n",
        cluster.path(NO_START).display(),
        real.join("postgres").display()
    );
    fs::write(cluster.path("pg18/bin/postgres"), script).unwrap();
    fs::set_permissions(cluster.path("pg18/bin/postgres"), fs::Permissions::from_mode(0o755)).unwrap();
    (0..2).for_each(|i| cluster.start(i));
    cluster.wait_healthy(LONG).await;
    let leader = cluster.settled_leader(LONG).await;
    Some((cluster, leader))
}

fn unrehearsed<'a>(more: &[&'a str]) -> Vec<&'a str> {
    [UPGRADE.as_slice(), &["--without-rehearsal"], more].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_way_back_works_if_the_new_server_never_starts() {
    let Some((cluster, leader)) = started().await else { return };
    cluster.sql(leader, "CREATE TABLE t AS SELECT generate_series(1, 1000) AS id").await.unwrap();
    let key = |i: usize| cluster.path(&format!("data-n{i}/own.key"));
    (0..2).for_each(|i| fs::write(key(i), format!("key {i}")).unwrap());
    fs::write(cluster.path(NO_START), "").unwrap();
    let failed = run(&cluster, &unrehearsed(&["--keep-old-data", "none"]));
    assert_says(&failed, 9, &["the cluster accepts no writes", "lost.crt", "pgherdctl upgrade e2e --back"]);

    let is_explained = async || run(&cluster, &["explain", "e2e"]).1.contains("pgherdctl upgrade e2e --back");
    cluster.until("the way back in `explain`", LONG, is_explained).await;
    let back = run(&cluster, &["upgrade", "e2e", "--back", "--confirm", "e2e"]);
    assert_eq!(back.0, Some(0), "{}\n{}", back.1, cluster.dump());
    assert_says(&back, 0, &[&format!("n{} will lead with the old one", 1 - leader)]);
    for i in 0..2 {
        let rows = "SELECT count(*) || ' ' || current_setting('server_version_num')::int / 10000 FROM t";
        cluster.assert_rows(value_in(&cluster, i, "postgres", rows).await, "1000 17");
        assert_eq!(fs::read_to_string(key(i)).unwrap(), format!("key {i}"), "{}", cluster.dump());
    }
    assert_says(&run(&cluster, &["upgrade", "--back", "--confirm", "e2e"]), 1, &["has the version from before"]);

    // An object disappears between the inventories.
    fs::remove_file(cluster.path(NO_START)).unwrap();
    let vanishing = "CREATE EXTENSION unaccent; CREATE TABLE victim ();
        CREATE FUNCTION f() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN DROP TABLE IF EXISTS public.victim; END $$;
        CREATE EVENT TRIGGER e ON ddl_command_end WHEN TAG IN ('DROP EXTENSION') EXECUTE FUNCTION f();
        ALTER EVENT TRIGGER e ENABLE ALWAYS";
    cluster.sql(1 - leader, vanishing).await.unwrap();
    let upgraded = run(&cluster, &unrehearsed(&["--drop-extension", "unaccent"]));
    assert_says(&upgraded, 9, &["postgres: table public.victim is gone"]);
    assert!(!upgraded.1.contains("unaccent is gone"), "{}", upgraded.1);
    wait_for_version(&cluster, 18).await;
}

/// Begins an upgrade, and waits until `list` names the index whose rebuild does not end.
async fn begin_held_upgrade(cluster: &Cluster, leader: usize) -> Child {
    let index = format!(
        "CREATE FUNCTION held(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           WHILE (pg_catalog.pg_stat_file('{}', true)).size IS NOT NULL LOOP PERFORM pg_catalog.pg_sleep(0.1); END LOOP;
           RETURN $1; END $$;
         CREATE TABLE texts (t text COLLATE \"und-x-icu\"); INSERT INTO texts VALUES ('a');
         CREATE INDEX held_index ON texts (held(t)); CREATE INDEX later_index ON texts (t);
         UPDATE pg_collation SET collversion = '1' WHERE collname = 'und-x-icu'",
        cluster.path(HOLD).display()
    );
    cluster.sql(leader, &index).await.unwrap();
    fs::write(cluster.path(HOLD), "").unwrap();
    let mut command = cluster.ctl_command(&unrehearsed(&[]));
    let command = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let is_named = async || run(cluster, &["list", "e2e"]).1.contains("rebuilt: public.held_index in postgres");
    cluster.until("the name of the index", LONG, is_named).await;
    wait_for_version(cluster, 18).await;
    command
}

/// Makes `next` the leader, which ends the command that follows the upgrade.
async fn switch_during(cluster: &Cluster, next: usize, command: Child) {
    let may_switch = async || run(cluster, &["switchover", "e2e", "--yes", "--dry-run"]).0 == Some(0);
    cluster.until("a synchronous standby", LONG, may_switch).await;
    cluster.switch_to(next, LONG).await;
    let ended = command.wait_with_output().unwrap();
    assert_eq!(ended.status.code(), Some(9), "{}{}", stdout(&ended), stderr(&ended));
}

async fn invalid_indexes(cluster: &Cluster, member: usize) -> String {
    value_in(cluster, member, "postgres", "SELECT count(*) FROM pg_index WHERE NOT indisvalid").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_rebuilds_the_indexes() {
    let Some((cluster, leader)) = started().await else { return };
    let command = begin_held_upgrade(&cluster, leader).await;
    let (next, files) =
        (1 - leader, "SELECT string_agg(relfilenode::text, ' ') FROM pg_class WHERE relname ~ '^(held|later)_index$'");
    let before = value_in(&cluster, leader, "postgres", files).await;
    switch_during(&cluster, next, command).await;
    assert!(run(&cluster, &["doctor", "e2e", "-f", "json"]).1.contains("public.held_index in postgres"));

    fs::remove_file(cluster.path(HOLD)).unwrap();
    let is_over = async || !cluster.run_ctl(&["show-config", "e2e"]).contains("later:");
    cluster.until("the end of the work", LONG, is_over).await;
    let after = value_in(&cluster, next, "postgres", files).await;
    assert!(before.split(' ').all(|file| !after.contains(file)), "{before}, {after}");
    assert_eq!(invalid_indexes(&cluster, next).await, "0");
    assert!(!run(&cluster, &["list", "e2e"]).1.contains("wrong answers"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rebuild_of_the_next_leader_can_be_cancelled() {
    let Some((cluster, leader)) = started().await else { return };
    let (command, next) = (begin_held_upgrade(&cluster, leader).await, 1 - leader);
    switch_during(&cluster, next, command).await;
    let rebuilds =
        async || value_in(&cluster, next, "postgres", "SELECT count(*) FROM pg_stat_progress_create_index").await;
    cluster.until("the rebuild", LONG, async || rebuilds().await == "1").await;
    cluster.run_ctl(&["upgrade", "--cancel"]);
    let is_left = async || run(&cluster, &["list", "e2e"]).1.contains("REINDEX INDEX CONCURRENTLY public.held_index");
    cluster.until("the advice", LONG, is_left).await;
    assert_eq!([rebuilds().await, invalid_indexes(&cluster, next).await], ["0", "0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_rebuild_is_left_to_the_operator() {
    let Some((cluster, leader)) = started().await else { return };
    let command = begin_held_upgrade(&cluster, leader).await;
    cluster.run_ctl(&["upgrade", "--cancel"]);
    let ended = command.wait_with_output().unwrap();
    let statements = ["held_index", "later_index"].map(|name| format!("REINDEX INDEX CONCURRENTLY public.{name}"));
    assert_says(&(ended.status.code(), stdout(&ended) + &stderr(&ended)), 9, &[&statements[0], &statements[1]]);
    assert_eq!(invalid_indexes(&cluster, leader).await, "0");

    fs::remove_file(cluster.path(HOLD)).unwrap();
    for statement in &statements {
        cluster.until(statement, LONG, async || run(&cluster, &["list", "e2e"]).1.contains(statement)).await;
        cluster.sql(leader, statement).await.unwrap();
    }
    cluster.until("no warning", LONG, async || !run(&cluster, &["list", "e2e"]).1.contains("wrong answers")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_option_of_a_column_is_named_before_the_stop() {
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], json!({}));
    let Some(()) = install(&cluster, &[17, 18]) else { return };
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    let option =
        "CREATE TABLE t (id int); UPDATE pg_attribute SET attoptions = '{newer=1}' WHERE attrelid = 't'::regclass";
    cluster.sql(0, option).await.unwrap();
    for command in
        [vec!["upgrade", "--to", "18", "--rehearse"], [UPGRADE.as_slice(), &["--without-rehearsal"]].concat()]
    {
        assert_says(&run(&cluster, &command), 1, &["newer", "install a minor release of 18"]);
    }
    assert_eq!(cluster.count_in_log(0, "postmaster pid="), 1);
}
