//! `deploy/tls.yml`, the example of a production cluster: three members run from it, clients find the leader through
//! HAProxy, and all passwords are changed while a client writes.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use pgherd::config::yaml;
use serde_json::json;

use crate::e2e::etcd_nodes::EtcdNodes;
use crate::e2e::tls::{client, copy, make_certificate, text};
use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, pg_bin, stderr, stdout};
use crate::support::prerequisites::found_or_skip;
use crate::support::services::{Service, haproxy};

const EXAMPLE: &str = include_str!("../../../deploy/tls.yml");
const LONG: Duration = Duration::from_secs(60);

/// Replaces a member's file by the example, with the addresses and directories of this test.
fn use_example(cluster: &Cluster, etcd: &EtcdNodes, i: usize) {
    let directory = cluster.path("").display().to_string();
    let mut example = yaml::read(&EXAMPLE.replace("/etc/pgherd/tls/", &directory)).unwrap();
    example["etcd3"]["hosts"] = json!(etcd.addresses());
    cluster.reconfigure(i, |document| {
        for setting in [
            "/scope",
            "/name",
            "/restapi/listen",
            "/restapi/connect_address",
            "/postgresql/listen",
            "/postgresql/connect_address",
            "/postgresql/data_dir",
        ] {
            *example.pointer_mut(setting).unwrap() = document.pointer(setting).unwrap().clone();
        }
        for setting in ["bin_dir", "pgpass"] {
            example["postgresql"][setting] = document["postgresql"][setting].clone();
        }
        let sockets = &document["postgresql"]["parameters"]["unix_socket_directories"];
        example["postgresql"]["parameters"]["unix_socket_directories"] = sockets.clone();
        *document = example;
    });
}

/// A client that logs in with the present password of the superuser.
fn psql(cluster: &Cluster, port: u16, tls: &str) -> Command {
    let authority = text(cluster, "ca.pem");
    let server = format!("host=127.0.0.1 port={port} user=postgres dbname=postgres connect_timeout=2");
    let mut psql = Command::new(pg_bin().join("psql"));
    psql.args(["-XAtq", "-d", &format!("{server} sslmode={tls} sslrootcert={authority}")]);
    psql.env("PGPASSWORD", superuser_password(cluster));
    psql
}

fn superuser_password(cluster: &Cluster) -> String {
    fs::read_to_string(cluster.path("secrets/superuser")).unwrap().trim_end().to_owned()
}

/// Runs a statement as a client does. `None`: it failed.
fn sql(cluster: &Cluster, port: u16, tls: &str, statement: &str) -> Option<String> {
    let output = psql(cluster, port, tls).args(["-c", statement]).stdin(Stdio::null()).output().unwrap();
    output.status.success().then(|| stdout(&output).trim().to_owned())
}

/// Changes each password of the example. All members of this test read the same files. No write of a client fails.
async fn every_password_is_changed(cluster: &mut Cluster) {
    let leader = cluster.settled_leader(LONG).await;
    let port = cluster.members[leader].pg_port;
    // psql repeats the statement until it fails, and then ends.
    let mut client = psql(cluster, port, "verify-ca");
    let mut client = Service(client.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap());
    client.0.stdin.take().unwrap().write_all(b"UPDATE kept SET n = n + 1 \\watch 0.05\n").unwrap();
    for secret in ["replication", "rewind", "superuser", "restapi"] {
        let login = [
            ("PGUSER", "postgres".to_owned()),
            ("PGPASSWORD", superuser_password(cluster)),
            ("PGSSLMODE", "verify-ca".to_owned()),
            ("PGSSLROOTCERT", text(cluster, "ca.pem")),
        ];
        cluster.environment = login.map(|(name, value)| (name.to_owned(), value)).to_vec();
        let file = text(cluster, &format!("secrets/{secret}"));
        let output = cluster.ctl(&["rotate", secret, "--yes", "--within", "60", "--generate-into", &file]);
        assert!(output.status.success(), "{secret}: {}\n{}", stderr(&output), cluster.dump());
        assert_ne!(fs::read_to_string(&file).unwrap().trim_end(), PASSWORD);
    }
    cluster.environment.clear();
    cluster.wait_healthy(LONG).await;
    let count = || sql(cluster, port, "verify-ca", "SELECT n FROM kept");
    let mut before = None;
    let is_valid = async || {
        before = count();
        before.is_some()
    };
    cluster.until("a login with the new password", LONG, is_valid).await;
    let has_written = async || count().is_some_and(|now| before.as_ref() != Some(&now));
    cluster.until("another write of the client", LONG, has_written).await;
    assert!(client.0.try_wait().unwrap().is_none(), "a write failed while the passwords were changed");
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_run_from_the_example_with_tls() {
    let program = Some(Path::new("/usr/sbin/haproxy")).filter(|path| path.exists());
    let Some(program) = found_or_skip(program, "/usr/sbin/haproxy", "haproxy") else { return };
    let mut cluster = Cluster::new(Store::External, &[AgentKind::Pgherd; 3], json!({}));
    make_certificate(&cluster, "node");
    copy(&cluster, "node.pem", "ca.pem");
    cluster.make_dir("secrets");
    for name in ["restapi", "superuser", "replication", "rewind"] {
        let file = format!("secrets/{name}");
        cluster.write(&file, PASSWORD);
        fs::set_permissions(cluster.path(&file), fs::Permissions::from_mode(0o600)).unwrap();
    }
    let etcd = EtcdNodes::start_with(3, &[], Some(["node.pem", "node.key", "ca.pem"].map(|name| text(&cluster, name))));
    (0..3).for_each(|i| use_example(&cluster, &etcd, i));
    // The operator's commands read the file of a member, too.
    copy(&cluster, "n0.yml", "ctl.yml");
    cluster.over_tls = Some(client(&cluster, "ca.pem", None));
    (0..3).for_each(|i| cluster.start(i));

    let leader = cluster.settled_leader(LONG).await;
    let (_haproxy, port, _) = haproxy(&cluster, program);
    let writes = async |statement: &str| {
        let done = async || sql(&cluster, port, "verify-ca", statement).is_some();
        cluster.until("a write through HAProxy", LONG, done).await;
    };
    writes("CREATE TABLE IF NOT EXISTS kept AS SELECT 1 AS n").await;
    // The example has quorum mode, in which only a member of the quorum can take over.
    let has_quorum = async || stdout(&cluster.ctl(&["list"])).matches("Quorum Standby").count() == 2;
    cluster.until("both replicas in the quorum", LONG, has_quorum).await;
    cluster.switch_to((leader + 1) % 3, LONG).await;
    writes("UPDATE kept SET n = 2").await;

    assert_eq!(sql(&cluster, port, "disable", "SELECT 1"), None, "PostgreSQL accepts a connection without TLS");
    let (code, _) = cluster.request("POST", leader, "/restart", &json!({})).await.unwrap();
    assert_eq!(code, 401, "a command needs the login");
    every_password_is_changed(&mut cluster).await;
}
