//! `op`: shows, follows and cancels operations: commands of operators, and changes of the leader.

use std::time::Duration;

use crate::cluster::{ClusterView, MemberName, Operation};
use crate::ctl::args::features::{Completion, Features};
use crate::ctl::change::advice::next_step;
use crate::ctl::change::cluster_session::ClusterSession;
use crate::ctl::change::follow::Follower;
use crate::ctl::change::member_request::MemberRequest;
use crate::ctl::change::waiter::Look;
use crate::ctl::gather::operations;
use crate::ctl::output::pager;
use crate::ctl::render::{Format, operations as render};
use crate::ctl::view::{OperationState, is_backup_work, operation_status, pending_request};
use crate::ctl::{Context, CtlError, Exit};

/// Subcommands of `op`.
#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "\
Examples:
  pgherdctl op list demo        who has changed the cluster, when and why
  pgherdctl op attach 306375    follow one of these operations to its end")]
pub enum OpCommand {
    /// Follow an operation until the cluster is whole again
    Attach(AttachArgs),
    /// Cancel an operation that has not begun yet
    Cancel(CancelArgs),
    /// Show the last operations: commands of operators, and changes of the leader
    List(ListOperationsArgs),
    /// Show one operation
    Show(ShowArgs),
}

/// Arguments of `op list`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl op list demo")]
pub struct ListOperationsArgs {
    /// Cluster; the configured scope by default
    #[arg(value_name = "CLUSTER_NAME", add = Completion::Clusters)]
    pub cluster: Option<String>,
}

/// Arguments of `op show`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl op show 306375")]
pub struct ShowArgs {
    /// ID of the operation, from `op list`
    #[arg(value_name = "ID", add = Completion::Operations)]
    pub operation: String,
    /// Cluster; the configured scope by default
    #[arg(value_name = "CLUSTER_NAME", add = Completion::Clusters)]
    pub cluster: Option<String>,
}

/// Arguments of `op attach`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features { reports: true, ..Features::SHOW }.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl op attach 306375")]
pub struct AttachArgs {
    /// ID of the operation, from `op list`
    #[arg(value_name = "ID", add = Completion::Operations)]
    pub operation: String,
    /// Cluster; the configured scope by default
    #[arg(value_name = "CLUSTER_NAME", add = Completion::Clusters)]
    pub cluster: Option<String>,
}

/// Arguments of `op cancel`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features { reports: true, ..Features::SHOW }.pgherdctl_only(), after_help = "\
A switchover or failover can be cancelled until the leader stops its PostgreSQL, a restart only while it is scheduled.
Examples:
  pgherdctl op cancel 306375")]
pub struct CancelArgs {
    /// ID of the operation, from `op list`
    #[arg(value_name = "ID", add = Completion::Operations)]
    pub operation: String,
    /// Cluster; the configured scope by default
    #[arg(value_name = "CLUSTER_NAME", add = Completion::Clusters)]
    pub cluster: Option<String>,
}

/// Runs `op`.
pub(super) async fn run(context: &Context<'_>, command: &OpCommand) -> Result<Exit, CtlError> {
    match command {
        OpCommand::Attach(args) => attach(context, args).await,
        OpCommand::Cancel(args) => cancel(context, args).await,
        OpCommand::List(args) => list(context, args.cluster.as_deref()).await,
        OpCommand::Show(args) => show(context, args).await,
    }
}

async fn list(context: &Context<'_>, cluster: Option<&str>) -> Result<Exit, CtlError> {
    let name = context.cluster_name(cluster)?;
    let (view, all) = operations::read(context, name, context.default_group(None)).await?;
    let operations: Vec<&Operation> = all.iter().collect();
    let reports = operations::reports(context, &operations, &view).await?;
    let now_ms = context.ui.timestamp().as_millisecond();
    let status = |operation| (operation, operation_status(operation, &view, &reports, now_ms));
    print(context, name, &operations.into_iter().map(status).collect::<Vec<_>>())
}

async fn show(context: &Context<'_>, args: &ShowArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.as_deref())?;
    let (view, operation) = find(context, name, &args.operation).await?;
    let status = operations::status(context, &operation, &view).await?;
    if context.extended.format.is_some_and(|format| format != Format::Pretty) {
        return print(context, name, &[(&operation, status)]);
    }
    let zone = context.ui.now().time_zone().clone();
    context.ui.data_styled(&render::one(&(&operation, status), &zone, context.ui.stdout_style()))?;
    Ok(Exit::Done)
}

fn print(context: &Context<'_>, name: &str, shown: &[render::ShownOperation<'_>]) -> Result<Exit, CtlError> {
    let zone = context.ui.now().time_zone().clone();
    let format = context.extended.format.unwrap_or_default();
    pager::from_end(context, &render::list(name, shown, &zone, format, context.ui.stdout_style()))?;
    Ok(Exit::Done)
}

/// Reads the cluster and one of its operations.
async fn find(context: &Context<'_>, name: &str, id: &str) -> Result<(ClusterView, Operation), CtlError> {
    let (view, all) = operations::read(context, name, context.default_group(None)).await?;
    Ok((view, operations::recorded(&all, name, id)?))
}

async fn attach(context: &Context<'_>, args: &AttachArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.as_deref())?;
    let session = ClusterSession::new(context, name, context.default_group(None))?;
    let mut follower: Option<Follower> = None;
    let progress = session.progress(&format!("following operation {}", args.operation));
    let look = async || {
        let (view, all) = futures::try_join!(session.load_known(), session.operations())?;
        let operation = operations::recorded(&all, name, &args.operation)?;
        let follower = follower.get_or_insert_with(|| Follower::attached(&session, &view, &operation));
        follower.report(&session, &view)?;
        let (state, message) = operations::status(context, &operation, &view).await?;
        if !state.is_open() {
            return Ok(Look::Done((state, message)));
        }
        progress.set(&format!("{}: {message}", state.word()));
        Ok(Look::Progress)
    };
    let (state, message) = session.waiter().until(Duration::MAX, look).await?;
    drop(progress);
    let colon = if message.is_empty() { "" } else { ": " };
    session.result(&format!("Operation {} is {}{colon}{message}", args.operation, state.word()))?;
    if let Some(follower) = follower.filter(|_| state == OperationState::Done) {
        follower.until_whole(&session).await?;
    }
    Ok(match state {
        OperationState::Done => Exit::Done,
        OperationState::Unreported | OperationState::Scheduled | OperationState::Running => Exit::Unknown,
        OperationState::Failed | OperationState::Cancelled => Exit::Failed,
    })
}

async fn cancel(context: &Context<'_>, args: &CancelArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.as_deref())?;
    let session = ClusterSession::new(context, name, context.default_group(None))?;
    let (view, operation) = find(context, name, &args.operation).await?;
    let (state, message) = operations::status(context, &operation, &view).await?;
    let cannot = |why: String| CtlError::new(format!("operation {} cannot be cancelled: {why}", operation.id));
    if !state.is_open() {
        let colon = if message.is_empty() { "" } else { ": " };
        return Err(cannot(format!("it is {}{colon}{message}", state.word())));
    }
    let request = pending_request(&operation, &view);
    let is_scheduled = request.is_some_and(|request| request.scheduled_at.as_ref().is_some_and(|at| !at.is_empty()));
    if let (true, Some(leader)) = (is_scheduled, view.leader_member()) {
        cancel_at(&session, &view, &leader.name, MemberRequest::CancelSwitchover).await?;
    } else if let Some(request) = request {
        let serves = view.leader_member().is_none_or(|leader| leader.is_running());
        if !serves || !session.clear_failover(request.version).await? {
            return Err(
                cannot("the members have begun to execute it".to_owned()).next(format!("op attach {}", operation.id))
            );
        }
    } else if operation.command == "restart" && state == OperationState::Scheduled {
        for member in &operation.members {
            cancel_at(&session, &view, member, MemberRequest::CancelRestart).await?;
        }
    } else if is_backup_work(&operation.command) {
        return Err(cannot("it is work in the backup repository".to_owned()).next("backup cancel"));
    } else {
        return Err(cannot(format!("a {} cannot be interrupted", operation.command)).next("op attach ID follows it"));
    }
    session.record_cancellation(&operation).await?;
    session.result(&format!("Operation {} is cancelled", operation.id))?;
    Ok(Exit::Done)
}

/// Asks a member to cancel what is scheduled. The member decides who may do that.
async fn cancel_at(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    member: &MemberName,
    request: MemberRequest,
) -> Result<(), CtlError> {
    let answer = session.ask_member(&session.client()?, view, member, "cancelling", &request).await?;
    if answer.is_success() {
        return Ok(());
    }
    let error = CtlError::new(format!("{member} does not cancel it: HTTP status {}, {}", answer.status, answer.text));
    let error = error.with_exit(Exit::of_status(answer.status));
    Err(error.next(next_step(answer.status, &answer.text).unwrap_or("see the log of its agent")))
}
