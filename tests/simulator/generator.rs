//! Random fault schedules: a cluster, a number of rounds with events, then the end of all faults. The events depend on
//! the current leader, so a schedule is generated while the simulation runs, which records it.

use std::time::Duration;

use pgherd::cluster::Tags;
use serde_json::{Value, json};

use crate::events::{Event, MemberIndex, Network, Operator, Process};
use crate::sabotage::Sabotage;
use crate::schedule::Step;
use crate::servers::MemberSetup;
use crate::simulation::{BUSY_BYTES, ClusterSetup, SimResult, Simulation};
use pgherd_testing::rng::SeededRng;

pub(crate) mod archived;
mod common;
mod special;
pub(crate) mod standby;
pub(crate) mod witnessed;

/// Generates the next events for the current state of a simulation.
type Generator = fn(&mut SeededRng, &Simulation) -> Vec<Step>;

/// Largest difference between the speeds of the DCS's clock and a member's, in thousandths. The safety margin of the
/// lease is a sixth.
const DRIFT: u64 = 100;

/// Runs one seed. Simulations with a deliberate fault have no special events, because they detect it sooner.
pub(crate) async fn play(seed: u64, sabotage: Option<Sabotage>) -> SimResult<Simulation> {
    play_with(seed, sabotage, |members| members).await
}

/// Runs one seed with members in three sites. A few have none.
pub(crate) async fn play_in_sites(seed: u64) -> SimResult<Simulation> {
    let mut rng = SeededRng::new(seed.rotate_left(32));
    let place = |member| MemberSetup { site: rng.percent(90).then(|| format!("dc{}", rng.below(5) / 2)), ..member };
    play_with(seed, None, |members| members.into_iter().map(place).collect()).await
}

async fn play_with(
    seed: u64,
    sabotage: Option<Sabotage>,
    adapt: impl FnOnce(Vec<MemberSetup>) -> Vec<MemberSetup>,
) -> SimResult<Simulation> {
    let mut rng = SeededRng::new(seed);
    let count = 3 + rng.index(3);
    let mut config = config(&mut rng);
    if rng.percent(33) {
        config["failsafe_mode"] = json!(true);
    }
    let is_late = rng.percent(25) && sabotage.is_none();
    let setup = ClusterSetup {
        members: adapt(members(&mut rng, count)),
        config,
        seed: rng.seed(),
        joins_late: is_late.then(|| MemberIndex(rng.index(count))),
        lacks_archive: rng.percent(25),
        drops_claims: seed.is_multiple_of(3),
        has_remote: false,
        may_forget: seed % 4 == 3 || sabotage == Some(Sabotage::TrustMissingKey),
        recovery_bytes: sabotage.is_none().then(|| recovery_bytes(seed)),
        sabotage,
    };
    let mut sim = Simulation::healthy(setup).await?;
    let special = special::FAULT_SETS.iter().filter(|set| rng.percent(set.simulations_percent) && sabotage.is_none());
    let special: Vec<_> = special.collect();
    // Numbers of their own keep the other events of a seed the same.
    let mut image_rng = SeededRng::new(!seed);
    let mut handover_rng = SeededRng::new(seed.reverse_bits());
    let has_images = image_rng.percent(50) && sabotage.is_none();
    for _ in 0..4 + rng.below(8) {
        for set in &special {
            if rng.percent(set.rounds_percent) {
                sim.apply_all((set.generate)(&mut rng, &sim)).await?;
            }
        }
        if sim.may_forget() && rng.percent(25) {
            sim.apply_all(special::forgotten_session(&mut rng, &sim)).await?;
        }
        if sim.config.get("failsafe_mode") == Some(&json!(true)) && rng.percent(20) {
            sim.apply_all(special::outage(&mut rng, &sim)).await?;
        }
        if let Some(member) = sim.late_member().filter(|_| rng.percent(25)) {
            sim.apply(Process::StartAgent(MemberIndex(member))).await?;
        }
        sim.apply_all(common::event(&mut rng, &sim)).await?;
        wait(&mut rng, &mut sim).await?;
        if sabotage.is_none() && handover_rng.percent(15) {
            sim.apply(handover_fault(&mut handover_rng, &sim)).await?;
            wait(&mut handover_rng, &mut sim).await?;
        }
        if has_images && image_rng.percent(50) {
            sim.apply(Process::TakeImage(pick_target(&mut image_rng, &sim, 50))).await?;
        }
    }
    sim.apply(Operator::EndFaults).await?;
    if rng.percent(40) {
        sim.apply_all(isolated_voter(&mut rng, &sim)).await?;
    }
    sim.apply_all(return_from_image(&mut image_rng, &sim)).await?;
    Ok(sim)
}

/// Two clusters of three are busy.
fn recovery_bytes(seed: u64) -> u64 {
    if seed.is_multiple_of(3) { 0 } else { BUSY_BYTES }
}

/// The time between two rounds.
async fn wait(rng: &mut SeededRng, sim: &mut Simulation) -> SimResult {
    let most = if rng.percent(50) { 2_000 } else { 25_000 };
    sim.run_for(Duration::from_millis(20 + rng.below(most))).await
}

/// The leader in this percentage of the cases, because its faults are more likely to matter; else a random member.
fn pick_target(rng: &mut SeededRng, sim: &Simulation, percent: u64) -> MemberIndex {
    let leader = sim.leader().filter(|_| rng.percent(percent));
    MemberIndex(leader.unwrap_or_else(|| rng.index(sim.len())))
}

/// A fault after which the leader may hand over by itself.
fn handover_fault(rng: &mut SeededRng, sim: &Simulation) -> Event {
    let member = pick_target(rng, sim, 85);
    match rng.below(5) {
        0 => Process::KillServer(member).into(),
        1 => Process::KillBackend(member).into(),
        2 => Network::CutReplication(member).into(),
        3 => Network::LosePackets(member).into(),
        _ => Network::NoDcs(member).into(),
    }
}

/// A synchronous standby lacks commits, and can reach nothing but the DCS when the leader dies. In quorum mode it is a
/// candidate; only the missing votes keep it from being promoted. This needs a healthy cluster and hardly ever occurs
/// by chance, so it comes last.
fn isolated_voter(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let voters = sim.voters();
    let is_quorum = sim.config["synchronous_mode"] == json!("quorum");
    let Some(leader) = sim.leader().filter(|_| is_quorum && voters.len() > 1).map(MemberIndex) else {
        return Vec::new();
    };
    let lone = MemberIndex(*rng.pick(&voters));
    let mut steps: Vec<Step> = vec![Network::Cut { from: leader, to: lone }.into()];
    for other in (0..sim.len()).map(MemberIndex).filter(|other| *other != lone) {
        steps.push(Network::Cut { from: lone, to: other }.into());
        steps.push(Network::Cut { from: other, to: lone }.into());
    }
    steps[1].after_ms = 300 + rng.below(4_000);
    steps.push(Process::PowerOff(leader).into());
    steps.push(Step { after_ms: 1_000 * (sim.config["ttl"].as_u64().unwrap() + 5), event: Operator::EndFaults.into() });
    steps
}

/// A host returns from an image that was taken amid the faults. It takes rows with it, so the cluster must be healthy,
/// and a leader must have a successor.
fn return_from_image(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let is_synchronous = sim.config["synchronous_mode"] != json!(false);
    let may_lead = |member: &usize| !sim.servers.state().tags[*member].nofailover();
    let has_successor = !is_synchronous || sim.voters().iter().any(may_lead);
    let may_return = |member: &usize| sim.images[*member].is_some() && (has_successor || sim.leader() != Some(*member));
    let members: Vec<usize> = (0..sim.len()).filter(may_return).collect();
    if members.is_empty() {
        return Vec::new();
    }
    let member = MemberIndex(*rng.pick(&members));
    let most = if rng.percent(50) { 2_000 } else { 45_000 };
    vec![
        Process::ReturnFromImage(member).into(),
        Step { after_ms: rng.below(most), event: Process::StartAgent(member).into() },
        Operator::EndFaults.into(),
    ]
}

fn configure(document: Value) -> Operator {
    let Value::Object(document) = document else { panic!("{document} is not a configuration") };
    Operator::Configure(document)
}

fn config(rng: &mut SeededRng) -> Value {
    let ttl = 20 + rng.below(3) * 5;
    let retry_timeout = 3 + rng.below(4);
    let loop_wait = (1 + rng.below(10)).min(ttl - 2 * retry_timeout);
    let mut config = json!({"ttl": ttl, "loop_wait": loop_wait, "retry_timeout": retry_timeout});
    if rng.percent(25) {
        config["primary_start_timeout"] = json!(if rng.percent(50) { 0 } else { 10 });
    }
    if rng.percent(25) {
        config["primary_stop_timeout"] = json!(5);
    }
    if rng.percent(20) {
        config["check_timeline"] = json!(true);
    }
    if rng.percent(15) {
        config["primary_race_backoff"] = json!(5);
    }
    synchronous(rng, &mut config);
    config
}

fn synchronous(rng: &mut SeededRng, config: &mut Value) {
    config["synchronous_mode"] = match rng.below(4) {
        0 => json!(false),
        1 => json!(true),
        _ => json!("quorum"),
    };
    config["synchronous_mode_strict"] = json!(rng.percent(25));
    config["synchronous_node_count"] = json!(1 + rng.below(2));
    if rng.percent(30) {
        config["maximum_lag_on_syncnode"] = json!(100);
    }
}

fn members(rng: &mut SeededRng, count: usize) -> Vec<MemberSetup> {
    let mut members: Vec<MemberSetup> = (0..count).map(|_| member(rng)).collect();
    if rng.percent(25) {
        // This member is never elected.
        let member = rng.index(count);
        members[member].tags.0.insert("nofailover".into(), json!(true));
    }
    if rng.percent(20) {
        let member = rng.index(count);
        members[member].tags.0.insert("nosync".into(), json!(true));
    }
    if count > 3 && rng.percent(25) {
        let names = ["a", "b", "c", "d", "e"];
        let (member, from) = (rng.index(count), rng.index(count));
        if member != from {
            members[member].tags.0.insert("replicatefrom".into(), json!(names[from]));
        }
    }
    members
}

fn member(rng: &mut SeededRng) -> MemberSetup {
    let mut tags = Tags::new();
    if rng.percent(15) {
        tags.0.insert("failover_priority".into(), json!(1 + rng.below(3)));
    }
    if rng.percent(10) {
        tags.0.insert("sync_priority".into(), json!(1 + rng.below(3)));
    }
    if rng.percent(15) {
        tags.0.insert("clonefrom".into(), json!(true));
    }
    let cannot_rewind = !rng.percent(80);
    let remove_on_rewind_failure = rng.percent(30);
    MemberSetup {
        tags,
        site: None,
        machine: None,
        stops_like_patroni: false,
        cannot_rewind,
        remove_on_divergence: cannot_rewind || rng.percent(10),
        remove_on_rewind_failure,
        rewind_fails: remove_on_rewind_failure && rng.percent(50),
        clock_drift: rng.below(2 * DRIFT + 1).cast_signed() - DRIFT.cast_signed(),
    }
}
