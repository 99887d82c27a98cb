//! Our CLI on a cluster of Patroni, and Patroni's CLI on ours.

use std::time::Duration;

use serde_json::json;

use crate::e2e::side_by_side;
use crate::support::harness::{AgentKind, Cluster, Store, stdout};
use crate::support::wait::Wait;

const LONG: Duration = Duration::from_secs(60);

fn settings() -> serde_json::Value {
    json!({
        "ttl": 20, "loop_wait": 2, "retry_timeout": 5,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB"}}
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn our_cli_runs_a_patroni_cluster() {
    let cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Patroni, AgentKind::Patroni], settings()).await;
    prints_the_same(&cluster);
    side_by_side::change_cluster(&cluster).await;
    prints_the_same(&cluster);
}

/// Both tools print the same bytes. Members may publish new values between the two calls, so both are repeated until no
/// member does.
fn prints_the_same(cluster: &Cluster) {
    for args in [
        &["list"] as &[&str],
        &["list", "-e"],
        &["list", "-f", "tsv"],
        &["list", "-f", "json"],
        &["list", "-f", "yaml"],
        &["topology"],
        &["history"],
        &["history", "-f", "json"],
        &["show-config"],
        &["version", "e2e"],
    ] {
        let outputs = || (stdout(&cluster.as_patronictl(args)), stdout(&cluster.patronictl(args)));
        let mut wait = Wait::at_most(LONG);
        loop {
            let (ours, theirs) = outputs();
            if ours == theirs && !ours.is_empty() {
                break;
            }
            assert!(wait.pause_thread(), "{args:?}\n{ours}\n{theirs}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn patronictl_runs_our_cluster() {
    let cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd, AgentKind::Pgherd], settings()).await;
    // A member publishes in the DCS what its REST API shows at once.
    let is_listed = async || {
        let list = stdout(&cluster.patronictl(&["list"]));
        list.contains("Leader") && list.contains("streaming")
    };
    cluster.until("the members in `list`", LONG, is_listed).await;
    prints_the_same(&cluster);
    side_by_side::change_cluster(&cluster).await;
    side_by_side::demote_and_promote(&cluster).await;
    prints_the_same(&cluster);
}
