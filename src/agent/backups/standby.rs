//! Backups that read the files of a standby, to relieve the leader. The standby runs the server in
//! [`file_server`](super::file_server).

use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use pgherd_cluster::Member;
use pgherd_cluster::backup::{BackupKind, BackupStandby};
use pgherd_config::BackupPolicy;
use pgherd_config::backup::BackupTarget;
use pgherd_ha::backup::standby_to_read;
use pgherd_postgres::backup::backup_engine;
use pgherd_postgres::{PgError, Postgres as _};

use super::Backups;

/// How often to check whether the standby streams.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long a backup continues to read a standby that does not stream. pgBackRest waits for half an hour until it gives
/// up a standby that is frozen.
const SILENCE_LIMIT: Duration = Duration::from_secs(60);

impl Backups {
    /// Makes a backup, if possible from a standby. If that fails, the leader reads its own files at once, so that a
    /// faulty standby never prevents a backup, unless `backup.target` is `replica`.
    pub(super) async fn back_up(
        &self,
        kind: BackupKind,
        policy: &BackupPolicy,
        cancel: &CancellationToken,
    ) -> Result<(), PgError> {
        let (installation, needs_standby) = (self.server.installation(), policy.target == BackupTarget::Replica);
        // pgBackRest refuses a server that has had no checkpoint since its promotion.
        let timeline = self.shared.read(|state| state.instance.monitor.as_ref().and_then(|monitor| monitor.timeline));
        if installation.control_data().await.is_ok_and(|control| control.checkpoint_timeline < timeline) {
            cancel.run_until_cancelled(self.server.checkpoint()).await.ok_or(PgError::Cancelled)??;
        }
        let has_server = installation.config().backup.as_ref().is_some_and(|backup| backup.server().is_some());
        if has_server || needs_standby {
            let view = self.shared.snapshot().ok_or_else(|| "the DCS does not answer".to_owned());
            match view.and_then(|view| standby_to_read(&view, policy)) {
                Ok(standby) => {
                    info!("the backup reads the files of {}", standby.name);
                    match self.back_up_from(&standby, kind, policy, cancel).await {
                        Err(error) if !needs_standby && !cancel.is_cancelled() => warn!(
                            "the backup from the files of {} has failed, so the leader reads its own: {error}",
                            standby.name
                        ),
                        done => return done,
                    }
                }
                Err(why) if needs_standby => {
                    let why = format!("backup.target is replica, and no replica can be read: {why}");
                    return Err(PgError::Refused(why));
                }
                Err(why) => info!("the backup reads the leader's own files: {why}"),
            }
        }
        backup_engine::back_up(installation, kind, policy, None, cancel).await
    }

    /// Makes a backup from the files of this standby. Cancels it if the standby does not stream any more.
    async fn back_up_from(
        &self,
        standby: &BackupStandby,
        kind: BackupKind,
        policy: &BackupPolicy,
        cancel: &CancellationToken,
    ) -> Result<(), PgError> {
        let (installation, reading) = (self.server.installation(), cancel.child_token());
        let mut backup = std::pin::pin!(backup_engine::back_up(installation, kind, policy, Some(standby), &reading));
        // Without the DCS, the state of the standby is not known.
        let streams =
            || self.shared.snapshot().is_none_or(|view| view.member(&standby.name).is_some_and(Member::is_streaming));
        tokio::select! {
            done = &mut backup => done,
            () = silence(streams) => {
                reading.cancel();
                let why = format!("the standby has not streamed for {} s", SILENCE_LIMIT.as_secs());
                backup.await.map_err(|_| PgError::Refused(why))
            }
        }
    }
}

/// Returns when `streams` has been false for [`SILENCE_LIMIT`].
async fn silence(streams: impl Fn() -> bool) {
    let mut last = Instant::now();
    while last.elapsed() < SILENCE_LIMIT {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if streams() {
            last = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_standby_is_given_up_only_after_a_long_silence() {
        let begin = Instant::now();
        silence(|| !matches!(begin.elapsed().as_secs(), 30..=80 | 100..)).await;
        let took = begin.elapsed().as_secs();
        assert!((155..=165).contains(&took), "{took}");
    }
}
