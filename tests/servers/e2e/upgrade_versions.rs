//! Upgrades between different versions, under pgbench through PgBouncer, and back. `make test-upgrade` runs them, and
//! prints the rows of the table in the guide.

#![allow(clippy::print_stdout, reason = "the result of the measurement")]

use std::time::{Duration, Instant};

use serde_json::json;

use crate::e2e::backup::backups;
use crate::e2e::consumers::Consumer;
use crate::e2e::pgbench::Pgbench;
use crate::e2e::pooler_chain::{PoolerChain, as_pooler_admin};
use crate::e2e::upgrade::{install, is_selected, wait_for_version};
use crate::support::harness::{AgentKind, Cluster, Store, stderr, stdout};

const LONG: Duration = Duration::from_secs(600);

/// One upgrade.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    from: u32,
    to: u32,
    has_checksums: bool,
    /// The collation of an indexed column.
    collation: &'static str,
    tables: u32,
    /// Debian's pgBackRest knows versions up to 15.
    has_backups: bool,
    /// The size of further tables.
    gigabytes: u32,
}

const ICU: &str = "provider = icu, locale = 'de'";
const LIBC: &str = "provider = libc, locale = 'C.utf8'";

const USUAL: Case =
    Case { from: 15, to: 18, has_checksums: true, collation: LIBC, tables: 100, has_backups: false, gigabytes: 0 };

/// The cluster of `make test-large`.
pub const LARGE: Case = Case { from: 14, to: 15, tables: 2_000, has_backups: true, gigabytes: 8, ..USUAL };

const CASES: [Case; 6] = [
    Case { from: 13, has_checksums: false, ..USUAL },
    Case { from: 14, to: 15, has_backups: true, ..USUAL },
    Case { from: 14, to: 17, has_checksums: false, ..USUAL },
    Case { collation: ICU, tables: 2_000, ..USUAL },
    Case { from: 16, has_checksums: false, ..USUAL },
    Case { from: 17, collation: ICU, ..USUAL },
];

/// The first version whose logical slots are taken along.
const KEEPS_SLOTS: u32 = 17;

/// Checks every index of the tables against their rows.
const AMCHECK: &str = "SELECT count(bt_index_check(indexrelid, true)) FROM pg_index WHERE indrelid = 'words'::regclass";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs a PostgreSQL that is not released"]
async fn an_upgrade_to_postgresql_19_is_taken_back() {
    let case = Case { from: 18, to: 19, ..USUAL };
    let Some(cluster) = create(case).await else { return };
    // As the rehearsal would advise.
    cluster.run_ctl(&["edit-config", "e2e", "-p", "max_locks_per_transaction=128", "--yes"]);
    let pooler = PoolerChain::start(&cluster).await.unwrap();
    upgrade(&cluster, &pooler, case).await;
    go_back(&cluster, case).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: upgrades many pairs of versions, which is too long for a slice"]
async fn each_version_is_upgraded_and_taken_back() {
    for case in CASES.into_iter().filter(|it| is_selected(it.from, it.to)) {
        let Some(cluster) = create(case).await else { return };
        let pooler = PoolerChain::start(&cluster).await.unwrap();
        let before = if case.has_backups { Some(moment_after_the_backups(&cluster).await) } else { None };
        upgrade(&cluster, &pooler, case).await;
        if let Some(before) = before {
            clone_the_old_version(&cluster, case, &before).await;
            restore_behind_a_pooler(&cluster, &pooler).await;
        }
        go_back(&cluster, case).await;
        if case.has_backups {
            cluster.run_ctl(&["backup", "create", "e2e"]);
            cluster.run_ctl(&["backup", "drill", "e2e"]);
        }
    }
}

/// Three members with data. The replicas begin when the first backup is made.
pub async fn create(case: Case) -> Option<Cluster> {
    let settings = json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 5, "ignore_slots": [{"name": "feed"}],
                          "postgresql": {"parameters": {"wal_level": "logical"}}});
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 3], settings);
    install(&cluster, &[case.from, case.to])?;
    cluster.reconfigure(0, |config| {
        config["bootstrap"]["initdb"].as_array_mut().unwrap().retain(|it| case.has_checksums || it != "data-checksums");
    });
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    fill(&cluster, case).await;
    // Only now, so that the WAL of the data is not archived.
    if case.has_backups {
        cluster.terminate_agent(0, LONG);
        cluster.make_dir("repository");
        let backup = json!({"engine": "pgbackrest", "repository": cluster.path("repository"), "process_max": 2});
        (0..3).for_each(|i| cluster.reconfigure(i, |config| config["backup"] = backup.clone()));
        cluster.start(0);
        cluster.wait_leader(LONG, |_| true).await;
        cluster.until("the first backup", LONG, async || !backups(&cluster, 0).await.is_empty()).await;
    }
    (1..3).for_each(|i| cluster.start(i));
    cluster.wait_healthy(LONG).await;
    Some(cluster)
}

async fn fill(cluster: &Cluster, Case { collation, tables, gigabytes, .. }: Case) {
    // 16 of these rows fit into a page of 8 kB.
    let rows = "SELECT i, repeat(md5(i::text), 14) FROM generate_series(1, 16 * 128 * 1024) i";
    for i in 0..gigabytes {
        cluster.sql_within(LONG, 0, &format!("CREATE TABLE part{i} AS {rows}")).await.unwrap();
    }
    for statement in [
        "CREATE EXTENSION pg_trgm; CREATE EXTENSION hstore; CREATE EXTENSION amcheck".to_owned(),
        format!(
            "CREATE COLLATION own ({collation}); CREATE TABLE words (word text COLLATE own PRIMARY KEY, more hstore)"
        ),
        "INSERT INTO words SELECT md5(i::text), hstore('i', i::text) FROM generate_series(1, 10000) i".to_owned(),
        format!(
            "DO $$ BEGIN FOR i IN 1..{tables} LOOP EXECUTE format('CREATE TABLE t%s (id int PRIMARY KEY)', i); COMMIT; END LOOP; END $$"
        ),
        "SELECT pg_create_logical_replication_slot('feed', 'test_decoding')".to_owned(),
    ] {
        cluster.sql_within(LONG, 0, &statement).await.unwrap();
    }
}

/// The first value that the query returns on this member.
pub async fn value(cluster: &Cluster, i: usize, query: &str) -> String {
    cluster.sql(i, query).await.unwrap_or_else(|error| panic!("{query}: {error}\n{}", cluster.dump()))[0][0]
        .clone()
        .unwrap()
}

/// The present time, as a target for a restore. pgBackRest compares whole seconds with the end of a backup.
pub async fn moment_after_the_backups(cluster: &Cluster) -> String {
    let leader = cluster.settled_leader(LONG).await;
    let last = backups(cluster, leader).await.last().unwrap()["ended"].as_i64().unwrap();
    cluster.until("a later second", LONG, async || jiff::Timestamp::now().as_second() > last + 1).await;
    value(cluster, leader, "SELECT to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US+00')").await
}

/// Rehearses and upgrades, and prints what the clients have seen.
pub async fn upgrade(cluster: &Cluster, pooler: &PoolerChain, case: Case) {
    let leader = cluster.settled_leader(LONG).await;
    let _consumer =
        if case.from >= KEEPS_SLOTS { Some(Consumer::connect(cluster, leader, "feed").await) } else { None };
    let pgbench = Pgbench::start(cluster, leader, pooler.port).await;
    let (to, address) = (case.to.to_string(), pooler.address());
    let mut args = vec!["upgrade", "--to", &to];
    args.extend(["--drop-slot", "feed"].into_iter().filter(|_| case.from < KEEPS_SLOTS));
    cluster.run_ctl(&[&args[..], &["--rehearse"]].concat());
    let rehearsal: serde_json::Value = serde_json::from_str(&cluster.get(leader, "/upgrade").await.unwrap().1).unwrap();
    let forecast = Duration::from_millis(rehearsal["outcome"]["rehearsed"]["pause_ms"].as_u64().unwrap());
    let output = as_pooler_admin(cluster, &[&args[..], &["--confirm", "e2e", "--pooler", &address]].concat());
    assert!(output.status.success(), "{}{}{}", stdout(&output), stderr(&output), cluster.dump());
    wait_for_version(cluster, case.to).await;
    let seen = pgbench.finish(cluster).await;
    // The first replica by name uses its own files.
    let replica = usize::from(leader == 0);
    assert_eq!(cluster.count_in_log(replica, "all data are copied"), 0, "{}", cluster.dump());
    let streams = format!(
        "SELECT extract(epoch FROM backend_start - pg_postmaster_start_time()) FROM pg_stat_replication \
         WHERE application_name = 'n{replica}'"
    );
    let streams: f64 = value(cluster, leader, &streams).await.parse().unwrap();
    assert_eq!(value(cluster, replica, AMCHECK).await, "1");
    let slots = value(cluster, leader, "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'feed'").await;
    assert_eq!(slots == "1", case.from >= KEEPS_SLOTS);
    println!("{case:?}: forecast {forecast:.1?}; {seen}; a replica streams after {streams:.1} s\n{}", stderr(&output));
    assert!(streams <= 15.0 && seen.failed == 0 && seen.gap <= forecast.mul_f64(1.25) + Duration::from_secs(3));
}

/// A new cluster begins with a backup from before the upgrade.
async fn clone_the_old_version(cluster: &Cluster, case: Case, before: &str) {
    let settings = cluster.run_ctl(&["clone", "e2e", "earlier", "--to", before]);
    let settings = pgherd::config::yaml::read(&settings).unwrap();
    let mut clone = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], json!({}));
    install(&clone, &[case.from]).unwrap();
    clone.reconfigure(0, |config| {
        config["scope"] = settings["scope"].clone();
        config["bootstrap"]["method"] = settings["bootstrap"]["method"].clone();
        config["bootstrap"]["backup"] = settings["bootstrap"]["backup"].clone();
        config["backup"] = json!({"engine": "pgbackrest", "repository": cluster.path("repository")});
    });
    clone.start(0);
    clone.until("the clone", LONG, async || clone.get(0, "/primary").await.is_some_and(|(code, _)| code == 200)).await;
    clone.assert_rows(value(&clone, 0, "SELECT count(*) FROM words").await, "10000");
}

/// Takes the upgrade back, after rows were deleted with the new version.
pub async fn go_back(cluster: &Cluster, case: Case) {
    cluster.sql(cluster.settled_leader(LONG).await, "DELETE FROM words").await.unwrap();
    let began = Instant::now();
    cluster.run_ctl(&["upgrade", "--back", "--confirm", "e2e"]);
    wait_for_version(cluster, case.from).await;
    let (back, leader) = (began.elapsed(), cluster.settled_leader(LONG).await);
    cluster.assert_rows(value(cluster, leader, "SELECT count(*) FROM words").await, "10000");
    println!("all members are back after {back:.1?}");
}

/// The new version has a backup, to which the cluster is restored while the clients wait.
async fn restore_behind_a_pooler(cluster: &Cluster, pooler: &PoolerChain) {
    cluster.run_ctl(&["backup", "create", "e2e"]);
    let pgbench = Pgbench::start(cluster, cluster.settled_leader(LONG).await, pooler.port).await;
    cluster.run_ctl(&["restore-point", "after"]);
    let args = ["restore", "e2e", "--to-name", "after", "--confirm", "e2e", "--pooler", &pooler.address()];
    let output = as_pooler_admin(cluster, &args);
    assert!(output.status.success() && stderr(&output).contains("PgBouncer is resumed"), "{}", stderr(&output));
    cluster.wait_healthy(LONG).await;
    let seen = pgbench.finish(cluster).await;
    println!("restore: {seen}");
    assert_eq!(seen.failed, 0);
}
