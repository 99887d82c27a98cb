//! Kubernetes from outside of a pod: login programs and proxies.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use pgherd::config::{DcsConfig, KubernetesConfig};
use pgherd::dcs::{Dcs, DcsError, connect_as_operator};
use rcgen::{CertificateParams, CertifiedIssuer, DnType, KeyPair, date_time_ymd};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::time::sleep;

use crate::dcs_contract::backend::DEMO;
use crate::dcs_contract::kubernetes::{TIMING, config};
use crate::dcs_contract::kubernetes_servers::{create_token, with_credentials};
use crate::e2e::backup::certificate_authority;
use crate::support::kubernetes::{Server, is_installed, own_address};

#[tokio::test(flavor = "multi_thread")]
async fn kubernetes_is_reached_as_by_kubectl() {
    if !is_installed() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let authority = certificate_authority();
    fs::write(dir.path().join("ca"), authority.pem()).unwrap();
    let option: &str = format!("--client-ca-file={}/ca", dir.path().display()).leak();
    let server = Server::start_with(vec![option].leak()).await;
    server.namespace("outside").await;
    let config = config(&server, "outside", false);

    let dcs = with_program(&config, &dir.path().join("token"), &json!({"token": "revoked"}));
    let error = dcs.load().await.unwrap_err();
    assert!(matches!(error, DcsError::Denied { .. }) && format!("{error:?}").contains("login program"), "{error:?}");
    print(&dir.path().join("token"), &json!({"token": create_token(&server, "outside", "new").await}));

    // The program does not say when it expires, so only the server's rejection does.
    let expiry = Timestamp::now().as_second() + 8;
    let by_certificate = with_program(&config, &dir.path().join("certificate"), &certificate(&authority, expiry));
    by_certificate.load().await.unwrap();
    print(&dir.path().join("certificate"), &certificate(&authority, expiry + 3600));

    proxies_are_used(&server, &config, dir.path()).await;
    while Timestamp::now().as_second() <= expiry + 1 {
        sleep(Duration::from_millis(200)).await;
    }
    dcs.load().await.unwrap();
    by_certificate.load().await.unwrap();
}

fn print(file: &Path, status: &Value) {
    fs::write(file, json!({"kind": "ExecCredential", "status": status}).to_string()).unwrap();
}

/// Connects with a login program that prints this file.
fn with_program(config: &KubernetesConfig, file: &Path, status: &Value) -> Arc<dyn Dcs> {
    print(file, status);
    let config =
        with_credentials(config, &file.with_extension("yml"), json!({"exec": {"command": "cat", "args": [file]}}));
    connect_as_operator(&DcsConfig::Kubernetes(Box::new(config)), &DEMO, TIMING).unwrap()
}

/// `expiry`: in seconds since the epoch.
fn certificate(authority: &CertifiedIssuer<'static, KeyPair>, expiry: i64) -> Value {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::OrganizationName, "system:masters");
    params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(expiry.cast_unsigned());
    let key = KeyPair::generate().unwrap();
    json!({"clientCertificateData": params.signed_by(&key, authority).unwrap().pem(), "clientKeyData": key.serialize_pem()})
}

/// Starts an HTTP proxy that leads only to `target`. Returns its URL, and the number of its tunnels.
async fn proxy(target: String) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let tunnels = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&tunnels);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let mut client = BufReader::new(client);
            let mut head = String::new();
            while client.read_line(&mut head).await.is_ok_and(|length| length > 2) {}
            if head.starts_with(&format!("CONNECT {target} "))
                && client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.is_ok()
            {
                counted.fetch_add(1, Ordering::Relaxed);
                let mut server = TcpStream::connect(&target).await.unwrap();
                tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
            }
        }
    });
    (url, tunnels)
}

async fn proxies_are_used(server: &Server, config: &KubernetesConfig, dir: &Path) {
    let mut kubeconfig: Value =
        serde_json::from_slice(&fs::read(config.kubeconfig.as_ref().unwrap()).unwrap()).unwrap();
    let section = json!({"namespace": config.namespace, "labels": config.labels, "kubeconfig": dir.join("proxied")});
    fs::write(dir.join("ctl.yml"), json!({"kubernetes": section}).to_string()).unwrap();
    let host = own_address().to_string();
    for (is_in_file, exceptions, is_used) in [(true, &*host, true), (false, "127.0.0.1,", true), (false, &host, false)]
    {
        let (url, tunnels) = proxy(server.address()).await;
        kubeconfig["clusters"][0]["cluster"]["proxy-url"] = json!(is_in_file.then_some(&url));
        fs::write(dir.join("proxied"), kubeconfig.to_string()).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_pgherdctl"));
        command
            .arg("-c")
            .arg(dir.join("ctl.yml"))
            .args(["show-config", "demo"])
            .env_clear()
            .env("NO_PROXY", exceptions);
        let output = command.envs((!is_in_file).then_some(("HTTPS_PROXY", &url))).output().await.unwrap();
        assert_eq!(output.status.code(), Some(3), "the server has no such cluster: {output:?}");
        assert_eq!(tunnels.load(Ordering::Relaxed) > 0, is_used, "{is_in_file}, {exceptions}");
    }
}
