//! Deletes old backups.

use tokio_util::sync::CancellationToken;

use crate::PgError;
use crate::backup::backup_job;
use crate::installation::Installation;
use pgherd_cluster::backup::Backup;
use pgherd_cluster::retention::Retention;
use pgherd_config::{BackupConfig, BackupPolicy};
use pgherd_io::clock::{Clock as _, SystemClock};

use super::{BackrestCommand, backups};

/// Deletes old backups, unless the newest full backup is damaged or the operator has set `expire-auto: n`. pgBackRest's
/// own expiration after a backup does not consider damage.
pub(super) async fn expire_after_backup(
    installation: &Installation,
    policy: &BackupPolicy,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let config = installation.config();
    let (_, engine) = backup_job::settings(&config, BackupConfig::pgbackrest)?;
    if engine.options.get("expire-auto").is_some_and(|value| value.reveal() == "n") {
        return Ok(());
    }
    let all = backups(installation, None, cancel).await?;
    backup_job::check_expiry(&all)?;
    expire_among(installation, &all, policy, cancel).await
}

/// Deletes backups beyond the retention policy, with their WAL.
pub(crate) async fn expire(
    installation: &Installation,
    policy: &BackupPolicy,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    expire_among(installation, &backups(installation, None, cancel).await?, policy, cancel).await
}

async fn expire_among(
    installation: &Installation,
    all: &[Backup],
    policy: &BackupPolicy,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let run = async |options: Vec<String>| {
        BackrestCommand::new(installation).await?.args(options).args(["expire"]).run(cancel).await.map(drop)
    };
    let config = installation.config();
    // The list does not tell which of several repositories has a backup.
    let has_several = backup_job::settings(&config, BackupConfig::pgbackrest)?.1.has_several_repositories();
    if has_several || all.iter().all(|backup| backup.system_id == all[0].system_id) {
        return run(retention(policy)).await;
    }
    let own = installation.control_data().await?.system_id;
    let way_back = config.upgrade.iter().filter(|upgrade| upgrade.has_way_back()).map(|upgrade| &upgrade.from_id);
    let wanted = match policy.keep_days {
        Some(days) => Retention::Since(SystemClock.now_ms() / 1000 - i64::from(days) * 86_400),
        None => Retention::Count(policy.keep_full as usize),
    };
    let (kept, deleted) = wanted.divide(all, &Vec::from_iter(way_back.chain(&own)));
    let keeping =
        |count: usize| vec!["--repo1-retention-full-type=count".to_owned(), format!("--repo1-retention-full={count}")];
    for backup in &deleted {
        run([keeping(all.len()), vec![format!("--set={}", backup.name)]].concat()).await?;
    }
    // This deletes the WAL that no backup needs any more.
    run(keeping(kept.len())).await
}

pub(super) fn retention(policy: &BackupPolicy) -> Vec<String> {
    match policy.keep_days {
        Some(days) => vec!["--repo1-retention-full-type=time".to_owned(), format!("--repo1-retention-full={days}")],
        None => vec![format!("--repo1-retention-full={}", policy.keep_full)],
    }
}
