//! Watches the files that the configuration names, and reports when one of them must be read again.
//!
//! The kernel reports changes of directories. A watch of the file itself would end when the file is replaced by a
//! rename. Kubernetes does not change a secret's file at all, but a symbolic link above it (`..data`). So all
//! directories are watched whose entries are on the way to the file. Only the versions of the files decide whether
//! there is a change; events only say when to look, so none can be missed between two watches.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tracing::debug;

use pgherd_io::spawn;
use pgherd_postgres::processes::process::readable;

use super::named_files::{FileVersion, FileVersions};

/// Pause after the first change. A certificate and its key are written one after the other, and a file may be empty
/// until its content is written.
const SETTLE_TIME: Duration = Duration::from_millis(300);

/// How often to check the files if a directory cannot be watched, for example because it does not exist.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of symbolic links on the way to a file, as in the kernel.
const MAX_LINKS: usize = 40;

/// Calls `changed` after each change of a file. `read` contains the versions of the files that the agent has read.
/// Returns when the sender is dropped.
pub(crate) async fn watch_files(mut read: watch::Receiver<FileVersions>, changed: impl Fn() + Send) {
    // After a failed reload, the agent has not read these versions, but another reload would fail, too.
    let mut reported = FileVersions::new();
    loop {
        let known = read.borrow_and_update().clone();
        let (watch, current) = if known.is_empty() { (None, FileVersions::new()) } else { begin(known.clone()).await };
        if current != known && current != reported {
            tokio::time::sleep(SETTLE_TIME).await;
            reported = begin(known.clone()).await.1;
            if reported != known {
                changed();
            }
            continue;
        }
        tokio::select! {
            alive = read.changed() => if alive.is_err() { return },
            () = next_event(watch), if !known.is_empty() => {}
        }
    }
}

async fn next_event(watch: Option<DirectoryWatch>) {
    match watch {
        Some(watch) => watch.event().await,
        None => tokio::time::sleep(CHECK_INTERVAL).await,
    }
}

/// Watches the directories of these files, and then reads the present versions. The disk may not answer for a while, so
/// this does not run on the caller's thread.
async fn begin(files: FileVersions) -> (Option<DirectoryWatch>, FileVersions) {
    let begun = spawn::blocking(move || {
        let watch = watch_directories(files.keys().map(Path::new));
        let present = |path: String| {
            let version = FileVersion::of(&path);
            (path, version)
        };
        (watch, files.into_keys().map(present).collect())
    });
    let (watch, current) = begun.await.unwrap_or_else(|died| std::panic::resume_unwind(died.into_panic()));
    let watch = watch.and_then(|(inotify, names)| {
        let readable = readable(inotify.as_fd().try_clone_to_owned()?);
        let readable = readable.ok_or_else(|| std::io::Error::other("events cannot be awaited"))?;
        Ok(DirectoryWatch { inotify, readable, names })
    });
    (watch.inspect_err(|error| debug!("the files are checked periodically: {error}")).ok(), current)
}

fn watch_directories<'a>(files: impl Iterator<Item = &'a Path>) -> std::io::Result<(Inotify, BTreeSet<OsString>)> {
    let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
    let events = AddWatchFlags::IN_CLOSE_WRITE
        | AddWatchFlags::IN_CREATE
        | AddWatchFlags::IN_MOVED_TO
        | AddWatchFlags::IN_DELETE
        | AddWatchFlags::IN_ATTRIB
        | AddWatchFlags::IN_DELETE_SELF
        | AddWatchFlags::IN_MOVE_SELF;
    let mut names = BTreeSet::new();
    for (directory, name) in files.flat_map(entries) {
        inotify.add_watch(&directory, events | AddWatchFlags::IN_ONLYDIR)?;
        names.insert(name);
    }
    Ok((inotify, names))
}

struct DirectoryWatch {
    inotify: Inotify,
    /// A duplicate of the inotify descriptor, to wait for events.
    readable: AsyncFd<OwnedFd>,
    /// Entries of the directories that are on the way to a file.
    names: BTreeSet<OsString>,
}

impl DirectoryWatch {
    /// Waits until an entry on the way to a file has changed, or a directory is gone.
    async fn event(&self) {
        loop {
            let Ok(mut ready) = self.readable.readable().await else { return };
            let Ok(read) = ready.try_io(|_| self.inotify.read_events().map_err(std::io::Error::from)) else { continue };
            let Ok(events) = read else { return };
            if events.iter().any(|event| event.name.as_ref().is_none_or(|name| self.names.contains(name))) {
                return;
            }
        }
    }
}

/// The directory entries on the way to a file that can be replaced: all symbolic links, and the file itself.
fn entries(file: &Path) -> Vec<(PathBuf, OsString)> {
    let mut path = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    let mut entries = Vec::new();
    for _ in 0..MAX_LINKS {
        let mut parts: Vec<&Path> = path.ancestors().collect();
        parts.reverse();
        let link = parts.into_iter().find(|part| part.is_symlink());
        let entry = link.unwrap_or(&path);
        let (Some(directory), Some(name)) = (entry.parent(), entry.file_name()) else { break };
        entries.push((directory.to_owned(), name.to_owned()));
        let Some(target) = link.and_then(|link| fs::read_link(link).ok()) else { break };
        let target = directory.join(target);
        path = match path.strip_prefix(entry) {
            // `join` with an empty path would add a slash, which only a directory may have.
            Ok(rest) if !rest.as_os_str().is_empty() => target.join(rest),
            _ => target,
        };
    }
    entries
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use tokio::sync::mpsc;

    use super::*;

    /// A file that is watched, and that is read after each report.
    struct WatchedFile {
        path: String,
        read: watch::Sender<FileVersions>,
        reports: mpsc::UnboundedReceiver<()>,
    }

    impl WatchedFile {
        fn new(path: &Path) -> Self {
            let path = path.display().to_string();
            let (sender, reports) = mpsc::unbounded_channel();
            let read = watch::Sender::new(FileVersions::from([(path.clone(), FileVersion::of(&path))]));
            tokio::spawn(watch_files(read.subscribe(), move || _ = sender.send(())));
            Self { path, read, reports }
        }

        async fn expect_report(&mut self, change: &str) {
            let report = tokio::time::timeout(Duration::from_secs(60), self.reports.recv()).await;
            assert_eq!(report, Ok(Some(())), "{change} was not noticed");
            self.read.send_modify(|read| *read = [(self.path.clone(), FileVersion::of(&self.path))].into());
        }
    }

    #[tokio::test]
    async fn every_way_to_change_a_file_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::write(at("secret"), "one").unwrap();
        let mut file = WatchedFile::new(&at("secret"));
        fs::write(at("new"), "two").unwrap();
        fs::rename(at("new"), at("secret")).unwrap();
        file.expect_report("a rename").await;
        fs::write(at("secret"), "three").unwrap();
        file.expect_report("a write").await;
        fs::set_permissions(at("secret"), fs::Permissions::from_mode(0o600)).unwrap();
        file.expect_report("a change of permissions").await;
        fs::remove_file(at("secret")).unwrap();
        file.expect_report("a removal").await;
        fs::write(at("secret"), "four").unwrap();
        file.expect_report("a new file").await;
    }

    #[tokio::test]
    async fn a_link_above_the_file_is_watched_as_kubernetes_changes_it() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        for version in ["..1", "..2", "..3"] {
            fs::create_dir(at(version)).unwrap();
            fs::write(at(version).join("password"), version).unwrap();
        }
        symlink("..1", at("..data")).unwrap();
        symlink("..data/password", at("password")).unwrap();
        let mut file = WatchedFile::new(&at("password"));
        for version in ["..2", "..3"] {
            symlink(version, at("..data_tmp")).unwrap();
            fs::rename(at("..data_tmp"), at("..data")).unwrap();
            file.expect_report(version).await;
            assert_eq!(fs::read_to_string(at("password")).unwrap(), version);
        }
    }

    #[test]
    fn links_are_followed_to_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        fs::create_dir(root.join("real")).unwrap();
        fs::write(root.join("real/file"), "").unwrap();
        symlink(root.join("real"), root.join("link")).unwrap();
        symlink("link/file", root.join("name")).unwrap();
        symlink("loop", root.join("loop")).unwrap();
        let found = |name: &str| {
            let entry = |(directory, entry): (PathBuf, OsString)| directory.join(entry);
            entries(&root.join(name)).into_iter().map(entry).collect::<Vec<_>>()
        };
        assert_eq!(found("name"), ["name", "link", "real/file"].map(|name| root.join(name)));
        assert_eq!(found("real/file"), [root.join("real/file")]);
        assert_eq!(found("loop").len(), MAX_LINKS);
    }
}
