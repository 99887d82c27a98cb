//! All hosts lose power at once. The leader has rows that no standby has received, and is not the first to return.

use std::time::Duration;

use crate::sabotage::Sabotage;
use crate::simulation::{ClusterSetup, SimResult, Simulation};

const MINUTE: Duration = Duration::from_secs(60);

/// `later`: how long after the standbys the agent of the leader starts. `recovery`: how much longer its server takes.
async fn power_failure(seed: u64, later: Duration, recovery: Duration, sabotage: Option<Sabotage>) -> SimResult {
    let mut sim = Simulation::healthy(ClusterSetup { sabotage, ..ClusterSetup::plain(3, seed) }).await?;
    let leader = sim.leader().unwrap();
    sim.servers.state().receives_no_wal.fill(true);
    sim.run_for(Duration::from_secs(1)).await?;
    let last = *sim.servers.state().servers[leader].wal.last().unwrap();
    for member in &mut sim.members {
        member.power_off();
    }
    sim.servers.state().receives_no_wal.fill(false);
    sim.servers.state().start_delay[leader] = recovery;
    // Every key has expired.
    sim.run_for(MINUTE).await?;
    for standby in (0..3).filter(|member| *member != leader) {
        sim.start_agent(standby);
    }
    sim.run_for(later).await?;
    sim.start_agent(leader);
    sim.run_until("writes", 3 * MINUTE, |sim| sim.writable().is_some()).await?;
    let next = sim.writable().unwrap();
    if sim.servers.state().servers[next].wal.binary_search(&last).is_err() {
        return Err(sim.failure("rows that a member still had are lost"));
    }
    sim.run_until("rejoin", 3 * MINUTE, Simulation::is_healthy).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn no_row_is_lost_when_all_hosts_lose_power() {
    for seed in 0..8 {
        for (later, recovery) in [(0, 0), (0, 60), (2, 0), (15, 20)] {
            let (later, recovery) = (Duration::from_secs(later), Duration::from_secs(recovery));
            power_failure(seed, later, recovery, None).await.unwrap();
        }
    }
    let sabotage = Sabotage::ForgetStartingMembers;
    sabotage.must_cause(power_failure(1, Duration::from_secs(2), Duration::ZERO, Some(sabotage)).await);
}

/// The leader's host is destroyed: the others lead one `ttl` after their start, as after the loss of one host.
#[tokio::test(start_paused = true)]
async fn a_leader_that_does_not_return_is_replaced() {
    let mut sim = Simulation::healthy(ClusterSetup::plain(3, 4)).await.unwrap();
    let leader = sim.leader().unwrap();
    for member in &mut sim.members {
        member.power_off();
    }
    sim.run_for(MINUTE).await.unwrap();
    for standby in (0..3).filter(|member| *member != leader) {
        sim.start_agent(standby);
    }
    let took = sim.run_until("failover", MINUTE, |sim| sim.writable().is_some()).await.unwrap();
    assert!((29..40).contains(&took.as_secs()), "{took:?}");
}
