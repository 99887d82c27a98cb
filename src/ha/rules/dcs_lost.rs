//! The DCS does not respond: a primary must stop before its lease can have expired there, unless all other members
//! agree that it may continue. Until then it tries the DCS again, unless it is cut off from its standbys, too.

use std::collections::BTreeMap;

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::{Step, Task};
use crate::memory::DemoteMode;
use crate::observation::{LockOutcome, Snapshot};
use crate::reason::Line;
use crate::{failsafe, leader_change, requests};
use pgherd_cluster::{Lsn, PeerAnswer, Recovery, Role};

/// The pause before a leader tries the DCS again.
const RETRY_PAUSE_MS: u64 = 200;

/// The least time that is worth another attempt, with that pause.
const RETRY_MS: u64 = 1_000;

/// Decides for as long as the DCS is unreachable.
pub(crate) fn dcs_lost(cx: &mut Context<'_>) -> RuleResult {
    if cx.done().renewal == Some(LockOutcome::Kept) || !cx.seen.leads() {
        cx.memory.leader_health.awaits_dcs = false;
    }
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
    // Members that have refused are not asked again: a silent one would use up the time for the shutdown.
    if !cx.memory.leader_health.awaits_dcs {
        failsafe::continue_without_dcs(cx)?;
    }
    try_again(cx)?;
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

/// Lets the primary go on while its lease leaves time for another attempt. No other member can lead before the lease
/// ends, so an earlier stop only lengthens the outage, or causes one: the DCS may just be electing a leader of its own.
/// But the rows of a primary that reaches no standby would be lost, so that one stops at once.
fn try_again(cx: &mut Context<'_>) -> RuleResult {
    let has_time = cx.seen.awaits_dcs_until_ms.is_some_and(|until| cx.now().saturating_add(RETRY_MS) <= until);
    let Some(own) = cx.position().filter(|_| has_time && cx.seen.leads()) else { return PASS };
    let others = cx.memory.cluster.members.values().filter(|member| member.name != *cx.me());
    let others = BTreeMap::from_iter(others.filter_map(|it| Some((it.name.clone(), it.api_url()?.to_owned()))));
    if !others.is_empty() {
        let Some(answers) = cx.ask(others) else { return Flow::ask("the members whether they still receive our WAL") };
        let limit = cx.settings().maximum_lag_on_failover_bytes;
        let is_primary = |answer: &PeerAnswer| matches!(answer, PeerAnswer::Answered { in_recovery: false, .. });
        let is_close = |position: &Lsn| own.bytes_since(*position) <= limit;
        let keeps_up = |it: &PeerAnswer| matches!(it, PeerAnswer::Answered { position, .. } if is_close(position));
        if answers.values().any(is_primary) || !answers.values().any(keeps_up) {
            return PASS;
        }
    }
    cx.memory.leader_health.awaits_dcs = true;
    cx.wake_within(RETRY_PAUSE_MS);
    Flow::end(Line::ContinueWhileLeaseRuns)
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
