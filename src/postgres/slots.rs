//! Replication slots of the local server: reads them, and executes the steps that lead to the wanted ones. [`copy`]
//! copies logical slots to a standby, and [`maintenance`] keeps these copies up to date.

pub mod copy;
pub mod maintenance;

use std::ops::Deref;

use futures::future::join_all;
use tokio_postgres::Client;
use tokio_postgres::types::{ToSql, Type};

use pgherd_cluster::slots::{SlotContext, SlotStep, plan};
use pgherd_cluster::{Lsn, SlotSync};

use super::PgError;
use super::client::connection::in_time;
use super::client::query;

/// Creates, drops and advances the server's slots as wanted. Logs a step that fails and continues with the others; the
/// next cycle tries again. `connect` opens a connection to another database.
///
/// # Errors
///
/// Fails only if the present slots cannot be read.
pub async fn sync<C, F, S>(client: &Client, sync: &SlotSync, connect: C) -> Result<(), PgError>
where
    C: Fn(String) -> F,
    F: Future<Output = Result<S, PgError>>,
    S: Deref<Target = Client>,
{
    sync_with_failures(client, sync, connect).await.map(drop)
}

/// Does the work of [`sync`], and returns the slots that could not be created, each with its error.
pub(crate) async fn sync_with_failures<C, F, S>(
    client: &Client,
    sync: &SlotSync,
    connect: C,
) -> Result<Vec<(String, PgError)>, PgError>
where
    C: Fn(String) -> F,
    F: Future<Output = Result<S, PgError>>,
    S: Deref<Target = Client>,
{
    let found = in_time("list of replication slots", query::slots(client)).await?;
    let situation = SlotContext {
        version: found.version,
        is_primary: !found.in_recovery,
        has_other_leader: sync.has_other_leader,
        may_drop: sync.may_drop,
        obsolete: &sync.obsolete,
    };
    let steps = plan(&found.slots, &sync.wanted, situation);
    let mut failures = Vec::new();
    for step in &steps {
        match step {
            SlotStep::Drop { name, why, is_warning } => {
                match is_warning {
                    true => tracing::warn!("{why}"),
                    false => tracing::info!("{why}"),
                }
                report_drop(name, drop_slot(client, name).await);
            }
            SlotStep::CreatePhysical(name) => {
                let query = if situation.version >= 90_600 {
                    "SELECT pg_catalog.pg_create_physical_replication_slot($1, true)"
                } else {
                    "SELECT pg_catalog.pg_create_physical_replication_slot($1)"
                };
                if let Err(error) = in_time(query, client.execute_typed(query, &[(name, Type::NAME)])).await {
                    tracing::error!(%error, "Failed to create physical replication slot '{name}'");
                    failures.push((name.clone(), error));
                }
            }
            SlotStep::CreateLogical { name, database, plugin } => {
                let created = match connect(database.clone()).await {
                    Ok(client) => create_logical(&client, name, plugin).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = created {
                    tracing::error!(%error, "Failed to create logical replication slot '{name}' plugin='{plugin}'");
                    failures.push((name.clone(), error));
                }
            }
            SlotStep::Advance { .. } => {}
        }
    }
    // Every cycle of a standby does this, so all statements are sent at once without waiting for each response.
    let advances = steps.iter().filter_map(|step| match step {
        SlotStep::Advance { name, to } => Some(advance(client, name, *to)),
        SlotStep::Drop { .. } | SlotStep::CreatePhysical(_) | SlotStep::CreateLogical { .. } => None,
    });
    join_all(advances).await;
    Ok(failures)
}

async fn advance(client: &Client, name: &str, to: Lsn) {
    let query = "SELECT pg_catalog.pg_replication_slot_advance($1, $2::pg_catalog.pg_lsn)";
    let position = to.to_string();
    let values: [(&(dyn ToSql + Sync), Type); 2] = [(&name, Type::NAME), (&position, Type::TEXT)];
    if let Err(error) = in_time(query, client.execute_typed(query, &values)).await {
        tracing::error!(%error, "Error while advancing replication slot {name} to position '{to}'");
    }
}

/// Logs the result of dropping a slot.
fn report_drop(name: &str, outcome: Result<bool, PgError>) {
    match outcome {
        Ok(true) => tracing::info!("Dropped replication slot '{name}'"),
        Ok(false) => tracing::info!("Unable to drop replication slot '{name}', slot is active"),
        Err(error) => tracing::error!(%error, "Failed to drop replication slot '{name}'"),
    }
}

/// Drops a slot unless it is active, in one statement. `false`: it is active.
async fn drop_slot(client: &Client, name: &str) -> Result<bool, PgError> {
    let query = "WITH slot AS (SELECT slot_name, active FROM pg_catalog.pg_replication_slots WHERE slot_name = $1), \
                 gone AS (SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM slot WHERE NOT active) \
                 SELECT (SELECT pg_catalog.count(*) FROM gone) AS gone, (SELECT pg_catalog.count(*) FROM slot) AS here";
    let row = in_time(query, client.query_one(query, &[&name])).await?;
    let (gone, here): (i64, i64) = (row.get(0), row.get(1));
    Ok(gone > 0 || here == 0)
}

async fn create_logical(client: &Client, name: &str, plugin: &str) -> Result<(), PgError> {
    let query = "SELECT pg_catalog.pg_create_logical_replication_slot($1, $2)";
    in_time(query, client.execute(query, &[&name, &plugin])).await.map(drop)
}
