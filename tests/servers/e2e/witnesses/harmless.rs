//! Faults that cost a leader without witnesses nothing must not cost one with witnesses more.

use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{LONG, connect, is_stopped, promises};
use crate::support::harness::{AgentKind, Cluster, Store, free_port, signal};
use crate::support::writer::{Writer, assert_nothing_lost};

/// The start of a server kills the process that the file `victim` names.
const KILLING_START: &str = r#"#!/bin/sh
case "$*" in
  *' -C '*|*--check*|*--boot*) ;;
  *--config-file=*) [ -s DIR/victim ] && read -r pid <DIR/victim && kill -9 "$pid" ;;
esac
exec BIN/postgres "$@"
"#;

/// Two members with a lease that outlasts each fault, and the leader, which has a witness.
async fn witnessed() -> (Cluster, usize) {
    let settings = json!({
        "ttl": 60, "loop_wait": 1, "retry_timeout": 25, "synchronous_mode": "quorum", "fast_failover": "auto"
    });
    let cluster = Cluster::healthy(Store::Embedded, &[AgentKind::Pgherd; 2], settings).await;
    let leader = cluster.settled_leader(LONG).await;
    cluster.wait_fast_failover(leader, "on", LONG).await;
    (cluster, leader)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_survives_a_freeze_with_a_late_guard() {
    let (cluster, leader) = witnessed().await;
    let (client, guard) = (connect(&cluster, leader).await, cluster.guard(leader).unwrap());
    client.batch_execute("BEGIN; CREATE TABLE written (id int)").await.unwrap();
    let postmaster = cluster.postmaster(leader).unwrap();
    cluster.freeze_store(true);
    cluster.signal_agent(1 - leader, "STOP");
    cluster.wait_log(leader, "PostgreSQL is frozen", LONG).await;
    signal(guard, "STOP");
    cluster.wait_log(leader, "the guard is late: the agent has frozen PostgreSQL", LONG).await;
    cluster.assert_safe(is_stopped(postmaster), "the server runs without witness, DCS and guard");
    cluster.freeze_store(false);
    cluster.until("a server that continues", LONG, async || !is_stopped(postmaster)).await;
    cluster.signal_agent(1 - leader, "CONT");
    client.batch_execute("COMMIT").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lease_decides_when_agent_and_guard_are_killed() {
    let (mut cluster, leader) = witnessed().await;
    let (writer, guard) = (Writer::start(&cluster).await, cluster.guard(leader).unwrap());
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    cluster.wait_fast_failover(leader, "on", LONG).await;
    let name = fs::read_to_string(format!("/proc/{guard}/comm")).unwrap();
    // Neither process may notice the end of the other.
    cluster.signal_agent(leader, "STOP");
    signal(guard, "KILL");
    cluster.kill_agent(leader);
    writer.wait_acknowledged_after(Instant::now() + Duration::from_secs(5), LONG).await;
    cluster.assert_safe(cluster.is_standby(1 - leader).await != Some(false), "there are two primaries");
    assert_eq!(promises(&cluster), 0, "{}", cluster.dump());
    cluster.start(leader);
    cluster.wait_fast_failover(leader, "on", LONG).await;
    assert_eq!((cluster.timeline(leader).await, writer.interruptions()), (1, 0), "{}", cluster.dump());
    assert_nothing_lost(&cluster, writer.finish().await).await;
    assert!(!name.contains("pgherd"), "`pkill pgherd` would kill the guard: {name}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_its_agent_has_just_started_goes_on_without_it() {
    let (mut cluster, leader) = witnessed().await;
    let (victim, program) = (cluster.path("victim"), cluster.write_script("postgres", KILLING_START));
    cluster.reconfigure(leader, |file| file["postgresql"]["bin_name"] = json!({"postgres": program}));
    let reloads = cluster.count_in_log(leader, "Reloading PostgreSQL");
    cluster.signal_agent(leader, "HUP");
    cluster.until("a reload", LONG, async || cluster.count_in_log(leader, "Reloading PostgreSQL") > reloads).await;
    let writer = Writer::start(&cluster).await;
    fs::write(&victim, format!("{}\n", cluster.agent(leader))).unwrap();
    cluster.request("POST", leader, "/restart", &json!({})).await;
    cluster.wait_agent_ended(leader, LONG).await;
    fs::write(&victim, "").unwrap();
    writer.wait_acknowledged_after(Instant::now() + Duration::from_secs(4), LONG).await;
    assert_eq!(promises(&cluster), 0, "{}", cluster.dump());
    cluster.start(leader);
    cluster.wait_fast_failover(leader, "on", LONG).await;
    assert_eq!(cluster.timeline(leader).await, 1, "{}", cluster.dump());
    assert_nothing_lost(&cluster, writer.finish().await).await;
}

/// Suspends the leader's agent, and writes its key with this option of `etcdctl put` before the guard can.
fn write_key_behind_the_guard(cluster: &Cluster, leader: usize, option: &str) {
    let guard = cluster.guard(leader).unwrap();
    cluster.signal_agent(leader, "STOP");
    signal(guard, "STOP");
    cluster.etcdctl(&["put", option, &cluster.key("leader"), &cluster.members[leader].name]);
    signal(guard, "CONT");
}

/// The DCS executes a renumbering of the agent, which is suspended or killed before it gets the answer.
#[tokio::test(flavor = "multi_thread")]
async fn a_later_key_in_the_own_session_lets_the_server_go_on() {
    let (mut cluster, leader) = witnessed().await;
    let writer = Writer::start(&cluster).await;
    for is_killed in [false, true] {
        write_key_behind_the_guard(&cluster, leader, "--ignore-lease");
        let written = cluster.key_in_etcd("leader");
        if is_killed {
            cluster.kill_agent(leader);
        }
        writer.wait_acknowledged_after(Instant::now() + Duration::from_secs(3), Duration::from_secs(20)).await;
        if is_killed {
            cluster.start(leader)
        } else {
            cluster.signal_agent(leader, "CONT")
        }
        cluster.until("a new epoch", LONG, async || cluster.key_in_etcd("leader") != written).await;
        cluster.wait_fast_failover(leader, "on", LONG).await;
    }
    assert_eq!(cluster.timeline(leader).await, 1, "{}", cluster.dump());
    assert_nothing_lost(&cluster, writer.finish().await).await;

    // A namesake has another lease.
    let granted: Value = serde_json::from_str(&cluster.etcdctl(&["lease", "grant", "60", "-w", "json"])).unwrap();
    write_key_behind_the_guard(&cluster, leader, &format!("--lease={:x}", granted["ID"].as_i64().unwrap()));
    cluster.wait_log(leader, "another agent with this name holds it", LONG).await;
    let postmaster = cluster.postmaster(leader).unwrap();
    cluster.until("a frozen server", LONG, async || is_stopped(postmaster)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_witness_follows_its_port_and_names_a_wrong_password() {
    let (mut cluster, leader) = witnessed().await;
    let (witness, port) = (1 - leader, free_port());
    let (address, silent) = (format!("127.0.0.1:{port}"), format!("n{witness} does not answer on UDP"));
    let occupant = UdpSocket::bind(&address).unwrap();
    cluster.reconfigure(witness, |file| file["restapi"] = json!({"listen": address, "connect_address": address}));
    cluster.members[witness].api_port = port;
    cluster.signal_agent(witness, "HUP");
    cluster.wait_fast_failover(leader, &silent, LONG).await;
    drop(occupant);
    cluster.wait_fast_failover(leader, "on", LONG).await;
    cluster.wait_log(witness, &format!("UDP at {address}"), LONG).await;

    cluster.reconfigure(witness, |file| file["postgresql"]["authentication"]["replication"]["password"] = json!("x"));
    cluster.signal_agent(witness, "HUP");
    cluster.wait_log(witness, "have a wrong signature", LONG).await;
}

/// A control group with half a core. Dropping it releases its processes.
struct HalfCore(PathBuf);

impl HalfCore {
    fn new() -> Self {
        let (mount, file, quota) = match Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
            true => ("/sys/fs/cgroup", "cpu.max", "50000 100000"),
            false => ("/sys/fs/cgroup/cpu", "cpu.cfs_quota_us", "50000"),
        };
        let group = Self(Path::new(mount).join(format!("pgherd-test-{}", std::process::id())));
        fs::create_dir(&group.0).expect("root may create a control group");
        fs::write(group.0.join(file), quota).unwrap();
        group
    }
}

impl Drop for HalfCore {
    fn drop(&mut self) {
        for pid in fs::read_to_string(self.0.join("cgroup.procs")).unwrap_or_default().lines() {
            let _ = fs::write(self.0.with_file_name("cgroup.procs"), pid);
        }
        let _ = fs::remove_dir(&self.0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn under_a_cpu_limit() {
    const BUSY: usize = 400;
    let settings = json!({
        "ttl": 30, "loop_wait": 2, "retry_timeout": 10, "synchronous_mode": "quorum", "fast_failover": "auto",
        "postgresql": {"parameters": {"max_connections": BUSY + 50}}
    });
    // The group is dropped last, so that the busy backends never leave it.
    let group = HalfCore::new();
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], settings);
    cluster.start(0);
    for pid in [cluster.agent(0)].into_iter().chain(cluster.guard(0)) {
        fs::write(group.0.join("cgroup.procs"), pid.to_string()).unwrap();
    }
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    cluster.start(1);
    cluster.wait_fast_failover(0, "the leader's CPU limit is below one core for 100 connections", LONG).await;
    cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
    let mut clients = Vec::new();
    for _ in 0..BUSY {
        clients.push(connect(&cluster, 0).await);
    }
    let end = jiff::Timestamp::now() + Duration::from_secs(30);
    let busy = format!("DO $$ BEGIN WHILE clock_timestamp() < '{end}' LOOP END LOOP; END $$");
    let answers = futures::future::join_all(clients.iter().map(|client| client.batch_execute(&busy))).await;
    // At the end of the lease, a server that is too starved to quit is killed as if it were frozen.
    let freezes = cluster.count_in_log(0, "is frozen") - cluster.count_in_log(0, "has to quit, but is frozen");
    assert_eq!((promises(&cluster), freezes), (0, 0), "{}", cluster.dump());
    // Whether the agent gets enough time for its lease depends on the kernel, and not on witnesses.
    println!("speed: {} of {BUSY} statements have succeeded", answers.iter().flatten().count());
}
