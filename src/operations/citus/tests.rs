use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::record::RunStore;
use crate::runner;
use pgherd_cluster::citus::shards::GroupShards;
use pgherd_cluster::citus::{RELEASED, REMOVED};
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::operations::running::{CANCELLED, Run, RunOutcome, RunResult};
use pgherd_cluster::{ConfigKey, LeaderKey, SyncState, Version};
use pgherd_dcs::memory::MemoryStore;
use pgherd_io::clock::SystemClock;

/// A coordinator whose job moves one shard of group 2 at each look.
#[derive(Default)]
struct World {
    shards: u64,
    is_closed: bool,
    is_unregistered: bool,
    is_retired: bool,
    is_marked: bool,
    is_released: bool,
    /// The prepared transactions that group 2 has begun.
    prepared: u64,
    /// Its members are lost when its rows are removed.
    is_lost_at_removal: bool,
    has_no_leader: bool,
    members: Vec<&'static str>,
    /// The synchronous standby, which has no key.
    absent: Option<&'static str>,
    /// The hosts that have left etcd.
    released: Vec<String>,
    job: Option<MoveJob>,
    /// The state in which a job ends after its first move.
    job_ends_as: Option<&'static str>,
    /// The numbers of the calls that fail.
    outage: std::ops::Range<u32>,
    calls: u32,
    /// Another agent has begun the run.
    is_resumed: bool,
}

struct FakeCoordinator(Mutex<World>);

impl FakeCoordinator {
    fn call<T>(&self, work: impl FnOnce(&mut World) -> T) -> Result<T, String> {
        let mut world = self.0.lock();
        world.calls += 1;
        if world.outage.contains(&world.calls) { Err("no leader".to_owned()) } else { Ok(work(&mut world)) }
    }
}

#[async_trait]
impl ShardHost for FakeCoordinator {
    fn databases(&self) -> Vec<String> {
        vec!["app".to_owned()]
    }

    async fn shards(&self, database: &str) -> Result<DatabaseShards, String> {
        self.call(|world| {
            let group = GroupShards { group: 2, shards: world.shards, ..GroupShards::default() };
            let (groups, job) = (Vec::from_iter((!world.is_unregistered).then_some(group)), world.job.clone());
            DatabaseShards { name: database.into(), groups, job: job.filter(MoveJob::is_open), ..Default::default() }
        })
    }

    async fn job(&self, _: &str, id: Option<i64>) -> Result<Option<MoveJob>, String> {
        self.call(|world| {
            if let Some(job) = world.job.as_mut().filter(|job| job.is_open() && id.is_some()) {
                (job.moved, world.shards) = (job.moved + 1, world.shards - 1);
                job.state = world.job_ends_as.unwrap_or(if world.shards == 0 { "finished" } else { "running" }).into();
            }
            world.job.clone()
        })
    }

    async fn start_job(&self, _: &str, order: &MoveOrder) -> Result<Option<i64>, String> {
        self.call(|world| {
            assert!(world.job.as_ref().is_none_or(|job| !job.is_open()) && world.is_closed == order.drain.is_some());
            world.job = (world.shards > 0).then(|| MoveJob { shards: world.shards, ..MoveJob::default() });
            world.job.as_ref().map(|job| job.id)
        })
    }

    async fn cancel_job(&self, _: &str, _: i64) -> Result<(), String> {
        self.call(|world| world.job.iter_mut().for_each(|job| job.state = "cancelled".into()))
    }

    async fn set_takes_shards(&self, _: &str, _: u32, takes: bool) -> Result<(), String> {
        self.call(|world| world.is_closed = !takes)
    }

    async fn unregister(&self, _: &str, _: u32) -> Result<(), String> {
        self.call(|world| {
            assert!(world.shards == 0 && world.is_marked);
            world.is_unregistered = true;
            world.members.retain(|_| !world.is_lost_at_removal);
        })
    }

    async fn retire(&self, _: &str, _: u32, _: &Member) -> Result<(), String> {
        self.call(|world| (world.is_retired, world.prepared) = (world.is_unregistered, 0))
    }

    async fn prepared_by(&self, _: &str, _: u32) -> Result<u64, String> {
        self.call(|world| world.prepared)
    }

    async fn group(&self, _: u32) -> Result<ClusterView, String> {
        let world = self.0.lock();
        let mark = if world.is_released { json!(RELEASED) } else { json!(world.is_marked) };
        let document = json!({REMOVED: mark}).as_object().cloned();
        let sync =
            SyncState { voters: world.absent.iter().map(|name| (*name).into()).collect(), ..SyncState::default() };
        let members = world.members.iter().map(|name| Member::unknown((*name).into())).collect();
        let key = |name: &&str| LeaderKey { name: (*name).into(), version: Version::new(1), session: None };
        Ok(ClusterView {
            leader: world.members.last().filter(|_| !world.has_no_leader).map(key),
            config: Some(ConfigKey { version: Version::new(1), document }),
            members,
            sync,
            ..Default::default()
        })
    }

    async fn mark_removed(&self, _: u32) -> Result<(), String> {
        self.call(|world| world.is_marked = true)
    }

    async fn mark_released(&self, _: u32) -> Result<(), String> {
        self.call(|world| world.is_released = true)
    }

    async fn release_host(&self, _: u32, name: &str) -> Result<bool, String> {
        if name == "needed" {
            return Err("etcd needs it".to_owned());
        }
        self.call(|world| world.released.push(name.to_owned())).map(|()| true)
    }

    async fn dismiss(&self, member: &Member) -> Result<(), String> {
        let mut world = self.0.lock();
        assert!(world.is_retired && world.released.contains(&member.name.to_string()));
        if member.name == "patroni" {
            return Err("it cannot leave".to_owned());
        }
        world.members.retain(|name| member.name != *name);
        Ok(())
    }
}

/// `cancel_after`: when an operator cancels the run.
async fn carry_out(drain: Option<u32>, world: World, cancel_after: Option<Duration>) -> (RunOutcome, World) {
    let origin = if world.is_resumed { RunOrigin::Resumed } else { RunOrigin::Ordered };
    let (host, order) = (FakeCoordinator(Mutex::new(world)), MoveOrder { drain, block_writes: false });
    let dcs = MemoryStore::new().handle("demo", None);
    let store = RunStore { dcs, clock: Arc::new(SystemClock), stop: CancellationToken::new() };
    let run = Run::new("1".into(), &Order::MoveShards(order.clone()), &OrderTerms::default(), 0);
    let record = RunRecord::new(store, run, origin, false);
    let mut procedure = ShardMove { host: &host, order: &order, cluster: "demo".into(), origin };
    let cancel = async {
        if let Some(time) = cancel_after {
            sleep(time).await;
            record.cancel(CANCELLED).unwrap();
        }
    };
    let (end, ()) = tokio::join!(runner::run(&mut procedure, &record, || true), cancel);
    (end.outcome, host.0.into_inner())
}

fn usual() -> World {
    World { shards: 3, members: vec!["a", "b"], ..World::default() }
}

#[tokio::test(start_paused = true)]
async fn a_run_is_done_only_if_its_state_is_seen() {
    let running = || Some(MoveJob { shards: 3, ..MoveJob::default() });
    let cases = [
        (None, usual(), RunResult::Done, "balanced; shards moved: 3"),
        (None, World { shards: 0, ..usual() }, RunResult::Done, "shards moved: 0"),
        (None, World { shards: 0, is_resumed: true, ..usual() }, RunResult::Done, "moved shards is not known"),
        (Some(2), World { shards: 0, is_resumed: true, ..usual() }, RunResult::Done, "moved shards is not known"),
        (None, World { job: running(), ..usual() }, RunResult::Done, "shards moved: 3"),
        (None, World { job_ends_as: Some("failed"), ..usual() }, RunResult::Failed, "has ended as `failed`"),
        (None, World { outage: 6..u32::MAX, ..usual() }, RunResult::Unknown, "not known where the shards are"),
        (Some(2), usual(), RunResult::Done, "its members have left; shards moved: 3"),
        (Some(2), World { job: running(), ..usual() }, RunResult::Done, "its members have left"),
        (Some(2), World { job_ends_as: Some("finished"), ..usual() }, RunResult::Failed, "still has shards: 2"),
        (Some(2), World { absent: Some("c"), ..usual() }, RunResult::Done, "must stay off: c"),
        (Some(2), World { members: vec!["needed"], ..usual() }, RunResult::Partly, "still has members: needed"),
        (Some(2), World { absent: Some("needed"), ..usual() }, RunResult::Partly, "is not removed"),
        (Some(2), World { members: vec!["patroni"], ..usual() }, RunResult::Partly, "still has members: patroni"),
        (Some(2), World { shards: 0, is_marked: true, is_unregistered: true, ..usual() }, RunResult::Done, "have left"),
    ];
    for (drain, world, result, words) in cases {
        let (outcome, _) = carry_out(drain, world, None).await;
        assert!(outcome.result == result && outcome.text().contains(words), "{words}: {outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_is_not_done_while_transactions_wait_for_its_group() {
    let busy = || World { prepared: 2, ..usual() };
    let cases = [
        ("with a leader", busy(), RunResult::Done, true),
        ("lost, without transactions", World { members: vec![], ..usual() }, RunResult::Done, true),
        ("lost", World { members: vec![], ..busy() }, RunResult::Partly, false),
        ("only standbys", World { has_no_leader: true, ..busy() }, RunResult::Partly, false),
        ("lost meanwhile", World { is_lost_at_removal: true, ..busy() }, RunResult::Partly, true),
    ];
    for (case, world, result, is_removed) in cases {
        let (outcome, world) = carry_out(Some(2), world, None).await;
        assert_eq!((outcome.result, world.is_marked), (result, is_removed), "{case}: {outcome:?}");
        assert_eq!(outcome.text().contains("prepared transactions"), world.prepared > 0, "{case}: {outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_host_of_a_lost_member_leaves_etcd_and_is_named() {
    let lost = |name| World { members: vec![], absent: Some(name), ..usual() };
    let lost_meanwhile = |name| World { members: vec![name], is_lost_at_removal: true, ..usual() };
    let repeated = |name| World { shards: 0, is_marked: true, is_unregistered: true, ..lost(name) };
    for (name, result) in [("a", RunResult::Done), ("needed", RunResult::Partly)] {
        for (case, world) in [("before", lost(name)), ("meanwhile", lost_meanwhile(name)), ("again", repeated(name))] {
            let (outcome, world) = carry_out(Some(2), world, None).await;
            let is_out = outcome.text().contains("must stay off: a") && world.released.contains(&name.to_owned());
            assert_eq!((outcome.result, is_out), (result, result == RunResult::Done), "{case}: {outcome:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_outlasts_a_change_of_the_leader_at_every_step() {
    for first in 1..16 {
        let (outcome, world) = carry_out(Some(2), World { outage: first..first + 5, ..usual() }, None).await;
        assert!(outcome.result == RunResult::Done && world.members.is_empty(), "{first}: {outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_drain_ends_its_job_and_lets_the_group_take_shards_again() {
    let (outcome, world) = carry_out(Some(2), World { shards: 30, ..usual() }, Some(3 * INTERVAL)).await;
    assert_eq!((outcome.result, world.job.unwrap().state.as_str()), (RunResult::Cancelled, "cancelled"));
    assert!(!world.is_closed && !world.is_marked && world.members.len() == 2);
}

/// The host may have joined again, as an arbiter or in another group.
#[tokio::test(start_paused = true)]
async fn a_drain_after_a_complete_one_touches_no_host() {
    let (_, mut world) = carry_out(Some(2), World { absent: Some("lost"), ..usual() }, None).await;
    assert!(!std::mem::take(&mut world.released).is_empty());
    let (outcome, world) = carry_out(Some(2), world, None).await;
    assert!(outcome.result == RunResult::Done && !outcome.text().contains("lost"), "{outcome:?}");
    assert!(world.released.is_empty(), "{:?}", world.released);
}
