//! Reads the facts for a diagnosis: what the members say when they are asked, beyond what they have published.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;

use super::{database_logins, server_health};
use crate::{Context, CtlError};
use pgherd_answers::conditions::Facts;
use pgherd_answers::view::{Groups, MembersView, ServerReports, Survey, members};
use pgherd_api::Client;
use pgherd_api::login::{DatabaseUser, LoginResult};
use pgherd_cluster::citus::COORDINATOR;
use pgherd_cluster::{Member, MemberName};

/// Time limit for the last decision of an agent.
const DECISION_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for the answer of a missing member, whose host is usually off.
const ABSENTEE_TIMEOUT: Duration = Duration::from_millis(500);

/// What `explain` and `doctor` ask the members that have just answered.
pub(crate) struct Inquiry {
    servers: ServerReports,
    decisions: BTreeMap<String, String>,
    absentees: Vec<(MemberName, Result<String, String>)>,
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
        let client = context.api(DECISION_TIMEOUT)?;
        let (servers, decisions, absentees, logins, coordinator) = tokio::join!(
            Box::pin(server_health::ask_answering(context, survey)),
            Box::pin(decisions(&client, survey)),
            Box::pin(absentees(context, survey)),
            Box::pin(logins),
            Box::pin(coordinator(context, &survey.cluster)),
        );
        Ok(Self { servers: servers?, decisions, absentees: absentees?, logins: logins?, coordinator })
    }

    /// `now` is in seconds since the epoch.
    pub(crate) fn facts<'a>(&'a self, view: &'a MembersView, survey: &'a Survey, now: i64) -> Facts<'a> {
        Facts {
            survey: Some(survey),
            servers: Some(&self.servers),
            decisions: Some(&self.decisions),
            absentees: &self.absentees,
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

/// The reasons for the latest decisions, by member. Only agents of pgherd have them, after their first cycle.
async fn decisions(client: &Client, survey: &Survey) -> BTreeMap<String, String> {
    let ask = async |it: &Member| Some((it.name.to_string(), decision(client, it.api_url()?).await.ok()?));
    let asked = survey.view.members.iter().filter(|it| it.runs_pgherd() && survey.status(&it.name).is_some());
    join_all(asked.map(ask)).await.into_iter().flatten().filter(|(_, reason)| !reason.is_empty()).collect()
}

/// Asks the members that only the key `failsafe` still names. Another member may have taken such an address.
async fn absentees(
    context: &Context<'_>,
    survey: &Survey,
) -> Result<Vec<(MemberName, Result<String, String>)>, CtlError> {
    let (client, members) = (&context.api(ABSENTEE_TIMEOUT)?, &survey.view.members);
    let named = survey.view.failsafe.iter().flatten();
    let absent = named.filter(|(name, url)| members.iter().all(|it| it.name != **name && it.api_url() != Some(url)));
    Ok(join_all(absent.map(async |(name, url)| (name.clone(), decision(client, url).await))).await)
}

async fn decision(client: &Client, api_url: &str) -> Result<String, String> {
    let answer = client.get(api_url, Some("/decision")).await.map_err(|error| error.to_string())?;
    let reason = answer.json().and_then(|decision| Some(decision.get("reason")?.as_str()?.to_owned()));
    reason.ok_or_else(|| "it names no decision".to_owned())
}
