//! The leader is lost with commits that only the archive has.

use std::time::Duration;

use serde_json::json;

use crate::e2e::archive_end::assert_restored;
use crate::e2e::backup::{backups, count};
use crate::support::harness::{AgentKind, Cluster, Store, stderr, stdout};

const LONG: Duration = Duration::from_secs(120);

/// Runs pgBackRest. While the file `fault` exists, only a promotion gets segments, after the commands in that file.
/// The commands in `outage` precede every request.
const ENGINE: &str = r#"#!/bin/sh
if [ -e DIR/outage ]; then . DIR/outage; fi
case "$*" in *.history\ pg_wal*) ;; *archive-get*)
    if [ -e DIR/fault ]; then [ -e pgherd.promotion ] || exit 1; . DIR/fault; fi
esac
exec pgbackrest "$@"
"#;

/// What happens to a request, how many of three archived rows the new leader gets, and the exit code of `failover`.
/// That command waits 22 s for the promotion, and the promotion 30 s for a request.
const FAULTS: [(&str, u64, i32); 4] = [
    ("[ -e DIR/asked ] || sleep 7; touch DIR/asked", 3, 0),
    // That is longer than `ttl`.
    ("[ -e DIR/asked ] || sleep 26; touch DIR/asked", 3, 8),
    ("exit 50", 0, 0),
    ("exec sleep 300", 0, 8),
];

async fn start() -> Cluster {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6, "postgresql": {"use_pg_rewind": true}});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], settings);
    cluster.make_dir("repository");
    let (engine, repository) = (cluster.write_script("engine", ENGINE), cluster.path("repository"));
    for i in 0..2 {
        cluster.reconfigure(i, |it| {
            it["backup"] = json!({"engine": "pgbackrest", "program": engine, "repository": repository})
        });
        cluster.start(i);
        cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;
    }
    cluster.sql(0, "CREATE TABLE t ()").await.unwrap();
    cluster.wait_healthy(LONG).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_has_the_archived_commits_or_reports_them() {
    let mut cluster = start().await;
    let mut rows = 0;
    for ((fault, kept, code), (old, new)) in FAULTS.into_iter().zip([(0, 1), (1, 0)].into_iter().cycle()) {
        cluster.terminate_agent(new, LONG);
        for statement in ["INSERT INTO t DEFAULT VALUES", "SELECT pg_switch_wal()"].repeat(3) {
            cluster.sql(old, statement).await.unwrap();
        }
        cluster.wait_archived(old, LONG).await;
        cluster.wait_dcs_read(&[old], LONG).await;
        cluster.kill_agent(old);
        cluster.kill_postmaster(old);
        let _ = std::fs::remove_file(cluster.path("asked"));
        cluster.write_script("fault", fault);
        cluster.start(new);
        let waits = async || {
            let listed = cluster.ctl(&["list", "--check"]);
            stderr(&listed).contains("there is no leader") && stdout(&listed).contains("in archive recovery")
        };
        cluster.until("a candidate", LONG, waits).await;
        let planned = cluster.ctl(&["clone", "e2e", "copy", "--to-end"]);

        let said = cluster.ctl(&["failover", "--candidate", &format!("n{new}"), "--force"]);
        cluster.wait_leader(LONG, |leader| leader == new).await;
        rows += kept;
        cluster.assert_rows(count(&cluster, new).await, rows.to_string());
        assert!(planned.status.success(), "{}", stderr(&planned));
        assert!(said.status.code() == Some(code) && stderr(&said).contains("left behind"), "{fault}: {said:?}");
        std::fs::remove_file(cluster.path("fault")).unwrap();
        let is_reported = async || {
            let history = cluster.run_ctl(&["history", "-f", "json"]);
            history.rsplit("\"left_commits\":").next().unwrap().trim_start().starts_with(if kept == 0 {
                "3"
            } else {
                "null"
            })
        };
        cluster.until(fault, LONG, is_reported).await;
        cluster.start(old);
        cluster.wait_healthy(LONG).await;
    }

    for command in ["recover e2e --table t", "restore e2e --confirm e2e"] {
        let refused = cluster.ctl(&Vec::from_iter(command.split(' ').chain(["--timeline", "3", "--to-end"])));
        assert!(stderr(&refused).contains("only `pgherdctl clone`"), "{refused:?}");
    }
    // The agent's warning advises this way to the commits that the third promotion has left.
    let settings =
        pgherd::config::yaml::read(&cluster.run_ctl(&["clone", "e2e", "copy", "--timeline", "3", "--to-end"])).unwrap();
    cluster.terminate_agent(1, LONG);
    std::fs::remove_dir_all(cluster.path("data-n1")).unwrap();
    cluster.reconfigure(1, |config| {
        config["scope"] = settings["scope"].clone();
        config["bootstrap"]["method"] = settings["bootstrap"]["method"].clone();
        config["bootstrap"]["backup"] = settings["bootstrap"]["backup"].clone();
    });
    cluster.start(1);
    assert_restored(&cluster, 1, "9").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_candidate_that_has_all_wal_asks_for_none() {
    let mut cluster = start().await;
    // The parent is `timeout`. With 30 seconds, the request is from before the promotion.
    cluster.write_script("fault", "grep -qzx 30 /proc/$PPID/cmdline || touch DIR/asked");
    cluster.switch_to(1, LONG).await;
    cluster.wait_healthy(LONG).await;
    assert!(!cluster.path("asked").exists(), "a switchover: {}", cluster.dump());
    cluster.terminate_agent(1, LONG);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    assert!(!cluster.path("asked").exists(), "a shutdown: {}", cluster.dump());
}

#[tokio::test(flavor = "multi_thread")]
async fn no_promotion_takes_the_number_of_a_known_foreign_timeline() {
    let cluster = start().await;
    for (outage, old, new) in [("exit 50", 0, 1), ("while [ -e DIR/outage ]; do sleep 0.2; done", 1, 0)] {
        let own = cluster.timeline(old).await;
        // Two copies of the first backup were promoted.
        for foreign in [own + 1, own + 2] {
            let file = format!("repository/archive/e2e/15-1/{foreign:08X}.history");
            cluster.write(&file, "1\t0/2000000\tno recovery target specified\n");
        }
        cluster.wait_log(new, &format!("the WAL archive has timeline {}", own + 2), LONG).await;
        cluster.write_script("outage", outage);
        cluster.switch_to(new, LONG).await;
        std::fs::remove_file(cluster.path("outage")).unwrap();
        cluster.wait_healthy(LONG).await;
        assert_eq!(cluster.timeline(new).await, own + 3, "{outage}");
    }
    cluster.run_ctl(&["backup", "drill"]);
}
