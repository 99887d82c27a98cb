//! Commits that wait for a standby: the leader ends the wait within seconds, or reports it.

use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use super::{LONG, OURS};
use crate::support::harness::{Cluster, Store, as_user, pg_bin, signal};

/// Well below `ttl` and `wal_sender_timeout`, which would end a wait, too.
const SOON: Duration = Duration::from_secs(20);

/// A cluster that `n0` leads, with one synchronous standby. The cycles are too rare to notice anything.
async fn cluster(members: usize, mode: Value) -> Cluster {
    let parameters = json!({"wal_receiver_status_interval": 60});
    let settings = json!({
        "ttl": 90, "loop_wait": 60, "retry_timeout": 10, "synchronous_mode": mode, "postgresql": {"parameters": parameters}
    });
    let mut cluster = Cluster::new(Store::Etcd, &OURS[..members], settings);
    cluster.start(0);
    cluster.wait_leader(LONG, |now| now == 0).await;
    cluster.sql(0, "CREATE TABLE t (a int)").await.unwrap();
    cluster.start(1);
    wait_voters(&cluster, "n1").await;
    (2..members).for_each(|member| cluster.start(member));
    cluster.wait_healthy(LONG).await;
    cluster
}

fn voters(cluster: &Cluster) -> String {
    let sync: Value = serde_json::from_str(&cluster.etcdctl(&["get", &cluster.key("sync"), "--print-value-only"]))
        .unwrap_or_default();
    sync["sync_standby"].as_str().unwrap_or_default().to_owned()
}

async fn wait_voters(cluster: &Cluster, wanted: &str) {
    cluster.until(&format!("the synchronous standbys `{wanted}`"), LONG, async || voters(cluster) == wanted).await;
}

async fn commit(cluster: &Cluster, level: &str) {
    let insert = format!("SET synchronous_commit = {level}; INSERT INTO t VALUES (1)");
    if let Err(why) = cluster.sql_within(SOON, 0, &insert).await {
        panic!("{insert}: {why}\n{}", cluster.dump());
    }
}

/// Waits until a member's `GET /patroni` and its key have this value.
async fn wait_published(cluster: &Cluster, member: usize, pointer: &str, wanted: Value) {
    let has = |document: Value| *document.pointer(pointer).unwrap_or(&Value::Null) == wanted;
    let is_published = async || {
        let key = cluster.etcdctl(&["get", &cluster.key(&format!("members/n{member}")), "--print-value-only"]);
        cluster.status(member).await.is_some_and(has) && serde_json::from_str(&key).is_ok_and(has)
    };
    cluster.until(&format!("{pointer} = {wanted}"), SOON, is_published).await;
}

/// A WAL receiver that is suspended until this is dropped.
struct Hanging(u32);

impl Hanging {
    async fn receiver(cluster: &Cluster, member: usize) -> Self {
        let rows = cluster.sql(member, "SELECT pid FROM pg_stat_wal_receiver").await.unwrap();
        let pid = rows[0][0].as_deref().unwrap().parse().unwrap();
        signal(pid, "STOP");
        Self(pid)
    }
}

impl Drop for Hanging {
    fn drop(&mut self) {
        signal(self.0, "CONT");
    }
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_standby_is_left_out_or_reported() {
    let cluster = cluster(2, json!("quorum")).await;
    // Neither of the operator's values applies when the agent needs no standby any more.
    cluster.sql(0, "ALTER SYSTEM SET synchronous_standby_names = 'old'").await.unwrap();
    let append = "COPY (SELECT 'synchronous_standby_names = older') TO PROGRAM 'cat >> postgresql.base.conf'";
    cluster.sql(0, append).await.unwrap();
    let hanging = Hanging::receiver(&cluster, 1).await;
    commit(&cluster, "on").await;
    assert_eq!(voters(&cluster), "");
    cluster.wait_log(0, "removed `synchronous_standby_names = 'old'`", SOON).await;

    cluster.patch_config(0, &json!({"synchronous_mode_strict": true})).await;
    wait_published(&cluster, 0, "/commit_wait/cause", json!("strict")).await;
    let metrics = cluster.get(0, "/metrics").await.unwrap().1;
    assert!(metrics.contains("name=\"n0\",cause=\"strict\"} 1\n"), "{metrics}");
    drop(hanging);
    wait_published(&cluster, 0, "/commit_wait", Value::Null).await;
    wait_voters(&cluster, "n1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_standby_replaces_one_that_is_delayed_or_has_a_namesake() {
    let cluster = cluster(3, json!(true)).await;
    cluster.make_dir("received");
    let dsn = format!("{} user=replicator password=rep-pass application_name=n1", cluster.dsn(0));
    let mut receive = as_user(&pg_bin().join("pg_receivewal"));
    receive.args(["--synchronous", "--no-loop", "-d", &dsn, "-D"]);
    let namesake = KillOnDrop(receive.arg(cluster.path("received")).stderr(Stdio::null()).spawn().unwrap());
    wait_published(&cluster, 0, "/namesakes", json!(["n1"])).await;
    wait_voters(&cluster, "n2").await;
    drop(namesake);
    // The report of the sender's exit may be postponed by 10 seconds, and the name counts 10 seconds after that.
    let is_gone = async || cluster.status(0).await.is_some_and(|status| status.get("namesakes").is_none());
    cluster.until("no namesake", Duration::from_secs(45), is_gone).await;

    // Any cycle of the standby's agent resumes the replay.
    let is_replaced = async || {
        cluster.sql(2, "SELECT pg_wal_replay_pause()").await.unwrap();
        commit(&cluster, "remote_apply").await;
        voters(&cluster) == "n1"
    };
    cluster.until("n1 in the place of n2", LONG, is_replaced).await;

    cluster.reconfigure(1, |file| file["postgresql"]["recovery_conf"] = json!({"recovery_min_apply_delay": "1h"}));
    let is_delayed = async || {
        // A reload starts a cycle, which publishes the new value.
        cluster.signal_agent(1, "HUP");
        cluster.status(1).await.is_some_and(|status| status["apply_delay_ms"] == 3_600_000)
    };
    cluster.until("the delay", LONG, is_delayed).await;
    wait_published(&cluster, 1, "/apply_delay_ms", json!(3_600_000)).await;
    wait_voters(&cluster, "").await;
    commit(&cluster, "remote_apply").await;
}
