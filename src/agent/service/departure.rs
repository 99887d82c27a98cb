//! The note that this member has left its cluster. As long as it exists, the agent ends at once when a boot, systemd or
//! a container starts it.
//!
//! It is in the data directory, because every installation has one that the agent can write to and that outlives a
//! container. A new, empty data directory has no note, so a replaced host joins without further steps. The note names
//! the member: copies of the data directory contain it, too, and must not keep other members off.

use std::fs;
use std::io;
use std::path::Path;

use pgherd_config::etcd_servers::ServerList;
use pgherd_config::{DcsConfig, LocalConfig};
use pgherd_io::files;

/// File name in the data directory.
pub const FILE: &str = "pgherd.left";

/// A member of a cluster.
#[derive(Clone, Copy)]
pub(crate) struct Membership<'a> {
    /// The member's name.
    pub(crate) name: &'a str,
    /// The cluster's name.
    pub(crate) scope: &'a str,
}

impl Membership<'_> {
    fn left(self) -> String {
        format!("Member {} has left cluster {}. ", self.name, self.scope)
    }
}

/// Whether there is such a note about this member.
pub(crate) fn is_noted(dir: &Path, member: Membership<'_>) -> bool {
    fs::read_to_string(dir.join(FILE)).is_ok_and(|text| text.starts_with(&member.left()))
}

/// Whether there is such a note about the member with this configuration.
pub fn has_left(dir: &Path, local: &LocalConfig) -> bool {
    is_noted(dir, Membership { name: &local.name, scope: &local.scope })
}

/// What to tell the operator if the service of the cluster's own etcd has found that this host was removed.
pub(crate) fn removal_of_host(local: &LocalConfig) -> Option<String> {
    let DcsConfig::Etcd3(etcd) = &local.dcs else { return None };
    let list = ServerList::read(&files::read_small(Path::new(etcd.hosts_file.as_ref()?)).ok()?);
    let scope = &local.scope;
    list.is_removed.then(|| {
        format!(
            "This host was removed from cluster {scope}. Its data are kept. To let it return, run the line that \
             `pgherdctl invite {scope}` prints on a member"
        )
    })
}

/// Writes the note, also if the member has no data yet.
pub(crate) fn note(dir: &Path, member: Membership<'_>) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    files::replace(&dir.join(FILE), (explain(dir, member) + "\n").as_bytes(), 0o600)
}

/// Says that the member has left, and how it can return.
pub(crate) fn explain(dir: &Path, member: Membership<'_>) -> String {
    member.left() + &how_to_return(dir)
}

/// Says how a member can return.
pub(crate) fn how_to_return(dir: &Path) -> String {
    format!("Its data are kept. To let it return, delete {} and start its agent again", dir.join(FILE).display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_note_keeps_only_its_own_member_off_and_says_how_to_return() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("data");
        let member = Membership { name: "node1", scope: "demo" };
        assert!(!is_noted(&dir, member));
        note(&dir, member).unwrap();
        assert!(is_noted(&dir, member));
        // A replica that was copied from this directory.
        for name in ["node2", "node", "node10"] {
            assert!(!is_noted(&dir, Membership { name, ..member }), "{name}");
        }
        assert!(!is_noted(&dir, Membership { scope: "other", ..member }));
        let text = fs::read_to_string(dir.join(FILE)).unwrap();
        let advice = format!("delete {} and start", dir.join("pgherd.left").display());
        assert!(text.contains(&advice), "{text}");
    }

    #[test]
    fn what_releases_have_stored_opens_whole() {
        let dir = tempfile::tempdir().unwrap();
        for text in pgherd_testing::released::texts(FILE) {
            fs::write(dir.path().join(FILE), &text).unwrap();
            let name = text.split(' ').nth(1).unwrap();
            assert!(is_noted(dir.path(), Membership { name, scope: "demo" }), "{text}");
        }
    }
}
