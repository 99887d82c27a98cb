//! Commits that wait: the faults of standbys that cause it, and the invariants that commits wait no longer than the
//! mode demands, and never in silence.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;

use crate::servers::SimState;
use crate::simulation::Simulation;

/// A leader that can act ends a wait within this time, if the mode allows it. It may try several standbys in turn.
const WAIT_LIMIT: Duration = Duration::from_secs(20);

/// It reports a wait within this time.
const REPORT_LIMIT: Duration = Duration::from_secs(8);

/// It no longer counts a namesake after this time. Rows that only the namesake has confirmed before may be lost.
const NAMESAKE_LIMIT: Duration = Duration::from_secs(6);

/// The `synchronous_commit` of the clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CommitLevel {
    #[default]
    On,
    RemoteWrite,
    RemoteApply,
    /// The server's setting is `on`, and the sessions set `remote_apply`.
    SessionsApply,
}

impl CommitLevel {
    pub(crate) fn of_server(self) -> &'static str {
        match self {
            Self::On | Self::SessionsApply => "on",
            Self::RemoteWrite => "remote_write",
            Self::RemoteApply => "remote_apply",
        }
    }
}

/// Why a standby does not replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Delay {
    /// It has a `recovery_min_apply_delay`, which its agent publishes.
    Published,
    /// Its replay is paused or conflicts with a query, or Patroni runs it.
    Hidden,
}

/// See [`crate::events::Standby`]. Vectors are indexed by member.
#[derive(Debug)]
pub(crate) struct StandbyFaults {
    /// The incarnation of the server whose WAL receiver hangs.
    pub(crate) hangs: Vec<Option<u64>>,
    pub(crate) delays: Vec<Option<Delay>>,
    pub(crate) namesake: Option<usize>,
    /// The leader has had the time to notice the namesake: from now on, the rows that it confirms are checked.
    pub(crate) is_namesake_known: bool,
    pub(crate) level: CommitLevel,
}

impl StandbyFaults {
    pub(crate) fn new(members: usize) -> Self {
        let (hangs, delays) = (vec![None; members], vec![None; members]);
        Self { hangs, delays, namesake: None, is_namesake_known: false, level: CommitLevel::On }
    }

    pub(crate) fn recover(&mut self) {
        *self = Self { level: self.level, ..Self::new(self.hangs.len()) };
    }

    /// Whether commits would wait for a replay that does not happen.
    pub(crate) fn withholds_replay(&self, member: usize) -> bool {
        self.delays[member].is_some() && matches!(self.level, CommitLevel::RemoteApply | CommitLevel::SessionsApply)
    }
}

impl SimState {
    pub(crate) fn receiver_hangs(&self, member: usize) -> bool {
        self.standbys.hangs[member] == Some(self.servers[member].incarnation)
    }
}

/// Since when the conditions of the invariants have held.
#[derive(Debug, Default)]
pub(crate) struct CommitChecks {
    can_act: Option<Instant>,
    may_end_wait: Option<Instant>,
    sees_namesake: Option<Instant>,
    report_checked: Option<Instant>,
}

/// For how long a condition has held, but not from before `earliest`.
fn held_for(since: &mut Option<Instant>, holds: bool, earliest: Instant) -> Duration {
    *since = holds.then(|| since.unwrap_or_else(Instant::now));
    since.map_or(Duration::ZERO, |since| since.max(earliest).elapsed())
}

impl Simulation {
    /// Checks both invariants. Each event gives the leader its time anew.
    pub(crate) fn check_commits(&mut self) {
        let is_quiet = |state: &SimState| state.pending_commits.is_empty() && state.standbys.namesake.is_none();
        let is_quiet = is_quiet(&self.servers.state());
        let leader = if is_quiet { None } else { self.leader().filter(|leader| self.can_act(*leader)) };
        let Some(leader) = leader else {
            self.servers.state().standbys.is_namesake_known = false;
            self.commit_checks = CommitChecks::default();
            return;
        };
        let is_strict = self.config.get("synchronous_mode_strict") == Some(&json!(true))
            && self.config.get("synchronous_mode").is_some_and(|mode| *mode != json!(false));
        let may_end_wait = !is_strict || (0..self.len()).any(|member| self.can_confirm(member, leader));
        let (name, mut state) = (self.name(leader), self.servers.state());
        let checks = &mut self.commit_checks;
        let is_beside_member = state.standbys.namesake.is_some_and(|member| {
            state.servers[member].is_streaming() && state.servers[member].receiver.is_some_and(|it| it.from == leader)
        });
        let seen_for = held_for(&mut checks.sees_namesake, is_beside_member, self.last_event);
        state.standbys.is_namesake_known = is_beside_member
            && (seen_for > NAMESAKE_LIMIT || (state.standbys.is_namesake_known && checks.can_act.is_some()));
        let oldest = state.pending_commits.iter().find(|commit| commit.member == leader);
        let earliest = oldest.map_or_else(Instant::now, |commit| commit.at).max(self.last_event);
        if held_for(&mut checks.may_end_wait, may_end_wait, earliest) > WAIT_LIMIT {
            state.report_violation(format!("commits on {name} wait longer than the mode demands"));
        }
        drop(state);
        let is_due = checks.report_checked.is_none_or(|at| at.elapsed() >= Duration::from_secs(1));
        if held_for(&mut checks.can_act, true, earliest) > REPORT_LIMIT && is_due {
            checks.report_checked = Some(Instant::now());
            if self.shared_state(leader).is_some_and(|shared| shared.state().commits.wait.is_none()) {
                self.servers.state().report_violation(format!("commits on {name} wait in silence"));
            }
        }
    }

    /// Whether this leader's server accepts writes, and nothing hinders its agent.
    fn can_act(&self, leader: usize) -> bool {
        let is_agent_well = self.is_in_touch(leader) && !self.is_standby_cluster();
        let state = self.servers.state();
        let is_network_well = state.delay_ms <= 50 && state.loss_percent == 0 && state.lag_percent <= 20;
        let is_host_well = !state.disk_hangs[leader] && !state.defects[leader].new_connections_fail;
        let server = &state.servers[leader];
        is_agent_well && is_network_well && is_host_well && server.is_writable() && server.operation.is_none()
    }

    /// Whether the member's agent runs, and reaches the DCS.
    fn is_in_touch(&self, member: usize) -> bool {
        let is_awake = self.members[member].is_awake();
        let state = self.servers.state();
        let is_dcs_well = !state.is_dcs_stopped && !state.dcs_hangs_after_renewal[member];
        is_awake && is_dcs_well && state.can_connect(member, self.len()) && state.pending_kills[member].is_none()
    }

    /// Whether a member may be synchronous, and would confirm the leader's commits.
    fn can_confirm(&self, member: usize, leader: usize) -> bool {
        let is_in_touch = self.is_in_touch(member);
        let state = self.servers.state();
        let (server, tags) = (&state.servers[member], &state.tags[member]);
        let streams = server.is_streaming() && server.receiver.is_some_and(|receiver| receiver.from == leader);
        let is_stuck = server.is_frozen
            || state.receiver_hangs(member)
            || state.receives_no_wal[member]
            || state.disk_hangs[member]
            || state.defects[member].disk_is_full
            || state.standbys.withholds_replay(member);
        let counts = !tags.nosync() && tags.replicatefrom().is_none() && state.standbys.namesake != Some(member);
        is_in_touch && streams && counts && !is_stuck && state.can_connect(member, leader)
    }
}
