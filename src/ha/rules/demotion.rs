//! A demotion in stages: stop the server, release the leader key as soon as that is safe, and leave the race to others
//! for a moment.

use std::ops::ControlFlow::Break;

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::{Step, Task};
use crate::memory::{DemoteMode, Demotion, DemotionStage};
use crate::observation::LockOutcome;
use crate::reason::Reason;
use crate::{leader_change, publish, sync};
use pgherd_cluster::{Lsn, Recovery, Role, Status, StopMode, StopProgress, as_ms};

use super::switchover::{self, ASK_AGAIN_MS, ReleaseDecision, after_the_stop};
use super::two_sites;

/// How long this member leaves a released key to the others before it starts again.
const YIELD_MS: u64 = 2_000;

/// After a switchover in quorum mode, the former leader waits only this long before it starts as a standby. If another
/// standby is lost, the candidate needs the vote of the former leader.
const VOTER_YIELD_MS: u64 = 300;

/// An immediate shutdown kills what does not end, so it takes much less time than this. A server that can neither be
/// stopped nor killed must not keep the leader key; from then on the lease's deadline, the guard and the watchdog
/// protect the cluster.
const IMMEDIATE_STOP_MS: u64 = 30_000;

/// How soon a renewal without a response is repeated.
const RENEW_AGAIN_MS: u64 = 500;

impl Context<'_> {
    /// Deletes the leader key. With `optime` the status is written first, and its slots are kept. While a promotion is
    /// in progress the server is stopped first, because it would become a primary beside the next leader.
    pub(crate) fn release(&mut self, optime: Option<Lsn>) {
        if self.instance().is_promoting && !self.is_paused() {
            return self.demote(DemoteMode::Immediate, "demotion");
        }
        sync::restore_sync(self);
        leader_change::released(self, optime);
        if optime.is_some() && self.memory.leader_change.has_archived {
            // A successor that knows where this WAL ends need not wait for the archive.
            self.step(Step::Publish(publish::member_value(self.seen, &self.memory)));
        }
        let status = optime.map(|lsn| {
            let kept = self.view().map(|view| view.status.clone()).unwrap_or_default();
            Status { optime: Some(lsn), ..kept }
        });
        self.step(Step::ReleaseLeader(status));
    }

    /// Begins a demotion. The stop is ordered as soon as no other task runs.
    pub(crate) fn demote(&mut self, mode: DemoteMode, action: &str) {
        self.info(format!("Demoting self ({})", mode.as_str()));
        leader_change::demoted(self, mode);
        self.require_divergence_check();
        self.memory.demotion = Some(Demotion {
            mode,
            action: action.to_owned(),
            stage: DemotionStage::Ordered,
            began_ms: self.now(),
            is_released: false,
            shutdown_lsn: None,
            lacking_since_ms: None,
        });
        order_stop(self);
    }
}

/// Continues the current demotion.
pub(crate) fn demotion(cx: &mut Context<'_>) -> RuleResult {
    let Some(demotion) = cx.memory.demotion.clone() else { return PASS };
    match demotion.stage {
        DemotionStage::Ordered => {
            order_stop(cx);
            // A task that hangs with its disk delays the stop, or the stop has failed and is repeated. The other
            // members must not wait for that.
            if cx.seen.task.is_some() || is_stop_overdue(cx, &demotion) {
                cx.leave_key_to_expire();
            }
            in_progress(&demotion)
        }
        DemotionStage::Stopping => stopping(cx, &demotion),
        DemotionStage::Stopped => stopped(cx, &demotion),
        DemotionStage::Yielding { until_ms } => yielding(cx, &demotion, until_ms),
    }
}

fn in_progress(demotion: &Demotion) -> RuleResult {
    Flow::end(Reason::InProgress { action: demotion.action.clone() })
}

/// Orders the stop if no other task runs; otherwise a later decision does. An immediate shutdown does not wait: the
/// signal is sent at once.
fn order_stop(cx: &mut Context<'_>) {
    let Some(demotion) = cx.memory.demotion.clone() else { return };
    let mode = match demotion.mode {
        DemoteMode::Offline
        | DemoteMode::Graceful
        | DemoteMode::Cluster
        | DemoteMode::ClusterArchiving
        | DemoteMode::Site => StopMode::Fast,
        DemoteMode::Immediate | DemoteMode::ImmediateNolock => StopMode::Immediate,
    };
    if cx.seen.task.is_some() {
        if mode == StopMode::Immediate {
            cx.step(Step::QuitNow);
        }
        return;
    }
    cx.begin(Task::Stop {
        action: demotion.action,
        mode,
        checkpoint: demotion.mode.is_switchover(),
        timeout_ms: stop_timeout(cx),
    });
    if let Some(demotion) = &mut cx.memory.demotion {
        demotion.stage = DemotionStage::Stopping;
    }
}

fn stop_timeout(cx: &Context<'_>) -> Option<u64> {
    let limit = cx.settings().primary_stop_timeout;
    let counts = !limit.is_zero() && cx.is_sync_mode();
    counts.then(|| as_ms(limit))
}

/// Whether the server can neither be stopped nor killed.
fn is_stop_overdue(cx: &Context<'_>, demotion: &Demotion) -> bool {
    demotion.mode == DemoteMode::Immediate && cx.now().saturating_sub(demotion.began_ms) > IMMEDIATE_STOP_MS
}

fn stopping(cx: &mut Context<'_>, demotion: &Demotion) -> RuleResult {
    if cx.seen.task.is_none() {
        // The stop has not started yet, or its result has not arrived.
        return in_progress(demotion);
    }
    if !cx.has_lock() || demotion.is_released {
        return in_progress(demotion);
    }
    if demotion.mode == DemoteMode::Offline {
        return in_progress(demotion);
    }
    if is_stop_overdue(cx, demotion) {
        cx.warn("the server can neither be stopped nor killed; the leader key is left to expire");
        cx.leave_key_to_expire();
        cx.step(Step::QuitNow);
        return in_progress(demotion);
    }
    match cx.renewal() {
        None => return Flow::ask("the DCS to renew the lease"),
        Some(LockOutcome::Kept) => {}
        // No more writes are possible: only the last WAL must still reach the standbys.
        Some(_) if is_checkpoint_written(cx) => return in_progress(demotion),
        // No other member can lead while the lease is valid. When it expires, the deadline ends the server.
        Some(LockOutcome::Unreachable(_)) if cx.seen.leads() => {
            cx.wake_within(RENEW_AGAIN_MS);
            return in_progress(demotion);
        }
        Some(LockOutcome::Lost | LockOutcome::Unreachable(_)) => {
            // Another member may lead now; a fast shutdown that still serves sessions must not continue.
            cx.step(Step::QuitNow);
            return in_progress(demotion);
        }
    }
    if demotion.mode == DemoteMode::Site && is_checkpoint_written(cx) && !two_sites::decide_switchover(cx) {
        give_up_sending(cx, demotion);
    }
    let progress = cx.seen.task.as_ref().and_then(|task| task.progress);
    if let (true, Some(StopProgress::ShutDown { checkpoint, previous })) = (demotion.mode.releases(), progress) {
        match switchover::lacking(cx, checkpoint) {
            None => return Flow::ask("the members whether they have the last checkpoint"),
            Some(None) => {
                cx.memory.role = Some(Role::Demoted);
                // A member that follows the other cluster must have received the checkpoint itself.
                let is_cluster = demotion.mode == DemoteMode::Cluster;
                cx.release(Some(if is_cluster { checkpoint } else { previous }));
                if let Some(demotion) = &mut cx.memory.demotion {
                    demotion.is_released = true;
                }
                return in_progress(demotion);
            }
            Some(Some(_)) => give_up_sending(cx, demotion),
        }
    }
    Flow::end(Reason::LockKeptDuring { action: demotion.action.clone() })
}

/// Whether the shutdown checkpoint is written.
fn is_checkpoint_written(cx: &Context<'_>) -> bool {
    matches!(cx.seen.task.as_ref().and_then(|task| task.progress), Some(StopProgress::ShutDown { .. }))
}

/// The server waits for standbys that do not receive its last WAL. Clients wait too, so a switchover limits that time.
/// Then the server is killed, which loses nothing after the checkpoint, and the next stage decides. When the agent ends
/// there is no limit, because the server may have WAL to archive.
fn give_up_sending(cx: &mut Context<'_>, demotion: &Demotion) {
    let now = cx.now();
    cx.wake_within(ASK_AGAIN_MS);
    let since = demotion.lacking_since_ms.unwrap_or(now);
    if let Some(demotion) = &mut cx.memory.demotion {
        demotion.lacking_since_ms = Some(since);
    }
    let limit_ms = as_ms(cx.settings().stop_limit());
    if demotion.mode.is_switchover() && !cx.seen.is_leaving && now.saturating_sub(since) >= limit_ms {
        cx.step(Step::QuitNow);
    }
}

/// The server is down: releases the leader key, or starts the next step of this kind of demotion.
fn stopped(cx: &mut Context<'_>, demotion: &Demotion) -> RuleResult {
    cx.memory.role = Some(Role::Demoted);
    if cx.seen.is_leaving && !cx.has_lock() {
        // There is no key to release, so the agent can end.
        cx.memory.demotion = None;
        return PASS;
    }
    match demotion.mode {
        DemoteMode::Offline if !cx.seen.is_leaving => {
            cx.memory.demotion = None;
            cx.memory.start.is_recovering = true;
            cx.begin(Task::Start {
                action: "starting after demotion".into(),
                recovery: Recovery::Standby(None),
                role: Role::Replica,
                timeout_ms: None,
            });
            in_progress(demotion)
        }
        DemoteMode::Site => two_sites::after_the_stop(cx, demotion),
        DemoteMode::ImmediateNolock => {
            cx.memory.demotion = None;
            PASS
        }
        DemoteMode::ClusterArchiving => {
            cx.memory.demotion = None;
            cx.begin(Task::ArchiveLast);
            in_progress(demotion)
        }
        DemoteMode::Offline | DemoteMode::Graceful | DemoteMode::Immediate | DemoteMode::Cluster => {
            if !demotion.is_released && cx.has_lock() {
                // The agent may end while the server is being stopped because the DCS did not respond.
                let is_handover = matches!(demotion.mode, DemoteMode::Offline | DemoteMode::Graceful);
                let outcome = if is_handover { after_the_stop(cx, demotion) } else { ReleaseDecision::Release(None) };
                match outcome {
                    ReleaseDecision::Flow(flow) => return Break(flow),
                    ReleaseDecision::Release(position) => cx.release(position),
                    ReleaseDecision::Lost => {}
                }
            }
            cx.memory.switchover.has_stepped_down = demotion.mode == DemoteMode::Graceful;
            let is_requested = cx.view().and_then(|view| view.failover_request()).is_some_and(|it| it.is_switchover());
            let yield_ms = if is_requested && cx.is_quorum_active() { VOTER_YIELD_MS } else { YIELD_MS };
            let until_ms = cx.now().saturating_add(yield_ms);
            if let Some(demotion) = &mut cx.memory.demotion {
                demotion.is_released = true;
                demotion.stage = DemotionStage::Yielding { until_ms };
            }
            cx.wake_within(yield_ms);
            in_progress(demotion)
        }
    }
}

/// The key is free and the others race first. A new leader ends this stage at once.
fn yielding(cx: &mut Context<'_>, demotion: &Demotion, until_ms: u64) -> RuleResult {
    if cx.other_leader().is_some() || cx.seen.is_leaving || cx.now() >= until_ms {
        cx.memory.demotion = None;
        cx.require_divergence_check();
        return PASS;
    }
    cx.wake_within(until_ms.saturating_sub(cx.now()));
    in_progress(demotion)
}
