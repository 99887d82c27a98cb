//! Agents that are terminated while the DCS hangs.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::harness::{AgentKind, Cluster, Store};

const LONG: Duration = Duration::from_secs(60);

/// An agent has one second to end after its server has stopped; the rest is a margin for a machine that stands still.
/// One request to the hanging DCS would take longer (`retry_timeout`).
const LIMIT: Duration = Duration::from_secs(7);

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_ends_soon_after_its_server_also_while_the_dcs_hangs() {
    let dynamic = json!({"ttl": 60, "loop_wait": 10, "retry_timeout": 8});
    let mut cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 3], dynamic).await;
    let leader = cluster.wait_leader(LONG, |_| true).await;
    cluster.freeze_store(true);
    let (replica, other) = ((leader + 1) % 3, (leader + 2) % 3);
    for i in [replica, leader] {
        cluster.signal_agent(i, "TERM");
        cluster.until("the server is down", LONG, async || cluster.postmaster(i).is_none()).await;
        let down = Instant::now();
        cluster.wait_agent_ended(i, LONG).await;
        let took = down.elapsed();
        assert!(took < LIMIT, "member {i} stayed for {took:.1?} after its server\n{}", cluster.log(i));
    }
    // This agent already knows that the DCS hangs, and is waiting for it again.
    cluster.until("the DCS is missed", LONG, async || cluster.count_in_log(other, "communicating with DCS") > 0).await;
    let terminated = Instant::now();
    cluster.signal_agent(other, "TERM");
    cluster.wait_agent_ended(other, LONG).await;
    let took = terminated.elapsed();
    assert!(took < LIMIT, "member {other} ended after {took:.1?}\n{}", cluster.log(other));
    cluster.freeze_store(false);
}
