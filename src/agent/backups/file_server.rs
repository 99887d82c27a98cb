//! The server through which the leader reads this member's files for a backup. Only pgBackRest has one.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::config::named_files::FileVersion;
use pgherd_config::BackupConfig;
use pgherd_io::spawn;
use pgherd_postgres::PgError;
use pgherd_postgres::backup::backup_engine;

use super::Backups;

/// How often to check whether the settings or certificates of the server have changed. A change of the member's role
/// has an effect at once.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The pause before a server that has ended is started again. It doubles with each failure.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

/// What the server has read when it was started.
#[derive(Debug, PartialEq)]
struct ServerInput {
    backup: BackupConfig,
    /// The versions of certificate, key and CA.
    files: [Option<FileVersion>; 3],
}

impl Backups {
    /// Runs the server while it is needed, and starts it again when it has ended or must read something new. The leader
    /// then makes a running backup again, from its own files.
    pub(super) async fn serve_files(self: Arc<Self>, stop: CancellationToken) {
        let (mut wait, mut pause) = (Duration::ZERO, FIRST_PAUSE);
        let mut roles = self.shared.role_changes();
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                _ = timeout(wait, roles.changed()) => {}
            }
            wait = CHECK_INTERVAL;
            let Some(input) = self.server_input().await else { continue };
            let began = Instant::now();
            let why = match self.serve_until_changed(&input, &stop).await {
                Ok(()) => "it has ended".to_owned(),
                Err(PgError::Cancelled) => {
                    (wait, pause) = (Duration::ZERO, FIRST_PAUSE);
                    continue;
                }
                Err(error) => error.to_string(),
            };
            if began.elapsed() > LONGEST_PAUSE {
                pause = FIRST_PAUSE;
            }
            warn!("the server for backups does not run and is started again in {} s: {why}", pause.as_secs());
            (wait, pause) = (pause, LONGEST_PAUSE.min(2 * pause));
        }
    }

    async fn serve_until_changed(&self, input: &ServerInput, stop: &CancellationToken) -> Result<(), PgError> {
        let (cancel, mut roles) = (stop.child_token(), self.shared.role_changes());
        let changed = async {
            while self.server_input().await.as_ref() == Some(input) {
                let _ = timeout(CHECK_INTERVAL, roles.changed()).await;
            }
            cancel.cancel();
            std::future::pending().await
        };
        tokio::select! {
            ended = backup_engine::serve(self.server.installation(), &cancel) => ended,
            () = changed => Err(PgError::Cancelled),
        }
    }

    /// `None`: no server is configured, or this member leads. Backups do not read the leader through a server. The
    /// session of a leader whose host has failed holds pgBackRest's lock for half an hour. The next leader could not
    /// make backups during that time if its server continued to run.
    async fn server_input(&self) -> Option<ServerInput> {
        if self.shared.leads_as_primary() {
            return None;
        }
        let backup = self.server.installation().config().backup.clone()?;
        let server = backup.server()?;
        let paths = [&server.certfile, &server.keyfile, &server.cafile].map(String::clone);
        // The disk may not answer for a while.
        let files = spawn::blocking(move || paths.map(|path| FileVersion::of(&path))).await.ok()?;
        Some(ServerInput { backup, files })
    }
}
