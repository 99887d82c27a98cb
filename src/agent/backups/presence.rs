//! Shows in a repository on a file system that its cluster still runs, so that `pgherd init --restore` creates no
//! second one. The hosts of both may share that directory without reaching each other.

use std::path::Path;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tracing::debug;

use pgherd_config::backup::{PRESENCE_INTERVAL, presence_file};
use pgherd_io::spawn;

use super::{Backups, now};

impl Backups {
    /// Rewrites the file until `stop` is cancelled. A file system that hangs holds one thread.
    pub(super) async fn show_presence(self: Arc<Self>, stop: CancellationToken) {
        while stop.run_until_cancelled(tokio::time::sleep(PRESENCE_INTERVAL)).await.is_some() {
            let config = self.server.installation().config();
            let Some(backup) = &config.backup else { continue };
            let Some(directory) = backup.pgbackrest().and_then(|engine| engine.directory()) else { continue };
            let file = presence_file(directory, &backup.stanza);
            let line = self.shared.read(|state| format!("{} {}\n", now(), state.node.name));
            if let Some(Ok(Err(error))) =
                stop.run_until_cancelled(spawn::blocking(move || write(Path::new(&file), &line))).await
            {
                // The worker reports a repository that cannot be used.
                debug!("the repository does not show that this member runs: {error}");
            }
        }
    }
}

/// pgBackRest creates no stanza in a directory that has a file, so the stanza must exist.
fn write(file: &Path, line: &str) -> std::io::Result<()> {
    std::fs::metadata(file.with_file_name("backup.info"))?;
    std::fs::write(file, line)
}
