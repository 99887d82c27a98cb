//! Tests of a leader whose server does not work: when another member takes over.

use super::*;
use crate::leader_health::{LeaderHealth, Progress, ServerStall};

const NOW: u64 = 50_000_000;

fn unreachable_peers(done: &mut StepOutcomes) {
    let gone = PeerAnswer::Unreachable("connection refused".into());
    done.peers = Some(["b", "c"].map(|name| (MemberName::from(name), gone.clone())).into_iter().collect());
}

/// The only peer that answers lacks the end of the leader's WAL.
fn lagging_peer(done: &mut StepOutcomes) {
    done.peers = Some(BTreeMap::from([("b".into(), answer(999))]));
}

fn at_now(seen: &mut Observation) {
    seen.now_ms = NOW;
}

/// The leader `a`, whose promotion has just ended with this outcome. Its server runs as a standby.
fn promoted(outcome: TaskOutcome) -> Scenario {
    let ended =
        EndedTask { task: Task::Promote { limit_ms: 10_000, reserved_timelines: Vec::new() }, outcome, progress: None };
    scenario("a", cluster().build()).running(false).with(at_now).with(|seen| seen.ended = Some(ended))
}

/// Whether the server is stopped; the key is released after that.
fn gives_up(decision: &Decision) -> bool {
    let demotes = decision.memory.demotion.as_ref().is_some_and(|demotion| demotion.mode == DemoteMode::Immediate);
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(_))), "not before it is stopped");
    let stops = matches!(task_of(decision), Some(Task::Stop { mode: StopMode::Immediate, .. }));
    assert_eq!(demotes, stops, "{:?}", decision.steps);
    demotes
}

#[test]
fn a_failed_promotion_ends_in_a_failover() {
    let mut failed = promoted(TaskOutcome::Failed("the server ended during its promotion".into()));
    let decision = failed.play(&[kept, level_peers]);
    assert!(gives_up(&decision), "{}", decision.reason);
    assert_eq!(decision.memory.leader_health.no_race_before_ms, Some(failed.seen.now_ms + 30_000));

    // If no member can take over, the promotion is repeated with growing pauses.
    for (count, pause) in [(0, 1_000), (1, 2_000), (4, 16_000), (9, 30_000)] {
        let mut alone = promoted(TaskOutcome::Failed("the disk is full".into())).remembering(|memory| {
            memory.leader_health = LeaderHealth { count, last_ms: NOW, ..LeaderHealth::default() }
        });
        let decision = alone.play(&[kept, unreachable_peers]);
        assert!(!gives_up(&decision));
        assert_eq!(decision.reason.to_string(), "the promotion failed and is tried again after a pause");
        assert_eq!(decision.memory.start.hold_until_ms, Some(NOW + pause));
        alone.memory = decision.memory;
        (alone.seen.ended, alone.seen.done, alone.seen.now_ms) = (None, StepOutcomes::default(), NOW + pause);
        let again = alone.play(&[kept, unreachable_peers]);
        assert!(matches!(task_of(&again), Some(Task::Promote { .. })), "{}", again.reason);
    }
}

/// Its disk is full. It can be read, so the others receive the rest of its WAL before one of them leads.
#[test]
fn a_leader_that_cannot_write_hands_on_its_wal_first() {
    let lags = |done: &mut StepOutcomes| done.peers = Some(BTreeMap::from([("b".into(), answer(500))]));
    let failed = |memory: &mut Memory| {
        memory.leader_health.has_failed = true;
        memory.start.hold_until_ms = Some(NOW + 10_000);
    };
    // The start as a primary has failed: the server is started as a standby at once, however far the others are behind.
    let down = || scenario("a", cluster().build()).stopped("in production").with(at_now).remembering(failed);
    let decision = down().play(&[kept]);
    let Some(Task::Start { recovery: Recovery::Standby(None), .. }) = task_of(&decision) else {
        panic!("{} {:?}", decision.reason, decision.steps)
    };
    let cannot_read = down().remembering(|memory| memory.leader_health.has_failed_as_standby = true);
    let mut cannot_read = cannot_read;
    assert!(gives_up(&cannot_read.play(&[kept, level_peers])), "then a member that is close behind takes over");

    let relays = || scenario("a", cluster().build()).running(false).with(at_now).remembering(failed);
    let waits = relays().play(&[kept, lags]);
    assert!(!gives_up(&waits) && task_of(&waits).is_none(), "{:?}", waits.steps);
    assert!(waits.reason.to_string().contains("has received all of its WAL"), "{}", waits.reason);
    assert!(waits.wake_after_ms <= Some(250));
    assert!(gives_up(&relays().play(&[kept, level_peers])), "it has everything");

    // No standby has received WAL for 10 seconds, so `maximum_lag_on_failover` applies again.
    let idle = || {
        relays().remembering(|memory| {
            let relay = Progress { value: 500, measured_ms: NOW, total_ms: 12_000, unchanged_ms: 10_000 };
            memory.leader_health.relay = Some(relay);
        })
    };
    assert!(gives_up(&idle().play(&[kept, lags])));
    let mut strict = idle().with(|seen| seen.settings.maximum_lag_on_failover_bytes = 10);
    strict.seen.view.edit().unwrap().status.optime = Some(Lsn(1000));
    assert!(!gives_up(&strict.play(&[kept, lags])));
}

/// `/sync` names only the elected member until others have confirmed. When this one gives up, they are eligible again.
#[test]
fn a_failed_promotion_ends_in_a_failover_although_sync_names_no_other_member() {
    let mut failed = promoted(TaskOutcome::Failed("the disk is full".into()));
    failed.seen.settings.synchronous_mode = pgherd_config::SynchronousMode::Quorum;
    failed.seen.view.edit().unwrap().sync.leader = Some("a".into());
    let voters = vec!["a".into(), "b".into()];
    failed.memory.sync.before_election = Some(SyncState { leader: Some("c".into()), quorum: 1, voters, version: None });
    let decision = failed.play(&[kept, level_peers]);
    assert!(gives_up(&decision), "{}", decision.reason);
}

#[test]
fn a_member_that_released_the_key_does_not_race_for_one_ttl() {
    let no_race = |memory: &mut Memory| memory.leader_health.no_race_before_ms = Some(NOW + 5_000);
    let race = || scenario("b", cluster().unlocked().build()).running(false).with(at_now).remembering(no_race);
    let decision = race().play(&[follows]);
    assert!(!decision.steps.contains(&Step::AcquireLeader) && decision.wake_after_ms <= Some(5_000));
    let later = race().with(|seen| seen.now_ms += 5_000).play(&[dead_leader, acquired]);
    assert!(matches!(task_of(&later), Some(Task::Promote { .. })), "{}", later.reason);
    // It follows another leader now: the failures are forgotten.
    let followed = scenario("b", cluster().build()).running(false).with(at_now).remembering(no_race).play(&[follows]);
    assert_eq!(followed.memory.leader_health, LeaderHealth::default());
}

/// The leader gave up because another member could lead, and that one has failed before it did.
#[test]
fn a_member_that_yielded_races_again_if_no_other_one_can_lead() {
    let yielded = |memory: &mut Memory| {
        memory.leader_health.no_race_before_ms = Some(NOW + 5_000);
        memory.leader_health.has_yielded = true;
    };
    let race = || scenario("b", cluster().unlocked().build()).running(false).with(at_now).remembering(yielded);
    assert!(!race().play(&[level_peers, follows]).steps.contains(&Step::AcquireLeader));
    assert!(race().play_until(unreachable_peers).steps.contains(&Step::AcquireLeader));
}

#[test]
fn a_promotion_that_replays_no_more_wal_ends_in_a_failover() {
    let hangs = |unchanged_ms, total_ms, count| {
        let promotion = Progress { value: 1000, measured_ms: NOW, total_ms, unchanged_ms };
        scenario("a", cluster().build()).running(false).with(at_now).remembering(|memory| {
            memory.race.has_won = true;
            memory.leader_health =
                LeaderHealth { count, last_ms: NOW, promotion: Some(promotion), ..LeaderHealth::default() };
        })
    };
    assert!(!gives_up(&hangs(29_000, 100_000, 0).play(&[kept])));
    assert!(gives_up(&hangs(30_000, 30_000, 0).play(&[kept, level_peers])));
    assert!(!gives_up(&hangs(30_000, 30_000, 0).play(&[kept, unreachable_peers])));
    // Otherwise two members with the same slow archive would take the key from each other forever.
    assert!(!gives_up(&hangs(59_000, 59_000, 1).play(&[kept])));
    assert!(gives_up(&hangs(60_000, 60_000, 1).play(&[kept, level_peers])));
    assert!(!gives_up(&hangs(0, 3_600_000, 0).play(&[kept])), "it replays");
    let answered = hangs(30_000, 30_000, 0).with(|seen| seen.instance.archive_progress = Some(1)).play(&[kept]);
    assert!(matches!(task_of(&answered), Some(Task::Promote { .. })), "{}", answered.reason);
    assert!(gives_up(&hangs(300_000, 300_000, 9).play(&[kept, level_peers])));
}

#[test]
fn the_progress_of_a_promotion_is_measured() {
    let mut scenario = promoted(TaskOutcome::Promoted(false));
    let decision = scenario.play(&[kept]);
    let promotion = decision.memory.leader_health.promotion.unwrap();
    assert_eq!((promotion.unchanged_ms, promotion.value), (10_007, 1000));
    scenario.memory = decision.memory;
    (scenario.seen.ended, scenario.seen.done) = (None, StepOutcomes::default());
    scenario.seen.now_ms += 1_000;
    scenario.seen.instance.monitor.as_mut().unwrap().replay_lsn = Lsn(2000);
    assert_eq!(scenario.play(&[kept]).memory.leader_health.promotion.map(|promotion| promotion.unchanged_ms), Some(7));
    scenario.seen.done = StepOutcomes::default();
    scenario.seen.instance.monitor.as_mut().unwrap().in_recovery = false;
    assert_eq!(scenario.decide().memory.leader_health.promotion, None);
}

/// The leader `a`, whose server has not responded for this long.
fn silent(process_ms: u64, wal_ms: u64, blocked_context_switches: Option<u64>) -> Scenario {
    let still =
        |value, unchanged_ms| Progress { value, measured_ms: NOW, total_ms: process_ms.max(wal_ms), unchanged_ms };
    let stall = ServerStall { process: still(7, process_ms), wal: still(1000, wal_ms), disk: Progress::new(0, NOW) };
    scenario("a", cluster().build())
        .running(true)
        .with(at_now)
        .remembering(|memory| memory.leader_health.stall = Some(stall))
        .with(|seen| {
            seen.instance.accepts_connections = false;
            seen.instance.monitor = None;
            seen.instance.blocked_context_switches = blocked_context_switches;
        })
}

#[test]
fn a_suspended_server_is_distinguished_from_a_busy_one() {
    assert!(gives_up(&silent(30_000, 30_000, Some(7)).play(&[kept, level_peers])));
    assert!(!gives_up(&silent(30_000, 30_000, Some(7)).play(&[kept, unreachable_peers])));
    assert!(!gives_up(&silent(29_000, 29_000, Some(7)).play(&[kept])), "not yet");
    assert!(!gives_up(&silent(30_000, 1_000, Some(7)).play(&[kept])), "standbys receive WAL: its clients work");
    for runs in [None, Some(8)] {
        assert!(!gives_up(&silent(30_000, 299_000, runs).play(&[kept])), "it runs");
        assert!(
            gives_up(&silent(30_000, 300_000, runs).play(&[kept, level_peers])),
            "no client has been served for long"
        );
    }
    let mut paused = silent(900_000, 900_000, Some(7)).with(|seen| seen.settings.pause = true);
    assert!(!gives_up(&paused.play(&[kept])), "maintenance mode");
}

#[test]
fn the_outage_of_a_suspended_server_begins_before_its_stop() {
    let mut suspended = silent(30_000, 30_000, Some(7));
    suspended.memory.cluster.timeline_owner = Some((Timeline(1), "a".into()));
    let end = suspended.play(&[kept, level_peers]).memory.leader_change.end.unwrap();
    assert!((30_000..31_000).contains(&(suspended.seen.wall_ms - end.at_ms.unwrap())), "{end:?}");
}

#[test]
fn a_leader_that_no_member_can_replace_is_not_logged_every_second() {
    let notes = |ms| silent(ms, ms, Some(7)).play(&[kept, unreachable_peers]).notes;
    let first = notes(41_000);
    assert!(first.iter().any(|note| note.text.contains("for 40 s; the leader key is kept")), "{first:?}");
    assert_eq!(notes(42_000), first);
}

#[test]
fn a_server_that_refuses_connections_because_of_its_disk_has_ten_seconds() {
    let fails = |ms| {
        let mut scenario = silent(0, ms, None).with(|seen| seen.instance.is_disk_failing = true);
        scenario.memory.leader_health.stall.as_mut().unwrap().disk.unchanged_ms = ms;
        scenario
    };
    let early = fails(9_000).play(&[kept]);
    assert!(!gives_up(&early));
    assert_eq!(early.memory.leader_health.unavailable_from_ms(300_000), early.memory.leader_health.down_since_ms);
    assert!(gives_up(&fails(10_000).play(&[kept, level_peers])));
}

#[test]
fn a_server_without_new_connections_keeps_leading_while_the_existing_ones_write() {
    let closed = |unchanged_ms| {
        let idle = Progress { value: 1000, measured_ms: NOW, total_ms: 900_000, unchanged_ms };
        scenario("a", cluster().build())
            .running(true)
            .with(at_now)
            .with(|seen| seen.instance.new_connections_fail = true)
            .remembering(|memory| memory.leader_health.no_new_connections = Some(idle))
    };
    assert!(!gives_up(&closed(299_000).play(&[kept])));
    assert!(gives_up(&closed(300_000).play(&[kept, level_peers])));
    let alone = closed(300_000).play(&[kept, unreachable_peers]);
    assert!(!gives_up(&alone) && alone.reason.to_string().contains("the leader with the lock"), "{}", alone.reason);
    assert!(!gives_up(&closed(300_000).play(&[kept, lagging_peer])), "no other member has all WAL");
    let wrote =
        closed(900_000).with(|seen| seen.instance.monitor.as_mut().unwrap().flush_lsn = Lsn(1001)).play(&[kept]);
    let written = wrote.memory.leader_health.no_new_connections.unwrap();
    assert!(!gives_up(&wrote) && written.unchanged_ms < 100, "the existing connections write: {written:?}");
    let refuses = |seen: &mut Observation| {
        seen.instance.new_connections_fail = false;
        seen.instance.turns_away = Some("FATAL: sorry, too many clients already".into());
    };
    let full = closed(900_000).with(refuses).play(&[kept]);
    assert_eq!((gives_up(&full), full.memory.leader_health.no_new_connections), (false, None));
}

#[test]
fn an_agent_that_was_suspended_counts_one_cycle() {
    let mut closed = scenario("a", cluster().build()).running(true).with(at_now);
    closed.seen.instance.new_connections_fail = true;
    closed.memory.leader_health.no_new_connections = Some(Progress::new(1000, NOW - 3_600_000));
    let written = closed.play(&[kept]).memory.leader_health.no_new_connections.unwrap();
    assert!((10_000..10_100).contains(&written.unchanged_ms), "{written:?}");
}

#[test]
fn one_measurement_is_not_enough() {
    // The agent was suspended together with its server, and has seen nothing for an hour.
    let mut scenario = silent(0, 0, Some(7)).with(|seen| seen.now_ms += 3_600_000);
    let decision = scenario.play(&[kept]);
    assert!(!gives_up(&decision));
    assert_eq!(decision.wake_after_ms, Some(1_000), "it is looked at again soon");
    let stall = decision.memory.leader_health.stall.unwrap();
    assert!(stall.process.unchanged_ms < 7_000, "{stall:?}");
    // A server that refuses clients responds: this is no failure, however long it lasts.
    let refuses = silent(900_000, 900_000, Some(7)).with(|seen| seen.instance.accepts_connections = true).play(&[kept]);
    assert_eq!((gives_up(&refuses), refuses.memory.leader_health.stall), (false, None));
}

#[test]
fn the_third_crash_in_a_row_ends_in_a_failover() {
    let crashed = |count, last_ms| {
        let leader_health = LeaderHealth { count, last_ms, ..LeaderHealth::default() };
        let mut scenario = scenario("a", cluster().build()).stopped("in production").with(at_now);
        (scenario.memory.role, scenario.memory.leader_health) = (Some(Role::Primary), leader_health);
        scenario
    };
    let second = crashed(1, NOW - 1_000).play(&[kept]);
    assert_eq!(second.reason.to_string(), "starting primary after failure");
    assert!(gives_up(&crashed(2, NOW - 1_000).play(&[kept, level_peers])));
    let alone = crashed(2, NOW - 1_000).play(&[kept, unreachable_peers]);
    assert_eq!((task_of(&alone), alone.memory.start.hold_until_ms), (None, Some(NOW + 4_000)), "{}", alone.reason);
    // It has worked for a minute since the last crash.
    let works = |last_ms| {
        let mut scenario = scenario("a", cluster().build()).running(true).with(at_now);
        scenario.memory.leader_health = LeaderHealth { count: 2, last_ms, ..LeaderHealth::default() };
        scenario.play(&[kept]).memory.leader_health.count
    };
    assert_eq!((works(NOW - 61_000), works(NOW - 59_000)), (0, 2));
}

#[test]
fn the_time_without_a_primary_is_reported() {
    let down = LeaderHealth { down_since_ms: Some(1_000), ..LeaderHealth::default() };
    assert_eq!(down.unavailable_from_ms(300_000), Some(301_000));
    assert_eq!(LeaderHealth { has_failed: true, ..down }.unavailable_from_ms(300_000), Some(1_000));
    assert_eq!(LeaderHealth::default().unavailable_from_ms(300_000), None);
}
