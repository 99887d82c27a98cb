//! Synchronous and quorum commit: acknowledged rows survive every kind of leader change.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::e2e::forecast::Prediction;
use crate::support::harness::{AgentKind, Cluster, Store, signal};
use crate::support::wait::Wait;
use crate::support::writer::{Writer, assert_nothing_lost};

mod waits;

const OURS: [AgentKind; 3] = [AgentKind::Pgherd; 3];
const LONG: Duration = Duration::from_secs(60);

/// The number of leader changes in each mode.
const CHANGES: usize = 10;

fn settings(mode: &Value) -> Value {
    json!({
        "ttl": 20, "loop_wait": 2, "retry_timeout": 5, "synchronous_mode": mode, "primary_start_timeout": 0,
        "maximum_lag_on_failover": 104_857_600,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB", "wal_retrieve_retry_interval": "200ms"}}
    })
}

/// Waits until the leader lists a synchronous standby and commits wait for it, so that an election loses no
/// acknowledged row. Both must be true in four checks in a row: right after a restart they may be left from before.
pub async fn wait_synchronous(cluster: &Cluster) {
    let mut wait = Wait::at_most(LONG).every(Duration::from_millis(50));
    let mut successes = 0;
    while successes < 4 {
        let leader = cluster.wait_leader(LONG, |_| true).await;
        let view = cluster.get(leader, "/cluster").await.map(|(_, body)| body).unwrap_or_default();
        let waits = "SELECT count(*) FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')";
        let waits = cluster.sql(leader, waits).await.is_ok_and(|rows| rows[0][0].as_deref() != Some("0"));
        let is_listed = view.contains("sync_standby") || view.contains("quorum_standby");
        successes = if waits && is_listed { successes + 1 } else { 0 };
        assert!(wait.pause().await, "no synchronous standby\n{}", cluster.dump());
    }
}

/// Changes the leader in one of five ways.
async fn change_leader(cluster: &mut Cluster, leader: usize, way: usize) {
    match way {
        0 => {
            cluster.kill_agent(leader);
            cluster.kill_postmaster(leader);
            cluster.expire_leader_key();
        }
        1 => {
            cluster.run_ctl(&["switchover", "e2e", "--leader", &cluster.members[leader].name, "--force"]);
        }
        2 => cluster.kill_postmaster(leader),
        3 => cluster.terminate_agent(leader, LONG),
        _ => {
            let candidate = &cluster.members[(leader + 1) % 3].name;
            cluster.run_ctl(&["failover", "e2e", "--candidate", candidate, "--force"]);
        }
    }
    cluster.wait_leader(LONG, |now| now != leader).await;
    if matches!(way, 0 | 3) {
        cluster.start(leader);
    }
}

/// A restarted agent keeps `synchronous_standby_names`; it is never weakened.
async fn agent_is_replaced(cluster: &mut Cluster) {
    let leader = cluster.wait_leader(LONG, |_| true).await;
    let shown = "SHOW synchronous_standby_names";
    let standbys: Vec<String> =
        (0..OURS.len()).filter(|i| *i != leader).map(|i| cluster.members[i].name.clone()).collect();
    let mut names = String::new();
    // In quorum mode, the leader adds the standbys one after the other.
    let is_complete = async || {
        names = cluster.sql(leader, shown).await.ok().and_then(|rows| rows[0][0].clone()).unwrap_or_default();
        match names.strip_prefix("ANY ") {
            Some(quorum) => quorum.starts_with("1 (") && standbys.iter().all(|standby| quorum.contains(standby)),
            None => !names.is_empty(),
        }
    };
    cluster.until("all synchronous standbys", LONG, is_complete).await;
    let names = [[Some(names)]];
    cluster.kill_agent(leader);
    cluster.start(leader);
    let mut wait = Wait::at_most(LONG).every(Duration::from_millis(20));
    while !cluster.is_healthy().await {
        assert!(wait.pause().await, "{}", cluster.dump());
        // A busy server may be late to accept a connection.
        if let Ok(now) = cluster.sql(leader, shown).await {
            assert_eq!(now, names, "{}", cluster.dump());
        }
    }
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, leader);
    assert_eq!(cluster.sql(leader, shown).await.unwrap(), names);
}

async fn acknowledged_rows_survive(mode: Value) {
    let mut cluster = Cluster::healthy(Store::Etcd, &OURS, settings(&mode)).await;
    wait_synchronous(&cluster).await;
    let writer = Writer::start(&cluster).await;
    for change in 0..CHANGES {
        writer.wait_acknowledged_after(Instant::now(), LONG).await;
        let leader = cluster.wait_leader(LONG, |_| true).await;
        let way = change % 5;
        let fault = match way {
            // The guard of the killed agent continues.
            0 => Some("agent"),
            2 => Some("server"),
            _ => None,
        };
        // In quorum mode, the standby wins that is ahead at that moment.
        let prediction = fault.filter(|_| mode == json!(true)).map(|fault| Prediction::of(&cluster, fault));
        change_leader(&mut cluster, leader, way).await;
        if let Some(prediction) = prediction {
            prediction.check(&cluster, cluster.wait_leader(LONG, |now| now != leader).await).await;
        }
        writer.wait_acknowledged_after(Instant::now(), LONG).await;
        cluster.wait_healthy(LONG).await;
        wait_synchronous(&cluster).await;
    }
    agent_is_replaced(&mut cluster).await;
    assert_nothing_lost(&cluster, writer.finish().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn synchronous_mode_loses_no_acknowledged_row() {
    acknowledged_rows_survive(json!(true)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quorum_commit_loses_no_acknowledged_row() {
    acknowledged_rows_survive(json!("quorum")).await;
}

/// In strict mode, a new leader without any standby acknowledges nothing. So the last synchronous members may take over
/// from it, also if it was elected just after it became synchronous itself.
async fn last_standby_may_return(mode: Value) {
    let mut settings = settings(&mode);
    settings["synchronous_mode_strict"] = json!(true);
    let mut cluster = Cluster::new(Store::Etcd, &OURS[..2], settings);
    cluster.start(0);
    cluster.wait_leader(LONG, |now| now == 0).await;
    cluster.start(1);
    let lists = |cluster: &Cluster, leader: &str, standby: &str| {
        let text = cluster.etcdctl(&["get", &cluster.key("sync"), "--print-value-only"]);
        let sync: Value = serde_json::from_str(&text).unwrap_or_default();
        sync["leader"] == leader && sync["sync_standby"] == standby
    };
    cluster.until("a synchronous standby", LONG, async || lists(&cluster, "n0", "n1")).await;
    cluster.terminate_agent(0, LONG);
    cluster.wait_leader(LONG, |now| now == 1).await;
    cluster.until("the old leader in /sync", LONG, async || lists(&cluster, "n1", "n0")).await;
    let shown = cluster.sql(1, "SHOW synchronous_standby_names").await.unwrap();
    assert!(shown[0][0].as_deref().is_some_and(|names| names.contains("n0")), "{shown:?}\n{}", cluster.dump());

    // The new leader is lost before a standby has returned.
    cluster.kill_agent(1);
    cluster.kill_postmaster(1);
    cluster.expire_leader_key();
    cluster.start(0);
    cluster.wait_leader(LONG, |now| now == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_synchronous_standby_may_take_over_from_a_leader_without_standbys() {
    last_standby_may_return(json!(true)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_voter_may_take_over_from_a_leader_without_standbys() {
    last_standby_may_return(json!("quorum")).await;
}

/// After a crash, a standby accepts connections before it has replayed what it has confirmed. A delay makes that moment
/// last for the whole test, and the election must not wait for its end.
#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_still_replays_elects_no_member_that_lacks_its_commits() {
    let mut cluster = Cluster::new(Store::Etcd, &OURS, settings(&json!("quorum")));
    cluster.reconfigure(1, |file| file["postgresql"]["recovery_conf"] = json!({"recovery_min_apply_delay": "1h"}));
    cluster.start(0);
    cluster.wait_leader(LONG, |now| now == 0).await;
    (1..3).for_each(|member| cluster.start(member));
    let has_voters = async || cluster.etcdctl(&["get", &cluster.key("sync"), "--print-value-only"]).contains("n1,n2");
    cluster.until("both voters", LONG, has_voters).await;
    cluster.sql(0, "CREATE TABLE on_all ()").await.unwrap();
    cluster.until("the first table", LONG, async || cluster.sql(2, "TABLE on_all").await.is_ok()).await;
    let receiver = cluster.sql(2, "SELECT pid FROM pg_stat_wal_receiver").await.unwrap();
    let receiver = receiver[0][0].as_deref().unwrap().parse().unwrap();
    signal(receiver, "STOP");
    cluster.sql(0, "CREATE TABLE confirmed ()").await.unwrap();
    (0..3).rev().for_each(|member| cluster.kill_agent(member));
    signal(receiver, "KILL");
    (0..3).for_each(|member| cluster.kill_postmaster(member));
    cluster.expire_leader_key();
    (1..3).for_each(|member| cluster.start(member));
    let leader = cluster.wait_leader(2 * LONG, |now| now != 0).await;
    assert!(cluster.sql(leader, "TABLE confirmed").await.is_ok(), "{}", cluster.dump());
}
