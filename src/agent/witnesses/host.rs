//! The real host of the witnesses: its network, its disk and its server.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macro_rules_attribute::apply;
use parking_lot::Mutex;
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::agent::configuration::ConfigFiles;
use crate::cluster::MemberName;
use crate::config::{GuardMode, WatchdogMode};
use crate::dyn_async;
use crate::ha::witness::{Epoch, Message};
use crate::io::clock::since_boot;
use crate::io::{files, random, spawn};
use crate::postgres::process::{stop_immediately, ticks};
use crate::postgres::{Postgres as _, Server, freeze};

use super::udp::{DatagramKey, Udp};
use super::{WitnessHost, Witnesses};

/// The file with the fence, in the data directory.
const FENCE: &str = "pgherd.deposed";

/// No datagram is longer, in bytes.
const MAX_DATAGRAM: usize = 4096;

/// This host.
pub(in crate::agent) struct OwnHost {
    files: Arc<ConfigFiles>,
    server: Arc<Server>,
    /// Set when the witnesses begin; `None`: the port cannot be used.
    udp: OnceLock<Option<Udp>>,
    /// The last password for replication, and its key.
    key: Mutex<Option<(String, DatagramKey)>>,
}

impl OwnHost {
    /// The host, a random number for this agent, and the fence that the previous one has stored.
    pub(in crate::agent) fn open(files: &Arc<ConfigFiles>, server: &Arc<Server>) -> (Arc<Self>, u64, Option<Epoch>) {
        let host =
            Self { files: Arc::clone(files), server: Arc::clone(server), udp: OnceLock::new(), key: Mutex::default() };
        let fence = files::read_own(&host.fence_file()).ok().and_then(|text| serde_json::from_str(&text).ok());
        let random = random::password().ok().and_then(|digits| u64::from_str_radix(digits.get(..16)?, 16).ok());
        (Arc::new(host), random.unwrap_or_else(|| ticks(since_boot())), fence)
    }

    /// Waits until the witnesses are needed, and then runs them on a thread of their own until `stop`: other work of
    /// the agent must not delay a heartbeat.
    pub(in crate::agent) async fn serve(self: Arc<Self>, witnesses: Arc<Witnesses>, stop: CancellationToken) {
        witnesses.needed().await;
        let run = move || -> std::io::Result<()> {
            Builder::new_current_thread().enable_all().build()?.block_on(async {
                let listen = self.files.local().restapi.listen.clone();
                let bound = Udp::bind(&listen).inspect_err(|error| warn!("fast failover: UDP at {listen}: {error}"));
                let _ = self.udp.set(bound.ok());
                stop.run_until_cancelled(witnesses.run()).await;
            });
            Ok(())
        };
        let run = move || run().unwrap_or_else(|error| warn!("fast failover cannot begin: {error}"));
        if let Err(error) = std::thread::Builder::new().name("witnesses".into()).spawn(run) {
            warn!("fast failover cannot begin: {error}");
        }
    }

    fn fence_file(&self) -> PathBuf {
        self.server.installation().data_dir().join(FENCE)
    }

    fn password(&self) -> Option<String> {
        let config = self.server.installation().config();
        config.replication.password.as_ref().map(|secret| secret.reveal().to_owned()).filter(|text| !text.is_empty())
    }

    fn key(&self) -> Option<DatagramKey> {
        let (password, mut last) = (self.password()?, self.key.lock());
        last.take_if(|(of, _)| *of != password);
        let derive = || (password.clone(), DatagramKey::new(&self.files.local().scope, &password));
        Some(last.get_or_insert_with(derive).1.clone())
    }
}

/// Kills all processes of a server at once. Blocks.
pub(in crate::agent) fn kill(server: &Server) {
    let killed = stop_immediately(&server.installation().data_dir(), server.known_server(), u64::MAX, Duration::ZERO);
    if killed != (0, 0) {
        // A start in progress notices this.
        server.quit_now();
    }
}

#[apply(dyn_async!)]
impl WitnessHost for OwnHost {
    fn missing(&self) -> Option<&'static str> {
        let local = self.files.local();
        let lacks = [
            (local.watchdog.guard == GuardMode::Off, "the leader has no guard"),
            (local.watchdog.mode == WatchdogMode::Required, "a required watchdog cannot act in time"),
            (self.password().is_none(), "the user for replication has no password"),
            (self.udp.get().is_some_and(Option::is_none), "the leader cannot use its UDP port"),
        ];
        lacks.into_iter().find_map(|(applies, text)| applies.then_some(text))
    }

    fn send(&self, to: &MemberName, api_url: &str, message: &Message) {
        let bytes = self.key().and_then(|key| key.seal(&self.files.local().name, to, message));
        if let (Some(Some(udp)), Some(bytes)) = (self.udp.get(), bytes) {
            udp.send(api_url, &bytes);
        }
    }

    async fn receive(&self) -> (MemberName, Message) {
        let Some(Some(udp)) = self.udp.get() else { return std::future::pending().await };
        let mut buffer = [0; MAX_DATAGRAM];
        loop {
            let length = udp.receive(&mut buffer).await.unwrap_or_default();
            if let Some(received) = self.key().and_then(|key| key.open(&self.files.local().name, &buffer[..length])) {
                return received;
            }
            // Datagrams of others must not keep the timers from running.
            tokio::task::yield_now().await;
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
