//! `history`: prints the timelines of a cluster, with their leaders.

use crate::args::cluster::ClusterArgs;
use crate::args::features::Features;
use crate::gather::operations;
use crate::output::pager;
use crate::{Context, CtlError, Exit};
use pgherd_answers::render::{Format, history};
use pgherd_answers::view;

/// Arguments of `history`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::SHOW, after_help = "\
Examples:
  pgherdctl history demo")]
pub struct HistoryArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Output format
    #[arg(short = 'f', long, value_enum, hide_default_value = true, default_value_t)]
    pub format: Format,
}

/// Runs `history`.
pub(super) async fn run(context: &Context<'_>, args: &HistoryArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let groups = context.default_group();
    let (cluster, operations) = operations::read(context, name, groups).await?;
    let shown = view::history(name, &cluster);
    let (now, style) = (context.ui.now(), context.ui.stdout_style());
    pager::from_end(context, &history::as_pgherdctl(&shown, &operations, args.format, now.time_zone(), style))?;
    Ok(Exit::Done)
}
