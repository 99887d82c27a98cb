//! Work that takes too long for a cycle and runs beside the loop: one exclusive task, which starts, stops or rebuilds
//! the server, and background jobs that never delay it. Backups have their own worker (`backups`).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tracing::{error, info, warn};

use pgherd_config::PostgresConfig;
use pgherd_ha::{EndedTask, Task};
use pgherd_io::spawn;
use pgherd_postgres::{PgError, Postgres};

use super::task::{TaskHandle, chain, field};

/// Pause after a failed checkpoint.
const CHECKPOINT_PAUSE: Duration = Duration::from_secs(1);

/// Pause before a new WAL segment is started after a promotion. PostgreSQL writes the rest of the old segment then, and
/// commits wait for that. The pause keeps this out of the write outage.
const SWITCH_WAL_PAUSE: Duration = Duration::from_secs(1);

/// The jobs of one agent. Each wakes the loop when it ends.
pub(crate) struct Jobs {
    postgres: Arc<dyn Postgres>,
    helpers: Handle,
    wake: Arc<Notify>,
    task: Option<TaskHandle>,
    checkpoint: Option<JoinHandle<Result<(), PgError>>>,
    reconfiguration: Option<JoinHandle<()>>,
    /// The number of unfinished ones. A job wakes the loop before its handle says that it has ended.
    reconfigurations: Arc<AtomicUsize>,
}

impl Jobs {
    pub(crate) fn new(postgres: Arc<dyn Postgres>, helpers: Handle, wake: Arc<Notify>) -> Self {
        Self {
            postgres,
            helpers,
            wake,
            task: None,
            checkpoint: None,
            reconfiguration: None,
            reconfigurations: Arc::default(),
        }
    }

    /// The exclusive task, if one is running.
    pub(crate) fn task(&self) -> Option<&TaskHandle> {
        self.task.as_ref()
    }

    /// Starts the exclusive task. Must not be called while one is running.
    pub(crate) fn begin(&mut self, task: &Task) {
        let (postgres, wake) = (Arc::clone(&self.postgres), Arc::clone(&self.wake));
        self.task = Some(TaskHandle::begin(task.clone(), postgres, &self.helpers, wake));
    }

    /// Cancels the exclusive task.
    pub(crate) fn cancel_task(&self) {
        if let Some(running) = &self.task {
            running.cancel.cancel();
        }
    }

    /// Returns the outcome of the exclusive task if it has ended.
    pub(crate) async fn ended_task(&mut self) -> Option<EndedTask> {
        let running = self.task.take_if(|running| running.is_finished())?;
        let (task, progress) = (running.task.clone(), running.progress());
        Some(EndedTask { task, outcome: running.outcome().await, progress })
    }

    /// Starts a checkpoint.
    pub(crate) fn checkpoint(&mut self) {
        let (postgres, wake) = (Arc::clone(&self.postgres), Arc::clone(&self.wake));
        self.checkpoint = Some(spawn::task_on(&self.helpers, async move {
            let result = postgres.checkpoint().await;
            if result.is_err() {
                // The loop orders the next checkpoint as soon as it is woken.
                tokio::time::sleep(CHECKPOINT_PAUSE).await;
            }
            wake.notify_one();
            result
        }));
    }

    /// Whether a checkpoint has failed since the last call.
    pub(crate) async fn has_checkpoint_failed(&mut self) -> bool {
        let Some(ended) = self.checkpoint.take_if(|checkpoint| checkpoint.is_finished()) else { return false };
        let why = match ended.await {
            Ok(Ok(())) => return false,
            Ok(Err(error)) => chain(&error),
            Err(error) => chain(&error),
        };
        warn!("checkpoint after the promotion failed: {why}");
        true
    }

    /// Starts a new WAL segment after a promotion. The loop does not depend on the result.
    pub(crate) fn switch_wal(&self) {
        let postgres = Arc::clone(&self.postgres);
        spawn::task_on(&self.helpers, async move {
            tokio::time::sleep(SWITCH_WAL_PAUSE).await;
            match postgres.switch_wal().await {
                Ok(()) => info!("started a new WAL segment after the promotion"),
                Err(error) => warn!(
                    "no new WAL segment was started after the promotion; a server that has an incomplete WAL record \
                     cannot stream until the present segment is full: {}",
                    chain(&error)
                ),
            }
        });
    }

    /// Whether a new configuration is on its way to the server.
    pub(crate) fn is_reconfiguring(&self) -> bool {
        self.reconfigurations.load(Ordering::Acquire) > 0
    }

    /// Applies a new configuration to the server, after any earlier one has been applied.
    pub(crate) fn reconfigure(&mut self, config: Arc<PostgresConfig>, force: bool) {
        let (postgres, wake) = (Arc::clone(&self.postgres), Arc::clone(&self.wake));
        let earlier = self.reconfiguration.take();
        let unfinished = Arc::clone(&self.reconfigurations);
        unfinished.fetch_add(1, Ordering::AcqRel);
        self.reconfiguration = Some(spawn::task_on(&self.helpers, async move {
            if let Some(earlier) = earlier {
                let _ = earlier.await;
            }
            if let Err(error) = postgres.configure(config, force).await {
                error!(error = field(&error), "the PostgreSQL configuration was not applied");
            }
            unfinished.fetch_sub(1, Ordering::AcqRel);
            wake.notify_one();
        }));
    }
}
