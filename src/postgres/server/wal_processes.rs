//! Watches the WAL receiver and the WAL senders. PostgreSQL does not report when one of them exits, but the kernel
//! does.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::processes::process::process_ended;
use pgherd_io::spawn;

/// If these processes exit repeatedly, the notifications are spaced out: by the first value, then doubled up to the
/// second, until there was no exit for as long as the third. A standby that reconnects all the time must not keep the
/// agent's loop busy.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);
const CALM_PERIOD: Duration = Duration::from_secs(30);

/// The processes found by the last probe, each with a task that waits for its exit.
#[derive(Default)]
pub(super) struct WalProcesses {
    watched: Mutex<BTreeMap<i32, AbortOnDropHandle<()>>>,
    pace: Arc<Mutex<EventThrottle>>,
}

impl WalProcesses {
    /// Notifies `events` when one of these processes exits. A process that cannot be watched is skipped until the next
    /// probe. A finished task is removed, because its process ID may belong to another process now. `is_all`: `seen` is
    /// the complete list, so the other processes are no longer watched. Probes by the REST API read only part of the
    /// list.
    pub(super) fn watch(&self, seen: &[i32], is_all: bool, events: &Arc<Notify>) {
        let mut watched = self.watched.lock();
        watched.retain(|pid, waits| (!is_all || seen.contains(pid)) && !waits.is_finished());
        for pid in seen {
            watched.entry(*pid).or_insert_with(|| {
                let (pid, events, pace) = (*pid, Arc::clone(events), Arc::clone(&self.pace));
                AbortOnDropHandle::new(spawn::task(async move {
                    if process_ended(pid).await {
                        let at = pace.lock().next(Instant::now());
                        tokio::time::sleep_until(at).await;
                        events.notify_one();
                    }
                }))
            });
        }
    }
}

/// Decides when an exit is reported.
#[derive(Debug, Default)]
struct EventThrottle {
    last: Option<Instant>,
    pause: Duration,
}

impl EventThrottle {
    /// When to report an exit that was noticed at `now`. Exits during the wait for a notification share it.
    fn next(&mut self, now: Instant) -> Instant {
        let Some(last) = self.last.filter(|last| now < *last + CALM_PERIOD) else {
            *self = Self { last: Some(now), pause: Duration::ZERO };
            return now;
        };
        if now < last {
            return last;
        }
        self.pause = (self.pause * 2).clamp(FIRST_PAUSE, LONGEST_PAUSE);
        let at = now.max(last + self.pause);
        self.last = Some(at);
        at
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    struct KillOnDrop(Child);

    impl KillOnDrop {
        fn sleeper() -> Self {
            Self(Command::new("/bin/sleep").arg("600").spawn().unwrap())
        }

        fn pid(&self) -> i32 {
            i32::try_from(self.0.id()).unwrap()
        }
    }

    impl Drop for KillOnDrop {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    #[tokio::test]
    async fn an_exit_is_reported_once() {
        let (streams, events) = (WalProcesses::default(), Arc::new(Notify::new()));
        let mut child = KillOnDrop::sleeper();
        let pid = child.pid();
        streams.watch(&[pid], true, &events);
        streams.watch(&[pid], true, &events);
        child.0.kill().unwrap();
        tokio::time::timeout(LONG, events.notified()).await.unwrap();
        child.0.wait().unwrap();
        // The process has just exited. Watching it again must not cause another event, or each probe would trigger the
        // next one.
        streams.watch(&[pid], true, &events);
        let until_tried = async {
            while !streams.watched.lock()[&pid].is_finished() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(LONG, until_tried).await.unwrap();
        let reported = tokio::time::timeout(Duration::ZERO, events.notified());
        assert!(reported.await.is_err());
    }

    /// The number of this process's descriptors that refer to `pid`.
    fn descriptors(pid: i32) -> usize {
        let opened = std::fs::read_dir("/proc/self/fdinfo").unwrap().filter_map(Result::ok);
        let texts = opened.filter_map(|entry| std::fs::read_to_string(entry.path()).ok());
        texts.filter(|text| text.lines().any(|line| line == format!("Pid:\t{pid}"))).count()
    }

    #[tokio::test]
    async fn a_missing_process_is_no_longer_watched() {
        let (streams, events) = (WalProcesses::default(), Arc::new(Notify::new()));
        let child = KillOnDrop::sleeper();
        let open = async |wanted: usize| {
            let until_open = async {
                while descriptors(child.pid()) != wanted {
                    tokio::task::yield_now().await;
                }
            };
            tokio::time::timeout(LONG, until_open).await.unwrap();
        };
        for _ in 0..3 {
            streams.watch(&[child.pid()], true, &events);
            open(1).await;
        }
        streams.watch(&[], false, &events);
        // A task that was ended would close its descriptor now.
        tokio::task::yield_now().await;
        open(1).await;
        streams.watch(&[], true, &events);
        open(0).await;
    }

    #[test]
    fn repeated_exits_are_throttled() {
        let begin = Instant::now();
        let seconds = |at: Instant| (at - begin).as_secs_f64();
        let mut pace = EventThrottle::default();
        // Ten exits per second for two minutes.
        let mut reported: Vec<f64> = Vec::new();
        for tenth in 0..1_200 {
            let at = seconds(pace.next(begin + Duration::from_millis(100 * tenth)));
            if reported.last() != Some(&at) {
                reported.push(at);
            }
        }
        assert_eq!(reported[0], 0.0);
        assert!(reported[1] <= 0.5 && reported.len() < 20, "{reported:?}");
        assert!(reported.windows(2).skip(6).all(|pair| pair[1] - pair[0] >= 10.0), "{reported:?}");
        // After a calm period the next exit is reported at once.
        let later = begin + Duration::from_secs(300);
        assert_eq!(pace.next(later), later);
        // Two exits at the same time cause one notification.
        let mut pace = EventThrottle::default();
        pace.next(begin);
        let second = pace.next(begin + Duration::from_millis(1));
        assert_eq!(pace.next(begin + Duration::from_millis(2)), second);
    }
}
