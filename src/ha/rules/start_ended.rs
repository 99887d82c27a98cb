//! A start after a crash, a demotion or a restart has ended: a leader whose server did not come up releases the key.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::memory::RewindState;
use crate::reason::Line;
use pgherd_cluster::{Callback, DataDir, Role};

/// Checks the result of the start once.
pub(crate) fn start_ended(cx: &mut Context<'_>) -> RuleResult {
    if !cx.memory.start.is_recovering {
        return PASS;
    }
    cx.memory.start.is_recovering = false;
    if cx.is_alive() || cx.memory.rewind.is_open() || cx.instance().data_dir != DataDir::Present {
        cx.memory.start.crash_recovery_tried_ms = None;
        if cx.memory.rewind == RewindState::Success {
            cx.memory.rewind = RewindState::Initial;
        }
        return PASS;
    }
    if !cx.has_lock() {
        return Flow::end(Line::FailedToStart);
    }
    if super::relaying::must_start(cx) {
        // It keeps the key until another member has all of its WAL.
        return PASS;
    }
    if matches!(cx.role(), Some(Role::Primary | Role::StandbyLeader)) {
        cx.memory.role = Some(Role::Demoted);
        cx.callback(Callback::OnRoleChange, Role::Demoted);
    }
    cx.release(None);
    Flow::end(Line::RemovedKeyFailedStart)
}
