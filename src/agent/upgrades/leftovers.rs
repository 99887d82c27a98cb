//! What an upgrade has left: files to delete, and work that an agent did not finish.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::agent::shared_state::SharedState;
use crate::io::spawn;
use crate::postgres::major_upgrade::{self, OldFacts};
use crate::postgres::{Server, restored_copy};

use super::LEADER_CHECK_INTERVAL;

/// How often the agent tries to delete what an upgrade has left.
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(60);

/// Updates the extensions and rebuilds the indexes as soon as this member leads, if an earlier agent ended before that.
pub(super) async fn complete_earlier(server: Arc<Server>, shared: Arc<SharedState>, stop: CancellationToken) {
    let installation = server.installation();
    let pending = async || {
        let data_dir = installation.data_dir();
        let paths = [restored_copy::directory(&data_dir), data_dir];
        spawn::blocking(move || paths.map(|path| OldFacts::pending(&path))).await.unwrap_or_default()
    };
    // The prepared data may yet replace the present ones.
    if pending().await.iter().all(Option::is_none) {
        return;
    }
    while !(shared.leads() && shared.role_changes().borrow().is_primary == Some(true)) {
        if stop.run_until_cancelled(tokio::time::sleep(LEADER_CHECK_INTERVAL)).await.is_none() {
            return;
        }
    }
    let _turn = installation.copies().lock_owned().await;
    let [_, Some(facts)] = pending().await else { return };
    let completion = major_upgrade::complete(installation, &facts, &stop).await;
    completion.remaining.iter().for_each(|it| warn!("after the upgrade, this is not done: {it}"));
    info!("the work after the upgrade, which an earlier agent has left, is over");
}

/// Deletes what an upgrade has left, also one that an earlier agent has made. Ends when nothing is left.
pub(super) async fn clean_up(server: Arc<Server>, stop: CancellationToken) {
    while !stop.is_cancelled() {
        // The data and the files beside them may be in use by an upgrade or a restore.
        if let Ok(turn) = server.installation().copies().try_lock_owned() {
            let data_dir = server.installation().data_dir();
            let removed = spawn::blocking(move || {
                let _turn = turn;
                match restored_copy::is_replacing_data_dir(&data_dir) {
                    true => Ok(false),
                    false => major_upgrade::remove_linked_data(&data_dir),
                }
            });
            match removed.await {
                Ok(Ok(true)) | Err(_) => return,
                Ok(Ok(false)) => {}
                Ok(Err(error)) => {
                    warn!("the data from before an upgrade are not needed and could not be removed: {error}");
                }
            }
        }
        tokio::select! {
            () = stop.cancelled() => {}
            () = tokio::time::sleep(CLEAN_UP_INTERVAL) => {}
        }
    }
}
