//! Compares `pgherdctl forecast` with what a real fault of the leader then causes. The faults are those of other tests.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::harness::{Cluster, signal, stderr, stdout};

/// How much longer or shorter than the forecast the outage may be, as a part of it.
const TOLERANCE: f64 = 0.25;

/// The additional time, in seconds, that agents without optimization need on a busy machine with two cores. The
/// constants of the forecast are measured with a release build.
const DEBUG_BUILD_SECONDS: f64 = 3.0;

/// How much later a new leader may be, in seconds, because the processor or the disk stood still.
const STANDSTILL_SECONDS: f64 = 5.0;

/// How long a new leader may take until it accepts writes.
const LONG: Duration = Duration::from_secs(60);

/// The forecast for one fault of the leader.
pub struct Prediction {
    forecast: Value,
    began: Instant,
}

impl Prediction {
    /// Asks what happens after the loss of the leader's `server`, `agent` or `host`. The fault must follow at once.
    pub fn of(cluster: &Cluster, fault: &str) -> Self {
        let output = cluster.ctl(&["forecast", "-f", "json"]);
        let text = stdout(&output);
        assert!(output.status.success(), "{text}\n{}\n{}", stderr(&output), cluster.dump());
        let mut all: Value = serde_json::from_str(&text).unwrap();
        let faults = all["faults"].as_array_mut().unwrap();
        let position = faults.iter().position(|one| one["fault"] == fault).unwrap_or_else(|| panic!("{text}"));
        Self { forecast: faults.swap_remove(position), began: Instant::now() }
    }

    /// The lost leader accepted writes until this moment.
    pub fn after_last_write(self, at: Instant) -> Self {
        Self { began: at, ..self }
    }

    /// Asserts that the forecast has named this new leader, and how long no server accepted writes. Must be called as
    /// soon as the leader is known.
    #[allow(clippy::print_stderr, reason = "the times are figures of the guide")]
    pub async fn check(&self, cluster: &Cluster, leader: usize) {
        cluster
            .until("the new leader accepts writes", LONG, async || cluster.is_standby(leader).await == Some(false))
            .await;
        let (took, name) = (self.began.elapsed().as_secs_f64(), cluster.members[leader].name.as_str());
        let named = self.forecast["leader"].as_array().unwrap();
        assert!(
            named.iter().any(|one| one == name),
            "{name} leads, and not as in {}\n{}",
            self.forecast,
            cluster.dump()
        );
        let expected = self.forecast["pause_seconds"].as_f64().unwrap();
        eprintln!("loss of {}: {name} leads after {took:.1} s, forecast: {expected} s", self.forecast["fault"]);
        let tolerance = expected * TOLERANCE + DEBUG_BUILD_SECONDS;
        assert!(
            (expected - tolerance..=expected + tolerance + STANDSTILL_SECONDS).contains(&took),
            "no writes for {took:.1} s, and not as in {}\n{}",
            self.forecast,
            cluster.dump()
        );
    }

    /// Asserts how much WAL of the old leader is lost. `end`: the end of its WAL when the fault happened.
    pub async fn check_lost_bytes(&self, cluster: &Cluster, leader: usize, end: u64) {
        let mut switched_at = None;
        let is_recorded = async || {
            let text = cluster.get(leader, "/history").await.map(|(_, text)| text).unwrap_or_default();
            let history: Value = serde_json::from_str(&text).unwrap_or_default();
            switched_at = history.as_array().and_then(|lines| lines.last()?[1].as_u64());
            switched_at.is_some()
        };
        cluster.until("the new timeline in the history", LONG, is_recorded).await;
        assert_eq!(self.forecast["lost_bytes"], end - switched_at.unwrap(), "{}", self.forecast);
    }
}

/// Waits until another member accepts writes. Does not ask the lost one, which would delay the answer.
pub async fn wait_successor(cluster: &Cluster, lost: usize) -> usize {
    let mut successor = None;
    let is_found = async || {
        for member in (0..cluster.members.len()).filter(|member| *member != lost) {
            if cluster.is_standby(member).await == Some(false) {
                successor = Some(member);
            }
        }
        successor.is_some()
    };
    cluster.until("a successor", LONG, is_found).await;
    successor.unwrap()
}

/// The end of the leader's WAL.
pub async fn wal_end(cluster: &Cluster, leader: usize) -> u64 {
    let rows = cluster.sql(leader, "SELECT pg_current_wal_flush_lsn() - '0/0'::pg_lsn").await.unwrap();
    rows[0][0].as_ref().unwrap().parse().unwrap()
}

/// A host that neither works nor answers: all its processes are suspended. They are killed when it is dropped.
pub struct SuspendedHost(Vec<u32>);

impl SuspendedHost {
    /// Suspends the agent, its guard and the server of a member. The guard is first, because it would stop the server.
    pub fn of(cluster: &Cluster, member: usize) -> Self {
        let mut processes: Vec<u32> = cluster.guard(member).into_iter().chain([cluster.agent(member)]).collect();
        processes.extend(cluster.server_processes(member));
        processes.iter().for_each(|pid| signal(*pid, "STOP"));
        Self(processes)
    }
}

impl Drop for SuspendedHost {
    fn drop(&mut self) {
        self.0.iter().for_each(|pid| signal(*pid, "KILL"));
    }
}
