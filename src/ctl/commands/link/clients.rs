//! The applications during a cut-over: their poolers, and the program of `--then`.

use std::cell::Cell;
use std::process::Stdio;
use std::time::Duration;

use async_trait::async_trait;
use tokio::process::Command;
use tokio::time::timeout;

use super::options::CutoverOptions;
use crate::change::cluster_session::ClusterSession;
use crate::change::pooler::{PausedPoolers, PoolerArgs, Poolers};
use crate::{CtlError, Ui};
use pgherd_cluster::ClusterView;
use pgherd_config::backup::CommandTemplate;
use pgherd_link::ports::Clients;
use pgherd_link::{LinkError, Reopening};

/// The time limit of `--then`. Together with the cut-over's limit for its decision, it is within that of a pause.
const THEN_LIMIT: Duration = Duration::from_secs(15);

pub(super) struct CutoverClients<'a> {
    session: &'a ClusterSession<'a>,
    poolers: &'a PoolerArgs,
    /// The words of `--then`.
    then: Vec<String>,
    paused: Cell<Option<PausedPoolers<'a>>>,
}

impl<'a> CutoverClients<'a> {
    pub(super) fn new(session: &'a ClusterSession<'a>, options: &'a CutoverOptions) -> Result<Self, CtlError> {
        Ok(Self { session, poolers: &options.poolers, then: then_words(session, options)?, paused: Cell::new(None) })
    }

    async fn poolers(&self, target: &ClusterView) -> Result<Poolers<'a>, CtlError> {
        Poolers::find_anywhere(self.session, &self.poolers.addresses(target)).await
    }
}

#[async_trait(?Send)]
impl Clients for CutoverClients<'_> {
    async fn check(&self, target: &ClusterView) -> Result<(), LinkError> {
        Ok(self.poolers(target).await.map(drop)?)
    }

    async fn pause(&self, target: &ClusterView, reopening: Reopening) -> Result<(), LinkError> {
        self.paused.set(Some(self.poolers(target).await?.reopening(reopening).pause(self.session).await?));
        Ok(())
    }

    async fn redirect(&self) -> Result<(), String> {
        run_then(self.session.context().ui, &self.then).await
    }

    async fn resume(&self) -> (Duration, Result<(), String>) {
        let Some(paused) = self.paused.take() else { return (Duration::ZERO, Ok(())) };
        paused.resume_now().await
    }
}

/// The words of `--then`. Fails now if its program is missing, before clients depend on it.
fn then_words(session: &ClusterSession<'_>, options: &CutoverOptions) -> Result<Vec<String>, CtlError> {
    let Some(text) = &options.then else { return Ok(Vec::new()) };
    let words = CommandTemplate::read(text, &[]).and_then(|template| template.words(&[]));
    let words = words.map_err(|why| CtlError::usage(format!("--then: {why}")))?;
    let name = words.first().map_or("", String::as_str);
    let path = if name.contains('/') { Some(name.into()) } else { session.context().program(name) };
    match path.is_some_and(|path| path.is_file() && nix::unistd::access(&path, nix::unistd::AccessFlags::X_OK).is_ok())
    {
        true => Ok(words),
        false => Err(CtlError::usage(format!("--then: {name} is no program")).next("check its path and its mode")),
    }
}

/// Its output goes to stderr through a file. A daemon would keep a pipe open, and a closed pipe ends the program.
async fn run_then(ui: &Ui, words: &[String]) -> Result<(), String> {
    let Some((program, args)) = words.split_first() else { return Ok(()) };
    // The clients need the program more than the operator needs its output.
    let file = tempfile::NamedTempFile::new().ok();
    let output = || file.as_ref().and_then(|it| it.as_file().try_clone().ok()).map_or_else(Stdio::null, Stdio::from);
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null()).stdout(output()).stderr(output()).kill_on_drop(true);
    let ended = timeout(THEN_LIMIT, command.status()).await;
    if let Some(printed) = file.and_then(|file| std::fs::read(file).ok()).filter(|printed| !printed.is_empty()) {
        let _ = ui.verbatim(String::from_utf8_lossy(&printed).trim_end());
    }
    match ended {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(format!("{program} has ended with {status}")),
        Ok(Err(error)) => Err(format!("{program} cannot be run: {error}")),
        Err(_) => Err(format!("{program} was killed after {} s", THEN_LIMIT.as_secs())),
    }
}
