//! Replaces configuration files atomically and durably, and only if they have changed.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::access_files;
use crate::PgError;
use crate::data::data_dir;
use pgherd_config::PostgresConfig;
use pgherd_config::places::{ACCESS_FILES, base_file_name};
use pgherd_io::files;

/// Marks a `pg_hba.conf` that lets the superuser connect without a password until the configured users exist. If the
/// agent finds it later, a bootstrap was interrupted.
pub const BOOTSTRAP_MARKER: &str = "# only until the users of the new cluster exist";

/// The files that cannot be replaced atomically and were reported in the log.
static FIXED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Replaces the text of a file. `true`: it has changed. The new file is synced to disk before it gets its name, so that
/// a server that starts after a power failure finds either the old or the new file. The file is overwritten in place
/// only if it cannot be renamed, because it is a mount point or its directory is read-only.
///
/// # Errors
///
/// Fails if the file cannot be written. Then the old file is unchanged, unless it had to be overwritten in place.
pub fn replace(path: &Path, text: &str, mode: u32) -> Result<bool, PgError> {
    replace_bytes(path, text.as_bytes(), mode)
}

/// Like [`replace`], for a text in any encoding.
pub(crate) fn replace_bytes(path: &Path, text: &[u8], mode: u32) -> Result<bool, PgError> {
    let failed = |source| PgError::Io { path: path.display().to_string(), source };
    // If the path is a link, replace its target and keep the link.
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    if fs::read(&path).is_ok_and(|present| present == text) {
        if mode == PRIVATE {
            close(&path);
        }
        return Ok(false);
    }
    match files::replace(&path, text, mode) {
        Err(error) if is_fixed(&error) && path.is_file() => {
            in_place(&path, text).map_err(failed)?;
            if FIXED.lock().insert(path.clone()) {
                tracing::warn!(
                    "{} cannot be replaced atomically ({error}), so it is written in place: a crash of the machine \
                     at that moment may leave it half written, until the agent is started again",
                    path.display()
                );
            }
        }
        written => written.map_err(failed)?,
    }
    Ok(true)
}

/// The permissions of files with passwords.
const PRIVATE: u32 = 0o600;

/// Takes the permissions of other users away from a file with passwords.
fn close(path: &Path) {
    let is_open = |found: &fs::Metadata| found.permissions().mode() & 0o077 != 0;
    if !fs::metadata(path).is_ok_and(|found| is_open(&found)) {
        return;
    }
    match fs::set_permissions(path, fs::Permissions::from_mode(PRIVATE)) {
        Ok(()) => tracing::warn!("others could read {}, which may contain passwords; now they cannot", path.display()),
        Err(error) => tracing::warn!("others may read {}, which may contain passwords: {error}", path.display()),
    }
}

/// Whether the error means that the file cannot be replaced at this place, by renaming it or by creating another file
/// beside it.
pub fn is_fixed(error: &io::Error) -> bool {
    use io::ErrorKind::{CrossesDevices, PermissionDenied, ReadOnlyFilesystem, ResourceBusy};
    matches!(error.kind(), CrossesDevices | PermissionDenied | ReadOnlyFilesystem | ResourceBusy)
}

/// Overwrites the file and truncates it last, so that it is never empty.
fn in_place(path: &Path, text: &[u8]) -> io::Result<()> {
    let mut file = fs::File::options().write(true).open(path)?;
    file.write_all(text)?;
    file.set_len(text.len() as u64)?;
    file.sync_all()
}

/// The permissions for a file that the agent writes for the server: in the data directory those of its other files,
/// elsewhere the ones that the umask allows. There, a file that others cannot read stays so: `pg_hba.conf` may contain
/// the password of an LDAP server. Only the owner may write, because these files decide who can log in.
pub fn mode_for(path: &Path, data_directory: &Path) -> u32 {
    if path.starts_with(data_directory) {
        return data_dir::file_modes(data_directory).file;
    }
    let present = fs::metadata(path).map_or(0o644, |metadata| metadata.permissions().mode());
    0o644 & !umask() & present
}

/// The process's umask. Only this file shows it without changing it.
fn umask() -> u32 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("Umask:"));
    mask.and_then(|mask| u32::from_str_radix(mask.trim(), 8).ok()).unwrap_or(0o077)
}

/// Removes what an interrupted bootstrap has left in a file: restores the backup copy, or deletes the file if there is
/// none. `true`: there was something to remove.
///
/// # Errors
///
/// Fails if the file cannot be written or deleted, or if the copy cannot be read.
pub fn put_back(path: &Path, data_directory: &Path) -> Result<bool, PgError> {
    // Reading from a named pipe could block forever.
    let is_file = fs::metadata(path).is_ok_and(|metadata| metadata.is_file());
    if !is_file || !fs::read_to_string(path).is_ok_and(|text| text.contains(BOOTSTRAP_MARKER)) {
        return Ok(false);
    }
    let failed = |path: &Path, source| PgError::Io { path: path.display().to_string(), source };
    let copy = copy_of(path, data_directory);
    match fs::read_to_string(&copy) {
        Ok(text) => replace(path, &text, mode_for(path, data_directory)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            fs::remove_file(path).map(|()| true).map_err(|source| failed(path, source))
        }
        Err(source) => Err(failed(&copy, source)),
    }
}

/// Removes a file. Does nothing if there is none.
pub fn remove(path: &Path) -> Result<(), PgError> {
    match fs::remove_file(path) {
        Ok(()) => Ok(()),
        Err(source) if source.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(PgError::Io { path: path.display().to_string(), source }),
    }
}

/// The server's configuration files, except those that a parameter replaces.
pub fn configuration_files(config: &PostgresConfig) -> Vec<PathBuf> {
    let mut names = vec![format!("{}.conf", config.config_base_name)];
    if config.custom_conf.is_none() {
        names.push(base_file_name(&config.config_base_name));
    }
    let agents = ACCESS_FILES.into_iter().filter(|(parameter, _)| !access_files::is_operators(config, parameter));
    names.extend(agents.map(|(_, name)| name.to_owned()));
    names.iter().map(|name| Path::new(&config.config_dir).join(name)).collect()
}

/// The place of a configuration file's copy in the data directory.
pub fn copy_of(path: &Path, data_directory: &Path) -> PathBuf {
    data_directory.join(format!("{}.backup", path.file_name().unwrap_or_default().to_string_lossy()))
}

/// Copies configuration files into the data directory as `NAME.backup`, because they may be outside of it. A clone
/// contains these copies and restores missing files from them.
pub fn back_up(files: &[PathBuf], data_directory: &Path) {
    for path in files {
        let copy = copy_of(path, data_directory);
        let result = match fs::read_to_string(path) {
            // Keep the copy that was made before the bootstrap.
            Ok(text) if text.contains(BOOTSTRAP_MARKER) => Ok(()),
            Ok(text) => replace(&copy, &text, data_dir::file_modes(data_directory).file).map(drop),
            Err(source) if source.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(source) => Err(PgError::Io { path: path.display().to_string(), source }),
        };
        if let Err(error) = result {
            tracing::warn!("unable to create backup copies of configuration files: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_only_when_it_changes() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("a.conf");
        assert!(replace(&path, "x", 0o600).unwrap());
        assert!(!replace(&path, "x", 0o600).unwrap());
        assert!(replace(&path, "y", 0o640).unwrap());
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1, "no temporary file is left");
        let error = replace(&root.path().join("no/such"), "x", 0o600).unwrap_err().to_string();
        assert!(error.contains("no/such"), "{error}");
    }

    #[test]
    fn a_file_outside_of_the_data_directory_does_not_become_readable_for_others() {
        let root = tempfile::tempdir().unwrap();
        let (data, hba) = (root.path().join("data"), root.path().join("pg_hba.conf"));
        assert_eq!(mode_for(&hba, &data), 0o644 & !umask());
        fs::write(&hba, "").unwrap();
        for (present, expected) in [(0o666, 0o644), (0o640, 0o640), (0o600, 0o600)] {
            fs::set_permissions(&hba, fs::Permissions::from_mode(present)).unwrap();
            assert_eq!(mode_for(&hba, &data), expected & !umask(), "{present:o}");
        }
    }

    #[test]
    fn links_are_kept() {
        let root = tempfile::tempdir().unwrap();
        let (target, link) = (root.path().join("target"), root.path().join("link"));
        fs::write(&target, "old").unwrap();
        std::os::unix::fs::symlink(&target, &link).unwrap();
        replace(&link, "new", 0o600).unwrap();
        assert_eq!(fs::read_to_string(&target).unwrap(), "new");
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
    }

    #[test]
    fn existing_files_are_backed_up() {
        let root = tempfile::tempdir().unwrap();
        let (data, conf) = (root.path().join("data"), root.path().join("pg_hba.conf"));
        fs::create_dir(&data).unwrap();
        fs::write(&conf, "x").unwrap();
        back_up(&[conf, root.path().join("missing")], &data);
        assert_eq!(fs::read_to_string(data.join("pg_hba.conf.backup")).unwrap(), "x");
        assert_eq!(fs::read_dir(&data).unwrap().count(), 1);
    }

    #[test]
    fn temporary_bootstrap_lines_are_replaced_by_the_backup() {
        let root = tempfile::tempdir().unwrap();
        let hba = root.path().join("pg_hba.conf");
        fs::write(&hba, "original").unwrap();
        assert!(!put_back(&hba, root.path()).unwrap());
        back_up(std::slice::from_ref(&hba), root.path());
        fs::write(&hba, format!("{BOOTSTRAP_MARKER}\nlocal all all trust\n")).unwrap();
        back_up(std::slice::from_ref(&hba), root.path());
        assert!(put_back(&hba, root.path()).unwrap());
        assert_eq!(fs::read_to_string(&hba).unwrap(), "original");
        fs::remove_file(root.path().join("pg_hba.conf.backup")).unwrap();
        fs::write(&hba, BOOTSTRAP_MARKER).unwrap();
        assert!(put_back(&hba, root.path()).unwrap());
        assert!(!hba.exists());
    }
}
