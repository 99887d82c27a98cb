//! The repository is down or empty, while a client writes and the leader changes.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::e2e::backup::backups;
use crate::support::harness::{AgentKind, Cluster, Store, as_user, stderr, stdout};
use crate::support::writer::{Writer, assert_nothing_lost};

const LONG: Duration = Duration::from_secs(90);

/// How long the archive is down.
const DOWNTIME: Duration = Duration::from_secs(120);

/// Runs pgBackRest. While the file `down` exists, the repository cannot be used.
pub const ENGINE: &str = r#"#!/bin/sh
if [ -e DIR/down ]; then echo 'ERROR: [050]: the repository is down' >&2; exit 50; fi
exec pgbackrest "$@"
"#;

/// Writes a row and switches to the next WAL segment.
async fn fill_a_segment(cluster: &Cluster) {
    cluster.sql(0, "INSERT INTO t SELECT count(*) FROM t").await.unwrap();
    cluster.sql(0, "SELECT pg_switch_wal()").await.unwrap();
}

/// Two members, of which the first one leads, with a backup.
async fn start() -> Cluster {
    // The tests count segments, so the server must end none by itself.
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6, "synchronous_mode": true,
                          "postgresql": {"use_pg_rewind": true, "parameters": {"archive_timeout": "1h"}}});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], settings);
    cluster.make_dir("repository");
    let (engine, repository) = (cluster.write_script("engine", ENGINE), cluster.path("repository"));
    for i in 0..2 {
        cluster.reconfigure(i, |config| {
            config["backup"] = json!({"engine": "pgbackrest", "program": engine, "repository": repository});
        });
        cluster.start(i);
        cluster.wait_leader(LONG, |leader| leader == 0).await;
    }
    cluster.wait_healthy(LONG).await;
    cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
    cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;
    cluster
}

/// The archive has rejected three segments of the first member, which leads.
async fn the_alarm_is_everywhere(cluster: &Cluster) {
    // The first warning may come before the third segment.
    let is_warned = async || {
        let output = cluster.ctl(&["list", "--check"]);
        output.status.code() == Some(1)
            && stderr(&output).contains("archiving is behind: WAL segments that wait on n0: 3")
            && stdout(&output).contains("attempts that failed in a row: ")
    };
    cluster.until("the warning in `list --check`", LONG, is_warned).await;
    assert_eq!(cluster.status(0).await.unwrap()["archiving"]["is_behind"], true);
    let diagnosis = stdout(&cluster.ctl(&["doctor", "-f", "json"]));
    assert!(diagnosis.contains("archiving is behind: WAL segments that wait on n0"), "{diagnosis}");
    let labels = "{scope=\"e2e\",name=\"n0\"}";
    let samples = [
        format!("archive_behind{labels} 1\n"),
        format!("archive_ready_segments{labels} 3\n"),
        "wal_free_bytes{".into(),
        "wal_full_seconds{".into(),
    ];
    let is_measured = async || {
        let metrics = cluster.get(0, "/metrics").await.unwrap_or_default().1;
        samples.iter().all(|sample| metrics.contains(&format!("\npgherd_{sample}")))
    };
    cluster.until("the metrics of the archive", LONG, is_measured).await;
    cluster.wait_log(0, "archiving is behind", LONG).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_that_is_down_for_two_minutes_loses_nothing() {
    let mut cluster = start().await;
    cluster.sql(0, "CREATE TABLE t (id int)").await.unwrap();
    fill_a_segment(&cluster).await;
    let is_in_list = async || stdout(&cluster.ctl(&["list"])).contains("WAL archive: n0 archived its last segment");
    cluster.until("the archive in `list`", LONG, is_in_list).await;
    cluster.wait_archived(0, LONG).await;
    let backup = backups(&cluster, 0).await[0]["name"].as_str().unwrap().to_owned();

    let (writer, began) = (Writer::start(&cluster).await, Instant::now());
    cluster.write("down", "");
    for _ in 0..3 {
        fill_a_segment(&cluster).await;
    }
    the_alarm_is_everywhere(&cluster).await;
    // The primary has served its client all the time.
    assert_eq!(writer.interruptions(), 0, "{}", cluster.dump());

    // The leader is lost with the segments that it has not archived. A standby marks what it receives as archived.
    cluster.kill_agent(0);
    cluster.kill_postmaster(0);
    cluster.wait_leader(LONG, |leader| leader == 1).await;
    let is_warned = async || stderr(&cluster.ctl(&["list", "--check"])).contains("WAL segments that wait on n1: ");
    cluster.until("the warning for the next leader", LONG, is_warned).await;
    // The old leader returns as a standby, which archives nothing.
    cluster.start(0);
    cluster.wait_healthy(LONG).await;
    tokio::time::sleep(DOWNTIME.saturating_sub(began.elapsed())).await;

    // As soon as the archive works, it leads from the first backup across the failover to the last row.
    let acknowledged = writer.finish().await;
    std::fs::remove_file(cluster.path("down")).unwrap();
    cluster.run_ctl(&["restore", "e2e", "--to-end", "--backup", &backup, "--confirm", "e2e"]);
    assert_nothing_lost(&cluster, acknowledged).await;
    assert!(cluster.count_in_log(1, "an earlier leader has not archived all its WAL; this server archives it") > 0);
    let is_over = async || !stderr(&cluster.ctl(&["list", "--check"])).contains("archiving is behind");
    cluster.until("the end of the warning", LONG, is_over).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repository_that_has_become_empty_is_not_created_again() {
    let mut cluster = start().await;
    let (repository, away) = (cluster.path("repository"), cluster.path("away"));
    let list_says = async |cluster: &Cluster, words: &str| {
        cluster.until(words, LONG, async || stdout(&cluster.ctl(&["list"])).contains(words)).await;
    };
    let assert_alarm = async |cluster: &Cluster| {
        assert!(!cluster.ctl(&["backup", "create"]).status.success());
        list_says(cluster, "is empty now").await;
        assert!(!cluster.ctl(&["list", "--check"]).status.success() && !repository.join("archive").exists());
    };
    let unmount = |cluster: &Cluster| {
        std::fs::rename(&repository, &away).unwrap();
        cluster.make_dir("repository");
    };
    cluster
        .until("the replica's note", LONG, async || cluster.path("data-n1.pgbackrest/known-repository").exists())
        .await;
    let writer = Writer::start(&cluster).await;
    unmount(&cluster);
    cluster.sql(0, "SELECT pg_switch_wal()").await.unwrap();
    list_says(&cluster, "is empty now").await;
    cluster.switch_to(1, LONG).await;
    assert_alarm(&cluster).await;
    (0..2).for_each(|i| cluster.terminate_agent(i, LONG));
    (0..2).for_each(|i| cluster.start(i));
    cluster.wait_healthy(LONG).await;
    assert_alarm(&cluster).await;

    let acknowledged = writer.finish().await;
    std::fs::rename(&away, &repository).unwrap();
    list_says(&cluster, "can be restored to").await;
    cluster.run_ctl(&["restore", "e2e", "--to-end", "--confirm", "e2e"]);
    assert_nothing_lost(&cluster, acknowledged).await;

    cluster.run_ctl(&["backup", "create"]);
    unmount(&cluster);
    assert_alarm(&cluster).await;
    let said = stdout(&cluster.ctl(&["list"]));
    let advice = said.split_once("the server's user: ").unwrap().1.lines().next().unwrap();
    assert!(as_user("sh".as_ref()).args(["-c", advice]).current_dir("/").status().unwrap().success(), "{advice}");
    cluster.run_ctl(&["backup", "create"]);
}
