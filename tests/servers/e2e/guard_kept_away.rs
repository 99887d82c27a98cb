//! Attempts to prevent a guard, and the behaviour of an agent that cannot start one.

use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, Instant};

use nix::sys::socket::{AddressFamily, Backlog, SockFlag, SockType, UnixAddr, bind, connect, listen, socket};
use pgherd::agent::fencing::guard::previous::legacy_address;
use pgherd::ctl::conditions::failover::GUARD_MISSING;
use serde_json::json;

use crate::e2e::doctor::wait_findings;
use crate::support::harness::{AgentKind, Cluster, Store, set_limit, signal, stdout};
use crate::views::wait_named_by;

const LONG: Duration = Duration::from_secs(60);

fn settings() -> serde_json::Value {
    json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6, "maximum_lag_on_failover": 1_048_576})
}

/// Occupies the socket address of guards of version 0.1 and fills its queue, so that a blocking `connect` never
/// returns. When the tests run as root, this is another user than the agent's: abstract addresses have no access
/// rights.
struct Squatter {
    name: String,
    _listener: OwnedFd,
    queue: Vec<OwnedFd>,
}

impl Squatter {
    fn take(cluster: &Cluster, i: usize) -> Self {
        let uid = std::fs::metadata(cluster.path("ctl.yml")).unwrap().uid();
        let data_dir = cluster.path(&format!("data-{}", cluster.members[i].name));
        let name = legacy_address(&data_dir, uid).unwrap();
        let listener = socket(AddressFamily::Unix, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap();
        bind(listener.as_raw_fd(), &UnixAddr::new_abstract(name.as_bytes()).unwrap()).unwrap();
        listen(&listener, Backlog::new(0).unwrap()).unwrap();
        let mut squatter = Self { name, _listener: listener, queue: Vec::new() };
        while squatter.connect() {}
        assert!(!squatter.queue.is_empty());
        squatter
    }

    fn connect(&mut self) -> bool {
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let client = socket(AddressFamily::Unix, SockType::Stream, flags, None).unwrap();
        let is_connected = connect(client.as_raw_fd(), &UnixAddr::new_abstract(self.name.as_bytes()).unwrap()).is_ok();
        if is_connected {
            self.queue.push(client);
        }
        is_connected
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn guard_cannot_be_prevented_by_another_user() {
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings());
    let _squatters: Vec<Squatter> = (0..2).map(|i| Squatter::take(&cluster, i)).collect();
    (0..2).for_each(|i| cluster.start(i));
    cluster.wait_healthy(LONG).await;
    let leader = cluster.settled_leader(LONG).await;
    cluster.until("a guard for each", LONG, async || (0..2).all(|i| cluster.guard(i).is_some())).await;

    // The guard works.
    cluster.signal_agent(leader, "STOP");
    cluster.wait_log(leader, "did not renew the leader lease in time", LONG).await;
    cluster.until("another leader", LONG, async || cluster.leader().await == Some(1 - leader)).await;
    cluster.signal_agent(leader, "CONT");
    cluster.wait_healthy(LONG).await;

    // The agent reacts to SIGTERM while it searches for an earlier guard.
    let other = 1 - cluster.settled_leader(LONG).await;
    cluster.kill_agent(other);
    cluster.start(other);
    let began = Instant::now();
    cluster.terminate_agent(other, LONG);
    assert!(began.elapsed() < LONG / 2, "{:?}", began.elapsed());
}

/// A guard without an agent, for example one that was suspended while its agent ended and the next one started.
#[tokio::test(flavor = "multi_thread")]
async fn guard_of_an_earlier_agent_is_ended_once_the_next_agent_has_one() {
    let mut cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 2], settings()).await;
    let leader = cluster.settled_leader(LONG).await;
    let (server, earlier) = (cluster.postmaster(leader), cluster.wait_guard(leader).await);
    signal(earlier, "STOP");
    cluster.kill_agent(leader);
    cluster.start(leader);
    cluster.wait_process_ended(earlier, LONG).await;
    assert!(cluster.guard(leader).is_some_and(|guard| guard != earlier), "{}", cluster.dump());
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.postmaster(leader), server, "the server was stopped\n{}", cluster.dump());
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_guard_is_reported_everywhere_and_prevents_leading_if_required() {
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings());
    cluster.reconfigure(0, |document| document["watchdog"] = json!({"guard": "required"}));
    cluster.start(0);
    cluster.until("a leader", LONG, async || cluster.leader().await == Some(0)).await;
    cluster.start(1);
    cluster.wait_healthy(LONG).await;

    let lose_guard = async |i: usize| {
        let guard = cluster.wait_guard(i).await;
        // The agent cannot start another one.
        set_limit(cluster.agent(i), "nproc", Some(1));
        signal(guard, "KILL");
    };
    let is_reported = async |i: usize| {
        let status = cluster.status(i).await.is_some_and(|status| status["guard_missing"] == true);
        let metrics = cluster.get(i, "/metrics").await.is_some_and(|(_, page)| {
            page.lines().any(|line| line.starts_with("pgherd_guard_missing{") && line.ends_with(" 1"))
        });
        let remark = format!("without a guard: {};", cluster.members[i].name);
        status && metrics && stdout(&cluster.ctl(&["list"])).contains(&remark)
    };
    let is_well = async |i: usize| cluster.status(i).await.is_some_and(|status| status.get("guard_missing").is_none());

    // A leader with `guard: required` gives up the leadership.
    lose_guard(0).await;
    cluster.until("the other member leads", LONG, async || cluster.leader().await == Some(1)).await;
    cluster.until("the missing guard is reported", LONG, async || is_reported(0).await).await;
    let findings = [("guard", "critical", "without a guard: n0"), ("watchdog", "critical", "n0 cannot lead")];
    wait_findings(&cluster, &findings).await;
    wait_named_by(&cluster, &["doctor"], GUARD_MISSING, "n0");
    cluster.wait_log(0, "the lease has no guard", LONG).await;
    cluster.wait_log(0, "this member does not lead", LONG).await;
    set_limit(cluster.agent(0), "nproc", None);
    cluster.wait_log(0, "the lease's guard watches again", LONG).await;
    cluster.until("the guard is not reported as missing", LONG, async || is_well(0).await).await;
    cluster.wait_healthy(LONG).await;

    // A leader without that setting keeps leading and reports the missing guard.
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, 1);
    lose_guard(1).await;
    cluster.until("the missing guard is reported", LONG, async || is_reported(1).await).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, 1);
    set_limit(cluster.agent(1), "nproc", None);
    cluster.until("the guard is not reported as missing", LONG, async || is_well(1).await).await;
}
