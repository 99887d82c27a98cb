//! Kubernetes: the contract with the state in ConfigMaps and in Endpoints, and tests of what is specific to this store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use pgherd::cluster::{FailoverKey, Lsn, Session, Status, SyncState};
use pgherd::config::{DcsConfig, KubernetesConfig};
use pgherd::dcs::{
    ClusterLocation, Dcs, DcsError, Leadership, Timing, connect_as_member, connect_as_operator, open_catalog,
};
use serde_json::{Map, Value, json};
use tokio::sync::{Mutex, OnceCell};
use tokio::time::{Instant, sleep, timeout};

use crate::dcs_contract::backend::{self, Backend, object};
use crate::dcs_contract::cases_notifications::{SOON, Watcher};
use crate::dcs_contract::faults::expect_all_calls_to_fail_in_time;
use crate::dcs_contract::idle::expect_few_requests;
use crate::dcs_contract::kubernetes_chart::members_run_with_the_charts_manifests;
use crate::dcs_contract::kubernetes_servers::{
    a_replaced_token_is_used_at_once, connections_that_hang_are_not_used_again, expect_notifications,
};
use crate::dcs_contract::run_all;
use crate::support::kubernetes::{Server, is_installed, own_address};
use crate::support::proxy::{Mode, Proxy};
use crate::support::wait::Wait;

pub(crate) const TIMING: Timing =
    Timing { ttl: Duration::from_secs(3), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(8) };

/// Each cluster has its own namespace, because a member has the name of its pod.
struct KubernetesBackend {
    server: Arc<Server>,
    use_endpoints: bool,
    namespaces: Mutex<BTreeMap<String, Arc<OnceCell<()>>>>,
}

/// The parts of a key, from which the Kubernetes object follows.
struct KeyLocation {
    scope: String,
    group: Option<u32>,
    key: String,
}

impl KeyLocation {
    fn of(key: &str) -> Option<Self> {
        let (scope, key) = key.strip_prefix("/service/")?.split_once('/')?;
        let (group, key) = match key.split_once('/') {
            Some((group, rest)) if group.parse::<u32>().is_ok() => (group.parse().ok(), rest),
            _ => (None, key),
        };
        Some(Self { scope: dns(scope), group, key: key.to_owned() })
    }
}

/// The fields of a document as annotations, which contain only text. `None`: the value is no document.
fn fields_as_texts(value: &[u8]) -> Option<Value> {
    let fields: Map<String, Value> = serde_json::from_slice(value).ok()?;
    let text = |value: Value| if value.is_string() { value } else { Value::String(value.to_string()) };
    let texts = fields.into_iter().filter(|(_, value)| !value.is_null()).map(|(name, value)| (name, text(value)));
    Some(Value::Object(texts.collect()))
}

/// Names of objects must not contain underscores.
fn dns(scope: &str) -> String {
    scope.replace('_', "-")
}

pub(crate) fn config(server: &Server, namespace: &str, use_endpoints: bool) -> KubernetesConfig {
    KubernetesConfig {
        namespace: namespace.to_owned(),
        scope_label: "cluster-name".to_owned(),
        role_label: "role".to_owned(),
        leader_label_value: "primary".to_owned(),
        follower_label_value: "replica".to_owned(),
        standby_leader_label_value: "primary".to_owned(),
        labels: BTreeMap::from([("application".to_owned(), "pgherd".to_owned())]),
        use_endpoints,
        pod_ip: Some("10.1.2.3".to_owned()),
        kubeconfig: Some(server.kubeconfig(namespace, &server.address())),
        ..KubernetesConfig::default()
    }
}

fn labels(scope: &str, group: Option<u32>) -> Value {
    let mut labels = json!({"application": "pgherd", "cluster-name": scope});
    if let Some(group) = group {
        labels["citus-group"] = group.to_string().into();
    }
    labels
}

impl KubernetesBackend {
    fn new(server: &Arc<Server>, use_endpoints: bool) -> Self {
        Self { server: Arc::clone(server), use_endpoints, namespaces: Mutex::default() }
    }

    async fn namespace(&self, scope: &str) -> String {
        let name = format!("{}{}", dns(scope), if self.use_endpoints { "-e" } else { "" });
        let made = self.namespaces.lock().await.entry(name.clone()).or_default().clone();
        made.get_or_init(|| self.server.namespace(&name)).await;
        name
    }

    async fn config(&self, scope: &str) -> DcsConfig {
        let namespace = self.namespace(scope).await;
        DcsConfig::Kubernetes(Box::new(config(&self.server, &namespace, self.use_endpoints)))
    }

    /// The API path and the name of the object that contains a key, and the annotation unless the key uses all of them.
    async fn place(&self, location: &KeyLocation) -> Option<(String, String, Option<&'static str>)> {
        let path = format!("/api/v1/namespaces/{}/", self.namespace(&location.scope).await);
        if let Some(member) = location.key.strip_prefix("members/") {
            return (!member.contains('/')).then(|| (format!("{path}pods"), member.to_owned(), Some("status")));
        }
        let cluster =
            location.group.map_or_else(|| location.scope.clone(), |group| format!("{}-{group}", location.scope));
        let leader = if self.use_endpoints { cluster.clone() } else { format!("{cluster}-leader") };
        let (name, annotation) = match location.key.as_str() {
            "leader" => (leader, Some("leader")),
            "failsafe" => (leader, Some("failsafe")),
            "status" => (leader, None),
            "config" => (format!("{cluster}-config"), Some("config")),
            "initialize" => (format!("{cluster}-config"), Some("initialize")),
            "history" => (format!("{cluster}-config"), Some("history")),
            "failover" | "sync" => (format!("{cluster}-{}", location.key), None),
            _ => return None,
        };
        Some((format!("{path}{}", if self.use_endpoints { "endpoints" } else { "configmaps" }), name, annotation))
    }
}

#[async_trait]
impl Backend for KubernetesBackend {
    fn timing(&self) -> Timing {
        backend::TIMING
    }

    fn has_sessions(&self) -> bool {
        false
    }

    async fn member(&self, scope: &str, group: Option<u32>, name: &str) -> Arc<dyn Leadership> {
        let (config, scope) = (self.config(scope).await, dns(scope));
        self.server.pod(&self.namespace(&scope).await, name, labels(&scope, group)).await;
        let place = ClusterLocation { namespace: "service", scope: &scope, citus_group: group };
        connect_as_member(&config, &place, name.into(), self.timing()).unwrap()
    }

    async fn operator(&self, scope: &str, group: Option<u32>) -> Arc<dyn Dcs> {
        let (config, scope) = (self.config(scope).await, dns(scope));
        let place = ClusterLocation { namespace: "service", scope: &scope, citus_group: group };
        connect_as_operator(&config, &place, self.timing()).unwrap()
    }

    async fn section(&self, scope: &str) -> Option<Value> {
        let namespace = self.namespace(scope).await;
        let kubeconfig = self.server.kubeconfig(&namespace, &self.server.address());
        let labels = json!({"application": "pgherd"});
        let section = json!({
            "namespace": namespace, "labels": labels, "use_endpoints": self.use_endpoints, "kubeconfig": kubeconfig,
        });
        Some(json!({ "kubernetes": section }))
    }

    async fn put(&self, key: &str, value: &[u8]) {
        let location = KeyLocation::of(key).unwrap();
        let Some((path, name, annotation)) = self.place(&location).await else { return };
        if annotation == Some("status") {
            let namespace = self.namespace(&location.scope).await;
            self.server.pod(&namespace, &name, labels(&location.scope, location.group)).await;
        }
        let text = String::from_utf8_lossy(value).into_owned();
        let mut annotations = match annotation {
            Some(annotation) => json!({ annotation: text }),
            None => fields_as_texts(value).unwrap_or_else(|| json!({"quorum": text, "optime": text})),
        };
        if annotation == Some("leader") {
            annotations["acquireTime"] = format!("{:?}", Instant::now()).into();
        }
        let body = json!({"metadata": {"labels": labels(&location.scope, location.group), "annotations": annotations}});
        self.server.put(&path, &name, body).await;
    }

    async fn delete(&self, key: &str) {
        let (path, name, annotation) = self.place(&KeyLocation::of(key).unwrap()).await.unwrap();
        if self.server.get(&path, &name).await.is_some() {
            self.server.put(&path, &name, json!({"metadata": {"annotations": {annotation.unwrap(): null}}})).await;
        }
    }

    async fn get(&self, key: &str) -> Option<Vec<u8>> {
        let (path, name, annotation) = self.place(&KeyLocation::of(key).unwrap()).await?;
        let found = self.server.get(&path, &name).await?;
        let annotations = found.pointer("/metadata/annotations").cloned().unwrap_or_else(|| json!({}));
        let Some(annotation) = annotation else {
            let number = |value: &Value| value.as_str().and_then(|text| text.parse::<u64>().ok()).map(Value::from);
            let fields: Map<_, _> =
                object(annotations).into_iter().map(|(k, v)| (k, number(&v).unwrap_or(v))).collect();
            return Some(Value::from(fields).to_string().into_bytes());
        };
        annotations.get(annotation)?.as_str().map(|text| text.as_bytes().to_vec())
    }

    async fn revoke(&self, _session: &Session) {
        unreachable!("there are no sessions");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn kubernetes() {
    if !is_installed() {
        return;
    }
    let server = Arc::new(Server::start().await);
    for use_endpoints in [false, true] {
        run_all(Arc::new(KubernetesBackend::new(&server, use_endpoints))).await;
    }
    tokio::join!(
        services_point_to_the_leader(&server),
        errors_name_what_is_missing(&server),
        a_lowered_ttl_applies_after_the_old_one(&server),
        a_lost_response_is_not_a_refusal(&server),
        clusters_are_listed(&server),
        only_the_leader_takes_its_deleted_object_back(&server),
        patronis_members_share_the_cluster(&server, false),
        patronis_members_share_the_cluster(&server, true),
        bypass_api_service_uses_the_server_directly(&server),
        a_replaced_token_is_used_at_once(&server),
        connections_that_hang_are_not_used_again(&server),
        members_run_with_the_charts_manifests(&server),
    );
}

/// The oldest supported version of the API server.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn kubernetes_1_20() {
    if !is_installed() {
        return;
    }
    let server = Arc::new(Server::start_oldest().await);
    for use_endpoints in [false, true] {
        run_all(Arc::new(KubernetesBackend::new(&server, use_endpoints))).await;
    }
    services_point_to_the_leader(&server).await;
}

/// Connects a member in its own namespace.
pub(crate) async fn member(server: &Server, config: &KubernetesConfig, name: &str) -> Arc<dyn Leadership> {
    server.namespace(&config.namespace).await;
    server.pod(&config.namespace, name, labels("demo", None)).await;
    let place = ClusterLocation { namespace: "service", scope: "demo", citus_group: None };
    connect_as_member(&DcsConfig::Kubernetes(Box::new(config.clone())), &place, name.into(), TIMING).unwrap()
}

async fn services_point_to_the_leader(server: &Server) {
    let config = config(server, "services", true);
    let (a, b) = (member(server, &config, "a").await, member(server, &config, "b").await);
    let long = Timing { ttl: Duration::from_secs(600), ..TIMING };
    [&a, &b].iter().for_each(|member| member.set_timing(long));
    let role = async |name: &str| {
        let pod = server.get("/api/v1/namespaces/services/pods", name).await.unwrap();
        pod["metadata"]["labels"]["role"].as_str().map(str::to_owned)
    };
    let subsets =
        async || server.get("/api/v1/namespaces/services/endpoints", "demo").await.unwrap()["subsets"].clone();
    let running = |role: &str| object(json!({"state": "running", "role": role}));
    assert!(a.acquire_leader(None).await.unwrap());
    a.touch_member(&running("primary")).await.unwrap();
    b.touch_member(&running("replica")).await.unwrap();
    assert_eq!((role("a").await.as_deref(), role("b").await.as_deref()), (Some("primary"), Some("replica")));
    let address = &subsets().await[0]["addresses"][0];
    assert_eq!((&address["ip"], &address["targetRef"]["name"]), (&json!("10.1.2.3"), &json!("a")));
    a.write_config(&object(json!({})), None).await.unwrap();
    let switchover = FailoverKey { leader: Some("a".into()), ..FailoverKey::default() };
    a.write_failover(&switchover, None).await.unwrap();
    // Kubernetes deletes Endpoints without a service.
    for name in ["demo-config", "demo-failover"] {
        assert!(server.get("/api/v1/namespaces/services/services", name).await.is_some(), "{name}");
    }

    // The old leader's agent is gone, so the next leader removes the role label from its pod.
    assert!(a.release_leader(None).await.unwrap());
    assert!(subsets().await.is_null());
    assert!(b.acquire_leader(None).await.unwrap());
    b.load().await.unwrap();
    b.touch_member(&running("primary")).await.unwrap();
    assert_eq!((role("a").await, role("b").await.as_deref()), (None, Some("primary")));
}

async fn only_the_leader_takes_its_deleted_object_back(server: &Server) {
    for (kind, name) in [("configmaps", "demo-leader"), ("endpoints", "demo")] {
        let config = config(server, &format!("deleted-{kind}"), kind == "endpoints");
        let (a, b) = (member(server, &config, "a").await, member(server, &config, "b").await);
        a.set_timing(Timing { ttl: Duration::from_secs(600), ..TIMING });
        assert!(a.acquire_leader(None).await.unwrap() && b.load().await.unwrap().has_lock("a"));
        // As with witnesses.
        a.epochs().unwrap().leave_key_absent(true);
        server.delete(&format!("/api/v1/namespaces/deleted-{kind}/{kind}"), name).await;
        assert!(a.load().await.unwrap().is_unlocked() && !b.acquire_leader(None).await.unwrap(), "{kind}");
        assert!(a.acquire_leader(None).await.unwrap() && a.renew_leader(None).await.unwrap(), "{kind}");
    }
}

async fn errors_name_what_is_missing(server: &Server) {
    let config = config(server, "missing", false);
    let a = member(server, &config, "a").await;
    let place = ClusterLocation { namespace: "service", scope: "demo", citus_group: None };
    let as_member = |config: KubernetesConfig, name: &str| {
        connect_as_member(&DcsConfig::Kubernetes(Box::new(config)), &place, name.into(), TIMING).unwrap()
    };
    let without_pod = as_member(config.clone(), "nobody").touch_member(&object(json!({}))).await.unwrap_err();
    let text = format!("{without_pod:?}");
    assert!(text.contains("no pod `nobody` in namespace `missing`"), "{text}");

    let elsewhere = KubernetesConfig { namespace: "kube-system".to_owned(), ..config.clone() };
    let elsewhere = DcsConfig::Kubernetes(Box::new(elsewhere));
    let denied = connect_as_operator(&elsewhere, &place, TIMING).unwrap().load().await.unwrap_err();
    assert!(matches!(denied, DcsError::Denied { .. }), "{denied:?}");
    assert!(denied.to_string().contains("(list pods in namespace kube-system)"), "{denied}");

    // Objects of other programs have the same labels.
    let metadata = json!({"name": "demo-backup", "labels": labels("demo", None), "annotations": {"leader": "x"}});
    server.post("/api/v1/namespaces/missing/configmaps", json!({ "metadata": metadata }).to_string(), "json").await;
    server.pod("missing", "exporter", labels("demo", None)).await;
    assert_eq!(a.load().await.unwrap(), Arc::default());

    let kubeconfig = Some(server.admin_kubeconfig());
    let nowhere = KubernetesConfig { namespace: "nowhere".to_owned(), kubeconfig, ..config.clone() };
    let nowhere = connect_as_operator(&DcsConfig::Kubernetes(Box::new(nowhere)), &place, TIMING).unwrap();
    let text = format!("{:?}", nowhere.set_initialize("x").await.unwrap_err());
    assert!(text.contains("there is no namespace `nowhere`"), "{text}");

    let moved = KubernetesConfig { use_endpoints: true, ..config.clone() };
    assert!(a.reconfigure(&DcsConfig::Kubernetes(Box::new(moved))).is_err());
    let changed = KubernetesConfig { retriable_http_codes: vec![422], ..config };
    let changed = a.reconfigure(&DcsConfig::Kubernetes(Box::new(changed))).unwrap();
    assert_eq!(changed.iter().map(|it| it.key).collect::<Vec<_>>(), ["kubernetes.retriable_http_codes"]);
    a.load().await.unwrap();
}

/// The leader relies on its last renewal. If the response to the first renewal with a shorter `ttl` is lost, the
/// published `ttl` must not be shorter than that.
async fn a_lowered_ttl_applies_after_the_old_one(server: &Server) {
    let a = member(server, &config(server, "shorter", false), "a").await;
    a.set_timing(Timing { ttl: Duration::from_secs(60), ..TIMING });
    assert!(a.acquire_leader(None).await.unwrap());
    a.set_timing(TIMING);
    assert!(a.renew_leader(None).await.unwrap());
    assert!(a.lease_duration() > Duration::from_secs(30), "{:?}", a.lease_duration());
    let leader = server.get("/api/v1/namespaces/shorter/configmaps", "demo-leader").await.unwrap();
    assert_eq!(leader["metadata"]["annotations"]["ttl"], a.lease_duration().as_secs().to_string());
}

async fn a_lost_response_is_not_a_refusal(server: &Server) {
    let proxy = Proxy::new(server.address()).await;
    let direct = config(server, "lost", false);
    let around = KubernetesConfig { kubeconfig: Some(server.kubeconfig("lost", &proxy.address())), ..direct.clone() };
    let (a, b) = (member(server, &around, "a").await, member(server, &direct, "b").await);
    let long = Timing { ttl: Duration::from_secs(600), ..TIMING };
    [&a, &b].iter().for_each(|member| member.set_timing(long));
    for delay in [0, 3, 6, 12] {
        let racing = tokio::spawn({
            let a = a.clone();
            async move { a.acquire_leader(Some(&Default::default())).await }
        });
        sleep(Duration::from_millis(delay)).await;
        proxy.set(Mode::DropResponses);
        sleep(Duration::from_millis(100)).await;
        proxy.set(Mode::Open);
        assert!(racing.await.unwrap().unwrap() && b.load().await.unwrap().has_lock("a"), "delay {delay}");
        assert!(a.renew_leader(Some(&Status { optime: Some(Lsn(delay)), ..Status::default() })).await.unwrap());
        assert!(a.release_leader(None).await.unwrap());
    }
    proxy.set(Mode::DropResponses);
    a.set_timing(Timing { retry_timeout: Duration::from_secs(1), ..long });
    assert!(matches!(a.race_initialize("").await, Err(DcsError::Unavailable { .. })));
}

/// One cycle of Patroni's own DCS code, as member `p`.
const PATRONI: &str = r#"
import json, sys
from patroni.dcs import get_dcs
section = {"namespace": sys.argv[1], "labels": {"application": "pgherd"}, "use_endpoints": sys.argv[2] == "true", "pod_ip": "10.1.2.4"}
dcs = get_dcs({"scope": "demo", "name": "p", "ttl": 3, "loop_wait": 1, "retry_timeout": 5, "kubernetes": section})
seen = dcs.get_cluster()
dcs.touch_member({"state": "running", "role": "replica", "api_url": "http://p:8008/patroni"})
won = dcs.attempt_to_acquire_leader() if seen.is_unlocked() else False
if won:
    dcs.update_leader(dcs.get_cluster(), 77, {"p": 5}, {"p": "http://p"})
print(json.dumps({"leader": seen.leader and seen.leader.name, "lsn": seen.status.last_lsn, "config": seen.config and seen.config.data,
    "sync": seen.sync.leader, "members": sorted(m.name for m in seen.members), "won": won}))
"#;

async fn patronis_members_share_the_cluster(server: &Server, use_endpoints: bool) {
    let namespace = format!("patroni-{use_endpoints}");
    let config = config(server, &namespace, use_endpoints);
    let a = member(server, &config, "a").await;
    server.pod(&namespace, "p", labels("demo", None)).await;
    let cycle = async || {
        let python = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("target/venv/bin/python3");
        let mut patroni = tokio::process::Command::new(python);
        patroni.args(["-c", PATRONI, &namespace, &use_endpoints.to_string()]);
        let output = patroni.env("KUBECONFIG", server.admin_kubeconfig()).kill_on_drop(true).output();
        let output = timeout(Duration::from_secs(60), output).await.unwrap().unwrap();
        serde_json::from_slice::<Value>(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    };
    a.set_timing(Timing { ttl: Duration::from_secs(600), ..TIMING });
    a.touch_member(&object(json!({"state": "running", "role": "primary"}))).await.unwrap();
    a.write_config(&object(json!({"ttl": 30})), None).await.unwrap();
    a.write_sync(&SyncState { leader: Some("a".into()), ..SyncState::default() }, None).await.unwrap();
    assert!(a.acquire_leader(None).await.unwrap());
    assert!(a.renew_leader(Some(&Status { optime: Some(Lsn(42)), ..Status::default() })).await.unwrap());
    let seen = cycle().await;
    let members = json!(["a", "p"]);
    let wanted =
        json!({"leader": "a", "lsn": 42, "config": {"ttl": 30}, "sync": "a", "members": members, "won": false});
    assert_eq!(seen, wanted);

    assert!(a.release_leader(None).await.unwrap());
    assert_eq!(cycle().await["won"], true);
    let view = a.load().await.unwrap();
    assert!(view.has_lock("p") && view.member("p").unwrap().is_running());
    assert_eq!((view.last_lsn(), view.failsafe.as_ref().map(BTreeMap::len)), (Lsn(77), Some(1)));
    assert!(!a.renew_leader(None).await.unwrap());
    // The process of this member has exited, so its key expires.
    let mut wait = Wait::at_most(SOON);
    while !a.acquire_leader(None).await.unwrap() {
        assert!(wait.pause().await, "the key of Patroni's member does not expire");
    }
}

async fn bypass_api_service_uses_the_server_directly(server: &Server) {
    let proxy = Proxy::new(server.address()).await;
    let direct = config(server, "bypass", false);
    let kubeconfig = Some(server.kubeconfig("bypass", &proxy.address()));
    let a = member(server, &KubernetesConfig { kubeconfig, bypass_api_service: true, ..direct }, "a").await;
    // The member is not allowed to list the API servers, and works without the list.
    a.load().await.unwrap();
    proxy.set(Mode::Closed);
    a.set_timing(Timing { retry_timeout: Duration::from_secs(1), ..TIMING });
    assert!(matches!(a.load().await, Err(DcsError::Unavailable { .. })));
    proxy.set(Mode::Open);
    if own_address().is_loopback() {
        return;
    }
    server.allow_bypassing_the_service("bypass").await;
    let kubeconfig = Some(server.kubeconfig("bypass", &proxy.address()));
    let config = KubernetesConfig { kubeconfig, bypass_api_service: true, ..config(server, "bypass", false) };
    let b = member(server, &config, "b").await;
    b.load().await.unwrap();
    proxy.set(Mode::Closed);
    b.load().await.expect("the server is used directly");
}

async fn clusters_are_listed(server: &Server) {
    let config = config(server, "catalogue", false);
    let a = member(server, &config, "a").await;
    a.touch_member(&object(json!({"state": "running"}))).await.unwrap();
    assert!(a.acquire_leader(None).await.unwrap());
    let config = DcsConfig::Kubernetes(Box::new(config));
    let other = ClusterLocation { namespace: "service", scope: "other", citus_group: None };
    connect_as_operator(&config, &other, TIMING).unwrap().set_initialize("").await.unwrap();
    let catalogue = open_catalog(&config, "service", TIMING).unwrap();
    assert_eq!(catalogue.names().await.unwrap(), ["demo", "other"]);
    let all = catalogue.load_all(None).await.unwrap();
    assert!(all["demo"].has_lock("a") && all["demo"].members.len() == 1 && all["other"].members.is_empty());
}

/// Asserts that every kind of call fails, once no snapshot comes from the watches any more.
async fn expect_failures(dcs: &dyn Leadership) {
    sleep(2 * TIMING.loop_wait).await;
    expect_all_calls_to_fail_in_time(dcs).await;
}

async fn until_renewed(dcs: &dyn Leadership) {
    let mut wait = Wait::at_most(SOON);
    while !matches!(dcs.renew_leader(None).await, Ok(true)) {
        assert!(wait.pause().await, "the server is not used again");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kubernetes_is_used_again_after_failures() {
    if !is_installed() {
        return;
    }
    let mut server = Server::start().await;
    let timing = Timing { ttl: Duration::from_secs(600), retry_timeout: Duration::from_secs(3), ..TIMING };
    let config = config(&server, "faults", false);
    let (a, b) = (member(&server, &config, "a").await, member(&server, &config, "b").await);
    [&a, &b].iter().for_each(|member| member.set_timing(timing));
    let mut watcher = Watcher::new(a.clone(), b.clone()).await;
    assert!(a.acquire_leader(None).await.unwrap());
    let seen = a.load().await.unwrap().leader.clone();
    // As with Patroni, the leader sends one request and the replica none.
    let _changes = b.changes();
    expect_few_requests(Some(&*a), Some(&*b), TIMING.loop_wait, 1, async || server.requests().await).await;

    server.freeze();
    expect_failures(&*a).await;
    server.thaw();
    until_renewed(&*a).await;

    // The API server responds, but with errors, because its etcd does not.
    server.etcd.freeze();
    expect_failures(&*a).await;
    server.etcd.thaw();
    until_renewed(&*a).await;

    server.kill();
    expect_failures(&*a).await;
    server.restart().await;
    watcher.expect_change("the server's return").await;
    until_renewed(&*a).await;
    assert_eq!(a.load().await.unwrap().leader, seen);
    b.set_initialize("something new").await.unwrap();
    watcher.expect_change("a change after the restart").await;
    drop(watcher);
    a_restored_store_is_read_again(&mut server, &config, &*a, b).await;
}

/// After a restore from a backup, the versions of the objects begin again at that of the backup. A member that is cut
/// off during the restore does not notice the end of its watch, and must not continue it afterwards.
async fn a_restored_store_is_read_again(
    server: &mut Server,
    config: &KubernetesConfig,
    leader: &dyn Leadership,
    writer: Arc<dyn Leadership>,
) {
    let proxy = Proxy::new(server.address()).await;
    let kubeconfig = Some(server.kubeconfig("faults", &proxy.address()));
    let cut_off = member(server, &KubernetesConfig { kubeconfig, ..config.clone() }, "c").await;
    cut_off.set_timing(Timing { ttl: Duration::from_secs(600), retry_timeout: Duration::from_secs(3), ..TIMING });
    let mut watcher = Watcher::new(cut_off.clone(), writer.clone()).await;
    server.etcd.back_up();
    // More versions than the servers need to start.
    let store = etcd_client::Client::connect([server.etcd.address()], None).await.unwrap();
    let writes = (0..2000).map(|number: u32| {
        let mut store = store.clone();
        async move { store.put("filler", number.to_string(), None).await.unwrap() }
    });
    join_all(writes).await;
    writer.set_initialize("lost").await.unwrap();
    watcher.expect_change("a change after the backup").await;

    proxy.set(Mode::Blackhole);
    server.kill();
    server.etcd.restore();
    server.restart().await;
    until_renewed(leader).await;
    writer.set_initialize("restored").await.unwrap();
    proxy.set(Mode::Open);
    let mut wait = Wait::at_most(SOON);
    let found = async || cut_off.load().await.ok().and_then(|view| view.initialize.clone());
    while found().await.as_deref() != Some("restored") {
        assert!(wait.pause().await, "the member does not see the restored store");
    }
    expect_notifications(&*writer, &mut watcher, "the restore").await;
}
