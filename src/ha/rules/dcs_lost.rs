//! The DCS does not respond: a primary must stop before its lease can have expired there, unless all other members
//! agree that it may continue.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::{Step, Task};
use crate::memory::DemoteMode;
use crate::observation::{LockOutcome, Snapshot};
use crate::reason::Line;
use crate::{failsafe, leader_change, requests};
use pgherd_cluster::{Recovery, Role};

/// Decides for as long as the DCS is unreachable.
pub(crate) fn dcs_lost(cx: &mut Context<'_>) -> RuleResult {
    let Some(why) = lost(cx) else { return PASS };
    cx.error(format!("Error communicating with DCS: {why}"));
    requests::refuse_without_dcs(cx);
    leader_change::dcs_lost(cx);
    if cx.seen.is_leaving {
        return super::leaving::stop_and_exit(cx);
    }
    super::demotion::demotion(cx)?;
    cancel_new_primary(cx);
    if cx.instance().is_promoting && cx.seen.task.is_none() && !cx.seen.leads() && !cx.is_paused() {
        cx.info("stopping the server at once: it is being promoted, but the lease has expired and the DCS is not accessible");
        cx.step(Step::QuitNow);
        cx.demote(DemoteMode::Offline, "demotion");
        return Flow::end(Line::DemotedDcsNotAccessible);
    }
    restart_elected_standby(cx)?;
    if cx.is_paused() || !cx.is_alive() || !cx.is_primary() {
        failsafe::follow_failsafe_leader(cx)?;
        return Flow::end(Line::DcsNotAccessible);
    }
    super::handing_over::with_failing_links(cx)?;
    failsafe::continue_without_dcs(cx)?;
    if let Some(running) = &cx.seen.task
        && !matches!(running.task, Task::Stop { .. })
    {
        // The stop needs the task slot.
        cx.step(Step::CancelTask);
    }
    cx.info("demoting self because DCS is not accessible and I was a leader");
    cx.demote(DemoteMode::Offline, "demotion");
    super::handing_over::without_dcs(cx);
    Flow::end(Line::DemotedDcsNotAccessible)
}

/// Cancels a start or promotion that would create a primary after the lease has expired: such a task may hang and
/// continue at any time, when another member already leads.
fn cancel_new_primary(cx: &mut Context<'_>) {
    let is_standby = cx.instance().is_recovery_configured;
    let makes_one = cx.seen.task.as_ref().is_some_and(|running| running.task.may_create_primary(is_standby));
    if makes_one && !cx.seen.leads() && !cx.is_paused() && cx.memory.bootstrap.is_none() {
        cx.info("cancelling the start of a primary: the lease has expired and the DCS is not accessible");
        cx.step(Step::CancelTask);
        cx.step(Step::QuitNow);
    }
}

/// The end of the lease stops the server of an elected member even if its promotion was not requested yet. Starts it
/// again, once, so that it serves readers like a demoted primary.
fn restart_elected_standby(cx: &mut Context<'_>) -> RuleResult {
    let is_down = !cx.is_alive() && cx.instance().is_recovery_configured && cx.seen.task.is_none();
    let was_elected = cx.memory.race.has_won && cx.memory.bootstrap.is_none() && !cx.in_standby_cluster();
    if !is_down || !was_elected || cx.is_paused() || cx.memory.start.is_recovering {
        return PASS;
    }
    cx.require_divergence_check();
    cx.memory.start.is_recovering = true;
    cx.begin(Task::Start {
        action: "starting as a secondary".into(),
        recovery: Recovery::Standby(None),
        role: Role::Replica,
        timeout_ms: None,
    });
    Flow::end(Line::DcsNotAccessible)
}

/// The error of the DCS; `None`: it is reachable.
fn lost(cx: &Context<'_>) -> Option<String> {
    let lock = |outcome: &Option<LockOutcome>| match outcome {
        Some(LockOutcome::Unreachable(why)) => Some(why.clone()),
        Some(LockOutcome::Kept | LockOutcome::Lost) | None => None,
    };
    if let Snapshot::Unreachable(why) = &cx.seen.view {
        return Some(why.clone());
    }
    let done = cx.done();
    lock(&done.renewal).or_else(|| lock(&done.acquire)).or_else(|| done.lost_write.clone())
}
