//! The repository for backups, and what it has of a cluster before this host is set up.

use std::error::Error as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Map, Value, json};
use tokio::time::Instant;

use pgherd_agent::commands::cli::InitArgs;
use pgherd_api::invitation::JoinAnswer;
use pgherd_cluster::citus::COORDINATOR;
use pgherd_cluster::printable;
use pgherd_config::backup::{presence_file, shell_quote};
use pgherd_config::citus::stanza_of;
use pgherd_config::new_member::{OWN_ROLES, add_backups};
use pgherd_config::repository::Repository;
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_io::distribution::Software;
use pgherd_io::failure::Failure;
use pgherd_io::random;
use pgherd_io::repository::RepositoryFiles;

use super::files::Writer;
use super::places::Places;
use super::{bucket, output, say};

/// A member that has shown itself longer ago does not run, even if its clock is wrong by a time zone. In seconds.
const LONG_AGO: u64 = 86_400;

/// How long the leader of a new cluster may take to prepare its repository.
const STANZA_SECONDS: u32 = 10;

/// How late an agent may be when it shows itself.
const PRESENCE_MARGIN: Duration = Duration::from_secs(10);

/// The first version of pgBackRest that knows each major version of PostgreSQL.
const FIRST_VERSIONS: [(u32, &str); 4] = [(16, "2.46"), (17, "2.52"), (18, "2.55"), (19, "2.59.1")];

/// The repository that `--backup` names.
pub(super) struct BackupPlace {
    pub(super) repository: Repository,
    /// The section `backup`, with the keys of a bucket.
    section: Map<String, Value>,
}

impl BackupPlace {
    /// Checks that this host can write there. `None`: the option is not given.
    pub(super) async fn check(args: &InitArgs, writer: &Writer) -> Result<Option<Self>, Failure> {
        let Some(option) = &args.backup else { return Ok(None) };
        let failed = |why: String| unusable(option.display()).because(why);
        let setting = match bucket::named(option) {
            Some((name, path)) => bucket::setting(name, &path, |name| std::env::var(name).ok()).map_err(failed)?,
            None => json!(repository(option, writer)?.display().to_string()),
        };
        let section = Map::from_iter([("engine".to_owned(), json!("pgbackrest")), ("repository".to_owned(), setting)]);
        let repository = Repository::of_section(&section).map_err(|error| failed(error.to_string()))?;
        if repository.directory().is_none() {
            program_version().map_err(failed)?;
            let (files, trial) =
                (RepositoryFiles::open(&repository).map_err(failed)?, format!("trial-{}", random::short_id()));
            let refused = |why| failed(format!("{why}; check that the bucket exists, and the variables AWS_…"));
            files.write(&trial, Vec::new()).await.map_err(refused)?;
            files.delete(&trial).await.map_err(refused)?;
        }
        Ok(Some(Self { repository, section }))
    }

    /// Whether `--backup` names the place of this setting `backup.repository`.
    pub(super) fn is_same(option: &Path, setting: &Value) -> bool {
        match bucket::named(option) {
            Some((name, path)) => setting["bucket"] == name && setting["path"] == path,
            None => std::path::absolute(option).ok() == setting.as_str().map(PathBuf::from),
        }
    }

    /// Writes the files that the section `backup` names, and adds that to a member's configuration.
    pub(super) fn add_to(
        mut self,
        document: &mut Map<String, Value>,
        args: &InitArgs,
        places: &Places,
        writer: &Writer,
    ) -> Result<(), Failure> {
        // A second site also gets the files of the first one.
        let site = args.host.site.as_ref().map(|site| format!("_{}", site.replace('/', "_"))).unwrap_or_default();
        let prefix = places.config.join(Places::secrets(&args.cluster)).join(format!("bucket{site}"));
        bucket::write_files(&mut self.section["repository"], &prefix, writer)?;
        add_backups(document, self.section.into());
        Ok(())
    }
}

fn unusable(place: impl std::fmt::Display) -> Failure {
    Failure::new(format!("{place} cannot be used for backups"))
}

/// `None`: there is no such file. A directory is read as the user of PostgreSQL: root may have no rights on a network
/// file system.
async fn read_file(repository: &Repository, path: &str, writer: &Writer) -> Result<Option<String>, Failure> {
    if let Some(directory) = repository.directory() {
        return Ok(output(writer.command(Path::new("cat")).arg(format!("{directory}/{path}")), "").ok());
    }
    let failed = |why: String| unusable(repository).because(why);
    let bytes = RepositoryFiles::open(repository).map_err(failed)?.read(path).await.map_err(failed)?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

/// A stanza of pgBackRest.
pub(super) struct Backups<'a> {
    repository: &'a Repository,
    cluster: &'a str,
    /// Its file `backup.info`; empty if there is none.
    info: String,
    /// Its [`presence_file`]; empty if there is none.
    presence: String,
}

impl<'a> Backups<'a> {
    pub(super) async fn read(repository: &'a Repository, cluster: &'a str, writer: &Writer) -> Result<Self, Failure> {
        let info = read_file(repository, &format!("backup/{cluster}/backup.info"), writer).await?;
        let presence = read_file(repository, &presence_file("", cluster), writer).await?;
        Ok(Self { repository, cluster, info: info.unwrap_or_default(), presence: presence.unwrap_or_default() })
    }

    pub(super) fn exist(&self) -> bool {
        !self.info.is_empty()
    }

    /// The entries of a section, whose values are JSON.
    fn entries(&self, section: &str) -> Vec<(&str, Value)> {
        let lines = self.info.lines().skip_while(|line| *line != section).skip(1);
        let entries = lines.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once('='));
        entries.filter_map(|(key, value)| Some((key, serde_json::from_str(value).ok()?))).collect()
    }

    fn value(&self, key: &str) -> Option<&str> {
        Some(self.info.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='))?.trim().trim_matches('"'))
    }

    /// The major version of PostgreSQL that restores them: the last one with a backup. Each upgrade, also one back,
    /// adds an entry to the history. Fails if there is no backup.
    pub(super) fn major(&self) -> Result<u32, Failure> {
        let (repository, cluster) = (self.repository, self.cluster);
        let (backups, history) = (self.entries("[backup:current]"), self.entries("[db:history]"));
        let has_backup = |id: &str| backups.iter().any(|(_, backup)| backup["db-id"].as_u64() == id.parse().ok());
        let saved = Vec::from_iter(history.iter().filter(|(id, _)| has_backup(id)).map(|(_, it)| &it["db-system-id"]));
        let usable = history.iter().filter(|(_, it)| saved.contains(&&it["db-system-id"]));
        let major = usable.max_by_key(|(id, _)| id.parse::<u32>().ok()).and_then(|(_, it)| it["db-version"].as_str());
        if let Some((old, new)) = major.zip(self.value("db-version")).filter(|(old, new)| old != new) {
            say(&format!(
                "Warning: PostgreSQL {new} has no backup yet, so {cluster} returns with {old}, and without the commits \
                 after that upgrade"
            ));
        }
        major.and_then(|text| text.parse().ok()).ok_or_else(|| {
            let mount = if repository.directory().is_some() { "see whether it is mounted; " } else { "" };
            Failure::new(format!(
                "{repository} has no backup of a cluster {cluster}; {mount}the names are in {repository}/backup"
            ))
        })
    }

    /// Refuses while an agent uses these backups: two clusters would write to one archive.
    pub(super) async fn check_abandoned(&self, writer: &Writer) -> Result<(), Failure> {
        let file = presence_file("", self.cluster);
        let read = || read_file(self.repository, &file, writer);
        let Some(before) = read().await? else { return Ok(()) };
        let written = before.split(' ').next().and_then(|seconds| seconds.parse::<u64>().ok());
        if written.is_some_and(|at| SystemClock.since_epoch().as_secs().saturating_sub(at) > LONG_AGO) {
            return Ok(());
        }
        let (cluster, limit) = (self.cluster, self.repository.presence_interval() + PRESENCE_MARGIN);
        say(&format!("Watching the backups for {} s, to see that no host of {cluster} runs", limit.as_secs()));
        let began = Instant::now();
        while began.elapsed() < limit {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if let Some((_, member)) =
                read().await?.filter(|now| *now != before).as_ref().and_then(|it| it.split_once(' '))
            {
                return Err(Failure::new(format!(
                    "{cluster} still runs on {}, and a second cluster would spoil its backups. Run there: `pgherdctl \
                     invite` to add this host, `pgherdctl explain` if it does not work, or `pgherd reset --force` to \
                     give it up. For a copy with another name, see: pgherdctl clone --help",
                    printable::line(member.lines().next().unwrap_or_default())
                )));
            }
        }
        Ok(())
    }

    /// Whether the agents had roles of their own, because `init` had taken over an existing server.
    pub(super) fn has_own_roles(&self) -> bool {
        self.presence.lines().nth(1) == Some(OWN_ROLES[0].1)
    }

    /// Refuses a stanza of another server than that with `system_id`.
    pub(super) fn check_owner(&self, system_id: Option<u64>) -> Result<(), Failure> {
        if self.value("db-system-id").is_none_or(|owner| system_id.is_some_and(|id| id.to_string() == owner)) {
            return Ok(());
        }
        Err(Failure::new(format!(
            "{} has backups of another cluster {}, so no new one is created beside them. Choose another name or \
             directory. If all hosts of that cluster are lost, add --restore to bring it back",
            self.repository, self.cluster
        )))
    }
}

/// The directory for backups. It is not created: a missing one may be a file system that is not mounted.
pub(super) fn repository(directory: &Path, writer: &Writer) -> Result<PathBuf, Failure> {
    let failed = || unusable(directory.display());
    let path = std::path::absolute(directory).map_err(|error| failed().because(error))?;
    if !path.is_dir() {
        let why = "it is no directory; create or mount it, for the user that runs PostgreSQL, or name a bucket as \
                   s3://BUCKET/PATH";
        return Err(failed().because(why));
    }
    const WRITE: &str = r#"file=$(mktemp -p "$1") && rm "$file""#;
    output(writer.command(Path::new("sh")).args(["-c", WRITE, "sh"]).arg(&path), "").map_err(|_| {
        let user = writer.user.as_ref().map_or("$USER", |user| &user.name);
        failed().because(format!(
            "the user of PostgreSQL cannot write there; run: chown {user}: {}",
            shell_quote(&path.to_string_lossy())
        ))
    })?;
    program_version().map(|_| path).map_err(|why| failed().because(why))
}

/// What `pgbackrest version` prints.
fn program_version() -> Result<Vec<u8>, String> {
    let ran = std::process::Command::new("pgbackrest").arg("version").output();
    ran.map(|ran| ran.stdout).map_err(|error| format!("pgbackrest: {error}; {}", Software::Pgbackrest.advice()))
}

/// Fails if this host has no pgBackRest that knows this major version of PostgreSQL.
pub(super) fn check_program(major: u32) -> Result<(), String> {
    check_version(&program_version()?, major)
}

/// Refuses a pgBackRest that would neither archive WAL nor make a backup. `printed`: the output of its command
/// `version`. An output without a number passes, because the program may be a wrapper.
pub(super) fn check_version(printed: &[u8], major: u32) -> Result<(), String> {
    let numbers = |text: &str| Vec::from_iter(text.split(['.', 'd']).map_while(|part| part.parse::<u32>().ok()));
    let printed = String::from_utf8_lossy(printed);
    let found = printed.trim().trim_start_matches("pgBackRest ");
    match FIRST_VERSIONS.iter().rfind(|(of, _)| *of <= major) {
        Some((_, first)) if !numbers(found).is_empty() && numbers(found) < numbers(first) => Err(format!(
            "pgBackRest {} does not know PostgreSQL {major}; install pgBackRest {first} or later, which the package \
             repositories of postgresql.org have",
            printable::line(found)
        )),
        Some(_) | None => Ok(()),
    }
}

/// Warns if this host cannot continue the cluster's backups. It may join all the same: a cluster that has
/// lost their directory must still be able to get a standby.
pub(super) async fn warn_unless_shared(answer: &JoinAnswer, major: u32, writer: &Writer) {
    let setting = |key: &str| answer.document.get("backup")?.get(key)?.as_str();
    let warn = |why| say(&format!("Warning: as the leader, this host could not continue the backups: {why}"));
    let has_usual_program = setting("engine") == Some("pgbackrest") && setting("program").is_none();
    if has_usual_program && let Err(why) = check_program(major) {
        return warn(why);
    }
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
    checked.await.unwrap_or_else(warn);
}

#[cfg(test)]
mod tests {
    use super::*;

    const STANZA: &str = "[db]\ndb-id=1\ndb-system-id=7\ndb-version=\"17\"\n";

    fn backups(info: &str) -> Backups<'static> {
        static ANY: Repository = Repository::Directory(String::new());
        Backups { repository: &ANY, cluster: "demo", info: info.to_owned(), presence: String::new() }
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
    fn pgbackrest_must_know_the_version_of_the_server() {
        for (printed, major, needed) in [
            ("pgBackRest 2.45\n", 15, None),
            ("pgBackRest 2.45\n", 16, Some("2.46")),
            ("pgBackRest 2.46\n", 16, None),
            ("pgBackRest 2.54.2\n", 18, Some("2.55")),
            ("pgBackRest 2.55dev\n", 18, None),
            ("pgBackRest 2.59.0\n", 19, Some("2.59.1")),
            ("pgBackRest 2.100.0\n", 19, None),
            ("pgBackRest 2.55.1\n", 20, Some("2.59.1")),
            ("", 18, None),
        ] {
            let refusal = check_version(printed.as_bytes(), major).err();
            let named = refusal.as_ref().and_then(|text| text.split("install pgBackRest ").nth(1)?.split(' ').next());
            assert_eq!(named, needed, "{printed}, {major}");
        }
    }

    #[test]
    fn the_presence_file_of_an_earlier_agent_names_no_roles() {
        for (presence, expected) in [("7 pgherd\n", false), ("7 a\npostgres\n", false), ("7 a\npgherd\n", true)] {
            assert_eq!(Backups { presence: presence.to_owned(), ..backups(STANZA) }.has_own_roles(), expected);
        }
    }

    #[test]
    fn only_a_stanza_with_a_backup_is_restored() {
        // The versions in their order, the entries with a backup, and the version that is restored.
        for (versions, saved, major) in
            [(&[17][..], &[1][..], 17), (&[15, 17], &[1], 15), (&[15, 17], &[1, 2], 17), (&[15, 17, 15], &[1, 2], 15)]
        {
            let saved = String::from_iter(saved.iter().map(|id| format!("b{id}={}\n", json!({"db-id": id}))));
            let entry =
                |(id, it): (u32, &u32)| format!("{id}={}\n", json!({"db-system-id": it, "db-version": it.to_string()}));
            let history = String::from_iter((1..).zip(versions).map(entry));
            let info = format!("[backup:current]\n{saved}\n{STANZA}\n[db:history]\n{history}");
            assert_eq!(backups(&info).major().unwrap(), major, "{info}");
        }
        assert!(backups(STANZA).major().is_err() && backups("").major().is_err());
    }
}
