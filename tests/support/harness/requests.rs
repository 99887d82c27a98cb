//! REST requests to a cluster's members, and functions that wait until the cluster has reached a state.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pgherd::ha::{decide, replay};
use serde_json::Value;

use super::{AgentKind, Cluster, http_to, is_running, stderr, stdout};
use crate::support::wait::Wait;

/// How long a member may take to answer. Its machine may be busy.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);

/// The same while the tests look for the leader: the other members must not wait long for a suspended agent.
const LEADER_LIMIT: Duration = Duration::from_secs(3);

impl Cluster {
    /// Sends a GET request to a member's REST API. Returns status and body.
    pub async fn get(&self, i: usize, path: &str) -> Option<(u16, String)> {
        self.send(ANSWER_LIMIT, "GET", i, path, None).await
    }

    /// Sends a request with a JSON body to a member's REST API.
    pub async fn request(&self, method: &str, i: usize, path: &str, body: &Value) -> Option<(u16, String)> {
        self.send(ANSWER_LIMIT, method, i, path, Some(body.to_string())).await
    }

    /// Changes the dynamic configuration through a member's REST API.
    pub async fn patch_config(&self, i: usize, change: &Value) {
        let answer = self.request("PATCH", i, "/config", change).await;
        assert!(matches!(answer, Some((200, _))), "{change}: {answer:?}\n{}", self.dump());
    }

    /// Sends a request with a time limit of its own.
    pub async fn send(
        &self,
        limit: Duration,
        method: &str,
        i: usize,
        path: &str,
        body: Option<String>,
    ) -> Option<(u16, String)> {
        let (host, port) = (self.members[i].address(), self.members[i].api_port);
        let Some(client) = &self.over_tls else { return http_to((&host, port), limit, method, path, body).await };
        let request = client.request(method.parse().unwrap(), format!("https://{host}:{port}{path}"));
        let response = request.timeout(limit).body(body.unwrap_or_default()).send().await.ok()?;
        Some((response.status().as_u16(), response.text().await.ok()?))
    }

    pub async fn status(&self, i: usize) -> Option<Value> {
        serde_json::from_str(&self.get(i, "/patroni").await?.1).ok()
    }

    /// The timeline of a member's server. A busy server may need another request.
    pub async fn timeline(&self, i: usize) -> u64 {
        let mut timeline = None;
        let is_known = async || {
            timeline = self.status(i).await.and_then(|status| status["timeline"].as_u64());
            timeline.is_some()
        };
        self.until("a timeline", Duration::from_secs(60), is_known).await;
        timeline.unwrap()
    }

    /// The index of the member that answers `/primary` with 200 and whose server is a running primary. `None` may also
    /// mean that the leader's answer is late: only [`Cluster::wait_leader`] shows who leads.
    pub async fn leader(&self) -> Option<usize> {
        for i in 0..self.members.len() {
            let answer = async |path: &str| self.send(LEADER_LIMIT, "GET", i, path, None).await;
            if answer("/primary").await.is_some_and(|(code, _)| code == 200)
                && answer("/patroni").await.is_some_and(|(_, status)| is_running_primary(&status))
            {
                return Some(i);
            }
        }
        None
    }

    /// Whether there is one leader and every other member streams on its timeline.
    pub async fn is_healthy(&self) -> bool {
        let Some(leader) = self.leader().await else { return false };
        let Some(timeline) = self.status(leader).await.map(|status| status["timeline"].clone()) else { return false };
        for i in (0..self.members.len()).filter(|i| *i != leader) {
            let Some(status) = self.status(i).await else { return false };
            let streams = status["replication_state"] == "streaming" && status["state"] == "running";
            if !streams || status["timeline"] != timeline {
                return false;
            }
        }
        true
    }

    /// Whether the leader lists a synchronous standby, which may be elected without the loss of acknowledged commits.
    pub async fn has_synchronous(&self) -> bool {
        let Some(leader) = self.leader().await else { return false };
        let view = self.get(leader, "/cluster").await;
        view.is_some_and(|(_, view)| view.contains("sync_standby") || view.contains("quorum_standby"))
    }

    /// Waits until a leader reports this: `on`, or why it has no witnesses.
    pub async fn wait_fast_failover(&self, leader: usize, state: &str, limit: Duration) {
        let is_so = async || self.status(leader).await.is_some_and(|status| status["fast_failover"] == state);
        self.until(&format!("fast failover: {state}"), limit, is_so).await;
    }

    pub async fn wait_healthy(&self, limit: Duration) {
        self.until("a healthy cluster", limit, async || self.is_healthy().await).await;
    }

    /// When a member last read the DCS, in Unix seconds.
    pub async fn dcs_last_seen(&self, i: usize) -> Option<u64> {
        self.status(i).await?["dcs_last_seen"].as_u64()
    }

    /// Waits until these members have read the DCS after this call.
    pub async fn wait_dcs_read(&self, members: &[usize], limit: Duration) {
        // `dcs_last_seen` has whole seconds.
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        for i in members {
            let has_read = async || self.dcs_last_seen(*i).await.is_some_and(|seen| seen > since);
            self.until(&format!("a read of the DCS by member {i}"), limit, has_read).await;
        }
    }

    /// Waits until no WAL segment of a member waits for the archive. Its status can be ten seconds old.
    pub async fn wait_archived(&self, i: usize, limit: Duration) {
        let status = self.path(&format!("data-{}/pg_wal/archive_status", self.members[i].name));
        let is_archived = async || {
            let files = std::fs::read_dir(&status).unwrap();
            !files.flatten().any(|file| file.path().extension().is_some_and(|extension| extension == "ready"))
        };
        self.until("all WAL in the archive", limit, is_archived).await;
    }

    /// The number of lines of a member's log that contain this text.
    pub fn count_in_log(&self, i: usize, text: &str) -> usize {
        self.whole_log_of(&self.members[i].name).lines().filter(|line| line.contains(text)).count()
    }

    /// Waits until a member's log contains this text.
    pub async fn wait_log(&self, i: usize, needle: &str, limit: Duration) {
        let name = &self.members[i].name;
        self.until(needle, limit, async || self.whole_log_of(name).contains(needle)).await;
    }

    /// Waits until one of our agents has a guard, and returns the guard's process ID.
    pub async fn wait_guard(&self, i: usize) -> u32 {
        let mut guard = None;
        let is_there = async || {
            guard = self.guard(i);
            guard.is_some()
        };
        self.until("a guard", Duration::from_secs(60), is_there).await;
        guard.unwrap()
    }

    /// Waits until an agent has ended without being asked to.
    pub async fn wait_agent_ended(&mut self, i: usize, limit: Duration) {
        let mut wait = Wait::at_most(limit);
        while !self.agent_has_ended(i) {
            assert!(wait.pause().await, "{} did not end within {limit:?}\n{}", self.members[i].name, self.dump());
        }
    }

    /// Waits until a process has ended or is a zombie.
    pub async fn wait_process_ended(&self, pid: u32, limit: Duration) {
        self.until(&format!("the end of process {pid}"), limit, async || !is_running(pid)).await;
    }

    /// Waits for a leader for which `wanted` is true, and returns its index.
    pub async fn wait_leader(&self, limit: Duration, wanted: impl Fn(usize) -> bool) -> usize {
        let mut wait = Wait::at_most(limit);
        loop {
            if let Some(leader) = self.leader().await.filter(|leader| wanted(*leader)) {
                return leader;
            }
            assert!(wait.pause().await, "no such leader within {limit:?}\n{}", self.dump());
        }
    }

    /// Waits until the condition `holds` is true. `what` names it in the panic message.
    pub async fn until(&self, what: &str, limit: Duration, mut holds: impl AsyncFnMut() -> bool) {
        let mut wait = Wait::at_most(limit);
        while !holds().await {
            assert!(wait.pause().await, "{what}: not within {limit:?}\n{}", self.dump());
        }
    }

    /// Waits until the cluster is healthy, and returns its leader.
    pub async fn settled_leader(&self, limit: Duration) -> usize {
        self.wait_healthy(limit).await;
        self.wait_leader(limit, |_| true).await
    }

    /// Makes a member the leader of a healthy cluster by a switchover, unless it leads already.
    pub async fn switch_to(&self, target: usize, limit: Duration) {
        let leader = self.wait_leader(limit, |_| true).await;
        if leader != target {
            let (from, to) = (&self.members[leader].name, &self.members[target].name);
            let output = self.ctl(&["switchover", &self.scope, "--leader", from, "--candidate", to, "--force"]);
            // Exit code 8: the request was accepted, but the switchover took longer than the CLI waits.
            let is_requested = matches!(output.status.code(), Some(0 | 8));
            assert!(is_requested, "{}\n{}\n{}", stdout(&output), stderr(&output), self.dump());
            self.wait_leader(limit, |now| now == target).await;
            self.wait_healthy(limit).await;
            assert_eq!(self.wait_leader(limit, |_| true).await, target, "{}", self.dump());
        }
    }

    /// Asserts that every decision in our agents' journals can be computed again from its recorded observation and
    /// memory.
    pub async fn assert_journals_replay(&self) {
        for i in (0..self.members.len()).filter(|i| self.members[*i].kind == AgentKind::Pgherd) {
            let (code, text) = self.get(i, "/journal").await.unwrap();
            assert!(code == 200 && !text.is_empty(), "{code} {text}");
            for line in text.lines() {
                let record = replay::read(line).unwrap();
                assert_eq!(decide(&record.seen, &record.memory), record.decision);
            }
        }
    }
}

fn is_running_primary(status: &str) -> bool {
    let status: Value = serde_json::from_str(status).unwrap_or_default();
    status["role"] == "primary" && status["state"] == "running"
}
