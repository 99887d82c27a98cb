//! Before a planned stop, load balancers learn of it, and the clients' sessions end between two transactions. A pool
//! replaces such a connection without an error, and the load balancer lets the new one wait for the next leader.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::client::connection::ConnectionFailure;
use crate::client::query;
use crate::installation::Installation;
use pgherd_cluster::PostgresState;

use super::ServerInner;

/// The longest delay of a stop.
const LIMIT: Duration = Duration::from_secs(5);

/// How long the load balancers may take to ask again.
const ANNOUNCEMENT_LIMIT: Duration = Duration::from_secs(1);

/// Time for the logins that are under way. `pg_stat_activity` does not show them.
const LOGIN_TIME: Duration = Duration::from_millis(100);

/// A session that has been idle for a shorter time is probably between two statements of one request.
const MIN_IDLE: Duration = Duration::from_millis(50);

/// After this time, [`MIN_IDLE`] no longer applies: the clients whose sessions have ended are waiting.
const PATIENCE: Duration = Duration::from_millis(300);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Keeps the route closed. If the server still counts as running when this is dropped, the stop was withdrawn.
pub(super) struct AnnouncedStop<'a>(&'a Installation);

impl<'a> AnnouncedStop<'a> {
    pub(super) fn new(installation: &'a Installation) -> Self {
        installation.routing.set_open(false);
        Self(installation)
    }
}

impl Drop for AnnouncedStop<'_> {
    fn drop(&mut self) {
        self.0.routing.set_open(self.0.state().0 == PostgresState::Running);
    }
}

/// Ends the clients' sessions after an [`AnnouncedStop`]. Without a load balancer it does nothing, because the clients
/// would connect to this server again.
pub(super) async fn drain(inner: &ServerInner, is_planned: bool) {
    let is_standby = inner.known.lock().replayed.is_some();
    if !inner.installation.routing.has_balancer() || !(is_planned || is_standby) {
        return;
    }
    let began = Instant::now();
    let drained = async {
        // A standby without a stream may be stopped to lead or to confirm commits. No client must delay that.
        if is_standby && !inner.run_query(LIMIT, |client| Box::pin(query::is_receiving(client))).await? {
            return Ok(());
        }
        wait_for_balancers(inner).await;
        end_sessions(inner).await
    };
    match timeout(LIMIT, drained).await {
        Ok(Ok(())) => {}
        Ok(Err(failure)) => tracing::warn!("the clients' sessions are not drained: {}", failure.message()),
        Err(_) => tracing::warn!("some transactions did not end within {LIMIT:?}; the shutdown aborts them"),
    }
    // The clients have waited since the announcement, so the reported outage begins there.
    inner.installation.begin_downtime_at(began);
}

/// Ends the sessions of a server that keeps running. Those with a transaction of more than [`LIMIT`] stay.
pub(super) async fn end_stray_sessions(inner: Arc<ServerInner>) {
    tracing::info!("ending the clients' sessions once: some may have come here for the leader");
    if let Ok(Err(failure)) = timeout(LIMIT, end_sessions(&inner)).await {
        tracing::warn!("the clients' sessions are not ended: {}", failure.message());
    }
}

async fn wait_for_balancers(inner: &ServerInner) {
    tracing::info!("draining the clients' sessions before the stop");
    if timeout(ANNOUNCEMENT_LIMIT, inner.installation.routing.until_all_know()).await.is_err() {
        tracing::warn!("a load balancer has not asked since the stop was announced, and may still send connections");
    }
    sleep(LOGIN_TIME).await;
}

async fn end_sessions(inner: &ServerInner) -> Result<(), ConnectionFailure> {
    let began = Instant::now();
    loop {
        // Younger sessions are meant for this server, and would never cease.
        let age = began.elapsed();
        let idle = if age < PATIENCE { MIN_IDLE } else { Duration::ZERO };
        if inner.run_query(LIMIT, |client| Box::pin(query::end_idle_clients(client, age, idle))).await? == 0 {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}
