//! Decides whether a backup must be created now, whose files it reads, and from which backup a restore starts. Only the
//! leader creates backups, so that there is one at a time.

use std::time::Duration;

use pgherd_cluster::backup::{
    Backup, BackupKind, BackupServer, BackupStandby, BackupState, BackupWork, EndedWork, FailedBackups,
};
use pgherd_cluster::restore::{Branch, RestoreOrder, RestorePoint, RestoreTarget};
use pgherd_cluster::upgrade::OldEnd;
use pgherd_cluster::{ClusterView, Lag, Lsn, Member, SystemId, Timeline};
use pgherd_config::BackupPolicy;
use pgherd_config::backup::{BackupTarget, crontab};

/// The pauses before the next attempt after one and two failures in a row, in seconds.
const PAUSES_S: [i64; 2] = [300, 900];

/// The pause after a failed test of a backup.
const DAY_S: i64 = 86_400;

/// The pause after more failures, and after a cancellation.
const LONGEST_PAUSE_S: i64 = 3600;

/// The input of the decision. Times are in seconds since the epoch.
#[derive(Clone, Copy, Debug)]
pub struct BackupInput<'a> {
    /// The current time.
    pub now: i64,
    /// Whether this member holds the leader key and its server is a primary.
    pub leads: bool,
    /// Whether the cluster is in maintenance mode.
    pub is_paused: bool,
    /// The archive lacks WAL since the last backup, and no server has it.
    pub is_wal_lost: bool,
    /// The configured schedule.
    pub policy: &'a BackupPolicy,
    /// The existing backups and jobs.
    pub state: &'a BackupState,
    /// Name of the cluster.
    pub scope: &'a str,
}

/// The decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupPlan {
    /// No backup now, with the reason.
    Skip(&'static str),
    /// A backup of this kind, with the reason.
    Create(BackupKind, String),
    /// A test of the last backup, with the reason.
    Test(String),
}

/// Decides whether a backup must be created. The first condition that applies decides.
pub fn next_backup(input: &BackupInput<'_>) -> BackupPlan {
    use BackupPlan::{Create, Skip};
    let state = input.state;
    if !input.leads {
        return Skip("another member leads");
    }
    if state.running.is_some() {
        return Skip("the repository is in use");
    }
    if input.is_paused {
        return Skip("maintenance mode is on");
    }
    let Some(backups) = &state.backups else { return Skip("the repository could not be read yet") };
    // A later time was computed before the clock was set back.
    let pause = |failed: &FailedBackups| failed.retry_at - input.now;
    if state.failed.as_ref().is_some_and(|failed| (1..=LONGEST_PAUSE_S).contains(&pause(failed))) {
        return Skip("the last attempt has failed a short time ago");
    }
    let backups: Vec<&Backup> = backups.iter().filter(|backup| !backup.is_from_future(input.now)).collect();
    if !backups.iter().any(|backup| backup.kind == BackupKind::Full) && !input.policy.schedule.is_empty() {
        let since = if state.last_foreign_timeline.is_some() { " since the other site wrote" } else { "" };
        return Create(BackupKind::Full, format!("there is no full backup of this cluster{since}"));
    }
    if input.is_wal_lost {
        return Create(BackupKind::Incremental, "WAL since the last backup is lost".to_owned());
    }
    let due = input.policy.schedule.iter().filter(|line| {
        let at = since(&backups, line.kind).and_then(|since| next_after(&line.cron, input.scope, since));
        at.is_some_and(|at| at <= input.now)
    });
    // Every second attempt after a failure is the one with less data: the repository may have no room for a full one.
    let is_second = state.failed.as_ref().is_some_and(|failed| !failed.in_row.is_multiple_of(2));
    let next = if is_second { due.min_by_key(|line| line.kind) } else { due.max_by_key(|line| line.kind) };
    match next {
        Some(line) => Create(line.kind, format!("it is due by the schedule ({})", line.cron)),
        None => match due_test(input, &backups) {
            Some(cron) => BackupPlan::Test(format!("it is due by the schedule ({cron})")),
            None => Skip("none is due"),
        },
    }
}

/// The line of the schedule by which the last backup must be tested now. A failed test is repeated after a day: there
/// may be more room, or a newer backup.
fn due_test<'a>(input: &BackupInput<'a>, backups: &[&Backup]) -> Option<&'a String> {
    let recorded = backups.iter().filter_map(|backup| backup.drill.as_ref());
    let recorded = recorded.map(|drill| (drill.at, drill.problem.is_some()));
    // A copy of lost tables is no test of the backup.
    let is_test = |ended: &&EndedWork| ended.work == BackupWork::Drill && ended.recovered.is_none();
    let ended = input.state.earlier.iter().chain(&input.state.ended).filter(is_test);
    let ended = ended.map(|ended| (ended.at, ended.problem.is_some()));
    let last = recorded.chain(ended).filter(|(at, _)| *at <= input.now).max();
    let is_due = |cron: &&String| match last {
        Some((at, true)) => input.now >= at + DAY_S,
        Some((at, false)) => next_after(cron, input.scope, at).is_some_and(|next| next <= input.now),
        None => {
            let first = backups.iter().map(|backup| backup.ended).min();
            first.and_then(|first| next_after(cron, input.scope, first)).is_some_and(|next| next <= input.now)
        }
    };
    input.policy.tests.iter().find(is_due)
}

/// The start time of the last backup of this kind, or of one that contains more.
fn since(backups: &[&Backup], kind: BackupKind) -> Option<i64> {
    backups.iter().filter(|backup| backup.kind >= kind).map(|backup| backup.started).max()
}

fn next_after(cron: &str, scope: &str, since: i64) -> Option<i64> {
    let since = cronexpr::MakeTimestamp::from_second(since).ok()?;
    Some(crontab(cron, scope).ok()?.find_next(since).ok()?.timestamp().as_second())
}

/// Counts another failed backup, and decides when the next attempt is made.
pub fn count_failure(before: Option<&FailedBackups>, now: i64, why: String, is_cancelled: bool) -> FailedBackups {
    let earlier = before.map_or(0, |failed| failed.in_row);
    let pause = usize::try_from(earlier).ok().and_then(|index| PAUSES_S.get(index)).filter(|_| !is_cancelled);
    FailedBackups { in_row: earlier + 1, why, retry_at: now + pause.copied().unwrap_or(LONGEST_PAUSE_S) }
}

/// How long work in the repository may make no progress. Then its engine hangs, and the work is cancelled: no other
/// backup can be made as long as it runs. `reports_progress`: otherwise, this limits the whole work. A member that
/// copies or rewinds its data waits for its source equally long.
pub fn stall_limit(reports_progress: bool) -> Duration {
    const HOUR: Duration = Duration::from_secs(3600);
    if reports_progress { 6 * HOUR } else { 72 * HOUR }
}

/// Chooses the standby whose files the next backup reads, to relieve the leader: the one with the least lag.
pub fn standby_to_read(view: &ClusterView, policy: &BackupPolicy) -> Result<BackupStandby, String> {
    if policy.target == BackupTarget::Leader {
        return Err("backup.target is leader".to_owned());
    }
    let (mut suitable, mut unsuitable) = (Vec::new(), Vec::new());
    for member in view.members.iter().filter(|member| !view.has_lock(&member.name)) {
        match lag_and_server(view, member, policy.maximum_lag_bytes) {
            Ok((lag, server)) => suitable.push((lag, BackupStandby { name: member.name.clone(), server })),
            Err(why) => unsuitable.push(format!("{} {why}", member.name)),
        }
    }
    let nearest = suitable.into_iter().min_by_key(|(lag, _)| *lag).map(|(_, standby)| standby);
    nearest.ok_or_else(|| match unsuitable.is_empty() {
        true => "there is no other member".to_owned(),
        false => unsuitable.join(", "),
    })
}

/// The standby's lag in bytes, and its server. The error is the reason why a backup cannot read it.
fn lag_and_server(view: &ClusterView, member: &Member, maximum_lag: u64) -> Result<(u64, BackupServer), &'static str> {
    let server = BackupServer::of(&member.data).ok_or("has no backup.server")?;
    if !member.is_streaming() {
        return Err("does not stream");
    }
    let timeline = view.leader_member().and_then(Member::timeline);
    if timeline.is_none() || member.timeline() != timeline {
        return Err("is on another timeline");
    }
    match Lag::between(view.last_lsn(), member.replay_lsn()) {
        Lag::Bytes(lag) if lag <= maximum_lag => Ok((lag, server)),
        Lag::Bytes(_) => Err("lags too far behind"),
        Lag::Unknown => Err("publishes no position"),
    }
}

/// The backup from which a restore starts: the newest one from which WAL leads to the target.
///
/// # Errors
///
/// When there is none; the message explains why and what can be restored.
pub fn restore_base<'a>(
    backups: &'a [Backup],
    order: &RestoreOrder,
    branch: &Branch,
    now: i64,
) -> Result<&'a Backup, String> {
    let on_branch = || backups.iter().filter(|backup| backup.is_on(branch));
    // A damaged backup may be the only one that is left, so an operator can choose it.
    let is_usable = |backup: &&Backup| backup.is_intact() || order.backup.as_ref() == Some(&backup.name);
    let usable = || on_branch().filter(is_usable);
    let Some(oldest) = usable().map(|backup| backup.ended).min() else {
        return Err(match on_branch().max_by_key(|backup| backup.ended) {
            Some(last) => format!(
                "every backup contains pages with wrong checksums, or its last test failed; to restore one nevertheless, \
                 add --backup {}",
                last.name
            ),
            None => "there is no backup from which WAL leads to the cluster's timeline".to_owned(),
        });
    };
    let point = |name: &str| restore_points(backups).find(|point| point.name == name);
    let is_before = |backup: &Backup| match &order.target {
        // pgBackRest and PostgreSQL compare whole seconds.
        RestoreTarget::Time(at) => backup.ended < at.as_second(),
        RestoreTarget::Lsn(lsn) => backup.end_lsn <= *lsn,
        // A script need not report positions.
        RestoreTarget::Name(name) if backup.end_lsn == Lsn::ZERO => {
            let is_noted = backup.points.iter().any(|point| point.name == *name);
            is_noted || point(name).is_none_or(|point| backup.ended < point.at)
        }
        RestoreTarget::Name(name) => point(name).is_none_or(|point| backup.end_lsn <= point.lsn),
        RestoreTarget::Xid(_) | RestoreTarget::Immediate | RestoreTarget::End => true,
    };
    match &order.target {
        RestoreTarget::Time(at) if at.as_second() > now => return Err("that time is in the future".to_owned()),
        RestoreTarget::Name(name) if point(name).is_none() && order.backup.is_none() => {
            let known: Vec<&str> = restore_points(backups).map(|point| point.name.as_str()).collect();
            let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
            return Err(format!(
                "no restore point {name} is known (there is: {known}); if it was made by pg_create_restore_point, name the \
                 last backup before it"
            ));
        }
        RestoreTarget::Time(_) | RestoreTarget::Name(_) | RestoreTarget::Lsn(_) | RestoreTarget::Xid(_) => {}
        RestoreTarget::Immediate | RestoreTarget::End => {}
    }
    if let RestoreTarget::Name(name) = &order.target
        && let Some(point) = point(name).filter(|point| !point.is_on(branch))
    {
        return Err(format!("restore point {name} is on another timeline; add --timeline {}", point.timeline));
    }
    let is_chosen = |backup: &&Backup| order.backup.as_ref().is_none_or(|name| *name == backup.name);
    let found = usable().filter(is_chosen).filter(|backup| is_before(backup)).max_by_key(|backup| backup.ended);
    found.ok_or_else(|| match &order.backup {
        Some(name) => format!("backup {name} does not exist, or is not before that point"),
        None => {
            let since = jiff::Timestamp::from_second(oldest + 1).map(|at| at.to_string()).unwrap_or_default();
            format!("no backup was complete before that; the backups reach back to {since}")
        }
    })
}

/// The backup and the timeline for a target before a major upgrade. `None`: the target is later, or does not show when
/// it is. Each version has timelines and positions of its own, and the history of the old one is not at hand.
pub fn base_before_upgrade<'a>(
    backups: &'a [Backup],
    order: &RestoreOrder,
    own: Option<&SystemId>,
    old_end: Option<OldEnd>,
) -> Option<(&'a Backup, Timeline)> {
    let point = |backup: &'a Backup| {
        backup.points.iter().find(|point| matches!(&order.target, RestoreTarget::Name(name) if *name == point.name))
    };
    let time = if let RestoreTarget::Time(at) = &order.target { Some(at.as_second()) } else { None };
    let fits = |backup: &&'a Backup| match &order.backup {
        Some(name) => *name == backup.name,
        None => point(backup).is_some() || (backup.is_intact() && time.is_some_and(|at| backup.ended < at)),
    };
    let base = backups.iter().filter(fits).max_by_key(|backup| backup.ended).filter(|backup| !backup.is_of(own))?;
    let same = || backups.iter().filter(|backup| backup.system_id == base.system_id);
    let points = same().flat_map(|backup| &backup.points).map(|point| (point.at, point.timeline));
    let known = same().filter_map(|backup| Some((backup.ended, backup.timeline()?))).chain(points);
    // An upgrade begins with a restore point, so each time before it has a later one here.
    let by_time = known.filter(|(at, _)| time.is_some_and(|time| *at >= time)).min().map(|(_, timeline)| timeline);
    let found = same().find_map(point).map(|point| point.timeline).or(by_time);
    // The operator's commands may list no timelines, and only one member knows the restore points.
    let is_before = |end: &OldEnd| order.backup.is_some() || time.is_some_and(|time| time <= end.at_ms / 1000);
    let last = || old_end.filter(is_before)?.timeline;
    let found = found.or(base.timeline().filter(|_| order.backup.is_some())).or_else(last)?;
    Some((base, order.timeline.unwrap_or(found)))
}

/// All known restore points.
pub fn restore_points(backups: &[Backup]) -> impl Iterator<Item = &RestorePoint> {
    backups.iter().flat_map(|backup| &backup.points)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    use pgherd_cluster::backup::{BACKUP_SERVER, RunningWork};
    use pgherd_cluster::builder::ClusterBuilder;
    use pgherd_cluster::fixtures::backup;
    use pgherd_cluster::lost_tables::RecoveredTables;
    use pgherd_cluster::restore::Drill;
    use pgherd_cluster::{History, Lsn, Timeline};
    use pgherd_config::backup::ScheduledBackup;

    const DAY: i64 = 86_400;
    /// A Monday, 00:00 UTC.
    const MONDAY: i64 = 1_797_811_200;

    fn policy() -> BackupPolicy {
        let line = |cron: &str, kind| ScheduledBackup { cron: cron.to_owned(), kind };
        let schedule = vec![line("0 1 * * 0", BackupKind::Full), line("0 1 * * 1-6", BackupKind::Incremental)];
        BackupPolicy { schedule, ..BackupPolicy::default() }
    }

    fn plan(state: &BackupState, change: impl FnOnce(&mut BackupInput<'_>)) -> Option<BackupKind> {
        let policy = policy();
        let mut input = BackupInput {
            now: MONDAY,
            leads: true,
            is_paused: false,
            is_wal_lost: false,
            policy: &policy,
            state,
            scope: "demo",
        };
        change(&mut input);
        match next_backup(&input) {
            BackupPlan::Skip(_) | BackupPlan::Test(_) => None,
            BackupPlan::Create(kind, _) => Some(kind),
        }
    }

    #[test]
    fn scheduled_backups_are_made_and_missed_ones_only_once() {
        let with = |backups| BackupState { backups: Some(backups), ..BackupState::default() };
        let at = |state: &BackupState, now| plan(state, |input| input.now = now);
        assert_eq!(at(&with(vec![]), MONDAY), Some(BackupKind::Full), "a new cluster");
        let sunday = backup(BackupKind::Full, MONDAY - DAY + 3_700);
        let state = with(vec![sunday.clone()]);
        assert_eq!(at(&state, MONDAY + 3_599), None);
        assert_eq!(plan(&state, |input| input.is_wal_lost = true), Some(BackupKind::Incremental));
        assert_eq!(at(&state, MONDAY + 3_600), Some(BackupKind::Incremental));
        // The member was down for ten days: one full backup is enough.
        assert_eq!(at(&state, MONDAY + 10 * DAY), Some(BackupKind::Full));
        let after = with(vec![sunday, backup(BackupKind::Full, MONDAY + 10 * DAY + 20)]);
        assert_eq!(at(&after, MONDAY + 10 * DAY + 30), None);
        // The leader's clock was a month ahead when it made the last one.
        let wrong_time = with(vec![state.backups.unwrap().remove(0), backup(BackupKind::Full, MONDAY + 30 * DAY)]);
        assert_eq!(at(&wrong_time, MONDAY + 3_600), Some(BackupKind::Incremental));
    }

    #[test]
    fn backups_are_tested_by_the_schedule() {
        let policy = BackupPolicy { tests: vec!["0 4 * * 3".to_owned()], ..policy() };
        let is_due = |state: &BackupState, now: i64| {
            let input = BackupInput {
                now,
                leads: true,
                is_paused: false,
                is_wal_lost: false,
                policy: &policy,
                state,
                scope: "demo",
            };
            matches!(next_backup(&input), BackupPlan::Test(_))
        };
        let wednesday = MONDAY + 2 * DAY + 4 * 3_600;
        // The daily backups are there, so nothing else is due.
        let mut state =
            BackupState { backups: Some(vec![backup(BackupKind::Full, MONDAY + 3_700)]), ..BackupState::default() };
        let last = |at: i64| backup(BackupKind::Full, at - 60);
        state.backups.as_mut().unwrap().push(last(wednesday));
        assert!(!is_due(&state, wednesday - 1) && is_due(&state, wednesday));
        // A test that found no room is not recorded in the repository.
        let failed = |at| EndedWork {
            work: BackupWork::Drill,
            request: None,
            at,
            problem: Some("no room".to_owned()),
            way_back: None,
            kept: Vec::new(),
            recovered: None,
        };
        state.ended = Some(EndedWork { recovered: Some(RecoveredTables::default()), ..failed(wednesday + 60) });
        assert!(is_due(&state, wednesday + 3_600), "no table was recovered, and no backup was tested");
        state.ended = Some(failed(wednesday + 60));
        state.backups.as_mut().unwrap().push(last(wednesday + DAY));
        assert!(!is_due(&state, wednesday + 3_600) && is_due(&state, wednesday + DAY + 60));
        let tested = Drill { at: wednesday + DAY + 90, took: 1, problem: None };
        state.backups.as_mut().unwrap()[0].drill = Some(tested);
        assert!(!is_due(&state, wednesday + DAY + 120));
        state.backups.as_mut().unwrap().push(last(wednesday + 7 * DAY));
        assert!(is_due(&state, wednesday + 7 * DAY));
    }

    #[test]
    fn only_the_leader_makes_backups_one_at_a_time() {
        let state = BackupState { backups: Some(vec![]), ..BackupState::default() };
        assert_eq!(plan(&state, |input| input.leads = false), None);
        assert_eq!(plan(&state, |input| input.is_paused = true), None);
        let running = Some(RunningWork { work: BackupWork::Verify, since: 0, phase: None, copying: None });
        assert_eq!(plan(&BackupState { running, ..state }, |_| ()), None);
        assert_eq!(plan(&BackupState::default(), |_| ()), None, "the repository has not been read");
    }

    #[test]
    fn a_backup_reads_the_standby_with_the_least_lag() {
        const LEADER: u64 = 1 << 30;
        let standby = |cluster: ClusterBuilder, name: &str, replayed: u64| {
            let server = json!({"host": name, "port": 8432, "data_dir": "/data"});
            cluster
                .member_field(name, BACKUP_SERVER, server)
                .member_field(name, "replication_state", json!("streaming"))
                .member_field(name, "replay_lsn", json!(replayed))
        };
        let cluster = ClusterBuilder::new(&["a", "b", "c"]).with(|view| view.status.optime = Some(Lsn(LEADER)));
        let both = standby(standby(cluster.clone(), "b", LEADER - 2), "c", LEADER - 1);
        let policy = BackupPolicy::default();
        let chosen = |cluster: &ClusterBuilder| standby_to_read(&cluster.clone().build(), &policy);
        let name = |cluster: &ClusterBuilder| chosen(cluster).map(|standby| standby.server.host);
        assert_eq!(name(&both), Ok("c".to_owned()));
        assert_eq!(name(&standby(both.clone(), "b", LEADER)), Ok("b".to_owned()));
        for (field, value) in [
            ("state", json!("stopped")),
            ("replication_state", json!("in archive recovery")),
            ("timeline", json!(2)),
            ("replay_lsn", json!(LEADER - policy.maximum_lag_bytes - 1)),
            (BACKUP_SERVER, json!({"host": "c"})),
            (BACKUP_SERVER, json!({"host": "c\nd", "port": 8432, "data_dir": "/data"})),
            (BACKUP_SERVER, json!({"host": "c", "port": 8432, "data_dir": "data"})),
        ] {
            assert_eq!(name(&both.clone().member_field("c", field, value)), Ok("b".to_owned()), "{field}");
        }
        // The leader never reads itself through its server.
        let alone = standby(ClusterBuilder::new(&["a"]), "a", LEADER);
        assert_eq!(chosen(&alone).unwrap_err(), "there is no other member");
        assert_eq!(chosen(&cluster).unwrap_err(), "b has no backup.server, c has no backup.server");
        let refusal = |policy: BackupPolicy| standby_to_read(&both.clone().build(), &policy).unwrap_err();
        let strict = BackupPolicy { maximum_lag_bytes: 0, ..policy.clone() };
        assert_eq!(refusal(strict), "b lags too far behind, c lags too far behind");
        let leader = BackupPolicy { target: BackupTarget::Leader, ..policy.clone() };
        assert_eq!(refusal(leader), "backup.target is leader");
    }

    #[test]
    fn failed_backups_are_retried_with_growing_pauses() {
        let mut failed = None;
        for pause in [300, 900, 3600, 3600] {
            failed = Some(count_failure(failed.as_ref(), MONDAY, String::new(), false));
            let state = BackupState { backups: Some(vec![]), failed: failed.clone(), ..BackupState::default() };
            let at = |now| plan(&state, |input| input.now = now);
            assert_eq!((at(MONDAY), at(MONDAY + pause - 1)), (None, None));
            assert_eq!(at(MONDAY + pause), Some(BackupKind::Full));
            assert_eq!(at(MONDAY - DAY), Some(BackupKind::Full), "the clock was a day ahead");
        }
        assert_eq!(failed.unwrap().in_row, 4);
        assert_eq!(count_failure(None, 0, String::new(), true).retry_at, 3600);
    }

    #[test]
    fn a_full_backup_that_always_fails_does_not_prevent_incremental_ones() {
        let both_due = vec![backup(BackupKind::Full, MONDAY - 8 * DAY)];
        let next = |in_row| {
            let failed = Some(FailedBackups { in_row, why: String::new(), retry_at: MONDAY });
            plan(&BackupState { backups: Some(both_due.clone()), failed, ..BackupState::default() }, |_| ())
        };
        let [full, incremental] = [BackupKind::Full, BackupKind::Incremental].map(Some);
        assert_eq!([0, 1, 2, 3].map(next), [full, incremental, full, incremental]);
    }

    #[test]
    fn a_time_before_an_upgrade_is_on_a_timeline_of_the_old_version() {
        let [old, new] = ["7710267184385916675", "7710267184385916999"].map(SystemId::parse);
        let made = |at: i64, timeline: u32, system_id: &Option<SystemId>| {
            let wal = (String::new(), format!("{timeline:08X}0000000000000001"));
            Backup { wal, system_id: system_id.clone(), ..backup(BackupKind::Full, at) }
        };
        let mut backups = [made(1_000, 2, &old), made(2_000, 3, &old), made(4_000, 1, &new)];
        backups[1].points.push(RestorePoint { name: "last".into(), at: 3_000, timeline: Timeline(5), lsn: Lsn(9) });
        let found = |target, backup: Option<&str>| {
            let order = RestoreOrder { target, timeline: None, backup: backup.map(str::to_owned) };
            base_before_upgrade(&backups, &order, new.as_ref(), None)
                .map(|(backup, timeline)| (backup.ended, timeline.0))
        };
        let time = |second| RestoreTarget::Time(jiff::Timestamp::from_second(second).unwrap());
        let by_time = [500, 1_500, 2_500, 3_500, 4_500].map(|second| found(time(second), None));
        assert_eq!(by_time, [None, Some((1_000, 3)), Some((2_000, 5)), None, None]);
        assert_eq!(found(RestoreTarget::Name("last".into()), None), Some((2_000, 5)));
        let end = Some(OldEnd { at_ms: 3_600_000, checkpoint: Lsn(9), timeline: Some(Timeline(6)) });
        let by_record = [3_500, 3_700].map(|second| {
            let order = RestoreOrder { target: time(second), timeline: None, backup: None };
            base_before_upgrade(&backups, &order, new.as_ref(), end).map(|(_, timeline)| timeline.0)
        });
        assert_eq!(by_record, [Some(6), None]);
        assert_eq!(found(RestoreTarget::Name("last".into()), Some("1000")), Some((1_000, 5)));
        assert_eq!(found(RestoreTarget::Immediate, Some("1000")), Some((1_000, 2)));
        assert_eq!((found(RestoreTarget::End, None), found(RestoreTarget::Lsn(Lsn(1)), None)), (None, None));
    }

    #[test]
    fn a_restore_begins_with_the_newest_backup_that_leads_to_its_target() {
        let made = |at: i64, timeline: u32, lsn: u64| {
            let wal = (String::new(), format!("{timeline:08X}0000000000000001"));
            Backup { wal, end_lsn: Lsn(lsn), ..backup(BackupKind::Full, at) }
        };
        // The cluster was restored from position 150 on timeline 1 to timeline 2, and the second backup contains
        // discarded WAL.
        let mut backups = vec![made(1_000, 1, 100), made(2_000, 1, 200), made(3_000, 2, 180)];
        let line = json!([[1, 150, "before something"]]);
        let branch = Branch { timeline: Some(Timeline(2)), lines: History { raw: line }.lines() };
        let order = |target| RestoreOrder { target, timeline: None, backup: None };
        let time = |second| RestoreTarget::Time(jiff::Timestamp::from_second(second).unwrap());
        let begins = |backups: &[Backup], order: &RestoreOrder| {
            restore_base(backups, order, &branch, 5_000).map(|backup| backup.ended)
        };
        assert_eq!(begins(&backups, &order(time(2_500))), Ok(1_000));
        assert_eq!(begins(&backups, &order(time(3_001))), Ok(3_000));
        assert_eq!(begins(&backups, &order(RestoreTarget::End)), Ok(3_000));
        assert_eq!(begins(&backups, &order(RestoreTarget::Lsn(Lsn(120)))), Ok(1_000));
        let why = begins(&backups, &order(time(1_000))).unwrap_err();
        assert!(why.contains("reach back to 1970-01-01T00:16:41Z"), "{why}");
        assert!(begins(&backups, &order(time(5_001))).unwrap_err().contains("in the future"));
        assert!(begins(&[], &order(RestoreTarget::End)).unwrap_err().contains("no backup"));
        // A restore point is known from the backup before it. One that the agent did not create needs the backup's
        // name.
        let named = order(RestoreTarget::Name("before".to_owned()));
        assert!(begins(&backups, &named).unwrap_err().contains("there is: none"));
        let chosen = RestoreOrder { backup: Some("1000".to_owned()), ..named.clone() };
        assert_eq!(begins(&backups, &chosen), Ok(1_000));
        let point = RestorePoint { name: "before".to_owned(), at: 1_100, timeline: Timeline(1), lsn: Lsn(110) };
        backups[0].points.push(point);
        assert_eq!(begins(&backups, &named), Ok(1_000));
        let other = RestoreOrder { backup: Some("3000".to_owned()), ..order(time(2_500)) };
        assert!(begins(&backups, &other).unwrap_err().contains("not before"));
        // Recovery along the cluster's timeline would never reach this point, which the restore has discarded.
        backups[0].points[0].lsn = Lsn(170);
        assert!(begins(&backups, &named).unwrap_err().ends_with("add --timeline 1"));
        // A damaged backup is restored only on request.
        backups[2].is_damaged = true;
        assert_eq!(begins(&backups, &order(RestoreTarget::End)), Ok(1_000));
        let damaged = RestoreOrder { backup: Some("3000".to_owned()), ..order(RestoreTarget::End) };
        assert_eq!(begins(&backups, &damaged), Ok(3_000));
        let failed = Drill { at: 5_000, took: 1, problem: Some("wrong checksum".to_owned()) };
        backups[0].drill = Some(Drill { problem: None, ..failed.clone() });
        assert_eq!(begins(&backups, &order(RestoreTarget::End)), Ok(1_000));
        backups[0].drill = Some(failed);
        assert!(begins(&backups, &order(RestoreTarget::End)).unwrap_err().ends_with("--backup 3000"));
    }
}
