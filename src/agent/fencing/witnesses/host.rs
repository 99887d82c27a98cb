//! The real host of the witnesses: its network, its disk and its server.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::runtime::Builder;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::config::configuration::ConfigFiles;
use pgherd_cluster::MemberName;
use pgherd_config::etcd_servers::ServerList;
use pgherd_config::{DcsConfig, GuardMode, WatchdogMode};
use pgherd_ha::witness::{DcsServers, Epoch, Message, Surroundings};
use pgherd_io::clock::since_boot;
use pgherd_io::{files, priority, random, spawn};
use pgherd_postgres::client::primary_check;
use pgherd_postgres::processes::freeze;
use pgherd_postgres::processes::process::{stop_immediately, ticks};
use pgherd_postgres::{Postgres as _, Server};

use super::udp::{DatagramKey, Udp};
use super::{WitnessHost, Witnesses};

/// The file with the fence, in the data directory.
const FENCE: &str = "pgherd.deposed";

/// No datagram is longer, in bytes.
const MAX_DATAGRAM: usize = 4096;

/// How often the port is compared with the configuration, and the surroundings are read.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// How often datagrams with a wrong signature are logged.
const COMPLAINT_INTERVAL: Duration = Duration::from_secs(60);

/// The UDP port.
#[derive(Clone)]
enum Port {
    Closed,
    Unusable,
    Open(Arc<Udp>),
}

/// This host.
pub(crate) struct OwnHost {
    files: Arc<ConfigFiles>,
    server: Arc<Server>,
    port: watch::Sender<Port>,
    surroundings: Mutex<Surroundings>,
    /// When a wrong signature was last logged.
    complained: Mutex<Option<Instant>>,
    /// The passwords for replication that are accepted, with their keys.
    keys: Mutex<Vec<(String, DatagramKey)>>,
}

impl OwnHost {
    /// The host, a random number for this agent, and the fence that the previous one has stored.
    pub(crate) fn open(files: &Arc<ConfigFiles>, server: &Arc<Server>) -> (Arc<Self>, u64, Option<Epoch>) {
        let host = Self {
            files: Arc::clone(files),
            server: Arc::clone(server),
            port: watch::Sender::new(Port::Closed),
            surroundings: Mutex::new(read_surroundings(files, server)),
            complained: Mutex::default(),
            keys: Mutex::default(),
        };
        let fence = files::read_own(&host.fence_file()).ok().and_then(|text| serde_json::from_str(&text).ok());
        let random = random::password().ok().and_then(|digits| u64::from_str_radix(digits.get(..16)?, 16).ok());
        (Arc::new(host), random.unwrap_or_else(|| ticks(since_boot())), fence)
    }

    /// Waits until the witnesses are needed, and then runs them on a thread of their own until `stop`: other work of
    /// the agent must not delay a heartbeat.
    pub(crate) async fn serve(self: Arc<Self>, witnesses: Arc<Witnesses>, stop: CancellationToken) {
        witnesses.needed().await;
        let run = move || -> std::io::Result<()> {
            priority::raise_unless_limited();
            let all = async { tokio::join!(witnesses.run(), self.keep_port_open(), self.watch_surroundings()) };
            Builder::new_current_thread().enable_all().build()?.block_on(stop.run_until_cancelled(all));
            Ok(())
        };
        let run = move || run().unwrap_or_else(|error| warn!("fast failover cannot begin: {error}"));
        if let Err(error) = std::thread::Builder::new().name("witnesses".into()).spawn(run) {
            warn!("fast failover cannot begin: {error}");
        }
    }

    /// Listens at the address of the REST API, also after a reload has changed it or an attempt has failed.
    async fn keep_port_open(&self) {
        let (mut open, mut failed) = (None, None);
        loop {
            let listen = self.files.local().restapi.listen.clone();
            if open.as_ref() != Some(&listen) {
                // The old socket may occupy the new address.
                if open.take().is_some() {
                    self.port.send_replace(Port::Closed);
                }
                match Udp::bind(listen.clone()).await {
                    Ok(udp) => {
                        self.port.send_replace(Port::Open(Arc::new(udp)));
                        (open, failed) = (Some(listen), None);
                    }
                    Err(error) => {
                        self.port.send_replace(Port::Unusable);
                        if failed.replace(listen.clone()).as_ref() != Some(&listen) {
                            warn!("fast failover: UDP at {listen}: {error}; this is tried again every second");
                        }
                    }
                }
            }
            sleep(REFRESH_INTERVAL).await;
        }
    }

    async fn watch_surroundings(&self) {
        loop {
            let (files, server) = (Arc::clone(&self.files), Arc::clone(&self.server));
            if let Ok(surroundings) = spawn::blocking(move || read_surroundings(&files, &server)).await {
                *self.surroundings.lock() = surroundings;
            }
            sleep(REFRESH_INTERVAL).await;
        }
    }

    /// Waits for an authentic message at this socket.
    async fn receive_at(&self, udp: &Udp) -> (MemberName, Message) {
        let mut buffer = [0; MAX_DATAGRAM];
        loop {
            if let Some((length, source)) = udp.receive(&mut buffer).await {
                let (me, bytes) = (&self.files.local().name, &buffer[..length]);
                match self.keys().iter().find_map(|key| key.open(me, bytes)) {
                    Some(received) => return received,
                    None => self.complain(me, bytes, source),
                }
            }
            // Datagrams of others must not keep the timers from running.
            tokio::task::yield_now().await;
        }
    }

    fn complain(&self, me: &MemberName, bytes: &[u8], source: SocketAddr) {
        let mut last = self.complained.lock();
        if last.is_none_or(|at| at.elapsed() >= COMPLAINT_INTERVAL) && DatagramKey::is_meant_for(me, bytes) {
            *last = Some(Instant::now());
            warn!(
                "fast failover: datagrams from {source} have a wrong signature; all members need the same `scope` and \
                 `postgresql.authentication.replication.password`"
            );
        }
    }

    fn fence_file(&self) -> PathBuf {
        self.server.installation().data_dir().join(FENCE)
    }

    fn password(&self) -> Option<String> {
        let config = self.server.installation().config();
        config.replication.password.as_ref().map(|secret| secret.reveal().to_owned()).filter(|text| !text.is_empty())
    }

    /// The key of the configured password, and during `rotate authority` those that other members may use.
    fn keys(&self) -> Vec<DatagramKey> {
        let Some(own) = self.password() else { return Vec::new() };
        let rotating = self.files.rotating.lock().replication.clone();
        let mut known = self.keys.lock();
        let key = |password: String| {
            let found = known.iter().find(|(of, _)| *of == password).map(|(_, key)| key.clone());
            let key = found.unwrap_or_else(|| DatagramKey::new(&self.files.local().scope, &password));
            (password, key)
        };
        *known = [own].into_iter().chain(rotating.iter().map(|it| it.reveal().to_owned())).map(key).collect();
        known.iter().map(|(_, key)| key.clone()).collect()
    }
}

/// Blocks.
fn read_surroundings(files: &ConfigFiles, server: &Server) -> Surroundings {
    let config = server.installation().config();
    let max_connections = config.parameters.get("max_connections").and_then(|text| text.parse().ok());
    Surroundings {
        dcs: read_dcs_servers(&files.local().dcs),
        cpu_limit: priority::cpu_limit(),
        max_connections: max_connections.unwrap_or_default(),
    }
}

/// The servers that the configuration names. Blocks.
fn read_dcs_servers(dcs: &DcsConfig) -> DcsServers {
    match dcs {
        DcsConfig::Etcd(etcd) | DcsConfig::Etcd3(etcd) => {
            let text = etcd.hosts_file.as_ref().and_then(|path| std::fs::read_to_string(path).ok());
            let list = ServerList::read(&text.unwrap_or_default());
            match list.own_host {
                Some(_) => DcsServers { endpoints: list.servers, is_own: true },
                None => DcsServers { endpoints: [list.servers, etcd.hosts.clone()].concat(), is_own: false },
            }
        }
        DcsConfig::ZooKeeper(zookeeper) => DcsServers { endpoints: zookeeper.hosts.clone(), is_own: false },
        DcsConfig::Consul(_) | DcsConfig::Kubernetes(_) | DcsConfig::Unsupported(_) | DcsConfig::Missing => {
            DcsServers::default()
        }
    }
}

/// Kills all processes of a server at once. Blocks.
fn kill(server: &Server) {
    let killed = stop_immediately(&server.installation().data_dir(), server.known_server(), u64::MAX, Duration::ZERO);
    if killed != (0, 0) {
        // A start in progress notices this.
        server.quit_now();
    }
}

#[async_trait]
impl WitnessHost for OwnHost {
    fn missing(&self) -> Option<&'static str> {
        let local = self.files.local();
        let lacks = [
            (local.watchdog.guard == GuardMode::Off, "the leader has no guard"),
            (local.watchdog.mode == WatchdogMode::Required, "a required watchdog cannot act in time"),
            (self.password().is_none(), "the user for replication has no password"),
            (matches!(*self.port.borrow(), Port::Unusable), "the leader cannot use its UDP port"),
        ];
        lacks.into_iter().find_map(|(applies, text)| applies.then_some(text))
    }

    fn surroundings(&self) -> Surroundings {
        self.surroundings.lock().clone()
    }

    async fn server_answers(&self, _member: &MemberName, address: (String, u16)) -> bool {
        primary_check::responds((&address.0, address.1)).await == Some(true)
    }

    fn send(&self, to: &MemberName, api_url: &str, message: &Message) {
        let bytes = self.keys().first().and_then(|key| key.seal(&self.files.local().name, to, message));
        if let (Port::Open(udp), Some(bytes)) = (&*self.port.borrow(), bytes) {
            udp.send(api_url, &bytes);
        }
    }

    async fn receive(&self) -> (MemberName, Message) {
        let mut changes = self.port.subscribe();
        loop {
            let port = changes.borrow_and_update().clone();
            let received = async {
                match &port {
                    Port::Open(udp) => self.receive_at(udp).await,
                    Port::Closed | Port::Unusable => std::future::pending().await,
                }
            };
            tokio::select! {
                received = received => return received,
                _ = changes.changed() => {}
            }
        }
    }

    async fn store_fence(&self, fence: Option<Epoch>) -> bool {
        let path = self.fence_file();
        let store = move || match &fence {
            // A file in an empty directory would prevent the copy of the data.
            Some(_) if !path.with_file_name("PG_VERSION").exists() => Ok(()),
            Some(epoch) => files::replace(&path, &serde_json::to_vec(epoch)?, 0o600),
            None if path.exists() => std::fs::remove_file(&path),
            None => Ok(()),
        };
        let stored = spawn::blocking(store).await.map_err(std::io::Error::other).flatten();
        stored.inspect_err(|error| warn!("fast failover: {FENCE} cannot be changed: {error}")).is_ok()
    }

    async fn is_server_frozen(&self) -> bool {
        let (data_dir, known) = (self.server.installation().data_dir(), self.server.known_server());
        spawn::blocking(move || freeze::is_frozen(&data_dir, known)).await.is_ok_and(|it| it == Some(true))
    }

    async fn kill_server(&self) {
        let server = Arc::clone(&self.server);
        let _ = spawn::blocking(move || kill(&server)).await;
    }
}
