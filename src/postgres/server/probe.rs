//! Reads the state of the server and its files within a time limit. What cannot be read in time is left out, never
//! guessed.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::client::connection::ConnectionFailure;
use crate::client::query::{self, MonitorResult, MonitorScope, StartupProcess};
use crate::client::replication::{ConnectionTarget, Replication};
use crate::data::control_data::{self, ClusterState};
use crate::data::{data_dir, mounts, promotion, unfinished};
use crate::processes::process::{PidFile, PidFileOwner, Postmaster};
use crate::processes::programs::Program;
use crate::processes::{orphans, process_tree, sockets};
use crate::wal::wal_fetch;
use crate::{Probe, version};
use pgherd_cluster::faulty_setting::FaultySetting;
use pgherd_cluster::{
    ControlData, DataDir, InstanceState, Lsn, PostgresState, SystemId, Timeline, UnfinishedJob, WalOnDisk, WalSender,
    as_ms,
};
use pgherd_io::spawn;

use super::{ServerInner, failure, names_in_force, readiness, settings, wal_on_disk};

/// Time limit for the first read of the files. Until then the agent does not know whether a server is running, and a
/// leader that takes its server for stopped would release the leader key beside it.
const FIRST_READ_LIMIT: Duration = Duration::from_secs(5);

/// Time limit for the look at a history file. The disk has answered just before.
const HISTORY_LIMIT: Duration = Duration::from_millis(200);

/// What the files and the process table show.
#[derive(Clone)]
pub(super) struct DataDirFacts {
    data_dir: DataDir,
    is_recovery_configured: bool,
    is_restored: bool,
    has_backup_label: bool,
    postmaster: Option<Postmaster>,
    pid_file: Option<PidFile>,
    system_id: Option<SystemId>,
    shortage: Option<String>,
    missing_part: Option<String>,
    missing_volume: Option<String>,
    control_error: Option<String>,
    major: Option<u32>,
    unfinished: Option<UnfinishedJob>,
    is_promotion_requested: bool,
    archive_progress: Option<u64>,
    control_stamp: Option<(SystemTime, u64)>,
    /// The control file said so just before its stamp was read.
    is_in_production: bool,
    rewind_program: PathBuf,
    copy_idle: Option<Duration>,
}

impl DataDirFacts {
    fn is_stopping(&self) -> bool {
        self.pid_file.as_ref().is_some_and(|file| file.status.as_deref() == Some("stopping"))
    }

    /// Whether the server is a standby, and is not being promoted.
    pub(super) fn is_standby(&self) -> bool {
        self.is_recovery_configured && !self.is_promotion_requested
    }
}

/// Whether the server answers queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reachability {
    /// There is no postmaster.
    NotRunning,
    /// It answers, even if with an error.
    Answers,
    /// It refuses all connections because it starts up or shuts down.
    NotReady,
    /// It did not answer, or was not queried.
    NoResponse,
}

/// The next state of the server while no job is running.
fn next_state(present: PostgresState, seen: Reachability) -> PostgresState {
    match (seen, present) {
        (Reachability::NotRunning, PostgresState::Running) => PostgresState::Crashed,
        (Reachability::NotRunning, PostgresState::Starting | PostgresState::BootstrapStarting) => {
            PostgresState::StartFailed
        }
        (Reachability::NotRunning, PostgresState::Stopping | PostgresState::StopFailed | PostgresState::Restarting) => {
            PostgresState::Stopped
        }
        (Reachability::NotRunning, other) => other,
        (Reachability::Answers, _) => PostgresState::Running,
        (Reachability::NotReady, PostgresState::BootstrapStarting | PostgresState::Stopping) => present,
        (Reachability::NotReady, _) => PostgresState::Starting,
        (
            Reachability::NoResponse,
            PostgresState::Running
            | PostgresState::Stopping
            | PostgresState::StopFailed
            | PostgresState::BootstrapStarting,
        ) => present,
        // The server was started outside of the agent.
        (Reachability::NoResponse, _) => PostgresState::Starting,
    }
}

pub(super) async fn probe(inner: &Arc<ServerInner>, ask: &Probe) -> InstanceState {
    let deadline = Instant::now() + ask.budget;
    let mut found = InstanceState { copying: inner.installation.copy_progress(), ..InstanceState::default() };
    // Half of the time, so that enough is left for the query if the disk hangs.
    let Some(files) = read_files(inner, ask.budget / 2).await else {
        found.data_dir = DataDir::Inaccessible("no answer from the file system".to_owned());
        found.is_postmaster_alive = inner.installation.postmaster.living().is_some();
        found.is_postmaster_unknown = inner.installation.postmaster.get().is_none();
        found.state = Some(inner.installation.state().0);
        return found;
    };
    register_postmaster(inner, &files);
    let answer = query_server(inner, ask, &files, deadline).await;
    update_state(inner, &files, &answer);
    found.state = Some(inner.installation.state().0);
    found.is_postmaster_alive = files.postmaster.is_some();
    found.accepts_connections = matches!(answer, Some(Ok(_) | Err(ConnectionFailure::Refused(_))));
    found.server_version = files.major;
    add_refusal(inner, &files, answer.as_ref(), &mut found);
    found.is_restarting_backends =
        matches!(answer, Some(Err(ConnectionFailure::NotReady(_)))) && has_been_ready(inner, &files, deadline).await;
    found.is_disk_failing = matches!(answer, Some(Err(ConnectionFailure::StorageFailure(_))));
    if let (Some(postmaster), Some(Err(ConnectionFailure::NoResponse(_)))) = (files.postmaster, &answer) {
        found.blocked_context_switches = process_tree::blocked_context_switches(postmaster.pid);
    }
    let startup = answer.as_ref().and_then(|answer| answer.as_ref().ok()?.startup);
    match answer {
        Some(Ok(answer)) => server_facts(inner, ask, &files, answer, &mut found, deadline).await,
        Some(Err(failure)) => tracing::debug!("the server was not observed: {failure:?}"),
        None => {}
    }
    if files.postmaster.is_none() && files.data_dir == DataDir::Present {
        found.control = control(inner, files.control_stamp, deadline).await;
    }
    found.wal_on_disk = untold_wal(inner, &files, &found, startup, deadline).await;
    wal_on_disk::count_as_received(&mut found);
    found.can_rewind = can_rewind(inner, found.control.as_ref(), &files, deadline).await;
    found.lost_commits = inner.installation.lost_commits();
    found.obstacle = inner.obstacle(files.data_dir == DataDir::Present).or_else(|| files.missing_part.clone());
    let known = inner.known.lock();
    found.is_wal_disk_low = known.is_wal_disk_low;
    if files.postmaster.is_some() {
        found.postmaster_start_time.clone_from(&known.start_time);
        found.server_version = known.version.or(files.major);
        found.archiving = known.archiving();
    }
    found.pending_restart.clone_from(&known.pending);
    // PostgreSQL removes `standby.signal` at the end of the promotion, just before the first write.
    found.is_promoting = files.postmaster.is_some()
        && files.is_recovery_configured
        && (files.is_promotion_requested || known.is_promoted_by_others == Some(true))
        && found.is_primary() != Some(true);
    drop(known);
    (found.failure, found.faulty_setting) = present_failure(inner, &found);
    (found.data_dir, found.unfinished) = (files.data_dir, files.unfinished);
    found.is_recovery_configured = files.is_recovery_configured;
    (found.is_restored, found.archive_progress) = (files.is_restored, files.archive_progress);
    (found.has_backup_label, found.system_id) = (files.has_backup_label, files.system_id);
    (found.shortage, found.missing_volume) = (files.shortage, files.missing_volume);
    (found.control_error, found.copy_idle_ms) = (files.control_error, files.copy_idle.map(as_ms));
    add_symptoms(inner, ask, files.postmaster, &mut found);
    // At the end, because these durations count up to the observation.
    add_durations(inner, &mut found);
    found
}

/// The WAL that the server's own position does not show.
async fn untold_wal(
    inner: &ServerInner,
    files: &DataDirFacts,
    found: &InstanceState,
    startup: Option<StartupProcess>,
    deadline: Instant,
) -> Option<WalOnDisk> {
    if found.accepts_connections {
        let control = control(inner, files.control_stamp, deadline);
        return wal_on_disk::unreplayed_wal(inner, found.monitor.as_ref()?.replay_lsn, startup, control).await;
    }
    let is_complete = files.data_dir == DataDir::Present && files.unfinished.is_none();
    is_complete.then(|| wal_on_disk::known_wal(inner, found.control.as_ref()))
}

/// Adds why the server takes no new connections, although it runs.
fn add_refusal(
    inner: &ServerInner,
    files: &DataDirFacts,
    answer: Option<&Result<MonitorResult, ConnectionFailure>>,
    found: &mut InstanceState,
) {
    let new_failure = inner.known.lock().new_connection_failure.clone().filter(|_| matches!(answer, Some(Ok(_))));
    found.new_connections_fail =
        matches!(new_failure, Some(ConnectionFailure::StorageFailure(_) | ConnectionFailure::NoResponse(_)));
    found.turns_away = match answer {
        Some(Err(ConnectionFailure::Refused(why))) => Some(why.clone()),
        // A smart shutdown serves the agent's open session, and waits for its end.
        Some(Ok(_)) if files.is_stopping() && !inner.is_job_running() => {
            Some("the database system is shutting down".to_owned())
        }
        Some(Ok(_) | Err(_)) | None => new_failure.map(|failure| failure.message().to_owned()),
    };
}

/// Adds the results of the checks that run in the background, and starts those of a new primary.
fn add_symptoms(inner: &ServerInner, ask: &Probe, postmaster: Option<Postmaster>, found: &mut InstanceState) {
    let mut errors = inner.errors.lock();
    errors.end_needless(found, ask.slots);
    found.last_errors = errors.all();
    drop(errors);
    let mut known = inner.known.lock();
    if found.state != Some(PostgresState::Running) || postmaster.is_none() || postmaster != known.postmaster {
        return;
    }
    known.is_start_failing = false;
    if found.is_primary() == Some(true) && !std::mem::replace(&mut known.is_primary, true) {
        inner.new_primary.notify_one();
    }
    if known.is_primary {
        found.write_obstacles.clone_from(&known.write_obstacles);
        found.link_faults.clone_from(&known.link_faults);
    } else {
        found.write_obstacles = known.refused_logins.clone().map(|refusal| vec![refusal]);
    }
    found.size_bytes = known.size_bytes.filter(|_| known.is_primary || known.is_standby_leader == Some(true));
}

/// Whether the pid file says `ready`, before and after a refused connection. A start and a shutdown change it; a crash
/// of a backend does not.
async fn has_been_ready(inner: &ServerInner, files: &DataDirFacts, deadline: Instant) -> bool {
    let was_ready = files.pid_file.as_ref().is_some_and(|file| file.status.as_deref() == Some("ready"));
    let Some(postmaster) = files.postmaster.filter(|_| was_ready) else { return false };
    timeout_at(deadline, readiness::is_ready_in_pid_file(inner, postmaster, Duration::ZERO)).await.unwrap_or(false)
}

/// For how long the server has accepted writes, or has not.
fn add_durations(inner: &ServerInner, found: &mut InstanceState) {
    let stop = *inner.installation.before_stop.lock();
    (found.commit_wait_ms, found.was_silent_at_stop) = (stop.commit_wait_ms, stop.is_silent);
    found.down_ms = inner.installation.down_for().map(as_ms);
    found.writable_ms = inner.known.lock().writable_since.map(|since| as_ms(since.elapsed()));
}

/// While the disk does not answer, this returns the facts last read. Only the postmaster is current, because the
/// process table is in memory.
async fn read_files(inner: &Arc<ServerInner>, limit: Duration) -> Option<DataDirFacts> {
    let here = Arc::clone(inner);
    let read = move || {
        let directory = here.installation.data_dir();
        let present = mounts::inspect_with_volume(&directory);
        let is_present = present == DataDir::Present;
        let postmaster = match here.installation.pid_file_owner() {
            PidFileOwner::Postmaster(postmaster) => Some(postmaster),
            PidFileOwner::NoProcess | PidFileOwner::SingleUser(_) | PidFileOwner::OtherProcess(_) => None,
        };
        if postmaster.is_none() && is_present {
            kill_orphans_once(&here, &directory);
        }
        let head = control_data::read_control_head(&directory);
        let is_in_production = head.as_ref().is_some_and(|head| head.state == ClusterState::Production);
        let control_stamp = std::fs::metadata(directory.join("global/pg_control"))
            .ok()
            .and_then(|metadata| Some((metadata.modified().ok()?, metadata.ino())));
        let system_id = head.and_then(|head| head.system_id);
        let (shortage, control_error) = if system_id.is_none() { open_error(&directory) } else { (None, None) };
        let unfinished = unfinished::read_marker(&directory);
        let is_to_be_started = is_present && postmaster.is_none() && unfinished.is_none();
        let missing_volume = || mounts::MissingVolumes::read().obstacle_of_data(&directory);
        let promoted = postmaster.filter(|server| promotion::is_requested(&directory, *server));
        DataDirFacts {
            missing_volume: postmaster.is_none().then(missing_volume).flatten(),
            missing_part: is_to_be_started.then(|| mounts::missing_part(&directory)).flatten(),
            is_restored: is_present && data_dir::is_restored(&directory),
            is_recovery_configured: is_present && data_dir::is_recovery_configured(&directory),
            has_backup_label: is_present && directory.join("backup_label").exists(),
            postmaster,
            is_promotion_requested: promoted.is_some(),
            archive_progress: promoted.and_then(wal_fetch::request_progress),
            pid_file: PidFile::read(&directory),
            shortage,
            control_error,
            system_id,
            major: version::of_data_dir(&directory),
            unfinished,
            data_dir: present,
            control_stamp,
            is_in_production,
            // Where the programs are depends on the version of the data.
            rewind_program: here.installation.program_path("pg_rewind"),
            copy_idle: here.installation.copy_idle(),
        }
    };
    // Only one read at a time: while the disk does not answer, each read blocks a thread.
    let files = async {
        let permit = Arc::clone(&inner.file_reads).acquire_owned().await.ok()?;
        let files = spawn::blocking(move || {
            let files = read();
            drop(permit);
            files
        });
        files.await.ok()
    };
    let is_first = inner.installation.postmaster.get().is_none() && inner.known.lock().files.is_none();
    let limit = if is_first { limit.max(FIRST_READ_LIMIT) } else { limit };
    if let Ok(Some(files)) = timeout(limit, files).await {
        return Some(files);
    }
    tracing::warn!("the file system of the data directory did not answer within {limit:?}");
    let last = inner.known.lock().files.clone()?;
    Some(DataDirFacts { postmaster: inner.installation.postmaster.living(), pid_file: None, ..last })
}

/// Why the control file exists but cannot be opened: because the agent lacks file descriptors or memory, or for another
/// reason, such as its owner.
fn open_error(directory: &Path) -> (Option<String>, Option<String>) {
    let path = directory.join("global/pg_control");
    match std::fs::File::open(&path) {
        Err(error) if process_tree::is_shortage(&error) => (Some(error.to_string()), None),
        Err(error) if error.kind() != ErrorKind::NotFound => (None, Some(format!("{}: {error}", path.display()))),
        Ok(_) | Err(_) => (None, None),
    }
}

/// Kills the orphaned processes of a dead postmaster, once for each postmaster. They may still acknowledge commits, and
/// the decision based on this probe may release the leader key.
fn kill_orphans_once(inner: &ServerInner, directory: &Path) {
    let last = inner.installation.postmaster.get();
    if !process_tree::is_readable() || inner.known.lock().orphans_killed_after.replace(last) == Some(last) {
        return;
    }
    let killed = orphans::kill_orphans(directory);
    if killed > 0 {
        tracing::warn!("killed {killed} processes that a dead postmaster left behind");
    }
}

/// If the postmaster is a new one, forgets what was cached about the previous one, and wakes the watcher.
fn register_postmaster(inner: &ServerInner, files: &DataDirFacts) {
    let mut known = inner.known.lock();
    known.files = Some(files.clone());
    if files.postmaster.is_none() || files.postmaster == known.postmaster {
        return;
    }
    known.set_postmaster(files.postmaster);
    drop(known);
    inner.sessions.clear();
    inner.installation.set_running_address(files.pid_file.as_ref().and_then(|file| file.port));
    inner.watcher.notify_one();
}

async fn query_server(
    inner: &ServerInner,
    ask: &Probe,
    files: &DataDirFacts,
    deadline: Instant,
) -> Option<Result<MonitorResult, ConnectionFailure>> {
    files.postmaster?;
    let state = inner.installation.state().0;
    if inner.is_job_running() && matches!(state, PostgresState::Stopping | PostgresState::Restarting) {
        return None;
    }
    let status = files.pid_file.as_ref().and_then(|file| file.status.as_deref());
    if state.is_starting() && status == Some("starting") {
        // The pid file already says that the server is starting. A connection would only add a line to its log.
        return Some(Err(ConnectionFailure::NotReady("starting".to_owned())));
    }
    let include = MonitorScope { slots: ask.slots, senders: ask.senders };
    let left = deadline.saturating_duration_since(Instant::now());
    Some(inner.run_query(left, |client| Box::pin(query::monitor(client, include))).await)
}

/// Why the server does not work, which is forgotten when it streams or accepts writes, or that its disk is full.
fn present_failure(inner: &ServerInner, found: &InstanceState) -> (Option<String>, Option<FaultySetting>) {
    let mut known = inner.known.lock();
    if found.monitor.as_ref().is_some_and(|monitor| !monitor.in_recovery || monitor.is_streaming()) {
        (known.failure, known.faulty_setting) = (None, None);
        known.lacks_removed_wal = false;
    }
    let failure = known.clone_failure.as_ref().or(known.failure.as_ref()).or(known.full_disk.as_ref());
    (failure.cloned(), known.faulty_setting.clone())
}

fn update_state(
    inner: &Arc<ServerInner>,
    files: &DataDirFacts,
    answer: &Option<Result<MonitorResult, ConnectionFailure>>,
) {
    let seen = match (files.postmaster, answer) {
        (None, _) => Reachability::NotRunning,
        // It has ended since the files were read, so the refusal is not its answer.
        (Some(postmaster), Some(Err(ConnectionFailure::Refused(_)))) if !postmaster.is_alive() => {
            Reachability::NoResponse
        }
        (_, Some(Ok(_) | Err(ConnectionFailure::Refused(_) | ConnectionFailure::StorageFailure(_)))) => {
            Reachability::Answers
        }
        (_, Some(Err(ConnectionFailure::NotReady(_)))) => Reachability::NotReady,
        (_, None | Some(Err(ConnectionFailure::NoResponse(_)))) => Reachability::NoResponse,
    };
    log_refusal(inner, answer);
    if inner.is_job_running() {
        return;
    }
    let present = inner.installation.state().0;
    let next = next_state(present, seen);
    if next != present {
        tracing::info!("PostgreSQL is {next} (was {present})");
        // No event reports the crash of a backend, so this probe may come a cycle later.
        let lost_since = inner.sessions.lost_since().filter(|lost| *lost > inner.installation.state().1);
        if let Some(since) = lost_since.filter(|_| present == PostgresState::Running) {
            inner.installation.begin_downtime_at(since);
        }
        inner.installation.set_state(next);
        if next == PostgresState::Running {
            inner.watcher.notify_one();
        } else if [PostgresState::Crashed, PostgresState::StartFailed].contains(&next) {
            failure::find(inner, None);
        }
    }
    if seen == Reachability::NotReady || (seen == Reachability::NoResponse && next.is_starting()) {
        inner.awaits_ready.store(true, Ordering::Release);
        inner.watcher.notify_one();
    } else if seen == Reachability::Answers && inner.awaits_ready.swap(false, Ordering::AcqRel) {
        // This probe may come from the REST API. The agent's loop must know as well.
        inner.events.notify_one();
    }
}

/// Logs a refusal once, until the reason changes.
fn log_refusal(inner: &ServerInner, answer: &Option<Result<MonitorResult, ConnectionFailure>>) {
    let why = match answer {
        Some(Ok(_)) => None,
        Some(Err(ConnectionFailure::Refused(why) | ConnectionFailure::StorageFailure(why))) => Some(why.clone()),
        Some(Err(ConnectionFailure::NotReady(_) | ConnectionFailure::NoResponse(_))) | None => return,
    };
    let before = std::mem::replace(&mut inner.known.lock().refusal, why.clone());
    match why {
        Some(why) if before.as_ref() != Some(&why) => {
            tracing::warn!("the server is up, but could not be observed: {why}");
        }
        None if before.is_some() => tracing::info!("the server can be observed again"),
        _ => {}
    }
}

async fn server_facts(
    inner: &Arc<ServerInner>,
    ask: &Probe,
    files: &DataDirFacts,
    answer: MonitorResult,
    found: &mut InstanceState,
    deadline: Instant,
) {
    let is_adopted = {
        let mut known = inner.known.lock();
        known.start_time = Some(answer.start_time);
        known.version = Some(answer.version);
        known.has_archive = answer.monitor.is_archiving;
        known.timeline = answer.monitor.timeline.or(known.timeline);
        known.replayed = answer.monitor.in_recovery.then_some(answer.monitor.replay_lsn);
        known.foreign_timeline.take_if(|foreign| Some(foreign.timeline) <= answer.monitor.timeline);
        if !answer.monitor.in_recovery && known.writable_since.is_none() {
            known.note_writable(files.control_stamp.filter(|_| files.is_in_production).map(|(written, _)| written));
        }
        known.is_adopted
    };
    if !is_adopted && !inner.is_job_running() {
        let left = deadline.saturating_duration_since(Instant::now());
        match timeout(left, settings::adopt(inner)).await {
            Ok(Ok(())) => {
                // Settings that changed while no agent was running are applied in the background.
                inner.must_apply_settings.store(true, Ordering::Release);
                inner.watcher.notify_one();
            }
            Ok(Err(error)) => tracing::warn!("the settings of the running server could not be read yet: {error}"),
            Err(_) => tracing::warn!("the settings of the running server could not be read in time"),
        }
    }
    if answer.monitor.in_recovery && inner.known.lock().is_promoted_by_others.is_none() {
        // Once is enough: promotions that this agent requests are recorded.
        let left = deadline.saturating_duration_since(Instant::now());
        let asked = inner.run_query(left, |client| Box::pin(query::is_promotion_ongoing(client))).await;
        // PostgreSQL does not report a promotion whose signal file it has not read yet.
        let is_final = |is_ongoing: &bool| *is_ongoing || !files.is_promotion_requested;
        inner.known.lock().is_promoted_by_others = asked.ok().filter(is_final);
    }
    // Only a cycle, which also reads the slots, ends a watch: another probe would cancel the report of an exit.
    inner.wal_processes.watch(&answer.wal_processes, ask.senders && ask.slots, &inner.events);
    let mut monitor = answer.monitor;
    if answer.is_commit_overdue {
        add_retransmissions(&mut monitor.senders, deadline).await;
    }
    if monitor.in_recovery && monitor.timeline.is_none() && ask.standby_timeline {
        monitor.timeline = standby_timeline(inner, monitor.replay_lsn, deadline).await;
    }
    if let Some(timeline) = monitor.timeline
        && monitor.in_recovery
        && !monitor.is_streaming()
    {
        monitor.has_next_history = has_next_history(inner, timeline, deadline).await;
    }
    // Only a cycle asks, because only a cycle changes the names.
    if let Some(postmaster) = files.postmaster.filter(|_| ask.senders && ask.slots) {
        names_in_force::observe(inner, postmaster, &mut monitor, deadline).await;
    }
    let of = inner.known.lock().postmaster;
    (found.unready_slots, found.broken_slots) = inner.slot_maintenance.pending_slots(of, &monitor);
    found.monitor = Some(monitor);
}

async fn add_retransmissions(senders: &mut [WalSender], deadline: Instant) {
    let Ok(Ok(backlogs)) = timeout_at(deadline, spawn::blocking(sockets::backlogs)).await else { return };
    let peer = |sender: &WalSender| Some(SocketAddr::new(sender.address.as_ref()?.parse().ok()?, sender.port?));
    for sender in senders {
        let count = peer(sender).and_then(|peer| backlogs.get(&peer)).map(|backlog| backlog.retransmissions);
        sender.retransmissions = count.filter(|count| *count > 0);
    }
}

/// The timeline that a standby replays. Only the replication protocol shows it, and such a connection costs the server
/// a process and some milliseconds. Health checks would open one each while nothing arrives from the upstream. So the
/// answer is used again until the server has replayed more WAL: only a record can change the timeline.
async fn standby_timeline(inner: &ServerInner, replayed: Lsn, deadline: Instant) -> Option<Timeline> {
    let last = inner.known.lock().standby_timeline;
    if let Some((_, timeline)) = last.filter(|(at, _)| *at == replayed) {
        return Some(timeline);
    }
    let of = inner.known.lock().postmaster;
    let limit = deadline.saturating_duration_since(Instant::now());
    let asked = async {
        let target = ConnectionTarget::new(&inner.installation.local_replication_params())?;
        Replication::connect(&target, limit).await?.identify_system().await
    };
    match timeout(limit, asked).await {
        Ok(Ok(identity)) => {
            let mut known = inner.known.lock();
            if known.postmaster == of {
                known.standby_timeline = Some((replayed, identity.timeline));
            }
            Some(identity.timeline)
        }
        Ok(Err(error)) => {
            tracing::debug!("the local timeline is not known: {error}");
            None
        }
        Err(_) => None,
    }
}

/// Whether the history file of the next timeline has arrived. `false` also if the disk does not answer.
async fn has_next_history(inner: &Arc<ServerInner>, timeline: Timeline, deadline: Instant) -> bool {
    let here = Arc::clone(inner);
    let looked = async {
        let permit = Arc::clone(&inner.file_reads).acquire_owned().await.ok()?;
        let look = spawn::blocking(move || {
            let _permit = permit;
            let next = Timeline(timeline.0.saturating_add(1));
            here.installation.wal_dir().join(next.history_file()).exists()
        });
        look.await.ok()
    };
    timeout_at(deadline.min(Instant::now() + HISTORY_LIMIT), looked).await.ok().flatten().unwrap_or_default()
}

/// The control data. They are read again only when the file has changed.
async fn control(inner: &ServerInner, stamp: Option<(SystemTime, u64)>, deadline: Instant) -> Option<ControlData> {
    if inner.installation.state().0 == PostgresState::CreatingReplica {
        return None;
    }
    let stamp = stamp?;
    if let Some((of, control)) = &inner.known.lock().control
        && *of == stamp
    {
        return Some(control.clone());
    }
    match timeout_at(deadline, inner.installation.control_data()).await {
        Ok(Ok(control)) => {
            inner.known.lock().control = Some((stamp, control.clone()));
            Some(control)
        }
        Ok(Err(error)) => {
            tracing::warn!("{error}");
            None
        }
        Err(_) => None,
    }
}

/// Whether `pg_rewind` is enabled and works, and the data directory allows it.
async fn can_rewind(
    inner: &ServerInner,
    control: Option<&ControlData>,
    files: &DataDirFacts,
    deadline: Instant,
) -> bool {
    if !inner.installation.config().use_pg_rewind
        || files.data_dir != DataDir::Present
        || inner.installation.state().0 == PostgresState::CreatingReplica
    {
        return false;
    }
    let is_rewindable = match (control, inner.known.lock().is_rewindable) {
        (Some(control), _) => Some(control.rewindable),
        (None, known) => known,
    };
    let is_rewindable = match is_rewindable {
        Some(known) => known,
        None => match timeout_at(deadline, inner.installation.control_data()).await {
            Ok(Ok(control)) => control.rewindable,
            _ => return false,
        },
    };
    inner.known.lock().is_rewindable = Some(is_rewindable);
    is_rewindable && has_rewind_program(inner, &files.rewind_program, deadline).await
}

async fn has_rewind_program(inner: &ServerInner, path: &Path, deadline: Instant) -> bool {
    if let Some((of, works)) = &inner.known.lock().has_rewind_program
        && of == path
    {
        return *works;
    }
    let program = Program::new(path).arg("--help");
    let works = match timeout_at(deadline, program.run(&CancellationToken::new())).await {
        Ok(Ok(finished)) => finished.is_success(),
        Ok(Err(_)) => false,
        Err(_) => return false,
    };
    inner.known.lock().has_rewind_program = Some((path.to_owned(), works));
    works
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_control_file_that_cannot_be_opened_has_a_reason() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(open_error(dir.path()), (None, None), "there is none");
        // No permission would stop a test that runs as root.
        std::fs::write(dir.path().join("global"), "").unwrap();
        let why = open_error(dir.path()).1.unwrap();
        assert!(why.contains("/global/pg_control: Not a directory"), "{why}");
    }

    #[test]
    fn probe_results_change_the_state() {
        let cases = [
            (PostgresState::Running, Reachability::NotRunning, PostgresState::Crashed),
            (PostgresState::Starting, Reachability::NotRunning, PostgresState::StartFailed),
            (PostgresState::Stopping, Reachability::NotRunning, PostgresState::Stopped),
            (PostgresState::Crashed, Reachability::NotRunning, PostgresState::Crashed),
            (PostgresState::CreatingReplica, Reachability::NotRunning, PostgresState::CreatingReplica),
            (PostgresState::Stopped, Reachability::Answers, PostgresState::Running),
            (PostgresState::Starting, Reachability::Answers, PostgresState::Running),
            (PostgresState::Running, Reachability::NotReady, PostgresState::Starting),
            (PostgresState::Stopping, Reachability::NotReady, PostgresState::Stopping),
            (PostgresState::BootstrapStarting, Reachability::NotReady, PostgresState::BootstrapStarting),
            (PostgresState::Running, Reachability::NoResponse, PostgresState::Running),
            (PostgresState::Stopped, Reachability::NoResponse, PostgresState::Starting),
            (PostgresState::StartFailed, Reachability::NotReady, PostgresState::Starting),
        ];
        for (present, seen, expected) in cases {
            assert_eq!(next_state(present, seen), expected, "{present} {seen:?}");
        }
    }
}
