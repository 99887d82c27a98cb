//! `GET /watch/route`: whether a load balancer should send new connections to this member. A failure does not mean that
//! open sessions must end, so the check can be strict: `/watch/primary` must also succeed while the server restarts.
//!
//! Patroni and earlier agents take `/watch/route/primary` and `/watch/route/replica` for `/primary` and `/replica`. So
//! one configuration of a load balancer fits all members.

use hyper::StatusCode;
use tokio::time::{Instant, sleep_until};

use pgherd_cluster::{ClusterView, Member};
use pgherd_io::routing::{Balancer, Traffic};

use super::health::{self, Query};
use super::rest_backend::RestBackend;
use super::snapshot::with_status_snapshot;
use super::status::StatusSnapshot;
use super::watch::{MAX_DELAY, PROMOTION_POLL};
use super::wire::ApiResponse;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Open,
    /// The leader's server is starting or being promoted.
    OpensSoon,
    Closed,
}

/// `None`: the path is that of another health check.
pub(super) fn traffic(path: &str) -> Option<Traffic> {
    match path.trim_matches('/') {
        "watch/route" | "watch/route/primary" => Some(Traffic::Writes),
        "watch/route/replica" => Some(Traffic::Reads),
        _ => None,
    }
}

/// Answers when the load balancer would learn something new, or after [`MAX_DELAY`].
pub(super) async fn answer(node: &dyn RestBackend, balancer: Balancer, query: &Query) -> ApiResponse {
    let (routing, deadline) = (node.routing(), Instant::now() + MAX_DELAY);
    let (mut role, mut openness) = (node.role_changes(), routing.openness());
    // Just after a change, another load balancer with the same address may have got the last answer.
    let known = routing.last_answer(&balancer).filter(|last| last.since.elapsed() >= MAX_DELAY);
    loop {
        let verdict = with_status_snapshot(node, false, |snapshot| judge(snapshot, balancer.1, query)).await;
        let is_open = *openness.borrow_and_update() && verdict == Verdict::Open;
        if known.is_none_or(|known| known.is_open != is_open) || Instant::now() >= deadline {
            routing.note_answer(balancer, is_open);
            return ApiResponse::status_only(if is_open { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE });
        }
        let next_look = if verdict == Verdict::OpensSoon { Instant::now() + PROMOTION_POLL } else { deadline };
        tokio::select! {
            biased;
            Ok(()) = openness.changed() => {}
            Ok(()) = role.changed() => {}
            () = sleep_until(next_look) => {}
        }
    }
}

fn judge(snapshot: &StatusSnapshot<'_>, traffic: Traffic, query: &Query) -> Verdict {
    let passes = |check| snapshot.live.is_some() && health::check(snapshot, check, query) == StatusCode::OK;
    let facts = snapshot.facts;
    let is_open = match traffic {
        Traffic::Writes if facts.report.commit_wait.is_some() || snapshot.dynamic.is_standby_cluster() => false,
        Traffic::Writes if facts.holds_lock && !passes("/primary") => return Verdict::OpensSoon,
        Traffic::Writes => passes("/primary"),
        Traffic::Reads if is_in_outdated_site(snapshot) => false,
        // Without a standby, the leader may take no writes, and the load balancer would not find it for reads.
        Traffic::Reads if facts.holds_lock => snapshot.live.is_some_and(|live| live.replication.is_empty()),
        Traffic::Reads => {
            let has_leader = snapshot.view.is_some_and(|view| view.leader_name().is_some());
            passes("/replica") && (!has_leader || snapshot.replication_state() == Some("streaming"))
        }
    };
    if is_open { Verdict::Open } else { Verdict::Closed }
}

/// Whether this is the standby site of two, and gets no WAL. Its members measure their lag only against its own leader.
fn is_in_outdated_site(snapshot: &StatusSnapshot<'_>) -> bool {
    let streams = snapshot.view.and_then(ClusterView::leader_member).is_some_and(Member::is_streaming);
    snapshot.dynamic.sites.as_ref().is_some_and(|sites| !sites.writes()) && !streams
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;
    use serde_json::json;
    use tokio::time::sleep;

    use super::*;
    use crate::fake::{FakeNode, primary_live};
    use crate::rest_backend::LiveStatus;
    use pgherd_cluster::sites::{SITES, SiteRecord};
    use pgherd_cluster::{CommitWait, PostgresState, WaitCause};

    /// Returns whether the route is open, and the delay of the answer.
    async fn ask(node: &FakeNode, traffic: Traffic) -> (bool, Duration) {
        let began = Instant::now();
        let response = answer(node, ("10.0.0.9".to_owned(), traffic), &Query::new()).await;
        (response.status == StatusCode::OK, began.elapsed())
    }

    fn change_live(node: &FakeNode, change: fn(&mut LiveStatus)) {
        change(node.live.lock().as_mut().unwrap());
    }

    fn let_commits_hang(node: &FakeNode) {
        change_live(node, |live| live.replication.clear());
        node.facts.lock().report.commit_wait =
            Some(CommitWait { since: 0, cause: WaitCause::Strict, standbys: vec![] });
    }

    fn follow_other_site(node: &FakeNode, replication: &str) {
        let mut record = SiteRecord { here: "west".into(), ..SiteRecord::default() };
        (record.other.name, record.agreed.writer) = ("east".into(), "east".into());
        node.set(json!({SITES: record}));
        for member in &mut node.view.lock().as_mut().unwrap().members {
            member.data.insert("replication_state".to_owned(), json!(replication));
        }
    }

    fn lose_leader(node: &FakeNode) {
        change_live(node, |live| live.replication_state = None);
        node.view.lock().as_mut().unwrap().leader = None;
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_server_that_can_serve_them_gets_writes_or_reads() {
        type Case = (&'static str, FakeNode, fn(&FakeNode), [bool; 2]);
        let (leader, replica) = (FakeNode::leader, FakeNode::replica);
        let cases: [Case; 14] = [
            ("a leader", leader(), |_| {}, [true, false]),
            ("an announced stop", leader(), |it| it.routing.set_open(false), [false; 2]),
            ("a silent server", leader(), |it| *it.live.lock() = None, [false; 2]),
            ("a shutdown", leader(), |it| it.facts.lock().state = Some(PostgresState::Stopping), [false; 2]),
            ("a start as a standby", leader(), |it| change_live(it, |live| live.in_recovery = true), [false; 2]),
            ("a lost lease", leader(), |it| it.facts.lock().holds_lock = false, [false; 2]),
            ("commits hang", leader(), let_commits_hang, [false, true]),
            ("a standby cluster", leader(), |it| it.set(json!({"standby_cluster": {"host": "h"}})), [false; 2]),
            ("a replica", replica(), |_| {}, [false, true]),
            ("its announced stop", replica(), |it| it.routing.set_open(false), [false; 2]),
            ("no stream", replica(), |it| change_live(it, |live| live.replication_state = None), [false; 2]),
            ("a standby site", replica(), |it| follow_other_site(it, "streaming"), [false, true]),
            ("a site that is cut off", replica(), |it| follow_other_site(it, ""), [false; 2]),
            ("no leader", replica(), lose_leader, [false, true]),
        ];
        for (case, node, change, expected) in cases {
            node.routing.set_open(true);
            change_live(&node, |live| live.replication = vec![json!({"state": "streaming"})]);
            change(&node);
            assert_eq!([ask(&node, Traffic::Writes).await.0, ask(&node, Traffic::Reads).await.0], expected, "{case}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_waits_only_for_news() {
        let (node, delay) = (FakeNode::replica(), 10 * PROMOTION_POLL);
        node.routing.set_open(true);
        assert!(!node.routing.has_balancer());
        assert_eq!(ask(&node, Traffic::Writes).await, (false, Duration::ZERO));
        sleep(MAX_DELAY).await;
        assert_eq!(ask(&node, Traffic::Writes).await, (false, MAX_DELAY));

        node.begin_promotion();
        let promotion = sleep(delay - PROMOTION_POLL / 2).map(|()| *node.live.lock() = Some(primary_live()));
        assert_eq!(tokio::join!(ask(&node, Traffic::Writes), promotion).0, (true, delay));
        sleep(MAX_DELAY).await;
        assert!(node.routing.has_balancer() && node.routing.until_all_know().now_or_never().is_none());
        let announcement = sleep(delay).map(|()| node.routing.set_open(false));
        assert_eq!(tokio::join!(ask(&node, Traffic::Writes), announcement).0, (false, delay));
        assert!(node.routing.until_all_know().now_or_never().is_some());
        assert_eq!(ask(&node, Traffic::Writes).await, (false, Duration::ZERO), "another one at the same address");
        sleep(60 * MAX_DELAY).await;
        assert!(!node.routing.has_balancer());
    }
}
