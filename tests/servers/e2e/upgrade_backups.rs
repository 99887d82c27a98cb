//! The backups of both versions of an upgrade. The archive of `engine: command` does not keep them apart.

use std::time::Duration;

use serde_json::{Value, json};

use crate::e2e::archive_end::assert_restored;
use crate::e2e::backup::backups;
use crate::e2e::many_objects::value_in;
use crate::e2e::upgrade::install;
use crate::e2e::upgrade_members::{UPGRADE, assert_says, run};
use crate::support::harness::{AgentKind, Cluster, Store};
use crate::support::prerequisites::cache;

const LONG: Duration = Duration::from_secs(90);

/// While this file exists, backups fail.
pub const NO_BACKUP: &str = "no-backup";

/// Its list has neither timelines nor system identifiers.
const SCRIPT: &str = r#"
set -e
mkdir -p "$ROOT/repository/$STANZA/wal"
cd "$ROOT/repository/$STANZA"
case "$1" in
create) test ! -e "$ROOT/no-backup"
        "$ROOT/pg$(cat "$2/PG_VERSION")/bin/pg_basebackup" -X none -c fast -D "copy$$"
        echo "{\"name\": \"copy$$\", \"ended\": $(date +%s)}" >>list ;;
list) touch list; cat list ;;
restore) cp -a "$2/." "$3" ;;
push) cp "$2" "wal/$3.new"; mv "wal/$3.new" "wal/$3" ;;
get) cp "wal/$2" "$3" ;;
esac
"#;

/// The section `backup` for the script, with the directory `repository`.
pub fn section(cluster: &Cluster) -> Value {
    let script = cluster.write_script("backup.sh", SCRIPT);
    let command = |args: &str| format!("sh {} {args}", script.display());
    json!({
        "engine": "command",
        "commands": {
            "create": command("create {data_dir}"), "list": command("list"), "restore": command("restore {backup} {directory}"),
            "archive_push": command("push {path} {name}"), "archive_get": command("get {name} {path}"),
        },
        "environment": {
            "ROOT": cluster.path(""), "STANZA": "{stanza}", "PGHOST": "127.0.0.1", "PGUSER": "replicator", "PGPASSWORD": "rep-pass",
        },
    })
}

async fn change_stanza(cluster: &Cluster, member: usize) {
    cluster.reconfigure(member, |config| config["backup"]["stanza"] = json!("new"));
    cluster.run_ctl(&["reload", "e2e", &format!("n{member}"), "--yes"]);
    let has_it = async || value_in(cluster, member, "postgres", "SHOW archive_command").await.contains(" new ");
    cluster.until("the new stanza", LONG, has_it).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_timelines_stay_out_of_the_archive_and_within_reach() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 5});
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings);
    let Some(()) = install(&cluster, &[17, 18]) else { return };
    cluster.make_dir("repository");
    let backup = section(&cluster);
    (0..2).for_each(|i| cluster.reconfigure(i, |config| config["backup"] = backup.clone()));
    (0..2).for_each(|i| cluster.start(i));
    cluster.wait_healthy(LONG).await;
    let leader = cluster.settled_leader(LONG).await;
    let replica = 1 - leader;
    for next in [replica, leader] {
        cluster.switch_to(next, LONG).await;
        cluster.wait_healthy(LONG).await;
    }
    let upgrade = [UPGRADE.as_slice(), &["--without-rehearsal"]].concat();
    assert_says(
        &run(&cluster, &["upgrade", "--to", "18", "--rehearse"]),
        1,
        &["  the WAL archive has", "`backup.stanza`"],
    );
    change_stanza(&cluster, leader).await;
    assert_says(&run(&cluster, &upgrade), 1, &[&format!("on n{replica}, the WAL archive has")]);
    change_stanza(&cluster, replica).await;
    cluster.run_ctl(&["backup", "create", "e2e"]);
    let ended = backups(&cluster, leader).await.last().unwrap()["ended"].as_i64().unwrap();
    cluster.sql(leader, &format!("SELECT pg_sleep_until(to_timestamp({ended} + 1))")).await.unwrap();
    cluster.sql(leader, "CREATE TABLE t AS SELECT generate_series(1, 1000) AS id").await.unwrap();
    let before = value_in(&cluster, leader, "postgres", "SELECT now()").await;
    cluster.sql(leader, "DELETE FROM t").await.unwrap();

    assert_says(&run(&cluster, &upgrade), 0, &[]);
    assert_eq!(backups(&cluster, leader).await.len(), 1, "the new version has a backup, and the old ones do not count");
    cluster.switch_to(replica, LONG).await;
    cluster.wait_healthy(LONG).await;
    assert_says(&run(&cluster, &["recover", "e2e", "--table", "t", "--to", &before]), 1, &["before the last upgrade"]);

    let settings = pgherd::config::yaml::read(&cluster.run_ctl(&["clone", "e2e", "old", "--to", &before])).unwrap();
    let mut clone = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], json!({}));
    install(&clone, &[17]).unwrap();
    clone.reconfigure(0, |config| {
        config["scope"] = settings["scope"].clone();
        config["bootstrap"]["method"] = settings["bootstrap"]["method"].clone();
        config["bootstrap"]["backup"] = settings["bootstrap"]["backup"].clone();
        config["backup"] = backup.clone();
    });
    clone.start(0);
    clone.until("the clone", LONG, async || clone.get(0, "/primary").await.is_some_and(|(code, _)| code == 200)).await;
    clone.assert_rows(value_in(&clone, 0, "postgres", "SELECT count(*) FROM t").await, "1000");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_backups_last_as_long_as_the_way_back() {
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], json!({}));
    let Some(()) = install(&cluster, &[14, 15]) else { return };
    cluster.make_dir("repository");
    let backup = json!({"engine": "pgbackrest", "repository": cluster.path("repository")});
    for i in 0..2 {
        cluster.reconfigure(i, |config| config["backup"] = backup.clone());
        cluster.start(i);
        cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;
    }
    cluster.wait_healthy(LONG).await;
    let ctl = |command: &str| cluster.run_ctl(&Vec::from_iter(command.split(' ')));
    let first = cluster.path("repository/backup/e2e").join(backups(&cluster, 0).await[0]["name"].as_str().unwrap());
    cluster.sql(0, "CREATE TABLE t AS SELECT generate_series(1, 1000) AS id").await.unwrap();
    ctl("restore-point before");
    cluster.sql(0, "DELETE FROM t").await.unwrap();
    let (upgrade, full) = ("upgrade --to 15 --without-rehearsal --confirm e2e", "backup create --type full");
    for command in [upgrade, full, full, "upgrade --back --confirm e2e", "backup create"] {
        ctl(command);
        assert!(first.exists(), "{command}");
    }
    ctl("restore e2e --to-name before --confirm e2e");
    cluster.wait_healthy(LONG).await;
    cluster.assert_rows(value_in(&cluster, 1, "postgres", "SELECT count(*) FROM t").await, "1000");

    for command in ["backup create", upgrade, "backup drill", "upgrade --finish --yes"] {
        ctl(command);
    }
    cluster.wait_dcs_read(&[0, 1], LONG).await;
    ctl("backup expire");
    assert!(!first.exists());
}

/// The WAL after the way back is in another directory of the archive than that of the only backup.
#[tokio::test(flavor = "multi_thread")]
async fn the_old_backup_leads_beyond_the_way_back() {
    for program in [cache().join("pgbackrest"), "pgbackrest".into()] {
        let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 3], json!({}));
        let Some(()) = install(&cluster, &[14, 15]) else { return };
        cluster.make_dir("repository");
        let backup = json!({"engine": "pgbackrest", "program": program, "repository": cluster.path("repository")});
        (0..3).for_each(|i| cluster.reconfigure(i, |config| config["backup"] = backup.clone()));
        cluster.start(0);
        cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;
        cluster.start(1);
        let ctl = |command: &str| cluster.run_ctl(&Vec::from_iter(command.split(' ')));
        ctl("wait e2e --member n1 --for streaming --timeout 90");
        cluster.sql(0, "CREATE TABLE t AS SELECT").await.unwrap();
        for command in
            ["restore-point p", "upgrade --to 15 --without-rehearsal --confirm e2e", "upgrade --back --confirm e2e"]
        {
            ctl(command);
        }
        let has_range = async || cluster.status(1).await.is_some_and(|it| it["backup"]["listed"] == true);
        cluster.until("the search for gaps", LONG, has_range).await;
        let listed = ctl("backup list");
        assert!(listed.contains("any moment") && !listed.contains("lacks"), "{listed}{}", cluster.dump());
        for command in ["backup drill", "recover e2e --table t --to-name p"] {
            ctl(command);
        }
        cluster.sql(1, "INSERT INTO t DEFAULT VALUES").await.unwrap();
        [0, 1].into_iter().for_each(|i| cluster.terminate_agent(i, LONG));
        cluster.reconfigure(2, |config| {
            (config["scope"], config["bootstrap"]["method"]) = (json!("copy"), json!("backup"));
            config["bootstrap"]["backup"] = json!({"stanza": "e2e"});
        });
        cluster.start(2);
        assert_restored(&cluster, 2, "2").await;
    }
}
