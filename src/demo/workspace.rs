//! The demo's directory: its files, and the lock that admits one demo at a time.

use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io::{Read as _, Seek as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use pgherd_io::files;

use pgherd_io::failure::Failure;

/// Names of the members.
pub(super) const NAMES: [&str; 3] = ["herd1", "herd2", "herd3"];

/// The plan. A directory that contains this file belongs to a demo.
const PLAN: &str = "demo.json";

/// Lock file, held while a demo runs. Contains the process id of that demo.
const LOCK: &str = "lock";

/// Directory for copies of `pgherd` and `pgherdctl`, for a user who cannot read the originals.
pub(super) const PROGRAMS: &str = "bin";

/// The demo's directory, locked until this value is dropped.
#[derive(Debug)]
pub(super) struct Workspace {
    dir: PathBuf,
    _lock: File,
}

impl Workspace {
    /// Creates the directory if it is missing, checks that it is empty or a demo's, and locks it.
    pub(super) fn claim(dir: &Path) -> Result<Self, Failure> {
        let shown = dir.display();
        let failed = |what: &str, error: std::io::Error| {
            Failure::new(format!("{what} {shown}; choose another directory with --dir")).because(error)
        };
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(dir)
            .map_err(|error| failed("cannot create", error))?;
        if dir.to_str().is_none_or(|path| path.contains(['\n', '\r'])) {
            return Err(Failure::new(format!(
                "{shown} cannot be written into configuration files; choose another --dir"
            )));
        }
        // `scan` identifies processes by their real working directory, so symbolic links must be resolved.
        let dir = &fs::canonicalize(dir).map_err(|error| failed("cannot enter", error))?;
        refuse_foreign(dir).map_err(|error| failed("cannot read", error))??;
        let path = dir.join(LOCK);
        let open = File::options().create(true).truncate(false).read(true).write(true).open(&path);
        let mut lock = open.map_err(|error| failed("cannot write to", error))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut pid = String::new();
                let _ = lock.read_to_string(&mut pid);
                let pid = pid.trim();
                return Err(Failure::new(format!(
                    "a demo already runs in {shown} (pid {pid}); stop it with Ctrl-C or `kill {pid}`, or choose another --dir"
                )));
            }
            Err(TryLockError::Error(error)) => return Err(failed("cannot lock", error)),
        }
        let write =
            lock.set_len(0).and_then(|()| lock.rewind()).and_then(|()| writeln!(lock, "{}", std::process::id()));
        write.map_err(|error| failed("cannot write to", error))?;
        Ok(Self { dir: dir.to_owned(), _lock: lock })
    }

    /// Path of the directory.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// File with the ports and passwords of the cluster.
    pub(super) fn plan(&self) -> PathBuf {
        self.dir.join(PLAN)
    }

    /// Data directory of the embedded store.
    pub(super) fn store(&self) -> PathBuf {
        self.dir.join("store")
    }

    /// File with the login that the store requires.
    pub(super) fn store_login(&self) -> PathBuf {
        self.dir.join("store-login")
    }

    /// Configuration file of a member's agent.
    pub(super) fn config(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.yml"))
    }

    /// Directory of a member: data directory and password file.
    pub(super) fn member(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// A member's data directory.
    pub(super) fn data(&self, name: &str) -> PathBuf {
        self.member(name).join("data")
    }

    /// Configuration file of `pgherdctl`.
    pub(super) fn ctl(&self) -> PathBuf {
        self.dir.join("ctl.yml")
    }

    /// The password file for libpq.
    pub(super) fn pgpass(&self) -> PathBuf {
        self.dir.join("pgpass")
    }

    /// The backup repository.
    pub(super) fn backups(&self) -> PathBuf {
        self.dir.join("backups")
    }

    /// Directory of the logs.
    pub(super) fn logs(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Log file of the store or of a member's agent.
    pub(super) fn log(&self, name: &str) -> PathBuf {
        self.logs().join(format!("{name}.log"))
    }

    /// Directory of the Unix sockets. `None` if the path is too long: Linux limits the path of a socket to 107 bytes,
    /// file name included (`unix(7)`). All clients then use TCP, as the agents always do.
    pub(super) fn sockets(&self) -> Option<PathBuf> {
        const LONGEST: usize = 107 - "/.s.PGSQL.65535".len();
        Some(self.dir.join("run")).filter(|path| path.as_os_str().len() <= LONGEST)
    }

    /// Creates the subdirectories.
    pub(super) fn create_dirs(&self) -> Result<(), Failure> {
        let dirs =
            NAMES.iter().map(|name| self.member(name)).chain([self.backups(), self.logs()]).chain(self.sockets());
        for dir in dirs {
            let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            made.map_err(|error| Failure::new(format!("cannot create {}", dir.display())).because(error))?;
        }
        Ok(())
    }

    /// Deletes the cluster: only files and directories that a demo creates, nothing else in the directory.
    pub(super) fn clear(&self) -> Result<(), Failure> {
        self.clear_data()?;
        for dir in [self.logs()].into_iter().chain(self.sockets()) {
            ignore_missing(&dir, fs::remove_dir_all(&dir))?;
        }
        let others = [self.ctl(), self.pgpass(), self.store_login(), self.plan()];
        for file in NAMES.iter().map(|name| self.config(name)).chain(others) {
            ignore_missing(&file, fs::remove_file(&file))?;
        }
        Ok(())
    }

    /// Deletes the data of the store and of the members, and the backups.
    pub(super) fn clear_data(&self) -> Result<(), Failure> {
        for dir in NAMES.iter().map(|name| self.member(name)).chain([self.store(), self.backups()]) {
            ignore_missing(&dir, fs::remove_dir_all(&dir))?;
        }
        Ok(())
    }

    /// Replaces a file atomically, by a rename.
    pub(super) fn write(&self, path: &Path, text: &str, mode: u32) -> Result<(), Failure> {
        let written = files::replace(path, text.as_bytes(), mode);
        written.map_err(|error| Failure::new(format!("cannot write {}", path.display())).because(error))
    }
}

/// The result of deleting `path`. A missing file is not an error.
fn ignore_missing(path: &Path, removed: std::io::Result<()>) -> Result<(), Failure> {
    match removed {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Failure::new(format!("cannot remove {}", path.display())).because(error))
        }
        _ => Ok(()),
    }
}

/// Refuses a directory that contains files of others: the demo must neither fill nor clear it. The outer error is a
/// failure to read the directory.
pub(super) fn refuse_foreign(dir: &Path) -> std::io::Result<Result<(), Failure>> {
    if dir.join(PLAN).exists() {
        return Ok(Ok(()));
    }
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        if name != LOCK && name != PROGRAMS {
            return Ok(Err(Failure::new(format!(
                "{} is not empty and not a demo's directory (it holds {}); choose an empty or new one with --dir",
                dir.display(),
                name.display()
            ))));
        }
    }
    Ok(Ok(()))
}

/// The default directory for users other than root: `pgherd/demo` below `XDG_STATE_HOME`, else below
/// `~/.local/state` (XDG Base Directory Specification).
pub(super) fn default_below(state_home: Option<OsString>, home: Option<OsString>) -> Option<PathBuf> {
    let given = |value: Option<OsString>| value.map(PathBuf::from).filter(|path| path.is_absolute());
    let state = given(state_home).or_else(|| given(home).map(|home| home.join(".local/state")))?;
    Some(state.join("pgherd/demo"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_with_other_files_is_refused_and_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.tex"), "years of work").unwrap();
        let error = Workspace::claim(dir.path()).unwrap_err().to_string();
        assert!(error.contains("thesis.tex") && error.contains("--dir"), "{error}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn two_demos_do_not_share_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        let first = Workspace::claim(dir.path()).unwrap();
        let error = Workspace::claim(dir.path()).unwrap_err().to_string();
        assert!(error.contains(&format!("kill {}", std::process::id())), "{error}");
        drop(first);
        assert!(Workspace::claim(dir.path()).is_ok());
    }

    #[test]
    fn clear_deletes_only_files_of_the_demo() {
        let dir = tempfile::tempdir().unwrap();
        let workspace = Workspace::claim(dir.path()).unwrap();
        workspace.create_dirs().unwrap();
        workspace.write(&workspace.plan(), "{}", 0o600).unwrap();
        fs::write(dir.path().join("notes.txt"), "kept").unwrap();
        workspace.clear().unwrap();
        let mut left: Vec<String> =
            fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
        left.sort();
        assert_eq!(left, ["lock", "notes.txt"]);
    }

    #[test]
    fn a_long_path_has_no_socket_directory() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Workspace::claim(dir.path()).unwrap().sockets().is_some());
        assert!(Workspace::claim(&dir.path().join("x".repeat(90))).unwrap().sockets().is_none());
    }

    #[test]
    fn xdg_state_home_has_priority_over_home() {
        let of = |state: Option<&str>, home: Option<&str>| default_below(state.map(Into::into), home.map(Into::into));
        assert_eq!(of(Some("/s"), Some("/h")), Some("/s/pgherd/demo".into()));
        assert_eq!(of(Some("relative"), Some("/h")), Some("/h/.local/state/pgherd/demo".into()));
        assert_eq!(of(None, None), None);
    }
}
