//! Tests of the promises that earlier agents gave in failsafe mode.

use super::failsafe::topology;
use super::*;
use pgherd_cluster::Session;

/// The leader `a` and its machine are gone. The agent of `b` was started four seconds ago.
fn restarted(past: PastPromises) -> Scenario {
    let view = cluster().unlocked().with(|view| view.failsafe = Some(topology(&["a", "b"])));
    let young = |seen: &mut Observation| {
        seen.settings.failsafe_mode = true;
        seen.now_ms = 4_000;
        dead_leader(&mut seen.done);
    };
    let known = |memory: &mut Memory| memory.cluster.past_promises = past;
    scenario("b", view.build()).running(false).with(young).remembering(known)
}

fn races(scenario: &Scenario) -> bool {
    scenario.decide().steps.contains(&Step::AcquireLeader)
}

#[test]
fn a_restarted_agent_waits_only_until_the_recorded_promise_has_ended() {
    let promised = PastPromises { recorded_ms: 60_000, last: Some(("a".into(), 9_000)) };
    let mut waiting = restarted(promised.clone());
    let decision = waiting.decide();
    assert!(!races(&waiting));
    let note = "not racing before 08:00:05 UTC: before its start this node has promised a that it may continue to lead";
    assert!(decision.notes.iter().any(|logged| logged.text.starts_with(note)), "{:?}", decision.notes);
    waiting.seen.now_ms = 9_000;
    assert!(races(&waiting));

    assert!(races(&restarted(PastPromises { last: None, ..promised.clone() })), "nothing was promised");
    let mut standby = restarted(promised.clone());
    level_peers(&mut standby.seen.done);
    assert!(races(&standby), "it leads no more");
    // The mode was switched off, but the primary does not know that.
    let mut off = restarted(promised);
    off.seen.settings.failsafe_mode = false;
    off.seen.view.edit().unwrap().failsafe = None;
    assert!(!races(&off));
}

/// The previous agent was started ten seconds before, and did not know either what had been promised.
#[test]
fn what_was_promised_before_the_record_is_waited_for_only_once() {
    let mut waiting = restarted(PastPromises { recorded_ms: 10_000, last: None });
    assert!(!races(&waiting));
    waiting.seen.now_ms = 19_999;
    assert!(!races(&waiting));
    waiting.seen.now_ms = 20_000;
    assert!(races(&waiting));
}

#[test]
fn a_restarted_agent_asks_all_members_that_it_may_have_promised() {
    let young = |seen: &mut Observation| {
        seen.settings.failsafe_mode = true;
        seen.now_ms = 4_000;
    };
    let unlocked = || cluster().unlocked().with(|view| view.failsafe = Some(topology(&["a", "b", "d"])));
    let forgotten = |decision: &Decision| {
        decision.notes.iter().any(|note| note.text.contains("before its start this node may have promised"))
    };
    // The key of `d` has expired, but `d` may lead without the DCS.
    let decision = scenario("b", unlocked().build()).running(false).with(young).decide();
    let [Step::AskPeers(asked)] = &decision.steps[..] else { panic!("{:?}", decision.steps) };
    assert_eq!(asked.keys().map(|name| name.as_str()).collect::<Vec<_>>(), ["a", "c", "d"]);
    let decision = scenario("b", unlocked().build()).running(false).with(young).play(&[level_peers, follows]);
    assert!(forgotten(&decision), "{:?}", decision.notes);
    assert_eq!(decision.wake_after_ms, Some(1_000), "asked again");

    // A candidate that an operator has named is also bound by a possible promise.
    let named = scenario("b", unlocked().failover(Some("d"), Some("b")).build()).running(false).with(young);
    assert!(forgotten(&{ named }.play(&[level_peers, follows])));

    // All members respond, or were demoted, or the agent was started long ago, or the mode is off and the topology is
    // gone.
    let complete = |done: &mut StepOutcomes| {
        level_peers(done);
        done.peers.as_mut().unwrap().insert("d".into(), answer(1000));
    };
    let decision =
        scenario("b", unlocked().build()).running(false).with(young).with(|seen| complete(&mut seen.done)).decide();
    assert!(decision.steps.contains(&Step::AcquireLeader), "{:?}", decision.steps);
    let demoted = unlocked().with(|view| {
        view.failsafe = Some(topology(&["a", "b"]));
        for member in &mut view.members {
            member.data.insert("role".into(), json!("demoted"));
        }
    });
    let peers = |seen: &mut Observation| dead_leader(&mut seen.done);
    let decision = scenario("b", demoted.build()).running(false).with(young).with(peers).decide();
    assert!(decision.steps.contains(&Step::AcquireLeader), "{:?}", decision.steps);
    let is_off: fn(&mut Observation) = |seen| {
        seen.settings.failsafe_mode = false;
        let view = seen.view.edit().unwrap();
        view.failsafe = None;
    };
    for change in [(|seen| seen.now_ms = 30_000) as fn(&mut Observation), is_off] {
        let decision = scenario("b", unlocked().build()).running(false).with(young).with(change).with(peers).decide();
        assert!(decision.steps.contains(&Step::AcquireLeader), "{:?}", decision.steps);
    }

    // The last leader, which this agent has seen, has deleted its key: its member key still exists.
    for (now, is_released) in [("1", true), ("2", false)] {
        let same = |view: &mut ClusterView| {
            view.failsafe = Some(topology(&["a", "b"]));
            let member = view.members.iter_mut().find(|member| *member.name == *"a").unwrap();
            member.session = Some(Session(now.into()));
        };
        let known = |memory: &mut Memory| {
            memory.cluster.former_leader = Some("a".into());
            memory.cluster.former_session = Some(Session("1".into()));
        };
        let view = cluster().unlocked().with(same).build();
        let decision = scenario("b", view).running(false).with(young).remembering(known).with(peers).decide();
        assert_eq!(decision.steps.contains(&Step::AcquireLeader), is_released, "{:?}", decision.steps);
    }
}

/// The agent was just restarted, and failsafe mode is off now. Before that it may have promised `a` that it may
/// continue.
#[test]
fn a_forgotten_promise_counts_even_if_failsafe_mode_is_off_now() {
    let listed = |failsafe: &[&str]| {
        let failsafe = failsafe.iter().map(|name| ((*name).into(), format!("http://{name}"))).collect();
        cluster().unlocked().with(|view| view.failsafe = Some(failsafe)).build()
    };
    let young = |seen: &mut Observation| seen.now_ms = 5_000;
    let silent = |seen: &mut Observation| {
        let gone = || PeerAnswer::Unreachable("timed out".into());
        seen.done.peers = Some(["a", "c"].map(|name| (name.into(), gone())).into());
    };
    let races = |view: ClusterView| {
        let decision = scenario("b", view).running(false).with(young).with(silent).decide();
        decision.steps.contains(&Step::AcquireLeader)
    };
    assert!(!races(listed(&["a", "b", "c"])));
    assert!(races(listed(&[])));
}
