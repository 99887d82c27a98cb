//! Sites in elections, switchovers and the choice of a server to clone from.

use super::*;
use crate::forecast::{ForecastInput, Requirement};

const DC1: Option<&str> = Some("dc1");
const DC2: Option<&str> = Some("dc2");
const DC3: Option<&str> = Some("dc3");

/// `a`, `b` and `c` in these sites; that of `a` is the current one.
fn placed(sites: [Option<&str>; 3]) -> ClusterBuilder {
    let place = |view: ClusterBuilder, (name, site): (&str, Option<&str>)| view.member_field(name, "site", json!(site));
    let view = ["a", "b", "c"].into_iter().zip(sites).fold(cluster(), place);
    view.with(|view| view.status.current_site = sites[0].map(str::to_owned))
}

fn to_site(view: ClusterBuilder, site: Option<&str>) -> ClusterBuilder {
    let Some(site) = site else { return view };
    view.failover(Some("a"), None).with(|view| view.failover.as_mut().unwrap().site = Some(site.to_owned()))
}

fn member_of(me: &str, view: ClusterView) -> Scenario {
    let site = view.member(me).and_then(|member| member.site()).map(str::to_owned);
    scenario(me, view).with(|seen| seen.node.site = site)
}

fn tagged(position: u64, name: &str, value: serde_json::Value) -> PeerAnswer {
    let mut peer = answer(position);
    if let PeerAnswer::Answered { tags, .. } = &mut peer {
        tags.0.insert(name.to_owned(), value);
    }
    peer
}

/// What `b` decides after the loss of `a`, if `c` answers like this.
fn election(view: ClusterBuilder, mode: &serde_json::Value, c: PeerAnswer) -> Decision {
    let (settings, _) = Dynamic::from_document(json!({"synchronous_mode": mode}).as_object().unwrap());
    let mut view = view.unlocked().build();
    if settings.is_synchronous() {
        let (voters, quorum) = (vec!["b".into(), "c".into()], settings.is_quorum().into());
        view.sync = SyncState { leader: Some("a".into()), voters, quorum, version: None };
    }
    let peers = BTreeMap::from([("a".into(), PeerAnswer::Unreachable("gone".into())), ("c".into(), c)]);
    let b = member_of("b", view).running(false);
    b.with(|seen| (seen.settings, seen.done.peers) = (settings, Some(peers))).decide()
}

#[test]
fn wal_goes_before_the_site_and_the_site_before_the_priority() {
    const LOCAL: &str = "Local failover in the current site dc1 is possible, while my site is dc2";
    const ASKED: &str = "Switchover to the requested site dc2 is possible, while my site is dc1";
    const AWAY: &str = "switchover to the requested site dc3 is not possible, I am in the last leader's site dc1";
    const CROSS: &str = "No members in the curent site. Performing cross-site failover";
    const PRIORITY: &str = "c has equally tolerable WAL position and priority 5";
    for mode in [json!(false), json!(true), json!("quorum")] {
        for (sites, asked, position, priority, races, note) in [
            ([DC1, DC2, DC1], None, 1000, 1, false, LOCAL),
            ([DC1, None, DC1], None, 1000, 1, false, "while my site is None"),
            ([DC1, DC2, DC1], None, 999, 1, true, CROSS),
            ([DC1, DC1, DC2], None, 1000, 5, true, ""),
            ([DC1, DC1, None], None, 1000, 5, true, ""),
            ([DC1, DC1, DC2], None, 1001, 1, false, "Wal position of c is ahead"),
            ([DC1, DC1, DC1], None, 1000, 5, false, PRIORITY),
            ([DC1, DC2, DC3], None, 1000, 5, false, PRIORITY),
            ([None, DC1, DC2], None, 1000, 5, false, PRIORITY),
            ([DC1, DC1, DC2], DC2, 1000, 1, false, ASKED),
            ([DC1, DC2, DC1], DC2, 1000, 5, true, ""),
            ([DC1, DC1, DC2], DC3, 1000, 1, false, AWAY),
            ([DC1, DC2, DC1], DC3, 1000, 5, true, ""),
            ([DC1, DC1, None], DC3, 1000, 1, true, ""),
        ] {
            let c = tagged(position, "failover_priority", json!(priority));
            let decision = election(to_site(placed(sites), asked), &mode, c);
            let is_noted = note.is_empty() || decision.notes.iter().any(|it| it.text.contains(note));
            let is_right = decision.steps.contains(&Step::AcquireLeader) == races && is_noted;
            assert!(is_right, "{mode} {sites:?} {asked:?} {position} {priority}: {:?}", decision.notes);
        }
    }
}

#[test]
fn the_slots_of_consumers_go_before_the_site_unless_that_is_requested() {
    for (sites, asked, [b, c], priority, agent, races) in [
        ([DC1, DC1, DC2], None, [None, Some(1)], 1, "pgherd", false),
        ([DC1, DC2, DC1], None, [Some(2), Some(1)], 5, "pgherd", true),
        ([None; 3], None, [Some(1), Some(1)], 5, "pgherd", false),
        ([DC1, DC2, DC1], DC2, [None, Some(1)], 1, "pgherd", true),
        ([DC1, DC2, DC2], DC2, [None, Some(1)], 1, "pgherd", false),
        ([None; 3], None, [None, Some(1)], 1, "patroni", true),
    ] {
        let mut view = to_site(placed(sites), asked).member_field("a", agent, json!("1"));
        for (name, slots) in [("b", b), ("c", c)] {
            view = view.member_field(name, "pgherd", json!("1")).member_field(name, "synced_slots", json!(slots));
        }
        let decision = election(view, &json!("quorum"), tagged(1000, "failover_priority", json!(priority)));
        assert_eq!(decision.steps.contains(&Step::AcquireLeader), races, "{sites:?} {asked:?} {b:?} {c:?}");
    }
}

#[test]
fn a_local_member_that_cannot_lead_holds_nobody_back() {
    for c in [tagged(1000, "nofailover", json!(true)), PeerAnswer::Unreachable("gone".into())] {
        assert!(election(placed([DC1, DC2, DC1]), &json!(false), c).steps.contains(&Step::AcquireLeader));
    }
}

#[test]
fn the_leader_steps_down_only_for_a_member_in_the_site() {
    for (asked, steps_down) in [(DC2, true), (DC1, false), (DC3, false)] {
        let mut leader = member_of("a", to_site(placed([DC1, DC2, None]), asked).build()).running(true);
        level_peers(&mut leader.seen.done);
        let decision = leader.play_until(kept);
        let is_deleted = decision.steps.iter().any(|step| matches!(step, Step::BlankFailover(_)));
        assert_eq!((decision.memory.demotion.is_some(), is_deleted), (steps_down, !steps_down), "{asked:?}");
    }
}

#[test]
fn a_site_that_is_left_of_a_request_is_deleted() {
    let view = to_site(placed([DC1, DC2, DC2]), DC2).with(|view| view.failover.as_mut().unwrap().leader = None);
    let decision = member_of("a", view.build()).running(true).play_until(kept);
    assert!(decision.steps.iter().any(|step| matches!(step, Step::BlankFailover(_))), "{:?}", decision.steps);
    assert_eq!(decision.memory.demotion, None);
}

#[test]
fn the_leader_publishes_its_site_or_keeps_the_last_one() {
    for (own, expected) in [(DC2, DC2), (None, DC1)] {
        let mut leader = scenario("a", placed([DC1, DC1, DC1]).build()).running(true);
        leader.seen.node.site = own.map(str::to_owned);
        let steps = leader.decide().steps;
        let status = steps.iter().find_map(|step| if let Step::RenewLeader(it) = step { it.as_ref() } else { None });
        assert_eq!(status.unwrap().current_site.as_deref(), expected);
        let decision = leader.play_until(kept);
        assert_eq!(published_value(&decision).unwrap().get("site").and_then(|site| site.as_str()), own);
    }
}

#[test]
fn a_clone_stays_in_its_site() {
    for (sites, c_offers, source) in [
        ([DC1, DC2, DC2], true, "replica 'c'"),
        ([DC1, DC1, DC1], true, "replica 'c'"),
        ([DC1, DC1, DC2], true, "leader 'a'"),
        ([DC1, DC3, DC2], true, "replica 'c'"),
        ([DC1, None, DC2], true, "replica 'c'"),
        ([DC1, DC2, DC2], false, "leader 'a'"),
    ] {
        let b = member_of("b", placed(sites).member_field("c", "tags", json!({"clonefrom": c_offers})).build());
        let (_, from) = rules::empty_data_dir::clone_source(&context::Context::new(&b.seen, &b.memory), false).unwrap();
        assert_eq!(from, format!("from {source}"), "{sites:?}");
    }
}

#[test]
fn the_forecast_names_the_site_as_the_only_obstacle() {
    let view = placed([DC1, DC1, DC2]).build();
    let answers =
        BTreeMap::from([("b".into(), answer(1000)), ("c".into(), tagged(1000, "failover_priority", json!(5)))]);
    let input = ForecastInput { view: &view, settings: &Dynamic::default(), answers: &answers };
    assert_eq!(input.held_back_by_site(), ["c"]);
    let equal = BTreeMap::from([("b".into(), answer(1000)), ("c".into(), answer(1000))]);
    assert!(ForecastInput { answers: &equal, ..input }.held_back_by_site().is_empty());
    for (name, unmet) in [("b", vec![]), ("c", vec![Requirement::Site])] {
        let found = Requirement::ALL.into_iter().filter(|it| input.meets(&name.into(), *it, false) != Some(true));
        assert_eq!(Vec::from_iter(found), unmet, "{name}");
    }
}
