//! The interfaces between the loop and the outside world. The simulator has its own implementations.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde_json::{Map, Value};
use tokio::runtime::Handle;

use pgherd_api::FailsafeRequest;
use pgherd_cluster::operations::refusal::RequestRefusal;
use pgherd_cluster::sites::contact::SiteMessage;
use pgherd_cluster::{Lsn, MemberName, PeerAnswer, SystemId};
use pgherd_config::{Dynamic, PostgresConfig};
use pgherd_dcs::Leadership;
use pgherd_ha::NodeConfig;
use pgherd_io::clock::Clock;
use pgherd_postgres::Postgres;

use super::cycle::member_urls::MemberUrls;
use super::fencing::failsafe_term::FailsafeTerm;

/// Requests to other members.
#[async_trait]
pub trait Peers: Send + Sync {
    /// Asks all members for their status at the same time. Each answer or failure arrives within two seconds. Members
    /// whose data have another system identifier than `own` count as unreachable.
    async fn ask(
        &self,
        members: &BTreeMap<MemberName, String>,
        own: Option<&SystemId>,
    ) -> BTreeMap<MemberName, PeerAnswer>;

    /// Sends `POST /failsafe` to all members at the same time: this primary cannot reach the DCS and asks to stay the
    /// leader. A member that accepts returns its WAL position, if it knows it; otherwise the reason for its refusal.
    /// Each answer or failure arrives within `limit`.
    async fn request_failsafe(
        &self,
        members: &BTreeMap<MemberName, String>,
        request: &FailsafeRequest,
        limit: Duration,
    ) -> BTreeMap<MemberName, Result<Option<Lsn>, String>>;

    /// Sends `POST /site` to one member. The answer or failure arrives within two seconds.
    async fn tell_site(&self, api_url: &str, message: &SiteMessage) -> Result<SiteMessage, String>;

    /// Sends the message as [`Self::tell_site`] does, and returns the code of a refusal, too.
    async fn exchange_with_site(&self, api_url: &str, message: &SiteMessage) -> Result<SiteMessage, RequestRefusal> {
        Ok(self.tell_site(api_url, message).await?)
    }
}

/// The settings that result from the local files and the dynamic configuration.
#[derive(Clone, Debug)]
pub struct EffectiveConfig {
    /// The cluster-wide settings.
    pub settings: Dynamic,
    /// The server's settings. `None`: they are invalid, and the old ones stay in force.
    pub postgres: Option<Arc<PostgresConfig>>,
    /// The member's name, addresses and local options.
    pub node: NodeConfig,
    /// Problems in the documents, for the log.
    pub warnings: Vec<String>,
}

/// What a reload reads again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReloadScope {
    /// The files that the configuration names: secrets, certificates and keys. A change that an operator has begun in
    /// the configuration itself does not take effect.
    NamedFiles,
    /// The configuration and the files that it names.
    All,
}

/// The local configuration files, which are combined with the dynamic configuration.
pub trait ConfigSource: Send + Sync {
    /// Combines both. Settings that are invalid in `dynamic` keep their value from `before`.
    fn effective(&self, dynamic: &Map<String, Value>, before: &Dynamic) -> EffectiveConfig;

    /// Reads the local files again. `Ok(false)`: nothing changed. If a file is unreadable or invalid, the old settings
    /// stay in force. `None`: a disk does not answer; [`Self::finished_reload`] returns the outcome later.
    fn reload(&self, scope: ReloadScope) -> Option<Result<bool, String>>;

    /// The outcome of a reload for which the loop has not waited. Each is returned once.
    fn finished_reload(&self) -> Option<Result<bool, String>>;

    /// Stores a copy of the dynamic configuration in the data directory, for a start without the DCS. `false`: it was
    /// not stored, for example because there are no data yet.
    fn cache_dynamic(&self, dynamic: &Map<String, Value>) -> bool;

    /// The dynamic configuration that came with the data, if they were just restored from a backup of this cluster.
    fn restored_dynamic(&self) -> Option<Map<String, Value>> {
        None
    }

    /// Stores the failsafe term of this primary for the next agent. `None` deletes it, because the DCS has answered
    /// again. `false`: a disk does not answer, so this will be done later.
    fn store_failsafe_term(&self, term: Option<&FailsafeTerm>) -> bool;

    /// Stores the members' addresses in the data directory, for a start without the DCS. `false`: they were not
    /// stored, as in [`Self::cache_dynamic`].
    fn store_member_urls(&self, addresses: &MemberUrls) -> bool;

    /// Notes in the data directory that this member has left the cluster, so that the agent does not start again.
    fn note_departure(&self);
}

/// All interfaces of the loop.
#[derive(Clone)]
pub struct Ports {
    /// The DCS.
    pub dcs: Arc<dyn Leadership>,
    /// The local server.
    pub postgres: Arc<dyn Postgres>,
    /// The other members.
    pub peers: Arc<dyn Peers>,
    /// The local configuration.
    pub config_source: Arc<dyn ConfigSource>,
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// The runtime for everything that takes longer than a step of a cycle.
    pub helpers: Handle,
}
