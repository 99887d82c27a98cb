//! Requests to stop a command that keeps programs running: Ctrl-C (SIGINT), SIGTERM, or SIGHUP from a closed terminal.

use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::failure::Failure;
use super::spawn;

/// Listens for the signals. The first one requests a clean stop, the second one an immediate stop.
pub struct StopRequest {
    requested: CancellationToken,
    forced: CancellationToken,
    _listener: AbortOnDropHandle<()>,
}

impl StopRequest {
    /// Installs the signal handlers.
    pub fn listen() -> Result<Self, Failure> {
        let open = |kind| signal(kind).map_err(|error| Failure::new("signals cannot be handled").because(error));
        let mut interrupt = open(SignalKind::interrupt())?;
        let mut terminate = open(SignalKind::terminate())?;
        let mut hang_up = open(SignalKind::hangup())?;
        let (requested, forced) = (CancellationToken::new(), CancellationToken::new());
        let order = [requested.clone(), forced.clone()];
        let listener = spawn::task(async move {
            for token in order {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                    _ = hang_up.recv() => {}
                }
                token.cancel();
            }
        });
        Ok(Self { requested, forced, _listener: AbortOnDropHandle::new(listener) })
    }

    /// Waits for the first signal.
    pub async fn requested(&self) {
        self.requested.cancelled().await;
    }

    /// Waits for the second signal.
    pub async fn forced(&self) {
        self.forced.cancelled().await;
    }

    /// Whether the second signal has arrived.
    pub fn is_forced(&self) -> bool {
        self.forced.is_cancelled()
    }
}
