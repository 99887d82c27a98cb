use serde_json::json;

use super::*;
use pgherd_cluster::History;
use pgherd_cluster::builder::ClusterBuilder;

/// The clocks after this number of seconds; the wall clock began at 1000 s.
fn at(seconds: u64) -> Instants {
    let wall_ms = i64::try_from(1000 + seconds).unwrap() * 1000;
    Instants { wall_ms, uptime: Duration::from_secs(seconds) }
}

/// `a` leads, and `b` and `c` stream from it.
pub(crate) fn cluster() -> ClusterBuilder {
    let streaming = |cluster: ClusterBuilder, name: &&str| {
        cluster.member_field(name, "replication_state", json!("streaming")).member_field(
            name,
            "version",
            json!("4.1.5"),
        )
    };
    ["b", "c"].iter().fold(ClusterBuilder::new(&["a", "b", "c"]), streaming)
}

/// The responses of the members: the WAL positions of all of them, and the leader's last contact with the DCS.
pub(crate) fn statuses(positions: [u64; 3], dcs_last_seen: i64) -> Update {
    let status = |(name, position): (&str, u64)| {
        let xlog = match name {
            "a" => json!({"location": position}),
            _ => json!({"received_location": position, "replayed_location": position}),
        };
        let role = if name == "a" { "primary" } else { "replica" };
        let data =
            json!({"state": "running", "role": role, "timeline": 1, "xlog": xlog, "dcs_last_seen": dcs_last_seen});
        (MemberName::from(name), Ok(NodeStatus::parse(&data.to_string()).unwrap()))
    };
    Update::Statuses(["a", "b", "c"].into_iter().zip(positions).map(status).collect())
}

/// The keys of this cluster, and no operations.
pub(crate) fn keys(cluster: ClusterBuilder) -> Update {
    Update::Keys(Ok((Arc::new(cluster.build()), Operations::default())))
}

fn live() -> LiveCluster {
    LiveCluster::new("demo", Groups::Plain, Arc::new(cluster().build()), Duration::from_secs(1))
}

fn texts(view: &LiveView) -> Vec<&str> {
    view.events.iter().map(|event| event.text.as_str()).collect()
}

#[test]
fn lag_and_write_rate_follow_from_positions_that_were_read_together() {
    let mut live = live();
    live.update(at(1), statuses([1000, 1000, 400], 1000));
    live.update(at(2), statuses([3000, 2900, 400], 1000));
    live.update(at(4), statuses([7000, 7000, 7000], 1000));
    let view = live.view(at(4));
    assert_eq!(view.writes, [None, Some(2000), None, Some(2000)]);
    let lags: Vec<_> = view.members.iter().map(|member| (member.name.as_str(), member.lags.clone())).collect();
    let unknown = None;
    assert_eq!(lags[0], ("a", vec![]));
    assert_eq!(lags[1], ("b", vec![Some(0), Some(100), unknown, Some(0)]));
    assert_eq!(lags[2], ("c", vec![Some(600), Some(2600), unknown, Some(0)]));
    assert!(view.members.iter().all(|member| member.healthy), "{:?}", view.members);
    assert!(view.outlook.is_safe, "{:?}", view.outlook);
    assert_eq!(view.outlook.sentences[0], "If a is lost now, b or c takes over.");
}

#[test]
fn the_real_upstream_and_the_time_to_catch_up_are_known() {
    let mut live = LiveCluster::new("demo", Groups::Plain, Arc::new(cluster().build()), Duration::from_secs(2));
    for second in (0..=20_u64).step_by(2) {
        // `c` is 30 MB behind at the end, and gets 3 MB closer in each second.
        let lag = (90 - 3 * second) << 20;
        let Update::Statuses(mut answers) = statuses([1 << 40, 1 << 40, (1 << 40) - lag], 1000) else { unreachable!() };
        let standbys = json!([{"application_name": "c", "state": "streaming"}]);
        answers.get_mut("b").unwrap().as_mut().unwrap().data.insert("replication".to_owned(), standbys);
        live.update(at(second), Update::Statuses(answers));
    }
    let view = live.view(at(20));
    let members: Vec<_> = view.members.iter().map(|one| (one.name.as_str(), one.depth, one.catch_up_seconds)).collect();
    assert_eq!(members, [("a", 0, None), ("b", 1, None), ("c", 2, Some(10))], "c streams from b, without any tag");
    assert_eq!(
        view.problems,
        ["c is more than 1.0 MB behind the leader (30 MB)"],
        "the DCS does not contain any position"
    );
}

#[test]
fn the_lease_counts_down_until_the_leader_reaches_the_dcs() {
    let mut live = live();
    assert_eq!(live.view(at(0)).lease_seconds, None, "not known yet");
    // The leader has renewed its lease 4 seconds ago.
    live.update(at(5), statuses([1, 1, 1], 1001));
    assert_eq!((live.view(at(5)).lease_seconds, live.view(at(8)).lease_seconds), (Some(26), Some(23)));
    // With a `loop_wait` of half of `ttl`, 10 of 30 seconds are usual.
    assert_eq!((live.view(at(21)).lease_seconds, live.view(at(21)).is_lease_late), (Some(10), false));
    assert_eq!((live.view(at(24)).lease_seconds, live.view(at(24)).is_lease_late), (Some(7), true));
    // Its clock is wrong from now on, and only the change counts.
    live.update(at(10), statuses([1, 1, 1], 77));
    assert_eq!((live.view(at(10)).lease_seconds, live.view(at(99)).lease_seconds), (Some(30), Some(0)));
    live.update(at(100), keys(cluster().unlocked()));
    let view = live.view(at(103));
    assert_eq!((view.lease_seconds, view.leaderless_seconds), (None, Some(3)));
    assert!(texts(&view).iter().any(|text| text.contains("a: no longer leads")), "{view:?}");
}

#[test]
fn what_does_not_answer_or_is_missing_stays_visible_with_its_age() {
    let mut live = live();
    live.update(at(1), statuses([1, 1, 1], 1001));
    let Update::Statuses(mut answers) = statuses([1, 1, 1], 1001) else { unreachable!() };
    answers.insert("c".into(), Err("refused".to_owned()));
    live.update(at(2), Update::Statuses(answers.clone()));
    live.update(at(3), Update::Statuses(answers));
    live.update(at(3), Update::Keys(Err("timeout".to_owned())));
    live.update(at(8), Update::Keys(Err("refused".to_owned())));
    let view = live.view(at(9));
    assert_eq!(view.dcs_problem, Some((6, "refused".to_owned())));
    let state =
        |view: &LiveView, name: &str| view.members.iter().find(|one| one.name == name).map(|one| one.state.clone());
    assert_eq!(state(&view, "c").as_deref(), Some("no answer 7 s"));
    assert_eq!(view.problems, ["c does not answer"]);
    assert_eq!(texts(&view), ["the DCS does not answer: timeout", "c: its REST API does not answer: refused"]);

    let without_c = cluster().with(|keys| keys.members.retain(|member| member.name != "c"));
    live.update(at(20), keys(without_c.clone()));
    let view = live.view(at(61));
    assert_eq!((view.dcs_problem.clone(), state(&view, "c").as_deref()), (None, Some("missing 41 s")));
    live.update(at(1000), keys(without_c));
    assert_eq!(state(&live.view(at(1000)), "c"), None);
}

#[test]
fn the_last_change_has_its_cause_its_cost_and_the_decisions_around_it() {
    let mut live = live();
    assert_eq!(live.view(at(0)).last_change, None);
    let raw = json!([[1, 500, "no recovery target specified", "1970-01-01T00:16:50+00:00", "a"]]);
    let promoted = cluster().with(|keys| keys.history = Some(History { raw }));
    live.update(at(9), keys(promoted.clone()));
    let decision = |seconds, text| Event::new(at(seconds).wall_ms, EventKind::Decision, Some(&"a".into()), text);
    // An agent reports its events later than the DCS.
    live.update(at(12), Update::Events(vec![decision(8, "promoted self to leader"), decision(300, "much later")]));
    let view = live.view(at(400));
    assert_eq!(texts(&view)[0], "a: much later");
    assert_eq!(texts(&view).last(), Some(&"a: promoted self to leader"), "{:?}", view.events);
    let change = view.last_change.unwrap();
    assert_eq!((change.time_ms, change.sentences.len()), (at(10).wall_ms, 1), "what a member of Patroni leaves");
    assert_eq!(change.decisions.iter().map(|one| &*one.text).collect::<Vec<_>>(), ["a: promoted self to leader"]);

    let change = LeaderChange {
        timeline: pgherd_cluster::Timeline(2),
        from: Some("b".into()),
        to: "a".into(),
        cause: pgherd_cluster::Cause::Server,
        at_ms: at(11).wall_ms,
        pause_ms: Some(1400),
        left_bytes: Some(0),
        left_commits: None,
        is_pause_estimated: false,
    };
    let mut operations = Operations::default();
    operations.put_leader_change(&change);
    live.update(at(12), Update::Keys(Ok((Arc::new(promoted.build()), operations))));
    assert_eq!(
        live.view(at(12)).last_change.unwrap().sentences,
        [
            "a leads instead of b since timeline 2.",
            "Cause: PostgreSQL on b failed.",
            "Cost: no writes for 1.4 s, 0 B of WAL lost."
        ]
    );
}

#[test]
fn the_decisions_of_the_change_before_are_left_out() {
    let mut live = live();
    let line = |timeline, time: &str| json!([timeline, 500, "", format!("1970-01-01T00:{time}+00:00"), "a"]);
    let raw = json!([line(1, "16:50"), line(2, "17:10")]);
    live.update(at(31), keys(cluster().with(|keys| keys.history = Some(History { raw }))));
    let decision = |seconds, text| Event::new(at(seconds).wall_ms, EventKind::Decision, Some(&"a".into()), text);
    live.update(at(32), Update::Events(vec![decision(11, "earlier"), decision(29, "last")]));
    let decisions = live.view(at(33)).last_change.unwrap().decisions;
    assert_eq!(decisions.iter().map(|one| &*one.text).collect::<Vec<_>>(), ["a: last"]);
}

#[test]
fn a_restarted_agent_does_not_repeat_its_events() {
    let mut live = live();
    let event = |seconds, text| Event::new(at(seconds).wall_ms, EventKind::Warning, Some(&"b".into()), text);
    live.update(at(2), Update::Events(vec![event(1, "the disk is slow")]));
    live.update(at(9), Update::Events(vec![event(1, "the disk is slow"), event(8, "the agent has started")]));
    assert_eq!(texts(&live.view(at(9))), ["b: the agent has started", "b: the disk is slow"]);
}

#[test]
fn the_number_of_events_is_limited() {
    let mut live = live();
    for second in 0..2 * u64::try_from(MAX_EVENTS).unwrap() {
        live.update(at(second), keys(if second % 2 == 0 { cluster().unlocked() } else { cluster() }));
    }
    let view = live.view(at(0));
    assert!(view.events.len() == MAX_EVENTS && view.events[0].text.contains("a: leads"), "{:?}", view.events[0]);
}
