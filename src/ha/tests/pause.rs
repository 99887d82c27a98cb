//! Tests of maintenance mode: the agents leave the servers to the operator.

use super::*;
use pgherd_cluster::{Divergence, ReinitRequest, Session, WalReceiver};

fn paused(seen: &mut Observation) {
    seen.settings.pause = true;
}

fn has(decision: &Decision, wanted: impl Fn(&Step) -> bool) -> bool {
    decision.steps.iter().any(wanted)
}

fn releases(decision: &Decision) -> bool {
    has(decision, |step| matches!(step, Step::ReleaseLeader(_)))
}

/// Another member leads, and its server is a primary.
fn led_by_b() -> ClusterView {
    cluster().leader("b").member_field("b", "role", json!("primary")).build()
}

#[test]
fn a_server_that_is_down_stays_down_and_releases_the_key() {
    for rewind in [RewindState::Initial, RewindState::NotNeed, RewindState::Failed] {
        let decision = scenario("b", cluster().build())
            .stopped("shut down")
            .with(paused)
            .remembering(|memory| memory.rewind = rewind)
            .decide();
        assert_eq!((decision.reason.to_string().as_str(), task_of(&decision)), ("postgres is not running", None));
    }
    let decision = scenario("a", cluster().build()).stopped("in production").with(paused).decide();
    assert_eq!(decision.reason.to_string(), "removed leader lock because postgres is not running");
    assert!(releases(&decision) && task_of(&decision).is_none());
    // No other member takes over.
    let decision = scenario("b", cluster().unlocked().build()).running(false).with(paused).play(&[]);
    assert_eq!((decision.reason.to_string().as_str(), task_of(&decision)), ("no action. I am (b)", None));
}

#[test]
fn a_server_that_is_down_is_published_as_stopped() {
    let published = |scenario: Scenario| {
        let decision = scenario.decide();
        published_value(&decision).and_then(|value| value.get("state").cloned()).unwrap_or_default()
    };
    assert_eq!(published(scenario("b", cluster().build()).stopped("in production")), "crashed");
    for state in [PostgresState::Crashed, PostgresState::StartFailed] {
        let down = scenario("b", cluster().build()).stopped("in production").with(paused);
        assert_eq!(published(down.with(|seen| seen.instance.state = Some(state))), "stopped");
    }
    let runs = scenario("b", cluster().build()).running(false).seen.instance;
    assert_eq!(runs.published_state(true), Some(PostgresState::Running));
}

#[test]
fn an_agent_that_is_started_beside_a_stopped_server_does_not_start_it() {
    for (state, view) in [("shut down", cluster().build()), ("in production", led_by_b()), ("shut down", led_by_b())] {
        let found =
            scenario("c", view).stopped(state).with(paused).remembering(|memory| *memory = Memory::default()).decide();
        assert_eq!((found.reason.to_string().as_str(), task_of(&found)), ("postgres is not running", None));
        // After maintenance mode its history is compared before it streams, as after any other start.
        let mut resumed = scenario("c", led_by_b()).stopped("shut down").remembering(|memory| *memory = found.memory);
        let decision = resumed.play(&[|done| done.divergence = Some(Divergence::Consistent)]);
        assert!(matches!(task_of(&decision), Some(Task::Start { .. })), "{}", decision.reason);
    }
}

#[test]
fn a_running_primary_is_left_alone_whoever_leads() {
    for rewind in [RewindState::Initial, RewindState::Check, RewindState::Need] {
        for view in [led_by_b(), cluster().leader("b").build()] {
            let decision = scenario("a", view)
                .running(true)
                .with(paused)
                .with(|seen| seen.node.remove_on_divergence = true)
                .remembering(|memory| memory.rewind = rewind)
                .play(&[]);
            assert_eq!(decision.reason.to_string(), "continue to run as primary without lock");
            assert_eq!(task_of(&decision), None);
        }
    }
    let lost: fn(&mut StepOutcomes) = |done| done.renewal = Some(LockOutcome::Lost);
    let decision = scenario("a", cluster().build()).running(true).with(paused).play(&[lost]);
    assert_eq!(decision.reason.to_string(), "continue to run as primary after failing to update leader lock in DCS");
    assert_eq!(task_of(&decision), None);
}

#[test]
fn a_running_primary_takes_a_free_key_of_its_own_cluster() {
    let take = |scenario: Scenario| {
        let decision = scenario.running(true).with(paused).decide();
        has(&decision, |step| matches!(step, Step::AcquireLeader))
    };
    assert!(take(scenario("a", cluster().unlocked().build())));
    let foreign = cluster().unlocked().with(|view| view.initialize = Some("9999999999999999".into())).build();
    assert!(!take(scenario("a", foreign.clone())));

    let led = cluster().with(|view| view.initialize = Some("9999999999999999".into())).build();
    let decision = scenario("a", led).running(true).with(paused).decide();
    assert_eq!(decision.reason.to_string(), "released leader key voluntarily due to the system ID mismatch");
    assert!(releases(&decision) && !has(&decision, |step| matches!(step, Step::Exit { .. })));
    let resumed = scenario("a", foreign).running(true).remembering(|memory| memory.was_paused = true).decide();
    assert!(has(&resumed, |step| matches!(step, Step::Exit { keep_server: false, .. })));
}

#[test]
fn a_leader_whose_server_is_a_standby_releases_the_key() {
    let decision = scenario("a", cluster().build()).running(false).with(paused).decide();
    assert_eq!(decision.reason.to_string(), "removed leader lock because postgres is not running as primary");
    assert!(releases(&decision));
    // Unless it is about to become a primary.
    let promoting = scenario("a", cluster().build()).running(false).with(paused);
    let decision = promoting.with(|seen| seen.instance.is_promoting = true).play_until(kept);
    assert!(!releases(&decision), "{}", decision.reason);
    let asked = cluster().failover(None, Some("a")).build();
    let decision = scenario("a", asked).running(false).with(paused).decide();
    assert_eq!(decision.reason.to_string(), "waiting to become primary after promote...");
    assert!(!releases(&decision));
}

#[test]
fn standbys_follow_a_new_leader_and_replay_stays_paused() {
    let changed: fn(&mut StepOutcomes) = |done| done.follow = Some(FollowChange::Reload);
    let decision = scenario("c", led_by_b())
        .running(false)
        .with(paused)
        .with(|seen| seen.instance.monitor.as_mut().unwrap().replay_paused = true)
        .play(&[changed]);
    assert!(has(&decision, |step| matches!(step, Step::Follow(_))), "{:?}", decision.steps);
    assert!(!has(&decision, |step| matches!(step, Step::ResumeReplay)));
}

#[test]
fn a_switchover_needs_a_candidate_and_only_that_one_takes_over() {
    let switchover = |candidate| cluster().failover(Some("a"), candidate).build();
    let decision = scenario("a", switchover(None)).running(true).with(paused).play(&[kept]);
    assert!(
        decision.notes.iter().any(|note| note.text.contains("only to a specific candidate in a paused state")),
        "{:?}",
        decision.notes
    );
    assert!(has(&decision, |step| matches!(step, Step::BlankFailover(_))) && task_of(&decision).is_none());
    let mut leads = scenario("a", switchover(Some("b"))).running(true).with(paused);
    let decision = leads.play(&[kept, level_peers]);
    assert_eq!(decision.reason.to_string(), "switchover: demoting myself");

    // The key is free: only the candidate races for it, and it removes the old leader from the request.
    let free =
        |name| scenario(name, cluster().unlocked().failover(Some("a"), Some("b")).build()).running(false).with(paused);
    let decision = free("c").play(&[]);
    assert!(!has(&decision, |step| matches!(step, Step::AcquireLeader)), "{}", decision.reason);
    let decision = free("b").play(&[acquired]);
    assert!(matches!(task_of(&decision), Some(Task::Promote { .. })));
    assert!(has(&decision, |step| matches!(step, Step::KeepFailoverCandidate { .. })), "{:?}", decision.steps);
    // The leader was killed: a failover to a named standby resolves that.
    let asked = cluster().unlocked().failover(None, Some("b")).build();
    let decision = scenario("b", asked.clone()).running(false).with(paused).play(&[acquired]);
    assert!(matches!(task_of(&decision), Some(Task::Promote { .. })));
    assert!(has(&decision, |step| matches!(step, Step::BlankFailover(_))), "{:?}", decision.steps);
    // A running primary does not replace the candidate, but deletes a request for a member that does not exist, and
    // leads.
    let decision = scenario("a", asked).running(true).with(paused).play(&[]);
    assert_eq!(decision.reason.to_string(), "continue to run as primary without lock");
    let unknown_candidate = cluster().unlocked().failover(None, Some("gone")).build();
    let decision = scenario("a", unknown_candidate).running(true).with(paused).decide();
    assert!(has(&decision, |step| matches!(step, Step::BlankFailover(_))), "{:?}", decision.steps);
    assert!(has(&decision, |step| matches!(step, Step::AcquireLeader)), "{}", decision.reason);
}

#[test]
fn a_former_leader_returns_as_a_standby_even_without_pg_rewind() {
    let stopped = |memory: Option<Memory>| {
        let mut scenario = scenario("a", led_by_b()).stopped("shut down").with(paused);
        scenario.seen.instance.can_rewind = false;
        scenario.memory.role = Some(Role::Demoted);
        scenario.memory = memory.unwrap_or(scenario.memory);
        scenario
    };
    assert_eq!(task_of(&stopped(None).decide()), None);
    let over = stopped(None)
        .remembering(|memory| {
            memory.demotion = Some(Demotion {
                mode: DemoteMode::Graceful,
                action: "switchover: demote".into(),
                stage: DemotionStage::Stopped,
                is_released: true,
                shutdown_lsn: None,
                lacking_since_ms: None,
                began_ms: 0,
            });
        })
        .decide();
    assert!(over.memory.switchover.has_stepped_down);
    let back = stopped(Some(over.memory)).decide();
    assert!(
        matches!(task_of(&back), Some(Task::Start { recovery: Recovery::Standby(Some(_)), .. })),
        "{}",
        back.reason
    );
    // Once it serves clients, the operator may stop it.
    let serves = scenario("a", led_by_b()).running(false).with(paused).remembering(|memory| *memory = back.memory);
    let again = serves.with(|seen| seen.instance.can_rewind = false).play(&[follows]).memory;
    assert!(!again.switchover.has_stepped_down);
    assert_eq!(task_of(&stopped(Some(again)).decide()), None);
}

#[test]
fn requests_are_executed_but_schedules_are_suspended() {
    let asks = |kind: RequestKind| vec![OperatorRequest { id: 1, kind }];
    let restart = scenario("b", cluster().build())
        .running(false)
        .with(paused)
        .with(|seen| seen.requests = asks(RequestKind::Restart(RestartRequest::default())))
        .decide();
    assert!(matches!(task_of(&restart), Some(Task::Restart { .. })));
    // A stopped primary may be started again, but not beside the next one.
    let starts = |view: ClusterView| {
        let on_one = |seen: &mut Observation| {
            seen.instance.control.as_mut().unwrap().checkpoint_timeline = Some(Timeline(1));
        };
        let stopped = scenario("c", view).stopped("shut down").with(paused).with(on_one);
        let decision =
            stopped.with(|seen| seen.requests = asks(RequestKind::Restart(RestartRequest::default()))).decide();
        matches!(task_of(&decision), Some(Task::Restart { .. }))
    };
    let unlocked = || cluster().unlocked().build();
    assert!(!starts(cluster().build()) && starts(unlocked()));
    let line = json!([1, 5_000, "no recovery target specified", "2026-01-01T00:00:00+00:00", "a"]);
    assert!(
        !starts(ClusterView { history: Some(History { raw: json!([line]) }), ..unlocked() }),
        "its key has expired"
    );
    let reinit = scenario("b", cluster().build())
        .running(false)
        .with(paused)
        .with(|seen| seen.requests = asks(RequestKind::Reinitialize(ReinitRequest::default())))
        .with(|seen| seen.done.source = Some(Ok(())))
        .decide();
    let Some(task @ Task::Clone { .. }) = task_of(&reinit).cloned() else { panic!("{}", reinit.reason) };
    // The clone is also started.
    let mut cloned = scenario("b", cluster().build()).stopped("in production").with(paused).with(|seen| {
        seen.instance.state = Some(PostgresState::Stopped);
        seen.ended = Some(EndedTask { task, outcome: TaskOutcome::Done, progress: None });
    });
    cloned.memory = reinit.memory;
    let decision = cloned.decide();
    assert!(matches!(task_of(&decision), Some(Task::Start { .. })), "{}", decision.reason);

    let scheduled = pgherd_cluster::ScheduledRestart {
        at_ms: 1_800_000_000_000,
        schedule: "2027-01-15T08:00:00+00:00".into(),
        request: RestartRequest::default(),
        published: Map::new(),
        postmaster_start_time: None,
    };
    let later = cluster().failover(Some("a"), Some("b")).with(|view| {
        view.failover.as_mut().unwrap().scheduled_at = Some("2027-01-15T08:00:00+00:00".into());
    });
    let decision = scenario("a", later.build())
        .running(true)
        .with(paused)
        .remembering(|memory| memory.restart.scheduled = Some(scheduled))
        .play(&[kept]);
    assert!(task_of(&decision).is_none() && decision.memory.restart.scheduled.is_some(), "{}", decision.reason);
    assert!(!has(&decision, |step| matches!(step, Step::BlankFailover(_))));
}

#[test]
fn an_empty_directory_stays_empty() {
    let decision = scenario("d", cluster().build()).with(paused).decide();
    assert_eq!((decision.reason.to_string().as_str(), task_of(&decision)), ("running with empty data directory", None));
}

#[test]
fn a_lost_dcs_or_the_end_of_the_agent_changes_neither_server_nor_key() {
    let lost = |seen: &mut Observation| seen.view = Snapshot::Unreachable("refused".into());
    let decision = scenario("a", cluster().build()).running(true).with(paused).with(lost).decide();
    assert_eq!((decision.steps.len(), decision.memory.demotion), (0, None));
    for primary in [true, false] {
        let name = if primary { "a" } else { "b" };
        let ends = scenario(name, cluster().build()).running(primary).with(paused).with(|seen| seen.is_leaving = true);
        let decision = ends.decide();
        assert!(has(&decision, |step| matches!(step, Step::Exit { keep_server: true, .. })));
        assert!(!releases(&decision) && task_of(&decision).is_none());
    }
}

#[test]
fn synchronous_replication_continues_and_slots_are_kept() {
    let mut scenario = scenario("a", cluster().build()).running(true).with(paused).with(|seen| {
        seen.settings.synchronous_mode = pgherd_config::SynchronousMode::Priority;
    });
    let asks = scenario.play_until(kept);
    assert!(has(&asks, |step| matches!(step, Step::WriteSync { .. })), "{:?}", asks.steps);
    let mut slots = super::scenario("a", cluster().build()).running(true).with(paused);
    let decision = slots.play(&[kept]);
    assert!(slots::sync_of(&decision).is_some_and(|sync| !sync.may_drop && !sync.wanted.is_empty()));
    assert_eq!(published_value(&decision).and_then(|value| value.get("pause")), Some(&json!(true)));
}

#[test]
fn the_end_of_maintenance_mode_resets_the_memory() {
    let left = |memory: &mut Memory| {
        memory.was_paused = true;
        memory.rewind = RewindState::Failed;
        memory.start.hold_until_ms = Some(u64::MAX);
        memory.switchover.has_stepped_down = true;
    };
    let mut stopped = scenario("a", led_by_b()).stopped("shut down").remembering(left);
    let decision = stopped.play(&[|done| done.divergence = Some(Divergence::Consistent)]);
    assert!(matches!(task_of(&decision), Some(Task::Start { .. })), "{}", decision.reason);
    assert!(!decision.memory.was_paused && !decision.memory.switchover.has_stepped_down);
    // A primary that the operator left running beside the leader is stopped now.
    let decision = scenario("a", led_by_b()).running(true).remembering(left).decide();
    assert!(matches!(task_of(&decision), Some(Task::Stop { mode: StopMode::Immediate, .. })));
    // A former leader whose key is still free takes it again.
    let decision = scenario("a", cluster().unlocked().build()).running(true).remembering(left).decide();
    assert!(has(&decision, |step| matches!(step, Step::AcquireLeader)));
}

/// Nothing has stopped the server of such a leader, so a promotion would create a second primary.
#[test]
fn a_primary_whose_agent_ended_in_maintenance_mode_is_not_replaced_while_it_runs() {
    let runs: fn(&mut StepOutcomes) = |done| done.may_be_primary = Some(true);
    let is_no_primary: fn(&mut StepOutcomes) = |done| done.may_be_primary = Some(false);
    let standby = |is_paused: bool| {
        let view = cluster().unlocked().member_field("a", "pause", json!(is_paused)).build();
        let remember = |memory: &mut Memory| memory.cluster.former_leader = Some("a".into());
        scenario("b", view).running(false).remembering(remember)
    };
    let decision = standby(true).play(&[runs]);
    assert!(decision.reason.advice().is_some_and(|text| text.contains("start the agent of a")), "{}", decision.reason);
    assert!(!has(&decision, |step| matches!(step, Step::AcquireLeader | Step::Follow(_))), "{:?}", decision.steps);
    let decision = standby(true).play(&[is_no_primary, dead_leader, acquired]);
    assert!(matches!(task_of(&decision), Some(Task::Promote { .. })), "{}", decision.reason);
    // Outside of maintenance mode, the deadline and the guard have stopped the server.
    let decision = standby(false).play(&[dead_leader, acquired]);
    assert!(matches!(task_of(&decision), Some(Task::Promote { .. })), "{}", decision.reason);
    // Its server was recovering from a crash when its agent ended.
    let mut recovered = standby(true);
    recovered.seen.view.edit().unwrap().members[0].data.insert("state".into(), json!("starting"));
    assert!(!has(&recovered.play(&[runs]), |step| matches!(step, Step::AcquireLeader)));
}

/// The agent was started when the leader key had already expired.
#[test]
fn an_agent_that_has_seen_no_leader_checks_the_server_that_sends_wal() {
    let sender = Some(("10.0.0.1".to_owned(), 5432));
    let receiver = WalReceiver { status: Some("streaming".into()), sender, ..WalReceiver::default() };
    let mut standby = scenario("b", cluster().unlocked().build())
        .running(false)
        .with(|seen| seen.instance.monitor.as_mut().unwrap().receiver = Some(receiver));
    let is_check =
        |step: &Step| matches!(step, Step::CheckPrimary { server, .. } if server.host.as_deref() == Some("10.0.0.1"));
    assert!(has(&standby.decide(), is_check));
    let decision = standby.play(&[|done| done.may_be_primary = Some(true)]);
    assert!(decision.reason.advice().is_some_and(|text| text.contains("10.0.0.1:5432")), "{}", decision.reason);
    assert!(!has(&decision, |step| matches!(step, Step::AcquireLeader)), "{:?}", decision.steps);
}

/// In maintenance mode, nothing stops a primary whose leader key has expired.
#[test]
fn a_failover_beside_a_running_primary_is_refused() {
    let runs: fn(&mut StepOutcomes) = |done| done.may_be_primary = Some(true);
    let is_no_primary: fn(&mut StepOutcomes) = |done| done.may_be_primary = Some(false);
    let candidate = |session: &str, unlocked_since_ms: u64| {
        let view = cluster().unlocked().failover(None, Some("b")).member_field("a", "pause", json!(true)).build();
        scenario("b", view).running(false).with(paused).remembering(|memory| {
            memory.cluster.former_leader = Some("a".into());
            memory.cluster.former_session = Some(Session(session.into()));
            memory.cluster.unlocked_since_ms = Some(unlocked_since_ms);
        })
    };
    let is_removal = |step: &Step| matches!(step, Step::BlankFailover(_));
    // The leader may have been isolated before it could execute a switchover. Then it still accepts writes.
    let counts_silence = |step: &Step| matches!(step, Step::CheckPrimary { if_silent: true, .. });
    let mut switchover = candidate("expired", 0);
    switchover.seen.view.edit().unwrap().failover.as_mut().unwrap().leader = Some("a".into());
    assert!(has(&switchover.decide(), counts_silence) && !has(&candidate("expired", 0).decide(), counts_silence));
    let refused = candidate("expired", 0).play(&[runs]);
    assert!(has(&refused, is_removal) && !has(&refused, |step| matches!(step, Step::AcquireLeader)), "{refused:?}");
    assert!(refused.memory.switchover.refusal.is_some_and(|why| why.contains("stop its PostgreSQL")));
    // The server of the last leader may still be stopping.
    let waits = candidate("expired", 95_000).play(&[runs]);
    assert!(!has(&waits, |step| is_removal(step) || matches!(step, Step::AcquireLeader)), "{:?}", waits.steps);
    // In a DCS without sessions, the last leader has stopped its server and still archives WAL.
    let mut demoted = candidate("expired", 0);
    demoted.seen.view.edit().unwrap().members[0].data.insert("role".into(), json!("demoted"));
    for promoted in [
        candidate("expired", 0).play(&[is_no_primary, acquired]),
        // The last leader has released its key.
        candidate("lease-a", 0).play(&[acquired]),
        demoted.play(&[acquired]),
    ] {
        assert!(matches!(task_of(&promoted), Some(Task::Promote { .. })), "{}", promoted.reason);
    }
}

/// The leader has failed before it could execute the switchover.
#[test]
fn a_switchover_goes_only_to_a_synchronous_standby() {
    let candidate = |leader: Option<&str>, voter: &str| {
        let sync = SyncState { leader: Some("a".into()), voters: vec![voter.into()], ..SyncState::default() };
        let view = cluster().unlocked().failover(leader, Some("b")).with(|view| view.sync = sync).build();
        scenario("b", view).running(false).with(paused)
    };
    let races = |step: &Step| matches!(step, Step::AcquireLeader);
    let refused = candidate(Some("a"), "c").decide();
    assert!(has(&refused, |step| matches!(step, Step::BlankFailover(_))) && !has(&refused, races), "{refused:?}");
    assert!(refused.memory.switchover.refusal.is_some_and(|why| why.contains("synchronous standby")));
    assert!(has(&candidate(Some("a"), "b").decide(), races));
    assert!(has(&candidate(None, "c").decide(), races), "a manual failover may lose rows");
}

/// A member whose cluster has the setting `pause_until`. Maintenance mode is on and ends in `left_ms`; `None`: it is
/// off, and only the time is still there.
fn limited_pause(member: &str, cluster: ClusterBuilder, left_ms: Option<i64>) -> Scenario {
    let mut view = cluster.build();
    let document = view.config.as_mut().unwrap().document.as_mut().unwrap();
    document.insert("pause_until".to_owned(), json!("2027-01-15T08:00:00Z"));
    if left_ms.is_some() {
        document.insert("pause".to_owned(), json!(true));
    }
    let is_leader = view.has_lock(member);
    let mut scenario = scenario(member, view).running(is_leader);
    scenario.seen.settings.pause = left_ms.is_some();
    scenario.seen.settings.pause_until_ms = Some(scenario.seen.wall_ms + left_ms.unwrap_or(60_000));
    scenario
}

/// Whether the member ends maintenance mode, and when it checks again.
fn ending(member: &str, cluster: ClusterBuilder, left_ms: Option<i64>) -> (bool, Option<u64>) {
    let scenario = limited_pause(member, cluster, left_ms);
    let mut cx = Context::new(&scenario.seen, &scenario.memory);
    pause_end::end_when_due(&mut cx);
    let is_ended = match cx.steps.as_slice() {
        [] => false,
        [Step::EndPause { document, .. }] => {
            assert_eq!(document.keys().collect::<Vec<_>>(), ["ttl"]);
            true
        }
        other => panic!("{other:?}"),
    };
    (is_ended, cx.wake_after_ms)
}

#[test]
fn maintenance_mode_ends_at_the_requested_time() {
    let ours = || cluster().member_field("a", "pgherd", json!("0.1.0"));
    assert_eq!(ending("a", ours(), Some(90)), (false, Some(90)));
    assert!(ending("a", ours(), Some(0)).0 && ending("a", ours(), Some(-60_000)).0);
    assert!(!ending("b", ours(), Some(0)).0, "the leader does it");
    assert!(ending("b", cluster(), Some(0)).0, "the leader runs Patroni");
    assert!(ending("b", ours().unlocked(), Some(0)).0, "there is no leader");
    // `patronictl resume` leaves the time, which must not end the next maintenance mode.
    assert!(ending("a", ours(), None).0);
    // It is part of every cycle, also without a server.
    let due = || limited_pause("a", ours(), Some(0));
    for mut scenario in [due(), due().stopped("shut down")] {
        let mut decision = scenario.decide();
        if decision.again {
            decision = scenario.play(&[kept]);
        }
        assert!(has(&decision, |step| matches!(step, Step::EndPause { .. })), "{:?}", decision.steps);
    }
}
