//! Merges the events that several members have recorded.
//!
//! Every agent records the changes in the DCS, each by its own clock. The merged events contain each change once, with
//! the time of the member that saw it first, and all decisions and warnings.

use std::collections::{BTreeMap, BTreeSet};

use crate::view::{bytes, counted};
use pgherd_cluster::{Event, EventKind, MemberName, Operation, OperationResult};

/// Members that saw a change later than this after the first one are not expected, unless the change is still in force:
/// such a member could not reach the DCS.
const DELAY_MS: i64 = 10_000;

/// Differences of the clocks below this are not corrected: they can be the delay of a busy machine, and uncorrected
/// times are those of the logs.
const CLOCK_TOLERANCE_MS: i64 = 50;

/// The value of one key after a change.
struct ReportedChange {
    at_ms: i64,
    after: Option<String>,
    /// The members that have reported it.
    sources: BTreeSet<String>,
}

/// Finds the changes in the DCS that another member has reported already.
#[derive(Default)]
pub struct EventMerger {
    changes: BTreeMap<(EventKind, Option<MemberName>), Vec<ReportedChange>>,
}

impl EventMerger {
    /// Returns the event, unless it was reported before. Expects the events in order of time. `source` is the name of
    /// the member, or any other name for events that this program has found in the DCS itself.
    pub fn add(&mut self, source: &str, mut event: Event) -> Option<Event> {
        if !event.kind.is_shared() {
            return Some(event);
        }
        let subject = event.member.clone().filter(|_| event.kind == EventKind::Member);
        let known = self.changes.entry((event.kind, subject)).or_default();
        let new = ReportedChange {
            at_ms: event.at_ms,
            after: event.after.clone(),
            sources: BTreeSet::from([source.to_owned()]),
        };
        if event.is_initial {
            // An agent has started. Its first snapshot is a change only if something has changed while no agent ran.
            let last = known.last().map(|change| change.after.clone());
            if last.as_ref() == Some(&event.after) {
                return None;
            }
            known.push(new);
            let Some(before) = last else { return Some(event) };
            if let (EventKind::Member, Some(from), Some(to)) = (event.kind, &before, &event.after) {
                event.text = format!("{from} -> {to}");
            }
            return Some(Event { before, is_initial: false, ..event });
        }
        // Each member reports the changes in their order, but it may have missed some.
        let first = known.iter().rposition(|change| change.sources.contains(source)).map_or(0, |index| index + 1);
        let last = known.len().saturating_sub(1);
        let is_it = |(index, change): &(usize, &mut ReportedChange)| {
            // The number of a timeline is never used again.
            let is_near =
                event.kind == EventKind::Timeline || event.at_ms.abs_diff(change.at_ms) < DELAY_MS.unsigned_abs();
            change.after == event.after && (*index == last || is_near)
        };
        if let Some((_, change)) = known.iter_mut().enumerate().skip(first).find(is_it) {
            change.sources.insert(source.to_owned());
            return None;
        }
        known.push(new);
        Some(event)
    }

    /// Merges the events of several sources, oldest first.
    pub fn merge(&mut self, sources: Vec<(String, Vec<Event>)>) -> Vec<Event> {
        let events = sources
            .into_iter()
            .flat_map(|(source, events)| events.into_iter().map(move |event| (source.clone(), event)));
        let mut events: Vec<(String, Event)> = events.collect();
        // Stable: the events of one member stay in their order.
        events.sort_by_key(|(_, event)| event.at_ms);
        events.into_iter().filter_map(|(source, event)| self.add(&source, event)).collect()
    }
}

/// Returns how much must be added to the times of each member, in milliseconds, so that they refer to one clock: that
/// of the member in the middle. `ahead_ms` is how far each clock is ahead of this machine's, which may itself be wrong.
pub fn clock_corrections(ahead_ms: &BTreeMap<String, i64>) -> BTreeMap<String, i64> {
    let mut sorted: Vec<i64> = ahead_ms.values().copied().collect();
    sorted.sort_unstable();
    let middle = sorted.get(sorted.len().saturating_sub(1) / 2).copied().unwrap_or_default();
    let correction = |ahead: i64| {
        // A member may report any time.
        let difference = middle.saturating_sub(ahead);
        if difference.saturating_abs() > CLOCK_TOLERANCE_MS { difference } else { 0 }
    };
    ahead_ms.iter().map(|(name, ahead)| (name.clone(), correction(*ahead))).collect()
}

/// The events of an operation: its request, its outcome, and the change of the leader with cause and cost.
pub fn operation_events(operation: &Operation) -> Vec<Event> {
    let event = |at_ms, member: Option<&MemberName>, text: &str| Event::new(at_ms, EventKind::Operation, member, text);
    let mut events = Vec::new();
    if let Some(actor) = operation.by() {
        let names = operation.members.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(", ");
        let mut text = format!("{} requested by {actor}", operation.command);
        text.extend((!names.is_empty()).then(|| format!(" for {names}")));
        text.extend(operation.scheduled_at.as_ref().map(|at| format!(" at {at}")));
        text.extend(operation.reason.as_ref().map(|reason| format!(": {reason}")));
        events.push(event(operation.at_ms, None, &text));
    }
    if let Some(change) = &operation.leader_change {
        let mut parts = vec![format!("accepts writes on timeline {}", change.timeline)];
        let old = change.from.as_ref().map_or("the old leader", |from| from.as_str());
        parts.extend(change.cause.describe(old));
        let pause = change.pause_text(|ms| format!("{:.1} s", ms as f64 / 1000.0));
        parts.extend(pause.map(|pause| format!("no writes for {pause}")));
        parts.extend(change.left_bytes.filter(|left| *left > 0).map(|left| format!("{} of WAL lost", bytes(left))));
        parts.extend(
            change.left_commits.filter(|left| *left > 0).map(|left| format!("{} lost", counted(left, "commit"))),
        );
        events.push(event(change.at_ms, Some(&change.to), &parts.join("; ")));
    }
    if let Some(outcome) = &operation.outcome {
        let message = outcome.message.as_ref().map(|message| format!(": {message}")).unwrap_or_default();
        let result = match outcome.result {
            OperationResult::Done => "done",
            OperationResult::Failed => "failed",
            OperationResult::Cancelled => "cancelled",
        };
        let text = format!("{} {result}{message}", operation.command);
        events.push(event(outcome.at_ms, None, &text));
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::event::changes;
    use pgherd_cluster::{Cause, LeaderChange, OperationOutcome, Timeline};

    fn leader(at_ms: i64, after: &str) -> Event {
        let after = (!after.is_empty()).then(|| after.to_owned());
        Event { after, ..Event::new(at_ms, EventKind::Leader, None, "leads") }
    }

    fn merged(sources: &[(&str, &[(i64, &str)])]) -> Vec<(i64, String)> {
        let events = |events: &[(i64, &str)]| events.iter().map(|(at, after)| leader(*at, after)).collect();
        let sources = sources.iter().map(|(name, list)| ((*name).to_owned(), events(list))).collect();
        let merged = EventMerger::default().merge(sources);
        merged.into_iter().map(|event| (event.at_ms, event.after.unwrap_or_default())).collect()
    }

    fn expected(list: &[(i64, &str)]) -> Vec<(i64, String)> {
        list.iter().map(|(at, after)| (*at, (*after).to_owned())).collect()
    }

    #[test]
    fn each_change_is_reported_once_at_the_time_of_the_first_report() {
        let a = [(1000, ""), (1010, "b"), (9000, "a")];
        // The second member reports a little later, so the reports overlap. The third one has missed a change, and the
        // fourth one could not reach the DCS for a minute.
        let b = [(1012, ""), (1025, "b"), (9001, "a")];
        let all: [(&str, &[(i64, &str)]); 4] =
            [("a", &a), ("b", &b), ("c", &[(1013, "b"), (9004, "a")]), ("d", &[(60_000, "a")])];
        assert_eq!(merged(&all), expected(&a));
        // The same leader again, much later, is another change.
        let again = [(1000, "a"), (50_000, ""), (90_000, "a")];
        assert_eq!(merged(&[("a", &again), ("b", &again[1..])]), expected(&again));
    }

    #[test]
    fn the_first_snapshot_of_an_agent_is_an_event_only_if_nobody_saw_the_change() {
        let initial = |at, after| Event { is_initial: true, ..leader(at, after) };
        let mut merger = EventMerger::default();
        assert!(merger.add("a", initial(1, "a")).unwrap().is_initial, "the oldest known state");
        assert_eq!(merger.add("b", initial(2, "a")), None);
        assert!(merger.add("a", leader(3, "b")).is_some());
        assert_eq!(merger.add("a", initial(4, "b")), None);
        let unseen = merger.add("b", initial(50_000, "c")).unwrap();
        assert_eq!((unseen.before.as_deref(), unseen.after.as_deref()), (Some("b"), Some("c")));
        let decision = Event::new(5, EventKind::Decision, None, "x");
        assert!(merger.add("a", decision.clone()).is_some() && merger.add("b", decision).is_some());
    }

    #[test]
    fn members_are_told_apart() {
        use pgherd_cluster::builder::ClusterBuilder;
        let (all, one) = (ClusterBuilder::new(&["a", "b", "c"]).build(), ClusterBuilder::new(&["a"]).build());
        let events = changes(Some(&all), &one, 5);
        let sources = ["a", "b"].map(|name| (name.to_owned(), events.clone())).into();
        assert_eq!(EventMerger::default().merge(sources).len(), 2);
    }

    #[test]
    fn clocks_are_compared_with_the_one_in_the_middle() {
        let ahead = |list: &[(&str, i64)]| list.iter().map(|(name, ms)| ((*name).to_owned(), *ms)).collect();
        let all = clock_corrections(&ahead(&[("a", 2003), ("b", 2000), ("c", -1000)]));
        assert_eq!(all, ahead(&[("a", 0), ("b", 0), ("c", 3000)]));
        assert!(clock_corrections(&BTreeMap::new()).is_empty());
        let wrong = clock_corrections(&ahead(&[("a", i64::MIN), ("b", 5), ("c", i64::MAX)]));
        assert_eq!(wrong, ahead(&[("a", i64::MAX), ("b", 0), ("c", 5 - i64::MAX)]));
    }

    #[test]
    fn an_operation_has_a_request_an_outcome_and_a_cost() {
        let change = LeaderChange {
            timeline: Timeline(4),
            from: Some("a".into()),
            to: "b".into(),
            cause: Cause::Operator,
            at_ms: 20,
            pause_ms: Some(230),
            left_bytes: Some(0),
            left_commits: None,
            is_pause_estimated: false,
        };
        let outcome = OperationOutcome { at_ms: 30, result: OperationResult::Done, message: None };
        let operation = Operation {
            at_ms: 10,
            command: "switchover".to_owned(),
            actor: Some("me@vm".to_owned()),
            reason: Some("kernel".to_owned()),
            members: vec!["b".into()],
            leader_change: Some(change),
            outcome: Some(outcome),
            ..Operation::default()
        };
        let lines: Vec<(i64, String)> =
            operation_events(&operation).into_iter().map(|event| (event.at_ms, event.text)).collect();
        assert_eq!(
            lines,
            expected(&[
                (10, "switchover requested by me@vm (claimed) for b: kernel"),
                (20, "accepts writes on timeline 4; requested by an operator; no writes for 0.2 s"),
                (30, "switchover done"),
            ])
        );
    }
}
