//! The work after an upgrade. Its progress is in the DCS, so `pgherdctl` shows it, and every leader goes on with it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::agent::shared_state::SharedState;
use crate::cluster::SystemId;
use crate::cluster::upgrade::{LaterWork, UpgradeRecord};
use crate::dcs::Dcs;
use crate::postgres::Server;
use crate::postgres::staging::major_upgrade::{self, Completion};

use super::record;

/// How often the leader tries again, and looks whether an operator has rebuilt an index, while work remains.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) struct LaterWorker {
    pub server: Arc<Server>,
    pub shared: Arc<SharedState>,
    pub dcs: Arc<dyn Dcs>,
    pub stop: CancellationToken,
    /// Cancels the present attempt of [`Self::carry_on`].
    pub running: Arc<Mutex<Option<CancellationToken>>>,
}

impl LaterWorker {
    /// Does what remains of the upgrade to the data `to_id`. The caller holds the lock for copies.
    pub(super) async fn run(&self, to_id: &SystemId, mut work: LaterWork, cancel: &CancellationToken) -> Completion {
        let (installation, mut completion) = (self.server.installation(), Completion::default());
        // Without a server, the next step fails, too, and says so.
        if major_upgrade::find_outdated(installation, &mut work, &mut completion).await.is_ok() {
            self.store(to_id, &work).await;
        }
        major_upgrade::refresh_databases(installation, &mut work, &mut completion, cancel).await;
        self.store(to_id, &work).await;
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
    pub(super) fn cancel(&self) -> bool {
        self.running.lock().as_ref().map(CancellationToken::cancel).is_some()
    }

    /// Goes on with the work that an earlier leader or attempt has left, whenever this member leads.
    pub(super) async fn carry_on(self) {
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
            let Some(UpgradeRecord { to_id, later: Some(work), .. }) = record else { continue };
            let cancel = self.running.lock().insert(self.stop.child_token()).clone();
            let Completion { changes, remaining } = self.run(&to_id, work, &cancel).await;
            self.running.lock().take();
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
