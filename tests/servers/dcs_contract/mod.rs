//! The contract of `dcs::Dcs`, tested with every backend: the in-memory model, real servers, and the embedded store.
//! Each case has its own cluster, so all of them run at the same time on one server.

mod another_store;
mod backend;
mod cached;
mod cases;
mod cases_model;
mod cases_notifications;
mod cases_recorded;
mod consul;
mod consul_nodes;
mod etcd2;
mod faults;
mod foreign_answers;
mod idle;
mod kubernetes;
mod kubernetes_chart;
mod kubernetes_logins;
mod kubernetes_servers;
mod overloaded;
mod patroni;
mod scale;
mod secured;
mod zookeeper;

use backend::{Backend, MemoryBackend, RemoteBackend};
use std::sync::Arc;

use crate::support::{consul as consul_server, etcd, zookeeper as zookeeper_server};

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn memory() {
    run_all(Arc::new(MemoryBackend::default())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn real_etcd() {
    if etcd::is_etcd_installed() {
        run_all(Arc::new(RemoteBackend::new(etcd::Server::etcd(&[])).await)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn etcd_by_its_v2_api() {
    if etcd::is_etcd_installed() {
        run_all(Arc::new(etcd2::Etcd2Backend::new())).await;
    }
}

/// Both APIs of the newer version at the same time.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn etcd_3_5() {
    if let Some(program) = etcd::newer_etcd() {
        let v2 = etcd2::Etcd2Backend::on(etcd::Server::etcd_of(program.clone(), &[etcd2::V2]));
        let v3 = RemoteBackend::new(etcd::Server::etcd_of(program, &[])).await;
        tokio::join!(run_all(Arc::new(v2)), run_all(Arc::new(v3)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn embedded_store() {
    run_all(Arc::new(RemoteBackend::new(etcd::Server::embedded(env!("CARGO_BIN_EXE_pgherd"))).await)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn consul() {
    if consul_server::is_installed() {
        run_all(Arc::new(consul::ConsulBackend::new())).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn zookeeper() {
    if zookeeper_server::is_zookeeper_installed() {
        run_all(Arc::new(zookeeper::ZooKeeperBackend::new(zookeeper_server::server("").await))).await;
    }
}

macro_rules! run {
    ($backend:ident: $($module:ident::$case:ident,)*) => {{
        let mut running = Vec::new();
        $(
            let cluster = backend::TestCluster::new($backend.clone(), stringify!($case));
            running.push((stringify!($case), tokio::spawn(async move { $module::$case(&cluster).await })));
        )*
        running
    }};
}

async fn run_all(backend: Arc<dyn Backend>) {
    let running = run! { backend:
        cases::an_absent_cluster_is_an_empty_view,
        cases::documents_are_returned_as_written,
        cases::the_leader_key_is_created_once,
        cases::the_leader_key_needs_the_current_sync_version,
        cases::one_of_many_candidates_acquires_the_leader_key,
        cases::an_unchanged_member_only_renews_its_lease,
        cases::an_expired_lease_deletes_its_keys,
        cases::only_calls_renew_a_lease,
        cases::the_lifetime_of_a_session_counts_from_its_renewal,
        cases::of_a_renumbering_and_a_deletion_only_the_first_succeeds,
        cases::renewing_does_not_write_the_leader_key,
        cases::renewing_after_expiry_creates_the_key_with_a_new_lease,
        cases::renewing_publishes_the_status_only_for_the_leader,
        cases::renewing_does_not_take_the_key_from_another_member,
        cases::only_the_member_in_the_leader_key_holds_it,
        cases::renewing_adopts_the_own_key_from_another_lease,
        cases::releasing_deletes_only_the_own_key,
        cases::a_dead_members_key_is_released_by_version,
        cases::taking_the_leader_key_is_unconditional,
        cases::initialize_is_acquired_set_and_cancelled,
        cases::conditional_writes_need_the_version,
        cases::sync_is_written_and_deleted_by_version,
        cases::operations_of_several_writers_are_kept,
        cases::a_new_ttl_means_a_new_lease,
        cases::deleting_a_cluster_keeps_other_clusters,
        cases::citus_groups_share_a_scope,
        cases::invalid_values_are_ignored,
        cases_recorded::a_recorded_cluster_looks_the_same,
        cases_model::random_calls_have_the_same_results_as_the_model,
        cases_notifications::important_changes_are_notified,
        cases_notifications::positions_are_not_notified,
        cases_notifications::status_is_notified_to_all_but_the_leader,
        cases_notifications::an_expired_leader_is_notified,
    };
    let mut failed = Vec::new();
    for (name, task) in running {
        if task.await.is_err() {
            failed.push(name);
        }
    }
    assert!(failed.is_empty(), "these cases failed, see above: {failed:#?}");
}
