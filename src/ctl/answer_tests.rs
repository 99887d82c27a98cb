//! What all answers must agree on: waiting commits are an outage, and a delay is no fault.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use super::args::usage;
use crate::live::{Instants, LiveCluster, LiveView, Update};
use pgherd_answers::answers::check::{self, CheckLimits};
use pgherd_answers::answers::condition::{Condition, MoreFacts};
use pgherd_answers::answers::doctor::{self, Latency};
use pgherd_answers::answers::explain::{Question, explain};
use pgherd_answers::answers::forecast::forecast;
use pgherd_answers::answers::worst;
use pgherd_answers::documents::Severity;
use pgherd_answers::fixtures::{advised_commands, cluster, named, shown, strict};
use pgherd_answers::render::members::{GraphFormat, MembersLayout, as_graph, as_pgherdctl};
use pgherd_answers::render::{Format, TermStyle, answers};
use pgherd_answers::view::{Groups, Survey};
use pgherd_api::NodeStatus;
use pgherd_cluster::builder::ClusterBuilder;
use pgherd_cluster::{Lsn, Member};

/// Each member answers what it has published. The leader has the standbys that stream as synchronous senders.
fn survey(cluster: ClusterBuilder) -> Survey {
    let view = cluster.build();
    let sender = |it: &Member| json!({"application_name": it.name, "state": "streaming", "sync_state": "sync"});
    let senders: Vec<Value> = view.members.iter().filter(|it| it.is_streaming()).map(sender).collect();
    let status = |member: &Member| {
        let mut data = Value::Object(member.data.clone());
        let or_end = |lsn: Option<Lsn>| lsn.unwrap_or(view.last_lsn()).0;
        data["xlog"] = if view.has_lock(&member.name) {
            data["replication"] = json!(senders);
            json!({"location": or_end(None)})
        } else {
            json!({"received_location": or_end(member.receive_lsn()), "replayed_location": or_end(member.replay_lsn())})
        };
        (member.name.clone(), Ok(NodeStatus::parse(&data.to_string()).unwrap()))
    };
    Survey::new("demo", view.clone(), view.members.iter().map(status).collect())
}

fn list(cluster: &ClusterBuilder, format: Format, is_tree: bool) -> String {
    as_pgherdctl(&[shown(cluster.clone())], MembersLayout { format, is_tree }, TermStyle::default())
}

fn top(survey: &Survey) -> LiveView {
    let mut live = LiveCluster::new("demo", Groups::Plain, Arc::new(survey.view.clone()), Duration::from_secs(1));
    live.update(Instants::default(), Update::Statuses(survey.statuses.clone()));
    live.view(Instants::default())
}

#[test]
fn every_answer_says_first_that_commits_wait() {
    let reports = |members: &[&str], config: Value, cause: &str, standby: &str| {
        let wait = json!({"since": 7, "cause": cause, "standbys": [standby]});
        cluster(members, config).member_field("a", "commit_wait", wait)
    };
    let mut cases = vec![
        (reports(&["a", "b"], json!({}), "foreign_names", "old"), "was not set by the agent, and waits for old"),
        (reports(&["a", "b"], named("old"), "absent", "old"), "old is not connected"),
    ];
    for mode in [json!(true), json!("quorum")] {
        let lenient = || json!({"synchronous_mode": mode});
        let both_lost = cluster(&["a", "b", "c"], strict(&mode)).with(|view| view.members.truncate(1));
        let idle = cluster(&["a", "b"], strict(&mode)).member_field("b", "replication_state", json!(null));
        cases.extend([
            (reports(&["a", "b"], lenient(), "silent", "b"), "b is connected, but confirms nothing"),
            (reports(&["a", "b", "c"], lenient(), "absent", "c"), "c is not connected"),
            (reports(&["a", "b"], strict(&mode), "silent", "b"), "b is connected, but confirms nothing"),
            (reports(&["a", "b"], strict(&mode), "strict", "b"), "is on, and b is connected, but confirms nothing"),
            (reports(&["a"], strict(&mode), "strict", "b"), "is on, and no standby can confirm them"),
            (reports(&["a", "b"], lenient(), "foreign_names", "old"), "waits for old"),
            (reports(&["a", "b"], lenient(), "of a newer version", "b"), "no standby has confirmed them"),
            // These leaders run Patroni.
            (cluster(&["a"], strict(&mode)), "synchronous_mode_strict is on"),
            (both_lost, "synchronous_mode_strict is on"),
            (idle.clone(), "synchronous_mode_strict is on"),
            (idle.member_field("b", "apply_delay_ms", json!(60_000)), "synchronous_mode_strict is on"),
        ]);
    }
    for (cluster, cause) in cases {
        let says = |what: &str, text: &str| {
            let first = text.lines().next().unwrap_or_default();
            assert!(first.to_lowercase().contains("commits wait") && first.contains(cause), "{what}, {cause}: {text}");
        };
        let (view, survey) = (shown(cluster.clone()), survey(cluster.clone()));
        says("list", &list(&cluster, Format::Pretty, false));
        says("topology", &list(&cluster, Format::Pretty, true));
        says("list --check", &view.problem_texts()[0]);
        says("wait", &Condition::Healthy.unmet(&view, None, &MoreFacts::default()).unwrap());
        says("forecast", &answers::forecast(&forecast(&survey), Format::Pretty, TermStyle::default()));
        says("explain", &explain(&survey, &Question::Leader, &BTreeMap::new(), 0).answer);
        for question in [Question::Failover, Question::Switchover, Question::Member("a".to_owned())] {
            says("explain", &explain(&survey, &question, &BTreeMap::new(), 0).reasons[0]);
        }
        let top = top(&survey);
        says("top", &top.problems[0]);
        assert!(top.commits_wait && !top.members[0].healthy);
        assert!(as_graph(std::slice::from_ref(&view), GraphFormat::Svg).contains("commits wait"));
        let document: Value = serde_json::from_str(&list(&cluster, Format::Json, false)).unwrap();
        assert!(document["clusters"][0]["commit_wait"]["why"].as_str().unwrap().contains(cause), "{document}");

        let time = Duration::from_millis(1);
        let latency = Latency { requests: 1, median: time, read: time, write: time };
        let limits = CheckLimits::default();
        for found in [
            check::findings(&view, &limits, 0),
            check::member_findings(view.clone(), "a", &limits, 0),
            doctor::findings(&survey, &view, latency, 0),
        ] {
            let first = found.iter().find(|finding| finding.severity != Severity::Ok).unwrap();
            says("check", &first.text);
            assert_eq!(first.severity, Severity::Critical);
            for words in advised_commands(first) {
                assert!(usage::read(&words).is_ok(), "{words:?}");
            }
            assert!(found.iter().all(|it| it.topic != "sync" || it.severity == Severity::Critical), "{found:?}");
        }
    }
}

#[test]
fn the_forecast_knows_a_successor_without_a_standby() {
    let host = |members: &[&str], config: Value| forecast(&survey(cluster(members, config))).faults.pop().unwrap();
    let alone = host(&["a", "b"], strict(&json!(true)));
    assert!(alone.leader == ["b"] && alone.pause_seconds.is_none(), "{alone:?}");
    assert!(alone.remark.unwrap().starts_with("commits wait until a is back"));
    assert!(host(&["a", "b", "c"], strict(&json!(true))).pause_seconds.is_some());
    assert!(host(&["a", "b"], json!({"synchronous_mode": true})).pause_seconds.is_some());
}

#[test]
fn a_delay_is_no_fault_and_hides_none() {
    const END: u64 = 1 << 30;
    for config in [json!({}), json!({"synchronous_mode": true}), strict(&json!("quorum"))] {
        for (fields, problem) in [
            (json!({}), None),
            (json!({"timeline": 9}), None),
            (json!({"replication_state": null, "receive_lsn": null}), None),
            (json!({"replication_state": null, "receive_lsn": 5, "timeline": 9}), None),
            (json!({"replication_state": "in archive recovery", "receive_lsn": 5}), None),
            (json!({"receive_lsn": 5}), Some("behind the leader")),
            (json!({"replication_state": null, "connecting_since": 5}), Some("c cannot connect to its upstream")),
            (json!({"replication_state": null, "state": "stopped"}), Some("c is stopped")),
        ] {
            let delayed = json!({"apply_delay_ms": 3_600_000, "receive_lsn": END, "replay_lsn": 1});
            let all = [&delayed, &fields].into_iter().flat_map(|fields| fields.as_object().unwrap().clone());
            let cluster = cluster(&["a", "b", "c"], config.clone()).member_field("b", "replay_lsn", json!(END));
            let cluster = all.fold(cluster, |cluster, (key, value)| cluster.member_field("c", &key, value));
            let cluster = cluster.with(|view| view.status.optime = Some(Lsn(END)));
            let (view, survey) = (shown(cluster.clone()), survey(cluster.clone()));
            let (problems, found) = (view.problem_texts(), check::findings(&view, &CheckLimits::default(), 0));
            assert_eq!(top(&survey).problems.len(), problems.len(), "{fields}");
            if let Some(problem) = problem {
                assert!(problems.len() == 1 && problems[0].contains(problem), "{fields}: {problems:?}");
                assert_eq!(worst(&found), Severity::Warning, "{fields}");
                continue;
            }
            assert!(problems.is_empty() && worst(&found) == Severity::Ok, "{fields}: {problems:?} {found:?}");
            let text = list(&cluster, Format::Pretty, false);
            assert!(text.contains("late (recovery_min_apply_delay)") && !text.contains("->"), "{text}");
            let explained = explain(&survey, &Question::Member("c".to_owned()), &BTreeMap::new(), 0);
            assert!(explained.answer.starts_with("c is a ") && explained.reasons[0].contains("late"), "{explained:?}");
            let unmet = |condition: Condition, member| condition.unmet(&view, member, &MoreFacts::default());
            assert_eq!(unmet(Condition::Healthy, None), None);
            assert_eq!(unmet(Condition::Replayed(Lsn(END)), None), None);
            assert!(unmet(Condition::Replayed(Lsn(END)), Some("c")).is_some(), "the operator has named it");
            if fields["replication_state"].is_null() {
                assert_eq!(unmet(Condition::Streaming, None), None);
            }
        }
    }
}
