//! The DCS loses all keys at any moment, together with another fault.

use std::time::Duration;

use serde_json::{Value, json};

use crate::seeds::in_paused_time;
use crate::simulation::{ClusterSetup, SimResult, Simulation};
use pgherd_testing::rng::SeededRng;

/// Default number of simulations. The environment variable `RUNS` changes it.
const RUNS: u64 = 40;

const INITIALIZE: &str = "/service/sim/initialize";

/// The other fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Nothing,
    LeaderServer,
    LeaderAgent,
    Leader,
    LeaderPower,
    AllMembers,
    ReplicaAgent,
    ReplicaPower,
}

const FAULTS: [Fault; 8] = [
    Fault::Nothing,
    Fault::LeaderServer,
    Fault::LeaderAgent,
    Fault::Leader,
    Fault::LeaderPower,
    Fault::AllMembers,
    Fault::ReplicaAgent,
    Fault::ReplicaPower,
];

impl Fault {
    fn inject(self, sim: &mut Simulation, leader: usize, replica: usize) {
        match self {
            Self::Nothing => {}
            Self::LeaderServer => sim.servers.kill(leader),
            Self::LeaderAgent => sim.kill_agent(leader),
            Self::Leader => {
                sim.kill_agent(leader);
                sim.servers.kill(leader);
            }
            Self::LeaderPower => sim.members[leader].power_off(),
            Self::AllMembers => (0..sim.len()).for_each(|member| sim.members[member].power_off()),
            Self::ReplicaAgent => sim.kill_agent(replica),
            Self::ReplicaPower => sim.members[replica].power_off(),
        }
    }
}

async fn play(seed: u64) -> SimResult {
    let mut rng = SeededRng::new(seed);
    let count = 3 + rng.index(2);
    let mode = [json!(true), json!("quorum"), json!(true), json!(false)][rng.index(4)].clone();
    let config = json!({
        "ttl": 20, "loop_wait": 1 + rng.below(8), "retry_timeout": 5, "synchronous_mode": mode,
        "synchronous_mode_strict": rng.percent(25),
    });
    let mut sim = Simulation::new(ClusterSetup { config, ..ClusterSetup::plain(count, rng.seed()) });
    sim.run_until("bootstrap", Duration::from_secs(120), Simulation::is_settled).await?;
    for _ in 0..2 {
        sim.run_for(Duration::from_millis(rng.below(20_000))).await?;
        delete_keys_with_fault(&mut sim, &mut rng).await?;
        sim.run_until("settled cluster", Duration::from_secs(150), Simulation::is_settled).await?;
        sim.check_no_lost_rows()?;
    }
    Ok(())
}

/// Deletes all keys with another fault, and repairs the cluster as an operator would.
async fn delete_keys_with_fault(sim: &mut Simulation, rng: &mut SeededRng) -> SimResult {
    let Some(leader) = sim.leader() else { return Err(sim.failure("there is no leader")) };
    let replica = (leader + 1 + rng.index(sim.len() - 1)) % sim.len();
    let fault = FAULTS[rng.index(FAULTS.len())];
    let is_before = rng.percent(50);
    sim.log(format!("all keys are deleted, with the fault {fault:?}; the leader is {}", sim.name(leader)));
    if is_before {
        fault.inject(sim, leader, replica);
    }
    sim.delete_all_keys();
    if rng.percent(50) {
        sim.run_for(Duration::from_millis(rng.below(400))).await?;
    }
    if !is_before {
        fault.inject(sim, leader, replica);
    }
    let is_left = matches!(fault, Fault::Nothing | Fault::ReplicaAgent | Fault::ReplicaPower);
    if is_left {
        let restored = |sim: &Simulation| sim.store.get(INITIALIZE).is_some() && sim.writable() == Some(leader);
        sim.run_until("the primary restores the keys", Duration::from_secs(15), restored).await?;
    }
    sim.run_for(Duration::from_millis(rng.below(40_000))).await?;
    for member in 0..sim.len() {
        // The former leader may return later than the others.
        if member != leader || rng.percent(50) {
            sim.ensure_agent(member);
        }
    }
    sim.run_for(Duration::from_secs(45)).await?;
    if sim.leader().is_none() && request_manual_failover(sim) {
        sim.run_until("a manual failover", Duration::from_secs(60), |sim| sim.writable().is_some()).await?;
    }
    for member in 0..sim.len() {
        sim.ensure_agent(member);
    }
    Ok(())
}

/// Without a leader, an operator requests a failover to a standby that has all acknowledged rows. If there is none,
/// because the old leader continued alone, the old leader has to return.
fn request_manual_failover(sim: &mut Simulation) -> bool {
    let fits = |member: &usize| {
        let state = sim.servers.state();
        state.servers[*member].is_up() && state.missing_rows(*member).is_none() && sim.members[*member].is_running()
    };
    let Some(member) = (0..sim.len()).filter(fits).max_by_key(|member| sim.servers.state().servers[*member].wal.len())
    else {
        sim.log("no standby has all rows");
        return false;
    };
    let request: Value = json!({ "member": sim.name(member) });
    sim.log(format!("failover request {request}"));
    sim.request_failover(&request);
    true
}

fn runs() -> std::ops::Range<u64> {
    0..std::env::var("RUNS").ok().and_then(|count| count.parse().ok()).unwrap_or(RUNS)
}

#[test]
fn deleting_all_dcs_keys_loses_no_acknowledged_row() {
    let failed: Vec<_> = runs().filter_map(|seed| Some((seed, in_paused_time(play(seed)).err()?))).collect();
    let all: Vec<String> = failed.iter().map(|(seed, failure)| format!("{seed}: {}", failure.message)).collect();
    assert!(failed.is_empty(), "{:?}\nseed {}\n{}", failed[0].1, failed[0].0, all.join("\n"));
}
