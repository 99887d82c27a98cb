//! `restore`: restores a running cluster to an earlier point in time. `restore-point`: creates a named restore point.
//! `clone`: prints the settings for a new cluster that starts from another cluster's backup.

use std::ops::ControlFlow;

use serde_json::{Map, Value, json};

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Features};
use crate::args::restore_target::TargetArgs;
use crate::change::backups;
use crate::change::cluster_session::ClusterSession;
use crate::change::confirm::confirm_by_name;
use crate::change::member_request::fields;
use crate::change::operation::{self, EndedRun};
use crate::change::pooler::{HOLD_LIMIT, PoolerArgs, Poolers};
use crate::gather::server_health;
use crate::plan::commits::Intent;
use crate::{Context, CtlError, Exit};
use pgherd_answers::render::yaml;
use pgherd_answers::view::{Groups, bytes};
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::operations::refusal::RefusalCode;
use pgherd_cluster::restore::{RestorePoint, RestoreReport};
use pgherd_cluster::{ClusterView, MemberName};

mod groups;

/// Arguments of `restore`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features { wait: true, ..Features::CHANGE }.pgherdctl_only().asking(Asks::ClusterName), after_help = "\
The leader restores the backup and replays WAL in a separate directory while the cluster continues to run. If that \
fails, nothing has changed. Then the leader restarts PostgreSQL with the restored data, and the replicas are cloned \
again. Later commits are lost, but the old data directory is kept, and the output shows the command that undoes the \
restore. A running backup is cancelled. In a Citus cluster, all groups return to their last common point.
Examples:
  pgherdctl restore demo --to \"2026-01-31 03:10\"
  pgherdctl restore demo --to-name before-upgrade --confirm demo")]
pub struct RestoreArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Restore target.
    #[command(flatten)]
    pub target: TargetArgs,
    /// Confirm the restore: the cluster's name again
    #[arg(long, value_name = "NAME")]
    pub confirm: Option<String>,
    /// Restore although commits then wait until a replica is cloned, or `roll` or `leave` is going on
    #[arg(long)]
    pub force: bool,
    /// Do not wait for the end
    #[arg(long, conflicts_with_all = ["extended_wait", "pooler"])]
    pub no_wait: bool,
    /// PgBouncers whose clients wait while the data are replaced.
    #[command(flatten)]
    pub poolers: PoolerArgs,
}

/// Runs `restore`.
pub(super) async fn run(context: &Context<'_>, args: &RestoreArgs) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(args.cluster.given())?;
    let confirmed = context.typed_name(args.cluster.given(), args.confirm.as_deref())?;
    let session = ClusterSession::new(context, cluster, groups::whole(context)?)?;
    if session.groups() == Groups::All {
        return Box::pin(groups::restore(&session, args, confirmed)).await;
    }
    let view = session.load_known().await?;
    let from = args.target.order(&session)?;
    let target = from.target.description();
    let order = Order::Restore(from);
    let leader = backups::leader(&view)?;
    let plan = backups::plan(&session, &view, &session.client()?, &fields(&order)).await?;
    let free = bytes(plan.free_bytes);
    let size = if plan.size_bytes > 0 { bytes(plan.size_bytes) } else { "size unknown".to_owned() };
    session.message(&format!(
        "Cluster {cluster} will be {target}. {leader} restores backup {} ({size}; {free} are free) beside its data and \
         follows timeline {}. Then it restarts PostgreSQL with the restored data. Later commits and the \
         replication slots are lost, and the replicas are cloned again.",
        plan.backup, plan.timeline,
    ))?;
    warn_of_links(&session, &view, leader).await?;
    let replicas: Vec<&str> = view.members.iter().map(|it| it.name.as_str()).filter(|it| leader != *it).collect();
    session.check_commits(&view, &[Intent::Absence(&replicas)], args.force).await?;
    let poolers = if args.no_wait { Vec::new() } else { args.poolers.addresses(&view) };
    if !poolers.is_empty() {
        // Fails before anything has changed if a PgBouncer cannot be paused.
        Poolers::find(context, &session, &view, &poolers).await?;
        session.message("If this command ends before it has paused PgBouncer, the restore is given up.")?;
    }
    if operation::dry_run(&session, leader, &order)? {
        return Ok(Exit::Done);
    }
    confirm_by_name(context, cluster, confirmed, "restore").await?;
    let terms = OrderTerms { hold: !poolers.is_empty(), force: args.force, ..OrderTerms::default() };
    let mut run = match operation::submit(&session, &view, leader, &order, terms).await? {
        ControlFlow::Break(end) => return Ok(end),
        ControlFlow::Continue(run) if args.no_wait => return run.detach(),
        ControlFlow::Continue(run) => run,
    };
    run.through_pause(&poolers, HOLD_LIMIT, |_| false).await?;
    report_outcome(&session, leader, run.until_end().await?, &target)?;
    if session.has_wait_option() { session.wait_until_healthy(&view).await } else { Ok(Exit::Done) }
}

/// Names the links of the cluster. The other side of a link does not go back in time.
async fn warn_of_links(session: &ClusterSession<'_>, view: &ClusterView, leader: &MemberName) -> Result<(), CtlError> {
    let mut reports = server_health::ask(session.context(), view).await?;
    for database in reports.remove(leader).into_iter().flatten().flat_map(|it| it.health.linked_databases) {
        session.warn(&format!(
            "database {database} has a link, which the restore stops. If this cluster sends changes, the link ends; \
             otherwise it lacks the later rows until a repair. A database that a later cut-over has closed is open \
             again. Afterwards, see: pgherdctl link list"
        ))?;
    }
    Ok(())
}

fn report_outcome(
    session: &ClusterSession<'_>,
    leader: &MemberName,
    ended: EndedRun,
    target: &str,
) -> Result<(), CtlError> {
    CtlError::unless_done(&ended.outcome)?;
    let cluster = session.cluster;
    session.result(&format!("Cluster {cluster} is {target}"))?;
    let Ok(RestoreReport { way_back, kept }) = serde_json::from_value(ended.report) else {
        return session.message(&format!("Another agent has completed it: {}", ended.outcome.message));
    };
    let kept = kept.join(", ");
    if !kept.is_empty() {
        session.message(&format!(
            "The data from before the restore are kept on {leader}; delete them when you no longer need them: {kept}"
        ))?;
    }
    match way_back {
        Some(options) => session.message(&format!("To undo the restore: pgherdctl restore {cluster} {options}")),
        None => Ok(()),
    }
}

/// Arguments of `clone`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(allow_missing_positional = true, add = Features::SHOW.pgherdctl_only(), after_help = "\
The command checks that the backups and the WAL of SOURCE contain the target, and prints settings for the \
configuration file of the new cluster's first member. SOURCE continues to run, and archives its WAL up to now. The new \
cluster has its own directory in the repository.
Examples:
  pgherdctl clone demo test --to \"2026-01-31 03:10\"")]
#[command(mut_args = ClusterArgs::with_name(|arg| arg.help("Cluster whose backup is used").value_name("SOURCE")))]
pub struct CloneArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Name of the new cluster
    #[arg(value_name = "NEW", required = true)]
    pub scope: String,
    /// Restore target.
    #[command(flatten)]
    pub target: TargetArgs,
}

/// Runs `clone`.
pub(super) async fn clone(context: &Context<'_>, args: &CloneArgs) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(args.cluster.given())?;
    if args.scope == cluster {
        return Err(CtlError::usage("the new cluster needs another name; `restore` changes the running one"));
    }
    let session = ClusterSession::new(context, cluster, groups::whole(context)?)?;
    if session.groups() == Groups::All {
        return groups::clone(&session, args).await;
    }
    let view = session.load_known().await?;
    let (target, words) = args.target.body(&session)?;
    let mut body = target.clone();
    body.insert("do".to_owned(), "clone".into());
    let plan = backups::plan(&session, &view, &session.client()?, &body).await?;
    let mut from: Map<String, Value> = target;
    from.insert("stanza".to_owned(), plan.stanza.into());
    from.insert("backup".to_owned(), plan.backup.into());
    from.insert("timeline".to_owned(), json!(plan.timeline));
    let document = json!({"scope": args.scope, "bootstrap": {"method": "backup", "backup": from}});
    session.message(&format!(
        "Cluster {} starts with the data of {cluster}, {words}, if the configuration of its first member contains these \
         settings, the member's own name and addresses, and the section `backup` of {cluster} without its `stanza`, because \
         both clusters must not archive to the same directory:",
        args.scope,
    ))?;
    context.ui.data(&yaml::document(&document))?;
    if !plan.tablespaces.is_empty() {
        session.message(&format!(
            "The tablespaces are restored in the same directories as in {cluster}, which must be empty: start the new \
             cluster on other hosts ({})",
            plan.tablespaces.join(", "),
        ))?;
    }
    Ok(Exit::Done)
}

/// Arguments of `restore-point`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl restore-point before-upgrade demo")]
pub struct RestorePointArgs {
    /// Name of the restore point: letters, digits and -_.:
    #[arg(value_name = "NAME", required = true)]
    pub name: String,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Runs `restore-point`.
pub(super) async fn restore_point(context: &Context<'_>, args: &RestorePointArgs) -> Result<Exit, CtlError> {
    let RestorePointArgs { name, cluster } = args;
    if !RestorePoint::is_name(name) {
        return Err(CtlError::usage(format!("'{name}' is not a valid name: use up to 63 letters, digits and -_.:")));
    }
    let cluster = context.cluster_name(cluster.given())?;
    let session = ClusterSession::new(context, cluster, groups::whole(context)?)?;
    let view = session.load_known().await?;
    let leader = backups::leader(&view)?;
    let request = backups::restore_point(name);
    if session.dry_run(std::slice::from_ref(leader), &request)? {
        return Ok(Exit::Done);
    }
    let answer = session.ask_member(&session.client()?, &view, leader, "restore point", &request).await?;
    if answer.refusal == Some(RefusalCode::OutcomeUnknown) {
        let error = CtlError::new(format!("it is not known whether a restore can reach the point {name}"));
        return Err(error.because(answer.text).with_exit(Exit::Unknown).next(format!("pgherdctl doctor {cluster}")));
    }
    if !answer.is_success() {
        return session.report_refusal("restore point", leader, &answer);
    }
    session.result(&format!("Restore point {name} is at {}", answer.text))?;
    session.message(&format!("To go back to it: pgherdctl restore {cluster} --to-name {name}"))?;
    Ok(Exit::Done)
}
