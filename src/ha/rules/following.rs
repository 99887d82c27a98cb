//! Another member leads: follow it, and never be a primary beside it.

use std::ops::ControlFlow::Break;

use crate::context::{Context, Flow, RuleResult};
use crate::decision::{Step, Task};
use crate::memory::{Condition, DemoteMode, RewindState};
use crate::reason::{Line, Reason};
use crate::{backoff, requests, sync};
use pgherd_cluster::{Callback, ClusterView, FollowChange, Recovery, Role};

/// How soon the state of a leader that is being promoted is checked again.
const RECHECK_MS: u64 = 300;

/// The last rule of the table.
pub(crate) fn locked_by_other(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let leader = view.leader_name().map(ToString::to_string).unwrap_or_default();
    let me = cx.me().to_string();
    let in_standby_cluster = cx.in_standby_cluster();
    let demote = if in_standby_cluster { Line::CannotBePrimaryInStandbyCluster } else { Line::DemotingWithoutLock };
    let stay = Reason::Following { me, leader, is_standby_leader: in_standby_cluster };
    match follow(cx, view, demote.into(), stay) {
        Break(Flow::End(reason)) if !cx.steps.iter().any(|step| matches!(step, Step::Begin(_))) => {
            sync::prepare_standby_names(cx);
            Break(Flow::End(requests::scheduled_restart(cx, reason)))
        }
        other => other,
    }
}

/// Makes the local server a standby of the right upstream. `demote` is the reason if it is a primary, `stay` if it is a
/// standby.
pub(crate) fn follow(cx: &mut Context<'_>, view: &ClusterView, demote: Reason, stay: Reason) -> RuleResult {
    if cx.is_paused() {
        if cx.is_primary() {
            // Only the operator may stop it now, even if its history has diverged.
            cx.memory.role = Some(Role::Primary);
            return Flow::end(Line::ContinueAsPrimaryWithoutLock);
        }
        let may_repair = cx.instance().can_rewind || cx.seen.node.remove_on_divergence;
        let repairs = !view.is_unlocked() && cx.memory.rewind.is_open() && may_repair;
        if !repairs && cx.node_to_follow().is_none() {
            return Flow::end(Reason::Alone { me: cx.me().to_string() });
        }
    } else if cx.is_primary() && cx.in_standby_cluster() && cx.has_lock() {
        let archives = cx.monitor().is_some_and(|monitor| monitor.is_archiving);
        let mode = if archives { DemoteMode::ClusterArchiving } else { DemoteMode::Cluster };
        cx.demote(mode, "demoting to a standby cluster");
        return Flow::end(demote);
    } else if cx.is_primary() {
        cx.demote(DemoteMode::ImmediateNolock, "demotion");
        return Flow::end(demote);
    }
    check_upstream_promotion(cx);
    super::rewinding::rewinding(cx)?;
    if !cx.is_paused() && cx.monitor().is_some_and(|monitor| monitor.replay_paused) {
        cx.info("Resuming paused WAL replay for PostgreSQL 14+");
        cx.step(Step::ResumeReplay);
    }
    point_at_upstream(cx, stay)
}

fn point_at_upstream(cx: &mut Context<'_>, stay: Reason) -> RuleResult {
    let leads_standby_cluster = cx.in_standby_cluster() && cx.has_lock();
    let role = if leads_standby_cluster { Role::StandbyLeader } else { Role::Replica };
    let upstream = cx.node_to_follow();
    if cx.in_standby_cluster() && role == Role::Replica && upstream.is_none() {
        return Flow::end(Line::ContinueFollowingOldStandbyLeader);
    }
    if cx.may_be_on_duplicate_timeline() {
        // No event reports the end of the leader's promotion.
        cx.wake_within(RECHECK_MS);
    }
    // After `pg_rewind`, a standby accepts connections only when it has received more WAL. Its upstream may be gone, or
    // may have another password by then.
    let awaits_wal = cx.is_starting() && cx.instance().is_recovery_configured && upstream.is_some();
    if !cx.instance().accepts_connections && !awaits_wal {
        return Flow::end(stay);
    }
    let Some(change) = cx.done().follow else {
        cx.step(Step::CompareFollow(upstream));
        return Flow::ask("the server what it follows");
    };
    if (awaits_wal && change != FollowChange::Reload) || (cx.is_paused() && change == FollowChange::Promoted) {
        return Flow::end(stay);
    }
    super::streaming::await_stream(cx, upstream.as_ref(), change);
    match change {
        FollowChange::Restart | FollowChange::Promoted => {
            if cx.memory.rewind != RewindState::NotNeed {
                cx.require_divergence_check();
            }
            cx.memory.start.is_recovering = true;
            cx.begin(Task::Restart {
                action: "changing primary_conninfo and restarting".into(),
                recovery: Recovery::Standby(upstream),
                role,
                timeout_ms: None,
            });
        }
        FollowChange::Reload => {
            cx.require_divergence_check();
            // Compares the histories soon and not only in the next cycle. A server with delayed replay takes time to
            // change its upstream.
            let host = upstream.as_ref().and_then(|upstream| upstream.host.clone()).unwrap_or_default();
            backoff::recheck(cx, Condition::Upstream, &host);
            cx.step(Step::Follow(upstream));
            set_role(cx, role);
        }
        FollowChange::None => {
            backoff::satisfied(cx, Condition::Upstream);
            set_role(cx, role);
            check_leader_timeline(cx);
            if leads_standby_cluster {
                check_unconnected_leader(cx);
            }
        }
    }
    Flow::end(stay)
}

fn set_role(cx: &mut Context<'_>, role: Role) {
    let before = cx.role();
    cx.memory.role = Some(role);
    let is_change = matches!(
        (before, role),
        (Some(Role::Primary | Role::Demoted | Role::StandbyLeader), Role::Replica)
            | (Some(Role::Replica), Role::StandbyLeader)
    );
    if is_change {
        cx.callback(Callback::OnRoleChange, role);
    }
}

/// The remote cluster has promoted another server: its history file has arrived, and this server does not stream.
/// Either it only has to switch to the new timeline, which PostgreSQL does itself, or it has WAL that the new primary
/// does not have.
fn check_upstream_promotion(cx: &mut Context<'_>) {
    let arrived = cx.monitor().is_some_and(|monitor| monitor.has_next_history);
    let open = cx.memory.rewind.is_open() || cx.memory.rewind.was_executed();
    if cx.in_standby_cluster() && arrived && !open && cx.done().divergence.is_none() {
        cx.require_divergence_check();
    }
}

/// An agent that was just started on a standby leader does not know earlier comparisons: the cluster may have been
/// promoted in between and have WAL that the remote primary never had. One comparison is enough; it is not repeated
/// while the remote primary is only unreachable.
fn check_unconnected_leader(cx: &mut Context<'_>) {
    let streams = cx.monitor().is_some_and(|monitor| monitor.is_streaming());
    if !streams && cx.memory.rewind == RewindState::Initial {
        cx.require_divergence_check();
        cx.wake_within(1_000);
    }
}

/// The leader is on another timeline, and this server does not stream from it: compares the histories. An earlier
/// timeline occurs when the cluster has become a standby cluster and follows a primary that never had this one.
fn check_leader_timeline(cx: &mut Context<'_>) {
    let (Some(theirs), Some(own)) = (cx.memory.cluster.leader_timeline, cx.timeline()) else {
        return;
    };
    let streams = cx.monitor().is_some_and(|monitor| monitor.is_streaming());
    if own == theirs || streams {
        backoff::satisfied(cx, Condition::Timeline);
    } else if cx.memory.rewind != RewindState::Check {
        cx.require_divergence_check();
        backoff::recheck(cx, Condition::Timeline, &theirs.to_string());
    }
}
