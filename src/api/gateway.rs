//! `/dcs`, `/hosts`, `/logins` and `/invitations`: what `pgherdctl` does in the DCS, done by a member for a client
//! that has only a login.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use pgherd_cluster::access::{AccessRole, Logins, NamedLogin, Requester};
use pgherd_cluster::etcd_state::EtcdState;
use pgherd_cluster::guards::DocumentRefusal;
use pgherd_cluster::{FailoverKey, Version};
use pgherd_dcs::DcsError;

/// A client that has passed the access checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified {
    /// Who it is.
    pub requester: Requester,
    /// What it may do.
    pub role: AccessRole,
}

/// The subject of `GET /dcs/…`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DcsRead {
    /// The [`ClusterView`](pgherd_cluster::ClusterView).
    Cluster,
    /// That key, as a [`Versioned`] array.
    Operations,
    /// The same.
    Runs,
    /// The servers of the DCS and the permissions of the members.
    Health,
    /// A [`DcsLatency`].
    Latency,
    /// An [`EtcdHosts`]; null if the cluster has another DCS.
    Etcd,
}

impl DcsRead {
    const ALL: [Self; 6] = [Self::Cluster, Self::Operations, Self::Runs, Self::Health, Self::Latency, Self::Etcd];

    /// The last segment of its path.
    pub fn word(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Operations => "operations",
            Self::Runs => "runs",
            Self::Health => "health",
            Self::Latency => "latency",
            Self::Etcd => "etcd",
        }
    }

    pub(super) fn of(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|read| read.word() == word)
    }
}

/// A document as it was read, or as it is to be written if its key still has this version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned<T> {
    /// The content of the key.
    pub value: T,
    /// `None`: a record is absent; `config` and `failover` are written without a condition.
    pub version: Option<Version>,
}

/// A change in the DCS.
#[derive(Clone, Debug, PartialEq)]
pub enum DcsWrite {
    /// `PUT /dcs/config`.
    Config(Versioned<Map<String, Value>>),
    /// `PUT /dcs/failover`.
    Failover(Versioned<FailoverKey>),
    /// `PUT /dcs/operations`. Only what the client may change is taken from it.
    Operations(Versioned<Value>),
    /// `PUT /dcs/runs`, likewise.
    Runs(Versioned<Value>),
    /// `DELETE /hosts/NAME`: a host of the cluster's own etcd.
    RemoveHost(String),
    /// `PUT /logins/NAME`.
    IssueLogin(NamedLogin),
    /// `DELETE /logins/NAME`.
    RevokeLogin(String),
}

/// The result of a [`DcsWrite`] that the DCS has answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Written {
    /// Status code 200.
    Done,
    /// 409: the key has another version, or the text says what else is in the way.
    Conflict(String),
    /// 404.
    Absent(String),
    /// 403: this client may not do that.
    Forbidden(String),
    /// 400, 409 or 413: no client may write this document.
    Refused(DocumentRefusal),
}

/// The sorted durations of some reads and conditional writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DcsLatency {
    /// Of the whole cluster.
    pub reads: Vec<Duration>,
    /// They change nothing.
    pub writes: Vec<Duration>,
}

/// The cluster's own etcd, as a member sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdHosts {
    /// Its hosts and servers.
    pub state: EtcdState,
    /// See [`EtcdState::has_units`].
    pub has_units: bool,
    /// Each server belongs to a host, and there are not more than these hosts should have.
    pub has_no_surplus: bool,
}

/// `GET /logins`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginsAnswer {
    /// As the DCS has them now. The member uses this list from then on.
    pub logins: Vec<NamedLogin>,
    /// The login of this request; `None`: the member asks for none.
    pub login: Option<String>,
    /// The role of this request.
    pub role: AccessRole,
}

/// The named logins, as a member knows them.
#[derive(Clone, Debug, Default)]
pub struct KnownLogins {
    /// Empty if the member has never read them.
    pub logins: Arc<Logins>,
    /// Why they may be outdated; `None`: they were just read.
    pub problem: Option<String>,
}

/// The member's access to the DCS on behalf of its clients. Reads show what a majority of the servers has.
#[async_trait]
pub trait DcsGateway: Send + Sync {
    /// The document for `GET /dcs/…`.
    async fn read(&self, subject: DcsRead) -> Result<Value, DcsError>;

    /// Carries out a change for a client whose role allows its route.
    async fn write(&self, change: DcsWrite, client: &Verified) -> Result<Written, DcsError>;

    /// The logins, read at most `max_age` ago if the DCS answers.
    async fn logins(&self, max_age: Duration) -> KnownLogins;

    /// The token of the open invitation that ends at this time, in seconds since the epoch.
    async fn token(&self, until: u32) -> Result<String, String>;
}
