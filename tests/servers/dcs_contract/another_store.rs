//! Servers that belong to another cluster of the same kind of DCS: a leader that used one would write beside the leader
//! that the others elect. And servers of the right cluster that cannot serve members.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use etcd_client::{Client, GetOptions, MemberAddOptions};
use pgherd::config::{ConsulConfig, DcsConfig, Etcd3Config, KubernetesConfig, ZooKeeperConfig};
use pgherd::dcs::{ClusterLocation, DcsError, Leadership, Timing, connect_as_member, connect_as_operator};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::service::Routes;

use crate::dcs_contract::backend::{DEMO, config, object};
use crate::dcs_contract::cases_notifications::{SOON, Watcher};
use crate::dcs_contract::kubernetes;
use crate::support::consul as consul_server;
use crate::support::etcd::{Server, is_etcd_installed};
use crate::support::kubernetes as kubernetes_server;
use crate::support::prerequisites::{found_or_skip, free_port};
use crate::support::proxy::{Mode, Proxy};
use crate::support::wait::Wait;
use crate::support::zookeeper::{self as zookeeper_server, is_zookeeper_installed};

const TIMING: Timing =
    Timing { ttl: Duration::from_secs(120), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(3) };

/// A member that uses the second server first.
fn member(hosts: Vec<String>) -> Arc<dyn Leadership> {
    member_with(hosts, TIMING)
}

fn member_with(hosts: Vec<String>, timing: Timing) -> Arc<dyn Leadership> {
    let config = DcsConfig::Etcd3(Etcd3Config { hosts, ..Etcd3Config::default() });
    connect_as_member(&config, &DEMO, "a".into(), timing).unwrap()
}

async fn expect_no_keys(server: &Server) {
    let mut client = Client::connect([server.address()], None).await.unwrap();
    let found = client.get("/", Some(GetOptions::new().with_prefix())).await.unwrap();
    assert!(found.kvs().is_empty(), "the leader has written to another cluster: {found:?}");
    let leases = client.leases().await.unwrap();
    assert!(leases.leases().is_empty(), "the leader has a lease in another cluster");
}

/// Asserts that a leader whose server is gone uses no server of the other cluster.
async fn expect_foreign(dcs: &dyn Leadership, theirs: &Server) {
    let renewed = dcs.renew_leader(None).await;
    assert!(matches!(renewed, Err(DcsError::Unavailable { .. })), "{renewed:?}");
    let text = format!("{:?}", renewed.unwrap_err());
    assert!(text.contains("another etcd cluster"), "{text}");
    let acquired = dcs.acquire_leader(None).await;
    assert!(matches!(acquired, Err(DcsError::Unavailable { .. })), "{acquired:?}");
    dcs.load().await.unwrap_err();
    expect_no_keys(theirs).await;
}

/// One of the configured servers was started again without its data, as a cluster of its own.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_does_not_continue_in_another_etcd_cluster() {
    if !is_etcd_installed() {
        return;
    }
    let (mut ours, theirs) = (Server::etcd(&[]), Server::etcd(&[]));
    member(vec![ours.address()]).set_initialize("7").await.unwrap();
    let dcs = member(vec![theirs.address(), ours.address()]);
    assert!(dcs.acquire_leader(None).await.unwrap());
    let seen = dcs.load().await.unwrap().leader.clone();
    ours.kill();
    expect_foreign(&*dcs, &theirs).await;
    ours.restart();
    let mut wait = Wait::at_most(SOON);
    while !matches!(dcs.renew_leader(None).await, Ok(true)) {
        assert!(wait.pause().await, "the right server is not used again");
    }
    assert_eq!(dcs.load().await.unwrap().leader, seen);
}

/// As when `leave` moves the only server to another host.
#[tokio::test(flavor = "multi_thread")]
async fn a_command_follows_its_hosts_file_but_not_to_another_cluster() {
    if !is_etcd_installed() {
        return;
    }
    let (mut ours, theirs) = (Server::etcd_cluster(), Server::etcd(&[]));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, ours[0].address()).unwrap();
    let section = Etcd3Config { hosts_file: Some(file.path().display().to_string()), ..Etcd3Config::default() };
    let command = connect_as_operator(&DcsConfig::Etcd3(section), &DEMO, TIMING).unwrap();
    let write = async |value: &str| {
        let mut wait = Wait::at_most(SOON);
        while let Err(error) = command.set_initialize(value).await {
            assert!(wait.pause().await, "{error:?}");
        }
    };
    write("7").await;
    ours[0].kill();
    std::fs::write(&file, format!("{}\n{}", theirs.address(), ours[1].address())).unwrap();
    write("8").await;
    expect_no_keys(&theirs).await;
}

/// The agent starts after its first server has lost its data, and while the other one is slow.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_agent_uses_the_etcd_cluster_with_its_keys() {
    if !is_etcd_installed() {
        return;
    }
    let (ours, theirs) = (Server::etcd(&[]), Server::etcd(&[]));
    let patient = Timing { retry_timeout: Duration::from_secs(50), ..TIMING };
    member_with(vec![ours.address()], patient).set_initialize("7").await.unwrap();
    let restarted = member_with(vec![ours.address(), theirs.address()], patient);
    ours.freeze();
    let (view, ()) = tokio::join!(restarted.load(), async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        ours.thaw();
    });
    assert_eq!(view.unwrap().initialize.as_deref(), Some("7"));
    assert!(restarted.acquire_leader(None).await.unwrap());
    expect_no_keys(&theirs).await;

    let mut client = Client::connect([theirs.address()], None).await.unwrap();
    client.put("/service/demo/initialize", "8", None).await.unwrap();
    let undecided = member(vec![ours.address(), theirs.address()]).load().await.unwrap_err();
    let text = format!("{undecided:?}");
    assert!(text.contains("different etcd clusters") && text.contains(&ours.address()), "{text}");
}

/// The server advertises an address, such as `localhost`, where the member finds another cluster.
#[tokio::test(flavor = "multi_thread")]
async fn an_advertised_address_may_lead_to_another_etcd_cluster() {
    if !is_etcd_installed() {
        return;
    }
    let theirs = Server::etcd(&[]);
    let mut ours = Server::etcd(&["--advertise-client-urls", &format!("http://{}", theirs.address())]);
    let dcs = member(vec![ours.address()]);
    assert!(dcs.acquire_leader(None).await.unwrap());
    // The watch requests the servers' addresses before it begins.
    let _watcher = Watcher::new(dcs.clone(), dcs.clone()).await;
    ours.kill();
    expect_foreign(&*dcs, &theirs).await;
}

/// The embedded store creates a new ID with its data.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_continues_when_its_only_server_has_lost_its_data() {
    let mut server = Server::embedded(env!("CARGO_BIN_EXE_pgherd"));
    let dcs = connect_as_member(&config(&server.address()), &DEMO, "a".into(), TIMING).unwrap();
    assert!(dcs.acquire_leader(None).await.unwrap());
    let _watcher = Watcher::new(dcs.clone(), dcs.clone()).await;
    server.kill();
    server.remove_data();
    server.restart();
    let mut wait = Wait::at_most(SOON);
    while !matches!(dcs.renew_leader(None).await, Ok(true)) {
        assert!(wait.pause().await, "the leader does not continue");
    }
    assert!(dcs.load().await.unwrap().has_lock("a"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_does_not_continue_in_another_zookeeper_ensemble() {
    if !is_zookeeper_installed() {
        return;
    }
    let (mut ours, theirs) = tokio::join!(zookeeper_server::server(""), zookeeper_server::server(""));
    let at =
        |hosts: Vec<String>| DcsConfig::ZooKeeper(Box::new(ZooKeeperConfig { hosts, ..ZooKeeperConfig::default() }));
    let open = |hosts, scope| {
        let place = ClusterLocation { scope, ..DEMO };
        connect_as_member(&at(hosts), &place, "a".into(), TIMING).unwrap()
    };
    // Another PostgreSQL cluster is there.
    let other = open(vec![theirs.address()], "other");
    other.set_initialize("8").await.unwrap();
    let dcs = open(vec![theirs.address(), ours.address()], "demo");
    // The ensemble that answers first becomes the member's, and a server that has just started answers late.
    theirs.freeze();
    let mut wait = Wait::at_most(SOON);
    while dcs.load().await.is_err() {
        assert!(wait.pause().await, "the server does not answer");
    }
    assert!(dcs.acquire_leader(None).await.unwrap() && dcs.renew_leader(None).await.unwrap());
    theirs.thaw();
    let seen = dcs.load().await.unwrap().leader.clone();
    ours.kill();
    for _ in 0..2 {
        let renewed = dcs.renew_leader(None).await;
        assert!(matches!(renewed, Err(DcsError::Unavailable { .. })), "{renewed:?}");
        let text = format!("{:?}", renewed.unwrap_err());
        assert!(text.contains("another ZooKeeper ensemble") && text.contains(&theirs.address()), "{text}");
    }
    assert!(dcs.acquire_leader(None).await.is_err() && dcs.load().await.is_err());
    let found = open(vec![theirs.address()], "demo").load().await.unwrap();
    assert!(found.is_unlocked() && found.members.is_empty(), "the leader has written to another ensemble");
    ours.restart();
    let mut wait = Wait::at_most(SOON);
    while !matches!(dcs.renew_leader(None).await, Ok(true)) {
        assert!(wait.pause().await, "the right server is not used again");
    }
    assert_eq!(dcs.load().await.unwrap().leader, seen, "the session continues");
}

/// The address of Consul leads to another one: a server that was started without its data, or a new owner.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_does_not_continue_in_another_consul() {
    if !consul_server::is_installed() {
        return;
    }
    let (mut ours, theirs) = (consul_server::Consul::single(""), consul_server::Consul::single(""));
    let address = |consul: &consul_server::Consul| consul.url().replace("http://", "");
    let front = Proxy::new(address(&ours)).await;
    let url = format!("http://{}", front.address());
    let open = |name: &str| {
        let config = DcsConfig::Consul(Box::new(ConsulConfig { url: url.clone(), ..ConsulConfig::default() }));
        connect_as_member(&config, &DEMO, name.into(), TIMING).unwrap()
    };
    let (leader, replica) = (open("a"), open("b"));
    leader.set_initialize("7").await.unwrap();
    for dcs in [&leader, &replica] {
        dcs.load().await.unwrap();
        dcs.touch_member(&object(json!({"state": "running"}))).await.unwrap();
    }
    assert!(leader.acquire_leader(None).await.unwrap() && leader.renew_leader(None).await.unwrap());
    let seen = leader.load().await.unwrap().leader.clone().unwrap();
    assert!(replica.load().await.unwrap().has_lock("a"));

    ours.kill();
    front.redirect(address(&theirs));
    for _ in 0..2 {
        let renewed = leader.renew_leader(None).await;
        assert!(matches!(renewed, Err(DcsError::Unavailable { .. })), "{renewed:?}");
        let text = format!("{:?}", renewed.unwrap_err());
        assert!(text.contains("another Consul"), "{text}");
    }
    for dcs in [&leader, &replica] {
        let acquired = dcs.acquire_leader(None).await;
        assert!(matches!(acquired, Err(DcsError::Unavailable { .. })), "{acquired:?}");
        assert!(dcs.load().await.is_err() && dcs.touch_member(&object(json!({"state": "x"}))).await.is_err());
    }
    let found = theirs.ask("GET", "kv/?keys", "");
    assert!(found.ends_with("\r\n\r\n[]"), "the members have written to another Consul: {found}");

    ours.restart();
    front.redirect(address(&ours));
    let mut wait = Wait::at_most(SOON);
    while !matches!(leader.renew_leader(None).await, Ok(true)) {
        assert!(wait.pause().await, "the right server is not used again");
    }
    let now = leader.load().await.unwrap().leader.clone().unwrap();
    assert_eq!(now.name, seen.name);
}

/// An operator has deleted the keys of a running cluster.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_continues_in_consul_after_its_cluster_was_deleted() {
    if !consul_server::is_installed() {
        return;
    }
    let consul = consul_server::Consul::single("");
    let config = DcsConfig::Consul(Box::new(ConsulConfig { url: consul.url(), ..ConsulConfig::default() }));
    let dcs = connect_as_member(&config, &DEMO, "a".into(), TIMING).unwrap();
    dcs.set_initialize("7").await.unwrap();
    dcs.load().await.unwrap();
    assert!(dcs.acquire_leader(None).await.unwrap() && dcs.renew_leader(None).await.unwrap());
    consul.body("DELETE", "kv/service/demo/?recurse", "");
    assert!(dcs.load().await.unwrap().is_unlocked());
    assert!(dcs.renew_leader(None).await.unwrap() && dcs.load().await.unwrap().has_lock("a"));
}

/// The address of the API server leads to that of another Kubernetes cluster.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_does_not_continue_in_another_kubernetes_cluster() {
    if !kubernetes_server::is_installed() {
        return;
    }
    let (ours, theirs) = tokio::join!(kubernetes_server::Server::start(), kubernetes_server::Server::start());
    // The other cluster has the same namespace and pod.
    kubernetes::member(&theirs, &kubernetes::config(&theirs, "same", false), "a").await;
    let front = Proxy::new(ours.address()).await;
    let kubeconfig = Some(ours.kubeconfig("same", &front.address()));
    let config = KubernetesConfig { kubeconfig, ..kubernetes::config(&ours, "same", false) };
    let dcs = kubernetes::member(&ours, &config, "a").await;
    dcs.set_timing(TIMING);
    assert!(dcs.acquire_leader(None).await.unwrap() && dcs.renew_leader(None).await.unwrap());
    front.set(Mode::Closed);
    while dcs.renew_leader(None).await.is_ok() {}
    front.redirect(theirs.address());
    front.set(Mode::Open);
    for _ in 0..2 {
        let renewed = dcs.renew_leader(None).await;
        assert!(matches!(renewed, Err(DcsError::Unavailable { .. })), "{renewed:?}");
        assert!(dcs.acquire_leader(None).await.is_err() && dcs.load().await.is_err());
    }
    let found = theirs.get("/api/v1/namespaces/same/configmaps", "demo-leader").await;
    assert_eq!(found, None, "the leader has written to another cluster");
    front.redirect(ours.address());
    let mut wait = Wait::at_most(SOON);
    while !matches!(dcs.renew_leader(None).await, Ok(true)) {
        assert!(wait.pause().await, "the right server is not used again");
    }
}

/// A server that answers every request as a learner of etcd 3.6 answers most of them. Returns its address.
async fn learner_of_etcd_3_6() -> String {
    let refuse = async || {
        let headers = [("content-type", "application/grpc"), ("grpc-status", "9")];
        (headers, [("grpc-message", "etcdserver: rpc not supported for learner")], "")
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let routes = Routes::from(Router::new().fallback(refuse));
    tokio::spawn(
        tonic::transport::Server::builder().add_routes(routes).serve_with_incoming(TcpListenerStream::new(listener)),
    );
    address
}

/// While a server is being replaced, the new one is a learner: it answers only some reads.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_leaves_a_learner_of_etcd() {
    if !is_etcd_installed() {
        return;
    }
    let voter = Server::etcd(&[]);
    let mut client = Client::connect([voter.address()], None).await.unwrap();
    let known = client.member_list().await.unwrap();
    let others = format!("m={}", known.members()[0].peer_urls()[0]);
    let peer = free_port();
    let options = MemberAddOptions::new().with_is_learner();
    client.member_add([format!("http://127.0.0.1:{peer}")], Some(options)).await.unwrap();
    let learner = Server::etcd_joining(peer, &others);
    for (name, address) in [("a", learner.address()), ("c", learner_of_etcd_3_6().await)] {
        // By their names, these members begin with the second server.
        let hosts = vec![voter.address(), address];
        let config = DcsConfig::Etcd3(Etcd3Config { hosts, use_proxies: true, ..Etcd3Config::default() });
        let dcs = connect_as_member(&config, &DEMO, name.into(), TIMING).unwrap();
        dcs.load().await.unwrap();
        dcs.touch_member(&object(json!({"state": "running"}))).await.unwrap();
        assert!(dcs.acquire_leader(None).await.unwrap(), "{name}");
        assert!(dcs.renew_leader(None).await.unwrap() && dcs.load().await.unwrap().has_lock(name));
        assert!(dcs.release_leader(None).await.unwrap());
    }
}

/// An address that belongs to a reverse proxy for etcd's JSON gateway is sufficient for Patroni.
#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_address_without_grpc_is_named() {
    let proxy = Proxy::new("127.0.0.1:1".to_owned()).await;
    proxy.set(Mode::Answer("HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n"));
    let text = format!("{:?}", member(vec![proxy.address()]).load().await.unwrap_err());
    assert!(text.contains("HTTP/1.1") && text.contains("gRPC"), "{text}");
}

/// Runs `pgherdctl list` where the host name `store.test` has two addresses: the first one accepts connections but
/// never answers. Returns the output.
async fn list_with_two_addresses(kind: &str, server: &Server) -> Option<String> {
    let hanging = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = hanging.local_addr().unwrap().port();
    let good = Proxy::at(&format!("127.0.0.2:{port}"), server.address()).await;
    let hosts = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(hosts.path(), "127.0.0.1 store.test\n127.0.0.2 store.test\n").unwrap();
    // Only this process sees the file.
    let script = "mount --bind \"$0\" /etc/hosts || exit 99; exec \"$@\"";
    let mut command = tokio::process::Command::new("unshare");
    command.args(["--mount", "sh", "-c", script]).arg(hosts.path()).arg(env!("CARGO_BIN_EXE_pgherdctl"));
    command.args(["-d", &format!("{kind}://store.test:{port}"), "list", "demo"]);
    let output = timeout(SOON, command.output()).await.unwrap().unwrap();
    drop(good);
    let text = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
    let can_mount = output.status.code() != Some(99) && !text.contains("unshare:");
    found_or_skip(can_mount.then_some(text), "the right to mount a file", "util-linux")
}

#[tokio::test(flavor = "multi_thread")]
async fn each_address_of_a_host_name_is_used() {
    let member = object(json!({"state": "running", "role": "replica"}));
    if is_etcd_installed() {
        let server = Server::etcd(&[]);
        let dcs = connect_as_member(&config(&server.address()), &DEMO, "somebody".into(), TIMING).unwrap();
        dcs.touch_member(&member).await.unwrap();
        if let Some(text) = list_with_two_addresses("etcd3", &server).await {
            assert!(text.contains("somebody"), "{text}");
        }
    }
    if is_zookeeper_installed() {
        let server = zookeeper_server::server("").await;
        let zookeeper = ZooKeeperConfig { hosts: vec![server.address()], ..ZooKeeperConfig::default() };
        let config = DcsConfig::ZooKeeper(Box::new(zookeeper));
        let dcs = connect_as_member(&config, &DEMO, "somebody".into(), TIMING).unwrap();
        dcs.touch_member(&member).await.unwrap();
        if let Some(text) = list_with_two_addresses("zookeeper", &server).await {
            assert!(text.contains("somebody"), "{text}");
        }
    }
}
