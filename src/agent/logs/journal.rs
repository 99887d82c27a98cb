//! The journal: the last decisions with their inputs, as JSON lines. `pgherd replay` decides them again.

use std::collections::VecDeque;

use serde_json::json;

use pgherd_cluster::VERSION;
use pgherd_cluster::redact;
use pgherd_ha::{Decision, Importance, Memory, Observation, replay};

/// Maximum number of lines.
const MAX_LINES: usize = 200;

/// Maximum size of all lines, in bytes.
const MAX_BYTES: usize = 1 << 19;

/// Maximum number of decisions that are held back until the cycle's result is known.
const MAX_PENDING: usize = 16;

/// A ring of JSON lines `{"format": …, "seen": …, "memory": …, "decision": …}`. The decision follows from `seen` and
/// `memory`; [`replay::read`] parses the lines.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    lines: VecDeque<String>,
    bytes: usize,
    /// The earlier decisions of the running cycle.
    pending: Vec<(Observation, Memory, Decision)>,
}

impl Journal {
    /// Adds a decision and drops the oldest lines if the journal is full. Heartbeats and the decisions before them in
    /// the same cycle are left out: they would cost more time than the rest of the cycle, and displace the lines that
    /// explain a change.
    pub(crate) fn record(&mut self, seen: &Observation, memory: &Memory, decision: &Decision) {
        if decision.again && self.pending.len() < MAX_PENDING {
            self.pending.push((seen.clone(), memory.clone(), decision.clone()));
            return;
        }
        let pending = std::mem::take(&mut self.pending);
        let mut all = pending.iter().map(|(_, _, earlier)| earlier).chain([decision]);
        if !decision.again && decision.reason.is_heartbeat() && all.all(is_routine) {
            return;
        }
        pending.iter().for_each(|(seen, memory, decision)| self.add(line(seen, memory, decision)));
        self.add(line(seen, memory, decision));
    }

    fn add(&mut self, line: String) {
        self.bytes += line.len();
        self.lines.push_back(line);
        while self.lines.len() > MAX_LINES || (self.bytes > MAX_BYTES && self.lines.len() > 1) {
            self.bytes -= self.lines.pop_front().map_or(0, |oldest| oldest.len());
        }
    }

    /// Returns the lines, oldest first.
    pub(crate) fn lines(&self) -> Vec<String> {
        let pending = self.pending.iter().map(|(seen, memory, decision)| line(seen, memory, decision));
        self.lines.iter().cloned().chain(pending).collect()
    }
}

/// Whether the decision has no notes and only steps that every cycle has.
fn is_routine(decision: &Decision) -> bool {
    decision.notes.is_empty() && decision.steps.iter().all(|step| step.importance() == Importance::Routine)
}

fn line(seen: &Observation, memory: &Memory, decision: &Decision) -> String {
    let mut line = json!({
        "format": replay::FORMAT, "pgherd": VERSION, "seen": seen, "memory": memory, "decision": decision,
    });
    redact::document(&mut line);
    let mut line = line.to_string();
    // The buffer has up to twice the needed capacity.
    line.shrink_to_fit();
    line
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use pgherd_cluster::InstanceState;
    use pgherd_config::Dynamic;
    use pgherd_ha::{NodeConfig, Snapshot, Step, StepOutcomes, Watchdog, decide};
    use std::sync::Arc;

    pub(crate) fn observation(scope: &str) -> Observation {
        Observation {
            now_ms: 1,
            wall_ms: 1,
            node: NodeConfig { scope: scope.to_owned(), ..NodeConfig::default() },
            view: Snapshot::Read(Arc::default()),
            settings: Dynamic::from_document(&serde_json::Map::new()).0,
            instance: InstanceState::default(),
            backup: None,
            leads_until_ms: None,
            last_renewal: None,
            fenced: None,
            other_site: None,
            served_ago_ms: None,
            awaits_dcs_until_ms: None,
            handover: Default::default(),
            task: None,
            ended: None,
            requests: Vec::new(),
            failsafe: BTreeMap::new(),
            failsafe_peer: None,
            watchdog: Watchdog::default(),
            is_leaving: false,
            done: StepOutcomes::default(),
        }
    }

    /// A valid journal line.
    pub(crate) fn sample_line() -> String {
        let (seen, memory) = (observation("demo"), Memory::default());
        line(&seen, &memory, &decide(&seen, &memory))
    }

    /// The journal stays within its limits and always contains the newest decision, in a form that can be replayed.
    #[test]
    fn the_journal_keeps_the_newest_lines_within_its_limits() {
        let cases = [
            ("demo".to_owned(), MAX_LINES / 4, 2 * MAX_LINES),
            ("x".repeat(MAX_BYTES / 10), 1, 25),
            ("y".repeat(MAX_BYTES), 1, 3),
        ];
        for (scope, least, count) in cases {
            let mut journal = Journal::default();
            let mut seen = observation(&scope);
            for now_ms in 1..=u64::try_from(count).unwrap() {
                seen.now_ms = now_ms;
                let memory = Memory::default();
                journal.record(&seen, &memory, &decide(&seen, &memory));
            }
            let lines = journal.lines();
            assert!(lines.len() >= least && lines.len() <= MAX_LINES, "{}", lines.len());
            let bytes: usize = lines.iter().map(String::len).sum();
            assert!(bytes == journal.bytes && (bytes <= MAX_BYTES || lines.len() == 1), "{bytes}");
            let record = replay::read(lines.last().unwrap()).unwrap();
            assert_eq!(record.seen, seen);
            assert_eq!(decide(&record.seen, &record.memory), record.decision);
        }
    }

    fn decided(again: bool, reason: pgherd_ha::Reason) -> Decision {
        let seen = observation("demo");
        Decision { again, reason, notes: Vec::new(), steps: Vec::new(), ..decide(&seen, &Memory::default()) }
    }

    /// A cycle that ends in a heartbeat leaves no line, any other cycle all of its lines. Decisions of a running cycle
    /// are readable.
    #[test]
    fn cycles_that_end_in_a_heartbeat_are_left_out() {
        use pgherd_ha::Reason;
        let (seen, memory, mut journal) = (observation("demo"), Memory::default(), Journal::default());
        let asked = || decided(true, Reason::Alone { me: "a".into() });
        let heartbeat = Reason::Following { me: "a".into(), leader: "b".into(), is_standby_leader: false };
        assert!(heartbeat.is_heartbeat());
        for again in [true, true] {
            journal.record(&seen, &memory, &Decision { again, ..asked() });
        }
        assert_eq!(journal.lines().len(), 2);
        journal.record(&seen, &memory, &decided(false, heartbeat.clone()));
        assert!(journal.lines().is_empty());
        journal.record(&seen, &memory, &asked());
        let note = pgherd_ha::Note { level: pgherd_ha::Level::Info, text: "x".into() };
        journal.record(&seen, &memory, &Decision { notes: vec![note], ..asked() });
        journal.record(&seen, &memory, &decided(false, heartbeat.clone()));
        assert_eq!(journal.lines().len(), 3);
        let follow = Decision { steps: vec![Step::Follow(None)], ..decided(false, heartbeat) };
        journal.record(&seen, &memory, &follow);
        assert_eq!(journal.lines().len(), 4, "a heartbeat that does something is news");
        for _ in 0..3 * MAX_PENDING {
            journal.record(&seen, &memory, &asked());
            assert!(journal.pending.len() <= MAX_PENDING);
        }
        assert_eq!(journal.lines().len(), 4 + 3 * MAX_PENDING);
    }
}
