//! One member's processes except PostgreSQL: the agent with its deadline thread, and the guard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use pgherd::agent::{
    ConfigSource, DeadlineState, EffectiveConfig, ExitReason, FailsafeTerm, LeaderLease, MemberUrls, Peers, Ports,
    ReloadScope, Rules, Runner, SharedState,
};
use pgherd::api::FailsafeRequest;
use pgherd::cluster::operations::refusal::RequestRefusal;
use pgherd::cluster::sites::contact::SiteMessage;
use pgherd::cluster::{Lsn, MemberName, PeerAnswer, PostgresState, Role, SystemId};
use pgherd::config::{Dynamic, FastFailover};
use pgherd::ha::{Decision, DemoteMode, Importance, Memory, NodeConfig, Observation, Step};
use pgherd::io::clock::Clock;
use serde_json::{Map, Value};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::dcs::SimDcs;
use crate::postgres::SimPostgres;
use crate::probe::peer_answer;
use crate::process::AgentProcess;
use crate::promises::SavedPromises;
use crate::sabotage::Sabotage;
use crate::servers::Servers;
use crate::witnesses::{Freezing, SavedFence, SimHost};

/// The simulated wall clock, which may be wrong.
pub(crate) struct SimClock {
    pub(crate) began: Instant,
    pub(crate) off_by_ms: Arc<Mutex<i64>>,
}

impl Clock for SimClock {
    fn since_epoch(&self) -> Duration {
        let error = *self.off_by_ms.lock();
        let since = Duration::from_secs(1_800_000_000) + self.began.elapsed();
        since.saturating_add_signed(error)
    }
}

trait AddSigned {
    fn saturating_add_signed(self, ms: i64) -> Self;
}

impl AddSigned for Duration {
    fn saturating_add_signed(self, ms: i64) -> Self {
        let by = Self::from_millis(ms.unsigned_abs());
        if ms < 0 { self.saturating_sub(by) } else { self + by }
    }
}

/// The port to the other members. It answers from their simulated servers if the network and their agents allow it.
struct SimPeers {
    servers: Arc<Servers>,
    index: usize,
    processes: Arc<Mutex<Vec<Arc<AgentProcess>>>>,
}

#[async_trait]
impl Peers for SimPeers {
    async fn tell_site(&self, api_url: &str, message: &SiteMessage) -> Result<SiteMessage, String> {
        self.exchange_with_site(api_url, message).await.map_err(|refusal| refusal.text)
    }

    async fn exchange_with_site(&self, api_url: &str, message: &SiteMessage) -> Result<SiteMessage, RequestRefusal> {
        let process = Arc::clone(&self.processes.lock()[self.index]);
        let sent = self.servers.far.get().unwrap().send(&self.servers, self.index, api_url, message);
        process.run(timeout(Duration::from_secs(2), sent)).await.unwrap_or_else(|_| Err("timed out".into()))
    }

    async fn request_failsafe(
        &self,
        members: &BTreeMap<MemberName, String>,
        request: &FailsafeRequest,
        limit: Duration,
    ) -> BTreeMap<MemberName, Result<Option<Lsn>, String>> {
        let requests = members.keys().map(|name| async move {
            for _ in 0..2 {
                if let Ok(answer) = timeout(limit / 2, self.send_failsafe_request(name, request)).await {
                    return (name.clone(), answer);
                }
            }
            (name.clone(), Err("timed out".to_owned()))
        });
        futures::future::join_all(requests).await.into_iter().collect()
    }

    async fn ask(
        &self,
        members: &BTreeMap<MemberName, String>,
        _own: Option<&SystemId>,
    ) -> BTreeMap<MemberName, PeerAnswer> {
        let delay = {
            let mut state = self.servers.state();
            let most = state.delay_ms;
            1 + state.rng.below(most + 1) + state.rng.below(most + 1)
        };
        sleep(Duration::from_millis(delay)).await;
        let mut answers = BTreeMap::new();
        let mut is_slow = false;
        for name in members.keys() {
            let other = self.servers.index(name).unwrap();
            let process = Arc::clone(&self.processes.lock()[other]);
            let is_reachable = self.servers.state().can_connect(self.index, other);
            let answer = if !is_reachable || process.is_frozen() {
                is_slow = true;
                PeerAnswer::Unreachable("timed out".into())
            } else if process.is_over() {
                PeerAnswer::Unreachable("connection refused".into())
            } else if !self.servers.state().have_same_data(self.index, other) {
                PeerAnswer::Unreachable("other data".into())
            } else {
                peer_answer(&self.servers, other, process.shared.get().map(Arc::as_ref))
            };
            answers.insert(name.clone(), answer);
        }
        if is_slow {
            sleep(Duration::from_secs(2)).await;
        }
        answers
    }
}

impl SimPeers {
    /// `POST /failsafe` to one member. The response may get lost although the member has accepted.
    async fn send_failsafe_request(&self, name: &MemberName, request: &FailsafeRequest) -> Result<Option<Lsn>, String> {
        let delay = || {
            let mut state = self.servers.state();
            let most = state.delay_ms;
            sleep(Duration::from_millis(state.rng.below(most + 1)))
        };
        let other = self.servers.index(name).unwrap();
        delay().await;
        let process = Arc::clone(&self.processes.lock()[other]);
        if self.servers.state().cut[self.index][other] || process.is_frozen() {
            std::future::pending::<()>().await;
        }
        let answer = answer_failsafe_request(&process, request);
        delay().await;
        if self.servers.state().cut[other][self.index] {
            std::future::pending::<()>().await;
        }
        answer
    }
}

/// The response of a member's REST API to a primary that wants to continue without the DCS.
fn answer_failsafe_request(process: &AgentProcess, request: &FailsafeRequest) -> Result<Option<Lsn>, String> {
    let Some(shared) = process.shared.get().filter(|_| !process.is_over()) else {
        return Err("connection refused".into());
    };
    let state = shared.state();
    if !state.settings.failsafe_mode {
        return Err("not in failsafe mode".into());
    }
    let is_primary = state.role == Role::Primary && state.instance.state == Some(PostgresState::Running);
    let refused = |_| "running as a leader".to_owned();
    if is_primary {
        return Err(refused(()));
    }
    let lasts = shared.promised_time(request).map_err(|_| refused(()))?;
    process.promises.add(&request.name, lasts);
    shared.promise(request.clone()).map_err(|_| refused(()))
}

struct SimConfigSource {
    servers: Arc<Servers>,
    index: usize,
    saved_term: SavedTerm,
    saved_config: SavedConfig,
    saved_urls: SavedUrls,
}

impl ConfigSource for SimConfigSource {
    fn effective(&self, dynamic: &Map<String, Value>, before: &Dynamic) -> EffectiveConfig {
        let (settings, _) = before.after(dynamic);
        let (name, setup) = (&self.servers.names[self.index], &self.servers.setups[self.index]);
        let node = NodeConfig {
            name: name.clone(),
            scope: "sim".into(),
            site: setup.site.clone(),
            machine: setup.machine.clone(),
            tags: self.servers.state().tags[self.index].clone(),
            conn_url: format!("postgres://{name}:5432/postgres"),
            api_url: format!("http://{name}:8008/patroni"),
            may_bootstrap: true,
            initial_config: dynamic.clone(),
            remove_on_divergence: setup.remove_on_divergence,
            remove_on_rewind_failure: setup.remove_on_rewind_failure,
            ..NodeConfig::default()
        };
        // Most schedules test the lease, and were recorded without the datagrams of witnesses.
        let fast_failover =
            if dynamic.contains_key("fast_failover") { settings.fast_failover } else { FastFailover::Off };
        EffectiveConfig { settings: Dynamic { fast_failover, ..settings }, postgres: None, node, warnings: Vec::new() }
    }

    fn reload(&self, _scope: ReloadScope) -> Option<Result<bool, String>> {
        Some(Ok(true))
    }

    fn finished_reload(&self) -> Option<Result<bool, String>> {
        None
    }

    fn cache_dynamic(&self, dynamic: &Map<String, Value>) -> bool {
        *self.saved_config.lock() = Some(dynamic.clone());
        true
    }

    fn store_failsafe_term(&self, term: Option<&FailsafeTerm>) -> bool {
        if self.servers.state().keeps_failsafe_term[self.index] {
            return false;
        }
        *self.saved_term.lock() = term.cloned();
        true
    }

    fn store_member_urls(&self, addresses: &MemberUrls) -> bool {
        *self.saved_urls.lock() = addresses.clone();
        true
    }

    fn note_departure(&self) {
        self.servers.log(format!("{}: it has left", self.servers.names[self.index]));
    }
}

/// The failsafe term that an agent has stored for the next agent.
type SavedTerm = Arc<Mutex<Option<FailsafeTerm>>>;

/// The dynamic configuration that an agent has stored for the next agent.
type SavedConfig = Arc<Mutex<Option<Map<String, Value>>>>;

/// The members' addresses that an agent has stored for the next agent.
type SavedUrls = Arc<Mutex<MemberUrls>>;

/// The files that agents have stored in a data directory, as an image of the disk contains them.
pub(crate) struct SavedFiles(Option<Map<String, Value>>, MemberUrls);

/// The agent's process.
struct Agent {
    task: JoinHandle<ExitReason>,
    shutdown: CancellationToken,
    lease: Arc<LeaderLease>,
    shared: Arc<SharedState>,
    /// The last deadline on which it acted.
    fired: Option<Instant>,
}

/// The guard's process. It outlives the agent.
#[derive(Default)]
struct Guard {
    deadline: Option<Instant>,
    fired: Option<Instant>,
    frozen_until: Option<Instant>,
    freezing: Freezing,
}

pub(crate) struct Member {
    servers: Arc<Servers>,
    index: usize,
    pub(crate) processes: Arc<Mutex<Vec<Arc<AgentProcess>>>>,
    agent: Option<Agent>,
    guard: Guard,
    off_by_ms: Arc<Mutex<i64>>,
    sabotage: Option<Sabotage>,
    saved_term: SavedTerm,
    saved_config: SavedConfig,
    saved_urls: SavedUrls,
    saved_promises: SavedPromises,
    saved_fence: SavedFence,
    /// When an agent that has exited starts again.
    restart_at: Option<Instant>,
    is_machine_frozen: bool,
    /// How many agents were started.
    starts: u64,
}

impl Member {
    pub(crate) fn new(
        servers: &Arc<Servers>,
        index: usize,
        processes: &Arc<Mutex<Vec<Arc<AgentProcess>>>>,
        sabotage: Option<Sabotage>,
    ) -> Self {
        Self {
            servers: Arc::clone(servers),
            index,
            processes: Arc::clone(processes),
            agent: None,
            guard: Guard::default(),
            off_by_ms: Arc::default(),
            sabotage,
            saved_term: Arc::default(),
            saved_config: Arc::default(),
            saved_urls: Arc::default(),
            saved_promises: SavedPromises::new(sabotage),
            saved_fence: Arc::default(),
            restart_at: None,
            is_machine_frozen: false,
            starts: 0,
        }
    }

    pub(crate) fn start(&mut self, config: &Map<String, Value>) {
        if self.is_machine_frozen {
            // No process starts on a suspended machine, and the guard of a running agent is not suspended.
            self.freeze_machine(false);
        }
        let servers = &self.servers;
        let name = servers.names[self.index].clone();
        let process = Arc::new(AgentProcess::new(self.saved_promises.clone()));
        let handle = servers.store.handle("sim", Some(&name));
        let ports = Ports {
            dcs: SimDcs::new(servers, self.index, handle, self.sabotage),
            postgres: Arc::new(SimPostgres {
                servers: Arc::clone(servers),
                index: self.index,
                process: Arc::clone(&process),
                sabotage: self.sabotage,
            }),
            peers: Arc::new(SimPeers {
                servers: Arc::clone(servers),
                index: self.index,
                processes: Arc::clone(&self.processes),
            }),
            config_source: Arc::new(SimConfigSource {
                servers: Arc::clone(servers),
                index: self.index,
                saved_term: Arc::clone(&self.saved_term),
                saved_config: Arc::clone(&self.saved_config),
                saved_urls: Arc::clone(&self.saved_urls),
            }),
            clock: Arc::new(SimClock { began: servers.began, off_by_ms: Arc::clone(&self.off_by_ms) }),
            helpers: tokio::runtime::Handle::current(),
        };
        // Only agents of standby clusters start with a stored configuration. Otherwise the recorded schedules would
        // change.
        let saved = self.saved_config.lock().clone().filter(|_| servers.has_remote());
        let config = saved.as_ref().unwrap_or(config);
        let rules = rules(servers, self.index, self.sabotage, Arc::clone(&process));
        let past_promises = self.saved_promises.take_over();
        let mut runner = Runner::new(ports, config).with_rules(rules).with_past_promises(past_promises);
        if let Some(before) = self.saved_config.lock().as_ref() {
            runner = runner.with_previous_config(before);
        }
        if self.sabotage != Some(Sabotage::ForgetAddresses) {
            runner = runner.with_member_urls(self.saved_urls.lock().clone());
        }
        let saved_term = self.saved_term.lock().clone().filter(|term| term.remaining().is_some());
        if let Some(term) = saved_term.filter(|_| servers.state().servers[self.index].is_writable()) {
            servers.log(format!("{}: the new agent continues the failsafe term", servers.names[self.index]));
            runner = runner.without_dcs("the new agent has not reached it yet".into(), Some(term));
        }
        self.spawn(runner, process);
    }

    /// Runs the loop and the witnesses as this process.
    fn spawn(&mut self, mut runner: Runner, process: Arc<AgentProcess>) {
        let (lease, shared) = (runner.lease(), runner.shared_state());
        assert!(process.shared.set(Arc::clone(&shared)).is_ok(), "a process has one agent");
        let (host, fence) =
            (SimHost::new(&self.servers, self.index, &self.saved_fence), self.saved_fence.lock().clone());
        self.starts += 1;
        let witnesses = runner.add_witnesses(host, self.starts, fence);
        let shutdown = CancellationToken::new();
        let (running, stop) = (Arc::clone(&process), shutdown.clone());
        let agent = async move {
            tokio::select! {
                biased;
                ended = runner.run(stop) => ended,
                () = async { witnesses.needed().await; witnesses.run().await } => unreachable!("it never returns"),
            }
        };
        let task = tokio::spawn(async move { running.run(agent).await });
        self.processes.lock()[self.index] = process;
        self.restart_at = None;
        self.agent = Some(Agent { task, shutdown, lease, shared, fired: None });
    }

    pub(crate) fn process(&self) -> Arc<AgentProcess> {
        Arc::clone(&self.processes.lock()[self.index])
    }

    /// Kills the agent. Server and guard continue.
    pub(crate) fn kill(&mut self) {
        self.process().end();
        if let Some(agent) = self.agent.take() {
            agent.task.abort();
        }
        self.restart_at = None;
        let mut state = self.servers.state();
        state.servers[self.index].operation = None;
        // This is not random, because a random number would change the recorded schedules.
        let time = Duration::from_millis(u64::try_from(self.servers.began.elapsed().as_millis()).unwrap() % 20_000);
        state.children.orphan(self.index, time);
    }

    /// Whether the agent runs and is not suspended.
    pub(crate) fn is_awake(&self) -> bool {
        self.is_running() && !self.process().is_frozen() && !self.is_machine_frozen
    }

    pub(crate) fn is_running(&self) -> bool {
        self.agent.as_ref().is_some_and(|agent| !agent.task.is_finished() && !agent.shutdown.is_cancelled())
    }

    /// Whether the agent has ended by itself.
    pub(crate) fn has_exited(&self) -> bool {
        self.agent.as_ref().is_some_and(|agent| agent.task.is_finished())
    }

    /// Sends SIGTERM to the agent.
    pub(crate) fn terminate(&self) {
        if let Some(agent) = &self.agent {
            agent.shutdown.cancel();
        }
    }

    pub(crate) fn shared_state(&self) -> Option<Arc<SharedState>> {
        self.agent.as_ref().map(|agent| Arc::clone(&agent.shared))
    }

    /// Sends SIGSTOP or SIGCONT to the agent.
    pub(crate) fn freeze_agent(&self, frozen: bool) {
        self.process().freeze(frozen);
    }

    /// Suspends the whole machine, or resumes it.
    pub(crate) fn freeze_machine(&mut self, frozen: bool) {
        self.freeze_agent(frozen);
        let mut state = self.servers.state();
        if state.servers[self.index].is_alive() {
            state.servers[self.index].is_frozen = frozen || state.servers[self.index].is_held;
        }
        if self.is_machine_frozen && !frozen {
            state.resumed_at[self.index] = Some(Instant::now());
            let wait = state.rng.below(100);
            self.guard.frozen_until = Some(Instant::now() + Duration::from_millis(wait));
        }
        self.is_machine_frozen = frozen;
    }

    /// The machine loses power: all its processes end.
    pub(crate) fn power_off(&mut self) {
        self.freeze_machine(false);
        self.kill();
        self.guard = Guard::default();
        self.servers.lose_children(self.index);
        *self.saved_term.lock() = None;
        self.saved_promises.lose();
        self.servers.kill(self.index);
    }

    pub(crate) fn saved_files(&self) -> SavedFiles {
        SavedFiles(self.saved_config.lock().clone(), self.saved_urls.lock().clone())
    }

    pub(crate) fn restore_files(&self, SavedFiles(config, urls): &SavedFiles) {
        self.saved_config.lock().clone_from(config);
        self.saved_urls.lock().clone_from(urls);
    }

    /// Sets the error of the wall clock.
    pub(crate) fn set_clock(&self, off_by_ms: i64) {
        *self.off_by_ms.lock() = off_by_ms;
    }

    /// Runs the deadline thread, the guard and the service manager.
    pub(crate) fn tick(&mut self, config: &Map<String, Value>) {
        let killed = self.servers.state().children.take_due_kill(self.index);
        if let Some(restart_after) = killed {
            self.servers
                .log(format!("{}: the agent is killed while it has a child process", self.servers.names[self.index]));
            self.kill();
            self.restart_at = Some(Instant::now() + restart_after);
        }
        self.finish_pending_kill();
        self.deadline();
        self.guard();
        let Some(agent) = &mut self.agent else {
            if self.restart_at.is_some_and(|at| Instant::now() >= at) {
                self.start(config);
            }
            return;
        };
        if !agent.task.is_finished() || agent.shutdown.is_cancelled() {
            return;
        }
        match self.restart_at {
            None => {
                let end = futures::FutureExt::now_or_never(&mut agent.task);
                let name = &self.servers.names[self.index];
                let mut state = self.servers.state();
                match end {
                    Some(Ok(ended)) => state.log(self.servers.began, &format!("{name}: the agent ended: {ended:?}")),
                    other => state.report_violation(format!("{name}: the agent panicked: {other:?}")),
                }
                self.restart_at = Some(Instant::now() + Duration::from_secs(1));
            }
            Some(at) if Instant::now() >= at => {
                self.process().end();
                self.start(config);
            }
            Some(_) => {}
        }
    }

    /// Completes the death of an agent between two steps.
    fn finish_pending_kill(&mut self) {
        if self.agent.is_none() || !self.process().is_over() {
            return;
        }
        let Some(kill) = self.servers.state().pending_kills[self.index].take() else { return };
        if kill.with_machine {
            self.power_off();
        } else {
            self.kill();
        }
        self.restart_at = Some(Instant::now() + kill.restart_after);
    }

    /// Runs the deadline thread.
    pub(crate) fn deadline(&mut self) {
        let is_frozen = self.process().is_frozen();
        let Some(agent) = self.agent.as_mut().filter(|_| !is_frozen) else { return };
        if self.sabotage == Some(Sabotage::NoDeadline) {
            return;
        }
        let due = agent.lease.deadline().filter(|at| Instant::now() >= *at && agent.fired != Some(*at));
        if let Some(at) = due {
            agent.fired = Some(at);
            agent.lease.lost();
            agent.lease.cancel_new_primary();
            self.servers.log(format!("{}: the deadline of the lease fires", self.servers.names[self.index]));
            self.process().immediate_stops.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            self.servers.kill(self.index);
        }
    }

    fn guard(&mut self) {
        if self.is_machine_frozen || self.guard.frozen_until.is_some_and(|until| Instant::now() < until) {
            return;
        }
        let is_frozen = self.process().is_frozen();
        if let Some(agent) = self.agent.as_ref().filter(|_| !is_frozen) {
            match agent.lease.deadline_state() {
                DeadlineState::Unknown => {}
                DeadlineState::Disarmed => self.guard.deadline = None,
                DeadlineState::Armed(_) => {
                    if let Some(at) = agent.lease.deadline() {
                        self.guard.deadline = Some(at);
                    }
                }
            }
        }
        // Until a new agent has sent a deadline, the guard of the previous one is in force.
        let agent = self.agent.as_ref().filter(|agent| agent.lease.deadline_state() != DeadlineState::Unknown);
        let lease = agent.filter(|_| !is_frozen).map(|agent| &*agent.lease);
        self.guard.freezing.tick(&self.servers, self.index, lease, agent.is_some_and(|it| !it.task.is_finished()));
        if matches!(self.sabotage, Some(Sabotage::NoDeadline | Sabotage::NoGuard)) {
            return;
        }
        let due = self.guard.deadline.filter(|at| Instant::now() >= *at && self.guard.fired != Some(*at));
        if let Some(at) = due {
            self.guard.fired = Some(at);
            self.servers.log(format!("{}: the guard fires", self.servers.names[self.index]));
            self.servers.kill(self.index);
        }
        // Resumed after the deadline, the agent may have started the server again before it died.
        if self.agent.is_none() && self.guard.fired.is_some() && self.guard.fired == self.guard.deadline {
            self.guard.deadline = None;
            self.servers.kill(self.index);
        }
    }
}

/// The rules of an agent with its deliberate fault, if any. They write their decisions to the simulation's log.
fn rules(servers: &Arc<Servers>, index: usize, sabotage: Option<Sabotage>, process: Arc<AgentProcess>) -> Rules {
    let servers = Arc::clone(servers);
    let is_cut = AtomicBool::new(false);
    let last = Mutex::new((0, String::new()));
    // When the server was probed, while a cycle has further decisions.
    let cycle_probed_ms = Mutex::new(None);
    Arc::new(move |seen: &Observation, memory: &Memory| {
        if is_cut.load(Ordering::Relaxed) {
            process.end();
            return Decision { again: false, steps: Vec::new(), ..pgherd::ha::decide(seen, memory) };
        }
        // An agent that has been leaving for a `ttl` postpones nothing.
        let is_impatient = seen.is_leaving && servers.setups[index].stops_like_patroni;
        let impatient = is_impatient.then(|| Memory { leaving_since_ms: Some(0), ..memory.clone() });
        let memory = impatient.as_ref().unwrap_or(memory);
        let site_fault = servers.far.get().and_then(|far| far.fault);
        let mut decision = match (sabotage, site_fault) {
            (Some(sabotage), _) => sabotage.decide(seen, memory),
            (None, Some(fault)) => fault.decide(seen, memory),
            (None, None) => pgherd::ha::decide(seen, memory),
        };
        let mut state = servers.state();
        let is_sound = sabotage.is_none() && site_fault.is_none();
        if is_sound && let Some(finding) = pgherd::ha::check(seen, &decision).first() {
            state.report_violation(format!("{}: {}", servers.names[index], finding.0));
        }
        let probed_ms = seen.now_ms.saturating_sub(seen.instance.age_ms.unwrap_or(0));
        let earlier_ms = std::mem::replace(&mut *cycle_probed_ms.lock(), decision.again.then_some(probed_ms));
        if is_sound && earlier_ms.is_some_and(|earlier_ms| earlier_ms != probed_ms) {
            state.report_violation(format!("{}: the probe has not aged within a cycle", servers.names[index]));
        }
        if let Some(is_safe) = handover_kind(seen, &decision) {
            state.record_handover(index, is_safe);
        }
        let steps = describe_effects(&decision);
        let line = if decision.again && steps.is_empty() { String::new() } else { decision.reason.to_string() };
        let mut last = last.lock();
        if !steps.is_empty() || (!line.is_empty() && last.1 != line) {
            state.log(servers.began, &format!("{}: [{}] {line}{steps}", servers.names[index], decision.rule));
            *last = (decision.rule, line);
        }
        if let Some(kill) = &mut state.pending_kills[index]
            && cut_steps(&mut decision, &mut kill.steps_before)
        {
            kill.has_begun = true;
            let what = if kill.with_machine { "the machine" } else { "the agent" };
            let done = decision.steps.len();
            state.log(servers.began, &format!("{}: {what} dies after {done} of these steps", servers.names[index]));
            is_cut.store(true, Ordering::Relaxed);
        }
        decision
    })
}

/// Whether a decision releases the leader key. `true`: after a graceful stop for a switchover that was requested for
/// now. A scheduled one depends on clocks, which may be wrong.
fn handover_kind(seen: &Observation, decision: &Decision) -> Option<bool> {
    let releases = decision.steps.iter().any(|step| matches!(step, Step::ReleaseLeader(_)));
    let demotion = decision.memory.demotion.as_ref().filter(|_| releases);
    let is_in_order = demotion.is_some_and(|demotion| demotion.mode == DemoteMode::Graceful);
    let request = seen.view().and_then(|view| view.failover_request());
    let is_asked = request.is_some_and(|request| request.is_switchover() && request.scheduled_at.is_none());
    releases.then_some(is_in_order && is_asked && seen.settings.standby_cluster.is_none())
}

/// Counts down the major steps of a decision. Returns `true` if it removed the steps from the first surplus one on.
fn cut_steps(decision: &mut Decision, left: &mut usize) -> bool {
    for at in 0..decision.steps.len() {
        let is_major = decision.steps[at].importance() == Importance::Major;
        if is_major && *left == 0 {
            decision.steps.truncate(at);
            decision.again = true;
            return true;
        }
        *left -= usize::from(is_major);
    }
    false
}

/// The steps that change something, as text for the log.
fn describe_effects(decision: &Decision) -> String {
    let mut text = String::new();
    for step in &decision.steps {
        match step {
            Step::AcquireLeader | Step::TakeLeader | Step::QuitNow | Step::CancelTask | Step::RemoveDataDir => {
                text += &format!(" | {step:?}");
            }
            Step::ReleaseLeader(status) => text += &format!(" | release {:?}", status.as_ref().map(|s| s.optime)),
            Step::WriteSync { state, .. } => {
                text += &format!(" | /sync {:?} {} {:?}", state.leader, state.quorum, state.voters);
            }
            Step::WriteSites { document, .. } => {
                let record = &document["sites"];
                text += &format!(" | term {} {} {}", record["term"], record["handing_over"], record["taking_over"]);
            }
            Step::DeleteSync(_) => text += " | no /sync",
            Step::SetSyncNames(names) => text += &format!(" | names {names:?}"),
            Step::Begin(task) => text += &format!(" | begin {}", task.action()),
            Step::Exit { message, .. } => text += &format!(" | exit {message}"),
            _ => {}
        }
    }
    text
}
