//! Runs the [rules for witnesses](pgherd_ha::witness) beside the loop, which may be waiting for the DCS.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};

use pgherd_cluster::{Cause, MemberName, Version, WITNESSED, as_ms};
use pgherd_dcs::Leadership;
use pgherd_ha::witness::{
    Action, Bond, Epoch, FREEZE_MS, HeardResignation, Lateness, Leader, LeaderLinks, Message, Resignation, Situation,
    Surroundings, Witness, WitnessLinks,
};
use pgherd_ha::{Handover, LinkFault, Observation};
use pgherd_io::spawn;

use super::lease::{FreezeDeadline, LeaderLease, RequestInstant};
use crate::shared_state::SharedState;

pub(crate) mod host;
mod udp;

/// Time limit for the requests to the DCS. They are repeated.
const DCS_LIMIT: Duration = Duration::from_secs(2);

/// How long a new synchronous standby waits for the end of an epoch in which it is no witness.
const COVER_LIMIT: Duration = Duration::from_secs(1);

/// How long a leader that has not found its key waits for a veto before its server is killed.
const VETO_LIMIT: Duration = Duration::from_millis(200);

/// How often the loop looks whether such a wait is over.
const POLL: Duration = Duration::from_millis(10);

/// What the witnesses need from the host. The simulator has its own implementation.
#[async_trait]
pub trait WitnessHost: Send + Sync {
    /// What the host lacks for a leader with witnesses.
    fn missing(&self) -> Option<&'static str>;

    /// The servers of the DCS and the CPU limit. Must not block.
    fn surroundings(&self) -> Surroundings;

    /// Whether the PostgreSQL of this member, with this host and port, answers within some seconds.
    async fn server_answers(&self, member: &MemberName, address: (String, u16)) -> bool;

    /// Sends a message to the member with this REST API, without waiting.
    fn send(&self, to: &MemberName, api_url: &str, message: &Message);

    /// Waits for an authentic message, and returns it with its sender. Nothing is lost if the future is dropped.
    async fn receive(&self) -> (MemberName, Message);

    /// Stores the epoch whose leader this member must not follow, or deletes it. `true`: that is on disk.
    async fn store_fence(&self, fence: Option<Epoch>) -> bool;

    /// Whether the server stands still.
    async fn is_server_frozen(&self) -> bool;

    /// Kills all processes of the server, without letting one continue.
    async fn kill_server(&self);
}

/// The outcome of work beside the rules.
enum Outcome {
    Renumbered(Option<Version>),
    /// The version of the leader key, and when it was requested.
    Read(u64, Option<Version>),
    /// A fence, and whether it is on disk.
    Stored(Option<Epoch>, bool),
    /// Whether the PostgreSQL of this epoch's leader has answered.
    Asked(Epoch, bool),
    Nothing,
}

type Work = FuturesUnordered<BoxFuture<'static, Outcome>>;

struct State {
    leader: Leader,
    witness: Witness,
    situation: Situation,
    leader_links: LeaderLinks,
    witness_links: WitnessLinks,
    link_fault: Option<LinkFault>,
    /// This member's, until it has acquired the leader key again.
    resignation: Option<Resignation>,
    heard_resignation: HeardResignation,
    /// The settings have asked for witnesses at some time, so the host receives messages.
    is_used: bool,
    /// The last known address of each member's REST API.
    urls: BTreeMap<MemberName, String>,
    /// The last known leader, with host and port of its PostgreSQL.
    leader_server: Option<(MemberName, (String, u16))>,
    lateness: Lateness,
    /// When the leader's next step is due.
    due_ms: Option<u64>,
    /// The times of the last seconds at which messages may have been sent.
    instants: VecDeque<(u64, RequestInstant)>,
    /// The fence on disk, and whether it is being changed.
    stored: (Option<Epoch>, bool),
    /// The epoch whose leader the server does not follow any more.
    detached: Option<Epoch>,
    /// What [`Witnesses::report`] returns.
    report: Option<String>,
    /// The last step of a bound leader before its server was frozen. A suspended host takes none.
    served_ms: Option<u64>,
}

/// This member as a leader with witnesses, and as a witness.
pub struct Witnesses {
    me: MemberName,
    host: Arc<dyn WitnessHost>,
    dcs: Arc<dyn Leadership>,
    /// The runtime for requests to the DCS.
    helpers: Handle,
    shared: Arc<SharedState>,
    began: Instant,
    changed: Notify,
    /// Wakes all who wait when this member gives up a leader.
    given_up: Notify,
    state: Mutex<State>,
}

impl Witnesses {
    /// `process`: a random number for this agent. `fence`: what the previous agent has stored.
    pub(crate) fn new(
        host: Arc<dyn WitnessHost>,
        process: u64,
        fence: Option<Epoch>,
        dcs: Arc<dyn Leadership>,
        helpers: Handle,
        shared: Arc<SharedState>,
    ) -> Self {
        let me = shared.read(|state| state.node.name.clone());
        let state = State {
            leader: Leader::new(me.clone(), process),
            witness: Witness::new(me.clone(), process, fence.clone()),
            situation: Situation::default(),
            leader_links: LeaderLinks::default(),
            witness_links: WitnessLinks::default(),
            link_fault: None,
            resignation: None,
            heard_resignation: HeardResignation::default(),
            is_used: false,
            urls: BTreeMap::new(),
            leader_server: None,
            lateness: Lateness::default(),
            due_ms: None,
            instants: VecDeque::new(),
            stored: (fence, false),
            detached: None,
            report: None,
            served_ms: None,
        };
        Self {
            me,
            host,
            dcs,
            helpers,
            shared,
            began: Instant::now(),
            changed: Notify::new(),
            given_up: Notify::new(),
            state: Mutex::new(state),
        }
    }

    fn now_ms(&self) -> u64 {
        as_ms(self.began.elapsed())
    }

    fn lease(&self) -> &LeaderLease {
        &self.shared.lease
    }

    /// Returns when there is work: until then, [`Self::run`] need not be started.
    pub async fn needed(&self) {
        while !(self.state.lock().is_used || self.fence().is_some()) {
            self.changed.notified().await;
        }
    }

    /// Sends and answers messages, and does what the rules demand. Never returns.
    pub async fn run(&self) {
        let mut work = Work::new();
        loop {
            let due = self.step(&mut work).map(|ms| self.began + Duration::from_millis(ms));
            tokio::select! {
                biased;
                Some(outcome) = work.next() => self.take(outcome),
                () = self.changed.notified() => {}
                (from, message) = self.host.receive() => self.receive(&from, &message, &mut work),
                () = sleep_until(due.unwrap_or(self.began)), if due.is_some() => {}
            }
        }
    }

    /// Notes the time before anything is sent, and what the lease knows.
    fn begin(&self, state: &mut State) -> u64 {
        let (instant, now) = (RequestInstant::now(), self.now_ms());
        state.instants.retain(|(ms, _)| ms + FREEZE_MS >= now);
        if state.instants.back().is_none_or(|(ms, _)| *ms < now) {
            state.instants.push_back((now, instant));
        }
        (state.situation.leads, state.situation.guarded) = (self.lease().leads(), self.lease().guarded());
        state.situation.is_late = state.lateness.note(now, state.due_ms.take());
        let is_last = |it: Resignation| state.situation.key.is_none_or(|key| key.number() <= it.version.number());
        state.situation.has_resigned = state.resignation.is_some_and(is_last);
        now
    }

    /// Does what is due, and returns when the next step is.
    fn step(&self, work: &mut Work) -> Option<u64> {
        let state = &mut *self.state.lock();
        let now = self.begin(state);
        if let Some(epoch) = state.detached.as_ref().filter(|epoch| state.stored.0.as_ref() == Some(epoch)) {
            state.witness.detached(now, epoch);
        }
        let was_fenced = state.witness.fence().cloned();
        let mut actions = state.leader.tick(now, &state.situation);
        actions.extend(state.leader_links.sent(now, &actions, &state.situation.others));
        actions.extend(state.witness.tick(now, &state.situation));
        actions.extend(state.resignation.iter_mut().flat_map(|it| it.tick(now, &state.situation)));
        self.perform(state, now, actions, work);
        let fence = state.witness.fence().cloned();
        if let Some(epoch) = fence.as_ref().filter(|_| fence != was_fenced) {
            warn!("no witness hears the leader {}: this member gives it up", epoch.leader);
            self.given_up.notify_waiters();
            self.shared.wake_loop();
        }
        if fence != state.stored.0 && !std::mem::replace(&mut state.stored.1, true) {
            work.push(store(Arc::clone(&self.host), fence).boxed());
        }
        self.publish(state, now);
        state.due_ms = state.leader.due_ms(&state.situation);
        [state.due_ms, state.witness.due_ms(), state.resignation.and_then(|it| it.due_ms())].into_iter().flatten().min()
    }

    fn perform(&self, state: &State, now: u64, actions: Vec<Action>, work: &mut Work) {
        for action in actions {
            match action {
                Action::Send(to, message) => self.send(state, &to, &message),
                Action::AskServer(epoch) => work.push(self.ask_server(state, epoch)),
                Action::Renumber | Action::ReadKey | Action::Delete(_) => work.push(self.ask_dcs(action, now)),
            }
        }
    }

    fn send(&self, state: &State, to: &MemberName, message: &Message) {
        state.urls.get(to).into_iter().for_each(|url| self.host.send(to, url, message));
    }

    fn receive(&self, from: &MemberName, message: &Message, work: &mut Work) {
        let (state, now) = (&mut *self.state.lock(), self.now_ms());
        state.leader.receive(now, from, message);
        state.witness.receive(now, from, message).into_iter().for_each(|reply| self.send(state, from, &reply));
        state.leader_links.receive(now, from, message);
        let mut actions = state.witness_links.receive(now, &self.me, from, message);
        actions.extend(state.heard_resignation.receive(now, from, message, &state.situation));
        self.perform(state, now, actions, work);
    }

    fn ask_server(&self, state: &State, epoch: Epoch) -> BoxFuture<'static, Outcome> {
        let (host, server) = (Arc::clone(&self.host), state.leader_server.clone());
        let ask = async move {
            let has_answered = match server.filter(|(name, _)| *name == epoch.leader) {
                Some((name, address)) => host.server_answers(&name, address).await,
                None => false,
            };
            Outcome::Asked(epoch, has_answered)
        };
        ask.boxed()
    }

    fn ask_dcs(&self, action: Action, now: u64) -> BoxFuture<'static, Outcome> {
        let (dcs, me) = (Arc::clone(&self.dcs), self.me.clone());
        let failed = if action == Action::Renumber { Outcome::Renumbered(None) } else { Outcome::Nothing };
        let request = async move {
            let epochs = dcs.epochs()?;
            if let Action::Delete(version) = action {
                let _ = dcs.release_dead_leader(version).await;
            }
            let key = epochs.read_leader().await.ok()?;
            if action != Action::Renumber {
                return Some(Outcome::Read(now, key.map(|key| key.version)));
            }
            let seen = key.filter(|key| key.name == me)?.version;
            Some(Outcome::Renumbered(epochs.renumber_leader(seen).await.ok()?))
        };
        let task = spawn::task_on(&self.helpers, async move { timeout(DCS_LIMIT, request).await.ok().flatten() });
        async move { task.await.ok().flatten().unwrap_or(failed) }.boxed()
    }

    fn take(&self, outcome: Outcome) {
        let state = &mut *self.state.lock();
        let now = self.begin(state);
        match outcome {
            Outcome::Renumbered(version) => {
                state.leader.renumbered(now, &state.situation, version);
                self.publish(state, now);
            }
            Outcome::Read(sent_ms, key) => {
                let was_fenced = state.witness.fence().is_some();
                state.witness.read(now, sent_ms, key);
                // The watch of the loop may be on the lost host.
                if key != state.situation.key || was_fenced != state.witness.fence().is_some() {
                    self.shared.wake_loop();
                }
            }
            Outcome::Stored(fence, true) => state.stored = (fence, false),
            Outcome::Stored(_, false) => state.stored.1 = false,
            Outcome::Asked(epoch, has_answered) => {
                if state.witness.server_asked(now, &epoch, has_answered) {
                    warn!(
                        "the leader {} sends no heartbeats, but its PostgreSQL answers: the lease decides",
                        epoch.leader
                    );
                }
            }
            Outcome::Nothing => {}
        }
    }

    /// Passes the bond on to the guard and the DCS, and a change of it to the log and the loop.
    fn publish(&self, state: &mut State, now: u64) {
        let before = self.lease().freeze_deadline();
        let deadline = state.leader.bond().map(|Bond { version, proof_ms }| {
            let sent = state.instants.iter().find(|(ms, _)| Some(*ms) == proof_ms).map(|(_, sent)| *sent);
            let left = Duration::from_millis(FREEZE_MS);
            let past = FreezeDeadline { epoch: version, at: self.began, since_boot: Duration::ZERO };
            // An answer to an older heartbeat than those that are remembered changes nothing.
            let unchanged = before.filter(|it| it.epoch == version && proof_ms.is_some()).unwrap_or(past);
            sent.map_or(unchanged, |sent| FreezeDeadline {
                at: sent.at() + left,
                since_boot: sent.since_boot() + left,
                ..past
            })
        });
        if let Some(epochs) = self.dcs.epochs().filter(|_| deadline.is_some()) {
            epochs.leave_key_absent(true);
        }
        self.lease().set_freeze_deadline(deadline);
        if state.situation.leads && !self.lease().is_frozen() {
            state.served_ms = deadline.map(|_| now);
        }
        let is_replication_cut = self.shared.read(|it| it.commits.is_replication_cut);
        let link_fault = state.leader_links.fault(now, is_replication_cut).filter(|_| state.situation.leads);
        if std::mem::replace(&mut state.link_fault, link_fault).is_none() && link_fault.is_some() {
            self.shared.wake_loop();
        }
        let is_on = state.situation.leads && self.shared.read(|it| it.settings.wants_witnesses());
        let report =
            is_on.then(|| state.leader.obstacle(now, &state.situation).unwrap_or_else(|| WITNESSED.to_owned()));
        if report != state.report {
            let is_witnessed = |report: &Option<String>| report.as_deref() == Some(WITNESSED);
            match (is_witnessed(&report), is_witnessed(&state.report), &report) {
                (true, false, _) => info!("fast failover is on"),
                (false, true, Some(why)) => info!("fast failover is off: {why}"),
                (false, true, None) => info!("fast failover is off"),
                (true, true, _) | (false, false, _) => {}
            }
            state.report = report;
            self.shared.wake_loop();
        }
    }
}

/// What the loop does with the witnesses.
impl Witnesses {
    /// Takes over what a cycle has observed.
    pub(crate) fn observe(&self, seen: &Observation) {
        let mut state = self.state.lock();
        state.is_used |= seen.settings.wants_witnesses();
        if !state.is_used {
            return;
        }
        let missing = self.dcs.epochs().map_or(Some("this kind of DCS does not support it"), |_| self.host.missing());
        state.situation.observe(seen, missing, &self.host.surroundings());
        if let Some(view) = seen.view() {
            let State { urls, situation, leader_server, .. } = &mut *state;
            // A leader whose keys have vanished asks for a veto, which must reach it.
            let has_led = |name: &MemberName| leader_server.as_ref().is_some_and(|(leader, _)| leader == name);
            urls.retain(|name, _| situation.others.contains(name) || view.has_lock(name) || has_led(name));
            urls.extend(view.members.iter().filter_map(|it| Some((it.name.clone(), it.api_url()?.to_owned()))));
            let server = view.leader_member().and_then(|it| Some((it.name.clone(), it.address()?)));
            state.leader_server = server.or(state.leader_server.take());
        }
        // The agent may end before the next heartbeat.
        if seen.is_leaving
            && let Some((leader, veto)) = state.witness.leave()
        {
            self.send(&state, &leader, &veto);
        }
        self.changed.notify_one();
    }

    /// See [`pgherd_cluster::MemberReport::fast_failover`].
    pub(crate) fn report(&self) -> Option<String> {
        self.state.lock().report.clone()
    }

    /// See [`Observation::served_ago_ms`]; `None` while the server still serves.
    pub(crate) fn served_ago_ms(&self) -> Option<u64> {
        let served_ms = self.state.lock().served_ms.filter(|_| !self.lease().leads() || self.lease().is_frozen())?;
        Some(self.now_ms().saturating_sub(served_ms))
    }

    /// The epoch whose leader this member must not follow.
    pub(crate) fn fence(&self) -> Option<Epoch> {
        self.state.lock().witness.fence().cloned()
    }

    /// Returns when this member has given up this leader.
    pub(crate) async fn until_given_up(&self, leader: &MemberName) {
        loop {
            let given_up = self.given_up.notified();
            if self.fence().is_some_and(|epoch| epoch.leader == *leader) {
                return;
            }
            given_up.await;
        }
    }

    /// Whether a promise waits until the server has no upstream.
    pub(crate) fn is_detaching(&self) -> bool {
        self.state.lock().witness.is_detaching()
    }

    /// The server receives nothing from the leader of this epoch any more.
    pub(crate) fn detached(&self, epoch: Epoch) {
        self.state.lock().detached = Some(epoch);
        self.changed.notify_one();
    }

    /// The leader that this member has just given up, or that has just resigned.
    pub(crate) fn deposed(&self) -> Option<MemberName> {
        let (state, now) = (self.state.lock(), self.now_ms());
        state.witness.deposed(now).cloned().or_else(|| Some(state.heard_resignation.recent(now)?.0))
    }

    /// See [`Observation::handover`].
    pub(crate) fn handover(&self) -> Handover {
        let state = self.state.lock();
        Handover {
            link_fault: state.link_fault,
            resigned_key: state.resignation.map(|it| it.version),
            resignation: state.heard_resignation.recent(self.now_ms()),
        }
    }

    /// Gives up the latest known version of the own leader key, and returns it. [`Self::announce_resignation`] follows.
    pub(crate) fn resign(&self, cause: Cause) -> Option<Version> {
        let mut state = self.state.lock();
        let known = state.situation.key.into_iter().chain(state.leader.bond().map(|bond| bond.version));
        let version = known.max_by_key(|version| version.number()).filter(|_| self.lease().leads())?;
        state.resignation = Some(Resignation::new(version, cause));
        Some(version)
    }

    /// The server has stopped since the resignation of this version.
    pub(crate) fn announce_resignation(&self, version: Version) {
        if let Some(resignation) = self.state.lock().resignation.as_mut().filter(|it| it.version == version) {
            info!("the witnesses are asked to delete the leader key");
            resignation.server_stopped(self.now_ms());
        }
        self.changed.notify_one();
    }

    /// This member has created a leader key, to which no resignation applies.
    pub(crate) fn key_acquired(&self) {
        self.state.lock().resignation = None;
    }

    /// Waits until commits may wait for every member. `false`: one of them is no witness of a bound leader.
    pub(crate) async fn cover_all(&self) -> bool {
        self.until(COVER_LIMIT, |state| state.leader.covers(&state.situation.others)).await
    }

    /// The key of this leader is absent, perhaps not because of its witnesses: etcd may end all leases when a server
    /// resumes after more than `ttl`. A veto proves that, and the leader then races for the key with a running server.
    pub(crate) async fn ask_for_veto(&self) {
        self.state.lock().leader.key_lost(self.now_ms());
        self.changed.notify_one();
        self.until(VETO_LIMIT, |state| state.leader.bond().is_none()).await;
    }

    async fn until(&self, limit: Duration, condition: impl Fn(&State) -> bool) -> bool {
        let met = async {
            while !condition(&self.state.lock()) {
                sleep(POLL).await;
            }
        };
        timeout(limit, met).await.is_ok()
    }

    /// A renewal was refused, so the key was lost after the last snapshot. Returns whether no other member has it, and
    /// a veto has ended the bond. The leader may then create the key again, like one without witnesses.
    pub(crate) async fn is_freed_by_veto(&self, me: &MemberName) -> bool {
        let is_bound = || self.state.lock().leader.bond().is_some();
        let Some(epochs) = self.dcs.epochs().filter(|_| is_bound()) else { return false };
        let found = tokio::time::timeout(VETO_LIMIT, epochs.read_leader()).await;
        // On Kubernetes, the record of a deleted object counts until it expires.
        if !matches!(found, Ok(Ok(key)) if key.as_ref().is_none_or(|key| key.name == *me)) {
            return false;
        }
        self.ask_for_veto().await;
        !is_bound() && self.lease().leads()
    }

    /// Keeps a renewal from creating a key that the witnesses of this agent or of the previous one may have deleted.
    pub(crate) fn prepare_renewal(&self, has_led: bool) {
        let state = self.state.lock();
        let may_be_deposed =
            state.leader.bond().is_some() || state.resignation.is_some() || (state.is_used && !has_led);
        self.dcs.epochs().into_iter().for_each(|epochs| epochs.leave_key_absent(may_be_deposed));
    }

    /// Kills the server of a leader that has lost its key while it was bound. `is_key_lost`: the DCS has just shown
    /// that; then a frozen server was bound by the previous agent. Returns whether the server was killed.
    pub(crate) async fn kill_deposed(&self, is_key_lost: bool) -> bool {
        let is_bound = self.state.lock().leader.bond().is_some();
        let may_be_frozen = is_key_lost
            && self.shared.read(|state| state.settings.wants_witnesses() && !state.instance.is_recovery_configured);
        if self.lease().leads() || !(is_bound || (may_be_frozen && self.host.is_server_frozen().await)) {
            return false;
        }
        let why = if is_key_lost { "has lost the leader key" } else { "has not renewed the leader lease in time" };
        warn!("this member {why} while it had witnesses: PostgreSQL is killed");
        self.host.kill_server().await;
        self.end_bond();
        true
    }

    /// Kills the server if it is frozen, and ends the lease: the witnesses may have deleted the key. Returns whether it
    /// was killed.
    pub(crate) async fn kill_frozen(&self) -> bool {
        let is_due = self.lease().freeze_deadline().is_some_and(|deadline| Instant::now() >= deadline.at);
        if !(is_due && self.host.is_server_frozen().await) {
            return false;
        }
        warn!("PostgreSQL is killed: it has to stop, and is frozen because neither a witness nor the DCS answers");
        self.lease().lost();
        self.host.kill_server().await;
        self.end_bond();
        true
    }

    /// Ends the bond of a leader whose server accepts no writes any more. The witnesses can still delete that version
    /// of the key, so it counts as resigned.
    pub(crate) fn end_bond(&self) {
        let mut state = self.state.lock();
        let is_later = |version: &Version| state.resignation.is_none_or(|it| it.version.number() < version.number());
        if let Some(version) = state.leader.bond().map(|bond| bond.version).filter(is_later) {
            state.resignation = Some(Resignation::new(version, Cause::Unknown));
        }
        state.leader.end();
        (state.lateness, state.due_ms) = Default::default();
        self.lease().set_freeze_deadline(None);
    }
}

/// Stores a fence. After a failure, the next attempt waits.
async fn store(host: Arc<dyn WitnessHost>, fence: Option<Epoch>) -> Outcome {
    let is_stored = host.store_fence(fence.clone()).await;
    if !is_stored {
        sleep(DCS_LIMIT).await;
    }
    Outcome::Stored(fence, is_stored)
}
