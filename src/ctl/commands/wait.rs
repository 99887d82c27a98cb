//! `wait`: waits until a cluster meets the given conditions.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features};
use crate::args::time_span::time_limit;
use crate::change::waiter::{Look, Waiter};
use crate::gather::{self, operations, own_etcd, senders, silent, survey};
use crate::{Context, CtlError, Exit};
use pgherd_answers::answers::condition::{Condition, MoreFacts};
use pgherd_answers::view::{MembersView, OperationState};
use pgherd_cluster::Lsn;

/// Arguments of `wait`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features { reports: true, ..Features::SHOW }.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl wait demo --for leader --timeout 5min
  pgherdctl wait demo --for healthy --for no-pending-restart
  pgherdctl wait demo --member node2 --for role=leader
  pgherdctl wait demo --for replayed=0/3000148
Conditions:
  leader              the cluster has a leader, and its PostgreSQL runs
  healthy             all members and the own etcd work, and fast failover is on if it is about to be
  streaming           there are replicas, and all of them stream
  role=ROLE           leader, standby-leader, sync-standby, quorum-standby, replica
  replayed=LSN        there are replicas, and all have replayed the WAL up to this position
  no-pending-restart  no changed setting needs a restart
  operation=ID        this operation of `op list` is done")]
pub struct WaitArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Condition to wait for; can be given several times
    #[arg(long = "for", value_name = "CONDITION", required = true, add = Completion::Conditions)]
    pub conditions: Vec<Condition>,
    /// Check only this member
    #[arg(short = 'm', long, value_name = "NAME", add = Completion::Member)]
    pub member: Option<String>,
    /// Give up after this time: 30, 90s, 5min
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = time_limit)]
    pub timeout: Duration,
}

/// Runs `wait`.
pub(super) async fn run(context: &Context<'_>, args: &WaitArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let progress = context.ui.progress(&format!("waiting for cluster {name}"));
    let look = async || match missing(context, name, args).await {
        Ok((missing, view)) if missing.is_empty() => Ok(Look::Done(view)),
        Ok((missing, view)) => {
            progress.set(&missing);
            let text = format!("gave up waiting for cluster {name} after {} s", args.timeout.as_secs_f64());
            let error = CtlError::new(text).because(missing).next(format!("pgherdctl explain {name}"));
            Ok(Look::NotYet(Err(if view.source.is_dcs() { error } else { error.with_exit(Exit::Unreachable) })))
        }
        // The DCS may be reachable again soon.
        Err(error) if error.exit() == Exit::Unreachable => {
            progress.set(&error.to_string());
            Ok(Look::NotYet(Err(error)))
        }
        Err(error) => Err(error),
    };
    let view = Waiter::default().until(args.timeout, look).await?;
    view.remark().iter().try_for_each(|remark| context.ui.warn(remark))?;
    // A script may wait for the first leader before it starts the standbys, so only `healthy` demands commits.
    context.report(&match view.first_waiting_commits() {
        Some(commits) => format!("Cluster {name} meets the conditions, but {}", commits.text()),
        None => format!("Cluster {name} is ready"),
    })?;
    Ok(Exit::Done)
}

/// The conditions that are not met yet, as text, and the cluster. The text is empty if all are met.
async fn missing(context: &Context<'_>, name: &str, args: &WaitArgs) -> Result<(String, MembersView), CtlError> {
    let is_of_all = args.conditions == [Condition::Healthy] && args.member.is_none();
    let groups = if is_of_all { context.groups() } else { context.default_group() };
    let read = async { Ok(vec![gather::from_dcs_or_members(context, name, groups).await?]) };
    let needs_etcd = args.conditions.contains(&Condition::Healthy);
    let mut view = if needs_etcd { own_etcd::beside(context, read).await? } else { read.await? }.swap_remove(0);
    let now = context.ui.timestamp().as_second();
    let mut more =
        MoreFacts { open_operations: open_operations(context, name, args).await?, now, ..MoreFacts::default() };
    if args.conditions.iter().any(|condition| matches!(condition, Condition::Replayed(_))) {
        let addresses = view.rows().filter_map(|row| Some((row.name.clone(), row.api_url.clone()?)));
        for reply in survey::ask(context, addresses.collect()).await? {
            let status = reply.status.ok();
            let lsn = status.and_then(|status| status.data.get("xlog")?.get("replayed_location")?.as_u64());
            more.replayed.extend(lsn.map(|lsn| (reply.member, Lsn(lsn))));
        }
    }
    senders::add(context, std::slice::from_mut(&mut view)).await;
    let unmet = |view: &MembersView| {
        let each = args.conditions.iter().filter_map(|one| one.unmet(view, args.member.as_deref(), &more));
        each.collect::<Vec<_>>().join("; ")
    };
    // The key of a lost member says that its server runs, until its lease ends.
    let is_of_members = args.conditions.iter().any(|condition| !matches!(condition, Condition::Operation(_)));
    if is_of_members && view.source.is_dcs() && unmet(&view).is_empty() {
        silent::mark(context, std::slice::from_mut(&mut view)).await;
    }
    Ok((unmet(&view), view))
}

/// The operations that the command waits for and that are not done yet, with their state. Fails if one of them cannot
/// be done any more.
async fn open_operations(
    context: &Context<'_>,
    name: &str,
    args: &WaitArgs,
) -> Result<BTreeMap<String, String>, CtlError> {
    let mut open = BTreeMap::new();
    for condition in &args.conditions {
        let Condition::Operation(id) = condition else { continue };
        let recorded = operations::RecordedOperations::read(context, name, context.default_group()).await?;
        let (state, message) = recorded.status(context, recorded.get(name, id)?).await?;
        // The run of a silent agent gets its outcome from the next one.
        let is_open =
            state == OperationState::Unreported && recorded.open_run(id).is_some_and(|run| run.owner.is_some());
        let state = if is_open { OperationState::Running } else { state };
        match state {
            OperationState::Done => {}
            OperationState::Scheduled | OperationState::Running => {
                open.insert(id.clone(), state.word().to_owned());
            }
            OperationState::Failed | OperationState::Cancelled | OperationState::Unreported => {
                let error = CtlError::new(format!("operation {id} is {}", state.word()));
                let error = if message.is_empty() { error } else { error.because(message) };
                return Err(error.next(format!("pgherdctl op show {id}")));
            }
        }
    }
    Ok(open)
}
