//! ZooKeeper: keys are znodes. The leader key and the member keys are ephemeral znodes of the agent's session.
//!
//! **Which server counts.** ZooKeeper's leader counts all sessions down in its memory. A follower that receives a
//! request of a session reports this to the leader only with its next ping, and never if it is isolated before. So a
//! request on an existing connection proves nothing. Resuming a session on a new connection does: the server contacts
//! the leader that it follows, which restarts the count before the server responds. So every call for a key of the
//! session begins with a new connection that resumes the session. Between the calls nothing is sent or received on it:
//! there are no pings.
//!
//! **What a suspended or isolated server may respond.** It may still act as the leader and renew the session only in
//! its memory. So the same connection then carries a write, which needs a majority, and reads the leader key after it
//! (`sync` is no proof, because a leader answers it alone). A server that loses its leader, or stops being the leader,
//! closes all its connections: so session and write were answered under the same leader. A majority has acknowledged
//! the write after the session was renewed, so a later leader starts after that, and starts with the full timeout.
//!
//! **How long.** ZooKeeper rounds the expiry up to the next `tickTime`, and limits the timeout to a configured range.
//! [`KeyStore::lease_duration`] returns the timeout that the server has granted.
//!
//! ```text
//! zookeeper.rs  implements `KeyStore`; the session of the member; the watch
//! client        runs the library's client only during calls
//! nodes         keys and versions as znodes with their versions
//! cache         all keys of a cluster, kept up to date by a watch
//! access        servers, credentials and permissions, as configured
//! identity      which ensemble the servers belong to
//! exhibitor     finds the servers with Exhibitor
//! ```

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt as _;
use futures::future::{join_all, select_ok};
use parking_lot::Mutex;
use serde_json::{Map, Value};
use tokio::time::{Instant, sleep, timeout};
use zookeeper_client::SessionInfo;

use super::keyed::{KeyStore, KeyStoreError, Precondition};
use super::layout::{KeyValue, session_of_lease};
use super::{ChangedSetting, DcsError, StoreServer, Timing, start_offset};
use access::ZooKeeperAccess;
use cache::KeyCache;
use client::ClientRuntime;
use identity::EnsembleIdentity;
use nodes::Znodes;
use pgherd_cluster::{MemberName, Session, Version};
use pgherd_config::{DcsConfig, ZooKeeperConfig};

mod access;
mod cache;
mod client;
mod exhibitor;
mod identity;
mod nodes;

/// If its host may be lost, the server in use gets a request this much earlier than the others.
const HEAD_START: Duration = Duration::from_millis(200);

/// Implements [`KeyStore`] on ZooKeeper.
pub(super) struct ZooKeeper {
    access: Mutex<Arc<ZooKeeperAccess>>,
    /// Selects the server that this member uses first.
    start_offset: usize,
    timing: Mutex<Timing>,
    own: Arc<Mutex<Option<OwnSession>>>,
    /// Serialises the use of the session, because two connections with the same session would disconnect each other.
    session_lock: Arc<tokio::sync::Mutex<()>>,
    /// The last connection that resumed the session. It is not used again, but kept open: the server closes it when
    /// another connection resumes the session. If the agent closed it, the server would log an exception.
    last_session_connection: Mutex<Option<IdleConnection>>,
    /// Connections for requests that do not need the session.
    idle: Mutex<Vec<IdleConnection>>,
    /// The cached keys, once the agent watches the cluster.
    cache: Mutex<Option<Arc<KeyCache>>>,
    leaves_key_absent: Arc<AtomicBool>,
}

/// The session of the leader and member keys.
#[derive(Clone)]
struct OwnSession {
    info: SessionInfo,
    /// The requested timeout.
    ttl: Duration,
    /// The shortest timeout that a server has granted.
    session_timeout: Duration,
}

/// A connection whose runtime is stopped: it sends nothing until the next call.
struct IdleConnection {
    nodes: Znodes,
    client_runtime: ClientRuntime,
    since: Instant,
}

fn session(id: i64) -> Result<Session, KeyStoreError> {
    session_of_lease(id).ok_or_else(|| KeyStoreError::NoResponse("the server has given no session".into()))
}

impl ZooKeeper {
    /// Creates the backend. It does not connect yet.
    ///
    /// `prefix`: the prefix of all keys.
    pub(super) fn open(config: &ZooKeeperConfig, prefix: &str, me: Option<&MemberName>) -> Result<Self, DcsError> {
        let (start_offset, identity) = (start_offset(me), Arc::new(EnsembleIdentity::new(prefix)));
        Ok(Self {
            access: Mutex::new(Arc::new(ZooKeeperAccess::new(config, start_offset, identity)?)),
            start_offset,
            timing: Mutex::default(),
            own: Arc::default(),
            session_lock: Arc::default(),
            last_session_connection: Mutex::default(),
            idle: Mutex::default(),
            cache: Mutex::default(),
            leaves_key_absent: Arc::default(),
        })
    }

    fn access(&self) -> Arc<ZooKeeperAccess> {
        Arc::clone(&self.access.lock())
    }

    /// The timeout of a session, and the time limit of a call. The limit is slightly less than the caller's, so that
    /// the error names the servers.
    fn timeouts(&self) -> (Duration, Duration) {
        let timing = *self.timing.lock();
        (timing.ttl, timing.retry_timeout * 3 / 10)
    }

    /// Runs requests that do not need the session.
    async fn with_connection<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&Znodes) -> Result<T, KeyStoreError> + Send + 'static,
    ) -> Result<T, KeyStoreError> {
        let (access, (ttl, limit)) = (self.access(), self.timeouts());
        let idle = {
            let mut idle = self.idle.lock();
            idle.retain(|idle| idle.is_usable(&access));
            idle.pop()
        };
        let (client_runtime, known) = match idle {
            Some(idle) => (idle.client_runtime, Some(idle.nodes)),
            None => (ClientRuntime::new()?, None),
        };
        let servers = access.servers().await?;
        let requests = async move || {
            let nodes = match known {
                Some(nodes) => nodes,
                None => Znodes::new(access.connect(&servers, None, ttl, limit).await?, access),
            };
            Ok((work(&nodes).await?, nodes))
        };
        let (client_runtime, (answer, nodes)) = self.run(client_runtime, limit, requests).await?;
        self.idle.lock().push(IdleConnection { nodes, client_runtime, since: Instant::now() });
        Ok(answer)
    }

    /// Reads a key on a new connection, which begins with this server, and replaces the other connections.
    async fn read_key_elsewhere(&self, first: usize, key: String) -> Result<Option<KeyValue>, KeyStoreError> {
        sleep(HEAD_START).await;
        let (access, (ttl, limit)) = (self.access(), self.timeouts());
        let servers = access.servers().await?;
        let requests = async move || {
            let nodes = Znodes::new(access.connect_from(first, &servers, None, ttl, limit).await?, access);
            Ok((nodes.read(&key).await?, nodes))
        };
        let (client_runtime, (found, nodes)) = client::run(ClientRuntime::new()?, limit, requests).await?;
        *self.idle.lock() = vec![IdleConnection { nodes, client_runtime, since: Instant::now() }];
        self.cache.lock().take().into_iter().for_each(|cache| cache.stop());
        Ok(found)
    }

    /// Resumes the session, or begins a new one if it has ended, and runs requests on it.
    async fn with_session<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&Znodes) -> Result<T, KeyStoreError> + Send + 'static,
    ) -> Result<T, KeyStoreError> {
        let session_lock = Arc::clone(&self.session_lock).lock_owned().await;
        let (access, (ttl, limit), own) = (self.access(), self.timeouts(), Arc::clone(&self.own));
        let servers = access.servers().await?;
        let requests = async move || {
            let _session_lock = session_lock;
            let known = own.lock().clone().filter(|own| own.ttl == ttl);
            let client = access.connect(&servers, known.as_ref().map(|own| own.info.clone()), ttl, limit).await?;
            let same = known.filter(|own| own.info.id() == client.session_id());
            let session_timeout = same.map_or(Duration::MAX, |own| own.session_timeout).min(client.session_timeout());
            *own.lock() = Some(OwnSession { info: client.session().clone(), ttl, session_timeout });
            let nodes = Znodes::new(client, access);
            Ok((work(&nodes).await?, nodes))
        };
        let (client_runtime, (answer, nodes)) = self.run(ClientRuntime::new()?, limit, requests).await?;
        *self.last_session_connection.lock() = Some(IdleConnection { nodes, client_runtime, since: Instant::now() });
        Ok(answer)
    }

    /// Runs requests. If there is no response, the next call starts with another server.
    async fn run<T: Send + 'static>(
        &self,
        client_runtime: ClientRuntime,
        limit: Duration,
        requests: impl AsyncFnOnce() -> Result<T, KeyStoreError> + Send + 'static,
    ) -> Result<(ClientRuntime, T), KeyStoreError> {
        let answer = client::run(client_runtime, limit, requests).await;
        if matches!(answer, Err(KeyStoreError::NoResponse(_))) {
            self.access().leave_server();
        }
        answer
    }

    /// Opens a watch on all keys below the prefix.
    async fn open_cache(&self, prefix: &str) -> Result<Arc<KeyCache>, KeyStoreError> {
        let (access, (ttl, limit)) = (self.access(), self.timeouts());
        let servers = access.servers().await?;
        let path = prefix.to_owned();
        let cache = Arc::new(KeyCache::open(prefix, |feed| async move {
            let requests = async move || {
                let nodes = Znodes::new(access.connect(&servers, None, ttl, limit).await?, access);
                nodes.feed(&path, feed).await
            };
            client::run(ClientRuntime::new()?, Duration::MAX, requests).await.map(drop)
        }));
        *self.cache.lock() = Some(Arc::clone(&cache));
        Ok(cache)
    }

    /// Returns the keys below the prefix from the cache, if it exists and its server responds. This needs one request.
    async fn read_cache(&self, prefix: &str) -> Option<Vec<KeyValue>> {
        let cache = self.cache.lock().clone().filter(|cache| cache.prefix == prefix)?;
        let (_, limit) = self.timeouts();
        match timeout(limit / 3, cache.current()).await {
            Ok(keys) => Some(keys?.to_vec()),
            Err(_) => {
                // The next watch starts with another server.
                self.access().leave_server();
                cache.stop();
                None
            }
        }
    }
}

impl IdleConnection {
    /// After a longer pause the client or the server may have closed the connection.
    fn is_usable(&self, access: &Arc<ZooKeeperAccess>) -> bool {
        self.since.elapsed() < self.nodes.session_timeout() / 2 && self.nodes.uses(access)
    }
}

#[async_trait]
impl KeyStore for ZooKeeper {
    fn set_timing(&self, timing: Timing) {
        *self.timing.lock() = timing;
    }

    fn lease_duration(&self) -> Duration {
        let (ttl, _) = self.timeouts();
        self.own.lock().as_ref().filter(|own| own.ttl == ttl).map_or(ttl, |own| own.session_timeout)
    }

    fn leaves_key_absent(&self) -> Option<&AtomicBool> {
        Some(&self.leaves_key_absent)
    }

    fn reconfigure(&self, config: &DcsConfig) -> Result<Vec<ChangedSetting>, DcsError> {
        let DcsConfig::ZooKeeper(config) = config else { return Ok(Vec::new()) };
        let changed = self.access().changes(config);
        if !changed.is_empty() {
            let identity = Arc::clone(&self.access().identity);
            *self.access.lock() = Arc::new(ZooKeeperAccess::new(config, self.start_offset, identity)?);
            // The next watch uses the new servers and credentials.
            if let Some(cache) = self.cache.lock().take() {
                cache.stop();
            }
        }
        Ok(changed)
    }

    async fn read(&self, prefix: &str, is_latest: bool) -> Result<Vec<KeyValue>, KeyStoreError> {
        if !is_latest && let Some(keys) = self.read_cache(prefix).await {
            return Ok(keys);
        }
        let prefix = prefix.to_owned();
        self.with_connection(async move |nodes| nodes.read_below(&prefix, is_latest).await).await
    }

    async fn read_key(&self, key: &str) -> Result<Option<KeyValue>, KeyStoreError> {
        let key = key.to_owned();
        self.with_connection(async move |nodes| nodes.read(&key).await).await
    }

    async fn read_key_anywhere(&self, key: &str) -> Result<Option<KeyValue>, KeyStoreError> {
        let count = self.access().servers().await?.len();
        let others = (0..count).map(|first| self.read_key_elsewhere(first, key.to_owned()).boxed());
        Ok(select_ok(others.chain([self.read_key(key)])).await?.0)
    }

    async fn names(&self, prefix: &str) -> Result<Vec<String>, KeyStoreError> {
        let prefix = prefix.to_owned();
        self.with_connection(async move |nodes| nodes.names(&prefix).await).await
    }

    async fn write(&self, key: &str, value: &[u8], expected: Precondition) -> Result<Option<Version>, KeyStoreError> {
        let (key, value) = (key.to_owned(), value.to_vec());
        self.with_connection(async move |nodes| match expected {
            Precondition::None => nodes.put(&key, &value).await.map(Some),
            Precondition::Absent => nodes.create(&key, &value).await,
            Precondition::At(version) => nodes.replace(&key, &value, version).await,
        })
        .await
    }

    async fn delete(&self, key: &str, expected: Option<Version>) -> Result<bool, KeyStoreError> {
        let key = key.to_owned();
        self.with_connection(async move |nodes| nodes.delete(&key, expected).await).await
    }

    async fn delete_prefix(&self, prefix: &str) -> Result<(), KeyStoreError> {
        let prefix = prefix.to_owned();
        self.with_connection(async move |nodes| nodes.delete_prefix(&prefix).await).await
    }

    fn session(&self) -> Option<Session> {
        self.own.lock().as_ref().and_then(|own| session_of_lease(own.info.id().0))
    }

    async fn renew_session(&self) -> Result<Session, KeyStoreError> {
        session(self.with_session(async move |nodes| Ok(nodes.session())).await?)
    }

    async fn create_session_key(
        &self,
        key: &str,
        value: &[u8],
        unchanged: Option<(&str, Option<Version>)>,
    ) -> Result<bool, KeyStoreError> {
        let (key, value) = (key.to_owned(), value.to_vec());
        let unchanged = unchanged.map(|(key, version)| (key.to_owned(), version));
        self.with_session(async move |nodes| nodes.create_session_key(&key, &value, unchanged).await).await
    }

    async fn renew_session_key(&self, key: &str, value: &[u8]) -> Result<bool, KeyStoreError> {
        let (key, value, leaves) = (key.to_owned(), value.to_vec(), Arc::clone(&self.leaves_key_absent));
        self.with_session(async move |nodes| nodes.renew_session_key(&key, &value, &leaves).await).await
    }

    async fn put_session_key(&self, key: &str, value: &[u8]) -> Result<Session, KeyStoreError> {
        let (key, value) = (key.to_owned(), value.to_vec());
        let id = self.with_session(async move |nodes| {
            nodes.put_session_key(&key, &value).await?;
            Ok(nodes.session())
        });
        session(id.await?)
    }

    /// ZooKeeper has no catalogue of services.
    async fn update_service(&self, _member: &Map<String, Value>) {}

    async fn servers(&self) -> Result<(Vec<StoreServer>, Vec<String>), KeyStoreError> {
        let servers = self.access().servers().await?;
        let descriptions = servers.into_iter().map(|address| async move {
            let state = access::describe(&address).await;
            StoreServer { address, state }
        });
        Ok((join_all(descriptions).await, Vec::new()))
    }

    /// The store has users and passwords instead.
    async fn token_expiry(&self) -> Result<Option<i64>, KeyStoreError> {
        Ok(None)
    }

    fn required_permissions(&self, prefix: &str) -> String {
        format!("CREATE, READ, WRITE and DELETE on {}", prefix.trim_end_matches('/'))
    }

    /// The loop reads the znodes: its cycles must notice that the server does not respond.
    fn recent_keys(&self, _prefix: &str) -> Option<(Vec<KeyValue>, Duration)> {
        None
    }

    async fn wait_for_change(
        &self,
        prefix: &str,
        last_index: Option<u64>,
    ) -> Result<(Vec<KeyValue>, u64), KeyStoreError> {
        let known = self.cache.lock().clone().filter(|_| last_index.is_some());
        let cache = match known {
            Some(cache) => cache,
            None => self.open_cache(prefix).await?,
        };
        match cache.changed_since(last_index.unwrap_or_default()).await {
            Some((changes, keys)) => Ok((keys.to_vec(), changes)),
            None => {
                *self.cache.lock() = None;
                Err(KeyStoreError::NoResponse("the connection of the watch has ended".into()))
            }
        }
    }
}
