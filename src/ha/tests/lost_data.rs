//! The data directory of a running server is gone: the server still accepts commits until it is stopped.

use super::*;

fn releases(decision: &Decision) -> bool {
    decision.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(_) | Step::Exit { .. }))
}

#[test]
fn a_leader_without_data_is_stopped_before_it_releases_the_key() {
    for data_dir in [DataDir::Empty, DataDir::Inaccessible("Permission denied".into())] {
        for is_leaving in [false, true] {
            let mut leader = scenario("a", cluster().build()).running(true);
            (leader.seen.instance.data_dir, leader.seen.is_leaving) = (data_dir.clone(), is_leaving);
            let decision = leader.decide();
            let Some(task @ Task::Stop { mode: StopMode::Immediate, .. }) = task_of(&decision).cloned() else {
                panic!("{data_dir:?} {is_leaving}: {:?}", decision.steps)
            };
            assert!(!releases(&decision), "{data_dir:?} {is_leaving}: {:?}", decision.steps);

            leader.memory = decision.memory;
            leader.seen.instance = InstanceState { data_dir: data_dir.clone(), ..InstanceState::default() };
            leader.seen.ended = Some(EndedTask { task, outcome: TaskOutcome::Done, progress: None });
            assert!(releases(&leader.decide()), "{data_dir:?} {is_leaving}");
        }
    }
}

/// Other members do not wait for a member with the role `demoted`.
#[test]
fn a_member_that_cannot_find_its_server_has_no_role_yet() {
    let mut member = scenario("b", cluster().build());
    member.memory = Memory::default();
    member.seen.instance = InstanceState {
        data_dir: DataDir::Inaccessible("no answer".into()),
        is_postmaster_unknown: true,
        ..InstanceState::default()
    };
    let decision = member.decide();
    let role = decision.steps.iter().find_map(|step| {
        let Step::Publish(value) = step else { return None };
        value.get("role").cloned()
    });
    assert_eq!(role, Some(json!("uninitialized")));
    assert!(decision.wake_after_ms.is_some_and(|ms| ms <= 1_000), "the disk is read again soon");

    // The disk answers: the server was stopped before the agent started, so its data must be compared.
    member.memory = decision.memory;
    member.seen.instance = InstanceState { data_dir: DataDir::Present, can_rewind: true, ..InstanceState::default() };
    let memory = member.decide().memory;
    assert_eq!((memory.role, memory.rewind), (Some(Role::Demoted), RewindState::Check));
}

/// The agent was restarted while the disk does not answer, and a primary may still run.
#[test]
fn a_leader_that_cannot_find_its_server_does_not_release_the_key() {
    for is_leaving in [false, true] {
        let mut leader = scenario("a", cluster().build()).running(true);
        leader.seen.is_leaving = is_leaving;
        leader.seen.instance = InstanceState {
            data_dir: DataDir::Inaccessible("no answer".into()),
            is_postmaster_unknown: true,
            ..InstanceState::default()
        };
        let decision = leader.decide();
        assert!(!releases(&decision), "{is_leaving}: {:?}", decision.steps);
        assert_eq!(matches!(task_of(&decision), Some(Task::Stop { .. })), is_leaving, "{:?}", decision.steps);
        assert!(!decision.steps.iter().any(|step| matches!(step, Step::Exit { .. })));
        assert_eq!(renews(&decision), is_leaving, "{:?}", decision.steps);
    }
}

/// The agent lacks file descriptors. If it renewed its lease, it would lead although it can neither manage its server
/// nor answer load balancers.
#[test]
fn a_leader_that_cannot_open_files_lets_its_lease_end() {
    let mut leader = scenario("a", cluster().build()).running(true);
    (leader.seen.instance.system_id, leader.seen.instance.shortage) = (None, Some("Too many open files".into()));
    let decision = leader.decide();
    assert!(!renews(&decision), "{:?}", decision.steps);
    assert!(!releases(&decision) && task_of(&decision).is_none(), "the server still runs: {:?}", decision.steps);
    assert!(decision.wake_after_ms.is_some_and(|ms| ms <= 1_000), "the shortage may be over soon");
    assert_eq!(decision.reason.to_string(), "data directory is not accessible: Too many open files");

    // It cannot connect to its server either.
    (leader.seen.instance.accepts_connections, leader.seen.instance.monitor) = (false, None);
    leader.memory.leader_health.has_failed = true;
    assert!(!renews(&leader.decide()), "after a failed start");
    leader.seen.instance.state = Some(PostgresState::Starting);
    assert!(!renews(&leader.decide()), "during a start");
}

/// The control file is damaged or was deleted, while other files are still there.
#[test]
fn a_leader_without_a_control_file_lets_its_lease_end() {
    let unreadable = |seen: &mut Observation| seen.instance.system_id = None;
    let runs = scenario("a", cluster().build()).running(true).with(unreadable);
    let mut is_down = scenario("a", cluster().build()).stopped("in production").with(unreadable);
    is_down.memory.role = Some(Role::Primary);
    for leader in [runs, is_down] {
        let decision = leader.decide();
        assert_eq!(decision.rule, 310);
        assert!(!renews(&decision) && !releases(&decision), "{:?}", decision.steps);
    }
}

/// A new copy of the data would not help, and it would discard these.
#[test]
fn an_operator_is_told_why_the_control_file_cannot_be_read() {
    let mut replica = scenario("b", cluster().build()).stopped("shut down in recovery");
    replica.seen.instance.system_id = None;
    assert!(replica.decide().reason.to_string().contains("consider doing reinitialize"));
    replica.seen.instance.control_error = Some("/data/global/pg_control: Permission denied".into());
    let reason = replica.decide().reason.to_string();
    assert_eq!(reason, "data directory is not accessible: /data/global/pg_control: Permission denied");
}

/// The key may have expired in maintenance mode, when no deadline stops the server.
#[test]
fn a_primary_without_a_control_file_does_not_run_beside_a_leader() {
    for shortage in [None, Some("Too many open files".to_owned())] {
        let mut primary = scenario("b", cluster().build()).running(true);
        (primary.seen.instance.system_id, primary.seen.instance.shortage) = (None, shortage);
        let stops = matches!(task_of(&primary.decide()), Some(Task::Stop { mode: StopMode::Immediate, .. }));
        assert!(stops, "{:?}", primary.seen.instance.shortage);
        primary.seen.settings.pause = true;
        assert_eq!(task_of(&primary.decide()), None, "in maintenance mode the operator stops it");
    }
}

#[test]
fn the_log_names_the_ways_out_if_no_member_has_data() {
    let empty = || cluster().unlocked().member_field("b", "role", json!("uninitialized"));
    let all_empty = || empty().member_field("c", "role", json!("uninitialized"));
    for (case, cluster, expected) in [
        ("all are empty", all_empty(), true),
        ("a stopped member has data", empty().member_field("c", "state", json!("stopped")), false),
        ("a bootstrap runs", all_empty().with(|view| view.initialize = Some(String::new())), false),
    ] {
        let notes = scenario("a", cluster.build()).decide().notes;
        assert_eq!(notes.iter().any(|note| note.text.contains("pgherdctl remove")), expected, "{case}");
    }
}
