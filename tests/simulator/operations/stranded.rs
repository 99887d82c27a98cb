//! `upgrade --back` after the leader's host was lost with the only data of the new version. The cluster has no leader,
//! so the faults of the table strike the member that is to take over.

use std::time::Duration;

use pgherd::cluster::operations::order::{Order, OrderTerms};
use pgherd::cluster::operations::running::RunResult;
use pgherd::cluster::upgrade::UpgradeRecord;

use super::stage::Stage;
use super::{is_reached, order, phase, settle};
use crate::seeds::in_paused_time;
use crate::simulation::SimResult;

/// Longer than a lease, and than the silence after which a killed command loses its claims.
const OUTAGE: Duration = Duration::from_secs(45);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Agent,
    Host,
    Partition,
    Cancel,
    Client,
    LostHostReturns,
}

async fn is_stranded(stage: &Stage) -> bool {
    UpgradeRecord::stranded(&stage.dcs.load().await.unwrap()).is_some()
}

async fn disturb(at: &str, after: Duration, fault: Fault) -> SimResult {
    let mut stage = Stage::new().await?;
    let (lost, back) = (stage.sim.leader().unwrap(), Order::ReturnToOldVersion);
    stage.give(&order("upgrade", &stage), OrderTerms::default()).await?.unwrap();
    stage.until("the new data", |stage| stage.sim.servers.state().servers[lost].is_upgraded).await?;
    stage.sim.members[lost].power_off();
    stage.run_for(OUTAGE).await?;
    assert!(is_stranded(&stage).await);

    let (id, home) = (stage.give(&back, OrderTerms::default()).await?.unwrap(), usize::from(lost == 0));
    stage.until("the phase", |stage| phase(stage, &id) == at).await?;
    stage.run_for(after).await?;
    match fault {
        Fault::Agent => {
            stage.sim.kill_agent(home);
            stage.sim.ensure_agent(home);
        }
        Fault::Host => stage.sim.members[home].power_off(),
        Fault::Partition => stage.sim.isolate(home, true),
        Fault::Cancel => drop(stage.cancel(&id).await),
        Fault::Client => stage.clients.clear(),
        Fault::LostHostReturns => stage.sim.ensure_agent(lost),
    }
    stage.run_for(OUTAGE).await?;
    stage.sim.isolate(home, false);
    stage.sim.ensure_agent(home);
    stage.run_for(3 * OUTAGE).await?;

    let result = stage.run(&id).outcome.map(|outcome| outcome.result);
    if is_stranded(&stage).await || result == Some(RunResult::Failed) {
        assert_ne!(result, Some(RunResult::Done), "a success without a leader");
        let again = stage.give(&back, OrderTerms::default()).await?.unwrap();
        stage.outcome(&again).await?;
    }
    stage.sim.ensure_agent(lost);
    settle(&mut stage).await?;
    if is_reached(&back, &stage).await { Ok(()) } else { Err(stage.sim.failure("a member has the new version")) }
}

#[test]
fn the_old_version_returns_after_every_fault_in_every_phase() {
    let faults = [Fault::Agent, Fault::Host, Fault::Partition, Fault::Cancel, Fault::Client, Fault::LostHostReturns];
    let mut wrong = Vec::new();
    for (at, after_ms) in [("order", 0), ("fail_over", 0), ("fail_over", 300), ("fail_over", 1000)] {
        for fault in faults {
            let failure = in_paused_time(disturb(at, Duration::from_millis(after_ms), fault)).err();
            wrong.extend(failure.map(|it| format!("{fault:?}, {after_ms} ms into {at}: {}", it.message)));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
