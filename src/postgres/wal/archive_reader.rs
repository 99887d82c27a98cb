//! Runs a server's `restore_command` in its place, to look into the archive.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use pgherd_cluster::{HistoryLine, Lsn, Timeline};
use pgherd_config::BackupConfig;

use super::wal_files::{segment_name, segment_size};
use super::waldump;
use crate::client::replication::parse_history;
use crate::installation::Installation;
use crate::processes::programs::Program;
use crate::{PgError, blocking};

/// Time limit for one file.
const LIMIT: Duration = Duration::from_secs(60);

/// Fetches one file at a time.
pub(crate) struct ArchiveReader<'a> {
    installation: &'a Installation,
    command: String,
    /// Where the command puts a file. As PostgreSQL's, the path is relative to the data directory.
    target: String,
    cancel: CancellationToken,
}

impl<'a> ArchiveReader<'a> {
    /// `purpose` tells the files of readers apart that run at the same time. Copies of the data leave such files out.
    pub(crate) fn new(
        installation: &'a Installation,
        command: String,
        purpose: &str,
        cancel: &CancellationToken,
    ) -> Self {
        Self { installation, command, target: format!("pgsql_tmp.pgherd-{purpose}"), cancel: cancel.clone() }
    }

    /// With the `restore_command` of this member's standby, if that has one. The script for the backup repository is
    /// left out, because its records are those of PostgreSQL's own requests.
    pub(crate) fn configured(installation: &'a Installation, purpose: &str) -> Option<Self> {
        let config = installation.config();
        let command = config.recovery_conf.get("restore_command").filter(|command| !command.trim().is_empty())?;
        let backup = config.backup.as_ref().filter(|_| command.contains(&BackupConfig::fetch_script(&config.data_dir)));
        let direct = backup.map(|it| it.command_line(&config.data_dir).replace('%', "%%") + " archive-get %f %p");
        Some(Self::new(installation, direct.unwrap_or_else(|| command.clone()), purpose, &CancellationToken::new()))
    }

    /// `None`: the command does not find the history of this timeline.
    pub(crate) async fn history(&self, timeline: Timeline) -> Result<Option<Vec<HistoryLine>>, PgError> {
        let Some(path) = self.fetch(&timeline.history_file()).await? else { return Ok(None) };
        let bytes = blocking(move || Ok(fs::read(path).ok())).await?;
        self.remove().await?;
        Ok(bytes.map(|bytes| parse_history(&String::from_utf8_lossy(&bytes))))
    }

    /// Counts the commits from this position to the first segment that the command does not find. A commit whose record
    /// spans two segments is not counted.
    pub(crate) async fn commits_from(&self, timeline: Timeline, mut from: Lsn) -> Result<u64, PgError> {
        let (size, mut commits) = (segment_size(self.installation).await?, 0);
        while let Some(path) = self.fetch(&segment_name(timeline, from.0 / size, size)).await? {
            let segment = BTreeMap::from([(from.0 / size, path)]);
            let counted = waldump::transactions(self.installation, &segment, size, from..from, &self.cancel).await;
            self.remove().await?;
            commits += counted?.map_or(0, |(counted, _)| counted.commits);
            from = Lsn((from.0 / size + 1) * size);
        }
        Ok(commits)
    }

    async fn fetch(&self, name: &str) -> Result<Option<PathBuf>, PgError> {
        let fill = |part: &str| part.replace("%f", name).replace("%r", &"0".repeat(24)).replace("%p", &self.target);
        let line = Vec::from_iter(self.command.split("%%").map(fill)).join("%");
        let data_dir = self.installation.data_dir();
        self.remove().await?;
        let program = Program::new("/bin/sh").supervised().arg("-c").arg(line).in_directory(&data_dir);
        let (ended, path) = (program.limit(LIMIT).run(&self.cancel).await, data_dir.join(&self.target));
        // A pipeline succeeds for a missing file, too.
        let has_content = |path: &PathBuf| fs::metadata(path).is_ok_and(|file| file.len() > 0);
        let file = blocking(move || Ok(Some(path).filter(has_content))).await?;
        match ended {
            Ok(ended) if ended.is_success() && file.is_some() => Ok(file),
            ended => self.remove().await.and(ended).map(|_| None),
        }
    }

    async fn remove(&self) -> Result<(), PgError> {
        let path = self.installation.data_dir().join(&self.target);
        blocking(move || Ok(fs::remove_file(path))).await.map(drop)
    }
}
