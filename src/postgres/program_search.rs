//! Finds the directory of PostgreSQL's programs where no `bin_dir` names it.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use super::version;
use super::version_paths::installed as installed_versions;

/// The `PATH` that systemd gives a service.
const SERVICE_PATH: [&str; 4] = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin"];

/// The major version of a data directory, and the directory of the programs for it.
type BinDir = (Option<u32>, PathBuf);

/// The search for the directory of the programs.
#[derive(Default)]
pub(crate) struct BinDirSearch {
    found: Option<BinDir>,
    /// A search that has exceeded its limit. There is only one: while the disk does not answer, each blocks a thread.
    late: Option<Receiver<Option<BinDir>>>,
}

impl BinDirSearch {
    /// Returns the directory for this major version, and calls `find` if it is not known yet. `None`: there is none, or
    /// the disk has not answered within `limit`. Later calls then do not wait.
    pub(crate) fn result(
        &mut self,
        major: Option<u32>,
        limit: Duration,
        find: impl FnOnce() -> Option<PathBuf> + Send + 'static,
    ) -> Option<PathBuf> {
        let known = self.found.as_ref().filter(|(for_major, directory)| *for_major == major && directory.is_dir());
        if let Some((_, directory)) = known {
            return Some(directory.clone());
        }
        let (running, limit) = match self.late.take() {
            Some(late) => (late, Duration::ZERO),
            None => {
                let (sender, receiver) = channel();
                let work = move || drop(sender.send(find().map(|directory| (major, directory))));
                let thread = std::thread::Builder::new().name("program-search".into());
                if let Err(error) = thread.spawn(work) {
                    tracing::warn!("PostgreSQL's programs cannot be searched for: {error}");
                }
                (receiver, limit)
            }
        };
        match running.recv_timeout(limit) {
            Ok(found) => self.found = found,
            Err(RecvTimeoutError::Timeout) => {
                if !limit.is_zero() {
                    tracing::warn!("PostgreSQL's programs were not found within {limit:?}: does their disk answer?");
                }
                self.late = Some(running);
            }
            // The thread could not be started, or it has panicked.
            Err(RecvTimeoutError::Disconnected) => {}
        }
        self.found.clone().filter(|(for_major, _)| *for_major == major).map(|(_, directory)| directory)
    }
}

/// The path of a program if neither `bin_dir` nor a data directory says which version: from PATH, else from the newest
/// versioned directory.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let newest = || installed_versions(name).pop().map(|(_, directory)| directory.join(name));
    on_path(name).next().or_else(newest)
}

/// The directory of the server's programs of this major version; if there is none, that of another one.
pub fn server_programs(major: u32) -> Option<PathBuf> {
    find_bin_dir(Some(major), on_path("postgres"), installed_versions("postgres"))
}

/// The directory of the programs with which an agent that systemd has started creates data, without a `bin_dir`.
pub fn service_programs() -> Option<PathBuf> {
    let on_path = SERVICE_PATH.into_iter().map(|directory| Path::new(directory).join("postgres"));
    find_bin_dir(None, on_path, installed_versions("postgres"))
}

pub(crate) fn on_path(name: &str) -> impl Iterator<Item = PathBuf> + use<> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let name = name.to_owned();
    let candidates: Vec<PathBuf> = std::env::split_paths(&path).map(|directory| directory.join(&name)).collect();
    candidates.into_iter().filter(|path| path.is_file())
}

/// The directory of the server's program: the one in PATH if it is a compiled program of the wanted major version; else
/// the versioned directory for that version; else the one in PATH or the newest. Wrapper scripts are ignored, because
/// they choose a version by their own rules.
pub(crate) fn find_bin_dir(
    major: Option<u32>,
    mut on_path: impl Iterator<Item = PathBuf>,
    directories: Vec<(u32, PathBuf)>,
) -> Option<PathBuf> {
    let real = |path: &PathBuf| std::fs::canonicalize(path).ok().filter(|path| is_program(path));
    let first = on_path.find_map(|path| {
        let path = real(&path)?;
        Some((program_major(&path)?, path.parent()?.to_owned()))
    });
    let fits = |found: &u32| major.is_none_or(|major| major == *found);
    match first {
        Some((found, directory)) if fits(&found) => Some(directory),
        first => {
            let matching = directories.iter().find(|(found, _)| Some(*found) == major).map(|(_, path)| path.clone());
            matching.or(first.map(|(_, path)| path)).or(directories.into_iter().next_back().map(|(_, path)| path))
        }
    }
}

/// Whether the file is a compiled program (ELF), not a script.
fn is_program(path: &Path) -> bool {
    let mut head = [0; 4];
    let read = std::fs::File::open(path).and_then(|mut file| std::io::Read::read_exact(&mut file, &mut head));
    read.is_ok() && head == *b"\x7fELF"
}

/// Runs a program to get its major version. A compiled server prints it at once, unless its disk does not answer.
pub(crate) fn program_major(path: &Path) -> Option<u32> {
    let output = std::process::Command::new(path).arg("--version").stdin(std::process::Stdio::null()).output().ok()?;
    version::parse(&String::from_utf8_lossy(&output.stdout)).map(version::major)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::version_paths;

    #[test]
    fn a_disk_that_does_not_answer_delays_one_search_for_the_programs() {
        let root = tempfile::tempdir().unwrap();
        let here = root.path().to_owned();
        let (disk, answer) = channel::<()>();
        let hanging = move || answer.recv().ok().map(|()| here);
        let (mut search, version, hour) = (BinDirSearch::default(), Some(150_000), Duration::from_secs(3_600));
        assert_eq!(search.result(version, Duration::from_millis(1), hanging), None);
        let other = || Some(PathBuf::from("/"));
        assert_eq!(search.result(version, hour, other), None, "no second search begins");
        disk.send(()).unwrap();
        let found = (0..10_000).find_map(|_| {
            std::thread::sleep(Duration::from_millis(1));
            search.result(version, hour, other)
        });
        assert_eq!(found.as_deref(), Some(root.path()));
        assert_eq!(search.result(version, hour, other).as_deref(), Some(root.path()));
        assert_eq!(search.result(Some(160_000), hour, other), other(), "the data directory was upgraded");
    }

    #[test]
    fn the_data_directory_decides_the_program_version() {
        let root = tempfile::tempdir().unwrap();
        let bin = |version: &str| root.path().join("usr/lib/postgresql").join(version).join("bin");
        for version in ["9.6", "15", "100", "x"] {
            std::fs::create_dir_all(bin(version)).unwrap();
            std::fs::write(bin(version).join("no-such-server"), "").unwrap();
        }
        let find = |major| {
            find_bin_dir(major, std::iter::empty(), version_paths::installed_below(root.path(), "no-such-server"))
        };
        assert_eq!(find(None), Some(bin("100")));
        assert_eq!(find(Some(150_000)), Some(bin("15")));
        assert_eq!(find(Some(90_600)), Some(bin("9.6")));
        assert_eq!(find(Some(140_000)), Some(bin("100")));
        assert_eq!(find_bin_dir(None, std::iter::empty(), Vec::new()), None);
        assert!(!is_program(&bin("15").join("no-such-server")));
        assert!(is_program(&std::env::current_exe().unwrap()));
    }
}
