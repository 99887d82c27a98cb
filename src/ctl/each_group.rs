//! Runs a command for the groups of a Citus cluster: refuses what one group must not do alone, and repeats a command
//! for `--group all`.

use std::sync::Arc;

use super::args::cluster::ALL_GROUPS;
use super::commands::{self, Command, InGroups};
use super::log::record;
use super::{Context, CtlError, Exit};
use pgherd_answers::view::{Groups, advice_in_group};
use pgherd_cluster::citus::{self, COORDINATOR};

/// `cluster`: its name on the command line.
pub(super) async fn run(context: &Context<'_>, command: &Command, cluster: Option<&str>) -> Result<Exit, CtlError> {
    let (groups, is_for_all, kind) = (context.groups(), context.group == Some(ALL_GROUPS), command.in_groups());
    let name = context.command.as_str();
    if let Some((why, next)) = citus::refusal(name).filter(|_| groups != Groups::Plain) {
        return Err(CtlError::new(format!("`{name}` is not possible in a Citus cluster")).because(why).next(next));
    }
    let is_repeated = match kind {
        InGroups::One if is_for_all => {
            let error = CtlError::usage(format!("with these arguments, `{name}` cannot work on all groups"));
            return Err(error.next("give --group a number"));
        }
        InGroups::One | InGroups::Together => false,
        InGroups::Each => is_for_all,
        InGroups::EachByDefault => groups == Groups::All,
    };
    if !is_repeated {
        if kind == InGroups::Each
            && context.group.is_none()
            && let Groups::One(group) = context.default_group()
        {
            context.ui.warn(&format!("this concerns only group {group}; for the whole cluster, add: --group all"))?;
        }
        let mut own = context.clone();
        own.group = super::citus::group_of(context, command.group_subject(), cluster).await?;
        return run_once(&own, command, cluster).await;
    }
    if !context.gateways().is_empty() {
        return Err(CtlError::usage("a login reaches only the group of its members").next("run this on a member"));
    }
    let view = context.load_known(context.cluster_name(cluster)?, Groups::All).await?;
    let workers = view.workers.iter().filter(|(_, keys)| !citus::is_removed(keys)).map(|(group, _)| *group);
    // The coordinator follows the changes of the workers, so it is the last to be disturbed.
    let order: Vec<u32> = workers.chain([COORDINATOR]).collect();
    for (done, group) in order.iter().enumerate() {
        context.ui.message(&format!("Group {group}:"))?;
        // Each group has its own record of the operation, which `edit-config --undo` needs.
        let mut own = context.clone();
        (own.group, own.log) = (Some((*group).into()), Arc::default());
        let result = run_once(&own, command, cluster).await;
        record::end(&own, &result).await?;
        context.log.adopt(&own.log);
        if !matches!(result, Ok(Exit::Done)) {
            let listed = |groups: &[u32]| Vec::from_iter(groups.iter().map(ToString::to_string)).join(", ");
            context.ui.warn(&format!("not done for these groups: {}", listed(&order[done..])))?;
            return match result {
                Err(error) if done > 0 && !context.extended.dry_run => Err(error.with_exit(Exit::Partly)),
                result => result,
            };
        }
    }
    Ok(Exit::Done)
}

/// The advice of an error names the group, too.
async fn run_once(context: &Context<'_>, command: &Command, cluster: Option<&str>) -> Result<Exit, CtlError> {
    Box::pin(commands::run(context, command)).await.map_err(|mut error| {
        // The operations of `group` are the coordinator's.
        let groups =
            if context.command.starts_with("group ") { Groups::One(COORDINATOR.into()) } else { context.groups() };
        if let (Some(hint), Ok(cluster)) = (&mut error.hint, context.cluster_name(cluster)) {
            *hint = advice_in_group(hint, cluster, groups);
        }
        error
    })
}
