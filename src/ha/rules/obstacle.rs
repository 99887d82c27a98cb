//! This member cannot start a server, nor rewind or fill its data directory: a process of an earlier agent cannot be
//! killed, or data that must be replaced cannot be kept.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::reason::Reason;

/// How soon it is checked whether the obstacle is gone, in milliseconds.
const RECHECK_MS: u64 = 1000;

/// Decides while there is an obstacle and the server is down.
pub(crate) fn obstacle(cx: &mut Context<'_>) -> RuleResult {
    let Some(why) = cx.instance().obstacle.clone() else { return PASS };
    if cx.is_alive() {
        return PASS;
    }
    if cx.has_lock() {
        cx.release(None);
    }
    cx.wake_within(RECHECK_MS);
    Flow::end(Reason::Obstructed { why })
}
