//! What `pg_upgrade` accepts and the cluster would lose. A rehearsal names it, and the upgrade looks again directly
//! before it stops the server.

use std::collections::BTreeSet;

use tokio_util::sync::CancellationToken;

use crate::installation::Installation;
use crate::wal::archive_reader::ArchiveReader;
use crate::{PgError, version};
use pgherd_cluster::Timeline;
use pgherd_cluster::upgrade::{UpgradeObstacle, UpgradeOrder};
use pgherd_config::backup::shell_quote;

use super::failed;

/// The first version from which `pg_upgrade` takes along logical slots, and the tables and positions of subscriptions.
const KEEPS_REPLICATION: u32 = 170_000;

/// The first version whose lock table has half the room for the same [`LOCKS`].
const HALVES_LOCKS: u32 = 190_000;

const LOCKS: &str = "max_locks_per_transaction";

const SLOTS: &str = "SELECT slot_name::text, active FROM pg_replication_slots \
     WHERE slot_type = 'logical' AND NOT temporary ORDER BY 1";

const SUBSCRIPTIONS: &str = "SELECT datname::text, quote_ident(subname), subenabled FROM pg_subscription \
     JOIN pg_database d ON d.oid = subdbid ORDER BY 1, 2";

/// What the upgrade cannot take along from the running server: logical slots, subscriptions, and room for locks.
pub async fn losses_of_server(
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
    if !order.accepted_losses.iter().any(|name| name == LOCKS) {
        let running = session.query_one("SELECT current_setting($1)::int8", &[&LOCKS]).await.map_err(failed)?.get(0);
        let config = installation.config();
        let configured = config.parameters.get(LOCKS).and_then(|value| value.parse().ok()).unwrap_or(running);
        found.extend(lost_locks(&config.scope, (from, order.to * 10_000), (running, configured)));
    }
    Ok(found)
}

/// The upgrade restarts the servers, so a `configured` value that waits for a restart is enough.
fn lost_locks(cluster: &str, (from, to): (u32, u32), (running, configured): (i64, i64)) -> Option<UpgradeObstacle> {
    let (needed, cluster) = (2 * running, shell_quote(cluster));
    (from < HALVES_LOCKS && to >= HALVES_LOCKS && configured < needed).then(|| UpgradeObstacle {
        database: None,
        what: format!("PostgreSQL {} has room for only half as many locks with {LOCKS} {running}", version::show(to)),
        solution: Some(format!(
            "--accept-loss {LOCKS}, or without a restart: pgherdctl edit-config {cluster} -p {LOCKS}={needed}"
        )),
    })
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
    let Some(command) = config.recovery_conf.get("restore_command") else { return Ok(None) };
    // The script of `engine: command` has that word in its path, too.
    if config.backup.as_ref().map_or(command.contains("pgbackrest"), |backup| backup.pgbackrest().is_some()) {
        return Ok(None);
    }
    let own = installation.control_data().await?.checkpoint_timeline.map_or(1, |timeline| timeline.0);
    // The archive may have begun later, and a restore may have left later timelines.
    let timelines = BTreeSet::from([2, own.saturating_sub(1).max(2), own.max(2), own.saturating_add(1)]);
    let mut found = None;
    let archive = ArchiveReader::new(installation, command.clone(), "upgrade", cancel);
    for timeline in timelines.into_iter().map(Timeline) {
        if found.is_none() && archive.history(timeline).await?.is_some() {
            found = Some(timeline.history_file());
        }
    }
    let solution = match config.backup {
        Some(_) => {
            "let the WAL go to a new, empty place: set another `backup.stanza` on every member if the commands use it, and reload"
        }
        None => "let archive_command and restore_command use a new, empty place",
    };
    Ok(found.map(|name| UpgradeObstacle {
        database: None,
        what: format!("the WAL archive has {name}, which the replicas of the new version would try to follow"),
        solution: Some(solution.to_owned()),
    }))
}

/// The subscriptions that are enabled, each as `database: name`.
pub async fn subscriptions(installation: &Installation) -> Result<Vec<String>, PgError> {
    let session = installation.connect(&installation.superuser_params()).await?;
    let rows = session.query(SUBSCRIPTIONS, &[]).await.map_err(failed)?;
    let enabled = rows.iter().filter(|row| row.get(2));
    Ok(enabled.map(|row| format!("{}: {}", row.get::<_, &str>(0), row.get::<_, &str>(1))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_setting_for_locks_must_be_doubled_for_19() {
        for (versions, values, advised) in [
            ((180_000, 190_000), (64, 64), Some("128")),
            ((150_000, 200_000), (256, 300), Some("512")),
            ((180_000, 190_000), (64, 128), None),
            ((170_000, 180_000), (64, 64), None),
            ((190_000, 200_000), (64, 64), None),
        ] {
            let solution = lost_locks("demo", versions, values).and_then(|obstacle| obstacle.solution);
            let value =
                solution.as_ref().and_then(|it| it.split_once("edit-config demo -p max_locks_per_transaction="));
            assert_eq!(value.map(|(_, value)| value), advised, "{versions:?} {values:?}");
        }
    }

    #[test]
    fn slots_are_lost_before_17_and_without_a_consumer() {
        assert!(lost_slot("cdc", 150_000).what.contains("cannot be taken along from PostgreSQL 15"));
        assert!(lost_slot("cdc", 170_000).solution.unwrap().starts_with("start its consumer"));
    }
}
