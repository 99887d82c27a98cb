//! Ends a maintenance mode for which an operator has set a time limit, `pause_until`. Patroni ignores this setting.

use pgherd_cluster::ClusterView;
use pgherd_config::PAUSE_UNTIL;

use super::context::Context;
use super::decision::Step;

/// Orders the end of maintenance mode if it is due, else wakes the agent in time. Without maintenance mode, removes a
/// time that `patronictl resume` has left, because it would end the next maintenance mode.
pub(super) fn end_when_due(cx: &mut Context<'_>) {
    let Some(view) = cx.view().filter(|view| is_responsible(cx, view)) else { return };
    let Some(key) = &view.config else { return };
    let document = key.document.as_ref().filter(|document| document.contains_key(PAUSE_UNTIL));
    let Some(mut document) = document.cloned() else { return };
    document.shift_remove(PAUSE_UNTIL);
    if cx.is_paused() {
        let Some(until_ms) = cx.settings().pause_until_ms else { return };
        let left_ms = u64::try_from(until_ms.saturating_sub(cx.seen.wall_ms)).unwrap_or(0);
        if left_ms > 0 {
            return cx.wake_within(left_ms);
        }
        document.shift_remove("pause");
        cx.info("The requested time of maintenance mode is over: ending it");
    }
    cx.step(Step::EndPause { document, expected: key.version });
}

/// The leader does it, by its clock. Without a leader, or if that runs Patroni, every other member does: only one of
/// the writes succeeds.
fn is_responsible(cx: &Context<'_>, view: &ClusterView) -> bool {
    cx.has_lock() || view.leader_member().is_none_or(|leader| !leader.runs_pgherd())
}
