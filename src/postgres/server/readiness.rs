//! Watches the postmaster in the background: when it exits, and when a starting server accepts connections.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::client::connection::ConnectionFailure;
use crate::client::query;
use crate::conf::write;
use crate::processes::process::{PidFile, Postmaster};
use pgherd_cluster::PostgresState;

use super::{ServerInner, blocking, external_start, settings};

/// How often the pid file of a starting server is read.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long to wait if the server refuses connections although its pid file says `ready`. Each attempt adds a line to
/// its log.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Time limit for one connection attempt.
const PROBE_LIMIT: Duration = Duration::from_secs(2);

/// The first and the longest pause after a failed attempt to apply the settings. Each pause is twice as long as the one
/// before.
const FIRST_APPLY_PAUSE: Duration = Duration::from_secs(1);
const MAX_APPLY_PAUSE: Duration = Duration::from_secs(60);

/// The result of a connection attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Readiness {
    /// The server accepts connections. It may have refused the agent's for another reason, such as a wrong password.
    Ready,
    /// The server is starting up or shutting down.
    NotReady,
    /// The server did not answer.
    NoResponse(String),
}

/// Waits for `pause`, then reads the server's state from its pid file. That is cheap. The state may be missing for a
/// moment while the file is being written. The disk may not answer, so callers must wait for other events at the same
/// time.
pub(super) async fn is_ready_in_pid_file(inner: &ServerInner, postmaster: Postmaster, pause: Duration) -> bool {
    tokio::time::sleep(pause).await;
    let directory = inner.installation.data_dir();
    let read = blocking(move || Ok(PidFile::read(&directory))).await;
    let file = read.ok().flatten().filter(|file| file.pid == postmaster.pid);
    file.and_then(|file| file.status).as_deref() == Some("ready")
}

/// Tries to connect.
pub(super) async fn check(inner: &ServerInner) -> Readiness {
    match inner.run_query(PROBE_LIMIT, |client| Box::pin(query::ping(client))).await {
        Ok(()) => Readiness::Ready,
        Err(ConnectionFailure::NotReady(_)) => Readiness::NotReady,
        Err(ConnectionFailure::Refused(why) | ConnectionFailure::StorageFailure(why)) => {
            tracing::warn!("the server is up, but our own connection failed: {why}");
            Readiness::Ready
        }
        Err(ConnectionFailure::NoResponse(why)) => Readiness::NoResponse(why),
    }
}

/// Records that the server accepts connections, notifies the agent, and copies the configuration files.
pub(super) async fn mark_ready(inner: &Arc<ServerInner>) {
    inner.installation.set_state(PostgresState::Running);
    inner.awaits_ready.store(false, Ordering::Release);
    inner.events.notify_one();
    inner.watcher.notify_one();
    if inner.known.lock().custom_bootstrap.is_none() {
        back_up_config(inner).await;
    }
}

/// Copies the configuration files, which have just proved to work.
pub(super) async fn back_up_config(inner: &ServerInner) {
    let (config, data_dir) = (inner.installation.config(), inner.installation.data_dir());
    let copied = blocking(move || {
        write::back_up(&write::configuration_files(&config), &data_dir);
        Ok(())
    });
    if let Err(error) = copied.await {
        tracing::warn!("unable to create backup copies of configuration files: {error}");
    }
}

/// Runs until the task is dropped.
pub(super) async fn watch(inner: Arc<ServerInner>) {
    loop {
        match inner.installation.postmaster.living() {
            Some(postmaster) => watch_one(&inner, postmaster).await,
            None => tokio::select! {
                () = inner.watcher.notified() => {}
                () = external_start::notify_changes(&inner) => {}
            },
        }
    }
}

async fn watch_one(inner: &Arc<ServerInner>, postmaster: Postmaster) {
    let ended = postmaster.ended();
    tokio::pin!(ended);
    let mut pause = POLL_INTERVAL;
    let (mut apply_at, mut apply_pause) = (Instant::now(), FIRST_APPLY_PAUSE);
    loop {
        let is_running = inner.installation.state().0 == PostgresState::Running;
        if is_running && apply_at <= Instant::now() && inner.must_apply_settings.swap(false, Ordering::AcqRel) {
            let applied = settings::apply(inner, false).await;
            if let Err(error) = &applied {
                tracing::warn!(
                    "our settings were not applied to the running server: {error}; the next attempt follows in \
                     {apply_pause:?}"
                );
            }
            if matches!(applied, Ok(true)) {
                apply_pause = FIRST_APPLY_PAUSE;
            } else {
                inner.must_apply_settings.store(true, Ordering::Release);
                apply_at = Instant::now() + apply_pause;
                apply_pause = (apply_pause * 2).min(MAX_APPLY_PAUSE);
            }
            inner.events.notify_one();
        }
        let must_apply = is_running && inner.must_apply_settings.load(Ordering::Acquire);
        let waits = inner.awaits_ready.load(Ordering::Acquire);
        tokio::select! {
            biased;
            () = &mut ended => {
                tracing::debug!(pid = postmaster.pid, "the postmaster has ended");
                inner.sessions.clear();
                inner.events.notify_one();
                return;
            }
            () = inner.watcher.notified() => {
                if inner.installation.postmaster.get() != Some(postmaster) {
                    return;
                }
                pause = POLL_INTERVAL;
            }
            is_ready_in_pid_file = is_ready_in_pid_file(inner, postmaster, pause), if waits => {
                if !is_ready_in_pid_file {
                    continue;
                }
                pause = match check(inner).await {
                    Readiness::Ready if inner.awaits_ready.load(Ordering::Acquire) => {
                        mark_ready(inner).await;
                        POLL_INTERVAL
                    }
                    _ => RETRY_INTERVAL,
                };
            }
            () = tokio::time::sleep_until(apply_at), if must_apply => {}
        }
    }
}
