//! Asks members which standbys stream from them, where the keys do not say it: a replica that runs an old version of
//! Patroni does not publish it, and a server without an agent publishes nothing. Also asks a member whose key says that
//! it is a second primary.

use std::time::Duration;

use futures::future::join_all;
use serde_json::Value;
use tokio::time::timeout;

use crate::Context;
use pgherd_answers::view::{MembersView, Part, Row, Sender};
use pgherd_api::Client;

/// Time limit for all upstreams together: `list` must not wait for one that is gone.
const LIMIT: Duration = Duration::from_secs(1);

/// Completes the state of replicas whose state is not known, and asks a leader whose commits seem to wait. What a
/// member does not answer stays unknown.
pub(crate) async fn add(context: &Context<'_>, views: &mut [MembersView]) {
    let parts = || views.iter().flat_map(|view| &view.parts);
    let is_open = |row: &Row| row.is_replication_unknown || row.claims_primary;
    if !parts().any(|part| part.needs_senders() || part.rows.iter().any(is_open)) {
        return;
    }
    // Wrong settings of the REST client are no reason to show nothing.
    let Ok(client) = context.api(LIMIT) else { return };
    for part in views.iter_mut().flat_map(|view| &mut view.parts) {
        let upstreams = part.upstreams_of_unknown();
        let asked = upstreams.iter().map(|(name, api_url)| async {
            let status = timeout(LIMIT, client.node_status(api_url)).await.ok()?.ok()?;
            let senders = status.data.get("replication").and_then(Value::as_array).cloned();
            // The field is also absent if there are no standbys. Without a position, the server has not answered.
            let is_answered = status.data.contains_key("xlog");
            Some((name.clone(), senders.or_else(|| is_answered.then(Vec::new))?))
        });
        for (upstream, senders) in join_all(asked).await.into_iter().flatten() {
            part.add_senders(&upstream, &senders);
        }
        if part.needs_senders() {
            part.senders = of_leader(&client, part).await;
        }
        for row in part.rows.iter_mut().filter(|row| row.claims_primary) {
            row.is_second_primary = of_primary(&client, row).await.is_some();
        }
    }
}

/// The standbys that stream from the leader; `None` if it does not say.
pub(crate) async fn of_leader(client: &Client, part: &Part) -> Option<Vec<Sender>> {
    of_primary(client, part.primary()?).await
}

/// `None`: the member has not answered as a primary.
async fn of_primary(client: &Client, member: &Row) -> Option<Vec<Sender>> {
    let status = timeout(LIMIT, client.node_status(member.api_url.as_ref()?)).await.ok()?.ok()?;
    Sender::all_of(&status.data)
}
