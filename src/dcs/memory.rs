//! In-memory store for tests and the simulator. It implements the contract exactly and is deterministic.
//!
//! Several handles share one store, as agents share a DCS. Leases use tokio's clock, which tests can pause; they expire
//! by themselves, and watchers are notified. Each handle can be disconnected without affecting the others. Endpoints,
//! authentication and retries of the real backends are not modelled. The contract tests verify that callers observe the
//! same behaviour from all backends.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::layout::{KeyValue, Layout, session_of_lease};
use super::renewals::renewal_key;
use super::wakeup;
use pgherd_cluster::{ClusterView, MemberName, Session, Version};
use pgherd_io::spawn;

mod handle;

#[cfg(test)]
mod tests;

pub use handle::{Connectivity, MemoryHandle};

/// The shared store. All clones refer to the same data.
#[derive(Clone, Default)]
pub struct MemoryStore {
    inner: Arc<Inner>,
}

impl MemoryStore {
    /// Creates an empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// From now on, the members expect that a session may end before its time, as with Consul.
    pub fn allow_early_ends(&self) {
        self.inner.state.lock().may_end_early = true;
    }

    /// Creates a connection of member `name` (`None`: of an operator) to cluster `scope` in the namespace `service`.
    pub fn handle(&self, scope: &str, name: Option<&str>) -> Arc<MemoryHandle> {
        self.handle_at(Layout::new("service", scope, None), name)
    }

    /// Creates a connection to the cluster with this layout. `name`: the member, or `None` for an operator.
    pub fn handle_at(&self, layout: Layout, name: Option<&str>) -> Arc<MemoryHandle> {
        let watcher = Arc::new(MemoryWatcher {
            layout,
            me: name.map(MemberName::from),
            changes: watch::Sender::new(0),
            is_disconnected: AtomicBool::new(false),
        });
        self.inner.change(|state| {
            state.watchers.push(Arc::downgrade(&watcher));
            state.announced_revision = None;
        });
        Arc::new(MemoryHandle::new(self.inner.clone(), watcher))
    }

    /// Returns all keys, sorted.
    pub fn keys(&self) -> Vec<KeyValue> {
        self.inner.change(|state| state.keys.values().cloned().collect())
    }

    /// Returns the value of a key as text.
    pub fn get(&self, key: &str) -> Option<String> {
        self.inner.change(|state| state.keys.get(key).map(KeyValue::text))
    }

    /// Writes a key without using a handle, as another program would.
    pub fn put(&self, key: &str, value: impl Into<Vec<u8>>) {
        self.inner.change(|state| state.put(key, value.into(), 0));
    }

    /// Deletes a key without using a handle, as another program would.
    pub fn delete(&self, key: &str) {
        self.inner.change(|state| state.delete(key));
    }

    /// Adds recorded keys with their revisions and leases. These leases never expire.
    pub fn import(&self, keys: Vec<KeyValue>) {
        self.inner.change(|state| {
            for kv in keys {
                state.revision = state.revision.max(kv.version.number()) + 1;
                state.keys.insert(kv.key.clone(), kv);
            }
        });
    }

    /// Copies the keys and leases, as a snapshot of the store's disk does.
    pub fn image(&self) -> StoreImage {
        let ttls = |state: &MemoryState| state.leases.iter().map(|(id, lease)| (*id, lease.ttl)).collect();
        self.inner.change(|state| StoreImage { keys: state.keys.clone(), leases: ttls(state) })
    }

    /// Returns to an image. Its leases begin anew, as those of etcd do after a start.
    pub fn restore(&self, image: &StoreImage) {
        let begun = |(id, ttl): (&i64, &Duration)| (*id, Lease { ttl: *ttl, deadline: Instant::now() + *ttl });
        self.inner.change(|state| {
            state.revision += 1;
            (state.keys, state.leases) = (image.keys.clone(), image.leases.iter().map(begun).collect());
        });
        self.inner.granted.notify_one();
    }

    /// Revokes a lease, as an administrator of the store could.
    pub fn revoke(&self, session: &Session) {
        self.inner.change(|state| {
            let lease = state.leases.keys().copied().find(|lease| session_of_lease(*lease).as_ref() == Some(session));
            lease.into_iter().for_each(|lease| state.revoke(lease));
        });
    }
}

/// The contents of a store at one moment.
pub struct StoreImage {
    keys: BTreeMap<String, KeyValue>,
    leases: BTreeMap<i64, Duration>,
}

struct Inner {
    state: Mutex<MemoryState>,
    /// Wakes the expiry task: a lease was granted that may expire before the one that it waits for.
    granted: Arc<Notify>,
}

impl Default for Inner {
    fn default() -> Self {
        let state = MemoryState { next_lease: 1000, ..MemoryState::default() };
        Self { state: Mutex::new(state), granted: Arc::default() }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.granted.notify_one();
    }
}

impl Inner {
    /// Every access uses this function: it first removes expired leases, and notifies the watchers afterwards.
    fn change<T>(&self, action: impl FnOnce(&mut MemoryState) -> T) -> T {
        let mut state = self.state.lock();
        state.expire();
        let answer = action(&mut state);
        state.announce();
        answer
    }

    /// Starts the task that removes expired leases, once there is a lease.
    fn start_expiry_task(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if !state.has_expiry_task && !state.leases.is_empty() {
            state.has_expiry_task = true;
            spawn::task(expire_leases(Arc::downgrade(self), self.granted.clone()));
        }
    }
}

/// Removes expired leases. The task ends with the store: it holds only a weak reference, and dropping the store wakes
/// it.
async fn expire_leases(inner: Weak<Inner>, granted: Arc<Notify>) {
    while let Some(next) = inner.upgrade().map(|inner| inner.change(|state| state.next_deadline())) {
        let expiry = async {
            match next {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = granted.notified() => {}
            () = expiry => {}
        }
    }
}

#[derive(Default)]
struct MemoryState {
    revision: u64,
    next_lease: i64,
    keys: BTreeMap<String, KeyValue>,
    leases: BTreeMap<i64, Lease>,
    has_expiry_task: bool,
    /// See [`MemoryStore::allow_early_ends`].
    may_end_early: bool,
    watchers: Vec<Weak<MemoryWatcher>>,
    /// The last announced view of each watched cluster, with its revision.
    announced: BTreeMap<Layout, (u64, Arc<ClusterView>)>,
    /// The last revision of which all watchers were notified.
    announced_revision: Option<u64>,
}

struct Lease {
    ttl: Duration,
    deadline: Instant,
}

struct MemoryWatcher {
    layout: Layout,
    me: Option<MemberName>,
    changes: watch::Sender<u64>,
    is_disconnected: AtomicBool,
}

impl MemoryState {
    fn put(&mut self, key: &str, value: Vec<u8>, lease: i64) {
        self.revision += 1;
        let kv = KeyValue {
            key: key.to_owned(),
            value,
            version: Version::new(self.revision),
            session: session_of_lease(lease),
        };
        self.keys.insert(key.to_owned(), kv);
    }

    fn delete(&mut self, key: &str) -> bool {
        let existed = self.keys.remove(key).is_some();
        self.revision += u64::from(existed);
        existed
    }

    fn delete_prefix(&mut self, prefix: &str) {
        let before = self.keys.len();
        self.keys.retain(|key, _| !key.starts_with(prefix));
        self.revision += u64::from(self.keys.len() < before);
    }

    /// Records that `me` renews this leader key, as [`super::renewals`] describes.
    fn record_renewal(&mut self, leader_key: &str, me: &MemberName) {
        if let Some(key) = renewal_key(leader_key).filter(|_| self.may_end_early) {
            self.put(&key, me.as_bytes().to_vec(), 0);
        }
    }

    /// Deletes the leader key and what belongs to it.
    fn release(&mut self, leader_key: &str) -> bool {
        if let Some(key) = renewal_key(leader_key) {
            self.delete(&key);
        }
        self.delete(leader_key)
    }

    fn value(&self, key: &str) -> Option<&[u8]> {
        self.keys.get(key).map(|kv| kv.value.as_slice())
    }

    fn range(&self, prefix: &str) -> Vec<KeyValue> {
        let from = self.keys.range(prefix.to_owned()..);
        from.take_while(|(key, _)| key.starts_with(prefix)).map(|(_, kv)| kv.clone()).collect()
    }

    fn grant(&mut self, ttl: Duration) -> i64 {
        self.next_lease += 1;
        self.leases.insert(self.next_lease, Lease { ttl, deadline: Instant::now() + ttl });
        self.next_lease
    }

    /// `false`: the lease has ended.
    fn keep_alive(&mut self, id: i64) -> bool {
        let lease = self.leases.get_mut(&id);
        lease.map(|lease| lease.deadline = Instant::now() + lease.ttl).is_some()
    }

    fn revoke(&mut self, id: i64) {
        self.leases.remove(&id);
        let before = self.keys.len();
        let session = session_of_lease(id);
        self.keys.retain(|_, kv| kv.session != session);
        self.revision += u64::from(self.keys.len() < before);
    }

    fn expire(&mut self) {
        let now = Instant::now();
        let due = self.leases.iter().filter(|(_, lease)| lease.deadline <= now);
        let due: Vec<i64> = due.map(|(id, _)| *id).collect();
        due.into_iter().for_each(|id| self.revoke(id));
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.leases.values().map(|lease| lease.deadline).min()
    }

    fn announce(&mut self) {
        if self.announced_revision == Some(self.revision) {
            return;
        }
        let watchers: Vec<Arc<MemoryWatcher>> = self.watchers.iter().filter_map(Weak::upgrade).collect();
        self.watchers.retain(|watcher| watcher.strong_count() > 0);
        let layouts: std::collections::BTreeSet<&Layout> = watchers.iter().map(|watcher| &watcher.layout).collect();
        for layout in layouts {
            let old = self.announced.get(layout);
            if old.is_some_and(|(revision, _)| *revision == self.revision) {
                continue;
            }
            let keys = self.range(&layout.read_prefix());
            let new = old.map_or_else(|| layout.view(&keys), |(_, old)| layout.view_after(old, &keys));
            if let Some((_, old)) = old {
                let here = watchers.iter().filter(|watcher| watcher.layout == *layout);
                here.for_each(|watcher| watcher.notify(old, &new));
            }
            self.announced.insert(layout.clone(), (self.revision, Arc::new(new)));
        }
        self.announced_revision = Some(self.revision);
    }

    /// The current view of a cluster. It is created once for each revision.
    fn view(&self, layout: &Layout) -> Arc<ClusterView> {
        match self.announced.get(layout) {
            Some((revision, view)) if *revision == self.revision => Arc::clone(view),
            _ => Arc::new(layout.view(&self.range(&layout.read_prefix()))),
        }
    }
}

impl MemoryWatcher {
    fn notify(&self, old: &ClusterView, new: &ClusterView) {
        let me = self.me.as_ref().map(MemberName::as_str);
        if !self.is_disconnected.load(Ordering::Relaxed) && wakeup::is_significant(old, new, me) {
            self.changes.send_modify(|count| *count += 1);
        }
    }
}
