//! The guard: a primary without its agent is stopped before another member can be promoted, unless the agent is back in
//! time. The `ttl` is shorter than Patroni allows, which is possible because every member is ours.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::json;
use tokio::task::JoinHandle;

use crate::e2e::forecast::Prediction;
use crate::support::harness::{AgentKind, Cluster, Store, is_running, program_path, signal, stderr};
use crate::support::wait::Wait;

const OURS: [AgentKind; 2] = [AgentKind::Pgherd; 2];
const LONG: Duration = Duration::from_secs(60);

/// In seconds. The guard acts two seconds before its end. So a machine that stands still for five seconds does not
/// change the leader.
const TTL: u64 = 13;

fn settings(ttl: u64) -> serde_json::Value {
    json!({
        "ttl": ttl, "loop_wait": 1, "retry_timeout": (ttl - 1) / 2, "maximum_lag_on_failover": 1_048_576,
        "postgresql": {"use_pg_rewind": true, "parameters": {"max_wal_size": "256MB", "wal_keep_size": "64MB"}}
    })
}

/// A client that writes to one server only, as long as the server accepts it.
struct PinnedClient {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<Mutex<Vec<Instant>>>,
    task: JoinHandle<()>,
}

impl PinnedClient {
    async fn start(cluster: &Cluster, i: usize) -> Self {
        cluster.sql(i, "CREATE TABLE IF NOT EXISTS pinned (at timestamptz)").await.unwrap();
        let (stop, acknowledged) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(Vec::new())));
        let (stopped, recorded, dsn) = (Arc::clone(&stop), Arc::clone(&acknowledged), cluster.dsn(i));
        let task = tokio::spawn(async move {
            while !stopped.load(Ordering::SeqCst) {
                if let Ok((session, connection)) = tokio_postgres::connect(&dsn, tokio_postgres::NoTls).await {
                    tokio::spawn(connection);
                    // Without a timeout: a late acknowledgement counts as well.
                    while session.batch_execute("INSERT INTO pinned VALUES (now())").await.is_ok() {
                        recorded.lock().push(Instant::now());
                        tokio::time::sleep(Duration::from_millis(20)).await;
                        if stopped.load(Ordering::SeqCst) {
                            return;
                        }
                    }
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        let client = Self { stop, acknowledged, task };
        let mut wait = Wait::at_most(LONG).every(Duration::from_millis(20));
        while client.acknowledged.lock().len() < 10 {
            assert!(wait.pause().await, "nothing was acknowledged\n{}", cluster.dump());
        }
        client
    }

    /// The time of the last acknowledged write.
    fn last(&self) -> Instant {
        *self.acknowledged.lock().last().unwrap()
    }

    /// Waits until a write is acknowledged after `time`.
    async fn wait_acknowledged_after(&self, time: Instant, cluster: &Cluster) {
        let mut wait = Wait::at_most(LONG).every(Duration::from_millis(20));
        while self.last() < time {
            assert!(wait.pause().await, "nothing was acknowledged any more\n{}", cluster.dump());
        }
    }

    /// Stops the client and asserts that its last write was acknowledged before `time`.
    async fn assert_refused_since(self, time: Instant, cluster: &Cluster) {
        self.end().await;
        let last = *self.acknowledged.lock().last().unwrap();
        cluster.assert_safe(last < time, &format!("acknowledged {:?} after the promotion", last - time));
    }

    async fn end(&self) {
        self.stop.store(true, Ordering::SeqCst);
        let mut wait = Wait::at_most(LONG).every(Duration::from_millis(20));
        while !self.task.is_finished() {
            assert!(wait.pause().await, "the client did not end");
        }
    }
}

/// Waits until this member is a primary, and returns the time.
async fn wait_promoted(cluster: &Cluster, i: usize) -> Instant {
    let mut wait = Wait::at_most(LONG).every(Duration::from_millis(20));
    loop {
        if cluster.is_standby(i).await == Some(false) {
            return Instant::now();
        }
        assert!(wait.pause().await, "no promotion\n{}", cluster.dump());
    }
}

async fn assert_refuses(cluster: &Cluster, i: usize) {
    let answer = cluster.sql(i, "INSERT INTO pinned VALUES (now())").await;
    assert!(answer.is_err(), "the old primary still writes\n{}", cluster.dump());
}

#[tokio::test(flavor = "multi_thread")]
async fn guard_stops_a_primary_before_another_one_is_promoted() {
    let mut cluster = Cluster::healthy(Store::Etcd, &OURS, settings(TTL)).await;

    // The agent is suspended.
    let leader = cluster.settled_leader(LONG).await;
    let client = PinnedClient::start(&cluster, leader).await;
    cluster.signal_agent(leader, "STOP");
    let promoted_at = wait_promoted(&cluster, 1 - leader).await;
    assert_refuses(&cluster, leader).await;
    cluster.wait_log(leader, "did not renew the leader lease in time", LONG).await;
    cluster.signal_agent(leader, "CONT");
    client.assert_refused_since(promoted_at, &cluster).await;

    // The agent is killed and not restarted.
    let leader = cluster.settled_leader(LONG).await;
    let client = PinnedClient::start(&cluster, leader).await;
    let prediction = Prediction::of(&cluster, "agent");
    cluster.kill_agent(leader);
    let promoted_at = wait_promoted(&cluster, 1 - leader).await;
    prediction.after_last_write(client.last()).check(&cluster, 1 - leader).await;
    assert_refuses(&cluster, leader).await;
    client.assert_refused_since(promoted_at, &cluster).await;
    cluster.start(leader);

    // The agent and the server are suspended. The server is resumed when the other member leads.
    let leader = cluster.settled_leader(LONG).await;
    let client = PinnedClient::start(&cluster, leader).await;
    let server_processes = cluster.server_processes(leader);
    server_processes.iter().for_each(|pid| signal(*pid, "STOP"));
    cluster.signal_agent(leader, "STOP");
    let promoted_at = wait_promoted(&cluster, 1 - leader).await;
    // The guard killed the suspended processes: nothing can be acknowledged any more.
    assert!(!server_processes.iter().any(|pid| is_running(*pid)), "{}", cluster.dump());
    server_processes.iter().for_each(|pid| signal(*pid, "CONT"));
    assert_refuses(&cluster, leader).await;
    cluster.signal_agent(leader, "CONT");
    client.assert_refused_since(promoted_at, &cluster).await;
}

/// A server that was suspended together with its guard may acknowledge writes for this long after both are resumed.
const RESUMED_LIMIT: Duration = Duration::from_millis(200);

/// Measures scheduling delays of the machine: the longest time that a thread slept beyond one millisecond.
struct SchedulingDelay {
    stop: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<Duration>,
}

impl SchedulingDelay {
    fn start() -> Self {
        let (stop, pause) = (Arc::new(AtomicBool::new(false)), Duration::from_millis(1));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut worst = Duration::ZERO;
            while !stopped.load(Ordering::SeqCst) {
                let before = Instant::now();
                std::thread::sleep(pause);
                worst = worst.max(before.elapsed().saturating_sub(pause));
            }
            worst
        });
        Self { stop, thread }
    }

    fn end(self) -> Duration {
        self.stop.store(true, Ordering::SeqCst);
        self.thread.join().unwrap()
    }
}

/// Suspends the leader's server, guard and agent until the other member leads, then resumes server and guard, the guard
/// last. Returns how long after that the server still acknowledged writes, and the scheduling delay during that time.
async fn acknowledged_after_resume(cluster: &Cluster) -> (Duration, Duration) {
    let leader = cluster.settled_leader(LONG).await;
    let client = PinnedClient::start(cluster, leader).await;
    let mut all = cluster.server_processes(leader);
    all.push(cluster.wait_guard(leader).await);
    all.iter().for_each(|pid| signal(*pid, "STOP"));
    cluster.signal_agent(leader, "STOP");
    wait_promoted(cluster, 1 - leader).await;
    let delay = SchedulingDelay::start();
    let resumed = Instant::now();
    all.iter().for_each(|pid| signal(*pid, "CONT"));
    let mut wait = Wait::at_most(LONG).every(Duration::from_millis(5));
    while all[..all.len() - 1].iter().any(|pid| is_running(*pid)) {
        assert!(wait.pause().await, "the guard does not act\n{}", cluster.dump());
    }
    let delay = delay.end();
    assert_refuses(cluster, leader).await;
    cluster.signal_agent(leader, "CONT");
    client.end().await;
    (client.last().saturating_duration_since(resumed), delay)
}

/// `ROUNDS=20 cargo test --test servers guard_that_was_suspended -- --nocapture` measures.
#[allow(clippy::print_stderr, reason = "prints measurements")]
async fn measure(cluster: &Cluster) {
    let rounds = std::env::var("ROUNDS").map_or(1, |rounds| rounds.parse().expect("ROUNDS is a number"));
    let mut found = Vec::new();
    for _ in 0..rounds {
        let (late, delay) = acknowledged_after_resume(cluster).await;
        eprintln!("acknowledged until {late:?} after it was resumed; threads were up to {delay:?} late");
        // The scheduling delay may apply twice: to the guard, and to the client that records the acknowledgement.
        let limit = RESUMED_LIMIT + 2 * delay;
        cluster.assert_safe(late < limit, &format!("acknowledged {late:?} after it was resumed, {limit:?} allowed"));
        found.push(late);
    }
    found.sort();
    eprintln!("{rounds} rounds: median {:?}, worst {:?}", found[rounds / 2], found[rounds - 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn guard_that_was_suspended_too_stops_the_server_as_soon_as_it_is_resumed() {
    let cluster = Cluster::healthy(Store::Etcd, &OURS, settings(TTL)).await;
    measure(&cluster).await;

    // Counter-check: without a guard a primary that lost its agent keeps writing beside the new one.
    let leader = cluster.settled_leader(LONG).await;
    for i in 0..OURS.len() {
        cluster.reconfigure(i, |document| document["watchdog"] = json!({"guard": false}));
        cluster.signal_agent(i, "HUP");
    }
    cluster.wait_log(leader, "the lease has no guard any more", LONG).await;
    let client = PinnedClient::start(&cluster, leader).await;
    cluster.signal_agent(leader, "STOP");
    let promoted_at = wait_promoted(&cluster, 1 - leader).await;
    client.wait_acknowledged_after(promoted_at, &cluster).await;
    cluster.signal_agent(leader, "CONT");
    cluster.settled_leader(LONG).await;
    client.end().await;
    patronis_limits_apply_while_it_is_a_member(&cluster).await;
}

/// While one member runs Patroni, all members use a `ttl` that Patroni supports.
async fn patronis_limits_apply_while_it_is_a_member(cluster: &Cluster) {
    let member = cluster.key("members/px");
    cluster.put_key(&member, r#"{"version": "4.1.5", "state": "running", "role": "replica"}"#);
    cluster.until("a ttl for Patroni", LONG, async || leader_ttl(cluster) == Some(20)).await;
    for i in 0..OURS.len() {
        cluster.wait_log(i, "Patroni's minimum values for ttl", LONG).await;
    }
    cluster.etcdctl(&["del", &member]);
    cluster.until("the configured ttl", LONG, async || leader_ttl(cluster) == Some(TTL)).await;
    for i in 0..OURS.len() {
        cluster.wait_log(i, "every member is run by pgherd", LONG).await;
        assert_eq!(cluster.count_in_log(i, "Patroni's minimum values for ttl"), 1, "logged once");
    }
}

/// The length of the leader key's lease, in seconds. `None`: there is no lease.
fn leader_ttl(cluster: &Cluster) -> Option<u64> {
    cluster.leader_lease()?["granted-ttl"].as_u64()
}

/// The TTL is longer than any wait in this test, so only the guard can release the key.
#[tokio::test(flavor = "multi_thread")]
async fn guard_releases_the_leader_key_when_agent_and_server_are_gone() {
    let mut cluster = Cluster::healthy(Store::Etcd, &OURS, settings(120)).await;
    for _ in 0..2 {
        let leader = cluster.settled_leader(LONG).await;
        cluster.kill_agent(leader);
        cluster.kill_postmaster(leader);
        wait_promoted(&cluster, 1 - leader).await;
        cluster.wait_log(leader, "the leader key is released", LONG).await;
        cluster.start(leader);
    }

    // This is how a guard with an outdated revision releases the key.
    let leader = &cluster.members[cluster.settled_leader(LONG).await].name;
    let mut release = Command::new(program_path("pgherd"));
    release.args(["guard", "--release", "1", "--data-dir", "unused", "--config"]);
    let output = release.arg(cluster.path(&format!("{leader}.yml"))).output().unwrap();
    assert!(!output.status.success() && stderr(&output).contains("the leader key was not released"), "{output:?}");
    assert!(cluster.key_in_etcd("leader").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn guard_accepts_a_restarted_agent_and_does_not_stop_a_server_in_maintenance_mode() {
    let mut cluster = Cluster::healthy(Store::Etcd, &OURS, settings(TTL)).await;
    let leader = cluster.settled_leader(LONG).await;
    let before = cluster.postmaster(leader);
    cluster.kill_agent(leader);
    cluster.start(leader);
    // A fixed wait: the test proves that nothing happens.
    tokio::time::sleep(Duration::from_secs(TTL + 1)).await;
    assert_eq!(cluster.postmaster(leader), before, "the server was stopped\n{}", cluster.dump());
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, leader);

    cluster.patch_config(leader, &json!({"pause": true})).await;
    cluster.wait_log(leader, "PAUSE: ", LONG).await;
    // The line comes with the decision. Only the next cycle shows that the agent has carried it out.
    cluster.wait_dcs_read(&[leader], LONG).await;
    cluster.kill_agent(leader);
    tokio::time::sleep(Duration::from_secs(TTL + 1)).await;
    assert_eq!(cluster.postmaster(leader), before, "the server was stopped\n{}", cluster.dump());
    cluster.sql(leader, "CREATE TABLE still_writes (id int)").await.unwrap();

    cluster.start(leader);
    cluster.patch_config(1 - leader, &json!({"pause": null})).await;
    cluster.settled_leader(LONG).await;
    // After a regular end of the agent the guard does not act.
    let logged = cluster.count_in_log(leader, "guard of ");
    cluster.terminate_agent(leader, LONG);
    cluster.until("the end of the guard", LONG, async || cluster.guard(leader).is_none()).await;
    assert_eq!(cluster.count_in_log(leader, "guard of "), logged, "{}", cluster.dump());
}
