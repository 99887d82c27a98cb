//! The same scenario on every kind of DCS that Patroni supports, with one member of each program: both programs and
//! both command-line tools read and write the same keys, leaders change by request and by failure, agents are replaced
//! in maintenance mode and without the DCS, and the DCS hangs. etcd's v3 API has its own tests.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::e2e::failsafe::wait_topology;
use crate::support::harness::{AgentKind, Cluster, stderr, stdout};
use crate::support::processes::connections;
use crate::support::stores::DcsServer;
use crate::support::writer::{Writer, assert_nothing_lost};

const LONG: Duration = Duration::from_secs(90);
const TTL: Duration = Duration::from_secs(20);

const OURS: usize = 0;
const PATRONIS: usize = 1;

/// How much of the scenario is run.
#[derive(Clone, Copy)]
enum Faults {
    /// One failover, for which no lease has to expire.
    One,
    All,
}

async fn run_scenario(section: &str, faults: Faults) {
    let Some(store) = DcsServer::start(section).await else { return };
    let dynamic = json!({"ttl": TTL.as_secs(), "loop_wait": 2, "retry_timeout": 5, "synchronous_mode": true,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB"}}});
    let mut cluster = store.cluster(&[AgentKind::Pgherd, AgentKind::Patroni], dynamic).await;
    (0..cluster.members.len()).for_each(|member| cluster.start(member));
    cluster.wait_healthy(LONG).await;
    // Without writes, because the positions may not change between two commands.
    both_tools_see_the_same(&cluster).await;
    let (out, err) = cluster.run_ctl_with_stderr(&["dcs", "check"]);
    let checked = out + &err;
    let wanted = ["Members need these rights", "It holds the leader key for 20 s", "A conditional write took"];
    assert!(wanted.iter().all(|words| checked.contains(words)), "{checked}");
    let writer = Writer::start(&cluster).await;
    leaders_change_by_either_tool(&cluster).await;
    agent_is_replaced_in_maintenance_mode(&mut cluster).await;
    match faults {
        Faults::One => leader_dies(&mut cluster, &store).await,
        Faults::All => meet_all_faults(&mut cluster, &writer, &store).await,
    }
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    assert_nothing_lost(&cluster, writer.finish().await).await;
}

async fn meet_all_faults(cluster: &mut Cluster, writer: &Writer, store: &DcsServer) {
    server_dies(cluster, writer).await;
    switch_to_ours(cluster).await;
    agent_dies(cluster).await;
    for _ in 0..2 {
        writer.wait_acknowledged_after(Instant::now(), LONG).await;
        leader_dies(cluster, store).await;
    }
    switch_to_ours(cluster).await;
    dcs_pauses(cluster, writer, store).await;
    dcs_hangs(cluster, writer, store).await;
}

/// The DCS hangs for longer than a request may take, but for less than the lease: no client notices it.
async fn dcs_pauses(cluster: &Cluster, writer: &Writer, store: &DcsServer) {
    cluster.wait_healthy(LONG).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    let interruptions = writer.interruptions();
    store.set_frozen(true);
    cluster.wait_log(OURS, "Error communicating with DCS", LONG).await;
    store.set_frozen(false);
    writer.wait_acknowledged_after(Instant::now() + TTL, LONG).await;
    assert_eq!(writer.interruptions(), interruptions, "{}", cluster.dump());
}

/// Only a synchronous standby can be the candidate.
async fn switch_to_ours(cluster: &Cluster) {
    cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
    cluster.switch_to(OURS, LONG).await;
}

/// patronictl and our CLI under the same name show the same state.
async fn both_tools_see_the_same(cluster: &Cluster) {
    let same = async || {
        let list = ["list", "-f", "json"];
        let (ours, theirs) = (stdout(&cluster.as_patronictl(&list)), stdout(&cluster.patronictl(&list)));
        ours == theirs && ours.contains("Sync Standby")
    };
    cluster.until("the same list from both tools", LONG, same).await;
    for command in [vec!["show-config"], vec!["history", "-f", "json"]] {
        let (ours, theirs) = (cluster.as_patronictl(&command), cluster.patronictl(&command));
        assert_eq!(stdout(&ours), stdout(&theirs), "{command:?}: {} {}", stderr(&ours), stderr(&theirs));
    }
}

async fn leaders_change_by_either_tool(cluster: &Cluster) {
    cluster.switch_to(PATRONIS, LONG).await;
    cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
    let output = cluster.patronictl(&["switchover", "--leader", "n1", "--candidate", "n0", "--force"]);
    assert!(output.status.success(), "{}{}", stdout(&output), stderr(&output));
    cluster.wait_leader(LONG, |now| now == OURS).await;
    cluster.wait_healthy(LONG).await;
}

/// The leader's next agent adopts the leader key of the previous one's session. The server keeps running.
async fn agent_is_replaced_in_maintenance_mode(cluster: &mut Cluster) {
    cluster.run_ctl(&["pause", "--wait"]);
    let server = cluster.postmaster(OURS);
    cluster.kill_agent(OURS);
    cluster.start(OURS);
    cluster.wait_leader(LONG, |now| now == OURS).await;
    cluster.run_ctl(&["resume", "--wait"]);
    assert_leads_with(cluster, server).await;
}

/// Asserts that our member leads, and that this postmaster is still running.
async fn assert_leads_with(cluster: &Cluster, server: Option<u32>) {
    let leader = cluster.wait_leader(LONG, |_| true).await;
    assert_eq!((leader, cluster.postmaster(OURS)), (OURS, server), "{}", cluster.dump());
}

/// Only the leader's server is killed. Either member may lead afterwards.
async fn server_dies(cluster: &Cluster, writer: &Writer) {
    cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
    cluster.kill_postmaster(OURS);
    writer.wait_acknowledged_after(Instant::now() + Duration::from_millis(100), LONG).await;
    cluster.wait_healthy(LONG).await;
}

/// Only the leader's agent is killed. Its guard stops the server, and the other member takes over.
async fn agent_dies(cluster: &mut Cluster) {
    cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
    cluster.kill_agent(OURS);
    cluster.wait_leader(LONG, |now| now == PATRONIS).await;
    assert!(cluster.sql(OURS, "SELECT 1").await.is_err(), "the old primary still runs\n{}", cluster.dump());
    cluster.start(OURS);
    cluster.wait_healthy(LONG).await;
}

/// Agent and server of the leader are killed, and the other member takes over. The guard of our agent releases the
/// leader key. That of Patroni's member expires together with its member key.
async fn leader_dies(cluster: &mut Cluster, store: &DcsServer) {
    cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
    let leader = cluster.wait_leader(LONG, |_| true).await;
    let died_at = Instant::now();
    cluster.kill_agent(leader);
    cluster.kill_postmaster(leader);
    let new = cluster.wait_leader(LONG, |now| now != leader).await;
    if leader == OURS {
        assert!(died_at.elapsed() < TTL * 3 / 4, "the guard did not release the key\n{}", cluster.dump());
    } else if !matches!(store, DcsServer::Kubernetes(_)) {
        // In Kubernetes, a member exists as long as its pod.
        let name = format!("\"{}\"", cluster.members[leader].name);
        let is_gone = async || cluster.get(new, "/cluster").await.is_some_and(|(_, view)| !view.contains(&name));
        cluster.until("the end of the dead member's key", LONG, is_gone).await;
    }
    cluster.start(leader);
    cluster.wait_healthy(LONG).await;
}

/// The primary stops when the DCS hangs. In failsafe mode it keeps running while it reaches all members, also with
/// another agent.
async fn dcs_hangs(cluster: &mut Cluster, writer: &Writer, store: &DcsServer) {
    store.set_frozen(true);
    let primary = async || cluster.leader().await.is_some();
    cluster.until("the end of the primary", TTL + LONG, async || !primary().await).await;
    store.set_frozen(false);
    cluster.wait_leader(LONG, |_| true).await;
    cluster.wait_healthy(LONG).await;
    switch_to_ours(cluster).await;
    cluster.patch_config(OURS, &json!({"failsafe_mode": true})).await;
    wait_topology(cluster, cluster.members.len()).await;
    store.set_frozen(true);
    writer.wait_acknowledged_after(Instant::now() + TTL + Duration::from_secs(5), LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, OURS, "{}", cluster.dump());
    let server = cluster.postmaster(OURS);
    cluster.kill_agent(OURS);
    cluster.start(OURS);
    cluster.wait_log(OURS, "failsafe mode: this member continues to lead without the DCS", LONG).await;
    cluster.wait_leader(LONG, |now| now == OURS).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    assert_leads_with(cluster, server).await;
    store.set_frozen(false);
    cluster.wait_healthy(LONG).await;
}

/// A client gives up a connection whose server does not answer. If it stayed open, an agent that runs for years would
/// run out of descriptors.
#[tokio::test(flavor = "multi_thread")]
async fn an_outage_leaves_no_connection_behind() {
    for section in ["etcd3", "etcd", "consul", "zookeeper", "kubernetes"] {
        let Some(store) = DcsServer::start(section).await else { continue };
        let dynamic = json!({"ttl": 30, "loop_wait": 1, "retry_timeout": 3});
        let mut cluster = store.cluster(&[AgentKind::Pgherd], dynamic).await;
        cluster.start(OURS);
        cluster.wait_healthy(LONG).await;
        let open = || connections(cluster.agent(OURS), &store.address());
        let before = open();
        assert!(before > 0, "{section}");
        for _ in 0..4 {
            let failures = || cluster.count_in_log(OURS, "Error communicating with DCS");
            let known = failures();
            store.set_frozen(true);
            cluster.until("a failed request", LONG, async || failures() > known).await;
            store.set_frozen(false);
            cluster.wait_dcs_read(&[OURS], LONG).await;
        }
        // A pool of HTTP connections may keep one more.
        let what = format!("about {before} connections to {section}");
        cluster.until(&what, LONG, async || open() <= before + 1).await;
    }
}

macro_rules! scenarios {
    ($($name:ident: $section:literal, $faults:ident;)*) => {
        $(#[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            run_scenario($section, Faults::$faults).await;
        })*
    };
}

scenarios! {
    consul: "consul", One;
    etcd_by_its_v2_api: "etcd", One;
    zookeeper: "zookeeper", One;
    kubernetes: "kubernetes", One;
    consul_through_all_faults: "consul", All;
    etcd_by_its_v2_api_through_all_faults: "etcd", All;
    zookeeper_through_all_faults: "zookeeper", All;
    kubernetes_through_all_faults: "kubernetes", All;
}
