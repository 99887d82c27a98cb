//! The model of what procedures need from an agent. The replacement of data is that of the real loop.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use pgherd::agent::SharedState;
use pgherd::cluster::backup::{Backup, BackupKind, BackupState, BackupWork};
use pgherd::cluster::lost_tables::{RecoveredTables, TableSelection};
use pgherd::cluster::operations::order::{Order, RecoverOrder};
use pgherd::cluster::operations::running::RunState;
use pgherd::cluster::restore::{RestoreOrder, RestoreReport};
use pgherd::cluster::upgrade::{Rehearsal, UpgradeObstacle, UpgradeOrder};
use pgherd::cluster::{ClusterView, HistoryLine, Member, SystemId, Timeline, UnfinishedJob};
use pgherd::dcs::Dcs;
use pgherd::ha::RequestKind;
use pgherd::operations::host::{BackupHost, OperationHost, OwnMember, UpgradeHost};
use pgherd::operations::record::RunRecord;
use pgherd::operations::rotate::RotationHost;
use serde_json::Value;
use tokio::time::sleep;

use super::rotation::HostFiles;
use super::stage::Models;
use crate::backups::backup;
use crate::postgres::{SYSTEM_ID, UPGRADED_ID};
use crate::server::Server;
use crate::servers::Servers;

/// Each piece of work takes this time until it has its effect, and half of it until the agent knows that.
pub(super) const WORK_TIME: Duration = Duration::from_secs(4);

/// What outlives an agent, besides its server.
#[derive(Default)]
pub(super) struct World {
    pub(super) backups: Vec<Backup>,
    /// The WAL record that has committed the recovered tables.
    pub(super) tables: Option<u64>,
    /// A WAL record that the restored data lack.
    pub(super) removed: Option<u64>,
    /// The work that has had its effect.
    pub(super) effects: Vec<&'static str>,
    /// This work reports a success without any effect.
    pub(super) liar: Option<&'static str>,
    pub(super) files: HostFiles,
}

pub(super) struct ModelHost {
    pub(super) servers: Arc<Servers>,
    pub(super) index: usize,
    pub(super) shared: Arc<SharedState>,
    pub(super) dcs: Arc<dyn Dcs>,
    pub(super) world: Arc<Mutex<World>>,
    pub(super) models: Arc<Models>,
    pub(super) staged_data: Arc<tokio::sync::Mutex<()>>,
}

impl ModelHost {
    fn server<T>(&self, access: impl FnOnce(&mut Server) -> T) -> T {
        access(&mut self.servers.state().servers[self.index])
    }

    /// As an agent does at its start, too.
    pub(super) fn delete_copy(&self) {
        self.server(|server| {
            drop(server.restored_copy.take_if(|_| server.unfinished != Some(UnfinishedJob::Replacement)))
        });
    }

    async fn slowly(
        &self,
        name: &'static str,
        record: &RunRecord,
        effect: impl FnOnce(&mut World),
    ) -> Result<(), String> {
        record.cancellation().run_until_cancelled(sleep(WORK_TIME)).await.ok_or("cancelled")?;
        if !self.server(|server| server.is_writable()) {
            return Err("the server accepts no writes".to_owned());
        }
        if self.world.lock().liar != Some(name) {
            effect(&mut self.world.lock());
            self.world.lock().effects.push(name);
        }
        sleep(WORK_TIME / 2).await;
        Ok(())
    }

    async fn replace(&self, request: RequestKind) -> Result<(), String> {
        if self.world.lock().liar == Some("replace") {
            return Ok(());
        }
        let reply = self.shared.ask(request).await;
        if self.server(|server| server.restored_copy.is_some()) { Err(format!("{reply:?}")) } else { Ok(()) }
    }
}

#[async_trait]
impl OperationHost for ModelHost {
    fn leads(&self) -> bool {
        self.shared.leads()
    }

    fn member(&self) -> OwnMember {
        let name = self.servers.names[self.index].clone();
        let is_deposed = self.shared.snapshot().is_some_and(|view| view.leader_name().is_some_and(|it| *it != name));
        let is_primary = self.shared.leads_as_primary();
        self.server(|server| OwnMember {
            name,
            scope: "sim".to_owned(),
            is_primary,
            is_streaming: is_deposed && server.is_streaming(),
            is_deposed,
            system_id: Some(id(if server.is_upgraded { UPGRADED_ID } else { SYSTEM_ID })),
            is_replacing: matches!(server.unfinished, Some(UnfinishedJob::Replacement | UnfinishedJob::Restored)),
            timeline: server.history.last().filter(|_| server.is_up()).map(|(number, _)| Timeline(*number)),
            trouble: None,
        })
    }

    async fn cluster(&self) -> Option<Arc<ClusterView>> {
        tokio::time::timeout(Duration::from_secs(5), self.dcs.load()).await.ok()?.ok()
    }

    async fn check(&self, order: &mut Order) -> Result<Value, String> {
        let plan = matches!(order, Order::RestoreGroups(_)).then(|| self.groups_plan());
        if self.shared.leads_as_primary() { Ok(serde_json::json!(plan)) } else { Err("it does not lead".to_owned()) }
    }

    fn began(&self, _: &Order) {}

    fn ended(&self, _: &Order, _: &RunState, _: bool) {}

    fn staged_data(&self) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(&self.staged_data)
    }

    async fn discard_copy(&self) -> Result<(), String> {
        sleep(WORK_TIME / 4).await;
        self.delete_copy();
        Ok(())
    }

    fn backups(&self) -> &dyn BackupHost {
        self
    }

    fn upgrades(&self) -> &dyn UpgradeHost {
        self
    }

    fn rotation(&self) -> &dyn RotationHost {
        self
    }

    fn sites(&self) -> &dyn pgherd::operations::sites::SiteHost {
        &*self.shared.sites
    }

    fn groups(&self) -> Option<&dyn pgherd::operations::citus::restore::GroupsHost> {
        Some(self)
    }

    fn shards(&self) -> Option<&dyn pgherd::operations::citus::ShardHost> {
        Some(self)
    }
}

fn id(text: &str) -> SystemId {
    serde_json::from_value(text.into()).unwrap()
}

#[async_trait]
impl BackupHost for ModelHost {
    /// The schedule has made the first backup of an upgraded cluster.
    fn state(&self) -> Option<BackupState> {
        let mut backups = self.world.lock().backups.clone();
        if self.server(|server| server.is_upgraded) && self.world.lock().liar != Some("schedule") {
            backups.push(backup(BackupKind::Full, i64::MAX, i64::MAX));
        }
        Some(BackupState { backups: Some(backups), ..BackupState::default() })
    }

    async fn read_again(&self) {}

    async fn open(&self, record: &RunRecord) -> Result<(), String> {
        Ok(record.cancellation().run_until_cancelled(sleep(WORK_TIME / 4)).await.ok_or("cancelled")?)
    }

    async fn work(&self, work: BackupWork, record: &RunRecord) -> Result<(), String> {
        let add = |world: &mut World| {
            let BackupWork::Create(kind) = work else { return };
            world.backups.push(Backup { name: world.backups.len().to_string(), ..backup(kind, 0, 0) });
        };
        self.slowly(work.as_str(), record, add).await
    }

    async fn test(&self, _: &RestoreOrder, record: &RunRecord) -> Result<String, String> {
        self.slowly("drill", record, |_| {}).await.map(|()| "0".to_owned())
    }

    async fn copy_tables(&self, _: &RecoverOrder, record: &RunRecord) -> Result<RecoveredTables, String> {
        let commit = |world: &mut World| world.tables = self.server(|server| server.wal.last().copied());
        self.slowly("tables", record, commit).await?;
        let commit = self.world.lock().tables;
        let copies = |commit| self.servers.state().servers.iter().filter(|it| it.wal.contains(&commit)).count();
        match commit.is_none_or(|commit| copies(commit) > 1) {
            true => Ok(RecoveredTables::default()),
            false => Err("no standby has confirmed the commit".to_owned()),
        }
    }

    async fn has_tables(&self, _: &TableSelection) -> Result<bool, String> {
        let commit = self.world.lock().tables;
        Ok(commit.is_some_and(|commit| self.server(|server| server.wal.contains(&commit))))
    }

    async fn stage(
        &self,
        _: &RestoreOrder,
        part: Option<&pgherd::cluster::citus::origin::RestorePart>,
        record: &RunRecord,
    ) -> Result<HistoryLine, String> {
        let restore = |world: &mut World| world.removed = Some(self.servers.prepare_restored_copy(self.index, 100)[0]);
        self.slowly("stage", record, restore).await?;
        let line =
            self.server(|server| server.restored_copy.as_ref()?.history_lines().pop()).ok_or("the copy is gone")?;
        self.models.groups.0.lock().staged.extend(part.map(|part| (part.origin.clone(), line.clone())));
        Ok(line)
    }

    async fn mark_way_back(&self, record: &RunRecord) -> Result<String, String> {
        self.slowly("point", record, |_| {}).await.map(|()| "--to-name before".to_owned())
    }

    async fn replace_data(&self, _: &RunRecord) -> Result<RestoreReport, String> {
        self.replace(RequestKind::LeadRestored).await.map(|()| RestoreReport::default())
    }
}

#[async_trait]
impl UpgradeHost for ModelHost {
    async fn rehearse(&self, _: &UpgradeOrder, record: &RunRecord) -> Result<Rehearsal, String> {
        self.slowly("rehearsal", record, |_| {}).await.map(|()| Rehearsal::default())
    }

    async fn prepare(&self, _: &UpgradeOrder, record: &RunRecord) -> Result<SystemId, String> {
        let create = |_: &mut World| {
            self.servers.prepare_restored_copy(self.index, 1);
            self.server(|server| server.restored_copy.iter_mut().for_each(|copy| copy.upgrade()));
        };
        self.slowly("prepare", record, create).await.map(|()| id(UPGRADED_ID))
    }

    async fn withdraw(&self) {
        assert!(!self.server(|server| server.is_upgraded), "the replicas need the setting `upgrade`");
    }

    async fn replace_data(&self, order: &UpgradeOrder) -> Result<(), String> {
        self.replace(RequestKind::LeadUpgraded(order.to)).await
    }

    async fn commit(&self, record: &RunRecord) -> Result<Option<u64>, String> {
        self.slowly("commit", record, |_| {}).await.map(|()| None)
    }

    async fn complete(&self, record: &RunRecord) -> Result<Vec<UpgradeObstacle>, String> {
        let left = self.slowly("later", record, |_| {}).await.err();
        Ok(left.map(|what| UpgradeObstacle { database: None, what, solution: None }).into_iter().collect())
    }

    async fn working_version(&self, member: &Member) -> Option<u32> {
        working_version(&self.servers, member)
    }
}

pub(super) fn working_version(servers: &Servers, member: &Member) -> Option<u32> {
    let index = servers.index(&member.name)?;
    let server = &servers.state().servers[index];
    (server.is_writable() || server.is_streaming()).then_some(if server.is_upgraded { 18 } else { 17 })
}
