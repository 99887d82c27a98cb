//! Stops the subscriptions in restored data. A publisher sends each change once: a copy would take changes away from
//! the original, and a cluster that has gone back in time would never get those since that time.

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio_postgres::Client;

use crate::PgError;
use crate::client::connection::in_time;

/// An argument of a server until its subscriptions are disabled. No file in the data can override it.
pub(crate) const NO_SUBSCRIPTIONS: &str = "--max_logical_replication_workers=0";

const LIST: &str = "SELECT s.subname::text, d.datname::text, s.subslotname::text, s.subenabled \
     FROM pg_catalog.pg_subscription s JOIN pg_catalog.pg_database d ON d.oid = s.subdbid ORDER BY 2, 1";

/// Who uses the publishers' slots from now on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlotOwner {
    /// The restored data replace the cluster's.
    ThisCluster,
    /// The restored data are a new cluster. Its subscriptions lose their slots, which `DROP SUBSCRIPTION` would drop.
    Original,
}

/// Disables all subscriptions, and logs how to enable them. `client` must be a superuser, on a server that runs no
/// logical replication workers.
pub(crate) async fn disable(client: &Client, owner: SlotOwner) -> Result<(), PgError> {
    let rows = in_time("list of subscriptions", client.query(LIST, &[])).await?;
    if rows.is_empty() {
        return Ok(());
    }
    let slot = match owner {
        SlotOwner::ThisCluster => "",
        SlotOwner::Original => ", subslotname = NULL",
    };
    // The catalogue is shared, while `ALTER SUBSCRIPTION` needs a connection to each database, which may refuse it.
    let update = format!(
        "BEGIN READ WRITE; SET LOCAL synchronous_commit TO 'local'; \
         UPDATE pg_catalog.pg_subscription SET subenabled = false{slot}; COMMIT"
    );
    in_time("disabling subscriptions", client.batch_execute(&update)).await?;
    for row in rows {
        let (name, database, was_enabled): (&str, &str, bool) = (row.get(0), row.get(1), row.get(3));
        let Some(slot) = row.get::<_, Option<&str>>(2) else { continue };
        let alter = format!("ALTER SUBSCRIPTION {}", escape_identifier(name));
        match owner {
            SlotOwner::ThisCluster if !was_enabled => {}
            SlotOwner::ThisCluster => tracing::warn!(
                "subscription {name} in database {database} is disabled in the restored data, because its publisher \
                 does not send the changes since the target again. Create it again, or continue without them: {alter} \
                 ENABLE"
            ),
            SlotOwner::Original => tracing::warn!(
                "subscription {name} in database {database} is disabled, because its slot belongs to the cluster that \
                 was copied. If that is gone, continue without the changes that it has received since: {alter} SET \
                 (slot_name = {}); {alter} ENABLE",
                escape_literal(slot)
            ),
        }
    }
    Ok(())
}
