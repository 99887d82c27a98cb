//! `remove`.

use super::members;
use crate::commands::remove::{CONFIRM_OPTION, RemoveArgs, delete, load_one_group};
use crate::{Context, CtlError, Exit};
use pgherd_answers::render::members::MembersLayout;
use pgherd_answers::view::{self, Groups};
use pgherd_cluster::ClusterView;

const CONFIRMATION: &str = "Yes I am aware";

pub(super) async fn run(context: &Context<'_>, args: &RemoveArgs) -> Result<Exit, CtlError> {
    let (name, groups) = (context.cluster_name(args.cluster.given())?, context.groups());
    let view = load_one_group(context, name, groups).await?;
    // A single Citus group is shown like a list of all groups.
    let shown = view::members(name, if groups == Groups::Plain { groups } else { Groups::All }, &view, false);
    context.ui.data(&members::render(&shown, MembersLayout { format: args.format, is_tree: false }))?;
    ask(context, name, &view).await?;
    delete(context, name, groups).await?;
    Ok(Exit::Done)
}

async fn ask(context: &Context<'_>, name: &str, view: &ClusterView) -> Result<(), CtlError> {
    if context.ui.prompt("Please confirm the cluster name to remove", None, CONFIRM_OPTION).await? != name {
        return Err(CtlError::new("Cluster names specified do not match"));
    }
    let question =
        format!("You are about to remove all information in DCS for {name}, please type: \"{CONFIRMATION}\"");
    if context.ui.prompt(&question, None, CONFIRM_OPTION).await? != CONFIRMATION {
        return Err(CtlError::new(format!("You did not exactly type \"{CONFIRMATION}\"")));
    }
    let Some(leader) = view.leader_name().filter(|leader| !leader.is_empty()) else { return Ok(()) };
    let question = "This cluster currently is healthy. Please specify the leader name to continue";
    if context.ui.prompt(question, None, CONFIRM_OPTION).await? != leader.as_str() {
        return Err(CtlError::new("You did not specify the current leader of the cluster"));
    }
    Ok(())
}
