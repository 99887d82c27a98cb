//! A leader that hands over by itself, after a crash or with a half-broken network, and the times without witnesses.

use std::time::Duration;

use serde_json::{Value, json};

use super::delayed_release::leader_key;
use crate::events::{Event, MemberIndex, Network, Process};
use crate::simulation::{BUSY_BYTES, ClusterSetup, Simulation};

const MINUTE: Duration = Duration::from_secs(60);

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A settled cluster in quorum mode with these changes, and its leader.
async fn cluster(count: usize, changes: &Value, recovery_bytes: u64) -> (Simulation, usize) {
    let mut config =
        json!({"ttl": 30, "loop_wait": 5, "retry_timeout": 5, "synchronous_mode": "quorum", "fast_failover": "auto"});
    config.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    let setup = ClusterSetup { config, recovery_bytes: Some(recovery_bytes), ..ClusterSetup::plain(count, 1) };
    let mut sim = Simulation::healthy(setup).await.unwrap();
    sim.servers.state().slow_promotions_percent = 0;
    sim.run_for(ms(35_000)).await.unwrap();
    let leader = sim.leader().unwrap();
    (sim, leader)
}

/// The longest time without an acknowledged commit within the next 40 s.
async fn longest_pause(sim: &mut Simulation) -> Duration {
    let (mut count, mut pause, mut longest) = (0, Duration::ZERO, Duration::ZERO);
    for _ in 0..400 {
        sim.run_for(ms(100)).await.unwrap();
        let before = std::mem::replace(&mut count, sim.servers.state().acknowledged_count);
        pause = if count == before { pause + ms(100) } else { Duration::ZERO };
        longest = longest.max(pause);
    }
    longest
}

async fn heals_without_loss(sim: &mut Simulation) {
    sim.apply(Network::Heal).await.unwrap();
    sim.run_until("health", 2 * MINUTE, Simulation::is_healthy).await.unwrap();
    sim.check_no_lost_rows().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_crash_takes_the_faster_safe_way() {
    let crashes: [fn(MemberIndex) -> Process; 2] = [Process::KillServer, Process::KillBackend];
    for crash in crashes {
        for (count, changes, recovery_bytes, fails_over) in [
            (3, json!({}), BUSY_BYTES, true),
            (3, json!({"synchronous_mode": true}), BUSY_BYTES, true),
            (3, json!({"synchronous_mode_strict": true, "failsafe_mode": true}), BUSY_BYTES, true),
            (2, json!({"synchronous_mode": true}), BUSY_BYTES, true),
            (3, json!({}), 0, false),
            (3, json!({"synchronous_mode": false}), BUSY_BYTES, false),
            (3, json!({"primary_start_timeout": 300}), BUSY_BYTES, false),
            (2, json!({"synchronous_mode_strict": true}), BUSY_BYTES, false),
        ] {
            let (mut sim, leader) = cluster(count, &changes, recovery_bytes).await;
            sim.apply(crash(MemberIndex(leader))).await.unwrap();
            let took = sim.run_until("a primary", MINUTE, |sim| sim.writable().is_some()).await.unwrap();
            let is_as_expected = (sim.writable() != Some(leader)) == fails_over && (!fails_over || took < ms(1_000));
            assert!(is_as_expected, "{count} members, {changes}: {took:?}\n{}", sim.log_text());
            heals_without_loss(&mut sim).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovery_that_is_far_slower_than_expected_is_given_up() {
    let (mut sim, leader) = cluster(3, &json!({}), 0).await;
    sim.servers.state().start_delay[leader] = MINUTE;
    sim.servers.kill(leader);
    let took = sim.run_until("a primary", MINUTE, |sim| sim.writable().is_some()).await.unwrap();
    assert!(took < ms(7_000), "{took:?}\n{}", sim.log_text());
    sim.servers.state().start_delay[leader] = Duration::ZERO;
    heals_without_loss(&mut sim).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_half_broken_network_hands_over() {
    let faults: [fn(MemberIndex) -> Network; 3] = [Network::CutReplication, Network::LosePackets, Network::NoDcs];
    for (fault, mode) in faults.into_iter().flat_map(|fault| [(fault, json!("quorum")), (fault, json!(true))]) {
        let (mut sim, leader) = cluster(3, &json!({"synchronous_mode": mode}), 0).await;
        let fault = fault(MemberIndex(leader));
        sim.apply(fault.clone()).await.unwrap();
        let pause = longest_pause(&mut sim).await;
        let has_handed_over = sim.writable().is_some_and(|now| now != leader);
        assert!(has_handed_over && pause <= ms(4_000), "{fault:?}, {mode}: {pause:?}\n{}", sim.log_text());
        heals_without_loss(&mut sim).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_stays_if_no_member_is_better_off() {
    type Faults = fn(usize) -> Vec<Event>;
    fn at(member: usize) -> MemberIndex {
        MemberIndex(member % 3)
    }
    let cases: [(&str, usize, Value, Faults); 6] = [
        ("all lose packets", 3, json!({}), |_| (0..3).map(|i| Network::LosePackets(at(i)).into()).collect()),
        ("a standby loses packets", 3, json!({}), |leader| vec![Network::LosePackets(at(leader + 1)).into()]),
        ("a standby is cut off", 3, json!({}), |leader| vec![Network::CutReplication(at(leader + 1)).into()]),
        ("one standby", 2, json!({}), |leader| vec![Network::CutReplication(at(leader)).into()]),
        ("rows would be lost", 3, json!({"synchronous_mode": false, "fast_failover": "always"}), |leader| {
            vec![Network::CutReplication(at(leader)).into()]
        }),
        ("failsafe mode", 3, json!({"failsafe_mode": true}), |leader| vec![Network::NoDcs(at(leader)).into()]),
    ];
    for (what, count, changes, faults) in cases {
        let (mut sim, leader) = cluster(count, &changes, 0).await;
        let incarnation = sim.servers.state().servers[leader].incarnation;
        for fault in faults(leader) {
            sim.apply(fault).await.unwrap();
        }
        sim.run_for(MINUTE).await.unwrap();
        let now = (sim.writable(), sim.servers.state().servers[leader].incarnation);
        assert_eq!(now, (Some(leader), incarnation), "{what}\n{}", sim.log_text());
    }
}

/// The DCS fails for all, and executes the deletion of a witness when it is back. The leader has resigned, or was cut
/// off from its witnesses.
#[tokio::test(start_paused = true)]
async fn a_late_deletion_finds_no_leader_with_that_key() {
    for (is_cut_off, failsafe_mode) in [(false, false), (true, false), (true, true)] {
        let (mut sim, leader) = cluster(3, &json!({"failsafe_mode": failsafe_mode}), 0).await;
        let given_up = leader_key(&sim).unwrap();
        sim.isolate(leader, is_cut_off);
        sim.apply(Network::NoDcsForAll).await.unwrap();
        // The leader gives up after two thirds of its lease at the latest.
        sim.run_for(ms(24_000)).await.unwrap();
        assert_eq!((sim.writable(), sim.leader(), leader_key(&sim)), (None, Some(leader), Some(given_up)));
        sim.apply(Network::Heal).await.unwrap();
        for other in (1..3).filter(|_| is_cut_off) {
            sim.apply(Network::NoDcs(MemberIndex((leader + other) % 3))).await.unwrap();
        }
        sim.run_until("a primary", MINUTE, |sim| sim.writable().is_some()).await.unwrap();
        assert_ne!(leader_key(&sim), Some(given_up), "{is_cut_off}, {failsafe_mode}\n{}", sim.log_text());
        heals_without_loss(&mut sim).await;
    }
}

#[tokio::test(start_paused = true)]
async fn witnesses_return_within_half_a_second() {
    let has_all = |sim: &Simulation| sim.writable().is_some() && !sim.voters().is_empty();
    for mode in [json!("quorum"), json!(true)] {
        let (mut sim, leader) = cluster(3, &json!({"synchronous_mode": mode}), BUSY_BYTES).await;
        sim.isolate(leader, true);
        sim.run_for(ms(700)).await.unwrap();
        sim.isolate(leader, false);
        sim.run_for(ms(300)).await.unwrap();
        let after_silence = sim.run_until("witnesses", MINUTE, Simulation::is_witnessed).await.unwrap();
        sim.run_for(ms(5_000)).await.unwrap();
        sim.servers.kill(leader);
        sim.run_until("a failover", MINUTE, has_all).await.unwrap();
        let after_failover = sim.run_until("witnesses", MINUTE, Simulation::is_witnessed).await.unwrap();
        assert!(after_silence.max(after_failover) <= ms(500), "{mode}: {after_silence:?}, {after_failover:?}");
    }
}
