//! The agents react to events at once. In this test a cycle takes longer than the whole test, and so does the pause
//! between two attempts of a standby to stream: every change has to come from an event.

use std::time::Duration;

use serde_json::{Value, json};

use crate::e2e::synchronous::wait_synchronous;
use crate::support::harness::{AgentKind, Cluster, Store, as_user, pg_bin, stderr};

/// Much shorter than `loop_wait`.
const SOON: Duration = Duration::from_secs(60);

fn settings() -> Value {
    json!({
        "ttl": 320, "loop_wait": 300, "retry_timeout": 5, "synchronous_mode": true,
        "postgresql": {"use_pg_rewind": true, "parameters": {
            "wal_keep_size": "64MB", "wal_retrieve_retry_interval": "1h", "wal_level": "logical"
        }}
    })
}

/// The value of a PostgreSQL parameter.
async fn parameter_value(cluster: &Cluster, i: usize, parameter: &str) -> Option<String> {
    cluster.sql(i, &format!("SHOW {parameter}")).await.ok()?.first()?[0].clone()
}

/// The value of the key `/sync` in etcd.
fn sync(cluster: &Cluster) -> Value {
    let text = cluster.etcdctl(&["get", &cluster.key("sync"), "--print-value-only"]);
    serde_json::from_str(&text).unwrap_or_default()
}

/// The indexes of the members that `/sync` lists as standbys.
fn synchronous(cluster: &Cluster) -> Vec<usize> {
    let sync = sync(cluster);
    let names: Vec<&str> = sync["sync_standby"].as_str().unwrap_or_default().split(',').collect();
    (0..cluster.members.len()).filter(|i| names.contains(&cluster.members[*i].name.as_str())).collect()
}

/// Waits until the cluster is healthy and synchronous. Returns the first synchronous standby.
async fn synchronous_standby(cluster: &Cluster) -> usize {
    cluster.wait_healthy(SOON).await;
    wait_synchronous(cluster).await;
    let mut first = None;
    let is_named = async || {
        first = synchronous(cluster).first().copied();
        first.is_some()
    };
    cluster.until("a standby in /sync", SOON, is_named).await;
    first.unwrap()
}

async fn patch(cluster: &Cluster, change: &Value) {
    let leader = cluster.wait_leader(SOON, |_| true).await;
    cluster.patch_config(leader, change).await;
}

async fn tag(cluster: &Cluster, i: usize, tags: Value) {
    cluster.reconfigure(i, |document| document["tags"] = tags);
    cluster.request("POST", i, "/reload", &json!({})).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_take_effect_without_waiting_for_the_next_cycle() {
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 3], settings());
    (0..3).for_each(|i| cluster.start(i));
    servers_die(&cluster).await;
    settings_change(&cluster).await;
    slots_come_and_go(&cluster).await;
    a_server_is_started_by_hand(&cluster).await;
    members_change(&mut cluster).await;
}

/// The synchronous standby crashes, the primary crashes, and a scheduled switchover is due.
async fn servers_die(cluster: &Cluster) {
    cluster.kill_postmaster(synchronous_standby(cluster).await);
    synchronous_standby(cluster).await;
    let leader = cluster.wait_leader(SOON, |_| true).await;
    cluster.kill_postmaster(leader);
    let next = synchronous_standby(cluster).await;
    let (leader, candidate) = (cluster.wait_leader(SOON, |_| true).await, &cluster.members[next].name);
    // The request must arrive before that time.
    let at = jiff::Timestamp::now() + Duration::from_secs(5);
    let request =
        json!({"leader": cluster.members[leader].name, "candidate": candidate, "scheduled_at": at.to_string()});
    let answer = cluster.request("POST", leader, "/switchover", &request).await;
    assert_eq!(answer.map(|(code, _)| code), Some(202));
    cluster.wait_leader(SOON, |now| now == next).await;
    synchronous_standby(cluster).await;
}

async fn settings_change(cluster: &Cluster) {
    let leader = cluster.wait_leader(SOON, |_| true).await;
    patch(cluster, &json!({"synchronous_mode": "quorum"})).await;
    cluster.until("two voters in /sync", SOON, async || synchronous(cluster).len() == 2).await;
    patch(cluster, &json!({"synchronous_node_count": 2})).await;
    let waits = "ANY 2 (";
    let is_raised = async || {
        let names = parameter_value(cluster, leader, "synchronous_standby_names").await;
        names.is_some_and(|names| names.starts_with(waits)) && sync(cluster)["quorum"] == 0
    };
    cluster.until("commits wait for two standbys", SOON, is_raised).await;
    let feed = json!({"type": "logical", "database": "postgres", "plugin": "test_decoding"});
    patch(cluster, &json!({"synchronous_mode": true, "synchronous_node_count": 1, "slots": {"feed": feed}})).await;
    wait_synchronous(cluster).await;
}

/// A logical slot is configured and copied to all members, then removed from the configuration and dropped.
async fn slots_come_and_go(cluster: &Cluster) {
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'feed'";
    let has_slot = async |i: usize| cluster.sql(i, slots).await.is_ok_and(|rows| rows[0][0].as_deref() == Some("1"));
    for i in 0..3 {
        cluster.until(&format!("n{i} has the slot"), SOON, async || has_slot(i).await).await;
    }
    patch(cluster, &json!({"slots": null})).await;
    for i in 0..3 {
        cluster.until(&format!("n{i} has dropped the slot"), SOON, async || !has_slot(i).await).await;
    }
}

/// In maintenance mode an operator stops a standby and starts it again by hand.
async fn a_server_is_started_by_hand(cluster: &Cluster) {
    let standby = synchronous_standby(cluster).await;
    patch(cluster, &json!({"pause": true})).await;
    cluster.wait_log(standby, "PAUSE: no action", SOON).await;
    let name = &cluster.members[standby].name;
    let key = cluster.key(&format!("members/{name}"));
    for (action, is_up) in [("stop", false), ("start", true)] {
        let done = as_user(&pg_bin().join("pg_ctl"))
            .args([action, "-w", "-D"])
            .arg(cluster.path(&format!("data-{name}")))
            .arg("-l")
            .arg(cluster.path("by-hand.log"))
            .output()
            .unwrap();
        assert!(done.status.success(), "{}\n{}", stderr(&done), cluster.dump());
        let is_reported = async || {
            let member: Value =
                serde_json::from_str(&cluster.etcdctl(&["get", &key, "--print-value-only"])).unwrap_or_default();
            (member["state"] == "running") == is_up
        };
        cluster.until(&format!("{name} reports the state after `{action}`"), SOON, is_reported).await;
    }
    patch(cluster, &json!({"pause": null})).await;
}

/// A reload changes tags, an upstream goes away, and the leader's agent is terminated.
async fn members_change(cluster: &mut Cluster) {
    let before = synchronous_standby(cluster).await;
    let leader = cluster.wait_leader(SOON, |_| true).await;
    let other = (0..3).find(|i| *i != leader && *i != before).unwrap();
    let upstream = json!({"nosync": true, "replicatefrom": cluster.members[other].name});
    tag(cluster, before, upstream).await;
    cluster.until("the other standby is synchronous", SOON, async || synchronous(cluster) == [other]).await;
    cluster.terminate_agent(leader, SOON);
    cluster.wait_leader(SOON, |now| now == other).await;
    cluster.start(leader);
    tag(cluster, before, json!({})).await;
    let standby = synchronous_standby(cluster).await;
    // Agent and server are killed: only the primary's WAL sender notices that the standby is gone.
    cluster.kill_agent(standby);
    cluster.kill_postmaster(standby);
    let is_replaced = async || matches!(synchronous(cluster)[..], [other] if other != standby);
    cluster.until("another synchronous standby", SOON, is_replaced).await;
    cluster.sql(other, "CREATE TABLE acknowledged ()").await.unwrap();
}
