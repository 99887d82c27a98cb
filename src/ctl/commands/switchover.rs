//! `switchover`: changes the leader, now or at a scheduled time. `failover`: makes a given member the leader.

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Completion, Features};
use crate::change::cluster_session::ClusterSession;
use crate::change::handover::{ConsumerArgs, hand_over};
use crate::change::pooler::PoolerArgs;
use crate::change::two_sites::WriterCommand;
use crate::plan::switchover::{HandoverKind, HandoverOptions};
use crate::{Context, CtlError, Exit};

/// Arguments of `switchover`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features { wait: true, ..Features::CHANGE }.asking(Asks::Questions), after_help = "\
Examples:
  pgherdctl switchover                                    asks for the candidate and the time
  pgherdctl switchover demo --candidate node2 --yes
  pgherdctl switchover demo --site dc2 --yes
  pgherdctl switchover --scheduled 2030-01-31T04:00Z --yes
  pgherdctl switchover demo --pooler 10.0.0.5:6432/app    lets the clients of a PgBouncer wait")]
pub struct SwitchoverArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    #[command(flatten)]
    pub options: HandoverOptions,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub poolers: PoolerArgs,
    #[command(flatten)]
    pub consumers: ConsumerArgs,
}

/// Arguments of `failover`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features { wait: true, ..Features::CHANGE }.asking(Asks::Questions), after_help = "\
With two sites, --site lets this one accept writes without the other, whose
later commits are lost. That waits until the other has been silent for three
`ttl`, unless --force is given.

Examples:
  pgherdctl failover demo --candidate node2
  pgherdctl failover demo --site west")]
pub struct FailoverArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// The new leader
    #[arg(long, value_name = "NAME", add = Completion::Candidates)]
    pub candidate: Option<String>,
    /// The site that shall write; if it shares the DCS, only its members are offered as the new leader
    #[arg(long, value_name = "NAME", add = Completion::Sites)]
    pub site: Option<String>,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    pub force: bool,
}

impl FailoverArgs {
    /// The same as the options of a switchover.
    pub(crate) fn options(&self) -> HandoverOptions {
        HandoverOptions { candidate: self.candidate.clone(), site: self.site.clone(), ..HandoverOptions::default() }
    }
}

/// Runs `switchover`.
pub(super) async fn run(context: &Context<'_>, args: &SwitchoverArgs) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(args.cluster.given())?;
    let session = ClusterSession::new(context, cluster, context.groups())?;
    if let Some(command) = WriterCommand::find(&session, HandoverKind::Switchover, &args.options, args.force).await? {
        return Box::pin(command.switch_over(&args.poolers, &args.consumers)).await;
    }
    hand_over(session, HandoverKind::Switchover, &args.options, args.force, &args.poolers, &args.consumers).await
}

/// Runs `failover`.
pub(super) async fn failover(context: &Context<'_>, args: &FailoverArgs) -> Result<Exit, CtlError> {
    let options = args.options();
    let cluster = context.cluster_name(args.cluster.given())?;
    let session = ClusterSession::new(context, cluster, context.groups())?;
    if let Some(command) = WriterCommand::find(&session, HandoverKind::Failover, &options, args.force).await? {
        return Box::pin(command.take_over()).await;
    }
    hand_over(session, HandoverKind::Failover, &options, args.force, &PoolerArgs::none(), &ConsumerArgs::default())
        .await
}
