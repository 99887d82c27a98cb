//! Tests of agents that were killed while they filled the data directory.

use super::*;
use pgherd_cluster::{Callback, ReinitRequest, UnfinishedJob};

/// Another member has won the race for `initialize`, and there is no leader.
fn begun(others: &[&str]) -> ClusterBuilder {
    ClusterBuilder::new(others).with(|view| {
        (view.leader, view.initialize) = (None, Some(String::new()));
    })
}

fn left(what: UnfinishedJob) -> impl FnOnce(&mut Observation) {
    move |seen| seen.instance.unfinished = Some(what)
}

fn has(decision: &Decision, step: &Step) -> bool {
    decision.steps.contains(step)
}

fn is_quiet(decision: &Decision) -> bool {
    task_of(decision).is_none() && !decision.steps.iter().any(|step| matches!(step, Step::Callback { .. }))
}

#[test]
fn an_incomplete_bootstrap_is_set_aside_and_initialize_is_released() {
    let halves = [
        scenario("a", begun(&[]).build()).stopped("shut down"),
        scenario("a", begun(&[]).build()).running(true),
        scenario("a", begun(&[]).build()),
    ];
    for half in halves {
        let half = half.with(left(UnfinishedJob::Bootstrap)).remembering(|memory| *memory = Memory::default());
        let decision = half.decide();
        assert_eq!(decision.rule, 205);
        assert!(has(&decision, &Step::CancelInitialize) && has(&decision, &Step::DiscardUnfinished));
        assert!(is_quiet(&decision) && decision.wake_after_ms.is_some(), "{:?}", decision.steps);
        assert!(!decision.steps.iter().any(|step| matches!(step, Step::SetInitialize(_) | Step::AcquireLeader)));
        // A new bootstrap follows.
        let next = ClusterBuilder::new(&[]).with(|view| *view = ClusterView::default()).build();
        let mut next = scenario("a", next).remembering(|memory| *memory = decision.memory);
        let decision = next.play(&[|done| done.initialize = Some(true)]);
        assert_eq!(task_of(&decision), Some(&Task::Bootstrap));
    }
}

/// A standby cluster begins with a copy of the remote primary. No other member could begin again while the key exists.
#[test]
fn an_incomplete_first_clone_releases_initialize() {
    let half = scenario("a", begun(&[]).build()).stopped("shut down").with(left(UnfinishedJob::Clone));
    assert!(has(&half.decide(), &Step::CancelInitialize) && has(&half.decide(), &Step::DiscardUnfinished));
}

#[test]
fn initialize_is_kept_while_another_member_creates_the_cluster() {
    let at_it = |state: &str| begun(&["b"]).member_field("b", "state", json!(state)).build();
    for (state, is_ours) in
        [("running custom bootstrap script", false), ("initializing new cluster", false), ("stopped", true)]
    {
        let half = scenario("a", at_it(state)).stopped("shut down").with(left(UnfinishedJob::Bootstrap));
        let decision = half.decide();
        assert_eq!(has(&decision, &Step::CancelInitialize), is_ours, "{state}");
        assert!(has(&decision, &Step::DiscardUnfinished));
    }
    // Another cluster was created in between.
    let led = cluster().leader("b").build();
    let foreign = |seen: &mut Observation| seen.instance.system_id = SystemId::parse("9999999999999999");
    let half = scenario("a", led).running(true).with(foreign).with(left(UnfinishedJob::Bootstrap));
    let decision = half.decide();
    assert!(has(&decision, &Step::DiscardUnfinished) && !has(&decision, &Step::CancelInitialize));
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::Exit { .. })));
}

#[test]
fn the_marker_of_a_complete_data_directory_is_deleted() {
    let whole = scenario("a", cluster().build()).running(true).with(left(UnfinishedJob::Bootstrap));
    let decision = whole.decide();
    assert!(has(&decision, &Step::ForgetUnfinished) && !has(&decision, &Step::DiscardUnfinished));
    let started = scenario("b", cluster().build()).running(false).with(left(UnfinishedJob::Clone));
    let decision = started.decide();
    assert!(has(&decision, &Step::ForgetUnfinished) && !has(&decision, &Step::DiscardUnfinished));
    // While the bootstrap runs, the marker is this agent's own.
    let ours = scenario("a", begun(&[]).build()).running(true).with(left(UnfinishedJob::Bootstrap));
    let ours = ours.remembering(|memory| memory.bootstrap = Some(BootstrapStage::Creating));
    assert_eq!(task_of(&ours.decide()), Some(&Task::PostBootstrap));
}

#[test]
fn an_incomplete_clone_is_repeated_except_in_maintenance_mode() {
    let half = || scenario("b", cluster().build()).stopped("in production").with(left(UnfinishedJob::Clone));
    let decision = half().decide();
    assert!(has(&decision, &Step::DiscardUnfinished) && !has(&decision, &Step::CancelInitialize));
    assert!(is_quiet(&decision));
    let decision = half().with(|seen| seen.settings.pause = true).decide();
    assert!(!has(&decision, &Step::DiscardUnfinished) && is_quiet(&decision), "{:?}", decision.steps);
    assert!(decision.reason.to_string().contains("when maintenance mode ends"), "{}", decision.reason);
}

#[test]
fn an_agent_that_ends_during_a_bootstrap_cleans_up() {
    let leaving = |seen: &mut Observation| seen.is_leaving = true;
    let making = |memory: &mut Memory| memory.bootstrap = Some(BootstrapStage::Creating);
    let decision = scenario("a", begun(&[]).build()).stopped("shut down").with(leaving).remembering(making).decide();
    let steps = [Step::CancelInitialize, Step::AbandonBootstrap];
    assert!(steps.iter().all(|step| has(&decision, step)), "{:?}", decision.steps);
    assert!(decision.steps.iter().any(|step| matches!(step, Step::Exit { keep_server: false, .. })));
    // `initialize` of another member's cluster is kept.
    let decision =
        scenario("a", cluster().leader("b").build()).running(true).with(leaving).remembering(making).decide();
    assert!(has(&decision, &Step::AbandonBootstrap) && !has(&decision, &Step::CancelInitialize));
}

#[test]
fn on_start_runs_for_a_running_server_with_complete_data() {
    let found = |what: Option<UnfinishedJob>, view: ClusterView| {
        let scenario = scenario("a", view).running(true).remembering(|memory| *memory = Memory::default());
        let decision = scenario.with(|seen| seen.instance.unfinished = what).decide();
        has(&decision, &Step::Callback { event: Callback::OnStart, role: Role::Primary })
    };
    assert!(found(None, cluster().build()));
    assert!(found(Some(UnfinishedJob::Bootstrap), cluster().build()));
    assert!(!found(Some(UnfinishedJob::Bootstrap), begun(&[]).build()));
}

/// A host lost power during `pg_rewind`. The control file is the old one, and looks like that of a clean shutdown.
#[test]
fn half_rewound_data_are_rewound_again_and_never_started() {
    let half = |view: ClusterView| scenario("b", view).stopped("shut down").with(left(UnfinishedJob::Rewind));
    let half = |view: ClusterView| half(view).remembering(|memory| *memory = Memory::default());
    let decision = half(cluster().build()).decide();
    assert_eq!((decision.rule, decision.memory.rewind), (205, RewindState::Need));
    let is_ready = |task: Option<&Task>| matches!(task, None | Some(Task::Rewind { .. }));
    assert!(is_ready(task_of(&decision)), "{:?}", decision.steps);
    // There is no source, or this member still has the leader key: a member with complete data must lead.
    let unled = cluster().with(|view| view.leader = None).build();
    for view in [unled, cluster().leader("b").build()] {
        let decision = half(view).decide();
        assert!(is_quiet(&decision) && decision.rule == 205, "{:?}", decision.steps);
        assert!(decision.reason.to_string().contains("half rewound"), "{}", decision.reason);
    }
    let paused = half(cluster().build()).with(|seen| seen.settings.pause = true).decide();
    assert!(is_quiet(&paused) && paused.reason.to_string().contains("when maintenance mode ends"));
    // The second try fails too: only a new copy helps, as soon as there is a leader.
    let failed = |memory: &mut Memory| memory.rewind = RewindState::Failed;
    let decision = half(cluster().build()).remembering(failed).play(&[source_answers]);
    assert!(has(&decision, &Step::RemoveDataDir), "{:?}", decision.steps);
    let gone = |done: &mut StepOutcomes| done.source = Some(Err("connection refused".into()));
    let decision = half(cluster().build()).remembering(failed).play(&[gone]);
    assert!(is_quiet(&decision) && !has(&decision, &Step::RemoveDataDir), "{:?}", decision.steps);
    let unled = cluster().with(|view| view.leader = None).build();
    let decision = half(unled).remembering(failed).decide();
    assert!(is_quiet(&decision) && !has(&decision, &Step::RemoveDataDir), "{:?}", decision.steps);
    assert!(decision.reason.to_string().contains("half rewound"), "{}", decision.reason);
    let paused = half(cluster().build()).remembering(failed).with(|seen| seen.settings.pause = true).decide();
    assert!(is_quiet(&paused) && !has(&paused, &Step::RemoveDataDir), "{:?}", paused.steps);
    // A rewind that failed without a change has left usable data.
    let whole = scenario("b", cluster().build()).stopped("shut down").remembering(failed).decide();
    assert!(is_quiet(&whole) && whole.reason.to_string().contains("remove_data_directory_on_rewind_failure"));
    // The rewind was complete, and a server was started on the data: they are compared with the leader's.
    let runs = scenario("b", cluster().build()).running(false).with(left(UnfinishedJob::Rewind)).decide();
    assert!(has(&runs, &Step::ForgetUnfinished) && has_check(&runs), "{:?}", runs.steps);
}

fn has_check(decision: &Decision) -> bool {
    decision.steps.iter().any(|step| matches!(step, Step::CheckDivergence(_)))
}

#[test]
fn no_task_starts_while_there_is_an_obstacle() {
    let why = "process 12 cannot be killed: mend the disk";
    let barred = |seen: &mut Observation| seen.instance.obstacle = Some(why.into());
    for view in [cluster().build(), cluster().leader("b").build()] {
        let holds = view.has_lock("b");
        let decision = scenario("b", view).stopped("shut down").with(barred).decide();
        assert!(decision.rule == 203 && is_quiet(&decision) && decision.reason.to_string() == why);
        assert_eq!(decision.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(_))), holds);
    }
    assert_ne!(scenario("b", cluster().build()).running(false).with(barred).decide().rule, 203);
}

/// The member's data may be the last copy.
#[test]
fn data_are_replaced_only_when_the_source_is_reachable() {
    let request =
        OperatorRequest { id: 1, kind: RequestKind::Reinitialize(ReinitRequest { force: true, from_leader: false }) };
    let mut scenario = scenario("b", cluster().build()).running(false).with(|seen| seen.requests = vec![request]);
    let decision = scenario.play_until(|done| done.source = Some(Err("connection refused".into())));
    assert!(task_of(&decision).is_none());
    let refused =
        |step: &Step| matches!(step, Step::Reply { reply: Reply::Refused(why), .. } if why.contains("refused"));
    assert!(decision.steps.iter().any(refused), "{:?}", decision.steps);
    scenario.seen.done.source = Some(Ok(()));
    assert!(matches!(task_of(&scenario.decide()), Some(Task::Clone { .. })));
    scenario.seen.instance.missing_volume = Some("refused without /srv".to_owned());
    let decision = scenario.decide();
    assert!(task_of(&decision).is_none() && decision.steps.iter().any(refused), "{:?}", decision.steps);
}
