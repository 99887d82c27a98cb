//! Tests of a promotion that was requested before the agent was restarted.

use super::*;
use pgherd_config::SynchronousMode;

/// A promotion of `name` was requested, and its server is still in recovery.
fn promoting(name: &str, view: ClusterView) -> Scenario {
    scenario(name, view).running(false).with(|seen| {
        seen.instance.is_promoting = true;
        seen.instance.is_recovery_configured = true;
    })
}

fn stops_at_once(decision: &Decision) -> bool {
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(_))), "{:?}", decision.steps);
    matches!(task_of(decision), Some(Task::Stop { mode: StopMode::Immediate, .. }))
}

#[test]
fn a_promotion_without_the_lock_is_stopped_whoever_leads() {
    for view in [cluster().build(), cluster().unlocked().build()] {
        let decision = promoting("b", view.clone()).decide();
        assert_eq!(decision.rule, 140);
        assert!(stops_at_once(&decision), "{}", decision.reason);
        let paused = promoting("b", view).with(|seen| seen.settings.pause = true).decide();
        assert!(paused.rule != 140 && task_of(&paused).is_none(), "in maintenance mode the operator promotes");
    }
}

#[test]
fn a_promotion_with_the_lock_goes_on_whichever_agent_has_ordered_it() {
    // `/sync` names other members: without the requested promotion this agent would release the key.
    let others = SyncState { leader: Some("a".into()), voters: vec!["c".into()], ..SyncState::default() };
    let view = cluster().leader("b").with(|view| view.sync = others).build();
    let synchronous = |seen: &mut Observation| seen.settings.synchronous_mode = SynchronousMode::Priority;
    let mut ordered = promoting("b", view.clone()).with(synchronous);
    let decision = ordered.play_until(kept);
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(_))), "{:?}", decision.steps);
    assert!(decision.steps.iter().any(|step| matches!(step, Step::WriteSync { .. })), "{:?}", decision.steps);
    let doubted = scenario("b", view).running(false).with(synchronous).play(&[kept]);
    assert!(doubted.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(_))), "{:?}", doubted.steps);
}

#[test]
fn the_key_is_kept_until_a_promotion_is_stopped() {
    let idle = |seen: &mut Observation| seen.watchdog = Watchdog::Idle;
    let refused = |done: &mut StepOutcomes| done.watchdog = Some(false);
    let mut scenario = promoting("b", cluster().leader("b").build()).with(idle);
    let decision = scenario.play(&[kept, refused]);
    assert!(stops_at_once(&decision), "{:?}", decision.steps);
    assert_eq!(decision.memory.demotion.map(|demotion| demotion.mode), Some(DemoteMode::Immediate), "then released");
}

#[test]
fn without_the_dcs_a_promotion_lasts_as_long_as_the_lease() {
    let lost = |seen: &mut Observation| seen.view = Snapshot::Unreachable("refused".into());
    let over = promoting("b", cluster().leader("b").build()).with(lost).decide();
    assert!(over.steps.contains(&Step::QuitNow), "{:?}", over.steps);
    let leads = |seen: &mut Observation| seen.leads_until_ms = Some(seen.now_ms + 1);
    let held = promoting("b", cluster().leader("b").build()).with(lost).with(leads).decide();
    assert_eq!(held.steps, Vec::new());
}

/// The DCS failed while the `pre_promote` script was running, and the deadline of the lease stopped the server.
#[test]
fn a_standby_that_was_stopped_before_its_promotion_starts_again_without_the_dcs() {
    let stopped = |has_won: bool, is_paused: bool| {
        let view = cluster().leader("b").build();
        let mut stopped = scenario("b", view).stopped("in archive recovery").remembering(|memory| {
            (memory.role, memory.race.has_won) = (Some(Role::Replica), has_won);
            memory.sync.before_election = Some(SyncState::default());
        });
        stopped.seen.view = Snapshot::Unreachable("refused".into());
        stopped.seen.instance.is_recovery_configured = true;
        stopped.seen.settings.pause = is_paused;
        stopped
    };
    let mut elected = stopped(true, false);
    let decision = elected.decide();
    let starts = matches!(task_of(&decision), Some(Task::Start { recovery: Recovery::Standby(None), .. }));
    assert!(starts, "{:?}", decision.steps);
    assert!(decision.memory.sync.before_election.is_some(), "it has not been a primary");
    elected.memory = decision.memory;
    assert_eq!(elected.decide().steps, Vec::new(), "a start that fails is not repeated before the DCS responds");
    for other in [stopped(false, false), stopped(true, true)] {
        assert_eq!(other.decide().steps, Vec::new());
    }
}

/// While `/sync` names only this member no other one can be elected, and this one has just failed.
#[test]
fn a_failed_promotion_restores_sync_before_the_key_is_released() {
    let before = SyncState { leader: Some("a".into()), voters: vec!["b".into(), "c".into()], ..SyncState::default() };
    let elected = SyncState { leader: Some("b".into()), ..SyncState::default() };
    let restored = |is_primary: bool| {
        let view = cluster().leader("b").with(|view| view.sync = elected.clone()).build();
        let mut scenario = scenario("b", view).running(is_primary).remembering(|memory| {
            memory.sync.before_election = Some(before.clone());
            memory.promotion.is_refused = true;
        });
        scenario.seen.settings.synchronous_mode = SynchronousMode::Priority;
        let decision = scenario.play(&[kept]);
        let is_release = |step: &Step| matches!(step, Step::ReleaseLeader(_));
        let release = decision.steps.iter().position(is_release).expect("the key is given back");
        decision.steps[..release].contains(&Step::WriteSync { state: before.clone(), expected: None })
    };
    assert!(restored(false));
    assert!(!restored(true), "it may have acknowledged commits by itself");
}

/// The host of the leader was restarted within `ttl`, so its agent does not know whether commits wait for standbys.
#[test]
fn a_returning_leader_restores_sync_if_its_promotion_fails() {
    let before = SyncState { leader: Some("b".into()), quorum: 1, voters: vec!["a".into(), "c".into()], version: None };
    let view = cluster().leader("b").with(|view| view.sync = before.clone()).build();
    let mut scenario = scenario("b", view).running(false);
    scenario.seen.settings.synchronous_mode = SynchronousMode::Quorum;
    let decision = scenario.play_holder();
    assert!(decision.steps.contains(&Step::SetSyncNames(Some("ANY 1 (a,c)".into()))), "{:?}", decision.steps);
    assert!(matches!(task_of(&decision), Some(Task::Promote { .. })), "{}", decision.reason);
    scenario.memory = decision.memory;
    scenario.memory.promotion.is_refused = true;
    let steps = scenario.decide().steps;
    assert!(steps.contains(&Step::WriteSync { state: before, expected: None }), "{steps:?}");
}

#[test]
fn an_elected_member_remembers_the_previous_sync() {
    let sync = SyncState { leader: Some("a".into()), voters: vec!["b".into()], ..SyncState::default() };
    let view = cluster().unlocked().with(|view| view.sync = sync.clone()).build();
    let synchronous = |seen: &mut Observation| seen.settings.synchronous_mode = SynchronousMode::Priority;
    let mut scenario = scenario("b", view).running(false).with(synchronous);
    let _ = scenario.play_until(dead_leader);
    assert_eq!(scenario.play_until(acquired).memory.sync.before_election, Some(sync));
}

/// The first commits wait for standbys only if the checkpointer has read `synchronous_standby_names`. Then the old
/// leader needs votes from the first commit on; otherwise no other member may be elected.
#[test]
fn an_elected_member_writes_sync_before_its_first_commit() {
    let sync = SyncState { leader: Some("a".into()), quorum: 1, voters: vec!["b".into(), "c".into()], version: None };
    let view = cluster().unlocked().with(|view| view.sync = sync).build();
    for (is_in_force, quorum, voters) in [(true, 1, vec!["a".into(), "c".into()]), (false, 0, Vec::new())] {
        let mut scenario = scenario("b", view.clone()).running(false);
        scenario.seen.settings.synchronous_mode = SynchronousMode::Quorum;
        scenario.seen.instance.monitor.as_mut().unwrap().synchronous_standby_names = "ANY 1 (a,c)".into();
        scenario.memory.sync.is_in_force = is_in_force;
        let _ = scenario.play_until(dead_leader);
        let decision = scenario.play_until(acquired);
        let expected = SyncState { leader: Some("b".into()), quorum, voters, version: None };
        assert_eq!((written_sync(&decision), task_of(&decision)), (Some(&expected), None), "before the promotion");
        scenario.memory = decision.memory;
        scenario.seen.view.edit().unwrap().sync = expected;
        let decision = scenario.decide();
        assert!(decision.steps.contains(&Step::SetSyncNames(Some("ANY 1 (a,c)".into()))), "{:?}", decision.steps);
        assert!(matches!(task_of(&decision), Some(Task::Promote { .. })), "{}", decision.reason);
    }
}

/// The leader of a standby cluster or site is promoted without `/sync`, and its first commits wait for no standby.
#[test]
fn without_sync_a_leader_bars_the_others_before_its_first_commit() {
    let alone = SyncState { leader: Some("b".into()), ..SyncState::default() };
    let modes = [SynchronousMode::Priority, SynchronousMode::Quorum];
    for (mode, is_strict) in modes.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        let mut scenario = scenario("b", cluster().leader("b").build()).running(false);
        (scenario.seen.settings.synchronous_mode, scenario.seen.settings.synchronous_mode_strict) = (mode, is_strict);
        let decision = scenario.play_until(kept);
        assert_eq!((written_sync(&decision), task_of(&decision)), (Some(&alone), None), "{mode:?}, {is_strict}");
        assert_eq!(decision.memory.sync.before_election, Some(SyncState::default()), "for a promotion that fails");
        scenario.memory = decision.memory;
        scenario.seen.view.edit().unwrap().sync = alone.clone();
        assert!(matches!(task_of(&scenario.decide()), Some(Task::Promote { .. })), "{mode:?}, {is_strict}");
    }
}

#[test]
fn a_standby_observes_whether_commits_would_wait() {
    let mut scenario = scenario("b", cluster().build()).running(false);
    let mut is_in_force = |names: &str, is_checkpointer_busy: bool, later_ms: u64| {
        scenario.seen.now_ms += later_ms;
        let monitor = scenario.seen.instance.monitor.as_mut().unwrap();
        (monitor.synchronous_standby_names, monitor.is_checkpointer_busy) = (names.into(), is_checkpointer_busy);
        scenario.memory = scenario.decide().memory;
        scenario.memory.sync.is_in_force
    };
    assert!(!is_in_force("ANY 1 (a,c)", false, 0), "the other processes may be late");
    assert!(!is_in_force("ANY 1 (a,c)", true, 60_000), "a long restartpoint");
    assert!(is_in_force("ANY 1 (a,c)", false, 1));
    assert!(is_in_force("ANY 1 (a)", true, 1), "the next restartpoint");
    assert!(!is_in_force("", false, 1) && !is_in_force("ANY 1 (a,c)", false, 1));
}

/// PostgreSQL begins to wait for standbys only when its checkpointer is not busy.
#[test]
fn in_synchronous_mode_the_first_checkpoint_is_postponed_until_commits_wait() {
    let orders_checkpoint = |mode: SynchronousMode, writable_ms: u64, is_settled: bool| {
        let mut scenario = scenario("b", cluster().leader("b").build()).running(true);
        scenario.seen.settings.synchronous_mode = mode;
        scenario.seen.instance.writable_ms = Some(writable_ms);
        let monitor = scenario.seen.instance.monitor.as_mut().unwrap();
        (monitor.timeline, monitor.synchronous_standby_names) = (Some(Timeline(2)), "c".into());
        scenario.memory.sync.is_settled = is_settled;
        scenario.play_until(kept).steps.contains(&Step::Checkpoint)
    };
    assert!(orders_checkpoint(SynchronousMode::Off, 0, false));
    assert!(!orders_checkpoint(SynchronousMode::Priority, 0, false));
    assert!(orders_checkpoint(SynchronousMode::Priority, 0, true));
    assert!(orders_checkpoint(SynchronousMode::Priority, 5_000, false), "there may be no standby");
}

#[test]
fn the_postponed_checkpoint_is_due_when_the_names_have_stayed_for_two_seconds() {
    let sync = SyncState { leader: Some("b".into()), voters: vec!["c".into()], ..SyncState::default() };
    let mut scenario = scenario("b", cluster().leader("b").with(|view| view.sync = sync).build()).running(true);
    (scenario.seen.settings.synchronous_mode, scenario.seen.settings.use_slots) = (SynchronousMode::Priority, false);
    scenario.seen.instance.writable_ms = Some(0);
    let monitor = scenario.seen.instance.monitor.as_mut().unwrap();
    (monitor.timeline, monitor.synchronous_standby_names) = (Some(Timeline(2)), "c".into());
    let (application_name, sync_state, flush_lsn) = ("c".into(), "sync".into(), Some(monitor.flush_lsn));
    monitor.senders = vec![pgherd_cluster::WalSender { application_name, sync_state, flush_lsn, ..Default::default() }];
    monitor.are_names_in_force = true;
    scenario.memory = scenario.play_until(kept).memory;
    let decision = scenario.play_until(kept);
    assert_eq!((decision.steps.contains(&Step::Checkpoint), decision.wake_after_ms), (false, Some(2_000)));
}

#[test]
fn a_lowered_ttl_applies_after_the_old_one_has_passed() {
    let old = LargestTtl::default().after(30_000, 1_000).after(30_000, 50_000);
    assert_eq!(old.ttl_ms, 30_000);
    assert_eq!(old.after(6_000, 79_999).ttl_ms, 30_000, "a member that cannot read the DCS still leads by it");
    assert_eq!(old.after(6_000, 80_000).ttl_ms, 6_000);
    assert_eq!(old.after(45_000, 50_001).ttl_ms, 45_000, "a larger one counts at once");
}
