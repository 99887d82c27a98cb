//! `GET /watch/CHECK`: the health check `GET /CHECK`, whose response waits for a change of role. So a load balancer
//! learns at once of a new leader, and sends about one request per second instead of many.
//!
//! HAProxy reads the response in two ways. `option httpchk` reads the status code. `agent-check` reads the words of
//! the status line (HAProxy's configuration manual, chapter 5.2): `down` removes the server at once, while an agent
//! that does not answer has no effect. So HAProxy can ignore the restart of an agent, and still react at once to a
//! demotion.
//!
//! While the member is being promoted, a request waits for the end of the promotion, so that HAProxy does not have to
//! ask again: it connects clients to the new leader a few milliseconds after it accepts writes.
//!
//! Every client that may send health checks may send this request: it returns the same information, and needs no other
//! port. The agent never connects to HAProxy. Commands to its runtime API (`set server … health up`) are not faster,
//! and this API has no authentication: with access to it, a database host could redirect all clients. A waiting request
//! ends after [`MAX_DELAY`], and the limits for connections apply to it.

use std::time::Duration;

use hyper::StatusCode;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::health::{self, Query};
use super::rest_backend::{RestBackend, RoleState};
use super::snapshot::with_status_snapshot;
use super::wire::ApiResponse;

/// The longest delay of a response. Clients need a longer timeout.
pub(super) const MAX_DELAY: Duration = Duration::from_secs(1);

/// For this time after a change, responses are not delayed: a client may have been between two requests.
const NO_DELAY_AFTER_CHANGE: Duration = Duration::from_secs(3);

/// How often PostgreSQL is asked whether its promotion has ended. The agent's loop notices the end a little later.
pub(super) const PROMOTION_POLL: Duration = Duration::from_millis(20);

/// The checks whose result changes at the end of a promotion. Until then, their clients take the member for a replica,
/// so a late negative response does no harm.
const PRIMARY_CHECKS: [&str; 4] = ["/", "/primary", "/master", "/read-write"];

/// Answers the request after the next change of role, or after [`MAX_DELAY`]. `path` is the whole path of the request.
pub(super) async fn answer(node: &dyn RestBackend, path: &str, query: &Query) -> ApiResponse {
    let deadline = Instant::now() + MAX_DELAY;
    let check = check_path(path);
    let mut changes = node.role_changes();
    if changes.borrow_and_update().since.elapsed() >= NO_DELAY_AFTER_CHANGE {
        // Without a change, the current status is returned, too.
        let _ = timeout_at(deadline, changes.changed()).await;
    }
    let mut status = check_now(node, check, query).await;
    while status != StatusCode::OK
        && PRIMARY_CHECKS.contains(&check)
        && is_being_promoted(&changes)
        && Instant::now() < deadline
    {
        let _ = timeout(PROMOTION_POLL, changes.changed()).await;
        status = check_now(node, check, query).await;
    }
    // An agent that has just started has not decided yet. The word `down` would end the connections of a primary that
    // continues to lead.
    let has_decided = node.facts().last_decision.0 > 0;
    match status {
        StatusCode::OK => ApiResponse::status_line(status, "up"),
        _ if has_decided => ApiResponse::status_line(status, "down # not in this role"),
        _ => ApiResponse::status_only(status),
    }
}

async fn check_now(node: &dyn RestBackend, check: &str, query: &Query) -> StatusCode {
    with_status_snapshot(node, false, |snapshot| health::check(snapshot, check, query)).await
}

/// Whether the member leads and its server is still a standby.
fn is_being_promoted(changes: &watch::Receiver<RoleState>) -> bool {
    let role = *changes.borrow();
    role.leads && role.is_primary == Some(false)
}

/// The path of the health check itself. Some checks, such as `/sync`, are known by their whole path.
fn check_path(path: &str) -> &str {
    let check = path.trim_start_matches('/').strip_prefix("watch").unwrap_or(path);
    if check.is_empty() { "/" } else { check }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::fake::{FakeNode, leader_facts, primary_live};
    use crate::wire::ResponseShape;

    /// Sends the request. Returns the status code, the words of the status line, and the delay.
    async fn watch(node: &FakeNode, check: &str) -> (u16, &'static str, Duration) {
        let began = Instant::now();
        let response = answer(node, &format!("/watch{check}"), &Query::new()).await;
        let words = match response.shape {
            ResponseShape::StatusLine { reason } => reason,
            ResponseShape::StatusOnly => "",
            other => panic!("{other:?}"),
        };
        (response.status.as_u16(), words, began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_waits_for_a_change_of_role_but_not_long() {
        let node = Arc::new(FakeNode::replica());
        assert_eq!(watch(&node, "/primary").await, (503, "down # not in this role", Duration::ZERO), "just started");
        tokio::time::sleep(NO_DELAY_AFTER_CHANGE).await;
        assert_eq!(watch(&node, "/primary").await.2, MAX_DELAY);
        assert_eq!(watch(&node, "/replica").await, (200, "up", MAX_DELAY));

        let waiting = tokio::spawn({
            let node = Arc::clone(&node);
            async move { watch(&node, "/primary").await }
        });
        let delay = Duration::from_millis(300);
        tokio::time::sleep(delay).await;
        *node.facts.lock() = leader_facts();
        *node.live.lock() = Some(primary_live());
        node.change_role(true);
        assert_eq!(waiting.await.unwrap(), (200, "up", delay), "the response follows at once");
        assert_eq!(watch(&node, "/primary").await, (200, "up", Duration::ZERO), "also for another client");
        assert_eq!(watch(&node, "/replica").await, (503, "down # not in this role", Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_waits_for_the_end_of_the_promotion() {
        let node = Arc::new(FakeNode::replica());
        tokio::time::sleep(NO_DELAY_AFTER_CHANGE).await;
        let ask = |check: &'static str| {
            let node = Arc::clone(&node);
            tokio::spawn(async move { watch(&node, check).await })
        };
        let quarter = MAX_DELAY / 4;
        let before = ask("/primary");
        tokio::time::sleep(quarter).await;
        node.begin_promotion();
        let during = ask("/primary");
        assert_eq!(ask("/replica").await.unwrap(), (200, "up", Duration::ZERO), "other checks do not wait");
        tokio::time::sleep(quarter).await;
        // The agent's loop has not noticed this yet.
        *node.live.lock() = Some(primary_live());
        for (response, least) in [(before, 2 * quarter), (during, quarter)] {
            let (code, words, delay) = response.await.unwrap();
            assert_eq!((code, words), (200, "up"));
            assert!((least..least + 2 * PROMOTION_POLL).contains(&delay), "{delay:?}");
        }

        let node = FakeNode::replica();
        node.begin_promotion();
        let (code, _, delay) = watch(&node, "/primary").await;
        assert!(code == 503 && (MAX_DELAY..MAX_DELAY + 2 * PROMOTION_POLL).contains(&delay), "{code} {delay:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn every_health_check_can_be_watched() {
        let node = FakeNode::replica().settings(json!({"synchronous_mode": true}));
        if let Some(view) = node.view.lock().as_mut() {
            view.sync.voters = vec!["pg2".into()];
        }
        for (check, code) in [("/sync", 200), ("/read-only-sync", 200), ("/async", 503), ("/replica", 200), ("", 503)] {
            assert_eq!(watch(&node, check).await.0, code, "{check}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_that_has_not_decided_says_nothing() {
        let node = FakeNode::replica();
        node.facts.lock().last_decision = (0, String::new());
        assert_eq!(watch(&node, "/primary").await, (503, "", Duration::ZERO));
    }
}
