//! Upgrades to another major version of PostgreSQL.

use std::os::unix::fs::symlink;
use std::process::Stdio;
use std::time::{Duration, Instant};

use pgherd::ctl::conditions::leader::LEADER_UPGRADING;
use serde_json::json;

use crate::e2e::pgbench::Pgbench;
use crate::e2e::pooler_chain::PoolerChain;
use crate::e2e::versions::programs;
use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, stderr, stdout};
use crate::support::wait::Wait;
use crate::support::writer::{Writer, assert_nothing_lost, lost};
use crate::views::wait_named;

const LONG: Duration = Duration::from_secs(60);

/// Installs versions of PostgreSQL beside each other, and makes the members use the first one.
pub fn install(cluster: &Cluster, versions: &[u32]) -> Option<()> {
    for version in versions {
        cluster.make_dir(&format!("pg{version}"));
        symlink(programs(*version)?, cluster.path(&format!("pg{version}/bin"))).unwrap();
    }
    for i in 0..cluster.members.len() {
        let directory = cluster.path(&format!("pg{}/bin", versions[0]));
        cluster.reconfigure(i, |config| config["postgresql"]["bin_dir"] = json!(directory));
    }
    Some(())
}

/// A file that names the data directory whose `pg_upgrade` must not end, see [`install_with_hold`].
const HOLD: &str = "hold";

/// Like [`install`]. When `pg_upgrade` has linked the files of the directory in [`HOLD`], it waits for [`release`].
fn install_with_hold(cluster: &Cluster, old: u32, new: u32) -> Option<()> {
    install(cluster, &[old])?;
    let source = programs(new)?;
    let script = format!(
        r#"#!/bin/sh
{}/pg_upgrade "$@" || exit
while [ -s DIR/{HOLD} ] && [ -e "$(cat DIR/{HOLD})/global/pg_control.old" ]; do sleep 0.05; done
"#,
        source.display()
    );
    cluster.wrap_program(&source, &format!("pg{new}/bin"), "pg_upgrade", &script);
    Some(())
}

fn hold(cluster: &Cluster, leader: usize) {
    cluster.write(HOLD, cluster.path(&format!("data-n{leader}")).to_str().unwrap());
}

fn release(cluster: &Cluster) {
    cluster.write(HOLD, "");
}

/// Whether a series of upgrades has this pair of versions. `PGHERD_UPGRADE=13-18,14-15` leaves only these.
pub fn is_selected(from: u32, to: u32) -> bool {
    std::env::var("PGHERD_UPGRADE").map_or(true, |pairs| pairs.contains(&format!("{from}-{to}")))
}

/// What is beside the data directory.
fn directories(cluster: &Cluster) -> Vec<String> {
    let names = std::fs::read_dir(cluster.path("")).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<String> =
        names.map(|name| name.into_string().unwrap()).filter(|it| it.contains("data")).collect();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rehearsal_names_all_obstacles_of_an_upgrade() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 5, "ignore_slots": [{"name": "cdc"}], "postgresql": {"parameters": {
        "max_prepared_transactions": 5, "wal_level": "logical", "vacuum_defer_cleanup_age": 10,
        "shared_preload_libraries": "pg_stat_statements"}}});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], settings);
    if install(&cluster, &[15, 18]).is_none() {
        return;
    }
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    for statement in [
        "SELECT pg_create_logical_replication_slot('cdc', 'pgoutput')",
        "CREATE EXTENSION adminpack; CREATE EXTENSION pg_stat_statements; CREATE TABLE t AS SELECT 1 AS id",
        "CREATE TABLE \"My audit\" (acl aclitem, f regproc)",
        "BEGIN; INSERT INTO t VALUES (2); PREPARE TRANSACTION 'forgotten'",
    ] {
        cluster.sql(0, statement).await.unwrap();
    }
    let is_created = async || !cluster.path("data-n0.unfinished").exists();
    cluster.until("the end of the bootstrap", LONG, is_created).await;
    let before = directories(&cluster);
    let output = cluster.ctl(&["upgrade", "e2e", "--to", "18", "--rehearse"]);
    let (out, err) = (stdout(&output), stderr(&output));
    for wanted in [
        "transaction forgotten is prepared\n    -> COMMIT PREPARED 'forgotten' or ROLLBACK PREPARED 'forgotten'",
        "postgres: column public.\"My audit\".acl has the type aclitem, whose values cannot be taken along\n    -> ALTER \
         TABLE public.\"My audit\" ALTER acl TYPE text",
        "postgres: column public.\"My audit\".f has the type regproc",
        "postgres: extension adminpack is not installed for PostgreSQL 18\n    -> install it for this version on every \
         member, or --drop-extension adminpack",
        "replication slot cdc cannot be taken along from PostgreSQL 15\n    -> --drop-slot cdc",
        "parameter vacuum_defer_cleanup_age is left out",
        "postgres: extension pg_stat_statements is updated: 1.10 -> 1.12",
        "The upgrade will interrupt writes for about ",
    ] {
        assert!(out.contains(wanted), "{wanted}\n{out}\n{err}\n{}", cluster.dump());
    }
    assert_eq!(output.status.code(), Some(1), "{out}{err}");
    assert_eq!(directories(&cluster), before, "the copy was removed");

    cluster.sql(0, "ROLLBACK PREPARED 'forgotten'").await.unwrap();
    cluster.sql(0, "DROP TABLE \"My audit\"").await.unwrap();
    // An extension is not dropped together with the objects that need it.
    cluster.sql(0, "CREATE VIEW calls AS SELECT calls FROM pg_stat_statements").await.unwrap();
    let needed = cluster.ctl(&["upgrade", "--to", "18", "--rehearse", "--drop-extension", "pg_stat_statements"]);
    assert!(stderr(&needed).contains("other objects depend on it; view "), "{}{}", stdout(&needed), stderr(&needed));
    cluster.sql(0, "DROP VIEW calls").await.unwrap();
    let solved = ["upgrade", "--to", "18", "--rehearse", "--drop-extension", "adminpack", "--drop-slot", "cdc"];
    let out = cluster.run_ctl(&solved);
    assert!(!out.contains("To be solved"), "{out}");
    // Only the copy has changed.
    let kept =
        "SELECT (SELECT count(*) FROM pg_extension WHERE extname = 'adminpack') + count(*) FROM pg_replication_slots";
    assert_eq!(cluster.sql(0, kept).await.unwrap()[0][0].as_deref(), Some("2"));

    let refused = cluster.ctl(&["upgrade", "--to", "19", "--rehearse"]);
    assert!(stderr(&refused).contains("PostgreSQL 19 is not installed on this host"), "{}", stderr(&refused));
}

/// The major versions of the members' servers. `None`: one does not answer.
async fn versions(cluster: &Cluster) -> Option<Vec<u64>> {
    let mut versions = Vec::new();
    for i in 0..cluster.members.len() {
        versions.push(cluster.status(i).await?["server_version"].as_u64()? / 10_000);
    }
    Some(versions)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_upgraded_while_its_clients_write() {
    let settings = json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 5});
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 3], settings);
    // Both are from conda-forge, and so of the same age. Debian's 15 can be too recent for any release of 18.
    let (old, new, to) = (16, 18, "18");
    if install_with_hold(&cluster, old, new).is_none() {
        return;
    }
    (0..3).for_each(|i| cluster.start(i));
    cluster.wait_healthy(LONG).await;
    let leader = cluster.settled_leader(LONG).await;
    cluster.sql(leader, "CREATE TABLE audit (f regproc)").await.unwrap();
    let writer = Writer::start(&cluster).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;

    let refused = cluster.ctl(&["upgrade", "--to", to, "--confirm", "e2e"]);
    assert!(stderr(&refused).contains("was not rehearsed"), "{}", stderr(&refused));
    // pg_upgrade refuses the column when the server is stopped already: the old version continues.
    let upgrade = ["upgrade", "--to", to, "--without-rehearsal", "--confirm", "e2e"];
    let failed = cluster.ctl(&upgrade);
    let err = stderr(&failed);
    assert!(
        err.contains("the cluster has the old version") && err.contains("reg* data types"),
        "{err}\n{}",
        cluster.dump()
    );
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    cluster.wait_healthy(LONG).await;
    assert_eq!(versions(&cluster).await, Some(vec![u64::from(old); 3]));

    let leader = cluster.settled_leader(LONG).await;
    cluster.sql(leader, "DROP TABLE audit").await.unwrap();
    let before = writer.acknowledged();
    upgrade_behind_a_pooler(&cluster, leader, &upgrade).await;
    wait_for_version(&cluster, new).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    // One replica uses its own files. The other one keeps them, as the way back.
    let replicas: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
    let old_data = |i: usize| directories(&cluster).contains(&format!("data-n{i}.before-upgrade"));
    assert_eq!(replicas.iter().map(|i| old_data(*i)).collect::<Vec<_>>(), [false, true], "{}", cluster.dump());
    assert_eq!(cluster.count_in_log(replicas[0], "replica has been created using basebackup"), 1, "{}", cluster.dump());
    // The members' files still name the old programs.
    cluster.switch_to((leader + 1) % 3, LONG).await;
    cluster.terminate_agent(leader, LONG);
    cluster.start(leader);
    cluster.wait_healthy(LONG).await;
    assert_eq!(versions(&cluster).await, Some(vec![u64::from(new); 3]));
    let written = writer.finish().await;
    assert_nothing_lost(&cluster, written.clone()).await;

    let (_, err) = cluster.run_ctl_with_stderr(&["upgrade", "--back", "--confirm", "e2e"]);
    let err = err.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(err.contains(&format!("n{} will lead", replicas[1])) && err.contains("they have all rows of"), "{err}");
    wait_for_version(&cluster, old).await;
    assert_nothing_lost(&cluster, before).await;
    assert_eq!(
        lost(&cluster, written.last().copied().into_iter().collect()).await.len(),
        1,
        "written with the new version"
    );
    let operations = cluster.run_ctl(&["op", "list", "e2e"]);
    assert!(operations.lines().last().unwrap().contains("requested by an operator"), "{operations}");
    let again = cluster.ctl(&["upgrade", "--back", "--confirm", "e2e"]);
    assert!(stderr(&again).contains("has the version from before its last upgrade"), "{}", stderr(&again));
}

/// No transaction fails, although PgBouncer by itself would let its clients wait for less time.
async fn upgrade_behind_a_pooler(cluster: &Cluster, leader: usize, upgrade: &[&str]) {
    let Some(pooler) = PoolerChain::start(cluster).await else { return };
    let pgbench = Pgbench::start(cluster, leader, pooler.port).await;
    // Shorter than the pause.
    pooler.console("SET query_wait_timeout = 2").await;
    let address = pooler.address();
    let mut command = cluster.ctl_command(&[upgrade, &["--pooler", &address]].concat());
    command.env("PGUSER", "postgres").env("PGPASSWORD", PASSWORD).stdout(Stdio::piped()).stderr(Stdio::piped());
    hold(cluster, leader);
    let command = command.spawn().unwrap();
    wait_named(cluster, LEADER_UPGRADING, "accepts no writes while it is upgraded");
    release(cluster);
    let output = command.wait_with_output().unwrap();
    let (out, err) = (stdout(&output), stderr(&output));
    assert!(out.contains("has PostgreSQL 18") && out.contains("No server accepted writes for"), "{out}\n{err}");
    let seen = pgbench.finish(cluster).await;
    assert_eq!(seen.failed, 0, "{seen}\n{err}\n{}\n{}", cluster.log_of("pgbench"), cluster.log_of("pgbouncer"));
    let limit = pooler.console("SHOW CONFIG").await.into_iter().find(|[name, _]| name == "query_wait_timeout");
    assert_eq!(limit.map(|[_, seconds]| seconds.parse::<f64>().unwrap()), Some(2.0));
}

pub async fn wait_for_version(cluster: &Cluster, major: u32) {
    let wanted = Some(vec![u64::from(major); cluster.members.len()]);
    cluster
        .until(&format!("PostgreSQL {major} everywhere"), LONG * 3, async || versions(cluster).await == wanted)
        .await;
    cluster.wait_healthy(LONG * 3).await;
}

/// A moment at which an agent is killed: when a file or directory with this beginning of its name exists.
struct Interruption {
    /// The command that is running.
    args: &'static str,
    /// `true`: the leader's agent and its files; `false`: the replica's.
    is_leader: bool,
    /// What follows the name of the data directory.
    file: &'static str,
    /// The versions with which the cluster may continue.
    ends_with: &'static [u32],
}

const UPGRADE: &str = "upgrade --to 18 --without-rehearsal --confirm e2e";
const WITH_OWN_FILES: &str = "upgrade --to 18 --without-rehearsal --confirm e2e --keep-old-data none";
const BACK: &str = "upgrade --back --confirm e2e";

/// `pg_upgrade` works on the stopped data.
const LINKING: Interruption =
    Interruption { args: UPGRADE, is_leader: true, file: "/global/pg_control.old", ends_with: &[17] };

/// The new data are in place.
const REPLACED: Interruption = Interruption { file: ".failed-", ends_with: &[18], ..LINKING };

/// Runs the command, kills it and an agent at the moment, and starts the agent again.
async fn interrupt(cluster: &mut Cluster, at: &Interruption) {
    // While an earlier operation is open, the command is refused.
    let has_ended = async || !cluster.run_ctl(&["op", "list", "-f", "json"]).contains(r#""state": "running""#);
    cluster.until("the outcome of earlier operations", LONG, has_ended).await;
    let leader = cluster.settled_leader(LONG).await;
    let victim = if at.is_leader { leader } else { 1 - leader };
    let path = cluster.path(&format!("data-n{victim}{}", at.file));
    let found = || {
        let names = std::fs::read_dir(path.parent().unwrap()).into_iter().flatten().flatten().map(|it| it.path());
        names.filter(|name| name.to_str().unwrap().starts_with(path.to_str().unwrap())).collect::<Vec<_>>()
    };
    let (args, earlier) = (at.args.split(' ').collect::<Vec<_>>(), found());
    if at.file == LINKING.file {
        hold(cluster, leader);
    }
    let mut command = cluster.ctl_command(&args).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let mut wait = Wait::at_most(LONG).every(Duration::from_millis(2));
    while found().iter().all(|name| earlier.contains(name)) {
        assert!(wait.pause().await, "no {}\n{}", path.display(), cluster.dump());
    }
    cluster.kill_agent(victim);
    command.kill().unwrap();
    command.wait().unwrap();
    release(cluster);
    cluster.start(victim);
    let is_whole = async || {
        let all = versions(cluster).await.unwrap_or_default();
        at.ends_with.iter().any(|major| all == [u64::from(*major); 2]) && cluster.is_healthy().await
    };
    cluster.until(&format!("one version after {}", at.file), LONG * 2, is_whole).await;
    for i in 0..2 {
        let count = cluster.sql(i, "SELECT count(*) FROM t").await.unwrap();
        assert_eq!(count[0][0].as_deref(), Some("1000"), "{}", cluster.dump());
    }
    let is_clean =
        async || !directories(cluster).iter().any(|name| name.contains("restored") || name.contains("unfinished"));
    cluster.until("no directory of the upgrade", LONG, is_clean).await;
}

async fn two_members_with_rows() -> Option<Cluster> {
    let settings = json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 5});
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings);
    install_with_hold(&cluster, 17, 18)?;
    (0..2).for_each(|i| cluster.start(i));
    cluster.wait_healthy(LONG).await;
    let leader = cluster.settled_leader(LONG).await;
    cluster.sql(leader, "CREATE TABLE t AS SELECT generate_series(1, 1000) AS id").await.unwrap();
    Some(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_upgrade_ends_with_one_version_and_all_rows() {
    let Some(mut cluster) = two_members_with_rows().await else { return };
    interrupt(&mut cluster, &LINKING).await;
    interrupt(&mut cluster, &REPLACED).await;
    let is_completed = async || !cluster.run_ctl(&["show-config", "e2e"]).contains("later:");
    cluster.until("the work after the upgrade", LONG, is_completed).await;

    assert!(stdout(&cluster.ctl(&["doctor", "e2e", "-f", "json"])).contains("has kept the data from before"));
    assert!(cluster.run_ctl(&["upgrade", "--finish", "--yes"]).contains("has deleted"));
    assert!(!directories(&cluster).iter().any(|name| name.contains("before-upgrade")));
    let refused = stderr(&cluster.ctl(&BACK.split(' ').collect::<Vec<_>>()));
    assert!(refused.contains("no member that answers has the data"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_is_killed_at_each_step() {
    let Some(mut cluster) = two_members_with_rows().await else { return };
    let replica = |args, file, ends_with| Interruption { args, is_leader: false, file, ends_with };
    for at in [
        Interruption { file: ".restored/PG_VERSION", ..LINKING },
        Interruption { file: ".restored/pgherd.upgrade", ..LINKING },
        Interruption { file: ".restored/pg_upgrade_output.d", ..LINKING },
        LINKING,
        Interruption { file: ".restored/pgsql_tmp.pgherd-upgrade", ends_with: &[17, 18], ..LINKING },
        REPLACED,
        replica(BACK, ".unfinished", &[17]),
        replica(UPGRADE, ".before-upgrade", &[18]),
        replica(BACK, ".failed-", &[17]),
        replica(WITH_OWN_FILES, ".restored.upgraded/postmaster.pid", &[17]),
        replica(WITH_OWN_FILES, ".restored/pgsql_tmp.pgherd-upgrade", &[18]),
    ] {
        if at.args != BACK && versions(&cluster).await == Some(vec![18; 2]) {
            cluster.run_ctl(&BACK.split(' ').collect::<Vec<_>>());
            wait_for_version(&cluster, 17).await;
        }
        interrupt(&mut cluster, &at).await;
    }
}
