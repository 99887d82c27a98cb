//! How events are shown: as one line each, with their meaning for an operator. Pure.

use serde::Serialize;

use pgherd_answers::documents::Severity;
use pgherd_answers::view::{bytes, counted};
use pgherd_cluster::{Event, LeaderChange, Operation};

/// An event as it is shown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct LiveEvent {
    /// When, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// Its meaning for an operator.
    pub severity: Severity,
    /// The event, without a full stop.
    pub text: String,
}

impl LiveEvent {
    /// The line for an event.
    pub(crate) fn of(event: &Event) -> Self {
        let text = match &event.member {
            Some(member) => format!("{member}: {}", event.text),
            None => event.text.clone(),
        };
        Self { time_ms: event.at_ms, severity: Severity::of(event), text }
    }
}

/// Describes a change of the leader: what has changed, who or what caused it, and what it cost. One sentence each.
pub(super) fn describe(operation: &Operation, change: &LeaderChange) -> Vec<String> {
    let from = change.from.as_ref().filter(|from| **from != change.to);
    let instead = from.map_or_else(String::new, |from| format!(" instead of {from}"));
    let mut sentences = vec![format!("{} leads{instead} since timeline {}.", change.to, change.timeline)];
    let reason = operation.reason.as_ref().map_or_else(String::new, |reason| format!(" ({reason})"));
    let cause = match operation.by() {
        Some(actor) => Some(format!("requested by {actor}{reason}")),
        None => change.cause.describe(change.from.as_ref().map_or("the old leader", |from| from.as_str())),
    };
    sentences.extend(cause.map(|cause| format!("Cause: {cause}.")));
    let pause = change.pause_text(|ms| format!("{:.1} s", ms as f64 / 1000.0)).map(|it| format!("no writes for {it}"));
    let commits =
        change.left_commits.map_or_else(String::new, |commits| format!(" with {}", counted(commits, "commit")));
    let lost = change.left_bytes.map(|left| format!("{} of WAL{commits} lost", bytes(left)));
    let cost: Vec<String> = pause.into_iter().chain(lost).collect();
    sentences.extend((!cost.is_empty()).then(|| format!("Cost: {}.", cost.join(", "))));
    sentences
}
