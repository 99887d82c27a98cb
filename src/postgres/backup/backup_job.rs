//! What the engines for backups have in common: the restores that they must support, their directory, how they run
//! programs, and which of the listed backups count.
//!
//! The configuration, locks and password file of an engine are in a separate directory beside the data (mode 0700).
//! Anyone who could write there could make PostgreSQL run other programs. Every program has a time limit or can be
//! cancelled, and ends with the agent.

use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use pgherd_cluster::backup::{Backup, BackupKind};
use pgherd_cluster::restore::RestoreTarget;
use pgherd_config::PostgresConfig;
use pgherd_config::backup::BackupConfig;

use crate::client::pgpass::ConnParams;
use crate::data::control_data::read_control_head;
use crate::installation::Installation;
use crate::processes::leftovers::marked;
use crate::processes::programs::Program;
use crate::wal::wal_fetch;
use crate::{PgError, blocking, conf};

/// The `nice` value of backups, which leaves the processors to other processes first.
pub(crate) const NICENESS: &str = "10";

/// A backup to restore, and where.
#[derive(Clone, Debug)]
pub(crate) struct RestoreJob {
    /// The name of the cluster in the repository. `None`: the configured one.
    pub stanza: Option<String>,
    /// The name of the backup. `None`: the last one before the target.
    pub backup: Option<String>,
    /// Its size, if it is known.
    pub size_bytes: Option<u64>,
    /// What the restored server becomes.
    pub purpose: RestorePurpose,
    /// The timeline to follow. `None`: PostgreSQL's default.
    pub timeline: Option<String>,
    /// Where the files are put.
    pub place: RestorePlace,
}

/// What a restored server becomes.
#[derive(Clone, Debug)]
pub(crate) enum RestorePurpose {
    /// A standby. The agent writes its recovery settings.
    Standby,
    /// A primary, after a recovery to this target. The engine writes the settings of the recovery.
    Primary(RestoreTarget),
}

/// Where a backup is restored.
#[derive(Clone, Debug)]
pub(crate) enum RestorePlace {
    /// In the data directory, where no other program may work at the same time.
    DataDir,
    /// In an empty directory beside it, while the server is running.
    Copy {
        /// The directory.
        directory: PathBuf,
        /// The directories for the tablespaces that the running server has, by OID. It uses the original ones.
        tablespaces: Vec<(String, PathBuf)>,
        /// The directory for all other tablespaces.
        other_tablespaces: PathBuf,
    },
}

impl RestorePlace {
    /// The directory that is filled.
    pub(crate) fn directory(&self, installation: &Installation) -> PathBuf {
        match self {
            Self::DataDir => installation.data_dir(),
            Self::Copy { directory, .. } => directory.clone(),
        }
    }
}

/// The section `backup` with the settings of one engine: [`BackupConfig::pgbackrest`] or [`BackupConfig::commands`].
/// Fails if this engine is not configured.
pub(crate) fn settings<'a, T>(
    config: &'a PostgresConfig,
    engine: impl Fn(&'a BackupConfig) -> Option<T>,
) -> Result<(&'a BackupConfig, T), PgError> {
    let found = config.backup.as_ref().and_then(|backup| Some((backup, engine(backup)?)));
    found.ok_or_else(|| {
        PgError::Refused("section `backup` of the configuration names another engine, or none".to_owned())
    })
}

/// A program for work in the repository, or for a restore in `place`. It ends with the agent, and has low priority
/// while the server is running. Its arguments are the command to run.
pub(crate) fn program(installation: &Installation, place: Option<&RestorePlace>) -> Program {
    let nice = Program::new("nice").in_c_locale();
    match place {
        None => nice.supervised().args(["-n", NICENESS]),
        Some(RestorePlace::DataDir) => marked(nice, &installation.data_dir()).args(["-n", "0"]),
        Some(RestorePlace::Copy { directory, .. }) => marked(nice, directory).args(["-n", NICENESS]),
    }
}

/// Writes the files of the engine with `write_config`, and the password file for its connections to the server. Returns
/// the parameters of these connections, and the path of that file; `None`: there is no password.
pub(crate) async fn write_all(
    installation: &Installation,
    write_config: fn(&PostgresConfig) -> Result<(), PgError>,
) -> Result<(ConnParams, Option<String>), PgError> {
    let (mut params, config) = (installation.superuser_params_on_socket(), installation.config());
    blocking(move || {
        params.host = socket_directory(&config).or(params.host);
        write_config(&config)?;
        let passfile = params.write_pgpass(&Path::new(&BackupConfig::directory(&config.data_dir)).join("pgpass"))?;
        Ok((params, passfile))
    })
    .await
}

/// The directory of the server's socket. The running server names it in its pid file: its default depends on the
/// build, and any of its files may set another one. Blocks.
pub(crate) fn socket_directory(config: &PostgresConfig) -> Option<String> {
    let pid_file = fs::read_to_string(Path::new(&config.data_dir).join("postmaster.pid")).unwrap_or_default();
    pid_file.lines().nth(4).filter(|line| line.starts_with('/')).or(config.socket_directory()).map(str::to_owned)
}

/// Writes the engine's own file at `path`, and the script with which PostgreSQL fetches WAL, if they have changed.
/// Blocks.
pub(crate) fn write_files(data_dir: &str, backup: &BackupConfig, path: &str, text: &str) -> Result<(), PgError> {
    create_own_directory(Path::new(&BackupConfig::directory(data_dir)))?;
    conf::write::replace(Path::new(path), text, 0o600)?;
    wal_fetch::write(data_dir, backup)
}

/// Creates a directory for passwords and for the settings of programs. In a parent that all may write to, another user
/// may have created it first. Blocks.
pub(crate) fn create_own_directory(directory: &Path) -> Result<(), PgError> {
    let failed = |source| PgError::Io { path: directory.display().to_string(), source };
    let made = fs::DirBuilder::new().mode(0o700).recursive(true).create(directory);
    let found = made.and_then(|()| fs::metadata(directory)).map_err(failed)?;
    if found.uid() != nix::unistd::geteuid().as_raw() || found.mode() & 0o022 != 0 {
        return Err(PgError::Refused(format!(
            "{} belongs to another user, or others may write there; remove it",
            directory.display()
        )));
    }
    Ok(())
}

/// The kind of a recovery target, as PostgreSQL's parameters `recovery_target_…` and pgBackRest name it, and its value.
/// `None`: all WAL is replayed.
pub(crate) fn target_setting(target: &RestoreTarget) -> Option<(&'static str, Option<String>)> {
    match target {
        RestoreTarget::Time(at) => Some(("time", Some(at.strftime("%Y-%m-%d %H:%M:%S%.f+00").to_string()))),
        RestoreTarget::Name(name) => Some(("name", Some(name.clone()))),
        RestoreTarget::Lsn(lsn) => Some(("lsn", Some(lsn.to_string()))),
        RestoreTarget::Xid(xid) => Some(("xid", Some(xid.to_string()))),
        RestoreTarget::Immediate => Some(("immediate", None)),
        RestoreTarget::End => None,
    }
}

/// Leaves out the backups whose system identifier is not that of the data directory. They are from before `pg_upgrade`,
/// or another cluster has used the same name. A backup without an identifier counts as this cluster's.
pub(crate) async fn own_backups(installation: &Installation, mut found: Vec<Backup>) -> Result<Vec<Backup>, PgError> {
    let data_dir = installation.data_dir();
    let own = blocking(move || Ok(read_control_head(&data_dir).and_then(|head| head.system_id))).await?;
    found.retain(|backup| own.is_none() || backup.system_id.is_none() || backup.system_id == own);
    Ok(found)
}

/// Checks whether old backups may be deleted after a new one. Fails if the newest full backup is damaged, or its last
/// test failed: the retention policy counts it, and would delete the last one that is intact.
pub(crate) fn check_expiry(backups: &[Backup]) -> Result<(), PgError> {
    let full = backups.iter().filter(|backup| backup.kind == BackupKind::Full);
    match full.max_by_key(|backup| backup.ended) {
        Some(last) if !last.is_intact() => {
            let why = match last.is_damaged {
                true => format!("pages in the full backup {} have wrong checksums", last.name),
                false => format!("the last test of the full backup {} failed", last.name),
            };
            Err(PgError::Refused(format!(
                "{why}, and an old backup may be the last one without damage; `pgherdctl backup expire` deletes old \
                 backups nevertheless"
            )))
        }
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use pgherd_cluster::fixtures::backup;
    use pgherd_cluster::restore::Drill;
    use pgherd_config::backup::{BackupEngine, PgBackRestConfig};

    #[test]
    fn old_backups_are_kept_while_the_newest_full_one_is_damaged() {
        let damaged = |kind, ended| Backup { is_damaged: true, ..backup(kind, ended) };
        let mut backups = vec![backup(BackupKind::Full, 10), damaged(BackupKind::Incremental, 20)];
        assert!(check_expiry(&backups).is_ok() && check_expiry(&[]).is_ok());
        backups.push(damaged(BackupKind::Full, 30));
        backups.push(backup(BackupKind::Incremental, 40));
        assert!(check_expiry(&backups).unwrap_err().to_string().contains("the full backup 30 have wrong checksums"));
        backups.push(backup(BackupKind::Full, 50));
        assert!(check_expiry(&backups).is_ok());
        backups[4].drill = Some(Drill { at: 60, took: 1, problem: Some("wrong checksum".to_owned()) });
        assert!(check_expiry(&backups).unwrap_err().to_string().contains("test of the full backup 50 failed"));
    }

    #[test]
    fn a_directory_writable_by_others_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("data").display().to_string();
        let engine = PgBackRestConfig { program: "pgbackrest".to_owned(), ..PgBackRestConfig::default() };
        let backup = BackupConfig { stanza: "demo".to_owned(), engine: BackupEngine::PgBackRest(engine) };
        let directory = root.path().join("data.pgbackrest");
        let path = directory.join("x.conf").display().to_string();
        let write = || write_files(&data_dir, &backup, &path, "text");
        write().unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&directory), mode(&directory.join("x.conf"))), (0o700, 0o600));
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o777)).unwrap();
        assert!(write().unwrap_err().to_string().contains("others may write there"));
    }
}
