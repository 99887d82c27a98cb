//! Single findings about the members' servers and hosts, from `GET /server_health`.

use super::released::{joined, nothing_of, of_servers};
use crate::conditions::{Facts, Health, addresses, settings};
use crate::documents::{Explanation, HealthFinding};
use crate::view::{Groups, ServerReport, ServerReports, Survey, Target};
use pgherd_cluster::MemberName;

/// Reports the `selected` parameters that a server rejects; `None` if none is known.
pub fn wrong_parameters(
    cluster: &str,
    reports: &ServerReports,
    selected: impl Fn(&str) -> bool,
) -> Option<HealthFinding> {
    let mut reports = reports.clone();
    reports
        .values_mut()
        .flatten()
        .for_each(|report| report.health.rejected_parameters.retain(|name, _| selected(name)));
    of_reports(cluster, None, &reports).finding_of(&[settings::PARAMETER_REJECTED])
}

/// Reports the first error in a `pg_hba.conf`; `None` if none is known.
pub fn wrong_access_rules(cluster: &str, reports: &ServerReports) -> Option<HealthFinding> {
    of_reports(cluster, None, reports).finding_of(&[settings::ACCESS_RULES_REJECTED])
}

/// What helps if the server of a member is not reached.
pub fn reach_advice(cluster: &str, member: &str) -> String {
    joined(&addresses::reach_steps(Target { cluster, groups: Groups::Plain }, member))
}

fn of_reports(cluster: &str, leader: Option<&MemberName>, reports: &ServerReports) -> Health {
    let mut view = nothing_of(cluster);
    view.parts[0].leader = leader.map(ToString::to_string);
    Health::of(&Facts { servers: Some(reports), ..Facts::of(&view, 0) })
}

/// The findings that these reports add to those of the survey.
#[doc(hidden)]
pub fn findings(survey: &Survey, reports: &ServerReports) -> Vec<HealthFinding> {
    let others = Health::of(&Facts { survey: Some(survey), ..Facts::of(&survey.members(), 0) }).all_findings();
    let all = of_servers(survey, reports).all_findings().into_iter();
    all.filter(|finding| others.iter().all(|other| other.text != finding.text)).collect()
}

#[doc(hidden)]
pub fn different_settings(reports: &ServerReports) -> Option<HealthFinding> {
    let findings = of_reports("CLUSTER", None, reports).state_findings(|it| it.kind == settings::SETTINGS_DIFFER);
    findings.into_iter().find(|finding| finding.topic == "settings")
}

#[doc(hidden)]
pub fn rejected_settings(cluster: &str, reports: &ServerReports) -> Option<HealthFinding> {
    wrong_access_rules(cluster, reports).or_else(|| wrong_parameters(cluster, reports, |_| true))
}

#[doc(hidden)]
pub fn unreached(cluster: &str, leader: Option<&MemberName>, reports: &ServerReports) -> Option<HealthFinding> {
    of_reports(cluster, leader, reports).topic("addresses")
}

/// `reports` are those of the standbys.
#[doc(hidden)]
pub fn add_unreached_leader(explanation: &mut Explanation, leader: &MemberName, reports: &ServerReports) {
    let mut reports = reports.clone();
    reports.insert(leader.clone(), Ok(ServerReport { health: Default::default(), ahead_ms: (0, 0) }));
    let health = of_reports(&explanation.cluster, Some(leader), &reports);
    let Some(finding) = health.finding_of(&[addresses::LEADER_UNREACHED]) else { return };
    (explanation.answer, explanation.runbook) = (finding.text, finding.runbook);
    explanation.next.splice(..0, finding.next);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::super::forecast::tests::{pgherd_cluster, survey};
    use super::super::tests::assert_next_step;
    use super::*;
    use crate::documents::Severity;
    use pgherd_api::server_health::{ServerHealth, WalSlot};
    use pgherd_cluster::builder::ClusterBuilder;

    fn report(change: impl Fn(&mut ServerReport)) -> ServerReport {
        let settings = BTreeMap::from([("work_mem".to_owned(), "4096".to_owned())]);
        let health = ServerHealth { has_checksums: true, logs_hints: true, settings, ..ServerHealth::default() };
        let mut report = ServerReport { health, ahead_ms: (-5, 5) };
        change(&mut report);
        report
    }

    /// The findings if the server of `b` differs from those of `a` and `c`.
    fn with_b(change: impl Fn(&mut ServerReport)) -> Vec<HealthFinding> {
        let reports = [("a", report(|_| {})), ("b", report(change)), ("c", report(|_| {}))];
        let reports = reports.into_iter().map(|(name, report)| (name.into(), Ok(report))).collect();
        findings(&survey([("b", 1000), ("c", 1000)], pgherd_cluster()), &reports)
    }

    #[test]
    fn healthy_servers_have_only_ok_findings() {
        let found = with_b(|_| {});
        assert!(found.len() == 5 && found.iter().all(|finding| finding.severity == Severity::Ok), "{found:?}");
    }

    #[test]
    fn a_permanent_slot_without_a_client_is_reported() {
        use serde_json::json;

        for (slots, is_active, is_reported) in [
            (json!({"site": {"type": "physical"}}), Some(true), false),
            (json!({"site": {"type": "physical"}}), Some(false), true),
            // A lost slot keeps no WAL, so the leader does not list it.
            (json!({"site": null}), None, true),
            (json!({"site": {"cluster_type": "primary"}}), None, true),
            (json!({"site": {"cluster_type": "standby"}}), None, false),
            (json!({"site": {"database": "app", "plugin": "pgoutput"}}), None, false),
            (json!({"a": {"type": "physical"}}), None, false),
        ] {
            let cluster = pgherd_cluster().with(|view| {
                view.config.as_mut().unwrap().document.as_mut().unwrap().insert("slots".to_owned(), slots.clone());
            });
            let slot = is_active.map(|is_active| WalSlot { name: "site".to_owned(), is_active, ..WalSlot::default() });
            let reports = [("a".into(), Ok(report(|it| it.health.slots = Vec::from_iter(slot.clone()))))].into();
            let found = findings(&survey([("b", 1000), ("c", 1000)], cluster), &reports);
            let finding = found.iter().find(|finding| finding.topic == "slots");
            assert_eq!(finding.is_some(), is_reported, "{slots} {is_active:?}");
            finding.into_iter().for_each(assert_next_step);
        }
    }

    #[test]
    fn each_topic_reports_its_problem() {
        let slot =
            |kept_bytes| WalSlot { name: "s".to_owned(), kept_bytes, kept_seconds: Some(3_600), ..WalSlot::default() };
        let gigabytes = |count: u64| count << 30;
        type Change<'a> = &'a dyn Fn(&mut ServerReport);
        let cases: [(Change<'_>, &str, Severity, &str); 15] = [
            (&|it| it.health.free_bytes = Some(60 << 20), "disk", Severity::Warning, "are free for the WAL of b"),
            (&|it| it.health.is_rotating = true, "rotation", Severity::Warning, "old files still open"),
            (&|it| it.health.is_api_open_to_host = true, "access", Severity::Warning, "user of the host of b may"),
            (
                &|it| it.health.trusting_rules = Some(vec!["local all all trust".to_owned()]),
                "passwords",
                Severity::Warning,
                "of b lets users in without a password: `local all all trust`",
            ),
            (&|it| it.ahead_ms = (2_000, 2_010), "clock", Severity::Warning, "b is 2.0 s ahead of that of"),
            (&|it| it.health.settings.clear(), "settings", Severity::Warning, "members: work_mem"),
            (&|it| it.health.slots = vec![slot(gigabytes(2))], "wal", Severity::Warning, "has no client, keeps 2.0 GB"),
            (
                &|it| (it.health.slots, it.health.free_bytes) = (vec![slot(gigabytes(2))], Some(gigabytes(4))),
                "wal",
                Severity::Critical,
                "enough for about 2 h",
            ),
            (
                &|it| (it.health.slots, it.health.free_bytes) = (vec![slot(gigabytes(2))], Some(gigabytes(400))),
                "wal",
                Severity::Warning,
                "enough for about 8 days",
            ),
            (&|it| it.health.xid_age = 1_100_000_000, "wraparound", Severity::Warning, "1100 million"),
            (&|it| it.health.multixact_age = 1_700_000_000, "wraparound", Severity::Critical, "1700 million"),
            (&|it| it.health.checksum_failures = 3, "checksums", Severity::Critical, "b (3 pages)"),
            (&|it| it.health.has_checksums = false, "checksums", Severity::Unknown, "no checksums on b"),
            (
                &|it| (it.health.has_checksums, it.health.logs_hints) = (false, false),
                "hints",
                Severity::Warning,
                "cannot work on b",
            ),
            (&|it| it.health.watchdog = Some(false), "watchdog", Severity::Warning, "watchdog device of b"),
        ];
        for (change, topic, severity, text) in cases {
            let found = with_b(change);
            let finding = found.iter().find(|finding| finding.topic == topic).unwrap();
            assert!(finding.severity == severity && finding.text.contains(text), "{finding:?}");
            assert_next_step(finding);
        }
    }

    #[test]
    fn the_disk_that_will_be_full_first_is_reported() {
        let with = |kept_bytes: u64, free_bytes: u64| {
            let slot = WalSlot { name: "s".to_owned(), kept_bytes, kept_seconds: Some(3_600), ..WalSlot::default() };
            Ok(report(|it| (it.health.slots, it.health.free_bytes) = (vec![slot.clone()], Some(free_bytes))))
        };
        let reports = [("a", with(9 << 30, 4 << 40)), ("b", with(2 << 30, 4 << 30))];
        let reports = reports.into_iter().map(|(name, report)| (name.into(), report)).collect();
        let found = findings(&survey([("b", 1000), ("c", 1000)], pgherd_cluster()), &reports);
        let finding = found.iter().find(|finding| finding.topic == "wal").unwrap();
        assert!(finding.severity == Severity::Critical && finding.text.starts_with("slot s of b"), "{finding:?}");
    }

    #[test]
    fn settings_are_compared_if_two_members_answer() {
        let other = |it: &mut ServerReport| drop(it.health.settings.insert("work_mem".to_owned(), "64".to_owned()));
        let mut reports = ServerReports::from([("a".into(), Ok(report(|_| {}))), ("b".into(), Err("x".to_owned()))]);
        assert_eq!(different_settings(&reports), None);
        reports.insert("c".into(), Ok(report(|_| {})));
        assert_eq!(different_settings(&reports).unwrap().severity, Severity::Ok);
        reports.insert("b".into(), Ok(report(other)));
        let found = different_settings(&reports).unwrap();
        assert!(found.severity == Severity::Warning && found.text.ends_with(": work_mem"), "{found:?}");
    }

    #[test]
    fn members_without_an_answer_are_named() {
        let patroni = survey([("b", 1000), ("c", 1000)], ClusterBuilder::new(&["a", "b", "c"]));
        let [only] = <[_; 1]>::try_from(findings(&patroni, &ServerReports::new())).unwrap();
        assert!(only.severity == Severity::Unknown && only.text.contains("b (Patroni member)"), "{only:?}");
        let ours = survey([("b", 1000), ("c", 1000)], pgherd_cluster());
        let reports =
            ServerReports::from([("a".into(), Ok(report(|_| {}))), ("b".into(), Err("no answer".to_owned()))]);
        let found = findings(&ours, &reports);
        assert!(
            found.iter().any(|it| it.text.ends_with("not known of b (no answer)")) && found.len() == 6,
            "{found:?}"
        );
    }
}
