//! Enters the addresses of all leaders into a detached database, as soon as their data belong to the coordinator's.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tracing::info;

use super::database::KeptDatabase;
use crate::shared_state::SharedState;
use pgherd_cluster::citus::origin::{Origins, obstacle};
use pgherd_postgres::citus::logins::use_loopback;

/// The time between two attempts.
const INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the task is dropped.
pub(super) async fn run(database: Arc<KeptDatabase>, shared: Arc<SharedState>) {
    let mut state = database.state.subscribe();
    while state.wait_for(|state| state.is_detached()).await.is_ok() {
        let result = match shared.read(|state| state.settings.pause) {
            true => Err("it is in maintenance mode".to_owned()),
            false => attach(&database).await,
        };
        database.update(|state| state.why_detached = result.err());
        sleep(INTERVAL).await;
    }
}

async fn attach(database: &KeptDatabase) -> Result<(), String> {
    let session = database.connect().await?;
    let (metadata, wanted) = (database.read_metadata(&session).await?, database.wanted.borrow().clone());
    if !metadata.is_detached() {
        return Ok(());
    }
    let (mut origins, mut moves) = (Origins::new(), Vec::new());
    for row in metadata.nodes.iter().filter(|row| row.is_primary) {
        let Some(leader) = wanted.groups.get(&row.group).and_then(|group| group.leader.clone()) else {
            return Err(format!("group {} has no leader", row.group));
        };
        origins.insert(row.group, session.origin(row.group, &leader).await.map_err(String::from));
        moves.push((row.id, leader));
    }
    // A restore that begins now waits for the lock, and detaches the rows again.
    session.lock_rows().await?;
    obstacle(session.own_origin().await?.as_deref(), &origins).map_or(Ok(()), Err)?;
    session.attach(&moves, metadata.is_tested()).await?;
    info!("Citus: database {} is attached to the leaders of all groups", database.name);
    database.update(|state| state.problems = None);
    database.read_metadata(&session).await?;
    database.upkeep_due.notify_one();
    // The detachment has removed that entry.
    use_loopback(database.server.installation()).await?;
    Ok(())
}
