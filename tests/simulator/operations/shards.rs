//! The model of Citus's rebalancer. The simulated cluster is the coordinator, and all shards leave group 2.

use async_trait::async_trait;
use parking_lot::Mutex;
use pgherd::cluster::citus::shards::{DatabaseShards, GroupShards, MoveJob, MoveOrder};
use pgherd::cluster::citus::{RELEASED, REMOVED};
use pgherd::cluster::{ClusterView, ConfigKey, LeaderKey, Member, Version};
use pgherd::operations::citus::ShardHost;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::client::DELAY;
use super::host::ModelHost;
use super::replicated::Replicated;
use crate::server::Server;

pub(super) const DRAINED: u32 = 2;
const SHARDS: u64 = 4;

/// The coordinator's tables.
#[derive(Clone, Default)]
struct Metadata {
    moved: u64,
    is_unregistered: bool,
    job: Option<MoveJob>,
}

/// What a failover of the coordinator does not affect.
pub(super) struct Worker {
    mark: Value,
    members: Vec<&'static str>,
    /// The running move has lost its replication slot.
    pub(super) is_slot_lost: bool,
    /// So does each new one.
    pub(super) loses_every_slot: bool,
}

pub(super) struct Shards {
    metadata: Replicated<Metadata>,
    pub(super) worker: Mutex<Worker>,
}

impl Default for Shards {
    fn default() -> Self {
        let worker =
            Worker { mark: Value::Null, members: vec!["w1", "w2"], is_slot_lost: false, loses_every_slot: false };
        Self { metadata: Replicated::default(), worker: Mutex::new(worker) }
    }
}

impl Shards {
    pub(super) fn is_done(&self, order: &MoveOrder, coordinator: &Server) -> bool {
        let (metadata, worker) = (self.metadata.on(coordinator), self.worker.lock());
        let is_removed = metadata.is_unregistered && worker.mark == RELEASED && worker.members.is_empty();
        metadata.moved == SHARDS && (order.drain.is_none() || is_removed)
    }
}

impl ModelHost {
    fn reach_coordinator(&self) -> Result<&Replicated<Metadata>, String> {
        let leader =
            self.servers.leader().filter(|it| *it == self.index || self.servers.state().can_connect(self.index, *it));
        leader.map(|_| &self.models.shards.metadata).ok_or_else(|| "the coordinator has no running leader".to_owned())
    }

    async fn change_metadata<R>(&self, change: impl FnOnce(&mut Metadata, &mut Worker) -> R) -> Result<R, String> {
        let worker = &self.models.shards.worker;
        self.reach_coordinator()?.change(&self.servers, |metadata| Ok(change(metadata, &mut worker.lock()))).await
    }

    async fn change_worker(&self, change: impl FnOnce(&mut Worker)) -> Result<(), String> {
        self.dcs.load().await.map_err(|error| error.to_string())?;
        sleep(DELAY / 4).await;
        change(&mut self.models.shards.worker.lock());
        Ok(())
    }
}

#[async_trait]
impl ShardHost for ModelHost {
    fn databases(&self) -> Vec<String> {
        vec!["app".to_owned()]
    }

    async fn shards(&self, database: &str) -> Result<DatabaseShards, String> {
        let Metadata { moved, is_unregistered, job } = self.reach_coordinator()?.read(&self.servers).await?;
        let group = GroupShards { group: DRAINED, shards: SHARDS - moved, ..GroupShards::default() };
        let (groups, job) = (Vec::from_iter((!is_unregistered).then_some(group)), job.filter(MoveJob::is_open));
        Ok(DatabaseShards { name: database.to_owned(), groups, job, ..DatabaseShards::default() })
    }

    /// A job moves one shard whenever it is followed.
    async fn job(&self, _: &str, id: Option<i64>) -> Result<Option<MoveJob>, String> {
        let advance = |metadata: &mut Metadata, worker: &mut Worker| {
            if let Some(job) = metadata.job.as_mut().filter(|job| job.is_open() && id.is_some() && !worker.is_slot_lost)
            {
                (job.moved, metadata.moved) = (job.moved + 1, metadata.moved + 1);
                job.state = if job.moved == job.shards { "finished" } else { "running" }.to_owned();
            }
            metadata.job.clone().filter(|job| id.is_none_or(|id| id == job.id))
        };
        self.change_metadata(advance).await
    }

    async fn start_job(&self, _: &str, _: &MoveOrder) -> Result<Option<i64>, String> {
        let start = |metadata: &mut Metadata, worker: &mut Worker| {
            if metadata.job.as_ref().is_some_and(MoveJob::is_open) {
                return Err("a job is running".to_owned());
            }
            let (id, shards) = (metadata.job.as_ref().map_or(1, |job| job.id + 1), SHARDS - metadata.moved);
            worker.is_slot_lost = worker.loses_every_slot;
            Ok((shards > 0).then(|| metadata.job.insert(MoveJob { id, shards, ..MoveJob::default() }).id))
        };
        self.change_metadata(start).await?
    }

    async fn lost_slots(&self, _: &str) -> Result<Vec<String>, String> {
        self.change_metadata(|_, worker| Vec::from_iter(worker.is_slot_lost.then(|| "slot".to_owned()))).await
    }

    async fn cancel_job(&self, _: &str, _: i64) -> Result<(), String> {
        self.change_metadata(|metadata, _| metadata.job.iter_mut().for_each(|job| job.state = "cancelled".to_owned()))
            .await
    }

    async fn set_takes_shards(&self, _: &str, _: u32, _: bool) -> Result<(), String> {
        self.change_metadata(|_, _| ()).await
    }

    async fn unregister(&self, _: &str, _: u32) -> Result<(), String> {
        let remove = |metadata: &mut Metadata, worker: &mut Worker| {
            assert!(metadata.moved == SHARDS && !worker.mark.is_null(), "the group would lose shards, or come back");
            metadata.is_unregistered = true;
        };
        self.change_metadata(remove).await
    }

    async fn retire(&self, _: &str, _: u32, _: &Member) -> Result<(), String> {
        self.change_metadata(|_, _| ()).await
    }

    async fn prepared_by(&self, _: &str, _: u32) -> Result<u64, String> {
        Ok(0)
    }

    async fn group(&self, _: u32) -> Result<ClusterView, String> {
        self.dcs.load().await.map_err(|error| error.to_string())?;
        let (worker, version) = (self.models.shards.worker.lock(), Version::new(1));
        Ok(ClusterView {
            leader: worker.members.first().map(|name| LeaderKey { name: (*name).into(), version, session: None }),
            config: Some(ConfigKey { version, document: json!({REMOVED: worker.mark}).as_object().cloned() }),
            members: worker.members.iter().map(|name| Member::unknown((*name).into())).collect(),
            ..ClusterView::default()
        })
    }

    async fn mark_removed(&self, _: u32) -> Result<(), String> {
        self.change_worker(|worker| worker.mark = true.into()).await
    }

    async fn mark_released(&self, _: u32) -> Result<(), String> {
        self.change_worker(|worker| worker.mark = RELEASED.into()).await
    }

    async fn release_host(&self, _: u32, _: &str) -> Result<bool, String> {
        Ok(false)
    }

    async fn dismiss(&self, member: &Member) -> Result<(), String> {
        self.change_worker(|worker| worker.members.retain(|name| member.name != *name)).await
    }
}
