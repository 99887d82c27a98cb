//! `demote-cluster` and `promote-cluster`.

use std::time::Duration;

use serde_json::Value;

use crate::change::cluster_session::ClusterSession;
use crate::change::waiter::{Look, Waiter};
use crate::commands::demote_cluster::{
    Direction, confirm, find_leader, is_done, patch, progress, request, with_timestamp,
};
use crate::{Context, CtlError, Exit};

/// Interval between two checks of the cluster. Each prints a line, and there is no time limit.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(
    context: &Context<'_>,
    cluster: Option<&str>,
    is_forced: bool,
    direction: &Direction,
    section: Value,
) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(cluster)?;
    // Of a Citus cluster, it always changes the group of the coordinator.
    let session = ClusterSession::new(context, cluster, context.groups())?;
    let view = session.load().await?;
    let leader = find_leader(&view, direction)?;
    super::show_topology(&session, &view)?;
    if !is_forced {
        confirm(&session, direction, &format!("Are you sure you want to {} {cluster} cluster?", direction.verb))
            .await?;
    }
    request(&session, &view, &leader, direction, &patch(section)).await?;
    let look = async || {
        let view = session.load_after_request(&direction.unknown()).await?;
        if is_done(&view, &leader, direction) {
            return Ok(Look::Done(view));
        }
        session.message(&with_timestamp(&session, &progress(&view, &leader, direction)))?;
        Ok(Look::Progress)
    };
    let after = Waiter::every(POLL_INTERVAL).until(Duration::MAX, look).await?;
    session.result(&with_timestamp(&session, &format!("cluster is successfully {}", direction.done)))?;
    session.show_members(&after)?;
    Ok(Exit::Done)
}
