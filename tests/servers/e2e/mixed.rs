//! Clusters with members of both programs, pgherd and Patroni: leaders change in both directions.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::harness::{AgentKind, Cluster, Store, stderr, stdout};
use crate::support::writer::{Writer, assert_nothing_lost};

const LONG: Duration = Duration::from_secs(90);

fn settings() -> Value {
    json!({
        "ttl": 20, "loop_wait": 2, "retry_timeout": 5, "backup": {"schedule": []},
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB"}}
    })
}

/// Kills the leader's agent and server, expires its lease, and waits until the other member leads. Returns the
/// acknowledged rows that asynchronous replication may have lost: those after a time at which the other member had all
/// rows.
async fn kill_leader(cluster: &mut Cluster, leader: usize, writer: &Writer) -> Vec<u64> {
    let replicated = writer.acknowledged();
    let last = format!("SELECT FROM written WHERE id = {}", replicated.last().unwrap());
    let has_last = async || cluster.sql(1 - leader, &last).await.is_ok_and(|rows| !rows.is_empty());
    cluster.until("the last row at the other member", LONG, has_last).await;
    let interruptions = writer.interruptions();
    cluster.kill_agent(leader);
    cluster.kill_postmaster(leader);
    // From here on no row is acknowledged until another member leads.
    cluster.until("the end of the sessions", LONG, async || writer.interruptions() > interruptions).await;
    let all = writer.acknowledged();
    cluster.expire_leader_key();
    cluster.wait_leader(LONG, |now| now != leader).await;
    cluster.start(leader);
    cluster.wait_healthy(LONG).await;
    all[replicated.len()..].to_vec()
}

/// Whether the leader's `/cluster` lists a member with this role.
async fn is_listed(cluster: &Cluster, role: &str) -> bool {
    let Some(leader) = cluster.leader().await else { return false };
    cluster.get(leader, "/cluster").await.is_some_and(|(_, view)| view.contains(role))
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_change_in_both_directions_in_every_mode() {
    let mut cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd, AgentKind::Patroni], settings()).await;
    metrics_have_patronis_names(&cluster).await;
    let writer = Writer::start(&cluster).await;
    let mut may_be_lost = BTreeSet::new();
    for (mode, standby) in
        [(json!(false), "replica"), (json!(true), "sync_standby"), (json!("quorum"), "quorum_standby")]
    {
        let fast_failover = if mode == "quorum" { "auto" } else { "off" };
        cluster.patch_config(0, &json!({"synchronous_mode": mode, "fast_failover": fast_failover})).await;
        for _ in 0..2 {
            cluster.until(standby, LONG, async || is_listed(&cluster, standby).await).await;
            writer.wait_acknowledged_after(Instant::now(), LONG).await;
            let leader = cluster.wait_leader(LONG, |_| true).await;
            if leader == 0 && fast_failover == "auto" {
                cluster
                    .wait_fast_failover(0, &format!("{} does not answer on UDP", cluster.members[1].name), LONG)
                    .await;
            }
            // In asynchronous mode the last rows may be lost with a leader that was killed.
            let unconfirmed = kill_leader(&mut cluster, leader, &writer).await;
            if mode == json!(false) {
                may_be_lost.extend(unconfirmed);
            }
        }
        for _ in 0..2 {
            cluster.until(standby, LONG, async || is_listed(&cluster, standby).await).await;
            writer.wait_acknowledged_after(Instant::now(), LONG).await;
            let leader = cluster.wait_leader(LONG, |_| true).await;
            cluster.switch_to(1 - leader, LONG).await;
        }
    }
    let kept = cluster.get(1, "/config").await.unwrap().1;
    assert!(kept.contains("\"backup\": {\"schedule\": []}"), "Patroni keeps unknown settings: {kept}");
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    let mut acknowledged = writer.finish().await;
    acknowledged.retain(|id| !may_be_lost.contains(id));
    assert_nothing_lost(&cluster, acknowledged).await;
    maintenance_mode_applies_to_both_programs(&mut cluster).await;
    backups_are_made_beside_patroni(&cluster).await;
}

/// Each metric of Patroni exists with the same type, so dashboards and alert rules for Patroni work.
async fn metrics_have_patronis_names(cluster: &Cluster) {
    let types = async |i: usize| -> BTreeSet<String> {
        let (_, page) = cluster.get(i, "/metrics").await.unwrap();
        page.lines().filter(|line| line.starts_with("# TYPE patroni_")).map(str::to_owned).collect()
    };
    let (ours, theirs) = (types(0).await, types(1).await);
    assert!(theirs.len() > 20 && theirs.is_subset(&ours), "missing: {:?}", theirs.difference(&ours));
}

/// With each program as the leader: in maintenance mode a killed server stays down, the leadership moves only by
/// request, and the primary has the slot of the other member.
async fn maintenance_mode_applies_to_both_programs(cluster: &mut Cluster) {
    for leader in [0, 1] {
        let other = 1 - leader;
        let (leads, follows) = (cluster.members[leader].name.clone(), cluster.members[other].name.clone());
        cluster.switch_to(leader, LONG).await;
        let slots = async || cluster.sql(leader, "SELECT slot_name FROM pg_replication_slots WHERE active").await;
        let has_slot =
            async || slots().await.is_ok_and(|rows| rows.len() == 1 && rows[0][0].as_ref() == Some(&follows));
        cluster.until("the slot of the member that follows", LONG, has_slot).await;
        cluster.run_ctl(&["pause", "--wait"]);
        cluster.kill_postmaster(leader);
        cluster.until("no leader", LONG, async || cluster.key_in_etcd("leader").is_none()).await;
        let cycles = cluster.count_in_log(other, "PAUSE: no action");
        let has_cycled = async || cluster.count_in_log(other, "PAUSE: no action") > cycles + 2;
        cluster.until("three more cycles", LONG, has_cycled).await;
        assert_eq!((cluster.leader().await, cluster.key_in_etcd("leader")), (None, None), "{}", cluster.dump());
        cluster.run_ctl(&["failover", &cluster.scope, "--candidate", &follows, "--force"]);
        assert_eq!(cluster.wait_leader(LONG, |_| true).await, other);
        assert!(cluster.sql(leader, "SELECT 1").await.is_err(), "{leads} was started again\n{}", cluster.dump());
        cluster.run_ctl(&["resume", "--wait"]);
        cluster.wait_healthy(LONG).await;
    }
}

/// Backups are configured on the member that runs pgherd, which leads. Patroni's tool changes the schedule.
async fn backups_are_made_beside_patroni(cluster: &Cluster) {
    cluster.switch_to(0, LONG).await;
    cluster.make_dir("repository");
    let repository = cluster.path("repository");
    cluster.reconfigure(0, |config| config["backup"] = json!({"engine": "pgbackrest", "repository": repository}));
    cluster.signal_agent(0, "HUP");
    // PostgreSQL must be restarted to archive WAL.
    let is_pending = async || cluster.status(0).await.is_some_and(|status| status["pending_restart"] == true);
    cluster.until("a pending restart", LONG, is_pending).await;
    cluster.run_ctl(&["restart", "e2e", "n0", "--force"]);
    cluster.wait_healthy(LONG).await;
    let has_backup = async || cluster.ctl(&["backup", "create"]).status.success();
    cluster.until("a backup", LONG, has_backup).await;

    let edited = cluster.patronictl(&["edit-config", "e2e", "-s", "backup.stale_after=30h", "--force"]);
    assert!(edited.status.success(), "{}", stderr(&edited));
    let config = stdout(&cluster.patronictl(&["show-config", "e2e"]));
    assert!(config.contains("schedule: []") && config.contains("stale_after: 30h"), "{config}");
    // Patroni could make a member with the discarded data the leader.
    let refused = cluster.ctl(&["restore", "e2e", "--to-end", "--confirm", "e2e"]);
    assert!(stderr(&refused).contains("members run by Patroni: n1"), "{}", stderr(&refused));
}
