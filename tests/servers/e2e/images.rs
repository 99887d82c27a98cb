//! Data that are not the cluster's present ones: from an image of the disk, or from another cluster.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::harness::{AgentKind, Cluster, Store, signal, stderr, stdout};

const LONG: Duration = Duration::from_secs(90);

fn settings(mode: &Value) -> Value {
    json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 5, "synchronous_mode": mode, "postgresql": {"use_pg_rewind": true}})
}

fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    let output = Command::new("cp").arg("-a").args([from, to]).output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
}

/// Copies the data of a running member as a snapshot of its disk does, with or without the DCS.
fn take_image(cluster: &Cluster, i: usize, with_dcs: bool) {
    let processes = [vec![cluster.agent(i)], cluster.server_processes(i)].concat();
    processes.iter().for_each(|pid| signal(*pid, "STOP"));
    copy(&cluster.path(&format!("data-n{i}")), &cluster.path("image"));
    if with_dcs {
        cluster.back_up_store();
    }
    processes.iter().for_each(|pid| signal(*pid, "CONT"));
}

/// The host loses power, and boots from the image.
async fn return_from_image(cluster: &mut Cluster, i: usize, with_dcs: bool) {
    let processes: Vec<u32> = cluster.guard(i).into_iter().chain(cluster.server_processes(i)).collect();
    cluster.signal_agent(i, "STOP");
    processes.iter().for_each(|pid| signal(*pid, "KILL"));
    cluster.kill_agent(i);
    for pid in processes {
        cluster.wait_process_ended(pid, LONG).await;
    }
    copy(&cluster.path("image"), &cluster.path(&format!("data-n{i}")));
    if with_dcs {
        cluster.restore_store();
    }
    cluster.start(i);
}

async fn rows(cluster: &Cluster, i: usize) -> Option<String> {
    cluster.sql(i, "SELECT count(*) FROM t").await.ok()?[0][0].clone()
}

async fn write_rows(cluster: &Cluster, leader: usize) {
    cluster.sql(leader, "INSERT INTO t SELECT generate_series(1, 1000)").await.unwrap();
    for i in 0..cluster.members.len() {
        cluster.until("the rows", LONG, async || rows(cluster, i).await.as_deref() == Some("1000")).await;
    }
}

/// Waits until every member has the rows, and one that is written afterwards. No primary may lack them before.
async fn assert_rows_survive(cluster: &Cluster) -> usize {
    let is_healthy = async || {
        for i in 0..cluster.members.len() {
            let seen = cluster.sql(i, "SELECT pg_is_in_recovery() OR count(*) = 1000 FROM t").await;
            cluster.assert_safe(!seen.is_ok_and(|it| it[0][0].as_deref() == Some("f")), "a primary lacks the rows");
        }
        cluster.is_healthy().await
    };
    cluster.until("a healthy cluster", LONG, is_healthy).await;
    let leader = cluster.wait_leader(LONG, |_| true).await;
    cluster.assert_safe(rows(cluster, leader).await.as_deref() == Some("1000"), "the leader lacks the rows");
    cluster.sql_within(LONG, leader, "INSERT INTO t VALUES (0)").await.unwrap();
    for i in 0..cluster.members.len() {
        cluster.until("the next row", LONG, async || rows(cluster, i).await.as_deref() == Some("1001")).await;
    }
    leader
}

async fn cluster_with_table(count: usize, mode: Value) -> (Cluster, usize) {
    let cluster = Cluster::healthy(Store::Etcd, &vec![AgentKind::Pgherd; count], settings(&mode)).await;
    let leader = cluster.settled_leader(LONG).await;
    cluster.sql(leader, "CREATE TABLE t (a int)").await.unwrap();
    (cluster, leader)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_returns_from_an_image_with_the_dcs_loses_no_row() {
    let (mut cluster, leader) = cluster_with_table(2, json!("quorum")).await;
    cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
    take_image(&cluster, leader, true);
    write_rows(&cluster, leader).await;
    return_from_image(&mut cluster, leader, true).await;
    assert_rows_survive(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_from_an_image_fetches_the_rows_from_a_standby_that_must_not_lead() {
    let (mut cluster, leader) = cluster_with_table(2, json!(false)).await;
    cluster.reconfigure(1 - leader, |file| file["tags"] = json!({"nofailover": true}));
    cluster.signal_agent(1 - leader, "HUP");
    let is_tagged = async || cluster.status(1 - leader).await.is_some_and(|it| it["tags"]["nofailover"] == true);
    cluster.until("the tag", LONG, is_tagged).await;
    take_image(&cluster, leader, false);
    write_rows(&cluster, leader).await;
    return_from_image(&mut cluster, leader, false).await;
    assert_eq!(assert_rows_survive(&cluster).await, leader);
}

/// Its crash recovery must not write a checkpoint into WAL that the cluster has continued.
#[tokio::test(flavor = "multi_thread")]
async fn a_former_leader_from_an_image_follows_its_successor() {
    let (mut cluster, first) = cluster_with_table(2, json!(false)).await;
    take_image(&cluster, first, false);
    write_rows(&cluster, first).await;
    cluster.switch_to(1 - first, LONG).await;
    return_from_image(&mut cluster, first, false).await;
    assert_eq!(assert_rows_survive(&cluster).await, 1 - first);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_operator_chooses_if_only_the_dcs_knows_of_the_missing_rows() {
    let (mut cluster, only) = cluster_with_table(1, json!(false)).await;
    take_image(&cluster, only, false);
    write_rows(&cluster, only).await;
    let position = async || cluster.status(only).await.unwrap()["xlog"]["location"].as_u64().unwrap();
    let written = position().await;
    let is_published = async || {
        // A position at the end of a page proves nothing.
        cluster.sql(only, "SELECT txid_current()").await.unwrap();
        let status = cluster.etcdctl(&["get", &cluster.key("status"), "--print-value-only"]);
        let optime = serde_json::from_str::<Value>(&status).unwrap()["optime"].as_u64().unwrap();
        optime >= written && !optime.is_multiple_of(1024)
    };
    cluster.until("the position in the DCS", LONG, is_published).await;
    return_from_image(&mut cluster, only, false).await;
    let command = format!("pgherdctl failover {} --candidate n0", cluster.scope);
    let is_advised = async || {
        cluster.assert_safe(cluster.is_standby(only).await != Some(false), "a primary lacks the rows");
        let explained = stdout(&cluster.ctl(&["explain", &cluster.scope]));
        explained.split_whitespace().collect::<Vec<_>>().join(" ").contains(&command)
    };
    cluster.until("the advice", LONG, is_advised).await;
    cluster.run_ctl(&command.split(' ').skip(1).chain(["--yes"]).collect::<Vec<_>>());
    cluster.wait_leader(LONG, |_| true).await;
    assert_eq!(rows(&cluster, only).await.as_deref(), Some("0"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_moves_to_another_cluster_leads_it() {
    let (mut cluster, leader) = cluster_with_table(2, json!(false)).await;
    let moved = 1 - leader;
    let file = cluster.path(&format!("data-n{moved}/pgherd.members.json"));
    let knows_leader = async || fs::read_to_string(&file).is_ok_and(|text| text.contains("\"leads\":true"));
    cluster.until("the note of the leader's name", LONG, knows_leader).await;
    cluster.terminate_agent(moved, LONG);
    fs::remove_file(cluster.path(&format!("data-n{moved}/patroni.dynamic.json"))).unwrap();
    let remote = json!({"host": "127.0.0.1", "port": cluster.members[leader].pg_port});
    cluster.reconfigure(moved, |file| {
        file["scope"] = json!("copy");
        file["bootstrap"]["dcs"]["standby_cluster"] = remote;
    });
    cluster.start(moved);
    let leads = async || cluster.get(moved, "/standby_leader").await.is_some_and(|(code, _)| code == 200);
    cluster.until("the standby leader", LONG, leads).await;
}

/// Each change leaves a member that looks complete. It must neither run nor replace its data until it is undone.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_waits_for_a_missing_tablespace_and_for_its_address() {
    let mut cluster = Cluster::healthy(Store::Embedded, &[AgentKind::Pgherd], settings(&json!(false))).await;
    cluster.make_dir("space");
    let (space, away) = (cluster.path("space"), cluster.path("away"));
    cluster.sql(0, &format!("CREATE TABLESPACE space LOCATION '{}'", space.display())).await.unwrap();
    cluster.sql(0, "CREATE TABLE t TABLESPACE space AS SELECT 1").await.unwrap();
    cluster.terminate_agent(0, LONG);
    fs::rename(&space, &away).unwrap();
    cluster.start(0);
    cluster.wait_log(0, &format!("{} is missing", space.display()), LONG).await;
    assert!(cluster.server_processes(0).is_empty());
    fs::rename(&away, &space).unwrap();
    cluster.wait_leader(LONG, |_| true).await;
    cluster.assert_rows(rows(&cluster, 0).await.as_deref(), Some("1"));

    // The data of a host that had an address of TEST-NET-3. Nothing is sent to it.
    cluster.terminate_agent(0, LONG);
    let file = cluster.path("data-n0/pgherd.members.json");
    let noted = fs::read_to_string(&file).unwrap();
    fs::write(&file, noted.replace(r#""host_address":"127.0.0.1""#, r#""host_address":"203.0.113.77""#)).unwrap();
    cluster.reconfigure(0, |config| config["restapi"]["connect_address"] = json!("203.0.113.77:8008"));
    cluster.start(0);
    cluster.wait_log(0, "does not start while its address 203.0.113.77 is not on this host", LONG).await;
    assert!(cluster.server_processes(0).is_empty());
}
