//! The bounded queue between the callers and the thread that writes the log.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

pub(super) struct Queue {
    inner: Mutex<QueueState>,
    /// Signalled when a line was added.
    filled: Condvar,
    /// Signalled when all lines are written.
    idle: Condvar,
}

struct QueueState {
    lines: VecDeque<String>,
    /// Maximum number of lines; 0: no limit.
    limit: usize,
    dropped: usize,
    is_writing: bool,
}

impl Queue {
    pub(super) fn new(limit: usize) -> Self {
        let inner = QueueState { lines: VecDeque::new(), limit, dropped: 0, is_writing: false };
        Self { inner: Mutex::new(inner), filled: Condvar::new(), idle: Condvar::new() }
    }

    pub(super) fn set_limit(&self, limit: usize) {
        self.inner.lock().limit = limit;
    }

    /// Adds a line, or drops it if the queue is full. Before the next line after a loss, `loss_message` reports the
    /// number of dropped lines.
    pub(super) fn put(&self, line: String, loss_message: impl FnOnce(usize) -> String) {
        let mut inner = self.inner.lock();
        if inner.limit > 0 && inner.lines.len() >= inner.limit {
            inner.dropped += 1;
            return;
        }
        inner.lines.push_back(line);
        let dropped = std::mem::take(&mut inner.dropped);
        if dropped > 0 {
            inner.lines.push_back(loss_message(dropped));
        }
        drop(inner);
        self.filled.notify_one();
    }

    /// Returns the number of queued lines, and of lines dropped since the last report.
    pub(super) fn waiting(&self) -> (usize, usize) {
        let inner = self.inner.lock();
        (inner.lines.len(), inner.dropped)
    }

    /// Waits for lines and takes them all. The caller must call [`Queue::written`] afterwards.
    pub(super) fn take(&self) -> Option<VecDeque<String>> {
        let mut inner = self.inner.lock();
        while inner.lines.is_empty() {
            self.filled.wait(&mut inner);
        }
        inner.is_writing = true;
        Some(std::mem::take(&mut inner.lines))
    }

    pub(super) fn written(&self) {
        self.inner.lock().is_writing = false;
        self.idle.notify_all();
    }

    /// Waits until all lines are written, or until the limit.
    pub(super) fn flush(&self, limit: Duration) {
        let busy = |inner: &mut QueueState| inner.is_writing || !inner.lines.is_empty();
        self.idle.wait_while_for(&mut self.inner.lock(), busy, limit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_lines_are_counted_and_reported_once() {
        let queue = Queue::new(2);
        let put = |text: &str| queue.put(text.to_owned(), |dropped| format!("dropped {dropped}"));
        ["a", "b", "c", "d"].iter().for_each(|text| put(text));
        assert_eq!(queue.waiting(), (2, 2));
        assert_eq!(queue.take().unwrap(), ["a", "b"]);
        assert_eq!(queue.waiting(), (0, 2));
        queue.written();
        put("e");
        put("f");
        queue.set_limit(0);
        put("g");
        assert_eq!(queue.take().unwrap(), ["e", "dropped 2", "g", "dropped 1"]);
    }

    #[test]
    fn flushing_ends_when_all_is_written_or_at_the_limit() {
        let queue = Queue::new(0);
        queue.flush(Duration::from_secs(60));
        queue.put("a".to_owned(), |_| String::new());
        queue.flush(Duration::from_millis(1));
        assert_eq!(queue.waiting(), (1, 0), "nothing writes the line");
        std::thread::scope(|scope| {
            scope.spawn(|| {
                queue.take();
                queue.written();
            });
            queue.flush(Duration::from_secs(60));
            assert_eq!((queue.waiting(), queue.inner.lock().is_writing), ((0, 0), false));
        });
    }
}
