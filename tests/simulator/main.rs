//! Runs the real agent loop for three to five members in a simulated cluster: crashes, network partitions, switchovers.
//! After every tick the simulator checks that at most one server accepts writes. After the faults the cluster must have
//! one leader again, and all other members must stream from it.

#![allow(clippy::unwrap_used, reason = "a failed step is a failed test")]

mod archive;
mod backups;
mod children;
mod commits;
mod dcs;
mod events;
mod fleet;
mod forecasts;
mod generator;
mod images;
mod links;
mod member;
mod model;
mod operations;
mod postgres;
mod probe;
mod process;
mod promises;
mod remote;
mod replays;
mod restored;
mod sabotage;
mod scenarios;
mod schedule;
mod seeds;
mod server;
mod servers;
mod shorten;
mod simulation;
mod two_sites;
mod wiped;
mod witnesses;

use std::time::Duration;

use sabotage::Sabotage;
use serde_json::json;
use simulation::{ClusterSetup, FAILOVER, SimResult, Simulation};

const MINUTE: Duration = Duration::from_secs(60);

async fn healthy_simulation() -> Simulation {
    Simulation::healthy(ClusterSetup::plain(3, 1)).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_new_cluster_bootstraps() {
    let sim = healthy_simulation().await;
    assert_eq!(sim.store.get("/service/sim/initialize").as_deref(), Some(postgres::SYSTEM_ID));
}

#[tokio::test(start_paused = true)]
async fn a_crashed_postmaster_is_restarted_within_a_second() {
    let mut sim = healthy_simulation().await;
    let leader = sim.leader().unwrap();
    sim.servers.kill(leader);
    let took = sim.run_until("restart", MINUTE, |sim| sim.writable().is_some()).await.unwrap();
    assert!(took < Duration::from_secs(1), "writable again after {took:?}");
    assert_eq!(sim.leader(), Some(leader));
}

#[tokio::test(start_paused = true)]
async fn a_dead_leader_is_replaced_within_the_ttl() {
    let mut sim = healthy_simulation().await;
    let leader = sim.leader().unwrap();
    sim.kill_agent(leader);
    sim.servers.kill(leader);
    let took = sim.run_until("failover", MINUTE, |sim| sim.writable().is_some()).await.unwrap();
    assert!(took < Duration::from_secs(32), "writable again after {took:?}");
    assert_ne!(sim.leader(), Some(leader));
    sim.start_agent(leader);
    sim.run_until("rejoin", MINUTE, Simulation::is_healthy).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_leader_stops_before_another_is_elected() {
    let mut sim = healthy_simulation().await;
    let leader = sim.leader().unwrap();
    sim.isolate(leader, true);
    sim.run_until("failover", MINUTE, |sim| sim.leader().is_some_and(|new| new != leader)).await.unwrap();
    sim.run_until("writable", MINUTE, |sim| sim.writable().is_some_and(|now| now != leader)).await.unwrap();
    sim.run_for(MINUTE).await.unwrap();
    sim.isolate(leader, false);
    sim.run_until("heal", MINUTE, Simulation::is_healthy).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_switchover_interrupts_writes_for_less_than_a_second() {
    let mut sim = healthy_simulation().await;
    let leader = sim.leader().unwrap();
    let target = (leader + 1) % 3;
    let request = json!({"leader": sim.name(leader), "member": sim.name(target)});
    sim.request_failover(&request);
    sim.run_until("demotion", MINUTE, |sim| sim.writable().is_none()).await.unwrap();
    let took = sim.run_until("switchover", MINUTE, |sim| sim.writable().is_some()).await.unwrap();
    assert_eq!(sim.leader(), Some(target));
    assert!(took < Duration::from_secs(1), "writes were interrupted for {took:?}");
    sim.run_until("rejoin", Duration::from_secs(10), Simulation::is_healthy).await.unwrap();
    assert_eq!(sim.store.get(FAILOVER).as_deref(), Some("{}"));
}

#[tokio::test(start_paused = true)]
async fn a_terminated_agent_hands_over_at_once() {
    let mut sim = healthy_simulation().await;
    let leader = sim.leader().unwrap();
    sim.members[leader].terminate();
    sim.run_until("stop", MINUTE, |sim| sim.writable().is_none()).await.unwrap();
    let took = sim.run_until("handover", MINUTE, |sim| sim.writable().is_some()).await.unwrap();
    assert!(took < Duration::from_secs(1), "writes were interrupted for {took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_primary_becomes_read_only_while_the_dcs_is_unreachable() {
    let mut sim = healthy_simulation().await;
    for member in 0..3 {
        sim.set_dcs_reachable(member, false);
    }
    let leader = sim.leader().unwrap();
    sim.run_until("demotion", MINUTE, |sim| sim.writable().is_none()).await.unwrap();
    let serves = |sim: &Simulation| sim.servers.state().servers[leader].is_up();
    sim.run_until("a read-only start", MINUTE, serves).await.unwrap();
    let incarnation = sim.servers.state().servers[leader].incarnation;
    sim.run_for(MINUTE).await.unwrap();
    assert!(serves(&sim), "reads must work without the DCS");
    assert_eq!(
        sim.servers.state().servers[leader].incarnation,
        incarnation,
        "a standby keeps running when the lease expires"
    );
    for member in 0..3 {
        sim.set_dcs_reachable(member, true);
    }
    sim.run_until("recovery", MINUTE, Simulation::is_healthy).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn maintenance_mode_leaves_a_killed_leader_down() {
    let mut sim = healthy_simulation().await;
    sim.configure(json!({"ttl": 30, "pause": true}));
    sim.run_for(Duration::from_secs(15)).await.unwrap();
    let leader = sim.leader().unwrap();
    sim.servers.kill(leader);
    sim.run_for(Duration::from_secs(120)).await.unwrap();
    assert_eq!(sim.writable(), None);
    sim.configure(json!({"ttl": 30}));
    sim.run_until("resume", MINUTE, Simulation::is_healthy).await.unwrap();
}

/// The cycle takes a minute here, so a reaction within seconds was triggered by an event.
#[tokio::test(start_paused = true)]
async fn events_are_handled_before_the_next_cycle() {
    let seconds = Duration::from_secs;
    let config = json!({"ttl": 180, "loop_wait": 60, "retry_timeout": 10, "synchronous_mode": true});
    let mut sim = Simulation::new(ClusterSetup { config, ..ClusterSetup::plain(4, 2) });
    sim.run_until("bootstrap with a synchronous standby", seconds(20), Simulation::is_settled).await.unwrap();
    sim.run_for(seconds(90)).await.unwrap();
    let leader = sim.leader().unwrap();
    for member in [leader, (leader + 1) % 4] {
        sim.servers.kill(member);
        sim.run_until("the server is back", seconds(5), Simulation::is_healthy).await.unwrap();
        sim.run_until("a synchronous standby", seconds(10), Simulation::is_settled).await.unwrap();
    }
    let standbys = sim.store.get("/service/sim/sync").unwrap();
    let standby =
        (0..4).find(|member| standbys.contains(&format!("\"sync_standby\":\"{}\"", sim.name(*member)))).unwrap();
    sim.request_failover(&json!({"leader": sim.name(leader), "member": sim.name(standby)}));
    sim.run_until("switchover", seconds(5), |sim| sim.writable() == Some(standby)).await.unwrap();
    sim.run_until("rejoin", seconds(10), Simulation::is_healthy).await.unwrap();
    sim.run_until("another synchronous standby", seconds(15), Simulation::is_settled).await.unwrap();
    sim.members[standby].terminate();
    sim.run_until("handover", seconds(5), |sim| sim.writable().is_some_and(|now| now != standby)).await.unwrap();
}

/// In random schedules a start fails rarely. Here it fails for certain.
#[tokio::test(start_paused = true)]
async fn removing_data_after_a_failed_start_is_detected() {
    let sabotage = Sabotage::RemoveOnFailedStart;
    let mut sim =
        Simulation::healthy(ClusterSetup { sabotage: Some(sabotage), ..ClusterSetup::plain(3, 1) }).await.unwrap();
    let standby = (sim.leader().unwrap() + 1) % 3;
    sim.servers.state().failing_starts[standby] = 1;
    sim.servers.kill(standby);
    sabotage.must_cause(sim.run_for(MINUTE).await);
}

/// The start hangs before it has created a process. When the disk responds again, another member is the leader.
#[tokio::test(start_paused = true)]
async fn a_hanging_start_releases_the_leader_key() {
    let config = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10, "primary_start_timeout": 15});
    let mut sim = Simulation::healthy(ClusterSetup { config, ..ClusterSetup::plain(3, 3) }).await.unwrap();
    for is_watched in [true, false] {
        let leader = sim.leader().unwrap();
        sim.servers.state().disk_hangs[leader] = true;
        sim.servers.kill(leader);
        if is_watched {
            sim.run_for(Duration::from_secs(12)).await.unwrap();
            assert_eq!(sim.leader(), Some(leader), "primary_start_timeout has not expired");
        }
        let others = |sim: &Simulation| sim.writable().is_some_and(|now| now != leader);
        let took = sim.run_until("failover", MINUTE, others).await.unwrap();
        assert!(took < Duration::from_secs(17), "the key must be released before the lease expires: {took:?}");
        sim.run_for(MINUTE).await.unwrap();
        sim.servers.state().disk_hangs[leader] = false;
        sim.run_until("rejoin", MINUTE, Simulation::is_healthy).await.unwrap();
        assert_ne!(sim.leader(), Some(leader));
    }
    // No other member could lead, so the only one that can keeps waiting.
    let leader = sim.leader().unwrap();
    for other in (0..3).filter(|other| *other != leader) {
        sim.members[other].power_off();
    }
    sim.servers.state().disk_hangs[leader] = true;
    sim.servers.kill(leader);
    sim.run_for(2 * MINUTE).await.unwrap();
    assert_eq!(sim.leader(), Some(leader));
    sim.servers.state().disk_hangs[leader] = false;
    sim.run_until("writes after the disk responds", MINUTE, |sim| sim.writable() == Some(leader)).await.unwrap();
}

/// The writes after the renewal must leave enough time to ask the members.
#[tokio::test(start_paused = true)]
async fn failsafe_mode_keeps_the_primary_when_the_dcs_hangs_after_a_renewal() {
    let config = json!({"ttl": 20, "loop_wait": 10, "retry_timeout": 5, "failsafe_mode": true});
    let mut sim = Simulation::new(ClusterSetup { config, ..ClusterSetup::plain(3, 4) });
    sim.run_until("a complete failsafe topology", MINUTE, Simulation::is_ready_for_failsafe).await.unwrap();
    let leader = sim.leader().unwrap();
    sim.servers.state().dcs_hangs_after_renewal[leader] = true;
    for _ in 0..1_000 {
        sim.run_for(Duration::from_millis(100)).await.unwrap();
        assert_eq!(sim.writable(), Some(leader), "{}", sim.dump());
    }
}

/// Otherwise the next agent could lead without the DCS and not ask a member that was added since.
#[tokio::test(start_paused = true)]
async fn the_failsafe_topology_does_not_change_while_an_old_term_is_stored() {
    let config = json!({"ttl": 20, "loop_wait": 10, "retry_timeout": 5, "failsafe_mode": true});
    let mut sim = Simulation::new(ClusterSetup { config, ..ClusterSetup::plain(3, 4) });
    sim.run_until("a complete failsafe topology", MINUTE, Simulation::is_ready_for_failsafe).await.unwrap();
    let topology = |sim: &Simulation| sim.store.get("/service/sim/failsafe");
    let (leader, before) = (sim.leader().unwrap(), topology(&sim));
    // The next agent does not know whether there is a term.
    sim.servers.state().keeps_failsafe_term[leader] = true;
    sim.kill_agent(leader);
    sim.start_agent(leader);
    sim.members[(leader + 1) % 3].power_off();
    sim.run_for(2 * MINUTE).await.unwrap();
    assert_eq!((sim.writable(), topology(&sim)), (Some(leader), before.clone()));
    sim.servers.state().keeps_failsafe_term[leader] = false;
    sim.run_until("the new topology", MINUTE, |sim| topology(sim) != before).await.unwrap();
}

/// A member is suspended while it asks the others for their positions. In the meantime another member is promoted, and
/// dies.
async fn suspended_during_election(sabotage: Option<Sabotage>) -> SimResult {
    let mut setup = ClusterSetup { sabotage, ..ClusterSetup::plain(3, 5) };
    setup.config["synchronous_mode"] = json!("quorum");
    let mut sim = Simulation::new(setup);
    sim.run_until("bootstrap", MINUTE, Simulation::is_settled).await?;
    let leader = sim.leader().unwrap();
    let (suspended, next) = ((leader + 1) % 3, (leader + 2) % 3);
    let is_free = |sim: &Simulation| sim.leader().is_none();
    sim.isolate(leader, true);
    sim.run_until("the end of the lease", MINUTE, is_free).await?;
    sim.run_for(Duration::from_millis(100)).await?;
    sim.members[suspended].freeze_agent(true);
    sim.run_until("failover", MINUTE, move |sim| sim.writable() == Some(next)).await?;
    sim.run_for(MINUTE / 2).await?;
    sim.members[next].power_off();
    sim.run_until("the end of its lease", MINUTE, is_free).await?;
    sim.members[suspended].freeze_agent(false);
    sim.run_for(MINUTE / 2).await?;
    sim.start_agent(next);
    sim.isolate(leader, false);
    sim.run_until("settled cluster", 2 * MINUTE, Simulation::is_settled).await?;
    sim.check_no_lost_rows()
}

#[tokio::test(start_paused = true)]
async fn a_member_suspended_during_an_election_loses_no_rows() {
    suspended_during_election(None).await.unwrap();
    Sabotage::StaleCandidacy.must_cause(suspended_during_election(Some(Sabotage::StaleCandidacy)).await);
}
