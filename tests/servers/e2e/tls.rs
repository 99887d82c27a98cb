//! TLS everywhere with one self-signed certificate that is its own CA: the DCS, PostgreSQL, and the REST APIs. The
//! secrets are in files, which are replaced while the cluster runs.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use pgherd::io::tls::{Identity, Trust, client_config};
use serde_json::{Value, json};

use crate::e2e::etcd_nodes::EtcdNodes;
use crate::e2e::rewind::crash_with_extra_wal;
use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, stderr, stdout};
use crate::support::wait::Wait;

const LONG: Duration = Duration::from_secs(60);
const KEY_PASSWORD: &str = "open sesame";

/// The passwords of the replication user.
const OLD_PASSWORD: &str = "rep-pass";
const NEW_PASSWORD: &str = "next-pass";

/// This member requires a client certificate only for requests that change something. Its settings change while it
/// runs.
const OPTIONAL: usize = 1;
/// This member requires a client certificate for every request.
const REQUIRED: usize = 0;

/// The only TLS 1.2 cipher suite that a member allows, and one that it supports but does not allow.
const ALLOWED_SUITE: &str = "ECDHE-RSA-AES256-GCM-SHA384";
const OTHER_SUITE: &str = "ECDHE-RSA-AES128-GCM-SHA256";

fn openssl(args: &[&str]) {
    let output = Command::new("openssl").args(args).output().expect("openssl runs");
    assert!(output.status.success(), "openssl {args:?}: {}", stderr(&output));
}

pub fn text(cluster: &Cluster, name: &str) -> String {
    cluster.path(name).to_str().unwrap().to_owned()
}

/// Creates the certificate `NAME.pem`, its key `NAME.key`, and the encrypted key `NAME-locked.key`.
pub fn make_certificate(cluster: &Cluster, name: &str) {
    let [pem, key, locked] = [".pem", ".key", "-locked.key"].map(|end| text(cluster, &format!("{name}{end}")));
    let names = "subjectAltName=IP:127.0.0.1,DNS:localhost";
    let subject = format!("/CN={name}");
    openssl(&[
        "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", &subject, "-addext", names, "-keyout",
        &key, "-out", &pem,
    ]);
    let password = format!("pass:{KEY_PASSWORD}");
    openssl(&["pkcs8", "-topk8", "-in", &key, "-out", &locked, "-passout", &password]);
    for path in [pem, key, locked] {
        let text = fs::read_to_string(&path).unwrap();
        let name = path.rsplit('/').next().unwrap();
        cluster.write(name, &text);
        // PostgreSQL and libpq reject a key file that others can read.
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    }
}

pub fn copy(cluster: &Cluster, from: &str, to: &str) {
    cluster.write(to, &fs::read_to_string(cluster.path(from)).unwrap());
}

/// Writes the files with secrets into a new directory, and replaces the link to the old one as Kubernetes does.
fn write_secrets(cluster: &Cluster, directory: &str, replication: &str) {
    cluster.make_dir(directory);
    cluster.write(&format!("{directory}/replication"), &format!("{replication}\n"));
    cluster.write(&format!("{directory}/key"), KEY_PASSWORD);
    std::os::unix::fs::symlink(directory, cluster.path("secrets-new")).unwrap();
    fs::rename(cluster.path("secrets-new"), cluster.path("secrets")).unwrap();
}

/// `pgherdctl rotate replication`. `option`: the one that names the file of the new password. The operator logs in to
/// PostgreSQL with a client certificate, too.
fn rotate(cluster: &Cluster, within: &str, option: &str) -> tokio::process::Command {
    let mut command = tokio::process::Command::new(cluster.path("pgherdctl"));
    command.arg("-c").arg(cluster.path("ctl.yml")).args(["rotate", "replication", "--yes", "--within", within]);
    command.arg(option).arg(cluster.path("new-secret"));
    let files = [("PGSSLROOTCERT", "own.pem"), ("PGSSLCERT", "own.pem"), ("PGSSLKEY", "own.key")];
    command.envs(files.map(|(name, file)| (name, text(cluster, file))));
    command.envs([("PGSSLMODE", "verify-ca"), ("PGUSER", "postgres"), ("PGPASSWORD", PASSWORD)]);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command
}

/// The replication password changes. The standbys, whose connections break afterwards, stream again with the new one.
async fn replication_password_is_replaced(cluster: &Cluster) {
    let query = "SELECT rolpassword FROM pg_authid WHERE rolname = 'replicator'";
    let verifier = async || cluster.sql(REQUIRED, query).await.unwrap()[0][0].clone();
    let old = verifier().await;
    let output = rotate(cluster, "1", "--generate").output().await.unwrap();
    assert!(stderr(&output).contains("has its old one again"), "no file has changed: {}", stderr(&output));
    assert!(verifier().await == old && !cluster.path("new-secret").exists());

    cluster.write("new-secret", NEW_PASSWORD);
    let running = rotate(cluster, "60", "--new-password-file").spawn().unwrap();
    wait_for(cluster, true, async || verifier().await != old).await;
    let shown = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'ALTER ROLE%'";
    assert_eq!(cluster.sql(REQUIRED, shown).await.unwrap()[0][0].as_deref(), Some("0"), "the verifier is visible");
    write_secrets(cluster, "secrets-2", NEW_PASSWORD);
    let output = running.wait_with_output().await.unwrap();
    let messages = stdout(&output) + &stderr(&output);
    assert!(output.status.success() && messages.contains("All members can log in as replicator"), "{messages}");
    assert!(!messages.contains(NEW_PASSWORD), "{messages}");
    let change = format!("{} was changed; the new secret is used from now on", text(cluster, "secrets/replication"));
    for i in 0..3 {
        cluster.wait_log(i, &change, LONG).await;
    }
    // A standby may be connecting at this moment, so the old connections are ended more than once.
    let since = cluster.sql(REQUIRED, "SELECT clock_timestamp()::text").await.unwrap()[0][0].clone().unwrap();
    let end_old = format!("SELECT pg_terminate_backend(pid) FROM pg_stat_replication WHERE backend_start <= '{since}'");
    let streams =
        format!("SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND backend_start > '{since}'");
    let new_streams = async || {
        cluster.sql(REQUIRED, &end_old).await.ok()?;
        cluster.sql(REQUIRED, &streams).await.ok()?[0][0].clone()
    };
    wait_for(cluster, Some("2".to_owned()), new_streams).await;
}

/// No password is in a log, in a journal, or in the arguments of a process, and PostgreSQL does not get the agent's
/// variables.
async fn secrets_are_hidden(cluster: &Cluster) {
    let mut texts = Vec::new();
    for i in 0..3 {
        texts.push(fs::read_to_string(cluster.path(&format!("n{i}.log"))).unwrap());
        let url = format!("https://127.0.0.1:{}/journal", cluster.members[i].api_port);
        let answer = cluster.over_tls.as_ref().unwrap().get(url).send().await.unwrap();
        assert_eq!(answer.status(), 200);
        texts.push(answer.text().await.unwrap());
    }
    let read = |path: &Path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    let data_dirs = text(cluster, "data-");
    for process in fs::read_dir("/proc").unwrap().flatten() {
        let arguments = read(&process.path().join("cmdline"));
        // Other tests have the same passwords.
        if arguments.contains(&data_dirs) {
            assert!(!arguments.contains(KEY_PASSWORD), "{arguments}");
            texts.push(arguments);
        }
    }
    for i in 0..3 {
        let postmaster = cluster.postmaster(i).expect("a server runs");
        let environment = read(Path::new(&format!("/proc/{postmaster}/environ")));
        assert!(!environment.is_empty() && !environment.contains("PGPASSWORD"), "{environment}");
        texts.push(environment);
    }
    for secret in [OLD_PASSWORD, NEW_PASSWORD] {
        assert!(texts.iter().all(|text| !text.contains(secret)), "{secret} is visible");
    }
}

/// An HTTPS client that trusts one certificate and may present one.
pub fn client(cluster: &Cluster, trusted: &str, presented: Option<&str>) -> reqwest::Client {
    let (trusted, presented) = (text(cluster, trusted), presented.map(|name| text(cluster, name)));
    let key = text(cluster, "own-locked.key");
    let identity = presented.as_deref().map(|cert| Identity { cert, key: Some(&key), password: Some(KEY_PASSWORD) });
    let config = client_config(Trust::File(&trusted), identity).unwrap();
    reqwest::Client::builder().tls_backend_preconfigured(config).pool_max_idle_per_host(0).build().unwrap()
}

/// Configures TLS in every section of a member's file.
fn secure(document: &mut Value, cluster: &Cluster, store: &str, i: usize) {
    let [own, key, locked] = ["own.pem", "own.key", "own-locked.key"].map(|name| text(cluster, name));
    let [cert, cert_key] = ["pem", "key"].map(|end| text(cluster, &format!("store-{i}.{end}")));
    document["etcd3"] = json!({"host": store, "protocol": "https", "cacert": own, "cert": cert, "key": cert_key});
    document["ctl"] =
        json!({"cacert": own, "certfile": own, "keyfile": locked, "keyfile_password": KEY_PASSWORD, "insecure": false});
    let rest = &mut document["restapi"];
    rest["certfile"] = json!(text(cluster, &format!("rest-{i}.pem")));
    rest["keyfile"] = json!(text(cluster, &format!("rest-{i}.key")));
    rest["keyfile_password_file"] = json!(text(cluster, "secrets/key"));
    rest["cafile"] = json!(own);
    rest["verify_client"] = json!(if i == OPTIONAL { "optional" } else { "required" });
    rest["http_extra_headers"] = json!({"X-Scheme": "plain", "X-Place": "here"});
    rest["https_extra_headers"] = json!({"X-Scheme": "secured"});
    rest["ciphers"] = if i == OPTIONAL { ALLOWED_SUITE } else { "RC4-MD5" }.into();
    let postgresql = &mut document["postgresql"];
    for user in ["superuser", "replication", "rewind"] {
        let user = &mut postgresql["authentication"][user];
        user["sslmode"] = "verify-ca".into();
        user["sslrootcert"] = json!(own);
        user["sslcert"] = json!(own);
        user["sslkey"] = json!(locked);
        user["sslpassword_file"] = json!(text(cluster, "secrets/key"));
    }
    let replication = postgresql["authentication"]["replication"].as_object_mut().unwrap();
    replication.remove("password");
    replication.insert("password_file".to_owned(), json!(text(cluster, "secrets/replication")));
    let parameters = &mut postgresql["parameters"];
    parameters["ssl"] = "on".into();
    for (name, file) in [("ssl_cert_file", &own), ("ssl_key_file", &key), ("ssl_ca_file", &own)] {
        parameters[name] = json!(file);
    }
    postgresql["pg_hba"] = json!([
        "local all all trust",
        "hostssl all all 127.0.0.1/32 scram-sha-256 clientcert=verify-ca",
        "hostssl replication replicator 127.0.0.1/32 scram-sha-256 clientcert=verify-ca",
    ]);
}

/// The certificates, a running etcd, and configured members. No agent runs yet.
fn prepared() -> (EtcdNodes, Cluster) {
    let dynamic = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 5, "primary_start_timeout": 0,
        "maximum_lag_on_failover": 1_073_741_824, "postgresql": {"use_pg_rewind": true}});
    let mut cluster = Cluster::new(Store::External, &[AgentKind::Pgherd; 3], dynamic);
    // It must not replace the passwords of the programs that the agents start.
    cluster.environment.push(("PGPASSWORD".to_owned(), "wrong".to_owned()));
    write_secrets(&cluster, "secrets-1", OLD_PASSWORD);
    make_certificate(&cluster, "own");
    make_certificate(&cluster, "next");
    let files = ["own.pem", "own.key", "own.pem"].map(|name| text(&cluster, name));
    let etcd = EtcdNodes::start_with(1, &[], Some(files));
    for i in 0..3 {
        copy(&cluster, "own.pem", &format!("rest-{i}.pem"));
        copy(&cluster, "own-locked.key", &format!("rest-{i}.key"));
        copy(&cluster, "own.pem", &format!("store-{i}.pem"));
        copy(&cluster, "own.key", &format!("store-{i}.key"));
        cluster.reconfigure(i, |document| secure(document, &cluster, &etcd.address(0), i));
    }
    cluster.through_socket = true;
    cluster.over_tls = Some(client(&cluster, "own.pem", Some("own.pem")));
    write_ctl_config(&cluster, &etcd, true);
    (etcd, cluster)
}

/// Writes the configuration file of `pgherdctl`.
fn write_ctl_config(cluster: &Cluster, etcd: &EtcdNodes, has_certificate: bool) {
    let [own, key, locked] = ["own.pem", "own.key", "own-locked.key"].map(|name| text(cluster, name));
    let mut ctl = json!({"cacert": own});
    if has_certificate {
        ctl = json!({"cacert": own, "certfile": own, "keyfile": locked, "keyfile_password": KEY_PASSWORD});
    }
    let store = json!({"host": etcd.address(0), "protocol": "https", "cacert": own, "cert": own, "key": key});
    cluster.write("ctl.yml", &json!({"scope": cluster.scope, "etcd3": store, "ctl": ctl}).to_string());
}

async fn status_of(client: &reqwest::Client, cluster: &Cluster, method: &str, i: usize, path: &str) -> Option<u16> {
    let url = format!("https://127.0.0.1:{}{path}", cluster.members[i].api_port);
    let request = client.request(method.parse().unwrap(), url).timeout(LONG);
    request.send().await.ok().map(|answer| answer.status().as_u16())
}

async fn wait_for<T: PartialEq + std::fmt::Debug>(cluster: &Cluster, wanted: T, ask: impl AsyncFn() -> T) {
    let mut wait = Wait::at_most(LONG);
    loop {
        let found = ask().await;
        if found == wanted {
            return;
        }
        assert!(wait.pause().await, "{found:?} instead of {wanted:?}\n{}", cluster.dump());
    }
}

/// Status codes for requests with and without a client certificate.
async fn client_certificates_are_required(cluster: &Cluster) {
    let known = client(cluster, "own.pem", Some("own.pem"));
    let anonymous = client(cluster, "own.pem", None);
    let url = format!("https://127.0.0.1:{}/reload", cluster.members[OPTIONAL].api_port);
    let answer = anonymous.post(&url).send().await.unwrap();
    assert_eq!(answer.status(), 403);
    assert_eq!(answer.text().await.unwrap(), "client certificate required");
    assert_eq!(status_of(&anonymous, cluster, "GET", OPTIONAL, "/patroni").await, Some(200));
    assert_eq!(status_of(&anonymous, cluster, "GET", REQUIRED, "/patroni").await, None);
    assert_eq!(status_of(&known, cluster, "POST", REQUIRED, "/reload").await, Some(202));
    assert!(crate::support::harness::http("GET", cluster.members[OPTIONAL].api_port, "/patroni", None).await.is_none());

    let answer = known.get(url.replace("/reload", "/patroni")).send().await.unwrap();
    let header = |name: &str| answer.headers().get(name).map(|value| value.to_str().unwrap().to_owned());
    assert_eq!((header("X-Scheme").as_deref(), header("X-Place").as_deref()), (Some("secured"), Some("here")));
}

/// A reload applies a changed allowlist.
async fn allowlist_is_reloaded(cluster: &Cluster) {
    let known = client(cluster, "own.pem", Some("own.pem"));
    let reload = async || status_of(&known, cluster, "POST", OPTIONAL, "/reload").await;
    let change = |includes_members: bool| {
        cluster.reconfigure(OPTIONAL, |document| {
            document["restapi"]["allowlist"] = json!(["10.0.0.0/8"]);
            document["restapi"]["allowlist_include_members"] = includes_members.into();
        });
        cluster.signal_agent(OPTIONAL, "HUP");
    };
    change(false);
    wait_for(cluster, Some(403), &reload).await;
    assert_eq!(status_of(&known, cluster, "GET", OPTIONAL, "/patroni").await, Some(200));
    change(true);
    wait_for(cluster, Some(202), &reload).await;
}

/// A reload applies a new certificate. An invalid pair of certificate and key leaves the old one in use.
async fn rest_certificate_is_replaced(cluster: &Cluster) {
    let (old, new) = (client(cluster, "own.pem", None), client(cluster, "next.pem", None));
    let seen_by = async || {
        let sees = async |client| status_of(client, cluster, "GET", OPTIONAL, "/liveness").await.is_some();
        (sees(&old).await, sees(&new).await)
    };
    assert_eq!(seen_by().await, (true, false));
    let kept = |name: &str| fs::read_to_string(cluster.path(name)).unwrap();
    copy(cluster, "next.pem", "rest-1.pem");
    cluster.signal_agent(OPTIONAL, "HUP");
    cluster.wait_log(OPTIONAL, "the old settings stay in force", LONG).await;
    assert_eq!(seen_by().await, (true, false), "{}", kept("n1.log"));
    // The agent watches the files: no signal is needed.
    copy(cluster, "next-locked.key", "rest-1.key");
    wait_for(cluster, (false, true), seen_by).await;
    copy(cluster, "own.pem", "rest-1.pem");
    copy(cluster, "own-locked.key", "rest-1.key");
    cluster.signal_agent(OPTIONAL, "HUP");
    wait_for(cluster, (true, false), seen_by).await;
}

/// Whether a handshake of TLS 1.2 with this suite succeeds.
fn accepts_suite(cluster: &Cluster, i: usize, suite: &str) -> bool {
    let [own, key] = ["own.pem", "own.key"].map(|name| text(cluster, name));
    let address = format!("127.0.0.1:{}", cluster.members[i].api_port);
    let args =
        ["s_client", "-connect", &address, "-tls1_2", "-cipher", suite, "-CAfile", &own, "-cert", &own, "-key", &key];
    let output = Command::new("openssl").args(args).stdin(std::process::Stdio::null()).output().unwrap();
    output.status.success()
}

/// The leader's client certificate for etcd is replaced by a file of the same name. The member keeps leading.
async fn dcs_certificate_is_replaced(cluster: &Cluster) {
    let [own, own_key, csr, new, new_key] =
        ["own.pem", "own.key", "client.csr", "client.pem", "client.key"].map(|name| text(cluster, name));
    openssl(&[
        "req",
        "-new",
        "-newkey",
        "rsa:2048",
        "-nodes",
        "-subj",
        "/CN=client",
        "-keyout",
        &new_key,
        "-out",
        &csr,
    ]);
    // Without an extension `openssl` would make an X.509 version 1 certificate, which cannot be used.
    cluster.write("client.ext", "basicConstraints=CA:FALSE\n");
    let ext = text(cluster, "client.ext");
    openssl(&[
        "x509",
        "-req",
        "-in",
        &csr,
        "-CA",
        &own,
        "-CAkey",
        &own_key,
        "-CAcreateserial",
        "-extfile",
        &ext,
        "-out",
        &new,
    ]);
    // A new key without its certificate leaves the old connection in use.
    copy(cluster, "client.key", "store-0.key");
    cluster.signal_agent(REQUIRED, "HUP");
    cluster.wait_log(REQUIRED, "the connection to the DCS stays as it was", LONG).await;
    copy(cluster, "client.pem", "store-0.pem");
    cluster.wait_log(REQUIRED, &format!("etcd3.cert: {} was replaced", text(cluster, "store-0.pem")), LONG).await;
    // A changed setting is read over the new connection.
    let output = cluster.ctl(&["edit-config", "e2e", "-s", "maximum_lag_on_failover=1073741825", "--force"]);
    assert!(output.status.success(), "{}", stderr(&output));
    wait_for(cluster, Some(1_073_741_825), async || {
        let answer =
            cluster.over_tls.as_ref()?.get(format!("https://127.0.0.1:{}/config", cluster.members[REQUIRED].api_port));
        let document: Value = answer.send().await.ok()?.json().await.ok()?;
        document["maximum_lag_on_failover"].as_i64()
    })
    .await;
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, REQUIRED, "{}", cluster.dump());
    assert_eq!(cluster.timeline(REQUIRED).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_certificate_that_is_its_own_ca_secures_everything() {
    let (etcd, mut cluster) = prepared();
    cluster.start(REQUIRED);
    cluster.wait_leader(LONG, |_| true).await;
    cluster.start(OPTIONAL);
    cluster.start(2);
    cluster.wait_healthy(LONG).await;
    let encrypted = "SELECT count(*) FROM pg_stat_ssl JOIN pg_stat_replication USING (pid) WHERE ssl";
    wait_for(&cluster, Some("2".to_owned()), async || cluster.sql(REQUIRED, encrypted).await.ok()?[0][0].clone()).await;
    cluster.wait_log(REQUIRED, "restapi.ciphers 'RC4-MD5' allows no supported", LONG).await;
    assert!(accepts_suite(&cluster, REQUIRED, OTHER_SUITE), "a list without a supported suite is ignored");
    assert!(accepts_suite(&cluster, OPTIONAL, ALLOWED_SUITE) && !accepts_suite(&cluster, OPTIONAL, OTHER_SUITE));
    dcs_certificate_is_replaced(&cluster).await;
    client_certificates_are_required(&cluster).await;
    allowlist_is_reloaded(&cluster).await;
    rest_certificate_is_replaced(&cluster).await;
    replication_password_is_replaced(&cluster).await;
    secrets_are_hidden(&cluster).await;

    write_ctl_config(&cluster, &etcd, false);
    let refused = cluster.ctl(&["reload", "e2e", &cluster.members[REQUIRED].name, "--force"]);
    let message = stdout(&refused) + &stderr(&refused);
    assert!(message.contains("CertificateRequired"), "{message}");
    let (from, to) = (&cluster.members[REQUIRED].name, &cluster.members[OPTIONAL].name);
    let switchover = ["switchover", "e2e", "--leader", from, "--candidate", to, "--force"];
    write_ctl_config(&cluster, &etcd, true);
    let done = cluster.ctl(&switchover);
    let message = stdout(&done) + &stderr(&done);
    assert!(done.status.success() && message.contains("Successfully switched over"), "{message}");
    cluster.wait_leader(LONG, |now| now == OPTIONAL).await;
    cluster.wait_healthy(LONG).await;

    cluster.sql(OPTIONAL, "CREATE TABLE extra (id int)").await.unwrap();
    cluster.wait_healthy(LONG).await;
    let former = crash_with_extra_wal(&cluster).await;
    cluster.wait_healthy(LONG).await;
    assert!(cluster.count_in_log(former, "pg_rewind exit code=0") > 0, "{}", cluster.dump());
}
