//! The report of `incident`: all events of a time span, and who led and in which state each member was at every step.

use std::collections::BTreeMap;

use super::past::takes_leader_key;
use crate::documents::{EventRecord, Incident, IncidentStep, Topology, utc};
use pgherd_cluster::{Event, EventKind};

/// Another member may see the new leader key up to this long before the new leader records its decision to take it, in
/// milliseconds. The clocks of the members may differ, too.
const LATE_DECISION_MS: i64 = 1000;

/// Whether an event belongs to a report or a list: not the state when the first agent was started, and not that an
/// agent has nothing to do.
pub fn is_shown(event: &Event) -> bool {
    !event.is_initial && event.kind != EventKind::Idle
}

/// Sorts the events by time, but a cause comes before its effect even if it was recorded a little later: what
/// PostgreSQL logs before what the agents do in the same millisecond, and the decision to take the leader key before
/// the new leader.
pub fn sort_by_cause(events: &mut [Event]) {
    events.sort_by_key(|event| (event.at_ms, event.kind != EventKind::Postgres));
    for index in 0..events.len() {
        let Event { kind: EventKind::Leader, at_ms, after: Some(leader), .. } = &events[index] else { continue };
        let takes_key = |event: &Event| {
            event.member.as_ref().is_some_and(|member| member == leader.as_str()) && takes_leader_key(event)
        };
        let mut later =
            events[index..].iter().take_while(|event| event.at_ms.saturating_sub(*at_ms) <= LATE_DECISION_MS);
        let decision = later.position(takes_key);
        if let Some(distance) = decision {
            events[index..=index + distance].rotate_right(1);
        }
    }
}

/// Makes the report of the events between two times, in milliseconds since the epoch. Earlier events determine the
/// state at its start. `events` must be sorted by [`sort_by_cause`].
pub fn incident(cluster: &str, events: &[Event], (since_ms, until_ms): (i64, i64), missing: Vec<String>) -> Incident {
    let mut topology = Topology { leader: None, members: BTreeMap::new() };
    let (mut shown, mut steps, mut summary) = (None, Vec::new(), Vec::new());
    for event in events.iter().filter(|event| event.at_ms <= until_ms) {
        follow(&mut topology, event);
        if event.at_ms < since_ms || !is_shown(event) {
            continue;
        }
        let is_takeover = event.kind == EventKind::Operation && event.member.is_some();
        if is_takeover || (event.kind == EventKind::Leader && event.after.is_none()) {
            let member = event.member.as_ref().map(|name| name.as_str()).unwrap_or_default();
            summary.push(format!("{} {member} {}", utc(event.at_ms), event.text));
        }
        let changed = (shown.as_ref() != Some(&topology)).then(|| topology.clone());
        shown = changed.clone().or(shown);
        steps.push(IncidentStep { event: EventRecord::new(cluster, event), topology: changed });
    }
    let (since, until) = (utc(since_ms), utc(until_ms));
    Incident { cluster: cluster.to_owned(), since, until, summary, missing, steps }
}

fn follow(topology: &mut Topology, event: &Event) {
    if event.kind == EventKind::Leader {
        topology.leader.clone_from(&event.after);
    }
    if let Some(name) = event.member.as_ref().filter(|_| event.kind == EventKind::Member) {
        match &event.after {
            Some(state) => topology.members.insert(name.to_string(), state.clone()),
            None => topology.members.remove(name.as_str()),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_comes_before_its_effect() {
        let event = |at_ms, kind, member: &str, text: &str| Event::new(at_ms, kind, Some(&member.into()), text);
        let leader = |at_ms, name: &str| Event {
            after: Some(name.to_owned()),
            ..Event::new(at_ms, EventKind::Leader, None, &format!("{name} leads"))
        };
        let promotion = "promoted self to leader by acquiring session lock";
        let mut events = [
            leader(i64::MIN, "a"),
            event(10, EventKind::Warning, "a", "no connection"),
            event(10, EventKind::Postgres, "a", "PANIC"),
            leader(50, "b"),
            event(52, EventKind::Decision, "c", "following the new leader"),
            event(53, EventKind::Decision, "b", promotion),
            leader(9000, "c"),
            event(12_000, EventKind::Decision, "c", promotion),
        ];
        sort_by_cause(&mut events);
        let texts: Vec<&str> = events.iter().map(|event| event.text.as_str()).collect();
        let following = "following the new leader";
        let expected = ["a leads", "PANIC", "no connection", promotion, "b leads", following, "c leads", promotion];
        assert_eq!(texts, expected);
    }

    #[test]
    fn each_step_has_the_topology_if_it_has_changed() {
        let change = |at_ms, kind, member: &str, after: Option<&str>| Event {
            after: after.map(str::to_owned),
            ..Event::new(at_ms, kind, Some(&member.into()), "x")
        };
        let initial = |event| Event { is_initial: true, ..event };
        let events = [
            initial(change(1, EventKind::Leader, "a", Some("a"))),
            initial(change(1, EventKind::Member, "a", Some("primary, running"))),
            initial(change(1, EventKind::Member, "b", Some("replica, streaming"))),
            change(50, EventKind::Postgres, "a", None),
            change(60, EventKind::Leader, "a", None),
            change(61, EventKind::Member, "a", None),
            change(62, EventKind::Idle, "b", None),
            change(63, EventKind::Warning, "b", None),
            change(99, EventKind::Leader, "b", Some("b")),
        ];
        let report = incident("demo", &events, (40, 90), vec!["c".to_owned()]);
        let topologies: Vec<Option<(Option<String>, usize)>> = report
            .steps
            .iter()
            .map(|step| step.topology.as_ref().map(|now| (now.leader.clone(), now.members.len())))
            .collect();
        assert_eq!(topologies, [Some((Some("a".to_owned()), 2)), Some((None, 2)), Some((None, 1)), None]);
        assert_eq!((report.summary.len(), report.missing.len()), (1, 1));
    }
}
