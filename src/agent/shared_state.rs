//! State that the loop shares with the REST API and the backup worker, and the queue of requests to the loop.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Map, Value};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;

use pgherd_api::server_health::RepositoryReading;
use pgherd_api::{FailsafeRefusal, FailsafeRequest, RoleState};
use pgherd_cluster::backup::BackupSummary;
use pgherd_cluster::citus::GroupsReport;
use pgherd_cluster::declared::{Declaration, DeclaredObstacle};
use pgherd_cluster::hot_pages::HotPages;
use pgherd_cluster::{
    ClusterView, Commits, InstanceState, LeaderKey, Lsn, MemberName, Role, ScheduledRestart, WalOnDisk,
};
use pgherd_config::Dynamic;
use pgherd_ha::{Decision, Memory, NodeConfig, Observation, Reply, RequestKind};
use pgherd_io::clock::local_now;
use pgherd_postgres::conf::recovery::parse_conninfo;

use super::cycle::failover_forecast::PastPosition;
use super::cycle::member_urls::MemberUrls;
use super::fencing::lease::LeaderLease;
use super::fencing::promise::LastLeader;
use super::logs::event_log::EventLog;
use super::logs::journal::Journal;
use super::ports::ReloadScope;
use super::sites::SiteExchange;
use crate::dcs_refusal::DcsRefusal;

/// Minimum time between two log lines about refused failsafe requests. Anyone who reaches the REST API can send them.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// How long a step without a time limit may take before `GET /liveness` fails.
const MAX_LONG_STEP: Duration = Duration::from_secs(24 * 3600);

/// A request to the loop, with the channel for its reply.
pub(super) type QueuedRequest = (RequestKind, oneshot::Sender<Reply>);

/// The state that the loop publishes. Readers get copies; no lock is held across an await.
pub struct SharedState {
    state: Mutex<AgentState>,
    pub(super) lease: Arc<LeaderLease>,
    /// Wakes the loop before its next cycle is due.
    pub(super) wake: Arc<Notify>,
    requests: mpsc::Sender<QueuedRequest>,
    journal: Mutex<Journal>,
    /// What has happened, also before the last start of the agent.
    pub(super) events: Arc<EventLog>,
    role: watch::Sender<RoleState>,
    /// What is known of the other site.
    pub sites: Arc<SiteExchange>,
}

/// The agent's state after its last cycle.
#[derive(Clone, Debug)]
pub struct AgentState {
    /// The member's name, addresses and local options.
    pub node: NodeConfig,
    /// The cluster-wide settings in force.
    pub settings: Arc<Dynamic>,
    /// The role of the local server.
    pub role: Role,
    /// The result of the last probe of the server.
    pub instance: InstanceState,
    /// The last snapshot of the cluster, and when it was read. `None` after a failed read.
    pub snapshot: Option<(Arc<ClusterView>, Instant)>,
    /// The leader's WAL position in earlier snapshots.
    pub(super) leader_position: PastPosition,
    /// The failsafe topology as last read, kept while the DCS is unreachable; empty before the first load.
    pub failsafe: Option<BTreeMap<MemberName, String>>,
    /// When a snapshot was last read from a DCS that also answered writes, in seconds since the epoch; 0: never.
    pub dcs_last_seen: u64,
    /// The DCS has not answered the last write of the member key.
    pub(crate) is_publishing_unanswered: bool,
    /// The latest time at which the next cycle starts.
    pub next_cycle: Instant,
    /// The restart that is scheduled.
    pub scheduled_restart: Option<ScheduledRestart>,
    /// The value of this member's key as last published.
    pub published: Map<String, Value>,
    /// When the members last accepted this primary without the DCS. `None` once the DCS has answered again.
    pub failsafe_since: Option<Instant>,
    /// The last failsafe request from a primary, and when it arrived.
    pub failsafe_request: Option<(FailsafeRequest, Instant)>,
    /// The leader that the DCS named last.
    pub last_leader: LastLeader,
    /// The members' addresses as the DCS last showed them to this agent or the previous one.
    pub member_urls: MemberUrls,
    /// The longest `ttl` that was in force since this agent started.
    pub longest_ttl: Duration,
    /// When a refused failsafe request was last logged.
    refusal_logged_at: Option<Instant>,
    /// The reload that was requested: by SIGHUP, by `POST /reload`, or because a file has changed.
    pub reload: Option<ReloadScope>,
    /// The version of the dynamic configuration that the loop has last read.
    pub(crate) config_version: Option<pgherd_cluster::Version>,
    /// The loop has begun a reload or read new settings, and has not yet passed them to the server.
    pub(crate) is_reconfiguring: bool,
    /// The watchdog is required and cannot be used.
    pub is_watchdog_unusable: bool,
    /// The watchdog device is armed, or could be when this member leads. `None`: there is none.
    pub watchdog_works: Option<bool>,
    /// See [`pgherd_cluster::MemberReport::fast_failover`].
    pub fast_failover: Option<String>,
    /// When this leader's server starts to count as unable to take writes (after `primary_start_timeout`).
    pub unable_from: Option<Instant>,
    /// The last decision: the number of its rule, and the status line.
    pub last_decision: (u16, String),
    /// What an operator has to do before the agent can continue.
    pub advice: Option<String>,
    /// Why the last switchover or failover was not carried out.
    pub refusal: Option<String>,
    /// The replication slots that this leader keeps for absent members, and when it last saw each member, in seconds
    /// since the epoch.
    pub absent: BTreeMap<String, i64>,
    /// Since when this standby has waited for its upstream, in seconds since the epoch. `None` unless that takes long.
    pub connecting_since: Option<i64>,
    /// The WAL of a server that accepts no connections, and whether this member will take part in an election.
    pub wal_on_disk: Option<WalOnDisk>,
    /// Summary of the cluster's backups; `None` if none are configured.
    pub backup: Option<BackupSummary>,
    /// What this member has last found in the backup repository.
    pub repository: Option<RepositoryReading>,
    /// The commits of a primary at the last look, which may be later than the last cycle.
    pub commits: Commits,
    /// See [`pgherd_ha::are_names_overridden`].
    pub(super) are_names_overridden: bool,
    /// See [`pgherd_cluster::MemberReport::namesakes`].
    pub namesakes: Vec<String>,
    /// The last list of a primary's hot pages, with its time in milliseconds since the epoch.
    pub(super) hot_pages: Option<(i64, Arc<HotPages>)>,
    /// The standby is loading the leader's last list of hot pages.
    pub(super) is_warming: bool,
    /// See [`pgherd_cluster::MemberReport::groups`].
    pub(super) groups: Option<GroupsReport>,
    /// What this leader's last round for `postgresql.declared` has left undone.
    pub(super) declared_obstacles: Vec<DeclaredObstacle>,
    /// The declaration of that round, if it has left nothing to do.
    pub(super) fulfilled_declaration: Option<Declaration>,
    /// The last refusals of the DCS.
    pub(crate) dcs_refusal: Option<DcsRefusal>,
    /// See [`pgherd_cluster::MemberReport::former_name`].
    pub(super) former_name: Option<MemberName>,
}

impl AgentState {
    /// Returns the leader's `conn_url` and `api_url` as the DCS showed them, never as the request states them. If the
    /// DCS has not shown them, the server is the one that this standby streams from. An empty string means unknown.
    fn addresses(&self, leader: &MemberName) -> (String, String) {
        let known = self.member_urls.get(leader).cloned().unwrap_or_default();
        let listed = || self.failsafe.as_ref()?.get(leader).cloned();
        let receiver = self.instance.monitor.as_ref().and_then(|monitor| monitor.receiver.as_ref());
        let upstream = || {
            let params = parse_conninfo(receiver?.conninfo.as_deref()?)?;
            Some(format!("postgres://{}:{}/postgres", params.get("host")?, params.get("port")?))
        };
        let is_known = |url: &String| !url.is_empty();
        let conn_url = Some(known.conn_url).filter(is_known).or_else(upstream);
        let api_url = Some(known.api_url).filter(is_known).or_else(listed);
        (conn_url.unwrap_or_default(), api_url.unwrap_or_default())
    }

    /// Whether this is another member, which may lead without the DCS. A member gives no promise to itself: it would
    /// break the promise when it leads again.
    fn may_lead(&self, primary: &MemberName) -> bool {
        *primary != self.node.name && self.last_leader.may_lead(primary)
    }
}

impl SharedState {
    /// Creates the shared state and the loop's end of the request queue.
    pub(super) fn new(
        node: NodeConfig,
        settings: Dynamic,
        lease: Arc<LeaderLease>,
    ) -> (Arc<Self>, mpsc::Receiver<QueuedRequest>) {
        let (requests, receiver) = mpsc::channel(16);
        let state = AgentState {
            node,
            longest_ttl: settings.ttl,
            last_leader: LastLeader::default(),
            member_urls: MemberUrls::default(),
            refusal_logged_at: None,
            settings: Arc::new(settings),
            role: Role::Uninitialized,
            instance: InstanceState::default(),
            snapshot: None,
            leader_position: PastPosition::default(),
            failsafe: Some(BTreeMap::new()),
            dcs_last_seen: 0,
            is_publishing_unanswered: false,
            next_cycle: Instant::now(),
            scheduled_restart: None,
            published: Map::new(),
            failsafe_since: None,
            failsafe_request: None,
            reload: None,
            config_version: None,
            is_reconfiguring: false,
            is_watchdog_unusable: false,
            watchdog_works: None,
            fast_failover: None,
            hot_pages: None,
            is_warming: false,
            groups: None,
            declared_obstacles: Vec::new(),
            fulfilled_declaration: None,
            former_name: None,
            dcs_refusal: None,
            unable_from: None,
            last_decision: (0, String::new()),
            advice: None,
            refusal: None,
            absent: BTreeMap::new(),
            connecting_since: None,
            // Before the first cycle, the agent does not know whether there are data.
            wal_on_disk: Some(WalOnDisk { returns: true, ..WalOnDisk::default() }),
            backup: None,
            repository: None,
            commits: Commits::default(),
            are_names_overridden: false,
            namesakes: Vec::new(),
        };
        let wake = Arc::new(Notify::new());
        let shared = Self {
            sites: Arc::new(SiteExchange::new(Arc::clone(&lease), Arc::clone(&wake))),
            state: Mutex::new(state),
            lease,
            wake,
            requests,
            journal: Mutex::default(),
            events: Arc::default(),
            role: watch::channel(RoleState { leads: false, is_primary: None, since: Instant::now() }).0,
        };
        (Arc::new(shared), receiver)
    }

    /// Returns a copy of the whole state.
    pub fn state(&self) -> AgentState {
        self.state.lock().clone()
    }

    /// Reads a part of the state without copying the rest.
    pub(super) fn read<T>(&self, take: impl FnOnce(&AgentState) -> T) -> T {
        take(&self.state.lock())
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut AgentState)) {
        change(&mut self.state.lock());
    }

    /// The loop stops the server for the last time, or deletes data. No cycle begins until that is done, but the agent
    /// works: if systemd killed it, the next one would find half-deleted data.
    pub(super) fn begin_long_step(&self) {
        self.update(|state| state.next_cycle = Instant::now() + MAX_LONG_STEP);
    }

    /// Records a snapshot that was read at this wall-clock time. Only the loop updates the failsafe topology: a read
    /// for a REST client may have begun before this leader added a member to it, which must be asked from then on.
    pub(super) fn loaded(&self, view: &Arc<ClusterView>, since_epoch: Duration) {
        let mut state = self.state.lock();
        state.failsafe_since = None;
        state.last_leader = std::mem::take(&mut state.last_leader).after(view);
        let unproven = (!matches!(state.role, Role::Primary | Role::StandbyLeader)).then(|| state.node.name.clone());
        state.member_urls.update(view, unproven.as_ref());
        if state.last_leader != LastLeader::Unknown {
            let leader = state.last_leader.name().cloned();
            state.member_urls.set_leader(leader.as_ref());
        }
        let last_leader = &state.last_leader;
        if state.failsafe_request.as_ref().is_some_and(|(request, _)| !last_leader.may_lead(&request.name)) {
            state.failsafe_request = None;
        }
        let (now, cycles) = (Instant::now(), 2 * state.settings.loop_wait);
        state.leader_position.record(now, view.last_lsn(), cycles);
        state.snapshot = Some((Arc::clone(view), now));
        // An etcd server without a majority may still answer reads from its own copy.
        if !state.is_publishing_unanswered {
            state.dcs_last_seen = since_epoch.as_secs();
        }
    }

    /// Drops the cached snapshot after a failed read.
    pub(super) fn load_failed(&self) {
        self.state.lock().snapshot = None;
    }

    /// Returns the last snapshot if it is younger than `ttl` and no read has failed since.
    pub fn snapshot(&self) -> Option<Arc<ClusterView>> {
        let state = self.state.lock();
        let (view, at) = state.snapshot.as_ref()?;
        (at.elapsed() < state.settings.ttl).then(|| Arc::clone(view))
    }

    /// Returns the version of the leader key as last read, if this member holds it.
    pub(super) fn own_leader_key(&self) -> Option<LeaderKey> {
        let state = self.state.lock();
        let leader = state.snapshot.as_ref()?.0.leader.as_ref()?;
        (leader.name == state.node.name).then(|| leader.clone())
    }

    /// Whether this agent certainly holds the leader lease now.
    pub fn leads(&self) -> bool {
        self.lease.leads()
    }

    /// Whether it also has a server that accepts writes.
    pub fn leads_as_primary(&self) -> bool {
        self.leads() && self.role_changes().borrow().is_primary == Some(true)
    }

    /// Notifies the load balancers that wait if the member's role has changed. `is_primary`: whether the local server
    /// is a primary; `None`: it does not answer.
    pub(super) fn publish_role(&self, is_primary: Option<bool>) {
        let leads = self.leads();
        self.role.send_if_modified(|role| {
            let is_changed = (role.leads, role.is_primary) != (leads, is_primary);
            if is_changed {
                *role = RoleState { leads, is_primary, since: Instant::now() };
            }
            is_changed
        });
    }

    /// Publishes the role at the beginning of a cycle. The rest of an observation is published at its end, but
    /// tasks that begin on a new primary must not find the timeline and the recovery from before the promotion.
    pub(super) fn publish_observed_role(&self, instance: &InstanceState) {
        if instance.is_primary() == Some(true) && self.role.borrow().is_primary != Some(true) {
            self.update(|state| state.instance = instance.clone());
        }
        self.publish_role(instance.is_primary());
    }

    /// Returns the member's role, and is notified of its changes.
    pub(super) fn role_changes(&self) -> watch::Receiver<RoleState> {
        self.role.subscribe()
    }

    /// Answers a primary that cannot reach the DCS and asks whether it may stay the leader. If this member accepts, it
    /// does not take part in a leader race for one `ttl`, and returns its WAL position. `agent::fencing::promise`
    /// explains which parts of the request are trusted.
    ///
    /// # Errors
    ///
    /// Fails if this member leads, if the DCS has named another leader since, or if the request's `ttl` is longer than
    /// any that this agent has seen.
    pub fn promise(&self, mut primary: FailsafeRequest) -> Result<Option<Lsn>, FailsafeRefusal> {
        let ttl = self.promised_time(&primary)?;
        let name = primary.name.clone();
        primary.ttl = Some(ttl.as_secs());
        (primary.conn_url, primary.api_url) = self.read(|state| state.addresses(&name));
        // Record the promise before checking the lease. The loop acquires the key first and checks promises afterwards,
        // so at least one of the two sees the other.
        let mut before = None;
        self.update(|state| before = state.failsafe_request.replace((primary, Instant::now())));
        if self.leads() {
            self.update(|state| state.failsafe_request = None);
            return Err(FailsafeRefusal::RunningAsLeader);
        }
        if !before.is_some_and(|(request, at)| request.name == name && at.elapsed() < ttl) {
            let until = local_now().saturating_add(jiff::SignedDuration::from_secs(ttl.as_secs().cast_signed()));
            tracing::info!(
                "failsafe mode: this member promises {name}, which leads without the DCS, not to take over before {}, \
                 nor for {ttl:?} after each further request",
                until.strftime("%H:%M:%S")
            );
        }
        // The request has the primary's address and slot positions, which may not be available from the DCS.
        self.wake_loop();
        Ok(self.read(|state| state.instance.monitor.as_ref().map(|monitor| monitor.position())))
    }

    /// Returns how long a promise to this primary lasts.
    ///
    /// # Errors
    ///
    /// Fails if this member may not promise anything to it, see [`Self::promise`].
    pub fn promised_time(&self, primary: &FailsafeRequest) -> Result<Duration, FailsafeRefusal> {
        let (may_lead, ttl, longest_ttl) = self.read(|state| {
            // Use at least the current `ttl`, even if it is lowered later: a primary without the DCS does not learn of
            // that.
            let seconds = primary.ttl.unwrap_or_default().max(state.settings.ttl.as_secs());
            (state.may_lead(&primary.name), seconds, state.longest_ttl.max(state.settings.ttl))
        });
        if !may_lead {
            return Err(self.refuse(&primary.name, FailsafeRefusal::NotTheLeader));
        }
        if ttl > longest_ttl.as_secs() {
            return Err(self.refuse(&primary.name, FailsafeRefusal::TooLong));
        }
        Ok(Duration::from_secs(ttl))
    }

    /// Returns the REST address of the leader if it must first be asked whether it is alive. That is the case if the
    /// DCS answers this agent and the leader key has expired there.
    pub fn url_to_verify(&self, primary: &MemberName) -> Option<String> {
        let is_expired = self.snapshot().is_some_and(|view| view.is_unlocked());
        self.read(|state| {
            let may_lead = is_expired && state.may_lead(primary);
            may_lead.then(|| state.addresses(primary).1)
        })
    }

    /// Logs a refused failsafe request, and returns the reason.
    pub(super) fn refuse(&self, primary: &MemberName, why: FailsafeRefusal) -> FailsafeRefusal {
        self.log_refusal(primary, &why.to_string());
        why
    }

    /// Logs why a failsafe request was refused, at most once per [`REFUSAL_LOG_INTERVAL`].
    pub(super) fn log_refusal(&self, primary: &MemberName, why: &str) {
        let mut state = self.state.lock();
        if state.refusal_logged_at.is_none_or(|at| at.elapsed() >= REFUSAL_LOG_INTERVAL) {
            state.refusal_logged_at = Some(Instant::now());
            drop(state);
            let shown: String = primary.as_str().chars().take(64).collect();
            tracing::warn!("failsafe mode: a request to let {shown:?} lead without the DCS was refused: {why}");
        }
    }

    /// Adds a decision to the journal, and to the event log if it is news.
    pub(super) fn record(&self, seen: &Observation, memory: &Memory, decision: &Decision) {
        self.journal.lock().record(seen, memory, decision);
        self.events.record(seen, decision);
    }

    /// Returns the journal: the last decisions with their inputs, as JSON lines, oldest first.
    pub fn journal(&self) -> Vec<String> {
        self.journal.lock().lines()
    }

    /// Wakes the loop, which starts its next cycle at once.
    pub fn wake_loop(&self) {
        self.wake.notify_one();
    }

    /// Makes the loop read the local configuration again before its next cycle.
    pub fn order_reload(&self, scope: ReloadScope) {
        let mut state = self.state.lock();
        state.reload = state.reload.max(Some(scope));
        drop(state);
        self.wake_loop();
    }

    /// Returns the reload that was requested, which the loop begins now.
    pub(crate) fn take_reload(&self) -> Option<ReloadScope> {
        let mut state = self.state.lock();
        state.is_reconfiguring |= state.reload.is_some();
        state.reload.take()
    }

    /// Sends a request to the loop and waits for its reply.
    pub async fn ask(&self, request: RequestKind) -> Reply {
        let (sender, receiver) = oneshot::channel();
        let shutting_down = || Reply::Refused("the agent is shutting down".into());
        if self.requests.send((request, sender)).await.is_err() {
            return shutting_down();
        }
        receiver.await.unwrap_or_else(|_| shutting_down())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_that_deletes_data_for_an_hour_works() {
        let (shared, _requests) = SharedState::new(NodeConfig::default(), Dynamic::default(), LeaderLease::new());
        shared.begin_long_step();
        assert!(shared.state().next_cycle > Instant::now() + Duration::from_secs(3600));
    }

    #[test]
    fn a_read_for_a_rest_client_does_not_bring_back_an_old_failsafe_topology() {
        let (shared, _requests) = SharedState::new(NodeConfig::default(), Dynamic::default(), LeaderLease::new());
        let written = Some(BTreeMap::from([("b".into(), "http://b".to_owned())]));
        shared.update(|state| state.failsafe.clone_from(&written));
        shared.loaded(&Arc::default(), Duration::ZERO);
        assert_eq!(shared.state().failsafe, written);
    }

    #[test]
    fn a_member_promises_nothing_to_itself() {
        let node = NodeConfig { name: "a".into(), ..NodeConfig::default() };
        let (shared, _requests) = SharedState::new(node, Dynamic::default(), LeaderLease::new());
        let request_of = |name: &str| FailsafeRequest {
            name: name.into(),
            conn_url: String::new(),
            api_url: String::new(),
            slots: None,
            ttl: None,
        };
        assert_eq!(shared.promise(request_of("a")), Err(FailsafeRefusal::NotTheLeader));
        assert_eq!(shared.promise(request_of("b")), Ok(None));
    }
}
