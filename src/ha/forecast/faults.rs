//! The consequences of each fault of the leader: the next leader, the time without writes, and the lost WAL.

use std::sync::Arc;
use std::time::Duration;

use crate::context::Context;
use crate::election::failover_possible;
use crate::handover::{Estimate, replay_ms};
use crate::observation::NodeConfig;
use crate::witness::PROMISE_MS;
use pgherd_cluster::addresses::neighbours;
use pgherd_cluster::{ClusterView, InstanceState, Lsn, Member, MemberName, MemberReport, WITNESSED};
use pgherd_config::Dynamic;

use super::{ForecastInput, lacking};

/// Failures of a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Its PostgreSQL server ends, and the agent continues.
    Server,
    /// Its agent ends or hangs, and PostgreSQL continues.
    Agent,
    /// The host is lost or disconnected.
    Host,
}

impl Fault {
    /// All faults.
    pub const ALL: [Self; 3] = [Self::Server, Self::Agent, Self::Host];

    /// The name in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
            Self::Host => "host",
        }
    }
}

/// What prevents a second primary when the leader's agent has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fencing {
    /// The guard stops the server before the lease expires, and releases the leader key.
    Guard,
    /// Nothing: the server continues while another member is promoted.
    None,
}

/// How long the cluster does not accept writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outage {
    /// Minimum.
    pub min: Duration,
    /// Maximum.
    pub max: Duration,
}

/// What happens after a fault of the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultForecast {
    /// The fault.
    pub fault: Fault,
    /// The leader afterwards. Several members: the first one of them to reach the DCS. Empty: there is none.
    pub leader: Vec<MemberName>,
    /// How long the cluster does not accept writes; `None`: until an operator acts.
    pub outage: Option<Outage>,
    /// The acknowledged WAL that only the old leader has now, and that would be lost, in bytes; `None` if unknown.
    pub lost_bytes: Option<u64>,
    /// For a fault of the server: how the leader chooses. `None`: it has not published that.
    pub crash: Option<Crash>,
}

/// The choice between crash recovery and a failover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Crash {
    /// The WAL that crash recovery would replay.
    pub recovery_bytes: u64,
    /// Why the leader restarts its server however long that takes.
    pub obstacle: Option<String>,
    /// The server has crashed so often that the leader does not restart it again.
    pub has_crashed_often: bool,
    /// The backlog of the standby that takes over. `None`: none does.
    pub backlog_bytes: Option<u64>,
}

/// From a free leader key to the first write on the new leader, as measured by `make bench`.
const ELECTION: Duration = Duration::from_millis(600);

/// The additional time that the guard needs to stop the server and release the key.
const GUARD_STOP: Duration = Duration::from_secs(1);

/// Like [`ELECTION`], if Patroni runs the leader or its successor.
const PATRONI_ELECTION: Duration = Duration::from_millis(1_700);

/// How long the candidates wait for an answer of the lost host: it does not even refuse the connection. Both programs
/// have this limit.
const SILENT_HOST: Duration = Duration::from_secs(2);

/// The additional time that a leader needs if it starts its crashed server read-only first, and then promotes it.
const READ_ONLY_START: Duration = Duration::from_millis(1_500);

impl Outage {
    /// The expected outage after this fault, without any WAL to replay. `is_ours`: pgherd runs the leader.
    pub fn after(fault: Fault, settings: &Dynamic, is_ours: bool, fencing: Fencing) -> Self {
        let election = if is_ours { ELECTION } else { PATRONI_ELECTION };
        match (fault, fencing) {
            (Fault::Server, _) if is_ours => Self { min: election, max: election },
            // Patroni checks its server once per cycle.
            (Fault::Server, _) => Self { min: election, max: settings.loop_wait + election },
            (Fault::Agent, Fencing::Guard) => Self { min: election, max: election + GUARD_STOP },
            (Fault::Agent, Fencing::None) => Self { min: Duration::ZERO, max: Duration::ZERO },
            // The leader renews its lease once per cycle.
            (Fault::Host, _) => {
                let lease = Self { min: settings.ttl.saturating_sub(settings.loop_wait), max: settings.ttl };
                lease.plus(SILENT_HOST + election)
            }
        }
    }

    /// The mean of minimum and maximum.
    pub fn expected(self) -> Duration {
        (self.min + self.max) / 2
    }

    /// Whether writes are not interrupted.
    pub fn is_zero(self) -> bool {
        self.max.is_zero()
    }

    fn plus(self, time: Duration) -> Self {
        Self { min: self.min + time, max: self.max + time }
    }
}

/// Whether a guard would stop the member's PostgreSQL if its agent ended. `None`: not known, because the member runs
/// Patroni.
pub fn is_guarded(member: &Member) -> Option<bool> {
    member.runs_pgherd().then(|| !MemberReport::of(&member.data).is_guard_missing)
}

impl ForecastInput<'_> {
    /// The consequences of each fault; empty if there is no leader. `position`: the end of the leader's WAL. `next`:
    /// the first group of the [succession](Self::succession).
    pub fn faults(&self, position: Lsn, next: &[MemberName]) -> Vec<FaultForecast> {
        let Some(leader) = self.view.leader_name() else { return Vec::new() };
        let elsewhere = self.successors_elsewhere().filter(|_| !next.is_empty());
        let next = |fault| elsewhere.as_deref().filter(|_| fault == Fault::Host).unwrap_or(next);
        Fault::ALL.map(|fault| self.fault(fault, leader, position, next(fault))).into()
    }

    /// The members that race after the loss of the leader's machine. `None`: no other member runs on that machine.
    pub fn successors_elsewhere(&self) -> Option<Vec<MemberName>> {
        let leader = self.view.leader_name()?;
        let lost = Some(neighbours(&self.view.members, leader)).filter(|lost| !lost.is_empty())?;
        let turns = self.succession(&lost.into_iter().chain([leader.clone()]).collect());
        Some(turns.into_iter().next().unwrap_or_default())
    }

    fn fault(&self, fault: Fault, leader: &MemberName, position: Lsn, next: &[MemberName]) -> FaultForecast {
        let member = self.view.member(leader);
        // In maintenance mode nothing stops a server whose agent has ended.
        let has_guard = member.and_then(is_guarded) == Some(true) && !self.settings.pause;
        let fencing = if has_guard { Fencing::Guard } else { Fencing::None };
        let is_witnessed =
            member.is_some_and(|it| MemberReport::of(&it.data).fast_failover.as_deref() == Some(WITNESSED));
        let outage = match fault {
            // A witness may be lost with the leader.
            Fault::Host if is_witnessed && neighbours(&self.view.members, leader).is_empty() => {
                Outage { min: Duration::ZERO, max: 2 * ELECTION }.plus(Duration::from_millis(PROMISE_MS))
            }
            Fault::Server | Fault::Agent | Fault::Host => {
                Outage::after(fault, self.settings, member.is_some_and(Member::runs_pgherd), fencing)
            }
        };
        let crash = self.crash(leader, position).filter(|_| fault == Fault::Server);
        let backlog_bytes = crash.as_ref().and_then(|crash| crash.backlog_bytes);
        let fails_over = || backlog_bytes.is_some() || self.fails_over_after_crash(leader);
        let replay = |bytes: Option<u64>| Duration::from_millis(replay_ms(bytes.unwrap_or(0)));
        let stays = match fault {
            Fault::Server => !self.settings.pause && (next.is_empty() || !fails_over()),
            Fault::Agent => !has_guard && next.is_empty(),
            Fault::Host => false,
        };
        if stays {
            // The leader has first checked whether another member could take over.
            let is_slow = fault == Fault::Server && self.settings.primary_start_timeout.is_zero();
            let outage = Outage { max: outage.max + if is_slow { READ_ONLY_START } else { Duration::ZERO }, ..outage };
            let outage = Some(outage.plus(replay(crash.as_ref().map(|crash| crash.recovery_bytes))));
            return FaultForecast { fault, leader: vec![leader.clone()], outage, lost_bytes: Some(0), crash };
        }
        let outage = if outage.is_zero() { outage } else { outage.plus(self.race_backoff() + replay(backlog_bytes)) };
        // Without a guard, the old leader continues to acknowledge commits, so the lost WAL is not known in advance.
        let is_unknown = fault == Fault::Agent && !has_guard && !self.is_protected();
        FaultForecast {
            fault,
            leader: next.to_vec(),
            outage: (!next.is_empty()).then_some(outage),
            lost_bytes: self.lost_bytes(position, next).filter(|_| !is_unknown),
            crash,
        }
    }

    /// Whether the leader leaves the key to others after a crash of its server, instead of starting the server again.
    /// The leader checks the same when it happens.
    fn fails_over_after_crash(&self, leader: &MemberName) -> bool {
        if !self.settings.primary_start_timeout.is_zero() {
            return false;
        }
        self.as_leader(leader, |cx| failover_possible(cx, None, false)) == Some(true)
    }

    /// The leader's own choice after a crash, with the facts that it has published.
    fn crash(&self, leader: &MemberName, position: Lsn) -> Option<Crash> {
        let facts = MemberReport::of(&self.view.member(leader)?.data).after_crash?;
        let estimate = self.as_leader(leader, |cx| Estimate::by_answers(cx, &facts))?;
        let estimate =
            Estimate { recovery_bytes: estimate.recovery_bytes.max(facts.recovery_bytes_at(position)), ..estimate };
        let is_faster = facts.obstacle.is_none() && estimate.is_failover_sooner(0);
        let failover = estimate.failover.filter(|_| is_faster || facts.has_crashed_often);
        Some(Crash {
            has_crashed_often: facts.has_crashed_often,
            recovery_bytes: estimate.recovery_bytes,
            obstacle: facts.obstacle,
            backlog_bytes: failover.map(|(backlog_bytes, _)| backlog_bytes),
        })
    }

    /// Runs a part of the rules as the leader would, with the members' answers.
    fn as_leader<T>(&self, leader: &MemberName, rule: impl FnOnce(&mut Context<'_>) -> T) -> T {
        let view = Arc::new(ClusterView { failover: None, ..self.view.clone() });
        let node = NodeConfig { name: leader.clone(), ..NodeConfig::default() };
        let seen = self.observation(node, InstanceState::default(), &view, self.answers);
        rule(&mut Context::new(&seen, &self.memory(&seen)))
    }

    /// How long the candidates give the old leader time to return. They look again after one cycle.
    fn race_backoff(&self) -> Duration {
        if self.settings.is_standby_cluster() {
            Duration::ZERO
        } else {
            self.settings.primary_race_backoff.min(self.settings.loop_wait)
        }
    }

    /// Whether the next leader has every acknowledged commit: `/sync` names those that do.
    fn is_protected(&self) -> bool {
        self.settings.is_standby_cluster() || (self.settings.is_synchronous() && !self.view.sync.is_empty())
    }

    /// If several members may win, assumes the one that lacks the most WAL.
    fn lost_bytes(&self, position: Lsn, next: &[MemberName]) -> Option<u64> {
        if self.is_protected() {
            return Some(0);
        }
        let lacks = next.iter().map(|name| lacking(position, self.kept_answer(name).as_ref()));
        lacks.collect::<Option<Vec<u64>>>()?.into_iter().max()
    }
}
