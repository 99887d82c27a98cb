//! Reads what concerns a site with another DCS. Only the REST APIs of its members lead there.

use std::sync::Arc;
use std::time::Duration;

use futures::future::select_ok;

use crate::through_members::ThroughMembers;
use crate::{Context, CtlError, Exit};
use pgherd_cluster::operations::running::Runs;
use pgherd_cluster::sites::SiteRecord;
use pgherd_cluster::sites::contact::{SITE_PATH, SiteState};
use pgherd_cluster::{ClusterView, Member, Operation};
use pgherd_dcs::Dcs as _;

const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// A silent site delays a list of operations by this time.
const OUTCOME_LIMIT: Duration = Duration::from_secs(2);

/// The keys of another cluster, and the way to them.
pub(crate) struct FarCluster {
    pub dcs: ThroughMembers,
    pub view: Arc<ClusterView>,
}

impl FarCluster {
    /// Asks all of these REST APIs, and takes the first answer.
    pub(crate) async fn at(context: &Context<'_>, site: &str, urls: Vec<String>) -> Result<Self, CtlError> {
        let (client, failed) = (context.api(ANSWER_LIMIT)?, format!("site {site} cannot be read"));
        if urls.is_empty() {
            return Err(CtlError::new(failed).because("none of its members is known"));
        }
        let reads = urls.into_iter().map(|url| {
            let dcs = ThroughMembers::new(client.clone(), "", vec![url], Arc::default());
            Box::pin(async move { dcs.load().await.map(|view| Self { dcs, view }) })
        });
        let next = "check that its members run, and that this host reaches their REST API with the members' login";
        select_ok(reads).await.map(|(far, _)| far).map_err(|error| CtlError::dcs(failed, error).next(next))
    }

    /// The other site of this record.
    pub(crate) async fn of(context: &Context<'_>, record: &SiteRecord) -> Result<Self, CtlError> {
        let urls = record.other.members.values().map(|addresses| addresses.api_url.clone());
        Self::at(context, &record.other.name, urls.collect()).await
    }
}

/// What a member knows of the two sites; `None`: its cluster has only one.
pub(crate) async fn state_of(context: &Context<'_>, member: &Member) -> Result<Option<SiteState>, CtlError> {
    let failed = || CtlError::new(format!("{} cannot be asked about the sites", member.name));
    let answer = context.api(ANSWER_LIMIT)?.get_guarded(member.api_url().unwrap_or_default(), SITE_PATH).await;
    let answer =
        answer.map_err(|error| failed().because(error).with_exit(Exit::Unreachable).next("pgherdctl explain"))?;
    if matches!(answer.status, 401 | 403) {
        return Err(failed().because(answer.text).with_exit(Exit::Denied));
    }
    // Other agents take an unknown path for a health check.
    serde_json::from_str(&answer.text).map_err(|_| {
        failed().because("it runs Patroni or an earlier pgherd").next("install this version of pgherd on all members")
    })
}

/// Completes the switchovers that were ordered here and whose commands were interrupted. The old writer has carried
/// them out, so only the DCS of the other site has their runs. `own`: the runs of this site.
pub(super) async fn add_outcomes(context: &Context<'_>, view: &ClusterView, own: &Runs, operations: &mut [Operation]) {
    let is_open =
        |it: &Operation| it.command == "switchover --site" && it.outcome.is_none() && own.get(&it.id).is_none();
    let Some(record) = SiteRecord::of(view).filter(|_| operations.iter().any(is_open)) else { return };
    let read = async { FarCluster::of(context, &record).await.ok()?.dcs.read_runs().await.ok() };
    let Ok(Some(runs)) = tokio::time::timeout(OUTCOME_LIMIT, read).await else { return };
    for operation in operations.iter_mut().filter(|it| is_open(it)) {
        operation.outcome = runs.get(&operation.id).and_then(|run| run.outcome.as_ref()?.recorded(run.renewed_ms));
    }
}
