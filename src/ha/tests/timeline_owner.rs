//! Tests of timelines that two members have created with the same number.

use super::*;

#[test]
fn a_member_on_a_duplicate_timeline_does_not_follow() {
    let twin = |view: ClusterBuilder| {
        view.leader("b").member_field("b", "role", json!("primary")).member_field("b", "timeline", json!(2)).build()
    };
    let was_ours = |memory: &mut Memory| memory.cluster.timeline_owner = Some((Timeline(2), "a".into()));
    // It was a standby since: the positions look plausible, and PostgreSQL would stream.
    let on_two = |seen: &mut Observation| seen.instance.monitor.as_mut().unwrap().timeline = Some(Timeline(2));
    let alive = scenario("a", twin(cluster())).running(false).with(on_two).remembering(was_ours);
    let decision = alive.decide();
    assert!(matches!(task_of(&decision), Some(Task::Stop { .. })), "{}", decision.reason);
    let down = scenario("a", twin(cluster())).stopped("shut down").remembering(was_ours);
    let decision = down.decide();
    assert!(decision.reason.to_string().contains("same timeline"), "{}", decision.reason);
    assert_eq!(task_of(&decision), None);
    let removes = down.with(|seen| seen.node.remove_on_divergence = true).play(&[source_answers]);
    assert!(removes.steps.contains(&Step::RemoveDataDir));
    assert!(removes.notes.iter().any(|note| note.text.contains("same timeline")), "{:?}", removes.notes);
    // The member that created the timeline is a valid leader on it.
    let owner = |memory: &mut Memory| memory.cluster.timeline_owner = Some((Timeline(2), "b".into()));
    let same = scenario("a", twin(cluster())).running(false).with(on_two).remembering(owner).play(&[follows]);
    assert_eq!(task_of(&same), None);
}

#[test]
fn a_member_on_a_duplicate_timeline_does_not_follow_after_another_promotion() {
    let mut view = cluster().leader("b").member_field("b", "role", json!("primary"));
    view = view.member_field("b", "timeline", json!(3));
    let mut view = view.build();
    let line =
        |timeline: u32| json!([timeline, 5_000, "no recovery target specified", "2026-01-01T00:00:00+00:00", "b"]);
    view.history = Some(History { raw: json!([line(1), line(2)]) });
    let on_two = |seen: &mut Observation| seen.instance.monitor.as_mut().unwrap().timeline = Some(Timeline(2));
    let begun_by = |owner: &'static str| {
        move |memory: &mut Memory| memory.cluster.timeline_owner = Some((Timeline(2), owner.into()))
    };
    let follower = || scenario("a", view.clone()).running(false).with(on_two);
    let decision = follower().remembering(begun_by("a")).decide();
    assert!(matches!(task_of(&decision), Some(Task::Stop { .. })), "{}", decision.reason);
    assert_eq!(task_of(&follower().remembering(begun_by("b")).play(&[follows])), None);
    // After its crash recovery, a standby looks like a primary that was shut down.
    let recovered = |role| {
        let was = move |memory: &mut Memory| memory.role = Some(role);
        let on_two = |seen: &mut Observation| {
            seen.instance.control.as_mut().unwrap().checkpoint_timeline = Some(Timeline(2));
        };
        scenario("a", view.clone()).stopped("shut down").with(on_two).remembering(was).decide().reason.to_string()
    };
    assert!(recovered(Role::Demoted).contains("same timeline"));
    assert!(!recovered(Role::Replica).contains("same timeline"));
}

/// Otherwise it would take another leader's timeline of the same number for its own when it returns.
#[test]
fn a_primary_remembers_its_timeline_if_the_dcs_is_lost_right_after_its_promotion() {
    let lost = |seen: &mut Observation| seen.view = Snapshot::Unreachable("refused".into());
    let decision = scenario("a", cluster().build()).running(true).with(lost).decide();
    assert_eq!(decision.memory.cluster.timeline_owner, Some((Timeline(1), "a".into())));
}

/// `/history` with these leaders of timeline 2, 3 and so on.
fn history_of(leaders: &[&str]) -> Option<History> {
    let line =
        |(timeline, leader)| json!([timeline, 1000, "no recovery target specified", "2026-01-01T00:00:00Z", leader]);
    Some(History { raw: (1..).zip(leaders).map(line).collect() })
}

/// A standby on the timeline 2 that `owner` has created.
fn on_two(me: &str, view: ClusterView, owner: &str) -> Scenario {
    let mut it = scenario(me, view).running(false);
    it.seen.instance.monitor.as_mut().unwrap().timeline = Some(Timeline(2));
    it.memory.cluster.timeline_owner = Some((Timeline(2), owner.into()));
    it
}

/// `a` and `b` have each created a timeline 2. A standby on that of `a` does not stream from `b`, with any `/history`.
#[test]
fn no_member_streams_from_a_leader_whose_timeline_has_another_creator() {
    let histories: [&[&str]; 3] = [&[], &["a"], &["b"]];
    for (leaders, is_promoted) in histories.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let view = || cluster().leader("b").with(|view| view.history = history_of(leaders));
        let mut leader = on_two("b", view().build(), "b");
        leader.memory = leader.decide().memory;
        if is_promoted {
            let monitor = leader.seen.instance.monitor.as_mut().unwrap();
            (monitor.in_recovery, monitor.timeline, leader.memory.role) =
                (false, Some(Timeline(3)), Some(Role::Primary));
        }
        let key = crate::publish::member_value(&leader.seen, &leader.memory);
        for (me, owner) in [("a", "a"), ("c", "a"), ("c", "b")] {
            let follower = on_two(me, view().with(|view| view.members[1].data = key.clone()).build(), owner);
            let steps = follower.decide().steps;
            let follows = steps.iter().any(|step| matches!(step, Step::CompareFollow(Some(_))));
            assert_eq!(follows, owner == "b", "{me} on the timeline of {owner}, {leaders:?}, promoted: {is_promoted}");
        }
    }
}

#[test]
fn the_history_names_the_creators_of_the_leaders_timelines() {
    // The leaders in the history, the creator of the former timeline, the timeline now, and the leaders afterwards.
    type Row = (&'static [&'static str], Option<&'static str>, u32, &'static [&'static str]);
    let rows: [Row; 6] = [
        (&["b"], Some("a"), 3, &["a", "a"]),
        (&["b"], Some("c"), 3, &["c", "a"]),
        (&[], Some("c"), 3, &["c", "a"]),
        (&["b"], Some("b"), 3, &["b", "a"]),
        (&["b"], None, 3, &["b", "a"]),
        (&["b"], None, 2, &["a"]),
    ];
    for (before, creator, timeline, expected) in rows {
        let mut it = scenario("a", cluster().with(|view| view.history = history_of(before)).build()).running(true);
        it.seen.instance.monitor.as_mut().unwrap().timeline = Some(Timeline(timeline));
        it.memory.cluster.owner_before_promotion = creator.map(|name| (Timeline(2), name.into()));
        let lines = history_of(expected).unwrap().lines();
        (it.seen.done.renewal, it.seen.done.history) = (Some(LockOutcome::Kept), Some((lines, Some("now".into()))));
        let written = it
            .decide()
            .steps
            .into_iter()
            .find_map(|step| if let Step::WriteHistory(raw) = step { Some(History { raw }.lines()) } else { None });
        let leaders: Vec<String> = written.into_iter().flatten().filter_map(|line| line.new_leader).collect();
        assert_eq!(leaders, expected, "{before:?}, {creator:?}, {timeline}");
    }
}
