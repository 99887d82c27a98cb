//! A switchover avoids a standby whose PostgreSQL port the leader cannot reach, even if that standby streams WAL.

use crate::change::cluster_session::ClusterSession;
use crate::gather::server_health;
use crate::plan::switchover::HandoverPlan;
use crate::{Context, CtlError};
use pgherd_answers::answers::servers::reach_advice;
use pgherd_answers::documents::ChanceWord;
use pgherd_cluster::ClusterView;

use super::chances::chances;

/// Refuses a new leader that the present one could not follow. If the operator has named none, chooses another one.
pub(super) async fn protect(
    context: &Context<'_>,
    session: &ClusterSession<'_>,
    view: &ClusterView,
    plan: &mut HandoverPlan,
) -> Result<(), CtlError> {
    let report = server_health::ask_leader(context, view).await?;
    let Some(unreached) = report.map(|it| it.health.unreached).filter(|it| !it.is_empty()) else { return Ok(()) };
    let mut able = chances(context, session, plan).await?;
    able.retain(|member| member.chance != ChanceWord::CannotLead);
    able.sort_by_key(|member| member.chance != ChanceWord::WouldLead);
    let Some((name, why)) = able.iter().find_map(|member| unreached.get_key_value(&member.name)) else { return Ok(()) };
    let problem = format!("the leader does not reach PostgreSQL of {name}");
    let Some(other) = able.into_iter().find(|member| !unreached.contains_key(&member.name)) else {
        let error = CtlError::new(format!("{problem}, so it stays")).because(why.as_str());
        return Err(error.next(format!("{}; or add --force", reach_advice(session.cluster, name))));
    };
    session.message(&format!("{} is the candidate, because {problem}", other.name))?;
    plan.candidate = Some(other.name);
    Ok(())
}
