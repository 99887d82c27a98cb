//! The directory for backups, and what it has of a cluster before this host is set up.

use std::error::Error as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgherd_api::invitation::JoinAnswer;
use pgherd_cluster::citus::COORDINATOR;
use pgherd_cluster::printable;
use pgherd_config::backup::{PRESENCE_INTERVAL, presence_file, shell_quote};
use pgherd_config::citus::stanza_of;
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_io::distribution::Software;
use pgherd_io::failure::Failure;

use super::files::Writer;
use super::{output, say};

/// A member that has shown itself longer ago does not run, even if its clock is wrong by a time zone. In seconds.
const LONG_AGO: u64 = 86_400;

/// How long the leader of a new cluster may take to prepare its repository.
const STANZA_SECONDS: u32 = 10;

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

    /// Refuses while an agent uses these backups: two clusters would write to one archive.
    pub(super) async fn check_abandoned(&self, writer: &Writer) -> Result<(), Failure> {
        let file = presence_file(&self.repository.to_string_lossy(), self.cluster);
        let read = || output(writer.command(Path::new("cat")).arg(&file), "").ok();
        let Some(before) = read() else { return Ok(()) };
        let written = before.split(' ').next().and_then(|seconds| seconds.parse::<u64>().ok());
        if written.is_some_and(|at| SystemClock.since_epoch().as_secs().saturating_sub(at) > LONG_AGO) {
            return Ok(());
        }
        let (cluster, limit) = (self.cluster, 3 * PRESENCE_INTERVAL.as_secs());
        say(&format!("Watching the backups for {limit} s, to see that no host of {cluster} runs"));
        for _ in 0..limit {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if let Some((_, member)) = read().filter(|now| *now != before).as_ref().and_then(|it| it.split_once(' ')) {
                return Err(Failure::new(format!(
                    "{cluster} still runs on {}, and a second cluster would spoil its backups. Run there: `pgherdctl \
                     invite` to add this host, `pgherdctl explain` if it does not work, or `pgherd reset --force` to \
                     give it up. For a copy with another name, see: pgherdctl clone --help",
                    printable::line(member.trim())
                )));
            }
        }
        Ok(())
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

/// The directory for backups. It is not created: a missing one may be a file system that is not mounted.
pub(super) fn repository(directory: &Path, writer: &Writer) -> Result<PathBuf, Failure> {
    let failed = || Failure::new(format!("{} cannot be used for backups", directory.display()));
    let path = std::path::absolute(directory).map_err(|error| failed().because(error))?;
    if !path.is_dir() {
        return Err(failed().because("it is no directory; create or mount it, for the user that runs PostgreSQL"));
    }
    const WRITE: &str = r#"file=$(mktemp -p "$1") && rm "$file""#;
    output(writer.command(Path::new("sh")).args(["-c", WRITE, "sh"]).arg(&path), "").map_err(|_| {
        let user = writer.user.as_ref().map_or("$USER", |user| &user.name);
        failed().because(format!(
            "the user of PostgreSQL cannot write there; run: chown {user}: {}",
            shell_quote(&path.to_string_lossy())
        ))
    })?;
    let ran = std::process::Command::new("pgbackrest").arg("version").output();
    ran.map(|_| path)
        .map_err(|error| failed().because(format!("pgbackrest: {error}; {}", Software::Pgbackrest.advice())))
}

/// Warns if this host cannot use the directory with the cluster's backups. It may join all the same: a cluster that has
/// lost that directory must still be able to get a standby.
pub(super) async fn warn_unless_shared(answer: &JoinAnswer, writer: &Writer) {
    let setting = |key: &str| answer.document.get("backup")?.get(key)?.as_str();
    let Some(directory) = setting("repository").map(Path::new) else { return };
    // A new group has no backups yet.
    let usual = if answer.group.is_some() { stanza_of(&answer.scope, COORDINATOR) } else { answer.scope.clone() };
    let file = directory.join("backup").join(setting("stanza").unwrap_or(&usual)).join("backup.info");
    let checked = async {
        repository(directory, writer)
            .map_err(|error| format!("{error}: {}", error.source().map(ToString::to_string).unwrap_or_default()))?;
        for _ in 0..STANZA_SECONDS {
            if answer.is_standby_cluster || output(writer.command(Path::new("test")).arg("-r").arg(&file), "").is_ok() {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        Err(format!(
            "{} does not have the cluster's backups; mount the one that {} has",
            directory.display(),
            answer.name
        ))
    };
    if let Err(why) = checked.await {
        say(&format!("Warning: as the leader, this host could not continue the backups: {why}"));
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
