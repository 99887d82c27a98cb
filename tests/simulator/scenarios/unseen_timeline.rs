//! A new primary is lost before any other member, the DCS or an archive has seen its timeline.

use std::time::Duration;

use serde_json::{Value, json};

use crate::simulation::{ClusterSetup, SimResult, Simulation};

const MINUTE: Duration = Duration::from_secs(60);

/// Whether the next promotion takes the same number. `is_claimed`: `false` is a cluster with leaders of Patroni.
async fn is_reused(mode: &Value, is_claimed: bool) -> SimResult<bool> {
    let setup = ClusterSetup { lacks_archive: true, drops_claims: !is_claimed, ..ClusterSetup::plain(3, 5) };
    let mut sim = Simulation::healthy(setup).await?;
    let mut config = sim.config.clone();
    config.extend(mode.as_object().cloned().unwrap());
    sim.configure(config.into());
    sim.run_for(MINUTE).await?;
    sim.run_until("the mode", MINUTE, Simulation::is_settled).await?;
    let first = sim.leader().unwrap();
    let lost = sim.voters().first().copied().unwrap_or((first + 1) % 3);
    sim.servers.state().defects[lost].promotion_hangs = true;
    sim.request_failover(&json!({"leader": sim.name(first), "member": sim.name(lost)}));
    sim.run_until("a promotion", MINUTE, |sim| sim.servers.state().servers[lost].promotes_at.is_some()).await?;
    sim.isolate(lost, true);
    sim.servers.state().defects[lost].promotion_hangs = false;
    sim.run_until("a timeline", MINUTE, |sim| sim.servers.state().servers[lost].timeline() == 2).await?;
    sim.members[lost].power_off();
    let successor =
        |sim: &Simulation| sim.leader().filter(|it| *it != lost && sim.servers.state().servers[*it].timeline() > 1);
    sim.run_until("the next promotion", 2 * MINUTE, |sim| successor(sim).is_some()).await?;
    let next = successor(&sim).unwrap();
    let is_reused = sim.servers.state().servers[next].timeline() == 2;
    if is_claimed {
        sim.isolate(lost, false);
        sim.start_agent(lost);
        sim.run_until("the return", 2 * MINUTE, Simulation::is_healthy).await?;
    }
    Ok(is_reused)
}

#[tokio::test(start_paused = true)]
async fn its_number_is_not_used_again() {
    for mode in [
        json!({"synchronous_mode": false}),
        json!({"synchronous_mode": true, "synchronous_mode_strict": true}),
        json!({"synchronous_mode": "quorum"}),
    ] {
        for is_claimed in [true, false] {
            assert_eq!(is_reused(&mode, is_claimed).await.unwrap(), !is_claimed, "{mode}");
        }
    }
}
