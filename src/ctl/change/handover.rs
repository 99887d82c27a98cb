//! Changes the leader of a cluster: asks the operator, sends the request for a switchover or failover, and follows it
//! until the cluster is whole again.

use std::time::Duration;

use pgherd_api::{Client, HttpResponse};
use pgherd_cluster::operations::refusal::RefusalCode;
use pgherd_cluster::{ClusterView, Member};

use super::advice::next_step;
use super::cluster_session::ClusterSession;
use super::follow::Follower;
use super::member_request::{MemberRequest, RequestOutcome};
use super::pooler::{PoolerArgs, Poolers};
use super::{citus, claims};
use crate::plan::commits::Intent;
use crate::plan::switchover::{self as plans, HandoverKind, HandoverOptions, HandoverPlan};
use crate::{Context, CtlError, Exit};
use abandoned_wal::WalCheck;
use chances::chances;
pub(crate) use consumers::ConsumerArgs;
use pgherd_answers::answers::failsafe::barred_by_failsafe;
use pgherd_answers::documents::{ChanceWord, MemberChance};
use pgherd_answers::view::{ClusterTiming, Groups, Mode};

mod abandoned_wal;
mod chances;
mod consumers;
mod reach;
mod site;

/// How long a question to a silent member may delay a failover.
const SILENCE_LIMIT: Duration = Duration::from_secs(1);

/// Asks the user, sends the request, and reports the result.
pub(crate) async fn hand_over(
    mut session: ClusterSession<'_>,
    kind: HandoverKind,
    options: &HandoverOptions,
    is_forced: bool,
    poolers: &PoolerArgs,
    consumers: &ConsumerArgs,
) -> Result<Exit, CtlError> {
    let context = session.context();
    let mut view = session.load_known().await?;
    session.show_before_question(&view, is_forced)?;
    warn_of_unknown_loss(&session, &view, kind).await?;
    let mut plan = plan(context, &mut session, &mut view, kind, options, is_forced).await?;
    let candidate = plan.candidate.as_deref().filter(|name| !name.is_empty());
    if let Some((why, next)) = candidate.and_then(|name| barred_by_failsafe(session.cluster, &view, name)) {
        return Err(CtlError::new(why).next(next));
    }
    session.check_commits(&view, &[Intent::Handover(candidate)], is_forced).await?;
    let mut wal_check = WalCheck::default();
    wal_check.protect(&session, &view, &plan, is_forced).await?;
    if context.extended.dry_run
        && let Some(why) = refusal(context, &session, &view, &plan).await?
    {
        let error = CtlError::new(format!("the switchover would be refused: {why}"));
        return Err(error.next(format!("pgherdctl explain {} switchover", session.cluster)));
    }
    let is_now = kind == HandoverKind::Switchover && plan.scheduled.is_none();
    if is_now {
        claims::check_leader(&session, is_forced).await?;
        citus::check_coordinator(&session, &view, |_| true, is_forced).await?;
    }
    if is_now && !consumers.ignore_consumers {
        consumers::protect(context, &session, &view, &mut plan).await?;
    }
    if is_now && !is_forced {
        reach::protect(context, &session, &view, &mut plan).await?;
    }
    site::protect(context, &session, &view, &mut plan).await?;
    let mut addresses = poolers.addresses(&view);
    if plan.scheduled.is_some() && !addresses.is_empty() {
        if !poolers.pooler.is_empty() {
            return Err(CtlError::usage("--pooler is only possible for a switchover at once, not for a scheduled one"));
        }
        session.warn("a scheduled switchover does not pause PgBouncer: its clients will get errors")?;
        addresses.clear();
    }
    let has_poolers = !addresses.is_empty();
    let poolers = Poolers::find(context, &session, &view, &addresses).await?;
    if session.dry_run(std::slice::from_ref(&plan.recipient), &MemberRequest::Handover(kind, plan.clone().into()))? {
        return Ok(Exit::Done);
    }
    let client = session.client()?;
    let mut follower = Follower::new(&session, &view);
    let mut paused = poolers.pause(&session).await?;
    let sent = async {
        let outcome = paused.during(&session, &client, request(&session, &client, &view, &plan)).await;
        let is_resumed = paused.resume(&session, &client, |view| plan.is_open_in(view), &outcome).await;
        (outcome, is_resumed)
    };
    let (outcome, is_resumed) = follower.during(&session, sent).await;
    if has_poolers {
        refuse_fallback(&session, &plan, &outcome).await?;
    }
    let end = match report_outcome(&session, &view, &plan, outcome, wal_check, is_forced).await? {
        Reported::Change(end) => settle(&session, &view, &plan, follower, end).await?,
        Reported::Final(end) => end,
    };
    Ok(if is_resumed { end } else { end.and(Exit::Partly) })
}

async fn warn_of_unknown_loss(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    kind: HandoverKind,
) -> Result<(), CtlError> {
    if session.groups() == Groups::All {
        return Ok(());
    }
    let is_silent = match view.leader_member().and_then(Member::api_url).filter(|_| kind == HandoverKind::Failover) {
        Some(api_url) => session.context().api(SILENCE_LIMIT)?.get(api_url, None).await.is_err(),
        None => false,
    };
    plans::unknown_loss(kind, view, is_silent).map_or(Ok(()), |text| session.warn(text))
}

/// Asks what the options leave open. In a Citus cluster, session and view become those of one group.
pub(crate) async fn plan<'a>(
    context: &'a Context<'a>,
    session: &mut ClusterSession<'a>,
    view: &mut ClusterView,
    kind: HandoverKind,
    options: &HandoverOptions,
    is_forced: bool,
) -> Result<HandoverPlan, CtlError> {
    if session.groups() == Groups::All {
        if context.is_confirmed(is_forced) {
            let error = CtlError::usage("For Citus clusters the --group must me specified");
            return Err(
                error.for_pgherdctl(format!("{} is a Citus cluster: name the group with --group", session.cluster))
            );
        }
        let group = context.ui.prompt_integer("Citus group", "--group").await?;
        *session = ClusterSession::new(context, session.cluster, Groups::One(group))?;
        *view = session.load().await?;
    }
    let now = session.now();
    let input = session.plan_input(view, &now, is_forced);
    let plan = session.ask_until_planned(|answers| plans::plan(&input, kind, options, answers)).await?;
    plan.warning.iter().try_for_each(|warning| session.warn(warning))?;
    Ok(plan)
}

/// Fails if no member has taken the request. Without a PgBouncer, it would then be written to the DCS. But PgBouncer
/// has been resumed, so its clients would get errors.
async fn refuse_fallback(
    session: &ClusterSession<'_>,
    plan: &HandoverPlan,
    outcome: &RequestOutcome,
) -> Result<(), CtlError> {
    let (RequestOutcome::NotSent(why) | RequestOutcome::Unknown(why)) = outcome else { return Ok(()) };
    let may_be_taken = matches!(outcome, RequestOutcome::Unknown(_));
    if may_be_taken && plan.is_accepted_in(&session.load_after_request(&unknown_outcome(plan)).await?) {
        return Ok(());
    }
    let error = CtlError::new(format!("{} has not taken the request for the switchover", plan.recipient));
    let next = "try again; with --no-pooler, the request can go through the DCS, but PgBouncer's clients get errors";
    Err(error.because(why.as_str()).with_exit(Exit::Unreachable).next(next))
}

/// The exit code so far.
enum Reported {
    /// The cluster may still change, so the command follows it.
    Change(Exit),
    /// There is nothing to follow.
    Final(Exit),
}

/// Reports the outcome of the request, or waits for it if it is still open. If no member was reached, writes the
/// request to the DCS.
async fn report_outcome(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    plan: &HandoverPlan,
    outcome: RequestOutcome,
    wal_check: WalCheck,
    is_forced: bool,
) -> Result<Reported, CtlError> {
    let end = match outcome {
        RequestOutcome::Answered(answer) if matches!(answer.status, 200 | 202) => {
            report_accepted(session, plan, &answer.text, plan.scheduled.is_some()).await?
        }
        RequestOutcome::Answered(answer) => {
            if !is_unknown(&answer) || !plan.is_accepted_in(&session.load_after_request(&unknown_outcome(plan)).await?)
            {
                return Err(request_error(plan.kind, &answer));
            }
            // The member has stopped waiting for the outcome, but the request is still in the DCS.
            session.warn(&answer.text)?;
            watch_request(session, view, plan).await?
        }
        RequestOutcome::NotSent(why) => fall_back_to_dcs(session, view, plan, &why, wal_check, is_forced).await?,
        RequestOutcome::Unknown(why) => {
            let current = session.load_after_request(&unknown_outcome(plan)).await?;
            if plan.is_accepted_in(&current) {
                let end = report_lost_answer(session, plan, &current, &why, "")?;
                return Ok(if end == Exit::Done { Reported::Change(end) } else { Reported::Final(end) });
            }
            fall_back_to_dcs(session, view, plan, &why, wal_check, is_forced).await?
        }
    };
    Ok(Reported::Change(end))
}

/// The message if the cluster cannot be read after the request.
fn unknown_outcome(plan: &HandoverPlan) -> String {
    format!("the {} was requested, its outcome is unknown", plan.kind.word())
}

/// Asks the members and returns why the leader would refuse a switchover now, by the rules of the agents. `None`: it
/// would not, or the request is for later or for a failover, which an operator may force.
async fn refusal(
    context: &Context<'_>,
    session: &ClusterSession<'_>,
    view: &ClusterView,
    plan: &HandoverPlan,
) -> Result<Option<String>, CtlError> {
    if plan.kind == HandoverKind::Failover || plan.scheduled.is_some() {
        return Ok(None);
    }
    if Mode::of(view.config_document()).is_paused && plan.candidate.as_deref().is_none_or(str::is_empty) {
        return Ok(Some("in maintenance mode, it needs a candidate".to_owned()));
    }
    let asked = chances(context, session, plan).await?;
    if asked.iter().any(|it| it.chance != ChanceWord::CannotLead) {
        return Ok(None);
    }
    let why = |it: &MemberChance| format!("{} cannot lead: {}", it.name, it.why.as_deref().unwrap_or("not known"));
    Ok(Some(asked.iter().map(why).collect::<Vec<_>>().join("; ")))
}

/// After a change of the leader: follows the cluster until it is whole again, and shows it. With `--wait`, problems
/// that existed before must end, too.
async fn settle(
    session: &ClusterSession<'_>,
    before: &ClusterView,
    plan: &HandoverPlan,
    mut follower: Follower,
    end: Exit,
) -> Result<Exit, CtlError> {
    if plan.scheduled.is_some() {
        return Ok(end);
    }
    follower.until_whole(session).await?;
    // The promotion may have failed after the leader key had moved.
    if let Some((leader, view)) = follower.promoted_leader().filter(|_| end == Exit::Done)
        && (!plan.accepts(view, leader) || plan.key().candidate.is_none() && plan.leader.as_deref() == Some(leader))
    {
        let error = CtlError::new(format!("the {} has not lasted: {leader} leads now", plan.kind.word()));
        return Err(error.next(format!("pgherdctl history {}", session.cluster)));
    }
    if end == Exit::Done && !follower.has_seen_ready_leader() && !session.has_wait_option() {
        let error = CtlError::new("the leader key has moved, but no new leader was seen to accept writes");
        return Err(error.with_exit(Exit::Unknown).next(format!("pgherdctl explain {}", session.cluster)));
    }
    let end = if end == Exit::Done { Box::pin(citus::wait_for_route(session)).await? } else { end };
    if end == Exit::Done && session.has_wait_option() { session.wait_until_healthy(before).await } else { Ok(end) }
}

/// Sends the request to its recipient.
pub(crate) async fn request(
    session: &ClusterSession<'_>,
    client: &Client,
    view: &ClusterView,
    plan: &HandoverPlan,
) -> RequestOutcome {
    let ask = async |kind| {
        session.send(client, view, &plan.recipient, &MemberRequest::Handover(kind, plan.clone().into())).await
    };
    let outcome = ask(plan.kind).await;
    match &outcome {
        // Very old versions of Patroni have only the path `/failover`.
        RequestOutcome::Answered(answer)
            if answer.status == 501 && answer.text.contains("Server does not support this operation") =>
        {
            ask(HandoverKind::Failover).await
        }
        _ => outcome,
    }
}

/// Reports an accepted request, and shows the members if they are not shown later, when the cluster is whole again.
/// Errors from here on must not cause a second request.
pub(crate) async fn report_accepted(
    session: &ClusterSession<'_>,
    plan: &HandoverPlan,
    text: &str,
    shows_members: bool,
) -> Result<Exit, CtlError> {
    let after = session.load().await;
    session.result(text)?;
    // A member that knows no sites reports any new leader as a success.
    let elsewhere = after
        .as_ref()
        .ok()
        .filter(|_| plan.scheduled.is_none())
        .and_then(|view| view.leader_name().filter(|leader| !plan.accepts(view, leader)).zip(plan.key().site));
    let has_missed_site = elsewhere.is_some();
    elsewhere.iter().try_for_each(|(leader, site)| session.warn(&format!("{leader} is not in site {site}")))?;
    match after {
        Ok(view) if shows_members => session.show_members(&view)?,
        Ok(_) => {}
        Err(error) => session.warn(&format!("{error}; the new state cannot be shown"))?,
    }
    let is_expected_leader = plan.candidate.as_deref().is_none_or(str::is_empty) || !text.contains("\" instead of \"");
    Ok(if is_expected_leader && !has_missed_site { Exit::Done } else { Exit::Failed })
}

fn is_unknown(answer: &HttpResponse) -> bool {
    answer.refusal == Some(RefusalCode::OutcomeUnknown)
}

/// The error for a request that the member has refused or could not complete.
fn request_error(kind: HandoverKind, answer: &HttpResponse) -> CtlError {
    let HttpResponse { status, text, .. } = answer;
    let (how, end) = match is_unknown(answer) {
        true => ("result unknown", Exit::Unknown),
        false => ("failed", Exit::of_status(*status)),
    };
    let error = CtlError::new(format!("{} {how}, details: {status}, {text}", kind.title())).with_exit(end);
    match next_step(answer) {
        Some(next) => error.next(next),
        None => error,
    }
}

/// Reports a request whose answer was lost, but which is in the DCS or already executed. `prefix` begins the result.
pub(crate) fn report_lost_answer(
    session: &ClusterSession<'_>,
    plan: &HandoverPlan,
    current: &ClusterView,
    why: &str,
    prefix: &str,
) -> Result<Exit, CtlError> {
    session.warn(&format!("{} took the request, but its answer did not arrive: {why}", plan.recipient))?;
    let has_moved = current.leader_name().map(|name| name.as_str()) != plan.leader.as_deref();
    if let (true, Some(leader)) = (has_moved, current.leader_name()) {
        session.result(&format!("{prefix}The leader is now \"{leader}\""))?;
        if !plan.accepts(current, leader) {
            return session.show_members(current).map(|()| Exit::Failed);
        }
    } else {
        session.result(&format!("{prefix}The request is in the DCS"))?;
    }
    session.show_members(current)?;
    Ok(if has_moved || plan.scheduled.is_some() { Exit::Done } else { Exit::Unknown })
}

/// Writes the request to the DCS, because no member can be reached.
async fn fall_back_to_dcs(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    plan: &HandoverPlan,
    why: &str,
    mut wal_check: WalCheck,
    is_forced: bool,
) -> Result<Exit, CtlError> {
    let word = plan.kind.word();
    session.warn(&format!("{} cannot be asked: {why}", plan.recipient))?;
    let question = format!("Write the request for the {word} into the DCS instead?");
    session.context().confirm_step(&question, is_forced, "the request was not written into the DCS").await?;
    // A member whose key had expired may be back.
    let current = session.load().await;
    wal_check.protect(session, current.as_ref().unwrap_or(view), plan, is_forced).await?;
    session.message(&format!("Could not {word} using Patroni api, falling back to DCS"))?;
    if !session.write_failover(&plan.key()).await? {
        let error = CtlError::new(format!("the request for the {word} could not be written into the DCS"));
        return Err(error.next("look at `list` and try again"));
    }
    if plan.scheduled.is_some() {
        session.result("The request is in the DCS")?;
        session.show_members(&session.load_after_request(&unknown_outcome(plan)).await?)?;
        return Ok(Exit::Done);
    }
    watch_request(session, view, plan).await
}

/// Waits until the members have executed a request in the DCS.
async fn watch_request(
    session: &ClusterSession<'_>,
    before: &ClusterView,
    plan: &HandoverPlan,
) -> Result<Exit, CtlError> {
    let word = plan.kind.word();
    let limit = plans::pickup_limit(ClusterTiming::of(before));
    session.message(&format!("waiting up to {} s for the members to act on it", limit.as_secs()))?;
    let _progress = session.progress(&format!("waiting for the {word}"));
    let new_leader = |view: &ClusterView| {
        view.leader_name().filter(|leader| Some(leader.as_str()) != plan.leader.as_deref()).cloned()
    };
    // A member that has won an election at the same time executes a failover that is still requested.
    let is_final =
        |view: &ClusterView, leader: &str| plan.kind == HandoverKind::Switchover || plan.accepts(view, leader);
    let has_ended = |view: &ClusterView| {
        new_leader(view).is_some_and(|leader| is_final(view, &leader)) || view.failover_request().is_none()
    };
    let current = session.until(limit, &unknown_outcome(plan), has_ended).await?;
    if let Some(leader) = new_leader(&current) {
        session.result(&format!("The leader is now \"{leader}\""))?;
        return Ok(if plan.accepts(&current, &leader) { Exit::Done } else { Exit::Failed });
    }
    if current.failover_request().is_none() {
        let error = CtlError::new(format!("the members removed the request for the {word} without executing it"));
        return Err(error.next("the leader's log says why"));
    }
    let error = CtlError::new(format!("no member has acted on the request for the {word} yet"));
    Err(error.with_exit(Exit::Unknown).next("it stays in the DCS: look at `list`, or write another one over it"))
}
