//! All hosts lose power at the same moment, and the leader has rows that no standby has received.

use std::time::Duration;

use serde_json::json;

use crate::support::harness::{AgentKind, Cluster, Store, signal};

const LONG: Duration = Duration::from_secs(90);

/// Suspends the process that sends WAL to the standby. Returns its process ID.
pub async fn suspend_sender(cluster: &Cluster, leader: usize) -> u32 {
    let rows = cluster.sql(leader, "SELECT pid FROM pg_stat_replication").await.unwrap();
    let sender = rows[0][0].as_ref().unwrap().parse().unwrap();
    signal(sender, "STOP");
    sender
}

/// The old leader still recovers when the agent of its standby could already lead.
#[tokio::test(flavor = "multi_thread")]
async fn no_row_is_lost_when_all_hosts_lose_power() {
    let dynamic = json!({
        "ttl": 20, "loop_wait": 2, "retry_timeout": 5,
        "postgresql": {"use_pg_rewind": true, "parameters": {"max_wal_size": "2GB", "checkpoint_timeout": "30min"}}
    });
    let mut cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 2], dynamic).await;
    let leader = cluster.settled_leader(LONG).await;
    cluster.sql(leader, "CREATE TABLE t AS SELECT 1 AS a").await.unwrap();
    let knows_leader = |cluster: &Cluster| {
        let file = cluster.path(&format!("data-{}/pgherd.members.json", cluster.members[1 - leader].name));
        std::fs::read_to_string(file).is_ok_and(|text| text.contains("\"leads\":true"))
    };
    cluster.until("the note of the leader's name", LONG, async || knows_leader(&cluster)).await;
    suspend_sender(&cluster, leader).await;
    cluster.sql(leader, "INSERT INTO t SELECT generate_series(2, 2000)").await.unwrap();

    let guards = [cluster.guard(0), cluster.guard(1)];
    let servers: Vec<u32> = (0..2).flat_map(|i| cluster.server_processes(i)).collect();
    for guard in guards.into_iter().flatten() {
        signal(guard, "KILL");
    }
    for i in 0..2 {
        cluster.kill_agent(i);
    }
    for server in servers {
        signal(server, "KILL");
    }
    cluster.until("the end of the leader's lease", LONG, async || cluster.key_in_etcd("leader").is_none()).await;
    cluster.start(1 - leader);
    cluster.start(leader);
    cluster.wait_healthy(LONG).await;
    let now = cluster.settled_leader(LONG).await;
    let rows = cluster.sql(now, "SELECT count(*) FROM t").await.unwrap();
    cluster.assert_safe(rows[0][0].as_deref() == Some("2000"), "rows that a member still had are lost");
}
