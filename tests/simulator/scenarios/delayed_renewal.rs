//! The host of the leader is suspended during a renewal. Until the renewal arrives, another member has led and died, so
//! the renewal creates the missing leader key again.

use std::time::Duration;

use pgherd::dcs::Leadership as _;
use serde_json::json;

use crate::simulation::{ClusterSetup, Simulation};

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(start_paused = true)]
async fn a_delayed_renewal_does_not_bring_the_old_leader_back() {
    let mut setup = ClusterSetup::plain(3, 22);
    setup.config["synchronous_mode"] = json!(true);
    let mut sim = Simulation::healthy(setup).await.unwrap();
    sim.run_until("a synchronous standby", MINUTE, Simulation::is_settled).await.unwrap();
    // An elected leader trusts its key more than the member that has created the cluster.
    let (first, leader) = (sim.leader().unwrap(), sim.voters()[0]);
    sim.request_failover(&json!({"leader": sim.name(first), "member": sim.name(leader)}));
    sim.run_until("switchover", MINUTE, move |sim| sim.writable() == Some(leader)).await.unwrap();
    sim.run_until("its synchronous standby", MINUTE, Simulation::is_settled).await.unwrap();

    sim.members[leader].freeze_agent(true);
    sim.run_until("failover", MINUTE, move |sim| sim.writable().is_some_and(|now| now != leader)).await.unwrap();
    let next = sim.writable().unwrap();
    let last = 3 - leader - next;
    sim.run_until("the next synchronous standby", MINUTE, move |sim| sim.voters() == [last]).await.unwrap();
    sim.members[last].freeze_agent(true);
    sim.members[next].power_off();
    sim.run_until("the end of the lease", MINUTE, |sim| sim.leader().is_none()).await.unwrap();

    let renewal = sim.store.handle("sim", Some(&sim.name(leader)));
    assert!(renewal.renew_leader(None).await.unwrap());
    sim.members[leader].freeze_agent(false);
    sim.run_for(MINUTE).await.unwrap();
    assert_eq!(sim.writable(), None, "it lacks acknowledged rows\n{}\n{}", sim.log_text(), sim.dump());
    sim.members[last].freeze_agent(false);
    sim.run_until("the next failover", MINUTE, move |sim| sim.writable() == Some(last)).await.unwrap();
    sim.start_agent(next);
    sim.run_until("rejoin", 2 * MINUTE, Simulation::is_settled).await.unwrap();
    sim.check_no_lost_rows().unwrap();
}
