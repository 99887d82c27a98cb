//! What is kept of commits that no other server has: their WAL in `….lost-TIME`, which only an operator deletes, and a
//! note in each directory that contains them.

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

/// Writes the note into a directory that contains the commits of the data `id`.
pub(crate) fn mark(directory: &Path, id: &str, is_only_copy: bool) -> Result<(), PgError> {
    write_note(directory, id, is_only_copy)
        .map_err(|source| PgError::Io { path: directory.display().to_string(), source })
}

/// Removes the note from data that have run since: an operator has put a copy back.
pub(super) fn unmark(directory: &Path) {
    let _ = fs::remove_file(directory.join(NOTE));
}

fn write_note(directory: &Path, id: &str, is_only_copy: bool) -> io::Result<()> {
    let last = if is_only_copy { ONLY_COPY } else { "" };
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
    let prefix = format!("{}.lost-", data_dir.components().collect::<PathBuf>().display());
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
    let copied = copy(segments, &partial, cancel).and_then(|()| write_note(&partial, id, true));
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
    fn what_releases_have_stored_opens_whole() {
        let dir = tempfile::tempdir().unwrap();
        for text in pgherd_testing::released::texts(NOTE) {
            replace(&dir.path().join(NOTE), text.as_bytes(), 0o600).unwrap();
            assert!(is_of(dir.path(), text.lines().next().unwrap()), "{text}");
            assert_eq!(is_only_copy(dir.path()), text.contains("only copy"), "{text}");
        }
    }
}
