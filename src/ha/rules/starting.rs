//! The server is starting while this member holds the leader key: renew the lease, check the timeout, and let an
//! operator switch over.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::election::failover_possible;
use crate::memory::DemoteMode;
use crate::observation::LockOutcome;
use crate::reason::{Line, Reason};
use pgherd_cluster::{ClusterView, as_ms};

/// Decides while the leader's server is starting.
pub(crate) fn starting(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    // An agent that cannot open files does not notice the end of the start: a later rule leaves its key to expire.
    if cx.is_paused() || !cx.is_starting() || cx.instance().shortage.is_some() {
        return PASS;
    }
    if !cx.has_lock() {
        cx.info("Still starting up as a standby.");
        return PASS;
    }
    match cx.renewal() {
        None => return Flow::ask("the DCS to renew the lease"),
        Some(LockOutcome::Kept) => {}
        Some(LockOutcome::Lost | LockOutcome::Unreachable(_)) => {
            cx.info("Lost lock while starting up. Demoting self.");
            cx.demote(DemoteMode::ImmediateNolock, "demotion");
            return Flow::end(Line::StoppedLostKeyWhileStarting);
        }
    }
    super::handing_over::during_recovery(cx)?;
    let configured = as_ms(cx.settings().primary_start_timeout);
    let timeout_ms = cx.memory.start.timeout_ms.unwrap_or(configured);
    let since = cx.memory.start.since_ms.unwrap_or(cx.now());
    let left_ms = timeout_ms.saturating_sub(cx.now().saturating_sub(since));
    if left_ms > 0 {
        super::manual::on_the_leader(cx, view)?;
        cx.wake_within(left_ms);
        return Flow::end(Reason::StillStarting { seconds_left: (left_ms + 500) / 1000 });
    }
    match failover_possible(cx, None, false) {
        None => Flow::ask("the members whether one could take over"),
        Some(true) => {
            cx.info("Demoting self because primary startup is taking too long");
            cx.demote(DemoteMode::Immediate, "demotion");
            Flow::end(Line::StoppedStartupTimeout)
        }
        Some(false) => Flow::end(Line::StartTimedOutButWaiting),
    }
}
