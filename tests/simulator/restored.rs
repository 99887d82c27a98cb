//! Point-in-time restores and upgrades of a running cluster, and the way back from these, while agents, servers and
//! machines die at any moment.

use std::time::Duration;

use pgherd::ha::RequestKind;
use serde_json::{Value, json};

use crate::postgres::{SYSTEM_ID, UPGRADED_ID};
use crate::seeds::in_paused_time;
use crate::server::Server;
use crate::servers::MemberSetup;
use crate::simulation::{ClusterSetup, SimResult, Simulation};
use pgherd_testing::rng::SeededRng;

/// Default number of simulations.
const RUNS: u64 = 30;

/// The fault during the replacement of the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Nothing,
    Agent,
    Server,
    Both,
    Power,
    AllMembers,
}

const FAULTS: [Fault; 6] = [Fault::Nothing, Fault::Agent, Fault::Server, Fault::Both, Fault::Power, Fault::AllMembers];

impl Fault {
    fn inject(self, sim: &mut Simulation, leader: usize) {
        match self {
            Self::Nothing => {}
            Self::Agent => sim.kill_agent(leader),
            Self::Server => sim.servers.kill(leader),
            Self::Both => {
                sim.kill_agent(leader);
                sim.servers.kill(leader);
            }
            Self::Power => sim.members[leader].power_off(),
            Self::AllMembers => (0..sim.len()).for_each(|member| sim.members[member].power_off()),
        }
    }
}

/// Runs one seed. Returns how many restores have replaced the data, and how many upgrades were taken back.
async fn play(seed: u64) -> SimResult<(u64, u64)> {
    let mut rng = SeededRng::new(seed);
    let count = 3 + rng.index(2);
    let mode = [json!(false), json!(false), json!(true), json!("quorum")][rng.index(4)].clone();
    let config = json!({
        "ttl": 20, "loop_wait": 1 + rng.below(8), "retry_timeout": 5, "synchronous_mode": mode,
        "synchronous_mode_strict": rng.percent(25),
        "upgrade": {"from_id": SYSTEM_ID, "to_id": UPGRADED_ID, "version": 18},
    });
    // The configuration does not allow to remove data. The operator who orders the restore does.
    let members =
        (0..count).map(|_| MemberSetup { cannot_rewind: rng.percent(50), ..MemberSetup::default() }).collect();
    let mut sim = Simulation::new(ClusterSetup { members, config: config.clone(), ..ClusterSetup::plain(count, seed) });
    sim.log(format!("{count} members, {config}"));
    sim.run_until("bootstrap", Duration::from_secs(120), Simulation::is_settled).await?;
    let mut restored = 0;
    for _ in 0..2 {
        sim.run_for(Duration::from_millis(5_000 + rng.below(20_000))).await?;
        restored += u64::from(restore(&mut sim, &mut rng).await?);
    }
    let home = sim.servers.state().old_data.iter().position(Option::is_some);
    if let Some(home) = home {
        go_back(&mut sim, &mut rng, home, config).await?;
    }
    Ok((restored, u64::from(home.is_some())))
}

/// Orders an upgraded cluster back to the data that `home` has kept. The fault strikes this member or the leader.
async fn go_back(sim: &mut Simulation, rng: &mut SeededRng, home: usize, mut config: Value) -> SimResult {
    let Some(leader) = sim.leader() else { return Err(sim.failure("there is no leader")) };
    let old_rows = sim.servers.state().old_data[home].as_ref().map(|old| old.wal.clone()).unwrap_or_default();
    let (fault, victim) = (FAULTS[rng.index(FAULTS.len())], if rng.percent(50) { home } else { leader });
    sim.log(format!("going back to the data of {}; fault: {fault:?} of {}", sim.name(home), sim.name(victim)));
    config["upgrade"]["back_to"] = json!(sim.name(home));
    // The order allows the members to set their data aside.
    sim.servers.state().reinit_requested.fill(true);
    sim.configure(config);
    let mut has_old_led = false;
    let mut run = async |sim: &mut Simulation, ms: u64| {
        for _ in 0..=ms / 20 {
            sim.run_for(Duration::from_millis(20)).await?;
            let writable = sim.writable().map(|member| sim.servers.state().servers[member].is_upgraded);
            has_old_led |= writable == Some(false);
            if has_old_led && writable == Some(true) {
                return Err(sim.failure("the new version accepts writes after the old one"));
            }
        }
        Ok(())
    };
    run(sim, rng.below(3_000)).await?;
    fault.inject(sim, victim);
    run(sim, rng.below(40_000)).await?;
    (0..sim.len()).for_each(|member| sim.ensure_agent(member));
    for _ in 0..1_800 {
        let is_old = |server: &Server| !server.is_upgraded && server.wal.starts_with(&old_rows);
        let count = sim.len();
        if sim.is_settled() && sim.servers.state().servers[..count].iter().all(is_old) {
            return Ok(());
        }
        run(sim, 100).await?;
    }
    Err(sim.failure("the members do not all have the old data"))
}

/// Returns whether the data were replaced. A fault may come before that.
async fn restore(sim: &mut Simulation, rng: &mut SeededRng) -> SimResult<bool> {
    let Some(leader) = sim.leader() else { return Err(sim.failure("there is no leader")) };
    let removed_rows = sim.servers.prepare_restored_copy(leader, 1 + rng.index(100));
    let fault = FAULTS[rng.index(FAULTS.len())];
    let is_upgrade = rng.percent(40) && !sim.servers.state().servers[leader].is_upgraded;
    if let Some(copy) = sim.servers.state().servers[leader].restored_copy.as_mut().filter(|_| is_upgrade) {
        copy.upgrade();
    }
    sim.log(format!(
        "restoring {} (upgrade: {is_upgrade}) without its last {} rows; fault: {fault:?}",
        sim.name(leader),
        removed_rows.len()
    ));
    let Some(shared) = sim.shared_state(leader) else { return Err(sim.failure("the leader has no agent")) };
    tokio::spawn(async move { shared.ask(RequestKind::LeadRestored).await });
    run_and_check(sim, &removed_rows, Duration::from_millis(rng.below(1_500))).await?;
    fault.inject(sim, leader);
    run_and_check(sim, &removed_rows, Duration::from_millis(rng.below(40_000))).await?;
    let is_replaced = sim.servers.state().servers[leader].restored_copy.is_none();
    if is_replaced && matches!(fault, Fault::Both | Fault::Power) && sim.leader().is_some_and(|other| other != leader) {
        return Err(sim.failure("another member leads, which can only have the removed rows"));
    }
    (0..sim.len()).for_each(|member| sim.ensure_agent(member));
    let began = tokio::time::Instant::now();
    let have_same_data = |sim: &Simulation| (0..sim.len()).all(|it| sim.servers.state().have_same_data(it, leader));
    while !(sim.is_settled() && have_same_data(sim)) {
        if began.elapsed() > Duration::from_secs(180) {
            return Err(sim.failure("the cluster is not settled after the restore"));
        }
        run_and_check(sim, &removed_rows, Duration::from_millis(100)).await?;
    }
    let state = sim.servers.state();
    let is_restored = state.servers[leader].restored_copy.is_none();
    let having = (0..sim.len()).filter(|member| state.servers[*member].wal.contains(&removed_rows[0])).count();
    drop(state);
    if having != if is_restored { 0 } else { sim.len() } {
        return Err(sim.failure(format!("{having} members have the removed rows; restored: {is_restored}")));
    }
    sim.servers.state().servers[leader].restored_copy = None;
    Ok(is_restored)
}

/// Advances the simulation. As soon as the data are replaced, no member with the removed rows may accept writes.
async fn run_and_check(sim: &mut Simulation, removed_rows: &[u64], time: Duration) -> SimResult {
    let end = tokio::time::Instant::now() + time;
    while tokio::time::Instant::now() < end {
        sim.run_for(Duration::from_millis(20)).await?;
        let state = sim.servers.state();
        let is_replaced = state.servers.iter().all(|server| server.restored_copy.is_none());
        let is_wrong = |member: &usize| state.servers[*member].wal.contains(&removed_rows[0]);
        let wrong = sim
            .servers
            .names
            .iter()
            .enumerate()
            .find(|(member, _)| state.servers[*member].is_writable() && is_wrong(member));
        let wrong = wrong.filter(|_| is_replaced).map(|(_, name)| name.to_string());
        drop(state);
        if let Some(name) = wrong {
            return Err(sim.failure(format!("{name} accepts writes with the removed rows")));
        }
    }
    Ok(())
}

#[test]
fn a_restored_cluster_stays_restored_after_any_crash() {
    let number = |name: &str| std::env::var(name).ok().and_then(|count| count.parse::<u64>().ok());
    let (first, runs) = (number("FIRST").unwrap_or(0), number("RUNS").unwrap_or(RUNS));
    let (mut failed, mut restored, mut returned) = (Vec::new(), 0, 0);
    for seed in first..first + runs {
        match in_paused_time(play(seed)) {
            Ok(counts) => (restored, returned) = (restored + counts.0, returned + counts.1),
            Err(failure) => failed.push((seed, failure)),
        }
    }
    let all: Vec<String> = failed.iter().map(|(seed, failure)| format!("{seed}: {}", failure.message)).collect();
    assert!(failed.is_empty(), "{:?}\nseed {}\n{}", failed[0].1, failed[0].0, all.join("\n"));
    assert!(restored >= runs / 4, "only {restored} restores have replaced the data");
    assert!(returned >= runs / 6, "only {returned} upgrades were taken back");
}
