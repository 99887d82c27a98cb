//! Schedules for standby clusters: the remote primary continues to write, fails over, dies and returns; an operator
//! promotes the cluster and turns it into a standby cluster again; and all faults that other clusters have.

use pgherd::cluster::Tags;

use super::{common, configure, pick_target, wait};
use crate::events::{MemberIndex, Operator, Process, Remote};
use crate::remote::{SECTION, section};
use crate::sabotage::Sabotage;
use crate::schedule::Step;
use crate::servers::MemberSetup;
use crate::simulation::{ClusterSetup, SimResult, Simulation};
use pgherd_testing::rng::SeededRng;

/// Runs one seed.
pub(crate) async fn play(seed: u64, sabotage: Option<Sabotage>) -> SimResult<Simulation> {
    let mut rng = SeededRng::new(seed);
    let count = 3 + rng.index(2);
    let mut config = super::config(&mut rng);
    config[SECTION] = section();
    let members = members(&mut rng, count);
    let own = rng.seed();
    let setup = ClusterSetup {
        members,
        config,
        seed: own,
        joins_late: None,
        lacks_archive: false,
        drops_claims: false,
        recovery_bytes: Some(super::recovery_bytes(seed)),
        has_remote: true,
        may_forget: false,
        sabotage,
    };
    let mut sim = Simulation::healthy(setup).await?;
    for _ in 0..4 + rng.below(8) {
        let generate = if rng.percent(45) { remote_event } else { common::event };
        sim.apply_all(generate(&mut rng, &sim)).await?;
        wait(&mut rng, &mut sim).await?;
    }
    sim.apply(Operator::EndFaults).await?;
    // Without faults, change the kind of the cluster once in each direction.
    for _ in 0..2 {
        sim.apply_all(change_cluster_kind(&mut rng, &sim)).await?;
        sim.apply(Operator::EndFaults).await?;
    }
    Ok(sim)
}

/// All members can be rewound: a standby cluster never removes diverged data by itself.
fn members(rng: &mut SeededRng, count: usize) -> Vec<MemberSetup> {
    let are_plain = rng.percent(70);
    let member = |setup: MemberSetup| MemberSetup {
        tags: if are_plain { Tags::new() } else { setup.tags },
        clock_drift: setup.clock_drift,
        ..MemberSetup::default()
    };
    super::members(rng, count).into_iter().map(member).collect()
}

/// An event of the remote primary, or a change between standby cluster and normal cluster.
fn remote_event(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let member = pick_target(rng, sim, 60);
    let lost_rows = if rng.percent(50) { 0 } else { rng.below(80) };
    let fails_over = Remote::RemoteFailsOver { lost_rows };
    match rng.below(12) {
        0 | 1 => vec![Remote::RemoteDies.into()],
        2 | 3 => vec![Remote::RemoteReturns.into()],
        4 | 5 => vec![fails_over.into()],
        6 => vec![Remote::CutRemote(member).into()],
        7 => vec![Process::PowerOff(member).into(), fails_over.into()],
        8 => vec![Remote::RemoteSuspended.into()],
        _ if sim.is_paused() => Vec::new(),
        _ => change_cluster_kind(rng, sim),
    }
}

/// The operator promotes the cluster, or turns it into a standby cluster again. The remote primary is then the one that
/// has continued in the meantime, or one that was rebuilt from this cluster's data.
fn change_cluster_kind(rng: &mut SeededRng, sim: &Simulation) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut config = sim.document();
    if sim.is_standby_cluster() {
        if rng.percent(50) {
            steps.push(Remote::RemoteStops.into());
        }
        config.shift_remove(SECTION);
    } else {
        if let Some(member) = sim.writable().filter(|_| rng.percent(50)) {
            steps.push(Remote::RebuildRemote(MemberIndex(member)).into());
        }
        config.insert(SECTION.into(), section());
    }
    steps.push(configure(config.into()).into());
    steps
}
