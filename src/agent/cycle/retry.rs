//! Schedules cycles after failed writes. No event announces that the DCS works again, so the loop retries with growing
//! pauses.

use std::time::Duration;

use tokio::time::Instant;

/// The first pause.
const MIN_PAUSE: Duration = Duration::from_millis(500);

/// The backoff after failed writes: half of the time for which they have been failing.
#[derive(Debug, Default)]
pub(crate) struct Retry {
    since: Option<Instant>,
    has_failed: bool,
}

impl Retry {
    /// Starts a cycle.
    pub(crate) fn begin(&mut self) {
        if !std::mem::take(&mut self.has_failed) {
            self.since = None;
        }
    }

    /// Records that a write of this cycle has failed or was skipped.
    pub(crate) fn failed(&mut self) {
        self.has_failed = true;
        self.since.get_or_insert_with(Instant::now);
    }

    /// Returns how soon the next cycle must start; `None` if no write has failed.
    pub(crate) fn pause(&self) -> Option<Duration> {
        let since = self.since.filter(|_| self.has_failed)?;
        Some((since.elapsed() / 2).max(MIN_PAUSE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_grow_while_writes_fail() {
        let mut retry = Retry::default();
        let mut pauses = Vec::new();
        for _ in 0..12 {
            retry.begin();
            retry.failed();
            retry.failed();
            let pause = retry.pause().unwrap();
            pauses.push(pause);
            tokio::time::sleep(pause).await;
        }
        assert!(pauses.is_sorted() && pauses[0] == MIN_PAUSE && pauses[11] > MIN_PAUSE * 20, "{pauses:?}");
        // One cycle without a failure resets the backoff.
        retry.begin();
        assert_eq!(retry.pause(), None);
        retry.begin();
        retry.failed();
        assert_eq!(retry.pause(), Some(MIN_PAUSE));
    }
}
