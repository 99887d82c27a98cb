//! Waits for the first backup of the new version, if the leader's agent has no runner that does.

use std::time::Duration;

use crate::CtlError;
use crate::change::cluster_session::ClusterSession;
use crate::change::waiter::{Look, Waiter};
use crate::gather::backups::state;
use pgherd_api::Client;
use pgherd_cluster::upgrade::UpgradeObstacle;

/// How long the leader may take to begin it.
const START_LIMIT: Duration = Duration::from_secs(60);

/// Waits for a backup that has ended after `since`, in seconds since the epoch. Returns what to do if there is none.
pub(super) async fn wait(
    session: &ClusterSession<'_>,
    client: &Client,
    since: i64,
) -> Result<Option<UpgradeObstacle>, CtlError> {
    session.message("Waiting for the first backup of the new version; it goes on after Ctrl-C")?;
    let missing = |why: &str| {
        let what = format!("there is no backup of the new version: {why}");
        let solution = Some(format!("pgherdctl backup create {} --type full", session.cluster));
        Some(UpgradeObstacle { database: None, what, solution })
    };
    let look = async || {
        let view = match session.load().await {
            Ok(view) => view,
            Err(error) => return Ok(Look::NotYet(Err(error))),
        };
        let now = match view.leader_name() {
            Some(leader) => state(client, &view, leader).await,
            None => Err("there is no leader".to_owned()),
        };
        Ok(match now {
            Ok(now) if now.last().is_some_and(|backup| backup.ended > since) => Look::Done(None),
            Ok(now) if now.running.is_some() => Look::Progress,
            Ok(now) if now.last_failure > Some(since) => {
                Look::Done(missing(&now.ended.and_then(|ended| ended.problem).unwrap_or("it has failed".to_owned())))
            }
            Ok(now) => Look::NotYet(Ok(missing(now.problem.as_deref().unwrap_or("the leader has not begun one")))),
            Err(why) => Look::NotYet(Ok(missing(&why))),
        })
    };
    Waiter::default().until(START_LIMIT, look).await
}
