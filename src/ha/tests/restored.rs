//! Tests of a restore to an earlier point in time, with agents that are killed at any stage.

use super::*;
use pgherd_cluster::upgrade::UpgradeRecord;
use pgherd_cluster::{History, UnfinishedJob};

fn asked(seen: &mut Observation) {
    seen.requests = vec![OperatorRequest { id: 1, kind: RequestKind::LeadRestored }];
    seen.leads_until_ms = Some(seen.now_ms + 10_000);
}

/// The cluster was restored to position 900 on timeline 1, continued with 2 and is on 3 now.
fn set_back() -> ClusterBuilder {
    let lines = json!([[1, 900, "before 2026-12-21 12:00:00+00"], [2, 950, "no recovery target specified"]]);
    cluster().with(|view| view.history = Some(History { raw: lines }))
}

/// `/sync` stays valid when this agent is killed next, and when its host never returns.
#[test]
fn other_members_are_barred_before_the_server_stops() {
    let mut scenario = scenario("a", cluster().build()).running(true).with(asked);
    let decision = scenario.decide();
    let alone = SyncState { leader: Some("a".into()), ..SyncState::default() };
    assert_eq!((written_sync(&decision), task_of(&decision)), (Some(&alone), None));
    scenario.seen.view.edit().unwrap().sync = alone;
    let decision = scenario.decide();
    assert!(matches!(task_of(&decision), Some(Task::LeadRestored { .. })), "{:?}", decision.steps);
    // The other members see no leader, but do not race.
    let unled = cluster().unlocked().with(|view| view.sync.leader = Some("a".into())).build();
    let decision = super::scenario("b", unled).running(false).play(&[follows]);
    assert!(!decision.steps.contains(&Step::AcquireLeader), "{:?}", decision.steps);
    assert!(decision.reason.advice().is_some_and(|advice| advice.contains("failover CLUSTER")), "{}", decision.reason);
}

#[test]
fn only_the_leader_replaces_its_data() {
    for scenario in [
        scenario("b", cluster().build()).running(false).with(asked),
        scenario("a", cluster().build()).running(true).with(asked).with(|seen| seen.leads_until_ms = None),
    ] {
        let decision = scenario.decide();
        let is_refused = |step: &Step| matches!(step, Step::Reply { reply: Reply::Refused(_), .. });
        assert!(decision.steps.iter().any(is_refused) && written_sync(&decision).is_none(), "{:?}", decision.steps);
    }
}

#[test]
fn the_next_agent_completes_the_restore_unless_another_member_leads() {
    let found = |view: ClusterView, what| {
        let scenario = scenario("a", view).stopped("shut down").with(|seen| seen.instance.unfinished = Some(what));
        scenario.remembering(|memory| *memory = Memory::default()).decide()
    };
    let unled = || cluster().unlocked().with(|view| view.sync.leader = Some("a".into())).build();
    let decision = found(unled(), UnfinishedJob::Replacement);
    assert!(decision.rule == 205 && decision.steps.contains(&Step::ReplaceData), "{:?}", decision.steps);
    // The restored data are in place: the server is started and races for the leader key.
    let decision = found(unled(), UnfinishedJob::Restored);
    assert!(matches!(task_of(&decision), Some(Task::Start { .. })), "{:?}", decision.steps);
    let led = || cluster().leader("b").build();
    for what in [UnfinishedJob::Replacement, UnfinishedJob::Restored] {
        let decision = found(led(), what);
        assert!(decision.steps.contains(&Step::DiscardUnfinished), "{:?}", decision.steps);
        assert!(decision.notes.iter().any(|note| note.text.contains("b has become its leader")));
    }
}

/// The last leader had published a higher position than that of the restored data.
#[test]
fn restored_data_lead_although_the_cluster_was_further() {
    let unled = cluster().unlocked().with(|view| {
        view.sync.leader = Some("a".into());
        view.status.optime = Some(Lsn(900_000_000));
    });
    let mut scenario = scenario("a", unled.build()).running(false);
    scenario.seen.instance.unfinished = Some(UnfinishedJob::Restored);
    let decision = scenario.decide();
    assert!(decision.steps.contains(&Step::AcquireLeader), "{:?} {:?}", decision.steps, decision.notes);
}

/// In asynchronous mode `/sync` is deleted, but not before `/history` keeps the others from leading.
#[test]
fn sync_is_deleted_after_history_was_written() {
    let alone = |view: &mut ClusterView| view.sync.leader = Some("a".into());
    let leads = |view: ClusterView| {
        let mut scenario = scenario("a", view).running(true);
        scenario.seen.instance.monitor.as_mut().unwrap().timeline = Some(Timeline(3));
        scenario.seen.instance.unfinished = Some(UnfinishedJob::Restored);
        scenario
    };
    let has = |decision: &Decision, step: &Step| decision.steps.contains(step);
    let decision = leads(cluster().with(alone).build()).play_until(kept);
    assert!(has(&decision, &Step::ReadHistory(Timeline(3))) && !has(&decision, &Step::DeleteSync(None)));
    assert!(!has(&decision, &Step::ForgetUnfinished));
    let mut later = leads(set_back().with(alone).build());
    assert!(has(&later.decide(), &Step::ForgetUnfinished));
    later.seen.instance.unfinished = None;
    assert!(has(&later.play_until(kept), &Step::DeleteSync(None)));
}

#[test]
fn a_member_with_discarded_wal_does_not_lead_and_is_cloned_again() {
    let unled = || set_back().unlocked().build();
    let mut left = scenario("b", unled()).running(false);
    let decision = left.play(&[dead_leader, follows]);
    assert!(!decision.steps.contains(&Step::AcquireLeader));
    assert!(decision.notes.iter().any(|note| note.text.contains("restored to an earlier point in time")));
    // A member that was cloned again is not delayed by it, although the other one has a higher LSN.
    let mut anew = scenario("b", unled()).running(false);
    let monitor = anew.seen.instance.monitor.as_mut().unwrap();
    (monitor.timeline, monitor.replay_lsn, monitor.receive_lsn) = (Some(Timeline(3)), Lsn(960), Lsn(960));
    let decision = anew.play(&[dead_leader, acquired]);
    assert!(matches!(task_of(&decision), Some(Task::Promote { .. })), "{:?} {:?}", decision.steps, decision.notes);
    // The data are replaced even if no setting allows it.
    let diverged = |seen: &mut Observation| seen.instance.can_rewind = false;
    let mut follower = scenario("b", set_back().build()).running(false).with(diverged);
    follower.memory.rewind = RewindState::Need;
    let decision = follower.play(&[source_answers]);
    assert!(matches!(task_of(&decision), Some(task) if task.sets_data_aside()), "{:?}", decision.steps);
}

/// An operator may prefer the later data.
#[test]
fn a_manual_failover_overrules_the_restore() {
    let sent = set_back().unlocked().failover(None, Some("b")).with(|view| view.sync.leader = Some("a".into()));
    let decision = scenario("b", sent.build()).running(false).decide();
    assert!(decision.steps.contains(&Step::AcquireLeader), "{:?} {:?}", decision.steps, decision.notes);
}

/// After an upgrade to another major version, the data have another system identifier.
#[test]
fn upgraded_data_are_registered_and_then_copied() {
    let new = SystemId::parse("7710267184385916999").unwrap();
    let mut leader = scenario("a", cluster().with(|view| view.sync.leader = Some("a".into())).build()).running(true);
    leader.seen.instance.unfinished = Some(UnfinishedJob::Restored);
    leader.seen.instance.system_id = Some(new.clone());
    let decision = leader.play_until(kept);
    assert!(decision.steps.contains(&Step::SetInitialize(new.to_string())), "{:?}", decision.steps);

    let registered = || cluster().with(|view| view.initialize = Some("7710267184385916999".to_owned()));
    let record = UpgradeRecord::new(SystemId::parse(SYSTEM_ID).unwrap(), new, 18);
    let upgraded = |view: ClusterBuilder| {
        scenario("b", view.build()).running(false).with(|seen| seen.settings.upgrade = Some(record.clone()))
    };
    let decision = upgraded(registered()).play(&[source_answers]);
    let task = task_of(&decision);
    assert!(matches!(task, Some(clone @ Task::Clone { .. }) if clone.sets_data_aside()), "{:?}", decision.steps);
    // No running member has the new data. A member with the old data does not lead, and keeps them.
    let decision = upgraded(registered().unlocked()).decide();
    assert_eq!((decision.rule, task_of(&decision)), (315, None));
    // An operator gives the new data up.
    let mut named = upgraded(registered().unlocked().failover(None, Some("b")));
    let decision = named.decide();
    assert!(decision.steps.contains(&Step::SetInitialize(SYSTEM_ID.into())), "{:?}", decision.steps);
    named.seen.apply_write(&Step::SetInitialize(SYSTEM_ID.into()), None);
    assert_ne!(named.decide().rule, 315);
    // Another cluster's data are not replaced.
    let mut other = upgraded(registered());
    other.seen.settings.upgrade = None;
    assert!(other.decide().steps.iter().any(|step| matches!(step, Step::Exit { .. })));
}

/// A member with the new data of a cluster that is ordered back to the old ones, which `b` has kept.
fn ordered_back(name: &str, view: ClusterBuilder, is_primary: bool) -> Scenario {
    let new = SystemId::parse("7710267184385916999").unwrap();
    let record = UpgradeRecord::new(SystemId::parse(SYSTEM_ID).unwrap(), new.clone(), 18);
    let view = view.with(|view| view.initialize = Some("7710267184385916999".to_owned()));
    let mut scenario = scenario(name, view.build()).running(is_primary);
    scenario.seen.settings.upgrade = Some(UpgradeRecord { back_to: Some("b".into()), ..record });
    scenario.seen.instance.system_id = Some(new);
    scenario
}

#[test]
fn the_old_data_return_only_after_the_new_ones_have_stopped_leading() {
    let decision = ordered_back("a", cluster(), true).decide();
    assert!(matches!(task_of(&decision), Some(Task::Stop { .. })), "{:?}", decision.steps);
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(_))));
    let decision = ordered_back("b", cluster(), false).decide();
    assert!(written_sync(&decision).is_none() && !decision.steps.contains(&Step::ReturnToOldData));

    let decision = ordered_back("a", cluster().unlocked(), false).decide();
    assert!(decision.rule == 204 && decision.reason.advice().is_some(), "{}", decision.reason);
    let mut home = ordered_back("b", cluster().unlocked(), false);
    let alone = SyncState { leader: Some("b".into()), ..SyncState::default() };
    let decision = home.decide();
    assert!(written_sync(&decision) == Some(&alone) && !decision.steps.contains(&Step::ReturnToOldData));
    home.seen.view.edit().unwrap().sync = alone;
    assert!(home.decide().steps.contains(&Step::ReturnToOldData));
}

#[test]
fn a_manual_failover_gives_the_way_back_up() {
    let decision = ordered_back("a", cluster().unlocked().failover(None, Some("a")), false).decide();
    let is_written =
        |step: &Step| matches!(step, Step::WriteConfig(document) if document["upgrade"].get("back_to").is_none());
    assert!(decision.steps.iter().any(is_written), "{:?}", decision.steps);
    // The member with the old data returns later, at a moment without a leader.
    let mut late = ordered_back("b", cluster().unlocked(), false);
    late.seen.settings.upgrade.as_mut().unwrap().back_to = None;
    late.seen.instance.system_id = SystemId::parse(SYSTEM_ID);
    late.seen.instance.unfinished = Some(UnfinishedJob::Restored);
    assert!(late.decide().steps.contains(&Step::DiscardUnfinished));
}
