//! What is kept of commits that no other server has: their WAL in `….lost-TIME`, and a note in each directory that
//! contains them. Only an operator deletes that WAL, unless its commits were still waiting for a standby.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use tokio_util::sync::CancellationToken;

use crate::PgError;
use pgherd_io::clock::local_now;
use pgherd_io::files::{directory_of, free_bytes, read_own, replace, sync_parent};

/// The name of the note. Its first line identifies the data.
const NOTE: &str = "pgherd.lost";

/// The line of a note that protects its directory from the limits on copies.
const ONLY_COPY: &str = "This is the only copy of them, so the agent never deletes it.";

/// The line of a note that lets later WAL of the same kind displace its directory.
const UNCONFIRMED: &str = "They were still waiting for a standby, so the agent keeps only the last such directories.";

/// How many directories with the WAL of unconfirmed commits are kept. Each has one or two segments.
pub(crate) const MAX_UNCONFIRMED: usize = 10;

/// Writes the note into a directory that contains the commits of the data `id`.
pub(crate) fn mark(directory: &Path, id: &str, is_only_copy: bool) -> Result<(), PgError> {
    write_note(directory, id, if is_only_copy { ONLY_COPY } else { "" }).map_err(failed_at(directory))
}

/// Notes that the commits in this saved WAL were unconfirmed, and deletes the oldest such WAL beyond the limit.
pub(crate) fn mark_unconfirmed(data_dir: &Path, saved: &Path, id: &str) -> Result<(), PgError> {
    write_note(saved, id, UNCONFIRMED).map_err(failed_at(saved))?;
    let prefix = prefix(data_dir);
    // The agent does not touch a directory that an operator has renamed.
    let is_own = |path: &PathBuf| path.to_string_lossy().strip_prefix(&prefix).is_some_and(is_time);
    let others = files(directory_of(saved)).filter(|path| is_own(path) && path != saved);
    let mut others = Vec::from_iter(others.filter(|path| note(path).contains(UNCONFIRMED)));
    others.sort();
    for surplus in others.iter().rev().skip(MAX_UNCONFIRMED - 1) {
        tracing::info!("deleting {}, the WAL of earlier unconfirmed commits", surplus.display());
        fs::remove_dir_all(surplus).map_err(failed_at(surplus))?;
    }
    Ok(())
}

fn failed_at(path: &Path) -> impl FnOnce(io::Error) -> PgError + '_ {
    |source| PgError::Io { path: path.display().to_string(), source }
}

/// Whether this is a time as the agent puts it into names, perhaps with a number.
pub(super) fn is_time(time: &str) -> bool {
    let (time, number) = time.split_once('-').unwrap_or((time, "2"));
    let shape: String = time.chars().map(|c| if c.is_ascii_digit() { '0' } else { c }).collect();
    shape == "00000000T000000Z" && !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
}

/// The path of a directory with saved WAL, without its time.
fn prefix(data_dir: &Path) -> String {
    format!("{}.lost-", data_dir.components().collect::<PathBuf>().display())
}

/// Removes the note from data that have run since: an operator has put a copy back.
pub(super) fn unmark(directory: &Path) {
    let _ = fs::remove_file(directory.join(NOTE));
}

fn write_note(directory: &Path, id: &str, last: &str) -> io::Result<()> {
    let text = format!("{id}\nThis directory may contain commits that the cluster lacks.\n{last}\n");
    replace(&directory.join(NOTE), text.as_bytes(), 0o600)
}

fn note(directory: &Path) -> String {
    read_own(&directory.join(NOTE)).unwrap_or_default()
}

/// Whether this directory contains the commits of the data `id`.
pub(crate) fn is_of(directory: &Path, id: &str) -> bool {
    note(directory).lines().next() == Some(id)
}

/// Whether this copy may contain commits that the cluster lacks.
pub(super) fn has_commits(copy: &Path) -> bool {
    !note(copy).is_empty()
}

/// Whether these commits are kept nowhere else.
pub(super) fn is_only_copy(copy: &Path) -> bool {
    note(copy).contains(ONLY_COPY)
}

/// Copies these segments, and the history files beside them, unless that was done before. Returns the directory.
pub(crate) fn save(
    data_dir: &Path,
    id: &str,
    segments: &[PathBuf],
    cancel: &CancellationToken,
) -> Result<PathBuf, PgError> {
    let prefix = prefix(data_dir);
    let parent = directory_of(Path::new(&prefix));
    let partial = PathBuf::from(format!("{prefix}partial"));
    let _ = fs::remove_dir_all(&partial);
    let has_all = |earlier: &Path| segments.iter().filter_map(|it| it.file_name()).all(|it| earlier.join(it).exists());
    let is_it = |path: &PathBuf| path.to_string_lossy().starts_with(&prefix) && is_of(path, id) && has_all(path);
    if let Some(earlier) = files(parent).find(is_it) {
        return Ok(earlier);
    }
    let size: u64 = segments.iter().filter_map(|segment| fs::metadata(segment).ok()).map(|file| file.len()).sum();
    // The server needs room, too.
    if let Some(free) = free_bytes(parent).filter(|free| *free < size.saturating_mul(2)) {
        return Err(PgError::Refused(format!("it has {size} bytes, and {free} are free in {}", parent.display())));
    }
    let now = local_now().timestamp().strftime("%Y%m%dT%H%M%SZ").to_string();
    let names = (1..).map(|number| if number == 1 { now.clone() } else { format!("{now}-{number}") });
    let kept =
        names.map(|name| PathBuf::from(format!("{prefix}{name}"))).find(|path| !path.exists()).unwrap_or_default();
    let copied = copy(segments, &partial, cancel).and_then(|()| write_note(&partial, id, ONLY_COPY));
    if let Err(source) = copied.and_then(|()| fs::rename(&partial, &kept)).and_then(|()| sync_parent(&kept)) {
        let _ = fs::remove_dir_all(&partial);
        return Err(PgError::Io { path: kept.display().to_string(), source });
    }
    Ok(kept)
}

fn files(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Hard links would not do: PostgreSQL and `pg_rewind` overwrite segments in place.
fn copy(segments: &[PathBuf], to: &Path, cancel: &CancellationToken) -> io::Result<()> {
    fs::DirBuilder::new().mode(0o700).create(to)?;
    let beside = segments.first().into_iter().flat_map(|segment| files(directory_of(segment)));
    let histories = beside.filter(|file| file.extension().is_some_and(|extension| extension == "history"));
    for file in histories.chain(segments.iter().cloned()) {
        if cancel.is_cancelled() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let target = to.join(file.file_name().unwrap_or_default());
        fs::copy(&file, &target)?;
        File::open(target)?.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_wal_of_unconfirmed_commits_is_deleted() {
        let root = tempfile::tempdir().unwrap();
        let saved = |time: &str| root.path().join(format!("data.lost-{time}"));
        let times = Vec::from_iter((10..24).map(|day| format!("202601{day}T000000Z")));
        for (index, time) in ["kept".to_owned()].iter().chain(&times).enumerate() {
            fs::create_dir(saved(time)).unwrap();
            match index {
                1 => mark(&saved(time), "id", true).unwrap(),
                _ => mark_unconfirmed(&root.path().join("data"), &saved(time), "id").unwrap(),
            }
        }
        assert!(saved("kept").exists());
        assert_eq!(Vec::from_iter(times.iter().filter(|time| !saved(time).exists())), Vec::from_iter(&times[1..4]));
    }

    #[test]
    fn what_releases_have_stored_opens_whole() {
        let dir = tempfile::tempdir().unwrap();
        for text in pgherd_testing::released::texts(NOTE) {
            replace(&dir.path().join(NOTE), text.as_bytes(), 0o600).unwrap();
            assert!(is_of(dir.path(), text.lines().next().unwrap()), "{text}");
            assert_eq!(is_only_copy(dir.path()), text.contains("only copy"), "{text}");
        }
    }
}
