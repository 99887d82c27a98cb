//! Runs the operator's commands (`engine: command`), such as those of WAL-G and barman-cloud.
//!
//! The agent runs the commands for backups without a shell. PostgreSQL runs the commands for WAL through a script. The
//! agent limits and escapes the output of every command, because it comes from outside. It also checks the result: a
//! new backup must be in the list, and a restored directory must contain a backup.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use pgherd_cluster::backup::{Backup, BackupKind};
use pgherd_cluster::printable;
use pgherd_cluster::restore::{Drill, RestorePoint, RestoreTarget};
use pgherd_config::backup::{BackupCommands, BackupConfig, CommandTemplate};
use pgherd_config::{BackupPolicy, PostgresConfig};

use super::backup_job::{self, RestoreJob, RestorePlace, RestorePurpose};
use crate::data::data_dir_removal;
use crate::installation::Installation;
use crate::processes::programs::{Program, ProgramOutput};
use crate::{PgError, blocking, conf};

mod list;
mod notes;

/// Time limit for the command `list`. The repository may be an object store.
const LIST_LIMIT: Duration = Duration::from_secs(120);

/// The default size of a WAL segment, if `pg_controldata` cannot read the data directory.
const SEGMENT_SIZE: u64 = 16 << 20;

fn refused(why: impl Into<String>) -> PgError {
    PgError::Refused(why.into())
}

/// Writes the script that runs the commands for WAL, if it has changed. Blocks.
pub(crate) fn write_config(config: &PostgresConfig) -> Result<(), PgError> {
    let (backup, commands) = backup_job::settings(config, BackupConfig::commands)?;
    let path = BackupConfig::archive_script(&config.data_dir);
    backup_job::write_files(&config.data_dir, backup, &path, &commands.archive_script(None))
}

/// This script without the values of the environment variables.
pub(crate) fn redacted_config(config: &PostgresConfig) -> Option<String> {
    Some(backup_job::settings(config, BackupConfig::commands).ok()?.1.archive_script(Some("***")))
}

/// The commands for one cluster in the repository.
struct Commands<'a> {
    installation: &'a Installation,
    backup: BackupConfig,
    templates: BackupCommands,
}

impl<'a> Commands<'a> {
    /// For the cluster named `stanza`, or for the configured one.
    fn new(installation: &'a Installation, stanza: Option<&str>) -> Result<Self, PgError> {
        let config = installation.config();
        let (backup, templates) = backup_job::settings(&config, BackupConfig::commands)?;
        let (mut backup, templates) = (backup.clone(), templates.clone());
        if let Some(stanza) = stanza {
            stanza.clone_into(&mut backup.stanza);
        }
        Ok(Self { installation, backup, templates })
    }

    /// Prepares a command. It connects to the local server by default.
    async fn program(
        &self,
        template: &CommandTemplate,
        values: &[(&str, &str)],
        place: Option<&RestorePlace>,
    ) -> Result<Program, PgError> {
        let stanza = self.backup.stanza.as_str();
        let values: Vec<(&str, &str)> = values.iter().copied().chain([("stanza", stanza)]).collect();
        // Only the values for `expire` depend on other settings.
        let no_value = |name: String| {
            refused(format!(
                "backup.commands.expire uses {{{name}}}, which has no value: use {{keep_days}} if the retention is in \
                 days, otherwise {{keep_full}}"
            ))
        };
        let words = template.words(&values).map_err(no_value)?;
        let (params, passfile) = backup_job::write_all(self.installation, write_config).await?;
        let connection = [
            ("PGUSER", Some(params.user())),
            ("PGHOST", params.program_host().map(str::to_owned)),
            ("PGPORT", params.port.map(|port| port.to_string())),
            ("PGDATABASE", params.dbname),
            ("PGPASSFILE", passfile),
        ];
        let connection = connection.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
        let program = backup_job::program(self.installation, place).args(words).limit(self.templates.time_limit);
        Ok(program.envs(&connection.collect::<Vec<_>>()).envs(&self.templates.variables(stanza)))
    }

    /// Runs a command. `name` is its key in the configuration.
    async fn run(&self, name: &str, program: Program, cancel: &CancellationToken) -> Result<ProgramOutput, PgError> {
        match program.run(cancel).await {
            Ok(finished) if finished.is_success() => Ok(finished),
            Ok(finished) => {
                let detail = printable::line(&finished.detail()).into_owned();
                Err(PgError::Program { program: format!("backup.commands.{name}"), detail })
            }
            Err(PgError::Timeout(limit, _)) => {
                Err(PgError::Timeout(limit, format!("backup.commands.{name} was stopped")))
            }
            Err(error) => Err(error),
        }
    }

    async fn list(&self, cancel: &CancellationToken) -> Result<Vec<Backup>, PgError> {
        let program = self.program(&self.templates.list, &[], None).await?.limit(LIST_LIMIT);
        let output = self.run("list", program, cancel).await?;
        let report = self.installation.control_report().await.ok();
        let segment_size = report.and_then(|report| report.wal_segment_size()).unwrap_or(SEGMENT_SIZE);
        let read = list::read(&output.stdout, segment_size);
        let mut backups = read.map_err(|why| refused(format!("backup.commands.list: {}", printable::line(&why))))?;
        let config = self.installation.config();
        // A list need not have identifiers, but what ended before an upgrade is of the old version.
        if let Some((upgrade, end_ms)) = config.upgrade.as_ref().and_then(|it| Some((it, it.old_until_ms()?))) {
            let is_own = config.backup.as_ref().is_some_and(|own| own.stanza == self.backup.stanza);
            for backup in backups.iter_mut().filter(|backup| is_own && backup.ended <= end_ms / 1000) {
                backup.system_id.get_or_insert_with(|| upgrade.from_id.clone());
            }
        }
        let data_dir = config.data_dir.clone();
        blocking(move || notes::add_to(&data_dir, &mut backups).map(|()| backups)).await
    }

    async fn expire(&self, policy: &BackupPolicy, cancel: &CancellationToken) -> Result<(), PgError> {
        let Some(template) = &self.templates.expire else {
            return Err(refused("backup.commands.expire is not configured"));
        };
        let (name, number) = match policy.keep_days {
            Some(days) => ("keep_days", days.to_string()),
            None => ("keep_full", policy.keep_full.to_string()),
        };
        let program = self.program(template, &[(name, number.as_str())], None).await?;
        self.run("expire", program, cancel).await.map(drop)
    }
}

/// The backups of the cluster named `stanza`, or of the configured one, oldest first.
pub(crate) async fn backups(
    installation: &Installation,
    stanza: Option<&str>,
    cancel: &CancellationToken,
) -> Result<Vec<Backup>, PgError> {
    Commands::new(installation, stanza)?.list(cancel).await
}

/// Makes a backup of the running primary, and deletes old ones.
pub(crate) async fn back_up(
    installation: &Installation,
    kind: BackupKind,
    policy: &BackupPolicy,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let commands = Commands::new(installation, None)?;
    let before = commands.list(cancel).await?;
    let full = commands.templates.create_full.as_ref().filter(|_| kind == BackupKind::Full);
    let (name, template) = match full {
        Some(template) => ("create_full", template),
        None => ("create", &commands.templates.create),
    };
    let data_dir = installation.config().data_dir.clone();
    let program = commands.program(template, &[("data_dir", data_dir.as_str()), ("type", kind.as_str())], None).await?;
    commands.run(name, program, cancel).await?;
    // If `list` reported a wrong identifier, no backup would count, and the agent would make one after the other.
    let all = commands.list(cancel).await?;
    let after = backup_job::own_backups(installation, all.clone()).await?;
    check_created(&before, &after, kind).map_err(|why| refused(format!("backup.commands.{name}: {why}")))?;
    let can_expire = backup_job::check_expiry(&after);
    // The restore points from before an upgrade lead back.
    blocking(move || notes::keep_only(&data_dir, &all)).await?;
    if commands.templates.expire.is_some() {
        let expired = match can_expire {
            Ok(()) => commands.expire(policy, cancel).await,
            Err(why) => Err(why),
        };
        if let Err(error) = expired {
            tracing::warn!("the backup is complete, but old ones were not deleted: {error}");
        }
    }
    Ok(())
}

/// Checks that there is a new backup. Otherwise the agent would make the next one at once, again and again.
fn check_created(before: &[Backup], after: &[Backup], kind: BackupKind) -> Result<(), String> {
    let is_new = |backup: &&Backup| !before.iter().any(|old| (&old.name, old.ended) == (&backup.name, backup.ended));
    match after.iter().filter(is_new).map(|backup| backup.kind).max() {
        None => Err("it has reported success, but backup.commands.list shows no new backup of this cluster; a \
                     `system_id` in that list must be the cluster's"
            .to_owned()),
        Some(made) if made < kind => Err(format!(
            "it has made a backup of the type {}, but one of the type {} is needed; set backup.commands.create_full",
            made.as_str(),
            kind.as_str()
        )),
        Some(_) => Ok(()),
    }
}

/// Verifies the repository.
pub(crate) async fn verify(installation: &Installation, cancel: &CancellationToken) -> Result<(), PgError> {
    let commands = Commands::new(installation, None)?;
    let Some(template) = &commands.templates.verify else {
        return Err(refused("backup.commands.verify is not configured"));
    };
    let program = commands.program(template, &[], None).await?;
    commands.run("verify", program, cancel).await.map(drop)
}

/// Deletes backups beyond the retention policy.
pub(crate) async fn expire(
    installation: &Installation,
    policy: &BackupPolicy,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    Commands::new(installation, None)?.expire(policy, cancel).await
}

/// Records a restore point after this backup.
pub(crate) async fn record_restore_point(
    installation: &Installation,
    backup: &str,
    point: &RestorePoint,
) -> Result<(), PgError> {
    let (data_dir, backup, point) = (installation.config().data_dir.clone(), backup.to_owned(), point.clone());
    blocking(move || notes::change(&data_dir, &backup, |notes| notes.points.push(point))).await
}

/// Records the result of a test of this backup.
pub(crate) async fn record_restore_test(
    installation: &Installation,
    backup: &str,
    drill: &Drill,
) -> Result<(), PgError> {
    let (data_dir, backup, drill) = (installation.config().data_dir.clone(), backup.to_owned(), drill.clone());
    blocking(move || notes::change(&data_dir, &backup, |notes| notes.drill = Some(drill))).await
}

/// Restores a backup. For a standby, the old data are removed first. For a primary, the recovery settings are written:
/// the commands need to know nothing of recovery targets.
pub(crate) async fn restore(
    installation: &Installation,
    job: &RestoreJob,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let commands = Commands::new(installation, job.stanza.as_deref())?;
    let directory = job.place.directory(installation);
    let is_beside = matches!(job.place, RestorePlace::Copy { .. });
    if is_beside && !data_dir_removal::tablespaces(&installation.data_dir()).is_empty() {
        // The command would write into the directories that the running server uses.
        return Err(refused(
            "the cluster has tablespaces, and backup.commands.restore cannot put them into other directories; begin a \
             new cluster with the backup on other hosts instead",
        ));
    }
    let (target, replaces_data) = match &job.purpose {
        RestorePurpose::Standby => (None, true),
        RestorePurpose::Primary(target) => (Some(target.clone()), false),
    };
    let backup = match &job.backup {
        Some(backup) => backup.clone(),
        None => last_before(&commands.list(cancel).await?, target.as_ref())
            .ok_or_else(|| refused("there is no backup before the time to restore to"))?,
    };
    let place = directory.clone();
    blocking(move || make_empty(&place, replaces_data)).await?;
    let path = directory.display().to_string();
    let values = [("backup", backup.as_str()), ("directory", path.as_str())];
    let program = commands.program(&commands.templates.restore, &values, Some(&job.place)).await?;
    commands.run("restore", program, cancel).await?;
    let command = commands.backup.command_line(&installation.config().data_dir).replace('%', "%%");
    let timeline = job.timeline.clone();
    blocking(move || {
        // PostgreSQL demands the history of a timeline with a number, which an archive lacks that began on this one.
        let timeline = timeline.map(|it| if begins_on(&directory, &it) { "current".to_owned() } else { it });
        let recovery = target.map(|target| recovery_settings(&command, &target, timeline.as_deref()));
        complete(&directory, recovery.as_deref())
    })
    .await
}

/// Whether the restored backup began on the timeline with this number. Blocks.
fn begins_on(directory: &Path, timeline: &str) -> bool {
    let label = fs::read_to_string(directory.join("backup_label")).unwrap_or_default();
    label.lines().any(|line| line.strip_prefix("START TIMELINE: ") == Some(timeline))
}

/// The name of the last backup from which the target can be reached.
fn last_before(backups: &[Backup], target: Option<&RestoreTarget>) -> Option<String> {
    let is_before = |backup: &&Backup| match target {
        Some(RestoreTarget::Time(at)) => backup.ended < at.as_second(),
        Some(RestoreTarget::Lsn(lsn)) => backup.end_lsn <= *lsn,
        Some(RestoreTarget::Name(_) | RestoreTarget::Xid(_) | RestoreTarget::Immediate | RestoreTarget::End) | None => {
            true
        }
    };
    let usable = backups.iter().filter(|backup| backup.is_intact()).filter(is_before);
    usable.max_by_key(|backup| backup.ended).map(|backup| backup.name.clone())
}

/// Creates the directory. It must be empty, because the commands may keep files that they find.
fn make_empty(directory: &Path, replaces_data: bool) -> Result<(), PgError> {
    if replaces_data {
        data_dir_removal::remove_data_dir(directory)?;
    }
    let failed = |source| PgError::Io { path: directory.display().to_string(), source };
    fs::DirBuilder::new().mode(0o700).recursive(true).create(directory).map_err(failed)?;
    match fs::read_dir(directory).map_err(failed)?.next() {
        None => Ok(()),
        Some(_) => Err(refused(format!("{} is not empty", directory.display()))),
    }
}

/// The settings for a recovery to the target, at whose end the server promotes itself. `command` runs the commands for
/// WAL.
fn recovery_settings(command: &str, target: &RestoreTarget, timeline: Option<&str>) -> String {
    let mut settings = vec![("restore_command".to_owned(), format!("{command} archive-get %f \"%p\""))];
    settings.extend(timeline.map(|timeline| ("recovery_target_timeline".to_owned(), timeline.to_owned())));
    if let Some((kind, value)) = backup_job::target_setting(target) {
        settings.push(match value {
            Some(value) => (format!("recovery_target_{kind}"), value),
            None => ("recovery_target".to_owned(), kind.to_owned()),
        });
        settings.push(("recovery_target_action".to_owned(), "promote".to_owned()));
    }
    settings.iter().map(|(name, value)| conf::postgresql::line(name, value)).collect()
}

/// Checks the restored files, and adds the settings of a recovery.
fn complete(directory: &Path, recovery: Option<&str>) -> Result<(), PgError> {
    // Without `backup_label`, PostgreSQL takes the copy for a crashed server and damages the data without an error.
    for name in ["PG_VERSION", "backup_label"] {
        if !directory.join(name).is_file() {
            let directory = directory.display();
            return Err(refused(format!(
                "backup.commands.restore has reported success, but {directory} contains no file {name}, so this is no \
                 backup of a running server"
            )));
        }
    }
    // Files of the server that was copied. With `standby.signal`, the recovery would never end.
    for name in ["standby.signal", "recovery.signal", "postmaster.pid"] {
        conf::write::remove(&directory.join(name))?;
    }
    let Some(recovery) = recovery else { return Ok(()) };
    let path = directory.join("postgresql.auto.conf");
    let text = fs::read_to_string(&path).unwrap_or_default();
    let text = conf::postgresql::without_recovery(&text).unwrap_or(text);
    conf::write::replace(&path, &format!("{}\n{recovery}", text.trim_end()), 0o600)?;
    conf::write::replace(&directory.join("recovery.signal"), "", 0o600).map(drop)
}

#[cfg(test)]
mod tests;
