//! The basic scenarios with real etcd and real PostgreSQL: creation, switchover, failures, loss of the DCS.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::e2e::forecast::{Prediction, SuspendedHost, wait_successor, wal_end};
use crate::support::harness::{AgentKind, Cluster, Store, signal};
use crate::support::writer::{Writer, assert_nothing_lost};

const OURS: [AgentKind; 3] = [AgentKind::Pgherd; 3];
const LONG: Duration = Duration::from_secs(60);

fn settings() -> serde_json::Value {
    json!({
        "ttl": 20, "loop_wait": 5, "retry_timeout": 5, "maximum_lag_on_failover": 1_048_576,
        "postgresql": {"use_pg_rewind": true, "parameters": {"max_wal_size": "256MB", "wal_keep_size": "64MB"}}
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_outlasts_the_loss_of_agents_and_of_the_dcs() {
    let mut cluster = Cluster::healthy(Store::Etcd, &OURS, settings()).await;
    roles_and_configuration_are_reported(&cluster).await;
    a_restarted_agent_adopts_its_running_server(&mut cluster).await;
    a_terminated_agent_hands_the_leadership_over(&mut cluster).await;
    a_lost_dcs_makes_the_primary_read_only_until_it_is_back(&mut cluster).await;
}

async fn roles_and_configuration_are_reported(cluster: &Cluster) {
    let leader = cluster.wait_leader(LONG, |_| true).await;
    let replica = (leader + 1) % 3;
    for (member, path, expected) in [
        (leader, "/primary", 200),
        (replica, "/primary", 503),
        (replica, "/replica", 200),
        (replica, "/readiness", 200),
        (leader, "/liveness", 200),
    ] {
        // A replica whose server does not answer within milliseconds gets no clients.
        let is_so = async || cluster.get(member, path).await.is_some_and(|(code, _)| code == expected);
        cluster.until(&format!("{expected} from {path}"), LONG, is_so).await;
    }
    let (_, body) = cluster.get(leader, "/cluster").await.unwrap();
    let view: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(view["members"].as_array().unwrap().len(), 3);
    assert_eq!(view["scope"], "e2e");
    let (code, config) = cluster.get(leader, "/config").await.unwrap();
    assert_eq!(code, 200);
    assert_eq!(serde_json::from_str::<serde_json::Value>(&config).unwrap()["loop_wait"], 5);
    // Every replica streams through its own slot.
    let slots = "SELECT FROM pg_replication_slots WHERE active";
    let all_active = async || cluster.sql(leader, slots).await.is_ok_and(|rows| rows.len() == 2);
    cluster.until("two active slots", LONG, all_active).await;
}

async fn a_restarted_agent_adopts_its_running_server(cluster: &mut Cluster) {
    let leader = cluster.wait_leader(LONG, |_| true).await;
    let before = cluster.postmaster(leader).unwrap();
    cluster.kill_agent(leader);
    cluster.start(leader);
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.postmaster(leader), Some(before), "the server was not restarted");
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, leader);
}

async fn a_terminated_agent_hands_the_leadership_over(cluster: &mut Cluster) {
    let leader = cluster.wait_leader(LONG, |_| true).await;
    let writer = Writer::start(cluster).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    cluster.terminate_agent(leader, LONG);
    assert_eq!(cluster.postmaster(leader), None, "the server ends with its agent");
    cluster.wait_leader(LONG, |now| now != leader).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    assert_nothing_lost(cluster, writer.finish().await).await;
    cluster.start(leader);
    cluster.wait_healthy(LONG).await;
}

async fn a_lost_dcs_makes_the_primary_read_only_until_it_is_back(cluster: &mut Cluster) {
    let leader = cluster.wait_leader(LONG, |_| true).await;
    cluster.stop_store();
    cluster.until("the end of the primary", LONG, async || cluster.is_standby(leader).await == Some(true)).await;
    cluster.start_store();
    cluster.wait_healthy(LONG).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_loses_nothing_and_the_old_leader_follows() {
    let cluster = Cluster::healthy(Store::Etcd, &OURS, settings()).await;
    let leader = cluster.wait_leader(LONG, |_| true).await;
    let candidate = (leader + 1) % 3;
    let writer = Writer::start(&cluster).await;
    let began = Instant::now();
    writer.wait_acknowledged_after(began, LONG).await;
    let body = json!({"leader": cluster.members[leader].name, "candidate": cluster.members[candidate].name});
    let answer = crate::support::harness::http_within(
        LONG,
        "POST",
        cluster.members[leader].api_port,
        "/switchover",
        Some(body.to_string()),
    )
    .await;
    let message = format!("Successfully switched over to \"{}\"", cluster.members[candidate].name);
    assert_eq!(answer, Some((200, message)), "{}", cluster.dump());
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, candidate);
    cluster.wait_healthy(LONG).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    assert_nothing_lost(&cluster, writer.finish().await).await;
    // A member shows the history that it read last.
    let is_recorded = async || {
        let text = cluster.get(candidate, "/history").await.map(|(_, text)| text).unwrap_or_default();
        let history: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        history[0][4] == cluster.members[candidate].name.as_str()
    };
    cluster.until("the new leader in the history", LONG, is_recorded).await;
    cluster.assert_journals_replay().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_postmaster_is_restarted_and_keeps_leading() {
    let cluster = Cluster::healthy(Store::Etcd, &OURS, settings()).await;
    let leader = cluster.wait_leader(LONG, |_| true).await;
    let writer = Writer::start(&cluster).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    let prediction = Prediction::of(&cluster, "server");
    let killed = Instant::now();
    cluster.kill_postmaster(leader);
    writer.wait_acknowledged_after(killed + Duration::from_millis(200), LONG).await;
    prediction.check(&cluster, leader).await;
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, leader);
    assert_nothing_lost(&cluster, writer.finish().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_leader_is_replaced_and_rejoins() {
    let mut cluster = Cluster::healthy(Store::Etcd, &OURS, settings()).await;
    let leader = cluster.wait_leader(LONG, |_| true).await;
    // The standbys receive no more WAL, so that some is lost with the host.
    cluster.sql(leader, "CREATE TABLE lost (id int)").await.unwrap();
    cluster.wait_healthy(LONG).await;
    for sender in cluster.sql(leader, "SELECT pid FROM pg_stat_replication").await.unwrap() {
        signal(sender[0].as_ref().unwrap().parse().unwrap(), "STOP");
    }
    cluster.sql(leader, "INSERT INTO lost SELECT generate_series(1, 1000)").await.unwrap();
    let (prediction, end) = loop {
        let (end, prediction) = (wal_end(&cluster, leader).await, Prediction::of(&cluster, "host"));
        if wal_end(&cluster, leader).await == end {
            break (prediction, end);
        }
    };
    let host = SuspendedHost::of(&cluster, leader);
    let new = wait_successor(&cluster, leader).await;
    prediction.check(&cluster, new).await;
    prediction.check_lost_bytes(&cluster, new, end).await;
    drop(host);
    cluster.kill_agent(leader);
    cluster.sql(new, "CREATE TABLE after_failover (id int)").await.unwrap();
    cluster.start(leader);
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, new);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_member_is_cloned_and_a_deleted_replica_is_cloned_again() {
    let mut cluster = Cluster::healthy(Store::Embedded, &[AgentKind::Pgherd, AgentKind::Pgherd], settings()).await;
    let leader = cluster.wait_leader(LONG, |_| true).await;
    let replica = 1 - leader;
    cluster.terminate_agent(replica, LONG);
    std::fs::remove_dir_all(cluster.path(&format!("data-{}", cluster.members[replica].name))).unwrap();
    cluster.start(replica);
    cluster.wait_healthy(LONG).await;
}
