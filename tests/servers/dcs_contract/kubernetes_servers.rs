//! Kubernetes: several API servers, connections that hang, and a token that is replaced.

use std::path::Path;
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use kube::core::Request;
use kube::core::params::{DeleteParams, PostParams};
use pgherd::cluster::{Lsn, Status};
use pgherd::config::{DcsConfig, KubernetesConfig};
use pgherd::dcs::{DcsError, Leadership, Timing, connect_as_operator};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::dcs_contract::backend::{DEMO, object};
use crate::dcs_contract::cases_notifications::{SOON, Watcher};
use crate::dcs_contract::kubernetes::{TIMING, config, member};
use crate::support::kubernetes::{Server, is_installed, own_address};
use crate::support::prerequisites::found_or_skip;
use crate::support::proxy::{Mode, Proxy};
use crate::support::wait::Wait;

/// A leader that never expires in a test.
const LONG: Timing = Timing { ttl: Duration::from_secs(600), ..TIMING };

/// As in production, but shorter: a renewal may take as long as `retry_timeout`.
const SEVERAL_SERVERS: Timing =
    Timing { ttl: Duration::from_secs(20), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(6) };

/// A server with a certificate that the members trust, but for another name.
struct Impostor {
    port: u16,
    certificate: String,
    /// Connections that the client has closed during the handshake, and those on which it would send its token.
    outcomes: Arc<[AtomicUsize; 2]>,
}

impl Impostor {
    async fn new() -> Self {
        let certificate = rcgen::generate_simple_self_signed(["another.example".to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(certificate.signing_key.serialize_der());
        let builder = ServerConfig::builder_with_provider(pgherd_io::tls::provider());
        let config = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = config.with_single_cert(vec![certificate.cert.der().clone()], key.into()).unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind((own_address(), 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let outcomes = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
        let counted = Arc::clone(&outcomes);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let is_accepted = acceptor.accept(client).await.is_ok();
                counted[usize::from(is_accepted)].fetch_add(1, Ordering::Relaxed);
            }
        });
        Self { port, certificate: certificate.cert.pem(), outcomes }
    }

    /// Adds the certificate to those that a kubeconfig trusts.
    fn add_to_trusted(&self, kubeconfig: &str) {
        let mut file: Value = serde_json::from_str(&std::fs::read_to_string(kubeconfig).unwrap()).unwrap();
        let authority = &mut file["clusters"][0]["cluster"]["certificate-authority"];
        let certificates = std::fs::read_to_string(authority.as_str().unwrap()).unwrap() + &self.certificate;
        let path = format!("{kubeconfig}.pem");
        std::fs::write(&path, certificates).unwrap();
        *authority = path.into();
        std::fs::write(kubeconfig, file.to_string()).unwrap();
    }
}

/// Writes the addresses of the API servers.
async fn publish(server: &Server, ports: &[u16]) {
    let subset = |port: &u16| {
        let port = json!({"name": "https", "port": port, "protocol": "TCP"});
        json!({"addresses": [{"ip": own_address()}], "ports": [port]})
    };
    let subsets: Vec<Value> = ports.iter().map(subset).collect();
    server.put("/api/v1/namespaces/default/endpoints", "kubernetes", json!({ "subsets": subsets })).await;
}

/// Renews the leader key as the agent's loop does. Every call must succeed, and no renewal may be late.
async fn lead(member: Arc<dyn Leadership>) {
    let mut renewed = Instant::now();
    for position in 1.. {
        member.load().await.unwrap();
        let status = Status { optime: Some(Lsn(position)), ..Status::default() };
        assert!(member.renew_leader(Some(&status)).await.unwrap(), "the leader key is lost");
        assert!(renewed.elapsed() < SEVERAL_SERVERS.ttl, "the leader key has expired");
        renewed = Instant::now();
        sleep(SEVERAL_SERVERS.loop_wait).await;
    }
}

/// Waits until another member has seen this number of renewals. It must see the leader all the time.
async fn until_renewed(reader: &dyn Leadership, times: u64) {
    let position = async || {
        let view = reader.load().await.unwrap();
        assert!(view.has_lock("a"), "{:?}", view.leader);
        view.last_lsn().0
    };
    let end = position().await + times;
    let mut wait = Wait::at_most(SOON);
    while position().await < end {
        assert!(wait.pause().await, "the leader does not renew its key");
    }
}

/// Asserts that changes by this member are notified to the watching one.
pub(crate) async fn expect_notifications(writer: &dyn Leadership, watcher: &mut Watcher, event: &str) {
    // The return of a server is notified as well, so one notification proves nothing.
    for number in 1..=2 {
        writer.set_initialize(&format!("{event} {number}")).await.unwrap();
        watcher.expect_change(&format!("change {number} after {event}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kubernetes_members_use_another_api_server_when_one_fails() {
    // Kubernetes does not accept loopback addresses for API servers.
    if !is_installed() || own_address().is_loopback() {
        return;
    }
    // The servers would replace the list by one with a single port, because they have the same address.
    let mut first = Server::start_with(&["--endpoint-reconciler-type", "none"]).await;
    first.namespace("servers").await;
    first.allow_bypassing_the_service("servers").await;
    let impostor = Impostor::new().await;
    publish(&first, &[first.port, impostor.port]).await;
    let service = Proxy::new(first.address()).await;
    let kubeconfig = first.kubeconfig("servers", &service.address());
    impostor.add_to_trusted(&kubeconfig);
    let direct = config(&first, "servers", false);
    let config = KubernetesConfig { kubeconfig: Some(kubeconfig), bypass_api_service: true, ..direct };
    let (a, b) = (member(&first, &config, "a").await, member(&first, &config, "b").await);
    for member in [&a, &b] {
        member.set_timing(SEVERAL_SERVERS);
        member.load().await.unwrap();
    }
    // From now on, the members reach the servers only by the addresses in the list.
    service.set(Mode::Closed);
    let mut watcher = Watcher::new(a.clone(), b.clone()).await;
    assert!(a.acquire_leader(None).await.unwrap());
    let seen = a.load().await.unwrap().leader.clone();
    let leader = tokio::spawn(lead(a.clone()));

    let second = first.start_second().await;
    publish(&first, &[first.port, second.port, impostor.port]).await;
    // The members read the list in every cycle.
    until_renewed(&*b, 3).await;

    first.kill();
    until_renewed(&*b, 2).await;
    expect_notifications(&*b, &mut watcher, "the death of a server").await;

    first.restart().await;
    second.freeze();
    until_renewed(&*b, 2).await;
    expect_notifications(&*b, &mut watcher, "the suspension of a server").await;

    // The server continues with the requests that it has received before.
    second.thaw();
    until_renewed(&*b, 2).await;
    let view = b.load().await.unwrap();
    assert_eq!(view.initialize.as_deref(), Some("the suspension of a server 2"));
    assert_eq!(view.leader, seen, "the leader key was lost for a while");
    assert!(!leader.is_finished(), "a renewal has failed, see above");
    leader.abort();
    let [refused, accepted] = [0, 1].map(|outcome: usize| impostor.outcomes[outcome].load(Ordering::Relaxed));
    assert!(refused > 0 && accepted == 0, "{refused} {accepted}");
}

/// Behind a load balancer, all connections may lead to a server that hangs, while new ones lead to another server.
pub(crate) async fn connections_that_hang_are_not_used_again(server: &Server) {
    let proxy = Proxy::new(server.address()).await;
    let direct = config(server, "hanging", false);
    let kubeconfig = Some(server.kubeconfig("hanging", &proxy.address()));
    let balanced = KubernetesConfig { kubeconfig, ..direct.clone() };
    let (a, b) = (member(server, &balanced, "a").await, member(server, &direct, "b").await);
    [&a, &b].iter().for_each(|member| member.set_timing(LONG));
    let mut watcher = Watcher::new(a.clone(), b.clone()).await;
    assert!(a.acquire_leader(None).await.unwrap());
    // More idle connections than a call has tries.
    for outcome in join_all((0..8).map(|_| a.read_operations())).await {
        outcome.unwrap();
    }
    proxy.set(Mode::Blackhole);
    sleep(Duration::from_millis(100)).await;
    proxy.set(Mode::Open);
    assert!(a.renew_leader(None).await.unwrap());
    expect_notifications(&*b, &mut watcher, "the loss of all connections").await;
}

/// Creates a token for the members. It is valid as long as the secret of this name exists.
pub(crate) async fn create_token(server: &Server, namespace: &str, secret: &str) -> String {
    let path = format!("/api/v1/namespaces/{namespace}");
    server.post(&format!("{path}/secrets"), json!({"metadata": {"name": secret}}).to_string(), "json").await;
    let bound = json!({"apiVersion": "v1", "kind": "Secret", "name": secret});
    let spec = json!({"audiences": [], "boundObjectRef": bound});
    let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec});
    let request = Request::new(format!("{path}/serviceaccounts/pgherd/token"));
    let request = request.create(&PostParams::default(), body.to_string().into_bytes()).unwrap();
    let answer: Value = server.admin.request(request).await.unwrap();
    answer["status"]["token"].as_str().unwrap().to_owned()
}

/// Writes a kubeconfig with these credentials. Returns the settings that name it.
pub(crate) fn with_credentials(config: &KubernetesConfig, path: &Path, user: Value) -> KubernetesConfig {
    let text = std::fs::read_to_string(config.kubeconfig.as_ref().unwrap()).unwrap();
    let mut kubeconfig: Value = serde_json::from_str(&text).unwrap();
    kubeconfig["users"][0]["user"] = user;
    std::fs::write(path, kubeconfig.to_string()).unwrap();
    KubernetesConfig { kubeconfig: Some(path.display().to_string()), ..config.clone() }
}

/// The kubelet replaces the token of a pod before it expires. A token can also become invalid earlier, which the member
/// notices only by a rejected request.
pub(crate) async fn a_replaced_token_is_used_at_once(server: &Server) {
    let config = config(server, "account", false);
    server.namespace("account").await;
    let (old, new) = (create_token(server, "account", "old").await, create_token(server, "account", "new").await);
    let dir = tempfile::tempdir().unwrap();
    let token = dir.path().join("token");
    std::fs::write(&token, &old).unwrap();
    let own = with_credentials(&config, &dir.path().join("by-file"), json!({ "tokenFile": token }));
    let a = member(server, &own, "a").await;
    a.set_timing(LONG);
    a.touch_member(&object(json!({"state": "running"}))).await.unwrap();
    a.write_config(&object(json!({"ttl": 47})), None).await.unwrap();
    assert!(a.acquire_leader(None).await.unwrap());

    std::fs::write(&token, &new).unwrap();
    let secrets = Request::new("/api/v1/namespaces/account/secrets");
    let request = secrets.delete("old", &DeleteParams::default()).unwrap();
    server.admin.request::<Value>(request).await.unwrap();
    let outdated = with_credentials(&config, &dir.path().join("outdated"), json!({ "token": old }));
    let outdated = connect_as_operator(&DcsConfig::Kubernetes(Box::new(outdated)), &DEMO, TIMING).unwrap();
    // The server accepts a token for up to ten seconds after it has checked it.
    let mut wait = Wait::at_most(SOON);
    let error = loop {
        match outdated.load().await {
            Err(error @ DcsError::Denied { .. }) => break format!("{error:?}"),
            outcome => assert!(wait.pause().await, "the old token is still valid: {outcome:?}"),
        }
    };
    assert!(error.contains("the credentials in the kubeconfig have expired or were revoked"), "{error}");
    // This write is never repeated after other failures.
    assert!(a.race_initialize("1").await.unwrap());
    assert!(a.renew_leader(None).await.unwrap());

    let Some(output) = show_config_in_a_pod(server, &config, dir.path()).await else { return };
    assert!(output.status.success() && String::from_utf8_lossy(&output.stdout).contains("ttl: 47"), "{output:?}");
    std::fs::write(&token, &old).unwrap();
    let output = show_config_in_a_pod(server, &config, dir.path()).await.unwrap();
    let (text, file) = (String::from_utf8_lossy(&output.stderr), "/var/run/secrets/kubernetes.io/serviceaccount/token");
    assert!(text.contains(&format!("the credentials in {file} have expired or were revoked")), "{output:?}");
}

/// Mounts the directory `$1` where a pod has the files of its service account, and runs the other arguments.
const IN_A_POD: &str = r#"
set -e
mount -t tmpfs tmpfs /var/run
mkdir /var/run/secrets /var/run/secrets/kubernetes.io
ln -s "$1" /var/run/secrets/kubernetes.io/serviceaccount
shift
exec "$@"
"#;

/// Runs `pgherdctl show-config` with the environment variables and files that Kubernetes provides in a pod. `volume`
/// contains the token. `None`: this process may not mount; a message was printed.
async fn show_config_in_a_pod(server: &Server, config: &KubernetesConfig, volume: &Path) -> Option<Output> {
    let can_mount = Command::new("unshare").args(["--mount", "true"]).status().await.is_ok_and(|it| it.success());
    found_or_skip(can_mount.then_some(()), "a mount namespace (unshare --mount)", "util-linux")?;
    let kubeconfig = std::fs::read_to_string(config.kubeconfig.as_ref().unwrap()).unwrap();
    let kubeconfig: Value = serde_json::from_str(&kubeconfig).unwrap();
    let authority = kubeconfig["clusters"][0]["cluster"]["certificate-authority"].as_str().unwrap();
    std::fs::copy(authority, volume.join("ca.crt")).unwrap();
    std::fs::write(volume.join("namespace"), &config.namespace).unwrap();
    let section = json!({"namespace": config.namespace, "labels": config.labels});
    let settings = volume.join("pgherd.yml");
    std::fs::write(&settings, json!({"scope": "demo", "kubernetes": section}).to_string()).unwrap();

    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", IN_A_POD, "sh"]).arg(volume);
    command.arg(env!("CARGO_BIN_EXE_pgherdctl")).arg("-c").arg(settings).arg("show-config");
    command.env("KUBERNETES_SERVICE_HOST", own_address().to_string());
    command.env("KUBERNETES_SERVICE_PORT", server.port.to_string()).env("HOME", volume).kill_on_drop(true);
    Some(timeout(Duration::from_secs(60), command.output()).await.unwrap().unwrap())
}
