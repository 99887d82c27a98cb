//! Measures the size of a leader's databases in the background. The server reads the size of each file for that.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::client::query;
use pgherd_cluster::PostgresState;

use super::ServerInner;

/// Time between two measurements of the same server.
const PERIOD: Duration = Duration::from_secs(300);

/// Time between two looks at the role.
const TICK: Duration = Duration::from_secs(5);

/// Time limit of a measurement.
const LIMIT: Duration = Duration::from_secs(60);

/// Measures until the task is dropped. The next cycle publishes the result.
pub(super) async fn watch(inner: Arc<ServerInner>) {
    let (mut measured, mut due) = (None, Instant::now());
    loop {
        sleep(TICK).await;
        let leads = inner.running_primary().is_some() || inner.known.lock().is_standby_leader == Some(true);
        let is_running = inner.installation.state().0 == PostgresState::Running;
        let server = inner.installation.postmaster.get().filter(|_| leads && is_running);
        if server.is_some() && (server != measured || due <= Instant::now()) {
            (measured, due) = (server, Instant::now() + PERIOD);
            if let Ok(Some(bytes)) = timeout(LIMIT, measure(&inner)).await {
                inner.known.lock().size_bytes = Some(rounded(bytes));
            }
        }
    }
}

async fn measure(inner: &ServerInner) -> Option<u64> {
    let session = inner.connect_local(None).await.ok()?;
    session.batch_execute(&format!("SET statement_timeout = {}", LIMIT.as_millis())).await.ok()?;
    Some(query::databases(&session).await.ok()?.0)
}

/// Rounds to two significant digits, so that the member's key rarely changes.
fn rounded(bytes: u64) -> u64 {
    let unit = 10_u64.pow(bytes.checked_ilog10().unwrap_or(0).saturating_sub(1));
    bytes.saturating_add(unit / 2) / unit * unit
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_size_has_two_significant_digits() {
        assert_eq!([0, 99, 994, 995, 23_456_789].map(super::rounded), [0, 99, 990, 1000, 23_000_000]);
    }
}
