//! Runs pgBackRest, which makes, keeps and restores backups.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio_util::sync::CancellationToken;

use pgherd_cluster::backup::{Backup, BackupKind, BackupStandby};
use pgherd_cluster::restore::{Drill, RestorePoint, RestoreTarget};
use pgherd_cluster::{Lsn, MemberName, SystemId, Timeline, printable};
use pgherd_config::backup::{BackupConfig, PgBackRestConfig};
use pgherd_config::{BackupPolicy, PostgresConfig};

use super::backup_job::{self, RestoreJob, RestorePlace, RestorePurpose};
use crate::create::copy_meter::CopyMeter;
use crate::installation::Installation;
use crate::processes::programs::{Program, ProgramOutput};
use crate::wal::wal_files::is_segment;
use crate::{PgError, blocking};

mod archive;
mod expiry;
mod redacted;
mod standby;
mod stanza;

pub(crate) use archive::{Archive, archived_files};
pub(crate) use expiry::expire;
use expiry::{expire_after_backup, retention};
pub(crate) use redacted::redacted_config;
pub(crate) use standby::serve;
pub(crate) use stanza::{create_stanza, is_stanza_missing, knows_version};

/// Time limit for calls that read the repository or prepare it. It may be an object store.
const SHORT_LIMIT: Duration = Duration::from_secs(120);

/// Annotations of a backup in the repository: the restore points that follow it (prefix and name), its last restore
/// test, and the standby whose files were read.
const POINT: &str = "point.";
const DRILL: &str = "drill";
const SOURCE: &str = "source";

/// Writes pgBackRest's configuration if it has changed. Blocks.
pub(crate) fn write_config(config: &PostgresConfig) -> Result<(), PgError> {
    let (backup, engine) = backup_job::settings(config, BackupConfig::pgbackrest)?;
    let key = match &engine.encryption_key_file {
        Some(path) => {
            let failed = |source| PgError::Io { path: path.clone(), source };
            Some(fs::read_to_string(path).map_err(failed)?)
        }
        None => None,
    };
    let text = text(config, &backup.stanza, engine, key.as_deref().map(str::trim));
    backup_job::write_files(&config.data_dir, backup, &BackupConfig::pgbackrest_file(&config.data_dir), &text)?;
    // Otherwise the first pgBackRest creates this directory, which may be one that an operator runs as root.
    let path = lock_path(&config.data_dir);
    fs::create_dir_all(&path).map_err(|source| PgError::Io { path, source })
}

fn lock_path(data_dir: &str) -> String {
    format!("{}/lock", BackupConfig::directory(data_dir))
}

fn text(config: &PostgresConfig, stanza: &str, engine: &PgBackRestConfig, key: Option<&str>) -> String {
    let directory = BackupConfig::directory(&config.data_dir);
    let mut lines = vec![
        "# Written by pgherd from section `backup` of its configuration; a change here is lost.".to_owned(),
        "[global]".to_owned(),
    ];
    let mut set = |name: &str, value: &str| {
        // A line break in a value must not begin another setting.
        lines.push(format!("{name}={}", value.replace(['\n', '\r'], " ")));
    };
    // By default, a backup continues an interrupted one in the same directory. A leader that was suspended and has lost
    // its lease may still write there for a moment.
    let defaults = [("compress-type", "zst"), ("start-fast", "y"), ("resume", "n")];
    // An empty database has 300 files, and each would be a request.
    let is_bucket = engine.options.get("repo1-type").is_some_and(|it| ["s3", "gcs", "azure"].contains(&it.reveal()));
    for (name, value) in defaults.into_iter().chain(is_bucket.then_some(("repo1-bundle", "y"))) {
        if !engine.options.contains_key(name) {
            set(name, value);
        }
    }
    engine.options.iter().for_each(|(name, value)| set(name, value.reveal()));
    if let Some(key) = key {
        set("repo1-cipher-type", "aes-256-cbc");
        set("repo1-cipher-pass", key);
    }
    set("log-level-console", "warn");
    // Newer versions write errors to standard output by default, which contains the backups as JSON.
    set("log-level-stderr", "warn");
    set("log-level-file", "off");
    set("lock-path", &lock_path(&config.data_dir));
    set("spool-path", &format!("{directory}/spool"));
    lines.push(format!("[{stanza}]"));
    let mut set = |name: &str, value: &str| lines.push(format!("pg1-{name}={value}"));
    set("path", config.data_dir.trim_end_matches('/'));
    set("port", &config.port.to_string());
    set("database", &config.database);
    if let Some(user) = &config.superuser.username {
        set("user", user);
    }
    if let Some(directory) = backup_job::socket_directory(config) {
        set("socket-path", &directory);
    }
    lines.join("\n") + "\n"
}

/// A call of pgBackRest.
struct BackrestCommand {
    program: Program,
}

impl BackrestCommand {
    /// Prepares a call for the configured cluster in the repository. Writes the configuration first.
    async fn new(installation: &Installation) -> Result<Self, PgError> {
        Self::with(installation, None, None).await
    }

    /// Prepares a call for the cluster named `stanza`, or for the configured one, that restores a backup in `place`.
    async fn with(
        installation: &Installation,
        stanza: Option<&str>,
        place: Option<&RestorePlace>,
    ) -> Result<Self, PgError> {
        let config = installation.config();
        let mut backup = backup_job::settings(&config, BackupConfig::pgbackrest)?.0.clone();
        if let Some(stanza) = stanza {
            stanza.clone_into(&mut backup.stanza);
        }
        Self::prepare(installation, place, backup.command(&config.data_dir)).await
    }

    /// Writes the configuration, and prepares a call that begins with these words.
    async fn prepare(
        installation: &Installation,
        place: Option<&RestorePlace>,
        words: Vec<String>,
    ) -> Result<Self, PgError> {
        let (_, passfile) = backup_job::write_all(installation, write_config).await?;
        let program =
            backup_job::program(installation, place).args(words).env("PGOPTIONS", installation.unlimited_options());
        let program = match passfile {
            Some(passfile) => program.env("PGPASSFILE", passfile),
            None => program,
        };
        Ok(Self { program })
    }

    fn args<S: Into<String>>(self, args: impl IntoIterator<Item = S>) -> Self {
        Self { program: self.program.args(args) }
    }

    fn limit(self, limit: Duration) -> Self {
        Self { program: self.program.limit(limit) }
    }

    /// Measures a restore or a backup by the log lines for its files. Warnings and errors stay on standard error.
    fn measured_by(self, meter: Arc<CopyMeter>) -> Self {
        let program = self.program.arg("--log-level-console=detail");
        Self { program: program.measured_by(meter) }
    }

    async fn run(self, cancel: &CancellationToken) -> Result<ProgramOutput, PgError> {
        let finished = self.program.run(cancel).await?;
        if finished.is_success() {
            return Ok(finished);
        }
        let message = Some(error_text(&finished.stderr)).filter(|text| !text.is_empty());
        let detail = message.unwrap_or_else(|| finished.detail());
        Err(PgError::Program { program: "pgbackrest".to_owned(), detail })
    }
}

/// The explanation if pgBackRest could not decrypt a file, or has decrypted it with another key. Its own message
/// contains the bytes that it takes for text, also control characters.
fn wrong_key(message: &str) -> Option<String> {
    const PARTS: [&str; 4] = [
        "cipher header invalid",
        "unable to flush",
        "key/value found outside of section",
        "ini section should end with",
    ];
    let why = "the repository cannot be decrypted; set backup.encryption_key_file to the key with which it was \
               created, or remove the setting if there was none";
    PARTS.iter().any(|part| message.contains(part)).then(|| why.to_owned())
}

/// The warnings and errors in one line. Hints are left out, because they refer to a configuration that operators do not
/// edit here.
fn error_text(stderr: &str) -> String {
    if let Some(why) = wrong_key(stderr) {
        return why;
    }
    if stderr.contains("unable to remap invalid tablespace") {
        return "the cluster has a tablespace that was created after this backup; use a later backup, or begin a new \
                cluster with this one on other hosts (pgherdctl clone)"
            .to_owned();
    }
    let lines = stderr.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("HINT:"));
    let words = lines.map(|line| match line.split_once(": ") {
        Some(("WARN" | "ERROR", rest)) => match rest.split_once("]: ") {
            Some((code, rest)) if code.starts_with('[') => rest,
            _ => rest,
        },
        _ => line,
    });
    words.collect::<Vec<_>>().join("; ")
}

/// The backups of the cluster named `stanza`, or of the configured one, oldest first. Empty if the repository does not
/// know the cluster.
pub(crate) async fn backups(
    installation: &Installation,
    stanza: Option<&str>,
    cancel: &CancellationToken,
) -> Result<Vec<Backup>, PgError> {
    let text = info(installation, stanza, cancel).await?;
    let config = installation.config();
    let own = config.backup.as_ref().map(|backup| backup.stanza.as_str());
    read_info(&text, stanza.or(own).unwrap_or_default())
        .map_err(|why| PgError::Refused(format!("the backup repository: {why}")))
}

/// The output of `info` for the cluster named `stanza`, or for the configured one.
async fn info(
    installation: &Installation,
    stanza: Option<&str>,
    cancel: &CancellationToken,
) -> Result<String, PgError> {
    let call = BackrestCommand::with(installation, stanza, None).await?.args(["--output=json", "info"]);
    Ok(call.limit(SHORT_LIMIT).run(cancel).await?.stdout)
}

fn parse<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, PgError> {
    let why = |error| wrong_key(text).unwrap_or_else(|| format!("the output of pgbackrest cannot be parsed: {error}"));
    serde_json::from_str(text).map_err(|error| PgError::Refused(why(error)))
}

/// With these words, pgBackRest refuses all but full backups while the directory of an interrupted full backup exists.
/// Some object stores go on listing a directory whose files are deleted.
const LATER_LABEL: &str = "is not later than latest backup label";

/// Makes a backup of the running primary, or reads the files of a standby, and deletes old backups. When this returns,
/// the backup is complete, including its WAL.
pub(crate) async fn back_up(
    installation: &Installation,
    kind: BackupKind,
    policy: &BackupPolicy,
    standby: Option<&BackupStandby>,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let config = installation.config();
    let source = match standby {
        Some(standby) => standby::backup_options(config.backup.as_ref().and_then(BackupConfig::server), standby)?,
        None => Vec::new(),
    };
    let run = async |kind: BackupKind| {
        let kind = match kind {
            BackupKind::Full => "full",
            BackupKind::Differential => "diff",
            BackupKind::Incremental => "incr",
        };
        let call = BackrestCommand::new(installation).await?.measured_by(installation.measure_backup());
        // Without the retention policy, pgBackRest warns that the repository may run out of space.
        let call = call.args(retention(policy)).args(&source);
        call.args(["--no-expire-auto", &format!("--type={kind}"), "backup"]).run(cancel).await
    };
    match run(kind).await {
        Err(PgError::Program { detail, .. }) if kind != BackupKind::Full && detail.contains(LATER_LABEL) => {
            tracing::warn!("an interrupted full backup is in the way of smaller ones, so this one is a full backup");
            run(BackupKind::Full).await?
        }
        done => done?,
    };
    if let Err(error) = expire_after_backup(installation, policy, cancel).await {
        tracing::warn!("the backup is complete, but old ones were not deleted: {error}");
    }
    Ok(())
}

/// Parses the output of `repo-ls`: the names in a directory, and when each file was last changed.
fn read_list(text: &str) -> Result<BTreeMap<String, i64>, PgError> {
    let entries: BTreeMap<String, Value> = parse(text)?;
    Ok(entries.into_iter().map(|(name, entry)| (name, entry["time"].as_i64().unwrap_or(i64::MAX))).collect())
}

/// The directories of the archive. Each upgrade begins another one, also one back: `15-1`, `18-2`, `15-3`.
fn archive_ids(listed: &BTreeMap<String, i64>) -> Vec<&str> {
    let is_id = |name: &&str| name.split_once('-').is_some_and(|(_, number)| number.parse::<u32>().is_ok());
    listed.keys().map(String::as_str).filter(is_id).collect()
}

/// The name of a WAL file without the checksum that pgBackRest appends to that of a segment.
fn archived_name(name: &str) -> &str {
    name.split_once('-').map_or(name, |(name, _)| name)
}

/// Reads the whole repository and verifies the checksums.
pub(crate) async fn verify(installation: &Installation, cancel: &CancellationToken) -> Result<(), PgError> {
    let report = BackrestCommand::new(installation).await?.args(["--output=text", "verify"]).run(cancel).await?.stdout;
    match damage(&report) {
        Some(detail) => Err(PgError::Program { program: "pgbackrest verify".to_owned(), detail }),
        None => Ok(()),
    }
}

/// Returns the damage that `verify` reports: its exit code is 0 also for a damaged repository. `None`: all files are
/// intact.
fn damage(report: &str) -> Option<String> {
    /// The number of lines to return: one for each backup or archive, and one for its damaged files.
    const LONGEST: usize = 6;
    const COUNTS: [&str; 4] = ["missing:", "checksum invalid:", "size invalid:", "other:"];
    let lines = report.lines().map(str::trim).filter(|line| !line.is_empty());
    let is_error = |line: &str| line.starts_with("status:") && line != "status: ok";
    if !lines.clone().any(is_error) {
        return None;
    }
    // `missing: 0, checksum invalid: 1, size invalid: 0, other: 0`; some versions leave out what is 0.
    let is_count = |line: &str| COUNTS.iter().any(|name| line.starts_with(name));
    let has_count = |line: &str| line.split(", ").any(|part| part.split(": ").nth(1).is_some_and(|count| count != "0"));
    let found: Vec<&str> =
        lines.filter(|line| (is_count(line) && has_count(line)) || line.contains("invalid,")).collect();
    let shown = found.iter().take(LONGEST).copied().collect::<Vec<_>>().join("; ");
    Some(if shown.is_empty() { "the repository is damaged".to_owned() } else { shown })
}

/// Restores a backup. For a standby, files that are already there and are equal stay.
pub(crate) async fn restore(
    installation: &Installation,
    job: &RestoreJob,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let mut args = vec![format!("--pg1-path={}", job.place.directory(installation).display())];
    match &job.purpose {
        RestorePurpose::Standby => args.extend(["--delta".to_owned(), "--type=standby".to_owned()]),
        RestorePurpose::Primary(target) => args.extend(options(target)),
    }
    if let RestorePlace::Copy { tablespaces, other_tablespaces, .. } = &job.place {
        // Fails if the backup lacks one of them. WAL replay would then create it in the directory that the running
        // server uses.
        args.extend(tablespaces.iter().map(|(oid, place)| format!("--tablespace-map={oid}={}", place.display())));
        args.push(format!("--tablespace-map-all={}", other_tablespaces.display()));
    }
    args.extend(job.backup.iter().map(|backup| format!("--set={backup}")));
    // pgBackRest refuses a timeline together with `immediate`: such a recovery ends on the timeline of the backup.
    let is_immediate = matches!(job.purpose, RestorePurpose::Primary(RestoreTarget::Immediate));
    let timeline = job.timeline.as_deref().filter(|_| !is_immediate);
    // Since 2.55, pgBackRest fails unless the history of a timeline is in the backup's own directory of the archive.
    // After `upgrade --back` it is in another one, where `archive-get` finds it. So only PostgreSQL gets the number.
    let number = timeline.and_then(|timeline| timeline.parse().ok()).map(Timeline);
    args.extend(number.map(|_| "current").or(timeline).map(|timeline| format!("--target-timeline={timeline}")));
    let call = BackrestCommand::with(installation, job.stanza.as_deref(), Some(&job.place)).await?;
    let meter = installation.measure_copy(CopyMeter::of_backup(job.size_bytes));
    call.measured_by(meter).args(args).args(["restore"]).run(cancel).await?;
    let path = job.place.directory(installation).join("postgresql.auto.conf");
    blocking(move || number.map_or(Ok(()), |timeline| set_target_timeline(&path, timeline))).await
}

/// Overrides the timeline that pgBackRest has written to this file. Blocks.
fn set_target_timeline(path: &Path, timeline: Timeline) -> Result<(), PgError> {
    let written = fs::File::options().append(true).open(path).and_then(|mut file| {
        writeln!(file, "recovery_target_timeline = '{timeline}'")?;
        file.sync_all()
    });
    written.map_err(|source| PgError::Io { path: path.display().to_string(), source })
}

/// Records a restore point as an annotation of the backup before it.
pub(crate) async fn record_restore_point(
    installation: &Installation,
    backup: &str,
    point: &RestorePoint,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let text = format!("{POINT}{}={} {} {}", point.name, point.at, point.timeline, point.lsn);
    annotate(installation, backup, &text, cancel).await
}

/// Records the result of a restore test as an annotation of the backup.
pub(crate) async fn record_restore_test(
    installation: &Installation,
    backup: &str,
    drill: &Drill,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    /// The maximum length of the recorded problem, in characters.
    const LONGEST: usize = 200;
    let why: String = drill.problem.as_deref().unwrap_or("ok").chars().take(LONGEST).collect();
    annotate(installation, backup, &format!("{DRILL}={} {} {}", drill.at, drill.took, printable::line(&why)), cancel)
        .await
}

async fn annotate(
    installation: &Installation,
    backup: &str,
    text: &str,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let call = BackrestCommand::new(installation).await?.limit(SHORT_LIMIT);
    let args = [format!("--set={backup}"), format!("--annotation={text}"), "annotate".to_owned()];
    call.args(args).run(cancel).await.map(drop)
}

/// pgBackRest's options for a recovery target. At the target the server promotes itself.
fn options(target: &RestoreTarget) -> Vec<String> {
    let Some((kind, value)) = backup_job::target_setting(target) else { return vec!["--type=default".to_owned()] };
    let value = value.map(|value| format!("--target={value}"));
    [format!("--type={kind}")].into_iter().chain(value).chain(["--target-action=promote".to_owned()]).collect()
}

/// Parses the output of `info` for one cluster.
fn read_info(text: &str, stanza: &str) -> Result<Vec<Backup>, String> {
    let all: Vec<Value> = serde_json::from_str(text).map_err(|error| {
        wrong_key(text).unwrap_or_else(|| format!("the output of pgbackrest cannot be parsed: {error}"))
    })?;
    let Some(found) = all.iter().find(|found| found["name"] == stanza) else { return Ok(Vec::new()) };
    // With several repositories, each has a state of its own, and the total is 4 if they differ. Backups are made in
    // the first one.
    let first = found["repo"].as_array().into_iter().flatten().find(|repository| repository["key"] == 1);
    let code = match (found["status"]["code"].as_i64(), first) {
        (Some(4), Some(first)) => first["status"]["code"].as_i64(),
        (code, _) => code,
    };
    // 0: ok, 1: the cluster is not in the repository, 2: there is no backup yet.
    if !matches!(code, Some(0..=2)) {
        let repositories = found["repo"].as_array().into_iter().flatten();
        let words = repositories.filter_map(|it| it["status"]["message"].as_str()).next();
        return Err(error_text(words.or(found["status"]["message"].as_str()).unwrap_or("it cannot be read")));
    }
    let system_id = |id: &Value| {
        let database = found["db"].as_array()?.iter().find(|database| database["id"] == *id)?;
        SystemId::parse(&database["system-id"].as_u64()?.to_string())
    };
    let backup = |backup: &Value| {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        Some(Backup {
            name: text(&backup["label"])?,
            kind: match backup["type"].as_str()? {
                "full" => BackupKind::Full,
                "diff" => BackupKind::Differential,
                _ => BackupKind::Incremental,
            },
            started: backup["timestamp"]["start"].as_i64()?,
            ended: backup["timestamp"]["stop"].as_i64()?,
            size_bytes: backup["info"]["size"].as_u64().unwrap_or_default(),
            stored_bytes: backup["info"]["repository"]["delta"].as_u64().unwrap_or_default(),
            wal: (
                text(&backup["archive"]["start"]).unwrap_or_default(),
                text(&backup["archive"]["stop"]).unwrap_or_default(),
            ),
            end_lsn: backup["lsn"]["stop"].as_str().and_then(|lsn| lsn.parse().ok()).unwrap_or(Lsn::ZERO),
            system_id: system_id(&backup["database"]["id"]),
            is_damaged: backup["error"] == true,
            needs: backup["reference"].as_array().into_iter().flatten().filter_map(text).collect(),
            points: notes(backup).filter_map(|(name, text)| point(name.strip_prefix(POINT)?, text)).collect(),
            drill: notes(backup).find_map(|(name, text)| if name == DRILL { drill(text) } else { None }),
            read_from: notes(backup).find(|(name, _)| *name == SOURCE).map(|(_, member)| MemberName::from(member)),
        })
    };
    let mut backups: Vec<Backup> = found["backup"].as_array().into_iter().flatten().filter_map(backup).collect();
    backups.sort_by_key(|backup| backup.ended);
    Ok(backups)
}

fn notes(backup: &Value) -> impl Iterator<Item = (&str, &str)> {
    let notes = backup["annotation"].as_object().into_iter().flatten();
    notes.filter_map(|(name, text)| Some((name.as_str(), text.as_str()?)))
}

fn point(name: &str, text: &str) -> Option<RestorePoint> {
    let mut words = text.split(' ');
    let (at, timeline) = (words.next()?.parse().ok()?, words.next()?.parse().ok().map(Timeline)?);
    Some(RestorePoint { name: name.to_owned(), at, timeline, lsn: words.next()?.parse().ok()? })
}

fn drill(text: &str) -> Option<Drill> {
    let mut words = text.splitn(3, ' ');
    let (at, took) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    Some(Drill { at, took, problem: words.next().filter(|why| *why != "ok").map(str::to_owned) })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use pgherd_config::Secret;
    use pgherd_config::backup::BackupEngine;
    use pgherd_config::fixtures::config;
    use serde_json::json;

    /// The output of pgBackRest 2.45, which ends with the exit code 0.
    #[test]
    fn the_report_of_verify_tells_whether_files_are_damaged() {
        let report = "stanza: demo\nstatus: error\n  archiveId: 15-1, total WAL checked: 4, total valid WAL: 4\n    \
                      missing: 0, checksum invalid: 0, size invalid: 0, other: 0\n  backup: 20261223-101010F, status: \
                      invalid, total files checked: 970, total valid files: 969\n    missing: 0, checksum invalid: 1, \
                      size invalid: 0, other: 0\n";
        let found = damage(report).unwrap();
        assert!(found.contains("20261223-101010F") && found.contains("checksum invalid: 1"), "{found}");
        assert!(!found.contains("checksum invalid: 0"), "{found}");
        assert_eq!((damage(""), damage("stanza: demo\nstatus: ok\n")), (None, None));
        assert!(damage("stanza: demo\nstatus: error\n  no archive found\n").is_some());
    }

    #[test]
    fn the_first_repository_counts_if_they_differ() {
        let info = |first: i64| {
            let repository = |key: i64, code: i64| json!({"key": key, "status": {"code": code, "message": "x"}});
            let found = json!([{
                "name": "s", "backup": [], "db": [], "status": {"code": 4, "message": "different across repos"},
                "repo": [repository(1, first), repository(2, 99)],
            }]);
            read_info(&found.to_string(), "s")
        };
        assert_eq!((info(0), info(2)), (Ok(Vec::new()), Ok(Vec::new())));
        assert!(info(99).is_err());
    }

    #[test]
    fn a_value_cannot_add_lines_to_the_configuration() {
        let options = [("compress-type", "lz4"), ("repo1-path", "/b\npg1-path=/evil"), ("process-max", "2")];
        let engine = PgBackRestConfig {
            program: "pgbackrest".to_owned(),
            options: options.map(|(name, value)| (name.to_owned(), Secret::new(value))).into(),
            ..PgBackRestConfig::default()
        };
        let config =
            PostgresConfig { data_dir: "/data/".to_owned(), ..config(&[("unix_socket_directories", "/run/a, /b")]) };
        let text = text(&config, "demo", &engine, Some("key"));
        for line in [
            "compress-type=lz4",
            "start-fast=y",
            "resume=n",
            "repo1-path=/b pg1-path=/evil",
            "repo1-cipher-pass=key",
            "lock-path=/data.pgbackrest/lock",
            "[demo]",
            "pg1-path=/data",
            "pg1-socket-path=/run/a",
        ] {
            assert!(text.lines().any(|it| it == line), "{line}\n{text}");
        }
        assert_eq!(text.matches("compress-type").count(), 1);
    }

    #[test]
    fn small_files_are_bundled_in_an_object_store() {
        for (options, expected) in [
            (&[("repo1-type", "s3")][..], Some("repo1-bundle=y")),
            (&[("repo1-type", "gcs"), ("repo1-bundle", "n")], Some("repo1-bundle=n")),
            (&[("repo1-path", "/b")], None),
        ] {
            let options = options.iter().map(|(name, value)| ((*name).to_owned(), Secret::new(*value))).collect();
            let text = text(&config(&[]), "demo", &PgBackRestConfig { options, ..PgBackRestConfig::default() }, None);
            assert!(text.lines().filter(|line| line.contains("bundle")).eq(expected), "{text}");
        }
    }

    #[test]
    fn the_running_server_tells_where_its_socket_is() {
        let root = tempfile::tempdir().unwrap();
        let config = PostgresConfig { data_dir: root.path().display().to_string(), ..config(&[]) };
        for (pid_file, directory) in [("7\n/data\n0\n5432\n/tmp\n*\n", "/tmp"), ("7\n", "/var/run/postgresql")] {
            fs::write(root.path().join("postmaster.pid"), pid_file).unwrap();
            let text = text(&config, "demo", &PgBackRestConfig::default(), None);
            assert!(text.contains(&format!("pg1-socket-path={directory}\n")), "{text}");
        }
    }

    #[tokio::test]
    async fn old_backups_are_deleted_only_after_an_intact_full_one() {
        const ENGINE: &str = r#"#!/bin/sh
cd "${0%/*}"
for command; do :; done
echo "$command" >>calls
if [ "$command" = info ]; then cat info; fi
"#;
        let (root, cancel) = (tempfile::tempdir().unwrap(), CancellationToken::new());
        let [program, calls, info] = ["engine", "calls", "info"].map(|name| root.path().join(name));
        fs::write(&program, ENGINE).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let engine = PgBackRestConfig { program: program.display().to_string(), ..PgBackRestConfig::default() };
        let backup = Some(BackupConfig { stanza: "demo".to_owned(), engine: BackupEngine::PgBackRest(engine) });
        let data_dir = root.path().join("data").display().to_string();
        let installation = Installation::new(Arc::new(PostgresConfig { data_dir, backup, ..config(&[]) }));
        for (is_damaged, expected) in [(true, "backup\ninfo\n"), (false, "backup\ninfo\nexpire\n")] {
            let made = json!({"label": "a", "type": "full", "error": is_damaged, "timestamp": {"start": 1, "stop": 2}});
            let found = json!([{"name": "demo", "status": {"code": 0}, "backup": [made]}]);
            fs::write(&info, found.to_string()).unwrap();
            fs::write(&calls, "").unwrap();
            back_up(&installation, BackupKind::Full, &BackupPolicy::default(), None, &cancel).await.unwrap();
            assert_eq!(fs::read_to_string(&calls).unwrap(), expected);
        }
    }

    #[test]
    fn error_text_is_one_line_without_codes() {
        let stderr = "WARN: unable to check pg1: [DbConnectError] no password\nERROR: [056]: unable to find primary cluster\n\
                    \x20      HINT: are all available clusters in recovery?\n";
        let expected = "unable to check pg1: [DbConnectError] no password; unable to find primary cluster";
        assert_eq!(error_text(stderr), expected);
        assert_eq!(error_text("nice: pgbackrest: No such file"), "nice: pgbackrest: No such file");
        let wrong_key = "ERROR: [029]: unable to load info file '/archive.info'\n\
                         \x20      FormatError: key/value found outside of section at line 1: \u{1b}\u{fffd}";
        assert!(error_text(wrong_key).starts_with("the repository cannot be decrypted; set "));
        let new_tablespace = "ERROR: [077]: unable to remap invalid tablespace '16385'";
        assert!(error_text(new_tablespace).contains("created after this backup"));
    }

    /// The fixture is the output of version 2.45.
    #[test]
    fn backups_are_parsed_with_their_system_id() {
        let text = include_str!("../../../tests/fixtures/pgbackrest_info.json");
        let backups = read_info(text, "demo").unwrap();
        let kinds: Vec<_> = backups.iter().map(|backup| (backup.kind, backup.name.as_str())).collect();
        let expected =
            [(BackupKind::Full, "20261221-084152F"), (BackupKind::Incremental, "20261221-084152F_20261221-084156I")];
        assert_eq!(kinds, expected);
        let last = &backups[1];
        assert_eq!((backups[0].needs.len(), last.needs.as_slice()), (0, [backups[0].name.clone()].as_slice()));
        assert_eq!(
            (last.started, last.ended, last.size_bytes, last.stored_bytes),
            (1797842516, 1797842517, 22992521, 390)
        );
        assert_eq!(
            (last.end_lsn, last.system_id.as_ref().unwrap().as_str()),
            (Lsn(0x0400_0050), "7721674780735462635")
        );
        assert_eq!(read_info(text, "other").unwrap(), []);
        let missing = json!([{"name": "demo", "status": {"code": 1, "message": "missing stanza path"}, "backup": []}]);
        assert_eq!(read_info(&missing.to_string(), "demo").unwrap(), []);
        let locked = json!([{"name": "demo", "status": {"code": 99, "message": "other"},
            "repo": [{"status": {"code": 99, "message": "[CryptoError] cipher header invalid"}}]}]);
        assert!(read_info(&locked.to_string(), "demo").unwrap_err().contains("cannot be decrypted"));
        assert!(read_info("ERROR", "demo").is_err());
        // pgBackRest does not escape control characters.
        let invalid = "[{\"name\": \"demo\", \"message\": \"key/value found outside of section at line 1: \u{1b}\"}]";
        assert!(read_info(invalid, "demo").unwrap_err().contains("cannot be decrypted"));
    }

    /// The output of `repo-ls` of version 2.45.
    #[test]
    fn the_directories_and_files_of_the_archive_are_listed() {
        let listed = r#"{".":{"type":"path"},"15-2":{"type":"path"},"18-10":{"type":"path"},"9.6-1":{"type":"path"},
            "archive.info":{"type":"file","size":253,"time":1797947113}}"#;
        let listed = read_list(listed).unwrap();
        assert_eq!((archive_ids(&listed), listed["archive.info"]), (vec!["15-2", "18-10", "9.6-1"], 1_797_947_113));
        assert!(archive_ids(&read_list(r#"{".":{"type":"path"}}"#).unwrap()).is_empty());
        let names = [
            "000000010000000000000001-08afd30c4c5633258f226332caf0ad6276c16e71.zst",
            "000000010000000000000002.partial-a0653a4f0354be2cde1fddb668fd5381fbe687b8.zst",
            "00000002.history",
        ];
        let expected = ["000000010000000000000001", "000000010000000000000002.partial", "00000002.history"];
        assert_eq!(names.map(archived_name), expected);
    }

    #[test]
    fn restore_targets_become_options() {
        let words = |section: Value| options(&RestoreTarget::read(section.as_object().unwrap()).unwrap()).join(" ");
        assert_eq!(words(json!({})), "--type=default");
        let time = words(json!({"to": "2026-12-21 08:00:00+00"}));
        assert_eq!(time, "--type=time --target=2026-12-21 08:00:00+00 --target-action=promote");
        let time = words(json!({"to": "2026-12-21 08:00:00.25+00"}));
        assert!(time.contains("--target=2026-12-21 08:00:00.25+00 "), "{time}");
        assert_eq!(words(json!({"immediate": true})), "--type=immediate --target-action=promote");
        assert_eq!(words(json!({"to_lsn": "0/10"})), "--type=lsn --target=0/10 --target-action=promote");
    }

    #[test]
    fn annotations_are_parsed() {
        let text = include_str!("../../../tests/fixtures/pgbackrest_info.json");
        let mut all: Value = serde_json::from_str(text).unwrap();
        let stanza = all.as_array_mut().unwrap().iter_mut().find(|stanza| stanza["name"] == "demo").unwrap();
        stanza["backup"][0]["annotation"] = json!({"point.a.b": "7 2 0/10", "drill": "8 3 no disk", "point.x": "?"});
        stanza["backup"][1]["annotation"] = json!({"drill": "9 1 ok", "owner": "me", "source": "b"});
        let backups = read_info(&all.to_string(), "demo").unwrap();
        let point = RestorePoint { name: "a.b".to_owned(), at: 7, timeline: Timeline(2), lsn: Lsn(16) };
        assert_eq!(backups[0].points, [point]);
        assert_eq!(backups[0].drill, Some(Drill { at: 8, took: 3, problem: Some("no disk".to_owned()) }));
        assert_eq!(backups[1].drill, Some(Drill { at: 9, took: 1, problem: None }));
        assert_eq!(backups[1].timeline(), Some(Timeline(1)));
        assert_eq!((&backups[0].read_from, &backups[1].read_from), (&None, &Some("b".into())));
    }
}
