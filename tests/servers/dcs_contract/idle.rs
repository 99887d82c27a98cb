//! How many requests members at rest send.

use std::time::Duration;

use pgherd::dcs::Leadership;
use serde_json::json;
use tokio::time::sleep;

use crate::dcs_contract::backend::object;
use crate::dcs_contract::cases_notifications::SOON;
use crate::support::wait::Wait;

const CYCLES: u32 = 5;

/// Runs cycles in which nothing changes, as the agents' loops do. Asserts that together the members send at most
/// `limit` requests per cycle. `count` returns the number of all requests so far.
pub(crate) async fn expect_few_requests(
    leader: Option<&dyn Leadership>,
    replica: Option<&dyn Leadership>,
    loop_wait: Duration,
    limit: u32,
    count: impl AsyncFn() -> f64,
) {
    let member = |role: &str| object(json!({"state": "running", "role": role}));
    // A pause would lengthen a cycle, which then needs another request.
    let mut wait = Wait::at_most(SOON).every(Duration::ZERO);
    loop {
        let before = count().await;
        for _ in 0..CYCLES {
            if let Some(leader) = leader {
                assert!(!leader.load().await.unwrap().is_unlocked());
                assert!(leader.renew_leader(None).await.unwrap());
                leader.touch_member(&member("primary")).await.unwrap();
            }
            if let Some(replica) = replica {
                replica.load().await.unwrap();
                replica.touch_member(&member("replica")).await.unwrap();
            }
            sleep(loop_wait).await;
        }
        let sent = count().await - before;
        if sent <= f64::from(CYCLES * limit) {
            return;
        }
        // The first cycles write the members and open the watches.
        assert!(wait.pause().await, "{sent} requests in {CYCLES} cycles");
    }
}
