//! The local data may be from the past (`ha::recency`): the member writes no WAL before the others have been asked.
//!
//! It would write some in three situations: by crash recovery in single-user mode, by a promotion with a leader key
//! that it finds in the DCS, and by a promotion after a race.

use crate::backoff;
use crate::context::{Context, Flow, PASS, RuleResult};
use crate::election::is_outside_sync;
use crate::memory::Condition;
use crate::observation::LockOutcome;
use crate::reason::{Doubt, Line, Reason, WalEnd};
use crate::recency::{self, Asking};
use pgherd_cluster::{ClusterView, History, as_ms};

/// How long a member with more WAL has to take the leader key, before this one fetches that WAL in order to lead.
const FETCH_AFTER_MS: u64 = 3_000;

/// How soon a member that has not answered is asked again.
const RECHECK_MS: u64 = 500;

/// What happens before a crashed primary is started.
pub(super) enum CrashRecovery {
    /// Single-user recovery may write its checkpoint.
    Allowed,
    /// The server recovers as a standby, which writes no WAL.
    AsStandby,
    /// That is not known yet.
    Undecided(RuleResult),
}

/// Single-user recovery writes a checkpoint at the end of the local WAL. If the cluster has continued this timeline,
/// the checkpoint makes the data diverge at a place that no timeline history shows. But data that go beyond the fork
/// need it: as a standby, they could follow the new timeline from the archive with pages of the old one.
pub(super) fn crash_recovery(cx: &mut Context<'_>, view: &ClusterView) -> CrashRecovery {
    let instance = cx.instance();
    let Some(control) = instance.control.as_ref().filter(|_| cx.memory.recency.is_in_doubt) else {
        return CrashRecovery::Allowed;
    };
    // Between a promotion and the next checkpoint, the end of the WAL cannot be found.
    let is_just_promoted = control.min_recovery_timeline > control.checkpoint_timeline;
    let timeline = control.checkpoint_timeline.max(control.min_recovery_timeline);
    if !instance.is_recovery_configured {
        cx.memory.cluster.timeline_owner = timeline.map(|timeline| (timeline, cx.me().clone()));
    }
    if cx.done().renewal == Some(LockOutcome::Kept) {
        // No other member has begun a timeline, unless the DCS is from the past, too.
        return CrashRecovery::AsStandby;
    }
    let Some(wal) = instance.wal_on_disk.filter(|_| !is_just_promoted) else { return CrashRecovery::Allowed };
    let Some(position) = wal.end else {
        // The timeline is known as soon as the WAL was read, with or without success.
        return if wal.timeline.is_none() { wait(cx, Doubt::ReadingWal) } else { CrashRecovery::Allowed };
    };
    let history = view.history.as_ref().map(History::lines).unwrap_or_default();
    if let Some(fork) = history.iter().find(|line| Some(line.timeline) == timeline) {
        return if position < fork.switch { CrashRecovery::AsStandby } else { CrashRecovery::Allowed };
    }
    if !view.is_unlocked() {
        return wait(cx, Doubt::AwaitingHistory);
    }
    match recency::examine(cx, view, WalEnd { position, timeline }) {
        Err(Asking) => CrashRecovery::Undecided(ask()),
        Ok(None) => CrashRecovery::Allowed,
        Ok(Some(Doubt::Behind { ahead, published, .. }))
            if published.is_some() || ahead.iter().any(|member| member.end.timeline == timeline) =>
        {
            CrashRecovery::AsStandby
        }
        Ok(Some(doubt @ Doubt::Unanswered { .. })) => wait(cx, doubt),
        // A member on a later timeline will lead, and record the fork.
        Ok(Some(Doubt::Behind { .. } | Doubt::OtherPrimary(_) | Doubt::ReadingWal | Doubt::AwaitingHistory)) => {
            wait(cx, Doubt::AwaitingHistory)
        }
    }
}

/// Keeps the server down, for one `ttl` at most.
fn wait(cx: &mut Context<'_>, doubt: Doubt) -> CrashRecovery {
    if !cx.awaits(Some(cx.memory.recency.since_ms.saturating_add(as_ms(cx.settings().ttl)))) {
        return CrashRecovery::Allowed;
    }
    cx.wake_within(RECHECK_MS);
    CrashRecovery::Undecided(Flow::end(Reason::InDoubt(doubt)))
}

/// The DCS names this standby as the leader. Passes if it may be promoted.
pub(super) fn with_leader_key(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    if !cx.memory.recency.is_in_doubt || cx.is_primary() {
        return PASS;
    }
    let doubt = match examine_standby(cx, view) {
        Err(Asking) => return ask(),
        Ok(Some(doubt)) => doubt,
        Ok(None) => {
            recency::confirm(cx);
            return PASS;
        }
    };
    if doubt.needs_operator() {
        cx.warn(format!("Releasing the leader key: {doubt}"));
        cx.release(None);
        cx.wake_within(RECHECK_MS);
        return Flow::end(Reason::InDoubt(doubt));
    }
    // Without `/status`, which must not go back to the position of these data.
    match cx.renewal() {
        None => return Flow::ask("the DCS to renew the lease"),
        Some(LockOutcome::Kept) => super::manual::on_the_leader(cx, view)?,
        Some(LockOutcome::Lost | LockOutcome::Unreachable(_)) => return Flow::end(Line::NotPromotingFailedUpdate),
    }
    cx.wake_within(RECHECK_MS);
    Flow::end(Reason::InDoubt(doubt))
}

/// There is no leader. Passes if the usual rules decide. `would_race`: by them, this member takes the leader key.
pub(super) fn without_leader(cx: &mut Context<'_>, view: &ClusterView, would_race: bool) -> RuleResult {
    let is_chosen = super::identity::is_requested_candidate(cx);
    if !cx.memory.recency.is_in_doubt || cx.is_primary() || cx.is_paused() || is_chosen {
        return PASS;
    }
    let is_eligible = !cx.seen.node.tags.nofailover() && !is_outside_sync(cx) && view.failover_request().is_none();
    if !would_race && !is_eligible {
        return PASS;
    }
    let doubt = match examine_standby(cx, view) {
        Err(Asking) => return ask(),
        Ok(Some(doubt)) => doubt,
        Ok(None) => return PASS,
    };
    if !would_race && !doubt.needs_operator() {
        return PASS;
    }
    backoff::recheck(cx, Condition::Leader, "");
    if let Doubt::Behind { ahead, .. } = &doubt {
        // A member with more WAL may be unable to lead: because of its tags, or because `/sync` does not name it.
        let fetch_from_ms = cx.memory.cluster.unlocked_since_ms.map(|since| since.saturating_add(FETCH_AFTER_MS));
        if !cx.awaits(fetch_from_ms) {
            cx.memory.recency.source = ahead.iter().find(|member| member.is_running).map(|it| it.name.clone());
        }
    } else if !doubt.needs_operator() {
        cx.wake_within(RECHECK_MS);
    }
    super::following::follow(cx, view, Line::DemotingNotHealthiest.into(), Reason::InDoubt(doubt))
}

fn ask() -> RuleResult {
    Flow::ask("the members whether they have later WAL")
}

/// Why the running server must not lead, if there is a reason. While it replays WAL that its position does not show, it
/// is not known to be behind.
fn examine_standby(cx: &mut Context<'_>, view: &ClusterView) -> Result<Option<Doubt>, Asking> {
    let Some(position) = cx.position() else { return Ok(Some(Doubt::ReadingWal)) };
    let doubt = recency::examine(cx, view, WalEnd { position, timeline: cx.timeline() })?;
    let may_have_more = cx.instance().wal_on_disk.is_some();
    Ok(if may_have_more && matches!(doubt, Some(Doubt::Behind { .. })) { Some(Doubt::ReadingWal) } else { doubt })
}
