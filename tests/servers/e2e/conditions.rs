//! Conditions of the catalogue on real servers: every view names them, Prometheus fires their alert from the members'
//! metrics, and the advice ends them as it is printed.

use std::fs;
use std::process::Command;
use std::time::Duration;

use pgherd::ctl::conditions::{
    access, addresses, backups, commits, failover, leader, logical, members, rejoining, replication, settings, writes,
};
use serde_json::{Value, json};
use tokio_postgres::{Client, NoTls};

use super::diagnostics::live_view;
use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, signal, stderr};
use crate::support::shadows::MEANINGS;
use crate::support::wait::Wait;
use crate::views::{
    ASKING, Views, assert_quiet, assert_quiet_during, conditions, is_alerted, paste, scrape, wait_named, wait_named_by,
};

mod clients;
mod stores;

const LONG: Duration = Duration::from_secs(90);

impl Views for Cluster {
    fn command(&self, args: &[&str]) -> Command {
        let mut command = self.ctl_command(args);
        command.env("PGUSER", "postgres").env("PGPASSWORD", PASSWORD);
        command
    }

    fn metrics(&self) -> Vec<Option<String>> {
        let page = |port| scrape(Command::new("curl"), &format!("http://127.0.0.1:{port}"));
        self.members.iter().map(|member| page(member.api_port)).collect()
    }

    fn logs(&self) -> String {
        self.dump()
    }

    fn assert_live(&self, is_it: &dyn Fn(&Value) -> bool) {
        live_view(self, |view| view["conditions"].as_array().unwrap().iter().any(is_it));
    }
}

/// Waits until no view has a condition, and the application writes.
async fn wait_calm(cluster: &Cluster) {
    let mut wait = Wait::at_most(LONG);
    loop {
        let found = ["list", "check"].map(|command| conditions(cluster, command)).concat();
        if found.is_empty() && cluster.ctl(&["list", "--check"]).status.success() {
            break;
        }
        assert!(wait.pause().await, "{found:#?}\n{}", cluster.dump());
    }
    write(cluster).await.unwrap();
}

/// A session of an ordinary role on the leader.
async fn application(cluster: &Cluster) -> Result<Client, tokio_postgres::Error> {
    let dsn = format!("{} user=app password=app dbname=shop", cluster.dsn(cluster.wait_leader(LONG, |_| true).await));
    let (client, connection) = tokio_postgres::connect(&dsn, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

async fn write(cluster: &Cluster) -> Result<(), tokio_postgres::Error> {
    application(cluster).await?.batch_execute("CREATE TABLE IF NOT EXISTS t (); INSERT INTO t DEFAULT VALUES").await
}

async fn run(cluster: &Cluster, i: usize, statements: &[&str]) {
    for statement in statements {
        cluster.sql(i, statement).await.unwrap_or_else(|error| panic!("{statement}: {error}"));
    }
}

/// The first member leads, and the second one streams. The third one is not started.
async fn cluster() -> Cluster {
    let parameters =
        json!({"max_connections": 25, "max_prepared_transactions": 1, "archive_mode": "on", "archive_command": "true"});
    let postgresql = json!({"use_pg_rewind": true, "parameters": parameters});
    let settings = json!({"ttl": 30, "loop_wait": 2, "retry_timeout": 10, "postgresql": postgresql});
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 3], settings);
    cluster.start(0);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    cluster.start(1);
    cluster.run_ctl(&["wait", "--for", "streaming", "--timeout", "90"]);
    run(&cluster, 0, &["CREATE USER app PASSWORD 'app'", "CREATE DATABASE shop OWNER app"]).await;
    wait_calm(&cluster).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn every_view_says_why_an_application_cannot_write() {
    let mut cluster = cluster().await;
    for database in ["postgres", "shop"] {
        cluster.shadow(&format!("{} dbname={database}", cluster.dsn(0)), &MEANINGS);
    }
    run(&cluster, 0, &["ALTER SYSTEM SET default_transaction_read_only = on", "SELECT pg_reload_conf()"]).await;
    let steps = wait_named(&cluster, writes::READ_ONLY, "ALTER SYSTEM");
    assert!(write(&cluster).await.is_err() && stderr(&cluster.ctl(&["forecast"])).contains("has an outage"));
    paste(&cluster, &steps[0]);
    wait_calm(&cluster).await;

    let holder = application(&cluster).await.unwrap();
    holder.batch_execute("BEGIN; LOCK t").await.unwrap();
    let waiter = application(&cluster).await.unwrap();
    let written = tokio::spawn(async move { waiter.batch_execute("INSERT INTO t DEFAULT VALUES").await });
    paste(&cluster, &wait_named(&cluster, writes::STATEMENTS_LOCKED, "is idle")[0]);
    wait_calm(&cluster).await;
    written.await.unwrap().unwrap();
    cluster.assert_no_shadow_ran();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advice_fits_each_origin_of_an_obstacle_to_writes() {
    let cluster = cluster().await;
    for (object, kind, evidence) in
        [("ROLE ALL", writes::READ_ONLY, "ROLE ALL"), ("DATABASE shop", writes::DATABASE_READ_ONLY, "shop")]
    {
        run(&cluster, 0, &[&format!("ALTER {object} SET default_transaction_read_only = on")]).await;
        paste(&cluster, &wait_named(&cluster, kind, evidence)[0]);
        wait_calm(&cluster).await;
    }
    let file = cluster.path("data-n0/postgresql.base.conf");
    fs::write(&file, fs::read_to_string(&file).unwrap() + "default_transaction_read_only = on\n").unwrap();
    run(&cluster, 0, &["SELECT pg_reload_conf()"]).await;
    paste(&cluster, &wait_named(&cluster, writes::READ_ONLY, "postgresql.base.conf")[0]);
    wait_calm(&cluster).await;

    cluster.run_ctl(&["edit-config", "--yes", "-p", "default_transaction_read_only=on"]);
    paste(&cluster, &wait_named(&cluster, writes::READ_ONLY, "dynamic configuration")[0]);
    wait_calm(&cluster).await;

    for (limit, evidence) in [(5, "database shop"), (-1, "of n0")] {
        run(&cluster, 0, &[&format!("ALTER DATABASE shop CONNECTION LIMIT {limit}")]).await;
        let mut sessions = Vec::new();
        // A short connection of the agent may have one of the places.
        let is_full = async || {
            while let Ok(session) = application(&cluster).await {
                sessions.push(session);
            }
            !conditions(&cluster, "list").is_empty()
        };
        cluster.until("a full server", LONG, is_full).await;
        paste(&cluster, &wait_named(&cluster, writes::CONNECTIONS_USED_UP, evidence)[0]);
        wait_calm(&cluster).await;
    }

    let session = application(&cluster).await.unwrap();
    session.batch_execute("BEGIN; LOCK t; PREPARE TRANSACTION 'it''s $$'").await.unwrap();
    tokio::spawn(async move { session.batch_execute("TABLE t").await });
    paste(&cluster, &wait_named(&cluster, writes::STATEMENTS_LOCKED, "prepared transaction")[1]);
    wait_calm(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn outages_of_the_leader_end_with_their_advice() {
    let mut cluster = cluster().await;
    cluster.run_ctl(&["pause", "--wait"]);
    run(&cluster, 1, &["SELECT pg_promote()"]).await;
    paste(&cluster, &wait_named(&cluster, leader::SEVERAL_PRIMARIES, "n1 is a primary")[0]);
    wait_calm(&cluster).await;

    cluster.run_ctl(&["edit-config", "--yes", "-s", "synchronous_mode=true", "-s", "synchronous_mode_strict=true"]);
    cluster.terminate_agent(1, LONG);
    let steps = wait_named(&cluster, commits::COMMITS_WAIT, "strict");
    assert!(steps[0].starts_with("start the agent of n1"), "{steps:?}");
    paste(&cluster, steps.last().unwrap());
    write(&cluster).await.unwrap();
    cluster.start(1);
    wait_calm(&cluster).await;

    cluster.run_ctl(&["pause", "--wait"]);
    cluster.kill_postmaster(0);
    paste(&cluster, &wait_named(&cluster, leader::NO_LEADER, "no leader")[0]);
    wait_calm(&cluster).await;

    cluster.ctl(&["edit-config", "--yes", "-p", "timezone=Mars"]);
    paste(&cluster, &wait_named_by(&cluster, ASKING, settings::PARAMETER_REJECTED, "Mars")[0]);
    wait_calm(&cluster).await;

    cluster.run_ctl(&["pause", "--wait"]);
    // The key of the leader still says that its server runs.
    let server = cluster.server_processes(cluster.wait_leader(LONG, |_| true).await);
    // For a slow server, its agent repeats an answer of the last two seconds.
    tokio::time::sleep(Duration::from_secs(2)).await;
    server.iter().for_each(|pid| signal(*pid, "STOP"));
    let found = conditions(&cluster, "check");
    wait_named(&cluster, leader::LEADER_DOWN, "its server does not answer");
    server.iter().for_each(|pid| signal(*pid, "CONT"));
    assert_eq!(found[0]["impact"], "outage", "{found:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_step_that_keeps_failing_is_quoted_until_it_succeeds() {
    let mut cluster = cluster().await;
    cluster.run_ctl(&["edit-config", "--yes", "-p", "archive_command=cp %p /nowhere/%f"]);
    run(&cluster, 0, &["CREATE TABLE wal ()", "SELECT pg_switch_wal()"]).await;
    wait_named(&cluster, backups::ARCHIVE_BEHIND, "No such file or directory");
    cluster.run_ctl(&["edit-config", "--yes", "--undo"]);
    run(&cluster, 0, &["DROP TABLE wal", "SELECT pg_switch_wal()"]).await;

    let create = "CREATE SUBSCRIPTION s CONNECTION 'host=/nowhere' PUBLICATION p WITH (connect = false)";
    run(&cluster, 0, &[create, "ALTER SUBSCRIPTION s ENABLE"]).await;
    wait_named(&cluster, logical::SUBSCRIPTION_FAILS, "/nowhere");
    run(&cluster, 0, &["ALTER SUBSCRIPTION s DISABLE"]).await;
    wait_calm(&cluster).await;

    run(
        &cluster,
        0,
        &[
            "ALTER ROLE replicator VALID UNTIL '2001-01-01'",
            "SELECT pg_terminate_backend(pid) FROM pg_stat_replication",
        ],
    )
    .await;
    wait_named(&cluster, replication::REPLICA_NOT_STREAMING, "password authentication failed");
    paste(&cluster, &wait_named(&cluster, replication::NO_REPLICA, "no replica")[0]);
    wait_calm(&cluster).await;

    cluster.terminate_agent(1, LONG);
    let squatter = std::net::TcpListener::bind(("127.0.0.1", cluster.members[1].pg_port)).unwrap();
    cluster.start(1);
    wait_named(&cluster, members::REPLICA_DOWN, "Address already in use");
    drop(squatter);
    wait_calm(&cluster).await;

    let socket = cluster.sql(1, "SHOW unix_socket_directories").await.unwrap()[0][0].clone().unwrap();
    cluster.terminate_agent(1, LONG);
    fs::write(format!("{socket}/.s.PGSQL.{}.lock", cluster.members[1].pg_port), "").unwrap();
    cluster.start(1);
    paste(&cluster, &wait_named(&cluster, members::REPLICA_DOWN, "is empty")[0]);
    wait_calm(&cluster).await;

    let fill = "SELECT pg_create_physical_replication_slot('s' || i) \
        FROM generate_series(1, 10 - (SELECT count(*) FROM pg_replication_slots)) i";
    run(&cluster, 0, &[fill]).await;
    wait_named_by(&cluster, &["doctor"], rejoining::NO_ROOM_FOR_COPY, "max_replication_slots");
    cluster.start(2);
    paste(&cluster, &wait_named(&cluster, rejoining::COPY_FAILS, "all replication slots are in use")[0]);
    wait_calm(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_is_ok_only_if_its_rights_were_tried() {
    let mut cluster = cluster().await;
    super::doctor::wait_findings(&cluster, &[("rewind", "ok", "")]).await;
    run(&cluster, 0, &["REVOKE EXECUTE ON FUNCTION pg_read_binary_file(text) FROM rewinder"]).await;
    wait_named_by(&cluster, &["doctor"], rejoining::REWIND_DENIED, "rewinder");
    cluster.run_ctl(&["pause", "--wait"]);
    run(&cluster, 1, &["SELECT pg_promote()", "CREATE TABLE astray ()"]).await;
    cluster.run_ctl(&["resume"]);
    let steps = wait_named(&cluster, rejoining::REWIND_FAILS, "permission denied for function");
    paste(&cluster, &steps[0]);
    assert!(steps[0].contains("restart the agent of n1"), "{steps:?}");
    cluster.terminate_agent(1, LONG);
    cluster.start(1);
    wait_calm(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_cannot_start_and_the_loss_of_all_data_are_explained() {
    let mut cluster = cluster().await;
    cluster.terminate_agent(1, LONG);
    cluster.terminate_agent(0, LONG);
    // A boot empties `/run`, and this machine may have no service manager that creates the directory again.
    let directory = ["-d", "-m", "2775", "-o", "postgres", "-g", "postgres", "/run/postgresql"];
    assert!(Command::new("install").args(directory).status().unwrap().success());
    let squatter = std::net::TcpListener::bind(("127.0.0.1", cluster.members[0].api_port)).unwrap();
    cluster.start(0);
    cluster.wait_agent_ended(0, LONG).await;
    drop(squatter);
    // On a member's host, the commands use that member's file.
    fs::remove_file(cluster.path("ctl.yml")).unwrap();
    std::os::unix::fs::symlink("n0.yml", cluster.path("ctl.yml")).unwrap();
    wait_named_by(&cluster, ASKING, members::AGENT_FAILS, "in use");

    fs::remove_dir_all(cluster.path("data-n0")).unwrap();
    cluster.start(0);
    let steps = wait_named(&cluster, members::NO_DATA, "no running member has its data");
    assert!(steps.last().unwrap().contains("pgherdctl remove e2e"), "{steps:?}");
    cluster.run_ctl(&["remove", "e2e", "--yes"]);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_cluster_is_advised_the_limit_of_its_primary() {
    let parameters = |limit: u32| json!({"parameters": {"max_connections": limit}});
    let primary = Cluster::healthy(Store::Embedded, &[AgentKind::Pgherd], json!({"postgresql": parameters(60)})).await;
    let upstream = json!({"host": "127.0.0.1", "port": primary.members[0].pg_port});
    let settings = json!({"loop_wait": 2, "standby_cluster": upstream, "postgresql": parameters(30)});
    let mut standby = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], settings);
    standby.start(0);
    let pending = || conditions(&standby, "list").into_iter().find(|it| it["code"] == "RESTART_PENDING");
    standby.run_ctl(&["wait", "--for", "healthy", "--timeout", "90"]);
    standby.until("the pending restart", LONG, async || pending().is_some()).await;
    paste(&standby, pending().unwrap()["next"][0].as_str().unwrap());
    standby.until("a calm check", LONG, async || standby.ctl(&["check"]).status.success()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_and_a_switchover_raise_nothing() {
    let mut cluster = cluster().await;
    cluster.start(2);
    let has_joined = async || {
        assert_quiet(&cluster);
        cluster.is_healthy().await
    };
    cluster.until("the join", LONG, has_joined).await;
    assert_quiet_during(&cluster, &["switchover", "--candidate", "n1", "--yes"]);
    wait_calm(&cluster).await;
    assert!(!is_alerted(&cluster, leader::SEVERAL_PRIMARIES));
}

#[tokio::test(flavor = "multi_thread")]
async fn mistakes_in_the_file_of_a_member_are_named_until_they_are_corrected() {
    let mut cluster = cluster().await;
    let (good, port) = (fs::read_to_string(cluster.path("n1.yml")).unwrap(), cluster.members[1].api_port);
    let reload = |cluster: &Cluster| cluster.signal_agent(1, "HUP");
    cluster.reconfigure(1, |file| {
        file["tags"]["nofailover"] = true.into();
        file["restapi"]["listen"] = format!("0.0.0.0:{port}").into();
        file["postgresql"]["connect_address"] = format!("127.0.0.1:{}", cluster.members[0].pg_port).into();
        file["postgresql"]["pg_hba"] = json!(["local all all trust", "host all all all nonsense"]);
    });
    reload(&cluster);
    wait_named_by(&cluster, &["doctor"], failover::NO_SUCCESSOR, "");
    wait_named_by(&cluster, &["doctor"], access::API_OPEN, "n1");
    wait_named_by(&cluster, &["doctor"], addresses::ADDRESS_UNUSABLE, "n1");
    wait_named_by(&cluster, ASKING, settings::ACCESS_RULES_REJECTED, "nonsense");
    cluster.write("n1.yml", &good);
    reload(&cluster);
    let is_safe = async || conditions(&cluster, "doctor").iter().all(|it| it["severity"] != "critical");
    cluster.until("the end of the findings", LONG, is_safe).await;

    let script = format!("#!/bin/sh\nuntil [ -e {} ]; do sleep 0.2; done\n", cluster.path("go").display());
    let script = cluster.write_script("pre_promote", &script);
    cluster.reconfigure(1, |file| file["postgresql"]["pre_promote"] = json!(script));
    cluster.terminate_agent(1, LONG);
    cluster.start(1);
    wait_calm(&cluster).await;
    cluster.terminate_agent(0, LONG);
    wait_named(&cluster, leader::LEADER_IN_RECOVERY, "n1");
    cluster.write("go", "");
    write(&cluster).await.unwrap();
}
