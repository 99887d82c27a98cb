//! Maintenance mode: the agents leave the servers to the operator.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::harness::{AgentKind, Cluster, Store, as_user, is_running, pg_bin, stderr, stdout};

const LONG: Duration = Duration::from_secs(60);
const DOWN: &str = "PAUSE: postgres is not running";

async fn writes(cluster: &Cluster, i: usize) -> bool {
    cluster.sql(i, "CREATE TABLE IF NOT EXISTS here (i int); INSERT INTO here VALUES (1)").await.is_ok()
}

/// Restarts the agent of a member whose server is down, and waits until it has logged that in several cycles.
async fn assert_stays_down(cluster: &mut Cluster, i: usize) {
    let logged = cluster.count_in_log(i, DOWN);
    cluster.kill_agent(i);
    cluster.start(i);
    cluster.until("three more log lines", LONG, async || cluster.count_in_log(i, DOWN) >= logged + 3).await;
    assert!(cluster.sql(i, "SELECT 1").await.is_err(), "{}", cluster.dump());
    assert_eq!(cluster.status(i).await.unwrap()["pause"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn maintenance_mode_leaves_the_servers_to_the_operator() {
    let settings = json!({
        "ttl": 15, "loop_wait": 1, "retry_timeout": 6,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB", "wal_retrieve_retry_interval": "200ms"}}
    });
    let mut cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 2], settings).await;
    let a = cluster.wait_leader(LONG, |_| true).await;
    let b = 1 - a;
    cluster.run_ctl(&["pause", "--wait"]);
    killed_leader_stays_down(&mut cluster, a, b).await;
    operator_moves_the_leader(&mut cluster, a, b).await;
    agent_ends_and_returns(&mut cluster, a, b).await;
    operator_works_on_the_servers(&cluster, a, b).await;
    nothing_else_touches_the_primary(&mut cluster, a).await;
    // It ends by itself, although the agents restart before that.
    let before = cluster.postmaster(a);
    cluster.run_ctl(&["pause", "--for", "3s"]);
    for i in [a, b] {
        cluster.kill_agent(i);
        cluster.start(i);
    }
    cluster
        .until("the end of maintenance mode", LONG, async || !cluster.run_ctl(&["list"]).contains("maintenance mode"))
        .await;
    cluster.wait_healthy(LONG).await;
    assert_eq!((cluster.wait_leader(LONG, |_| true).await, cluster.postmaster(a)), (a, before), "{}", cluster.dump());
    assert!(!cluster.run_ctl(&["show-config"]).contains("pause"), "{}", cluster.dump());
    cluster.assert_journals_replay().await;
}

/// No agent starts the killed server, and no other member takes over. A restarted agent does not either.
async fn killed_leader_stays_down(cluster: &mut Cluster, a: usize, b: usize) {
    cluster.kill_postmaster(a);
    cluster.wait_log(a, "PAUSE: removed leader lock because postgres is not running", LONG).await;
    let states = async || {
        let (_, text) = cluster.get(b, "/cluster").await?;
        let view: Value = serde_json::from_str(&text).ok()?;
        Some((cluster.status(a).await?["state"].clone(), view["members"][a]["state"].clone()))
    };
    cluster
        .until("the state `stopped`", LONG, async || states().await == Some((json!("stopped"), json!("stopped"))))
        .await;
    let alone = format!("PAUSE: no action. I am ({})", cluster.members[b].name);
    let logged = cluster.count_in_log(b, &alone);
    assert_stays_down(cluster, a).await;
    cluster.until("nothing to do", LONG, async || cluster.count_in_log(b, &alone) > logged + 1).await;
    assert!(cluster.leader().await.is_none() && !writes(cluster, b).await, "{}", cluster.dump());
    assert!(cluster.run_ctl(&["list"]).contains("maintenance mode is on"));
}

/// The leadership moves by request to a named member, and back. The old leader of a switchover becomes a standby; a
/// killed server stays down.
async fn operator_moves_the_leader(cluster: &mut Cluster, a: usize, b: usize) {
    let (old, new) = (cluster.members[a].name.clone(), cluster.members[b].name.clone());
    cluster.run_ctl(&["failover", "e2e", "--candidate", &new, "--force"]);
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, b);
    assert_stays_down(cluster, a).await;
    cluster.run_ctl(&["reinit", "e2e", &old, "--force", "--wait"]);
    cluster.wait_healthy(LONG).await;
    let refused = cluster.ctl(&["switchover", "e2e", "--leader", &new, "--force"]);
    assert!(!refused.status.success(), "{}", stdout(&refused));
    cluster.run_ctl(&["switchover", "e2e", "--leader", &new, "--candidate", &old, "--force"]);
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, a, "{}", cluster.dump());
}

/// A terminated agent leaves the server running and the leader key in place. The key expires with its lease; no other
/// member takes it, and neither the lease nor the guard stops the primary.
async fn agent_ends_and_returns(cluster: &mut Cluster, a: usize, b: usize) {
    let postmaster = cluster.postmaster(a).unwrap();
    let timeline = cluster.status(b).await.unwrap()["timeline"].clone();
    cluster.terminate_agent(a, LONG);
    assert!(cluster.key_in_etcd("leader").is_some() && is_running(postmaster), "{}", cluster.dump());
    cluster.until("the end of the lease", LONG, async || cluster.key_in_etcd("leader").is_none()).await;
    let alone = format!("PAUSE: no action. I am ({})", cluster.members[b].name);
    let logged = cluster.count_in_log(b, &alone);
    cluster.until("nothing to do", LONG, async || cluster.count_in_log(b, &alone) > logged + 1).await;
    assert!(writes(cluster, a).await && !writes(cluster, b).await, "{}", cluster.dump());
    assert!(cluster.key_in_etcd("leader").is_none());
    cluster.start(a);
    cluster.wait_healthy(LONG).await;
    assert_eq!(
        (cluster.wait_leader(LONG, |_| true).await, cluster.postmaster(a)),
        (a, Some(postmaster)),
        "{}",
        cluster.dump()
    );
    assert_eq!(cluster.status(b).await.unwrap()["timeline"], timeline);
}

/// The agents keep changes that were made by hand, execute requests, and maintain their own slots.
async fn operator_works_on_the_servers(cluster: &Cluster, a: usize, b: usize) {
    // Unknown slots are kept, missing ones are created.
    let (old, new) = (cluster.members[a].name.clone(), cluster.members[b].name.clone());
    cluster.sql(a, "SELECT pg_create_physical_replication_slot('stray', true)").await.unwrap();
    // The agent uses the slot for a moment when it moves it forward. Then it cannot be dropped.
    let drop_it = format!("SELECT pg_drop_replication_slot('{old}')");
    cluster.until("the end of the slot", LONG, async || cluster.sql(b, &drop_it).await.is_ok()).await;
    let has = async |i: usize, name: &str| {
        let query = format!("SELECT FROM pg_replication_slots WHERE slot_name = '{name}'");
        cluster.sql(i, &query).await.is_ok_and(|rows| rows.len() == 1)
    };
    cluster.until("the slot is back", LONG, async || has(b, &old).await).await;
    // Configuration changes are applied, and requested restarts are executed.
    let patch = json!({"postgresql": {"parameters": {"work_mem": "5MB"}}});
    cluster.patch_config(b, &patch).await;
    for i in [a, b] {
        let is_set = async || cluster.sql(i, "SHOW work_mem").await.is_ok_and(|r| r[0][0].as_deref() == Some("5MB"));
        cluster.until("the new value", LONG, is_set).await;
    }
    let before = cluster.postmaster(b);
    cluster.run_ctl(&["restart", "e2e", &new, "--force"]);
    cluster.wait_healthy(LONG).await;
    assert_ne!(cluster.postmaster(b), before);

    // An operator restarts the primary as a standby: it releases the leader key, and no member is promoted until the
    // operator promotes one.
    cluster.write(&format!("data-{old}/standby.signal"), "");
    let restart = as_user(&pg_bin().join("pg_ctl"))
        .args(["restart", "-w", "-m", "fast", "-D"])
        .arg(cluster.path(&format!("data-{old}")))
        .arg("-l")
        .arg(cluster.path("by-hand.log"))
        .output()
        .unwrap();
    assert!(restart.status.success(), "{}\n{}", stderr(&restart), cluster.dump());
    cluster.until("a free key", LONG, async || cluster.key_in_etcd("leader").is_none()).await;
    let alone = format!("PAUSE: no action. I am ({old})");
    let logged = cluster.count_in_log(a, &alone);
    cluster.until("nothing to do", LONG, async || cluster.count_in_log(a, &alone) > logged + 1).await;
    assert!(cluster.leader().await.is_none() && !writes(cluster, b).await, "{}", cluster.dump());
    cluster.sql(a, "SELECT pg_promote(wait => false)").await.unwrap();
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, a);
    cluster.wait_healthy(LONG).await;
    assert!(has(a, "stray").await, "{}", cluster.dump());
    cluster.sql(a, "SELECT pg_drop_replication_slot('stray')").await.unwrap();
}

/// Neither a wrong system identifier in the DCS nor the loss of the DCS stops the primary.
async fn nothing_else_touches_the_primary(cluster: &mut Cluster, a: usize) {
    let postmaster = cluster.postmaster(a);
    let id = cluster.etcdctl(&["get", &cluster.key("initialize"), "--print-value-only"]).trim().to_owned();
    cluster.etcdctl(&["put", &cluster.key("initialize"), "9999999999999999999"]);
    let message = "PAUSE: released leader key voluntarily due to the system ID mismatch";
    cluster.wait_log(a, message, LONG).await;
    cluster.wait_log(a, "PAUSE: continue to run as primary without lock", LONG).await;
    // The agent logs its decision before it executes it.
    cluster.until("a free key", LONG, async || cluster.key_in_etcd("leader").is_none()).await;
    assert!(writes(cluster, a).await, "{}", cluster.dump());
    cluster.etcdctl(&["put", &cluster.key("initialize"), &id]);
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, a);
    cluster.stop_store();
    cluster.wait_log(a, "PAUSE: DCS is not accessible", LONG).await;
    assert!(writes(cluster, a).await, "{}", cluster.dump());
    cluster.start_store();
    cluster.wait_healthy(LONG).await;
    assert_eq!(
        (cluster.wait_leader(LONG, |_| true).await, cluster.postmaster(a)),
        (a, postmaster),
        "{}",
        cluster.dump()
    );
}
