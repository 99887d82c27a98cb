//! Copies lost tables from a backup into the running cluster.

use std::sync::OnceLock;

use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::api::CommandReply;
use crate::cluster::backup::BackupWork;
use crate::cluster::lost_tables::TableSelection;
use crate::cluster::restore::RestoreOrder;
use crate::postgres::staging::{recovered_tables, staged_copy};

use super::restoring::answer_plan;
use super::{BackupOrder, Backups};

impl Backups {
    /// Queues the copy of lost tables; [`Self::state`] shows its progress and result. `dry_run`: only returns the plan.
    pub(in crate::agent) async fn order_recovery(
        &self,
        order: RestoreOrder,
        selection: TableSelection,
        dry_run: bool,
    ) -> CommandReply {
        if let Err(why) = self.ready_for(BackupWork::Drill).map(drop) {
            return CommandReply::Refused(why.to_owned());
        }
        let selection = match recovered_tables::check(self.server.installation(), selection).await {
            Ok(selection) => selection,
            Err(error) => return CommandReply::Refused(error.to_string()),
        };
        match self.base_with_room(&order, false).await {
            Ok(plan) if dry_run => {
                let missing = self.missing_wal(&order, &plan).await;
                answer_plan(plan, missing)
            }
            Ok(_) => self.take(BackupOrder::Recover(order, selection)),
            Err(error) => CommandReply::Refused(error.to_string()),
        }
    }

    /// Restores a backup, copies tables from it into the cluster, and deletes the restored data.
    pub(super) async fn recover(&self, order: RestoreOrder, selection: TableSelection, stop: &CancellationToken) {
        let _turn = self.server.installation().copies().lock_owned().await;
        let (began, installation) = (self.begin(BackupWork::Drill), self.server.installation());
        let recovered = OnceLock::new();
        let copy = async |cancel: &CancellationToken| {
            let wanted = self.wanted(&order, false, cancel).await?;
            let report = |phase| self.set_phase(phase);
            recovered_tables::copy(installation, &wanted, &selection, (report, &recovered), cancel).await
        };
        let mut done = self.while_leading(stop, copy).await;
        if let (Err(error), Some(_)) = (&done, recovered.get()) {
            warn!("the tables are copied, but the restored copy did not end as usual: {error}");
            done = Ok(());
        }
        if let Err(error) = staged_copy::discard(installation).await {
            warn!("the restored copy is not needed any more and could not be removed: {error}");
        }
        self.state.lock().recovered = Some(recovered.into_inner().unwrap_or_default());
        self.end(BackupWork::Drill, began, done.map(|()| None));
    }
}
