//! The table of faults. Each order meets each fault in each of its phases, and is then given again. What `op show` says
//! must be what the simulated servers have.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use pgherd::cluster::operations::order::{Order, OrderTerms};
use pgherd::cluster::operations::running::{RunResult, SILENCE};
use pgherd::ctl::view::OperationState;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::stage::Stage;
use super::{is_reached, order, phase, settle};
use crate::seeds::in_paused_time;
use crate::simulation::SimResult;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The leader's agent is killed, and started again at once.
    Agent,
    /// The leader's host is down until another member leads, if one may.
    Host,
    /// The leader is cut off from the DCS and the other members for that time.
    Partition,
    Switchover,
    Cancel,
    /// `pgherdctl` is killed. An agent's run has none that it needs, unless it is held.
    Client,
    /// The Citus group from which a shard moves gets another leader.
    ShardSource,
}

impl Fault {
    fn of(order: &Order) -> Vec<Self> {
        let mut faults = vec![Self::Agent, Self::Host, Self::Partition, Self::Switchover, Self::Cancel];
        faults.extend(order.facts().is_for_client.then_some(Self::Client));
        faults.extend(matches!(order, Order::MoveShards(_)).then_some(Self::ShardSource));
        faults
    }

    /// Returns whether a cancellation is accepted.
    pub(super) async fn inject(self, stage: &mut Stage, id: &str) -> SimResult<bool> {
        stage.until("a leader", |stage| stage.sim.leader().is_some()).await?;
        let leader = stage.sim.leader().unwrap();
        match self {
            Self::Agent => stage.sim.kill_agent(leader),
            Self::Host => stage.sim.members[leader].power_off(),
            Self::Partition => stage.sim.isolate(leader, true),
            Self::Switchover => stage.sim.request_failover(&json!({"leader": stage.sim.name(leader)})),
            Self::Cancel => return Ok(stage.cancel(id).await),
            Self::Client => stage.clients.clear(),
            Self::ShardSource => stage.models.shards.worker.lock().is_slot_lost = true,
        }
        let is_long = matches!(self, Self::Host | Self::Partition);
        stage.run_for(Duration::from_millis(if is_long { 45_000 } else { 100 })).await?;
        stage.sim.isolate(leader, false);
        stage.sim.ensure_agent(leader);
        Ok(false)
    }
}

/// The cluster in which the order of this name is given.
async fn prepared(name: &str) -> SimResult<(Stage, Order)> {
    let mut stage = Stage::new().await?;
    *stage.models.password.is_ignored.lock() = name == "unused_password";
    if name == "way_back" {
        let id = stage.give(&order("upgrade", &stage), OrderTerms::default()).await?.unwrap();
        stage.outcome(&id).await?;
        settle(&mut stage).await?;
    }
    let order = order(name, &stage);
    Ok((stage, order))
}

/// The phases of an undisturbed run, each with its first duration.
pub(super) async fn phases(name: &str) -> SimResult<(Order, Vec<(Value, Duration)>)> {
    let (mut stage, order) = prepared(name).await?;
    let id = stage.give(&order, OrderTerms::default()).await?.unwrap();
    let mut found = Vec::new();
    stage.until("a phase", |stage| !phase(stage, &id).is_null()).await?;
    while stage.run(&id).outcome.is_none() {
        let began = Instant::now();
        let present = phase(&stage, &id);
        stage.until("the next phase", |stage| phase(stage, &id) != present).await?;
        if found.iter().all(|(known, _)| *known != present) {
            found.push((present, began.elapsed()));
        }
    }
    let is_done = stage.shown(&id).await.0 == OperationState::Done;
    assert_eq!([is_done, is_reached(&order, &stage).await], [name != "unused_password"; 2], "{:?}", stage.run(&id));
    Ok((order, found))
}

/// What no outcome may leave behind, and what this outcome must not.
fn leftover(name: &str, stage: &Stage, result: RunResult, text: &str) -> Option<&'static str> {
    let (leader, state) = (stage.sim.leader().unwrap(), stage.sim.servers.state());
    let (primary, models) = (&state.servers[leader], &stage.models);
    let is_unchanged = matches!(result, RunResult::Failed | RunResult::Cancelled);
    [
        (state.servers.iter().any(|server| server.restored_copy.is_some()), "a copy is left"),
        (models.link.doors(primary) == [true; 2], "both sides of the link are open"),
        (text.contains("has its old one again") && models.password.is_new_on(primary), "the role has the new password"),
        (name == "restore_groups" && is_unchanged && !models.groups.are_untouched(primary), "the groups are changed"),
    ]
    .into_iter()
    .find_map(|(is_left, what)| is_left.then_some(what))
}

/// Lets the fault strike this long after the beginning of the phase. Returns the result of the first attempt.
async fn disturb(name: &str, at: &Value, after: Duration, fault: Fault) -> SimResult<RunResult> {
    let (mut stage, order) = prepared(name).await?;
    let id = stage.give(&order, OrderTerms::default()).await?.unwrap();
    stage.until("the phase", |stage| phase(stage, &id) == *at).await?;
    stage.run_for(after).await?;
    let is_cancelled = fault.inject(&mut stage, &id).await?;
    let (state, text) = if fault == Fault::Client {
        stage.run_for(SILENCE + Duration::from_secs(1)).await?;
        stage.shown(&id).await
    } else {
        stage.outcome(&id).await?
    };
    settle(&mut stage).await?;
    let result = stage.run(&id).outcome.map_or(RunResult::Unknown, |outcome| outcome.result);
    let has_effect = is_reached(&order, &stage).await;
    // The others only look, can be repeated, or a fault may have their effect: a crash restarts a server, too.
    let changes_data =
        ["create", "recover", "restore", "upgrade", "restore_groups", "way_back", "cut_over"].contains(&name);
    let is_whole_or_nothing =
        ["create", "verify", "expire", "drill", "recover", "restore", "rehearse", "roll"].contains(&name);
    let is_true = match result {
        RunResult::Done => state == OperationState::Done && has_effect,
        RunResult::Failed => state == OperationState::Failed && !(changes_data && has_effect),
        RunResult::Cancelled => state == OperationState::Cancelled && is_cancelled && !(changes_data && has_effect),
        RunResult::Partly => {
            state == OperationState::Failed && !is_whole_or_nothing && (name != "upgrade" || has_effect)
        }
        RunResult::Unknown => state == OperationState::Unreported && order.facts().is_for_client,
    };
    let left = leftover(name, &stage, result, &text);
    if !is_true || left.is_some() {
        return Err(stage.sim.failure(format!("{result:?}: {text}; effect: {has_effect}; {left:?}")));
    }
    if result != RunResult::Done && !(changes_data && has_effect && !order.facts().is_for_client) {
        *stage.models.password.is_ignored.lock() = false;
        let again = stage.give(&order, OrderTerms::default()).await?.map_err(|why| stage.sim.failure(why))?;
        let (state, text) = stage.outcome(&again).await?;
        if state != OperationState::Done || !is_reached(&order, &stage).await {
            return Err(stage.sim.failure(format!("the repeated order is {state:?}: {text}")));
        }
    }
    Ok(result)
}

/// `resumes`: it is completed after each restart of its agent.
fn survives_every_fault_in_every_phase(name: &str, count: usize, resumes: bool) {
    let (order, phases) = in_paused_time(phases(name)).unwrap();
    assert_eq!(phases.len(), count, "{phases:?}");
    let (faults, mut wrong) = (Fault::of(&order), Vec::new());
    for (phase, duration) in &phases {
        // Before and after the effect of the work. The loop replaces the data in several steps.
        let has_steps = ["replace", "replace_coordinator", "order", "switch"].iter().any(|it| phase == it);
        let tenths: &[u32] = if has_steps { &[0, 2, 4, 6, 8] } else { &[1, 8] };
        for (tenths, fault) in tenths.iter().flat_map(|tenths| faults.iter().map(move |fault| (*tenths, *fault))) {
            let must_succeed = fault == Fault::ShardSource || (resumes && fault == Fault::Agent);
            let why = match in_paused_time(disturb(name, phase, *duration * tenths / 10, fault)) {
                Ok(result) if must_succeed && result != RunResult::Done => format!("{result:?}"),
                Ok(_) => continue,
                Err(failure) => failure.message,
            };
            wrong.push(format!("{fault:?} at {tenths}/10 of {phase}: {why}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

macro_rules! disturbed {
    ($($name:ident: $procedure:ident, $phases:literal phases, resumes: $resumes:literal;)*) => {
        const PROCEDURES: &[&str] = &[$(stringify!($procedure)),*];

        $(#[test]
        fn $name() {
            survives_every_fault_in_every_phase(stringify!($name), $phases, $resumes);
        })*
    };
}

disturbed! {
    create: RepositoryWork, 2 phases, resumes: true;
    verify: RepositoryWork, 2 phases, resumes: true;
    expire: RepositoryWork, 2 phases, resumes: true;
    drill: BackupDrill, 2 phases, resumes: true;
    recover: TableRecovery, 2 phases, resumes: false;
    restore: ClusterRestore, 3 phases, resumes: false;
    rehearse: UpgradeRehearsal, 1 phases, resumes: false;
    upgrade: MajorUpgrade, 4 phases, resumes: false;
    way_back: VersionReturn, 1 phases, resumes: true;
    rotate: AuthorityRotation, 7 phases, resumes: true;
    password: PasswordChange, 2 phases, resumes: false;
    unused_password: PasswordChange, 3 phases, resumes: false;
    roll: RollingRestart, 3 phases, resumes: false;
    leave: MemberRemoval, 4 phases, resumes: false;
    rebalance: ShardMove, 1 phases, resumes: true;
    drain: ShardMove, 3 phases, resumes: true;
    restore_groups: GroupsRestore, 4 phases, resumes: false;
    create_link: TableCopy, 3 phases, resumes: false;
    cut_over: Cutover, 3 phases, resumes: false;
    repair_link: RowRepair, 2 phases, resumes: false;
}

/// The types below this directory that implement `Procedure`.
fn implementations(dir: &Path) -> Vec<String> {
    let in_entry = |path: std::path::PathBuf| match path.extension().is_some_and(|it| it == "rs") {
        false if path.is_dir() => implementations(&path),
        false => Vec::new(),
        true => {
            let text = std::fs::read_to_string(path).unwrap();
            let name = |rest: &str| rest.chars().take_while(char::is_ascii_alphanumeric).collect();
            text.split("Procedure for ").skip(1).map(name).collect()
        }
    };
    std::fs::read_dir(dir).unwrap().flat_map(|entry| in_entry(entry.unwrap().path())).collect()
}

#[test]
fn each_procedure_meets_the_faults() {
    let disturbed =
        [PROCEDURES, &crate::two_sites::procedures::PROCEDURES, &crate::fleet::founder::PROCEDURES].concat();
    let found = implementations(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../src"));
    assert_eq!(BTreeSet::from_iter(found.iter().map(String::as_str)), BTreeSet::from_iter(disturbed));
}
