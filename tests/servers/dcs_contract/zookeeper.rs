//! ZooKeeper: the backend for the contract, and tests of what is specific to this store.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{select_all, try_join_all};
use pgherd::cluster::{Lsn, Session, Status};
use pgherd::config::{DcsConfig, ExhibitorConfig, Secret, ZooKeeperConfig};
use pgherd::dcs::{
    ChangedSetting, ClusterLocation, Dcs, DcsError, Leadership, Timing, connect_as_member, connect_as_operator,
    open_catalog,
};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};
use zookeeper_client::{Acls, Client, CreateMode, Error};

use crate::dcs_contract::backend::{Backend, DEMO, TIMING, object};
use crate::dcs_contract::cases_notifications::{SOON, Watcher};
use crate::dcs_contract::faults::SLACK;
use crate::dcs_contract::idle::expect_few_requests;
use crate::support::etcd::Server;
use crate::support::prerequisites::free_port;
use crate::support::proxy::{Mode, Proxy};
use crate::support::wait::Wait;
use crate::support::zookeeper::{SASL, end_session, ensemble, is_zookeeper_installed, mode, requests, server};

pub(crate) struct ZooKeeperBackend(Server);

impl ZooKeeperBackend {
    pub(crate) fn new(server: Server) -> Self {
        Self(server)
    }

    pub(crate) fn server(&self) -> &Server {
        &self.0
    }

    pub(crate) fn config(&self) -> DcsConfig {
        config(&[&self.0])
    }

    async fn client(&self) -> Client {
        Client::connect(&self.0.address()).await.unwrap()
    }
}

fn section(servers: &[&Server]) -> ZooKeeperConfig {
    ZooKeeperConfig { hosts: servers.iter().map(|server| server.address()).collect(), ..ZooKeeperConfig::default() }
}

fn config(servers: &[&Server]) -> DcsConfig {
    DcsConfig::ZooKeeper(Box::new(section(servers)))
}

fn agent(config: &DcsConfig, name: &str, timing: Timing) -> Arc<dyn Leadership> {
    connect_as_member(config, &DEMO, name.into(), timing).unwrap()
}

fn number(session: &Session) -> i64 {
    session.0.parse().unwrap()
}

#[async_trait]
impl Backend for ZooKeeperBackend {
    fn timing(&self) -> Timing {
        TIMING
    }

    async fn member(&self, scope: &str, group: Option<u32>, name: &str) -> Arc<dyn Leadership> {
        let place = ClusterLocation { namespace: "service", scope, citus_group: group };
        connect_as_member(&self.config(), &place, name.into(), TIMING).unwrap()
    }

    async fn operator(&self, scope: &str, group: Option<u32>) -> Arc<dyn Dcs> {
        let place = ClusterLocation { namespace: "service", scope, citus_group: group };
        connect_as_operator(&self.config(), &place, TIMING).unwrap()
    }

    async fn section(&self, _scope: &str) -> Option<Value> {
        Some(json!({"zookeeper": {"hosts": [self.0.address()]}}))
    }

    async fn put(&self, key: &str, value: &[u8]) {
        let (client, options) = (self.client().await, CreateMode::Persistent.with_acls(Acls::anyone_all()));
        client.mkdir(key.rsplit_once('/').unwrap().0, &options).await.unwrap();
        let mut writer = client.new_multi_writer();
        if client.check_stat(key).await.unwrap().is_some() {
            // Create a new key that belongs to no session.
            writer.add_delete(key, None).unwrap();
        }
        writer.add_create(key, value, &options).unwrap();
        writer.commit().await.unwrap();
    }

    async fn delete(&self, key: &str) {
        let deleted = self.client().await.delete(key, None).await;
        assert!(matches!(deleted, Ok(()) | Err(Error::NoNode)), "{deleted:?}");
    }

    async fn get(&self, key: &str) -> Option<Vec<u8>> {
        self.client().await.get_data(key).await.ok().map(|(value, _)| value)
    }

    async fn revoke(&self, session: &Session) {
        // The session may have expired already.
        let _ = end_session(&self.0.address(), number(session)).await;
    }
}

async fn until_renewed(dcs: &dyn Leadership) {
    let mut wait = Wait::at_most(SOON);
    loop {
        match dcs.renew_leader(None).await {
            Ok(true) => return,
            other => assert!(wait.pause().await, "the lock is not renewed: {other:?}"),
        }
    }
}

async fn until_written(dcs: &dyn Dcs, text: &str) {
    let mut wait = Wait::at_most(SOON);
    while let Err(error) = dcs.set_initialize(text).await {
        assert!(wait.pause().await, "nothing can be written: {error:?}");
    }
}

/// Waits for a leader, and returns it and the other servers.
async fn leading(servers: &mut [Server; 3]) -> (&mut Server, Vec<&mut Server>) {
    let mut wait = Wait::at_most(SOON);
    let leader = 'found: loop {
        for (i, server) in servers.iter().enumerate() {
            if mode(server).await.as_deref() == Some("leader") {
                break 'found i;
            }
        }
        assert!(wait.pause().await, "no server leads");
    };
    let mut others: Vec<&mut Server> = servers.iter_mut().collect();
    let leader = others.remove(leader);
    (leader, others)
}

/// For tests in which servers stop and start: no session expires during this time.
const LASTING: Timing =
    Timing { ttl: Duration::from_secs(60), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(5) };

#[tokio::test(flavor = "multi_thread")]
async fn a_zookeeper_ensemble_that_loses_its_leader_or_quorum_keeps_the_lock() {
    if !is_zookeeper_installed() {
        return;
    }
    let mut servers = ensemble();
    let all = config(&servers.iter().collect::<Vec<_>>());
    let (a, b) = (agent(&all, "a", LASTING), agent(&all, "b", LASTING));
    until_written(&*b, "x").await;
    let mut watcher = Watcher::new(b.clone(), b.clone()).await;
    assert!(a.acquire_leader(None).await.unwrap());
    let seen = b.load().await.unwrap().leader.clone().unwrap();

    let (leader, mut others) = leading(&mut servers).await;
    leader.kill();
    until_renewed(&*a).await;
    until_written(&*b, "after the leader was killed").await;
    watcher.expect_change("a change under a new leader").await;
    assert_eq!(b.load().await.unwrap().leader.as_ref(), Some(&seen), "the key and its session must be the same");

    // One of three servers has no quorum.
    others[0].kill();
    let renewed = a.renew_leader(None).await;
    assert!(matches!(renewed, Err(DcsError::Unavailable { .. })), "{renewed:?}");
    others[0].restart();
    until_renewed(&*a).await;
    until_written(&*b, "with a majority").await;
    assert_eq!(b.load().await.unwrap().leader, Some(seen));
}

/// The leader does not know yet that it is isolated, and renews sessions without asking the other servers.
#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_zookeeper_leader_renews_nothing() {
    if !is_zookeeper_installed() {
        return;
    }
    let mut servers = ensemble();
    let (leader, others) = leading(&mut servers).await;
    let a = agent(&config(&[leader]), "a", LASTING);
    until_written(&*a, "x").await;
    assert!(a.acquire_leader(None).await.unwrap());
    others.iter().for_each(|other| other.freeze());
    let renewed = a.renew_leader(None).await;
    assert!(matches!(renewed, Err(DcsError::Unavailable { .. })), "{renewed:?}");
    others.iter().for_each(|other| other.thaw());
    until_renewed(&*a).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_suspended_zookeeper_server_is_replaced_within_the_deadline() {
    if !is_zookeeper_installed() {
        return;
    }
    let mut servers = ensemble();
    let (leader, others) = leading(&mut servers).await;
    // By its name, this member begins with the second server.
    let both = config(&[leader, &*others[0]]);
    let a = agent(&both, "a", LASTING);
    until_written(&*a, "x").await;
    assert!(a.acquire_leader(None).await.unwrap());
    others[0].freeze();
    let limit = LASTING.retry_timeout + SLACK;
    let renewed = timeout(limit, a.renew_leader(None)).await.expect("within the deadline");
    assert!(renewed.unwrap(), "through the other server");
    a.load().await.unwrap();

    let isolated = agent(&config(&[&*others[0]]), "b", LASTING);
    let loaded = timeout(limit, isolated.load()).await.expect("within the deadline");
    assert!(matches!(loaded, Err(DcsError::Unavailable { .. })), "{loaded:?}");
    others[0].thaw();
    until_written(&*isolated, "after the suspension").await;
}

/// With these time limits, a request for the suspended server would wait for 18 seconds or more.
#[tokio::test(flavor = "multi_thread")]
async fn a_witness_finds_the_zookeeper_server_that_answers() {
    if !is_zookeeper_installed() {
        return;
    }
    let mut servers = ensemble();
    let (leader, others) = leading(&mut servers).await;
    // By its name, this member begins with the second server.
    let a = agent(&config(&[leader, &*others[0]]), "a", Timing { retry_timeout: Duration::from_secs(180), ..LASTING });
    until_written(&*a, "x").await;
    assert!(a.acquire_leader(None).await.unwrap());
    others[0].freeze();
    let witness = async {
        loop {
            assert_eq!(a.epochs().unwrap().read_leader().await.unwrap().unwrap().name, "a");
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        biased;
        renewed = timeout(Duration::from_secs(15), a.renew_leader(None)) => assert!(renewed.unwrap().unwrap()),
        () = witness => {}
    }
}

/// Otherwise, the failure of one server would affect all members at once.
#[tokio::test(flavor = "multi_thread")]
async fn members_begin_with_different_zookeeper_servers() {
    let mut used = Vec::new();
    for name in ["pg-1", "pg-2", "pg-3"] {
        let servers = try_join_all([(); 3].map(|()| TcpListener::bind("127.0.0.1:0"))).await.unwrap();
        let hosts = servers.iter().map(|server| server.local_addr().unwrap().to_string()).collect();
        let section = ZooKeeperConfig { hosts, ..ZooKeeperConfig::default() };
        let member = agent(&DcsConfig::ZooKeeper(Box::new(section)), name, LASTING);
        tokio::select! {
            (_, first, _) = select_all(servers.iter().map(|server| Box::pin(server.accept()))) => used.push(first),
            loaded = member.load() => panic!("no server answers: {loaded:?}"),
        }
    }
    used.sort_unstable();
    assert_eq!(used, [0, 1, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zookeeper_session_lasts_as_long_as_the_server_allows() {
    if !is_zookeeper_installed() {
        return;
    }
    let server = server("maxSessionTimeout=2000\n").await;
    let a = agent(&config(&[&server]), "a", LASTING);
    let b = agent(&config(&[&server]), "b", LASTING);
    assert_eq!(a.lease_duration(), LASTING.ttl, "before the first connection");
    let begin = Instant::now();
    assert!(a.acquire_leader(None).await.unwrap());
    let renewed = Instant::now();
    assert_eq!(a.lease_duration(), Duration::from_secs(2));
    while !b.load().await.unwrap().is_unlocked() {
        assert!(renewed.elapsed() < SOON, "the key does not expire");
        sleep(Duration::from_millis(20)).await;
    }
    assert!(begin.elapsed() >= a.lease_duration(), "{:?}", begin.elapsed());
    // The member has asked for a minute. A busy machine may stand still for some seconds.
    assert!(renewed.elapsed() < LASTING.ttl / 2, "{:?}", renewed.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn zookeeper_credentials_permissions_and_chroot() {
    if !is_zookeeper_installed() {
        return;
    }
    let server = server("").await;
    // Gives all permissions to the authenticated user only.
    let set_acls = [("auth:".to_owned(), vec!["ALL".to_owned()])].into();
    let auth_data = |text: &str| [("digest".to_owned(), Secret::new(text))].into();
    let ours = ZooKeeperConfig {
        chroot: "/of/its/own".to_owned(),
        set_acls,
        auth_data: auth_data("patroni:word"),
        ..section(&[&server])
    };
    let of = |section: &ZooKeeperConfig| DcsConfig::ZooKeeper(Box::new(section.clone()));
    let a = agent(&of(&ours), "a", LASTING);
    assert!(a.acquire_leader(None).await.unwrap());
    a.touch_member(&object(json!({"state": "running"}))).await.unwrap();
    assert!(a.renew_leader(Some(&Status { optime: Some(Lsn(1)), ..Status::default() })).await.unwrap());
    assert!(a.load().await.unwrap().has_lock("a"));
    let direct = Client::connect(&server.address()).await.unwrap();
    assert!(direct.check_stat("/of/its/own/service/demo/leader").await.unwrap().is_some());
    assert_eq!(direct.get_data("/of/its/own/service/demo/leader").await.unwrap_err(), Error::NoAuth);

    let stranger = agent(&of(&ZooKeeperConfig { auth_data: auth_data("other:word"), ..ours.clone() }), "b", LASTING);
    assert!(matches!(stranger.load().await, Err(DcsError::Denied { .. })));
    assert!(matches!(stranger.acquire_leader(None).await, Err(DcsError::Denied { .. })));
    let renewed = stranger.reconfigure(&of(&ours)).unwrap();
    assert_eq!(renewed, [ChangedSetting { key: "zookeeper.auth_data", file: None }]);
    assert!(stranger.load().await.unwrap().has_lock("a"));

    // The servers can be replaced, and an invalid configuration changes nothing.
    let seen = a.load().await.unwrap().leader.clone();
    let hosts = vec![server.address().replace("127.0.0.1", "localhost")];
    let renewed = a.reconfigure(&of(&ZooKeeperConfig { hosts, ..ours.clone() })).unwrap();
    assert_eq!(renewed, [ChangedSetting { key: "zookeeper.hosts", file: None }]);
    let refused = a.reconfigure(&of(&ZooKeeperConfig { use_ssl: true, ..ours })).unwrap_err().to_string();
    assert!(refused.contains("use_ssl"), "{refused}");
    assert!(a.renew_leader(None).await.unwrap());
    assert_eq!(a.load().await.unwrap().leader, seen);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_log_in_to_zookeeper_with_sasl() {
    if !is_zookeeper_installed() {
        return;
    }
    let backend = ZooKeeperBackend::new(server(SASL).await);
    let with_login = |text: &str| {
        let auth_data = [("sasl".to_owned(), Secret::new(text))].into();
        let set_acls = [("sasl:patroni".to_owned(), vec!["ALL".to_owned()])].into();
        DcsConfig::ZooKeeper(Box::new(ZooKeeperConfig { auth_data, set_acls, ..section(&[backend.server()]) }))
    };
    let a = agent(&with_login("patroni:word"), "a", LASTING);
    assert!(a.acquire_leader(None).await.unwrap());
    let seen = a.load().await.unwrap().leader.clone().unwrap();
    assert_eq!(backend.client().await.get_data("/service/demo/leader").await.unwrap_err(), Error::NoAuth);

    let stranger = agent(&with_login("patroni:wrong"), "b", LASTING);
    let error = stranger.load().await.unwrap_err();
    assert!(matches!(error, DcsError::Denied { .. }) && format!("{error:?}").contains("AuthFailed"), "{error:?}");
    stranger.reconfigure(&with_login("patroni:word")).unwrap();
    assert!(stranger.load().await.unwrap().has_lock("a"));

    // The server closes the connection during the login if the session has ended.
    backend.revoke(&seen.session.unwrap()).await;
    assert!(a.renew_leader(None).await.unwrap(), "with a new session");
}

#[tokio::test(flavor = "multi_thread")]
async fn exhibitor_lists_the_zookeeper_servers() {
    if !is_zookeeper_installed() {
        return;
    }
    let server = server("").await;
    let port = server.address().rsplit_once(':').unwrap().1.to_owned();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap().port();
    let exhibitor = tokio::spawn(async move {
        loop {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 4096];
            let length = socket.read(&mut request).await.unwrap();
            let is_it = request[..length].starts_with(b"GET /exhibitor/v1/cluster/list ");
            let body = if is_it { format!(r#"{{"servers": ["127.0.0.1"], "port": {port}}}"#) } else { String::new() };
            let answer =
                format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
            socket.write_all(answer.as_bytes()).await.unwrap();
        }
    });
    let section = |port| {
        let exhibitor = Some(ExhibitorConfig { hosts: vec!["127.0.0.1".into()], port, poll_interval: 1 });
        DcsConfig::ZooKeeper(Box::new(ZooKeeperConfig { exhibitor, ..ZooKeeperConfig::default() }))
    };
    let a = agent(&section(at), "a", LASTING);
    assert!(a.acquire_leader(None).await.unwrap());
    exhibitor.abort();
    sleep(Duration::from_millis(1100)).await;
    assert!(a.renew_leader(None).await.unwrap(), "the last list must still be used");
    let error = agent(&section(free_port()), "b", LASTING).load().await.unwrap_err();
    assert!(format!("{error:?}").contains("Exhibitor"), "{error:?}");
}

/// With Patroni, each member reads every key in each cycle. Here, two members send ten requests, and one for each new
/// connection, which asks to which ensemble the server belongs.
#[tokio::test(flavor = "multi_thread")]
async fn idle_members_send_few_requests_to_zookeeper() {
    if !is_zookeeper_installed() {
        return;
    }
    let server = server("").await;
    let [a, b] = ["a", "b"].map(|name| agent(&config(&[&server]), name, LASTING));
    let _changes = [a.changes(), b.changes()];
    assert!(a.acquire_leader(None).await.unwrap());
    expect_few_requests(Some(&*a), Some(&*b), LASTING.loop_wait, 11, async || requests(&server).await).await;
}

/// A member that was suspended between reading and writing must not change a key that others have created in the
/// meantime.
#[tokio::test(flavor = "multi_thread")]
async fn a_recreated_zookeeper_key_has_a_new_version() {
    if !is_zookeeper_installed() {
        return;
    }
    let backend = ZooKeeperBackend::new(server("").await);
    let a = backend.member("demo", None, "a").await;
    for key in ["leader", "config"] {
        backend.put(&format!("/service/demo/{key}"), b"{}").await;
    }
    let seen = a.load().await.unwrap();
    for key in ["leader", "config"] {
        // The same value and the same number of writes.
        backend.put(&format!("/service/demo/{key}"), b"{}").await;
    }
    assert!(!a.release_dead_leader(seen.leader.as_ref().unwrap().version).await.unwrap());
    let version = seen.config.as_ref().map(|key| key.version);
    assert!(!a.write_config(&object(json!({"ttl": 30})), version).await.unwrap());
    let now = a.load().await.unwrap();
    assert!(a.release_dead_leader(now.leader.as_ref().unwrap().version).await.unwrap());
    assert!(a.write_config(&object(json!({"ttl": 30})), now.config.as_ref().map(|key| key.version)).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zookeeper_write_with_a_lost_response_fails_and_is_not_repeated() {
    if !is_zookeeper_installed() {
        return;
    }
    let server = server("").await;
    let proxy = Proxy::new(server.address()).await;
    let hosts = vec![proxy.address()];
    let through = DcsConfig::ZooKeeper(Box::new(ZooKeeperConfig { hosts, ..ZooKeeperConfig::default() }));
    let (a, direct) = (agent(&through, "a", LASTING), agent(&config(&[&server]), "b", LASTING));
    assert!(a.acquire_leader(None).await.unwrap());
    let mut watcher = Watcher::new(a.clone(), direct.clone()).await;
    proxy.set(Mode::DropResponses);
    let value = object(json!({"ttl": 40}));
    assert!(matches!(a.write_config(&value, None).await, Err(DcsError::Unavailable { .. })));
    proxy.set(Mode::Closed);
    direct.write_config(&object(json!({"ttl": 50})), None).await.unwrap();
    assert!(matches!(a.write_config(&value, None).await, Err(DcsError::Unavailable { .. })));
    assert!(matches!(a.race_initialize("").await, Err(DcsError::Unavailable { .. })));
    proxy.set(Mode::Open);
    until_renewed(&*a).await;
    watcher.expect_change("a change during the outage").await;
    let view = direct.load().await.unwrap();
    assert_eq!((view.config_document(), &view.initialize), (Some(&object(json!({"ttl": 50}))), &None));
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_in_zookeeper_are_listed() {
    if !is_zookeeper_installed() {
        return;
    }
    let backend = ZooKeeperBackend::new(server("").await);
    let catalog = open_catalog(&backend.config(), "service", TIMING).unwrap();
    assert!(catalog.names().await.unwrap().is_empty());
    for scope in ["b", "a-1", "a"] {
        let member = backend.member(scope, None, "m").await;
        // The first session must outlast this test.
        member.set_timing(LASTING);
        assert!(member.acquire_leader(None).await.unwrap());
    }
    backend.put("/service/no-cluster", b"").await;
    assert_eq!(catalog.names().await.unwrap(), ["a", "a-1", "b"]);
    let all = catalog.load_all(None).await.unwrap();
    assert!(all.len() == 3 && all.values().all(|view| view.has_lock("m")), "{all:#?}");
}

/// Starts a proxy that forwards everything, but makes the server reject requests for persistent watches (type 106).
async fn older_server(target: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(&target).await.unwrap();
            let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
                (client.into_split(), server.into_split());
            tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
            tokio::spawn(async move {
                let mut is_first = true;
                while let Ok(length) = from_client.read_u32().await {
                    let mut request = vec![0; length as usize];
                    from_client.read_exact(&mut request).await.unwrap();
                    // The first request has no type.
                    if !std::mem::take(&mut is_first) && request[4..8] == 106u32.to_be_bytes() {
                        request[4..8].copy_from_slice(&99u32.to_be_bytes());
                    }
                    to_server.write_all(&[length.to_be_bytes().as_slice(), &request].concat()).await.unwrap();
                }
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_zookeeper_without_persistent_watches_is_watched() {
    if !is_zookeeper_installed() {
        return;
    }
    let server = server("").await;
    let older = ZooKeeperConfig { hosts: vec![older_server(server.address()).await], ..ZooKeeperConfig::default() };
    let a = agent(&DcsConfig::ZooKeeper(Box::new(older)), "a", LASTING);
    let b = agent(&config(&[&server]), "b", LASTING);
    let mut watcher = Watcher::new(a, b.clone()).await;
    b.touch_member(&object(json!({"state": "running"}))).await.unwrap();
    watcher.expect_change("a new member").await;
    b.touch_member(&object(json!({"state": "stopped"}))).await.unwrap();
    watcher.expect_change("a member's state").await;
    assert!(b.acquire_leader(None).await.unwrap());
    watcher.expect_change("a new leader").await;
    assert!(b.release_leader(None).await.unwrap());
    watcher.expect_change("a released leader key").await;
}
