use std::time::Duration;

use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::*;
use crate::{Dcs, DcsError, Leadership, Timing};

fn member(state: &str) -> Map<String, Value> {
    json!({ "state": state }).as_object().unwrap().clone()
}

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn an_expired_lease_deletes_its_keys_and_notifies_watchers() {
    let store = MemoryStore::new();
    let (a, b) = (store.handle("demo", Some("a")), store.handle("demo", Some("b")));
    a.touch_member(&member("running")).await.unwrap();
    assert!(a.acquire_leader(None).await.unwrap());
    let mut changes = b.changes();
    let begin = Instant::now();
    changes.changed().await.unwrap();
    assert_eq!(begin.elapsed().as_secs(), 30);
    let view = b.load().await.unwrap();
    assert!(view.is_unlocked() && view.members.is_empty());
    assert!(b.acquire_leader(None).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_renewal_keeps_the_leader_and_replaces_a_revoked_lease() {
    let store = MemoryStore::new();
    let a = store.handle("demo", Some("a"));
    assert!(a.acquire_leader(None).await.unwrap());
    let seen = a.load().await.unwrap().leader.clone().unwrap();
    for _ in 0..5 {
        tokio::time::sleep(20 * SECOND).await;
        assert!(a.renew_leader(None).await.unwrap());
    }
    assert_eq!(a.load().await.unwrap().leader.clone().unwrap(), seen);
    store.revoke(&a.session().unwrap());
    assert!(a.renew_leader(None).await.unwrap());
    assert_ne!(a.load().await.unwrap().leader.clone().unwrap().session, seen.session);
}

#[tokio::test(start_paused = true)]
async fn only_the_disconnected_handle_fails() {
    let store = MemoryStore::new();
    let (a, b) = (store.handle("demo", Some("a")), store.handle("demo", Some("b")));
    a.set_timing(Timing { retry_timeout: 3 * SECOND, ..Timing::default() });
    a.set_connectivity(Connectivity::Unresponsive);
    let begin = Instant::now();
    assert!(matches!(a.load().await, Err(DcsError::Unavailable { .. })));
    assert_eq!(begin.elapsed(), 3 * SECOND);
    a.set_connectivity(Connectivity::Refused);
    assert!(a.acquire_leader(None).await.is_err());
    assert_eq!(begin.elapsed(), 3 * SECOND);
    assert!(b.acquire_leader(None).await.unwrap());
    assert!(!a.changes().has_changed().unwrap());
    a.set_connectivity(Connectivity::Up);
    assert!(!a.acquire_leader(None).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn an_operator_cannot_write_member_or_leader_keys() {
    let store = MemoryStore::new();
    let ctl = store.handle("demo", None);
    assert!(matches!(ctl.acquire_leader(None).await, Err(DcsError::Refused { .. })));
    assert!(matches!(ctl.touch_member(&Map::new()).await, Err(DcsError::Refused { .. })));
}

#[tokio::test(start_paused = true)]
async fn the_expiry_task_ends_with_the_store() {
    let store = MemoryStore::new();
    let a = store.handle("demo", Some("a"));
    a.acquire_leader(None).await.unwrap();
    let alive = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    assert_eq!(alive(), 1);
    drop((a, store));
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
    assert_eq!(alive(), 0);
}
