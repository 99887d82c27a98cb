//! Random requests to the embedded store and to a real etcd: values, revisions, errors and events must be equal.

use std::fmt::Debug;

use etcd_client::proto::PbResponseHeader;
use etcd_client::{
    Client, Compare, CompareOp, DeleteOptions, Error, GetOptions, LeaseGrantOptions, LeaseTimeToLiveOptions,
    PutOptions, SortOrder, SortTarget, Txn, TxnOp, WatchOptions, WatchStream,
};
use tempfile::tempdir;

use crate::embedded_store::support::{InProcessStore, connect, within};
use crate::support::etcd::{Server, is_etcd_installed};
use pgherd_testing::rng::SeededRng;

const REQUESTS: usize = 1500;
const KEYS: [&str; 5] = ["a", "ab", "b", "c", "d"];
const VALUES: [&str; 3] = ["0", "1", "2"];

/// Removes the IDs of the server from a response; only the revision is kept.
fn clear_server_ids(header: &mut Option<PbResponseHeader>) {
    let header = header.as_mut().unwrap();
    *header = PbResponseHeader { revision: header.revision, ..PbResponseHeader::default() };
}

/// A response or an error as comparable text.
fn comparable<T: Debug>(result: Result<T, Error>) -> String {
    match result {
        Ok(response) => format!("{response:?}"),
        Err(Error::GRpcStatus(status)) => format!("{:?}: {}", status.code(), status.message()),
        Err(other) => panic!("{other:?}"),
    }
}

#[derive(Clone, Debug)]
enum EtcdRequest {
    Put(&'static str, &'static str, PutOptions),
    Get(&'static str, GetOptions),
    Delete(&'static str, DeleteOptions),
    Txn(Txn),
    Grant(i64, i64),
    Revoke(i64),
    TimeToLive(i64),
    Compact(i64),
}

async fn send(client: &mut Client, request: EtcdRequest) -> String {
    match request {
        EtcdRequest::Put(key, value, options) => {
            comparable(client.put(key, value, Some(options)).await.map(|mut response| {
                clear_server_ids(&mut response.0.header);
                response
            }))
        }
        EtcdRequest::Get(key, options) => comparable(client.get(key, Some(options)).await.map(|mut response| {
            clear_server_ids(&mut response.0.header);
            response
        })),
        EtcdRequest::Delete(key, options) => comparable(client.delete(key, Some(options)).await.map(|mut response| {
            clear_server_ids(&mut response.0.header);
            response
        })),
        EtcdRequest::Txn(txn) => comparable(client.txn(txn).await.map(|mut response| {
            clear_server_ids(&mut response.0.header);
            response
        })),
        EtcdRequest::Grant(id, ttl) => {
            let options = LeaseGrantOptions::new().with_id(id);
            comparable(client.lease_grant(ttl, Some(options)).await.map(|response| (response.id(), response.ttl())))
        }
        EtcdRequest::Revoke(id) => comparable(client.lease_revoke(id).await.map(|mut response| {
            clear_server_ids(&mut response.0.header);
            response
        })),
        EtcdRequest::TimeToLive(id) => {
            let options = LeaseTimeToLiveOptions::new().with_keys();
            comparable(client.lease_time_to_live(id, Some(options)).await.map(|mut response| {
                // The remaining TTL depends on the time of the request; only its sign is compared.
                response.0.ttl = response.0.ttl.signum();
                response.0.keys.sort();
                clear_server_ids(&mut response.0.header);
                response
            }))
        }
        EtcdRequest::Compact(revision) => comparable(client.compact(revision, None).await.map(|mut response| {
            clear_server_ids(&mut response.0.header);
            response
        })),
    }
}

fn put_options(rng: &mut SeededRng) -> PutOptions {
    let mut options = PutOptions::new();
    if rng.one_in(3) {
        options = options.with_lease(i64::try_from(rng.below(3)).unwrap());
    }
    if rng.one_in(3) {
        options = options.with_prev_key();
    }
    if rng.one_in(8) {
        options = options.with_ignore_value();
    }
    if rng.one_in(8) {
        options = options.with_ignore_lease();
    }
    options
}

fn get_options(rng: &mut SeededRng, revision: i64) -> GetOptions {
    let mut options = GetOptions::new();
    options = match rng.below(4) {
        0 => options.with_prefix(),
        1 => options.with_from_key(),
        2 => options.with_range(*rng.pick(&KEYS)),
        _ => options,
    };
    if rng.one_in(3) {
        options = options.with_limit(i64::try_from(rng.below(3)).unwrap());
    }
    let back = i64::try_from(rng.below(12)).unwrap();
    if rng.one_in(3) {
        options = options.with_revision((revision + 1 - back).max(1));
    }
    if rng.one_in(3) {
        let target = [SortTarget::Key, SortTarget::Version, SortTarget::Create, SortTarget::Mod, SortTarget::Value];
        options = options.with_sort(*rng.pick(&target), *rng.pick(&[SortOrder::Ascend, SortOrder::Descend]));
    }
    if rng.one_in(6) {
        options = options.with_keys_only();
    }
    if rng.one_in(6) {
        options = options.with_count_only();
    }
    if rng.one_in(6) {
        options = options.with_min_mod_revision(revision - back).with_max_create_revision(revision);
    }
    options
}

fn delete_options(rng: &mut SeededRng) -> DeleteOptions {
    let mut options = DeleteOptions::new();
    if rng.one_in(3) {
        options = options.with_range(*rng.pick(&KEYS));
    }
    if rng.one_in(2) {
        options = options.with_prev_key();
    }
    options
}

fn compare(rng: &mut SeededRng, revision: i64) -> Compare {
    let key = *rng.pick(&KEYS);
    let result = *rng.pick(&[CompareOp::Equal, CompareOp::NotEqual, CompareOp::Greater, CompareOp::Less]);
    let near = revision - i64::try_from(rng.below(6)).unwrap();
    let compare = match rng.below(5) {
        0 => Compare::version(key, result, i64::try_from(rng.below(3)).unwrap()),
        1 => Compare::create_revision(key, result, if rng.one_in(2) { 0 } else { near }),
        2 => Compare::mod_revision(key, result, near),
        3 => Compare::value(key, result, *rng.pick(&VALUES)),
        _ => Compare::lease(key, result, i64::try_from(rng.below(3)).unwrap()),
    };
    if rng.one_in(4) { compare.with_range(*rng.pick(&KEYS)) } else { compare }
}

fn txn(rng: &mut SeededRng, revision: i64, depth: u32) -> Txn {
    let mut txn = Txn::new();
    let compares: Vec<_> = (0..rng.below(3)).map(|_| compare(rng, revision)).collect();
    if !compares.is_empty() {
        txn = txn.when(compares);
    }
    let branch = |rng: &mut SeededRng| -> Vec<TxnOp> {
        let mut operations = Vec::new();
        // At most one nested transaction: etcd allows a later one to delete what an earlier one has written, our store
        // does not.
        let mut depth = depth;
        for _ in 0..rng.below(3) {
            operations.push(match rng.below(8) {
                0..4 => TxnOp::put(*rng.pick(&KEYS), *rng.pick(&VALUES), Some(put_options(rng))),
                4 | 5 => TxnOp::get(*rng.pick(&KEYS), Some(get_options(rng, revision))),
                6 if depth > 0 => {
                    let inner = self::txn(rng, revision, depth - 1);
                    depth = 0;
                    TxnOp::txn(inner)
                }
                _ => TxnOp::delete(*rng.pick(&KEYS), Some(delete_options(rng))),
            });
        }
        operations
    };
    let (success, failure) = (branch(rng), branch(rng));
    txn = txn.and_then(success);
    txn.or_else(failure)
}

fn request(rng: &mut SeededRng, revision: i64) -> EtcdRequest {
    match rng.below(20) {
        0..6 => EtcdRequest::Put(rng.pick::<&str>(&KEYS), rng.pick::<&str>(&VALUES), put_options(rng)),
        6..10 => EtcdRequest::Get(rng.pick::<&str>(&KEYS), get_options(rng, revision)),
        10 | 11 => EtcdRequest::Delete(rng.pick::<&str>(&KEYS), delete_options(rng)),
        12..16 => EtcdRequest::Txn(txn(rng, revision, 1)),
        16 => EtcdRequest::Grant(i64::try_from(rng.below(3)).unwrap() + 1, *rng.pick(&[600, 3600, 9_000_000_001])),
        17 => EtcdRequest::Revoke(i64::try_from(rng.below(3)).unwrap() + 1),
        18 => EtcdRequest::TimeToLive(i64::try_from(rng.below(3)).unwrap() + 1),
        _ if rng.one_in(3) => EtcdRequest::Compact(revision - i64::try_from(rng.below(12)).unwrap() + 1),
        _ => EtcdRequest::Put("", "x", PutOptions::new()),
    }
}

/// All events of a watch up to a revision, one line per event.
async fn events_until(stream: &mut WatchStream, until: i64) -> Vec<String> {
    let mut lines = Vec::new();
    loop {
        let message = within(stream.message()).await.unwrap().unwrap();
        assert!(!message.canceled(), "{message:?}");
        for event in &message.0.events {
            lines.push(format!("{event:?}"));
            if event.kv.as_ref().unwrap().mod_revision == until {
                return lines;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_and_events_equal_etcds() {
    let dir = tempdir().unwrap();
    if !is_etcd_installed() {
        return;
    }
    let etcd = Server::etcd(&[]);
    let ours = InProcessStore::start(dir.path()).await;
    let (mut theirs, mut ours) = (connect(etcd.address().parse().unwrap()).await, ours.client().await);
    let everything = || Some(WatchOptions::new().with_all_keys().with_prev_key());
    let mut their_events = theirs.watch("", everything()).await.unwrap();
    let mut our_events = ours.watch("", everything()).await.unwrap();
    within(their_events.message()).await.unwrap();
    within(our_events.message()).await.unwrap();

    // `SEED=n` selects other random requests.
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().expect("SEED is a number"));
    let mut rng = SeededRng::new(seed);
    let mut revision = 1;
    for number in 0..REQUESTS {
        let request = request(&mut rng, revision);
        let (ours, theirs) =
            within(async { tokio::join!(send(&mut ours, request.clone()), send(&mut theirs, request.clone())) }).await;
        assert_eq!(ours, theirs, "request {number}: {request:?}");
        revision = ours
            .split_once("revision: ")
            .and_then(|(_, rest)| rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok())
            .filter(|_| !matches!(request, EtcdRequest::Grant(..)))
            .unwrap_or(revision);
    }
    for client in [&mut ours, &mut theirs] {
        client.put("end", "", None).await.unwrap();
    }
    let end = ours.get("end", None).await.unwrap().kvs()[0].mod_revision();
    let (ours, theirs) = (events_until(&mut our_events, end).await, events_until(&mut their_events, end).await);
    assert_eq!(ours, theirs);
}
