//! Slots that the agent has not asked for.

use serde_json::{Value, json};

use super::{configured, feed, physical, sync_of};
use crate::tests::{Scenario, cluster, follows, kept, scenario};
use crate::{Level, Memory, StepOutcomes};
use pgherd_cluster::slots::{SlotContext, SlotStep, plan};
use pgherd_cluster::{Divergence, Lsn, Role, SlotState};

const MINUTE_MS: u64 = 60_000;

/// Changes the scenario before the cycle of this minute.
type Change = fn(u64, &mut Scenario);

/// What an hour has brought.
#[derive(Debug, Default)]
struct Hour {
    /// The minute in which the slot was dropped.
    dropped: Option<u64>,
    advanced: Vec<u64>,
    warnings: Vec<String>,
}

fn member(me: &str, document: Value, slot: &SlotState) -> Scenario {
    let mut scenario = scenario(me, cluster().build()).running(me == "a").with(configured(document));
    scenario.seen.instance.server_version = Some(170_000);
    scenario.seen.instance.monitor.as_mut().unwrap().slots = vec![slot.clone()];
    scenario
}

fn slot(scenario: &mut Scenario) -> &mut SlotState {
    &mut scenario.seen.instance.monitor.as_mut().unwrap().slots[0]
}

fn hour(mut scenario: Scenario, change: Change) -> Hour {
    let mut hour = Hour::default();
    for minute in 0..=60 {
        (scenario.seen.now_ms, scenario.seen.done) = (100_000 + minute * MINUTE_MS, StepOutcomes::default());
        change(minute, &mut scenario);
        let mut decision = scenario.decide();
        for _ in 0..5 {
            if !decision.again {
                break;
            }
            scenario.seen.done.history = Some((Vec::new(), None));
            scenario.seen.done.divergence = Some(Divergence::Consistent);
            kept(&mut scenario.seen.done);
            follows(&mut scenario.seen.done);
            scenario.memory = decision.memory;
            decision = scenario.decide();
        }
        assert!(!decision.again, "{}", decision.reason);
        let (is_primary, slot) = (scenario.seen.instance.is_primary() == Some(true), slot(&mut scenario).clone());
        let warnings = decision.notes.iter().filter(|note| note.level == Level::Warning && note.text.contains("slot"));
        hour.warnings.extend(warnings.map(|note| note.text.clone()));
        let steps = sync_of(&decision).map(|sync| {
            let (has_other_leader, may_drop, obsolete) = (sync.has_other_leader, sync.may_drop, &sync.obsolete);
            let context = SlotContext { version: 170_000, is_primary, has_other_leader, may_drop, obsolete };
            plan(std::slice::from_ref(&slot), &sync.wanted, context)
        });
        for step in steps.into_iter().flatten() {
            match step {
                SlotStep::Drop { why, is_warning, .. } => {
                    hour.warnings.extend(is_warning.then_some(why));
                    return Hour { dropped: Some(minute), ..hour };
                }
                SlotStep::Advance { .. } => hour.advanced.push(minute),
                SlotStep::CreatePhysical(_) | SlotStep::CreateLogical { .. } => {}
            }
        }
        scenario.memory = decision.memory;
    }
    hour
}

/// What happens, the configuration, the slot, the change, the minute of the drop, and the number of warnings.
type Row = (&'static str, Value, SlotState, Change, Option<u64>, usize);

fn rows() -> Vec<Row> {
    let copy = || SlotState { name: "pg_16400_sync_16385_7710267184385916675".into(), ..feed(900) };
    let permanent = || json!({"slots": {"feed": {"database": "app", "plugin": "pgoutput"}}});
    let nothing: Change = |_, _| {};
    let streams: Change = |minute, it| slot(it).is_active = minute < 10;
    vec![
        ("an idle consumer", json!({}), feed(900), nothing, Some(30), 2),
        ("a consumer that streams", json!({}), feed(900), |_, it| slot(it).is_active = true, None, 1),
        ("a consumer that goes away", json!({}), feed(900), streams, Some(40), 2),
        ("a consumer that returns", json!({}), feed(900), |at, it| slot(it).is_active = at % 25 == 0, None, 1),
        ("one that polls", json!({}), feed(900), |at, it| slot(it).confirmed_flush_lsn = Some(Lsn(at / 9)), None, 1),
        ("pg_receivewal", json!({}), physical("barman"), streams, Some(40), 2),
        ("an initial copy", json!({}), copy(), streams, None, 1),
        ("an invalid initial copy", json!({}), copy(), |_, it| slot(it).wal_status = Some("lost".into()), None, 1),
        ("a similar name", json!({}), SlotState { name: "pg_a_sync_b".into(), ..feed(900) }, nothing, Some(30), 2),
        ("an invalid slot", json!({}), feed(900), |_, it| slot(it).wal_status = Some("lost".into()), Some(0), 1),
        ("a shorter grace", json!({"member_slots_ttl": 120}), feed(900), nothing, Some(2), 2),
        ("no retention of members' slots", json!({"member_slots_ttl": 0}), feed(900), nothing, Some(30), 2),
        ("no slots for members", json!({"postgresql": {"use_slots": false}}), feed(900), nothing, Some(30), 2),
        ("a member's slot then", json!({"postgresql": {"use_slots": false}}), physical("c"), nothing, Some(0), 0),
        ("an ignored slot", json!({"ignore_slots": [{"name": "feed"}]}), feed(900), nothing, None, 0),
        ("a permanent slot", permanent(), feed(900), nothing, None, 0),
        (
            "maintenance mode",
            json!({}),
            feed(900),
            |at, it| it.seen.settings.pause = (5..20).contains(&at),
            Some(50),
            2,
        ),
        ("a restart of the agent", json!({}), feed(900), restart_agent, Some(50), 3),
        ("another kind with its name", json!({}), feed(900), become_physical, Some(50), 3),
        ("another kind in `slots`", json!({"slots": {"feed": null}}), feed(900), streams, Some(10), 2),
        ("taken out of `slots`", permanent(), feed(900), take_out, Some(5), 1),
        ("taken out while in use", permanent(), SlotState { is_active: true, ..feed(900) }, take_out, None, 1),
    ]
}

fn restart_agent(minute: u64, scenario: &mut Scenario) {
    if minute == 20 {
        scenario.memory.slots = Memory::default().slots;
    }
}

fn become_physical(minute: u64, scenario: &mut Scenario) {
    if minute == 20 {
        *slot(scenario) = physical("feed");
    }
}

fn take_out(minute: u64, scenario: &mut Scenario) {
    if minute == 5 {
        scenario.seen.settings.slots.clear();
    }
}

#[test]
fn a_slot_of_somebody_else_is_not_dropped_in_silence() {
    for (what, document, slot, change, dropped, warnings) in rows() {
        for me in ["a", "b"] {
            let hour = hour(member(me, document.clone(), &slot), change);
            assert_eq!((hour.dropped, hour.warnings.len()), (dropped, warnings), "{what} on {me}: {hour:?}");
        }
    }
}

#[test]
fn a_former_primary_drops_a_logical_slot_that_cannot_be_read_there() {
    let hour = hour(member("b", json!({}), &feed(900)), |_, it| it.seen.instance.server_version = Some(150_000));
    assert!(hour.dropped == Some(0) && hour.warnings.len() == 1, "{hour:?}");
}

#[test]
fn the_slot_of_a_member_that_is_gone_gets_no_second_grace() {
    let leave: Change = |minute, it| it.seen.view.edit().unwrap().members.retain(|it| minute < 5 || &*it.name != "c");
    let hour = hour(member("b", json!({}), &physical("c")), leave);
    assert!(hour.dropped == Some(5) && hour.warnings.is_empty(), "{hour:?}");
}

#[test]
fn the_advice_keeps_the_other_ignored_slots() {
    let warning = |me| {
        let scenario = member(me, json!({"ignore_slots": [{"name": "it's"}]}), &feed(900));
        hour(scenario.with(|seen| seen.node.scope = "demo".into()), |_, _| {}).warnings.remove(0)
    };
    let ignore = r#"`pgherdctl edit-config demo --yes -s 'ignore_slots=[{"name":"it'\''s"},{"name":"feed"}]'`"#;
    let slots = r#"-s 'slots.feed={"type":"logical","database":"app","plugin":"pgoutput"}'`"#;
    assert!(warning("a").contains(ignore) && warning("a").contains(slots), "{}", warning("a"));
    assert!(warning("b").contains(ignore) && !warning("b").contains(slots), "{}", warning("b"));
}

#[test]
fn a_standby_cluster_does_not_keep_wal_for_itself() {
    let nothing: Change = |_, _| {};
    for (name, entry, change, is_advanced, warnings) in [
        ("site", json!(null), nothing, true, 1),
        ("site", json!({"cluster_type": "standby"}), nothing, false, 0),
        ("site", json!(null), |_, it| slot(it).is_active = true, false, 0),
        ("other", json!(null), nothing, false, 1),
    ] {
        let document = json!({"standby_cluster": {"host": "far", "primary_slot_name": "site"}, "slots": {name: entry}});
        let mut scenario = member("a", document, &physical(name));
        scenario.seen.instance.monitor.as_mut().unwrap().in_recovery = true;
        scenario.memory.role = Some(Role::StandbyLeader);
        let hour = hour(scenario, change);
        let found = (hour.dropped, hour.advanced.first().copied(), hour.warnings.len());
        assert_eq!(found, (None, is_advanced.then_some(30), warnings), "{name} {entry}: {hour:?}");
    }
}

#[test]
fn a_slot_that_is_lost_with_the_data_is_reported() {
    let ignored = || json!({"ignore_slots": [{"name": "copy"}]});
    let permanent = || json!({"slots": {"copy": {"type": "physical"}}});
    for (case, me, document, name, is_restarted, expected) in [
        ("unknown, on the leader", "a", json!({}), "copy", true, true),
        ("unknown, on a standby", "b", json!({}), "copy", true, true),
        ("ignored", "b", ignored(), "copy", true, true),
        ("permanent, on the leader", "a", permanent(), "copy", true, true),
        ("the copy of a permanent one", "b", permanent(), "copy", true, false),
        ("that of a member", "a", json!({}), "b", true, false),
        ("dropped by its consumer", "a", json!({}), "copy", false, false),
    ] {
        let mut server = member(me, document, &SlotState { name: name.to_owned(), ..SlotState::default() });
        let cycle = |server: &mut Scenario| {
            kept(&mut server.seen.done);
            follows(&mut server.seen.done);
            let decision = server.decide();
            server.memory = decision.memory;
            decision.notes.iter().any(|note| note.text.contains("is gone since"))
        };
        assert!(!cycle(&mut server), "{case}");
        server.seen.instance.monitor.as_mut().unwrap().slots.clear();
        if is_restarted {
            server.seen.instance.postmaster_start_time = Some("2026-01-02 00:00:00+00:00".into());
        }
        assert_eq!([cycle(&mut server), cycle(&mut server)], [expected, false], "{case}");
    }
}
