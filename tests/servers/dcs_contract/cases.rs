//! What every backend must do, except for notifications.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use pgherd::cluster::access::{AccessRole, NamedLogin, digest};
use pgherd::cluster::operations::running::{Run, Runs};
use pgherd::cluster::{
    ClusterView, FailoverKey, LeaderKey, Lsn, MemberName, Operation, Operations, Session, Status, SyncState, Version,
};
use pgherd::dcs::{Dcs, Leadership, RecordKey, SessionLifetime, update_logins, update_operations, update_runs};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::dcs_contract::backend::{TestCluster, object};
use crate::dcs_contract::cases_notifications::SOON;
use crate::support::wait::Wait;

async fn leader(dcs: &dyn Leadership) -> LeaderKey {
    dcs.load().await.unwrap().leader.clone().expect("a leader key")
}

async fn until(
    cluster: &TestCluster,
    dcs: &dyn Leadership,
    condition: impl Fn(&ClusterView) -> bool,
) -> Arc<ClusterView> {
    let mut wait = Wait::at_most(20 * cluster.timing().ttl);
    loop {
        let view = dcs.load().await.unwrap();
        if condition(&view) {
            return view;
        }
        assert!(wait.pause().await, "the condition is not met: {view:#?}");
    }
}

pub(crate) async fn an_absent_cluster_is_an_empty_view(cluster: &TestCluster) {
    assert_eq!(cluster.agent("a").await.load().await.unwrap(), Arc::default());
    assert_eq!(cluster.operator().await.load().await.unwrap(), Arc::default());
}

pub(crate) async fn documents_are_returned_as_written(cluster: &TestCluster) {
    let dcs = cluster.operator().await;
    let config = object(json!({"ttl": 30, "postgresql": {"parameters": {"max_connections": 100}}, "x": "é"}));
    let status = Status {
        current_site: Some("dc1".to_owned()),
        timeline: Some(pgherd::cluster::Timeline(7)),
        optime: Some(Lsn(67394040)),
        slots: Some(BTreeMap::from([("a".to_owned(), Lsn(5))])),
        retain_slots: Some(vec!["a".to_owned()]),
    };
    let history = json!([[1, 67393544, "no recovery target specified", "2026-11-20T14:57:03.251258+00:00", "b"]]);
    let failsafe = BTreeMap::from([(MemberName::from("a"), "http://a:8008/patroni".to_owned())]);
    let request = FailoverKey { candidate: Some("b".into()), ..FailoverKey::default() };
    let sync = SyncState { leader: Some("a".into()), voters: vec!["b".into()], ..SyncState::default() };
    dcs.set_initialize("7710267184385916675").await.unwrap();
    assert!(dcs.write_config(&config, None).await.unwrap());
    dcs.write_status(&status).await.unwrap();
    dcs.write_history(&history).await.unwrap();
    dcs.write_failsafe(&failsafe).await.unwrap();
    assert!(dcs.write_failover(&request, None).await.unwrap());
    let version = dcs.write_sync(&sync, None).await.unwrap();
    assert!(version.is_some());

    let view = dcs.load().await.unwrap();
    assert_eq!(view.system_id().unwrap().as_str(), "7710267184385916675");
    assert_eq!(view.config_document(), Some(&config));
    assert_eq!(view.status, status);
    assert_eq!(view.history.as_ref().unwrap().raw, history);
    assert_eq!(view.failsafe, Some(failsafe));
    assert_eq!(view.failover.as_ref().unwrap().candidate, request.candidate);
    assert_eq!(view.sync, SyncState { version, ..sync });
    assert_eq!(
        cluster.get("sync").await.unwrap(),
        r#"{"leader":"a","quorum":0,"sync_standby":"b"}"#,
        "the text that Patroni members read"
    );
    assert!(cluster.get("config").await.unwrap().contains(r#""x":"\u00e9""#));
}

pub(crate) async fn the_leader_key_is_created_once(cluster: &TestCluster) {
    let (a, b) = (cluster.agent("a").await, cluster.agent("b").await);
    a.touch_member(&object(json!({"state": "running"}))).await.unwrap();
    assert!(a.acquire_leader(None).await.unwrap());
    assert!(!b.acquire_leader(None).await.unwrap());
    assert!(!a.acquire_leader(None).await.unwrap(), "the member has the key already");
    let view = b.load().await.unwrap();
    assert!(view.has_lock("a"));
    assert_eq!(view.members[0].session.is_some(), cluster.backend.has_sessions());
    assert_eq!(view.leader.clone().unwrap().session, view.members[0].session, "both keys must belong to one lease");
}

/// A value that stays the same while a session is renewed.
struct KeptValue<T> {
    value: T,
    /// When it was first seen.
    since: Instant,
    /// When the last renewal was requested.
    renewed: Instant,
}

impl<T: PartialEq + Debug> KeptValue<T> {
    /// `begin`: a time before the session was renewed.
    fn new(value: T, begin: Instant) -> Self {
        Self { value, since: Instant::now(), renewed: begin }
    }

    /// Checks the value after a renewal. `requested`: when it was requested. It may have changed only if the machine
    /// has stood still for so long that the session has expired. The new value must stay from then on.
    fn compare(&mut self, value: T, requested: Instant, ttl: Duration) {
        if value != self.value {
            assert!(self.renewed.elapsed() >= ttl, "{value:?} has replaced {:?}", self.value);
            (self.value, self.since) = (value, Instant::now());
        }
        self.renewed = requested;
    }
}

/// A member that was suspended after it read `/sync` must not acquire the key based on an outdated version.
pub(crate) async fn the_leader_key_needs_the_current_sync_version(cluster: &TestCluster) {
    let (a, b) = (cluster.agent("a").await, cluster.agent("b").await);
    let absent = SyncState::default();
    let first = SyncState { leader: Some("a".into()), ..SyncState::default() };
    let version = a.write_sync(&first, None).await.unwrap();
    assert!(!b.acquire_leader(Some(&absent)).await.unwrap(), "/sync exists now");
    let read = SyncState { version, ..first.clone() };
    a.write_sync(&SyncState { voters: vec!["c".into()], ..first }, version).await.unwrap().unwrap();
    assert!(!b.acquire_leader(Some(&read)).await.unwrap(), "/sync has changed");
    let view = b.load().await.unwrap();
    assert!(view.is_unlocked());
    assert!(b.acquire_leader(Some(&view.sync)).await.unwrap());
    assert!(b.release_leader(None).await.unwrap());
    assert!(a.delete_sync(view.sync.version).await.unwrap());
    assert!(!b.acquire_leader(Some(&view.sync)).await.unwrap(), "/sync was deleted");
    assert!(b.acquire_leader(Some(&absent)).await.unwrap());
}

pub(crate) async fn one_of_many_candidates_acquires_the_leader_key(cluster: &TestCluster) {
    let mut racing = Vec::new();
    for i in 0..8 {
        let dcs = cluster.agent(&format!("n{i}")).await;
        racing.push(tokio::spawn(async move { dcs.acquire_leader(None).await.unwrap() }));
    }
    let mut winners = 0;
    for race in racing {
        winners += i32::from(race.await.unwrap());
    }
    assert_eq!(winners, 1);
}

pub(crate) async fn an_unchanged_member_only_renews_its_lease(cluster: &TestCluster) {
    let (a, begin) = (cluster.expiring_agent("a").await, Instant::now());
    a.touch_member(&object(json!({"state": "running", "xlog_location": 5}))).await.unwrap();
    let mut kept = KeptValue::new(a.load().await.unwrap().members[0].version, begin);
    while kept.since.elapsed() < cluster.timing().ttl + cluster.timing().loop_wait {
        sleep(cluster.timing().loop_wait / 2).await;
        let requested = Instant::now();
        a.touch_member(&object(json!({"xlog_location": "5", "state": "running"}))).await.unwrap();
        kept.compare(a.load().await.unwrap().members[0].version, requested, cluster.timing().ttl);
    }
    a.touch_member(&object(json!({"state": "stopped"}))).await.unwrap();
    let member = a.load().await.unwrap().members[0].clone();
    assert!(member.version != kept.value && member.state_text() == "stopped");
    cluster.backend.delete(&cluster.key("members/a")).await;
    assert!(a.load().await.unwrap().members.is_empty());
    a.touch_member(&object(json!({"state": "stopped"}))).await.unwrap();
    assert_eq!(a.load().await.unwrap().members.len(), 1, "a key that is missing in the snapshot must be written again");
}

pub(crate) async fn an_expired_lease_deletes_its_keys(cluster: &TestCluster) {
    let (a, b) = (cluster.expiring_agent("a").await, cluster.agent("b").await);
    a.touch_member(&object(json!({"state": "running"}))).await.unwrap();
    let begin = Instant::now();
    assert!(a.acquire_leader(None).await.unwrap());
    let stays = !cluster.backend.has_sessions();
    let view = until(cluster, &*b, |view| view.is_unlocked() && (view.members.is_empty() || stays)).await;
    assert!(begin.elapsed() >= cluster.timing().ttl, "expired after {:?}", begin.elapsed());
    assert!(view.leader.is_none());
    assert!(b.acquire_leader(None).await.unwrap());
}

pub(crate) async fn only_calls_renew_a_lease(cluster: &TestCluster) {
    let a = cluster.expiring_agent("a").await;
    let mut changes = a.changes();
    assert!(a.acquire_leader(None).await.unwrap());
    // The running watch and the reads do not renew the lease.
    until(cluster, &*a, ClusterView::is_unlocked).await;
    timeout(SOON, changes.changed()).await.unwrap().unwrap();
}

/// The session of the only member, and its lifetime. `None`: the store does not show it.
async fn shown_session(operator: &dyn Dcs) -> Option<(Session, SessionLifetime)> {
    let session = operator.load().await.unwrap().members[0].session.clone();
    operator.session_lifetimes(&session.into_iter().collect()).await.unwrap().into_iter().next()
}

pub(crate) async fn the_lifetime_of_a_session_counts_from_its_renewal(cluster: &TestCluster) {
    let (a, operator, ttl) = (cluster.expiring_agent("a").await, cluster.operator().await, cluster.timing().ttl);
    let (value, begin) = (object(json!({"state": "running"})), Instant::now());
    a.touch_member(&value).await.unwrap();
    let shown = shown_session(&*operator).await;
    let section = cluster.backend.section(&cluster.scope).await;
    if section.is_some_and(|section| section.get("etcd3").is_none()) {
        assert_eq!(shown, None, "this store does not show it");
        return;
    }
    let mut kept = KeptValue::new(shown.expect("the session has just begun").0, begin);
    while kept.since.elapsed() < 2 * ttl {
        sleep(cluster.timing().loop_wait).await;
        let requested = Instant::now();
        a.touch_member(&value).await.unwrap();
        let (session, lifetime) = shown_session(&*operator).await.expect("the session was renewed");
        assert_eq!(lifetime.age + lifetime.left, ttl);
        kept.compare(session, requested, ttl);
    }
    let (ended, mut wait) = (BTreeSet::from([kept.value]), Wait::at_most(20 * ttl));
    while !operator.session_lifetimes(&ended).await.unwrap().is_empty() {
        assert!(wait.pause().await, "nothing renews the session any more");
    }
}

pub(crate) async fn renewing_does_not_write_the_leader_key(cluster: &TestCluster) {
    let (a, begin) = (cluster.expiring_agent("a").await, Instant::now());
    assert!(a.acquire_leader(None).await.unwrap());
    let mut kept = KeptValue::new(leader(&*a).await, begin);
    while kept.since.elapsed() < 2 * cluster.timing().ttl {
        sleep(cluster.timing().loop_wait / 2).await;
        let requested = Instant::now();
        assert!(a.renew_leader(None).await.unwrap());
        kept.compare(leader(&*a).await, requested, cluster.timing().ttl);
    }
}

pub(crate) async fn renewing_after_expiry_creates_the_key_with_a_new_lease(cluster: &TestCluster) {
    let a = cluster.agent("a").await;
    assert!(a.acquire_leader(None).await.unwrap());
    let seen = leader(&*a).await;
    cluster.end_leader(&seen).await;
    assert!(a.load().await.unwrap().is_unlocked());
    assert!(a.renew_leader(None).await.unwrap());
    let now = leader(&*a).await;
    assert!(now.name == seen.name && now.version != seen.version);
    assert!(now.session != seen.session || !cluster.backend.has_sessions());
    a.touch_member(&object(json!({}))).await.unwrap();
    assert_eq!(a.load().await.unwrap().members[0].session, now.session);
}

pub(crate) async fn renewing_publishes_the_status_only_for_the_leader(cluster: &TestCluster) {
    let (a, b) = (cluster.agent("a").await, cluster.agent("b").await);
    let at = |lsn| Status { optime: Some(Lsn(lsn)), ..Status::default() };
    assert!(a.acquire_leader(None).await.unwrap());
    assert!(a.renew_leader(Some(&at(1))).await.unwrap());
    assert_eq!(b.load().await.unwrap().status, at(1));
    cluster.end_leader(&leader(&*a).await).await;
    assert!(a.renew_leader(Some(&at(2))).await.unwrap());
    assert_eq!(b.load().await.unwrap().status, at(2));
    cluster.end_leader(&leader(&*a).await).await;
    assert!(b.acquire_leader(None).await.unwrap());
    assert!(!a.renew_leader(Some(&at(3))).await.unwrap());
    assert_eq!(b.load().await.unwrap().status, at(2));
}

pub(crate) async fn renewing_does_not_take_the_key_from_another_member(cluster: &TestCluster) {
    let (a, b) = (cluster.agent("a").await, cluster.agent("b").await);
    assert!(a.acquire_leader(None).await.unwrap());
    let seen = leader(&*a).await;
    cluster.end_leader(&seen).await;
    assert!(b.acquire_leader(None).await.unwrap());
    assert!(!a.renew_leader(None).await.unwrap());
    assert!(leader(&*a).await.name == "b");
}

pub(crate) async fn only_the_member_in_the_leader_key_holds_it(cluster: &TestCluster) {
    let (a, b) = (cluster.agent("a").await, cluster.agent("b").await);
    let holders = async || (a.holds_leader_key().await.unwrap(), b.holds_leader_key().await.unwrap());
    assert_eq!(holders().await, (false, false));
    assert!(a.acquire_leader(None).await.unwrap());
    assert_eq!(holders().await, (true, false));
    assert!(a.release_leader(None).await.unwrap());
    assert_eq!(holders().await, (false, false));
    assert!(b.acquire_leader(None).await.unwrap());
    assert_eq!(holders().await, (false, true));
}

pub(crate) async fn renewing_adopts_the_own_key_from_another_lease(cluster: &TestCluster) {
    let a = cluster.agent("a").await;
    cluster.put("leader", "a").await;
    let seen = leader(&*a).await;
    assert_eq!(seen.session, None);
    assert!(a.renew_leader(None).await.unwrap());
    let now = leader(&*a).await;
    assert!(now.version != seen.version && now.session.is_some() == cluster.backend.has_sessions());
}

pub(crate) async fn a_dead_members_key_is_released_by_version(cluster: &TestCluster) {
    let (a, again, b) = (cluster.agent("a").await, cluster.agent("a").await, cluster.agent("b").await);
    assert!(a.acquire_leader(None).await.unwrap());
    let seen = leader(&*b).await;
    // The member's next agent has taken over the key.
    assert!(again.renew_leader(None).await.unwrap());
    assert!(!b.release_dead_leader(seen.version).await.unwrap());
    let seen = leader(&*b).await;
    assert!(seen.name == "a" && again.renew_leader(None).await.unwrap());
    assert!(b.release_dead_leader(seen.version).await.unwrap());
    assert!(!b.release_dead_leader(seen.version).await.unwrap());
    assert!(b.load().await.unwrap().leader.is_none());
}

pub(crate) async fn of_a_renumbering_and_a_deletion_only_the_first_succeeds(cluster: &TestCluster) {
    let (a, guard, b) = (cluster.agent("a").await, cluster.agent("a").await, cluster.agent("b").await);
    assert_eq!(a.epochs().is_some(), cluster.backend.has_epochs());
    let (Some(own), Some(guard), Some(other)) = (a.epochs(), guard.epochs(), b.epochs()) else { return };
    assert!(a.acquire_leader(None).await.unwrap());
    let first = other.read_leader().await.unwrap().unwrap();
    assert_eq!(other.renumber_leader(first.version).await.unwrap(), None, "another member");
    let second = own.renumber_leader(first.version).await.unwrap().unwrap();
    assert_eq!(guard.renumber_leader(first.version).await.unwrap(), None);
    let third = guard.renumber_leader(second).await.unwrap().unwrap();
    let now = other.read_leader().await.unwrap().unwrap();
    assert_eq!((now.version, now.name, now.session), (third, first.name, first.session));
    assert!(third.number() > second.number() && !b.release_dead_leader(second).await.unwrap());
    own.leave_key_absent(true);
    let fourth = own.renumber_leader(third).await.unwrap().unwrap();
    assert!(a.renew_leader(None).await.unwrap());
    assert_eq!(leader(&*a).await.version, fourth, "a renewal keeps the epoch");
    assert!(b.release_dead_leader(fourth).await.unwrap());
    assert!(own.renumber_leader(fourth).await.unwrap().is_none() && !a.renew_leader(None).await.unwrap());
    assert_eq!(own.read_leader().await.unwrap(), None);
}

pub(crate) async fn releasing_deletes_only_the_own_key(cluster: &TestCluster) {
    let (a, b) = (cluster.agent("a").await, cluster.agent("b").await);
    assert!(!a.release_leader(None).await.unwrap());
    assert!(a.acquire_leader(None).await.unwrap());
    assert!(!b.release_leader(None).await.unwrap());
    assert!(leader(&*b).await.name == "a");
    let status = Status { optime: Some(Lsn(42)), ..Status::default() };
    assert!(a.release_leader(Some(&status)).await.unwrap());
    let view = b.load().await.unwrap();
    assert!(view.leader.is_none() && view.status == status);
    assert!(b.acquire_leader(None).await.unwrap());
}

pub(crate) async fn taking_the_leader_key_is_unconditional(cluster: &TestCluster) {
    let (a, b) = (cluster.agent("a").await, cluster.agent("b").await);
    assert!(a.acquire_leader(None).await.unwrap());
    b.take_leader().await.unwrap();
    let key = leader(&*b).await;
    assert!(key.name == "b" && key.session.is_some() == cluster.backend.has_sessions());
    assert!(b.renew_leader(None).await.unwrap());
}

pub(crate) async fn initialize_is_acquired_set_and_cancelled(cluster: &TestCluster) {
    let (a, b) = (cluster.agent("a").await, cluster.agent("b").await);
    assert!(a.race_initialize("").await.unwrap());
    assert!(!b.race_initialize("").await.unwrap());
    assert_eq!(b.load().await.unwrap().initialize.as_deref(), Some(""));
    a.cancel_initialize().await.unwrap();
    a.cancel_initialize().await.unwrap();
    assert!(b.race_initialize("7710267184385916675").await.unwrap());
    b.set_initialize("7710267184385916676").await.unwrap();
    assert_eq!(cluster.get("initialize").await.unwrap(), "7710267184385916676");
}

pub(crate) async fn conditional_writes_need_the_version(cluster: &TestCluster) {
    let (a, b) = (cluster.agent("a").await, cluster.operator().await);
    let config = |ttl: u64| object(json!({ "ttl": ttl }));
    assert!(!a.write_config(&config(1), Some(Version::new(1))).await.unwrap(), "an absent key has no version");
    assert!(a.write_config(&config(1), None).await.unwrap());
    let seen = a.load().await.unwrap().config.clone().unwrap().version;
    assert!(b.write_config(&config(2), Some(seen)).await.unwrap());
    assert!(!a.write_config(&config(3), Some(seen)).await.unwrap());
    assert_eq!(a.load().await.unwrap().config_document(), Some(&config(2)));

    let request = FailoverKey { candidate: Some("b".into()), ..FailoverKey::default() };
    assert!(b.write_failover(&request, None).await.unwrap());
    let seen = a.load().await.unwrap().failover.clone().unwrap();
    assert!(a.write_failover(&FailoverKey::default(), Some(seen.version)).await.unwrap());
    assert!(!a.write_failover(&request, Some(seen.version)).await.unwrap());
    let blank = a.load().await.unwrap().failover.clone().unwrap();
    assert!(blank.is_blank() && blank.version != seen.version);
    assert_eq!(cluster.get("failover").await.unwrap(), "{}");
}

pub(crate) async fn sync_is_written_and_deleted_by_version(cluster: &TestCluster) {
    let a = cluster.agent("a").await;
    let state = |quorum| SyncState { leader: Some("a".into()), quorum, ..SyncState::default() };
    let first = a.write_sync(&state(0), None).await.unwrap().unwrap();
    assert_eq!(a.load().await.unwrap().sync.version, Some(first));
    let second = a.write_sync(&state(1), Some(first)).await.unwrap().unwrap();
    let third = a.write_sync(&state(2), Some(second)).await.unwrap().unwrap();
    assert!(a.write_sync(&state(3), Some(first)).await.unwrap().is_none());
    assert!(!a.delete_sync(Some(second)).await.unwrap());
    assert!(a.delete_sync(Some(third)).await.unwrap());
    assert_eq!(a.load().await.unwrap().sync, SyncState::default());
    assert!(a.delete_sync(None).await.unwrap(), "deleting an absent key must succeed");
}

/// Commands and agents write the same key at the same time, and none of them loses an entry.
pub(crate) async fn operations_of_several_writers_are_kept(cluster: &TestCluster) {
    let operation = |id: &str| Operation { id: id.to_owned(), reason: Some("é".to_owned()), ..Operation::default() };
    let (a, b) = (cluster.agent("a").await, cluster.operator().await);
    assert_eq!(a.read_operations().await.unwrap(), (Operations::default(), None));
    let mut first = Operations::default();
    first.put(operation("first"));
    assert!(a.write_record(RecordKey::Operations, &first.to_bytes(), None).await.unwrap());
    assert!(
        !b.write_record(RecordKey::Operations, &Operations::default().to_bytes(), None).await.unwrap(),
        "the key exists now"
    );
    let (read, version) = b.read_operations().await.unwrap();
    assert_eq!(read, first);
    let names = ["one", "two", "three"];
    let add = |name: &'static str| update_operations(&*b, move |operations| operations.put(operation(name)));
    let added = futures::future::join_all(names.map(add)).await;
    assert!(added.iter().all(Result::is_ok), "{added:?}");
    let all = a.read_operations().await.unwrap().0;
    assert!(names.iter().all(|name| all.get(name).is_some()) && all.get("first").is_some(), "{all:?}");
    assert!(
        !a.write_record(RecordKey::Operations, &first.to_bytes(), version).await.unwrap(),
        "the version is outdated"
    );
    // In Kubernetes, the three keys are in one object.
    let (name, role, issuer) = ("ann".to_owned(), AccessRole::Look, String::new());
    let login = NamedLogin { name, role, digest: digest("secret"), at_ms: 0, issuer };
    update_logins(&*a, |logins| logins.issue(&login)).await.unwrap().unwrap();
    update_runs(&*b, |runs| runs.put(Run { id: "run".to_owned(), ..Run::default() })).await.unwrap();
    assert_eq!(a.read_operations().await.unwrap().0, all);
    update_operations(&*a, |operations| *operations = first.clone()).await.unwrap();
    assert!(a.read_runs().await.unwrap().get("run").is_some());
    assert_eq!(b.read_logins().await.unwrap().verify("ann", "secret"), Some(role));
    assert_eq!(a.load().await.unwrap(), Arc::default(), "they are not part of the snapshot");
    b.delete_cluster().await.unwrap();
    assert_eq!(a.read_operations().await.unwrap().0, Operations::default());
    assert_eq!(a.read_runs().await.unwrap(), Runs::default());
    assert_eq!(a.read_logins().await.unwrap().iter().count(), 0);
}

pub(crate) async fn a_new_ttl_means_a_new_lease(cluster: &TestCluster) {
    let a = cluster.expiring_agent("a").await;
    let value = object(json!({"state": "running"}));
    a.touch_member(&value).await.unwrap();
    assert!(a.acquire_leader(None).await.unwrap());
    let seen = leader(&*a).await;
    a.set_timing(pgherd::dcs::Timing { ttl: cluster.timing().ttl * 20, ..cluster.timing() });
    assert!(a.renew_leader(None).await.unwrap());
    a.touch_member(&value).await.unwrap();
    let view = a.load().await.unwrap();
    let now = view.leader.clone().unwrap();
    assert!(now.session != seen.session || !cluster.backend.has_sessions());
    assert_eq!(view.members[0].session, now.session);
    // The new lease has the new length: nothing expires when the old one would.
    let begin = Instant::now();
    while begin.elapsed() < 2 * cluster.timing().ttl {
        assert!(a.load().await.unwrap().has_lock("a"));
        sleep(cluster.timing().ttl / 3).await;
    }
}

pub(crate) async fn deleting_a_cluster_keeps_other_clusters(cluster: &TestCluster) {
    let neighbour = format!("{}2", cluster.scope);
    let other = cluster.backend.operator(&neighbour, None).await;
    other.set_initialize("x").await.unwrap();
    let dcs = cluster.operator().await;
    dcs.set_initialize("x").await.unwrap();
    cluster.put("members/a", "{}").await;
    dcs.delete_cluster().await.unwrap();
    dcs.delete_cluster().await.unwrap();
    assert_eq!(dcs.load().await.unwrap(), Arc::default());
    assert!(other.load().await.unwrap().initialize.is_some());
}

pub(crate) async fn citus_groups_share_a_scope(cluster: &TestCluster) {
    let coordinator = cluster.agent_of_group(Some(0), "c").await;
    let worker = cluster.agent_of_group(Some(1), "w").await;
    assert!(coordinator.acquire_leader(None).await.unwrap());
    assert!(worker.acquire_leader(None).await.unwrap());
    assert_eq!(cluster.get("1/leader").await.as_deref(), Some("w"));
    let view = coordinator.load().await.unwrap();
    assert!(view.has_lock("c") && view.workers[&1].has_lock("w"));
    let own = worker.load().await.unwrap();
    assert!(own.has_lock("w") && own.workers.is_empty());
    worker.delete_cluster().await.unwrap();
    assert!(coordinator.renew_leader(None).await.unwrap());
    assert!(coordinator.load().await.unwrap().has_lock("c"));
}

/// Values that are invalid for every key.
const INVALID: [&[u8]; 5] = [b"\xff{not json", b"", b"null", b"7e999", b"[[], {}, [null, 1]]"];

pub(crate) async fn invalid_values_are_ignored(cluster: &TestCluster) {
    let a = cluster.agent("a").await;
    assert!(a.acquire_leader(None).await.unwrap());
    for value in INVALID {
        let shown = String::from_utf8_lossy(value);
        for key in [
            "config",
            "members/b",
            "status",
            "failover",
            "sync",
            "history",
            "failsafe",
            "initialize",
            "nonsense",
            "members/x/y",
        ] {
            cluster.backend.put(&cluster.key(key), value).await;
        }
        let view = a.load().await.unwrap_or_else(|error| panic!("{shown:?}: {error:?}"));
        assert!(view.config.is_some() && view.config_document().is_none(), "{shown:?}");
        assert_eq!((view.members.len(), view.status.optime), (1, None), "{shown:?}");
        assert!(view.sync.is_empty() && view.sync.version.is_some() && view.failsafe.is_none(), "{shown:?}");
        assert!(a.renew_leader(None).await.unwrap(), "the leader keeps its key: {shown:?}");
    }
    let version = a.load().await.unwrap().config.as_ref().map(|key| key.version);
    assert!(a.write_config(&object(json!({})), version).await.unwrap());
}
