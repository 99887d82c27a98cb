//! Deletes the files that an upgrade has left.

use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tracing::warn;

use pgherd_io::spawn;
use pgherd_postgres::Server;
use pgherd_postgres::staging::{major_upgrade, staged_copy};

/// How often the agent tries to delete what an upgrade has left.
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(60);

/// Deletes what an upgrade has left, also one that an earlier agent has made. Ends when nothing is left.
pub(super) async fn clean_up(server: &Server, stop: &CancellationToken) {
    while !stop.is_cancelled() {
        // The data and the files beside them may be in use by an upgrade or a restore.
        if let Ok(turn) = server.installation().copies().try_lock_owned() {
            let data_dir = server.installation().data_dir();
            let removed = spawn::blocking(move || {
                let _turn = turn;
                match staged_copy::is_replacing_data_dir(&data_dir) {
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
