//! A cluster that comes back from its backups gets all archived rows, or does not start.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;

use crate::e2e::backup::{backups, count};
use crate::e2e::upgrade::install;
use crate::support::harness::{AgentKind, Cluster, Store, stdout};
use crate::support::network::shell;

const LONG: Duration = Duration::from_secs(90);

/// The file of the archive whose name begins so.
fn archived(cluster: &Cluster, name: &str) -> PathBuf {
    let children = |path: PathBuf| fs::read_dir(path).into_iter().flatten().map(|entry| entry.unwrap().path());
    let top = || children(cluster.path("repository/archive/e2e")).flat_map(children);
    let mut all = top().chain(top().flat_map(children));
    all.find(|path| path.file_name().unwrap().to_str().unwrap().starts_with(name)).unwrap()
}

/// Lets a member begin a cluster of its own from the backups of `e2e`.
fn start_from_backup(cluster: &mut Cluster, member: usize, scope: &str, accepts_loss: bool) {
    cluster.reconfigure(member, |config| {
        config["scope"] = scope.into();
        config["bootstrap"]["method"] = "backup".into();
        config["bootstrap"]["backup"] = json!({"stanza": "e2e", "accept_loss": accepts_loss});
    });
    cluster.start(member);
}

/// Gives the files the times of a later copy, which has reached the leaders' marks last or first.
fn copy_repository(cluster: &Cluster, minutes_of_marks: u32) {
    shell(&format!(
        "cd {}; find . -exec touch -d '60 minutes' {{}} +; touch -d '{minutes_of_marks} minutes' backup/e2e/pgherd.timeline-*",
        cluster.path("repository").display()
    ));
}

pub(super) async fn assert_restored(cluster: &Cluster, member: usize, rows: &str) {
    let leads = async || cluster.get(member, "/primary").await.is_some_and(|(code, _)| code == 200);
    cluster.until("the restored cluster", LONG, leads).await;
    cluster.assert_rows(count(cluster, member).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_does_not_end_in_the_middle_of_the_archive() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 6], settings);
    cluster.make_dir("repository");
    let backup = json!({"engine": "pgbackrest", "repository": cluster.path("repository")});
    (0..6).for_each(|i| cluster.reconfigure(i, |config| config["backup"] = backup.clone()));
    cluster.start(0);
    cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;
    cluster.start(1);
    cluster.sql(0, "CREATE TABLE t ()").await.unwrap();
    // One row on each of three timelines, in a segment of its own.
    let mut segments = Vec::new();
    for (turn, leader) in [0, 1, 0].into_iter().enumerate() {
        if turn > 0 {
            let streams =
                async || cluster.status(leader).await.is_some_and(|it| it["replication_state"] == "streaming");
            cluster.until("a standby", LONG, streams).await;
            cluster.run_ctl(&["switchover", "--candidate", &format!("n{leader}"), "--yes"]);
        }
        cluster.sql(leader, "INSERT INTO t DEFAULT VALUES").await.unwrap();
        let switched = cluster.sql(leader, "SELECT pg_walfile_name(pg_switch_wal())").await.unwrap();
        segments.push(switched[0][0].clone().unwrap());
        cluster.wait_archived(leader, LONG).await;
    }
    [1, 0].into_iter().for_each(|i| cluster.terminate_agent(i, LONG));

    let (middle, aside) = (archived(&cluster, &segments[1]), cluster.path("aside"));
    for (scope, file, is_damaged, words) in [
        ("gap", &middle, false, format!("the archive lacks {}", segments[1])),
        ("damage", &middle, true, format!("unable to get {}", segments[1])),
        ("history", &archived(&cluster, "00000003.history"), false, "the archive lacks 00000003.history".to_owned()),
    ] {
        fs::rename(file, &aside).unwrap();
        if is_damaged {
            fs::write(file, &fs::read(&aside).unwrap()[..100]).unwrap();
        }
        start_from_backup(&mut cluster, 2, scope, false);
        cluster.wait_agent_ended(2, LONG).await;
        assert!(cluster.count_in_log(2, &words) > 0, "{scope}: {}", cluster.dump());
        fs::rename(&aside, file).unwrap();
    }

    fs::rename(&middle, &aside).unwrap();
    start_from_backup(&mut cluster, 2, "accepted", true);
    assert_restored(&cluster, 2, "1").await;
    fs::rename(&aside, &middle).unwrap();
    let history = archived(&cluster, "00000003.history");
    fs::rename(&history, &aside).unwrap();
    start_from_backup(&mut cluster, 4, "without_history", true);
    assert_restored(&cluster, 4, "2").await;
    assert_eq!(cluster.timeline(4).await, 4, "the archive has segments of timeline 3");
    cluster.reconfigure(5, |config| {
        (config["scope"], config["bootstrap"]["method"]) = (json!("named_timeline"), json!("backup"));
        config["bootstrap"]["backup"] = json!({"stanza": "e2e", "timeline": 2});
    });
    cluster.start(5);
    assert_restored(&cluster, 5, "2").await;
    assert_eq!(cluster.timeline(5).await, 4, "the same with a named timeline");
    fs::rename(&aside, &history).unwrap();
    // The last history contains the earlier ones.
    fs::remove_file(archived(&cluster, "00000002.history")).unwrap();
    // Only the first leader has marked its timeline, as if the others had run Patroni.
    let marks = cluster.path("repository/backup/e2e/pgherd.timeline-");
    shell(&format!("set -- {}*; rm \"$@\"; touch \"${{1%-*}}-1\"", marks.display()));
    copy_repository(&cluster, 70);
    start_from_backup(&mut cluster, 3, "whole", false);
    assert_restored(&cluster, 3, "3").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_standby_nor_a_restore_follows_a_foreign_timeline() {
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 6], json!({"loop_wait": 1}));
    cluster.make_dir("repository");
    let backup = json!({"engine": "pgbackrest", "repository": cluster.path("repository")});
    (0..6).for_each(|i| cluster.reconfigure(i, |config| config["backup"] = backup.clone()));
    cluster.reconfigure(1, |config| config["postgresql"]["recovery_conf"] = json!({"recovery_min_apply_delay": "1h"}));
    cluster.start(0);
    cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;
    cluster.start(1);
    cluster.run_ctl(&["wait", "e2e", "--member", "n1", "--for", "streaming", "--timeout", "90"]);
    let value = async |query: &str| cluster.sql(0, query).await.unwrap()[0][0].clone().unwrap();
    cluster.sql(0, "CREATE TABLE t ()").await.unwrap();
    let fork = value("SELECT pg_current_wal_lsn()").await;
    let history = archived(&cluster, "0000000100000000").with_file_name("00000002.history");
    fs::write(&history, format!("1\t{fork}\tno recovery target specified\n")).unwrap();
    // The leader has gone on for a minute since.
    let file = fs::File::open(&history).unwrap();
    file.set_modified(file.metadata().unwrap().modified().unwrap() - Duration::from_secs(60)).unwrap();
    let is_fixed = async || cluster.sql(1, "SHOW recovery_target_timeline").await == Ok(vec![vec![Some("1".into())]]);
    cluster.until("a fixed timeline for the delayed standby", LONG, is_fixed).await;
    let is_named = async || stdout(&cluster.ctl(&["doctor"])).contains("another server has put timeline 2");
    cluster.until("the finding", LONG, is_named).await;

    cluster.sql(0, "INSERT INTO t DEFAULT VALUES").await.unwrap();
    let (time, lsn) = (value("SELECT now()").await, value("SELECT pg_create_restore_point('p')").await);
    cluster.sql(0, "INSERT INTO t DEFAULT VALUES").await.unwrap();
    [1, 0].into_iter().for_each(|i| cluster.terminate_agent(i, LONG));
    let targets = [("to_end", "true", "2"), ("to", &time, "1"), ("to_lsn", &lsn, "1"), ("to_name", "p", "1")];
    for (member, (target, value, rows)) in (2..).zip(targets) {
        if target == "to_name" {
            copy_repository(&cluster, 50);
        }
        cluster.reconfigure(member, |config| {
            (config["scope"], config["bootstrap"]["method"]) = (json!(format!("copy{member}")), json!("backup"));
            config["bootstrap"]["backup"] = json!({"stanza": "e2e", target: value});
        });
        cluster.start(member);
        assert_restored(&cluster, member, rows).await;
        cluster.terminate_agent(member, LONG);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_of_version_13_lets_the_agent_in_and_takes_free_timelines() {
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], json!({}));
    let Some(()) = install(&cluster, &[13]) else { return };
    cluster.make_dir("repository");
    cluster.reconfigure(0, |config| {
        config["backup"] = json!({"engine": "pgbackrest", "repository": cluster.path("repository")});
        config["postgresql"]["parameters"]["password_encryption"] = json!("scram-sha-256");
        config["postgresql"]["pg_hba"] = json!(["local all all trust", "host all all all scram-sha-256"]);
        config["bootstrap"]["initdb"] = json!([{"auth": "scram-sha-256"}, {"locale": "C"}]);
    });
    cluster.start(0);
    cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;
    cluster.sql(0, "CREATE TABLE t AS SELECT").await.unwrap();
    cluster.run_ctl(&["restore-point", "p"]);
    // A lost primary has archived segments of timeline 3, but not its history.
    let own = archived(&cluster, "0000000100000000");
    shell(&format!("install -d -o postgres {}", own.with_file_name("0000000300000000").display()));
    cluster.run_ctl(&["restore", "e2e", "--to-name", "p", "--confirm", "e2e"]);
    assert_restored(&cluster, 0, "1").await;
    assert_eq!(cluster.timeline(0).await, 5, "a restore in place takes two numbers");
}
