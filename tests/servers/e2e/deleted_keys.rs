//! All keys of a running cluster are deleted from the DCS.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::e2e::synchronous::wait_synchronous;
use crate::support::harness::{AgentKind, Cluster, Store, stdout};
use crate::support::writer::{Writer, assert_nothing_lost};

const OURS: [AgentKind; 3] = [AgentKind::Pgherd; 3];
const LONG: Duration = Duration::from_secs(60);
const UNKNOWN_CLUSTER: &str = "the DCS does not know this cluster";
const ADVICE: &str = "pgherdctl failover e2e --candidate";

fn delete_keys(cluster: &Cluster) {
    cluster.etcdctl(&["del", "--prefix", &cluster.key("")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_restores_the_keys_and_no_replica_promotes_itself() {
    let settings = json!({
        "ttl": 15, "loop_wait": 2, "retry_timeout": 6, "synchronous_mode": true,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB", "wal_retrieve_retry_interval": "200ms"}}
    });
    let mut cluster = Cluster::healthy(Store::Etcd, &OURS, settings).await;
    wait_synchronous(&cluster).await;
    let writer = Writer::start(&cluster).await;
    let leader = cluster.wait_leader(LONG, |_| true).await;
    cluster.patch_config(leader, &json!({"primary_start_timeout": 111})).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    primary_restores_the_keys(&cluster, &writer, leader).await;
    let candidate = replicas_wait_without_keys_and_primary(&mut cluster, leader).await;

    cluster.run_ctl(&["failover", "e2e", "--candidate", &cluster.members[candidate].name, "--force"]);
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, candidate);
    let promotion = "because a manual failover asked for it";
    cluster.wait_log(candidate, promotion, LONG).await;
    assert_eq!(cluster.count_in_log(candidate, promotion), 1, "{}", cluster.dump());
    cluster.start(leader);
    cluster.wait_healthy(LONG).await;
    wait_synchronous(&cluster).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, candidate);
    assert!(cluster.key_in_etcd("initialize").is_some());
    assert_nothing_lost(&cluster, writer.finish().await).await;
    cluster.assert_journals_replay().await;
}

/// Only the keys are deleted: the primary writes them again, in an order that is safe at every step.
async fn primary_restores_the_keys(cluster: &Cluster, writer: &Writer, leader: usize) {
    let timeline = cluster.timeline(leader).await;
    let waited_for = cluster.sql(leader, "SHOW synchronous_standby_names").await;
    let before = cluster.key_in_etcd("leader").unwrap()["create_revision"].as_i64().unwrap();
    delete_keys(cluster);
    let deleted_at = Instant::now();
    let made = |name: &str| cluster.key_in_etcd(name).and_then(|key| key["create_revision"].as_i64());
    cluster.until("the last key", LONG, async || made("initialize").is_some_and(|at| at > before)).await;
    let [first, sync, config, last] = ["leader", "sync", "config", "initialize"].map(|name| made(name).unwrap());
    assert!(before < first && first < sync && first < config && sync < last && config < last, "{}", cluster.dump());
    // Commits go on waiting for the same standby.
    let names = "synchronous_standby_names";
    assert_eq!(cluster.sql(leader, &format!("SHOW {names}")).await, waited_for, "{}", cluster.dump());
    assert_eq!(cluster.count_in_log(leader, &format!("Assigning {names} to ''")), 0, "{}", cluster.dump());
    writer.wait_acknowledged_after(deleted_at + Duration::from_millis(100), LONG).await;
    cluster.wait_healthy(LONG).await;
    wait_synchronous(cluster).await;
    let now = cluster.wait_leader(LONG, |_| true).await;
    assert_eq!((now, writer.interruptions()), (leader, 0), "{}", cluster.dump());
    assert_eq!(cluster.timeline(leader).await, timeline);
    let (_, config) = cluster.get(leader, "/config").await.unwrap();
    assert!(config.contains("111"), "later changes of the configuration were restored as well: {config}");
}

/// Keys and primary are lost at the same time. The replicas, also restarted ones, wait and report what an operator has
/// to do. Returns the synchronous standby.
async fn replicas_wait_without_keys_and_primary(cluster: &mut Cluster, leader: usize) -> usize {
    let (_, view) = cluster.get(leader, "/cluster").await.unwrap();
    let view: Value = serde_json::from_str(&view).unwrap();
    let members = view["members"].as_array().unwrap();
    let synchronous = members.iter().find(|member| member["role"] == "sync_standby").expect("a synchronous standby");
    let name = synchronous["name"].as_str().unwrap();
    let candidate = cluster.members.iter().position(|member| member.name == name).unwrap();
    let other = (0..3).find(|i| *i != leader && *i != candidate).unwrap();
    // The suspended agent cannot restore the keys. The guard would release the leader key if it saw both die first.
    cluster.signal_agent(leader, "STOP");
    delete_keys(cluster);
    cluster.kill_agent(leader);
    cluster.kill_postmaster(leader);
    for member in [candidate, other] {
        cluster.wait_log(member, UNKNOWN_CLUSTER, LONG).await;
        let advice = async || cluster.status(member).await.is_some_and(|s| s["advice"].to_string().contains(ADVICE));
        cluster.until("the advice in /patroni", LONG, advice).await;
    }
    // One restarted agent finds a running standby, another one has to start the stopped standby.
    for with_server in [false, true] {
        let logged = cluster.count_in_log(other, UNKNOWN_CLUSTER);
        cluster.kill_agent(other);
        if with_server {
            cluster.kill_postmaster(other);
        }
        cluster.start(other);
        // Several cycles.
        cluster
            .until("three more log lines", LONG, async || cluster.count_in_log(other, UNKNOWN_CLUSTER) >= logged + 3)
            .await;
        cluster.until("the standby", LONG, async || cluster.is_standby(other).await == Some(true)).await;
        assert!(!cluster.agent_has_ended(other), "{}", cluster.dump());
    }
    let is_listed = async || {
        let list = stdout(&cluster.ctl(&["list"]));
        list.contains("there is no leader.") && list.contains(ADVICE)
    };
    cluster.until("the advice in `list`", LONG, is_listed).await;
    assert_eq!(cluster.is_standby(candidate).await, Some(true), "{}", cluster.dump());
    assert!(cluster.key_in_etcd("leader").is_none(), "{}", cluster.dump());
    assert!(cluster.key_in_etcd("initialize").is_none(), "{}", cluster.dump());
    candidate
}
