//! The findings of `doctor` about single subjects. [`Health::all_findings`] has all of them.

use super::released::nothing_of;
pub use crate::conditions::Latency;
use crate::conditions::{Facts, Health, quorum};
use crate::documents::HealthFinding;
use crate::view::{MembersView, Survey};
use pgherd_dcs::StoreHealth;

/// What is wrong and what to do, if a server of the DCS has other keys than the rest.
pub fn divergence(health: &StoreHealth) -> Option<(String, String)> {
    let finding = of_store(health, 0).finding_of(&[quorum::ETCD_DIVERGED])?;
    Some((finding.text, finding.next?))
}

fn of_store(health: &StoreHealth, now: i64) -> Health {
    Health::of(&Facts { store: Some(Ok(health)), ..Facts::of(&nothing_of(""), now) })
}

#[doc(hidden)]
pub fn findings(survey: &Survey, view: &MembersView, latency: Latency, now: i64) -> Vec<HealthFinding> {
    Health::of(&Facts { survey: Some(survey), latency: Some(latency), ..Facts::of(view, now) }).all_findings()
}

#[doc(hidden)]
pub fn quorum(health: &StoreHealth) -> Option<HealthFinding> {
    of_store(health, 0).topic("quorum")
}

#[doc(hidden)]
pub fn token(health: &StoreHealth, now: i64) -> Option<HealthFinding> {
    of_store(health, now).topic("token")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::{Value, json};

    use super::super::forecast::tests::{pgherd_cluster, survey};
    use super::super::tests::assert_next_step;
    use super::*;
    use crate::documents::Severity;
    use crate::view::{Groups, members};
    use pgherd_api::rest_backend::{CERTIFICATES, UNUSABLE_SECRETS};
    use pgherd_cluster::builder::ClusterBuilder;
    use pgherd_dcs::StoreServer;

    fn topic(survey: &Survey, topic: &str, now: i64) -> Option<HealthFinding> {
        findings(survey, &survey.members(), FAST, now).into_iter().find(|finding| finding.topic == topic)
    }

    const FAST: Latency = Latency {
        requests: 20,
        median: Duration::from_millis(2),
        read: Duration::from_millis(2),
        write: Duration::from_millis(3),
    };

    fn streaming(cluster: ClusterBuilder) -> ClusterBuilder {
        ["b", "c"]
            .into_iter()
            .fold(cluster, |cluster, name| cluster.member_field(name, "replication_state", json!("streaming")))
    }

    fn set(cluster: ClusterBuilder, settings: &[(&str, Value)]) -> ClusterBuilder {
        let settings: Vec<(String, Value)> =
            settings.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect();
        cluster.with(move |view| {
            let document = view.config.as_mut().and_then(|config| config.document.as_mut()).unwrap();
            document.extend(settings);
        })
    }

    fn diagnose(cluster: ClusterBuilder, latency: Latency) -> Vec<HealthFinding> {
        let survey = survey([("b", 1000), ("c", 1000)], cluster);
        let view = members("demo", Groups::Plain, &survey.view, false);
        findings(&survey, &view, latency, 1_000_000)
    }

    #[test]
    fn fast_failover_is_reported_if_it_is_set() {
        let cluster = || set(streaming(pgherd_cluster()), &[("fast_failover", json!("auto"))]);
        let severity =
            |cluster| diagnose(cluster, FAST).iter().find(|it| it.topic == "host_loss").map(|it| it.severity);
        assert_eq!(severity(streaming(pgherd_cluster())), None);
        assert_eq!(severity(cluster().member_field("a", "fast_failover", json!("on"))), Some(Severity::Ok));
        assert_eq!(severity(cluster()), Some(Severity::Warning));
        let by_default = set(streaming(pgherd_cluster()), &[("synchronous_mode", json!(true))]);
        assert_eq!(severity(by_default), Some(Severity::Ok));
    }

    #[test]
    fn each_topic_reports_its_problem() {
        let slow = Latency { read: Duration::from_secs(2), ..FAST };
        let frozen = Latency { read: Duration::from_secs(6), ..slow };
        let cluster = || streaming(pgherd_cluster());
        let sync = |more: &[(&str, Value)]| set(set(cluster(), &[("synchronous_mode", json!(true))]), more);
        let (barred, no_slots) = (json!({"nofailover": true}), json!({"use_slots": false}));
        let nobody = cluster().member_field("b", "tags", barred.clone()).member_field("c", "tags", barred);
        let strict = [("synchronous_node_count", json!(3)), ("synchronous_mode_strict", json!(true))];
        let alone = [("synchronous_mode", json!(true)), ("synchronous_mode_strict", json!(true))];
        let named = Some([("a".into(), "http://a:8008/patroni".to_owned())].into());
        let partly_failsafe = set(cluster().with(|view| view.failsafe = named), &[("failsafe_mode", json!(true))]);
        for (cluster, latency, topic, severity, text) in [
            (set(cluster(), &[("ttl", json!(20))]), FAST, "timing", Severity::Warning, "members use less"),
            (cluster(), slow, "dcs", Severity::Warning, "the slowest 2000.0 ms"),
            (cluster(), frozen, "dcs", Severity::Critical, "the slowest 6000.0 ms"),
            (cluster(), FAST, "failsafe", Severity::Warning, "failsafe mode is off"),
            (partly_failsafe, FAST, "failsafe", Severity::Warning, "would not ask b and c"),
            (nobody, FAST, "takeover", Severity::Critical, "b: nofailover"),
            (cluster(), FAST, "rewind", Severity::Unknown, "does not enable pg_rewind"),
            (set(cluster(), &[("postgresql", no_slots)]), FAST, "slots", Severity::Warning, "slots are off"),
            (cluster().member_field("b", "guard_missing", json!(true)), FAST, "guard", Severity::Critical, "guard: b"),
            (streaming(ClusterBuilder::new(&["a", "b", "c"])), FAST, "guard", Severity::Unknown, "Patroni member"),
            (sync(&[("synchronous_node_count", json!(2))]), FAST, "candidates", Severity::Warning, "(2 of 2 wanted)"),
            (sync(&strict), FAST, "candidates", Severity::Warning, "(2 of 3 wanted)"),
            (set(pgherd_cluster(), &alone), FAST, "candidates", Severity::Critical, "strict mode needs one"),
            (cluster().member_field("c", "api_open", json!(true)), FAST, "access", Severity::Critical, "API of c"),
            (cluster(), FAST, "backup", Severity::Unknown, "no member makes backups"),
            (cluster().member_field("c", "pending_restart", json!(true)), FAST, "restart", Severity::Warning, "of c"),
            (
                cluster().member_field("c", "pgherd", json!("0.0.9")),
                FAST,
                "versions",
                Severity::Warning,
                "(0.0.9, 0.1.0)",
            ),
        ] {
            let found = diagnose(cluster, latency);
            let finding = found.iter().find(|finding| finding.topic == topic).unwrap();
            assert!(finding.severity == severity && finding.text.contains(text), "{finding:?}");
            assert_next_step(finding);
        }
    }

    #[test]
    fn the_dcs_needs_a_spare_server() {
        let found = |answering: usize, silent: usize| {
            let server = |state: Result<&str, &str>| StoreServer {
                address: "etcd".to_owned(),
                state: state.map(str::to_owned).map_err(str::to_owned),
            };
            let mut servers = vec![server(Ok("etcd 3.4, leader")); answering];
            servers.extend(vec![server(Err("no answer")); silent]);
            quorum(&StoreHealth { servers, ..StoreHealth::default() })
        };
        assert_eq!(found(0, 0), None);
        for (answering, silent, severity) in [
            (1, 0, Severity::Warning),
            (2, 0, Severity::Warning),
            (3, 0, Severity::Ok),
            (2, 1, Severity::Critical),
            (4, 1, Severity::Warning),
        ] {
            let finding = found(answering, silent).unwrap();
            assert!(finding.severity == severity && finding.value == Some(answering as f64), "{finding:?}");
        }
        assert!(found(3, 0).unwrap().text.ends_with("(etcd 3.4)"));
        let diverged = StoreHealth { diverged: vec!["h2".to_owned()], ..StoreHealth::default() };
        assert_eq!(quorum(&diverged).unwrap().severity, Severity::Critical);
    }

    #[test]
    fn a_version_of_etcd_with_a_known_fault_is_a_note() {
        for (version, end) in [
            ("3.4.23", "June 2026"),
            ("3.5.16", "before 3.5.28, a paused server can answer with outdated keys"),
            ("3.6.8", "before 3.6.9, a paused server can answer with outdated keys"),
            ("3.5.28", ")"),
            ("3.6.9", ")"),
            ("of an unknown version", ")"),
        ] {
            let server =
                |version| StoreServer { address: "a".to_owned(), state: Ok(format!("etcd {version}, leader")) };
            let servers = ["3.5.30", version, "3.7.0"].map(server).to_vec();
            let finding = quorum(&StoreHealth { servers, ..StoreHealth::default() }).unwrap();
            assert!(finding.severity == Severity::Ok && finding.text.ends_with(end), "{finding:?}");
        }
    }

    #[test]
    fn an_expiring_token_is_reported() {
        let found = |token_expires_at| token(&StoreHealth { token_expires_at, ..StoreHealth::default() }, 0);
        assert_eq!(found(None), None);
        let day = 24 * 3600;
        for (days, severity) in [(100, Severity::Ok), (29, Severity::Warning), (6, Severity::Critical)] {
            let finding = found(Some(days * day)).unwrap();
            assert!(finding.severity == severity && finding.text.ends_with(&format!("in {days} days")), "{finding:?}");
        }
    }

    #[test]
    fn certificates_are_reported_before_they_expire() {
        let mut survey = survey([("b", 1000), ("c", 1000)], pgherd_cluster());
        assert_eq!(topic(&survey, "certificates", 0), None);
        let mut report = |member: &str, key: &str, value: Value| {
            survey.statuses.get_mut(member).unwrap().as_mut().unwrap().data.insert(key.to_owned(), value);
        };
        let day = 24 * 3600;
        report("b", CERTIFICATES, json!({"restapi.certfile": 100 * day, "etcd3.cacert": 400 * day}));
        report("c", CERTIFICATES, json!({"restapi.certfile": 200 * day}));
        report("c", UNUSABLE_SECRETS, json!(["etcd3.password_file"]));
        for (now, severity, text) in [
            (50, Severity::Ok, "restapi.certfile of b expires in 50 days"),
            (75, Severity::Warning, "restapi.certfile of b expires in 25 days"),
            (95, Severity::Critical, "expires in 5 days"),
            (99, Severity::Critical, "expires in 1 day"),
            (100, Severity::Critical, "expires today"),
            (101, Severity::Critical, "has expired"),
        ] {
            let found = topic(&survey, "certificates", now * day).unwrap();
            assert!(found.severity == severity && found.text.contains(text), "{found:?}");
        }
        let found = topic(&survey, "secrets", 0).unwrap();
        assert!(found.severity == Severity::Warning && found.text.contains("etcd3.password_file of c"), "{found:?}");
    }

    #[test]
    fn unreachable_members_and_different_versions_are_found() {
        let mut survey = survey([("b", 1000), ("c", 1000)], streaming(pgherd_cluster()));
        survey.statuses.insert("b".into(), Err("connection refused".to_owned()));
        assert_eq!(topic(&survey, "rest", 0).unwrap().severity, Severity::Warning);
        let versions_of = |survey: &Survey| topic(survey, "versions", 0).unwrap().severity;
        assert_eq!(versions_of(&survey), Severity::Ok);
        for (name, version) in [("a", 150_018), ("c", 150_017)] {
            survey.statuses.get_mut(name).unwrap().as_mut().unwrap().server_version = Some(version);
        }
        assert!(topic(&survey, "versions", 0).unwrap().text.ends_with("PostgreSQL (15.17, 15.18)"));
        survey.statuses.get_mut("c").unwrap().as_mut().unwrap().data.insert("watchdog_failed".to_owned(), true.into());
        assert_eq!(topic(&survey, "watchdog", 0).unwrap().severity, Severity::Critical);
    }
}
