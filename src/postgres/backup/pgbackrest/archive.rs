//! Lists and reads the WAL archive in the first repository.

use std::collections::{BTreeMap, BTreeSet};

use tokio_util::sync::CancellationToken;

use crate::PgError;
use crate::backup::backup_job;
use crate::installation::Installation;
use pgherd_config::BackupConfig;

use super::{BackrestCommand, SHORT_LIMIT, archived_name, is_segment, present_cluster, read_list};

/// The archive of a stanza's present cluster.
pub(crate) struct Archive<'a> {
    installation: &'a Installation,
    stanza: String,
    /// Its directory in the repository.
    path: String,
    cancel: &'a CancellationToken,
}

impl<'a> Archive<'a> {
    /// `stanza`: by default that of this member.
    pub(crate) async fn open(
        installation: &'a Installation,
        stanza: Option<&str>,
        cancel: &'a CancellationToken,
    ) -> Result<Self, PgError> {
        let config = installation.config();
        let stanza = stanza.unwrap_or(&backup_job::settings(&config, BackupConfig::pgbackrest)?.0.stanza).to_owned();
        let all = Self { installation, path: format!("archive/{stanza}"), stanza, cancel };
        let listed = read_list(&all.run(&["--output=json", "repo-ls", &all.path]).await?)?;
        // This is no error for `repo-ls`. The repository may be a disk that is not mounted.
        let missing = || PgError::Refused("the repository has no WAL archive".to_owned());
        Ok(Self { path: format!("{}/{}", all.path, present_cluster(&listed).ok_or_else(missing)?), ..all })
    }

    /// The names in the archive or in one of its directories, and when each was archived, in seconds since the epoch.
    pub(crate) async fn list(&self, directory: Option<&str>) -> Result<BTreeMap<String, i64>, PgError> {
        let path = directory.map_or_else(|| self.path.clone(), |directory| format!("{}/{directory}", self.path));
        let listed = read_list(&self.run(&["--output=json", "repo-ls", &path]).await?)?;
        Ok(listed.into_iter().map(|(name, at)| (archived_name(&name).to_owned(), at)).collect())
    }

    /// The text of a history file.
    pub(crate) async fn read(&self, name: &str) -> Result<String, PgError> {
        self.run(&["repo-get", &format!("{}/{name}", self.path)]).await
    }

    async fn run(&self, args: &[&str]) -> Result<String, PgError> {
        let call = BackrestCommand::with(self.installation, Some(&self.stanza), None).await?.limit(SHORT_LIMIT);
        Ok(call.args(args.iter().copied()).run(self.cancel).await?.stdout)
    }
}

/// The files in the directories of the archive that these WAL files belong to, as [`Archive::list`] returns them.
pub(crate) async fn archived_files(
    installation: &Installation,
    files: &[String],
    cancel: &CancellationToken,
) -> Result<BTreeMap<String, i64>, PgError> {
    let archive = Archive::open(installation, None, cancel).await?;
    let mut listed = archive.list(None).await?;
    // Each directory contains 4 GB of WAL. Its name is the beginning of that of its segments.
    let directories: BTreeSet<&str> = files.iter().filter(|name| is_segment(name)).map(|name| &name[..16]).collect();
    for directory in directories {
        listed.extend(archive.list(Some(directory)).await?);
    }
    Ok(listed)
}
