//! The implementation of [`Postgres`] for a real server with one data directory on this machine.
//!
//! `ServerInner` holds what is known between calls. The modules below do the work, one concern each. While a job (a
//! start, a stop, a clone) is running, only the job changes the server's state; otherwise each probe does.

mod archiving;
mod client_errors;
mod crashes;
mod custom_bootstrap;
mod data_size;
mod disk_space;
mod drain;
mod external_start;
mod facts;
mod failure;
mod file_check;
mod files;
mod follow;
mod held_senders;
mod hot_pages;
mod last_words;
mod log_tail;
mod logical_check;
mod names_in_force;
mod new_connections;
mod probe;
mod promote;
mod readiness;
mod role;
mod settings;
mod shutdown_slot;
mod shutdown_watch;
mod skipped_wal;
mod slot_copies;
mod start;
mod step_errors;
mod stop;
mod target_timeline;
mod wal_on_disk;
mod wal_processes;
mod write_check;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_postgres::Client;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use pgherd_cluster::symptoms::FailingStep;
use pgherd_cluster::{
    ArchiveNeed, HistoryLine, InstanceState, Lsn, PostgresState, Role, SlotCopyUpdate, Timeline, UnfinishedJob,
    Upstream,
};
use pgherd_config::by_role::SettingsRole;
use pgherd_config::{BootstrapConfig, PostgresConfig};
use pgherd_io::spawn;

use super::client::connection::{self, CONNECT_LIMIT, ConnectionFailure, PgSession, SessionPool};
use super::client::{limits, primary_check, query};
use super::create::{bootstrap, clone, last_commit};
use super::data::data_dir_removal::{self, RetentionLimits};
use super::data::{crash_recovery, mounts, rewind, unfinished};
use super::installation::Installation;
use super::processes::callbacks::Callbacks;
use super::processes::client_backends::client_backends;
use super::processes::leftovers;
use super::processes::process::{KnownServer, Postmaster};
use super::slots::maintenance::SlotMaintenance;
use super::staging::{major_upgrade, shared_tablespaces, staged_copy};
use super::wal::{archive, skipped_timelines, wal_fetch};
use super::{
    Callback, ClonePlan, Divergence, FollowChange, PgError, Postgres, Probe, Recovery, RewindOutcome, SlotSync,
    StartOutcome, StartPlan, StopMode, StopPlan, StopProgress, WantedSlot, blocking, slots,
};
use facts::{Obstacle, ServerFacts};
use step_errors::StepErrors;

/// Time limit for one query to the local server, unless the probe has less time left.
const QUERY_LIMIT: Duration = Duration::from_secs(5);

/// Time limit of a checkpoint. It may have to write all of `shared_buffers`.
const CHECKPOINT_LIMIT: Duration = Duration::from_secs(600);

/// Time limit for the start of a new WAL segment. The server has to write the rest of the old one, up to 1 GB.
const SWITCH_WAL_LIMIT: Duration = Duration::from_secs(60);

/// Time limit for listing the server's processes. The agent's loop waits for it.
const PROCESSES_LIMIT: Duration = Duration::from_secs(2);

/// Time limit for killing the programs that an earlier agent has left.
const LEFTOVERS_LIMIT: Duration = leftovers::KILLED_LIMIT.saturating_add(Duration::from_secs(2));

/// The server on this machine.
pub struct Server {
    inner: Arc<ServerInner>,
    _watchers: [AbortOnDropHandle<()>; 10],
}

/// Shared state that is kept between calls.
struct ServerInner {
    installation: Installation,
    bootstrap: Option<BootstrapConfig>,
    events: Arc<Notify>,
    sessions: SessionPool,
    slot_maintenance: SlotMaintenance,
    callbacks: Callbacks,
    known: Mutex<ServerFacts>,
    /// Unlike the other facts, the errors outlast the data.
    errors: Mutex<StepErrors>,
    /// Wakes the check of writes when the server has begun to run as a primary.
    new_primary: Notify,
    /// See [`Postgres::note_position`].
    cluster_position: Mutex<Option<(Timeline, Lsn)>>,
    /// Held while files are written and the server reloads them, so that two writers cannot undo each other's changes.
    rewriting: tokio::sync::Mutex<()>,
    /// Held while the agent searches for the cause of a missing stream and repairs it.
    stream_repair: tokio::sync::Mutex<()>,
    /// Held while a probe reads the files of the data directory.
    file_reads: Arc<Semaphore>,
    /// One permit: held while a stop reads the pid file or the control file, which must not wait for other files.
    pid_file_reads: Arc<Semaphore>,
    /// One permit: held while the recovery configuration is compared. The password file may be on another disk, and
    /// probes must not wait for that.
    follow_reads: Arc<Semaphore>,
    /// The number of running jobs. While it is not 0, probes do not change the server's state.
    jobs: AtomicUsize,
    /// Wakes the watcher when there is another postmaster, or one that is starting.
    watcher: Notify,
    awaits_ready: AtomicBool,
    /// The control data of the stopped server have changed, so the end of its WAL must be found.
    stopped_wal: Notify,
    wal_processes: wal_processes::WalProcesses,
    /// The running server may have other settings than the agent's, which the watcher applies: the agent has adopted
    /// it, they have changed while it was starting, or they could not be applied.
    must_apply_settings: AtomicBool,
    /// See [`Server::announce_planned_stops`].
    stop_announcement: OnceLock<StopAnnouncement>,
}

/// Tells others that the server is about to stop.
pub type StopAnnouncement = Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// Counts as a running job until it is dropped.
struct JobGuard<'a>(&'a AtomicUsize);

impl Drop for JobGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Server {
    /// Creates the object; the server itself is neither started nor changed. `bootstrap` says how a new cluster is
    /// created. Must be called inside a runtime.
    pub fn new(config: Arc<PostgresConfig>, bootstrap: Option<BootstrapConfig>) -> Self {
        let inner = Arc::new(ServerInner {
            installation: Installation::new(config),
            bootstrap,
            events: Arc::new(Notify::new()),
            sessions: SessionPool::default(),
            slot_maintenance: SlotMaintenance::default(),
            callbacks: Callbacks::new(),
            known: Mutex::default(),
            errors: Mutex::default(),
            new_primary: Notify::new(),
            cluster_position: Mutex::default(),
            rewriting: tokio::sync::Mutex::new(()),
            stream_repair: tokio::sync::Mutex::new(()),
            file_reads: Arc::new(Semaphore::new(1)),
            pid_file_reads: Arc::new(Semaphore::new(1)),
            follow_reads: Arc::new(Semaphore::new(1)),
            jobs: AtomicUsize::new(0),
            watcher: Notify::new(),
            awaits_ready: AtomicBool::new(false),
            stopped_wal: Notify::new(),
            wal_processes: wal_processes::WalProcesses::default(),
            must_apply_settings: AtomicBool::new(false),
            stop_announcement: OnceLock::new(),
        });
        let here = Arc::clone(&inner);
        let watchers = [
            AbortOnDropHandle::new(spawn::task(readiness::watch(Arc::clone(&inner)))),
            AbortOnDropHandle::new(spawn::task(archiving::watch(Arc::clone(&inner)))),
            AbortOnDropHandle::new(spawn::task(disk_space::watch(Arc::clone(&inner)))),
            AbortOnDropHandle::new(spawn::task(new_connections::watch(Arc::clone(&inner)))),
            AbortOnDropHandle::new(spawn::task(target_timeline::watch(Arc::clone(&inner)))),
            AbortOnDropHandle::new(spawn::task(wal_on_disk::watch(Arc::clone(&inner)))),
            AbortOnDropHandle::new(spawn::task(write_check::watch(Arc::clone(&inner)))),
            AbortOnDropHandle::new(spawn::task(logical_check::watch(Arc::clone(&inner)))),
            AbortOnDropHandle::new(spawn::task(data_size::watch(Arc::clone(&inner)))),
            AbortOnDropHandle::new(spawn::task(async move { wal_fetch::watch(&here.installation).await })),
        ];
        Self { inner, _watchers: watchers }
    }

    /// Paths, programs and settings of the server.
    pub fn installation(&self) -> &Installation {
        &self.inner.installation
    }

    /// The postmaster last seen or started, whether it is running or not. Never blocks.
    pub fn postmaster(&self) -> Option<Postmaster> {
        self.inner.installation.postmaster.get()
    }

    /// The postmaster last seen, with the program that it ran, which helps to find its processes.
    pub fn known_server(&self) -> KnownServer {
        self.inner.installation.postmaster.known()
    }

    /// Whether the running server needs a restart for its settings. `None`: the agent is still applying them.
    pub fn needs_restart(&self) -> Option<bool> {
        settings::needs_restart(&self.inner)
    }

    /// Whether this standby requests WAL that its upstream has removed. A standby asks its archive first.
    pub fn lacks_removed_wal(&self) -> bool {
        self.inner.known.lock().lacks_removed_wal
    }

    /// Sets, once, what a switchover, restart or shutdown waits for after its checkpoint. It needs a time limit.
    pub fn announce_planned_stops(&self, announcement: StopAnnouncement) {
        self.inner.stop_announcement.get_or_init(|| announcement);
    }

    /// Waits at most `limit` until every callback so far was started. For the end of the agent.
    pub async fn wait_for_callbacks(&self, limit: Duration) {
        self.inner.callbacks.wait_until_taken(limit).await;
    }

    /// Sets or ends the error of a step that is done elsewhere. Probes report it with the server's own errors.
    pub fn set_step_error(&self, step: FailingStep, message: Option<&str>) {
        self.inner.set_step_error(step, message);
    }

    /// Replaces the errors of a step that has objects. Each error is the object's name and the message.
    pub fn set_step_errors(&self, step: FailingStep, errors: &[(String, String)]) {
        self.inner.set_step_errors(step, errors);
    }

    /// The number of statements that clients run; `None`: the server does not answer.
    pub async fn running_statements(&self) -> Option<u32> {
        self.inner.run_query(QUERY_LIMIT, |client| Box::pin(query::running_statements(client))).await.ok()
    }
}

impl ServerInner {
    fn start_job(&self) -> JobGuard<'_> {
        self.jobs.fetch_add(1, Ordering::AcqRel);
        JobGuard(&self.jobs)
    }

    fn is_job_running(&self) -> bool {
        self.jobs.load(Ordering::Acquire) > 0
    }

    fn set_step_error(&self, step: FailingStep, message: Option<&str>) {
        if self.errors.lock().set(step, message) {
            self.events.notify_one();
        }
    }

    fn set_step_errors(&self, step: FailingStep, errors: &[(String, String)]) {
        if self.errors.lock().set_objects(step, errors) {
            self.events.notify_one();
        }
    }

    /// The postmaster, while it runs as a primary.
    fn running_primary(&self) -> Option<Postmaster> {
        let is_running = self.installation.state().0 == PostgresState::Running;
        let known = self.known.lock();
        known.postmaster.filter(|_| is_running && known.is_primary)
    }

    /// Runs a query whose result is one JSON value.
    async fn read_json<T: DeserializeOwned>(&self, text: &str) -> Result<T, ConnectionFailure> {
        let asked = self.run_query(QUERY_LIMIT, |client| {
            let text = text.to_owned();
            Box::pin(async move { query::json(client, &text).await })
        });
        let parse = |value| serde_json::from_value(value).map_err(|it| ConnectionFailure::Refused(it.to_string()));
        asked.await.and_then(parse).inspect_err(|why| tracing::debug!("a check of the server has failed: {why:?}"))
    }

    /// Runs a query on a pooled connection to the local server, or on a new one if no pooled connection works.
    async fn run_query<T, Q>(&self, limit: Duration, question: Q) -> Result<T, ConnectionFailure>
    where
        Q: for<'a> Fn(&'a Client) -> BoxFuture<'a, Result<T, tokio_postgres::Error>> + Send + Sync,
        T: Send,
    {
        let asked = async {
            if let Some(session) = self.sessions.take() {
                match question(&session).await {
                    Ok(answer) => {
                        self.sessions.put_back(session);
                        return Ok(answer);
                    }
                    Err(error) => {
                        let failure = ConnectionFailure::classify(&error);
                        if matches!(failure, ConnectionFailure::Refused(_)) {
                            self.sessions.put_back(session);
                            return Err(failure);
                        }
                    }
                }
            }
            tracing::debug!("establishing a new heartbeat connection to postgres");
            let session = self.installation.connect_local(None, "Patroni heartbeat", limit.min(CONNECT_LIMIT)).await?;
            let answer = question(&session).await.map_err(|error| ConnectionFailure::classify(&error))?;
            self.sessions.put_back(session);
            Ok(answer)
        };
        match timeout(limit, asked).await {
            Ok(answer) => answer,
            Err(_) => Err(ConnectionFailure::NoResponse(format!("no answer within {limit:?}"))),
        }
    }

    /// Takes a connection from the pool for several queries, or opens a new one. The caller puts it back if it still
    /// works.
    async fn session(&self) -> Result<PgSession, PgError> {
        match self.sessions.take() {
            Some(session) => Ok(session),
            None => self.connect_local(None).await,
        }
    }

    async fn connect_local(&self, database: Option<&str>) -> Result<PgSession, PgError> {
        Ok(self.installation.connect_local(database, "Patroni", CONNECT_LIMIT).await?)
    }

    fn callback(&self, event: Callback, role: Role) {
        let config = self.installation.config();
        if let Some(command) = config.callbacks.get(event.name()).filter(|command| !command.trim().is_empty()) {
            self.callbacks.call(command, event, role, &config.scope);
        }
    }

    async fn checkpoint(&self, limit: Duration) -> Result<(), PgError> {
        self.execute_alone("CHECKPOINT", limit).await
    }

    /// The checkpoint before a stop. Since version 19, it can also write the pages of unlogged tables, which the server
    /// would otherwise write when its clients are already disconnected.
    async fn checkpoint_before_stop(&self, limit: Duration) -> Result<(), PgError> {
        let has_option = self.known.lock().version.is_some_and(|version| version >= 190_000);
        self.execute_alone(if has_option { "CHECKPOINT (FLUSH_UNLOGGED)" } else { "CHECKPOINT" }, limit).await
    }

    /// Runs statements on a separate connection without a statement timeout. Commits do not wait for standbys.
    async fn execute_alone(&self, statements: &str, limit: Duration) -> Result<(), PgError> {
        let session = self.connect_local(None).await?;
        let run = async {
            limits::lift(&session).await?;
            session.batch_execute("SET synchronous_commit = local").await?;
            session.batch_execute(statements).await
        };
        match timeout(limit, run).await {
            Ok(result) => result.map_err(|error| PgError::Query(connection::describe(&error))),
            Err(_) => Err(PgError::Timeout(limit, statements.to_owned())),
        }
    }

    /// Forgets what was cached about the data directory, because it gets other data.
    fn clear_data_dir_facts(&self) {
        let mut known = self.known.lock();
        let (role, managed, feedback) = (known.role, known.managed.clone(), known.feedback);
        let clone_failure = known.clone_failure.take();
        *known = ServerFacts { role, managed, feedback, clone_failure, ..ServerFacts::default() };
    }

    /// Kills the programs that an earlier agent has left working in the data directory, and waits for their end. Every
    /// job calls this before it begins to work there. Probes report programs that cannot be killed.
    async fn end_leftovers(&self) -> Result<(), PgError> {
        let data_dir = self.installation.data_dir();
        let ended = spawn::blocking(move || leftovers::kill_all(&data_dir, None));
        match timeout(LEFTOVERS_LIMIT, ended).await {
            Ok(Ok(Ok(()))) => {
                self.known.lock().obstacle = None;
                Ok(())
            }
            Ok(Ok(Err(stuck))) => {
                let why = stuck.why.clone();
                self.known.lock().obstacle = Some(Obstacle::Unkillable(stuck));
                self.events.notify_one();
                Err(PgError::Refused(why))
            }
            // Reading `/proc` of a process whose disk does not answer can block.
            Ok(Err(_)) | Err(_) => Err(PgError::Timeout(
                LEFTOVERS_LIMIT,
                "checking for programs of an earlier agent in the data directory".to_owned(),
            )),
        }
    }

    /// Why the server cannot be started, or the data directory cannot be filled, at the moment.
    fn obstacle(&self, has_data: bool) -> Option<String> {
        let mut known = self.known.lock();
        let why = match &known.obstacle {
            Some(Obstacle::Unkillable(stuck)) => stuck.is_any_alive().then(|| stuck.why.clone()),
            Some(Obstacle::Removal(why)) => has_data.then(|| why.clone()),
            None => None,
        };
        if why.is_none() {
            known.obstacle = None;
        }
        why
    }

    /// Prepares the removal of the data. Returns the data directory, and how much of removed data is kept.
    async fn prepare_removal(&self) -> Result<(PathBuf, RetentionLimits), PgError> {
        if self.installation.is_running() {
            return Err(PgError::Refused("the data directory is in use: stop the server first".to_owned()));
        }
        self.clear_data_dir_facts();
        self.end_leftovers().await?;
        let kept = self.installation.config().failed_copies;
        let limits = RetentionLimits { copies: kept.count, bytes: kept.bytes, is_optional: false };
        Ok((self.installation.data_dir(), limits))
    }

    async fn remove(&self, how: fn(&Path, RetentionLimits) -> Result<(), PgError>) -> Result<(), PgError> {
        let _job = self.start_job();
        let (data_dir, keep) = self.prepare_removal().await?;
        let removed = blocking(move || {
            mounts::MissingVolumes::read().check_replaceable(&data_dir, &[])?;
            shared_tablespaces::allow_new(&data_dir)?;
            how(&data_dir, keep)?;
            unfinished::remove_marker(&data_dir)
        });
        let removed = removed.await;
        if let Err(error @ PgError::Refused(_)) = &removed {
            self.known.lock().obstacle = Some(Obstacle::Removal(error.to_string()));
        }
        removed
    }
}

#[async_trait]
impl Postgres for Server {
    async fn probe(&self, ask: &Probe) -> InstanceState {
        probe::probe(&self.inner, ask).await
    }

    fn events(&self) -> Arc<Notify> {
        Arc::clone(&self.inner.events)
    }

    async fn start(&self, plan: &StartPlan, cancel: &CancellationToken) -> Result<StartOutcome, PgError> {
        start::start(&self.inner, plan, PostgresState::Starting, cancel).await
    }

    async fn stop(
        &self,
        plan: &StopPlan,
        progress: Option<mpsc::Sender<StopProgress>>,
        cancel: &CancellationToken,
    ) -> Result<(), PgError> {
        stop::stop(&self.inner, plan, progress, cancel).await
    }

    async fn restart(&self, plan: &StartPlan, cancel: &CancellationToken) -> Result<StartOutcome, PgError> {
        start::restart(&self.inner, plan, cancel).await
    }

    fn quit_now(&self) {
        self.inner.installation.postmaster.quit();
        self.inner.installation.begin_downtime();
    }

    async fn serves_clients(&self) -> bool {
        let (data_dir, postmaster) = (self.inner.installation.data_dir(), self.postmaster());
        let found = timeout(PROCESSES_LIMIT, blocking(move || Ok(client_backends(&data_dir, postmaster)))).await;
        // If the processes cannot be listed, for example because the disk does not answer, there may be clients.
        !matches!(found, Ok(Ok(0)))
    }

    async fn pre_promote(&self, cancel: &CancellationToken) -> bool {
        promote::pre_promote(&self.inner, cancel).await
    }

    async fn reserve_timelines(&self, taken: &[Timeline]) -> Result<(), PgError> {
        let (wal_dir, taken) = (self.inner.installation.wal_dir(), taken.to_vec());
        blocking(move || skipped_timelines::reserve_timelines(&wal_dir, &taken)).await
    }

    fn expect_from_archive(&self, need: ArchiveNeed) {
        let mut known = self.inner.known.lock();
        // The server with the foreign timeline may have begun further ones.
        let must_ask = need == ArchiveNeed::None && known.foreign_timeline.is_some();
        known.archive_need = if must_ask { ArchiveNeed::Unlikely } else { need };
    }

    async fn promote(&self, limit: Duration, cancel: &CancellationToken) -> Result<bool, PgError> {
        promote::promote(&self.inner, limit, cancel).await
    }

    async fn commits_left_in_archive(
        &self,
        fork: &HistoryLine,
        skipped: &[Timeline],
        present: Timeline,
    ) -> Result<u64, PgError> {
        promote::commits_left_in_archive(&self.inner, fork, skipped, present).await
    }

    async fn follow_change(&self, upstream: Option<&Upstream>) -> FollowChange {
        follow::compare(&self.inner, upstream).await
    }

    async fn follow(&self, upstream: Option<&Upstream>) -> Result<(), PgError> {
        follow::follow(&self.inner, upstream).await
    }

    async fn retry_stream(&self) -> Result<(), PgError> {
        follow::retry_stream(&self.inner).await
    }

    async fn end_receiver(&self, pid: i32) -> Result<(), PgError> {
        follow::end_receiver(&self.inner, pid).await
    }

    async fn repair_stream(&self, upstream: &Upstream) -> String {
        follow::repair_stream(&self.inner, upstream).await
    }

    async fn resume_replay(&self) -> Result<(), PgError> {
        Ok(self.inner.run_query(QUERY_LIMIT, |client| Box::pin(query::resume_replay(client))).await?)
    }

    fn end_sessions(&self) {
        spawn::task(drain::end_stray_sessions(Arc::clone(&self.inner)));
    }

    async fn release_replay(&self) -> Result<(), PgError> {
        follow::release_replay(&self.inner).await
    }

    async fn configure(&self, config: Arc<PostgresConfig>, force: bool) -> Result<(), PgError> {
        self.inner.known.lock().obstacle = None;
        settings::configure(&self.inner, config, force).await
    }

    async fn set_synchronous_standby_names(&self, value: Option<&str>) -> Result<(), PgError> {
        settings::set_synchronous(&self.inner, value).await
    }

    async fn bootstrap(&self, cancel: &CancellationToken) -> Result<(), PgError> {
        let Some(config) = &self.inner.bootstrap else {
            return Err(PgError::Refused("no `bootstrap` section: this node must not create a cluster".to_owned()));
        };
        let _job = self.inner.start_job();
        self.inner.clear_data_dir_facts();
        self.inner.installation.set_role(SettingsRole::Primary);
        self.inner.end_leftovers().await?;
        let data_dir = self.inner.installation.data_dir();
        blocking(move || {
            unfinished::write_marker(&data_dir, UnfinishedJob::Bootstrap);
            data_dir_removal::make_ready(&data_dir)
        })
        .await?;
        let created = bootstrap::create(&self.inner.installation, config, cancel).await;
        self.inner.errors.lock().note_job(FailingStep::Bootstrap, &created);
        let state = match created? {
            bootstrap::CreatedCluster::New => PostgresState::Starting,
            bootstrap::CreatedCluster::Restored(recovering) => {
                custom_bootstrap::begin(&self.inner, &recovering).await?;
                PostgresState::BootstrapStarting
            }
        };
        let plan = StartPlan { recovery: Recovery::Keep, role: Role::Primary, timeout: None };
        start::start(&self.inner, &plan, state, cancel).await.map(drop)
    }

    async fn post_bootstrap(&self, cancel: &CancellationToken) -> Result<(), PgError> {
        let (config, data_dir) = (self.inner.bootstrap.clone().unwrap_or_default(), self.inner.installation.data_dir());
        blocking(move || shared_tablespaces::allow_new(&data_dir)).await?;
        let installation = &self.inner.installation;
        let session = installation.connect(&installation.superuser_params()).await?;
        let checked = bootstrap::check_recovery(&config, &session).await;
        self.inner.errors.lock().note_job(FailingStep::Bootstrap, &checked);
        checked?;
        bootstrap::ensure_superuser(installation, &session).await?;
        last_commit::note(&session, installation.data_dir()).await;
        drop(session);
        // From here on, the passwords are known, and the operator's script finds the server as it will stay.
        custom_bootstrap::end(&self.inner, cancel).await?;
        let session = installation.connect(&installation.superuser_params()).await?;
        let completed = bootstrap::post_bootstrap(installation, &config, &session, cancel).await;
        self.inner.errors.lock().note_job(FailingStep::Bootstrap, &completed);
        completed
    }

    async fn check_source(&self, upstream: &Upstream) -> Result<(), PgError> {
        follow::connect_upstream(&self.inner, upstream).await.map(drop)
    }

    async fn may_be_primary(&self, upstream: &Upstream, if_silent: bool) -> bool {
        primary_check::may_be_primary(&self.inner.installation, upstream, if_silent).await
    }

    async fn clone_from(&self, plan: &ClonePlan, cancel: &CancellationToken) -> Result<(), PgError> {
        let _job = self.inner.start_job();
        self.inner.clear_data_dir_facts();
        self.inner.end_leftovers().await?;
        let cloned = clone::clone_from(&self.inner.installation, plan, cancel).await;
        let failure = cloned.as_ref().err().filter(|error| !matches!(error, PgError::Cancelled));
        self.inner.known.lock().clone_failure = failure.map(|error| format!("the last copy has failed: {error}"));
        self.inner.errors.lock().note_job(FailingStep::Copy, &cloned);
        cloned
    }

    async fn follow_upgrade(&self, leader: &Upstream, cancel: &CancellationToken) -> Result<(), PgError> {
        let _job = self.inner.start_job();
        // A clean shutdown writes everything that was replayed to the files.
        let plan = StopPlan { mode: StopMode::Fast, checkpoint: false, timeout: None };
        stop::stop(&self.inner, &plan, None, cancel).await?;
        self.inner.prepare_removal().await?;
        major_upgrade::follow(&self.inner.installation, leader, cancel).await
    }

    async fn check_divergence(&self, leader: &Upstream) -> Divergence {
        rewind::check_divergence(&self.inner.installation, leader).await
    }

    async fn rewind(&self, leader: &Upstream, cancel: &CancellationToken) -> RewindOutcome {
        let _job = self.inner.start_job();
        if let Err(error) = self.inner.end_leftovers().await {
            return RewindOutcome::Postponed(error.to_string());
        }
        let outcome = rewind::rewind(&self.inner.installation, leader, cancel).await;
        let error = match &outcome {
            RewindOutcome::Done => None,
            RewindOutcome::SourceLost(why) | RewindOutcome::Failed(why) | RewindOutcome::Postponed(why) => Some(why),
        };
        if !cancel.is_cancelled() {
            self.inner.errors.lock().set(FailingStep::Rewind, error.map(String::as_str));
        }
        outcome
    }

    async fn crash_recovery(&self, cancel: &CancellationToken) -> Result<(), PgError> {
        let _job = self.inner.start_job();
        self.inner.end_leftovers().await?;
        stop::end_orphans(&self.inner).await;
        crash_recovery::crash_recovery(&self.inner.installation, cancel).await
    }

    async fn archive_last_segment(&self, cancel: &CancellationToken) -> Result<(), PgError> {
        let _job = self.inner.start_job();
        archive::archive_last_segment(&self.inner.installation, cancel).await
    }

    async fn checkpoint(&self) -> Result<(), PgError> {
        self.inner.checkpoint(CHECKPOINT_LIMIT).await
    }

    async fn switch_wal(&self) -> Result<(), PgError> {
        // The commit writes a record to the new segment, because it has a transaction ID.
        let statements = "SELECT pg_catalog.pg_switch_wal(); SELECT pg_catalog.txid_current()";
        self.inner.execute_alone(statements, SWITCH_WAL_LIMIT).await
    }

    async fn remove_data_dir(&self) -> Result<(), PgError> {
        let config = self.inner.installation.config();
        let may_delete =
            config.remove_data_directory_on_rewind_failure || config.remove_data_directory_on_diverged_timelines;
        self.inner.remove(if may_delete { unfinished::set_aside } else { data_dir_removal::set_aside }).await
    }

    async fn move_data_dir_away(&self) -> Result<(), PgError> {
        self.inner.remove(|data_dir, keep| data_dir_removal::set_aside(data_dir, keep.if_possible())).await
    }

    async fn discard_unfinished(&self) -> Result<(), PgError> {
        self.inner.remove(unfinished::discard).await
    }

    async fn forget_unfinished(&self) -> Result<(), PgError> {
        let (data_dir, server) =
            (self.inner.installation.data_dir(), self.postmaster().map(|postmaster| postmaster.pid));
        blocking(move || {
            leftovers::kill_all(&data_dir, server).map_err(|stuck| PgError::Refused(stuck.why))?;
            unfinished::remove_marker(&data_dir)
        })
        .await
    }

    async fn replace_data(&self) -> Result<(), PgError> {
        let _job = self.inner.start_job();
        major_upgrade::fill(&self.inner.installation).await?;
        let replaced = async {
            let (data_dir, keep) = self.inner.prepare_removal().await?;
            blocking(move || staged_copy::replace(&data_dir, keep)).await
        };
        let replaced = replaced.await;
        if replaced.is_err() {
            let data_dir = self.inner.installation.data_dir();
            blocking(move || staged_copy::undo_upgrade(&data_dir)).await?;
        }
        replaced
    }

    async fn keep_old_data(&self, cancel: &CancellationToken) -> Result<(), PgError> {
        // After a clean shutdown, the control file shows how far the data go.
        self.stop(&StopPlan { mode: StopMode::Fast, checkpoint: false, timeout: None }, None, cancel).await?;
        self.inner.remove(major_upgrade::keep_old_data).await
    }

    async fn return_to_old_data(&self) -> Result<(), PgError> {
        let _job = self.inner.start_job();
        let upgrade = self.inner.installation.config().upgrade.clone();
        let upgrade = upgrade.ok_or_else(|| PgError::Refused("no upgrade is known".to_owned()))?;
        let (data_dir, keep) = self.inner.prepare_removal().await?;
        major_upgrade::renew_old_passwords(&self.inner.installation, &upgrade.from_id).await?;
        blocking(move || major_upgrade::put_back_old_data(&data_dir, &upgrade.from_id, keep)).await
    }

    async fn sync_slots(&self, sync: &SlotSync) -> Result<(), PgError> {
        let inner = &self.inner;
        let session = inner.session().await?;
        let elsewhere = |database: String| async move { inner.connect_local(Some(&database)).await };
        let failures = slots::sync_with_failures(&session, sync, elsewhere).await?;
        let failures = Vec::from_iter(failures.into_iter().map(|(name, error)| (name, error.to_string())));
        inner.errors.lock().set_objects(FailingStep::Slot, &failures);
        self.inner.sessions.put_back(session);
        Ok(())
    }

    fn update_slot_copies(&self, update: &SlotCopyUpdate) {
        slot_copies::update(&self.inner, update);
    }

    async fn copy_slots(
        &self,
        leader: &Upstream,
        slots: &[WantedSlot],
        cancel: &CancellationToken,
    ) -> Result<Option<StartOutcome>, PgError> {
        slot_copies::copy(&self.inner, leader, slots, cancel).await
    }

    async fn force_hot_standby_feedback(&self, on: bool) -> Result<(), PgError> {
        slot_copies::force_feedback(&self.inner, on).await
    }

    async fn timeline_history(&self, timeline: Timeline) -> Result<(Vec<HistoryLine>, Option<String>), PgError> {
        let path = self.inner.installation.wal_dir().join(timeline.history_file());
        blocking(move || promote::history(&path, timeline)).await
    }

    fn note_position(&self, highest: Option<(Timeline, Lsn)>) {
        *self.inner.cluster_position.lock() = highest;
    }

    fn note_leader(&self, has_lock: Option<bool>) {
        role::note_leader(&self.inner, has_lock);
    }

    fn callback(&self, event: Callback, role: Role) {
        self.inner.known.lock().role = Some(role);
        self.inner.callback(event, role);
    }

    async fn replication(&self) -> Vec<serde_json::Value> {
        let asked = self.inner.run_query(QUERY_LIMIT, |client| Box::pin(query::replication(client))).await;
        asked.unwrap_or_default()
    }
}
