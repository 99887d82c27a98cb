//! The way in which tests wait for a condition:
//!
//! ```ignore
//! let mut wait = Wait::at_most(LIMIT);
//! while !is_ready() {
//!     assert!(wait.pause().await, "it is not ready: {}", log());
//! }
//! ```

use std::time::Duration;

use tokio::time::Instant;

const SHORTEST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(250);

/// The time limit of a wait, and the pauses between its checks. A pause grows with the wait and with the duration of
/// the last check, because checks compete for the processor with the servers that they wait for.
pub struct Wait {
    limit: Duration,
    fixed_pause: Option<Duration>,
    began: Instant,
    check_began: Instant,
}

impl Wait {
    pub fn at_most(limit: Duration) -> Self {
        let now = Instant::now();
        Self { limit, fixed_pause: None, began: now, check_began: now }
    }

    /// For a test that measures the wait, or that must not miss a short state.
    pub fn every(self, pause: Duration) -> Self {
        Self { fixed_pause: Some(pause), ..self }
    }

    /// Sleeps until the next check. `false`: the time is over.
    #[must_use]
    pub async fn pause(&mut self) -> bool {
        let Some(pause) = self.next_pause() else { return false };
        tokio::time::sleep(pause).await;
        true
    }

    /// Like [`Self::pause`], without a runtime.
    #[must_use]
    pub fn pause_thread(&mut self) -> bool {
        self.next_pause().map(std::thread::sleep).is_some()
    }

    fn next_pause(&mut self) -> Option<Duration> {
        let waited = self.began.elapsed();
        let growing = (waited / 20).max(3 * self.check_began.elapsed()).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
        let pause = self.fixed_pause.unwrap_or(growing);
        self.check_began = Instant::now() + pause;
        (waited < self.limit).then_some(pause)
    }
}
