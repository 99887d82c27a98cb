//! Fills an empty data directory from another server. Tries the configured methods in order until one succeeds.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Map, Value};
use tokio_util::sync::CancellationToken;

use pgherd_cluster::tags::is_truthy;
use pgherd_cluster::{PostgresState, UnfinishedJob, Upstream};
use pgherd_config::backup::BACKUP_METHOD;
use pgherd_config::places::base_file_name;

use super::copy_meter::CopyMeter;
use crate::backup::backup_engine;
use crate::client::connection::in_time;
use crate::conf::{postgresql, write};
use crate::data::data_dir_removal::{self, remove_data_dir, replaced};
use crate::data::mounts::MissingVolumes;
use crate::data::{rewind, unfinished};
use crate::installation::Installation;
use crate::processes::leftovers::marked;
use crate::processes::programs::{Program, options};
use crate::staging::major_upgrade;
use crate::{ClonePlan, PgError, blocking};

/// The built-in method, `pg_basebackup`.
const BASEBACKUP: &str = "basebackup";

/// Options of `pg_basebackup` that the agent sets itself, or that would not produce a data directory.
pub(crate) const BASEBACKUP_FORBIDDEN: [&str; 11] = [
    "pgdata",
    "format",
    "wal-method",
    "xlog-method",
    "gzip",
    "version",
    "dbname",
    "host",
    "port",
    "username",
    "password",
];

/// How often `pg_basebackup` is tried, and the pause between two attempts.
const TRIES: u32 = 2;
const PAUSE: Duration = Duration::from_secs(5);

/// Fills the data directory. Does not start the server. If every method fails, the directory is left empty.
///
/// # Errors
///
/// Fails if every method has failed, or if it was cancelled.
pub async fn clone_from(
    installation: &Installation,
    plan: &ClonePlan,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    installation.set_state(PostgresState::CreatingReplica);
    let result = try_methods(installation, plan, cancel).await;
    installation.set_state(PostgresState::Stopped);
    result?;
    if let Some(upgrade) = installation.config().upgrade.clone().filter(|_| plan.basebackup_only) {
        let (data_dir, program) = (installation.data_dir(), installation.program_parameters(None));
        if let Err(error) = blocking(move || major_upgrade::take_own_files_along(&data_dir, &upgrade, &program)).await {
            tracing::warn!("this member has the leader's files instead of some of its own: {error}");
        }
    }
    complete(installation)
}

/// Does what remains when the data directory was filled.
pub(crate) fn complete(installation: &Installation) -> Result<(), PgError> {
    restore_configuration(installation)?;
    remove_trigger_file(installation);
    Ok(())
}

async fn try_methods(installation: &Installation, plan: &ClonePlan, cancel: &CancellationToken) -> Result<(), PgError> {
    let source = plan.source.as_ref().map(|upstream| installation.replication_params(upstream));
    let (connstring, secrets) = match &source {
        Some(params) => (params.text(), params.write_secrets(&installation.pgpass())?),
        None => (String::new(), Vec::new()),
    };
    let mut last =
        PgError::Refused("no replica creation method can work without a source; wait for a leader".to_owned());
    let methods = methods(installation, plan);
    let (mut linked_wal, mut old_data) = (None, None);
    if !methods.is_empty() {
        check_volumes(installation, plan.source.as_ref()).await?;
        if let Some(source) = plan.source.as_ref().filter(|source| source.host.is_some()) {
            let may_move = !methods.iter().any(|method| keeps_data(method_section(installation, method).as_ref()));
            rewind::before_clone(installation, source, may_move, cancel).await;
        }
        if cancel.is_cancelled() {
            return Err(PgError::Cancelled);
        }
        let data_dir = installation.data_dir();
        (old_data, linked_wal) = blocking(move || Ok((OldData::find(&data_dir), begin_clone(&data_dir)?))).await?;
    }
    for method in &methods {
        if cancel.is_cancelled() {
            last = PgError::Cancelled;
            break;
        }
        if let Some(old_data) = old_data.take_if(|_| !reuses_files(installation, method)) {
            old_data.keep(installation).await?;
        }
        let result = match method_section(installation, method) {
            None if method == BASEBACKUP => {
                if let Some(source) = &plan.source
                    && let Err(error) = note_tablespaces(installation, source).await
                {
                    tracing::info!("if this copy fails, data may stay in its unknown tablespaces: {error}");
                }
                let version = installation.tools_version().await.unwrap_or_default();
                let source = source.as_ref().map(|params| params.text_for_copy(version)).unwrap_or_default();
                basebackup(installation, &source, &secrets, linked_wal.as_deref(), cancel).await
            }
            None if method == BACKUP_METHOD && installation.config().backup.is_some() => {
                backup_engine::restore_standby(installation, plan.source.as_ref(), cancel)
                    .await
                    .inspect_err(log_unused_backup)
            }
            section => custom(installation, method, section.as_ref(), &connstring, &secrets, cancel).await,
        };
        match result {
            Ok(()) => {
                tracing::info!("replica has been created using {method}");
                return finish_clone(installation, method, linked_wal).await;
            }
            Err(error) => last = error,
        }
        if matches!(last, PgError::Cancelled) {
            break;
        }
    }
    if let Some(old_data) = old_data {
        old_data.keep(installation).await?;
    }
    if !methods.is_empty() {
        // `keep_data` keeps data for the next method. After the last one, incomplete data must not stay, because a
        // server could be started on them.
        empty_data_dir(installation).await?;
        run_on_data_dir(installation, unfinished::remove_marker).await?;
    }
    Err(last)
}

/// A cluster without a suitable backup, such as a new one, has no fault.
fn log_unused_backup(error: &PgError) {
    if matches!(error, PgError::Refused(_)) {
        tracing::info!("the replica is not made from a backup: {error}");
    } else {
        tracing::warn!("the replica is not made from a backup: {error}");
    }
}

/// Records that `method` has filled the data directory.
async fn finish_clone(installation: &Installation, method: &str, linked_wal: Option<PathBuf>) -> Result<(), PgError> {
    if let Some(wal) = linked_wal.filter(|_| !installation.wal_dir().is_symlink()) {
        tracing::warn!(
            "{method} has put the WAL into the data directory; before, pg_wal was a link to {}. If that is \
                         not wanted, give the method its own option for the WAL directory and reinitialize this member",
            wal.display()
        );
    }
    let data_dir = installation.data_dir();
    blocking(move || unfinished::remove_marker(&data_dir).map(|()| replaced::delete(&data_dir))).await
}

/// Complete data that a clone replaces, known by their control file. A restore removes or replaces that file.
struct OldData(Vec<u8>);

impl OldData {
    const CONTROL_FILE: &str = "global/pg_control";

    fn find(data_dir: &Path) -> Option<Self> {
        fs::read(data_dir.join(Self::CONTROL_FILE))
            .ok()
            .filter(|_| unfinished::read_marker(data_dir).is_none())
            .map(Self)
    }

    /// Sets them aside, unless an earlier method has changed them or the operator wants no copies.
    async fn keep(self, installation: &Installation) -> Result<(), PgError> {
        let (data_dir, is_wanted) = (installation.data_dir(), installation.config().failed_copies.count > 0);
        blocking(move || {
            if is_wanted && fs::read(data_dir.join(Self::CONTROL_FILE)).is_ok_and(|control| control == self.0) {
                replaced::keep(&data_dir);
            }
            Ok(())
        })
        .await
    }
}

/// Whether a method copies only what differs from the old data.
fn reuses_files(installation: &Installation, method: &str) -> bool {
    let has_pgbackrest = installation.config().backup.as_ref().is_some_and(|backup| backup.pgbackrest().is_some());
    method_section(installation, method).map_or(method == BACKUP_METHOD && has_pgbackrest, |it| keeps_data(Some(&it)))
}

/// Records that a clone begins. Returns the target of `pg_wal` if that was a link.
fn begin_clone(data_dir: &Path) -> Result<Option<PathBuf>, PgError> {
    unfinished::write_marker(data_dir, UnfinishedJob::Clone);
    data_dir_removal::make_ready(data_dir)?;
    Ok(data_dir_removal::linked_wal(data_dir))
}

/// Fails if the WAL or a tablespace would be copied to the mount point of a volume that is not mounted.
async fn check_volumes(installation: &Installation, source: Option<&Upstream>) -> Result<(), PgError> {
    let missing = blocking(|| Ok(MissingVolumes::read())).await?;
    if missing.is_empty() {
        return Ok(());
    }
    let mut places = match source.filter(|source| source.host.is_some()) {
        // If the source does not answer, the directories of the last data are still checked.
        Some(source) => tablespaces_of(installation, source).await.unwrap_or_default(),
        None => Vec::new(),
    };
    let (args, _) = options("basebackup", &installation.config().basebackup, &BASEBACKUP_FORBIDDEN);
    places.extend(args.iter().filter_map(|arg| arg.strip_prefix("--waldir=")).map(PathBuf::from));
    let data_dir = installation.data_dir();
    blocking(move || missing.check_replaceable(&data_dir, &places)).await
}

/// The directories outside of the data directory in which `pg_basebackup` creates the tablespaces of this source.
async fn tablespaces_of(installation: &Installation, source: &Upstream) -> Result<Vec<PathBuf>, PgError> {
    const QUERY: &str = "SELECT pg_catalog.pg_tablespace_location(oid) FROM pg_catalog.pg_tablespace";
    let session = installation.connect(&installation.rewind_params(source)).await?;
    let rows = in_time("list of tablespaces", session.query(QUERY, &[])).await?;
    let (args, _) = options("basebackup", &installation.config().basebackup, &BASEBACKUP_FORBIDDEN);
    let mappings = args.iter().filter_map(|arg| arg.strip_prefix("--tablespace-mapping=")?.split_once('='));
    let mappings: BTreeMap<&str, &str> = mappings.collect();
    // The others are inside the data directory. A line break would begin another line in the marker.
    let is_outside = |location: &String| location.starts_with('/') && !location.contains(char::is_control);
    let place = |location: String| PathBuf::from(mappings.get(location.as_str()).copied().unwrap_or(&location));
    let locations = rows.iter().filter_map(|row| row.try_get::<_, String>(0).ok());
    Ok(locations.filter(is_outside).map(place).collect())
}

/// Records in the marker of this clone in which directories `pg_basebackup` will create tablespaces.
async fn note_tablespaces(installation: &Installation, source: &Upstream) -> Result<(), PgError> {
    // The old data may be in the same tablespaces, and only empty directories are recorded.
    empty_data_dir(installation).await?;
    let places = tablespaces_of(installation, source).await?;
    let data_dir = installation.data_dir();
    blocking(move || {
        // A directory that is not empty may contain a tablespace of another server on this host.
        let is_empty = |place: &PathBuf| fs::read_dir(place).is_ok_and(|mut entries| entries.next().is_none());
        let ours: Vec<PathBuf> = places.into_iter().filter(|place| !place.exists() || is_empty(place)).collect();
        if !ours.is_empty() {
            unfinished::write_clone_marker(&data_dir, &ours);
        }
        Ok(())
    })
    .await
}

/// The methods to try: those of the remote cluster's configuration, else the configured ones, else `pg_basebackup`.
/// Without a source, only methods that need no leader.
fn methods(installation: &Installation, plan: &ClonePlan) -> Vec<String> {
    let config = installation.config();
    let configured = match &plan.source {
        None if plan.basebackup_only => return Vec::new(),
        None => return config.leaderless_methods(),
        Some(_) if plan.basebackup_only => Vec::new(),
        Some(remote) if remote.member.is_none() => remote.create_replica_methods.clone(),
        Some(source) if !source.create_replica_methods.is_empty() => source.create_replica_methods.clone(),
        Some(_) => config.create_replica_methods.clone(),
    };
    if configured.is_empty() { vec![BASEBACKUP.to_owned()] } else { configured }
}

/// The configuration of a custom method. `basebackup` is never a custom method: its section contains options.
fn method_section(installation: &Installation, method: &str) -> Option<Map<String, Value>> {
    if method == BASEBACKUP { None } else { installation.config().methods.get(method).cloned() }
}

/// Whether a custom method gets the data directory as it is.
fn keeps_data(section: Option<&Map<String, Value>>) -> bool {
    section.and_then(|section| section.get("keep_data")).is_some_and(is_truthy)
}

async fn basebackup(
    installation: &Installation,
    connstring: &str,
    secrets: &[(String, String)],
    linked_wal: Option<&Path>,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let options = basebackup_options(&installation.config().basebackup, installation.tools_version().await? / 10_000);
    // PostgreSQL refuses both options together.
    let is_measurable = !options.iter().any(|option| option == "--no-estimate-size");
    let mut program = marked(installation.tool("pg_basebackup"), &installation.data_dir())
        .in_c_locale()
        .measured_by(installation.measure_copy(CopyMeter::of_server()))
        .arg(format!("--pgdata={}", installation.data_dir().display()))
        // What it leaves in the data directory tells whether it has written to the tablespaces.
        .args(["-X", "stream", "--no-clean"])
        // Without a terminal, it would try an empty password again and again.
        .arg("--no-password")
        .arg(format!("--dbname={connstring}"))
        .args(is_measurable.then_some("--progress"))
        .args(options);
    let line = program.command_line();
    let is_said = |option: &str| line.contains(option);
    // Otherwise the backup waits for the next scheduled checkpoint, which may take minutes.
    if !is_said(" --checkpoint") {
        program = program.arg("--checkpoint=fast");
    }
    // Put the WAL behind the same link as before, unless the configuration names another directory.
    if let Some(wal) = linked_wal.filter(|_| !is_said(" --waldir")) {
        program = program.arg(format!("--waldir={}", wal.display()));
    }
    program = program.envs(secrets);
    let mut last = PgError::Cancelled;
    for attempt in 1..=TRIES {
        empty_data_dir(installation).await?;
        last = match program.run(cancel).await {
            Ok(finished) if finished.is_success() => return Ok(()),
            Ok(finished) => {
                tracing::error!(
                    "Error when fetching backup: pg_basebackup exited with code={}: {}",
                    finished.code_text(),
                    finished.stderr.trim()
                );
                PgError::Program { program: "pg_basebackup".to_owned(), detail: finished.detail() }
            }
            Err(PgError::Cancelled) => PgError::Cancelled,
            Err(error) => {
                tracing::error!(%error, "Error when fetching backup with pg_basebackup");
                error
            }
        };
        if matches!(last, PgError::Cancelled) {
            break;
        }
        if attempt < TRIES {
            tracing::warn!("Trying again in {} seconds", PAUSE.as_secs());
            tokio::select! {
                () = tokio::time::sleep(PAUSE) => {}
                () = cancel.cancelled() => {
                    last = PgError::Cancelled;
                    break;
                }
            }
        }
    }
    empty_data_dir(installation).await?;
    Err(last)
}

/// The configured options. Forbidden ones are logged and left out. Compression is only allowed on the server side:
/// client-side compression writes an archive instead of a data directory.
fn basebackup_options(configured: &Value, major: u32) -> Vec<String> {
    let (mut args, refused) = options("basebackup", configured, &BASEBACKUP_FORBIDDEN);
    for why in refused {
        tracing::error!("{why}");
    }
    args.retain(|arg| {
        let Some(value) = arg.strip_prefix("--compress") else { return true };
        if major < 15 {
            tracing::error!("compress option for basebackup is not allowed");
        } else if !value.trim_start_matches('=').starts_with("server") {
            tracing::error!(
                "compress option for basebackup must use server-side compression (e.g., server-gzip, server-zstd). \
                 Client-side compression is not allowed."
            );
        } else {
            return true;
        }
        false
    });
    args
}

async fn custom(
    installation: &Installation,
    method: &str,
    section: Option<&Map<String, Value>>,
    connstring: &str,
    secrets: &[(String, String)],
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let keeps_data = keeps_data(section);
    if keeps_data {
        tracing::info!("Leaving data directory uncleaned");
    } else {
        empty_data_dir(installation).await?;
    }
    let (command, args) = custom_command(installation, method, section, connstring);
    let program = marked(Program::script(&command)?.quoted(), &installation.data_dir()).args(args).envs(secrets);
    let error = match program.run(cancel).await {
        Ok(finished) if finished.is_success() => return Ok(()),
        Ok(finished) => {
            let code = finished.code_text();
            tracing::error!("Error creating replica using method {method}: {command} exited with code={code}");
            PgError::Program { program: command, detail: finished.detail() }
        }
        Err(error) => {
            tracing::error!(%error, "Error creating replica using method {method}");
            error
        }
    };
    if !keeps_data {
        empty_data_dir(installation).await?;
    }
    Err(error)
}

/// The command of a custom method and its arguments: the keys of its section and, unless `no_params` is set, the
/// standard arguments.
fn custom_command(
    installation: &Installation,
    method: &str,
    section: Option<&Map<String, Value>>,
    connstring: &str,
) -> (String, Vec<String>) {
    let mut section = section.cloned().unwrap_or_default();
    let command = section.shift_remove("command").map_or_else(|| method.to_owned(), |command| python_text(&command));
    if section.get("no_params").is_some_and(is_truthy) {
        for name in ["no_params", "no_leader", "keep_data"] {
            section.shift_remove(name);
        }
    } else {
        let ours = [
            ("scope", installation.config().scope.clone()),
            ("role", "replica".to_owned()),
            ("datadir", installation.data_dir().display().to_string()),
            ("connstring", connstring.to_owned()),
        ];
        section.extend(ours.map(|(name, value)| (name.to_owned(), Value::String(value))));
    }
    (command, section.iter().map(|(name, value)| format!("--{name}={}", python_text(value))).collect())
}

/// The text of a value as scripts for Patroni expect it: booleans and null are written as in Python.
pub(crate) fn python_text(value: &Value) -> String {
    match value {
        Value::Bool(true) => "True".to_owned(),
        Value::Bool(false) => "False".to_owned(),
        Value::Null => "None".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Removes the contents of the data directory, and what an earlier attempt has left in tablespaces.
async fn empty_data_dir(installation: &Installation) -> Result<(), PgError> {
    run_on_data_dir(installation, unfinished::empty_tablespaces).await?;
    if fs::read_dir(installation.data_dir()).map_or(true, |mut entries| entries.next().is_none()) {
        return Ok(());
    }
    run_on_data_dir(installation, remove_data_dir).await
}

/// Runs blocking work on the data directory.
async fn run_on_data_dir(installation: &Installation, work: fn(&Path) -> Result<(), PgError>) -> Result<(), PgError> {
    let data_dir = installation.data_dir();
    blocking(move || work(&data_dir)).await
}

/// Restores configuration files that are outside of the data directory and therefore missing in the backup. Every
/// successful start copies them into the data directory.
pub(crate) fn restore_configuration(installation: &Installation) -> Result<(), PgError> {
    let (config, data_dir) = (installation.config(), installation.data_dir());
    let (config_dir, base) = (Path::new(&config.config_dir), base_file_name(&config.config_base_name));
    // This host's own `postgresql.conf` becomes the base file at the first start.
    let main = fs::read(config_dir.join(format!("{}.conf", config.config_base_name)));
    let is_hosts = |text: Vec<u8>| postgresql::settings_beside_base(&String::from_utf8_lossy(&text), &base).is_none();
    let has_own = !config_dir.starts_with(&data_dir) && main.is_ok_and(is_hosts);
    for path in write::configuration_files(&config) {
        let copy = write::copy_of(&path, &data_dir);
        let restored = match (path.is_file() || (has_own && path.ends_with(&base)), copy.is_file()) {
            (true, _) => Ok(()),
            (false, true) => fs::copy(&copy, &path).map(drop),
            (false, false) if path.ends_with("pg_ident.conf") => fs::write(&path, ""),
            (false, false) => Ok(()),
        };
        if let Err(source) = restored {
            tracing::error!("unable to restore configuration files from backup: {}: {source}", path.display());
            return Err(PgError::Io { path: path.display().to_string(), source });
        }
    }
    Ok(())
}

/// Removes a trigger file that was part of the backup. It would promote the new standby at once.
fn remove_trigger_file(installation: &Installation) {
    let config = installation.config();
    let configured = ["promote_trigger_file", "trigger_file"].iter().find_map(|name| config.recovery_conf.get(*name));
    let path: PathBuf = installation.data_dir().join(configured.map_or("promote", String::as_str));
    if path.is_file()
        && let Err(error) = fs::remove_file(&path)
    {
        tracing::warn!("Unable to remove {}: {error}", path.display());
    }
}
