//! Answers that do not come from the store, but for example from a proxy that does not reach it. They must not look
//! like an absent cluster or a lost leader key, and must not fill the memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use pgherd::config::{ConsulConfig, DcsConfig, Etcd3Config, KubernetesConfig, ZooKeeperConfig};
use pgherd::dcs::{ClusterLocation, DcsError, Leadership, Timing, connect_as_member};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::dcs_contract::cases_notifications::SOON;
use crate::dcs_contract::etcd2::V2;
use crate::dcs_contract::faults::expect_all_calls_to_fail_in_time;
use crate::dcs_contract::secured::Files;
use crate::support::etcd::{Server, is_etcd_installed};
use crate::support::proxy::{Mode, Proxy};
use crate::support::wait::Wait;

const TIMING: Timing =
    Timing { ttl: Duration::from_secs(120), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(3) };

/// Pages of a proxy: the store is not found, an error without a status, and a login.
const PAGES: [&str; 3] = [
    "HTTP/1.1 404 Not Found\r\nContent-Type: text/html\r\nContent-Length: 22\r\n\r\n<html>not found</html>",
    "HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: 18\r\n\r\n<html>error</html>",
    "HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:1/login\r\nContent-Length: 0\r\n\r\n",
];

/// The maximum size of a response is 64 MiB. The kernel's buffers contain a few more.
const MOST_BYTES: usize = 100 << 20;

fn member(config: &DcsConfig, scope: &str) -> Arc<dyn Leadership> {
    let place = ClusterLocation { namespace: "service", scope, citus_group: None };
    connect_as_member(config, &place, "a".into(), TIMING).unwrap()
}

/// Settings of Kubernetes for an API server without TLS.
pub(crate) fn kubernetes(address: &str, files: &Files) -> DcsConfig {
    let path = files.path(&format!("kubeconfig-{}", address.replace(':', "-")));
    let file = json!({
        "clusters": [{"name": "a", "cluster": {"server": format!("http://{address}")}}],
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "u"}}],
        "users": [{"name": "u", "user": {"token": "x"}}], "current-context": "a",
    });
    std::fs::write(&path, file.to_string()).unwrap();
    DcsConfig::Kubernetes(Box::new(KubernetesConfig {
        namespace: "default".to_owned(),
        scope_label: "cluster-name".to_owned(),
        role_label: "role".to_owned(),
        kubeconfig: Some(path),
        cacert: Some(files.path("ca.pem")),
        ..KubernetesConfig::default()
    }))
}

fn consul(address: &str) -> DcsConfig {
    DcsConfig::Consul(Box::new(ConsulConfig { url: format!("http://{address}"), ..ConsulConfig::default() }))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_of_a_proxy_is_no_answer_of_the_store() {
    let files = Files::new();
    let hosts = |address: &str| vec![address.to_owned()];
    let calls = PAGES.map(async |page| {
        let proxy = Proxy::new("127.0.0.1:1".to_owned()).await;
        proxy.set(Mode::Answer(page));
        let address = proxy.address();
        let zookeeper = ZooKeeperConfig { hosts: hosts(&address), ..ZooKeeperConfig::default() };
        let configs = [consul(&address), kubernetes(&address, &files), DcsConfig::ZooKeeper(Box::new(zookeeper))];
        for config in &configs {
            expect_all_calls_to_fail_in_time(&*member(config, "demo")).await;
        }
    });
    join_all(calls).await;
}

/// Without an earlier response, the page could be that of an etcd without the v2 API.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_in_etcd_keeps_its_key_while_a_proxy_answers() {
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&[V2]);
    let calls = PAGES.into_iter().enumerate().map(async |(i, page)| {
        let proxy = Proxy::new(server.address()).await;
        let section = Etcd3Config { hosts: vec![proxy.address()], use_proxies: true, ..Etcd3Config::default() };
        for config in [DcsConfig::Etcd(section.clone()), DcsConfig::Etcd3(section)] {
            let dcs = member(&config, &format!("demo{i}"));
            assert!(dcs.acquire_leader(None).await.unwrap());
            let seen = dcs.load().await.unwrap().leader.clone();
            proxy.set(Mode::Answer(page));
            expect_all_calls_to_fail_in_time(&*dcs).await;
            proxy.set(Mode::Open);
            let mut wait = Wait::at_most(SOON);
            while !matches!(dcs.renew_leader(None).await, Ok(true)) {
                assert!(wait.pause().await, "the server is not used again");
            }
            assert_eq!(dcs.load().await.unwrap().leader, seen);
        }
    });
    join_all(calls).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kubernetes_requests_are_repeated_after_a_configured_status() {
    let (files, proxy) = (Files::new(), Proxy::new("127.0.0.1:1".to_owned()).await);
    proxy.set(Mode::Answer("HTTP/1.1 422 Unprocessable Entity\r\nContent-Length: 0\r\n\r\n"));
    let DcsConfig::Kubernetes(mut section) = kubernetes(&proxy.address(), &files) else { panic!("kubernetes") };
    let refused = member(&DcsConfig::Kubernetes(section.clone()), "demo").load().await;
    assert!(matches!(refused, Err(DcsError::Refused { .. })), "{refused:?}");
    section.retriable_http_codes = vec![422];
    let repeated = member(&DcsConfig::Kubernetes(section), "demo").load().await;
    assert!(matches!(repeated, Err(DcsError::Unavailable { .. })), "{repeated:?}");
}

/// An agent logs the error in every cycle.
#[tokio::test(flavor = "multi_thread")]
async fn an_error_contains_only_the_beginning_of_a_long_page() {
    let (files, proxy) = (Files::new(), Proxy::new("127.0.0.1:1".to_owned()).await);
    let page = "x".repeat(20_000);
    let answer = format!("HTTP/1.1 401 Unauthorized\r\nContent-Length: {}\r\n\r\n{page}", page.len());
    proxy.set(Mode::Answer(answer.leak()));
    for config in [consul(&proxy.address()), kubernetes(&proxy.address(), &files)] {
        let denied = member(&config, "demo").load().await.unwrap_err();
        let text = format!("{denied:?}");
        assert!(text.contains("xxx") && text.len() < 5_000, "{}: {} bytes", config.section(), text.len());
    }
}

/// Starts a server whose answers have this status and no end. Returns its address, and how much it has sent on one
/// connection at most.
async fn endless(status: &'static str) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let most = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&most);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let most = Arc::clone(&counted);
            tokio::spawn(async move {
                let mut buffer = vec![0; 1 << 16];
                if client.read(&mut buffer).await.is_err() {
                    return;
                }
                let mut sent = 0;
                buffer.fill(b' ');
                let _ = client.write_all(format!("HTTP/1.1 {status}\r\n\r\n").as_bytes()).await;
                while client.write_all(&buffer).await.is_ok() {
                    sent += buffer.len();
                    most.fetch_max(sent, Ordering::Relaxed);
                }
            });
        }
    });
    (address, most)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_answer_without_an_end_is_not_read_completely() {
    let files = Files::new();
    for status in ["200 OK", "500 Internal Server Error"] {
        let (address, most) = endless(status).await;
        for config in [consul(&address), kubernetes(&address, &files)] {
            let loaded = member(&config, "demo").load().await;
            assert!(matches!(loaded, Err(DcsError::Unavailable { .. })), "{loaded:?}");
            let sent = most.swap(0, Ordering::Relaxed);
            assert!((1..MOST_BYTES).contains(&sent), "{}, {status}: {sent} bytes", config.section());
        }
    }
}
