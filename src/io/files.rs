//! Writes files so that they survive a power failure, creates directories, and reads small files that may belong to
//! others.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use nix::fcntl::OFlag;
use nix::unistd::geteuid;
use tempfile::NamedTempFile;

/// How much [`read_small`] reads, in bytes.
const SMALL: u64 = 64 << 10;

/// Reads the first 64 KiB of a text file. The path may lead anywhere: this never waits for a pipe, and never reads a
/// device, which may have no end.
///
/// # Errors
///
/// Fails if this is no regular file, if it cannot be read, or if it is not UTF-8.
pub fn read_small(path: &Path) -> io::Result<String> {
    let file = File::options().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "is not a file"));
    }
    let mut text = String::new();
    file.take(SMALL).read_to_string(&mut text)?;
    Ok(text)
}

/// Opens a file that only this process's user or root can have written: a regular file of one of them, without write
/// access for all users. For files in directories in which other users may create some. The group may write, because
/// Kubernetes gives it access to a whole volume (`fsGroup`). The call follows no link, which could lead to any file of
/// this user, and does not wait for the other end of a pipe.
///
/// # Errors
///
/// Fails if the file cannot be opened, or if another user can have written it.
pub fn open_own(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let file = options.custom_flags((OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK).bits()).open(path)?;
    let found = file.metadata()?;
    if found.is_file() && [geteuid().as_raw(), 0].contains(&found.uid()) && found.mode() & 0o002 == 0 {
        return Ok(file);
    }
    Err(io::Error::new(io::ErrorKind::PermissionDenied, "another user can have written this file, so it is not used"))
}

/// Reads a text file that [`open_own`] accepts.
///
/// # Errors
///
/// Fails if the file cannot be read, if another user can have written it, or if it is not UTF-8.
pub fn read_own(path: &Path) -> io::Result<String> {
    let mut text = String::new();
    open_own(path, File::options().read(true))?.read_to_string(&mut text)?;
    Ok(text)
}

/// Replaces a file with a rename, so that readers see either the old or the new content, even after a power failure.
///
/// Until the file is complete only its owner can read it, because many of these files contain passwords.
///
/// # Errors
///
/// Fails if the file cannot be written; the old file is then unchanged.
pub fn replace(path: &Path, text: &[u8], mode: u32) -> io::Result<()> {
    let file = temporary(path, text)?;
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    file.as_file().sync_all()?;
    file.persist(path).map_err(|error| error.error)?;
    sync_parent(path)
}

/// Replaces the content of a file, which keeps its owner and permissions. Follows symbolic links.
///
/// # Errors
///
/// Fails if there is no such file, or if this process may not write it or give it to its owner. The old file is then
/// unchanged.
pub fn replace_content(path: &Path, text: &[u8]) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    let present = fs::metadata(&path)?;
    let file = temporary(&path, text)?;
    fchown(file.as_file(), Some(present.uid()), Some(present.gid()))?;
    file.as_file().set_permissions(present.permissions())?;
    file.as_file().sync_all()?;
    file.persist(&path).map_err(|error| error.error)?;
    sync_parent(&path)
}

/// Creates a file that only its owner may read.
pub fn create_private(path: &Path, text: &[u8]) -> io::Result<()> {
    let file = temporary(path, text)?;
    file.as_file().sync_all()?;
    file.persist_noclobber(path).map_err(|error| error.error)?;
    sync_parent(path)
}

/// A new file in the same directory, which only its owner may read.
fn temporary(path: &Path, text: &[u8]) -> io::Result<NamedTempFile> {
    let mut file = tempfile::Builder::new().prefix(".pgherd.").tempfile_in(directory_of(path))?;
    file.write_all(text)?;
    Ok(file)
}

/// Creates a directory and its missing parents, unless it exists. Only the owner may write to them, also with a umask
/// of 0: a user who may write to a directory can replace the files and sockets in it.
pub fn create_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o755).create(path)
}

/// The directory of this file; `.` if the path names none.
pub fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The free space of the file system with this path that a user other than root may use, in bytes; `None`: unknown.
pub fn free_bytes(path: &Path) -> Option<u64> {
    let volume = rustix::fs::statvfs(path).ok()?;
    Some(volume.f_bavail.saturating_mul(volume.f_frsize))
}

/// Syncs the parent directory. Otherwise a power failure can undo the creation or removal of a file name.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(directory_of(path))?.sync_all()
}

/// Writes a file that only its owner may read. The path may also be a terminal, a pipe or a symbolic link.
///
/// # Errors
///
/// Fails if the file cannot be written; an existing regular file is then unchanged.
pub fn write_private(path: &Path, text: &str) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(found) if !found.is_file() => File::options().write(true).open(path)?.write_all(text.as_bytes()),
        Ok(_) => replace(&fs::canonicalize(path)?, text.as_bytes(), 0o600),
        Err(_) => replace(path, text.as_bytes(), 0o600),
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    /// The environment variable with the directory for the second process of a test.
    const PLACE: &str = "PGHERD_TEST_CREATE_DIRECTORY";

    #[test]
    fn only_the_owner_may_write_to_new_directories() {
        if let Some(place) = std::env::var_os(PLACE) {
            return create_directory(&Path::new(&place).join("a/b")).unwrap();
        }
        // All threads of a process have the same umask, so this test runs itself in another process.
        let again = "umask 0 && exec \"$0\" --exact files::tests::only_the_owner_may_write_to_new_directories";
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", again]).arg(std::env::current_exe().unwrap()).env(PLACE, dir.path());
        assert!(command.stdout(Stdio::null()).status().unwrap().success());
        for name in ["a", "a/b"] {
            assert_eq!(fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777, 0o755, "{name}");
        }
    }

    #[test]
    fn only_files_are_read_and_only_their_beginning() {
        let dir = tempfile::tempdir().unwrap();
        let (file, pipe) = (dir.path().join("file"), dir.path().join("pipe"));
        fs::write(&file, "15\n".repeat(50_000)).unwrap();
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(read_small(&file).unwrap().len() as u64, SMALL);
        for path in [pipe.as_path(), dir.path(), Path::new("/dev/zero")] {
            assert!(read_small(path).is_err(), "{}", path.display());
        }
    }

    #[test]
    fn files_that_others_can_have_written_are_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        fs::write(&file, "text").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert_eq!(read_own(&file).unwrap(), "text");
        assert!(read_own(&link).is_err());
        fs::set_permissions(&file, Permissions::from_mode(0o666)).unwrap();
        assert_eq!(read_own(&file).unwrap_err().kind(), io::ErrorKind::PermissionDenied);
        fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
        if geteuid().is_root() {
            std::os::unix::fs::chown(&file, Some(65534), None).unwrap();
            assert_eq!(read_own(&file).unwrap_err().kind(), io::ErrorKind::PermissionDenied);
        }
    }

    #[test]
    fn a_private_file_is_readable_by_its_owner_only() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        fs::write(&file, "old").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        write_private(&link, "new").unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "new");
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "nothing is left beside it");
        write_private(Path::new("/dev/null"), "x").unwrap();
        assert!(write_private(&dir.path().join("missing/file"), "x").is_err());
    }

    #[test]
    fn new_files_replace_nothing_and_new_content_keeps_the_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        let mode = || fs::metadata(&file).unwrap().permissions().mode() & 0o777;
        create_private(&file, b"old").unwrap();
        assert_eq!((mode(), fs::read_to_string(&file).unwrap().as_str()), (0o600, "old"));
        assert_eq!(create_private(&file, b"new").unwrap_err().kind(), io::ErrorKind::AlreadyExists);

        fs::set_permissions(&file, Permissions::from_mode(0o440)).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        replace_content(&link, b"new").unwrap();
        assert_eq!((mode(), fs::read_to_string(&file).unwrap().as_str()), (0o440, "new"));
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(replace_content(&dir.path().join("none"), b"x").unwrap_err().kind(), io::ErrorKind::NotFound);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "nothing is left beside it");
    }
}
