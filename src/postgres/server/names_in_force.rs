//! Finds out whether commits wait as `synchronous_standby_names` says. After a reload, the processes of the server take
//! the new value over one by one, and no view shows which ones have. Three kinds of them matter:
//!
//! * The postmaster sends SIGHUP to the others. Once a session has the new value and the postmaster sleeps, it has.
//! * The checkpointer switches the waiting on for all sessions. If it sleeps and has no SIGHUP pending, it has noted
//!   the signal; it reloads before its next pause.
//! * A WAL sender releases commits. If it pauses after the signal was sent, it reloads before it releases another one.
//!
//! A server that is too busy for this is asked again by the next cycle. After that, nothing is asked until the value
//! changes.

use nix::sys::signal::Signal;
use tokio::time::Instant;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};

use crate::processes::process::Postmaster;
use crate::processes::process_tree;

use super::ServerInner;

/// The checkpointer's process ID, and whether it and the WAL senders of synchronous standbys are pausing. No row: the
/// session has another value than `$1`, or may not see these processes. Before 14.3, PostgreSQL does not show the
/// pauses within a checkpoint.
const PAUSES: &str = "SELECT c.pid, COALESCE(c.wait_event IN ('CheckpointerMain', 'CheckpointWriteDelay'), false) \
     AND NOT EXISTS (SELECT FROM pg_catalog.pg_stat_replication w JOIN pg_catalog.pg_stat_activity a USING (pid) \
       WHERE w.sync_priority > 0 AND COALESCE(a.wait_event_type, '') NOT IN ('Activity', 'Client')) \
     FROM pg_catalog.pg_stat_activity c WHERE c.backend_type = 'checkpointer' \
     AND pg_catalog.current_setting('synchronous_standby_names') = $1";

/// Whether these names, which the server has just reported, were in force before that. If this is not known, it is
/// checked for the next call: the positions in that report may be older than the check.
pub(super) async fn were_in_force(inner: &ServerInner, postmaster: Postmaster, names: &str, deadline: Instant) -> bool {
    if inner.known.lock().names_in_force.as_deref() == Some(names) {
        return true;
    }
    let is_in_force = !names.is_empty() && is_in_force(inner, postmaster, names, deadline).await;
    inner.known.lock().names_in_force = is_in_force.then(|| names.to_owned());
    false
}

async fn is_in_force(inner: &ServerInner, postmaster: Postmaster, names: &str, deadline: Instant) -> bool {
    let ask = async || {
        let left = deadline.saturating_duration_since(Instant::now());
        inner.run_query(left, |client| Box::pin(pauses(client, names.to_owned()))).await.ok().flatten()
    };
    let Some((checkpointer, _)) = ask().await else { return false };
    [postmaster.pid, checkpointer].into_iter().all(|pid| process_tree::sleeps_after(pid, Signal::SIGHUP))
        && ask().await == Some((checkpointer, true))
}

async fn pauses(client: &Client, names: String) -> Result<Option<(i32, bool)>, Error> {
    let rows = client.query_typed(PAUSES, &[(&names, Type::TEXT)]).await?;
    rows.first().map(|row| Ok((row.try_get(0)?, row.try_get(1)?))).transpose()
}
