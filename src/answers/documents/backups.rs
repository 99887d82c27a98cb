//! The documents of `backup list` and `backup info`.

use serde::Serialize;

use super::Document;

/// The backups of a cluster: `backup list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BackupList {
    /// The cluster.
    pub cluster: String,
    /// The member that was asked.
    pub member: String,
    /// The oldest first; null if the repository cannot be read.
    pub backups: Option<Vec<BackupEntry>>,
    /// The first time to which the cluster can be restored, in seconds since the epoch; null without an intact backup.
    pub restorable_since_epoch_seconds: Option<i64>,
    /// The last time that the repository is known to have, in seconds since the epoch. Later commits may be only on the
    /// members.
    pub restorable_until_epoch_seconds: Option<i64>,
    /// Whether the leader has listed the archive. Otherwise there may be gaps between these two times.
    pub archive_listed: bool,
    /// The last WAL segment that the archive lacks since the oldest backup; null if no gap is known.
    pub last_gap: Option<String>,
    /// The restore points that `restore-point` and `restore` have created.
    pub restore_points: Vec<RestorePointEntry>,
    /// The points at which all groups of a Citus cluster agree, oldest first; it can be restored to no other times.
    /// Null for other clusters.
    pub consistent_points: Option<Vec<ConsistentPointEntry>>,
    /// The running work: `full`, `differential` or `incremental` for a backup, else `verify`, `expire`, `restore` or
    /// `drill`; null if there is none.
    pub running: Option<String>,
    /// Why the last attempt failed, or why the repository cannot be used.
    pub problem: Option<String>,
}

impl Document for BackupList {
    const KIND: &'static str = "BackupList";
}

/// A point at which all groups agree, or those of several minutes in a row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ConsistentPointEntry {
    /// For `--to-name`; null for those that are created each minute.
    pub name: Option<String>,
    /// The time of the first one, in seconds since the epoch.
    pub first_epoch_seconds: i64,
    /// That of the last one.
    pub last_epoch_seconds: i64,
}

/// One backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BackupEntry {
    /// Its name in the repository.
    pub name: String,
    /// Its type: `full`, `differential` or `incremental`.
    pub r#type: String,
    /// When it was started, in seconds since the epoch.
    pub started_epoch_seconds: i64,
    /// When it was completed, in seconds since the epoch. The cluster can be restored to any later time whose WAL is
    /// archived.
    pub ended_epoch_seconds: i64,
    /// Size of the cluster at that time; null if the engine does not report it.
    pub size_bytes: Option<u64>,
    /// How much this backup has added to the repository, in bytes; null if the engine does not report it.
    pub stored_bytes: Option<u64>,
    /// The first WAL segment that it needs.
    pub first_wal: String,
    /// The last WAL segment that it needs.
    pub last_wal: String,
    /// Whether page checksums were wrong.
    pub damaged: bool,
    /// When `backup drill` last tested it, in seconds since the epoch; null if never.
    pub tested_epoch_seconds: Option<i64>,
    /// Why that test failed; null if it did not fail.
    pub test_problem: Option<String>,
    /// The replica whose files were read; null for the leader, and if it is not known.
    pub read_from: Option<String>,
}

/// A restore point: a named position in the WAL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RestorePointEntry {
    /// Its name.
    pub name: String,
    /// When it was created, in seconds since the epoch.
    pub at_epoch_seconds: i64,
    /// Its timeline.
    pub timeline: u32,
    /// Its LSN.
    pub lsn: String,
}

/// One backup of a cluster in detail: `backup info`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BackupDetails {
    /// The cluster.
    pub cluster: String,
    /// The member that was asked.
    pub member: String,
    /// The backup.
    pub backup: BackupEntry,
    /// The names of the other backups that it needs.
    pub needs: Vec<String>,
    /// The names of the backups that need it.
    pub needed_by: Vec<String>,
    /// The timeline at its end; null if unknown.
    pub timeline: Option<u32>,
    /// The LSN at its end: the earliest position to which it can be restored.
    pub end_lsn: String,
    /// PostgreSQL's system identifier; null if unknown.
    pub system_id: Option<String>,
    /// The restore points between this backup and the next one.
    pub restore_points: Vec<RestorePointEntry>,
}

impl Document for BackupDetails {
    const KIND: &'static str = "BackupDetails";
}
