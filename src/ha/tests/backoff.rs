//! Tests of conditions that no event reports and that are polled with backoff.

use std::sync::Arc;

use super::*;
use pgherd_cluster::{Divergence, PendingValue, SlotState, WalReceiver, WalSender};
use pgherd_config::SynchronousMode;

fn tagged(tags: serde_json::Value) -> Scenario {
    let mut scenario = standby("c", cluster());
    scenario.seen.node.tags = serde_json::from_value(tags).unwrap();
    scenario
}

/// Without slots, so that the scenario does not wait for them.
fn standby(me: &str, view: ClusterBuilder) -> Scenario {
    scenario(me, view.build()).running(false).with(|seen| seen.settings.use_slots = false)
}

fn stream(scenario: &mut Scenario, streams: bool) {
    let receiver = WalReceiver { status: Some("streaming".into()), ..Default::default() };
    scenario.seen.instance.monitor.as_mut().unwrap().receiver = streams.then_some(receiver);
}

/// Runs one cycle at this time; returns when the next one is due.
fn cycle(scenario: &mut Scenario, at_ms: u64, outcomes: &[fn(&mut StepOutcomes)]) -> Option<u64> {
    scenario.seen.now_ms = at_ms;
    scenario.seen.done = StepOutcomes::default();
    let decision = scenario.play(outcomes);
    scenario.memory = decision.memory;
    decision.wake_after_ms
}

#[test]
fn a_standby_that_does_not_stream_yet_is_polled_with_backoff() {
    let mut scenario = tagged(json!({}));
    let (mut at, mut looks) = (100_000, Vec::new());
    while at < 160_000 {
        let next = cycle(&mut scenario, at, &[follows]).unwrap();
        looks.push(next);
        at += next;
    }
    assert!(looks.is_sorted() && looks[0] == 100 && looks.len() < 20, "{looks:?}");
    stream(&mut scenario, true);
    assert_eq!(cycle(&mut scenario, at, &[follows]), None);
    assert_eq!(cycle(&mut tagged(json!({"nostream": true})), 100_000, &[follows]), None);
}

#[test]
fn a_standby_that_does_not_stream_retries_in_each_cycle() {
    let waiting = BTreeMap::from([(
        "max_connections".to_owned(),
        PendingValue { old_value: "30".into(), new_value: "40".into() },
    )]);
    let retries = |status: Option<&str>, change: FollowChange, pending: &BTreeMap<String, PendingValue>| {
        let mut scenario = tagged(json!({}));
        scenario.seen.instance.pending_restart = pending.clone();
        let receiver = |status: &str| WalReceiver { status: Some(status.into()), ..Default::default() };
        scenario.seen.instance.monitor.as_mut().unwrap().receiver = status.map(receiver);
        scenario.seen.done.follow = Some(change);
        scenario.play(&[]).steps.contains(&Step::RetryStream)
    };
    let none = BTreeMap::new();
    assert!(retries(None, FollowChange::None, &none));
    assert!(retries(Some("waiting"), FollowChange::None, &none), "at the end of a timeline");
    assert!(!retries(Some("starting"), FollowChange::None, &none), "it is asking");
    assert!(!retries(Some("streaming"), FollowChange::None, &none));
    assert!(!retries(None, FollowChange::Reload, &none), "its upstream is about to change");
    assert!(!retries(None, FollowChange::None, &waiting), "the primary's WAL may end it");
}

#[test]
fn streaming_for_a_moment_does_not_reset_the_backoff() {
    let mut scenario = tagged(json!({}));
    let mut at = 100_000;
    let mut last = 0;
    // It streams and stops again every half second.
    for round in 0..120 {
        stream(&mut scenario, round % 2 == 1);
        last = cycle(&mut scenario, at, &[follows]).unwrap_or(last);
        at += 500;
    }
    assert!(last > 25_000, "{last}");
    // It has streamed for a while and stops: the first interval is short again.
    stream(&mut scenario, true);
    cycle(&mut scenario, at, &[follows]);
    stream(&mut scenario, false);
    assert_eq!(cycle(&mut scenario, at + 10_000, &[follows]), Some(100));
    // If the server does not respond, nothing is known about the condition.
    scenario.seen.instance.monitor = None;
    let before = scenario.memory.backoffs.clone();
    cycle(&mut scenario, at + 20_000, &[follows]);
    assert_eq!(scenario.memory.backoffs, before);
}

/// A condition that is awaited again after a long time starts from the beginning.
#[test]
fn an_abandoned_wait_starts_again() {
    let mut scenario = tagged(json!({}));
    cycle(&mut scenario, 100_000, &[follows]);
    assert!(cycle(&mut scenario, 150_000, &[follows]).unwrap() > 20_000);
    assert_eq!(cycle(&mut scenario, 300_000, &[follows]), Some(100));
}

#[test]
fn a_new_upstream_resets_the_backoff() {
    let mut scenario = tagged(json!({}));
    cycle(&mut scenario, 100_000, &[follows]);
    assert!(cycle(&mut scenario, 150_000, &[follows]).unwrap() > 20_000);
    scenario.seen.view = Snapshot::Read(Arc::new(cluster().leader("b").build()));
    assert_eq!(cycle(&mut scenario, 150_100, &[follows]), Some(100));
}

fn sender(name: &str, sync_state: &str) -> WalSender {
    WalSender {
        application_name: name.into(),
        sync_state: sync_state.into(),
        write_lsn: Some(Lsn(1000)),
        flush_lsn: Some(Lsn(1000)),
        replay_lsn: Some(Lsn(1000)),
        ..WalSender::default()
    }
}

/// A standby reports that it streams as soon as it does; the primary counts it after it has caught up.
#[test]
fn a_primary_polls_for_a_standby_that_reports_that_it_streams() {
    let polls = |mode: SynchronousMode, reporting: &[&str], seen: &[&str], tags: serde_json::Value| {
        let mut view = cluster().with(|view| {
            view.sync.leader = Some("a".into());
            view.sync.version = Some(Default::default());
        });
        for name in reporting {
            view = view.member_field(name, "replication_state", json!("streaming")).member_field(
                name,
                "tags",
                tags.clone(),
            );
        }
        let mut scenario = scenario("a", view.build()).running(true);
        scenario.seen.settings.synchronous_mode = mode;
        let monitor = scenario.seen.instance.monitor.as_mut().unwrap();
        monitor.senders = seen.iter().map(|name| sender(name, "async")).collect();
        cycle(&mut scenario, 100_000, &[kept]);
        scenario.memory.backoffs.contains_key(&Condition::Sender)
    };
    let priority = SynchronousMode::Priority;
    assert!(polls(priority, &["b"], &[], json!({})));
    assert!(!polls(priority, &[], &[], json!({})), "none reports it");
    assert!(!polls(priority, &["b"], &["b"], json!({})), "it is there");
    assert!(!polls(priority, &["b", "c"], &["b"], json!({})), "one is enough");
    assert!(polls(SynchronousMode::Quorum, &["b", "c"], &["b"], json!({})), "all of them vote");
    assert!(!polls(priority, &["b"], &[], json!({"nosync": true})));
}

#[test]
fn a_member_that_leaves_the_race_checks_again() {
    let ahead = |done: &mut StepOutcomes| done.peers = Some(BTreeMap::from([("c".into(), answer(2000))]));
    let mut behind = standby("b", cluster().unlocked());
    stream(&mut behind, true);
    assert_eq!(cycle(&mut behind, 100_000, &[ahead, follows]), Some(1_000));
    let later = cycle(&mut behind, 130_000, &[ahead, follows]);
    assert!(matches!(later, Some(15_000..15_010)), "{later:?}");
    // Another member leads, and later there is no leader again.
    behind.seen.view = Snapshot::Read(Arc::new(cluster().build()));
    assert_eq!(cycle(&mut behind, 131_000, &[follows]), None);
    behind.seen.view = Snapshot::Read(Arc::new(cluster().unlocked().build()));
    assert_eq!(cycle(&mut behind, 150_000, &[ahead, follows]), Some(1_000));
    // In maintenance mode there may be no leader for days.
    let mut paused = standby("b", cluster().unlocked()).with(|seen| seen.settings.pause = true);
    stream(&mut paused, true);
    assert_eq!(cycle(&mut paused, 100_000, &[]), None);
}

#[test]
fn a_member_wakes_up_when_the_pause_after_pre_promote_ends() {
    let refused = |memory: &mut Memory| memory.promotion.script_failed_ms = Some(95_000);
    let mut scenario = standby("b", cluster().unlocked()).remembering(refused);
    scenario
        .memory
        .backoffs
        .insert(Condition::Leader, Backoff { target: Some(String::new()), unmet_ms: 95_000, ..Backoff::default() });
    stream(&mut scenario, true);
    assert_eq!(cycle(&mut scenario, 100_000, &[follows]), Some(24_993), "the questions took their time");
}

#[test]
fn a_member_wakes_up_when_its_promise_ends() {
    let promise = |seen: &mut Observation| seen.failsafe_peer = Some(super::failsafe::request_of_a(95_000));
    let mut scenario = standby("b", cluster().unlocked()).with(promise);
    stream(&mut scenario, true);
    assert_eq!(cycle(&mut scenario, 100_000, &[follows]), Some(24_993));
}

#[test]
fn a_leader_that_does_not_respond_is_asked_again() {
    let silent = |done: &mut StepOutcomes| done.divergence = Some(Divergence::Unknown("refused".into()));
    let check = |memory: &mut Memory| memory.rewind = RewindState::Check;
    let mut scenario = standby("b", cluster()).remembering(check);
    stream(&mut scenario, true);
    let changes: [fn(&mut StepOutcomes); 2] = [silent, follows];
    assert_eq!(cycle(&mut scenario, 100_000, &changes), Some(1_000));
    assert!(cycle(&mut scenario, 160_000, &changes).unwrap() > 29_000);
}

#[test]
fn a_cluster_restored_from_an_archive_is_polled_until_its_recovery_ends() {
    let made = |memory: &mut Memory| memory.bootstrap = Some(BootstrapStage::Creating);
    let mut scenario = scenario("a", cluster().unlocked().build()).running(false).remembering(made);
    assert_eq!(cycle(&mut scenario, 100_000, &[]), Some(1_000));
}

/// Commits wait for both standbys from now on, and one of them has not confirmed yet.
#[test]
fn fewer_votes_are_needed_when_all_standbys_have_confirmed() {
    let view = cluster().with(|view| {
        let voters = vec!["b".into(), "c".into()];
        view.sync = SyncState { leader: Some("a".into()), voters, quorum: 1, version: Some(Default::default()) };
    });
    let quorum = |seen: &mut Observation| {
        seen.settings.synchronous_mode = SynchronousMode::Quorum;
        seen.settings.synchronous_node_count = 2;
        seen.settings.use_slots = false;
        let monitor = seen.instance.monitor.as_mut().unwrap();
        monitor.synchronous_standby_names = "ANY 2 (b,c)".into();
        monitor.senders = vec![sender("b", "quorum"), sender("c", "async")];
    };
    let mut scenario = scenario("a", view.build()).running(true).with(quorum);
    assert_eq!(cycle(&mut scenario, 100_000, &[kept]), Some(20), "all processes may have reloaded by then");
    assert_eq!(cycle(&mut scenario, 101_900, &[kept]), Some(100), "from then on, they count as reloaded");
    assert_eq!(cycle(&mut scenario, 102_000, &[kept]), Some(100));
    scenario.seen.instance.monitor.as_mut().unwrap().senders[1].sync_state = "quorum".into();
    scenario.seen.now_ms = 102_100;
    scenario.seen.done = StepOutcomes { renewal: Some(LockOutcome::Kept), ..StepOutcomes::default() };
    let decision = scenario.decide();
    let eased = |step: &Step| matches!(step, Step::WriteSync { state, .. } if state.quorum == 0);
    assert!(decision.steps.iter().any(eased), "{:?}", decision.steps);
}

/// In a stable state no cycle starts before `loop_wait` has passed.
#[test]
fn a_healthy_cluster_does_not_poll() {
    for mode in [SynchronousMode::Off, SynchronousMode::Priority, SynchronousMode::Quorum] {
        let view = cluster().member_field("b", "replication_state", json!("streaming"));
        let view = view.member_field("c", "replication_state", json!("streaming")).with(|view| {
            view.sync = match mode {
                SynchronousMode::Off => SyncState::default(),
                SynchronousMode::Priority | SynchronousMode::Quorum => SyncState {
                    leader: Some("a".into()),
                    voters: if mode == SynchronousMode::Quorum {
                        vec!["b".into(), "c".into()]
                    } else {
                        vec!["b".into()]
                    },
                    quorum: u32::from(mode == SynchronousMode::Quorum),
                    version: Some(Default::default()),
                },
            };
        });
        let view = view.build();
        let states = match mode {
            SynchronousMode::Off => ["async", "async"],
            SynchronousMode::Priority => ["sync", "async"],
            SynchronousMode::Quorum => ["quorum", "quorum"],
        };
        let names = match mode {
            SynchronousMode::Off => "",
            SynchronousMode::Priority => "b",
            SynchronousMode::Quorum => "ANY 1 (b,c)",
        };
        let mut leader = scenario("a", view.clone()).running(true).with(|seen| {
            seen.settings.synchronous_mode = mode;
            seen.settings.maximum_lag_on_syncnode_bytes = Some(1_000_000);
            let monitor = seen.instance.monitor.as_mut().unwrap();
            monitor.synchronous_standby_names = names.into();
            monitor.senders = vec![sender("b", states[0]), sender("c", states[1])];
            let slot =
                |name: &str| SlotState { restart_lsn: Some(Lsn(1000)), is_active: true, ..slots::physical(name) };
            monitor.slots = vec![slot("b"), slot("c")];
        });
        // The first cycles may poll, because new settings take a moment.
        cycle(&mut leader, 100_000, &[kept]);
        cycle(&mut leader, 105_000, &[kept]);
        assert_eq!(cycle(&mut leader, 110_000, &[kept]), None, "the leader, {mode:?}");
        assert_eq!(cycle(&mut leader, 120_000, &[kept]), None, "the leader, {mode:?}");
        let mut standby = scenario("b", view).running(false).with(|seen| seen.settings.synchronous_mode = mode);
        let kept_for = |name: &str| SlotState { restart_lsn: Some(Lsn(1000)), ..slots::physical(name) };
        let monitor = standby.seen.instance.monitor.as_mut().unwrap();
        monitor.slots = vec![kept_for("a"), kept_for("c")];
        if mode == SynchronousMode::Quorum {
            // In case it is elected.
            monitor.synchronous_standby_names = "ANY 1 (a,c)".into();
        }
        stream(&mut standby, true);
        cycle(&mut standby, 100_000, &[follows]);
        assert_eq!(cycle(&mut standby, 110_000, &[follows]), None, "a standby, {mode:?}");
    }
}

#[test]
fn dropping_an_active_slot_is_retried_with_backoff() {
    let mut leader = scenario("a", cluster().build()).running(true).with(|seen| {
        let monitor = seen.instance.monitor.as_mut().unwrap();
        let slot = |name: &str| SlotState { restart_lsn: Some(Lsn(1000)), is_active: true, ..slots::physical(name) };
        monitor.slots = vec![slot("b"), slot("c"), slot("former")];
    });
    // It belonged to a member. The slot of a stranger would stay while it is in use.
    leader.memory.slots.ours.insert("former".into(), false);
    assert_eq!(cycle(&mut leader, 100_000, &[kept]), Some(1_000));
    let later = cycle(&mut leader, 160_000, &[kept]).unwrap();
    assert!(later > 29_000, "{later}");
    leader.seen.instance.monitor.as_mut().unwrap().slots.pop();
    assert_eq!(cycle(&mut leader, 170_000, &[kept]), None);
}

/// Commits wait for `b` according to the server, and `b` has not caught up.
#[test]
fn a_standby_that_does_not_confirm_is_polled_with_backoff() {
    for (mode, names, state) in
        [(SynchronousMode::Priority, "b", "async"), (SynchronousMode::Quorum, "ANY 1 (b)", "async")]
    {
        let view = cluster().member_field("b", "replication_state", json!("streaming")).with(|view| {
            view.sync =
                SyncState { leader: Some("a".into()), version: Some(Default::default()), ..SyncState::default() };
        });
        let mut leader = scenario("a", view.build()).running(true).with(|seen| {
            seen.settings.synchronous_mode = mode;
            seen.settings.use_slots = false;
            let monitor = seen.instance.monitor.as_mut().unwrap();
            monitor.synchronous_standby_names = names.into();
            monitor.senders = vec![sender("b", state)];
        });
        let (mut at, mut looks) = (100_000, Vec::new());
        while at < 160_000 {
            let next = cycle(&mut leader, at, &[kept]).unwrap();
            looks.push(next);
            at += next;
        }
        // Twelve of these looks are for the reload.
        assert!(looks.len() < 30 && looks.last().unwrap() > &15_000, "{mode:?}: {looks:?}");
        assert!(looks[1] <= 200, "{mode:?}: {looks:?}");
    }
}

/// Another setting overrides the agent's: the server never reports the new value.
#[test]
fn standby_names_without_effect_are_set_with_backoff() {
    let view = cluster().member_field("b", "replication_state", json!("streaming")).with(|view| {
        view.sync = SyncState { leader: Some("a".into()), version: Some(Default::default()), ..SyncState::default() };
    });
    let mut leader = scenario("a", view.build()).running(true).with(|seen| {
        seen.settings.synchronous_mode = SynchronousMode::Priority;
        seen.instance.monitor.as_mut().unwrap().senders = vec![sender("b", "async")];
    });
    let (mut at, mut turns) = (100_000, 0);
    while at < 160_000 {
        let next = cycle(&mut leader, at, &[kept]).unwrap();
        assert!(turns > 0 || next == 1, "{next}");
        at += next.max(20);
        turns += 1;
    }
    assert!(turns < 30, "{turns}");
}

#[test]
fn a_standby_close_to_the_lag_limit_is_polled() {
    let polls = |lag: u64, limit: Option<u64>| {
        let view = cluster().with(|view| {
            let (leader, voters) = (Some("a".into()), vec!["b".into()]);
            view.sync = SyncState { leader, voters, quorum: 0, version: Some(Default::default()) };
        });
        let mut leader = scenario("a", view.build()).running(true).with(|seen| {
            seen.settings.synchronous_mode = SynchronousMode::Priority;
            seen.settings.maximum_lag_on_syncnode_bytes = limit;
            seen.settings.use_slots = false;
            let monitor = seen.instance.monitor.as_mut().unwrap();
            monitor.synchronous_standby_names = "b".into();
            monitor.flush_lsn = Lsn(1000 + lag);
            monitor.senders = vec![sender("b", "sync")];
        });
        cycle(&mut leader, 100_000, &[kept]);
        leader.memory.backoffs.contains_key(&Condition::Lag)
    };
    assert!(polls(6_000, Some(10_000)), "it may cross it soon");
    assert!(!polls(4_000, Some(10_000)));
    assert!(!polls(6_000, None));
}
