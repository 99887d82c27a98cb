//! WAL of an abandoned timeline does not count in an election without a synchronous mode.

use super::*;
use crate::forecast::{ForecastInput, MemberForecast, Requirement, lacking};

/// The timeline of a member, and its position.
type Wal = (u32, u64);

/// The leader `a` was on timeline 5 and had written up to 1000. The cluster has left timeline 2 at 500 and timeline 4
/// at 900. Timeline 3 was skipped, and the line of timeline 1 is no longer kept.
fn forked() -> ClusterBuilder {
    let raw = json!([[2, 500, "no recovery target specified"], [4, 900, "no recovery target specified"]]);
    let of_pgherd = |cluster: ClusterBuilder, name| cluster.member_field(name, "pgherd", json!("0.1.0"));
    ["b", "c"].into_iter().fold(cluster(), of_pgherd).with(|view| {
        (view.history, view.status.optime) = (Some(History { raw }), Some(Lsn(1000)));
    })
}

fn answer_with((number, position): Wal) -> PeerAnswer {
    let mut answer = answer(position);
    if let PeerAnswer::Answered { timeline, .. } = &mut answer {
        *timeline = Some(Timeline(number));
    }
    answer
}

/// Whether `b` races. `peer`: the WAL of `c`, if it answers.
fn races(cluster: ClusterBuilder, own: Wal, peer: Option<Wal>, change: impl FnOnce(&mut Scenario)) -> bool {
    let view = cluster.unlocked().build();
    let mut it = scenario("b", view.clone()).running(false);
    it.memory.cluster.members = view.members.iter().map(|member| (member.name.clone(), member.clone())).collect();
    let monitor = it.seen.instance.monitor.as_mut().unwrap();
    (monitor.timeline, monitor.receive_lsn, monitor.replay_lsn) = (Some(Timeline(own.0)), Lsn(own.1), Lsn(own.1));
    it.seen.done.peers = Some(peer.into_iter().map(|wal| ("c".into(), answer_with(wal))).collect());
    change(&mut it);
    it.decide().steps.contains(&Step::AcquireLeader)
}

#[test]
fn the_member_with_more_of_the_kept_wal_takes_over() {
    for (what, winner, loser) in [
        ("the timeline before the cluster's", (5, 1000), (4, 9000)),
        ("the same position", (5, 1000), (4, 1000)),
        ("two failovers ago", (5, 1000), (2, 9000)),
        ("a skipped timeline", (5, 1000), (3, 9000)),
        ("a timeline that is no longer listed", (5, 1000), (1, 9000)),
        ("a winner that is not on the cluster's timeline yet", (4, 800), (2, 9000)),
        ("a standby that has not reached the fork", (4, 9000), (4, 800)),
        ("both have all that was kept", (4, 9000), (4, 900)),
        ("no fork", (5, 1001), (5, 1000)),
    ] {
        assert!(races(forked(), winner, Some(loser), |_| {}), "{what}");
        assert!(!races(forked(), loser, Some(winner), |_| {}), "{what}");
    }
}

#[test]
fn no_member_waits_for_one_that_compares_only_positions() {
    let (abandoned, current) = ((4, 9000), Some((5, 1000)));
    let patroni = forked().with(|view| view.members.iter_mut().for_each(|member| drop(member.data.remove("pgherd"))));
    assert!(races(patroni, abandoned, current, |_| {}));
    let free_for = |ms: u64| move |it: &mut Scenario| it.memory.cluster.unlocked_since_ms = Some(100_000 - ms);
    assert!(!races(forked(), abandoned, current, free_for(29_999)));
    assert!(races(forked(), abandoned, current, free_for(30_000)), "an older agent has not taken over");
}

#[test]
fn the_lag_counts_from_the_fork() {
    for (limit, expected) in [(99, false), (100, true)] {
        let limited = |it: &mut Scenario| it.seen.settings.maximum_lag_on_failover_bytes = limit;
        assert_eq!(races(forked(), (4, 9000), None, limited), expected, "{limit}");
    }
}

#[test]
fn with_check_timeline_no_member_of_an_old_timeline_is_awaited() {
    for check_timeline in [false, true] {
        let checks = |it: &mut Scenario| it.seen.settings.check_timeline = check_timeline;
        assert_eq!(races(forked(), (5, 900), Some((4, 9000)), checks), check_timeline);
    }
}

#[test]
fn the_forecast_agrees() {
    let view = forked().build();
    let answers = BTreeMap::from([("b".into(), answer_with((4, 9000))), ("c".into(), answer_with((5, 1000)))]);
    let (b, c) = (MemberName::from("b"), MemberName::from("c"));
    for (limit, is_close) in [(99, false), (100, true)] {
        let settings = Dynamic { maximum_lag_on_failover_bytes: limit, ..Dynamic::default() };
        let input = ForecastInput { view: &view, settings: &settings, answers: &answers };
        let forecasts = input.member_forecasts(&["a".into()].into());
        assert!(forecasts[&c] == MemberForecast::Races && forecasts[&b] != MemberForecast::Races, "{forecasts:?}");
        assert_eq!(lacking(Lsn(1000), input.kept_answer(&b).as_ref()), Some(100));
        assert_eq!(input.meets(&b, Requirement::Lag, false), Some(is_close));
        assert_eq!([&b, &c].map(|name| input.meets(name, Requirement::MostWal, false)), [Some(false), Some(true)]);
    }
}
