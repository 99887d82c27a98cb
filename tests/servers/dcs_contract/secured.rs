//! User names, passwords and certificates, with a real etcd.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use etcd_client::{Client, ConnectOptions, Permission, PermissionType};
use pgherd::config::{ConsulConfig, DcsConfig, Etcd3Config, Secret};
use pgherd::dcs::{
    ChangedSetting, ClusterLocation, DcsError, Leadership, Timing, connect_as_member, connect_as_operator,
};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair, date_time_ymd,
};
use tokio::time::sleep;

use crate::dcs_contract::backend::DEMO;
use crate::dcs_contract::cases_notifications::Watcher;
use crate::support::etcd::{Server, is_etcd_installed};

async fn agent(config: Etcd3Config) -> Arc<dyn Leadership> {
    let timing = Timing { retry_timeout: Duration::from_secs(5), ..Timing::default() };
    connect_as_member(&DcsConfig::Etcd3(config), &DEMO, "a".into(), timing).unwrap()
}

fn login(server: &Server, name: &str, password: &str) -> Etcd3Config {
    Etcd3Config {
        hosts: vec![server.address()],
        username: Some(name.to_owned()),
        password: Some(Secret::new(password)),
        ..Etcd3Config::default()
    }
}

async fn enable_authentication(server: &Server) {
    let mut client = Client::connect([server.address()], None).await.unwrap();
    client.user_add("root", "secret", None).await.unwrap();
    client.role_add("root").await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();
    client.user_add("patroni", "word", None).await.unwrap();
    client.role_add("ours").await.unwrap();
    let ours = Permission::new(PermissionType::Readwrite, "/service/").with_prefix();
    client.role_grant_permission("ours", ours).await.unwrap();
    client.user_grant_role("patroni", "ours").await.unwrap();
    client.auth_enable().await.unwrap();
}

/// Uses a new connection each time, because tokens expire quickly here.
async fn change_password(server: &Server, password: &str) {
    let options = Some(ConnectOptions::new().with_user("root", "secret"));
    let mut client = Client::connect([server.address()], options).await.unwrap();
    client.user_change_password("patroni", password).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn passwords_and_permissions_of_etcd_are_checked() {
    if !is_etcd_installed() {
        return;
    }
    // Tokens expire after a second, and therefore during the test. At the usual cost of the hash, the logins for new
    // ones would take most of a request's time on a busy machine.
    let server = Server::etcd(&["--auth-token-ttl", "1", "--bcrypt-cost", "4"]);
    let before = agent(login(&server, "patroni", "word")).await;
    before.load().await.expect("authentication is not enabled yet");
    enable_authentication(&server).await;

    before.load().await.expect("the connection must log in now");
    let good = agent(login(&server, "patroni", "word")).await;
    let mut watcher = Watcher::new(good.clone(), good.clone()).await;
    assert!(good.acquire_leader(None).await.unwrap());
    watcher.expect_change("a new leader").await;
    for _ in 0..4 {
        sleep(Duration::from_millis(700)).await;
        assert!(good.renew_leader(None).await.unwrap());
    }
    good.set_initialize("x").await.unwrap();
    watcher.expect_change("a change on a watch that is older than its token").await;

    // The password changes in the configuration first, and on the server a moment later.
    let renewed = good.reconfigure(&DcsConfig::Etcd3(login(&server, "patroni", "new word"))).unwrap();
    assert_eq!(renewed.iter().map(|renewed| renewed.key).collect::<Vec<_>>(), ["etcd3.password"]);
    let seen = good.load().await.expect("the previous password is still valid").leader.clone().unwrap();
    change_password(&server, "new word").await;
    for _ in 0..2 {
        let now = good.load().await.expect("the new password is valid").leader.clone().unwrap();
        assert_eq!(now.session, seen.session, "the lease must be the same");
        assert!(good.renew_leader(None).await.unwrap());
        sleep(Duration::from_millis(1100)).await;
    }
    good.set_initialize("y").await.unwrap();
    watcher.expect_change("a change on a watch that is older than the password").await;
    change_password(&server, "word").await;

    without_rights(&server, &*good, &mut watcher).await;

    let wrong = agent(login(&server, "patroni", "other")).await.load().await;
    assert!(matches!(&wrong, Err(DcsError::Config(text)) if text.contains("etcd3")), "{wrong:?}");
    let anonymous = agent(Etcd3Config { hosts: vec![server.address()], ..Etcd3Config::default() }).await;
    assert!(matches!(anonymous.load().await, Err(DcsError::Denied { .. })));
    let config = DcsConfig::Etcd3(login(&server, "patroni", "word"));
    let elsewhere =
        connect_as_operator(&config, &ClusterLocation { namespace: "elsewhere", ..DEMO }, Timing::default()).unwrap();
    assert!(matches!(elsewhere.load().await, Err(DcsError::Denied { .. })));
}

/// A new password does not reach all servers at the same time. The leader must not step down in the meantime.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_keeps_its_key_until_the_server_knows_its_new_password() {
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&[]);
    enable_authentication(&server).await;
    let leader = agent(login(&server, "patroni", "word")).await;
    assert!(leader.acquire_leader(None).await.unwrap());
    change_password(&server, "another").await;
    leader.set_timing(Timing { retry_timeout: Duration::from_secs(20), ..Timing::default() });
    let is_known_again = async {
        sleep(Duration::from_secs(1)).await;
        change_password(&server, "word").await;
    };
    let (renewed, ()) = tokio::join!(leader.renew_leader(None), is_known_again);
    assert!(renewed.unwrap());
}

/// A new connection for a single request, because tokens expire quickly here.
async fn as_root(server: &Server) -> Client {
    let options = Some(ConnectOptions::new().with_user("root", "secret"));
    Client::connect([server.address()], options).await.unwrap()
}

/// New credentials are used only when the server grants them everything that a member needs.
async fn without_rights(server: &Server, dcs: &dyn Leadership, watcher: &mut Watcher) {
    let take = |config: Etcd3Config| drop(dcs.reconfigure(&DcsConfig::Etcd3(config)).unwrap());
    take(login(server, "patroni", "word"));
    let session = dcs.load().await.unwrap().leader.clone().unwrap().session;
    let works = async |when: &str| {
        let seen = dcs.load().await.unwrap_or_else(|error| panic!("{when}: {error:?}")).leader.clone().unwrap();
        assert_eq!(seen.session, session, "the lease must be the same");
        assert!(dcs.renew_leader(None).await.unwrap());
        dcs.set_initialize(&format!("{when} {}", seen.version.number())).await.expect("it may write");
    };
    as_root(server).await.user_add("reader", "word", None).await.unwrap();
    // A user without a role, then no user, then a user with read access only.
    take(login(server, "reader", "word"));
    works("no role").await;
    watcher.expect_change("a change while the new user lacks permissions").await;
    take(Etcd3Config { hosts: vec![server.address()], ..Etcd3Config::default() });
    works("no user").await;
    as_root(server).await.role_add("look").await.unwrap();
    let look = Permission::new(PermissionType::Read, "/service/").with_prefix();
    as_root(server).await.role_grant_permission("look", look).await.unwrap();
    as_root(server).await.user_grant_role("reader", "look").await.unwrap();
    take(login(server, "reader", "word"));
    works("read only").await;
    // The previous user is still used after its token has expired.
    sleep(Duration::from_millis(1100)).await;
    works("expired token").await;

    // After its role was granted, the new user is used from the next reload on, although the configuration is
    // unchanged.
    as_root(server).await.user_grant_role("reader", "ours").await.unwrap();
    take(login(server, "reader", "word"));
    works("granted").await;
    as_root(server).await.user_delete("patroni").await.unwrap();
    works("previous user deleted").await;
    watcher.expect_change("a change for the new user").await;
    as_root(server).await.user_add("patroni", "word", None).await.unwrap();
    as_root(server).await.user_grant_role("patroni", "ours").await.unwrap();
    take(login(server, "patroni", "word"));
    works("previous user again").await;
}

pub(crate) struct Files {
    dir: tempfile::TempDir,
}

impl Files {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let issuer = |name: &str| {
            let mut params = CertificateParams::new(Vec::new()).unwrap();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
            CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
        };
        let (ca, stranger) = (issuer("ours"), issuer("somebody"));
        let leaf_until = |usage, year| {
            let key = KeyPair::generate().unwrap();
            let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
            params.extended_key_usages = vec![usage];
            params.not_after = date_time_ymd(year, 1, 1);
            let certificate = params.signed_by(&key, &ca).unwrap();
            (certificate.pem(), key.serialize_pem())
        };
        let leaf = |usage| leaf_until(usage, 4096);
        let server = leaf(ExtendedKeyUsagePurpose::ServerAuth);
        let expired = leaf_until(ExtendedKeyUsagePurpose::ServerAuth, 2020);
        let client = leaf(ExtendedKeyUsagePurpose::ClientAuth);
        let next = leaf(ExtendedKeyUsagePurpose::ClientAuth);
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        write("ca.pem", &ca.pem());
        write("stranger.pem", &stranger.pem());
        write("server.pem", &server.0);
        write("server.key", &server.1);
        write("expired.pem", &expired.0);
        write("expired.key", &expired.1);
        write("client.pem", &format!("{}{}", client.0, client.1));
        write("next.pem", &format!("{}{}", next.0, next.1));
        Self { dir }
    }

    pub(crate) fn path(&self, name: &str) -> String {
        let path: &Path = self.dir.path();
        path.join(name).to_str().unwrap().to_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_checked_on_both_sides() {
    if !is_etcd_installed() {
        return;
    }
    let files = Files::new();
    let [ca, cert, key] = ["ca.pem", "server.pem", "server.key"].map(|name| files.path(name));
    // In its member list, the server names an unencrypted address, at which someone listens.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let unencrypted = format!("http://{}", listener.local_addr().unwrap());
    let tls = ["--cert-file", &cert, "--key-file", &key, "--client-cert-auth", "--trusted-ca-file", &ca];
    let mut server = Server::etcd(&[tls.as_slice(), &["--advertise-client-urls", &unencrypted]].concat());
    let config = Etcd3Config {
        hosts: vec![server.address()],
        is_https: true,
        cacert: Some(ca),
        cert: Some(files.path("client.pem")),
        ..Etcd3Config::default()
    };
    let dcs = agent(config.clone()).await;
    assert!(dcs.acquire_leader(None).await.unwrap());
    let mut watcher = Watcher::new(dcs.clone(), dcs.clone()).await;
    dcs.set_initialize("x").await.unwrap();
    watcher.expect_change("a change over TLS").await;

    // The client certificate is replaced while the member holds the leader key.
    assert!(dcs.reconfigure(&DcsConfig::Etcd3(config.clone())).unwrap().is_empty());
    std::fs::copy(files.path("next.pem"), files.path("client.pem")).unwrap();
    let renewed = dcs.reconfigure(&DcsConfig::Etcd3(config.clone())).unwrap();
    assert_eq!(renewed, [ChangedSetting { key: "etcd3.cert", file: config.cert.clone() }]);
    let seen = dcs.load().await.unwrap().leader.clone().unwrap();
    assert!(dcs.renew_leader(None).await.unwrap());
    assert_eq!(dcs.load().await.unwrap().leader.clone().unwrap().session, seen.session);
    dcs.set_initialize("y").await.unwrap();
    watcher.expect_change("a change over the new connection").await;
    let missing = DcsConfig::Etcd3(Etcd3Config { cacert: Some(files.path("none.pem")), ..config.clone() });
    let error = dcs.reconfigure(&missing).unwrap_err().to_string();
    assert!(error.contains("none.pem"), "{error}");
    assert!(dcs.renew_leader(None).await.unwrap());

    let fails = async |config: Etcd3Config| {
        let error = agent(config).await.load().await.unwrap_err();
        assert!(matches!(error, DcsError::Unavailable { .. }), "{error:?}");
        format!("{error:?}").to_lowercase()
    };
    fails(Etcd3Config { cert: None, ..config.clone() }).await;
    let distrusted = fails(Etcd3Config { cacert: Some(files.path("stranger.pem")), ..config.clone() }).await;
    assert!(distrusted.contains("certificate"), "{distrusted}");
    fails(Etcd3Config { is_https: false, cacert: None, cert: None, ..config }).await;

    server.kill();
    dcs.set_timing(Timing { retry_timeout: Duration::from_secs(2), ..Timing::default() });
    assert!(dcs.renew_leader(None).await.is_err());
    assert!(listener.accept().is_err(), "a connection without TLS, which would carry the password");
}

/// The client with gRPC, and the one for stores with an HTTP API.
#[tokio::test(flavor = "multi_thread")]
async fn an_expired_certificate_of_a_server_is_named() {
    if !is_etcd_installed() {
        return;
    }
    let files = Files::new();
    let [ca, cert, key] = ["ca.pem", "expired.pem", "expired.key"].map(|name| files.path(name));
    let server = Server::etcd(&["--cert-file", &cert, "--key-file", &key]);
    let cacert = Some(ca);
    let url = format!("https://{}", server.address());
    let consul = ConsulConfig { url, cacert: cacert.clone(), ..ConsulConfig::default() };
    let etcd = Etcd3Config { hosts: vec![server.address()], is_https: true, cacert, ..Etcd3Config::default() };
    let timing = Timing { retry_timeout: Duration::from_secs(2), ..Timing::default() };
    for config in [DcsConfig::Etcd3(etcd), DcsConfig::Consul(Box::new(consul))] {
        let error = connect_as_operator(&config, &DEMO, timing).unwrap().load().await.unwrap_err();
        assert!(matches!(error, DcsError::Unavailable { .. }), "{error:?}");
        assert!(format!("{error:?}").to_lowercase().contains("expired"), "{error:?}");
    }
}

/// Some versions of etcd show the list of their members only to the role `root`.
#[tokio::test(flavor = "multi_thread")]
async fn new_hosts_of_etcd_are_used_without_the_member_list() {
    if !is_etcd_installed() {
        return;
    }
    let server = Server::etcd(&[]);
    enable_authentication(&server).await;
    let known = login(&server, "patroni", "word");
    let dcs = agent(known.clone()).await;
    assert!(dcs.acquire_leader(None).await.unwrap());
    let hosts = vec![server.address().replace("127.0.0.1", "localhost")];
    dcs.reconfigure(&DcsConfig::Etcd3(Etcd3Config { hosts, ..known })).unwrap();
    assert!(dcs.renew_leader(None).await.unwrap());
    assert!(server.counted("grpc_server_handled_total{") > 0.0);
    for code in ["OK", "PermissionDenied"] {
        let name = format!("grpc_server_handled_total{{grpc_code=\"{code}\",grpc_method=\"MemberList\"");
        assert_eq!(server.counted(&name), 0.0, "{code}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_can_change_at_runtime_within_the_same_cluster() {
    if !is_etcd_installed() {
        return;
    }
    let (ours, theirs) = (Server::etcd(&[]), Server::etcd(&[]));
    let at = |hosts: &[String]| {
        DcsConfig::Etcd3(Etcd3Config { hosts: hosts.to_vec(), use_proxies: true, ..Etcd3Config::default() })
    };
    let DcsConfig::Etcd3(first) = at(&[ours.address()]) else { panic!("etcd3") };
    let dcs = agent(first).await;
    assert!(dcs.acquire_leader(None).await.unwrap());
    let seen = dcs.load().await.unwrap().leader.clone().unwrap();
    let mut watcher = Watcher::new(dcs.clone(), dcs.clone()).await;

    // The same server under another name, and before it in the list a server of another cluster.
    let elsewhere = ours.address().replace("127.0.0.1", "localhost");
    let renewed = dcs.reconfigure(&at(&[theirs.address(), elsewhere])).unwrap();
    assert_eq!(renewed, [ChangedSetting { key: "etcd3.hosts", file: None }]);
    assert!(dcs.renew_leader(None).await.unwrap());
    dcs.set_initialize("x").await.unwrap();
    watcher.expect_change("a change on the server under its new name").await;

    dcs.reconfigure(&at(&[theirs.address()])).unwrap();
    let error = dcs.load().await.unwrap_err();
    assert!(format!("{error:?}").contains("another etcd cluster"), "{error:?}");
    assert!(dcs.renew_leader(None).await.is_err());
    let mut client = Client::connect([theirs.address()], None).await.unwrap();
    let found = client.get("/", Some(etcd_client::GetOptions::new().with_prefix())).await.unwrap();
    assert!(found.kvs().is_empty(), "nothing may be written to the other cluster");

    dcs.reconfigure(&at(&[ours.address()])).unwrap();
    assert!(dcs.renew_leader(None).await.unwrap());
    assert_eq!(dcs.load().await.unwrap().leader.clone().unwrap().session, seen.session);

    // etcd's own proxy, in front of each of the two clusters.
    let [to_ours, to_theirs] = [&ours, &theirs].map(|server| Server::etcd_proxy(&server.address()));
    dcs.reconfigure(&at(&[to_ours.address()])).unwrap();
    assert!(dcs.renew_leader(None).await.unwrap());
    dcs.reconfigure(&at(&[to_theirs.address()])).unwrap();
    assert!(dcs.renew_leader(None).await.is_err());
}
