//! The work with another major version of PostgreSQL that the phases of `operations::upgrade` consist of.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use pgherd_api::CommandReply;
use pgherd_cluster::upgrade::{
    AcceptedUpgrade, FaultyIndex, Rehearsal, UPGRADE, UpgradeObstacle, UpgradeOrder, UpgradeRecord,
};
use pgherd_cluster::{Member, SystemId, Timeline, as_ms};
use pgherd_dcs::Dcs;
use pgherd_ha::{Reply, RequestKind};
use pgherd_io::clock::{Clock, SystemClock};
use pgherd_io::spawn;
use pgherd_operations::host::UpgradeHost;
use pgherd_operations::record::RunRecord;
use pgherd_postgres::data::data_dir_removal;
use pgherd_postgres::processes::programs;
use pgherd_postgres::staging::major_upgrade::{self, Completion, Inventory};
use pgherd_postgres::staging::staged_copy::{self, RoomShortage};
use pgherd_postgres::{PgError, Server, version};

use super::cycle::peers::RestPeers;
use super::shared_state::SharedState;

mod later;
mod leftovers;
mod record;

/// The space that the new system catalogues need at most, in bytes. The files of tables are linked.
const NEW_CATALOGUES: u64 = 512 << 20;

/// How long the first commit may wait for a replica, and the pause before one that has failed is repeated.
const COMMIT_LIMIT: Duration = Duration::from_secs(300);
const COMMIT_PAUSE: Duration = Duration::from_secs(1);

/// The upgrades of this member's server.
pub(super) struct Upgrades {
    server: Arc<Server>,
    shared: Arc<SharedState>,
    dcs: Arc<dyn Dcs>,
    peers: Arc<RestPeers>,
    stop: CancellationToken,
    /// The major version of the last rehearsal, and the indexes in which it has found faults.
    faulty: Mutex<(u32, Vec<FaultyIndex>)>,
    prepared: Mutex<Option<PreparedUpgrade>>,
    /// Cancels the present attempt of [`Self::carry_on`].
    later: Mutex<Option<CancellationToken>>,
    /// Notified when an upgrade has left files.
    leftovers: Notify,
}

/// What only the agent knows that has prepared an upgrade, until the work after it begins.
struct PreparedUpgrade {
    order: UpgradeOrder,
    record: UpgradeRecord,
    inventory: Inventory,
    /// `None`: the data are not replaced.
    stop: Option<OldServerStop>,
}

/// When the server of the old version was told to stop.
#[derive(Clone, Copy)]
struct OldServerStop {
    at: Instant,
    /// Since the epoch.
    at_ms: i64,
    timeline: Option<Timeline>,
}

impl Upgrades {
    /// `stop` is cancelled when the agent ends.
    pub(super) fn new(
        server: Arc<Server>,
        shared: Arc<SharedState>,
        dcs: Arc<dyn Dcs>,
        peers: Arc<RestPeers>,
        stop: CancellationToken,
    ) -> Self {
        Self {
            server,
            shared,
            dcs,
            peers,
            stop,
            faulty: Mutex::default(),
            prepared: Mutex::default(),
            later: Mutex::default(),
            leftovers: Notify::new(),
        }
    }

    /// Does what upgrades have left, until the agent ends.
    pub(super) async fn serve(&self) {
        let clean_up = async {
            while !self.stop.is_cancelled() {
                leftovers::clean_up(&self.server, &self.stop).await;
                self.stop.run_until_cancelled(self.leftovers.notified()).await;
            }
        };
        tokio::join!(clean_up, self.carry_on());
    }

    pub(super) async fn find_old_data(&self) -> CommandReply {
        let installation = self.server.installation();
        let (data_dir, upgrade) = (installation.data_dir(), installation.config().upgrade.clone());
        match spawn::blocking(move || major_upgrade::find_old_data(&data_dir, &upgrade?.from_id)).await {
            Ok(found) => CommandReply::Ok(serde_json::json!(found).to_string()),
            Err(error) => CommandReply::Refused(error.to_string()),
        }
    }

    /// Gives the way back up.
    pub(super) async fn delete_old_data(&self) -> CommandReply {
        if self.shared.read(|state| state.settings.upgrade.as_ref().is_some_and(|it| it.back_to.is_some())) {
            return CommandReply::Refused("the cluster returns to the old version".to_owned());
        }
        let data_dir = self.server.installation().data_dir();
        let deleted = spawn::blocking(move || major_upgrade::delete_old_data(&data_dir)).await;
        match deleted.unwrap_or_else(|error| Err(PgError::Refused(error.to_string()))) {
            Ok(Some(path)) => {
                info!("the data from before the upgrade are deleted, as an operator has requested: {}", path.display());
                CommandReply::Ok("deleted".to_owned())
            }
            Ok(None) => CommandReply::Ok("this member keeps no old data".to_owned()),
            Err(error) => CommandReply::Refused(error.to_string()),
        }
    }

    /// Checks everything that is known without a copy.
    pub(super) async fn check(&self, order: &UpgradeOrder) -> Result<AcceptedUpgrade, PgError> {
        let refused = |why: String| Err(PgError::Refused(why));
        if !self.shared.leads() && !order.try_start {
            return refused("this member is not the leader; send the request to the leader".to_owned());
        }
        if self.shared.read(|state| state.settings.sites.is_some()) && !order.rehearse && !order.try_start {
            return refused(
                "the cluster has two sites: see `Major upgrades` in the chapter `Two data centres` of the manual"
                    .into(),
            );
        }
        if self.shared.read(|state| state.settings.is_standby_cluster()) {
            return refused(
                "this is a standby cluster: upgrade the cluster that it follows, and create this one again".into(),
            );
        }
        let installation = self.server.installation();
        let (data_dir, to) = (installation.data_dir(), order.to.saturating_mul(10_000));
        let from_version = installation.programs_version().await?;
        if to <= version::major(from_version) {
            let (from, to) = (version::show(version::major(from_version)), order.to);
            return refused(format!("PostgreSQL {to} is not newer than {from}, which the cluster has"));
        }
        let spaces = data_dir_removal::tablespaces(&data_dir);
        if !spaces.is_empty() {
            return refused(format!("clusters with tablespaces are not upgraded ({})", spaces.join(", ")));
        }
        if !order.try_start {
            staged_copy::check_replaceable(&data_dir)?;
        }
        let to_version = programs::server_version(&self.programs(order)?.join("postgres")).await?;
        let is_rehearsal = order.rehearse && !order.try_start;
        let look = move || {
            let size_bytes = major_upgrade::size_of(&data_dir);
            (
                size_bytes,
                staged_copy::free_bytes(&data_dir),
                staged_copy::missing_room(&data_dir, if is_rehearsal { size_bytes } else { NEW_CATALOGUES }, false),
            )
        };
        let looked = spawn::blocking(look).await;
        let (size_bytes, free_bytes, shortage) = looked.map_err(|error| PgError::Refused(error.to_string()))?;
        if let Some(RoomShortage { place, free, needed }) = shortage {
            let (free, needed, place) = (free >> 20, needed >> 20, place.display());
            return refused(format!(
                "{free} MB are free in {place}, and the new data, with what the cluster writes in the meantime, need \
                 {needed} MB"
            ));
        }
        let accepted_ms = SystemClock.now_ms();
        Ok(AcceptedUpgrade { accepted_ms, from_version, to_version, size_bytes, free_bytes })
    }

    /// The directory with the programs of the new version.
    fn programs(&self, order: &UpgradeOrder) -> Result<PathBuf, PgError> {
        let found = major_upgrade::find_programs(self.server.installation(), order.to.saturating_mul(10_000));
        found.ok_or_else(|| PgError::Refused(format!("PostgreSQL {} is not installed on this host", order.to)))
    }
}

#[async_trait]
impl UpgradeHost for Upgrades {
    async fn rehearse(&self, order: &UpgradeOrder, record: &RunRecord) -> Result<Rehearsal, String> {
        let installation = self.server.installation();
        let programs = self.programs(order)?;
        let cancel = record.cancellation();
        if order.try_start {
            let obstacles = major_upgrade::obstacles_of_member(installation, order, &programs, true, cancel).await?;
            return Ok(Rehearsal { obstacles, is_only_start: true, ..Rehearsal::default() });
        }
        let found = major_upgrade::rehearse(installation, order, &programs, |text| record.step(text), cancel).await?;
        *self.faulty.lock() = (order.to, found.faulty_indexes.clone());
        Ok(found)
    }

    async fn prepare(&self, order: &UpgradeOrder, run: &RunRecord) -> Result<SystemId, String> {
        let installation = self.server.installation();
        let new = major_upgrade::prepare(installation, order, &self.programs(order)?, run.cancellation()).await?;
        let old =
            self.shared.read(|state| state.instance.system_id.clone()).ok_or("the system identifier is unknown")?;
        let (rehearsed, faulty) = self.faulty.lock().clone();
        let faulty = if rehearsed == order.to { faulty } else { Vec::new() };
        let record = UpgradeRecord {
            keepers: order.keepers.clone(),
            subscriptions: major_upgrade::subscriptions(installation).await?,
            later: Some(major_upgrade::later_work(installation, &faulty).await?),
            prepared_ms: Some(SystemClock.now_ms()),
            ..UpgradeRecord::new(old, new, order.to)
        };
        let inventory = Inventory::of_cluster(installation).await?;
        *self.prepared.lock() =
            Some(PreparedUpgrade { order: order.clone(), record: record.clone(), inventory, stop: None });
        record::replace(&*self.dcs, Some(&record)).await?;
        Ok(record.to_id)
    }

    async fn withdraw(&self) {
        let unused = self.prepared.lock().take_if(|prepared| prepared.stop.is_none());
        if unused.is_some()
            && let Err(error) = record::replace(&*self.dcs, None).await
        {
            warn!("the setting `{UPGRADE}` could not be removed, and has no effect: {error}");
        }
    }

    async fn replace_data(&self, order: &UpgradeOrder) -> Result<(), String> {
        let installation = self.server.installation();
        major_upgrade::refuse(&major_upgrade::losses_of_server(installation, order).await?)?;
        major_upgrade::drop_unneeded(installation, order).await?;
        let timeline = self.shared.read(|state| state.instance.monitor.as_ref()?.timeline);
        let stop = OldServerStop { at: Instant::now(), at_ms: SystemClock.now_ms(), timeline };
        let reply = self.shared.ask(RequestKind::LeadUpgraded(order.to)).await;
        let data_dir = installation.data_dir();
        if !staged_copy::exists(&data_dir) {
            self.prepared.lock().iter_mut().for_each(|prepared| prepared.stop = Some(stop));
            self.leftovers.notify_one();
            return Ok(());
        }
        let refused = match reply {
            Reply::Refused(why) => why,
            Reply::Ok(_) => "the agent's log says why".to_owned(),
        };
        let why = major_upgrade::failure(&data_dir).map_or(refused, |why| format!("pg_upgrade: {why}"));
        let dropped = [order.drop_extensions.as_slice(), &order.drop_slots].concat().join(", ");
        Err(if dropped.is_empty() { why } else { format!("{why}; these stay dropped: {dropped}") })
    }

    /// In strict mode, the commit needs a replica with the new version. It fails if the loop restarts the server.
    async fn commit(&self, record: &RunRecord) -> Result<Option<u64>, String> {
        let deadline = Instant::now() + COMMIT_LIMIT;
        loop {
            let commit = record.cancellation().run_until_cancelled(major_upgrade::commit(self.server.installation()));
            let late = |_| "the commits of the new server wait for a synchronous standby";
            match tokio::time::timeout_at(deadline, commit).await.map_err(late)?.ok_or(PgError::Cancelled)? {
                Ok(()) => return Ok(self.prepared.lock().as_ref().and_then(|it| Some(as_ms(it.stop?.at.elapsed())))),
                Err(error) if !self.shared.leads() || Instant::now() + COMMIT_PAUSE >= deadline => {
                    return Err(error.into());
                }
                Err(_) => tokio::time::sleep(COMMIT_PAUSE).await,
            }
        }
    }

    async fn complete(&self, run: &RunRecord) -> Result<Vec<UpgradeObstacle>, String> {
        let own = self.prepared.lock().as_ref().map(|prepared| prepared.record.clone());
        let record = match own {
            Some(record) => record,
            None => record::read(&*self.dcs).await.ok_or("the DCS does not show the upgrade")?,
        };
        let Completion { changes, remaining } = self.do_later_work(record, run.cancellation()).await;
        changes.iter().for_each(|it| run.step(format!("{}: {}", it.database.as_deref().unwrap_or("-"), it.what)));
        Ok(remaining)
    }

    async fn working_version(&self, member: &Member) -> Option<u32> {
        self.peers.client().working_version(member.api_url()?).await
    }
}
