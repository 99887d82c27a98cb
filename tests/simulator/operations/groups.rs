//! The model of a restore of all Citus groups. The simulated cluster is the coordinator, and runs its real part. The
//! part of the one worker follows the coordinator's record.

use std::sync::Weak;

use async_trait::async_trait;
use parking_lot::Mutex;
use pgherd::cluster::HistoryLine;
use pgherd::cluster::citus::COORDINATOR;
use pgherd::cluster::citus::origin::RestorePart;
use pgherd::cluster::citus::points::{ConsistentPoint, GroupsPlan};
use pgherd::cluster::operations::order::{Order, OrderTerms};
use pgherd::cluster::operations::running::{Run, RunOutcome, RunResult, Runs};
use pgherd::operations::citus::restore::GroupsHost;
use pgherd::operations::host::OperationHost as _;
use pgherd::operations::queue::OperationQueue;
use tokio::time::sleep;

use super::client::DELAY;
use super::host::ModelHost;
use crate::server::Server;

#[derive(Default)]
pub(super) struct GroupData {
    /// By member.
    pub(super) queues: Vec<Weak<OperationQueue>>,
    /// The origin of each copy that the coordinator has restored, and the last line of its history.
    pub(super) staged: Vec<(String, HistoryLine)>,
    worker_runs: Runs,
    worker_origin: Option<String>,
    /// The origin of the worker's data when they were detached.
    detached: Option<Option<String>>,
}

#[derive(Default)]
pub(super) struct Groups(pub(super) Mutex<GroupData>);

impl Groups {
    fn origin_of(&self, coordinator: &Server) -> Option<String> {
        let (data, lines) = (self.0.lock(), coordinator.history_lines());
        let has = |line: &HistoryLine| lines.iter().any(|it| (it.timeline, it.switch) == (line.timeline, line.switch));
        data.staged.iter().rfind(|(_, line)| has(line)).map(|(origin, _)| origin.clone())
    }

    /// The coordinator attaches only data of the same origin, and not those that were detached.
    fn are_attached(&self, coordinator: &Server) -> bool {
        let (origin, data) = (self.origin_of(coordinator), self.0.lock());
        origin == data.worker_origin && data.detached.as_ref() != Some(&origin)
    }

    pub(super) fn are_restored(&self, coordinator: &Server) -> bool {
        self.origin_of(coordinator).is_some() && self.are_attached(coordinator)
    }

    pub(super) fn are_untouched(&self, coordinator: &Server) -> bool {
        self.origin_of(coordinator).is_none() && self.are_attached(coordinator)
    }
}

impl ModelHost {
    pub(super) fn groups_plan(&self) -> GroupsPlan {
        let point = ConsistentPoint { groups: [COORDINATOR, 1].into(), label: Some("a".into()), ..Default::default() };
        let is_mixed = !self.models.groups.are_attached(&self.servers.state().servers[self.index]);
        GroupsPlan { point, is_mixed, ..GroupsPlan::default() }
    }

    async fn on_coordinator<T>(&self, look: impl FnOnce(&Groups, &Server) -> T) -> Result<T, String> {
        sleep(DELAY / 4).await;
        let view = self.cluster().await.ok_or("the DCS does not answer")?;
        let leader = view.leader_name().and_then(|name| self.servers.index(name)).ok_or("group 0 has no leader")?;
        let server = &self.servers.state().servers[leader];
        if server.is_writable() { Ok(look(&self.models.groups, server)) } else { Err("group 0 has no primary".into()) }
    }

    /// Lets the worker's open parts go on, by the runs of the coordinator.
    fn advance_worker(&self, coordinator: &Runs) -> Runs {
        let mut data = self.models.groups.0.lock();
        for mut run in Vec::from_iter(data.worker_runs.iter().filter(|run| run.outcome.is_none()).cloned()) {
            let Some(Order::RestoreGroup(part)) = run.order() else { unreachable!("{run:?}") };
            match coordinator.get(&part.of).filter(|whole| whole.outcome.is_none()) {
                None => run.end(RunOutcome::new(RunResult::Cancelled, "the restore of all groups has ended")),
                Some(whole) if whole.position["last"][0] == "replace_workers" => {
                    assert!(data.detached.is_some(), "restored data would reach the present ones");
                    data.worker_origin = Some(part.origin);
                    run.end(RunOutcome::new(RunResult::Done, "restored"));
                }
                Some(_) => (run.awaits_go, run.renewed_ms) = (true, run.renewed_ms + 1),
            }
            data.worker_runs.put(run);
        }
        data.worker_runs.clone()
    }
}

#[async_trait]
impl GroupsHost for ModelHost {
    async fn own_origin(&self) -> Result<(u32, Option<String>), String> {
        Ok((COORDINATOR, self.origin(COORDINATOR).await?))
    }

    async fn runs(&self, group: u32) -> Result<Runs, String> {
        let runs = self.dcs.read_runs().await.map_err(|error| error.to_string())?;
        Ok(if group == COORDINATOR { runs } else { self.advance_worker(&runs) })
    }

    async fn origin(&self, group: u32) -> Result<Option<String>, String> {
        match group {
            COORDINATOR => self.on_coordinator(Groups::origin_of).await,
            _ => Ok(self.models.groups.0.lock().worker_origin.clone()),
        }
    }

    async fn order(&self, group: u32, part: &RestorePart, terms: &OrderTerms) -> Result<(), String> {
        let order = Order::RestoreGroup(part.clone());
        if group != COORDINATOR {
            self.models.groups.0.lock().worker_runs.put(Run::new(terms.id.clone().unwrap(), &order, terms, 0));
            return Ok(());
        }
        let queue = self.servers.leader().and_then(|leader| self.models.groups.0.lock().queues[leader].upgrade());
        queue.ok_or("group 0 has no leader")?.submit(order, terms.clone()).await.map(drop)
    }

    async fn detach(&self, _: &GroupsPlan) -> Result<Option<String>, String> {
        let detach = |groups: &Groups, _: &Server| {
            let mut data = groups.0.lock();
            data.detached = Some(data.worker_origin.clone());
        };
        self.on_coordinator(detach).await?;
        self.on_coordinator(|_, _| Some("before".to_owned())).await
    }

    async fn take_back(&self) -> Result<(), String> {
        self.on_coordinator(|groups, _| groups.0.lock().detached = None).await
    }

    async fn check_attached(&self) -> Result<(), String> {
        self.on_coordinator(Groups::are_attached).await?.then_some(()).ok_or_else(|| "detached".to_owned())
    }
}
