//! Which changes must notify the agent's loop, and which must not.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pgherd::cluster::{FailoverKey, Lsn, Status, SyncState};
use pgherd::dcs::Dcs;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::dcs_contract::backend::{TestCluster, object};
use crate::support::wait::Wait;

/// Limit for everything that may take some time on a busy machine.
pub(crate) const SOON: Duration = Duration::from_secs(60);

/// The time without a notification after which none is expected any more.
const PAUSE: Duration = Duration::from_secs(1);

/// A member that waits for notifications, and a second one that writes a probe key, which always causes a notification.
pub(crate) struct Watcher {
    changes: watch::Receiver<u64>,
    _connection: Arc<dyn Dcs>,
    writer: Arc<dyn Dcs>,
}

/// Makes every probe value unique.
static PROBES: AtomicU64 = AtomicU64::new(0);

impl Watcher {
    pub(crate) async fn new(watcher: Arc<dyn Dcs>, writer: Arc<dyn Dcs>) -> Self {
        let changes = watcher.changes();
        let mut this = Self { changes, _connection: watcher, writer };
        // Probes before the watch is established are not notified.
        let mut wait = Wait::at_most(SOON);
        loop {
            this.write_probe().await;
            match timeout(PAUSE, this.changes.changed()).await {
                Ok(changed) => break changed.unwrap(),
                Err(_) => assert!(wait.pause().await, "no notification arrives"),
            }
        }
        this
    }

    /// Writes a new value. The backend does not repeat this write, and the disk of a busy machine may stand still for
    /// seconds.
    async fn write_probe(&self) {
        let probe = object(json!({"probe": PROBES.fetch_add(1, Ordering::Relaxed)}));
        let mut wait = Wait::at_most(SOON);
        while let Err(error) = self.writer.write_config(&probe, None).await {
            assert!(wait.pause().await, "{error:?}");
        }
    }

    pub(crate) async fn expect_change(&mut self, what: &str) {
        let notified = timeout(SOON, self.changes.changed()).await;
        notified.unwrap_or_else(|_| panic!("no notification of {what}")).unwrap();
    }

    /// Waits for the notifications that are still on their way. Returns how many there were so far.
    async fn settle(&mut self) -> u64 {
        while let Ok(Ok(())) = timeout(PAUSE, self.changes.changed()).await {}
        *self.changes.borrow()
    }

    /// Writes a probe. Returns whether it causes the only notification after the first `before`. On a busy machine, the
    /// notification of an earlier probe may be late, so callers must try again before they take `false` for an error.
    async fn notices_only_probe(&mut self, before: u64) -> bool {
        self.write_probe().await;
        self.expect_change("the probe").await;
        self.settle().await == before + 1
    }
}

/// How often the changes that must not be notified are repeated.
const TRIES: u64 = 5;

pub(crate) async fn important_changes_are_notified(cluster: &TestCluster) {
    let (a, b) = (cluster.agent("a").await, cluster.agent("b").await);
    let mut watcher = Watcher::new(a.clone(), b.clone()).await;
    b.touch_member(&object(json!({"state": "running", "role": "replica"}))).await.unwrap();
    watcher.expect_change("a new member").await;
    b.touch_member(&object(json!({"state": "stopped", "role": "replica"}))).await.unwrap();
    watcher.expect_change("a member's state").await;
    assert!(b.acquire_leader(None).await.unwrap());
    watcher.expect_change("a new leader").await;
    b.set_initialize("7710267184385916675").await.unwrap();
    watcher.expect_change("initialize").await;
    let request = FailoverKey { leader: Some("b".into()), ..FailoverKey::default() };
    b.write_failover(&request, None).await.unwrap();
    watcher.expect_change("a request").await;
    b.write_sync(&SyncState { leader: Some("b".into()), ..SyncState::default() }, None).await.unwrap();
    watcher.expect_change("sync").await;
    assert!(b.release_leader(None).await.unwrap());
    watcher.expect_change("a released leader key").await;
    cluster.backend.delete(&cluster.key("members/b")).await;
    watcher.expect_change("a deleted member").await;
}

pub(crate) async fn positions_are_not_notified(cluster: &TestCluster) {
    let (a, b) = (cluster.agent("a").await, cluster.agent("b").await);
    let value = |lsn: u64| object(json!({"state": "running", "role": "replica", "xlog_location": lsn, "timeline": 1}));
    b.touch_member(&value(1)).await.unwrap();
    let mut watcher = Watcher::new(a, b.clone()).await;
    for position in 2..2 + TRIES {
        let before = watcher.settle().await;
        b.touch_member(&value(position)).await.unwrap();
        b.write_history(&json!([])).await.unwrap();
        b.write_failover(&FailoverKey::default(), None).await.unwrap();
        if watcher.notices_only_probe(before).await {
            return;
        }
    }
    panic!("a position is notified");
}

pub(crate) async fn status_is_notified_to_all_but_the_leader(cluster: &TestCluster) {
    let (a, b, c) = (cluster.agent("a").await, cluster.agent("b").await, cluster.agent("c").await);
    assert!(a.acquire_leader(None).await.unwrap());
    let mut leader = Watcher::new(a.clone(), c.clone()).await;
    let mut follower = Watcher::new(b, c).await;
    for position in 7..7 + TRIES {
        // Probes notify both.
        let (before, _) = tokio::join!(leader.settle(), follower.settle());
        a.write_status(&Status { optime: Some(Lsn(position)), ..Status::default() }).await.unwrap();
        follower.expect_change("the leader's status").await;
        if leader.notices_only_probe(before).await {
            return;
        }
    }
    panic!("the member's own status is notified");
}

pub(crate) async fn an_expired_leader_is_notified(cluster: &TestCluster) {
    let (a, b, c) = (cluster.expiring_agent("a").await, cluster.agent("b").await, cluster.agent("c").await);
    let mut watcher = Watcher::new(b, c).await;
    assert!(a.acquire_leader(None).await.unwrap());
    watcher.expect_change("a new leader").await;
    watcher.expect_change("an expired leader key").await;
}
