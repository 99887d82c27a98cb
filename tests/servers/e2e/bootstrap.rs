//! Clusters that are not created by `initdb`: from a backup that is recovered to a point in time, and from a server
//! that runs already.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::json;

use crate::e2e::interrupted_bootstrap::copies;
use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, as_user, free_port, pg_bin};

const LONG: Duration = Duration::from_secs(60);

fn settings() -> serde_json::Value {
    json!({
        "ttl": 15, "loop_wait": 1, "retry_timeout": 6,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB"}}
    })
}

/// A PostgreSQL server that was created and started without an agent.
struct UnmanagedServer<'a> {
    cluster: &'a Cluster,
    directory: PathBuf,
    port: u16,
}

impl<'a> UnmanagedServer<'a> {
    fn start(cluster: &'a Cluster, name: &str, port: u16, password: &str, parameters: &[&str]) -> Self {
        let server = Self { cluster, directory: cluster.path(name), port };
        cluster.write("password", password);
        let directory = server.directory.display().to_string();
        let file = format!("--pwfile={}", cluster.path("password").display());
        let auth = ["--auth-local=trust", "--auth-host=scram-sha-256"];
        server.run("initdb", &["-N", "-k", "-U", "postgres", auth[0], auth[1], &file, "-D", &directory]);
        let socket = cluster.path("").display().to_string();
        let mut text = fs::read_to_string(server.directory.join("postgresql.conf")).unwrap();
        text += &format!("port = {port}\nlisten_addresses = '127.0.0.1'\nunix_socket_directories = '{socket}'\n");
        text += "shared_buffers = 16MB\nfsync = off\n";
        text += &parameters.join("\n");
        cluster.write(&format!("{name}/postgresql.conf"), &text);
        let log = cluster.path(&format!("{name}-server.log")).display().to_string();
        server.run("pg_ctl", &["start", "-w", "-D", &directory, "-l", &log]);
        server
    }

    fn run(&self, program: &str, args: &[&str]) {
        let mut command: Command = as_user(&pg_bin().join(program));
        let out = fs::File::create(self.cluster.path("server.log")).unwrap();
        command.args(args).current_dir(self.cluster.path("")).stdin(Stdio::null());
        let status = command.stdout(out.try_clone().unwrap()).stderr(out).status().unwrap();
        assert!(status.success(), "{program} {args:?}\n{}", self.cluster.log_of("server"));
    }

    fn sql(&self, statements: &[&str]) {
        let (socket, port) = (self.cluster.path("").display().to_string(), self.port.to_string());
        let mut args = vec!["-X", "-v", "ON_ERROR_STOP=1", "-h", &socket, "-p", &port, "-U", "postgres"];
        statements.iter().for_each(|statement| args.extend(["-c", statement]));
        self.run("psql", &args);
    }
}

/// The value of a key in etcd. Empty: the key does not exist.
fn key(cluster: &Cluster, name: &str) -> String {
    cluster.etcdctl(&["get", "--print-value-only", &cluster.key(name)]).trim().to_owned()
}

async fn text(client: &tokio_postgres::Client, query: &str) -> String {
    client.query_one(query, &[]).await.unwrap().get(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_server_is_adopted_without_a_restart() {
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings());
    let server = UnmanagedServer::start(&cluster, "data-n0", cluster.members[0].pg_port, PASSWORD, &[]);
    server.sql(&[
        "CREATE ROLE replicator REPLICATION LOGIN PASSWORD 'rep-pass'",
        "CREATE ROLE rewinder LOGIN PASSWORD 'rewind-pass'",
        "CREATE TABLE t AS SELECT generate_series(1, 10) AS id",
    ]);
    let postmaster = cluster.postmaster(0).unwrap();
    let (client, connection) = tokio_postgres::connect(&cluster.dsn(0), tokio_postgres::NoTls).await.unwrap();
    let connection = tokio::spawn(connection);
    client
        .batch_execute("CREATE TEMP TABLE mine AS SELECT 'kept' AS word; BEGIN; INSERT INTO t VALUES (11)")
        .await
        .unwrap();
    let backend = text(&client, "SELECT pg_backend_pid()::text").await;

    cluster.start(0);
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, 0);
    let system_id = text(&client, "SELECT system_identifier::text FROM pg_control_system()").await;
    // The agent leads before it has written the other keys.
    let is_written = || key(&cluster, "initialize") == system_id && key(&cluster, "config").contains("\"loop_wait\":1");
    cluster.until("the cluster's keys", LONG, async || is_written()).await;
    // Parameters that need a restart are reported as pending; the agent does not restart the server by itself.
    let waits = async || cluster.status(0).await.is_some_and(|status| status["pending_restart"] == true);
    cluster.until("a pending restart", LONG, waits).await;
    cluster.start(1);
    cluster.wait_healthy(LONG).await;

    client.batch_execute("COMMIT").await.unwrap();
    assert_eq!(text(&client, "SELECT word FROM mine").await, "kept");
    assert_eq!(text(&client, "SELECT pg_backend_pid()::text").await, backend);
    assert_eq!(cluster.postmaster(0), Some(postmaster));
    assert!(!connection.is_finished());
    let copied = async || {
        let rows = cluster.sql(1, "SELECT count(*) FROM t").await;
        rows.is_ok_and(|rows| rows[0][0].as_deref() == Some("11"))
    };
    cluster.until("the row on the replica", LONG, copied).await;
    assert_eq!(cluster.count_in_log(0, "postmaster pid="), 0, "the agent started a server\n{}", cluster.dump());
}

/// Restores the backup. With the option `--to` it also writes its own recovery settings.
const RESTORE: &str = r#"echo "restore $*" >> calls
for a in "$@"; do case "$a" in
  --to=*) d="${a#--to=}"; own=1;; --datadir=*) d="${a#--datadir=}";; esac; done
mkdir -p -m 700 "$d" && cp -r base/. "$d" || exit 1
if [ -n "$own" ]; then
  echo "restore_command = 'cp $PWD/archive/%f %p'" >> "$d/postgresql.auto.conf"
  echo "recovery_target_name = 'here'" >> "$d/postgresql.auto.conf"
  echo "recovery_target_action = 'promote'" >> "$d/postgresql.auto.conf"
  touch "$d/recovery.signal"
fi
"#;

/// Records its arguments, connects with them, and succeeds only if the first one is `fine`.
const POST: &str = r#"echo "post $*" >> calls
psql -X -d "$2" -v ON_ERROR_STOP=1 -c 'CREATE ROLE app' || exit 9
[ "$1" = fine ]
"#;

/// Makes a base backup, and a WAL archive that contains changes after the recovery target.
fn backup(cluster: &Cluster) {
    for name in ["archive", "base"] {
        cluster.make_dir(name);
    }
    let archive = cluster.path("archive").display().to_string();
    let command = format!("archive_command = 'cp %p {archive}/%f'");
    // A higher `max_connections` than in the new cluster: recovery must still be able to start.
    let parameters = ["archive_mode = on", &command, "max_connections = 120"];
    let port = free_port();
    let server = UnmanagedServer::start(cluster, "source", port, "another password", &parameters);
    server.sql(&["CREATE TABLE t AS SELECT 'base' AS word"]);
    let (base, socket, port) =
        (cluster.path("base").display().to_string(), cluster.path("").display().to_string(), port.to_string());
    server
        .run("pg_basebackup", &["-D", &base, "-X", "none", "-c", "fast", "-h", &socket, "-p", &port, "-U", "postgres"]);
    server.sql(&[
        "INSERT INTO t VALUES ('before')",
        "SELECT pg_create_restore_point('here')",
        "INSERT INTO t VALUES ('after')",
        "SELECT pg_switch_wal()",
    ]);
    server.run("pg_ctl", &["stop", "-w", "-m", "fast", "-D", &server.directory.display().to_string()]);
}

fn calls(cluster: &Cluster) -> Vec<String> {
    let text = fs::read_to_string(cluster.path("calls")).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// `post_bootstrap` fails: the data directory is set aside and the `initialize` key is removed.
async fn a_failing_script_undoes_the_bootstrap(cluster: &mut Cluster, data_dir: &Path) {
    let to = data_dir.display().to_string();
    cluster.reconfigure(0, |document| {
        document["bootstrap"]["method"] = "pitr".into();
        document["bootstrap"]["pitr"] =
            json!({"command": "sh restore", "no_params": true, "keep_existing_recovery_conf": true, "to": to});
        document["bootstrap"]["post_bootstrap"] = "sh post refused".into();
    });
    cluster.start(0);
    cluster.wait_log(0, "Failed to bootstrap cluster", LONG).await;
    cluster.wait_agent_ended(0, LONG).await;
    let recorded = calls(cluster);
    assert_eq!(recorded[0], format!("restore --to={to}"));
    assert!(recorded[1].starts_with("post refused dbname=postgres user=postgres host="), "{recorded:?}");
    assert!(!recorded[1].contains(PASSWORD), "{recorded:?}");
    let log = cluster.log(0);
    for line in [
        "Running custom bootstrap script: sh restore",
        "post_init script sh post refused returned non-zero code 1",
        "removing initialize key after failed attempt to bootstrap the cluster",
    ] {
        assert!(log.contains(line), "{line}\n{log}");
    }
    assert_eq!(key(cluster, "initialize"), "");
    let copy = copies(cluster, 0).pop().unwrap();
    assert!(!data_dir.exists() && copy.join("PG_VERSION").exists(), "{log}");
    assert!(!copy.join("postmaster.pid").exists(), "the server was left running");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_bootstrapped_by_point_in_time_recovery() {
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings());
    cluster.write("restore", RESTORE);
    cluster.write("post", POST);
    backup(&cluster);
    let data_dir = cluster.path("data-n0");
    a_failing_script_undoes_the_bootstrap(&mut cluster, &data_dir).await;

    let archive = cluster.path("archive").display().to_string();
    cluster.reconfigure(0, |document| {
        document["bootstrap"]["pitr"] = json!({
            "command": "sh restore", "from": "x y",
            "recovery_conf": {
                "recovery_target_name": "here", "recovery_target_action": "promote",
                "recovery_target_timeline": "latest", "restore_command": format!("cp {archive}/%f %p"),
            },
        });
        document["bootstrap"]["post_bootstrap"] = "sh post fine".into();
        // Without `postgresql.pg_hba` the file from the backup stays in use.
        document["postgresql"].as_object_mut().unwrap().remove("pg_hba");
        document["bootstrap"]["pg_hba"] = json!(["host all all 127.9.9.9/32 reject"]);
        document["postgresql"]["callbacks"] =
            json!({"on_start": "sh record", "on_reload": "sh record", "on_restart": "sh record"});
    });
    cluster.write("record", "echo \"$*\" >> events\n");
    cluster.start(0);
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, 0);
    let recorded = calls(&cluster);
    assert_eq!(recorded[2], format!("restore --scope=e2e --datadir={} --from=x y", data_dir.display()));
    let rows = cluster.sql(0, "SELECT word FROM t ORDER BY word").await.unwrap();
    cluster.assert_rows(rows, [[Some("base".to_owned())], [Some("before".to_owned())]]);
    let rows = cluster.sql(0, "SELECT rolname FROM pg_roles WHERE rolname IN ('app', 'replicator')").await.unwrap();
    assert_eq!(rows.len(), 2);
    let settings = "SELECT current_setting('max_connections'), current_setting('hot_standby'), \
                    current_setting('recovery_target_name')";
    let rows = cluster.sql(0, settings).await.unwrap();
    assert_eq!(rows, [["100", "on", ""].map(|value| Some(value.to_owned()))]);

    // No settings of the recovery are left.
    let hba = fs::read_to_string(data_dir.join("pg_hba.conf")).unwrap();
    assert!(hba.contains("PostgreSQL Client Authentication") && hba.contains("127.9.9.9/32 reject"), "{hba}");
    assert!(!hba.contains("samehost trust"), "{hba}");
    assert!(!data_dir.join("recovery.signal").exists());
    let conf = fs::read_to_string(data_dir.join("postgresql.conf")).unwrap();
    assert!(!conf.contains("recovery_target_name"), "{conf}");

    cluster.start(1);
    cluster.wait_healthy(LONG).await;
    cluster.sql(0, "INSERT INTO t VALUES ('new')").await.unwrap();
    let copied = async || {
        let rows = cluster.sql(1, "SELECT count(*) FROM t").await;
        rows.is_ok_and(|rows| rows[0][0].as_deref() == Some("3"))
    };
    cluster.until("the rows on the replica", LONG, copied).await;
    // The failed attempt may have left the history file of its timeline in the archive.
    assert!(cluster.timeline(0).await > 1, "{}", cluster.dump());
    let status = cluster.status(0).await.unwrap();
    assert!(status["pending_restart"].is_null(), "{status}");
    let events = || fs::read_to_string(cluster.path("events")).unwrap_or_default();
    cluster.until("the callback", LONG, async || events().ends_with('\n')).await;
    assert_eq!(events(), "on_start primary e2e\n");
}

/// An operator restored a backup by hand, with its own recovery settings. The DCS has no keys of the cluster yet.
#[tokio::test(flavor = "multi_thread")]
async fn data_restored_by_hand_are_not_changed_before_their_recovery_has_ended() {
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd], settings());
    cluster.write("restore", RESTORE);
    backup(&cluster);
    let (data_dir, port) = (cluster.path("data-n0"), cluster.members[0].pg_port);
    let mut restore = as_user(Path::new("/bin/sh"));
    restore.args(["restore", &format!("--to={}", data_dir.display())]).current_dir(cluster.path(""));
    assert!(restore.status().unwrap().success());
    let files = || {
        let names = ["recovery.signal", "postgresql.auto.conf", "postgresql.conf", "backup_label"];
        names.map(|name| fs::read_to_string(data_dir.join(name)).ok())
    };
    let before = files();
    cluster.start(0);
    cluster.wait_agent_ended(0, LONG).await;
    let log = cluster.log(0);
    let final_message = log.lines().rfind(|line| line.contains(" CRITICAL: ")).unwrap_or_default();
    for words in ["recovery.signal", "restored by hand", "pg_ctl", "keep_existing_recovery_conf"] {
        assert!(final_message.contains(words), "{words}\n{log}");
    }
    assert_eq!((files(), key(&cluster, "initialize").as_str()), (before, ""), "{log}");

    // The first solution that the message proposes.
    let server = UnmanagedServer { cluster: &cluster, directory: data_dir.clone(), port };
    let (directory, server_log) = (data_dir.display().to_string(), cluster.path("by-hand.log").display().to_string());
    server.run("pg_ctl", &["start", "-w", "-D", &directory, "-l", &server_log, "-o", &format!("-p {port}")]);
    // PostgreSQL removes `recovery.signal` before it accepts writes.
    let dsn = format!("host={} port={port} user=postgres dbname=postgres", cluster.path("").display());
    let is_over = async || {
        let Ok((client, connection)) = tokio_postgres::connect(&dsn, tokio_postgres::NoTls).await else { return false };
        tokio::spawn(connection);
        text(&client, "SELECT pg_is_in_recovery()::text").await == "false"
    };
    cluster.until("the end of the recovery", LONG, is_over).await;
    assert!(!data_dir.join("recovery.signal").exists());
    server.sql(&[
        &format!("ALTER ROLE postgres PASSWORD '{PASSWORD}'"),
        "CREATE ROLE replicator REPLICATION LOGIN PASSWORD 'rep-pass'",
        "CREATE ROLE rewinder LOGIN PASSWORD 'rewind-pass'",
    ]);
    cluster.start(0);
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, 0);
    let rows = cluster.sql(0, "SELECT word FROM t ORDER BY word").await.unwrap();
    cluster.assert_rows(rows, [[Some("base".to_owned())], [Some("before".to_owned())]]);
}
