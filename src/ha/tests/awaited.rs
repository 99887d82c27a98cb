//! A member that is only starting may have more WAL than those that could lead.

use super::*;
use pgherd_cluster::WalOnDisk;

fn returning(end: Option<u64>, timeline: u32) -> PeerAnswer {
    let wal = WalOnDisk { end: end.map(Lsn), timeline: Some(Timeline(timeline)), returns: true };
    PeerAnswer::Returning { wal, tags: Tags::new() }
}

/// The standby `b`, whose leader `a` has lost its key, at the position 1000 on timeline 1.
fn standby() -> Scenario {
    let former = |memory: &mut Memory| memory.cluster.former_leader = Some("a".into());
    scenario("b", cluster().unlocked().build()).running(false).remembering(former)
}

/// Decides when `a` has answered like this, and `c` is at the same position as `b`.
fn decide_after(mut standby: Scenario, of_a: PeerAnswer) -> Decision {
    let first = standby.decide();
    assert!(first.again, "{}", first.reason);
    standby.memory = first.memory;
    standby.seen.done.peers = Some(BTreeMap::from([("a".into(), of_a), ("c".into(), answer(1000))]));
    let mut decision = standby.decide();
    if decision.again && !races(&decision) {
        standby.memory = decision.memory;
        standby.seen.done.follow = Some(FollowChange::None);
        decision = standby.decide();
    }
    decision
}

fn races(decision: &Decision) -> bool {
    decision.steps.contains(&Step::AcquireLeader)
}

#[test]
fn a_member_with_more_wal_that_is_only_starting_is_awaited() {
    let decision = decide_after(standby(), returning(Some(1500), 1));
    assert!(!races(&decision));
    let reason = decision.reason.to_string();
    assert_eq!(
        reason,
        "waiting for a, which is starting and has 500 bytes of WAL that this member lacks, for at most 300 s"
    );
    assert!(decision.wake_after_ms.is_some_and(|ms| ms <= 1_000), "no event reports the end of its start");

    let unknown = decide_after(standby(), returning(None, 1));
    assert!(!races(&unknown) && unknown.reason.to_string().contains("may have WAL"), "{}", unknown.reason);
    let later = decide_after(standby(), returning(Some(900), 2));
    assert!(!races(&later), "a later timeline has everything of this one: {}", later.reason);
}

#[test]
fn a_member_that_has_no_more_wal_is_not_awaited() {
    for of_a in [returning(Some(1000), 1), returning(Some(900), 1)] {
        assert!(races(&decide_after(standby(), of_a)));
    }
    let not_the_leader = standby().remembering(|memory| memory.cluster.former_leader = Some("c".into()));
    assert!(races(&decide_after(not_the_leader, returning(None, 1))), "a standby may need hours to replay an archive");
    let later = standby().with(|seen| seen.instance.monitor.as_mut().unwrap().timeline = Some(Timeline(2)));
    assert!(races(&decide_after(later, returning(Some(5000), 1))), "an abandoned timeline");
    let barred = Tags(Map::from_iter([("nofailover".to_owned(), json!(true))]));
    let PeerAnswer::Returning { wal, .. } = returning(Some(5000), 1) else { unreachable!() };
    assert!(races(&decide_after(standby(), PeerAnswer::Returning { wal, tags: barred })), "it cannot lead");
}

#[test]
fn the_wait_is_as_long_as_the_start_of_a_leader_may_take() {
    let since = |ms| {
        standby().remembering(move |memory| memory.race.awaits_since_ms = Some(ms)).with(|seen| seen.now_ms = 400_000)
    };
    assert!(!races(&decide_after(since(100_001), returning(Some(5000), 1))));
    let decision = decide_after(since(100_000), returning(Some(5000), 1));
    assert!(races(&decision));
    assert!(decision.notes.iter().any(|note| note.text.contains("no longer waiting for a")), "{:?}", decision.notes);
    let at_once = standby().with(|seen| seen.settings.primary_start_timeout = std::time::Duration::ZERO);
    assert!(races(&decide_after(at_once, returning(Some(5000), 1))), "as configured");
    let led =
        scenario("b", cluster().build()).running(false).remembering(|memory| memory.race.awaits_since_ms = Some(7));
    assert_eq!(led.decide().memory.race.awaits_since_ms, None, "the next wait begins anew");
}

/// The members with all acknowledged commits are known.
#[test]
fn synchronous_members_do_not_wait() {
    let mut standby = standby();
    standby.seen.settings.synchronous_mode = pgherd_config::SynchronousMode::Priority;
    let sync = SyncState { leader: Some("a".into()), voters: vec!["b".into()], ..SyncState::default() };
    standby.seen.view.edit().unwrap().sync = sync;
    assert!(races(&decide_after(standby, returning(Some(5000), 1))));
}

/// All hosts had no power. The keys have expired, and the other host boots more slowly.
#[test]
fn the_last_leader_before_the_start_is_awaited_for_one_ttl() {
    let booted = |now_ms| {
        let mut standby = standby().with(move |seen| seen.now_ms = now_ms);
        standby.memory.cluster =
            crate::memory::KnownCluster { leader_before_start: Some("a".into()), ..Default::default() };
        standby
    };
    let refused = || PeerAnswer::Unreachable("connection refused".into());
    let waiting = decide_after(booted(29_999), refused());
    assert!(!races(&waiting) && waiting.wake_after_ms == Some(1), "{:?}", waiting.wake_after_ms);
    assert!(races(&decide_after(booted(30_000), refused())));
    assert!(races(&decide_after(standby(), refused())), "this agent has seen the end of its lease");
}

#[test]
fn a_member_says_whether_it_returns() {
    let returns = |change: fn(&mut Scenario)| {
        let mut member = scenario("a", cluster().unlocked().build()).stopped("in production");
        let wal = WalOnDisk { end: Some(Lsn(1500)), timeline: Some(Timeline(1)), returns: false };
        member.seen.instance.wal_on_disk = Some(wal);
        change(&mut member);
        wal_on_disk(&member.seen, &member.memory).map(|wal| wal.returns)
    };
    assert_eq!(returns(|_| {}), Some(true));
    assert_eq!(returns(|member| member.seen.settings.pause = true), Some(true), "when maintenance mode ends");
    assert_eq!(returns(|member| member.seen.instance.wal_on_disk = None), None);
    assert_eq!(returns(|member| member.seen.instance.state = Some(PostgresState::StartFailed)), Some(false));
    let yielded = |member: &mut Scenario| member.memory.leader_health.no_race_before_ms = Some(member.seen.now_ms + 1);
    assert_eq!(returns(yielded), Some(false), "it has left the key to others");
    assert_eq!(returns(|member| member.seen.is_leaving = true), Some(false));
}
