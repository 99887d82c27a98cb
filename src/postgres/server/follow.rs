//! Makes a running standby follow its upstream: compares the recovery configuration, and changes it without a restart.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal::{SIGHUP, SIGTERM};

use crate::client::query;
use crate::client::replication::{ConnectionTarget, Replication};
use crate::conf::recovery::{self, CurrentRecovery, RecoverySetting};
use crate::processes::process_tree;
use crate::wal::wal_fetch;
use crate::{PgError, version};
use pgherd_cluster::event::short;
use pgherd_cluster::{FollowChange, Timeline, Upstream};
use pgherd_io::spawn;

use super::files::SignalFile;
use super::{QUERY_LIMIT, ServerInner, blocking, last_words, log_tail, role, settings, skipped_wal};

/// It is `latest`, unless the start has fixed it because of a foreign timeline in the archive.
const TARGET_TIMELINE: &str = "recovery_target_timeline";

/// The recovery settings for an upstream, and the major version they are for.
fn wanted(inner: &ServerInner, upstream: Option<&Upstream>) -> Result<(BTreeMap<String, String>, u32), PgError> {
    let directory = inner.installation.data_dir();
    let major = version::of_data_dir(&directory)
        .ok_or_else(|| PgError::Refused(format!("{}: PG_VERSION cannot be read", directory.display())))?;
    let passfile = inner.installation.pgpass().display().to_string();
    Ok((recovery::wanted(&inner.installation.config(), upstream, major, &passfile), major))
}

pub(super) async fn compare(inner: &Arc<ServerInner>, upstream: Option<&Upstream>) -> FollowChange {
    inner.known.lock().upstream = upstream.cloned();
    // The agent's loop limits the time for this call, which works only if no read of a file blocks its thread.
    let (here, source, permit) =
        (Arc::clone(inner), upstream.cloned(), Arc::clone(&inner.follow_reads).acquire_owned().await);
    let files = blocking(move || {
        let signals = ["standby.signal", "recovery.signal"].map(|it| here.installation.data_dir().join(it).exists());
        let wanted = wanted(&here, source.as_ref());
        let is_passfile_current = source.is_none_or(|source| has_password_lines(&here, &source));
        drop(permit);
        Ok((signals, wanted, is_passfile_current))
    });
    let (mut wanted, major, is_passfile_current) = match files.await {
        Ok(([false, false], ..)) => return FollowChange::Promoted,
        Ok(([false, true], ..)) => return FollowChange::Restart,
        Ok(([true, _], Ok((wanted, major)), is_passfile_current)) => (wanted, major, is_passfile_current),
        Ok(([true, _], Err(_), _)) | Err(_) => return FollowChange::None,
    };
    if !inner.installation.is_running() || inner.installation.state().0.is_starting() {
        // The server cannot be queried yet. It has started with the settings last written.
        let Some(written) = inner.known.lock().recovery.clone() else { return FollowChange::None };
        let setting = |value| RecoverySetting { value, needs_restart: major < 130_000, ..RecoverySetting::default() };
        let settings = written.into_iter().map(|(name, value)| (name, setting(value))).collect();
        let current = CurrentRecovery { settings, receiver: None, is_passfile_current };
        return recovery::compare(&wanted, &current, major);
    }
    match current(inner, major).await {
        Ok((settings, receiver)) => {
            let is_streaming = receiver.as_ref().is_some_and(|it| it.status.as_deref() == Some("streaming"));
            let fixed = settings.get(TARGET_TIMELINE).and_then(|it| it.value.parse().ok().map(Timeline));
            if fixed.is_none() && is_streaming && could_follow_foreign_timeline(inner) {
                return FollowChange::Restart;
            }
            if let Some(fixed) = fixed
                && (is_streaming || may_keep_timeline(inner, upstream, fixed).await)
            {
                wanted.insert(TARGET_TIMELINE.to_owned(), fixed.to_string());
            }
            recovery::compare(&wanted, &CurrentRecovery { settings, receiver, is_passfile_current }, major)
        }
        Err(error) => {
            // By the next cycle the server answers or has exited. A restart now would not help.
            tracing::warn!("the recovery settings of the running server could not be read: {error}");
            FollowChange::None
        }
    }
}

fn could_follow_foreign_timeline(inner: &ServerInner) -> bool {
    let known = inner.known.lock();
    let replayed = known.timeline.zip(known.replayed);
    known.foreign_timeline.as_ref().zip(replayed).is_some_and(|(foreign, replayed)| foreign.attracts(replayed))
}

/// Whether a running standby can keep its fixed timeline. One that only reads an archive must follow `latest`.
async fn may_keep_timeline(inner: &ServerInner, upstream: Option<&Upstream>, fixed: Timeline) -> bool {
    upstream.is_none_or(|upstream| upstream.host.is_some())
        && timelines_of(inner, upstream).await.into_iter().flatten().all(|timeline| timeline <= fixed)
}

/// The timelines through which the upstream's WAL leads. `None`: no upstream answers.
pub(super) async fn timelines_of(inner: &ServerInner, upstream: Option<&Upstream>) -> Option<Vec<Timeline>> {
    let mut connection = connect_upstream(inner, upstream.filter(|upstream| upstream.host.is_some())?).await.ok()?;
    let present = connection.identify_system().await.ok()?.timeline;
    let earlier = if present == Timeline(1) { Vec::new() } else { connection.timeline_history(present).await.ok()? };
    Some(earlier.iter().map(|line| line.timeline).chain([present]).collect())
}

type StandbyConfig = (BTreeMap<String, RecoverySetting>, Option<pgherd_cluster::WalReceiver>);

async fn current(inner: &ServerInner, major: u32) -> Result<StandbyConfig, PgError> {
    let names = Arc::new(recovery::names(major));
    let file = Arc::new(inner.installation.config_file().display().to_string());
    let asked = inner.run_query(QUERY_LIMIT, |client| {
        let (names, file) = (Arc::clone(&names), Arc::clone(&file));
        Box::pin(async move { query::recovery_settings(client, &names, &file).await })
    });
    Ok(asked.await?)
}

/// Whether the password file has the lines for this upstream.
fn has_password_lines(inner: &ServerInner, upstream: &Upstream) -> bool {
    let lines = inner.installation.replication_params(upstream).password_lines();
    lines.is_empty() || std::fs::read_to_string(inner.installation.pgpass()).is_ok_and(|text| text == lines)
}

pub(super) async fn follow(inner: &Arc<ServerInner>, upstream: Option<&Upstream>) -> Result<(), PgError> {
    let rewriting = inner.rewriting.lock().await;
    role::settle(inner);
    let (recovery, _) = wanted(inner, upstream)?;
    if let Some(upstream) = upstream {
        let (params, path) = (inner.installation.replication_params(upstream), inner.installation.pgpass());
        let (config, source) = (inner.installation.config(), upstream.clone());
        blocking(move || {
            wal_fetch::prefer_stream(&config, &source);
            params.write_pgpass(&path)
        })
        .await?;
        warn_if_awaited(inner, upstream);
    }
    settings::write(inner, recovery, SignalFile::Standby).await?;
    settings::reload(inner).await?;
    drop(rewriting);
    Ok(())
}

/// Warns if the remote primary's commits wait for a standby with this member's name, under which it does not connect.
/// Only the operator knows whether this member is meant. Asks in the background.
pub(super) fn warn_if_awaited(inner: &Arc<ServerInner>, upstream: &Upstream) {
    let config = inner.installation.config();
    let sent = recovery::application_name(&config, upstream);
    if config.name == *sent || upstream.host.is_none() {
        return;
    }
    let (inner, upstream) = (Arc::clone(inner), upstream.clone());
    drop(spawn::task(async move {
        let Ok(mut connection) = connect_upstream(&inner, &upstream).await else { return };
        let names = connection.synchronous_standby_names().await.unwrap_or_default();
        let name = &config.name;
        if names.split([',', '(', ')']).any(|listed| name.matches(listed.trim().trim_matches('"'))) {
            tracing::warn!(
                "synchronous_standby_names of the remote primary lists {name}, but this member connects as {sent} and \
                 confirms no commit there. If this member is meant, and not one of the remote cluster: pgherdctl \
                 edit-config {} -s standby_cluster.use_member_name=true",
                config.scope
            );
        }
    }));
}

/// Sends SIGHUP to the startup process only, which ends its wait for `wal_retrieve_retry_interval`. The rest of the
/// server does not reload anything.
pub(super) async fn retry_stream(inner: &Arc<ServerInner>) -> Result<(), PgError> {
    let asked = inner.run_query(QUERY_LIMIT, |client| Box::pin(query::process(client, "startup"))).await?;
    if let Some(pid) = asked {
        process_tree::signal(pid, SIGHUP);
    }
    Ok(())
}

/// Terminates the sessions for which WAL replay waits.
pub(super) async fn release_replay(inner: &ServerInner) -> Result<(), PgError> {
    let pids = inner.run_query(QUERY_LIMIT, |client| Box::pin(query::end_replay_blockers(client))).await?;
    if !pids.is_empty() {
        tracing::warn!("terminated the sessions {pids:?}: they held up the replay of WAL, which the cluster waits for");
    }
    Ok(())
}

/// Terminates the WAL receiver, and PostgreSQL starts another one. `pg_terminate_backend` does not work for it. Does
/// nothing if the receiver is no longer `pid`.
pub(super) async fn end_receiver(inner: &ServerInner, pid: i32) -> Result<(), PgError> {
    let running = inner.run_query(QUERY_LIMIT, |client| Box::pin(query::process(client, "walreceiver"))).await?;
    if running == Some(pid) {
        process_tree::signal(pid, SIGTERM);
    }
    Ok(())
}

/// Time limit for each answer of the upstream.
const UPSTREAM_LIMIT: Duration = Duration::from_secs(3);

/// Time limit for finding and repairing the cause of a missing stream. A disk may not answer.
const REPAIR_LIMIT: Duration = Duration::from_secs(60);

/// Opens a replication connection as the same user as the WAL receiver, and sends the same first command.
pub(super) async fn connect_upstream(inner: &ServerInner, upstream: &Upstream) -> Result<Replication, PgError> {
    let target = ConnectionTarget::new(&inner.installation.replication_params(upstream))?;
    let mut connection = Replication::connect(&target, UPSTREAM_LIMIT).await?;
    let theirs = connection.identify_system().await?.system_id;
    // Any server may answer at the address in `standby_cluster`.
    if upstream.member.is_none()
        && let Some(theirs) = theirs
        && let Some(own) = inner.installation.control_data().await.ok().and_then(|control| control.system_id)
        && theirs != own
    {
        return Err(PgError::Query(format!(
            "it belongs to another cluster (system identifier {theirs}, not {own}); correct standby_cluster.host"
        )));
    }
    Ok(connection)
}

/// Describes what keeps the upstream from sending WAL, and repairs it if possible.
pub(super) async fn repair_stream(inner: &ServerInner, upstream: &Upstream) -> String {
    let Ok(_repairing) = inner.stream_repair.try_lock() else {
        return "the agent is still searching for the cause".to_owned();
    };
    let asked = async {
        let mut connection = connect_upstream(inner, upstream).await?;
        let slot = wanted(inner, Some(upstream))?.0.remove("primary_slot_name");
        // `READ_REPLICATION_SLOT` exists since PostgreSQL 15.
        if let Some(slot) = slot
            && matches!(connection.read_slot(&slot).await, Ok(None))
        {
            return Ok(Some(format!("it has no replication slot `{slot}`")));
        }
        let copied = skipped_wal::copy(inner, upstream, &mut connection).await;
        if matches!(copied, Ok(Some(_))) {
            return copied;
        }
        let log = log_tail::read(inner).await;
        last_words::of_receiver(&log).map_or(copied, |why| Ok(Some(short(why))))
    };
    let cause = match tokio::time::timeout(REPAIR_LIMIT, asked).await {
        Ok(Ok(Some(why))) => why,
        Ok(Ok(None)) => return "it answers this agent; PostgreSQL's own log says why it does not stream".to_owned(),
        Ok(Err(PgError::Query(why))) => why,
        Ok(Err(error)) => error.to_string(),
        Err(_) => return format!("the cause was not found within {REPAIR_LIMIT:?}"),
    };
    inner.known.lock().failure = Some(cause.clone());
    inner.known.lock().faulty_setting = None;
    inner.events.notify_one();
    cause
}
