//! Checks before a restart whether the server could start again: whether it can read its configuration files, load its
//! libraries and certificates, use its directories, and get its shared memory. A running server ignores such errors.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::{self, Write as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tempfile::{NamedTempFile, TempDir};
use tokio_util::sync::CancellationToken;

use crate::client::query;
use crate::conf::parameters;
use crate::data::data_dir;
use crate::{PgError, version};
use pgherd_config::PostgresConfig;

use super::files::SignalFile;
use super::{ServerInner, blocking, settings};

/// Time limit of the check. A disk that does not answer does not prevent a restart, which may help.
const LIMIT: Duration = Duration::from_secs(10);

/// Time limit for the question about the access rules. A server that hangs is often the reason for the restart.
const ACCESS_LIMIT: Duration = Duration::from_secs(1);

/// Whether the kernel promises only the memory that it has (`2`).
const OVERCOMMIT: &str = "/proc/sys/vm/overcommit_memory";

/// Lets PostgreSQL read the files as the next start would write them. Does nothing if the server is down.
///
/// # Errors
///
/// Fails with PostgreSQL's messages if the server would not start.
pub(super) async fn check(inner: &Arc<ServerInner>, cancel: &CancellationToken) -> Result<(), PgError> {
    if inner.installation.postmaster.living().is_none() {
        return Ok(());
    }
    let checked = tokio::select! {
        biased;
        // A leader that must stop does not wait for a disk.
        () = cancel.cancelled() => return Err(PgError::Cancelled),
        checked = tokio::time::timeout(LIMIT, read_files(inner, cancel)) => checked,
    };
    match checked {
        Err(_) | Ok(Err(PgError::Timeout(..))) => {
            tracing::warn!("the configuration files were not checked before the restart: no result within {LIMIT:?}");
            Ok(())
        }
        Ok(Err(PgError::Cancelled)) => Err(PgError::Cancelled),
        Ok(Err(error)) => Err(PgError::Refused(format!(
            "the server was not stopped, because it could not start again ({error}); correct that first"
        ))),
        Ok(Ok(())) => Ok(()),
    }
}

async fn read_files(inner: &Arc<ServerInner>, cancel: &CancellationToken) -> Result<(), PgError> {
    let _rewriting = inner.rewriting.lock().await;
    match access_error(inner, ACCESS_LIMIT).await {
        Ok(Some(error)) => return Err(PgError::Refused(format!("pg_hba.conf, {error}"))),
        Ok(None) => {}
        // A server that answers no query may need the restart most.
        Err(error) => tracing::warn!("pg_hba.conf was not checked before the restart: {error}"),
    }
    let files = settings::files(inner, BTreeMap::new(), SignalFile::Keep).await?;
    let (config, wanted) = (Arc::clone(&files.config), files.parameters.clone());
    let pgpass = inner.installation.pgpass();
    let written = blocking(move || {
        data_dir::prepare_directories(&files.config, &pgpass)?;
        files.keep_base()?;
        Ok(temporary(&files.movable_text()))
    });
    // The file is deleted when this variable is dropped.
    let file = match written.await? {
        Ok(file) => file,
        Err(error) => {
            // The start needs no temporary file.
            tracing::warn!("the configuration files were not checked before the restart: {error}");
            return Ok(());
        }
    };
    let args = parameters::command_line(&config, file.path(), &wanted);
    // With this option, PostgreSQL only reads its files and prints a value.
    let program = inner.installation.tool("postgres").args(args).args(["-C", "data_directory"]);
    program.limit(LIMIT).run_ok(cancel).await?;
    match obstacle(inner, file.path(), &wanted, cancel).await {
        Some(why) => Err(PgError::Program { program: "postgres".to_owned(), detail: why }),
        None => Ok(()),
    }
}

/// The first error for which the running server rejects `pg_hba.conf`. `None`: there is none.
pub(super) async fn access_error(inner: &ServerInner, limit: Duration) -> Result<Option<String>, PgError> {
    let (_, errors) = inner.run_query(limit, |client| Box::pin(query::access_file(client))).await?;
    // A rule for TLS on a server without it is listed, too, and does no harm.
    Ok(errors.into_iter().find(|error| !error.contains("cannot match")))
}

/// Why the server does not start with the present settings, in its own words. `None`: it does, or that is not known.
pub(super) async fn present_obstacle(inner: &ServerInner, cancel: &CancellationToken) -> Option<String> {
    let config_file = inner.installation.config_file();
    let wanted = settings::wanted_parameters(inner).await.ok()?;
    obstacle(inner, &config_file, &wanted, cancel).await
}

/// The same without the check of the memory, which a server under load must not compete with.
pub(super) async fn present_early_failure(inner: &ServerInner) -> Option<String> {
    let wanted = settings::wanted_parameters(inner).await.ok()?;
    early_failure(inner, &inner.installation.config_file(), &wanted, &CancellationToken::new()).await
}

async fn obstacle(
    inner: &ServerInner,
    config_file: &Path,
    wanted: &BTreeMap<String, String>,
    cancel: &CancellationToken,
) -> Option<String> {
    match early_failure(inner, config_file, wanted, cancel).await {
        None => too_little_memory(inner, config_file, wanted, cancel).await,
        why => why,
    }
}

/// Lets PostgreSQL do the first part of a start: it checks its settings, and loads libraries and certificates. This
/// ends before it opens ports and files for its log, and needs PostgreSQL 15. The data directory is a copy without
/// data, so that the check can run beside a server.
async fn early_failure(
    inner: &ServerInner,
    config_file: &Path,
    wanted: &BTreeMap<String, String>,
    cancel: &CancellationToken,
) -> Option<String> {
    let data_dir = inner.installation.data_dir();
    let copy = blocking(move || Ok(copy_without_data(&data_dir).ok().flatten())).await.ok()??;
    let data_dir = copy.path().display().to_string();
    let config = PostgresConfig { data_dir: data_dir.clone(), ..PostgresConfig::clone(&inner.installation.config()) };
    let args = parameters::command_line(&config, config_file, wanted);
    let program = inner.installation.tool("postgres").in_c_locale().args(args);
    // The configuration may name the real directory. This value is known only after the libraries are loaded.
    let program = program.args(["-c", &format!("data_directory={data_dir}"), "-C", "shared_memory_size"]);
    let finished = program.limit(LIMIT).run(cancel).await.ok()?;
    let message = |level: &str| Some(finished.stderr.lines().find_map(|line| line.split_once(level))?.1);
    // The server reports too few connections under its own name, without a level.
    let fatal = message("FATAL:  ").or_else(|| message(": ").filter(|text| text.contains("must be less than")))?;
    if let Some(error) = message("LOG:  ").filter(|_| fatal.ends_with("contains errors")) {
        return Some(error.replace(&data_dir, &inner.installation.data_dir().display().to_string()));
    }
    // The server may have written to the control file while it was copied.
    let is_about_copy = fatal.contains(&data_dir) || fatal.contains("control file");
    (!is_about_copy).then(|| fatal.to_owned())
}

/// A data directory with links to the operator's files, such as certificates. `None`: the version has no such check.
fn copy_without_data(data_dir: &Path) -> io::Result<Option<TempDir>> {
    if version::of_data_dir(data_dir).is_none_or(|version| version < 150_000) {
        return Ok(None);
    }
    let copy = private_directory()?;
    // A library may create directories of its own in `base` when it is loaded.
    ["global", "base"].iter().try_for_each(|name| std::fs::create_dir(copy.path().join(name)))?;
    std::fs::copy(data_dir.join("global/pg_control"), copy.path().join("global/pg_control"))?;
    for entry in std::fs::read_dir(data_dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_servers = match entry.path().is_dir() {
            true => name.starts_with("pg_") || ["base", "global", "log"].contains(&name.as_str()),
            false => name.starts_with("postmaster."),
        };
        if !is_servers {
            symlink(entry.path(), copy.path().join(name))?;
        }
    }
    Ok(Some(copy))
}

/// Lets PostgreSQL allocate its shared memory, as `initdb` does when it chooses the settings. The check has an empty
/// data directory of its own, so that it can run beside a server.
async fn too_little_memory(
    inner: &ServerInner,
    config_file: &Path,
    wanted: &BTreeMap<String, String>,
    cancel: &CancellationToken,
) -> Option<String> {
    // With huge pages, the memory of a running server counts, too, which its restart would free.
    if wanted.get("huge_pages").is_some_and(|pages| pages == "on") {
        return None;
    }
    let data_dir = inner.installation.data_dir();
    let (directory, version) = blocking(move || Ok(empty_data_dir(&data_dir))).await.ok()??;
    let config = PostgresConfig {
        data_dir: directory.path().display().to_string(),
        ..PostgresConfig::clone(&inner.installation.config())
    };
    let mode: &[&str] = if version >= 150_000 { &["--check"] } else { &["--boot", "-x0"] };
    let args = parameters::command_line(&config, config_file, wanted);
    let program = inner.installation.tool("postgres").in_c_locale().args(mode.iter().copied()).args(args);
    let finished = program.limit(LIMIT).run(cancel).await.ok()?;
    // Without other files in the directory, the check always ends with an error.
    let fatal = finished.stderr.lines().find_map(|line| line.split_once("FATAL:  "))?.1;
    let is_memory = fatal.contains("shared memory") || fatal.contains("semaphores");
    is_memory.then(|| {
        let size = wanted.get("shared_buffers").map(|size| format!(" (shared_buffers = {size})"));
        format!("{fatal}{}", size.unwrap_or_default())
    })
}

/// Creates the data directory of the check, for the version of the present one. `None`: the check would not tell
/// anything, or the directory cannot be created.
fn empty_data_dir(present: &Path) -> Option<(TempDir, u32)> {
    // In the strict mode, the memory of a running server counts, too.
    if std::fs::read_to_string(OVERCOMMIT).is_ok_and(|mode| mode.trim() == "2") {
        return None;
    }
    let version = version::of_data_dir(present).filter(|version| *version >= 100_000)?;
    let directory = private_directory().ok()?;
    std::fs::write(directory.path().join("PG_VERSION"), format!("{}\n", version / 10_000)).ok()?;
    Some((directory, version))
}

/// PostgreSQL refuses a data directory that others may read.
fn private_directory() -> io::Result<TempDir> {
    tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir()
}

fn temporary(text: &str) -> io::Result<NamedTempFile> {
    let mut file = NamedTempFile::new()?;
    file.write_all(text.as_bytes())?;
    Ok(file)
}
