//! `pgherd dcs` is killed with SIGKILL at random times: no acknowledged write is lost.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use etcd_client::{Client, GetOptions, PutOptions};
use parking_lot::Mutex;
use tempfile::tempdir;
use tokio::time::{Instant, sleep};

use crate::embedded_store::support::{LIMIT, StoreProcess, connect, within};
use crate::support::prerequisites::free_port;
use pgherd_testing::rng::SeededRng;

/// How often the store is killed.
const ROUNDS: usize = 25;
const WRITERS: usize = 4;

/// The state of one writer: the last acknowledged value of its key, and the last value that it has sent.
#[derive(Clone, Copy, Debug, Default)]
struct WriterState {
    acknowledged: u64,
    sent: u64,
}

/// The states of all writers, by writer number.
type WriterStates = Arc<Mutex<BTreeMap<usize, WriterState>>>;

/// Writes increasing numbers until the store is killed. Each number also gets its own key; only the last five of these
/// keys are kept. Values that were not acknowledged are written again in the next round.
async fn write_until_killed(mut client: Client, writer: usize, writers: WriterStates) {
    let key = format!("writer/{writer}");
    loop {
        let number = {
            let mut writers = writers.lock();
            let state = writers.entry(writer).or_default();
            state.sent = state.acknowledged + 1;
            state.sent
        };
        let history = format!("{key}/{number}");
        if client.put(history, "", None).await.is_err()
            || client.put(key.clone(), number.to_string(), None).await.is_err()
        {
            return;
        }
        if number > 5 && client.delete(format!("{key}/{}", number - 5), None).await.is_err() {
            return;
        }
        writers.lock().entry(writer).or_default().acknowledged = number;
    }
}

fn acknowledged(writers: &WriterStates) -> u64 {
    writers.lock().values().map(|state| state.acknowledged).sum()
}

/// Asserts that the store contains what the writers expect.
async fn check(client: &mut Client, writers: &WriterStates) {
    let found = client.get("writer/", Some(GetOptions::new().with_prefix())).await.unwrap();
    let kept: BTreeMap<String, String> =
        found.kvs().iter().map(|kv| (kv.key_str().unwrap().to_owned(), kv.value_str().unwrap().to_owned())).collect();
    for (writer, WriterState { acknowledged, sent }) in writers.lock().iter() {
        let key = format!("writer/{writer}");
        let value: u64 = kept.get(&key).map_or(0, |value| value.parse().unwrap());
        assert!(
            (*acknowledged..=*sent).contains(&value),
            "{key} is {value}, but {acknowledged} was acknowledged and {sent} sent"
        );
        for number in 1..=*acknowledged {
            let (exists, expected) = (kept.contains_key(&format!("{key}/{number}")), number + 5 > *acknowledged);
            // The deletion that follows an unacknowledged number may or may not have been executed.
            let is_uncertain = number + 5 > *acknowledged && number + 5 <= *sent;
            assert!(exists == expected || is_uncertain, "{key}/{number} after {acknowledged}: {exists}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_write_is_lost() {
    let mut rng = SeededRng::new(25);
    let dir = tempdir().unwrap();
    let port = free_port();
    let writers = WriterStates::default();

    let mut store = StoreProcess::store(dir.path(), port);
    let mut client = connect(store.address).await;
    let lease = client.lease_grant(600, None).await.unwrap().id();
    client.put("leased", "held", Some(PutOptions::new().with_lease(lease))).await.unwrap();
    let mut revision = 0;
    for round in 0..ROUNDS {
        let tasks: Vec<_> = (0..WRITERS)
            .map(|writer| tokio::spawn(write_until_killed(client.clone(), writer, writers.clone())))
            .collect();
        // Each round waits for an acknowledged write, however busy the machine is.
        let before = acknowledged(&writers);
        within(async {
            while acknowledged(&writers) == before {
                sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
        // The kill has to happen at a random time, so this is no condition to wait for.
        sleep(Duration::from_micros(20_000 + rng.below(150_000))).await;
        store.kill();
        for task in tasks {
            within(task).await.unwrap();
        }
        store = StoreProcess::store(dir.path(), port);
        client = connect(store.address).await;
        check(&mut client, &writers).await;
        let header = client.get("leased", None).await.unwrap().take_header().unwrap();
        assert!(header.revision() > revision, "round {round}");
        revision = header.revision();
        assert_eq!(header.raft_term(), round as u64 + 2);
    }
    let held = client.lease_time_to_live(lease, None).await.unwrap();
    assert!(held.ttl() > 500);
    assert_eq!(client.get("leased", None).await.unwrap().kvs()[0].lease(), lease);
    eprintln!("{} rounds of writes acknowledged over {ROUNDS} kills", acknowledged(&writers));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_start_may_be_killed_at_any_point() {
    let mut rng = SeededRng::new(20);
    let home = tempdir().unwrap();
    let port = free_port();
    for round in 0..20 {
        let dir = home.path().join(round.to_string());
        let mut first = StoreProcess::store(&dir, port);
        sleep(Duration::from_micros(rng.below(25_000))).await;
        first.kill();
        let second = StoreProcess::store(&dir, port);
        connect(second.address).await.put("k", "v", None).await.unwrap();
    }
}

#[test]
fn a_postgresql_data_directory_is_refused() {
    let dir = tempdir().unwrap();
    std::fs::write(dir.path().join("PG_VERSION"), "15").unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_pgherd"))
        .args(["dcs", "--listen", "127.0.0.1:0", "--data-dir"])
        .arg(dir.path())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(text.contains("PG_VERSION") && text.contains("--data-dir"), "{text}");
}

#[tokio::test]
async fn sigterm_stops_the_store_cleanly() {
    let dir = tempdir().unwrap();
    let mut store = StoreProcess::store(dir.path(), free_port());
    let mut client = connect(store.address).await;
    client.put("k", "v", None).await.unwrap();
    let mut stream = client.watch("k", None).await.unwrap();
    within(stream.message()).await.unwrap();
    let pid = nix::unistd::Pid::from_raw(i32::try_from(store.child.id()).unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM).unwrap();
    let ended = tokio::task::spawn_blocking(move || store.child.wait());
    let status = tokio::time::timeout(LIMIT, ended).await.expect("ends").unwrap().unwrap();
    assert!(status.success(), "{status}");
}

/// A measurement: `cargo test --release --test servers -- --ignored --nocapture measure_put_latency`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "tool: a measurement"]
async fn measure_put_latency() {
    let dir = tempfile::tempdir_in(std::env::var_os("DIR").unwrap_or_else(|| "/tmp".into())).unwrap();
    let store = StoreProcess::store(dir.path(), free_port());
    let client = connect(store.address).await;
    for writers in [1usize, 8, 64] {
        let start = Instant::now();
        let runs = (0..writers).map(|writer| {
            let mut client = client.clone();
            tokio::spawn(async move {
                let mut times = Vec::new();
                for round in 0..2000 / writers {
                    let sent = Instant::now();
                    client.put(format!("{writer}/{}", round % 20), vec![b'x'; 500], None).await.unwrap();
                    times.push(sent.elapsed());
                }
                times
            })
        });
        let mut times: Vec<_> =
            futures::future::join_all(runs).await.into_iter().flat_map(|times| times.unwrap()).collect();
        times.sort();
        let rate = times.len() as f64 / start.elapsed().as_secs_f64();
        let (median, slow) = (times[times.len() / 2], times[times.len() * 99 / 100]);
        eprintln!("{writers:>2} writers: {rate:.0} puts/s, median {median:.1?}, 99% below {slow:.1?}");
    }
}
