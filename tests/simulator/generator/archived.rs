//! Random schedules for a cluster with an archive: the leader changes while the standbys are behind, the archive fails,
//! and queries hold up the replay.

use std::time::Duration;

use super::{common, config, members, pick_target};
use crate::archive::Condition;
use crate::events::{Archive, Network, Operator, Process, Standby};
use crate::sabotage::Sabotage;
use crate::simulation::{ClusterSetup, SimResult, Simulation};
use pgherd_testing::rng::SeededRng;

/// Runs one seed.
pub(crate) async fn play(seed: u64, sabotage: Option<Sabotage>) -> SimResult<Simulation> {
    let mut rng = SeededRng::new(seed);
    let (config, members) = (config(&mut rng), members(&mut rng, 3));
    let ttl_ms = 1_000 * config["ttl"].as_u64().unwrap();
    let mut sim =
        Simulation::healthy(ClusterSetup { members, config, sabotage, ..ClusterSetup::plain(3, rng.seed()) }).await?;
    sim.apply(Archive::Becomes(Condition::Healthy)).await?;
    for _ in 0..=rng.below(2) {
        let leader = pick_target(&mut rng, &sim, 90);
        if rng.percent(60) {
            sim.apply(Network::CutReplication(leader)).await?;
        }
        if rng.percent(30) {
            sim.apply(Standby::HeldReplay(pick_target(&mut rng, &sim, 0))).await?;
        }
        for _ in 0..3 {
            sim.run_for(Duration::from_millis(20 + rng.below(4_000))).await?;
            sim.apply(event(&mut rng)).await?;
        }
        match rng.below(5) {
            0 | 1 => sim.apply(Process::PowerOff(leader)).await?,
            2 => sim.apply(Operator::Switchover { to: None, in_ms: None }).await?,
            3 => sim.apply(Process::TerminateAgent(leader)).await?,
            _ => sim.apply_all(common::event(&mut rng, &sim)).await?,
        }
        let lease_ms = if sim.writable().is_none() { ttl_ms } else { 0 };
        sim.run_for(Duration::from_millis(lease_ms + rng.below(12_000))).await?;
    }
    sim.apply(Operator::EndFaults).await?;
    Ok(sim)
}

fn event(rng: &mut SeededRng) -> Archive {
    match rng.below(12) {
        0 => Archive::Becomes(Condition::Healthy),
        1 | 2 => Archive::Becomes(Condition::Slow(*rng.pick(&[300, 3_000, 8_000]))),
        3 => Archive::Becomes(Condition::Silent),
        4 => Archive::Becomes(Condition::Emptied),
        5 => Archive::Becomes(Condition::Behind),
        6 => Archive::LostSegment,
        7 => Archive::ForeignTimeline,
        _ => Archive::Backup,
    }
}
