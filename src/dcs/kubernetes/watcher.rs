//! The task behind `changes()`: it watches the cluster's objects, keeps a copy for the snapshots of the loop, and
//! notices when the leader expires.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::api::{Api, ApiOperation, RetryPolicy};
use super::client::{SendError, WatchEvent};
use super::objects::{Object, Resource, StateDocument};
use super::observer::LeaderObserver;
use crate::{DcsError, Timing, wakeup};
use pgherd_cluster::{ClusterView, MemberName};
use pgherd_io::clock::since_boot;

/// The duration of a watch in seconds.
const WATCH_SECONDS: u32 = 1800;

/// After this time without a message the watch is opened again, because its connection may be lost without an error.
/// The API server sends the version of an idle watch about every minute.
const WATCH_IDLE_LIMIT: Duration = Duration::from_secs(90);

/// The minimum time between the starts of two watches.
const WATCH_PAUSE: Duration = Duration::from_secs(1);

/// The same time after the server has denied the watch.
const DENIED_PAUSE: Duration = Duration::from_secs(10);

/// The name of the operation, for messages.
const WHAT: &str = "watching the cluster";

/// The cluster's objects as received from the watches.
#[derive(Default)]
pub(super) struct ObjectCache {
    pub(super) pods: ResourceCache,
    pub(super) documents: ResourceCache,
}

/// The objects of one kind.
#[derive(Default)]
pub(super) struct ResourceCache {
    pub(super) objects: BTreeMap<String, Object>,
    version: u64,
    is_watched: bool,
    /// When the last change was received, as time since boot.
    changed_at: Duration,
}

impl ResourceCache {
    /// Whether a change was received within this time.
    pub(super) fn has_changed_within(&self, max_age: Duration) -> bool {
        self.is_watched && since_boot().saturating_sub(self.changed_at) < max_age
    }

    /// Only a later change counts for [`Self::has_changed_within`].
    pub(super) fn forget_last_change(&mut self) {
        self.changed_at = Duration::ZERO;
    }

    /// Whether it contains all changes up to this version.
    pub(super) fn has(&self, version: u64) -> bool {
        self.is_watched && self.version >= version
    }
}

/// The state of the task. The calls of the loop share it.
#[derive(Clone)]
pub(super) struct KubernetesWatcher {
    pub(super) api: Arc<Api>,
    pub(super) me: Option<MemberName>,
    pub(super) timing: watch::Receiver<Timing>,
    pub(super) observer: Arc<Mutex<LeaderObserver>>,
    pub(super) cache: watch::Sender<ObjectCache>,
    pub(super) changes: watch::Sender<u64>,
    /// Changes when the objects must be listed again and new watches opened.
    pub(super) restarts: watch::Receiver<u64>,
}

impl KubernetesWatcher {
    pub(super) async fn run(self) {
        tokio::join!(
            self.watch_resource(Resource::Pods),
            self.watch_resource(Resource::Documents),
            self.notify_changes()
        );
    }

    async fn watch_resource(&self, resource: Resource) {
        loop {
            let begin = Instant::now();
            let Err(error) = self.list_and_watch(resource).await;
            self.change(resource, |part| part.is_watched = false);
            let pause = if matches!(error, DcsError::Denied { .. }) {
                tracing::warn!(error = error.field(), "changes are seen only when the loop reads the cluster");
                DENIED_PAUSE
            } else {
                tracing::debug!(%error, "the watch was interrupted");
                WATCH_PAUSE
            };
            let requested = self.api.servers.lock().requested_pause();
            sleep_until(begin + pause.max(requested)).await;
        }
    }

    /// Lists the objects and watches them, again and again. A new watch never continues where the last one has ended:
    /// the server may have deleted the history since, and after a restore from a backup it has none of that version.
    async fn list_and_watch(&self, resource: Resource) -> Result<Infallible, DcsError> {
        let watch_error = |source| DcsError::Unavailable { what: WHAT.to_owned(), source: Some(source) };
        let mut restarts = self.restarts.clone();
        loop {
            restarts.mark_unchanged();
            let begin = Instant::now();
            let version = self.list(resource).await?;
            let max_wait = self.timing.borrow().retry_timeout;
            let mut events = match self.api.watch(resource, version, WATCH_SECONDS, max_wait).await {
                Ok(events) => events,
                Err(SendError::Status(status)) if status.code == 403 => {
                    let what = format!("{WHAT} (watch {})", self.api.names.resource(resource));
                    return Err(DcsError::Denied { what, source: Some(status.message.into()) });
                }
                Err(error) => return Err(watch_error(error.into())),
            };
            loop {
                let event = tokio::select! {
                    biased;
                    _ = restarts.changed() => break,
                    event = timeout(WATCH_IDLE_LIMIT, events.try_next()) => event,
                };
                let Ok(event) = event else { break };
                let Some(event) = event.map_err(|error| watch_error(error.into()))? else { break };
                match event {
                    WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                        self.apply_event(resource, object, false);
                    }
                    WatchEvent::Deleted(object) => self.apply_event(resource, object, true),
                    WatchEvent::Bookmark(object) => self.change(resource, |part| part.version = object.version()),
                    WatchEvent::Error(status) => return Err(watch_error(status.message.into())),
                }
            }
            sleep_until(begin + WATCH_PAUSE).await;
        }
    }

    /// Lists the objects and stores them. Returns the version of the list.
    async fn list(&self, resource: Resource) -> Result<u64, DcsError> {
        let time_limit = self.timing.borrow().retry_timeout;
        let operation = ApiOperation::new(WHAT, time_limit, RetryPolicy::NoResponseOrDenied);
        let requested_at = Instant::now();
        let list = self.api.list(&operation, resource).await?;
        let version = list.version();
        let objects = list.into_items();
        if resource == Resource::Documents {
            self.observe(objects.iter().find(|object| self.is_leader(object)), Some(requested_at));
        }
        self.change(resource, |part| {
            part.objects = objects.into_iter().map(|object| (object.name().to_owned(), object)).collect();
            (part.version, part.is_watched) = (version, true);
        });
        Ok(version)
    }

    fn apply_event(&self, resource: Resource, object: Object, is_deleted: bool) {
        if resource == Resource::Documents && self.is_leader(&object) {
            match is_deleted {
                true => self.observer.lock().observe_deletion(object.version()),
                false => self.observe(Some(&object), None),
            }
        }
        self.change(resource, |part| {
            (part.version, part.changed_at) = (object.version(), since_boot());
            if is_deleted {
                part.objects.remove(object.name());
            } else {
                part.objects.insert(object.name().to_owned(), object);
            }
        });
    }

    fn is_leader(&self, object: &Object) -> bool {
        self.api.names.document(StateDocument::Leader) == object.name()
    }

    fn observe(&self, leader: Option<&Object>, requested_at: Option<Instant>) {
        self.observer.lock().observe(leader, requested_at);
    }

    fn change(&self, resource: Resource, change: impl FnOnce(&mut ResourceCache)) {
        self.cache.send_modify(|cache| match resource {
            Resource::Pods => change(&mut cache.pods),
            Resource::Documents | Resource::Services => change(&mut cache.documents),
        });
    }

    /// Counts the events that wake the loop: significant changes, the expiry of the leader, and the return of the API
    /// server.
    async fn notify_changes(&self) {
        let me = self.me.as_ref().map(MemberName::as_str);
        let mut updates = self.cache.subscribe();
        let (mut before, mut is_unavailable) = (None::<ClusterView>, false);
        loop {
            let (view, expires_at) = self.view(&mut updates, before.as_ref());
            match view {
                Some(view) => {
                    let is_change = before.is_some_and(|before| wakeup::is_significant(&before, &view, me));
                    if is_change || std::mem::take(&mut is_unavailable) {
                        self.changes.send_modify(|count| *count += 1);
                    }
                    before = Some(view);
                }
                None => is_unavailable = before.is_some(),
            }
            let expiry = async {
                match expires_at.filter(|expires_at| *expires_at > Instant::now()) {
                    Some(expires_at) => sleep_until(expires_at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                changed = updates.changed() => if changed.is_err() { return },
                () = expiry => {}
            }
        }
    }

    /// The view from the watches, and when the leader expires. Unchanged members are copied from the previous view.
    fn view(
        &self,
        updates: &mut watch::Receiver<ObjectCache>,
        before: Option<&ClusterView>,
    ) -> (Option<ClusterView>, Option<Instant>) {
        let ttl = self.timing.borrow().ttl;
        let cache = updates.borrow_and_update();
        let observer = self.observer.lock();
        let expires_at = observer.expires_at(ttl);
        if !(cache.pods.is_watched && cache.documents.is_watched) {
            return (None, expires_at);
        }
        let (pods, documents) = (cache.pods.objects.values(), cache.documents.objects.values());
        let keys = self.api.names.keys(pods, documents, observer.holder(ttl));
        let layout = self.api.names.layout();
        (Some(before.map_or_else(|| layout.view(&keys), |before| layout.view_after(before, &keys))), expires_at)
    }
}

/// Waits until the watches have received all changes up to these versions. `false`: not within `max_wait`.
pub(super) async fn wait_for_versions(
    cache: &mut watch::Receiver<ObjectCache>,
    pods: u64,
    documents: u64,
    max_wait: Duration,
) -> bool {
    let is_there = |cache: &ObjectCache| cache.pods.has(pods) && cache.documents.has(documents);
    timeout(max_wait, cache.wait_for(is_there)).await.is_ok_and(|updates| updates.is_ok())
}
