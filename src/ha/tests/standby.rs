//! Tests of standby clusters.

use super::*;
use pgherd_cluster::{Callback, Divergence, RewindOutcome, StopMode, UnfinishedJob, Upstream, UpstreamSlot};

fn standby_of(document: serde_json::Value) -> impl FnOnce(&mut Observation) {
    move |seen| {
        let mut settings = Map::new();
        settings.insert("standby_cluster".into(), document);
        seen.settings = Dynamic::from_document(&settings).0;
    }
}

fn remote() -> serde_json::Value {
    json!({"host": "far", "port": 6432, "primary_slot_name": "here"})
}

fn remote_of(upstream: Option<&Upstream>) -> Option<(&str, &UpstreamSlot)> {
    upstream.filter(|upstream| upstream.member.is_none()).and_then(|u| Some((u.host.as_deref()?, &u.slot)))
}

fn stopped_by_demotion(mode: DemoteMode) -> Scenario {
    let ended = EndedTask {
        task: Task::Stop { action: "x".into(), mode: StopMode::Fast, checkpoint: false, timeout_ms: None },
        outcome: TaskOutcome::Done,
        progress: Some(StopProgress::ShutDown { checkpoint: Lsn(1200), previous: Lsn(1100) }),
    };
    let demotion = Demotion {
        mode,
        action: "demoting to a standby cluster".into(),
        stage: DemotionStage::Stopping,
        is_released: false,
        shutdown_lsn: None,
        lacking_since_ms: None,
        began_ms: 0,
    };
    scenario("a", cluster().build())
        .stopped("shut down")
        .with(standby_of(remote()))
        .with(|seen| {
            seen.instance.state = Some(PostgresState::Stopped);
            seen.ended = Some(ended);
        })
        .remembering(|memory| {
            memory.role = Some(Role::Primary);
            memory.demotion = Some(demotion);
        })
}

#[test]
fn a_primary_of_a_cluster_that_becomes_a_standby_stops_cleanly() {
    for (is_archiving, mode) in [(false, DemoteMode::Cluster), (true, DemoteMode::ClusterArchiving)] {
        let mut scenario = scenario("a", cluster().build()).running(true).with(standby_of(remote()));
        scenario.seen.instance.monitor.as_mut().unwrap().is_archiving = is_archiving;
        let decision = scenario.play(&[kept]);
        assert_eq!(decision.reason.to_string(), "cannot be a real primary in standby cluster");
        assert_eq!(decision.memory.demotion.as_ref().map(|demotion| demotion.mode), Some(mode));
        let stop = Task::Stop {
            action: "demoting to a standby cluster".into(),
            mode: StopMode::Fast,
            checkpoint: false,
            timeout_ms: None,
        };
        assert_eq!(task_of(&decision), Some(&stop));
    }
    // A former primary without the leader key is stopped immediately.
    let other = cluster().leader("b").build();
    let decision = scenario("a", other).running(true).with(standby_of(remote())).decide();
    assert_eq!(decision.memory.demotion.map(|demotion| demotion.mode), Some(DemoteMode::ImmediateNolock));
}

#[test]
fn without_an_archive_the_key_goes_to_a_member_that_has_the_checkpoint() {
    let demotion = stopped_by_demotion(DemoteMode::Cluster).memory.demotion;
    let mut scenario =
        scenario("a", cluster().build()).running(true).with(standby_of(remote())).remembering(|memory| {
            memory.demotion = demotion;
            memory.cluster.members = cluster().build().members.into_iter().map(|m| (m.name.clone(), m)).collect();
        });
    scenario.seen.task = Some(RunningTask {
        task: Task::Stop { action: "x".into(), mode: StopMode::Fast, checkpoint: false, timeout_ms: None },
        since_ms: 0,
        progress: Some(StopProgress::ShutDown { checkpoint: Lsn(1200), previous: Lsn(1100) }),
    });
    let behind: fn(&mut StepOutcomes) = |done| done.peers = Some([("b".into(), answer(1100))].into());
    let caught_up: fn(&mut StepOutcomes) = |done| done.peers = Some([("b".into(), answer(1200))].into());
    let mut waits = Scenario { seen: scenario.seen.clone(), memory: scenario.memory.clone() };
    assert_eq!(released_at(&waits.play(&[kept, behind])), None);
    assert_eq!(released_at(&scenario.play(&[kept, caught_up])), Some(Some(Lsn(1200))));

    // No member had received it in time: the key is released without a position.
    let decision = stopped_by_demotion(DemoteMode::Cluster).decide();
    assert_eq!(released_at(&decision), Some(None));
}

#[test]
fn with_an_archive_the_leader_keeps_the_key_and_archives_the_end() {
    let mut scenario = stopped_by_demotion(DemoteMode::ClusterArchiving);
    let decision = scenario.decide();
    assert_eq!(task_of(&decision), Some(&Task::ArchiveLast));
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(_))));
    scenario.memory = decision.memory;
    scenario.seen.ended = Some(EndedTask { task: Task::ArchiveLast, outcome: TaskOutcome::Done, progress: None });
    scenario.seen.settings.primary_start_timeout = std::time::Duration::ZERO;
    let unknown: fn(&mut StepOutcomes) = |done| done.divergence = Some(Divergence::Unknown("in recovery".into()));
    let decision = scenario.play(&[kept, unknown]);
    assert_eq!(decision.reason.to_string(), "starting as a standby leader because i had the session lock");
    let Some(Task::Start { recovery: Recovery::Standby(upstream), role, .. }) = task_of(&decision) else {
        panic!("{decision:?}")
    };
    assert_eq!(*role, Role::StandbyLeader);
    assert_eq!(remote_of(upstream.as_ref()), Some(("far", &UpstreamSlot::Named("here".into()))));
}

#[test]
fn the_standby_leader_follows_the_remote_primary_and_the_others_follow_it() {
    let mut leader = scenario("a", cluster().build()).running(false).with(standby_of(remote()));
    leader.memory.rewind = RewindState::NotNeed;
    let mut first = leader.play(&[kept, follows]);
    assert_eq!(first.reason.to_string(), "promoted self to a standby leader because i had the session lock");
    assert_eq!(first.memory.role, Some(Role::StandbyLeader));
    let event = Step::Callback { event: Callback::OnRoleChange, role: Role::StandbyLeader };
    assert!(first.steps.contains(&event), "{:?}", first.steps);
    leader.memory = std::mem::take(&mut first.memory);
    leader.seen.done = StepOutcomes::default();
    let again = leader.play(&[kept, follows]);
    assert_eq!(again.reason.to_string(), "no action. I am (a), the standby leader with the lock");
    let compared = |decision: &Decision| {
        decision.steps.iter().find_map(|step| {
            let Step::CompareFollow(upstream) = step else { return None };
            Some(upstream.clone())
        })
    };
    let mut asks = scenario("a", cluster().build()).running(false).with(standby_of(remote()));
    asks.seen.done.renewal = Some(LockOutcome::Kept);
    assert_eq!(remote_of(compared(&asks.decide()).flatten().as_ref()).map(|(host, _)| host), Some("far"));

    let mut replica = scenario("b", cluster().build()).running(false).with(standby_of(remote()));
    let upstream = compared(&replica.decide()).flatten().unwrap();
    assert_eq!((upstream.member, upstream.slot), (Some("a".into()), UpstreamSlot::Own));
    let decision = replica.play(&[follows]);
    assert_eq!(decision.reason.to_string(), "no action. I am (b), a secondary, and following a standby leader (a)");
}

#[test]
fn the_race_of_a_standby_cluster_ends_without_a_promotion() {
    let mut scenario = scenario("b", cluster().unlocked().build()).running(false).with(standby_of(remote()));
    let decision = scenario.play(&[level_peers, acquired, follows]);
    assert_eq!(decision.reason.to_string(), "promoted self to a standby leader by acquiring session lock");
    assert_eq!((decision.memory.role, task_of(&decision)), (Some(Role::StandbyLeader), None));
}

#[test]
fn the_standby_leader_is_promoted_when_the_section_is_removed() {
    let mut scenario =
        scenario("a", cluster().build()).running(false).remembering(|memory| memory.role = Some(Role::StandbyLeader));
    let decision = scenario.play(&[kept]);
    assert!(matches!(task_of(&decision), Some(Task::Promote { .. })), "{decision:?}");
}

#[test]
fn the_first_member_is_a_clone_of_the_remote() {
    let empty = ClusterView::default();
    let won: fn(&mut StepOutcomes) = |done| done.initialize = Some(true);
    let mut scenario = scenario("a", empty).with(standby_of(remote()));
    let decision = scenario.play(&[won]);
    assert_eq!(decision.reason.to_string(), "trying to bootstrap a new standby leader");
    let Some(task @ Task::Clone { source, .. }) = task_of(&decision) else { panic!("{decision:?}") };
    assert_eq!(remote_of(source.as_ref()).map(|(host, _)| host), Some("far"));

    let ended = |outcome| Some(EndedTask { task: task.clone(), outcome, progress: None });
    let mut failed = super::scenario("a", ClusterView::default()).stopped("in production").with(standby_of(remote()));
    failed.memory = decision.memory.clone();
    failed.seen.ended = ended(TaskOutcome::Failed("no".into()));
    assert!(failed.decide().steps.contains(&Step::CancelInitialize), "half a cluster is not left behind");

    let mut cloned = super::scenario("a", ClusterView::default()).stopped("in production").with(standby_of(remote()));
    cloned.memory = decision.memory.clone();
    cloned.seen.ended = ended(TaskOutcome::Done);
    let starts = cloned.decide();
    assert!(matches!(task_of(&starts), Some(Task::Start { role: Role::StandbyLeader, .. })), "{starts:?}");
    let mut up = super::scenario("a", ClusterView::default()).running(false).with(standby_of(remote()));
    up.memory = starts.memory.clone();
    let done = up.decide();
    assert!(done.steps.contains(&Step::SetInitialize(SYSTEM_ID.into())) && done.steps.contains(&Step::TakeLeader));
    assert_eq!((done.memory.role, done.memory.bootstrap), (Some(Role::StandbyLeader), None));
}

#[test]
fn a_standby_cluster_without_a_host_compares_no_histories() {
    let archive = json!({"restore_command": "cp /a/%f %p"});
    let mut scenario = scenario("a", cluster().build())
        .running(false)
        .with(standby_of(archive))
        .remembering(|memory| memory.rewind = RewindState::Check);
    scenario.seen.instance.monitor.as_mut().unwrap().has_next_history = true;
    let decision = scenario.play(&[kept, follows]);
    assert!(!decision.again);
}

#[test]
fn a_promotion_in_the_remote_cluster_triggers_a_comparison() {
    let mut scenario = scenario("a", cluster().build()).running(false).with(standby_of(remote()));
    scenario.memory.role = Some(Role::StandbyLeader);
    scenario.seen.instance.monitor.as_mut().unwrap().has_next_history = true;
    scenario.seen.done.renewal = Some(LockOutcome::Kept);
    let decision = scenario.decide();
    assert!(decision.steps.iter().any(|step| matches!(step, Step::CheckDivergence(_))), "{decision:?}");
    let same: fn(&mut StepOutcomes) = |done| done.divergence = Some(Divergence::Consistent);
    let mut consistent = Scenario { seen: scenario.seen.clone(), memory: scenario.memory.clone() };
    assert_eq!(task_of(&consistent.play(&[same, follows])), None);
    let diverged: fn(&mut StepOutcomes) = |done| done.divergence = Some(Divergence::Diverged);
    assert!(matches!(task_of(&scenario.play(&[diverged])), Some(Task::Rewind { .. })));
}

#[test]
fn one_member_is_rewound_from_the_remote_primary_before_the_others() {
    let rewinds = |me: &str, view: ClusterBuilder, free_ms: u64| {
        let mut scenario = scenario(me, view.build()).stopped("shut down").with(standby_of(remote()));
        scenario.seen.instance.control.as_mut().unwrap().checkpoint_timeline = Some(Timeline(2));
        scenario.seen.done.renewal = Some(LockOutcome::Kept);
        scenario.memory.cluster.unlocked_since_ms = Some(scenario.seen.now_ms);
        scenario.seen.now_ms += free_ms;
        let decision = scenario.play(&[|done| done.divergence = Some(Divergence::Diverged)]);
        matches!(task_of(&decision), Some(Task::Rewind { .. }))
    };
    let led = |role: &str, state: &str, timeline: u32, replication: Option<&str>| {
        let fields = [("role", json!(role)), ("state", json!(state)), ("timeline", json!(timeline))];
        let view = fields.into_iter().fold(cluster(), |view, (name, value)| view.member_field("a", name, value));
        view.member_field("a", "replication_state", json!(replication))
    };
    let half = |names: &[&str]| {
        names.iter().fold(cluster(), |view, name| view.member_field(name, "half_rewound", json!(true)))
    };
    let alone = || ClusterBuilder::new(&["a", "b"]);
    let free = |state: &str| {
        let view = cluster().with(|view| view.leader = None);
        ["a", "b", "c"].into_iter().fold(view, |view, name| view.member_field(name, "state", json!(state)))
    };
    for (case, me, view, free_ms, expected) in [
        ("the leader itself", "a", led("standby_leader", "stopped", 2, None), 0, true),
        ("the leader, and one other member is whole", "a", half(&["b"]), 0, true),
        ("the leader has the last whole data", "a", half(&["b", "c"]), 0, false),
        ("the other data are set aside", "a", half(&["b"]).member_field("c", "role", json!("uninitialized")), 0, false),
        ("the only other member is empty", "a", alone().member_field("b", "role", json!("uninitialized")), 0, false),
        ("the leader has just won", "b", led("replica", "running", 2, Some("streaming")), 0, false),
        ("the leader has not compared yet", "b", led("standby_leader", "running", 2, None), 0, false),
        ("the leader is being rewound", "b", led("standby_leader", "stopped", 2, None), 0, false),
        ("the leader streams", "b", led("standby_leader", "running", 2, Some("streaming")), 0, true),
        ("the leader is on another timeline", "b", led("standby_leader", "running", 1, None), 0, true),
        ("another member will lead", "a", free("running"), 0, false),
        ("the first of the stopped members", "a", free("stopped"), 0, true),
        ("a later one", "b", free("stopped"), 0, false),
        ("nobody has taken the key", "b", free("stopped"), 60_000, true),
        (
            "the first one is not done",
            "b",
            free("stopped").member_field("a", "copying", json!({"percent": 3})),
            60_000,
            false,
        ),
    ] {
        assert_eq!(rewinds(me, view, free_ms), expected, "{case}");
    }
}

#[test]
fn whole_data_are_started_when_the_remote_primary_is_lost_before_their_rewind() {
    for (unfinished, has_private_wal) in [(None, false), (None, true), (Some(UnfinishedJob::Rewind), false)] {
        let mut leader = scenario("a", cluster().build()).stopped("shut down").with(standby_of(remote()));
        (leader.memory.rewind, leader.seen.instance.unfinished) = (RewindState::Need, unfinished);
        leader.memory.start.has_private_wal = has_private_wal;
        leader.seen.ended = Some(EndedTask {
            task: Task::Rewind { leader: Upstream::default() },
            outcome: TaskOutcome::Rewound(RewindOutcome::SourceLost("no answer".into())),
            progress: None,
        });
        leader.seen.done.renewal = Some(LockOutcome::Kept);
        leader.memory = leader.decide().memory;
        (leader.seen.ended, leader.seen.now_ms) = (None, leader.seen.now_ms + 15_000);
        leader.seen.done.divergence = Some(Divergence::Unknown("no answer".into()));
        let decision = leader.decide();
        let starts = matches!(task_of(&decision), Some(Task::Start { role: Role::StandbyLeader, .. }));
        assert_eq!(starts, unfinished.is_none() && !has_private_wal, "{decision:?}");
    }
}

/// The remote cluster lacks the commits that were acknowledged before, and the named members may be gone when this one
/// is promoted.
#[test]
fn the_standby_leader_deletes_an_old_sync() {
    use pgherd_cluster::{SyncState, Version};
    let sync = SyncState { version: Some(Version::new(7)), leader: Some("c".into()), ..SyncState::default() };
    let view = cluster().with(|view| view.sync = sync).build();
    let mut leader = scenario("a", view).running(false).with(standby_of(remote()));
    leader.memory.rewind = RewindState::NotNeed;
    let first = leader.play(&[kept, follows]);
    assert!(!first.steps.contains(&Step::DeleteSync(Some(Version::new(7)))), "it does not follow yet");
    leader.memory = first.memory;
    leader.seen.done = StepOutcomes::default();
    assert!(leader.play(&[kept, follows]).steps.contains(&Step::DeleteSync(Some(Version::new(7)))));
    // The cluster is promoted before that happened.
    leader.seen.settings.standby_cluster = None;
    leader.seen.settings.synchronous_mode = pgherd_config::SynchronousMode::Quorum;
    leader.memory.role = Some(Role::StandbyLeader);
    leader.seen.done = StepOutcomes::default();
    assert!(matches!(task_of(&leader.play_holder()), Some(Task::Promote { .. })));
}

/// The leader has returned to the remote primary's timeline, and only its timeline shows that to the replicas.
#[test]
fn replicas_on_a_later_timeline_than_their_leader_compare_histories() {
    for (theirs, checks) in [(1, true), (2, false)] {
        let view = cluster().member_field("a", "timeline", json!(theirs)).build();
        let mut scenario = scenario("b", view).running(false).with(standby_of(remote()));
        scenario.seen.instance.monitor.as_mut().unwrap().timeline = Some(Timeline(2));
        let decision = scenario.play(&[follows]);
        assert_eq!(decision.memory.rewind == RewindState::Check, checks, "{theirs}");
        assert!(!checks || decision.wake_after_ms.is_some());
    }
}

/// The agent was restarted, and does not know whether a comparison was pending.
#[test]
fn a_standby_leader_that_does_not_stream_compares_histories_once() {
    for (known, checks) in [(RewindState::Initial, true), (RewindState::NotNeed, false)] {
        let mut leader = scenario("a", cluster().build()).running(false).with(standby_of(remote()));
        leader.memory.rewind = known;
        let decision = leader.play(&[kept, follows]);
        assert_eq!(decision.memory.rewind == RewindState::Check, checks, "{known:?}");
        assert!(!checks || decision.wake_after_ms.is_some_and(|ms| ms <= 1_000));
    }
}

/// Where the clone of a decision comes from: a member's name, or the remote host.
fn cloned_from(decision: &Decision) -> Option<String> {
    let Some(Task::Clone { source: Some(source), .. }) = task_of(decision) else { return None };
    source.member.as_ref().map(ToString::to_string).or_else(|| source.host.clone())
}

#[test]
fn without_a_standby_leader_an_empty_member_clones_the_remote_primary() {
    let alone = || cluster().unlocked().with(|view| view.members.retain(|member| member.name == "b"));
    let stopped = |view: &mut ClusterView| {
        view.members.iter_mut().for_each(|member| drop(member.data.insert("state".into(), json!("stopped"))));
    };
    let archive = json!({"restore_command": "cp /a/%f %p"});
    let being_created = alone().with(|view| view.initialize = Some(String::new()));
    for (case, view, section, unlocked_ms, expected) in [
        ("alone", alone(), remote(), 0, Some("far")),
        ("the others are down", cluster().unlocked().with(stopped), remote(), 0, Some("far")),
        ("another may win the race", cluster().unlocked(), remote(), 0, None),
        ("no other wins the race", cluster().unlocked(), remote(), 600_000, Some("far")),
        ("there is a leader", cluster(), remote(), 0, Some("a")),
        ("another creates the cluster", being_created, remote(), 600_000, None),
        ("only an archive", alone(), archive, 600_000, None),
        ("no standby cluster", alone(), json!({}), 600_000, None),
    ] {
        let mut scenario = scenario("b", view.build()).with(standby_of(section));
        scenario.memory = scenario.decide().memory;
        scenario.seen.now_ms += unlocked_ms;
        assert_eq!(cloned_from(&scenario.decide()).as_deref(), expected, "{case}");
    }
}

#[test]
fn a_member_that_follows_the_remote_primary_is_reinitialized_from_it() {
    let archive = json!({"restore_command": "cp /a/%f %p"});
    let silent = Err("connection refused".to_owned());
    for (case, me, view, is_primary, section, source, expected) in [
        ("standby leader", "a", cluster(), false, remote(), Ok(()), Some("far")),
        ("no leader", "b", cluster().unlocked(), false, remote(), Ok(()), Some("far")),
        ("replica", "b", cluster(), false, remote(), Ok(()), Some("a")),
        ("the remote primary is down", "a", cluster(), false, remote(), silent, None),
        ("not yet demoted", "a", cluster(), true, remote(), Ok(()), None),
        ("a primary without the key", "a", cluster().unlocked(), true, remote(), Ok(()), None),
        ("only an archive", "a", cluster(), false, archive, Ok(()), None),
        ("about to be promoted", "a", cluster(), false, json!({}), Ok(()), None),
    ] {
        let kind = RequestKind::Reinitialize(pgherd_cluster::ReinitRequest::default());
        let mut scenario = scenario(me, view.build()).running(is_primary).with(standby_of(section));
        scenario.seen.requests = vec![OperatorRequest { id: 1, kind }];
        scenario.seen.done.source = Some(source);
        let decision = scenario.decide();
        assert_eq!(cloned_from(&decision).as_deref(), expected, "{case}");
        let is_refusal = |step: &Step| matches!(step, Step::Reply { reply: Reply::Refused(_), .. });
        assert_eq!(decision.steps.iter().any(is_refusal), expected.is_none(), "{case}");
    }
}

#[test]
fn a_failed_rewind_from_the_remote_primary_ends_with_the_standby_cluster() {
    let failed = |was_standby_cluster| {
        let scenario = scenario("a", ClusterBuilder::new(&["a"]).unlocked().build()).stopped("shut down");
        scenario.remembering(|memory| {
            (memory.rewind, memory.was_standby_cluster) = (RewindState::Failed, was_standby_cluster)
        })
    };
    assert_eq!(task_of(&failed(true).with(standby_of(remote())).play(&[])), None);
    assert_eq!(task_of(&failed(false).play(&[])), None);
    let decision = failed(true).play(&[]);
    assert!(matches!(task_of(&decision), Some(Task::Start { .. })), "{}", decision.reason);
}
