//! The work after an upgrade on the cluster's server, while clients use it. Each step takes from a [`LaterWork`] what
//! it has done, so that any leader can go on with the rest.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::installation::Installation;
use crate::staging::isolated_server::{remove_runtime_files, write_runtime_files};
use crate::{PgError, version};
use pgherd_cluster::upgrade::{FaultyIndex, LaterWork, OldDatabase, OutdatedIndex, UpgradeObstacle};

use super::refresh::{Completion, Refresh, old_database};
use super::{KEEPS_STATISTICS, databases_of, failed};

/// So many of the indexes that wait for their rebuild are named in the DCS.
const MAX_NAMED: usize = 20;

/// After a cancellation, no statement runs for longer than this.
const CANCEL_INTERVAL: Duration = Duration::from_secs(1);

/// Reads from the running server of the old version what is to be done. `faulty`: the findings of a rehearsal.
///
/// # Errors
///
/// Fails if the server does not answer.
pub async fn later_work(installation: &Installation, faulty: &[FaultyIndex]) -> Result<LaterWork, PgError> {
    let mut work =
        LaterWork { from_version: present_version(installation), lacks_statistics: true, ..LaterWork::default() };
    for database in databases_of(installation).await? {
        let old = old_database(&installation.connect_unlimited(Some(&database)).await?).await?;
        let faulty = faulty.iter().filter(|index| index.database == database).map(|index| index.oid).collect();
        work.databases.insert(database, OldDatabase { faulty, ..old });
    }
    Ok(work)
}

fn present_version(installation: &Installation) -> u32 {
    version::of_data_dir(&installation.data_dir()).unwrap_or_default()
}

/// Writes something that leaves no trace, and waits for the standbys as a client's commit does.
pub async fn commit(installation: &Installation) -> Result<(), PgError> {
    let session = installation.connect_unlimited(None).await?;
    let write = "SET session_replication_role = replica; CREATE TEMP TABLE pgherd_first_commit () ON COMMIT DROP";
    session.batch_execute(write).await.map_err(failed)
}

/// Finds the indexes that may give wrong answers now. Forgets those that an operator has rebuilt or dropped.
///
/// # Errors
///
/// Fails if the server does not answer. What is known of a database that does not answer stays.
pub async fn find_outdated(
    installation: &Installation,
    work: &mut LaterWork,
    completion: &mut Completion,
) -> Result<(), PgError> {
    let present = databases_of(installation).await?;
    work.databases.retain(|name, _| present.contains(name));
    let versions = (work.from_version, present_version(installation));
    let mut outdated = Vec::new();
    let with_given_up: BTreeSet<&String> = work.given_up().map(|index| &index.database).collect();
    for database in with_given_up.into_iter().filter(|name| present.contains(name)) {
        let known: Vec<OutdatedIndex> = work.given_up().filter(|it| it.database == *database).cloned().collect();
        let still = still_outdated(installation, database, versions, &known).await;
        if let Err(error) = &still {
            completion.remaining.push(unknown_state(database, error));
        }
        outdated.extend(still.unwrap_or(known));
    }
    let mut waiting = Vec::new();
    for (database, old) in &work.databases {
        // `refresh_databases` names the failure.
        let Ok(session) = &installation.connect_unlimited(Some(database)).await else { continue };
        let found = Refresh { session, database, old, versions, has_clients: true }.outdated().await;
        waiting.extend(found.into_iter().flatten().map(|(_, index)| index));
    }
    work.unnamed = waiting.len().saturating_sub(MAX_NAMED);
    outdated.extend(waiting.into_iter().take(MAX_NAMED));
    work.outdated = outdated;
    Ok(())
}

fn unknown_state(database: &str, error: &PgError) -> UpgradeObstacle {
    let what = format!("it is not known whether its extensions and indexes are up to date: {error}");
    let solution = Some("correct that; the leader tries again by itself".to_owned());
    UpgradeObstacle { database: Some(database.to_owned()), what, solution }
}

/// Those of `known` that still have their files.
async fn still_outdated(
    installation: &Installation,
    database: &str,
    versions: (u32, u32),
    known: &[OutdatedIndex],
) -> Result<Vec<OutdatedIndex>, PgError> {
    let session = &installation.connect_unlimited(Some(database)).await?;
    let files: Vec<u32> = known.iter().map(|index| index.file).collect();
    let rows = session.query("SELECT relfilenode FROM pg_class WHERE relfilenode = ANY ($1)", &[&files]).await;
    let files: BTreeSet<u32> = rows.map_err(failed)?.iter().map(|row| row.get(0)).collect();
    if files.is_empty() {
        let old = &OldDatabase::default();
        Refresh { session, database, old, versions, has_clients: true }.record_collation_versions().await?;
    }
    Ok(known.iter().filter(|index| files.contains(&index.file)).cloned().collect())
}

/// Updates the extensions and rebuilds the indexes. `cancel` ends the running statement, and gives up the other
/// indexes.
pub async fn refresh_databases(
    installation: &Installation,
    work: &mut LaterWork,
    completion: &mut Completion,
    cancel: &CancellationToken,
) {
    let versions = (work.from_version, present_version(installation));
    for (database, old) in &work.databases.clone() {
        let refreshed = async {
            let session = &installation.connect_unlimited(Some(database)).await?;
            let pid = session.query_one("SELECT pg_backend_pid()", &[]).await.map_err(failed)?.get(0);
            let refresh = Refresh { session, database, old, versions, has_clients: true };
            tokio::select! {
                left = refresh.run(&[], completion, cancel) => left,
                never = interrupt(installation, pid, cancel) => match never {},
            }
        };
        match refreshed.await {
            Ok(left) => {
                work.databases.remove(database);
                work.outdated.retain(|index| index.database != *database);
                work.outdated.extend(left);
            }
            Err(error) => completion.remaining.push(unknown_state(database, &error)),
        }
    }
    work.unnamed = 0;
}

/// Cancels the statements of this backend after `cancel`: they can wait for an old transaction without end.
async fn interrupt(installation: &Installation, pid: i32, cancel: &CancellationToken) -> Infallible {
    cancel.cancelled().await;
    loop {
        tokio::time::sleep(CANCEL_INTERVAL).await;
        let cancelled = async {
            let session = installation.connect(&installation.superuser_params()).await?;
            session.execute("SELECT pg_catalog.pg_cancel_backend($1)", &[&pid]).await.map_err(failed)
        };
        if let Err(error) = cancelled.await {
            tracing::warn!("the statement of backend {pid} was not cancelled; the agent tries again: {error}");
        }
    }
}

/// Collects the planner's statistics. That is repeated only if the server has stopped: autovacuum does it, too.
pub async fn collect_statistics(
    installation: &Installation,
    work: &mut LaterWork,
    completion: &mut Completion,
    cancel: &CancellationToken,
) {
    if !std::mem::take(&mut work.lacks_statistics) {
        return;
    }
    if let Err(error) = analyze(installation, present_version(installation), cancel).await {
        let (what, solution) = (
            format!("the planner's statistics are not complete: {error}"),
            "correct that; then ANALYZE in each database",
        );
        completion.remaining.push(UpgradeObstacle { database: None, what, solution: Some(solution.to_owned()) });
        work.lacks_statistics = databases_of(installation).await.is_err();
    }
}

async fn analyze(installation: &Installation, to: u32, cancel: &CancellationToken) -> Result<(), PgError> {
    let params = installation.superuser_params();
    let secrets = params.write_secrets(&write_runtime_files(installation).await?.join("pgpass"))?;
    let only_missing: &[&str] = if to >= KEEPS_STATISTICS { &["--missing-stats-only"] } else { &[] };
    let vacuumdb =
        installation.tool("vacuumdb").args(["--all", "--analyze-in-stages"]).args(only_missing.iter().copied());
    let vacuumdb = vacuumdb.env("PGOPTIONS", installation.unlimited_options());
    let analysed = vacuumdb.arg(format!("--maintenance-db={}", params.text())).envs(&secrets).run_ok(cancel).await;
    remove_runtime_files(&installation.data_dir());
    analysed.map(drop)
}
