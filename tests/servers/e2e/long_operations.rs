//! `op` and the claims, with real backups, restores and upgrades.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use std::time::Instant;

use crate::e2e::backup::{SCRIPT, backups, count};
use crate::e2e::upgrade::{install, wait_for_version};
use crate::e2e::upgrade_members::{UPGRADE, assert_says, run};
use crate::support::harness::{AgentKind, Cluster, Store, signal, stderr};
use crate::support::writer::{Writer, assert_nothing_lost};

const LONG: Duration = Duration::from_secs(90);

/// The engine's long work waits while the file `hold` exists, and then fails if `fail` does.
const HOLD_OR_FAIL: &str = r#"
case "$1" in create|verify|restore)
  while [ -e "$COPIES/../hold" ]; do touch "$COPIES/held"; sleep 0.1; done
  [ ! -e "$COPIES/../fail" ] || { echo "the tape is torn" >&2; exit 1; } ;;
esac
"#;

const RESTORE: &str = "restore e2e --to-name before --confirm e2e";
const RECOVER: &str = "recover e2e --to-name before --table t";

fn new_cluster() -> Cluster {
    Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6}))
}

/// `n0` leads. The table `t` has two rows, and had one at the restore point `before`.
async fn with_backups() -> Cluster {
    let mut cluster = new_cluster();
    let script = cluster.write_script("backup.sh", &format!("{HOLD_OR_FAIL}{SCRIPT}"));
    cluster.make_dir("copies");
    let command = |args: &str| format!("sh {} {args}", script.display());
    let section = json!({
        "engine": "command",
        "commands": {
            "create": command("create"), "list": command("list"), "verify": command("verify"),
            "restore": command("restore {backup} {directory}"),
            "archive_push": command("push {path} {name}"), "archive_get": command("get {name} {path}"),
        },
        "environment": {
            "COPIES": cluster.path("copies"), "PGHOST": "127.0.0.1", "PGUSER": "replicator", "PGPASSWORD": "rep-pass",
        },
    });
    (0..2).for_each(|i| cluster.reconfigure(i, |config| config["backup"] = section.clone()));
    cluster.start(0);
    cluster.until("the first backup", LONG, async || !backups(&cluster, 0).await.is_empty()).await;
    cluster.start(1);
    cluster.wait_healthy(LONG).await;
    cluster.sql(0, "CREATE TABLE t AS SELECT 1").await.unwrap();
    cluster.run_ctl(&["restore-point", "before"]);
    cluster.sql(0, "INSERT INTO t VALUES (2)").await.unwrap();
    cluster
}

fn ctl(cluster: &Cluster, line: &str) -> (Option<i32>, String) {
    run(cluster, &line.split(' ').collect::<Vec<_>>())
}

/// The ID of the last operation of an operator.
fn last_id(cluster: &Cluster) -> String {
    let list: Value = serde_json::from_str(&cluster.run_ctl(&["op", "list", "-f", "json"])).unwrap();
    let last = list["operations"].as_array().unwrap().iter().rfind(|operation| !operation["actor"].is_null());
    last.unwrap()["id"].as_str().unwrap().to_owned()
}

/// Gives an order, by a command or by `POST` of a body, and waits until the engine holds it. Returns its ID.
async fn begin_held(cluster: &Cluster, order: &str) -> String {
    cluster.write("hold", "");
    let _ = fs::remove_file(cluster.path("copies/held"));
    if let Some((path, body)) = order.split_once(' ').filter(|_| order.starts_with('/')) {
        pgherd::io::tls::install_provider();
        let request = reqwest::Client::new().post(format!("http://127.0.0.1:{}{path}", cluster.members[0].api_port));
        let response = request.header("pgherd-actor", "cron").body(body.to_owned()).send().await.unwrap();
        assert_eq!(response.status(), 202, "{:?}", response.text().await);
    } else {
        assert_says(&ctl(cluster, &format!("{order} --no-wait")), 0, &[]);
    }
    cluster.until(order, LONG, async || cluster.path("copies/held").exists()).await;
    last_id(cluster)
}

fn release(cluster: &Cluster) {
    fs::remove_file(cluster.path("hold")).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn accepted_work_is_running_until_it_fails_or_is_cancelled() {
    let cluster = with_backups().await;
    cluster.write("fail", "");
    let by_rest = [r#"/backup {"do": "verify"}"#, r#"/operations {"do": "create"}"#];
    // A backup whose test has failed is not restored, so that comes last.
    for order in [RESTORE, RECOVER, "backup create", "backup verify", by_rest[0], by_rest[1], "backup drill"] {
        let id = begin_held(&cluster, order).await;
        assert_says(&ctl(&cluster, &format!("op show {id}")), 0, &["running"]);
        assert_says(&ctl(&cluster, &format!("op cancel {id}")), 0, &["is cancelled"]);
        assert_says(&ctl(&cluster, &format!("op attach {id}")), 1, &["is cancelled"]);
        assert!(!cluster.path("data-n0.restored").exists(), "{order}");

        let id = begin_held(&cluster, order).await;
        release(&cluster);
        assert_says(&ctl(&cluster, &format!("op attach {id}")), 1, &["is failed", "the tape is torn"]);
    }
    cluster.assert_rows(count(&cluster, 0).await, "2");
    let accepted: Value =
        serde_json::from_str(&cluster.run_ctl(&["backup", "verify", "--no-wait", "-f", "json"])).unwrap();
    let wait = format!("wait --for operation={}", accepted["operation"].as_str().unwrap());
    assert_says(&ctl(&cluster, &wait), 1, &["the tape is torn"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_destroys_the_work_of_a_restore() {
    let cluster = with_backups().await;
    for (order, result) in [(RECOVER, "recovered.t: 1 row"), (RESTORE, "to undo the restore")] {
        let id = begin_held(&cluster, order).await;
        for command in ["switchover e2e --yes", "leave e2e n0 --yes", "roll e2e --before true --yes"] {
            assert_says(&ctl(&cluster, command), 1, &[&format!("pgherdctl op attach {id} e2e")]);
        }
        release(&cluster);
        assert_says(&ctl(&cluster, &format!("op attach {id} e2e")), 0, &[result]);
    }
    cluster.assert_rows(count(&cluster, 0).await, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_way_back_from_a_restore_has_every_commit() {
    let cluster = with_backups().await;
    let writer = Writer::start(&cluster).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    // The restored data lack the writer's table, so all its commits are from before the stop.
    assert_says(&ctl(&cluster, RESTORE), 0, &[]);
    let acknowledged = writer.finish().await;
    let shown = cluster.run_ctl(&["op", "show", &last_id(&cluster)]);
    let undo = shown.lines().find_map(|line| line.split("to undo the restore: pgherdctl ").nth(1)).expect(&shown);
    cluster.until("a backup of the restored data", LONG, async || backups(&cluster, 0).await.len() > 1).await;
    cluster.wait_healthy(LONG).await;
    // That works in maintenance mode, too.
    cluster.run_ctl(&["pause", "--wait"]);
    assert_says(&ctl(&cluster, &format!("{undo} --confirm e2e")), 0, &[]);
    assert_nothing_lost(&cluster, acknowledged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_outcome_is_found_after_the_agent_was_killed() {
    let mut cluster = with_backups().await;
    // In maintenance mode, the next agent leads again.
    cluster.run_ctl(&["pause", "--wait"]);
    for (order, code, result) in [("backup drill", 0, "can be restored"), (RECOVER, 1, "no table was copied")] {
        let id = begin_held(&cluster, order).await;
        cluster.kill_agent(0);
        release(&cluster);
        cluster.start(0);
        assert_says(&ctl(&cluster, &format!("op attach {id}")), code, &[result]);
    }
    cluster.run_ctl(&["resume", "--wait"]);
    let id = begin_held(&cluster, RESTORE).await;
    cluster.kill_agent(0);
    assert_says(&ctl(&cluster, &format!("op attach {id}")), 1, &["its data are unchanged", "its agent ended"]);
    cluster.assert_rows(count(&cluster, 1).await, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_goes_on_after_ctrl_c() {
    let mut cluster = new_cluster();
    let Some(()) = install(&cluster, &[17, 18]) else { return };
    (0..2).for_each(|i| cluster.start(i));
    cluster.wait_healthy(LONG).await;
    let leader = cluster.settled_leader(LONG).await;
    let mut command = cluster.ctl_command(&[UPGRADE.as_slice(), &["--without-rehearsal"]].concat());
    let command = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let prepares = async || cluster.path(&format!("data-n{leader}.restored/PG_VERSION")).exists();
    cluster.until("the preparation", LONG, prepares).await;
    signal(command.id(), "INT");
    let interrupted = command.wait_with_output().unwrap();
    let attach = format!("op attach {}", last_id(&cluster));
    assert_says(&(interrupted.status.code(), stderr(&interrupted)), 8, &["goes on without this command", &attach]);
    assert_says(&ctl(&cluster, &attach), 0, &["all members of cluster e2e have PostgreSQL 18"]);
    wait_for_version(&cluster, 18).await;
}
