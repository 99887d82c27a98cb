//! Tests of a leader whose server does not start: how long it keeps the leader key.

use std::sync::Arc;

use super::*;
use pgherd_cluster::Upstream;

const NOW: u64 = 50_000_000;

/// The leader `a` with a task that has run for this long, and without a server.
fn leader_in(task: Task, seconds: u64) -> Scenario {
    let running = RunningTask { task, since_ms: NOW - seconds * 1000, progress: None };
    scenario("a", cluster().build())
        .stopped("in production")
        .with(|seen| {
            seen.now_ms = NOW;
            seen.task = Some(running);
        })
        .remembering(|memory| memory.role = Some(Role::Primary))
}

fn start(timeout_ms: Option<u64>) -> Task {
    let action = "starting primary after failure".into();
    Task::Start { action, recovery: Recovery::None, role: Role::Primary, timeout_ms }
}

fn restart(timeout_ms: u64) -> Task {
    let (action, timeout_ms) = ("restart".into(), Some(timeout_ms));
    Task::Restart { action, recovery: Recovery::Keep, role: Role::Primary, timeout_ms }
}

fn gives_up(decision: &Decision) -> bool {
    let demotes = decision.memory.demotion.as_ref().is_some_and(|d| d.mode == DemoteMode::Immediate);
    assert_eq!(demotes, decision.steps.contains(&Step::CancelTask), "{:?}", decision.steps);
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(_))), "not before it is stopped");
    demotes
}

fn unreachable_peers(done: &mut StepOutcomes) {
    let gone = PeerAnswer::Unreachable("connection refused".into());
    done.peers = Some(["b", "c"].map(|name| (MemberName::from(name), gone.clone())).into_iter().collect());
}

#[test]
fn a_start_that_times_out_ends_in_a_failover() {
    for task in [start(Some(300_000)), start(None), Task::CrashRecovery] {
        let early = leader_in(task.clone(), 299).play(&[kept]);
        assert!(!gives_up(&early));
        assert_eq!(early.wake_after_ms.map(|ms| ms / 1000), Some(0), "not one cycle later");
        let late = leader_in(task.clone(), 300).play(&[kept, level_peers]);
        assert!(gives_up(&late) && late.steps.contains(&Step::QuitNow), "{}", late.reason);
        assert!(late.reason.to_string().ends_with("because of startup timeout"), "{}", late.reason);
        let alone = leader_in(task, 300).play(&[kept, unreachable_peers]);
        assert!(!gives_up(&alone), "{}", alone.reason);
    }
    let line = leader_in(start(None), 300).play(&[kept, unreachable_peers]).reason.to_string();
    assert_eq!(line, "primary start has timed out, but continuing to wait because failover is not possible");
}

#[test]
fn the_only_member_goes_on_waiting() {
    let mut scenario = leader_in(start(None), 9_000).with(|seen| {
        seen.view = Snapshot::Read(Arc::new(ClusterBuilder::new(&["a"]).build()));
    });
    assert!(!gives_up(&scenario.play(&[kept])));
}

#[test]
fn maintenance_mode_has_no_start_timeout() {
    let paused = |seen: &mut Observation| seen.settings.pause = true;
    for task in [start(None), restart(1), Task::CrashRecovery] {
        let mut scenario = leader_in(task, 9_000).with(paused).remembering(|memory| memory.start.since_ms = Some(1));
        let decision = scenario.play(&[kept]);
        assert!(decision.reason.to_string().starts_with("updated leader lock during"), "{}", decision.reason);
        assert_eq!(decision.memory.demotion, None);
    }
}

#[test]
fn with_a_limit_of_zero_a_start_gets_one_loop_wait() {
    let zero = |seen: &mut Observation| seen.settings.primary_start_timeout = std::time::Duration::ZERO;
    assert!(!gives_up(&leader_in(start(None), 9).with(zero).play(&[kept])));
    assert!(gives_up(&leader_in(start(None), 10).with(zero).play(&[kept, level_peers])));
    assert!(gives_up(&leader_in(Task::CrashRecovery, 0).with(zero).play(&[kept, level_peers])));
}

#[test]
fn the_timeout_of_a_restart_begins_after_the_shutdown() {
    let stopping = |timeout| leader_in(restart(timeout), 9_000);
    let mut first = stopping(5_000);
    let decision = first.play(&[kept]);
    assert!(!gives_up(&decision), "the stop took all the time");
    assert_eq!(decision.memory.start.since_ms, Some(NOW));
    let since = |ms: u64| move |memory: &mut Memory| memory.start.since_ms = Some(NOW - ms);
    assert!(!gives_up(&stopping(5_000).remembering(since(4_900)).play(&[kept])));
    assert!(gives_up(&stopping(5_000).remembering(since(5_000)).play(&[kept, level_peers])));
    assert!(!gives_up(&stopping(0).remembering(since(59_000)).play(&[kept])), "an operator asked for it");
    assert!(gives_up(&stopping(0).remembering(since(60_000)).play(&[kept, level_peers])));
    // While the old server still serves its clients the time does not run, and the requested timeout is kept.
    let serves = |seen: &mut Observation| seen.instance.is_postmaster_alive = true;
    let asked = |memory: &mut Memory| memory.start.timeout_ms = Some(5_000);
    let decision = stopping(5_000).with(serves).remembering(asked).play(&[kept]);
    assert_eq!((decision.memory.start.since_ms, decision.memory.start.timeout_ms), (None, Some(5_000)));
}

#[test]
fn other_tasks_have_no_timeout() {
    let leader = Upstream::default();
    for task in [Task::ArchiveLast, Task::Rewind { leader }] {
        assert_eq!(leader_in(task, 9_000).play(&[kept]).memory.demotion, None);
    }
}

/// `pre_promote` may fence another host, which takes time, but must end.
#[test]
fn a_promotion_with_a_hanging_script_ends_in_a_failover() {
    let promotion = || Task::Promote { limit_ms: 10_000, reserved_timelines: Vec::new() };
    assert!(!gives_up(&leader_in(promotion(), 299).play(&[kept])));
    assert!(gives_up(&leader_in(promotion(), 300).play(&[kept, level_peers])));
    let alone = leader_in(promotion(), 300).play(&[kept, unreachable_peers]);
    assert_eq!(alone.reason.to_string(), "updated leader lock during promote");
}

#[test]
fn a_server_that_cannot_be_killed_does_not_keep_the_key() {
    let stopping = |seconds: u64| {
        let (action, mode) = ("demotion".to_owned(), StopMode::Immediate);
        let task = Task::Stop { action: action.clone(), mode, checkpoint: false, timeout_ms: None };
        leader_in(task, 1).remembering(|memory| {
            memory.demotion = Some(Demotion {
                mode: DemoteMode::Immediate,
                action,
                stage: DemotionStage::Stopping,
                began_ms: NOW - seconds * 1000,
                is_released: false,
                shutdown_lsn: None,
                lacking_since_ms: None,
            });
        })
    };
    assert_eq!(stopping(29).play(&[kept]).reason.to_string(), "updated leader lock during demotion");
    let decision = stopping(31).decide();
    assert!(!decision.again && decision.steps.contains(&Step::QuitNow), "{:?}", decision.steps);
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::RenewLeader(_) | Step::ReleaseLeader(_))));

    // The stop has failed and is repeated.
    let mut failed = stopping(31);
    let task = failed.seen.task.take().unwrap().task;
    let outcome = TaskOutcome::Failed("no end of the process after SIGKILL".into());
    failed.seen.ended = Some(EndedTask { task, outcome, progress: None });
    let decision = failed.decide();
    assert!(matches!(task_of(&decision), Some(Task::Stop { .. })) && !renews(&decision), "{:?}", decision.steps);
}

/// The task hangs with its disk, so the stop cannot begin.
#[test]
fn a_task_that_cannot_be_cancelled_does_not_keep_the_key() {
    let mut hangs = leader_in(start(None), 300);
    let decision = hangs.play(&[kept, level_peers]);
    assert!(gives_up(&decision));
    (hangs.memory, hangs.seen.done) = (decision.memory, StepOutcomes::default());
    let leaves = leader_in(start(None), 1).with(|seen| seen.is_leaving = true);
    for leader in [hangs, leaves] {
        let decision = leader.decide();
        assert!(!decision.again && !renews(&decision), "{:?}", decision.steps);
    }
}

#[test]
fn without_the_dcs_no_start_makes_a_primary_once_the_lease_is_over() {
    let alone = |task: Task, lease: Option<u64>| {
        let decision = leader_in(task, 10)
            .with(|seen| {
                seen.view = Snapshot::Unreachable("refused".into());
                seen.leads_until_ms = lease;
            })
            .decide();
        assert_eq!(decision.rule, 100);
        let is_called_off = decision.steps.contains(&Step::CancelTask);
        assert_eq!(decision.steps.contains(&Step::QuitNow), is_called_off);
        is_called_off
    };
    assert!(!alone(start(None), Some(NOW + 1)), "failsafe mode may let it lead on");
    assert!(alone(start(None), Some(NOW)) && alone(start(None), None) && alone(restart(1), None));
    let as_standby = |mut task: Task| {
        if let Task::Start { recovery, .. } | Task::Restart { recovery, .. } = &mut task {
            *recovery = Recovery::Standby(None);
        }
        task
    };
    assert!(!alone(as_standby(start(None)), None), "it serves readers");
    assert!(!alone(as_standby(restart(1)), None), "a former primary is to follow");
    let promotion = || Task::Promote { limit_ms: 60_000, reserved_timelines: Vec::new() };
    assert!(!alone(promotion(), Some(NOW + 1)) && alone(promotion(), Some(NOW)), "pre_promote may take for ever");
}
