//! `remove`: deletes all keys of a cluster from the DCS.

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Completion, Features, PgherdctlOnly};
use crate::change::cluster_session::show_members;
use crate::gather::member_cache::MemberCache;
use crate::log::{CommandEvent, Told};
use crate::{Context, CtlError, Exit};
use pgherd_answers::render::Format;
use pgherd_answers::view::Groups;
use pgherd_cluster::ClusterView;

/// Arguments of `remove`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::CHANGE.asking(Asks::ClusterName), after_help = "\
Examples:
  pgherdctl remove demo --dry-run
  pgherdctl remove demo --confirm demo")]
#[command(mut_args = ClusterArgs::required())]
pub struct RemoveArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Output format
    #[arg(short = 'f', long, value_enum, hide_default_value = true, default_value_t)]
    pub format: Format,
    /// Confirm the removal: the cluster's name again
    #[arg(long, value_name = "NAME", add = Completion::Clusters, add = PgherdctlOnly)]
    pub confirm: Option<String>,
    /// Remove the cluster even if it has a leader; needs --confirm or --yes
    #[arg(long, add = PgherdctlOnly)]
    pub force: bool,
}

/// Runs `remove`.
pub(super) async fn run(context: &Context<'_>, args: &RemoveArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let confirmed = context.typed_name(args.cluster.given(), args.confirm.as_deref())?;
    if args.force && confirmed.is_none() && !context.extended.dry_run {
        return Err(CtlError::usage("--force alone removes nothing").next(format!("add --confirm={name}")));
    }
    let groups = context.groups();
    let view = load_one_group(context, name, groups).await?;
    if confirmed.is_none() && context.ui.terminals().input {
        show_members(context, name, groups, &view)?;
    }
    context.check_known(name, &view)?;
    match confirmed {
        Some(confirm) => check(confirm, name, args.force, &view)?,
        None if context.extended.dry_run => {}
        None if context.ui.can_ask() => ask(context, name, &view).await?,
        None => {
            let error = CtlError::new(format!("removing cluster {name} has not been confirmed"));
            return Err(error.with_exit(Exit::Usage).next(format!("add --confirm={name}")));
        }
    }
    if context.extended.dry_run {
        return would_remove(context, name, &view);
    }
    delete(context, name, groups).await?;
    MemberCache::new(context.environment, &context.settings, name).delete();
    context.report(&format!("Removed everything about {} from the DCS", subject(name, groups)))?;
    Ok(Exit::Done)
}

fn subject(name: &str, groups: Groups) -> String {
    if let Groups::One(group) = groups { format!("group {group} of cluster {name}") } else { format!("cluster {name}") }
}

/// Reads the cluster. Of a Citus cluster, one group must be named.
pub(crate) async fn load_one_group(context: &Context<'_>, name: &str, groups: Groups) -> Result<ClusterView, CtlError> {
    let view = context.load(name, groups).await?;
    if groups == Groups::All {
        let error = CtlError::new("For Citus clusters the --group must me specified").with_exit(Exit::Usage);
        return Err(error.for_pgherdctl(format!("{name} is a Citus cluster")).next("name the group with --group"));
    }
    Ok(view)
}

/// Deletes the keys.
pub(crate) async fn delete(context: &Context<'_>, name: &str, groups: Groups) -> Result<(), CtlError> {
    let dcs = context.dcs(name, groups)?;
    context.log.add(CommandEvent::Requested(format!("removal of cluster {name}")));
    context.write_dcs(format!("could not remove cluster {name}"), dcs.delete_cluster()).await
}

/// Says what the command would delete, and what would bring it back.
fn would_remove(context: &Context<'_>, name: &str, view: &ClusterView) -> Result<Exit, CtlError> {
    let line = format!(
        "Would remove everything about {} from the DCS, but no data of PostgreSQL",
        subject(name, context.groups())
    );
    context.tell(Told::Result { member: None, text: line })?;
    if let Some(leader) = view.leader_name() {
        context.ui.warn(&format!("{leader} leads the cluster: stop its agents first, or they write the keys again"))?;
    }
    Ok(Exit::Done)
}

/// The option that answers all questions.
pub(crate) const CONFIRM_OPTION: &str = "--confirm";

/// Asks for the name of the cluster, and for that of its leader, if it has one.
async fn ask(context: &Context<'_>, name: &str, view: &ClusterView) -> Result<(), CtlError> {
    let first = format!(
        "This deletes the keys of cluster {name} from the DCS, but no data of PostgreSQL. Type its name to go on"
    );
    let second = "The cluster has a leader, whose agent will write the keys again. Type the leader's name to go on";
    let leader = view.leader_name().map(|leader| (second, leader.as_str()));
    for (question, expected) in std::iter::once((first.as_str(), name)).chain(leader) {
        let typed = context.ui.prompt(question, None, CONFIRM_OPTION).await?;
        if typed != expected {
            return Err(CtlError::new(format!("`{typed}` is not {expected}: nothing was removed")));
        }
    }
    Ok(())
}

/// Checks the name that confirms the removal, and that no leader would write the keys again.
fn check(confirm: &str, name: &str, is_forced: bool, view: &ClusterView) -> Result<(), CtlError> {
    if confirm != name {
        let error = CtlError::new(format!("--confirm is {confirm}, but the cluster is {name}"));
        return Err(error.with_exit(Exit::Usage).next("nothing was removed; give the same name twice"));
    }
    match view.leader_name().filter(|_| !is_forced) {
        Some(leader) => {
            let error = CtlError::new(format!("cluster {name} still has a leader: {leader}"));
            Err(error
                .next("stop its agents first, because they would write the keys again; --force removes them anyway"))
        }
        None => Ok(()),
    }
}
