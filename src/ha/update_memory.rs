//! The first part of a decision: everything that changed since the last one updates the memory.

use pgherd_cluster::{
    Callback, DataDir, Divergence, RewindOutcome, Role, StartOutcome, StopProgress, Upstream, WantedSlot, as_ms,
};

use super::backoff;
use super::context::Context;
use super::decision::{Reply, Step, Task};
use super::leader_change;
use super::memory::{BootstrapStage, Condition, DemotionStage, RewindState};
use super::observation::{EndedTask, TaskOutcome};
use super::recency;
use super::rules::{relaying, streaming, unfinished, unhealthy_leader};
use super::sync;

pub(super) fn update_memory(cx: &mut Context<'_>) {
    let ttl_ms = as_ms(cx.settings().ttl);
    cx.memory.cluster.largest_ttl = cx.memory.cluster.largest_ttl.after(ttl_ms, cx.now());
    attach(cx);
    cluster(cx);
    pause(cx);
    standby_cluster(cx);
    if let Some(ended) = cx.seen.ended.clone() {
        task_ended(cx, &ended);
    }
    server(cx);
    unhealthy_leader::update(cx);
    super::timeline_claim::update(cx);
    super::timeline_owner::update(cx);
    leader_change::update(cx);
    recency::update(cx);
    super::stray_clients::update(cx);
    if let Some(divergence) = &cx.seen.done.divergence {
        match divergence {
            Divergence::Diverged => {
                cx.memory.rewind = RewindState::Need;
                leader_change::diverged(cx);
                backoff::satisfied(cx, Condition::Divergence);
            }
            Divergence::Consistent => {
                cx.memory.rewind = RewindState::NotNeed;
                backoff::satisfied(cx, Condition::Divergence);
            }
            Divergence::Unknown(why) => {
                cx.info(format!("Could not compare timelines with the leader: {why}"));
                backoff::recheck(cx, Condition::Divergence, "");
            }
        }
    }
}

/// At the start of the agent: takes over a server that is already running.
fn attach(cx: &mut Context<'_>) {
    // While it is not known whether a server runs, no role is known either. The role `demoted` would tell the other
    // members that this one accepts no writes.
    if cx.memory.is_attached || cx.instance().is_postmaster_unknown {
        return;
    }
    cx.memory.is_attached = true;
    recency::doubt(cx);
    let instance = cx.instance();
    cx.memory.role = Some(match (&instance.data_dir, instance.is_postmaster_alive) {
        (DataDir::Empty, _) => Role::Uninitialized,
        _ if instance.is_recovery_configured => Role::Replica,
        (_, true) => Role::Primary,
        (_, false) => Role::Demoted,
    });
    cx.memory.leader_change.may_lack_record = instance.is_postmaster_alive;
    let is_half = instance.unfinished.is_some_and(|what| !unfinished::is_complete(cx, what));
    if is_half {
        // The scripts run only for a complete cluster.
    } else if instance.is_postmaster_alive {
        cx.memory.callbacks.pending = Some(Callback::OnStart);
    } else if instance.data_dir == DataDir::Present && !cx.is_paused() {
        // A server that was stopped before this agent started may have WAL that the cluster does not have.
        cx.require_divergence_check();
    }
}

fn cluster(cx: &mut Context<'_>) {
    let Some(view) = cx.view() else { return };
    // A refusal applies only to the leader key that was held then.
    cx.memory.promotion.is_refused &= view.has_lock(cx.me());
    if view.system_id().is_some() || !view.is_unlocked() {
        cx.memory.may_register_cluster = false;
    }
    if cx.other_leader().is_some() {
        cx.memory.race.has_won = false;
        // Just after this member has won, a server of the DCS that lags behind may show the last leader once more.
        let (now, ttl_ms) = (cx.now(), as_ms(cx.settings().ttl));
        cx.memory.race.since_ms = cx.memory.race.since_ms.filter(|since| now.saturating_sub(*since) < ttl_ms);
        // From here on, that leader decides on requests.
        cx.memory.switchover.refusal = None;
    }
    if view.is_unlocked() {
        cx.memory.cluster.unlocked_since_ms.get_or_insert(cx.seen.now_ms);
    } else {
        cx.memory.cluster.unlocked_since_ms = None;
    }
    // An outdated key says nothing about the last leader.
    if let Some(leader) = view.leader_name().filter(|_| !cx.has_outdated_key()) {
        cx.memory.cluster.members.retain(|name, _| name == leader);
        cx.memory.cluster.former_leader = Some(leader.clone());
        cx.memory.cluster.former_session = view.leader.as_ref().and_then(|key| key.session.clone());
        cx.memory.race.backoff_since_ms = None;
        (cx.memory.race.awaits_since_ms, cx.memory.race.awaited) = (None, None);
        cx.memory.cluster.leader_before_start = None;
        backoff::satisfied(cx, Condition::Leader);
    }
    cx.memory.cluster.members.extend(view.members.iter().map(|m| (m.name.clone(), m.clone())));
    cx.memory.cluster.leader_timeline = match view.leader_member() {
        Some(leader) if leader.name != *cx.me() => leader.timeline(),
        _ => None,
    };
}

/// Maintenance mode suspends pending actions; they are reset when it ends.
fn pause(cx: &mut Context<'_>) {
    if cx.memory.was_paused && !cx.is_paused() {
        cx.memory.switchover.has_stepped_down = false;
        cx.memory.rewind = RewindState::Initial;
        if !cx.is_alive() {
            cx.require_divergence_check();
        }
        cx.memory.start.hold_until_ms = None;
    }
}

/// A rewind that has failed against the remote primary says nothing about the data once the cluster follows no other.
/// So the removal of `standby_cluster` takes back a demotion that named the wrong host.
fn standby_cluster(cx: &mut Context<'_>) {
    let is_standby_cluster = cx.in_standby_cluster();
    let has_ended = std::mem::replace(&mut cx.memory.was_standby_cluster, is_standby_cluster) && !is_standby_cluster;
    if has_ended && cx.memory.rewind == RewindState::Failed {
        cx.memory.rewind = RewindState::Initial;
        cx.require_divergence_check();
    }
}

/// Changes of the server itself: its role, and the end of a start.
fn server(cx: &mut Context<'_>) {
    sync::observe_names(cx);
    let instance = cx.instance();
    if instance.data_dir == DataDir::Empty && cx.seen.task.is_none() {
        cx.memory.role = Some(Role::Uninitialized);
    }
    let running = cx.seen.task.as_ref().map(|running| &running.task);
    let is_restarting = matches!(running, Some(Task::Restart { .. } | Task::LeadRestored { .. }));
    if cx.is_starting() || (is_restarting && !instance.is_postmaster_alive) {
        cx.memory.start.since_ms.get_or_insert(cx.seen.now_ms);
    } else {
        cx.memory.start.since_ms = None;
        // A timeout that was requested with a restart applies to the start after the stop.
        cx.memory.start.timeout_ms = cx.memory.start.timeout_ms.filter(|_| is_restarting);
    }
    if let Some(monitor) = instance.monitor.as_ref().filter(|monitor| monitor.is_streaming()) {
        let slot = monitor.receiver.as_ref().and_then(|receiver| receiver.slot_name.as_ref());
        cx.memory.stream.uses_own_slot = slot == Some(&cx.me().slot_name());
    }
    if instance.is_primary() == Some(true) {
        streaming::abandon_wait(cx);
        cx.memory.sync.before_election = None;
    } else if instance.is_primary() == Some(false) {
        // What standbys confirmed during an earlier leadership of this member does not count in the next one.
        (cx.memory.sync.names_seen, cx.memory.sync.is_settled) = (None, false);
        cx.memory.sync.ready.clear();
    }
    if !instance.accepts_connections {
        return;
    }
    let stops = cx.memory.demotion.is_some();
    cx.memory.switchover.has_stepped_down &= stops;
    if let Some(event) = cx.memory.callbacks.pending.take()
        && cx.memory.bootstrap.is_none()
    {
        let role = cx.memory.role.unwrap_or(Role::Replica);
        cx.callback(event, role);
    }
    let is_settled = cx.seen.task.is_none() && cx.memory.demotion.is_none();
    if let (Some(is_primary), true) = (instance.is_primary(), is_settled) {
        cx.memory.role = match (is_primary, cx.memory.role) {
            (true, _) => Some(Role::Primary),
            (false, Some(Role::StandbyLeader)) => Some(Role::StandbyLeader),
            (false, _) => Some(Role::Replica),
        };
    }
}

fn task_ended(cx: &mut Context<'_>, ended: &EndedTask) {
    match &ended.outcome {
        TaskOutcome::Failed(why) => cx.error(format!("{} failed: {why}", ended.task.action())),
        TaskOutcome::Cancelled => cx.info(format!("{} was cancelled", ended.task.action())),
        TaskOutcome::Done
        | TaskOutcome::Started(_)
        | TaskOutcome::Promoted(_)
        | TaskOutcome::PrePromoteFailed
        | TaskOutcome::Rewound(_) => {}
    }
    match &ended.task {
        Task::Bootstrap => cx.memory.bootstrap = bootstrap_ended(cx, &ended.outcome),
        Task::PostBootstrap => {
            let is_done = ended.outcome == TaskOutcome::Done;
            cx.memory.bootstrap = Some(if is_done { BootstrapStage::Ready } else { BootstrapStage::Failed });
        }
        Task::Clone { from, .. } => clone_ended(cx, from, &ended.outcome),
        Task::Start { role, .. } => start_ended(cx, *role, Callback::OnStart, &ended.outcome),
        Task::Restart { role, .. } => {
            start_ended(cx, *role, Callback::OnRestart, &ended.outcome);
            answer_restart(cx, &ended.outcome);
        }
        Task::Stop { .. } => stop_ended(cx, ended),
        Task::Promote { limit_ms, .. } => promote_ended(cx, *limit_ms, &ended.outcome),
        Task::Rewind { .. } => rewind_ended(cx, &ended.outcome),
        Task::CopySlots { leader, slots } => slots_copied(cx, leader, slots, &ended.outcome),
        Task::LeadRestored { .. } => {
            // This member has created its timelines.
            (cx.memory.cluster.timeline_owner, cx.memory.rewind) = (None, RewindState::Initial);
            cx.memory.cluster.owner_before_promotion = None;
            (cx.memory.promotion.is_checkpoint_ordered, cx.memory.promotion.is_checkpoint_done) = (false, false);
            cx.memory.promotion.recorded_timeline = None;
            start_ended(cx, Role::Primary, Callback::OnRestart, &ended.outcome);
            answer_restart(cx, &ended.outcome);
        }
        Task::CrashRecovery | Task::ArchiveLast => {}
    }
}

fn bootstrap_ended(cx: &mut Context<'_>, outcome: &TaskOutcome) -> Option<BootstrapStage> {
    if *outcome == TaskOutcome::Done { cx.memory.bootstrap } else { Some(BootstrapStage::Failed) }
}

fn clone_ended(cx: &mut Context<'_>, from: &str, outcome: &TaskOutcome) {
    if cx.memory.bootstrap.is_some() && *outcome != TaskOutcome::Done {
        cx.memory.bootstrap = Some(BootstrapStage::Failed);
    }
    cx.memory.rewind = RewindState::Initial;
    cx.memory.start.crash_recovery_tried_ms = None;
    if *outcome == TaskOutcome::Done {
        cx.info(format!("bootstrapped {from}"));
        cx.memory.cluster.timeline_owner = None;
        (cx.memory.start.is_fresh_clone, cx.memory.start.has_private_wal) = (true, false);
        cx.memory.start.hold_until_ms = None;
    } else {
        cx.error(format!("failed to bootstrap {from}"));
        hold(cx);
    }
}

fn start_ended(cx: &mut Context<'_>, role: Role, event: Callback, outcome: &TaskOutcome) {
    match outcome {
        TaskOutcome::Started(how) => {
            let before = cx.memory.role;
            let changed = match before {
                Some(Role::Primary | Role::Demoted) => role != Role::Primary,
                Some(Role::StandbyLeader) => role == Role::Replica,
                Some(Role::Replica) => role == Role::StandbyLeader,
                Some(Role::Promoted | Role::Uninitialized) | None => false,
            };
            let is_role_change = changed && cx.memory.callbacks.was_called;
            cx.memory.role = Some(role);
            cx.memory.start.is_fresh_clone = false;
            cx.memory.callbacks.pending = Some(if is_role_change { Callback::OnRoleChange } else { event });
            if *how == StartOutcome::Running {
                cx.memory.start.crash_recovery_tried_ms = None;
                // The next promotion of a server that cannot be a primary waits, but not its start as a standby.
                let next_try = cx.memory.start.hold_until_ms;
                cx.memory.start.hold_until_ms = next_try.filter(|_| cx.memory.leader_health.has_failed);
            }
        }
        TaskOutcome::Cancelled => {}
        TaskOutcome::Failed(_)
        | TaskOutcome::Done
        | TaskOutcome::Promoted(_)
        | TaskOutcome::PrePromoteFailed
        | TaskOutcome::Rewound(_) => {
            relaying::start_failed(cx, role);
            unhealthy_leader::start_failed(cx);
        }
    }
}

/// A failed clone or rewind is repeated after `loop_wait`, even if the next cycle starts earlier.
fn hold(cx: &mut Context<'_>) {
    let pace = as_ms(cx.settings().loop_wait);
    cx.memory.start.hold_until_ms = Some(cx.now().saturating_add(pace));
}

fn answer_restart(cx: &mut Context<'_>, outcome: &TaskOutcome) {
    let Some(id) = cx.memory.restart.reply.take() else { return };
    let reply = match outcome {
        TaskOutcome::Started(StartOutcome::Running) => Reply::Ok("restarted successfully".into()),
        TaskOutcome::Started(StartOutcome::StillStarting) => Reply::Refused("postgres is still starting".into()),
        TaskOutcome::Failed(why) => Reply::Refused(format!("restart failed: {why}")),
        TaskOutcome::Cancelled
        | TaskOutcome::Done
        | TaskOutcome::Promoted(_)
        | TaskOutcome::PrePromoteFailed
        | TaskOutcome::Rewound(_) => Reply::Refused("restart failed".into()),
    };
    cx.step(Step::Reply { id, reply });
}

fn stop_ended(cx: &mut Context<'_>, ended: &EndedTask) {
    let stopped = matches!(ended.outcome, TaskOutcome::Done);
    let role = cx.memory.role.unwrap_or(Role::Replica);
    if let Some(demotion) = &mut cx.memory.demotion {
        match ended.progress {
            Some(StopProgress::ShutDown { previous, .. }) => demotion.shutdown_lsn = Some(previous),
            Some(StopProgress::CutOff { end }) => demotion.shutdown_lsn = Some(end),
            None => {}
        }
        demotion.stage = if stopped { DemotionStage::Stopped } else { DemotionStage::Ordered };
        if let Some(end) = demotion.shutdown_lsn {
            leader_change::wal_ended(cx, end);
        }
    }
    if stopped {
        cx.callback(Callback::OnStop, role);
    }
}

fn promote_ended(cx: &mut Context<'_>, limit_ms: u64, outcome: &TaskOutcome) {
    cx.memory.promotion.ended_ms = Some(cx.now());
    match outcome {
        TaskOutcome::Promoted(in_production) => {
            if !in_production {
                unhealthy_leader::promotion_goes_on(cx, limit_ms);
            }
            cx.memory.role = Some(if *in_production { Role::Primary } else { Role::Promoted });
            cx.memory.rewind = RewindState::Initial;
            cx.memory.promotion.is_checkpoint_done = false;
            cx.memory.promotion.is_checkpoint_ordered = false;
            cx.callback(Callback::OnRoleChange, Role::Primary);
        }
        TaskOutcome::PrePromoteFailed => {
            cx.memory.promotion.script_failed_ms = Some(cx.now());
            cx.memory.promotion.is_refused = true;
        }
        TaskOutcome::Failed(_) => unhealthy_leader::promotion_failed(cx),
        TaskOutcome::Cancelled | TaskOutcome::Done | TaskOutcome::Started(_) | TaskOutcome::Rewound(_) => {}
    }
}

/// After any result, copying is repeated after `loop_wait` at the earliest: a slot that could not be copied is still
/// missing.
fn slots_copied(cx: &mut Context<'_>, leader: &Upstream, slots: &[WantedSlot], outcome: &TaskOutcome) {
    let pace = as_ms(cx.settings().loop_wait);
    cx.memory.slots.copy_hold_ms = Some(cx.now().saturating_add(pace));
    if matches!(outcome, TaskOutcome::Started(_)) {
        cx.memory.callbacks.pending = Some(Callback::OnRestart);
        let now_ms = cx.now();
        for slot in slots {
            let restarts = cx.memory.slots.copy_restarts.entry(slot.name.clone()).or_default();
            restarts.leader.clone_from(&leader.member);
            (restarts.count, restarts.last_ms, restarts.is_reported) =
                (restarts.count.saturating_add(1), now_ms, false);
        }
    }
}

fn rewind_ended(cx: &mut Context<'_>, outcome: &TaskOutcome) {
    match outcome {
        TaskOutcome::Rewound(RewindOutcome::Done) => {
            (cx.memory.rewind, cx.memory.start.has_private_wal) = (RewindState::Success, false);
            cx.memory.cluster.timeline_owner = None;
        }
        TaskOutcome::Rewound(RewindOutcome::SourceLost(why)) => {
            cx.warn(format!("Failed to rewind because the leader became unreachable: {why}"));
            if cx.instance().can_rewind {
                hold(cx);
                // The remote primary may never return. Until it does, whole data are started, and can be promoted.
                if cx.in_standby_cluster() && cx.instance().unfinished.is_none() && !cx.memory.start.has_private_wal {
                    cx.memory.rewind = RewindState::Check;
                }
            } else {
                // The rewind was interrupted: the control file no longer allows another try.
                cx.memory.rewind = RewindState::Failed;
            }
        }
        TaskOutcome::Rewound(RewindOutcome::Postponed(why)) => {
            cx.error(format!("pg_rewind is tried again later: {why}"));
            hold(cx);
        }
        TaskOutcome::Rewound(RewindOutcome::Failed(why)) => {
            cx.error(format!("Failed to rewind from a healthy leader: {why}"));
            cx.memory.rewind = RewindState::Failed;
        }
        TaskOutcome::Failed(_)
        | TaskOutcome::Cancelled
        | TaskOutcome::Done
        | TaskOutcome::Started(_)
        | TaskOutcome::Promoted(_)
        | TaskOutcome::PrePromoteFailed => hold(cx),
    }
}
