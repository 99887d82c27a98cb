//! Tests of copies and rewinds whose source hangs, while its host keeps the connection open.

use super::*;
use pgherd_cluster::Upstream;

const HOUR: u64 = 3_600;

fn member(name: &str) -> Upstream {
    Upstream { member: Some(name.into()), host: Some(name.into()), ..Upstream::default() }
}

fn clone_of(source: Upstream) -> Task {
    Task::Clone { source: Some(source), from: "from it".into(), basebackup_only: false, instead: None }
}

/// A member whose task has only waited for its source for this time.
fn waiting(me: &str, task: &Task, view: &ClusterBuilder, seconds: u64) -> Scenario {
    let running = RunningTask { task: task.clone(), since_ms: 0, progress: None };
    scenario(me, view.clone().build()).with(|seen| {
        seen.task = Some(running);
        seen.instance.copy_idle_ms = Some(seconds * 1_000);
    })
}

fn cancels(decision: &Decision) -> bool {
    decision.steps.contains(&Step::CancelTask)
}

#[test]
fn nothing_waits_for_a_leader_that_was_replaced() {
    for task in [clone_of(member("a")), Task::Rewind { leader: member("a") }] {
        let is_cancelled = |view: ClusterBuilder, seconds| cancels(&waiting("b", &task, &view, seconds).decide());
        assert!(is_cancelled(cluster().leader("c"), 61));
        assert!(!is_cancelled(cluster().leader("c"), 59), "it may only be slow");
        assert!(!is_cancelled(cluster().unlocked(), HOUR), "there is no other source");
        assert!(!is_cancelled(cluster(), HOUR), "the leader may be running a checkpoint");
        assert!(is_cancelled(cluster(), 7 * HOUR));
        let paused = waiting("b", &task, &cluster(), 7 * HOUR).with(|seen| seen.settings.pause = true);
        assert!(!cancels(&paused.decide()), "the data directory would stay as it is");
    }
}

#[test]
fn a_copy_does_not_wait_for_a_replica_that_does_not_answer() {
    let (task, view) = (clone_of(member("c")), cluster().member_field("c", "tags", json!({"clonefrom": true})));
    assert!(!cancels(&waiting("b", &task, &view, HOUR).decide()));
    let suspended = view.member_field("c", "xlog_location", json!(null));
    assert!(cancels(&waiting("b", &task, &suspended, 61).decide()));
    let next = scenario("b", suspended.build()).decide();
    assert_eq!(next.reason.to_string(), "trying to bootstrap from leader 'a'");
}

#[test]
fn a_standby_leader_does_not_wait_for_a_remote_primary_that_was_replaced() {
    let settings = json!({"standby_cluster": {"host": "new", "port": 6432}});
    for (host, is_lost) in [("new", false), ("old", true)] {
        let leader = Upstream { host: Some(host.into()), port: Some(6432), ..Upstream::default() };
        let rewinding = waiting("a", &Task::Rewind { leader }, &cluster(), HOUR);
        let mut rewinding =
            rewinding.with(|seen| seen.settings = Dynamic::from_document(settings.as_object().unwrap()).0);
        assert_eq!(cancels(&rewinding.play(&[kept])), is_lost, "{host}");
    }
}
