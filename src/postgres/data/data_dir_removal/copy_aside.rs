//! Copies a data directory that is about to be changed in place, because it contains commits that no other server has.
//!
//! Where the file system shares the blocks of copied files (XFS, btrfs), that takes a moment and no space. Elsewhere,
//! only a small data directory is copied: the member is needed as a standby, and a large one would be copied for hours.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use tokio_util::sync::CancellationToken;

use crate::PgError;
use pgherd_io::files::sync_parent;

use super::failed_copies::{self, disk_usage, free_bytes, new_suffix};
use super::{RetentionLimits, failed, link_target, links, rename_obstacle, with_suffix};

/// What a copy is for. That decides how long the member may stay out of its cluster for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyNeed {
    /// Nothing else shows the rows of the lost commits.
    OnlyWay,
    /// Their WAL can be replayed on a backup.
    Convenience,
}

impl CopyNeed {
    /// The largest data directory that is copied block by block, in bytes: for about a minute, or a few seconds.
    fn max_bytes(self) -> u64 {
        match self {
            Self::OnlyWay => 10 << 30,
            Self::Convenience => 500 << 20,
        }
    }
}

/// Follows the suffix of a copy that is not complete.
const PARTIAL: &str = ".partial";

/// Copies the data directory of a stopped server, with the directories that it links to, to `….failed-TIME`. Returns
/// the path of the copy, or why there is none.
pub(crate) fn copy_aside(
    data_dir: &Path,
    keep: RetentionLimits,
    need: CopyNeed,
    cancel: &CancellationToken,
) -> Result<Result<PathBuf, String>, PgError> {
    if keep.copies == 0 {
        return Ok(Err("postgresql.keep_failed_copies is 0".to_owned()));
    }
    let real = link_target(data_dir);
    let linked: Vec<(PathBuf, PathBuf)> = links(&real).into_iter().map(|link| (link_target(&link), link)).collect();
    let sources = || linked.iter().map(|(target, _)| target).chain([&real]);
    if let Some(why) = sources().find_map(|source| rename_obstacle(source)) {
        return Ok(Err(why));
    }
    if !sources().all(|source| shares_blocks(source)) {
        let size = disk_usage(&real);
        let free = free_bytes(&real).unwrap_or(0);
        if size > need.max_bytes() {
            return Ok(Err(format!("they have {size} bytes, and a copy would take too long")));
        }
        if free < size.saturating_mul(2) {
            return Ok(Err(format!("they have {size} bytes, and {free} are free")));
        }
    }
    let suffix = new_suffix(&real);
    let (copy, partial) = (with_suffix(&real, &suffix), with_suffix(&real, PARTIAL));
    let copied = || -> io::Result<()> {
        remove_if_present(&partial)?;
        copy_tree(&real, &partial, cancel)?;
        for (target, link) in &linked {
            let (kept, unfinished) = (with_suffix(target, &suffix), with_suffix(target, PARTIAL));
            remove_if_present(&unfinished)?;
            copy_tree(target, &unfinished, cancel)?;
            fs::rename(&unfinished, &kept)?;
            sync_parent(&kept)?;
            let copied_link = partial.join(link.strip_prefix(&real).unwrap_or(link));
            remove_if_present(&copied_link)?;
            symlink(&kept, copied_link)?;
        }
        super::detached::detach(&partial);
        fs::rename(&partial, &copy)?;
        sync_parent(&copy)
    };
    match copied() {
        Ok(()) => {}
        Err(_) if cancel.is_cancelled() => return Err(PgError::Cancelled),
        Err(error) => {
            for source in sources() {
                let _ = remove_if_present(&with_suffix(source, PARTIAL));
                let _ = remove_if_present(&with_suffix(source, &suffix));
            }
            return Err(failed(&copy, error));
        }
    }
    failed_copies::enforce_limits(&real, keep);
    Ok(Ok(copy))
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Whether a copy of a file in this directory shares its blocks.
fn shares_blocks(directory: &Path) -> bool {
    let clone = || -> io::Result<()> {
        let mut from = tempfile::tempfile_in(directory)?;
        io::Write::write_all(&mut from, &[1; 4096])?;
        let to = tempfile::tempfile_in(directory)?;
        rustix::fs::ioctl_ficlone(&to, &from).map_err(io::Error::from)
    };
    clone().is_ok()
}

/// Copies files, directories and links. The kernel shares the blocks of the files if it can.
fn copy_tree(from: &Path, to: &Path, cancel: &CancellationToken) -> io::Result<()> {
    // Fails if the directory exists: it may belong to another user.
    fs::DirBuilder::new().mode(fs::metadata(from)?.mode() & 0o7777).create(to)?;
    let mut files = Vec::new();
    for entry in fs::read_dir(from)? {
        if cancel.is_cancelled() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let entry = entry?;
        let (kind, target) = (entry.file_type()?, to.join(entry.file_name()));
        if kind.is_dir() {
            copy_tree(&entry.path(), &target, cancel)?;
        } else if kind.is_symlink() {
            symlink(fs::read_link(entry.path())?, target)?;
        } else if kind.is_file() {
            fs::copy(entry.path(), &target)?;
            files.push(target);
        }
    }
    // The original is changed next, so the copy must survive a power failure.
    files.iter().try_for_each(|file| File::open(file)?.sync_all())?;
    File::open(to)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_has_the_files_of_tablespaces_and_links_to_them() {
        let root = tempfile::tempdir().unwrap();
        let (data, space) = (root.path().join("data"), root.path().join("space"));
        for (path, text) in [(data.join("base/1"), "rows"), (space.join("PG_15/2"), "more")] {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        fs::create_dir(data.join("pg_tblspc")).unwrap();
        symlink(&space, data.join("pg_tblspc/16400")).unwrap();
        let cancel = CancellationToken::new();
        let copy = copy_aside(&data, RetentionLimits::default(), CopyNeed::OnlyWay, &cancel).unwrap().unwrap();
        fs::write(data.join("base/1"), "rewound").unwrap();
        fs::write(space.join("PG_15/2"), "rewound").unwrap();
        assert_eq!(fs::read_to_string(copy.join("base/1")).unwrap(), "rows");
        assert_eq!(fs::read_to_string(copy.join("pg_tblspc/16400/PG_15/2")).unwrap(), "more");
        assert_eq!(failed_copies::failed_copies(&data), [copy]);
        assert_eq!(failed_copies::newest_copy(&data).len(), 2, "the tablespace is part of the copy");

        let none = RetentionLimits { copies: 0, ..RetentionLimits::default() };
        assert!(copy_aside(&data, none, CopyNeed::OnlyWay, &cancel).unwrap().is_err());
        cancel.cancel();
        assert!(matches!(
            copy_aside(&data, RetentionLimits::default(), CopyNeed::OnlyWay, &cancel),
            Err(PgError::Cancelled)
        ));
    }
}
