//! The work after an upgrade. Its progress is in the DCS, so `pgherdctl` shows it, and every leader goes on with it.

use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use pgherd_cluster::SystemId;
use pgherd_cluster::upgrade::{LaterWork, OldEnd, UpgradeRecord};
use pgherd_io::spawn;
use pgherd_postgres::staging::major_upgrade::{self, Completion};

use super::{OldServerStop, PreparedUpgrade, Upgrades, record};

/// How often the leader tries again, and looks whether an operator has rebuilt an index, while work remains.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How often the work in a database is repeated before its failure is reported.
const RETRIES: usize = 2;

impl Upgrades {
    /// Does what remains of this upgrade. The caller holds the lock for copies.
    pub(super) async fn do_later_work(&self, record: UpgradeRecord, cancel: &CancellationToken) -> Completion {
        let prepared = self.prepared.lock().take_if(|prepared| prepared.record.to_id == record.to_id);
        let mut missing = Vec::new();
        if let Some(PreparedUpgrade { order, inventory, stop: Some(stop), .. }) = prepared {
            missing.extend(inventory.missing_now(self.server.installation(), &order).await);
            self.leave_old_data(&record.to_id, stop).await;
        }
        let mut completion = self.update_databases(&record.to_id, record.later.unwrap_or_default(), cancel).await;
        completion.remaining.extend(missing);
        completion
    }

    /// Records where the old data end, and deletes those of this member, which share their files with the new ones.
    async fn leave_old_data(&self, to_id: &SystemId, OldServerStop { at_ms, timeline, .. }: OldServerStop) {
        let data_dir = self.server.installation().data_dir();
        let here = data_dir.clone();
        if let Ok(Some(checkpoint)) = spawn::blocking(move || major_upgrade::last_old_checkpoint(&here)).await
            && let old_end = Some(OldEnd { at_ms, checkpoint, timeline })
            && let Err(error) = record::change(&*self.dcs, to_id, |record| UpgradeRecord { old_end, ..record }).await
        {
            warn!("the end of the old data is not recorded, so `upgrade --back` cannot say what it costs: {error}");
        }
        if let Ok(Err(error)) = spawn::blocking(move || major_upgrade::remove_linked_data(&data_dir)).await {
            warn!("the old data are not needed and could not be removed: {error}");
        }
    }

    async fn update_databases(&self, to_id: &SystemId, mut work: LaterWork, cancel: &CancellationToken) -> Completion {
        let installation = self.server.installation();
        let mut completion = Completion::default();
        // Without a server, the next step fails, too, and says so.
        if major_upgrade::find_outdated(installation, &mut work, &mut completion).await.is_ok() {
            self.store(to_id, &work).await;
        }
        major_upgrade::refresh_databases(installation, &mut work, &mut completion, cancel).await;
        self.store(to_id, &work).await;
        // The upgrade reports what is left when this ends, so a passing failure is mended here.
        for _ in 0..RETRIES {
            let is_left = !work.databases.is_empty() && self.shared.leads_as_primary();
            if !is_left || cancel.run_until_cancelled(tokio::time::sleep(RETRY_INTERVAL)).await.is_none() {
                break;
            }
            completion
                .remaining
                .retain(|it| it.database.as_ref().is_none_or(|name| !work.databases.contains_key(name)));
            major_upgrade::refresh_databases(installation, &mut work, &mut completion, cancel).await;
            self.store(to_id, &work).await;
        }
        major_upgrade::collect_statistics(installation, &mut work, &mut completion, cancel).await;
        self.store(to_id, &work).await;
        completion
    }

    /// What has failed because the agent or its leadership ends is left to the next leader.
    async fn store(&self, to_id: &SystemId, work: &LaterWork) {
        if self.stop.is_cancelled() || !self.shared.leads_as_primary() {
            return;
        }
        let later = || (!work.is_over()).then(|| work.clone());
        if let Err(error) = record::change(&*self.dcs, to_id, |it| UpgradeRecord { later: later(), ..it }).await {
            warn!("the progress of the work after the upgrade is not recorded, so it may be repeated: {error}");
        }
    }

    /// Ends the work that [`Self::carry_on`] does now, as the cancellation of an upgrade does. Returns whether there
    /// is any.
    pub(crate) fn cancel_later_work(&self) -> bool {
        self.later.lock().as_ref().map(CancellationToken::cancel).is_some()
    }

    /// Goes on with the work that an earlier leader or attempt has left, whenever this member leads.
    pub(super) async fn carry_on(&self) {
        let is_open = |record: &UpgradeRecord| record.later.is_some() && record.back_to.is_none();
        let is_left = || self.shared.read(|state| state.settings.upgrade.as_ref().is_some_and(is_open));
        let (mut roles, mut failures) = (self.shared.role_changes(), Vec::new());
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                Ok(()) = roles.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if is_left() => {}
            }
            if !is_left() || !self.shared.leads_as_primary() {
                continue;
            }
            // The upgrade itself holds it until it has tried everything once.
            let _turn = self.server.installation().copies().lock_owned().await;
            let record =
                record::read(&*self.dcs).await.filter(|record| is_open(record) && self.shared.leads_as_primary());
            let Some(record) = record else { continue };
            let cancel = self.later.lock().insert(self.stop.child_token()).clone();
            let Completion { changes, remaining } = self.do_later_work(record, &cancel).await;
            self.later.lock().take();
            for change in changes {
                info!("after the upgrade, in {}: {}", change.database.unwrap_or_default(), change.what);
            }
            for failure in remaining.iter().filter(|failure| !failures.contains(*failure)) {
                warn!("after the upgrade, this is not done: {failure}");
            }
            failures = remaining;
        }
    }
}
