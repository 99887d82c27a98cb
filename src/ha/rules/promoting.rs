//! A promotion was requested and the local server is still in recovery. It will become a primary without any further
//! order, even if the agent that requested the promotion has ended. So this member must hold the leader key for as long
//! as that can happen:
//!
//! * with the key, the promotion continues, even if another agent has ordered it (`holding_lock`);
//! * the key is not released before the server is stopped ([`Context::release`]);
//! * without the key the server is stopped at once, because another member may lead or be elected at any time.
//!
//! In maintenance mode the operator promotes, and nothing is stopped.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::memory::DemoteMode;
use crate::reason::Line;

/// Stops a server that would become a primary beside the leader.
pub(crate) fn without_lock(cx: &mut Context<'_>) -> RuleResult {
    if !cx.instance().is_promoting || cx.is_paused() || cx.has_lock() {
        return PASS;
    }
    cx.warn("Stopping the server at once: it is being promoted, but this member does not hold the leader key");
    cx.demote(DemoteMode::ImmediateNolock, "demotion");
    Flow::end(Line::StoppedPromotionWithoutLock)
}
