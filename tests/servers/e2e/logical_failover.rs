//! With the settings of a new cluster, a subscriber has exactly the rows of the leader after its failovers.

use std::time::{Duration, Instant};

use pgherd::config::generate::protect_consumers;
use serde_json::json;

use crate::e2e::slots::wait_true;
use crate::e2e::versions::programs;
use crate::support::harness::{AgentKind, Cluster, Store, signal, stdout};
use crate::support::writer::{Writer, assert_nothing_lost};

const LONG: Duration = Duration::from_secs(120);

const MAJOR: u32 = 17;

async fn start(count: usize) -> Option<Cluster> {
    let programs = programs(MAJOR)?;
    let settings = json!({
        "ttl": 20, "loop_wait": 1, "retry_timeout": 5, "synchronous_mode": "quorum",
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_retrieve_retry_interval": "200ms"}},
    });
    let mut file = json!({"bootstrap": {"dcs": settings}});
    protect_consumers(file.as_object_mut().unwrap(), MAJOR * 10_000);
    let mut cluster = Cluster::new(Store::Etcd, &vec![AgentKind::Pgherd; count], file["bootstrap"]["dcs"].take());
    for i in 0..count {
        cluster.reconfigure(i, |file| file["postgresql"]["bin_dir"] = json!(programs));
        cluster.start(i);
    }
    cluster.wait_healthy(LONG).await;
    Some(cluster)
}

/// Waits until the consumer waits for both standbys, and these have its slot.
async fn wait_protected(cluster: &Cluster) -> usize {
    cluster.wait_healthy(LONG).await;
    let leader = cluster.settled_leader(LONG).await;
    let standbys = Vec::from_iter((0..3).filter(|i| *i != leader));
    let (awaited, names) =
        ("current_setting('synchronized_standby_slots')", format!("n{},n{}", standbys[0], standbys[1]));
    wait_true(cluster, leader, &format!("SELECT {awaited} = '{names}'")).await;
    let voters = async || cluster.keys().iter().any(|(key, value)| key.ends_with("/sync") && value.contains(&names));
    cluster.until("both standbys in /sync", LONG, voters).await;
    for standby in standbys {
        let has_slot = async || {
            // Otherwise the slot can advance only every 15 s.
            cluster.sql(leader, "SELECT pg_log_standby_snapshot()").await.unwrap();
            let query =
                "SELECT FROM pg_replication_slots WHERE synced AND NOT temporary AND invalidation_reason IS NULL";
            cluster.sql(standby, query).await.is_ok_and(|rows| rows.len() == 1)
        };
        cluster.until("the slot on a standby", LONG, has_slot).await;
        let says_so = |(key, value): &(String, String)| {
            key.ends_with(&format!("/n{standby}")) && value.contains("\"synced_slots\":1")
        };
        cluster.until("the slot in the standby's key", LONG, async || cluster.keys().iter().any(says_so)).await;
    }
    leader
}

/// The leader fails with a commit that the subscriber could receive, and no standby does.
async fn fail_with_a_lost_commit(cluster: &mut Cluster, leader: usize) {
    let query = "SELECT pid FROM pg_stat_replication WHERE application_name <> 'feed'";
    let senders = cluster.sql(leader, query).await.unwrap();
    let senders = Vec::from_iter(senders.iter().map(|row| row[0].as_deref().unwrap().parse::<u32>().unwrap()));
    cluster.signal_agent(leader, "STOP");
    senders.iter().for_each(|pid| signal(*pid, "STOP"));
    let commit = "BEGIN; SET LOCAL synchronous_commit = local; INSERT INTO lost VALUES (1); COMMIT; CHECKPOINT";
    cluster.sql(leader, commit).await.unwrap();
    let is_held = "SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'WaitForStandbyConfirmation'";
    wait_true(cluster, leader, is_held).await;
    cluster.kill_agent(leader);
    cluster.kill_postmaster(leader);
    senders.iter().for_each(|pid| signal(*pid, "KILL"));
    cluster.expire_leader_key();
    cluster.wait_leader(LONG, |now| now != leader).await;
    cluster.start(leader);
}

async fn consume_through(failovers: usize) {
    let (Some(mut cluster), Some(subscriber)) = tokio::join!(start(3), start(1)) else { return };
    let writer = Writer::start(&cluster).await;
    let leader = cluster.settled_leader(LONG).await;
    cluster.sql(leader, "CREATE TABLE lost (id int); CREATE PUBLICATION every FOR ALL TABLES").await.unwrap();
    let ports = Vec::from_iter(cluster.members.iter().map(|member| member.pg_port.to_string())).join(",");
    let source =
        format!("{} host=127.0.0.1,127.0.0.1,127.0.0.1 port={ports} target_session_attrs=read-write", cluster.dsn(0));
    subscriber.sql(0, "CREATE TABLE written (id bigint); CREATE TABLE lost (id int)").await.unwrap();
    let subscribe = format!("CREATE SUBSCRIPTION feed CONNECTION $${source}$$ PUBLICATION every WITH (failover)");
    subscriber.sql_within(LONG, 0, &subscribe).await.unwrap();
    wait_true(&subscriber, 0, "SELECT count(*) = 2 FROM pg_subscription_rel WHERE srsubstate = 'r'").await;
    for _ in 0..failovers {
        let leader = wait_protected(&cluster).await;
        writer.wait_acknowledged_after(Instant::now(), LONG).await;
        fail_with_a_lost_commit(&mut cluster, leader).await;
    }
    let leader = wait_protected(&cluster).await;
    assert_nothing_lost(&cluster, writer.finish().await).await;
    let rows = "SELECT count(*), md5(string_agg(id::text, ',' ORDER BY id)), (SELECT count(*) FROM lost) FROM written";
    let is_equal = async || subscriber.sql(0, rows).await.unwrap() == cluster.sql(leader, rows).await.unwrap();
    cluster.until("the leader's rows at the subscriber", LONG, is_equal).await;
    switching_off_restores_the_configured_value(&cluster, leader).await;
}

async fn switching_off_restores_the_configured_value(cluster: &Cluster, leader: usize) {
    let doctor = || Vec::from_iter(stdout(&cluster.ctl(&["doctor", "e2e", "-f", "json"])).split_whitespace()).join(" ");
    assert!(doctor().contains("the consumers of feed wait for the standbys"), "{}", doctor());
    let one = format!("n{}", (leader + 1) % 3);
    let parameters = json!({"parameters": {"synchronized_standby_slots": one}});
    cluster.patch_config(leader, &json!({"manage_synchronized_standby_slots": false, "postgresql": parameters})).await;
    wait_true(cluster, leader, &format!("SELECT current_setting('synchronized_standby_slots') = '{one}'")).await;
    assert!(doctor().contains("pgherdctl edit-config e2e -s manage_synchronized_standby_slots=true"), "{}", doctor());
    cluster.run_ctl(&["edit-config", "e2e", "-s", "manage_synchronized_standby_slots=true", "--yes"]);
    wait_protected(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscriber_is_exact_after_a_failover() {
    consume_through(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscriber_is_exact_after_twenty_failovers() {
    consume_through(20).await;
}
