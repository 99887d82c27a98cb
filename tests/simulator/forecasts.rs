//! What `pgherdctl forecast` says about a fault of the leader must then happen. The clusters have random settings, tags
//! and lags.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pgherd::cluster::{Lsn, MemberName, PeerAnswer, Tags};
use pgherd::config::Dynamic;
use pgherd::dcs::{Dcs as _, Leadership as _};
use pgherd::ha::forecast::{Fault, FaultForecast, ForecastInput};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::probe::peer_answer;
use crate::scenarios::delayed_release::leader_key;
use crate::seeds::in_paused_time;
use crate::servers::MemberSetup;
use crate::simulation::{BUSY_BYTES, ClusterSetup, SimResult, Simulation};
use pgherd_testing::rng::SeededRng;

/// Default number of simulations. The environment variable `RUNS` changes it.
const RUNS: u64 = 50;

const MINUTE: Duration = Duration::from_secs(60);

/// How much the real outage may differ from the forecast: a quarter, and this number of seconds. The forecast contains
/// measured times of real servers; simulated servers start and promote in random times of up to a second.
const TOLERANCE: f64 = 0.6;

fn config(rng: &mut SeededRng, fault: Fault) -> Value {
    let ttl = 20 + 5 * rng.below(3);
    let mode = [json!(false), json!(false), json!(true), json!("quorum")][rng.index(4)].clone();
    let mut config = json!({
        "ttl": ttl, "loop_wait": 1 + rng.below(ttl / 3), "retry_timeout": 3 + rng.below(3), "synchronous_mode": mode,
        "failsafe_mode": rng.percent(25),
    });
    let (name, value) = match fault {
        Fault::Server => ("primary_start_timeout", 0),
        Fault::Agent | Fault::Host => ("maximum_lag_on_failover", 500),
    };
    if rng.percent(40) {
        config[name] = json!(value);
    }
    config
}

fn members(rng: &mut SeededRng) -> Vec<MemberSetup> {
    let (count, are_all_barred) = (3 + rng.index(3), rng.percent(12));
    let tags = (0..count).map(|member| {
        let mut tags = Tags::new();
        // One member must be able to create the cluster.
        if member > 0 && (are_all_barred || rng.percent(15)) {
            tags.0.insert("nofailover".into(), json!(true));
        } else if rng.percent(30) {
            tags.0.insert("failover_priority".into(), json!(1 + rng.below(3)));
        }
        tags
    });
    tags.map(|tags| MemberSetup { tags, ..MemberSetup::default() }).collect()
}

/// Some standbys receive no more WAL, each from another time on. Commits do not need them.
async fn fall_behind(sim: &mut Simulation, rng: &mut SeededRng, leader: usize) -> SimResult {
    let voters = sim.voters();
    let mut members: Vec<usize> = (0..sim.len()).filter(|i| *i != leader && !voters.contains(i)).collect();
    if sim.config["synchronous_mode"] == json!("quorum") && voters.len() > 1 {
        members.push(voters[0]);
    }
    for member in members {
        if rng.percent(40) {
            sim.servers.state().receives_no_wal[member] = true;
            sim.run_for(Duration::from_millis(100 + rng.below(900))).await?;
        }
    }
    Ok(())
}

/// The forecast for this fault, from the same data as in `pgherdctl forecast`.
async fn forecast(sim: &Simulation, fault: Fault, leader: usize) -> FaultForecast {
    let view = sim.store.handle("sim", None).load().await.unwrap();
    let (settings, _) = Dynamic::from_document(&sim.config);
    let names = sim.servers.names.iter().cloned();
    let answers: BTreeMap<MemberName, PeerAnswer> =
        names.enumerate().map(|(member, name)| (name, peer_answer(&sim.servers, member, None))).collect();
    let input = ForecastInput { view: &view, settings: &settings, answers: &answers };
    let successors = input.succession(&BTreeSet::from([sim.servers.names[leader].clone()]));
    let position = Lsn(sim.servers.state().servers[leader].lsn());
    let faults = input.faults(position, successors.first().map(Vec::as_slice).unwrap_or_default());
    faults.into_iter().find(|forecast| forecast.fault == fault).unwrap()
}

/// Causes the fault. Returns the end of the leader's WAL, and since when no server has accepted writes.
async fn cause(sim: &mut Simulation, fault: Fault, leader: usize) -> SimResult<(u64, Instant)> {
    match fault {
        Fault::Server => sim.servers.kill(leader),
        Fault::Agent => {
            sim.kill_agent(leader);
            sim.run_until("the guard stops the server", MINUTE, |sim| sim.writable().is_none()).await?;
        }
        Fault::Host => {
            sim.isolate(leader, true);
            sim.members[leader].power_off();
        }
    }
    let (end, stopped) = (sim.servers.state().servers[leader].lsn(), Instant::now());
    if fault == Fault::Agent {
        // The guard releases the key after three checks that no process is left.
        sim.run_for(Duration::from_millis(300)).await?;
        let (guard, key) = (sim.store.handle("sim", Some(&sim.name(leader))), leader_key(sim).unwrap());
        assert!(guard.release_dead_leader(key).await.unwrap(), "the lease must not have expired yet");
    }
    Ok((end, stopped))
}

/// Runs one seed. Returns whether the forecast has named exactly one leader.
async fn play(seed: u64) -> SimResult<bool> {
    let mut rng = SeededRng::new(seed);
    let fault = *rng.pick(&Fault::ALL);
    let config = config(&mut rng, fault);
    let ttl = Duration::from_secs(config["ttl"].as_u64().unwrap());
    let is_synchronous = config["synchronous_mode"] != json!(false);
    let setup = ClusterSetup { members: members(&mut rng), config, ..ClusterSetup::plain(0, rng.seed()) };
    let setup = ClusterSetup { recovery_bytes: Some(seed % 2 * BUSY_BYTES), ..setup };
    let mut sim = Simulation::healthy(setup).await?;
    sim.run_until("settled cluster", MINUTE, Simulation::is_settled).await?;
    // In failsafe mode, a member does not race during the first `ttl` after the start of its agent.
    sim.run_for(ttl + Duration::from_millis(rng.below(10_000))).await?;
    let Some(leader) = sim.leader() else { return Err(sim.failure("there is no leader")) };
    fall_behind(&mut sim, &mut rng, leader).await?;
    sim.servers.state().slow_promotions_percent = 0;
    if fault == Fault::Agent {
        // The forecast cannot know what the leader writes before the guard stops it.
        sim.servers.state().are_clients_idle = true;
        sim.run_for(Duration::from_millis(100)).await?;
    }

    let forecast = forecast(&sim, fault, leader).await;
    sim.log(format!("the leader is {}; {forecast:?}", sim.name(leader)));
    let (end, stopped) = cause(&mut sim, fault, leader).await?;
    let Some(outage) = forecast.outage else {
        sim.run_for(ttl + MINUTE / 2).await?;
        let new = sim.writable().map(|new| sim.name(new));
        return new.map_or(Ok(false), |new| Err(sim.failure(format!("{new} leads, and nobody should"))));
    };
    sim.run_until("a new leader", MINUTE, |sim| sim.writable().is_some()).await?;
    let (seconds, expected) = (stopped.elapsed().as_secs_f64(), outage.expected().as_secs_f64());
    let new = sim.writable().unwrap();
    if !forecast.leader.contains(&sim.servers.names[new]) {
        return Err(sim.failure(format!("{} leads, and none of {:?}", sim.name(new), forecast.leader)));
    }
    if (seconds - expected).abs() > expected / 4.0 + TOLERANCE {
        return Err(sim.failure(format!("{fault:?}: no writes for {seconds} s, expected {expected} s")));
    }
    // The new timeline begins where the WAL of the new leader ended.
    let fork = sim.servers.state().servers[new].history.last().map_or(0, |(_, lsn)| *lsn);
    let lost = if is_synchronous || new == leader { 0 } else { end - fork };
    if forecast.lost_bytes != Some(lost) {
        return Err(sim.failure(format!("{lost} bytes are lost, expected {:?}", forecast.lost_bytes)));
    }
    if is_synchronous {
        sim.check_no_lost_rows()?;
    }
    Ok(forecast.leader.len() == 1)
}

#[test]
fn forecasts_come_true() {
    let runs = std::env::var("RUNS").ok().and_then(|count| count.parse().ok()).unwrap_or(RUNS);
    let (mut failed, mut certain) = (Vec::new(), 0);
    for seed in 0..runs {
        match in_paused_time(play(seed)) {
            Ok(is_certain) => certain += u64::from(is_certain),
            Err(failure) => failed.push((seed, failure)),
        }
    }
    let all: Vec<String> = failed.iter().map(|(seed, failure)| format!("{seed}: {}", failure.message)).collect();
    assert!(failed.is_empty(), "{:?}\nseed {}\n{}", failed[0].1, failed[0].0, all.join("\n"));
    assert!(certain > runs / 4, "only {certain} of {runs} forecasts named one leader");
}

#[tokio::test(start_paused = true)]
async fn five_members_survive_the_loss_of_the_leader_and_its_successor_with_two_synchronous_standbys() {
    for (mode, count) in [json!("quorum"), json!(true)].into_iter().flat_map(|mode| [(mode.clone(), 1), (mode, 2)]) {
        let config = json!({"ttl": 10, "loop_wait": 2, "retry_timeout": 4, "failsafe_mode": true,
                            "fast_failover": "auto", "synchronous_mode": mode, "synchronous_node_count": count});
        let mut sim = Simulation::healthy(ClusterSetup { config, ..ClusterSetup::plain(5, 1) }).await.unwrap();
        sim.run_for(MINUTE).await.unwrap();
        let leader = sim.leader().unwrap();
        let successor = forecast(&sim, Fault::Host, leader).await.leader.remove(0);
        let second = sim.servers.names.iter().position(|name| *name == successor).unwrap();
        for lost in [leader, second] {
            cause(&mut sim, Fault::Host, lost).await.unwrap();
        }
        sim.run_for(MINUTE).await.unwrap();
        assert_eq!(sim.writable().is_some(), count == 2, "{mode}, {count}\n{}", sim.log_text());
        if count == 2 {
            sim.check_no_lost_rows().unwrap();
        }
    }
}
