//! Runs work on files outside of the loop's thread, and limits how long the loop waits for it.
//!
//! A disk, or the volume with the secrets, may not answer for minutes. If the loop waited for it, it could not renew
//! the leader's lease. So the loop continues with the values that it knows, and the work ends in the background.

use std::collections::BTreeMap;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SendError, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;

use super::ports::ReloadScope;

/// How long the loop waits. The shortest `ttl` is 5 s.
const LIMIT: Duration = Duration::from_millis(500);

/// The kinds of work, the most urgent one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FileJob {
    /// Store or delete the failsafe term.
    FailsafeTerm,
    /// Read the configuration and the files that it names.
    Reload(ReloadScope),
    /// Read the certificates for the status.
    Status,
    /// Store a copy of the dynamic configuration.
    Copy,
    /// Store the members' addresses.
    MemberUrls,
}

type Work = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Queue {
    /// New work replaces waiting work of the same kind, so the queue stays short while the disk does not answer.
    waiting: BTreeMap<FileJob, Work>,
    /// The thread is running.
    is_busy: bool,
    /// The loop has already waited for [`LIMIT`] while the present work was running.
    is_late: bool,
}

/// A thread that exists while there is work. It does one job at a time, so a disk that does not answer blocks no more
/// than one thread.
#[derive(Clone, Default)]
pub(super) struct FileThread(Arc<Mutex<Queue>>);

impl FileThread {
    /// Orders the work and returns its outcome. `None`: there is none yet; `late` gets it when the work is done. Must
    /// be called inside a runtime.
    pub(super) fn run<T: Send + 'static>(
        &self,
        kind: FileJob,
        work: impl FnOnce() -> T + Send + 'static,
        late: impl FnOnce(T) + Send + 'static,
    ) -> Option<T> {
        // This channel has no buffer: an outcome that is not received here comes back as an error.
        let (sender, receiver) = sync_channel(0);
        let work: Work = Box::new(move || {
            if let Err(SendError(outcome)) = sender.send(work()) {
                late(outcome);
            }
        });
        let mut queue = self.0.lock();
        queue.waiting.insert(kind, work);
        if !mem::replace(&mut queue.is_busy, true) {
            queue.is_late = false;
            let thread = self.clone();
            tokio::task::spawn_blocking(move || thread.work());
        }
        let limit = if queue.is_late { Duration::ZERO } else { LIMIT };
        drop(queue);
        let outcome = receiver.recv_timeout(limit);
        if outcome.as_ref().is_err_and(|error| *error == RecvTimeoutError::Timeout) {
            self.0.lock().is_late = true;
        }
        outcome.ok()
    }

    /// Works until nothing is left to do.
    fn work(&self) {
        loop {
            let mut queue = self.0.lock();
            let next = queue.waiting.pop_first();
            (queue.is_busy, queue.is_late) = (next.is_some(), false);
            drop(queue);
            let Some((_, work)) = next else { return };
            // A panic was logged already. The remaining work must still be done.
            let _ = catch_unwind(AssertUnwindSafe(work));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn the_loop_does_not_wait_for_a_disk_that_does_not_answer() {
        let thread = FileThread::default();
        let (disk, answer) = channel::<()>();
        let (late, outcome) = channel();
        let read = move || answer.recv().is_ok();
        assert_eq!(thread.run(FileJob::Status, read, move |read| late.send(read).unwrap()), None);

        let began = Instant::now();
        let (late, copies) = channel();
        for version in 1..=3 {
            let late = late.clone();
            assert_eq!(thread.run(FileJob::Copy, move || version, move |version| late.send(version).unwrap()), None);
        }
        assert!(began.elapsed() < LIMIT, "the loop waits only once");

        disk.send(()).unwrap();
        assert_eq!(outcome.recv_timeout(Duration::from_secs(60)), Ok(true));
        drop(late);
        assert_eq!(copies.iter().collect::<Vec<_>>(), [3], "only the last copy is written");
        // It waits again, however busy this machine is.
        while thread.run(FileJob::Copy, || 4, drop) != Some(4) {}
    }
}
