//! Finds out when a missing member was last seen.

use serde_json::Value;

use super::member_cache::CachedMember;
use pgherd_api::{ABSENT, Client};
use pgherd_cluster::{ClusterView, MemberName};

/// Returns when the leader last saw the member, or else when an earlier `list` on this computer did, in seconds since
/// the epoch. The member may have failed earlier: a new leader counts from its promotion. `None`: the time is unknown.
pub(crate) async fn last_contact(
    client: &Client,
    view: &ClusterView,
    name: &MemberName,
    cached: Option<&CachedMember>,
) -> Option<i64> {
    let status = match view.leader_member().and_then(|leader| leader.api_url()) {
        Some(api_url) => client.get(api_url, None).await.ok().and_then(|answer| answer.json()),
        None => None,
    };
    let seen = status.and_then(|status| status.get(ABSENT)?.get(name.slot_name()).and_then(Value::as_i64));
    seen.or_else(|| Some(cached?.missing_since?.as_second()))
}
