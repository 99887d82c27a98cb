//! One run of an agent's process. Everything that it started pauses while the process is suspended, and ends with it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};

/// One run of an agent's process. It can be suspended, and it ends once.
#[derive(Default)]
pub(crate) struct AgentProcess {
    /// The state that the agent's REST API reads. Set once, when the agent starts.
    pub(crate) shared: std::sync::OnceLock<Arc<pgherd::agent::SharedState>>,
    /// Where that API records what the member promises.
    pub(crate) promises: crate::promises::SavedPromises,
    is_over: AtomicBool,
    is_frozen: AtomicBool,
    /// Number of orders to stop the server immediately, whether or not one was running. A start in progress compares it
    /// and gives up.
    pub(crate) immediate_stops: std::sync::atomic::AtomicU64,
    wakers: parking_lot::Mutex<Vec<Waker>>,
}

impl AgentProcess {
    pub(crate) fn new(promises: crate::promises::SavedPromises) -> Self {
        Self { promises, ..Self::default() }
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.is_frozen.load(Ordering::Relaxed)
    }

    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    pub(crate) fn end(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    pub(crate) fn freeze(&self, frozen: bool) {
        self.is_frozen.store(frozen, Ordering::Relaxed);
        if !frozen {
            self.wakers.lock().drain(..).for_each(Waker::wake);
        }
    }

    /// Runs a future as a part of this process: it makes no progress while the process is suspended or after it has
    /// ended.
    pub(crate) async fn run<F: Future>(&self, future: F) -> F::Output {
        let mut future = std::pin::pin!(future);
        std::future::poll_fn(|context| {
            if self.is_frozen() || self.is_over() {
                self.wakers.lock().push(context.waker().clone());
                return Poll::Pending;
            }
            future.as_mut().poll(context)
        })
        .await
    }
}
