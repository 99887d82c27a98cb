//! Logs decisions. Events may wake the loop many times a second, and the rules then repeat their notes, so repetitions
//! are left out.

use std::time::Duration;

use tokio::time::Instant;
use tracing::{debug, error, info, warn};

use pgherd_ha::{Decision, Level, Note, Observation};

/// The notes and the status line that were logged last.
pub(crate) struct DecisionLog {
    notes: RecentNotes,
    status: String,
    status_at: Instant,
}

impl DecisionLog {
    pub(crate) fn new() -> Self {
        Self { notes: RecentNotes::default(), status: String::new(), status_at: Instant::now() }
    }

    /// Returns the last status line.
    pub(crate) fn status(&self) -> &str {
        &self.status
    }

    /// Logs notes and status line if they are new, and repeats them once per period of the loop.
    pub(crate) fn write(&mut self, seen: &Observation, decision: &Decision) {
        // Slightly less than the period, so that each period logs the line once.
        let period = seen.settings.loop_wait.mul_f32(0.9);
        for note in &decision.notes {
            if !self.notes.is_new(note, period) {
                continue;
            }
            match note.level {
                Level::Info => info!(rule = decision.rule, "{}", note.text),
                Level::Warning => warn!(rule = decision.rule, "{}", note.text),
                Level::Error => error!(rule = decision.rule, "{}", note.text),
            }
        }
        for verdict in &decision.verdicts {
            let why = verdict.rejection.as_deref().unwrap_or("may lead");
            debug!(rule = decision.rule, member = %verdict.member, "{why}");
        }
        if !decision.again {
            self.write_status(seen, decision, period);
        }
    }

    fn write_status(&mut self, seen: &Observation, decision: &Decision, period: Duration) {
        let prefix = if seen.settings.pause { "PAUSE: " } else { "" };
        let status = format!("{prefix}{}", decision.reason);
        let is_changed = self.status != status;
        if let (true, false, Some(view)) = (is_changed, decision.reason.is_heartbeat(), seen.view()) {
            let owner = view.leader_name().map_or("None", |name| name.as_str());
            info!(rule = decision.rule, "Lock owner: {owner}; I am {}", seen.node.name);
        }
        if is_changed || self.status_at.elapsed() >= period {
            info!(rule = decision.rule, "{status}");
            self.status_at = Instant::now();
        } else {
            debug!(rule = decision.rule, "{status}");
        }
        self.status = status;
    }
}

/// Notes with the time at which each was last logged.
#[derive(Default)]
struct RecentNotes(Vec<(Note, Instant)>);

impl RecentNotes {
    /// Whether to log the note: not if the same note was logged within this period.
    fn is_new(&mut self, note: &Note, period: Duration) -> bool {
        self.0.retain(|(_, at)| at.elapsed() < period);
        let is_new = self.0.iter().all(|(logged, _)| logged != note);
        if is_new {
            self.0.push((note.clone(), Instant::now()));
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_repeated_note_is_logged_once_per_period_and_a_new_one_at_once() {
        let (mut recent, period) = (RecentNotes::default(), Duration::from_secs(9));
        let note = |text: &str| Note { level: Level::Info, text: text.to_owned() };
        let mut logged = 0;
        // Ten times a second for 30 seconds.
        for _ in 0..300 {
            logged += usize::from(recent.is_new(&note("the candidate is 1 MB behind"), period));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(logged, 4);
        assert!(recent.is_new(&note("the candidate is 2 MB behind"), period));
    }
}
