//! A leader with witnesses: what its loss costs, what costs nothing, and which rules keep that safe.

use std::time::Duration;

use pgherd::dcs::Epochs as _;
use serde_json::json;

use super::delayed_release::leader_key;
use crate::simulation::{ClusterSetup, LEADER, SimResult, Simulation};
use crate::witnesses::WitnessFault;

const MINUTE: Duration = Duration::from_secs(60);

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A cluster whose leader has witnesses, and that leader.
async fn witnessed(count: usize, seed: u64, mode: &str) -> (Simulation, usize) {
    witnessed_with(count, seed, mode, false).await
}

async fn witnessed_with(count: usize, seed: u64, mode: &str, is_strict: bool) -> (Simulation, usize) {
    let fast = if mode == "off" { "always" } else { "auto" };
    let config = json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 5, "failsafe_mode": true,
                        "synchronous_mode": mode, "synchronous_mode_strict": is_strict, "fast_failover": fast});
    let mut sim = Simulation::healthy(ClusterSetup { config, ..ClusterSetup::plain(count, seed) }).await.unwrap();
    sim.servers.state().slow_promotions_percent = 0;
    sim.run_until("witnesses", ms(10_000), Simulation::is_witnessed).await.unwrap();
    sim.run_for(ms(1_000 + seed * 20)).await.unwrap();
    let leader = sim.leader().unwrap();
    (sim, leader)
}

/// Runs for some time, in which this server must accept writes.
async fn keeps_writing(sim: &mut Simulation, leader: usize, time: Duration) {
    let stopped = sim.run_until("the end", time, |sim| sim.writable() != Some(leader)).await;
    assert!(stopped.is_err_and(|failure| failure.message.starts_with("the end")), "{}", sim.log_text());
}

async fn other_writes(sim: &mut Simulation, leader: usize) -> SimResult<Duration> {
    sim.run_until("failover", MINUTE, |sim| sim.writable().is_some_and(|now| now != leader)).await
}

#[tokio::test(start_paused = true)]
async fn a_lost_or_isolated_leader_is_replaced_within_two_and_a_half_seconds() {
    for (seed, (count, mode)) in (0..).zip([(2, "on"), (3, "quorum"), (3, "on"), (3, "off"), (5, "quorum"), (4, "off")])
    {
        let (mut sim, leader) = witnessed(count, seed, mode).await;
        sim.isolate(leader, true);
        if seed % 2 == 0 {
            sim.members[leader].power_off();
        }
        let took = other_writes(&mut sim, leader).await.unwrap();
        assert!(took <= ms(2_500), "{count} members, {mode}: {took:?}\n{}", sim.log_text());
        sim.isolate(leader, false);
        sim.ensure_agent(leader);
        sim.run_until("return", MINUTE, |sim| sim.is_healthy() && sim.is_witnessed()).await.unwrap();
        sim.check_no_lost_rows().unwrap();
    }
}

/// The candidate's server has just started, so it has had its `synchronous_standby_names` for less than two seconds.
/// In strict mode its promotion would wait for them, while no server accepts writes.
#[tokio::test(start_paused = true)]
async fn a_switchover_to_a_member_that_has_just_returned_leaves_no_blind_moment() {
    let clusters = [(3, "quorum", false), (3, "quorum", true), (2, "on", true)];
    let cases = clusters.into_iter().flat_map(|it| ["lost replica", "lost leader", "switchover"].map(|by| (it, by)));
    for (seed, case @ ((count, mode, is_strict), absence)) in (0..).zip(cases) {
        let (mut sim, first) = witnessed_with(count, seed, mode, is_strict).await;
        let candidate = if absence == "lost replica" { (first + 1) % count } else { first };
        if absence == "switchover" {
            sim.request_failover(&json!({"leader": sim.name(first)}));
            other_writes(&mut sim, first).await.unwrap();
        } else {
            sim.members[candidate].power_off();
            sim.run_for(MINUTE).await.unwrap();
            sim.ensure_agent(candidate);
        }
        sim.run_until("return", MINUTE, |sim| sim.is_healthy() && sim.voters().contains(&candidate)).await.unwrap();
        let leader = sim.leader().unwrap();
        sim.request_failover(&json!({"leader": sim.name(leader), "member": sim.name(candidate)}));
        sim.run_until("the stop", MINUTE, |sim| sim.writable() != Some(leader)).await.unwrap();
        let outage = other_writes(&mut sim, leader).await.unwrap();
        assert!(outage < ms(1_000), "{case:?}: {outage:?}\n{}", sim.log_text());
        sim.run_for(ms(500)).await.unwrap();
        assert!(sim.voters().len() == count - 1 && sim.is_witnessed(), "{case:?}\n{}", sim.log_text());
    }
}

/// The former leader is a witness, too. It compares its timeline with that of the lost host, which does not answer.
#[tokio::test(start_paused = true)]
async fn a_leader_that_is_lost_just_after_a_switchover_is_replaced_as_fast() {
    for seed in 0..12 {
        let (mut sim, first) = witnessed(3, seed, "quorum").await;
        sim.servers.state().connect_timeout = ms(3_000);
        // The vote needs the former leader's server, so a slow start would add to the time.
        sim.servers.state().longest_start_ms = 300;
        sim.request_failover(&json!({"leader": sim.name(first)}));
        other_writes(&mut sim, first).await.unwrap();
        sim.run_until("witnesses", ms(1_000), Simulation::is_witnessed).await.unwrap();
        sim.run_for(ms(seed * 50)).await.unwrap();
        let leader = sim.leader().unwrap();
        sim.isolate(leader, true);
        sim.members[leader].power_off();
        let took = other_writes(&mut sim, leader).await.unwrap();
        assert!(took < ms(2_500), "{seed}: {took:?}\n{}", sim.log_text());
    }
}

/// The member streams, and the leader is about to add it to `/sync`.
#[tokio::test(start_paused = true)]
async fn a_switchover_waits_for_a_candidate_that_is_about_to_vote() {
    for seed in 0..4 {
        let (mut sim, leader) = witnessed(3, seed, "quorum").await;
        let candidate = (leader + 1) % 3;
        sim.members[candidate].power_off();
        sim.run_for(MINUTE).await.unwrap();
        sim.ensure_agent(candidate);
        sim.run_until("return", MINUTE, |sim| sim.servers.state().servers[candidate].is_up()).await.unwrap();
        sim.run_for(ms(100)).await.unwrap();
        assert!(!sim.voters().contains(&candidate), "{seed}");
        sim.request_failover(&json!({"leader": sim.name(leader), "member": sim.name(candidate)}));
        sim.run_until("the switchover", ms(10_000), |sim| sim.writable() == Some(candidate)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_can_only_send_is_replaced_before_its_lease_ends() {
    let (mut sim, leader) = witnessed(3, 1, "quorum").await;
    // The last one is the DCS, which still executes the requests of the leader.
    (0..=3).filter(|from| *from != leader).for_each(|from| sim.cut(from, leader, true));
    let took = other_writes(&mut sim, leader).await.unwrap();
    assert!(took <= ms(4_500), "{took:?}\n{}", sim.log_text());
}

#[tokio::test(start_paused = true)]
async fn short_faults_and_faults_of_the_dcs_or_the_links_alone_cost_nothing() {
    type Switch<'a> = &'a dyn Fn(&mut Simulation, bool);
    let (mut sim, leader) = witnessed(3, 1, "quorum").await;
    let (other, third) = ((leader + 1) % 3, (leader + 2) % 3);
    let faults: [(u64, Switch); 6] = [
        (1_000, &|sim, is_on| sim.isolate(leader, is_on)),
        (6_000, &|sim, is_on| (0..3).for_each(|member| sim.set_dcs_reachable(member, !is_on))),
        (60_000, &|sim, is_on| [other, third].into_iter().for_each(|member| sim.cut(leader, member, is_on))),
        (30_000, &|sim, is_on| sim.isolate(other, is_on)),
        (5_000, &|sim, is_on| sim.members[leader].freeze_agent(is_on)),
        (5_000, &|sim, is_on| if is_on { sim.kill_agent(leader) } else { sim.start_agent(leader) }),
    ];
    for (time, fault) in faults {
        fault(&mut sim, true);
        keeps_writing(&mut sim, leader, ms(time)).await;
        fault(&mut sim, false);
        keeps_writing(&mut sim, leader, ms(20_000)).await;
        assert!(sim.is_witnessed(), "{}", sim.log_text());
    }
}

#[tokio::test(start_paused = true)]
async fn a_renumbering_of_which_the_guard_is_not_told_costs_nothing() {
    for is_killed in [true, false] {
        let (mut sim, leader) = witnessed(3, 1, "quorum").await;
        let epoch = leader_key(&sim).unwrap();
        if is_killed {
            sim.kill_agent(leader)
        } else {
            sim.members[leader].freeze_agent(true)
        }
        let agent = sim.store.handle("sim", Some(&sim.name(leader)));
        assert!(agent.renumber_leader(epoch).await.unwrap().is_some());
        keeps_writing(&mut sim, leader, ms(5_000)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_key_the_witnesses_have_not_deleted_creates_it_again() {
    let (mut sim, leader) = witnessed(3, 1, "quorum").await;
    let key = sim.store.keys().into_iter().find(|kv| kv.key == LEADER).unwrap();
    sim.store.revoke(&key.session.unwrap());
    keeps_writing(&mut sim, leader, ms(10_000)).await;
    assert!(sim.leader() == Some(leader) && sim.is_witnessed(), "{}", sim.log_text());
}

#[tokio::test(start_paused = true)]
async fn a_longer_fault_only_freezes_the_server() {
    let (mut sim, leader) = witnessed(3, 1, "quorum").await;
    let incarnation = sim.servers.state().servers[leader].incarnation;
    sim.isolate(leader, true);
    sim.run_for(ms(1_600)).await.unwrap();
    sim.isolate(leader, false);
    sim.run_for(ms(5_000)).await.unwrap();
    assert_eq!((sim.writable(), sim.servers.state().servers[leader].incarnation), (Some(leader), incarnation));
}

#[tokio::test(start_paused = true)]
async fn the_agents_of_all_witnesses_restart_in_failsafe_mode() {
    let (mut sim, leader) = witnessed(3, 1, "quorum").await;
    (0..3).for_each(|member| sim.set_dcs_reachable(member, false));
    for member in [leader + 1, leader + 2] {
        keeps_writing(&mut sim, leader, ms(10_000)).await;
        sim.kill_agent(member % 3);
        sim.start_agent(member % 3);
    }
    keeps_writing(&mut sim, leader, ms(3_000)).await;
}

/// The numbers of members and the modes of replication.
const KINDS: [(usize, &str); 6] = [(2, "on"), (2, "quorum"), (2, "off"), (3, "on"), (3, "quorum"), (3, "off")];

/// Without witnesses, none of these faults stops the leader.
#[tokio::test(start_paused = true)]
async fn witnesses_cost_nothing_when_agents_and_guards_end() {
    type Switch<'a> = &'a dyn Fn(&mut Simulation, usize, bool);
    let guard = |sim: &Simulation, is_dead: bool| {
        sim.servers.state().witness_fault = is_dead.then_some(WitnessFault::DeadGuard);
    };
    let dcs = |sim: &mut Simulation, is_lost: bool| (0..sim.len()).for_each(|it| sim.set_dcs_reachable(it, !is_lost));
    let faults: [(&str, Switch); 3] = [
        ("agent and guard are killed", &|sim, leader, is_on| {
            guard(sim, is_on);
            if is_on { sim.kill_agent(leader) } else { sim.start_agent(leader) }
        }),
        ("agent and guard are suspended", &|sim, leader, is_on| {
            guard(sim, is_on);
            sim.members[leader].freeze_agent(is_on);
        }),
        ("the guard is silent during an election of the DCS", &|sim, _, is_on| {
            guard(sim, is_on);
            dcs(sim, is_on);
        }),
    ];
    for (seed, (count, mode)) in (0..).zip(KINDS) {
        let (mut sim, leader) = witnessed(count, seed, mode).await;
        for (what, fault) in faults {
            sim.servers.log(format!("{count} members, {mode}: {what}"));
            fault(&mut sim, leader, true);
            keeps_writing(&mut sim, leader, ms(4_000)).await;
            fault(&mut sim, leader, false);
            keeps_writing(&mut sim, leader, ms(20_000)).await;
            assert!(sim.leader() == Some(leader) && sim.is_witnessed(), "{}", sim.log_text());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_hosts_of_all_replicas_shut_down_with_the_dcs() {
    for (seed, (count, mode)) in (0..).zip(KINDS) {
        let (mut sim, leader) = witnessed(count, seed, mode).await;
        let others = move || (0..count).filter(move |member| *member != leader);
        sim.set_dcs_reachable(leader, false);
        others().for_each(|member| sim.members[member].terminate());
        keeps_writing(&mut sim, leader, ms(4_000)).await;
        assert!(others().all(|member| !sim.members[member].is_running()), "{}", sim.log_text());
    }
}

/// The lease would end after 20 s.
#[tokio::test(start_paused = true)]
async fn a_frozen_server_serves_readers_again_soon_after_its_demotion() {
    for (seed, (count, mode)) in (0..).zip(KINDS) {
        let (mut sim, leader) = witnessed(count, seed, mode).await;
        sim.isolate(leader, true);
        let serves = |sim: &Simulation| {
            let server = &sim.servers.state().servers[leader];
            server.is_up() && server.in_recovery && !server.is_frozen
        };
        let took = sim.run_until("a standby", MINUTE, serves).await.unwrap();
        assert!(took < ms(13_000), "{count} members, {mode}: {took:?}\n{}", sim.log_text());
        keeps_reading(&mut sim, serves).await;
    }
}

async fn keeps_reading(sim: &mut Simulation, serves: impl Fn(&Simulation) -> bool) {
    let stopped = sim.run_until("the end", ms(20_000), |sim| !serves(sim)).await;
    assert!(stopped.is_err_and(|failure| failure.message.starts_with("the end")), "{}", sim.log_text());
}

#[tokio::test(start_paused = true)]
async fn without_any_one_rule_a_server_accepts_writes_without_the_key() {
    use WitnessFault::{AssumedRenumbering, ForgedSilence, LateFreeze, NoFreeze, RefusalAsVeto};
    for fault in [NoFreeze, LateFreeze, AssumedRenumbering, ForgedSilence, RefusalAsVeto] {
        for is_left_out in [false, true] {
            let (mut sim, leader) = witnessed(3, 1, "off").await;
            sim.servers.state().witness_fault = is_left_out.then_some(fault);
            sim.isolate(leader, true);
            let heal =
                |sim: &Simulation, other: usize| [(leader, other), (other, leader)].map(|(a, b)| sim.cut(a, b, false));
            if fault == ForgedSilence {
                heal(&sim, (leader + 1) % 3);
            } else if fault == RefusalAsVeto {
                sim.run_until("deletion", MINUTE, |sim| sim.leader() != Some(leader)).await.unwrap();
                heal(&sim, (leader + 1) % 3);
            }
            let is_unsafe =
                |sim: &Simulation| sim.leader() != Some(leader) && sim.servers.state().servers[leader].is_writable();
            let outcome = sim.run_until("the end", ms(8_000), is_unsafe).await;
            let is_safe = outcome.is_err_and(|failure| failure.message.starts_with("the end"));
            assert_eq!(is_safe, !is_left_out, "{fault:?}\n{}", sim.log_text());
        }
    }
}
