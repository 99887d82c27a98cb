//! Tests of races that were decided by outdated knowledge.

use std::sync::Arc;

use super::*;
use pgherd_config::SynchronousMode;

fn synchronous(seen: &mut Observation) {
    seen.settings.synchronous_mode = SynchronousMode::Quorum;
}

fn named(leader: &str, quorum: u32, voters: &[&str]) -> SyncState {
    let voters = voters.iter().map(|name| (*name).into()).collect();
    SyncState { leader: Some(leader.into()), quorum, voters, version: None }
}

fn releases(decision: &Decision) -> bool {
    decision.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(_)))
}

/// Another member may have led since it received the peers' responses.
#[test]
fn a_member_that_was_suspended_during_a_race_releases_the_key() {
    for (asleep_ms, leads) in [(2_000, true), (60_000, false)] {
        let mut scenario = scenario("b", cluster().unlocked().build()).running(false);
        scenario.memory = scenario.decide().memory;
        dead_leader(&mut scenario.seen.done);
        scenario.seen.now_ms += asleep_ms;
        let decision = if leads { scenario.play(&[acquired]) } else { scenario.play(&[acquired, follows]) };
        assert_eq!(matches!(task_of(&decision), Some(Task::Promote { .. })), leads, "{asleep_ms}: {}", decision.reason);
        assert_eq!(releases(&decision), !leads);
        assert!(leads || decision.wake_after_ms == Some(1));
    }
}

/// Otherwise the next leader could be promoted while this server still accepts writes.
#[test]
fn a_primary_that_was_suspended_during_a_race_is_stopped_before_it_releases_the_key() {
    let mut scenario = scenario("a", cluster().unlocked().build()).running(true);
    scenario.memory.race.since_ms = Some(scenario.seen.now_ms);
    scenario.seen.now_ms += 60_000;
    dead_leader(&mut scenario.seen.done);
    acquired(&mut scenario.seen.done);
    let decision = scenario.decide();
    let Some(task @ Task::Stop { mode: StopMode::Immediate, .. }) = task_of(&decision).cloned() else {
        panic!("{:?}", decision.steps)
    };
    assert!(!releases(&decision), "{:?}", decision.steps);

    scenario.memory = decision.memory;
    (scenario.seen.view, scenario.seen.done) = (Snapshot::Read(Arc::new(cluster().build())), StepOutcomes::default());
    scenario.seen.instance = InstanceState { data_dir: DataDir::Present, ..InstanceState::default() };
    scenario.seen.ended = Some(EndedTask { task, outcome: TaskOutcome::Done, progress: None });
    assert!(releases(&scenario.decide()));
}

/// An earlier agent has won the key, with its own knowledge.
#[test]
fn a_leader_outside_of_sync_is_promoted_only_after_its_own_race() {
    let view = cluster().with(|view| view.sync = named("c", 0, &[])).build();
    for has_won in [true, false] {
        let mut scenario = scenario("a", view.clone()).running(false).with(synchronous);
        scenario.memory.race.has_won = has_won;
        let decision = scenario.play_holder();
        assert_eq!(matches!(task_of(&decision), Some(Task::Promote { .. })), has_won, "{}", decision.reason);
        assert_eq!(releases(&decision), !has_won);
    }
    let inside = cluster().with(|view| view.sync = named("c", 0, &["a"])).build();
    let decision = scenario("a", inside).running(false).with(synchronous).play_holder();
    assert!(matches!(task_of(&decision), Some(Task::Promote { .. })), "{}", decision.reason);
}

/// In the old copy of the DCS, `a` leads. Since then, `b` has led and has commits that `a` lacks.
#[test]
fn a_standby_is_not_promoted_by_a_leader_key_from_an_old_copy_of_the_dcs() {
    let mut standby = scenario("a", cluster().leader("b").build()).running(false);
    let memory = standby.play(&[follows]).memory;
    let next = |standby: &mut Scenario, memory: Memory, view: ClusterView| {
        (standby.memory, standby.seen.done) = (memory, StepOutcomes::default());
        standby.seen.view = Snapshot::Read(Arc::new(view));
    };
    next(&mut standby, memory, cluster().build());
    let decision = standby.decide();
    assert!(releases(&decision) && !decision.again && task_of(&decision).is_none(), "{:?}", decision.steps);
    assert!(decision.notes.iter().any(|note| note.text.contains("b has led since")), "{:?}", decision.notes);

    // The server of `b` may be restarting, and would not be considered in a race.
    next(&mut standby, decision.memory, cluster().unlocked().build());
    let waits = standby.play(&[follows]);
    assert!(!waits.steps.contains(&Step::AcquireLeader), "{:?}", waits.steps);
    next(&mut standby, waits.memory, cluster().unlocked().build());
    standby.seen.now_ms += 30_000;
    let decision = standby.play(&[level_peers, acquired]);
    assert!(matches!(task_of(&decision), Some(Task::Promote { .. })), "{}", decision.reason);
    // This key is its own, even if a server of the DCS that lags behind shows the old leader once more.
    next(&mut standby, decision.memory, cluster().leader("b").build());
    let memory = standby.play(&[follows]).memory;
    next(&mut standby, memory, cluster().build());
    assert!(!releases(&standby.play_until(kept)));
}

/// Its host was suspended during a renewal. Until the renewal arrived, `b` has led and died, so the renewal has created
/// the missing key again.
#[test]
fn a_former_leader_releases_a_key_that_a_delayed_renewal_has_created() {
    let has_led = |memory: &mut Memory| {
        memory.race.has_won = true;
        memory.cluster.timeline_owner = Some((Timeline(1), "a".into()));
    };
    let view = |sync: SyncState| cluster().with(|view| view.sync = sync).build();
    let own = view(named("a", 1, &["b", "c"]));
    let decision = scenario("a", own).running(false).with(synchronous).remembering(has_led).play_holder();
    assert!(matches!(task_of(&decision), Some(Task::Promote { .. })), "{}", decision.reason);

    let foreign = view(named("b", 1, &["a", "c"]));
    let decision = scenario("a", foreign.clone()).running(false).with(synchronous).remembering(has_led).decide();
    assert!(releases(&decision) && task_of(&decision).is_none(), "{:?}", decision.steps);
    assert!(decision.notes.iter().any(|note| note.text.contains("b has led since")), "{:?}", decision.notes);

    // The guard has stopped the server. The agent releases the key before crash recovery, so no member waits for it.
    let mut stopped = scenario("a", foreign).stopped("in production").with(synchronous).remembering(has_led);
    stopped.memory.role = Some(Role::Primary);
    let decision = stopped.decide();
    let Some(task @ Task::Stop { .. }) = task_of(&decision).cloned() else { panic!("{}", decision.reason) };
    stopped.memory = decision.memory;
    stopped.seen.ended = Some(EndedTask { task, outcome: TaskOutcome::Done, progress: None });
    assert!(releases(&stopped.decide()));
}

/// It led before and has a higher LSN, but it cannot lead, because others are on a later timeline.
#[test]
fn a_voter_on_an_earlier_timeline_does_not_prevent_a_candidacy() {
    let view = cluster().unlocked().with(|view| view.sync = named("b", 1, &["a", "c"])).build();
    let races = |me: &str, own: u32, a: PeerAnswer| {
        let mut scenario = scenario(me, view.clone()).running(false).with(synchronous);
        scenario.memory.cluster.members = view.members.iter().map(|m| (m.name.clone(), m.clone())).collect();
        scenario.seen.instance.monitor.as_mut().unwrap().timeline = Some(Timeline(own));
        let gone = PeerAnswer::Unreachable("connection refused".into());
        scenario.seen.done.peers =
            Some(BTreeMap::from([("a".into(), a), ("c".into(), gone.clone()), ("b".into(), gone)]));
        scenario.decide().steps.contains(&Step::AcquireLeader)
    };
    assert!(races("b", 2, answer(9_000)), "it has nothing that b lacks, and votes");
    assert!(!races("b", 1, answer(9_000)));
    assert!(races("b", 1, answer(900)));
}

/// Its certificate has expired, or another server responds in its place.
#[test]
fn an_unverified_member_can_prevent_a_candidacy_but_does_not_vote() {
    let races = |sync: SyncState, peer: PeerAnswer| {
        let is_quorum = sync.leader.is_some();
        let view = cluster().unlocked().with(|view| view.sync = sync).build();
        let mut scenario = scenario("c", view.clone()).running(false);
        if is_quorum {
            synchronous(&mut scenario.seen);
        }
        scenario.memory.cluster.members = view.members.iter().map(|m| (m.name.clone(), m.clone())).collect();
        let gone = PeerAnswer::Unreachable("connection refused".into());
        scenario.seen.done.peers = Some(BTreeMap::from([("a".into(), gone), ("b".into(), peer)]));
        scenario.decide().steps.contains(&Step::AcquireLeader)
    };
    let unverified = |position| PeerAnswer::Unverified(Box::new(answer(position)));
    let votes = named("a", 1, &["b", "c"]);
    assert!(races(votes.clone(), answer(900)) && !races(votes, unverified(900)), "a vote would let rows be lost");
    assert!(races(SyncState::default(), unverified(900)) && !races(SyncState::default(), unverified(9_000)));
}

/// A switchover was requested, and the leader failed. `d` has no data, so the votes of `b` and of the former leader are
/// needed.
#[test]
fn the_former_leader_votes_and_races_last() {
    let sync = named("a", 2, &["b", "c", "d"]);
    let view = cluster().unlocked().failover(Some("a"), None).with(|view| view.sync = sync.clone()).build();
    let races = |me: &str, free_ms: u64, others: &[(&str, u64)]| {
        let mut scenario = scenario(me, view.clone()).running(false).with(synchronous);
        scenario.memory.cluster.members = view.members.iter().map(|m| (m.name.clone(), m.clone())).collect();
        scenario.memory.cluster.unlocked_since_ms = Some(scenario.seen.now_ms - free_ms);
        let peers = others.iter().map(|(name, position)| ((*name).into(), answer(*position)));
        scenario.seen.done.peers = Some(peers.collect());
        scenario.decide().steps.contains(&Step::AcquireLeader)
    };
    assert!(races("c", 0, &[("a", 1_000), ("b", 1_000)]));
    assert!(!races("c", 0, &[("a", 1_001), ("b", 1_000)]), "it may have what was acknowledged");
    assert!(!races("a", 0, &[("b", 1_000), ("c", 1_000)]), "others can lead");
    assert!(races("a", 30_000, &[("b", 900), ("c", 900)]), "no other member took over");
}

#[test]
fn the_dcs_is_read_again_soon_after_a_lost_race_of_synchronous_standbys() {
    let view = cluster().unlocked().with(|view| view.sync = named("a", 0, &["b"])).build();
    let lost: fn(&mut StepOutcomes) = |done| done.acquire = Some(LockOutcome::Lost);
    let decision = scenario("b", view).running(false).with(synchronous).play(&[dead_leader, lost]);
    assert!(decision.wake_after_ms.is_some_and(|ms| ms <= 500), "{:?}", decision.wake_after_ms);
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::Follow(_))), "it keeps its upstream until then");
}

/// The new leader may promote to the same timeline number, which this member could not tell from its own.
#[test]
fn a_former_primary_follows_only_after_the_next_one_was_promoted() {
    let compared = |role: &str| {
        let view = cluster().leader("b").member_field("b", "role", json!(role));
        let view = view.member_field("b", "timeline", json!(2)).build();
        let mut scenario = scenario("a", view).running(false);
        scenario.memory.cluster.timeline_owner = Some((Timeline(1), "a".into()));
        (following::source(&scenario), scenario.play(&[follows]).wake_after_ms)
    };
    assert_eq!(compared("replica"), (Some(None), Some(300)));
    assert_eq!(compared("primary").0, Some(Some("b".into())));
}

/// The next leader skips the number of a timeline that it knows.
#[test]
fn a_switchover_waits_until_history_contains_the_new_timeline() {
    let request = || cluster().failover(Some("a"), Some("b"));
    let mut scenario = scenario("a", request().build()).running(true);
    if let Some(monitor) = &mut scenario.seen.instance.monitor {
        (monitor.timeline, monitor.control_timeline) = (Some(Timeline(2)), Some(Timeline(1)));
    }
    let lines = |done: &mut StepOutcomes| done.history = Some((Vec::new(), None));
    let decision = scenario.play(&[kept, lines]);
    assert_eq!((decision.memory.demotion.clone(), decision.wake_after_ms), (None, Some(50)), "{}", decision.reason);
    let history = json!([[1, 900, "no recovery target specified"]]);
    let noted = request().with(|view| view.history = Some(pgherd_cluster::History { raw: history })).build();
    let mut later = Scenario { seen: scenario.seen.clone(), memory: scenario.memory.clone() };
    (later.seen.view, later.seen.done) = (Snapshot::Read(Arc::new(noted)), StepOutcomes::default());
    let on_the_new_timeline: fn(&mut StepOutcomes) = |done| {
        level_peers(done);
        for answer in done.peers.iter_mut().flat_map(BTreeMap::values_mut) {
            if let PeerAnswer::Answered { timeline, .. } = answer {
                *timeline = Some(Timeline(2));
            }
        }
    };
    let decision = later.play(&[kept, on_the_new_timeline]);
    assert!(decision.memory.demotion.is_some(), "{}", decision.reason);
}
