//! The guide's page of all metrics. It is read from the responses of example members that have every metric.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::Instant;

use super::{code_list, table_head, table_row};
use crate::metrics;
use crate::rest_backend::{FailoverForecast, FileStatus, LiveStatus, NodeFacts, RaisedCondition};
use crate::status::StatusSnapshot;
use pgherd_cluster::backup::{Backup, BackupKind, BackupState, BackupSummary};
use pgherd_cluster::{Archiving, Lsn, MemberReport, Role, Tags, WaitCause};

const INTRODUCTION: &str = "\
# All metrics

Every metric that `GET /metrics` can contain. This page is generated from the program.
[Monitoring](../monitoring.md) is the introduction.

Names that begin with `patroni_` are the same as Patroni's. If the meaning of a metric is a statement, its value is 1
while that is true, and otherwise 0. WAL positions are in bytes.
";

/// Returns the page.
pub(super) fn page() -> String {
    let causes = format!("Why commits wait: {}.", code_list(WaitCause::ALL.map(|(_, name)| name)));
    let mut page = INTRODUCTION.to_owned() + &table_head(&["Label", "Value"]);
    page += &table_row(&["`scope`", "The name of the cluster."]);
    page += &table_row(&["`name`", "The name of the member."]);
    page += &table_row(&["`cause`", &causes]);
    page += &table_row(&["`setting`", "The setting that names a certificate, such as `restapi.certfile`."]);
    page += &table_row(&["`fault`", "What fails: `server`, `agent` or `host`."]);
    page += &table_row(&["`code`, `severity`", "Those of [a condition](conditions.md)."]);
    page += &table_row(&["`group`, `member`", "The Citus group and the member that have a condition; may be empty."]);
    let mut listed = BTreeSet::new();
    for (title, about, response) in examples() {
        page += &format!("\n## {title}\n\n{about}\n");
        page += &table_head(&["Metric", "Type", "Labels", "Meaning"]);
        for metric in parse(&response).into_iter().filter(|metric| listed.insert(metric.name.to_owned())) {
            let name = format!("`{}`", metric.name);
            page += &table_row(&[&name, metric.kind, &code_list(metric.labels), &metric.help]);
        }
    }
    page
}

/// Returns the sections: title, introduction, and a response with their metrics. A metric belongs to the first section
/// that has it.
fn examples() -> [(&'static str, &'static str, String); 8] {
    let render = |facts: &NodeFacts, live: Option<&LiveStatus>| {
        metrics::render(&StatusSnapshot { facts, live, view: None, dynamic: &facts.dynamic })
    };
    let plain = plain_facts();
    let live = LiveStatus { server_version: 180_000, ..LiveStatus::default() };
    let certificates = [("restapi.certfile".to_owned(), 1)].into();
    let certified =
        NodeFacts { files: Arc::new(FileStatus { certificates, ..FileStatus::default() }), ..plain_facts() };
    let reporting = NodeFacts { report: full_report(), ..plain_facts() };
    let forecast = FailoverForecast { candidates: 1, seconds: vec![("server", 1.0)] };
    let raised = RaisedCondition { code: "NO_LEADER", severity: "critical", group: None, member: None };
    [
        ("Every member", "These metrics are always present.", render(&plain, None) + &metrics::balancers(&plain, 1)),
        ("Conditions", "Present while the member reaches the DCS.", metrics::conditions(&plain, &[raised])),
        ("Replication", "Present while PostgreSQL answers.", render(&plain, Some(&live))),
        ("Certificates", "Present if the configuration names certificates.", render(&certified, None)),
        ("WAL archiving", "Present if the server archives. Unknown values are left out.", render(&reporting, None)),
        (
            "Forecast",
            "Present on the leader. A fault is left out if its duration is unknown, or if an operator must act.",
            metrics::forecast(&plain, &forecast),
        ),
        (
            "Backups",
            "Present on the leader, if backups are configured. Unknown values are left out.",
            metrics::backups(&reporting, &full_backup_state()),
        ),
        (
            "Fleets",
            "Present in [a fleet](../fleet_details.md#health-checks) while PostgreSQL answers.",
            metrics::fleet(&plain, 1.0),
        ),
    ]
}

/// The facts of a member that has nothing optional.
fn plain_facts() -> NodeFacts {
    NodeFacts {
        name: "node1".into(),
        scope: "demo".to_owned(),
        site: None,
        role: Role::Primary,
        state: None,
        holds_lock: true,
        dynamic: Arc::default(),
        tags: Tags::default(),
        next_cycle: Instant::now(),
        scheduled_restart: None,
        pending_restart: BTreeMap::new(),
        watchdog_failed: false,
        report: MemberReport::default(),
        stopped_subscriptions: 0,
        is_unable: false,
        log_queue: (0, 0),
        last_decision: (0, String::new()),
        advice: None,
        refusal: None,
        absent: BTreeMap::new(),
        wal_on_disk: None,
        dcs_last_seen: 0,
        is_failsafe_active: false,
        failsafe: None,
        system_id: None,
        files: Arc::default(),
    }
}

/// The end of the example's backup, and the time of everything else.
const TIME: i64 = 2;

fn full_report() -> MemberReport {
    let time = Some(TIME);
    let archiving = Archiving {
        last_archived: time,
        last_failed: time,
        ready_since: time,
        wal_bytes: Some(1),
        free_bytes: Some(1),
        full_in_seconds: Some(1),
        ..Archiving::default()
    };
    let backup = BackupSummary { last: time, oldest: time, tested: time, ..BackupSummary::default() };
    MemberReport { archiving: Some(archiving), backup: Some(backup), ..MemberReport::default() }
}

fn full_backup_state() -> BackupState {
    let backup = Backup {
        name: String::new(),
        kind: BackupKind::Full,
        started: TIME - 1,
        ended: TIME,
        size_bytes: 1,
        stored_bytes: 1,
        wal: (String::new(), String::new()),
        end_lsn: Lsn::ZERO,
        system_id: None,
        is_damaged: false,
        needs: Vec::new(),
        points: Vec::new(),
        drill: None,
        read_from: None,
    };
    BackupState { backups: Some(vec![backup]), last_failure: Some(TIME), ..BackupState::default() }
}

/// What a response says about a metric.
struct MetricText<'a> {
    name: &'a str,
    kind: &'a str,
    labels: Vec<&'a str>,
    help: String,
}

fn parse(response: &str) -> Vec<MetricText<'_>> {
    response.split("# HELP ").filter_map(parse_metric).collect()
}

/// Reads the text from the name in a line `# HELP` up to the next such line.
fn parse_metric(text: &str) -> Option<MetricText<'_>> {
    let (name, rest) = text.split_once(' ')?;
    let (help, rest) = rest.split_once("\n# TYPE ")?;
    let (type_line, series) = rest.split_once('\n')?;
    let labels = series.split(['{', '}']).nth(1)?.split(',').filter_map(|pair| pair.split('=').next()).collect();
    Some(MetricText { name, kind: type_line.split_once(' ')?.1, labels, help: help.replace("\n# ", " ") })
}
