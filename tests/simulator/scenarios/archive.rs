//! The leader is lost with commits that only the archive has, or while queries hold up the standbys.

use serde_json::json;

use crate::MINUTE;
use crate::archive::Condition;
use crate::events::{Archive, MemberIndex, Network, Operator, Process, Standby};
use crate::sabotage::Sabotage;
use crate::simulation::{ClusterSetup, SimResult, Simulation};

/// Returns whether the new leader lacks archived commits.
async fn failover(condition: Condition, sabotage: Option<Sabotage>) -> SimResult<bool> {
    let mut sim = Simulation::healthy(ClusterSetup { sabotage, ..ClusterSetup::plain(3, 1) }).await?;
    let leader = MemberIndex(sim.leader().unwrap());
    sim.apply(Archive::Becomes(Condition::Healthy)).await?;
    sim.apply(Network::CutReplication(leader)).await?;
    sim.run_for(MINUTE / 2).await?;
    sim.apply(Archive::Backup).await?;
    sim.apply(Archive::Becomes(condition)).await?;
    sim.apply(Process::PowerOff(leader)).await?;
    sim.run_until("failover", 10 * MINUTE, |sim| sim.writable().is_some()).await?;
    sim.apply(Operator::EndFaults).await?;
    Ok(sim.servers.state().archive.as_ref().unwrap().has_left_commits())
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_has_the_archived_commits_or_reports_them() {
    for (condition, is_lost) in [
        (Condition::Healthy, false),
        (Condition::Behind, false),
        (Condition::Slow(8_000), false),
        (Condition::Slow(28_000), false),
        (Condition::Silent, true),
        (Condition::Emptied, true),
    ] {
        assert_eq!(failover(condition, None).await.unwrap(), is_lost, "{condition:?}");
    }
    for sabotage in [Sabotage::IgnoreArchive, Sabotage::UnmeasuredRange] {
        sabotage.must_cause(failover(Condition::Slow(8_000), Some(sabotage)).await);
    }
}

async fn failover_under_queries(sabotage: Option<Sabotage>) -> SimResult {
    let mut setup = ClusterSetup { sabotage, ..ClusterSetup::plain(3, 1) };
    setup.config["synchronous_mode"] = json!("quorum");
    let mut sim = Simulation::healthy(setup).await?;
    let leader = sim.leader().unwrap();
    sim.apply_all((0..3).map(|member| Standby::HeldReplay(MemberIndex(member)).into())).await?;
    sim.apply(Process::PowerOff(MemberIndex(leader))).await?;
    sim.run_until("failover", MINUTE, |sim| sim.writable().is_some()).await?;
    let streams = |sim: &Simulation| sim.servers.state().servers.iter().any(|server| server.is_streaming());
    sim.run_until("streaming again", MINUTE / 4, streams).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn queries_keep_no_synchronous_standby_from_a_new_leader() {
    failover_under_queries(None).await.unwrap();
    Sabotage::SpareQueries.must_cause(failover_under_queries(Some(Sabotage::SpareQueries)).await);
}
