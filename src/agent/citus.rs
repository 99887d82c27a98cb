//! The work of a member of a Citus cluster. It runs beside the loop, which never waits for it.
//!
//! Every leader creates the databases, and runs the [`recovery`] of its prepared transactions. A [`worker`]'s leader
//! tells the coordinator when it stops and starts. The [`coordinator`]'s leader keeps a [`route`] to each group, does
//! the [`upkeep`], and moves [`shards`]. It creates [`points`] for a [`restore`], which ends with the [`attachment`] of
//! the groups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;
use tracing::warn;

use super::config::configuration::ConfigFiles;
use super::cycle::peers::RestPeers;
use super::serving::gateway::Gateway;
use super::shared_state::SharedState;
use pgherd_dcs::Dcs;
use pgherd_postgres::{Server, citus};

mod attachment;
mod coordinator;
mod database;
mod hosts;
mod points;
mod recovery;
mod restore;
mod route;
mod shards;
mod upkeep;
mod worker;

use coordinator::Coordinator;
pub(super) use restore::PlanUse;
use shards::ShardMover;
use worker::WorkerEvents;

/// How often a leader looks for a database that was added to its settings, or could not be created.
const CREATION_PERIOD: Duration = Duration::from_secs(5);

/// The parts of the agent for Citus.
pub(crate) struct CitusMember {
    server: Arc<Server>,
    shared: Arc<SharedState>,
    peers: Arc<RestPeers>,
    gateway: Arc<Gateway>,
    group: u32,
    /// The connections with which a restore has followed other groups. One that fails is dropped.
    group_keys: Mutex<BTreeMap<u32, Arc<dyn Dcs>>>,
    /// `None`: this is a worker.
    pub(super) coordinator: Option<Coordinator>,
    /// `None`: this is the coordinator.
    worker: Option<Arc<WorkerEvents>>,
    pub(super) shards: ShardMover,
}

impl CitusMember {
    /// `None`: the cluster has no groups.
    pub(super) fn new(
        files: &Arc<ConfigFiles>,
        server: &Arc<Server>,
        shared: &Arc<SharedState>,
        peers: &Arc<RestPeers>,
        gateway: &Arc<Gateway>,
    ) -> Option<Arc<Self>> {
        let config = files.local().citus.clone()?;
        let worker = (!config.is_coordinator()).then(|| WorkerEvents::new(config.group, shared, peers, gateway));
        if let Some(worker) = worker.clone() {
            server.announce_planned_stops(Box::new(move || Box::pin(Arc::clone(&worker).before_stop())));
        }
        Some(Arc::new(Self {
            coordinator: config.is_coordinator().then(|| Coordinator::new(server, shared, gateway)),
            shards: ShardMover::new(server, shared, peers, gateway),
            server: Arc::clone(server),
            shared: Arc::clone(shared),
            peers: Arc::clone(peers),
            gateway: Arc::clone(gateway),
            group: config.group,
            group_keys: Mutex::default(),
            worker,
        }))
    }

    pub(super) fn server(&self) -> Arc<Server> {
        Arc::clone(&self.server)
    }

    /// Runs until the task is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        let coordinator = futures::future::OptionFuture::from(self.coordinator.as_ref().map(Coordinator::run));
        let worker = futures::future::OptionFuture::from(self.worker.as_deref().map(WorkerEvents::run));
        let recovery = recovery::run(self.server.installation(), &self.shared);
        tokio::join!(self.create_databases(), recovery, coordinator, worker);
    }

    /// A bootstrap creates them, too. This is for those that are configured later.
    async fn create_databases(&self) {
        let (installation, mut roles) = (self.server.installation(), self.shared.role_changes());
        let (mut created, mut logged) = (None, String::new());
        loop {
            // Restored data have another timeline, and may lack a database.
            let timeline = self.shared.read(|state| state.instance.monitor.as_ref().and_then(|it| it.timeline));
            let wanted = installation.config().citus.clone().map(|citus| (citus, timeline));
            if created != wanted && self.shared.leads_as_primary() && !self.shared.read(|state| state.settings.pause) {
                let complete = async {
                    citus::create_databases(installation).await?;
                    citus::logins::use_loopback(installation).await
                };
                match complete.await.map_err(|error| error.to_string()) {
                    Ok(true) => created = wanted,
                    Ok(false) => {}
                    Err(why) if why == logged => {}
                    Err(why) => {
                        warn!("the databases of the section `citus` are not complete: {why}");
                        logged = why;
                    }
                }
            }
            let _ = timeout(CREATION_PERIOD, roles.changed()).await;
        }
    }
}
