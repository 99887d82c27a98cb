//! An agent is killed while `pg_rewind` or `pg_basebackup` works for it. The child process continues.

use std::time::Duration;

use crate::simulation::{ClusterSetup, SimResult, Simulation};

const MINUTE: Duration = Duration::from_secs(60);

/// A former leader has WAL that no other member has. Its agent is killed during the rewind, and the next agent starts
/// at once.
async fn agent_killed_during_rewind(survive_next_agent: bool) -> SimResult {
    let mut sim = Simulation::healthy(ClusterSetup::plain(3, 6)).await?;
    sim.servers.state().children.survive_next_agent = survive_next_agent;
    let leader = sim.leader().unwrap();
    sim.isolate(leader, true);
    sim.run_until("failover", MINUTE, |sim| sim.writable().is_some_and(|now| now != leader)).await?;
    sim.isolate(leader, false);
    sim.run_until("a rewind", MINUTE, |sim| sim.servers.state().children.is_child_running(leader)).await?;
    sim.kill_agent(leader);
    // Over a slow network the rewind takes longer.
    sim.servers.state().children.slow_down(MINUTE / 2);
    sim.start_agent(leader);
    sim.run_until("rejoin", MINUTE, Simulation::is_healthy).await?;
    sim.run_for(MINUTE).await?;
    sim.run_until("settled cluster", MINUTE, Simulation::is_healthy).await?;
    sim.check_no_lost_rows()
}

#[tokio::test(start_paused = true)]
async fn the_next_agent_stops_an_orphaned_rewind() {
    agent_killed_during_rewind(false).await.unwrap();
    let failure = agent_killed_during_rewind(true).await.unwrap_err();
    assert!(failure.message.contains("data directory of a running server"), "{failure:?}");
}

/// The agent of a former leader is killed during a rewind, and its source dies. The data may contain changes that the
/// next leader lacks, so only a new copy helps.
#[tokio::test(start_paused = true)]
async fn an_interrupted_rewind_is_not_repeated_from_another_leader() {
    let mut sim = Simulation::healthy(ClusterSetup::plain(3, 8)).await.unwrap();
    let first = sim.leader().unwrap();
    sim.isolate(first, true);
    sim.run_until("failover", MINUTE, |sim| sim.writable().is_some_and(|now| now != first)).await.unwrap();
    let second = sim.writable().unwrap();
    sim.isolate(first, false);
    sim.run_until("a rewind", MINUTE, |sim| sim.servers.state().children.is_child_running(first)).await.unwrap();
    sim.kill_agent(first);
    sim.servers.state().children.slow_down(10 * MINUTE);
    sim.members[second].power_off();
    let third = 3 - first - second;
    sim.run_until("the next failover", MINUTE, |sim| sim.writable() == Some(third)).await.unwrap();
    sim.start_agent(first);
    let streams = |sim: &Simulation| sim.servers.state().servers[first].is_streaming();
    sim.run_until("a new copy", 2 * MINUTE, streams).await.unwrap();
    assert!(!sim.log_text().contains(&format!("{}: rewound", sim.name(first))), "{}", sim.dump());
}

/// The machine loses power during a rewind. When it is back, there is no other member to rewind from.
#[tokio::test(start_paused = true)]
async fn a_half_rewound_server_is_not_started() {
    let mut sim = Simulation::healthy(ClusterSetup::plain(3, 7)).await.unwrap();
    let leader = sim.leader().unwrap();
    sim.isolate(leader, true);
    sim.run_until("failover", MINUTE, |sim| sim.writable().is_some_and(|now| now != leader)).await.unwrap();
    sim.isolate(leader, false);
    sim.run_until("a rewind", MINUTE, |sim| sim.servers.state().children.is_child_running(leader)).await.unwrap();
    for member in &mut sim.members {
        member.power_off();
    }
    sim.start_agent(leader);
    let incarnation = sim.servers.state().servers[leader].incarnation;
    sim.run_for(2 * MINUTE).await.unwrap();
    assert_eq!(sim.servers.state().servers[leader].incarnation, incarnation);
    assert!(!sim.servers.state().servers[leader].is_alive(), "{}", sim.dump());
    for member in (0..3).filter(|member| *member != leader) {
        sim.start_agent(member);
    }
    sim.run_until("settled cluster", 2 * MINUTE, Simulation::is_healthy).await.unwrap();
}
