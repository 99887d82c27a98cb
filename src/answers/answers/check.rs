//! The findings of `check` for monitoring systems, one for each topic.

use crate::documents::{HealthFinding, Severity};
use crate::view::{MembersView, NO_ANSWER, Part, Problem, Row, Runbook, Topic, bytes, counted, span};

use super::own_etcd;

/// Limits from the command line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckLimits {
    /// Fewer members than this cause a warning.
    pub members: Option<u64>,
    /// A larger lag of a replica causes a warning, in bytes. `None` means `maximum_lag_on_failover`.
    pub lag: Option<u64>,
    /// A larger lag of a replica is critical, in bytes.
    pub critical_lag: Option<u64>,
    /// Whether a scheduled switchover or restart causes a warning. An operator has planned it, so it is no problem by
    /// default.
    pub scheduled: bool,
}

/// If the disk of `pg_wal` will be full within this time, that is critical, in seconds.
const CRITICAL_SECONDS_UNTIL_FULL: u64 = 3_600;

/// All findings from the data in the DCS. `now` is in seconds since the epoch.
pub fn findings(view: &MembersView, limits: &CheckLimits, now: i64) -> Vec<HealthFinding> {
    if view.is_unknown {
        return vec![
            HealthFinding::new("leader", Severity::Critical, "nothing is known of the cluster").next("check its name"),
        ];
    }
    let mut findings = vec![leader(view), members(view, limits), replication(view), lag(view, limits)];
    findings.extend(synchronous(view));
    findings.extend([pause(view), restart(view), scheduled(view, limits)]);
    findings.extend(archive(view, now));
    findings.extend(backup(view, now));
    findings.extend(super::citus::groups(view));
    findings.extend(super::two_sites::finding(view, now));
    // Without a majority of etcd, the other problems are its consequences.
    findings.insert(if view.etcd_outage().is_some() { 0 } else { findings.len() }, dcs(view));
    super::citus::name_groups(view, &mut findings);
    findings
}

/// The findings about one member, in the topics that fit its role.
pub fn member_findings(mut view: MembersView, name: &str, limits: &CheckLimits, now: i64) -> Vec<HealthFinding> {
    // Other Citus groups do not matter.
    view.parts.retain(|part| part.rows.iter().any(|row| row.name == name));
    view.show_only(None, &[name.to_owned()]);
    let Some(leads) = checked(&view).find(|row| row.state != NO_ANSWER).map(|row| row.role.is_leader()) else {
        let finding = HealthFinding::new("members", Severity::Critical, format!("{name} is missing"));
        return vec![finding.value(0.0).next("start its agent, or see its log")];
    };
    let is_about = |finding: &HealthFinding| match finding.topic.as_str() {
        "leader" => leads || checked(&view).any(|row| row.is_second_primary),
        "lag" => !leads,
        // The leader of a standby cluster replicates, too.
        "replication" => !leads || finding.severity != Severity::Ok,
        topic => matches!(topic, "restart" | "scheduled" | "archive" | "backup"),
    };
    let is_there = HealthFinding::new("members", Severity::Ok, format!("{name} is a member")).value(1.0);
    std::iter::once(is_there).chain(findings(&view, limits, now).into_iter().filter(is_about)).collect()
}

/// The members to check.
fn checked(view: &MembersView) -> impl Iterator<Item = &Row> {
    view.rows().filter(|row| row.is_shown)
}

/// The problems that `list --check` reports for this topic: those of the whole cluster and of the members to check.
/// The runbook is that of the first one.
fn problems(view: &MembersView, topic: Topic) -> (Vec<String>, Option<Runbook>) {
    let is_checked =
        |problem: &Problem| problem.member.as_ref().is_none_or(|member| checked(view).any(|row| row.name == *member));
    let found = Vec::from_iter(view.problems().into_iter().filter(|it| it.topic == topic && is_checked(it)));
    let runbook = found.first().map(|problem| problem.runbook);
    (found.into_iter().map(|problem| problem.text).collect(), runbook)
}

fn leader(view: &MembersView) -> HealthFinding {
    let leaders: Vec<&str> = view.parts.iter().filter_map(|part| part.leader.as_deref()).collect();
    let (found, cause) = problems(view, Topic::Leader);
    let finding = match found.is_empty() {
        true => HealthFinding::new("leader", Severity::Ok, format!("{} leads", leaders.join(", "))),
        false => HealthFinding::new("leader", Severity::Critical, found.join("; ")).caused_by(cause),
    };
    let remedy = view.first_waiting_commits().map(|commits| commits.next.join("; "));
    finding.value(leaders.len() as f64).next(remedy.unwrap_or_else(|| format!("pgherdctl explain {}", view.cluster)))
}

fn members(view: &MembersView, limits: &CheckLimits) -> HealthFinding {
    let there = view.rows().count() as u64;
    let missing: Vec<&str> = view.parts.iter().flat_map(|part| &part.missing).map(|one| one.name.as_str()).collect();
    let is_few = limits.members.is_some_and(|least| there < least);
    let severity = if is_few || !missing.is_empty() { Severity::Warning } else { Severity::Ok };
    let next = match missing.as_slice() {
        [name] => view.advice_for_missing(name),
        _ => "start the agents of the others, or see their logs".to_owned(),
    };
    let missing = if missing.is_empty() { String::new() } else { format!(", missing: {}", missing.join(", ")) };
    let finding = HealthFinding::new("members", severity, counted(there, "member") + &missing).value(there as f64);
    let finding = finding.next(next);
    limits.members.map_or(finding.clone(), |least| finding.limit(least as f64))
}

fn replicas(view: &MembersView) -> impl Iterator<Item = &Row> {
    checked(view).filter(|row| !row.role.is_leader())
}

fn replication(view: &MembersView) -> HealthFinding {
    let all: Vec<&Row> = replicas(view).collect();
    let serves = all.iter().filter(|row| row.serves()).count();
    let (found, cause) = problems(view, Topic::Replication);
    let (severity, text) = match (all.as_slice(), serves, found.is_empty()) {
        ([], _, true) => (Severity::Ok, "there is no replica".to_owned()),
        ([replica], _, true) => (Severity::Ok, format!("{} replicates", replica.name)),
        (_, _, true) => (Severity::Ok, format!("{serves} of {} replicas replicate", all.len())),
        ([_], 0, false) => (Severity::Critical, found.join("; ")),
        ([_, ..], 0, false) => (Severity::Critical, format!("no replica replicates: {}", found.join("; "))),
        (_, _, false) => (Severity::Warning, found.join("; ")),
    };
    let finding = HealthFinding::new("replication", severity, text).value(serves as f64).caused_by(cause);
    let is_named = |row: &&Row| found.iter().any(|problem| problem.split(' ').any(|word| word == row.name));
    match view.rows().find(is_named) {
        Some(row) => finding.next(format!("pgherdctl explain {} {}", view.cluster, row.name)),
        None => finding,
    }
}

fn lag(view: &MembersView, limits: &CheckLimits) -> HealthFinding {
    let of_row = |row: &Row| Some((row.lag()?, row.name.clone()));
    let limit = limits.lag.or(view.parts.first().map(|part| part.lag_limit)).unwrap_or(u64::MAX);
    let Some((worst, name)) = replicas(view).filter_map(of_row).max() else {
        return HealthFinding::new("lag", Severity::Ok, "no replica reports its position").limit(limit as f64);
    };
    let severity = match worst {
        _ if limits.critical_lag.is_some_and(|critical| worst > critical) => Severity::Critical,
        _ if worst > limit => Severity::Warning,
        _ => Severity::Ok,
    };
    let text = match worst {
        0 => "no lag".to_owned(),
        _ if severity == Severity::Ok => format!("{name} is {} behind", bytes(worst)),
        _ => format!("{name} is {} behind, more than {}", bytes(worst), bytes(limit)),
    };
    let finding = HealthFinding::new("lag", severity, text).value(worst as f64).limit(limit as f64);
    let next = format!(
        "pgherdctl explain {} {name}; its disk, its network, or queries that delay the replay can be the cause",
        view.cluster
    );
    finding.next(next)
}

/// `None` if the DCS does not answer and no standby is synchronous: then the mode is not known.
fn synchronous(view: &MembersView) -> Option<HealthFinding> {
    if view.first_waiting_commits().is_some() {
        // The topic `leader` has the cause.
        let finding = HealthFinding::new("sync", Severity::Critical, "no standby confirms commits");
        return Some(finding.next(format!("pgherdctl explain {}", view.cluster)));
    }
    if !view.parts.iter().any(|part| part.mode.is_synchronous) {
        return view.source.is_dcs().then(|| HealthFinding::new("sync", Severity::Ok, "replication is asynchronous"));
    }
    let (found, cause) = problems(view, Topic::Sync);
    Some(match found.is_empty() {
        true => HealthFinding::new("sync", Severity::Ok, "replication is synchronous"),
        false => HealthFinding::new("sync", Severity::Warning, found.join("; ")).caused_by(cause).next(format!(
            "pgherdctl list {}; a standby that streams and has no tag `nosync` becomes synchronous",
            view.cluster
        )),
    })
}

fn pause(view: &MembersView) -> HealthFinding {
    let paused = view.parts.iter().map(|part| part.mode).find(|mode| mode.is_paused);
    let (severity, text) = match paused {
        Some(mode) => (Severity::Warning, format!("maintenance mode is on{}: no automatic failover", mode.pause_end())),
        None => (Severity::Ok, "maintenance mode is off".to_owned()),
    };
    let next = format!("pgherdctl resume {}", view.cluster);
    HealthFinding::new("pause", severity, text).value(f64::from(u8::from(paused.is_some()))).next(next)
}

fn restart(view: &MembersView) -> HealthFinding {
    let pending: Vec<&str> = checked(view).filter(|row| row.is_pending_restart).map(|row| row.name.as_str()).collect();
    let (severity, text) = match pending.is_empty() {
        true => (Severity::Ok, "no restart is pending".to_owned()),
        false => (Severity::Warning, format!("settings wait for a restart of {}", pending.join(", "))),
    };
    let next = match view.failed_start() {
        Some(row) => format!("pgherdctl explain {} {}; it does not start with the settings", view.cluster, row.name),
        None => format!("pgherdctl roll {}", view.cluster),
    };
    HealthFinding::new("restart", severity, text).value(pending.len() as f64).next(next)
}

fn scheduled(view: &MembersView, limits: &CheckLimits) -> HealthFinding {
    let switchovers = view.parts.iter().filter_map(|part| part.switchover.as_ref());
    let switchovers = switchovers.map(|it| ("switchover", format!("a switchover is scheduled for {}", it.at)));
    let restart = |row: &Row| {
        let (at, _) = row.scheduled_restart.as_ref()?;
        Some(("restart", format!("a restart of {} is scheduled for {at}", row.name)))
    };
    let found: Vec<(&str, String)> = switchovers.chain(checked(view).filter_map(restart)).collect();
    let finding = match found.first() {
        None => HealthFinding::new("scheduled", Severity::Ok, "nothing is scheduled"),
        Some((event, _)) => {
            let texts: Vec<&str> = found.iter().map(|(_, text)| text.as_str()).collect();
            let severity = if limits.scheduled { Severity::Warning } else { Severity::Ok };
            let finding = HealthFinding::new("scheduled", severity, texts.join("; "));
            finding.next(format!("pgherdctl flush {} {event}; that cancels it", view.cluster))
        }
    };
    finding.value(found.len() as f64)
}

/// `None` if no member reports the state of its archive.
fn archive(view: &MembersView, now: i64) -> Option<HealthFinding> {
    let reports = checked(view).filter_map(|row| Some((&row.name, row.report.archiving?)));
    let (member, archiving) = reports.max_by_key(|(_, archiving)| archiving.ready_segments)?;
    let (found, _) = problems(view, Topic::Archive);
    let waiting = archiving.ready_segments;
    let is_urgent = archiving.full_in_seconds.is_some_and(|seconds| seconds < CRITICAL_SECONDS_UNTIL_FULL);
    let finding = match (found.is_empty(), archiving.full_in_seconds) {
        (true, _) => {
            let last = archiving.last_archived.map(|at| format!(", last {} ago", span(now - at))).unwrap_or_default();
            HealthFinding::new("archive", Severity::Ok, format!("WAL is archived{last}"))
        }
        (false, Some(seconds)) if is_urgent => {
            let left = span(i64::try_from(seconds).unwrap_or(i64::MAX));
            let text = format!("{}; the disk of pg_wal is full in about {left}", found.join("; "));
            HealthFinding::new("archive", Severity::Critical, text)
        }
        (false, _) => HealthFinding::new("archive", Severity::Warning, found.join("; ")),
    };
    Some(finding.value(waiting as f64).next(view.archive_advice(member)))
}

/// `None` if no agent makes backups.
fn backup(view: &MembersView, now: i64) -> Option<HealthFinding> {
    let backup = view.parts.iter().find_map(Part::newest_backup)?;
    if let Some(finding) =
        view.parts.iter().find_map(|part| separate_repository(part, now)).filter(|_| backup.alarm.is_none())
    {
        return Some(finding);
    }
    let age = backup.last.map(|last| now.saturating_sub(last).max(0));
    let finding = match (&backup.alarm, age) {
        (Some(alarm), _) => HealthFinding::new("backup", Severity::Warning, alarm.clone()),
        (None, Some(age)) => HealthFinding::new("backup", Severity::Ok, format!("last backup {} ago", span(age))),
        (None, None) if backup.is_unread => HealthFinding::new("backup", Severity::Ok, "not known yet"),
        (None, None) => HealthFinding::new("backup", Severity::Ok, "no backup yet"),
    };
    let finding = finding.next(format!("pgherdctl backup list {}", view.cluster));
    Some(age.map_or(finding.clone(), |age| finding.value(age as f64)))
}

/// Reports the members that do not see a backup which another one has long seen.
fn separate_repository(part: &Part, now: i64) -> Option<HealthFinding> {
    /// Twice the time after which a member reads the repository again.
    const SEEN_WITHIN_SECONDS: i64 = 600;
    let known = || {
        let summaries = part.rows.iter().filter_map(|row| Some((row.name.as_str(), row.report.backup.as_ref()?)));
        summaries.filter(|(_, summary)| !summary.is_unread).map(|(name, summary)| (name, summary.last))
    };
    let (member, newest) = known().max_by_key(|(_, last)| *last)?;
    newest.filter(|ended| now.saturating_sub(*ended) > SEEN_WITHIN_SECONDS)?;
    let blind = Vec::from_iter(known().filter(|(_, last)| *last < newest).map(|(name, _)| name));
    (!blind.is_empty()).then(|| {
        let text = format!("the last backup that {member} sees is not in the repository of {}", blind.join(", "));
        HealthFinding::new("backup", Severity::Warning, text).next("mount the same directory on all hosts")
    })
}

fn dcs(view: &MembersView) -> HealthFinding {
    let has_answered = view.source.is_dcs();
    let finding =
        match (view.etcd.as_ref().and_then(|etcd| own_etcd::problem("dcs", etcd, &view.cluster)), has_answered) {
            (Some(finding), _) if has_answered || finding.severity == Severity::Critical => finding,
            (_, true) => HealthFinding::new("dcs", Severity::Ok, "the DCS answers"),
            (_, false) => {
                HealthFinding::new("dcs", Severity::Critical, "the DCS does not answer; the members were asked instead")
                    .next(format!("pgherdctl dcs check {}", view.cluster))
            }
        };
    finding.value(f64::from(u8::from(has_answered)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::assert_next_step;
    use super::*;
    use crate::answers::worst;
    use crate::view::{Groups, members as view_of};
    use pgherd_cluster::Lsn;
    use pgherd_cluster::builder::ClusterBuilder;

    const NOW: i64 = 1_000_000;

    fn cluster() -> ClusterBuilder {
        let names = ["b", "c"].into_iter();
        names.fold(ClusterBuilder::new(&["a", "b", "c"]), |cluster, name| {
            cluster.member_field(name, "replication_state", json!("streaming")).member_field(
                name,
                "replay_lsn",
                json!(1000),
            )
        })
    }

    fn found(cluster: ClusterBuilder, limits: CheckLimits) -> Vec<HealthFinding> {
        findings(&view_of("demo", Groups::Plain, &cluster.build(), false), &limits, NOW)
    }

    #[test]
    fn a_healthy_cluster_has_only_ok_findings() {
        let found = found(cluster(), CheckLimits::default());
        assert_eq!(worst(&found), Severity::Ok, "{found:?}");
        let texts: Vec<&str> = found.iter().map(|finding| finding.text.as_str()).take(4).collect();
        assert_eq!(texts, ["a leads", "3 members", "2 of 2 replicas replicate", "no lag"]);
        let dcs = found.iter().find(|finding| finding.topic == "dcs").unwrap();
        assert_eq!(dcs.value, Some(1.0), "without a value, it is not in the performance data");
    }

    #[test]
    fn each_topic_reports_its_problem() {
        let far = |cluster: ClusterBuilder| cluster.with(|view| view.status.optime = Some(Lsn(3_000_000)));
        let config = |key: &'static str, value: serde_json::Value| {
            cluster().with(move |view| {
                let document = view.config.as_mut().and_then(|config| config.document.as_mut()).unwrap();
                document.insert(key.to_owned(), value);
            })
        };
        let full = json!({"ready_segments": 9, "is_behind": true, "full_in_seconds": 600});
        let slow = json!({"ready_segments": 9, "is_behind": true});
        let stopped = |cluster: ClusterBuilder, name| {
            let cluster = cluster.member_field(name, "state", json!("stopped"));
            cluster.member_field(name, "replication_state", json!(null))
        };
        for (cluster, topic, severity, text) in [
            (cluster().unlocked(), "leader", Severity::Critical, "there is no leader"),
            (stopped(cluster(), "a"), "leader", Severity::Critical, "a is stopped"),
            (stopped(cluster(), "b"), "replication", Severity::Warning, "b is stopped"),
            (stopped(stopped(cluster(), "b"), "c"), "replication", Severity::Critical, "no replica replicates"),
            (far(cluster()), "lag", Severity::Warning, "2.9 MB behind"),
            (config("pause", json!(true)), "pause", Severity::Warning, "no automatic failover"),
            (config("synchronous_mode", json!(true)), "sync", Severity::Warning, "no standby is"),
            (cluster().member_field("b", "pending_restart", json!(true)), "restart", Severity::Warning, "restart of b"),
            (cluster().member_field("a", "archiving", slow), "archive", Severity::Warning, "archiving is behind"),
            (cluster().member_field("a", "archiving", full), "archive", Severity::Critical, "full in about 10 min"),
            (
                cluster().member_field("a", "backup", json!({"alarm": "too old"})),
                "backup",
                Severity::Warning,
                "too old",
            ),
            (cluster().with(|view| view.sync.voters = vec!["z".into()]), "members", Severity::Warning, "missing: z"),
        ] {
            let found = found(cluster, CheckLimits::default());
            let finding = found.iter().find(|finding| finding.topic == topic).unwrap();
            assert!(finding.severity == severity && finding.text.contains(text), "{finding:?}");
            assert_next_step(finding);
        }
    }

    #[test]
    fn a_finding_names_the_runbook_for_its_cause() {
        let full = json!("could not extend file: No space left on device");
        for (member, field, value, topic, runbook) in [
            ("a", "state", json!("stopped"), "leader", Runbook::NoLeader),
            ("a", "server_failure", full.clone(), "leader", Runbook::DiskFull),
            ("a", "turns_away", json!("too many clients"), "leader", Runbook::ConnectionsRefused),
            ("b", "server_failure", full, "replication", Runbook::DiskFull),
            ("b", "turns_away", json!("too many clients"), "replication", Runbook::ConnectionsRefused),
            ("b", "turns_away", json!("could not open file \"a\""), "replication", Runbook::MemberDown),
            ("b", "timeline", json!(7), "replication", Runbook::ReplicaBehind),
            ("b", "pending_restart", json!(true), "restart", Runbook::Settings),
        ] {
            let found = found(cluster().member_field(member, field, value), CheckLimits::default());
            let named = Vec::from_iter(found.iter().filter_map(|it| Some((it.topic.as_str(), it.runbook?))));
            assert_eq!(named, [(topic, runbook)], "{member}: {field}");
        }
    }

    #[test]
    fn the_limits_of_the_command_line_apply() {
        let limits = CheckLimits { members: Some(4), lag: Some(10), critical_lag: Some(1_000), scheduled: true };
        let at = "2030-01-01T00:00Z";
        let behind = cluster().member_field("b", "scheduled_restart", json!({"schedule": at}));
        let behind = behind.failover(Some("a"), None).with(|view| {
            view.status.optime = Some(Lsn(1_020));
            view.failover.as_mut().unwrap().scheduled_at = Some(at.to_owned());
        });
        let of = |found: &[HealthFinding], topic: &str| found.iter().find(|it| it.topic == topic).unwrap().clone();
        let found = found(behind, limits);
        assert_eq!(of(&found, "members").severity, Severity::Warning);
        let scheduled = of(&found, "scheduled");
        assert_eq!((scheduled.severity, scheduled.value), (Severity::Warning, Some(2.0)), "{scheduled:?}");
        let lag = of(&found, "lag");
        assert_eq!((lag.severity, lag.value, lag.limit), (Severity::Warning, Some(20.0), Some(10.0)));
    }

    #[test]
    fn one_member_is_checked_in_the_topics_of_its_role() {
        let of = |cluster: ClusterBuilder, name: &str| {
            let view = view_of("demo", Groups::Plain, &cluster.build(), false);
            let found = member_findings(view, name, &CheckLimits::default(), NOW);
            let topics: Vec<&str> = found.iter().map(|finding| finding.topic.as_str()).collect();
            (topics.join(" "), worst(&found))
        };
        // Problems of other members do not count. Only the timeline is compared with the leader's.
        let fields =
            [("state", json!("stopped")), ("replication_state", json!(null)), ("pending_restart", json!(true))];
        let others = fields.into_iter().fold(cluster(), |cluster, (key, value)| cluster.member_field("c", key, value));
        assert_eq!(of(others.clone(), "a"), ("members leader restart scheduled".to_owned(), Severity::Ok));
        let topics = "members replication lag restart scheduled";
        assert_eq!(of(others.clone(), "b"), (topics.to_owned(), Severity::Ok));
        assert_eq!(of(others, "c"), (topics.to_owned(), Severity::Critical));
        assert_eq!(of(cluster().member_field("b", "timeline", json!(7)), "b").1, Severity::Warning);
        assert_eq!(of(cluster(), "z"), ("members".to_owned(), Severity::Critical));

        let view_of = |cluster: ClusterBuilder| view_of("demo", Groups::Plain, &cluster.build(), false);
        let mut view = view_of(cluster());
        view.parts.extend(view_of(ClusterBuilder::new(&["x"]).unlocked()).parts);
        let found = member_findings(view, "a", &CheckLimits::default(), NOW);
        assert_eq!(worst(&found), Severity::Ok, "another Citus group has no leader: {found:?}");
    }

    #[test]
    fn all_members_must_see_the_same_backups() {
        let (old, new) = (json!({"last": NOW - 3_600}), json!({"last": NOW - 60}));
        for (leader, replica, blind) in [
            (&old, &old, None),
            (&new, &old, None),
            (&old, &json!({"unread": true}), None),
            (&old, &json!({}), Some("b")),
            (&old, &json!({"last": 5}), Some("b")),
            (&json!({}), &old, Some("a")),
        ] {
            let keys =
                cluster().member_field("a", "backup", leader.clone()).member_field("b", "backup", replica.clone());
            let found = backup(&view_of("demo", Groups::Plain, &keys.build(), false), NOW).unwrap();
            assert_eq!(found.text.split_once("repository of ").map(|(_, names)| names), blind, "{found:?}");
        }
    }
}
