//! etcd with its v3 API over gRPC. The requests are the same as those that Patroni's members send through etcd's JSON
//! gateway, so both can share a cluster.
//!
//! Of the client library only the message types are used. The library's own client balances requests over the
//! endpoints, repeats them and keeps leases alive in ways that are unsafe for a lock.
//!
//! ```text
//! etcd3.rs      implements the traits: documents to requests, responses to documents; the lease
//! renewal       the proof that the lease was renewed
//! epochs        the versions of the leader key, for fast failover
//! access        connection settings
//! pool          failover, deadlines, detection of outdated servers
//!   endpoints   finds, selects and connects the servers
//! login         users, and the fallback when new credentials do not work
//! connection    one connection, and the classification of errors
//! request       messages and transactions
//! health_check  state of the servers and permissions
//! watcher       the task behind `changes()`
//! cache         the view of the watch, for the agent's loop
//! srv           servers from DNS records
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use etcd_client::proto::{PbLeaseGrantRequest, PbLeaseKeepAliveRequest, PbLeaseTimeToLiveRequest, PbPutResponse};
use futures::future::try_join_all;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::layout::{KeyValue, Layout, session_of_lease, write};
use super::{Catalog, ChangedSetting, Dcs, DcsError, Epochs, Leadership, RecordKey, SessionLifetime, Timing};
use access::Etcd3Access;
use cache::{CacheLookup, ViewCache};
use pgherd_cluster::{ClusterView, FailoverKey, MemberName, Session, Status, SyncState, Version};
use pgherd_config::{DcsConfig, Etcd3Config};
use pgherd_io::spawn;
use pool::{Pool, PoolError, PoolResponse, StoreOperation};
use renewal::{RaftTerm, Renewal};
use request::{GrpcRequest, WriteEffect};
use watcher::Etcd3Watcher;

mod access;
mod cache;
mod connection;
mod epochs;
mod health_check;
mod login;
mod pool;
mod renewal;
mod request;
mod srv;
mod watcher;

pub(super) use access::read_tls;
pub use connection::etcd_channel;
pub(super) use srv::Srv;

/// Maximum number of tries within one operation when the lease ends concurrently.
const LEASE_TRIES: usize = 3;

/// The time, in multiples of `ttl`, for which the cache is disabled when a server does not respond on its watches.
const UNRESPONSIVE_TTLS: u32 = 10;

/// Implements [`Dcs`] on etcd.
pub(super) struct Etcd3 {
    pool: Arc<Pool>,
    layout: Layout,
    me: Option<MemberName>,
    timing: watch::Sender<Timing>,
    own: Mutex<OwnLease>,
    changes: watch::Sender<u64>,
    /// Starts with the first call of [`Dcs::changes`]: a command that reads once needs no watch.
    watcher: OnceLock<AbortOnDropHandle<()>>,
    cache: Arc<ViewCache>,
    /// See [`Epochs::leave_key_absent`].
    leaves_key_absent: AtomicBool,
}

#[derive(Default)]
struct OwnLease {
    lease: Option<i64>,
    /// The lifetime of that lease, as the server has granted it.
    ttl: Option<Duration>,
    /// When the last successful refresh of the lease was requested.
    refreshed: Option<Instant>,
    /// This member's key as last read or written: its session and value.
    member: Option<(Option<Session>, Map<String, Value>)>,
}

impl Etcd3 {
    /// Creates the backend. It does not connect yet.
    pub(super) fn open(
        config: &Etcd3Config,
        layout: Layout,
        me: Option<MemberName>,
        timing: Timing,
    ) -> Result<Self, DcsError> {
        Ok(Self::new(Etcd3Access::new(config)?, layout, me, timing))
    }

    fn new(access: Etcd3Access, layout: Layout, me: Option<MemberName>, timing: Timing) -> Self {
        Self {
            pool: Arc::new(Pool::new(access, &layout.read_prefix(), &layout.key("leader"), me.as_ref())),
            layout,
            me,
            timing: watch::Sender::new(timing),
            own: Mutex::default(),
            changes: watch::Sender::new(0),
            watcher: OnceLock::new(),
            cache: Arc::new(ViewCache::new()),
            leaves_key_absent: AtomicBool::new(false),
        }
    }

    fn me(&self, what: &str) -> Result<&MemberName, DcsError> {
        self.me.as_ref().ok_or_else(|| DcsError::not_a_member(what))
    }

    fn operation(&self, what: &'static str, is_repeatable: bool) -> StoreOperation {
        StoreOperation::new(what, self.timing.borrow().retry_timeout, is_repeatable)
    }

    async fn call<R: GrpcRequest>(
        &self,
        request: &R,
        operation: &StoreOperation,
    ) -> Result<PoolResponse<R::Response>, DcsError> {
        self.send(request, operation).await.map_err(|failed| to_error(failed, operation))
    }

    /// Sends a request. All requests use this function, so that the cache knows which events it must have received.
    async fn send<R: GrpcRequest>(
        &self,
        request: &R,
        operation: &StoreOperation,
    ) -> Result<PoolResponse<R::Response>, PoolError> {
        let reply = self.pool.send(request, operation).await?;
        match R::effect(&reply.response) {
            WriteEffect::None => {}
            WriteEffect::Written(revision) => self.cache.record_write(revision),
            WriteEffect::Conflict => self.cache.invalidate(),
        }
        Ok(reply)
    }

    /// Returns the view of the cache if the server confirms that it is current. Otherwise reads all keys.
    async fn view(&self, operation: &StoreOperation) -> Result<Arc<ClusterView>, DcsError> {
        let is_direct_agent = self.me.is_some() && !self.pool.has_caching_proxy();
        let is_watched = is_direct_agent && self.watcher.get().is_some();
        let cached = if is_watched { self.cache.current(operation.min_try_time).await } else { CacheLookup::NoWatch };
        let is_unresponsive = matches!(cached, CacheLookup::Unresponsive);
        if let CacheLookup::Current(view) = cached
            && !view.is_unlocked()
        {
            return Ok(view);
        }
        // An agent must see the cluster even through a server without quorum. A command needs the state of the
        // majority.
        let read = self.pool.read_keys(&self.layout.read_prefix(), is_direct_agent, operation).await;
        let found = read.map_err(|failed| to_error(failed, operation))?;
        if is_unresponsive {
            self.cache.record_unresponsive(self.timing.borrow().ttl * UNRESPONSIVE_TTLS);
        }
        let keys: Vec<KeyValue> = found.kvs.into_iter().filter_map(request::key_value).collect();
        Ok(Arc::new(self.layout.view(&keys)))
    }

    fn forget_lease(&self, lease: i64) {
        let mut own = self.own.lock();
        own.lease = own.lease.filter(|known| *known != lease);
    }

    /// The lease, if it was refreshed within the last half `loop_wait`. Sufficient for the member key, which gives no
    /// right to lead.
    fn recent_lease(&self) -> Option<i64> {
        let enough = self.timing.borrow().loop_wait / 2;
        let own = self.own.lock();
        own.lease.filter(|_| own.refreshed.is_some_and(|at| at.elapsed() < enough))
    }

    /// Renews the lease, or grants a new one. It always sends a request, because the caller counts the lifetime of the
    /// lease from before this call. This does not suffice for the leader key, see [`renewal`].
    async fn refresh_lease(&self, operation: &StoreOperation) -> Result<Renewal, DcsError> {
        for _ in 0..LEASE_TRIES {
            let (known, begin) = (self.own.lock().lease, Instant::now());
            if let Some(id) = known {
                let response = self.call(&PbLeaseKeepAliveRequest { id }, operation).await?.response;
                if response.ttl > 0 {
                    self.own.lock().refreshed = Some(begin);
                    return Ok(Renewal::kept_alive(id, response.header.as_ref()));
                }
            }
            let ttl = i64::try_from(self.timing.borrow().ttl.as_secs()).unwrap_or(i64::MAX).max(1);
            let granted = self.call(&PbLeaseGrantRequest { ttl, id: 0 }, operation).await?.response;
            let mut own = self.own.lock();
            // If another call has replaced the lease in the meantime, that one is used, and this one is left to expire.
            if own.lease == known {
                own.lease = Some(granted.id);
                own.ttl = u64::try_from(granted.ttl).ok().filter(|ttl| *ttl > 0).map(Duration::from_secs);
                own.refreshed = Some(begin);
                return Ok(Renewal::granted(granted.id));
            }
        }
        Err(lease_expired(operation))
    }

    /// Sends a request with a renewed lease, and once more with a new one if the lease has ended in between.
    async fn call_with_lease<R: GrpcRequest>(
        &self,
        operation: &StoreOperation,
        request: impl Fn(i64) -> R + Send,
    ) -> Result<(PoolResponse<R::Response>, Renewal), DcsError> {
        for _ in 0..2 {
            let renewal = self.refresh_lease(operation).await?;
            operation.require_time()?;
            match self.send(&request(renewal.lease), operation).await {
                Ok(reply) => return Ok((reply, renewal)),
                Err(PoolError::Dcs(error)) => return Err(error),
                Err(PoolError::LeaseNotFound) => self.forget_lease(renewal.lease),
            }
        }
        Err(lease_expired(operation))
    }

    async fn read_back(&self, key: &str, operation: &StoreOperation) -> Result<Option<KeyValue>, DcsError> {
        let response = self.call(&request::read(key), operation).await?.response;
        Ok(response.kvs.into_iter().next().and_then(request::key_value))
    }

    async fn put(&self, what: &'static str, key: &str, value: &[u8]) -> Result<PbPutResponse, DcsError> {
        let operation = self.operation(what, false);
        Ok(self.call(&request::put(&self.layout.key(key), value, 0), &operation).await?.response)
    }

    /// Returns the new version, or `None` if `expected` was given and the key no longer has it.
    async fn compare_and_put(
        &self,
        operation: &StoreOperation,
        key: &str,
        value: &[u8],
        expected: Option<Version>,
    ) -> Result<Option<Version>, DcsError> {
        let key = self.layout.key(key);
        let Some(expected) = expected else {
            let response = self.call(&request::put(&key, value, 0), operation).await?.response;
            return Ok(Some(request::version(response.header.as_ref())));
        };
        let reply = self.call(&request::compare_and_put(&key, value, expected), operation).await?;
        if reply.response.succeeded {
            return Ok(Some(request::version(reply.response.header.as_ref())));
        }
        if !reply.is_ambiguous {
            return Ok(None);
        }
        // The condition may have failed because of this call's earlier try, whose response was lost.
        let found = self.read_back(&key, operation).await?.filter(|kv| kv.value == value);
        Ok(found.map(|kv| kv.version))
    }
}

fn to_error(failed: PoolError, operation: &StoreOperation) -> DcsError {
    match failed {
        PoolError::Dcs(error) => error,
        PoolError::LeaseNotFound => lease_expired(operation),
    }
}

fn lease_expired(operation: &StoreOperation) -> DcsError {
    DcsError::Refused { what: operation.what.to_owned(), source: Some("the lease has ended in the meantime".into()) }
}

#[async_trait]
impl Dcs for Etcd3 {
    async fn load(&self) -> Result<Arc<ClusterView>, DcsError> {
        let operation = self.operation("reading the cluster", true);
        let response = self.view(&operation).await;
        let member = response.as_ref().ok().and_then(|view| view.member(self.me.as_ref()?));
        self.own.lock().member = member.map(|member| (member.session.clone(), member.data.clone()));
        response
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.watcher.get_or_init(|| {
            let (pool, layout, me) = (self.pool.clone(), self.layout.clone(), self.me.clone());
            let (timing, changes, cache) = (self.timing.subscribe(), self.changes.clone(), self.cache.clone());
            let watcher = Etcd3Watcher::new(pool, layout, me, timing, changes, cache);
            AbortOnDropHandle::new(spawn::task(watcher.run()))
        });
        self.changes.subscribe()
    }

    async fn race_initialize(&self, text: &str) -> Result<bool, DcsError> {
        let operation = self.operation("creating the initialize key", true);
        let request = request::create(&self.layout.key("initialize"), text.as_bytes(), 0);
        let reply = self.call(&request, &operation).await?;
        if !reply.response.succeeded && reply.is_ambiguous {
            // The value does not identify its writer, and two winners would create two clusters.
            return Err(DcsError::unavailable(format!(
                "{}: it exists now, but it is unknown whether this request has created it",
                operation.what
            )));
        }
        Ok(reply.response.succeeded)
    }

    async fn set_initialize(&self, text: &str) -> Result<(), DcsError> {
        let operation = self.operation("writing the initialize key", true);
        self.compare_and_put(&operation, "initialize", text.as_bytes(), None).await?;
        Ok(())
    }

    async fn cancel_initialize(&self) -> Result<(), DcsError> {
        let operation = self.operation("deleting the initialize key", true);
        self.call(&request::delete(&self.layout.key("initialize")), &operation).await?;
        Ok(())
    }

    async fn write_config(&self, document: &Map<String, Value>, expected: Option<Version>) -> Result<bool, DcsError> {
        let operation = self.operation("writing the config key", false);
        Ok(self.compare_and_put(&operation, "config", &write::object(document), expected).await?.is_some())
    }

    async fn write_failover(&self, request: &FailoverKey, expected: Option<Version>) -> Result<bool, DcsError> {
        let operation = self.operation("writing the failover key", false);
        Ok(self.compare_and_put(&operation, "failover", &write::failover(request), expected).await?.is_some())
    }

    async fn write_sync(&self, state: &SyncState, expected: Option<Version>) -> Result<Option<Version>, DcsError> {
        let operation = self.operation("writing the sync key", true);
        self.compare_and_put(&operation, "sync", &write::sync(state), expected).await
    }

    async fn delete_sync(&self, expected: Option<Version>) -> Result<bool, DcsError> {
        let operation = self.operation("deleting the sync key", true);
        let key = self.layout.key("sync");
        let Some(expected) = expected else {
            self.call(&request::delete(&key), &operation).await?;
            return Ok(true);
        };
        let reply = self.call(&request::compare_and_delete(&key, expected), &operation).await?;
        if reply.response.succeeded || !reply.is_ambiguous {
            return Ok(reply.response.succeeded);
        }
        Ok(self.read_back(&key, &operation).await?.is_none())
    }

    async fn write_status(&self, status: &Status) -> Result<(), DcsError> {
        self.put("writing the status key", "status", &write::status(status)).await.map(drop)
    }

    async fn write_history(&self, history: &Value) -> Result<(), DcsError> {
        self.put("writing the history key", "history", &write::history(history)).await.map(drop)
    }

    async fn write_failsafe(&self, topology: &BTreeMap<MemberName, String>) -> Result<(), DcsError> {
        self.put("writing the failsafe key", "failsafe", &write::failsafe(topology)).await.map(drop)
    }

    async fn read_record(&self, record: RecordKey) -> Result<(Vec<u8>, Option<Version>), DcsError> {
        let operation = self.operation("reading the record of operations", true);
        let found = self.read_back(&self.layout.key(record.name()), &operation).await?;
        Ok(found.map_or_else(Default::default, |kv| (kv.value, Some(kv.version))))
    }

    async fn write_record(&self, record: RecordKey, value: &[u8], expected: Option<Version>) -> Result<bool, DcsError> {
        let operation = self.operation("writing the record of operations", true);
        if expected.is_some() {
            return Ok(self.compare_and_put(&operation, record.name(), value, expected).await?.is_some());
        }
        let key = self.layout.key(record.name());
        let reply = self.call(&request::create(&key, value, 0), &operation).await?;
        if reply.response.succeeded || !reply.is_ambiguous {
            return Ok(reply.response.succeeded);
        }
        // The key may exist because of this call's earlier try, whose response was lost.
        Ok(self.read_back(&key, &operation).await?.is_some_and(|kv| kv.value == value))
    }

    async fn session_lifetimes(
        &self,
        sessions: &BTreeSet<Session>,
    ) -> Result<BTreeMap<Session, SessionLifetime>, DcsError> {
        let operation = &self.operation("reading the state of the leases", true);
        let leases = sessions.iter().filter_map(|session| Some((session.clone(), session.0.parse::<i64>().ok()?)));
        let leases: Vec<(Session, i64)> = leases.collect();
        let requests = leases.into_iter().map(|(session, id)| async move {
            let request = PbLeaseTimeToLiveRequest { id, keys: false };
            let lease = self.call(&request, operation).await?.response;
            let seconds = |number: i64| u64::try_from(number).ok().map(Duration::from_secs);
            // The time of a lease that has ended is -1.
            let lifetime = seconds(lease.ttl).zip(seconds(lease.granted_ttl));
            let lifetime = lifetime.map(|(left, ttl)| SessionLifetime { age: ttl.saturating_sub(left), left });
            Ok::<_, DcsError>(lifetime.map(|lifetime| (session, lifetime)))
        });
        Ok(try_join_all(requests).await?.into_iter().flatten().collect())
    }

    async fn delete_cluster(&self) -> Result<(), DcsError> {
        let operation = self.operation("deleting the cluster", true);
        self.call(&request::delete_prefix(&self.layout.prefix()), &operation).await?;
        Ok(())
    }
}

#[async_trait]
impl Leadership for Etcd3 {
    fn set_timing(&self, timing: Timing) {
        if self.timing.borrow().ttl != timing.ttl {
            let mut own = self.own.lock();
            (own.lease, own.ttl) = (None, None);
        }
        self.timing.send_replace(timing);
    }

    fn reconfigure(&self, config: &DcsConfig) -> Result<Vec<ChangedSetting>, DcsError> {
        let DcsConfig::Etcd3(config) = config else { return Ok(Vec::new()) };
        Ok(self.pool.replace(Etcd3Access::new(config)?))
    }

    fn epochs(&self) -> Option<&dyn Epochs> {
        Some(self)
    }

    fn lease_duration(&self) -> Duration {
        self.own.lock().ttl.unwrap_or_else(|| self.timing.borrow().ttl)
    }

    async fn touch_member(&self, value: &Map<String, Value>) -> Result<(), DcsError> {
        let operation = self.operation("writing the member key", false);
        let key = self.layout.member(self.me(operation.what)?);
        // The leader has just refreshed its lease by renewing the leader key.
        let mut recent = self.recent_lease();
        loop {
            let lease = match recent {
                Some(lease) => lease,
                None => self.refresh_lease(&operation).await?.lease,
            };
            let session = session_of_lease(lease);
            let is_current = |(old, data): &(Option<Session>, _)| *old == session && write::is_same(data, value);
            if self.own.lock().member.as_ref().is_some_and(is_current) {
                return Ok(());
            }
            self.own.lock().member = None;
            let request = request::put(&key, &write::object(value), lease);
            match self.send(&request, &operation).await {
                Ok(_) => {
                    self.own.lock().member = Some((session, value.clone()));
                    return Ok(());
                }
                Err(PoolError::Dcs(error)) => return Err(error),
                Err(PoolError::LeaseNotFound) => self.forget_lease(lease),
            }
            if recent.take().is_none() {
                // The next call grants a new lease.
                return Err(lease_expired(&operation));
            }
        }
    }

    async fn withdraw_member(&self) -> Result<(), DcsError> {
        let operation = self.operation("deleting the member key", true);
        let key = self.layout.member(self.me(operation.what)?);
        self.own.lock().member = None;
        self.call(&request::delete(&key), &operation).await.map(drop)
    }

    async fn acquire_leader(&self, sync: Option<&SyncState>) -> Result<bool, DcsError> {
        let operation = self.operation("taking the leader key", true);
        let me = self.me(operation.what)?.as_bytes();
        let key = self.layout.key("leader");
        let sync = sync.map(|seen| (self.layout.key("sync"), seen.version));
        let request = |lease| {
            let create = request::create(&key, me, lease);
            match &sync {
                Some((sync, version)) => request::while_unchanged(create, sync, *version),
                None => create,
            }
        };
        let (reply, renewal) = self.call_with_lease(&operation, request).await?;
        if reply.response.succeeded {
            return self.ensure_renewed(&operation, &renewal, RaftTerm::of(reply.response.header.as_ref())).await;
        }
        if !reply.is_ambiguous {
            return Ok(false);
        }
        // Another member was faster, or only the response to the own write was lost.
        let found = self.read_back(&key, &operation).await?;
        if !found.is_some_and(|kv| kv.value == me && kv.session == session_of_lease(renewal.lease)) {
            return Ok(false);
        }
        self.hold_leader_key(&operation, None).await
    }

    async fn holds_leader_key(&self) -> Result<bool, DcsError> {
        let operation = self.operation("reading the leader key", true);
        let me = self.me(operation.what)?.as_bytes();
        let found = self.read_back(&self.layout.key("leader"), &operation).await?;
        Ok(found.is_some_and(|kv| kv.value == me))
    }

    async fn renew_leader(&self, status: Option<&Status>) -> Result<bool, DcsError> {
        self.hold_leader_key(&self.operation("renewing the leader key", true), status).await
    }

    async fn take_leader(&self) -> Result<(), DcsError> {
        let operation = self.operation("taking the leader key", true);
        let me = self.me(operation.what)?.as_bytes();
        let key = self.layout.key("leader");
        let (reply, renewal) = self.call_with_lease(&operation, |lease| request::put(&key, me, lease)).await?;
        if self.ensure_renewed(&operation, &renewal, RaftTerm::of(reply.response.header.as_ref())).await? {
            return Ok(());
        }
        Err(DcsError::Refused { what: operation.what.to_owned(), source: Some("another member has taken it".into()) })
    }

    async fn release_leader(&self, status: Option<&Status>) -> Result<bool, DcsError> {
        let operation = self.operation("releasing the leader key", false);
        let me = self.me(operation.what)?;
        if let Some(status) = status {
            let request = request::put(&self.layout.key("status"), &write::status(status), 0);
            if let Err(error) = self.call(&request, &operation).await {
                tracing::warn!(error = error.field(), "the last position could not be published");
            }
        }
        let request = request::delete_if_value(&self.layout.key("leader"), me.as_bytes());
        Ok(self.call(&request, &operation).await?.response.succeeded)
    }

    async fn release_dead_leader(&self, seen: Version) -> Result<bool, DcsError> {
        // It deletes this revision only, so it may be repeated.
        let operation = self.operation("releasing the leader key of a dead member", true);
        let request = request::compare_and_delete(&self.layout.key("leader"), seen);
        Ok(self.call(&request, &operation).await?.response.succeeded)
    }
}

#[async_trait]
impl Catalog for Etcd3 {
    async fn names(&self) -> Result<Vec<String>, DcsError> {
        let operation = self.operation("reading the names of the clusters", true);
        let reply = self.call(&request::read_names(&self.layout.prefix()), &operation).await?;
        let keys: Vec<&str> = reply.response.kvs.iter().filter_map(|kv| std::str::from_utf8(&kv.key).ok()).collect();
        Ok(self.layout.names(keys.into_iter()))
    }

    async fn load_all(&self, group: Option<u32>) -> Result<BTreeMap<String, ClusterView>, DcsError> {
        let operation = self.operation("reading all clusters", true);
        let reply = self.call(&request::read_prefix(&self.layout.prefix(), false), &operation).await?;
        let keys: Vec<KeyValue> = reply.response.kvs.into_iter().filter_map(request::key_value).collect();
        Ok(self.layout.views(&keys, group))
    }
}
