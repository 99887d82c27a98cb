//! The exclusive task: a step that takes too long for a cycle and runs beside the loop.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use pgherd_cluster::{Recovery, RewindOutcome, Role, StopMode, StopProgress, Timeline};
use pgherd_ha::{Task, TaskOutcome};
pub(crate) use pgherd_io::failure::{causes, chain};
use pgherd_io::spawn;
use pgherd_postgres::{ClonePlan, PgError, Postgres, StartPlan, StopPlan};

/// A running task.
pub(crate) struct TaskHandle {
    pub(crate) task: Task,
    pub(crate) since: Instant,
    pub(crate) cancel: CancellationToken,
    /// Becomes `true` when a stop has ended all writes of the server.
    pub(crate) has_stopped_writes: watch::Receiver<bool>,
    progress: Arc<Mutex<Option<StopProgress>>>,
    is_finished: Arc<AtomicBool>,
    handle: JoinHandle<TaskOutcome>,
}

impl TaskHandle {
    /// Starts a task on the helpers' runtime. Notifies `wake` when there is progress and when the task ends.
    pub(crate) fn begin(
        task: Task,
        postgres: Arc<dyn Postgres>,
        helpers: &Handle,
        wake: Arc<tokio::sync::Notify>,
    ) -> Self {
        let cancel = CancellationToken::new();
        let progress = Arc::new(Mutex::new(None));
        let is_finished = Arc::new(AtomicBool::new(false));
        let (stopped_writes, has_stopped_writes) = watch::channel(false);
        let handle = {
            let (task, cancel, progress) = (task.clone(), cancel.clone(), Arc::clone(&progress));
            let is_finished = Arc::clone(&is_finished);
            spawn::task_on(helpers, async move {
                let report = |step| {
                    *progress.lock() = Some(step);
                    stopped_writes.send_replace(true);
                };
                let outcome = with_progress(&task, postgres.as_ref(), &cancel, report, &wake).await;
                if matches!((&task, &outcome), (Task::Stop { .. }, TaskOutcome::Done)) {
                    stopped_writes.send_replace(true);
                }
                // Set this before notifying: the loop checks the task once when it is woken.
                is_finished.store(true, Ordering::Release);
                wake.notify_one();
                outcome
            })
        };
        Self { task, since: Instant::now(), cancel, has_stopped_writes, progress, is_finished, handle }
    }

    /// Returns how far a stop has progressed.
    pub(crate) fn progress(&self) -> Option<StopProgress> {
        *self.progress.lock()
    }

    /// Whether the task has ended.
    pub(crate) fn is_finished(&self) -> bool {
        self.is_finished.load(Ordering::Acquire) || self.handle.is_finished()
    }

    /// Waits for the end of the task and returns its outcome.
    pub(crate) async fn outcome(self) -> TaskOutcome {
        match self.handle.await {
            Ok(outcome) => outcome,
            Err(error) => TaskOutcome::Failed(format!("the task ended abnormally: {error}")),
        }
    }
}

async fn with_progress(
    task: &Task,
    postgres: &dyn Postgres,
    cancel: &CancellationToken,
    report: impl Fn(StopProgress),
    wake: &tokio::sync::Notify,
) -> TaskOutcome {
    let (sender, mut receiver) = mpsc::channel(4);
    let work = execute(task, postgres, cancel, sender);
    tokio::pin!(work);
    loop {
        tokio::select! {
            biased;
            Some(step) = receiver.recv() => {
                report(step);
                wake.notify_one();
            }
            outcome = &mut work => {
                // Keep a last progress report that arrived together with the end.
                while let Ok(step) = receiver.try_recv() {
                    report(step);
                }
                return outcome;
            }
        }
    }
}

/// The match over all tasks is exhaustive: each is one call of the port, or two in a row.
async fn execute(
    task: &Task,
    postgres: &dyn Postgres,
    cancel: &CancellationToken,
    progress: mpsc::Sender<StopProgress>,
) -> TaskOutcome {
    match task {
        Task::Bootstrap => done(postgres.bootstrap(cancel).await),
        Task::PostBootstrap => done(postgres.post_bootstrap(cancel).await),
        Task::Clone { source, basebackup_only, instead, .. } => {
            if let Some(leader) = source.as_ref().filter(|_| task.follows_upgrade()) {
                match postgres.follow_upgrade(leader, cancel).await {
                    Ok(()) => return TaskOutcome::Done,
                    Err(PgError::Cancelled) => return TaskOutcome::Cancelled,
                    Err(error) => tracing::warn!("all data are copied, because the old files cannot be used: {error}"),
                }
            }
            if task.keeps_old_data()
                && let Err(error) = postgres.keep_old_data(cancel).await
            {
                return failed(error);
            }
            if instead.is_some()
                && let Err(error) = postgres.stop(&quick_stop(StopMode::Immediate), None, cancel).await
            {
                return failed(error);
            }
            if task.sets_data_aside()
                && let Err(error) = postgres.remove_data_dir().await
            {
                return failed(error);
            }
            let plan = ClonePlan { source: source.clone(), basebackup_only: *basebackup_only };
            done(postgres.clone_from(&plan, cancel).await)
        }
        Task::Start { recovery, role, timeout_ms, .. } => {
            started(postgres.start(&start_plan(recovery, *role, *timeout_ms), cancel).await)
        }
        Task::Restart { recovery, role, timeout_ms, .. } => {
            started(postgres.restart(&start_plan(recovery, *role, *timeout_ms), cancel).await)
        }
        Task::Stop { mode, checkpoint, timeout_ms, .. } => {
            let plan =
                StopPlan { mode: *mode, checkpoint: *checkpoint, timeout: timeout_ms.map(Duration::from_millis) };
            done(postgres.stop(&plan, Some(progress), cancel).await)
        }
        Task::Promote { limit_ms, reserved_timelines } => {
            promote(postgres, Duration::from_millis(*limit_ms), reserved_timelines, cancel).await
        }
        Task::Rewind { leader } => {
            if let Err(error) = postgres.stop(&quick_stop(StopMode::Fast), None, cancel).await {
                return TaskOutcome::Rewound(RewindOutcome::SourceLost(format!(
                    "the local server did not stop: {error}"
                )));
            }
            TaskOutcome::Rewound(postgres.rewind(leader, cancel).await)
        }
        Task::CopySlots { leader, slots } => copied(postgres.copy_slots(leader, slots, cancel).await),
        Task::CrashRecovery => done(postgres.crash_recovery(cancel).await),
        Task::ArchiveLast => done(postgres.archive_last_segment(cancel).await),
        Task::LeadRestored { timeout_ms, .. } => start_on_restored_data(postgres, *timeout_ms, cancel).await,
    }
}

/// Stops the server, replaces its data with the restored copy, and starts it. If the data cannot be replaced, the
/// server starts with the old data.
async fn start_on_restored_data(
    postgres: &dyn Postgres,
    timeout_ms: Option<u64>,
    cancel: &CancellationToken,
) -> TaskOutcome {
    let plan = StopPlan { checkpoint: true, ..quick_stop(StopMode::Fast) };
    if let Err(error) = postgres.stop(&plan, None, cancel).await {
        return failed(error);
    }
    if let Err(error) = postgres.replace_data().await {
        tracing::error!("the data are not replaced: {}", chain(&error));
    }
    started(postgres.start(&start_plan(&Recovery::None, Role::Primary, timeout_ms), cancel).await)
}

async fn promote(
    postgres: &dyn Postgres,
    limit: Duration,
    reserved_timelines: &[Timeline],
    cancel: &CancellationToken,
) -> TaskOutcome {
    if !postgres.pre_promote(cancel).await {
        return if cancel.is_cancelled() { TaskOutcome::Cancelled } else { TaskOutcome::PrePromoteFailed };
    }
    if !reserved_timelines.is_empty()
        && let Err(error) = postgres.reserve_timelines(reserved_timelines).await
    {
        return failed(error);
    }
    match postgres.promote(limit, cancel).await {
        Ok(in_production) => TaskOutcome::Promoted(in_production),
        Err(error) => failed(error),
    }
}

fn quick_stop(mode: StopMode) -> StopPlan {
    StopPlan { mode, checkpoint: false, timeout: None }
}

fn start_plan(recovery: &Recovery, role: Role, timeout_ms: Option<u64>) -> StartPlan {
    StartPlan { recovery: recovery.clone(), role, timeout: timeout_ms.map(Duration::from_millis) }
}

fn done(result: Result<(), PgError>) -> TaskOutcome {
    match result {
        Ok(()) => TaskOutcome::Done,
        Err(error) => failed(error),
    }
}

fn copied(result: Result<Option<pgherd_cluster::StartOutcome>, PgError>) -> TaskOutcome {
    match result {
        Ok(Some(how)) => TaskOutcome::Started(how),
        Ok(None) => TaskOutcome::Done,
        Err(error) => failed(error),
    }
}

fn started(result: Result<pgherd_cluster::StartOutcome, PgError>) -> TaskOutcome {
    match result {
        Ok(how) => TaskOutcome::Started(how),
        Err(error) => failed(error),
    }
}

fn failed(error: PgError) -> TaskOutcome {
    match error {
        PgError::Cancelled => TaskOutcome::Cancelled,
        other => TaskOutcome::Failed(chain(&other)),
    }
}

/// Makes an error a field of a log line.
pub(crate) fn field(error: &(impl Error + 'static)) -> &(dyn Error + 'static) {
    error
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::PostgresConfig;
    use pgherd_config::fixtures::config;
    use pgherd_postgres::Server;

    /// The loop checks the task once when it is woken. A task that still seemed to run would be noticed a whole period
    /// later.
    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn a_task_is_finished_when_it_notifies_the_loop() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = directory.path().display().to_string();
        let config = PostgresConfig { data_dir, ..config(&[]) };
        let server: Arc<dyn Postgres> = Arc::new(Server::new(Arc::new(config), None));
        for _ in 0..300 {
            let wake = Arc::new(tokio::sync::Notify::new());
            let task = Task::Stop { action: "x".into(), mode: StopMode::Fast, checkpoint: false, timeout_ms: None };
            let running = TaskHandle::begin(task, Arc::clone(&server), &Handle::current(), Arc::clone(&wake));
            wake.notified().await;
            assert!(running.is_finished());
            assert_eq!(running.outcome().await, TaskOutcome::Done);
        }
    }
}
