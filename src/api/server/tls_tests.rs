//! Tests of server and client over TLS, with generated certificates.

use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use tokio_rustls::TlsConnector;

use super::tests::{TestServer, config};
use super::*;
use crate::client::{Client, ClientError, HttpResponse};
use crate::fake::FakeNode;
use pgherd_cluster::PeerAnswer;
use pgherd_cluster::access::AccessRole::{Administer, Look, Operate};
use pgherd_config::{CtlConfig, VerifyClient};
use pgherd_io::tls::{self, Identity, Trust};

/// Certificates in a directory: `ca.pem`; `server.pem` and `client.pem`, signed by it (each with its key in the same
/// file); `own.pem`, which is its own CA; `stranger.pem`, which no other certificate verifies.
struct Certificates {
    directory: tempfile::TempDir,
}

impl Certificates {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: String| std::fs::write(directory.path().join(name), text).unwrap();
        let ca_key = KeyPair::generate().unwrap();
        let mut ca = CertificateParams::new(Vec::new()).unwrap();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        write("ca.pem", ca.self_signed(&ca_key).unwrap().pem());
        let issuer = Issuer::from_params(&ca, &ca_key);
        for name in ["server", "client"] {
            let key = KeyPair::generate().unwrap();
            let certificate = leaf().signed_by(&key, &issuer).unwrap();
            write(&format!("{name}.pem"), certificate.pem() + &key.serialize_pem());
        }
        for name in ["own", "stranger"] {
            let key = KeyPair::generate().unwrap();
            let mut params = leaf();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            write(&format!("{name}.pem"), params.self_signed(&key).unwrap().pem() + &key.serialize_pem());
        }
        Self { directory }
    }

    fn path(&self, name: &str) -> Option<String> {
        Some(self.directory.path().join(name).to_string_lossy().into_owned())
    }

    fn server(&self, cert: &str, verify_client: VerifyClient, ca: &str) -> RestApiConfig {
        RestApiConfig { certfile: self.path(cert), cafile: self.path(ca), verify_client, ..config() }
    }

    fn client(&self, ca: &str, cert: Option<&str>) -> CtlConfig {
        let certfile = cert.and_then(|cert| self.path(cert));
        CtlConfig { cacert: self.path(ca), certfile, ..CtlConfig::default() }
    }
}

fn leaf() -> CertificateParams {
    CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap()
}

async fn reload(server: &TestServer, host: &str, ctl: &CtlConfig) -> Result<HttpResponse, ClientError> {
    let client = Client::new(ctl, Duration::from_secs(10)).unwrap();
    client.post(&format!("https://{host}:{}/patroni", server.address.port()), "/reload", None).await
}

/// The client of an agent, which trusts the configured CA.
fn peer_client(ctl: &CtlConfig) -> Client {
    Client::between_members(ctl, ctl.cacert.as_deref().as_slice(), Duration::from_secs(10)).unwrap()
}

async fn read(server: &TestServer, ctl: &CtlConfig) -> Result<HttpResponse, ClientError> {
    let client = Client::new(ctl, Duration::from_secs(10)).unwrap();
    client.get(&format!("https://localhost:{}/patroni", server.address.port()), None).await
}

#[tokio::test]
async fn servers_are_verified() {
    let certs = Certificates::new();
    let server = TestServer::start(FakeNode::leader(), &certs.server("server.pem", VerifyClient::None, "ca.pem")).await;
    for host in ["localhost", "127.0.0.1"] {
        assert_eq!(reload(&server, host, &certs.client("ca.pem", None)).await.unwrap().status, 202);
    }
    for refused in [certs.client("own.pem", None), CtlConfig::default()] {
        let error = reload(&server, "localhost", &refused).await.unwrap_err();
        assert!(matches!(error, ClientError::Unreachable { .. }));
    }
    let insecure = CtlConfig { insecure: true, ..CtlConfig::default() };
    assert_eq!(reload(&server, "localhost", &insecure).await.unwrap().status, 202);
    let plain = Client::new(&CtlConfig::default(), Duration::from_secs(5)).unwrap();
    assert!(plain.get(&format!("http://{}/patroni", server.address), None).await.is_err());
}

#[tokio::test]
async fn a_certificate_that_is_its_own_ca_is_trusted_when_it_is_exactly_that_one() {
    let certs = Certificates::new();
    let server =
        TestServer::start(FakeNode::leader(), &certs.server("own.pem", VerifyClient::Required, "own.pem")).await;
    let both_own = certs.client("own.pem", Some("own.pem"));
    assert_eq!(reload(&server, "localhost", &both_own).await.unwrap().status, 202);
    let wrong_name = reload(&server, "[::ffff:127.0.0.1]", &both_own).await.unwrap_err();
    assert!(wrong_name.to_string().contains("not valid for name"), "{wrong_name}");
    let any_name = CtlConfig { insecure: true, ..both_own };
    assert_eq!(reload(&server, "[::ffff:127.0.0.1]", &any_name).await.unwrap().status, 202);
    assert!(reload(&server, "localhost", &certs.client("stranger.pem", Some("own.pem"))).await.is_err());
    assert!(reload(&server, "localhost", &certs.client("own.pem", Some("stranger.pem"))).await.is_err());
}

#[tokio::test]
async fn a_client_certificate_has_the_role_of_its_name() {
    let certs = Certificates::new();
    let name = tls::common_name(&certs.path("client.pem").unwrap()).unwrap().unwrap();
    for (listed, role, code) in [(&*name, Operate, 202), (&*name, Look, 403), ("other", Administer, 403)] {
        let config = certs.server("server.pem", VerifyClient::Optional, "ca.pem");
        let config = RestApiConfig { certificate_roles: Some([(listed.to_owned(), role)].into()), ..config };
        let server = TestServer::start(FakeNode::leader(), &config).await;
        let answer = reload(&server, "localhost", &certs.client("ca.pem", Some("client.pem"))).await.unwrap();
        let lines = server.node.audited.lock().clone();
        assert!(answer.status == code && lines[0].contains(&format!("CN={name}")), "{role}: {answer:?} {lines:?}");
    }
}

#[tokio::test]
async fn client_certificates_none_optional_required() {
    let certs = Certificates::new();
    let (with, without) = (certs.client("ca.pem", Some("client.pem")), certs.client("ca.pem", None));
    let stranger = certs.client("ca.pem", Some("stranger.pem"));

    let optional = certs.server("server.pem", VerifyClient::Optional, "ca.pem");
    let server = TestServer::start(FakeNode::leader(), &optional).await;
    assert_eq!(reload(&server, "localhost", &with).await.unwrap().status, 202);
    let any_name = CtlConfig { insecure: true, ..with.clone() };
    assert_eq!(reload(&server, "[::ffff:127.0.0.1]", &any_name).await.unwrap().status, 202);
    let no_issuer = CtlConfig { insecure: true, ..certs.client("stranger.pem", Some("client.pem")) };
    assert!(reload(&server, "localhost", &no_issuer).await.is_err(), "the issuer still counts");
    // A status request for an election succeeds without verification: the member may have newer rows.
    let peer = peer_client(&no_issuer);
    let answer = peer.status(&format!("https://localhost:{}/patroni", server.address.port())).await;
    assert!(matches!(answer, PeerAnswer::Unverified(_)), "{answer:?}");
    let refused = reload(&server, "localhost", &without).await.unwrap();
    assert_eq!((refused.status, refused.text.as_str()), (403, "client certificate required"));
    assert_eq!(read(&server, &without).await.unwrap().status, 200);
    assert!(read(&server, &stranger).await.is_err(), "a certificate that is sent must verify");

    let required = certs.server("server.pem", VerifyClient::Required, "ca.pem");
    let server = TestServer::start(FakeNode::leader(), &required).await;
    assert_eq!(reload(&server, "localhost", &with).await.unwrap().status, 202);
    assert!(read(&server, &without).await.is_err());
    assert!(read(&server, &stranger).await.is_err());
}

#[tokio::test]
async fn a_new_certificate_serves_the_next_connection() {
    let certs = Certificates::new();
    let mut config = certs.server("own.pem", VerifyClient::None, "own.pem");
    config.https_extra_headers.insert("Strict-Transport-Security".to_owned(), "max-age=1".to_owned());
    let server = TestServer::start(FakeNode::leader(), &config).await;
    assert!(read(&server, &certs.client("ca.pem", None)).await.is_err());
    let renewed = std::fs::read(Path::new(&certs.path("server.pem").unwrap())).unwrap();
    std::fs::write(certs.path("own.pem").unwrap(), renewed).unwrap();
    server.settings.send(Arc::new(RestSettings::load(&config).await.unwrap())).unwrap();
    assert_eq!(read(&server, &certs.client("ca.pem", None)).await.unwrap().status, 200);
}

#[tokio::test]
async fn a_certificate_is_verified_again_after_a_reload() {
    let certs = Certificates::new();
    let config = certs.server("server.pem", VerifyClient::Optional, "ca.pem");
    let server = TestServer::start(FakeNode::leader(), &config).await;
    let (ca, cert) = (certs.path("ca.pem").unwrap(), certs.path("client.pem").unwrap());
    let identity = Identity { cert: &cert, key: None, password: None };
    let connector = TlsConnector::from(Arc::new(tls::client_config(Trust::File(&ca), Some(identity)).unwrap()));
    let stream = TcpStream::connect(server.address).await.unwrap();
    let mut stream = connector.connect("localhost".try_into().unwrap(), stream).await.unwrap();
    // The connection stays open when the same CA is read again.
    for _ in 0..2 {
        stream.write_all(b"GET /journal HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut answer = Vec::new();
        while !answer.ends_with(b"{\"seen\":2}\n") {
            let length = stream.read_buf(&mut answer).await.unwrap();
            assert!(length > 0, "{}", String::from_utf8_lossy(&answer));
        }
        server.settings.send(Arc::new(RestSettings::load(&config).await.unwrap())).unwrap();
    }
    let other_ca = certs.server("server.pem", VerifyClient::Optional, "stranger.pem");
    server.settings.send(Arc::new(RestSettings::load(&other_ca).await.unwrap())).unwrap();
    stream.write_all(b"POST /reload HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 403") && answer.ends_with("client certificate required"), "{answer}");
    assert!(server.node.calls().is_empty());
}

#[tokio::test]
async fn a_key_may_be_encrypted() {
    let certs = Certificates::new();
    let fixture = |name: &str| Some(format!("{}/tests/fixtures/tls/{name}", pgherd_testing::ROOT));
    let config = |password: &str| RestApiConfig {
        certfile: fixture("cert.pem"),
        keyfile: fixture("locked.pem"),
        keyfile_password: Some(pgherd_config::Secret::new(password)),
        ..certs.server("server.pem", VerifyClient::None, "ca.pem")
    };
    assert!(RestSettings::load(&config("open-sesame")).await.is_ok());
    let error = RestSettings::load(&config("wrong")).await.err().unwrap().to_string();
    assert!(error.contains("is the password right?"), "{error}");
    let ctl = |password: &str| CtlConfig {
        cacert: fixture("cert.pem"),
        certfile: fixture("cert.pem"),
        keyfile: fixture("locked.pem"),
        keyfile_password: Some(pgherd_config::Secret::new(password)),
        ..CtlConfig::default()
    };
    assert!(Client::new(&ctl("open-sesame"), Duration::from_secs(1)).is_ok());
    assert!(Client::new(&ctl("wrong"), Duration::from_secs(1)).is_err());
}

#[tokio::test]
async fn files_that_cannot_be_used_are_named() {
    let certs = Certificates::new();
    let error = |config: RestApiConfig| async move { RestSettings::load(&config).await.err().unwrap().to_string() };
    let missing = error(certs.server("nothing.pem", VerifyClient::None, "ca.pem")).await;
    assert!(missing.contains("nothing.pem"), "{missing}");
    let no_key = error(certs.server("ca.pem", VerifyClient::None, "ca.pem")).await;
    assert!(no_key.contains("no usable private key"), "{no_key}");
    std::fs::write(certs.path("junk.pem").unwrap(), "junk").unwrap();
    let junk = error(certs.server("junk.pem", VerifyClient::None, "ca.pem")).await;
    assert!(junk.contains("no certificate in it"), "{junk}");
    let encrypted = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
    std::fs::write(certs.path("locked.pem").unwrap(), encrypted).unwrap();
    let locked =
        RestApiConfig { keyfile: certs.path("locked.pem"), ..certs.server("server.pem", VerifyClient::None, "ca.pem") };
    let locked = error(locked).await;
    assert!(locked.contains("openssl pkey"), "{locked}");
    // Otherwise every certificate of a public CA would be sufficient for commands.
    let no_ca = RestApiConfig { cafile: None, ..certs.server("server.pem", VerifyClient::Optional, "ca.pem") };
    let no_ca = error(no_ca).await;
    assert!(no_ca.contains("verify_client needs cafile"), "{no_ca}");
    let ctl = CtlConfig { cacert: certs.path("junk.pem"), ..CtlConfig::default() };
    assert!(Client::new(&ctl, Duration::from_secs(1)).unwrap_err().to_string().contains("junk.pem"));
}

/// Sends a request over `http://`. Returns whether it contained credentials, and the text of the refusal.
async fn over_plain_http(client: Client, method: hyper::Method) -> (bool, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let api_url = format!("http://{}/patroni", listener.local_addr().unwrap());
    let answering = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = vec![0; 4096];
        let length = stream.read(&mut head).await.unwrap();
        stream.write_all(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 2\r\n\r\nno").await.unwrap();
        String::from_utf8_lossy(&head[..length]).to_lowercase().contains("authorization: basic dtpw")
    };
    let asking = async {
        if method == hyper::Method::GET {
            client.get(&api_url, None).await
        } else {
            client.post(&api_url, "/reload", None).await
        }
    };
    let (has_credentials, answer) = tokio::join!(answering, asking);
    (has_credentials, answer.unwrap().text)
}

#[tokio::test]
async fn credentials_are_sent_only_if_needed_and_not_over_http_if_tls_is_configured() {
    let certs = Certificates::new();
    let login = Some(("u".to_owned(), pgherd_config::Secret::new("p")));
    let plain = CtlConfig { authentication: login, ..CtlConfig::default() };
    let with_ca = CtlConfig { cacert: certs.path("ca.pem"), ..plain.clone() };
    let with_server = CtlConfig { has_tls_server: true, ..plain.clone() };
    let insecure = CtlConfig { insecure: true, ..with_ca.clone() };
    let new = |config: &CtlConfig| Client::new(config, Duration::from_secs(10)).unwrap();
    let member = peer_client;
    for (what, client, with_questions, with_commands) in [
        ("plain", new(&plain), false, true),
        ("a CA", new(&with_ca), false, false),
        ("a certificate", new(&with_server), false, false),
        ("insecure", new(&insecure), false, true),
        ("patronictl", new(&with_ca).as_patronictl(), true, true),
        ("a member", member(&plain), false, true),
        ("a member with a certificate", member(&with_server), false, false),
        ("an insecure member with a certificate", member(&CtlConfig { insecure: true, ..with_server }), false, false),
    ] {
        assert_eq!(over_plain_http(client.clone(), hyper::Method::GET).await, (with_questions, "no".into()), "{what}");
        let (has_credentials, text) = over_plain_http(client, hyper::Method::POST).await;
        assert_eq!(has_credentials, with_commands, "{what}");
        assert_eq!(text.contains("not sent over plain http"), !with_commands, "{what}: {text}");
    }
}

#[tokio::test]
async fn members_send_credentials_only_to_members_that_the_ca_verifies() {
    let certs = Certificates::new();
    let login = Some(("u".to_owned(), pgherd_config::Secret::new("p")));
    let ctl = CtlConfig { authentication: login.clone(), has_tls_server: true, ..certs.client("ca.pem", None) };
    let client = peer_client(&ctl);
    for (cert, is_known) in [("server.pem", true), ("stranger.pem", false)] {
        let config =
            RestApiConfig { authentication: login.clone(), ..certs.server(cert, VerifyClient::None, "ca.pem") };
        let server = TestServer::start(FakeNode::leader(), &config).await;
        let api_url = format!("https://[::ffff:127.0.0.1]:{}/patroni", server.address.port());
        assert_eq!(client.get(&api_url, None).await.unwrap().status, 200, "{cert}");
        assert_eq!(
            client.post(&api_url, "/reload", None).await.is_ok_and(|answer| answer.status == 202),
            is_known,
            "{cert}"
        );
        let path = |name: &str| certs.path(name).unwrap();
        assert_eq!(tls::ca_verifies(&path("ca.pem"), &path(cert)).unwrap(), is_known);
        let trusting = CtlConfig { insecure: true, ..ctl.clone() };
        let trusting = peer_client(&trusting);
        assert_eq!(trusting.post(&api_url, "/reload", None).await.unwrap().status, 202, "{cert}");
    }
}

/// Without these settings, each client would have ten seconds.
#[tokio::test]
async fn a_slow_client_has_the_configured_time() {
    let (certs, limit) = (Certificates::new(), Duration::from_millis(200));
    let plain = RestApiConfig { request_timeout: Some(limit), ..config() };
    let tls =
        RestApiConfig { handshake_timeout: Some(limit), ..certs.server("server.pem", VerifyClient::None, "ca.pem") };
    for (config, sent, answer) in [
        (&tls, "", ""),
        (&plain, "GET /patroni HT", "HTTP/1.1 408"),
        (&plain, "PATCH /config HTTP/1.1\r\nContent-Length: 9\r\n\r\n{", "HTTP/1.1 408"),
    ] {
        let server = TestServer::start(FakeNode::leader(), config).await;
        let began = tokio::time::Instant::now();
        assert!(server.raw(sent).await.starts_with(answer), "{sent}");
        assert!((limit..Duration::from_secs(8)).contains(&began.elapsed()), "{sent}");
    }
}
