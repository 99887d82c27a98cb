//! Tests of failsafe mode: when a primary continues without the DCS, and what a member does after it has agreed.

use std::collections::BTreeMap;

use super::*;
use pgherd_cluster::SlotState;
use pgherd_config::SynchronousMode;

/// The request of primary `a` at this time.
pub(super) fn request_of_a(at_ms: u64) -> FailsafePeer {
    FailsafePeer {
        name: "a".into(),
        conn_url: "postgres://10.0.0.1:5432/postgres".into(),
        api_url: "http://10.0.0.1:8008/patroni".into(),
        slots: Some(BTreeMap::from([("a".to_owned(), Lsn(990)), ("kept".to_owned(), Lsn(950))])),
        ttl_ms: None,
        at_ms,
    }
}

/// Primary `a` has sent its request to this replica five seconds ago.
fn promised(seen: &mut Observation) {
    seen.settings.failsafe_mode = true;
    seen.failsafe_peer = Some(request_of_a(95_000));
}

fn without_dcs(seen: &mut Observation) {
    seen.view = Snapshot::Unreachable("refused".into());
}

#[test]
fn a_primary_without_dcs_continues_while_all_members_accept_it() {
    let lost = |seen: &mut Observation| {
        seen.view = Snapshot::Unreachable("refused".into());
        seen.settings.failsafe_mode = true;
        seen.failsafe = ["a", "b", "c"].map(|name| (name.into(), format!("http://{name}"))).into();
    };
    let answers = |b: Option<&str>| {
        let b = b.map(str::to_owned);
        move |done: &mut StepOutcomes| done.failsafe = Some([("b".into(), b.clone()), ("c".into(), None)].into())
    };
    let all = answers(None);
    let decision = scenario("a", cluster().build()).running(true).with(lost).decide();
    let [Step::AskFailsafe(asked)] = &decision.steps[..] else { panic!("{:?}", decision.steps) };
    assert_eq!(asked.keys().map(|name| name.as_str()).collect::<Vec<_>>(), ["b", "c"]);

    let decided = |change: &dyn Fn(&mut StepOutcomes)| {
        let mut seen = scenario("a", cluster().build()).running(true).with(lost);
        change(&mut seen.seen.done);
        seen.decide()
    };
    let decision = decided(&all);
    assert_eq!(decision.steps, [Step::LeadByFailsafe]);
    assert!(decision.reason.to_string().starts_with("continue to run as a leader because failsafe mode"));

    let decision = decided(&answers(Some("timed out")));
    assert_eq!(decision.reason.to_string(), "demoted self because DCS is not accessible and I was a leader");
    assert!(decision.notes.iter().any(|note| note.text.contains("b does not accept us as the leader: timed out")));

    // The failsafe topology does not contain this member, or there is none.
    for others in [vec!["b"], vec![]] {
        let uncounted = |seen: &mut Observation| {
            lost(seen);
            seen.failsafe = others.iter().map(|name| ((*name).into(), String::new())).collect();
        };
        let decision = scenario("a", cluster().build()).running(true).with(uncounted).decide();
        assert!(matches!(task_of(&decision), Some(Task::Stop { .. })));
    }
}

#[test]
fn a_primary_tries_the_dcs_again_while_its_lease_runs_and_a_standby_keeps_up() {
    let silent = || PeerAnswer::Unreachable("no answer".into());
    let mut promoted = answer(0);
    if let PeerAnswer::Answered { in_recovery, .. } = &mut promoted {
        *in_recovery = false;
    }
    let faults: [fn(&mut Observation); 3] = [
        without_dcs,
        |seen| seen.done.renewal = Some(LockOutcome::Unreachable("no answer".into())),
        |seen| {
            without_dcs(seen);
            seen.settings.failsafe_mode = true;
            seen.failsafe = [("a".into(), String::new())].into();
            seen.done.failsafe = Some([("b".into(), Some("no answer".into()))].into());
        },
    ];
    for (case, left_ms, b, c, goes_on) in [
        ("a replica's host is lost", 5_000, silent(), answer(1000), true),
        ("the rest is needed for the shutdown", 900, answer(1000), answer(1000), false),
        ("the leader is cut off", 5_000, silent(), silent(), false),
        ("the standbys fall behind", 5_000, silent(), answer(800), false),
        ("another member was promoted", 5_000, promoted, answer(1000), false),
    ] {
        for fault in faults {
            let view = cluster().build();
            let members = view.members.iter().map(|it| (it.name.clone(), it.clone())).collect();
            let mut it = scenario("a", view).running(true).with(fault).remembering(|it| it.cluster.members = members);
            it.seen.settings.maximum_lag_on_failover_bytes = 100;
            (it.seen.leads_until_ms, it.seen.awaits_dcs_until_ms) = (Some(115_000), Some(100_000 + left_ms));
            it.seen.done.peers = Some([("b".into(), b.clone()), ("c".into(), c.clone())].into());
            let decision = it.decide();
            assert_eq!(task_of(&decision).is_none(), goes_on, "{case}: {}", decision.reason);
            assert_eq!(decision.wake_after_ms == Some(200), goes_on, "{case}");
        }
    }
}

/// The primary `a` in failsafe mode, accepted by all members.
fn accepted() -> Scenario {
    let lost = |seen: &mut Observation| {
        without_dcs(seen);
        seen.settings.failsafe_mode = true;
        seen.failsafe = topology(&["a", "b", "c"]);
        seen.done.failsafe = Some([("b".into(), None), ("c".into(), None)].into());
    };
    scenario("a", cluster().build()).running(true).with(lost)
}

#[test]
fn a_primary_without_dcs_advances_the_slots_of_cascading_members() {
    let at = |name: &str| SlotState { name: name.into(), restart_lsn: Some(Lsn(900)), ..SlotState::default() };
    let reported = |seen: &mut Observation| {
        seen.done.failsafe_positions = [("b".into(), Lsn(980)), ("c".into(), Lsn(977))].into();
        seen.instance.monitor.as_mut().unwrap().slots = vec![at("b"), at("c"), at("kept")];
    };
    let known = |from: serde_json::Value| {
        let view = cluster().member_field("c", "tags", json!({"replicatefrom": from})).build();
        move |memory: &mut Memory| {
            memory.cluster.members = view.members.iter().map(|m| (m.name.clone(), m.clone())).collect();
        }
    };
    let decision = accepted().with(reported).remembering(known(json!("b"))).decide();
    let [Step::LeadByFailsafe, Step::SyncSlots(sync)] = &decision.steps[..] else { panic!("{:?}", decision.steps) };
    let moved: Vec<_> = sync.wanted.iter().map(|slot| (slot.name.as_str(), slot.advance_to)).collect();
    assert_eq!((moved, sync.may_drop), (vec![("c", Some(Lsn(977)))], false));
    // A member that should stream from this one advances its slot itself, even when it is disconnected for a moment.
    for from in [json!("a"), json!(null)] {
        assert_eq!(accepted().with(reported).remembering(known(from)).decide().steps, [Step::LeadByFailsafe]);
    }
    let off = |seen: &mut Observation| seen.settings.use_slots = false;
    let decision = accepted().with(reported).with(off).remembering(known(json!("b"))).decide();
    assert_eq!(decision.steps, [Step::LeadByFailsafe]);
}

#[test]
fn a_watchdog_that_an_earlier_agent_has_armed_is_still_served() {
    let idle = |seen: &mut Observation| seen.watchdog = Watchdog::Idle;
    let decision = accepted().with(idle).decide();
    assert!(decision.again && decision.steps == [Step::ActivateWatchdog], "{:?}", decision.steps);
    let decision = accepted().with(idle).with(|seen| seen.done.watchdog = Some(true)).decide();
    assert_eq!(decision.steps, [Step::LeadByFailsafe]);
    let decision = accepted().with(idle).with(|seen| seen.done.watchdog = Some(false)).decide();
    assert!(matches!(task_of(&decision), Some(Task::Stop { .. })), "{:?}", decision.steps);
}

#[test]
fn a_promise_is_kept_even_when_the_leader_key_was_just_created() {
    let promised = |seen: &mut Observation| {
        seen.settings.failsafe_mode = true;
        seen.failsafe_peer = Some(request_of_a(95_000));
        seen.done.acquire = Some(LockOutcome::Kept);
    };
    let decision = scenario("b", cluster().unlocked().build()).running(false).with(promised).play(&[follows]);
    assert!(decision.steps.contains(&Step::ReleaseLeader(None)), "{:?}", decision.steps);
    assert!(!matches!(task_of(&decision), Some(Task::Promote { .. })));
}

#[test]
fn a_promised_primary_is_followed_when_the_dcs_knows_no_leader() {
    let unlocked = || cluster().unlocked().member_field("a", "conn_url", json!("postgres://old:1/postgres"));
    let first = scenario("b", unlocked().build()).running(false).with(promised).decide();
    let [Step::CompareFollow(Some(upstream))] = &first.steps[..] else { panic!("{:?}", first.steps) };
    assert_eq!(upstream.host.as_deref(), Some("10.0.0.1"), "the address in its request, not the published one");
    let decision = scenario("b", unlocked().build()).running(false).with(promised).play(&[follows]);
    let following = "no action. I am (b), a secondary, and following a leader (a)";
    assert_eq!((decision.rule, decision.reason.to_string().as_str()), (610, following));
    // Its member key may have expired.
    let gone = unlocked().with(|view| view.members.retain(|member| *member.name != *"a"));
    let first = scenario("b", gone.build()).running(false).with(promised).decide();
    assert!(matches!(&first.steps[..], [Step::CompareFollow(Some(upstream))] if upstream.port == Some(5432)));
    // The memory contains only what the DCS reports.
    let stranger = cluster().unlocked().build();
    let decision = scenario("b", stranger).running(false).with(promised).play(&[follows]);
    assert_eq!(decision.memory.cluster.former_leader, None);
}

#[test]
fn a_promise_ends_after_its_ttl_and_yields_to_a_leader() {
    let old = |seen: &mut Observation| seen.failsafe_peer = Some(request_of_a(70_000));
    let seen = scenario("b", cluster().unlocked().build()).running(false).with(promised).with(old);
    assert!(matches!(seen.decide().steps[..], [Step::AskPeers(_)]), "{:?}", seen.decide().steps);
    let lost = scenario("b", cluster().build()).running(false).with(promised).with(old).with(without_dcs);
    assert_eq!(lost.decide().steps, []);
    let locked = scenario("b", cluster().leader("c").build()).running(false).with(promised).play(&[follows]);
    assert!(locked.reason.to_string().ends_with("following a leader (c)"), "{}", locked.reason);
    // A primary has given no promise.
    let primary = scenario("b", cluster().unlocked().build()).running(true).with(promised).decide();
    assert!(primary.steps.contains(&Step::AcquireLeader), "{:?}", primary.steps);
}

/// The primary without the DCS relies on the promise, and on the `ttl` that it knows.
#[test]
fn a_promise_outlives_a_change_of_ttl_or_failsafe_mode() {
    let off = |seen: &mut Observation| seen.settings.failsafe_mode = false;
    let short = |seen: &mut Observation| {
        seen.settings.ttl = std::time::Duration::from_secs(4);
        seen.failsafe_peer.as_mut().unwrap().ttl_ms = Some(30_000);
    };
    for change in [off as fn(&mut Observation), short] {
        let decision = scenario("b", cluster().unlocked().build()).running(false).with(promised).with(change).decide();
        let races = |step: &Step| matches!(step, Step::AskPeers(_) | Step::AcquireLeader);
        assert!(!decision.steps.iter().any(races), "{:?}", decision.steps);
    }
    // If the primary relies on a shorter time, the promise still lasts for the local `ttl`.
    let long = |seen: &mut Observation| seen.failsafe_peer.as_mut().unwrap().ttl_ms = Some(1_000);
    let decision = scenario("b", cluster().unlocked().build()).running(false).with(promised).with(long).decide();
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::AskPeers(_))), "{:?}", decision.steps);
}

#[test]
fn a_standby_without_dcs_follows_the_promised_primary_if_it_does_not_stream() {
    let alone = || scenario("b", cluster().build()).running(false).with(promised).with(without_dcs);
    let changed = |done: &mut StepOutcomes| done.follow = Some(FollowChange::Reload);
    let decision = alone().play(&[changed]);
    let [Step::Follow(Some(upstream))] = &decision.steps[..] else { panic!("{:?}", decision.steps) };
    assert_eq!(
        (upstream.host.as_deref(), decision.reason.to_string().as_str()),
        (Some("10.0.0.1"), "DCS is not accessible")
    );
    assert_eq!(decision.memory.rewind, RewindState::Check, "as soon as the DCS knows a leader");
    assert_eq!(alone().play(&[follows]).steps, []);
    assert_eq!(alone().play(&[|done| done.follow = Some(FollowChange::Restart)]).steps, [], "it is not restarted");

    let streams = |seen: &mut Observation| {
        let receiver = pgherd_cluster::WalReceiver { status: Some("streaming".into()), ..Default::default() };
        seen.instance.monitor.as_mut().unwrap().receiver = Some(receiver);
    };
    let changes: [fn(&mut Observation); 4] = [
        streams,
        |seen| seen.node.tags = serde_json::from_value(json!({"nostream": true})).unwrap(),
        |seen| seen.node.tags = serde_json::from_value(json!({"replicatefrom": "c"})).unwrap(),
        |seen| seen.settings.pause = true,
    ];
    for (i, change) in changes.into_iter().enumerate() {
        assert_eq!(alone().with(change).decide().steps, [], "{i}");
    }
    // The DCS has last named another leader, or a comparison with the leader is pending.
    let another = alone().remembering(|memory| memory.cluster.former_leader = Some("c".into()));
    assert_eq!(another.decide().steps, []);
    let open = alone().remembering(|memory| memory.rewind = RewindState::Check);
    assert_eq!(open.decide().steps, []);
}

/// Between two leader keys a standby has no upstream, and it must compare the histories before it gets one again.
#[test]
fn a_standby_without_dcs_follows_the_primary_that_it_followed_before() {
    let follows_again = |timeline: u32, owner: &str, rewind: RewindState| {
        let owner = Some((Timeline(timeline), owner.into()));
        let change = |memory: &mut Memory| (memory.rewind, memory.cluster.timeline_owner) = (rewind, owner);
        let alone = scenario("b", cluster().build()).running(false).with(promised).with(without_dcs);
        matches!(&alone.remembering(change).decide().steps[..], [Step::CompareFollow(Some(_))])
    };
    assert!(follows_again(1, "a", RewindState::Check));
    assert!(!follows_again(1, "b", RewindState::Check), "it was a primary itself");
    assert!(!follows_again(2, "a", RewindState::Check), "this is not its present timeline");
    assert!(!follows_again(1, "a", RewindState::Need), "it has diverged");
}

#[test]
fn slots_advance_to_the_positions_of_the_promised_primary() {
    let at = |name: &str, at: u64| SlotState { name: name.into(), restart_lsn: Some(Lsn(at)), ..SlotState::default() };
    let feed = SlotState {
        plugin: Some("pgoutput".into()),
        database: Some("app".into()),
        confirmed_flush_lsn: Some(Lsn(800)),
        ..at("feed", 700)
    };
    let slots = |seen: &mut Observation| {
        let document = json!({"failsafe_mode": true, "slots": {
            "feed": {"database": "app", "plugin": "pgoutput"}, "kept": null, "more": {"database": "app", "plugin": "x"},
        }, "ignore_slots": [{"name": "theirs"}]});
        seen.settings = Dynamic::from_document(document.as_object().unwrap()).0;
        let reported = seen.failsafe_peer.as_mut().unwrap().slots.as_mut().unwrap();
        reported.extend([("feed", 5000), ("more", 800), ("theirs", 800)].map(|(name, at)| (name.to_owned(), Lsn(at))));
        let streaming = pgherd_cluster::WalReceiver { status: Some("streaming".into()), ..Default::default() };
        let monitor = seen.instance.monitor.as_mut().unwrap();
        monitor.slots = vec![at("a", 990), at("c", 1), at("kept", 900), at("theirs", 7), feed.clone()];
        monitor.receiver = Some(streaming);
    };
    let moved = |decision: &Decision, wants: &[(&str, u64)]| {
        let sync = slots::sync_of(decision).unwrap_or_else(|| panic!("{:?}", decision.steps));
        for (name, to) in wants {
            let slot = sync.wanted.iter().find(|slot| slot.name == *name).unwrap();
            assert_eq!(slot.advance_to, Some(Lsn(*to)), "{name}");
        }
        let update = slots::copy_update_of(decision);
        let [advance] = &update.unwrap().advance[..] else { panic!("{update:?}") };
        assert_eq!((advance.name.as_str(), advance.to), ("feed", Lsn(1000)), "as far as was replayed");
        assert!(!decision.steps.iter().any(|step| matches!(step, Step::Begin(_))), "nothing is copied");
        sync.clone()
    };
    // The DCS is available, but knows no leader.
    let decision =
        scenario("b", cluster().unlocked().build()).running(false).with(promised).with(slots).play(&[follows]);
    moved(&decision, &[("kept", 950)]);
    // Without the DCS the existing slots are advanced, and nothing else is changed.
    let decision =
        scenario("b", cluster().build()).running(false).with(promised).with(slots).with(without_dcs).decide();
    let sync = moved(&decision, &[("kept", 950)]);
    assert!(!sync.may_drop);
    assert_eq!(sync.wanted.iter().map(|slot| slot.name.as_str()).collect::<Vec<_>>(), ["a", "kept", "feed"]);
    let open = scenario("b", cluster().build())
        .remembering(|memory| memory.rewind = RewindState::Check)
        .running(false)
        .with(promised);
    let decision = open.with(slots).with(without_dcs).decide();
    assert!(matches!(decision.steps[..], [Step::SyncSlots(_)]), "{:?}", decision.steps);
    let off = |seen: &mut Observation| seen.settings.use_slots = false;
    let decision =
        scenario("b", cluster().build()).running(false).with(promised).with(slots).with(off).with(without_dcs).decide();
    assert_eq!(decision.steps, []);
}

#[test]
fn slots_of_cascading_members_advance_to_the_reported_positions() {
    let view = cluster().unlocked().member_field("c", "tags", json!({"replicatefrom": "b"}));
    let named = |seen: &mut Observation| {
        promised(seen);
        seen.failsafe_peer.as_mut().unwrap().slots.as_mut().unwrap().insert("c".into(), Lsn(977));
    };
    let decision = scenario("b", view.build()).running(false).with(named).play(&[follows]);
    let wanted = slots::sync_of(&decision).and_then(|sync| sync.wanted.iter().find(|slot| slot.name == "c"));
    assert_eq!(wanted.unwrap().advance_to, Some(Lsn(977)));
}

#[test]
fn a_primary_reports_the_positions_of_its_slots() {
    let mut scenario = scenario("n-1", cluster().build()).running(true);
    let slot = |name: &str| SlotState { name: name.into(), restart_lsn: Some(Lsn(900)), ..SlotState::default() };
    let logical = SlotState {
        plugin: Some("pgoutput".into()),
        database: Some("app".into()),
        confirmed_flush_lsn: Some(Lsn(950)),
        ..slot("feed")
    };
    let theirs = SlotState { is_failover: true, ..logical.clone() };
    let theirs = SlotState { name: "theirs".into(), ..theirs };
    scenario.seen.instance.monitor.as_mut().unwrap().slots = vec![slot("b"), logical, theirs];
    let reported = |seen: &Observation| serde_json::to_value(slot_positions(seen)).unwrap();
    assert_eq!(reported(&scenario.seen), json!({"b": 900, "feed": 950, "n_1": 1000}));
    scenario.seen.settings.member_slots_ttl = std::time::Duration::ZERO;
    scenario.seen.settings.slots.insert("feed".into(), json!({}));
    assert_eq!(
        reported(&scenario.seen),
        json!({"feed": 950, "n_1": 1000}),
        "no other member keeps copies of members' slots"
    );
    scenario.seen.instance.monitor = None;
    assert_eq!(reported(&scenario.seen), json!(null));
}

pub(super) fn topology(names: &[&str]) -> BTreeMap<MemberName, String> {
    names.iter().map(|name| ((*name).into(), format!("http://{name}:8008/patroni"))).collect()
}

#[test]
fn a_member_outside_of_the_failsafe_topology_does_not_delay_the_election() {
    let view = cluster().unlocked().with(|view| view.failsafe = Some(topology(&["b", "c"])));
    let seen = |mode: bool, is_standby: bool| {
        let change = move |seen: &mut Observation| {
            seen.settings.failsafe_mode = mode;
            level_peers(&mut seen.done);
            let mut ahead = answer(9000);
            if let PeerAnswer::Answered { in_recovery, .. } = &mut ahead {
                *in_recovery = is_standby;
            }
            seen.done.peers.as_mut().unwrap().insert("a".into(), ahead);
        };
        let decision = scenario("b", view.clone().build()).running(false).with(change).decide();
        decision.steps.contains(&Step::AcquireLeader)
    };
    assert!(seen(true, true), "it is barred from the race itself");
    assert!(!seen(true, false), "a running primary is something else");
    assert!(!seen(false, true), "without failsafe mode it may lead");
}

/// No other member may have its rows, and a member outside of the topology does not race.
#[test]
fn the_failsafe_topology_contains_all_electable_members() {
    let kept: fn(&mut StepOutcomes) = |done| done.renewal = Some(LockOutcome::Kept);
    let counts_gone = |is_primary: bool, voters: &[&str]| {
        let counted = ["a", "b", "c", "gone"].map(|name| (name.into(), format!("http://{name}:8008/patroni")));
        let voters = voters.iter().map(|name| (*name).into()).collect();
        let sync = SyncState { leader: Some("a".into()), quorum: 0, voters, version: None };
        let view = cluster().with(|view| (view.failsafe, view.sync) = (Some(counted.into()), sync)).build();
        let mut scenario = scenario("a", view).running(is_primary);
        scenario.seen.settings.failsafe_mode = true;
        scenario.seen.settings.synchronous_mode = SynchronousMode::Quorum;
        !scenario.play_until(kept).steps.iter().any(|step| matches!(step, Step::WriteFailsafe(_)))
    };
    assert!(counts_gone(true, &["b", "gone"]));
    assert!(!counts_gone(true, &["b"]));
    assert!(counts_gone(false, &["b"]), "if it is not promoted, the members of the last primary's `/sync` remain");
}

#[test]
fn a_leader_empties_the_failsafe_topology_when_the_mode_is_off() {
    let kept: fn(&mut StepOutcomes) = |done| done.renewal = Some(LockOutcome::Kept);
    let writes = |failsafe: &[&str]| {
        let failsafe = failsafe.iter().map(|name| ((*name).into(), format!("http://{name}"))).collect();
        let view = cluster().with(|view| view.failsafe = Some(failsafe)).build();
        scenario("a", view).running(true).play(&[kept]).steps.contains(&Step::WriteFailsafe(BTreeMap::new()))
    };
    assert!(writes(&["a", "b"]));
    assert!(!writes(&[]));
}

/// `c` does not race, because the last leader did not list it: waiting for it to take over would never end.
#[test]
fn a_switchover_does_not_wait_for_a_member_outside_of_the_topology() {
    let counted = |seen: &mut Observation| {
        seen.settings.failsafe_mode = true;
        level_peers(&mut seen.done);
    };
    let view = |candidate: Option<&str>| {
        let failsafe = ["a", "b"].map(|name| (name.into(), format!("http://{name}"))).into();
        let barred = cluster().unlocked().member_field("b", "tags", json!({"nofailover": true}));
        barred.failover(Some("a"), candidate).with(|view| view.failsafe = Some(failsafe)).build()
    };
    for candidate in [None, Some("c")] {
        let mut scenario = scenario("a", view(candidate)).running(false).with(counted);
        scenario.memory.cluster.members =
            view(None).members.into_iter().map(|member| (member.name.clone(), member)).collect();
        assert!(scenario.decide().steps.contains(&Step::AcquireLeader), "{candidate:?}: {:?}", scenario.decide());
    }
}
