//! Reads from the cache while a watch is running: they return what the server would return.
//!
//! etcd's own metrics show how many reads reach the server.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::Client;
use pgherd::cluster::{ClusterView, LeaderKey, Status};
use pgherd::config::{DcsConfig, Etcd3Config};
use pgherd::dcs::{DcsError, Leadership, Timing, connect_as_member};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use crate::dcs_contract::backend::{DEMO, config, object};
use crate::dcs_contract::cases_notifications::{SOON, Watcher};
use crate::support::etcd::{Server, is_etcd_installed};
use crate::support::proxy::{Mode, Proxy};
use crate::support::wait::Wait;

/// No lease expires during the tests.
const TIMING: Timing =
    Timing { ttl: Duration::from_secs(600), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(3) };

async fn agent(config: &DcsConfig, name: &str) -> Arc<dyn Leadership> {
    connect_as_member(config, &DEMO, name.into(), TIMING).unwrap()
}

/// A leader with a running watch, and a second member without a watch, which reads from the server every time.
async fn pair(address: &str, server: &Server) -> (Arc<dyn Leadership>, Arc<dyn Leadership>, Watcher) {
    let fixed = Etcd3Config { hosts: vec![address.to_owned()], use_proxies: true, ..Etcd3Config::default() };
    let a = agent(&DcsConfig::Etcd3(fixed), "a").await;
    let direct = agent(&config(&server.address()), "b").await;
    assert!(a.acquire_leader(None).await.unwrap());
    let watcher = Watcher::new(a.clone(), direct.clone()).await;
    (a, direct, watcher)
}

/// Number of range requests that etcd has received.
async fn ranges(server: &Server) -> u64 {
    let mut socket = TcpStream::connect(server.address()).await.unwrap();
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.unwrap();
    let mut text = String::new();
    socket.read_to_string(&mut text).await.unwrap();
    let line = text.lines().find(|line| line.starts_with("grpc_server_started_total") && line.contains("\"Range\""));
    line.map_or(0, |line| line.rsplit_once(' ').unwrap().1.parse().unwrap())
}

/// Reads until one read is served from the cache, and returns it.
async fn until_cached(dcs: &dyn Leadership, server: &Server) -> Arc<ClusterView> {
    let mut wait = Wait::at_most(SOON);
    loop {
        let before = ranges(server).await;
        let view = dcs.load().await;
        if let Ok(view) = view
            && ranges(server).await == before
        {
            return view;
        }
        assert!(wait.pause().await, "every read goes to the server");
    }
}

/// Every write of a member is visible in its next read.
async fn sees_own_writes(dcs: &dyn Leadership) {
    // Most writes are not repeated, and the disk of a busy machine may stand still for seconds.
    dcs.set_timing(Timing { retry_timeout: SOON, ..TIMING });
    for optime in 1..200 {
        let status = Status { optime: Some(pgherd::cluster::Lsn(optime)), ..Status::default() };
        dcs.write_status(&status).await.unwrap();
        assert_eq!(dcs.load().await.unwrap().status, status);
    }
    for n in 0..50 {
        let state = object(json!({"state": "running", "xlog_location": n}));
        dcs.touch_member(&state).await.unwrap();
        assert_eq!(dcs.load().await.unwrap().member("a").unwrap().data, state);
        dcs.set_initialize("1").await.unwrap();
        dcs.cancel_initialize().await.unwrap();
        assert_eq!(dcs.load().await.unwrap().initialize, None);
        // There is nothing left to delete, so the agent must not wait for an event.
        dcs.cancel_initialize().await.unwrap();
        assert_eq!(dcs.load().await.unwrap().initialize, None);
    }
}

async fn same_as_direct(dcs: &dyn Leadership, direct: &dyn Leadership) {
    let mut wait = Wait::at_most(SOON);
    loop {
        let (ours, theirs) = (dcs.load().await.unwrap(), direct.load().await.unwrap());
        if ours == theirs {
            return;
        }
        assert!(wait.pause().await, "{ours:#?} is not {theirs:#?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_reads_include_own_writes() {
    let embedded = Server::embedded(env!("CARGO_BIN_EXE_pgherd"));
    let (a, direct, _sleeper) = pair(&embedded.address(), &embedded).await;
    sees_own_writes(&*a).await;
    same_as_direct(&*a, &*direct).await;
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&[]);
    let (a, direct, _sleeper) = pair(&server.address(), &server).await;
    let mut wait = Wait::at_most(SOON);
    loop {
        until_cached(&*a, &server).await;
        let before = ranges(&server).await;
        sees_own_writes(&*a).await;
        if ranges(&server).await == before {
            break;
        }
        // If the machine stands still for a second, the watch is restarted, and some reads reach the server.
        assert!(wait.pause().await, "reads reach the server");
    }
    same_as_direct(&*a, &*direct).await;
    // A member that may acquire the leader key reads from the server.
    assert!(a.release_leader(None).await.unwrap());
    let before = ranges(&server).await;
    assert!(a.load().await.unwrap().is_unlocked());
    assert_eq!(ranges(&server).await, before + 1);
    assert!(a.acquire_leader(None).await.unwrap());
    // After a conflict the member reads from the server.
    until_cached(&*a, &server).await;
    let before = ranges(&server).await;
    let gone = Some(pgherd::cluster::Version::new(1));
    assert!(!a.write_config(&object(json!({})), gone).await.unwrap());
    a.load().await.unwrap();
    assert!(ranges(&server).await > before);
    until_cached(&*a, &server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_watch_is_replaced_even_after_compaction() {
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&[]);
    let proxy = Proxy::new(server.address()).await;
    let (a, direct, _sleeper) = pair(&proxy.address(), &server).await;
    until_cached(&*a, &server).await;
    for is_compacted in [false, true] {
        proxy.set(Mode::Closed);
        direct.set_initialize(&format!("during the outage, {is_compacted}")).await.unwrap();
        if is_compacted {
            let mut client = Client::connect([server.address()], None).await.unwrap();
            let revision = client.get("x", None).await.unwrap().header().unwrap().revision();
            client.compact(revision, None).await.unwrap();
        }
        proxy.set(Mode::Open);
        assert_eq!(a.load().await.unwrap().initialize, direct.load().await.unwrap().initialize);
        let view = until_cached(&*a, &server).await;
        assert_eq!(view, direct.load().await.unwrap());
    }
    // The connection stays open but returns nothing, so the cache must not be used.
    proxy.set(Mode::DropResponses);
    direct.set_initialize("while responses were dropped").await.unwrap();
    let answer = a.load().await;
    assert!(matches!(answer, Err(DcsError::Unavailable { .. })), "{answer:?}");
    proxy.set(Mode::Open);
    assert_eq!(until_loaded(&*a).await.initialize.as_deref(), Some("while responses were dropped"));
    until_cached(&*a, &server).await;
}

/// The renewals of the leases and the watches are streams, which etcd counts once. With Patroni, each member sends one
/// request per cycle.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_leader_sends_one_request_to_etcd_and_a_replica_none() {
    const CYCLES: u32 = 4;
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&[]);
    let members = config(&server.address());
    let (leader, replica) = (agent(&members, "a").await, agent(&members, "b").await);
    assert!(leader.acquire_leader(None).await.unwrap());
    let (_leader_changes, _replica_changes) = (leader.changes(), replica.changes());
    let value = object(json!({"state": "running"}));
    // A pause would lengthen a cycle, which then needs another request.
    let mut wait = Wait::at_most(SOON).every(Duration::ZERO);
    loop {
        let before = server.counted("grpc_server_started_total");
        for _ in 0..CYCLES {
            leader.load().await.unwrap();
            assert!(leader.renew_leader(None).await.unwrap());
            leader.touch_member(&value).await.unwrap();
            replica.load().await.unwrap();
            replica.touch_member(&value).await.unwrap();
            sleep(TIMING.loop_wait).await;
        }
        let sent = server.counted("grpc_server_started_total") - before;
        if sent <= f64::from(CYCLES) {
            return;
        }
        // The first cycles open the streams.
        assert!(wait.pause().await, "{sent} requests in {CYCLES} cycles");
    }
}

/// etcd's proxy renews a lease by itself while the stream for it is open, and answers later requests on it only then.
#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_answers_every_renewal_at_once() {
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&[]);
    let proxy = Server::etcd_proxy(&server.address());
    let timing = Timing { retry_timeout: Duration::from_secs(60), ..TIMING };
    for use_proxies in [true, false] {
        let section = Etcd3Config { hosts: vec![proxy.address()], use_proxies, ..Etcd3Config::default() };
        let member = connect_as_member(&DcsConfig::Etcd3(section), &DEMO, "a".into(), timing).unwrap();
        assert!(member.acquire_leader(None).await.unwrap());
        for _ in 0..3 {
            let begin = Instant::now();
            assert!(member.renew_leader(None).await.unwrap());
            assert!(begin.elapsed() < Duration::from_secs(10), "{:?}, use_proxies: {use_proxies}", begin.elapsed());
            // The proxy must have seen the end of the last renewal's stream.
            sleep(timing.loop_wait).await;
        }
        assert!(member.release_leader(None).await.unwrap());
    }
}

/// The proxy answers serializable reads from its cache. It does not notice writes of others, or the end of a lease.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_behind_etcds_proxy_sees_changes_by_others() {
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&[]);
    let proxy = Server::etcd_proxy(&server.address());
    let direct = agent(&config(&server.address()), "b").await;
    for use_proxies in [true, false] {
        let section = Etcd3Config { hosts: vec![proxy.address()], use_proxies, ..Etcd3Config::default() };
        let behind = agent(&DcsConfig::Etcd3(section), "a").await;
        let _watcher = Watcher::new(behind.clone(), direct.clone()).await;
        for round in 0..3 {
            let word = format!("{round}, use_proxies: {use_proxies}");
            direct.set_initialize(&word).await.unwrap();
            until_initialize(&*behind, &word).await;
        }
        // Once the proxy is no longer configured, the member reads from its own cache again.
        assert!(behind.renew_leader(None).await.unwrap());
        behind.reconfigure(&config(&server.address())).unwrap();
        until_cached(&*behind, &server).await;
    }
}

async fn until_loaded(dcs: &dyn Leadership) -> Arc<ClusterView> {
    let mut wait = Wait::at_most(SOON);
    loop {
        match dcs.load().await {
            Ok(view) => return view,
            Err(error) => assert!(wait.pause().await, "{error:?}"),
        }
    }
}

/// Reads until another member's value of `initialize` is visible. The event that brings it may come a little later.
async fn until_initialize(dcs: &dyn Leadership, value: &str) -> Arc<ClusterView> {
    let mut wait = Wait::at_most(SOON);
    loop {
        let view = until_loaded(dcs).await;
        if view.initialize.as_deref() == Some(value) {
            return view;
        }
        assert!(wait.pause().await, "{value} is not visible: {view:?}");
    }
}

/// A signal reaches the threads of a process one after another.
async fn until_suspended(server: &Server) {
    let mut wait = Wait::at_most(SOON);
    let is_running = |stat: &str| !stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('T'));
    let mut running = true;
    while running {
        assert!(wait.pause().await, "the server is not suspended");
        let tasks = std::fs::read_dir(format!("/proc/{}/task", server.pid())).unwrap();
        let stat =
            |task: std::io::Result<std::fs::DirEntry>| std::fs::read_to_string(task.unwrap().path().join("stat"));
        running = tasks.map(stat).any(|stat| stat.is_ok_and(|stat| is_running(&stat)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cache_is_not_used_while_the_server_does_not_respond() {
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&[]);
    let (a, direct, _sleeper) = pair(&server.address(), &server).await;
    let before: LeaderKey = until_cached(&*a, &server).await.leader.clone().unwrap();
    for round in 0..2 {
        server.freeze();
        until_suspended(&server).await;
        let answer = a.load().await;
        assert!(matches!(answer, Err(DcsError::Unavailable { .. })), "{answer:?}");
        server.thaw();
        let word = format!("after suspension {round}");
        let mut wait = Wait::at_most(SOON);
        while direct.set_initialize(&word).await.is_err() {
            assert!(wait.pause().await, "the server is not used again");
        }
        assert_eq!(until_initialize(&*a, &word).await.leader.as_ref(), Some(&before));
        until_cached(&*a, &server).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_server_is_read_again() {
    if !is_etcd_installed() {
        return;
    }
    let mut server = Server::etcd(&[]);
    let (a, direct, _sleeper) = pair(&server.address(), &server).await;
    until_cached(&*a, &server).await;
    server.kill();
    let answer = a.load().await;
    assert!(matches!(answer, Err(DcsError::Unavailable { .. })), "{answer:?}");
    server.restart();
    let mut wait = Wait::at_most(SOON);
    while direct.set_initialize("after the restart").await.is_err() {
        assert!(wait.pause().await, "the server is not used again");
    }
    until_initialize(&*a, "after the restart").await;
    let view = until_cached(&*a, &server).await;
    assert_eq!(view, direct.load().await.unwrap());
    sees_own_writes(&*a).await;
}
