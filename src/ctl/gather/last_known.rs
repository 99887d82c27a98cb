//! Reads a cluster for `top` and `web`, also if the DCS does not answer: then from the members that the last `list` has
//! found.

use crate::api::NodeStatus;
use crate::cluster::{ClusterView, LeaderKey, Member, Role, Version};
use crate::ctl::view::Groups;
use crate::ctl::{Context, CtlError, Exit};

use super::member_cache::{CachedMember, MemberCache};
use super::survey;

/// Reads the keys of a cluster. If the DCS does not answer, they are made from the status of its members, and the
/// second value says why.
pub(crate) async fn read(
    context: &Context<'_>,
    cluster: &str,
    groups: Groups,
) -> Result<(ClusterView, Option<String>), CtlError> {
    let error = match context.load_known(cluster, groups).await {
        Err(error) if error.exit() == Exit::Unreachable => error,
        read => return Ok((read?, None)),
    };
    let group = if let Groups::One(group) = groups { group } else { 0 };
    let mut known = MemberCache::new(context.environment, &context.settings, cluster).load();
    known.retain(|member| member.group == group);
    if known.is_empty() {
        return Err(error);
    }
    let asked = known.iter().map(|member| (member.name.clone(), member.api_url.clone())).collect();
    let replies = survey::ask(context, asked).await?;
    let members = known.iter().zip(replies).map(|(known, reply)| member(known, reply.status.ok())).collect();
    Ok((cluster_of(members), Some(error.causes().join(": "))))
}

/// A cluster of these members. If exactly one of them is a primary or a standby leader, it is the leader.
fn cluster_of(members: Vec<Member>) -> ClusterView {
    let leads = |member: &&Member| matches!(member.role(), Some(Role::Primary | Role::StandbyLeader));
    let mut leaders = members.iter().filter(leads).map(|member| member.name.clone());
    let leader = leaders.next().filter(|_| leaders.next().is_none());
    let leader = leader.map(|name| LeaderKey { name, version: Version::default(), session: None });
    ClusterView { members, leader, ..ClusterView::default() }
}

fn member(known: &CachedMember, status: Option<NodeStatus>) -> Member {
    let mut data = status.map(|status| status.data).unwrap_or_default();
    data.insert("api_url".to_owned(), known.api_url.clone().into());
    Member { data, ..Member::unknown(known.name.as_str().into()) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_only_primary_is_the_leader() {
        let members = |roles: [&str; 2]| {
            let one = |(name, role): (&str, &str)| {
                let data = json!({"role": role}).as_object().cloned().unwrap();
                Member { data, ..Member::unknown(name.into()) }
            };
            let cluster = cluster_of(["a", "b"].into_iter().zip(roles).map(one).collect());
            cluster.leader_name().map(ToString::to_string)
        };
        assert_eq!(members(["replica", "primary"]).as_deref(), Some("b"));
        assert_eq!(members(["primary", "primary"]), None, "two primaries: the members do not tell which one leads");
        assert_eq!(members(["replica", "replica"]), None);
    }
}
