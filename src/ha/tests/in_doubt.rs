//! A new agent asks the members before its data lead. `tests/simulator/images.rs` has whole clusters.

use super::*;
use pgherd_cluster::{Upstream, WalOnDisk, WalReceiver};

/// What becomes of member `a`, whose WAL ends at 1000 on timeline 2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Leads,
    Waits,
    Refuses,
}

fn standby(timeline: u32, position: u64) -> PeerAnswer {
    let (position, timeline) = (Lsn(position), Some(Timeline(timeline)));
    PeerAnswer::Answered {
        in_recovery: true,
        position,
        backlog_bytes: 0,
        timeline,
        tags: Tags::new(),
        watchdog_failed: false,
    }
}

fn starting(end: Option<u64>) -> PeerAnswer {
    let wal = WalOnDisk { end: end.map(Lsn), timeline: Some(Timeline(2)), returns: true };
    PeerAnswer::Returning { wal, tags: Tags::new() }
}

fn silent() -> PeerAnswer {
    PeerAnswer::Unreachable("connection refused".into())
}

/// `a` was the primary, or a synchronous standby if `/sync` says so. Its agent was started `seconds` ago.
fn outcome(view: ClusterView, seconds: u64, answer: PeerAnswer) -> Outcome {
    outcome_with(view, seconds, answer, None)
}

/// `unreplayed`: the WAL on the disk of `a`, while its server still replays it.
fn outcome_with(view: ClusterView, seconds: u64, answer: PeerAnswer, unreplayed: Option<WalOnDisk>) -> Outcome {
    let was_primary = !view.sync.is_voter("a");
    let mut a = scenario("a", view).running(false).with(|seen| {
        (seen.now_ms, seen.instance.wal_on_disk) = (seconds * 1000, unreplayed);
        seen.instance.monitor.as_mut().unwrap().timeline = Some(Timeline(2));
        seen.done.peers = Some([("b".into(), answer)].into());
        seen.done.follow = Some(FollowChange::None);
    });
    a.memory.recency.is_in_doubt = true;
    a.memory.cluster.timeline_owner = was_primary.then(|| (Timeline(2), "a".into()));
    a.seen.done.renewal = a.seen.view().unwrap().has_lock("a").then_some(LockOutcome::Kept);
    let decision = a.decide();
    let Reason::InDoubt(doubt) = &decision.reason else {
        let leads = |step: &Step| {
            matches!(step, Step::AcquireLeader | Step::WriteSync { .. } | Step::Begin(Task::Promote { .. }))
        };
        // The usual rules of the race have reasons of their own to wait.
        return if decision.steps.iter().any(leads) { Outcome::Leads } else { Outcome::Waits };
    };
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::WriteStatus(_))), "{:?}", decision.steps);
    assert_eq!(decision.reason.advice().is_some(), doubt.needs_operator());
    assert_eq!(released_at(&decision).is_some(), doubt.needs_operator() && a.seen.done.renewal.is_some());
    if doubt.needs_operator() { Outcome::Refuses } else { Outcome::Waits }
}

#[test]
fn wal_that_is_not_replayed_yet_is_not_missing() {
    let history = History { raw: json!([[1, 500, pgherd_cluster::PROMOTED]]) };
    let cluster = ClusterBuilder::new(&["a", "b"]).with(|view| view.history = Some(history));
    for (theirs, expected) in [(1500, Outcome::Waits), (1000, Outcome::Leads)] {
        for view in [cluster.clone().build(), cluster.clone().unlocked().build()] {
            assert_eq!(outcome_with(view, 900, standby(2, theirs), Some(WalOnDisk::default())), expected, "{theirs}");
        }
    }
}

#[test]
fn the_answers_of_the_members_decide_with_and_without_the_leader_key() {
    use Outcome::{Leads, Refuses, Waits};

    let plain = || {
        let history = History { raw: json!([[1, 500, pgherd_cluster::PROMOTED]]) };
        ClusterBuilder::new(&["a", "b"]).with(|view| view.history = Some(history))
    };
    let published = |position: u64| {
        plain().with(|view| {
            (view.status.optime, view.status.slots) = (Some(Lsn(position)), Some([("a".into(), Lsn(position))].into()));
        })
    };
    let synchronous = |cluster: ClusterBuilder| {
        let sync = SyncState { leader: Some("b".into()), voters: vec!["a".into()], ..SyncState::default() };
        cluster.with(|view| view.sync = sync)
    };
    let stopped = || plain().member_field("b", "wal_on_disk", json!({"end": 2000, "timeline": 2}));
    let empty = plain().member_field("b", "role", json!("uninitialized"));
    let primary = PeerAnswer::Answered {
        in_recovery: false,
        position: Lsn::ZERO,
        backlog_bytes: 0,
        timeline: Some(Timeline(3)),
        tags: Tags::new(),
        watchdog_failed: false,
    };
    for (case, cluster, seconds, answer, expected) in [
        ("as much WAL", plain(), 1, standby(2, 1000), Leads),
        ("more WAL", plain(), 1, standby(2, 1001), Refuses),
        ("more WAL, long after the start", plain(), 900, standby(2, 1001), Refuses),
        ("more WAL on a later timeline", plain(), 1, standby(3, 2000), Refuses),
        ("more WAL, without a valid certificate", plain(), 1, PeerAnswer::Unverified(standby(2, 1001).into()), Refuses),
        ("a primary", plain(), 1, primary, Refuses),
        ("silent", plain(), 29, silent(), Waits),
        ("silent for one ttl", plain(), 30, silent(), Leads),
        ("silent, and without data", empty, 1, silent(), Leads),
        ("starting", plain(), 1, starting(None), Waits),
        ("starting with less", plain(), 1, starting(Some(900)), Leads),
        ("starting with more", plain(), 900, starting(Some(2000)), Refuses),
        ("stopped with more", stopped(), 900, silent(), Refuses),
        ("the DCS knows of more", published(1008), 900, silent(), Refuses),
        ("the DCS knows of a record that was cut off", published(8192), 900, silent(), Leads),
        ("the last leader is starting with more", synchronous(plain()), 100, starting(Some(2000)), Waits),
        ("the last leader does not start", synchronous(stopped()), 1, silent(), Leads),
        ("the last leader runs with more", synchronous(plain()), 900, standby(2, 2000), Refuses),
        ("this standby has confirmed more", synchronous(published(1008)), 900, silent(), Refuses),
    ] {
        assert_eq!(outcome(cluster.clone().build(), seconds, answer.clone()), expected, "{case}, with the key");
        assert_eq!(outcome(cluster.unlocked().build(), seconds, answer), expected, "{case}, in a race");
    }
    assert_eq!(outcome(plain().build(), 1, standby(1, 2000)), Leads, "more WAL on an abandoned timeline");
    assert_eq!(outcome(plain().build(), 1, standby(3, 900)), Refuses, "the local WAL was abandoned");
    let chosen = published(1008).unlocked().failover(None, Some("a")).build();
    assert_eq!(outcome(chosen, 1, standby(2, 2000)), Leads, "an operator has chosen these data");
}

/// Otherwise a new standby would wait for a lost leader, for up to one `ttl`.
#[test]
fn the_doubt_ends_when_the_data_follow_a_leader_and_lack_no_confirmed_commit() {
    type Prepare = fn(&mut Observation);
    fn cloned(seen: &mut Observation, source: Option<Upstream>, outcome: TaskOutcome) {
        let task = Task::Clone { source, from: String::new(), basebackup_only: false, instead: None };
        seen.ended = Some(EndedTask { task, outcome, progress: None });
    }
    let streams: Prepare = |seen| {
        let receiver = WalReceiver { status: Some("streaming".into()), ..WalReceiver::default() };
        seen.instance.monitor.as_mut().unwrap().receiver = Some(receiver);
    };
    let copied: Prepare = |seen| cloned(seen, Some(Upstream::default()), TaskOutcome::Done);
    let not_copied: Prepare = |seen| cloned(seen, Some(Upstream::default()), TaskOutcome::Cancelled);
    let without_source: Prepare = |seen| cloned(seen, None, TaskOutcome::Done);
    let only_runs: Prepare = |_| {};
    // `b` has WAL up to 1000. The numbers are the leader's position.
    for (case, prepare, position, voter, is_led, ends) in [
        ("streams, and lags", streams, 2000, "c", true, true),
        ("streams, and may have confirmed more", streams, 2000, "b", true, false),
        ("streams, and has all that it may have confirmed", streams, 1000, "b", true, true),
        ("streams without a leader", streams, 1000, "c", false, false),
        ("copied, and lags", copied, 2000, "c", true, true),
        ("copied, and may have confirmed more", copied, 2000, "b", true, false),
        ("the copy has not ended", not_copied, 1000, "c", true, false),
        ("made from a backup alone", without_source, 1000, "c", true, false),
        ("only runs", only_runs, 1000, "c", true, false),
    ] {
        let cluster = ClusterBuilder::new(&["a", "b", "c"]).with(|view| {
            view.status.optime = Some(Lsn(position));
            view.sync = SyncState { leader: Some("a".into()), voters: vec![voter.into()], ..SyncState::default() };
        });
        let view = if is_led { cluster } else { cluster.unlocked() }.build();
        let b = scenario("b", view).running(false).with(prepare).remembering(|it| it.recency.is_in_doubt = true);
        assert_eq!(!b.decide().memory.recency.is_in_doubt, ends, "{case}");
    }
}
