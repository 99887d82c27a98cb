//! A planned switchover loses no rows: a member gets the leader key only when it has received every row that was ever
//! acknowledged.
//!
//! Before the stop a candidate must be close behind the current position of the primary, which continues to serve
//! clients. After the stop it must have received the end of the WAL. If no member has, the old leader keeps the key and
//! starts as the primary again. A manual failover, which names no leader, may lose rows, as the operator ordered.
//! Candidates that run Patroni race by its own rules, so all this is decided before the key is released.

use crate::context::{Context, Flow};
use crate::decision::{Step, Task};
use crate::election::{action_name, could_race, failover_possible};
use crate::memory::{CatchUp, Demotion, RewindState};
use crate::observation::LockOutcome;
use crate::reason::{Line, Reason};
use pgherd_cluster::{FailoverKey, Lsn, MemberName, MemberReport, PeerAnswer, Recovery, Role, Status, as_ms};

/// How soon the members are asked again.
pub(super) const ASK_AGAIN_MS: u64 = 100;

/// How long the primary waits for a candidate to catch up while it serves clients; then the switchover is refused. The
/// operator is informed within 20 s.
const CATCH_UP_MS: u64 = 10_000;

/// A candidate that has received what the primary had at most this long ago receives the rest during the shutdown.
const FRESH_MS: u64 = 3_000;

/// A candidate replays this much WAL while the primary shuts down, and more before that.
const BACKLOG_BYTES: u64 = 8_000_000;

/// How long the primary waits for that, and for a candidate that reports `warming`; then it stops all the same.
const PREPARE_MS: u64 = 5_000;

/// After the end of the server no more WAL is sent; what was sent reaches the standby's disk within this time.
const LAST_BYTES_MS: u64 = 1_000;

/// Whether a candidate is close enough behind this primary for a switchover.
pub(super) enum CandidateLag {
    /// The members must be asked first; the step is ordered.
    Asking,
    /// Not yet: the primary continues and checks again soon.
    Waiting,
    /// A candidate is close enough.
    Close,
    /// No candidate caught up in time, with the reason.
    Behind(String),
}

/// Compares the candidates with the primary's current position. A member with a dead connection reports that it
/// streams, but its position does not advance.
pub(super) fn candidate_lag(cx: &mut Context<'_>, request: &FailoverKey) -> CandidateLag {
    let Some(own) = cx.position().filter(|_| cx.is_primary() && !cx.in_standby_cluster()) else {
        return CandidateLag::Close;
    };
    let now = cx.now();
    let known = cx.memory.switchover.catch_up.clone().filter(|known| known.request == request.version);
    let is_new = known.is_none();
    let mut wait = known.unwrap_or(CatchUp { request: request.version, since_ms: now, mark: own, mark_ms: now });
    let (is_there, why) = match lacking(cx, wait.mark) {
        None => return CandidateLag::Asking,
        Some(None) => (true, String::new()),
        Some(Some(why)) => (false, why),
    };
    let is_close = is_there && now.saturating_sub(wait.mark_ms) <= FRESH_MS;
    if is_close && (now.saturating_sub(wait.since_ms) >= PREPARE_MS || !is_preparing(cx)) {
        return CandidateLag::Close;
    }
    if now.saturating_sub(wait.since_ms) >= CATCH_UP_MS {
        let why = if is_there { "every member is more than three seconds behind this primary".to_owned() } else { why };
        // The rest of this cycle may call this function again.
        cx.memory.switchover.catch_up = Some(wait);
        return CandidateLag::Behind(why);
    }
    if is_there {
        (wait.mark, wait.mark_ms) = (own, now);
    } else if is_new {
        let seconds = CATCH_UP_MS / 1000;
        cx.info(format!("{}: waiting up to {seconds} s, {why}", action_name(Some(request))));
    }
    cx.memory.switchover.catch_up = Some(wait);
    cx.wake_within(ASK_AGAIN_MS);
    CandidateLag::Waiting
}

/// Whether a candidate is still replaying a backlog, or [getting ready to lead](MemberReport::is_warming). One that
/// delays its replay on purpose would not get closer.
fn is_preparing(cx: &Context<'_>) -> bool {
    let is_busy = |name: &MemberName| {
        let report =
            cx.view().and_then(|view| view.member(name)).map(|it| MemberReport::of(&it.data)).unwrap_or_default();
        let answer = cx.done().peers.as_ref().and_then(|peers| peers.get(name));
        let has_backlog =
            matches!(answer, Some(PeerAnswer::Answered { backlog_bytes, .. }) if *backlog_bytes > BACKLOG_BYTES);
        report.is_warming || (has_backlog && report.apply_delay_ms.is_none())
    };
    cx.verdicts.iter().filter(|verdict| verdict.rejection.is_none()).any(|verdict| is_busy(&verdict.member))
}

/// Why no member that could take over has received WAL up to this position; the inner `None`: one has. The outer
/// `None`: the members must be asked first.
#[allow(clippy::option_option, reason = "the outer one is missing knowledge, the inner one a result")]
pub(super) fn lacking(cx: &mut Context<'_>, position: Lsn) -> Option<Option<String>> {
    // This runs ten times a second, so its log lines are kept apart; the callers log the reason once.
    let earlier = std::mem::take(&mut cx.notes);
    let is_possible = failover_possible(cx, Some(position), false);
    let why: Vec<String> = std::mem::replace(&mut cx.notes, earlier).into_iter().map(|note| note.text).collect();
    Some((!is_possible?).then(|| why.join("; ")))
}

/// What happens to the leader key after a clean or planned stop, while this member still holds it.
pub(super) enum ReleaseDecision {
    /// The cycle ends, or needs an outcome.
    Flow(Flow),
    /// The key can be released, with this position.
    Release(Option<Lsn>),
    /// This member no longer holds the key.
    Lost,
}

/// Decides whether another member may take over after the stop.
pub(super) fn after_the_stop(cx: &mut Context<'_>, demotion: &Demotion) -> ReleaseDecision {
    let request = cx.view().and_then(|view| view.failover_request()).cloned();
    let is_by_hand = request.as_ref().is_some_and(|request| !request.is_switchover()) && !cx.seen.is_leaving;
    if !was_primary(cx) || is_by_hand || !could_race(cx) {
        return ReleaseDecision::Release(demotion.shutdown_lsn);
    }
    match cx.renewal() {
        None => return ask("the DCS to renew the lease"),
        Some(LockOutcome::Kept) => {}
        Some(LockOutcome::Unreachable(_)) if cx.seen.leads() => return wait(cx, demotion),
        Some(LockOutcome::Lost | LockOutcome::Unreachable(_)) => return ReleaseDecision::Lost,
    }
    let end = demotion.shutdown_lsn.or_else(|| clean_end(cx));
    let why = match end {
        None => "it is not known where the WAL of this server ends".to_owned(),
        Some(end) => match lacking(cx, end) {
            None => return ask("the members whether they have the end of the WAL"),
            Some(None) => return ReleaseDecision::Release(Some(end)),
            Some(Some(why)) => why,
        },
    };
    let now = cx.now();
    let since = demotion.lacking_since_ms.unwrap_or(now);
    if let Some(demotion) = &mut cx.memory.demotion {
        demotion.lacking_since_ms = Some(since);
    }
    if end.is_some() && now.saturating_sub(since) < LAST_BYTES_MS {
        return wait(cx, demotion);
    }
    let flow =
        if cx.seen.is_leaving { keep_for_later(cx, end, &why) } else { resume_leadership(cx, request.as_ref(), why) };
    ReleaseDecision::Flow(flow)
}

fn ask(what: &str) -> ReleaseDecision {
    ReleaseDecision::Flow(Flow::NeedOutcome(Reason::Asking { what: what.to_owned() }))
}

fn wait(cx: &mut Context<'_>, demotion: &Demotion) -> ReleaseDecision {
    cx.wake_within(ASK_AGAIN_MS);
    ReleaseDecision::Flow(Flow::End(Reason::LockKeptDuring { action: demotion.action.clone() }))
}

/// Whether the server was a primary: only then it can have rows that no other member has.
fn was_primary(cx: &Context<'_>) -> bool {
    let state = cx.instance().control.as_ref().map(|control| control.cluster_state.as_str());
    !cx.in_standby_cluster() && !matches!(state, Some("shut down in recovery" | "in archive recovery"))
}

fn clean_end(cx: &Context<'_>) -> Option<Lsn> {
    let control = cx.instance().control.as_ref().filter(|control| control.cluster_state == "shut down")?;
    Some(control.checkpoint)
}

/// This member has rows that no other member has: it becomes the primary again.
fn resume_leadership(cx: &mut Context<'_>, request: Option<&FailoverKey>, why: String) -> Flow {
    let action = action_name(request);
    cx.warn(format!("{action} taken back, this node starts as the primary again: {why}"));
    if let Some(request) = request {
        cx.step(Step::BlankFailover(Some(request.version)));
    }
    cx.record_refusal(&why);
    cx.memory.demotion = None;
    // If the leader key is lost during the start, the start of a primary must be cancelled.
    cx.memory.role = Some(Role::Primary);
    cx.memory.rewind = RewindState::Initial;
    cx.memory.start.is_recovering = true;
    cx.begin(Task::Start {
        action: "starting as the primary again".into(),
        recovery: Recovery::None,
        role: Role::Primary,
        timeout_ms: Some(as_ms(cx.settings().primary_start_timeout)),
    });
    Flow::End(Line::SwitchoverTakenBack.into())
}

/// The agent must end, and no other member has every row. The key is not released: if the agent starts again within
/// `ttl`, it continues to lead with all rows. After that the members elect a leader by the usual rules, and by the
/// position that is published here.
fn keep_for_later(cx: &mut Context<'_>, end: Option<Lsn>, why: &str) -> Flow {
    let ttl = cx.settings().ttl.as_secs();
    cx.warn(format!(
        "the leader key is not released but left to expire: {why}. Nothing is lost if this agent is started again within \
         {ttl} s; after that maximum_lag_on_failover limits who may lead"
    ));
    if let (Some(end), Some(view)) = (end, cx.view()) {
        let status = Status { optime: Some(end), ..view.status.clone() };
        cx.step(Step::WriteStatus(status));
    }
    cx.memory.demotion = None;
    let message = "stopped";
    cx.step(Step::Exit { keep_server: false, message: message.to_owned() });
    Flow::End(Reason::Leaving { message: message.to_owned() })
}
