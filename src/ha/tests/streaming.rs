//! Tests of WAL receivers whose upstream has disappeared without closing the connection.

use super::*;
use pgherd_cluster::{CONNECTING, WalReceiver};

const PID: i32 = 4711;

/// A standby at position 1000 whose leader has published `theirs`.
fn standby(status: &str, theirs: u64) -> Scenario {
    let view = cluster().member_field("a", "xlog_location", json!(theirs)).with(|view| view.status.optime = None);
    let mut scenario = scenario("b", view.build()).running(false).with(|seen| seen.settings.use_slots = false);
    receive(&mut scenario, status, PID);
    scenario
}

fn receive(scenario: &mut Scenario, status: &str, pid: i32) {
    let receiver = WalReceiver { pid: Some(pid), status: Some(status.into()), ..WalReceiver::default() };
    scenario.seen.instance.monitor.as_mut().unwrap().receiver = Some(receiver);
}

/// Runs all cycles that are due, starting at 100 s. Returns when the first receiver was terminated, in milliseconds
/// from then.
fn ended_after(scenario: &mut Scenario, limit_ms: u64) -> Option<u64> {
    let mut passed = 0;
    while passed < limit_ms {
        let decision = cycle(scenario, 100_000 + passed);
        if decision.steps.iter().any(|step| matches!(step, Step::TerminateWalReceiver(_))) {
            return Some(passed);
        }
        passed += decision.wake_after_ms.unwrap_or(10_000).clamp(20, 10_000);
    }
    None
}

fn cycle(scenario: &mut Scenario, at_ms: u64) -> Decision {
    scenario.seen.now_ms = at_ms;
    scenario.seen.done = StepOutcomes::default();
    let leads = scenario.memory.role == Some(Role::StandbyLeader);
    let decision = if leads { scenario.play(&[kept, follows]) } else { scenario.play(&[follows]) };
    scenario.memory = decision.memory.clone();
    decision
}

#[test]
fn a_receiver_that_cannot_connect_is_terminated_after_a_third_of_the_ttl() {
    let mut scenario = standby(CONNECTING, 1000);
    let ended = ended_after(&mut scenario, 60_000).unwrap();
    assert!((10_000..11_000).contains(&ended), "{ended}");
    // The next ones get more time, but at most one `ttl`.
    let mut patience = Vec::new();
    for pid in 1..4 {
        receive(&mut scenario, CONNECTING, pid);
        patience.push(ended_after(&mut scenario, 120_000).unwrap() / 1000);
    }
    assert_eq!(patience, [20, 30, 30]);
    assert_eq!(ended_after(&mut standby("waiting", 1000), 120_000), None, "it waits for its own server");
    let paused = |seen: &mut Observation| seen.settings.pause = true;
    assert_eq!(ended_after(&mut standby(CONNECTING, 1000).with(paused), 120_000), None);
}

#[test]
fn a_receiver_has_time_to_get_past_each_lost_host_of_a_remote_cluster() {
    for (hosts, seconds) in [("x", 10), ("x,y", 40), ("x,y,z", 70)] {
        let mut scenario = standby(CONNECTING, 1000);
        let document = json!({"standby_cluster": {"host": hosts}});
        scenario.seen.settings.standby_cluster =
            Dynamic::from_document(document.as_object().unwrap()).0.standby_cluster;
        let me = scenario.seen.node.name.to_string();
        *scenario.seen.view.edit().unwrap() = cluster().leader(&me).build();
        scenario.memory.role = Some(Role::StandbyLeader);
        scenario.memory.rewind = RewindState::NotNeed;
        assert_eq!(ended_after(&mut scenario, 120_000).map(|ms| ms / 1000), Some(seconds), "{hosts}");
    }
}

#[test]
fn a_streaming_receiver_is_terminated_when_the_leader_has_more_wal() {
    let ended = ended_after(&mut standby("streaming", 1001), 60_000).unwrap();
    assert!((10_000..11_000).contains(&ended), "{ended}");
    assert_eq!(ended_after(&mut standby("streaming", 1000), 120_000), None, "there is nothing to receive");
    // WAL arrives, but slowly.
    let slow = |seen: &mut Observation| {
        seen.instance.monitor.as_mut().unwrap().receiver.as_mut().unwrap().silent_ms = Some(900);
    };
    assert_eq!(ended_after(&mut standby("streaming", 5000).with(slow), 120_000), None);
    // Replay is delayed or paused, but all WAL has arrived.
    let delayed = |seen: &mut Observation| seen.instance.monitor.as_mut().unwrap().replay_lsn = Lsn(7);
    assert_eq!(ended_after(&mut standby("streaming", 1000).with(delayed), 120_000), None);
    // The leader is on a timeline that this connection does not know.
    let mut promoted = standby("streaming", 1000);
    if let Some(view) = promoted.seen.view.edit() {
        view.members[0].data.insert("timeline".into(), json!(2));
    }
    promoted.seen.instance.monitor.as_mut().unwrap().receiver.as_mut().unwrap().timeline = Some(Timeline(1));
    assert!(ended_after(&mut promoted, 60_000).is_some());
}

#[test]
fn a_long_wait_is_logged_seldom_and_published() {
    let mut scenario = standby(CONNECTING, 1000);
    let (mut repaired, mut published) = (0, Vec::new());
    for second in 0..60 {
        let decision = cycle(&mut scenario, 100_000 + second * 1_000);
        repaired += decision.steps.iter().filter(|step| matches!(step, Step::RepairStream { .. })).count();
        published.extend(published_value(&decision).and_then(|value| value.get("connecting_since").cloned()));
        scenario.seen.wall_ms += 1_000;
    }
    assert_eq!(repaired, 3);
    assert_eq!(published.len(), 50, "the first ten seconds are nothing special");
    published.dedup();
    assert_eq!(published, [json!(1_800_000_000)], "a value that changed would be written again and again");
    receive(&mut scenario, "streaming", PID);
    let decision = cycle(&mut scenario, 161_000);
    let is_published = |step: &Step| matches!(step, Step::Publish(value) if value.contains_key("connecting_since"));
    assert!(!decision.steps.iter().any(is_published));
    let decision = cycle(&mut scenario, 172_000);
    let note = Note { level: Level::Info, text: "The wait for WAL is over, it took 61 s".into() };
    assert!(decision.notes.contains(&note), "{:?}", decision.notes);
    assert_eq!(decision.memory.stream.connecting_since, None);
}

#[test]
fn a_long_wait_does_not_count_a_short_stream_in_between() {
    for (streams, warned_at, expected) in [(0..0, 10, "for 10 s"), (1..10, 19, "for 10 s, except for moments")] {
        let mut scenario = standby(CONNECTING, 1000);
        let warning = (0..30).find_map(|second| {
            receive(&mut scenario, if streams.contains(&second) { "streaming" } else { CONNECTING }, PID);
            let line = |step| if let Step::RepairStream { line, .. } = step { Some((second, line)) } else { None };
            cycle(&mut scenario, 100_000 + second * 1_000).steps.into_iter().find_map(line)
        });
        let (second, line) = warning.unwrap();
        assert!(second == warned_at && line.ends_with(expected), "{second}: {line}");
    }
}

#[test]
fn a_wait_without_an_upstream_is_not_called_over() {
    let mut scenario = standby(CONNECTING, 1000);
    for second in 100..140 {
        if second == 115 {
            assert!(scenario.memory.stream.connecting_since.is_some());
            scenario.seen.view.edit().unwrap().members[0].data.remove("conn_url");
        }
        let notes = cycle(&mut scenario, second * 1_000).notes;
        assert!(notes.iter().all(|note| !note.text.contains("is over")), "{second}: {notes:?}");
    }
    assert_eq!(scenario.memory.stream.connecting_since, None);
}

/// After two switchovers, a member follows the same leader as before. It has not waited for WAL all the time.
#[test]
fn a_leadership_ends_the_wait_for_wal() {
    let mut scenario = standby(CONNECTING, 1000);
    let waits = cycle(&mut scenario, 100_000).memory;
    assert!(waits.backoffs.contains_key(&Condition::Stream));
    let mut leading = super::scenario("b", cluster().leader("b").build()).running(true);
    leading.memory = waits;
    assert!(!leading.decide().memory.backoffs.contains_key(&Condition::Stream));
}

/// The upstream may have been down at the first attempt, or there is another leader.
#[test]
fn the_repair_of_a_stream_is_repeated() {
    let mut scenario = standby(CONNECTING, 1000);
    let repairs = |step: &Step| matches!(step, Step::RepairStream { .. });
    let repaired = |scenario: &mut Scenario, from_s: u64| -> Vec<u64> {
        let is_repaired = |after_s: &u64| cycle(scenario, (from_s + after_s) * 1_000).steps.iter().any(repairs);
        (0..=210).step_by(10).filter(is_repaired).collect()
    };
    assert_eq!(repaired(&mut scenario, 100), [10, 20, 40, 80, 140, 200]);
    let view = scenario.seen.view.edit().unwrap();
    view.members[0].data.insert("conn_url".into(), json!("postgres://elsewhere:5432/postgres"));
    assert_eq!(repaired(&mut scenario, 320), [10, 20, 40, 80, 140, 200]);
}

#[test]
fn a_standby_publishes_an_upstream_that_its_tags_do_not_name() {
    let published = |sender: &str, tags: serde_json::Value| {
        let mut scenario = scenario("b", cluster().build()).running(false);
        scenario.seen.node.tags = Tags(tags.as_object().cloned().unwrap());
        let sender = Some((sender.to_owned(), 5432));
        let receiver = WalReceiver { status: Some("streaming".into()), sender, ..WalReceiver::default() };
        scenario.seen.instance.monitor.as_mut().unwrap().receiver = Some(receiver);
        let decision = scenario.play(&[follows]);
        published_value(&decision).unwrap().get("streams_from").cloned()
    };
    assert_eq!(published("a", json!({})), None);
    assert_eq!(published("c", json!({})), Some(json!("c")));
    assert_eq!(published("c", json!({"replicatefrom": "c"})), None);
    assert_eq!(published("a", json!({"replicatefrom": "c"})), Some(json!("a")));
    assert_eq!(published("elsewhere", json!({})), None, "no member has this address");
}

#[test]
fn queries_are_ended_only_if_commits_wait_for_the_stream_that_they_prevent() {
    for (settings, nosync, status, is_held, is_released) in [
        (json!({"synchronous_mode": true}), false, "waiting", true, true),
        (json!({"synchronous_mode": "quorum"}), false, "waiting", true, true),
        (json!({"synchronous_mode": true}), false, "waiting", false, false),
        (json!({"synchronous_mode": true}), false, "streaming", true, false),
        (json!({"synchronous_mode": true}), true, "waiting", true, false),
        (json!({"synchronous_mode": true, "pause": true}), false, "waiting", true, false),
        (json!({}), false, "waiting", true, false),
    ] {
        let mut scenario = standby(status, 1000);
        scenario.seen.settings = Dynamic::from_document(settings.as_object().unwrap()).0;
        scenario.seen.node.tags.0.insert("nosync".to_owned(), json!(nosync));
        scenario.seen.instance.monitor.as_mut().unwrap().is_replay_held = is_held;
        let steps = cycle(&mut scenario, 100_000).steps;
        assert_eq!(steps.contains(&Step::ReleaseReplay), is_released, "{settings} {nosync} {status} {is_held}");
    }
}

#[test]
fn a_former_leader_behind_a_service_ends_its_sessions_once_after_it_streams() {
    for (has_service, has_led, is_paused, expected) in [
        (true, true, false, vec![140]),
        (false, true, false, vec![]),
        (true, false, false, vec![]),
        (true, true, true, vec![]),
    ] {
        let mut before =
            if has_led { scenario("a", cluster().build()).running(true) } else { standby("streaming", 1000) };
        before.seen.node.has_service = has_service;
        let mut scenario = standby("waiting", 1000);
        scenario.memory.stray_clients = before.decide().memory.stray_clients;
        (scenario.seen.node.has_service, scenario.seen.settings.pause) = (has_service, is_paused);
        let ends_sessions = |second: &u64| {
            receive(&mut scenario, if *second < 130 { "waiting" } else { "streaming" }, PID);
            scenario.seen.now_ms = second * 1000;
            let decision = scenario.decide();
            scenario.memory = decision.memory;
            decision.steps.contains(&Step::EndSessions)
        };
        assert_eq!(Vec::from_iter((100..200).filter(ends_sessions)), expected, "{has_service} {has_led} {is_paused}");
    }
}
