//! `restart`: restarts PostgreSQL on members, one after the other, now or at a scheduled time.

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Completion, Features};
use crate::change::advice::next_step;
use crate::change::cluster_session::{ClusterSession, OnNoAnswer};
use crate::change::follow::Follower;
use crate::change::member_request::MemberRequest;
use crate::change::pooler::{PoolerArgs, during_restart};
use crate::change::replay::wait_for_replay;
use crate::change::{applied_settings, citus, claims};
use crate::plan::commits::Intent;
use crate::plan::restart::{self as plans, RestartOptions, RestartOrder, RestartPlan};
use crate::plan::targets::{self, MemberAction, MemberSelector};
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{RoleFilter, find};
use pgherd_api::{Client, HttpResponse};
use pgherd_cluster::tags::is_truthy;
use pgherd_cluster::{ClusterView, MemberName};

/// Arguments of `restart`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features { wait: true, ..Features::CHANGE }.asking(Asks::Questions), after_help = "\
Examples:
  pgherdctl restart demo --pending        members whose settings need a restart
  pgherdctl restart demo node2 --yes")]
#[command(mut_args = ClusterArgs::required())]
pub struct RestartArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Only these members
    #[arg(value_name = "MEMBER_NAMES", add = Completion::Members)]
    pub members: Vec<String>,
    /// Restart only members with this role
    #[arg(short = 'r', long, value_enum)]
    pub role: Option<RoleFilter>,
    /// Restart only one of the members, selected at random
    #[arg(long)]
    pub any: bool,
    /// Restart at this time, for example 2030-01-31T04:00Z; without an offset, it is local time
    #[arg(long, value_name = "TIME")]
    pub scheduled: Option<String>,
    /// Restart only members whose PostgreSQL is older than this, for example 17.2
    #[arg(long, value_name = "VERSION")]
    pub pg_version: Option<String>,
    /// Restart only members whose settings need a restart
    #[arg(long)]
    pub pending: bool,
    /// Time limit of the start (90s, 5min). After it, the restart has failed, and another member may become the leader
    #[arg(long, value_name = "TIME")]
    pub timeout: Option<String>,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub poolers: PoolerArgs,
}

/// Runs `restart`.
pub(super) async fn run(context: &Context<'_>, args: &RestartArgs) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(args.cluster.given())?;
    let session = ClusterSession::new(context, cluster, context.groups())?;
    if args.pending && session.is_strict() {
        applied_settings::wait(&session).await?;
    }
    let view = session.load_known().await?;
    let plan = plan(&session, &view, args).await?;
    let names: Vec<&str> = plan.members.iter().map(MemberName::as_str).collect();
    // Scheduled restarts happen at the same time.
    let together = if plan.scheduled.is_some() { names.len().max(1) } else { 1 };
    session.check_commits(&view, &Vec::from_iter(names.chunks(together).map(Intent::Restart)), args.force).await?;
    if plan.scheduled.is_none() {
        claims::check_roles(&session, &view, &names, args.force).await?;
        citus::check_coordinator(&session, &view, |name| names.contains(&name), args.force).await?;
    }
    let mut follower = Follower::new(&session, &view);
    let end = execute(&session, &view, &plan, &args.poolers).await?;
    if end != Exit::Done || plan.scheduled.is_some() || context.extended.dry_run {
        return Ok(end);
    }
    if plan.members.is_empty() {
        session.result("No restart is needed")?;
        return Ok(end);
    }
    follower.until_whole(&session).await?;
    report_pending(&session, &plan.members).await?;
    if session.has_wait_option() { session.wait_until_healthy(&view).await } else { Ok(end) }
}

/// Selects the members, and asks the operator.
pub(crate) async fn plan(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    args: &RestartArgs,
) -> Result<RestartPlan, CtlError> {
    let options = RestartOptions {
        names: args.members.clone(),
        role: args.role.unwrap_or_default(),
        any: args.any.then(|| session.random_seed()),
        scheduled: args.scheduled.clone(),
        pg_version: args.pg_version.clone(),
        is_pending: args.pending,
        timeout: args.timeout.clone(),
    };
    let wanted = MemberSelector::of(session.cluster, MemberAction::Restart, &options.names, options.role);
    targets::check_has_candidates(view, &wanted).map_err(|no| no.refusal(view))?;
    session.show_before_question(view, args.force)?;
    let now = session.now();
    let input = session.plan_input(view, &now, args.force);
    session.ask_until_planned(|answers| plans::plan(&input, &options, answers)).await
}

/// Sends the requests, and reports the answers.
pub(crate) async fn execute(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    plan: &RestartPlan,
    poolers: &PoolerArgs,
) -> Result<Exit, CtlError> {
    let client = session.client()?;
    plan.order.explanation().map_or(Ok(()), |order| session.message(&order))?;
    let request = MemberRequest::Restart(plan.body.clone());
    if session.dry_run(&plan.members, &request)? {
        return Ok(Exit::Done);
    }
    let ends = session
        .for_each_member(&plan.members, OnNoAnswer::Stop, async |name| {
            let earlier = match plan.replaced.contains(name) {
                true => cancel_scheduled_restart(session, &client, view, name).await?,
                false => Exit::Done,
            };
            let restart = session.ask_member(&client, view, name, "restart", &request);
            let poolers = match plan.scheduled.is_none() && view.has_lock(name) {
                true => poolers.addresses(view),
                false => Vec::new(),
            };
            let answer = during_restart(session, &client, view, &poolers, restart).await?;
            let end = report_result(session, name, &answer)?;
            if end == Exit::Done && matches!(plan.order, RestartOrder::LeaderFirst(_)) {
                wait_for_replay(session, &client, view, name, &plan.members).await;
            }
            Ok(if earlier == Exit::Done { end } else { earlier.and(end) })
        })
        .await?;
    Ok(Exit::of_all(ends))
}

/// Names the restarted members that still need a restart. Hot standby requires that some settings are not lower than on
/// the primary, so a standby keeps the old values until the primary has been restarted.
async fn report_pending(session: &ClusterSession<'_>, members: &[MemberName]) -> Result<(), CtlError> {
    let Ok(view) = session.load().await else { return Ok(()) };
    let is_pending = |name: &&MemberName| {
        let member = find(&view, name);
        member.and_then(|member| member.data.get("pending_restart")).is_some_and(is_truthy)
    };
    let pending: Vec<MemberName> = members.iter().filter(is_pending).cloned().collect();
    if pending.is_empty() {
        return Ok(());
    }
    let why = "a standby keeps some settings until the leader was restarted with the new ones";
    session.warn(&format!("still waiting for a restart: {} ({why}). Run the command again", targets::listed(&pending)))
}

/// Cancels a member's scheduled restart, because a member can have only one.
async fn cancel_scheduled_restart(
    session: &ClusterSession<'_>,
    client: &Client,
    view: &ClusterView,
    name: &MemberName,
) -> Result<Exit, CtlError> {
    let request = MemberRequest::CancelRestart;
    let action = "flush scheduled restart";
    let answer = session.ask_member(client, view, name, action, &request).await?;
    if answer.is_success() { Ok(Exit::Done) } else { session.report_refusal(action, name, &answer) }
}

fn report_result(session: &ClusterSession<'_>, name: &MemberName, answer: &HttpResponse) -> Result<Exit, CtlError> {
    match answer.status {
        200 => session.member_result(name, &format!("Success: restart on member {name}"))?,
        202 => session.member_result(name, &format!("Success: restart scheduled on member {name}"))?,
        409 => {
            let line = format!("Failed: another restart is already scheduled on member {name}");
            session.member_problem(name, Exit::Failed, &line, next_step(answer))?;
            return Ok(Exit::Failed);
        }
        _ => return session.report_refusal("restart", name, answer),
    }
    Ok(Exit::Done)
}
