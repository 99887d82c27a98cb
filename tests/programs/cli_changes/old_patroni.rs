//! Members that run a version of Patroni that does not publish whether a replica replicates.

use pgherd::ctl::Personality::{Patronictl, Pgherdctl};
use serde_json::{Value, json};

use crate::cli_changes::fake_cluster::FakeCluster;
use crate::cli_changes::fake_member::FakeResponse;

const UNKNOWN: &str = "Not known whether they replicate, because their Patroni is old: pg2, pg3.";

async fn old_cluster() -> FakeCluster {
    let cluster = FakeCluster::healthy().await;
    for name in ["pg1", "pg2", "pg3"] {
        cluster.edit(&format!("members/{name}"), "version", json!("2.1.7"));
        cluster.edit(&format!("members/{name}"), "replication_state", Value::Null);
        cluster.edit(&format!("members/{name}"), "state", json!("running"));
    }
    cluster
}

/// Lets the leader report these standbys once.
fn streams(cluster: &FakeCluster, names: &[&str]) {
    let senders: Vec<Value> =
        names.iter().map(|name| json!({"application_name": name, "state": "streaming"})).collect();
    let status = json!({"state": "running", "role": "master", "replication": senders});
    cluster.member("pg1").respond_to("GET /patroni", FakeResponse::Status(200, status.to_string()));
}

#[tokio::test]
async fn the_leader_says_who_replicates() {
    let cluster = old_cluster().await;
    let run = async |args: &str| cluster.run(Pgherdctl, &args.split(' ').collect::<Vec<_>>(), "").await;
    streams(&cluster, &["pg2", "pg3"]);
    let output = run("list demo --check").await;
    assert_eq!(output.exit, 0, "{output:?}");
    assert!(output.stdout.matches("streaming").count() == 2 && !output.stdout.contains("replicat"), "{output:?}");
    streams(&cluster, &["pg2", "pg3"]);
    assert_eq!(run("wait demo --for healthy --for streaming --timeout 0").await.exit, 0);

    streams(&cluster, &["pg2"]);
    let output = run("list demo --check").await;
    assert_eq!(output.exit, 1, "{output:?}");
    assert!(output.stdout.contains("pg3 is running, but not replicating from anywhere."), "{output:?}");
}

#[tokio::test]
async fn what_nobody_says_is_unknown_and_no_fault() {
    // The leader runs, but its answer says nothing about the replicas.
    let cluster = old_cluster().await;
    let output = cluster.run(Pgherdctl, &["list", "demo", "--check"], "").await;
    assert!(output.exit == 0 && output.stdout.contains(UNKNOWN), "{output:?}");
    let output = cluster.run(Patronictl, &["list", "demo"], "").await;
    assert!(output.exit == 0 && output.stdout.matches("| running ").count() == 3, "{output:?}");
}
