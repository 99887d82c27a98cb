//! A full file system: the store still accepts leases, renewals, elections and small updates, and refuses large values.

use etcd_client::{Client, Compare, CompareOp, PutOptions, Txn, TxnOp};
use tempfile::tempdir;

use crate::embedded_store::support::{StoreProcess, connect};
use crate::support::prerequisites::free_port;
use crate::support::small_disk::SmallDisk;

/// What agents do in every cycle: renew a lease and update a small value.
async fn run_cycle(client: &mut Client, lease: i64, round: u32) {
    let (mut keeper, mut answers) = client.lease_keep_alive(lease).await.unwrap();
    keeper.keep_alive().await.unwrap();
    assert_eq!(answers.message().await.unwrap().unwrap().ttl(), 30);
    let status = "x".repeat(300 + round as usize % 10);
    client.put("/status", status.clone(), Some(PutOptions::new().with_lease(lease))).await.unwrap();
    assert_eq!(client.get("/status", None).await.unwrap().kvs()[0].value_str().unwrap(), status);
}

/// What a new leader does: acquire the leader key with a lease.
async fn run_election(client: &mut Client, round: u32) {
    let lease = client.lease_grant(30, None).await.unwrap().id();
    let leader = TxnOp::put("/leader", round.to_string(), Some(PutOptions::new().with_lease(lease)));
    let free = Txn::new().when([Compare::create_revision("/leader", CompareOp::Equal, 0)]).and_then([leader]);
    assert!(client.txn(free).await.unwrap().succeeded());
    client.lease_revoke(lease).await.unwrap();
    assert_eq!(client.get("/leader", None).await.unwrap().count(), 0, "the key was deleted with its lease");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_stops_neither_leases_nor_elections() {
    let (dir, port) = (tempdir().unwrap(), free_port());
    let Some(disk) = SmallDisk::new(dir.path(), 32) else { return };
    let mut store = StoreProcess::store(&dir.path().join("store"), port);
    let mut client = connect(store.address).await;
    let lease = client.lease_grant(30, None).await.unwrap().id();
    client.put("/config", "kept", None).await.unwrap();
    disk.fill();
    for round in 0..300 {
        run_cycle(&mut client, lease, round).await;
        run_election(&mut client, round).await;
    }
    // Large values are accepted only as long as the store has reserved space.
    let mut refused = None;
    for number in 0..40 {
        if let Err(error) = client.put(format!("/large/{number}"), vec![b'x'; 100_000], None).await {
            refused = Some(error.to_string());
            break;
        }
    }
    assert!(
        refused.is_some_and(|message| message.contains("database space exceeded")),
        "megabytes fit into a full disk"
    );
    for round in 0..300 {
        run_cycle(&mut client, lease, round).await;
        run_election(&mut client, round).await;
    }
    // Nothing was lost. A restart needs no space, and the next process has the rest of the reserve.
    store.kill();
    disk.fill();
    store = StoreProcess::store(&dir.path().join("store"), port);
    client = connect(store.address).await;
    assert_eq!(client.get("/config", None).await.unwrap().kvs()[0].value(), b"kept");
    run_cycle(&mut client, lease, 0).await;
    client.put("/larger", vec![b'x'; 900_000], None).await.expect("the rest of the reserve is used");
    disk.free();
    drop(store);
    let store = StoreProcess::store(&dir.path().join("store"), port);
    connect(store.address).await.put("/large", vec![b'x'; 3_000_000], None).await.expect("there is space again");
}
