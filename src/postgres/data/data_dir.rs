//! The state of a data directory as its files show it: whether it contains a cluster, how that will start, and its
//! permissions.

use std::ffi::OsStr;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use pgherd_cluster::DataDir;
use pgherd_config::PostgresConfig;
use pgherd_io::files;

use crate::PgError;

/// Whether the directory contains a cluster. Dot files and `lost+found` do not count; a control file always does.
pub fn inspect(data_dir: &Path) -> DataDir {
    if data_dir.join("global/pg_control").exists() {
        return DataDir::Present;
    }
    let entries = match fs::read_dir(data_dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return DataDir::Empty,
        Err(error) => return DataDir::Inaccessible(format!("{}: {error}", data_dir.display())),
    };
    for entry in entries {
        match entry {
            Ok(entry) if is_ignored(&entry.file_name()) => {}
            Ok(_) => return DataDir::Present,
            Err(error) => return DataDir::Inaccessible(format!("{}: {error}", data_dir.display())),
        }
    }
    DataDir::Empty
}

fn is_ignored(name: &OsStr) -> bool {
    name == "lost+found" || name.as_encoded_bytes().starts_with(b".")
}

/// Whether the next start will be a recovery.
pub fn is_recovery_configured(data_dir: &Path) -> bool {
    ["standby.signal", "recovery.signal", "recovery.conf"].iter().any(|name| data_dir.join(name).exists())
}

/// Whether an operator has restored a backup here whose recovery has not finished. It needs its own recovery settings,
/// which a start as a member would remove. Standbys of the agent have `standby.signal` instead, and PostgreSQL removes
/// `backup_label` at the first start.
pub fn is_restored(data_dir: &Path) -> bool {
    let is_to_be_fetched = || {
        let settings = fs::read_to_string(data_dir.join("postgresql.auto.conf")).unwrap_or_default();
        settings.lines().any(|line| line.trim_start().to_lowercase().starts_with("restore_command"))
    };
    data_dir.join("recovery.signal").exists() || (data_dir.join("backup_label").exists() && is_to_be_fetched())
}

/// Permissions of the files and directories that belong to the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileModes {
    /// Mode of a file in the data directory.
    pub file: u32,
    /// Mode of a directory in the data directory.
    pub directory: u32,
}

/// The modes for new files. The group may read them if it may read the data directory.
pub fn file_modes(data_dir: &Path) -> FileModes {
    match fs::metadata(data_dir) {
        Ok(metadata) if metadata.permissions().mode() & 0o050 == 0o050 => FileModes { file: 0o640, directory: 0o750 },
        _ => FileModes { file: 0o600, directory: 0o700 },
    }
}

/// Creates the directories that the configuration names and PostgreSQL does not create itself, or checks that they can
/// be used.
pub fn prepare_directories(config: &PostgresConfig, pgpass: &Path) -> Result<(), PgError> {
    let data_dir = Path::new(&config.data_dir);
    let wanted = |name: &str| config.parameters.get(name).map(String::as_str).unwrap_or_default().split(',');
    for directory in wanted("unix_socket_directories").map(str::trim) {
        // Abstract sockets have no directory.
        if !directory.is_empty() && !directory.starts_with('@') {
            prepare(data_dir, Path::new(directory), "unix_socket_directories")?;
        }
    }
    for directory in wanted("stats_temp_directory").map(str::trim).filter(|name| !name.is_empty()) {
        prepare(data_dir, Path::new(directory), "stats_temp_directory")?;
    }
    match pgpass.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        Some(parent) if config.krbsrvname.is_none() => prepare(data_dir, parent, "postgresql.pgpass"),
        _ => Ok(()),
    }
}

fn prepare(data_dir: &Path, directory: &Path, setting: &str) -> Result<(), PgError> {
    let path: PathBuf = data_dir.join(directory);
    let refuse = |why: &str| Err(PgError::Refused(format!("'{}' is defined in {setting}, {why}", directory.display())));
    if path.starts_with(data_dir) && inspect(data_dir) == DataDir::Empty {
        // `initdb` and a clone need an empty directory. The start creates this one later.
        return Ok(());
    }
    match fs::metadata(&path) {
        Ok(metadata) if !metadata.is_dir() => refuse("the path is not a directory"),
        Ok(_) if nix::unistd::access(&path, nix::unistd::AccessFlags::W_OK).is_err() => {
            refuse("the directory is not writable")
        }
        Ok(_) => Ok(()),
        Err(_) => {
            let created = if path.starts_with(data_dir) {
                fs::DirBuilder::new().recursive(true).mode(file_modes(data_dir).directory).create(&path)
            } else {
                files::create_directory(&path)
            };
            created.or_else(|error| refuse(&format!("couldn't create the directory: {error}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_data_directories_are_recognised() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        assert_eq!(inspect(&dir), DataDir::Empty);
        fs::create_dir_all(dir.join("lost+found")).unwrap();
        fs::write(dir.join(".keep"), "").unwrap();
        assert_eq!(inspect(&dir), DataDir::Empty);
        fs::write(dir.join("PG_VERSION"), "15\n").unwrap();
        assert_eq!(inspect(&dir), DataDir::Present);
        assert!(matches!(inspect(&dir.join("PG_VERSION")), DataDir::Inaccessible(_)));
    }

    #[test]
    fn signal_files_configure_recovery() {
        let root = tempfile::tempdir().unwrap();
        assert!(!is_recovery_configured(root.path()));
        fs::write(root.path().join("standby.signal"), "").unwrap();
        assert!(is_recovery_configured(root.path()));
    }

    #[test]
    fn a_manually_restored_backup_is_detected() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        fs::write(path("postgresql.auto.conf"), "work_mem = '4MB'\n").unwrap();
        fs::write(path("backup_label"), "").unwrap();
        fs::write(path("standby.signal"), "").unwrap();
        assert!(!is_restored(root.path()), "a clone");
        fs::write(path("postgresql.auto.conf"), "work_mem = '4MB'\nrestore_command = 'cp x %p'\n").unwrap();
        assert!(is_restored(root.path()));
        fs::remove_file(path("backup_label")).unwrap();
        assert!(!is_restored(root.path()), "a standby of which somebody has altered the system");
        fs::write(path("recovery.signal"), "").unwrap();
        assert!(is_restored(root.path()));
    }

    #[test]
    fn a_group_readable_directory_has_group_readable_files() {
        let root = tempfile::tempdir().unwrap();
        fs::set_permissions(root.path(), fs::Permissions::from_mode(0o750)).unwrap();
        assert_eq!(file_modes(root.path()), FileModes { file: 0o640, directory: 0o750 });
        fs::set_permissions(root.path(), fs::Permissions::from_mode(0o700)).unwrap();
        assert_eq!(file_modes(root.path()), FileModes { file: 0o600, directory: 0o700 });
    }
}
