//! Events that occur in a part of the simulations only, so that the others stay simple.

use serde_json::{Value, json};

use super::{Generator, configure, pick_target, synchronous};
use crate::commits::{CommitLevel, Delay};
use crate::events::{Defect, MemberIndex, Network, Operator, OutageKind, Process, Standby};
use crate::schedule::Step;
use crate::server::HalfOpen;
use crate::simulation::Simulation;
use pgherd_testing::rng::SeededRng;

/// A group of events.
pub(super) struct FaultSet {
    /// Percentage of the simulations that have these events.
    pub(super) simulations_percent: u64,
    /// Percentage of the rounds with such an event, in those simulations.
    pub(super) rounds_percent: u64,
    pub(super) generate: Generator,
}

pub(super) const FAULT_SETS: &[FaultSet] = &[
    FaultSet { simulations_percent: 50, rounds_percent: 50, generate: change },
    FaultSet { simulations_percent: 50, rounds_percent: 30, generate: |rng, sim| rng.pick(FAULTS)(rng, sim) },
    FaultSet { simulations_percent: 33, rounds_percent: 25, generate: hanging_disk },
    FaultSet { simulations_percent: 33, rounds_percent: 50, generate: standby },
];

/// All have the same probability.
const FAULTS: &[Generator] = &[
    server_defect,
    lagging_candidate,
    stale_dcs,
    foreign_dcs,
    forged_request,
    half_open,
    hanging_stop,
    killed_during_copy,
    delayed_release,
    skipped_segment,
    power_failure,
];

/// Changed settings and tags, agents that die between two steps of a decision, lost disks, failing scripts, slow stops.
fn change(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let member = pick_target(rng, sim, 40);
    match rng.below(20) {
        0..3 => vec![settings(rng, sim).into()],
        3..6 => vec![tags(rng, sim, member).into()],
        6 if rng.percent(50) => vec![Defect::LostDisk(member).into()],
        6 => vec![Process::KillAgent(member).into(), Defect::LostDisk(member).into()],
        7..13 => killed_between_steps(rng, sim, member),
        13 => vec![Defect::SlowStops { member, seconds: 1 + rng.below(30) }.into()],
        14 => vec![Defect::FailingPrePromotes { member, times: 1 + rng.below(2) }.into()],
        15 => vec![Operator::RestartLater { member, in_ms: rng.below(20_000) }.into()],
        _ => reinitialized_voter(rng, sim),
    }
}

/// An operator changes the timing, or the settings for failsafe mode, timelines and crashes.
fn settings(rng: &mut SeededRng, sim: &Simulation) -> Operator {
    let mut config = Value::from(sim.document());
    match rng.below(5) {
        0..3 => {
            let ttl = *rng.pick(&[6, 10, 20, 25, 30, 45]);
            let retry_timeout = (1 + rng.below(6)).min(ttl / 3);
            let loop_wait = (1 + rng.below(10)).min(ttl - 2 * retry_timeout);
            config["ttl"] = json!(ttl);
            config["retry_timeout"] = json!(retry_timeout);
            config["loop_wait"] = json!(loop_wait);
        }
        3 => config["failsafe_mode"] = json!(rng.percent(60)),
        _ => {
            config["check_timeline"] = json!(rng.percent(50));
            config["primary_start_timeout"] = json!(rng.pick(&[0, 5, 300]));
            config["primary_race_backoff"] = json!(rng.below(2) * 5);
        }
    }
    configure(config)
}

/// An operator changes the local tags of a member.
fn tags(rng: &mut SeededRng, sim: &Simulation, member: MemberIndex) -> Operator {
    let mut tags = sim.servers.state().tags[member.0].clone();
    let (name, value) = match rng.below(5) {
        0 => ("nofailover", rng.percent(60).then(|| json!(true))),
        1 => ("nosync", rng.percent(50).then(|| json!(true))),
        2 => ("sync_priority", Some(json!(1 + rng.below(3)))),
        3 => ("failover_priority", Some(json!(1 + rng.below(3)))),
        _ => {
            let from = MemberIndex(rng.index(sim.len()));
            ("replicatefrom", (from != member && rng.percent(60)).then(|| json!(from)))
        }
    };
    match value {
        Some(value) => drop(tags.0.insert(name.to_owned(), value)),
        None => drop(tags.0.shift_remove(name)),
    }
    Operator::Tags { member, tags }
}

/// An agent is to die between two steps. Often a second event makes sure that it has something to do.
fn killed_between_steps(rng: &mut SeededRng, sim: &Simulation, member: MemberIndex) -> Vec<Step> {
    let kill = Process::KillBetweenSteps {
        member,
        steps: rng.index(8),
        with_machine: rng.percent(25),
        restart_after_ms: 200 + rng.below(8_000),
    };
    let mut steps = vec![kill.into()];
    match (rng.below(4), sim.leader().map(MemberIndex)) {
        (0, Some(leader)) => steps.push(Process::KillServer(leader).into()),
        (1, Some(leader)) => steps.push(Process::TerminateAgent(leader).into()),
        (2, _) => {
            let mut config = Value::from(sim.document());
            synchronous(rng, &mut config);
            steps.push(configure(config).into());
        }
        _ => {}
    }
    steps
}

/// An operator reinitializes a standby that may be elected, and at about the same time the leader may lose power.
fn reinitialized_voter(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let (voters, Some(leader)) = (sim.voters(), sim.leader().map(MemberIndex)) else { return Vec::new() };
    if voters.is_empty() {
        return Vec::new();
    }
    let reinitialize = Operator::Reinitialize(MemberIndex(*rng.pick(&voters)));
    let after_ms = 20 + rng.below(3_000);
    match rng.below(3) {
        0 => vec![Process::PowerOff(leader).into(), Step { after_ms, event: reinitialize.into() }],
        1 => vec![reinitialize.into(), Step { after_ms, event: Process::PowerOff(leader).into() }],
        _ => vec![reinitialize.into()],
    }
}

/// The disk under a server hangs when the server has to start, usually the leader's; or all disks respond again.
fn hanging_disk(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    if rng.percent(40) {
        return vec![Defect::DisksAnswer.into()];
    }
    let member = pick_target(rng, sim, 80);
    vec![Defect::HangingDisk(member).into(), Process::KillServer(member).into()]
}

fn stale_dcs(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    vec![Network::StaleDcs(pick_target(rng, sim, 0)).into()]
}

/// The DCS forgets a member, usually the leader, and usually because its host is cut off.
pub(super) fn forgotten_session(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let member = pick_target(rng, sim, 80);
    let forgotten = Step { after_ms: rng.below(8_000), event: Network::ForgottenSession(member).into() };
    match rng.below(4) {
        0 => vec![forgotten],
        1 => vec![Network::NoDcs(member).into(), forgotten],
        _ => vec![Network::Isolate(member).into(), forgotten],
    }
}

fn foreign_dcs(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    vec![Network::ForeignDcs(pick_target(rng, sim, 50)).into()]
}

/// A forged failsafe request claims that a random member leads without the DCS.
fn forged_request(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let (leader, ttl) = (pick_target(rng, sim, 0), rng.percent(50).then_some(86_400));
    vec![Network::ForgedFailsafeRequest { leader, ttl }.into()]
}

fn delayed_release(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let leader = sim.leader().filter(|leader| sim.members[*leader].is_awake());
    let release = |member| Process::DelayedRelease { member: MemberIndex(member), after_ms: rng.below(20_000) }.into();
    leader.map(release).into_iter().collect()
}

fn killed_during_copy(rng: &mut SeededRng, _: &Simulation) -> Vec<Step> {
    vec![Process::KillDuringCopy { restart_after_ms: rng.between(20, 20_000) }.into()]
}

/// A defect that keeps a server from working, usually the leader's.
fn server_defect(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let member = pick_target(rng, sim, 50);
    vec![match rng.below(4) {
        0 => Defect::FullDisk(member).into(),
        1 => Defect::HangingPromotion(member).into(),
        2 => Defect::FailingPromotions { member, times: 1 + rng.below(3) }.into(),
        _ => Process::SuspendServer(member).into(),
    }]
}

/// Standbys have half-open connections and do not notice. Their agents must.
fn half_open(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let status = *rng.pick(&[HalfOpen::Connecting, HalfOpen::Streaming]);
    let (first, all) = (pick_target(rng, sim, 0), rng.percent(50));
    let chosen = (0..sim.len()).map(MemberIndex).filter(|member| all || *member == first);
    chosen.map(|member| Network::HalfOpen { member, status }.into()).collect()
}

/// All hosts lose power at once, and boot at different times.
fn power_failure(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let members = || (0..sim.len()).map(MemberIndex);
    let mut steps: Vec<Step> = members().map(|member| Process::PowerOff(member).into()).collect();
    let mut order: Vec<MemberIndex> = members().collect();
    order.rotate_left(rng.index(sim.len()));
    let off_ms = rng.below(60_000);
    for (at, member) in order.into_iter().enumerate() {
        let after_ms = if at == 0 { off_ms } else { rng.below(5_000) };
        steps.push(Step { after_ms, event: Process::StartAgent(member).into() });
    }
    steps
}

fn skipped_segment(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    vec![Defect::SkippedSegment(pick_target(rng, sim, 0)).into()]
}

fn hanging_stop(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    vec![Defect::HangingStop { member: pick_target(rng, sim, 80), hangs: rng.percent(70) }.into()]
}

/// A standby that receives no WAL is the candidate of a switchover, which must not lose the rows that it lacks.
fn lagging_candidate(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let Some(leader) = sim.leader().filter(|_| !sim.is_paused()) else { return Vec::new() };
    let member = MemberIndex((leader + 1 + rng.index(sim.len() - 1)) % sim.len());
    vec![Network::NoWal(member).into(), Operator::Switchover { to: Some(member), in_ms: None }.into()]
}

/// The DCS fails in failsafe mode. Agents that have just accepted a failsafe request may be restarted.
pub(super) fn outage(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let ttl_ms = 1_000 * sim.config["ttl"].as_u64().unwrap();
    let outage = Network::DcsOutage {
        how: *rng.pick(&[OutageKind::Leader, OutageKind::Stopped, OutageKind::Hangs]),
        for_ms: ttl_ms + rng.below(ttl_ms),
        heal_first: rng.percent(50),
        restarts_agent: rng.percent(50),
    };
    match rng.below(6) {
        0..3 => vec![outage.into(), Network::RestartReplicaAgents.into()],
        3 | 4 => vec![outage.into(), Network::Heal.into()],
        _ => vec![outage.into()],
    }
}

/// A standby, mostly a synchronous one, hangs, is delayed, or has a namesake. Often nothing else happens for a while,
/// so that the leader must end the wait.
fn standby(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let voters = sim.voters();
    let member =
        MemberIndex(if voters.is_empty() || rng.percent(20) { rng.index(sim.len()) } else { *rng.pick(&voters) });
    let levels = [CommitLevel::On, CommitLevel::RemoteWrite, CommitLevel::RemoteApply, CommitLevel::SessionsApply];
    let level = Standby::SynchronousCommit(*rng.pick(&levels));
    let fault = match rng.below(7) {
        0..3 => Standby::HangingReceiver(member),
        3 => Standby::DelayedReplay { member, delay: Delay::Published },
        4 => Standby::DelayedReplay { member, delay: Delay::Hidden },
        _ => Standby::Namesake(member),
    };
    let next = match rng.below(3) {
        0 => Standby::StandbysRecover,
        1 => Standby::HangingReceiver(member),
        _ => level.clone(),
    };
    vec![level.into(), fault.into(), Step { after_ms: rng.below(30_000), event: next.into() }]
}
