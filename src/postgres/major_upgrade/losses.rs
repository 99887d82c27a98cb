//! What `pg_upgrade` accepts and the cluster would lose. A rehearsal names it, and the upgrade looks again directly
//! before it stops the server.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::cluster::upgrade::{UpgradeObstacle, UpgradeOrder};
use crate::postgres::installation::Installation;
use crate::postgres::isolated_server::{remove_runtime_files, write_runtime_files};
use crate::postgres::programs::Program;
use crate::postgres::{PgError, version};

use super::failed;

/// The first version from which `pg_upgrade` takes along logical slots, and the tables and positions of subscriptions.
const KEEPS_REPLICATION: u32 = 170_000;

const SLOTS: &str = "SELECT slot_name::text, active FROM pg_replication_slots \
     WHERE slot_type = 'logical' AND NOT temporary ORDER BY 1";

const SUBSCRIPTIONS: &str = "SELECT datname::text, quote_ident(subname) FROM pg_subscription \
     JOIN pg_database d ON d.oid = subdbid ORDER BY 1, 2";

/// The first file that a standby of the new version asks the archive for.
const SECOND_TIMELINE: &str = "00000002.history";

const ARCHIVE_LIMIT: Duration = Duration::from_secs(60);

/// The logical slots and the subscriptions of the running server that the upgrade cannot take along.
pub async fn lost_replication(
    installation: &Installation,
    order: &UpgradeOrder,
) -> Result<Vec<UpgradeObstacle>, PgError> {
    let session = installation.connect(&installation.superuser_params()).await?;
    let from = version::of_data_dir(&installation.data_dir()).unwrap_or_default();
    let rows = session.query(SLOTS, &[]).await.map_err(failed)?;
    let slots = rows.iter().map(|row| (row.get::<_, String>(0), row.get::<_, bool>(1)));
    let is_kept =
        |name: &String, is_active| order.drop_slots.contains(name) || (from >= KEEPS_REPLICATION && is_active);
    let lost = slots.filter(|(name, is_active)| !is_kept(name, *is_active));
    let mut found: Vec<UpgradeObstacle> = lost.map(|(name, _)| lost_slot(&name, from)).collect();
    if from < KEEPS_REPLICATION {
        let rows = session.query(SUBSCRIPTIONS, &[]).await.map_err(failed)?;
        found.extend(rows.iter().map(|row| lost_subscription(row.get(0), row.get(1), from)));
    }
    Ok(found)
}

fn lost_slot(name: &str, from: u32) -> UpgradeObstacle {
    let (what, solution) = if from < KEEPS_REPLICATION {
        let what = format!("replication slot {name} cannot be taken along from PostgreSQL {}", version::show(from));
        (what, format!("--drop-slot {name}, and let its consumer begin again"))
    } else {
        let what = format!("replication slot {name} has no consumer that could receive the last changes");
        (what, format!("start its consumer, or --drop-slot {name}"))
    };
    UpgradeObstacle { database: None, what, solution: Some(solution) }
}

fn lost_subscription(database: String, name: &str, from: u32) -> UpgradeObstacle {
    let what = format!(
        "subscription {name} would lose its tables and its position, which PostgreSQL {} does not pass on, and would \
         then discard the publisher's rows; after the upgrade, empty its tables and create it again",
        version::show(from)
    );
    UpgradeObstacle { database: Some(database), what, solution: Some(format!("DROP SUBSCRIPTION {name}")) }
}

/// The new version begins on timeline 1, and its standbys do not start if they find later timelines of the old one in
/// the archive. pgBackRest keeps the versions apart.
pub(super) async fn shared_archive(
    installation: &Installation,
    cancel: &CancellationToken,
) -> Result<Option<UpgradeObstacle>, PgError> {
    let config = installation.config();
    let has_pgbackrest = config.backup.as_ref().is_some_and(|backup| backup.pgbackrest().is_some());
    let command = config.recovery_conf.get("restore_command");
    let Some(command) = command.filter(|command| !has_pgbackrest && !command.contains("pgbackrest")) else {
        return Ok(None);
    };
    let file = write_runtime_files(installation).await?.join(SECOND_TIMELINE);
    let parts = command.split("%%").map(|part| {
        part.replace("%f", SECOND_TIMELINE).replace("%r", &"0".repeat(24)).replace("%p", &file.display().to_string())
    });
    let program = Program::new("/bin/sh").arg("-c").arg(parts.collect::<Vec<_>>().join("%"));
    let ended = program.in_directory(&installation.data_dir()).limit(ARCHIVE_LIMIT).run(cancel).await;
    let is_found = file.exists();
    remove_runtime_files(&installation.data_dir());
    let solution = match config.backup {
        Some(_) => {
            "let the WAL go to a new, empty place: set another `backup.stanza` on every member if the commands use it, and reload"
        }
        None => "let archive_command and restore_command use a new, empty place",
    };
    Ok((ended?.is_success() && is_found).then(|| UpgradeObstacle {
        database: None,
        what: format!("the WAL archive has {SECOND_TIMELINE}, with which no replica of the new version would start"),
        solution: Some(solution.to_owned()),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_lost_before_17_and_without_a_consumer() {
        assert!(lost_slot("cdc", 150_000).what.contains("cannot be taken along from PostgreSQL 15"));
        assert!(lost_slot("cdc", 170_000).solution.unwrap().starts_with("start its consumer"));
    }
}
