//! The backups of a cluster. Times are in seconds since the epoch.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::copying::CopyProgress;
use super::lost_tables::RecoveredTables;
use super::lsn::Lsn;
use super::names::{MemberName, SystemId};
use super::printable::is_control_code;
use super::restore::{Branch, Drill, RestorePoint};
use super::timeline::Timeline;

/// The field of the leader's member value, and of its `GET /patroni`, that contains a [`BackupSummary`].
pub const BACKUP: &str = "backup";

/// The field of a member's value that contains a [`BackupServer`].
pub const BACKUP_SERVER: &str = "backup_server";

/// The clocks of the members differ by less than this, in seconds. A backup that ended later than that from now has a
/// wrong time.
const MAX_CLOCK_DIFFERENCE_S: i64 = 3600;

/// The kind of a backup, ordered by how much data it contains itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupKind {
    /// Needs the previous backup, of any kind.
    #[default]
    Incremental,
    /// Needs the last full backup.
    Differential,
    /// Needs no other backup.
    Full,
}

impl BackupKind {
    /// The name in documents and on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Incremental => "incremental",
            Self::Differential => "differential",
            Self::Full => "full",
        }
    }

    /// Parses this name.
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Incremental, Self::Differential, Self::Full].into_iter().find(|kind| kind.as_str() == text)
    }
}

/// One backup in the repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Its name in the repository.
    pub name: String,
    /// Its kind.
    pub kind: BackupKind,
    /// Start time.
    pub started: i64,
    /// End time. The cluster can be restored to any later time whose WAL is archived.
    pub ended: i64,
    /// Size of the cluster at that time. 0: the engine does not report sizes.
    pub size_bytes: u64,
    /// How much this backup added to the repository, if `size_bytes` is not 0.
    pub stored_bytes: u64,
    /// The first and the last WAL segment that are needed to restore this backup.
    pub wal: (String, String),
    /// The end of WAL when the backup was complete.
    pub end_lsn: Lsn,
    /// The system identifier of the cluster.
    pub system_id: Option<SystemId>,
    /// Some pages had wrong checksums.
    pub is_damaged: bool,
    /// The names of the other backups that are needed to restore this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<String>,
    /// The restore points between this backup and the next one, if the agent created them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub points: Vec<RestorePoint>,
    /// The last test restore of this backup; `None`: it was never tested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drill: Option<Drill>,
    /// The standby whose files were read. `None`: the leader, or it is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_from: Option<MemberName>,
}

impl Backup {
    /// The timeline of the backup, from the name of its last WAL segment.
    pub fn timeline(&self) -> Option<Timeline> {
        u32::from_str_radix(self.wal.1.get(..8)?, 16).ok().map(Timeline)
    }

    /// Whether nothing is known that speaks against restoring this backup: no page had a wrong checksum, and its last
    /// test has not failed.
    pub fn is_intact(&self) -> bool {
        !self.is_damaged && self.drill.as_ref().is_none_or(|drill| drill.problem.is_none())
    }

    /// Whether this is a backup of the cluster with this system identifier, as far as both are known. A major upgrade
    /// changes the identifier.
    pub fn is_of(&self, cluster: Option<&SystemId>) -> bool {
        self.system_id.as_ref().is_none_or(|own| cluster.is_none_or(|cluster| own == cluster))
    }

    /// Whether WAL of this branch can be replayed on the backup. That is not so for a backup of WAL that an earlier
    /// restore has discarded.
    pub fn is_on(&self, branch: &Branch) -> bool {
        branch.has(self.timeline(), self.end_lsn)
    }

    /// Whether the leader's clock was ahead when the backup was made. Such a backup would count as the newest one until
    /// its time has come, perhaps for years.
    pub fn is_from_future(&self, now: i64) -> bool {
        self.ended > now.saturating_add(MAX_CLOCK_DIFFERENCE_S)
    }
}

/// Where the leader can read a member's files for a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupServer {
    /// The host of the member's pgBackRest server.
    pub host: String,
    /// Its port.
    pub port: u16,
    /// The member's data directory, without a slash at its end.
    pub data_dir: String,
}

impl BackupServer {
    /// Reads the field of a member's value. `None`: the member has no such server, or the values are not a host and an
    /// absolute path. The leader passes them to pgBackRest, and everyone who can write to the DCS can set them.
    pub fn of(data: &Map<String, Value>) -> Option<Self> {
        let server = Self::deserialize(data.get(BACKUP_SERVER)?).ok()?;
        let is_host = server.host.chars().all(|c| c.is_ascii_alphanumeric() || "-._:".contains(c));
        let is_path = server.data_dir.starts_with('/') && !server.data_dir.contains(is_control_code);
        (is_host && is_path).then_some(server)
    }
}

/// A standby whose files a backup reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupStandby {
    /// The member.
    pub name: MemberName,
    /// Its server.
    pub server: BackupServer,
}

/// A job in the backup repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupWork {
    /// Create a backup.
    Create(BackupKind),
    /// Read the entire repository and compare checksums.
    Verify,
    /// Delete the backups that the retention policy does not keep.
    Expire,
    /// Restore the cluster to an earlier point in time.
    Restore,
    /// Restore a backup beside the cluster, to test it or to copy tables from it.
    Drill,
}

impl BackupWork {
    /// The job as a noun phrase for messages.
    pub fn description(self) -> &'static str {
        match self {
            Self::Create(BackupKind::Full) => "the full backup",
            Self::Create(BackupKind::Differential) => "the differential backup",
            Self::Create(BackupKind::Incremental) => "the incremental backup",
            Self::Verify => "the verification of the repository",
            Self::Expire => "the removal of old backups",
            Self::Restore => "the restore of the cluster",
            Self::Drill => "the restore of a backup beside the cluster",
        }
    }

    /// The name in documents.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Create(kind) => kind.as_str(),
            Self::Verify => "verify",
            Self::Expire => "expire",
            Self::Restore => "restore",
            Self::Drill => "drill",
        }
    }
}

/// A running job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningWork {
    /// The job.
    pub work: BackupWork,
    /// Its start time.
    pub since: i64,
    /// The current phase of a restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<RestorePhase>,
    /// The progress of a backup, or of the phase `copying` of a restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copying: Option<CopyProgress>,
}

/// The phase of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestorePhase {
    /// Its files are copied from the repository.
    Copying,
    /// WAL is replayed.
    Replaying,
    /// The restored data are read to check them.
    Checking,
    /// The restored data wait for the request to continue. In the meantime, `pgherdctl` pauses PgBouncers.
    Ready,
    /// The restored data replace the cluster's; the server is down for a short time.
    Replacing,
}

impl RestorePhase {
    /// The phase as text for messages.
    pub fn description(self) -> &'static str {
        match self {
            Self::Copying => "copying the backup",
            Self::Replaying => "replaying WAL",
            Self::Checking => "reading what was restored",
            Self::Ready => "the restored data are ready",
            Self::Replacing => "replacing the data",
        }
    }
}

/// Identifies an accepted request, and is the answer to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupRequestId {
    /// When the leader accepted the request, in milliseconds since 1970.
    pub accepted_ms: u64,
}

/// A finished job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedWork {
    /// The job.
    pub work: BackupWork,
    /// The request that started it. `None`: the agent started it itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<BackupRequestId>,
    /// Its end time.
    pub at: i64,
    /// The error message; `None`: it succeeded.
    pub problem: Option<String>,
    /// After a restore: the arguments of `pgherdctl restore` that undo it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub way_back: Option<String>,
    /// After a restore: the directories on this member that contain the data from before it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<String>,
    /// The tables that were copied from the restored backup into the cluster; without any, this has failed. `None`: it
    /// was not the purpose.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered: Option<RecoveredTables>,
}

/// Failed backups since the last successful one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedBackups {
    /// Their number.
    pub in_row: u32,
    /// The last error message.
    pub why: String,
    /// No automatic attempt is made before this time.
    pub retry_at: i64,
}

/// Everything a member knows about the backups of its cluster: `GET /backup`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupState {
    /// The backups in the repository, oldest first; `None`: it has not been read yet.
    pub backups: Option<Vec<Backup>>,
    /// Why the repository cannot be used.
    pub problem: Option<String>,
    /// The errors that the last verification found.
    pub damage: Option<String>,
    /// Why the archive does not lead from the last backup to the present, with the way out. Only the leader knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive_fault: Option<String>,
    /// The last WAL segment that the archive lacks between the oldest backup and the present. Only the leader knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_gap: Option<String>,
    /// The leader has listed the archive, so that `last_gap` is known.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_archive_listed: bool,
    /// The backups of WAL that a restore or a failover has left behind. Only the leader knows them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub abandoned: Vec<String>,
    /// The leader has archived all that it has written before this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archived_until: Option<i64>,
    /// The running job.
    pub running: Option<RunningWork>,
    /// The last finished job.
    pub ended: Option<EndedWork>,
    /// The results of earlier requests, oldest first, for clients that still wait for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<EndedWork>,
    /// The failures since the last successful backup.
    pub failed: Option<FailedBackups>,
    /// When a backup last failed, also if another one has succeeded since. `None`: not since this agent was started.
    pub last_failure: Option<i64>,
    /// With two sites: the archive lacks the WAL that the other one wrote on timelines up to this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_foreign_timeline: Option<Timeline>,
}

impl BackupState {
    /// Whether the other site has not written since this backup.
    pub fn is_continued(&self, backup: &Backup) -> bool {
        backup.timeline().is_none_or(|timeline| self.last_foreign_timeline < Some(timeline))
    }

    /// Whether this backup is intact and of the cluster's history, and no gap in the archive is known to follow it.
    pub fn leads_to_present(&self, backup: &Backup) -> bool {
        // The names of segments begin with the timeline, which grows with the position.
        let is_after_gap = self.last_gap.as_ref().is_none_or(|gap| backup.wal.0 > *gap);
        backup.is_intact() && is_after_gap && !self.abandoned.contains(&backup.name)
    }

    /// From the end of the oldest backup that leads to the present to the end of the archive, or of the last such
    /// backup. `cluster`: the present system identifier.
    pub fn restorable(&self, cluster: Option<&SystemId>) -> Option<RangeInclusive<i64>> {
        let is_usable = |it: &&Backup| self.leads_to_present(it) && it.is_of(cluster) && self.is_continued(it);
        let ends = || self.backups.iter().flatten().filter(is_usable).map(|backup| backup.ended);
        Some(ends().min()?..=ends().chain(self.archived_until).max()?)
    }

    /// Records a result. Keeps this number of earlier ones.
    pub fn add_result(&mut self, ended: EndedWork, keep: usize) {
        self.earlier.extend(self.ended.replace(ended).filter(|before| before.request.is_some()));
        self.earlier.drain(..self.earlier.len().saturating_sub(keep));
    }

    /// The newest backup.
    pub fn last(&self) -> Option<&Backup> {
        self.backups.as_ref()?.iter().max_by_key(|backup| backup.ended)
    }

    /// The summary for the other members. An alarm is set when the last backup ended more than `stale_after` seconds
    /// ago, or if none was tested successfully for `untested_after` seconds. `None`: tests are not scheduled.
    pub fn summary(&self, now: i64, stale_after: i64, untested_after: Option<i64>) -> BackupSummary {
        let past = || self.backups.iter().flatten().filter(move |backup| !backup.is_from_future(now));
        let last = past().max_by_key(|backup| backup.ended);
        let last_full = past().filter(|backup| backup.kind == BackupKind::Full).max_by_key(|backup| backup.ended);
        let failures = self.failed.as_ref().map_or(0, |failed| failed.in_row);
        let problem = self.problem.clone().or_else(|| self.failed.as_ref().map(|failed| failed.why.clone()));
        let with = |what: &str, why: &Option<String>| match why {
            Some(why) => format!("{what}: {why}"),
            None => what.to_owned(),
        };
        let drill =
            self.backups.iter().flatten().filter_map(|backup| backup.drill.as_ref()).max_by_key(|drill| drill.at);
        let drill_problem = drill.and_then(|drill| drill.problem.clone());
        let is_untested = |limit: i64| {
            let tests = past().filter_map(|backup| backup.drill.as_ref()).filter(|drill| drill.problem.is_none());
            let since = tests.map(|drill| drill.at).max().or_else(|| past().map(|backup| backup.ended).min());
            since.is_some_and(|since| now.saturating_sub(since) > limit)
        };
        let damaged = |what: &str| {
            format!(
                "the {what} is damaged: pages of the database have wrong checksums, and no old backup is deleted until a \
                 full one is intact; switch over to a member without damage, and run `pgherdctl backup create --type full`"
            )
        };
        let again = |check: &str| format!("; after the repair, run `pgherdctl backup {check}`");
        let alarm = match last {
            _ if self.archive_fault.is_some() => self.archive_fault.clone(),
            _ if self.damage.is_some() => {
                Some(with("the backup repository is damaged", &self.damage) + &again("verify"))
            }
            _ if drill_problem.is_some() => {
                Some(with("the last test of a backup failed", &drill_problem) + &again("drill"))
            }
            Some(last) if last.is_damaged => Some(damaged("last backup")),
            // A later backup may be intact, because the damaged pages have changed. Old backups are still not deleted.
            Some(_) if last_full.is_some_and(|full| full.is_damaged) => Some(damaged("last full backup")),
            Some(last) if now.saturating_sub(last.ended) > stale_after => {
                Some(with("the last backup is too old", &problem))
            }
            Some(_) if untested_after.is_some_and(is_untested) => {
                let days = untested_after.unwrap_or_default() / 86_400;
                Some(format!("no backup was tested successfully in the last {days} days; run `pgherdctl backup drill`"))
            }
            // A new cluster has no backup yet, which is no reason for an alarm.
            None if problem.is_some() => Some(with("there is no backup", &problem)),
            Some(_) | None => None,
        };
        let (oldest, newest) = self.restorable(None).map(RangeInclusive::into_inner).unzip();
        BackupSummary {
            is_unread: self.backups.is_none(),
            last: last.map(|last| last.ended),
            kind: last.map(|last| last.kind),
            oldest,
            newest,
            is_archive_listed: self.is_archive_listed,
            tested: drill.filter(|drill| drill.problem.is_none()).map(|drill| drill.at),
            failures,
            problem,
            alarm,
            repository: None,
        }
    }
}

/// The state of the backups in short.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSummary {
    /// The member has not read the repository yet, as for a moment after a change of the leader.
    #[serde(default, rename = "unread", skip_serializing_if = "std::ops::Not::not")]
    pub is_unread: bool,
    /// End time of the newest backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<i64>,
    /// Kind of the newest backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<BackupKind>,
    /// End time of the oldest intact backup after the archive's last gap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest: Option<i64>,
    /// The last time that the repository is known to have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest: Option<i64>,
    /// The leader has listed the archive, and has found no gap between these two times.
    #[serde(default, rename = "listed", skip_serializing_if = "std::ops::Not::not")]
    pub is_archive_listed: bool,
    /// When a backup was last tested successfully; `None` also when the last test failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tested: Option<i64>,
    /// How many attempts have failed since the last successful backup.
    #[serde(default)]
    pub failures: u32,
    /// The last error message, or why the repository cannot be used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Why an operator should act: the newest backup is too old, damaged or missing, its test failed, or the repository
    /// is damaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alarm: Option<String>,
    /// Stands for the repository if that has had backups. No member with the same one creates it again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<String>,
}

impl BackupSummary {
    /// Reads the summary from a member's value or its `GET /patroni`; `None`: the member reports none.
    pub fn of(data: &Map<String, Value>) -> Option<Self> {
        Self::deserialize(data.get(BACKUP)?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::backup;

    #[test]
    fn results_of_earlier_requests_are_kept() {
        let mut state = BackupState::default();
        let request = |accepted_ms| Some(BackupRequestId { accepted_ms });
        let results = [request(1), request(2), None, request(3), request(4)].map(|request| EndedWork {
            work: BackupWork::Verify,
            request,
            at: 0,
            problem: None,
            way_back: None,
            kept: Vec::new(),
            recovered: None,
        });
        results.iter().for_each(|ended| state.add_result(ended.clone(), 2));
        assert_eq!(
            (state.earlier.as_slice(), state.ended.as_ref()),
            (&[results[1].clone(), results[3].clone()][..], results.last())
        );
    }

    #[test]
    fn there_is_an_alarm_when_the_last_backup_is_old_or_damaged_or_missing() {
        let mut state = BackupState::default();
        assert_eq!(state.summary(0, 100, None).alarm, None, "a new cluster");
        state.problem = Some("no disk".to_owned());
        assert_eq!(state.summary(0, 100, None).alarm.unwrap(), "there is no backup: no disk");
        state.problem = None;
        state.backups = Some(vec![backup(BackupKind::Full, 1_000), backup(BackupKind::Incremental, 2_000)]);
        let summary = state.summary(2_100, 100, None);
        assert_eq!(summary.alarm, None);
        assert_eq!(state.summary(2_101, 100, None).alarm.unwrap(), "the last backup is too old");
        let untested = |now| state.summary(now, 100_000_000, Some(30 * 86_400)).alarm;
        assert_eq!(untested(30 * 86_400 + 1_000), None, "it counts from the first backup");
        assert_eq!(
            untested(30 * 86_400 + 1_001).unwrap(),
            "no backup was tested successfully in the last 30 days; run `pgherdctl backup drill`"
        );
        assert_eq!(
            (summary.last, summary.kind, summary.oldest),
            (Some(2_000), Some(BackupKind::Incremental), Some(1_000))
        );
        // The leader's clock was a day ahead for a while.
        let wrong_time = backup(BackupKind::Incremental, 2_100 + 86_400);
        let backups = state.backups.iter().flatten().cloned().chain([wrong_time]).collect();
        let late = BackupState { backups: Some(backups), ..BackupState::default() }.summary(2_101, 100, None);
        assert_eq!((late.last, late.alarm.as_deref()), (Some(2_000), Some("the last backup is too old")));
        let data = Map::from_iter([(BACKUP.to_owned(), serde_json::to_value(&summary).unwrap())]);
        assert_eq!(BackupSummary::of(&data), Some(summary));
        let tested = |problem: Option<&str>| Some(Drill { at: 2_050, took: 1, problem: problem.map(str::to_owned) });
        state.backups.as_mut().unwrap()[1].drill = tested(None);
        assert_eq!(
            (state.summary(2_100, 100, None).tested, state.summary(2_100, 100, None).alarm),
            (Some(2_050), None)
        );
        state.backups.as_mut().unwrap()[1].drill = tested(Some("no WAL"));
        assert_eq!(
            state.summary(2_100, 100, None).alarm.unwrap(),
            "the last test of a backup failed: no WAL; after the repair, run `pgherdctl backup drill`"
        );
        state.backups.as_mut().unwrap()[1].drill = None;
        state.backups.as_mut().unwrap()[0].is_damaged = true;
        let alarm = state.summary(2_100, 100, None).alarm.unwrap();
        assert!(alarm.starts_with("the last full backup is damaged"), "{alarm}");
        state.backups.as_mut().unwrap().iter_mut().for_each(|backup| backup.is_damaged = true);
        let summary = state.summary(2_100, 100, None);
        let alarm = summary.alarm.unwrap();
        assert!(alarm.starts_with("the last backup is damaged") && summary.oldest.is_none(), "{alarm}");
        assert!(alarm.ends_with("run `pgherdctl backup create --type full`"), "{alarm}");
        state.damage = Some("3 files".to_owned());
        assert_eq!(
            state.summary(2_100, 100, None).alarm.unwrap(),
            "the backup repository is damaged: 3 files; after the repair, run `pgherdctl backup verify`"
        );
    }
}
