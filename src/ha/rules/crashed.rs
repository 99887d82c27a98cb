//! The server is down without an order: it is started in the role that the cluster has for it.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::Task;
use crate::election::failover_possible;
use crate::leader_change;
use crate::memory::{DemoteMode, RewindState};
use crate::observation::LockOutcome;
use crate::reason::Line;
use pgherd_cluster::{PostgresState, Recovery, Role, Upstream, as_ms};

use super::in_doubt::{self, CrashRecovery};

/// In maintenance mode a server that is down stays down, and its leader key is released.
pub(crate) fn down_while_paused(cx: &mut Context<'_>) -> RuleResult {
    if cx.is_alive() || !cx.is_paused() {
        return PASS;
    }
    if cx.has_lock() {
        cx.release(None);
        return Flow::end(Line::RemovedLockNotRunning);
    }
    let rewind = cx.memory.rewind;
    let can_repair = cx.instance().can_rewind || cx.seen.node.remove_on_divergence;
    let has_leader = cx.view().is_some_and(|view| !view.is_unlocked());
    // A former leader that was switched over in maintenance mode may return as a standby, and so may a data directory
    // that an operator has just had cloned.
    let has_stepped_down = (cx.memory.switchover.has_stepped_down || (rewind.is_open() && can_repair)) && has_leader;
    let may_return = rewind == RewindState::Success || cx.memory.start.is_fresh_clone || has_stepped_down;
    if !may_return {
        return Flow::end(Line::PostgresNotRunning);
    }
    PASS
}

/// Starts the server again, after a rewind or clone where it is needed.
pub(crate) fn down(cx: &mut Context<'_>) -> RuleResult {
    if cx.is_alive() {
        return PASS;
    }
    if !is_expected(cx) {
        cx.warn("Postgresql is not running.");
    }
    if let Some(view) = cx.view().filter(|_| cx.has_outdated_key()) {
        // The other members must not wait until this server has recovered.
        return super::holding_lock::release_outdated_key(cx, view);
    }
    super::two_sites::unless_stuck(cx)?;
    let relays = super::relaying::must_start(cx);
    if !relays && cx.awaits(cx.memory.start.hold_until_ms) {
        return Flow::end(Line::FailedToStart);
    }
    let mut leads = false;
    if cx.has_lock() {
        match cx.renewal() {
            None => return Flow::ask("the DCS to renew the lease"),
            Some(outcome) => leads = *outcome == LockOutcome::Kept,
        }
    }
    if leads && relays {
        return bring_back(cx);
    }
    if leads {
        crashed_leader(cx)?;
    }
    needs_crash_recovery(cx)?;
    bring_back(cx)
}

/// Whether it is expected that the server is down: after a switchover, or after a clone that was never started.
fn is_expected(cx: &Context<'_>) -> bool {
    cx.memory.start.is_fresh_clone || cx.role() == Some(Role::Demoted)
}

/// The server of the leader has crashed: restarts it, or fails over if that is faster or `primary_start_timeout` is 0.
fn crashed_leader(cx: &mut Context<'_>) -> RuleResult {
    let timeout = cx.settings().primary_start_timeout;
    if cx.in_standby_cluster() && cx.role() == Some(Role::Demoted) {
        // This member was stopped to follow the other cluster from now on.
        return PASS;
    }
    if timeout.is_zero() {
        return match failover_possible(cx, None, false) {
            None => Flow::ask("the members whether one could take over"),
            Some(true) => {
                cx.info("Primary crashed. Failing over.");
                cx.demote(DemoteMode::Immediate, "demotion");
                Flow::end(Line::StoppedToFailOver)
            }
            Some(false) => PASS,
        };
    }
    let state = cx.instance().control.as_ref().map(|control| control.cluster_state.as_str());
    let was_primary = matches!(state, Some("in production" | "in crash recovery" | "shutting down" | "shut down"));
    let crashed = cx.instance().state == Some(PostgresState::Crashed) && cx.role() == Some(Role::Primary);
    if !was_primary || !crashed || cx.instance().is_recovery_configured {
        return PASS;
    }
    if state != Some("shut down") {
        super::handing_over::after_crash(cx)?;
    }
    leader_change::crashed(cx);
    cx.memory.start.is_recovering = true;
    cx.begin(Task::Start {
        action: "starting primary after failure".into(),
        recovery: Recovery::None,
        role: Role::Primary,
        timeout_ms: Some(as_ms(timeout)),
    });
    Flow::end(Line::StartingPrimaryAfterFailure)
}

/// Runs single-user recovery once after an unclean shutdown, so that the end of WAL is known before it is compared with
/// the leader's.
fn needs_crash_recovery(cx: &mut Context<'_>) -> RuleResult {
    let instance = cx.instance();
    let state = instance.control.as_ref().map(|control| control.cluster_state.as_str());
    let unclean = matches!(state, Some("in production" | "shutting down" | "in crash recovery"));
    if !unclean || cx.memory.start.is_fresh_clone {
        return PASS;
    }
    if instance.has_backup_label {
        cx.info(
            "Skipping single-user crash recovery because backup_label exists; PostgreSQL will handle it during normal \
             startup",
        );
        return PASS;
    }
    let unlocked = cx.view().is_some_and(|view| view.is_unlocked());
    if cx.memory.start.crash_recovery_tried_ms.is_some() || !(unlocked || instance.can_rewind) {
        return PASS;
    }
    match cx.view().map_or(CrashRecovery::Allowed, |view| in_doubt::crash_recovery(cx, view)) {
        CrashRecovery::Allowed => {}
        CrashRecovery::AsStandby => return PASS,
        CrashRecovery::Undecided(result) => return result,
    }
    cx.memory.start.crash_recovery_tried_ms = Some(cx.now());
    cx.begin(Task::CrashRecovery);
    Flow::end(Line::CrashRecovery)
}

fn bring_back(cx: &mut Context<'_>) -> RuleResult {
    let in_standby_cluster = cx.in_standby_cluster();
    if cx.has_lock() && !in_standby_cluster {
        leader_change::crashed(cx);
        cx.memory.rewind = RewindState::Initial;
        start(cx, None, Role::Replica);
        return Flow::end(Line::StartingAsReadonly);
    }
    if !cx.memory.rewind.was_executed() && !cx.memory.start.is_fresh_clone {
        cx.require_divergence_check();
    }
    super::rewinding::rewinding(cx)?;
    let upstream = cx.node_to_follow();
    let (role, line) = if cx.has_lock() {
        (Role::StandbyLeader, Line::StartingAsStandbyLeader)
    } else if in_standby_cluster && cx.view().is_some_and(|view| view.is_unlocked()) {
        (Role::Replica, Line::TryingRemoteMember)
    } else {
        (Role::Replica, Line::StartingAsSecondary)
    };
    start(cx, upstream, role);
    Flow::end(line)
}

fn start(cx: &mut Context<'_>, upstream: Option<Upstream>, role: Role) {
    let action = if is_expected(cx) { "starting as a secondary" } else { "restarting after failure" };
    cx.memory.start.is_recovering = true;
    cx.begin(Task::Start { action: action.into(), recovery: Recovery::Standby(upstream), role, timeout_ms: None });
}
