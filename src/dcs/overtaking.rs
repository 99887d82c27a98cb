//! Gives up a request that waits for a lost host, earlier than its time limit does.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// A request that has waited for this time is overtaken by a later one that is answered.
const STUCK: Duration = Duration::from_millis(300);

/// Counts the answers to [`super::Epochs::read_leader`].
#[derive(Default)]
pub(super) struct Overtaking(watch::Sender<u64>);

impl Overtaking {
    /// The majority of the store has answered a request.
    pub(super) fn answered(&self) {
        self.0.send_modify(|count| *count += 1);
    }

    /// Returns when a request that is sent now should be given up and repeated: its server is lost, or has passed it to
    /// a leader of the store that is. Only the first try may wait for this, or a slow store would never answer in time.
    pub(super) async fn overtaken(&self) {
        let (began, mut answers) = (Instant::now(), self.0.subscribe());
        while answers.changed().await.is_ok() && began.elapsed() < STUCK {}
    }
}
