//! Operators' requests to this member: to restart, reinitialize, leave, forget a member, or lead with staged data.

use std::ops::ControlFlow::Break;

use pgherd_cluster::operations::refusal::{RefusalCode, RequestRefusal};
use pgherd_cluster::{ClusterView, History, Recovery, ReinitRequest, RestartRequest, Role, ScheduledRestart, as_ms};

use super::context::{Context, Flow, PASS, RuleResult};
use super::decision::{Reply, Step, Task};
use super::departure;
use super::observation::RequestKind;
use super::reason::{Line, Reason};
use super::rules::empty_data_dir::{clone_source, remote_source};
use super::sync;

/// Responds to every pending request. A restart or reinitialisation that starts decides the cycle.
pub(super) fn requests(cx: &mut Context<'_>) -> RuleResult {
    clear_nosync(cx);
    if let Some(restart) = cx.memory.restart.held.clone()
        && running_action(cx).is_none()
        && !would_start_as_primary(cx)
        && !sync::awaits_sync_release(cx)
    {
        cx.memory.restart.held = None;
        begin_restart(cx, &restart);
        return restart_initiated();
    }
    let pending = cx.seen.requests.clone();
    for request in pending {
        match request.kind {
            RequestKind::Restart(restart) => request_restart(cx, request.id, &restart)?,
            RequestKind::ScheduleRestart(restart) => schedule(cx, request.id, restart)?,
            RequestKind::CancelRestart => {
                let reply = match cx.memory.restart.scheduled.take() {
                    Some(_) => Reply::Ok("scheduled restart deleted".into()),
                    None => Reply::Refused("no restarts are scheduled".into()),
                };
                cx.step(Step::Reply { id: request.id, reply });
            }
            RequestKind::Reinitialize(reinit) => reinitialize(cx, request.id, reinit)?,
            RequestKind::LeadRestored => lead_restored(cx, request.id, None)?,
            RequestKind::LeadUpgraded(version) => lead_restored(cx, request.id, Some(version))?,
            RequestKind::Leave => departure::leave(cx, request.id),
            RequestKind::Forget(name) => departure::forget(cx, request.id, &name),
        }
    }
    PASS
}

/// Refuses the operators' requests while the DCS does not answer. A request that stayed pending would be executed when
/// the DCS is back, perhaps an hour after the operator has given up. The agent's own request stays pending.
pub(super) fn refuse_without_dcs(cx: &mut Context<'_>) {
    let seen = cx.seen;
    for request in &seen.requests {
        match request.kind {
            RequestKind::Restart(_)
            | RequestKind::ScheduleRestart(_)
            | RequestKind::CancelRestart
            | RequestKind::Reinitialize(_)
            | RequestKind::Leave
            | RequestKind::Forget(_) => {
                let reply = Reply::Refused("the DCS does not answer; try again when it does".into());
                cx.step(Step::Reply { id: request.id, reply });
            }
            RequestKind::LeadRestored | RequestKind::LeadUpgraded(_) => {}
        }
    }
}

/// Runs the rules again at once, because the started task changes the cycle.
fn restart_initiated() -> RuleResult {
    Break(Flow::NeedOutcome(Line::RestartInitiated.into()))
}

/// This standby stops publishing `nosync` when the restart or shutdown that needed it is over.
fn clear_nosync(cx: &mut Context<'_>) {
    let restarts = cx.memory.restart.held.is_some()
        || cx.seen.requests.iter().any(|request| matches!(request.kind, RequestKind::Restart(_)))
        || cx.seen.task.as_ref().is_some_and(|task| matches!(task.task, Task::Restart { .. }));
    if !restarts && !cx.seen.is_leaving {
        cx.memory.sync.nosync_since_ms = None;
    }
}

fn refuse(cx: &mut Context<'_>, id: u64, why: impl Into<RequestRefusal>) -> RuleResult {
    cx.step(Step::Reply { id, reply: Reply::Refused(why.into().into_text()) });
    PASS
}

/// The name of the running task or demotion, if there is one.
fn running_action(cx: &Context<'_>) -> Option<String> {
    let demotion = cx.memory.demotion.as_ref().map(|demotion| demotion.action.clone());
    cx.seen.task.as_ref().map(|task| task.task.action()).or(demotion)
}

fn request_restart(cx: &mut Context<'_>, id: u64, request: &RestartRequest) -> RuleResult {
    if let Some(why) = mismatch(cx, request) {
        cx.info(format!("not proceeding with the restart: {why}"));
        return refuse(cx, id, RefusalCode::RestartConditions.saying("restart conditions are not satisfied"));
    }
    if let Some(action) = running_action(cx) {
        return refuse(cx, id, RefusalCode::Busy.saying(format!("{action} already in progress")));
    }
    if would_start_as_primary(cx) {
        return refuse(
            cx,
            id,
            RefusalCode::WouldBePrimary
                .saying("it would start as a primary, and this node does not hold the leader lock"),
        );
    }
    if sync::awaits_sync_release(cx) {
        // The request stays pending until commits no longer wait for this standby.
        return PASS;
    }
    cx.memory.restart.reply = Some(id);
    begin_restart(cx, request);
    restart_initiated()
}

/// A restart keeps the recovery configuration. Without one the server starts as a primary, which is allowed only with
/// the leader key. In maintenance mode, the operator may start a stopped primary, unless another one has taken over.
fn would_start_as_primary(cx: &Context<'_>) -> bool {
    let is_allowed = cx.seen.leads() || cx.instance().is_recovery_configured;
    !is_allowed && (!cx.is_paused() || (!cx.is_alive() && was_replaced(cx)))
}

/// Whether another member leads, or has created a timeline after that of the local data.
fn was_replaced(cx: &Context<'_>) -> bool {
    let Some(view) = cx.view() else { return false };
    let own = cx.instance().control.as_ref().and_then(|control| control.checkpoint_timeline);
    let ended = view.history.as_ref().map(History::lines).unwrap_or_default();
    view.leader_name().is_some_and(|leader| leader != cx.me())
        || own.is_some_and(|own| ended.iter().any(|line| line.timeline >= own))
}

fn begin_restart(cx: &mut Context<'_>, request: &RestartRequest) {
    cx.memory.start.is_recovering = true;
    cx.memory.start.timeout_ms = request.timeout_seconds.map(|seconds| seconds.saturating_mul(1000));
    let start_timeout_ms = as_ms(cx.settings().primary_start_timeout);
    let timeout_ms = cx.memory.start.timeout_ms.unwrap_or(start_timeout_ms);
    let role = cx.role().unwrap_or(Role::Replica);
    cx.begin(Task::Restart { action: "restart".into(), recovery: Recovery::Keep, role, timeout_ms: Some(timeout_ms) });
}

fn mismatch(cx: &Context<'_>, request: &RestartRequest) -> Option<&'static str> {
    let role = cx.role().map(Role::as_str);
    if request.restart_pending.is_some() && cx.instance().pending_restart.is_empty() {
        return Some("pending restart flag is not set");
    }
    let running = cx.instance().server_version;
    if let (Some(wanted), Some(running)) = (request.postgres_version.as_deref().and_then(version_number), running)
        && wanted <= running
    {
        return Some("postgres version mismatch");
    }
    (request.role.is_some() && request.role.as_deref() != role).then_some("host role mismatch")
}

/// `15.2` is 150002, `9.6.24` is 90624.
fn version_number(text: &str) -> Option<u32> {
    let parts: Vec<u32> = text.split('.').map(|part| part.trim().parse().ok()).collect::<Option<_>>()?;
    let (major, rest) = match parts[..] {
        [major, minor] if major >= 10 => (major, minor),
        [major, minor, patch] => (major, minor.saturating_mul(100).saturating_add(patch)),
        _ => return None,
    };
    Some(major.saturating_mul(10_000).saturating_add(rest))
}

fn schedule(cx: &mut Context<'_>, id: u64, mut restart: ScheduledRestart) -> RuleResult {
    if cx.memory.restart.scheduled.is_some() {
        return refuse(cx, id, RefusalCode::AlreadyScheduled.saying("Another restart is already scheduled"));
    }
    restart.postmaster_start_time = cx.instance().postmaster_start_time.clone();
    cx.memory.restart.scheduled = Some(restart);
    cx.step(Step::Reply { id, reply: Reply::Ok("Restart scheduled".into()) });
    PASS
}

/// Starts the scheduled restart if it is due and nothing else has to be done. Its status line then replaces `status`.
pub(super) fn scheduled_restart(cx: &mut Context<'_>, status: Reason) -> Reason {
    let Some(restart) = cx.memory.restart.scheduled.clone() else { return status };
    let now = cx.instance().postmaster_start_time.clone();
    if now.is_some() && restart.postmaster_start_time.is_some() && now != restart.postmaster_start_time {
        let at = now.unwrap_or_default();
        cx.info(format!("Cancelling scheduled restart: postgres restart has already happened at {at}"));
        cx.memory.restart.scheduled = None;
        return status;
    }
    match due(cx, "restart", restart.at_ms, &restart.schedule) {
        Due::NotYet => return status,
        Due::Stale => {
            cx.memory.restart.scheduled = None;
            return status;
        }
        Due::Now => cx.memory.restart.scheduled = None,
    }
    if let Some(why) = mismatch(cx, &restart.request) {
        cx.info(format!("not proceeding with the restart: {why}"));
        cx.warn("Scheduled restart: restart conditions are not satisfied");
        return status;
    }
    if sync::awaits_sync_release(cx) {
        cx.memory.restart.held = Some(restart.request);
        return Line::WaitingForSyncRelease.into();
    }
    begin_restart(cx, &restart.request);
    Line::RestartInitiated.into()
}

/// Whether a scheduled action must run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    /// Not yet, or suspended by maintenance mode.
    NotYet,
    /// Now.
    Now,
    /// Its time passed too long ago: the schedule must be deleted.
    Stale,
}

/// Compares a scheduled time with the wall clock. A time before the next cycle makes the loop wake up exactly then.
pub(super) fn due(cx: &mut Context<'_>, what: &str, at_ms: i64, shown: &str) -> Due {
    if cx.is_paused() {
        return Due::NotYet;
    }
    let delta_ms = at_ms.saturating_sub(cx.seen.wall_ms);
    let loop_ms = i64::try_from(cx.settings().loop_wait.as_millis()).unwrap_or(i64::MAX);
    if delta_ms > 0 {
        if delta_ms > loop_ms {
            cx.info(format!("Awaiting {what} at {shown} (in {} seconds)", delta_ms / 1000));
        }
        cx.wake_within(u64::try_from(delta_ms).unwrap_or(u64::MAX));
        return Due::NotYet;
    }
    if delta_ms < -(loop_ms + loop_ms / 2) {
        cx.warn(format!("Found a stale {what} value, cleaning up: {shown}"));
        return Due::Stale;
    }
    cx.info(format!("Manual scheduled {what} at {shown}"));
    Due::Now
}

/// The local data are deleted only when the source of the clone responds, because they may be the last copy.
fn reinitialize(cx: &mut Context<'_>, id: u64, request: ReinitRequest) -> RuleResult {
    let is_unlocked = cx.view().is_none_or(ClusterView::is_unlocked);
    // In a standby cluster, the standby leader clones the remote primary, as does any member while there is no leader.
    // The standby leader keeps the leader key during the clone, because the other members lack the same WAL.
    // A primary that awaits its demotion is not cloned: it has the latest commits.
    let is_standby = !cx.is_primary() && cx.role() != Some(Role::Primary) && cx.memory.demotion.is_none();
    let remote = remote_source(cx).filter(|_| is_standby && (is_unlocked || cx.has_lock()));
    if is_unlocked && remote.is_none() {
        return refuse(cx, id, RefusalCode::NoLeader.saying("Cluster has no leader, can not reinitialize"));
    }
    if cx.has_lock() && remote.is_none() {
        return refuse(cx, id, RefusalCode::IsLeader.saying("I am the leader, can not reinitialize"));
    }
    if let Some(why) = &cx.instance().missing_volume {
        return refuse(cx, id, why.clone());
    }
    if let Some(action) = running_action(cx) {
        if !request.force {
            return refuse(cx, id, RefusalCode::Busy.saying(format!("{action} already in progress")));
        }
        cx.warn(format!("Cancelling long running task {action}"));
        // The request stays pending until the cancelled task has ended.
        cx.step(Step::CancelTask);
        return PASS;
    }
    let Some((source, from)) = remote.or_else(|| clone_source(cx, request.from_leader)) else {
        return refuse(cx, id, "the leader does not publish an address to clone from, can not reinitialize");
    };
    match &cx.done().source {
        None => {
            cx.step(Step::CheckSource(source));
            return Flow::ask("the server that the copy is to come from");
        }
        Some(Err(why)) => {
            return refuse(cx, id, format!("cannot clone {from}, so the local data are kept: {why}"));
        }
        Some(Ok(())) => {}
    }
    cx.step(Step::Reply { id, reply: Reply::Ok("reinitialize started".into()) });
    cx.begin(Task::Clone {
        source: Some(source),
        from,
        basebackup_only: request.from_leader,
        instead: Some(Task::REINITIALIZE.into()),
    });
    restart_initiated()
}

/// From now on no other member may lead, because all of them have WAL from after the restored point in time. `/sync`
/// records that before the server stops, and it stays valid when this agent or its host fails. An operator can override
/// it with a manual failover.
fn lead_restored(cx: &mut Context<'_>, id: u64, upgrade_to: Option<u32>) -> RuleResult {
    let view = cx.view().filter(|_| cx.has_lock() && cx.seen.leads() && cx.is_primary() && !cx.in_standby_cluster());
    let Some(view) = view else {
        return refuse(cx, id, "this member is no longer the leader");
    };
    if cx.done().sync_conflict {
        return refuse(cx, id, "another member has changed the synchronous replication state");
    }
    if let Some(action) = running_action(cx) {
        return refuse(cx, id, RefusalCode::Busy.saying(format!("{action} already in progress")));
    }
    let timeout_ms = Some(as_ms(cx.settings().primary_start_timeout));
    let task = Task::LeadRestored { timeout_ms, upgrade_to };
    if super::sites::forbids(cx.seen, &task) {
        return refuse(cx, id, "the other site may become the writer");
    }
    sync::bar_other_members(cx, view)?;
    sync::before_promotion(cx, view)?;
    cx.memory.restart.reply = Some(id);
    cx.begin(task);
    restart_initiated()
}

#[cfg(test)]
mod tests {
    use super::version_number;

    #[test]
    fn versions_as_numbers() {
        for (text, number) in [
            ("15.2", Some(150_002)),
            ("9.6.24", Some(90_624)),
            (" 15. 2 ", Some(150_002)),
            ("9.6", None),
            ("15", None),
            ("15.x", None),
            ("4294967295.1", Some(u32::MAX)),
            ("10.4294967295.4294967295", Some(u32::MAX)),
        ] {
            assert_eq!(version_number(text), number, "{text}");
        }
    }
}
