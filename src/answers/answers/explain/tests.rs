use serde_json::{Value, json};

use super::super::forecast::forecast;
use super::super::forecast::tests::{pgherd_cluster, survey};
use super::*;
use crate::documents::RequirementVerdict;
use crate::view::Runbook;
use pgherd_api::NodeStatus;
use pgherd_cluster::builder::ClusterBuilder;
use pgherd_cluster::{Cause, History, LeaderChange, Lsn, Timeline};

fn explained(question: &Question, cluster: ClusterBuilder) -> Explanation {
    let stands = "postgres stays down because pg_rewind failed: reinitialize this member";
    let decisions = BTreeMap::from([("c".to_owned(), stands.to_owned())]);
    explain(&survey([("b", 1000), ("c", 900)], cluster), question, &decisions, 1_000)
}

fn streaming() -> ClusterBuilder {
    let cluster = pgherd_cluster().member_field("b", "replication_state", json!("streaming"));
    cluster.member_field("c", "replication_state", json!("streaming")).member_field("a", "write_obstacles", json!([]))
}

#[test]
fn the_answer_comes_first() {
    let of = |question: Question, cluster| explained(&question, cluster).answer;
    assert_eq!(of(Question::Leader, streaming()), "a leads cluster demo and takes writes");
    assert_eq!(of(Question::Failover, streaming()), "b would take over if a were lost now");
    assert_eq!(of(Question::Switchover, streaming()), "a can hand over to b or c");
    assert_eq!(of(Question::Member("b".into()), streaming()), "b is a replica and streams, 0 B behind the leader");
    assert_eq!(of(Question::Member("z".into()), streaming()), "cluster demo has no member z");
    let free = streaming().unlocked();
    assert!(of(Question::Leader, free).starts_with("cluster demo has no leader"));
}

/// Changes the dynamic configuration.
fn set(cluster: ClusterBuilder, key: &str, value: Value) -> ClusterBuilder {
    cluster.with(|view| {
        view.config.as_mut().unwrap().document.as_mut().unwrap().insert(key.to_owned(), value);
    })
}

#[test]
fn maintenance_mode_prevents_a_failover_but_no_switchover() {
    let paused = set(streaming(), "pause", json!(true));
    let switchover = explained(&Question::Switchover, paused.clone());
    assert_eq!(switchover.answer, "a can hand over to b or c");
    assert_eq!(obstacles_of(&switchover, "b"), ["Lease Unknown "]);
    let failover = explained(&Question::Failover, paused);
    assert_eq!(failover.answer, "no member could take over if a were lost now");
    assert!(obstacles_of(&failover, "b").contains(&"Pause Unmet on".to_owned()), "{failover:?}");
}

#[test]
fn a_server_that_stays_down_in_maintenance_mode_has_a_next_step() {
    let stopped = set(pgherd_cluster(), "pause", json!(true)).member_field("b", "state", json!("stopped"));
    let next = explained(&Question::Member("b".into()), stopped).next;
    assert_eq!(next, ["pgherdctl resume demo   (in maintenance mode, no agent starts a server)"]);
}

fn leader_answer(survey: &Survey) -> String {
    explain(survey, &Question::Leader, &BTreeMap::new(), 1_000).answer
}

#[test]
fn only_a_leader_that_works_is_said_to_take_writes() {
    let answer = |cluster| leader_answer(&survey([("b", 1000), ("c", 900)], cluster));
    let refuses = streaming().member_field("a", "turns_away", json!("FATAL: sorry, too many clients already"));
    assert!(answer(refuses).contains("has an outage: a refuses connections"));
    assert!(answer(streaming().member_field("a", "write_obstacles", json!(null))).ends_with("writes were not tried"));
    let ordered = set(streaming(), "standby_cluster", json!({"host": "10.1.0.5"}));
    assert!(answer(ordered.clone()).ends_with("a is to follow another cluster, but is still a primary"));
    let alone = ordered.member_field("a", "role", json!("standby_leader"));
    assert!(answer(alone.clone()).ends_with("but a receives nothing from the cluster that it follows"));
    let follows = alone.member_field("a", "replication_state", json!("streaming"));
    assert!(answer(follows).ends_with("which follows another cluster"));
    // The DCS shows the last known state.
    let mut hangs = survey([("b", 1000), ("c", 900)], streaming());
    hangs.statuses.insert("a".into(), Ok(NodeStatus::parse(r#"{"state": "unknown"}"#).unwrap()));
    assert!(leader_answer(&hangs).ends_with("but its server does not answer"));
}

#[test]
fn commits_that_wait_for_a_standby_are_reported() {
    let strict = set(set(streaming(), "synchronous_mode", json!(true)), "synchronous_mode_strict", json!(true));
    let mut survey = survey([("b", 1000), ("c", 900)], strict);
    assert!(
        leader_answer(&survey)
            .ends_with("commits wait on a: synchronous_mode_strict is on, and no standby can confirm them")
    );
    let leader = survey.statuses.get_mut("a").unwrap().as_mut().unwrap();
    leader.data.insert("replication".to_owned(), json!([{"state": "streaming", "sync_state": "sync"}]));
    assert_eq!(leader_answer(&survey), "a leads cluster demo and takes writes");
}

#[test]
fn problems_of_other_members_are_shown_and_lost_members_are_known() {
    let cluster = ClusterBuilder::new(&["a", "ab"]).member_field("ab", "state", json!("stopped"));
    let cluster = cluster.with(|view| view.status.retain_slots = Some(vec!["a".to_owned(), "c_1".to_owned()]));
    let reasons = explained(&Question::Leader, cluster.clone()).reasons;
    assert_eq!(
        reasons[..3],
        ["ab is stopped", "no replica replicates", "c_1 is missing (the leader keeps WAL for it)"]
    );
    let lost = explained(&Question::Member("c-1".into()), cluster).answer;
    assert_eq!(lost, "c-1 has no member key in the DCS: its agent does not run, or cannot reach the DCS");
}

/// The requirements of a member that are not met, with their values.
fn obstacles_of(explanation: &Explanation, name: &str) -> Vec<String> {
    let member = explanation.members.iter().find(|member| member.name == name).unwrap();
    let unmet = member.requirements.iter().filter(|check| check.verdict != RequirementVerdict::Met);
    unmet.map(|check| format!("{:?} {:?} {}", check.requirement, check.verdict, check.text)).collect()
}

#[test]
fn every_requirement_has_its_value_and_verdict() {
    let explanation = explained(&Question::Failover, streaming());
    assert_eq!(obstacles_of(&explanation, "b"), ["Lease Unknown "], "the leader does not say when it was renewed");
    assert_eq!(obstacles_of(&explanation, "c"), ["Wal Warning 0/384", "Lease Unknown "]);
    let lag = &explanation.members.iter().find(|member| member.name == "c").unwrap().requirements[1];
    assert_eq!((lag.value, lag.limit, lag.text.as_str()), (Some(100), Some(1_048_576), "100 B"));
    let barred = streaming().member_field("c", "tags", json!({"nofailover": true}));
    let barred = explained(&Question::Failover, barred);
    assert!(obstacles_of(&barred, "c").contains(&"Tags Unmet nofailover".to_owned()), "{barred:?}");
}

#[test]
fn a_promise_and_the_rest_of_the_lease_are_shown() {
    let mut survey = survey([("b", 1000), ("c", 900)], streaming());
    let mut set = |name: &str, key: &str, value: serde_json::Value| {
        survey.statuses.get_mut(name).unwrap().as_mut().unwrap().data.insert(key.to_owned(), value);
    };
    set("a", "dcs_last_seen", json!(980));
    set("b", "failsafe_mode_is_active", json!(true));
    let explanation = explain(&survey, &Question::Failover, &BTreeMap::new(), 1_000);
    assert_eq!(explanation.answer, "no member could take over if a were lost now", "c waits for b");
    assert_eq!(obstacles_of(&explanation, "b"), ["Promise Unmet given"]);
    let lease = explanation.members[0].requirements.last().unwrap();
    assert_eq!((lease.text.as_str(), lease.limit), ("10 s left", Some(30)));
}

#[test]
fn the_takeover_of_the_leader_has_its_cause_and_cost() {
    let mut operations = Operations::default();
    for (timeline, to, pause_ms) in [(2, "b", None), (3, "a", Some(310)), (4, "c", None)] {
        operations.put_leader_change(&LeaderChange {
            timeline: Timeline(timeline),
            from: Some("x".into()),
            to: to.into(),
            cause: Cause::Server,
            at_ms: 40_000,
            pause_ms,
            left_bytes: None,
            left_commits: None,
            is_pause_estimated: false,
        });
    }
    let expected = "a has led for 60 s: PostgreSQL on x failed; no server accepted writes for 0.31 s";
    let known = |leader: &str, cluster: ClusterView| takeover(leader, &cluster, &operations, 100_000);
    assert_eq!(known("a", ClusterView::default()).as_deref(), Some(expected));
    assert_eq!(known("d", ClusterView::default()), None, "no member has recorded it");
    // Patroni publishes only the time.
    let raw = json!([[6, 9, "no recovery target specified", "1970-01-01T00:00:50+00:00", "a"]]);
    let cluster = || ClusterView { history: Some(History { raw: raw.clone() }), ..ClusterView::default() };
    assert_eq!(known("a", cluster()).as_deref(), Some("a has led for 50 s"));
    assert_eq!(known("c", cluster()), None);
}

#[test]
fn a_stopped_member_has_a_reason_and_a_next_step() {
    let stopped = pgherd_cluster().member_field("c", "state", json!("stopped"));
    let explanation = explained(&Question::Member("c".into()), stopped);
    assert_eq!(explanation.answer, "c does not work: its server is stopped");
    assert!(explanation.reasons[0].contains("pg_rewind failed"), "{explanation:?}");
    assert!(explanation.next[0].starts_with("pgherdctl reinit demo c"), "{explanation:?}");
}

#[test]
fn the_reason_for_a_missing_stream_is_in_the_events() {
    let waits = streaming().member_field("b", "replication_state", json!(null));
    let waits = waits.member_field("b", "connecting_since", json!(400));
    let next = explained(&Question::Member("b".into()), waits).next;
    assert_eq!(next, ["pgherdctl events demo --since 11min   (a warning of b has the reason)"]);
    assert!(explained(&Question::Member("b".into()), streaming()).next.is_empty());

    let text = "No WAL has come from a for 10 s: connection refused";
    let warnings = [Event::new(410_000, EventKind::Warning, Some(&MemberName::from("b")), text)];
    assert_eq!(missing_stream("b", 400, &warnings).unwrap(), format!("its agent says: {text}"));
    assert_eq!(missing_stream("b", 500, &warnings), None, "it belongs to an earlier wait");
}

#[test]
fn the_keys_of_a_lost_member_are_not_taken_for_its_state() {
    let mut survey = survey([("b", 1000), ("c", 900)], streaming());
    for name in ["a", "b"] {
        survey.statuses.insert(name.into(), Err("no answer within 2 s".to_owned()));
    }
    let of = |question| explain(&survey, &question, &BTreeMap::new(), 1_000);
    let leader = of(Question::Leader);
    assert_eq!(leader.answer, "cluster demo has an outage: a does not answer (it holds the leader key)");
    assert_eq!(leader.reasons[2], "if its agent has failed, its lease ends within 30 s");
    let replica = of(Question::Member("b".into())).answer;
    assert_eq!(replica, "b does not answer; in the DCS, it is still a replica and streaming");
}

#[test]
fn a_member_that_lacks_votes_is_told_the_way_out() {
    let quorum = set(streaming(), "synchronous_mode", json!("quorum")).with(|view| {
        (view.sync.leader, view.sync.voters, view.sync.quorum) = (Some("a".into()), vec!["b".into(), "c".into()], 1);
    });
    // Kubernetes keeps the key of a lost leader.
    for cluster in [quorum.clone(), quorum.unlocked()] {
        let mut survey = survey([("b", 1000), ("c", 1000)], cluster);
        survey.statuses.extend(["a", "b"].map(|name| (name.into(), Err("no answer within 2 s".to_owned()))));
        let Explanation { reasons, next, .. } = explain(&survey, &Question::Leader, &BTreeMap::new(), 1_000);
        let says = |text: &str| reasons.iter().any(|reason| reason.contains(text));
        assert!(says("c cannot lead: too few quorum standbys") && !says("ends within"), "{reasons:?}");
        assert!(next.last().unwrap().contains("failover demo --candidate c"), "{next:?}");
    }
}

#[test]
fn data_that_patroni_does_not_report_is_unknown() {
    let patroni = ClusterBuilder::new(&["a", "b", "c"]).member_field("b", "state", json!("stopped"));
    let explanation = explained(&Question::Member("b".into()), patroni);
    assert!(explanation.reasons[0].starts_with("why is not known (Patroni member)"), "{explanation:?}");
    assert!(explanation.members.iter().all(|member| member.guarded.is_none()));
}

#[test]
fn without_a_leader_every_obstacle_is_named() {
    let barred = json!({"nofailover": true});
    let cluster = pgherd_cluster().unlocked().member_field("a", "tags", barred.clone());
    let cluster = cluster.member_field("b", "tags", barred.clone()).member_field("c", "tags", barred);
    let explanation = explained(&Question::Leader, cluster);
    assert!(explanation.answer.ends_with("no member can take over by itself"), "{explanation:?}");
    assert!(explanation.reasons.contains(&"b cannot lead: nofailover".to_owned()), "{explanation:?}");
    // A failover to such a member would be refused.
    assert!(explanation.next[0].ends_with("pgherdctl reload demo b"), "{explanation:?}");
}

/// `a` and its keys are gone, and `b` and `c` lack more WAL than `maximum_lag_on_failover`.
fn without_a() -> Survey {
    let cluster = pgherd_cluster().unlocked().with(|view| {
        view.members.retain(|member| member.name != "a");
        view.status.optime = Some(Lsn(9_000_000));
    });
    survey([("b", 1000), ("c", 1100)], cluster)
}

#[test]
fn a_failover_by_hand_is_proposed_to_the_running_server_with_the_most_wal() {
    let mut survey = without_a();
    let proposed = |survey: &Survey| explain(survey, &Question::Leader, &BTreeMap::new(), 1_000);
    assert!(proposed(&survey).next[0].starts_with("pgherdctl failover demo --candidate c "));
    survey.statuses.insert("c".into(), Ok(NodeStatus::parse(r#"{"state": "stopped"}"#).unwrap()));
    let explanation = proposed(&survey);
    assert!(explanation.next[1].starts_with("pgherdctl failover demo --candidate b "), "{explanation:?}");
    assert!(explanation.reasons.contains(&"c cannot lead: its server is stopped".to_owned()), "{explanation:?}");
}

#[test]
fn a_starting_server_comes_before_a_failover_by_hand() {
    for (wal, is_awaited) in [
        (json!({"returns": true, "timeline": 1, "end": 2000}), true),
        (json!({"returns": true}), true),
        (json!({"returns": true, "timeline": 1, "end": 900}), true),
        (json!({"returns": false, "timeline": 1, "end": 900}), false),
    ] {
        let silent_leader = pgherd_cluster().with(|view| view.status.optime = Some(Lsn(9_000_000)));
        let mut with_key = survey([("b", 1000), ("c", 1100)], silent_leader);
        with_key.statuses.insert("a".into(), Err("timed out".into()));
        for mut survey in [without_a(), with_key] {
            let status = json!({"state": "stopped", "wal_on_disk": wal}).to_string();
            survey.statuses.insert("c".into(), Ok(NodeStatus::parse(&status).unwrap()));
            let Explanation { answer, reasons, next, .. } =
                explain(&survey, &Question::Leader, &BTreeMap::new(), 1_000);
            let failover = next.iter().find(|step| step.contains("failover demo --candidate b"));
            let is_named = reasons.iter().chain([&answer]).any(|line| line.contains("c is starting"));
            let seen = (is_named, failover.map(|step| step.starts_with("wait for c")));
            assert_eq!(seen, (is_awaited, Some(is_awaited)), "{wal}: {answer}; {reasons:?}; {next:?}");
        }
    }
}

/// Sets a field in the status of `b` and `c`, which could take over by the rules.
fn both_say(key: &str, value: &Value) -> Survey {
    let mut survey = without_a();
    survey.view.status.optime = Some(Lsn(1000));
    for name in ["b", "c"] {
        survey.statuses.get_mut(name).unwrap().as_mut().unwrap().data.insert(key.to_owned(), value.clone());
    }
    survey
}

#[test]
fn members_that_wait_for_an_operator_are_not_about_to_take_over() {
    let advice = "not racing for the leader key because PostgreSQL of a may run without this key";
    let survey = both_say("advice", &json!(advice));
    let decisions = BTreeMap::from([("b".to_owned(), advice.to_owned())]);
    let explanation = explain(&survey, &Question::Leader, &decisions, 1_000);
    assert!(explanation.answer.ends_with("no member can take over by itself"), "{explanation:?}");
    assert_eq!(explanation.reasons, ["b", "c"].map(|name| format!("{name} cannot lead: {advice}")));
    assert_eq!((explanation.next.len(), forecast(&survey).successors.len()), (0, 0), "{explanation:?}");
}

/// Only the leader has lost the DCS: its keys have expired, and the others keep their promise.
#[test]
fn a_leader_in_failsafe_mode_is_not_to_be_replaced() {
    let mut survey = both_say("failsafe_mode_is_active", &json!(true));
    let named = ["a", "b", "c"].map(|name| (MemberName::from(name), format!("http://{name}:8008/patroni")));
    survey.view.failsafe = Some(named.into());
    let explanation = explain(&survey, &Question::Leader, &BTreeMap::new(), 1_000);
    let expected = "cluster demo has no leader in the DCS; a may lead without it (failsafe mode)";
    assert_eq!(explanation.answer, expected);
    assert_eq!(explanation.next, ["check the connection between a and the DCS"]);
}

#[test]
fn the_return_of_a_missing_leader_is_the_first_advice() {
    for setting in ["pause", "synchronous_mode"] {
        let without_leader = set(streaming().unlocked(), setting, json!(true)).with(|view| {
            view.members.retain(|member| member.name != "a");
            view.sync.leader = Some("a".into());
        });
        let next = explained(&Question::Leader, without_leader).next;
        assert!(next[0].starts_with("start the agent of a") && next.len() > 1, "{setting}: {next:?}");
    }
}

#[test]
fn an_explanation_names_the_runbook_for_the_most_urgent_problem() {
    let with = |member, field, value: Value| streaming().member_field(member, field, value);
    let stopped = || with("c", "state", json!("stopped")).member_field("c", "replication_state", json!(null));
    let (full, member) = (json!("No space left on device"), |name: &str| Question::Member(name.to_owned()));
    for (question, cluster, expected) in [
        (Question::Leader, streaming(), None),
        (Question::Failover, streaming(), None),
        (member("b"), stopped(), None),
        (member("z"), streaming(), None),
        (Question::Leader, streaming().unlocked(), Some(Runbook::NoLeader)),
        (Question::Leader, stopped(), Some(Runbook::MemberDown)),
        (member("c"), stopped(), Some(Runbook::MemberDown)),
        (Question::Leader, stopped().member_field("a", "server_failure", full), Some(Runbook::DiskFull)),
        (Question::Leader, with("a", "turns_away", json!("too many clients")), Some(Runbook::ConnectionsRefused)),
        (member("b"), with("b", "replication_state", json!(null)), Some(Runbook::ReplicaBehind)),
        (member("b"), with("b", "pending_restart", json!(true)), Some(Runbook::Settings)),
        (Question::Failover, set(streaming(), "pause", json!(true)), Some(Runbook::NoFailover)),
    ] {
        let explanation = explained(&question, cluster);
        assert_eq!(explanation.runbook, expected, "{explanation:?}");
    }
}
