//! Lists and reads the WAL archive in the first repository.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::PgError;
use crate::backup::backup_job;
use crate::installation::Installation;
use pgherd_cluster::backup::Backup;
use pgherd_cluster::{SystemId, Timeline};
use pgherd_config::BackupConfig;
use pgherd_config::backup::timeline_mark_prefix;

use super::stanza::cluster_of;
use super::{BackrestCommand, SHORT_LIMIT, archive_ids, archived_name, info, is_segment, parse, read_list};

/// The archive of one cluster in a stanza.
pub(crate) struct Archive<'a> {
    installation: &'a Installation,
    stanza: String,
    /// Its directories in the repository. After `upgrade --back` there are several.
    paths: Vec<String>,
    cancel: &'a CancellationToken,
}

impl<'a> Archive<'a> {
    /// With the directories of all clusters. `stanza`: by default that of this member.
    async fn open(
        installation: &'a Installation,
        stanza: Option<&str>,
        cancel: &'a CancellationToken,
    ) -> Result<Self, PgError> {
        let config = installation.config();
        let stanza = stanza.unwrap_or(&backup_job::settings(&config, BackupConfig::pgbackrest)?.0.stanza).to_owned();
        let root = format!("archive/{stanza}");
        let archive = Self { installation, paths: Vec::new(), stanza, cancel };
        let listed = archive.list_path(&root).await?;
        let paths = Vec::from_iter(archive_ids(&listed).into_iter().map(|id| format!("{root}/{id}")));
        // This is no error for `repo-ls`. The repository may be a disk that is not mounted.
        if paths.is_empty() {
            return Err(PgError::Refused("the repository has no WAL archive".to_owned()));
        }
        Ok(Self { paths, ..archive })
    }

    /// The archive of this member's data. Just after `upgrade --back`, the last directory is still another cluster's.
    async fn own(installation: &'a Installation, cancel: &'a CancellationToken) -> Result<Self, PgError> {
        let archive = Self::open(installation, None, cancel).await?;
        if archive.paths.len() == 1 {
            return Ok(archive);
        }
        let unknown = || PgError::Refused("the system identifier of this member's data is not known".to_owned());
        let cluster = installation.control_data().await?.system_id.ok_or_else(unknown)?;
        Ok(archive.only(&cluster, &parse(&info(installation, None, cancel).await?)?))
    }

    /// Keeps the directories of this cluster. `info`: the output of pgBackRest's `info`.
    fn only(self, cluster: &SystemId, info: &Value) -> Self {
        let entries = info[0]["db"].as_array().into_iter().flatten();
        let path =
            |entry: &Value| Some(format!("archive/{}/{}-{}", self.stanza, entry["version"].as_str()?, entry["id"]));
        let paths = entries.filter(|entry| cluster_of(entry).as_ref() == Some(cluster)).filter_map(path);
        // With several repositories, each has the same entries.
        Self { paths: Vec::from_iter(BTreeSet::from_iter(paths)), ..self }
    }

    /// The archive of the stanza's last cluster that has one of these backups, and the system identifier of that
    /// cluster. After `upgrade --back` it is not the cluster of the last backup.
    pub(crate) async fn of_backups(
        installation: &'a Installation,
        stanza: Option<&str>,
        backups: &[&Backup],
        cancel: &'a CancellationToken,
    ) -> Result<Option<(Self, SystemId)>, PgError> {
        let archive = Self::open(installation, stanza, cancel).await?;
        let info: Value = parse(&info(installation, Some(&archive.stanza), cancel).await?)?;
        let entries = info[0]["db"].as_array().into_iter().flatten();
        let saved = entries.filter(|entry| backups.iter().any(|backup| backup.system_id == cluster_of(entry)));
        let cluster = saved.max_by_key(|entry| entry["id"].as_u64()).and_then(cluster_of);
        Ok(cluster.map(|cluster| (archive.only(&cluster, &info), cluster)))
    }

    /// The timelines that the leaders of this cluster have shown, each with the last time by the repository's clock.
    pub(crate) async fn marked_timelines(&self, cluster: &SystemId) -> Result<BTreeMap<Timeline, i64>, PgError> {
        let prefix = timeline_mark_prefix(cluster);
        let listed = self.list_path(&format!("backup/{}", self.stanza)).await?.into_iter();
        Ok(listed.filter_map(|(name, at)| Some((Timeline(name.strip_prefix(&prefix)?.parse().ok()?), at))).collect())
    }

    /// The names in the archive or in one of its directories, and when each was archived, in seconds since the epoch.
    pub(crate) async fn list(&self, directory: Option<&str>) -> Result<BTreeMap<String, i64>, PgError> {
        let mut found = BTreeMap::new();
        for path in &self.paths {
            let path = directory.map_or_else(|| path.clone(), |directory| format!("{path}/{directory}"));
            found.extend(
                self.list_path(&path).await?.into_iter().map(|(name, at)| (archived_name(&name).to_owned(), at)),
            );
        }
        Ok(found)
    }

    /// The text of a history file.
    pub(crate) async fn read(&self, name: &str) -> Result<String, PgError> {
        for path in &self.paths {
            if self.paths.len() == 1 || self.list_path(path).await?.contains_key(name) {
                return self.run(&["repo-get", &format!("{path}/{name}")]).await;
            }
        }
        Err(PgError::Refused(format!("the archive lacks {name}")))
    }

    async fn list_path(&self, path: &str) -> Result<BTreeMap<String, i64>, PgError> {
        read_list(&self.run(&["--output=json", "repo-ls", path]).await?)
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
    let archive = Archive::own(installation, cancel).await?;
    let mut listed = archive.list(None).await?;
    // Each directory contains 4 GB of WAL. Its name is the beginning of that of its segments.
    let directories: BTreeSet<&str> = files.iter().filter(|name| is_segment(name)).map(|name| &name[..16]).collect();
    for directory in directories {
        listed.extend(archive.list(Some(directory)).await?);
    }
    Ok(listed)
}
