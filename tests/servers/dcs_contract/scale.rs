//! Number of requests that it takes to read many clusters, or one with many members, from each store.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use pgherd::config::{ConsulConfig, DcsConfig, Etcd3Config, KubernetesConfig};
use pgherd::dcs::{ClusterLocation, Timing, connect_as_operator, open_catalog};
use serde_json::json;
use tokio::time::Instant;

use crate::dcs_contract::backend::{Backend, RemoteBackend, config};
use crate::dcs_contract::consul::ConsulBackend;
use crate::dcs_contract::etcd2::Etcd2Backend;
use crate::dcs_contract::zookeeper::ZooKeeperBackend;
use crate::support::consul::{self as consul_server, Consul};
use crate::support::etcd::{Server, is_etcd_installed};
use crate::support::kubernetes as kubernetes_server;
use crate::support::zookeeper::{self as zookeeper_server, is_zookeeper_installed};

const CLUSTERS: usize = 1000;
const MEMBERS: usize = 500;

/// Number of concurrent writes.
const AT_ONCE: usize = 32;

/// A busy machine needs some time to read a thousand clusters.
const TIMING: Timing =
    Timing { ttl: Duration::from_secs(30), loop_wait: Duration::from_secs(10), retry_timeout: Duration::from_secs(30) };

/// Writes the keys of all clusters. The first one has all members.
async fn fill(backend: &dyn Backend) {
    let clusters = (0..CLUSTERS).map(|i| (format!("/service/c{i}/initialize"), "7710267184385916675".to_owned()));
    let members = (0..MEMBERS).map(|i| (format!("/service/c0/members/m{i}"), json!({"state": "running"}).to_string()));
    let writes = clusters.chain(members).map(|(key, value)| async move { backend.put(&key, value.as_bytes()).await });
    stream::iter(writes).buffer_unordered(AT_ONCE).collect::<Vec<_>>().await;
}

/// Reads all clusters, and then one. Prints how long each takes, and returns the number of requests for each.
#[allow(clippy::print_stdout, reason = "the times are figures, without a limit")]
async fn read_all(config: &DcsConfig, requests: impl AsyncFn() -> f64) -> [f64; 2] {
    let place = ClusterLocation { namespace: "service", scope: "c0", citus_group: None };
    let before = requests().await;
    let begin = Instant::now();
    let views = open_catalog(config, "service", TIMING).unwrap().load_all(None).await.unwrap();
    println!("{}: {CLUSTERS} clusters in {:.0?}", config.section(), begin.elapsed());
    let between = requests().await;
    assert_eq!((views.len(), views["c0"].members.len()), (CLUSTERS, MEMBERS));
    let begin = Instant::now();
    let view = connect_as_operator(config, &place, TIMING).unwrap().load().await.unwrap();
    println!("{}: {MEMBERS} members in {:.0?}", config.section(), begin.elapsed());
    assert_eq!(view.members.len(), MEMBERS);
    [between - before, requests().await - between]
}

#[tokio::test(flavor = "multi_thread")]
async fn many_clusters_need_one_read_of_etcd() {
    if !is_etcd_installed() {
        return;
    }
    let backend = RemoteBackend::new(Server::etcd(&[])).await;
    fill(&backend).await;
    let server = backend.server();
    let counts = read_all(&config(&server.address()), async || server.counted("grpc_server_started_total")).await;
    // A new connection first asks to which etcd cluster the server belongs.
    assert_eq!(counts, [2.0, 2.0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn many_clusters_need_one_read_of_etcd_v2() {
    if !is_etcd_installed() {
        return;
    }
    let backend = Etcd2Backend::new();
    fill(&backend).await;
    let server = backend.server();
    let config = DcsConfig::Etcd(Etcd3Config { hosts: vec![server.address()], ..Etcd3Config::default() });
    let counts = read_all(&config, async || server.counted("etcd_http_received_total")).await;
    assert_eq!(counts, [1.0, 1.0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn many_clusters_need_one_read_of_consul() {
    if !consul_server::is_installed() {
        return;
    }
    let server = Arc::new(Consul::single(consul_server::TELEMETRY));
    fill(&ConsulBackend::on(&server)).await;
    let config = DcsConfig::Consul(Box::new(ConsulConfig { url: server.url(), ..ConsulConfig::default() }));
    let counts = read_all(&config, async || server.requests()).await;
    assert_eq!(counts, [1.0, 1.0]);
}

/// ZooKeeper needs two requests for each znode. All of them are sent without waiting for responses.
#[tokio::test(flavor = "multi_thread")]
async fn many_clusters_need_two_requests_per_key_of_zookeeper() {
    if !is_zookeeper_installed() {
        return;
    }
    let backend = ZooKeeperBackend::new(zookeeper_server::server("").await);
    fill(&backend).await;
    let [all, one] = read_all(&backend.config(), async || zookeeper_server::requests(backend.server()).await).await;
    let (clusters, members) = (CLUSTERS as f64, MEMBERS as f64);
    assert!(all < 3.0 * clusters + members + 20.0, "{all}");
    assert!(one < members + 20.0, "{one}");
}

#[tokio::test(flavor = "multi_thread")]
async fn many_clusters_need_two_reads_of_kubernetes() {
    if !kubernetes_server::is_installed() {
        return;
    }
    let server = kubernetes_server::Server::start().await;
    let labels = |scope: &str| json!({"application": "pgherd", "cluster-name": scope});
    let path = "/api/v1/namespaces/default/configmaps";
    let clusters = (0..CLUSTERS).map(|i| {
        let annotations = json!({"initialize": "7710267184385916675"});
        let metadata =
            json!({"name": format!("c{i}-config"), "labels": labels(&format!("c{i}")), "annotations": annotations});
        server.post(path, json!({ "metadata": metadata }).to_string(), "json")
    });
    stream::iter(clusters).buffer_unordered(AT_ONCE).collect::<Vec<_>>().await;
    let members = (0..MEMBERS).map(async |i| {
        let name = format!("m{i}");
        server.pod("default", &name, labels("c0")).await;
        let status = json!({"metadata": {"annotations": {"status": r#"{"state":"running"}"#}}});
        server.put("/api/v1/namespaces/default/pods", &name, status).await;
    });
    stream::iter(members).buffer_unordered(AT_ONCE).collect::<Vec<_>>().await;
    let section = KubernetesConfig {
        namespace: "default".to_owned(),
        scope_label: "cluster-name".to_owned(),
        role_label: "role".to_owned(),
        labels: [("application".to_owned(), "pgherd".to_owned())].into(),
        kubeconfig: Some(server.admin_kubeconfig()),
        ..KubernetesConfig::default()
    };
    let counts = read_all(&DcsConfig::Kubernetes(Box::new(section)), async || server.requests().await).await;
    // The server reads some of its own objects from time to time.
    assert!(counts.iter().all(|count| (2.0..5.0).contains(count)), "{counts:?}");
}
