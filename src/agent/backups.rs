//! Makes backups when `ha::backup` says that one is due, or when an operator requests one. A worker beside the loop
//! does this: a backup can take hours and its engine may hang, and neither may delay a promotion or a restart.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use crate::api::CommandReply;
use crate::cluster::backup::{BackupRequestId, BackupState, BackupWork, EndedWork, RestorePhase, RunningWork};
use crate::cluster::lost_tables::{RecoveredTables, TableSelection};
use crate::cluster::restore::{RestoreOrder, RestorePoint, RestoreTarget};
use crate::cluster::{CopyProgress, as_ms};
use crate::config::{BackupConfig, BackupPolicy};
use crate::ha::backup::{BackupInput, BackupPlan, count_failure, next_backup, stall_limit};
use crate::io::clock::{Clock, SystemClock};
use crate::io::spawn;
use crate::postgres::backup::backup_engine;
use crate::postgres::data::data_dir_removal;
use crate::postgres::{PgError, Server};

use super::shared_state::SharedState;

mod archive;
mod file_server;
mod presence;
mod recovering;
mod restoring;
mod standby;

/// How often to check whether a backup is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The repository is read again after this time, because another member or an operator may have made a backup.
const READ_INTERVAL: Duration = Duration::from_secs(300);

/// How often a running backup checks that this member still leads.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How many requests can wait for the end of the running work, and for how many the result is kept.
const MAX_WAITING: usize = 8;

/// Makes the backups while this member leads, and caches the content of the repository.
pub(super) struct Backups {
    server: Arc<Server>,
    shared: Arc<SharedState>,
    state: Mutex<WorkerState>,
    wake: Notify,
}

#[derive(Default)]
struct WorkerState {
    published: BackupState,
    /// Requests that have not been started yet, in their order.
    waiting: Vec<(BackupRequestId, BackupOrder)>,
    /// The request that is being carried out.
    current: Option<(BackupRequestId, BackupWork)>,
    /// The last accepted request.
    last: BackupRequestId,
    /// Cancels the running work.
    cancel: Option<CancellationToken>,
    /// Lets the restore continue that waits for this.
    go: Option<CancellationToken>,
    /// The section `backup` of the configuration in the last round.
    config: Option<BackupConfig>,
    /// When the repository was last read.
    read_at: Option<Instant>,
    checks: RepositoryChecks,
    /// The tables that the running work has copied into the cluster, if that is its purpose.
    recovered: Option<RecoveredTables>,
    /// The loop is completing a restore that an earlier agent started.
    is_completing_restore: bool,
    /// Restore points that were created during other work in the repository and are not recorded there yet, each with
    /// the name of the backup before it.
    unrecorded: Vec<(String, RestorePoint)>,
}

/// What was checked in the repository since this member became the leader, and since the configuration last changed.
#[derive(Default)]
struct RepositoryChecks {
    /// It is prepared.
    is_prepared: bool,
    /// It was read. Until then, `published` may lack the backups that the previous leader has made.
    is_read: bool,
    /// Whether some WAL since the last backup is in no archive and on no server. `None`: not checked yet.
    is_wal_lost: Option<bool>,
}

impl WorkerState {
    /// Begins a round of the worker. Forgets what was checked in the repository if this member does not lead, or if the
    /// configuration has changed: PostgreSQL may archive to another repository, which must be prepared first.
    fn begin_round(&mut self, leads: bool, config: Option<BackupConfig>) {
        if !leads || self.config != config {
            (self.checks, self.config) = (RepositoryChecks::default(), config);
            self.published.archive_fault = None;
        }
        if !leads {
            self.waiting.clear();
        }
    }

    /// Accepts a request. If an equal one waits, that one serves both. A restore comes first. Two requests for
    /// different work never get the same identity, not even within a millisecond.
    ///
    /// The result of a previous agent's restore names no request. Commands ignore it only if it ended in an earlier
    /// second than that of their request's identity, so a new identity is always in a later second.
    fn accept(&mut self, order: BackupOrder) -> BackupRequestId {
        let serving = self.waiting.iter_mut().find_map(|(id, waiting)| waiting.serves(&order).then_some(*id));
        if let Some(id) = serving {
            return id;
        }
        let unnamed = self.published.ended.as_ref().filter(|ended| ended.request.is_none());
        let next_second_ms = unnamed.map_or(0, |ended| (ended.at.cast_unsigned() + 1) * 1_000);
        let now = as_ms(SystemClock.since_epoch());
        self.last = BackupRequestId { accepted_ms: now.max(self.last.accepted_ms + 1).max(next_second_ms) };
        let position = if order.work() == BackupWork::Restore { 0 } else { self.waiting.len() };
        self.waiting.insert(position, (self.last, order));
        self.last
    }

    /// Takes the next request to carry it out. If this member did not lead when the worker began this round, the
    /// request has arrived since, and waits for the next round, which first prepares the repository.
    fn take_order(&mut self, led: bool) -> Option<BackupOrder> {
        self.current = None;
        if !led || self.waiting.is_empty() {
            return None;
        }
        let (id, order) = self.waiting.remove(0);
        self.current = Some((id, order.work()));
        Some(order)
    }

    fn is_restore_waiting(&self) -> bool {
        self.waiting.iter().any(|(_, order)| order.work() == BackupWork::Restore)
    }

    /// Whether a restore waits or is running.
    fn has_restore(&self) -> bool {
        self.is_restore_waiting() || self.current.is_some_and(|(_, work)| work == BackupWork::Restore)
    }
}

/// Work that an operator has requested.
#[derive(Clone, Debug, PartialEq, Eq)]
enum BackupOrder {
    /// Work in the repository.
    Work(BackupWork),
    /// Restore the cluster to an earlier time. `true`: wait for a request to continue before the data are replaced.
    Restore(RestoreOrder, bool),
    /// Test a backup by restoring it.
    Drill(RestoreOrder),
    /// Copy lost tables from a backup.
    Recover(RestoreOrder, TableSelection),
}

impl BackupOrder {
    fn work(&self) -> BackupWork {
        match self {
            Self::Work(work) => *work,
            Self::Restore(..) => BackupWork::Restore,
            Self::Drill(_) | Self::Recover(..) => BackupWork::Drill,
        }
    }

    /// Whether this request, which has not been started yet, serves another one, too. Of two kinds of backups, the one
    /// with more data is then made.
    fn serves(&mut self, other: &Self) -> bool {
        if let (Self::Work(BackupWork::Create(kind)), Self::Work(BackupWork::Create(wanted))) = (&mut *self, other) {
            *kind = (*kind).max(*wanted);
            return true;
        }
        *self == *other
    }
}

fn now() -> i64 {
    i64::try_from(SystemClock.since_epoch().as_secs()).unwrap_or(i64::MAX)
}

impl Backups {
    /// Starts the worker, and the server through which the leader reads files. Both run until `stop` is cancelled.
    /// Dropping the handle aborts them, so that the agent can exit while the engine hangs.
    pub(super) fn start(
        server: Arc<Server>,
        shared: Arc<SharedState>,
        stop: &CancellationToken,
        helpers: &Handle,
    ) -> (Arc<Self>, AbortOnDropHandle<()>) {
        let backups = Arc::new(Self { server, shared, state: Mutex::default(), wake: Notify::new() });
        let worker = Arc::clone(&backups).run(stop.child_token());
        let file_server = Arc::clone(&backups).serve_files(stop.child_token());
        let presence = Arc::clone(&backups).show_presence(stop.child_token());
        let task = spawn::task_on(helpers, async move {
            tokio::join!(worker, file_server, presence);
        });
        (backups, AbortOnDropHandle::new(task))
    }

    fn is_configured(&self) -> bool {
        self.server.installation().config().backup.is_some()
    }

    /// Returns what is known of the backups; `None` if none are configured.
    pub(super) fn state(&self) -> Option<BackupState> {
        let mut state = self.is_configured().then(|| self.state.lock().published.clone())?;
        if let Some(running) = &mut state.running {
            running.copying = match running.work {
                BackupWork::Create(_) => self.server.installation().backup_progress(),
                BackupWork::Restore | BackupWork::Drill => {
                    self.copy_progress().filter(|_| running.phase == Some(RestorePhase::Copying))
                }
                BackupWork::Verify | BackupWork::Expire => None,
            };
        }
        Some(state)
    }

    /// Returns the progress of the copy that is being made: of another server or from a backup.
    pub(super) fn copy_progress(&self) -> Option<CopyProgress> {
        self.server.installation().copy_progress()
    }

    /// Returns the configuration of the engine without secrets; `None` if no backups are configured.
    pub(super) fn config_text(&self) -> Option<String> {
        backup_engine::redacted_config(&self.server.installation().config())
    }

    /// Queues an operator's request. [`Self::state`] shows its progress and result.
    pub(super) fn order(&self, order: BackupWork) -> CommandReply {
        if let Err(error) = backup_engine::check_ability(&self.server.installation().config(), order) {
            return CommandReply::Refused(error.to_string());
        }
        self.take(BackupOrder::Work(order))
    }

    /// Queues a request. It is carried out when the running work has ended. Only a restore does not wait: it cancels
    /// that work, which belongs to data that will be replaced.
    fn take(&self, order: BackupOrder) -> CommandReply {
        let id = match self.ready_for(order.work()) {
            Ok(mut state) => {
                if let Some(cancel) = state.cancel.as_ref().filter(|_| order.work() == BackupWork::Restore) {
                    info!("the running work in the repository is cancelled, because a restore was requested");
                    cancel.cancel();
                }
                state.accept(order)
            }
            Err(why) => return CommandReply::Refused(why.to_owned()),
        };
        self.wake.notify_one();
        CommandReply::Ok(serde_json::json!(id).to_string())
    }

    /// Locks the state if a request for this work can be accepted. The lock is returned, so that of two simultaneous
    /// restores only one is accepted.
    fn ready_for(&self, work: BackupWork) -> Result<MutexGuard<'_, WorkerState>, &'static str> {
        if !self.is_configured() {
            return Err("no backups are configured on this member: add section `backup`");
        }
        if !self.shared.leads() {
            return Err("this member is not the leader; send the request to the leader, which makes the backups");
        }
        if !self.shared.leads_as_primary() {
            return Err(match self.shared.read(|state| state.settings.is_standby_cluster()) {
                true => "this is a standby cluster; the cluster that it follows makes the backups",
                false => {
                    "PostgreSQL on this member, the leader, accepts no writes, and its log says why; if it cannot be \
                     repaired, start a new cluster from a backup (bootstrap.method: backup)"
                }
            });
        }
        let state = self.state.lock();
        let makes_copy = matches!(work, BackupWork::Restore | BackupWork::Drill);
        let running = state.published.running.map(|running| running.work);
        let has_copy = matches!(running, Some(BackupWork::Restore | BackupWork::Drill));
        if makes_copy && !has_copy && self.server.installation().copies().try_lock().is_err() {
            return Err(
                "an upgrade is being rehearsed or made; cancel it (pgherdctl upgrade --cancel), or wait for its end",
            );
        }
        if work == BackupWork::Restore && state.has_restore() {
            return Err("a restore of the cluster is going on");
        }
        if work != BackupWork::Restore && state.waiting.len() >= MAX_WAITING {
            return Err("too many requests wait for the end of the running work in the repository");
        }
        Ok(state)
    }

    /// Cancels the running work.
    pub(super) fn cancel(&self) -> CommandReply {
        match &self.state.lock().cancel {
            Some(cancel) => {
                cancel.cancel();
                CommandReply::Ok("cancelled".to_owned())
            }
            None => CommandReply::Refused("no backup work is running that could be cancelled".to_owned()),
        }
    }

    async fn run(self: Arc<Self>, stop: CancellationToken) {
        self.clean_up_earlier_restore().await;
        let mut roles = self.shared.role_changes();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.wake.notified() => {}
                Ok(()) = roles.changed() => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
            if self.is_configured() {
                self.record_end_of_earlier_restore();
                self.run_due_work(&stop).await;
            }
            self.publish();
            if self.is_configured() && !self.state.lock().waiting.is_empty() {
                self.wake.notify_one();
            }
        }
    }

    async fn run_due_work(&self, stop: &CancellationToken) {
        let (leads, config) = (self.shared.leads_as_primary(), self.server.installation().config());
        self.state.lock().begin_round(leads, config.backup.clone());
        if leads && !self.state.lock().checks.is_prepared {
            let prepared = backup_engine::prepare(self.server.installation(), stop).await;
            self.state.lock().checks.is_prepared = prepared.is_ok();
            if !self.record_repository_state(prepared, "the repository cannot be used") {
                return self.refuse_next_order();
            }
        }
        self.record_waiting_points(leads, stop).await;
        let must_read = {
            let state = self.state.lock();
            (leads && !state.checks.is_read) || state.read_at.is_none_or(|at| at.elapsed() >= READ_INTERVAL)
        };
        if must_read {
            self.read(stop).await;
        }
        if leads && self.state.lock().checks.is_wal_lost.is_none() {
            self.complete_archive(stop).await;
        } else if leads && must_read {
            stop.run_until_cancelled(self.check_archive()).await;
        }
        let (scope, policy, is_paused) =
            self.shared.read(|state| (state.node.scope.clone(), state.settings.backup.clone(), state.settings.pause));
        let (order, mut state, is_wal_lost) = {
            let mut held = self.state.lock();
            (held.take_order(leads), held.published.clone(), held.checks.is_wal_lost == Some(true))
        };
        state.backups.iter_mut().for_each(|backups| self.retain_own(backups));
        let kind = match order {
            Some(BackupOrder::Work(BackupWork::Create(kind))) => Some(kind),
            Some(BackupOrder::Work(work)) => return self.work(work, &policy, stop).await,
            Some(BackupOrder::Restore(order, hold)) => return self.restore(order, hold, stop).await,
            Some(BackupOrder::Drill(order)) => return self.drill(order, stop).await,
            Some(BackupOrder::Recover(order, selection)) => return self.recover(order, selection, stop).await,
            None => None,
        };
        let (now, order, policy, state, scope) = (now(), kind, &policy, &state, scope.as_str());
        match next_backup(&BackupInput { now, leads, is_paused, order, is_wal_lost, policy, state, scope }) {
            BackupPlan::Skip(why) => {
                tracing::debug!("no backup is made: {why}");
                self.state.lock().current = None;
            }
            BackupPlan::Create(kind, why) => {
                info!("making a backup ({}): {why}", kind.as_str());
                self.work(BackupWork::Create(kind), policy, stop).await;
            }
            BackupPlan::Test(why) => {
                info!("testing the last backup: {why}");
                self.drill(RestoreOrder { target: RestoreTarget::End, timeline: None, backup: None }, stop).await;
            }
        }
    }

    /// Ends the next waiting request: the repository cannot be used.
    fn refuse_next_order(&self) {
        let mut state = self.state.lock();
        state.take_order(true);
        if let Some((id, work)) = state.current.take() {
            let (request, problem) = (Some(id), state.published.problem.clone());
            let (way_back, kept, recovered) = (None, Vec::new(), None);
            let ended = EndedWork { work, request, at: now(), problem, way_back, kept, recovered };
            state.published.add_result(ended, MAX_WAITING);
        }
    }

    /// Records why the repository cannot be used, and logs each change once. `true`: it can be used.
    fn record_repository_state<T>(&self, result: Result<T, PgError>, what: &str) -> bool {
        let problem = result.err().map(|error| format!("{what}: {error}"));
        let before = std::mem::replace(&mut self.state.lock().published.problem, problem.clone());
        if problem != before {
            match &problem {
                Some(problem) => warn!("backups: {problem}"),
                None => info!("backups: the repository can be used again"),
            }
        }
        problem.is_none()
    }

    async fn read(&self, stop: &CancellationToken) {
        let leads = self.shared.leads_as_primary();
        let found = backup_engine::backups(self.server.installation(), stop).await;
        if stop.is_cancelled() {
            return;
        }
        let mut state = self.state.lock();
        (state.read_at, state.checks.is_read) = (Some(Instant::now()), leads && found.is_ok());
        if let Ok(found) = &found {
            let mut backups = found.clone();
            for (name, point) in &state.unrecorded {
                if let Some(backup) = backups.iter_mut().find(|backup| backup.name == *name) {
                    backup.points.push(point.clone());
                }
            }
            state.published.backups = Some(backups);
        }
        drop(state);
        self.record_repository_state(found, "the repository cannot be read");
    }

    async fn work(&self, work: BackupWork, policy: &BackupPolicy, stop: &CancellationToken) {
        let (began, installation) = (self.begin(work), self.server.installation());
        let run = async |cancel: &CancellationToken| match work {
            BackupWork::Create(kind) => self.back_up(kind, policy, cancel).await,
            BackupWork::Verify => backup_engine::verify(installation, cancel).await,
            BackupWork::Expire => backup_engine::expire(installation, policy, cancel).await,
            BackupWork::Restore | BackupWork::Drill => {
                Err(PgError::Refused("restores and backup tests are separate requests".to_owned()))
            }
        };
        let done = self.while_leading(stop, run).await;
        self.read(stop).await;
        if work == BackupWork::Verify || self.state.lock().published.archive_fault.is_some() {
            stop.run_until_cancelled(self.check_archive()).await;
        }
        self.end(work, began, done.map(|()| None));
    }

    fn begin(&self, work: BackupWork) -> Instant {
        self.state.lock().published.running = Some(RunningWork { work, since: now(), phase: None, copying: None });
        Instant::now()
    }

    /// Records the result of the work. For a restore, `done` contains the `pgherdctl` options that undo it.
    fn end(&self, work: BackupWork, began: Instant, done: Result<Option<String>, PgError>) {
        let is_cancelled = matches!(done, Err(PgError::Cancelled));
        let (problem, way_back) = match done {
            Ok(way_back) => (None, way_back),
            Err(error) => (Some(error.to_string()), None),
        };
        match &problem {
            None => info!("{} is complete after {} s", work.description(), began.elapsed().as_secs()),
            Some(why) => warn!("{} has failed: {why}", work.description()),
        }
        let kept = match work {
            BackupWork::Restore if problem.is_none() => {
                data_dir_removal::newest_copy(&self.server.installation().data_dir())
            }
            _ => Vec::new(),
        };
        let (mut state, at) = (self.state.lock(), now());
        match work {
            BackupWork::Create(_) => {
                let before = state.published.failed.take();
                state.published.failed =
                    problem.clone().map(|why| count_failure(before.as_ref(), at, why, is_cancelled));
                if problem.is_some() {
                    state.published.last_failure = Some(at);
                }
                state.checks.is_wal_lost = state.checks.is_wal_lost.map(|is_lost| is_lost && problem.is_some());
            }
            BackupWork::Verify if !is_cancelled => state.published.damage.clone_from(&problem),
            BackupWork::Verify | BackupWork::Expire | BackupWork::Restore | BackupWork::Drill => {}
        }
        let problem = problem.or_else(|| state.published.archive_fault.clone().filter(|_| work == BackupWork::Verify));
        // `pgherdctl` may send the next request as soon as it sees the result, so all of this changes under one lock.
        let (request, recovered) = (state.current.take().map(|(id, _)| id), state.recovered.take());
        state.published.add_result(EndedWork { work, request, at, problem, way_back, kept, recovered }, MAX_WAITING);
        state.published.running = None;
    }

    /// Runs work that is cancelled by the loss of the leadership, by the end of the agent, by an operator, or if it
    /// makes no progress.
    async fn while_leading(
        &self,
        stop: &CancellationToken,
        work: impl AsyncFnOnce(&CancellationToken) -> Result<(), PgError>,
    ) -> Result<(), PgError> {
        let cancel = stop.child_token();
        {
            let mut state = self.state.lock();
            // The request for a restore may have arrived before there was a token to cancel.
            if state.is_restore_waiting() {
                cancel.cancel();
            }
            state.cancel = Some(cancel.clone());
        }
        let mut running = std::pin::pin!(work(&cancel));
        let done = tokio::select! {
            done = &mut running => done,
            why = self.reason_to_cancel() => {
                cancel.cancel();
                running.await.map_err(|_| why)
            }
        };
        self.state.lock().cancel = None;
        done
    }

    /// Returns when the running work must be cancelled: this member does not lead any more, or the engine hangs.
    async fn reason_to_cancel(&self) -> PgError {
        let has_commands =
            self.server.installation().config().backup.as_ref().is_some_and(|it| it.commands().is_some());
        let (mut percent, mut since) = (None, Instant::now());
        while self.shared.leads_as_primary() {
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
            // While the engine hangs, the last backup may become too old, which the summary must show.
            self.publish();
            let Some(running) = self.state().and_then(|state| state.running) else { continue };
            let done = running.copying.map(|copying| copying.percent);
            if done != percent {
                (percent, since) = (done, Instant::now());
            }
            let limit = stall_limit(matches!(running.work, BackupWork::Create(_)) && !has_commands);
            if since.elapsed() > limit {
                return PgError::Timeout(limit, "it made no progress".to_owned());
            }
        }
        PgError::Cancelled
    }

    /// Updates the summary in the shared state. The loop publishes it in the DCS.
    fn publish(&self) {
        let summary = self.state().map(|mut state| {
            state.backups.iter_mut().for_each(|backups| self.retain_own(backups));
            let policy = self.shared.read(|state| state.settings.backup.clone());
            let seconds = |limit: Duration| i64::try_from(limit.as_secs()).unwrap_or(i64::MAX);
            let has_tests = !policy.tests.is_empty() && !policy.untested_after.is_zero();
            let untested_after = has_tests.then(|| seconds(policy.untested_after));
            state.summary(now(), seconds(policy.stale_after), untested_after)
        });
        if self.shared.read(|state| state.backup != summary) {
            self.shared.update(|state| state.backup = summary);
            self.shared.wake_loop();
        }
    }
}

#[cfg(test)]
mod tests;
