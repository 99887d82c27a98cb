//! Tests that the forecast matches what the members do.

use std::collections::BTreeSet;
use std::time::Duration;

use super::*;
use crate::forecast::{Fault, FaultForecast, Fencing, ForecastInput, MemberForecast, Outage, Requirement};
use pgherd_cluster::member::PGHERD_VERSION;
use pgherd_config::SynchronousMode;

/// Responses of the leader `a` and of two standbys at these positions.
fn answers(b: u64, c: u64) -> BTreeMap<MemberName, PeerAnswer> {
    let leader = PeerAnswer::Answered {
        in_recovery: false,
        position: Lsn::ZERO,
        backlog_bytes: 0,
        timeline: Some(Timeline(1)),
        tags: Tags::new(),
        watchdog_failed: false,
    };
    BTreeMap::from([("a".into(), leader), ("b".into(), answer(b)), ("c".into(), answer(c))])
}

fn gone() -> BTreeSet<MemberName> {
    BTreeSet::from(["a".into()])
}

fn succession(view: &ClusterView, settings: &Dynamic, answers: &BTreeMap<MemberName, PeerAnswer>) -> String {
    let turns = ForecastInput { view, settings, answers }.succession(&gone());
    let turns = turns.iter().map(|turn| turn.iter().map(|name| name.as_str()).collect::<Vec<_>>().join("|"));
    turns.collect::<Vec<_>>().join(" ")
}

#[test]
fn the_one_with_the_most_wal_comes_first() {
    let (view, settings) = (cluster().build(), Dynamic::default());
    assert_eq!(succession(&view, &settings, &answers(1000, 1000)), "b|c");
    assert_eq!(succession(&view, &settings, &answers(1000, 990)), "b c");
    let resumed = cluster().member_field("a", "pause", json!(true)).build();
    assert_eq!(succession(&resumed, &settings, &answers(1000, 1000)), "b|c", "just after maintenance mode");
    let all = answers(1000, 990);
    let chances = ForecastInput { view: &view, settings: &settings, answers: &all }.member_forecasts(&gone());
    assert_eq!(chances["b"], MemberForecast::Races);
    assert_eq!(chances["c"], MemberForecast::Waits(vec!["b".into()]));
    assert!(!chances.contains_key("a"));
}

#[test]
fn the_forecast_contains_the_reason_why_a_member_cannot_lead() {
    let why = |view: ClusterView, settings: &Dynamic, answers: &BTreeMap<MemberName, PeerAnswer>| {
        let situation = ForecastInput { view: &view, settings, answers };
        match &situation.member_forecasts(&gone())["c"] {
            MemberForecast::Unfit(why) => why.clone(),
            other => format!("{other:?}"),
        }
    };
    let plain = Dynamic::default();
    let far = cluster().with(|view| view.status.optime = Some(Lsn(9_000_000)));
    assert_eq!(why(far.build(), &plain, &answers(9_000_000, 1000)), "exceeds maximum replication lag");
    let tagged = cluster().member_field("c", "tags", json!({"nofailover": true}));
    assert_eq!(why(tagged.build(), &plain, &answers(1000, 1000)), "nofailover");
    let mut silent = answers(1000, 1000);
    silent.insert("c".into(), PeerAnswer::Unreachable("connection refused".into()));
    assert_eq!(why(cluster().build(), &plain, &silent), "not reachable");
    let paused = Dynamic { pause: true, ..Dynamic::default() };
    assert_eq!(why(cluster().build(), &paused, &answers(1000, 1000)), "maintenance mode is on");
    let sync = |view: &mut ClusterView| (view.sync.leader, view.sync.voters) = (Some("a".into()), vec!["b".into()]);
    let synchronous = Dynamic { synchronous_mode: SynchronousMode::Priority, ..Dynamic::default() };
    assert_eq!(why(cluster().with(sync).build(), &synchronous, &answers(1000, 1000)), "not a synchronous standby");
    assert_eq!(
        succession(&cluster().with(sync).build(), &synchronous, &answers(1000, 1000)),
        "b",
        "and no member after it"
    );
}

/// The requirements that `c` does not meet, and those about which nothing is known.
fn unmet(
    view: &ClusterView,
    settings: &Dynamic,
    answers: &BTreeMap<MemberName, PeerAnswer>,
    has_promised: bool,
) -> (Vec<Requirement>, usize) {
    let input = ForecastInput { view, settings, answers };
    let met = Requirement::ALL.map(|one| (one, input.meets(&"c".into(), one, has_promised)));
    let unmet = met.iter().filter(|(_, is_met)| *is_met == Some(false)).map(|(one, _)| *one).collect();
    (unmet, met.iter().filter(|(_, is_met)| is_met.is_none()).count())
}

#[test]
fn each_requirement_is_judged_by_itself() {
    let plain = Dynamic::default();
    let (view, all) = (cluster().build(), answers(1000, 1000));
    assert_eq!(unmet(&view, &plain, &all, false), (vec![], 0));
    assert_eq!(unmet(&view, &plain, &answers(1000, 990), false), (vec![Requirement::MostWal], 0));
    assert_eq!(unmet(&view, &plain, &all, true), (vec![Requirement::NoPromise], 0));
    let paused = Dynamic { pause: true, ..Dynamic::default() };
    assert_eq!(unmet(&view, &paused, &all, false), (vec![Requirement::NoPause], 0));

    let tagged = |tags: serde_json::Value| {
        let mut all = answers(1000, 1000);
        if let Some(PeerAnswer::Answered { tags: own, .. }) = all.get_mut("c") {
            *own = Tags(tags.as_object().cloned().unwrap());
        }
        (cluster().member_field("c", "tags", tags).build(), all)
    };
    let (view, all) = tagged(json!({"nofailover": true}));
    assert_eq!(unmet(&view, &plain, &all, false), (vec![Requirement::Tags], 0));
    let mut preferred = answers(1000, 1000);
    if let Some(PeerAnswer::Answered { tags, .. }) = preferred.get_mut("b") {
        tags.0.insert("failover_priority".to_owned(), json!(5));
    }
    assert_eq!(unmet(&cluster().build(), &plain, &preferred, false), (vec![Requirement::Priority], 0));

    // Several obstacles at once: each is found, although the rules stop at the first one.
    let far = cluster().with(|view| {
        view.status.optime = Some(Lsn(9_000_000));
        (view.sync.leader, view.sync.voters) = (Some("a".into()), vec!["b".into()]);
    });
    let synchronous = Dynamic { synchronous_mode: SynchronousMode::Priority, ..Dynamic::default() };
    let expected = vec![Requirement::Lag, Requirement::MostWal, Requirement::Synchronous];
    assert_eq!(unmet(&far.build(), &synchronous, &answers(9_000_000, 1000), false), (expected, 0));
    // Neither the pause nor the tag says anything about the WAL.
    let (view, mut all) = tagged(json!({"nofailover": true}));
    all.insert("b".into(), answer(2000));
    let expected = vec![Requirement::MostWal, Requirement::Tags, Requirement::NoPause];
    assert_eq!(unmet(&view, &paused, &all, false), (expected, 0));

    let mut silent = answers(1000, 1000);
    silent.insert("c".into(), PeerAnswer::Unreachable("connection refused".into()));
    assert_eq!(unmet(&cluster().build(), &plain, &silent, false), (vec![Requirement::Reachable], 7));
}

/// In quorum mode, votes of other members do not change what is said about this one.
#[test]
fn a_voter_meets_the_requirements_of_quorum_mode() {
    let quorum = Dynamic { synchronous_mode: SynchronousMode::Quorum, ..Dynamic::default() };
    let view = |voters: &[&str]| {
        let voters = voters.iter().map(|name| MemberName::from(*name)).collect();
        cluster()
            .with(|view| view.sync = SyncState { leader: Some("a".into()), quorum: 1, voters, version: None })
            .build()
    };
    assert_eq!(unmet(&view(&["b", "c"]), &quorum, &answers(1000, 1000), false), (vec![], 0));
    assert_eq!(unmet(&view(&["b"]), &quorum, &answers(1000, 1000), false), (vec![Requirement::Synchronous], 0));

    let mut answers = answers(1000, 1000);
    answers.insert("c".into(), PeerAnswer::Unreachable("refused".to_owned()));
    let chances =
        ForecastInput { view: &view(&["b", "c"]), settings: &quorum, answers: &answers }.member_forecasts(&gone());
    let why = "too few quorum standbys answer to rule out later commits";
    assert_eq!(chances["b"], MemberForecast::Unfit(why.to_owned()));

    // One vote of two is no other reason.
    answers.insert("c".into(), answer(1000));
    let mut view = view(&["b", "c", "d"]);
    view.sync.quorum = 2;
    let chances = ForecastInput { view: &view, settings: &quorum, answers: &answers }.member_forecasts(&gone());
    assert_eq!(chances["b"], MemberForecast::Unfit(why.to_owned()));
}

/// The reverse: the member in the forecast takes the leader key when the leader has really failed.
#[test]
fn the_decisions_match_the_forecast() {
    for (b, c) in [(1000, 1000), (1000, 900), (900, 1000)] {
        let (view, settings, answers) = (cluster().build(), Dynamic::default(), answers(b, c));
        let foretold = ForecastInput { view: &view, settings: &settings, answers: &answers }.member_forecasts(&gone());
        for (me, position) in [("b", b), ("c", c)] {
            let mut scenario = scenario(me, view.clone()).running(false);
            scenario.memory = scenario.decide().memory;
            scenario.seen.view = Snapshot::Read(Arc::new(cluster().unlocked().build()));
            let monitor = scenario.seen.instance.monitor.as_mut().unwrap();
            (monitor.receive_lsn, monitor.replay_lsn) = (Lsn(position), Lsn(position));
            let mut peers = answers.clone();
            peers.insert("a".into(), PeerAnswer::Unreachable("connection refused".into()));
            scenario.seen.done = StepOutcomes { peers: Some(peers), ..StepOutcomes::default() };
            let races = scenario.decide().steps.contains(&Step::AcquireLeader);
            assert_eq!(races, foretold[me] == MemberForecast::Races, "{me} at {b} and {c}");
        }
    }
}

#[test]
fn each_fault_has_its_own_consequences() {
    let told = |cluster: ClusterBuilder, settings: Dynamic| {
        let (view, answers) = (cluster.build(), answers(1000, 990));
        let input = ForecastInput { view: &view, settings: &settings, answers: &answers };
        let successors = input.succession(&gone());
        let faults = input.faults(Lsn(1010), successors.first().map(Vec::as_slice).unwrap_or_default());
        let line = |one: &FaultForecast| {
            let names: Vec<&str> = one.leader.iter().map(MemberName::as_str).collect();
            let lost = one.lost_bytes.map_or("?".to_owned(), |bytes| bytes.to_string());
            format!("{}: [{}] {lost}", one.fault.as_str(), names.join("|"))
        };
        faults.iter().map(line).collect::<Vec<_>>()
    };
    let ours = || cluster().member_field("a", PGHERD_VERSION, json!("0.1.0"));
    let plain = Dynamic::default();
    assert_eq!(told(ours(), plain.clone()), ["server: [a] 0", "agent: [b] 10", "host: [b] 10"]);
    let on_one = |names: &[&str]| names.iter().fold(ours(), |it, name| it.member_field(name, "machine", json!("m")));
    assert_eq!(told(on_one(&["a", "b"]), plain.clone()), ["server: [a] 0", "agent: [b] 10", "host: [c] 20"]);
    assert_eq!(told(on_one(&["a", "b", "c"]), plain.clone())[2], "host: [] ?");
    assert_eq!(told(on_one(&["b", "c"]), plain.clone())[2], "host: [b] 10");
    let at_once = Dynamic { primary_start_timeout: Duration::ZERO, ..plain.clone() };
    assert_eq!(told(ours(), at_once.clone())[0], "server: [b] 10");
    let barred = json!({"nofailover": true});
    let alone = ours().member_field("b", "tags", barred.clone()).member_field("c", "tags", barred);
    assert_eq!(told(alone, at_once)[0], "server: [a] 0", "no other member can lead");
    let paused = Dynamic { pause: true, ..plain.clone() };
    assert_eq!(told(ours(), paused), ["server: [] ?", "agent: [a] 0", "host: [] ?"], "nothing stops a server");
    assert_eq!(told(cluster(), plain)[1], "agent: [b] ?", "Patroni has no guard, so both would write");
    assert!(told(ours().unlocked(), Dynamic::default()).is_empty());
}

#[test]
fn after_a_host_failure_the_others_wait_for_the_lease_and_for_an_answer() {
    let settings = Dynamic { ttl: Duration::from_secs(20), loop_wait: Duration::from_secs(5), ..Dynamic::default() };
    let after = |fault, is_ours, fencing| Outage::after(fault, &settings, is_ours, fencing).expected().as_secs_f64();
    assert_eq!(after(Fault::Host, true, Fencing::Guard), 20.1);
    assert!(after(Fault::Server, true, Fencing::Guard) < 1.0);
    assert!(after(Fault::Server, false, Fencing::None) > 2.0, "Patroni looks once in a cycle");
    assert_eq!(after(Fault::Agent, false, Fencing::None), 0.0, "two primaries write");
}
