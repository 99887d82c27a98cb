use std::collections::BTreeSet;

use super::*;
use crate::fake::{leader_facts, leader_forecast, primary_live, view};
use pgherd_cluster::MemberReport;
use pgherd_cluster::backup::{Backup, BackupKind, BackupSummary, RunningWork};
use pgherd_cluster::fixtures::backup;

/// The names of metrics in a text.
fn names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("patroni_") || word.starts_with("pgherd_")).collect()
}

#[test]
fn unknown_values_of_the_archive_are_absent() {
    let page = |archiving| {
        let facts = NodeFacts { report: MemberReport { archiving, ..MemberReport::default() }, ..leader_facts() };
        render(&StatusSnapshot { facts: &facts, live: None, view: None, dynamic: &facts.dynamic })
    };
    assert!(!page(None).contains("pgherd_archive_"));
    let known = page(Some(Archiving::default()));
    assert!(known.contains("pgherd_archive_ready_segments{"), "{known}");
    assert!(!known.contains("pgherd_archive_last_") && !known.contains("pgherd_wal_"), "{known}");
}

#[test]
fn unknown_values_of_the_backups_are_absent() {
    let values = |facts: &NodeFacts, state: &BackupState| {
        let page = backups(facts, state).replace("{scope=\"demo\",name=\"pg1\"}", "");
        page.lines().filter_map(|line| line.strip_prefix("pgherd_backup_")).collect::<Vec<_>>().join(", ")
    };
    let mut facts = leader_facts();
    assert_eq!(values(&facts, &BackupState::default()), "", "another member leads");
    facts.report.backup = Some(BackupSummary::default());
    assert_eq!(values(&facts, &BackupState::default()), "alarm 0, failures_in_row 0, running 0");

    let work = BackupWork::Create(BackupKind::Full);
    let last = Backup { size_bytes: 5, ..backup(BackupKind::Full, 2_000) };
    let state = BackupState {
        backups: Some(vec![backup(BackupKind::Full, 1_000), last]),
        running: Some(RunningWork { work, since: 2_100, phase: None, copying: None }),
        last_failure: Some(1_500),
        ..BackupState::default()
    };
    facts.report.backup = Some(state.summary(2_100, 1_000, None));
    let expected = "alarm 0, failures_in_row 0, running 1, last_success_timestamp_seconds 2000, \
                    last_failure_timestamp_seconds 1500, duration_seconds 10, size_bytes 5, \
                    window_start_timestamp_seconds 1000";
    assert_eq!(values(&facts, &state), expected);
    // Not every engine reports the size.
    let state = BackupState { backups: Some(vec![backup(BackupKind::Full, 2_000)]), ..state };
    assert!(!values(&facts, &state).contains("size_bytes"));
}

#[test]
fn alert_rules_and_dashboard_use_existing_metrics() {
    let mut facts = leader_facts();
    let some = Some(1);
    facts.report.archiving = Some(Archiving {
        last_archived: some,
        last_failed: some,
        ready_since: some,
        wal_bytes: Some(1),
        free_bytes: Some(1),
        full_in_seconds: Some(1),
        ..Archiving::default()
    });
    facts.report.backup = Some(BackupSummary { last: some, tested: some, ..BackupSummary::default() });
    let certificates = [("restapi.certfile".to_owned(), 1)].into();
    facts.files = std::sync::Arc::new(FileStatus { certificates, ..FileStatus::default() });
    let (live, view) = (primary_live(), view());
    let snapshot = StatusSnapshot { facts: &facts, live: Some(&live), view: Some(&view), dynamic: &facts.dynamic };
    let page = render(&snapshot) + &forecast(&facts, &leader_forecast()) + &backups(&facts, &BackupState::default());
    let raised = RaisedCondition { code: "NO_LEADER", severity: "critical", group: None, member: None };
    let page = page + &conditions(&facts, &[raised]) + &balancers(&facts, 0);
    let known = names(&page);
    for (file, text) in [
        ("alerts.yml", include_str!("../../../deploy/monitoring/alerts.yml")),
        ("dashboard.json", include_str!("../../../deploy/monitoring/dashboard.json")),
    ] {
        let used = names(text);
        assert!(used.len() > 10, "{file}: {used:?}");
        let unknown: Vec<_> = used.difference(&known).collect();
        assert!(unknown.is_empty(), "{file} uses metrics that no member has: {unknown:?}");
    }
}
