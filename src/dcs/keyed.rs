//! Clusters in a key-value store: Consul, ZooKeeper, and etcd with its v2 API.
//!
//! These stores differ in how a key is read, written and attached to a session. A [`KeyStore`] implements that, one
//! request per method. [`KeyValueDcs`] implements the rest, which is the same for all of them: the contents of the
//! keys, retries, and requests with an unknown outcome. The v3 API of etcd has its own backend, because it can prove
//! more with fewer requests.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::future::Future;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::error::root_cause;
use super::health::is_granted;
use super::layout::{KeyValue, Layout, write};
use super::overtaking::Overtaking;
use super::renewals::RenewalObserver;
use super::{
    Catalog, ChangedSetting, Dcs, DcsError, HealthCheck, Leadership, RecordKey, RequiredPermission, SessionLifetime,
    StoreHealth, StoreServer, Timing, budget, wakeup,
};
use pgherd_cluster::{ClusterView, FailoverKey, MemberName, Session, Status, SyncState, Version};
use pgherd_config::DcsConfig;
use pgherd_io::spawn;

mod epochs;
mod leadership;
#[cfg(test)]
mod tests;

/// The pause before a failed watch is restarted.
const WATCH_PAUSE: Duration = Duration::from_secs(1);

/// After an insignificant change the watch pauses for this time per member. Each member writes its position once per
/// cycle; without the pause every member would read all keys once for each other member.
const READ_PAUSE_PER_MEMBER: Duration = Duration::from_millis(5);

/// The minimum of this pause. For a cluster without keys, Consul reports every change in the whole store.
const MIN_READ_PAUSE: Duration = Duration::from_millis(20);

/// The key that a health check writes to test the permissions. Members ignore it. It is deleted afterwards, or at the
/// latest with its session.
const PERMISSION_TEST_KEY: &str = "pgherd-check";

/// A failed request to the store.
#[derive(Debug)]
pub(super) enum KeyStoreError {
    /// The request was not sent or not answered: it is unknown whether a write was applied.
    NoResponse(Box<dyn Error + Send + Sync>),
    /// The server denies this user the operation.
    Denied(Box<dyn Error + Send + Sync>),
    /// The server rejected the request for another reason.
    Refused(Box<dyn Error + Send + Sync>),
}

impl KeyStoreError {
    /// The message of the last cause, for logs and reports.
    pub(super) fn reason(&self) -> String {
        let (Self::NoResponse(source) | Self::Denied(source) | Self::Refused(source)) = self;
        root_cause(source.as_ref())
    }

    fn into_dcs_error(self, what: &str) -> DcsError {
        let what = what.to_owned();
        match self {
            Self::NoResponse(source) => DcsError::Unavailable { what, source: Some(source) },
            Self::Denied(source) => DcsError::Denied { what, source: Some(source) },
            Self::Refused(source) => DcsError::Refused { what, source: Some(source) },
        }
    }
}

/// The condition for writing a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Precondition {
    /// No condition.
    None,
    /// The key is absent.
    Absent,
    /// The key has this version.
    At(Version),
}

/// The requests of one kind of store. Each method sends its request once, and callers may drop it at a timeout;
/// [`KeyValueDcs`] does the retries. Keys are the complete names from [`Layout`]; prefixes end with a slash.
///
/// Each store must keep the contract in [`super`] for sessions: only these calls renew a session, and `true` for a
/// session key means that the majority has confirmed the key after the session was renewed.
#[async_trait]
pub(super) trait KeyStore: Send + Sync + 'static {
    /// Sets the timing. After a change of `ttl` the next request uses a new session.
    fn set_timing(&self, timing: Timing);

    /// See [`Leadership::lease_duration`].
    fn lease_duration(&self) -> Duration;

    /// What this process knows about the renewals of the leader key, if the store may end a session before its time.
    /// The store then writes the key `renewal` as [`super::renewals`] describes.
    fn renewals(&self) -> Option<&Mutex<RenewalObserver>> {
        None
    }

    /// The flag of [`super::Epochs::leave_key_absent`], which [`Self::renew_session_key`] reads *after* it has found
    /// the key absent. `None`: the store has no epochs, because each renewal changes the version of the key.
    fn leaves_key_absent(&self) -> Option<&AtomicBool> {
        None
    }

    /// See [`Leadership::reconfigure`].
    fn reconfigure(&self, config: &DcsConfig) -> Result<Vec<ChangedSetting>, DcsError>;

    /// Reads all keys below the prefix, sorted by name. `is_latest`: as the majority of the servers has them now;
    /// otherwise with the configured consistency.
    async fn read(&self, prefix: &str, is_latest: bool) -> Result<Vec<KeyValue>, KeyStoreError>;

    /// Reads one key as the majority of the servers has it now.
    async fn read_key(&self, key: &str) -> Result<Option<KeyValue>, KeyStoreError>;

    /// As [`Self::read_key`], if the server in use or the watch may be on a lost host.
    async fn read_key_anywhere(&self, key: &str) -> Result<Option<KeyValue>, KeyStoreError>;

    /// Returns the first path components below the prefix that have further keys below them, sorted.
    async fn names(&self, prefix: &str) -> Result<Vec<String>, KeyStoreError>;

    /// Writes a key. Returns the new version, or `None` if the condition does not hold.
    async fn write(&self, key: &str, value: &[u8], expected: Precondition) -> Result<Option<Version>, KeyStoreError>;

    /// Deletes a key. `false`: `expected` was given, but the key has another version or is absent.
    async fn delete(&self, key: &str, expected: Option<Version>) -> Result<bool, KeyStoreError>;

    /// Deletes all keys below the prefix, and the directory itself if the store has directories.
    async fn delete_prefix(&self, prefix: &str) -> Result<(), KeyStoreError>;

    /// The current session of this member, if known. Sends no request.
    fn session(&self) -> Option<Session>;

    /// Renews the session with a request of this call, or begins a new one if it has ended.
    async fn renew_session(&self) -> Result<Session, KeyStoreError>;

    /// Renews the session and creates a key that belongs to it. `unchanged` is another key that must have this version
    /// (`None`: must be absent) at the same moment. `false`: the key exists, or the other key has changed.
    async fn create_session_key(
        &self,
        key: &str,
        value: &[u8],
        unchanged: Option<(&str, Option<Version>)>,
    ) -> Result<bool, KeyStoreError>;

    /// Renews the session and ensures that the key has this value and belongs to the session: the key is attached if it
    /// is absent, or if it has this value and belongs to another session. `false`: it has another value.
    async fn renew_session_key(&self, key: &str, value: &[u8]) -> Result<bool, KeyStoreError>;

    /// Renews the session, unless that was done a moment ago, and writes a key that belongs to it, unconditionally.
    /// Returns the session.
    async fn put_session_key(&self, key: &str, value: &[u8]) -> Result<Session, KeyStoreError>;

    /// Updates the member's entry in the store's catalogue of services, if there is one, as in Consul. It is called
    /// with each update of the member key, also without changes. Failures are logged, and the next update tries again.
    async fn update_service(&self, member: &Map<String, Value>);

    /// Returns the servers of the store, and remarks for the operator.
    async fn servers(&self) -> Result<(Vec<StoreServer>, Vec<String>), KeyStoreError>;

    /// When the configured token expires, in seconds since the epoch; `None`: never, or the store has no tokens.
    async fn token_expiry(&self) -> Result<Option<i64>, KeyStoreError>;

    /// The permissions that members need below the prefix, in the terms of the store.
    fn required_permissions(&self, prefix: &str) -> String;

    /// Returns the keys of the last response that contained all of them, and its age, while the watch reports no later
    /// change. `None`: they must be read.
    fn recent_keys(&self, prefix: &str) -> Option<(Vec<KeyValue>, Duration)>;

    /// Waits until a key below the prefix has changed since `last_index`, then returns all keys with the new index.
    /// Without `last_index` it returns immediately. It has no time limit, but fails when the connection to the store is
    /// lost.
    async fn wait_for_change(
        &self,
        prefix: &str,
        last_index: Option<u64>,
    ) -> Result<(Vec<KeyValue>, u64), KeyStoreError>;
}

/// This member's key as last read or written: its session and value.
type PublishedMember = Option<(Option<Session>, Map<String, Value>)>;

/// Implements [`Dcs`], [`Leadership`], [`super::Epochs`], [`Catalog`] and [`HealthCheck`] with any [`KeyStore`].
pub(super) struct KeyValueDcs<S> {
    store: Arc<S>,
    layout: Layout,
    me: Option<MemberName>,
    timing: watch::Sender<Timing>,
    member: Mutex<PublishedMember>,
    /// The time of the last renewal, and the renewed session.
    last_renewal: Mutex<Option<(Instant, Session)>>,
    overtaking: Overtaking,
    changes: watch::Sender<u64>,
    /// When the watch has last received a new status, which only a living leader writes.
    status_changed_at: Arc<Mutex<Option<Instant>>>,
    /// Starts with the first call of [`Dcs::changes`]: a command that reads once needs no watch.
    watcher: OnceLock<AbortOnDropHandle<()>>,
}

impl<S: KeyStore> KeyValueDcs<S> {
    /// Creates the backend. No request is sent yet.
    pub(super) fn new(store: S, layout: Layout, me: Option<MemberName>, timing: Timing) -> Self {
        store.set_timing(timing);
        Self {
            store: Arc::new(store),
            layout,
            me,
            timing: watch::Sender::new(timing),
            member: Mutex::default(),
            last_renewal: Mutex::default(),
            overtaking: Overtaking::default(),
            changes: watch::Sender::new(0),
            status_changed_at: Arc::default(),
            watcher: OnceLock::new(),
        }
    }

    fn me(&self, what: &str) -> Result<&MemberName, DcsError> {
        self.me.as_ref().ok_or_else(|| DcsError::not_a_member(what))
    }

    /// Sends a request once. Its timeout is a third of `retry_timeout`.
    async fn send_once<T>(
        &self,
        request: impl Future<Output = Result<T, KeyStoreError>> + Send,
    ) -> Result<T, KeyStoreError> {
        let limit = self.timing.borrow().retry_timeout / 3;
        match timeout(limit, request).await {
            Ok(answer) => answer,
            Err(_) => Err(KeyStoreError::NoResponse(format!("no answer within {limit:.1?}").into())),
        }
    }

    /// Runs all requests of a call, until `retry_timeout` has passed.
    async fn in_time<T>(&self, what: &str, requests: impl Future<Output = Result<T, DcsError>>) -> Result<T, DcsError> {
        let limit = self.timing.borrow().retry_timeout;
        let answer = timeout(limit, requests).await;
        answer.unwrap_or_else(|_| Err(DcsError::unavailable(format!("{what}: no answer in time"))))
    }

    /// Sends a request that may be repeated, until there is a response or `retry_timeout` has passed.
    async fn retry<T, F>(&self, what: &str, request: impl Fn() -> F + Send + Sync) -> Result<T, DcsError>
    where
        T: Send,
        F: Future<Output = Result<T, KeyStoreError>> + Send,
    {
        Ok(self.retry_until_answered(what, request).await?.0)
    }

    /// As [`Self::retry`], but also returns whether an earlier try had no response and may have been applied.
    async fn retry_until_answered<T, F>(
        &self,
        what: &str,
        request: impl Fn() -> F + Send + Sync,
    ) -> Result<(T, bool), DcsError>
    where
        T: Send,
        F: Future<Output = Result<T, KeyStoreError>> + Send,
    {
        let time_limit = self.timing.borrow().retry_timeout;
        let deadline = Instant::now() + time_limit;
        let mut tries = 0;
        loop {
            let answer = tokio::select! {
                biased;
                answer = timeout_at(deadline, self.send_once(request())) => answer.ok(),
                () = self.overtaking.overtaken(), if tries == 0 => None,
            };
            let failure = match answer.unwrap_or_else(|| Err(KeyStoreError::NoResponse("no answer in time".into()))) {
                Ok(answer) => return Ok((answer, tries > 0)),
                Err(failure) => failure,
            };
            tries += 1;
            let pause = budget::backoff(tries);
            let is_over = Instant::now() + pause + budget::min_try_time(time_limit) > deadline;
            if is_over || !matches!(failure, KeyStoreError::NoResponse(_)) {
                return Err(failure.into_dcs_error(what));
            }
            sleep(pause).await;
        }
    }

    /// Writes a frequently updated key unconditionally, without retries: the next update follows soon.
    async fn put(&self, what: &str, key: &str, value: &[u8]) -> Result<(), DcsError> {
        let key = self.layout.key(key);
        self.send_once(self.store.write(&key, value, Precondition::None))
            .await
            .map(drop)
            .map_err(|failure| failure.into_dcs_error(what))
    }

    /// Writes a document that other members change in response. An unconditional write is not repeated, because the
    /// retry might overwrite their response.
    async fn write_document(
        &self,
        what: &str,
        key: &str,
        value: &[u8],
        expected: Option<Version>,
    ) -> Result<bool, DcsError> {
        match expected {
            Some(_) => Ok(self.compare_and_put(what, key, value, expected).await?.is_some()),
            None => self.put(what, key, value).await.map(|()| true),
        }
    }

    /// Writes a key with retries. If an earlier try may have been applied, a failed condition is checked against the
    /// current value.
    async fn compare_and_put(
        &self,
        what: &str,
        key: &str,
        value: &[u8],
        expected: Option<Version>,
    ) -> Result<Option<Version>, DcsError> {
        self.put_if(what, key, value, expected.map_or(Precondition::None, Precondition::At)).await
    }

    async fn put_if(
        &self,
        what: &str,
        key: &str,
        value: &[u8],
        expected: Precondition,
    ) -> Result<Option<Version>, DcsError> {
        let key = self.layout.key(key);
        let (written, is_ambiguous) =
            self.retry_until_answered(what, || self.store.write(&key, value, expected)).await?;
        if written.is_some() || !is_ambiguous {
            return Ok(written);
        }
        let found = self.retry(what, || self.store.read_key(&key)).await?;
        Ok(found.filter(|kv| kv.value == value).map(|kv| kv.version))
    }

    /// Returns the view of the last response if it is recent enough for this cycle.
    ///
    /// The watch reports changes at once, but it may be broken without an error. Then a member must still notice soon
    /// that the leader's session has ended. So the response must belong to this cycle, unless the leader is known to
    /// have been alive in the last one: the leader itself, or a member that has received a new status or a renewal.
    fn recent_view(&self) -> Option<ClusterView> {
        let me = self.me.as_ref()?;
        let (keys, age) = self.store.recent_keys(&self.layout.read_prefix())?;
        let view = self.view(&keys);
        let loop_wait = self.timing.borrow().loop_wait;
        let last_cycle = loop_wait * 3 / 2;
        let renewed_at = self.last_renewal().map(|last| last.noticed_at);
        let is_alive = renewed_at.max(*self.status_changed_at.lock()).is_some_and(|at| at.elapsed() < last_cycle);
        let max_age = if view.has_lock(me) || is_alive { last_cycle } else { loop_wait / 2 };
        (age < max_age && !view.is_unlocked()).then_some(view)
    }

    async fn read_view(&self) -> Result<ClusterView, DcsError> {
        let prefix = self.layout.read_prefix();
        // An agent must see the cluster even through a server without quorum. A command needs the state of the
        // majority.
        let keys = self.retry("reading the cluster", || self.store.read(&prefix, self.me.is_none())).await?;
        Ok(self.view(&keys))
    }

    fn view(&self, keys: &[KeyValue]) -> ClusterView {
        if let Some(renewals) = self.store.renewals() {
            renewals.lock().load(&self.layout, keys);
        }
        self.layout.view(keys)
    }

    fn record_renewal(&self, begin: Instant, session: &Session) {
        *self.last_renewal.lock() = Some((begin, session.clone()));
    }

    async fn renew_session(&self, what: &str) -> Result<Session, DcsError> {
        let begin = Instant::now();
        let session = self.retry(what, || self.store.renew_session()).await?;
        self.record_renewal(begin, &session);
        Ok(session)
    }

    /// The session, if it was renewed within the last half `loop_wait`. Sufficient for the member key, which gives no
    /// right to lead.
    fn recent_session(&self) -> Option<Session> {
        let enough = self.timing.borrow().loop_wait / 2;
        self.last_renewal.lock().clone().filter(|(at, _)| at.elapsed() < enough).map(|(_, session)| session)
    }
}

#[async_trait]
impl<S: KeyStore> Dcs for KeyValueDcs<S> {
    async fn load(&self) -> Result<Arc<ClusterView>, DcsError> {
        let view = match self.recent_view() {
            Some(view) => Ok(view),
            None => self.read_view().await,
        };
        let view = view.map(Arc::new);
        let member = view.as_ref().ok().and_then(|view| view.member(self.me.as_ref()?));
        *self.member.lock() = member.map(|member| (member.session.clone(), member.data.clone()));
        view
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.watcher.get_or_init(|| {
            let (store, layout, me) = (Arc::clone(&self.store), self.layout.clone(), self.me.clone());
            let (changes, status_changed_at) = (self.changes.clone(), Arc::clone(&self.status_changed_at));
            AbortOnDropHandle::new(spawn::task(watch(store, layout, me, changes, status_changed_at)))
        });
        self.changes.subscribe()
    }

    async fn race_initialize(&self, text: &str) -> Result<bool, DcsError> {
        let what = "creating the initialize key";
        let key = self.layout.key("initialize");
        // Not repeated: the value does not identify its writer, and two winners would create two clusters.
        let created = self.send_once(self.store.write(&key, text.as_bytes(), Precondition::Absent)).await;
        Ok(created.map_err(|failure| failure.into_dcs_error(what))?.is_some())
    }

    async fn set_initialize(&self, text: &str) -> Result<(), DcsError> {
        self.compare_and_put("writing the initialize key", "initialize", text.as_bytes(), None).await.map(drop)
    }

    async fn cancel_initialize(&self) -> Result<(), DcsError> {
        let key = self.layout.key("initialize");
        self.retry("deleting the initialize key", || self.store.delete(&key, None)).await.map(drop)
    }

    async fn write_config(&self, document: &Map<String, Value>, expected: Option<Version>) -> Result<bool, DcsError> {
        self.write_document("writing the config key", "config", &write::object(document), expected).await
    }

    async fn write_failover(&self, request: &FailoverKey, expected: Option<Version>) -> Result<bool, DcsError> {
        self.write_document("writing the failover key", "failover", &write::failover(request), expected).await
    }

    async fn write_sync(&self, state: &SyncState, expected: Option<Version>) -> Result<Option<Version>, DcsError> {
        self.compare_and_put("writing the sync key", "sync", &write::sync(state), expected).await
    }

    async fn delete_sync(&self, expected: Option<Version>) -> Result<bool, DcsError> {
        let (what, key) = ("deleting the sync key", self.layout.key("sync"));
        let (deleted, is_ambiguous) = self.retry_until_answered(what, || self.store.delete(&key, expected)).await?;
        if deleted || !is_ambiguous {
            return Ok(deleted);
        }
        Ok(self.retry(what, || self.store.read_key(&key)).await?.is_none())
    }

    async fn write_status(&self, status: &Status) -> Result<(), DcsError> {
        self.put("writing the status key", "status", &write::status(status)).await
    }

    async fn write_history(&self, history: &Value) -> Result<(), DcsError> {
        self.put("writing the history key", "history", &write::history(history)).await
    }

    async fn write_failsafe(&self, topology: &BTreeMap<MemberName, String>) -> Result<(), DcsError> {
        self.put("writing the failsafe key", "failsafe", &write::failsafe(topology)).await
    }

    async fn read_record(&self, record: RecordKey) -> Result<(Vec<u8>, Option<Version>), DcsError> {
        let key = self.layout.key(record.name());
        let found = self.retry("reading the record of operations", || self.store.read_key(&key)).await?;
        Ok(found.map_or_else(Default::default, |kv| (kv.value, Some(kv.version))))
    }

    async fn write_record(&self, record: RecordKey, value: &[u8], expected: Option<Version>) -> Result<bool, DcsError> {
        let expected = expected.map_or(Precondition::Absent, Precondition::At);
        Ok(self.put_if("writing the record of operations", record.name(), value, expected).await?.is_some())
    }

    async fn session_lifetimes(
        &self,
        _sessions: &BTreeSet<Session>,
    ) -> Result<BTreeMap<Session, SessionLifetime>, DcsError> {
        Ok(BTreeMap::new())
    }

    async fn delete_cluster(&self) -> Result<(), DcsError> {
        let prefix = self.layout.prefix();
        self.retry("deleting the cluster", || self.store.delete_prefix(&prefix)).await
    }
}

#[async_trait]
impl<S: KeyStore> Catalog for KeyValueDcs<S> {
    async fn names(&self) -> Result<Vec<String>, DcsError> {
        let prefix = self.layout.prefix();
        self.retry("reading the names of the clusters", || self.store.names(&prefix)).await
    }

    async fn load_all(&self, group: Option<u32>) -> Result<BTreeMap<String, ClusterView>, DcsError> {
        let prefix = self.layout.prefix();
        let keys = self.retry("reading all clusters", || self.store.read(&prefix, true)).await?;
        Ok(self.layout.views(&keys, group))
    }
}

#[async_trait]
impl<S: KeyStore> HealthCheck for KeyValueDcs<S> {
    async fn check_health(&self) -> Result<StoreHealth, DcsError> {
        let (what, key, prefix) =
            ("trying what members do", self.layout.key(PERMISSION_TEST_KEY), self.layout.prefix());
        let (servers, remarks) = self.retry(what, || self.store.servers()).await?;
        let test = async {
            self.retry(what, || self.store.read(&prefix, true)).await?;
            self.retry(what, || self.store.put_session_key(&key, b"{}")).await?;
            self.retry(what, || self.store.delete(&key, None)).await
        };
        let permission =
            RequiredPermission { what: self.store.required_permissions(&prefix), is_granted: is_granted(test.await)? };
        let token_expires_at = self.retry(what, || self.store.token_expiry()).await?;
        let (permissions, lease_duration) = (vec![permission], self.store.lease_duration());
        Ok(StoreHealth { servers, permissions, lease_duration, token_expires_at, diverged: Vec::new(), remarks })
    }
}

/// Counts changes that should wake the loop, and each reconnection to the store.
async fn watch<S: KeyStore>(
    store: Arc<S>,
    layout: Layout,
    me: Option<MemberName>,
    changes: watch::Sender<u64>,
    status_changed_at: Arc<Mutex<Option<Instant>>>,
) {
    let (prefix, me) = (layout.read_prefix(), me.as_ref().map(MemberName::as_str));
    let (mut last_index, mut before, mut is_unavailable) = (None, None::<ClusterView>, false);
    loop {
        match store.wait_for_change(&prefix, last_index).await {
            Ok((keys, now)) => {
                if let Some(renewals) = store.renewals() {
                    renewals.lock().observe(&layout, &keys);
                }
                let view = layout.view(&keys);
                if before.as_ref().is_some_and(|before| before.status != view.status) {
                    *status_changed_at.lock() = Some(Instant::now());
                }
                let is_change = before.as_ref().is_some_and(|before| wakeup::is_significant(before, &view, me));
                // A loop without a connection to the store waits for it to return.
                if is_change || std::mem::take(&mut is_unavailable) {
                    changes.send_modify(|count| *count += 1);
                } else if last_index.is_some() {
                    let members = u32::try_from(view.members.len()).unwrap_or(u32::MAX);
                    sleep(READ_PAUSE_PER_MEMBER.saturating_mul(members).clamp(MIN_READ_PAUSE, WATCH_PAUSE)).await;
                }
                (before, last_index) = (Some(view), Some(now));
            }
            Err(failure) => {
                tracing::debug!(?failure, "the watch was interrupted");
                (last_index, is_unavailable) = (None, true);
                sleep(WATCH_PAUSE).await;
            }
        }
    }
}
