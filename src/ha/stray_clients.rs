//! A Service may still send writers to the former leader when that is a standby again. They keep their connections, and
//! each write fails. So that member ends its clients' sessions once, when the Service has had time to follow.

use crate::context::Context;
use crate::decision::Step;
use crate::memory::StrayClients;

/// How long a Service may be outdated after this host reaches the new leader.
const SERVICE_DELAY_MS: u64 = 10_000;

pub(super) fn update(cx: &mut Context<'_>) {
    if !cx.seen.node.has_service {
        return;
    }
    let streams = cx.monitor().is_some_and(|monitor| monitor.is_streaming());
    if cx.is_primary() {
        cx.memory.stray_clients = Some(StrayClients::Arriving);
    } else if streams && cx.memory.stray_clients == Some(StrayClients::Arriving) {
        cx.memory.stray_clients = Some(StrayClients::Until(cx.now().saturating_add(SERVICE_DELAY_MS)));
    }
    if let Some(StrayClients::Until(at_ms)) = cx.memory.stray_clients
        && !cx.awaits(Some(at_ms))
    {
        cx.memory.stray_clients = None;
        if !cx.is_paused() && !cx.has_lock() {
            cx.step(Step::EndSessions);
        }
    }
}
