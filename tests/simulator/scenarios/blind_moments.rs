//! Whenever commits begin to wait for other standbys, these can take over a moment later.

use std::time::Duration;

use pgherd::cluster::Tags;
use serde_json::{Value, json};

use crate::events::{MemberIndex, Operator};
use crate::simulation::{ClusterSetup, Simulation, TICK};

const MINUTE: Duration = Duration::from_secs(60);

/// A leader has this long to see that a standby has all commits, to write `/sync`, and to get witnesses.
const MOMENT: Duration = Duration::from_millis(300);

/// The number of members, `synchronous_mode`, `synchronous_mode_strict` and `synchronous_node_count`.
type Kind = (usize, &'static str, bool, usize);

const KINDS: [Kind; 9] = [
    (2, "on", false, 1),
    (2, "on", true, 1),
    (2, "quorum", false, 1),
    (3, "on", false, 1),
    (3, "on", true, 1),
    (3, "quorum", false, 1),
    (3, "quorum", true, 1),
    (5, "on", false, 2),
    (5, "quorum", false, 2),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Switchover,
    /// All other replicas stream from the candidate, so `/sync` names only the candidate.
    SwitchoverInCascade,
    /// The synchronous standbys get the tag `nosync`, and other members take their place.
    Replacement,
    /// No replica was synchronous.
    FirstStandbys,
}

async fn cluster((count, mode, is_strict, node_count): Kind, seed: u64) -> Simulation {
    let config = json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 5, "fast_failover": "auto", "synchronous_mode": mode,
                        "synchronous_mode_strict": is_strict, "synchronous_node_count": node_count});
    let mut sim = Simulation::healthy(ClusterSetup { config, ..ClusterSetup::plain(count, seed) }).await.unwrap();
    sim.servers.state().slow_promotions_percent = 0;
    sim.servers.state().longest_reload_ms = 20;
    sim.run_for(MINUTE / 10).await.unwrap();
    sim
}

async fn tag(sim: &mut Simulation, members: &[usize], tags: &Value) {
    for member in members {
        let tags: Tags = serde_json::from_value(tags.clone()).unwrap();
        sim.apply(Operator::Tags { member: MemberIndex(*member), tags }).await.unwrap();
    }
}

/// Begins the change. Returns the leader after it.
async fn begin(sim: &mut Simulation, change: Change) -> usize {
    let (leader, voters) = (sim.leader().unwrap(), sim.voters());
    let replicas = Vec::from_iter((0..sim.len()).filter(|member| *member != leader));
    match change {
        Change::Switchover | Change::SwitchoverInCascade => {
            let candidate = voters[0];
            if change == Change::SwitchoverInCascade {
                let others = Vec::from_iter(replicas.into_iter().filter(|member| *member != candidate));
                tag(sim, &others, &json!({"replicatefrom": sim.name(candidate)})).await;
                sim.run_for(MINUTE / 10).await.unwrap();
            }
            sim.request_failover(&json!({"leader": sim.name(leader), "member": sim.name(candidate)}));
            sim.run_until("the switchover", MINUTE, |sim| sim.writable() == Some(candidate)).await.unwrap();
            candidate
        }
        Change::Replacement => {
            tag(sim, &voters, &json!({"nosync": true})).await;
            leader
        }
        Change::FirstStandbys => {
            tag(sim, &replicas, &json!({"nosync": true})).await;
            sim.run_for(MINUTE / 10).await.unwrap();
            tag(sim, &replicas, &json!({})).await;
            leader
        }
    }
}

/// In the next seconds: the longest time in which commits wait for a standby that streams, but fast failover is off,
/// and the longest time in which they wait only for missing standbys, while another one streams.
async fn watch(sim: &mut Simulation, leader: usize) -> [Duration; 2] {
    let (mut lasting, mut longest) = ([Duration::ZERO; 2], [Duration::ZERO; 2]);
    for _ in 0..400 {
        sim.run_for(TICK).await.unwrap();
        let is_protected = sim.is_witnessed() && !sim.voters().is_empty();
        let state = sim.servers.state();
        let names = &state.servers[leader].sync_names.current.names;
        let streams = |member: &usize| state.servers[*member].receiver.is_some_and(|it| it.from == leader);
        let able = || (0..sim.len()).filter(streams).filter(|member| !state.tags[*member].nosync());
        let is_awaited = able().any(|member| names.contains(&sim.name(member)));
        let holds = [is_awaited && !is_protected, !names.is_empty() && !is_awaited && able().count() > 0];
        for at in 0..2 {
            lasting[at] = if holds[at] { lasting[at] + TICK } else { Duration::ZERO };
            longest[at] = longest[at].max(lasting[at]);
        }
    }
    longest
}

/// Loses the leader's host. Returns whether another member accepts writes after the usual time.
async fn is_replaced_fast(sim: &mut Simulation, leader: usize) -> bool {
    sim.isolate(leader, true);
    sim.members[leader].power_off();
    sim.run_for(Duration::from_millis(2_500)).await.unwrap();
    sim.writable().is_some_and(|now| now != leader) && sim.check_no_lost_rows().is_ok()
}

#[tokio::test(start_paused = true)]
async fn standbys_can_take_over_a_moment_after_commits_begin_to_wait_for_them() {
    let changes = [Change::Switchover, Change::SwitchoverInCascade, Change::Replacement, Change::FirstStandbys];
    let cases = KINDS.into_iter().flat_map(|kind| changes.map(|change| (kind, change)));
    let is_possible = |&((count, mode, ..), change): &(Kind, Change)| match change {
        Change::Switchover | Change::FirstStandbys => true,
        Change::SwitchoverInCascade => count > 2,
        Change::Replacement => count > 2 && mode == "on",
    };
    let mut failures = Vec::new();
    for (seed, case @ (kind, change)) in (0..).zip(cases.filter(is_possible)) {
        let mut sim = cluster(kind, seed).await;
        let leader = begin(&mut sim, change).await;
        let [blind, stalled] = watch(&mut sim, leader).await;
        // In strict mode, the former leader stays in `/sync` if it returns within a second.
        let awaits_former_leader = matches!(kind, (_, "on", true, _)) && change != Change::Replacement;
        let longest_stall = if awaits_former_leader { MOMENT + Duration::from_secs(1) } else { MOMENT };
        if blind > MOMENT || stalled > longest_stall {
            failures.push(format!("{case:?}: blind for {blind:?}, stalled for {stalled:?}"));
        }
        assert!(is_replaced_fast(&mut sim, leader).await, "{case:?}\n{}", sim.log_text());
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Its member key stays for `ttl`.
#[tokio::test(start_paused = true)]
async fn a_member_that_was_stopped_is_not_awaited_as_a_witness() {
    let cases = KINDS.into_iter().filter(|kind| kind.0 > 2).flat_map(|kind| [(kind, false), (kind, true)]);
    for (seed, case @ (kind, is_leader)) in (0..).zip(cases) {
        let mut sim = cluster(kind, seed).await;
        let stopped = if is_leader { sim.leader().unwrap() } else { sim.voters()[0] };
        sim.members[stopped].terminate();
        sim.run_until("its end", MINUTE, |sim| !sim.members[stopped].is_running()).await.unwrap();
        sim.run_for(Duration::from_secs(3)).await.unwrap();
        let leader = sim.leader().unwrap();
        assert!(is_replaced_fast(&mut sim, leader).await, "{case:?}\n{}", sim.log_text());
    }
}

/// Replacing the former leader would leave `/sync` without a standby for a moment.
#[tokio::test(start_paused = true)]
async fn a_strict_leader_keeps_its_predecessor_for_a_second_after_a_switchover() {
    for seed in 0..6 {
        let mut sim = cluster((3, "on", true, 1), seed).await;
        let first = sim.leader().unwrap();
        begin(&mut sim, Change::Switchover).await;
        sim.run_for(Duration::from_millis(900)).await.unwrap();
        assert_eq!(sim.voters(), [first], "{seed}\n{}", sim.log_text());
    }
}
