//! The backends under test, and access to their keys from outside, without the code under test.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use etcd_client::{Client, DeleteOptions, PutOptions};
use pgherd::cluster::{LeaderKey, Session};
use pgherd::config::{DcsConfig, Etcd3Config};
use pgherd::dcs::layout::Layout;
use pgherd::dcs::memory::MemoryStore;
use pgherd::dcs::{ClusterLocation, Dcs, Leadership, Timing, connect_as_member, connect_as_operator};
use serde_json::{Map, Value, json};

use crate::support::etcd::Server;

/// The timing of the contract. Sessions are so short that a test can wait for their end. `retry_timeout` is long,
/// because a write that is not repeated has only a third of it, and the disk of a busy machine may stand still for
/// seconds.
pub(crate) const TIMING: Timing =
    Timing { ttl: Duration::from_secs(3), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(30) };

#[async_trait]
pub(crate) trait Backend: Send + Sync {
    /// The shortest timing that the store accepts.
    fn timing(&self) -> Timing;
    /// Whether keys belong to sessions. Without sessions the keys of members never expire; only the leader key does.
    fn has_sessions(&self) -> bool {
        true
    }
    /// Whether the backend supports fast failover.
    fn has_epochs(&self) -> bool {
        true
    }
    /// Whether the store may end a session before its time, which the leader's renewals take into account.
    fn may_end_early(&self) -> bool {
        false
    }
    async fn member(&self, scope: &str, group: Option<u32>, name: &str) -> Arc<dyn Leadership>;
    async fn operator(&self, scope: &str, group: Option<u32>) -> Arc<dyn Dcs>;
    /// The section of a configuration file for this cluster. `None`: other programs cannot reach the store.
    async fn section(&self, scope: &str) -> Option<Value>;
    async fn put(&self, key: &str, value: &[u8]);
    async fn delete(&self, key: &str);
    async fn get(&self, key: &str) -> Option<Vec<u8>>;
    async fn revoke(&self, session: &Session);
}

#[derive(Default)]
pub(crate) struct MemoryBackend(MemoryStore);

impl MemoryBackend {
    /// A model of this store.
    pub(crate) fn of(real: &dyn Backend) -> Self {
        let model = Self::default();
        if real.may_end_early() {
            model.0.allow_early_ends();
        }
        model
    }
}

#[async_trait]
impl Backend for MemoryBackend {
    fn timing(&self) -> Timing {
        TIMING
    }

    async fn member(&self, scope: &str, group: Option<u32>, name: &str) -> Arc<dyn Leadership> {
        let handle = self.0.handle_at(Layout::new("service", scope, group), Some(name));
        handle.set_timing(TIMING);
        handle as _
    }

    async fn operator(&self, scope: &str, group: Option<u32>) -> Arc<dyn Dcs> {
        self.0.handle_at(Layout::new("service", scope, group), None) as _
    }

    async fn section(&self, _scope: &str) -> Option<Value> {
        None
    }

    async fn put(&self, key: &str, value: &[u8]) {
        self.0.put(key, value);
    }

    async fn delete(&self, key: &str) {
        self.0.delete(key);
    }

    async fn get(&self, key: &str) -> Option<Vec<u8>> {
        self.0.get(key).map(String::into_bytes)
    }

    async fn revoke(&self, session: &Session) {
        self.0.revoke(session);
    }
}

/// A server with etcd's v3 API.
pub(crate) struct RemoteBackend {
    server: Server,
    client: Client,
}

impl RemoteBackend {
    pub(crate) async fn new(server: Server) -> Self {
        let client = Client::connect([server.address()], None).await.unwrap();
        Self { server, client }
    }

    pub(crate) fn server(&self) -> &Server {
        &self.server
    }
}

#[async_trait]
impl Backend for RemoteBackend {
    fn timing(&self) -> Timing {
        TIMING
    }

    async fn member(&self, scope: &str, group: Option<u32>, name: &str) -> Arc<dyn Leadership> {
        let place = ClusterLocation { namespace: "service", scope, citus_group: group };
        connect_as_member(&config(&self.server.address()), &place, name.into(), TIMING).unwrap()
    }

    async fn operator(&self, scope: &str, group: Option<u32>) -> Arc<dyn Dcs> {
        let place = ClusterLocation { namespace: "service", scope, citus_group: group };
        connect_as_operator(&config(&self.server.address()), &place, TIMING).unwrap()
    }

    async fn section(&self, _scope: &str) -> Option<Value> {
        Some(json!({"etcd3": {"host": self.server.address()}}))
    }

    async fn put(&self, key: &str, value: &[u8]) {
        self.client.clone().put(key, value, None::<PutOptions>).await.unwrap();
    }

    async fn delete(&self, key: &str) {
        self.client.clone().delete(key, None::<DeleteOptions>).await.unwrap();
    }

    async fn get(&self, key: &str) -> Option<Vec<u8>> {
        let answer = self.client.clone().get(key, None).await.unwrap();
        answer.kvs().first().map(|kv| kv.value().to_vec())
    }

    async fn revoke(&self, session: &Session) {
        // The lease may have expired already.
        let _ = self.client.clone().lease_revoke(session.0.parse().unwrap()).await;
    }
}

/// The cluster of tests that do not use a [`TestCluster`].
pub(crate) const DEMO: ClusterLocation<'static> =
    ClusterLocation { namespace: "service", scope: "demo", citus_group: None };

pub(crate) fn config(address: &str) -> DcsConfig {
    DcsConfig::Etcd3(Etcd3Config { hosts: vec![address.to_owned()], ..Etcd3Config::default() })
}

/// The cluster of one case.
pub(crate) struct TestCluster {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) scope: String,
}

impl TestCluster {
    pub(crate) fn new(backend: Arc<dyn Backend>, scope: &str) -> Self {
        Self { backend, scope: scope.to_owned() }
    }

    pub(crate) fn timing(&self) -> Timing {
        self.backend.timing()
    }

    /// A member whose session does not expire during the test, however busy the machine is.
    pub(crate) async fn agent(&self, name: &str) -> Arc<dyn Leadership> {
        self.agent_of_group(None, name).await
    }

    /// The same in a group of a Citus cluster.
    pub(crate) async fn agent_of_group(&self, group: Option<u32>, name: &str) -> Arc<dyn Leadership> {
        let agent = self.backend.member(&self.scope, group, name).await;
        agent.set_timing(Timing { ttl: Duration::from_secs(600), ..self.timing() });
        agent
    }

    /// A member with the shortest session, for cases that wait for its end.
    pub(crate) async fn expiring_agent(&self, name: &str) -> Arc<dyn Leadership> {
        self.backend.member(&self.scope, None, name).await
    }

    pub(crate) async fn operator(&self) -> Arc<dyn Dcs> {
        self.backend.operator(&self.scope, None).await
    }

    /// Ends the session of the leader key, or deletes the key if there are no sessions.
    pub(crate) async fn end_leader(&self, key: &LeaderKey) {
        match &key.session {
            Some(session) => self.backend.revoke(session).await,
            None => self.backend.delete(&self.key("leader")).await,
        }
    }

    pub(crate) fn key(&self, relative: &str) -> String {
        format!("/service/{}/{relative}", self.scope)
    }

    pub(crate) async fn put(&self, relative: &str, value: &str) {
        self.backend.put(&self.key(relative), value.as_bytes()).await;
    }

    pub(crate) async fn get(&self, relative: &str) -> Option<String> {
        let value = self.backend.get(&self.key(relative)).await?;
        Some(String::from_utf8(value).unwrap())
    }
}

pub(crate) fn object(value: Value) -> Map<String, Value> {
    value.as_object().unwrap().clone()
}
