//! The servers of a simulation, the network between them, and the invariants that must hold after every tick.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pgherd::cluster::{MemberName, Tags};
use pgherd::dcs::memory::MemoryStore;
use pgherd::ha::witness::Message;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::Instant;

use crate::archive::WalArchive;
use crate::children::Children;
use crate::commits::StandbyFaults;
use crate::dcs::DcsServer;
use crate::server::{HalfOpen, Phase, Server};
use crate::simulation::ClusterSetup;
use crate::two_sites::FarSite;
use crate::witnesses::WitnessFault;
use pgherd_testing::rng::SeededRng;

mod replication;

pub(crate) const LEADER: &str = "/service/sim/leader";

/// A walsender and a WAL receiver close their connection after this time without a message.
const STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// `wal_receiver_timeout` of a WAL receiver whose connection is half-open, and `wal_sender_timeout` for one that hangs.
const RECEIVER_TIMEOUT: Duration = Duration::from_secs(60);

/// After a suspended machine resumes, its guard acts within this time.
const GUARD_DELAY: Duration = Duration::from_millis(200);

/// The local configuration of a member, and the properties of its machine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct MemberSetup {
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) tags: Tags,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) site: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) machine: Option<String>,
    /// Like Patroni, the member announces its stop only by `nosync`, and does not postpone it.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) stops_like_patroni: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) cannot_rewind: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) remove_on_divergence: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) remove_on_rewind_failure: bool,
    /// `pg_rewind` fails on this member, for instance because WAL is missing.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) rewind_fails: bool,
    /// How much faster the DCS's clock runs than the member's, in thousandths.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) clock_drift: i64,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// An agent, or its whole machine, that is to die between two steps of a decision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingKill {
    /// Number of major steps that the agent still executes.
    pub(crate) steps_before: usize,
    /// The machine loses power: the server dies as well.
    pub(crate) with_machine: bool,
    /// The agent starts again after this time.
    pub(crate) restart_after: Duration,
    /// The agent executes its last steps.
    pub(crate) has_begun: bool,
}

/// Defects of a server that can be started.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ServerDefects {
    /// The disk is full: the server crashes when it has to write WAL, and a standby receives no more WAL.
    pub(crate) disk_is_full: bool,
    /// The server has no memory for new connections. It serves the existing ones.
    pub(crate) new_connections_fail: bool,
    /// A promotion never completes, because `restore_command` hangs.
    pub(crate) promotion_hangs: bool,
    /// Number of promotions that crash the server.
    pub(crate) failing_promotions: u64,
}

/// A release of the leader key by a planned switchover. See [`SimState::record_handover`].
#[derive(Clone, Copy, Debug)]
struct Handover {
    at: Instant,
    /// The last row that the former leader acknowledged: its position in the WAL and its number.
    last: (usize, u64),
    is_upgraded: bool,
}

/// For this time after a switchover no member may be promoted without the rows of the former leader, even after
/// further faults. It is the shortest initial `ttl` of the random schedules.
const HANDOVER_CHECK: Duration = Duration::from_secs(20);

/// A row that a client has written and whose commit is not acknowledged yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingCommit {
    pub(crate) member: usize,
    pub(crate) at: Instant,
    /// [`Server::incarnation`] at the time of the write.
    incarnation: u64,
    /// Number of WAL records up to and including the row.
    position: usize,
    pub(crate) row: u64,
}

/// The state that changes during a simulation. Vectors are indexed by member unless stated otherwise.
#[derive(Debug)]
pub(crate) struct SimState {
    /// The members' servers. With a remote primary, an unused server in the DCS's position and the remote primary
    /// follow.
    pub(crate) servers: Vec<Server>,
    /// `cut[a][b]`: no message gets from a to b. The last index but one is the DCS, the last one is the remote primary.
    pub(crate) cut: Vec<Vec<bool>>,
    pub(crate) rng: SeededRng,
    pub(crate) log_lines: Vec<String>,
    pub(crate) violation: Option<String>,
    /// Percentage of ticks in which standbys receive no WAL.
    pub(crate) lag_percent: u64,
    /// Longest delay of a message, in milliseconds.
    pub(crate) delay_ms: u64,
    /// Percentage of messages to and from the DCS that get lost.
    pub(crate) loss_percent: u64,
    /// The DCS is stopped and refuses connections.
    pub(crate) is_dcs_stopped: bool,
    /// The DCS stops responding to a member as soon as the member has renewed its lease.
    pub(crate) dcs_hangs_after_renewal: Vec<bool>,
    /// The DCS server on each member's host.
    pub(crate) dcs_servers: Vec<DcsServer>,
    /// The data from before an upgrade that each member keeps.
    pub(crate) old_data: Vec<Option<Server>>,
    /// Number of starts that will fail, and how much longer a start takes.
    pub(crate) failing_starts: Vec<u64>,
    pub(crate) start_delay: Vec<Duration>,
    /// The upper limit of the random time that every start takes, in milliseconds.
    pub(crate) longest_start_ms: u64,
    pub(crate) defects: Vec<ServerDefects>,
    /// How much longer a stop takes.
    pub(crate) stop_delay: Vec<Duration>,
    /// A process of the server does not react: a fast stop never ends, an immediate stop does.
    pub(crate) stop_hangs: Vec<bool>,
    /// A standby receives no WAL although its connection looks alive and its agent responds.
    pub(crate) receives_no_wal: Vec<bool>,
    /// No packet of replication gets to or from this member. Its other connections work.
    pub(crate) is_replication_cut: Vec<bool>,
    /// Three datagrams of ten to and from this member are lost, and its commits wait for repeated packets.
    pub(crate) loses_packets: Vec<bool>,
    /// See [`ClusterSetup::recovery_bytes`].
    pub(crate) recovery_bytes: Option<u64>,
    pub(crate) standbys: StandbyFaults,
    /// The last commit that a server has acknowledged to clients: its position in the WAL and the row.
    last_acknowledged: Vec<Option<(usize, u64)>>,
    /// Set when a leader has released the key by a planned switchover: the next leader must have the rows that it
    /// acknowledged.
    last_handover: Option<Handover>,
    /// Number of `pre_promote` scripts that will fail.
    pub(crate) failing_pre_promotes: Vec<u64>,
    /// Percentage of promotions that take some seconds.
    pub(crate) slow_promotions_percent: u64,
    /// How long a comparison of timelines waits for a host that is cut off.
    pub(crate) connect_timeout: Duration,
    /// How long the checkpoint after a promotion keeps the checkpointer busy.
    pub(crate) checkpoint_time: Duration,
    /// The longest time until all processes of a server use a new `synchronous_standby_names`.
    pub(crate) longest_reload_ms: u64,
    /// Clients write nothing.
    pub(crate) are_clients_idle: bool,
    /// The current tags of the members, and since when the tag `nofailover` has been set.
    pub(crate) tags: Vec<Tags>,
    pub(crate) barred_since: Vec<Option<Instant>>,
    /// Agents that are to be killed between two steps of a decision.
    pub(crate) pending_kills: Vec<Option<PendingKill>>,
    /// The disk does not respond. Everything that needs it waits; a start waits before it creates a process.
    pub(crate) disk_hangs: Vec<bool>,
    /// The disk does not respond when a failsafe term is to be stored or deleted.
    pub(crate) keeps_failsafe_term: Vec<bool>,
    /// When a suspended machine resumed.
    pub(crate) resumed_at: Vec<Option<Instant>>,
    /// Members whose data an operator has allowed to remove, and when an operator last asked for a member's promotion.
    pub(crate) reinit_requested: Vec<bool>,
    pub(crate) manual_failover_at: Vec<Option<Instant>>,
    /// Since when every agent knows that maintenance mode is on.
    pub(crate) paused_since: Option<Instant>,
    /// Until this time, changes to servers are allowed in maintenance mode.
    pub(crate) changes_allowed_until: Option<Instant>,
    /// Child processes that work in the members' data directories.
    pub(crate) children: Children,
    /// Acknowledged rows that must never be lost, in ascending order.
    pub(crate) acknowledged: Vec<u64>,
    /// Rows that were written and are not acknowledged yet.
    pub(crate) pending_commits: Vec<PendingCommit>,
    pub(crate) acknowledged_count: u64,
    /// The servers share a WAL archive, so a promotion chooses a timeline number that no server has used. Without an
    /// archive or claims, two members that cannot reach each other may choose the same number.
    pub(crate) has_archive: bool,
    /// The DCS does not store the claims of timelines.
    pub(crate) drops_claims: bool,
    /// The files of that archive, in simulations with events for it.
    pub(crate) archive: Option<WalArchive>,
    /// Where the messages of witnesses for each member arrive.
    pub(crate) inboxes: Vec<Option<UnboundedSender<(MemberName, Message)>>>,
    pub(crate) witness_fault: Option<WitnessFault>,
    /// See [`ClusterSetup::may_forget`].
    may_forget: bool,
    /// Two sites share it.
    pub(crate) record_count: Arc<AtomicU64>,
    next_pid: i32,
}

pub(crate) struct Servers {
    pub(crate) names: Vec<MemberName>,
    pub(crate) setups: Vec<MemberSetup>,
    pub(crate) store: MemoryStore,
    pub(crate) notify: Vec<Arc<Notify>>,
    pub(crate) began: Instant,
    pub(crate) far: OnceLock<FarSite>,
    state: Mutex<SimState>,
}

impl Servers {
    pub(crate) fn new(names: &[&str], setup: &ClusterSetup, store: MemoryStore) -> Arc<Self> {
        let (n, setups) = (names.len(), setup.members.clone());
        let tags: Vec<Tags> = setups.iter().map(|setup| setup.tags.clone()).collect();
        let barred_since = tags.iter().map(|tags| tags.nofailover().then(Instant::now)).collect();
        let servers = Arc::new(Self {
            names: names.iter().map(|name| MemberName::from(*name)).collect(),
            setups,
            store,
            notify: (0..n).map(|_| Arc::new(Notify::new())).collect(),
            began: Instant::now(),
            far: OnceLock::new(),
            state: Mutex::new(SimState {
                servers: vec![Server::default(); n],
                cut: vec![vec![false; n + 2]; n + 2],
                rng: SeededRng::new(setup.seed),
                log_lines: Vec::new(),
                violation: None,
                lag_percent: 0,
                delay_ms: 2,
                loss_percent: 0,
                is_dcs_stopped: false,
                dcs_hangs_after_renewal: vec![false; n],
                dcs_servers: vec![DcsServer::default(); n],
                old_data: vec![None; n],
                failing_starts: vec![0; n],
                start_delay: vec![Duration::ZERO; n],
                longest_start_ms: 600,
                defects: vec![ServerDefects::default(); n],
                stop_delay: vec![Duration::ZERO; n],
                stop_hangs: vec![false; n],
                receives_no_wal: vec![false; n],
                is_replication_cut: vec![false; n],
                loses_packets: vec![false; n],
                recovery_bytes: setup.recovery_bytes,
                standbys: StandbyFaults::new(n),
                last_acknowledged: vec![None; n],
                last_handover: None,
                failing_pre_promotes: vec![0; n],
                slow_promotions_percent: 5,
                connect_timeout: Duration::ZERO,
                checkpoint_time: Duration::ZERO,
                longest_reload_ms: 1_800,
                are_clients_idle: false,
                tags,
                barred_since,
                pending_kills: vec![None; n],
                disk_hangs: vec![false; n],
                keeps_failsafe_term: vec![false; n],
                resumed_at: vec![None; n],
                reinit_requested: vec![false; n],
                manual_failover_at: vec![None; n],
                paused_since: None,
                changes_allowed_until: None,
                children: Children::new(n),
                acknowledged: Vec::new(),
                pending_commits: Vec::new(),
                acknowledged_count: 0,
                has_archive: !setup.lacks_archive,
                drops_claims: setup.drops_claims,
                archive: None,
                inboxes: vec![None; n],
                witness_fault: None,
                may_forget: setup.may_forget,
                record_count: Arc::default(),
                next_pid: 100,
            }),
        });
        if setup.has_remote {
            servers.add_remote();
        }
        servers
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, SimState> {
        self.state.lock()
    }

    pub(crate) fn index(&self, name: &str) -> Option<usize> {
        self.names.iter().position(|known| *known == *name)
    }

    /// Index of the remote primary that a standby cluster follows, if there is one.
    pub(crate) fn remote(&self) -> usize {
        self.names.len() + 1
    }

    /// Index of the server outside of this cluster that has this host.
    pub(crate) fn remote_at(&self, host: Option<&str>) -> usize {
        self.remote() + self.far.get().zip(host).and_then(|(far, host)| far.index(host)).unwrap_or(0)
    }

    pub(crate) fn leader(&self) -> Option<usize> {
        self.index(&self.store.get(LEADER)?)
    }

    pub(crate) fn log(&self, text: impl AsRef<str>) {
        self.state().log(self.began, text.as_ref());
    }

    /// Kills a server with SIGKILL, suspended or not.
    pub(crate) fn kill(&self, member: usize) {
        {
            let server = &mut self.state().servers[member];
            if !server.is_alive() {
                return;
            }
            server.crashed = server.is_up();
            server.end(false);
        }
        self.notify[member].notify_one();
    }

    /// A process of a running server is killed, and the postmaster starts all of them again.
    pub(crate) fn kill_backend(&self, member: usize) {
        let mut state = self.state();
        let ready = Instant::now() + Duration::from_millis(300) + state.recovery_time(member);
        if !state.servers[member].is_up()
            || state.servers[member].is_frozen
            || state.servers[member].promotes_at.is_some()
        {
            return;
        }
        let server = &mut state.servers[member];
        server.end(false);
        (server.phase, server.is_restarting_backends) = (Phase::Starting { ready, fails: false }, true);
        for receiver in state.servers.iter_mut().map(|standby| &mut standby.receiver) {
            receiver.take_if(|receiver| receiver.from == member);
        }
        self.notify[member].notify_one();
    }

    /// A standby crashes and lacks the beginning of a WAL record. Does nothing if the server is no standby.
    pub(crate) fn skip_segment(&self, member: usize) {
        let is_standby = {
            let server = &mut self.state().servers[member];
            let is_standby = server.is_streaming();
            server.lacks_segment |= is_standby;
            is_standby
        };
        if is_standby {
            self.kill(member);
        }
    }

    /// Removes the disk of a member. Acknowledged rows that no other server has are no longer checked.
    pub(crate) fn lose_disk(&self, member: usize) {
        self.kill(member);
        let mut state = self.state();
        let incarnation = state.servers[member].incarnation + 1;
        state.servers[member] = Server { incarnation, ..Server::default() };
        let SimState { servers, acknowledged, .. } = &mut *state;
        acknowledged.retain(|row| servers.iter().any(|server| server.wal.binary_search(row).is_ok()));
        drop(state);
        self.notify[member].notify_one();
    }

    /// Prepares a copy of a member's data without its last `records` records, to replace the data. Returns the removed
    /// records. From then on clients may lose any earlier row.
    pub(crate) fn prepare_restored_copy(&self, member: usize, records: usize) -> Vec<u64> {
        let mut state = self.state();
        let checkpoints = [state.next_record(), state.next_record()];
        let timelines = state.servers.iter().flat_map(|server| &server.history).map(|(timeline, _)| *timeline);
        let next = timelines.max().unwrap_or(0) + 1;
        let records = records.min(state.servers[member].wal.len() - 1);
        let copy = state.servers[member].restored(records, next, checkpoints);
        let kept = state.servers[member].wal.len() - records;
        let given_up = state.servers[member].wal[kept..].to_vec();
        state.servers[member].restored_copy = Some(Box::new(copy));
        state.acknowledged.clear();
        // An operator who restores a cluster accepts that the members lose everything after the recovery target.
        state.reinit_requested.fill(true);
        given_up
    }

    /// Changes the tags in a member's local configuration.
    pub(crate) fn set_tags(&self, member: usize, tags: Tags) {
        let mut state = self.state();
        let before = state.barred_since[member];
        state.barred_since[member] = tags.nofailover().then(|| before.unwrap_or_else(Instant::now));
        state.tags[member] = tags;
    }

    /// Advances all servers by one tick.
    pub(crate) fn tick(&self) {
        let leader = self.leader();
        let mut state = self.state();
        for member in 0..self.names.len() {
            if !state.servers[member].is_frozen && state.advance(member, self.began, &self.names[member], leader) {
                self.notify[member].notify_one();
            }
        }
        for member in 0..self.names.len() {
            state.replicate(member, self);
        }
        if let SimState { archive: Some(archive), servers, .. } = &mut *state {
            servers.iter().for_each(|server| archive.take_from(server));
        }
        state.tick_children(&self.names);
        state.check_invariants(self.began, &self.names);
    }

    /// Clients write one row to every server that accepts writes, and learn which earlier rows are committed.
    pub(crate) fn run_clients(&self, is_protected: bool) {
        let mut state = self.state();
        let writers = if state.are_clients_idle { 0 } else { self.names.len() };
        for member in 0..writers {
            if state.servers[member].is_writable() && state.defects[member].disk_is_full {
                state.log(self.began, &format!("{}: the server crashes, its disk is full", self.names[member]));
                state.servers[member].crashed = true;
                state.servers[member].end(false);
                self.notify[member].notify_one();
            } else if state.servers[member].is_writable() {
                let row = state.next_record();
                let server = &mut state.servers[member];
                server.wal.push(row);
                let (incarnation, position) = (server.incarnation, server.wal.len());
                state.pending_commits.push(PendingCommit { member, at: Instant::now(), incarnation, position, row });
            }
        }
        if !is_protected {
            state.acknowledged.clear();
        }
        state.acknowledge(&self.names, is_protected);
    }
}

impl SimState {
    pub(crate) fn log(&mut self, began: Instant, text: &str) {
        self.log_lines.push(format!("{:>8.2}s {text}", began.elapsed().as_secs_f64()));
    }

    /// Cancels the kills that have not begun. An agent that executes its last steps would otherwise never start again.
    pub(crate) fn cancel_pending_kills(&mut self) {
        for kill in &mut self.pending_kills {
            *kill = kill.take().filter(|kill| kill.has_begun);
        }
    }

    /// Records a violated invariant. Only the first one is kept.
    pub(crate) fn report_violation(&mut self, text: impl Into<String>) {
        self.violation.get_or_insert(text.into());
    }

    pub(crate) fn next_record(&mut self) -> u64 {
        self.record_count.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Makes the connection of a standby half-open: the other end is gone, and no packet reports it, because its server
    /// restarted while the network lost packets, or a firewall dropped the connection. Returns `false` if there was no
    /// connection.
    pub(crate) fn make_half_open(&mut self, member: usize, status: HalfOpen) -> bool {
        let receiver = self.servers[member].receiver.as_mut().filter(|receiver| receiver.half_open.is_none());
        receiver.map(|receiver| receiver.half_open = Some(status)).is_some()
    }

    /// Whether a connection can be made between two nodes.
    pub(crate) fn can_connect(&self, a: usize, b: usize) -> bool {
        !self.cut[a][b] && !self.cut[b][a]
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.paused_since.is_some() && self.changes_allowed_until.is_none_or(|until| Instant::now() > until)
    }

    /// Whether the machine resumed so recently that its guard has not acted yet.
    pub(crate) fn is_just_resumed(&self, member: usize) -> bool {
        self.resumed_at[member].is_some_and(|at| at.elapsed() < GUARD_DELAY)
    }

    /// The time that this server needs for its WAL after a crash.
    pub(crate) fn recovery_time(&self, member: usize) -> Duration {
        let bytes = self.recovery_bytes.filter(|_| !self.servers[member].has_standby_signal).unwrap_or(0);
        Duration::from_millis(bytes / 100_000)
    }

    /// Advances one server. Returns `true` if its agent has to be notified.
    fn advance(&mut self, member: usize, began: Instant, name: &MemberName, leader: Option<usize>) -> bool {
        let now = Instant::now();
        match self.servers[member].phase {
            Phase::Starting { ready, fails } if now >= ready => {
                let number = self.next_record();
                let disk_is_full = self.defects[member].disk_is_full;
                let server = &mut self.servers[member];
                if fails || (disk_is_full && !server.in_recovery) {
                    server.end(false);
                    server.start_failed = true;
                    self.log(began, &format!("{name}: the server does not start"));
                    return true;
                }
                (server.phase, server.is_restarting_backends) = (Phase::Up, false);
                if !server.in_recovery {
                    // PostgreSQL writes a checkpoint at the end of recovery.
                    server.wal.push(number);
                    server.checkpointed = true;
                    self.log(began, &format!("{name}: the server accepts writes again"));
                }
                return true;
            }
            Phase::Stopping { .. } if self.stop_hangs[member] => {}
            Phase::Stopping { shut, exit, is_shut } => {
                if !is_shut && now >= shut {
                    let number = self.next_record();
                    let server = &mut self.servers[member];
                    if !server.in_recovery {
                        server.wal.push(number);
                    }
                    server.phase = Phase::Stopping { shut, exit, is_shut: true };
                }
                let len = self.servers[member].wal.len();
                let waits = |other: &Server| other.receiver.is_some_and(|r| r.from == member && r.confirmed < len);
                let is_sent = now >= exit + Duration::from_secs(10) || !self.servers.iter().any(waits);
                if now >= exit && is_sent {
                    self.servers[member].end(true);
                    return true;
                }
            }
            Phase::Up if self.servers[member].promotes_at.is_some_and(|at| now >= at) => {
                if self.defects[member].promotion_hangs || self.replays_archive(member) {
                    return false;
                }
                let defects = &mut self.defects[member];
                if defects.disk_is_full || defects.failing_promotions > 0 {
                    defects.failing_promotions = defects.failing_promotions.saturating_sub(1);
                    self.servers[member].crashed = true;
                    self.servers[member].end(false);
                    self.log(began, &format!("{name}: the server crashes during its promotion"));
                    return true;
                }
                self.complete_promotion(member, began, name, leader);
                return true;
            }
            Phase::Down | Phase::Starting { .. } | Phase::Up => {}
        }
        false
    }

    /// Whether neither of two members has an upgrade that the other one lacks.
    pub(crate) fn have_same_data(&self, member: usize, other: usize) -> bool {
        self.servers[member].is_upgraded == self.servers[other].is_upgraded
    }

    fn complete_promotion(&mut self, member: usize, began: Instant, name: &MemberName, leader: Option<usize>) {
        let number = self.next_record();
        let archived = self
            .servers
            .iter()
            .filter(|server| !server.is_in_other_site)
            .map(Server::timeline)
            .chain(self.archive.as_ref().map(WalArchive::highest_timeline))
            .max()
            .filter(|_| self.has_archive);
        let server = &mut self.servers[member];
        // The task of a promotion ends the queries that hold it up.
        (server.promotes_at, server.archive_request, server.is_replay_held) = (None, None, false);
        let (next, lsn) =
            (archived.unwrap_or(server.timeline()).max(server.highest_reserved_timeline) + 1, server.lsn());
        self.archive.iter_mut().for_each(|archive| archive.note_promotion(server, next));
        server.promoted_on = Some(next);
        server.history.push((next, lsn));
        server.wal.push(number);
        server.in_recovery = false;
        server.has_standby_signal = false;
        server.lacks_segment = false;
        server.receiver = None;
        (server.upstream, server.follows_remote) = (None, false);
        server.checkpointed = false;
        server.checkpoint_until = Some(Instant::now() + self.checkpoint_time);
        self.last_acknowledged[member] = None;
        self.log(began, &format!("{name}: the server is a primary on timeline {next}"));
        if self.is_just_resumed(member) {
            // The guard will stop it within `GUARD_DELAY`.
            return;
        }
        // The DCS may have forgotten the key during the promotion. The others wait until the lease ends.
        let is_forgotten = self.may_forget && leader.is_none();
        if leader != Some(member) && !is_forgotten {
            self.report_violation(format!("{name} became a primary without the lock"));
        }
        if let Some(lost) = self.missing_rows(member) {
            self.report_violation(format!("acknowledged rows are lost: {name} leads without {lost}"));
        }
        if let Some(handover) = self.last_handover.take()
            && handover.at.elapsed() < HANDOVER_CHECK
            // A return to the old version gives the later rows up.
            && handover.is_upgraded == self.servers[member].is_upgraded
            && self.servers[member].wal.get(handover.last.0 - 1) != Some(&handover.last.1)
        {
            let row = handover.last.1;
            self.report_violation(format!(
                "a switchover loses rows: {name} leads without row {row} of the leader before it"
            ));
        }
    }

    /// Records that a leader releases the key. `is_safe`: by a planned switchover, which must not lose rows. `false`:
    /// for another reason, or the conditions of the last switchover have changed.
    pub(crate) fn record_handover(&mut self, from: usize, is_safe: bool) {
        self.last_handover = self.last_acknowledged[from].filter(|_| is_safe).map(|last| Handover {
            at: Instant::now(),
            last,
            is_upgraded: self.servers[from].is_upgraded,
        });
    }

    /// Describes the acknowledged rows that this server does not have. `None`: it has all of them.
    pub(crate) fn missing_rows(&self, member: usize) -> Option<String> {
        let mut here = self.servers[member].wal.iter().peekable();
        let mut lost = Vec::new();
        for row in &self.acknowledged {
            while here.next_if(|number| *number < row).is_some() {}
            if here.peek() != Some(&row) {
                lost.push(*row);
            }
        }
        (!lost.is_empty()).then(|| format!("{} rows from {} on", lost.len(), lost[0]))
    }

    /// Checks that at most one server accepts writes.
    fn check_invariants(&mut self, began: Instant, names: &[MemberName]) {
        let writable: Vec<usize> = (0..names.len()).filter(|i| self.servers[*i].is_writable()).collect();
        let active = writable.iter().filter(|member| !self.is_just_resumed(**member)).count();
        if active > 1 {
            let primaries: Vec<&str> = writable.iter().map(|member| names[*member].as_str()).collect();
            let text = format!("two primaries accept writes: {}", primaries.join(", "));
            self.log(began, &text);
            self.report_violation(text);
        }
    }
}

/// Whether `/sync` names a leader. From then on no acknowledged row may be lost. It is read in every tick, so the
/// result for the last text is cached.
#[derive(Debug, Default)]
pub(crate) struct SyncKey {
    text: String,
    has_leader: bool,
}

impl SyncKey {
    pub(crate) fn names_leader(&mut self, store: &MemoryStore) -> bool {
        let text = store.get("/service/sim/sync").unwrap_or_default();
        if self.text != text {
            self.has_leader = serde_json::from_str::<Value>(&text).is_ok_and(|value| value["leader"].is_string());
            self.text = text;
        }
        self.has_leader
    }
}
