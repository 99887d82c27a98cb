//! Which members take part in an election, and which one wins.

use super::*;

#[test]
fn a_member_that_is_behind_or_has_nofailover_does_not_race() {
    let ahead = |done: &mut StepOutcomes| done.peers = Some(BTreeMap::from([("c".into(), answer(2000))]));
    let mut behind = scenario("b", cluster().unlocked().build()).running(false);
    let decision = behind.play(&[ahead, follows]);
    assert_eq!(decision.reason.to_string(), "following a different leader because i am not the healthiest node");

    let mut barred = scenario("b", cluster().unlocked().build())
        .running(false)
        .with(|seen| seen.node.tags = [("nofailover".to_owned(), json!(true))].into_iter().collect());
    let decision = barred.play(&[follows]);
    assert_eq!(decision.reason.to_string(), "following a different leader because I am not allowed to promote");

    let lagging = cluster().unlocked().with(|view| view.status.optime = Some(Lsn(9_000_000))).build();
    let decision = scenario("b", lagging).running(false).play(&[follows]);
    assert!(decision.notes.iter().any(|note| note.text == "My wal position exceeds maximum replication lag"));
}

#[test]
fn a_promotion_skips_timelines_of_other_members() {
    let history = json!([[1, 900, "no recovery target specified"], [2, 950, "no recovery target specified"]]);
    let archiving = pgherd_cluster::Archiving { foreign_timeline: Some(Timeline(3)), ..Default::default() };
    for cluster in [
        cluster().with(|view| view.history = Some(pgherd_cluster::History { raw: history })),
        cluster().member_field("a", "archiving", json!(archiving.published())),
        cluster().with(|view| view.status.timeline = Some(Timeline(3))),
    ] {
        let decision = scenario("b", cluster.unlocked().build()).running(false).play(&[dead_leader, acquired]);
        let Some(Task::Promote { reserved_timelines, .. }) = task_of(&decision) else {
            panic!("no promotion: {}", decision.reason)
        };
        assert_eq!(reserved_timelines, &[Timeline(2), Timeline(3)]);
        assert_eq!(claim_of(&decision), Some(4));
    }
}

/// The timeline that is written before the task begins.
fn claim_of(decision: &Decision) -> Option<u32> {
    let mut before = decision.steps.iter().take_while(|step| !matches!(step, Step::Begin(_)));
    before.find_map(|step| if let Step::ClaimTimeline(status) = step { Some(status.timeline?.0) } else { None })
}

#[test]
fn only_the_claim_of_another_promotion_is_skipped() {
    for (what, published, remembered, is_promoting, claim) in [
        ("no claim", None, None, false, 2),
        ("the claim of another member", Some(2), None, false, 3),
        ("a repeated promotion", Some(2), Some(2), false, 2),
        ("a repeated promotion that skips a number", Some(3), Some(3), false, 3),
        ("the promotion of the previous agent", Some(2), None, true, 2),
        ("a claim that was not written", Some(2), Some(3), false, 3),
        ("a damaged value", Some(u32::MAX), None, false, 2),
    ] {
        let view = cluster().leader("b").with(|view| view.status.timeline = published.map(Timeline)).build();
        let mut holder = scenario("b", view).running(false).with(|seen| seen.instance.is_promoting = is_promoting);
        (holder.memory.race.has_won, holder.memory.promotion.claimed_timeline) = (true, remembered.map(Timeline));
        let decision = holder.play_holder();
        assert_eq!(claim_of(&decision), Some(claim), "{what}: {}", decision.reason);
    }
}

#[test]
fn a_claim_from_before_the_leader_key_may_be_that_of_another_member() {
    let view = cluster().unlocked().with(|view| view.status.timeline = Some(Timeline(2))).build();
    let mut standby = scenario("b", view).running(false);
    standby.memory.promotion.claimed_timeline = Some(Timeline(2));
    assert_eq!(claim_of(&standby.play(&[dead_leader, acquired])), Some(3));
}

/// Its host was suspended, and its successors have failed before they wrote `/history`.
#[test]
fn a_running_primary_takes_a_free_key_only_if_it_has_every_acknowledged_commit() {
    use pgherd_cluster::SyncState;
    use pgherd_config::SynchronousMode::{Priority, Quorum};
    // The mode, the leader and the quorum in `/sync`, and whether `b` takes the key.
    for (mode, leader, quorum, expected) in
        [(Quorum, "b", 1, true), (Quorum, "a", 1, false), (Priority, "a", 1, false), (Priority, "a", 0, true)]
    {
        let voters = ["a", "b", "c"].into_iter().filter(|name| *name != leader).map(Into::into).collect();
        let sync = SyncState { leader: Some(leader.into()), quorum, voters, version: None };
        let mut scenario = scenario("b", cluster().unlocked().with(|view| view.sync = sync).build()).running(true);
        scenario.seen.settings.synchronous_mode = mode;
        let steps = scenario.decide().steps;
        assert_eq!(steps.contains(&Step::AcquireLeader), expected, "{mode:?}, {leader}, {quorum}: {steps:?}");
    }
}

#[test]
fn a_running_primary_prevents_a_candidacy() {
    let alive = |done: &mut StepOutcomes| {
        let primary = PeerAnswer::Answered {
            in_recovery: false,
            position: Lsn::ZERO,
            backlog_bytes: 0,
            timeline: Some(Timeline(1)),
            tags: Tags::new(),
            watchdog_failed: false,
        };
        done.peers = Some(BTreeMap::from([("a".into(), primary)]));
    };
    let mut scenario = scenario("b", cluster().unlocked().build()).running(false);
    let decision = scenario.play(&[alive, follows]);
    assert!(decision.notes.iter().any(|note| note.text == "Primary (a) is still alive"));
}

#[test]
fn the_higher_priority_wins_a_tie() {
    let preferred = |done: &mut StepOutcomes| {
        let tags: Tags = [("failover_priority".to_owned(), json!(2))].into_iter().collect();
        let mut peer = answer(1000);
        if let PeerAnswer::Answered { tags: theirs, .. } = &mut peer {
            *theirs = tags;
        }
        done.peers = Some(BTreeMap::from([("c".into(), peer)]));
    };
    let mut scenario = scenario("b", cluster().unlocked().build()).running(false);
    let decision = scenario.play(&[preferred, follows]);
    let line = "c has equally tolerable WAL position and priority 2, while this node has priority 1";
    assert!(decision.notes.iter().any(|note| note.text == line));
}

#[test]
fn only_synchronous_standbys_race_in_synchronous_mode() {
    let view = cluster()
        .unlocked()
        .with(|view| {
            view.sync.leader = Some("a".into());
            view.sync.voters = vec!["c".into()];
        })
        .build();
    let sync = |seen: &mut Observation| seen.settings.synchronous_mode = pgherd_config::SynchronousMode::Priority;
    let decision = scenario("b", view.clone()).running(false).with(sync).play(&[follows]);
    assert_eq!(decision.reason.to_string(), "following a different leader because i am not the healthiest node");
    // A standby in `/sync` may race. It becomes the document's leader before it is promoted.
    let mut standby = scenario("c", view).running(false).with(sync);
    dead_leader(&mut standby.seen.done);
    acquired(&mut standby.seen.done);
    let decision = standby.decide();
    let written = decision.steps.iter().find_map(|step| {
        let Step::WriteSync { state, .. } = step else { return None };
        Some(state.clone())
    });
    assert_eq!(written.map(|state| (state.leader, state.voters)), Some((Some("c".into()), Vec::new())));
    assert!(decision.again && task_of(&decision).is_none());
}

#[test]
fn a_switchover_needs_a_healthy_candidate() {
    let view = cluster().failover(Some("a"), Some("b")).build();
    let mut good = scenario("a", view.clone()).running(true);
    let decision = good.play(&[kept, level_peers]);
    assert_eq!(decision.reason.to_string(), "switchover: demoting myself");
    assert!(matches!(task_of(&decision), Some(Task::Stop { checkpoint: true, mode: StopMode::Fast, .. })));
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::BlankFailover(_))), "the new leader blanks the key");

    let no_peers = |done: &mut StepOutcomes| done.peers = Some(BTreeMap::new());
    let decision = scenario("a", view).running(true).play(&[kept, no_peers]);
    assert!(decision.steps.iter().any(|step| matches!(step, Step::BlankFailover(Some(_)))));
    assert_eq!(task_of(&decision), None);
}

#[test]
fn a_candidate_outside_of_sync_does_not_delay_the_election() {
    use pgherd_config::SynchronousMode;
    let view = cluster().unlocked().failover(Some("a"), Some("c")).with(|view| {
        view.sync.leader = Some("a".into());
        view.sync.voters = vec!["b".into()];
    });
    let view = view.build();
    for mode in [SynchronousMode::Priority, SynchronousMode::Quorum] {
        let mut voter = scenario("b", view.clone()).running(false).with(|seen| seen.settings.synchronous_mode = mode);
        dead_leader(&mut voter.seen.done);
        let decision = voter.decide();
        assert!(decision.steps.contains(&Step::AcquireLeader), "{mode:?}: {}", decision.reason);
    }
}

#[test]
fn a_switchover_in_quorum_mode_needs_votes() {
    let view = cluster().unlocked().failover(Some("a"), Some("b")).with(|view| {
        view.sync =
            SyncState { leader: Some("a".into()), quorum: 1, voters: vec!["b".into(), "c".into()], version: None };
    });
    let view = view.build();
    let quorum = |seen: &mut Observation| seen.settings.synchronous_mode = pgherd_config::SynchronousMode::Quorum;
    let answers = |c: PeerAnswer| {
        let gone = || PeerAnswer::Unreachable("connection refused".into());
        Some(BTreeMap::from([("a".into(), gone()), ("b".into(), answer(1000)), ("c".into(), c)]))
    };
    let mut candidate = scenario("b", view.clone()).running(false).with(quorum);
    candidate.seen.done.peers = answers(answer(1000));
    assert!(candidate.decide().steps.contains(&Step::AcquireLeader), "with the vote of c");
    for c in [PeerAnswer::Unreachable("timed out".into()), answer(2000)] {
        candidate.seen.done.peers = answers(c);
        let decision = candidate.decide();
        assert!(
            !decision.steps.contains(&Step::AcquireLeader),
            "c may have what was acknowledged: {}",
            decision.reason
        );
    }
    // The member that is ahead does not wait for the candidate, which must not lead.
    let mut ahead = scenario("c", view).running(false).with(quorum);
    ahead.seen.done.peers = answers(answer(1000));
    ahead.seen.done.peers.as_mut().unwrap().insert("b".into(), answer(500));
    assert!(ahead.decide().steps.contains(&Step::AcquireLeader));
}

/// Otherwise neither would lead: the last synchronous leader would wait for `c`, and `c` for the vote of `b`.
#[test]
fn the_last_synchronous_leader_gives_way_only_to_a_member_that_has_the_votes() {
    let view = cluster().unlocked().with(|view| {
        view.sync =
            SyncState { leader: Some("a".into()), quorum: 2, voters: vec!["b".into(), "c".into()], version: None };
    });
    let mut last = scenario("a", view.build()).running(false);
    last.seen.settings.synchronous_mode = pgherd_config::SynchronousMode::Quorum;
    let mut preferred = answer(1000);
    if let PeerAnswer::Answered { tags, .. } = &mut preferred {
        tags.0.insert("failover_priority".into(), json!(3));
    }
    for (b, leads) in [(answer(1000), false), (PeerAnswer::Unreachable("connection refused".into()), true)] {
        last.seen.done.peers = Some(BTreeMap::from([("b".into(), b), ("c".into(), preferred.clone())]));
        let decision = last.decide();
        assert_eq!(decision.steps.contains(&Step::AcquireLeader), leads, "{}: {:?}", decision.reason, decision.notes);
    }
}
