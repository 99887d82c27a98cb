//! Upgrades to another major version of PostgreSQL. The leader carries them out beside the loop, one at a time.
//!
//! An upgrade replaces the data as a restore to an earlier time does, with the same request to the loop, so that no
//! other member can lead with the old data. The key `initialize` then names the new data, and the setting `upgrade`
//! tells the other members that these have replaced their own.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::api::CommandReply;
use crate::cluster::upgrade::{
    AcceptedUpgrade, FaultyIndex, OldEnd, Rehearsal, UPGRADE, UpgradeOrder, UpgradeOutcome, UpgradeRecord,
    UpgradeState, UpgradeStep,
};
use crate::cluster::{SystemId, Timeline, as_ms};
use crate::dcs::Dcs;
use crate::ha::{Reply, RequestKind};
use crate::io::clock::{Clock, SystemClock};
use crate::io::spawn;
use crate::postgres::data::data_dir_removal;
use crate::postgres::processes::programs;
use crate::postgres::staging::major_upgrade;
use crate::postgres::staging::major_upgrade::{Completion, Inventory};
use crate::postgres::staging::staged_copy::{self, RoomShortage};
use crate::postgres::{PgError, Server, version};

use super::cycle::task::wait_for_go;
use super::shared_state::SharedState;

mod later;
mod leftovers;
mod record;

use later::LaterWorker;
use leftovers::clean_up;

/// How often a running rehearsal checks that this member still leads.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a request waits for earlier work on copies. What follows an upgrade needs the lock for moments.
const TURN_LIMIT: Duration = Duration::from_secs(3);

/// The space that the new system catalogues need at most, in bytes. The files of tables are linked.
const NEW_CATALOGUES: u64 = 512 << 20;

/// How long the loop may take to lead with the new data, after PostgreSQL has started on them.
const COMPLETION_LIMIT: Duration = Duration::from_secs(30);
const COMPLETION_POLL: Duration = Duration::from_millis(50);

/// How long the first commit may wait for a replica before the upgrade counts as failed.
const COMMIT_LIMIT: Duration = Duration::from_secs(300);

/// The upgrades of this member's server.
pub(super) struct Upgrades {
    server: Arc<Server>,
    shared: Arc<SharedState>,
    dcs: Arc<dyn Dcs>,
    helpers: Handle,
    stop: CancellationToken,
    last: Mutex<Option<LastUpgrade>>,
    later: LaterWorker,
}

/// The running upgrade, or the last one.
struct LastUpgrade {
    state: UpgradeState,
    began: Instant,
    cancel: CancellationToken,
    /// Cancelled when the request to continue comes.
    go: CancellationToken,
    /// What the last rehearsal before it has found.
    faulty: Vec<FaultyIndex>,
}

impl Upgrades {
    /// `stop` cancels a running upgrade.
    pub(super) fn new(
        server: Arc<Server>,
        shared: Arc<SharedState>,
        dcs: Arc<dyn Dcs>,
        helpers: &Handle,
        stop: &CancellationToken,
    ) -> Self {
        spawn::task_on(helpers, clean_up(Arc::clone(&server), stop.clone()));
        let later = LaterWorker {
            server: Arc::clone(&server),
            shared: Arc::clone(&shared),
            dcs: Arc::clone(&dcs),
            stop: stop.clone(),
            running: Arc::default(),
        };
        spawn::task_on(helpers, later.clone().carry_on());
        Self { server, shared, dcs, helpers: helpers.clone(), stop: stop.clone(), last: Mutex::default(), later }
    }

    /// The running upgrade or the result of the last one; `None`: there was none since this agent started.
    pub(super) fn state(&self) -> Option<UpgradeState> {
        let mut state = self.last.lock().as_ref()?.state.clone();
        if state.outcome.is_none() {
            state.copying = self.server.installation().copy_progress();
        }
        Some(state)
    }

    /// Begins an upgrade. [`Self::state`] shows its progress and result.
    pub(super) async fn order(self: &Arc<Self>, order: UpgradeOrder) -> CommandReply {
        if order.go {
            return self.continue_prepared();
        }
        if order.finish {
            return self.delete_old_data().await;
        }
        if order.find_old_data {
            return self.find_old_data().await;
        }
        let (programs, accepted) = match self.accept(&order).await {
            Ok(accepted) => accepted,
            Err(why) => return CommandReply::Refused(why.to_string()),
        };
        let Ok(turn) = tokio::time::timeout(TURN_LIMIT, self.server.installation().copies().lock_owned()).await else {
            return CommandReply::Refused(
                "a backup is being restored or tested, or another upgrade is running; wait for its end, or cancel an \
                 upgrade with --cancel"
                    .to_owned(),
            );
        };
        let cancel = self.stop.child_token();
        let (accepted_now, faulty) = (accepted.clone(), self.faulty_indexes(&accepted));
        let state = UpgradeState {
            accepted: accepted_now,
            steps: Vec::new(),
            copying: None,
            is_prepared: false,
            pause_ms: None,
            is_replaced: false,
            remaining: Vec::new(),
            outcome: None,
        };
        let (began, go) = (Instant::now(), CancellationToken::new());
        *self.last.lock() = Some(LastUpgrade { state, began, cancel: cancel.clone(), go, faulty });
        let this = Arc::clone(self);
        spawn::task_on(&self.helpers, async move {
            this.run(&order, programs, &cancel).await;
            drop(turn);
            clean_up(Arc::clone(&this.server), this.stop.clone()).await;
        });
        CommandReply::Ok(serde_json::json!(accepted).to_string())
    }

    /// The indexes in which the last rehearsal with this version has found faults.
    fn faulty_indexes(&self, accepted: &AcceptedUpgrade) -> Vec<FaultyIndex> {
        let last = self.last.lock();
        let Some(last) = last.as_ref().filter(|last| last.state.accepted.to_version == accepted.to_version) else {
            return Vec::new();
        };
        match &last.state.outcome {
            Some(UpgradeOutcome::Rehearsed(found)) => found.faulty_indexes.clone(),
            Some(UpgradeOutcome::Upgraded | UpgradeOutcome::Failed(_)) | None => last.faulty.clone(),
        }
    }

    async fn find_old_data(&self) -> CommandReply {
        let installation = self.server.installation();
        let (data_dir, upgrade) = (installation.data_dir(), installation.config().upgrade.clone());
        match spawn::blocking(move || major_upgrade::find_old_data(&data_dir, &upgrade?.from_id)).await {
            Ok(found) => CommandReply::Ok(serde_json::json!(found).to_string()),
            Err(error) => CommandReply::Refused(error.to_string()),
        }
    }

    /// Gives the way back up.
    async fn delete_old_data(&self) -> CommandReply {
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

    fn continue_prepared(&self) -> CommandReply {
        match self.last.lock().as_mut() {
            Some(last) if last.state.is_prepared && last.state.outcome.is_none() => {
                last.go.cancel();
                CommandReply::Ok("the upgrade continues".to_owned())
            }
            Some(_) | None => CommandReply::Refused("no upgrade is prepared".to_owned()),
        }
    }

    /// Checks everything that is known without a copy. Returns the directory of the new programs.
    async fn accept(&self, order: &UpgradeOrder) -> Result<(PathBuf, AcceptedUpgrade), PgError> {
        let refused = |why: String| Err(PgError::Refused(why));
        if !self.shared.leads() && !order.try_start {
            return refused("this member is not the leader; send the request to the leader".to_owned());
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
        let Some(programs) = major_upgrade::find_programs(installation, to) else {
            return refused(format!("PostgreSQL {} is not installed on this host", order.to));
        };
        let to_version = programs::server_version(&programs.join("postgres")).await?;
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
        Ok((programs, AcceptedUpgrade { accepted_ms, from_version, to_version, size_bytes, free_bytes }))
    }

    async fn run(&self, order: &UpgradeOrder, programs: PathBuf, cancel: &CancellationToken) {
        let what = if order.rehearse { "rehearsal of the upgrade" } else { "upgrade" };
        let installation = self.server.installation();
        let done = |text: String| self.add_step(what, order.to, text);
        let outcome = if order.try_start {
            let found = major_upgrade::obstacles_of_member(installation, order, (&programs, true), cancel).await;
            found.map(|obstacles| {
                UpgradeOutcome::Rehearsed(Rehearsal { obstacles, is_only_start: true, ..Rehearsal::default() })
            })
        } else if order.rehearse {
            let rehearsal = major_upgrade::rehearse(installation, order, &programs, done, cancel);
            self.while_leading(rehearsal, cancel).await.map(UpgradeOutcome::Rehearsed)
        } else {
            self.upgrade(order, &programs, cancel).await.map(|()| UpgradeOutcome::Upgraded)
        };
        let outcome = outcome.unwrap_or_else(|error| {
            warn!("the {what} to PostgreSQL {} has failed: {error}", order.to);
            UpgradeOutcome::Failed(error.to_string())
        });
        self.update(|state| state.outcome = Some(outcome));
    }

    fn update(&self, change: impl FnOnce(&mut UpgradeState)) {
        if let Some(last) = self.last.lock().as_mut() {
            change(&mut last.state);
        }
    }

    fn add_step(&self, what: &str, to: u32, text: String) {
        info!("{what} to PostgreSQL {to}: {text}");
        if let Some(last) = self.last.lock().as_mut() {
            let after_ms = as_ms(last.began.elapsed());
            last.state.steps.push(UpgradeStep { after_ms, text });
        }
    }

    /// Upgrades the cluster.
    async fn upgrade(&self, order: &UpgradeOrder, programs: &Path, cancel: &CancellationToken) -> Result<(), PgError> {
        let installation = self.server.installation();
        let done = |text: &str| self.add_step("upgrade", order.to, text.to_owned());
        let prepared = async {
            let new = self.while_leading(major_upgrade::prepare(installation, order, programs, cancel), cancel).await?;
            let old = self.shared.read(|state| state.instance.system_id.clone());
            let old = old.ok_or_else(|| PgError::Refused("the system identifier is unknown".to_owned()))?;
            let (keepers, subscriptions) = (order.keepers.clone(), major_upgrade::subscriptions(installation).await?);
            let faulty = self.last.lock().as_ref().map(|last| last.faulty.clone()).unwrap_or_default();
            let later = Some(major_upgrade::later_work(installation, &faulty).await?);
            let (record, prepared_ms) = (UpgradeRecord::new(old, new, order.to), Some(SystemClock.now_ms()));
            let record = UpgradeRecord { keepers, prepared_ms, subscriptions, later, ..record };
            record::replace(&*self.dcs, Some(&record)).await?;
            let inventory = Inventory::of_cluster(installation).await?;
            done("everything is prepared");
            self.wait_for_go(cancel).await?;
            major_upgrade::refuse(&major_upgrade::losses_of_server(installation, order).await?)?;
            major_upgrade::drop_unneeded(installation, order).await?;
            let timeline = self.shared.read(|state| state.instance.monitor.as_ref()?.timeline);
            let begun = ((SystemClock.now_ms(), timeline), Instant::now());
            self.replace_data(order).await.map(|()| (record, inventory, begun))
        };
        let (record, inventory, (old_end, stopped)) = match prepared.await {
            Ok(replaced) => replaced,
            Err(error) => {
                if let Err(error) = staged_copy::discard(installation).await {
                    warn!("the new data are not needed and could not be removed: {error}");
                }
                if let Err(error) = record::replace(&*self.dcs, None).await {
                    warn!("the setting `{UPGRADE}` could not be removed, and has no effect: {error}");
                }
                return Err(error);
            }
        };
        self.update(|state| state.is_replaced = true);
        self.wait_for_writes(&record, cancel).await?;
        // The commit fails if the loop restarts the server; it is repeated when the server is a primary again.
        while let Err(error) = self.wait_for_commit(cancel).await {
            if cancel.is_cancelled() || stopped.elapsed() > COMMIT_LIMIT {
                return Err(error);
            }
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
            self.wait_for_writes(&record, cancel).await?;
        }
        done(&format!("this member accepts writes with PostgreSQL {}", order.to));
        self.update(|state| (state.pause_ms, state.outcome) = (Some(as_ms(stopped.elapsed())), None));
        let missing = inventory.missing_now(installation, order).await;
        self.leave_old_data(&record.to_id, old_end).await;
        let work = record.later.unwrap_or_default();
        let Completion { changes, mut remaining } = self.later.run(&record.to_id, work, cancel).await;
        remaining.extend(missing);
        changes.iter().for_each(|it| done(&format!("{}: {}", it.database.as_deref().unwrap_or("-"), it.what)));
        remaining.iter().for_each(|it| done(&format!("not done: {it}")));
        if remaining.is_empty() {
            done("extensions, indexes and statistics are complete");
        }
        self.update(|state| state.remaining = remaining);
        Ok(())
    }

    /// Waits until this member leads with the new data. If that takes long, the upgrade counts as failed, but is still
    /// completed if an operator repairs the server.
    async fn wait_for_writes(&self, record: &UpgradeRecord, cancel: &CancellationToken) -> Result<(), PgError> {
        let began = Instant::now();
        while !self.shared.leads_as_primary() {
            if began.elapsed() < COMPLETION_LIMIT {
                self.shared.wake_loop();
                tokio::time::sleep(COMPLETION_POLL).await;
                continue;
            }
            let instance = self.shared.read(|state| state.instance.clone());
            let words = instance.failure.or(instance.turns_away).or(instance.obstacle);
            let why = format!(
                "the new server accepts no writes: {}",
                words.as_deref().unwrap_or("the log of its agent says why")
            );
            let is_standby = instance.monitor.is_some_and(|monitor| monitor.receiver.is_some());
            if cancel.is_cancelled() || is_standby || instance.system_id.as_ref() != Some(&record.to_id) {
                return Err(PgError::Refused(why));
            }
            self.update(|state| state.outcome = Some(UpgradeOutcome::Failed(why)));
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until a commit is acknowledged, which in strict mode needs a replica with the new version.
    async fn wait_for_commit(&self, cancel: &CancellationToken) -> Result<(), PgError> {
        let mut commit = std::pin::pin!(cancel.run_until_cancelled(major_upgrade::commit(self.server.installation())));
        if let Ok(committed) = tokio::time::timeout(COMMIT_LIMIT, &mut commit).await {
            return committed.unwrap_or(Err(PgError::Cancelled));
        }
        let why = "the commits of the new server wait for a synchronous standby".to_owned();
        self.update(|state| state.outcome = Some(UpgradeOutcome::Failed(why)));
        commit.await.unwrap_or(Err(PgError::Cancelled))
    }

    /// Records where the old data end, and deletes those of this member, which share their files with the new ones.
    async fn leave_old_data(&self, to_id: &SystemId, (at_ms, timeline): (i64, Option<Timeline>)) {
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

    async fn wait_for_go(&self, cancel: &CancellationToken) -> Result<(), PgError> {
        let announce = |last: &mut LastUpgrade| {
            last.state.is_prepared = true;
            last.go.clone()
        };
        let go = self.last.lock().as_mut().map(announce).ok_or(PgError::Cancelled)?;
        wait_for_go(&go, cancel).await
    }

    /// Lets the loop restart the server on the new data, which `pg_upgrade` fills in between.
    async fn replace_data(&self, order: &UpgradeOrder) -> Result<(), PgError> {
        let data_dir = self.server.installation().data_dir();
        let reply = self.shared.ask(RequestKind::LeadUpgraded(order.to)).await;
        if !staged_copy::exists(&data_dir) {
            return Ok(());
        }
        let refused = match reply {
            Reply::Refused(why) => why,
            Reply::Ok(_) => "the agent's log says why".to_owned(),
        };
        let why = major_upgrade::failure(&data_dir).map_or(refused, |why| format!("pg_upgrade: {why}"));
        let dropped = [order.drop_extensions.as_slice(), &order.drop_slots].concat().join(", ");
        Err(PgError::Refused(if dropped.is_empty() { why } else { format!("{why}; these stay dropped: {dropped}") }))
    }

    /// Runs work that is cancelled when this member does not lead any more.
    async fn while_leading<T>(
        &self,
        work: impl Future<Output = Result<T, PgError>>,
        cancel: &CancellationToken,
    ) -> Result<T, PgError> {
        let mut work = std::pin::pin!(work);
        tokio::select! {
            done = &mut work => done,
            () = self.end_of_leadership() => {
                cancel.cancel();
                work.await.map_err(|_| PgError::Refused("this member is not the leader any more".to_owned()))
            }
        }
    }

    async fn end_of_leadership(&self) {
        while self.shared.leads() {
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        }
    }

    /// Cancels the running upgrade, but not `pg_upgrade` while the server is stopped for it.
    pub(super) fn cancel(&self) -> CommandReply {
        match &*self.last.lock() {
            Some(LastUpgrade { state, go, .. })
                if go.is_cancelled() && state.pause_ms.is_none() && state.outcome.is_none() =>
            {
                CommandReply::Refused(
                    "pg_upgrade is filling the new data and is not cancelled; if it fails, the server starts again \
                     with the old data"
                        .to_owned(),
                )
            }
            Some(last) if last.state.outcome.is_none() => {
                last.cancel.cancel();
                CommandReply::Ok("cancelled".to_owned())
            }
            Some(_) | None if self.later.cancel() => CommandReply::Ok("cancelled".to_owned()),
            Some(_) | None => CommandReply::Refused("no upgrade is running that could be cancelled".to_owned()),
        }
    }
}
