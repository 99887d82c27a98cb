//! A client that inserts rows on the current leader, to measure how long the cluster accepts no writes.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::Config;
use tokio_util::task::AbortOnDropHandle;

use pgherd_io::spawn;

use super::observer::SqlSession;

/// Pause between two rows.
const INTERVAL: Duration = Duration::from_millis(20);

/// Timeout for connecting and for each row. A server that has gone away may not close its connections.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1000);

/// The table for these rows.
pub(super) const TABLE: &str = "tour_pulse";

/// Inserts rows until it is dropped.
pub(super) struct Writer {
    acknowledged: Arc<Mutex<Vec<Instant>>>,
    _task: AbortOnDropHandle<()>,
}

impl Writer {
    /// Starts the background task.
    pub(super) fn start(target: Config) -> Self {
        let acknowledged = Arc::new(Mutex::new(Vec::new()));
        let times = Arc::clone(&acknowledged);
        let task = spawn::task(async move {
            let mut session: Option<SqlSession> = None;
            let insert = format!("INSERT INTO {TABLE} DEFAULT VALUES");
            loop {
                if session.is_none() {
                    session = timeout(REQUEST_TIMEOUT, SqlSession::open(&target)).await.ok().and_then(Result::ok);
                }
                if let Some(open) = &session {
                    match timeout(REQUEST_TIMEOUT, open.run(&insert)).await {
                        Ok(Ok(_)) => times.lock().push(Instant::now()),
                        _ => session = None,
                    }
                }
                sleep(INTERVAL).await;
            }
        });
        Self { acknowledged, _task: AbortOnDropHandle::new(task) }
    }

    /// Whether the server has acknowledged a row after `start`.
    pub(super) fn has_written_since(&self, start: Instant) -> bool {
        self.times().last().is_some_and(|last| *last > start)
    }

    /// The longest time between two acknowledged rows after `start`. `start` itself counts as a row.
    pub(super) fn longest_pause(&self, start: Instant) -> Duration {
        longest_pause(&self.times(), start)
    }

    fn times(&self) -> Vec<Instant> {
        self.acknowledged.lock().clone()
    }
}

fn longest_pause(times: &[Instant], start: Instant) -> Duration {
    let mut longest = Duration::ZERO;
    let mut last = start;
    for time in times.iter().filter(|time| **time > start) {
        longest = longest.max(*time - last);
        last = *time;
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_longest_pause_includes_the_time_before_the_first_row() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        assert_eq!(longest_pause(&[at(300), at(320), at(900)], start), Duration::from_millis(580));
        assert_eq!(longest_pause(&[at(300), at(320), at(900)], at(310)), Duration::from_millis(580));
        assert_eq!(longest_pause(&[at(700), at(720)], start), Duration::from_millis(700));
        assert_eq!(longest_pause(&[], start), Duration::ZERO);
    }
}
