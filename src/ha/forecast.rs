//! Forecasts the loss of the leader: who would take over, in which order, who could not and why, how long the cluster
//! would not accept writes, and how much WAL would be lost.
//!
//! The forecast uses the rules themselves: for each member it calls [`decide`] with an observation in which there is no
//! leader key, with the current positions of all members. It does not know what only the member's own agent knows: a
//! promise in failsafe mode, or a recent failure of its server.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pgherd_cluster::{
    ClusterView, DataDir, InstanceState, Lsn, Member, MemberName, Monitor, PeerAnswer, PostgresState, Role,
};
use pgherd_config::{Dynamic, SynchronousMode};

use super::context::Context;
use super::decide;
use super::decision::{Step, Verdict};
use super::election::{GOT_VOTE, failover_possible, kept_position};
use super::memory::{KnownCluster, Memory};
use super::observation::{Handover, NodeConfig, Observation, Snapshot, StepOutcomes, Watchdog};

mod faults;
mod requirements;

pub use faults::{Crash, Fault, FaultForecast, Fencing, Outage, is_guarded};
pub use requirements::Requirement;

/// The state of a cluster as it is visible from outside.
#[derive(Clone, Copy, Debug)]
pub struct ForecastInput<'a> {
    /// The DCS snapshot.
    pub view: &'a ClusterView,
    /// The dynamic configuration.
    pub settings: &'a Dynamic,
    /// The responses of all members, including the leader.
    pub answers: &'a BTreeMap<MemberName, PeerAnswer>,
}

/// What a member would do if there were no leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberForecast {
    /// It races for the leader key. If several members do, the first one to reach the DCS gets the key.
    Races,
    /// It leaves the key to these members.
    Waits(Vec<MemberName>),
    /// It cannot become the leader, with a short reason.
    Unfit(String),
}

impl ForecastInput<'_> {
    /// What each member would do without a leader, except the `gone` ones.
    pub fn member_forecasts(&self, gone: &BTreeSet<MemberName>) -> BTreeMap<MemberName, MemberForecast> {
        let answers = self.answers_without(gone);
        let view = Arc::new(self.without_leader());
        let verdicts = self.verdicts(&view, &answers);
        let members = self.view.members.iter().map(|member| &member.name).filter(|name| !gone.contains(*name));
        let chance = |name: &MemberName| {
            let why = verdicts.iter().find(|verdict| verdict.member == *name)?.rejection.as_ref()?;
            Some(MemberForecast::Unfit(in_short(why, name)))
        };
        members.map(|name| (name.clone(), chance(name).unwrap_or_else(|| self.race(name, &view, &answers)))).collect()
    }

    /// The order of succession: the members of one group race at the same time. Each group assumes that all members of
    /// the groups before it are gone.
    pub fn succession(&self, gone: &BTreeSet<MemberName>) -> Vec<Vec<MemberName>> {
        let (mut gone, mut turns) = (gone.clone(), Vec::new());
        loop {
            let chances = self.member_forecasts(&gone).into_iter();
            let next: Vec<MemberName> =
                chances.filter(|(_, chance)| *chance == MemberForecast::Races).map(|(name, _)| name).collect();
            if next.is_empty() {
                return turns;
            }
            gone.extend(next.iter().cloned());
            turns.push(next);
        }
    }

    /// The members that would go first after the loss of the leader if they did not leave that to its site.
    pub fn held_back_by_site(&self) -> Vec<MemberName> {
        let gone = self.view.leader_name().into_iter().cloned().collect();
        let mut view = self.view.clone();
        view.status.current_site = None;
        let (actual, anywhere) =
            (self.member_forecasts(&gone), ForecastInput { view: &view, ..*self }.member_forecasts(&gone));
        let races = anywhere.into_iter().filter(|(_, chance)| *chance == MemberForecast::Races).map(|(name, _)| name);
        let races = Vec::from_iter(races);
        let all_wait = races.iter().all(|name| matches!(actual.get(name), Some(MemberForecast::Waits(_))));
        if all_wait { races } else { Vec::new() }
    }

    fn without_leader(&self) -> ClusterView {
        ClusterView { leader: None, failover: None, ..self.view.clone() }
    }

    fn answers_without(&self, gone: &BTreeSet<MemberName>) -> BTreeMap<MemberName, PeerAnswer> {
        let mut answers = self.answers.clone();
        for name in gone {
            answers.insert(name.clone(), PeerAnswer::Unreachable("it is gone".to_owned()));
        }
        answers
    }

    /// The members that cannot lead, independently of the others: the same check as before a switchover.
    fn verdicts(&self, view: &Arc<ClusterView>, answers: &BTreeMap<MemberName, PeerAnswer>) -> Vec<Verdict> {
        let seen = self.observation(NodeConfig::default(), InstanceState::default(), view, answers);
        let mut cx = Context::new(&seen, &self.memory(&seen));
        let _ = failover_possible(&mut cx, None, false);
        cx.verdicts
    }

    /// The decision of this member's own agent.
    fn race(
        &self,
        name: &MemberName,
        view: &Arc<ClusterView>,
        answers: &BTreeMap<MemberName, PeerAnswer>,
    ) -> MemberForecast {
        let Some(seen) = self.observation_of(name, view, answers) else {
            return MemberForecast::Unfit("not reachable".to_owned());
        };
        let decision = decide(&seen, &self.memory(&seen));
        if decision.steps.contains(&Step::AcquireLeader) {
            return MemberForecast::Races;
        }
        let others = decision.verdicts.iter().filter(|verdict| verdict.rejection.is_none() && verdict.member != *name);
        let others: Vec<MemberName> = others.map(|verdict| verdict.member.clone()).collect();
        match others.is_empty() {
            false => MemberForecast::Waits(others),
            true if self.settings.pause => MemberForecast::Unfit("maintenance mode is on".to_owned()),
            true => MemberForecast::Unfit(match decision.notes.iter().find(|note| !note.text.starts_with(GOT_VOTE)) {
                Some(note) => note.text.clone(),
                // The rules note every other cause. The reason of the decision is about its next step.
                None if self.settings.synchronous_mode == SynchronousMode::Quorum => {
                    "too few quorum standbys answer to rule out later commits".to_owned()
                }
                None => decision.reason.to_string(),
            }),
        }
    }

    /// The answer of this member, with the position that counts in an election: without WAL of an abandoned timeline.
    pub fn kept_answer(&self, name: &MemberName) -> Option<PeerAnswer> {
        let mut answer = self.answers.get(name)?.clone();
        if let PeerAnswer::Answered { position, timeline, .. } = &mut answer {
            *position = kept_position(self.view, self.settings, *timeline, *position);
        }
        Some(answer)
    }

    /// What this member's own agent would observe. `None`: the member did not answer.
    fn observation_of(
        &self,
        name: &MemberName,
        view: &Arc<ClusterView>,
        answers: &BTreeMap<MemberName, PeerAnswer>,
    ) -> Option<Observation> {
        let Some(PeerAnswer::Answered { in_recovery, position, timeline, tags, watchdog_failed, .. }) =
            answers.get(name)
        else {
            return None;
        };
        let monitor = Monitor {
            in_recovery: *in_recovery,
            timeline: *timeline,
            control_timeline: *timeline,
            receive_lsn: *position,
            replay_lsn: *position,
            ..Monitor::default()
        };
        let instance = InstanceState {
            data_dir: DataDir::Present,
            state: Some(PostgresState::Running),
            is_postmaster_alive: true,
            accepts_connections: true,
            monitor: Some(monitor),
            system_id: view.system_id(),
            is_recovery_configured: *in_recovery,
            ..InstanceState::default()
        };
        let site = view.member(name).and_then(Member::site).map(str::to_owned);
        let node = NodeConfig { name: name.clone(), site, tags: tags.clone(), ..NodeConfig::default() };
        let mut seen = self.observation(node, instance, view, answers);
        seen.watchdog = if *watchdog_failed { Watchdog::Unusable } else { Watchdog::Settled };
        Some(seen)
    }

    fn observation(
        &self,
        node: NodeConfig,
        instance: InstanceState,
        view: &Arc<ClusterView>,
        answers: &BTreeMap<MemberName, PeerAnswer>,
    ) -> Observation {
        Observation {
            // Late enough that no promise of an earlier agent can still be valid.
            now_ms: u64::from(u32::MAX),
            wall_ms: 0,
            node,
            view: Snapshot::Read(Arc::clone(view)),
            settings: self.settings.clone(),
            instance,
            backup: None,
            leads_until_ms: None,
            last_renewal: None,
            fenced: None,
            other_site: None,
            served_ago_ms: None,
            awaits_dcs_until_ms: None,
            handover: Handover::default(),
            task: None,
            ended: None,
            requests: Vec::new(),
            failsafe: BTreeMap::new(),
            failsafe_peer: None,
            watchdog: Watchdog::Settled,
            is_leaving: false,
            // The leader's server has failed, too.
            done: StepOutcomes { peers: Some(answers.clone()), may_be_primary: Some(false), ..StepOutcomes::default() },
        }
    }

    fn memory(&self, seen: &Observation) -> Memory {
        let known = self.view.members.iter().map(|member| (member.name.clone(), member.clone()));
        let cluster = KnownCluster {
            members: known.collect(),
            former_leader: self.view.leader_name().cloned(),
            unlocked_since_ms: Some(seen.now_ms),
            ..KnownCluster::default()
        };
        Memory { is_attached: true, role: Some(Role::Replica), cluster, ..Memory::default() }
    }
}

/// The reason in a log line, without the member's name at its start.
fn in_short(why: &str, name: &MemberName) -> String {
    let beginnings = [format!("Member {name} is "), format!("Member {name} "), format!("member {name} ")];
    beginnings.iter().find_map(|start| why.strip_prefix(start.as_str())).unwrap_or(why).to_owned()
}

/// How many bytes of WAL this member lacks of `leader`, the leader's position; `None`: its position is unknown.
pub fn lacking(leader: Lsn, answer: Option<&PeerAnswer>) -> Option<u64> {
    match answer {
        Some(PeerAnswer::Answered { position, .. }) => Some(leader.bytes_since(*position)),
        Some(PeerAnswer::Returning { .. } | PeerAnswer::Unverified(_) | PeerAnswer::Unreachable(_)) | None => None,
    }
}
