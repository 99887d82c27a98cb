//! The agents of a release. The hook reads their state itself, and changes it with `pgherdctl`.

use std::future::pending;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;
use tokio::process::Command;

use super::values::{ChartValues, MemberSettings};
use crate::api::login::LoginResult;
use crate::api::server_health::ServerHealth;
use crate::api::{Client, reload};
use crate::cluster::operations::order::Claim;
use crate::cluster::{ClusterView, Member};
use crate::config::OperatorConfig;
use crate::dcs::{ClusterLocation, Dcs, Timing, connect_as_operator};
use crate::io::failure::{Failure, chain};
use crate::io::secret_file;
use crate::operations::claims::holder;
use pgherd_answers::view::Mode;

/// Time limit for the response of an agent, which may ask its PostgreSQL and its disk.
const TIMEOUT: Duration = Duration::from_secs(6);

pub(super) struct Members {
    cluster: String,
    dcs: Arc<dyn Dcs>,
    client: Client,
    /// The members' settings, as files for `pgherdctl`.
    directory: TempDir,
    digest: String,
}

impl Members {
    pub(super) fn open(values: &ChartValues, settings: &MemberSettings) -> Result<Self, Failure> {
        let open = || -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
            let (files, directory) = (settings.files(), tempfile::tempdir()?);
            files.iter().try_for_each(|(name, text)| std::fs::write(directory.path().join(name), text))?;
            let (config, _) = OperatorConfig::build(&files, &std::env::vars().collect(), None, &mut |file| {
                Ok(secret_file::read(file.path.as_ref()).ok().map(|secret| secret.text))
            })?;
            let citus_group = settings.document()["citus"]["group"].as_u64().and_then(|it| it.try_into().ok());
            let place = ClusterLocation { namespace: &config.namespace, scope: &values.name, citus_group };
            Ok(Self {
                cluster: values.name.clone(),
                dcs: connect_as_operator(&config.dcs, &place, Timing::default())?,
                client: Client::new(&config.ctl, TIMEOUT)?,
                digest: reload::digest(&files),
                directory,
            })
        };
        open().map_err(|error| Failure::new("the members' settings cannot be used").because(error))
    }

    pub(super) async fn view(&self) -> Result<Arc<ClusterView>, Failure> {
        self.dcs.load().await.map_err(|error| Failure::new("the state of the cluster is not known").because(error))
    }

    fn program(&self, command: &str, args: &[&str]) -> Command {
        let mut program = Command::new("pgherdctl");
        program.arg("-c").arg(self.directory.path()).args([command, &self.cluster]).args(args);
        program.stdin(Stdio::null()).kill_on_drop(true);
        program
    }

    /// Why a command of `pgherdctl` would not begin now.
    pub(super) async fn refusal(&self, command: &str, args: &[&str]) -> Result<Option<String>, Failure> {
        let output = self.program(command, args).arg("--dry-run").output().await.map_err(cannot_run)?;
        Ok((!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).trim().to_owned()))
    }

    /// Runs a command of `pgherdctl` for this cluster. It writes to the hook's log.
    pub(super) async fn ctl(&self, command: &str, args: &[&str]) -> Result<(), Failure> {
        self.ctl_unless(command, args, pending()).await
    }

    /// Runs a command, and interrupts it as soon as `failure` has a result.
    pub(super) async fn ctl_unless(
        &self,
        command: &str,
        args: &[&str],
        failure: impl Future<Output = Failure>,
    ) -> Result<(), Failure> {
        let mut child = self.program(command, args).spawn().map_err(cannot_run)?;
        tokio::select! {
            status = child.wait() => match status.map_err(cannot_run)?.success() {
                true => Ok(()),
                false => Err(Failure::new(format!(
                    "`pgherdctl {command}` has failed, and says above why; change the values, not its options"
                ))),
            },
            failure = failure => {
                // After this signal, the command closes its record, which would keep the next one from beginning.
                if child.id().is_some_and(|id| kill(Pid::from_raw(id.cast_signed()), Signal::SIGINT).is_ok()) {
                    let _ = tokio::time::timeout(TIMEOUT, child.wait()).await;
                }
                Err(failure)
            }
        }
    }

    /// Fails while an operator or a long operation, such as a restore, needs the members as they are.
    pub(super) async fn check_idle(&self, view: &ClusterView) -> Result<(), Failure> {
        if Mode::of(view.config_document()).is_paused {
            return Err(Failure::new("in maintenance mode, a new pod starts no server: run `pgherdctl resume`"));
        }
        match holder(self.dcs.as_ref(), &[Claim::Members]).await {
            Ok(Some(run)) => Err(Failure::new(format!("{} is going on: {}", run.title(), run.advice(&self.cluster)))),
            Ok(None) => Ok(()),
            Err(error) => Err(Failure::new("it is not known whether an operation is going on").because(error)),
        }
    }

    /// Lets an agent read its files, if they have the settings of this hook. Returns why it has not done so.
    pub(super) async fn reload(&self, member: &Member) -> Result<Option<String>, Failure> {
        let (name, path) = (&member.name, reload::path(&self.digest));
        match self.client.post(member.api_url().unwrap_or_default(), &path, None).await {
            Ok(answer) if answer.is_success() => Ok(None),
            Ok(answer) if answer.status == reload::INVALID => {
                Err(Failure::new(format!("{name} refuses the settings; `kubectl logs {name}` says why")))
            }
            Ok(answer) => Ok(Some(format!("{name}: {}", answer.text))),
            Err(error) => Ok(Some(format!("{name}: {}", chain(&error)))),
        }
    }

    /// Why a standby could not connect to the leader again, or why that is not known. A stream outlives the rules and
    /// the password with which it began.
    pub(super) async fn replication_problem(&self, member: &Member) -> Option<String> {
        let why = match self.client.get_guarded(member.api_url().unwrap_or_default(), "/login?user=replication").await {
            Ok(answer) => {
                serde_json::from_str::<LoginResult>(&answer.text).map_or(Some(answer.text), |it| it.problem)?
            }
            Err(error) => chain(&error),
        };
        Some(format!("{} cannot log in to the leader for replication: {why}", member.name))
    }

    /// The state of a member's server, or why it is not known.
    pub(super) async fn health(&self, member: &Member) -> Result<ServerHealth, String> {
        let answer = self.client.get_guarded(member.api_url().unwrap_or_default(), "/server_health").await;
        let answer = answer.map_err(|error| chain(&error))?;
        serde_json::from_str(&answer.text).map_err(|_| answer.text)
    }
}

fn cannot_run(error: std::io::Error) -> Failure {
    Failure::new("pgherdctl cannot be run").because(error)
}
