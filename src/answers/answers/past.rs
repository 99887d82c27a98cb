//! The explanations of `explain --at`: who led at a time in the past, and which decisions have led to it.
//!
//! They follow from recorded events only. The agents have recorded each decision with its rule and its reasons, so
//! nothing is decided again, and one surviving member is enough.

use std::collections::BTreeMap;

use super::explain::Question;
use crate::documents::{EventRecord, PastExplanation, utc};
use pgherd_cluster::{Event, EventKind};

/// A new leader decides to promote its server, and records the cause, at most this long after it has the leader key.
const TAKEOVER_MS: i64 = 60_000;

/// How decisions begin that take the leader key.
const TAKEOVERS: [&str; 3] = ["promoted self", "acquired session lock", "initialized a new cluster"];

/// How decisions begin that stop the leader's server because the DCS does not answer.
const STOP_WITHOUT_DCS: &str = "demoted self because";

/// The leader's agent may record its decision up to this long before it sees the new key, in milliseconds.
const UNSEEN_MS: i64 = 10_000;

/// The decisions that led to a takeover begin at most this long before it, in milliseconds.
const ELECTION_MS: i64 = 120_000;

/// Whether a member has decided to take the leader key. In maintenance mode, the text has a prefix.
pub(super) fn takes_leader_key(event: &Event) -> bool {
    let text = event.text.strip_prefix("PAUSE: ").unwrap_or(&event.text);
    event.kind == EventKind::Decision && TAKEOVERS.iter().any(|takeover| text.starts_with(takeover))
}

/// One period with the same leader, or without one.
struct Term<'a> {
    leader: Option<&'a str>,
    /// The leader before it.
    before: Option<&'a str>,
    began_ms: i64,
    /// Whether `began_ms` is only when the first agent was started.
    is_older: bool,
}

/// Explains the state at `at_ms`. `events` must be in order of time; `time` formats a time. `None`: the events begin
/// later.
pub fn explain_past(
    cluster: &str,
    question: &Question,
    events: &[Event],
    at_ms: i64,
    time: impl Fn(i64) -> String,
) -> Option<PastExplanation> {
    let terms = terms(events);
    let index = terms.iter().rposition(|term| term.began_ms <= at_ms)?;
    let (term, next) = (&terms[index], terms.get(index + 1));
    let when = time(at_ms);
    let since = if term.is_older { "since before" } else { "since" };
    let stop = stop_without_dcs(events, term, at_ms);
    let answer = match (term.leader, next) {
        (Some(leader), _) => {
            let but = stop.map(|stop| format!(", but accepted no writes from {}", time(stop.at_ms)));
            let began = time(term.began_ms);
            format!("at {when}, {leader} led cluster {cluster}, {since} {began}{}", but.unwrap_or_default())
        }
        (None, Some(next)) => format!(
            "at {when}, cluster {cluster} had no leader: {} led until {}, and {} from {}",
            term.before.unwrap_or("nobody"),
            time(term.began_ms),
            next.leader.unwrap_or("nobody"),
            time(next.began_ms)
        ),
        (None, None) => format!("at {when}, cluster {cluster} had no leader, {since} {}", time(term.began_ms)),
    };
    // Without a leader, the question is how the next one was found.
    let takeover = if term.leader.is_some() { index } else { index + 1 };
    let until_ms = terms.get(takeover + 1).map_or(i64::MAX, |after| after.began_ms);
    let mut why = Vec::new();
    if let (Some(leader), Some(stop)) = (term.leader, stop) {
        why.push(format!("{leader}: {}", with_rule(stop)));
    }
    if let Some(takeover) = terms.get(takeover) {
        why.extend(reasons(events, takeover, until_ms));
    }
    let mut explanation = PastExplanation {
        cluster: cluster.to_owned(),
        about: question.word().to_owned(),
        at: utc(at_ms),
        leader: term.leader.map(str::to_owned),
        answer,
        reasons: why,
        decisions: decisions(events, at_ms).map(|event| EventRecord::new(cluster, event)).collect(),
        next: vec![format!("pgherdctl events {cluster} --since {}", utc(at_ms - 60_000))],
    };
    if let Question::Member(name) = question {
        member(&mut explanation, events, name, at_ms, &when);
    }
    Some(explanation)
}

/// The periods with their leaders. For a cluster of Patroni they follow from the timelines, each of which has one
/// leader.
fn terms(events: &[Event]) -> Vec<Term<'_>> {
    let changes = events.iter().filter(|event| event.kind == EventKind::Leader);
    let first_ms = changes.clone().next().map_or(i64::MAX, |event| event.at_ms);
    let timelines = events.iter().filter(|event| event.kind == EventKind::Timeline && event.at_ms < first_ms);
    let mut terms: Vec<Term<'_>> = Vec::new();
    for event in timelines.chain(changes) {
        let leader = match event.kind {
            EventKind::Timeline => event.member.as_ref().map(|name| name.as_str()),
            _ => event.after.as_deref(),
        };
        if terms.last().is_some_and(|last| last.leader == leader) {
            continue;
        }
        let before = event.before.as_deref().or_else(|| terms.last().and_then(|last| last.leader));
        terms.push(Term { leader, before, began_ms: event.at_ms, is_older: event.is_initial });
    }
    terms
}

/// The decision to stop the leader's server because the DCS did not answer, if that was still so at this time. The
/// leader key stays in the DCS until the DCS works again.
fn stop_without_dcs<'a>(events: &'a [Event], term: &Term<'_>, at_ms: i64) -> Option<&'a Event> {
    let leader = term.leader?;
    let is_stop = |event: &Event| event.kind == EventKind::Decision && event.text.starts_with(STOP_WITHOUT_DCS);
    let mut during = events.iter().filter(|event| (term.began_ms..=at_ms).contains(&event.at_ms));
    let last = during.rfind(|event| {
        event.member.as_ref().is_some_and(|member| member == leader)
            && (event.kind == EventKind::Idle || takes_leader_key(event) || is_stop(event))
    });
    last.filter(|event| is_stop(event))
}

/// Why a member became the leader, and why the others did not. `until_ms`: when its leadership ended.
fn reasons(events: &[Event], takeover: &Term<'_>, until_ms: i64) -> Vec<String> {
    let Some(leader) = takeover.leader.filter(|_| !takeover.is_older) else { return Vec::new() };
    // An agent may report any time.
    let (began, end) = (takeover.began_ms, takeover.began_ms.saturating_add(TAKEOVER_MS).min(until_ms));
    let is_by_leader = |event: &&Event| event.member.as_ref().is_some_and(|member| member == leader);
    let since = |before_ms: i64| {
        let window = began.saturating_sub(before_ms)..end;
        events.iter().filter(move |event| window.contains(&event.at_ms)).filter(is_by_leader)
    };
    let is_decision = |event: &&Event| event.kind == EventKind::Decision;
    let mut reasons = Vec::new();
    // The last one: the same member may have led a moment before.
    let taken = since(UNSEEN_MS).rfind(|event| takes_leader_key(event));
    if let Some(decision) = taken.or_else(|| since(0).find(is_decision)) {
        reasons.push(format!("{leader}: {}", with_rule(decision)));
        reasons.extend(decision.details.iter().cloned());
    }
    reasons.extend(
        since(0).find(|event| event.kind == EventKind::Operation).map(|cause| format!("{leader} {}", cause.text)),
    );
    let election = events.iter().filter(|event| (began.saturating_sub(ELECTION_MS)..end).contains(&event.at_ms));
    // A takeover by another member belongs to another change of the leader.
    let others = election.filter(|event| is_decision(event) && !is_by_leader(event) && !takes_leader_key(event));
    // The last decision of each other member.
    let last: BTreeMap<_, _> = others.map(|event| (event.member.as_ref(), event)).collect();
    reasons.extend(last.into_iter().filter_map(|(name, event)| Some(format!("{}: {}", name?, with_rule(event)))));
    reasons
}

fn with_rule(event: &Event) -> String {
    let rule = event.rule.map(|rule| format!(" (rule {rule})")).unwrap_or_default();
    format!("{}{rule}", event.text)
}

/// The last decision of each member until this time.
fn decisions(events: &[Event], at_ms: i64) -> impl Iterator<Item = &Event> {
    let until = events.iter().take_while(move |event| event.at_ms <= at_ms);
    let decided = until.filter(|event| matches!(event.kind, EventKind::Decision | EventKind::Idle));
    let last: BTreeMap<_, _> = decided.map(|event| (event.member.as_ref(), event)).collect();
    last.into_values()
}

/// Answers the question for one member.
fn member(explanation: &mut PastExplanation, events: &[Event], name: &str, at_ms: i64, when: &str) {
    let is_it = |event: &&Event| event.member.as_ref().is_some_and(|member| member == name);
    let until = || events.iter().take_while(|event| event.at_ms <= at_ms).filter(is_it);
    let state = until().filter(|event| event.kind == EventKind::Member).last();
    let state = state.map(|event| event.after.as_deref().unwrap_or("not in the DCS"));
    let general = std::mem::replace(
        &mut explanation.answer,
        match state {
            Some(state) => format!("at {when}, {name} was: {state}"),
            None => format!("the state of {name} at {when} is not known"),
        },
    );
    let decision = decisions(events, at_ms).find(|event| is_it(event));
    explanation.reasons = decision.map(|event| format!("its agent: {}", with_rule(event))).into_iter().collect();
    explanation.reasons.extend(decision.into_iter().flat_map(|event| event.details.iter().cloned()));
    let warning = until().filter(|event| event.kind == EventKind::Warning).last();
    explanation.reasons.extend(warning.map(|event| format!("its last warning before: {}", event.text)));
    explanation.reasons.push(general);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(at_ms: i64, kind: EventKind, member: &str, text: &str) -> Event {
        Event::new(at_ms, kind, Some(&member.into()), text)
    }

    fn leader(at_ms: i64, before: Option<&str>, after: Option<&str>) -> Event {
        let (before, after) = (before.map(str::to_owned), after.map(str::to_owned));
        Event { before, after, ..event(at_ms, EventKind::Leader, "x", "") }
    }

    /// `a` dies at 100 s, and `b` takes over at 117 s. The agents of `b` and `c` have recorded it.
    fn failover() -> Vec<Event> {
        // The agent sees the key that it has created only in its next cycle.
        let promoted = event(116_990, EventKind::Decision, "b", "promoted self to leader by acquiring session lock");
        let updated = event(117_010, EventKind::Decision, "b", "updated leader lock during promote");
        let details = vec!["d cannot lead: nofailover".to_owned()];
        let waits = event(117_020, EventKind::Decision, "c", "following a different leader");
        vec![
            Event { is_initial: true, ..leader(1_000, None, Some("a")) },
            Event { rule: Some(610), ..event(2_000, EventKind::Idle, "b", "no action") },
            leader(100_000, Some("a"), None),
            Event { rule: Some(500), details, ..promoted },
            leader(117_000, None, Some("b")),
            Event { rule: Some(130), ..updated },
            Event { rule: Some(500), ..waits },
        ]
    }

    fn explained(question: Question, events: &[Event], seconds: i64) -> Option<PastExplanation> {
        explain_past("demo", &question, events, seconds * 1000, |ms| format!("{} s", ms / 1000))
    }

    #[test]
    fn a_leader_may_have_begun_at_any_time() {
        let events = |at_ms| [leader(0, Some("a"), None), leader(at_ms, None, Some("b"))];
        let led = |at_ms| explained(Question::Leader, &events(at_ms), 110).unwrap().leader;
        assert_eq!([i64::MIN, i64::MAX].map(led), [Some("b".to_owned()), None]);
    }

    #[test]
    fn the_rule_that_decided_a_failover_is_named_from_the_events_of_the_survivors() {
        let events = failover();
        let during = explained(Question::Leader, &events, 110).unwrap();
        assert_eq!(during.answer, "at 110 s, cluster demo had no leader: a led until 100 s, and b from 117 s");
        let expected = [
            "b: promoted self to leader by acquiring session lock (rule 500)",
            "d cannot lead: nofailover",
            "c: following a different leader (rule 500)",
        ];
        assert_eq!((during.leader, during.reasons.as_slice()), (None, expected.map(str::to_owned).as_slice()));
        let after = explained(Question::Failover, &events, 200).unwrap();
        assert_eq!(after.answer, "at 200 s, b led cluster demo, since 117 s");
        assert_eq!(after.reasons, expected);
        assert_eq!(after.decisions.len(), 2);
        let before = explained(Question::Leader, &events, 50).unwrap();
        assert_eq!(before.answer, "at 50 s, a led cluster demo, since before 1 s");
        assert!(before.reasons.is_empty());
        assert_eq!(explained(Question::Leader, &events, 0), None, "nothing is known of that time");
    }

    #[test]
    fn each_of_several_failovers_has_its_own_reasons() {
        let promoted = "promoted self to leader by acquiring session lock";
        let decided = |at_ms, member, text: &str| event(at_ms, EventKind::Decision, member, text);
        let without = |name: &str, decision: Event| Event {
            details: vec![format!("{name} cannot lead: nofailover")],
            ..decision
        };
        let events = [
            Event { is_initial: true, ..leader(1_000, None, Some("a")) },
            leader(100_000, Some("a"), None),
            decided(100_190, "c", "following a different leader"),
            without("d", decided(100_200, "b", promoted)),
            leader(100_210, None, Some("b")),
            leader(104_000, Some("b"), None),
            // An operator has switched maintenance mode on.
            without("e", decided(104_990, "b", &format!("PAUSE: {promoted}"))),
            leader(105_000, None, Some("b")),
            decided(105_010, "b", "PAUSE: updated leader lock during promote"),
            leader(120_000, Some("b"), None),
            decided(120_990, "c", promoted),
            leader(121_000, None, Some("c")),
        ];
        let reasons = |seconds| explained(Question::Leader, &events, seconds).unwrap().reasons;
        let follows = "c: following a different leader";
        assert_eq!(reasons(102), [format!("b: {promoted}").as_str(), "d cannot lead: nofailover", follows]);
        assert_eq!(reasons(110), [format!("b: PAUSE: {promoted}").as_str(), "e cannot lead: nofailover", follows]);
        assert_eq!(reasons(130), [format!("c: {promoted}"), "b: PAUSE: updated leader lock during promote".to_owned()]);
    }

    #[test]
    fn a_leader_that_has_stopped_without_the_dcs_accepts_no_writes() {
        let stop = "demoted self because DCS is not accessible and I was a leader";
        let mut events = failover();
        events.push(Event { rule: Some(100), ..event(150_000, EventKind::Decision, "b", stop) });
        events.push(event(151_000, EventKind::Decision, "b", "DCS is not accessible"));
        let answer = |events: &[Event], seconds| explained(Question::Leader, events, seconds).unwrap().answer;
        assert_eq!(answer(&events, 140), "at 140 s, b led cluster demo, since 117 s");
        assert_eq!(
            answer(&events, 160),
            "at 160 s, b led cluster demo, since 117 s, but accepted no writes from 150 s"
        );
        assert_eq!(explained(Question::Leader, &events, 160).unwrap().reasons[0], format!("b: {stop} (rule 100)"));
        events.push(event(170_000, EventKind::Idle, "b", "no action. I am (b), the leader with the lock"));
        assert_eq!(answer(&events, 180), "at 180 s, b led cluster demo, since 117 s");
    }

    #[test]
    fn a_member_has_its_own_state_decision_and_warning() {
        let mut events = failover();
        let state = Event { after: Some("replica, stopped".into()), ..event(118_000, EventKind::Member, "c", "") };
        events.extend([state, event(119_000, EventKind::Warning, "c", "pg_rewind failed")]);
        let found = explained(Question::Member("c".into()), &events, 200).unwrap();
        assert_eq!(found.answer, "at 200 s, c was: replica, stopped");
        assert_eq!(found.reasons[0], "its agent: following a different leader (rule 500)");
        assert_eq!(found.reasons[1], "its last warning before: pg_rewind failed");
        assert!(explained(Question::Member("z".into()), &events, 200).unwrap().answer.ends_with("is not known"));
    }

    #[test]
    fn the_leaders_of_a_patroni_cluster_follow_from_its_timelines() {
        let timeline = |at_ms, name| event(at_ms, EventKind::Timeline, name, "began");
        let events = [timeline(10_000, "a"), timeline(20_000, "b")];
        assert_eq!(explained(Question::Leader, &events, 15).unwrap().leader.as_deref(), Some("a"));
        assert_eq!(explained(Question::Leader, &events, 25).unwrap().leader.as_deref(), Some("b"));
    }
}
