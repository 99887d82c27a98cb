//! The data of the old version, which one replica keeps as the way back.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use crate::PgError;
use crate::data::control_data::read_control_head;
use crate::data::data_dir_removal::{self, RetentionLimits, link_target, with_suffix};
use crate::data::unfinished;
use crate::program_parameters::ProgramParameters;
use pgherd_cluster::upgrade::{OldData, UpgradeRecord};
use pgherd_cluster::{Lsn, SystemId, UnfinishedJob};
use pgherd_config::dynamic::CACHE_FILE;
use pgherd_io::files::sync_parent;

/// The position of the last checkpoint in `global/pg_control`, which is the same in all supported versions.
const CHECKPOINT_AT: usize = 32;

/// Their directory. No limit for the copies of replaced data applies to it.
fn directory(data_dir: &Path) -> PathBuf {
    with_suffix(&link_target(data_dir), ".before-upgrade")
}

fn failed(path: &Path) -> impl FnOnce(std::io::Error) -> PgError + '_ {
    |source| PgError::Io { path: path.display().to_string(), source }
}

/// Renames the data of a stopped server.
pub(crate) fn keep(data_dir: &Path, limits: RetentionLimits) -> Result<(), PgError> {
    let (real, kept) = (link_target(data_dir), directory(data_dir));
    if kept.exists() || data_dir_removal::check_movable(data_dir).is_err() {
        return data_dir_removal::set_aside(data_dir, limits);
    }
    fs::rename(&real, &kept).and_then(|()| sync_parent(&kept)).map_err(failed(&real))?;
    tracing::info!("the data of the old version are kept in {}, until `pgherdctl upgrade --finish`", kept.display());
    Ok(())
}

/// The directory with data of this system. It is the data directory itself if that has not followed the upgrade, or a
/// copy of replaced data if it could not follow with its own files. Data that `pg_upgrade` has linked have no control
/// file.
pub(super) fn find(data_dir: &Path, id: &SystemId) -> Option<PathBuf> {
    let copies = data_dir_removal::failed_copies(data_dir).into_iter().rev();
    let mut all = [link_target(data_dir), directory(data_dir)].into_iter().chain(copies);
    all.find(|path| read_control_head(path).is_some_and(|head| head.system_id.as_ref() == Some(id)))
}

/// The error when [`find`] finds nothing.
pub(super) fn missing() -> PgError {
    PgError::Refused("the data from before the upgrade are not on this host any more".to_owned())
}

/// After a replica has copied the data of the other version, gives it its own files from the data that it had. Blocks.
pub(crate) fn take_own_files_along(
    data_dir: &Path,
    upgrade: &UpgradeRecord,
    program: &ProgramParameters,
) -> Result<(), PgError> {
    let (before, now) = match upgrade.back_to {
        Some(_) => (&upgrade.to_id, &upgrade.from_id),
        None => (&upgrade.from_id, &upgrade.to_id),
    };
    let has_followed = read_control_head(data_dir).is_some_and(|head| head.system_id.as_ref() == Some(now));
    let old = find(data_dir, before).filter(|_| has_followed);
    old.map_or(Ok(()), |old| super::configuration::copy_operators_files(&old, data_dir, program))
}

/// Describes the data of this system; `None`: this host has none. Blocks.
pub fn find_old_data(data_dir: &Path, id: &SystemId) -> Option<OldData> {
    let path = find(data_dir, id)?;
    let checkpoint = checkpoint(&path.join("global/pg_control"))?;
    Some(OldData { is_kept: path == directory(data_dir), path: path.display().to_string(), checkpoint })
}

/// The last checkpoint in a control file.
fn checkpoint(control_file: &Path) -> Option<Lsn> {
    let mut head = [0; CHECKPOINT_AT + 8];
    fs::File::open(control_file).ok()?.read_exact(&mut head).ok()?;
    Some(Lsn(u64::from_ne_bytes(*head.last_chunk()?)))
}

/// Puts the data of this system in the place of the stopped server's, which are kept beside them. They then count as
/// restored ones. Can be repeated after an interruption.
pub(crate) fn put_back(data_dir: &Path, id: &SystemId, limits: RetentionLimits) -> Result<(), PgError> {
    let (mut old, real) = (find(data_dir, id).ok_or_else(missing)?, link_target(data_dir));
    if old != real && !directory(data_dir).exists() {
        // The next copy of replaced data could displace this one.
        fs::rename(&old, directory(data_dir)).map_err(failed(&old))?;
        old = directory(data_dir);
    }
    unfinished::write_marker(data_dir, UnfinishedJob::Restored);
    if old == real {
        return Ok(());
    }
    // An agent that starts without the DCS uses this file.
    let _ = fs::copy(real.join(CACHE_FILE), old.join(CACHE_FILE));
    data_dir_removal::set_aside(data_dir, RetentionLimits { copies: limits.copies.max(1), ..limits })?;
    fs::rename(&old, &real).and_then(|()| sync_parent(&real)).map_err(failed(&old))
}

/// Deletes the kept data. Returns their directory; `None`: there were none. Blocks.
pub fn delete_old_data(data_dir: &Path) -> Result<Option<PathBuf>, PgError> {
    let kept = directory(data_dir);
    if !kept.exists() {
        return Ok(None);
    }
    // Without it, half-deleted data are no way back.
    let _ = fs::remove_file(kept.join("global/pg_control"));
    fs::remove_dir_all(&kept).map_err(failed(&kept))?;
    Ok(Some(kept))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create(directory: &Path, id: u64, checkpoint: u64) {
        fs::create_dir_all(directory.join("global")).unwrap();
        let control = [id, 0, 2, 0, checkpoint].map(u64::to_ne_bytes).concat();
        fs::write(directory.join("global/pg_control"), control).unwrap();
    }

    #[test]
    fn kept_data_return_also_after_an_interruption() {
        let ids = [7_710_267_184_385_916_675, 7_710_267_184_385_916_999];
        let [old, new] = ids.map(|id: u64| SystemId::parse(&id.to_string()).unwrap());
        for is_interrupted in [false, true] {
            let root = tempfile::tempdir().unwrap();
            let (data_dir, none) = (root.path().join("data"), RetentionLimits { copies: 0, ..Default::default() });
            create(&data_dir, ids[0], 900);
            keep(&data_dir, none).unwrap();
            create(&data_dir, ids[1], 5_000);
            let found = find_old_data(&data_dir, &old).unwrap();
            assert_eq!((found.is_kept, found.checkpoint), (true, Lsn(900)));
            if is_interrupted {
                data_dir_removal::set_aside(&data_dir, RetentionLimits::default()).unwrap();
            }
            (0..2).for_each(|_| put_back(&data_dir, &old, none).unwrap());
            assert_eq!(find(&data_dir, &old).unwrap(), data_dir);
            assert_eq!(unfinished::read_marker(&data_dir), Some(UnfinishedJob::Restored));
            assert_eq!(
                find(&data_dir, &new),
                data_dir_removal::failed_copies(&data_dir).pop(),
                "the new data are kept"
            );
            assert_eq!(delete_old_data(&data_dir).unwrap(), None);
        }
    }

    #[test]
    fn without_old_data_nothing_changes() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("data");
        create(&data_dir, 7_710_267_184_385_916_675, 900);
        keep(&data_dir, RetentionLimits::default()).unwrap();
        create(&data_dir, 7_710_267_184_385_916_999, 5_000);
        assert_eq!(delete_old_data(&data_dir).unwrap(), Some(directory(&data_dir)));
        let old = SystemId::parse("7710267184385916675").unwrap();
        assert!(put_back(&data_dir, &old, RetentionLimits::default()).is_err());
        assert!(data_dir.exists() && unfinished::read_marker(&data_dir).is_none());
    }
}
