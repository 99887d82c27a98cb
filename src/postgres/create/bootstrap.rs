//! Creates a new cluster with `initdb`, a custom method or a backup. Then creates the users and runs the operator's
//! script.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::Path;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde_json::{Map, Value};
use tokio_postgres::Client;
use tokio_util::sync::CancellationToken;

use pgherd_cluster::PostgresState;
use pgherd_cluster::tags::is_truthy;
use pgherd_config::backup::BACKUP_METHOD;
use pgherd_config::{BootstrapConfig, Credentials, Secret};

use super::clone::{python_text, restore_configuration};
use super::{new_access, unnamed_user};
use crate::backup::{backup_engine, early_drop};
use crate::citus::restore::{bootstrap_point, renew_login};
use crate::client::connection::{PgSession, in_time};
use crate::client::passwords;
use crate::conf::access_files;
use crate::data::data_dir_removal;
use crate::installation::Installation;
use crate::processes::leftovers::marked;
use crate::processes::programs::{Program, options};
use crate::{PgError, blocking};

mod inherited;
pub(crate) mod subscriptions;

/// Options of `initdb` that the agent sets itself, or that make no sense here.
pub(crate) const INITDB_FORBIDDEN: [&str; 5] = ["pgdata", "nosync", "pwfile", "sync-only", "version"];

/// Keys in the section of a custom method that are not passed to its command as arguments.
const RESERVED: [&str; 6] =
    ["command", "no_params", "keep_existing_recovery_conf", "recovery_conf", "scope", "datadir"];

/// Functions that `pg_rewind` needs on the source, if its user is not a superuser (PostgreSQL manual, `pg_rewind`).
pub const REWIND_FUNCTIONS: [&str; 4] = [
    "pg_ls_dir(text, boolean, boolean)",
    "pg_stat_file(text, boolean)",
    "pg_read_binary_file(text)",
    "pg_read_binary_file(text, bigint, bigint, boolean)",
];

/// How the data of a new cluster were created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CreatedCluster {
    /// By `initdb`.
    New,
    /// By a custom method or from a backup. A recovery completes the data.
    Restored(RestoreRecovery),
}

/// The recovery that brings restored data to the point where the new cluster begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreRecovery {
    /// None: the command has left a complete cluster.
    None,
    /// The command has written the recovery settings itself.
    FromCommand,
    /// A recovery with these settings.
    Settings(BTreeMap<String, String>),
}

/// Fills the empty data directory. The caller starts the server.
///
/// # Errors
///
/// Fails if `initdb`, the custom method or the restore has failed or was cancelled. The data directory may contain
/// incomplete data then.
pub async fn create(
    installation: &Installation,
    bootstrap: &BootstrapConfig,
    cancel: &CancellationToken,
) -> Result<CreatedCluster, PgError> {
    let made = match custom_method(bootstrap) {
        Some((section, command)) => CreatedCluster::Restored(custom(installation, section, command, cancel).await?),
        // Fails if no backup program is configured. An empty cluster would be wrong for an operator who wants to
        // restore data.
        None if bootstrap.method == BACKUP_METHOD => {
            CreatedCluster::Restored(from_backup(installation, bootstrap, cancel).await?)
        }
        None => {
            initdb(installation, bootstrap, cancel).await?;
            CreatedCluster::New
        }
    };
    if let CreatedCluster::Restored(recovery) = &made {
        let (config, keeps_recovery) = (installation.config(), *recovery == RestoreRecovery::FromCommand);
        blocking(move || inherited::disable(&config, keeps_recovery)).await?;
    }
    append_hba(installation, &bootstrap.pg_hba)?;
    Ok(made)
}

/// The section of the configured method and its command. `None`: the method is `initdb`, or has no command.
fn custom_method(bootstrap: &BootstrapConfig) -> Option<(&Map<String, Value>, &str)> {
    if bootstrap.method.is_empty() || bootstrap.method == "initdb" {
        return None;
    }
    let section = bootstrap.section.get(&bootstrap.method)?.as_object()?;
    let command = section.get("command").and_then(Value::as_str).filter(|command| !command.is_empty())?;
    Some((section, command))
}

async fn initdb(
    installation: &Installation,
    bootstrap: &BootstrapConfig,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    installation.set_state(PostgresState::Initdb);
    let result = run_initdb(installation, bootstrap, cancel).await;
    if result.is_err() {
        installation.set_state(PostgresState::InitdbFailed);
    }
    result
}

async fn run_initdb(
    installation: &Installation,
    bootstrap: &BootstrapConfig,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let (args, refused) = options("initdb", &bootstrap.initdb, &INITDB_FORBIDDEN);
    if let Some(why) = refused.first() {
        return Err(PgError::Refused(format!("bootstrap.initdb: {why}")));
    }
    let superuser = &installation.config().superuser;
    let data_dir = installation.data_dir();
    let mut program = marked(unnamed_user::initdb(installation).args(&args), &data_dir);
    let is_said = args.iter().any(|arg| arg.starts_with("--waldir"));
    if let Some(wal) = data_dir_removal::linked_wal(&data_dir).filter(|_| !is_said) {
        // An earlier attempt was set aside, and its WAL directory was a link.
        program = program.arg(format!("--waldir={}", wal.display()));
    }
    if let Some(name) = non_empty(superuser.username.as_deref()) {
        program = program.arg(format!("--username={name}"));
    }
    let version = installation.programs_version().await?;
    let auth = new_access::initdb_option(&installation.config(), bootstrap, &args, version);
    program = program.args(auth.clone());
    // The temporary file is deleted when this variable is dropped.
    let password_file = match &superuser.password {
        Some(password) if !password.reveal().is_empty() => Some(password_file(password)?),
        _ => None,
    };
    if let Some(file) = &password_file {
        program = program.arg(format!("--pwfile={}", file.path().display()));
    }
    let finished = program.arg(installation.data_dir().display().to_string()).run_ok(cancel).await;
    finished.map_err(unnamed_user::explained)?;
    if auth.is_some() {
        let path = data_dir.join("pg_hba.conf");
        let failed = |source| PgError::Io { path: path.display().to_string(), source };
        let rules = fs::read_to_string(&path).map_err(failed)?;
        fs::write(&path, new_access::with_own_user(&rules, superuser)).map_err(failed)?;
    }
    Ok(())
}

fn password_file(password: &Secret) -> Result<tempfile::NamedTempFile, PgError> {
    let failed = |source| PgError::Io { path: "temporary password file".to_owned(), source };
    // Only the agent's user can read this file.
    let mut file = tempfile::NamedTempFile::new().map_err(failed)?;
    file.write_all(password.reveal().as_bytes()).and_then(|()| file.flush()).map_err(failed)?;
    Ok(file)
}

async fn custom(
    installation: &Installation,
    section: &Map<String, Value>,
    command: &str,
    cancel: &CancellationToken,
) -> Result<RestoreRecovery, PgError> {
    installation.set_state(PostgresState::CustomBootstrap);
    tracing::info!("Running custom bootstrap script: {command}");
    let result = match custom_program(installation, section, command) {
        Ok(program) => program.run_ok(cancel).await.map(drop),
        Err(error) => Err(error),
    };
    if let Err(error) = result {
        installation.set_state(PostgresState::CustomBootstrapFailed);
        return Err(error);
    }
    restore_configuration(installation)?;
    if let Some(settings) = section.get("recovery_conf").and_then(Value::as_object).filter(|map| !map.is_empty()) {
        let settings = settings.iter().map(|(name, value)| (name.to_lowercase(), python_text(value)));
        return Ok(RestoreRecovery::Settings(settings.collect()));
    }
    if section.get("keep_existing_recovery_conf").is_some_and(is_truthy) {
        return Ok(RestoreRecovery::FromCommand);
    }
    installation.remove_recovery_conf()?;
    Ok(RestoreRecovery::None)
}

async fn from_backup(
    installation: &Installation,
    bootstrap: &BootstrapConfig,
    cancel: &CancellationToken,
) -> Result<RestoreRecovery, PgError> {
    installation.set_state(PostgresState::CustomBootstrap);
    let source = bootstrap.section.get("backup").and_then(|section| section.get("stanza")?.as_str());
    let config = installation.config();
    let is_copy = source.is_some_and(|source| config.backup.as_ref().is_some_and(|own| own.stanza != source));
    let restored = match is_copy && config.citus.is_some() && bootstrap_point(bootstrap).is_none() {
        true => Err(PgError::Refused(
            "bootstrap.backup: the copies of several groups agree only at a common restore point; set `to_name` as \
             `pgherdctl clone` prints it"
                .to_owned(),
        )),
        false => backup_engine::restore_cluster(installation, bootstrap, cancel).await,
    };
    if let Err(error) = restored.and_then(|()| inherited::check_stanza(&config, source)) {
        installation.set_state(PostgresState::CustomBootstrapFailed);
        return Err(error);
    }
    restore_configuration(installation)?;
    Ok(RestoreRecovery::FromCommand)
}

/// Fails if the recovery from a backup has gone beyond its target. `session`: with the recovered server.
pub(crate) async fn check_recovery(bootstrap: &BootstrapConfig, session: &PgSession) -> Result<(), PgError> {
    if bootstrap.method != BACKUP_METHOD || custom_method(bootstrap).is_some() {
        return Ok(());
    }
    early_drop::check(session, &backup_engine::bootstrap_target(bootstrap)?, None).await
}

fn custom_program(
    installation: &Installation,
    section: &Map<String, Value>,
    command: &str,
) -> Result<Program, PgError> {
    let mut program = marked(Program::script(command)?.quoted(), &installation.data_dir());
    if !section.get("no_params").is_some_and(is_truthy) {
        program = program.arg(format!("--scope={}", installation.config().scope));
        program = program.arg(format!("--datadir={}", installation.data_dir().display()));
    }
    let others = section.iter().filter(|(name, _)| !RESERVED.contains(&name.as_str()));
    Ok(program.args(others.map(|(name, value)| format!("--{name}={}", python_text(value)))))
}

/// Appends the configured lines to `pg_hba.conf` of the new cluster, unless the agent manages that file or a parameter
/// names another one.
fn append_hba(installation: &Installation, lines: &[String]) -> Result<(), PgError> {
    let config = installation.config();
    if lines.is_empty() || config.pg_hba.is_some() || access_files::is_operators(&config, "hba_file") {
        return Ok(());
    }
    let path = Path::new(&config.config_dir).join("pg_hba.conf");
    let mut text = String::from("\n");
    for line in lines {
        text.push_str(line);
        text.push('\n');
    }
    let written = fs::OpenOptions::new().append(true).open(&path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|source| PgError::Io { path: path.display().to_string(), source })
}

/// Creates the configured superuser, or sets its password. `client` must be a superuser.
pub async fn ensure_superuser(installation: &Installation, client: &Client) -> Result<(), PgError> {
    let superuser = &installation.config().superuser;
    if non_empty(superuser.username.as_deref()).is_none() || superuser.password.is_none() {
        return Ok(());
    }
    passwords::silence(client).await?;
    ensure_role(client, superuser, "SUPERUSER LOGIN").await
}

/// Runs the operator's script and creates the other users, once the new cluster is a primary. `client` must be a
/// superuser.
pub async fn post_bootstrap(
    installation: &Installation,
    bootstrap: &BootstrapConfig,
    client: &Client,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let config = installation.config();
    passwords::silence(client).await?;
    renew_login(installation, &installation.superuser_params(), client).await?;
    if let Some(command) = &bootstrap.post_bootstrap {
        run_script(installation, command, cancel).await?;
    }
    ensure_role(client, &config.replication, "REPLICATION LOGIN").await?;
    if let Some(rewind) = config.rewind.as_ref().filter(|user| user.username != config.superuser.username) {
        ensure_role(client, rewind, "LOGIN").await?;
        if let Some(name) = non_empty(rewind.username.as_deref()) {
            for function in REWIND_FUNCTIONS {
                let grantee = escape_identifier(name);
                let grant = format!("GRANT EXECUTE ON FUNCTION pg_catalog.{function} TO {grantee}");
                execute(client, &grant).await?;
            }
        }
    }
    crate::citus::create_databases(installation).await?;
    if bootstrap.section.get("users").is_some_and(is_truthy) {
        tracing::error!(
            "User creation is not be supported starting from v4.0.0. Please use \"bootstrap.post_bootstrap\" script to \
             create users."
        );
    }
    Ok(())
}

fn non_empty(text: Option<&str>) -> Option<&str> {
    text.filter(|text| !text.is_empty())
}

/// Creates a role, or changes it to these attributes. Sends only a verifier of the password, so that the clear text
/// appears nowhere.
async fn ensure_role(client: &Client, user: &Credentials, attributes: &str) -> Result<(), PgError> {
    let Some(name) = non_empty(user.username.as_deref()) else { return Ok(()) };
    let password = match user.password.as_ref().map(Secret::reveal).filter(|text| !text.is_empty()) {
        Some(password) => format!(" PASSWORD {}", escape_literal(&passwords::verifier(client, name, password).await?)),
        None => String::new(),
    };
    let query = "SELECT 1 FROM pg_catalog.pg_roles WHERE rolname = $1";
    let exists = in_time("statement about users", client.query_opt(query, &[&name])).await?.is_some();
    let verb = if exists { "ALTER" } else { "CREATE" };
    execute(client, &format!("{verb} ROLE {} WITH {attributes}{password}", escape_identifier(name))).await
}

async fn execute(client: &Client, statement: &str) -> Result<(), PgError> {
    in_time("statement about users", client.batch_execute(statement)).await
}

/// Runs the operator's script with a connection string as its only argument. The password is in a password file.
async fn run_script(installation: &Installation, command: &str, cancel: &CancellationToken) -> Result<(), PgError> {
    let params = installation.superuser_params();
    // Not marked as working in the data directory, because it uses connections. Background processes that it leaves may
    // continue when the server restarts.
    let program = Program::script(command)?
        .quoted()
        .supervised()
        .arg(params.text())
        .env("PGOPTIONS", "-c synchronous_commit=local -c statement_timeout=0")
        .envs(&params.write_secrets(&installation.pgpass())?);
    match program.run(cancel).await {
        Ok(finished) if finished.is_success() => Ok(()),
        Ok(finished) => {
            tracing::error!("post_init script {command} returned non-zero code {}", finished.code_text());
            Err(PgError::Program { program: command.to_owned(), detail: finished.detail() })
        }
        Err(error) => {
            tracing::error!(%error, "post_init script {command} failed");
            Err(error)
        }
    }
}
