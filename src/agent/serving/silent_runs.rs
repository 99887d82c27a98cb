//! Notes for how long this member has seen each run without a renewal. A client's word does not prove that.

use std::collections::BTreeMap;

use tokio::time::Instant;

use pgherd_cluster::operations::running::{Run, Runs, SILENCE};

/// For the ID and the last renewal of each run, the time at which this member first read that renewal.
#[derive(Default)]
pub(super) struct SilentRuns(BTreeMap<(String, i64), Instant>);

fn renewal(run: &Run) -> (String, i64) {
    (run.id.clone(), run.renewed_ms)
}

impl SilentRuns {
    /// Takes note of the key as it was just read. A command that waits for a claim reads it through this member.
    pub(super) fn note(&mut self, runs: &Runs) {
        let first_read = |run: &Run| (renewal(run), self.0.get(&renewal(run)).copied().unwrap_or_else(Instant::now));
        self.0 = runs.iter().map(first_read).collect();
    }

    pub(super) fn contains(&self, run: &Run) -> bool {
        self.0.get(&renewal(run)).is_some_and(|since| since.elapsed() >= SILENCE)
    }
}
