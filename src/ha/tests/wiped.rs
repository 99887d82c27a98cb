//! Tests of a DCS that has lost all keys while members run: the primary restores them, and no other member is promoted.

use super::*;
use pgherd_cluster::Recovery;

/// The members have published their keys again; everything else is missing.
fn wiped() -> ClusterBuilder {
    cluster().unlocked().with(forget)
}

fn forget(view: &mut ClusterView) {
    view.initialize = None;
    view.config = None;
    view.sync = SyncState::default();
    view.history = None;
    view.status = pgherd_cluster::Status::default();
}

fn synchronous(seen: &mut Observation) {
    seen.settings.synchronous_mode = pgherd_config::SynchronousMode::Priority;
}

fn has(decision: &Decision, wanted: impl Fn(&Step) -> bool) -> bool {
    decision.steps.iter().any(wanted)
}

fn introduces(decision: &Decision) -> bool {
    has(decision, |step| matches!(step, Step::SetInitialize(_) | Step::RaceInitialize(_)))
}

fn races(decision: &Decision) -> bool {
    has(decision, |step| matches!(step, Step::AcquireLeader))
}

fn answers(positions: &[(&str, u64, u32)]) -> Option<BTreeMap<MemberName, PeerAnswer>> {
    let answer = |(name, at, on): &(&str, u64, u32)| {
        let mut answer = answer(*at);
        if let PeerAnswer::Answered { timeline, .. } = &mut answer {
            *timeline = Some(Timeline(*on));
        }
        (MemberName::from(*name), answer)
    };
    Some(positions.iter().map(answer).collect())
}

#[test]
fn the_primary_takes_the_leader_key_first_and_registers_the_cluster_last() {
    let mut first = scenario("a", wiped().build()).running(true).with(synchronous);
    let asks = first.decide();
    assert!(races(&asks) && !introduces(&asks), "{:?}", asks.steps);
    let noted: fn(&mut StepOutcomes) = acquired;
    let mut decision = first.decide();
    first.memory = decision.memory.clone();
    noted(&mut first.seen.done);
    decision = first.decide();
    // `/sync` is written before the cluster is registered.
    assert!(has(&decision, |step| matches!(step, Step::WriteSync { .. })) && !introduces(&decision));

    // The leader key and `/sync` exist again; the configuration and `initialize` follow in this order.
    let led = || cluster().with(forget);
    let mut second = scenario("a", led().build()).running(true).with(synchronous);
    let decision = second.play(&[kept, |done| done.sync_conflict = true]);
    assert!(!introduces(&decision), "an empty /sync: {:?}", decision.steps);
    let noted = led().with(|view| view.sync.leader = Some("a".into()));
    let decision = scenario("a", noted.build()).running(true).with(synchronous).play(&[kept]);
    let place = |wanted: fn(&Step) -> bool| decision.steps.iter().position(wanted);
    let config = place(|step| matches!(step, Step::WriteConfig(_))).unwrap();
    assert!(config < place(|step| matches!(step, Step::SetInitialize(_))).unwrap(), "{:?}", decision.steps);
    // Without synchronous replication `/sync` is not needed.
    assert!(introduces(&scenario("a", led().build()).running(true).play(&[kept])));
}

#[test]
fn a_standby_stays_synchronous_while_its_member_key_is_missing() {
    let sender = pgherd_cluster::WalSender {
        application_name: "b".into(),
        sync_state: "sync".into(),
        flush_lsn: Some(Lsn(1000)),
        ..Default::default()
    };
    let leads = |view: ClusterView| {
        let mut scenario = scenario("a", view).running(true).with(synchronous);
        let monitor = scenario.seen.instance.monitor.as_mut().unwrap();
        (monitor.synchronous_standby_names, monitor.senders) = ("b".into(), vec![sender.clone()]);
        scenario.memory.sync.names_seen = Some("b".into());
        scenario.memory.sync.is_settled = true;
        scenario.memory.sync.ready = ["b".to_owned()].into();
        scenario
    };
    let view = || cluster().with(forget).with(|view| view.sync.leader = Some("a".into()));
    let names = |decision: &Decision| has(decision, |step| matches!(step, Step::SetSyncNames(_)));
    let mut gone = leads(view().with(|view| view.members.retain(|member| member.name != "b")).build());
    let decision = gone.play(&[kept]);
    assert!(!names(&decision) && introduces(&decision) && decision.wake_after_ms.is_some(), "{:?}", decision.steps);
    gone.memory = decision.memory;
    gone.seen.now_ms += 5_000;
    assert!(names(&gone.decide()), "it does not come back");
    // The member key exists again: the member may be elected at once.
    let mut back = leads(view().build());
    let decision = back.play_until(kept);
    let listed = |step: &Step| matches!(step, Step::WriteSync { state, .. } if state.voters == ["b"]);
    assert!(has(&decision, listed) && !names(&decision), "{:?}", decision.steps);
}

#[test]
fn a_replica_does_not_race_and_explains_what_to_do() {
    for is_new in [false, true] {
        let mut scenario = scenario("b", wiped().build()).running(false);
        if is_new {
            // The agent was just started beside the server.
            scenario.memory = Memory::default();
            scenario.seen.instance.is_recovery_configured = true;
        }
        let decision = scenario.with(|seen| seen.node.scope = "main".into()).decide();
        assert_eq!(decision.rule, 330);
        let line = decision.reason.to_string();
        assert!(line.contains("pgherdctl failover main --candidate MEMBER"), "{line}");
        assert_eq!(decision.reason.advice().as_deref(), Some(line.as_str()));
        assert!(!races(&decision) && !introduces(&decision) && task_of(&decision).is_none(), "{:?}", decision.steps);
        assert!(!has(&decision, |step| matches!(step, Step::Exit { .. })));
        assert!(matches!(decision.steps.last(), Some(Step::Publish(_))), "the others must find it");
    }
}

#[test]
fn a_replica_leads_after_a_manual_failover() {
    let sent = |leader: Option<&str>, candidate: Option<&str>| wiped().failover(leader, candidate).build();
    let mut scene_b = scenario("b", sent(None, Some("b"))).running(false);
    let decision = scene_b.play(&[acquired]);
    assert_eq!(
        decision.reason.to_string(),
        "promoted self to leader of a cluster that the DCS does not know, because a manual failover asked for it"
    );
    assert!(matches!(task_of(&decision), Some(Task::Promote { .. })) && !introduces(&decision));
    // No other member reacts, even if the candidate does not respond.
    for (leader, candidate) in [(None, Some("c")), (None, Some("gone")), (Some("a"), None), (Some("a"), Some("b"))] {
        let decision = scenario("b", sent(leader, candidate)).running(false).decide();
        assert!(!races(&decision) && decision.rule == 330, "{leader:?} {candidate:?}: {}", decision.reason);
    }
    // In synchronous mode `/sync` is empty; the candidate writes it before it is promoted.
    let mut guarded = scenario("b", sent(None, Some("b"))).running(false).with(synchronous).with(|seen| {
        seen.done.acquire = Some(LockOutcome::Kept);
    });
    let decision = guarded.decide();
    assert!(has(&decision, |step| matches!(step, Step::WriteSync { .. })) && task_of(&decision).is_none());
    guarded.memory = decision.memory;
}

#[test]
fn a_stopped_standby_is_started_and_does_not_register_the_cluster() {
    let standby = |seen: &mut Observation| seen.instance.is_recovery_configured = true;
    let decision = scenario("b", wiped().build()).stopped("shut down in recovery").with(standby).decide();
    assert!(!introduces(&decision) && !decision.memory.may_register_cluster);
    // The server must run so that an operator can choose it.
    assert!(matches!(task_of(&decision), Some(Task::Start { recovery: Recovery::Standby(None), .. })));
    let started =
        scenario("b", wiped().build()).running(false).remembering(|memory| *memory = decision.memory).decide();
    assert!(!races(&started) && started.rule == 330);
}

#[test]
fn a_stopped_primary_registers_the_cluster_unless_others_are_ahead() {
    let found = scenario("a", wiped().build()).stopped("shut down").decide();
    assert!(found.memory.may_register_cluster && !introduces(&found));
    assert!(matches!(task_of(&found), Some(Task::Start { recovery: Recovery::Standby(None), .. })));
    let back = |memory: &Memory| {
        let mut memory = memory.clone();
        memory.role = Some(Role::Replica);
        memory.start.is_recovering = false;
        let mut scenario = scenario("a", wiped().build()).running(false);
        scenario.memory = memory;
        scenario
    };
    let mut alone = back(&found.memory);
    alone.seen.done.peers = answers(&[]);
    assert!(races(&alone.decide()), "the others do not answer");
    let mut level = back(&found.memory);
    level.seen.done.peers = answers(&[("b", 1000, 1), ("c", 900, 1)]);
    assert!(races(&level.decide()));
    for (position, timeline) in [(2000, 1), (900, 2)] {
        let mut behind = back(&found.memory);
        behind.seen.done.peers = answers(&[("b", position, timeline)]);
        let decision = behind.decide();
        assert!(!races(&decision) && decision.reason.advice().is_some(), "{}", decision.reason);
    }
    // Another member has led since: this one no longer registers the cluster.
    let led = scenario("a", cluster().leader("b").build()).running(false).remembering(|memory| *memory = found.memory);
    assert!(!led.decide().memory.may_register_cluster);
}

#[test]
fn members_wait_until_the_leader_has_registered_the_cluster() {
    let view = || cluster().leader("b").with(forget).build();
    for stopped in [false, true] {
        let scenario = scenario("a", view());
        let scenario = if stopped { scenario.stopped("shut down") } else { scenario.running(false) };
        let decision = scenario.decide();
        assert_eq!(decision.reason.to_string(), "waiting for the leader to make the cluster known to the DCS");
        assert_eq!(task_of(&decision), None);
    }
    // Two primaries must be prevented in any case.
    assert!(matches!(task_of(&scenario("a", view()).running(true).decide()), Some(Task::Stop { .. })));
}

#[test]
fn no_second_cluster_is_created_after_the_keys_were_lost() {
    let view = |b: &str, state: &str| {
        wiped().member_field("b", "role", json!(b)).member_field("b", "state", json!(state)).build()
    };
    let decision = scenario("d", view("replica", "running")).decide();
    assert_eq!(decision.reason.to_string(), "waiting for leader to bootstrap");
    let empty = ["a", "b", "c"].iter().fold(wiped(), |view, name| {
        view.member_field(name, "role", json!("uninitialized")).member_field(name, "state", json!("stopped"))
    });
    assert!(introduces(&scenario("d", empty.build()).decide()), "a new cluster");

    // The bootstrap had started when the primary restored the keys.
    let decision = scenario("d", cluster().build())
        .running(true)
        .remembering(|memory| memory.bootstrap = Some(BootstrapStage::Creating))
        .decide();
    assert!(has(&decision, |step| matches!(step, Step::AbandonBootstrap)), "{:?}", decision.steps);
    assert!(
        !has(&decision, |step| matches!(step, Step::CancelInitialize | Step::TakeLeader)) && !introduces(&decision)
    );
    assert!(decision.reason.to_string().contains("a leads it already"), "{}", decision.reason);
}

#[test]
fn in_maintenance_mode_the_same_member_restores_the_keys() {
    let paused = |seen: &mut Observation| seen.settings.pause = true;
    assert!(races(&scenario("a", wiped().build()).running(true).with(paused).decide()));
    let decision = scenario("b", wiped().build()).running(false).with(paused).play(&[]);
    assert!(!races(&decision) && task_of(&decision).is_none(), "{}", decision.reason);
    let down = scenario("a", wiped().build()).stopped("in production").with(paused).decide();
    assert!(!introduces(&down) && task_of(&down).is_none(), "{}", down.reason);
}

#[test]
fn a_restored_backup_is_not_started_in_an_unknown_cluster() {
    let restored = |view: ClusterView| {
        let scenario = scenario("a", view).stopped("in production").remembering(|memory| *memory = Memory::default());
        scenario.with(|seen| (seen.instance.is_restored, seen.instance.is_recovery_configured) = (true, true))
    };
    let ends = |decision: &Decision| has(decision, |step| matches!(step, Step::Exit { keep_server: true, .. }));
    let decision = restored(wiped().build()).decide();
    assert!(ends(&decision) && decision.rule == 325 && task_of(&decision).is_none(), "{:?}", decision.steps);
    assert!(decision.reason.to_string().contains("keep_existing_recovery_conf"), "{}", decision.reason);
    // In a known cluster it becomes a replica like any other copy; a running server is left alone.
    let mut joins = restored(cluster().leader("b").member_field("b", "role", json!("primary")).build());
    assert!(!ends(&joins.play(&[])));
    let runs = scenario("a", wiped().build()).running(false).with(|seen| seen.instance.is_restored = true);
    assert!(!ends(&runs.decide()));
}
