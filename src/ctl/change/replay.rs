//! Waits until the standbys have replayed the settings of a leader that was restarted.

use std::time::Duration;

use super::cluster_session::ClusterSession;
use super::waiter::{Look, Waiter};
use pgherd_answers::view::parts;
use pgherd_api::Client;
use pgherd_cluster::{ClusterView, Member, MemberName, MemberReport};

/// How long the restart of the standbys waits until they have the new settings of the leader.
const REPLAY_LIMIT: Duration = Duration::from_secs(10);

/// Time between two requests for the position of a standby.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// If the restarted member leads, waits until its standbys have replayed the WAL in which it has written its new
/// settings. A standby that is restarted before keeps the old ones. Gives up after a time limit, and does not wait
/// for a delayed standby.
pub(crate) async fn wait_for_replay(
    session: &ClusterSession<'_>,
    client: &Client,
    view: &ClusterView,
    restarted: &MemberName,
    members: &[MemberName],
) {
    let Some(part) = parts(view).find(|part| part.leader_name() == Some(restarted)) else { return };
    let is_prompt = |member: &Member| MemberReport::of(&member.data).apply_delay_ms.is_none();
    let is_awaited = |name: &&MemberName| *name != restarted && part.member(name).is_some_and(is_prompt);
    let mut behind: Vec<_> = members.iter().filter(is_awaited).collect();
    let _progress = session.progress("waiting until the standbys have the new settings of the leader");
    let mut written = None;
    let look = async || {
        if written.is_none() {
            written = position(client, part, restarted, "location").await;
        }
        while let Some(name) = behind.last() {
            if written.is_none() || position(client, part, name, "replayed_location").await < written {
                return Ok(Look::NotYet(Ok(())));
            }
            behind.pop();
        }
        Ok(Look::Done(()))
    };
    let _ = Waiter::every(POLL_INTERVAL).until(REPLAY_LIMIT, look).await;
}

/// A WAL position from the status of a member; `None`: it is not known now.
async fn position(client: &Client, view: &ClusterView, name: &MemberName, key: &str) -> Option<u64> {
    let status = client.node_status(view.member(name)?.api_url()?).await.ok()?;
    status.data.get("xlog")?.get(key)?.as_u64()
}
