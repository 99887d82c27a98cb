//! Copies of replaced data directories: their names, and how many are kept.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use pgherd_io::clock::local_now;

use super::{RetentionLimits, link_target, linked_directories, lost_wal, normalized, with_suffix};

/// This suffix follows the name of the data directory. Earlier versions of pgherd kept one copy, without a time.
pub(super) const FAILED: &str = ".failed";

/// A free suffix for a new copy, for example `.failed-20260314T150926Z`.
pub(super) fn new_suffix(data_dir: &Path) -> String {
    let now = local_now().timestamp().strftime("%Y%m%dT%H%M%SZ").to_string();
    let names = (1..).map(|number| if number == 1 { now.clone() } else { format!("{now}-{number}") });
    let mut suffixes = names.map(|name| format!("{FAILED}-{name}"));
    suffixes.find(|suffix| fs::symlink_metadata(with_suffix(data_dir, suffix)).is_err()).unwrap_or_default()
}

/// Whether the agent has chosen this suffix. It does not touch copies that an operator has renamed.
pub(super) fn is_dated(suffix: &str) -> bool {
    suffix.strip_prefix(FAILED).and_then(|rest| rest.strip_prefix('-')).is_some_and(lost_wal::is_time)
}

/// The copies of a data directory, the oldest first.
pub fn failed_copies(data_dir: &Path) -> Vec<PathBuf> {
    let real = link_target(data_dir);
    let (Some(parent), Some(name)) = (real.parent(), real.file_name()) else { return Vec::new() };
    let name = name.to_string_lossy().into_owned();
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let mut found: Vec<PathBuf> = entries
        .filter(|entry| {
            let entry = entry.file_name().to_string_lossy().into_owned();
            entry.strip_prefix(&name).is_some_and(|suffix| suffix == FAILED || is_dated(suffix))
        })
        .map(|entry| entry.path())
        .filter(|path| path.is_dir())
        .collect();
    found.sort();
    found
}

/// Deletes copies while there are too many, while they are too large, or while the free space is smaller than a new
/// copy of the cluster: the oldest first, but those with lost commits last. Never deletes the newest one, or the only
/// copy of lost commits. Works in the background, except for incomplete data: after a failed bootstrap the agent ends,
/// and its service starts it again.
pub(super) fn enforce_limits(data_dir: &Path, keep: RetentionLimits) {
    let mut older = failed_copies(data_dir);
    let Some(newest) = older.pop().filter(|_| !older.is_empty()) else { return };
    let work = move || delete_surplus(older, &newest, keep);
    if keep.is_optional {
        return work();
    }
    if let Err(error) = std::thread::Builder::new().name("old-copies".into()).spawn(work) {
        tracing::warn!("the old copies of the data directory could not be checked: {error}");
    }
}

fn delete_surplus(mut older: Vec<PathBuf>, newest: &Path, keep: RetentionLimits) {
    older.sort_by_cached_key(|copy| (lost_wal::is_only_copy(copy), lost_wal::has_commits(copy)));
    let needed = disk_usage(newest);
    let mut sizes: Vec<u64> = older.iter().map(|copy| disk_usage(copy)).collect();
    while let Some(first) = older.first() {
        let total = needed + sizes.iter().sum::<u64>();
        let why = if older.len() + 1 > keep.copies {
            format!("{} are kept (postgresql.keep_failed_copies)", keep.copies)
        } else if total > keep.bytes {
            format!("all copies take {total} bytes (postgresql.keep_failed_size)")
        } else if free_bytes(newest).is_some_and(|free| free < needed) {
            "a new copy of the cluster needs the space".to_owned()
        } else {
            return;
        };
        if lost_wal::is_only_copy(first) {
            let path = first.display();
            return tracing::warn!("{path} may be the only copy of lost commits, so only you can delete it: {why}");
        }
        tracing::warn!("deleting {}, an old copy of a replaced data directory: {why}", first.display());
        delete(first);
        older.remove(0);
        sizes.remove(0);
    }
}

/// The directories of the newest copy: the data directory, then its tablespaces.
pub fn newest_copy(data_dir: &Path) -> Vec<String> {
    let directories = failed_copies(data_dir).pop().map(|copy| directories(&copy)).unwrap_or_default();
    directories.iter().rev().map(|directory| directory.display().to_string()).collect()
}

/// The targets of a copy's links, if they were renamed with it, and then the copy. Other targets are in use again.
fn directories(copy: &Path) -> Vec<PathBuf> {
    let mut directories: Vec<PathBuf> =
        linked_directories(copy).into_iter().flatten().map(|linked| linked.target).collect();
    directories.retain(|target| target.file_name().is_some_and(|name| name.to_string_lossy().contains(FAILED)));
    directories.push(normalized(copy));
    directories
}

/// Deletes a copy. Its own directory comes last, because its links name the others.
pub(super) fn delete(copy: &Path) {
    for directory in directories(copy) {
        if let Err(error) = fs::remove_dir_all(&directory) {
            tracing::warn!("Unable to remove {}: {error}", directory.display());
        }
    }
}

/// The disk space that a directory uses, in bytes: a data directory with what it links to, or a tablespace.
pub(crate) fn disk_usage(directory: &Path) -> u64 {
    let linked = linked_directories(directory).into_iter().flatten().map(|linked| linked.target);
    let mut queue: Vec<PathBuf> = linked.chain([directory.to_owned()]).collect();
    let mut total = 0;
    while let Some(directory) = queue.pop() {
        for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            total += metadata.blocks() * 512;
            if metadata.is_dir() {
                queue.push(entry.path());
            }
        }
    }
    total
}

/// The free space of the file system, in bytes.
pub(crate) fn free_bytes(path: &Path) -> Option<u64> {
    let found = nix::sys::statvfs::statvfs(path).ok()?;
    Some(found.blocks_available() * found.fragment_size())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Copies from the oldest to the newest. `-`: an ordinary one, `c`: with lost commits, `!`: their only copy.
    #[test]
    fn lost_commits_are_displaced_last_and_their_only_copy_never() {
        for (before, copies, bytes, after) in [
            ("----", 3, u64::MAX, " ---"),
            ("c---", 3, u64::MAX, "c --"),
            ("ccc-", 3, u64::MAX, " cc-"),
            ("!c--", 2, u64::MAX, "!  -"),
            ("!!!-", 1, u64::MAX, "!!!-"),
            ("!c--", 9, 0, "!  -"),
        ] {
            let root = tempfile::tempdir().unwrap();
            let paths: Vec<PathBuf> = (0..before.len()).map(|i| root.path().join(i.to_string())).collect();
            for (path, kind) in paths.iter().zip(before.chars()) {
                fs::create_dir(path).unwrap();
                fs::write(path.join("rows"), [1; 8192]).unwrap();
                if kind != '-' {
                    lost_wal::mark(path, "id", kind == '!').unwrap();
                }
            }
            let (newest, older) = paths.split_last().unwrap();
            delete_surplus(older.to_vec(), newest, RetentionLimits { copies, bytes, is_optional: false });
            let left = paths.iter().zip(before.chars()).map(|(path, kind)| if path.exists() { kind } else { ' ' });
            assert_eq!(left.collect::<String>(), after, "{before}");
        }
    }
}
