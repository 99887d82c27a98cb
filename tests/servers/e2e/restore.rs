//! `pgherdctl restore`: a running cluster is restored to an earlier time, with a tablespace, and back again. The agent
//! is killed in each phase of a restore, and suspended during a backup.

use std::time::Duration;

use pgherd::postgres::processes::process_tree;
use serde_json::{Value, json};

use crate::e2e::backup::backups;
use crate::support::harness::{AgentKind, Cluster, Store, signal, stderr, stdout};

mod copies;

const LONG: Duration = Duration::from_secs(90);

/// Whether every member has this number of rows in the table `table` (or in a catalogue with a condition).
async fn rows(cluster: &Cluster, table: &str, wanted: &str) -> bool {
    for i in 0..3 {
        let count = cluster.sql(i, &format!("SELECT count(*) FROM {table}")).await;
        if count.is_ok_and(|rows| rows[0][0].as_deref() == Some(wanted)) {
            continue;
        }
        return false;
    }
    true
}

/// Runs a command, which must succeed, and returns everything that it printed.
fn ctl(cluster: &Cluster, args: &[&str]) -> String {
    let (out, err) = cluster.run_ctl_with_stderr(args);
    out + &err
}

/// The WAL since the backup creates a tablespace, which is not there any more when the replay begins. Its directory may
/// belong to another server by then, so nothing may be written there.
async fn replay_creates_no_tablespace_beside_the_running_server(cluster: &mut Cluster) {
    cluster.make_dir("dropped");
    let create = format!("CREATE TABLESPACE dropped LOCATION '{}'", cluster.path("dropped").display());
    let write = "CREATE TABLE d TABLESPACE dropped AS SELECT 1 AS id";
    for statement in [create.as_str(), write, "DROP TABLE d", "DROP TABLESPACE dropped"] {
        cluster.sql(0, statement).await.unwrap();
    }
    let refused = cluster.ctl(&["backup", "drill"]);
    assert!(stderr(&refused).contains("was created after this backup began"), "{}", stderr(&refused));
    assert!(!cluster.path("data-n0.restored").exists(), "{}", cluster.dump());
    a_clone_on_this_host_fails(cluster, "could not create symbolic link \"pg_tblspc/").await;
    // PostgreSQL creates the directory of its version before the link.
    for version in std::fs::read_dir(cluster.path("dropped")).unwrap() {
        assert_eq!(std::fs::read_dir(version.unwrap().path()).unwrap().count(), 0, "{}", cluster.dump());
    }
}

/// The member is alone: the members of this test would use the same directory for the tablespace.
async fn a_tablespace_is_restored(cluster: &mut Cluster) {
    // The times of backups and tablespaces are compared in whole seconds.
    let backed_up = jiff::Timestamp::now().as_second();
    cluster.until("a later second", LONG, async || jiff::Timestamp::now().as_second() > backed_up).await;
    cluster.make_dir("space");
    let space = cluster.path("space").display().to_string();
    cluster.sql(0, &format!("CREATE TABLESPACE space LOCATION '{space}'")).await.unwrap();
    cluster.sql(0, "CREATE TABLE s TABLESPACE space AS SELECT generate_series(1, 10) AS id").await.unwrap();
    let created = jiff::Timestamp::now().as_second();
    // WAL replay would create the tablespace again, in the directory that the running server uses.
    let refused = cluster.ctl(&["backup", "drill"]);
    assert!(stderr(&refused).contains("created after this backup"), "{}", stderr(&refused));
    a_clone_on_this_host_fails(cluster, "start the new cluster on another host").await;
    cluster.until("a later second", LONG, async || jiff::Timestamp::now().as_second() > created).await;
    ctl(cluster, &["backup", "create"]);
    ctl(cluster, &["restore-point", "full-table"]);
    cluster.sql(0, "DELETE FROM s").await.unwrap();

    let restore = ["restore", "e2e", "--to-name", "full-table", "--confirm", "e2e"];
    for phase in ["copying", "replaying"] {
        killed_restore_changes_nothing(cluster, &restore, phase).await;
    }
    ctl(cluster, &restore);
    let in_space =
        "SELECT count(*), pg_tablespace_location(oid) FROM s, pg_tablespace WHERE spcname = 'space' GROUP BY 2";
    assert_eq!(cluster.sql(0, in_space).await.unwrap(), [[Some("10".to_owned()), Some(space)]]);

    cluster.sql(0, "DROP TABLE s").await.unwrap();
    cluster.sql(0, "DROP TABLESPACE space").await.unwrap();
    // The agent makes a backup after each restore. This one waits for its end.
    ctl(cluster, &["backup", "create"]);
}

/// The third member, which has not been started yet, shall become another cluster on the same host.
async fn a_clone_on_this_host_fails(cluster: &mut Cluster, why: &str) {
    cluster.reconfigure(2, |config| {
        config["scope"] = "clone".into();
        config["bootstrap"]["method"] = "backup".into();
        config["bootstrap"]["backup"] = json!({"stanza": "e2e"});
    });
    cluster.start(2);
    cluster.wait_log(2, why, LONG).await;
    cluster.wait_agent_ended(2, LONG).await;
    assert!(!cluster.path("data-n2/PG_VERSION").exists());
    cluster.reconfigure(2, |config| {
        config["scope"] = "e2e".into();
        config["bootstrap"]["method"] = "initdb".into();
    });
}

/// The agent and the server are killed while the copy is made.
async fn killed_restore_changes_nothing(cluster: &mut Cluster, restore: &[&str], phase: &str) {
    let args = [restore, &["--no-wait"]].concat();
    cluster.until("the start of the restore", LONG, async || cluster.ctl(&args).status.success()).await;
    let is_in_phase = async || {
        let body = cluster.get(0, "/backup").await.unwrap_or_default().1;
        let is_in_phase = serde_json::from_str::<Value>(&body).is_ok_and(|state| state["running"]["phase"] == phase);
        is_in_phase && cluster.path("data-n0.restored").exists()
    };
    cluster.until(phase, LONG, is_in_phase).await;
    cluster.kill_agent(0);
    // The guard may have stopped the server already.
    cluster.postmaster(0).iter().for_each(|server| signal(*server, "KILL"));
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    let is_removed =
        async || ["data-n0.restored", "space.pgherd-restored"].iter().all(|name| !cluster.path(name).exists());
    cluster.until("the end of the copy", LONG, is_removed).await;
    assert_eq!(cluster.sql(0, "SELECT count(*) FROM s").await.unwrap(), [[Some("0".to_owned())]]);
    // The leader is listed before its server accepts writes.
    let planned = [restore, &["--dry-run"]].concat();
    cluster.until("a leader that can restore", LONG, async || cluster.ctl(&planned).status.success()).await;
}

/// Creates the restore point `before`. While the repository lacks WAL up to it, a restore and a clone are refused.
async fn a_restore_needs_complete_wal(cluster: &Cluster) {
    let current = cluster.sql(0, "SELECT pg_walfile_name(pg_current_wal_lsn())").await.unwrap();
    let segment = current[0][0].clone().unwrap();
    ctl(cluster, &["restore-point", "before"]);
    let archive = std::fs::read_dir(cluster.path("repository/archive/e2e")).unwrap().flatten();
    let directories = archive.filter_map(|entry| std::fs::read_dir(entry.path().join(&segment[..16])).ok());
    let mut files = directories.flatten().flatten().map(|file| file.path());
    let file = files.find(|path| path.display().to_string().contains(&format!("{segment}-"))).unwrap();
    std::fs::rename(&file, cluster.path("segment")).unwrap();
    let planned = ["restore", "e2e", "--to-name", "before", "--dry-run"];
    let missing = format!("the first is {segment}");
    cluster.until("a refused restore", LONG, async || stderr(&cluster.ctl(&planned)).contains(&missing)).await;
    let cloned = cluster.ctl(&["clone", "e2e", "other", "--to-name", "before"]);
    assert!(stderr(&cloned).contains(&missing), "{}", stderr(&cloned));
    std::fs::rename(cluster.path("segment"), &file).unwrap();
}

/// The processes that make a backup on the first member, with their command lines. A zero byte ends each word.
fn backup_processes(cluster: &Cluster) -> Vec<(u32, String)> {
    let config = cluster.path("data-n0.pgbackrest").display().to_string();
    let line = |pid: i32| {
        String::from_utf8_lossy(&std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()).into_owned()
    };
    let processes = process_tree::processes().into_iter().map(|process| process.pid);
    let first = processes.filter(|pid| line(*pid).contains(&config) && line(*pid).ends_with("\0backup\0"));
    let all = first.flat_map(|pid| {
        std::iter::once(pid).chain(process_tree::descendants(pid).into_iter().map(|process| process.pid))
    });
    all.map(|pid| (pid.cast_unsigned(), line(pid))).collect()
}

/// The leader's agent and the engine are suspended while files are copied. The next leader makes the same kind of
/// backup, and then both are resumed.
async fn a_suspended_backup_does_no_harm(cluster: &Cluster) {
    let create = ["backup", "create", "--type", "full"];
    let is_copying = async || {
        let processes = backup_processes(cluster);
        if processes.is_empty() {
            cluster.ctl(&[create.as_slice(), &["--no-wait"]].concat());
        }
        processes.iter().any(|(_, line)| line.ends_with("\0backup:local\0"))
    };
    cluster.until("a backup that copies files", LONG, is_copying).await;
    let suspended = backup_processes(cluster);
    suspended.iter().for_each(|(pid, _)| signal(*pid, "STOP"));
    cluster.signal_agent(0, "STOP");

    let leader = cluster.wait_leader(LONG, |leader| leader != 0).await;
    cluster.until("a backup by the next leader", LONG, async || cluster.ctl(&create).status.success()).await;
    let names =
        async || -> Vec<Value> { backups(cluster, leader).await.iter().map(|backup| backup["name"].clone()).collect() };
    let made = names().await;
    assert!(!made.is_empty() && !backup_processes(cluster).is_empty(), "{}", cluster.dump());
    suspended.iter().for_each(|(pid, _)| signal(*pid, "CONT"));
    cluster.signal_agent(0, "CONT");
    cluster.until("the end of the old backup", LONG, async || backup_processes(cluster).is_empty()).await;
    // This compares the checksums of all files in the new backup.
    ctl(cluster, &["backup", "drill"]);
    assert_eq!(names().await, made);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_to_an_earlier_time_on_every_member() {
    let settings = json!({"ttl": 15, "loop_wait": 1, "retry_timeout": 6});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 3], settings);
    cluster.make_dir("repository");
    let repository = cluster.path("repository");
    for i in 0..3 {
        cluster.reconfigure(i, |config| {
            config["backup"] = json!({"engine": "pgbackrest", "repository": repository});
        });
    }
    cluster.start(0);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    cluster.sql(0, "CREATE TABLE t AS SELECT generate_series(1, 1000) AS id").await.unwrap();
    let listed = |cluster: &Cluster| -> Value {
        serde_json::from_str(&stdout(&cluster.ctl(&["backup", "list", "-f", "json"]))).unwrap_or_default()
    };
    let first = async || listed(&cluster)["backups"][0]["type"] == "full" && listed(&cluster)["running"].is_null();
    cluster.until("the first backup", LONG, first).await;
    replay_creates_no_tablespace_beside_the_running_server(&mut cluster).await;
    a_tablespace_is_restored(&mut cluster).await;
    (1..3).for_each(|i| cluster.start(i));
    cluster.wait_healthy(LONG).await;

    // `backup drill` tests whether the last backup can be restored.
    let last = |cluster: &Cluster| listed(cluster)["backups"].as_array().unwrap().last().unwrap().clone();
    assert!(last(&cluster)["tested_epoch_seconds"].is_null());
    ctl(&cluster, &["backup", "drill"]);
    let tested = last(&cluster);
    assert!(tested["tested_epoch_seconds"].is_number() && tested["test_problem"].is_null(), "{tested}");
    assert!(!cluster.path("data-n0.restored").exists());

    a_restore_needs_complete_wal(&cluster).await;
    cluster.sql(0, "DROP TABLE t").await.unwrap();
    let server = cluster.postmaster(0);
    let refused = cluster.ctl(&["restore", "e2e", "--to", "2020-01-01 00:00Z", "--confirm", "e2e"]);
    assert!(stderr(&refused).contains("the backups reach back to"), "{}", stderr(&refused));
    let planned = ctl(&cluster, &["restore", "e2e", "--to-name", "before", "--dry-run"]);
    assert!(planned.contains("as it was at restore point before"), "{planned}");
    assert_eq!(cluster.postmaster(0), server, "nothing was stopped");

    let printed = ctl(&cluster, &["restore", "e2e", "--to-name", "before", "--confirm", "e2e"]);
    assert!(printed.contains("data-n0.failed-"), "{printed}");
    cluster.until("the table on all members", LONG, async || rows(&cluster, "t", "1000").await).await;
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, 0);

    // Undo the restore with the command that it printed. Agent and server are killed as soon as the data directory is
    // replaced: from then on only this member may lead.
    let undo_command =
        printed.lines().find_map(|line| line.split("pgherdctl ").nth(1)).unwrap_or_else(|| panic!("{printed}"));
    let mut args: Vec<&str> = undo_command.split(' ').collect();
    args.extend(["--confirm", "e2e", "--no-wait"]);
    let log_text = "is kept in";
    let before = cluster.count_in_log(0, log_text);
    // A restore does not wait for a backup.
    ctl(&cluster, &["backup", "create", "--type", "full", "--no-wait"]);
    ctl(&cluster, &args);
    cluster.until("the new data", LONG, async || cluster.count_in_log(0, log_text) > before).await;
    cluster.kill_agent(0);
    // There may be no postmaster at this time.
    cluster.postmaster(0).iter().for_each(|server| signal(*server, "KILL"));
    let since = tokio::time::Instant::now();
    while since.elapsed() < Duration::from_secs(3) {
        assert_eq!(cluster.leader().await.filter(|leader| *leader != 0), None, "{}", cluster.dump());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.start(0);
    cluster
        .until("no table on any member", LONG, async || rows(&cluster, "pg_class WHERE relname = 't'", "0").await)
        .await;
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, 0);
    a_suspended_backup_does_no_harm(&cluster).await;
}
