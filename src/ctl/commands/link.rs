//! `link`: moves a database in from another server, or keeps it writable in two clusters.
//! The crate `pgherd_link` does the work.

use std::path::PathBuf;
use std::rc::Rc;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Completion, Features};
use crate::change::cluster_session::ClusterSession;
use crate::{Context, CtlError, Exit};
use pgherd_answers::render::links as render;
use pgherd_link::copy::LinkWriters;
use pgherd_link::{TargetCluster, compare, copy, cutover, removal, repair, status};

mod clients;
mod options;
mod ports;

use clients::CutoverClients;
use options::{CopyArgs, CutoverOptions};
use ports::{LinkOperator, LinkedCluster};

/// Subcommands of `link`.
#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "\
The commands need a superuser of the cluster: that of a member's file, or PGUSER. After an interruption, repeat the command.
Examples:
  pgherdctl link create demo shop --from postgresql://admin@old.example/shop
  pgherdctl link compare demo shop
  pgherdctl link cutover demo shop")]
pub enum LinkCommand {
    /// Copy a database from another server, and keep following it
    Create(CreateLinkArgs),
    /// Show the links with their lag, and why one has stopped
    List(ListLinksArgs),
    /// Add new tables and roles, and update passwords and addresses
    Refresh(RefreshLinkArgs),
    /// Find the rows that differ, while applications write
    Compare(CompareLinkArgs),
    /// Close the side that writes, and open the other
    Cutover(CutoverArgs),
    /// Overwrite the rows that differ, and restart a link that a row has stopped
    Repair(RepairLinkArgs),
    /// End a link; both sides keep their rows
    Drop(DropLinkArgs),
}

/// The link that a command works on.
#[derive(Clone, Debug, clap::Args)]
#[command(allow_missing_positional = true)]
pub struct LinkName {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// The database in the cluster, which gives the link its name
    #[arg(value_name = "DATABASE")]
    pub database: String,
}

/// Arguments of `link create`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only().asking(Asks::OnlyQuestions), after_help = "\
The command first names all obstacles, and all that the link will not carry. The copy is closed to applications until \
`link cutover`.
Examples:
  pgherdctl link create demo shop --from postgresql://admin@old.example/shop --dry-run
  pgherdctl link create demo shop --from-context west --both-ways --last-wins")]
pub struct CreateLinkArgs {
    #[command(flatten)]
    pub name: LinkName,
    #[command(flatten)]
    pub copy: CopyArgs,
    /// Let both clusters accept writes; without --last-wins, applications must change each row on one side only
    #[arg(long, requires = "from_context", conflicts_with = "from")]
    pub both_ways: bool,
    /// Of two concurrent changes of a row, keep the later commit on both sides, and save the other row
    #[arg(long, requires = "both_ways")]
    pub last_wins: bool,
}

/// Arguments of `link list`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
The exit code is 1 if a link has a problem.
Examples:
  pgherdctl link list demo")]
pub struct ListLinksArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Arguments of `link refresh`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only().asking(Asks::OnlyQuestions), after_help = "\
Create a new table on both sides first. --from gives the source a new address or password.
Examples:
  pgherdctl link refresh demo shop")]
pub struct RefreshLinkArgs {
    #[command(flatten)]
    pub name: LinkName,
    #[command(flatten)]
    pub copy: CopyArgs,
    /// Apply changes without waiting for standbys; a failover may then lose rows
    #[arg(long)]
    pub fast: bool,
    /// Undo --fast
    #[arg(long, conflicts_with = "fast")]
    pub safe: bool,
}

/// Arguments of `link compare`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
The exit code is 1 if rows differ, and 6 if none does but some changed too often to be compared.
Examples:
  pgherdctl link compare demo shop")]
pub struct CompareLinkArgs {
    #[command(flatten)]
    pub name: LinkName,
}

/// Arguments of `link cutover`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only().asking(Asks::Questions), after_help = "\
It needs a `link compare` since the last change of a leader on either side.
Examples:
  pgherdctl link cutover demo shop --dry-run
  pgherdctl link cutover demo shop --pooler pooler.example --then ./point-pgbouncer-at-demo
  pgherdctl link cutover demo shop --back")]
pub struct CutoverArgs {
    #[command(flatten)]
    pub name: LinkName,
    #[command(flatten)]
    pub options: CutoverOptions,
}

/// Arguments of `link repair`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only().asking(Asks::OnlyQuestions), after_help = "\
Examples:
  pgherdctl link repair demo shop --keep west")]
pub struct RepairLinkArgs {
    #[command(flatten)]
    pub name: LinkName,
    /// The side whose rows are right, as `link list` names it
    #[arg(long, value_name = "SIDE")]
    pub keep: String,
    /// Write the removed rows to this new file [default: one in the working directory]
    #[arg(long, value_name = "FILE", add = Completion::Files)]
    pub save: Option<PathBuf>,
}

/// Arguments of `link drop`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only().asking(Asks::Questions), after_help = "\
A closed side stays closed.
Examples:
  pgherdctl link drop demo shop")]
pub struct DropLinkArgs {
    #[command(flatten)]
    pub name: LinkName,
    /// Also if the source does not answer, or a cut-over is not complete
    #[arg(long)]
    pub force: bool,
}

/// Runs `link`.
pub(super) async fn run(context: &Context<'_>, command: &LinkCommand) -> Result<Exit, CtlError> {
    let (cluster, dbname) = match command {
        LinkCommand::List(args) => (&args.cluster, ""),
        LinkCommand::Create(CreateLinkArgs { name, .. })
        | LinkCommand::Refresh(RefreshLinkArgs { name, .. })
        | LinkCommand::Compare(CompareLinkArgs { name })
        | LinkCommand::Cutover(CutoverArgs { name, .. })
        | LinkCommand::Repair(RepairLinkArgs { name, .. })
        | LinkCommand::Drop(DropLinkArgs { name, .. }) => (&name.cluster, name.database.as_str()),
    };
    let mut context = context.clone();
    context.extended.yes |= matches!(command, LinkCommand::Drop(args) if args.force)
        || matches!(command, LinkCommand::Cutover(args) if args.options.force);
    let context = &context;
    let session = ClusterSession::new(context, context.cluster_name(cluster.given())?, context.groups())?;
    let (source, can_exclude) = match command {
        LinkCommand::Create(CreateLinkArgs { copy, .. }) | LinkCommand::Refresh(RefreshLinkArgs { copy, .. }) => {
            (Some(&copy.source), true)
        }
        LinkCommand::Cutover(args) => (Some(&args.options.source), false),
        LinkCommand::List(_) | LinkCommand::Compare(_) | LinkCommand::Repair(_) | LinkCommand::Drop(_) => (None, false),
    };
    let operator = LinkOperator { session: &session, source, can_exclude };
    let cluster = Rc::new(LinkedCluster::new(context.clone(), session.cluster.to_owned())?);
    match (Box::pin(TargetCluster::open(&operator, cluster)).await.map_err(CtlError::from), command) {
        (Err(error), LinkCommand::Cutover(CutoverArgs { options, .. }))
            if options.back && matches!(error.exit(), Exit::Unreachable | Exit::NotFound | Exit::Unknown) =>
        {
            if !options.force {
                return Err(error.next("if the cluster is lost, add --force, and name the source with --from"));
            }
            let clients = CutoverClients::new(&session, options)?;
            Ok(Box::pin(cutover::force_back(&operator, session.cluster, dbname, &clients)).await?)
        }
        (target, _) => on_target(&session, &target?, dbname, command).await,
    }
}

async fn on_target(
    session: &ClusterSession<'_>,
    target: &TargetCluster<'_>,
    dbname: &str,
    command: &LinkCommand,
) -> Result<Exit, CtlError> {
    let only_reads = matches!(command, LinkCommand::List(_) | LinkCommand::Compare(_));
    let _lock = if only_reads { None } else { Some(target.lock(dbname).await?) };
    let (ui, format) = (session.context().ui, session.context().extended.format.unwrap_or_default());
    let link = || Box::pin(target.link(dbname));
    Ok(match command {
        LinkCommand::Create(args) => {
            let writers = match (args.both_ways, args.last_wins) {
                (false, _) => LinkWriters::One,
                (true, false) => LinkWriters::Both,
                (true, true) => LinkWriters::LastWins,
            };
            Box::pin(copy::create(target, dbname, &args.copy.terms(), writers)).await?
        }
        LinkCommand::List(_) => {
            let (list, exit) = Box::pin(status::list(target)).await?;
            ui.data_styled(&render::list(&list, format, ui.stdout_style())).map(|()| exit)?
        }
        LinkCommand::Refresh(args) => {
            let is_fast = (args.fast || args.safe).then_some(args.fast);
            Box::pin(copy::refresh(link().await?, &args.copy.terms(), is_fast)).await?
        }
        LinkCommand::Compare(_) => {
            let (found, exit) = Box::pin(compare::run(&link().await?)).await?;
            ui.data(&render::comparison(&found, format)).map(|()| exit)?
        }
        LinkCommand::Cutover(CutoverArgs { options, .. }) => {
            Box::pin(cutover::run(&link().await?, &options.terms(), &CutoverClients::new(session, options)?)).await?
        }
        LinkCommand::Repair(args) => Box::pin(repair::run(&link().await?, &args.keep, args.save.as_deref())).await?,
        LinkCommand::Drop(args) => Box::pin(removal::run(&link().await?, args.force)).await?,
    })
}
