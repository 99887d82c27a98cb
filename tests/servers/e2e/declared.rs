//! `postgresql.declared` and `postgresql.memory` on real servers.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use pgherd::config::yaml;

use crate::support::harness::{AgentKind, Cluster, Store, pg_bin, stderr, stdout};
use crate::support::pages::section;
use crate::support::shadows::MEANINGS;

const LONG: Duration = Duration::from_secs(90);

/// PostgreSQL normalises the first one.
const OLD: &str = "old: it's a\u{308}\\";
const NEW: &str = "the-new-one";

const FIRST_TABLE: &str = "CREATE TABLE IF NOT EXISTS t AS SELECT public.similarity('a', 'b')";

fn settings() -> Value {
    json!({"ttl": 12, "loop_wait": 1, "retry_timeout": 5,
           "postgresql": {"use_pg_rewind": true, "parameters": {"log_statement": "all"}}})
}

/// The declaration of the book, with a password file for this member.
fn example(cluster: &Cluster, i: usize, password: &str) -> Value {
    let page = section("declared", "Declare a database").text;
    let text = page.split_once("<<'YAML'\n").unwrap().1.split_once("YAML\n").unwrap().0;
    let mut declared = yaml::read(text).unwrap()["postgresql"]["declared"].take();
    declared["roles"]["app"]["password_file"] = json!(cluster.path(&format!("app-{i}")));
    write_password(cluster, i, password);
    declared
}

fn declare_in_file(cluster: &Cluster, i: usize, password: &str) {
    cluster.reconfigure(i, |file| file["postgresql"]["declared"] = example(cluster, i, password));
}

fn write_password(cluster: &Cluster, i: usize, password: &str) {
    cluster.write(&format!("app-{i}"), &format!("{password}\n"));
}

fn set(cluster: &Cluster, assignment: &str) {
    cluster.run_ctl(&["edit-config", "-y", "-s", &format!("postgresql.declared{assignment}")]);
}

fn as_app(cluster: &Cluster, i: usize, password: &str, statement: &str) -> bool {
    let dsn = format!("host=127.0.0.1 port={} user=app dbname=app", cluster.members[i].pg_port);
    let mut psql = Command::new(pg_bin().join("psql"));
    psql.args(["-Xw", &dsn, "-c", statement]).env("PGPASSWORD", password).output().unwrap().status.success()
}

async fn wait_app(cluster: &Cluster, i: usize, password: &str) {
    cluster.until("the application's table", LONG, async || as_app(cluster, i, password, FIRST_TABLE)).await;
}

async fn value(cluster: &Cluster, i: usize, query: &str) -> Option<String> {
    cluster.sql(i, query).await.ok()?.pop()?.pop()?
}

async fn wait_value(cluster: &Cluster, i: usize, query: &str, expected: &str) {
    cluster.until(query, LONG, async || value(cluster, i, query).await.as_deref() == Some(expected)).await;
}

async fn wait_warning(cluster: &Cluster, said: &str) {
    cluster.until(said, LONG, async || stdout(&cluster.ctl(&["check"])).contains(said)).await;
}

async fn wait_calm(cluster: &Cluster) {
    cluster.until("a calm check", LONG, async || cluster.ctl(&["check"]).status.success()).await;
}

/// Waits until the leader has decided and acted with the present files. The server logs the queries of each round.
async fn whole_round(cluster: &Cluster, leader: usize) {
    let rounds = || cluster.count_in_log(leader, "SELECT extname FROM pg_extension");
    for _ in 0..3 {
        let before = rounds();
        cluster.signal_agent(leader, "HUP");
        cluster.until("a round", LONG, async || rounds() > before).await;
    }
}

fn assert_no_secret_shows(cluster: &Cluster) {
    let is_logged = |text: &str| (0..cluster.members.len()).any(|i| cluster.count_in_log(i, text) > 0);
    assert!(is_logged("CREATE ROLE \"app\""), "the server does not log here");
    let published = format!("{:?}{}", cluster.keys(), cluster.run_ctl(&["events"]));
    for secret in ["old: it", NEW, "SCRAM-SHA-256$"] {
        assert!(!is_logged(secret) && !published.contains(secret), "{secret}");
    }
}

#[tokio::test]
async fn the_example_gives_an_application_its_database() {
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], settings());
    for (i, memory) in ["1GB", "512MB"].into_iter().enumerate() {
        cluster.reconfigure(i, |file| file["postgresql"]["memory"] = memory.into());
        cluster.start(i);
        cluster.wait_leader(LONG, |leader| leader == 0).await;
    }
    let refused =
        cluster.ctl(&["edit-config", "--force", "-s", &format!("postgresql.declared.roles.a.password={NEW}")]);
    assert!(!refused.status.success() && stderr(&refused).contains("`password_file`"), "{}", stderr(&refused));
    wait_value(&cluster, 1, "SHOW effective_cache_size", "384MB").await;
    wait_calm(&cluster).await;
    assert_eq!(cluster.count_in_log(0, "pg_available_extensions) FROM"), 0, "without a declaration");

    set(&cluster, &format!("={}", example(&cluster, 0, OLD)));
    wait_app(&cluster, 0, OLD).await;
    assert!(as_app(&cluster, 0, OLD, "SET ROLE readers"));
    wait_value(&cluster, 0, "SELECT rolcanlogin FROM pg_roles WHERE rolname = 'readers'", "f").await;
    wait_calm(&cluster).await;
    assert!(cluster.run_ctl(&["events"]).contains("create extension pg_trgm in app"));
    assert!(stdout(&cluster.ctl(&["doctor"])).contains("n1 would lead with 512 MB"));
    wait_value(&cluster, 0, "SHOW shared_buffers", "16MB").await;

    write_password(&cluster, 0, NEW);
    cluster.signal_agent(0, "HUP");
    wait_app(&cluster, 0, NEW).await;
    assert_eq!(cluster.count_in_log(0, "declared: set the password"), 2);
    assert_no_secret_shows(&cluster);
}

#[tokio::test]
async fn a_password_follows_all_files_and_no_stale_one() {
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], settings());
    for i in 0..2 {
        declare_in_file(&cluster, i, NEW);
        cluster.start(i);
        wait_app(&cluster, 0, NEW).await;
    }
    cluster.wait_healthy(LONG).await;
    let stays = async |cluster: &Cluster, leader: usize, password: &str, warning: &str| {
        whole_round(cluster, leader).await;
        assert!(as_app(cluster, leader, password, "TABLE t"), "{warning}\n{}", cluster.dump());
        wait_warning(cluster, warning).await;
    };
    write_password(&cluster, 0, OLD);
    stays(&cluster, 0, NEW, "on n0 does not have the present password of app").await;
    fs::remove_file(cluster.path("app-1")).unwrap();
    stays(&cluster, 0, NEW, "on n1 cannot be read").await;
    write_password(&cluster, 1, OLD);
    wait_app(&cluster, 0, OLD).await;
    assert!(as_app(&cluster, 0, OLD, "ALTER ROLE app PASSWORD 'by hand'"));
    whole_round(&cluster, 0).await;
    wait_app(&cluster, 0, OLD).await;
    whole_round(&cluster, 0).await;

    // n1 misses a change, leads, and is left alone.
    cluster.terminate_agent(1, LONG);
    write_password(&cluster, 0, NEW);
    wait_app(&cluster, 0, NEW).await;
    cluster.start(1);
    cluster.wait_healthy(LONG).await;
    cluster.switch_to(1, LONG).await;
    stays(&cluster, 1, NEW, "on n1 does not have the present password").await;
    cluster.terminate_agent(0, LONG);
    stays(&cluster, 1, NEW, "on n1 does not have the present password").await;
    fs::remove_file(cluster.path("app-1")).unwrap();
    cluster.terminate_agent(1, LONG);
    (0..2).for_each(|i| cluster.start(i));
    stays(&cluster, cluster.settled_leader(LONG).await, NEW, "on n1 cannot be read").await;
    assert_no_secret_shows(&cluster);
}

/// A transaction that stays open after this statement.
async fn holding(cluster: &Cluster, statement: &str) -> tokio_postgres::Client {
    let (client, connection) = tokio_postgres::connect(&cluster.dsn(0), tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute(&format!("BEGIN; {statement}")).await.unwrap();
    client
}

async fn failed_entries_stop_no_other_one(cluster: &Cluster) {
    cluster.sql(0, "CREATE ROLE boss SUPERUSER").await.unwrap();
    let lock = holding(cluster, "ALTER ROLE app CONNECTION LIMIT 50").await;
    write_password(cluster, 0, NEW);
    let roles = json!({"boss": {"password_file": cluster.path("app-0")}, "replicator": {}, "x\"; --": {}});
    let databases = json!({"a": {"owner": "nobody"}, "postgres": {"owner": "app"}, "x' \\": {"owner": "x\"; --"}});
    cluster.patch_config(0, &json!({"postgresql": {"declared": {"roles": roles, "databases": databases}}})).await;
    for said in ["cannot set the password", "boss is a superuser", "replicator` is a", "\"nobody\" does", "not to app"]
    {
        wait_warning(cluster, said).await;
    }
    wait_value(cluster, 0, "SELECT count(*) FROM pg_database WHERE datname = 'x'' \\'", "1").await;
    wait_value(cluster, 0, "SELECT rolpassword IS NULL FROM pg_authid WHERE rolname = 'boss'", "t").await;
    drop(lock);
    wait_app(cluster, 0, NEW).await;
}

async fn a_removed_entry_writes_nothing(cluster: &Cluster) {
    set(cluster, &format!(".roles.late.password_file={}", cluster.path("app-0").display()));
    cluster.wait_log(0, "declared: set the password of late", LONG).await;
    let written = "SELECT array_agg(x::text ORDER BY x::text) FROM (SELECT xmin x FROM pg_authid UNION ALL \
                   SELECT xmin FROM pg_auth_members UNION ALL SELECT xmin FROM pg_database UNION ALL \
                   SELECT xmin FROM pg_shdescription) rows";
    let before = value(cluster, 0, written).await.unwrap();
    cluster.run_ctl(&["edit-config", "-y", "--undo"]);
    assert!(!cluster.run_ctl(&["show-config"]).contains("late:"));
    set(cluster, &format!("={}", example(cluster, 0, NEW)));
    whole_round(cluster, 0).await;
    assert_eq!(value(cluster, 0, written).await, Some(before));
}

#[tokio::test]
async fn objects_are_created_through_faults_and_none_is_removed() {
    let mut strict = settings();
    (strict["synchronous_mode"], strict["synchronous_mode_strict"]) = (true.into(), true.into());
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], strict);
    cluster.start(0);
    wait_value(&cluster, 0, "SELECT current_setting('synchronous_standby_names') <> ''", "t").await;
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    cluster.patch_config(0, &json!({"postgresql": {"declared": example(&cluster, 0, OLD)}})).await;
    cluster.wait_log(0, "declared: create extension pg_trgm", LONG).await;
    cluster.start(1);
    cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
    failed_entries_stop_no_other_one(&cluster).await;
    a_removed_entry_writes_nothing(&cluster).await;

    // The leader dies between the role and the grant, and a database is lost.
    cluster.sql_within(LONG, 0, "DROP DATABASE app").await.unwrap();
    let _lock = holding(&cluster, "LOCK pg_auth_members IN SHARE MODE").await;
    set(&cluster, ".roles.half.member_of=[readers]");
    cluster.wait_log(0, "GRANT \"readers\" TO \"half\"", LONG).await;
    cluster.kill_agent(0);
    cluster.kill_postmaster(0);
    wait_value(&cluster, 1, "SELECT pg_has_role('half', 'readers', 'member')", "t").await;
    cluster.start(0);
    wait_warning(&cluster, "the declared database app is gone").await;
    set(&cluster, "=");
    cluster.wait_log(1, "declared: record which databases exist", LONG).await;
    set(&cluster, &format!("={}", example(&cluster, 0, NEW)));
    wait_app(&cluster, 1, NEW).await;
    assert_no_secret_shows(&cluster);
}

#[tokio::test]
async fn an_owner_and_a_patroni_member_hold_nothing_up() {
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd, AgentKind::Patroni], settings());
    cluster.start(0);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    cluster.start(1);
    cluster.wait_healthy(LONG).await;
    for statement in ["CREATE ROLE app LOGIN PASSWORD 'by hand'", "CREATE DATABASE app OWNER app"] {
        cluster.sql(0, statement).await.unwrap();
    }
    cluster.shadow(&format!("{} dbname=app", cluster.dsn(0)), &[MEANINGS.as_slice(), &["role = OWNER"]].concat());
    cluster.run_ctl(&["pause", "--wait"]);
    let mut declared = example(&cluster, 0, OLD);
    declared["databases"]["app"]["extensions"] = json!(["earthdistance"]);
    cluster.patch_config(0, &json!({"postgresql": {"declared": declared, "memory": "1GB"}})).await;
    wait_warning(&cluster, "Patroni ignores postgresql.declared on n1").await;
    for _ in 0..2 {
        cluster.wait_dcs_read(&[0], LONG).await;
    }
    assert_eq!(cluster.count_in_log(0, "postgresql.declared: "), 0, "in maintenance mode");
    cluster.run_ctl(&["resume", "--wait"]);
    cluster.wait_log(0, "declared: create extension earthdistance", LONG).await;
    cluster.assert_no_shadow_ran();
    cluster.switch_to(1, LONG).await;
    assert!(as_app(&cluster, 1, OLD, "SELECT public.cube(public.earth())"));
    wait_value(&cluster, 1, "SHOW effective_cache_size", "4GB").await;
}

#[tokio::test]
async fn restored_cloned_and_promoted_data_get_the_passwords_of_their_own_files() {
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 3], settings());
    cluster.make_dir("repository");
    let backup = json!({"engine": "pgbackrest", "repository": cluster.path("repository")});
    cluster.reconfigure(0, |file| file["backup"] = backup.clone());
    declare_in_file(&cluster, 0, OLD);
    cluster.start(0);
    wait_app(&cluster, 0, OLD).await;
    cluster.run_ctl(&["backup", "create"]);
    cluster.run_ctl(&["restore-point", "old"]);
    write_password(&cluster, 0, NEW);
    cluster.signal_agent(0, "HUP");
    wait_app(&cluster, 0, NEW).await;
    cluster.run_ctl(&["restore", "e2e", "--to-name", "old", "--confirm", "e2e"]);
    wait_app(&cluster, 0, NEW).await;

    cluster.reconfigure(1, |file| {
        (file["scope"], file["backup"]) = ("clone".into(), backup);
        (file["bootstrap"]["method"], file["bootstrap"]["backup"]) = ("backup".into(), json!({"stanza": "e2e"}));
    });
    cluster.reconfigure(2, |file| {
        file["scope"] = "standby".into();
        file["bootstrap"]["dcs"]["standby_cluster"] = json!({"host": "127.0.0.1", "port": cluster.members[0].pg_port});
    });
    for i in 1..3 {
        declare_in_file(&cluster, i, "its own");
        cluster.start(i);
    }
    wait_app(&cluster, 1, "its own").await;
    cluster.until("the standby cluster", LONG, async || as_app(&cluster, 2, NEW, "TABLE t")).await;
    cluster.terminate_agent(0, LONG);
    cluster.run_ctl(&["promote-cluster", "standby", "--force"]);
    wait_app(&cluster, 2, "its own").await;
    assert_eq!(cluster.count_in_log(2, "declared: cannot"), 0, "{}", cluster.dump());
}
