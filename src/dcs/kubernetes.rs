//! Kubernetes: the state is stored in annotations of Endpoints or ConfigMaps, and of the members' pods, in the same
//! form as Patroni's members store it.
//!
//! # Who leads
//!
//! There are no sessions, and no server counts a time down. The leader changes its record (see [`observer`]) with every
//! renewal. Other members may take the leader key when they have seen the same record for `ttl` seconds. Two members
//! never lead at the same time, for these reasons:
//!
//! 1. Every write of the record depends on the version of the object (`resourceVersion`). The API server passes this
//!    condition on to etcd, where a majority decides. A server that responds from memory, or is isolated, can make such
//!    a write fail but never succeed. So `true` needs no further confirmation.
//! 2. The leader counts `ttl` from a moment before it sends the renewal. Other members read their clocks after they
//!    have received the record, which is later, and use the `ttl` in the record. A member that takes the key writes
//!    with exactly the version that it has waited for, so a renewal in between makes the write fail.
//! 3. A renewal whose response was lost may have been applied. It must not give the other members less time than the
//!    leader still counts from the renewal before. So a shorter `ttl` is written in steps, never below the remaining
//!    time of the longer one.
//! 4. The other members cannot see a renewal that changes nothing (because the clock has not advanced). The object then
//!    keeps its version, and the renewal does not count.
//!
//! Data from the memory of a server (watches) can only lengthen the time that other members wait, and not even that
//! once they know a later record. Only a call of the agent's loop renews. An agent that was just started waits for a
//! whole `ttl`.
//!
//! # Requests
//!
//! The leader's renewal is a change that every watch reports. A member that has received a change within the last one
//! and a half `loop_wait` uses the objects of its watches and sends no request. So a cycle without other changes costs
//! one request of the leader, and none of the other members. Without such a change, the member reads the leader's
//! object. Members that see no leader read all objects.
//!
//! ```text
//! kubernetes.rs  implements the traits: documents to objects and back
//! leadership     the methods for members; writes the leader's record
//! epochs         the versions of the leader key, for witnesses
//! observer       the leader's record, and when this process first saw it
//! objects        names, labels and annotations
//! pod            the pod's labels, and the address in the Endpoints
//! api            requests, retries, and the classification of errors
//! access         the servers, and which of them is in use
//! client         HTTP with one server
//! kubeconfig     where the server is, and who logs in
//! login          tokens, and the programs that print them
//! requested_pause  the header with which an overloaded server asks for a pause
//! health_check   the permissions of members
//! namespace      whole objects, for the hook of the Helm chart
//! watcher        the task behind `changes()`, and its copy of the objects
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::layout::write;
use super::{Catalog, ClusterLocation, Dcs, DcsError, RecordKey, SessionLifetime, Timing};
use access::ApiServers;
use api::{Api, ApiError, ApiOperation, RetryPolicy};
use objects::{Annotations, LeaderRecord, Object, ObjectNames, Resource, StateDocument};
use observer::LeaderObserver;
use pgherd_cluster::{ClusterView, FailoverKey, MemberName, Session, Status, SyncState, Version};
use pgherd_config::KubernetesConfig;
use pgherd_io::spawn;
use pgherd_io::tls::{self, TlsError};
use watcher::{KubernetesWatcher, ObjectCache};

mod access;
mod api;
mod client;
mod epochs;
mod health_check;
mod kubeconfig;
mod leadership;
mod login;
pub(super) mod namespace;
mod objects;
mod observer;
mod pod;
mod requested_pause;
mod transport;
mod watcher;

/// Maximum number of tries within one call when an object changes concurrently.
const TRIES: usize = 5;

/// How long a snapshot waits until the watches have received all changes that are known.
const WATCH_TIMEOUT: Duration = Duration::from_millis(500);

/// Implements [`Dcs`], `Leadership`, [`Catalog`] and `HealthCheck` on Kubernetes.
pub(super) struct Kubernetes {
    api: Arc<Api>,
    config: Mutex<Arc<KubernetesConfig>>,
    me: Option<MemberName>,
    timing: watch::Sender<Timing>,
    own: Mutex<OwnObjects>,
    observer: Arc<Mutex<LeaderObserver>>,
    /// The minimum versions of a snapshot from the watches.
    min_pods_version: AtomicU64,
    min_documents_version: AtomicU64,
    cache: watch::Sender<ObjectCache>,
    changes: watch::Sender<u64>,
    /// Counts the requests to list the objects again and to open new watches.
    restarts: watch::Sender<u64>,
    /// Starts with the first call of [`Dcs::changes`]: a command that reads once needs no watch.
    watcher: OnceLock<AbortOnDropHandle<()>>,
    /// See [`super::Epochs::leave_key_absent`].
    leaves_key_absent: AtomicBool,
}

#[derive(Default)]
struct OwnObjects {
    /// The leader's object as this process has last written it, while this member leads.
    leader: Option<Object>,
    /// The `acquireTime` that this process has written.
    acquired: Option<String>,
    /// The `acquireTime` of a leader key that was taken but not yet checked against `sync`.
    unconfirmed: Option<String>,
    /// The last successful renewal: the moment before it, and its `ttl`.
    renewed: Option<(Instant, Duration)>,
    /// This member's pod as last read or written.
    pod: Option<Object>,
    /// Pods of other members that have the leader's label although this member leads.
    mislabelled: Vec<Object>,
    /// The `subsets` of the Endpoints while this member leads.
    subsets: Option<Value>,
}

impl OwnObjects {
    /// Whether an incomplete call has taken the key. Which version of `sync` it saw is unknown.
    fn is_unconfirmed(&self, record: &LeaderRecord) -> bool {
        record.leader().is_some() && self.unconfirmed.is_some() && record.acquired == self.unconfirmed
    }
}

/// The condition for writing an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpectedVersion {
    Any,
    /// The object has this version (`None`: it is absent).
    At(Option<u64>),
}

/// Checks whether the files that the section names can be read.
pub(super) fn check_tls(config: &KubernetesConfig) -> Result<(), TlsError> {
    config.cacert.as_deref().map_or(Ok(()), |path| tls::read_certificates(path).map(drop))
}

impl Kubernetes {
    /// Creates the backend. No request is sent yet.
    pub(super) fn open(
        config: &KubernetesConfig,
        location: &ClusterLocation<'_>,
        me: Option<MemberName>,
        timing: Timing,
    ) -> Result<Self, DcsError> {
        let names = ObjectNames::new(config, location.scope, location.citus_group);
        Ok(Self {
            api: Arc::new(Api::new(names, ApiServers::open(config)?)),
            config: Mutex::new(Arc::new(config.clone())),
            me,
            timing: watch::Sender::new(timing),
            own: Mutex::default(),
            observer: Arc::default(),
            min_pods_version: AtomicU64::new(0),
            min_documents_version: AtomicU64::new(0),
            cache: watch::Sender::new(ObjectCache::default()),
            changes: watch::Sender::new(0),
            restarts: watch::Sender::new(0),
            watcher: OnceLock::new(),
            leaves_key_absent: AtomicBool::default(),
        })
    }

    fn me(&self, what: &str) -> Result<&MemberName, DcsError> {
        self.me.as_ref().ok_or_else(|| DcsError::not_a_member(what))
    }

    fn operation(&self, what: &'static str, is_repeatable: bool) -> ApiOperation {
        let retry_policy = match (is_repeatable, &self.me) {
            (false, _) => RetryPolicy::Never,
            (true, None) => RetryPolicy::NoResponse,
            (true, Some(_)) => RetryPolicy::NoResponseOrDenied,
        };
        ApiOperation::new(what, self.timing.borrow().retry_timeout, retry_policy)
    }

    /// `ttl` in whole seconds, as the record contains it.
    fn ttl(&self) -> Duration {
        Duration::from_secs(self.timing.borrow().ttl.as_secs().max(1))
    }

    /// The name of the current leader, if known.
    fn leader(&self) -> Option<String> {
        self.holder(&self.observer.lock())?.leader().map(str::to_owned)
    }

    /// The record of the leader. A deleted one counts until it expires, but not for a leader whose renewal would not
    /// write it again: that leader must see that its key is gone, ask its witnesses, and acquire the key.
    fn holder<'a>(&self, observer: &'a LeaderObserver) -> Option<&'a LeaderRecord> {
        let must_acquire = observer.is_deleted() && self.leaves_key_absent.load(Ordering::Acquire);
        observer.holder(self.ttl()).filter(|record| !must_acquire || record.leader() != self.me.as_deref())
    }

    /// Reads an object as the majority has it now.
    async fn read(&self, operation: &ApiOperation, document: StateDocument) -> Result<Option<Object>, DcsError> {
        let requested_at = Instant::now();
        let object = self.api.read(operation, Resource::Documents, &self.api.names.document(document)).await?;
        if document == StateDocument::Leader {
            self.observer.lock().observe(object.as_ref(), Some(requested_at));
        }
        Ok(object)
    }

    /// Whether the watch of the leader's renewals works: it has received a change of the last cycle. If this member
    /// leads, the server must also have confirmed its last renewal, because after an outage the watch first receives
    /// old changes.
    fn receives_renewals(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let is_confirmed = self.me.as_deref() != Some(leader.as_str()) || self.own.lock().leader.is_some();
        let max_age = self.timing.borrow().loop_wait * 3 / 2;
        is_confirmed && self.cache.borrow().documents.has_changed_within(max_age)
    }

    /// The next snapshot needs a response of the server, or a change that is received after this call.
    fn distrust_watches(&self) {
        self.cache.send_if_modified(|cache| {
            cache.documents.forget_last_change();
            false
        });
    }

    /// Returns the view from the watches if they have received all known changes in time. `leader` was just read from
    /// the server; `None`: the object of the watch is used.
    async fn view_from_watches(&self, leader: Option<&Object>) -> Option<ClusterView> {
        let documents = self.min_documents_version.load(Ordering::Relaxed).max(leader.map_or(0, Object::version));
        let pods = self.min_pods_version.load(Ordering::Relaxed);
        let mut cache = self.cache.subscribe();
        let is_current = watcher::wait_for_versions(&mut cache, pods, documents, WATCH_TIMEOUT).await;
        let has_another = |leader: &Object| {
            let documents = &self.cache.borrow().documents.objects;
            documents.get(leader.name()).is_some_and(|known| known.version() != leader.version())
        };
        if !is_current || leader.is_some_and(has_another) {
            // The connection may be lost without an error. Or the last list was newer than the last change: then no
            // event will show that the watch is up to date. If the watch has received all changes up to this version,
            // but not this leader object, the server was restored from a backup, and the watch belongs to the time
            // before.
            self.restarts.send_modify(|count| *count += 1);
            return None;
        }
        let cache = cache.borrow();
        let is_other = |object: &&Object| leader.is_none_or(|leader| object.name() != leader.name());
        let documents = cache.documents.objects.values().filter(is_other).chain(leader);
        Some(self.view(cache.pods.objects.values(), documents))
    }

    async fn view_from_lists(&self, operation: &ApiOperation) -> Result<ClusterView, DcsError> {
        let pods = self.api.list(operation, Resource::Pods).await?;
        let requested_at = Instant::now();
        let documents = self.api.list(operation, Resource::Documents).await?;
        self.min_pods_version.store(pods.version(), Ordering::Relaxed);
        self.min_documents_version.store(documents.version(), Ordering::Relaxed);
        let (pods, documents) = (pods.into_items(), documents.into_items());
        let name = self.api.names.document(StateDocument::Leader);
        self.observer.lock().observe(documents.iter().find(|object| object.name() == name), Some(requested_at));
        Ok(self.view(pods.iter(), documents.iter()))
    }

    /// Creates the view from these objects. Stores the pods that the next writes need.
    fn view<'a>(
        &self,
        pods: impl Iterator<Item = &'a Object> + Clone,
        documents: impl Iterator<Item = &'a Object>,
    ) -> ClusterView {
        let config = Arc::clone(&self.config.lock());
        let observer = self.observer.lock();
        let leader = self.holder(&observer);
        if let Some(me) = &self.me {
            let leads = leader.and_then(LeaderRecord::leader) == Some(me);
            let mut own = self.own.lock();
            own.pod = pods.clone().find(|pod| pod.name() == me.as_str()).cloned();
            own.mislabelled = pod::mislabelled(&config, &self.api.names, me, pods.clone().filter(|_| leads));
        }
        self.api.names.layout().view(&self.api.names.keys(pods, documents, leader))
    }

    /// Writes annotations of an object, and creates it if the condition permits. `None`: the condition does not hold.
    async fn write(
        &self,
        operation: &ApiOperation,
        document: StateDocument,
        annotations: &Annotations,
        expected: ExpectedVersion,
    ) -> Result<Option<Object>, DcsError> {
        self.write_with(operation, document, annotations, expected, None).await
    }

    async fn write_with(
        &self,
        operation: &ApiOperation,
        document: StateDocument,
        annotations: &Annotations,
        expected: ExpectedVersion,
        subsets: Option<Value>,
    ) -> Result<Option<Object>, DcsError> {
        let name = self.api.names.document(document);
        let mut body =
            json!({"metadata": {"name": name, "labels": self.api.names.labels(), "annotations": annotations}});
        if let Some(subsets) = subsets.filter(|_| self.api.names.is_endpoints) {
            body["subsets"] = subsets;
        }
        if let ExpectedVersion::At(Some(version)) = expected {
            body["metadata"]["resourceVersion"] = version.to_string().into();
        }
        let mut is_absent = expected == ExpectedVersion::At(None);
        for _ in 0..TRIES {
            let answer = if is_absent {
                self.create(operation, document, &body).await
            } else {
                self.api.patch(operation, Resource::Documents, &name, &body).await
            };
            match answer {
                Ok(object) => return Ok(Some(self.record_write(document, object))),
                Err(ApiError::Absent) if is_absent => {
                    let why = format!("there is no namespace `{}`", self.api.names.namespace);
                    return Err(DcsError::Refused { what: operation.what.to_owned(), source: Some(why.into()) });
                }
                // An unconditional write creates an absent object, and updates one that was created in the meantime.
                Err(ApiError::Absent | ApiError::Conflict { .. }) if expected == ExpectedVersion::Any => {
                    is_absent = !is_absent
                }
                Err(ApiError::Conflict { is_ambiguous: true }) => {
                    // The conflict may come from this call's earlier try, whose response was lost.
                    let found = self.read(operation, document).await?.filter(|found| found.has(annotations));
                    return Ok(found.map(|object| self.record_write(document, object)));
                }
                Err(ApiError::Absent | ApiError::Conflict { .. }) => return Ok(None),
                Err(ApiError::Dcs(error)) => return Err(error),
            }
        }
        Err(DcsError::unavailable(format!("{}: {name} is created and deleted all the time", operation.what)))
    }

    async fn create(
        &self,
        operation: &ApiOperation,
        document: StateDocument,
        body: &Value,
    ) -> Result<Object, ApiError> {
        let mut body = body.clone();
        if let Some(annotations) = body.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
            annotations.retain(|_, value| !value.is_null());
        }
        // The leader's Endpoints belong to the service for clients, which the operator creates.
        if self.api.names.is_endpoints && document != StateDocument::Leader {
            self.create_service(operation, document).await;
        }
        self.api.create(operation, Resource::Documents, &body).await
    }

    /// Creates a service for Endpoints that must not be lost, because Kubernetes deletes Endpoints without a service of
    /// the same name.
    async fn create_service(&self, operation: &ApiOperation, document: StateDocument) {
        let metadata = json!({"name": self.api.names.document(document), "labels": self.api.names.labels()});
        let body = json!({"metadata": metadata, "spec": {"clusterIP": "None"}});
        match self.api.create(operation, Resource::Services, &body).await {
            Ok(_) | Err(ApiError::Conflict { .. }) => {}
            Err(failed) => {
                let error = failed.into_error(operation.what);
                tracing::warn!(
                    error = error.field(),
                    "the Endpoints {} have no service and may be deleted",
                    metadata["name"]
                );
            }
        }
    }

    /// Stores the version, and for the leader's object the record, of an object that this process has written.
    fn record_write(&self, document: StateDocument, object: Object) -> Object {
        self.min_documents_version.fetch_max(object.version(), Ordering::Relaxed);
        if document == StateDocument::Leader {
            self.observer.lock().observe(Some(&object), None);
            let mut own = self.own.lock();
            let record = LeaderRecord::of(&object);
            let is_ours = record.leader() == self.me.as_deref() && record.acquired == own.acquired;
            own.leader = is_ours.then(|| object.clone());
        }
        object
    }

    /// Writes one document. Returns the new version, or `None` if it does not have the expected one.
    async fn put(
        &self,
        operation: &ApiOperation,
        document: StateDocument,
        annotations: &Annotations,
        expected: Option<Version>,
    ) -> Result<Option<Version>, DcsError> {
        let expected = expected.map_or(ExpectedVersion::Any, |version| ExpectedVersion::At(Some(version.number())));
        let written = self.write(operation, document, annotations, expected).await?;
        Ok(written.map(|object| Version::new(object.version())))
    }
}

#[async_trait]
impl Dcs for Kubernetes {
    async fn load(&self) -> Result<Arc<ClusterView>, DcsError> {
        let operation = self.operation("reading the cluster", true);
        self.own.lock().pod = None;
        let period = self.timing.borrow().loop_wait;
        self.api.discover_servers(&operation, period).await;
        if self.me.is_some() && self.watcher.get().is_some() {
            if self.receives_renewals()
                && let Some(view) = self.view_from_watches(None).await
                && !view.is_unlocked()
            {
                return Ok(Arc::new(view));
            }
            // A single read of the leader's object shows whether the server responds, who leads, and which version the
            // watches must have. Without a leader everything is read, because a leader race must not depend on delayed
            // watches.
            let leader = self.read(&operation, StateDocument::Leader).await?.filter(|_| self.leader().is_some());
            if let Some(leader) = leader
                && let Some(view) = self.view_from_watches(Some(&leader)).await
            {
                return Ok(Arc::new(view));
            }
        }
        Ok(Arc::new(self.view_from_lists(&operation).await?))
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.watcher.get_or_init(|| {
            let watcher = KubernetesWatcher {
                api: Arc::clone(&self.api),
                me: self.me.clone(),
                timing: self.timing.subscribe(),
                observer: Arc::clone(&self.observer),
                cache: self.cache.clone(),
                changes: self.changes.clone(),
                restarts: self.restarts.subscribe(),
            };
            AbortOnDropHandle::new(spawn::task(watcher.run()))
        });
        self.changes.subscribe()
    }

    async fn race_initialize(&self, text: &str) -> Result<bool, DcsError> {
        // Not repeated: the value does not identify its writer, and two winners would create two clusters.
        let operation = self.operation("creating the initialize key", false);
        let annotation = objects::annotation("initialize", Some(text.as_bytes().to_vec()));
        for _ in 0..TRIES {
            let seen = self.read(&operation, StateDocument::Config).await?;
            if seen.as_ref().is_some_and(|object| object.annotation("initialize").is_some()) {
                return Ok(false);
            }
            let expected = ExpectedVersion::At(seen.map(|object| object.version()));
            if self.write(&operation, StateDocument::Config, &annotation, expected).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn set_initialize(&self, text: &str) -> Result<(), DcsError> {
        let annotation = objects::annotation("initialize", Some(text.as_bytes().to_vec()));
        self.put(&self.operation("writing the initialize key", true), StateDocument::Config, &annotation, None)
            .await
            .map(drop)
    }

    async fn cancel_initialize(&self) -> Result<(), DcsError> {
        let annotation = objects::annotation("initialize", None);
        self.put(&self.operation("deleting the initialize key", true), StateDocument::Config, &annotation, None)
            .await
            .map(drop)
    }

    // Other members change these two documents in response. An unconditional write is not repeated, because the retry
    // might overwrite their response.
    async fn write_config(&self, document: &Map<String, Value>, expected: Option<Version>) -> Result<bool, DcsError> {
        let annotation = objects::annotation("config", Some(write::object(document)));
        Ok(self
            .put(
                &self.operation("writing the config key", expected.is_some()),
                StateDocument::Config,
                &annotation,
                expected,
            )
            .await?
            .is_some())
    }

    async fn write_failover(&self, request: &FailoverKey, expected: Option<Version>) -> Result<bool, DcsError> {
        let annotations = objects::failover(request);
        Ok(self
            .put(
                &self.operation("writing the failover key", expected.is_some()),
                StateDocument::Failover,
                &annotations,
                expected,
            )
            .await?
            .is_some())
    }

    async fn write_sync(&self, state: &SyncState, expected: Option<Version>) -> Result<Option<Version>, DcsError> {
        self.put(
            &self.operation("writing the sync key", true),
            StateDocument::Sync,
            &objects::sync(Some(state)),
            expected,
        )
        .await
    }

    async fn delete_sync(&self, expected: Option<Version>) -> Result<bool, DcsError> {
        Ok(self
            .put(&self.operation("deleting the sync key", true), StateDocument::Sync, &objects::sync(None), expected)
            .await?
            .is_some())
    }

    async fn write_status(&self, status: &Status) -> Result<(), DcsError> {
        self.put(
            &self.operation("writing the status key", false),
            StateDocument::Leader,
            &objects::status(status),
            None,
        )
        .await
        .map(drop)
    }

    async fn write_history(&self, history: &Value) -> Result<(), DcsError> {
        let annotation = objects::annotation("history", Some(write::history(history)));
        self.put(&self.operation("writing the history key", false), StateDocument::Config, &annotation, None)
            .await
            .map(drop)
    }

    async fn write_failsafe(&self, topology: &BTreeMap<MemberName, String>) -> Result<(), DcsError> {
        let annotation = objects::annotation("failsafe", Some(write::failsafe(topology)));
        self.put(&self.operation("writing the failsafe key", false), StateDocument::Leader, &annotation, None)
            .await
            .map(drop)
    }

    async fn read_record(&self, record: RecordKey) -> Result<(Vec<u8>, Option<Version>), DcsError> {
        let operation = self.operation("reading the record of operations", true);
        let found = self.read(&operation, StateDocument::Operations).await?;
        let version = found.as_ref().map(|object| Version::new(object.version()));
        let text = found.as_ref().and_then(|object| object.annotation(record.name())).unwrap_or_default();
        Ok((text.as_bytes().to_vec(), version))
    }

    async fn write_record(&self, record: RecordKey, value: &[u8], expected: Option<Version>) -> Result<bool, DcsError> {
        let operation = self.operation("writing the record of operations", true);
        let annotation = objects::annotation(record.name(), Some(value.to_vec()));
        let expected = ExpectedVersion::At(expected.map(Version::number));
        Ok(self.write(&operation, StateDocument::Operations, &annotation, expected).await?.is_some())
    }

    async fn session_lifetimes(
        &self,
        _sessions: &BTreeSet<Session>,
    ) -> Result<BTreeMap<Session, SessionLifetime>, DcsError> {
        Ok(BTreeMap::new())
    }

    async fn delete_cluster(&self) -> Result<(), DcsError> {
        let operation = self.operation("deleting the cluster", true);
        for document in StateDocument::ALL {
            self.api.delete(&operation, Resource::Documents, &self.api.names.document(document)).await?;
        }
        // The pods stay; only the annotations of their agents are deleted.
        let mut pods = self.api.list(&operation, Resource::Pods).await?.into_items();
        pods.retain(|pod| pod.annotation("status").is_some() && self.api.names.is_of_own_group(pod));
        for pod in &pods {
            let body = json!({"metadata": {"annotations": {"status": null}}});
            match self.api.patch(&operation, Resource::Pods, pod.name(), &body).await {
                Ok(_) | Err(ApiError::Absent) => {}
                Err(failed) => return Err(failed.into_error(operation.what)),
            }
        }
        Ok(())
    }
}

#[async_trait]
impl Catalog for Kubernetes {
    async fn names(&self) -> Result<Vec<String>, DcsError> {
        let operation = self.operation("reading the names of the clusters", true);
        let documents = self.api.list(&operation, Resource::Documents).await?;
        Ok(self.api.names.clusters(documents.into_items().iter(), None).into_keys().collect())
    }

    async fn load_all(&self, group: Option<u32>) -> Result<BTreeMap<String, ClusterView>, DcsError> {
        let operation = self.operation("reading all clusters", true);
        let pods = self.api.list(&operation, Resource::Pods).await?.into_items();
        let documents = self.api.list(&operation, Resource::Documents).await?.into_items();
        let view = |(name, names): (String, ObjectNames)| {
            let (pods, documents) =
                (pods.iter().filter(|it| names.has(it)), documents.iter().filter(|it| names.has(it)));
            let leader = documents.clone().find(|object| object.name() == names.document(StateDocument::Leader));
            let keys = names.keys(pods, documents, leader.map(LeaderRecord::of).as_ref());
            (name, names.layout().view(&keys))
        };
        Ok(self.api.names.clusters(documents.iter(), group).into_iter().map(view).collect())
    }
}
