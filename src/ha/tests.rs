//! Tests of the rules: each scenario states only what is special about it, and `decide` must react.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Map, json};

use super::*;
use pgherd_cluster::builder::ClusterBuilder;
use pgherd_cluster::{
    ClusterView, ControlData, CopyProgress, DataDir, FollowChange, History, InstanceState, Lsn, MemberName, Monitor,
    PeerAnswer, PostgresState, Recovery, RestartRequest, Role, StopMode, StopProgress, SyncState, SystemId, Tags,
    Timeline,
};
use pgherd_config::Dynamic;

mod awaited;
mod backoff;
mod candidacy;
mod copying;
mod departure;
mod early_end;
mod failsafe;
mod following;
mod forecast;
mod handover;
mod in_doubt;
mod kept_wal;
mod leader_change;
mod lost_data;
mod past_promise;
mod pause;
mod promoting;
mod race;
mod requests;
mod restored;
mod sites;
mod slots;
mod standby;
mod starting;
mod streaming;
mod switchover;
mod timeline_owner;
mod unfinished;
mod unhealthy_leader;
mod wiped;

const SYSTEM_ID: &str = "7710267184385916675";

pub(super) struct Scenario {
    pub(super) seen: Observation,
    pub(super) memory: Memory,
}

pub(super) fn scenario(me: &str, view: ClusterView) -> Scenario {
    let (settings, _) = Dynamic::from_document(&Map::new());
    let node = NodeConfig {
        name: me.into(),
        conn_url: format!("postgres://{me}:5432/postgres"),
        api_url: format!("http://{me}:8008/patroni"),
        may_bootstrap: true,
        ..NodeConfig::default()
    };
    let seen = Observation {
        now_ms: 100_000,
        wall_ms: 1_800_000_000_000,
        node,
        view: Snapshot::Read(Arc::new(view)),
        settings,
        instance: InstanceState::default(),
        backup: None,
        leads_until_ms: None,
        last_renewal: None,
        fenced: None,
        other_site: None,
        served_ago_ms: None,
        awaits_dcs_until_ms: None,
        handover: Handover::default(),
        task: None,
        ended: None,
        requests: Vec::new(),
        failsafe: std::collections::BTreeMap::new(),
        failsafe_peer: None,
        watchdog: Watchdog::default(),
        is_leaving: false,
        done: StepOutcomes::default(),
    };
    Scenario { seen, memory: Memory { is_attached: true, ..Memory::default() } }
}

impl Scenario {
    fn with(mut self, change: impl FnOnce(&mut Observation)) -> Self {
        change(&mut self.seen);
        self
    }

    fn remembering(mut self, change: impl FnOnce(&mut Memory)) -> Self {
        change(&mut self.memory);
        self
    }

    pub(super) fn running(mut self, primary: bool) -> Self {
        self.seen.instance = InstanceState {
            data_dir: DataDir::Present,
            state: Some(PostgresState::Running),
            is_postmaster_alive: true,
            accepts_connections: true,
            postmaster_start_time: Some("2026-01-01 00:00:00+00:00".into()),
            monitor: Some(Monitor {
                in_recovery: !primary,
                timeline: Some(Timeline(1)),
                control_timeline: Some(Timeline(1)),
                flush_lsn: Lsn(if primary { 1000 } else { 0 }),
                replay_lsn: Lsn(1000),
                receive_lsn: Lsn(1000),
                ..Monitor::default()
            }),
            system_id: SystemId::parse(SYSTEM_ID),
            server_version: Some(150_018),
            can_rewind: true,
            ..InstanceState::default()
        };
        self.memory.role = Some(if primary { Role::Primary } else { Role::Replica });
        self
    }

    fn stopped(mut self, cluster_state: &str) -> Self {
        self.seen.instance = InstanceState {
            data_dir: DataDir::Present,
            state: Some(PostgresState::Crashed),
            control: Some(ControlData { cluster_state: cluster_state.into(), ..ControlData::default() }),
            system_id: SystemId::parse(SYSTEM_ID),
            can_rewind: true,
            ..InstanceState::default()
        };
        self
    }

    pub(super) fn decide(&self) -> Decision {
        let decision = decide(&self.seen, &self.memory);
        assert_eq!(check(&self.seen, &decision), Vec::new());
        // Every decision must be reproducible from one line of JSON.
        let line = serde_json::to_string(&(&self.seen, &self.memory, &decision)).unwrap();
        let (seen, memory, again): (Observation, Memory, Decision) = serde_json::from_str(&line).unwrap();
        assert_eq!((&seen, &memory, &again), (&self.seen, &self.memory, &decision));
        decision
    }

    /// Decides once more with this outcome; the cycle may continue after it.
    fn play_until(&mut self, outcome: fn(&mut StepOutcomes)) -> Decision {
        self.memory = self.decide().memory;
        outcome(&mut self.seen.done);
        self.decide()
    }

    /// Decides after a renewal of the lease. If `/sync` is written first, decides again with the new document.
    fn play_holder(&mut self) -> Decision {
        let decision = self.play_until(kept);
        let written = written_sync(&decision).cloned();
        let (Some(state), Some(view)) = (written, self.seen.view.edit()) else { return decision };
        view.sync = state;
        self.memory = decision.memory;
        self.decide()
    }

    /// Decides with one outcome after the other, until the cycle ends.
    fn play(&mut self, outcomes: &[fn(&mut StepOutcomes)]) -> Decision {
        let mut decision = self.decide();
        for outcome in outcomes {
            assert!(decision.again, "wanted to ask again, but: {}", decision.reason);
            self.memory = decision.memory.clone();
            self.seen.ended = None;
            // Each outcome takes some time.
            self.seen.now_ms += 7;
            outcome(&mut self.seen.done);
            decision = self.decide();
        }
        assert!(!decision.again, "still asking: {}", decision.reason);
        decision
    }
}

fn kept(done: &mut StepOutcomes) {
    done.renewal = Some(LockOutcome::Kept);
}

fn acquired(done: &mut StepOutcomes) {
    done.acquire = Some(LockOutcome::Kept);
}

fn source_answers(done: &mut StepOutcomes) {
    done.source = Some(Ok(()));
}

fn follows(done: &mut StepOutcomes) {
    done.follow = Some(FollowChange::None);
}

fn answer(position: u64) -> PeerAnswer {
    PeerAnswer::Answered {
        in_recovery: true,
        position: Lsn(position),
        backlog_bytes: 0,
        timeline: Some(Timeline(1)),
        tags: Tags::new(),
        watchdog_failed: false,
    }
}

fn level_peers(done: &mut StepOutcomes) {
    let names = ["a", "b", "c"].map(MemberName::from);
    done.peers = Some(names.into_iter().map(|name| (name, answer(1000))).collect());
}

fn dead_leader(done: &mut StepOutcomes) {
    let gone = PeerAnswer::Unreachable("connection refused".into());
    done.peers = Some(BTreeMap::from([("a".into(), gone), ("b".into(), answer(1000)), ("c".into(), answer(1000))]));
}

/// The value of `/sync` that the decision writes.
fn written_sync(decision: &Decision) -> Option<&SyncState> {
    decision.steps.iter().find_map(|step| if let Step::WriteSync { state, .. } = step { Some(state) } else { None })
}

fn task_of(decision: &Decision) -> Option<&Task> {
    decision.steps.iter().find_map(|step| if let Step::Begin(task) = step { Some(task) } else { None })
}

/// The value of the member key that the decision writes.
fn published_value(decision: &Decision) -> Option<&Map<String, serde_json::Value>> {
    decision.steps.iter().find_map(|step| if let Step::Publish(value) = step { Some(value) } else { None })
}

/// The WAL position with which the leader key is released. Outer `None`: it is not released.
fn released_at(decision: &Decision) -> Option<Option<Lsn>> {
    decision.steps.iter().find_map(|step| {
        let Step::ReleaseLeader(status) = step else { return None };
        Some(status.as_ref().and_then(|status| status.optime))
    })
}

/// Whether the lease of the leader key is renewed. In etcd, writing the member key renews it, too.
fn renews(decision: &Decision) -> bool {
    decision.steps.iter().any(|step| matches!(step, Step::RenewLeader(_) | Step::Publish(_)))
}

fn cluster() -> ClusterBuilder {
    ClusterBuilder::new(&["a", "b", "c"])
}

#[test]
fn the_leader_renews_then_publishes() {
    let mut scenario = scenario("a", cluster().build()).running(true);
    let decision = scenario.play(&[kept]);
    assert_eq!(
        (decision.rule, decision.reason.to_string().as_str()),
        (600, "no action. I am (a), the leader with the lock")
    );
    assert!(matches!(decision.steps.last(), Some(Step::Publish(_))));
    assert!(decision.steps.iter().any(|step| matches!(step, Step::WriteStatus(_))));
}

#[test]
fn the_progress_of_a_copy_is_published() {
    let progress = Some(CopyProgress { percent: 42, ..CopyProgress::default() });
    let mut restoring = scenario("a", cluster().build()).running(true).with(|seen| seen.instance.copying = progress);
    let decision = restoring.play(&[kept]);
    let is_published = |step: &Step| matches!(step, Step::Publish(value) if CopyProgress::of(value) == progress);
    assert!(decision.steps.iter().any(is_published), "{:?}", decision.steps);
}

#[test]
fn a_replica_follows() {
    let mut scenario = scenario("b", cluster().build()).running(false);
    let decision = scenario.play(&[follows]);
    assert_eq!(decision.reason.to_string(), "no action. I am (b), a secondary, and following a leader (a)");
}

#[test]
fn a_lost_compare_and_set_stops_the_primary_at_once() {
    let mut scenario = scenario("a", cluster().build()).running(true);
    let decision = scenario.play(&[|done| done.renewal = Some(LockOutcome::Lost)]);
    assert_eq!(decision.reason.to_string(), "demoted self because failed to update leader lock in DCS");
    assert!(matches!(task_of(&decision), Some(Task::Stop { mode: StopMode::Immediate, .. })));
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(_))));
}

#[test]
fn a_primary_without_the_lock_stops_at_once() {
    let decision = scenario("b", cluster().build()).running(true).decide();
    assert_eq!(decision.reason.to_string(), "demoting self because I do not have the lock and I was a leader");
    assert!(matches!(task_of(&decision), Some(Task::Stop { mode: StopMode::Immediate, .. })));
}

#[test]
fn an_unreachable_dcs_demotes_the_primary_and_leaves_the_key() {
    let lost = |seen: &mut Observation| seen.view = Snapshot::Unreachable("refused".into());
    let decision = scenario("a", cluster().build()).running(true).with(lost).decide();
    assert_eq!(decision.reason.to_string(), "demoted self because DCS is not accessible and I was a leader");
    assert!(matches!(task_of(&decision), Some(Task::Stop { mode: StopMode::Fast, checkpoint: false, .. })));
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::Publish(_) | Step::ReleaseLeader(_))));

    let decision = scenario("b", cluster().build()).running(false).with(lost).decide();
    assert_eq!(decision.reason.to_string(), "DCS is not accessible");
    assert_eq!(decision.steps, Vec::new());

    let paused = |seen: &mut Observation| {
        lost(seen);
        seen.settings.pause = true;
    };
    let decision = scenario("a", cluster().build()).running(true).with(paused).decide();
    assert_eq!(task_of(&decision), None);
}

#[test]
fn a_renewal_without_an_answer_is_a_lost_dcs_not_a_lost_lock() {
    let mut scenario = scenario("a", cluster().build()).running(true);
    let decision = scenario.play(&[|done| done.renewal = Some(LockOutcome::Unreachable("timeout".into()))]);
    assert_eq!(decision.rule, 100);
    assert!(matches!(task_of(&decision), Some(Task::Stop { mode: StopMode::Fast, .. })));
}

#[test]
fn the_race_asks_then_takes_the_key_then_promotes() {
    let mut scenario = scenario("b", cluster().unlocked().build()).running(false);
    let decision = scenario.play(&[dead_leader, acquired]);
    assert_eq!(decision.reason.to_string(), "promoted self to leader by acquiring session lock");
    assert!(matches!(task_of(&decision), Some(Task::Promote { .. })));
}

#[test]
fn a_promotion_needs_an_armed_watchdog() {
    let idle = |seen: &mut Observation| seen.watchdog = Watchdog::Idle;
    let armed = |done: &mut StepOutcomes| done.watchdog = Some(true);
    let refused = |done: &mut StepOutcomes| done.watchdog = Some(false);
    let mut wins = scenario("b", cluster().unlocked().build()).running(false).with(idle);
    dead_leader(&mut wins.seen.done);
    acquired(&mut wins.seen.done);
    let asked = wins.decide();
    assert!(asked.again && asked.steps.contains(&Step::ActivateWatchdog));
    assert!(matches!(task_of(&wins.play(&[armed])), Some(Task::Promote { .. })));

    let mut loses = scenario("b", cluster().unlocked().build()).running(false).with(idle);
    let decision = loses.play(&[dead_leader, acquired, refused]);
    assert_eq!(decision.reason.to_string(), "Not promoting self because watchdog could not be activated");
    assert!(decision.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(_))));
    assert_eq!(task_of(&decision), None);

    let mut leads = scenario("a", cluster().build()).running(true).with(idle);
    let decision = leads.play(&[kept, refused]);
    assert_eq!(decision.reason.to_string(), "Demoting self because watchdog could not be activated");
    assert!(matches!(task_of(&decision), Some(Task::Stop { mode: StopMode::Immediate, .. })));

    let mut paused = scenario("a", cluster().build()).running(true).with(idle).with(|seen| seen.settings.pause = true);
    assert!(!paused.play(&[kept]).steps.contains(&Step::ActivateWatchdog), "never in maintenance mode");

    let unusable = |seen: &mut Observation| seen.watchdog = Watchdog::Unusable;
    let decision = scenario("b", cluster().unlocked().build()).running(false).with(unusable).play(&[follows]);
    assert!(decision.notes.iter().any(|note| note.text.contains("watchdog or guard")));
    assert!(!decision.steps.contains(&Step::AcquireLeader));
}

#[test]
fn a_rewind_of_a_former_primary_is_not_cancelled() {
    let during = |task: Task| {
        let running = RunningTask { task, since_ms: 99_000, progress: None };
        scenario("b", cluster().build())
            .with(|seen| seen.task = Some(running))
            .remembering(|memory| memory.role = Some(Role::Primary))
            .decide()
    };
    for task in [Task::Rewind { leader: pgherd_cluster::Upstream::default() }, Task::CrashRecovery] {
        let decision = during(task);
        assert!(!decision.steps.contains(&Step::CancelTask), "{:?}", decision.steps);
        assert_eq!(decision.memory.demotion, None);
    }
    let start = Task::Start {
        action: "starting after an error".into(),
        recovery: Recovery::None,
        role: Role::Primary,
        timeout_ms: None,
    };
    assert!(during(start).steps.contains(&Step::CancelTask), "it would come up as a second primary");
}

#[test]
fn the_key_is_released_when_a_candidate_has_the_shutdown_checkpoint() {
    let task =
        Task::Stop { action: "switchover: demote".into(), mode: StopMode::Fast, checkpoint: true, timeout_ms: None };
    let stopping = |checkpoint| {
        let progress = Some(StopProgress::ShutDown { checkpoint: Lsn(checkpoint), previous: Lsn(990) });
        let running = RunningTask { task: task.clone(), since_ms: 99_000, progress };
        scenario("a", cluster().failover(Some("a"), Some("b")).build())
            .running(true)
            .with(|seen| seen.task = Some(running))
            .remembering(|memory| {
                memory.demotion = Some(Demotion {
                    mode: DemoteMode::Graceful,
                    action: "switchover: demote".into(),
                    stage: DemotionStage::Stopping,
                    is_released: false,
                    shutdown_lsn: None,
                    lacking_since_ms: None,
                    began_ms: 0,
                });
            })
    };
    let decision = stopping(1000).play(&[kept, level_peers]);
    assert_eq!(released_at(&decision), Some(Some(Lsn(990))));
    assert_eq!(decision.memory.role, Some(Role::Demoted));

    let decision = stopping(5000).play(&[kept, level_peers]);
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(_))));
    assert_eq!(decision.wake_after_ms, Some(100), "asked again soon");
}

#[test]
fn a_crashed_leader_is_started_in_place() {
    let mut scenario = scenario("a", cluster().build())
        .stopped("in production")
        .remembering(|memory| memory.role = Some(Role::Primary));
    let decision = scenario.play(&[kept]);
    assert_eq!(decision.reason.to_string(), "starting primary after failure");
    assert!(matches!(task_of(&decision), Some(Task::Start { recovery: Recovery::None, role: Role::Primary, .. })));
}

#[test]
fn a_leader_whose_server_does_not_even_start_as_a_standby_gives_the_key_away() {
    let failed = EndedTask {
        task: Task::Start {
            action: "starting primary after failure".into(),
            recovery: Recovery::None,
            role: Role::Primary,
            timeout_ms: None,
        },
        outcome: TaskOutcome::Failed("exit code 1".into()),
        progress: None,
    };
    let scenario = scenario("a", cluster().build())
        .stopped("in production")
        .with(|seen| seen.ended = Some(failed))
        .remembering(|memory| {
            memory.role = Some(Role::Primary);
            memory.start.is_recovering = true;
            memory.leader_health.has_failed_as_standby = true;
        });
    let decision = scenario.decide();
    assert_eq!(decision.reason.to_string(), "removed leader key after trying and failing to start postgres");
    assert!(decision.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(None))));
}

#[test]
fn a_crashed_former_leader_is_recovered_and_compared_before_it_streams() {
    let view = cluster().leader("b").member_field("b", "role", json!("primary")).build();
    let first = scenario("a", view.clone()).stopped("in production");
    assert_eq!(first.decide().reason.to_string(), "doing crash recovery in a single user mode");
    let diverged: fn(&mut StepOutcomes) = |done| done.divergence = Some(pgherd_cluster::Divergence::Diverged);
    let mut second = scenario("a", view).stopped("shut down");
    let decision = second.play(&[diverged]);
    assert_eq!(decision.reason.to_string(), "running pg_rewind from b");
    assert!(matches!(task_of(&decision), Some(Task::Rewind { .. })));
}

#[test]
fn a_server_that_was_stopped_on_purpose_does_not_count_as_failed() {
    let view = cluster().leader("b").member_field("b", "role", json!("primary")).build();
    let same: fn(&mut StepOutcomes) = |done| done.divergence = Some(pgherd_cluster::Divergence::Consistent);
    for (role, word, warns) in
        [(Role::Demoted, "starting as a secondary", false), (Role::Replica, "restarting after failure", true)]
    {
        let mut scenario =
            scenario("a", view.clone()).stopped("shut down").remembering(|memory| memory.role = Some(role));
        let first = scenario.decide();
        assert_eq!(first.notes.iter().any(|note| note.level == Level::Warning), warns, "{:?}", first.notes);
        let decision = scenario.play(&[same]);
        assert_eq!(decision.reason.to_string(), "starting as a secondary");
        assert_eq!(task_of(&decision).map(Task::action).as_deref(), Some(word));
    }
}

#[test]
fn rewinding_waits_for_the_new_leaders_checkpoint() {
    let view = cluster()
        .leader("b")
        .member_field("b", "role", json!("primary"))
        .member_field("b", "checkpoint_after_promote", json!(false))
        .build();
    let diverged: fn(&mut StepOutcomes) = |done| done.divergence = Some(pgherd_cluster::Divergence::Diverged);
    let decision = scenario("a", view).stopped("shut down").play(&[diverged]);
    assert_eq!(decision.reason.to_string(), "waiting for checkpoint on b before rewind");
    assert_eq!(task_of(&decision), None);
}

#[test]
fn an_empty_data_directory_is_bootstrapped_or_cloned() {
    let empty = ClusterBuilder::new(&[]).with(|view| *view = ClusterView::default()).build();
    let won: fn(&mut StepOutcomes) = |done| done.initialize = Some(true);
    let decision = scenario("a", empty.clone()).play(&[won]);
    assert_eq!(task_of(&decision), Some(&Task::Bootstrap));
    let lost: fn(&mut StepOutcomes) = |done| done.initialize = Some(false);
    let decision = scenario("a", empty).play(&[lost]);
    assert_eq!(decision.reason.to_string(), "failed to acquire initialize lock");

    let may_not: fn(&mut Observation) = |seen| seen.node.may_bootstrap = false;
    let must_not: fn(&mut Observation) =
        |seen| seen.node.tags = [("nofailover".to_owned(), json!(true))].into_iter().collect();
    for change in [may_not, must_not] {
        let decision = scenario("a", ClusterView::default()).with(change).decide();
        assert_eq!(decision.reason.to_string(), "waiting for leader to bootstrap");
    }
    // Another member is creating the cluster: methods that need no leader wait for the result.
    for (initialize, line) in
        [("", "waiting for leader to bootstrap"), (SYSTEM_ID, "trying to bootstrap (without leader)")]
    {
        let view = ClusterView { initialize: Some(initialize.into()), ..ClusterView::default() };
        let decision = scenario("a", view).with(|seen| seen.node.has_leaderless_method = true).decide();
        assert_eq!(decision.reason.to_string(), line);
    }

    let decision = scenario("d", cluster().build()).decide();
    assert_eq!(decision.reason.to_string(), "trying to bootstrap from leader 'a'");
    let view = cluster().member_field("c", "tags", json!({"clonefrom": true})).build();
    let decision = scenario("d", view.clone()).decide();
    assert_eq!(decision.reason.to_string(), "trying to bootstrap from replica 'c'");
    // A member in `/sync` may be elected as soon as it is back, so its clone must contain every acknowledged commit.
    let mut named = view;
    named.sync = SyncState { leader: Some("a".into()), voters: vec!["d".into()], ..SyncState::default() };
    let decision = scenario("d", named).decide();
    assert_eq!(decision.reason.to_string(), "trying to bootstrap from leader 'a'");
}

#[test]
fn a_data_directory_of_another_cluster_ends_the_agent() {
    let foreign = |seen: &mut Observation| seen.instance.system_id = SystemId::parse("9999999999999999");
    let decision = scenario("b", cluster().build()).running(false).with(foreign).decide();
    assert!(decision.steps.iter().any(|step| matches!(step, Step::Exit { keep_server: false, .. })));
}

#[test]
fn restart_requests_are_checked_and_answered() {
    let ask_whom = |leads_until_ms: Option<u64>, request: RestartRequest| {
        scenario("a", cluster().build())
            .running(true)
            .with(|seen| seen.requests = vec![OperatorRequest { id: 9, kind: RequestKind::Restart(request) }])
            .with(|seen| seen.leads_until_ms = leads_until_ms)
            .decide()
    };
    let ask = |request| ask_whom(Some(u64::MAX), request);
    let decision = ask(RestartRequest { role: Some("replica".into()), ..RestartRequest::default() });
    let refused = Reply::Refused("restart conditions are not satisfied".into());
    assert!(decision.steps.contains(&Step::Reply { id: 9, reply: refused }));
    let decision = ask(RestartRequest::default());
    assert!(matches!(task_of(&decision), Some(Task::Restart { .. })));
    assert_eq!(decision.memory.restart.reply, Some(9));
    // Without a recovery configuration the server would start as a second primary.
    let decision = ask_whom(None, RestartRequest::default());
    assert!(!matches!(task_of(&decision), Some(Task::Restart { .. })));
    assert!(decision.steps.iter().any(|step| matches!(step, Step::Reply { reply: Reply::Refused(_), .. })));
}

#[test]
fn a_leader_that_ends_is_demoted_first() {
    let leaving = |seen: &mut Observation| seen.is_leaving = true;
    let decision = scenario("a", cluster().build()).running(true).with(leaving).decide();
    assert!(matches!(task_of(&decision), Some(Task::Stop { mode: StopMode::Fast, .. })));
    assert_eq!(decision.memory.demotion.map(|demotion| demotion.mode), Some(DemoteMode::Graceful));
    let paused = |seen: &mut Observation| {
        leaving(seen);
        seen.settings.pause = true;
    };
    let decision = scenario("a", cluster().build()).running(true).with(paused).decide();
    assert!(decision.steps.iter().any(|step| matches!(step, Step::Exit { keep_server: true, .. })));
    assert_eq!(task_of(&decision), None);
}

#[test]
fn rule_numbers_are_unique_and_ascending() {
    let numbers: Vec<u16> = rules::TABLE.iter().map(|rule| rule.number).collect();
    let mut sorted = numbers.clone();
    sorted.sort_unstable();
    sorted.dedup();
    assert_eq!(numbers, sorted);
}
