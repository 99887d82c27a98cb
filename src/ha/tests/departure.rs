//! Members that leave, and what the leader forgets about them.

use super::slots::{physical, sync_of};
use super::*;
use pgherd_cluster::{SlotState, Status, WalSender};

fn with_request(kind: RequestKind) -> impl FnOnce(&mut Observation) {
    |seen| seen.requests = vec![OperatorRequest { id: 9, kind }]
}

/// The answer to the request: the text, and whether it is a refusal.
fn reply(decision: &Decision) -> Option<(&str, bool)> {
    let reply = |step| if let &Step::Reply { id: 9, ref reply } = step { Some(reply) } else { None };
    Some(match decision.steps.iter().find_map(reply)? {
        Reply::Ok(text) => (text.as_str(), false),
        Reply::Refused(why) => (why.as_str(), true),
    })
}

/// `a` leads `b`; `c` and `d` are gone, and their slots are retained. The request is about `c`.
fn leader(names: &[&str]) -> Scenario {
    let view = ClusterBuilder::new(names)
        .with(|view| {
            let kept = ["a", "b", "c", "d"].map(str::to_owned).to_vec();
            view.status = Status { retain_slots: Some(kept), ..Status::default() };
        })
        .build();
    let mut scenario = scenario("a", view).running(true).with(with_request(RequestKind::Forget("c".into())));
    scenario.seen.instance.monitor.as_mut().unwrap().slots = ["b", "c", "d"].map(physical).to_vec();
    scenario
}

#[test]
fn the_leader_drops_only_the_slot_of_the_forgotten_member() {
    let mut scenario = leader(&["a", "b"]);
    let first = scenario.decide();
    let Some(Step::RenewLeader(Some(status))) = first.steps.last() else { panic!("{:?}", first.steps) };
    assert_eq!(status.retain_slots.as_deref(), Some(&["a", "b", "d"].map(str::to_owned)[..]));
    scenario.seen.view.edit().unwrap().status = status.clone();
    let decision = scenario.play(&[kept]);
    let wanted: Vec<&str> = sync_of(&decision).unwrap().wanted.iter().map(|slot| slot.name.as_str()).collect();
    assert_eq!((wanted, reply(&decision)), (vec!["b", "d"], None));
    assert_eq!(decision.wake_after_ms, Some(50), "it checks soon whether the slot is gone");

    scenario.memory = decision.memory;
    scenario.seen.done = StepOutcomes::default();
    scenario.seen.instance.monitor.as_mut().unwrap().slots.retain(|slot| slot.name != "c");
    assert_eq!(reply(&scenario.decide()), Some(("forgotten", false)));
}

#[test]
fn a_configured_slot_stays() {
    let mut scenario = leader(&["a", "b"]).with(|seen| {
        seen.settings = Dynamic::from_document(json!({"slots": {"c": {"type": "physical"}}}).as_object().unwrap()).0;
    });
    assert_eq!(reply(&scenario.decide()), Some(("forgotten", false)));
    let decision = scenario.play(&[kept]);
    let drops = sync_of(&decision).is_some_and(|sync| sync.wanted.iter().all(|slot| slot.name != "c"));
    assert!(!drops, "{:?}", decision.steps);
}

#[test]
fn a_member_that_may_be_alive_is_not_forgotten() {
    let refusal = |scenario: Scenario| match reply(&scenario.decide()) {
        Some((text, true)) => text.to_owned(),
        other => panic!("not refused: {other:?}"),
    };
    assert!(refusal(leader(&["a", "b", "c"])).contains("key is still in the DCS"));
    let streams = leader(&["a", "b"]).with(|seen| {
        let sender = WalSender { application_name: "C".into(), ..WalSender::default() };
        seen.instance.monitor.as_mut().unwrap().senders = vec![sender];
    });
    assert!(refusal(streams).contains("still replicates"));
    let active = leader(&["a", "b"]).with(|seen| {
        seen.instance.monitor.as_mut().unwrap().slots = vec![SlotState { is_active: true, ..physical("c") }];
    });
    assert!(refusal(active).contains("still replicates"));
    assert!(refusal(leader(&["a", "b"]).with(|seen| seen.settings.pause = true)).contains("maintenance mode"));
    let own = leader(&["a", "b"]).with(with_request(RequestKind::Forget("A".into())));
    assert!(refusal(own).contains("leads"));
    let follower = scenario("b", cluster().build()).running(false).with(with_request(RequestKind::Forget("c".into())));
    assert!(refusal(follower).contains("only the leader"));
}

#[test]
fn a_strict_leader_gives_up_the_forgotten_synchronous_standby() {
    let mut scenario = leader(&["a"]).with(|seen| {
        seen.settings.synchronous_mode = pgherd_config::SynchronousMode::Priority;
        seen.settings.synchronous_mode_strict = true;
        seen.instance.monitor.as_mut().unwrap().synchronous_standby_names = "2 (c,d)".into();
        let voters = ["c", "d"].map(MemberName::from).to_vec();
        let version = Some(pgherd_cluster::Version::new(7));
        seen.view.edit().unwrap().sync = SyncState { leader: Some("a".into()), voters, quorum: 0, version };
    });
    let decision = scenario.play_until(kept);
    assert_eq!(written_sync(&decision).map(|state| state.voters.as_slice()), Some(&["d".into()][..]));
    scenario.seen.requests.clear();
    assert_eq!(written_sync(&scenario.decide()), None, "without the request, both may take over");
}

#[test]
fn a_member_leaves_unless_it_leads_others() {
    let ask = |me: &str, view: ClusterView, pause: bool| {
        let scenario = scenario(me, view).running(me == "a").with(with_request(RequestKind::Leave));
        let decision = scenario.with(|seen| seen.settings.pause = pause).decide();
        let leaves = decision.steps.contains(&Step::Leave);
        (leaves, reply(&decision).map(|(_, is_refused)| is_refused))
    };
    assert_eq!(ask("b", cluster().build(), false), (true, Some(false)));
    assert_eq!(ask("a", cluster().build(), false), (false, Some(true)));
    assert_eq!(ask("b", cluster().build(), true), (false, Some(true)), "its server would run on without an agent");
    assert_eq!(ask("a", ClusterBuilder::new(&["a"]).build(), false), (true, Some(false)), "the last one");
}
