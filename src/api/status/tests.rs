use std::collections::BTreeMap;
use std::sync::Arc;

use crate::client::NodeStatus;
use crate::fake::{dynamic, leader_facts, object, recorded_answers, recorded_view, replica_facts, standby_live};
use crate::rest_backend::FileStatus;
use crate::wire::to_text;
use pgherd_cluster::MemberReport;
use pgherd_cluster::{CopyProgress, PeerAnswer, RestartRequest, ScheduledRestart, SystemId, Tags, Timeline};

use super::*;

const RECORDED: [&str; 15] = [
    "healthy",
    "after_switchover",
    "history",
    "lag",
    "member_gone",
    "no_leader",
    "nofailover",
    "paused",
    "pending_restart",
    "pending_restart_some",
    "quorum",
    "scheduled_restart",
    "scheduled_switchover",
    "scheduled_switchover_any",
    "sync",
];

fn settings(view: &ClusterView) -> Dynamic {
    dynamic(view.config_document().cloned().unwrap_or_default().into())
}

#[test]
fn cluster_answers_are_those_recorded() {
    for name in RECORDED.into_iter().chain(["standby_cluster", "stopped_member"]) {
        let view = recorded_view(name);
        let ours = to_text(&cluster_document(&view, &settings(&view), "demo"));
        let recorded = recorded_answers(name);
        let theirs: Vec<String> =
            recorded.values().filter_map(|paths| Some(to_text(&paths.get("/cluster")?["body"]))).collect();
        assert!(theirs.contains(&ours), "{name}:\n{ours}\n{}", theirs.join("\n"));
    }
}

/// Reconstructs the facts from which a recorded status was made.
fn facts_of(status: &Map<String, Value>, settings: &Dynamic) -> (NodeFacts, Option<LiveStatus>) {
    let text = |key: &str| status.get(key).and_then(Value::as_str);
    let scheduled = status.get("scheduled_restart").map(|published| ScheduledRestart {
        at_ms: 0,
        schedule: String::new(),
        request: RestartRequest::default(),
        postmaster_start_time: None,
        published: object(published.clone()),
    });
    let facts = NodeFacts {
        name: status["patroni"]["name"].as_str().unwrap().into(),
        role: Role::parse(text("role").unwrap()).unwrap(),
        state: PostgresState::parse(text("state").unwrap()),
        dynamic: Arc::new(settings.clone()),
        tags: Tags(status.get("tags").cloned().map(object).unwrap_or_default()),
        scheduled_restart: scheduled,
        pending_restart: status
            .get("pending_restart_reason")
            .map_or_else(BTreeMap::new, |reason| serde_json::from_value(reason.clone()).unwrap()),
        dcs_last_seen: status["dcs_last_seen"].as_i64().unwrap(),
        system_id: text("database_system_identifier").and_then(SystemId::parse),
        ..leader_facts()
    };
    let live = status.get("xlog").map(|xlog| {
        let lsn = |key: &str| Lsn(xlog.get(key).and_then(Value::as_u64).unwrap_or(0));
        LiveStatus {
            in_recovery: xlog.get("location").is_none(),
            server_version: u32::try_from(status["server_version"].as_u64().unwrap()).unwrap(),
            postmaster_start_time: text("postmaster_start_time").map(str::to_owned),
            location: lsn("location"),
            received: lsn("received_location"),
            replayed: lsn("replayed_location"),
            replayed_timestamp: xlog.get("replayed_timestamp").and_then(Value::as_str).map(str::to_owned),
            is_replay_paused: xlog.get("paused") == Some(&Value::Bool(true)),
            timeline: status["timeline"].as_u64().map(|number| Timeline(u32::try_from(number).unwrap())),
            replication_state: text("replication_state").map(str::to_owned),
            latest_end_lsn: None,
            unreplayed_wal: None,
            replication: status.get("replication").and_then(Value::as_array).cloned().unwrap_or_default(),
        }
    });
    (facts, live)
}

#[test]
fn statuses_are_written_as_recorded() {
    let mut compared = 0;
    for name in RECORDED.into_iter().chain(["standby_cluster", "stopped_member"]) {
        let view = recorded_view(name);
        let settings = settings(&view);
        for (member, paths) in recorded_answers(name) {
            let Some(status) = paths.get("/patroni").and_then(|answer| answer["body"].as_object()) else { continue };
            let (facts, live) = facts_of(status, &settings);
            let dynamic = &facts.dynamic;
            let snapshot = StatusSnapshot { facts: &facts, live: live.as_ref(), view: Some(&view), dynamic };
            let mut document = snapshot.document();
            assert_eq!(document.shift_remove("pgherd"), Some(pgherd_cluster::VERSION.into()));
            document["patroni"]["version"] = status["patroni"]["version"].clone();
            assert_eq!(to_text(&document), to_text(status), "{name} {member}");
            compared += 1;
        }
    }
    assert!(compared > 40, "{compared}");
}

#[test]
fn a_server_that_does_not_answer_is_unknown() {
    let facts = leader_facts();
    let snapshot = StatusSnapshot { facts: &facts, live: None, view: None, dynamic: &facts.dynamic };
    let status = snapshot.document();
    assert_eq!(status["state"], "unknown");
    assert_eq!(status["cluster_unlocked"], true);
    assert!(!status.contains_key("xlog") && !status.contains_key("server_version"));
}

#[test]
fn a_long_log_queue_is_reported() {
    for (queue, waiting, lost) in [((2, 0), None, None), ((3, 0), Some(3), None), ((1000, 7), Some(1000), Some(7))] {
        let facts = NodeFacts { log_queue: queue, ..leader_facts() };
        let status = StatusSnapshot { facts: &facts, live: None, view: None, dynamic: &facts.dynamic }.document();
        let number = |key: &str| status.get(key).and_then(Value::as_u64);
        assert_eq!((number("logger_queue_size"), number("logger_records_lost")), (waiting, lost), "{queue:?}");
    }
}

#[test]
fn an_open_rest_api_is_reported() {
    for is_api_open in [true, false] {
        let facts = NodeFacts { report: MemberReport { is_api_open, ..MemberReport::default() }, ..leader_facts() };
        let snapshot = StatusSnapshot { facts: &facts, live: None, view: None, dynamic: &facts.dynamic };
        assert_eq!(snapshot.document().contains_key("api_open"), is_api_open);
    }
}

#[test]
fn the_progress_of_a_copy_is_reported() {
    let progress = CopyProgress { percent: 42, ..CopyProgress::default() };
    for copying in [Some(progress), None] {
        let facts = NodeFacts { report: MemberReport { copying, ..MemberReport::default() }, ..leader_facts() };
        let snapshot = StatusSnapshot { facts: &facts, live: None, view: None, dynamic: &facts.dynamic };
        assert_eq!(CopyProgress::of(&snapshot.document()), copying);
    }
}

#[test]
fn a_missing_guard_is_reported() {
    let facts =
        NodeFacts { report: MemberReport { is_guard_missing: true, ..MemberReport::default() }, ..leader_facts() };
    let snapshot = StatusSnapshot { facts: &facts, live: None, view: None, dynamic: &facts.dynamic };
    assert_eq!(snapshot.document()["guard_missing"], true);
    assert!(crate::metrics::render(&snapshot).contains("pgherd_guard_missing{scope=\"demo\",name=\"pg1\"} 1\n"));
    let facts = leader_facts();
    let well = StatusSnapshot { facts: &facts, live: None, view: None, dynamic: &facts.dynamic };
    assert!(!well.document().contains_key("guard_missing"));
}

#[test]
fn certificates_and_unusable_secrets_are_reported() {
    let certificates = BTreeMap::from([("ctl.certfile".to_owned(), 7), ("restapi.certfile".to_owned(), 9)]);
    let unusable_secrets = vec!["etcd3.password_file".to_owned()];
    let files = Arc::new(FileStatus { certificates, unusable_secrets });
    let facts = NodeFacts { files, ..leader_facts() };
    let snapshot = StatusSnapshot { facts: &facts, live: None, view: None, dynamic: &facts.dynamic };
    let document = snapshot.document();
    assert_eq!(document["certificates"], json!({"ctl.certfile": 7, "restapi.certfile": 9}));
    assert_eq!(document["unusable_secrets"], json!(["etcd3.password_file"]));
    let page = crate::metrics::render(&snapshot);
    let labels = "{scope=\"demo\",name=\"pg1\"";
    assert!(page.contains(&format!("pgherd_unusable_secrets{labels}}} 1\n")), "{page}");
    let expiry = "pgherd_certificate_expiry_timestamp_seconds";
    let series = format!(
        "# TYPE {expiry} gauge\n{expiry}{labels},setting=\"ctl.certfile\"}} 7\n\
         {expiry}{labels},setting=\"restapi.certfile\"}} 9\n"
    );
    assert!(page.contains(&series), "{page}");
}

/// All metrics in the order of the page.
const SERIES: [&str; 26] = [
    "version",
    "postgres_running",
    "postmaster_start_time",
    "primary",
    "xlog_location",
    "standby_leader",
    "replica",
    "sync_standby",
    "quorum_standby",
    "xlog_received_location",
    "xlog_replayed_location",
    "xlog_replayed_timestamp",
    "xlog_paused",
    "postgres_streaming",
    "postgres_in_archive_recovery",
    "postgres_server_version",
    "cluster_unlocked",
    "failsafe_mode_is_active",
    "failsafe_mode_enabled",
    "failsafe_member",
    "postgres_timeline",
    "dcs_last_seen",
    "pending_restart",
    "is_paused",
    "postgres_state",
    "failover_priority",
];

#[test]
fn metrics_follow_the_status() {
    let view = recorded_view("healthy");
    let settings = settings(&view);
    let recorded = recorded_answers("healthy");
    let (facts, live) = facts_of(recorded["pg1"]["/patroni"]["body"].as_object().unwrap(), &settings);
    let snapshot = StatusSnapshot { facts: &facts, live: live.as_ref(), view: Some(&view), dynamic: &settings };
    let page = crate::metrics::render(&snapshot);
    let labels = "{scope=\"demo\",name=\"pg1\"}";
    for sample in [
        "version 040106",
        "postgres_running 1",
        "postmaster_start_time 1795186355.160912",
        "primary 1",
        "xlog_location 67515464",
        "replica 0",
        "xlog_replayed_timestamp 0",
        "postgres_streaming 0",
        "postgres_server_version 150018",
        "cluster_unlocked 0",
        "postgres_timeline 1",
        "dcs_last_seen 1795186805",
        "postgres_state 5",
        "failover_priority 1",
    ] {
        let (name, value) = sample.split_once(' ').unwrap();
        let line = format!("\npatroni_{name}{labels} {value}\n");
        assert!(page.contains(&line), "{line}{page}");
    }
    let names: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix("# TYPE patroni_")).collect();
    let names: Vec<&str> = names.into_iter().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(names, SERIES);
    assert!(page.ends_with('\n') && !page.contains("\n\n"));
    assert!(page.contains(&format!("\npgherd_connecting_since{labels} 0\n")));
    assert!(page.contains(&format!("\npgherd_refuses_connections{labels} 0\n")));
    let stopped = StatusSnapshot { live: None, ..snapshot };
    let page = crate::metrics::render(&stopped);
    assert!(!page.contains("postgres_streaming"));
    assert!(page.contains(&format!("patroni_postgres_state{labels} -1\n")));
}

#[test]
fn a_standby_that_replays_its_own_wal_gives_no_position_to_an_election() {
    let wal = |returns| Some(WalOnDisk { end: Some(Lsn(2000)), timeline: None, returns });
    for (what, in_last_cycle, now, expected) in [
        ("it has more WAL", wal(true), wal(false), "returning"),
        ("it has started again since the last cycle", None, wal(false), "returning"),
        ("it leaves the election to others", wal(false), wal(false), "unreachable"),
        ("it has caught up since the last cycle", wal(true), None, "answered"),
    ] {
        let facts = NodeFacts { wal_on_disk: in_last_cycle, ..replica_facts() };
        let live = LiveStatus { unreplayed_wal: now, ..standby_live() };
        let snapshot = StatusSnapshot { facts: &facts, live: Some(&live), view: None, dynamic: &facts.dynamic };
        let answer = match NodeStatus::parse(&Value::from(snapshot.document()).to_string()).unwrap().as_peer() {
            PeerAnswer::Answered { .. } | PeerAnswer::Unverified(_) => "answered",
            PeerAnswer::Returning { .. } => "returning",
            PeerAnswer::Unreachable(_) => "unreachable",
        };
        assert_eq!(answer, expected, "{what}");
    }
}
