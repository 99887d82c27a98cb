//! Asks the standbys whether the leader would let them in again. A stream outlives the password with which it began.

use std::time::Duration;

use futures::future::join_all;

use crate::{Context, CtlError};
use pgherd_api::Client;
use pgherd_api::login::{DatabaseUser, LoginResult};
use pgherd_cluster::{ClusterView, Member, MemberName};

/// Time limit for a member's login.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The login of a member as one of its users; `None`: it has not tried, or its agent is too old.
pub(crate) async fn try_login(client: &Client, api_url: &str, user: DatabaseUser) -> Option<LoginResult> {
    let answer = client.get_guarded(api_url, &format!("/login?user={}", user.word())).await.ok()?;
    serde_json::from_str(&answer.text).ok()
}

/// The logins at the leader's server of each standby that runs pgherd.
///
/// # Errors
///
/// The section `ctl` of the configuration is wrong. A member that does not answer is no error.
pub(crate) async fn at_leader(
    context: &Context<'_>,
    view: &ClusterView,
) -> Result<Vec<(MemberName, DatabaseUser, LoginResult)>, CtlError> {
    let client = context.api(TIMEOUT)?;
    // An agent tries one login at a time.
    let ask = async |member: &Member| {
        let mut found = Vec::new();
        for user in [DatabaseUser::Replication, DatabaseUser::Rewind] {
            let Some(result) = try_login(&client, member.api_url()?, user).await else { break };
            found.push((member.name.clone(), user, result));
        }
        Some(found)
    };
    let is_standby = |member: &&Member| view.leader_name().is_some_and(|leader| *leader != member.name);
    let standbys = view.members.iter().filter(is_standby).filter(|member| member.runs_pgherd());
    Ok(join_all(standbys.map(ask)).await.into_iter().flatten().flatten().collect())
}
