//! The work with backups that the phases of operations consist of.

use std::sync::OnceLock;
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::restoring::{point_name, refused};
use super::{Backups, now};
use pgherd_cluster::backup::{BackupState, BackupWork, RestorePhase};
use pgherd_cluster::citus::origin::RestorePart;
use pgherd_cluster::lost_tables::{RecoveredTables, TableSelection};
use pgherd_cluster::operations::order::RecoverOrder;
use pgherd_cluster::restore::{Drill, RestoreOrder, RestoreReport};
use pgherd_cluster::{HistoryLine, Lsn};
use pgherd_ha::backup::stall_limit;
use pgherd_ha::{self as ha, RequestKind};
use pgherd_operations::host::BackupHost;
use pgherd_operations::record::RunRecord;
use pgherd_postgres::PgError;
use pgherd_postgres::backup::backup_engine;
use pgherd_postgres::data::data_dir_removal;
use pgherd_postgres::staging::{recovered_tables, staged_copy};
use pgherd_postgres::wal::waldump;

/// How often the progress of running work is looked at.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Time limit for the test of a backup of any size.
const DRILL_LIMIT: Duration = Duration::from_secs(24 * 3600);

/// Prefix of the restore point that is created before a restore.
const UNDO_POINT_PREFIX: &str = "before-restore-";

#[async_trait]
impl BackupHost for Backups {
    fn state(&self) -> Option<BackupState> {
        Self::state(self)
    }

    async fn read_again(&self) {
        self.read(&CancellationToken::new()).await;
    }

    async fn open(&self, record: &RunRecord) -> Result<(), String> {
        if self.refresh(record.cancellation()).await {
            return Ok(());
        }
        Err(self.state.lock().published.problem.clone().unwrap_or_else(|| PgError::Cancelled.into()))
    }

    async fn work(&self, work: BackupWork, record: &RunRecord) -> Result<(), String> {
        let installation = self.server.installation();
        let policy = self.shared.read(|state| state.settings.backup.clone());
        let cancel = record.cancellation().child_token();
        let running = match work {
            BackupWork::Create(kind) => self.back_up(kind, &policy, &cancel).boxed(),
            BackupWork::Verify => backup_engine::verify(installation, &cancel).boxed(),
            BackupWork::Expire => backup_engine::expire(installation, &policy, &cancel).boxed(),
            BackupWork::Restore | BackupWork::Drill => return Err("this is no work in the repository".to_owned()),
        };
        let done = self.until_stalled(running, &cancel).await.map_err(String::from);
        let cancel = record.cancellation();
        if work == BackupWork::Verify && !cancel.is_cancelled() {
            self.state.lock().published.damage = done.clone().err();
        }
        self.read(cancel).await;
        if done.is_ok() {
            cancel.run_until_cancelled(self.find_last_gap()).await;
        }
        if work == BackupWork::Verify || self.state.lock().published.archive_fault.is_some() {
            cancel.run_until_cancelled(self.check_archive()).await.ok_or(PgError::Cancelled)?;
        }
        done
    }

    async fn test(&self, from: &RestoreOrder, record: &RunRecord) -> Result<String, String> {
        let began = Instant::now();
        let installation = self.server.installation();
        let cancel = record.cancellation().child_token();
        let wanted = self.until_stalled(self.wanted(from, false, &cancel).boxed(), &cancel).await?;
        let restored = staged_copy::restore(installation, &wanted, |phase| self.set_phase(phase, record), &cancel);
        let late = |_| Err(PgError::Timeout(DRILL_LIMIT, "the test of a backup".to_owned()));
        let done = tokio::time::timeout(DRILL_LIMIT, self.until_stalled(restored.boxed(), &cancel)).await;
        let done = done.unwrap_or_else(late).map_err(String::from);
        let cancel = record.cancellation();
        if !cancel.is_cancelled() {
            let took = i64::try_from(began.elapsed().as_secs()).unwrap_or(i64::MAX);
            let drill = Drill { at: now(), took, problem: done.clone().err() };
            if let Err(error) = backup_engine::record_restore_test(installation, &wanted.backup, &drill, cancel).await {
                warn!("backups: the result of the test could not be recorded in the repository: {error}");
            }
            self.read(cancel).await;
        }
        done.map(|()| wanted.backup)
    }

    async fn copy_tables(&self, order: &RecoverOrder, record: &RunRecord) -> Result<RecoveredTables, String> {
        let cancel = record.cancellation().child_token();
        let recovered = OnceLock::new();
        let copy = async {
            let wanted = self.wanted(&order.from, false, &cancel).await?;
            let report = |phase| self.set_phase(phase, record);
            recovered_tables::copy(self.server.installation(), &wanted, &order.selection, report, &recovered, &cancel)
                .await
        };
        let done = self.until_stalled(copy.boxed(), &cancel).await;
        match (done, recovered.into_inner()) {
            (Err(error), Some(found)) => {
                warn!("the tables are copied, but the restored copy did not end as usual: {error}");
                Ok(found)
            }
            (done, found) => Ok(done.map(|()| found.unwrap_or_default())?),
        }
    }

    async fn has_tables(&self, selection: &TableSelection) -> Result<bool, String> {
        Ok(recovered_tables::are_copied(self.server.installation(), selection).await?)
    }

    async fn stage(
        &self,
        from: &RestoreOrder,
        part: Option<&RestorePart>,
        record: &RunRecord,
    ) -> Result<HistoryLine, String> {
        let installation = self.server.installation();
        let cancel = record.cancellation().child_token();
        let restored = async {
            let wanted = staged_copy::RestoreRequest { part: part.cloned(), ..self.wanted(from, true, &cancel).await? };
            staged_copy::restore(installation, &wanted, |phase| self.set_phase(phase, record), &cancel).await
        };
        self.until_stalled(restored.boxed(), &cancel).await?;
        Ok(staged_copy::last_history_line(installation).await?)
    }

    async fn mark_way_back(&self, record: &RunRecord) -> Result<String, String> {
        let point = self.make_point(&point_name(UNDO_POINT_PREFIX), record.cancellation()).await?;
        Ok(format!("--to-name {} --timeline {}", point.name, point.timeline))
    }

    async fn replace_data(&self, record: &RunRecord) -> Result<RestoreReport, String> {
        self.set_phase(RestorePhase::Replacing, record);
        let reply = self.shared.ask(RequestKind::LeadRestored).await;
        let data_dir = self.server.installation().data_dir();
        check_replaced(reply, staged_copy::exists(&data_dir))?;
        let kept = data_dir_removal::newest_copy(&data_dir);
        Ok(RestoreReport { way_back: self.way_back_to(kept.first()).await, kept })
    }
}

impl Backups {
    /// The options of `pgherdctl restore` that lead to the last commit of the data in this directory.
    async fn way_back_to(&self, data_dir: Option<&String>) -> Option<String> {
        let (timeline, lsn) = waldump::archived_end(self.server.installation(), data_dir?).await?;
        // Without positions, a backup of the restored data would be chosen.
        let state = self.state.lock();
        let unplaced = state.published.last().filter(|backup| backup.end_lsn == Lsn::ZERO);
        let backup = unplaced.map(|backup| format!(" --backup {}", backup.name)).unwrap_or_default();
        Some(format!("--to-lsn {lsn} --timeline {timeline}{backup}"))
    }

    fn set_phase(&self, phase: RestorePhase, record: &RunRecord) {
        record.step(phase.description());
        if let Some(running) = &mut self.state.lock().published.running {
            running.phase = Some(phase);
        }
    }

    /// Ends work through its token `cancel` if it makes no progress.
    async fn until_stalled<T>(
        &self,
        mut work: BoxFuture<'_, Result<T, PgError>>,
        cancel: &CancellationToken,
    ) -> Result<T, PgError> {
        let limit = tokio::select! {
            done = &mut work => return done,
            limit = self.stall() => limit,
        };
        cancel.cancel();
        work.await.map_err(|_| PgError::Timeout(limit, "it made no progress".to_owned()))
    }

    /// Returns when the engine hangs, with the time for which it has.
    async fn stall(&self) -> Duration {
        let has_commands =
            self.server.installation().config().backup.as_ref().is_some_and(|it| it.commands().is_some());
        let mut percent = None;
        let mut since = Instant::now();
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            let Some(running) = self.state().and_then(|state| state.running) else { continue };
            let done = running.copying.map(|copying| copying.percent);
            if std::mem::replace(&mut percent, done) != done {
                since = Instant::now();
            }
            let limit = stall_limit(matches!(running.work, BackupWork::Create(_)) && !has_commands);
            if since.elapsed() > limit {
                return limit;
            }
        }
    }
}

/// Checks that the restored data have replaced the cluster's. `has_copy`: they are still beside them. It is no failure
/// of this step if the server does not accept connections yet: the loop starts it again, with the restored data.
fn check_replaced(reply: ha::Reply, has_copy: bool) -> Result<(), PgError> {
    match (reply, has_copy) {
        (ha::Reply::Ok(_), false) => Ok(()),
        (ha::Reply::Refused(why), false) => {
            warn!("the cluster has the restored data, but the server does not accept connections yet: {why}");
            Ok(())
        }
        (ha::Reply::Refused(why), true) => Err(refused(why)),
        (ha::Reply::Ok(_), true) => {
            Err(refused("the data could not be replaced; the server continues with the old data, see the agent's log"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `pgherdctl` says after a failure that the data are unchanged.
    #[test]
    fn a_restore_has_failed_only_if_the_old_data_are_in_use() {
        let refused = || ha::Reply::Refused("restart failed".into());
        assert!(check_replaced(ha::Reply::Ok(String::new()), false).is_ok());
        assert!(check_replaced(refused(), false).is_ok());
        assert_eq!(check_replaced(refused(), true).unwrap_err().to_string(), "restart failed");
        assert!(check_replaced(ha::Reply::Ok(String::new()), true).is_err());
    }
}
