//! Events that occur in every simulation: faults of processes and of the network, and requests of an operator.

use serde_json::Value;

use super::{configure, pick_target, synchronous};
use crate::events::{Defect, MemberIndex, Network, Operator, Process};
use crate::schedule::Step;
use crate::simulation::Simulation;
use pgherd_testing::rng::SeededRng;

pub(super) fn event(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let member = pick_target(rng, sim, 40);
    match rng.below(100) {
        0..45 => process(rng, member),
        45..70 => vec![network(rng, sim, member).into()],
        _ => vec![operator(rng, sim, member).into()],
    }
}

fn process(rng: &mut SeededRng, member: MemberIndex) -> Vec<Step> {
    let kill = || Process::KillAgent(member).into();
    match rng.below(14) {
        0 => vec![kill()],
        1 => vec![kill(), Process::StartAgent(member).into()],
        2 | 3 => vec![Process::KillServer(member).into()],
        4 => vec![kill(), Process::KillServer(member).into()],
        5 => vec![Process::PowerOff(member).into()],
        6 => vec![Process::TerminateAgent(member).into()],
        7 | 8 => vec![Process::SuspendAgent(member).into()],
        9 => vec![Process::SuspendMachine(member).into()],
        10 => vec![Process::SuspendServer(member).into()],
        11 => vec![defect(rng, member).into()],
        _ => vec![Process::Resume.into()],
    }
}

fn defect(rng: &mut SeededRng, member: MemberIndex) -> Defect {
    match rng.below(3) {
        0 => Defect::SlowStarts { member, seconds: 1 + rng.below(40) },
        1 => Defect::FailingStarts { member, times: 1 + rng.below(3) },
        _ => Defect::Clock { member, off_ms: rng.below(7_200_000).cast_signed() - 3_600_000 },
    }
}

fn network(rng: &mut SeededRng, sim: &Simulation, member: MemberIndex) -> Network {
    match rng.below(11) {
        0 | 1 => Network::Isolate(member),
        2 | 3 => Network::NoDcs(member),
        4 => Network::CutToDcs(member),
        5 => Network::CutFromDcs(member),
        6 => Network::Cut { from: member, to: MemberIndex(rng.index(sim.len())) },
        7 => Network::NoDcsForAll,
        8 => Network::Quality {
            delay_ms: *rng.pick(&[5, 50, 500, 3_000]),
            loss_percent: *rng.pick(&[0, 0, 5, 30]),
            lag_percent: *rng.pick(&[0, 20, 90, 99]),
        },
        _ => Network::Heal,
    }
}

fn operator(rng: &mut SeededRng, sim: &Simulation, member: MemberIndex) -> Operator {
    match rng.below(10) {
        0 | 1 => Operator::Switchover { to: Some(member), in_ms: None },
        2 => Operator::Failover(member),
        3 if rng.percent(50) => Operator::Switchover { to: None, in_ms: None },
        3 => Operator::Switchover { to: Some(member), in_ms: Some(rng.below(20_000).cast_signed() - 2_000) },
        4 | 5 => Operator::Pause(!sim.is_paused() && rng.percent(50)),
        6 | 7 => {
            let mut config = Value::from(sim.document());
            synchronous(rng, &mut config);
            configure(config)
        }
        8 => Operator::Restart(member),
        _ => Operator::Reinitialize(member),
    }
}
