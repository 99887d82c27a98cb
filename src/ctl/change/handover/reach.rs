//! A switchover avoids a standby whose PostgreSQL port the leader cannot reach, even if that standby streams WAL,
//! and one that a load balancer of the leader does not check.

use std::collections::BTreeMap;

use crate::change::cluster_session::ClusterSession;
use crate::gather::server_health;
use crate::plan::switchover::HandoverPlan;
use crate::{Context, CtlError};
use pgherd_answers::answers::balancers;
use pgherd_answers::answers::servers::reach_advice;
use pgherd_answers::documents::ChanceWord;
use pgherd_cluster::ClusterView;

use super::chances::chances;

/// Why a member should not lead.
struct Obstacle {
    problem: String,
    why: String,
    advice: String,
}

async fn obstacles(
    context: &Context<'_>,
    cluster: &str,
    view: &ClusterView,
) -> Result<BTreeMap<String, Obstacle>, CtlError> {
    let mut found = BTreeMap::new();
    let Some(leader) = server_health::ask_leader(context, view).await? else { return Ok(found) };
    if let Some(own) = leader.health.load_balancers.filter(|own| !own.is_empty()) {
        let reports = server_health::ask_briefly(context, view).await?;
        for (name, address) in balancers::left_out(&reports).into_iter().filter(|(_, it)| own.contains_key(it)) {
            let problem = format!("the leader has clients that would not find {name}");
            let why = format!("the load balancer at {address} does not check it");
            found.insert(name.to_string(), Obstacle { problem, why, advice: balancers::advice(cluster) });
        }
    }
    for (name, why) in leader.health.unreached {
        let (problem, advice) =
            (format!("the leader does not reach PostgreSQL of {name}"), reach_advice(cluster, &name));
        found.insert(name, Obstacle { problem, why, advice });
    }
    Ok(found)
}

/// Refuses a new leader with an obstacle. If the operator has named none, chooses another one.
pub(super) async fn protect(
    context: &Context<'_>,
    session: &ClusterSession<'_>,
    view: &ClusterView,
    plan: &mut HandoverPlan,
) -> Result<(), CtlError> {
    let obstacles = obstacles(context, session.cluster, view).await?;
    if obstacles.is_empty() {
        return Ok(());
    }
    let mut able = chances(context, session, plan).await?;
    able.retain(|member| member.chance != ChanceWord::CannotLead);
    able.sort_by_key(|member| member.chance != ChanceWord::WouldLead);
    let Some(Obstacle { problem, why, advice }) = able.iter().find_map(|member| obstacles.get(&member.name)) else {
        return Ok(());
    };
    let Some(other) = able.into_iter().find(|member| !obstacles.contains_key(&member.name)) else {
        let error = CtlError::new(format!("{problem}, so it stays")).because(why.as_str());
        return Err(error.next(format!("{advice}; or add --force")));
    };
    session.message(&format!("{} is the candidate, because {problem}", other.name))?;
    plan.candidate = Some(other.name);
    Ok(())
}
