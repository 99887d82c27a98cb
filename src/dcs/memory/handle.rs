//! The connection of one member or operator to the in-memory store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Inner, MemoryState, MemoryWatcher};
use crate::Epochs;
use crate::layout::{Layout, session_of_lease, write};
use crate::renewals::{RenewalObserver, renewal_key};
use crate::{
    Catalog, ChangedSetting, Dcs, DcsError, HealthCheck, LastRenewal, Leadership, RecordKey, SessionLifetime,
    StoreHealth, StoreServer, Timing,
};
use pgherd_cluster::LeaderKey;
use pgherd_cluster::{ClusterView, FailoverKey, MemberName, Session, Status, SyncState, Version};
use pgherd_config::DcsConfig;

/// How the store responds to one handle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Connectivity {
    /// Normally.
    #[default]
    Up,
    /// Not at all, as after a cut cable: calls fail after `retry_timeout`.
    Unresponsive,
    /// The store refuses connections: calls fail immediately.
    Refused,
}

/// Implements [`Dcs`] and [`Leadership`] on the in-memory store.
pub struct MemoryHandle {
    store: Arc<Inner>,
    watcher: Arc<MemoryWatcher>,
    own: Mutex<HandleState>,
    connectivity: Mutex<Connectivity>,
    renewals: Mutex<RenewalObserver>,
}

#[derive(Default)]
struct HandleState {
    timing: Timing,
    lease: Option<i64>,
    /// See [`Epochs::leave_key_absent`].
    leaves_key_absent: bool,
    /// This member's key as last read or written: its session and value.
    member: Option<(Option<Session>, Map<String, Value>)>,
}

impl MemoryHandle {
    pub(super) fn new(store: Arc<Inner>, watcher: Arc<MemoryWatcher>) -> Self {
        Self { store, watcher, own: Mutex::default(), connectivity: Mutex::default(), renewals: Mutex::default() }
    }

    /// Sets how the store responds to this handle. A disconnected handle is not notified of changes, also not later.
    pub fn set_connectivity(&self, connectivity: Connectivity) {
        *self.connectivity.lock() = connectivity;
        self.watcher.is_disconnected.store(connectivity != Connectivity::Up, Ordering::Relaxed);
    }

    /// The session of this handle, if there is one.
    pub fn session(&self) -> Option<Session> {
        session_of_lease(self.own.lock().lease?)
    }

    fn layout(&self) -> &Layout {
        &self.watcher.layout
    }

    fn me(&self, what: &str) -> Result<&MemberName, DcsError> {
        self.watcher.me.as_ref().ok_or_else(|| DcsError::not_a_member(what))
    }

    /// Applies the request to the store, unless this handle is disconnected.
    async fn call<T>(
        &self,
        what: &str,
        action: impl FnOnce(&mut MemoryState, &mut HandleState) -> T,
    ) -> Result<T, DcsError> {
        let connectivity = *self.connectivity.lock();
        match connectivity {
            Connectivity::Up => {}
            Connectivity::Unresponsive => {
                let timeout = self.own.lock().timing.retry_timeout;
                tokio::time::sleep(timeout).await;
                return Err(DcsError::unavailable(format!("{what}: no answer in time")));
            }
            Connectivity::Refused => return Err(DcsError::unavailable(format!("{what}: connection refused"))),
        }
        let answer = {
            let mut own = self.own.lock();
            self.store.change(|state| action(state, &mut own))
        };
        self.store.start_expiry_task();
        Ok(answer)
    }

    /// Renews the lease, or grants a new one if it has ended.
    fn refresh(&self, state: &mut MemoryState, own: &mut HandleState) -> i64 {
        if let Some(id) = own.lease.filter(|id| state.keep_alive(*id)) {
            return id;
        }
        let id = state.grant(own.timing.ttl);
        self.store.granted.notify_one();
        own.lease = Some(id);
        id
    }

    async fn put(&self, key: &str, value: Vec<u8>) -> Result<(), DcsError> {
        let key = self.layout().key(key);
        self.call(&format!("write of {key}"), |state, _| state.put(&key, value, 0)).await
    }

    /// Returns the new version, or `None` if `expected` was given and the key has another version.
    async fn compare_and_put(
        &self,
        key: &str,
        value: Vec<u8>,
        expected: Option<Version>,
    ) -> Result<Option<Version>, DcsError> {
        let key = self.layout().key(key);
        self.call(&format!("write of {key}"), |state, _| {
            is_version(state, &key, expected).then(|| {
                state.put(&key, value, 0);
                Version::new(state.revision)
            })
        })
        .await
    }
}

fn is_version(state: &MemoryState, key: &str, expected: Option<Version>) -> bool {
    expected.is_none_or(|version| state.keys.get(key).is_some_and(|kv| kv.version == version))
}

#[async_trait]
impl Dcs for MemoryHandle {
    async fn load(&self) -> Result<Arc<ClusterView>, DcsError> {
        let me = self.watcher.me.as_ref();
        let read = |state: &mut MemoryState, _: &mut HandleState| {
            if state.may_end_early {
                self.renewals.lock().load(self.layout(), &state.range(&self.layout().prefix()));
            }
            state.view(self.layout())
        };
        let answer = self.call("reading the cluster", read).await;
        let member = answer.as_ref().ok().and_then(|view| view.member(me?));
        let member = member.map(|member| (member.session.clone(), member.data.clone()));
        self.own.lock().member = member;
        answer
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.watcher.changes.subscribe()
    }

    async fn race_initialize(&self, text: &str) -> Result<bool, DcsError> {
        let key = self.layout().key("initialize");
        self.call("creating the initialize key", |state, _| {
            let is_free = !state.keys.contains_key(&key);
            if is_free {
                state.put(&key, text.as_bytes().to_vec(), 0);
            }
            is_free
        })
        .await
    }

    async fn set_initialize(&self, text: &str) -> Result<(), DcsError> {
        self.put("initialize", text.as_bytes().to_vec()).await
    }

    async fn cancel_initialize(&self) -> Result<(), DcsError> {
        let key = self.layout().key("initialize");
        self.call("deleting the initialize key", |state, _| {
            state.delete(&key);
        })
        .await
    }

    async fn write_config(&self, document: &Map<String, Value>, expected: Option<Version>) -> Result<bool, DcsError> {
        Ok(self.compare_and_put("config", write::object(document), expected).await?.is_some())
    }

    async fn write_failover(&self, request: &FailoverKey, expected: Option<Version>) -> Result<bool, DcsError> {
        Ok(self.compare_and_put("failover", write::failover(request), expected).await?.is_some())
    }

    async fn write_sync(&self, state: &SyncState, expected: Option<Version>) -> Result<Option<Version>, DcsError> {
        self.compare_and_put("sync", write::sync(state), expected).await
    }

    async fn delete_sync(&self, expected: Option<Version>) -> Result<bool, DcsError> {
        let key = self.layout().key("sync");
        self.call("deleting the sync key", |state, _| {
            let holds = is_version(state, &key, expected);
            if holds {
                state.delete(&key);
            }
            holds
        })
        .await
    }

    async fn write_status(&self, status: &Status) -> Result<(), DcsError> {
        self.put("status", write::status(status)).await
    }

    async fn write_history(&self, history: &Value) -> Result<(), DcsError> {
        self.put("history", write::history(history)).await
    }

    async fn write_failsafe(&self, topology: &BTreeMap<MemberName, String>) -> Result<(), DcsError> {
        self.put("failsafe", write::failsafe(topology)).await
    }

    async fn read_record(&self, record: RecordKey) -> Result<(Vec<u8>, Option<Version>), DcsError> {
        let key = self.layout().key(record.name());
        let found = self.call("reading the record of operations", |state, _| state.keys.get(&key).cloned()).await?;
        Ok(found.map_or_else(Default::default, |kv| (kv.value, Some(kv.version))))
    }

    async fn write_record(&self, record: RecordKey, value: &[u8], expected: Option<Version>) -> Result<bool, DcsError> {
        let key = self.layout().key(record.name());
        self.call("writing the record of operations", |state, _| {
            let is_expected = state.keys.get(&key).map(|kv| kv.version) == expected;
            if is_expected {
                state.put(&key, value.to_vec(), 0);
            }
            is_expected
        })
        .await
    }

    async fn session_lifetimes(
        &self,
        sessions: &BTreeSet<Session>,
    ) -> Result<BTreeMap<Session, SessionLifetime>, DcsError> {
        let read = |state: &mut MemoryState, _: &mut HandleState| {
            let lifetimes = state.leases.iter().filter_map(|(id, lease)| {
                let left = lease.deadline.saturating_duration_since(Instant::now());
                Some((session_of_lease(*id)?, SessionLifetime { age: lease.ttl.saturating_sub(left), left }))
            });
            lifetimes.filter(|(session, _)| sessions.contains(session)).collect()
        };
        self.call("reading the state of the leases", read).await
    }

    async fn delete_cluster(&self) -> Result<(), DcsError> {
        let prefix = self.layout().prefix();
        self.call("deleting the cluster", |state, _| state.delete_prefix(&prefix)).await
    }
}

#[async_trait]
impl Leadership for MemoryHandle {
    /// The in-memory store has no connection settings.
    fn reconfigure(&self, _config: &DcsConfig) -> Result<Vec<ChangedSetting>, DcsError> {
        Ok(Vec::new())
    }

    fn set_timing(&self, timing: Timing) {
        let mut own = self.own.lock();
        if own.timing.ttl != timing.ttl {
            own.lease = None;
        }
        own.timing = timing;
    }

    fn epochs(&self) -> Option<&dyn Epochs> {
        Some(self)
    }

    fn lease_duration(&self) -> Duration {
        self.own.lock().timing.ttl
    }

    fn last_renewal(&self) -> Option<LastRenewal> {
        self.renewals.lock().last()
    }

    async fn touch_member(&self, value: &Map<String, Value>) -> Result<(), DcsError> {
        let key = self.layout().member(self.me("writing the member key")?);
        self.call(&format!("write of {key}"), |state, own| {
            let lease = self.refresh(state, own);
            let session = session_of_lease(lease);
            if own.member.as_ref().is_some_and(|(old, data)| *old == session && write::is_same(data, value)) {
                return;
            }
            state.put(&key, write::object(value), lease);
            own.member = Some((session, value.clone()));
        })
        .await
    }

    async fn withdraw_member(&self) -> Result<(), DcsError> {
        let what = "deleting the member key";
        let key = self.layout().member(self.me(what)?);
        self.call(what, |state, own| {
            own.member = None;
            state.delete(&key);
        })
        .await
    }

    async fn acquire_leader(&self, sync: Option<&SyncState>) -> Result<bool, DcsError> {
        let me = self.me("taking the leader key")?;
        let (key, sync_key) = (self.layout().key("leader"), self.layout().key("sync"));
        self.call("taking the leader key", |state, own| {
            let lease = self.refresh(state, own);
            let present = state.keys.get(&sync_key).map(|kept| kept.version);
            let renewal = renewal_key(&key).and_then(|key| Some(state.keys.get(&key)?.version));
            let is_unchanged = |seen: &SyncState| {
                seen.version == present && (!state.may_end_early || self.renewals.lock().loaded == renewal)
            };
            let is_free = !state.keys.contains_key(&key) && sync.is_none_or(is_unchanged);
            if is_free {
                state.put(&key, me.as_bytes().to_vec(), lease);
                state.record_renewal(&key, me);
            }
            is_free
        })
        .await
    }

    async fn holds_leader_key(&self) -> Result<bool, DcsError> {
        let what = "reading the leader key";
        let (me, key) = (self.me(what)?, self.layout().key("leader"));
        self.call(what, |state, _| state.keys.get(&key).is_some_and(|kv| kv.value == me.as_bytes())).await
    }

    async fn renew_leader(&self, status: Option<&Status>) -> Result<bool, DcsError> {
        let me = self.me("renewing the leader key")?;
        let (key, status_key) = (self.layout().key("leader"), self.layout().key("status"));
        self.call("renewing the leader key", |state, own| {
            let lease = self.refresh(state, own);
            let last = renewal_key(&key).and_then(|key| state.keys.get(&key));
            let (is_mine, is_attached) = match state.keys.get(&key) {
                None => (last.map_or(!own.leaves_key_absent, |last| last.value == me.as_bytes()), false),
                Some(kv) => (kv.value == me.as_bytes(), kv.session == session_of_lease(lease)),
            };
            if is_mine && !is_attached {
                state.put(&key, me.as_bytes().to_vec(), lease);
            }
            if is_mine {
                state.record_renewal(&key, me);
            }
            if let Some(status) = status.filter(|_| is_mine) {
                state.put(&status_key, write::status(status), 0);
            }
            is_mine
        })
        .await
    }

    async fn take_leader(&self) -> Result<(), DcsError> {
        let me = self.me("taking the leader key")?;
        let key = self.layout().key("leader");
        self.call("taking the leader key", |state, own| {
            let lease = self.refresh(state, own);
            state.put(&key, me.as_bytes().to_vec(), lease);
            state.record_renewal(&key, me);
        })
        .await
    }

    async fn release_leader(&self, status: Option<&Status>) -> Result<bool, DcsError> {
        let me = self.me("releasing the leader key")?;
        let key = self.layout().key("leader");
        self.call("releasing the leader key", |state, _| {
            if let Some(status) = status {
                state.put(&self.layout().key("status"), write::status(status), 0);
            }
            state.value(&key) == Some(me.as_bytes()) && state.release(&key)
        })
        .await
    }

    async fn release_dead_leader(&self, seen: Version) -> Result<bool, DcsError> {
        let key = self.layout().key("leader");
        self.call("releasing the leader key of a dead member", |state, _| {
            is_version(state, &key, Some(seen)) && state.release(&key)
        })
        .await
    }
}

#[async_trait]
impl Epochs for MemoryHandle {
    async fn read_leader(&self) -> Result<Option<LeaderKey>, DcsError> {
        let key = self.layout().key("leader");
        let found = self.call("reading the leader key", |state, _| state.keys.get(&key).cloned()).await?;
        Ok(self.layout().view(found.as_slice()).leader)
    }

    async fn renumber_leader(&self, seen: Version) -> Result<Option<Version>, DcsError> {
        let what = "renumbering the leader key";
        let (me, key) = (self.me(what)?, self.layout().key("leader"));
        self.call(what, |state, own| {
            let found = state.keys.get_mut(&key).filter(|kv| kv.version == seen && kv.value == me.as_bytes());
            let found = found.filter(|kv| own.lease.is_none_or(|lease| kv.session == session_of_lease(lease)))?;
            state.revision += 1;
            found.version = Version::new(state.revision);
            Some(found.version)
        })
        .await
    }

    fn leave_key_absent(&self, leaves: bool) {
        self.own.lock().leaves_key_absent = leaves;
    }
}

#[async_trait]
impl Catalog for MemoryHandle {
    async fn names(&self) -> Result<Vec<String>, DcsError> {
        let read = |state: &mut MemoryState, _: &mut HandleState| {
            let keys = state.range(&self.layout().prefix());
            self.layout().names(keys.iter().map(|kv| kv.key.as_str()))
        };
        self.call("reading the names of the clusters", read).await
    }

    async fn load_all(&self, group: Option<u32>) -> Result<BTreeMap<String, ClusterView>, DcsError> {
        let read = |state: &mut MemoryState, _: &mut HandleState| {
            self.layout().views(&state.range(&self.layout().prefix()), group)
        };
        self.call("reading all clusters", read).await
    }
}

#[async_trait]
impl HealthCheck for MemoryHandle {
    async fn check_health(&self) -> Result<StoreHealth, DcsError> {
        let lease_duration = self.call("looking at the model", |_, own| own.timing.ttl).await?;
        let server = StoreServer { address: "memory".to_owned(), state: Ok("the model".to_owned()) };
        Ok(StoreHealth { servers: vec![server], lease_duration, ..StoreHealth::default() })
    }
}
