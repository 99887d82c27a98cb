//! etcd as a child process, and its data.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::time::{Instant, timeout};

use super::settings::EtcdSettings;
use pgherd_io::files;
use pgherd_postgres::processes::supervisor;

/// How long etcd has to end after SIGTERM.
const STOP_LIMIT: Duration = Duration::from_secs(10);

/// etcd's own program.
pub(super) const PROGRAM: &str = "etcd";

/// As what a server starts.
pub(super) enum StartAs {
    /// It founds a new cluster. The text distinguishes this cluster from an earlier one of the same host.
    Founder(String),
    /// It was added to a cluster. Contains names and URLs for peers of all servers.
    Joiner(Vec<(String, String)>),
    /// It has data.
    Member,
    /// It has data, and continues with them as the only server.
    Survivor,
}

/// The running server.
pub(super) struct EtcdProcess {
    child: Child,
    started: Instant,
    /// The content of the CA's file before the start. etcd reads its own certificate again, but never this file.
    pub(super) authorities: String,
}

impl EtcdProcess {
    /// Starts etcd. It ends together with this process.
    pub(super) fn start(
        program: &Path,
        settings: &EtcdSettings,
        start_as: &StartAs,
        options: &[&str],
    ) -> io::Result<Self> {
        let mut command = supervisor::command(program).unwrap_or_else(|| Command::new(program));
        command.args(arguments(settings, start_as)).args(options).process_group(0).env_remove("NOTIFY_SOCKET");
        // Variables of etcd would have priority over its defaults.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ETCD_")) {
            command.env_remove(name);
        }
        let authorities = fs::read_to_string(&settings.ca_file).unwrap_or_default();
        Ok(Self { child: command.spawn()?, started: Instant::now(), authorities })
    }

    /// Its exit status, if it has ended, and how long it has run.
    pub(super) fn ended(&mut self) -> Option<(ExitStatus, Duration)> {
        Some((self.child.try_wait().ok()??, self.started.elapsed()))
    }

    /// Stops etcd. A leader hands over before it ends.
    pub(super) async fn stop(mut self) {
        self.signal(Signal::SIGTERM);
        if timeout(STOP_LIMIT, self.child.wait()).await.is_err() {
            tracing::warn!("etcd has not stopped within {STOP_LIMIT:?} and is killed");
            self.signal(Signal::SIGKILL);
            let _ = self.child.wait().await;
        }
    }

    /// Signals etcd and the process that supervises it.
    fn signal(&self, signal: Signal) {
        if let Some(pid) = self.child.id().and_then(|id| i32::try_from(id).ok()) {
            let _ = killpg(Pid::from_raw(pid), signal);
        }
    }
}

/// etcd's settings, all as options: 3.4 knows some of them only in this form.
fn arguments(settings: &EtcdSettings, start_as: &StartAs) -> Vec<String> {
    let (client, peer) = (settings.client_url(), settings.peer_url());
    let mut arguments = vec!["--client-cert-auth".to_owned(), "--peer-client-cert-auth".to_owned()];
    let mut add = |name: &str, value: &str| arguments.push(format!("--{name}={value}"));
    add("name", &settings.name);
    add("data-dir", &data_directory(settings).display().to_string());
    add("listen-client-urls", &client);
    add("advertise-client-urls", &client);
    add("listen-peer-urls", &peer);
    add("initial-advertise-peer-urls", &peer);
    // Only a server that has run for this time removes old revisions, so hosts that often restart need a short one.
    add("auto-compaction-retention", "5m");
    add("logger", "zap");
    // The default only from 3.5 on. Without it, a server that returns deposes etcd's leader.
    add("pre-vote", "true");
    for prefix in ["", "peer-"] {
        add(&format!("{prefix}trusted-ca-file"), &settings.ca_file.display().to_string());
        add(&format!("{prefix}cert-file"), &settings.cert_file.display().to_string());
        add(&format!("{prefix}key-file"), &settings.key_file.display().to_string());
    }
    match start_as {
        StartAs::Member => {}
        StartAs::Survivor => add("force-new-cluster", "true"),
        StartAs::Founder(token) => {
            add("initial-cluster", &format!("{}={peer}", settings.name));
            add("initial-cluster-state", "new");
            add("initial-cluster-token", token);
        }
        StartAs::Joiner(servers) => {
            let servers: Vec<String> = servers.iter().map(|(name, url)| format!("{name}={url}")).collect();
            add("initial-cluster", &servers.join(","));
            add("initial-cluster-state", "existing");
        }
    }
    arguments
}

/// The directory of etcd's own data.
fn data_directory(settings: &EtcdSettings) -> PathBuf {
    settings.directory.join("data")
}

/// Whether etcd has data, with which it can start.
pub(super) fn has_data(settings: &EtcdSettings) -> bool {
    data_directory(settings).join("member/wal").is_dir()
}

/// Moves etcd's data aside. Only the data that were moved last are kept.
pub(super) fn move_data_aside(settings: &EtcdSettings) -> io::Result<()> {
    let (data, old) = (data_directory(settings), settings.directory.join("data.old"));
    if !data.exists() {
        return Ok(());
    }
    if old.exists() {
        fs::remove_dir_all(&old)?;
    }
    fs::rename(&data, &old)?;
    tracing::info!("the data of this host's former etcd server are in {}", old.display());
    files::sync_parent(&old)
}
