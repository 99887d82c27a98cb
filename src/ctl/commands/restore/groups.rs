//! `restore` and `clone` in a cluster with groups. Both take all groups to one consistent point.

use std::ops::ControlFlow;

use serde_json::{Map, json};

use super::{CloneArgs, RestoreArgs};
use crate::change::cluster_session::ClusterSession;
use crate::change::confirm::confirm_by_name;
use crate::change::pooler::{HOLD_LIMIT, Poolers};
use crate::change::{backups, operation};
use crate::plan::commits::Intent;
use crate::{Context, CtlError, Exit};
use pgherd_answers::render::yaml;
use pgherd_answers::view::{Groups, bytes, counted, span};
use pgherd_cluster::ClusterView;
use pgherd_cluster::citus::points::{GroupsPlan, MINUTE};
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::restore::{RestoreOrder, RestoreTarget};
use pgherd_config::citus::stanza_of;

/// The groups of a command that cannot work on one of them.
pub(super) fn whole(context: &Context<'_>) -> Result<Groups, CtlError> {
    match context.groups() {
        groups @ (Groups::Plain | Groups::All) => Ok(groups),
        Groups::One(_) => Err(CtlError::new(format!("`{}` works only on all groups together", context.command))
            .because("one group alone would no longer match the transactions of the others")
            .next("use --group all; for a group that has lost all members: pgherdctl runbook group-lost")),
    }
}

async fn plan(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    from: &RestoreOrder,
    what: &str,
) -> Result<GroupsPlan, CtlError> {
    let mut body = Map::from(from.clone());
    body.insert("do".to_owned(), what.into());
    let plan: GroupsPlan = backups::ask_for_plan(session, view, &session.client()?, &body).await?;
    for (group, why) in plan.groups.iter().filter_map(|(group, it)| Some((group, it.unknown_wal.as_ref()?))) {
        session.warn(&format!("it is not known whether the archive of group {group} has all WAL for this: {why}"))?;
    }
    if let RestoreTarget::Time(at) = from.target {
        let gap = at.as_second() - plan.point.second;
        let text = format!("last point at which all groups agree is {} before that time", span(gap));
        match gap {
            ..=0 => {}
            1..MINUTE => session.message(&format!("The {text}."))?,
            MINUTE.. => session.warn(&format!("the {text}"))?,
        }
    }
    Ok(plan)
}

/// `confirmed`: the name of the cluster, if the command line has it for that.
pub(super) async fn restore(
    session: &ClusterSession<'_>,
    args: &RestoreArgs,
    confirmed: Option<&str>,
) -> Result<Exit, CtlError> {
    let (context, cluster, view) = (session.context(), session.cluster, session.load_known().await?);
    let (mut from, leader) = (args.target.order(session)?, backups::leader(&view)?);
    let plan = plan(session, &view, &from, "plan_restore").await?;
    session.message(&format!(
        "Cluster {cluster} will be {}, in {}. Each leader restores a backup beside its data. When all are ready, \
         they restart PostgreSQL with the restored data. Later commits and the replication slots are lost, and the \
         replicas are cloned again.",
        if from.target == RestoreTarget::End { "as it is now".to_owned() } else { plan.point.description() },
        counted(plan.groups.len(), "group"),
    ))?;
    for (group, it) in &plan.groups {
        let size = if it.size_bytes > 0 { bytes(it.size_bytes) } else { "size unknown".to_owned() };
        session.message(&format!("Group {group}: backup {} ({size}; {} are free)", it.backup, bytes(it.free_bytes)))?;
    }
    let replicas = view.workers.values().chain([&view]).flat_map(|group| {
        group.members.iter().filter(|member| !group.has_lock(&member.name)).map(|member| member.name.as_str())
    });
    session.check_commits(&view, &[Intent::Absence(&Vec::from_iter(replicas))], args.force).await?;
    let poolers = if args.no_wait { Vec::new() } else { args.poolers.addresses(&view) };
    if !poolers.is_empty() {
        Poolers::find(context, session, &view, &poolers).await?;
    }
    if from.target != RestoreTarget::End {
        from.target = RestoreTarget::Name(plan.point.name());
    }
    let order = Order::RestoreGroups(from);
    if operation::dry_run(session, leader, &order)? {
        return Ok(Exit::Done);
    }
    confirm_by_name(context, cluster, confirmed, "restore").await?;
    let terms = OrderTerms { hold: !poolers.is_empty(), force: args.force, ..OrderTerms::default() };
    let mut run = match operation::submit(session, &view, leader, &order, terms).await? {
        ControlFlow::Break(end) => return Ok(end),
        ControlFlow::Continue(run) if args.no_wait => return run.detach(),
        ControlFlow::Continue(run) => run,
    };
    run.through_pause(&poolers, HOLD_LIMIT, |_| false).await?;
    let outcome = run.until_end().await?.outcome;
    CtlError::unless_done(&outcome)?;
    session.result(&format!("Done: {}", outcome.message))?;
    session.message(
        "Each leader keeps its old data beside its data directory; delete them when you no longer need them.",
    )?;
    if session.has_wait_option() { session.wait_until_healthy(&view).await } else { Ok(Exit::Done) }
}

/// Prints one document for each group.
pub(super) async fn clone(session: &ClusterSession<'_>, args: &CloneArgs) -> Result<Exit, CtlError> {
    let (cluster, view) = (session.cluster, session.load_known().await?);
    let plan = plan(session, &view, &args.target.order(session)?, "plan_clone").await?;
    session.message(&format!(
        "Cluster {} starts with the data of {cluster}, {}, if the configuration of each group's first member contains \
         its settings below, the member's own name and addresses, the databases in the section `citus` of {cluster}, \
         and its section `backup` without `stanza`. Clients reach the shards when all these groups run:",
        args.scope,
        plan.point.description(),
    ))?;
    for group in plan.point.groups.iter().copied() {
        let own = plan.groups.get(&group);
        if own.is_none() {
            session
                .warn(&format!("group {group} was drained since, so it is not known whether its backups are left"))?;
        }
        let order = plan.point.order(group, own.map(|it| it.backup.clone()));
        let mut from = Map::from(RestoreOrder { timeline: own.map(|it| it.timeline).or(order.timeline), ..order });
        from.insert("stanza".to_owned(), own.map_or_else(|| stanza_of(cluster, group), |it| it.stanza.clone()).into());
        let bootstrap = json!({"method": "backup", "backup": from});
        let document = json!({"scope": args.scope, "citus": {"group": group}, "bootstrap": bootstrap});
        session.context().ui.data(&format!("---\n{}", yaml::document(&document).trim_end()))?;
        if let Some(it) = own.filter(|it| !it.tablespaces.is_empty()) {
            let places = it.tablespaces.join(", ");
            session.message(&format!("Group {group} needs another host, because of its tablespaces in {places}"))?;
        }
    }
    Ok(Exit::Done)
}
