//! The backups that a repository has of a cluster before `init` creates it.

use std::path::Path;

use crate::io::failure::Failure;

use super::files::Writer;
use super::output;

/// A stanza of pgBackRest.
pub(super) struct Backups<'a> {
    repository: &'a Path,
    cluster: &'a str,
    /// Its file `backup.info`; empty if there is none.
    info: String,
}

impl<'a> Backups<'a> {
    /// Reads as the user of PostgreSQL: root may have no rights on a network file system.
    pub(super) fn read(repository: &'a Path, cluster: &'a str, writer: &Writer) -> Self {
        let file = repository.join("backup").join(cluster).join("backup.info");
        Self { repository, cluster, info: output(writer.command(Path::new("cat")).arg(file), "").unwrap_or_default() }
    }

    fn value(&self, key: &str) -> Option<&str> {
        Some(self.info.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='))?.trim().trim_matches('"'))
    }

    /// The major version of PostgreSQL that restores them. Fails if there is no backup.
    pub(super) fn major(&self) -> Result<u32, Failure> {
        let major = self.value("db-version").filter(|_| self.info.contains("[backup:current]"));
        major.and_then(|text| text.parse().ok()).ok_or_else(|| {
            let (repository, cluster) = (self.repository.display(), self.cluster);
            Failure::new(format!(
                "{repository} has no backup of a cluster {cluster}; see whether it is mounted, and for the names: ls \
                 {repository}/backup"
            ))
        })
    }

    /// Refuses a stanza of another server than that with `system_id`.
    pub(super) fn check_owner(&self, system_id: Option<u64>) -> Result<(), Failure> {
        if self.value("db-system-id").is_none_or(|owner| system_id.is_some_and(|id| id.to_string() == owner)) {
            return Ok(());
        }
        Err(Failure::new(format!(
            "{} has backups of another cluster {}, so no new one is created beside them. Choose another name or \
             directory. If all hosts of that cluster are lost, add --restore to bring it back",
            self.repository.display(),
            self.cluster
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STANZA: &str = "[db]\ndb-id=1\ndb-system-id=7\ndb-version=\"17\"\n";

    fn backups(info: &str) -> Backups<'static> {
        Backups { repository: Path::new("/b"), cluster: "demo", info: info.to_owned() }
    }

    #[test]
    fn only_the_server_of_the_backups_may_use_their_stanza() {
        for (info, system_id, is_accepted) in
            [("", None, true), (STANZA, Some(7), true), (STANZA, Some(8), false), (STANZA, None, false)]
        {
            assert_eq!(backups(info).check_owner(system_id).is_ok(), is_accepted, "{system_id:?}");
        }
    }

    #[test]
    fn only_a_stanza_with_a_backup_is_restored() {
        assert_eq!(backups(&format!("[backup:current]\nx={{}}\n{STANZA}")).major().unwrap(), 17);
        assert!(backups(STANZA).major().is_err() && backups("").major().is_err());
    }
}
