//! No other user of the host gets into PostgreSQL without a password, whichever way the cluster was created.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::json;

use crate::support::harness::{AgentKind, Cluster, Store, pg_bin};
use crate::support::prerequisites::found_or_skip;

const LONG: Duration = Duration::from_secs(60);

/// The user and group `nobody` on Debian.
const NOBODY: &str = "65534";

fn may_change_user() -> bool {
    let is_root = nix::unistd::geteuid().is_root();
    found_or_skip(is_root.then_some(()), "the right to act as another user: run as root", "sudo").is_some()
}

/// Restores data whose own access rules let everybody in.
const RESTORE: &str = r#"for a in "$@"; do case "$a" in --datadir=*) d="${a#--datadir=}";; esac; done
exec BIN/initdb -U postgres -A trust -N -D "$d" > initdb.log
"#;

/// Works with the new cluster for as long as the file `go` is missing.
const POST: &str = r#"BIN/psql -X -d "$1" -v ON_ERROR_STOP=1 -c 'CREATE ROLE app' || exit 9
touch begun
while [ ! -e go ]; do sleep 0.1; done
"#;

/// A cluster with one member, whose Unix socket every user of the host can reach.
fn cluster() -> Cluster {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 5});
    let cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd], settings);
    fs::set_permissions(cluster.path(""), fs::Permissions::from_mode(0o755)).unwrap();
    cluster
}

/// The host names with which another user of the host gets in as the superuser, without a password.
fn open_doors(cluster: &Cluster) -> Vec<String> {
    let port = cluster.members[0].pg_port.to_string();
    let hosts = [cluster.path("").display().to_string(), "127.0.0.1".to_owned()];
    let gets_in = |host: &String| {
        let mut command = Command::new("setpriv");
        command.args(["--reuid", NOBODY, "--regid", NOBODY, "--clear-groups"]).arg(pg_bin().join("psql"));
        command.args(["-X", "-w", "-h", host, "-p", &port, "-U", "postgres", "-d", "postgres", "-c", "SELECT 1"]);
        command.env_clear().current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.status().unwrap().success()
    };
    hosts.into_iter().filter(gets_in).collect()
}

/// The lines of `pg_hba` in a configuration, or in a text that contains one.
fn access_rules(text: &str) -> Vec<String> {
    let rules = text.lines().map(str::trim).skip_while(|line| *line != "pg_hba:").skip(1);
    let rules = rules.filter(|line| !line.starts_with('#')).map_while(|line| line.strip_prefix("- "));
    rules.map(|rule| rule.trim_matches('\'').to_owned()).collect()
}

/// The rules in everything that people copy, by the place.
fn published_rules() -> Vec<(&'static str, Vec<String>)> {
    let printed = |option: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pgherd"));
        let variables = [("SCOPE", "demo"), ("ETCD3_HOST", "127.0.0.1:2379"), ("PATH", "/usr/bin:/bin")];
        let passwords = ["SUPERUSER", "STANDBY"].map(|user| (format!("PGPASSWORD_{user}"), "secret"));
        let output = command.arg(option).env_clear().envs(variables).envs(passwords).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let texts = [
        ("guide", include_str!("../../../docs/installation.md").to_owned()),
        ("package", include_str!("../../../deploy/main.yml").to_owned()),
        ("package with TLS", include_str!("../../../deploy/tls.yml").to_owned()),
        ("Kubernetes", include_str!("../../../deploy/kubernetes/cluster.yml").to_owned()),
        ("sample", printed("--generate-sample-config")),
        ("Spilo", printed("--spilo-config")),
    ];
    texts.map(|(place, text)| (place, access_rules(&text))).into()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_lets_no_other_user_of_the_host_in() {
    if !may_change_user() {
        return;
    }
    let mut cluster = cluster();
    // Without `postgresql.pg_hba`, the rules of `initdb` apply, and these are appended.
    cluster.reconfigure(0, |document| {
        document["postgresql"].as_object_mut().unwrap().remove("pg_hba");
        document["bootstrap"]["pg_hba"] = json!(["host all all 127.0.0.1/32 scram-sha-256"]);
    });
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    assert_eq!(open_doors(&cluster), [""; 0], "{}", fs::read_to_string(cluster.path("data-n0/pg_hba.conf")).unwrap());

    let open = vec!["local all all trust".to_owned(), "host all all 127.0.0.1/32 trust".to_owned()];
    for (place, rules) in [("test", open)].into_iter().chain(published_rules()) {
        assert!(!rules.is_empty(), "{place}: no rules found");
        // `hostssl` needs a certificate, which makes no difference here.
        let rules: Vec<String> = rules.iter().map(|rule| rule.replace("hostssl", "host")).collect();
        cluster.reconfigure(0, |document| document["postgresql"]["pg_hba"] = json!(rules));
        cluster.signal_agent(0, "HUP");
        let is_written = async || {
            let file = fs::read_to_string(cluster.path("data-n0/pg_hba.conf")).unwrap_or_default();
            let query = "SELECT pg_conf_load_time() > (pg_stat_file('pg_hba.conf')).modification";
            let is_loaded = cluster.sql(0, query).await.is_ok_and(|rows| rows[0][0].as_deref() == Some("t"));
            rules.iter().all(|rule| file.contains(rule)) && is_loaded
        };
        cluster.until("the new rules", LONG, is_written).await;
        assert_eq!(open_doors(&cluster).len(), if place == "test" { 2 } else { 0 }, "{place}: {rules:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_data_let_nobody_in_before_the_passwords_are_set() {
    if !may_change_user() {
        return;
    }
    let mut cluster = cluster();
    for (name, text) in [("restore", RESTORE), ("post", POST)] {
        cluster.write_script(name, text);
    }
    cluster.reconfigure(0, |document| {
        document["bootstrap"]["method"] = "restored".into();
        document["bootstrap"]["restored"] = json!({"command": "sh restore"});
        document["bootstrap"]["post_bootstrap"] = "sh post".into();
    });
    cluster.start(0);
    let mut tries = 0;
    while !cluster.path("begun").exists() || tries < 20 {
        assert_eq!(open_doors(&cluster), [""; 0], "{}", cluster.dump());
        assert!(!cluster.agent_has_ended(0) && tries < 2_000, "{}", cluster.dump());
        tries += 1;
    }
    cluster.write("go", "");
    cluster.wait_leader(LONG, |_| true).await;
    assert_eq!(open_doors(&cluster), [""; 0]);
    let rows = cluster.sql(0, "SELECT count(*) FROM pg_roles WHERE rolname IN ('app', 'replicator')").await.unwrap();
    assert_eq!(rows[0][0].as_deref(), Some("2"));
}
