//! `op`, `history` and the report of a switchover: who changed the leader, why, and for how long there were no writes.
//! Parts of the tests in `commands`.

use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls};

use crate::support::harness::{Cluster, PASSWORD};

const LONG: Duration = Duration::from_secs(60);

/// How often the client writes that measures for how long there are no writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);

/// How far the reported and the measured time without writes may be apart, in milliseconds, in addition to two of the
/// client's usual intervals. On an idle machine, that is 50 ms.
const LIMIT: f64 = 30.0;

/// The number of switchovers whose report must be that exact, out of at most [`MAX_MEASURED`]. Others are allowed,
/// because a process may have to wait for the processor or the disk.
const EXACT: usize = 5;
const MAX_MEASURED: usize = 8;

fn document(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_str(&cluster.run_ctl(&[args, &["-f", "json"]].concat())).unwrap()
}

fn last(cluster: &Cluster) -> Value {
    document(cluster, &["op", "list"])["operations"].as_array().unwrap().last().unwrap().clone()
}

/// Writes to one member, without any backoff, and records when it acknowledges a write. A connection to a standby
/// survives the promotion, so that the first possible write is not delayed by a login.
async fn write_to(port: u16, acknowledged: Arc<Mutex<Vec<Instant>>>) {
    // The many refused writes must not fill the server's log.
    let dsn = format!(
        "host=127.0.0.1 port={port} user=postgres password={PASSWORD} dbname=postgres connect_timeout=1 \
         options='-c log_min_messages=panic'"
    );
    let mut client: Option<Client> = None;
    loop {
        if client.as_ref().is_none_or(Client::is_closed) {
            client = tokio_postgres::connect(&dsn, NoTls).await.ok().map(|(client, connection)| {
                tokio::spawn(connection);
                client
            });
        }
        if let Some(client) = &client
            && client.batch_execute("INSERT INTO measured DEFAULT VALUES").await.is_ok()
        {
            acknowledged.lock().push(Instant::now());
        }
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}

/// The usual time between two writes in milliseconds. It is longer on a busy machine.
fn usual_interval(writes: &[Instant]) -> f64 {
    let mut intervals: Vec<Duration> = writes.windows(2).map(|pair| pair[1] - pair[0]).collect();
    intervals.sort();
    intervals[intervals.len() / 2].as_secs_f64() * 1e3
}

/// Clients that write to every member all the time.
pub struct MeasuringClients {
    acknowledged: Vec<Arc<Mutex<Vec<Instant>>>>,
    _writers: JoinSet<()>,
}

/// The time without writes of a switchover, in milliseconds.
#[derive(Debug)]
pub struct Pause {
    pub reported: f64,
    pub measured: f64,
    /// The usual time between two writes before it.
    interval: f64,
}

impl MeasuringClients {
    pub async fn start(cluster: &Cluster) -> Self {
        let leader = cluster.wait_leader(LONG, |_| true).await;
        cluster.sql(leader, "CREATE TABLE measured ()").await.unwrap();
        let acknowledged: Vec<Arc<Mutex<Vec<Instant>>>> = cluster.members.iter().map(|_| Arc::default()).collect();
        let mut writers = JoinSet::new();
        for (member, times) in cluster.members.iter().zip(&acknowledged) {
            writers.spawn(write_to(member.pg_port, Arc::clone(times)));
        }
        Self { acknowledged, _writers: writers }
    }

    /// Makes the next member the leader of a healthy cluster.
    pub async fn switch_over(&self, cluster: &Cluster) -> Pause {
        let leader = cluster.settled_leader(LONG).await;
        let writes = |member: usize| self.acknowledged[member].lock().clone();
        self.acknowledged.iter().for_each(|times| times.lock().clear());
        cluster.until("writes to the leader", LONG, async || writes(leader).len() > 10).await;
        let next = (leader + 1) % cluster.members.len();
        cluster.run_ctl(&["switchover", "e2e", "--candidate", &cluster.members[next].name, "--force"]);
        let mut recorded = None;
        let is_recorded = async || {
            recorded = last(cluster)["leader_change"]["write_pause_seconds"].as_f64();
            recorded.is_some()
        };
        cluster.until("the record of the new leader", LONG, is_recorded).await;
        cluster.until("writes to the next leader", LONG, async || !writes(next).is_empty()).await;
        let before = writes(leader);
        let measured = (writes(next)[0] - *before.last().unwrap()).as_secs_f64() * 1e3;
        Pause { reported: recorded.unwrap() * 1e3, measured, interval: usual_interval(&before) }
    }
}

/// The time without writes that a switchover reports is that of a client which writes to every member all the time.
#[allow(clippy::print_stdout, reason = "the result of the measurement")]
pub async fn reported_pause_is_that_of_a_client(cluster: &Cluster) {
    let clients = MeasuringClients::start(cluster).await;
    let (mut exact, mut excesses) = (0, Vec::new());
    while exact < EXACT {
        let text = "further apart than two intervals, in milliseconds";
        assert!(excesses.len() < MAX_MEASURED, "{text}: {excesses:.0?}\n{}", cluster.dump());
        let Pause { reported, measured, interval } = clients.switch_over(cluster).await;
        println!("no writes for {reported:.0} ms as reported; a client, every {interval:.0} ms: {measured:.0} ms");
        let excess = (measured - reported).abs() - 2.0 * interval;
        exact += usize::from(excess <= LIMIT);
        excesses.push(excess);
    }
}

/// A switchover reports its steps, and records who requested it and what it has cost.
pub async fn switchover_reports_its_cost(cluster: &Cluster, from: usize, to: usize) {
    let (old, new) = (cluster.members[from].name.clone(), cluster.members[to].name.clone());
    let args = ["switchover", "e2e", "--leader", &old, "--candidate", &new, "--force", "--reason", "new\x1b kernel"];
    let (out, err) = cluster.run_ctl_with_stderr(&args);
    assert!(out.contains("No server accepted writes for "), "{out}\n{err}");
    for step in
        [format!("{new} leads\n"), format!("{new} accepts writes on timeline"), format!("{old} streams on timeline")]
    {
        assert!(err.contains(&step), "{step}: {err}");
    }
    let last = last(cluster);
    let change = &last["leader_change"];
    assert_eq!(
        json!([last["command"], last["state"], last["members"]]),
        json!(["switchover", "done", [new]]),
        "{last}"
    );
    assert_eq!(
        json!([change["old_leader"], change["new_leader"], change["cause"], change["left_wal_bytes"]]),
        json!([old, new, "operator", 0])
    );
    assert!(last["steps"].to_string().contains(&format!(" s: {new} leads\"")), "{last}");

    // The history and `op show` name actor and reason, and no control character reaches the terminal.
    let id = last["id"].as_str().unwrap();
    for args in [&["history"][..], &["op", "show", id], &["op", "attach", id]] {
        let (out, err) = cluster.run_ctl_with_stderr(args);
        assert!(!out.contains('\x1b') && (args[1..].contains(&"attach") || out.contains("kernel")), "{out}\n{err}");
    }
    let entry = document(cluster, &["history"])["history"].as_array().unwrap().last().unwrap().clone();
    assert_eq!(json!([entry["old_leader"], entry["operation"], entry["actor"]]), json!([old, id, last["actor"]]));
    assert_eq!(cluster.ctl(&["op", "show", "nosuch"]).status.code(), Some(3));
}

/// The command is killed after its request has arrived. Its operation is completed by the members.
pub async fn killed_command_is_resolved(cluster: &Cluster, from: usize, to: usize) {
    let (old, new) = (&cluster.members[from].name, &cluster.members[to].name);
    let before = cluster.count_in_log(from, "received switchover request");
    let mut command = cluster.ctl_command(&["switchover", "--leader", old, "--candidate", new, "--force"]);
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let is_received = async || cluster.count_in_log(from, "received switchover request") > before;
    cluster.until("the request", LONG, is_received).await;
    child.kill().unwrap();
    child.wait().unwrap();
    let id = last(cluster)["id"].as_str().unwrap().to_owned();
    let (out, err) = cluster.run_ctl_with_stderr(&["op", "attach", &id]);
    assert!(out.starts_with(&format!("Operation {id} is done: {new} leads")), "{out}\n{err}");
    cluster.run_ctl(&["wait", "--for", &format!("operation={id}")]);
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, to);
}

/// A scheduled switchover is cancelled, by another command than the one that requested it.
pub async fn scheduled_switchover_is_cancelled(cluster: &Cluster) {
    cluster.run_ctl(&["switchover", "--force", "--scheduled", "2090-01-01T03:00Z"]);
    let scheduled = last(cluster);
    assert_eq!(scheduled["state"], "scheduled", "{scheduled}");
    cluster.run_ctl(&["op", "cancel", scheduled["id"].as_str().unwrap()]);
    assert!(cluster.run_ctl(&["op", "show", scheduled["id"].as_str().unwrap()]).contains("cancelled"));
    assert_eq!(last(cluster)["command"], "flush", "the member records who has cancelled it");
    assert!(!cluster.run_ctl(&["list"]).contains("2090"), "the request is still there");
    assert_eq!(cluster.ctl(&["op", "cancel", scheduled["id"].as_str().unwrap()]).status.code(), Some(1));
}
