//! Tells a new repository of pgBackRest from one that has become empty, such as a volume that is not mounted.
//!
//! A new stanza there would hide the loss, and take the WAL that the real repository needs. So each member notes in a
//! file that the repository has had backups. It has seen them itself, or the leader has published that.

use std::path::{Path, PathBuf};

use tokio_util::sync::CancellationToken;

use super::{backup_job, pgbackrest};
use crate::data::control_data::read_control_head;
use crate::installation::Installation;
use crate::{PgError, blocking, conf};
use pgherd_cluster::access::digest;
use pgherd_config::{BackupConfig, PostgresConfig};

/// The options that say where the first repository is, without `repo1-`.
const PLACE: [&str; 8] =
    ["type", "path", "host", "sftp-host", "s3-endpoint", "s3-bucket", "gcs-bucket", "azure-container"];

/// Stands for these data in the configured repository. `None`: there are no data, or the engine is another one. Blocks.
fn fingerprint(config: &PostgresConfig) -> Option<String> {
    let (backup, engine) = backup_job::settings(config, BackupConfig::pgbackrest).ok()?;
    let place = PLACE.map(|name| engine.options.get(&format!("repo1-{name}")).map_or("", |value| value.reveal()));
    let system_id = read_control_head(Path::new(&config.data_dir))?.system_id?;
    Some(digest(&format!("{system_id} {} {}", backup.stanza, place.join(" ")))[..16].to_owned())
}

fn note_file(config: &PostgresConfig) -> PathBuf {
    Path::new(&BackupConfig::directory(&config.data_dir)).join("known-repository")
}

/// Returns the fingerprint of the configured repository if that has had backups, and notes it. `published`: what the
/// leader has got from this function.
///
/// # Errors
///
/// Fails if the note cannot be written.
pub async fn update(
    installation: &Installation,
    has_backups: bool,
    published: Option<String>,
) -> Result<Option<String>, PgError> {
    let config = installation.config();
    blocking(move || {
        let (Some(own), path) = (fingerprint(&config), note_file(&config)) else { return Ok(None) };
        if has_backups || published.as_ref() == Some(&own) {
            conf::write::replace(&path, &own, 0o600)?;
        }
        Ok(std::fs::read_to_string(path).is_ok_and(|noted| noted.contains(&own)).then_some(own))
    })
    .await
}

/// The alarm for a repository that has had backups, if it is empty now.
///
/// # Errors
///
/// Fails if the repository cannot be read, or if it is cancelled.
pub async fn alarm(installation: &Installation, cancel: &CancellationToken) -> Result<Option<String>, PgError> {
    let config = installation.config();
    let command = backup_job::settings(&config, BackupConfig::pgbackrest)?.0.command_line(&config.data_dir);
    Ok(pgbackrest::is_stanza_missing(installation, cancel).await?.then(|| {
        format!(
            "it had backups of this cluster, and is empty now; mount it again. If they are lost for good, run on {} as \
             the server's user: {command} --no-online stanza-create",
            config.name
        )
    }))
}
