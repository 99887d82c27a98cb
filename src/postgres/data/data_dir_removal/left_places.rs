//! An operator may delete a data directory whose WAL or tablespaces are elsewhere. Without its links, nothing shows
//! to whom they belong, and `initdb` and `pg_basebackup` refuse directories that are not empty.
//!
//! Therefore a note beside the data directory names the directories that its last server used.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use pgherd_cluster::DataDir;
use pgherd_io::files;

use super::super::data_dir;
use super::{failed_copies, linked_directories, make_directory, rename_obstacle, with_suffix};
use crate::processes::process_tree;
use crate::processes::server_processes::program_of_server;

/// The suffix of the note.
const SUFFIX: &str = ".links";

/// The prefixes of its lines.
const WAL: &str = "wal: ";
const TABLESPACE: &str = "tablespace: ";

/// Notes which directories outside of the data directory its server uses. Called before each start.
pub(crate) fn note(data_dir: &Path) {
    let path = with_suffix(data_dir, SUFFIX);
    let linked = linked_directories(data_dir).unwrap_or_default().into_iter();
    let line = |linked: super::LinkedDirectory| {
        let target = linked.target.to_str().filter(|target| !target.contains(char::is_control))?;
        Some(format!("{}{target}\n", if linked.is_wal { WAL } else { TABLESPACE }))
    };
    let text: String = linked.filter_map(line).collect();
    let written = match fs::read_to_string(&path) {
        Ok(present) if present == text => Ok(()),
        Ok(_) if text.is_empty() => fs::remove_file(&path),
        Err(_) if text.is_empty() => Ok(()),
        Ok(_) | Err(_) => files::replace(&path, text.as_bytes(), 0o600),
    };
    if let Err(error) = written {
        tracing::debug!("{} was not written: {error}", path.display());
    }
}

/// The paths in the note with one of these prefixes. A note that other users may have written does not count.
fn read(data_dir: &Path, prefixes: &[&str]) -> Vec<PathBuf> {
    let text = files::read_own(&with_suffix(data_dir, SUFFIX)).unwrap_or_default();
    let path = |line: &str| prefixes.iter().find_map(|prefix| line.strip_prefix(prefix)).map(PathBuf::from);
    text.lines().filter_map(path).collect()
}

/// Where the last server had its WAL and its tablespaces, outside of the data directory.
pub(crate) fn noted_places(data_dir: &Path) -> Vec<PathBuf> {
    read(data_dir, &[WAL, TABLESPACE])
}

/// The directories in the note with this prefix that still exist.
fn noted(data_dir: &Path, prefix: &str) -> Vec<PathBuf> {
    read(data_dir, &[prefix]).into_iter().filter(|path| path.is_dir()).collect()
}

/// The empty directory in which the last server had its WAL, if that was outside of the data directory.
pub(super) fn wal(data_dir: &Path) -> Option<PathBuf> {
    noted(data_dir, WAL).pop().filter(|place| fs::read_dir(place).is_ok_and(|mut entries| entries.next().is_none()))
}

/// Renames what a deleted data directory has left in other directories to `….failed-TIME`, so that new data can use the
/// same places. Does nothing if there are data. What cannot be renamed stays, with a warning: not every new copy needs
/// the place.
pub(super) fn set_aside(data_dir: &Path) {
    if data_dir::inspect(data_dir) != DataDir::Empty {
        return;
    }
    let left = [WAL, TABLESPACE].into_iter().flat_map(|prefix| noted(data_dir, prefix));
    for place in left.filter(|place| data_dir::inspect(place) != DataDir::Empty) {
        let outcome = match rename(&place, data_dir) {
            Ok(kept) => format!("its content is kept in {}: delete it when it is no longer needed", kept.display()),
            Err(why) => format!("its content stays, because {why}: delete it if it is not needed"),
        };
        tracing::warn!(
            "{} belonged to the data that were deleted from {}; {outcome}",
            place.display(),
            data_dir.display()
        );
    }
}

fn rename(place: &Path, data_dir: &Path) -> Result<PathBuf, String> {
    if let Some(user) = user_of(place, data_dir) {
        return Err(format!("{} uses it now", user.display()));
    }
    if let Some(why) = rename_obstacle(place) {
        return Err(why);
    }
    let kept = with_suffix(place, &failed_copies::new_suffix(place));
    let mode = fs::metadata(place).map_or(0o700, |metadata| metadata.mode()) & 0o7777;
    let renamed = fs::rename(place, &kept).and_then(|()| make_directory(place, mode));
    renamed.map(|()| kept).map_err(|error| format!("it cannot be renamed: {error}"))
}

/// Another data directory that uses this one: beside the deleted data, or of a running server.
fn user_of(place: &Path, data_dir: &Path) -> Option<PathBuf> {
    let beside = fs::read_dir(data_dir.parent()?).into_iter().flatten().flatten().map(|entry| entry.path());
    let servers = process_tree::processes().into_iter().filter(|process| program_of_server(process.pid).is_some());
    let running = servers.filter_map(|server| fs::read_link(format!("/proc/{}/cwd", server.pid)).ok());
    let uses = |other: &PathBuf| linked_directories(other).is_ok_and(|all| all.iter().any(|it| it.target == place));
    beside.chain(running).filter(|other| other.is_dir()).find(uses)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    /// A data directory with its WAL and a tablespace elsewhere.
    fn fixture() -> (tempfile::TempDir, [PathBuf; 3]) {
        let root = tempfile::tempdir().unwrap();
        let real = fs::canonicalize(root.path()).unwrap();
        let [data, wal, space] = ["data", "wal", "space"].map(|name| real.join(name));
        fs::create_dir_all(data.join("pg_tblspc")).unwrap();
        for (target, link) in [(&wal, "pg_wal"), (&space, "pg_tblspc/16385")] {
            fs::create_dir(target).unwrap();
            fs::write(target.join("file"), "x").unwrap();
            symlink(target, data.join(link)).unwrap();
        }
        note(&data);
        (root, [data, wal, space])
    }

    fn is_empty(directory: &Path) -> bool {
        fs::read_dir(directory).unwrap().next().is_none()
    }

    #[test]
    fn what_deleted_data_have_left_makes_room() {
        let (_root, [data, wal_dir, space]) = fixture();
        set_aside(&data);
        assert!(!is_empty(&wal_dir) && !is_empty(&space), "the data are there");
        fs::remove_dir_all(&data).unwrap();
        for _ in 0..2 {
            set_aside(&data);
            assert!(is_empty(&wal_dir) && is_empty(&space));
            let kept = failed_copies(&wal_dir);
            assert!(kept.len() == 1 && kept[0].join("file").is_file(), "{kept:?}");
        }
        assert_eq!(wal(&data), Some(wal_dir), "the new WAL has the same place");
    }

    #[test]
    fn directories_of_others_are_left_alone() {
        let (_root, [data, wal_dir, space]) = fixture();
        fs::rename(&data, data.with_file_name("moved")).unwrap();
        set_aside(&data);
        assert!(!is_empty(&wal_dir) && !is_empty(&space), "they belong to the moved data");
        assert_eq!(wal(&data), None, "the new WAL needs an empty directory");
        fs::remove_dir_all(data.with_file_name("moved")).unwrap();
        let path = with_suffix(&data, SUFFIX);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o666)).unwrap();
        set_aside(&data);
        assert!(!is_empty(&wal_dir), "anybody could have written this note");
    }

    #[test]
    fn data_without_links_need_no_note() {
        let (_root, [data, ..]) = fixture();
        let path = with_suffix(&data, SUFFIX);
        assert!(path.is_file());
        fs::remove_file(data.join("pg_wal")).unwrap();
        fs::remove_file(data.join("pg_tblspc/16385")).unwrap();
        note(&data);
        assert!(!path.exists());
        note(&data);
        assert!(!path.exists());
    }
}
