//! Stops the server: sends the signal, follows the shutdown in the control file, and escalates if it takes too long.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::client::connection::ConnectionFailure;
use crate::client::query;
use crate::data::control_data::{ClusterState, read_control_head};
use crate::installation::BeforeStop;
use crate::processes::process::{PidFileOwner, Postmaster};
use crate::processes::programs::Program;
use crate::processes::{leftovers, orphans, process_tree};
use crate::wal::waldump;
use crate::{PgError, StopMode, StopPlan, StopProgress};
use pgherd_cluster::{Lsn, PostgresState};

use super::drain::{AnnouncedStop, drain};
use super::shutdown_watch::{ShutdownWatch, until_checkpoint_stalls};
use super::{CHECKPOINT_LIMIT, QUERY_LIMIT, ServerInner, blocking, shutdown_slot};

/// How long the question for waiting commits, which belong to the outage, may delay an unplanned stop.
const COMMIT_WAIT_LIMIT: Duration = Duration::from_millis(100);

/// With Citus: how long the standbys may take to confirm the commits that wait when a fast shutdown is due.
const CONFIRMATION_LIMIT: Duration = Duration::from_secs(2);

/// A server that has not answered for this long before an unplanned stop may have hung before.
const SILENCE: Duration = Duration::from_millis(500);

/// After a checkpoint of this length, the shutdown has little left to write.
const SHORT_CHECKPOINT: Duration = Duration::from_millis(100);

/// The most checkpoints before one shutdown.
const MAX_CHECKPOINTS: usize = 8;

/// How often the control file is read.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How often the signal is sent again. The shell starts the server with SIGINT and SIGQUIT ignored, so signals are lost
/// until the server has installed its handlers. Repeated signals have no effect.
const RESEND_INTERVAL: Duration = Duration::from_millis(200);

/// Time limit of an immediate shutdown. PostgreSQL kills its own processes after five seconds. A postmaster that is
/// still running then does not react to signals, for example because it is blocked on a file while starting.
const IMMEDIATE_LIMIT: Duration = Duration::from_secs(6);

/// How long an immediate shutdown waits for the `before_stop` script. Another member may already be the leader.
const BEFORE_IMMEDIATE_LIMIT: Duration = Duration::from_secs(1);

/// How long to wait after SIGKILL. Only the kernel can delay the end of a process then.
const KILLED_LIMIT: Duration = Duration::from_secs(10);

/// Time limit for reading files of the data directory, whose disk may not answer.
const FILES_LIMIT: Duration = Duration::from_secs(5);

/// Time limit for reading the control file. The signal to the server waits for it.
const CONTROL_LIMIT: Duration = Duration::from_secs(1);

/// How long the agent's own sessions may take to end before the server gets its signal.
const SESSIONS_LIMIT: Duration = Duration::from_millis(500);

/// How often the agent checks whether its sessions have ended.
const SESSION_TICK: Duration = Duration::from_millis(1);

/// How long the processes of a dead postmaster may take to exit by themselves.
const ORPHANS_LIMIT: Duration = Duration::from_millis(500);

pub(super) async fn stop(
    inner: &Arc<ServerInner>,
    plan: &StopPlan,
    progress: Option<mpsc::Sender<StopProgress>>,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let _job = inner.start_job();
    let named = pid_file_owner_in_time(inner).await;
    let was_running = matches!(named, Ok(PidFileOwner::Postmaster(_)));
    if was_running && !(plan.checkpoint && plan.mode == StopMode::Fast) {
        inner.installation.set_state(PostgresState::Stopping);
    }
    let result = match named {
        Ok(named) => stop_named(inner, named, plan, progress, cancel).await,
        Err(error) => Err(error),
    };
    match &result {
        Ok(()) if was_running => inner.installation.set_state(PostgresState::Stopped),
        Ok(()) | Err(PgError::Cancelled) => {}
        Err(error) => {
            tracing::warn!("pg_ctl stop failed: {error}");
            inner.installation.set_state(PostgresState::StopFailed);
        }
    }
    result
}

/// Stops the server without setting its final state, which the caller does. Sets `stopping` when the signal is sent,
/// unless this is part of a restart.
pub(super) async fn stop_keeping_state(
    inner: &Arc<ServerInner>,
    plan: &StopPlan,
    progress: Option<mpsc::Sender<StopProgress>>,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let named = pid_file_owner_in_time(inner).await?;
    stop_named(inner, named, plan, progress, cancel).await
}

/// The process that uses the data directory. A postmaster that the agent already knows comes first, because that needs
/// no file.
pub(super) async fn pid_file_owner(inner: &Arc<ServerInner>) -> Result<PidFileOwner, PgError> {
    if let Some(postmaster) = inner.installation.postmaster.living() {
        return Ok(PidFileOwner::Postmaster(postmaster));
    }
    let here = Arc::clone(inner);
    blocking(move || Ok(here.installation.pid_file_owner())).await
}

/// Like [`pid_file_owner`], with a time limit.
///
/// # Errors
///
/// Fails if the disk does not answer and the agent has not seen any postmaster yet. A server may run then, so the stop
/// must not count as done: the leader key would be released beside that server.
async fn pid_file_owner_in_time(inner: &Arc<ServerInner>) -> Result<PidFileOwner, PgError> {
    let postmaster = &inner.installation.postmaster;
    if let Some(postmaster) = postmaster.living() {
        return Ok(PidFileOwner::Postmaster(postmaster));
    }
    let here = Arc::clone(inner);
    let read = async {
        // Only one read at a time: while the disk does not answer, each read blocks a thread.
        let permit = Arc::clone(&inner.pid_file_reads).acquire_owned().await;
        blocking(move || {
            let named = here.installation.pid_file_owner();
            drop(permit);
            Ok(named)
        })
        .await
    };
    match tokio::time::timeout(FILES_LIMIT, read).await {
        Ok(named) => named,
        Err(_) if postmaster.get().is_some() => {
            tracing::warn!("the pid file could not be read within {FILES_LIMIT:?}; the server last seen has exited");
            Ok(PidFileOwner::NoProcess)
        }
        Err(_) => {
            let data_dir = inner.installation.data_dir();
            let what = format!("reading postmaster.pid in {}; a server may still run there", data_dir.display());
            Err(PgError::Timeout(FILES_LIMIT, what))
        }
    }
}

async fn stop_named(
    inner: &Arc<ServerInner>,
    named: PidFileOwner,
    plan: &StopPlan,
    progress: Option<mpsc::Sender<StopProgress>>,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let postmaster = match named {
        PidFileOwner::Postmaster(postmaster) => postmaster,
        PidFileOwner::SingleUser(pid) => {
            tracing::warn!("Cannot stop server; single-user server is running (PID: {pid})");
            let why = format!("a server in single-user mode (pid {pid}) is running; wait for its end");
            return Err(PgError::Refused(why));
        }
        PidFileOwner::NoProcess | PidFileOwner::OtherProcess(_) => {
            if plan.mode != StopMode::Immediate || !kill_own_orphans(inner).await {
                end_orphans(inner).await;
            }
            return Ok(());
        }
    };
    let is_gentle = plan.mode == StopMode::Fast && !inner.installation.state().0.is_starting();
    if is_gentle && plan.checkpoint {
        checkpoint_before(inner, plan, postmaster, cancel).await?;
    }
    let _announced = AnnouncedStop::new(&inner.installation);
    if is_gentle {
        let let_clients_go = async {
            drain(inner, plan.checkpoint).await;
            if let Some(announce) = inner.stop_announcement.get().filter(|_| plan.checkpoint) {
                announce().await;
            }
        };
        tokio::select! {
            biased;
            () = cancel.cancelled(), if plan.checkpoint => return Err(PgError::Cancelled),
            () = let_clients_go => {}
            () = postmaster.ended() => {}
        }
    }
    if inner.installation.state().0 != PostgresState::Restarting {
        inner.installation.set_state(PostgresState::Stopping);
    }
    before_stop(inner, plan.mode, postmaster, cancel).await?;
    // While the server is starting, the control file may still say `shut down`.
    let must_report = plan.mode == StopMode::Fast
        && matches!(cluster_state(inner).await, Some(ClusterState::Production | ClusterState::CrashRecovery));
    // A stop without a checkpoint is not planned: another member may have become the leader.
    if plan.mode == StopMode::Fast && !plan.checkpoint {
        let began = Instant::now();
        shutdown_slot::create(inner).await;
        // This query runs shortly before the signal, because a standby that connects in between confirms the commits.
        let waited =
            inner.run_query(COMMIT_WAIT_LIMIT, |client| Box::pin(crate::client::query::commit_wait_ms(client)));
        let waited = waited.await;
        let is_silent = matches!(waited, Err(ConnectionFailure::NoResponse(_))) && began.elapsed() >= SILENCE;
        *inner.installation.before_stop.lock() = BeforeStop { commit_wait_ms: waited.ok().flatten(), is_silent };
    }
    let mut plan = plan.clone();
    if must_report && inner.installation.config().citus.is_some() && do_commits_hang(inner).await {
        // A fast shutdown ends their wait, and Citus then commits in the groups that it reaches. The next leader would
        // lack the record of that commit, and roll back the other parts.
        tracing::warn!("Citus: the standbys may not confirm the last commits; shutting down immediately");
        plan.mode = StopMode::Immediate;
    }
    end_sessions(inner, plan.mode).await;
    let mut stopping = ServerStop { inner, postmaster, must_report, progress };
    stopping.signal(if plan.mode == StopMode::Fast { Signal::SIGINT } else { Signal::SIGQUIT })?;
    stopping.wait(&plan, cancel).await?;
    end_orphans(inner).await;
    // An earlier stop, which was cancelled, may have created it.
    shutdown_slot::remove(inner).await;
    stopping.report_wal_end().await;
    Ok(())
}

/// Whether a commit that waits for standbys now still does so after [`CONFIRMATION_LIMIT`], or the server is silent.
async fn do_commits_hang(inner: &ServerInner) -> bool {
    let began = Instant::now();
    while began.elapsed() < CONFIRMATION_LIMIT {
        let waited = began.elapsed();
        match inner.run_query(CONFIRMATION_LIMIT, |client| Box::pin(query::commit_wait_ms(client))).await {
            Ok(Some(age_ms)) if Duration::from_millis(age_ms) >= waited => tokio::time::sleep(POLL_INTERVAL).await,
            Ok(_) => return false,
            Err(failure) => return matches!(failure, ConnectionFailure::NoResponse(_)),
        }
    }
    true
}

/// Closes the agent's own connections and waits briefly until their backends have exited. A backend that gets SIGTERM
/// while it is already exiting, because its client has disconnected, may deadlock: the signal interrupts the exit
/// handlers of the C library, which hold a lock. That would block the whole shutdown.
async fn end_sessions(inner: &ServerInner, mode: StopMode) {
    inner.slot_maintenance.cancel_round();
    let sessions = inner.sessions.drain();
    if sessions.is_empty() {
        return;
    }
    tracing::info!("closed patroni connections to postgres");
    if mode == StopMode::Immediate {
        return;
    }
    let gone = async move {
        let asked = sessions.iter().map(|session| session.query_one("SELECT pg_backend_pid()", &[]));
        let answers = futures::future::join_all(asked).await;
        let pids: Vec<i32> = answers.iter().flatten().filter_map(|row| row.try_get(0).ok()).collect();
        drop(sessions);
        while pids.iter().any(|pid| process_tree::process(*pid).is_some()) {
            tokio::time::sleep(SESSION_TICK).await;
        }
    };
    if tokio::time::timeout(SESSIONS_LIMIT, gone).await.is_err() {
        tracing::warn!("the server's processes for our own connections did not end within {SESSIONS_LIMIT:?}");
    }
}

/// Reads the state in the control file. `None`: it cannot be read, or the disk does not answer in time.
async fn cluster_state(inner: &ServerInner) -> Option<ClusterState> {
    let data_dir = inner.installation.data_dir();
    // Only one read at a time: while the disk does not answer, each read blocks a thread.
    let permit = Arc::clone(&inner.pid_file_reads).try_acquire_owned().ok()?;
    let read = blocking(move || {
        let head = read_control_head(&data_dir);
        drop(permit);
        Ok(head.map(|head| head.state))
    });
    tokio::time::timeout(CONTROL_LIMIT, read).await.ok()?.ok()?
}

/// Runs a checkpoint while clients can still work, which makes the shutdown checkpoint short. Gives it up if it makes
/// no progress and clients cannot work either: the disk does not answer.
async fn checkpoint_before(
    inner: &ServerInner,
    plan: &StopPlan,
    postmaster: Postmaster,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    tokio::select! {
        biased;
        () = cancel.cancelled() => return Err(PgError::Cancelled),
        () = postmaster.ended() => {}
        result = checkpoints_until_short(inner, plan.timeout.unwrap_or(CHECKPOINT_LIMIT)) => {
            if let Err(error) = result {
                tracing::warn!("the checkpoint before the stop failed: {error}");
            }
        }
        who = until_checkpoint_stalls(postmaster, || wal_position(inner)) => {
            tracing::warn!("the checkpoint before the stop makes no progress and is given up: {who}");
        }
    }
    Ok(())
}

/// Clients dirty pages while a checkpoint runs, so it is repeated for as long as that makes it shorter by a quarter.
async fn checkpoints_until_short(inner: &ServerInner, limit: Duration) -> Result<(), PgError> {
    let (began, mut before) = (Instant::now(), Duration::MAX);
    for _ in 0..MAX_CHECKPOINTS {
        let started = Instant::now();
        inner.checkpoint_before_stop(limit.saturating_sub(began.elapsed())).await?;
        let took = started.elapsed();
        if took <= SHORT_CHECKPOINT || took > before / 4 * 3 || began.elapsed() + took >= limit {
            break;
        }
        before = took;
    }
    Ok(())
}

/// The server's position in the WAL. `None`: it does not answer.
async fn wal_position(inner: &ServerInner) -> Option<Lsn> {
    inner.run_query(QUERY_LIMIT, |client| Box::pin(query::wal_position(client))).await.ok()
}

/// Runs the operator's `before_stop` script and logs its result. The script has no time limit, but it is killed when
/// the server exits, for example because the lease has expired, and soon if the shutdown is immediate.
async fn before_stop(
    inner: &ServerInner,
    mode: StopMode,
    postmaster: Postmaster,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let config = inner.installation.config();
    let Some(command) = config.before_stop.as_deref().filter(|command| !command.trim().is_empty()) else {
        return Ok(());
    };
    let program = match Program::script(command) {
        Ok(program) => leftovers::marked(program, &inner.installation.data_dir()),
        Err(error) => {
            tracing::error!(%error, "before_stop script `{command}` failed");
            return Ok(());
        }
    };
    let overdue = async {
        match mode {
            StopMode::Immediate => tokio::time::sleep(BEFORE_IMMEDIATE_LIMIT).await,
            StopMode::Fast => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        ran = program.run(cancel) => match ran {
            Ok(finished) => tracing::info!("before_stop script `{command}` exited with {}", finished.code_text()),
            Err(PgError::Cancelled) => return Err(PgError::Cancelled),
            Err(error) => tracing::error!(%error, "before_stop script `{command}` failed"),
        },
        () = postmaster.ended() => tracing::warn!("before_stop script `{command}` was killed: the server is gone"),
        () = overdue => tracing::warn!("before_stop script `{command}` was killed: an immediate stop cannot wait for it"),
    }
    Ok(())
}

/// A shutdown in progress.
struct ServerStop<'a> {
    inner: &'a Arc<ServerInner>,
    postmaster: Postmaster,
    must_report: bool,
    progress: Option<mpsc::Sender<StopProgress>>,
}

impl ServerStop<'_> {
    fn signal(&self, signal: Signal) -> Result<(), PgError> {
        self.inner.installation.begin_downtime();
        if !self.postmaster.signal(signal) && self.postmaster.is_alive() {
            let pid = self.postmaster.pid;
            let why = format!("the server (pid {pid}) cannot be stopped: sending {signal} is not permitted");
            return Err(PgError::Refused(why));
        }
        if signal == Signal::SIGQUIT {
            self.postmaster.kill_if_suspended();
        }
        Ok(())
    }

    /// Waits until the postmaster exits, and sends a stronger signal each time the limit has passed.
    async fn wait(&mut self, plan: &StopPlan, cancel: &CancellationToken) -> Result<(), PgError> {
        let ended = self.postmaster.ended();
        tokio::pin!(ended);
        let (mut given, mut next) = match plan.mode {
            StopMode::Fast => (Signal::SIGINT, Signal::SIGQUIT),
            StopMode::Immediate => (Signal::SIGQUIT, Signal::SIGKILL),
        };
        let mut repeat = Instant::now() + RESEND_INTERVAL;
        let limit = plan.timeout.or((plan.mode == StopMode::Immediate).then_some(IMMEDIATE_LIMIT));
        let mut until = limit.map(|limit| Instant::now() + limit);
        let mut watch = ShutdownWatch::new(
            self.postmaster,
            self.inner.installation.data_dir(),
            self.inner.installation.config().stop_limit,
        );
        loop {
            let overdue = async {
                match until {
                    Some(until) => tokio::time::sleep_until(until).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = &mut ended => return Ok(()),
                () = cancel.cancelled() => return Err(PgError::Cancelled),
                () = overdue => {
                    if next == Signal::SIGKILL {
                        return self.kill().await;
                    }
                    tracing::warn!("Timeout during postmaster stop, aborting Postgres.");
                    self.signal(next)?;
                    (given, next) = (next, Signal::SIGKILL);
                    until = Some(Instant::now() + limit.unwrap_or(IMMEDIATE_LIMIT));
                }
                () = tokio::time::sleep(POLL_INTERVAL) => {
                    if Instant::now() >= repeat {
                        self.signal(given)?;
                        repeat = Instant::now() + RESEND_INTERVAL;
                    }
                    if self.must_report && cluster_state(self.inner).await == Some(ClusterState::ShutDown) {
                        self.report_wal_end().await;
                    }
                    if given == Signal::SIGINT && let Some(who) = watch.stalled().await {
                        tracing::warn!("The fast shutdown makes no progress; shutting down immediately. Still there: {who}");
                        self.signal(Signal::SIGQUIT)?;
                        (given, next) = (Signal::SIGQUIT, Signal::SIGKILL);
                        until = Some(Instant::now() + IMMEDIATE_LIMIT);
                    }
                }
            }
        }
    }

    async fn kill(&self) -> Result<(), PgError> {
        tracing::warn!("Sending SIGKILL to Postmaster and its children");
        let postmaster = self.postmaster;
        blocking(move || {
            if postmaster.is_alive() {
                process_tree::kill_tree(postmaster.pid);
            }
            Ok(())
        })
        .await?;
        if tokio::time::timeout(KILLED_LIMIT, postmaster.ended()).await.is_ok() {
            return Ok(());
        }
        if process_tree::is_killed(postmaster.pid) {
            // The process will never run again, even if the kernel removes it later.
            tracing::warn!("process {} is killed, but the kernel holds it: does its disk answer?", postmaster.pid);
            return Ok(());
        }
        Err(PgError::Timeout(KILLED_LIMIT, format!("end of process {} after SIGKILL", postmaster.pid)))
    }

    /// Reports, once, where the WAL of the stopped server ends. `pg_controldata` decides whether it was shut down. Must
    /// be called after the control file says `shut down`, or after the postmaster has exited.
    async fn report_wal_end(&mut self) {
        if !std::mem::take(&mut self.must_report) {
            return;
        }
        let Some(progress) = &self.progress else { return };
        let control = match self.inner.installation.control_data().await {
            Ok(control) => control,
            Err(error) => return tracing::warn!("{error}"),
        };
        let progress_report = match waldump::shutdown_lsns(&self.inner.installation, &control).await {
            Some((checkpoint, previous)) => Some(StopProgress::ShutDown { checkpoint, previous }),
            None => waldump::wal_end(&self.inner.installation, &control).await.map(|end| StopProgress::CutOff { end }),
        };
        match progress_report {
            // If the receiver was dropped, the result is not needed.
            Some(progress_report) => {
                let _ = progress.try_send(progress_report);
            }
            None => tracing::warn!("the end of the stopped server's WAL could not be determined"),
        }
    }
}

/// Kills the processes of a dead postmaster without waiting for their end: they never run again, but the kernel needs
/// tenths of a second to free large buffers. `false`: the agent has not seen that postmaster, so its processes may be
/// in another container.
async fn kill_own_orphans(inner: &ServerInner) -> bool {
    if inner.installation.postmaster.get().is_none() || !process_tree::is_readable() {
        return false;
    }
    let directory = inner.installation.data_dir();
    let killing = blocking(move || Ok(orphans::kill_orphans(&directory)));
    matches!(tokio::time::timeout(FILES_LIMIT, killing).await, Ok(Ok(_)))
}

/// Waits for the processes of a dead postmaster, and kills them if they take too long. They notice its death, but not
/// all at once. While one of them is running, it may still write data, and no new server can start.
pub(super) async fn end_orphans(inner: &ServerInner) {
    if tokio::time::timeout(FILES_LIMIT, end_known_orphans(inner.installation.data_dir())).await.is_err() {
        tracing::warn!("could not check within {FILES_LIMIT:?} whether a dead postmaster has left processes behind");
    }
}

async fn end_known_orphans(directory: PathBuf) {
    let until = Instant::now() + ORPHANS_LIMIT;
    loop {
        let (here, is_late) = (directory.clone(), Instant::now() > until);
        let left = blocking(move || match orphans::has_orphans(&here) {
            true if is_late => Ok(Some(orphans::kill_orphans(&here))),
            true => Ok(Some(0)),
            false => Ok(None),
        });
        match left.await {
            Ok(Some(killed)) if is_late => {
                tracing::warn!("killed {killed} processes that a dead postmaster left behind");
                return;
            }
            Ok(Some(_)) => tokio::time::sleep(POLL_INTERVAL).await,
            _ => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::Server;
    use pgherd_config::PostgresConfig;
    use pgherd_config::fixtures::config;

    /// Otherwise the leader key would be released beside a server that may still run.
    #[tokio::test(start_paused = true)]
    async fn a_stop_fails_if_the_disk_does_not_say_whether_a_server_runs() {
        let root = tempfile::tempdir().unwrap();
        // Reading a pipe blocks like a disk that does not answer, until its writer is closed.
        let pid_file = root.path().join("postmaster.pid");
        nix::unistd::mkfifo(&pid_file, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let disk = fs::OpenOptions::new().read(true).write(true).open(&pid_file).unwrap();
        let data_dir = root.path().display().to_string();
        let server = Server::new(Arc::new(PostgresConfig { data_dir, ..config(&[]) }), None);
        let plan = StopPlan { mode: StopMode::Immediate, checkpoint: false, timeout: None };
        let cancel = CancellationToken::new();
        // The clock does not advance by itself while a thread is blocked.
        let clock = async {
            for _ in 0..60 {
                tokio::time::advance(Duration::from_secs(1)).await;
            }
        };
        let (stopped, ()) = tokio::join!(stop(&server.inner, &plan, None, &cancel), clock);
        fs::remove_file(&pid_file).unwrap();
        drop(disk);
        assert!(matches!(stopped, Err(PgError::Timeout(..))), "{stopped:?}");
        assert_eq!(server.inner.installation.state().0, PostgresState::StopFailed);
        // The disk answers again: there is no server.
        stop(&server.inner, &plan, None, &cancel).await.unwrap();
    }
}
