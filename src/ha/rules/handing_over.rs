//! The leader could go on, but a standby ends the outage sooner: after a crash of its server, and when its network is
//! half broken. [`crate::handover`] says when that loses nothing.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::Step;
use crate::handover::Estimate;
use crate::leader_change;
use crate::observation::LinkFault;
use crate::reason::Line;
use pgherd_cluster::{Cause, ClusterView, as_ms};

use super::unhealthy_leader::yield_leadership;

/// How soon a crash recovery is compared with a failover again.
const RECHECK_MS: u64 = 500;

/// The leader's server has crashed, and its recovery is due or runs. Passes if that is the faster way. The lease must
/// have been renewed in this cycle.
pub(super) fn after_crash(cx: &mut Context<'_>) -> RuleResult {
    let now = cx.now();
    let is_first = cx.memory.leader_health.recovering_since_ms.is_none();
    let spent_ms = now.saturating_sub(cx.memory.leader_health.recovering_since_ms.unwrap_or(now));
    // A manual failover may go to a member that lacks commits.
    let is_by_hand = cx.view().and_then(ClusterView::failover_request).is_some_and(|it| !it.is_switchover());
    let facts = cx.memory.leader_health.last_primary.as_ref().map(|it| it.after_crash.clone());
    let Some(facts) = facts.filter(|it| it.obstacle.is_none() && !is_by_hand && cx.is_sync_mode()) else { return PASS };
    // A member that does not answer must not delay a short recovery.
    if !is_first || Estimate::at_best(&facts).is_failover_sooner(0) {
        let Some(estimate) = Estimate::by_answers(cx, &facts) else {
            return Flow::ask("the members whether one could take over");
        };
        if estimate.is_failover_sooner(spent_ms) {
            let megabytes = estimate.recovery_bytes / 1_000_000;
            cx.warn(match spent_ms > estimate.restart_ms() {
                true => format!("Primary crashed. Failing over: its recovery has not ended within {spent_ms} ms"),
                false => format!("Primary crashed. Failing over: that is faster than replaying {megabytes} MB of WAL"),
            });
            if cx.seen.task.is_some() {
                cx.step(Step::CancelTask);
            }
            yield_leadership(cx);
            return Flow::end(Line::StoppedToFailOver);
        }
    }
    cx.memory.leader_health.recovering_since_ms.get_or_insert(now);
    cx.wake_within(RECHECK_MS);
    PASS
}

/// The same while the server starts, if it does so because of a crash.
pub(super) fn during_recovery(cx: &mut Context<'_>) -> RuleResult {
    let has_crashed = cx.memory.leader_health.recovering_since_ms.is_some() || cx.instance().is_restarting_backends;
    if has_crashed && !cx.is_paused() { after_crash(cx) } else { PASS }
}

/// The standbys can reach each other, but commits on this primary wait for its network. No request to the DCS or to a
/// member comes first, because it would wait, too.
pub(super) fn with_failing_links(cx: &mut Context<'_>) -> RuleResult {
    let Some(fault) = cx.seen.handover.link_fault else { return PASS };
    // With one standby, the fault may just as well be its own.
    let has_two = cx.memory.leader_health.last_primary.as_ref().is_some_and(|it| it.standbys >= 2);
    let is_settled = cx.seen.task.is_none() && cx.seen.leads() && cx.instance().is_primary() == Some(true);
    if !has_two || !is_settled || !may_resign(cx) {
        return PASS;
    }
    cx.warn(match fault {
        LinkFault::Replication => "Demoting self because replication reaches no standby, although their agents answer",
        LinkFault::PacketLoss => "Demoting self because this host loses packets, and the other members lose none",
    });
    yield_leadership(cx);
    leader_change::cut_off(cx);
    cx.step(Step::Resign(Cause::Network));
    Flow::end(Line::StoppedForFailingLinks)
}

/// A demotion has begun because the DCS does not answer. If it answers the witnesses, they need not wait for the lease.
pub(super) fn without_dcs(cx: &mut Context<'_>) {
    if may_resign(cx) {
        cx.step(Step::Resign(Cause::Dcs));
    }
}

/// Whether another member would be elected as soon as the witnesses have deleted the leader key.
fn may_resign(cx: &Context<'_>) -> bool {
    let has_successor = cx.memory.leader_health.last_primary.as_ref().is_some_and(|it| it.has_successor);
    // A member that has let this one lead without the DCS does not race for one `ttl`.
    let is_recent = |at_ms: u64| cx.now().saturating_sub(at_ms) < as_ms(cx.settings().ttl);
    let has_promises = cx.memory.leader_health.asked_failsafe_ms.is_some_and(is_recent);
    has_successor && !has_promises && cx.settings().wants_witnesses() && !cx.is_paused()
}

/// The witnesses may delete this version of the leader key at any time, so the member must not lead with it.
pub(super) fn resigned(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let versions = view.leader.as_ref().zip(cx.seen.handover.resigned_key);
    let is_resigned = versions.is_some_and(|(key, resigned)| key.version.number() <= resigned.number());
    if !is_resigned || !view.has_lock(cx.me()) || cx.done().acquire.is_some() || cx.is_primary() {
        return PASS;
    }
    cx.release(None);
    cx.wake_within(1);
    Flow::end(Line::RemovedResignedKey)
}
