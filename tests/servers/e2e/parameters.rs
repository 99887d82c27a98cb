//! `max_connections`, which a standby must not set lower than the primary, is raised and lowered on a live cluster.
//! Then restarts with filters, and scheduled restarts and switchovers.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::harness::{AgentKind, Cluster, Store, http_within, stderr};

const LONG: Duration = Duration::from_secs(60);

async fn set(cluster: &Cluster, value: u32) {
    cluster.patch_config(0, &json!({"postgresql": {"parameters": {"max_connections": value}}})).await;
}

/// Old and new value of `max_connections` if the status reports a pending restart.
fn pending(status: &Value) -> Option<(String, String)> {
    if status["pending_restart"] != true {
        return None;
    }
    let reason = &status["pending_restart_reason"]["max_connections"];
    let text = |name: &str| reason[name].as_str().map(str::to_owned);
    Some((text("old_value")?, text("new_value")?))
}

async fn wait_pending(cluster: &Cluster, i: usize, wanted: Option<(&str, &str)>) {
    let what = format!("{wanted:?} as the pending restart of n{i}");
    let wanted = wanted.map(|(old, new)| (old.to_owned(), new.to_owned()));
    let is_so = async || cluster.status(i).await.is_some_and(|status| pending(&status) == wanted);
    cluster.until(&what, LONG, is_so).await;
}

async fn value(cluster: &Cluster, i: usize) -> String {
    let rows = cluster.sql(i, "SHOW max_connections").await;
    rows.ok().and_then(|rows| rows[0][0].clone()).unwrap_or_default()
}

/// When the member's server was started. Waits for a server that is being restarted.
async fn started_at(cluster: &Cluster, i: usize) -> Value {
    let mut time = Value::Null;
    let is_known = async || {
        time = cluster.status(i).await.map(|status| status["postmaster_start_time"].clone()).unwrap_or_default();
        !time.is_null()
    };
    cluster.until("the start time of the server", LONG, is_known).await;
    time
}

#[tokio::test(flavor = "multi_thread")]
async fn max_connections_goes_up_and_down() {
    let settings = json!({
        "ttl": 20, "loop_wait": 1, "retry_timeout": 6,
        "postgresql": {"use_pg_rewind": true, "parameters": {"max_connections": 50}}
    });
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 3], settings);
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    cluster.start(1);
    cluster.start(2);
    cluster.wait_healthy(LONG).await;

    // Raise the value. Every member reports a pending restart with its reason.
    set(&cluster, 70).await;
    for i in 0..3 {
        wait_pending(&cluster, i, Some(("50", "70"))).await;
    }
    let expected = "settings wait for a restart of n0, n1, n2 (max_connections: 50->70";
    assert!(cluster.run_ctl(&["list", "e2e"]).contains(expected));
    cluster.run_ctl(&["restart", "e2e", "n1", "--pending", "--force"]);
    wait_pending(&cluster, 1, None).await;
    cluster.until("the new value", LONG, async || value(&cluster, 1).await == "70").await;

    // An agent drops a schedule that is late by more than one and a half `loop_wait`. The machine may stand still for
    // five seconds.
    cluster.patch_config(0, &json!({"loop_wait": 4})).await;

    // Restart the others by schedule. A member without a pending restart is not restarted.
    let before = started_at(&cluster, 1).await;
    let (_, at) = soon();
    cluster.run_ctl(&["restart", "e2e", "--pending", "--scheduled", &at, "--force"]);
    for i in [2, 0] {
        wait_pending(&cluster, i, None).await;
        cluster.until("the new value", LONG, async || value(&cluster, i).await == "70").await;
    }
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, 0);
    assert_eq!(started_at(&cluster, 1).await, before, "nothing was waiting for a restart of n1");

    // Lower the value. A standby that is restarted before the primary keeps the value that the primary's WAL requires.
    set(&cluster, 60).await;
    for i in 0..3 {
        wait_pending(&cluster, i, Some(("70", "60"))).await;
    }
    cluster.run_ctl(&["restart", "e2e", "n1", "--pending", "--force"]);
    cluster.wait_healthy(LONG).await;
    cluster.until("the old value", LONG, async || value(&cluster, 1).await == "70").await;
    wait_pending(&cluster, 1, Some(("70", "60"))).await;
    cluster.wait_log(1, "max_connections value in pg_controldata: 70, in the global configuration: 60", LONG).await;
    assert!(cluster.run_ctl(&["list", "e2e"]).contains("max_connections: 70->60"));
    // A reload of another parameter does not change the pending restart.
    let change = json!({"postgresql": {"parameters": {"work_mem": "5MB"}}});
    cluster.patch_config(0, &change).await;
    let reloaded =
        async || cluster.sql(1, "SHOW work_mem").await.is_ok_and(|rows| rows[0][0].as_deref() == Some("5MB"));
    cluster.until("the reload", LONG, reloaded).await;
    wait_pending(&cluster, 1, Some(("70", "60"))).await;
    // One command restarts the primary, waits until the standbys know its new value, and restarts them.
    let output = cluster.ctl(&["restart", "e2e", "--pending", "--force"]);
    let printed = stderr(&output);
    assert!(output.status.success() && printed.contains("The leader first, then standbys"), "{printed}");
    assert!(!printed.contains("still waiting for a restart"), "{printed}\n{}", cluster.dump());
    for i in 0..3 {
        wait_pending(&cluster, i, None).await;
        cluster.until("the new value", LONG, async || value(&cluster, i).await == "60").await;
    }
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, 0);

    restarts_with_filters(&cluster).await;
    scheduled_switchovers(&cluster).await;
}

/// Sends a request that may take as long as a restart.
async fn ask(cluster: &Cluster, method: &str, i: usize, path: &str, body: &Value) -> (u16, String) {
    http_within(LONG, method, cluster.members[i].api_port, path, Some(body.to_string())).await.expect("an answer")
}

/// A time for a scheduled restart or switchover, and its text. It leaves time for all requests that must arrive before
/// it, even if the machine stands still for five seconds.
fn soon() -> (jiff::Timestamp, String) {
    let at = jiff::Timestamp::now() + Duration::from_secs(10);
    (at, at.to_string())
}

/// A time that no test reaches.
const NEVER: &str = "2099-01-01T00:00:00+02:00";

async fn scheduled_restart(cluster: &Cluster, i: usize) -> Value {
    let mut status = None;
    cluster
        .until("the status", LONG, async || {
            status = cluster.status(i).await;
            status.is_some()
        })
        .await;
    status.unwrap()["scheduled_restart"].clone()
}

/// Every filter of a restart, immediate and scheduled.
async fn restarts_with_filters(cluster: &Cluster) {
    let refused = (503, "restart conditions are not satisfied".to_owned());
    let before = started_at(cluster, 1).await;
    for filter in [
        json!({"role": "primary"}),
        json!({"role": "standby_leader"}),
        json!({"role": "replica", "postgres_version": "15.0"}),
        json!({"postgres_version": "9.6.24"}),
        json!({"restart_pending": true}),
        json!({"restart_pending": false}),
    ] {
        assert_eq!(ask(cluster, "POST", 1, "/restart", &filter).await, refused, "{filter}");
    }
    assert_eq!(started_at(cluster, 1).await, before);
    let fits = json!({"role": "replica", "postgres_version": "4294967295.1", "timeout": "1min"});
    assert_eq!(ask(cluster, "POST", 1, "/restart", &fits).await, (200, "restarted successfully".to_owned()));
    cluster.until("the new start time", LONG, async || started_at(cluster, 1).await != before).await;
    cluster.wait_healthy(LONG).await;

    // Scheduled: the restart is dropped if its filters do not match when it is due.
    let before = [started_at(cluster, 0).await, started_at(cluster, 1).await, started_at(cluster, 2).await];
    let (_, at) = soon();
    let wrong = json!({"schedule": at, "role": "primary"});
    assert_eq!(ask(cluster, "POST", 1, "/restart", &wrong).await, (202, "Restart scheduled".to_owned()));
    let fits = json!({"timeout": "30s", "schedule": at, "role": "replica", "postgres_version": "99.1"});
    assert_eq!(ask(cluster, "POST", 2, "/restart", &fits).await, (202, "Restart scheduled".to_owned()));
    cluster.wait_log(1, "Scheduled restart: restart conditions are not satisfied", LONG).await;
    cluster.until("the restart", LONG, async || started_at(cluster, 2).await != before[2]).await;
    cluster.wait_healthy(LONG).await;
    for i in [1, 2] {
        cluster.until("no scheduled restart", LONG, async || scheduled_restart(cluster, i).await.is_null()).await;
    }
    assert_eq!(started_at(cluster, 1).await, before[1], "the role did not match");
    scheduled_restart_is_published(cluster).await;

    // One is deleted; another is dropped because the server was restarted before.
    let later = json!({"schedule": NEVER});
    assert_eq!(ask(cluster, "DELETE", 1, "/restart", &json!({})).await, (404, "no restarts are scheduled".to_owned()));
    for i in [0, 1] {
        assert_eq!(ask(cluster, "POST", i, "/restart", &later).await.0, 202);
    }
    assert_eq!(ask(cluster, "DELETE", 1, "/restart", &json!({})).await, (200, "scheduled restart deleted".to_owned()));
    assert!(scheduled_restart(cluster, 1).await.is_null());
    assert_eq!(ask(cluster, "POST", 0, "/restart", &json!({"role": "primary"})).await.0, 200);
    cluster.wait_log(0, "Cancelling scheduled restart: postgres restart has already happened at", LONG).await;
    cluster.until("no scheduled restart", LONG, async || scheduled_restart(cluster, 0).await.is_null()).await;
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, 0);
}

/// A scheduled restart is in the member's status and in the DCS, until it is deleted.
async fn scheduled_restart_is_published(cluster: &Cluster) {
    let started = started_at(cluster, 2).await;
    let request = json!({"timeout": "30s", "schedule": NEVER, "role": "replica", "postgres_version": "99.1"});
    assert_eq!(ask(cluster, "POST", 2, "/restart", &request).await, (202, "Restart scheduled".to_owned()));
    let another = (409, "Another restart is already scheduled".to_owned());
    assert_eq!(ask(cluster, "POST", 2, "/restart", &request).await, another);
    let shown = scheduled_restart(cluster, 2).await;
    assert_eq!(
        (&shown["timeout"], &shown["role"], &shown["postgres_version"]),
        (&json!(30), &json!("replica"), &json!("99.1"))
    );
    let is_published = async || {
        let restart = &listed(cluster).await["members"][2]["scheduled_restart"];
        restart["timeout"] == 30 && restart["postmaster_start_time"] == started
    };
    cluster.until("the scheduled restart is published", LONG, is_published).await;
    assert_eq!(ask(cluster, "DELETE", 2, "/restart", &json!({})).await, (200, "scheduled restart deleted".to_owned()));
}

/// The cluster, as the DCS contains it.
async fn listed(cluster: &Cluster) -> Value {
    let answer = http_within(LONG, "GET", cluster.members[0].api_port, "/cluster", None).await;
    serde_json::from_str(&answer.expect("an answer").1).unwrap()
}

async fn scheduled_switchover(cluster: &Cluster) -> Value {
    listed(cluster).await["scheduled_switchover"].clone()
}

/// A scheduled switchover; one that names the wrong leader; and what happens when its time passes in maintenance mode.
async fn scheduled_switchovers(cluster: &Cluster) {
    let scheduled = (202, "Switchover scheduled".to_owned());
    let to_n1 = |at: &str| json!({"leader": "n0", "candidate": "n1", "scheduled_at": at});
    assert_eq!(ask(cluster, "POST", 2, "/switchover", &to_n1(NEVER)).await, scheduled);
    let plan = scheduled_switchover(cluster).await;
    assert_eq!((&plan["from"], &plan["to"]), (&json!("n0"), &json!("n1")));
    // A new request replaces it.
    let (_, at) = soon();
    assert_eq!(ask(cluster, "POST", 2, "/switchover", &to_n1(&at)).await, scheduled);
    cluster.wait_log(0, "Manual scheduled switchover at", LONG).await;
    cluster.wait_leader(LONG, |leader| leader == 1).await;
    cluster.wait_healthy(LONG).await;
    cluster.until("the switchover is deleted", LONG, async || scheduled_switchover(cluster).await.is_null()).await;

    let (_, at) = soon();
    let wrong = json!({"leader": "n0", "scheduled_at": at});
    assert_eq!(
        ask(cluster, "POST", 2, "/switchover", &wrong).await,
        scheduled,
        "the leader is checked when the switchover is due"
    );
    cluster.wait_log(1, "switchover: leader name does not match: n0 != n1", LONG).await;
    cluster.until("the switchover is deleted", LONG, async || scheduled_switchover(cluster).await.is_null()).await;

    let (at, text) = soon();
    let before = started_at(cluster, 2).await;
    assert_eq!(ask(cluster, "POST", 2, "/switchover", &json!({"leader": "n1", "scheduled_at": text})).await, scheduled);
    assert_eq!(ask(cluster, "POST", 2, "/restart", &json!({"schedule": text})).await.0, 202);
    cluster.run_ctl(&["pause", "--wait"]);
    let refused = (500, "Can't schedule restart in the paused state".to_owned());
    assert_eq!(ask(cluster, "POST", 0, "/restart", &json!({"schedule": text})).await, refused);
    let late = at + Duration::from_secs(7);
    cluster.until("seven seconds after the scheduled time", LONG, async || jiff::Timestamp::now() > late).await;
    assert!(scheduled_switchover(cluster).await.is_object() && scheduled_restart(cluster, 2).await.is_object());
    cluster.run_ctl(&["resume", "--wait"]);
    cluster.wait_log(1, "Found a stale switchover value, cleaning up", LONG).await;
    cluster.wait_log(2, "Found a stale restart value, cleaning up", LONG).await;
    cluster.until("the switchover is deleted", LONG, async || scheduled_switchover(cluster).await.is_null()).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, 1, "{}", cluster.dump());
    assert_eq!(started_at(cluster, 2).await, before);
}
