//! A marker file beside the data directory while that is being filled or rewound. It shows that the data are
//! incomplete, even if PostgreSQL could start on them.
//!
//! An agent that is killed cannot clean up, and the machine may lose power. A half-copied backup may already have a
//! control file; the agent would take it for a cluster, start it, and publish it in the DCS. A half-rewound directory
//! has the old control file until the very end, and looks like a server that was shut down cleanly. The marker cannot
//! be inside the data directory: `initdb`, `pg_basebackup` and most restore programs need an empty directory, and
//! `pg_rewind` removes files that the leader does not have. Single-user recovery needs no marker: an interrupted one
//! leaves the same state as a crash, and is repeated.
//!
//! Other users may be allowed to create files in this place, so a marker counts only if it is ours.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use pgherd_cluster::UnfinishedJob;
use pgherd_io::files::{create_directory, read_own, replace, sync_parent};

use super::data_dir_removal::{self, RetentionLimits};
use crate::PgError;
use crate::staging::staged_copy;

/// The suffix of the marker file.
const SUFFIX: &str = ".unfinished";

/// The prefix of the line that identifies the present boot of the machine.
const BOOT: &str = "boot: ";

/// The prefix of the line that names the source of a rewind.
const SOURCE: &str = "source: ";

/// The prefix of the lines that name the directories in which a copy creates tablespaces.
const TABLESPACE: &str = "tablespace: ";

/// Writes the marker and syncs it to disk before the work begins. If nothing can be written beside the data directory,
/// logs a warning, and the work begins without a marker.
pub(crate) fn write_marker(data_dir: &Path, what: UnfinishedJob) {
    write(data_dir, what, "");
}

/// The same for a rewind. `source` identifies the data that `pg_rewind` copies, in one line.
pub(crate) fn write_rewind_marker(data_dir: &Path, source: &str) {
    write(data_dir, UnfinishedJob::Rewind, &format!("{SOURCE}{source}\n"));
}

/// The same for a clone that creates tablespaces in these directories, which are empty.
pub(crate) fn write_clone_marker(data_dir: &Path, tablespaces: &[PathBuf]) {
    let lines = tablespaces.iter().map(|directory| format!("{TABLESPACE}{}\n", directory.display()));
    write(data_dir, UnfinishedJob::Clone, &lines.collect::<String>());
}

fn write(data_dir: &Path, what: UnfinishedJob, notes: &str) {
    let path = path(data_dir);
    let then = match what {
        UnfinishedJob::Bootstrap | UnfinishedJob::Clone => "the incomplete data in that directory are set aside",
        UnfinishedJob::Rewind => "no server is started on that directory, and pg_rewind is run again",
        UnfinishedJob::Replacement | UnfinishedJob::Restored => "the data restored beside it take its place",
    };
    let text = format!(
        "{}\n{BOOT}{}\n{notes}The agent has begun this in {}. As long as this file exists, {then} at the next start \
         of the agent; remove this file to have the directory used as it is.\n",
        word(what),
        boot(),
        data_dir.display()
    );
    let written = path.parent().map_or(Ok(()), create_directory).and_then(|()| replace(&path, text.as_bytes(), 0o600));
    if let Err(error) = written {
        tracing::warn!(
            "{}: {error}; if the agent is killed before {} is complete, the next one cannot know that",
            path.display(),
            data_dir.display()
        );
    }
}

/// Identifies the present boot of the machine. What was written before the last boot may not have reached the disk.
fn boot() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// The unfinished work that the marker names. `None`: there is no marker.
pub(crate) fn read_marker(data_dir: &Path) -> Option<UnfinishedJob> {
    let text = text(data_dir)?;
    let kinds = [UnfinishedJob::Clone, UnfinishedJob::Rewind, UnfinishedJob::Replacement];
    let job = kinds.into_iter().find(|what| text.starts_with(word(*what)));
    if job == Some(UnfinishedJob::Replacement) && !staged_copy::exists(data_dir) {
        return Some(UnfinishedJob::Restored);
    }
    // A truncated marker is valid too. It counts as a bootstrap, whose data are treated with more care.
    Some(job.unwrap_or(UnfinishedJob::Bootstrap))
}

fn text(data_dir: &Path) -> Option<String> {
    match read_own(&path(data_dir)) {
        Ok(text) => Some(text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!("{}: {error}", path(data_dir).display());
            None
        }
    }
}

/// Whether the machine has not restarted since the marker was written. Then nothing that was written since is lost.
pub(crate) fn is_from_this_boot(data_dir: &Path) -> bool {
    noted(data_dir, BOOT).is_some_and(|noted| !noted.is_empty() && noted == boot())
}

/// The source that was given to [`write_rewind_marker`].
pub(crate) fn rewind_source(data_dir: &Path) -> Option<String> {
    noted(data_dir, SOURCE)
}

/// Empties the directories that were given to [`write_clone_marker`]. `pg_basebackup` fills the tablespaces first and
/// links them last. If it ends before that, only the marker tells where they are. It refuses directories that are not
/// empty, so every further copy would fail.
pub(crate) fn empty_tablespaces(data_dir: &Path) -> Result<(), PgError> {
    // `pg_basebackup` creates this directory when it has found all tablespaces empty. Without it, another server
    // on this host may have written the data.
    if !data_dir.join("pg_wal/archive_status").is_dir() {
        return Ok(());
    }
    let text = text(data_dir).unwrap_or_default();
    let mut directories = text.lines().filter_map(|line| line.strip_prefix(TABLESPACE));
    directories.try_for_each(|directory| data_dir_removal::empty_tablespace(Path::new(directory)))
}

/// The rest of the marker's line with this prefix.
fn noted(data_dir: &Path, prefix: &str) -> Option<String> {
    text(data_dir)?.lines().find_map(|line| line.strip_prefix(prefix)).map(str::to_owned)
}

/// Removes the marker: the data directory is complete, or gone.
pub(crate) fn remove_marker(data_dir: &Path) -> Result<(), PgError> {
    let path = path(data_dir);
    let removed = match fs::remove_file(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        // It belongs to another user, and does not count.
        Err(_) if read_own(&path).is_err() => return Ok(()),
        removed => removed.and_then(|()| sync_parent(&path)),
    };
    removed.map_err(|source| PgError::Io { path: path.display().to_string(), source })
}

/// Refuses to start a server on half-copied or half-rewound data.
pub(crate) fn check_startable(data_dir: &Path) -> Result<(), PgError> {
    let what = match read_marker(data_dir) {
        None | Some(UnfinishedJob::Bootstrap | UnfinishedJob::Restored) => return Ok(()),
        Some(UnfinishedJob::Replacement) => "replaced",
        Some(UnfinishedJob::Clone) => "copied",
        Some(UnfinishedJob::Rewind) => "rewound",
    };
    Err(PgError::Refused(format!(
        "{} is only half {what}, and a server started on it would lack data: reinitialize this member (pgherdctl \
         reinit), or remove {} if you are sure that the data are complete",
        data_dir.display(),
        path(data_dir).display()
    )))
}

/// Makes room for a new copy: sets aside data that cannot follow the leader. Half-rewound data may be deleted instead,
/// because they were given up already.
pub(crate) fn set_aside(data_dir: &Path, keep: RetentionLimits) -> Result<(), PgError> {
    let is_half = read_marker(data_dir) == Some(UnfinishedJob::Rewind);
    data_dir_removal::set_aside(data_dir, if is_half { keep.if_possible() } else { keep })
}

/// Removes what a dead agent has left in the data directory. An unfinished new cluster is set aside, because it may be
/// the only copy. An unfinished clone without a control file is deleted.
pub(crate) fn discard(data_dir: &Path, keep: RetentionLimits) -> Result<(), PgError> {
    if read_marker(data_dir) == Some(UnfinishedJob::Replacement) {
        // Only the restored data are removed, also those that are already in the directories of tablespaces: a new copy
        // of the leader needs these empty. The old data are in their place, or were renamed and are kept.
        data_dir_removal::remove_data_dir(&staged_copy::directory(data_dir))?;
        return remove_marker(data_dir);
    }
    let is_copy = read_marker(data_dir) == Some(UnfinishedJob::Clone);
    if is_copy && !data_dir.join("global/pg_control").exists() {
        empty_tablespaces(data_dir)?;
        data_dir_removal::remove_data_dir(data_dir)?;
    } else if data_dir.exists() {
        data_dir_removal::set_aside(data_dir, keep.if_possible())?;
    }
    remove_marker(data_dir)
}

fn word(what: UnfinishedJob) -> &'static str {
    match what {
        UnfinishedJob::Bootstrap => "bootstrap",
        UnfinishedJob::Clone => "clone",
        UnfinishedJob::Rewind => "rewind",
        UnfinishedJob::Replacement | UnfinishedJob::Restored => "replacement",
    }
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir_removal::with_suffix(data_dir, SUFFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marker_is_beside_the_directory_and_names_the_job() {
        let root = tempfile::tempdir().unwrap();
        for (name, what) in
            [("a", UnfinishedJob::Bootstrap), ("b/", UnfinishedJob::Clone), ("c/d", UnfinishedJob::Rewind)]
        {
            let data_dir = root.path().join(name);
            assert_eq!(read_marker(&data_dir), None);
            write_marker(&data_dir, what);
            assert_eq!(read_marker(&data_dir), Some(what), "{name}");
            assert!(!data_dir.exists() && is_from_this_boot(&data_dir), "{name}");
            assert_eq!(check_startable(&data_dir).is_ok(), what == UnfinishedJob::Bootstrap);
            remove_marker(&data_dir).unwrap();
            assert_eq!(read_marker(&data_dir), None);
            remove_marker(&data_dir).unwrap();
        }
        let data_dir = root.path().join("a");
        fs::write(root.path().join("a.unfinished"), "").unwrap();
        assert_eq!(read_marker(&data_dir), Some(UnfinishedJob::Bootstrap));
        fs::write(root.path().join("a.unfinished"), "rewind\nboot: another\n").unwrap();
        assert!(!is_from_this_boot(&data_dir) && rewind_source(&data_dir).is_none());
        write_rewind_marker(&data_dir, "timeline 2 of a");
        assert!(is_from_this_boot(&data_dir) && read_marker(&data_dir) == Some(UnfinishedJob::Rewind));
        assert_eq!(rewind_source(&data_dir).as_deref(), Some("timeline 2 of a"));
    }

    /// Some hosts have the data directory in one in which every user may create files.
    #[test]
    fn markers_of_other_users_do_not_count() {
        let root = tempfile::tempdir().unwrap();
        let [data_dir, victim, marker] = ["data", "victim", "data.unfinished"].map(|name| root.path().join(name));
        fs::create_dir_all(data_dir.join("pg_wal/archive_status")).unwrap();
        fs::create_dir_all(victim.join("theirs")).unwrap();
        let real = root.path().join("elsewhere");
        for job in ["rewind\n".to_owned(), format!("clone\ntablespace: {}\n", victim.display())] {
            fs::write(&real, &job).unwrap();
            std::os::unix::fs::symlink(&real, &marker).unwrap();
            assert_eq!(read_marker(&data_dir), None, "a link");
            assert!(check_startable(&data_dir).is_ok());
            fs::remove_file(&marker).unwrap();
            fs::write(&marker, &job).unwrap();
            fs::set_permissions(&marker, std::os::unix::fs::PermissionsExt::from_mode(0o666)).unwrap();
            assert_eq!(read_marker(&data_dir), None, "everybody may write to it");
            empty_tablespaces(&data_dir).unwrap();
            assert!(victim.join("theirs").exists());
            // A new marker replaces it, and not the file to which a link leads.
            fs::remove_file(&marker).unwrap();
            std::os::unix::fs::symlink(&real, &marker).unwrap();
            write_marker(&data_dir, UnfinishedJob::Bootstrap);
            assert_eq!(
                (read_marker(&data_dir), fs::read_to_string(&real).unwrap()),
                (Some(UnfinishedJob::Bootstrap), job)
            );
            remove_marker(&data_dir).unwrap();
        }
    }

    /// The last agent was killed when it had moved the old data away and the restored tablespace in.
    #[test]
    fn discarded_replacements_leave_no_data_in_tablespaces() {
        let root = tempfile::tempdir().unwrap();
        let [data_dir, space] = ["data", "space"].map(|name| root.path().join(name));
        let copy = staged_copy::directory(&data_dir);
        fs::create_dir_all(copy.join("pg_tblspc")).unwrap();
        fs::create_dir_all(space.join("PG_15")).unwrap();
        std::os::unix::fs::symlink(&space, copy.join("pg_tblspc/16385")).unwrap();
        write_marker(&data_dir, UnfinishedJob::Replacement);
        discard(&data_dir, RetentionLimits::default()).unwrap();
        assert!(!copy.exists() && read_marker(&data_dir).is_none());
        assert!(fs::read_dir(&space).unwrap().next().is_none());
    }

    /// The last agent was killed while `pg_basebackup` filled a tablespace, or before that. In the second case, another
    /// server has begun to use the directory since.
    #[test]
    fn discarded_clones_leave_no_data_in_their_tablespaces() {
        for is_ours in [true, false] {
            let root = tempfile::tempdir().unwrap();
            let [data_dir, space, missing] = ["data", "my space", "missing"].map(|name| root.path().join(name));
            write_clone_marker(&data_dir, &[missing, space.clone()]);
            assert_eq!(read_marker(&data_dir), Some(UnfinishedJob::Clone));
            fs::create_dir_all(data_dir.join(if is_ours { "pg_wal/archive_status" } else { "pg_wal" })).unwrap();
            fs::create_dir_all(space.join("PG_15/1")).unwrap();
            discard(&data_dir, RetentionLimits::default()).unwrap();
            assert_eq!(fs::read_dir(&space).unwrap().next().is_none(), is_ours);
            assert!(!data_dir.exists() && read_marker(&data_dir).is_none());
        }
    }

    #[test]
    fn only_an_unfinished_clone_is_deleted() {
        for (what, has_control, is_kept) in [
            (UnfinishedJob::Bootstrap, false, true),
            (UnfinishedJob::Bootstrap, true, true),
            (UnfinishedJob::Clone, true, true),
            (UnfinishedJob::Clone, false, false),
        ] {
            let root = tempfile::tempdir().unwrap();
            let data_dir = root.path().join("data");
            fs::create_dir_all(data_dir.join("global")).unwrap();
            if has_control {
                fs::write(data_dir.join("global/pg_control"), "x").unwrap();
            }
            // The second time, there is nothing left to do.
            for _ in 0..2 {
                write_marker(&data_dir, what);
                discard(&data_dir, RetentionLimits::default()).unwrap();
                assert!(!data_dir.exists() && read_marker(&data_dir).is_none());
                let kept = data_dir_removal::failed_copies(&data_dir).len();
                assert_eq!(kept, usize::from(is_kept), "{what:?} {has_control}");
            }
        }
    }

    #[test]
    fn what_releases_have_stored_opens_whole() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        for text in pgherd_testing::released::texts(SUFFIX) {
            replace(&path(&data), text.as_bytes(), 0o600).unwrap();
            assert_eq!(read_marker(&data).map(word), text.lines().next());
            assert!(noted(&data, BOOT).is_some(), "{text}");
            assert_eq!(rewind_source(&data).is_some(), text.contains("\nsource: "), "{text}");
        }
    }
}
