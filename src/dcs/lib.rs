//! The distributed configuration store (DCS) behind three traits: [`Dcs`] reads and writes the documents of one
//! cluster, for agents and commands; [`Leadership`] contains the methods for members; [`Catalog`] lists all clusters
//! of a namespace.
//!
//! The methods work on documents, not on raw keys, because Kubernetes has no keys. All backends keep the same contract,
//! and one test suite (`tests/servers/dcs_contract`) checks it:
//!
//! * A snapshot is complete, or the call fails. An error also clears the backend's cache. A backend that cannot read
//!   all documents at one moment reads the leader key last.
//! * A member with a running watch may get a snapshot from memory, at most one and a half `loop_wait` old, if the watch
//!   has reported no later change. It must still notice in its next cycle that the store does not respond, or that the
//!   leader's session has ended. A snapshot without a leader always comes from the store.
//! * Versions and sessions are opaque: callers compare them for equality only. A document that was deleted and created
//!   again has another version.
//! * The leader key is created only when it is absent, re-attached only by its holder, and overwritten only at the end
//!   of bootstrap.
//! * Only a call of the agent's loop renews a session, never a background task: an agent whose loop hangs must lose the
//!   leader key.
//! * `true` for the leader key (acquired, taken or renewed) means that the caller may lead for
//!   [`Leadership::lease_duration`], counted from the moment before the call. The response of a single server does not
//!   prove this, because that server may have been cut off and replaced without noticing. A backend returns `true` only
//!   if a majority of the store has confirmed the key *after* the response to the renewal, and if the renewal is known
//!   to have reached the server that counts the session down. The documentation of each backend contains its proof. A
//!   store with a single server is its own majority.
//! * A member does not continue in another store of the same kind, where its leader would hold a second leader key.
//!   etcd is recognised by an ID, ZooKeeper by a znode, Consul by the keys of the cluster or the member's session, and
//!   the API server of Kubernetes by its certificate.
//! * A conditional write returns `false` when another writer was faster, and an error when its outcome is unknown.
//! * If a store can end a session before its TTL, its backend implements [`Leadership::last_renewal`].
//! * [`Dcs::changes`] also counts the end of the leader's session. If the store sends no event for it, the backend
//!   watches the time.
//! * No call takes longer than `retry_timeout`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde_json::{Map, Value};
use tokio::sync::watch;

use pgherd_cluster::access::Logins;
use pgherd_cluster::operations::running::Runs;
use pgherd_cluster::{
    ClusterView, FailoverKey, LeaderKey, MemberName, Operations, Session, Status, SyncState, Version,
};
use pgherd_config::DcsConfig;

mod budget;
mod changed;
mod connect;
mod consul;
mod dial;
pub mod divergence;
mod error;
mod etcd2;
mod etcd3;
mod etcd_identity;
mod health;
mod hosts_file;
mod http;
mod keyed;
mod kubernetes;
pub mod latency;
pub mod layout;
pub mod memory;
mod operations;
mod overtaking;
mod renewals;
mod wakeup;
mod zookeeper;

pub use changed::ChangedSetting;
pub use connect::{
    Backend, check_support, check_tls, connect_as_member, connect_as_operator, open_catalog, open_health_check,
};
pub use error::DcsError;
pub use etcd3::etcd_channel;
pub use health::{HealthCheck, RequiredPermission, StoreHealth, StoreServer};
pub use kubernetes::namespace::{KubernetesNamespace, ObjectKind};
pub use operations::{RecordKey, update_logins, update_operations, update_points, update_runs};
pub use renewals::LastRenewal;

/// Selects the configured server that a member uses first: the index is this number modulo the number of servers.
/// Members start with different ones, so that the failure of one server does not affect all members at once; commands
/// start with the first one. Most members are numbered, so the sum of the bytes of the name distributes them.
fn start_offset(me: Option<&MemberName>) -> usize {
    me.map_or(0, |me| me.as_bytes().iter().map(|byte| usize::from(*byte)).sum())
}

/// The location of a cluster in the DCS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterLocation<'a> {
    /// The namespace: the prefix of all keys.
    pub namespace: &'a str,
    /// The scope: the name of the cluster.
    pub scope: &'a str,
    /// The group in a Citus cluster. Group 0 also reads the other groups, and so does an operator who opens group 0.
    pub citus_group: Option<u32>,
}

/// The three timing settings, already adjusted to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Lifetime of the lease of the leader and member keys.
    pub ttl: Duration,
    /// Period of the agent's loop.
    pub loop_wait: Duration,
    /// Time limit of one operation with all its retries.
    pub retry_timeout: Duration,
}

/// The state of a session. Some stores round both times to seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionLifetime {
    /// The time since the session was last renewed.
    pub age: Duration,
    /// The time until it ends, unless it is renewed.
    pub left: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            ttl: Duration::from_secs(30),
            loop_wait: Duration::from_secs(10),
            retry_timeout: Duration::from_secs(10),
        }
    }
}

/// The documents of one cluster, for members and for commands.
///
/// # Errors
///
/// All methods return [`DcsError::Unavailable`] when the store does not respond in time, and [`DcsError::Denied`] or
/// [`DcsError::Refused`] when it rejects the request.
#[async_trait]
pub trait Dcs: Send + Sync {
    /// Reads all documents of the cluster.
    async fn load(&self) -> Result<Arc<ClusterView>, DcsError>;

    /// Counts changes that should wake the agent's loop: leader, config, failover, sync, initialize; a member that
    /// appeared, disappeared or changed its state, role or tags; and, if another member leads, the leader's status. Own
    /// writes may be counted or not.
    fn changes(&self) -> watch::Receiver<u64>;

    /// Creates `initialize` with this text if it is absent. An empty text means that bootstrap has begun.
    async fn race_initialize(&self, text: &str) -> Result<bool, DcsError>;

    /// Writes `initialize` unconditionally.
    async fn set_initialize(&self, text: &str) -> Result<(), DcsError>;

    /// Deletes `initialize` after a failed bootstrap.
    async fn cancel_initialize(&self) -> Result<(), DcsError>;

    /// Writes `config`; if a version is given, only while the document still has it.
    async fn write_config(&self, document: &Map<String, Value>, expected: Option<Version>) -> Result<bool, DcsError>;

    /// Writes `failover` (an empty request as `{}`); if a version is given, only while the document still has it.
    async fn write_failover(&self, request: &FailoverKey, expected: Option<Version>) -> Result<bool, DcsError>;

    /// Writes `sync`; if a version is given, only while the document still has it. Returns the new version, or `None`
    /// when another writer was faster.
    async fn write_sync(&self, state: &SyncState, expected: Option<Version>) -> Result<Option<Version>, DcsError>;

    /// Deletes `sync`; if a version is given, only while the document still has it.
    async fn delete_sync(&self, expected: Option<Version>) -> Result<bool, DcsError>;

    /// Writes `status`.
    async fn write_status(&self, status: &Status) -> Result<(), DcsError>;

    /// Writes `history`, an array of arrays.
    async fn write_history(&self, history: &Value) -> Result<(), DcsError>;

    /// Writes `failsafe`: the members with the addresses of their REST APIs.
    async fn write_failsafe(&self, topology: &BTreeMap<MemberName, String>) -> Result<(), DcsError>;

    /// Reads a key that Patroni does not know, with its version; `None`: it is absent. It is not part of the snapshot,
    /// because no decision depends on it.
    async fn read_record(&self, key: RecordKey) -> Result<(Vec<u8>, Option<Version>), DcsError>;

    /// Writes such a key if it still has this version; `None`: if it is absent. `false`: another writer was faster.
    async fn write_record(&self, key: RecordKey, value: &[u8], expected: Option<Version>) -> Result<bool, DcsError>;

    /// Reads `operations`, with its version.
    async fn read_operations(&self) -> Result<(Operations, Option<Version>), DcsError> {
        let (value, version) = self.read_record(RecordKey::Operations).await?;
        Ok((Operations::read(&value), version))
    }

    /// Reads `runs`.
    async fn read_runs(&self) -> Result<Runs, DcsError> {
        Ok(Runs::read(&self.read_record(RecordKey::Runs).await?.0))
    }

    /// Reads `logins`.
    async fn read_logins(&self) -> Result<Logins, DcsError> {
        Ok(Logins::read(&self.read_record(RecordKey::Logins).await?.0))
    }

    /// Returns the state of these sessions. Sessions that have ended are left out. Only etcd's v3 API shows it: the
    /// result of every other store is empty.
    async fn session_lifetimes(
        &self,
        sessions: &BTreeSet<Session>,
    ) -> Result<BTreeMap<Session, SessionLifetime>, DcsError>;

    /// Deletes all documents of the cluster.
    async fn delete_cluster(&self) -> Result<(), DcsError>;
}

/// The methods that only a member may use. It has a name and a session.
///
/// # Errors
///
/// As for [`Dcs`]; also [`DcsError::Refused`] when the connection belongs to no member.
#[async_trait]
pub trait Leadership: Dcs {
    /// Sets the timing. After a change of `ttl` the next write uses a new session.
    fn set_timing(&self, timing: Timing);

    /// The minimum time for which the store keeps the leader key after a renewal. It is less than `ttl` if the store
    /// limits the lifetime of sessions. [`Self::last_renewal`] describes the exception.
    fn lease_duration(&self) -> Duration;

    /// The last renewal of the leader key, if the store may end a session before its time: then a missing leader key
    /// does not prove that the last leader's lease has ended. `None`: it does, or the last leader has released the key.
    fn last_renewal(&self) -> Option<LastRenewal> {
        None
    }

    /// What a leader with witnesses needs. `None`: this kind of DCS does not offer it.
    fn epochs(&self) -> Option<&dyn Epochs> {
        None
    }

    /// Applies changed connection settings to all following requests; sessions and watches continue. Returns the
    /// changed settings.
    ///
    /// # Errors
    ///
    /// [`DcsError::Config`]: the new configuration is invalid. The old one stays in use.
    fn reconfigure(&self, config: &DcsConfig) -> Result<Vec<ChangedSetting>, DcsError>;

    /// Writes the value of this member's key with its session, and renews the session. Writes nothing if value and
    /// session are unchanged.
    async fn touch_member(&self, value: &Map<String, Value>) -> Result<(), DcsError>;

    /// Deletes this member's key, when it leaves the cluster. In Kubernetes, a member exists as long as its pod, so
    /// nothing is deleted.
    async fn withdraw_member(&self) -> Result<(), DcsError>;

    /// Creates the leader key if it is absent. If `sync` is given, that document must still have the version that was
    /// read: a member that decided by an older one might lead without acknowledged commits. `false`: another member
    /// holds the key, or `sync` has changed.
    ///
    /// A store without a transaction over both documents creates the key, reads `sync` again from the majority, and
    /// deletes the key if `sync` has changed. All of this happens before the call returns.
    async fn acquire_leader(&self, sync: Option<&SyncState>) -> Result<bool, DcsError>;

    /// Whether the leader key has this member's name, as the majority of the servers has it now. [`Dcs::load`] may
    /// return an earlier state.
    async fn holds_leader_key(&self) -> Result<bool, DcsError>;

    /// Renews the session. If the key belongs to another session but still has this member's name, or if it is absent,
    /// it is attached to this session. So this is only for a member that has led without interruption, or that still
    /// [holds the key](Self::holds_leader_key). `status` is written as well, if the store accepts writes; if that fails
    /// after the renewal was confirmed, the result is still `true`. `false`: another member holds the key; nothing was
    /// written.
    async fn renew_leader(&self, status: Option<&Status>) -> Result<bool, DcsError>;

    /// Writes the leader key unconditionally. Used only at the end of bootstrap.
    async fn take_leader(&self) -> Result<(), DcsError>;

    /// Writes `status`, if given, then deletes the leader key if this member holds it. `false`: it does not.
    async fn release_leader(&self, status: Option<&Status>) -> Result<bool, DcsError>;

    /// Deletes the leader key of a dead member if it still has this version. A key that was written since may belong to
    /// the member's next agent. `false`: the key has another version, or is absent.
    async fn release_dead_leader(&self, seen: Version) -> Result<bool, DcsError>;
}

/// The versions of the leader key, for fast failover. Later ones are higher.
#[async_trait]
pub trait Epochs: Send + Sync {
    /// Reads the leader key as the majority has it. With etcd and ZooKeeper, it asks all servers, because the usual one
    /// may be on a lost host. The first that answers is used from then on, also for requests that are waiting.
    async fn read_leader(&self) -> Result<Option<LeaderKey>, DcsError>;

    /// Writes the leader key unchanged, if it has this version, this member's name, and this connection's session if
    /// there is one. Returns the new version; `None`: nothing was written, or that is not known.
    async fn renumber_leader(&self, seen: Version) -> Result<Option<Version>, DcsError>;

    /// Sets whether [`Leadership::renew_leader`] returns `false` for an absent key, instead of creating it: witnesses
    /// may have deleted it. They have not if the [last renewal](Leadership::last_renewal) is still recorded.
    fn leave_key_absent(&self, leaves: bool);
}

/// All clusters of a namespace.
#[async_trait]
pub trait Catalog: Send + Sync {
    /// Returns the names of the clusters, sorted.
    async fn names(&self) -> Result<Vec<String>, DcsError>;

    /// Returns every cluster by name, with the documents of this Citus group (`None`: clusters without groups).
    async fn load_all(&self, group: Option<u32>) -> Result<BTreeMap<String, ClusterView>, DcsError>;
}
