//! Files of an earlier cluster on this host. A new cluster must not mix with them.

use std::path::PathBuf;

use pgherd_api::invitation::Invitation;
use pgherd_io::failure::Failure;
use pgherd_io::tls;

use super::files::has_content;
use super::places::Places;

/// What `reset` puts between the name of a file and the time.
pub(super) const SET_ASIDE: &str = ".reset-";

/// Refuses an invitation of another authority than the one that this host has.
pub(super) fn check_invitation(places: &Places, invitation: &Invitation) -> Result<(), Failure> {
    let Ok(own) = tls::read_certificates(&places.ca().display().to_string()) else { return check_without_ca(places) };
    if own.iter().any(|certificate| invitation.is_from(certificate)) {
        return Ok(());
    }
    Err(Failure::new(format!(
        "this host has the files of another cluster than that of the token, or from before its `rotate authority` \
         ({}), so nothing was started. To set them aside, run this, and then join again: {}",
        places.ca().display(),
        places.reset_command()
    )))
}

/// Refuses files that belong to an authority which is gone: neither etcd nor the others would accept a new one.
pub(super) fn check_without_ca(places: &Places) -> Result<(), Failure> {
    let data = (!etcd_files(places).is_empty()).then(|| places.etcd_data());
    let files = [places.servers(), places.etcd(), places.tls().join("node.pem")];
    let left = data.or_else(|| files.into_iter().find(|path| has_content(path)));
    let Some(path) = left.filter(|_| !has_content(&places.ca())) else { return Ok(()) };
    Err(Failure::new(format!(
        "{} is left of an earlier cluster. To set its files aside, run this, and then repeat the command: {}",
        path.display(),
        places.reset_command()
    )))
}

/// What is in use in the directory of etcd. The directory itself says nothing: it may be a mounted disk.
pub(super) fn etcd_files(places: &Places) -> Vec<PathBuf> {
    let is_used = |name: &str| name != "lost+found" && !name.contains(SET_ASIDE);
    let entries = places.etcd_data().read_dir().into_iter().flatten().flatten();
    entries.filter(|entry| is_used(&entry.file_name().to_string_lossy())).map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::files::Writer;
    use crate::setup::reset::Belongings;

    #[test]
    fn each_file_of_a_lost_authority_is_refused() {
        for file in ["etcd/data/member/wal/0", "servers", "etcd.yml", "tls/node.pem"] {
            let dir = tempfile::tempdir().unwrap();
            let places = Places::new(Some(dir.path())).unwrap();
            let write = |name: &str| {
                std::fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
                std::fs::write(dir.path().join(name), "x").unwrap();
            };
            assert!(check_without_ca(&places).is_ok());
            for empty in ["etcd", "etcd/lost+found"] {
                std::fs::create_dir(dir.path().join(empty)).unwrap();
                assert!(check_without_ca(&places).is_ok(), "{empty}");
            }
            write(file);
            assert!(check_without_ca(&places).unwrap_err().to_string().contains("pgherd reset --dir /"), "{file}");
            write("tls/ca.pem");
            assert!(check_without_ca(&places).is_ok(), "{file}: an interrupted call continues");
        }
    }

    /// A link stands for a mount point, which only root could make.
    #[test]
    fn a_reset_frees_the_disk_of_etcd_and_leaves_it_in_place() {
        let (dir, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let places = Places::new(Some(dir.path())).unwrap();
        std::os::unix::fs::symlink(&disk, places.etcd_data()).unwrap();
        std::fs::create_dir(disk.path().join("data")).unwrap();
        assert!(check_without_ca(&places).is_err());
        Belongings::find(&places, &[]).set_aside(".reset-1", &Writer { user: None, is_dry_run: false }).unwrap();
        assert!(places.etcd_data().join("data.reset-1").exists() && check_without_ca(&places).is_ok());
        assert!(Belongings::find(&places, &[]).paths.is_empty());
    }
}
