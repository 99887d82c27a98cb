use serde_json::json;

use super::*;
use crate::fake::{FakeNode, RecordedCall, lead, object, view};
use pgherd_cluster::SyncState;
use pgherd_cluster::builder::ClusterBuilder;

const NOW_MS: i64 = 1_795_132_800_000;

async fn ask(node: &FakeNode, kind: HandoverKind, body: Value) -> (u16, String) {
    let view = node.view.lock().clone().unwrap();
    let settings = node.facts.lock().dynamic.clone();
    let answer = execute(node, kind, &object(body), &view, &settings, NOW_MS).await;
    (answer.status.as_u16(), answer.content().unwrap().1)
}

fn then(node: FakeNode, change: impl FnMut(&mut ClusterView) + Send + 'static) -> FakeNode {
    *node.after_failover.lock() = Some(Box::new(change));
    node
}

fn moved_to(name: &'static str) -> impl FnMut(&mut ClusterView) + Send + 'static {
    move |view| {
        lead(view, name);
        view.failover = Some(FailoverKey::default());
    }
}

fn answers(code: u16, text: &str) -> (u16, String) {
    (code, text.to_owned())
}

#[tokio::test(start_paused = true)]
async fn a_switchover_ends_with_the_new_leader() {
    let node = then(FakeNode::leader().with_peer("pg2", json!({})), moved_to("pg2"));
    let answer = ask(&node, HandoverKind::Switchover, json!({"leader": "pg1", "candidate": "pg2"})).await;
    assert_eq!(answer, answers(200, "Successfully switched over to \"pg2\""));
    let calls = node.calls();
    assert!(
        matches!(&calls[..], [RecordedCall::Failover(key, None), RecordedCall::Wake] if key.candidate == Some("pg2".into()))
    );
}

#[tokio::test(start_paused = true)]
async fn a_failover_outlasts_an_election_that_another_member_wins() {
    let node = FakeNode::leader().with_peer("pg2", json!({})).with_peer("pg3", json!({}));
    let node = then(node, |view| lead(view, "pg3"));
    let hands_over = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        moved_to("pg2")(node.view.lock().as_mut().unwrap());
    };
    let (answer, ()) = tokio::join!(ask(&node, HandoverKind::Failover, json!({"candidate": "pg2"})), hands_over);
    assert_eq!(answer, answers(200, "Successfully failed over to \"pg2\""));
}

#[tokio::test(start_paused = true)]
async fn other_results() {
    let pg2 = json!({"candidate": "pg2"});
    let fresh = || FakeNode::leader().with_peer("pg2", json!({})).with_peer("pg3", json!({}));
    let node = then(fresh(), moved_to("pg3"));
    let answer = ask(&node, HandoverKind::Failover, pg2.clone()).await;
    assert_eq!(answer, answers(200, "Failed over to \"pg3\" instead of \"pg2\""));
    let node = then(fresh(), moved_to("pg2"));
    assert_eq!(ask(&node, HandoverKind::Failover, pg2.clone()).await.1, "Successfully failed over to \"pg2\"");
    let node = then(fresh(), |view| view.failover = Some(FailoverKey::default()));
    assert_eq!(ask(&node, HandoverKind::Failover, pg2.clone()).await, answers(503, "Failover failed"));
    let node = then(fresh(), |_| ());
    let begun = Instant::now();
    let message = "Failover status unknown after 20 seconds; operation may still be in progress";
    assert_eq!(ask(&node, HandoverKind::Failover, pg2.clone()).await, answers(503, message));
    assert!(begun.elapsed() >= Duration::from_secs(20));
    let node = fresh();
    *node.accepts_writes.lock() = false;
    assert_eq!(ask(&node, HandoverKind::Failover, pg2).await, answers(503, "failed to write failover key into DCS"));
}

#[tokio::test(start_paused = true)]
async fn an_empty_key_is_ignored_shortly_after_the_request() {
    let node = FakeNode::leader().with_peer("pg2", json!({}));
    *node.after_failover.lock() = Some(Box::new(|view| view.failover = None));
    let begun = Instant::now();
    assert_eq!(ask(&node, HandoverKind::Failover, json!({"candidate": "pg2"})).await.0, 503);
    assert!(begun.elapsed() >= EMPTY_KEY_GRACE);
}

#[tokio::test(start_paused = true)]
async fn impossible_requests_are_refused() {
    let node = || FakeNode::leader().with_peer("pg2", json!({"nofailover": true}));
    let no_good = "switchover is not possible: no good candidates have been found";
    for (kind, body, message) in [
        (HandoverKind::Switchover, json!({"leader": "pg2"}), "leader name does not match"),
        (HandoverKind::Failover, json!({"candidate": "nobody"}), "candidate does not exists"),
        (HandoverKind::Switchover, json!({"leader": "pg1"}), no_good),
        (HandoverKind::Failover, json!({"leader": "pg1", "candidate": "pg3"}), no_good),
    ] {
        let node = node();
        assert_eq!(ask(&node, kind, body.clone()).await, answers(412, message), "{body}");
        assert!(node.calls().is_empty());
    }
    let alone = FakeNode::leader();
    alone.view.lock().as_mut().unwrap().members.truncate(1);
    let message = "switchover is not possible: cluster does not have members except leader";
    assert_eq!(ask(&alone, HandoverKind::Switchover, json!({"leader": "pg1"})).await, answers(412, message));
}

#[tokio::test(start_paused = true)]
async fn synchronous_mode_narrows_the_choice() {
    let node = |voters: &[&str]| {
        let node = FakeNode::leader().settings(json!({"synchronous_mode": true})).with_peer("pg3", json!({}));
        node.view.lock().as_mut().unwrap().sync = SyncState {
            leader: Some("pg1".into()),
            voters: voters.iter().map(|name| (*name).into()).collect(),
            ..SyncState::default()
        };
        then(node, moved_to("pg3"))
    };
    let from = json!({"leader": "pg1"});
    let to_pg2 = json!({"leader": "pg1", "candidate": "pg2"});
    let not_sync = "candidate name does not match with sync_standby";
    assert_eq!(ask(&node(&["pg3"]), HandoverKind::Switchover, to_pg2).await, answers(412, not_sync));
    let none = "switchover is not possible: can not find sync_standby";
    assert_eq!(ask(&node(&[]), HandoverKind::Switchover, from.clone()).await, answers(412, none));
    assert_eq!(ask(&node(&["pg2"]), HandoverKind::Switchover, from.clone()).await.0, 412, "pg2 is silent");
    assert_eq!(ask(&node(&["pg3"]), HandoverKind::Switchover, from).await.0, 200);
}

#[tokio::test(start_paused = true)]
async fn a_scheduled_switchover_is_only_written() {
    let node = FakeNode::leader();
    let body = json!({"leader": "other", "scheduled_at": "2035-01-01T00:00+02:00"});
    assert_eq!(ask(&node, HandoverKind::Switchover, body).await, answers(202, "Switchover scheduled"));
    assert!(matches!(&node.calls()[..], [RecordedCall::Failover(..), RecordedCall::Wake]));
}

#[tokio::test]
async fn cancelling() {
    let node = FakeNode::leader();
    let mut view = view();
    let text_of = |answer: ApiResponse| (answer.status.as_u16(), answer.content().unwrap().1);
    assert_eq!(text_of(cancel(&node, &view).await), answers(404, "no switchover is scheduled"));
    let version = pgherd_cluster::Version::new(9);
    let scheduled_at = Some("2035-01-01T00:00:00+00:00".to_owned());
    view.failover = Some(FailoverKey { version, leader: Some("pg1".into()), scheduled_at, ..FailoverKey::default() });
    assert_eq!(text_of(cancel(&node, &view).await), answers(200, "scheduled switchover deleted"));
    assert_eq!(node.calls(), [RecordedCall::Failover(FailoverKey::default(), Some(version))]);
    *node.accepts_writes.lock() = false;
    assert_eq!(text_of(cancel(&node, &view).await).0, 409);
}

#[tokio::test(start_paused = true)]
async fn a_switchover_to_a_site_needs_a_member_there() {
    let node = |next: &'static str| {
        let node = FakeNode::leader().with_peer("pg2", json!({})).with_peer("pg3", json!({}));
        for (member, site) in node.view.lock().as_mut().unwrap().members.iter_mut().zip(["dc1", "dc2", "dc3"]) {
            member.data.insert("site".to_owned(), site.into());
        }
        then(node, moved_to(next))
    };
    let impossible = |why: &str| answers(412, &format!("switchover is not possible: {why}"));
    for (site, candidate, next, expected) in [
        ("dc2", None, "pg2", answers(200, "Successfully switched over to \"pg2\"")),
        ("dc2", None, "pg3", answers(200, "Switched over to \"pg3\" instead of \"site dc2\"")),
        ("nope", Some("pg3"), "pg3", answers(200, "Successfully switched over to \"pg3\"")),
        ("nope", None, "pg2", impossible("can not find members in site nope")),
        ("dc1", None, "pg2", impossible("cluster does not have members except leader")),
    ] {
        let body = json!({"leader": "pg1", "site": site, "candidate": candidate});
        assert_eq!(ask(&node(next), HandoverKind::Switchover, body).await, expected);
    }
    let synchronous = node("pg2").settings(json!({"synchronous_mode": true}));
    synchronous.view.lock().as_mut().unwrap().sync.voters = vec!["pg3".into()];
    let answer = ask(&synchronous, HandoverKind::Switchover, json!({"leader": "pg1", "site": "dc2"})).await;
    assert_eq!(answer, impossible("can not find sync_standby"));
}

#[test]
fn a_closed_site_takes_no_request_for_another_leader() {
    let request = FailoverKey { candidate: Some("b".into()), ..FailoverKey::default() };
    for closed in [None, Some("unconfirmed"), Some("lacks_wal")] {
        let report = json!({"here": "west", "other": "east", "closed": closed});
        let view = ClusterBuilder::new(&["a", "b"]).leader("a").member_field("a", "sites", report).build();
        for kind in [HandoverKind::Switchover, HandoverKind::Failover] {
            let peers = peers_to_ask(kind, &request, &view, &Dynamic::default());
            assert_eq!(peers.is_err(), closed.is_some(), "{kind:?}, {closed:?}");
        }
    }
}
