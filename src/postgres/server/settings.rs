//! Settings of a running server: reads the present ones, writes changed ones, and reloads.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};

use nix::sys::signal::Signal;
use tokio::time::Instant;
use tokio_postgres::Client;
use tokio_util::sync::CancellationToken;

use crate::client::query;
use crate::conf::parameters::EffectiveParameters;
use crate::conf::reload::{self, ServerParameter};
use crate::conf::{access_files, parameters, postgresql, write};
use crate::data::data_dir;
use crate::{Callback, PgError, configured, version};
use pgherd_cluster::{PendingValue, PostgresState, Role};
use pgherd_config::PostgresConfig;
use pgherd_config::parameters::{is_recovery_parameter, units};
use pgherd_io::clock::{Clock, SystemClock};

use super::files::{ChangedFiles, ConfigFiles, SignalFile, recovery_on_disk};
use super::{QUERY_LIMIT, ServerInner, blocking, role};

/// How long the server may take to reload its files after SIGHUP.
const RELOAD_LIMIT: Duration = Duration::from_secs(3);

/// How often the agent checks whether the server has reloaded.
const RELOAD_TICK: Duration = Duration::from_millis(20);

/// With this parameter on, a standby reports to the primary which rows it still needs.
const FEEDBACK: &str = "hot_standby_feedback";

/// Adopts a server that the agent has not started: reads its settings as those last written. This changes nothing; the
/// caller must apply the agent's own settings soon.
pub(super) async fn adopt(inner: &ServerInner) -> Result<(), PgError> {
    let _rewriting = inner.rewriting.lock().await;
    adopt_locked(inner).await
}

async fn adopt_locked(inner: &ServerInner) -> Result<(), PgError> {
    if inner.known.lock().is_adopted {
        return Ok(());
    }
    role::settle(inner);
    let live = inner.run_query(QUERY_LIMIT, |client| Box::pin(query::settings(client))).await?;
    let config_file = inner.installation.config_file();
    let written = if has_read_config(inner).await? { main_section(&config_file) } else { BTreeMap::new() };
    let taken = reload::adopted_parameters(&live, &config_file.display().to_string(), &written);
    let is_operators = inner.installation.config().parameters.contains_key(parameters::SYNCHRONOUS);
    let recovery = recovery_on_disk(&config_file);
    {
        let mut known = inner.known.lock();
        if known.managed.is_none() && !is_operators {
            // Commits may wait for these standbys. Without this line, the setting would be lost silently.
            known.managed = taken.get(parameters::SYNCHRONOUS).filter(|names| !names.is_empty()).cloned();
        }
        if known.feedback.is_none() {
            // If this were reset before the agent has decided about it, the primary could remove rows that copied slots
            // need.
            known.feedback = Some(taken.get(FEEDBACK).is_some_and(|value| value == "on"));
        }
        known.wanted = taken;
        known.recovery = Some(recovery);
        known.is_adopted = true;
    }
    let pending = pending(inner, &live).await;
    inner.known.lock().pending = pending;
    tracing::info!("took over the running server");
    Ok(())
}

/// Whether the server has reloaded `postgresql.conf` since it was written. An agent may have died in between.
async fn has_read_config(inner: &ServerInner) -> Result<bool, PgError> {
    let written = std::fs::metadata(inner.installation.config_file()).and_then(|metadata| metadata.modified());
    let Some(written) = written.ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok()) else { return Ok(true) };
    let read = inner.run_query(QUERY_LIMIT, |client| Box::pin(query::config_load_time(client))).await?;
    Ok(written.as_secs_f64() <= read)
}

fn main_section(config_file: &Path) -> BTreeMap<String, String> {
    postgresql::main_section(&std::fs::read_to_string(config_file).unwrap_or_default())
}

pub(super) async fn configure(
    inner: &Arc<ServerInner>,
    config: Arc<PostgresConfig>,
    force: bool,
) -> Result<(), PgError> {
    inner.installation.set_config(config);
    apply_or_retry(inner, force).await
}

/// Whether the running server needs a restart for its settings. `None`: the agent is still applying them.
pub(super) fn needs_restart(inner: &ServerInner) -> Option<bool> {
    let _rewriting = inner.rewriting.try_lock().ok()?;
    let known = inner.known.lock();
    let is_applying = inner.must_apply_settings.load(Ordering::Acquire) || known.is_reload_unseen;
    (!is_applying).then(|| !known.pending.is_empty())
}

pub(super) async fn set_synchronous(inner: &Arc<ServerInner>, value: Option<&str>) -> Result<(), PgError> {
    inner.known.lock().managed = value.map(str::to_owned);
    inner.known.lock().names_in_force = None;
    let was_overridden = value.is_some() && remove_override(inner).await?;
    if apply(inner, was_overridden).await? && value.is_some_and(|names| !names.is_empty()) {
        inner.run_query(QUERY_LIMIT, |client| Box::pin(query::prompt_standbys(client))).await?;
    }
    Ok(())
}

/// Removes a `synchronous_standby_names` of `ALTER SYSTEM`, which has priority over the agent's. `false`: there is
/// none.
async fn remove_override(inner: &ServerInner) -> Result<bool, PgError> {
    let _rewriting = inner.rewriting.lock().await;
    let directory = inner.installation.data_dir();
    blocking(move || {
        let path = directory.join("postgresql.auto.conf");
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let Some(clean) = postgresql::without(&text, |name| name == parameters::SYNCHRONOUS) else { return Ok(false) };
        write::replace(&path, &clean, write::mode_for(&path, &directory))?;
        let removed: Vec<&str> = text.lines().filter(|line| !clean.lines().any(|kept| kept == *line)).collect();
        tracing::warn!(
            "{}: removed `{}`, because the agent manages this setting while synchronous_mode is on",
            path.display(),
            removed.join("; ")
        );
        Ok(true)
    })
    .await
}

/// An attempt to apply the settings. If it is dropped before it is complete, the watcher makes the next one.
struct Attempt<'a> {
    inner: &'a ServerInner,
    is_complete: bool,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if !self.is_complete {
            self.inner.must_apply_settings.store(true, Ordering::Release);
            self.inner.watcher.notify_one();
        }
    }
}

/// Like [`apply`], for changes that are ordered only once. They are applied later if the server is starting and has
/// read its files already, if the attempt fails, or if the caller gives up.
pub(super) async fn apply_or_retry(inner: &Arc<ServerInner>, force: bool) -> Result<(), PgError> {
    let mut attempt = Attempt { inner, is_complete: false };
    attempt.is_complete = apply(inner, force).await?;
    Ok(())
}

/// Writes the wanted settings and reloads, if the running server has other ones. `false`: no server is running, and the
/// next start writes everything; or the server's role is not known yet.
pub(super) async fn apply(inner: &Arc<ServerInner>, force: bool) -> Result<bool, PgError> {
    if inner.installation.state().0 != PostgresState::Running || !inner.installation.is_running() {
        inner.known.lock().must_reload |= force;
        return Ok(false);
    }
    if inner.known.lock().custom_bootstrap.is_some() {
        tracing::info!("Skipping PostgreSQL configuration update while in custom bootstrap.");
        return Ok(true);
    }
    let rewriting = inner.rewriting.lock().await;
    if !role::settle(inner) {
        inner.known.lock().must_reload |= force;
        return Ok(false);
    }
    // The server may not answer, and the agent's loop gives up after some seconds, perhaps between the write and the
    // reload. The next call then finds nothing to write, and must reload all the same.
    let was_interrupted = std::mem::replace(&mut inner.known.lock().must_reload, true);
    // This must come first: writing the parameters would overwrite values that only the server knows.
    let (live, is_access_restored) = match ask_settings(inner).await {
        Ok(live) => (live, false),
        Err(error) => (restore_access(inner, error).await?, true),
    };
    let before = inner.known.lock().wanted.clone();
    let kept = recovery_in_force(inner, &live);
    let files = files(inner, kept.clone(), SignalFile::Keep).await?;
    let changes = reload::changes(&files.parameters, &before, &live);
    for line in &changes.lines {
        tracing::info!("{line}");
    }
    // A standby has started with a limit of its primary. If the configuration now has that value, no file changes.
    let is_settled = |it: &&ServerParameter| !it.is_pending && files.parameters.get(&it.name) == Some(&it.setting);
    inner.known.lock().pending.retain(|name, _| live.iter().filter(is_settled).all(|it| it.name != *name));
    let must_write = force || was_interrupted || changes.is_any || is_changed_by_others(inner);
    let written = match must_write {
        true => write(inner, kept, SignalFile::Keep).await?,
        false => ChangedFiles { main: false, access: blocking(move || files.write_access()).await? },
    };
    if !must_write && !written.access && !is_access_restored {
        inner.known.lock().must_reload = false;
        tracing::info!("No PostgreSQL configuration items changed, nothing to reload.");
        return Ok(true);
    }
    if must_write {
        let mut known = inner.known.lock();
        known.pending.extend(changes.pending);
        known.is_reload_unseen |= changes.may_need_restart && known.pending.is_empty();
    }
    reload_after(inner, &before).await?;
    drop(rewriting);
    Ok(true)
}

/// Whether `postgresql.conf` differs from what the agent last wrote.
fn is_changed_by_others(inner: &ServerInner) -> bool {
    let path = inner.installation.config_file();
    let ours = inner.known.lock().main_file.clone();
    let is_changed = ours.is_some_and(|ours| std::fs::read_to_string(&path).is_ok_and(|text| text != ours));
    if is_changed {
        tracing::warn!("{} was changed outside of pgherd and is now rewritten", path.display());
    }
    is_changed
}

async fn ask_settings(inner: &ServerInner) -> Result<Vec<ServerParameter>, PgError> {
    adopt_locked(inner).await?;
    Ok(inner.run_query(QUERY_LIMIT, |client| Box::pin(query::settings(client))).await?)
}

/// Called when the server refuses to show its settings. Its access rules may be the reason, so this function writes the
/// wanted rules first, which needs no connection. Otherwise a rule that locks out the agent could never be corrected.
async fn restore_access(inner: &ServerInner, error: PgError) -> Result<Vec<ServerParameter>, PgError> {
    let files = files(inner, BTreeMap::new(), SignalFile::Keep).await?;
    let Some(postmaster) = inner.installation.postmaster.living() else { return Err(error) };
    if !blocking(move || files.write_access()).await? || !postmaster.signal(Signal::SIGHUP) {
        return Err(error);
    }
    tracing::warn!("the server did not return its settings ({error}), so its access rules were written first");
    let until = Instant::now() + RELOAD_LIMIT;
    loop {
        tokio::time::sleep(RELOAD_TICK).await;
        match ask_settings(inner).await {
            Err(error) if Instant::now() >= until => return Err(error),
            Err(_) => {}
            answer => return answer,
        }
    }
}

/// The recovery settings to keep when the file is rewritten. A primary that was started as a standby still has those
/// that only a restart can change. Without them, PostgreSQL would log at each reload that they cannot be changed.
fn recovery_in_force(inner: &ServerInner, live: &[ServerParameter]) -> BTreeMap<String, String> {
    if !data_dir::is_recovery_configured(&inner.installation.data_dir()) {
        let file = inner.installation.config_file().display().to_string();
        let is_fixed = |live: &&ServerParameter| live.context == "postmaster" && live.source_file == file;
        let fixed = live.iter().filter(|live| is_recovery_parameter(&live.name)).filter(is_fixed);
        return fixed.map(|live| (live.name.clone(), live.shown.clone())).collect();
    }
    let known = inner.known.lock().recovery.clone();
    known.unwrap_or_else(|| recovery_on_disk(&inner.installation.config_file()))
}

pub(super) async fn files(
    inner: &ServerInner,
    recovery: BTreeMap<String, String>,
    signal: SignalFile,
) -> Result<ConfigFiles, PgError> {
    let (config, parameters) = (inner.installation.config(), wanted_parameters(inner).await?);
    let config_file = inner.installation.config_file();
    // An operator is recovering a backup here by hand and still needs these settings.
    let keeps_auto_conf = signal == SignalFile::Keep && data_dir::is_restored(&inner.installation.data_dir());
    Ok(ConfigFiles { config, config_file, parameters, recovery, signal, keeps_auto_conf })
}

/// Removes the parameters that the server's program does not have. Of those that pgherd does not know, it also checks
/// the values. `is_current`: no older server runs, so those that it accepts are no longer unknown.
async fn ask_program(inner: &ServerInner, effective: &mut EffectiveParameters, is_current: bool) {
    let program = inner.installation.program_parameters(None);
    if let Err(error) = program.described().await {
        return tracing::warn!("the server's program has not listed its parameters: {error}");
    }
    for (name, value) in effective.parameters.clone() {
        match program.has(&name).await {
            Some(false) => effective.remove_unexpected(&name),
            Some(true) if effective.unknown.contains(&name) => match program.verdict(&name, &value).await {
                Some(Ok(())) if is_current => drop(effective.unknown.take(&name)),
                Some(Err(why)) => {
                    effective.parameters.remove(&name);
                    effective.warnings.push(format!("Removing parameter={name} from the config: {why}"));
                }
                Some(Ok(())) | None => {}
            },
            Some(true) | None => {}
        }
    }
}

/// The parameters for the main part of `postgresql.conf`, adapted to the version of the running server, or of the one
/// that will be started. After an update of the packages, the programs are newer than the running server, which applies
/// no change at all from a file with a parameter that it does not know.
pub(super) async fn wanted_parameters(inner: &ServerInner) -> Result<BTreeMap<String, String>, PgError> {
    let directory = inner.installation.data_dir();
    let major = version::of_data_dir(&directory)
        .ok_or_else(|| PgError::Refused(format!("{}: PG_VERSION cannot be read", directory.display())))?;
    let program = inner.installation.programs_version().await?;
    let running = inner.installation.postmaster.living().and_then(|_| inner.known.lock().version);
    let version = running.unwrap_or(program);
    let version = if version::major(version) == major { version } else { major };
    let managed = inner.known.lock().managed.clone();
    let is_feedback_forced = inner.known.lock().feedback == Some(true);
    let mut effective = parameters::effective(&inner.installation.config(), version, managed.as_deref());
    if version::major(program) == major {
        ask_program(inner, &mut effective, version == program).await;
    }
    // Where nothing has decided, a parameter stays as it is.
    let written = inner.known.lock().wanted.keys().map(|name| name.to_lowercase()).collect();
    effective.keep_known(&written);
    if !inner.installation.config().shared_places.is_empty() {
        let config = inner.installation.config();
        for name in blocking(move || Ok(access_files::of_other_members(&config))).await? {
            let path = effective.parameters.remove(&name).unwrap_or_default();
            effective.warnings.push(format!(
                "{name} = {path} in the dynamic configuration is ignored: that is the file of another member. Write \
                 {name} to the file of the member that it is for"
            ));
        }
    }
    for warning in &effective.warnings {
        tracing::warn!("{warning}");
    }
    if is_feedback_forced {
        effective.parameters.insert(FEEDBACK.to_owned(), "on".to_owned());
    }
    Ok(effective.parameters)
}

/// Writes all files with these recovery settings. The caller must hold the `rewriting` lock.
pub(super) async fn write(
    inner: &Arc<ServerInner>,
    recovery: BTreeMap<String, String>,
    signal: SignalFile,
) -> Result<ChangedFiles, PgError> {
    let files = files(inner, recovery.clone(), signal).await?;
    let parameters = files.parameters.clone();
    let (written, text) = blocking(move || files.write()).await?;
    let mut known = inner.known.lock();
    known.main_file = Some(text);
    known.wanted = parameters;
    known.recovery = Some(recovery);
    Ok(written)
}

/// Reloads the configuration, waits until the server has read it, and records which parameters need a restart.
pub(super) async fn reload(inner: &Arc<ServerInner>) -> Result<(), PgError> {
    reload_after(inner, &BTreeMap::new()).await
}

/// Like [`reload()`], after a change of the parameters. `before`: their previous values.
async fn reload_after(inner: &Arc<ServerInner>, before: &BTreeMap<String, String>) -> Result<(), PgError> {
    let Some(postmaster) = inner.installation.postmaster.living() else { return Ok(()) };
    let is_answering = inner.run_query(QUERY_LIMIT, |client| Box::pin(query::ping(client))).await.is_ok();
    tracing::info!("Reloading PostgreSQL configuration.");
    let signalled = SystemClock.since_epoch().as_secs_f64();
    if !postmaster.signal(Signal::SIGHUP) {
        return Err(PgError::Refused(format!("the server (pid {}) could not be signalled to reload", postmaster.pid)));
    }
    let (role, is_bootstrap) = {
        let mut known = inner.known.lock();
        known.must_reload = false;
        (known.role.unwrap_or(Role::Replica), known.custom_bootstrap.is_some())
    };
    if !is_bootstrap {
        inner.callback(Callback::OnReload, role);
    }
    if !is_answering {
        return Ok(());
    }
    let until = Instant::now() + RELOAD_LIMIT;
    let live = loop {
        tokio::time::sleep(RELOAD_TICK).await;
        let asked = inner.run_query(RELOAD_LIMIT, |client| Box::pin(settings_after(client, signalled))).await;
        if let Ok(Some(live)) = asked {
            break live;
        }
        if Instant::now() >= until {
            // Its present settings do not show yet which parameters need a restart.
            tracing::warn!("the server has not reloaded its configuration within {RELOAD_LIMIT:?}");
            return Ok(());
        }
    };
    let pending = pending(inner, &live).await;
    if !pending.is_empty() && pending != inner.known.lock().pending {
        let wanted = inner.known.lock().wanted.clone();
        let is_ours = |name: &&str| wanted.contains_key(*name) || before.contains_key(*name);
        let external: Vec<&str> = pending.keys().map(String::as_str).filter(|name| !is_ours(name)).collect();
        if !external.is_empty() {
            tracing::info!(
                "PostgreSQL configuration parameters requiring restart ({}) seem to be changed bypassing Patroni \
                 config. Setting 'Pending restart' flag",
                external.join(", ")
            );
        }
    }
    let mut known = inner.known.lock();
    known.pending = pending;
    known.is_reload_unseen = false;
    Ok(())
}

/// The settings of a session that has loaded the configuration since `time`, in seconds since the epoch. `None`: it has
/// not. Each process of the server loads the files by itself, so another session may still have the old settings.
async fn settings_after(client: &Client, time: f64) -> Result<Option<Vec<ServerParameter>>, tokio_postgres::Error> {
    match query::config_load_time(client).await? >= time {
        true => query::settings(client).await.map(Some),
        false => Ok(None),
    }
}

/// The parameters that need a restart, by the server's own report, with their present and future values.
async fn pending(inner: &ServerInner, live: &[ServerParameter]) -> BTreeMap<String, PendingValue> {
    let mut found = BTreeMap::new();
    let wanted = inner.known.lock().wanted.clone();
    for live in live.iter().filter(|live| live.is_pending) {
        if is_recovery_parameter(&live.name) || live.name == "hot_standby" {
            continue;
        }
        let new_value = match wanted.get(&live.name).filter(|value| !live.is_same(&live.setting, value)) {
            Some(value) => value.clone(),
            // PostgreSQL also reports an `ALTER SYSTEM` that the agent's command line would override again.
            None if live.source == "command line" && wanted.contains_key(&live.name) => continue,
            None => match configured::value(&inner.installation, &live.name, &CancellationToken::new()).await {
                // The parameter was removed from the files, and the resulting value is the present one.
                Ok(Some(value)) if live.is_same(&live.setting, &value) => continue,
                Ok(Some(value)) => units::human(&value, Some(live.unit.as_str()).filter(|unit| !unit.is_empty())),
                _ => "?".to_owned(),
            },
        };
        found.insert(live.name.clone(), PendingValue { old_value: live.shown.clone(), new_value });
    }
    found
}
