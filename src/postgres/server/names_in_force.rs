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

use pgherd_cluster::Monitor;

use crate::client::connection::ConnectionFailure;
use crate::client::query::CHECKPOINT_AFTER_RELOAD;
use crate::processes::process::Postmaster;
use crate::processes::process_tree;

use super::ServerInner;

/// What the server shows of its processes.
#[derive(PartialEq, Eq)]
struct Pauses {
    /// The checkpointer's process ID.
    checkpointer: i32,
    /// Before 14.3, PostgreSQL does not show the pauses within a checkpoint. Every moment without a wait counts then,
    /// unless a whole checkpoint has proved the reload, and only `/proc` tells whether it is a pause.
    does_checkpointer_pause: bool,
    /// The WAL senders of all synchronous standbys.
    do_senders_pause: bool,
}

enum Reload {
    Complete,
    Unknown,
    /// The checkpointer shows a pause, but may not have run since the signal: it is stopped, or gets no time.
    /// Before 14.3, it may also be working.
    CheckpointerIsLate,
}

/// Completes what the server has just reported. A reload that is seen now counts from the next report on, because the
/// positions in this one are older.
pub(super) async fn observe(inner: &ServerInner, postmaster: Postmaster, monitor: &mut Monitor, deadline: Instant) {
    let names = &monitor.synchronous_standby_names;
    inner.known.lock().names_in_force.take_if(|known| known != names);
    monitor.are_names_in_force = inner.known.lock().names_in_force.is_some();
    if monitor.are_names_in_force || names.is_empty() {
        return;
    }
    match reload(inner, postmaster, names, deadline).await {
        Ok(Reload::Complete) => inner.known.lock().names_in_force = Some(names.clone()),
        Ok(Reload::Unknown) => {}
        Ok(Reload::CheckpointerIsLate) => monitor.is_checkpointer_busy = true,
        Err(error) => {
            tracing::info!("it is not known whether the checkpointer has reloaded the settings: {}", error.message());
            monitor.is_checkpointer_busy = true;
        }
    }
}

async fn reload(
    inner: &ServerInner,
    postmaster: Postmaster,
    names: &str,
    deadline: Instant,
) -> Result<Reload, ConnectionFailure> {
    let ask = async || {
        let left = deadline.saturating_duration_since(Instant::now());
        inner.run_query(left, |client| Box::pin(pauses(client, names.to_owned()))).await
    };
    let Some(before) = ask().await? else { return Ok(Reload::Unknown) };
    let sleep = [postmaster.pid, before.checkpointer].map(|pid| process_tree::sleeps_after(pid, Signal::SIGHUP));
    let all = Pauses { does_checkpointer_pause: true, do_senders_pause: true, ..before };
    Ok(match sleep {
        [_, Some(false)] if before.does_checkpointer_pause => Reload::CheckpointerIsLate,
        [Some(true), Some(true)] if ask().await? == Some(all) => Reload::Complete,
        [_, _] => Reload::Unknown,
    })
}

/// `None`: the session has other `names`, or may not see these processes.
async fn pauses(client: &Client, names: String) -> Result<Option<Pauses>, Error> {
    let query = format!(
        "SELECT c.pid, COALESCE(c.wait_event IN ('CheckpointerMain', 'CheckpointWriteDelay'), \
           pg_catalog.current_setting('server_version_num')::int4 < 140003 AND NOT {CHECKPOINT_AFTER_RELOAD}), \
         NOT EXISTS (SELECT FROM pg_catalog.pg_stat_replication w JOIN pg_catalog.pg_stat_activity a USING (pid) \
           WHERE w.sync_priority > 0 AND COALESCE(a.wait_event_type, '') NOT IN ('Activity', 'Client')) \
         FROM pg_catalog.pg_stat_activity c WHERE c.backend_type = 'checkpointer' \
         AND pg_catalog.current_setting('synchronous_standby_names') = $1"
    );
    let rows = client.query_typed(&query, &[(&names, Type::TEXT)]).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    let (checkpointer, does_checkpointer_pause) = (row.try_get(0)?, row.try_get(1)?);
    Ok(Some(Pauses { checkpointer, does_checkpointer_pause, do_senders_pause: row.try_get(2)? }))
}
