//! The backup repository of this member: what it contains, when `ha::backup` calls for a backup, and the work in it
//! that operations ask for. All of it runs beside the loop: a backup can take hours and its engine may hang, and
//! neither may delay a promotion or a restart.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use pgherd_api::server_health::RepositoryReading;
use pgherd_cluster::backup::{BackupKind, BackupState, BackupWork, RestorePhase};
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::restore::RestorePoint;
use pgherd_cluster::sites::SiteRecord;
use pgherd_cluster::{CopyProgress, SystemId, Timeline};
use pgherd_config::BackupConfig;
use pgherd_ha::backup::{BackupInput, BackupPlan, next_backup};
use pgherd_io::clock::{Clock, SystemClock};
use pgherd_operations::queue::OperationQueue;
use pgherd_postgres::backup::backup_engine;
use pgherd_postgres::wal::archive_gap;
use pgherd_postgres::{PgError, Server};

use super::shared_state::SharedState;

mod archive;
mod emptied;
mod file_server;
mod presence;
mod restoring;
mod results;
mod standby;
mod work;

/// How often to check whether a backup is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The repository is read again after this time, because another member or an operator may have made a backup.
const READ_INTERVAL: Duration = Duration::from_secs(300);

/// The same after a failed read, and while archiving fails, because the backups may be gone, too.
const READ_INTERVAL_IN_DOUBT: Duration = Duration::from_secs(30);

/// Orders the backups while this member leads, and caches the content of the repository.
pub(super) struct Backups {
    server: Arc<Server>,
    shared: Arc<SharedState>,
    state: Mutex<RepositoryState>,
    /// Held during [`Self::refresh`].
    refreshing: tokio::sync::Mutex<()>,
    wake: Notify,
}

#[derive(Default)]
struct RepositoryState {
    published: BackupState,
    /// When the role of the last round began. Work in the repository may outlast a restart of the server, and after an
    /// upgrade the repository must be prepared for other data.
    role_since: Option<Instant>,
    /// The section `backup` of the configuration in the last round.
    config: Option<BackupConfig>,
    /// The `archive_command` of the last round.
    archive_command: Option<String>,
    /// When the repository was last read.
    read_at: Option<Instant>,
    checks: RepositoryChecks,
    /// The last timeline that the other site wrote before this one, with the system identifier of those data.
    foreign: Option<(SystemId, Timeline)>,
    /// The fingerprint of the repository, if that has had backups.
    known: Option<String>,
    /// A backup is due, because those made after the restored time do not belong to the new timeline.
    is_restored: bool,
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
    /// The search for gaps in the archive has failed, and is repeated then.
    list_again_at: Option<Instant>,
}

impl RepositoryState {
    /// Begins a round. Forgets what was checked in the repository unless this member has led since the last one, or
    /// if the configuration has changed: PostgreSQL may archive to another repository, which must be prepared.
    fn begin_round(&mut self, leads: bool, config: Option<BackupConfig>) {
        if !leads || self.config != config {
            self.checks = RepositoryChecks::default();
            self.config = config;
            (self.published.archive_fault, self.published.last_gap) = (None, None);
            (self.published.is_archive_listed, self.published.abandoned) = (false, Vec::new());
        }
    }

    /// A change of the writer aborts a backup, which says nothing about the next one. What the other site wrote stays
    /// missing when that site is removed, but not from the data of an upgrade: their timelines begin with 1 again.
    fn note_sites(&mut self, record: Option<&SiteRecord>, system_id: Option<SystemId>) {
        const ALL: Timeline = Timeline(u32::MAX);
        let before = self.published.last_foreign_timeline;
        let foreign = match record {
            Some(record) if record.writes() => record.agreed.last_foreign_timeline(),
            Some(_) => Some(ALL),
            None => {
                self.foreign.as_ref().filter(|(id, _)| system_id.as_ref().is_none_or(|own| own == id)).map(|it| it.1)
            }
        };
        if record.is_some() {
            self.foreign = system_id.zip(foreign.filter(|foreign| *foreign != ALL));
        }
        if foreign != before {
            (self.published.last_foreign_timeline, self.published.failed, self.read_at) = (foreign, None, None);
        }
    }
}

fn now() -> i64 {
    i64::try_from(SystemClock.since_epoch().as_secs()).unwrap_or(i64::MAX)
}

impl Backups {
    pub(super) fn new(server: Arc<Server>, shared: Arc<SharedState>) -> Self {
        Self { server, shared, state: Mutex::default(), refreshing: tokio::sync::Mutex::default(), wake: Notify::new() }
    }

    /// Follows the schedule, and runs the server through which the leader reads files, until `stop` is cancelled.
    pub(super) async fn serve(self: &Arc<Self>, queue: &Arc<OperationQueue>, stop: &CancellationToken) {
        let file_server = Arc::clone(self).serve_files(stop.child_token());
        let presence = Arc::clone(self).show_presence(stop.child_token());
        tokio::join!(self.follow_schedule(queue, stop), file_server, presence);
    }

    fn is_configured(&self) -> bool {
        self.server.installation().config().backup.is_some()
    }

    /// Returns what is known of the backups; `None` if none are configured.
    pub(super) fn state(&self) -> Option<BackupState> {
        let mut state = self.is_configured().then(|| self.state.lock().published.clone())?;
        let archiving = self.shared.read(|state| state.instance.archiving);
        let is_own = archive_gap::archives_to_repository(&self.server.installation().config());
        state.archived_until = archiving.and_then(|archiving| archiving.archived_until).filter(|_| is_own);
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

    /// Fails if this member cannot work in the repository.
    pub(super) fn check_ready(&self) -> Result<(), &'static str> {
        if !self.is_configured() {
            return Err("no backups are configured on this member: add section `backup`");
        }
        if !self.shared.leads() {
            return Err("this member is not the leader; send the request to the leader, which makes the backups");
        }
        if !self.shared.leads_as_primary() {
            let is_in_recovery = self.shared.role_changes().borrow().is_primary == Some(false);
            return Err(match self.shared.read(|state| state.settings.is_standby_cluster()) {
                false if is_in_recovery => {
                    "the promotion of this member, the leader, is not complete yet; try again when `pgherdctl list` \
                     shows that it runs"
                }
                true => {
                    "this is a standby cluster; the cluster that it follows makes the backups. `pgherdctl clone` \
                     begins a new cluster from the earlier ones here"
                }
                false => {
                    "PostgreSQL on this member, the leader, accepts no writes, and its log says why; if it cannot be \
                     repaired, `pgherdctl clone` begins a new cluster from a backup"
                }
            });
        }
        Ok(())
    }

    async fn follow_schedule(&self, queue: &Arc<OperationQueue>, stop: &CancellationToken) {
        let mut roles = self.shared.role_changes();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.wake.notified() => {}
                Ok(()) = roles.changed() => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
            let is_idle = self.state.lock().published.running.is_none();
            if is_idle {
                let (settings, system_id) =
                    self.shared.read(|state| (Arc::clone(&state.settings), state.instance.system_id.clone()));
                self.state.lock().note_sites(settings.sites.as_deref(), system_id);
            }
            if self.is_configured() && is_idle && self.refresh(stop).await {
                self.order_due_work(queue).await;
            }
            self.publish();
        }
    }

    async fn order_due_work(&self, queue: &Arc<OperationQueue>) {
        let Some((order, reason)) = self.due_work() else { return };
        let facts = order.facts();
        if queue.state(|_, run| run.holds(facts.claims)).is_some() {
            return;
        }
        match queue.submit(order, OrderTerms { reason: Some(reason.clone()), ..OrderTerms::default() }).await {
            Ok(run) => info!("{} begins: {reason}", run.title()),
            Err(why) => facts.work.into_iter().for_each(|work| self.note_refusal(work, &why)),
        }
    }

    /// Removes the backups from which the archive does not lead to the present.
    fn retain_continued(&self, state: &mut BackupState) {
        let Some(mut backups) = state.backups.take() else { return };
        self.retain_own(&mut backups);
        backups.retain(|backup| state.is_continued(backup));
        state.backups = Some(backups);
    }

    /// What the schedule calls for now, and why.
    fn due_work(&self) -> Option<(Order, String)> {
        let (scope, settings) = self.shared.read(|state| (state.node.scope.clone(), Arc::clone(&state.settings)));
        let held = self.state.lock();
        // The member may have become the leader while it read the repository as a replica.
        let leads = held.checks.is_prepared && self.shared.leads_as_primary();
        if leads && held.is_restored {
            return Some((Order::Backup { kind: BackupKind::Incremental }, "the cluster was restored".to_owned()));
        }
        let is_wal_lost = held.checks.is_wal_lost == Some(true);
        let mut state = held.published.clone();
        drop(held);
        self.retain_continued(&mut state);
        let policy = &settings.backup;
        let is_paused = settings.pause;
        match next_backup(&BackupInput {
            now: now(),
            leads,
            is_paused,
            is_wal_lost,
            policy,
            state: &state,
            scope: &scope,
        }) {
            BackupPlan::Skip(why) => {
                tracing::debug!("no backup is made: {why}");
                None
            }
            BackupPlan::Create(kind, why) => Some((Order::Backup { kind }, why)),
            BackupPlan::Test(why) => Some((Order::Drill { backup: None }, why)),
        }
    }

    /// Prepares the repository for a new leader, and reads it when that is due. `false`: it cannot be used.
    async fn refresh(&self, stop: &CancellationToken) -> bool {
        let Some(_refreshing) = stop.run_until_cancelled(self.refreshing.lock()).await else { return false };
        let leads = self.shared.leads_as_primary();
        let since = self.shared.role_changes().borrow().since;
        let has_led = self.state.lock().role_since.replace(since) == Some(since);
        self.state.lock().begin_round(leads && has_led, self.server.installation().config().backup.clone());
        self.note_repository(false).await;
        if leads && !self.state.lock().checks.is_prepared {
            let prepared = match self.check_not_emptied(stop).await {
                Ok(()) => backup_engine::prepare(self.server.installation(), stop).await,
                emptied => emptied,
            };
            self.state.lock().checks.is_prepared = prepared.is_ok();
            if stop.is_cancelled() || !self.record_repository_state(prepared, "the repository cannot be used") {
                return false;
            }
        }
        self.record_waiting_points(leads, stop).await;
        let fails = self.shared.read(|state| state.instance.archiving.is_some_and(|it| it.failures_in_row > 0));
        let interval =
            if fails || self.state.lock().published.problem.is_some() { READ_INTERVAL_IN_DOUBT } else { READ_INTERVAL };
        let must_read = {
            let command = self.server.installation().config().parameters.get("archive_command").cloned();
            let mut state = self.state.lock();
            // Another command may have left a gap.
            let is_changed = std::mem::replace(&mut state.archive_command, command) != state.archive_command;
            (leads && (is_changed || !state.checks.is_read)) || state.read_at.is_none_or(|at| at.elapsed() >= interval)
        };
        if must_read {
            self.read(stop).await;
        }
        if leads && self.state.lock().checks.is_wal_lost.is_none() {
            self.complete_archive(stop).await;
        } else if leads && must_read {
            stop.run_until_cancelled(self.check_archive()).await;
        }
        if self.state.lock().checks.list_again_at.is_some_and(|at| at <= Instant::now()) {
            stop.run_until_cancelled(self.find_last_gap()).await;
        }
        true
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
        let mut found = backup_engine::backups(self.server.installation(), stop).await;
        if found.as_ref().is_ok_and(|found| !found.is_empty()) {
            self.note_repository(true).await;
        } else if found.is_ok() {
            found = self.check_not_emptied(stop).await.and(found);
        }
        let mut state = self.state.lock();
        if stop.is_cancelled() {
            state.read_at = None;
            return;
        }
        state.read_at = Some(Instant::now());
        state.checks.is_read = leads && found.is_ok();
        if let Ok(found) = &found {
            let mut backups = found.clone();
            for (name, point) in &state.unrecorded {
                if let Some(backup) = backups.iter_mut().find(|backup| backup.name == *name) {
                    backup.points.push(point.clone());
                }
            }
            // Another leader has made a backup since this member's last attempt.
            let failed_at = state.published.last_failure;
            if backups.iter().any(|backup| Some(backup.started) > failed_at && !backup.is_from_future(now())) {
                state.published.failed = None;
            }
            state.published.backups = Some(backups);
        }
        drop(state);
        self.record_repository_state(found, "the repository cannot be read");
    }

    /// Updates the summary in the shared state. The loop publishes it in the DCS.
    fn publish(&self) {
        let summary = self.state().map(|mut state| {
            self.retain_continued(&mut state);
            let policy = self.shared.read(|state| state.settings.backup.clone());
            let seconds = |limit: Duration| i64::try_from(limit.as_secs()).unwrap_or(i64::MAX);
            let has_tests = !policy.tests.is_empty() && !policy.untested_after.is_zero();
            let untested_after = has_tests.then(|| seconds(policy.untested_after));
            let mut summary = state.summary(now(), seconds(policy.stale_after), untested_after);
            summary.repository.clone_from(&self.state.lock().known);
            // What a replica has read may be older than the first backup.
            let may_lead = self.shared.read(|state| !state.settings.is_standby_cluster());
            let is_empty = summary.last.is_none() && summary.problem.is_none();
            summary.is_unread |= may_lead && is_empty && !self.state.lock().checks.is_read;
            summary
        });
        let read = self.state().filter(|state| state.backups.is_some() || state.problem.is_some());
        let reading =
            read.map(|it| RepositoryReading { last: summary.as_ref().and_then(|it| it.last), problem: it.problem });
        if self.shared.read(|state| state.backup != summary || state.repository != reading) {
            self.shared.update(|state| (state.backup, state.repository) = (summary, reading));
            self.shared.wake_loop();
        }
    }
}

#[cfg(test)]
mod tests;
