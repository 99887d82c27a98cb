//! Checks in the background whether the server accepts new connections. A probe uses a connection that stays open, so
//! it does not notice when clients cannot connect any more: the server lacks memory, processes or file descriptors,
//! does not answer, or has reached `max_connections`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::client::connection::{CONNECT_LIMIT, ConnectionFailure};
use crate::client::pgpass::ConnParams;
use pgherd_cluster::PostgresState;

use super::ServerInner;

/// Time between two checks. Each one costs the server one process for some milliseconds.
const PERIOD: Duration = Duration::from_secs(30);

/// The same while the server refuses, so that an operator soon sees the effect of a repair.
const PERIOD_AFTER_REFUSAL: Duration = Duration::from_secs(5);

/// A killed postmaster refuses connections before its process has ended, for at most this long.
const KILLED_SERVER_ENDS: Duration = Duration::from_millis(500);

/// Checks until the task is dropped. Notifies the agent when the result changes.
pub(super) async fn watch(inner: Arc<ServerInner>) {
    loop {
        let is_refused = matches!(inner.known.lock().new_connection_failure, Some(ConnectionFailure::Refused(_)));
        tokio::time::sleep(if is_refused { PERIOD_AFTER_REFUSAL } else { PERIOD }).await;
        let checked = check(&inner).await;
        let failure = checked.clone().and_then(Result::err);
        let before = std::mem::replace(&mut inner.known.lock().new_connection_failure, failure);
        match checked {
            Some(Err(failure)) if before.is_none() => tracing::warn!(
                "the server serves its existing connections, but new ones fail: {}; PostgreSQL's log says more. Free \
                 connections, memory, processes or file descriptors on this host, or let another member lead \
                 (pgherdctl switchover)",
                failure.message()
            ),
            Some(Ok(())) if before.is_some() => tracing::info!("the server accepts new connections again"),
            Some(Ok(()) | Err(_)) | None => continue,
        }
        inner.events.notify_one();
    }
}

/// Opens a connection and closes it. `None`: the server is not up, or does not serve the agent's open connection
/// either, which the probe reports.
async fn check(inner: &ServerInner) -> Option<Result<(), ConnectionFailure>> {
    let postmaster = inner.installation.postmaster.living()?;
    let is_up = || {
        let is_running = inner.installation.state().0 == PostgresState::Running && !inner.is_job_running();
        is_running && inner.known.lock().refusal.is_none() && inner.installation.postmaster.living() == Some(postmaster)
    };
    if !is_up() {
        return None;
    }
    let opened = inner.installation.connect_local(None, "Patroni", CONNECT_LIMIT).await.map(drop);
    let opened = opened.map_err(|failure| match is_socket_missing(&inner.installation.superuser_params()) {
        // Clients can still connect by TCP. Unlike a lack of memory, a refusal never causes a failover.
        true => ConnectionFailure::Refused(failure.message().to_owned()),
        false => failure,
    });
    // The server may have been stopped in the meantime.
    if opened.is_err() {
        tokio::time::sleep(KILLED_SERVER_ENDS).await;
    }
    let is_valid = is_up() && !matches!(opened, Err(ConnectionFailure::NotReady(_)));
    is_valid.then_some(opened)
}

/// Whether the agent connects through a Unix socket that was deleted while the server runs.
fn is_socket_missing(params: &ConnParams) -> bool {
    let directory = params.host.as_deref().filter(|host| host.starts_with('/'));
    let name = format!(".s.PGSQL.{}", params.port.unwrap_or(5432));
    directory.is_some_and(|directory| !Path::new(directory).join(name).exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_socket_is_recognized() {
        let directory = tempfile::tempdir().unwrap();
        let host = |host: &str| ConnParams { host: Some(host.to_owned()), port: Some(5433), ..ConnParams::default() };
        let by_socket = host(directory.path().to_str().unwrap());
        assert!(is_socket_missing(&by_socket) && !is_socket_missing(&host("127.0.0.1")));
        std::fs::write(directory.path().join(".s.PGSQL.5433"), "").unwrap();
        assert!(!is_socket_missing(&by_socket));
    }
}
