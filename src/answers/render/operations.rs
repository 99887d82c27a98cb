//! Renders the last operations of a cluster.

use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use super::grid::Column;
use super::pgherdctl::{self, Shade, StyledCell};
use super::{Format, TermStyle};
use crate::documents::{InvitationList, OpenInvitation, OperationEntry, OperationList, RecordedLeaderChange};
use crate::view::{OperationState, OperationStatus, bytes, cause, pause, span};
use pgherd_cluster::{Cause, LeaderChange, Operation};

/// An operation with its state.
pub type ShownOperation<'a> = (&'a Operation, OperationStatus);

/// Renders a list, without the final newline.
pub fn list(
    cluster: &str,
    operations: &[ShownOperation<'_>],
    zone: &TimeZone,
    format: Format,
    style: TermStyle,
) -> String {
    match format {
        Format::Pretty if operations.is_empty() => format!("No operation of cluster {cluster} is recorded."),
        Format::Pretty => {
            let columns = [
                Column::left("ID"),
                Column::left("Time"),
                Column::left("Operation"),
                Column::left("Reason"),
                Column::left("State"),
            ];
            let row = |(operation, (state, _)): &ShownOperation<'_>| {
                let why = cause(operation).or_else(|| operation.reason.clone()).unwrap_or_default();
                let why = why.strip_prefix(&format!("{} ", operation.command)).unwrap_or(&why).to_owned();
                let texts = [operation.id.clone(), time(operation, zone, 16), subject(operation), why];
                let state = StyledCell::shaded(state.word(), shade(*state));
                texts.into_iter().map(StyledCell::plain).chain([state]).collect::<Vec<_>>()
            };
            pgherdctl::table(&columns, &operations.iter().map(row).collect::<Vec<_>>(), style)
        }
        Format::Tsv => {
            let head = "id\tstarted_at\tcommand\tmembers\tactor\tcomment\tstate\tmessage\tlogin\taddress".to_owned();
            let line = |(operation, status): &ShownOperation<'_>| {
                let entry = entry(operation, status);
                let (actor, comment) = (entry.actor.unwrap_or_default(), entry.comment.unwrap_or_default());
                let members = entry.members.join(",");
                let started_at = entry.started_at.unwrap_or_default();
                let (login, address) = (entry.login.unwrap_or_default(), entry.address.unwrap_or_default());
                [
                    entry.id,
                    started_at,
                    entry.command,
                    members,
                    actor,
                    comment,
                    entry.state,
                    entry.message,
                    login,
                    address,
                ]
                .map(|field| pgherdctl::field(&field))
                .join("\t")
            };
            std::iter::once(head).chain(operations.iter().map(line)).collect::<Vec<_>>().join("\n")
        }
        Format::Name => {
            operations.iter().map(|(operation, _)| pgherdctl::field(&operation.id)).collect::<Vec<_>>().join("\n")
        }
        format => {
            let operations = operations.iter().map(|(operation, status)| entry(operation, status)).collect();
            pgherdctl::document(&OperationList { cluster: cluster.to_owned(), operations }, format)
        }
    }
}

/// Renders one operation in full, without the final newline.
pub fn one((operation, (state, message)): &ShownOperation<'_>, zone: &TimeZone, style: TermStyle) -> String {
    let title = format!("Operation {}: {}", operation.id, cause(operation).unwrap_or_else(|| subject(operation)));
    let mut lines = vec![pgherdctl::styled(&title, Shade::Strong, style)];
    let mut line = |name: &str, text: &str, shade: Shade| {
        if !text.is_empty() {
            lines.push(format!("  {name:<10}{}", pgherdctl::styled(text, shade, style)));
        }
    };
    line("began", &time(operation, zone, 19), Shade::Plain);
    let colon = if message.is_empty() { "" } else { ": " };
    line("state", &format!("{}{colon}{message}", state.word()), shade(*state));
    let members: Vec<&str> = operation.members.iter().map(|name| name.as_str()).collect();
    line("members", &members.join(", "), Shade::Plain);
    line("requests", &operation.requests.join(", "), Shade::Plain);
    if let Some(change) = &operation.leader_change {
        let from = change.from.as_ref().map(|from| format!("{from} -> ")).unwrap_or_default();
        line("leader", &format!("{from}{}, timeline {}", change.to, change.timeline), Shade::Plain);
        line("outage", &change.pause_text(pause).unwrap_or_else(|| "not known".to_owned()), Shade::Plain);
        line("lost WAL", &change.left_bytes.map_or_else(|| "not known".to_owned(), bytes), Shade::Plain);
    }
    for (index, step) in operation.steps.iter().enumerate() {
        line(if index == 0 { "steps" } else { "" }, step, Shade::Plain);
    }
    lines.join("\n")
}

/// Renders the open invitations, without the final newline.
pub fn invitations(list: &InvitationList, now: &ZonedDateTime, format: Format, style: TermStyle) -> String {
    let titles = ["ID", "Made by", "Ends in", "Used", "Hosts"];
    let fields = |it: &OpenInvitation| {
        let (left, used) = (span(it.until - now.timestamp().as_second()), format!("{} of {}", it.hosts.len(), it.uses));
        [it.id.clone(), it.actor.clone().unwrap_or_default(), left, used, it.hosts.join(", ")]
    };
    let rows = list.invitations.iter().map(fields);
    match format {
        Format::Pretty if list.invitations.is_empty() => format!("Cluster {} has no open invitation.", list.cluster),
        Format::Pretty => {
            let rows: Vec<Vec<StyledCell>> = rows.map(|row| row.map(StyledCell::plain).into()).collect();
            pgherdctl::table(&titles.map(Column::left), &rows, style)
        }
        Format::Tsv => {
            let lines = rows.map(|row| row.map(|field| pgherdctl::field(&field)).join("\t"));
            std::iter::once(titles.join("\t")).chain(lines).collect::<Vec<_>>().join("\n")
        }
        Format::Name => rows.map(|[id, ..]| pgherdctl::field(&id)).collect::<Vec<_>>().join("\n"),
        format => pgherdctl::document(list, format),
    }
}

/// The operation and what it changes: `restart n1, n2`, `switchover n1 -> n2`.
fn subject(operation: &Operation) -> String {
    let members: Vec<&str> = operation.members.iter().map(|name| name.as_str()).collect();
    let what = match &operation.leader_change {
        Some(change) if change.from.as_ref().is_some_and(|from| *from != change.to) => {
            format!("{} -> {}", change.from.as_deref().unwrap_or_default(), change.to)
        }
        Some(change) => change.to.to_string(),
        None => members.join(", "),
    };
    // A handover without a command of its own, as in `roll`, is recorded like a failover.
    let is_planned = |change: &LeaderChange| matches!(change.cause, Cause::Operator | Cause::Shutdown);
    let is_handover = operation.by().is_none() && operation.leader_change.as_ref().is_some_and(is_planned);
    format!("{} {what}", if is_handover { "new leader" } else { &operation.command }).trim_end().to_owned()
}

fn time(operation: &Operation, zone: &TimeZone, length: usize) -> String {
    let at = Timestamp::from_millisecond(operation.at_ms).map(|at| at.to_zoned_datetime(zone.clone()));
    at.map(|at| at.strftime("%Y-%m-%d %H:%M:%S").to_string().chars().take(length).collect()).unwrap_or_default()
}

fn shade(state: OperationState) -> Shade {
    match state {
        OperationState::Done => Shade::Good,
        OperationState::Failed => Shade::Bad,
        OperationState::Running | OperationState::Unreported => Shade::Warn,
        OperationState::Scheduled | OperationState::Cancelled => Shade::Plain,
    }
}

fn entry(operation: &Operation, (state, message): &OperationStatus) -> OperationEntry {
    let change = operation.leader_change.as_ref().map(|change| RecordedLeaderChange {
        timeline: change.timeline.0,
        old_leader: change.from.as_ref().map(ToString::to_string),
        new_leader: change.to.to_string(),
        cause: change.cause.as_str().to_owned(),
        write_pause_seconds: change.pause_ms.map(|ms| ms as f64 / 1e3),
        left_wal_bytes: change.left_bytes,
        write_pause_is_estimate: change.is_pause_estimated,
        left_commits: change.left_commits,
    });
    OperationEntry {
        id: operation.id.clone(),
        started_at: Timestamp::from_millisecond(operation.at_ms).ok().map(|at| at.to_string()),
        command: operation.command.clone(),
        actor: operation.actor.clone(),
        login: operation.requester.as_ref().and_then(|requester| requester.login.clone()),
        address: operation.requester.as_ref().map(|requester| requester.address.clone()),
        requests: operation.requests.clone(),
        comment: operation.reason.clone(),
        members: operation.members.iter().map(ToString::to_string).collect(),
        scheduled_at: operation.scheduled_at.clone(),
        state: state.word().to_owned(),
        message: message.clone(),
        steps: operation.steps.clone(),
        leader_change: change,
    }
}
