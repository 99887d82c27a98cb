//! The tablespaces of a copy. The running server uses the original directories, so the engine must restore them in
//! others. Those that will replace the original ones are beside them, on the same file systems.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::PgError;
use crate::data::data_dir_removal::{change_link, disk_usage, free_bytes, link_target, tablespace_links, with_suffix};
use pgherd_io::files::sync_parent;

use super::request::other_tablespaces;

/// The suffix of a directory that will replace the one without it.
const SUFFIX: &str = ".pgherd-restored";

/// The free space that the restore must leave for the cluster, in bytes. Its WAL is on the same file system.
const LEAST_FREE: u64 = 1 << 30;

/// By the OID of each tablespace of the running server: where the engine restores it.
///
/// # Errors
///
/// Fails if a tablespace was created while the backup was made. WAL replay would create it again, in the directory that
/// the running server uses. (The engine refuses the restore if the backup does not contain one of these tablespaces,
/// which has the same consequence.)
pub(super) fn places(
    data_dir: &Path,
    copy: &Path,
    replaces_data_dir: bool,
    backup_time: &RangeInclusive<i64>,
) -> Result<Vec<(String, PathBuf)>, PgError> {
    let mut found = Vec::new();
    for link in tablespace_links(data_dir) {
        let oid = link.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let original = link_target(&link);
        // The server creates the link with the tablespace.
        if fs::symlink_metadata(&link).is_ok_and(|metadata| backup_time.contains(&metadata.mtime())) {
            return Err(PgError::Refused(format!(
                "the tablespace in {} was created while the backup was made; make a new backup",
                original.display()
            )));
        }
        let place = if replaces_data_dir { with_suffix(&original, SUFFIX) } else { other_tablespaces(copy).join(&oid) };
        found.push((oid, place));
    }
    Ok(found)
}

/// The original directory if this one will replace it.
fn original(restored: &Path) -> Option<PathBuf> {
    restored.to_str()?.strip_suffix(SUFFIX).map(PathBuf::from)
}

/// Checks that each tablespace of the copy replaces one of the running server.
///
/// # Errors
///
/// Fails if the cluster had another tablespace when the backup was made.
pub(super) fn check_replaceable(copy: &Path) -> Result<(), PgError> {
    match tablespace_links(copy).iter().find(|link| original(&link_target(link)).is_none()) {
        None => Ok(()),
        Some(_) => Err(PgError::Refused(
            "the backup contains a tablespace that was dropped later; begin a new cluster with the backup on other \
             hosts instead (pgherdctl clone)"
                .to_owned(),
        )),
    }
}

/// Moves the copy's tablespaces to the original directories, which must be empty, and changes the copy's links. Can be
/// repeated after an interruption.
pub(super) fn replace_originals(copy: &Path) -> io::Result<()> {
    for link in tablespace_links(copy) {
        let restored = link_target(&link);
        let Some(original) = original(&restored) else { continue };
        if restored.is_dir() {
            fs::rename(&restored, &original)?;
            sync_parent(&original)?;
        }
        change_link(&link, &original)?;
    }
    Ok(())
}

/// The directories of a copy that is not needed any more. Some may not exist.
pub(super) fn leftovers(data_dir: &Path, copy: &Path) -> Vec<PathBuf> {
    let linked = tablespace_links(copy).into_iter().map(|link| link_target(&link));
    let linked = linked.filter(|target| original(target).is_some());
    let possible = tablespace_links(data_dir).into_iter().map(|link| with_suffix(&link_target(&link), SUFFIX));
    linked.chain(possible).chain([other_tablespaces(copy)]).collect()
}

/// The space that a restore needs, by file system: a directory on it, and the size in bytes. `size_bytes` is that of
/// the whole cluster. 0: it is not known, and the present size is used.
fn needed_space(data_dir: &Path, size_bytes: u64, replaces_data_dir: bool) -> Vec<(PathBuf, u64)> {
    let parent = |path: &Path| path.parent().unwrap_or(path).to_owned();
    let device = |path: &Path| fs::metadata(path).map_or(0, |metadata| metadata.dev());
    let home = parent(&link_target(data_dir));
    let size_bytes = if size_bytes == 0 { disk_usage(&link_target(data_dir)) } else { size_bytes };
    let mut elsewhere: BTreeMap<u64, (PathBuf, u64)> = BTreeMap::new();
    for link in tablespace_links(data_dir).iter().filter(|_| replaces_data_dir) {
        let original = link_target(link);
        let place = parent(&original);
        if device(&place) != device(&home) {
            elsewhere.entry(device(&place)).or_insert((place, 0)).1 += disk_usage(&original);
        }
    }
    let moved: u64 = elsewhere.values().map(|(_, size)| size).sum();
    std::iter::once((home, size_bytes.saturating_sub(moved))).chain(elsewhere.into_values()).collect()
}

/// A file system that is too small for a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoomShortage {
    /// A directory on it.
    pub place: PathBuf,
    /// The free space in bytes.
    pub free: u64,
    /// The space that the copy needs, with what the cluster writes while it is made, in bytes.
    pub needed: u64,
}

/// The first file system without room for a copy of this size. 0: the present size of the data. Blocks.
pub fn missing_room(data_dir: &Path, size_bytes: u64, replaces_data_dir: bool) -> Option<RoomShortage> {
    needed_space(data_dir, size_bytes, replaces_data_dir).into_iter().find_map(|(place, size)| {
        let needed = size.saturating_add(LEAST_FREE);
        let free = free_bytes(&place).filter(|free| *free < needed)?;
        Some(RoomShortage { place, free, needed })
    })
}

/// Checks that there is room for a copy, and for what the cluster writes while the copy is made. Blocks.
///
/// # Errors
///
/// Fails with the file system that is too small.
pub fn check_room(data_dir: &Path, size_bytes: u64, replaces_data_dir: bool) -> Result<(), PgError> {
    let Some(RoomShortage { place, free, needed }) = missing_room(data_dir, size_bytes, replaces_data_dir) else {
        return Ok(());
    };
    Err(PgError::Refused(format!(
        "{} MB are free in {}, and {} MB are needed: the backup is restored there, and the running cluster needs free \
         space, too. Delete what is not needed there, such as old data (*.failed-*), or restore the backup as a new \
         cluster on another host (pgherdctl clone)",
        free >> 20,
        place.display(),
        needed >> 20
    )))
}

/// Whether the restore must end because the cluster will soon need the remaining space.
pub(super) fn is_nearly_full(data_dir: &Path, replaces_data_dir: bool) -> bool {
    let originals = tablespace_links(data_dir).into_iter().filter(|_| replaces_data_dir).map(|link| link_target(&link));
    let mut places = std::iter::once(link_target(data_dir)).chain(originals);
    places.any(|place| place.parent().and_then(free_bytes).is_some_and(|free| free < LEAST_FREE / 2))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// A running server with one tablespace, and a copy with the same one.
    fn fixture() -> (tempfile::TempDir, PathBuf, PathBuf) {
        let root = tempfile::tempdir().unwrap();
        let [data_dir, copy] = ["data", "data.restored"].map(|name| root.path().join(name));
        let restored = format!("space{SUFFIX}");
        for (directory, space) in [(&data_dir, "space"), (&copy, restored.as_str())] {
            fs::create_dir_all(directory.join("pg_tblspc")).unwrap();
            fs::create_dir_all(root.path().join(space)).unwrap();
            fs::write(root.path().join(space).join("table"), space).unwrap();
            symlink(root.path().join(space), directory.join("pg_tblspc/16385")).unwrap();
        }
        (root, data_dir, copy)
    }

    #[test]
    fn the_running_servers_directories_are_not_used() {
        let (root, data_dir, copy) = fixture();
        let places = |replaces_data_dir| places(&data_dir, &copy, replaces_data_dir, &(1..=2)).unwrap();
        let place = |name: &str| vec![("16385".to_owned(), root.path().join(name))];
        assert_eq!(places(true), place(&format!("space{SUFFIX}")));
        assert_eq!(places(false), place("data.restored.tablespaces/16385"));
        let why = super::places(&data_dir, &copy, true, &(0..=i64::MAX)).unwrap_err().to_string();
        assert!(why.contains("was created while the backup was made"), "{why}");
        assert!(leftovers(&data_dir, &copy).iter().all(|path| *path != root.path().join("space")));
    }

    /// As if the agent had been killed after each of the steps.
    #[test]
    fn an_interrupted_replacement_is_completed() {
        for is_moved in [false, true] {
            let (root, _, copy) = fixture();
            check_replaceable(&copy).unwrap();
            let [space, restored] = ["space".to_owned(), format!("space{SUFFIX}")].map(|name| root.path().join(name));
            assert!(replace_originals(&copy).is_err(), "the old data are still there");
            fs::remove_file(space.join("table")).unwrap();
            if is_moved {
                fs::rename(&restored, &space).unwrap();
            }
            for _ in 0..2 {
                replace_originals(&copy).unwrap();
                assert_eq!(fs::read_link(copy.join("pg_tblspc/16385")).unwrap(), space);
                assert!(!restored.exists() && space.join("table").is_file());
            }
        }
    }

    #[test]
    fn a_dropped_tablespace_cannot_be_replaced() {
        let (root, _, copy) = fixture();
        symlink(root.path().join("data.restored.tablespaces/old"), copy.join("pg_tblspc/16386")).unwrap();
        assert!(check_replaceable(&copy).unwrap_err().to_string().contains("was dropped later"));
    }

    #[test]
    fn a_cluster_that_does_not_fit_is_refused() {
        let (_root, data_dir, _) = fixture();
        let why = check_room(&data_dir, u64::MAX / 2, true).unwrap_err().to_string();
        assert!(why.contains("MB are needed"), "{why}");
        // Not every engine reports the size of a backup.
        fs::write(data_dir.join("table"), [1; 100_000]).unwrap();
        assert!(needed_space(&data_dir, 0, true)[0].1 >= 100_000);
    }
}
