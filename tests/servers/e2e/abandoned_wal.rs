//! An asynchronous election in which a member has more WAL than all others, but on an abandoned timeline.

use std::time::Duration;

use serde_json::json;

use crate::support::harness::{AgentKind, Cluster, Store, signal};

const LONG: Duration = Duration::from_secs(90);

async fn position(cluster: &Cluster, i: usize) -> Option<u64> {
    let xlog = cluster.status(i).await?.get("xlog")?.clone();
    ["location", "received_location"].into_iter().find_map(|key| xlog[key].as_u64())
}

/// The delayed standby starts when the second leader is lost, so it has compared its WAL with no leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_standby_does_not_win_with_abandoned_wal() {
    let (first, delayed, second) = (0, 1, 2);
    let dynamic = json!({
        "ttl": 20, "loop_wait": 2, "retry_timeout": 5, "maximum_lag_on_failover": 1 << 30,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "256MB"}}
    });
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 3], dynamic);
    let delay = json!({"recovery_min_apply_delay": "1h"});
    cluster.reconfigure(delayed, |config| config["postgresql"]["recovery_conf"] = delay);
    cluster.start(first);
    cluster.wait_leader(LONG, |i| i == first).await;
    for i in [delayed, second] {
        cluster.start(i);
        cluster.run_ctl(&[
            "wait",
            "e2e",
            "--member",
            &cluster.members[i].name,
            "--for",
            "streaming",
            "--timeout",
            "90",
        ]);
    }
    cluster.sql(first, "CREATE TABLE t AS SELECT 1 AS a").await.unwrap();
    cluster.until("the common table", LONG, async || cluster.sql(second, "TABLE t").await.is_ok()).await;

    cluster.terminate_agent(second, LONG);
    cluster.sql(first, "CREATE TABLE abandoned AS SELECT generate_series(1, 800000)").await.unwrap();
    let abandoned = position(&cluster, first).await.unwrap();
    let has_abandoned = async |cluster: &Cluster| position(cluster, delayed).await >= Some(abandoned);
    cluster.until("the WAL on the delayed standby", LONG, async || has_abandoned(&cluster).await).await;
    [delayed, first].into_iter().for_each(|i| cluster.terminate_agent(i, LONG));
    cluster.start(second);
    cluster.wait_leader(LONG, |i| i == second).await;

    cluster.start(first);
    cluster.until("a new row", LONG, async || cluster.sql(second, "INSERT INTO t VALUES (2)").await.is_ok()).await;
    let has_row = async |cluster: &Cluster, i| cluster.sql(i, "TABLE t").await.is_ok_and(|rows| rows.len() == 2);
    cluster.until("the row on the former leader", LONG, async || has_row(&cluster, first).await).await;
    assert!(position(&cluster, first).await < Some(abandoned), "the delayed standby must seem to be ahead");

    // Without its guard, the leader key stays while the delayed standby starts.
    signal(cluster.wait_guard(second).await, "KILL");
    cluster.kill_agent(second);
    cluster.kill_postmaster(second);
    cluster.start(delayed);
    cluster.until("the position of the delayed standby", LONG, async || has_abandoned(&cluster).await).await;
    let leader = cluster.wait_leader(LONG, |i| i != second).await;
    cluster.assert_safe(leader == first && has_row(&cluster, leader).await, "the rows since the fork are lost");
}
