//! How a command waits for a state: it looks, and looks again after a change in the DCS or a short time.

use std::future::pending;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The usual time between two looks. Positions, timelines and recorded operations change without an event.
const PERIOD: Duration = Duration::from_millis(500);

/// What one look has found.
pub enum Look<T, E> {
    /// The state is reached.
    Done(T),
    /// It is not reached yet. The wait ends with this result if its time is over.
    NotYet(Result<T, E>),
    /// Work is in progress that may take any time: the time limit counts from now.
    Progress,
}

/// Decides when to look again.
pub struct Waiter {
    period: Duration,
    changes: Option<watch::Receiver<u64>>,
}

impl Default for Waiter {
    fn default() -> Self {
        Self::every(PERIOD)
    }
}

impl Waiter {
    /// Looks at this interval.
    pub fn every(period: Duration) -> Self {
        Self { period, changes: None }
    }

    /// Also looks after each change of a cluster's keys.
    pub fn and_after(self, changes: watch::Receiver<u64>) -> Self {
        Self { changes: Some(changes), ..self }
    }

    /// Looks until the state is reached, a look fails, or the time limit is over. The last look is at the limit.
    pub async fn until<T, E>(
        mut self,
        limit: Duration,
        mut look: impl AsyncFnMut() -> Result<Look<T, E>, E>,
    ) -> Result<T, E> {
        let mut since = Instant::now();
        loop {
            match look().await? {
                Look::Done(value) => return Ok(value),
                Look::NotYet(result) if since.elapsed() >= limit => return result,
                Look::NotYet(_) => {}
                Look::Progress => since = Instant::now(),
            }
            self.pause_at_most(limit.saturating_sub(since.elapsed())).await;
        }
    }

    /// Waits for a condition that cannot fail. Returns whether it was met within the time limit.
    pub async fn until_true(self, limit: Duration, mut condition: impl AsyncFnMut() -> bool) -> bool {
        let look = async || Ok(if condition().await { Look::Done(true) } else { Look::NotYet(Ok(false)) });
        // The compiler limits how deeply futures may contain each other.
        Box::pin(self.until::<_, ()>(limit, look)).await.unwrap_or(false)
    }

    /// Returns when the next look is due.
    pub async fn pause(&mut self) {
        self.pause_at_most(Duration::MAX).await;
    }

    async fn pause_at_most(&mut self, limit: Duration) {
        let changed = async {
            let Some(changes) = &mut self.changes else { return pending().await };
            if changes.changed().await.is_err() {
                pending().await
            }
        };
        let _ = timeout(self.period.min(limit), changed).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(1200);

    /// The result of a wait, and the times of its looks in milliseconds.
    async fn wait(waiter: Waiter, mut look: impl FnMut(u128) -> Look<u8, String>) -> (Result<u8, String>, Vec<u128>) {
        let (began, mut times) = (Instant::now(), Vec::new());
        let look = async || {
            times.push(began.elapsed().as_millis());
            Ok(look(began.elapsed().as_millis()))
        };
        let result = waiter.until(LIMIT, look).await;
        (result, times)
    }

    fn not_yet(ms: u128) -> Look<u8, String> {
        Look::NotYet(Err(format!("not after {ms} ms")))
    }

    #[tokio::test(start_paused = true)]
    async fn the_result_is_that_of_the_look_at_the_limit() {
        let expected = (Err("not after 1200 ms".to_owned()), vec![0, 500, 1000, 1200]);
        assert_eq!(wait(Waiter::default(), not_yet).await, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_counts_from_the_last_progress() {
        let (result, _) = wait(Waiter::default(), |ms| if ms <= 5000 { Look::Progress } else { not_yet(ms) }).await;
        assert_eq!(result, Err("not after 6200 ms".to_owned()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_is_seen_at_once_and_an_ended_watch_is_no_change() {
        let (sender, changes) = watch::channel(0);
        let change = async move {
            tokio::time::sleep(Duration::from_millis(30)).await;
            sender.send_replace(1);
        };
        let waiting =
            wait(Waiter::default().and_after(changes), |ms| if ms > 30 { Look::Done(7) } else { not_yet(ms) });
        assert_eq!(tokio::join!(waiting, change).0, (Ok(7), vec![0, 30, 530]));
    }
}
