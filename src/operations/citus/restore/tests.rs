use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::record::{RunOrigin, RunStore};
use crate::runner;
use pgherd_cluster::citus::points::ConsistentPoint;
use pgherd_cluster::operations::order::Order;
use pgherd_cluster::restore::RestoreOrder;
use pgherd_dcs::Dcs;
use pgherd_dcs::memory::MemoryStore;
use pgherd_io::clock::SystemClock;

/// Three groups. Their parts follow the stored record, as real ones do.
#[derive(Default)]
struct World {
    parts: BTreeMap<u32, Runs>,
    ordered_origin: String,
    origins: BTreeMap<u32, String>,
    is_detached: bool,
    lacks_wal: Option<u32>,
    /// A group, and how many of its parts lose their copy when their turn comes.
    losses: (u32, usize),
    cannot_detach: bool,
    cannot_attach: bool,
}

struct FakeGroups(Mutex<World>, Arc<dyn Dcs>);

impl FakeGroups {
    /// Takes time, so that the agent can die between any two calls.
    async fn call<T>(&self, work: impl FnOnce(&mut World) -> Result<T, &str>) -> Result<T, String> {
        sleep(LOOK_INTERVAL).await;
        work(&mut self.0.lock()).map_err(str::to_owned)
    }
}

#[async_trait]
impl GroupsHost for FakeGroups {
    async fn own_origin(&self) -> Result<(u32, Option<String>), String> {
        Ok((1, self.origin(1).await?))
    }

    async fn runs(&self, group: u32) -> Result<Runs, String> {
        let stored = self.1.read_runs().await.unwrap();
        let is_turn = stored.get("1").is_some_and(|run| is_turn(run, group));
        self.call(|world| {
            let mut runs = world.parts.remove(&group).unwrap_or_default();
            let open = runs.iter().find(|run| run.outcome.is_none()).map(|run| run.id.clone());
            runs.change(&open.unwrap_or_default(), |run| match world.losses {
                _ if world.lacks_wal == Some(group) => run.end(RunOutcome::new(RunResult::Failed, "no WAL")),
                _ if !is_turn => run.awaits_go = true,
                (unlucky, 1..) if unlucky == group => {
                    world.losses.1 -= 1;
                    run.end(RunOutcome::new(RunResult::Failed, "its agent ended"));
                }
                _ => {
                    assert!(world.is_detached && (group == COORDINATOR || world.origins.contains_key(&COORDINATOR)));
                    assert_eq!(world.origins.insert(group, world.ordered_origin.clone()), None, "replaced twice");
                    run.end(RunOutcome::new(RunResult::Done, ""));
                }
            });
            world.parts.insert(group, runs.clone());
            Ok(runs)
        })
        .await
    }

    async fn origin(&self, group: u32) -> Result<Option<String>, String> {
        self.call(|world| Ok(world.origins.get(&group).cloned())).await
    }

    async fn order(&self, group: u32, part: &RestorePart, terms: &OrderTerms) -> Result<(), String> {
        let run = Run::new(terms.id.clone().unwrap(), &Order::RestoreGroup(part.clone()), terms, 0);
        let mut world = self.0.lock();
        world.ordered_origin.clone_from(&part.origin);
        world.parts.entry(group).or_default().put(run);
        Ok(())
    }

    async fn detach(&self, _: &GroupsPlan) -> Result<Option<String>, String> {
        self.0.lock().is_detached = true;
        self.call(|world| if world.cannot_detach { Err("a lock") } else { Ok(Some("before".to_owned())) }).await
    }

    async fn take_back(&self) -> Result<(), String> {
        let mut world = self.0.lock();
        assert!(world.origins.is_empty());
        world.is_detached = false;
        Ok(())
    }

    async fn check_attached(&self) -> Result<(), String> {
        let is_attached = |world: &World| !world.is_detached || (world.origins.len() == 3 && !world.cannot_attach);
        self.call(|world| is_attached(world).then_some(()).ok_or("detached")).await
    }
}

fn record(host: &FakeGroups, run: Run, origin: RunOrigin) -> RunRecord {
    let store = RunStore { dcs: Arc::clone(&host.1), clock: Arc::new(SystemClock), stop: CancellationToken::new() };
    RunRecord::new(store, run, origin, false)
}

/// The first agent dies after `lifetime`; the next one goes on from the stored record.
async fn carry_out(world: World, lifetime: Duration) -> (RunOutcome, World) {
    let host = FakeGroups(Mutex::new(world), MemoryStore::new().handle("demo", None));
    let point = ConsistentPoint { groups: [0, 1, 2].into(), label: Some("a".into()), ..ConsistentPoint::default() };
    let run = Run::new("1".into(), &Order::RestoreGroups(RestoreOrder::to_end(None)), &OrderTerms::default(), 0);
    let run = Run { plan: json!(GroupsPlan { point, ..GroupsPlan::default() }), ..run };
    let agent = async |run, origin| {
        let record = record(&host, run, origin);
        runner::run(&mut GroupsRestore::new(&host, "demo".into(), &record).unwrap(), &record, || true).await.outcome
    };
    let outcome = match tokio::time::timeout(lifetime, agent(run, RunOrigin::Ordered)).await {
        Ok(outcome) => outcome,
        Err(_) => {
            let stored = host.1.read_runs().await.unwrap().get("1").unwrap().clone();
            agent(Run { resumptions: 1, ..stored }, RunOrigin::Resumed).await
        }
    };
    (outcome, host.0.into_inner())
}

#[tokio::test(start_paused = true)]
async fn the_outcome_is_the_state_of_all_groups() {
    let usual = World::default;
    let cases = [
        (usual(), RunResult::Done, 3, "to undo the restore: pgherdctl restore demo --to-name before"),
        (World { lacks_wal: Some(2), ..usual() }, RunResult::Failed, 0, "unchanged: group 2: no WAL"),
        (World { cannot_detach: true, ..usual() }, RunResult::Failed, 0, "unchanged: a lock"),
        (World { losses: (0, 1), ..usual() }, RunResult::Done, 3, "restore point a"),
        (World { losses: (2, ATTEMPTS - 1), ..usual() }, RunResult::Done, 3, "restore point a"),
        (World { losses: (2, ATTEMPTS), ..usual() }, RunResult::Partly, 2, "to be restored: 2"),
        (World { losses: (0, ATTEMPTS), ..usual() }, RunResult::Partly, 0, "to be restored: 0, 1, 2"),
        (World { cannot_attach: true, ..usual() }, RunResult::Partly, 3, "do not reach each other yet"),
    ];
    for (world, result, replaced, words) in cases {
        let (outcome, world) = carry_out(world, Duration::from_secs(3600)).await;
        assert!(outcome.text().contains(words), "{words}: {outcome:?}");
        assert_eq!((outcome.result, world.origins.len()), (result, replaced), "{words}");
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_crash_at_any_moment_all_groups_are_restored_or_none() {
    let mut ends = Vec::new();
    for moment in 1..60 {
        let (outcome, world) =
            carry_out(World { losses: (1, 1), ..World::default() }, moment * LOOK_INTERVAL / 2).await;
        ends.push((outcome.result, world.origins.len(), world.is_detached));
    }
    ends.dedup();
    assert_eq!(ends, [(RunResult::Failed, 0, false), (RunResult::Done, 3, true)]);
}

#[tokio::test(start_paused = true)]
async fn a_part_replaces_no_data_without_its_operation_or_a_second_time() {
    for (origin, words) in [("this", "an earlier attempt"), ("another", "interrupted")] {
        let world = World { origins: [(1, origin.to_owned())].into(), ..World::default() };
        let host = FakeGroups(Mutex::new(world), MemoryStore::new().handle("demo", None));
        let from = RestoreOrder::to_end(None);
        let part = RestorePart { from, of: "1".into(), origin: "this".into(), groups: [0, 1].into() };
        let record = record(&host, Run::default(), RunOrigin::Local);
        let turn = while_wanted(&host, &part, &record, await_turn(&host, &part, &record)).await;
        assert!(turn.as_ref().is_err_and(|why| why.contains(words)), "{origin}: {turn:?}");
    }
}
