//! Shows in a directory or a bucket that its cluster still runs, so that `pgherd init --restore` creates no second one:
//! the hosts of both may share the repository without reaching each other. The leader also shows its timeline, by which
//! a restore tells the cluster's timelines from those of a promoted copy.

use std::sync::Arc;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use pgherd_config::backup::{PRESENCE_INTERVAL, presence_file, timeline_mark_prefix};
use pgherd_config::repository::Repository;
use pgherd_io::repository::RepositoryFiles;
use pgherd_io::spawn;

use super::{Backups, now};

impl Backups {
    /// Rewrites the files until `stop` is cancelled. A file system that hangs holds one thread.
    pub(super) async fn show_presence(self: Arc<Self>, stop: CancellationToken) {
        let mut last: Option<(Instant, Option<String>)> = None;
        while stop.run_until_cancelled(sleep(PRESENCE_INTERVAL)).await.is_some() {
            let config = self.server.installation().config();
            let Some(backup) = &config.backup else { continue };
            let Some(repository) = backup.pgbackrest().and_then(|engine| Repository::of(engine).ok()) else { continue };
            let mark = self.timeline_mark();
            if last.as_ref().is_some_and(|(at, shown)| at.elapsed() < repository.presence_interval() && *shown == mark)
            {
                continue;
            }
            let (began, superuser) = (Instant::now(), config.superuser.username.as_deref().unwrap_or_default());
            let line = self.shared.read(|state| format!("{} {}\n{superuser}\n", now(), state.node.name));
            match stop.run_until_cancelled(write(repository, &backup.stanza, mark.as_deref(), line)).await {
                // The worker reports a repository that cannot be used.
                Some(Err(why)) => debug!("the repository does not show that this member runs: {why}"),
                Some(Ok(())) | None => last = Some((began, mark)),
            }
        }
    }

    /// The name of the file for this leader's timeline.
    fn timeline_mark(&self) -> Option<String> {
        let mark = self.shared.read(|state| {
            let timeline = state.instance.monitor.as_ref().filter(|monitor| !monitor.in_recovery)?.timeline?;
            Some(format!("{}{timeline}", timeline_mark_prefix(state.instance.system_id.as_ref()?)))
        });
        mark.filter(|_| self.shared.leads_as_primary())
    }
}

/// pgBackRest creates no stanza in a directory that has a file, so the stanza must exist.
async fn write(repository: Repository, stanza: &str, mark: Option<&str>, line: String) -> Result<(), String> {
    let root = repository.directory().unwrap_or_default();
    let path = |name: &str| format!("{root}/backup/{stanza}/{name}");
    let (info, paths) = (path("backup.info"), [Some(presence_file(root, stanza)), mark.map(path)]);
    let mut paths = paths.into_iter().flatten();
    if repository.directory().is_some() {
        let write =
            move || std::fs::metadata(info).and_then(|_| paths.try_for_each(|path| std::fs::write(path, &line)));
        return spawn::blocking(write).await.map_err(|error| error.to_string())?.map_err(|error| error.to_string());
    }
    // This reads the certificates of the system.
    let files =
        spawn::blocking(move || RepositoryFiles::open(&repository)).await.map_err(|error| error.to_string())??;
    files.read(&info).await?.ok_or("it has no stanza yet")?;
    for path in paths {
        files.write(&path, line.clone().into_bytes()).await?;
    }
    Ok(())
}
