//! Warns about access rules that would lock out the members: asks one of them for its users, and looks up the hosts.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use crate::Context;
use crate::gather::database_logins::try_login;
use crate::plan::lockout::{MemberHost, MemberUsers, changes_rules, refused_logins};
use pgherd_api::login::DatabaseUser;
use pgherd_cluster::{ClusterView, Member};

use super::ConfigChange;

/// Time limit for each answer. What is not known by then is not checked.
const LIMIT: Duration = Duration::from_secs(1);

/// The warnings about a change. Without new rules, nothing is asked.
pub(super) async fn warnings(
    context: &Context<'_>,
    cluster: &str,
    view: &ClusterView,
    change: &ConfigChange,
) -> Vec<String> {
    if !changes_rules(&change.before, &change.after) {
        return Vec::new();
    }
    let hosts = join_all(view.members.iter().map(host)).await;
    let found = refused_logins(&change.before, &change.after, &hosts, &users(context, view).await);
    let way_back = format!("if it is stored, `pgherdctl edit-config {cluster} --undo` takes the change back");
    found.into_iter().map(|problem| format!("{problem}; {way_back}")).collect()
}

async fn host(member: &Member) -> MemberHost {
    let found = match member.address() {
        Some(address) => timeout(LIMIT, tokio::net::lookup_host(address)).await.ok().and_then(Result::ok),
        None => None,
    };
    let mut addresses: Vec<_> = found.into_iter().flatten().map(|address| address.ip()).collect();
    addresses.dedup();
    let database = member.database().unwrap_or_else(|| "postgres".to_owned());
    MemberHost { member: member.name.to_string(), addresses, database }
}

/// The users of the first member that names them. All members have the same ones.
async fn users(context: &Context<'_>, view: &ClusterView) -> MemberUsers {
    let Ok(client) = context.api(LIMIT) else { return MemberUsers::default() };
    let name = async |api_url: &str, user: DatabaseUser| try_login(&client, api_url, user).await;
    for api_url in view.members.iter().filter(|member| member.runs_pgherd()).filter_map(Member::api_url) {
        let (replication, superuser) =
            tokio::join!(name(api_url, DatabaseUser::Replication), name(api_url, DatabaseUser::Superuser));
        if replication.is_some() || superuser.is_some() {
            let superuser_host = superuser.as_ref().and_then(|result| result.host.clone());
            let [replication, superuser] = [replication, superuser].map(|result| Some(result?.login));
            return MemberUsers { replication, superuser, superuser_host };
        }
    }
    MemberUsers::default()
}
