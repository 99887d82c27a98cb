//! Whether the data directory belongs to this cluster.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::Step;
use crate::election::{Candidacy, candidacy};
use crate::memory::DemoteMode;
use crate::reason::{Line, Reason};
use pgherd_cluster::{ClusterView, Member, Timeline, UnfinishedJob};

/// How soon the control file is read again by a leader, and while the agent cannot open files.
const RECHECK_MS: u64 = 1_000;

/// The data directory has no readable system identifier.
pub(crate) fn no_system_id(cx: &mut Context<'_>) -> RuleResult {
    if cx.instance().system_id.is_some() {
        return PASS;
    }
    if !cx.has_lock() && !cx.is_paused() && cx.is_alive() && cx.is_primary() {
        // Another member may lead at any time, and no later rule would stop this server.
        cx.demote(DemoteMode::ImmediateNolock, "demotion");
        return Flow::end(Line::DemotingWithoutLock);
    }
    // The control file is damaged, or this agent cannot open files: then it cannot answer load balancers and other
    // members either. A leader does not renew its lease: if this lasts, the deadline stops the server, and another
    // member takes over.
    cx.leave_key_to_expire();
    let shortage = cx.instance().shortage.clone();
    if cx.has_lock() || shortage.is_some() {
        cx.wake_within(RECHECK_MS);
    }
    match shortage.or_else(|| cx.instance().control_error.clone()) {
        Some(error) => Flow::end(Reason::DataDirInaccessible { error }),
        None => Flow::end(Line::DataDirWithoutSystemId),
    }
}

/// The DCS contains the system identifier of another cluster.
pub(crate) fn mismatch(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let (Some(expected), Some(own)) = (view.system_id(), cx.instance().system_id.clone()) else { return PASS };
    // After an upgrade, the data of the leader are new ones, which it registers as soon as it leads with them.
    if expected == own || cx.instance().unfinished == Some(UnfinishedJob::Restored) {
        return PASS;
    }
    if !cx.is_paused() {
        let me = cx.me();
        let message = format!("system ID mismatch, node {me} belongs to a different cluster: {expected} != {own}");
        cx.step(Step::Exit { keep_server: false, message: message.clone() });
        return Flow::end(Reason::Leaving { message });
    }
    cx.warn(format!(
        "system ID has changed while in paused mode. The agent will exit when resuming unless system ID is reset: \
         {expected} != {own}"
    ));
    if cx.has_lock() {
        cx.release(None);
        return Flow::end(Line::ReleasedSystemIdMismatch);
    }
    PASS
}

/// A new cluster is to start from a backup that an operator has restored. A start as a member would remove its recovery
/// settings, and with them everything that is only in the archive.
pub(crate) fn restored_by_hand(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let is_known = view.system_id().is_some() || !view.is_unlocked();
    if is_known || !cx.instance().is_restored || cx.is_alive() || cx.is_paused() || cx.in_standby_cluster() {
        return PASS;
    }
    let message = "this data directory was restored by hand and has not been recovered yet (see recovery.signal and \
                   restore_command in postgresql.auto.conf), and the DCS does not know this cluster: nothing was started \
                   or changed. Start PostgreSQL yourself (pg_ctl start -D DIRECTORY), wait until it accepts writes, and \
                   start the agent again; or empty the directory and let the agent restore the backup by a \
                   bootstrap.method with keep_existing_recovery_conf"
        .to_owned();
    cx.step(Step::Exit { keep_server: true, message: message.clone() });
    Flow::end(Reason::Leaving { message })
}

/// The DCS has lost its keys, or never had any. A former primary takes the leader key and registers the cluster when
/// all other keys are back. A replica must not: it would be promoted because of a mistake in the DCS, and it may lack
/// acknowledged commits, which nothing can prove without `/sync`. Only an operator can order it.
pub(crate) fn unknown_cluster(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    if view.system_id().is_some() || cx.has_lock() || cx.is_paused() || cx.in_standby_cluster() {
        return PASS;
    }
    let is_primary = cx.is_alive() && cx.is_primary();
    if !view.is_unlocked() {
        // It is not known yet whether the leader's data are the same cluster, but two primaries are wrong in any case.
        return if is_primary { PASS } else { Flow::end(Line::WaitingForRegistration) };
    }
    if is_primary {
        return PASS;
    }
    if !cx.is_alive() {
        cx.memory.may_register_cluster = !cx.instance().is_recovery_configured;
        return PASS;
    }
    if is_requested_candidate(cx) {
        cx.warn(
            "The DCS does not know this cluster; racing for the leader key because a manual failover names this member",
        );
        return PASS;
    }
    if cx.memory.may_register_cluster && !is_outdated_timeline(cx) {
        match candidacy(cx) {
            Candidacy::Asking => return Flow::ask("the members for their positions"),
            Candidacy::Run => return PASS,
            Candidacy::StandDown => {}
        }
    }
    Flow::end(Reason::NotRacingUnknownCluster { scope: cx.seen.node.scope.clone() })
}

/// Whether an operator has requested a failover to this member, now.
pub(super) fn is_requested_candidate(cx: &Context<'_>) -> bool {
    let request = cx.view().and_then(|view| view.failover_request());
    request.is_some_and(|request| {
        !request.is_switchover() && request.scheduled_at.is_none() && request.candidate.as_ref() == Some(cx.me())
    })
}

/// Whether another member is or was on a later timeline: then this data directory is out of date.
fn is_outdated_timeline(cx: &Context<'_>) -> bool {
    let Some(view) = cx.view() else { return true };
    let own = cx.monitor().and_then(|monitor| monitor.timeline.or(monitor.control_timeline)).unwrap_or(Timeline(0));
    let published = view.members.iter().chain(cx.memory.cluster.members.values()).filter_map(Member::timeline);
    let reported = cx.done().peers.iter().flatten().filter_map(|(_, answer)| answer.timeline());
    published.chain(reported).any(|theirs| theirs > own)
}
