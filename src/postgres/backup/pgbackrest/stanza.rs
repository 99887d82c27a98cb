//! The stanza of the cluster in the repository, which names the version of PostgreSQL.

use std::path::Path;

use tokio_util::sync::CancellationToken;

use crate::PgError;
use crate::installation::Installation;
use crate::processes::programs::Program;

use super::{BackrestCommand, SHORT_LIMIT, backups, info, parse};

/// Prepares the repository for this cluster. Does nothing if that was done before.
pub(crate) async fn create_stanza(installation: &Installation, cancel: &CancellationToken) -> Result<(), PgError> {
    let call = BackrestCommand::new(installation).await?;
    let created = call.args(["stanza-create"]).limit(SHORT_LIMIT).run(cancel).await.map(drop);
    if created.is_ok() || !was_upgraded(installation, cancel).await {
        return created;
    }
    tracing::info!("backups: the repository is prepared for the new version of PostgreSQL");
    let call = BackrestCommand::new(installation).await?;
    call.args(["stanza-upgrade"]).limit(SHORT_LIMIT).run(cancel).await.map(drop)
}

/// Whether the first repository answers, and knows nothing of this cluster.
pub(crate) async fn is_stanza_missing(
    installation: &Installation,
    cancel: &CancellationToken,
) -> Result<bool, PgError> {
    /// The states "missing stanza path" and "missing stanza data".
    const MISSING: [u64; 2] = [1, 3];
    let info: serde_json::Value = parse(&info(installation, None, cancel).await?)?;
    Ok(info[0]["repo"][0]["status"]["code"].as_u64().is_some_and(|code| MISSING.contains(&code)))
}

/// Whether this pgBackRest knows the version of these data. It is asked to prepare an empty repository for them, in
/// `scratch`.
pub(crate) async fn knows_version(
    program: &str,
    data_dir: &Path,
    scratch: &Path,
    cancel: &CancellationToken,
) -> Result<bool, PgError> {
    /// The exit code if it does not.
    const UNKNOWN_VERSION: i32 = 46;
    let option = |name: &str, path: &Path| format!("--{name}={}", path.display());
    let program = Program::new(program).in_c_locale().args(["--no-config", "--no-online", "--stanza=upgrade"]);
    let program = program.arg(option("pg1-path", data_dir)).arg(option("repo1-path", &scratch.join("repository")));
    let program = program.arg(option("lock-path", &scratch.join("lock"))).arg("--log-level-file=off");
    let ended = program.arg("stanza-create").limit(SHORT_LIMIT).run(cancel).await?;
    Ok(ended.code != Some(UNKNOWN_VERSION))
}

/// Whether the repository is prepared for the other side of this cluster's last upgrade to another major version.
async fn was_upgraded(installation: &Installation, cancel: &CancellationToken) -> bool {
    let Some(upgrade) = installation.config().upgrade.clone() else { return false };
    let own = installation.control_data().await.ok().and_then(|control| control.system_id);
    let backups = backups(installation, None, cancel).await.unwrap_or_default();
    let last = backups.last().and_then(|last| last.system_id.as_ref());
    match upgrade.back_to {
        None => own.as_ref() == Some(&upgrade.to_id) && last == Some(&upgrade.from_id),
        // The new version may have had no backup yet.
        Some(_) => {
            own.as_ref() == Some(&upgrade.from_id) && [Some(&upgrade.from_id), Some(&upgrade.to_id)].contains(&last)
        }
    }
}
