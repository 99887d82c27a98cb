//! Tests of the records of leader changes: what the old leader publishes, and what the new one makes of it.

use super::*;
use pgherd_cluster::leader_change::LEADERSHIP_END;
use pgherd_cluster::sites::{LastCheckpoint, SiteRecord, SiteTerm};
use pgherd_cluster::{Cause, History, HistoryLine, LeaderChange, LeadershipEnd};

fn published_end(decision: &Decision) -> Option<LeadershipEnd> {
    serde_json::from_value(published_value(decision)?.get(LEADERSHIP_END)?.clone()).ok()
}

fn recorded(decision: &Decision) -> Option<&LeaderChange> {
    decision.steps.iter().find_map(|step| if let Step::RecordLeaderChange(change) = step { Some(change) } else { None })
}

#[test]
fn a_leader_publishes_why_and_when_it_stopped() {
    let mut scenario = scenario("a", cluster().failover(Some("a"), Some("b")).build()).running(true);
    let decision = scenario.play(&[kept, level_peers]);
    let end = published_end(&decision).unwrap();
    assert_eq!((end.timeline, end.cause, end.at_ms), (Timeline(1), Cause::Operator, None));
    let stop = task_of(&decision).unwrap().clone();
    scenario.memory = decision.memory;
    scenario.seen.done = StepOutcomes::default();
    scenario.seen.now_ms = 103_000;
    scenario.seen.instance.down_ms = Some(150);
    let progress = Some(StopProgress::ShutDown { checkpoint: Lsn(1000), previous: Lsn(990) });
    scenario.seen.task = Some(RunningTask { task: stop, since_ms: 100_500, progress });
    let end = published_end(&scenario.play(&[kept, level_peers])).unwrap();
    // Two outcomes have taken 7 ms each.
    assert_eq!((end.released_after_ms, end.wal_end, end.is_clean), (Some(164), Some(Lsn(990)), true));
    assert_eq!(end.at_ms, Some(scenario.seen.wall_ms - 150));
}

/// The server has been down for 150 ms when a step begins to wait 3 s for the DCS.
#[test]
fn a_wait_within_a_cycle_does_not_move_the_stop() {
    let mut leads = scenario("a", cluster().build()).running(true);
    leads.seen.view = Snapshot::Unreachable("refused".into());
    leads.memory = leads.decide().memory;
    let mut down = leads.stopped("in production");
    down.seen.now_ms += 200;
    (down.seen.instance.down_ms, down.seen.served_ago_ms) = (Some(150), Some(160));
    let times = |it: &Scenario| {
        let memory = it.decide().memory.leader_change;
        (memory.stopped_ms, memory.end.map(|end| (end.at_ms, end.served_until_ms)))
    };
    let (now_ms, wall_ms) = (down.seen.now_ms, down.seen.wall_ms);
    let expected = (Some(now_ms - 150), Some((Some(wall_ms - 150), Some(wall_ms - 160))));
    for waited_ms in [0, 1_000, 3_000] {
        down.seen.advance_to(now_ms + waited_ms);
        assert_eq!(times(&down), expected, "{waited_ms}");
    }
    assert_eq!((down.seen.wall_ms, down.seen.instance.age_ms), (wall_ms + 3_000, Some(3_000)));
}

#[test]
fn a_returned_leader_publishes_the_end_of_its_wal() {
    let mut scenario = scenario("a", cluster().leader("b").build()).stopped("shut down");
    let control = scenario.seen.instance.control.as_mut().unwrap();
    (control.checkpoint, control.checkpoint_timeline) = (Lsn(1500), Some(Timeline(1)));
    scenario.memory.rewind = RewindState::Check;
    scenario.seen.done.divergence = Some(pgherd_cluster::Divergence::Diverged);
    let end = scenario.decide().memory.leader_change.end.unwrap();
    assert_eq!((end.timeline, end.cause, end.wal_end), (Timeline(1), Cause::Unknown, Some(Lsn(1500))));
    // With an archive, the shutdown has begun a new segment. The rest of the last one is no lost WAL.
    scenario.seen.instance.control.as_mut().unwrap().checkpoint = Lsn((16 << 20) + 40);
    assert_eq!(scenario.decide().memory.leader_change.end.unwrap().wal_end, None);
}

#[test]
fn a_leader_knows_why_it_stops() {
    let cause = |decision: Decision| decision.memory.leader_change.end.map(|end| end.cause);
    let leads = || scenario("a", cluster().build()).running(true);
    let lost = |seen: &mut Observation| seen.view = Snapshot::Unreachable("refused".into());
    assert_eq!(cause(leads().with(lost).decide()), Some(Cause::Dcs));
    assert_eq!(cause(leads().with(|seen| seen.is_leaving = true).decide()), Some(Cause::Shutdown));
    let replaced = scenario("b", cluster().build()).running(true);
    assert_eq!(cause(replaced.decide()), Some(Cause::Lease), "another member has the key");
    let down = |control: &str| {
        scenario("a", cluster().build()).stopped(control).remembering(|memory| {
            memory.role = Some(Role::Primary);
            memory.cluster.timeline_owner = Some((Timeline(1), "a".into()));
        })
    };
    let crashed = || down("in production");
    let at_once = |seen: &mut Observation| seen.settings.primary_start_timeout = std::time::Duration::ZERO;
    assert_eq!(cause(crashed().with(at_once).play(&[kept, level_peers])), Some(Cause::Server));
    // These release the key without a demotion.
    let deleted = |seen: &mut Observation| seen.instance.data_dir = DataDir::Empty;
    assert_eq!(cause(crashed().with(deleted).decide()), Some(Cause::Server));
    let paused = |seen: &mut Observation| seen.settings.pause = true;
    assert_eq!(cause(crashed().with(paused).decide()), Some(Cause::Server));
    let by_hand = || down("shut down").with(paused);
    assert_eq!(cause(by_hand().decide()), Some(Cause::Operator));
    let recovered = by_hand().remembering(|memory| memory.start.crash_recovery_tried_ms = Some(1));
    assert_eq!(cause(recovered.decide()), Some(Cause::Server));
    assert_eq!(cause(crashed().with(|seen| seen.is_leaving = true).decide()), Some(Cause::Shutdown));
    let failed_start = crashed()
        .with(|seen| seen.instance.down_ms = Some(150))
        .remembering(|memory| memory.start.is_recovering = true);
    let end = failed_start.decide().memory.leader_change.end.unwrap();
    assert_eq!((end.cause, end.released_after_ms), (Cause::Server, Some(150)));
}

/// Writes had already stopped with the leader before it, so the next leader must not measure the outage from this
/// failure.
#[test]
fn a_leader_whose_promotion_fails_publishes_only_the_cause() {
    let mut failed = takeover(cluster(), |cluster| cluster).running(false);
    failed.seen.instance.down_ms = Some(150);
    failed.seen.ended = Some(EndedTask {
        task: Task::Promote { limit_ms: 10_000, reserved_timelines: Vec::new() },
        outcome: TaskOutcome::Failed("the disk is full".into()),
        progress: None,
    });
    failed.memory = failed.play(&[kept, level_peers]).memory;
    let published = failed.decide().memory.leader_change.end;
    assert_eq!(published, Some(LeadershipEnd::new(Timeline(1), Cause::Server)));

    // If the leader before it has reported when writes stopped, the next one counts from there.
    let reported = end(json!({"timeline": 1, "cause": "server", "at_ms": 77}));
    let mut failed = takeover(cluster(), reported).running(false);
    failed.seen.ended = Some(EndedTask {
        task: Task::Promote { limit_ms: 10_000, reserved_timelines: Vec::new() },
        outcome: TaskOutcome::Failed("the disk is full".into()),
        progress: None,
    });
    let published = failed.play(&[kept, level_peers]).memory.leader_change.end;
    assert_eq!(published.and_then(|end| end.at_ms), Some(77));
}

/// Member `b` takes over from `a` and accepts writes 300 ms later. `change` changes the cluster as `b` sees it then.
fn takeover(before: ClusterBuilder, change: impl Fn(ClusterBuilder) -> ClusterBuilder) -> Scenario {
    takeover_after(dead_leader, before, change)
}

/// Like [`takeover`]. `answers`: what the members answer to `b` before it takes over.
fn takeover_after(
    answers: fn(&mut StepOutcomes),
    before: ClusterBuilder,
    change: impl Fn(ClusterBuilder) -> ClusterBuilder,
) -> Scenario {
    let mut scenario = scenario("b", before.unlocked().build()).running(false).remembering(|memory| {
        memory.cluster.former_leader = Some("a".into());
    });
    let decision = scenario.play(&[answers, acquired]);
    promoted(scenario, decision, change(cluster().leader("b")).build())
}

/// The promotion that this decision has ordered ends 300 ms later.
fn promoted(mut scenario: Scenario, decision: Decision, view: ClusterView) -> Scenario {
    let began = scenario.seen.now_ms;
    assert!(matches!(task_of(&decision), Some(Task::Promote { .. })), "{}", decision.reason);
    scenario.memory = decision.memory;
    scenario.seen.done = StepOutcomes::default();
    scenario.seen.view = Snapshot::Read(Arc::new(view));
    let mut scenario = scenario.running(true);
    let monitor = scenario.seen.instance.monitor.as_mut().unwrap();
    (monitor.timeline, monitor.control_timeline) = (Some(Timeline(2)), Some(Timeline(2)));
    scenario.seen.now_ms = began + 300;
    scenario
}

/// The script `pre_promote` of `b` fails once, and `b` takes the key again when its pause is over.
#[test]
fn a_refused_promotion_belongs_to_the_same_change() {
    let mut again = scenario("b", cluster().unlocked().build()).running(false).remembering(|memory| {
        memory.cluster.former_leader = Some("a".into());
    });
    again.memory = again.play(&[dead_leader, acquired]).memory;
    let task = Task::Promote { limit_ms: 1_000, reserved_timelines: Vec::new() };
    again.seen.ended = Some(EndedTask { task, outcome: TaskOutcome::PrePromoteFailed, progress: None });
    again.seen.view = Snapshot::Read(Arc::new(cluster().leader("b").build()));
    again.seen.done = StepOutcomes::default();
    let released = again.play(&[kept]);
    assert_eq!(released.reason, Line::PromotionCancelled.into());
    // Without this, the next leader would blame the agent of `b`.
    assert_eq!(published_end(&released), Some(LeadershipEnd::new(Timeline(1), Cause::Lease)));

    again.memory = released.memory;
    again.seen.view = Snapshot::Read(Arc::new(cluster().unlocked().build()));
    again.seen.done = StepOutcomes::default();
    again.seen.now_ms += 40_000;
    let decision = again.play(&[dead_leader, acquired]);
    let gone = cluster().leader("b").with(|view| view.members.retain(|member| member.name != "a"));
    let decision = promoted(again, decision, gone.build()).play(&[kept, history_read]);
    let change = recorded(&decision).unwrap();
    assert_eq!((change.from.as_deref(), change.cause), (Some("a"), Cause::Agent));
    // One `ttl` for the lease of `a`, and the time since then.
    assert!(change.pause_ms.is_some_and(|ms| ms > 70_000), "{change:?}");
}

/// The server of `a` has stopped without the DCS and is a standby now. The leader key still belongs to `a`.
#[test]
fn a_leader_that_is_promoted_again_records_its_own_outage() {
    let mut leads = scenario("a", cluster().build()).running(false).remembering(|memory| {
        memory.role = Some(Role::Demoted);
        memory.cluster.timeline_owner = Some((Timeline(1), "a".into()));
    });
    let at_ms = Some(leads.seen.wall_ms - 4_000);
    let end = LeadershipEnd { at_ms, is_clean: true, ..LeadershipEnd::new(Timeline(1), Cause::Dcs) };
    leads.memory.leader_change.end = Some(end);
    leads.memory.leader_change.takeover = None;
    let decision = leads.play(&[kept]);
    let decision = promoted(leads, decision, cluster().build()).play(&[kept, history_read]);
    let change = recorded(&decision).unwrap();
    assert_eq!((change.from.as_deref(), change.to.as_str(), change.cause), (Some("a"), "a", Cause::Dcs));
    assert!(change.pause_ms.is_some_and(|ms| (4_000..4_500).contains(&ms)), "{change:?}");
}

/// The server crashes while its agent runs, and its data show that it can only start as a standby.
#[test]
fn a_crash_of_the_leaders_server_is_the_cause_of_its_next_promotion() {
    let crashed = scenario("a", cluster().build()).stopped("in production").remembering(|memory| {
        memory.role = Some(Role::Primary);
        memory.start.crash_recovery_tried_ms = Some(1);
        memory.cluster.timeline_owner = Some((Timeline(1), "a".into()));
    });
    let mut crashed = crashed.with(|seen| seen.instance.is_recovery_configured = true);
    let decision = crashed.play(&[kept]);
    assert_eq!(decision.reason, Line::StartingAsReadonly.into());
    assert_eq!(decision.memory.leader_change.end.map(|end| end.cause), Some(Cause::Server));
}

fn history_read(done: &mut StepOutcomes) {
    let reason = "no recovery target specified".to_owned();
    let line = HistoryLine { timeline: Timeline(1), switch: Lsn(1000), reason, timestamp: None, new_leader: None };
    done.history = Some((vec![line], Some("2026-12-21T00:00:00+00:00".to_owned())));
}

fn end(value: serde_json::Value) -> impl Fn(ClusterBuilder) -> ClusterBuilder {
    move |cluster| {
        let cluster = cluster.member_field("a", "pgherd", json!("0.1.0"));
        cluster.member_field("a", LEADERSHIP_END, value.clone())
    }
}

#[test]
fn the_outage_of_a_server_that_hung_begins_with_its_last_commit() {
    let noticed = 20_000 + 14 + 300;
    for (has_hung, commit_ago_ms, expected) in
        [(true, 29_000, 29_000), (true, 5_000, noticed), (true, 3_600_000, noticed), (false, 29_000, noticed)]
    {
        let report = json!({"timeline": 1, "cause": "server", "released_after_ms": 20_000, "has_hung": has_hung});
        let mut leads = takeover(cluster(), end(report));
        leads.memory.leader_change.takeover.as_mut().unwrap().last_commit_ms = Some(leads.seen.wall_ms - commit_ago_ms);
        let change = recorded(&leads.play(&[kept, history_read])).unwrap().clone();
        assert_eq!((change.pause_ms, change.is_pause_estimated), (Some(expected), has_hung), "{commit_ago_ms}");
    }
}

/// The outage in seconds that `b` records if it takes over now. `commit`: the age of its last commit in seconds.
fn outage_of_lost_leader(mut it: Scenario, commit: Option<i64>) -> Option<u64> {
    let replayed = commit.map(|ago| jiff::Timestamp::from_millisecond(it.seen.wall_ms - ago * 1_000).unwrap());
    it.seen.instance.monitor.as_mut().unwrap().replayed_timestamp = replayed.map(|at| at.to_string());
    let gone = |cluster: ClusterBuilder| cluster.with(|view| view.members.retain(|member| member.name != "a"));
    it.seen.view = Snapshot::Read(Arc::new(gone(cluster().unlocked()).build()));
    let decision = it.play(&[dead_leader, acquired]);
    let mut leads = promoted(it, decision, gone(cluster().leader("b")).build());
    leads.seen.wall_ms += 300;
    recorded(&leads.play(&[kept, history_read])).unwrap().pause_ms.map(|ms| ms / 1_000)
}

#[test]
fn the_outage_of_a_lost_leader_includes_that_of_the_dcs() {
    // Seconds before the election: the last commit, the loss of the DCS and its return; the expected outage.
    for (commit, lost, returned, expected) in [
        (Some(101), 100_i64, 30, 101),
        (None, 100, 30, 100),
        (None, 100, 0, 100),
        (Some(35), 100, 30, 35),
        (None, 400, 300, 30),
    ] {
        let mut it = scenario("b", cluster().build()).running(false);
        (it.seen.now_ms, it.seen.wall_ms) = (1_000_000, 1_800_000_000_000);
        let view = it.seen.view.clone();
        it.memory = it.decide().memory;
        for (view, seconds) in [(Snapshot::Unreachable("refused".into()), lost - returned), (view, returned)] {
            it.seen.view = view;
            it.memory = it.decide().memory;
            it.seen.now_ms += seconds.unsigned_abs() * 1_000;
            it.seen.wall_ms += seconds * 1_000;
        }
        assert_eq!(outage_of_lost_leader(it, commit), Some(expected), "{commit:?}, {lost}, {returned}");
    }
}

#[test]
fn the_new_leader_adds_what_both_have_measured() {
    let measured = json!({"timeline": 1, "cause": "shutdown", "at_ms": 5, "released_after_ms": 120, "wal_end": 1040});
    let mut leads = takeover(cluster(), end(measured));
    let decision = leads.play(&[kept, history_read]);
    let change = recorded(&decision).unwrap().clone();
    assert_eq!((change.timeline, change.from.as_deref(), change.to.as_str()), (Timeline(2), Some("a"), "b"));
    assert_eq!((change.cause, change.left_bytes), (Cause::Shutdown, Some(40)));
    // The outcomes before the promotion have taken 14 ms.
    assert_eq!(change.pause_ms, Some(120 + 14 + 300));
    // The clocks agree: their difference includes the time that the DCS took to report the released key.
    let wall_ms = leads.seen.wall_ms;
    let pause = |between_ms: i64, writable_ms: u64| {
        let stopped = wall_ms - between_ms;
        let measured = json!({"timeline": 1, "cause": "shutdown", "at_ms": stopped, "released_after_ms": 120});
        let mut leads = takeover(cluster(), end(measured));
        leads.seen.instance.writable_ms = Some(writable_ms);
        recorded(&leads.play(&[kept, history_read])).unwrap().pause_ms
    };
    assert_eq!(pause(470, 0), Some(470));
    assert_eq!(pause(470, 40), Some(430), "the server accepted writes before the agent saw it");
    assert_eq!(pause(2_000, 0), Some(2_000), "the hosts are overloaded");
    for impossible in [400, 5_000] {
        assert_eq!(pause(impossible, 0), Some(434), "the clocks differ");
    }
    // The next cycle has nothing to add.
    leads.memory = decision.memory;
    leads.seen.now_ms += 10_000;
    leads.seen.done = StepOutcomes::default();
    assert_eq!(recorded(&leads.play(&[kept, history_read])), None);
    // The switchover was requested: that is the cause, and not what the old leader says.
    let requested =
        takeover(cluster().failover(Some("a"), Some("b")), end(json!({"timeline": 1}))).play(&[kept, history_read]);
    assert_eq!(recorded(&requested).unwrap().cause, Cause::Operator);
}

/// Member `c` has begun timeline 2 at the same position and was lost, so `a` has skipped this number.
#[test]
fn the_history_names_the_leader_after_a_skipped_timeline() {
    let raw = json!([[1, 1000, "no recovery target specified", "2026-12-20T00:00:00+00:00", "c"]]);
    let mut leads = scenario("a", cluster().with(|view| view.history = Some(History { raw })).build()).running(true);
    let monitor = leads.seen.instance.monitor.as_mut().unwrap();
    (monitor.timeline, monitor.control_timeline) = (Some(Timeline(3)), Some(Timeline(3)));
    let written = |decision: &Decision| {
        let history = |step: &Step| if let Step::WriteHistory(history) = step { Some(history.clone()) } else { None };
        decision.steps.iter().find_map(history)
    };
    let decision = leads.play(&[kept, history_read]);
    let expected = json!([[1, 1000, "no recovery target specified", "2026-12-21T00:00:00+00:00", "a"]]);
    assert_eq!(written(&decision).as_ref(), Some(&expected));
    // The next cycle does not write it again.
    (leads.memory, leads.seen.done) = (decision.memory, StepOutcomes::default());
    leads.seen.view.edit().unwrap().history = Some(History { raw: expected });
    assert_eq!(written(&leads.play(&[kept, history_read])), None);
}

#[test]
fn a_new_primary_starts_a_new_segment_once_unless_the_old_one_was_shut_down() {
    let switches = |leads: &mut Scenario| {
        leads.seen.done = StepOutcomes::default();
        let decision = leads.play_until(kept);
        leads.memory = decision.memory;
        decision.steps.contains(&Step::SwitchWal)
    };
    let mut crashed = takeover(cluster(), |cluster| cluster);
    assert!(switches(&mut crashed));
    assert!(!switches(&mut crashed), "once");
    let reported = |is_clean: bool| end(json!({"timeline": 1, "cause": "operator", "is_clean": is_clean}));
    assert!(switches(&mut takeover(cluster(), reported(false))), "the server was killed during a switchover");
    assert!(!switches(&mut takeover(cluster(), reported(true))));
    let mut again = takeover(cluster(), reported(true));
    again.seen.instance.monitor.as_mut().unwrap().timeline = Some(Timeline(3));
    assert!(switches(&mut again), "it crashed and was promoted again after the switchover");
}

#[test]
fn an_outage_from_before_the_start_of_the_agent_is_known_only_by_the_last_commit() {
    // Seconds before the election: the start of the agent, and the last commit; the expected outage.
    for (started, commit, expected) in
        [(100, None, Some(30)), (31, None, None), (31, Some(500), None), (31, Some(50), Some(50))]
    {
        let mut it = scenario("b", cluster().build()).running(false);
        (it.seen.now_ms, it.seen.wall_ms) = (started * 1_000, 1_800_000_000_000);
        it.memory = it.decide().memory;
        assert_eq!(outage_of_lost_leader(it, commit), expected, "{started}, {commit:?}");
    }
}

#[test]
fn without_a_report_cause_and_pause_are_estimated_and_completed_later() {
    let gone = |cluster: ClusterBuilder| cluster.with(|view| view.members.retain(|member| member.name != "a"));
    let mut leads = takeover(cluster(), gone);
    let decision = leads.play(&[kept, history_read]);
    let change = recorded(&decision).unwrap().clone();
    assert_eq!(change.cause, Cause::Agent, "its host has refused the connection");
    assert_eq!((change.pause_ms, change.left_bytes), (Some(30_000 + 14 + 300), None));
    // The old leader is back and knows only where its WAL ends. Its next agent no longer knows that.
    leads.memory = decision.memory;
    for (view, left_bytes) in [(end(json!({"timeline": 1, "wal_end": 1500}))(cluster()), Some(500)), (cluster(), None)]
    {
        leads.seen.view = Snapshot::Read(Arc::new(view.leader("b").build()));
        leads.seen.done = StepOutcomes::default();
        let decision = leads.play(&[kept, history_read]);
        let completed = left_bytes.map(|bytes| LeaderChange { left_bytes: Some(bytes), ..change.clone() });
        assert_eq!(recorded(&decision), completed.as_ref());
        leads.memory = decision.memory;
    }
}

#[test]
fn the_cause_depends_on_what_is_left_of_the_old_leader() {
    let cause = |change: fn(ClusterBuilder) -> ClusterBuilder| {
        recorded(&takeover(cluster(), change).play(&[kept, history_read])).unwrap().clone()
    };
    let killed = cause(|cluster| cluster.member_field("a", "pgherd", json!("0.1.0")));
    assert_eq!((killed.cause, killed.pause_ms), (Cause::Agent, Some(14 + 300)), "the guard has released the key");
    assert_eq!(cause(|cluster| cluster).cause, Cause::Unknown, "Patroni does not report it");
    // The host does not even refuse a connection, and the keys of the member have expired.
    let silent = |done: &mut StepOutcomes| {
        dead_leader(done);
        let peers = done.peers.as_mut().unwrap();
        peers.insert("a".into(), PeerAnswer::Unreachable("no answer within 2 s".into()));
    };
    let gone = |cluster: ClusterBuilder| cluster.with(|view| view.members.retain(|member| member.name != "a"));
    let lost = takeover_after(silent, cluster(), gone).play(&[kept, history_read]);
    assert_eq!(recorded(&lost).unwrap().cause, Cause::Host);
    // Its keys have expired although its agent works.
    let demoted = |done: &mut StepOutcomes| {
        dead_leader(done);
        done.peers.as_mut().unwrap().insert("a".into(), answer(1000));
    };
    let cut_off = takeover_after(demoted, cluster(), gone).play(&[kept, history_read]);
    assert_eq!(recorded(&cut_off).unwrap().cause, Cause::Dcs);
    let starting = |done: &mut StepOutcomes| {
        dead_leader(done);
        let wal = serde_json::from_value(json!({"end": 1000, "timeline": 1, "returns": true})).unwrap();
        done.peers.as_mut().unwrap().insert("a".into(), PeerAnswer::Returning { wal, tags: Tags::new() });
    };
    let undecided = takeover_after(starting, cluster(), gone).play(&[kept, history_read]);
    assert_eq!(recorded(&undecided).unwrap().cause, Cause::Unknown);
}

/// The successor of a deposed leader that reports this.
fn after_deposal(report: serde_json::Value) -> Scenario {
    let mut witness = scenario("b", cluster().unlocked().build()).running(false).remembering(|memory| {
        memory.cluster.former_leader = Some("a".into());
    });
    witness.seen.fenced = Some("a".into());
    let decision = witness.play(&[dead_leader, acquired]);
    promoted(witness, decision, end(report)(cluster().leader("b")).build())
}

fn recorded_after_deposal(report: serde_json::Value) -> LeaderChange {
    recorded(&after_deposal(report).play(&[kept, history_read])).unwrap().clone()
}

#[test]
fn a_deposed_leader_publishes_when_its_server_was_frozen() {
    let mut deposed = scenario("a", cluster().leader("b").build()).running(true);
    deposed.seen.served_ago_ms = Some(900);
    deposed.memory = deposed.decide().memory;
    let served_until_ms = deposed.decide().memory.leader_change.end.unwrap().served_until_ms;
    assert_eq!(served_until_ms, Some(deposed.seen.wall_ms - 900));
}

#[test]
fn asynchronous_writes_end_when_the_deposed_server_is_frozen() {
    let wall_ms = after_deposal(json!(null)).seen.wall_ms;
    let report = |ago_ms: i64| json!({"timeline": 1, "cause": "lease", "served_until_ms": wall_ms - ago_ms});
    let by_silence = Some(1_800 + 14 + 300);
    assert_eq!(recorded_after_deposal(report(800)).pause_ms, Some(800));
    for impossible in [-5_000, 200, 5_000] {
        assert_eq!(recorded_after_deposal(report(impossible)).pause_ms, by_silence, "the clocks differ");
    }
    let mut waits = after_deposal(report(800));
    waits.seen.settings.synchronous_mode = pgherd_config::SynchronousMode::Quorum;
    history_read(&mut waits.seen.done);
    assert_eq!(recorded(&waits.play_holder()).unwrap().pause_ms, by_silence);
}

#[test]
fn a_leader_that_stopped_without_the_dcs_before_it_was_deposed_names_the_cause() {
    let cause = |at_ms: i64| recorded_after_deposal(json!({"timeline": 1, "cause": "dcs", "at_ms": at_ms})).cause;
    assert_eq!([1, i64::MAX].map(cause), [Cause::Dcs, Cause::Host]);
}

#[test]
fn a_late_release_of_a_resigned_key_does_not_lengthen_the_outage() {
    let mut witness = scenario("b", cluster().unlocked().build()).running(false).remembering(|memory| {
        memory.cluster.former_leader = Some("a".into());
    });
    witness.seen.handover.resignation = Some(("a".into(), Cause::Dcs));
    let at_ms = witness.seen.wall_ms - 1_000;
    let report = end(json!({"timeline": 1, "cause": "dcs", "at_ms": at_ms, "released_after_ms": 6_000}));
    let decision = witness.play(&[dead_leader, acquired]);
    let decision = promoted(witness, decision, report(cluster().leader("b")).build()).play(&[kept, history_read]);
    let change = recorded(&decision).unwrap();
    assert!(change.cause == Cause::Dcs && change.pause_ms.is_some_and(|ms| ms < 2_000), "{change:?}");
}

#[test]
fn a_leader_that_its_witnesses_have_deposed_did_not_answer() {
    let late = json!({"timeline": 1, "cause": "lease", "at_ms": 1, "wal_end": 1500});
    for (report, left_bytes) in [(json!(null), None), (late, Some(500))] {
        let change = recorded_after_deposal(report);
        assert_eq!(
            (change.cause, change.pause_ms, change.left_bytes),
            (Cause::Host, Some(1_800 + 14 + 300), left_bytes)
        );
    }
}

/// `a` has handed over to `b`, whose agent is killed and started again.
#[test]
fn a_change_is_recorded_although_the_agent_of_the_new_leader_has_ended() {
    let restarted = |is_primary: bool, history: Option<History>| {
        let report = json!({"timeline": 1, "cause": "operator", "at_ms": 1_800_000_000_000_i64 - 2_500,
            "released_after_ms": 120, "wal_end": 1000});
        let view = end(report)(cluster().leader("b")).with(|view| view.history = history).build();
        let mut b = scenario("b", view).running(is_primary);
        b.seen.instance.monitor.as_mut().unwrap().timeline = Some(Timeline(1 + u32::from(is_primary)));
        b
    };
    let summary = |decision: Decision| {
        recorded(&decision).map(|it| (it.timeline.0, it.from.clone().unwrap().to_string(), it.cause, it.pause_ms))
    };
    let mut before = restarted(false, None);
    let decision = before.play(&[kept]);
    let view = before.seen.view().unwrap().clone();
    let decision = promoted(before, decision, view).play(&[kept, history_read]);
    assert_eq!(summary(decision), Some((2, "a".into(), Cause::Operator, Some(2_500))), "before the promotion");

    let attached = |history| restarted(true, history).remembering(|memory| memory.is_attached = false);
    let decision = attached(None).play(&[kept, history_read]);
    assert_eq!(summary(decision), Some((2, "a".into(), Cause::Operator, None)), "after the promotion");
    let noted = |reason: &str| Some(History { raw: json!([[1, 1000, reason, "2026-12-21T00:00:00+00:00", "b"]]) });
    let decision = attached(noted(pgherd_cluster::PROMOTED)).play(&[kept]);
    assert_eq!(summary(decision), Some((2, "a".into(), Cause::Operator, None)), "after the key `history`");
    assert_eq!(summary(attached(noted("at restore point \"x\"")).play(&[kept])), None, "after a restore");
    assert_eq!(summary(restarted(true, None).play(&[kept, history_read])), None, "this agent has restored the data");
}

#[test]
fn a_change_is_recorded_although_the_dcs_is_lost_right_after_the_promotion() {
    let report = end(json!({"timeline": 1, "cause": "shutdown", "at_ms": 5, "released_after_ms": 120}));
    let mut leads = takeover(report(cluster()), |cluster| cluster);
    leads.seen.view = Snapshot::Unreachable("refused".into());
    let decision = leads.decide();
    let change = recorded(&decision).unwrap();
    assert_eq!((change.timeline, change.cause, change.pause_ms), (Timeline(2), Cause::Shutdown, Some(120 + 14 + 300)));
}

#[test]
fn an_agent_that_has_never_seen_a_leader_does_not_know_how_long_there_was_none() {
    let mut first = scenario("b", cluster().unlocked().build()).running(false);
    let decision = first.play(&[dead_leader, acquired]);
    let decision = promoted(first, decision, cluster().leader("b").build()).play(&[kept, history_read]);
    assert_eq!(recorded(&decision).map(|change| change.pause_ms), Some(None));
}

/// In a synchronous mode, the winner deletes the request, writes `/sync`, and decides again.
#[test]
fn a_request_is_the_cause_although_it_is_deleted_before_the_promotion() {
    let mut chosen = scenario("b", cluster().unlocked().failover(None, Some("b")).build()).running(false);
    chosen.memory.cluster.former_leader = Some("a".into());
    chosen.seen.done.acquire = Some(LockOutcome::Kept);
    chosen.memory = chosen.decide().memory;
    chosen.seen.apply_write(&Step::BlankFailover(None), None);
    assert!(chosen.decide().memory.leader_change.takeover.unwrap().is_requested);
}

/// The return of a host often disturbs the DCS, and the new leader is promoted once more before the old one reports.
#[test]
fn a_record_is_completed_after_a_second_promotion() {
    let mut leads = takeover(cluster(), |cluster| cluster);
    leads.memory = leads.play(&[kept, history_read]).memory;
    leads.memory.leader_change.end = Some(LeadershipEnd::new(Timeline(2), Cause::Dcs));
    let mut leads = leads.running(false);
    leads.seen.done = StepOutcomes::default();
    let decision = leads.play(&[kept]);
    let raw = json!([[1, 1000, "", "2026-12-21T00:00:00+00:00", "b"], [2, 2000, "", "2026-12-21T00:00:00+00:00", "b"]]);
    let reported = end(json!({"timeline": 1, "cause": "dcs", "wal_end": 1500}))(cluster().leader("b"));
    let mut leads = promoted(leads, decision, reported.with(|view| view.history = Some(History { raw })).build());
    leads.seen.instance.monitor.as_mut().unwrap().timeline = Some(Timeline(3));
    let is_completed = |step: &Step| matches!(step, Step::RecordLeaderChange(it) if (it.timeline.0, it.cause, it.left_bytes) == (2, Cause::Dcs, Some(500)));
    assert!(leads.play(&[kept]).steps.iter().any(is_completed));
}

/// The cause is what has stopped the server first, and the outage begins when commits were last acknowledged.
#[test]
fn a_leader_without_the_dcs_reports_what_stopped_its_writes() {
    // The next cycle is 100 ms after the demotion. Without a lease, the guard has stopped the server.
    for (down_ms, commit_wait_ms, lease_ms, cause, ago_ms) in [
        (90, None, 5_000, Cause::Dcs, 90),
        (90, Some(1_400), 5_000, Cause::Dcs, 1_490),
        (90, Some(3_600_000), 5_000, Cause::Dcs, 30_090),
        (400, None, 5_000, Cause::Server, 400),
        (400, None, 0, Cause::Dcs, 400),
    ] {
        let mut leads = scenario("a", cluster().build()).running(true);
        leads.seen.view = Snapshot::Unreachable("refused".into());
        leads.memory = leads.decide().memory;
        let mut down = leads.stopped("in production");
        down.seen.now_ms += 100;
        (down.seen.instance.down_ms, down.seen.instance.commit_wait_ms) = (Some(down_ms), commit_wait_ms);
        down.seen.leads_until_ms = Some(down.seen.now_ms + lease_ms);
        for was_silent in [false, true] {
            down.seen.instance.was_silent_at_stop = was_silent;
            let end = down.decide().memory.leader_change.end.unwrap();
            assert_eq!((end.cause, end.at_ms), (cause, Some(down.seen.wall_ms - ago_ms)), "{down_ms} {lease_ms}");
            assert_eq!(end.has_hung, was_silent, "its successor then counts from the last commit");
        }
    }
}

/// The DCS has created the key, but its answer was lost.
#[test]
fn a_key_that_arrives_without_an_answer_is_a_takeover_too() {
    let mut asks = scenario("b", cluster().unlocked().build()).running(false).remembering(|memory| {
        memory.cluster.former_leader = Some("a".into());
    });
    let unanswered = |done: &mut StepOutcomes| done.acquire = Some(LockOutcome::Unreachable("no answer".into()));
    let takeover = asks.play(&[dead_leader, unanswered]).memory.leader_change.takeover.unwrap();
    assert_eq!((takeover.from.as_deref(), takeover.is_resumed), (Some("a"), false));
}

#[test]
fn commits_of_a_hung_server_just_before_its_stop_do_not_shorten_the_outage() {
    // In the second case, only the agent's own connection hung.
    for (released_after_ms, earlier_ago_ms, expected) in [(20_000, 39_000, 39_000), (1_000, 5_000, 1_000 + 14 + 300)] {
        let report =
            json!({"timeline": 1, "cause": "server", "released_after_ms": released_after_ms, "has_hung": true});
        let mut leads = takeover(cluster(), end(report));
        let [last, earlier] = [500, earlier_ago_ms].map(|ago_ms| Some(leads.seen.wall_ms - ago_ms));
        let remembered = leads.memory.leader_change.takeover.as_mut().unwrap();
        (remembered.last_commit_ms, remembered.earlier_commit_ms) = (last, earlier);
        assert_eq!(recorded(&leads.play(&[kept, history_read])).unwrap().pause_ms, Some(expected));
    }
}

#[test]
fn the_outage_lasts_until_the_first_commits_have_a_standby() {
    let measured = json!({"timeline": 1, "cause": "server", "at_ms": 5, "released_after_ms": 120});
    // The DCS may answer long after the server.
    for (report, age_ms) in [(measured.clone(), 0), (measured, 600), (json!(null), 0)] {
        let mut leads = takeover(cluster(), end(report.clone()));
        leads.seen.instance.age_ms = Some(age_ms);
        let mut cycle = |names: &str, do_commits_wait: bool| {
            let monitor = leads.seen.instance.monitor.as_mut().unwrap();
            monitor.synchronous_standby_names = names.to_owned();
            monitor.waiting_commits = do_commits_wait.then(|| "7".to_owned()).into_iter().collect();
            let decision = leads.play(&[kept, history_read]);
            let change = recorded(&decision).cloned();
            (leads.memory, leads.seen.done) = (decision.memory, StepOutcomes::default());
            leads.seen.now_ms += 1_000;
            change
        };
        let first = cycle("ANY 1 (a)", false).unwrap();
        assert_eq!(first.is_pause_estimated, report.is_null());
        assert_eq!(cycle("ANY 1 (a)", true), None, "no write in every cycle");
        let added_ms = cycle("", false).unwrap().pause_ms.unwrap() - first.pause_ms.unwrap();
        assert!((1_000..1_100).contains(&(added_ms + age_ms)), "{added_ms}");
        assert_eq!((cycle("ANY 1 (a)", true), cycle("", false)), (None, None), "a later wait is another outage");
    }
}

#[test]
fn a_stop_that_was_noticed_after_the_lease_is_no_measurement() {
    let wall_ms = takeover(cluster(), |cluster| cluster).seen.wall_ms;
    for (cause, is_estimated) in [("lease", true), ("dcs", false)] {
        let mut leads = takeover(cluster(), end(json!({"timeline": 1, "cause": cause, "at_ms": wall_ms - 400})));
        assert_eq!(recorded(&leads.play(&[kept, history_read])).unwrap().is_pause_estimated, is_estimated, "{cause}");
    }
}

/// The lease lasts 30 s, and its deadline is 5 s before its end.
#[test]
fn a_server_that_the_guard_has_stopped_has_not_failed() {
    for (later_ms, is_paused, cause) in
        [(24_000, false, Cause::Server), (26_000, false, Cause::Agent), (26_000, true, Cause::Server)]
    {
        let mut leads = scenario("a", cluster().build()).running(true).with(|seen| {
            (seen.leads_until_ms, seen.settings.pause) = (Some(seen.now_ms + 30_000), is_paused);
        });
        leads.memory = leads.decide().memory;
        leads.memory.start.crash_recovery_tried_ms = Some(1);
        let mut down = leads.stopped("in production").with(|seen| {
            seen.now_ms += later_ms;
            (seen.instance.down_ms, seen.instance.is_recovery_configured) = (Some(5), true);
        });
        let end = if is_paused { down.decide() } else { down.play(&[kept]) }.memory.leader_change.end.unwrap();
        assert_eq!((end.cause, end.at_ms.is_some()), (cause, cause == Cause::Server), "{later_ms} {is_paused}");
    }
}

#[test]
fn a_key_that_expires_while_the_server_recovers_from_the_guard_is_not_the_cause() {
    for (is_late, is_recovering, cause) in
        [(true, true, Cause::Agent), (false, true, Cause::Lease), (true, false, Cause::Lease)]
    {
        let mut it = scenario("a", cluster().unlocked().build()).running(true);
        it.memory.leader_change.late_ms = is_late.then_some(it.seen.now_ms);
        it.memory.start.is_recovering = is_recovering;
        let mut cx = crate::context::Context::new(&it.seen, &it.memory);
        cx.demote(DemoteMode::ImmediateNolock, "demotion");
        assert_eq!(cx.memory.leader_change.end.unwrap().cause, cause, "{is_late} {is_recovering}");
    }
}

#[test]
fn an_agent_that_releases_the_key_of_an_earlier_one_names_no_cause() {
    let cause = |is_in_doubt: bool| {
        let found = scenario("a", cluster().build()).running(false).with(|seen| seen.settings.pause = true);
        let found = found.remembering(|memory| memory.recency.is_in_doubt = is_in_doubt);
        found.decide().memory.leader_change.end.unwrap().cause
    };
    assert_eq!([cause(true), cause(false)], [Cause::Unknown, Cause::Lease]);
}

#[test]
fn the_promotion_after_a_switch_of_sites_is_no_failover() {
    for (handed_over, is_recorded) in [(Some(Timeline(1)), false), (None, true)] {
        let mut leads = scenario("a", cluster().build()).running(false).remembering(|memory| {
            memory.role = Some(Role::Demoted);
            memory.cluster.timeline_owner = Some((Timeline(1), "a".into()));
        });
        let decision = leads.play(&[kept]);
        let mut leads = promoted(leads, decision, cluster().build());
        let end = handed_over.map(|timeline| LastCheckpoint { timeline, lsn: Lsn(900) });
        let record = SiteRecord { agreed: SiteTerm { end, ..SiteTerm::default() }, ..SiteRecord::default() };
        leads.seen.settings.sites = Some(record.into());
        assert_eq!(recorded(&leads.play(&[kept, history_read])).is_some(), is_recorded, "{handed_over:?}");
    }
}
