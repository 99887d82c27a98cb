//! Consul: the backend for the contract, and tests of what is specific to this store.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use pgherd::cluster::{Session, SyncState};
use pgherd::config::{Consistency, ConsulConfig, DcsConfig, Secret};
use pgherd::ctl::answers::doctor;
use pgherd::ctl::documents::Severity;
use pgherd::dcs::{
    ChangedSetting, ClusterLocation, Dcs, DcsError, Leadership, Timing, connect_as_member, connect_as_operator,
    open_catalog, open_health_check,
};
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};

use crate::dcs_contract::backend::{self, DEMO, TIMING, object};
use crate::dcs_contract::cases_notifications::{SOON, Watcher};
use crate::dcs_contract::faults::{expect_all_calls_to_fail_in_time, expect_verified_acquisitions};
use crate::dcs_contract::idle::expect_few_requests;
use crate::dcs_contract::patroni;
use crate::dcs_contract::secured::Files;
use crate::support::consul::{Consul, ROOT, is_installed};
use crate::support::proxy::{Proxy, counting};
use crate::support::wait::Wait;

/// Nothing expires during a test.
const LONG: Timing = Timing { ttl: Duration::from_secs(60), loop_wait: Duration::from_secs(10), ..TIMING };

/// For calls that must fail.
const BRIEF: Timing = Timing { retry_timeout: Duration::from_secs(3), ..LONG };

pub(crate) fn section(consul: &Consul) -> ConsulConfig {
    ConsulConfig { url: consul.url(), ..ConsulConfig::default() }
}

fn config(section: ConsulConfig) -> DcsConfig {
    DcsConfig::Consul(Box::new(section))
}

pub(crate) fn member(section: ConsulConfig, name: &str, timing: Timing) -> Arc<dyn Leadership> {
    connect_as_member(&config(section), &DEMO, name.into(), timing).unwrap()
}

/// Changes keys by plain HTTP requests, without the code under test.
pub(crate) struct ConsulBackend(Arc<Consul>);

impl ConsulBackend {
    pub(crate) fn new() -> Self {
        Self::on(&Arc::new(Consul::single("")))
    }

    pub(crate) fn on(server: &Arc<Consul>) -> Self {
        Self(Arc::clone(server))
    }

    async fn ask(&self, method: &'static str, path: String, body: String) -> String {
        let consul = Arc::clone(&self.0);
        tokio::task::spawn_blocking(move || consul.ask(method, &path, &body)).await.unwrap()
    }
}

#[async_trait]
impl backend::Backend for ConsulBackend {
    fn timing(&self) -> Timing {
        TIMING
    }

    fn may_end_early(&self) -> bool {
        true
    }

    async fn member(&self, scope: &str, group: Option<u32>, name: &str) -> Arc<dyn Leadership> {
        let place = ClusterLocation { namespace: "service", scope, citus_group: group };
        connect_as_member(&config(section(&self.0)), &place, name.into(), TIMING).unwrap()
    }

    async fn operator(&self, scope: &str, group: Option<u32>) -> Arc<dyn Dcs> {
        let place = ClusterLocation { namespace: "service", scope, citus_group: group };
        connect_as_operator(&config(section(&self.0)), &place, TIMING).unwrap()
    }

    async fn section(&self, _scope: &str) -> Option<Value> {
        Some(json!({"consul": {"url": self.0.url()}}))
    }

    async fn put(&self, key: &str, value: &[u8]) {
        let key = key.trim_start_matches('/');
        let value = BASE64.encode(value);
        // An overwritten key would keep its session, so the key is deleted first.
        let ops = json!([
            {"KV": {"Verb": "delete", "Key": key}},
            {"KV": {"Verb": "set", "Key": key, "Value": value}},
        ]);
        let answer = self.ask("PUT", "txn".to_owned(), ops.to_string()).await;
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }

    async fn delete(&self, key: &str) {
        self.ask("DELETE", format!("kv{key}"), String::new()).await;
    }

    async fn get(&self, key: &str) -> Option<Vec<u8>> {
        let answer = self.ask("GET", format!("kv{key}?raw"), String::new()).await;
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        head.starts_with("HTTP/1.1 200").then(|| body.as_bytes().to_vec())
    }

    async fn revoke(&self, session: &Session) {
        self.ask("PUT", format!("session/destroy/{}", session.0), String::new()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consul_agent_is_used_again_after_a_suspension_or_restart() {
    if !is_installed() {
        return;
    }
    let mut consul = Consul::single("");
    let timing = Timing { loop_wait: Duration::from_millis(100), ..BRIEF };
    let dcs = member(section(&consul), "a", timing);
    let writer = member(section(&consul), "b", BRIEF);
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

    // For some time a snapshot may come from the watch.
    let until_noticed = async || {
        let mut wait = Wait::at_most(SOON).every(timing.loop_wait);
        while dcs.load().await.is_ok() {
            assert!(wait.pause().await, "the failure is not noticed");
        }
    };

    consul.process().freeze();
    until_noticed().await;
    expect_all_calls_to_fail_in_time(&*dcs).await;
    consul.process().thaw();
    is_used_again().await;
    writer.set_initialize("after the suspension").await.unwrap();
    watcher.expect_change("a change after the suspension").await;

    consul.kill();
    until_noticed().await;
    expect_all_calls_to_fail_in_time(&*dcs).await;
    consul.restart();
    watcher.expect_change("the server's return").await;
    is_used_again().await;
}

/// A former raft leader that resumes after an election may still confirm a renewal. The key must exist for at least as
/// long as the backend then assumes.
#[tokio::test(flavor = "multi_thread")]
async fn a_former_raft_leader_of_consul_does_not_extend_a_session() {
    if !is_installed() {
        return;
    }
    let servers = Consul::cluster();
    for round in 0..2 {
        let former = Consul::leading(&servers);
        let other = servers.iter().find(|other| other.url() != former.url()).unwrap();
        let timing = Timing { ttl: Duration::from_secs(6), retry_timeout: Duration::from_secs(8), ..TIMING };
        let name = format!("a{round}");
        let dcs = member(section(former), &name, timing);
        let observer = member(section(other), "observer", timing);
        assert!(dcs.acquire_leader(None).await.unwrap());
        assert!(dcs.renew_leader(None).await.unwrap());

        former.process().freeze();
        let mut wait = Wait::at_most(SOON);
        while observer.set_initialize("x").await.is_err() {
            assert!(wait.pause().await, "the others found no leader");
        }
        // After this time an outdated confirmation would promise too much.
        sleep(Duration::from_secs(2)).await;
        let asked = Instant::now();
        let renewal = tokio::spawn({
            let dcs = dcs.clone();
            async move { dcs.renew_leader(None).await }
        });
        sleep(Duration::from_millis(100)).await;
        former.process().thaw();
        if matches!(renewal.await.unwrap(), Ok(true)) {
            let promised = asked + dcs.lease_duration();
            while Instant::now() < promised {
                let view = observer.load().await.unwrap();
                // On a busy machine the response may arrive late, and then it proves nothing.
                let early = promised.saturating_duration_since(Instant::now());
                assert!(
                    view.has_lock(&name) || early < Duration::from_millis(300),
                    "the key expired {early:?} too early"
                );
                sleep(Duration::from_millis(200)).await;
            }
        }
        dcs.release_leader(None).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_consul_server_does_not_confirm_the_leader() {
    if !is_installed() {
        return;
    }
    let servers = Consul::cluster();
    let dcs = member(ConsulConfig { consistency: Consistency::Stale, ..section(&servers[0]) }, "a", BRIEF);
    assert!(dcs.acquire_leader(None).await.unwrap());
    assert!(dcs.renew_leader(None).await.unwrap());
    let mut wait = Wait::at_most(SOON);
    while !dcs.load().await.unwrap().has_lock("a") {
        assert!(wait.pause().await, "the server does not follow the others");
    }
    servers[1..].iter().for_each(|other| other.process().freeze());
    let renewed = dcs.renew_leader(None).await;
    assert!(matches!(renewed, Err(DcsError::Unavailable { .. })), "{renewed:?}");
    assert!(dcs.load().await.unwrap().has_lock("a"), "reads must still work");
    let operator = connect_as_operator(&config(section(&servers[0])), &DEMO, BRIEF).unwrap();
    assert!(matches!(operator.load().await, Err(DcsError::Unavailable { .. })), "an operator needs consistent reads");
    servers[1..].iter().for_each(|other| other.process().thaw());
    let mut wait = Wait::at_most(SOON);
    while !matches!(dcs.renew_leader(None).await, Ok(true)) {
        assert!(wait.pause().await, "the session is not renewed again");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_response_of_consul_to_an_acquisition_is_verified() {
    if !is_installed() {
        return;
    }
    let consul = Consul::single("");
    let proxy = Proxy::new(consul.url().replace("http://", "")).await;
    let timing = Timing { retry_timeout: Duration::from_secs(9), ..LONG };
    let dcs = member(ConsulConfig { url: format!("http://{}", proxy.address()), ..section(&consul) }, "a", timing);
    let direct = member(section(&consul), "b", BRIEF);
    // The session is created first, then the key, then the session is renewed.
    expect_verified_acquisitions(&*dcs, None, &*direct, &proxy, &[0, 1, 3]).await;
}

/// With Patroni, the leader sends two requests per cycle, and each replica three. The third one of the leader here is
/// that of its watch, which reports the renewal.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_member_sends_few_requests_to_consul() {
    if !is_installed() {
        return;
    }
    let consul = Consul::single("");
    let (address, count) = counting(consul.url().replace("http://", "")).await;
    let timing = Timing { loop_wait: Duration::from_millis(500), ..LONG };
    let dcs = member(ConsulConfig { url: format!("http://{address}"), ..section(&consul) }, "a", timing);
    let other = member(section(&consul), "b", LONG);
    let _changes = dcs.changes();
    let count = async || count.load(Ordering::Relaxed) as f64;
    assert!(other.acquire_leader(None).await.unwrap());
    expect_few_requests(None, Some(&*dcs), timing.loop_wait, 2, &count).await;
    assert!(other.release_leader(None).await.unwrap() && dcs.acquire_leader(None).await.unwrap());
    expect_few_requests(Some(&*dcs), None, timing.loop_wait, 3, &count).await;
}

/// Consul limits the requests of its agents, and the connections of each client.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_keeps_its_key_while_consul_limits_requests() {
    const CONNECTIONS: usize = 20;
    if !is_installed() {
        return;
    }
    let limits = format!("limits {{ rpc_rate = 20 rpc_max_burst = 20 http_max_conns_per_client = {CONNECTIONS} }}");
    let consul = Arc::new(Consul::single(&limits));
    let dcs = member(section(&consul), "a", BRIEF);
    let until_renewed = async || {
        let mut wait = Wait::at_most(SOON);
        while !matches!(dcs.renew_leader(None).await, Ok(true)) {
            assert!(wait.pause().await, "the leader key is not renewed");
        }
        dcs.load().await.unwrap().leader.clone().unwrap()
    };
    let seen = until_renewed().await;

    // Another client of this agent uses up the limit.
    let client = Arc::clone(&consul);
    let flood = tokio::spawn(async move {
        loop {
            let client = Arc::clone(&client);
            tokio::task::spawn_blocking(move || client.ask("GET", "kv/x", "")).await.unwrap();
        }
    });
    let mut wait = Wait::at_most(SOON).every(Duration::ZERO);
    loop {
        match dcs.renew_leader(None).await {
            Ok(true) => {}
            Err(error @ DcsError::Unavailable { .. }) if format!("{error:?}").contains("Consul answered 429") => break,
            other => assert!(matches!(other, Err(DcsError::Unavailable { .. })), "{other:?}"),
        }
        assert!(wait.pause().await, "Consul does not limit the requests");
    }
    flood.abort();
    assert_eq!(until_renewed().await, seen);

    let connect = || std::net::TcpStream::connect(consul.process().address()).unwrap();
    let held: Vec<_> = (0..CONNECTIONS).map(|_| connect()).collect();
    let refused = member(section(&consul), "b", BRIEF).load().await;
    assert!(matches!(refused, Err(DcsError::Unavailable { .. })), "{refused:?}");
    drop(held);
    assert_eq!(until_renewed().await, seen);
}

#[tokio::test(flavor = "multi_thread")]
async fn consul_enforces_its_minimum_session_ttl() {
    if !is_installed() {
        return;
    }
    let consul = Consul::single(r#"session_ttl_min = "7s""#);
    let dcs = member(section(&consul), "a", TIMING);
    assert!(dcs.acquire_leader(None).await.unwrap());
    let held = dcs.lease_duration();
    assert_eq!(held, Duration::from_secs(14));
    let sessions = consul.body("GET", "session/list", "");
    for part in [
        r#""Name":"demo-a""#,
        r#""TTL":"7000ms""#,
        r#""Behavior":"delete""#,
        r#""LockDelay":1000000"#,
        r#""NodeChecks":[]"#,
    ] {
        assert!(sessions.contains(part), "{part} is not in {sessions}");
    }
}

const RULES: &str = r#"key_prefix "service/demo/" { policy = "write" } session_prefix "" { policy = "write" }"#;

#[tokio::test(flavor = "multi_thread")]
async fn consul_tokens_are_required_and_can_change_at_runtime() {
    if !is_installed() {
        return;
    }
    let acl = format!(r#"acl {{ enabled = true default_policy = "deny" tokens {{ master = "{ROOT}" }} }}"#);
    let consul = Consul::single(&acl);
    let mut wait = Wait::at_most(SOON);
    while !consul.ask("GET", "acl/policies", "").starts_with("HTTP/1.1 200") {
        assert!(wait.pause().await, "the ACLs are not ready");
    }
    consul.body("PUT", "acl/policy", &json!({"Name": "demo", "Rules": RULES}).to_string());
    let token =
        consul.body("PUT", "acl/token", &json!({"Policies": [{"Name": "demo"}], "ExpirationTTL": "1h"}).to_string());
    let token: Value = serde_json::from_str(&token).unwrap();
    let token = Secret::new(token["SecretID"].as_str().unwrap());

    // Without permissions Consul returns an empty cluster instead of an error.
    let dcs = member(section(&consul), "a", LONG);
    let unseen = dcs.load().await;
    assert!(matches!(unseen, Err(DcsError::Denied { .. })), "{unseen:?}");
    assert!(matches!(dcs.acquire_leader(None).await, Err(DcsError::Denied { .. })));
    assert!(matches!(dcs.write_config(&object(json!({})), None).await, Err(DcsError::Denied { .. })));

    let entitled = ConsulConfig { token: Some(token), ..section(&consul) };
    let changed = dcs.reconfigure(&config(entitled.clone())).unwrap();
    assert_eq!(changed, [ChangedSetting { key: "consul.token", file: None }]);
    assert!(dcs.load().await.unwrap().is_unlocked());
    assert!(dcs.acquire_leader(Some(&SyncState::default())).await.unwrap());
    assert!(dcs.renew_leader(None).await.unwrap());
    let health_check = open_health_check(&config(entitled.clone()), &DEMO, LONG).unwrap();
    let health = health_check.check_health().await.unwrap();
    let now = jiff::Timestamp::now().as_second();
    let left = health.token_expires_at.expect("the token expires") - now;
    assert!((3_000..=3_600).contains(&left), "the token expires in {left} s");
    let finding = doctor::token(&health, now).unwrap();
    assert!(finding.severity == Severity::Critical && finding.text.ends_with("expires today"), "{finding:?}");

    let unknown = ConsulConfig { token: Some(Secret::new("99999999-2222-3333-4444-555555555555")), ..entitled.clone() };
    dcs.reconfigure(&config(unknown)).unwrap();
    let refused = dcs.load().await;
    assert!(matches!(refused, Err(DcsError::Denied { .. })), "{refused:?}");
    assert!(!format!("{refused:?}").contains("99999999"), "a token must not be in the error");
    // The token changes in the configuration first, and on the servers a moment later. The leader must keep its key.
    let is_made = async {
        sleep(Duration::from_secs(1)).await;
        let policies = json!({"SecretID": "99999999-2222-3333-4444-555555555555", "Policies": [{"Name": "demo"}]});
        consul.body("PUT", "acl/token", &policies.to_string());
    };
    let (renewed, ()) = tokio::join!(dcs.renew_leader(None), is_made);
    assert!(renewed.unwrap());
    let elsewhere = ClusterLocation { namespace: "elsewhere", ..DEMO };
    let elsewhere = connect_as_operator(&config(entitled), &elsewhere, LONG).unwrap();
    assert!(matches!(elsewhere.load().await, Err(DcsError::Denied { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_member_is_registered_as_a_consul_service() {
    if !is_installed() {
        return;
    }
    let consul = Consul::single("");
    let listed =
        ConsulConfig { register_service: true, service_tags: vec!["z".into(), "b".into()], ..section(&consul) };
    let dcs = member(listed.clone(), "a", LONG);
    let value = |state: &str, role: &str| {
        object(json!({
            "conn_url": "postgres://127.0.0.1:5433/postgres", "api_url": "http://127.0.0.1:8009/patroni",
            "state": state, "role": role,
        }))
    };
    let services = || serde_json::from_str::<Value>(&consul.body("GET", "agent/services", "")).unwrap();
    // A registration that fails is logged, and repeated with the next update of the member.
    let publish = async |value: &Map<String, Value>, tags: Value| {
        let mut wait = Wait::at_most(SOON);
        loop {
            dcs.touch_member(value).await.unwrap();
            let found = services()["demo/a"]["Tags"].clone();
            if found == tags {
                break;
            }
            assert!(wait.pause().await, "{found} instead of {tags}");
        }
    };
    dcs.touch_member(&value("starting", "replica")).await.unwrap();
    assert_eq!(services(), json!({}));
    publish(&value("running", "replica"), json!(["b", "z", "replica"])).await;
    let service = services()["demo/a"].clone();
    assert_eq!(service["Service"], "demo");
    assert_eq!(service["EnableTagOverride"], false);
    assert_eq!((&service["Address"], &service["Port"]), (&json!("127.0.0.1"), &json!(5433)));
    let checks = consul.body("GET", "agent/checks", "");
    assert!(checks.contains("service:demo/a"), "{checks}");
    publish(&value("running", "primary"), json!(["b", "z", "primary", "master"])).await;

    let changed = dcs.reconfigure(&config(ConsulConfig { service_tags: Vec::new(), ..listed.clone() })).unwrap();
    assert_eq!(changed, [ChangedSetting { key: "consul.service_tags", file: None }]);
    publish(&value("running", "primary"), json!(["primary", "master"])).await;
    publish(&value("stopped", "primary"), Value::Null).await;
    assert_eq!(services(), json!({}));
    publish(&value("running", "primary"), json!(["primary", "master"])).await;
    dcs.reconfigure(&config(ConsulConfig { register_service: false, ..listed })).unwrap();
    publish(&value("running", "primary"), Value::Null).await;
    assert_eq!(services(), json!({}));
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_checked_on_both_sides_of_consul() {
    if !is_installed() {
        return;
    }
    let files = Files::new();
    let [ca, cert, key] = ["ca.pem", "server.pem", "server.key"].map(|name| files.path(name));
    let tls = format!(r#"ca_file = "{ca}" cert_file = "{cert}" key_file = "{key}" verify_incoming_https = true"#);
    let consul = Consul::single(&tls);
    let known = ConsulConfig { cacert: Some(ca), cert: Some(files.path("client.pem")), ..section(&consul) };
    let dcs = member(known.clone(), "a", LONG);
    let mut wait = Wait::at_most(SOON);
    while !matches!(dcs.acquire_leader(None).await, Ok(true)) {
        assert!(wait.pause().await, "Consul finds no leader");
    }
    // The client certificate is replaced while the member is the leader.
    std::fs::copy(files.path("next.pem"), files.path("client.pem")).unwrap();
    let renewed = dcs.reconfigure(&config(known.clone())).unwrap();
    assert_eq!(renewed, [ChangedSetting { key: "consul.cert", file: known.cert.clone() }]);
    assert!(dcs.renew_leader(None).await.unwrap());

    for (stranger, words) in [
        (ConsulConfig { cert: None, ..known.clone() }, "certificate"),
        (ConsulConfig { cacert: Some(files.path("stranger.pem")), ..known.clone() }, "certificate"),
        (ConsulConfig { cacert: None, ..known.clone() }, "certificate"),
    ] {
        let error = member(stranger, "b", BRIEF).load().await.unwrap_err();
        assert!(matches!(error, DcsError::Unavailable { .. }), "{error:?}");
        assert!(format!("{error:?}").to_lowercase().contains(words), "{error:?}");
    }
    let trusting = ConsulConfig { cacert: None, verify: false, ..known };
    assert!(member(trusting, "b", LONG).load().await.unwrap().has_lock("a"));
}

#[tokio::test(flavor = "multi_thread")]
async fn patroni_shares_a_cluster_in_consul() {
    if is_installed() {
        let consul = Consul::single("");
        patroni::shares_a_cluster(&*member(section(&consul), "a", LONG), &json!({"consul": {"url": consul.url()}}))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_in_consul_are_listed() {
    if !is_installed() {
        return;
    }
    let consul = Consul::single("");
    let catalog = open_catalog(&config(section(&consul)), "service", LONG).unwrap();
    assert!(catalog.names().await.unwrap().is_empty());
    for scope in ["b", "a b"] {
        let place = ClusterLocation { namespace: "service", scope, citus_group: None };
        connect_as_operator(&config(section(&consul)), &place, LONG).unwrap().set_initialize("1").await.unwrap();
    }
    assert_eq!(catalog.names().await.unwrap(), ["a b", "b"]);
    let views = catalog.load_all(None).await.unwrap();
    assert_eq!(views.len(), 2);
    assert_eq!(views["a b"].initialize.as_deref(), Some("1"));
}
