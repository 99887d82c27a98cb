//! There is no leader: race for the leader key, or leave it to others.

use crate::backoff;
use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::Step;
use crate::election::{Candidacy, candidacy, has_promised, is_outdated, is_outside_sync, wait_for_lease};
use crate::leader_change;
use crate::memory::{AwaitedMember, Condition, DemoteMode};
use crate::observation::LockOutcome;
use crate::reason::{Line, Reason};
use pgherd_cluster::{ClusterView, FailoverKey, Lsn, Role, Upstream, as_ms};

/// How soon the DCS is read again after a lost race.
const RECHECK_MS: u64 = 500;

/// How long the server of a leader may take to end after the leader has released its key.
const LAST_STOP_MS: u64 = 10_000;

/// Decides while there is no leader.
pub(crate) fn unlocked(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    if !view.is_unlocked() && cx.done().acquire.is_none() {
        return PASS;
    }
    if !view.is_unlocked() && cx.done().acquire == Some(LockOutcome::Kept) {
        // The snapshot was read again after the key was created: the cycle continues with the rules for the leader.
        return PASS;
    }
    if cx.done().acquire.is_none() && cx.done().peers.is_none() {
        cx.memory.race.since_ms = Some(cx.now());
        cx.memory.race.has_won = false;
    }
    match &cx.done().acquire {
        Some(LockOutcome::Kept) if has_promised(cx) || is_outdated(cx) => {
            if cx.is_primary() && !cx.is_paused() {
                // It accepts writes until it is stopped. The demotion releases the key after that.
                cx.demote(DemoteMode::Immediate, "demotion");
                return Flow::end(Line::DemotingNotHealthiest);
            }
            cx.step(Step::ReleaseLeader(None));
            return stand_down(cx, view);
        }
        Some(LockOutcome::Kept) => return won(cx, view),
        Some(LockOutcome::Lost | LockOutcome::Unreachable(_)) => {
            if cx.is_sync_active() {
                // Perhaps no member has won: `/sync` may have changed, and then no event follows.
                cx.wake_within(RECHECK_MS);
            }
            let is_lost = cx.done().acquire == Some(LockOutcome::Lost);
            if is_lost && cx.is_sync_active() && cx.instance().is_primary() == Some(false) {
                // The winner's first commit waits for this standby, which follows it as soon as it has seen the key. A
                // reload without any upstream would delay that.
                return Flow::end(Line::FollowingAfterFailedAcquire);
            }
            return super::following::follow(
                cx,
                view,
                Line::DemotedAfterFailedAcquire.into(),
                Line::FollowingAfterFailedAcquire.into(),
            );
        }
        None => {}
    }
    primary_without_key(cx, view)?;
    race_backoff(cx, view)?;
    let candidacy = wait_for_lease(cx, view).unwrap_or_else(|| candidacy(cx));
    if candidacy != Candidacy::Asking {
        super::in_doubt::without_leader(cx, view, candidacy == Candidacy::Run)?;
    }
    match candidacy {
        Candidacy::Asking => Flow::ask("the members for their positions"),
        Candidacy::Run => {
            cx.step(Step::AcquireLeader);
            Flow::ask("the DCS for the leader key")
        }
        Candidacy::StandDown => {
            if !cx.is_paused() {
                // The other members may have been asked a moment too early, or they leave the race to this one.
                backoff::recheck(cx, Condition::Leader, "");
            }
            stand_down(cx, view)
        }
    }
}

fn won(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let is_unknown = view.system_id().is_none();
    if is_unknown {
        // The remaining keys follow, and last the one that registers the cluster.
        cx.wake_within(1);
    }
    cx.memory.slots.last_seen_ms.clear();
    cx.memory.race.has_won = true;
    leader_change::key_acquired(cx, view);
    cx.memory.leader_health.has_failed = false;
    if let Some(request) = view.failover_request().cloned() {
        match request.candidate.filter(|_| cx.is_paused() && request.leader.is_some()) {
            Some(candidate) => {
                cx.info("Updating failover key after acquiring leader lock...");
                cx.step(Step::KeepFailoverCandidate {
                    candidate,
                    scheduled_at: request.scheduled_at,
                    expected: request.version,
                });
            }
            None => {
                cx.info("Cleaning up failover key after acquiring leader lock...");
                cx.step(Step::BlankFailover(None));
            }
        }
    }
    if cx.in_standby_cluster() {
        let reason: Reason = Line::StandbyLeaderAcquired.into();
        return super::following::follow(cx, view, Line::CannotLeadStandbyClusterAsPrimary.into(), reason);
    }
    // A replica gets here only after an operator's request.
    let is_requested_candidate = is_unknown && !cx.memory.may_register_cluster;
    let promotes = if is_requested_candidate { Line::LeadingUnknownCluster } else { Line::PromotedAcquired };
    super::holding_lock::enforce_primary(cx, view, Line::AcquiredAsLeader.into(), promotes.into())
}

fn stand_down(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let nofailover = cx.seen.node.tags.nofailover();
    let candidate_named = view.failover_request().is_some_and(|request| request.candidate.is_some());
    if candidate_named || (nofailover && !cx.is_paused()) {
        cx.require_divergence_check();
    }
    let awaited = cx.memory.race.awaited.take().filter(|_| !cx.is_paused());
    let (demote, stay) = if is_outside_sync(cx) && !cx.is_sync_mode() && !cx.is_paused() {
        (Line::DemotingNotHealthiest, Line::WaitingForNamed)
    } else if nofailover {
        (Line::DemotingNotAllowed, Line::FollowingNotAllowed)
    } else {
        (Line::DemotingNotHealthiest, Line::FollowingNotHealthiest)
    };
    let stay = awaited.map_or_else(|| stay.into(), |member| awaiting(cx, member));
    super::following::follow(cx, view, demote.into(), stay)
}

fn awaiting(cx: &Context<'_>, member: AwaitedMember) -> Reason {
    let AwaitedMember { name, more_bytes, answers } = member;
    let limit = if answers { cx.settings().primary_start_timeout } else { cx.settings().ttl };
    Reason::AwaitingMember { member: name.to_string(), more_bytes, answers, limit_seconds: limit.as_secs() }
}

/// In maintenance mode, neither the deadline nor the guard stops a primary whose leader key expires because its agent
/// has ended or cannot reach the DCS. It may still accept writes when an operator requests a failover, and after
/// maintenance mode. Unless its server is certainly no primary any more, only its own agent may take the leader key.
fn primary_without_key(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let me = cx.me();
    let request = view.failover_request().filter(|it| it.candidate.as_ref() == Some(me) && it.scheduled_at.is_none());
    // In maintenance mode, a standby races only at an operator's request.
    if cx.is_primary() || cx.in_standby_cluster() || (cx.is_paused() && request.is_none()) {
        return PASS;
    }
    let Some((member, upstream)) = last_primary(cx, view) else { return PASS };
    match cx.done().may_be_primary {
        Some(true) => {}
        Some(false) => return PASS,
        None => {
            // The leader of a switchover hands over by itself. If it has not done so and cannot be reached, it may be
            // isolated and accept writes. Only a person can know that it does not, and requests a manual failover.
            let if_silent = cx.is_paused() && request.is_some_and(FailoverKey::is_switchover);
            cx.step(Step::CheckPrimary { server: upstream, if_silent });
            return Flow::ask("the server of the last leader whether it still runs");
        }
    }
    backoff::recheck(cx, Condition::Leader, "");
    let reason = Reason::PrimaryWithoutKey { member };
    let free_ms = cx.memory.cluster.unlocked_since_ms.map_or(0, |since| cx.now().saturating_sub(since));
    if let Some(request) = request.filter(|_| free_ms >= LAST_STOP_MS) {
        // In maintenance mode, the primary's agent does not take the key while a request names another member.
        cx.record_refusal(&reason.to_string());
        cx.info("Cleaning up failover key");
        cx.step(Step::BlankFailover(Some(request.version)));
    }
    Flow::end(reason)
}

/// The last leader, if nothing has stopped its server for certain: its name, and the server's address.
fn last_primary(cx: &Context<'_>, view: &ClusterView) -> Option<(String, Upstream)> {
    let cluster = &cx.memory.cluster;
    let Some(former) = &cluster.former_leader else {
        // This agent was started after the key had expired, but its server may still receive WAL from the last leader.
        let monitor = cx.monitor().filter(|monitor| monitor.is_streaming())?;
        let (host, port) = monitor.receiver.as_ref()?.sender.clone()?;
        let name = format!("{host}:{port}");
        return Some((name, Upstream { host: Some(host), port: Some(port), ..Upstream::default() }));
    };
    // A leader that is asked to hand over stops its server before it releases the key. In a DCS without sessions, only
    // its role shows that. The processes of this server may remain for as long as it archives WAL.
    let has_stopped = view.was_released_by(former, cluster.former_session.as_ref())
        || view.member(former).is_some_and(|it| it.role() == Some(Role::Demoted));
    // Each member publishes whether it knows maintenance mode.
    let left = cluster.members.get(former).filter(|it| it.name != *cx.me() && it.is_paused())?;
    if cx.is_paused() && has_stopped {
        return None;
    }
    Some((left.name.to_string(), cx.member_upstream(left)?))
}

/// While this standby still receives WAL, the leader is alive; `primary_race_backoff` gives it time to return.
fn race_backoff(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let backoff_ms = as_ms(cx.settings().primary_race_backoff);
    let named = view.failover_request().is_some_and(|request| request.candidate.is_some() || request.site.is_some());
    if backoff_ms == 0 || cx.is_paused() || cx.in_standby_cluster() || named || cx.is_primary() {
        return PASS;
    }
    let Some(previous) = cx.memory.race.previous_position else { return PASS };
    let now = cx.now();
    let since = *cx.memory.race.backoff_since_ms.get_or_insert(now);
    let left_ms = (since + backoff_ms).saturating_sub(now);
    let moved =
        cx.position().unwrap_or(Lsn::ZERO) > previous && cx.monitor().is_some_and(|monitor| monitor.is_streaming());
    let loop_ms = as_ms(cx.settings().loop_wait);
    if left_ms == 0 || !(moved || left_ms > backoff_ms.saturating_sub(loop_ms)) {
        return PASS;
    }
    cx.wake_within(left_ms);
    Flow::end(Reason::RaceBackoff { me: cx.me().to_string(), seconds_left: (left_ms + 500) / 1000 })
}
