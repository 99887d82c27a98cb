//! Replication slots: a logical consumer that continues after a switchover and a failover, copies on replicas of both
//! programs, unknown and ignored slots, and slots that were invalidated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::harness::{AgentKind, Cluster, Store, stdout};
use crate::support::writer::Writer;

const LONG: Duration = Duration::from_secs(90);

fn settings() -> Value {
    json!({
        "ttl": 20, "loop_wait": 1, "retry_timeout": 5,
        "slots": {
            "feed": {"type": "logical", "database": "postgres", "plugin": "test_decoding"},
            "keep": {"type": "physical"},
        },
        "ignore_slots": [{"name": "mine", "type": "physical"}],
        "postgresql": {
            "use_pg_rewind": true,
            "parameters": {"wal_level": "logical", "wal_keep_size": "64MB"},
        },
    })
}

fn lsn(text: &str) -> u64 {
    text.parse::<pgherd::cluster::Lsn>().unwrap().0
}

/// The first value of the first row. `None`: no row, NULL, or a failed query.
async fn query_text(cluster: &Cluster, i: usize, query: &str) -> Option<String> {
    cluster.sql(i, query).await.ok()?.into_iter().next()?.into_iter().next()?
}

/// Waits until a query on a member answers with `t`.
pub async fn wait_true(cluster: &Cluster, i: usize, query: &str) {
    let is_true = async || query_text(cluster, i, query).await.as_deref() == Some("t");
    cluster.until(&format!("{query} on {}", cluster.members[i].name), LONG, is_true).await;
}

/// The confirmed LSN of the consumer's slot on a member, which must have the slot.
async fn wait_confirmed(cluster: &Cluster, i: usize) -> u64 {
    let mut found = None;
    let is_known = async || {
        found = confirmed(cluster, i).await;
        found.is_some()
    };
    cluster.until("the consumer's slot", LONG, is_known).await;
    found.unwrap()
}

/// The confirmed LSN of the consumer's slot on a member. `None`: there is no slot, or the query failed.
pub async fn confirmed(cluster: &Cluster, i: usize) -> Option<u64> {
    let query = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = 'feed'";
    query_text(cluster, i, query).await.map(|text| lsn(&text))
}

/// A consumer of the logical slot `feed` that must not lose changes: it confirms changes after it has read them, and
/// ignores repeated ones.
#[derive(Default)]
pub struct Consumer {
    /// How often each row was delivered, by its ID.
    deliveries: BTreeMap<u64, usize>,
    /// The LSNs of repeated deliveries.
    pub repeated: Vec<u64>,
}

impl Consumer {
    /// Reads and confirms the available changes on this member. `None`: the query failed.
    pub async fn step(&mut self, cluster: &Cluster, i: usize) -> Option<()> {
        let query = "SELECT lsn, data FROM pg_logical_slot_peek_changes('feed', NULL, 500, 'include-xids', '0')";
        let rows = cluster.sql(i, query).await.ok()?;
        let mut end = None;
        for row in &rows {
            let (at, data) = (row[0].as_deref()?, row[1].as_deref()?);
            if let Some(key) = data.strip_prefix("table public.written: INSERT: id[bigint]:") {
                let count = self.deliveries.entry(key.parse().unwrap()).or_default();
                *count += 1;
                if *count > 1 {
                    self.repeated.push(lsn(at));
                }
            } else if data.starts_with("COMMIT") {
                end = Some(at.to_owned());
            }
        }
        let Some(end) = end else { return Some(()) };
        cluster.sql(i, &format!("SELECT pg_replication_slot_advance('feed', '{end}')")).await.ok().map(drop)
    }

    /// Reads from the current leader until this number of further rows has been delivered.
    pub async fn read_more(&mut self, cluster: &Cluster, count: usize) {
        let wanted = self.deliveries.len() + count;
        let give_up = Instant::now() + LONG;
        while self.deliveries.len() < wanted {
            assert!(Instant::now() < give_up, "the consumer makes no progress\n{}", cluster.dump());
            if let Some(leader) = cluster.leader().await {
                self.step(cluster, leader).await;
            }
        }
    }

    /// Asserts that every row of the leader was delivered, and that repeated deliveries have LSNs after `took_over`,
    /// the confirmed LSN at the takeover.
    pub async fn assert_complete(&self, cluster: &Cluster, leader: usize, took_over: u64) {
        let rows = cluster.sql(leader, "SELECT id FROM written ORDER BY id").await.unwrap();
        // The latest rows may not have been read yet.
        let newest = self.deliveries.keys().max().copied().unwrap_or_default();
        let written: BTreeSet<u64> = rows.iter().map(|row| row[0].as_deref().unwrap().parse().unwrap()).collect();
        let missing: Vec<_> = written.iter().filter(|id| **id < newest && !self.deliveries.contains_key(id)).collect();
        cluster.assert_safe(missing.is_empty(), &format!("never delivered: {missing:?}"));
        let early: Vec<_> = self.repeated.iter().filter(|at| **at <= took_over).collect();
        assert!(early.is_empty(), "confirmed before {took_over}, but delivered again: {early:?}\n{}", cluster.dump());
    }
}

/// Waits for a leader other than `not`. Returns it with the confirmed LSN of the consumer's slot there, before anything
/// is read.
async fn take_over(cluster: &Cluster, not: usize) -> (usize, u64) {
    let leader = cluster.wait_leader(LONG, |now| now != not).await;
    (leader, wait_confirmed(cluster, leader).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_logical_consumer_continues_after_a_switchover_and_a_failover() {
    let mut cluster =
        Cluster::new(Store::Etcd, &[AgentKind::Pgherd, AgentKind::Pgherd, AgentKind::Patroni], settings());
    cluster.start(0);
    cluster.wait_leader(LONG, |now| now == 0).await;
    cluster.start(1);
    cluster.start(2);
    cluster.wait_healthy(LONG).await;
    let writer = Writer::start(&cluster).await;
    let mut consumer = Consumer::default();
    consumer.read_more(&cluster, 20).await;
    copies_follow(&cluster).await;
    unknown_slots_are_dropped_and_ignored_ones_kept(&cluster).await;

    // A switchover, while rows are written and read.
    let body = json!({"leader": "n0", "candidate": "n1"});
    let port = cluster.members[0].api_port;
    let asked = crate::support::harness::http_within(LONG, "POST", port, "/switchover", Some(body.to_string()));
    let (answer, ()) = tokio::join!(asked, consumer.read_more(&cluster, 20));
    assert_eq!(answer.map(|(code, _)| code), Some(200), "{}", cluster.dump());
    consumer.repeated.clear();
    let (leader, _) = take_over(&cluster, 0).await;
    assert_eq!(leader, 1);
    consumer.read_more(&cluster, 20).await;
    consumer.assert_complete(&cluster, leader, 0).await;
    cluster.wait_healthy(LONG).await;
    copies_follow_from(&cluster, 1).await;

    // A failover: agent and server are killed.
    consumer.repeated.clear();
    cluster.kill_agent(1);
    cluster.kill_postmaster(1);
    cluster.expire_leader_key();
    let (leader, at) = take_over(&cluster, 1).await;
    consumer.read_more(&cluster, 20).await;
    consumer.assert_complete(&cluster, leader, at).await;
    // The slot of the absent member is kept.
    let kept = "SELECT count(*) = 1 FROM pg_replication_slots WHERE slot_name = 'n1'";
    wait_true(&cluster, leader, kept).await;
    cluster.start(1);
    cluster.wait_healthy(LONG).await;
    copies_follow_from(&cluster, leader).await;
    consumer.read_more(&cluster, 20).await;
    consumer.assert_complete(&cluster, leader, at).await;
    writer.finish().await;
    an_invalidated_slot_is_recreated(&cluster).await;
    slots_of_absent_members_expire(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slots_of_others_are_announced_and_can_be_kept() {
    let settings = json!({
        "ttl": 20, "loop_wait": 1, "retry_timeout": 5, "ignore_slots": [{"name": "mine"}],
        "postgresql": {"parameters": {"wal_level": "logical"}},
    });
    let cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd], settings).await;
    for name in ["mine", "pg_16400_sync_16385_7", "permanent", "ignored", "forgotten"] {
        cluster.sql(0, &format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')")).await.unwrap();
    }
    let announced = |name: &str| format!("slot '{name}' is neither in `slots` nor in `ignore_slots`");
    for (name, setting) in [("permanent", "'slots."), ("ignored", "'ignore_slots=")] {
        cluster.wait_log(0, &announced(name), LONG).await;
        let events = cluster.run_ctl(&["events", "-f", "json"]).replace("\\\"", "\"");
        let advice = &events[events.find(&announced(name)).unwrap()..];
        let command = advice.split('`').find(|part| part.contains(setting)).unwrap();
        // A shell splits the command into words.
        let words = std::process::Command::new("sh").args(["-c", &format!("printf '%s\\n' {command}")]).output();
        cluster.run_ctl(&stdout(&words.unwrap()).lines().skip(1).collect::<Vec<_>>());
    }
    cluster.patch_config(0, &json!({"member_slots_ttl": 2})).await;
    cluster.wait_log(0, "Dropped replication slot 'forgotten'", LONG).await;
    assert!(cluster.run_ctl(&["events", "-f", "json"]).contains("slot 'forgotten' is dropped"));
    assert_eq!(cluster.count_in_log(0, &announced("forgotten")), 1, "{}", cluster.dump());
    let left = "SELECT string_agg(slot_name, ' ' ORDER BY slot_name) FROM pg_replication_slots";
    assert_eq!(query_text(&cluster, 0, left).await.unwrap(), "ignored mine permanent pg_16400_sync_16385_7");
}

/// The slots of an absent member are dropped on every member after `member_slots_ttl`.
async fn slots_of_absent_members_expire(cluster: &mut Cluster) {
    cluster.switch_to(0, LONG).await;
    cluster.patch_config(0, &json!({"member_slots_ttl": 3})).await;
    cluster.terminate_agent(1, LONG);
    cluster.etcdctl(&["del", &cluster.key("members/n1")]);
    let expired = "Replication slot 'n1' for absent cluster member is expired after 3 sec.";
    cluster.wait_log(0, expired, LONG).await;
    for i in [0, 2] {
        wait_true(cluster, i, "SELECT count(*) = 0 FROM pg_replication_slots WHERE slot_name = 'n1'").await;
    }
}

/// Waits until the copies of the consumer's slot on the replicas, ours and Patroni's, reach the leader's confirmed LSN.
/// Returns that LSN.
pub async fn copies_follow_from(cluster: &Cluster, leader: usize) -> u64 {
    let at = pgherd::cluster::Lsn(wait_confirmed(cluster, leader).await);
    for i in (0..3).filter(|i| *i != leader) {
        let query = format!(
            "SELECT confirmed_flush_lsn >= '{at}' FROM pg_replication_slots WHERE slot_name = 'feed' AND plugin = \
             'test_decoding'"
        );
        wait_true(cluster, i, &query).await;
    }
    at.0
}

async fn copies_follow(cluster: &Cluster) {
    copies_follow_from(cluster, 0).await;
    for i in [1, 2] {
        cluster.wait_log(i, "Logical slot feed is safe to be used after a failover", LONG).await;
        wait_true(cluster, i, "SELECT setting = 'on' FROM pg_settings WHERE name = 'hot_standby_feedback'").await;
        // A replica also has the slots that it would need as the leader.
        let others = format!("'keep', 'n{}'", 3 - i);
        let query = format!("SELECT count(*) = 2 FROM pg_replication_slots WHERE slot_name IN ({others})");
        wait_true(cluster, i, &query).await;
    }
    cluster.wait_log(1, "Copying logical slots ['feed'] from the primary", LONG).await;
}

async fn unknown_slots_are_dropped_and_ignored_ones_kept(cluster: &Cluster) {
    for name in ["mine", "stray"] {
        let query = format!("SELECT pg_create_physical_replication_slot('{name}', true)");
        cluster.sql(0, &query).await.unwrap();
    }
    cluster.patch_config(0, &json!({"member_slots_ttl": 2})).await;
    wait_true(cluster, 0, "SELECT count(*) = 0 FROM pg_replication_slots WHERE slot_name = 'stray'").await;
    cluster.patch_config(0, &json!({"member_slots_ttl": null})).await;
    wait_true(cluster, 0, "SELECT count(*) = 1 FROM pg_replication_slots WHERE slot_name = 'mine'").await;
}

/// The server invalidates an idle slot that retains too much WAL. The agent creates it again, with a newer
/// `restart_lsn`.
async fn an_invalidated_slot_is_recreated(cluster: &Cluster) {
    let limit = json!({"postgresql": {"parameters": {"max_slot_wal_keep_size": "1MB", "wal_keep_size": "16MB"}}});
    cluster.patch_config(0, &limit).await;
    let leader = cluster.wait_leader(LONG, |_| true).await;
    wait_true(cluster, leader, "SELECT setting = '1' FROM pg_settings WHERE name = 'max_slot_wal_keep_size'").await;
    let position = "SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = 'keep'";
    let before = lsn(&query_text(cluster, leader, position).await.unwrap());
    for _ in 0..4 {
        for query in ["SELECT txid_current()", "SELECT pg_switch_wal()", "CHECKPOINT"] {
            cluster.sql(leader, query).await.unwrap();
        }
    }
    let is_recreated = async || query_text(cluster, leader, position).await.is_some_and(|at| lsn(&at) > before);
    cluster.until("a new slot", LONG, is_recreated).await;
    // The consumer's slot and our copies of it are recreated as well.
    let recreated = format!(
        "SELECT wal_status <> 'lost' AND confirmed_flush_lsn > '{}' FROM pg_replication_slots WHERE slot_name = 'feed'",
        pgherd::cluster::Lsn(before)
    );
    wait_true(cluster, leader, &recreated).await;
    for i in (0..2).filter(|i| *i != leader) {
        wait_true(cluster, i, &recreated).await;
    }
}
