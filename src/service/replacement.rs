//! The agent runs its program file again after an update has replaced it. The process ID stays, so that no service
//! manager has to be asked.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use pgherd_postgres::processes::programs::Program;

/// How long the new program may take to print its version.
const VERSION_LIMIT: Duration = Duration::from_secs(3);

/// The program of this process, also after its file was replaced.
const RUNNING: &str = "/proc/self/exe";

/// The program file of this agent.
pub struct AgentProgram {
    /// `None`: the system does not tell it.
    path: Option<PathBuf>,
    /// SIGTERM and SIGINT cancel it.
    signalled: CancellationToken,
    /// Ends the loop, for a signal or for a restart.
    pub stop: CancellationToken,
    is_requested: AtomicBool,
}

impl AgentProgram {
    /// `signalled` is cancelled when the service is told to end.
    pub fn new(signalled: &CancellationToken) -> Self {
        let (path, stop) = (std::env::current_exe().ok(), signalled.child_token());
        Self { path, signalled: signalled.clone(), stop, is_requested: AtomicBool::new(false) }
    }

    /// The version of the file, if it is another program than the running one and works.
    pub async fn replaced_version(&self) -> Option<String> {
        let file = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        let is_replaced = file(self.path.as_ref()?)? != file(Path::new(RUNNING))?;
        if is_replaced { self.version().await.ok() } else { None }
    }

    async fn version(&self) -> Result<String, String> {
        let path = self.path.as_ref().ok_or("the agent's program file is unknown")?;
        let printed = Program::new(path).arg("--version").limit(VERSION_LIMIT).run_ok(&self.stop).await;
        let printed = printed.map_err(|error| format!("{} does not run: {error}", path.display()))?.stdout;
        let version = printed.split_whitespace().nth(1).map(str::to_owned);
        version.ok_or_else(|| format!("{} prints no version", path.display()))
    }

    /// Ends the agent as SIGTERM does, to run the file afterwards. Returns its version.
    pub async fn restart(&self) -> Result<String, String> {
        let version = self.version().await?;
        self.is_requested.store(true, Ordering::SeqCst);
        self.stop.cancel();
        Ok(version)
    }

    /// The file to run when the agent has ended. A signal in the meantime has priority.
    pub fn next(&self) -> Option<&Path> {
        self.path.as_deref().filter(|_| self.is_requested.load(Ordering::SeqCst) && !self.signalled.is_cancelled())
    }
}
