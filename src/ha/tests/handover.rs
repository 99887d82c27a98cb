//! The choice between crash recovery and a failover, and what else keeps a leader in its place.

use super::*;
use pgherd_cluster::member::PGHERD_VERSION;
use pgherd_cluster::{Cause, SlotState, Version};

const MB: u64 = 1_000_000;

type Change = fn(&mut Observation);

/// The leader `a` in quorum mode, after a cycle with this change and 500 MB of WAL since the checkpoint.
fn leader(change: Change) -> Scenario {
    let member = |cluster: ClusterBuilder, name: &&str| {
        let cluster = cluster.member_field(name, PGHERD_VERSION, json!("0.1.0"));
        cluster.member_field(name, "replication_state", json!("streaming"))
    };
    let mut view = ["a", "b", "c"].iter().fold(cluster(), member).build();
    view.sync = SyncState { leader: Some("a".into()), voters: vec!["b".into(), "c".into()], quorum: 1, version: None };
    let mut it = scenario("a", view).running(true).with(|seen| {
        configure(seen, "ttl", json!(30));
        seen.leads_until_ms = Some(u64::MAX);
        monitor(seen).recovery_bytes = Some(500 * MB);
        change(seen);
    });
    it.memory = it.decide().memory;
    it
}

fn configure(seen: &mut Observation, name: &str, value: serde_json::Value) {
    let document = json!({"synchronous_mode": "quorum", name: value});
    seen.settings = Dynamic::from_document(document.as_object().unwrap()).0;
}

fn monitor(seen: &mut Observation) -> &mut Monitor {
    seen.instance.monitor.as_mut().unwrap()
}

fn slot(seen: &mut Observation, name: &str, is_failover: bool) {
    monitor(seen).slots.push(SlotState { name: name.into(), is_failover, ..SlotState::default() });
}

/// Changes with which a failover would lose something, and the beginning of the published reason.
const LOSSES: [(Change, &str); 8] = [
    (|seen| configure(seen, "synchronous_mode", json!(false)), "replication is asynchronous"),
    (|seen| seen.view.edit().unwrap().sync.voters.clear(), "there is no synchronous standby"),
    (|seen| monitor(seen).synchronous_commit = "local".into(), "by synchronous_commit"),
    (|seen| monitor(seen).has_local_commits = true, "the commits of a role"),
    (|seen| drop(seen.view.edit().unwrap().members[2].data.remove(PGHERD_VERSION)), "a member runs Patroni"),
    (|seen| seen.instance.can_rewind = false, "it could not follow"),
    (|seen| slot(seen, "consumer", false), "a failover would lose the replication slot consumer"),
    (
        |seen| {
            configure(seen, "synchronous_mode_strict", json!(true));
            seen.view.edit().unwrap().members[2].data.remove("replication_state");
        },
        "in strict mode",
    ),
];

/// Whether the leader fails over, when its standbys have this backlog. The same for both kinds of crash.
fn fails_over(change: Change, backlog: u64) -> bool {
    let backend = |seen: &mut Observation| {
        let instance = &mut seen.instance;
        (instance.state, instance.monitor) = (Some(PostgresState::Starting), None);
        (instance.accepts_connections, instance.is_restarting_backends) = (false, true);
    };
    let [postmaster, backend] =
        [leader(change).stopped("in production"), leader(change).with(backend)].map(|mut it| {
            kept(&mut it.seen.done);
            level_peers(&mut it.seen.done);
            for answer in it.seen.done.peers.iter_mut().flat_map(BTreeMap::values_mut) {
                if let PeerAnswer::Answered { backlog_bytes, .. } = answer {
                    *backlog_bytes = backlog;
                }
            }
            matches!(task_of(&it.decide()), Some(Task::Stop { mode: StopMode::Immediate, .. }))
        });
    assert_eq!(postmaster, backend);
    postmaster
}

#[test]
fn a_standby_takes_over_if_it_is_faster() {
    let table: [(&str, Change, u64, bool); 9] = [
        ("much WAL", |_| {}, 0, true),
        ("a backlog that is smaller", |_| {}, 400 * MB, true),
        ("a backlog that is larger", |_| {}, 600 * MB, false),
        ("little WAL", |seen| monitor(seen).recovery_bytes = Some(10 * MB), 0, false),
        ("standbys that wait", |seen| configure(seen, "primary_race_backoff", json!(10)), 0, false),
        ("an explicit timeout", |seen| configure(seen, "primary_start_timeout", json!(300)), 0, false),
        ("its old name", |seen| configure(seen, "master_start_timeout", json!(300)), 0, false),
        ("the slot of a member", |seen| slot(seen, "b", false), 0, true),
        ("a slot that PostgreSQL copies", |seen| slot(seen, "consumer", true), 0, true),
    ];
    for (what, change, backlog, expected) in table {
        assert_eq!(fails_over(change, backlog), expected, "{what}");
    }
}

#[test]
fn a_server_that_was_shut_down_by_hand_is_started_again() {
    let decision = leader(|_| {}).stopped("shut down").play(&[kept]);
    assert!(matches!(task_of(&decision), Some(Task::Start { role: Role::Primary, .. })));
    let mut stopping = leader(|_| {});
    (stopping.seen.instance.state, stopping.seen.instance.monitor) = (Some(PostgresState::Starting), None);
    stopping.seen.instance.accepts_connections = false;
    assert_eq!(task_of(&stopping.play(&[kept])), None);
}

#[test]
fn no_fault_causes_a_handover_that_would_lose_something() {
    let faults: [(Change, Cause); 3] = [
        (|seen| seen.handover.link_fault = Some(LinkFault::Replication), Cause::Network),
        (|seen| seen.handover.link_fault = Some(LinkFault::PacketLoss), Cause::Network),
        (|seen| seen.view = Snapshot::Unreachable("no route".into()), Cause::Dcs),
    ];
    let resigns =
        |change| faults.map(|(fault, cause)| leader(change).with(fault).decide().steps.contains(&Step::Resign(cause)));
    assert_eq!(resigns(|_| {}), [true; 3]);
    assert_eq!(resigns(|seen| configure(seen, "fast_failover", json!("off"))), [false; 3]);
    for (change, reason) in LOSSES {
        let obstacle = leader(change).memory.leader_health.last_primary.unwrap().after_crash.obstacle;
        assert!(obstacle.as_ref().is_some_and(|it| it.starts_with(reason)), "{reason}: {obstacle:?}");
        assert_eq!((fails_over(change, 0), resigns(change)), (false, [false; 3]), "{reason}");
    }
}

#[test]
fn a_resigned_key_is_released_before_any_start_or_promotion() {
    let servers: [fn(Scenario) -> Scenario; 2] = [|it| it.stopped("in production"), |it| it.running(false)];
    for server in servers {
        for (version, is_released) in [(6, true), (7, true), (8, false)] {
            let mut it = server(leader(|_| {}));
            it.seen.handover.resigned_key = Some(Version::new(7));
            it.seen.view.edit().unwrap().leader.as_mut().unwrap().version = Version::new(version);
            assert_eq!(released_at(&it.decide()).is_some(), is_released, "version {version}");
        }
    }
}

#[test]
fn the_leader_announces_the_failover_after_a_third_crash_and_then_follows_at_once() {
    for (crashes, is_last) in [(1, false), (2, true)] {
        let mut it = leader(|seen| monitor(seen).recovery_bytes = Some(0));
        (it.memory.leader_health.count, it.memory.leader_health.last_ms) = (crashes, it.seen.now_ms);
        it.memory = it.decide().memory;
        assert_eq!(it.memory.leader_health.last_primary.as_ref().unwrap().after_crash.has_crashed_often, is_last);
        let mut it = it.stopped("in production");
        kept(&mut it.seen.done);
        level_peers(&mut it.seen.done);
        let decision = it.decide();
        assert_eq!(matches!(task_of(&decision), Some(Task::Stop { .. })), is_last);
        assert_eq!(decision.memory.start.hold_until_ms, None);
    }
}
