//! Tests of which connected standbys commits wait for.

use serde_json::json;

use crate::decision::Step;
use crate::memory::Condition;
use crate::observation::{LockOutcome, Snapshot};
use crate::publish::member_value;
use crate::tests::{Scenario, scenario};
use pgherd_cluster::builder::ClusterBuilder;
use pgherd_cluster::standby_names::PLACEHOLDER;
use pgherd_cluster::{Lsn, Monitor, StandbyNames, SyncState, WalReceiver, WalSender};
use pgherd_config::SynchronousMode;

fn sender(name: &str, slot: Option<&str>) -> WalSender {
    let lsn = Some(Lsn(1000));
    let (application_name, slot) = (name.into(), slot.map(str::to_owned));
    WalSender { application_name, slot, write_lsn: lsn, flush_lsn: lsn, replay_lsn: lsn, ..WalSender::default() }
}

fn monitor(it: &mut Scenario) -> &mut Monitor {
    it.seen.instance.monitor.as_mut().unwrap()
}

fn publish(it: &mut Scenario, field: &str, value: serde_json::Value) {
    it.seen.view.edit().unwrap().members[1].data.insert(field.into(), value);
}

/// Runs a cycle each second. A standby must be in `synchronous_standby_names` for as long as it is in `/sync`.
fn run(it: &mut Scenario, seconds: u64) {
    for _ in 0..seconds {
        it.seen.now_ms += 1_000;
        it.seen.leads_until_ms = Some(it.seen.now_ms + 20_000);
        loop {
            let decision = it.decide();
            it.memory = decision.memory;
            for step in decision.steps {
                if let Step::WriteSync { state, .. } = step {
                    it.seen.view.edit().unwrap().sync = SyncState { version: Some(Default::default()), ..state };
                } else if let Step::SetSyncNames(text) = step {
                    monitor(it).synchronous_standby_names = text.unwrap_or_default();
                }
                let names = StandbyNames::parse(&monitor(it).synchronous_standby_names);
                assert!(voters(it).iter().all(|voter| names.names.contains(voter)), "{names:?}");
                let state = if names.is_quorum { "quorum" } else { "sync" };
                monitor(it).senders.iter_mut().for_each(|sender| sender.sync_state = state.into());
            }
            if !decision.again {
                break;
            }
        }
    }
}

fn voters(it: &Scenario) -> Vec<String> {
    it.seen.view().unwrap().sync.voters.iter().map(ToString::to_string).collect()
}

/// The leader `a` with the synchronous standby `b`.
fn leader(mode: SynchronousMode, is_strict: bool, slot: Option<&str>) -> Scenario {
    let mut it = scenario("a", ClusterBuilder::new(&["a", "b"]).build()).running(true);
    (it.seen.settings.synchronous_mode, it.seen.settings.synchronous_mode_strict) = (mode, is_strict);
    it.seen.done.renewal = Some(LockOutcome::Kept);
    monitor(&mut it).senders = vec![sender("b", slot)];
    run(&mut it, 6);
    assert_eq!(voters(&it), ["b"]);
    it
}

const MODES: [SynchronousMode; 2] = [SynchronousMode::Priority, SynchronousMode::Quorum];

#[test]
fn a_member_that_cannot_connect_is_not_confirmed_by_a_receiver_with_its_name() {
    for (mode, is_strict) in MODES.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        let mut it = scenario("a", ClusterBuilder::new(&["a", "b"]).build()).running(true);
        (it.seen.settings.synchronous_mode, it.seen.settings.synchronous_mode_strict) = (mode, is_strict);
        it.seen.done.renewal = Some(LockOutcome::Kept);
        monitor(&mut it).senders = vec![sender("b", None)];
        publish(&mut it, "connecting_since", json!(1));
        run(&mut it, 10);
        assert!(!it.memory.sync.ready.contains("b"), "{mode:?}, strict: {is_strict}");
        publish(&mut it, "connecting_since", json!(null));
        run(&mut it, 2);
        assert!(it.memory.sync.ready.contains("b"), "{mode:?}, strict: {is_strict}");
        assert_eq!(voters(&it), ["b"], "{mode:?}, strict: {is_strict}");
    }
}

#[test]
fn a_receiver_is_confirmed_only_by_the_members_slot_or_word() {
    for mode in MODES {
        for (slot, state, is_confirmed) in
            [(None, None, false), (Some("b"), None, true), (None, Some("streaming"), true)]
        {
            let mut it = scenario("a", ClusterBuilder::new(&["a", "b"]).build()).running(true);
            (it.seen.settings.synchronous_mode, it.seen.done.renewal) = (mode, Some(LockOutcome::Kept));
            monitor(&mut it).senders = vec![sender("b", slot)];
            publish(&mut it, "pgherd", json!("0.1.0"));
            publish(&mut it, "replication_state", json!(state));
            run(&mut it, 6);
            assert_eq!(it.memory.sync.ready.contains("b"), is_confirmed, "{mode:?}, {slot:?}, {state:?}");
        }
    }
}

#[test]
fn a_name_does_not_count_while_it_has_a_namesake() {
    // The slot of the member, the change, and after how many seconds the name no longer counts.
    type Row = (&'static str, Option<&'static str>, fn(&mut Scenario), Option<u64>);
    let rows: [Row; 11] = [
        ("a second receiver", Some("b"), |it| monitor(it).senders.push(sender("b", None)), Some(1)),
        ("one in upper case", Some("b"), |it| monitor(it).senders.push(sender("B", Some("site"))), Some(1)),
        ("a second one without slots", None, |it| monitor(it).senders.push(sender("b", None)), Some(1)),
        ("one in the member's place", Some("b"), |it| monitor(it).senders[0].slot = None, Some(1)),
        ("one on another slot", Some("b"), |it| monitor(it).senders[0].slot = Some("site".into()), Some(1)),
        ("a copy has taken the slot", Some("b"), |it| publish(it, "connecting_since", json!(1)), Some(32)),
        ("a member that uses no slot", None, |_| {}, None),
        ("a member that has a slot of its own choice", Some("other"), |_| {}, None),
        ("a receiver with another name", Some("b"), |it| monitor(it).senders.push(sender("site_b", None)), None),
        (
            "a base backup",
            Some("b"),
            |it| monitor(it).senders.push(WalSender { flush_lsn: None, ..sender("b", None) }),
            None,
        ),
        (
            "slots are switched off",
            Some("b"),
            |it| (it.seen.settings.use_slots, monitor(it).senders[0].slot) = (false, None),
            None,
        ),
    ];
    for (mode, is_strict) in MODES.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        for (what, slot, change, expected) in rows {
            let mut it = leader(mode, is_strict, slot);
            change(&mut it);
            let after = (1..60).find(|_| {
                run(&mut it, 1);
                voters(&it).is_empty()
            });
            assert_eq!(after, expected, "{mode:?}, {what}");
            if expected.is_none() {
                continue;
            }
            run(&mut it, 30);
            let text = monitor(&mut it).synchronous_standby_names.clone();
            assert!(if is_strict { text.contains(PLACEHOLDER) } else { text.is_empty() }, "{mode:?}, {what}: {text}");
            // The member lacks what its namesake has confirmed.
            monitor(&mut it).senders = vec![sender("b", slot)];
            monitor(&mut it).flush_lsn = Lsn(2000);
            publish(&mut it, "connecting_since", json!(null));
            run(&mut it, 30);
            assert!(voters(&it).is_empty(), "{mode:?}, {what}");
            monitor(&mut it).senders[0].flush_lsn = Some(Lsn(2000));
            run(&mut it, 2);
            assert_eq!(voters(&it), ["b"], "{mode:?}, {what}");
        }
    }
}

/// A new agent, like a new leader, has never seen the member on its slot.
#[test]
fn a_new_agent_knows_a_namesake_by_the_members_word() {
    for (mode, is_strict) in MODES.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        for (members_slot, use_slots, named_and_voter) in
            [(Some("b"), true, (false, false)), (None, true, (true, false)), (Some("b"), false, (true, true))]
        {
            let mut member = scenario("b", ClusterBuilder::new(&["a", "b"]).build()).running(false);
            member.seen.settings.synchronous_mode = mode;
            let (status, slot_name) = (Some("streaming".into()), members_slot.map(str::to_owned));
            monitor(&mut member).receiver = Some(WalReceiver { status, slot_name, ..WalReceiver::default() });
            member.memory = member.decide().memory;
            monitor(&mut member).receiver = None;
            let mut it = scenario("a", ClusterBuilder::new(&["a", "b"]).build()).running(true);
            (it.seen.settings.synchronous_mode, it.seen.settings.synchronous_mode_strict) = (mode, is_strict);
            (it.seen.settings.use_slots, it.seen.done.renewal) = (use_slots, Some(LockOutcome::Kept));
            it.seen.view.edit().unwrap().members[1].data = member_value(&member.seen, &member.decide().memory);
            monitor(&mut it).senders = vec![sender("b", None)];
            run(&mut it, 10);
            let is_named = StandbyNames::parse(&monitor(&mut it).synchronous_standby_names).names.contains("b");
            assert_eq!((is_named, !voters(&it).is_empty()), named_and_voter, "{mode:?}, {members_slot:?}, {use_slots}");
        }
    }
}

#[test]
fn a_delayed_standby_counts_unless_commits_wait_for_its_replay() {
    for mode in MODES {
        for (level, await_replay, counts) in
            [("on", false, true), ("remote_write", false, true), ("remote_apply", false, false), ("on", true, false)]
        {
            let mut it = leader(mode, false, Some("b"));
            publish(&mut it, "apply_delay_ms", json!(3_600_000));
            monitor(&mut it).synchronous_commit = level.into();
            it.seen.instance.commits.await_replay = await_replay;
            run(&mut it, 2);
            let is_named = !monitor(&mut it).synchronous_standby_names.is_empty();
            assert_eq!((!voters(&it).is_empty(), is_named), (counts, counts), "{mode:?}, {level}");
        }
    }
}

#[test]
fn standbys_get_time_to_answer_a_leader_that_was_cut_off() {
    for mode in MODES {
        let mut it = leader(mode, false, Some("b"));
        let view = std::mem::replace(&mut it.seen.view, Snapshot::Unreachable("no route".into()));
        it.memory.sync = it.decide().memory.sync;
        it.seen.view = view;
        it.seen.instance.commits.silent.insert("b".into());
        run(&mut it, 2);
        assert_eq!(voters(&it), ["b"], "{mode:?}");
        run(&mut it, 1);
        assert!(voters(&it).is_empty(), "{mode:?}");
    }
}

/// No event reports the first answer of a standby, which may come after its member key says that it streams.
#[test]
fn a_standby_that_has_reported_no_position_yet_is_polled() {
    let rows = [
        ("on", None),
        ("on", Some(WalSender { flush_lsn: None, ..sender("b", None) })),
        ("remote_write", Some(WalSender { write_lsn: None, ..sender("b", None) })),
        ("remote_apply", Some(WalSender { replay_lsn: None, ..sender("b", None) })),
    ];
    for (mode, (level, sender)) in MODES.into_iter().flat_map(|mode| rows.clone().map(|row| (mode, row))) {
        let mut it = scenario("a", ClusterBuilder::new(&["a", "b"]).build()).running(true);
        (it.seen.settings.synchronous_mode, it.seen.done.renewal) = (mode, Some(LockOutcome::Kept));
        monitor(&mut it).synchronous_commit = level.into();
        publish(&mut it, "replication_state", json!("streaming"));
        monitor(&mut it).senders = sender.clone().into_iter().collect();
        run(&mut it, 1);
        assert!(it.memory.backoffs.contains_key(&Condition::Sender), "{mode:?}, {level}, {sender:?}");
    }
}

/// It has streamed from a lost primary whose timeline had the same number.
#[test]
fn a_standby_with_more_wal_than_it_was_sent_does_not_count() {
    for (mode, (sent, counts)) in MODES.into_iter().flat_map(|mode| [(mode, (999, false)), (mode, (1000, true))]) {
        let mut it = scenario("a", ClusterBuilder::new(&["a", "b"]).build()).running(true);
        (it.seen.settings.synchronous_mode, it.seen.done.renewal) = (mode, Some(LockOutcome::Kept));
        monitor(&mut it).senders = vec![WalSender { sent_lsn: Some(Lsn(sent)), ..sender("b", Some("b")) }];
        run(&mut it, 10);
        let is_named = monitor(&mut it).synchronous_standby_names.contains('b');
        assert_eq!((is_named, voters(&it) == ["b"]), (counts, counts), "{mode:?}, {sent}");
    }
}

#[test]
fn the_leader_says_that_its_checkpointer_keeps_commits_from_waiting() {
    for mode in MODES {
        let mut it = scenario("a", ClusterBuilder::new(&["a", "b"]).build()).running(true);
        (it.seen.settings.synchronous_mode, it.seen.done.renewal) = (mode, Some(LockOutcome::Kept));
        monitor(&mut it).senders = vec![sender("b", Some("b"))];
        monitor(&mut it).is_checkpointer_busy = true;
        for (seconds, warns) in [(4, false), (4, true)] {
            run(&mut it, seconds);
            let notes = it.decide().notes;
            assert_eq!(notes.iter().any(|note| note.text.contains("checkpointer")), warns, "{mode:?}: {notes:?}");
        }
        assert!(voters(&it).is_empty(), "{mode:?}");
    }
}

/// A change of `ttl` or of the password makes all standbys connect again at once.
#[test]
fn a_standby_that_connects_again_stays_synchronous() {
    let connecting = WalSender { write_lsn: None, flush_lsn: None, replay_lsn: None, ..sender("b", Some("b")) };
    for (mode, senders) in MODES.into_iter().flat_map(|mode| [(mode, vec![]), (mode, vec![connecting.clone()])]) {
        let mut it = leader(mode, false, Some("b"));
        monitor(&mut it).senders.clone_from(&senders);
        run(&mut it, 1);
        assert_eq!(voters(&it), ["b"], "{mode:?}, {senders:?}");
        run(&mut it, 1);
        assert!(voters(&it).is_empty(), "{mode:?}, {senders:?}");
    }
}
