//! The rules of a fleet on machines that a platform starts and ends, with partitions and outages of the repository.
//! PostgreSQL and etcd are a few lines here: a cluster has a leader while a majority of its voters is together.
//! `FLEETS=0..100000 cargo test -p pgherd-simulator fleet::` runs other seeds.

pub(crate) mod founder;
mod world;

use std::ops::Range;
use std::time::Duration;

use pgherd::cluster::fleet::DataOrigin;
use pgherd::config::fleet::FleetPolicy;

use pgherd_testing::rng::SeededRng;
use world::{Defect, World};

const TEN_MINUTES: Duration = Duration::from_secs(600);

/// Ticks in which a fleet without faults must become whole: a silence, a recovery, and another silence.
const SETTLING: u32 = 250;

fn policy(size: usize, recovers: bool) -> FleetPolicy {
    FleetPolicy { size, forget_after: TEN_MINUTES, recover_after: recovers.then_some(TEN_MINUTES), has_own_etcd: true }
}

fn seeds() -> Range<u64> {
    let range = std::env::var("FLEETS").unwrap_or_else(|_| "0..300".to_owned());
    let (from, to) = range.split_once("..").expect("FLEETS is FROM..TO");
    from.parse().unwrap()..to.parse().unwrap()
}

/// Applies one fault, or ends one, on each machine with some probability.
fn disturb(world: &mut World, rng: &mut SeededRng, loses_repository: bool) -> Result<(), String> {
    if rng.one_in(4) {
        world.rotate_authority();
        // A fault comes at any step of the key's replacement.
        world.run(*rng.pick(&[0, 1, 2, 3]))?;
    }
    let (kind, share) = (rng.below(10), *rng.pick(&[20, 50, 70, 100]));
    for name in world.names() {
        match kind {
            _ if !rng.percent(share) => {}
            0 | 1 => world.terminate(&name, rng.one_in(2)),
            2 | 3 => world.switch_off(&name, rng.one_in(2)),
            4 | 5 => world.boot(&name),
            6 => world.machine(&name).side = rng.below(2),
            7 => world.machine(&name).reaches_repository = !loses_repository,
            _ => world.reconnect(&name),
        }
    }
    if rng.percent(70) {
        world.fill_up(rng.below(3) == 0);
    }
    world.is_ordered = rng.one_in(8);
    Ok(())
}

fn play(seed: u64, defect: Option<Defect>) -> Result<(), String> {
    let mut rng = SeededRng::new(seed);
    let policy = FleetPolicy { has_own_etcd: !rng.one_in(4), ..policy(*rng.pick(&[1, 3, 3, 5]), rng.one_in(2)) };
    let mut world = World::new(policy, rng.seed(), defect);
    let loses_repository = rng.one_in(2);
    world.fill_up(false);
    for _ in 0..rng.between(1, 8) {
        world.run(*rng.pick(&[1, 2, 4, 8, 20, 70, 100]))?;
        disturb(&mut world, &mut rng, loses_repository)?;
    }
    for name in world.names() {
        world.reconnect(&name);
        if rng.one_in(2) { world.boot(&name) } else { world.terminate_if_off(&name) }
    }
    world.fill_up(false);
    (world.is_ordered, world.hands_out_key) = (true, true);
    world.run_until_whole(SETTLING)
}

#[test]
fn a_fleet_is_safe_during_faults_and_whole_afterwards() {
    for seed in seeds() {
        play(seed, None).unwrap_or_else(|failure| panic!("FLEETS={seed}..{}: {failure}", seed + 1));
    }
}

#[test]
fn a_host_from_before_a_rotation_does_not_lead_through_an_external_dcs() {
    play(11_472, None).unwrap();
}

#[test]
fn each_invariant_finds_its_defect() {
    for (defect, invariant) in [
        (Defect::UnitsStartAtBoot, "two generations write"),
        (Defect::StateAndBackupsHidden, "an empty cluster"),
        (Defect::ReportsAreCached, "still writes its reports"),
        (Defect::KeyCountsAsNew, "an earlier key opens"),
    ] {
        let is_found = (0..2000).any(|seed| play(seed, Some(defect)).is_err_and(|failure| failure.contains(invariant)));
        assert!(is_found, "{defect:?}");
    }
}

/// Three machines with a cluster.
fn whole(recovers: bool) -> (World, Vec<String>) {
    let mut world = World::new(policy(3, recovers), 1, None);
    world.fill_up(false);
    world.run_until_whole(30).unwrap();
    let names = world.names();
    (world, names)
}

#[test]
fn a_new_generation_needs_silence_and_consent() {
    type Fault = fn(&mut World, &str);
    let (off, apart): (Fault, Fault) = (
        |world, name| world.terminate(name, false),
        |world, name| {
            world.machine(name).side = name.bytes().map(u64::from).sum();
        },
    );
    let unreported: Fault = |world, name| world.machine(name).reaches_repository = false;
    let (survivor, backups) = (Some(DataOrigin::Survivor), Some(DataOrigin::Backups));
    for (what, fault, hosts, recovers, is_ordered, is_paused, origin) in [
        ("one is lost", off, 1, true, true, false, None),
        ("two are lost", off, 2, true, false, false, survivor.clone()),
        ("all are lost", off, 3, true, false, false, backups.clone()),
        ("never, with two lost", off, 2, false, false, false, None),
        ("never, with all lost", off, 3, false, false, false, None),
        ("on request, with two lost", off, 2, false, true, false, survivor.clone()),
        ("on request, with all lost", off, 3, false, true, false, backups.clone()),
        ("in maintenance mode", off, 2, true, false, true, None),
        ("in maintenance mode, on request", off, 2, true, true, true, survivor.clone()),
        ("no host reaches another", apart, 3, true, true, false, None),
        ("the hosts only answer", unreported, 3, true, true, false, None),
    ] {
        let (mut world, names) = whole(recovers);
        world.is_paused = is_paused;
        world.run(3).unwrap();
        names[..hosts].iter().for_each(|name| fault(&mut world, name));
        (0..hosts).for_each(|_| world.launch(false));
        world.is_ordered = is_ordered;
        world.run(if is_ordered { 5 } else { 58 }).unwrap();
        assert_eq!(world.origins(), [DataOrigin::New], "{what}: too early");
        world.run(SETTLING).unwrap();
        assert_eq!(world.origins()[1..], Vec::from_iter(origin), "{what}");
    }
}

#[test]
fn with_an_external_dcs_only_the_loss_of_all_members_needs_a_generation() {
    for (lost, origin) in [(1, None), (2, None), (3, Some(DataOrigin::Backups))] {
        let mut world = World::new(FleetPolicy { has_own_etcd: false, ..policy(3, true) }, 1, None);
        world.fill_up(false);
        world.run_until_whole(30).unwrap();
        world.names()[..lost].iter().for_each(|name| world.terminate(name, false));
        world.fill_up(false);
        world.is_ordered = true;
        world.run_until_whole(SETTLING).unwrap();
        assert_eq!(world.origins()[1..], Vec::from_iter(origin), "{lost}");
    }
}

#[test]
fn after_a_rotation_only_the_members_have_the_key() {
    let (mut world, names) = whole(false);
    world.launch(false);
    world.rotate_authority();
    world.switch_off("m04", false);
    world.run(10).unwrap();
    world.boot("m04");
    world.run(SETTLING).unwrap();
    assert!(world.has_leader() && names.iter().all(|name| world.is_listed(name)) && !world.is_listed("m04"));
    world.hands_out_key = true;
    world.run_until_whole(30).unwrap();
}

#[test]
fn the_survivor_with_the_most_wal_goes_on() {
    for best in 0..2 {
        let mut world = World::new(policy(5, true), 1, None);
        world.fill_up(false);
        world.run_until_whole(40).unwrap();
        let names = world.names();
        names[2..].iter().for_each(|name| world.terminate(name, false));
        world.run(2).unwrap();
        world.machine(&names[best]).wal = Some(1 << 40);
        world.fill_up(false);
        world.run_until_whole(SETTLING).unwrap();
        assert_eq!(world.founder(), names[best]);
    }
}

#[test]
fn a_lost_host_is_forgotten_when_it_is_replaced() {
    for (what, says_farewell, successor, is_paused, ticks) in [
        ("without a successor", false, None, false, None),
        ("after a farewell, without a successor", true, None, false, None),
        ("in maintenance mode", true, Some(false), true, None),
        ("with a successor", false, Some(false), false, Some(58..75)),
        ("after a farewell", true, Some(false), false, Some(0..20)),
        ("with a successor at its address", false, Some(true), false, Some(0..20)),
    ] {
        let (mut world, names) = whole(false);
        world.is_paused = is_paused;
        world.terminate(&names[0], says_farewell);
        successor.into_iter().for_each(|reuses_address| world.launch(reuses_address));
        let forgotten = (0..SETTLING).find(|_| world.run(1).map(|()| !world.is_listed(&names[0])).unwrap());
        assert_eq!(forgotten.is_some(), ticks.is_some(), "{what}");
        assert!(forgotten.zip(ticks).is_none_or(|(tick, ticks)| ticks.contains(&tick)), "{what}: {forgotten:?}");
    }
}

#[test]
fn without_the_record_a_host_starts_only_beside_a_leader_of_its_generation() {
    let cases = [(1, false, true), (2, false, false), (3, false, false), (2, true, false), (3, true, false)];
    for recovers in [false, true] {
        for (lost, is_recovered, starts) in cases {
            let (mut world, names) = whole(recovers);
            for name in &names[..lost] {
                world.switch_off(name, false);
                world.machine(name).reaches_repository = false;
            }
            world.is_ordered = is_recovered;
            (0..lost).filter(|_| is_recovered).for_each(|_| world.launch(false));
            world.run(30).unwrap();
            assert_eq!(world.origins().len(), 1 + usize::from(is_recovered));
            names[..lost].iter().for_each(|name| world.boot(name));
            world.run(4).unwrap();
            assert!(world.runs(&names[0]).is_none(), "the repository may only be late");
            world.run(10).unwrap();
            assert_eq!(world.runs(&names[0]).is_some(), starts, "{recovers} {lost} {is_recovered}");
            names.iter().for_each(|name| world.reconnect(name));
            world.run_until_whole(SETTLING).unwrap();
        }
    }
}
