//! Files of an earlier cluster on this host. A new cluster must not mix with them.

use std::path::Path;

use pgherd_api::invitation::Invitation;
use pgherd_io::failure::Failure;
use pgherd_io::tls;

use super::files::has_content;
use super::places::Places;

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
    let paths = [places.etcd_data(), places.servers(), places.etcd(), places.tls().join("node.pem")];
    let Some(path) = paths.iter().find(|path| is_used(path)).filter(|_| !has_content(&places.ca())) else {
        return Ok(());
    };
    Err(Failure::new(format!(
        "{} is left of an earlier cluster. To set its files aside, run this, and then repeat the command: {}",
        path.display(),
        places.reset_command()
    )))
}

/// An empty directory is not used: the operator may have mounted a new disk there.
fn is_used(path: &Path) -> bool {
    match path.read_dir() {
        Ok(mut entries) => !entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")),
        Err(_) => has_content(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
