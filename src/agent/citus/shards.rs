//! Shows and moves the shards. It works on the coordinator's present leader, so a run outlasts a switchover.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde_json::Value;

use crate::cycle::peers::RestPeers;
use crate::cycle::task::chain;
use crate::serving::gateway::Gateway;
use crate::shared_state::SharedState;
use pgherd_cluster::citus::shards::{DatabaseShards, MoveJob, MoveOrder};
use pgherd_cluster::citus::{self, CitusMetadata, NodeAddress};
use pgherd_cluster::{ClusterView, Member, Upstream};
use pgherd_config::CitusConfig;
use pgherd_operations::citus::ShardHost;
use pgherd_postgres::Server;
use pgherd_postgres::citus::CitusSession;

/// Time limit for the answer of a member that is told to leave.
const LEAVE_LIMIT: Duration = Duration::from_secs(20);

pub(crate) struct ShardMover {
    server: Arc<Server>,
    shared: Arc<SharedState>,
    peers: Arc<RestPeers>,
    gateway: Arc<Gateway>,
}

impl ShardMover {
    pub(super) fn new(
        server: &Arc<Server>,
        shared: &Arc<SharedState>,
        peers: &Arc<RestPeers>,
        gateway: &Arc<Gateway>,
    ) -> Self {
        let (server, shared) = (Arc::clone(server), Arc::clone(shared));
        Self { server, shared, peers: Arc::clone(peers), gateway: Arc::clone(gateway) }
    }

    pub(super) async fn connect(&self, database: &str) -> Result<CitusSession, String> {
        let installation = self.server.installation();
        if !installation.config().citus.as_ref().is_some_and(CitusConfig::is_coordinator) {
            return Err("this member belongs to a worker; send the request to the leader of group 0".to_owned());
        }
        if self.shared.leads_as_primary() {
            return Ok(CitusSession::open(installation, database).await?);
        }
        let view = self.shared.snapshot().unwrap_or_default();
        let leader = view.leader_member().filter(|it| it.is_running()).and_then(Member::address);
        let (host, port) = leader.ok_or("the coordinator has no running leader")?;
        let leader = Upstream { host: Some(host), port: Some(port), ..Upstream::default() };
        Ok(CitusSession::open_at(installation, &leader, database).await?)
    }

    /// Sets [`citus::REMOVED`] in the configuration of a group.
    async fn mark(&self, group: u32, value: serde_json::Value) -> Result<(), String> {
        let config = self.group(group).await?.config;
        let mut document = config.as_ref().and_then(|key| key.document.clone()).unwrap_or_default();
        document.insert(citus::REMOVED.to_owned(), value);
        let write = async {
            self.gateway.dcs_of_group(group).await?.write_config(&document, config.map(|it| it.version)).await
        };
        match write.await.map_err(|error| chain(&error))? {
            true => Ok(()),
            false => Err("its configuration was changed at the same time".to_owned()),
        }
    }

    /// `GET /groups`.
    pub(crate) async fn describe(&self, with_plan: bool) -> Result<Vec<DatabaseShards>, String> {
        let mut all = Vec::new();
        for name in self.databases() {
            let session = self.connect(&name).await?;
            all.push(if with_plan { session.shards_with_plan().await? } else { session.shards(true).await? });
        }
        if let Some(first) = all.first_mut() {
            first.unmanaged = self.unmanaged().await?;
        }
        Ok(all)
    }

    /// The databases that have workers, and are not configured.
    pub(super) async fn unmanaged(&self) -> Result<Vec<String>, String> {
        let (configured, mut found) = (self.databases(), Vec::new());
        let names =
            self.connect(configured.first().ok_or("no database is configured")?).await?.database_names().await?;
        for name in names.into_iter().filter(|name| !configured.contains(name)) {
            if self.connect(&name).await?.has_workers().await? {
                found.push(name);
            }
        }
        Ok(found)
    }

    /// Checks an order before it is accepted.
    pub(crate) async fn check(&self, order: &MoveOrder) -> Result<Value, String> {
        let databases = self.describe(order.drain.is_none()).await?;
        let view =
            self.gateway.dcs().await.map_err(|error| chain(&error))?.load().await.map_err(|error| chain(&error))?;
        match order.obstacle_in(&view, &databases) {
            Some((why, next)) => Err(format!("{why}; {next}")),
            None => self.check_known_shards(order.drain, &databases).await.map(|()| Value::Null),
        }
    }

    /// A coordinator that has returned from its backups may not know of shards that were moved to the `drained` group.
    async fn check_known_shards(&self, drained: Option<u32>, databases: &[DatabaseShards]) -> Result<(), String> {
        for database in databases.iter().filter(|database| database.job.is_none()) {
            let Some(known) = drained.and_then(|group| database.group(group)) else { continue };
            let (session, metadata) = self.rows(&database.name).await?;
            let Some(row) = metadata.primary(known.group) else { continue };
            if session.ask(row.group, &row.address).await.is_ok_and(|answer| answer.shards > Some(known.shards)) {
                let next = "see: pgherdctl runbook group-lost";
                return Err(format!("group {} has shards that the coordinator does not know; {next}", row.group));
            }
        }
        Ok(())
    }

    async fn rows(&self, database: &str) -> Result<(CitusSession, CitusMetadata), String> {
        let session = self.connect(database).await?;
        let metadata = session.metadata().await?;
        Ok((session, metadata))
    }
}

#[async_trait]
impl ShardHost for ShardMover {
    fn databases(&self) -> Vec<String> {
        self.server.installation().config().citus.iter().flat_map(|citus| citus.databases.clone()).collect()
    }

    async fn shards(&self, database: &str) -> Result<DatabaseShards, String> {
        Ok(self.connect(database).await?.shards(false).await?)
    }

    async fn job(&self, database: &str, id: Option<i64>) -> Result<Option<MoveJob>, String> {
        Ok(self.connect(database).await?.job(id).await?)
    }

    async fn start_job(&self, database: &str, order: &MoveOrder) -> Result<Option<i64>, String> {
        Ok(self.connect(database).await?.start_job(order).await?)
    }

    async fn lost_slots(&self, database: &str) -> Result<Vec<String>, String> {
        Ok(self.connect(database).await?.lost_slots().await?)
    }

    async fn cancel_job(&self, database: &str, id: i64) -> Result<(), String> {
        Ok(self.connect(database).await?.cancel_job(id).await?)
    }

    async fn set_takes_shards(&self, database: &str, group: u32, takes: bool) -> Result<(), String> {
        let (session, metadata) = self.rows(database).await?;
        let Some(primary) = metadata.primary(group) else { return Ok(()) };
        Ok(session.set_takes_shards(&primary.address, takes).await?)
    }

    async fn unregister(&self, database: &str, group: u32) -> Result<(), String> {
        let (session, metadata) = self.rows(database).await?;
        match metadata.primary(group) {
            Some(primary) if session.ask(group, &primary.address).await.is_err() => {
                session.disable(&primary.address).await?
            }
            // Copies that are left only take space there.
            Some(_) => drop(self.connect(database).await?.drop_old_copies().await),
            None => {}
        }
        // The primary comes first: while a lost one is registered, Citus changes no other row.
        let mut rows = Vec::from_iter(metadata.nodes.iter().filter(|row| row.group == group));
        rows.sort_by_key(|row| !row.is_primary);
        for row in rows {
            session.remove(&row.address).await?;
        }
        Ok(())
    }

    async fn retire(&self, database: &str, group: u32, leader: &Member) -> Result<(), String> {
        let address = NodeAddress::of(leader).ok_or_else(|| format!("{} has published no address", leader.name))?;
        Ok(self.connect(database).await?.retire(group, &address).await?)
    }

    async fn prepared_by(&self, database: &str, group: u32) -> Result<u64, String> {
        Ok(self.connect(database).await?.prepared_by(group).await?)
    }

    async fn group(&self, group: u32) -> Result<ClusterView, String> {
        let view = async { self.gateway.dcs().await?.load().await }.await.map_err(|error| chain(&error))?;
        Ok(view.workers.get(&group).cloned().unwrap_or_default())
    }

    async fn mark_removed(&self, group: u32) -> Result<(), String> {
        self.mark(group, true.into()).await
    }

    async fn mark_released(&self, group: u32) -> Result<(), String> {
        self.mark(group, citus::RELEASED.into()).await
    }

    async fn release_host(&self, group: u32, name: &str) -> Result<bool, String> {
        super::hosts::release(&self.gateway, group, name).await
    }

    async fn dismiss(&self, member: &Member) -> Result<(), String> {
        let name = &member.name;
        let api_url = member.api_url().filter(|_| member.runs_pgherd());
        let api_url = api_url.ok_or_else(|| format!("{name} runs Patroni, which cannot leave on request"))?;
        match self.peers.client().with_timeout(LEAVE_LIMIT).post(api_url, "/leave", None).await {
            Ok(answer) if answer.is_success() => Ok(()),
            Ok(answer) => Err(format!("{name}: {:.200}", answer.text)),
            Err(error) => Err(format!("{name}: {}", chain(&error))),
        }
    }
}
