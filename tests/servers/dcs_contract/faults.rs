//! Failures of the server, with a real etcd and with the embedded store.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::Client;
use pgherd::cluster::{Lsn, Status, SyncState};
use pgherd::config::{DcsConfig, Etcd3Config};
use pgherd::dcs::{DcsError, Leadership, Timing, connect_as_member};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::dcs_contract::backend::{DEMO, config, object};
use crate::dcs_contract::cases_notifications::{SOON, Watcher};
use crate::support::etcd::{Server, is_etcd_installed};
use crate::support::prerequisites::free_port;
use crate::support::processes::connections;
use crate::support::proxy::{Mode, Proxy};
use crate::support::wait::Wait;

const TIMING: Timing =
    Timing { ttl: Duration::from_secs(120), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(3) };

/// How much a busy machine may exceed a deadline.
pub(crate) const SLACK: Duration = Duration::from_millis(2500);

/// Runs a test with the embedded store and with a real etcd at the same time.
async fn on_each(test: impl AsyncFn(Server)) {
    let embedded = test(Server::embedded(env!("CARGO_BIN_EXE_pgherd")));
    if is_etcd_installed() {
        tokio::join!(embedded, test(Server::etcd(&[])));
    } else {
        embedded.await;
    }
}

async fn agent(config: &DcsConfig, name: &str) -> Arc<dyn Leadership> {
    connect_as_member(config, &DEMO, name.into(), TIMING).unwrap()
}

async fn agent_at(address: &str, name: &str) -> Arc<dyn Leadership> {
    agent(&config(address), name).await
}

/// Asserts that every kind of call fails with `Unavailable` within the deadline.
pub(crate) async fn expect_all_calls_to_fail_in_time(dcs: &dyn Leadership) {
    let empty = object(json!({}));
    let status = Status::default();
    let (load, touch, acquire, renew, release, config, initialize) = {
        let clock = |call| timeout(TIMING.retry_timeout + SLACK, call);
        tokio::join!(
            clock(Box::pin(async { dcs.load().await.map(drop) }) as std::pin::Pin<Box<dyn Future<Output = _> + Send>>),
            clock(Box::pin(async { dcs.touch_member(&empty).await })),
            clock(Box::pin(async { dcs.acquire_leader(None).await.map(drop) })),
            clock(Box::pin(async { dcs.renew_leader(None).await.map(drop) })),
            clock(Box::pin(async { dcs.release_leader(Some(&status)).await.map(drop) })),
            clock(Box::pin(async { dcs.write_config(&empty, None).await.map(drop) })),
            clock(Box::pin(async { dcs.race_initialize("").await.map(drop) })),
        )
    };
    for (name, outcome) in [
        ("load", load),
        ("touch", touch),
        ("acquire", acquire),
        ("renew", renew),
        ("release", release),
        ("config", config),
        ("initialize", initialize),
    ] {
        let answer: Result<(), DcsError> = outcome.unwrap_or_else(|_| panic!("{name} hangs"));
        assert!(matches!(answer, Err(DcsError::Unavailable { .. })), "{name}: {answer:?}");
    }
}

/// Acquires the leader key as member `a`. For 200 ms, beginning after each of these delays in milliseconds, the proxy
/// drops responses. The result must match the store each time.
pub(crate) async fn expect_verified_acquisitions(
    dcs: &dyn Leadership,
    sync: Option<&SyncState>,
    direct: &dyn Leadership,
    proxy: &Proxy,
    delays: &[u64],
) {
    for delay in delays {
        let lose_responses = async {
            sleep(Duration::from_millis(*delay)).await;
            proxy.set(Mode::DropResponses);
            sleep(Duration::from_millis(200)).await;
            proxy.set(Mode::Open);
        };
        let (won, ()) = tokio::join!(dcs.acquire_leader(sync), lose_responses);
        assert!(won.unwrap() && direct.load().await.unwrap().has_lock("a"), "delay {delay}");
        assert!(dcs.release_leader(None).await.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_to_an_absent_server_end_within_the_deadline() {
    let dcs = agent_at(&format!("127.0.0.1:{}", free_port()), "a").await;
    let _changes = dcs.changes();
    expect_all_calls_to_fail_in_time(&*dcs).await;
    let text = format!("{:?}", dcs.load().await.unwrap_err());
    assert!(text.contains("refused"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_to_a_suspended_server_end_within_the_deadline() {
    on_each(async |server| {
        let dcs = agent_at(&server.address(), "a").await;
        let writer = agent_at(&server.address(), "b").await;
        let mut watcher = Watcher::new(dcs.clone(), writer.clone()).await;
        assert!(dcs.acquire_leader(None).await.unwrap());
        server.freeze();
        expect_all_calls_to_fail_in_time(&*dcs).await;
        // The kernel accepts connections to a suspended server.
        expect_all_calls_to_fail_in_time(&*agent_at(&server.address(), "fresh").await).await;
        server.thaw();
        let mut wait = Wait::at_most(SOON);
        while !matches!(dcs.renew_leader(None).await, Ok(true)) {
            assert!(wait.pause().await, "the server is not used again");
        }
        writer.set_initialize("something new").await.unwrap();
        watcher.expect_change("a change after the suspension").await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_server_is_used_again() {
    on_each(async |mut server| {
        let dcs = agent_at(&server.address(), "a").await;
        let writer = agent_at(&server.address(), "b").await;
        let mut watcher = Watcher::new(dcs.clone(), writer.clone()).await;
        assert!(dcs.acquire_leader(None).await.unwrap());
        let seen = dcs.load().await.unwrap().leader.clone().unwrap();
        server.kill();
        expect_all_calls_to_fail_in_time(&*dcs).await;
        // By now all connections are known to be broken.
        dcs.load().await.unwrap_err();
        server.restart();
        watcher.expect_change("the server's return").await;
        let mut wait = Wait::at_most(SOON);
        while !matches!(dcs.renew_leader(None).await, Ok(true)) {
            assert!(wait.pause().await, "the server is not used again");
        }
        assert_eq!(dcs.load().await.unwrap().leader, Some(seen));
        while writer.set_initialize("something new").await.is_err() {
            assert!(wait.pause().await, "the server is not used again");
        }
        watcher.expect_change("a change after the restart").await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_with_a_lost_response_fails_but_an_acquisition_is_verified() {
    on_each(async |server| {
        let proxy = Proxy::new(server.address()).await;
        let fixed = Etcd3Config { hosts: vec![proxy.address()], use_proxies: true, ..Etcd3Config::default() };
        let dcs = agent(&DcsConfig::Etcd3(fixed), "a").await;
        let direct = agent_at(&server.address(), "b").await;
        dcs.touch_member(&object(json!({}))).await.unwrap();

        proxy.set(Mode::DropResponses);
        let value = object(json!({"ttl": 40}));
        assert!(matches!(dcs.write_config(&value, None).await, Err(DcsError::Unavailable { .. })));
        assert_eq!(direct.load().await.unwrap().config_document(), Some(&value), "the write must have succeeded");
        assert!(matches!(dcs.race_initialize("").await, Err(DcsError::Unavailable { .. })));

        // The first attempts get no response; the connection works again before the deadline.
        dcs.set_timing(Timing { retry_timeout: 3 * TIMING.retry_timeout, ..TIMING });
        let racing = tokio::spawn({
            let dcs = dcs.clone();
            async move { dcs.acquire_leader(None).await }
        });
        proxy.set(Mode::Open);
        assert!(racing.await.unwrap().unwrap());
        assert!(direct.load().await.unwrap().has_lock("a"));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_response_to_an_acquisition_is_verified() {
    on_each(async |server| {
        let proxy = Proxy::new(server.address()).await;
        let fixed = Etcd3Config { hosts: vec![proxy.address()], use_proxies: true, ..Etcd3Config::default() };
        let dcs = agent(&DcsConfig::Etcd3(fixed), "a").await;
        // Long enough for a second attempt after a lost one.
        dcs.set_timing(Timing { retry_timeout: 2 * TIMING.retry_timeout, ..TIMING });
        let direct = agent_at(&server.address(), "b").await;
        // The lease is renewed first. Responses are dropped as soon as the request for the key may have been sent.
        expect_verified_acquisitions(&*dcs, None, &*direct, &proxy, &[0, 1, 3, 6]).await;
    })
    .await;
}

/// The guard of a dead member has one chance: without the release, the others wait until the lease expires.
#[tokio::test(flavor = "multi_thread")]
async fn the_release_of_a_dead_members_key_is_repeated_at_another_server() {
    on_each(async |server| {
        let dead = agent_at(&server.address(), "a").await;
        assert!(dead.acquire_leader(None).await.unwrap());
        let seen = dead.load().await.unwrap().leader.clone().unwrap();
        let (silent, works) = (Proxy::new(server.address()).await, Proxy::new(server.address()).await);
        let hosts = vec![silent.address(), works.address()];
        let both = Etcd3Config { hosts, use_proxies: true, ..Etcd3Config::default() };
        let guard = agent(&DcsConfig::Etcd3(both), "a").await;
        guard.load().await.unwrap();
        silent.set(Mode::DropResponses);
        guard.release_dead_leader(seen.version).await.unwrap();
        assert_eq!(dead.load().await.unwrap().leader, None);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_during_an_outage_are_notified_even_after_compaction() {
    on_each(async |server| {
        let proxy = Proxy::new(server.address()).await;
        let fixed = Etcd3Config { hosts: vec![proxy.address()], use_proxies: true, ..Etcd3Config::default() };
        let dcs = agent(&DcsConfig::Etcd3(fixed), "a").await;
        let direct = agent_at(&server.address(), "b").await;
        let mut watcher = Watcher::new(dcs.clone(), direct.clone()).await;
        proxy.set(Mode::Closed);
        direct.set_initialize("during the outage").await.unwrap();
        let mut client = Client::connect([server.address()], None).await.unwrap();
        let revision = client.get("x", None).await.unwrap().header().unwrap().revision();
        // The embedded store may not support compaction. The outage alone is a test as well.
        let _ = client.compact(revision, None).await;
        proxy.set(Mode::Open);
        watcher.expect_change("a change during the outage").await;
        direct.set_initialize("after the outage").await.unwrap();
        watcher.expect_change("a change after the outage").await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_live_endpoint_is_found_and_kept() {
    on_each(async |server| {
        let dead = format!("127.0.0.1:{}", free_port());
        let both = Etcd3Config { hosts: vec![dead, server.address()], use_proxies: true, ..Etcd3Config::default() };
        let dcs = agent(&DcsConfig::Etcd3(both), "a").await;
        assert!(dcs.acquire_leader(None).await.unwrap());
        // A call that waits for the dead endpoint would be slow every time. A busy machine delays only some calls.
        let mut fastest = Duration::MAX;
        for _ in 0..20 {
            let begin = Instant::now();
            dcs.load().await.unwrap();
            fastest = fastest.min(begin.elapsed());
        }
        assert!(fastest < Duration::from_millis(100), "{fastest:?}");
        let mut watcher = Watcher::new(dcs.clone(), dcs.clone()).await;
        let other = agent_at(&server.address(), "b").await;
        other.set_initialize("x").await.unwrap();
        watcher.expect_change("a change on the live endpoint").await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_of_an_etcd_cluster_are_used_although_one_is_configured() {
    if !is_etcd_installed() {
        return;
    }
    let mut members = Server::etcd_cluster();
    let dcs = agent_at(&members[0].address(), "a").await;
    let observer = agent_at(&members[1].address(), "b").await;
    let mut wait = Wait::at_most(SOON);
    while observer.set_initialize("x").await.is_err() {
        assert!(wait.pause().await, "the members found no leader");
    }
    let mut watcher = Watcher::new(dcs.clone(), observer.clone()).await;
    assert!(dcs.acquire_leader(None).await.unwrap());
    let seen = dcs.load().await.unwrap().leader.clone().unwrap();
    // The server lists the other members. The watch reads the list when it starts.
    members[0].kill();
    let mut wait = Wait::at_most(SOON);
    while !matches!(dcs.renew_leader(None).await, Ok(true)) {
        assert!(wait.pause().await, "no other member was found");
    }
    while observer.set_initialize("news").await.is_err() {
        assert!(wait.pause().await, "the other two have no quorum");
    }
    watcher.expect_change("a change through another member").await;
    assert_eq!(dcs.load().await.unwrap().leader, Some(seen));
}

#[tokio::test(flavor = "multi_thread")]
async fn large_clusters_are_read_completely() {
    on_each(async |server| {
        let dcs = agent_at(&server.address(), "a").await;
        // A third of the usual time is too short for some megabytes on a busy machine.
        dcs.set_timing(Timing { retry_timeout: SOON, ..TIMING });
        for i in 0..8 {
            let filler = "x".repeat(900 * 1024);
            Client::connect([server.address()], None)
                .await
                .unwrap()
                .put(format!("/service/demo/members/m{i}"), json!({"state": filler}).to_string(), None)
                .await
                .unwrap();
        }
        assert_eq!(dcs.load().await.unwrap().members.len(), 8);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dropping_a_connection_ends_its_watch_and_closes_it() {
    on_each(async |server| {
        let dcs = agent_at(&server.address(), "a").await;
        let writer = agent_at(&server.address(), "b").await;
        let changes = dcs.changes();
        drop(Watcher::new(dcs.clone(), writer).await);
        let open = || connections(std::process::id(), &server.address());
        assert!(open() > 0);
        drop(dcs);
        // The channel closes when the watch task ends.
        let mut wait = Wait::at_most(SOON);
        while changes.has_changed().is_ok() {
            assert!(wait.pause().await, "the watch is still running");
        }
        while open() > 0 {
            assert!(wait.pause().await, "a connection is still open");
        }
    })
    .await;
}

/// Waits until the members have elected a leader, and returns its index.
async fn raft_leader(members: &[Server]) -> usize {
    let mut wait = Wait::at_most(SOON);
    loop {
        for (i, member) in members.iter().enumerate() {
            let mut client = Client::connect([member.address()], None).await.unwrap();
            if let Ok(status) = client.status().await
                && status.header().is_some_and(|header| header.member_id() == status.leader())
            {
                return i;
            }
        }
        assert!(wait.pause().await, "the members found no leader");
    }
}

/// The leader does not know yet that it is isolated, and etcd before 3.5.13 renews leases without asking the other
/// members.
#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_raft_leader_renews_no_lease() {
    if !is_etcd_installed() {
        return;
    }
    let members = Server::etcd_cluster();
    let leading = raft_leader(&members).await;
    let hosts = vec![members[leading].address()];
    let fixed = Etcd3Config { hosts, use_proxies: true, ..Etcd3Config::default() };
    let dcs = agent(&DcsConfig::Etcd3(fixed), "a").await;
    assert!(dcs.acquire_leader(None).await.unwrap());
    assert!(dcs.renew_leader(None).await.unwrap());
    let others: Vec<&Server> = members.iter().enumerate().filter(|(i, _)| *i != leading).map(|(_, it)| it).collect();
    others.iter().for_each(|other| other.freeze());
    let renewed = dcs.renew_leader(None).await;
    assert!(matches!(renewed, Err(DcsError::Unavailable { .. })), "{renewed:?}");
    let renewed = dcs.renew_leader(Some(&Status::default())).await;
    assert!(matches!(renewed, Err(DcsError::Unavailable { .. })), "{renewed:?}");
    others.iter().for_each(|other| other.thaw());
    let mut wait = Wait::at_most(SOON);
    while !matches!(dcs.renew_leader(None).await, Ok(true)) {
        assert!(wait.pause().await, "the lease is not renewed again");
    }
}

/// An isolated server lacks the latest changes and still answers reads. The agent must not take it for an etcd that has
/// lost its data.
#[tokio::test(flavor = "multi_thread")]
async fn outdated_responses_are_rejected() {
    if !is_etcd_installed() {
        return;
    }
    let members = Server::etcd_cluster();
    let leading = raft_leader(&members).await;
    let hosts: Vec<String> = members.iter().map(Server::address).collect();
    let fixed =
        |hosts: Vec<String>| DcsConfig::Etcd3(Etcd3Config { hosts, use_proxies: true, ..Etcd3Config::default() });
    let dcs = agent(&fixed(hosts), "a").await;
    dcs.set_initialize("past").await.unwrap();
    members[leading].freeze();
    let mut wait = Wait::at_most(SOON);
    while dcs.set_initialize("present").await.is_err() {
        assert!(wait.pause().await, "the others found no leader");
    }
    let others: Vec<&Server> = members.iter().enumerate().filter(|(i, _)| *i != leading).map(|(_, it)| it).collect();
    others.iter().for_each(|other| other.freeze());
    members[leading].thaw();
    let new_connection = agent(&fixed(vec![members[leading].address()]), "b").await;
    assert_eq!(
        new_connection.load().await.unwrap().initialize.as_deref(),
        Some("past"),
        "a new connection cannot detect it"
    );
    let until = Instant::now() + Duration::from_secs(8);
    while Instant::now() < until {
        let answer = dcs.load().await;
        assert!(matches!(answer, Err(DcsError::Unavailable { .. })), "{answer:?}");
        let renewed = dcs.renew_leader(None).await;
        assert!(matches!(renewed, Err(DcsError::Unavailable { .. })), "{renewed:?}");
    }
    others.iter().for_each(|other| other.thaw());
    let mut wait = Wait::at_most(SOON);
    loop {
        match dcs.load().await {
            Ok(view) => break assert_eq!(view.initialize.as_deref(), Some("present")),
            Err(error) => assert!(wait.pause().await, "the server is not used again: {error:?}"),
        }
    }
}

/// Until it has caught up, a server that was isolated answers with an earlier state in the same raft term. The agent
/// has already seen a later one.
#[tokio::test(flavor = "multi_thread")]
async fn an_earlier_state_is_not_returned() {
    if !is_etcd_installed() {
        return;
    }
    let members = Server::etcd_cluster();
    let leading = raft_leader(&members).await;
    let lagging = (leading + 1) % members.len();
    let hosts: Vec<String> = members.iter().map(Server::address).collect();
    let dcs = agent(&DcsConfig::Etcd3(Etcd3Config { hosts, use_proxies: true, ..Etcd3Config::default() }), "a").await;
    dcs.set_initialize("past").await.unwrap();
    members[lagging].freeze();
    // More than the kernel keeps for a connection, so that the next change does not wait there for the frozen server.
    let mut client = Client::connect([members[leading].address()], None).await.unwrap();
    for i in 0..24 {
        client.put(format!("/other/{i}"), vec![b'x'; 1 << 20], None).await.unwrap();
    }
    let mut wait = Wait::at_most(SOON);
    while dcs.set_initialize("present").await.is_err() {
        assert!(wait.pause().await, "the others do not answer");
    }
    let others: Vec<&Server> = members.iter().enumerate().filter(|(i, _)| *i != lagging).map(|(_, it)| it).collect();
    others.iter().for_each(|other| other.freeze());
    members[lagging].thaw();
    for _ in 0..3 {
        let answer = dcs.load().await;
        assert!(matches!(answer, Err(DcsError::Unavailable { .. })), "{answer:?}");
    }
    others.iter().for_each(|other| other.thaw());
    let mut wait = Wait::at_most(SOON);
    while !matches!(dcs.load().await, Ok(view) if view.initialize.as_deref() == Some("present")) {
        assert!(wait.pause().await, "the present state is not returned");
    }
}

/// If the status were written later, and the store did not respond any more, the renewal would seem to have failed.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_key_is_attached_again_together_with_the_status() {
    on_each(async |server| {
        let dcs = agent_at(&server.address(), "a").await;
        let mut client = Client::connect([server.address()], None).await.unwrap();
        for is_present in [false, true] {
            if is_present {
                client.put("/service/demo/leader", "a", None).await.unwrap();
            }
            assert!(dcs.renew_leader(Some(&Status::default())).await.unwrap());
            let leader = client.get("/service/demo/leader", None).await.unwrap();
            let status = client.get("/service/demo/status", None).await.unwrap();
            assert_eq!(leader.kvs()[0].mod_revision(), status.kvs()[0].mod_revision(), "present: {is_present}");
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_without_space_still_renews_the_leader_key() {
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&["--quota-backend-bytes", "200000"]);
    let dcs = agent_at(&server.address(), "a").await;
    assert!(dcs.acquire_leader(None).await.unwrap());
    let filler = object(json!({"filler": "x".repeat(50_000)}));
    let mut writes = 0;
    while dcs.write_config(&filler, None).await.is_ok() {
        writes += 1;
        assert!(writes < 100, "the quota has no effect");
    }
    let status = Status { optime: Some(Lsn(1)), ..Status::default() };
    assert!(dcs.renew_leader(Some(&status)).await.unwrap());
}
