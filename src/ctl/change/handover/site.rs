//! What a switchover to a site needs: a member there that may lead, and agents that know sites.

use crate::change::cluster_session::ClusterSession;
use crate::plan::switchover::HandoverPlan;
use crate::{Context, CtlError};
use pgherd_answers::documents::ChanceWord;
use pgherd_answers::view::Mode;
use pgherd_cluster::ClusterView;

use super::chances::chances;

/// Refuses a site without a synchronous standby where only those may lead. Names a candidate if a member has no site:
/// its agent may ignore that of the request, and race from anywhere.
pub(super) async fn protect(
    context: &Context<'_>,
    session: &ClusterSession<'_>,
    view: &ClusterView,
    plan: &mut HandoverPlan,
) -> Result<(), CtlError> {
    let Some(site) = plan.key().site else { return Ok(()) };
    let (mode, cluster) = (Mode::of(view.config_document()), session.cluster);
    if mode.is_synchronous && !mode.is_quorum && !view.sync.voters.iter().any(|name| plan.accepts(view, name)) {
        let error = CtlError::new(format!("site {site} has no synchronous standby, so the leader stays"));
        let count = view.members.len() - 1;
        let next = format!(
            "let commits wait for all standbys, and repeat when `list` shows that: pgherdctl edit-config {cluster} -s synchronous_node_count={count}"
        );
        return Err(error.next(next));
    }
    let Some(unplaced) = view.members.iter().find(|member| member.site().is_none()) else { return Ok(()) };
    let able = chances(context, session, plan).await?.into_iter().filter(|it| it.chance != ChanceWord::CannotLead);
    let Some(chosen) = able.min_by_key(|member| member.chance != ChanceWord::WouldLead) else {
        let error = CtlError::new(format!("no member in site {site} can lead, so the leader stays"));
        return Err(error.next(format!("pgherdctl explain {cluster} switchover")));
    };
    session.message(&format!("{} is the candidate, because {} may not know sites", chosen.name, unplaced.name))?;
    plan.candidate = Some(chosen.name);
    Ok(())
}
