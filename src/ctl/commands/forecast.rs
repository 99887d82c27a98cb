//! `forecast`: predicts the failover if the leader were lost now.

use crate::args::cluster::ClusterArgs;
use crate::args::features::Features;
use crate::gather::survey::survey_with_etcd;
use crate::output::pager;
use crate::{Context, CtlError, Exit, gather};
use pgherd_answers::conditions::{Facts, Health};
use pgherd_answers::render::answers;

/// Arguments of `forecast`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
The next leader is found by the rules of the agents, with the current state of the members. The times are estimates \
from ttl, loop_wait and the results of `make bench`. Exit code 5: no member would take over.
Examples:
  pgherdctl forecast demo")]
pub struct ForecastArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Runs `forecast`.
pub(super) async fn run(context: &Context<'_>, args: &ForecastArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let survey = survey_with_etcd(context, name, context.default_group()).await?;
    let (forecast, members) = (gather::forecast::of(context, &survey).await?, survey.members());
    let health =
        Health::of(&Facts { survey: Some(&survey), ..Facts::of(&members, context.ui.timestamp().as_second()) });
    // The forecast itself begins with waiting commits, or with the lack of a leader.
    if let Some(outage) = health.outage().filter(|_| forecast.commit_wait.is_none() && forecast.leader.is_some()) {
        context.ui.warn(&format!("cluster {name} has an outage: {}", outage.sentence()))?;
    }
    let format = context.extended.format.unwrap_or_default();
    pager::styled(context, &answers::forecast(&forecast, format, context.ui.stdout_style()))?;
    Ok(if forecast.has_successor() { Exit::Done } else { Exit::NoCandidate })
}
