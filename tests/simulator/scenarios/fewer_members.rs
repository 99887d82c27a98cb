//! The leader goes together with other members: they are stopped, or their machine is lost.

use std::time::Duration;

use serde_json::json;

use crate::simulation::{ClusterSetup, SimResult, Simulation};

const MINUTE: Duration = Duration::from_secs(60);

/// The values of `synchronous_mode`, `synchronous_node_count` and `synchronous_mode_strict`.
type Mode = (&'static str, u32, bool);

const MODES: [Mode; 7] = [
    ("off", 1, false),
    ("on", 1, false),
    ("on", 2, false),
    ("on", 1, true),
    ("quorum", 1, false),
    ("quorum", 2, false),
    ("quorum", 1, true),
];

async fn settled(setup: ClusterSetup, (mode, count, is_strict): Mode) -> SimResult<Simulation> {
    let config = json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 5, "failsafe_mode": true, "fast_failover": "auto",
        "synchronous_mode": mode, "synchronous_node_count": count, "synchronous_mode_strict": is_strict});
    let mut sim = Simulation::healthy(ClusterSetup { config, ..setup }).await?;
    sim.servers.state().slow_promotions_percent = 0;
    sim.run_for(Duration::from_secs(8)).await?;
    Ok(sim)
}

/// Stops `count` members, each time the one that is needed most: the leader, or else a synchronous standby.
async fn stop(sim: &mut Simulation, count: usize, gap: Duration, is_leader_last: bool) -> SimResult {
    let mut stopped = Vec::new();
    while stopped.len() < count {
        let spared = sim.leader().filter(|_| is_leader_last && stopped.len() + 1 < count);
        let mut by_need = sim.leader().into_iter().chain(sim.voters()).chain(0..sim.len());
        let next = by_need.find(|member| !stopped.contains(member) && Some(*member) != spared).unwrap();
        sim.members[next].terminate();
        stopped.push(next);
        sim.run_for(gap).await?;
    }
    let have_ended = |sim: &Simulation| stopped.iter().all(|member| sim.members[*member].has_exited());
    sim.run_until("the end of the agents", MINUTE, have_ended).await.map(drop)
}

/// The cases take turns with the numbers of `staying` members.
async fn a_leader_is_left(members: usize, staying: &[usize]) {
    let mut wrong = Vec::new();
    // The milliseconds between two signals, and whether the leader gets the last one.
    let orders = [(0, false), (100, false), (300, false), (700, false), (1_500, false), (40, true), (1_000, true)];
    let cases = MODES.into_iter().flat_map(|mode| orders.map(|order| (mode, order)));
    for ((seed, (mode, order)), staying) in (0..).zip(cases).zip(staying.iter().cycle()) {
        let case = async {
            let mut sim = settled(ClusterSetup::plain(members, seed), mode).await?;
            stop(&mut sim, members - staying, Duration::from_millis(order.0), order.1).await?;
            // That is too short for a leader key to expire.
            sim.run_until("a leader", Duration::from_secs(10), |sim| sim.writable().is_some()).await?;
            sim.check_no_lost_rows()
        };
        wrong.extend(case.await.err().map(|failure| (format!("{mode:?} {order:?}: {}", failure.message), failure)));
    }
    assert!(wrong.is_empty(), "{:?}\n{:#?}", wrong[0].1, Vec::from_iter(wrong.iter().map(|(case, _)| case)));
}

#[tokio::test(start_paused = true)]
async fn three_members_become_one() {
    a_leader_is_left(3, &[1]).await;
}

#[tokio::test(start_paused = true)]
async fn five_members_become_three_two_or_one() {
    a_leader_is_left(5, &[3, 2, 1]).await;
}

/// The key and the WAL sender of the lost standby still exist when the leader is told to stop.
#[tokio::test(start_paused = true)]
async fn a_leader_is_left_if_a_standby_was_just_lost() {
    let mut wrong = Vec::new();
    for (mode, gap_ms) in [MODES[0], MODES[1], MODES[4]].into_iter().flat_map(|mode| [(mode, 0), (mode, 1_500)]) {
        let case = async {
            let mut sim = settled(ClusterSetup::plain(3, gap_ms), mode).await?;
            let leader = sim.leader().unwrap();
            let lost = sim.voters().into_iter().next().unwrap_or((leader + 1) % 3);
            sim.isolate(lost, true);
            sim.run_for(Duration::from_millis(gap_ms)).await?;
            stop(&mut sim, 1, Duration::ZERO, false).await?;
            sim.run_until("a leader", Duration::from_secs(10), |sim| sim.writable().is_some()).await?;
            sim.check_no_lost_rows()
        };
        wrong.extend(case.await.err().map(|failure| (format!("{mode:?} {gap_ms}: {}", failure.message), failure)));
    }
    assert!(wrong.is_empty(), "{:?}\n{:#?}", wrong[0].1, Vec::from_iter(wrong.iter().map(|(case, _)| case)));
}

#[tokio::test(start_paused = true)]
async fn the_stop_of_a_whole_cluster_is_not_postponed() {
    for mode in MODES {
        let mut sim = settled(ClusterSetup::plain(3, 1), mode).await.unwrap();
        let began = tokio::time::Instant::now();
        stop(&mut sim, 3, Duration::ZERO, false).await.unwrap();
        assert!(began.elapsed() < Duration::from_secs(5), "{mode:?}: {}", sim.log_text());
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_stops_as_soon_as_its_successor_streams() {
    for mode in [MODES[0], MODES[4]] {
        let mut sim = settled(ClusterSetup::plain(3, 1), mode).await.unwrap();
        stop(&mut sim, 1, Duration::ZERO, false).await.unwrap();
        sim.run_until("a leader", MINUTE, |sim| sim.writable().is_some()).await.unwrap();
        let began = tokio::time::Instant::now();
        stop(&mut sim, 1, Duration::ZERO, false).await.unwrap();
        assert!(began.elapsed() < Duration::from_secs(5), "{mode:?}: {}", sim.log_text());
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_leader_of_a_stopped_cluster_leads_alone() {
    for mode in MODES {
        let mut sim = settled(ClusterSetup::plain(3, 1), mode).await.unwrap();
        let leader = sim.leader().unwrap();
        stop(&mut sim, 3, Duration::ZERO, false).await.unwrap();
        sim.ensure_agent(leader);
        sim.run_until(&format!("{mode:?}: a leader"), MINUTE, |sim| sim.writable().is_some()).await.unwrap();
        sim.check_no_lost_rows().unwrap();
    }
}

/// Such a member may take a needed vote or the only copy with it, so it returns.
#[tokio::test(start_paused = true)]
async fn a_member_that_stops_like_patroni_costs_no_row_and_holds_up_no_stop() {
    for (mode, other) in [MODES[1], MODES[4]].into_iter().flat_map(|mode| [0, 1, 2].map(|other| (mode, other))) {
        let mut setup = ClusterSetup::plain(3, 1);
        setup.members[other].stops_like_patroni = true;
        let mut sim = settled(setup, mode).await.unwrap();
        sim.run_for(Duration::from_secs(12)).await.unwrap();
        stop(&mut sim, 2, Duration::ZERO, false).await.unwrap();
        sim.ensure_agent(other);
        sim.run_until(&format!("{mode:?} {other}: a leader"), MINUTE, |sim| sim.writable().is_some()).await.unwrap();
        sim.check_no_lost_rows().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn each_commit_leaves_the_machine_of_the_leader() {
    // With two members on each machine, every leader has a neighbour.
    for (mode, machines) in MODES[1..].iter().flat_map(|mode| [[1, 1, 2, 2], [1, 2, 1, 2]].map(|it| (*mode, it))) {
        let mut setup = ClusterSetup::plain(4, 1);
        setup.members.iter_mut().zip(machines).for_each(|(member, it)| member.machine = Some(it.to_string()));
        let mut sim = settled(setup, mode).await.unwrap();
        let lost = machines[sim.leader().unwrap()];
        assert!(sim.voters().iter().all(|voter| machines[*voter] != lost), "{mode:?}: {}", sim.dump());
        for member in (0..4).filter(|member| machines[*member] == lost) {
            sim.isolate(member, true);
            sim.members[member].power_off();
        }
        sim.run_until("a leader", MINUTE, |sim| sim.writable().is_some_and(|it| machines[it] != lost)).await.unwrap();
        sim.check_no_lost_rows().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_quorum_switches_over_to_a_standby_on_the_machine_of_the_leader() {
    for mode in &MODES[4..] {
        let mut setup = ClusterSetup::plain(4, 1);
        setup.members.iter_mut().zip([1, 1, 2, 2]).for_each(|(member, it)| member.machine = Some(it.to_string()));
        let mut sim = settled(setup, *mode).await.unwrap();
        let leader = sim.leader().unwrap();
        let neighbour = leader ^ 1;
        sim.request_failover(&json!({"leader": sim.name(leader), "member": sim.name(neighbour)}));
        sim.run_until("the switchover", MINUTE, |sim| sim.writable() == Some(neighbour)).await.unwrap();
        sim.run_for(Duration::from_secs(8)).await.unwrap();
        assert!(!sim.voters().contains(&leader), "{mode:?}: {}", sim.dump());
        sim.check_no_lost_rows().unwrap();
    }
}
