//! An operator's switchover or failover, on the leader.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::Step;
use crate::election::{action_name, failover_possible, named_neighbour};
use crate::memory::DemoteMode;
use crate::reason::Reason;
use crate::requests::{Due, due};
use pgherd_cluster::{ClusterView, FailoverKey, MemberName, MemberReport, Timeline};

use super::switchover::{CandidateLag, candidate_lag};

/// How soon a request is checked again that waits for a promotion or for the history of a new timeline.
const RECHECK_MS: u64 = 50;

/// How long a switchover waits until its candidate is a voter.
const VOTE_WAIT_MS: u64 = 5_000;

/// Decides when a demotion begins. A request that cannot be fulfilled is deleted.
pub(crate) fn on_the_leader(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let Some(request) = view.failover_request().cloned() else {
        // A leader that runs Patroni would take this for a request, and step down.
        if let Some(left) = view.failover.as_ref().filter(|key| key.site.is_some()) {
            clean_up(cx, left);
        }
        return PASS;
    };
    if cx.is_paused() && !cx.is_primary() {
        return PASS;
    }
    if !is_due(cx, &request) {
        return PASS;
    }
    if is_new_timeline(cx) || (request.is_switchover() && has_to_be_promoted(cx)) || awaits_vote(cx, view, &request) {
        cx.wake_within(RECHECK_MS);
        return PASS;
    }
    // A refusal of an earlier request does not apply to this one.
    cx.memory.switchover.refusal = None;
    let action = action_name(Some(&request));
    let bare = action.trim_start_matches("manual ");
    let me = cx.me().clone();
    let refusal = if let Some(leader) = request.leader.as_ref().filter(|leader| !leader.is_empty() && **leader != me) {
        Some(format!("{action}: leader name does not match: {leader} != {me}"))
    } else if request.candidate.as_ref() == Some(&me) {
        Some(format!("{action}: I am already the leader, no need to {bare}"))
    } else if request.candidate.is_none() && cx.is_paused() {
        let title = if request.is_switchover() { "Switchover" } else { "Manual failover" };
        Some(format!("{title} is possible only to a specific candidate in a paused state"))
    } else {
        let earlier_notes = cx.notes.len();
        match failover_possible(cx, None, false) {
            None => return Flow::ask("the members whether one could take over"),
            // A request without a leader is a failover, which may lose rows.
            Some(true) if !request.is_switchover() => return demote(cx, action),
            Some(false) if !awaits_smaller_quorum(cx, &request) => {
                Some(format!("{action}: no healthy members found, {bare} is not possible"))
            }
            Some(_) => {
                // The wait repeats this ten times a second, and logs its reason once.
                cx.notes.truncate(earlier_notes);
                match candidate_lag(cx, &request) {
                    CandidateLag::Asking => return Flow::ask("the members whether one is close behind"),
                    CandidateLag::Waiting => return PASS,
                    CandidateLag::Close => return demote(cx, action),
                    CandidateLag::Behind(why) => Some(format!("{action} refused, the primary serves on: {why}")),
                }
            }
        }
    };
    if let Some(why) = refusal {
        cx.record_refusal(&why);
        cx.warn(why);
        clean_up(cx, &request);
    }
    PASS
}

fn demote(cx: &mut Context<'_>, action: &str) -> RuleResult {
    cx.demote(DemoteMode::Graceful, &format!("{action}: demote"));
    Flow::end(Reason::DemotingMyself { action: action.to_owned() })
}

/// Whether a member could take over, but for the votes. A primary removes a lost standby from `/sync` within seconds.
fn awaits_smaller_quorum(cx: &Context<'_>, request: &FailoverKey) -> bool {
    let is_writing = cx.is_primary() && cx.position().is_some() && !cx.in_standby_cluster();
    request.is_switchover() && is_writing && cx.verdicts.iter().any(|verdict| verdict.rejection.is_none())
}

/// Whether the candidate is about to join the quorum: its machine has kept it out, or it has only just returned.
fn awaits_vote(cx: &mut Context<'_>, view: &ClusterView, request: &FailoverKey) -> bool {
    let is_warming = |name: &MemberName| view.member(name).is_some_and(|it| MemberReport::of(&it.data).is_warming);
    let named = request.candidate.clone().filter(|_| request.is_switchover() && cx.is_quorum_active());
    if named_neighbour(cx).or(named.filter(is_warming)).is_none_or(|name| view.sync.is_voter(&name)) {
        return false;
    }
    let (now, wait) = (cx.now(), &mut cx.memory.switchover.vote_wait);
    wait.take_if(|(version, _)| *version != request.version);
    now.saturating_sub(wait.get_or_insert((request.version, now)).1) < VOTE_WAIT_MS
}

/// Whether this primary was just promoted and `/history` does not contain its timeline yet: without it the next leader
/// could create the same timeline number again.
fn is_new_timeline(cx: &Context<'_>) -> bool {
    let noted = cx.view().and_then(|view| view.timeline_by_history()).unwrap_or(Timeline(1));
    cx.is_primary()
        && !cx.in_standby_cluster()
        && !cx.memory.promotion.is_checkpoint_done
        && cx.timeline().is_some_and(|own| own > noted)
}

/// Whether the leader was restarted as a standby and is about to become the primary again. A switchover waits for that:
/// the leader may have rows that no other member has, and only a primary sends them to the candidate. It does not wait
/// for a promotion that fails or hangs, because as long as the request names a candidate, no other member takes over.
fn has_to_be_promoted(cx: &Context<'_>) -> bool {
    let is_possible = !cx.memory.leader_health.has_failed && super::unhealthy_leader::promotion_limit_ms(cx) > 0;
    is_possible && cx.instance().is_primary() == Some(false) && !cx.in_standby_cluster()
}

/// Whether the request must be executed now. One without a schedule is due at once; one with an invalid schedule, or
/// one that is long past, is deleted.
fn is_due(cx: &mut Context<'_>, request: &FailoverKey) -> bool {
    let Some(text) = request.scheduled_at.clone() else { return true };
    let Ok(moment) = text.parse::<jiff::Timestamp>() else {
        cx.warn(format!("Incorrect value of scheduled_at: {text}"));
        clean_up(cx, request);
        return false;
    };
    let what = action_name(Some(request)).trim_start_matches("manual ");
    let due = due(cx, what, moment.as_millisecond(), &text);
    if due == Due::Stale {
        clean_up(cx, request);
    }
    due == Due::Now
}

fn clean_up(cx: &mut Context<'_>, request: &FailoverKey) {
    cx.info("Cleaning up failover key");
    cx.step(Step::BlankFailover(Some(request.version)));
}
