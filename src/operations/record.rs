//! The owner's side of a run's record: its state in memory, and the copy in the DCS.
//!
//! A backup is made even while the DCS does not answer, so a failed write stops nothing; the next renewal repeats it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use super::claims;
use pgherd_cluster::operations::running::{CANCELLED, RENEWAL, Run, RunOutcome, RunState, Runs};
use pgherd_cluster::operations::step::RunStep;
use pgherd_cluster::{Operation, Operations};
use pgherd_dcs::{Dcs, DcsError, update_operations, update_runs};
use pgherd_io::clock::Clock;

/// How long a write may take.
const WRITE_LIMIT: Duration = Duration::from_secs(4);

#[doc(hidden)]
pub use self::RunStore as RecordStore;

/// Where the records of runs are kept.
#[derive(Clone)]
pub struct RunStore {
    /// That of the cluster.
    pub dcs: Arc<dyn Dcs>,
    /// For the times in the records.
    pub clock: Arc<dyn Clock>,
    /// Cancelled when the process ends. Its work is then cancelled, and its records stay open for the next one.
    pub stop: CancellationToken,
}

/// How a process has come by a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunOrigin {
    /// It has accepted the order.
    Ordered,
    /// The same, for an order that is not recorded in the DCS.
    Local,
    /// The previous agent of this member has left it open.
    Resumed,
    /// Another member has left it open. Its files are on that host, so only the postcondition is asked.
    Inherited,
}

/// Why a run was not recorded at its beginning.
#[derive(Debug)]
pub enum OpenError {
    /// This one has a claim that it needs, or its ID.
    Conflict(Box<Run>),
    /// It may go on without a record.
    Dcs(DcsError),
}

/// A run of this process.
pub struct RunRecord {
    pub(super) origin: RunOrigin,
    store: RunStore,
    state: Mutex<RunState>,
    cancellation: CancellationToken,
    /// Why `cancellation` is cancelled.
    cause: OnceLock<String>,
    /// Cancelled when the run need not wait for the request to continue.
    pub(super) go: CancellationToken,
    /// The lock for the copy beside the data directory, while the run has that claim.
    pub(super) staged_data: Mutex<Option<OwnedMutexGuard<()>>>,
    /// Another program has ended the run, or owns it.
    is_taken: AtomicBool,
    /// A write has succeeded, so the DCS has a record that others rely on.
    is_stored: AtomicBool,
    /// Keeps the writes in their order. Contains the outcome, which the DCS gets before `state`.
    writing: tokio::sync::Mutex<Option<RunOutcome>>,
}

impl RunRecord {
    /// Writes nothing yet. `hold`: see [`OrderTerms::hold`](pgherd_cluster::operations::order::OrderTerms::hold).
    pub fn new(store: RunStore, run: Run, origin: RunOrigin, hold: bool) -> Self {
        let go = CancellationToken::new();
        if !hold {
            go.cancel();
        }
        Self {
            origin,
            state: Mutex::new(RunState { run, ..RunState::default() }),
            cancellation: store.stop.child_token(),
            store,
            cause: OnceLock::new(),
            go,
            staged_data: Mutex::default(),
            is_taken: AtomicBool::new(false),
            is_stored: matches!(origin, RunOrigin::Resumed | RunOrigin::Inherited).into(),
            writing: tokio::sync::Mutex::default(),
        }
    }

    /// A copy of the present state.
    pub fn state(&self) -> RunState {
        self.state.lock().clone()
    }

    /// Reads or changes the run in memory.
    pub(super) fn with_run<T>(&self, access: impl FnOnce(&mut Run) -> T) -> T {
        access(&mut self.state.lock().run)
    }

    /// The time in seconds since the epoch.
    pub(super) fn now(&self) -> i64 {
        self.store.clock.now_ms() / 1000
    }

    /// Tells the operator what the run has begun or reached.
    pub fn step(&self, text: impl Into<String>) {
        let text = text.into();
        self.with_run(|run| {
            info!("{}: {text}", run.title());
            let after_ms = self.store.clock.now_ms().saturating_sub(run.at_ms).try_into().unwrap_or(0);
            run.steps.push(RunStep { after_ms, text });
        });
    }

    /// Sets [`RunState::report`].
    pub(super) fn report(&self, report: &impl Serialize) {
        self.state.lock().report = serde_json::json!(report);
    }

    /// Cancelled when the present phase has to end.
    pub fn cancellation(&self) -> &CancellationToken {
        &self.cancellation
    }

    /// Why no further phase may begin.
    pub(super) fn interruption(&self) -> Option<String> {
        let cause = || self.cause.get().map_or("the agent ends", String::as_str).to_owned();
        self.cancellation.is_cancelled().then(cause)
    }

    /// Ends the present phase, and lets no other begin.
    pub(super) fn interrupt(&self, cause: &str) {
        self.cause.get_or_init(|| cause.to_owned());
        self.cancellation.cancel();
    }

    /// The same for an operator. Returns why that is not possible.
    pub(super) fn cancel(&self, cause: &str) -> Result<(), String> {
        self.with_run(|run| match (&run.outcome, run.is_irreversible) {
            (Some(outcome), _) => Err(format!("it has ended: {}", outcome.text())),
            (None, true) => Err(format!("it cannot be stopped half-way: {}", run.activity)),
            (None, false) => {
                run.cancel = true;
                self.interrupt(cause);
                Ok(())
            }
        })
    }

    /// Writes the first record, in one step with the check of the claims. `is_rival`: whose claims count.
    pub async fn open(&self, is_rival: impl Fn(&Run) -> bool + Sync) -> Result<(), OpenError> {
        if self.origin == RunOrigin::Local {
            return Ok(());
        }
        let own = self.state().run;
        let mut lapsed = Vec::new();
        loop {
            let is_namesake = |run: &Run| run.serves(&own.id) && run.at_ms != own.at_ms;
            let is_in_the_way = |run: &&Run| {
                is_namesake(run)
                    || (run.id != own.id && is_rival(run) && run.holds(&own.claims) && !lapsed.contains(&run.id))
            };
            let add = |runs: &mut Runs| {
                let others = Vec::from_iter(runs.iter().filter(is_in_the_way).cloned());
                if others.is_empty() {
                    runs.put(own.clone());
                }
                others
            };
            let others = limited(update_runs(&*self.store.dcs, add)).await.map_err(OpenError::Dcs)?;
            let Some(first) = others.first().cloned() else {
                self.is_stored.store(true, Ordering::Relaxed);
                return Ok(());
            };
            lapsed.extend(others.iter().map(|run| run.id.clone()));
            let holder = match others.iter().find(|run| is_namesake(run)) {
                Some(namesake) => Some(namesake.clone()),
                // A claim counts until it is seen to have ended.
                None => claims::living_holder(&*self.store.dcs, others, &own.claims).await.unwrap_or(Some(first)),
            };
            if let Some(other) = holder {
                return Err(OpenError::Conflict(Box::new(other)));
            }
        }
    }

    /// Writes the record, and learns what others have written into it. `false`: it has to be repeated.
    pub(super) async fn write(&self) -> bool {
        if self.origin == RunOrigin::Local || self.store.stop.is_cancelled() {
            return true;
        }
        let outcome = self.writing.lock().await;
        let mut own = self.with_run(|run| {
            run.renewed_ms = self.store.clock.now_ms().max(run.renewed_ms.saturating_add(1));
            run.clone()
        });
        outcome.iter().for_each(|outcome| own.end(outcome.clone()));
        match limited(update_runs(&*self.store.dcs, |runs| merge(runs, own.clone()))).await {
            Ok(Merged::Taken) => {
                self.is_taken.store(true, Ordering::Relaxed);
                self.interrupt("its record was not renewed in time, so others have given it up");
            }
            // A refusal is no loss: the next write brings the request again.
            Ok(Merged::Cancelled) => drop(self.cancel(CANCELLED)),
            Ok(Merged::Written) => {}
            Err(error) => {
                debug!("the record of {} is not written: {error}", own.title());
                return is_denial(&error) && !self.is_stored.load(Ordering::Relaxed);
            }
        }
        self.is_stored.store(true, Ordering::Relaxed);
        true
    }

    /// Keeps the claims while this work lasts.
    pub async fn renewed_during<T>(&self, work: impl Future<Output = T>) -> T {
        let renew = async {
            loop {
                tokio::time::sleep(RENEWAL).await;
                self.write().await;
            }
        };
        tokio::select! {
            biased;
            result = work => result,
            never = renew => never,
        }
    }

    /// Writes the outcome, also into the operation's entry in the key `operations`, which is kept longer and which
    /// earlier versions read. `false`: it has to be repeated.
    pub async fn close(&self, outcome: &RunOutcome) -> bool {
        *self.writing.lock().await = Some(outcome.clone());
        let run = self.state().run;
        let is_written = self.write().await;
        // `pgherdctl` completes the entries of its own runs.
        let has_entry = run.owner.is_some() && run.actor.is_some() && self.origin != RunOrigin::Local;
        if is_written && has_entry && !self.is_taken.load(Ordering::Relaxed) && !self.store.stop.is_cancelled() {
            let outcome = outcome.recorded(self.store.clock.now_ms());
            let add = |all: &mut Operations| {
                let open = all.iter().filter(|entry| run.serves(&entry.id) && entry.outcome.is_none()).cloned();
                for entry in open.collect::<Vec<_>>() {
                    all.put(Operation { outcome: outcome.clone(), ..entry });
                }
            };
            if let Err(error) = limited(update_operations(&*self.store.dcs, add)).await {
                debug!("the outcome of {} is only in the key `runs`: {error}", run.title());
            }
        }
        is_written
    }
}

/// What the owner of a run finds when it writes.
enum Merged {
    Written,
    /// Written; an operator wants the run to end.
    Cancelled,
    /// Not written: another program has ended the run, or owns it.
    Taken,
}

fn merge(runs: &mut Runs, mut own: Run) -> Merged {
    let stored = runs.get(&own.id);
    if stored.is_some_and(|it| it.owner != own.owner || (it.outcome.is_some() && own.outcome.is_none())) {
        return Merged::Taken;
    }
    own.cancel |= stored.is_some_and(|stored| stored.cancel);
    let merged = if own.cancel { Merged::Cancelled } else { Merged::Written };
    runs.put(own);
    merged
}

/// Whether the permissions in the DCS leave the key out. Operations then work without records.
pub(super) fn is_denial(error: &DcsError) -> bool {
    matches!(error, DcsError::Denied { .. })
}

async fn limited<T>(call: impl Future<Output = Result<T, DcsError>>) -> Result<T, DcsError> {
    let late = |_| Err(DcsError::unavailable(format!("no answer within {WRITE_LIMIT:?}")));
    tokio::time::timeout(WRITE_LIMIT, call).await.unwrap_or_else(late)
}
