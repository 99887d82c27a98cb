//! Reads the DCS for REST requests.
//!
//! Any client that reaches the port may send `GET /cluster`. So only one read runs at a time, and all requests that
//! arrive during it share the next one. No request gets a state from before its arrival.

use std::sync::Arc;

use tokio::sync::Mutex;
use tokio::time::Instant;

use pgherd_cluster::ClusterView;
use pgherd_dcs::DcsError;

/// The last read of the DCS.
#[derive(Default)]
pub(crate) struct SharedLoad(Mutex<Option<LastLoad>>);

struct LastLoad {
    began: Instant,
    /// The snapshot, or why there is none.
    outcome: Result<Arc<ClusterView>, String>,
}

impl SharedLoad {
    /// Returns the outcome of a read that began after this call: that of another request, or of `load`.
    pub(crate) async fn read(
        &self,
        load: impl Future<Output = Result<Arc<ClusterView>, DcsError>> + Send,
    ) -> Result<Arc<ClusterView>, DcsError> {
        let arrived = Instant::now();
        let mut last = self.0.lock().await;
        if let Some(last) = last.as_ref().filter(|last| last.began > arrived) {
            return last.outcome.clone().map_err(DcsError::unavailable);
        }
        let began = Instant::now();
        let loaded = load.await;
        let outcome = loaded.as_ref().map(Arc::clone).map_err(|error| match error {
            DcsError::Unavailable { what, .. } => what.clone(),
            DcsError::Denied { .. } | DcsError::Refused { .. } | DcsError::Config(_) => error.to_string(),
        });
        *last = Some(LastLoad { began, outcome });
        loaded
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_that_arrive_during_a_read_share_the_next_one() {
        let (shared, reads) = (SharedLoad::default(), AtomicUsize::new(0));
        let load = |is_reachable: bool| {
            let reads = &reads;
            async move {
                reads.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_secs(1)).await;
                let view = || Arc::new(ClusterView::default());
                is_reachable.then(view).ok_or_else(|| DcsError::unavailable("no answer"))
            }
        };
        for (is_reachable, total) in [(true, 2), (false, 4)] {
            let outcomes = futures::future::join_all((0..50).map(|_| shared.read(load(is_reachable)))).await;
            assert!(outcomes.iter().all(|outcome| outcome.is_ok() == is_reachable));
            assert_eq!(reads.load(Ordering::Relaxed), total);
        }
        assert!(shared.read(load(true)).await.is_ok(), "an old outcome is not returned");
    }
}
