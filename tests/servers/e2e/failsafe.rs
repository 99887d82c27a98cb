//! Failsafe mode: the DCS is unavailable, and the primary keeps leading because every member accepts it.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::e2e::slots::{Consumer, confirmed, copies_follow_from, wait_true};
use crate::support::harness::{AgentKind, Cluster, Store, signal};
use crate::support::proxy::{Mode, Proxy};
use crate::support::writer::{Writer, assert_nothing_lost};

const LONG: Duration = Duration::from_secs(90);
const TTL: Duration = Duration::from_secs(20);
/// A TTL that is long enough for our agents, but not for Patroni. While the DCS hangs, the members confirm the leader
/// every three seconds, and its server is stopped ten seconds after the last confirmation. So the machine may stand
/// still for five seconds.
const SHORT_TTL: Duration = Duration::from_secs(12);
const KEEPS_LEADING: &str =
    "continue to run as a leader because failsafe mode is enabled and all members are accessible";
const ACQUIRED: &str = "acquired session lock as a leader";
const LEADS: &str = "the leader with the lock";
const FOLLOWS: &str = "a secondary, and following a leader (n0)";
const DEMOTES: &str = "demoting self because DCS is not accessible and I was a leader";

/// Waits until every running agent has read a `/failsafe` key with `count` members from the DCS. A member that has not
/// read it does not accept the leader in failsafe mode.
pub async fn wait_topology(cluster: &Cluster, count: usize) {
    let is_read = async || {
        let mut known = Vec::new();
        for member in 0..cluster.members.len() {
            let Some((_, text)) = cluster.get(member, "/failsafe").await else { continue };
            known.push(
                serde_json::from_str::<serde_json::Map<String, serde_json::Value>>(&text)
                    .map_or(0, |names| names.len()),
            );
        }
        !known.is_empty() && known.iter().all(|known| *known == count)
    };
    cluster.until(&format!("{count} members in /failsafe"), LONG, is_read).await;
}

/// Asserts that a member still leads without interruption, is accepted again by all others, and that its writes are
/// acknowledged.
async fn assert_keeps_leading(cluster: &Cluster, member: usize, writer: &Writer, interrupted: usize) {
    let logged = cluster.count_in_log(member, KEEPS_LEADING);
    cluster
        .until("two more confirmations by the members", LONG, async || {
            cluster.count_in_log(member, KEEPS_LEADING) > logged + 1
        })
        .await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    let leader = cluster.wait_leader(LONG, |_| true).await;
    assert_eq!((leader, writer.interruptions()), (member, interrupted), "{}", cluster.dump());
}

/// Advances the permanent slot on the leader. The other members advance their copies without the DCS.
async fn assert_slot_follows(cluster: &Cluster, leader: usize) {
    let forward = "SELECT end_lsn FROM pg_replication_slot_advance('kept', pg_current_wal_lsn())";
    let rows = cluster.sql(leader, forward).await.unwrap();
    let to = rows[0][0].clone().unwrap();
    let query = format!("SELECT restart_lsn >= '{to}' FROM pg_replication_slots WHERE slot_name = 'kept'");
    for i in (0..cluster.members.len()).filter(|i| *i != leader) {
        let has_arrived = async || {
            let rows = cluster.sql(i, &query).await.unwrap_or_default();
            rows.first().is_some_and(|row| row[0].as_deref() == Some("t"))
        };
        cluster.until(&format!("n{i} moves its copy of the slot to {to}"), LONG, has_arrived).await;
    }
}

/// The same for a logical slot, after its consumer has read and confirmed all changes. Returns the confirmed LSN.
async fn assert_copies_follow(cluster: &Cluster, leader: usize, consumer: &mut Consumer) -> u64 {
    let before = confirmed(cluster, leader).await.unwrap();
    // The next change may not have been written yet.
    let has_read = async || {
        consumer.step(cluster, leader).await;
        confirmed(cluster, leader).await.is_some_and(|at| at > before)
    };
    cluster.until("a change for the consumer", LONG, has_read).await;
    copies_follow_from(cluster, leader).await
}

/// Asserts that the consumer continues on a new leader: it misses no change, and nothing that was confirmed when the
/// copies were last advanced is delivered again.
async fn assert_consumer_continues(cluster: &Cluster, leader: usize, consumer: &mut Consumer, confirmed_lsn: u64) {
    let at = confirmed(cluster, leader).await.expect("the slot is there");
    assert!(at >= confirmed_lsn, "{at} < {confirmed_lsn}\n{}", cluster.dump());
    consumer.repeated.clear();
    consumer.read_more(cluster, 20).await;
    consumer.assert_complete(cluster, leader, at).await;
}

/// Kills an agent, starts it again, and waits until the new one has logged `message`.
async fn restart_agent(cluster: &mut Cluster, member: usize, message: &str) {
    let logged = cluster.count_in_log(member, message);
    cluster.kill_agent(member);
    cluster.start(member);
    cluster.until("the message of the new agent", LONG, async || cluster.count_in_log(member, message) > logged).await;
}

/// Restarted agents of the primary and of a replica continue in failsafe mode. The server keeps running.
async fn agents_are_restarted(cluster: &mut Cluster, writer: &Writer) {
    let server = cluster.postmaster(0);
    assert_keeps_leading(cluster, 0, writer, 0).await;
    restart_agent(cluster, 1, "failsafe mode: this member starts without the DCS").await;
    restart_agent(cluster, 0, "failsafe mode: this member continues to lead without the DCS").await;
    assert_keeps_leading(cluster, 0, writer, 0).await;
    assert_eq!(cluster.postmaster(0), server, "{}", cluster.dump());
}

/// Asserts that the primary stops when one member does not respond.
async fn assert_stops_without(cluster: &Cluster, leader: usize, silent: usize) {
    let stopped = cluster.count_in_log(leader, DEMOTES);
    cluster.signal_agent(silent, "STOP");
    cluster.until("the demotion", LONG, async || cluster.count_in_log(leader, DEMOTES) > stopped).await;
    cluster.wait_log(leader, &format!("n{silent} does not accept us as the leader"), LONG).await;
}

/// Resumes a DCS in which the leader key has expired. The DCS deletes it soon, and member 0 acquires it again, unless
/// member 0 has renewed it first.
async fn resume_store_after_expiry(cluster: &Cluster) {
    let (acquired, led) = (cluster.count_in_log(0, ACQUIRED), cluster.count_in_log(0, LEADS));
    cluster.freeze_store(false);
    let leads = async || cluster.count_in_log(0, ACQUIRED) > acquired || cluster.count_in_log(0, LEADS) > led + 5;
    cluster.until("a new leader key", LONG, leads).await;
    // Without a leader key, a replica has no upstream. The next cycle restores it, and the one after that reports it.
    let cycles = cluster.count_in_log(1, FOLLOWS);
    cluster.until("two cycles of a replica", LONG, async || cluster.count_in_log(1, FOLLOWS) > cycles + 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_keeps_leading_without_the_dcs_while_all_members_accept_it() {
    let settings = json!({
        "ttl": TTL.as_secs(), "loop_wait": 2, "retry_timeout": 3, "failsafe_mode": true,
        "slots": {"kept": null, "feed": {"type": "logical", "database": "postgres", "plugin": "test_decoding"}},
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_level": "logical", "wal_keep_size": "64MB"}}
    });
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd, AgentKind::Pgherd, AgentKind::Patroni], settings);
    let proxy = Proxy::new(format!("127.0.0.1:{}", cluster.store_port)).await;
    // The connection of member 0 to the DCS can be cut.
    cluster.reconfigure(0, |document| document["etcd3"] = json!({"host": proxy.address(), "use_proxies": true}));
    // Member 1 streams from another replica.
    cluster.reconfigure(1, |document| document["tags"] = json!({"replicatefrom": "n2"}));
    for i in 0..3 {
        cluster.start(i);
    }
    cluster.wait_healthy(LONG).await;
    cluster.switch_to(0, LONG).await;
    wait_topology(&cluster, 3).await;
    let writer = Writer::start(&cluster).await;
    let mut consumer = Consumer::default();
    consumer.read_more(&cluster, 20).await;
    copies_follow_from(&cluster, 0).await;

    // The DCS hangs for longer than the TTL. Replicas of both programs accept the leader.
    cluster.freeze_store(true);
    let began = Instant::now();
    cluster.wait_log(0, KEEPS_LEADING, LONG).await;
    // The agent logs the decision before it executes it.
    let is_in_status = async || {
        let (_, status) = cluster.get(0, "/patroni").await.unwrap_or_default();
        status.contains("\"failsafe_mode_is_active\": true")
    };
    cluster.until("failsafe mode in the status", LONG, is_in_status).await;
    assert_slot_follows(&cluster, 0).await;
    assert_copies_follow(&cluster, 0, &mut consumer).await;
    // The slot that the primary keeps for the member with another upstream is advanced as well.
    let at = cluster.sql(0, "SELECT pg_current_wal_lsn()").await.unwrap()[0][0].clone().unwrap();
    let query = format!("SELECT restart_lsn >= '{at}' AND NOT active FROM pg_replication_slots WHERE slot_name = 'n1'");
    wait_true(&cluster, 0, &query).await;
    writer.wait_acknowledged_after(began + TTL + Duration::from_secs(3), LONG).await;
    assert_keeps_leading(&cluster, 0, &writer, 0).await;
    resume_store_after_expiry(&cluster).await;
    cluster.wait_healthy(LONG).await;
    let leader = cluster.wait_leader(LONG, |_| true).await;
    assert_eq!((leader, writer.interruptions()), (0, 0), "{}", cluster.dump());

    // The DCS is stopped, and then one member of the failsafe topology (which is complete again) does not respond.
    wait_topology(&cluster, 3).await;
    cluster.stop_store();
    cluster.reconfigure(1, |document| document["tags"] = json!({}));
    agents_are_restarted(&mut cluster, &writer).await;
    let confirmed_lsn = assert_copies_follow(&cluster, 0, &mut consumer).await;
    assert_stops_without(&cluster, 0, 1).await;
    cluster.start_store();
    cluster.signal_agent(1, "CONT");
    cluster.wait_healthy(LONG).await;

    // Patroni leads, and our agents accept it.
    cluster.switch_to(2, LONG).await;
    wait_topology(&cluster, 3).await;
    assert_consumer_continues(&cluster, 2, &mut consumer, confirmed_lsn).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    let interrupted = writer.interruptions();
    // A member that has not yet compared its timeline history with the new leader's does not advance its copies without
    // the DCS.
    copies_follow_from(&cluster, 2).await;
    cluster.freeze_store(true);
    cluster.wait_log(2, KEEPS_LEADING, LONG).await;
    assert_slot_follows(&cluster, 2).await;
    let confirmed_lsn = assert_copies_follow(&cluster, 2, &mut consumer).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    cluster.freeze_store(false);
    cluster.wait_healthy(LONG).await;
    let leader = cluster.wait_leader(LONG, |_| true).await;
    assert_eq!((leader, writer.interruptions()), (2, interrupted), "{}", cluster.dump());

    cluster.switch_to(0, LONG).await;
    assert_consumer_continues(&cluster, 0, &mut consumer, confirmed_lsn).await;
    fewer_members(&mut cluster, &proxy, &writer).await;
    assert_nothing_lost(&cluster, writer.finish().await).await;
}

/// Removes a member. Its key is deleted, so that the test does not wait for its expiry.
fn remove(cluster: &mut Cluster, i: usize) {
    cluster.terminate_agent(i, LONG);
    cluster.etcdctl(&["del", &cluster.key(&format!("members/n{i}"))]);
}

/// The same cluster with two members, then with one. Without Patroni the TTL may be shorter.
async fn fewer_members(cluster: &mut Cluster, proxy: &Proxy, writer: &Writer) {
    remove(cluster, 2);
    wait_topology(cluster, 2).await;
    let patch = json!({
        "ttl": SHORT_TTL.as_secs(), "loop_wait": 1, "retry_timeout": 2,
        "synchronous_mode": true, "synchronous_mode_strict": true
    });
    cluster.patch_config(0, &patch).await;
    let is_synchronous = async || {
        let names = cluster.sql(0, "SHOW synchronous_standby_names").await;
        names.is_ok_and(|rows| rows[0][0].as_deref().is_some_and(|names| names.contains("n1")))
    };
    cluster.until("the other member is synchronous", LONG, is_synchronous).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    let interrupted = writer.interruptions();

    // Two members, and only the primary has lost the DCS. Its lease expires there, but the other member keeps its
    // promise and keeps streaming, so that commits are acknowledged.
    proxy.set(Mode::Closed);
    cluster.wait_log(0, KEEPS_LEADING, LONG).await;
    cluster.until("the end of the lease", LONG, async || cluster.key_in_etcd("leader").is_none()).await;
    assert_keeps_leading(cluster, 0, writer, interrupted).await;

    // Then both members have lost the DCS.
    cluster.stop_store();
    assert_keeps_leading(cluster, 0, writer, interrupted).await;
    // The DCS hangs, and the other member does not respond.
    cluster.start_store();
    cluster.freeze_store(true);
    proxy.set(Mode::Open);
    assert_stops_without(cluster, 0, 1).await;
    cluster.signal_agent(1, "CONT");
    cluster.freeze_store(false);
    let leader = cluster.wait_leader(LONG, |_| true).await;

    // One member: it needs no confirmation.
    let patch = json!({"synchronous_mode": false, "synchronous_mode_strict": false});
    cluster.patch_config(leader, &patch).await;
    remove(cluster, 1 - leader);
    wait_topology(cluster, 1).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    let interrupted = writer.interruptions();
    cluster.freeze_store(true);
    let began = Instant::now();
    writer.wait_acknowledged_after(began + SHORT_TTL + Duration::from_secs(2), LONG).await;
    assert_keeps_leading(cluster, leader, writer, interrupted).await;
    cluster.stop_store();
    assert_keeps_leading(cluster, leader, writer, interrupted).await;
    cluster.start_store();
    cluster.wait_leader(LONG, |now| now == leader).await;
    assert_eq!(writer.interruptions(), interrupted, "{}", cluster.dump());

    // An agent that is terminated stops its server. The next agent starts it as a primary only with the DCS.
    cluster.stop_store();
    assert_keeps_leading(cluster, leader, writer, interrupted).await;
    cluster.terminate_agent(leader, LONG);
    cluster.start(leader);
    let waits = "INFO: DCS is not accessible";
    let logged = cluster.count_in_log(leader, waits);
    cluster.until("several cycles", LONG, async || cluster.count_in_log(leader, waits) > logged + 1).await;
    assert!(cluster.sql(leader, "SELECT 1").await.is_err(), "{}", cluster.dump());
    cluster.start_store();
    cluster.wait_leader(LONG, |now| now == leader).await;
}

/// The primary is lost while the DCS is away, and the agent of the only other member is restarted twice. It waits until
/// its promise has ended, not for one `ttl` after each start.
#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_member_waits_only_for_what_it_has_promised() {
    let settings = json!({"ttl": TTL.as_secs(), "loop_wait": 2, "retry_timeout": 3, "failsafe_mode": true});
    let mut cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 2], settings).await;
    cluster.switch_to(0, LONG).await;
    wait_topology(&cluster, 2).await;
    let guard = cluster.wait_guard(0).await;

    // The leader key expires in the meantime, or soon after, and the last promise is much younger.
    cluster.freeze_store(true);
    let confirmed = async || cluster.count_in_log(0, KEEPS_LEADING) > 5;
    cluster.until("several confirmations", LONG, confirmed).await;
    signal(guard, "KILL");
    cluster.kill_agent(0);
    cluster.kill_postmaster(0);
    cluster.kill_agent(1);
    cluster.freeze_store(false);
    cluster.start(1);
    let waits = "before its start this node has promised n0";
    cluster.wait_log(1, waits, LONG).await;
    cluster.kill_agent(1);
    cluster.start(1);
    cluster.wait_leader(LONG, |now| now == 1).await;
    assert_eq!(cluster.count_in_log(1, "this node may have promised"), 0, "{}", cluster.dump());
}
