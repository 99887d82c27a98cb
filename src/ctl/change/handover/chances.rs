//! Asks the members whether the candidates of a switchover can lead, by the rules of the agents.

use std::collections::BTreeMap;

use crate::change::cluster_session::ClusterSession;
use crate::gather::survey::survey;
use crate::plan::switchover::HandoverPlan;
use crate::{Context, CtlError};
use pgherd_answers::answers::explain::{Question, explain};
use pgherd_answers::documents::{ChanceWord, MemberChance};

/// The chance of the plan's candidate or, without one, of each member in its site but the leader.
pub(super) async fn chances(
    context: &Context<'_>,
    session: &ClusterSession<'_>,
    plan: &HandoverPlan,
) -> Result<Vec<MemberChance>, CtlError> {
    let survey = survey(context, session.cluster, session.groups()).await?;
    let now = session.now().timestamp().as_second();
    let mut members = explain(&survey, &Question::Switchover, &BTreeMap::new(), now).members;
    members.retain(|it| it.chance != ChanceWord::Leads && plan.accepts(&survey.view, &it.name));
    Ok(members)
}
