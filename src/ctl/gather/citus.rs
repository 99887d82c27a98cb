//! Asks the coordinator of a Citus cluster.

use std::time::Duration;

use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{Groups, groups_report};
use pgherd_cluster::ClusterView;
use pgherd_cluster::citus::shards::DatabaseShards;
use pgherd_cluster::citus::{COORDINATOR, GroupsReport};

/// Time limit for the shards. The coordinator asks every worker for their sizes.
const SHARDS_LIMIT: Duration = Duration::from_secs(90);

/// The group that a command is about, with the coordinator's report if that can be read. `None`: there are no groups.
pub(crate) async fn own_group(context: &Context<'_>, cluster: &str) -> Option<(u32, Option<GroupsReport>)> {
    let Groups::One(group) = context.default_group() else { return None };
    let coordinator = context.load(cluster, Groups::One(COORDINATOR.into())).await.ok();
    Some((u32::try_from(group).ok()?, coordinator.as_ref().and_then(groups_report)))
}

/// The shards of each database, from the coordinator's leader in `view`.
pub(crate) async fn shards(
    context: &Context<'_>,
    cluster: &str,
    view: &ClusterView,
    with_plan: bool,
) -> Result<Vec<DatabaseShards>, CtlError> {
    let unknown = || CtlError::new(format!("the shards of cluster {cluster} are not known"));
    let explain = format!("pgherdctl explain {cluster} --group {COORDINATOR}");
    let Some((leader, api_url)) = view.leader_member().and_then(|it| Some((it, it.api_url()?))) else {
        return Err(unknown().because("the coordinator has no leader").with_exit(Exit::Unreachable).next(explain));
    };
    let answer =
        context.api(SHARDS_LIMIT)?.get_guarded(api_url, if with_plan { "/groups/plan" } else { "/groups" }).await;
    let answer = answer.map_err(|error| unknown().because(error).with_exit(Exit::Unreachable).next(&explain))?;
    serde_json::from_str(&answer.text).map_err(|_| match answer.json() {
        // A path that a member does not know is a health check.
        Some(_) => unknown()
            .because(format!("{} runs Patroni or an earlier version of pgherd", leader.name))
            .next(format!("let a member with this version lead: pgherdctl switchover {cluster} --group {COORDINATOR}")),
        None => unknown().because(answer.text.clone()).with_exit(Exit::of_status(answer.status)).next(explain),
    })
}
