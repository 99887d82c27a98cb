//! The volume of a pod that contains the data directory. Kubernetes changes the permissions in it, and may start the
//! next pod while the old one still uses it.

use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use tracing::{info, warn};

use pgherd_config::backup::BackupConfig;
use pgherd_io::files;

/// Pause between two attempts to lock the data directory.
const LOCK_PAUSE: Duration = Duration::from_secs(1);

/// The wait for the lock is logged at the first attempt, and again after this number (one minute).
const TRIES_PER_WARNING: u64 = 60;

/// What Kubernetes adds to the permissions of each directory in a volume (`fsGroup`).
const GROUP_ACCESS: u32 = 0o2070;

/// Prepares the data directory if this is a pod. Returns its lock, which ends when the file is dropped. Blocks while an
/// agent in another pod has the lock.
pub(crate) fn take_over(data_dir: &Path) -> Option<File> {
    std::env::var_os("KUBERNETES_SERVICE_HOST")?;
    let name = data_dir.display().to_string();
    let lock = lock(data_dir, LOCK_PAUSE);
    if let Err(error) = &lock {
        warn!("{name} cannot be locked ({error}): the agent does not notice if another pod uses this data directory");
    }
    for directory in [&name, &BackupConfig::directory(&name)] {
        revoke_group_access(Path::new(directory));
    }
    lock.ok()
}

/// Locks a data directory, and waits as long as another agent has locked it.
///
/// After `kubectl delete pod --force`, the next pod may start while the old one still runs, on a node that does not
/// respond even for hours. PostgreSQL looks for other servers only in its own container, so two of them would write to
/// the same files.
fn lock(data_dir: &Path, pause: Duration) -> io::Result<File> {
    let path = lock_path(data_dir)?;
    let mut tries: u64 = 0;
    loop {
        // Opens the file again each time, because an operator may have deleted it.
        match open(&path).map(|file| (file.try_lock(), file)) {
            Ok((Ok(()), file)) => return Ok(file),
            // The file system has no locks, or is read-only. Later, an error does not end the wait.
            Err(error) | Ok((Err(TryLockError::Error(error)), _)) if tries == 0 => return Err(error),
            Err(_) | Ok((Err(_), _)) => {}
        }
        if tries.is_multiple_of(TRIES_PER_WARNING) {
            // A server for NFS 3 keeps the lock of a node that never returns. NFS has no locks for directories.
            let advice = if path.is_dir() { "" } else { "; if no such pod runs on any node, delete this file" };
            warn!(
                "another pod still uses the data directory: waiting until its agent has ended ({}{advice})",
                path.display()
            );
        }
        tries += 1;
        sleep(pause);
    }
}

/// Returns what is locked for a data directory: a file beside it, because the directory may be replaced. A mount point
/// is never replaced, and a file beside it would not be in the volume, so the directory itself is locked.
fn lock_path(data_dir: &Path) -> io::Result<PathBuf> {
    let real = fs::canonicalize(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let parent = files::directory_of(&real);
    files::create_directory(parent)?;
    let outside = fs::metadata(parent)?.dev();
    if fs::metadata(&real).is_ok_and(|found| found.dev() != outside) {
        return Ok(real);
    }
    Ok(format!("{}.lock", real.display().to_string().trim_end_matches('/')).into())
}

/// Opens what is to be locked. Only its owner may read it, because every user who can read a file can lock it.
fn open(path: &Path) -> io::Result<File> {
    if path.is_dir() {
        return File::open(path);
    }
    File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)
}

/// Makes a directory private again. Otherwise PostgreSQL does not start, and the agent refuses to use the directory of
/// the backup engine.
fn revoke_group_access(directory: &Path) {
    if !fs::metadata(directory).is_ok_and(|found| found.mode() & GROUP_ACCESS == GROUP_ACCESS) {
        return;
    }
    match fs::set_permissions(directory, Permissions::from_mode(0o700)) {
        Ok(()) => info!("{}: the write access that `fsGroup` gave to the group was revoked", directory.display()),
        Err(error) => warn!("{}: the group may write, and this cannot be changed: {error}", directory.display()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use super::*;

    #[test]
    fn the_next_pod_waits_until_the_old_one_has_ended_or_its_lock_is_deleted() {
        const PAUSE: Duration = Duration::ZERO;
        // Long enough for thousands of attempts.
        const WAIT: Duration = Duration::from_millis(100);
        for is_deleted in [false, true] {
            let volume = tempfile::tempdir().unwrap();
            let data_dir = volume.path().join("pgroot/data");
            let mut old = Some(lock(&data_dir, PAUSE).unwrap());
            let (sender, next) = mpsc::channel();
            let same = data_dir.clone();
            thread::spawn(move || sender.send(lock(&same, PAUSE).is_ok()));
            assert!(next.recv_timeout(WAIT).is_err(), "the next pod does not wait");
            if is_deleted {
                fs::remove_file(lock_path(&data_dir).unwrap()).unwrap();
            } else {
                old = None;
            }
            assert_eq!(next.recv_timeout(Duration::from_secs(30)), Ok(true));
            drop(old);
        }
    }

    #[test]
    fn a_file_is_locked_unless_the_data_directory_is_a_mount_point() {
        let volume = tempfile::tempdir().unwrap();
        let (data_dir, link) = (volume.path().join("data"), volume.path().join("link"));
        let file = lock_path(&data_dir).unwrap();
        assert!(file.ends_with("data.lock"), "{}", file.display());
        fs::create_dir(&data_dir).unwrap();
        std::os::unix::fs::symlink(&data_dir, &link).unwrap();
        assert!(lock_path(&link).unwrap().ends_with("data.lock"));
        assert!(lock(&data_dir, Duration::ZERO).unwrap().metadata().unwrap().is_file());
        assert_eq!(lock_path(Path::new("/proc")).unwrap(), Path::new("/proc"));
        assert!(open(Path::new("/proc")).unwrap().metadata().unwrap().is_dir());
    }

    #[test]
    fn directories_that_kubernetes_opened_to_the_group_become_private_again() {
        let volume = tempfile::tempdir().unwrap();
        for (found, wanted) in [(0o2770, 0o700), (0o750, 0o750), (0o700, 0o700)] {
            fs::set_permissions(volume.path(), Permissions::from_mode(found)).unwrap();
            revoke_group_access(volume.path());
            assert_eq!(fs::metadata(volume.path()).unwrap().mode() & 0o7777, wanted, "{found:o}");
        }
        revoke_group_access(&volume.path().join("absent"));
    }
}
