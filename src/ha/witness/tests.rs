//! One test for each rule that the proof needs.

use super::*;
use pgherd_cluster::{LeaderKey, Session};

const EPOCH: Version = Version::new(7);

fn situation() -> Situation {
    let others = ["b", "c"].map(MemberName::from).into();
    Situation { leads: true, others, has_dcs: true, guarded: Some(EPOCH), ..Situation::default() }
}

fn epoch() -> Epoch {
    Epoch { version: EPOCH, leader: "a".into(), process: 1 }
}

fn heartbeat(sent_ms: u64, asks_veto: bool) -> Message {
    Message::Heartbeat { epoch: epoch(), sent_ms, witnesses: [("b".into(), 2), ("c".into(), 3)].into(), asks_veto }
}

/// The leader `a`, which has chosen its witnesses at the time 0.
fn bound() -> Leader {
    let mut leader = Leader::new("a".into(), 1);
    leader.receive(0, &"b".into(), &Message::Pong { sent_ms: 0, process: 2 });
    assert!(!leader.tick(0, &situation()).contains(&Action::Renumber));
    leader.receive(0, &"c".into(), &Message::Pong { sent_ms: 0, process: 3 });
    assert_eq!((leader.tick(0, &situation()), leader.bond()), (vec![Action::Renumber], None));
    leader.renumbered(0, &situation(), Some(EPOCH));
    leader
}

/// The witness `b`, which has answered at the time 100, and knows at `now` that neither the DCS nor `c` knows better.
fn in_silence(now: u64) -> Witness {
    let mut witness = Witness::new("b".into(), 2, None);
    let answer = witness.receive(100, &"a".into(), &heartbeat(5, false));
    assert_eq!(answer, Some(Message::Answer { epoch: epoch(), sent_ms: 5 }));
    (1_100..now.min(1_900)).step_by(100).for_each(|at| drop(witness.tick(at, &situation())));
    hears_silence(&mut witness, now);
    witness
}

fn hears_silence(witness: &mut Witness, now: u64) {
    witness.receive(now, &"c".into(), &Message::Silence { epoch: epoch(), has_promised: false });
    witness.read(now, now, Some(EPOCH));
}

#[test]
fn a_member_is_called_silent_only_after_unanswered_pings() {
    let mut leader = Leader::new("a".into(), 1);
    leader.tick(0, &Situation { obstacle: Some("there is no primary"), ..situation() });
    let why = [5_000, 6_199, 6_200].map(|now| {
        leader.tick(now, &situation());
        leader.receive(now, &"b".into(), &Message::Pong { sent_ms: now, process: 2 });
        leader.obstacle(now, &situation()).unwrap()
    });
    let early = "the witnesses are being chosen";
    assert_eq!(why, [early, early, "c does not answer on UDP"]);
}

#[test]
fn witnesses_are_reported_only_when_all_have_answered() {
    let mut leader = bound();
    for name in ["b", "c"] {
        assert_eq!(leader.obstacle(200, &situation()).as_deref(), Some("the witnesses are being chosen"), "{name}");
        leader.receive(200, &name.into(), &Message::Answer { epoch: epoch(), sent_ms: 100 });
    }
    assert_eq!(leader.obstacle(200, &situation()), None);
}

#[test]
fn no_heartbeat_is_sent_before_the_guard_has_the_deadline() {
    assert_eq!(bound().tick(100, &Situation { guarded: None, ..situation() }), []);
    assert_eq!(bound().tick(100, &situation())[0], Action::Send("b".into(), heartbeat(100, false)));
}

#[test]
fn an_answer_counts_from_its_heartbeat_and_only_in_its_epoch() {
    let mut leader = bound();
    for (from, epoch, sent_ms) in
        [("b", epoch(), 300), ("b", epoch(), 200), ("d", epoch(), 400), ("c", Epoch { process: 9, ..epoch() }, 400)]
    {
        leader.receive(1_000, &from.into(), &Message::Answer { epoch, sent_ms });
    }
    assert_eq!(leader.bond(), Some(Bond { version: EPOCH, proof_ms: Some(300) }));
}

#[test]
fn only_a_confirmed_renumbering_or_a_veto_frees_the_leader() {
    let mut leader = bound();
    assert!(!leader.tick(499, &situation()).contains(&Action::Renumber));
    assert!(leader.tick(500, &situation()).contains(&Action::Renumber) && leader.bond().is_some());
    leader.renumbered(600, &situation(), None);
    leader.receive(3_400, &"b".into(), &Message::Pong { sent_ms: 3_400, process: 2 });
    assert!(leader.tick(3_500, &situation()).contains(&Action::Send("b".into(), heartbeat(3_500, true))));
    let mut vetoed = leader.clone();
    assert!(leader.bond().is_some());
    leader.renumbered(3_600, &situation(), Some(Version::new(8)));
    vetoed.receive(3_600, &"c".into(), &Message::Veto { epoch: epoch() });
    assert_eq!((leader.bond(), vetoed.bond()), (None, None));
}

#[test]
fn a_leader_that_hears_nothing_ends_its_heartbeats() {
    let first = |now| bound().tick(now, &situation()).remove(0);
    assert_eq!(first(1_799), Action::Send("b".into(), heartbeat(1_799, false)));
    assert_eq!(first(1_800), Action::Send("b".into(), Message::Ping { sent_ms: 1_800 }));
}

#[test]
fn heartbeats_are_more_frequent_while_they_can_prevent_a_promise() {
    let pause = |now| {
        let mut leader = bound();
        leader.tick(now, &situation());
        leader.due_ms(&situation()).unwrap() - now
    };
    assert_eq!([499, 500, 1_799, 1_800].map(pause), [100, 20, 20, 100]);
}

#[test]
fn a_new_member_is_no_witness_in_the_present_epoch() {
    let more = Situation { others: ["b", "c", "d"].map(MemberName::from).into(), ..situation() };
    assert!(bound().covers(&situation().others) && !bound().covers(&more.others));
    assert!(bound().tick(100, &more).contains(&Action::Renumber));
}

#[test]
fn a_leader_that_all_give_up_is_frozen_at_once() {
    let mut leader = bound();
    for (from, expected) in [("b", Some(0)), ("c", None)] {
        leader.receive(1, &from.into(), &Message::Refusal { epoch: epoch(), is_deposing: true });
        assert_eq!(leader.bond().unwrap().proof_ms, expected);
    }
}

#[test]
fn the_key_is_deleted_with_all_promises_and_without_an_upstream() {
    let mut witness = in_silence(1_899);
    let deletes = |witness: &mut Witness, now| witness.tick(now, &situation()).contains(&Action::Delete(EPOCH));
    assert!(!deletes(&mut witness, 1_899) && witness.fence().is_none());
    assert!(!deletes(&mut witness, 1_900) && witness.fence() == Some(&epoch()));
    let (mut alone, mut attached) = (witness.clone(), witness.clone());
    for it in [&mut witness, &mut attached] {
        it.receive(1_910, &"c".into(), &Message::Silence { epoch: epoch(), has_promised: true });
    }
    witness.detached(1_910, &epoch());
    alone.detached(1_910, &epoch());
    assert_eq!([&mut witness, &mut alone, &mut attached].map(|it| deletes(it, 1_910)), [true, false, false]);
    let refusal = Some(Message::Refusal { epoch: epoch(), is_deposing: true });
    assert_eq!(witness.receive(1_920, &"a".into(), &heartbeat(1_920, true)), refusal);
}

#[test]
fn nothing_is_promised_after_a_veto_a_renumbering_or_in_maintenance_mode() {
    let [mut vetoed, mut renumbered, mut paused, mut left, mut plain] = [1_900; 5].map(in_silence);
    assert_eq!(vetoed.receive(100, &"a".into(), &heartbeat(6, true)), Some(Message::Veto { epoch: epoch() }));
    renumbered.read(1_900, 1_900, Some(Version::new(8)));
    assert_eq!(left.leave(), Some(("a".into(), Message::Veto { epoch: epoch() })));
    paused.tick(1_900, &Situation { is_paused: true, ..situation() });
    for it in [&mut vetoed, &mut renumbered, &mut left, &mut plain] {
        it.tick(1_900, &situation());
    }
    assert_eq!(plain.leave(), None, "it has given the leader up");
    let promises = [vetoed, renumbered, paused, left, plain].map(|it| it.fence().is_some());
    assert_eq!(promises, [false, false, false, false, true]);
}

#[test]
fn a_witness_that_leaves_is_not_chosen_and_vetoes_a_new_epoch() {
    let mut witness = Witness::new("b".into(), 2, None);
    assert_eq!(witness.leave(), None);
    assert_eq!(witness.receive(0, &"a".into(), &Message::Ping { sent_ms: 0 }), None);
    assert_eq!(witness.receive(0, &"a".into(), &heartbeat(0, false)), Some(Message::Veto { epoch: epoch() }));
}

#[test]
fn nothing_is_promised_while_the_server_of_the_leader_answers() {
    // When the witness runs again after the last heartbeat, when the server answers, and when the promise is made.
    let table = [
        ("the host is lost", 1_100, 0..0, Some(1_900)),
        ("agent and guard are dead", 1_100, 0..30_000, None),
        ("the server is slow at first", 1_100, 1_800..30_000, None),
        ("the server is frozen in time", 1_100, 0..1_401, Some(3_200)),
        ("the host is lost after agent and guard", 1_100, 0..3_001, Some(4_800)),
        ("the witness was suspended", 4_000, 0..0, Some(4_500)),
        ("the same, beside a running server", 4_000, 4_200..30_000, None),
    ];
    for (what, from, answers, expected) in table {
        let (mut witness, mut last_silence) = (in_silence(100), 0);
        let promised = (from..30_000).step_by(100).find(|now| {
            hears_silence(&mut witness, *now);
            for action in witness.tick(*now, &situation()) {
                match action {
                    Action::AskServer(epoch) => drop(witness.server_asked(*now, &epoch, answers.contains(now))),
                    Action::Send(..) => last_silence = *now,
                    Action::Renumber | Action::ReadKey | Action::Delete(_) => {}
                }
            }
            witness.fence().is_some()
        });
        assert_eq!(promised, expected, "{what}");
        // The other witnesses would stop their replication in vain.
        assert!(promised.is_some() || last_silence <= answers.start.max(from), "{what}");
    }
}

#[test]
fn a_leader_that_may_not_freeze_in_time_asks_for_a_veto() {
    let late = Situation { is_late: true, ..situation() };
    for situation in [&late, &Situation { guarded: None, ..situation() }] {
        let mut leader = bound();
        leader.tick(100, &self::situation());
        assert!(leader.tick(200, situation).contains(&Action::Send("b".into(), heartbeat(200, true))));
        assert!(leader.bond().is_some());
    }
    let mut leader = bound();
    leader.receive(100, &"b".into(), &Message::Veto { epoch: epoch() });
    leader.renumbered(200, &late, Some(Version::new(8)));
    assert_eq!(leader.obstacle(200, &late).unwrap(), "the leader has lacked processor time");
}

#[test]
fn only_an_epoch_without_heartbeats_ends_by_itself() {
    let unguarded = Situation { guarded: None, ..situation() };
    let (mut unknown, mut announced) = (bound(), bound());
    announced.tick(100, &situation());
    let is_bound = |mut leader: Leader| {
        leader.tick(500, &unguarded);
        leader.bond().is_some()
    };
    unknown.tick(100, &unguarded);
    assert_eq!([unknown, announced].map(is_bound), [false, true]);
}

#[test]
fn the_time_without_witnesses_grows_while_timers_are_late() {
    let mut lateness = Lateness::default();
    assert!(!lateness.note(1_299, Some(1_000)) && !lateness.note(9_000, None));
    let mut hold_after = |now: u64| {
        lateness.note(now, Some(now - 300));
        (1..).find(|seconds| !lateness.note(now + seconds * 1_000, None)).unwrap()
    };
    let holds = [10, 20, 21, 22, 23, 24, 25, 26, 386].map(|second| hold_after(second * 1_000));
    assert_eq!(holds, [5, 10, 20, 40, 80, 160, 300, 300, 5]);
}

#[test]
fn auto_needs_a_core_of_a_cpu_limit_for_100_connections() {
    let table = [
        (None, 5_000, true),
        (Some(500), 100, false),
        (Some(500), 50, true),
        (Some(1_000), 100, true),
        (Some(4_000), 401, false),
    ];
    for (cpu_limit, max_connections, expected) in table {
        let around = Surroundings { cpu_limit, max_connections, ..Surroundings::default() };
        assert_eq!(around.cpu_obstacle().is_none(), expected, "{around:?}");
    }
}

#[test]
fn auto_needs_a_dcs_that_survives_the_loss_of_a_replica() {
    // The leader is on the host `a`.
    let table = [
        ("own etcd at the replica", true, "https://b:2379", "b", false),
        ("own etcd at the leader", true, "https://a:2379", "b", false),
        ("own etcd that grows", true, "a:1 b:1", "b c", false),
        ("own etcd with a host without a member", true, "a:1 b:1 c:1", "b", true),
        ("one server at the replica", false, "B:1", "b", false),
        ("the same as a URL", false, "https://[fd00::2]:1", "fd00::2", false),
        ("a server at each of two members", false, "a:1 b:1", "b", false),
        ("two of three at the replica", false, "a:1 b:1 b:2", "b", false),
        ("one of three at the replica", false, "a:1 b:1 c:1", "b", true),
        ("one server elsewhere", false, "c:1", "b", true),
        ("a second replica can veto", false, "b:1", "b c", true),
        ("everything on one host", false, "a:1", "a", true),
        ("unknown servers", false, "", "b", true),
    ];
    for (what, is_own, endpoints, replicas, expected) in table {
        let dcs = DcsServers { endpoints: endpoints.split_whitespace().map(str::to_owned).collect(), is_own };
        let replicas = Vec::from_iter(replicas.split(' ').map(|host| Some(host.to_owned())));
        assert_eq!(dcs.obstacle(Some("a"), &replicas).is_none(), expected, "{what}");
    }
}

#[test]
fn a_restarted_witness_does_not_answer_and_keeps_its_fence() {
    let mut witness = Witness::new("b".into(), 20, Some(epoch()));
    assert!(matches!(witness.receive(0, &"a".into(), &heartbeat(1, false)), Some(Message::Refusal { .. })));
    for (key, stays) in [(Some(EPOCH), true), (None, true), (Some(Version::new(8)), false)] {
        witness.read(10, 5, key);
        assert_eq!(witness.fence().is_some(), stays, "{key:?}");
    }
}

#[test]
fn the_guard_ends_an_epoch_without_its_agent() {
    let mut freezer = Freezer::default();
    freezer.bind(Some((EPOCH, 1_300)));
    assert_eq!([1_299, 1_300].map(|now| freezer.must_freeze(now)), [false, true]);
    assert_eq!(freezer.clone().begin_renumbering(1, false), Some(EPOCH));
    assert_eq!([699, 700, 701].map(|now| freezer.begin_renumbering(now, true)), [None, Some(EPOCH), None]);
    freezer.renumbered(EPOCH, Renumbered::Written(Version::new(8)));
    freezer.bind(Some((EPOCH, 1_400)));
    assert!(!freezer.must_freeze(9_000));
    freezer.bind(Some((Version::new(9), 1_400)));
    assert!(freezer.must_freeze(9_000));
}

#[test]
fn only_a_later_key_in_the_own_session_ends_an_epoch_without_a_write() {
    let session = |text: &str| Some(Session(text.to_owned()));
    for (name, version, found, own, ends) in [
        ("me", 8, session("1"), session("1"), true),
        ("me", 7, session("1"), session("1"), false),
        ("me", 6, session("1"), session("1"), false),
        ("other", 8, session("1"), session("1"), false),
        ("me", 8, session("2"), session("1"), false),
        ("me", 8, session("1"), None, false),
        ("me", 8, None, session("1"), false),
        ("me", 8, None, None, false),
    ] {
        let key = LeaderKey { name: name.into(), version: Version::new(version), session: found };
        let mut freezer = Freezer::default();
        freezer.bind(Some((EPOCH, 1_300)));
        freezer.hold(EPOCH, own.as_ref().map(Session::digest));
        freezer.hold(Version::new(8), key.session.as_ref().map(Session::digest));
        let new = Renumbered::found(&key, &"me".into(), EPOCH).and_then(|found| freezer.renumbered(EPOCH, found));
        assert_eq!((new, freezer.must_freeze(1_300)), (ends.then_some(key.version), !ends), "{key:?}, {own:?}");
    }
}
