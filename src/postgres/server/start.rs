//! Starts the server: writes the files, starts the process, and waits until it accepts connections.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::citus::restore::without_library;
use crate::conf::{parameters, recovery};
use crate::create::bootstrap::subscriptions::NO_SUBSCRIPTIONS;
use crate::data::{data_dir, data_dir_removal, mounts, promotion, unfinished};
use crate::processes::process::{self, PidFile, PidFileOwner, Postmaster, PostmasterCommand};
use crate::processes::process_tree;
use crate::wal::skipped_timelines::release_timelines;
use crate::wal::wal_fetch;
use crate::{PgError, Recovery, StartOutcome, StartPlan, StopMode, StopPlan, version};
use pgherd_cluster::{PendingValue, PostgresState, Role};
use pgherd_io::spawn;

use super::files::{ConfigFiles, SignalFile, recovery_on_disk};
use super::readiness::{self, POLL_INTERVAL, Readiness};
use super::{ServerInner, blocking, failure, file_check, log_tail, role, settings, stop, target_timeline};

/// If the pid file says `ready` but the server does not answer for this long, it counts as started.
const ASSUME_READY_AFTER: Duration = Duration::from_secs(3);

/// How long to wait if the server refuses connections although its pid file says `ready`.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A server that must quit while it is starting gets SIGQUIT this many times, at this interval, and is killed then.
const QUIT_PAUSE: Duration = Duration::from_millis(100);
const QUIT_TRIES: usize = 5;

/// `pg_ctl stop` looks for the end of the pid file ten times a second. If a new server has written one by then, it
/// waits for a minute, and fails.
const PG_CTL_PAUSE: Duration = Duration::from_millis(250);

pub(super) async fn restart(
    inner: &Arc<ServerInner>,
    plan: &StartPlan,
    cancel: &CancellationToken,
) -> Result<StartOutcome, PgError> {
    // Other restarts change the server's role. They must not be refused.
    if plan.recovery == Recovery::Keep {
        file_check::check(inner, cancel).await?;
    }
    restart_after(inner, plan, cancel, std::future::ready(())).await
}

/// Restarts the server, and runs `between` while it is down.
pub(super) async fn restart_after(
    inner: &Arc<ServerInner>,
    plan: &StartPlan,
    cancel: &CancellationToken,
    between: impl Future<Output = ()> + Send,
) -> Result<StartOutcome, PgError> {
    let _job = inner.start_job();
    inner.installation.set_state(PostgresState::Restarting);
    let stop_plan = StopPlan { mode: StopMode::Fast, checkpoint: true, timeout: None };
    let result = match stop::stop_keeping_state(inner, &stop_plan, None, cancel).await {
        Ok(()) => {
            between.await;
            start(inner, plan, PostgresState::Starting, cancel).await
        }
        Err(error) => Err(error),
    };
    if result.is_err() && !inner.installation.state().0.is_starting() {
        tracing::warn!("restart failed ({})", inner.installation.state().0);
        inner.installation.set_state(PostgresState::RestartFailed);
    }
    result
}

pub(super) async fn start(
    inner: &Arc<ServerInner>,
    plan: &StartPlan,
    state: PostgresState,
    cancel: &CancellationToken,
) -> Result<StartOutcome, PgError> {
    let _job = inner.start_job();
    let quits = inner.installation.postmaster.quit_count();
    if cancel.is_cancelled() {
        return Err(PgError::Cancelled);
    }
    let mut unrelated_pid = None;
    let named = tokio::select! {
        biased;
        () = cancel.cancelled() => return Err(PgError::Cancelled),
        named = prepare_data_dir(inner) => named.map_err(|error| failure::noted(inner, error))?,
    };
    match named {
        PidFileOwner::Postmaster(_) => {
            tracing::error!("Cannot start PostgreSQL because one is already running.");
            inner.installation.set_state(PostgresState::Starting);
            wait_in_background(inner);
            return Ok(StartOutcome::StillStarting);
        }
        PidFileOwner::SingleUser(pid) => {
            let why = format!("a server in single-user mode (pid {pid}) uses the data directory; wait for its end");
            return Err(failure::noted(inner, PgError::Refused(why)));
        }
        PidFileOwner::OtherProcess(pid) => unrelated_pid = Some(pid),
        PidFileOwner::NoProcess => {}
    }
    let data_dir = inner.installation.data_dir();
    let check = move || {
        unfinished::check_startable(&data_dir)?;
        let has_pid_file = PidFile::read(&data_dir).is_some();
        mounts::missing_part(&data_dir).map_or(Ok(has_pid_file), |why| Err(PgError::Refused(why)))
    };
    let has_pid_file = blocking(check).await.map_err(|error| failure::noted(inner, error))?;
    // A server that was killed leaves its pid file.
    let was_stopped_by_others = !has_pid_file && inner.installation.state().0 == PostgresState::Crashed;
    if was_stopped_by_others {
        tokio::time::sleep_until(inner.installation.state().1 + PG_CTL_PAUSE).await;
    }
    inner.installation.set_state(state);
    inner.known.lock().output = None;
    let previous = inner.installation.postmaster.get();
    let started = start_now(inner, plan, unrelated_pid, quits, cancel).await;
    if let Err(error) = &started {
        // If the wait was cancelled, the postmaster is still starting.
        if inner.installation.postmaster.living().is_none() {
            inner.installation.set_state(PostgresState::StartFailed);
            let is_own = inner.installation.postmaster.get() == previous && !matches!(error, PgError::Cancelled);
            failure::find(inner, is_own.then(|| error.to_string()));
        }
        tracing::debug!("start failed: {error}");
    }
    started
}

/// Kills the programs of an earlier agent, unless a server is running already. Returns the process that uses the data
/// directory after that. A killed program may have been a server in single-user mode.
async fn prepare_data_dir(inner: &Arc<ServerInner>) -> Result<PidFileOwner, PgError> {
    let named = stop::pid_file_owner(inner).await?;
    if matches!(named, PidFileOwner::Postmaster(_)) {
        return Ok(named);
    }
    inner.end_leftovers().await?;
    if matches!(named, PidFileOwner::SingleUser(_)) { stop::pid_file_owner(inner).await } else { Ok(named) }
}

async fn start_now(
    inner: &Arc<ServerInner>,
    plan: &StartPlan,
    unrelated_pid: Option<i32>,
    quits: u64,
    cancel: &CancellationToken,
) -> Result<StartOutcome, PgError> {
    inner.sessions.clear();
    let mut spawn = prepare_cancellable(inner, plan, cancel).await?;
    spawn.args.extend(timeline_option(inner, plan, cancel).await);
    let config = inner.installation.config();
    let socket_holder = cancel.run_until_cancelled(blocking(move || Ok(process::stale_socket_holder(&config))));
    if let Some(pid) = unrelated_pid.or(socket_holder.await.transpose()?.flatten()) {
        tracing::info!("Telling pg_ctl that it is safe to ignore postmaster.pid for process {pid}");
        spawn.env.insert("PG_GRANDPARENT_PID".to_owned(), pid.to_string());
    }
    let stream = log_tail::relay_for_start(inner).await;
    stop::end_orphans(inner).await;
    // Until here, nothing has been started. A later call of `quit_now` either finds the new process or is noticed
    // below.
    if cancel.is_cancelled() || inner.installation.postmaster.quit_count() != quits {
        tracing::info!("PostgreSQL start cancelled.");
        return Err(PgError::Cancelled);
    }
    let postmaster = match stream {
        Some(stream) => process::spawn_with_output(&spawn, stream).await?,
        None => process::spawn(&spawn).await?,
    };
    tracing::info!("postmaster pid={}", postmaster.pid);
    inner.installation.postmaster.set(postmaster);
    {
        let mut known = inner.known.lock();
        known.set_postmaster(Some(postmaster));
        known.is_adopted = true;
        known.is_promoted_by_others = Some(false);
    }
    inner.watcher.notify_one();
    // This wakes the loop, which renews the lease and so tells the guard about this process. The process may take long
    // to write its pid file. If the agent died in the meantime, a guard that does not know the process would delete the
    // leader key, and the server would become a second primary.
    inner.events.notify_one();
    if inner.installation.postmaster.quit_count() != quits {
        tracing::warn!("the server must quit while it is still starting");
        quit_until_ended(postmaster).await;
    }
    wait(inner, postmaster, plan.timeout, cancel).await
}

/// The option that keeps a standby on its cluster's timeline. An archive that does not answer prevents no start.
async fn timeline_option(inner: &ServerInner, plan: &StartPlan, cancel: &CancellationToken) -> Option<String> {
    let upstream = match &plan.recovery {
        Recovery::Standby(upstream) => upstream.clone(),
        Recovery::Keep if matches!(plan.role, Role::Replica | Role::StandbyLeader) => {
            inner.known.lock().upstream.clone()
        }
        Recovery::Keep | Recovery::None => return None,
    };
    let found = cancel.run_until_cancelled(target_timeline::for_start(inner, upstream.as_ref(), cancel)).await?;
    let unknown = |error: &PgError| tracing::warn!("the archive was not checked for foreign timelines: {error}");
    Some(format!("--recovery_target_timeline={}", found.inspect_err(unknown).ok()??))
}

/// Sends SIGQUIT to a server that has just been started until it exits, and kills it if it does not.
async fn quit_until_ended(postmaster: Postmaster) {
    for _ in 0..QUIT_TRIES {
        postmaster.quit();
        if tokio::time::timeout(QUIT_PAUSE, postmaster.ended()).await.is_ok() {
            return;
        }
    }
    let killed = blocking(move || Ok(process_tree::kill_tree(postmaster.pid))).await;
    if killed.unwrap_or(false) {
        tracing::warn!("the server did not quit in time and was killed");
    }
}

/// Runs [`prepare`] so that it can be cancelled even while the disk does not answer. The writing then continues in the
/// background and keeps the `rewriting` lock, so that a later start writes its files after it.
async fn prepare_cancellable(
    inner: &Arc<ServerInner>,
    plan: &StartPlan,
    cancel: &CancellationToken,
) -> Result<PostmasterCommand, PgError> {
    let (here, plan) = (Arc::clone(inner), plan.clone());
    let preparing = spawn::task(async move { prepare(&here, &plan).await });
    tokio::select! {
        biased;
        () = cancel.cancelled() => {
            tracing::info!("PostgreSQL start cancelled while its files were being written.");
            Err(PgError::Cancelled)
        }
        prepared = preparing => prepared.unwrap_or_else(|error| {
            Err(PgError::Refused(format!("writing the configuration files was aborted: {error}")))
        }),
    }
}

/// Writes all files and builds the command line.
async fn prepare(inner: &Arc<ServerInner>, plan: &StartPlan) -> Result<PostmasterCommand, PgError> {
    let _rewriting = inner.rewriting.lock().await;
    // This start writes all settings. If they change from here on, the running server gets them.
    inner.must_apply_settings.store(false, Ordering::Release);
    inner.installation.set_running_address(None);
    let config_file = inner.installation.config_file();
    let (here, planned) = (Arc::clone(inner), plan.clone());
    let (recovery, signal, is_standby) = blocking(move || recovery_mode(&here, &planned)).await?;
    let mut config = inner.installation.config();
    let mut wanted = settings::wanted_parameters(inner).await?;
    let mut pending: BTreeMap<String, PendingValue> = BTreeMap::new();
    if is_standby {
        let report = inner.installation.control_report().await?;
        pending = parameters::raise_for_standby(&mut wanted, &report);
        let (wal_dir, control) = (inner.installation.wal_dir(), report.facts());
        // A restore has reserved its numbers for the promotion that is to come.
        let is_restored = inner.known.lock().custom_bootstrap.is_some();
        if let Some(own) = control.checkpoint_timeline.max(control.min_recovery_timeline).filter(|_| !is_restored) {
            blocking(move || release_timelines(&wal_dir, own)).await?;
        }
    }
    let custom_bootstrap = inner.known.lock().custom_bootstrap;
    if let Some(custom_bootstrap) = custom_bootstrap {
        config = custom_bootstrap.adjusted(&config, &mut wanted);
    }
    let mut args = parameters::command_line(&config, &config_file, &wanted);
    args.extend(custom_bootstrap.map(|_| NO_SUBSCRIPTIONS.to_owned()));
    args.extend(custom_bootstrap.and(config.citus.as_ref()).map(|_| without_library(&config.parameters)));
    if let Recovery::Standby(Some(upstream)) = &plan.recovery {
        super::follow::warn_if_awaited(inner, upstream);
    }
    let files = ConfigFiles {
        config: Arc::clone(&config),
        config_file,
        parameters: wanted.clone(),
        recovery: recovery.clone(),
        signal,
        keeps_auto_conf: custom_bootstrap.is_some_and(|custom_bootstrap| custom_bootstrap.keeps_auto_conf),
    };
    let pgpass = inner.installation.pgpass();
    let (_, text) = blocking(move || {
        data_dir::prepare_directories(&files.config, &pgpass)?;
        promotion::remove_marker(Path::new(&files.config.data_dir));
        data_dir_removal::note_links(Path::new(&files.config.data_dir));
        files.write()
    })
    .await?;
    let mut known = inner.known.lock();
    known.role = Some(plan.role);
    known.wanted = wanted;
    known.main_file = Some(text);
    known.recovery = Some(recovery);
    known.pending = pending;
    known.is_reload_unseen = false;
    known.lacks_removed_wal = false;
    Ok(PostmasterCommand { program: inner.installation.program_path("postgres"), args, env: BTreeMap::new() })
}

/// Settles the role. Returns the recovery settings, what to do with the signal files, and whether the server will be a
/// standby.
fn recovery_mode(
    inner: &ServerInner,
    plan: &StartPlan,
) -> Result<(BTreeMap<String, String>, SignalFile, bool), PgError> {
    let directory = inner.installation.data_dir();
    let major = version::of_data_dir(&directory).ok_or_else(|| {
        PgError::Refused(format!("{}: PG_VERSION cannot be read, so there is no cluster to start", directory.display()))
    })?;
    version::check(major)?;
    role::settle_for_start(inner, plan);
    let (recovery, signal) = recovery_settings(inner, plan, major, &inner.installation.config_file())?;
    let is_standby = match signal {
        SignalFile::Standby => true,
        SignalFile::Keep => data_dir::is_recovery_configured(&directory),
        SignalFile::Remove => false,
    };
    Ok((recovery, signal, is_standby))
}

/// The recovery settings and what to do with the signal files. For a standby, this also writes the password file.
fn recovery_settings(
    inner: &ServerInner,
    plan: &StartPlan,
    major: u32,
    config_file: &Path,
) -> Result<(BTreeMap<String, String>, SignalFile), PgError> {
    match &plan.recovery {
        Recovery::None => Ok((BTreeMap::new(), SignalFile::Remove)),
        // After a promotion, the recovery settings are not needed any more.
        Recovery::Keep if !data_dir::is_recovery_configured(&inner.installation.data_dir()) => {
            Ok((BTreeMap::new(), SignalFile::Keep))
        }
        Recovery::Keep => {
            let kept = inner.known.lock().recovery.clone();
            Ok((kept.unwrap_or_else(|| recovery_on_disk(config_file)), SignalFile::Keep))
        }
        Recovery::Standby(upstream) => {
            if let Some(upstream) = upstream {
                inner.installation.replication_params(upstream).write_pgpass(&inner.installation.pgpass())?;
                wal_fetch::prefer_stream(&inner.installation.config(), upstream);
            }
            let passfile = inner.installation.pgpass().display().to_string();
            Ok((
                recovery::wanted(&inner.installation.config(), upstream.as_ref(), major, &passfile),
                SignalFile::Standby,
            ))
        }
    }
}

/// Waits until the server accepts connections, at most `limit`.
async fn wait(
    inner: &Arc<ServerInner>,
    postmaster: Postmaster,
    limit: Option<Duration>,
    cancel: &CancellationToken,
) -> Result<StartOutcome, PgError> {
    let limit = limit.filter(|limit| !limit.is_zero()).unwrap_or(inner.installation.config().pg_ctl_timeout);
    let until = Instant::now() + limit;
    let ended = postmaster.ended();
    tokio::pin!(ended);
    let mut pause = POLL_INTERVAL;
    let mut silent_since = None;
    loop {
        tokio::select! {
            biased;
            () = &mut ended => {
                tracing::error!("postmaster is not running");
                return Err(PgError::Program {
                    program: "postgres".to_owned(),
                    detail: "ended during its start; the reason is in the server's log".to_owned(),
                });
            }
            () = cancel.cancelled() => {
                wait_in_background(inner);
                return Err(PgError::Cancelled);
            }
            () = tokio::time::sleep_until(until) => {
                tracing::warn!("Timed out waiting for PostgreSQL to start");
                wait_in_background(inner);
                return Ok(StartOutcome::StillStarting);
            }
            is_ready_in_pid_file = readiness::is_ready_in_pid_file(inner, postmaster, pause) => {
                if !is_ready_in_pid_file {
                    continue;
                }
            }
        }
        match readiness::check(inner).await {
            Readiness::Ready => {
                readiness::mark_ready(inner).await;
                return Ok(StartOutcome::Running);
            }
            Readiness::NotReady => pause = RETRY_INTERVAL,
            Readiness::NoResponse(why) => {
                pause = RETRY_INTERVAL;
                if silent_since.get_or_insert_with(Instant::now).elapsed() > ASSUME_READY_AFTER {
                    tracing::warn!("Can't determine PostgreSQL startup status, assuming running: {why}");
                    readiness::mark_ready(inner).await;
                    return Ok(StartOutcome::Running);
                }
            }
        }
    }
}

/// Lets the watcher wait for the server.
fn wait_in_background(inner: &ServerInner) {
    inner.awaits_ready.store(true, Ordering::Release);
    inner.watcher.notify_one();
}
