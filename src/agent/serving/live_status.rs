//! A shared cache of PostgreSQL's live status.
//!
//! However many REST requests arrive, only one status query runs at a time. If the server hangs, each request waits for
//! a bounded time, and a health check for only a few milliseconds once the hang is known.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use pgherd_api::LiveStatus;
use pgherd_cluster::Lsn;
use pgherd_io::spawn;
use pgherd_postgres::{Postgres, Probe};

/// Timeout of a status query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A cached result up to this age is returned without a new query.
const MAX_AGE: Duration = Duration::from_millis(20);

/// The result of a status query.
#[derive(Clone, Debug)]
struct CachedStatus {
    at: Instant,
    /// `None`: PostgreSQL did not answer.
    live: Option<Arc<LiveStatus>>,
}

#[derive(Debug, Default)]
struct CacheState {
    /// When the running query was started; `None`: no query is running.
    query_started: Option<Instant>,
    last: Option<CachedStatus>,
}

type StatusQuery = Box<dyn Fn() -> BoxFuture<'static, Option<LiveStatus>> + Send + Sync>;

/// The cache. All requests share its query.
pub(crate) struct LiveStatusCache {
    query: StatusQuery,
    state: Mutex<CacheState>,
    answered: watch::Sender<()>,
}

impl LiveStatusCache {
    pub(crate) fn new(postgres: Arc<dyn Postgres>) -> Arc<Self> {
        Self::of(Box::new(move || Box::pin(query_status(Arc::clone(&postgres)))))
    }

    fn of(query: StatusQuery) -> Arc<Self> {
        Arc::new(Self { query, state: Mutex::default(), answered: watch::channel(()).0 })
    }

    /// Returns PostgreSQL's status; `None` if it does not answer. After `max_wait` it returns the last result, so that
    /// a slow server is not reported as down. If there is none, or only a status older than [`QUERY_TIMEOUT`], it waits
    /// for the end of the query, because the server may be slow or hang. All waits count from the start of the query:
    /// if the server hangs, only the first caller waits for the full time.
    pub(crate) async fn read(self: &Arc<Self>, max_wait: Duration) -> Option<Arc<LiveStatus>> {
        let deadline = Instant::now() + max_wait;
        let mut answered = self.answered.subscribe();
        loop {
            let started = match self.fresh_or_query() {
                Ok(answer) => return answer.live,
                Err(started) => started,
            };
            if timeout_at(deadline.min(started + max_wait), answered.changed()).await.is_ok() {
                continue;
            }
            let last = self.state.lock().last.clone();
            if let Some(last) = last.filter(|last| last.live.is_none() || last.at.elapsed() < QUERY_TIMEOUT) {
                return last.live;
            }
            if timeout_at(started + QUERY_TIMEOUT, answered.changed()).await.is_err() {
                return None;
            }
        }
    }

    /// Returns a fresh result, or the start time of the running query, which this function starts if there is none.
    fn fresh_or_query(self: &Arc<Self>) -> Result<CachedStatus, Instant> {
        let mut state = self.state.lock();
        if let Some(last) = state.last.as_ref().filter(|last| last.at.elapsed() < MAX_AGE) {
            return Ok(last.clone());
        }
        let running = state.query_started;
        let started = *state.query_started.get_or_insert_with(Instant::now);
        if running.is_none() {
            let this = Arc::clone(self);
            spawn::task(async move {
                // Run the query in a task of its own, so that a panic does not leave the callers waiting.
                let query = spawn::task((this.query)());
                let live = query.await.unwrap_or_default().map(Arc::new);
                let mut state = this.state.lock();
                state.query_started = None;
                state.last = Some(CachedStatus { at: Instant::now(), live });
                drop(state);
                this.answered.send_replace(());
            });
        }
        Err(started)
    }
}

async fn query_status(postgres: Arc<dyn Postgres>) -> Option<LiveStatus> {
    let probe = Probe { slots: false, senders: false, standby_timeline: true, budget: QUERY_TIMEOUT };
    let state = postgres.probe(&probe).await;
    let monitor = state.monitor?;
    let receiver = monitor.receiver.as_ref();
    let received = if monitor.receive_lsn == Lsn::ZERO { monitor.replay_lsn } else { monitor.receive_lsn };
    Some(LiveStatus {
        in_recovery: monitor.in_recovery,
        server_version: state.server_version.unwrap_or_default(),
        postmaster_start_time: state.postmaster_start_time,
        location: monitor.flush_lsn,
        received,
        replayed: monitor.replay_lsn,
        replayed_timestamp: monitor.replayed_timestamp.clone(),
        is_replay_paused: monitor.replay_paused,
        timeline: monitor.timeline,
        replication_state: monitor.replication_state().map(str::to_owned),
        latest_end_lsn: receiver.and_then(|receiver| receiver.latest_end_lsn),
        unreplayed_wal: state.wal_on_disk,
        replication: postgres.replication().await,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    const HEALTH: Duration = Duration::from_millis(30);

    /// A server whose status query takes `delay` milliseconds. It answers within two seconds or not at all.
    fn server(delay: &Arc<AtomicU64>) -> Arc<LiveStatusCache> {
        let delay = Arc::clone(delay);
        LiveStatusCache::of(Box::new(move || {
            let delay = Duration::from_millis(delay.load(Ordering::Relaxed));
            Box::pin(async move {
                tokio::time::sleep(delay.min(QUERY_TIMEOUT)).await;
                (delay < QUERY_TIMEOUT).then(LiveStatus::default)
            })
        }))
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_server_passes_rare_health_checks() {
        let status = server(&Arc::new(AtomicU64::new(100)));
        for _ in 0..3 {
            assert!(status.read(HEALTH).await.is_some());
            tokio::time::sleep(Duration::from_secs(3)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_health_check_waits_for_a_hanging_server() {
        let delay = Arc::new(AtomicU64::new(1));
        let status = server(&delay);
        assert!(status.read(HEALTH).await.is_some());
        tokio::time::sleep(Duration::from_secs(3)).await;
        delay.store(60_000, Ordering::Relaxed);
        for limit in [QUERY_TIMEOUT, HEALTH, HEALTH] {
            let began = Instant::now();
            assert!(status.read(HEALTH).await.is_none());
            assert!(began.elapsed() <= limit + Duration::from_millis(1), "{:?}", began.elapsed());
            tokio::time::sleep(Duration::from_secs(3)).await;
        }
        delay.store(1, Ordering::Relaxed);
        assert!(status.read(HEALTH).await.is_some());
    }
}
