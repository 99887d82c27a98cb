//! Backups by pgBackRest: scheduled ones, one that reads a replica, and what is restored from them: a replica, and
//! another cluster as of an earlier time. Backups by a script of the operator.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};

use crate::e2e::doctor::wait_findings;
use crate::e2e::object_store::engine_calls;
use crate::support::harness::{AgentKind, Cluster, Store, as_user, free_port, stderr, stdout};
use crate::support::small_disk::SmallDisk;

const LONG: Duration = Duration::from_secs(90);

/// Keeps copies of the server and its WAL in a directory.
pub const SCRIPT: &str = r#"
set -e
cd "$COPIES"
case "$1" in
create) rm -rf new
        BIN/pg_basebackup -X none -c fast -D new
        mv new "copy$$"
        echo "{\"name\": \"copy$$\", \"ended\": $(date +%s)}" >>list ;;
list) touch list; cat list ;;
verify) for copy in copy*; do BIN/pg_verifybackup -n "$copy"; done ;;
restore) cp -a "$2/." "$3" ;;
push) mkdir -p wal; cp "$2" "wal/$3.new"; mv "wal/$3.new" "wal/$3" ;;
get) cp "wal/$2" "$3" ;;
esac
"#;

/// What a member knows about the backups and the work in the repository.
async fn backup_state(cluster: &Cluster, i: usize) -> Value {
    let response = cluster.get(i, "/backup").await.unwrap_or_default().1;
    serde_json::from_str(&response).unwrap_or_default()
}

pub async fn backups(cluster: &Cluster, i: usize) -> Vec<Value> {
    backup_state(cluster, i).await["backups"].as_array().cloned().unwrap_or_default()
}

pub async fn count(cluster: &Cluster, i: usize) -> String {
    let rows = cluster.sql(i, "SELECT count(*) FROM t").await;
    rows.map_or_else(|error| error, |rows| rows[0][0].clone().unwrap_or_default())
}

/// A new CA for certificates of this test.
pub fn certificate_authority() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "ca");
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Configures the servers through which backups read the first two members. Each accepts only its own certificate.
fn configure_servers(cluster: &Cluster) {
    let ca = certificate_authority();
    cluster.write("ca.crt", &ca.pem());
    for i in 0..2 {
        let (name, key) = (&cluster.members[i].name, KeyPair::generate().unwrap());
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name.as_str());
        let [certfile, keyfile] = [format!("{name}.crt"), format!("{name}.key")];
        cluster.write(&certfile, &params.signed_by(&key, &ca).unwrap().pem());
        cluster.write(&keyfile, &key.serialize_pem());
        // pgBackRest refuses a key that others can read.
        std::fs::set_permissions(cluster.path(&keyfile), std::fs::Permissions::from_mode(0o600)).unwrap();
        cluster.reconfigure(i, |config| {
            config["backup"]["server"] = json!({
                "listen": format!("localhost:{}", free_port()), "cafile": cluster.path("ca.crt"),
                "certfile": cluster.path(&certfile), "keyfile": cluster.path(&keyfile),
            });
        });
    }
}

/// The second member is a replica that was created from a backup.
async fn a_reinitialization_keeps_equal_files(cluster: &Cluster) {
    cluster.run_ctl(&["reinit", "e2e", "n1", "--force", "--wait"]);
    let is_restored = async || cluster.count_in_log(1, "replica has been created using backup") == 2;
    cluster.until("the second restore of the replica", LONG, is_restored).await;
    // pgBackRest has found the old files, and copied only those that differ.
    assert_eq!(cluster.count_in_log(1, "Removing data directory"), 0, "{}", cluster.dump());
}

/// The first member leads, and the second one is a replica.
async fn a_backup_reads_the_replica(cluster: &Cluster) {
    // The replica refuses the leader's certificate. The backup is made nevertheless.
    let is_refused = async || {
        cluster.run_ctl(&["backup", "create"]);
        cluster.count_in_log(0, "access denied") > 0
    };
    cluster.until("a refused certificate", LONG, is_refused).await;
    assert!(backups(cluster, 0).await.last().unwrap()["read_from"].is_null());

    cluster.reconfigure(1, |config| config["backup"]["server"]["clients"] = json!(["n0"]));
    cluster.signal_agent(1, "HUP");
    let reads_replica = async || {
        cluster.run_ctl(&["backup", "create"]);
        backups(cluster, 0).await.last().unwrap()["read_from"] == "n1"
    };
    cluster.until("a backup that reads the replica", LONG, reads_replica).await;
    let name = backups(cluster, 0).await.last().unwrap()["name"].as_str().unwrap().to_owned();
    let details = cluster.run_ctl(&["backup", "info", &name]);
    assert!(details.contains("Read from      n1"), "{details}");
    // pgBackRest has recorded it, too.
    let config = format!("--config={}", cluster.path("data-n0.pgbackrest/pgbackrest.conf").display());
    let manifest = format!("backup/e2e/{name}/backup.manifest");
    let mut command = as_user(Path::new("pgbackrest"));
    let output =
        command.args([config.as_str(), "--stanza=e2e", "repo-get", &manifest]).current_dir("/").output().unwrap();
    assert!(stdout(&output).contains("option-backup-standby=true"), "{}{}", stdout(&output), stderr(&output));
    // The leader has no server: nothing reads it, and the next leader must not inherit a session with its locks.
    let has_server = |name: &str| {
        let config = std::fs::read_to_string(cluster.path(&format!("{name}.yml"))).unwrap();
        let config: Value = serde_json::from_str(&config).unwrap();
        std::net::TcpStream::connect(config["backup"]["server"]["listen"].as_str().unwrap()).is_ok()
    };
    assert!(has_server("n1") && !has_server("n0"));
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_are_taken_and_restored_as_a_replica_and_as_another_cluster() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 3], settings);
    cluster.make_dir("repository");
    cluster.write("key", "a long passphrase\n");
    let (repository, key) = (cluster.path("repository"), cluster.path("key"));
    for i in 0..3 {
        cluster.reconfigure(i, |config| {
            config["backup"] =
                json!({"engine": "pgbackrest", "repository": repository, "encryption_key_file": key, "process_max": 2});
            // pgBackRest connects through the socket and has to use the password.
            config["postgresql"]["pg_hba"][0] = "local all all scram-sha-256".into();
        });
    }
    configure_servers(&cluster);
    cluster.reconfigure(0, |config| config["postgresql"]["parameters"]["log_replication_commands"] = "on".into());

    // The agent takes the first backup without a request.
    cluster.start(0);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    cluster.sql(0, "CREATE TABLE t AS SELECT generate_series(1, 1000) AS id").await.unwrap();
    cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;
    assert_eq!(backups(&cluster, 0).await[0]["kind"], "full");
    cluster.until("the backup in `list`", LONG, async || cluster.run_ctl(&["list"]).contains("Backup: full, ")).await;

    // An operator requests another one.
    let created = cluster.run_ctl(&["backup", "create"]);
    assert!(created.contains("(incremental) is complete"), "{created}");
    let listed: Value = serde_json::from_str(&cluster.run_ctl(&["backup", "list", "-f", "json"])).unwrap();
    assert_eq!(listed["backups"].as_array().unwrap().len(), 2, "{listed}");
    let [first, second] = [0, 1].map(|index| listed["backups"][index]["name"].as_str().unwrap());
    let details: Value = serde_json::from_str(&cluster.run_ctl(&["backup", "info", second, "-f", "json"])).unwrap();
    assert_eq!((&details["needs"], &details["backup"]), (&json!([first]), &listed["backups"][1]), "{details}");
    let written = cluster.run_ctl(&["backup", "show-config"]);
    assert!(written.contains("repo1-cipher-pass=***") && !written.contains("a long passphrase"), "{written}");
    cluster.run_ctl(&["backup", "verify"]);
    cluster.run_ctl(&["backup", "expire"]);
    let info = std::fs::read(repository.join("backup/e2e/backup.info")).unwrap();
    assert!(String::from_utf8(info).is_err(), "the repository can be read without its key");

    // A replica is created from the backup and then streams the newer changes.
    cluster.sql(0, "INSERT INTO t SELECT generate_series(1001, 1100)").await.unwrap();
    cluster.start(1);
    cluster.wait_log(1, "replica has been created using backup", LONG).await;
    cluster.until("the rows on the replica", LONG, async || count(&cluster, 1).await == "1100").await;
    a_reinitialization_keeps_equal_files(&cluster).await;
    // The leader has sent only the WAL since the backup.
    assert!(cluster.count_in_log(0, "START_REPLICATION") > 0 && cluster.count_in_log(0, "BASE_BACKUP") == 0);
    let refused = cluster.request("POST", 1, "/backup", &json!({})).await.unwrap();
    assert_eq!(refused.0, 409, "{refused:?}");
    a_backup_reads_the_replica(&cluster).await;

    // Another cluster is restored to a time before a mistake.
    let now = "SELECT to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US+00')";
    // pgBackRest compares whole seconds: the target time must be at least one second after the end of the backup.
    let last = backups(&cluster, 0).await.last().unwrap()["ended"].as_i64().unwrap();
    cluster.until("a later second", LONG, async || jiff::Timestamp::now().as_second() > last + 1).await;
    let before = cluster.sql(0, now).await.unwrap()[0][0].clone().unwrap();
    cluster.sql(0, "DELETE FROM t WHERE id > 10").await.unwrap();
    // This also archives the WAL up to now, without which the recovery would end before its target.
    let settings = cluster.run_ctl(&["clone", "e2e", "restored", "--to", &before]);
    let settings = pgherd::config::yaml::read(&settings).unwrap();
    cluster.reconfigure(2, |config| {
        config["scope"] = settings["scope"].clone();
        config["bootstrap"]["method"] = settings["bootstrap"]["method"].clone();
        config["bootstrap"]["backup"] = settings["bootstrap"]["backup"].clone();
    });
    cluster.start(2);
    let leads = async || cluster.get(2, "/primary").await.is_some_and(|(code, _)| code == 200);
    cluster.until("the restored cluster", LONG, leads).await;
    // Both are due as soon as another minute has begun since the full backup at the start of the test.
    let lines = ["full", "test"].map(|kind| json!({"cron": "* * * * *", "type": kind}));
    let schedule = json!({"backup": {"schedule": lines}});
    cluster.patch_config(0, &schedule).await;
    assert_eq!((count(&cluster, 2).await, count(&cluster, 0).await), ("1100".to_owned(), "10".to_owned()));
    // The restored cluster has its own stanza in the repository.
    cluster.until("its own backup", LONG, async || backups(&cluster, 2).await.len() == 1).await;
    assert!(repository.join("backup/restored").is_dir());
    // The recovery of a new cluster beside the old one must not create tablespaces. After that they are allowed.
    cluster.make_dir("space");
    let create = format!("CREATE TABLESPACE space LOCATION '{}'", cluster.path("space").display());
    cluster.sql(2, &create).await.unwrap();
    scheduled_work_is_done(&cluster).await;
}

/// Full backups and tests are scheduled.
async fn scheduled_work_is_done(cluster: &Cluster) {
    let is_scheduled = |backup: &Value| backup["kind"] == "full" && backup["read_from"] == "n1";
    let is_made = async || backups(cluster, 0).await.iter().any(is_scheduled);
    cluster.until("the scheduled backup, which reads the replica", LONG, is_made).await;
    // A backup that is due goes before a test, and with one in every minute, slow ones leave no time for it.
    cluster.patch_config(0, &json!({"backup": {"schedule": [{"cron": "* * * * *", "type": "test"}]}})).await;
    let is_tested = |backup: &Value| backup["drill"]["at"].is_i64() && backup["drill"]["problem"].is_null();
    let has_test = async || backups(cluster, 0).await.iter().any(is_tested);
    cluster.until("the scheduled test of a backup", LONG, has_test).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unusable_repository_is_reported_and_does_not_disturb_the_cluster() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], settings);
    cluster.write("file", "this is no directory");
    let repository = cluster.path("file");
    for i in 0..2 {
        cluster.reconfigure(i, |config| {
            config["backup"] = json!({"engine": "pgbackrest", "repository": repository});
            config["bootstrap"]["method"] = "backup".into();
        });
    }
    // When the configured restore fails, the agent must not create an empty cluster instead.
    cluster.start(0);
    cluster.wait_log(0, "Failed to bootstrap cluster", LONG).await;
    cluster.wait_agent_ended(0, LONG).await;
    assert!(!cluster.path("data-n0/PG_VERSION").exists());
    (0..2).for_each(|i| cluster.reconfigure(i, |config| config["bootstrap"]["method"] = "initdb".into()));

    cluster.start(0);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    cluster.start(1);
    cluster.wait_healthy(LONG).await;
    cluster
        .until("the warning in `list --check`", LONG, async || {
            stderr(&cluster.ctl(&["list", "--check"])).contains("there is no backup: the repository cannot be used")
        })
        .await;
    wait_findings(&cluster, &[("backup", "warning", "the repository cannot be used")]).await;
    assert_eq!(cluster.ctl(&["backup", "create"]).status.code(), Some(1));
    cluster.kill_agent(0);
    cluster.kill_postmaster(0);
    cluster.wait_leader(LONG, |leader| leader == 1).await;
    a_script_replaces_the_engine(&cluster).await;
}

/// The second member leads. It is reconfigured while it is running.
async fn a_script_replaces_the_engine(cluster: &Cluster) {
    let script = cluster.write_script("backup.sh", SCRIPT);
    cluster.make_dir("copies");
    let command = |args: &str| format!("sh {} {args}", script.display());
    cluster.reconfigure(1, |config| {
        config["backup"] = json!({
            "engine": "command",
            "commands": {
                "create": command("create"), "list": command("list"), "restore": command("restore {backup} {directory}"),
                "archive_push": command("push {path} {name}"), "archive_get": command("get {name} {path}"),
            },
            "environment": {
                "COPIES": cluster.path("copies"), "PGHOST": "127.0.0.1", "PGUSER": "replicator", "PGPASSWORD": "rep-pass",
            },
        });
    });
    cluster.signal_agent(1, "HUP");
    let created = async || cluster.ctl(&["backup", "create", "--type", "full"]).status.success();
    cluster.until("a backup by the script", LONG, created).await;
    // This replays the WAL that the script has archived.
    cluster.run_ctl(&["backup", "drill"]);
    let backups = backups(cluster, 1).await;
    assert!(backups.iter().any(|backup| backup["drill"]["problem"].is_null() && backup["drill"].is_object()));
    let (_, planned) = cluster.run_ctl_with_stderr(&["restore", "e2e", "--to-end", "--dry-run"]);
    assert!(planned.contains("`engine: command` cannot list the archive"), "{planned}");
    let refused = cluster.ctl(&["backup", "verify"]);
    assert!(stderr(&refused).contains("backup.commands.verify is not configured"), "{}", stderr(&refused));
    assert!(!cluster.run_ctl(&["backup", "show-config"]).contains("rep-pass"));
}

/// Runs pgBackRest. While the file `hangs` exists, the repository does not answer. While `backup-hangs` exists, only
/// backups do not end.
const SLOW_ENGINE: &str = r#"#!/bin/sh
for command; do :; done
while [ -e DIR/hangs ] || { [ -e DIR/backup-hangs ] && [ "$command" = backup ]; }; do sleep 0.2; done
exec pgbackrest "$@"
"#;

/// The leader is lost during a backup, and then the repository hangs.
#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_repository_does_not_delay_a_failover() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], settings);
    cluster.make_dir("repository");
    let Some(disk) = SmallDisk::new(&cluster.path("repository"), 200) else { return };
    cluster.write("backup-hangs", "");
    let (engine, repository) = (cluster.write_script("engine", SLOW_ENGINE), cluster.path("repository"));
    for i in 0..2 {
        cluster.reconfigure(i, |config| {
            // A backup fails if its WAL is not archived within 10 seconds.
            config["backup"] = json!({
                "engine": "pgbackrest", "program": engine, "repository": repository, "options": {"archive-timeout": 10},
            });
        });
        cluster.start(i);
        cluster.wait_leader(LONG, |leader| leader == 0).await;
    }
    cluster.wait_healthy(LONG).await;
    let makes_backup = || engine_calls(&cluster).iter().any(|call| call.ends_with("\0backup\0"));
    cluster.until("the first backup", LONG, async || makes_backup()).await;
    cluster.write("hangs", "");
    cluster.kill_agent(0);
    cluster.kill_postmaster(0);
    // The wait is limited once for the whole promotion, not for each file that PostgreSQL requests.
    let began = Instant::now();
    cluster.wait_leader(LONG, |leader| leader == 1).await;
    let writes = async || cluster.sql(1, "CREATE TABLE IF NOT EXISTS t (id int)").await.is_ok();
    cluster.until("a primary that takes writes", LONG, writes).await;
    assert!(began.elapsed() < Duration::from_secs(20), "{:?}\n{}", began.elapsed(), cluster.dump());

    // The backup has ended with the agent, and the next leader makes it.
    let makes_backup = || engine_calls(&cluster).iter().any(|call| call.ends_with("\0backup\0"));
    cluster.until("the end of the old leader's backup", LONG, async || !makes_backup()).await;
    ["hangs", "backup-hangs"].iter().for_each(|name| std::fs::remove_file(cluster.path(name)).unwrap());
    cluster.until("a backup by the next leader", LONG, async || backups(&cluster, 1).await.len() == 1).await;
    a_full_repository_stops_only_backups(&cluster, &disk).await;
    interrupted_full_backups_do_not_stop_the_others(&cluster).await;
    a_restore_point_does_not_wait_for_a_backup(&cluster).await;
    a_cancelled_restore_changes_nothing(&cluster).await;
}

/// The second member leads.
async fn a_full_repository_stops_only_backups(cluster: &Cluster, disk: &SmallDisk) {
    let create = || cluster.ctl(&["backup", "create"]);
    let is_idle = async || {
        let state = backup_state(cluster, 1).await;
        state["backups"].is_array() && state["running"].is_null()
    };
    cluster.until("the end of the first backup", LONG, is_idle).await;
    disk.fill();
    assert_eq!(create().status.code(), Some(1));
    assert_eq!(backup_state(cluster, 1).await["failed"]["in_row"], 1);
    cluster.sql(1, "INSERT INTO t VALUES (1)").await.unwrap();
    disk.free();
    cluster.until("a backup", LONG, async || create().status.success()).await;
    let state = backup_state(cluster, 1).await;
    assert!(state["backups"].is_array() && state["failed"].is_null(), "{state}");
}

/// The second member leads. pgBackRest removes only the last of these directories by itself.
async fn interrupted_full_backups_do_not_stop_the_others(cluster: &Cluster) {
    for kind in ["incremental", "differential"] {
        let last = backups(cluster, 1).await.last().unwrap()["name"].as_str().unwrap().to_owned();
        let began = jiff::civil::DateTime::strptime("%Y%m%d-%H%M%S", &last[..15]).unwrap();
        for seconds in [1, 2] {
            let label = (began + Duration::from_secs(seconds)).strftime("%Y%m%d-%H%M%SF");
            cluster.make_dir(&format!("repository/backup/e2e/{label}"));
        }
        let created = cluster.run_ctl(&["backup", "create", "--type", kind]);
        assert!(created.contains("(full) is complete"), "{kind}: {created}");
    }
}

/// The second member leads. pgBackRest locks the repository during a backup, so the point is recorded there later.
async fn a_restore_point_does_not_wait_for_a_backup(cluster: &Cluster) {
    cluster.write("backup-hangs", "");
    cluster.run_ctl(&["backup", "create", "--no-wait"]);
    let is_running = async || !backup_state(cluster, 1).await["running"].is_null();
    cluster.until("a running backup", LONG, is_running).await;
    cluster.run_ctl(&["restore-point", "meanwhile"]);
    std::fs::remove_file(cluster.path("backup-hangs")).unwrap();
    let info = cluster.path("repository/backup/e2e/backup.info");
    let is_recorded = async || std::fs::read_to_string(&info).is_ok_and(|text| text.contains("point.meanwhile"));
    cluster.until("the restore point in the repository", LONG, is_recorded).await;
}

/// The second member leads. A restore first archives the last WAL, and so waits for a repository that hangs.
async fn a_cancelled_restore_changes_nothing(cluster: &Cluster) {
    let server = cluster.postmaster(1);
    cluster.write("hangs", "");
    cluster.run_ctl(&["restore", "e2e", "--to-end", "--confirm", "e2e", "--no-wait"]);
    let is_cancelled = async || cluster.ctl(&["backup", "cancel"]).status.success();
    cluster.until("a cancelled restore", LONG, is_cancelled).await;
    std::fs::remove_file(cluster.path("hangs")).unwrap();
    let has_ended = async || {
        let state = backup_state(cluster, 1).await;
        state["ended"]["work"] == "restore" && state["ended"]["problem"] == "cancelled"
    };
    cluster.until("the end of the restore", LONG, has_ended).await;
    assert_eq!(cluster.postmaster(1), server);
}

/// Overwrites some bytes of the largest file of the last backup.
fn damage(repository: &Path) {
    fn files(directory: &Path) -> Vec<std::path::PathBuf> {
        let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
    }
    let backup = std::fs::canonicalize(repository.join("backup/e2e/latest")).unwrap();
    let largest = files(&backup.join("pg_data")).into_iter().max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut bytes = std::fs::read(&largest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle..middle + 8].iter_mut().for_each(|byte| *byte ^= 0x55);
    std::fs::write(&largest, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_repository_stays_empty_and_damage_in_the_first_is_found() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], settings);
    ["first", "second"].into_iter().for_each(|name| cluster.make_dir(name));
    let [first, second] = ["first", "second"].map(|name| cluster.path(name));
    cluster.reconfigure(0, |config| {
        config["backup"] = json!({"engine": "pgbackrest", "repository": first, "options": {"repo2-path": second}});
    });
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;
    // After each work in the repository, the agent reads it again and decides whether a backup is due.
    for _ in 0..2 {
        let verified = cluster.run_ctl(&["backup", "verify"]);
        assert!(verified.contains("No damage was found"), "{verified}");
        cluster.run_ctl(&["backup", "expire"]);
    }
    let state = backup_state(&cluster, 0).await;
    assert!(state["backups"].as_array().unwrap().len() == 1 && state["problem"].is_null(), "{state}");

    damage(&first);
    let verified = cluster.ctl(&["backup", "verify"]);
    assert!(!verified.status.success() && stderr(&verified).contains("checksum invalid: 1"), "{}", stderr(&verified));
    let alarm = async || cluster.run_ctl(&["list"]).contains("the backup repository is damaged");
    cluster.until("the alarm", LONG, alarm).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_that_does_not_lead_to_the_present_raises_an_alarm() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], settings);
    cluster.make_dir("repository");
    let repository = cluster.path("repository");
    cluster.reconfigure(0, |config| config["backup"] = json!({"engine": "pgbackrest", "repository": repository}));
    cluster.start(0);
    let promise = "can be restored to any moment";
    let list_says = async |words: &str| {
        cluster.until(words, LONG, async || stdout(&cluster.ctl(&["list"])).contains(words)).await;
    };
    let assert_alarm = async |words: &str| {
        let verified = cluster.ctl(&["backup", "verify"]);
        assert!(!verified.status.success() && stderr(&verified).contains(words), "{}", stderr(&verified));
        list_says(words).await;
        for command in [&["list"][..], &["backup", "list"], &["doctor"], &["check"]] {
            let said = stdout(&cluster.ctl(command));
            assert!(said.contains(words) && !said.contains(promise), "{command:?}: {said}");
        }
    };
    list_says(promise).await;
    cluster.until("the sign of life", LONG, async || repository.join("backup/e2e/pgherd.running").exists()).await;
    cluster.run_ctl(&["backup", "verify"]);

    cluster.run_ctl(&["edit-config", "-p", "archive_command=/bin/true", "--yes"]);
    cluster.sql(0, "CREATE TABLE t (); SELECT pg_switch_wal()").await.unwrap();
    cluster.wait_archived(0, LONG).await;
    cluster.wait_dcs_read(&[0], LONG).await;
    assert_alarm("the archive lacks WAL after the last backup").await;
    cluster.run_ctl(&["edit-config", "--undo", "--yes"]);
    cluster.run_ctl(&["backup", "create"]);
    list_says(promise).await;
    let listed: Value = serde_json::from_str(&cluster.run_ctl(&["backup", "list", "-f", "json"])).unwrap();
    let after_gap = listed["backups"][1]["ended_epoch_seconds"].as_i64().unwrap() + 1;
    assert!(listed["restorable_since_epoch_seconds"] == after_gap && listed["last_gap"].is_string(), "{listed}");

    let archives = std::fs::read_dir(repository.join("archive/e2e")).unwrap().flatten();
    let archive = archives.map(|entry| entry.path()).find(|path| path.is_dir()).unwrap();
    std::fs::write(archive.join("00000002.history"), "1\t0/3000000\tno recovery target specified\n").unwrap();
    assert_alarm("another cluster may write to these backups").await;
}
