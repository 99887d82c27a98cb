//! The agent was asked to end: stop the server, let another member take over, end.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::{Step, Task};
use crate::memory::DemoteMode;
use crate::reason::{Line, Reason};
use crate::sync;
use pgherd_cluster::{DataDir, StopMode};

use super::still_needed::postpone_stop;

/// Decides while the agent is ending.
pub(crate) fn leaving(cx: &mut Context<'_>) -> RuleResult {
    if !cx.seen.is_leaving {
        return PASS;
    }
    let postponed = if cx.is_paused() { None } else { postpone_stop(cx) };
    postponed.unwrap_or_else(|| stop_and_exit(cx))
}

/// Takes the next step towards the end of the agent.
pub(super) fn stop_and_exit(cx: &mut Context<'_>) -> RuleResult {
    if cx.is_paused() {
        return exit(cx, true, "Leader key is not deleted and Postgresql is not stopped due paused state");
    }
    if cx.memory.demotion.is_some() {
        // The demotion continues; this rule decides again after it.
        super::demotion::demotion(cx)?;
    }
    if let Some(running) = &cx.seen.task {
        let action = running.task.action();
        if !matches!(running.task, Task::Stop { .. }) {
            cx.warn(format!("Cancelling long running task {action}"));
            cx.step(Step::CancelTask);
        }
        // The task may hang with its disk, and then the agent cannot end.
        cx.leave_key_to_expire();
        return Flow::end(Reason::InProgress { action });
    }
    if cx.memory.bootstrap.is_some() {
        // Another member can start a new bootstrap at once.
        return super::new_cluster::give_up(cx);
    }
    // While it is not known whether a server runs, a stop is ordered until one succeeds.
    if !cx.is_alive() && !cx.instance().is_postmaster_unknown {
        if cx.has_lock() {
            cx.release(None);
        }
        return exit(cx, false, "stopped");
    }
    if cx.has_lock() || cx.is_primary() {
        // Without its data directory the server cannot shut down cleanly.
        let has_data = cx.instance().data_dir == DataDir::Present;
        cx.demote(if has_data { DemoteMode::Graceful } else { DemoteMode::Immediate }, "shutdown");
    } else if sync::awaits_sync_release(cx) {
        return Flow::end(Line::WaitingForSyncRelease);
    } else {
        cx.begin(Task::Stop { action: "shutdown".into(), mode: StopMode::Fast, checkpoint: false, timeout_ms: None });
    }
    Flow::end(Reason::InProgress { action: "shutdown".into() })
}

fn exit(cx: &mut Context<'_>, keep_server: bool, message: &str) -> RuleResult {
    cx.step(Step::Exit { keep_server, message: message.to_owned() });
    Flow::end(Reason::Leaving { message: message.to_owned() })
}
