//! Goes through the catalogue: `tests/rows.txt` raises each condition, and every view must name it.

use std::collections::BTreeSet;
use std::ffi::OsString;

use serde_json::{Value, json};

use super::*;
use crate::answers::check;
use crate::answers::explain::{Question, explain_facts};
use crate::documents::Severity;
use crate::render::members::{MembersLayout, as_pgherdctl};
use crate::render::{Format, TermStyle};
use crate::view::{Groups, Survey};
use fixtures::{NOW, with_facts};
use pgherd_ctl::{Cli, Personality};

mod fixtures;

/// The code, a part of the first step, and the changes.
fn rows() -> Vec<[String; 3]> {
    let file = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/conditions/tests/rows.txt")).unwrap();
    let lines = || file.lines().filter(|line| !line.starts_with('#'));
    let expanded = |changes: &str| {
        lines()
            .filter_map(|line| line.split_once(" := "))
            .fold(changes.to_owned(), |it, (name, text)| it.replace(name, text))
    };
    let rows = lines().filter_map(|line| <[&str; 3]>::try_from(Vec::from_iter(line.split(" | "))).ok());
    rows.map(|[code, step, changes]| [code.to_owned(), step.to_owned(), expanded(changes)]).collect()
}

fn list(facts: &Facts<'_>, format: Format) -> String {
    let style = TermStyle { now: NOW, ..TermStyle::default() };
    as_pgherdctl(std::slice::from_ref(facts.view), MembersLayout { format, is_tree: false }, style)
}

/// What is wrong with the views of this condition.
fn faults_of_views(facts: &Facts<'_>, survey: &Survey, code: &str, step: &str) -> Vec<String> {
    let health = Health::of(facts);
    let Some(condition) = health.all().find(|it| it.kind.code == code) else {
        return vec!["it is not raised".to_owned()];
    };
    let first = health.steps(condition).first().map(ToString::to_string).unwrap_or_default();
    let names_it = |document: Value| document.to_string().contains(&format!(r#""code":"{code}""#));
    let explanation = explain_facts(facts, survey, &Question::Leader);
    let is_risk = condition.kind.impact == Impact::Risk;
    let is_raised = |facts: Facts<'_>| Health::of(&facts).all().any(|it| it.kind.code == code);
    let published = Facts::of(facts.view, NOW);
    let is_listed = !is_risk && is_raised(published);
    [
        (first.contains(step), format!("its first step is: {first}")),
        (names_it(json!(health.all_findings())), "doctor lacks it".to_owned()),
        (is_risk || names_it(json!(check::of_cluster(&health))), "check lacks it".to_owned()),
        (is_risk || names_it(json!(explanation)), "explain lacks it".to_owned()),
        (!is_listed || names_it(serde_json::from_str(&list(facts, Format::Json)).unwrap()), "list lacks it".to_owned()),
        (!is_listed || !list(facts, Format::Pretty).contains("Healthy"), "list says healthy".to_owned()),
        (health.outage().is_none() || !explanation.answer.contains("takes writes"), explanation.answer.clone()),
    ]
    .into_iter()
    .filter_map(|(holds, fault)| (!holds).then_some(fault))
    .collect()
}

#[test]
fn every_condition_is_in_every_view_with_the_step_of_its_cause() {
    let mut faults = Vec::new();
    for [code, step, changes] in rows() {
        let found = with_facts(&changes, Groups::Plain, |facts, survey| faults_of_views(facts, survey, &code, &step));
        faults.extend(found.into_iter().map(|fault| format!("{code}: {fault}")));
    }
    assert!(faults.is_empty(), "{faults:#?}");
    let codes = BTreeSet::from_iter(catalogue().map(|kind| kind.code.to_owned()));
    assert_eq!(codes.len(), catalogue().count(), "a code is used twice");
    assert_eq!(BTreeSet::from_iter(rows().into_iter().map(|[code, ..]| code)), codes);
}

#[test]
fn an_agent_has_the_facts_for_each_metric() {
    let mut lacking = BTreeSet::from_iter(catalogue().filter(|kind| kind.has_metric).map(|kind| kind.code));
    for [.., changes] in rows() {
        with_facts(&changes, Groups::Plain, |facts, survey| {
            let mut view = crate::view::members("demo", Groups::Plain, &survey.view, false);
            view.etcd = facts.view.etcd.clone().filter(|etcd| etcd.has_majority);
            for own in facts.servers.unwrap().clone() {
                let health = Health::of(&Facts { servers: Some(&[own].into()), ..Facts::of(&view, NOW) });
                lacking.retain(|code| health.all().all(|condition| condition.kind.code != *code));
            }
        });
    }
    assert!(lacking.is_empty(), "{lacking:?}");
}

#[test]
fn every_advised_command_is_accepted() {
    let mut commands = BTreeSet::new();
    for ([.., changes], groups) in rows().iter().flat_map(|row| [(row, Groups::Plain), (row, Groups::One(0))]) {
        // `list` has fewer facts, and so other advice.
        let healths =
            with_facts(changes, groups, |facts, _| [Health::of(facts), Health::of(&Facts::of(facts.view, NOW))]);
        for condition in healths.iter().flat_map(Health::all) {
            assert!(!condition.advice.is_empty(), "{condition:?}");
            commands.extend(condition.advice.iter().flat_map(|step| step.commands().to_vec()));
            // The advice for etcd is a text that ends with its command.
            let texts = condition.advice.iter().filter(|step| step.commands().is_empty()).map(ToString::to_string);
            for text in texts.map(|text| text.replace("my db", "demo")) {
                commands
                    .extend(text.find(": pgherdctl ").map(|at| text[at + 2..].split(' ').map(str::to_owned).collect()));
            }
        }
    }
    commands.retain(|words| words[0] == "pgherdctl");
    assert!(commands.len() > 80, "{commands:?}");
    commands.retain(|words| {
        let cli = Cli::read(&Vec::from_iter(words.iter().map(OsString::from)), Personality::Pgherdctl);
        !cli.is_ok_and(|cli| cli.command.check().is_ok())
    });
    assert!(commands.is_empty(), "{commands:?}");
}

#[test]
fn a_healthy_cluster_is_calm_also_while_a_member_copies() {
    with_facts("", Groups::Plain, |facts, _| {
        assert_eq!(Health::of(facts).all().next(), None);
        assert!(list(facts, Format::Pretty).contains("\nHealthy: 3 members, 22 MB, last backup 2 h ago.\n"));
    });
    let copies = "c.key={state: creating replica, role: uninitialized} & c.status={} & c.server=null";
    let severity = |changes: &str| with_facts(changes, Groups::Plain, |facts, _| Health::of(facts).severity());
    assert_eq!(severity(copies), Severity::Ok);
    assert_eq!(severity(&format!("{copies} & c.key.last_errors=[{{step: copy, message: x}}]")), Severity::Warning);
}

#[test]
fn a_default_that_only_one_site_has_written_is_no_difference() {
    let [.., row] = rows().into_iter().find(|[code, ..]| code == "SITE_SETTINGS_DIFFER").unwrap();
    let names_it = |seconds: u32| {
        let changes = format!("{row} & config.postgresql.parameters.archive_timeout={seconds}");
        with_facts(&changes, Groups::Plain, |facts, _| json!(Health::of(facts).all_findings()))
            .to_string()
            .contains("archive_timeout")
    };
    assert_eq!([60, 61].map(names_it), [false, true]);
}

#[test]
fn all_members_must_see_the_same_backups() {
    let (old, new) = (NOW - 3_600, NOW - 60);
    for (of_leader, of_replica, differs) in [
        (old, format!("{{last: {old}}}"), false),
        (new, format!("{{last: {old}}}"), false),
        (old, "null".to_owned(), false),
        (old, "{}".to_owned(), true),
        (old, "{last: 5}".to_owned(), true),
        (new, format!("{{last: {new}, problem: denied}}"), true),
    ] {
        let changes = format!("a.key.backup.last={of_leader} & b.server.repository={of_replica}");
        let is_raised = |facts: &Facts<'_>| Health::of(facts).all().any(|it| it.kind.code == "REPOSITORIES_DIFFER");
        assert_eq!(with_facts(&changes, Groups::Plain, |facts, _| is_raised(facts)), differs, "{changes}");
    }
}

#[test]
fn without_a_leader_no_standby_is_missed_as_synchronous() {
    let idle = "config.synchronous_mode=true & b.key.replication_state=null & c.key.replication_state=null";
    let is_raised = |facts: &Facts<'_>| Health::of(facts).all().any(|it| it.kind.code == "FEW_SYNC_CANDIDATES");
    for (leader, expected) in [("a", true), ("null", false)] {
        let changes = format!("{idle} & leader={leader}");
        assert_eq!(with_facts(&changes, Groups::Plain, |facts, _| is_raised(facts)), expected, "{changes}");
    }
}

#[test]
fn a_lost_host_has_one_step() {
    let next = with_facts("c=null & etcd=VVv", Groups::Plain, |facts, survey| {
        explain_facts(facts, survey, &Question::Leader).next
    });
    assert!(
        matches!(&next[..], [start, forget] if start.starts_with("on c: ") && forget.contains("forget")),
        "{next:?}"
    );
}

#[test]
fn the_root_cause_comes_first_and_a_way_out_follows_its_step() {
    let changes = "config.synchronous_mode=true & config.synchronous_mode_strict=true & a.key.pending_restart=true & \
                   a.server.barred_roles=[rep] & b.key.replication_state=null & c.key.replication_state=null";
    let explanation =
        with_facts(changes, Groups::Plain, |facts, survey| explain_facts(facts, survey, &Question::Leader));
    let chain = Vec::from_iter(explanation.conditions.iter().map(|it| (it.code, it.caused_by)));
    assert_eq!(chain[..2], [("ROLE_BARRED", None), ("REPLICA_NOT_STREAMING", Some("ROLE_BARRED"))]);
    assert_eq!(chain.last(), Some(&("RESTART_PENDING", None)));
    assert!(explanation.answer.contains("commits wait") && explanation.reasons[0].contains("has expired"));
    assert!(explanation.next[0].contains("VALID UNTIL") && explanation.next.last().unwrap().ends_with("strict=false"));
}
