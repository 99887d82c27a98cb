//! Tests of planned switchovers: what is required of the candidate before the stop and after it.

use super::*;
use crate::leader_health::Progress;

fn asked() -> ClusterView {
    cluster().failover(Some("a"), Some("b")).build()
}

fn has_note(decision: &Decision, text: &str) -> bool {
    decision.notes.iter().any(|note| note.text.contains(text))
}

fn has(decision: &Decision, wanted: fn(&Step) -> bool) -> bool {
    decision.steps.iter().any(wanted)
}

fn behind(done: &mut StepOutcomes) {
    level_peers(done);
    done.peers.as_mut().unwrap().insert("b".into(), answer(900));
}

/// It is within `maximum_lag_on_failover`, but its position does not advance.
#[test]
fn candidate_that_stands_still_is_waited_for_and_then_refused_while_the_primary_serves() {
    let mut scenario = scenario("a", asked()).running(true);
    for second in 0..10 {
        scenario.seen.done = StepOutcomes::default();
        scenario.seen.now_ms = 100_000 + second * 1000;
        let decision = scenario.play(&[kept, behind]);
        assert_eq!(decision.memory.demotion, None);
        assert_eq!(decision.wake_after_ms, Some(100), "second {second}");
        assert_eq!(has_note(&decision, "waiting up to 10 s"), second == 0, "logged once");
        assert!(!has(&decision, |step| matches!(step, Step::BlankFailover(_))));
        scenario.memory = decision.memory;
    }
    scenario.seen.done = StepOutcomes::default();
    scenario.seen.now_ms = 111_000;
    let decision = scenario.play(&[kept, behind]);
    assert!(has_note(&decision, "the primary serves on: member b has WAL up to 0/384, 100 bytes before 0/3E8"));
    assert!(decision.memory.switchover.refusal.as_ref().is_some_and(|why| why.contains("100 bytes")));
    assert!(has(&decision, |step| matches!(step, Step::BlankFailover(Some(_)))));
    assert_eq!(task_of(&decision), None);
}

#[test]
fn a_switchover_waits_until_a_lost_standby_has_left_the_quorum() {
    let decide = |quorum, voters: &[&str], waited_ms: u64| {
        let voters = voters.iter().map(|name| (*name).into()).collect();
        let sync = SyncState { leader: Some("a".into()), quorum, voters, version: None };
        let view = cluster().failover(Some("a"), None).with(|view| view.sync = sync).build();
        let mut scenario = scenario("a", view).running(true);
        scenario.seen.settings.synchronous_mode = pgherd_config::SynchronousMode::Quorum;
        kept(&mut scenario.seen.done);
        let lost = PeerAnswer::Unreachable("timed out".into());
        scenario.seen.done.peers = Some(BTreeMap::from([("b".into(), answer(1000)), ("c".into(), lost)]));
        scenario.seen.done.sync_conflict = true;
        scenario.memory = scenario.decide().memory;
        scenario.seen.now_ms += waited_ms;
        let decision = scenario.decide();
        (decision.memory.demotion.is_some(), decision.memory.switchover.refusal)
    };
    assert_eq!(decide(1, &["b", "c"], 0), (false, None));
    assert_eq!(decide(0, &["b"], 0), (true, None));
    let (is_demoted, refusal) = decide(1, &["b", "c"], 11_000);
    assert!(!is_demoted && refusal.as_ref().is_some_and(|why| why.contains("Quorum requirement 1")), "{refusal:?}");
}

#[test]
fn candidate_has_to_be_close_behind_where_the_primary_is_now() {
    let mut scenario = scenario("a", asked()).running(true);
    scenario.memory = scenario.play(&[kept, behind]).memory;
    // Four seconds later the candidate has what the primary had then, which proves little about the current lag.
    scenario.seen.done = StepOutcomes::default();
    scenario.seen.now_ms = 104_000;
    scenario.seen.instance.monitor.as_mut().unwrap().flush_lsn = Lsn(5000);
    let decision = scenario.play(&[kept, level_peers]);
    assert_eq!(decision.memory.switchover.catch_up.as_ref().map(|wait| wait.mark), Some(Lsn(5000)));
    assert_eq!(decision.memory.demotion, None);
    scenario.memory = decision.memory;
    scenario.seen.done = StepOutcomes::default();
    let caught_up: fn(&mut StepOutcomes) = |done| {
        level_peers(done);
        done.peers.as_mut().unwrap().insert("b".into(), answer(5000));
    };
    let decision = scenario.play(&[kept, caught_up]);
    assert!(matches!(task_of(&decision), Some(Task::Stop { checkpoint: true, .. })), "{}", decision.reason);
}

#[test]
fn manual_failover_may_lose_rows() {
    let mut scenario = scenario("a", cluster().failover(None, Some("b")).build()).running(true);
    assert!(matches!(task_of(&scenario.play(&[kept, behind])), Some(Task::Stop { .. })));
}

/// It was restarted after a crash or a loss of the DCS, and may have rows that no other member has.
#[test]
fn a_leader_in_recovery_becomes_the_primary_before_a_switchover() {
    let decision = scenario("a", asked()).running(false).play(&[kept]);
    assert!(matches!(task_of(&decision), Some(Task::Promote { .. })), "{}", decision.reason);
}

/// The candidate `b` is gone, and `c` does not take over while the request names `b`.
#[test]
fn a_switchover_does_not_wait_for_a_leader_that_cannot_be_promoted() {
    let gone = |done: &mut StepOutcomes| {
        level_peers(done);
        done.peers.as_mut().unwrap().insert("b".into(), PeerAnswer::Unreachable("connection refused".into()));
    };
    let hangs = Progress { value: 1000, measured_ms: 100_000, total_ms: 30_000, unchanged_ms: 30_000 };
    for (has_failed, promotion) in [(true, None), (false, Some(hangs))] {
        let mut leader = scenario("a", asked()).running(false);
        (leader.memory.leader_health.has_failed, leader.memory.leader_health.promotion) = (has_failed, promotion);
        let decision = leader.play(&[kept, gone]);
        assert!(has(&decision, |step| matches!(step, Step::BlankFailover(Some(_)))), "{}", decision.reason);
    }
}

/// The old leader's server is down, cleanly or not, and its WAL ends at position 1000.
fn stopped_leader(state: &str) -> Scenario {
    let mut scenario = scenario("a", asked()).stopped(state).remembering(|memory| {
        memory.role = Some(Role::Demoted);
        memory.demotion = Some(Demotion {
            mode: DemoteMode::Graceful,
            action: "switchover: demote".into(),
            stage: DemotionStage::Stopped,
            is_released: false,
            shutdown_lsn: Some(Lsn(1000)),
            lacking_since_ms: None,
            began_ms: 90_000,
        });
    });
    scenario.seen.leads_until_ms = Some(120_000);
    scenario
}

fn releases(step: &Step) -> bool {
    matches!(step, Step::ReleaseLeader(_))
}

#[test]
fn key_is_released_only_when_a_member_has_the_end_of_the_wal() {
    for state in ["shut down", "in production"] {
        let decision = stopped_leader(state).play(&[kept, level_peers]);
        assert!(has(&decision, releases), "{}", decision.reason);

        let mut scenario = stopped_leader(state);
        let decision = scenario.play(&[kept, behind]);
        assert!(!has(&decision, releases) && task_of(&decision).is_none(), "the last bytes may still come");
        scenario.memory = decision.memory;
        scenario.seen.done = StepOutcomes::default();
        scenario.seen.now_ms += 1_000;
        let decision = scenario.play(&[kept, behind]);
        assert!(!has(&decision, releases) && has(&decision, |step| matches!(step, Step::BlankFailover(_))));
        assert!(matches!(task_of(&decision), Some(Task::Start { recovery: Recovery::None, role: Role::Primary, .. })));
        assert!(has_note(&decision, "switchover taken back"), "{:?}", decision.notes);
    }
}

/// Another member may lead by then.
#[test]
fn start_as_the_primary_again_is_cancelled_when_the_key_is_lost() {
    let mut scenario = stopped_leader("shut down");
    scenario.memory = scenario.play(&[kept, behind]).memory;
    scenario.seen.done = StepOutcomes::default();
    scenario.seen.now_ms += 1_000;
    let decision = scenario.play(&[kept, behind]);
    let Some(task) = task_of(&decision).cloned() else { panic!("{}", decision.reason) };
    scenario.memory = decision.memory;
    scenario.seen.task = Some(RunningTask { task, since_ms: scenario.seen.now_ms, progress: None });
    scenario.seen.done = StepOutcomes::default();
    let decision = scenario.play(&[|done| done.renewal = Some(LockOutcome::Lost)]);
    for step in [Step::CancelTask, Step::QuitNow] {
        assert!(decision.steps.contains(&step), "{:?}", decision.steps);
    }
}

fn ends(step: &Step) -> bool {
    matches!(step, Step::Exit { .. })
}

/// It may have been asked to end while its server was being stopped because the DCS did not respond.
#[test]
fn agent_that_ends_keeps_the_key_when_no_member_has_all_wal() {
    for mode in [DemoteMode::Graceful, DemoteMode::Offline] {
        let mut scenario = stopped_leader("shut down");
        scenario.memory.demotion.as_mut().unwrap().mode = mode;
        scenario.seen.is_leaving = true;
        scenario.memory = scenario.play(&[kept, behind]).memory;
        scenario.seen.done = StepOutcomes::default();
        scenario.seen.now_ms += 1_000;
        let decision = scenario.play(&[kept, behind]);
        assert!(!has(&decision, releases) && has(&decision, ends));
        assert!(has(&decision, |step| matches!(step, Step::WriteStatus(status) if status.optime == Some(Lsn(1000)))));
        assert!(has_note(&decision, "left to expire"));
    }
}

/// Without the DCS there is no key to release, and no event would end a wait.
#[test]
fn agent_without_the_dcs_ends_as_soon_as_its_server_is_down() {
    let mut scenario = stopped_leader("shut down");
    scenario.seen.is_leaving = true;
    scenario.seen.view = Snapshot::Unreachable("refused".into());
    let decision = scenario.decide();
    assert!(has(&decision, ends), "{}", decision.reason);
}

/// Its shutdown checkpoint is written: only a WAL sender still needs the server.
#[test]
fn failed_renewal_does_not_kill_a_server_after_its_shutdown_checkpoint() {
    let task = Task::Stop { action: "x".into(), mode: StopMode::Fast, checkpoint: true, timeout_ms: None };
    let shut_down = Some(StopProgress::ShutDown { checkpoint: Lsn(5000), previous: Lsn(5000) });
    for (progress, quits) in [(shut_down, false), (None, true)] {
        let mut scenario = stopped_leader("shut down").running(true);
        scenario.memory.demotion.as_mut().unwrap().stage = DemotionStage::Stopping;
        scenario.seen.task = Some(RunningTask { task: task.clone(), since_ms: 99_000, progress });
        let decision = scenario.play(&[|done| done.renewal = Some(LockOutcome::Lost)]);
        assert_eq!(decision.steps.contains(&Step::QuitNow), quits, "{progress:?}");
    }
}

/// It has written more WAL on its own timeline than its successor, which now hands over.
#[test]
fn a_switchover_does_not_go_to_a_former_leader_with_wal_of_an_earlier_timeline() {
    let races = |member: &str, own_timeline: u32, candidate: Option<&str>| {
        let raw = json!([[1, 900, "no recovery target specified"]]);
        let view = cluster().unlocked().failover(Some("a"), candidate).with(|view| {
            view.history = Some(pgherd_cluster::History { raw });
            view.status.optime = Some(Lsn(1000));
        });
        let view = view.build();
        let mut scenario = scenario(member, view.clone()).running(false);
        scenario.memory.cluster.members = view.members.iter().map(|m| (m.name.clone(), m.clone())).collect();
        scenario.seen.instance.monitor.as_mut().unwrap().timeline = Some(Timeline(own_timeline));
        let gone = PeerAnswer::Unreachable("connection refused".into());
        // For `c`, the only peer that responds is the former leader `b`, on timeline 1.
        scenario.seen.done.peers = Some(["a", "b", "c"].map(|name| (name.into(), gone.clone())).into());
        let other = if member == "b" { "c" } else { "b" };
        scenario.seen.done.peers.as_mut().unwrap().insert(other.into(), answer(9_000));
        scenario.decide().steps.contains(&Step::AcquireLeader)
    };
    assert!(races("c", 2, None) && races("c", 2, Some("b")));
    assert!(!races("b", 1, None) && !races("b", 1, Some("b")));
}

/// Timelines 2, 3 and 4 all began on 1, and `/history` does not say which of them is the cluster's.
#[test]
fn only_the_timeline_of_the_last_leader_counts_if_a_promotion_has_skipped_numbers() {
    let reports = [("timeline", json!(3)), ("leadership_end", json!({"timeline": 3, "cause": "operator"}))];
    // The candidate of a switchover, or `None` for a failover with `check_timeline`; and the abandoned timeline.
    let rows = [(Some(None), 2), (Some(None), 4), (Some(Some("b")), 2), (Some(Some("b")), 4), (None, 2)];
    let mut wrong = Vec::new();
    for ((field, report), (request, abandoned)) in reports.iter().flat_map(|it| rows.map(|row| (it, row))) {
        let raw = json!([[1, 900, "no recovery target specified", "2026-01-01T00:00:00+00:00", "a"]]);
        let view = cluster().unlocked().member_field("a", field, report.clone()).with(|view| {
            (view.history, view.status.optime) = (Some(pgherd_cluster::History { raw }), Some(Lsn(1000)));
        });
        let view = request.into_iter().fold(view, |view, candidate| view.failover(Some("a"), candidate)).build();
        let races = |member: &str, own: u32, b: PeerAnswer| {
            let mut it = scenario(member, view.clone()).running(false);
            it.memory.cluster.members = view.members.iter().map(|m| (m.name.clone(), m.clone())).collect();
            it.seen.settings.check_timeline = request.is_none();
            it.seen.instance.monitor.as_mut().unwrap().timeline = Some(Timeline(own));
            it.seen.done.peers = Some([("b".into(), b)].into());
            it.decide().steps.contains(&Step::AcquireLeader)
        };
        let mut ahead = answer(9_000);
        if let PeerAnswer::Answered { timeline, .. } = &mut ahead {
            *timeline = Some(Timeline(abandoned));
        }
        if races("b", abandoned, answer(0)) || !races("c", 3, ahead) {
            wrong.push((field, request, abandoned));
        }
    }
    assert_eq!(wrong, []);
}

/// The old leader has published the end of its WAL, and an operator has named this candidate.
#[test]
fn named_candidate_that_lacks_the_end_does_not_race_for_one_ttl() {
    let free = |optime| {
        let view = cluster().unlocked().failover(Some("a"), Some("b"));
        scenario("b", view.with(|view| view.status.optime = Some(Lsn(optime))).build()).running(false)
    };
    assert!(free(1000).decide().steps.contains(&Step::AcquireLeader));
    let scenario = free(1001);
    let decision = scenario.decide();
    assert!(!decision.steps.contains(&Step::AcquireLeader), "{}", decision.reason);
    assert!(has_note(&decision, "not racing"), "{:?}", decision.notes);
    let late = scenario.remembering(|memory| memory.cluster.unlocked_since_ms = Some(70_000)).decide();
    assert!(late.steps.contains(&Step::AcquireLeader), "the one that has everything may be gone");
}

/// A member reads the free key, and asks the candidate after its promotion. A primary reports no received position.
#[test]
fn a_candidate_that_has_taken_over_already_is_no_reason_for_a_warning() {
    use pgherd_config::SynchronousMode::{Off, Priority, Quorum};
    for (mode, me) in [Off, Priority, Quorum].into_iter().flat_map(|mode| [(mode, "a"), (mode, "c")]) {
        let (voters, quorum) = (vec!["b".into(), "c".into()], u32::from(mode == Quorum));
        let sync = SyncState { leader: Some("a".into()), voters, quorum, version: None };
        let view = cluster().unlocked().failover(Some("a"), Some("b")).with(|view| {
            (view.sync, view.status.optime) = (if mode == Off { SyncState::default() } else { sync }, Some(Lsn(900)));
        });
        let mut it = scenario(me, view.build()).running(false);
        it.seen.settings.synchronous_mode = mode;
        let mut primary = answer(0);
        if let PeerAnswer::Answered { in_recovery, timeline, .. } = &mut primary {
            (*in_recovery, *timeline) = (false, Some(Timeline(2)));
        }
        level_peers(&mut it.seen.done);
        it.seen.done.peers.as_mut().unwrap().insert("b".into(), primary);
        let decision = it.decide();
        assert!(!decision.steps.contains(&Step::AcquireLeader), "{mode:?}, {me}");
        assert!(has_note(&decision, "switchover: to b, i am"), "{mode:?}, {me}: {:?}", decision.notes);
    }
}

/// The candidate may refuse to lead, because another member has more WAL.
#[test]
fn a_candidate_that_is_behind_is_awaited_for_one_ttl() {
    for (is_sync, me) in [(false, "a"), (false, "c"), (true, "a"), (true, "c")] {
        // The leader of the request, the candidate's position, for how long the key has been free; whether it races.
        for (from, position, free_ms, races) in [
            (Some("a"), 900, 30_000, true),
            (Some("a"), 1_000, 30_000, false),
            (Some("a"), 900, 29_999, false),
            (None, 900, 30_000, false),
        ] {
            let sync =
                SyncState { leader: Some("a".into()), voters: vec!["b".into(), "c".into()], ..SyncState::default() };
            let view = cluster().unlocked().failover(from, Some("b")).with(|view| {
                (view.sync, view.status.optime) = (if is_sync { sync } else { SyncState::default() }, Some(Lsn(900)));
            });
            let mut it = scenario(me, view.build()).running(false);
            if is_sync {
                it.seen.settings.synchronous_mode = pgherd_config::SynchronousMode::Priority;
            }
            it.memory.cluster.unlocked_since_ms = Some(it.seen.now_ms - free_ms);
            let peers = [("a", 1_000), ("b", position), ("c", 1_000)].into_iter().filter(|(name, _)| *name != me);
            it.seen.done.peers = Some(peers.map(|(name, position)| (name.into(), answer(position))).collect());
            let case = format!("{me}, synchronous: {is_sync}, {from:?}, {position}, {free_ms}");
            assert_eq!(it.decide().steps.contains(&Step::AcquireLeader), races, "{case}");
        }
    }
}

/// Otherwise this member's REST API would report it as the reason for a later refusal of the new leader.
#[test]
fn reason_of_a_refusal_is_forgotten_when_another_member_leads() {
    let remember = |memory: &mut Memory| memory.switchover.refusal = Some("every member is too far behind".into());
    let follower = scenario("b", cluster().build()).running(false).remembering(remember);
    assert_eq!(follower.decide().memory.switchover.refusal, None);
}

#[test]
fn candidate_gets_five_seconds_for_its_backlog_and_its_hot_pages() {
    let rows = [
        ("a short backlog", 1_000_000, None, false),
        ("a long backlog", 50_000_000, None, true),
        ("a backlog on purpose", 50_000_000, Some(("apply_delay_ms", json!(60_000))), false),
        ("it loads the hot pages", 0, Some(("warming", json!(true))), true),
    ];
    for (case, backlog, field, waits) in rows {
        let view = field.into_iter().fold(cluster(), |view, (name, value)| view.member_field("b", name, value));
        let mut scenario = scenario("a", view.failover(Some("a"), Some("b")).build()).running(true);
        let stops = [100_000, 102_000, 104_000, 105_000].into_iter().find(|now_ms| {
            (scenario.seen.now_ms, scenario.seen.done) = (*now_ms, StepOutcomes::default());
            kept(&mut scenario.seen.done);
            level_peers(&mut scenario.seen.done);
            for answer in scenario.seen.done.peers.iter_mut().flat_map(|peers| peers.values_mut()) {
                if let PeerAnswer::Answered { backlog_bytes, .. } = answer {
                    *backlog_bytes = backlog;
                }
            }
            let decision = scenario.decide();
            scenario.memory = decision.memory.clone();
            matches!(task_of(&decision), Some(Task::Stop { .. }))
        });
        assert_eq!(stops, Some(if waits { 105_000 } else { 100_000 }), "{case}");
    }
}
