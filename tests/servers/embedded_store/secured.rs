//! TLS and password authentication of `pgherd dcs`, with agents and with etcdctl as clients.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use pgherd::config::{DcsConfig, Etcd3Config, Secret};
use pgherd::dcs::{ClusterLocation, DcsError, Leadership, Timing, connect_as_member};
use rcgen::{CertificateParams, KeyPair};
use tempfile::tempdir;

use crate::embedded_store::support::StoreProcess;
use crate::support::prerequisites::{free_port, program};

async fn agent(config: Etcd3Config) -> Arc<dyn Leadership> {
    let place = ClusterLocation { namespace: "service", scope: "demo", citus_group: None };
    let timing = Timing { retry_timeout: Duration::from_secs(10), ..Timing::default() };
    connect_as_member(&DcsConfig::Etcd3(config), &place, "a".into(), timing).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_credentials_are_refused_and_agents_survive_a_restart_of_the_store() {
    let dir = tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap().self_signed(&key).unwrap();
    std::fs::write(path("cert"), certificate.pem()).unwrap();
    std::fs::write(path("key"), key.serialize_pem()).unwrap();
    std::fs::write(path("login"), "root:pä:ss\n").unwrap();
    let options = ["--cert-file", &path("cert"), "--key-file", &path("key"), "--credentials-file", &path("login")];
    let options = options.map(str::to_owned);
    let (data, port) = (dir.path().join("store"), free_port());
    let mut store = StoreProcess::store_with(&data, port, &options);
    let config = |password: Option<&str>| Etcd3Config {
        hosts: vec![format!("127.0.0.1:{port}")],
        is_https: true,
        cacert: Some(path("cert")),
        username: password.map(|_| "root".to_owned()),
        password: password.map(Secret::new),
        ..Etcd3Config::default()
    };

    let good = agent(config(Some("pä:ss"))).await;
    assert!(good.acquire_leader(None).await.unwrap());
    let wrong = agent(config(Some("pass"))).await.load().await;
    assert!(matches!(wrong, Err(DcsError::Config(_))), "{wrong:?}");
    let anonymous = agent(config(None)).await.load().await;
    assert!(matches!(anonymous, Err(DcsError::Denied { .. })), "{anonymous:?}");

    store.kill();
    store = StoreProcess::store_with(&data, port, &options);
    assert!(good.renew_leader(None).await.unwrap(), "the agent gets a new token");

    if program("etcdctl", "etcd-client").is_none() {
        return;
    }
    let etcdctl = |user: &str, args: &[&str]| {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").args(["--cacert", &path("cert"), "--command-timeout=10s"]);
        command.args(["--endpoints", &format!("https://{}", store.address), "--user", user]);
        // For the login, which otherwise has two seconds.
        command.arg("--dial-timeout=10s").args(args);
        let output = command.output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let (is_done, text) = etcdctl("root:pä:ss", &["get", "--prefix", "/service/demo/leader"]);
    assert!(is_done && text.contains("/service/demo/leader\na\n"), "{text}");
    let (is_done, text) = etcdctl("root:guess", &["del", "--prefix", "/"]);
    assert!(!is_done && text.contains("authentication failed"), "{text}");
}
