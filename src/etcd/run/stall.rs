//! Restarts this host's server if it runs, but has stopped working.
//!
//! When etcd 3.4 removes a server whose host is dark, it can wait for a request to that host until TCP gives up, which
//! takes 5 to 15 minutes. It sends no message of Raft in that time, and still names its leader. A server that only
//! lacks a majority names none after two seconds. A restart loses nothing.

use std::time::Duration;

use tokio::time::Instant;

use super::Service;
use crate::client::{ServerStatus, View};

/// How long a server that names a leader may answer no read.
const LIMIT: Duration = Duration::from_secs(15);

/// A learner answers no reads, nor does a full server while it writes its data anew.
fn should_answer(status: &ServerStatus) -> bool {
    status.leader != 0 && !status.is_learner && !status.is_full
}

impl Service {
    /// Stops a stalled server; the duty of the same round starts it. `view`: of a look that has asked it first.
    pub(super) async fn stop_if_stalled(&mut self, view: Option<&View>) {
        let own = self.settings.client_url();
        if self.process.is_none() || view.is_some_and(|view| view.source == own) {
            self.stalled_since = None;
            return;
        }
        // A server that starts, or whose host is overloaded, does not give its state. That proves nothing.
        let Ok(status) = self.servers.status(&own).await else { return };
        if !should_answer(&status) {
            self.stalled_since = None;
        } else if self.stalled_since.get_or_insert_with(Instant::now).elapsed() >= LIMIT {
            tracing::warn!("etcd names a leader, but has answered no read for {LIMIT:?}; it is restarted");
            self.stalled_since = None;
            self.stop().await;
        }
    }
}
