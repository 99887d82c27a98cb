//! The running work and its results, as `GET /backup`, the metrics and the schedule know them.

use serde::Deserialize as _;
use tracing::warn;

use super::{Backups, now};
use pgherd_cluster::backup::{BackupRequestId, BackupWork, EndedWork, RunningWork};
use pgherd_cluster::lost_tables::RecoveredTables;
use pgherd_cluster::operations::order::Order;
use pgherd_cluster::operations::running::{RunOutcome, RunResult, RunState};
use pgherd_cluster::restore::RestoreReport;
use pgherd_ha::backup::count_failure;

/// For how many earlier requests the result is kept.
const KEPT_RESULTS: usize = 8;

fn ended(work: BackupWork, problem: Option<String>) -> EndedWork {
    EndedWork { work, request: None, at: now(), problem, way_back: None, kept: Vec::new(), recovered: None }
}

impl Backups {
    pub(crate) fn note_beginning(&self, work: BackupWork) {
        let mut state = self.state.lock();
        state.published.running = Some(RunningWork { work, since: now(), phase: None, copying: None });
        state.is_restored &= !matches!(work, BackupWork::Create(_));
    }

    pub(crate) fn note_end(&self, order: &Order, RunState { run, report, .. }: &RunState, had_turn: bool) {
        let Some(work) = order.facts().work else { return };
        let problem = run.outcome.as_ref().and_then(RunOutcome::problem);
        let is_interrupted = !run.cancel && !self.shared.leads();
        let mut state = self.state.lock();
        if had_turn {
            state.published.running = None;
        }
        if had_turn && matches!(work, BackupWork::Create(_)) {
            let before = state.published.failed.take();
            state.published.failed = problem.clone().map(|why| count_failure(before.as_ref(), now(), why, run.cancel));
            // The end of a leadership says nothing about the next attempt.
            if let Some(failed) = state.published.failed.as_mut().filter(|_| is_interrupted) {
                failed.retry_at = now();
            }
            if problem.is_some() {
                state.published.last_failure = Some(now());
            }
            state.checks.is_wal_lost = state.checks.is_wal_lost.map(|is_lost| is_lost && problem.is_some());
        }
        let replaced = RestoreReport::deserialize(report).ok().filter(|_| work == BackupWork::Restore);
        let result = run.outcome.as_ref().map(|outcome| outcome.result);
        // In this document, a restore with a problem has changed nothing, and a recovery has copied nothing.
        let is_unchanged = matches!(result, Some(RunResult::Failed | RunResult::Cancelled));
        let is_recovery = matches!(order, Order::Recover(_));
        let problem = problem.filter(|_| is_unchanged || !(is_recovery || work == BackupWork::Restore));
        if work == BackupWork::Restore && !is_unchanged {
            state.is_restored = true;
            state.read_at = None;
            self.wake.notify_one();
        }
        let RestoreReport { way_back, kept } = replaced.unwrap_or_default();
        let request = run.actor.as_ref().map(|_| BackupRequestId { accepted_ms: run.at_ms.cast_unsigned() });
        let recovered =
            RecoveredTables::deserialize(report).ok().or_else(|| is_unchanged.then(RecoveredTables::default));
        let recovered = recovered.filter(|_| is_recovery && result != Some(RunResult::Unknown));
        // Without a result, a client says that the outcome is unknown.
        if !(work == BackupWork::Restore && result == Some(RunResult::Unknown)) {
            let result = EndedWork { request, way_back, kept, recovered, ..ended(work, problem) };
            state.published.add_result(result, KEPT_RESULTS);
        }
        drop(state);
        self.publish();
    }

    /// The schedule's order was refused. It is given again in each round, so only a new reason is logged.
    pub(super) fn note_refusal(&self, work: BackupWork, why: &str) {
        let mut state = self.state.lock();
        if state.published.ended.as_ref().is_none_or(|last| last.problem.as_deref() != Some(why)) {
            warn!("{} is due, and cannot begin: {why}", work.description());
        }
        state.published.add_result(ended(work, Some(why.to_owned())), KEPT_RESULTS);
    }
}
