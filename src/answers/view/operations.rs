//! The state of an operation. A long one has it in the record of its run. For the others, it is the outcome that the
//! command has reported; if that was interrupted or still runs, it follows from what the cluster shows. Pure.

use std::collections::BTreeMap;
use std::ops::Range;

use jiff::Timestamp;
use jiff::tz::TimeZone;

use pgherd_cluster::backup::{BackupState, BackupWork, EndedWork};
use pgherd_cluster::config_change::are_made;
use pgherd_cluster::event::timelines;
use pgherd_cluster::operations::EDIT_CONFIG;
use pgherd_cluster::operations::order::Order;
use pgherd_cluster::operations::running::{Run, RunResult, Runs};
use pgherd_cluster::{ClusterView, FailoverKey, MemberName, Operation, OperationResult, Operations, Role};

use super::{Groups, Mode, cause, in_state, is_expected, members};

/// A command without a report may need this long until the cluster shows its effect.
const START_MS: i64 = 10_000;

/// When the leader accepts or starts work in the backup repository, counted from the time at which the command recorded
/// its request. The leader may have to read the repository first, and the clocks of the hosts may differ a little.
const ACCEPTED_AFTER_MS: Range<i64> = -2_000..150_000;

const NOT_CONFIGURED: &str = "the configuration does not contain the change";

/// The state of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationState {
    /// It begins at a later time.
    Scheduled,
    /// It is not complete.
    Running,
    /// It was successful.
    Done,
    /// It was refused or has failed.
    Failed,
    /// An operator has cancelled it.
    Cancelled,
    /// Its command was interrupted, and its effect cannot be seen in the cluster.
    Unreported,
}

impl OperationState {
    /// The state in documents and tables.
    pub fn word(self) -> &'static str {
        match self {
            Self::Scheduled => "scheduled",
            Self::Running => "running",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
            Self::Unreported => "unreported",
        }
    }

    /// Whether the state can still change.
    pub fn is_open(self) -> bool {
        matches!(self, Self::Scheduled | Self::Running)
    }
}

/// The state of an operation, and a sentence about it without a full stop.
pub type OperationStatus = (OperationState, String);

/// Who has requested the present maintenance mode, when and why: `2026-12-22 01:24 by ann@host: new kernel`. `None`:
/// that is not recorded, for example because `patronictl` was used.
pub fn pause_origin(operations: &Operations, zone: &TimeZone) -> Option<String> {
    let is_change = |operation: &&Operation| {
        let has_failed = operation.outcome.as_ref().is_some_and(|outcome| outcome.result == OperationResult::Failed);
        matches!(operation.command.as_str(), "pause" | "resume") && !has_failed
    };
    let last = operations.iter().rfind(is_change).filter(|operation| operation.command == "pause")?;
    let at = Timestamp::from_millisecond(last.at_ms).ok()?.to_zoned_datetime(zone.clone());
    Some(format!("{} {}", at.strftime("%Y-%m-%d %H:%M"), cause(last)?.strip_prefix("pause ")?))
}

/// The request of this operation in the key `failover`, if it is still there.
pub fn pending_request<'a>(operation: &Operation, view: &'a ClusterView) -> Option<&'a FailoverKey> {
    let request =
        view.failover_request().filter(|_| matches!(operation.command.as_str(), "switchover" | "failover"))?;
    let is_same = request.candidate.as_ref() == operation.members.first()
        && request.leader.as_ref().is_none_or(|leader| operation.leader.as_ref() == Some(leader))
        && request.scheduled_at.is_some() == operation.scheduled_at.is_some();
    is_same.then_some(request)
}

/// What members report about the work that operations have requested, as far as they answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberReports {
    /// When the PostgreSQL of each member was started, in milliseconds since the epoch.
    pub started_ms: BTreeMap<MemberName, i64>,
    /// The work in the backup repository, by the member that does it.
    pub backups: BTreeMap<MemberName, BackupState>,
    /// The long operations.
    pub runs: Runs,
}

/// All operations, oldest first: also the runs that no command has recorded, and with the steps of their runs.
pub fn with_runs(operations: &Operations, runs: &Runs) -> Vec<Operation> {
    let mut all: Vec<Operation> = operations.iter().cloned().collect();
    for run in runs.iter() {
        for id in std::iter::once(&run.id).chain(&run.also_serves).filter(|id| operations.get(id).is_none()) {
            let place = all.iter().rposition(|other| other.at_ms <= run.at_ms).map_or(0, |before| before + 1);
            all.insert(place, Operation { id: id.clone(), ..run.as_operation() });
        }
        let steps = run.steps.iter().map(|step| format!("{:.1} s: {}", step.after_ms as f64 / 1000.0, step.text));
        for operation in all.iter_mut().filter(|operation| run.serves(&operation.id) && operation.steps.is_empty()) {
            operation.steps = steps.clone().collect();
        }
    }
    all
}

fn run_status(run: &Run, now_ms: i64) -> OperationStatus {
    let outcome = match (&run.outcome, &run.owner) {
        (Some(outcome), _) => outcome.clone(),
        (None, _) if !run.seems_silent(now_ms) => return (OperationState::Running, run.activity.clone()),
        (None, None) => run.abandoned(),
        (None, Some(owner)) => {
            let last = if run.activity.is_empty() { "accepted" } else { &run.activity };
            let text = format!("{owner} is silent (last: {last}); its next agent or the next leader finds the outcome");
            let is_upgrade = matches!(run.order(), Some(Order::Upgrade(order)) if !order.rehearse);
            let way_out = if is_upgrade { "; if its host is lost and nobody leads: `upgrade --back`" } else { "" };
            return (OperationState::Unreported, text + way_out);
        }
    };
    let state = match outcome.result {
        RunResult::Done => OperationState::Done,
        RunResult::Failed | RunResult::Partly => OperationState::Failed,
        RunResult::Cancelled => OperationState::Cancelled,
        RunResult::Unknown => OperationState::Unreported,
    };
    let text = if outcome.is_plain_cancellation() { outcome.message.clone() } else { outcome.text() };
    (state, outcome.next.map_or(text.clone(), |next| format!("{text}; next: {next}")))
}

/// Finds the state. `now_ms`: the current time, in milliseconds since the epoch.
pub fn operation_status(
    operation: &Operation,
    view: &ClusterView,
    reports: &MemberReports,
    now_ms: i64,
) -> OperationStatus {
    // The command may have found more than its run, such as a replica's obstacle to an upgrade.
    let has_failed = operation.outcome.as_ref().is_some_and(|outcome| outcome.result == OperationResult::Failed);
    let recorded = reports.runs.get(&operation.id).map(|run| run_status(run, now_ms));
    if let Some(status) = recorded.filter(|(state, _)| !(has_failed && *state == OperationState::Done)) {
        return status;
    }
    if let Some(outcome) = &operation.outcome {
        let state = match outcome.result {
            OperationResult::Done => OperationState::Done,
            OperationResult::Failed => OperationState::Failed,
            OperationResult::Cancelled => OperationState::Cancelled,
        };
        return (state, outcome.message.clone().unwrap_or_default());
    }
    if let Some(change) = &operation.leader_change {
        return (OperationState::Done, format!("{} leads on timeline {}", change.to, change.timeline));
    }
    let is_new = now_ms.saturating_sub(operation.at_ms) < START_MS;
    let unreported = || (OperationState::Unreported, "its command has not reported an outcome".to_owned());
    match visible_status(operation, view, reports).unwrap_or_else(unreported) {
        (OperationState::Failed | OperationState::Unreported, text) if is_new => (OperationState::Running, text),
        status => status,
    }
}

/// The state that follows from the cluster: failed if the effect is missing. `None`: nothing shows the effect, as for
/// `reload` and `rotate`, or something later may have caused or hidden it.
fn visible_status(operation: &Operation, view: &ClusterView, reports: &MemberReports) -> Option<OperationStatus> {
    match operation.command.as_str() {
        "switchover" | "failover" => Some(handover_status(operation, view)),
        "pause" | "resume" => {
            let is_paused = Mode::of(view.config_document()).is_paused;
            let text = if is_paused { "the cluster is paused" } else { "the cluster is not paused" };
            Some(done_if(is_paused == (operation.command == "pause"), text))
        }
        "demote-cluster" | "promote-cluster" => Some(conversion_status(operation, view)),
        EDIT_CONFIG => Some(match are_made(operation.config.as_ref()?, view.config_document()?)? {
            true => done_if(true, "the configuration contains the change"),
            false => done_if(false, NOT_CONFIGURED),
        }),
        "restart" | "reinit" => restart_status(operation, view, &reports.started_ms),
        "leave" | "forget" => {
            let is_left = |name: &MemberName| view.member(name).is_some() || is_expected(view, name);
            Some(match operation.members.iter().find(|name| is_left(name)) {
                Some(name) => done_if(false, &format!("the cluster still knows {name}")),
                None => done_if(true, "nothing is left of it in the cluster"),
            })
        }
        "flush" => flush_status(operation, view, &reports.started_ms),
        _ => backup_status(operation, reports.backups.get(operation.leader.as_ref()?)?),
    }
}

fn done_if(is_done: bool, text: &str) -> OperationStatus {
    (if is_done { OperationState::Done } else { OperationState::Failed }, text.to_owned())
}

fn handover_status(operation: &Operation, view: &ClusterView) -> OperationStatus {
    let running = |text: &str| (OperationState::Running, text.to_owned());
    match (pending_request(operation, view), view.leader_name()) {
        (Some(FailoverKey { scheduled_at: Some(at), .. }), _) => (OperationState::Scheduled, format!("for {at}")),
        (Some(_), _) => running("the members have not acted on the request yet"),
        (None, None) => running("there is no leader yet"),
        (None, Some(_)) if is_without_effect(operation, view) => {
            done_if(false, "the leader changed only later, for another reason")
        }
        (None, Some(leader)) if operation.leader.as_ref() != Some(leader) => done_if(true, &format!("{leader} leads")),
        (None, Some(leader)) => done_if(false, &format!("{leader} leads as before, and the request is gone")),
    }
}

/// Whether the leader changed after this request, but too late to belong to it.
fn is_without_effect(operation: &Operation, view: &ClusterView) -> bool {
    let changes = timelines(view);
    changes.iter().any(|began| began.at_ms > operation.at_ms)
        && !changes.iter().any(|began| operation.may_have_caused(began.at_ms))
}

/// The state of `demote-cluster` and `promote-cluster`: first the configuration changes, then the role of the leader.
fn conversion_status(operation: &Operation, view: &ClusterView) -> OperationStatus {
    let is_demotion = operation.command == "demote-cluster";
    let (role, kind) = if is_demotion { (Role::StandbyLeader, "standby") } else { (Role::Primary, "standalone") };
    let leader = view.leader_member().filter(|leader| leader.role() == Some(role) && leader.is_running());
    match leader {
        _ if Mode::of(view.config_document()).is_standby_cluster != is_demotion => done_if(false, NOT_CONFIGURED),
        Some(leader) => done_if(true, &format!("{} leads a {kind} cluster", leader.name)),
        None => (OperationState::Running, format!("there is no running leader of a {kind} cluster yet")),
    }
}

fn is_restart_scheduled(operation: &Operation, view: &ClusterView) -> bool {
    let is_waiting =
        |name: &MemberName| view.member(name).is_some_and(|member| member.data.contains_key("scheduled_restart"));
    operation.members.iter().any(is_waiting)
}

fn restart_status(
    operation: &Operation,
    view: &ClusterView,
    started_ms: &BTreeMap<MemberName, i64>,
) -> Option<OperationStatus> {
    if let (Some(at), true) = (&operation.scheduled_at, is_restart_scheduled(operation, view)) {
        return Some((OperationState::Scheduled, format!("for {at}")));
    }
    let shown = members("", Groups::Plain, view, false);
    let idle: Vec<String> = operation
        .members
        .iter()
        .filter_map(|name| shown.rows().find(|row| *row.name == **name))
        .filter(|row| !matches!(row.state.as_str(), "running" | "streaming" | "in archive recovery"))
        .map(|row| in_state(&row.name, &row.state))
        .collect();
    if !idle.is_empty() {
        return Some((OperationState::Running, idle.join(", ")));
    }
    let started: Option<Vec<i64>> = operation.members.iter().map(|name| started_ms.get(name).copied()).collect();
    Some(match started?.iter().all(|at| *at >= operation.at_ms) {
        true => done_if(true, ""),
        false => done_if(false, "not every member was restarted since"),
    })
}

/// The state of `flush`. `None`: nothing is scheduled any more, but the switchover or restart may have taken place.
fn flush_status(
    operation: &Operation,
    view: &ClusterView,
    started_ms: &BTreeMap<MemberName, i64>,
) -> Option<OperationStatus> {
    // A switchover concerns the cluster, so its cancellation names no members.
    let (is_scheduled, may_have_begun) = match operation.members.is_empty() {
        true => (
            view.failover_request().is_some_and(|request| request.scheduled_at.is_some()),
            timelines(view).iter().any(|began| began.at_ms > operation.at_ms),
        ),
        false => {
            let is_older = |name: &MemberName| started_ms.get(name).is_some_and(|at| *at < operation.at_ms);
            (is_restart_scheduled(operation, view), !operation.members.iter().all(is_older))
        }
    };
    match (is_scheduled, may_have_begun) {
        (true, _) => Some(done_if(false, "it is still scheduled")),
        (false, false) => Some(done_if(true, "nothing is scheduled any more")),
        (false, true) => None,
    }
}

/// Whether this command asks the leader for work in the backup repository.
pub fn is_backup_work(command: &str) -> bool {
    matches!(command, "restore" | "recover") || command.starts_with("backup ")
}

/// The state of such work at an agent of an earlier version, which records no runs. `None`: it does not know of it.
fn backup_status(operation: &Operation, backups: &BackupState) -> Option<OperationStatus> {
    let word = if operation.command == "recover" { "drill" } else { operation.command.trim_start_matches("backup ") };
    let is_requested = |work: BackupWork, at_ms: i64| {
        let is_same = if let BackupWork::Create(_) = work { word == "create" } else { word == work.as_str() };
        is_same && ACCEPTED_AFTER_MS.contains(&at_ms.saturating_sub(operation.at_ms))
    };
    let accepted_ms = |ended: &EndedWork| Some(ended.request?.accepted_ms.cast_signed());
    let mut ended = backups.earlier.iter().chain(&backups.ended);
    if let Some(ended) = ended.find(|ended| accepted_ms(ended).is_some_and(|at_ms| is_requested(ended.work, at_ms))) {
        return Some(done_if(ended.problem.is_none(), ended.problem.as_deref().unwrap_or_default()));
    }
    let running = backups.running.filter(|it| is_requested(it.work, it.since.saturating_mul(1_000)))?;
    let text = running.phase.map_or_else(|| running.work.description(), |phase| phase.description());
    Some((OperationState::Running, text.to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use pgherd_cluster::backup::{BackupKind, BackupRequestId, RunningWork};
    use pgherd_cluster::builder::ClusterBuilder;
    use pgherd_cluster::{History, OperationOutcome, SettingChange};

    fn operation(command: &str, members: &[&str]) -> Operation {
        Operation {
            command: command.to_owned(),
            leader: Some("a".into()),
            members: members.iter().map(|name| MemberName::from(*name)).collect(),
            ..Operation::default()
        }
    }

    /// The state one minute later.
    fn word(operation: &Operation, cluster: ClusterBuilder, started_ms: &[(&str, i64)]) -> &'static str {
        let started_ms = started_ms.iter().map(|(name, at)| (MemberName::from(*name), *at)).collect();
        let reports = MemberReports { started_ms, ..MemberReports::default() };
        operation_status(operation, &cluster.build(), &reports, 60_000).0.word()
    }

    fn cluster() -> ClusterBuilder {
        ClusterBuilder::new(&["a", "b", "c"])
    }

    #[test]
    fn an_interrupted_handover_is_resolved_from_the_leader_and_the_request() {
        let switch = operation("switchover", &["b"]);
        let requested = || cluster().failover(Some("a"), Some("b"));
        assert_eq!(word(&switch, requested(), &[]), "running");
        assert_eq!(word(&switch, cluster().unlocked(), &[]), "running");
        assert_eq!(word(&switch, cluster().leader("b"), &[]), "done");
        assert_eq!(word(&switch, cluster(), &[]), "failed");
        assert_eq!(
            word(&switch, cluster().failover(Some("a"), Some("c")), &[]),
            "failed",
            "another request replaced it"
        );
        let new = operation_status(&switch, &cluster().build(), &MemberReports::default(), 10);
        assert_eq!(new.0, OperationState::Running);
        let changed = |at: &str| {
            let raw = json!([[1, 9, "no recovery target specified", at, "b"]]);
            cluster().leader("b").with(|view| view.history = Some(History { raw }))
        };
        assert_eq!(word(&switch, changed("1970-01-01T00:00:05+00:00"), &[]), "done");
        assert_eq!(word(&switch, changed("1970-01-01T01:00:00+00:00"), &[]), "failed", "a failover an hour later");
        let later = Operation { scheduled_at: Some("2030-01-01T00:00Z".to_owned()), ..switch.clone() };
        let schedule = |cluster: ClusterBuilder| {
            cluster.with(|view| view.failover.as_mut().unwrap().scheduled_at = Some("2030-01-01T00:00Z".to_owned()))
        };
        assert_eq!(word(&later, schedule(requested()), &[]), "scheduled");
        let outcome = OperationOutcome { at_ms: 5, result: OperationResult::Cancelled, message: None };
        assert_eq!(word(&Operation { outcome: Some(outcome), ..switch }, cluster().leader("b"), &[]), "cancelled");
    }

    #[test]
    fn the_last_recorded_command_explains_maintenance_mode() {
        let mut operations = Operations::default();
        let mut origin = |id: &str, command: &str, result: OperationResult| {
            let outcome = Some(OperationOutcome { at_ms: 5, result, message: None });
            let (actor, reason) = (Some("ann@vm".to_owned()), Some("new kernel".to_owned()));
            operations.put(Operation { id: id.to_owned(), actor, reason, outcome, ..operation(command, &[]) });
            pause_origin(&operations, &TimeZone::UTC)
        };
        let expected = Some("1970-01-01 00:00 by ann@vm (claimed): new kernel".to_owned());
        assert_eq!(origin("1", "restart", OperationResult::Done), None);
        assert_eq!(origin("2", "pause", OperationResult::Done), expected);
        assert_eq!(origin("3", "resume", OperationResult::Failed), expected);
        assert_eq!(origin("4", "resume", OperationResult::Done), None, "the next pause is not recorded");
    }

    #[test]
    fn other_interrupted_commands_are_resolved_from_the_members() {
        let restart = operation("restart", &["b", "c"]);
        let streaming = || {
            let cluster = cluster().member_field("b", "replication_state", json!("streaming"));
            cluster.member_field("c", "replication_state", json!("streaming"))
        };
        assert_eq!(word(&restart, streaming(), &[("b", 1), ("c", 2)]), "done");
        assert_eq!(word(&restart, streaming(), &[("b", 1), ("c", -2)]), "failed");
        assert_eq!(word(&restart, streaming(), &[("b", 1)]), "unreported");
        let copying = streaming().member_field("c", "state", json!("creating replica"));
        let copying = copying.member_field("c", "replication_state", json!(null));
        assert_eq!(word(&operation("reinit", &["c"]), copying, &[]), "running");
        let paused = || {
            cluster().with(|view| {
                view.config.as_mut().unwrap().document.as_mut().unwrap().insert("pause".into(), json!(true));
            })
        };
        assert_eq!(
            [word(&operation("pause", &[]), paused(), &[]), word(&operation("resume", &[]), paused(), &[])],
            ["done", "failed"]
        );
        assert_eq!(word(&operation("edit-config", &[]), cluster(), &[]), "unreported");
        let change = SettingChange { path: vec!["ttl".to_owned()], old: vec![json!(30)], new: vec![json!(20)] };
        let edit = Operation { config: Some(vec![change]), ..operation("edit-config", &[]) };
        for (ttl, state) in [(20, "done"), (30, "failed"), (25, "unreported")] {
            let edited = cluster().with(|view| {
                view.config.as_mut().unwrap().document.as_mut().unwrap().insert("ttl".into(), json!(ttl));
            });
            assert_eq!(word(&edit, edited, &[]), state, "{ttl}");
        }
    }

    #[test]
    fn an_interrupted_conversion_is_resolved_from_the_configuration_and_the_leader() {
        let [demote, promote] = ["demote-cluster", "promote-cluster"].map(|command| operation(command, &[]));
        let both = |cluster: ClusterBuilder| [word(&demote, cluster.clone(), &[]), word(&promote, cluster, &[])];
        assert_eq!(both(cluster()), ["failed", "done"]);
        let follows = cluster().with(|view| {
            let section = json!({"host": "10.1.0.5"});
            view.config.as_mut().unwrap().document.as_mut().unwrap().insert("standby_cluster".into(), section);
        });
        assert_eq!(both(follows.clone()), ["running", "failed"], "the leader is still a primary");
        assert_eq!(both(follows.member_field("a", "role", json!("standby_leader"))), ["done", "failed"]);
    }

    #[test]
    fn an_interrupted_flush_is_resolved_unless_the_event_may_have_taken_place() {
        let restart = operation("flush", &["b"]);
        let scheduled = cluster().member_field("b", "scheduled_restart", json!({"schedule": "2030-01-01T00:00Z"}));
        assert_eq!(word(&restart, scheduled, &[("b", -1)]), "failed");
        assert_eq!(word(&restart, cluster(), &[("b", -1)]), "done");
        assert_eq!(word(&restart, cluster(), &[("b", 1)]), "unreported", "it was restarted");
        assert_eq!(word(&restart, cluster(), &[]), "unreported", "it does not answer");

        let switchover = operation("flush", &[]);
        let scheduled = cluster().failover(Some("a"), None).with(|view| {
            view.failover.as_mut().unwrap().scheduled_at = Some("2030-01-01T00:00Z".to_owned());
        });
        assert_eq!(word(&switchover, scheduled, &[]), "failed");
        assert_eq!(word(&switchover, cluster(), &[]), "done");
        let raw = json!([[1, 9, "no recovery target specified", "1970-01-01T00:00:05+00:00", "b"]]);
        let changed = cluster().leader("b").with(|view| view.history = Some(History { raw }));
        assert_eq!(word(&switchover, changed, &[]), "unreported");
    }

    /// The leader accepts requests one second after they were recorded.
    #[test]
    fn interrupted_work_in_the_backup_repository_is_resolved_from_the_report_of_the_leader() {
        let ended = |work, accepted_ms, problem: Option<&str>| EndedWork {
            work,
            request: Some(BackupRequestId { accepted_ms }),
            at: 30,
            problem: problem.map(str::to_owned),
            way_back: None,
            kept: Vec::new(),
            recovered: None,
        };
        let running = RunningWork { work: BackupWork::Restore, since: 1, phase: None, copying: None };
        let state = BackupState {
            running: Some(running),
            ended: Some(ended(BackupWork::Verify, 1_000, Some("2 files are damaged"))),
            earlier: vec![ended(BackupWork::Create(BackupKind::Full), 1_000, None)],
            ..BackupState::default()
        };
        let reports = MemberReports { backups: [("a".into(), state)].into(), ..MemberReports::default() };
        let status = |command: &str, at_ms: i64| {
            let operation = Operation { at_ms, ..operation(command, &[]) };
            let (state, text) = operation_status(&operation, &cluster().build(), &reports, 600_000);
            format!("{}: {text}", state.word())
        };
        assert_eq!(status("backup create", 0), "done: ");
        assert_eq!(status("backup verify", 0), "failed: 2 files are damaged");
        assert_eq!(status("restore", 0), "running: the restore of the cluster");
        for (command, at_ms) in [("backup create", 60_000), ("restore", -200_000), ("backup expire", 0), ("reload", 0)]
        {
            assert!(status(command, at_ms).starts_with("unreported"), "{command}");
        }
    }
}
