//! A cluster migrates from one kind of DCS to another and back, while its primary takes writes and no server is
//! restarted.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::harness::{AgentKind, Cluster, Store, stderr};
use crate::support::writer::{Writer, assert_nothing_lost};
use crate::support::{consul, zookeeper};

const LONG: Duration = Duration::from_secs(60);

/// Follows the steps of `pgherdctl dcs --help`.
async fn migrate(cluster: &mut Cluster, from: &str, section: &str, settings: &Value) {
    let new = json!({"scope": cluster.scope, section: settings}).to_string();
    cluster.write("new.yml", &new);
    let path = cluster.path("new.yml").display().to_string();
    let refused = cluster.ctl(&["dcs", "migrate", "--to", &path]);
    assert!(!refused.status.success() && stderr(&refused).contains("maintenance mode"), "{}", stderr(&refused));
    cluster.run_ctl(&["pause", "--wait"]);
    cluster.run_ctl(&["dcs", "migrate", "--to", &path, "--dry-run"]);
    let old = cluster.path("old.yml");
    std::fs::copy(cluster.path("ctl.yml"), &old).unwrap();
    cluster.run_ctl(&["dcs", "migrate", "--from", old.to_str().unwrap(), "--to", &path]);
    let onto_itself = cluster.ctl(&["dcs", "migrate", "--to", &cluster.path("ctl.yml").display().to_string()]);
    assert!(stderr(&onto_itself).contains("already use that DCS"), "{}", stderr(&onto_itself));
    for member in 0..cluster.members.len() {
        cluster.reconfigure(member, |document| {
            document.as_object_mut().unwrap().remove(from);
            document[section] = settings.clone();
        });
        cluster.terminate_agent(member, LONG);
        cluster.start(member);
    }
    cluster.write("ctl.yml", &new);
    cluster.wait_healthy(LONG).await;
    cluster.run_ctl(&["dcs", "check"]);
    cluster.run_ctl(&["resume", "--wait"]);
    // No member renews the leader key in the old DCS, but it may not have expired yet.
    let mut remove = std::process::Command::new(cluster.path("pgherdctl"));
    remove.arg("-c").arg(&old).args(["remove", &cluster.scope, "--confirm", &cluster.scope, "--force"]);
    assert!(remove.output().unwrap().status.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_migrates_between_kinds_of_dcs_without_a_restart() {
    if !consul::is_installed() || !zookeeper::is_zookeeper_installed() {
        return;
    }
    let (consul, zookeeper) = (consul::Consul::single(""), zookeeper::server("").await);
    let dynamic = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 5});
    let mut cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 2], dynamic).await;
    let servers = [cluster.postmaster(0), cluster.postmaster(1)];
    let writer = Writer::start(&cluster).await;
    let etcd = json!({"host": format!("127.0.0.1:{}", cluster.store_port)});
    migrate(&mut cluster, "etcd3", "zookeeper", &json!({"hosts": [zookeeper.address()]})).await;
    migrate(&mut cluster, "zookeeper", "consul", &json!({"url": consul.url()})).await;
    migrate(&mut cluster, "consul", "etcd3", &etcd).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    assert_eq!(writer.interruptions(), 0, "{}", cluster.dump());
    assert_eq!([cluster.postmaster(0), cluster.postmaster(1)], servers, "{}", cluster.dump());
    assert_nothing_lost(&cluster, writer.finish().await).await;
}
