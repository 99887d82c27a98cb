//! The stanza of the cluster in the repository, which names the version of PostgreSQL.

use std::path::Path;

use serde_json::Value;
use tokio_util::sync::CancellationToken;

use pgherd_cluster::SystemId;
use pgherd_cluster::upgrade::UpgradeRecord;

use crate::PgError;
use crate::installation::Installation;
use crate::processes::programs::Program;

use super::{BackrestCommand, SHORT_LIMIT, info, parse};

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
    let info: Value = parse(&info(installation, None, cancel).await?)?;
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

/// Whether the repository is prepared for another major version of this cluster.
async fn was_upgraded(installation: &Installation, cancel: &CancellationToken) -> bool {
    let Some(own) = installation.control_data().await.ok().and_then(|control| control.system_id) else { return false };
    let info: Result<Value, PgError> = info(installation, None, cancel).await.and_then(|text| parse(&text));
    info.is_ok_and(|info| is_of_other_version(&info[0], &own, installation.config().upgrade.as_ref()))
}

/// The system identifier in an entry of a stanza's list `db`.
pub(super) fn cluster_of(entry: &Value) -> Option<SystemId> {
    SystemId::parse(&entry["system-id"].to_string())
}

/// The stanza has an entry for each upgrade, also for one back. Any of them may have no backup.
fn is_of_other_version(stanza: &Value, own: &SystemId, upgrade: Option<&UpgradeRecord>) -> bool {
    let all = |list: &str| stanza[list].as_array().into_iter().flatten();
    let has_had = |cluster: &SystemId| all("db").any(|entry| cluster_of(entry).as_ref() == Some(cluster));
    let present = all("db").max_by_key(|entry| entry["id"].as_u64()).and_then(cluster_of);
    if present.as_ref() == Some(own) {
        return false;
    }
    let is_side_of = |it: &&UpgradeRecord| own == if it.back_to.is_some() { &it.from_id } else { &it.to_id };
    let is_recorded = upgrade.filter(is_side_of).is_some_and(|it| match it.back_to {
        // If the stanza has gone on from these data, the record is an old one.
        None => has_had(&it.from_id) && !has_had(own),
        Some(_) => present.as_ref() == Some(&it.to_id),
    });
    // All hosts were lost before the first backup of the new version, so the old one was restored.
    let has_backup = |entry: &Value| all("backup").any(|backup| backup["database"]["id"] == entry["id"]);
    is_recorded || (has_had(own) && !all("db").filter(|entry| cluster_of(entry) == present).any(has_backup))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_its_own_cluster_changes_the_version_of_a_stanza() {
        let number = |cluster: u64| 7_725_897_200_121_499_730 + cluster;
        let id = |cluster| SystemId::parse(&number(cluster).to_string()).unwrap();
        let forth = |from, to| Some(UpgradeRecord::new(id(from), id(to), 15));
        let back = forth(1, 2).map(|it| UpgradeRecord { back_to: Some("a".into()), ..it });
        for (case, clusters, saved, own, upgrade, expected) in [
            ("an upgrade", &[1][..], &[1][..], 2, forth(1, 2), true),
            ("an upgrade before the first backup", &[1], &[], 2, forth(1, 2), true),
            ("the way back", &[1, 2], &[1, 2], 1, back.clone(), true),
            ("a second attempt", &[1, 2, 1], &[1, 2], 3, forth(1, 3), true),
            ("two upgrades without a backup between", &[1, 2], &[1], 3, forth(2, 3), true),
            ("the old version is restored", &[1, 2], &[1], 1, None, true),
            ("a copy of the old data", &[1, 2], &[1, 2], 1, None, false),
            ("a copy of the abandoned data", &[1, 2, 1], &[1, 2], 2, forth(1, 2), false),
            ("a copy from before the second attempt", &[1, 2, 1, 3], &[4], 1, back, false),
            ("another cluster", &[5], &[], 2, forth(1, 2), false),
        ] {
            let entries = (1..).zip(clusters).map(|(id, it): (u32, _)| json!({"id": id, "system-id": number(*it)}));
            let backups = saved.iter().map(|id| json!({"database": {"id": id}}));
            let stanza = json!({"db": Vec::from_iter(entries), "backup": Vec::from_iter(backups)});
            assert_eq!(is_of_other_version(&stanza, &id(own), upgrade.as_ref()), expected, "{case}");
        }
    }
}
