//! Random faults in clusters of three hosts: how many rows they cost, and for how long no client can write. Compares
//! pgherd and Patroni.
//!
//! Each host is a network namespace on one bridge, with an etcd member, an agent and a PostgreSQL server. Clients
//! outside of the hosts write to every server that accepts writes, and record each acknowledged row with its time and
//! server. `make campaign KINDS=plain` runs several clusters at the same time. It prints a line per fault and at the
//! end a table with a row for each program, mode and `ttl`. Environment variables, each beginning with
//! `PGHERD_CAMPAIGN_`:
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `AGENTS` | `pgherd`, `patroni` or `both` | `both` |
//! | `MODES` | list of values for `synchronous_mode` | `on,quorum,off` |
//! | `WITNESSES` | 1: with `fast_failover`, and without Patroni | 0 |
//! | `LOAD` | 1: other clients write 4 MB of WAL per second | 0 |
//! | `TTLS` | list of values for `ttl`, in seconds; Patroni has no runs below 20 | `20,5` |
//! | `FAULTS` | number of faults for each row of the table | 300 |
//! | `CLUSTERS` | number of clusters that run at the same time; each needs about 1 GB of memory | 2 for each core, at most 8 |
//! | `MINUTES` | no fault begins later than this | no limit |
//! | `SEED` | seed of the random faults, which are the same for both programs | 1 |
//! | `FIRST` | number of the first fault | 1 |
//! | `ONLY` | list of the kinds of faults to use | all |
//! | `RESULTS` | directory for the results and the logs of failures | `/tmp/pgherd-campaigns` |
//!
//! This program starts one process for each cluster, in namespaces of its own, so that clusters cannot collide. When
//! such a process exits or is killed, the kernel removes its children, mounts and interfaces. The program needs root.

#![allow(clippy::unwrap_used, unreachable_pub, reason = "a failed step is a failed run; other modules use the items")]
#![allow(clippy::disallowed_methods, reason = "processes use the real clock")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the table and the progress")]

mod clients;
mod faults;
mod hosts;
mod past;
mod plan;
mod report;
#[path = "../../support/mod.rs"]
mod support;

use std::collections::VecDeque;
use std::io::Read as _;
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};

use clients::Clients;
use faults::{Injection, Scene};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hosts::Hosts;
use plan::{Plan, Shard};
use report::{FaultOutcome, ShardReport};
use tokio::process::{Child, Command};
use tokio::signal::unix::SignalKind;

use crate::support::network;

/// If the cluster is not whole this long after a fault, the campaign reinitializes the members that do not stream, as
/// an operator would.
const REPAIR_AFTER: Duration = Duration::from_secs(120);
/// A cluster that is not whole after so many repairs ends early.
const MAX_REPAIRS: usize = 10;
/// How long a cluster must stay whole before the next fault: an agent may not have noticed yet that its server is dead.
const STABLE: Duration = Duration::from_millis(400);
/// The same after a recovery that took at least this long: a request that began while etcd had no leader may yet fail.
const STABLE_AFTER_OUTAGE: Duration = Duration::from_secs(2);
/// The work of a process that runs in its own namespaces, as JSON.
const SHARD: &str = "PGHERD_CAMPAIGN_SHARD";

fn main() -> ExitCode {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime starts");
    let Ok(shard) = std::env::var(SHARD) else {
        assert!(nix::unistd::geteuid().is_root(), "hosts in network namespaces need root");
        let plan = Plan::read();
        std::fs::create_dir_all(&plan.results).expect("the directory for the results can be created");
        let is_complete = runtime.block_on(run_shards(&plan));
        let is_good = report::print(&plan);
        return if is_complete && is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    };
    let shard: Shard = serde_json::from_str(&shard).expect("the campaign describes its shards");
    runtime.block_on(async {
        tokio::select! {
            () = run(&shard) => {}
            () = interruption() => {}
            () = end_of_campaign() => {}
        }
    });
    // Do not wait for tasks that are still waiting for a server.
    runtime.shutdown_background();
    ExitCode::SUCCESS
}

/// Runs the clusters, a limited number of them at the same time. `false`: one ended early.
async fn run_shards(plan: &Plan) -> bool {
    let (mut waiting, mut running) = (VecDeque::from(plan.shards()), FuturesUnordered::new());
    // A cluster ends when its standard input is closed, so none outlives this process.
    let mut inputs = Vec::new();
    let mut is_complete = true;
    let mut is_interrupted = false;
    let interruption = interruption();
    tokio::pin!(interruption);
    loop {
        while running.len() < plan.clusters
            && let Some(shard) = waiting.pop_front()
        {
            if !shard.is_over() {
                let mut cluster = start(&shard);
                inputs.push(cluster.stdin.take());
                running.push(async move { (shard, cluster.wait().await) });
            }
        }
        if running.is_empty() {
            return is_complete;
        }
        tokio::select! {
            Some((shard, status)) = running.next() => {
                if !is_interrupted && !status.as_ref().is_ok_and(|status| status.success()) {
                    let (name, rounds) = (shard.setup.name(), &shard.rounds);
                    eprintln!("{name}: the cluster for the faults {rounds:?} ended early: {status:?}");
                    is_complete = false;
                }
            }
            () = &mut interruption, if !is_interrupted => {
                println!("\ninterrupted");
                is_interrupted = true;
                waiting.clear();
                inputs.clear();
            }
        }
    }
}

/// Starts this program again in its own namespaces.
fn start(shard: &Shard) -> Child {
    let own = std::env::current_exe().expect("a program knows its path");
    let mut command = Command::from(network::in_own_namespaces(&own));
    command.env(SHARD, serde_json::to_string(shard).expect("a shard is plain data"));
    command.stdin(Stdio::piped()).kill_on_drop(true);
    command.spawn().unwrap_or_else(|error| panic!("unshare (util-linux) does not start: {error}"))
}

/// Waits for Ctrl-C or SIGTERM. The results so far are printed then.
async fn interruption() {
    let mut terminate = tokio::signal::unix::signal(SignalKind::terminate()).expect("signals can be waited for");
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
    }
}

/// Waits until the process that started this one has ended, or has closed the pipe.
async fn end_of_campaign() {
    let (sender, closed) = tokio::sync::oneshot::channel::<()>();
    // Not a task of the runtime: after a panic, the program would wait for its end.
    std::thread::spawn(move || {
        while std::io::stdin().read(&mut [0]).is_ok_and(|length| length > 0) {}
        drop(sender);
    });
    let _ = closed.await;
}

/// Runs the faults of one cluster.
async fn run(shard: &Shard) {
    let mut hosts = Hosts::start(shard.setup.agent, &shard.setup.dynamic());
    wait_whole(&mut hosts, None, shard).await;
    let clients = Clients::start(&hosts).await;
    for i in (0..hosts.count()).filter(|_| shard.setup.has_load) {
        tokio::spawn(clients::load(hosts.host(i).address.clone()));
    }
    let mut report = ShardReport::new(shard);
    for round in shard.rounds.clone() {
        if shard.is_over() {
            break;
        }
        let injection = Injection::new(shard.seed, round, shard.setup.ttl, &shard.kinds);
        let leader = hosts.wait_leader().await;
        let target = if injection.on_leader { leader } else { (leader + 1 + injection.which) % hosts.count() };
        let lengths = hosts.log_lengths();
        let term = hosts.etcd_term();
        let began = Instant::now();
        let note = injection.run(&mut Scene { hosts: &mut hosts, clients: &clients, leader, target, began }).await;
        let ended = Instant::now();
        let (mut whole, mut repairs) = wait_whole(&mut hosts, Some(&clients), shard).await;
        let has_etcd_elected = hosts.etcd_term() != term;
        let has_hit_dcs = has_etcd_elected || injection.fault.causes().contains(&"dcs");
        // A request to the DCS that this fault has hit may still fail. That must not count for the next fault.
        let mut first_status = None;
        let mut is_renewed = |status: Vec<u8>| *first_status.get_or_insert_with(|| status.clone()) != status;
        while has_hit_dcs && !hosts.status_key().is_some_and(&mut is_renewed) {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if !hosts.are_whole(shard.setup).await {
                let (later, more) = wait_whole(&mut hosts, Some(&clients), shard).await;
                (whole, repairs) = (later, repairs + more);
            }
        }
        let (recovery, gap) = (whole - ended, clients.longest_gap_since(began));
        let role = if target == leader { "the leader" } else { "a replica" };
        let note = format!("{}, {role}{note}", hosts.host(target).name);
        let mut outcome = FaultOutcome {
            round,
            injection,
            note,
            host: hosts.host(target).name.clone(),
            has_etcd_elected,
            began,
            ended,
            recovery,
            gap,
            repairs,
            lost: Vec::new(),
            late: Vec::new(),
            false_reports: Vec::new(),
        };
        report.evaluate(&mut outcome, &hosts, &clients).await;
        report.add(outcome, &lengths, &clients);
    }
    report.finish(clients.lost(&hosts, 0).await.len());
}

/// Waits until a leader accepts writes, all other members stream and, in a synchronous mode, one of them is
/// synchronous. Reinitializes members that do not recover. Returns since when the cluster has been whole, and the
/// number of repairs.
async fn wait_whole(hosts: &mut Hosts, clients: Option<&Clients>, shard: &Shard) -> (Instant, usize) {
    let (mut repairs, mut repair_at) = (0, Instant::now() + REPAIR_AFTER);
    let (began, mut whole_since) = (Instant::now(), None);
    loop {
        hosts.restart_ended_etcd();
        let hosts = &*hosts;
        let accepts_writes = async || match clients {
            Some(clients) => clients.write_after(Instant::now(), Duration::from_secs(5)).await,
            None => true,
        };
        let now = Instant::now();
        if hosts.are_whole(shard.setup).await && accepts_writes().await {
            let since = *whole_since.get_or_insert(now);
            if since.elapsed() >= if since - began < STABLE_AFTER_OUTAGE { STABLE } else { STABLE_AFTER_OUTAGE } {
                return (since, repairs);
            }
        } else {
            whole_since = None;
        }
        if Instant::now() > repair_at {
            repair_at = Instant::now() + REPAIR_AFTER;
            repairs += 1;
            assert!(repairs <= MAX_REPAIRS, "{}: the cluster does not recover", shard.setup.name());
            let statuses = hosts.statuses().await;
            let has_leader = hosts::leader_of(&statuses).is_some();
            for (i, status) in statuses.iter().enumerate() {
                eprintln!("{} {}: {status}", shard.setup.name(), hosts.host(i).name);
                // Without a primary to clone from, an operator would keep the data.
                if has_leader && status["role"] != "primary" && status["replication_state"] != "streaming" {
                    hosts.request("POST", i, "/reinitialize", r#"{"force": true}"#).await;
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
