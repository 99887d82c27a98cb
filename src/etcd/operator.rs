//! What `pgherdctl` and the agent do with the cluster's own etcd: they remove hosts, replace a server, order a
//! recovery, and reach the services during `rotate authority`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::client::{ClientFiles, Connections, HostKey, View};
use super::settings::recovery_file;
use super::version::{EtcdVersion, ProgramVersion};
use pgherd_cluster::etcd_state::{EtcdHost, EtcdSeat, EtcdState, wanted_voters};
use pgherd_cluster::member::parse_conn_url;
use pgherd_cluster::rotation::{ArbiterOrder, ServiceReport};
use pgherd_config::DcsConfig;
use pgherd_config::address::split_host_port;
use pgherd_config::backup::shell_quote;
use pgherd_config::etcd_servers::{STATE_DIRECTORY, ServerList};
use pgherd_io::distribution::Software;
use pgherd_io::tls::host_files::HostFiles;
use pgherd_io::{files, interfaces};

/// How long etcd may refuse to remove a server.
const SETTLE_LIMIT: Duration = Duration::from_secs(10);

/// What to give to `--address` if this host no longer has the address in the URL of its server.
fn new_address(url: &str) -> Option<String> {
    let (host, _) = split_host_port(url.split_once("://")?.1, 0)?;
    let old: IpAddr = host.parse().ok().filter(|address| !interfaces::is_own(*address))?;
    let similar = interfaces::addresses().into_iter().filter(|new| new.is_ipv4() == old.is_ipv4());
    Some(if let [new] = *Vec::from_iter(similar) { new.to_string() } else { "ADDRESS".to_owned() })
}

/// By host: its address, and what its service reports during a rotation.
pub type ServiceReports = BTreeMap<String, (String, Option<ServiceReport>)>;

/// The etcd servers that `pgherd etcd` runs, as this host knows them.
pub struct OwnEtcd {
    file: PathBuf,
    tls: HostFiles,
    /// The servers and hosts when the command began.
    pub list: ServerList,
    connections: Connections,
}

impl OwnEtcd {
    /// How long the service may take to begin a new generation. Each of its requests to a lost host takes seconds.
    pub const RECOVER_LIMIT: Duration = Duration::from_secs(45);

    /// `None`: the members find their DCS in another way than by `etcd3.hosts_file`.
    pub fn open(config: &DcsConfig) -> Result<Option<Self>, String> {
        let DcsConfig::Etcd3(config) = config else { return Ok(None) };
        let Some(file) = config.hosts_file.as_ref().map(PathBuf::from) else { return Ok(None) };
        let path = |path: &Option<String>| path.as_ref().map(PathBuf::from).unwrap_or_default();
        let files = ClientFiles { ca: path(&config.cacert), cert: path(&config.cert), key: path(&config.key) };
        let tls = HostFiles::beside(&files.ca);
        Ok(Some(Self { list: read(&file)?, file, tls, connections: Connections::new(files) }))
    }

    /// The state that a majority of the servers has. Hosts that had no server may have one by now.
    async fn view(&self) -> Result<View, String> {
        let others = self.list.hosts.values().filter(|url| !self.list.servers.contains(url));
        let urls: Vec<String> = self.list.servers.iter().chain(others).cloned().collect();
        self.connections.latest_view(&urls).await
    }

    /// Whether a majority of the servers agrees.
    pub async fn has_majority(&self) -> bool {
        self.view().await.is_ok()
    }

    /// Whether the servers list this host, and were not recovered since it last saw them.
    ///
    /// # Errors
    ///
    /// No majority answers.
    pub async fn counts_this_host(&self) -> Result<bool, String> {
        let view = self.view().await?;
        let is_listed = self.list.own_host.as_ref().is_some_and(|own| view.hosts.contains_key(own));
        Ok(is_listed && view.generation == self.list.generation)
    }

    /// Whether a majority says that this host was removed. If it was off at that time, its own files do not show it.
    pub async fn has_removed_this_host(&self) -> bool {
        let Some(own) = &self.list.own_host else { return false };
        self.view().await.is_ok_and(|view| !view.hosts.contains_key(own))
    }

    /// Asks each server for its own state, which needs no majority.
    ///
    /// # Errors
    ///
    /// Nothing is known, because the certificates of this host cannot be read or are not accepted.
    pub async fn state(&self) -> Result<EtcdState, String> {
        let list = &read(&self.file)?;
        self.connections.check_files()?;
        let own = list.own_host.as_ref().and_then(|name| list.hosts.get(name));
        let mut urls: Vec<&String> = own.into_iter().chain(&list.servers).chain(list.hosts.values()).collect();
        let mut seen = BTreeSet::new();
        urls.retain(|url| seen.insert(*url));
        let ask = async |url: &&String| tokio::join!(self.connections.status(url), self.connections.known_voters(url));
        let (statuses, lists): (Vec<_>, Vec<_>) = join_all(urls.iter().map(ask)).await.into_iter().unzip();
        // The file lags behind a change of the voters, so the list of a server is preferred, that of this host first.
        let voters = lists.into_iter().find_map(Result::ok).unwrap_or_else(|| list.servers.clone());
        let mut problems = statuses.iter().filter_map(|status| status.as_ref().err());
        if statuses.iter().all(Result::is_err)
            && let Some(problem) = problems.find(|problem| problem.contains("certificate"))
        {
            return Err(problem.clone());
        }
        let status = |url: &String| statuses[urls.iter().position(|asked| *asked == url)?].as_ref().ok();
        let host = |url: &String| {
            let name = list.host_of(url);
            let seat = match (voters.contains(url), list.learners.contains(name)) {
                (true, _) => EtcdSeat::Voter,
                (false, true) => EtcdSeat::Learner,
                (false, false) => EtcdSeat::Waiting,
            };
            let version = status(url).and_then(|status| status.version).map(|version| version.to_string());
            let problem = list.problems.get(name).cloned();
            EtcdHost { name: name.to_owned(), seat, answers: status(url).is_some(), version, problem }
        };
        let all: BTreeSet<&String> = list.hosts.values().chain(&voters).collect();
        let mut hosts: Vec<EtcdHost> = all.into_iter().map(host).collect();
        hosts.sort_by(|one, other| one.name.cmp(&other.name));
        let answering: Vec<String> = voters.iter().filter(|url| status(url).is_some()).cloned().collect();
        let has_leader = answering.iter().filter_map(status).any(|status| status.leader != 0);
        // A server names a lost leader for some seconds.
        let has_majority =
            has_leader && (2 * answering.len() > voters.len() || self.connections.view(&answering).await.is_ok());
        Ok(EtcdState {
            has_majority,
            hosts,
            is_full: statuses.iter().flatten().any(|status| status.is_full),
            own_host: list.own_host.clone(),
            new_address: own.and_then(|url| new_address(url)),
            has_units: self.file.starts_with(STATE_DIRECTORY),
            fleet_file: self.tls.fleet().map(|marker| shell_quote(&marker.file)),
        })
    }

    /// The hosts of the voters, and whether each one has answered.
    pub async fn voters(&self) -> Result<Vec<(String, bool)>, String> {
        Ok(self.state().await?.voters().map(|host| (host.name.clone(), host.answers)).collect())
    }

    /// Deletes the key of a host: the services of the other hosts then remove its server. `false`: the host stays,
    /// because it runs a member of another cluster.
    pub async fn remove_host(&self, name: &str) -> Result<bool, String> {
        self.remove_host_with(name, 0).await
    }

    /// The same for a host on which so many members still run that are about to leave.
    pub async fn remove_host_with(&self, name: &str, leaving: usize) -> Result<bool, String> {
        let url = self.view().await?.source;
        if self.connections.count_members(&url, name).await? > leaving {
            return Ok(false);
        }
        self.connections.forget(&url, name).await.map(|()| true)
    }

    /// Whether each server belongs to a host of the cluster, and there are not more than these hosts should have.
    pub async fn has_no_surplus(&self) -> bool {
        self.view().await.is_ok_and(|view| {
            let has_hosts = view.members.iter().all(|member| view.host_of(member).is_some());
            has_hosts && view.members.len() <= wanted_voters(view.hosts.len())
        })
    }

    /// Removes the server of a host. Its service then moves the data aside, and waits for a new one.
    pub async fn remove_server(&self, host: &str) -> Result<(), String> {
        let view = self.view().await?;
        let member = view.hosts.get(host).and_then(|host| view.member_at(&host.peer_url));
        let member = member.ok_or("it has no server any more")?;
        let other = view.members.iter().find(|other| other.id != member.id && !other.is_learner);
        let (other, url) = other.and_then(|it| Some((it, it.client_urls.first()?))).ok_or("it is the only server")?;
        if let Some(own) = member.client_urls.first()
            && self.connections.status(url).await?.leader == member.id
        {
            self.connections.hand_over(own, other.id).await?;
        }
        // etcd refuses until all servers have been connected for five seconds.
        let began = Instant::now();
        loop {
            match self.connections.remove(url, member.id).await {
                Err(problem) if problem.contains("unhealthy cluster") && began.elapsed() < SETTLE_LIMIT => {
                    sleep(SETTLE_LIMIT / 20).await;
                }
                removed => return removed,
            }
        }
    }

    /// The oldest version among the servers that answer.
    pub async fn oldest_version(&self) -> Option<String> {
        let answers = join_all(self.list.servers.iter().map(|url| self.connections.status(url))).await;
        answers.into_iter().filter_map(|answer| answer.ok()?.version).min().map(|version| version.to_string())
    }

    /// Whether the services are told to report, and what they do report.
    pub async fn rotation_reports(&self) -> Result<(bool, ServiceReports), String> {
        let mut view = self.view().await?;
        let host = |(name, host): (String, HostKey)| {
            let address = parse_conn_url(&host.client_url).map(|(address, ..)| address).unwrap_or_default();
            let report = view.rotating.remove(&name);
            (name, (address, report))
        };
        Ok((view.rotation.is_some(), view.hosts.into_iter().map(host).collect()))
    }

    /// Gives the services an order. They report until [`Self::end_rotation`].
    pub async fn order_rotation(&self, order: &ArbiterOrder) -> Result<(), String> {
        self.connections.order_rotation(&self.view().await?.source, Some(order)).await
    }

    /// Withdraws that order.
    pub async fn end_rotation(&self) -> Result<(), String> {
        self.connections.order_rotation(&self.view().await?.source, None).await
    }

    /// The number of voting servers that a majority knows.
    pub async fn count_voters(&self) -> Result<usize, String> {
        Ok(self.view().await?.members.iter().filter(|member| !member.is_learner).count())
    }

    /// Asks the service of this host to begin a new generation. The request is a file, because etcd stores nothing.
    pub fn order_recovery(&self) -> Result<(), String> {
        let path = recovery_file(&self.file);
        files::replace(&path, b"", 0o644).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Withdraws that request. `false`: the service has taken it.
    pub fn withdraw_recovery(&self) -> bool {
        fs::remove_file(recovery_file(&self.file)).is_ok()
    }

    /// Whether a server of a later generation answers.
    pub async fn is_recovered(&self) -> bool {
        let Ok(now) = read(&self.file) else { return false };
        now.generation > self.list.generation
            && self.connections.view(&now.servers).await.is_ok_and(|view| view.generation >= now.generation)
    }
}

/// Checks whether the installed etcd can join servers whose oldest one has this version; without any, whether it is
/// installed.
pub async fn check_program(oldest: Option<&str>) -> Result<(), String> {
    let installed = ProgramVersion::default().read_installed().await;
    let installed = installed.ok_or_else(|| format!("etcd is not installed; {}", Software::Etcd.advice()))?;
    installed.obstacle_to_run().map_or(Ok(()), Err)?;
    oldest.and_then(EtcdVersion::parse).and_then(|oldest| installed.obstacle_to_join(oldest)).map_or(Ok(()), Err)
}

fn read(file: &Path) -> Result<ServerList, String> {
    let text = files::read_small(file).map_err(|error| format!("{}: {error}", file.display()))?;
    Ok(ServerList::read(&text))
}
