//! An agent ended while it filled or rewound the data directory: the data are incomplete, even if they look intact.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::Step;
use crate::memory::RewindState;
use crate::reason::Line;
use pgherd_cluster::{ClusterView, Member, PostgresState, Role, Timeline, UnfinishedJob};

/// Decides while the data directory is marked as incomplete.
pub(crate) fn unfinished(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let Some(what) = cx.instance().unfinished else { return PASS };
    if cx.memory.bootstrap.is_some() {
        return PASS;
    }
    if matches!(what, UnfinishedJob::Replacement | UnfinishedJob::Restored) {
        return restored(cx, view, what);
    }
    if is_complete(cx, what) {
        cx.step(Step::ForgetUnfinished);
        if what == UnfinishedJob::Rewind {
            // A server was started on the rewound data: compare them with the leader's.
            cx.require_divergence_check();
        }
        return PASS;
    }
    if what == UnfinishedJob::Rewind {
        return half_rewound(cx);
    }
    if cx.is_paused() {
        return Flow::end(Line::UnfinishedWhilePaused);
    }
    cx.warn(match what {
        UnfinishedJob::Bootstrap => {
            "the previous agent ended before the new cluster was complete: its data directory is set aside"
        }
        UnfinishedJob::Clone | UnfinishedJob::Rewind | UnfinishedJob::Replacement | UnfinishedJob::Restored => {
            "the previous agent ended before the copy of the cluster was complete: it is cloned again"
        }
    });
    if cx.has_lock() {
        cx.release(None);
    }
    // The first member of a standby cluster is also a copy.
    if is_initialize_ours(cx) {
        cx.info("removing initialize key after failed attempt to bootstrap the cluster");
        cx.step(Step::CancelInitialize);
    }
    cx.step(Step::DiscardUnfinished);
    cx.memory.role = Some(Role::Uninitialized);
    cx.memory.callbacks.pending = None;
    // If it fails, it is repeated after this time.
    cx.wake_within(1000);
    Flow::end(Line::DiscardingUnfinished)
}

/// The cluster is being restored to an earlier point in time with the data here. `/sync` keeps all other members from
/// leading, so this must be completed, even by an agent that knows nothing else about it, unless an operator has made
/// another member the leader.
fn restored(cx: &mut Context<'_>, view: &ClusterView, what: UnfinishedJob) -> RuleResult {
    if cx.other_leader().is_some() && super::upgraded::is_ahead(cx, view) {
        // The member follows as after any way back, with its own files.
        return PASS;
    }
    let other_leader = cx.other_leader().map(|leader| format!("{leader} has become its leader"));
    if let Some(why) = other_leader.or_else(|| is_return_given_up(cx, view).then(|| "that was given up".to_owned())) {
        if cx.is_paused() {
            return Flow::end(Line::UnfinishedWhilePaused);
        }
        cx.warn(format!(
            "the cluster was being restored to an earlier point in time with the data here, but {why}: the restored data \
             are discarded"
        ));
        cx.step(Step::DiscardUnfinished);
        cx.memory.callbacks.pending = None;
        cx.wake_within(1000);
        return Flow::end(Line::DiscardingUnfinished);
    }
    if what == UnfinishedJob::Replacement {
        cx.warn("the previous agent ended while it restored the cluster to an earlier point in time: the restore is completed");
        cx.step(Step::ReplaceData);
        cx.wake_within(1000);
        return Flow::end(Line::CompletingRestore);
    }
    register_upgrade(cx, view)?;
    let timeline = cx.timeline();
    // A cluster on its first timeline, as after an upgrade, may have no `/history`.
    let known = view.timeline_by_history().or(Some(Timeline(1)));
    let is_recorded = known == timeline || cx.memory.promotion.recorded_timeline == timeline;
    if cx.has_lock() && cx.is_primary() && timeline.is_some() && is_recorded {
        cx.step(Step::ForgetUnfinished);
    }
    PASS
}

/// Whether these are the data from before an upgrade, and an operator has decided for the new ones after all.
fn is_return_given_up(cx: &Context<'_>, view: &ClusterView) -> bool {
    cx.settings().upgrade.as_ref().is_some_and(|upgrade| {
        let is_old = cx.instance().system_id.as_ref() == Some(&upgrade.from_id);
        is_old && !cx.has_lock() && upgrade.back_to.is_none() && view.system_id().as_ref() == Some(&upgrade.to_id)
    })
}

/// Data that were upgraded to another major version have another system identifier. From now on, it decides which data
/// are the cluster's. `/sync` still keeps all other members from leading.
fn register_upgrade(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let own = cx.instance().system_id.clone().filter(|_| cx.has_lock() && cx.is_alive() && cx.is_primary());
    match own.filter(|own| view.system_id().is_some_and(|known| known != *own)) {
        Some(own) => {
            cx.step(Step::SetInitialize(own.to_string()));
            Flow::ask("the DCS to register the upgraded data")
        }
        None => PASS,
    }
}

/// No server may be started on half-rewound data, not even while there is no leader. Another `pg_rewind` completes them
/// or fails; then they are cloned again.
fn half_rewound(cx: &mut Context<'_>) -> RuleResult {
    if cx.memory.rewind == RewindState::Success {
        // This rewind has just succeeded; the marker was read before its end.
        return PASS;
    }
    if cx.has_lock() {
        cx.release(None);
    }
    let is_ours = cx.memory.rewind == RewindState::Need || cx.memory.rewind.was_executed();
    if cx.is_paused() && !is_ours {
        return Flow::end(Line::HalfRewoundWhilePaused);
    }
    if !is_ours {
        cx.warn(
            "the previous agent ended during pg_rewind, and the data directory is half rewound: pg_rewind is run again",
        );
        cx.memory.rewind = RewindState::Need;
    }
    if cx.instance().control.is_some() && !cx.instance().can_rewind {
        cx.memory.rewind = RewindState::Failed;
    }
    super::rewinding::rewinding(cx)?;
    Flow::end(Line::HalfRewoundWithoutLeader)
}

/// Whether the data are complete and only the marker is left: the DCS knows this cluster, which is the last step of a
/// bootstrap, or a server runs on the copy.
pub(crate) fn is_complete(cx: &Context<'_>, what: UnfinishedJob) -> bool {
    match what {
        UnfinishedJob::Bootstrap => {
            let known = cx.view().and_then(|view| view.system_id());
            known.is_some() && known == cx.instance().system_id
        }
        UnfinishedJob::Clone | UnfinishedJob::Rewind => cx.is_alive(),
        UnfinishedJob::Replacement | UnfinishedJob::Restored => true,
    }
}

/// Whether this member's interrupted bootstrap has left the empty `initialize` key, which belongs to no lease. It is
/// another member's key if that one is creating a cluster: an operator may have deleted the old key in between.
fn is_initialize_ours(cx: &Context<'_>) -> bool {
    let Some(view) = cx.view() else { return false };
    let is_at_it = |member: &Member| {
        let makes = matches!(
            member.state(),
            Some(
                PostgresState::Initdb
                    | PostgresState::CustomBootstrap
                    | PostgresState::BootstrapStarting
                    | PostgresState::CreatingReplica
                    | PostgresState::Starting
            )
        );
        let has = member.is_running() && member.role().is_some_and(|role| role != Role::Uninitialized);
        member.name != *cx.me() && (makes || has)
    };
    view.is_unlocked() && view.initialize.as_deref() == Some("") && !view.members.iter().any(is_at_it)
}
