//! Random schedules for a leader with witnesses: the usual events, and faults that last about as long as its timers.

use std::time::Duration;

use serde_json::json;

use super::{common, config, handover_fault, members, pick_target, recovery_bytes};
use crate::events::{MemberIndex, Network, Operator, Process};
use crate::schedule::Step;
use crate::simulation::{ClusterSetup, SimResult, Simulation};
use pgherd_testing::rng::SeededRng;

/// Runs one seed.
pub(crate) async fn play(seed: u64) -> SimResult<Simulation> {
    let mut rng = SeededRng::new(seed);
    let (count, mut config) = (3 + rng.index(2), config(&mut rng));
    config["failsafe_mode"] = json!(rng.percent(50));
    config["fast_failover"] = json!(if config["synchronous_mode"] == false { "always" } else { "auto" });
    let setup = ClusterSetup { members: members(&mut rng, count), config, ..ClusterSetup::plain(count, rng.seed()) };
    let recovery_bytes = Some(recovery_bytes(seed));
    let mut sim = Simulation::healthy(ClusterSetup { may_forget: seed % 4 == 3, recovery_bytes, ..setup }).await?;
    for _ in 0..2 + rng.below(3) {
        if rng.percent(40) {
            sim.apply(handover_fault(&mut rng, &sim)).await?;
            sim.run_for(Duration::from_millis(20 + rng.below(8_000))).await?;
        }
        // Each fault begins in the state that the earlier ones have left.
        for _ in 0..=rng.below(3) {
            let events = if rng.percent(25) { common::event(&mut rng, &sim) } else { fault(&mut rng, &sim) };
            sim.apply_all(events).await?;
            let most = *rng.pick(&[100, 900, 2_000]);
            sim.run_for(Duration::from_millis(20 + rng.below(most))).await?;
        }
        sim.run_for(Duration::from_millis(rng.below(2_500))).await?;
        sim.apply(Network::Heal).await?;
        sim.apply(Process::Resume).await?;
        sim.run_for(Duration::from_millis(rng.below(6_000))).await?;
    }
    sim.apply(Operator::EndFaults).await?;
    Ok(sim)
}

fn fault(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let (member, other) = (pick_target(rng, sim, 70), MemberIndex(rng.index(sim.len())));
    match rng.below(14) {
        0..3 => vec![Network::Isolate(member).into()],
        3 => vec![Process::PowerOff(member).into()],
        4 => vec![Process::SuspendMachine(member).into()],
        5 => vec![Process::SuspendAgent(member).into()],
        6 => vec![Process::KillAgent(other).into(), Process::StartAgent(other).into()],
        7 => vec![Network::NoDcsForAll.into()],
        // The requests are executed, and their responses get lost.
        8 => vec![Network::CutFromDcs(member).into()],
        9 => vec![Network::Cut { from: member, to: other }.into()],
        10 => vec![Network::Cut { from: other, to: member }.into()],
        11 => (0..sim.len()).map(|from| Network::Cut { from: MemberIndex(from), to: member }.into()).collect(),
        12 => vec![Network::ForgottenSession(member).into()],
        _ => (0..sim.len()).map(|to| Network::Cut { from: member, to: MemberIndex(to) }.into()).collect(),
    }
}
