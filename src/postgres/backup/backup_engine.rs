//! The port to the engine that makes, keeps and restores backups: pgBackRest, or the operator's commands.
//!
//! An engine can make and list backups, restore one into a directory, and archive and fetch WAL. It may be unable to do
//! other work: [`check_ability`] tells in advance. Choosing the backup for a new replica is the same for all engines.

use serde_json::Value;
use tokio_util::sync::CancellationToken;

use pgherd_cluster::backup::{Backup, BackupKind, BackupStandby, BackupWork};
use pgherd_cluster::citus::points::backup_limit;
use pgherd_cluster::restore::{Branch, Drill, RestorePoint, RestoreTarget};
use pgherd_cluster::tags::as_boolish;
use pgherd_cluster::{HistoryLine, Lsn, SystemId, Timeline, Upstream};
use pgherd_config::backup::{ACCEPT_LOSS, BackupEngine, VIA_TIMELINE};
use pgherd_config::merge;
use pgherd_config::{BackupPolicy, BootstrapConfig, PostgresConfig};

use super::backup_job::{self, RestoreJob, RestorePlace, RestorePurpose};
use super::{backup_commands, pgbackrest};
use crate::client::connection::CONNECT_LIMIT;
use crate::client::replication::{ConnectionTarget, Replication};
use crate::installation::Installation;
use crate::staging::shared_tablespaces;
use crate::wal::archive_gap::{self, ArchiveGap};
use crate::wal::skipped_timelines::reserve_timelines;
use crate::wal::{archive_end, restore_wal, wal_fetch};
use crate::{PgError, blocking};

/// A replica restored from a backup must replay all WAL since the backup. If that is more than both this size and this
/// share of the cluster's size, copying the leader is faster.
const LEAST_WAL_BYTES: u64 = 1 << 30;
const MOST_WAL_PERCENT: u64 = 30;

/// The configured engine.
fn engine(config: &PostgresConfig) -> Result<&BackupEngine, PgError> {
    let unconfigured = || PgError::Refused("section `backup` of the configuration names no engine".to_owned());
    config.backup.as_ref().map(|backup| &backup.engine).ok_or_else(unconfigured)
}

/// Writes the engine's files if they have changed. Does nothing without an engine. Blocks.
///
/// # Errors
///
/// Fails if a file cannot be written, a key file cannot be read, or others may write to the directory.
pub fn write_config(config: &PostgresConfig) -> Result<(), PgError> {
    if config.backup.is_none() {
        return Ok(());
    }
    match engine(config)? {
        BackupEngine::PgBackRest(_) => pgbackrest::write_config(config),
        BackupEngine::Commands(_) => backup_commands::write_config(config),
    }
}

/// The engine's configuration without passwords and keys. `None`: no engine is configured.
pub fn redacted_config(config: &PostgresConfig) -> Option<String> {
    match engine(config).ok()? {
        BackupEngine::PgBackRest(_) => pgbackrest::redacted_config(config),
        BackupEngine::Commands(_) => backup_commands::redacted_config(config),
    }
}

/// Checks whether the engine can do this work at all.
///
/// # Errors
///
/// Fails with the missing setting.
pub fn check_ability(config: &PostgresConfig, work: BackupWork) -> Result<(), PgError> {
    let Some(commands) = config.backup.as_ref().and_then(|backup| backup.commands()) else { return Ok(()) };
    let (name, command) = match work {
        BackupWork::Verify => ("verify", &commands.verify),
        BackupWork::Expire => ("expire", &commands.expire),
        BackupWork::Create(_) | BackupWork::Restore | BackupWork::Drill => return Ok(()),
    };
    if command.is_some() {
        return Ok(());
    }
    Err(PgError::Refused(format!(
        "`engine: command` cannot do this on this member, because backup.commands.{name} is not configured"
    )))
}

/// Prepares the repository for this cluster. Does nothing if that was done before.
///
/// # Errors
///
/// Fails if the repository contains another cluster with this name, if the engine fails or cannot be run, or if it is
/// cancelled.
pub async fn prepare(installation: &Installation, cancel: &CancellationToken) -> Result<(), PgError> {
    match engine(&installation.config())? {
        BackupEngine::PgBackRest(_) => pgbackrest::create_stanza(installation, cancel).await,
        // The commands have no such step. This shows whether the repository can be read.
        BackupEngine::Commands(_) => backup_commands::backups(installation, None, cancel).await.map(drop),
    }
}

/// This cluster's backups in the repository, oldest first.
pub async fn backups(installation: &Installation, cancel: &CancellationToken) -> Result<Vec<Backup>, PgError> {
    backup_job::own_backups(installation, backups_of(installation, None, cancel).await?).await
}

/// The backups of the cluster named `stanza`, or of the configured one, also those from before an upgrade.
pub async fn backups_of(
    installation: &Installation,
    stanza: Option<&str>,
    cancel: &CancellationToken,
) -> Result<Vec<Backup>, PgError> {
    match engine(&installation.config())? {
        BackupEngine::PgBackRest(_) => pgbackrest::backups(installation, stanza, cancel).await,
        BackupEngine::Commands(_) => backup_commands::backups(installation, stanza, cancel).await,
    }
}

/// Makes a backup of the running primary. When this returns, the backup is complete, including its WAL. `standby`: read
/// the files of this standby instead, which only pgBackRest can do.
pub async fn back_up(
    installation: &Installation,
    kind: BackupKind,
    policy: &BackupPolicy,
    standby: Option<&BackupStandby>,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    match engine(&installation.config())? {
        BackupEngine::PgBackRest(_) => pgbackrest::back_up(installation, kind, policy, standby, cancel).await,
        BackupEngine::Commands(_) if standby.is_some() => {
            Err(PgError::Refused("`engine: command` cannot read the files of another member".to_owned()))
        }
        BackupEngine::Commands(_) => backup_commands::back_up(installation, kind, policy, cancel).await,
    }
}

/// Runs the server through which the leader reads this member's files for a backup, until it ends or is cancelled.
///
/// # Errors
///
/// Fails if no server is configured, if it fails or cannot be run, or if it is cancelled.
pub async fn serve(installation: &Installation, cancel: &CancellationToken) -> Result<(), PgError> {
    match engine(&installation.config())? {
        BackupEngine::PgBackRest(_) => pgbackrest::serve(installation, cancel).await,
        BackupEngine::Commands(_) => Err(PgError::Refused("`engine: command` has no server".to_owned())),
    }
}

/// Archives the WAL of this branch from the position `since` to the beginning of its timeline, as far as the archive
/// lacks it and this server has it. Only for pgBackRest: the operator's commands cannot list the archive.
///
/// # Errors
///
/// Fails if the archive cannot be read, if the WAL directory cannot be changed, or if it is cancelled.
pub async fn complete_archive(
    installation: &Installation,
    since: Lsn,
    branch: &Branch,
    cancel: &CancellationToken,
) -> Result<ArchiveGap, PgError> {
    match engine(&installation.config())? {
        BackupEngine::PgBackRest(_) => archive_gap::close(installation, since, branch, cancel).await,
        BackupEngine::Commands(_) => Ok(ArchiveGap::default()),
    }
}

/// Whether the archive of pgBackRest has the history of this timeline.
///
/// # Errors
///
/// Fails if the archive cannot be listed.
pub async fn has_timeline(installation: &Installation, timeline: Timeline) -> Result<bool, PgError> {
    let files = pgbackrest::archived_files(installation, &[], &CancellationToken::new()).await?;
    Ok(files.contains_key(&timeline.history_file()))
}

/// The history of a timeline, from the archive.
///
/// # Errors
///
/// Fails if no engine is configured, or if the archive does not have the history or does not answer in time.
pub async fn archived_history(installation: &Installation, timeline: Timeline) -> Result<Vec<HistoryLine>, PgError> {
    wal_fetch::archived_history(installation, timeline).await
}

/// The WAL segments that a restore of this backup to the target needs and the archive lacks, in the order of the WAL.
/// `timelines` lead to the target, each with its end. The last one ends at the server's present position.
///
/// # Errors
///
/// Fails if the archive cannot be listed, or if it is cancelled.
pub async fn missing_wal(
    installation: &Installation,
    backup: &Backup,
    target: &RestoreTarget,
    timelines: &[(Timeline, Lsn)],
    cancel: &CancellationToken,
) -> Result<Vec<String>, PgError> {
    let refused = |why: &str| Err(PgError::Refused(why.to_owned()));
    match engine(&installation.config())? {
        BackupEngine::PgBackRest(engine) if engine.has_several_repositories() => {
            refused("there are several repositories, and only the first one can be listed")
        }
        BackupEngine::PgBackRest(_) => restore_wal::missing(installation, backup, target, timelines, cancel).await,
        BackupEngine::Commands(_) => refused("`engine: command` cannot list the archive"),
    }
}

/// Verifies the repository.
///
/// # Errors
///
/// Fails if the engine finds damage, fails or cannot be run, or if it is cancelled.
pub async fn verify(installation: &Installation, cancel: &CancellationToken) -> Result<(), PgError> {
    match engine(&installation.config())? {
        BackupEngine::PgBackRest(_) => pgbackrest::verify(installation, cancel).await,
        BackupEngine::Commands(_) => backup_commands::verify(installation, cancel).await,
    }
}

/// Deletes backups beyond the retention policy, with their WAL.
pub async fn expire(
    installation: &Installation,
    policy: &BackupPolicy,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    match engine(&installation.config())? {
        BackupEngine::PgBackRest(_) => pgbackrest::expire(installation, policy, cancel).await,
        BackupEngine::Commands(_) => backup_commands::expire(installation, policy, cancel).await,
    }
}

/// Records a restore point with the backup before it.
///
/// # Errors
///
/// Fails if it cannot be stored, or if the engine is cancelled.
pub async fn record_restore_point(
    installation: &Installation,
    backup: &str,
    point: &RestorePoint,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    match engine(&installation.config())? {
        BackupEngine::PgBackRest(_) => pgbackrest::record_restore_point(installation, backup, point, cancel).await,
        BackupEngine::Commands(_) => backup_commands::record_restore_point(installation, backup, point).await,
    }
}

/// Records the result of a restore test with the backup.
///
/// # Errors
///
/// Fails if it cannot be stored, or if the engine is cancelled.
pub async fn record_restore_test(
    installation: &Installation,
    backup: &str,
    drill: &Drill,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    match engine(&installation.config())? {
        BackupEngine::PgBackRest(_) => pgbackrest::record_restore_test(installation, backup, drill, cancel).await,
        BackupEngine::Commands(_) => backup_commands::record_restore_test(installation, backup, drill).await,
    }
}

/// Restores a backup into a directory. For a primary, the engine also writes the settings of the recovery.
pub(crate) async fn restore(
    installation: &Installation,
    job: &RestoreJob,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    match engine(&installation.config())? {
        BackupEngine::PgBackRest(_) => pgbackrest::restore(installation, job, cancel).await,
        BackupEngine::Commands(_) => backup_commands::restore(installation, job, cancel).await,
    }
}

/// Fills the data directory from the newest backup, as a standby.
///
/// # Errors
///
/// Fails, without any change, if there is no intact backup of the source's cluster and timeline, if there is too much
/// WAL since, or if the archive lacks that timeline. Also fails if the engine fails or is cancelled.
pub async fn restore_standby(
    installation: &Installation,
    source: Option<&Upstream>,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let Some(source) = source else {
        let why = "a replica is created from a backup only if there is a leader to compare the backup with";
        return Err(PgError::Refused(why.to_owned()));
    };
    // The data that the replica replaces may be those of another cluster, so the leader's identifier decides below.
    let found = backups_of(installation, None, cancel).await?;
    let target = ConnectionTarget::new(&installation.replication_params(source))?;
    let mut connection = Replication::connect(&target, CONNECT_LIMIT).await?;
    let leader = connection.identify_system().await?;
    let lines = match leader.timeline {
        Timeline(1) => Vec::new(),
        timeline => connection.timeline_history(timeline).await?,
    };
    let branch = Branch { timeline: Some(leader.timeline), lines };
    let Some(backup) = standby_base(&found, leader.system_id.as_ref(), &branch) else {
        return Err(PgError::Refused("there is no intact backup of this cluster on its present timeline".to_owned()));
    };
    check_distance(backup, leader.position)?;
    if backup.timeline().is_some_and(|timeline| timeline < leader.timeline) {
        check_archive(installation, leader.timeline, cancel).await?;
    }
    tracing::info!("restoring backup {} as a standby", backup.name);
    let job = RestoreJob {
        stanza: None,
        backup: Some(backup.name.clone()),
        size_bytes: Some(backup.size_bytes),
        purpose: RestorePurpose::Standby,
        timeline: None,
        place: RestorePlace::DataDir,
    };
    restore(installation, &job, cancel).await
}

/// The newest backup of the cluster with this system identifier from which WAL leads to the end of the branch. Not a
/// damaged one: the leader's data may be intact, and the replica would keep the damage.
fn standby_base<'a>(backups: &'a [Backup], system_id: Option<&SystemId>, branch: &Branch) -> Option<&'a Backup> {
    let is_of_it = |backup: &&Backup| backup.system_id.is_some() && backup.system_id.as_ref() == system_id;
    let usable = backups.iter().filter(is_of_it).filter(|backup| backup.is_intact() && backup.is_on(branch));
    usable.max_by_key(|backup| backup.ended)
}

fn check_distance(backup: &Backup, leader: Lsn) -> Result<(), PgError> {
    let wal = leader.0.saturating_sub(backup.end_lsn.0);
    let most = LEAST_WAL_BYTES.max(backup.size_bytes / 100 * MOST_WAL_PERCENT);
    if wal <= most {
        return Ok(());
    }
    Err(PgError::Refused(format!(
        "backup {} is {} MB of WAL behind the leader, and more than {} MB are too much for a cluster of {} MB",
        backup.name,
        wal >> 20,
        most >> 20,
        backup.size_bytes >> 20
    )))
}

/// Checks that the archive has the history of the leader's timeline. Otherwise the replica would follow the timeline
/// before it, for which an earlier leader may have archived WAL that the cluster has lost or discarded. PostgreSQL
/// archives the history first. Checks nothing if the archive cannot be listed: with several repositories, or with the
/// operator's commands.
async fn check_archive(
    installation: &Installation,
    leader: Timeline,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    if !can_list_archive(installation)? {
        return Ok(());
    }
    let name = leader.history_file();
    let archived = pgbackrest::archived_files(installation, std::slice::from_ref(&name), cancel).await?;
    if archived.contains_key(&name) {
        return Ok(());
    }
    Err(PgError::Refused(format!("the leader is on timeline {leader}, which is not in the archive yet")))
}

/// The fields of `bootstrap.backup` that are no target. The last three are those of every `bootstrap.method`.
const BESIDE_TARGET: [&str; 8] = [
    "stanza",
    "backup",
    "timeline",
    VIA_TIMELINE,
    ACCEPT_LOSS,
    "recovery_conf",
    "keep_existing_recovery_conf",
    "no_params",
];

/// The point at which `bootstrap.backup` lets a new cluster begin.
pub(crate) fn bootstrap_target(bootstrap: &BootstrapConfig) -> Result<RestoreTarget, PgError> {
    let section = bootstrap.section.get("backup").and_then(Value::as_object).cloned().unwrap_or_default();
    RestoreTarget::read_strictly(&section, &BESIDE_TARGET)
        .map_err(|why| PgError::Refused(format!("bootstrap.backup: {why}")))
}

/// Fills the empty data directory for a new cluster, as `bootstrap.backup` says. The server recovers to the target when
/// it is started, and then promotes itself.
///
/// # Errors
///
/// Fails if `bootstrap.backup` is invalid, if the cluster in the backup runs on this host with tablespaces, if the
/// engine fails or cannot be run, or if it is cancelled.
pub async fn restore_cluster(
    installation: &Installation,
    bootstrap: &BootstrapConfig,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let section = bootstrap.section.get("backup").and_then(Value::as_object).cloned().unwrap_or_default();
    let target = bootstrap_target(bootstrap)?;
    tracing::info!("restoring a backup for the new cluster, {}", target.description());
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let is_to_end =
        target == RestoreTarget::End && matches!(engine(&installation.config())?, BackupEngine::PgBackRest(_));
    let limit = backup_limit(&target);
    let mut job = RestoreJob {
        stanza: section.get("stanza").and_then(Value::as_str).map(str::to_owned),
        backup: section.get("backup").map(text),
        size_bytes: None,
        purpose: RestorePurpose::Primary(target.clone()),
        timeline: section.get("timeline").map(text),
        place: RestorePlace::DataDir,
    };
    let known = backups_of(installation, job.stanza.as_deref(), cancel).await?;
    let before = known.iter().rfind(|backup| backup.is_intact() && limit.is_some_and(|limit| backup.ended < limit));
    job.backup = job.backup.or_else(|| before.map(|backup| backup.name.clone()));
    if job.timeline.is_none() {
        choose_history(installation, &mut job, &target, &known, &section, cancel).await?;
    }
    let skipped = numbers_to_skip(installation, &job, cancel).await?;
    let source = known.into_iter().rev().find_map(|backup| backup.system_id);
    let (again, data_dir) = (source.clone(), installation.data_dir());
    blocking(move || shared_tablespaces::check(source.as_ref())).await?;
    restore(installation, &job, cancel).await?;
    blocking(move || {
        reserve_timelines(&data_dir.join("pg_wal"), &skipped)?;
        if is_to_end {
            archive_end::fail_at_damage(&data_dir)?;
        }
        // The cluster may have got a tablespace during the restore, and may still get one during the recovery.
        if !shared_tablespaces::check(again.as_ref())? {
            return Ok(());
        }
        tracing::info!(
            "a server of the restored cluster runs on this host: the recovery fails if the WAL since the backup creates \
             a tablespace, because both would use its directory"
        );
        shared_tablespaces::forbid_new(&data_dir)
    })
    .await
}

/// Only the archive of pgBackRest's first repository can be listed.
fn can_list_archive(installation: &Installation) -> Result<bool, PgError> {
    Ok(matches!(engine(&installation.config())?, BackupEngine::PgBackRest(it) if !it.has_several_repositories()))
}

/// The timeline numbers that the promotion after this job must skip. There are none unless the job names its timeline
/// by a number: with `latest`, PostgreSQL would try to follow a reserved one.
pub(crate) async fn numbers_to_skip(
    installation: &Installation,
    job: &RestoreJob,
    cancel: &CancellationToken,
) -> Result<Vec<Timeline>, PgError> {
    let (reached, stanza) = (job.timeline.as_ref().and_then(|text| text.parse().ok()), job.stanza.as_deref());
    let (Some(reached), true) = (reached, can_list_archive(installation)?) else { return Ok(Vec::new()) };
    let known = backups_of(installation, stanza, cancel).await?;
    let backups = Vec::from_iter(known.iter().filter(|it| job.backup.as_ref().is_none_or(|name| it.name == *name)));
    archive_end::numbers_without_history(installation, stanza, &backups, Timeline(reached), cancel).await
}

/// Gives a job the last timeline of the cluster, and a backup on it, if these are known. Without a target, it refuses
/// an archive with a gap.
async fn choose_history(
    installation: &Installation,
    job: &mut RestoreJob,
    target: &RestoreTarget,
    known: &[Backup],
    section: &serde_json::Map<String, Value>,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let accepts_loss = section.get(ACCEPT_LOSS).and_then(as_boolish) == Some(true);
    let invalid = |_| PgError::Refused(format!("bootstrap.backup.{VIA_TIMELINE} must be the number of a timeline"));
    let via =
        section.get(VIA_TIMELINE).map(|value| merge::text(value).parse().map(Timeline)).transpose().map_err(invalid)?;
    let fits = |backup: &&Backup| match (&job.backup, target) {
        (Some(name), _) => backup.name == *name,
        (None, RestoreTarget::Time(at)) => backup.ended < at.as_second(),
        (None, RestoreTarget::Lsn(lsn)) => backup.end_lsn <= *lsn,
        (None, RestoreTarget::Name(_) | RestoreTarget::Xid(_) | RestoreTarget::Immediate | RestoreTarget::End) => true,
    };
    let backups = Vec::from_iter(known.iter().filter(fits));
    if !can_list_archive(installation)? || backups.is_empty() {
        return Ok(());
    }
    let found = archive_end::ArchivedHistory::find(installation, job.stanza.as_deref(), backups, via, cancel).await?;
    let Some(history) = found else { return Ok(()) };
    (job.backup, job.timeline) = (Some(history.backup.name.clone()), Some(history.timeline.to_string()));
    let end = if *target == RestoreTarget::End { history.end().await? } else { None };
    let Some(end) = end else { return Ok(()) };
    match end.gap {
        Some(file) if accepts_loss => tracing::warn!("the archive lacks {file}: all that follows it is given up"),
        Some(file) => {
            return Err(PgError::Refused(format!(
                "the archive lacks {file}, so all later commits would be lost. Put that file back. To give them up, \
                 repeat `pgherd init` with --accept-loss, or set bootstrap.backup.{ACCEPT_LOSS}: true"
            )));
        }
        None => {}
    }
    job.timeline = Some(end.timeline.to_string());
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::sync::Arc;

    use super::*;
    use pgherd_config::Secret;
    use pgherd_config::backup::{BackupConfig, PgBackRestConfig};
    use pgherd_config::fixtures::config;

    #[test]
    fn a_replica_begins_with_the_newest_intact_backup_of_its_cluster() {
        let made = |system_id: &str, ended| Backup {
            system_id: SystemId::parse(system_id),
            ..pgherd_cluster::fixtures::backup(BackupKind::Full, ended)
        };
        let (own, other) = ("7721674780735462635", "7721674780735462636");
        let mut backups = [made(own, 10), made(own, 20), made(other, 30), made("", 40)];
        let own = SystemId::parse(own);
        let base = |backups: &[Backup]| Some(standby_base(backups, own.as_ref(), &Branch::default())?.ended);
        assert_eq!(base(&backups), Some(20));
        backups[1].drill = Some(Drill { at: 50, took: 1, problem: Some("wrong checksum".to_owned()) });
        assert_eq!(base(&backups), Some(10));
        assert_eq!(base(&backups[1..]), None);
    }

    #[tokio::test]
    async fn no_wal_is_missing_while_another_repository_may_have_it() {
        let options = ["repo1-path", "repo2-path"].map(|name| (name.to_owned(), Secret::new("/backups"))).into();
        let engine = BackupEngine::PgBackRest(PgBackRestConfig { options, ..PgBackRestConfig::default() });
        let backup = Some(BackupConfig { stanza: "demo".to_owned(), engine });
        let installation = Installation::new(Arc::new(PostgresConfig { backup, ..config(&[]) }));
        let backup = pgherd_cluster::fixtures::backup(BackupKind::Full, 1);
        let cancel = CancellationToken::new();
        let listed = missing_wal(&installation, &backup, &RestoreTarget::End, &[], &cancel).await;
        assert!(listed.unwrap_err().to_string().contains("several repositories"));
    }

    /// An earlier leader may have archived more of the timeline before than the cluster has.
    #[tokio::test]
    async fn no_replica_is_restored_before_the_leaders_timeline_is_archived() {
        const ENGINE: &str = "#!/bin/sh\necho '{\"15-1\": {}, \"00000002.history\": {}}'\n";
        let root = tempfile::tempdir().unwrap();
        let program = root.path().join("engine");
        fs::write(&program, ENGINE).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let engine = PgBackRestConfig { program: program.display().to_string(), ..PgBackRestConfig::default() };
        let backup = Some(BackupConfig { stanza: "demo".to_owned(), engine: BackupEngine::PgBackRest(engine) });
        let data_dir = root.path().join("data").display().to_string();
        let installation = Installation::new(Arc::new(PostgresConfig { data_dir, backup, ..config(&[]) }));
        let cancel = CancellationToken::new();
        check_archive(&installation, Timeline(2), &cancel).await.unwrap();
        let why = check_archive(&installation, Timeline(3), &cancel).await.unwrap_err().to_string();
        assert!(why.contains("timeline 3, which is not in the archive yet"), "{why}");
    }

    #[test]
    fn a_backup_with_too_much_wal_since_is_rejected() {
        let backup = |size_bytes| Backup { size_bytes, ..pgherd_cluster::fixtures::backup(BackupKind::Full, 1) };
        assert!(check_distance(&backup(0), Lsn(1 << 30)).is_ok());
        let why = check_distance(&backup(0), Lsn(2 << 30)).unwrap_err().to_string();
        assert!(why.contains("2048 MB of WAL behind the leader") && why.contains("1024 MB are too much"), "{why}");
        assert!(check_distance(&backup(100 << 30), Lsn(29 << 30)).is_ok());
        assert!(check_distance(&backup(100 << 30), Lsn(31 << 30)).is_err());
    }
}
