//! An upgrade with what operators have besides tables: files of their own, subscriptions, an archive, and indexes that
//! the new version reads differently.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use serde_json::json;

use crate::e2e::many_objects::{assert_sound, create_shop, differences, dump, has_icu, value_in};
use crate::e2e::upgrade::{install, is_selected, wait_for_version};
use crate::e2e::versions::programs;
use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, stderr, stdout};

const LONG: Duration = Duration::from_secs(90);

pub const UPGRADE: [&str; 5] = ["upgrade", "--to", "18", "--confirm", "e2e"];

/// Two indexes whose collations have changed. That of `slow` takes longer than the agent's usual statements may.
const COLLATED: &str = "
    CREATE FUNCTION slowly(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN $1; END $$;
    CREATE TABLE slow (t text COLLATE \"und-x-icu\"); INSERT INTO slow VALUES ('a');
    CREATE INDEX slow_index ON slow (slowly(t));
    CREATE OR REPLACE FUNCTION slowly(text) RETURNS text IMMUTABLE LANGUAGE plpgsql
      AS $$ BEGIN PERFORM pg_catalog.pg_sleep(2.5); RETURN $1; END $$;
    UPDATE pg_collation SET collversion = '1' WHERE collname IN ('und-x-icu', 'own')";

/// Two indexes with functions whose results have changed, and a kind of object that `recover` does not copy.
const INDEXES: &str = "
    CREATE PUBLICATION sold FOR TABLE orders;
    CREATE FUNCTION shifted(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN $1; END $$;
    CREATE TABLE changed AS SELECT 1 AS i;
    CREATE INDEX ON changed (shifted(i));
    CREATE OR REPLACE FUNCTION shifted(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN $1 + 1; END $$;
    CREATE FUNCTION compared(int, int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT btint4cmp($2, $1)';
    CREATE OPERATOR CLASS own_ops FOR TYPE int USING btree AS OPERATOR 3 =, FUNCTION 1 compared(int, int);
    CREATE TABLE reversed AS SELECT generate_series(1, 10) AS i; CREATE INDEX ON reversed (i own_ops);
    CREATE OR REPLACE FUNCTION compared(int, int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT btint4cmp($1, $2)'";

async fn started(members: usize, old: u32, new: u32) -> Option<(Cluster, usize)> {
    let settings = json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 5});
    let mut cluster = Cluster::new(Store::Etcd, &vec![AgentKind::Pgherd; members], settings);
    install(&cluster, &[old, new])?;
    (0..members).for_each(|i| cluster.start(i));
    cluster.wait_healthy(LONG).await;
    let leader = cluster.settled_leader(LONG).await;
    Some((cluster, leader))
}

/// The exit code and the words of `pgherdctl`.
pub fn run(cluster: &Cluster, args: &[&str]) -> (Option<i32>, String) {
    let output = cluster.ctl(args);
    (output.status.code(), stdout(&output) + &stderr(&output))
}

pub fn assert_says((code, said): &(Option<i32>, String), expected: i32, parts: &[&str]) {
    assert_eq!(*code, Some(expected), "{said}");
    for part in parts {
        assert!(said.contains(part), "{part}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_member_keeps_its_files_and_gives_the_same_answers() {
    upgrade_the_shop(15, 18).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: upgrades many pairs of versions, which is too long for a slice"]
async fn each_pair_of_versions_gives_the_same_answers() {
    for (from, to) in (13..18).flat_map(|from| (from + 1..=18).map(move |to| (from, to))) {
        if is_selected(from, to) {
            upgrade_the_shop(from, to).await;
        }
    }
}

async fn upgrade_the_shop(from: u32, to: u32) {
    let Some((cluster, leader)) = started(3, from, to).await else { return };
    let has_icu = [from, to].into_iter().all(|version| has_icu(&programs(version).unwrap()));
    create_shop(&cluster, leader, has_icu).await;
    if from < 14 {
        // `pg_upgrade` refuses it.
        value_in(&cluster, leader, "shop", "DROP CONVERSION own").await;
    }
    value_in(&cluster, leader, "shop", &format!("{INDEXES}; {}", if has_icu { COLLATED } else { "" })).await;
    for i in 0..3 {
        cluster.make_dir(&format!("data-n{i}/certs"));
        fs::write(cluster.path(&format!("data-n{i}/certs/own.key")), format!("key {i}")).unwrap();
        symlink("certs/own.key", cluster.path(&format!("data-n{i}/current.key"))).unwrap();
        cluster.sql(i, &format!("ALTER SYSTEM SET work_mem = '{}MB'", 11 + i)).await.unwrap();
    }
    let new_programs = programs(to).unwrap();
    let before = dump(&cluster, leader, &new_programs, "shop");
    let files = "SELECT string_agg(relfilenode::text, ' ') FROM pg_class \
                 WHERE relname IN ('slow_index', 'changed_shifted_idx', 'reversed_i_idx')";
    let (old_files, version) = (value_in(&cluster, leader, "shop", files).await, to.to_string());
    assert_says(&run(&cluster, &["upgrade", "--to", &version, "--rehearse"]), 0, &["are rebuilt: "]);
    let upgraded = run(&cluster, &["upgrade", "--to", &version, "--confirm", "e2e"]);
    assert_says(&upgraded, 0, &["are rebuilt: ", "extensions, indexes and statistics are complete"]);

    let new_files = value_in(&cluster, leader, "shop", files).await;
    assert!(old_files.split(' ').all(|file| !new_files.contains(file)), "{old_files}, {new_files}");
    for i in 0..3 {
        wait_for_replay(&cluster, leader, i).await;
        let link = cluster.path(&format!("data-n{i}/current.key"));
        assert_eq!((link.is_symlink(), fs::read_to_string(&link).unwrap()), (true, format!("key {i}")));
        for (query, expected) in [
            ("SHOW work_mem", format!("{}MB", 11 + i).as_str()),
            ("SELECT count(*) FROM changed WHERE shifted(i) = 2", "1"),
            ("SELECT count(*) FROM pg_index WHERE NOT indisvalid", "0"),
            (
                "SELECT collversion IS NOT DISTINCT FROM pg_collation_actual_version(oid) FROM pg_collation WHERE collname = 'own'",
                "t",
            ),
        ] {
            assert_eq!(
                value_in(&cluster, i, "shop", &format!("SET enable_seqscan = off; {query}")).await,
                expected,
                "n{i}: {query}"
            );
        }
        assert_eq!(differences(&before, &dump(&cluster, i, &new_programs, "shop")), [""; 0], "{from} to {to}, n{i}");
        assert_eq!(cluster.count_in_log(i, "all data are copied"), 0, "{}", cluster.dump());
    }
    // Its function would only take time.
    value_in(
        &cluster,
        leader,
        "shop",
        "CREATE OR REPLACE FUNCTION slowly(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT $1'",
    )
    .await;
    for i in (leader..leader + 3).map(|i| i % 3) {
        wait_for_replay(&cluster, leader, i).await;
        assert_sound(&cluster, i, &new_programs, "shop").await;
    }
}

async fn wait_for_replay(cluster: &Cluster, leader: usize, member: usize) {
    let end = value_in(cluster, leader, "postgres", "SELECT pg_current_wal_lsn()").await;
    let replayed = format!("SELECT NOT pg_is_in_recovery() OR pg_last_wal_replay_lsn() >= '{end}'");
    cluster.until("the replay", LONG, async || value_in(cluster, member, "postgres", &replayed).await == "t").await;
}

/// Only a login and a standby load these libraries. PostgreSQL 18 has no `adminpack`.
#[tokio::test(flavor = "multi_thread")]
async fn the_new_version_must_accept_a_login_and_follow_as_a_standby() {
    let Some((cluster, leader)) = started(2, 15, 18).await else { return };
    let (replica, unrehearsed) = (1 - leader, [UPGRADE.as_slice(), &["--without-rehearsal"]].concat());
    cluster.sql(leader, "CREATE ROLE \"R r\"").await.unwrap();
    for (member, object, words) in [
        (replica, "SYSTEM", format!("on n{replica}, PostgreSQL 18 accepts no login")),
        (leader, "SYSTEM", "PostgreSQL 18 accepts no login".to_owned()),
        (leader, "ROLE \"R r\"", "PostgreSQL 18 cannot load adminpack".to_owned()),
        (leader, "ROLE ALL IN DATABASE template1", "PostgreSQL 18 cannot load adminpack".to_owned()),
    ] {
        let set = format!("ALTER {object} SET session_preload_libraries = auto_explain, adminpack");
        cluster.sql(member, &set).await.unwrap();
        wait_for_replay(&cluster, leader, replica).await;
        let (refused, reset) = (run(&cluster, &unrehearsed), format!("ALTER {object} RESET session_preload_libraries"));
        assert_says(&refused, 1, &[&words, "adminpack", if object == "SYSTEM" { "" } else { &reset }]);
        cluster.sql(member, &reset).await.unwrap();
    }

    // The WAL receiver is a library, too.
    cluster.sql(leader, "ALTER SYSTEM SET dynamic_library_path = '/opt/postgresql/15'").await.unwrap();
    let words = ["PostgreSQL 18 does not follow as a standby", "libpqwalreceiver"];
    assert_says(&run(&cluster, &["upgrade", "--to", "18", "--rehearse"]), 1, &words);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_would_fail_or_be_lost_is_named_before_the_stop() {
    let Some((mut cluster, leader)) = started(2, 15, 18).await else { return };
    let (replica, rehearse) = (1 - leader, ["upgrade", "--to", "18", "--rehearse"]);
    let unrehearsed = [UPGRADE.as_slice(), &["--without-rehearsal"]].concat();
    let started_at = "SELECT pg_postmaster_start_time()";
    let start = cluster.sql(leader, started_at).await.unwrap();

    // The files are only read at the next start.
    let files =
        [(leader, "pg_hba.conf", "host all all all nonsense\n"), (replica, "postgresql.auto.conf", "ssl = on\n")];
    let files = files.map(|(i, name, line)| {
        let path = cluster.path(&format!("data-n{i}/{name}"));
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, format!("{text}{line}")).unwrap();
        (path, text)
    });
    let subscribe = "CREATE SUBSCRIPTION \"My feed\" CONNECTION 'dbname=none' PUBLICATION p WITH (connect = false, slot_name = NONE)";
    cluster.sql(leader, subscribe).await.unwrap();
    let (of_leader, of_replica) =
        ("invalid authentication method \"nonsense\"", format!("on n{replica}, PostgreSQL 18 does not start"));
    let drop = "DROP SUBSCRIPTION \"My feed\"";
    assert_says(&run(&cluster, &rehearse), 1, &[of_leader, &of_replica, "server.crt", drop]);
    assert_says(&run(&cluster, &unrehearsed), 1, &[&of_replica]);
    fs::write(&files[1].0, &files[1].1).unwrap();
    assert_says(&run(&cluster, &unrehearsed), 1, &[of_leader, drop, "the cluster has the old version"]);
    fs::write(&files[0].0, &files[0].1).unwrap();
    cluster.sql(leader, drop).await.unwrap();

    for (create, remove, words) in [
        (
            "CREATE VIEW mon AS SELECT checkpoints_timed FROM pg_stat_bgwriter",
            "DROP VIEW mon",
            "database postgres: VIEW \"public.mon\": column",
        ),
        (
            "CREATE ROLE r; ALTER ROLE r SET force_parallel_mode = off",
            "DROP ROLE r",
            "parameter \"force_parallel_mode\", in: ALTER ROLE",
        ),
    ] {
        cluster.sql(leader, create).await.unwrap();
        assert_says(&run(&cluster, &rehearse), 1, &[words]);
        cluster.sql(leader, remove).await.unwrap();
    }

    what_pg_upgrade_leaves_out_is_accepted_by_name(&cluster, leader, (&rehearse, &unrehearsed)).await;

    cluster.make_dir("archive");
    let command =
        format!("postgresql.recovery_conf.restore_command=cp {}/%f $PWD/%p", cluster.path("archive").display());
    cluster.run_ctl(&["edit-config", "e2e", "--force", "-s", &command]);
    let has_command =
        async || cluster.sql(replica, "SHOW restore_command").await.is_ok_and(|rows| rows[0][0].as_deref() != Some(""));
    cluster.until("the command", LONG, has_command).await;
    cluster.sql(leader, "CREATE TABLE t (i int); INSERT INTO t VALUES (1)").await.unwrap();
    let history = cluster.path("archive/00000002.history");
    fs::write(&history, "1\t0/1000\tno recovery target specified\n").unwrap();
    assert_says(&run(&cluster, &unrehearsed), 1, &["the WAL archive has 00000002.history"]);
    fs::remove_file(history).unwrap();
    assert_eq!(cluster.sql(leader, started_at).await.unwrap(), start, "the server was never stopped");

    failed_work_is_named_and_the_way_back_needs_no_server(
        &mut cluster,
        leader,
        &[&unrehearsed, &ACCEPTED[..]].concat(),
    )
    .await;
}

const ACCEPTED: [&str; 4] = ["--accept-loss", "public.\"v i\"", "--accept-loss", "feed"];

async fn what_pg_upgrade_leaves_out_is_accepted_by_name(
    cluster: &Cluster,
    leader: usize,
    (rehearse, upgrade): (&[&str], &[&str]),
) {
    let invalid = "CREATE TABLE v (i int); CREATE INDEX \"v i\" ON v (i); SELECT pg_replication_origin_create('feed');
                   UPDATE pg_index SET indisvalid = false WHERE indrelid = 'v'::regclass";
    cluster.sql(leader, invalid).await.unwrap();
    let lost = ["not take along index public.\"v i\"", "--accept-loss 'public.\"v i\"'", "replication origin feed"];
    assert_says(&run(cluster, rehearse), 1, &lost);
    assert_says(&run(cluster, upgrade), 1, &lost);
    assert_says(&run(cluster, &[rehearse, &ACCEPTED].concat()), 0, &[]);

    cluster.sql(leader, "REVOKE SELECT ON information_schema.tables FROM PUBLIC").await.unwrap();
    let revoked = ["permissions of information_schema.tables", "--accept-loss information_schema"];
    assert_says(&run(cluster, &[rehearse, &ACCEPTED].concat()), 1, &revoked);
    cluster.sql(leader, "GRANT SELECT ON information_schema.tables TO PUBLIC").await.unwrap();
}

async fn failed_work_is_named_and_the_way_back_needs_no_server(cluster: &mut Cluster, leader: usize, upgrade: &[&str]) {
    let duplicates = "
        CREATE FUNCTION folded(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN $1; END $$;
        CREATE TABLE names (t text COLLATE \"und-x-icu\"); INSERT INTO names VALUES ('a'), ('A');
        CREATE UNIQUE INDEX first ON names (folded(t)); CREATE INDEX second ON names (t);
        CREATE OR REPLACE FUNCTION folded(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN lower($1); END $$;
        UPDATE pg_collation SET collversion = '1' WHERE collname = 'und-x-icu'";
    cluster.sql(leader, duplicates).await.unwrap();
    let repeat = "REINDEX INDEX CONCURRENTLY public.first";
    assert_says(&run(cluster, upgrade), 9, &["index public.first may give wrong answers", repeat, "are rebuilt: 1"]);
    assert_eq!(value_in(cluster, leader, "postgres", "SELECT count(*) FROM pg_index WHERE NOT indisvalid").await, "0");
    let advice = format!("pgherdctl psql e2e -d postgres -- -c '{repeat}'");
    assert_says(&run(cluster, &["list", "e2e"]), 0, &["rebuilt: public.first in postgres.", &advice]);
    assert_says(&run(cluster, &["list", "e2e", "--check"]), 1, &[]);
    assert!(run(cluster, &["doctor", "e2e", "-f", "json"]).1.contains(&advice));
    cluster.sql(leader, "DELETE FROM names WHERE t = 'A'").await.unwrap();
    let mut query = cluster.ctl_command(&["psql", "e2e", "-d", "postgres", "--", "-c", repeat]);
    assert!(query.env("PGUSER", "postgres").env("PGPASSWORD", PASSWORD).output().unwrap().status.success());
    cluster.until("no warning", LONG, async || !run(cluster, &["list", "e2e"]).1.contains("wrong answers")).await;

    // The replica, which has the old data, cannot start any more.
    let replica = 1 - leader;
    cluster.terminate_agent(replica, LONG);
    fs::write(cluster.path(&format!("data-n{replica}/postgresql.auto.conf")), "ssl = on\n").unwrap();
    cluster.start(replica);
    cluster.until("its agent", LONG, async || cluster.status(replica).await.is_some()).await;
    let is_listed = async || run(cluster, &["list", "e2e"]).1.contains("start failed");
    cluster.until("the failed start", LONG, is_listed).await;
    assert_says(&run(cluster, &["upgrade", "--back", "--confirm", "e2e"]), 0, &[&format!("n{replica} will lead")]);
    cluster.assert_rows(value_in(cluster, replica, "postgres", "SELECT count(*) FROM names").await, "2");
}

/// No publisher sends the rows again that the new version has received.
#[tokio::test(flavor = "multi_thread")]
async fn the_way_back_stops_the_subscriptions() {
    let Some((cluster, leader)) = started(2, 17, 18).await else { return };
    let subscribe = "CREATE SUBSCRIPTION feed CONNECTION 'host=/nonexistent' PUBLICATION p WITH (connect = false)";
    cluster.sql(leader, subscribe).await.unwrap();
    cluster.sql(leader, "ALTER SUBSCRIPTION feed ENABLE").await.unwrap();
    assert_says(&run(&cluster, &[UPGRADE.as_slice(), &["--without-rehearsal"]].concat()), 0, &[]);
    assert_eq!(value_in(&cluster, leader, "postgres", "SELECT subenabled FROM pg_subscription").await, "t");
    let back = run(&cluster, &["upgrade", "--back", "--confirm", "e2e"]);
    assert_says(&back, 0, &["These subscriptions are stopped", "postgres: feed"]);
    wait_for_version(&cluster, 17).await;
    let workers = async |i| value_in(&cluster, i, "postgres", "SHOW max_logical_replication_workers").await;
    assert_eq!([workers(0).await, workers(1).await], ["0", "0"]);
    let advice = back.1.lines().find_map(|line| line.split_once("until: pgherdctl ")).unwrap().1;
    let (edit, restart) = advice.split_once(" && pgherdctl ").unwrap();
    for command in [edit, restart] {
        cluster.run_ctl(&command.split(' ').collect::<Vec<_>>());
    }
    cluster.wait_healthy(LONG).await;
    assert_eq!([workers(0).await, workers(1).await], ["4", "4"]);
}

/// The order stops the primary, which is then the only candidate.
#[tokio::test(flavor = "multi_thread")]
async fn a_failover_ends_a_way_back_whose_old_data_are_lost() {
    let Some((mut cluster, leader)) = started(2, 17, 18).await else { return };
    assert_says(&run(&cluster, &[UPGRADE.as_slice(), &["--without-rehearsal"]].concat()), 0, &[]);
    cluster.sql(leader, "CREATE TABLE since AS SELECT 7").await.unwrap();
    fs::remove_file(cluster.path("pg17/bin")).unwrap();
    cluster.wrap_program(&programs(17).unwrap(), "pg17/bin", "postgres", "#!/bin/sh\nexit 127");
    assert_says(&run(&cluster, &["upgrade", "--back", "--confirm", "e2e"]), 1, &["cannot run PostgreSQL 17"]);
    cluster.terminate_agent(1 - leader, LONG);
    cluster.patch_config(leader, &json!({"upgrade": {"back_to": format!("n{}", 1 - leader)}})).await;
    cluster.until("no leader", LONG, async || cluster.leader_lease().is_none()).await;
    assert_says(&run(&cluster, &["failover", "--candidate", &format!("n{leader}"), "--force"]), 0, &[]);
    cluster.assert_rows(value_in(&cluster, leader, "postgres", "TABLE since").await, "7");
    cluster.start(1 - leader);
    wait_for_version(&cluster, 18).await;
}
