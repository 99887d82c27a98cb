//! A simulated cluster: members, a DCS, a network and clients, on tokio's paused clock.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgherd::agent::SharedState;
use pgherd::api::FailsafeRequest;
use pgherd::cluster::{PeerAnswer, Role};
use pgherd::dcs::memory::MemoryStore;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};

use crate::commits::CommitChecks;
use crate::events::{MemberIndex, Operator};
use crate::images::Image;
use crate::member::Member;
use crate::probe::peer_answer;
use crate::process::AgentProcess;
use crate::remote::RemoteChecks;
use crate::sabotage::Sabotage;
use crate::schedule::{Schedule, Step};
use crate::server::Server;
use crate::servers::{MemberSetup, Servers, SyncKey};

pub(crate) const CONFIG: &str = "/service/sim/config";
pub(crate) const LEADER: &str = "/service/sim/leader";
pub(crate) const FAILOVER: &str = "/service/sim/failover";
pub(crate) const SYNC: &str = "/service/sim/sync";

/// The simulation advances in steps of this length.
pub(crate) const TICK: Duration = Duration::from_millis(20);

/// How long a DCS server that was cut off returns outdated data after it is connected again.
const DCS_LAG: Duration = Duration::from_millis(500);

/// The members and settings with which a simulation starts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClusterSetup {
    pub(crate) members: Vec<MemberSetup>,
    /// The initial dynamic configuration.
    pub(crate) config: Value,
    /// Seed of the simulation's own random numbers: delays of messages and servers, and lost messages.
    pub(crate) seed: u64,
    /// This member starts later, with an empty data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) joins_late: Option<MemberIndex>,
    /// The servers share no WAL archive: see [`SimState::has_archive`](crate::servers::SimState::has_archive).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) lacks_archive: bool,
    /// `/status` has no timeline, as with leaders of Patroni.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) drops_claims: bool,
    /// There is a remote primary: the cluster is a standby cluster or may become one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_remote: bool,
    /// The DCS may end a session before its time, as Consul does, and the members expect it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) may_forget: bool,
    /// The WAL that every primary reports for its crash recovery. `None`: it reports none, so no leader hands over by
    /// itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) recovery_bytes: Option<u64>,
    #[serde(skip)]
    pub(crate) sabotage: Option<Sabotage>,
}

/// The WAL since the checkpoint of a busy server. Its crash recovery takes five seconds.
pub(crate) const BUSY_BYTES: u64 = 500_000_000;

impl ClusterSetup {
    /// Members with default settings.
    pub(crate) fn plain(count: usize, seed: u64) -> Self {
        Self {
            members: vec![MemberSetup::default(); count],
            config: json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10}),
            seed,
            joins_late: None,
            lacks_archive: false,
            drops_claims: false,
            has_remote: false,
            may_forget: false,
            recovery_bytes: None,
            sabotage: None,
        }
    }
}

/// A violated invariant or a missed deadline, with the log and the schedule that led to it.
pub(crate) struct SimFailure {
    pub(crate) message: String,
    log: String,
    pub(crate) schedule: Box<Schedule>,
}

impl fmt::Debug for SimFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n{}\n{}", self.message, self.log, self.message)
    }
}

pub(crate) type SimResult<T = ()> = Result<T, SimFailure>;

pub(crate) struct Simulation {
    setup: ClusterSetup,
    /// The events so far, and when the last one was complete.
    pub(crate) steps: Vec<Step>,
    pub(crate) last_event: Instant,
    pub(crate) is_disk_lost: bool,
    /// The last image of each member's disk.
    pub(crate) images: Vec<Option<Image>>,
    pub(crate) servers: Arc<Servers>,
    pub(crate) store: MemoryStore,
    pub(crate) members: Vec<Member>,
    pub(crate) config: Map<String, Value>,
    /// A manual failover may lose rows. Until it is complete, rows are not checked.
    may_lose_rows: bool,
    sync_key: SyncKey,
    /// Members that have not started yet.
    has_not_joined: Vec<bool>,
    /// Checks for standby clusters.
    pub(crate) remote_checks: RemoteChecks,
    pub(crate) commit_checks: CommitChecks,
}

impl Simulation {
    /// Starts all agents but the one that joins late. The cluster is not bootstrapped yet.
    pub(crate) fn new(setup: ClusterSetup) -> Self {
        Self::with_names(&["a", "b", "c", "d", "e"][..setup.members.len()], setup)
    }

    pub(crate) fn with_names(names: &[&str], setup: ClusterSetup) -> Self {
        let store = MemoryStore::new();
        if setup.may_forget {
            store.allow_early_ends();
        }
        let servers = Servers::new(names, &setup, store.clone());
        let processes: Vec<Arc<AgentProcess>> = names.iter().map(|_| Arc::default()).collect();
        let processes = Arc::new(Mutex::new(processes));
        let mut sim = Self {
            members: (0..names.len()).map(|index| Member::new(&servers, index, &processes, setup.sabotage)).collect(),
            steps: Vec::new(),
            last_event: Instant::now(),
            is_disk_lost: false,
            images: names.iter().map(|_| None).collect(),
            commit_checks: CommitChecks::default(),
            remote_checks: if setup.has_remote { RemoteChecks::new(names.len()) } else { RemoteChecks::default() },
            servers,
            store,
            config: setup.config.as_object().cloned().unwrap_or_default(),
            may_lose_rows: false,
            sync_key: SyncKey::default(),
            has_not_joined: vec![false; names.len()],
            setup,
        };
        for member in 0..names.len() {
            if sim.setup.joins_late == Some(MemberIndex(member)) {
                sim.has_not_joined[member] = true;
            } else {
                sim.start_agent(member);
            }
        }
        sim
    }

    /// Starts a cluster and waits until it is healthy.
    pub(crate) async fn healthy(setup: ClusterSetup) -> SimResult<Self> {
        let mut sim = Self::new(setup);
        sim.run_until("bootstrap", Duration::from_secs(120), Self::is_healthy).await?;
        sim.run_for(Duration::from_secs(5)).await?;
        sim.last_event = Instant::now();
        Ok(sim)
    }

    /// See [`ClusterSetup::may_forget`].
    pub(crate) fn may_forget(&self) -> bool {
        self.setup.may_forget
    }

    pub(crate) fn has_sabotage(&self, sabotage: Sabotage) -> bool {
        self.setup.sabotage == Some(sabotage)
    }

    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    pub(crate) fn name(&self, member: usize) -> String {
        self.servers.names[member].to_string()
    }

    pub(crate) fn log(&self, text: impl AsRef<str>) {
        self.servers.log(text.as_ref());
    }

    pub(crate) fn start_agent(&mut self, member: usize) {
        if std::mem::take(&mut self.has_not_joined[member]) {
            self.log(format!("{} joins with an empty data directory", self.name(member)));
        }
        self.members[member].start(&self.config);
    }

    pub(crate) fn kill_agent(&mut self, member: usize) {
        self.members[member].kill();
    }

    /// Starts the agent unless it is running.
    pub(crate) fn ensure_agent(&mut self, member: usize) {
        if !self.members[member].is_running() {
            self.kill_agent(member);
            self.start_agent(member);
        }
    }

    pub(crate) fn shared_state(&self, member: usize) -> Option<Arc<SharedState>> {
        self.members[member].shared_state()
    }

    /// Cuts a member off from all other members and from the DCS, or reconnects it.
    pub(crate) fn isolate(&self, member: usize, cut: bool) {
        let was_isolated = std::mem::take(&mut self.servers.state().dcs_servers[member].is_isolated);
        self.servers.state().dcs_servers[member].is_foreign = false;
        self.servers.state().dcs_servers[member].lags_until = was_isolated.then(|| Instant::now() + DCS_LAG);
        for other in 0..=self.servers.remote() {
            self.cut(member, other, cut);
            self.cut(other, member, cut);
        }
    }

    /// Cuts a member off from everything but a DCS server that does not know yet that it was replaced as the leader.
    /// [`Simulation::isolate`] ends this.
    pub(crate) fn isolate_with_stale_dcs(&self, member: usize) {
        self.isolate(member, true);
        self.servers.state().dcs_servers[member].is_isolated = true;
    }

    /// Cuts a member off from everything but a server of another DCS. [`Simulation::isolate`] ends this.
    pub(crate) fn isolate_with_foreign_dcs(&self, member: usize) {
        self.isolate(member, true);
        self.servers.state().dcs_servers[member].is_foreign = true;
    }

    /// Sends `member` a forged failsafe request in which `leader` claims to lead without the DCS. Returns whether
    /// `member` accepted it. Like the real REST API, it first asks a leader whose key has expired whether it is there.
    pub(crate) fn send_forged_request(&self, member: usize, leader: usize, ttl: Option<u64>) -> bool {
        let Some(shared) = self.shared_state(member) else { return false };
        let state = shared.state();
        if !state.settings.failsafe_mode || state.role == Role::Primary {
            return false;
        }
        let name = self.servers.names[leader].clone();
        let must_ask = shared.url_to_verify(&name).is_some();
        if must_ask && self.setup.sabotage != Some(Sabotage::TrustFailsafeRequests) {
            let is_reachable = self.members[leader].is_awake() && self.servers.state().can_connect(member, leader);
            let answer = is_reachable.then(|| peer_answer(&self.servers, leader, None));
            if !matches!(answer, Some(PeerAnswer::Answered { in_recovery: false, .. })) {
                return false;
            }
        }
        let forged = FailsafeRequest {
            name,
            conn_url: "postgres://elsewhere:5432/postgres".into(),
            api_url: "http://elsewhere:8008/patroni".into(),
            slots: None,
            ttl,
        };
        shared.promise(forged).is_ok()
    }

    /// Cuts or restores one direction of a connection.
    pub(crate) fn cut(&self, from: usize, to: usize, cut: bool) {
        self.servers.state().cut[from][to] = cut && from != to;
    }

    pub(crate) fn set_dcs_reachable(&self, member: usize, reachable: bool) {
        let dcs = self.len();
        self.cut(member, dcs, !reachable);
        self.cut(dcs, member, !reachable);
    }

    /// Writes the dynamic configuration.
    pub(crate) fn configure(&mut self, config: Value) {
        let paused = |config: &Map<String, Value>| config.get("pause") == Some(&json!(true));
        let before = paused(&self.config);
        let old = std::mem::replace(&mut self.config, config.as_object().cloned().unwrap_or_default());
        self.on_config_change(&old);
        if paused(&self.config) != before {
            self.servers.state().paused_since = None;
        }
        self.store.put(CONFIG, config.to_string());
    }

    /// From now on the simulator checks that agents respect maintenance mode. Every agent must know about it by now.
    pub(crate) fn enforce_pause(&mut self) {
        self.servers.state().paused_since = Some(Instant::now());
    }

    /// An operator's request allows changes to servers in maintenance mode for a minute.
    pub(crate) fn allow_server_changes(&self) {
        self.servers.state().changes_allowed_until = Some(Instant::now() + Duration::from_secs(60));
    }

    /// Deletes all keys of the DCS.
    pub(crate) fn delete_all_keys(&self) {
        self.servers.state().record_handover(0, false);
        for key in self.store.keys() {
            self.store.delete(&key.key);
        }
    }

    /// Writes the key `failover`: a switchover if the request names a leader, else a manual failover.
    pub(crate) fn request_failover(&mut self, request: &Value) {
        self.allow_server_changes();
        if let Some(candidate) = request["member"].as_str().and_then(|name| self.servers.index(name)) {
            self.servers.state().manual_failover_at[candidate] = Some(Instant::now());
        }
        self.may_lose_rows |= request["leader"].is_null();
        // The request replaces the one that the running election is based on.
        self.servers.state().record_handover(0, false);
        self.store.put(FAILOVER, request.to_string());
    }

    pub(crate) fn leader(&self) -> Option<usize> {
        self.servers.leader()
    }

    /// The member whose server accepts writes.
    pub(crate) fn writable(&self) -> Option<usize> {
        let state = self.servers.state();
        (0..self.len()).find(|i| state.servers[*i].is_writable())
    }

    /// Advances the simulation by this time, tick by tick.
    pub(crate) async fn run_for(&mut self, time: Duration) -> SimResult {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.tick().await?;
        }
        Ok(())
    }

    async fn tick(&mut self) -> SimResult {
        sleep(TICK).await;
        self.advance()
    }

    /// Does what happens within one tick, and checks the invariants.
    pub(crate) fn advance(&mut self) -> SimResult {
        self.servers.tick();
        for member in &mut self.members {
            member.tick(&self.config);
        }
        // A whole election may fit into one tick.
        let may_lose_rows = self.may_lose_rows;
        if may_lose_rows {
            let is_settled = self.store.get(FAILOVER).is_none_or(|text| !text.contains("member"));
            self.may_lose_rows = !is_settled;
        }
        let is_synchronous = self.config.get("synchronous_mode").is_some_and(|mode| *mode != json!(false));
        let has_sync_leader = self.sync_key.names_leader(&self.store) && !self.is_standby_cluster();
        self.servers.run_clients(is_synchronous && !may_lose_rows && has_sync_leader);
        self.check_commits();
        self.tick_remote();
        let violation = self.servers.state().violation.clone();
        violation.map_or(Ok(()), |what| Err(self.failure(what)))
    }

    pub(crate) fn failure(&self, message: impl Into<String>) -> SimFailure {
        let message = message.into();
        let mut steps = self.steps.clone();
        if steps.last().is_none_or(|step| !step.ends_faults()) {
            // Without the time since the last event, the faults would end too early.
            steps.push(Step { after_ms: self.ms_since_last_event(), event: Operator::EndFaults.into() });
        }
        let (description, sabotage) = (message.clone(), self.setup.sabotage);
        let schedule = Schedule { description, sabotage, cluster: self.setup.clone(), steps };
        SimFailure { message, log: format!("{}\n{}", self.log_text(), self.dump()), schedule: Box::new(schedule) }
    }

    pub(crate) fn log_text(&self) -> String {
        self.servers.state().log_lines.join("\n")
    }

    /// Fails if the leader lacks an acknowledged row.
    pub(crate) fn check_no_lost_rows(&self) -> SimResult {
        let Some(leader) = self.leader() else { return Err(self.failure("there is no leader")) };
        let missing = self.servers.state().missing_rows(leader);
        missing.map_or(Ok(()), |lost| Err(self.failure(format!("acknowledged rows are lost: {lost}"))))
    }

    /// Advances the simulation until the condition holds. Returns the time that this took.
    pub(crate) async fn run_until(
        &mut self,
        what: &str,
        limit: Duration,
        condition: impl Fn(&Self) -> bool,
    ) -> SimResult<Duration> {
        let began = Instant::now();
        while !condition(self) {
            if began.elapsed() >= limit {
                return Err(self.failure(format!("{what}: not within {limit:?}")));
            }
            self.tick().await?;
        }
        Ok(began.elapsed())
    }

    /// Whether the leader has witnesses.
    pub(crate) fn is_witnessed(&self) -> bool {
        let state = self.leader().and_then(|leader| self.shared_state(leader));
        state.is_some_and(|shared| shared.state().fast_failover.as_deref() == Some(pgherd::cluster::WITNESSED))
    }

    /// The member that has not started yet.
    pub(crate) fn late_member(&self) -> Option<usize> {
        self.has_not_joined.iter().position(|has_not_joined| *has_not_joined)
    }

    /// One leader accepts writes, and all other members stream from a member.
    pub(crate) fn is_healthy(&self) -> bool {
        if self.is_standby_cluster() {
            return self.follows_remote();
        }
        let Some(leader) = self.leader() else { return false };
        let state = self.servers.state();
        let leader_server = &state.servers[leader];
        leader_server.is_writable()
            && (0..self.len()).filter(|i| *i != leader && !self.has_not_joined[*i]).all(|i| {
                let server = &state.servers[i];
                let follows_member = server.receiver.is_some_and(|receiver| receiver.from < self.len());
                (server.is_streaming() && follows_member) || self.needs_reinit(server, leader_server)
            })
    }

    /// The cluster is healthy, all agents are running and know the whole failsafe topology, and neither a failover nor
    /// a restart is requested: the leader may continue to lead without the DCS.
    pub(crate) fn is_ready_for_failsafe(&self) -> bool {
        let topology =
            self.store.get("/service/sim/failsafe").and_then(|text| serde_json::from_str::<Value>(&text).ok());
        let is_complete =
            topology.as_ref().and_then(Value::as_object).is_some_and(|topology| topology.len() == self.len());
        let knows_topology = |member: usize| {
            let state = self.shared_state(member).map(|shared| shared.state());
            state.is_some_and(|state| {
                let knows_all = state.failsafe.is_some_and(|all| all.len() == self.len());
                state.settings.failsafe_mode && knows_all && state.scheduled_restart.is_none()
            })
        };
        let is_requested = self.store.get(FAILOVER).is_some_and(|text| text.len() > 2);
        let restarts = self.servers.state().servers.iter().any(|server| server.operation.is_some());
        let all_ready = (0..self.len()).all(|member| self.members[member].is_awake() && knows_topology(member));
        is_complete && all_ready && !is_requested && !restarts && self.is_healthy()
    }

    /// Two leaders have created a timeline with the same number, and this server has WAL of the abandoned one. Only an
    /// operator can order its removal.
    fn needs_reinit(&self, server: &Server, leader: &Server) -> bool {
        (!server.is_alive() && server.has_duplicate_timeline_of(leader)) || server.is_on_lost_fork_of(leader)
    }

    /// The cluster is healthy, and `/sync` matches the configuration.
    pub(crate) fn is_settled(&self) -> bool {
        self.is_healthy() && (self.is_standby_cluster() || self.has_configured_standbys())
    }

    fn sync_document(&self) -> Value {
        self.store.get(SYNC).and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
    }

    /// Whether `/sync` names this member as the leader.
    pub(crate) fn is_sync_leader(&self, member: usize) -> bool {
        self.sync_document()["leader"].as_str() == Some(self.servers.names[member].as_str())
    }

    /// The standbys that `/sync` names.
    pub(crate) fn voters(&self) -> Vec<usize> {
        let sync = self.sync_document();
        let names = sync["sync_standby"].as_str().unwrap_or_default().split(',');
        names.filter_map(|name| self.servers.index(name)).collect()
    }

    /// Whether `/sync` names as many standbys as configured.
    fn has_configured_standbys(&self) -> bool {
        let mode = self.config.get("synchronous_mode").cloned().unwrap_or_default();
        let sync = self.sync_document();
        if mode == json!(false) || mode.is_null() {
            return !sync["leader"].is_string();
        }
        let Some(leader) = self.leader() else { return false };
        let candidates = self.synchronous_candidates(leader);
        let wanted = self.config.get("synchronous_node_count").and_then(Value::as_u64).unwrap_or(1);
        let standbys = sync["sync_standby"].as_str().map_or(0, |list| list.split(',').count() as u64);
        sync["leader"].as_str() == Some(self.servers.names[leader].as_str()) && standbys >= wanted.min(candidates)
    }

    /// Number of standbys that stream from the leader and may be synchronous according to their tags.
    fn synchronous_candidates(&self, leader: usize) -> u64 {
        let fits = |i: &usize| {
            let state = self.servers.state();
            let tags = &state.tags[*i];
            let is_streaming = state.servers[*i].is_streaming();
            *i != leader && is_streaming && !tags.nosync() && tags.replicatefrom().is_none()
        };
        (0..self.len()).filter(fits).count() as u64
    }

    /// Commits wait forever in strict synchronous mode, because the tags leave no standby that may be synchronous. This
    /// is what the operator has configured.
    pub(crate) fn blocks_as_configured(&self) -> bool {
        let is = |name: &str| self.config.get(name).is_some_and(|value| !value.is_null() && *value != json!(false));
        let is_strict = is("synchronous_mode") && is("synchronous_mode_strict") && !self.is_standby_cluster();
        is_strict && self.leader().is_some_and(|leader| self.synchronous_candidates(leader) == 0)
    }

    pub(crate) fn dump(&self) -> String {
        let mut text = String::new();
        for (name, server) in self.servers.names.iter().zip(self.servers.state().servers.iter()) {
            let server = Server { wal: Vec::new(), ..server.clone() };
            text += &format!("{name}: {server:?}\n");
        }
        for key in self.store.keys() {
            text += &format!("{} = {}\n", key.key, key.text());
        }
        text
    }
}
