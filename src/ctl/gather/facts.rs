//! Reads the facts for a diagnosis: what the members say when they are asked, beyond what they have published.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;

use super::{database_logins, server_health};
use crate::{Context, CtlError};
use pgherd_answers::conditions::Facts;
use pgherd_answers::view::{Groups, MembersView, ServerReports, Survey, members};
use pgherd_api::login::{DatabaseUser, LoginResult};
use pgherd_cluster::citus::COORDINATOR;
use pgherd_cluster::{Member, MemberName};

/// Time limit for the last decision of an agent.
const DECISION_TIMEOUT: Duration = Duration::from_secs(2);

/// What `explain` and `doctor` ask the members that have just answered.
pub(crate) struct Inquiry {
    servers: ServerReports,
    decisions: BTreeMap<String, String>,
    logins: Vec<(MemberName, DatabaseUser, LoginResult)>,
    /// The keys of the coordinator, if the command is about a worker.
    coordinator: Option<MembersView>,
}

impl Inquiry {
    /// `with_logins`: the standbys also try to log in at the leader.
    pub(crate) async fn make(context: &Context<'_>, survey: &Survey, with_logins: bool) -> Result<Self, CtlError> {
        let logins = async {
            if with_logins { database_logins::at_leader(context, &survey.view).await } else { Ok(Vec::new()) }
        };
        let (servers, decisions, logins, coordinator) = tokio::join!(
            Box::pin(server_health::ask_answering(context, survey)),
            Box::pin(decisions(context, survey)),
            Box::pin(logins),
            Box::pin(coordinator(context, &survey.cluster)),
        );
        Ok(Self { servers: servers?, decisions: decisions?, logins: logins?, coordinator })
    }

    /// `now` is in seconds since the epoch.
    pub(crate) fn facts<'a>(&'a self, view: &'a MembersView, survey: &'a Survey, now: i64) -> Facts<'a> {
        Facts {
            survey: Some(survey),
            servers: Some(&self.servers),
            decisions: Some(&self.decisions),
            logins: &self.logins,
            coordinator: self.coordinator.as_ref(),
            ..Facts::of(view, now)
        }
    }
}

/// Only the keys of the coordinator show which groups it can use.
async fn coordinator(context: &Context<'_>, cluster: &str) -> Option<MembersView> {
    let Groups::One(1..) = context.default_group() else { return None };
    let groups = if context.gateways().is_empty() { Groups::All } else { Groups::One(COORDINATOR.into()) };
    Some(members(cluster, groups, &context.load(cluster, groups).await.ok()?, false))
}

/// The reasons for the latest decisions, by member. Only agents of pgherd have them.
async fn decisions(context: &Context<'_>, survey: &Survey) -> Result<BTreeMap<String, String>, CtlError> {
    let client = context.api(DECISION_TIMEOUT)?;
    let ask = async |member: &Member| {
        let answer = client.get(member.api_url()?, Some("/decision")).await.ok()?;
        Some((member.name.to_string(), answer.json()?.get("reason")?.as_str()?.to_owned()))
    };
    let asked = survey.view.members.iter().filter(|it| it.runs_pgherd() && survey.status(&it.name).is_some());
    Ok(join_all(asked.map(ask)).await.into_iter().flatten().collect())
}
