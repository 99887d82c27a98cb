//! etcd with its v2 API: the backend for the contract, and tests of what is specific to this store.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use pgherd::cluster::{Session, SyncState};
use pgherd::config::{DcsConfig, Etcd3Config, Secret};
use pgherd::dcs::{
    ChangedSetting, ClusterLocation, Dcs, DcsError, Leadership, Timing, connect_as_member, connect_as_operator,
    open_catalog,
};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use crate::dcs_contract::backend::{self, DEMO, TIMING, object};
use crate::dcs_contract::cases_notifications::{SOON, Watcher};
use crate::dcs_contract::faults::{expect_all_calls_to_fail_in_time, expect_verified_acquisitions};
use crate::dcs_contract::idle::expect_few_requests;
use crate::dcs_contract::patroni;
use crate::dcs_contract::secured::Files;
use crate::support::etcd::{Server, is_etcd_installed};
use crate::support::proxy::{Proxy, counting};
use crate::support::wait::Wait;

/// Nothing expires during a test.
const LONG: Timing = Timing { ttl: Duration::from_secs(60), loop_wait: Duration::from_secs(10), ..TIMING };

/// For calls that must fail.
const BRIEF: Timing = Timing { retry_timeout: Duration::from_secs(3), ..LONG };

/// Enables the v2 API in etcd 3.4 and 3.5.
pub(crate) const V2: &str = "--enable-v2";

const FORM: &str = "x-www-form-urlencoded";

fn section(hosts: &[String]) -> Etcd3Config {
    Etcd3Config { hosts: hosts.to_vec(), ..Etcd3Config::default() }
}

fn member(section: Etcd3Config, name: &str, timing: Timing) -> Arc<dyn Leadership> {
    connect_as_member(&DcsConfig::Etcd(section), &DEMO, name.into(), timing).unwrap()
}

fn escaped(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("%{byte:02x}")).collect()
}

/// The node in a response.
fn node(answer: &str) -> Option<Value> {
    let (_, body) = answer.split_once("\r\n\r\n")?;
    let mut event: Value = serde_json::from_str(body.trim()).ok()?;
    event.get_mut("node").map(Value::take)
}

pub(crate) struct Etcd2Backend(Arc<Server>);

impl Etcd2Backend {
    pub(crate) fn new() -> Self {
        Self::on(Server::etcd(&[V2]))
    }

    pub(crate) fn on(server: Server) -> Self {
        Self(Arc::new(server))
    }

    pub(crate) fn server(&self) -> &Server {
        &self.0
    }

    async fn ask(&self, method: &'static str, key: &str, body: String) -> String {
        let (server, path) = (Arc::clone(&self.0), format!("keys{key}"));
        tokio::task::spawn_blocking(move || server.ask_v2(method, &path, FORM, &body)).await.unwrap()
    }
}

#[async_trait]
impl backend::Backend for Etcd2Backend {
    fn has_epochs(&self) -> bool {
        false
    }

    fn timing(&self) -> Timing {
        TIMING
    }

    fn has_sessions(&self) -> bool {
        false
    }

    async fn member(&self, scope: &str, group: Option<u32>, name: &str) -> Arc<dyn Leadership> {
        let place = ClusterLocation { namespace: "service", scope, citus_group: group };
        connect_as_member(&DcsConfig::Etcd(section(&[self.0.address()])), &place, name.into(), TIMING).unwrap()
    }

    async fn operator(&self, scope: &str, group: Option<u32>) -> Arc<dyn Dcs> {
        let place = ClusterLocation { namespace: "service", scope, citus_group: group };
        connect_as_operator(&DcsConfig::Etcd(section(&[self.0.address()])), &place, TIMING).unwrap()
    }

    async fn section(&self, _scope: &str) -> Option<Value> {
        Some(json!({"etcd": {"host": self.0.address()}}))
    }

    async fn put(&self, key: &str, value: &[u8]) {
        let answer = self.ask("PUT", key, format!("value={}", escaped(value))).await;
        assert!(node(&answer).is_some(), "{answer}");
    }

    async fn delete(&self, key: &str) {
        self.ask("DELETE", key, String::new()).await;
    }

    async fn get(&self, key: &str) -> Option<Vec<u8>> {
        let node = node(&self.ask("GET", key, String::new()).await)?;
        node["value"].as_str().map(|value| value.as_bytes().to_vec())
    }

    async fn revoke(&self, _session: &Session) {
        unreachable!("there are no sessions")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_v2_server_is_used_again_after_a_suspension_or_restart() {
    if !is_etcd_installed() {
        return;
    }
    let mut server = Server::etcd(&[V2]);
    let dcs = member(section(&[server.address()]), "a", BRIEF);
    let writer = member(section(&[server.address()]), "b", BRIEF);
    let mut watcher = Watcher::new(dcs.clone(), writer.clone()).await;
    assert!(dcs.acquire_leader(None).await.unwrap());
    watcher.expect_change("a new leader").await;
    let seen = dcs.load().await.unwrap().leader.clone().unwrap();
    let is_used_again = async || {
        let mut wait = Wait::at_most(SOON);
        while !matches!(dcs.renew_leader(None).await, Ok(true)) {
            assert!(wait.pause().await, "the server is not used again");
        }
        assert_eq!(dcs.load().await.unwrap().leader.clone().unwrap(), seen, "the leader key must be unchanged");
    };

    server.freeze();
    expect_all_calls_to_fail_in_time(&*dcs).await;
    server.thaw();
    is_used_again().await;
    writer.set_initialize("after the suspension").await.unwrap();
    watcher.expect_change("a change after the suspension").await;

    server.kill();
    expect_all_calls_to_fail_in_time(&*dcs).await;
    server.restart();
    watcher.expect_change("the server's return").await;
    is_used_again().await;
}

/// Only the leader of the cluster is configured. It is suspended and resumes when another server is the leader: its
/// responses must be correct then.
#[tokio::test(flavor = "multi_thread")]
async fn all_members_of_an_etcd_v2_cluster_are_used() {
    if !is_etcd_installed() {
        return;
    }
    let servers = Server::etcd_cluster_with(&[V2]);
    let mut wait = Wait::at_most(SOON);
    let leading = loop {
        let leads =
            |server: &Server| server.ask_v2("GET", "stats/self", "json", "").contains(r#""state":"StateLeader""#);
        match servers.iter().position(leads) {
            Some(leading) => break leading,
            None => assert!(wait.pause().await, "the servers found no leader"),
        }
    };
    let dcs = member(section(&[servers[leading].address()]), "a", BRIEF);
    let fixed = Etcd3Config { use_proxies: true, ..section(&[servers[(leading + 1) % 3].address()]) };
    let observer = member(fixed, "b", BRIEF);
    let mut watcher = Watcher::new(dcs.clone(), observer.clone()).await;
    assert!(dcs.acquire_leader(None).await.unwrap());
    let seen = dcs.load().await.unwrap().leader.clone().unwrap();
    servers[leading].freeze();
    let mut wait = Wait::at_most(SOON);
    while !matches!(dcs.renew_leader(None).await, Ok(true)) {
        assert!(wait.pause().await, "no other server was found");
    }
    watcher.expect_change("the switch to another server").await;
    while observer.set_initialize("news").await.is_err() {
        assert!(wait.pause().await, "the other two have no leader");
    }
    watcher.expect_change("a change through another server").await;

    // The former leader does not know about the change, and must not confirm the renewal by itself.
    assert!(observer.release_dead_leader(seen.version).await.unwrap() && observer.acquire_leader(None).await.unwrap());
    let fixed = Etcd3Config { use_proxies: true, ..section(&[servers[leading].address()]) };
    let former = member(fixed, "a", BRIEF);
    let asked = tokio::spawn(async move { former.renew_leader(None).await });
    sleep(Duration::from_millis(100)).await;
    servers[leading].thaw();
    let answer = asked.await.unwrap();
    assert!(!matches!(answer, Ok(true)), "{answer:?}");
    // Without the other servers it answers reads only.
    servers.iter().enumerate().filter(|(i, _)| *i != leading).for_each(|(_, server)| server.freeze());
    let isolated = member(Etcd3Config { use_proxies: true, ..section(&[servers[leading].address()]) }, "b", BRIEF);
    assert!(matches!(isolated.renew_leader(None).await, Err(DcsError::Unavailable { .. })));
    assert!(isolated.load().await.is_ok(), "reads must still work");
}

/// Starts a proxy that changes the date in every response, so that the server's clock seems to be ahead.
async fn ahead(target: String, by: jiff::SignedDuration) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_server, mut to_server) = TcpStream::connect(&target).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_server).await });
            tokio::spawn(async move {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(length @ 1..) = from_server.read(&mut buffer).await {
                    let mut text = String::from_utf8_lossy(&buffer[..length]).into_owned();
                    if let Some((before, after)) = text.split_once("\r\nDate: ") {
                        let (_, rest) = after.split_once("\r\n").unwrap();
                        let date = (jiff::Timestamp::now() + by).strftime("%a, %d %b %Y %H:%M:%S GMT");
                        text = format!("{before}\r\nDate: {date}\r\n{rest}");
                    }
                    to_client.write_all(text.as_bytes()).await.unwrap();
                }
            });
        }
    });
    address
}

/// That server may become the raft leader, and would then delete the key according to its own clock.
#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_v2_leader_key_lasts_longer_if_a_server_clock_is_ahead() {
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&[V2]);
    let ttl_of = |key: &str| {
        let node = node(&server.ask_v2("GET", &format!("keys/service/demo/{key}"), FORM, "")).unwrap();
        node["ttl"].as_u64().unwrap()
    };
    let single = member(section(&[server.address()]), "a", LONG);
    assert!(single.acquire_leader(None).await.unwrap());
    // The time runs from the request on, and a busy machine may stand still for seconds.
    let created = ttl_of("leader");
    assert!((50..=60).contains(&created), "{created}");
    assert!(single.release_leader(None).await.unwrap());

    let fast = ahead(server.address(), jiff::SignedDuration::from_secs(40)).await;
    let dcs = member(Etcd3Config { use_proxies: true, ..section(&[server.address(), fast]) }, "b", LONG);
    assert!(dcs.acquire_leader(None).await.unwrap());
    let created = ttl_of("leader");
    assert!((90..=102).contains(&created), "{created}");
    assert!(dcs.renew_leader(None).await.unwrap());
    assert_eq!(dcs.lease_duration(), LONG.ttl);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_response_of_etcd_v2_to_an_acquisition_is_verified() {
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&[V2]);
    let proxy = Proxy::new(server.address()).await;
    let timing = Timing { retry_timeout: Duration::from_secs(9), ..LONG };
    let through = Etcd3Config { use_proxies: true, ..section(&[proxy.address()]) };
    let dcs = member(through, "a", timing);
    let direct = member(section(&[server.address()]), "b", BRIEF);
    direct.write_sync(&SyncState::default(), None).await.unwrap().unwrap();
    let sync = direct.load().await.unwrap().sync.clone();
    expect_verified_acquisitions(&*dcs, Some(&sync), &*direct, &proxy, &[0, 1, 3]).await;
}

/// With Patroni, every member sends three requests per cycle.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_member_sends_few_requests_to_etcd_v2() {
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&[V2]);
    let (address, count) = counting(server.address()).await;
    let timing = Timing { loop_wait: Duration::from_millis(200), ..LONG };
    let dcs = member(Etcd3Config { use_proxies: true, ..section(&[address]) }, "a", timing);
    let _changes = dcs.changes();
    let count = async || count.load(Ordering::Relaxed) as f64;
    expect_few_requests(None, Some(&*dcs), timing.loop_wait, 2, &count).await;
    assert!(dcs.acquire_leader(None).await.unwrap());
    expect_few_requests(Some(&*dcs), None, timing.loop_wait, 3, &count).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_without_the_v2_api_names_the_section_that_fits() {
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&[]);
    let dcs = member(section(&[server.address()]), "a", LONG);
    for error in [dcs.load().await.unwrap_err(), dcs.acquire_leader(None).await.unwrap_err()] {
        assert!(matches!(error, DcsError::Refused { .. }) && format!("{error:?}").contains("`etcd3`"), "{error:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn users_of_etcd_v2_need_their_password() {
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&[V2]);
    let set = |path: &str, body: Value| {
        // The server does not read an unexpected body, and its response would get lost.
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let answer = server.ask_v2("PUT", &format!("auth/{path}"), "json", &body);
        assert!(answer.starts_with("HTTP/1.1 20"), "{path}: {answer}");
    };
    set("users/root", json!({"user": "root", "password": "secret"}));
    let ours = json!({"kv": {"read": ["/service/*"], "write": ["/service/*"]}});
    set("roles/ours", json!({"role": "ours", "permissions": ours}));
    set("users/patroni", json!({"user": "patroni", "password": "word", "roles": ["ours"]}));
    set("enable", Value::Null);

    let known = Etcd3Config {
        username: Some("patroni".into()),
        password: Some(Secret::new("word")),
        ..section(&[server.address()])
    };
    let dcs = member(known.clone(), "a", LONG);
    assert!(dcs.acquire_leader(Some(&SyncState::default())).await.unwrap());
    let wrong = Etcd3Config { password: Some(Secret::new("wrong-word")), ..known.clone() };
    let changed = dcs.reconfigure(&DcsConfig::Etcd(wrong)).unwrap();
    assert_eq!(changed, [ChangedSetting { key: "etcd.password", file: None }]);
    let denied = dcs.write_config(&object(json!({})), None).await;
    assert!(matches!(denied, Err(DcsError::Denied { .. })), "{denied:?}");
    assert!(!format!("{denied:?}").contains("wrong-word"), "a password must not be in the error");
    dcs.reconfigure(&DcsConfig::Etcd(known.clone())).unwrap();
    assert!(dcs.renew_leader(None).await.unwrap());
    let elsewhere = ClusterLocation { namespace: "elsewhere", ..DEMO };
    let elsewhere = connect_as_operator(&DcsConfig::Etcd(known), &elsewhere, LONG).unwrap();
    assert!(matches!(elsewhere.set_initialize("x").await, Err(DcsError::Denied { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_of_another_etcd_v2_cluster_are_rejected_at_runtime() {
    if !is_etcd_installed() {
        return;
    }
    let files = Files::new();
    let [ca, cert, key] = ["ca.pem", "server.pem", "server.key"].map(|name| files.path(name));
    let tls = ["--cert-file", &cert, "--key-file", &key, "--client-cert-auth", "--trusted-ca-file", &ca, V2];
    let (ours, theirs) = (Server::etcd(&tls), Server::etcd(&tls));
    let known = Etcd3Config {
        is_https: true,
        cacert: Some(ca.clone()),
        cert: Some(files.path("client.pem")),
        ..section(&[ours.address()])
    };
    let dcs = member(known.clone(), "a", LONG);
    assert!(dcs.acquire_leader(None).await.unwrap());
    std::fs::copy(files.path("next.pem"), files.path("client.pem")).unwrap();
    let renewed = dcs.reconfigure(&DcsConfig::Etcd(known.clone())).unwrap();
    assert_eq!(renewed, [ChangedSetting { key: "etcd.cert", file: known.cert.clone() }]);
    assert!(dcs.renew_leader(None).await.unwrap());
    let anonymous = member(Etcd3Config { cert: None, ..known.clone() }, "b", BRIEF).load().await;
    assert!(matches!(anonymous, Err(DcsError::Unavailable { .. })), "{anonymous:?}");

    dcs.reconfigure(&DcsConfig::Etcd(Etcd3Config { hosts: vec![theirs.address()], ..known.clone() })).unwrap();
    let error = dcs.renew_leader(None).await.unwrap_err();
    assert!(format!("{error:?}").contains("another etcd cluster"), "{error:?}");
    dcs.reconfigure(&DcsConfig::Etcd(known)).unwrap();
    assert!(dcs.renew_leader(None).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn patroni_shares_a_cluster_in_etcd_v2() {
    if is_etcd_installed() {
        let server = Server::etcd(&[V2]);
        let dcs = member(section(&[server.address()]), "a", LONG);
        patroni::shares_a_cluster(&*dcs, &json!({"etcd": {"host": server.address()}})).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_in_etcd_v2_are_listed() {
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&[V2]);
    let config = DcsConfig::Etcd(section(&[server.address()]));
    let catalog = open_catalog(&config, "service", LONG).unwrap();
    assert!(catalog.names().await.unwrap().is_empty());
    for scope in ["b", "a b"] {
        let place = ClusterLocation { namespace: "service", scope, citus_group: None };
        connect_as_operator(&config, &place, LONG).unwrap().set_initialize("1").await.unwrap();
    }
    assert_eq!(catalog.names().await.unwrap(), ["a b", "b"]);
    let views = catalog.load_all(None).await.unwrap();
    assert_eq!((views.len(), views["a b"].initialize.as_deref()), (2, Some("1")));
}
