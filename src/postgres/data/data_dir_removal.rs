//! Removes a data directory, or renames it to keep a copy.
//!
//! PostgreSQL stores data outside of the directory in two places only: a linked WAL directory, and tablespaces. Only
//! these links are followed. If the data directory is itself a link, its target is emptied or renamed. The targets of
//! all links are left as empty directories, so that new data use the same places. The log names everything that is
//! removed.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use pgherd_io::files::sync_parent;

use crate::PgError;

mod copy_aside;
mod detached;
mod failed_copies;
mod left_places;
pub(crate) mod lost_wal;
pub(crate) mod replaced;

pub(crate) use copy_aside::{CopyNeed, copy_aside};
pub(crate) use failed_copies::{disk_usage, free_bytes};
pub use failed_copies::{failed_copies, newest_copy};
pub(crate) use left_places::{note as note_links, noted_places};

/// How many copies of replaced data directories are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetentionLimits {
    /// The maximum number of copies. 0: the data are deleted at once.
    pub copies: usize,
    /// The oldest copies are deleted while all copies together are larger than this, in bytes.
    pub bytes: u64,
    /// Delete data that cannot be renamed. Otherwise they stay, and the operation fails.
    pub is_optional: bool,
}

impl Default for RetentionLimits {
    fn default() -> Self {
        Self { copies: 3, bytes: u64::MAX, is_optional: false }
    }
}

impl RetentionLimits {
    /// The same limits for incomplete data, which may be deleted.
    pub fn if_possible(self) -> Self {
        Self { is_optional: true, ..self }
    }
}

/// The target of a link in the data directory.
struct LinkedDirectory {
    target: PathBuf,
    is_wal: bool,
}

/// Removes the data directory, and the contents of a linked WAL directory and of tablespaces. The server must be
/// stopped.
///
/// # Errors
///
/// Fails if something cannot be deleted. The rest may be deleted already.
pub fn remove_data_dir(data_dir: &Path) -> Result<(), PgError> {
    tracing::info!("Removing data directory: {}", data_dir.display());
    remove(data_dir).map_err(|source| {
        tracing::error!("Could not remove data directory {}: {source}", data_dir.display());
        failed(data_dir, source)
    })
}

fn remove(data_dir: &Path) -> io::Result<()> {
    let real = link_target(data_dir);
    match fs::metadata(&real) {
        Ok(metadata) if !metadata.is_dir() => return fs::remove_file(&real),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    }
    for linked in linked_directories(&real)? {
        let what = if linked.is_wal { "WAL directory" } else { "user defined tablespace directory" };
        tracing::info!("Removing what is in the {what}: {}", linked.target.display());
        empty(&linked.target)?;
    }
    empty(&real)?;
    if !is_link(data_dir) {
        // This fails if the directory is a mount point, or if its parent is not writable. The empty directory then
        // remains.
        let _ = fs::remove_dir(&real);
    }
    Ok(())
}

/// Removes what a copy has left in the directory of a tablespace before the data directory linked it.
pub(crate) fn empty_tablespace(directory: &Path) -> Result<(), PgError> {
    if fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some()) {
        tracing::info!("Removing what an interrupted copy has left in the tablespace {}", directory.display());
        empty(directory).map_err(|error| failed(directory, error))?;
    }
    Ok(())
}

fn empty(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name() == "lost+found" {
            // This directory belongs to the file system.
            continue;
        }
        let remove = |kind: fs::FileType| {
            if kind.is_dir() { fs::remove_dir_all(entry.path()) } else { fs::remove_file(entry.path()) }
        };
        match entry.file_type().and_then(remove) {
            // The agent replaces its own files there through temporary ones.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    Ok(())
}

/// Renames a data directory that is no longer usable to `….failed-TIME`, together with the directories that it links
/// to. The server must be stopped.
///
/// # Errors
///
/// Fails, without any change, if the directory cannot be renamed (for example a mount point) and `keep.is_optional` is
/// not set.
pub fn set_aside(data_dir: &Path, keep: RetentionLimits) -> Result<(), PgError> {
    if keep.copies == 0 {
        return remove_data_dir(data_dir);
    }
    finish_copies(data_dir);
    let real = link_target(data_dir);
    // An earlier attempt has left the target of the link empty. A copy of it would displace an older copy with data.
    let is_left_empty = || is_link(data_dir) && fs::read_dir(&real).is_ok_and(|mut entries| entries.next().is_none());
    if !real.is_dir() || is_left_empty() {
        return Ok(());
    }
    let suffix = failed_copies::new_suffix(&real);
    let copy = with_suffix(&real, &suffix);
    let targets =
        linked_directories(&real).map_err(|error| failed(&real, error))?.into_iter().map(|linked| linked.target);
    let mode = fs::metadata(&real).map_or(0o700, |metadata| metadata.mode()) & 0o7777;
    let renamed = match std::iter::once(real.clone()).chain(targets).find_map(|path| rename_obstacle(&path)) {
        Some(why) => Err(why),
        None => fs::rename(&real, &copy).map_err(|error| format!("{} cannot be renamed: {error}", real.display())),
    };
    if let Err(why) = renamed {
        if keep.is_optional {
            tracing::warn!("{why}: the incomplete data in {} are deleted", data_dir.display());
            return remove_data_dir(data_dir);
        }
        return Err(PgError::Refused(format!(
            "the data in {} must be replaced and cannot be kept, because {why}. Mount the storage one level higher, \
             or set postgresql.keep_failed_copies to 0 to have them deleted; pgherdctl reinit deletes them as well",
            data_dir.display()
        )));
    }
    if is_link(data_dir) {
        make_directory(&real, mode).map_err(|error| failed(&real, error))?;
    }
    sync_parent(&real).map_err(|error| failed(&real, error))?;
    lost_wal::unmark(&copy);
    detached::detach(&copy);
    finish_copy(&copy, &suffix, &[]).map_err(|error| failed(&copy, error))?;
    tracing::warn!(
        "the previous content of {} is kept in {}; delete it when it is no longer needed",
        data_dir.display(),
        copy.display()
    );
    failed_copies::enforce_limits(&real, keep);
    Ok(())
}

/// Why the data cannot be set aside so that there is room for a new clone, and for it to grow.
pub(crate) fn obstacle_to_keeping(data_dir: &Path) -> Option<String> {
    let real = link_target(data_dir);
    let targets = links(&real).into_iter().map(|link| link_target(&link));
    targets.chain([real.clone()]).find_map(|path| {
        rename_obstacle(&path).or_else(|| {
            let (size, free) = (disk_usage(&path), free_bytes(&path).unwrap_or(0));
            (free < size.saturating_mul(2)).then(|| format!("they have {size} bytes, and {free} are free"))
        })
    })
}

/// Checks that the data directory and its tablespaces can be renamed and replaced. A linked WAL directory is not
/// supported.
pub(crate) fn check_movable(data_dir: &Path) -> Result<(), String> {
    let real = link_target(data_dir);
    if let Some(why) = rename_obstacle(&real) {
        return Err(why);
    }
    let mut spaces: Vec<PathBuf> = Vec::new();
    for link in links(&real) {
        let target = link_target(&link);
        if !is_tablespace(&link) {
            return Err(format!("the WAL is outside of this directory, in {}", target.display()));
        }
        if real.starts_with(&target) || target.starts_with(&real) {
            return Err(format!("the tablespace in {} and this directory contain each other", target.display()));
        }
        if let Some(why) = rename_obstacle(&target) {
            return Err(format!("of its tablespace: {why}"));
        }
        // The outer one would take the restored data of the inner one with it.
        if let Some(other) = spaces.iter().find(|other| other.starts_with(&target) || target.starts_with(other)) {
            let (one, other) = (target.display(), other.display());
            return Err(format!("the tablespaces in {one} and {other} contain each other"));
        }
        spaces.push(target);
    }
    Ok(())
}

/// The links of the tablespaces outside of the data directory. Their names are the OIDs.
pub(crate) fn tablespace_links(data_dir: &Path) -> Vec<PathBuf> {
    links(&link_target(data_dir)).into_iter().filter(|link| is_tablespace(link)).collect()
}

/// The directories of the tablespaces outside of the data directory.
pub fn tablespaces(data_dir: &Path) -> Vec<String> {
    tablespace_links(data_dir).iter().map(|link| link_target(link).display().to_string()).collect()
}

fn is_tablespace(link: &Path) -> bool {
    link.parent().is_some_and(|directory| directory.ends_with("pg_tblspc"))
}

/// Why a directory cannot be renamed, as far as that is visible in advance.
fn rename_obstacle(directory: &Path) -> Option<String> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mut points = mounts.lines().filter_map(|line| line.split(' ').nth(4)).map(|point| point.replace("\\040", " "));
    if points.any(|point| Path::new(&point) == directory) {
        return Some(format!("{} is a mount point", directory.display()));
    }
    let parent = directory.parent()?;
    let flags = nix::unistd::AccessFlags::W_OK | nix::unistd::AccessFlags::X_OK;
    nix::unistd::access(parent, flags).err().map(|_| format!("nothing can be renamed in {}", parent.display()))
}

/// Completes copies that a killed agent has left half renamed: the data directory was renamed, but not yet the targets
/// of its links. Such a target does not have the copy's suffix.
fn finish_copies(data_dir: &Path) {
    let real = link_target(data_dir);
    let in_use: Vec<PathBuf> = linked_directories(&real).into_iter().flatten().map(|linked| linked.target).collect();
    for copy in failed_copies(data_dir) {
        let name = copy.display().to_string();
        let Some(suffix) = name.strip_prefix(&real.display().to_string()).filter(|it| failed_copies::is_dated(it))
        else {
            continue;
        };
        if let Err(error) = finish_copy(&copy, suffix, &in_use) {
            tracing::warn!(
                "{}: the directories behind its links could not be set aside with it: {error}",
                copy.display()
            );
        }
    }
}

/// Renames the targets of a copy's links and updates the links. Can be repeated after an interruption. Directories that
/// another data directory uses are left alone.
fn finish_copy(copy: &Path, suffix: &str, in_use: &[PathBuf]) -> io::Result<()> {
    let own = fs::canonicalize(copy)?;
    for link in links(copy) {
        let target = link_target(&link);
        let kept = with_suffix(&target, suffix);
        let is_other = own.starts_with(&target) || target.starts_with(&own) || in_use.contains(&target);
        let is_done = target.display().to_string().ends_with(suffix);
        if is_done || is_other || !(target.is_dir() || kept.is_dir()) {
            continue;
        }
        if !kept.exists() {
            tracing::info!("renaming {} to {}", target.display(), kept.display());
            fs::rename(&target, &kept)?;
        }
        let mode = fs::metadata(&kept).map_or(0o700, |metadata| metadata.mode()) & 0o7777;
        make_directory(&target, mode)?;
        change_link(&link, &kept)?;
    }
    Ok(())
}

/// Changes the target of a link. There is a link at any time.
pub(crate) fn change_link(link: &Path, target: &Path) -> io::Result<()> {
    let next = with_suffix(link, ".next");
    let _ = fs::remove_file(&next);
    symlink(target, &next)?;
    fs::rename(&next, link)?;
    sync_parent(link)
}

/// Prepares the place for new data. A killed agent may have left the old data half renamed, and an operator may have
/// deleted only a part of them.
pub(crate) fn make_ready(data_dir: &Path) -> Result<(), PgError> {
    finish_copies(data_dir);
    left_places::set_aside(data_dir);
    if !is_link(data_dir) || data_dir.exists() {
        return Ok(());
    }
    // The target of the link was renamed and must exist again.
    make_directory(&link_target(data_dir), 0o700).map_err(|error| failed(data_dir, error))
}

fn make_directory(path: &Path, mode: u32) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(mode).create(path)
}

/// The target of `pg_wal` if it is a link, in the data directory or else where the last server had it.
pub(crate) fn linked_wal(data_dir: &Path) -> Option<PathBuf> {
    let wal_of = |directory: &Path| {
        let link = ["pg_wal", "pg_xlog"].into_iter().map(|name| directory.join(name)).find(|link| is_link(link))?;
        Some(link_target(&link))
    };
    if fs::symlink_metadata(data_dir.join("pg_wal")).is_ok() {
        return wal_of(data_dir);
    }
    if let Some(noted) = left_places::wal(data_dir) {
        return Some(noted);
    }
    let target = wal_of(&failed_copies(data_dir).pop()?)?.display().to_string();
    let at = target.rfind(failed_copies::FAILED)?;
    Some(PathBuf::from(&target[..at]))
}

fn failed(path: &Path, source: io::Error) -> PgError {
    PgError::Io { path: path.display().to_string(), source }
}

fn is_link(path: &Path) -> bool {
    fs::symlink_metadata(normalized(path)).is_ok_and(|metadata| metadata.is_symlink())
}

/// The path without a trailing slash, which would follow a link.
fn normalized(path: &Path) -> PathBuf {
    path.components().collect()
}

/// The target of a link, even if it does not exist. A path that is no link is returned as it is.
pub(crate) fn link_target(path: &Path) -> PathBuf {
    /// The kernel has the same limit.
    const MAX_LINKS: usize = 40;
    let mut path = normalized(path);
    for _ in 0..MAX_LINKS {
        let Ok(target) = fs::read_link(&path) else { break };
        path = normalized(&path.parent().unwrap_or(Path::new("/")).join(target));
    }
    path
}

/// Appends a suffix to the last component of the path.
pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = normalized(path).into_os_string();
    name.push(suffix);
    PathBuf::from(name)
}

/// The links through which PostgreSQL stores data outside of the directory.
pub(crate) fn links(data_dir: &Path) -> Vec<PathBuf> {
    let spaces = fs::read_dir(data_dir.join("pg_tblspc")).into_iter().flatten().flatten();
    // PostgreSQL names the links of tablespaces by number (OID).
    let is_number =
        |entry: &fs::DirEntry| entry.file_name().to_string_lossy().bytes().all(|byte| byte.is_ascii_digit());
    let spaces = spaces.filter(is_number).map(|entry| entry.path());
    let wal = ["pg_wal", "pg_xlog"].into_iter().map(|name| data_dir.join(name));
    wal.chain(spaces).filter(|link| is_link(link)).collect()
}

/// The directories outside of the data directory that contain PostgreSQL's data. Targets that contain the data
/// directory, or are inside it, are excluded: deleting them would remove other data.
fn linked_directories(data_dir: &Path) -> io::Result<Vec<LinkedDirectory>> {
    let own = fs::canonicalize(data_dir)?;
    let mut found = Vec::new();
    for link in links(data_dir) {
        let Some(target) = fs::canonicalize(&link).ok().filter(|target| target.is_dir()) else { continue };
        if own.starts_with(&target) || target.starts_with(&own) {
            tracing::warn!("{} leads to {}, which is left alone", link.display(), target.display());
        } else {
            let is_wal = link.parent() == Some(data_dir);
            found.push(LinkedDirectory { target, is_wal });
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests;
