//! The task that watches the cluster's keys: it counts significant changes and updates the cache.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::proto::PbWatchResponse;
use futures::channel::mpsc::{UnboundedReceiver, unbounded};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::cache::ViewCache;
use super::pool::{Pool, PoolWatch, StoreOperation, WATCH_PAUSE};
use super::request::{key_value, revision};
use crate::layout::{KeyValue, Layout};
use crate::{Timing, wakeup};
use pgherd_cluster::{ClusterView, MemberName};

/// The interval, in multiples of `ttl`, at which the addresses of the servers are read.
const DISCOVERY_TTLS: u32 = 10;

pub(super) struct Etcd3Watcher {
    pool: Arc<Pool>,
    layout: Layout,
    me: Option<MemberName>,
    timing: watch::Receiver<Timing>,
    changes: watch::Sender<u64>,
    cache: Arc<ViewCache>,
    /// All keys, sorted by name.
    keys: Vec<KeyValue>,
    /// The revision of the last complete read.
    read_revision: i64,
    view: Option<Arc<ClusterView>>,
    /// The latest revision of events that the view does not contain yet, because they were insignificant.
    pending_revision: Option<i64>,
    /// The last complete read has failed.
    is_unavailable: bool,
    next_discovery: Instant,
}

impl Etcd3Watcher {
    pub(super) fn new(
        pool: Arc<Pool>,
        layout: Layout,
        me: Option<MemberName>,
        timing: watch::Receiver<Timing>,
        changes: watch::Sender<u64>,
        cache: Arc<ViewCache>,
    ) -> Self {
        let (keys, view, next_discovery) = (Vec::new(), None, Instant::now());
        let (read_revision, pending_revision, is_unavailable) = (0, None, false);
        Self {
            pool,
            layout,
            me,
            timing,
            changes,
            cache,
            keys,
            read_revision,
            view,
            pending_revision,
            is_unavailable,
            next_discovery,
        }
    }

    /// Runs until the task is dropped.
    pub(super) async fn run(mut self) {
        loop {
            let has_learned = self.follow().await;
            self.cache.watch_closed();
            if !has_learned {
                sleep(WATCH_PAUSE).await;
            }
        }
    }

    fn timing(&self) -> Timing {
        *self.timing.borrow()
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.timing().retry_timeout
    }

    /// Reads all keys, then applies the events until the watch ends. `false`: it failed or ended without an event, so
    /// the caller pauses before the next try.
    async fn follow(&mut self) -> bool {
        let (mut endpoint_changes, mut restarts) = (self.pool.endpoint_changes(), self.cache.restarts());
        if !self.read().await {
            return false;
        }
        self.discover_if_due().await;
        endpoint_changes.mark_unchanged();
        let (progress_sender, progress_requests) = unbounded();
        let Some((mut watch, start_revision)) = self.open(progress_requests).await else { return false };
        if self.read_revision < start_revision {
            let is_read = self.read().await;
            if !is_read || self.read_revision < start_revision {
                return false;
            }
        }
        self.cache.watch_opened(progress_sender);
        let mut has_events = false;
        loop {
            let message = tokio::select! {
                biased;
                _ = endpoint_changes.changed() => {
                    // A request has failed: read the current addresses of the servers.
                    self.next_discovery = Instant::now();
                    return true;
                }
                _ = restarts.changed() => return true,
                message = watch.events.message() => message,
                () = sleep_until(self.next_discovery) => {
                    self.discover_if_due().await;
                    continue;
                }
            };
            match message {
                Ok(Some(message)) if is_usable(&self.pool, &watch, &message) => {
                    has_events |= !message.events.is_empty();
                    if message.events.is_empty() {
                        self.update_view();
                        self.cache.progress_received(revision(message.header.as_ref()));
                    } else {
                        self.apply(message);
                    }
                }
                Ok(ended) => {
                    let reason = ended.map(|message| message.cancel_reason).unwrap_or_default();
                    tracing::debug!(reason, "the watch ended");
                    return has_events;
                }
                Err(status) => {
                    tracing::debug!(%status, "the watch was interrupted");
                    return has_events;
                }
            }
        }
    }

    /// Reads all keys. `false`: the read has failed.
    async fn read(&mut self) -> bool {
        let operation = StoreOperation::new("reading the cluster", self.timing().retry_timeout, false);
        let is_local = !self.pool.has_caching_proxy();
        let range = match self.pool.read_keys(&self.layout.read_prefix(), is_local, &operation).await {
            Ok(range) => range,
            Err(failed) => {
                tracing::debug!(?failed, "the watch could not read the keys");
                self.is_unavailable = true;
                return false;
            }
        };
        self.read_revision = revision(range.header.as_ref());
        self.keys = range.kvs.into_iter().filter_map(key_value).collect();
        self.keys.sort_by(|a, b| a.key.cmp(&b.key));
        self.pending_revision = None;
        let view = self.rebuild_view();
        if std::mem::take(&mut self.is_unavailable) {
            // The loop waits for the store to return.
            self.changes.send_modify(|count| *count += 1);
        }
        self.cache.reset(view, self.read_revision);
        true
    }

    /// Opens a watch from the current revision, and returns it with that revision. A watch from an earlier revision
    /// would receive old events while its progress responses already report the current revision.
    async fn open(&self, progress_requests: UnboundedReceiver<()>) -> Option<(PoolWatch, i64)> {
        let deadline = self.deadline();
        let mut watch = match self.pool.watch(&self.layout.read_prefix(), progress_requests, deadline).await {
            Ok(watch) => watch,
            Err(failure) => {
                tracing::debug!(%failure, "the watch could not be opened");
                return None;
            }
        };
        match timeout_at(deadline, watch.events.message()).await {
            Ok(Ok(Some(message))) if is_usable(&self.pool, &watch, &message) && message.created => {
                Some((watch, revision(message.header.as_ref())))
            }
            response => {
                tracing::debug!(?response, "the watch does not begin");
                None
            }
        }
    }

    async fn discover_if_due(&mut self) {
        if self.next_discovery <= Instant::now() {
            let period = (self.timing().ttl * DISCOVERY_TTLS).max(Duration::from_secs(1));
            self.next_discovery = Instant::now() + period;
            self.pool.discover(self.deadline()).await;
        }
    }

    fn apply(&mut self, message: PbWatchResponse) {
        let (mut revision, mut is_insignificant) = (self.pending_revision.unwrap_or_default(), true);
        for event in message.events {
            let is_deleted = event.r#type == 1;
            let kv = event.kv.and_then(key_value).filter(|kv| mod_revision(kv) > self.read_revision);
            let Some(kv) = kv else { continue };
            revision = revision.max(mod_revision(&kv));
            let position = self.keys.binary_search_by(|known| known.key.cmp(&kv.key));
            is_insignificant &= !is_deleted && position.is_ok_and(|at| self.is_insignificant(&self.keys[at], &kv));
            match (position, is_deleted) {
                (Ok(at), true) => drop(self.keys.remove(at)),
                (Ok(at), false) => self.keys[at] = kv,
                (Err(_), true) => {}
                (Err(at), false) => self.keys.insert(at, kv),
            }
        }
        self.pending_revision = Some(revision);
        // In an idle cluster every member writes its position. The agent does not need these changes before its next
        // cycle. It then sends a progress request, and the response updates the view.
        if !is_insignificant || self.cache.has_readers() {
            self.update_view();
        }
    }

    /// Whether no agent needs to be woken by this change of a key.
    fn is_insignificant(&self, before: &KeyValue, after: &KeyValue) -> bool {
        let me = self.me.as_ref().map(MemberName::as_str);
        let leads = me.is_some_and(|me| self.view.as_ref().is_some_and(|view| view.has_lock(me)));
        let relative = after.key.strip_prefix(&self.layout.prefix());
        relative.is_some_and(|relative| wakeup::is_insignificant(relative, &before.value, &after.value, me, leads))
    }

    /// Adds the pending events to the view.
    fn update_view(&mut self) {
        if let Some(revision) = self.pending_revision.take() {
            let view = self.rebuild_view();
            self.cache.update(view, revision);
        }
    }

    /// Creates the view from the keys, and counts a significant difference to the previous view, also after an
    /// interruption of the watch.
    fn rebuild_view(&mut self) -> Arc<ClusterView> {
        let view = Arc::new(self.layout.view(&self.keys));
        let me = self.me.as_ref().map(MemberName::as_str);
        if self.view.as_ref().is_some_and(|before| wakeup::is_significant(before, &view, me)) {
            self.changes.send_modify(|count| *count += 1);
        }
        self.view = Some(Arc::clone(&view));
        view
    }
}

/// The revision of the key's last change.
fn mod_revision(kv: &KeyValue) -> i64 {
    i64::try_from(kv.version.number()).unwrap_or(i64::MAX)
}

fn is_usable(pool: &Pool, watch: &PoolWatch, message: &PbWatchResponse) -> bool {
    !message.canceled && pool.accepts(watch, message)
}
