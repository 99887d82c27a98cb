//! The leader's agent is suspended for longer than `retry_timeout`, and continues well before its lease ends.

use std::time::Duration;

use serde_json::json;

use crate::simulation::{ClusterSetup, Simulation};

#[tokio::test(start_paused = true)]
async fn a_request_that_a_suspension_has_delayed_is_no_loss_of_the_dcs() {
    for mode in [json!(false), json!(true), json!("quorum")] {
        let config =
            json!({"ttl": 30, "loop_wait": 1, "retry_timeout": 3, "synchronous_mode": mode, "fast_failover": "off"});
        let mut sim = Simulation::healthy(ClusterSetup { config, ..ClusterSetup::plain(3, 1) }).await.unwrap();
        let leader = sim.leader().unwrap();
        sim.servers.state().delay_ms = 100;
        // The suspensions meet each request of a cycle.
        for step in 0..40 {
            sim.members[leader].freeze_agent(true);
            sim.run_for(Duration::from_secs(5)).await.unwrap();
            sim.members[leader].freeze_agent(false);
            for _ in 0..100 + 2 * step {
                sim.run_for(Duration::from_millis(20)).await.unwrap();
                assert_eq!(sim.writable(), Some(leader), "{mode}, suspension {step}\n{}", sim.dump());
            }
        }
    }
}
