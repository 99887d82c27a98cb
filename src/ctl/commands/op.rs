//! `op`: shows, follows and cancels operations: commands of operators, and changes of the leader.

use std::time::Duration;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features};
use crate::change::advice::next_step;
use crate::change::cluster_session::ClusterSession;
use crate::change::follow::Follower;
use crate::change::member_request::MemberRequest;
use crate::change::operation::{self, FollowedRun};
use crate::change::recovered_tables;
use crate::change::waiter::Look;
use crate::gather::operations::{RecordedOperations, run_state};
use crate::output::pager;
use crate::{Context, CtlError, Exit};
use pgherd_answers::render::{Format, operations as render};
use pgherd_answers::view::{OperationState, is_backup_work, operation_status, pending_request, with_runs};
use pgherd_cluster::operations::order::Order;
use pgherd_cluster::operations::running::Run;
use pgherd_cluster::{ClusterView, MemberName, Operation};
use pgherd_config::Dynamic;

/// Subcommands of `op`.
#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "\
Examples:
  pgherdctl op list demo        who has changed the cluster, when and why
  pgherdctl op attach 306375    follow one of these operations to its end")]
pub enum OpCommand {
    /// Follow an operation until the cluster is whole again
    Attach(AttachArgs),
    /// Cancel an operation, and wait until it has ended
    Cancel(CancelArgs),
    /// Show the last operations: commands of operators, and changes of the leader
    List(ListOperationsArgs),
    /// Show one operation
    Show(ShowArgs),
}

impl OpCommand {
    /// The operation that it is about.
    pub(super) fn id(&self) -> Option<&str> {
        match self {
            Self::Attach(AttachArgs { operation, .. })
            | Self::Cancel(CancelArgs { operation, .. })
            | Self::Show(ShowArgs { operation, .. }) => Some(operation),
            Self::List(_) => None,
        }
    }
}

/// Arguments of `op list`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl op list demo")]
pub struct ListOperationsArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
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
    #[command(flatten)]
    pub cluster: ClusterArgs,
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
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Arguments of `op cancel`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features { reports: true, ..Features::SHOW }.pgherdctl_only(), after_help = "\
Work with backups, a restore and an upgrade can be cancelled, except while the data are being replaced. `roll` and \
`leave` end after their present step. A switchover or failover can be cancelled until the leader stops its PostgreSQL, \
a restart only while it is scheduled.
Examples:
  pgherdctl op cancel 306375")]
pub struct CancelArgs {
    /// ID of the operation, from `op list`
    #[arg(value_name = "ID", add = Completion::Operations)]
    pub operation: String,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Runs `op`.
pub(super) async fn run(context: &Context<'_>, command: &OpCommand) -> Result<Exit, CtlError> {
    match command {
        OpCommand::Attach(args) => attach(context, args).await,
        OpCommand::Cancel(args) => cancel(context, args).await,
        OpCommand::List(args) => list(context, args.cluster.given()).await,
        OpCommand::Show(args) => show(context, args).await,
    }
}

async fn list(context: &Context<'_>, cluster: Option<&str>) -> Result<Exit, CtlError> {
    let name = context.cluster_name(cluster)?;
    let recorded = RecordedOperations::read(context, name, context.default_group()).await?;
    let operations: Vec<&Operation> = recorded.operations.iter().collect();
    let reports = recorded.reports(context, &operations).await?;
    let now_ms = context.ui.timestamp().as_millisecond();
    let status = |operation| (operation, operation_status(operation, &recorded.view, &reports, now_ms));
    print(context, name, &operations.into_iter().map(status).collect::<Vec<_>>())
}

async fn show(context: &Context<'_>, args: &ShowArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let recorded = RecordedOperations::read(context, name, context.default_group()).await?;
    let operation = recorded.get(name, &args.operation)?;
    let status = recorded.status(context, operation).await?;
    if context.extended.format.is_some_and(|format| format != Format::Pretty) {
        return print(context, name, &[(operation, status)]);
    }
    let zone = context.ui.now().time_zone().clone();
    context.ui.data_styled(&render::one(&(operation, status), &zone, context.ui.stdout_style()))?;
    Ok(Exit::Done)
}

fn print(context: &Context<'_>, name: &str, shown: &[render::ShownOperation<'_>]) -> Result<Exit, CtlError> {
    let zone = context.ui.now().time_zone().clone();
    let format = context.extended.format.unwrap_or_default();
    pager::from_end(context, &render::list(name, shown, &zone, format, context.ui.stdout_style()))?;
    Ok(Exit::Done)
}

/// Reads the cluster and its operations over the connection of the session.
async fn read(session: &ClusterSession<'_>) -> Result<RecordedOperations, CtlError> {
    let (view, operations, runs) = futures::try_join!(session.load_known(), session.operations(), session.runs())?;
    Ok(RecordedOperations { view, operations: with_runs(&operations, &runs), runs })
}

async fn attach(context: &Context<'_>, args: &AttachArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let session = ClusterSession::new(context, name, context.default_group())?;
    let first = read(&session).await?;
    let operation = first.get(name, &args.operation)?;
    // A run has its own steps, and its own condition for the end.
    let mut follower = match first.runs.get(&operation.id) {
        Some(_) => Follower::new(&session, &first.view),
        None => Follower::attached(&session, &first.view, operation),
    };
    let progress = session.progress(&format!("following operation {}", args.operation));
    let look = async || {
        let mut recorded = read(&session).await?;
        if let Some(mut run) = recorded.open_run(&args.operation).cloned() {
            let ended = FollowedRun::new(&session, &recorded.view, run.clone())?.until_end();
            run.end(Box::pin(ended).await?.outcome);
            recorded.runs.put(run);
        } else {
            follower.report(&session, &recorded.view)?;
        }
        let (state, message) = recorded.status(context, recorded.get(name, &args.operation)?).await?;
        if !state.is_open() {
            let result = recorded.runs.get(&args.operation).and_then(|run| Some(run.outcome.as_ref()?.result));
            return Ok(Look::Done((state, message, result.map(Exit::of_run))));
        }
        progress.set(&format!("{}: {message}", state.word()));
        Ok(Look::Progress)
    };
    let (state, message, exit) = session.waiter().until(Duration::MAX, look).await?;
    drop(progress);
    let colon = if message.is_empty() { "" } else { ": " };
    session.result(&format!("Operation {} is {}{colon}{message}", args.operation, state.word()))?;
    if state == OperationState::Done {
        if let Some(run) = first.runs.get(&args.operation) {
            print_report(&session, &first.view, run).await?;
        }
        follower.until_whole(&session).await?;
    }
    Ok(match state {
        OperationState::Done => Exit::Done,
        OperationState::Unreported | OperationState::Scheduled | OperationState::Running => Exit::Unknown,
        OperationState::Failed if exit == Some(Exit::Partly) => Exit::Partly,
        OperationState::Failed | OperationState::Cancelled => Exit::Failed,
    })
}

/// The tables of a recovery do not fit into its record. Only its agent knows them, until it ends.
async fn print_report(session: &ClusterSession<'_>, view: &ClusterView, run: &Run) -> Result<(), CtlError> {
    if let Some(Ok(state)) = run_state(&session.client()?, view, run).await
        && let Some(Order::Recover(order)) = state.run.order()
        && let Ok(recovered) = serde_json::from_value(state.report)
    {
        recovered_tables::print(session, &recovered, &order.selection)?;
    }
    Ok(())
}

async fn cancel(context: &Context<'_>, args: &CancelArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let session = ClusterSession::new(context, name, context.default_group())?;
    let recorded = read(&session).await?;
    let operation = recorded.get(name, &args.operation)?;
    if let Some(run) = recorded.open_run(&operation.id) {
        let outcome = operation::cancel(&session, &recorded.view, run).await?;
        session.result(&format!("Operation {} is cancelled: {}", operation.id, outcome.message))?;
        outcome.next.iter().try_for_each(|next| session.message(&format!("Next: {next}")))?;
    } else if let Some(leader) =
        recorded.view.leader_name().filter(|_| has_unrecorded_upgrade_work(&recorded, operation))
    {
        cancel_at(&session, &recorded.view, leader, MemberRequest::CancelUpgrade).await?;
        session.result(&format!("{leader} is told to end its work for operation {}", operation.id))?;
    } else {
        cancel_request(&session, &recorded, operation).await?;
    }
    Ok(Exit::Done)
}

/// Whether the leader may work for this upgrade without a run: it goes on with what an earlier leader has left, or its
/// agent records none.
fn has_unrecorded_upgrade_work(recorded: &RecordedOperations, operation: &Operation) -> bool {
    let setting = recorded.view.config_document().and_then(|document| Dynamic::from_document(document).0.upgrade);
    let is_unknown = operation.outcome.is_none() && recorded.runs.get(&operation.id).is_none();
    recorded.operations.iter().rfind(|other| matches!(other.command.as_str(), "upgrade" | "upgrade --rehearse"))
        == Some(operation)
        && (is_unknown || setting.is_some_and(|upgrade| upgrade.later.is_some()))
}

/// Cancels an operation that has no run.
async fn cancel_request(
    session: &ClusterSession<'_>,
    recorded: &RecordedOperations,
    operation: &Operation,
) -> Result<(), CtlError> {
    let view = &recorded.view;
    let reports = recorded.reports(session.context(), &[operation]).await?;
    let (state, message) = operation_status(operation, view, &reports, session.now().timestamp().as_millisecond());
    let cannot = |why: String| CtlError::new(format!("operation {} cannot be cancelled: {why}", operation.id));
    if !state.is_open() {
        let colon = if message.is_empty() { "" } else { ": " };
        return Err(cannot(format!("it is {}{colon}{message}", state.word())));
    }
    let request = pending_request(operation, view);
    let is_scheduled = request.is_some_and(|request| request.scheduled_at.as_ref().is_some_and(|at| !at.is_empty()));
    if let (true, Some(leader)) = (is_scheduled, view.leader_member()) {
        cancel_at(session, view, &leader.name, MemberRequest::CancelSwitchover).await?;
    } else if let Some(request) = request {
        let serves = view.leader_member().is_none_or(|leader| leader.is_running());
        if !serves || !session.clear_failover(request.version).await? {
            return Err(
                cannot("the members have begun to execute it".to_owned()).next(format!("op attach {}", operation.id))
            );
        }
    } else if operation.command == "restart" && state == OperationState::Scheduled {
        for member in &operation.members {
            cancel_at(session, view, member, MemberRequest::CancelRestart).await?;
        }
    } else if let Some(leader) = operation.leader.as_ref().filter(|_| is_backup_work(&operation.command)) {
        // An earlier agent cancels its present work without an ID, so that work must be this operation.
        if operation_status(operation, view, &reports, i64::MAX).0 != OperationState::Running {
            return Err(cannot(format!("{leader} has not begun it")).next("repeat this command"));
        }
        cancel_at(session, view, leader, MemberRequest::CancelBackup).await?;
    } else {
        return Err(cannot(format!("a {} cannot be interrupted", operation.command)).next("op attach ID follows it"));
    }
    session.record_cancellation(operation).await?;
    session.result(&format!("Operation {} is cancelled", operation.id))
}

/// Asks a member to cancel something. The member decides who may do that.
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
    Err(error.next(next_step(&answer).unwrap_or("see the log of its agent")))
}
