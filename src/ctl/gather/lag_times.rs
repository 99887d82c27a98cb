//! Asks members with a large lag how old their last replayed transaction is. The DCS contains only positions.

use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use tokio::time::timeout;

use crate::Context;
use pgherd_answers::view::{MembersView, Row};
use pgherd_cluster::Lag;

/// Time limit for all members together: `list` must not wait for one that is gone.
const LIMIT: Duration = Duration::from_millis(300);

/// Adds the age of the last replayed transaction to members whose lag exceeds `maximum_lag_on_failover`. So healthy
/// clusters need no requests. A member that does not answer in time has no age.
pub(crate) async fn add(context: &Context<'_>, views: &mut [MembersView]) {
    let parts = views.iter_mut().filter(|view| view.source.is_dcs()).flat_map(|view| &mut view.parts);
    let late = parts.flat_map(|part| {
        let limit = part.lag_limit;
        part.rows.iter_mut().filter(move |row| is_late(row, limit))
    });
    let late: Vec<&mut Row> = late.collect();
    if late.is_empty() {
        return;
    }
    // Wrong settings of the REST client are no reason to show nothing.
    let Ok(client) = context.api(LIMIT) else { return };
    let (client, now) = (&client, context.ui.timestamp());
    join_all(late.into_iter().map(|row| async move {
        let Some(api_url) = row.api_url.clone() else { return };
        let Ok(Ok(status)) = timeout(LIMIT, client.node_status(&api_url)).await else { return };
        let replayed = status.data.get("xlog").and_then(|xlog| xlog.get("replayed_timestamp")?.as_str());
        let replayed = replayed.and_then(|at| at.parse::<Timestamp>().ok());
        row.replay_age = replayed.and_then(|at| u64::try_from(now.as_second() - at.as_second()).ok());
    }))
    .await;
}

fn is_late(row: &Row, limit: u64) -> bool {
    matches!(row.positions, Some((_, replay)) if matches!(replay.lag, Lag::Bytes(lag) if lag > limit))
}
