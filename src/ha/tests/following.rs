//! Tests of the choice of the upstream.

use std::sync::Arc;

use super::*;

pub(super) fn source(scenario: &Scenario) -> Option<Option<MemberName>> {
    scenario.decide().steps.iter().find_map(|step| {
        let Step::CompareFollow(upstream) = step else { return None };
        Some(upstream.as_ref().and_then(|upstream| upstream.member.clone()))
    })
}

fn tagged(tags: serde_json::Value, view: ClusterView) -> Scenario {
    scenario("c", view).running(false).with(|seen| seen.node.tags = serde_json::from_value(tags).unwrap())
}

#[test]
fn a_cascading_member_follows_the_leader_while_its_source_is_down() {
    let tags = || json!({"replicatefrom": "b"});
    let view = |state: &str| cluster().member_field("b", "state", json!(state)).build();
    assert_eq!(source(&tagged(tags(), view("running"))), Some(Some("b".into())));
    assert_eq!(source(&tagged(tags(), view("stopped"))), Some(Some("a".into())));
    let gone = cluster().with(|view| view.members.retain(|member| member.name != "b")).build();
    assert_eq!(source(&tagged(tags(), gone)), Some(Some("a".into())));
    // The source is the new leader: nothing changes for this member.
    assert_eq!(source(&tagged(tags(), cluster().leader("b").build())), Some(Some("b".into())));
}

#[test]
fn a_leader_without_a_member_key_is_followed_at_its_last_address() {
    let without_a = |cluster: ClusterBuilder| {
        Snapshot::Read(Arc::new(cluster.with(|view| view.members.retain(|member| member.name != "a")).build()))
    };
    let mut scenario = scenario("c", cluster().build()).running(false);
    scenario.memory = scenario.play(&[follows]).memory;
    scenario.seen.done = StepOutcomes::default();
    for _ in 0..2 {
        scenario.seen.view = without_a(cluster());
        assert_eq!(source(&scenario), Some(Some("a".into())));
        scenario.memory = scenario.decide().memory;
    }
    // Another member has led since.
    scenario.seen.view = without_a(cluster().leader("b"));
    scenario.memory = scenario.decide().memory;
    scenario.seen.view = without_a(cluster());
    assert_eq!(source(&scenario), Some(None));
}

#[test]
fn a_member_with_nostream_has_no_upstream() {
    let scenario = tagged(json!({"nostream": true, "replicatefrom": "b"}), cluster().build());
    assert_eq!(source(&scenario), Some(None));
}

#[test]
fn a_refused_promotion_gives_the_lock_away() {
    let refused = |seen: &mut Observation| {
        let task = Task::Promote { limit_ms: 1_000, reserved_timelines: Vec::new() };
        seen.ended = Some(EndedTask { task, outcome: TaskOutcome::PrePromoteFailed, progress: None });
    };
    let mut scenario = scenario("b", cluster().leader("b").build()).running(false).with(refused);
    let decision = scenario.play(&[kept]);
    assert_eq!(decision.reason, Line::PromotionCancelled.into());
    assert!(decision.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(_))));
    assert!(!decision.memory.promotion.is_refused && task_of(&decision).is_none());
    // A refusal for a key that was lost in between does not apply to the next one.
    scenario.seen.view = Snapshot::Read(Arc::new(cluster().leader("a").build()));
    scenario.memory.promotion.is_refused = true;
    assert!(!scenario.decide().memory.promotion.is_refused);
}

#[test]
fn an_upstream_is_changed_by_a_reload_and_the_histories_are_compared() {
    let mut scenario = scenario("c", cluster().leader("b").build()).running(false);
    let reload: fn(&mut StepOutcomes) = |done| done.follow = Some(FollowChange::Reload);
    let decision = scenario.play(&[reload]);
    assert!(decision.steps.iter().any(|step| matches!(step, Step::Follow(Some(_)))));
    assert_eq!((task_of(&decision), decision.memory.rewind), (None, RewindState::Check));
    let restart: fn(&mut StepOutcomes) = |done| done.follow = Some(FollowChange::Restart);
    scenario.seen.done = StepOutcomes::default();
    let decision = scenario.play(&[restart]);
    assert!(matches!(task_of(&decision), Some(Task::Restart { .. })));
}

/// It was rewound from `a`, and needs more WAL before it accepts connections.
#[test]
fn a_standby_that_is_starting_gets_a_new_upstream_without_a_restart() {
    let starting = |seen: &mut Observation| {
        (seen.instance.accepts_connections, seen.instance.monitor) = (false, None);
        (seen.instance.state, seen.instance.is_recovery_configured) = (Some(PostgresState::Starting), true);
    };
    let standby = || scenario("c", cluster().leader("b").build()).running(false).with(starting);
    let follows_b = |step: &Step| matches!(step, Step::Follow(Some(to)) if to.member == Some("b".into()));
    let decision = standby().play(&[|done| done.follow = Some(FollowChange::Reload)]);
    assert!(decision.steps.iter().any(follows_b), "{:?}", decision.steps);
    for change in [FollowChange::None, FollowChange::Restart] {
        let mut standby = standby().with(|seen| seen.done.follow = Some(change));
        let decision = standby.play(&[]);
        assert!(task_of(&decision).is_none() && !decision.steps.iter().any(follows_b), "{:?}", decision.steps);
    }
}

/// Its replay is delayed: until it needs more WAL it continues to receive from the old upstream.
#[test]
fn a_slow_change_of_the_upstream_is_retried_with_backoff() {
    let mut scenario = scenario("c", cluster().leader("b").build()).running(false);
    let reload: fn(&mut StepOutcomes) = |done| done.follow = Some(FollowChange::Reload);
    let (mut passed, mut changes) = (0, 0);
    while passed < 60_000 {
        scenario.seen.now_ms = 100_000 + passed;
        scenario.seen.done = StepOutcomes::default();
        scenario.seen.node.remove_on_divergence = false;
        scenario.seen.instance.can_rewind = false;
        let decision = scenario.play(&[reload]);
        changes += decision.steps.iter().filter(|step| matches!(step, Step::Follow(_))).count();
        passed += decision.wake_after_ms.unwrap_or(10_000).clamp(20, 10_000);
        scenario.memory = decision.memory;
    }
    assert!((2..40).contains(&changes), "{changes}");
}

/// A leader that continued to write after a standby was promoted has a higher LSN than the standby.
#[test]
fn a_voter_on_a_later_timeline_does_not_vote_for_a_higher_lsn() {
    let sync = SyncState { leader: Some("c".into()), ..SyncState::default() };
    let view = cluster().unlocked().with(|view| view.sync = sync).build();
    let quorum = |seen: &mut Observation| seen.settings.synchronous_mode = pgherd_config::SynchronousMode::Quorum;
    let races = |of_c: u32| {
        let mut scenario = scenario("b", view.clone()).running(false).with(quorum);
        scenario.memory.cluster.members = view.members.iter().map(|m| (m.name.clone(), m.clone())).collect();
        let mut of = answer(900);
        if let PeerAnswer::Answered { timeline, .. } = &mut of {
            *timeline = Some(Timeline(of_c));
        }
        scenario.seen.done.peers = Some(BTreeMap::from([("a".into(), answer(900)), ("c".into(), of)]));
        scenario.decide().steps.contains(&Step::AcquireLeader)
    };
    assert!(races(1));
    assert!(!races(2));
}

/// This member was suspended while another one was promoted, served clients, and failed before it wrote its timeline.
#[test]
fn a_primary_outside_of_sync_does_not_take_the_key_again() {
    let named = |leader: &str, voters: &[&str]| {
        let sync = SyncState {
            leader: Some(leader.into()),
            voters: voters.iter().map(|name| (*name).into()).collect(),
            ..SyncState::default()
        };
        let view = cluster().unlocked().with(|view| view.sync = sync).build();
        let mode = |seen: &mut Observation| {
            seen.settings.synchronous_mode = pgherd_config::SynchronousMode::Priority;
        };
        scenario("a", view).running(true).with(mode).decide().steps
    };
    assert!(!named("c", &[]).contains(&Step::AcquireLeader));
    assert!(named("a", &["c"]).contains(&Step::AcquireLeader));
    assert!(named("c", &["a"]).contains(&Step::AcquireLeader));
}

/// The end of its WAL receiver begins a cycle, whose probe still finds a standby.
#[test]
fn a_standby_that_is_being_promoted_by_hand_is_restarted_except_in_maintenance_mode() {
    for is_paused in [false, true] {
        let mut standby = scenario("c", cluster().leader("b").build()).running(false);
        standby.seen.settings.pause = is_paused;
        let decision = standby.play(&[|done| done.follow = Some(FollowChange::Promoted)]);
        assert_eq!(matches!(task_of(&decision), Some(Task::Restart { .. })), !is_paused, "{:?}", decision.steps);
    }
}
