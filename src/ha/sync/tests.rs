//! Tests of `synchronous_standby_names` and `/sync`, with random events: at any time, every member that could be
//! elected must have every acknowledged commit.

use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::decide;
use crate::decision::{Step, Task};
use crate::memory::Memory;
use crate::observation::{LockOutcome, Snapshot};
use crate::reason::Line;
use crate::tests::{Scenario, scenario};
use pgherd_cluster::builder::ClusterBuilder;
use pgherd_cluster::standby_names::PLACEHOLDER;
use pgherd_cluster::{Lsn, MemberName};
use pgherd_config::SynchronousMode;

#[test]
fn standby_names_round_trip() {
    for text in ["a", "\"a-b\"", "2 (a,b)", "ANY 1 (\"a.x\",b)", PLACEHOLDER] {
        assert_eq!(StandbyNames::parse(text).write().as_deref(), Some(text));
    }
    assert_eq!(StandbyNames::parse("FIRST 2 (a, B)"), StandbyNames::parse("2 (a,b)"));
    assert_eq!(StandbyNames::parse("").write(), None);
    assert!(StandbyNames::parse("*").blocks);
    assert_eq!(StandbyNames::parse("ANY x (a)"), StandbyNames::default());
}

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// A model of four servers, both documents, and the clients' view of which commits were acknowledged.
#[derive(Clone, Debug)]
struct SyncModel {
    now: u64,
    view: ClusterView,
    mode: SynchronousMode,
    strict: bool,
    count: usize,
    primary: usize,
    memory: Memory,
    /// `synchronous_standby_names` of each server.
    names: [String; 4],
    /// Old settings of the primary that some of its processes may still use, and until when.
    fading: Vec<(String, u64)>,
    /// The agent has seen that all processes of the primary use its current setting.
    is_seen_in_force: bool,
    /// Until then the primary's checkpointer writes a checkpoint and does not reload its settings.
    checkpoint_until: u64,
    /// The flushed position of each server, on the current primary's timeline.
    flushed: [u64; 4],
    streams: [bool; 4],
    acknowledged: u64,
    /// The tags of each member.
    tags: [serde_json::Map<String, serde_json::Value>; 4],
    /// The lag limit of synchronous standbys.
    lag_limit: Option<u64>,
}

impl SyncModel {
    fn new(mode: SynchronousMode, count: usize, strict: bool) -> Self {
        let view = ClusterBuilder::new(&NAMES)
            .with(|view| {
                view.sync =
                    SyncState { leader: Some("a".into()), version: Some(Default::default()), ..SyncState::default() };
            })
            .build();
        let memory = restarted();
        let names: [String; 4] = Default::default();
        Self {
            now: 100_000,
            view,
            mode,
            strict,
            count,
            primary: 0,
            memory,
            names,
            fading: Vec::new(),
            is_seen_in_force: false,
            checkpoint_until: 0,
            flushed: [1000; 4],
            streams: [false, true, true, true],
            acknowledged: 1000,
            tags: Default::default(),
            lag_limit: None,
        }
    }

    /// The DCS snapshot as agents read it.
    fn read(&self) -> ClusterView {
        let mut view = self.view.clone();
        for member in &mut view.members {
            let tags = &self.tags[NAMES.iter().position(|name| member.name == **name).unwrap()];
            member.data.insert("tags".into(), tags.clone().into());
        }
        view
    }

    fn senders(&self) -> Vec<WalSender> {
        let rule = StandbyNames::parse(&self.names[self.primary]);
        let waited = if rule.is_quorum { "quorum" } else { "sync" };
        (0..4)
            .filter(|i| self.streams[*i] && *i != self.primary)
            .map(|i| WalSender {
                application_name: NAMES[i].into(),
                sync_state: if rule.names.contains(NAMES[i]) { waited.into() } else { "async".into() },
                write_lsn: Some(Lsn(self.flushed[i])),
                flush_lsn: Some(Lsn(self.flushed[i])),
                replay_lsn: Some(Lsn(self.flushed[i])),
                ..WalSender::default()
            })
            .collect()
    }

    fn scenario(&self, is_primary: bool) -> Scenario {
        let mut scenario = scenario(NAMES[self.primary], self.read()).running(is_primary);
        scenario.memory = self.memory.clone();
        let seen = &mut scenario.seen;
        seen.now_ms = self.now;
        seen.leads_until_ms = Some(self.now + 20_000);
        seen.done.renewal = Some(LockOutcome::Kept);
        seen.settings.synchronous_mode = self.mode;
        seen.settings.synchronous_mode_strict = self.strict;
        seen.settings.synchronous_node_count = self.count;
        seen.settings.maximum_lag_on_syncnode_bytes = self.lag_limit;
        let monitor = seen.instance.monitor.as_mut().unwrap();
        monitor.flush_lsn = Lsn(self.flushed[self.primary]);
        monitor.synchronous_standby_names = self.names[self.primary].clone();
        if is_primary {
            monitor.senders = self.senders();
            monitor.are_names_in_force = self.is_seen_in_force;
            monitor.is_checkpointer_busy =
                self.now <= self.checkpoint_until && !monitor.synchronous_standby_names.is_empty();
        }
        scenario
    }

    /// One cycle of the primary's agent. It is killed before change number `budget` of one of the documents.
    fn cycle(&mut self, mut budget: usize) {
        let mut scenario = self.scenario(true);
        for _ in 0..12 {
            let decision = decide(&scenario.seen, &scenario.memory);
            scenario.memory = decision.memory.clone();
            self.memory = decision.memory.clone();
            for step in &decision.steps {
                if matches!(step, Step::WriteSync { .. } | Step::DeleteSync(_) | Step::SetSyncNames(_)) {
                    if budget == 0 {
                        self.memory = restarted();
                        return;
                    }
                    budget -= 1;
                }
                self.apply(step);
                self.check(step);
            }
            scenario.seen.view = Snapshot::Read(Arc::new(self.read()));
            if !decision.again {
                return;
            }
        }
        panic!("a cycle without an end: {self:?}");
    }

    fn apply(&mut self, step: &Step) {
        match step {
            Step::WriteSync { state, .. } => {
                self.view.sync = SyncState { version: Some(Default::default()), ..state.clone() };
            }
            Step::DeleteSync(_) => self.view.sync = SyncState::default(),
            Step::SetSyncNames(text) => {
                let before = std::mem::replace(&mut self.names[self.primary], text.clone().unwrap_or_default());
                self.is_seen_in_force = false;
                let was_off = StandbyNames::parse(&before) == StandbyNames::default();
                let until = self.now + SETTLE_MS - 1;
                self.fading.push((before, if was_off { until.max(self.checkpoint_until) } else { until }));
            }
            _ => {}
        }
        self.acknowledge();
    }

    /// Up to which position commits are acknowledged with this setting.
    fn reach(&self, rule: &str) -> u64 {
        let rule = StandbyNames::parse(rule);
        if rule == StandbyNames::default() {
            return self.flushed[self.primary];
        }
        let mut positions: Vec<u64> = (0..4)
            .filter(|i| *i != self.primary && self.streams[*i] && rule.names.contains(NAMES[*i]))
            .map(|i| self.flushed[i])
            .collect();
        positions.sort_unstable_by_key(|lsn| std::cmp::Reverse(*lsn));
        positions.get(rule.number.max(1) - 1).copied().unwrap_or(0)
    }

    fn acknowledge(&mut self) {
        let now = self.now;
        self.fading.retain(|(_, until)| now <= *until);
        let rules = self.fading.iter().map(|(rule, _)| rule.as_str()).chain([self.names[self.primary].as_str()]);
        let reached = rules.map(|rule| self.reach(rule)).max().unwrap_or(0);
        self.acknowledged = self.acknowledged.max(reached);
    }

    /// The sets of servers, without the primary, that could elect one of them.
    fn electors(&self) -> Vec<Vec<usize>> {
        let sync = &self.view.sync;
        if sync.is_empty() {
            // An asynchronous cluster guarantees nothing.
            return Vec::new();
        }
        let by_votes = self.mode == SynchronousMode::Quorum || sync.quorum > 0;
        let size = if by_votes { sync.quorum as usize + 1 } else { 1 };
        let may: Vec<usize> = (0..4).filter(|i| *i != self.primary && sync.matches(NAMES[*i])).collect();
        (1_u32..16)
            .map(|bits| (0..4).filter(|i| bits & (1 << i) != 0).collect::<Vec<usize>>())
            .filter(|set| set.len() == size && set.iter().all(|i| may.contains(i)))
            .collect()
    }

    fn check(&self, after: &dyn std::fmt::Debug) {
        for set in self.electors() {
            let best = set.iter().map(|i| self.flushed[*i]).max().unwrap();
            assert!(
                best >= self.acknowledged,
                "{set:?} could elect without {}: after {after:?}\n{self:?}",
                self.acknowledged
            );
        }
    }

    /// The primary fails. One set of the remaining servers elects the best of them.
    fn fail_over(&mut self, pick: usize) {
        let sets = self.electors();
        let winner = if self.view.sync.is_empty() {
            // Any server can be elected, and commits that it lacks are lost.
            let winner = (self.primary + 1 + pick % 3) % 4;
            self.acknowledged = self.flushed[winner];
            winner
        } else {
            let Some(set) = sets.get(pick % sets.len().max(1)) else { return };
            *set.iter().max_by_key(|i| self.flushed[**i]).unwrap()
        };
        self.primary = winner;
        self.view =
            ClusterBuilder::new(&NAMES).leader(NAMES[winner]).with(|view| view.sync = self.view.sync.clone()).build();
        self.memory = restarted();
        (self.fading, self.is_seen_in_force) = (Vec::new(), false);
        // A new primary writes a checkpoint.
        self.checkpoint_until = self.now + 5_000;
        // Its processes may not have read yet that commits must wait for standbys, and its checkpointer may be busy.
        let (is_in_force, is_busy) = (pick.is_multiple_of(3), pick % 3 == 1);
        if !is_busy && self.mode != SynchronousMode::Off && self.names[winner].is_empty() {
            self.names[winner] = "e".into();
        }
        let mut scenario = self.scenario(false);
        scenario.memory.role = Some(pgherd_cluster::Role::Replica);
        scenario.memory.sync.is_in_force = is_in_force;
        scenario.seen.instance.monitor.as_mut().unwrap().is_checkpointer_busy = is_busy;
        for _ in 0..50 {
            let decision = decide(&scenario.seen, &scenario.memory);
            scenario.memory = decision.memory.clone();
            if decision.reason == Line::PromotionAwaitsNames.into() {
                self.now += decision.wake_after_ms.unwrap();
                scenario.seen.now_ms = self.now;
            }
            for step in &decision.steps {
                match step {
                    Step::WriteSync { state, .. } => {
                        self.view.sync = SyncState { version: Some(Default::default()), ..state.clone() };
                    }
                    Step::DeleteSync(_) => self.view.sync = SyncState::default(),
                    Step::SetSyncNames(text) => self.names[winner] = text.clone().unwrap_or_default(),
                    Step::Begin(Task::Promote { .. }) => {
                        self.memory = Memory { role: Some(pgherd_cluster::Role::Primary), ..decision.memory.clone() };
                        let end = self.flushed[winner];
                        self.flushed.iter_mut().for_each(|lsn| *lsn = (*lsn).min(end));
                        self.streams = [false; 4];
                        if !decision.memory.sync.is_in_force {
                            self.fading.push((String::new(), self.checkpoint_until));
                        }
                        self.acknowledge();
                        self.check(&"the promotion");
                        return;
                    }
                    _ => {}
                }
            }
            scenario.seen.view = Snapshot::Read(Arc::new(self.read()));
        }
        panic!("no promotion: {self:?}");
    }

    fn happen(&mut self, kind: u8, value: usize) {
        let server = value % 4;
        match kind {
            0..=2 => self.flushed[self.primary] += 1 + value as u64,
            3..=5 if self.streams[server] && server != self.primary => {
                let missing = self.flushed[self.primary] - self.flushed[server];
                self.flushed[server] += if value >= 128 { missing } else { missing / 2 };
            }
            6 => self.streams[server] = false,
            7 => self.streams[server] = server != self.primary,
            8 | 9 => self.cycle(12),
            10 => self.cycle(value % 3),
            11 => self.now += 100 + value as u64 * 8,
            12 => self.now += 3_000,
            13 => self.fail_over(value),
            14 => self.count = 1 + value % 3,
            15 if value.is_multiple_of(4) => self.strict = !self.strict,
            15 => {
                let modes = [SynchronousMode::Off, SynchronousMode::Priority, SynchronousMode::Quorum];
                self.mode = modes[value % 3];
            }
            16 => self.tag(server, value / 4),
            17 => self.lag_limit = [None, Some(10), Some(300)][value % 3],
            18 => self.checkpoint_until = self.checkpoint_until.max(self.now + value as u64 * 64),
            19..=21 if self.now > self.checkpoint_until => {
                self.fading.clear();
                self.is_seen_in_force = !self.names[self.primary].is_empty();
            }
            _ => self.memory = restarted(),
        }
        self.acknowledge();
        self.check(&(kind, value));
    }

    fn tag(&mut self, server: usize, value: usize) {
        let tag = |name: &str, value: serde_json::Value| serde_json::Map::from_iter([(name.to_owned(), value)]);
        self.tags[server] = match value % 6 {
            0 => tag("nosync", true.into()),
            1 => tag("nofailover", true.into()),
            2 => tag("sync_priority", 2.into()),
            3 => tag("replicatefrom", NAMES[(server + 1) % 4].into()),
            _ => serde_json::Map::new(),
        };
    }

    /// The servers that stream continue, the others stay disconnected, and time passes: commits must not wait for
    /// those.
    fn degrade(&mut self) {
        self.now = self.now.max(self.checkpoint_until + 1);
        self.tags = Default::default();
        self.lag_limit = None;
        for _ in 0..12 {
            self.catch_up();
            self.now += SETTLE_MS;
            self.cycle(12);
        }
        let is_alone = !self.streams.contains(&true);
        if self.mode == SynchronousMode::Off || !(self.strict && is_alone) {
            self.flushed[self.primary] += 1;
            self.catch_up();
            assert_eq!(self.acknowledged, self.flushed[self.primary], "commits wait for a missing standby: {self:?}");
        }
    }

    fn catch_up(&mut self) {
        let end = self.flushed[self.primary];
        (0..4).filter(|i| self.streams[*i]).for_each(|i| self.flushed[i] = end);
        self.acknowledge();
    }

    /// All standbys stream and catch up, and time passes.
    fn calm(&mut self) {
        self.tags = Default::default();
        self.lag_limit = None;
        for _ in 0..12 {
            self.streams = [true; 4];
            self.streams[self.primary] = false;
            self.flushed = [self.flushed[self.primary]; 4];
            self.now += SETTLE_MS;
            self.cycle(12);
        }
        let rule = StandbyNames::parse(&self.names[self.primary]);
        if self.mode == SynchronousMode::Off {
            return assert!(rule == StandbyNames::default() && self.view.sync.is_empty(), "{self:?}");
        }
        let wanted = self.count.min(3);
        assert_eq!(rule.number, wanted, "{self:?}");
        assert!(self.view.sync.is_leader(NAMES[self.primary]));
        let voters = self.view.sync.voters.len();
        let (electable, quorum) = if self.mode == SynchronousMode::Quorum { (3, 3 - wanted) } else { (wanted, 0) };
        assert_eq!((voters, self.view.sync.quorum as usize), (electable, quorum), "{self:?}");
    }
}

/// The memory of an agent that was just started beside its server.
fn restarted() -> Memory {
    let mut memory = Memory { is_attached: true, role: Some(pgherd_cluster::Role::Primary), ..Memory::default() };
    memory.promotion.is_checkpoint_done = true;
    memory
}

fn modes() -> impl Strategy<Value = SynchronousMode> {
    prop_oneof![Just(SynchronousMode::Off), Just(SynchronousMode::Priority), Just(SynchronousMode::Quorum)]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, ..ProptestConfig::default() })]

    #[test]
    fn every_electable_member_has_every_acknowledged_commit(
        mode in modes(),
        count in 1..4_usize,
        strict in any::<bool>(),
        events in proptest::collection::vec((0..23_u8, 0..256_usize), 1..60),
    ) {
        let mut model = SyncModel::new(mode, count, strict);
        for (kind, value) in events {
            model.happen(kind, value);
        }
        model.degrade();
        model.calm();
    }
}

/// While the checkpointer writes a checkpoint, PostgreSQL does not begin to wait for a standby that has just connected.
/// If the primary failed then, this standby would lead without acknowledged commits.
#[test]
fn a_standby_is_not_electable_before_the_checkpointer_has_reloaded() {
    for mode in [SynchronousMode::Priority, SynchronousMode::Quorum] {
        let mut model = SyncModel::new(mode, 1, false);
        model.streams = [false, true, false, false];
        model.checkpoint_until = model.now + 30_000;
        for _ in 0..14 {
            model.cycle(12);
            model.now += SETTLE_MS;
            // The standby is always a little behind.
            model.flushed[1] = model.flushed[0];
            model.flushed[0] += 10;
            model.acknowledge();
            model.check(&"a commit");
        }
        assert!(StandbyNames::parse(&model.names[0]).names.contains("b"), "{model:?}");
        assert!(model.view.sync.voters.is_empty(), "{model:?}");
        model.degrade();
        assert!(model.view.sync.is_voter("b"), "{model:?}");
    }
}

/// Commits would go on waiting for a standby that may fail. The pauses grow, because an operator may have configured
/// the same names.
#[test]
fn the_names_are_removed_again_if_the_server_has_kept_them() {
    let mut model = SyncModel::new(SynchronousMode::Priority, 1, false);
    model.calm();
    let names = model.names[0].clone();
    assert_ne!(names, "");
    model.mode = SynchronousMode::Off;
    for (pause, is_removed) in [(0, true), (10_000, true), (1_000, false), (9_000, true), (10_000, false)] {
        model.now += pause;
        model.cycle(12);
        assert_eq!(model.names[0].is_empty(), is_removed, "after {pause} ms");
        model.names[0].clone_from(&names);
    }
}

/// A member that led before may be elected again while its `synchronous_standby_names` is still the same.
#[test]
fn standbys_confirm_again_after_each_promotion() {
    let mut scenario = scenario("b", ClusterBuilder::new(&NAMES).build()).running(false);
    scenario.memory.sync.names_seen = Some("ANY 1 (a,c)".into());
    scenario.memory.sync.is_settled = true;
    scenario.memory.sync.ready = ["c".to_owned()].into();
    let sync = scenario.decide().memory.sync;
    assert_eq!((sync.names_seen, sync.is_settled, sync.ready.len()), (None, false, 0));
}

/// After a failover, commits wait for two standbys. One of them disconnects before it has confirmed, and the former
/// leader is down.
#[test]
fn commits_do_not_wait_for_a_standby_that_never_confirmed() {
    let voters = ["a", "b", "c"].map(MemberName::from).to_vec();
    let sync = SyncState { leader: Some("d".into()), quorum: 1, voters, version: None };
    let view = ClusterBuilder::new(&NAMES).leader("d").with(|view| view.sync = sync).build();
    let mut model = SyncModel { primary: 3, view, ..SyncModel::new(SynchronousMode::Quorum, 2, false) };
    model.names[3] = "ANY 2 (b,c)".into();
    model.streams = [false, false, true, false];
    model.flushed[3] = 1_001;
    model.degrade();
    model.calm();
}

/// In strict mode, a new leader without a standby has acknowledged nothing without the last ones. So they stay in both
/// documents, and may take over from it.
#[test]
fn a_strict_leader_without_a_standby_keeps_the_last_names() {
    for (mode, names) in [(SynchronousMode::Priority, "a"), (SynchronousMode::Quorum, "ANY 1 (a)")] {
        let mut model = SyncModel::new(mode, 1, true);
        model.streams = [false, true, false, false];
        for _ in 0..6 {
            model.cycle(12);
            model.now += SETTLE_MS;
            model.catch_up();
        }
        assert!(model.view.sync.is_voter("b"), "{model:?}");
        // The standby was given these names just now, and its server has not been observed for long enough.
        model.names[1] = names.into();
        model.fail_over(2);
        for _ in 0..6 {
            model.now += SETTLE_MS;
            model.cycle(12);
            let sync = &model.view.sync;
            assert!(sync.is_leader("b") && sync.voters == [MemberName::from("a")] && sync.quorum == 0, "{model:?}");
            assert_eq!(model.names[1], names);
        }
        // It accepts writes, but acknowledges none before this standby has returned.
        model.flushed[1] += 100;
        model.acknowledge();
        assert!(model.acknowledged < model.flushed[1], "{model:?}");
        model.calm();
    }
}

#[test]
fn synchronous_standby_names_are_set_before_an_election() {
    let view = |voters: &[&str]| {
        let voters = voters.iter().map(|name| (*name).into()).collect();
        let sync = SyncState { leader: Some("a".into()), quorum: 1, voters, version: None };
        ClusterBuilder::new(&["a", "b", "c"]).with(|view| view.sync = sync).build()
    };
    let names = |view: ClusterView, mode: SynchronousMode, present: &str, prepared: bool| {
        let mut scenario = scenario("b", view).running(false);
        scenario.seen.settings.synchronous_mode = mode;
        scenario.seen.instance.monitor.as_mut().unwrap().synchronous_standby_names = present.into();
        scenario.seen.done.follow = Some(pgherd_cluster::FollowChange::None);
        scenario.memory.sync.is_prepared = prepared;
        let decision = scenario.decide();
        decision.steps.into_iter().find_map(|step| {
            let Step::SetSyncNames(names) = step else { return None };
            Some(names)
        })
    };
    let quorum = SynchronousMode::Quorum;
    assert_eq!(names(view(&["b", "c"]), quorum, "", false), Some(Some("ANY 1 (a,c)".into())));
    assert_eq!(names(view(&["b", "c"]), quorum, "ANY 1 (a,c)", true), None);
    assert_eq!(names(view(&["c"]), quorum, "ANY 1 (a,c)", true), Some(None));
    assert_eq!(names(view(&["b", "c"]), SynchronousMode::Off, "mine", false), None, "the operator's own");
}

/// The member may lead after synchronous mode was switched off, and its server may still have the names.
#[test]
fn names_that_were_set_before_an_election_are_removed_after_it() {
    let sync = SyncState { leader: Some("a".into()), quorum: 1, voters: vec!["b".into(), "c".into()], version: None };
    let view = ClusterBuilder::new(&["a", "b", "c"]).with(|view| view.sync = sync).build();
    let mut scenario = scenario("b", view).running(false);
    scenario.seen.settings.synchronous_mode = SynchronousMode::Quorum;
    scenario.seen.done.follow = Some(pgherd_cluster::FollowChange::None);
    // It has led before.
    scenario.memory.sync.removed_ms = Some((1, 1));
    let decision = scenario.decide();
    assert!(decision.steps.contains(&Step::SetSyncNames(Some("ANY 1 (a,c)".into()))), "{:?}", decision.steps);
    assert_eq!(decision.memory.sync.removed_ms, None);
}

/// Synchronous mode was just switched off, and is switched on again before `/sync` was deleted.
#[test]
fn a_new_primary_becomes_the_only_member_of_a_stale_sync_key() {
    let sync = SyncState { leader: Some("a".into()), quorum: 1, voters: vec!["b".into(), "c".into()], version: None };
    let view = ClusterBuilder::new(&["a", "b", "c"]).leader("b").with(|view| view.sync = sync).build();
    let mut scenario = scenario("b", view).running(false);
    scenario.memory.role = Some(pgherd_cluster::Role::Replica);
    scenario.seen.done.renewal = Some(LockOutcome::Kept);
    let decision = scenario.decide();
    let alone = SyncState { leader: Some("b".into()), ..SyncState::default() };
    assert_eq!(decision.steps.last(), Some(&Step::WriteSync { state: alone.clone(), expected: None }));
    assert!(!decision.steps.iter().any(|step| matches!(step, Step::Begin(_))), "{decision:?}");
    let view = scenario.seen.view.edit().unwrap();
    view.sync = alone;
    let decision = scenario.decide();
    assert!(decision.steps.iter().any(|step| matches!(step, Step::Begin(Task::Promote { .. }))), "{decision:?}");
}

#[test]
fn a_synchronous_standby_is_released_before_it_stops() {
    let view = |voter: &str| {
        let sync = SyncState { leader: Some("a".into()), voters: vec![voter.into()], ..SyncState::default() };
        ClusterBuilder::new(&["a", "b", "c"]).with(|view| view.sync = sync).build()
    };
    let mut scenario = scenario("b", view("b")).running(false);
    scenario.seen.settings.synchronous_mode = SynchronousMode::Priority;
    scenario.seen.is_leaving = true;
    let stops = |steps: &[Step]| steps.iter().any(|step| matches!(step, Step::Begin(Task::Stop { .. })));
    let decision = scenario.decide();
    assert_eq!(decision.reason.to_string(), "waiting for the primary to release us from synchronous standby");
    assert!(!stops(&decision.steps));
    let Some(Step::Publish(value)) = decision.steps.last() else { panic!("nothing published") };
    assert_eq!(value["tags"], serde_json::json!({"nosync": true, "sync_priority": 0}));

    // The primary has removed it from `/sync`.
    scenario.memory = decision.memory.clone();
    scenario.seen.view = Snapshot::Read(Arc::new(view("c")));
    assert!(stops(&scenario.decide().steps));
    // The primary did not remove it within two cycles.
    scenario.seen.view = Snapshot::Read(Arc::new(view("b")));
    scenario.seen.now_ms += 20_000;
    assert!(stops(&scenario.decide().steps));
}
