//! Prevents a restored server from using the tablespaces of the cluster from whose backup it is made.
//!
//! A backup has its tablespaces in the directories of the original server, and WAL replay creates later ones there,
//! too. If that server runs on this host, both would write to the same files.
//!
//! [`check`] refuses what is known in advance. It cannot know which tablespaces the WAL will create: the original
//! server may create one at any time. Therefore [`forbid_new`] makes the replay itself fail. PostgreSQL links a new
//! tablespace in `pg_tblspc` before it writes data there, and it cannot do so if that directory is write-protected.
//! (Minor versions from before November 2021 first delete what they find in the tablespace. Only the checks in advance
//! protect from them.)

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use pgherd_cluster::SystemId;

use crate::PgError;
use crate::data::control_data::read_control_head;
use crate::data::data_dir_removal;
use crate::processes::process_tree;
use crate::processes::server_processes::program_of_server;

/// The directory with the links to the tablespaces.
const LINKS: &str = "pg_tblspc";

/// The owner's permission to write.
const WRITE: u32 = 0o200;

/// Makes WAL replay fail where it would create a tablespace. Blocks.
pub(crate) fn forbid_new(data_dir: &Path) -> Result<(), PgError> {
    let links = data_dir.join(LINKS);
    let mode = fs::metadata(&links).map(|metadata| metadata.permissions().mode());
    let changed = mode.and_then(|mode| fs::set_permissions(&links, fs::Permissions::from_mode(mode & !WRITE)));
    changed.map_err(|source| PgError::Io { path: links.display().to_string(), source })
}

/// Reverts [`forbid_new`]. Does nothing if it was not called for this directory, or if that cannot be read. Blocks.
///
/// # Errors
///
/// Fails if the permissions cannot be changed, or if a link cannot be removed.
pub(crate) fn allow_new(data_dir: &Path) -> Result<(), PgError> {
    let links = data_dir.join(LINKS);
    let failed = |source| PgError::Io { path: links.display().to_string(), source };
    // A damaged data directory must not fail here: this is called before it is replaced.
    let Ok(mode) = fs::metadata(&links).map(|metadata| metadata.permissions().mode()) else { return Ok(()) };
    if mode & WRITE != 0 {
        return Ok(());
    }
    fs::set_permissions(&links, fs::Permissions::from_mode(mode | WRITE)).map_err(failed)?;
    // When replay drops a tablespace, it removes the directory of this version, but could not remove the link.
    let is_version = |entry: fs::DirEntry| entry.file_name().to_string_lossy().starts_with("PG_");
    for link in data_dir_removal::tablespace_links(data_dir) {
        let is_dropped = match fs::read_dir(&link) {
            Ok(mut entries) => !entries.any(|entry| entry.is_ok_and(is_version)),
            // With another error, for example of the disk, there may be data.
            Err(error) => error.kind() == ErrorKind::NotFound,
        };
        if is_dropped {
            fs::remove_file(&link).map_err(failed)?;
        }
    }
    Ok(())
}

/// Checks that no server of the cluster `source` runs on this host with tablespaces. `None`: the backups do not say to
/// which cluster they belong, so it could be any server. Returns whether one runs without tablespaces. Blocks.
///
/// # Errors
///
/// Fails with the directories of such a server.
pub(crate) fn check(source: Option<&SystemId>) -> Result<bool, PgError> {
    let servers = process_tree::processes().into_iter().filter(|process| program_of_server(process.pid).is_some());
    let directories = servers.filter_map(|server| fs::read_link(format!("/proc/{}/cwd", server.pid)).ok());
    check_servers(&directories.collect(), source)
}

fn check_servers(data_dirs: &BTreeSet<PathBuf>, source: Option<&SystemId>) -> Result<bool, PgError> {
    let id = |data_dir: &Path| read_control_head(data_dir).and_then(|head| head.system_id);
    let may_be_source = |data_dir: &&PathBuf| source.is_none() || id(data_dir).as_ref() == source;
    let found: Vec<&PathBuf> = data_dirs.iter().filter(may_be_source).collect();
    for data_dir in &found {
        if let Some(space) = data_dir_removal::tablespaces(data_dir).first() {
            return Err(PgError::Refused(format!(
                "the server in {} has a tablespace in {space}, and the new cluster would write to the same files; \
                 start the new cluster on another host",
                data_dir.display()
            )));
        }
    }
    Ok(!found.is_empty())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_tablespaces_of_the_source_are_a_reason() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("data");
        for directory in ["data/global", "data/pg_tblspc", "space"] {
            fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        // The system identifier, and the state "in production".
        let control = [7_721_674_780_735_462_635_u64.to_ne_bytes().as_slice(), &[0; 8], &6_u32.to_ne_bytes()].concat();
        fs::write(data_dir.join("global/pg_control"), control).unwrap();
        let check = |id: Option<&str>| {
            let id = id.and_then(SystemId::parse);
            check_servers(&BTreeSet::from([data_dir.clone()]), id.as_ref()).ok()
        };
        let (source, other) = (Some("7721674780735462635"), Some("7721674780735462636"));
        assert_eq!([source, None, other].map(check), [Some(true), Some(true), Some(false)], "no tablespace");
        symlink(root.path().join("space"), data_dir.join("pg_tblspc/16385")).unwrap();
        assert_eq!([source, None, other].map(check), [None, None, Some(false)]);
    }

    #[test]
    fn links_of_dropped_tablespaces_are_removed_when_new_ones_are_allowed_again() {
        let root = tempfile::tempdir().unwrap();
        let [data_dir, links] = ["data", "data/pg_tblspc"].map(|name| root.path().join(name));
        allow_new(&data_dir).unwrap();
        fs::write(&data_dir, "").unwrap();
        allow_new(&data_dir).expect("it is no directory, and can still be replaced");
        fs::remove_file(&data_dir).unwrap();
        fs::create_dir_all(&links).unwrap();
        fs::set_permissions(&links, fs::Permissions::from_mode(0o750)).unwrap();
        for (oid, directory) in [("1", "kept/PG_15_202209061"), ("2", "dropped")] {
            fs::create_dir_all(root.path().join(directory)).unwrap();
            symlink(root.path().join(directory.split('/').next().unwrap()), links.join(oid)).unwrap();
        }
        // Reading this one fails with another error than for a missing directory.
        symlink(links.join("3"), links.join("3")).unwrap();
        let mode = || fs::metadata(&links).unwrap().permissions().mode() & 0o777;
        allow_new(&data_dir).unwrap();
        assert_eq!(fs::read_dir(&links).unwrap().count(), 3, "it was not forbidden");
        forbid_new(&data_dir).unwrap();
        assert_eq!(mode(), 0o550);
        allow_new(&data_dir).unwrap();
        assert_eq!(mode(), 0o750);
        let is_left = |oid: &str| fs::symlink_metadata(links.join(oid)).is_ok();
        assert_eq!(["1", "2", "3"].map(is_left), [true, false, true]);
    }
}
