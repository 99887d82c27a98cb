//! After an update of etcd's program, of pgherd or of the trusted authorities, the servers restart one after the other.

use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{EtcdError, Service};
use crate::client::View;
use crate::version::EtcdVersion;
use pgherd_cluster::etcd_state::wanted_voters;
use pgherd_io::tls;
use pgherd_service::replacement::AgentProgram;

/// How long etcd's leader lets the other servers go first, so that the leadership changes only once.
const LEADER_DELAY: Duration = Duration::from_secs(15);

const DO_NOT_RESTART: &str = "do not restart this host";

/// The variable in which the service passes its turn on to its new program.
const TURN: &str = "PGHERD_ETCD_TURN";

/// The state of updates on this host.
pub(super) struct Update {
    /// The program of this service.
    own: AgentProgram,
    /// Since when a later version is installed than the one that runs.
    noticed: Option<Instant>,
    /// The lease of the key that lets this host restart its server.
    turn: Option<i64>,
}

impl Update {
    pub(super) fn new() -> Self {
        let turn = std::env::var(TURN).ok().and_then(|lease| lease.parse().ok());
        Self { own: AgentProgram::new(&CancellationToken::new()), noticed: None, turn }
    }

    /// Whether the service ends, to run its new program.
    pub(super) fn is_due(&self) -> bool {
        self.own.next().is_some()
    }

    /// Runs the new program in this process, if that is due. Otherwise, and after a failure, this returns.
    pub(super) fn run_new_program(&self) -> Result<(), EtcdError> {
        let Some(path) = self.own.next() else { return Ok(()) };
        let turn = self.turn.map(|lease| lease.to_string()).unwrap_or_default();
        Err(EtcdError::OwnProgram(Command::new(path).args(std::env::args_os().skip(1)).env(TURN, turn).exec()))
    }
}

impl Service {
    /// Stops the server if a later version is installed and the cluster can spare it. The loop then starts that
    /// version.
    pub(super) async fn update(&mut self, view: &View) -> Result<(), EtcdError> {
        if self.process.is_none() {
            if self.update.own.replaced_version().await.is_some() {
                let _ = self.update.own.restart().await;
            }
            return Ok(());
        }
        if let Some(version) = self.programs.starting {
            return self.complete_start(version, view).await;
        }
        let (Some(installed), Some(running)) = (self.programs.installed().await, self.last_version()) else {
            return Ok(());
        };
        let obstacle = self.programs.obstacle(installed, running);
        let new_pgherd = self.update.own.replaced_version().await;
        let has_new_ca = self.has_new_authorities();
        if !has_new_ca && (obstacle.is_some() || (installed <= running && new_pgherd.is_none())) {
            self.is_blocked(obstacle, DO_NOT_RESTART).await;
            self.update.noticed = None;
            return Ok(());
        }
        let waited = self.update.noticed.get_or_insert_with(Instant::now).elapsed();
        let Some((oldest, leads)) = self.versions_of_whole(view).await else { return Ok(()) };
        // With a version that must not start, the kept program does.
        let is_blocked = !(has_new_ca && obstacle.is_some() && self.kept_version().await.is_some())
            && self.is_blocked(obstacle.or_else(|| installed.obstacle(oldest)), DO_NOT_RESTART).await;
        if is_blocked || (leads && view.members.len() > 1 && waited < LEADER_DELAY) {
            return Ok(());
        }
        let Ok(Some(lease)) = self.servers.take_turn(&view.source).await else { return Ok(()) };
        // The host before this one may have stopped its server since the last look.
        if self.versions_of_whole(view).await.is_none() {
            let _ = self.servers.revoke(&view.source, lease).await;
            return Ok(());
        }
        match new_pgherd {
            Some(version) if self.update.own.restart().await.is_ok() => {
                tracing::info!("the service restarts, because a new program of pgherd is installed, {version}");
            }
            Some(_) | None if has_new_ca => {
                tracing::info!("etcd restarts, because {} has changed", self.settings.ca_file.display());
            }
            Some(_) | None => {
                tracing::info!("etcd restarts, because version {installed} is installed and {running} runs")
            }
        }
        (self.update.turn, self.update.noticed) = (Some(lease), None);
        self.stop().await;
        Ok(())
    }

    /// Whether the server trusts other authorities than its file has now. A file that would shut this host out is
    /// still being written, or is a mistake.
    fn has_new_authorities(&self) -> bool {
        let [ca, own] = [&self.settings.ca_file, &self.settings.cert_file].map(|path| path.display().to_string());
        let is_other = |text: String| self.process.as_ref().is_some_and(|process| process.authorities != text);
        std::fs::read_to_string(&ca).is_ok_and(is_other) && tls::ca_verifies(&ca, &own).unwrap_or(false)
    }

    /// When the server answers, records its version, and lets the next host restart.
    async fn complete_start(&mut self, version: EtcdVersion, view: &View) -> Result<(), EtcdError> {
        if view.source != self.settings.client_url() {
            return Ok(());
        }
        self.keep_program(version).await?;
        if let Some(lease) = self.update.turn.take() {
            // Otherwise it expires.
            let _ = self.servers.revoke(&view.source, lease).await;
        }
        Ok(())
    }

    /// The oldest version among the servers, and whether this host's leads. `None`: a server is missing or silent. A
    /// program that does not start then costs no second one.
    async fn versions_of_whole(&self, view: &View) -> Option<(EtcdVersion, bool)> {
        let voters = view.members.iter().filter(|member| !member.is_learner);
        let urls: Vec<&String> = voters.filter_map(|member| member.client_urls.first()).collect();
        if urls.len() != view.members.len() || urls.len() != wanted_voters(view.hosts.len()) {
            return None;
        }
        let answers = join_all(urls.into_iter().map(|url| self.servers.status(url))).await;
        let answers = answers.into_iter().collect::<Result<Vec<_>, _>>().ok()?;
        let own = view.member_at(&self.settings.peer_url())?.id;
        Some((answers.iter().map(|it| it.version).min()??, answers.iter().any(|it| it.leader == own)))
    }
}
