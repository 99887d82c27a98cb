//! Tests of the slots on each member, and of a standby's copies.

use super::*;
use pgherd_cluster::{SlotCopyUpdate, SlotState, SlotSync, Status, WantedSlot};

mod strangers;

fn configured(document: serde_json::Value) -> impl FnOnce(&mut Observation) {
    move |seen| seen.settings = Dynamic::from_document(document.as_object().unwrap()).0
}

fn with_feed() -> impl FnOnce(&mut Observation) {
    configured(json!({"slots": {"feed": {"database": "app", "plugin": "pgoutput"}, "keep": null}}))
}

pub(super) fn physical(name: &str) -> SlotState {
    SlotState { name: name.into(), restart_lsn: Some(Lsn(900)), ..SlotState::default() }
}

fn feed(at: u64) -> SlotState {
    SlotState {
        plugin: Some("pgoutput".into()),
        database: Some("app".into()),
        confirmed_flush_lsn: Some(Lsn(at)),
        ..physical("feed")
    }
}

/// The leader has published the positions of its slots.
fn published(builder: ClusterBuilder, at: u64) -> ClusterBuilder {
    builder.with(|view| {
        let slots = [("a", 900), ("b", 900), ("c", 900), ("feed", at), ("keep", 900)];
        view.status.slots = Some(slots.into_iter().map(|(name, at)| (name.to_owned(), Lsn(at))).collect());
    })
}

fn replica(view: ClusterView, slots: &[SlotState]) -> Scenario {
    let mut scenario = scenario("b", view).running(false).with(with_feed());
    scenario.seen.instance.monitor.as_mut().unwrap().slots = slots.to_vec();
    scenario
}

pub(super) fn sync_of(decision: &Decision) -> Option<&SlotSync> {
    decision.steps.iter().find_map(|step| if let Step::SyncSlots(sync) = step { Some(sync) } else { None })
}

pub(super) fn copy_update_of(decision: &Decision) -> Option<&SlotCopyUpdate> {
    decision.steps.iter().find_map(|step| if let Step::UpdateSlotCopies(update) = step { Some(update) } else { None })
}

fn written_status(decision: &Decision) -> Option<&Status> {
    decision.steps.iter().find_map(|step| if let Step::WriteStatus(status) = step { Some(status) } else { None })
}

fn names(sync: Option<&SlotSync>) -> Vec<&str> {
    sync.into_iter().flat_map(|sync| &sync.wanted).map(|slot| slot.name.as_str()).collect()
}

#[test]
fn the_leader_creates_all_slots_and_publishes_them_soon() {
    let mut scenario = scenario("a", cluster().build()).running(true).with(with_feed());
    let decision = scenario.play(&[kept]);
    assert_eq!(names(sync_of(&decision)), ["b", "c", "feed", "keep"]);
    assert!(!sync_of(&decision).unwrap().has_other_leader);
    assert_eq!(decision.wake_after_ms, Some(100));
    // A slot that could not be created is tried again later.
    scenario.memory = decision.memory;
    let decision = scenario.play(&[]);
    assert_eq!((names(sync_of(&decision)).len(), decision.wake_after_ms), (4, Some(1_000)));
}

#[test]
fn a_standby_copies_a_logical_slot_that_the_leader_has() {
    let others = [physical("a"), physical("c"), physical("keep")];
    let mut scenario = replica(cluster().build(), &others);
    let decision = scenario.play(&[follows]);
    assert_eq!(task_of(&decision), None, "where it stands is not known yet: {:?}", decision.steps);
    let mut scenario = replica(published(cluster(), 950).build(), &others);
    let decision = scenario.play(&[follows]);
    let Some(Task::CopySlots { leader, slots }) = task_of(&decision) else { panic!("{:?}", decision.steps) };
    assert_eq!((leader.member.as_deref(), slots.len()), (Some("a"), 1));
    assert_eq!(decision.reason.to_string(), "Copying logical slots ['feed'] from the primary");
    // After one attempt it waits for `loop_wait`.
    scenario.memory = decision.memory.clone();
    let task = Task::CopySlots { leader: leader.clone(), slots: slots.clone() };
    scenario.seen.ended = Some(EndedTask { task, outcome: TaskOutcome::Done, progress: None });
    let receiver = pgherd_cluster::WalReceiver { status: Some("streaming".into()), ..Default::default() };
    scenario.seen.instance.monitor.as_mut().unwrap().receiver = Some(receiver);
    let decision = scenario.decide();
    assert_eq!((task_of(&decision), decision.wake_after_ms), (None, Some(10_000)));
    scenario.seen.ended = None;
    scenario.memory = decision.memory;
    scenario.seen.now_ms += 10_000;
    assert!(matches!(task_of(&scenario.decide()), Some(Task::CopySlots { .. })));
}

#[test]
fn standbys_restart_for_a_new_slot_one_after_the_other() {
    // This member, the state of the other standby, its tags, and the seconds after which this member restarts.
    for (me, other, state, tags, expected) in [
        ("b", "c", "streaming", json!({}), 0),
        ("c", "b", "streaming", json!({}), 20),
        ("c", "b", "starting", json!({}), 50),
        ("c", "b", "streaming", json!({"nofailover": true}), 0),
    ] {
        let members =
            cluster().member_field(other, "replication_state", json!(state)).member_field(other, "tags", tags);
        let mut scenario = scenario(me, published(members, 950).build()).running(false).with(with_feed());
        let monitor = scenario.seen.instance.monitor.as_mut().unwrap();
        monitor.slots = ["a", other, "keep"].map(physical).into();
        monitor.receiver = Some(pgherd_cluster::WalReceiver { status: Some("streaming".into()), ..Default::default() });
        follows(&mut scenario.seen.done);
        let restarts = (0..100).step_by(10).find(|_| {
            let decision = scenario.decide();
            let copies = matches!(task_of(&decision), Some(Task::CopySlots { .. }));
            scenario.memory = decision.memory;
            scenario.seen.now_ms += 10_000;
            copies
        });
        assert_eq!(restarts, Some(expected), "{me} beside {other}, {state}");
    }
}

#[test]
fn a_standby_does_not_keep_restarting_for_a_copy_that_does_not_last() {
    let others = [physical("a"), physical("c"), physical("keep")];
    let mut scenario = replica(published(cluster(), 950).build(), &others);
    let receiver = pgherd_cluster::WalReceiver { status: Some("streaming".into()), ..Default::default() };
    scenario.seen.instance.monitor.as_mut().unwrap().receiver = Some(receiver);
    follows(&mut scenario.seen.done);
    let (mut restarts, mut reports) = (Vec::new(), 0);
    for minute in 0..130 {
        let decision = scenario.decide();
        reports += format!("{decision:?}").matches("still has no usable copy").count();
        let copy = task_of(&decision).filter(|task| matches!(task, Task::CopySlots { .. })).cloned();
        restarts.extend(copy.as_ref().map(|_| minute));
        let outcome = TaskOutcome::Started(pgherd_cluster::StartOutcome::Running);
        scenario.seen.ended = copy.map(|task| EndedTask { task, outcome, progress: None });
        scenario.memory = decision.memory;
        scenario.seen.now_ms += 60_000;
    }
    assert_eq!((restarts, reports), (vec![0, 2, 4, 65, 126], 3));

    // The slot of another leader may be usable.
    scenario.memory.slots.copy_restarts.get_mut("feed").unwrap().leader = Some("c".into());
    assert!(matches!(task_of(&scenario.decide()), Some(Task::CopySlots { .. })));
}

#[test]
fn no_copy_is_made_where_none_is_wanted() {
    let others = [physical("a"), physical("c"), physical("keep")];
    let view = || published(cluster(), 950).build();
    let changes: [fn(&mut Observation); 4] = [
        |seen| seen.node.tags = serde_json::from_value(json!({"nofailover": true})).unwrap(),
        |seen| seen.node.tags = serde_json::from_value(json!({"nostream": true})).unwrap(),
        |seen| seen.settings.use_slots = false,
        |seen| {
            seen.settings.failsafe_mode = true;
            seen.failsafe_peer = Some(super::failsafe::request_of_a(seen.now_ms - 1));
        },
    ];
    for (i, change) in changes.into_iter().enumerate() {
        let decision = replica(view(), &others).with(change).play(&[follows]);
        assert_eq!(task_of(&decision), None, "{i}: {:?}", decision.steps);
    }
}

#[test]
fn a_copy_is_advanced_to_the_replayed_position_and_checked() {
    let slots = [physical("a"), physical("c"), physical("keep"), feed(800)];
    let mut scenario = replica(published(cluster(), 5000).build(), &slots);
    scenario.seen.instance.unready_slots.insert("feed".into());
    let decision = scenario.play(&[follows]);
    let update = copy_update_of(&decision).unwrap();
    assert_eq!((update.advance[0].to, update.advance[0].database.as_str()), (Lsn(1000), "app"));
    assert_eq!((update.unready.as_slice(), update.carrier.as_str()), (&["feed".to_owned()][..], "b"));
    assert_eq!(sync_of(&decision), None);
    // At the same position and usable: nothing to do.
    let slots = [physical("a"), physical("c"), physical("keep"), feed(1000)];
    let decision = replica(published(cluster(), 5000).build(), &slots).play(&[follows]);
    assert_eq!(copy_update_of(&decision), None);
    // It can no longer be advanced: it is copied again.
    let mut scenario = replica(published(cluster(), 5000).build(), &slots);
    scenario.seen.instance.broken_slots.insert("feed".into());
    assert!(matches!(task_of(&scenario.play(&[follows])), Some(Task::CopySlots { .. })));
}

#[test]
fn the_slot_of_the_topmost_cascading_member_holds_back_vacuum() {
    let view = published(cluster().member_field("c", "tags", json!({})), 950).build();
    let slots = [physical("a"), physical("c"), physical("keep"), feed(800)];
    let mut scenario = replica(view, &slots);
    scenario.seen.node.tags = serde_json::from_value(json!({"replicatefrom": "c"})).unwrap();
    scenario.seen.instance.unready_slots.insert("feed".into());
    assert_eq!(copy_update_of(&scenario.play(&[follows])).unwrap().carrier, "c");
    // A standby below a member that does not stream has no logical slots.
    let view = published(cluster().member_field("c", "tags", json!({"nostream": true})), 950).build();
    let mut scenario = replica(view, &slots);
    scenario.seen.node.tags = serde_json::from_value(json!({"replicatefrom": "c"})).unwrap();
    let decision = scenario.play(&[follows]);
    assert!(!names(sync_of(&decision)).contains(&"feed"), "{:?}", decision.steps);
}

fn feedback(decision: &Decision) -> Option<bool> {
    decision.steps.iter().find_map(|step| if let Step::ForceFeedback(on) = step { Some(*on) } else { None })
}

#[test]
fn feedback_is_forced_for_logical_slots_here_and_further_down_the_cascade() {
    let mut scenario = replica(published(cluster(), 950).build(), &[]);
    let decision = scenario.play(&[follows]);
    assert_eq!((feedback(&decision), &decision.steps[0]), (Some(true), &Step::ForceFeedback(true)));
    scenario.memory = decision.memory;
    assert_eq!(feedback(&scenario.decide()), None, "once is enough");
    scenario.seen.settings.slots.clear();
    assert_eq!(feedback(&scenario.decide()), Some(false));
    let with_tags = |tags: serde_json::Value, view: ClusterBuilder| {
        let mut scenario = replica(published(view, 950).build(), &[]);
        scenario.seen.node.tags = serde_json::from_value(tags).unwrap();
        feedback(&scenario.play(&[follows]))
    };
    assert_eq!(with_tags(json!({"nofailover": true}), cluster()), Some(false));
    let below = cluster().member_field("c", "tags", json!({"replicatefrom": "b"}));
    assert_eq!(with_tags(json!({"nofailover": true}), below), Some(true), "the feedback of c passes through b");
    // Also before a start: the first feedback of a standby counts.
    let mut down = super::scenario("b", cluster().build()).stopped("shut down in recovery").with(with_feed());
    let decision = down.play(&[|done| done.divergence = Some(pgherd_cluster::Divergence::Consistent)]);
    assert!(matches!(task_of(&decision), Some(Task::Start { .. })), "{:?}", decision.steps);
    assert_eq!(decision.steps.first(), Some(&Step::ForceFeedback(true)), "{:?}", decision.steps);
}

#[test]
fn a_promotion_warns_about_logical_slots_that_may_be_unusable() {
    let mut scenario = scenario("b", cluster().leader("b").build()).running(false);
    scenario.seen.instance.unready_slots.insert("feed".into());
    let decision = scenario.play(&[kept]);
    assert!(matches!(task_of(&decision), Some(Task::Promote { .. })));
    let text = "Logical replication slots that might be unsafe to use after promote: {'feed'}";
    assert!(decision.notes.iter().any(|note| note.text == text), "{:?}", decision.notes);
}

#[test]
fn slots_for_failover_are_neither_published_nor_copied() {
    let mut scenario = scenario("a", cluster().build()).running(true);
    let slots = vec![physical("b"), SlotState { is_failover: true, ..feed(900) }];
    scenario.seen.instance.monitor.as_mut().unwrap().slots = slots;
    let decision = scenario.play(&[kept]);
    let positions = written_status(&decision).and_then(|status| status.slots.clone());
    assert_eq!(positions.unwrap().into_keys().collect::<Vec<_>>(), ["a", "b"]);
    let slots = [physical("a"), physical("c"), physical("keep"), SlotState { is_synced: true, ..feed(800) }];
    let decision = replica(published(cluster(), 950).build(), &slots).play(&[follows]);
    assert_eq!((task_of(&decision), copy_update_of(&decision), sync_of(&decision)), (None, None, None));
}

/// The leader does not publish such a slot, so copies that were made before are not advanced any more.
#[test]
fn a_permanent_slot_that_postgresql_synchronises_is_reported_once() {
    let mut scenario = scenario("a", cluster().build()).running(true).with(with_feed());
    for (is_failover, is_news) in [(false, false), (true, true), (true, false), (false, false), (true, true)] {
        scenario.seen.instance.monitor.as_mut().unwrap().slots = vec![SlotState { is_failover, ..feed(900) }];
        scenario.seen.done = StepOutcomes::default();
        let decision = scenario.play(&[kept]);
        let is_reported = decision.notes.iter().any(|note| note.text.contains("Remove it from `slots`"));
        assert_eq!(is_reported, is_news, "{:?}", decision.notes);
        scenario.memory = decision.memory;
    }
}

#[test]
fn invalid_permanent_slots_are_reported() {
    let slots = json!({"slots": {
        "Wrong": null, "odd": "text", "half": {"type": "logical", "database": "app"},
        "c": {"database": "app", "plugin": "pgoutput"}, "b": null, "far": {"cluster_type": "standby"}
    }});
    let mut scenario = scenario("a", cluster().build()).running(true).with(configured(slots));
    let decision = scenario.play(&[kept]);
    assert_eq!(names(sync_of(&decision)), ["b", "c", "far"]);
    let wanted = &sync_of(&decision).unwrap().wanted;
    assert!(wanted.iter().all(|slot: &WantedSlot| slot.logical.is_none()), "{wanted:?}");
    for text in [
        "Invalid permanent replication slot name 'Wrong'",
        "Bad value for slot 'odd' in permanent_slots: \"text\"",
        "Bad value for slot 'half' in permanent_slots",
        "is conflicting with physical replication slot for cluster member",
    ] {
        assert!(decision.notes.iter().any(|note| note.text.contains(text)), "{text}: {:?}", decision.notes);
    }
}

#[test]
fn a_standby_cluster_keeps_its_own_physical_slots_only() {
    let document = json!({
        "standby_cluster": {"host": "far"},
        "slots": {
            "feed": {"database": "app", "plugin": "pgoutput"}, "here": {"cluster_type": "standby"},
            "there": {"cluster_type": "primary"}, "both": null
        }
    });
    let mut scenario = scenario("b", cluster().build()).running(false).with(configured(document));
    let decision = scenario.play(&[follows]);
    assert_eq!(names(sync_of(&decision)), ["a", "both", "c", "here"]);
    assert_eq!(feedback(&decision), Some(false));
}

#[test]
fn each_leader_measures_the_absence_of_members_itself() {
    let mut view = published(cluster(), 950);
    view = view.with(|view| view.status.retain_slots = Some(vec!["a".into(), "gone".into()]));
    let slots = vec![physical("b"), physical("c"), physical("gone")];
    let mut leader = scenario("a", view.clone().build()).running(true);
    leader.seen.instance.monitor.as_mut().unwrap().slots = slots;
    let retained = |decision: &Decision| written_status(decision).and_then(|status| status.retain_slots.clone());
    let decision = leader.play(&[kept]);
    assert_eq!(retained(&decision).unwrap(), ["a", "b", "c", "gone"]);
    leader.memory = decision.memory;
    leader.seen.now_ms += 1_800_001;
    let decision = leader.decide();
    assert_eq!(retained(&decision).unwrap(), ["a", "b", "c"]);
    let text = "Replication slot 'gone' for absent cluster member is expired after 1800 sec.";
    assert!(decision.notes.iter().any(|note| note.text == text), "{:?}", decision.notes);
    // While another member leads, this one forgets the absences.
    let mut follower = scenario("b", view.build()).running(false);
    follower.memory.slots.last_seen_ms.insert("gone".into(), 1);
    assert!(follower.play(&[follows]).memory.slots.last_seen_ms.is_empty());
}

/// One cycle with many members and slots.
#[test]
fn a_decision_about_slots_scales() {
    let cluster = |members: usize, slots: usize, me: &str, leads: bool| {
        let names: Vec<String> = (0..members).map(|i| format!("m{i:04}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let value = |i: usize| match i % 2 {
            0 => json!({"type": "physical"}),
            _ => json!({"database": "app", "plugin": "pgoutput"}),
        };
        let configured_slots: Map<_, _> = (0..slots).map(|i| (format!("s{i:05}"), value(i))).collect();
        let present = |i: usize| {
            let (database, plugin) = ((i % 2 == 1).then(|| "app".into()), (i % 2 == 1).then(|| "pgoutput".into()));
            SlotState { database, plugin, confirmed_flush_lsn: Some(Lsn(900)), ..physical(&format!("s{i:05}")) }
        };
        let view = ClusterBuilder::new(&names).with(|view| {
            view.status.slots = Some((0..slots).map(|i| (format!("s{i:05}"), Lsn(900))).collect());
        });
        let view = names
            .iter()
            .skip(2)
            .fold(view, |view, name| view.member_field(name, "tags", json!({"replicatefrom": names[1]})));
        let mut scenario =
            scenario(me, view.build()).running(leads).with(configured(json!({"slots": configured_slots})));
        scenario.seen.instance.monitor.as_mut().unwrap().slots = (0..slots).map(present).collect();
        scenario
    };
    for (me, leads) in [("m0000", true), ("m0001", false), ("m0002", false)] {
        let decided = |scenario: &Scenario| decide(&scenario.seen, &scenario.memory);
        pgherd_testing::growth::expect_linear(300, |slots| cluster(5, slots, me, leads), decided);
        pgherd_testing::growth::expect_linear(10, |members| cluster(members, 1000, me, leads), decided);
    }
}
