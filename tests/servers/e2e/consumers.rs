//! `pgherdctl` does not switch over to a member on which a connected logical consumer would miss changes.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::json;

use crate::e2e::slots::wait_true;
use crate::support::harness::{AgentKind, Cluster, Store, pg_bin, signal, stderr, stdout};

const LONG: Duration = Duration::from_secs(90);

/// `pg_recvlogical` on one slot. Dropping this ends it.
pub struct Consumer(Child);

impl Consumer {
    pub async fn connect(cluster: &Cluster, i: usize, slot: &str) -> Self {
        let mut command = Command::new(pg_bin().join("pg_recvlogical"));
        command.args(["--start", "--no-loop", "--file", "-", "--slot", slot, "--dbname", &cluster.dsn(i)]);
        let consumer = Self(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap());
        wait_true(cluster, i, &format!("SELECT active FROM pg_replication_slots WHERE slot_name = '{slot}'")).await;
        consumer
    }

    /// It stays connected, and confirms nothing any more.
    pub fn suspend(&self) {
        signal(self.0.id(), "STOP");
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Whether the command succeeds, and its words.
fn ctl(cluster: &Cluster, args: &str) -> (bool, String) {
    let output = cluster.ctl(&args.split(' ').collect::<Vec<_>>());
    let said = stdout(&output) + &stderr(&output);
    (output.status.success(), said.split_whitespace().collect::<Vec<_>>().join(" "))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_keeps_the_slots_of_connected_consumers() {
    let settings = json!({
        "ttl": 20, "loop_wait": 1, "retry_timeout": 5,
        "slots": {"feed": {"type": "logical", "database": "postgres", "plugin": "test_decoding"}},
        "ignore_slots": [{"name": "by_hand"}],
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_level": "logical"}},
    });
    let cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 2], settings).await;
    let leader = cluster.settled_leader(LONG).await;
    let (standby, name) = (1 - leader, &cluster.members[1 - leader].name);
    wait_true(&cluster, leader, "SELECT count(*) = 1 FROM pg_replication_slots WHERE slot_name = 'feed'").await;
    let _feed = Consumer::connect(&cluster, leader, "feed").await;
    let is_ready = async || {
        cluster.sql(leader, "CREATE TEMPORARY TABLE new_catalog_rows (); CHECKPOINT").await.unwrap();
        ctl(&cluster, "explain e2e switchover").1.contains("Logical consumers ok 1")
    };
    cluster.until("a usable copy of the slot", LONG, is_ready).await;
    assert!(ctl(&cluster, "check e2e --only consumers").0);

    cluster.sql(leader, "SELECT pg_create_logical_replication_slot('by_hand', 'test_decoding')").await.unwrap();
    let by_hand = Consumer::connect(&cluster, leader, "by_hand").await;
    let missing = format!("slot by_hand is missing on {name}");
    for (args, is_success, text) in [
        ("explain e2e switchover", true, "Logical consumers NO by_hand missing"),
        ("explain e2e failover", true, "Logical consumers ! by_hand missing"),
        ("forecast e2e", true, &missing),
        ("check e2e --only consumers", false, &missing),
        ("doctor e2e", false, &missing),
        ("switchover e2e --yes", false, &missing),
        ("switchover e2e --dry-run --ignore-consumers", true, "Would ask"),
    ] {
        let said = ctl(&cluster, args);
        assert!(said.0 == is_success && said.1.contains(text), "{args}: {said:?}");
    }
    assert_eq!(cluster.leader().await, Some(leader));

    drop(by_hand);
    wait_true(&cluster, leader, "SELECT NOT active FROM pg_replication_slots WHERE slot_name = 'by_hand'").await;
    let (is_done, said) = ctl(&cluster, "switchover e2e --yes");
    assert!(is_done && said.contains(&format!("warning: {missing}")), "{said}");
    Consumer::connect(&cluster, standby, "feed").await;
}
