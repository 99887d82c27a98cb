//! The cluster view of the watch, cached so that the agent's loop need not read all keys in each cycle.
//!
//! A watch without events looks the same as a broken one, and the loop must not use the old view of a broken watch. So
//! every reader first requests the progress of the watch *on the watch's own stream*, and gets the view only after the
//! response. The server sends that response after all events before the request, so the view is as current as a read
//! from that server. (etcd before 3.4.25 or 3.5.8 may send the response before queued events. If the response names a
//! later revision than the view has, the progress is requested a second time.) A reader that gets no view reads the
//! keys itself. So does a reader that finds the cluster without a leader, because a leader race follows.
//!
//! Own writes are included: their events arrive on the same stream, and until then readers get no view.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc::UnboundedSender;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use pgherd_cluster::ClusterView;

/// After this many consecutive watches without a progress response, while the server answered other requests, the
/// server is assumed not to support progress requests.
const MAX_UNRESPONSIVE_WATCHES: u32 = 2;

/// The result of reading the cache.
#[derive(Debug)]
pub(super) enum CacheLookup {
    /// The view is current.
    Current(Arc<ClusterView>),
    /// There is no watch at the moment, or the cache is disabled.
    NoWatch,
    /// The server does not respond on the watch, which is therefore restarted.
    Unresponsive,
}

/// The cached view. The watch updates it, and the agent's loop reads it.
pub(super) struct ViewCache {
    state: Mutex<ViewCacheState>,
    /// Counts all changes that a reader may wait for.
    updates: watch::Sender<u64>,
    /// Counts the requests to restart the watch.
    restarts: watch::Sender<u64>,
}

#[derive(Default)]
struct ViewCacheState {
    /// Sends progress requests on the watch. `None`: there is no watch.
    progress_sender: Option<UnboundedSender<()>>,
    /// The number of the current watch.
    watch_number: u64,
    view: Arc<ClusterView>,
    /// The latest revision that the view contains.
    view_revision: i64,
    /// The latest revision that this agent has written.
    own_write_revision: i64,
    /// The revision of the store in the last progress response.
    server_revision: i64,
    /// The number of progress requests on this watch. The server responds in the same order.
    requested: u64,
    answered: u64,
    unresponsive_watches: u32,
    disabled_until: Option<Instant>,
}

impl ViewCacheState {
    /// Sends a progress request on this watch, and returns its number.
    fn request_progress(&mut self, watch_number: u64) -> Option<u64> {
        let progress_sender = self.progress_sender.as_ref().filter(|_| self.watch_number == watch_number)?;
        progress_sender.unbounded_send(()).ok()?;
        self.requested += 1;
        Some(self.requested)
    }
}

impl ViewCache {
    /// Creates an empty cache.
    pub(super) fn new() -> Self {
        Self { state: Mutex::default(), updates: watch::Sender::new(0), restarts: watch::Sender::new(0) }
    }

    fn change(&self, change: impl FnOnce(&mut ViewCacheState)) {
        change(&mut self.state.lock());
        self.updates.send_modify(|count| *count += 1);
    }

    /// A watch was opened that continues from the last view. Progress requests go to `progress_sender`.
    pub(super) fn watch_opened(&self, progress_sender: UnboundedSender<()>) {
        self.change(|state| {
            state.watch_number += 1;
            (state.requested, state.answered) = (0, 0);
            state.progress_sender = Some(progress_sender);
        });
    }

    /// Whether a reader is waiting for an update.
    pub(super) fn has_readers(&self) -> bool {
        self.updates.receiver_count() > 0
    }

    /// The watch has ended.
    pub(super) fn watch_closed(&self) {
        self.change(|state| state.progress_sender = None);
    }

    /// Stores the view after the events up to `revision`.
    pub(super) fn update(&self, view: Arc<ClusterView>, revision: i64) {
        self.change(|state| {
            state.view = view;
            state.view_revision = state.view_revision.max(revision);
        });
    }

    /// Replaces the view by a complete read at `revision`. Older data came from another watch, or even from another
    /// cluster.
    pub(super) fn reset(&self, view: Arc<ClusterView>, revision: i64) {
        self.change(|state| {
            state.view = view;
            state.view_revision = revision;
            state.server_revision = revision;
            // A store that was restored from a backup continues from an earlier revision.
            state.own_write_revision = state.own_write_revision.min(revision);
        });
    }

    /// The server has responded to a progress request, at this revision.
    pub(super) fn progress_received(&self, revision: i64) {
        self.change(|state| {
            state.answered += 1;
            state.server_revision = revision;
            state.unresponsive_watches = 0;
        });
    }

    /// This agent has written this revision.
    pub(super) fn record_write(&self, revision: i64) {
        let mut state = self.state.lock();
        state.own_write_revision = state.own_write_revision.max(revision);
    }

    /// The server has contradicted the view: the watch is restarted, and until then readers get no view.
    pub(super) fn invalidate(&self) {
        self.watch_closed();
        self.restarts.send_modify(|count| *count += 1);
    }

    /// Changes when the watch must be restarted.
    pub(super) fn restarts(&self) -> watch::Receiver<u64> {
        self.restarts.subscribe()
    }

    /// The server did not respond on the watch but answered another request. If this happens repeatedly, it does not
    /// support progress requests, and the cache is disabled for the time `rest`.
    pub(super) fn record_unresponsive(&self, rest: Duration) {
        let mut state = self.state.lock();
        state.unresponsive_watches += 1;
        if state.unresponsive_watches >= MAX_UNRESPONSIVE_WATCHES {
            tracing::debug!(
                "the server does not report the progress of its watch; for some time every cycle reads all keys"
            );
            state.unresponsive_watches = 0;
            state.disabled_until = Some(Instant::now() + rest);
        }
    }

    /// Returns the view if the server confirms within `limit` that the watch is up to date.
    pub(super) async fn current(&self, limit: Duration) -> CacheLookup {
        let watch_number = {
            let state = self.state.lock();
            if state.progress_sender.is_none() || state.disabled_until.is_some_and(|until| Instant::now() < until) {
                return CacheLookup::NoWatch;
            }
            state.watch_number
        };
        match timeout(limit, self.wait_until_current(watch_number)).await {
            Ok(Some(view)) => CacheLookup::Current(view),
            Ok(None) => CacheLookup::NoWatch,
            Err(_) => {
                let is_open = {
                    let state = self.state.lock();
                    state.progress_sender.is_some() && state.watch_number == watch_number
                };
                if is_open {
                    self.invalidate();
                }
                CacheLookup::Unresponsive
            }
        }
    }

    /// Waits until the view is current. `None`: this watch has ended in the meantime.
    async fn wait_until_current(&self, watch_number: u64) -> Option<Arc<ClusterView>> {
        let mut updates = self.updates.subscribe();
        let mut request_number = self.state.lock().request_progress(watch_number)?;
        let mut is_repeated = false;
        loop {
            {
                let mut state = self.state.lock();
                if state.progress_sender.is_none() || state.watch_number != watch_number {
                    return None;
                }
                if state.answered >= request_number && state.view_revision >= state.own_write_revision {
                    if is_repeated || state.view_revision >= state.server_revision {
                        return Some(Arc::clone(&state.view));
                    }
                    request_number = state.request_progress(watch_number)?;
                    is_repeated = true;
                }
            }
            updates.changed().await.ok()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::channel::mpsc::{UnboundedReceiver, unbounded};
    use futures::{FutureExt, StreamExt};

    const LIMIT: Duration = Duration::from_secs(1);

    fn view(initialize: &str) -> Arc<ClusterView> {
        Arc::new(ClusterView { initialize: Some(initialize.to_owned()), ..ClusterView::default() })
    }

    fn watched() -> (Arc<ViewCache>, UnboundedReceiver<()>) {
        let (cache, (progress_sender, progress_requests)) = (Arc::new(ViewCache::new()), unbounded());
        cache.reset(view("1"), 1);
        cache.watch_opened(progress_sender);
        (cache, progress_requests)
    }

    fn reader(cache: &Arc<ViewCache>) -> tokio::task::JoinHandle<CacheLookup> {
        let cache = Arc::clone(cache);
        tokio::spawn(async move { cache.current(LIMIT).await })
    }

    fn text(answer: CacheLookup) -> String {
        match answer {
            CacheLookup::Current(view) => view.initialize.clone().unwrap_or_default(),
            CacheLookup::NoWatch => "no watch".to_owned(),
            CacheLookup::Unresponsive => "unresponsive".to_owned(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_view_is_returned_only_after_the_response_to_its_own_request() {
        let (cache, mut progress_requests) = watched();
        // The reader that sent this request has given up.
        let given_up = tokio::time::timeout(LIMIT / 10, cache.current(LIMIT));
        assert!(given_up.await.is_err());
        let reading = reader(&cache);
        progress_requests.next().await.unwrap();
        progress_requests.next().await.unwrap();
        cache.progress_received(1);
        cache.update(view("2"), 2);
        tokio::task::yield_now().await;
        assert!(!reading.is_finished(), "an event or the response to another request is not sufficient");
        cache.progress_received(2);
        assert_eq!(text(reading.await.unwrap()), "2");
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_watch_readers_do_not_wait() {
        let cache = ViewCache::new();
        assert_eq!(text(cache.current(LIMIT).now_or_never().unwrap()), "no watch");
        let (cache, mut progress_requests) = watched();
        let reading = reader(&cache);
        progress_requests.next().await.unwrap();
        cache.watch_closed();
        assert_eq!(text(reading.await.unwrap()), "no watch");
        let (progress_sender, _other) = unbounded();
        cache.watch_opened(progress_sender);
        cache.invalidate();
        assert_eq!(text(cache.current(LIMIT).now_or_never().unwrap()), "no watch");
    }

    #[tokio::test(start_paused = true)]
    async fn readers_wait_for_the_event_of_an_own_write() {
        let (cache, mut progress_requests) = watched();
        cache.record_write(7);
        let reading = reader(&cache);
        progress_requests.next().await.unwrap();
        cache.progress_received(6);
        cache.update(view("6"), 6);
        tokio::task::yield_now().await;
        assert!(!reading.is_finished());
        cache.update(view("7"), 7);
        assert_eq!(text(reading.await.unwrap()), "7");
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_that_may_precede_events_is_requested_again() {
        let (cache, mut progress_requests) = watched();
        let reading = reader(&cache);
        progress_requests.next().await.unwrap();
        cache.progress_received(2);
        progress_requests.next().await.unwrap();
        cache.update(view("2"), 2);
        cache.progress_received(2);
        assert_eq!(text(reading.await.unwrap()), "2");
        // Changes of other keys in the store create no events here.
        let reading = reader(&cache);
        progress_requests.next().await.unwrap();
        cache.progress_received(3);
        progress_requests.next().await.unwrap();
        tokio::task::yield_now().await;
        assert!(!reading.is_finished());
        cache.progress_received(4);
        assert_eq!(text(reading.await.unwrap()), "2");
    }

    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_watch_is_restarted_and_later_disabled() {
        let (cache, _progress_requests) = watched();
        let restarts = cache.restarts();
        assert_eq!(text(reader(&cache).await.unwrap()), "unresponsive");
        assert!(restarts.has_changed().unwrap());
        assert_eq!(text(cache.current(LIMIT).await), "no watch");
        cache.record_unresponsive(10 * LIMIT);
        let (progress_sender, _progress_requests) = unbounded();
        cache.watch_opened(progress_sender.clone());
        assert_eq!(text(cache.current(LIMIT).await), "unresponsive");
        cache.record_unresponsive(10 * LIMIT);
        cache.watch_opened(progress_sender);
        assert_eq!(text(cache.current(LIMIT).now_or_never().unwrap()), "no watch", "the cache is disabled");
        tokio::time::advance(11 * LIMIT).await;
        assert_eq!(text(cache.current(LIMIT).await), "unresponsive", "enabled again");
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_on_another_watch_does_not_count() {
        let (cache, mut progress_requests) = watched();
        let reading = reader(&cache);
        progress_requests.next().await.unwrap();
        let (progress_sender, _progress_requests) = unbounded();
        cache.watch_closed();
        cache.reset(view("other"), 3);
        cache.watch_opened(progress_sender);
        cache.progress_received(3);
        assert_eq!(text(reading.await.unwrap()), "no watch");
    }
}
