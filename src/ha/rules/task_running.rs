//! A long task runs: the lease is renewed at the same time, and a primary that lost the leader key does not wait for
//! the task. A copy or rewind does not wait for a source that hangs.

use crate::backup::stall_limit;
use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::{Step, Task};
use crate::election::failover_possible;
use crate::memory::DemoteMode;
use crate::observation::LockOutcome;
use crate::reason::{Line, Reason};
use pgherd_cluster::{Role, Upstream, as_ms};

use super::empty_data_dir::offers_copies;

/// Decides while a task runs.
pub(crate) fn task_running(cx: &mut Context<'_>) -> RuleResult {
    let Some(running) = cx.seen.task.clone() else { return PASS };
    let action = running.task.action();
    if cx.has_lock() {
        match cx.renewal() {
            None => return Flow::ask("the DCS to renew the lease"),
            Some(LockOutcome::Kept) => {
                cancel_hanging_copy(cx, &running.task);
                if matches!(running.task, Task::Start { role: Role::Primary, .. }) {
                    super::handing_over::during_recovery(cx)?;
                }
                return kept(cx, &running.task, running.since_ms, action);
            }
            Some(LockOutcome::Lost | LockOutcome::Unreachable(_)) => {}
        }
    }
    if cx.memory.bootstrap.is_none() && !cx.is_paused() {
        if matches!(running.task, Task::Promote { .. }) {
            cx.step(Step::CancelTask);
            if cx.instance().is_promoting {
                // Too late to cancel: the server would become a primary beside the new leader.
                cx.demote(DemoteMode::ImmediateNolock, &action);
            }
            return Flow::end(Line::LostLeaderBeforePromote);
        }
        if cx.role() == Some(Role::Primary) && (cx.is_alive() || !works_on_stopped(&running.task)) {
            cx.info(format!("Demoting primary during {action}"));
            cx.step(Step::CancelTask);
            cx.demote(DemoteMode::ImmediateNolock, &action);
            return Flow::end(Reason::LockLostDuring { action });
        }
    }
    cancel_hanging_copy(cx, &running.task);
    if cx.view().is_some_and(|view| view.is_unlocked()) {
        cx.info("not healthy enough for leader race");
    }
    Flow::end(Reason::InProgress { action })
}

/// How long a copy or rewind may wait for a server that is not its right source any more. PostgreSQL closes its
/// connections when it is stopped, but not while it is suspended or its disk does not answer.
const LOST_SOURCE_MS: u64 = 60_000;

/// Cancels a copy or rewind that only waits for its source. A copy then begins again, from the present source; after a
/// rewind, a copy may be needed. As long as the source is the same one, a new attempt would wait, too. Besides, it may
/// be running a checkpoint, which can take long. The creation of a cluster has no limit, as in Patroni: a restore can
/// take many hours, and its operator watches it.
fn cancel_hanging_copy(cx: &mut Context<'_>, task: &Task) {
    let source = match task {
        Task::Clone { source, .. } => source.as_ref(),
        Task::Rewind { leader } => Some(leader),
        Task::Bootstrap
        | Task::PostBootstrap
        | Task::Start { .. }
        | Task::Restart { .. }
        | Task::Stop { .. }
        | Task::Promote { .. }
        | Task::CrashRecovery
        | Task::CopySlots { .. }
        | Task::ArchiveLast
        | Task::LeadRestored { .. } => return,
    };
    // In maintenance mode, no new attempt would begin.
    let Some(idle_ms) = cx.instance().copy_idle_ms.filter(|_| !cx.is_paused()) else { return };
    let has_lost_source = source.is_some_and(|source| is_source_lost(cx, task, source));
    let limit_ms = if has_lost_source { LOST_SOURCE_MS } else { as_ms(stall_limit(true)) };
    if idle_ms < limit_ms {
        return;
    }
    let why = if has_lost_source { ", and there is another source" } else { "" };
    cx.warn(format!("{} is cancelled: it has made no progress for {} s{why}", task.action(), idle_ms / 1000));
    cx.step(Step::CancelTask);
}

/// Whether a new attempt would use another source.
fn is_source_lost(cx: &Context<'_>, task: &Task, source: &Upstream) -> bool {
    let Some(name) = &source.member else {
        let is_other = |remote: Upstream| (&remote.host, remote.port) != (&source.host, source.port);
        return cx.remote_upstream().is_none_or(is_other);
    };
    let Some(view) = cx.view().filter(|view| !view.is_unlocked() && !view.has_lock(name)) else { return false };
    // Only a rewind needs the leader.
    matches!(task, Task::Rewind { .. }) || !view.member(name).is_some_and(offers_copies)
}

/// Whether the task works on a stopped server. Such a task serves no clients, and must not be interrupted: after an
/// interrupted `pg_rewind` the data may not even allow another one.
fn works_on_stopped(task: &Task) -> bool {
    matches!(task, Task::Rewind { .. } | Task::CrashRecovery | Task::Clone { .. })
}

/// The time limit of a restart that an operator requested with a timeout of zero. After a crash zero means to fail over
/// at once, but here the server is expected to return.
const RESTART_TIMEOUT_MS: u64 = 60_000;

fn kept(cx: &mut Context<'_>, task: &Task, since_ms: u64, action: String) -> RuleResult {
    let Some(downtime) = downtime(cx, task, since_ms).filter(|_| !cx.is_paused() && cx.memory.bootstrap.is_none())
    else {
        return Flow::end(Reason::LockKeptDuring { action });
    };
    let spent_ms = cx.now().saturating_sub(downtime.since_ms);
    if spent_ms < downtime.limit_ms {
        cx.wake_within(downtime.limit_ms - spent_ms);
        return Flow::end(Reason::LockKeptDuring { action });
    }
    match failover_possible(cx, None, false) {
        None => Flow::ask("the members whether one could take over"),
        Some(true) => {
            cx.info(downtime.note);
            cx.step(Step::CancelTask);
            super::unhealthy_leader::yield_leadership(cx);
            Flow::end(downtime.line)
        }
        Some(false) if matches!(task, Task::CrashRecovery | Task::Promote { .. }) => {
            Flow::end(Reason::LockKeptDuring { action })
        }
        Some(false) => Flow::end(Line::StartTimedOutButWaiting),
    }
}

/// The time without a server during a task that must start it.
struct Downtime {
    since_ms: u64,
    limit_ms: u64,
    /// The log message when a demotion begins after the limit.
    note: &'static str,
    /// The status line of this demotion.
    line: Line,
}

/// Returns `None` for a task that starts no server which accepts writes. Whether the postmaster already exists is not
/// relevant: with a disk that does not respond, the task may hang before or after that.
fn downtime(cx: &Context<'_>, task: &Task, since_ms: u64) -> Option<Downtime> {
    let configured = as_ms(cx.settings().primary_start_timeout);
    let startup = |since_ms, limit_ms| Downtime {
        since_ms,
        limit_ms,
        note: "Demoting self because primary startup is taking too long",
        line: Line::StoppedStartupTimeout,
    };
    match task {
        Task::CrashRecovery => Some(Downtime {
            since_ms,
            limit_ms: configured,
            note: "Demoting self because crash recovery is taking too long",
            line: Line::TerminatedCrashRecovery,
        }),
        Task::Promote { .. } => Some(Downtime {
            since_ms,
            limit_ms: super::unhealthy_leader::promotion_limit_ms(cx),
            note: "Demoting self because the promotion is taking too long",
            line: Line::StoppedUnableToLead,
        }),
        // A restart begins with a shutdown, which takes as long as the clients do.
        Task::Restart { timeout_ms, .. } | Task::LeadRestored { timeout_ms, .. } => {
            let limit_ms = timeout_ms.filter(|limit| *limit > 0).unwrap_or(RESTART_TIMEOUT_MS);
            cx.memory.start.since_ms.map(|since_ms| startup(since_ms, limit_ms))
        }
        // With a limit of zero a start begins only when no member could take over, or after an ordered stop: it is not
        // cancelled shortly before it succeeds.
        Task::Start { timeout_ms, .. } => Some(match timeout_ms.unwrap_or(configured) {
            0 => startup(since_ms, as_ms(cx.settings().loop_wait)),
            limit_ms => startup(since_ms, limit_ms),
        }),
        Task::Bootstrap
        | Task::PostBootstrap
        | Task::Clone { .. }
        | Task::Stop { .. }
        | Task::Rewind { .. }
        | Task::CopySlots { .. }
        | Task::ArchiveLast => None,
    }
}
