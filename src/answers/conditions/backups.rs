//! Whether WAL is archived, and backups are made.

use super::disk::{DISK_LOW, LEADER_DISK_FULL};
use super::facts::{Facts, some};
use super::found::Found;
use super::kind::{Kind, kinds};
use super::repairs::of_archive_error;
use crate::view::{Part, Row, ShownRole, Topic, span};
use pgherd_cluster::Archiving;
use pgherd_cluster::operations::running::CANCELLED;
use pgherd_cluster::symptoms::FailingStep;

/// If the disk of `pg_wal` will be full within this time, that is critical, in seconds.
const CRITICAL_SECONDS_UNTIL_FULL: u64 = 3_600;
/// Twice the time after which a member reads the repository again.
const SEEN_WITHIN_SECONDS: i64 = 600;

kinds! {
    /// A WAL segment has waited for a minute, or three attempts in a row have failed. It is critical if the disk will
    /// be full within an hour.
    ARCHIVE_BEHIND = Kind::fault("archive")
        .holds_up(Topic::Archive)
        .alert("PgherdArchiveBehind")
        .explains_own(&[LEADER_DISK_FULL, DISK_LOW, BACKUP_ATTEMPT_FAILS]);
    /// Another server has put a later timeline into the WAL archive.
    FOREIGN_TIMELINE = Kind::fault("archive").holds_up(Topic::Archive);
    /// The server has not archived a segment yet.
    ARCHIVE_UNTRIED = Kind::doubt("archive");
    /// The newest backup is too old, damaged or missing, its test has failed, or the repository is damaged.
    BACKUP_FAILS = Kind::fault("backup").holds_up(Topic::Backup).alert("PgherdBackup");
    /// The last backup of the leader has failed, or it cannot read the repository. An earlier backup is still recent.
    BACKUP_ATTEMPT_FAILS = Kind::notice("backup");
    /// The members do not see the same backups, or a replica cannot use the repository.
    REPOSITORIES_DIFFER = Kind::notice("backup");
    /// No member makes backups, or none is known yet.
    BACKUP_UNKNOWN = Kind::doubt("backup");
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    let (view, ago) = (facts.view, |at: i64| facts.now.saturating_sub(at).max(0));
    for row in view.rows() {
        row.report.archiving.iter().for_each(|archiving| archive(facts, row, archiving, found));
        if let Some(alarm) = row.report.backup.as_ref().and_then(|backup| backup.alarm.as_ref()) {
            let list = facts.at(&row.name).ctl("backup list", &[]);
            let repair = of_archive_error(&row.name, alarm);
            found.raise(BACKUP_FAILS, alarm).on(&row.name).steps(repair).next(list).is_quoting = true;
        } else if let Some(problem) = row.report.backup.as_ref().and_then(|backup| backup.problem.as_deref())
            && row.role.is_leader()
            && problem != CANCELLED
        {
            let repair = of_archive_error(&row.name, problem).map_or("remove that cause".to_owned(), |it| it.inline());
            let again = facts.at(&row.name).ctl("backup create", &[]).lead(format!("{repair}; then"));
            let condition = found.raise(BACKUP_ATTEMPT_FAILS, format!("backups fail on {}", row.name)).on(&row.name);
            condition.because(Some(problem)).next(again);
        }
    }
    let archives = view.rows().filter(|row| row.is_shown).filter_map(|row| row.report.archiving);
    if let Some(archiving) = archives.max_by_key(|archiving| archiving.ready_segments) {
        let text = archiving.last_archived.map(|at| format!("WAL is archived, last {} ago", span(ago(at))));
        found
            .state("archive", text.as_deref().unwrap_or("no WAL is archived yet"))
            .value(archiving.ready_segments as f64);
    }
    repositories(facts, found);
    let list = facts.target().ctl("backup list", &[]);
    let Some(backup) = view.parts.iter().find_map(Part::newest_backup) else {
        // It is the leader that reports the backups.
        match view.rows().any(|row| row.role.is_leader() && row.serves()) {
            true => found
                .raise(BACKUP_UNKNOWN, "no member makes backups; whether something else does is not known")
                .say("configure section `backup` of the members"),
            false => found.raise(BACKUP_UNKNOWN, "without a leader, the backups are not known").next(list),
        };
        return;
    };
    let text = match backup.last {
        Some(last) => format!("last backup {} ago", span(ago(last))),
        None if backup.is_unread => "not known yet".to_owned(),
        None => "no backup yet".to_owned(),
    };
    found.state("backup", &text).value(backup.last.map(|last| ago(last) as f64));
    let is_standby_site = view.site_report().is_some_and(|report| report.writer != report.here);
    if backup.last.is_none() && backup.alarm.is_none() && !is_standby_site {
        let leader = view.parts.iter().find_map(|part| part.leader.as_deref()).unwrap_or_default();
        let repair = backup.problem.as_deref().and_then(|problem| of_archive_error(leader, problem));
        found.raise(BACKUP_UNKNOWN, text).because(backup.problem.as_deref()).steps(repair).next(list);
    }
}

fn archive(facts: &Facts<'_>, row: &Row, archiving: &Archiving, found: &mut Found) {
    let (name, target) = (row.name.as_str(), facts.at(&row.name));
    if archiving.is_behind {
        let left = archiving.full_in_seconds.filter(|seconds| *seconds < CRITICAL_SECONDS_UNTIL_FULL);
        let full = left.map(|it| format!("the disk of pg_wal is full in about {}", span(it.cast_signed())));
        let error = row.last_error(FailingStep::Archive);
        let detail = some(error.into_iter().chain(full.as_deref())).map(|parts| parts.join("; "));
        let text = format!("archiving is behind: WAL segments that wait on {name}: {}", archiving.ready_segments);
        let condition = found.raise(ARCHIVE_BEHIND, text).on(name).detail(detail).critical_if(left.is_some());
        condition.steps(error.and_then(|error| of_archive_error(name, error)));
        condition.next(facts.view.log_step(name).remark("says why archiving fails; it goes on when its error is gone"));
    } else if let Some(timeline) = archiving.foreign_timeline {
        let text = format!("another server has put timeline {timeline} into the WAL archive of {name}");
        found.raise(FOREIGN_TIMELINE, text).on(name).next(target.ctl("switchover", &[]).lead(
            "stop the promoted copy that archives there; then move its files out of the archive, or begin a later \
             timeline",
        ));
    } else if archiving.last_archived.is_none() && row.role == ShownRole::Leader {
        let switch = target.sql_on(name, &["CHECKPOINT", "SELECT pg_switch_wal()"]).remark("lets it try");
        found.raise(ARCHIVE_UNTRIED, format!("{name} has not archived a segment yet")).on(name).next(switch);
    }
}

/// Finds the replicas that cannot use the leader's repository, or do not see a backup which the leader has long seen.
fn repositories(facts: &Facts<'_>, found: &mut Found) {
    let Some((part, leader)) = facts.home().zip(facts.leader()) else { return };
    let Some(newest) = part.newest_backup().filter(|it| it.alarm.is_none() && it.problem.is_none()) else { return };
    let readings = facts.healths().filter_map(|(name, health)| Some((name, health.repository.as_ref()?)));
    let is_long_there = newest.last.is_some_and(|ended| facts.now.saturating_sub(ended) > SEEN_WITHIN_SECONDS);
    for (name, reading) in readings.filter(|(name, _)| *name != leader) {
        if let Some(problem) = reading.problem.as_deref() {
            let text = format!("{name} cannot use the repository, so it could not archive WAL as the leader");
            let repair = of_archive_error(name, problem).unwrap_or_else(|| facts.view.log_step(name));
            found.raise(REPOSITORIES_DIFFER, text).on(name).because(Some(problem)).next(repair);
        } else if is_long_there && reading.last < newest.last {
            let text = format!("the last backup that {leader} sees is not in the repository of {name}");
            found.raise(REPOSITORIES_DIFFER, text).on(name).say("mount the same directory on all hosts");
        }
    }
}
