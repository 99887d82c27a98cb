//! `events`, `explain --at` and `incident`: they merge what the members have recorded, and say what is missing.

use std::sync::Arc;
use std::time::Duration;

use pgherd::ctl::Personality::Pgherdctl;
use pgherd::ctl::{DcsFactory, Invocation, Ui};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::cli_changes::fake_cluster::{FakeCluster, config_file};
use crate::cli_changes::fake_member::FakeResponse;

/// 2024-01-31 16:00 UTC.
const START: i64 = 1_706_716_800_000;

/// A response with these events: milliseconds after [`START`], kind, member, and text with the new value.
fn response(member: &str, events: &[(i64, &str, &str, &str)]) -> FakeResponse {
    let now = jiff::Timestamp::now().as_millisecond();
    let mut text = json!({"member": member, "now_ms": now, "started_ms": 1, "next": 0}).to_string();
    for (at, kind, subject, what) in events {
        let mut event = json!({"at_ms": START + at, "kind": kind, "member": subject, "text": what});
        match *kind {
            "leader" if !what.contains("no leader") => event["after"] = json!(subject),
            "decision" => event["rule"] = json!(500),
            _ => {}
        }
        text += &format!("\n{event}");
    }
    FakeResponse::Status(200, text + "\n")
}

/// pg1 leads until 16:00:10 and is lost; pg2 takes over at 16:00:27. pg3 denies access.
async fn failed_over() -> FakeCluster {
    let cluster = FakeCluster::healthy().await;
    for name in ["pg1", "pg2", "pg3"] {
        cluster.edit(&format!("members/{name}"), "pgherd", json!("0.1.0"));
    }
    let promoted = "promoted self to leader by acquiring session lock";
    let seen = [
        (0, "leader", "pg1", "leads"),
        (10_000, "leader", "pg1", "no longer leads; the cluster has no leader"),
        (27_000, "leader", "pg2", "leads"),
        (27_010, "decision", "pg2", promoted),
    ];
    cluster.member("pg1").respond_to("GET /events", response("pg1", &seen[..1]));
    cluster.member("pg2").respond_to("GET /events", response("pg2", &seen));
    cluster.member("pg3").respond_to("GET /events", FakeResponse::Status(401, "no auth header received".to_owned()));
    cluster
}

#[tokio::test]
async fn events_of_all_members_are_merged() {
    let cluster = failed_over().await;
    let output = cluster.run(Pgherdctl, &["events", "--since", "2024-01-31 15:00"], "").await;
    let lines: Vec<&str> = output.stdout.lines().collect();
    assert_eq!((output.exit, lines.len()), (0, 4), "{output:?}");
    assert!(lines[0].ends_with("pg1     leader     leads"), "{output:?}");
    assert!(lines[3].ends_with("promoted self to leader by acquiring session lock (rule 500)"), "{output:?}");
    assert!(output.stderr.contains("no events from pg3: it denies access"), "{output:?}");

    let cluster = failed_over().await;
    let args = ["events", "--since", "2024-01-31 15:00", "--until", "2024-01-31 16:00:15", "-f", "json"];
    let output = cluster.run(Pgherdctl, &args, "").await;
    let records: Vec<Value> = output.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let leaders: Vec<&Value> = records.iter().map(|record| &record["after"]).collect();
    assert_eq!(leaders, [&json!("pg1"), &Value::Null], "{output:?}");
    assert!(records[1]["at"].as_str().unwrap().starts_with("2024-01-31T16:00:"), "{output:?}");
    let output = cluster.run(Pgherdctl, &["events", "--since", "soon"], "").await;
    assert!(output.exit == 2 && output.stderr.contains("'soon' is not a time"), "{output:?}");
}

/// `FakeCluster` compares each document with the schema of its kind.
#[tokio::test]
async fn each_answer_is_also_a_document() {
    for (command, kind) in [
        ("explain demo", "Explanation"),
        ("explain demo leader --at 2024-01-31T16:00:20Z", "PastExplanation"),
        ("forecast demo", "Forecast"),
        ("explain demo failover", "Explanation"),
        ("events demo --report --since 2024-01-31T16:00Z --until 2024-01-31T16:01Z", "Incident"),
        ("check demo", "Check"),
        ("op list demo", "OperationList"),
        ("incident demo --since 2024-01-31T16:00Z --until 2024-01-31T16:01Z", "Incident"),
    ] {
        let words: Vec<&str> = command.split(' ').chain(["-f", "json"]).collect();
        let output = failed_over().await.run(Pgherdctl, &words, "").await;
        let document: Value = serde_json::from_str(&output.stdout).unwrap();
        assert_eq!(document["kind"], kind, "{output:?}");
    }
}

#[tokio::test]
async fn a_member_may_report_any_time() {
    let cluster = failed_over().await;
    let head = json!({"member": "pg1", "now_ms": i64::MAX, "started_ms": 1, "next": 0});
    let event = json!({"at_ms": i64::MIN, "kind": "warning", "member": "pg1", "text": "x"});
    cluster.member("pg1").respond_to("GET /events", FakeResponse::Status(200, format!("{head}\n{event}\n")));
    let output = cluster.run(Pgherdctl, &["events", "--since", "2024-01-31 15:00"], "").await;
    assert_eq!((output.exit, output.stdout.lines().count()), (0, 4), "{output:?}");
}

#[tokio::test]
async fn a_failover_is_explained_from_the_events_of_the_other_members() {
    let cluster = failed_over().await;
    cluster.member("pg1").freeze();
    let args = ["explain", "demo", "leader", "--at", "2024-01-31 16:00:20", "--timeout", "1"];
    let output = cluster.run(Pgherdctl, &args, "").await;
    assert!(output.stdout.contains("had no leader: pg1 led until 2024-01-31 16:00:10, and pg2 from"), "{output:?}");
    assert!(output.stdout.contains("pg2: promoted self to leader by acquiring session lock (rule 500)"), "{output:?}");
    assert!(output.exit == 0 && output.stderr.contains("no events from pg1: "), "{output:?}");
    let output =
        cluster.run(Pgherdctl, &["explain", "demo", "leader", "--at", "2020-01-01 00:00", "--timeout", "1"], "").await;
    assert!(output.exit == 1 && output.stderr.contains("no events of cluster demo are known from 2020"), "{output:?}");
}

#[tokio::test]
async fn the_reason_for_a_missing_stream_is_the_warning_of_the_agent() {
    let cluster = FakeCluster::healthy().await;
    for (field, value) in
        [("pgherd", json!("0.1.0")), ("replication_state", Value::Null), ("connecting_since", json!(9))]
    {
        cluster.edit("members/pg2", field, value);
    }
    let why = "No WAL has come from pg1 (10.0.0.1:5432) for 10 s: connection refused";
    let warnings = [(0, "warning", "pg2", why), (10, "warning", "pg2", "the disk is slow")];
    cluster.member("pg2").respond_to("GET /events", response("pg2", &warnings));
    let output = cluster.run(Pgherdctl, &["explain", "demo", "pg2"], "").await;
    assert!(output.exit == 0 && output.stdout.contains(&format!("\n  its agent says: {why}.\n")), "{output:?}");
}

/// The clock of pg2 is 30 s behind, and pg2 has written the cause into the DCS with its own time.
#[tokio::test]
async fn the_cause_is_found_if_the_clock_of_the_new_leader_is_behind() {
    let cluster = FakeCluster::healthy().await;
    let seen = [
        (0, "leader", "pg1", "leads"),
        (10_000, "leader", "pg1", "no longer leads; the cluster has no leader"),
        (27_000, "leader", "pg2", "leads"),
    ];
    for name in ["pg1", "pg2", "pg3"] {
        cluster.edit(&format!("members/{name}"), "pgherd", json!("0.1.0"));
    }
    for name in ["pg1", "pg3"] {
        cluster.member(name).respond_to("GET /events", response(name, &seen));
    }
    let now_ms = jiff::Timestamp::now().as_millisecond() - 30_000;
    let head = json!({"member": "pg2", "now_ms": now_ms, "started_ms": 1, "next": 0});
    cluster.member("pg2").respond_to("GET /events", FakeResponse::Status(200, format!("{head}\n")));
    let at_ms = START + 28_000 - 30_000;
    let change = json!({"timeline": 2, "from": "pg1", "to": "pg2", "cause": "server", "at_ms": at_ms});
    let operation = json!({"id": "timeline-2", "at_ms": at_ms, "command": "failover", "leader_change": change});
    cluster.store.put("/service/demo/operations", json!([operation]).to_string());
    let output = cluster.run(Pgherdctl, &["explain", "demo", "leader", "--at", "2024-01-31 16:00:40"], "").await;
    assert!(output.exit == 0 && output.stdout.contains("pg2 accepts writes on timeline 2"), "{output:?}");
}

#[tokio::test]
async fn a_patroni_cluster_has_the_events_of_the_dcs() {
    let cluster = FakeCluster::healthy().await;
    let history = json!([[1, 50_331_976, "no recovery target specified", "2024-01-31T16:00:27+00:00", "pg1"]]);
    cluster.store.put("/service/demo/history", history.to_string());
    let output = cluster.run(Pgherdctl, &["events", "--since", "2024-01-31 15:00"], "").await;
    assert!(output.stdout.ends_with("pg1     timeline   timeline 2 began at 0/3000148: promotion\n"), "{output:?}");
    assert!(output.stderr.contains("pg1, pg2 and pg3: Patroni records none"), "{output:?}");
    let output = cluster.run(Pgherdctl, &["explain", "demo", "leader", "--at", "2024-01-31 16:01"], "").await;
    assert!(output.stdout.contains("pg1 led cluster demo"), "{output:?}");
    assert!(cluster.requests().is_empty(), "Patroni members are not asked");
}

/// `--follow` also works with members of Patroni. pg2 runs pgherd, and its events are not available at first.
#[tokio::test]
async fn followed_events_are_printed_as_they_happen() {
    let cluster = FakeCluster::healthy().await;
    cluster.edit("members/pg2", "pgherd", json!("0.1.0"));
    let store = cluster.store.clone();
    let dcs_factory = DcsFactory::with_dcs(Arc::new(move |_, scope, _| Ok(store.handle(scope, None))));
    let (ui, captured) = Ui::captured(Pgherdctl, "");
    let file = config_file("demo", "");
    let words = ["pgherdctl", "-c", file.path().to_str().unwrap(), "events", "--follow", "-f", "json"];
    let args = words.into_iter().map(Into::into).collect();
    let invocation = Invocation { args, ..Invocation::default() };
    let followed = async {
        while !captured.stderr().contains("Patroni records none") {
            sleep(Duration::from_millis(5)).await;
        }
        cluster.store.put("/service/demo/leader", "pg2");
        while !captured.stdout().contains("leads instead of pg1") {
            sleep(Duration::from_millis(5)).await;
        }
        let now = jiff::Timestamp::now().as_millisecond() - START;
        let events = [(0, "warning", "pg2", "long ago"), (now, "warning", "pg2", "just now")];
        cluster.member("pg2").respond_to("GET /events", response("pg2", &events));
        while !captured.stdout().contains("just now") {
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        exit = pgherd::ctl::run(&invocation, &ui, dcs_factory) => panic!("exit code {exit}: {}", captured.stderr()),
        followed = timeout(Duration::from_secs(60), followed) => followed.expect("the new leader is printed"),
    }
    assert!(!captured.stdout().contains("long ago"), "{}", captured.stdout());
    let event: Value = serde_json::from_str(captured.stdout().lines().next().unwrap()).unwrap();
    assert_eq!((&event["event"], &event["after"]), (&json!("leader"), &json!("pg2")), "{event}");
}

#[tokio::test]
async fn an_incident_contains_the_log_of_postgresql() {
    let span = format!("GET /postgres_log?since={START}&until={}", START + 60_000);
    let panic = (26_000, "postgres", "pg2", "PANIC: <b>could not write</b>");
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    let args =
        ["events", "--since", "2024-01-31 16:00", "--until", "2024-01-31 16:01", "--timeout", "1", "--html", path];
    let report = async |log: FakeResponse| {
        let cluster = failed_over().await;
        // With the clock of one member there is nothing to correct, so the request has exactly these times.
        cluster.member("pg1").freeze();
        cluster.member("pg2").respond_to(&span, log);
        cluster.run(Pgherdctl, &args, "").await
    };
    let output = report(response("pg2", &[panic])).await;
    assert!(output.exit == 0 && output.stderr.contains("The report of 5 events is in "), "{output:?}");
    let page = std::fs::read_to_string(path).unwrap();
    assert!(page.contains("PANIC: &lt;b&gt;could not write") && page.contains("no leader</span>"), "{page}");

    let output = report(FakeResponse::Status(503, "logging_collector is off".to_owned())).await;
    assert!(output.stderr.contains("The report of 4 events is in "), "{output:?}");
    assert!(output.stderr.contains("PostgreSQL's log of pg2 is missing: logging_collector is off"), "{output:?}");
}
