//! Backups. Section `backup` of a member's file configures the repository and the engine, which is pgBackRest or the
//! operator's commands; key `backup` of the dynamic configuration the schedule and the retention. Patroni ignores both.

use std::collections::BTreeMap;
use std::time::Duration;

use cronexpr::{Crontab, FallbackTimezoneOption, ParseOptions, parse_crontab_with};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use pgherd_cluster::SystemId;
use pgherd_cluster::backup::{BackupKind, BackupServer};

use super::merge::text;
use super::reader::Section;
use super::secret::Secret;

mod commands;
mod server;

pub use commands::{BackupCommands, CommandTemplate};
pub use server::BackupServerConfig;

/// Name of the replica creation method and of the bootstrap method that restore a backup.
pub const BACKUP_METHOD: &str = "backup";

/// The setting of that bootstrap method with which it may end at a gap in the archive.
pub const ACCEPT_LOSS: &str = "accept_loss";

/// The field of `bootstrap.backup` with a timeline that the cluster is known to have been on.
pub const VIA_TIMELINE: &str = "via_timeline";

/// How often each agent rewrites the [`presence_file`] in a directory.
pub const PRESENCE_INTERVAL: Duration = Duration::from_secs(5);

/// The file in a repository with the time, in seconds since the epoch, and the name of a member that ran then.
/// Its second line, which earlier agents do not write, is the name of the agents' superuser.
pub fn presence_file(repository: &str, stanza: &str) -> String {
    format!("{repository}/backup/{stanza}/pgherd.running")
}

/// The beginning of the name of a file beside the [`presence_file`]; the number of a timeline follows. The leader
/// rewrites the file of its timeline.
pub fn timeline_mark_prefix(cluster: &SystemId) -> String {
    format!("pgherd.timeline-{cluster}-")
}

/// Options of pgBackRest that pgherd sets itself.
const RESERVED_OPTIONS: [&str; 9] = [
    "config",
    "lock-path",
    "log-level-console",
    "log-level-file",
    "log-level-stderr",
    "output",
    "repo1-cipher-pass",
    "spool-path",
    "stanza",
];

/// The name of this cluster in the repository, and the engine: the program that writes to the repository.
#[derive(Clone, Debug, PartialEq)]
pub struct BackupConfig {
    /// Name of the cluster in the repository; by default the scope, followed by the group if there is one.
    pub stanza: String,
    /// The engine.
    pub engine: BackupEngine,
}

/// The engine with its settings.
#[derive(Clone, Debug, PartialEq)]
pub enum BackupEngine {
    /// pgBackRest, which pgherd configures.
    PgBackRest(PgBackRestConfig),
    /// Commands of the operator.
    Commands(Box<BackupCommands>),
}

/// The settings of pgBackRest.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(any(test, feature = "testing"), derive(Default))]
pub struct PgBackRestConfig {
    /// The program, as a path or as a name to search for in `PATH`.
    pub program: String,
    /// Options for the configuration file of pgBackRest. Some are credentials of an object store.
    pub options: BTreeMap<String, Secret>,
    /// File with the passphrase that encrypts the repository.
    pub encryption_key_file: Option<String>,
    /// The server for the other members. `None`: the leader reads its own files.
    pub server: Option<Box<BackupServerConfig>>,
}

impl BackupConfig {
    /// `None` when no engine is configured, or when the section is invalid; in that case a finding describes the
    /// problem.
    pub(super) fn read(section: &Section<'_>, usual_stanza: &str) -> Option<Self> {
        section.map()?;
        let engine = match section.text("engine").as_deref() {
            Some("pgbackrest") => BackupEngine::PgBackRest(PgBackRestConfig::read(section)?),
            Some("command") => BackupEngine::Commands(Box::new(BackupCommands::read(section)?)),
            Some("none") => return None,
            Some(other) => {
                let message =
                    format!("backup.engine {other} is unknown; use pgbackrest or command. No backups are made");
                section.warn("engine", message);
                return None;
            }
            None => {
                section.warn("engine", "backup.engine is missing; add `engine: pgbackrest`. No backups are made");
                return None;
            }
        };
        Some(Self { stanza: section.text("stanza").unwrap_or_else(|| usual_stanza.to_owned()), engine })
    }

    /// The settings of pgBackRest. `None`: the engine is another one.
    pub fn pgbackrest(&self) -> Option<&PgBackRestConfig> {
        match &self.engine {
            BackupEngine::PgBackRest(engine) => Some(engine),
            BackupEngine::Commands(_) => None,
        }
    }

    /// The operator's commands. `None`: the engine is another one.
    pub fn commands(&self) -> Option<&BackupCommands> {
        match &self.engine {
            BackupEngine::Commands(commands) => Some(commands),
            BackupEngine::PgBackRest(_) => None,
        }
    }

    /// The settings of pgBackRest's server. `None`: this member reads no other one for a backup, nor is it read.
    pub fn server(&self) -> Option<&BackupServerConfig> {
        self.pgbackrest()?.server.as_deref()
    }

    /// What this member publishes about its server.
    pub fn published_server(&self, data_dir: &str) -> Option<BackupServer> {
        let (host, port) = self.server()?.connect_address.clone();
        Some(BackupServer { host, port, data_dir: data_dir.trim_end_matches('/').to_owned() })
    }

    /// The directory for configuration, locks and queue of the engine. It is next to the data directory, which may
    /// contain only PostgreSQL's files. It has this name for every engine.
    pub fn directory(data_dir: &str) -> String {
        format!("{}.pgbackrest", data_dir.trim_end_matches('/'))
    }

    /// The program that PostgreSQL runs with `archive-push` and `archive-get`, and the arguments before these words.
    /// For pgBackRest this is also the start of every other call.
    pub fn command(&self, data_dir: &str) -> Vec<String> {
        match &self.engine {
            BackupEngine::PgBackRest(engine) => {
                let config = format!("--config={}", Self::pgbackrest_file(data_dir));
                vec![engine.program.clone(), config, format!("--stanza={}", self.stanza)]
            }
            BackupEngine::Commands(_) => {
                vec!["sh".to_owned(), Self::archive_script(data_dir), self.stanza.clone()]
            }
        }
    }

    /// [`Self::command`] as a shell command.
    pub fn command_line(&self, data_dir: &str) -> String {
        self.command(data_dir).iter().map(|word| shell_quote(word)).collect::<Vec<_>>().join(" ")
    }

    /// The `archive_command` that writes WAL to the repository. PostgreSQL replaces `%` sequences in it.
    pub fn archive_command(&self, data_dir: &str) -> String {
        format!("{} archive-push %p", self.command_line(data_dir).replace('%', "%%"))
    }

    /// Path of pgBackRest's configuration file.
    pub fn pgbackrest_file(data_dir: &str) -> String {
        format!("{}/pgbackrest.conf", Self::directory(data_dir))
    }

    /// Path of the script that runs the operator's commands for WAL.
    pub fn archive_script(data_dir: &str) -> String {
        format!("{}/archive-commands", Self::directory(data_dir))
    }

    /// Path of the script that PostgreSQL's `restore_command` runs.
    pub fn fetch_script(data_dir: &str) -> String {
        format!("{}/archive-get", Self::directory(data_dir))
    }
}

impl PgBackRestConfig {
    /// The first repository, if it is a directory of this host.
    pub fn directory(&self) -> Option<&str> {
        let option = |name: &str| self.options.get(name).map(Secret::reveal);
        let is_local = matches!(option("repo1-type"), None | Some("posix" | "cifs")) && option("repo1-host").is_none();
        option("repo1-path").filter(|_| is_local)
    }

    /// Whether the options name more than one repository. Each has its own retention, so their archives can differ.
    pub fn has_several_repositories(&self) -> bool {
        self.options.keys().any(|name| name.starts_with("repo") && !name.starts_with("repo1-"))
    }

    fn read(section: &Section<'_>) -> Option<Self> {
        let mut options = repository(section)?;
        if let Some(processes) = section.within("process_max", 1, 999) {
            options.insert("process-max".to_owned(), processes.to_string());
        }
        for (name, value) in section.text_map("options") {
            if RESERVED_OPTIONS.contains(&name.as_str()) || name.starts_with("pg") {
                section.warn("options", format!("backup.options.{name} is set by pgherd and is ignored here"));
            } else {
                options.insert(name, value);
            }
        }
        Some(Self {
            program: section.text("program").unwrap_or_else(|| "pgbackrest".to_owned()),
            options: options.into_iter().map(|(name, value)| (name, Secret::new(value))).collect(),
            encryption_key_file: section.text("encryption_key_file"),
            server: BackupServerConfig::read(&section.section("server")).map(Box::new),
        })
    }
}

/// Reads `repository`: a directory, or a mapping. The keys of the mapping are the options of pgBackRest without their
/// prefix (`repo1-s3-bucket` is `bucket`).
fn repository(section: &Section<'_>) -> Option<BTreeMap<String, String>> {
    let missing = || {
        let message = "backup.repository does not say where backups are kept; name a directory that all members share, or \
                       an object store. No backups are made";
        section.warn("repository", message);
    };
    let mut options = BTreeMap::new();
    match section.value("repository") {
        Some(Value::Object(map)) => {
            let kind = map.get("type").map_or_else(|| "posix".to_owned(), text);
            for (name, value) in map.iter().filter(|(_, value)| !value.is_null()) {
                let name = name.replace('_', "-");
                let key = match name.as_str() {
                    "type" | "path" => format!("repo1-{name}"),
                    // A host that runs pgBackRest. With `sftp`, `host` is the server with the files.
                    "host" if kind != "sftp" => {
                        let message = "backup.repository.host: pgBackRest makes the backups of such a repository only \
                                       on that host, so no member can make any; use a directory that all members \
                                       share, an object store, or `type: sftp`";
                        section.warn("repository", message);
                        "repo1-host".to_owned()
                    }
                    "port" | "user" if kind == "sftp" => format!("repo1-sftp-host-{name}"),
                    "ca-file" | "ca-path" | "port" | "verify-tls" => format!("repo1-storage-{name}"),
                    _ => format!("repo1-{kind}-{name}"),
                };
                options.insert(key, text(value));
            }
            if kind == "posix" && !map.contains_key("path") {
                missing();
                return None;
            }
        }
        Some(Value::String(path)) if path.starts_with('/') => {
            options.insert("repo1-path".to_owned(), path.clone());
        }
        _ => {
            missing();
            return None;
        }
    }
    Some(options)
}

/// Quotes a word for a POSIX shell.
pub fn shell_quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-=:,@%+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// The member whose files a backup reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackupTarget {
    /// A replica, or the leader if no replica can be read.
    PreferReplica,
    /// Only a replica.
    Replica,
    /// The leader.
    Leader,
}

/// When backups are made, how long they are kept, and whose files they read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupPolicy {
    /// When which kind of backup is made. The agent makes up for missed backups with a single one.
    pub schedule: Vec<ScheduledBackup>,
    /// When the last backup is tested: the lines of the schedule with the type `test`, as in [`crontab`].
    pub tests: Vec<String>,
    /// If tests are scheduled, the agent raises an alarm when none was successful for this time. 0: never.
    pub untested_after: Duration,
    /// Number of full backups to keep, with the backups that depend on them.
    pub keep_full: u32,
    /// Number of days to keep full backups, instead of `keep_full`.
    pub keep_days: Option<u32>,
    /// The agent raises an alarm when the newest backup is older than this.
    pub stale_after: Duration,
    /// Whose files are read.
    pub target: BackupTarget,
    /// A replica is read only if it lacks at most this many bytes of WAL, because the backup has to wait until the
    /// replica has replayed them.
    pub maximum_lag_bytes: u64,
}

/// The type of a line of the schedule that orders a test.
const TEST: &str = "test";

/// An entry of the schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledBackup {
    /// Five crontab fields, in UTC; see [`crontab`].
    pub cron: String,
    /// The kind of backup.
    pub kind: BackupKind,
}

impl Default for BackupPolicy {
    fn default() -> Self {
        let schedule = [("H 1 * * SUN", BackupKind::Full), ("H 1 * * MON-SAT", BackupKind::Incremental)];
        Self {
            schedule: schedule.map(|(cron, kind)| ScheduledBackup { cron: cron.to_owned(), kind }).into(),
            tests: Vec::new(),
            untested_after: Duration::from_secs(30 * 86_400),
            keep_full: 2,
            keep_days: None,
            stale_after: Duration::from_secs(26 * 3600),
            target: BackupTarget::PreferReplica,
            maximum_lag_bytes: 64 << 20,
        }
    }
}

impl BackupPolicy {
    pub(super) fn read(section: &Section<'_>) -> Self {
        let default = Self::default();
        let retention = section.section("retention");
        let number = |key: &str| retention.within(key, 1, 9_999_999).and_then(|number| u32::try_from(number).ok());
        let (schedule, tests) = schedule(section).unwrap_or((default.schedule, default.tests));
        Self {
            schedule,
            tests,
            untested_after: section.duration("untested_after").unwrap_or(default.untested_after),
            keep_full: number("full").unwrap_or(default.keep_full),
            keep_days: number("days"),
            stale_after: section.duration("stale_after").unwrap_or(default.stale_after),
            target: target(section).unwrap_or(default.target),
            maximum_lag_bytes: section.amount("maximum_lag", "B").unwrap_or(default.maximum_lag_bytes),
        }
    }
}

fn target(section: &Section<'_>) -> Option<BackupTarget> {
    let target = BackupTarget::deserialize(section.value("target")?).ok();
    if target.is_none() {
        section.reject_value("target", "is none of prefer-replica, replica and leader; prefer-replica is used");
    }
    target
}

/// The scheduled backups, and the times of the tests.
fn schedule(section: &Section<'_>) -> Option<(Vec<ScheduledBackup>, Vec<String>)> {
    let lines = match section.value("schedule")? {
        Value::Array(lines) => lines,
        _ => {
            let message = "backup.schedule is not a list of `{cron: \"0 1 * * 0\", type: full}`; the default is used";
            section.warn("schedule", message);
            return None;
        }
    };
    let (mut backups, mut tests) = (Vec::new(), Vec::new());
    for line in lines {
        let cron = line.get("cron").map(text).unwrap_or_default();
        let word = line.get("type").map_or_else(|| BackupKind::Incremental.as_str().to_owned(), text);
        let wrong = match (crontab(&cron, ""), BackupKind::parse(&word)) {
            (Err(why), _) => why,
            (Ok(_), Some(kind)) => {
                backups.push(ScheduledBackup { cron, kind });
                continue;
            }
            (Ok(_), None) if word == TEST => {
                tests.push(cron);
                continue;
            }
            (Ok(_), None) => "type is none of full, differential, incremental and test".to_owned(),
        };
        section.warn("schedule", format!("backup.schedule: {line} is left out: {wrong}"));
    }
    Some((backups, tests))
}

/// Parses five crontab fields, in UTC. `H` stands for a value that is derived from `scope`, so that clusters with the
/// same schedule do not start at the same time.
///
/// # Errors
///
/// Fails when the text is not a valid schedule; the error is one line for people.
pub fn crontab(cron: &str, scope: &str) -> Result<Crontab, String> {
    let mut options = ParseOptions::default();
    options.fallback_timezone_option = FallbackTimezoneOption::UTC;
    options.hashed_value = Some(scope.bytes().fold(7, |hash: u64, byte| hash.wrapping_mul(31) + u64::from(byte)));
    // The five-field check also refuses time zones, whose rules would be read from files.
    if cron.split_whitespace().count() != 5 {
        return Err(format!("'{cron}' does not have the five fields minute, hour, day, month, weekday"));
    }
    parse_crontab_with(cron, options)
        .map_err(|error| error.to_string().lines().next_back().unwrap_or_default().to_owned())
}

#[cfg(test)]
mod tests;
