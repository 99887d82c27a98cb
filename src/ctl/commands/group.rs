//! `group`: shows the groups of a cluster, and moves shards between them. The coordinator's leader does the work, see
//! `operations::citus`.

use std::ops::ControlFlow;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Features};
use crate::change::cluster_session::ClusterSession;
use crate::change::operation::{self, FollowedRun};
use crate::gather::citus::shards;
use crate::{Context, CtlError, Exit};
use pgherd_answers::answers::citus::{list, planned_moves};
use pgherd_answers::render::citus as render;
use pgherd_answers::view::{Groups, Topic, members};
use pgherd_cluster::ClusterView;
use pgherd_cluster::citus::shards::MoveOrder;
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::operations::running::Run;

/// Subcommands of `group`.
#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "\
Examples:
  pgherdctl group list demo
  pgherdctl group rebalance demo
  pgherdctl group drain demo --group 2")]
pub enum GroupCommand {
    /// Show the groups with their shards
    List(ListGroupsArgs),
    /// Spread the shards evenly over the workers
    Rebalance(RebalanceArgs),
    /// Move all shards out of a group, remove it, and let its members leave
    Drain(DrainArgs),
}

/// Arguments of `group list`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
If the coordinator does not answer, the groups are shown without their shards, and the exit code is not 0.
Examples:
  pgherdctl group list demo")]
pub struct ListGroupsArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Arguments of `group rebalance`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only().asking(Asks::OnlyQuestions), after_help = "\
Clients go on reading and writing. After an interruption the work goes on, and the repeated command follows it again.
Examples:
  pgherdctl group rebalance demo --dry-run
  pgherdctl group rebalance demo --yes")]
pub struct RebalanceArgs {
    #[command(flatten)]
    pub moves: MoveArgs,
}

/// Arguments of `group drain`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only().asking(Asks::OnlyQuestions), after_help = "\
The members stop, and keep their data directories. After an interruption, repeat the command.
Examples:
  pgherdctl group drain demo --group 2")]
pub struct DrainArgs {
    #[command(flatten)]
    pub moves: MoveArgs,
}

/// The options of both commands that move shards.
#[derive(Clone, Debug, clap::Args)]
pub struct MoveArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Let writes to each shard wait while it moves; for tables without a primary key
    #[arg(long)]
    pub block_writes: bool,
    /// End when the work has begun
    #[arg(long)]
    pub no_wait: bool,
    /// End the running work; the shards that have moved stay where they are
    #[arg(long, conflicts_with_all = ["block_writes", "no_wait"])]
    pub cancel: bool,
}

/// Runs `group`.
pub(super) async fn run(context: &Context<'_>, command: &GroupCommand) -> Result<Exit, CtlError> {
    let (GroupCommand::List(ListGroupsArgs { cluster })
    | GroupCommand::Rebalance(RebalanceArgs { moves: MoveArgs { cluster, .. } })
    | GroupCommand::Drain(DrainArgs { moves: MoveArgs { cluster, .. } })) = command;
    let session = ClusterSession::new(context, context.cluster_name(cluster.given())?, Groups::All)?;
    let (name, view) = (session.cluster, session.load().await?);
    if view == ClusterView::default() {
        let error = CtlError::new(format!("there is no cluster {name} with Citus groups")).with_exit(Exit::NotFound);
        return Err(error.next("check its name; `list` shows a cluster without groups"));
    }
    let group =
        context.group.map(|group| u32::try_from(group).map_err(|_| CtlError::usage("--group needs a number from 0")));
    match (command, group.transpose()?) {
        (GroupCommand::List(_), group) => show(&session, &view, group).await,
        (GroupCommand::Rebalance(args), None) => move_shards(&session, &view, None, &args.moves).await,
        (GroupCommand::Drain(args), Some(group)) => move_shards(&session, &view, Some(group), &args.moves).await,
        (GroupCommand::Rebalance(_), Some(_)) => {
            Err(CtlError::usage("all groups are rebalanced together").next("leave out --group"))
        }
        (GroupCommand::Drain(_), None) => {
            Err(CtlError::usage("name the group to drain with --group").next(format!("pgherdctl group list {name}")))
        }
    }
}

async fn show(session: &ClusterSession<'_>, view: &ClusterView, only: Option<u32>) -> Result<Exit, CtlError> {
    let (context, cluster) = (session.context(), session.cluster);
    let databases = shards(context, cluster, view, false).await;
    let mut list = list(cluster, view, databases.as_deref().ok());
    list.groups.retain(|entry| only.is_none_or(|group| entry.group == group));
    if let (Some(group), []) = (only, list.groups.as_slice()) {
        let error = CtlError::new(format!("cluster {cluster} has no group {group}")).with_exit(Exit::NotFound);
        return Err(error.next(format!("pgherdctl group list {cluster}")));
    }
    let format = context.extended.format.unwrap_or_default();
    context.ui.data_styled(&render::list(&list, format, context.ui.stdout_style()))?;
    // A second document would follow the first.
    let Err(error) = databases else { return Ok(Exit::Done) };
    context.ui.warn(&[vec![error.to_string()], error.causes()].concat().join(": "))?;
    error.hint.iter().try_for_each(|hint| context.ui.hint(hint))?;
    Ok(error.exit())
}

async fn move_shards(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    drain: Option<u32>,
    args: &MoveArgs,
) -> Result<Exit, CtlError> {
    let (context, cluster) = (session.context(), session.cluster);
    let order = MoveOrder { drain, block_writes: args.block_writes };
    let is_same = |run: &&Run| matches!(run.order(), Some(Order::MoveShards(open)) if open.drain == drain);
    let open = session.runs().await?.iter().filter(|run| run.outcome.is_none()).find(is_same).cloned();
    let followed = match open {
        Some(run) if context.extended.dry_run => {
            let verb = if args.cancel { "cancel" } else { "follow" };
            return session.result(&format!("Would {verb} {}", run.title())).map(|()| Exit::Done);
        }
        Some(run) if args.cancel => {
            let outcome = operation::cancel(session, view, &run).await?;
            return session.result(&format!("Cancelled: {}", outcome.message)).map(|()| Exit::Done);
        }
        Some(run) => {
            session.message(&format!("Following {}", run.title()))?;
            FollowedRun::new(session, view, run)?
        }
        None if args.cancel => {
            let error = CtlError::new(format!("no such `{}` is running", order.command())).with_exit(Exit::NotFound);
            return Err(error.next(format!("pgherdctl op list {cluster} --group 0")));
        }
        None => match Box::pin(begin(session, view, order)).await? {
            ControlFlow::Break(end) => return Ok(end),
            ControlFlow::Continue(followed) => followed,
        },
    };
    if args.no_wait {
        let id = &followed.state.run.id;
        return session
            .result(&format!("Started; to follow it: pgherdctl op attach {id} {cluster} --group 0"))
            .map(|()| Exit::Done);
    }
    let outcome = followed.until_end().await?.outcome;
    CtlError::unless_done(&outcome)?;
    session.result(&format!("Done: {}", outcome.message)).map(|()| Exit::Done)
}

/// Shows what would move, asks, and gives the order.
async fn begin<'a>(
    session: &'a ClusterSession<'a>,
    view: &'a ClusterView,
    order: MoveOrder,
) -> Result<ControlFlow<Exit, FollowedRun<'a>>, CtlError> {
    let (context, cluster) = (session.context(), session.cluster);
    let refused = |why: String| CtlError::new("no shard is moved").because(why);
    let databases = shards(context, cluster, view, order.drain.is_none()).await;
    // Citus would repeat a move to or from a lost group for hours. A group without shards can still be removed.
    let moves = databases.as_deref().map(|databases| planned_moves(&order, databases));
    let is_in_the_way = |topic| topic == Topic::Shards || (topic == Topic::Groups && order.drain.is_none());
    let problem =
        members(cluster, Groups::All, view, false).group_problems().into_iter().find(|it| is_in_the_way(it.topic));
    if let Some(problem) = problem.filter(|_| order.drain.is_none() || !moves.as_ref().is_ok_and(Vec::is_empty)) {
        return Err(refused(problem.text).next(problem.runbook.command()));
    }
    let moves = moves.unwrap_or_default();
    if let Some((why, next)) = order.obstacle_in(view, &databases?) {
        return Err(refused(why).next(next));
    }
    let (Some(leader), false) = (view.leader_name(), moves.is_empty() && order.drain.is_none()) else {
        return session.result("The shards are balanced; none has to move").map(|()| ControlFlow::Break(Exit::Done));
    };
    let names = order.drain.and_then(|group| view.workers.get(&group)).into_iter().flat_map(|keys| &keys.members);
    let names = Vec::from_iter(names.map(|member| member.name.as_str())).join(", ");
    let removal = order.drain.map(|group| match names.is_empty() {
        true => format!("Group {group} will be removed"),
        false => format!("Group {group} will be removed, and its members will stop: {names}"),
    });
    let past = order.drain.map(|_| "Afterwards, earlier times can be cloned, but not restored in place".to_owned());
    let lines = Vec::from_iter(moves.into_iter().chain(removal).chain(past));
    if context.extended.dry_run {
        return lines.iter().try_for_each(|line| session.result(line)).map(|()| ControlFlow::Break(Exit::Done));
    }
    lines.iter().try_for_each(|line| session.message(line))?;
    context.confirm("Continue?", false).await?;
    operation::submit(session, view, leader, &Order::MoveShards(order), OrderTerms::default()).await
}
