//! Requests to etcd: the list of its servers, and the keys of the hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::path::PathBuf;
use std::time::Duration;

use etcd_client::{
    AlarmAction, AlarmOptions, AlarmType, Channel, Client, CompactionOptions, Compare, CompareOp, GetOptions,
    MemberAddOptions, PutOptions, ResponseHeader, Txn, TxnOp,
};
use futures::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::version::EtcdVersion;
use pgherd_cluster::rotation::{ArbiterOrder, ServiceReport};
use pgherd_dcs::divergence::Applied;
use pgherd_dcs::etcd_channel;
use pgherd_io::failure::causes;
use pgherd_io::tls::{self, Identity, Trust};

/// Time limit for each request.
const LIMIT: Duration = Duration::from_secs(2);

/// Time limit for a server to write its data anew.
const REWRITE_LIMIT: Duration = Duration::from_secs(60);

/// How long the key of a host that waits outlives its service, in seconds.
const WAITING_TTL: i64 = 10;

/// How long a host may take to restart its server, in seconds.
const TURN_TTL: i64 = 60;

const PREFIX: &str = "/pgherd/";
const HOSTS: &str = "/pgherd/hosts/";
const WAITING: &str = "/pgherd/waiting/";
const PROBLEMS: &str = "/pgherd/problems/";
const GENERATION: &str = "/pgherd/generation";
const TURN: &str = "/pgherd/turn";
const ROTATION: &str = "/pgherd/rotation";
const ROTATING: &str = "/pgherd/rotating/";

/// How long the order of a rotation outlives an agent that has not ended it, in seconds.
const ROTATION_TTL: i64 = 600;

/// The key of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HostKey {
    pub(super) name: String,
    pub(super) peer_url: String,
    pub(super) client_url: String,
}

/// A server in etcd's list.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct EtcdMember {
    pub(super) id: u64,
    /// Empty until it has started for the first time.
    pub(super) name: String,
    pub(super) peer_urls: Vec<String>,
    pub(super) client_urls: Vec<String>,
    pub(super) is_learner: bool,
}

impl From<&etcd_client::Member> for EtcdMember {
    fn from(member: &etcd_client::Member) -> Self {
        Self {
            id: member.id(),
            name: member.name().to_owned(),
            peer_urls: member.peer_urls().to_vec(),
            client_urls: member.client_urls().to_vec(),
            is_learner: member.is_learner(),
        }
    }
}

/// The client URLs of the servers that vote, sorted.
pub(super) fn voter_urls(members: &[EtcdMember]) -> Vec<String> {
    let voters = members.iter().filter(|member| !member.is_learner);
    let mut urls: Vec<String> = voters.flat_map(|member| member.client_urls.clone()).collect();
    urls.sort();
    urls
}

/// The state that a majority of the voters has.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct View {
    /// The ID of the etcd cluster.
    pub(super) cluster: u64,
    /// See [`pgherd_config::etcd_servers::ServerList`].
    pub(super) generation: u64,
    pub(super) members: Vec<EtcdMember>,
    pub(super) hosts: BTreeMap<String, HostKey>,
    pub(super) waiting: BTreeSet<String>,
    /// By host: what its service reports as an obstacle.
    pub(super) problems: BTreeMap<String, String>,
    /// Set during `rotate authority`.
    pub(super) rotation: Option<ArbiterOrder>,
    /// By host: what its service reports then.
    pub(super) rotating: BTreeMap<String, ServiceReport>,
    /// The URL of the server that has answered.
    pub(super) source: String,
}

/// The state of one server.
pub(super) struct ServerStatus {
    pub(super) id: u64,
    /// 0: it knows none.
    pub(super) leader: u64,
    pub(super) is_learner: bool,
    /// etcd accepts no writes, because a server has used up its space.
    pub(super) is_full: bool,
    pub(super) version: Option<EtcdVersion>,
    pub(super) applied: Option<Applied>,
}

impl View {
    /// The server at this URL for peers.
    pub(super) fn member_at(&self, peer_url: &str) -> Option<&EtcdMember> {
        self.members.iter().find(|member| member.peer_urls.iter().any(|url| url == peer_url))
    }

    /// The host of a server.
    pub(super) fn host_of(&self, member: &EtcdMember) -> Option<&HostKey> {
        self.hosts.values().find(|host| member.peer_urls.contains(&host.peer_url))
    }
}

/// The files with which a client connects.
#[derive(Clone)]
pub(super) struct ClientFiles {
    pub(super) ca: PathBuf,
    pub(super) cert: PathBuf,
    pub(super) key: PathBuf,
}

impl ClientFiles {
    fn with<T>(&self, read: impl FnOnce(Trust<'_>, Option<Identity<'_>>) -> T) -> T {
        let [ca, cert, key] = [&self.ca, &self.cert, &self.key].map(|path| path.to_string_lossy());
        read(Trust::File(&ca), Some(Identity { cert: &cert, key: Some(&key), password: None }))
    }
}

/// Connections to the servers.
pub(super) struct Connections {
    files: ClientFiles,
    connections: Mutex<BTreeMap<String, Client>>,
}

impl Connections {
    pub(super) fn new(files: ClientFiles) -> Self {
        Self { files, connections: Mutex::default() }
    }

    /// Fails if this user cannot read or use the certificates.
    pub(super) fn check_files(&self) -> Result<(), String> {
        self.files.with(tls::client_config).map(drop).map_err(|error| error.to_string())
    }

    /// Reads the certificates again for each new connection, because they are renewed while the service runs.
    async fn connect(&self, url: &str) -> Result<Client, String> {
        let tls = self.files.with(tls::client_config).map_err(|error| error.to_string())?;
        Client::from_channel(Channel::Tonic(etcd_channel(url, tls, LIMIT)?), None)
            .await
            .map_err(|error| format!("{url}: {error}"))
    }

    /// Sends a request to this server.
    async fn ask<T>(
        &self,
        url: &str,
        request: impl AsyncFnOnce(&mut Client) -> Result<T, etcd_client::Error>,
    ) -> Result<T, String> {
        self.ask_within(LIMIT, url, request).await
    }

    async fn ask_within<T>(
        &self,
        limit: Duration,
        url: &str,
        request: impl AsyncFnOnce(&mut Client) -> Result<T, etcd_client::Error>,
    ) -> Result<T, String> {
        let known = self.connections.lock().get(url).cloned();
        let mut client = match known {
            Some(client) => client,
            None => self.connect(url).await?,
        };
        let answer = match timeout(limit, request(&mut client)).await {
            // A status with a source is about the connection, and does not come from the server.
            Ok(Err(etcd_client::Error::GRpcStatus(status))) if status.source().is_some() => {
                Err(format!("{url}: {}", causes(&status).pop().unwrap_or_default()))
            }
            Ok(answer) => answer.map_err(|error| format!("{url}: {error}")),
            Err(_) => Err(format!("{url}: no answer within {limit:?}")),
        };
        // A failed request may mean a broken connection, or a certificate that was replaced.
        match &answer {
            Ok(_) => drop(self.connections.lock().insert(url.to_owned(), client)),
            Err(_) => drop(self.connections.lock().remove(url)),
        }
        answer
    }

    /// Reads the state from the first server that knows that of the majority. The error is that of the last server.
    pub(super) async fn view(&self, urls: &[String]) -> Result<View, String> {
        let mut problem = "no server is known".to_owned();
        for url in urls {
            match self.view_of(url).await {
                Ok(view) => return Ok(view),
                Err(error) => problem = error,
            }
        }
        Err(problem)
    }

    /// Asks all these servers at once. Returns the state of the latest generation that has a majority.
    pub(super) async fn latest_view(&self, urls: &[String]) -> Result<View, String> {
        let views = join_all(urls.iter().map(|url| self.view_of(url))).await;
        let latest = views.into_iter().max_by_key(|view| view.as_ref().ok().map(|view| view.generation));
        latest.unwrap_or_else(|| Err("no server is known".to_owned()))
    }

    async fn view_of(&self, url: &str) -> Result<View, String> {
        // The first request is answered only with a majority. After it, this server's own list is current, too.
        let (found, listed) = self
            .ask(url, async |client| {
                let found = client.get(PREFIX, Some(GetOptions::new().with_prefix())).await?;
                Ok((found, client.member_list().await?))
            })
            .await?;
        let mut view = View { source: url.to_owned(), ..View::default() };
        view.cluster = found.header().map_or(0, ResponseHeader::cluster_id);
        for pair in found.kvs() {
            let key = String::from_utf8_lossy(pair.key());
            if key == GENERATION {
                view.generation = String::from_utf8_lossy(pair.value()).parse().unwrap_or_default();
            } else if key == ROTATION {
                view.rotation = serde_json::from_slice(pair.value()).ok();
            } else if let Some(name) = key.strip_prefix(ROTATING) {
                view.rotating.extend(serde_json::from_slice(pair.value()).ok().map(|it| (name.to_owned(), it)));
            } else if let Some(name) = key.strip_prefix(WAITING) {
                view.waiting.insert(name.to_owned());
            } else if let Some(name) = key.strip_prefix(PROBLEMS) {
                view.problems.insert(name.to_owned(), String::from_utf8_lossy(pair.value()).into_owned());
            } else if let Some(name) = key.strip_prefix(HOSTS)
                && let Ok(host) = serde_json::from_slice(pair.value())
            {
                view.hosts.insert(name.to_owned(), host);
            }
        }
        view.members = listed.members().iter().map(EtcdMember::from).collect();
        Ok(view)
    }

    /// The client URLs of the voters as one server knows them, also without a majority. A learner does not answer.
    pub(super) async fn known_voters(&self, url: &str) -> Result<Vec<String>, String> {
        let listed = self.ask(url, async |client| client.member_list().await).await?;
        Ok(voter_urls(&Vec::from_iter(listed.members().iter().map(EtcdMember::from))))
    }

    /// Asks one server for its own state. A learner answers, too.
    pub(super) async fn status(&self, url: &str) -> Result<ServerStatus, String> {
        let status = self.ask(url, async |client| client.status().await).await?;
        let id = status.header().map_or(0, ResponseHeader::member_id);
        let is_full = status.errors().iter().any(|error| error.contains("NOSPACE"));
        let applied = status.header().and_then(|header| Applied::new(status.raft_applied_index(), header.revision()));
        Ok(ServerStatus {
            id,
            leader: status.leader(),
            is_learner: status.is_learner(),
            is_full,
            version: EtcdVersion::parse(status.version()),
            applied,
        })
    }

    /// Adds this host to the list of hosts.
    pub(super) async fn register(&self, url: &str, host: &HostKey) -> Result<(), String> {
        let value = serde_json::to_vec(host).unwrap_or_default();
        self.ask(url, async |client| client.put(format!("{HOSTS}{}", host.name), value, None).await).await.map(drop)
    }

    /// Tells the other hosts what keeps etcd from running as it should on this one.
    pub(super) async fn set_problem(&self, url: &str, name: &str, problem: Option<&str>) -> Result<(), String> {
        let key = format!("{PROBLEMS}{name}");
        self.ask(url, async |client| match problem {
            Some(problem) => client.put(key, problem, None).await.map(drop),
            None => client.delete(key, None).await.map(drop),
        })
        .await
    }

    /// Writes a key that ends after this number of seconds.
    async fn put_for(&self, url: &str, key: &str, value: &(impl Serialize + Sync), ttl: i64) -> Result<(), String> {
        let value = serde_json::to_vec(value).unwrap_or_default();
        self.ask(url, async |client| {
            let lease = client.lease_grant(ttl, None).await?.id();
            client.put(key, value, Some(PutOptions::new().with_lease(lease))).await.map(drop)
        })
        .await
    }

    /// Gives the services an order; `None`: withdraws it.
    pub(super) async fn order_rotation(&self, url: &str, order: Option<&ArbiterOrder>) -> Result<(), String> {
        match order {
            Some(order) => self.put_for(url, ROTATION, order, ROTATION_TTL).await,
            None => self.ask(url, async |client| client.delete(ROTATION, None).await).await.map(drop),
        }
    }

    /// The report ends soon after its service.
    pub(super) async fn report_rotation(&self, url: &str, name: &str, report: &ServiceReport) -> Result<(), String> {
        self.put_for(url, &format!("{ROTATING}{name}"), report, WAITING_TTL).await
    }

    /// How many clusters in this etcd have a member with this name.
    pub(super) async fn count_members(&self, url: &str, name: &str) -> Result<usize, String> {
        let options = GetOptions::new().with_prefix().with_keys_only();
        let found = self.ask(url, async |client| client.get("/", Some(options)).await).await?;
        Ok(found.kvs().iter().filter(|pair| pair.key().ends_with(format!("/members/{name}").as_bytes())).count())
    }

    /// Removes a host from the list of hosts.
    pub(super) async fn forget(&self, url: &str, name: &str) -> Result<(), String> {
        self.ask(url, async |client| client.delete(format!("{HOSTS}{name}"), None).await).await.map(drop)
    }

    pub(super) async fn set_generation(&self, url: &str, generation: u64) -> Result<(), String> {
        self.ask(url, async |client| client.put(GENERATION, generation.to_string(), None).await).await.map(drop)
    }

    /// Takes the right to restart a server. Returns its lease; `None`: another host has it.
    pub(super) async fn take_turn(&self, url: &str) -> Result<Option<i64>, String> {
        self.ask(url, async |client| {
            let lease = client.lease_grant(TURN_TTL, None).await?.id();
            let put = TxnOp::put(TURN, "", Some(PutOptions::new().with_lease(lease)));
            let take = Txn::new().when([Compare::version(TURN, CompareOp::Equal, 0)]).and_then([put]);
            Ok(client.txn(take).await?.succeeded().then_some(lease))
        })
        .await
    }

    pub(super) async fn revoke(&self, url: &str, lease: i64) -> Result<(), String> {
        self.ask(url, async |client| client.lease_revoke(lease).await).await.map(drop)
    }

    /// Announces that a host waits for a server. Returns the lease, to be passed to the next call.
    pub(super) async fn wait(&self, url: &str, name: &str, lease: Option<i64>) -> Result<i64, String> {
        if let Some(lease) = lease
            && self.ask(url, async |client| client.lease_keep_alive(lease).await).await.is_ok()
        {
            return Ok(lease);
        }
        let key = format!("{WAITING}{name}");
        self.ask(url, async |client| {
            let lease = client.lease_grant(WAITING_TTL, None).await?.id();
            client.put(key, "", Some(PutOptions::new().with_lease(lease))).await?;
            Ok(lease)
        })
        .await
    }

    /// Deletes the key of a host that waits, whichever lease it has.
    pub(super) async fn end_waiting(&self, url: &str, name: &str) -> Result<(), String> {
        self.ask(url, async |client| client.delete(format!("{WAITING}{name}"), None).await).await.map(drop)
    }

    /// Frees the space of old revisions in these servers, and lets etcd accept writes again. `own` is the server that
    /// leads. It is the last, because a server answers nothing while it writes its data anew.
    pub(super) async fn free_space(&self, own: &str, mut urls: Vec<&String>) -> Result<(), String> {
        let status = self.ask(own, async |client| client.status().await).await?;
        let revision = status.header().map_or(0, ResponseHeader::revision);
        let options = CompactionOptions::new().with_physical();
        let compact = self.ask_within(REWRITE_LIMIT, own, async |client| client.compact(revision, Some(options)).await);
        if let Err(problem) = compact.await
            && !problem.contains("has been compacted")
        {
            return Err(problem);
        }
        urls.sort_by_key(|url| *url == own);
        for url in urls {
            self.ask_within(REWRITE_LIMIT, url, async |client| client.defragment().await).await?;
        }
        // The alarm of a server outlasts its removal.
        let raised =
            self.ask(own, async |client| client.alarm(AlarmAction::Get, AlarmType::Nospace, None).await).await?;
        for alarm in raised.alarms() {
            let mut options = AlarmOptions::new();
            options.with_member(alarm.member_id());
            let (action, kind) = (AlarmAction::Deactivate, AlarmType::Nospace);
            self.ask(own, async |client| client.alarm(action, kind, Some(options)).await).await?;
        }
        Ok(())
    }

    /// Adds a learner.
    pub(super) async fn add(&self, url: &str, peer_url: &str) -> Result<(), String> {
        let options = MemberAddOptions::new().with_is_learner();
        self.ask(url, async |client| client.member_add([peer_url], Some(options)).await).await.map(drop)
    }

    /// Changes the URL at which the other servers reach this one.
    pub(super) async fn move_to(&self, url: &str, id: u64, peer_url: &str) -> Result<(), String> {
        self.ask(url, async |client| client.member_update(id, [peer_url.to_owned()]).await).await.map(drop)
    }

    pub(super) async fn promote(&self, url: &str, id: u64) -> Result<(), String> {
        self.ask(url, async |client| client.member_promote(id).await).await.map(drop)
    }

    pub(super) async fn remove(&self, url: &str, id: u64) -> Result<(), String> {
        self.ask(url, async |client| client.member_remove(id).await).await.map(drop)
    }

    pub(super) async fn hand_over(&self, url: &str, id: u64) -> Result<(), String> {
        self.ask(url, async |client| client.move_leader(id).await).await.map(drop)
    }
}
