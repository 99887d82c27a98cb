//! `GET /metrics`: the member's status in Prometheus's text format.

use std::fmt::{Display, Write as _};
use std::sync::LazyLock;
use std::time::Duration;

use pgherd_cluster::COMPATIBLE_VERSION;
use pgherd_cluster::backup::{BackupState, BackupWork};
use pgherd_cluster::{Archiving, MemberReport, PostgresState, Role, WaitCause};
use pgherd_config::SynchronousMode;

use super::rest_backend::{FailoverForecast, FileStatus, NodeFacts, RaisedCondition};
use super::status::StatusSnapshot;
use super::timestamp::Timestamp;

/// Content type of the response.
pub(super) const CONTENT_TYPE: &str = "text/plain";

/// Patroni's version as a number with two digits for each part.
static VERSION: LazyLock<String> =
    LazyLock::new(|| COMPATIBLE_VERSION.split('.').map(|part| format!("{part:0>2}")).collect());

/// The help text of `patroni_postgres_state`.
static STATE_HELP: LazyLock<String> = LazyLock::new(|| {
    let values = PostgresState::ALL.map(|state| format!("{}={}", state.number(), state_name(state)));
    format!("What PostgreSQL does, -1 when unknown.\n# Values: {}", values.join(", "))
});

struct Page {
    labels: String,
    text: String,
}

impl Page {
    fn new(facts: &NodeFacts, capacity: usize) -> Self {
        let labels = format!("{{scope=\"{}\",name=\"{}\"}}", label(&facts.scope), label(&facts.name));
        Self { labels, text: String::with_capacity(capacity) }
    }

    /// Adds a metric with one series for each value of a label.
    fn series_by<'a, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        by: &str,
        values: impl IntoIterator<Item = (&'a str, V)>,
    ) {
        let labels = self.labels.trim_end_matches('}').to_owned();
        for (index, (value, number)) in values.into_iter().enumerate() {
            if index == 0 {
                let _ = write!(self.text, "# HELP {name} {help}\n# TYPE {name} gauge\n");
            }
            let _ = writeln!(self.text, "{name}{labels},{by}=\"{}\"}} {number}", label(value));
        }
    }

    fn metric(&mut self, kind: &str, name: &str, help: &str, value: impl Display) {
        self.add(kind, ["patroni_", name], help, &value);
    }

    fn series(&mut self, kind: &str, name: &str, help: &str, value: impl Display) {
        self.add(kind, ["", name], help, &value);
    }

    fn add(&mut self, kind: &str, [prefix, name]: [&str; 2], help: &str, value: &dyn Display) {
        let head = ["# HELP ", prefix, name, " ", help, "\n# TYPE ", prefix, name, " ", kind, "\n", prefix, name];
        self.text.extend(head.into_iter().chain([self.labels.as_str()]));
        // Writing to a String cannot fail.
        let _ = writeln!(self.text, " {value}");
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.metric("gauge", name, help, value);
    }

    fn flag(&mut self, name: &str, help: &str, is_set: bool) {
        self.gauge(name, help, u8::from(is_set));
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.metric("counter", name, help, value);
    }
}

/// Returns the whole page.
pub(super) fn render(snapshot: &StatusSnapshot<'_>) -> String {
    let mut page = Page::new(snapshot.facts, 8192);
    server(&mut page, snapshot);
    cluster(&mut page, snapshot);
    pgherd_metrics(&mut page, snapshot);
    page.text
}

/// Returns the metrics of a leader's forecast. They follow those of [`render`].
pub(super) fn forecast(facts: &NodeFacts, forecast: &FailoverForecast) -> String {
    let mut page = Page::new(facts, 1024);
    let help = "How many members could take over if this leader were lost now.";
    page.series("gauge", "pgherd_failover_candidates", help, forecast.candidates);
    let help = "Expected seconds without writes if this leader's server, agent or host failed now.";
    page.series_by("pgherd_forecast_seconds", help, "fault", forecast.seconds.iter().copied());
    page.text
}

/// Returns the number of load balancers as a metric. It follows those of [`render`].
pub(super) fn balancers(facts: &NodeFacts, count: usize) -> String {
    let mut page = Page::new(facts, 256);
    page.series(
        "gauge",
        "pgherd_load_balancers",
        "How many load balancers keep checking this member for writes.",
        count,
    );
    page.text
}

/// Returns the metrics of the cluster's conditions. They follow those of [`render`].
pub(super) fn conditions(facts: &NodeFacts, conditions: &[RaisedCondition]) -> String {
    let mut page = Page::new(facts, 512);
    page.series("gauge", "pgherd_conditions", "How many conditions this member sees in the cluster.", conditions.len());
    if !conditions.is_empty() {
        page.text += "# HELP pgherd_condition The cluster has this condition.\n# TYPE pgherd_condition gauge\n";
    }
    for RaisedCondition { code, severity, group, member } in conditions {
        let (group, member) =
            (group.map(|it| it.to_string()).unwrap_or_default(), label(member.as_deref().unwrap_or_default()));
        let own = format!(r#"code="{code}",severity="{severity}",group="{group}",member="{member}""#);
        let _ = writeln!(page.text, "pgherd_condition{},{own}}} 1", page.labels.trim_end_matches('}'));
    }
    page.text
}

/// Returns the metrics of a fleet's member. They follow those of [`render`].
pub(super) fn fleet(facts: &NodeFacts, read_load: f64) -> String {
    let mut page = Page::new(facts, 256);
    page.series("gauge", "pgherd_read_load", "Running statements of clients per processor.", read_load);
    page.text
}

/// Returns the metrics of the backups, which the leader makes. They follow those of [`render`]. Unknown values are left
/// out.
pub(super) fn backups(facts: &NodeFacts, state: &BackupState) -> String {
    let Some(summary) = &facts.report.backup else { return String::new() };
    let mut page = Page::new(facts, 2048);
    let help = "The newest backup is too old, damaged or missing, its test failed, or the repository is damaged.";
    page.series("gauge", "pgherd_backup_alarm", help, u8::from(summary.alarm.is_some()));
    let help = "Backups that failed since the last success.";
    page.series("gauge", "pgherd_backup_failures_in_row", help, summary.failures);
    let is_running = state.running.is_some_and(|running| matches!(running.work, BackupWork::Create(_)));
    page.series("gauge", "pgherd_backup_running", "A backup is being made.", u8::from(is_running));
    let last = state.backups.iter().flatten().find(|backup| Some(backup.ended) == summary.last);
    for (name, help, value) in [
        (
            "last_success_timestamp_seconds",
            "When the newest backup was complete, seconds since the epoch.",
            summary.last,
        ),
        ("last_failure_timestamp_seconds", "When a backup last failed, seconds since the epoch.", state.last_failure),
        (
            "last_test_timestamp_seconds",
            "When a backup was last restored and read with success, seconds since the epoch.",
            summary.tested,
        ),
        ("duration_seconds", "How long the newest backup took.", last.map(|last| last.ended - last.started)),
        (
            "size_bytes",
            "Size of the cluster in the newest backup.",
            last.and_then(|last| i64::try_from(last.size_bytes).ok()).filter(|size| *size > 0),
        ),
        (
            "window_start_timestamp_seconds",
            "The earliest moment to which the cluster can be restored, seconds since the epoch.",
            summary.oldest,
        ),
    ] {
        // The operator's commands may report neither the start nor the size of a backup.
        if let Some(value) = value.filter(|value| *value > 0) {
            page.series("gauge", &format!("pgherd_backup_{name}"), help, value);
        }
    }
    page.text
}

fn label(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

fn seconds(text: Option<&str>) -> String {
    match text.and_then(|text| Timestamp::parse(text).ok()) {
        Some(timestamp) => format!("{:?}", timestamp.epoch_seconds()),
        None => "0".to_owned(),
    }
}

fn server(page: &mut Page, snapshot: &StatusSnapshot<'_>) {
    let (live, role) = (snapshot.live, snapshot.role());
    let standby = live.filter(|live| live.in_recovery);
    page.gauge("version", "Version of Patroni that this agent is compatible with.", &*VERSION);
    page.flag("postgres_running", "PostgreSQL runs.", snapshot.state() == PostgresState::Running.as_str());
    let started = seconds(live.and_then(|live| live.postmaster_start_time.as_deref()));
    page.gauge("postmaster_start_time", "When PostgreSQL was started, seconds since the epoch.", started);
    page.flag("primary", "PostgreSQL is a primary.", role == Role::Primary);
    let location = live.filter(|live| !live.in_recovery).map_or(0, |live| live.location.0);
    page.counter("xlog_location", "Flushed WAL position of a primary.", location);
    page.flag("standby_leader", "PostgreSQL leads a standby cluster.", role == Role::StandbyLeader);
    page.flag("replica", "PostgreSQL is a replica.", role == Role::Replica);
    page.flag("sync_standby", "It is a synchronous standby.", snapshot.is_synchronous(SynchronousMode::Priority));
    page.flag("quorum_standby", "It is a standby in the quorum.", snapshot.is_synchronous(SynchronousMode::Quorum));
    page.counter("xlog_received_location", "Received WAL position.", standby.map_or(0, |live| live.received.0));
    page.counter("xlog_replayed_location", "Replayed WAL position.", standby.map_or(0, |live| live.replayed.0));
    let replayed = seconds(standby.and_then(|live| live.replayed_timestamp.as_deref()));
    page.gauge(
        "xlog_replayed_timestamp",
        "Commit time of the last replayed transaction, seconds since the epoch.",
        replayed,
    );
    page.flag("xlog_paused", "Replay is paused.", standby.is_some_and(|live| live.is_replay_paused));
    if live.is_some_and(|live| live.server_version >= 90_600) {
        let state = snapshot.replication_state();
        page.flag("postgres_streaming", "The standby streams WAL.", state == Some("streaming"));
        page.flag(
            "postgres_in_archive_recovery",
            "The standby reads WAL from the archive.",
            state == Some("in archive recovery"),
        );
    }
    let version = live.map_or(0, |live| live.server_version);
    page.gauge("postgres_server_version", "Version of PostgreSQL, 0 when it does not run.", version);
}

fn cluster(page: &mut Page, snapshot: &StatusSnapshot<'_>) {
    let facts = snapshot.facts;
    page.flag("cluster_unlocked", "The cluster has no leader.", snapshot.is_unlocked());
    page.flag("failsafe_mode_is_active", "Failsafe mode is in effect.", facts.is_failsafe_active);
    page.flag("failsafe_mode_enabled", "Failsafe mode is configured.", snapshot.dynamic.failsafe_mode);
    let is_listed = facts.failsafe.as_ref().is_some_and(|members| members.contains_key(&facts.name));
    page.flag("failsafe_member", "This member is in the failsafe list.", is_listed);
    let timeline = snapshot.live.and_then(|live| live.timeline).map_or(0, |timeline| timeline.0);
    page.gauge("postgres_timeline", "Timeline of PostgreSQL, 0 when unknown.", timeline);
    page.gauge("dcs_last_seen", "Last successful contact with the DCS, seconds since the epoch.", facts.dcs_last_seen);
    page.flag("pending_restart", "A parameter waits for a restart.", !facts.pending_restart.is_empty());
    page.flag("is_paused", "The cluster is in maintenance mode.", snapshot.dynamic.pause);
    let number = PostgresState::ALL.iter().find(|state| state.as_str() == snapshot.state()).map(|state| state.number());
    let number = number.map_or("-1".to_owned(), |number| number.to_string());
    page.gauge("postgres_state", &STATE_HELP, number);
    page.gauge("failover_priority", "Preference in a failover, 0 is never.", facts.tags.failover_priority());
}

/// Adds metrics that Patroni does not have; their names begin with `pgherd_`.
fn pgherd_metrics(page: &mut Page, snapshot: &StatusSnapshot<'_>) {
    let since = snapshot.facts.report.connecting_since.unwrap_or(0);
    let help = "Since when a standby has waited for its upstream, seconds since the epoch, 0 when it does not.";
    page.series("gauge", "pgherd_connecting_since", help, since);
    let help = "Nothing would stop a primary whose agent dies, although the guard should.";
    page.series("gauge", "pgherd_guard_missing", help, u8::from(snapshot.facts.report.is_guard_missing));
    let help = "The running server does not accept its agent's new connections, and so probably no others.";
    page.series("gauge", "pgherd_refuses_connections", help, u8::from(snapshot.facts.report.turns_away.is_some()));
    let help = "Subscriptions of this primary that receive no changes: enabled ones, and those of links.";
    page.series("gauge", "pgherd_stopped_subscriptions", help, snapshot.facts.stopped_subscriptions);
    commits(page, &snapshot.facts.report);
    files(page, &snapshot.facts.files);
    if let Some(archiving) = &snapshot.facts.report.archiving {
        archive(page, archiving);
    }
}

/// Adds metrics of synchronous replication.
fn commits(page: &mut Page, report: &MemberReport) {
    let wait = report.commit_wait.as_ref();
    let help = "The commits of this primary wait for standbys that do not confirm them, by cause.";
    let causes = WaitCause::ALL.map(|(cause, name)| (name, u8::from(wait.is_some_and(|wait| wait.cause == cause))));
    page.series_by("pgherd_commits_wait", help, "cause", causes);
    let help = "Since when commits have waited for standbys, seconds since the epoch, 0 when they do not.";
    page.series("gauge", "pgherd_commits_wait_since", help, wait.map_or(0, |wait| wait.since));
    let help = "Members that do not count as synchronous standbys, because another WAL receiver uses their name.";
    page.series("gauge", "pgherd_namesakes", help, report.namesakes.len());
    let help = "The recovery_min_apply_delay of a standby.";
    let delay = Duration::from_millis(report.apply_delay_ms.unwrap_or(0));
    page.series("gauge", "pgherd_apply_delay_seconds", help, delay.as_secs_f64());
}

/// Adds metrics of the files that the configuration names.
fn files(page: &mut Page, status: &FileStatus) {
    let help = "Settings whose secret file cannot be used; the last secret stays in force.";
    page.series("gauge", "pgherd_unusable_secrets", help, status.unusable_secrets.len());
    let help = "When the certificate of a setting expires, seconds since the epoch.";
    let certificates = status.certificates.iter().map(|(setting, expiry)| (setting.as_str(), expiry));
    page.series_by("pgherd_certificate_expiry_timestamp_seconds", help, "setting", certificates);
}

/// Adds metrics of WAL archiving. Unknown values are left out, because 0 would be a valid value.
fn archive(page: &mut Page, archiving: &Archiving) {
    let help = "Attempts to archive that failed since the statistics were reset.";
    page.series("counter", "pgherd_archive_failures_total", help, archiving.failures);
    let help = "Attempts to archive that failed since the last success.";
    page.series("gauge", "pgherd_archive_failures_in_row", help, archiving.failures_in_row);
    let help = "Finished WAL segments that wait to be archived.";
    page.series("gauge", "pgherd_archive_ready_segments", help, archiving.ready_segments);
    let help =
        "Somebody has to look at the archive: segments have waited for a minute, or three attempts in a row failed.";
    page.series("gauge", "pgherd_archive_behind", help, u8::from(archiving.is_behind));
    let epoch_seconds = |time: Option<i64>| time.and_then(|seconds| u64::try_from(seconds).ok());
    for (name, help, value) in [
        (
            "archive_last_success_timestamp_seconds",
            "When a segment was last archived, seconds since the epoch.",
            epoch_seconds(archiving.last_archived),
        ),
        (
            "archive_last_failure_timestamp_seconds",
            "When an attempt to archive last failed, seconds since the epoch.",
            epoch_seconds(archiving.last_failed),
        ),
        (
            "archive_ready_since_timestamp_seconds",
            "Since when the oldest segment has waited to be archived, seconds since the epoch.",
            epoch_seconds(archiving.ready_since),
        ),
        ("wal_bytes", "Size of all segments in pg_wal.", archiving.wal_bytes),
        ("wal_free_bytes", "Free space on the file system of pg_wal.", archiving.free_bytes),
        (
            "wal_full_seconds",
            "In how many seconds the free space for pg_wal is used up if nothing is archived.",
            archiving.full_in_seconds,
        ),
    ] {
        if let Some(value) = value {
            page.series("gauge", &format!("pgherd_{name}"), help, value);
        }
    }
}

/// Returns the state's name in the metric's help text, which differs from the text in status documents.
fn state_name(state: PostgresState) -> &'static str {
    match state {
        PostgresState::Initdb => "initdb",
        PostgresState::InitdbFailed => "initdb_failed",
        PostgresState::CustomBootstrap => "custom_bootstrap",
        PostgresState::CustomBootstrapFailed => "custom_bootstrap_failed",
        PostgresState::CreatingReplica => "creating_replica",
        PostgresState::Running => "running",
        PostgresState::Starting => "starting",
        PostgresState::BootstrapStarting => "bootstrap_starting",
        PostgresState::StartFailed => "start_failed",
        PostgresState::Restarting => "restarting",
        PostgresState::RestartFailed => "restart_failed",
        PostgresState::Stopping => "stopping",
        PostgresState::Stopped => "stopped",
        PostgresState::StopFailed => "stop_failed",
        PostgresState::Crashed => "crashed",
    }
}

#[cfg(test)]
mod tests;
