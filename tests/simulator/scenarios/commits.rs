//! Standbys that do not confirm commits, in every mode: how long commits wait, what the leader reports, and that the
//! standby returns.

use std::time::Duration;

use pgherd::cluster::{CommitWait, MemberReport, WaitCause};
use serde_json::{Value, json};

use crate::commits::{CommitLevel, Delay};
use crate::events::{MemberIndex, Network, Operator, Process, Standby};
use crate::sabotage::Sabotage;
use crate::schedule::Step;
use crate::simulation::{ClusterSetup, SimResult, Simulation};

const MINUTE: Duration = Duration::from_secs(60);

/// A situation: what happens to the first synchronous standby, given the leader.
type Fault = fn(MemberIndex, MemberIndex) -> Vec<Step>;

fn level(level: CommitLevel) -> Step {
    Standby::SynchronousCommit(level).into()
}

fn delayed(member: MemberIndex, delay: Delay) -> Step {
    Standby::DelayedReplay { member, delay }.into()
}

const FAULTS: [(&str, Fault); 10] = [
    ("hangs", |it, _| vec![Standby::HangingReceiver(it).into()]),
    ("hangs, remote_write", |it, _| vec![level(CommitLevel::RemoteWrite), Standby::HangingReceiver(it).into()]),
    ("hangs, remote_apply", |it, _| vec![level(CommitLevel::RemoteApply), Standby::HangingReceiver(it).into()]),
    ("hangs in maintenance mode", |it, _| vec![Operator::Pause(true).into(), Standby::HangingReceiver(it).into()]),
    ("its host is suspended", |it, _| vec![Process::SuspendMachine(it).into()]),
    ("its host is cut off", |it, _| vec![Network::Isolate(it).into()]),
    ("its answers get lost", |it, leader| vec![Network::Cut { from: it, to: leader }.into()]),
    ("is delayed", |it, _| vec![level(CommitLevel::RemoteApply), delayed(it, Delay::Published)]),
    ("replays nothing", |it, _| vec![level(CommitLevel::RemoteApply), delayed(it, Delay::Hidden)]),
    ("is delayed, sessions wait", |it, _| vec![level(CommitLevel::SessionsApply), delayed(it, Delay::Published)]),
];

/// Every synchronous mode, with the number of members and of standbys that commits wait for.
fn shapes() -> impl Iterator<Item = (Value, usize, usize)> {
    let sizes = |mode: Value| [(2, 1), (3, 1), (3, 2)].map(|(members, count)| (mode.clone(), members, count));
    [json!(true), json!("quorum")].into_iter().flat_map(sizes)
}

async fn cluster(shape: &(Value, usize, usize), is_strict: bool, sabotage: Option<Sabotage>) -> SimResult<Simulation> {
    let mut setup = ClusterSetup { sabotage, ..ClusterSetup::plain(shape.1, 7) };
    setup.config["synchronous_mode"] = shape.0.clone();
    setup.config["synchronous_node_count"] = json!(shape.2);
    setup.config["synchronous_mode_strict"] = json!(is_strict);
    let mut sim = Simulation::healthy(setup).await?;
    sim.run_until("synchronous standbys", MINUTE, Simulation::is_settled).await?;
    sim.run_for(Duration::from_secs(10)).await?;
    Ok(sim)
}

/// The longest wait of a commit within this time.
async fn longest_wait(sim: &mut Simulation, time: Duration) -> SimResult<Duration> {
    let mut longest = Duration::ZERO;
    for _ in 0..time.as_millis() / 100 {
        sim.run_for(Duration::from_millis(100)).await?;
        let oldest = sim.servers.state().pending_commits.first().map(|commit| commit.at.elapsed());
        longest = longest.max(oldest.unwrap_or_default());
    }
    Ok(longest)
}

fn published(sim: &Simulation, member: usize) -> MemberReport {
    let text = sim.store.get(&format!("/service/sim/members/{}", sim.name(member))).unwrap();
    MemberReport::of(&serde_json::from_str(&text).unwrap())
}

async fn wait_after(
    shape: &(Value, usize, usize),
    fault: Fault,
    sabotage: Option<Sabotage>,
) -> SimResult<(Duration, Simulation)> {
    let mut sim = cluster(shape, false, sabotage).await?;
    let (leader, standby) = (sim.leader().unwrap(), sim.voters()[0]);
    sim.apply_all(fault(MemberIndex(standby), MemberIndex(leader))).await?;
    Ok((longest_wait(&mut sim, Duration::from_secs(12)).await?, sim))
}

#[tokio::test(start_paused = true)]
async fn commits_continue_within_seconds_without_a_standby_that_confirms_nothing() {
    for shape in shapes() {
        for (what, fault) in FAULTS {
            let (waited, mut sim) = wait_after(&shape, fault, None).await.unwrap();
            assert!(waited < Duration::from_secs(5), "{shape:?}, {what}: a commit has waited for {waited:?}");
            sim.apply(Operator::EndFaults).await.unwrap();
        }
    }
}

/// The table can fail: every row does if the rules ignore what standbys confirm. With a spare standby in the quorum,
/// commits never wait.
#[tokio::test(start_paused = true)]
async fn commits_hang_if_every_connected_standby_counts() {
    for shape in shapes().filter(|shape| *shape != (json!("quorum"), 3, 1)) {
        for (what, fault) in FAULTS {
            let (waited, _) = wait_after(&shape, fault, Some(Sabotage::CountSilentStandbys)).await.unwrap();
            assert!(waited > Duration::from_secs(9), "{shape:?}, {what}: {waited:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn without_the_dcs_the_leader_keeps_its_standby_and_knows_why_commits_wait() {
    for shape in shapes().filter(|shape| shape.1 == 2) {
        let mut sim = cluster(&shape, false, None).await.unwrap();
        let mut document = sim.document();
        document.insert("failsafe_mode".into(), json!(true));
        sim.apply(Operator::Configure(document)).await.unwrap();
        sim.run_until("a failsafe topology", MINUTE, Simulation::is_ready_for_failsafe).await.unwrap();
        let (leader, standby) = (sim.leader().unwrap(), sim.voters()[0]);
        sim.apply(Network::NoDcsForAll).await.unwrap();
        sim.apply(Standby::HangingReceiver(MemberIndex(standby))).await.unwrap();
        sim.run_for(Duration::from_secs(8)).await.unwrap();
        let wait = sim.shared_state(leader).unwrap().state().commits.wait.unwrap();
        assert_eq!((wait.cause, wait.standbys), (WaitCause::Silent, vec![sim.name(standby)]), "{shape:?}");
        assert!(longest_wait(&mut sim, Duration::from_secs(10)).await.unwrap() > Duration::from_secs(17), "{shape:?}");
        sim.apply(Operator::EndFaults).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn strict_mode_uses_another_standby_or_reports_the_wait() {
    for shape in shapes() {
        for (what, fault) in FAULTS {
            let mut sim = cluster(&shape, true, None).await.unwrap();
            let (leader, standby) = (sim.leader().unwrap(), sim.voters()[0]);
            sim.apply_all(fault(MemberIndex(standby), MemberIndex(leader))).await.unwrap();
            let waited = longest_wait(&mut sim, Duration::from_secs(8)).await.unwrap();
            let wait = published(&sim, leader).commit_wait;
            if shape.1 == 3 {
                assert!(waited < Duration::from_secs(5) && wait.is_none(), "{shape:?}, {what}: {waited:?}, {wait:?}");
                continue;
            }
            let Some(CommitWait { since, cause, standbys }) = wait else { panic!("{shape:?}, {what}: no report") };
            assert_eq!((cause, standbys), (WaitCause::Strict, vec![sim.name(standby)]), "{shape:?}, {what}");
            sim.run_for(Duration::from_secs(25)).await.unwrap();
            assert_eq!(published(&sim, leader).commit_wait.map(|wait| wait.since), Some(since), "{shape:?}, {what}");
            assert_eq!(sim.voters(), [standby], "{shape:?}, {what}: it has all acknowledged commits");
            sim.apply(Operator::EndFaults).await.unwrap();
            assert_eq!(published(&sim, leader).commit_wait, None, "{shape:?}, {what}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_standby_stays_synchronous() {
    for shape in shapes() {
        let mut sim = cluster(&shape, false, None).await.unwrap();
        let (leader, voters) = (sim.leader().unwrap(), sim.voters());
        for _ in 0..15 {
            sim.apply(Standby::HangingReceiver(MemberIndex(voters[0]))).await.unwrap();
            sim.run_for(Duration::from_millis(2_700)).await.unwrap();
            assert_eq!((sim.voters(), published(&sim, leader).commit_wait), (voters.clone(), None), "{shape:?}");
            sim.apply(Standby::StandbysRecover).await.unwrap();
            sim.run_for(Duration::from_millis(60)).await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_standby_that_hangs_again_and_again_stays_out() {
    for shape in shapes().filter(|shape| shape.1 == 2) {
        let mut sim = cluster(&shape, false, None).await.unwrap();
        let standby = MemberIndex(sim.voters()[0]);
        let mut interruptions = 0;
        for _ in 0..12 {
            sim.apply(Standby::HangingReceiver(standby)).await.unwrap();
            let waited = longest_wait(&mut sim, Duration::from_secs(6)).await.unwrap();
            interruptions += usize::from(waited > Duration::from_secs(1));
            sim.apply(Standby::StandbysRecover).await.unwrap();
            sim.run_for(Duration::from_secs(6)).await.unwrap();
        }
        assert_eq!(interruptions, 2, "{shape:?}");
        sim.run_until("the standby's return", MINUTE, Simulation::is_settled).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_cut_off_keeps_its_successor() {
    for shape in shapes() {
        let mut sim = cluster(&shape, false, None).await.unwrap();
        let leader = sim.leader().unwrap();
        sim.apply(Network::Isolate(MemberIndex(leader))).await.unwrap();
        sim.run_until("failover", MINUTE, |sim| sim.writable().is_some_and(|now| now != leader)).await.unwrap();
        sim.check_no_lost_rows().unwrap();
    }
}

/// The member hangs while its namesake goes on confirming, and then the leader's host is lost.
async fn namesake(shape: &(Value, usize, usize), is_strict: bool, sabotage: Option<Sabotage>) -> SimResult {
    let mut sim = cluster(shape, is_strict, sabotage).await?;
    let (leader, standby) = (sim.leader().unwrap(), sim.voters()[0]);
    sim.apply(Standby::Namesake(MemberIndex(standby))).await?;
    sim.run_for(Duration::from_secs(10)).await?;
    if sabotage.is_none() {
        assert_eq!(published(&sim, leader).namesakes, [sim.name(standby)], "{shape:?}");
        assert_eq!(sim.voters().len(), shape.1 - 2, "{shape:?}: the other standby counts");
    }
    for member in (0..sim.len()).filter(|member| *member != leader) {
        sim.apply(Standby::HangingReceiver(MemberIndex(member))).await?;
    }
    sim.run_for(Duration::from_secs(1)).await?;
    sim.apply(Process::PowerOff(MemberIndex(leader))).await?;
    sim.run_for(MINUTE).await?;
    sim.apply(Operator::EndFaults).await
}

#[tokio::test(start_paused = true)]
async fn a_namesake_confirms_no_commit() {
    for shape in shapes() {
        for is_strict in [false, true] {
            namesake(&shape, is_strict, None).await.unwrap();
            // If commits wait for two standbys, one namesake cannot confirm them alone.
            if shape.2 == 1 {
                Sabotage::TrustStandbyNames
                    .must_cause(namesake(&shape, is_strict, Some(Sabotage::TrustStandbyNames)).await);
            }
        }
    }
}
