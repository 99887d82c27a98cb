//! The findings of `check` for monitoring systems, one for each topic.

pub use crate::conditions::CheckLimits;
use crate::conditions::{Facts, Health, leader, members};
use crate::documents::{HealthFinding, Severity};
use crate::view::{MembersView, NO_ANSWER};

/// All findings from the data in the DCS. `now` is in seconds since the epoch.
pub fn findings(view: &MembersView, limits: &CheckLimits, now: i64) -> Vec<HealthFinding> {
    of_cluster(&Health::of(&Facts { limits: *limits, ..Facts::of(view, now) }))
}

/// The findings about the whole cluster.
pub fn of_cluster(health: &Health) -> Vec<HealthFinding> {
    match health.finding_of(&[leader::CLUSTER_UNKNOWN]) {
        Some(unknown) => [unknown].into_iter().chain(health.finding_of(&[members::AGENT_FAILS])).collect(),
        None => health.state_findings(|_| true),
    }
}

/// The findings about one member from the data in the DCS.
#[doc(hidden)]
pub fn member_findings(view: MembersView, name: &str, limits: &CheckLimits, now: i64) -> Vec<HealthFinding> {
    of_member(&Facts { limits: *limits, ..Facts::of(&view, now) }, name)
}

/// The findings about one member, in the topics that fit its role.
pub fn of_member(facts: &Facts<'_>, name: &str) -> Vec<HealthFinding> {
    let mut view = facts.view.clone();
    // Other Citus groups do not matter.
    view.parts.retain(|part| part.rows.iter().any(|row| row.name == name));
    view.show_only(None, &[name.to_owned()]);
    let Some(row) = view.rows().find(|row| row.is_shown && row.state != NO_ANSWER) else {
        let finding = HealthFinding::new("members", Severity::Critical, format!("{name} is missing"));
        return vec![finding.value(0.0).next(view.start_step(name).inline())];
    };
    let leads = row.role.is_leader();
    let is_about = |finding: &HealthFinding| match finding.topic.as_str() {
        "leader" => leads || row.is_second_primary,
        "lag" => !leads,
        // The leader of a standby cluster replicates, too.
        "replication" => !leads || finding.severity != Severity::Ok,
        topic => matches!(topic, "restart" | "scheduled" | "archive" | "backup"),
    };
    let health = Health::of(&Facts { view: &view, ..*facts });
    let own = health.state_findings(|it| it.member.as_ref().is_none_or(|member| member == name));
    let is_there = HealthFinding::new("members", Severity::Ok, format!("{name} is a member")).value(1.0);
    std::iter::once(is_there).chain(own.into_iter().filter(is_about)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::assert_next_step;
    use super::*;
    use crate::answers::worst;
    use crate::view::{Groups, Runbook, members as view_of};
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
            (far(cluster()), "lag", Severity::Warning, "behind the leader (2.9 MB)"),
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
            (cluster().with(|view| view.sync.voters = vec!["z".into()]), "members", Severity::Warning, "z is missing"),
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
}
