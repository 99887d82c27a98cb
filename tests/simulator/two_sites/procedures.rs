//! The real procedures of two sites meet each fault of either site in each of their phases. Their outcome must be true,
//! and a repeated command must complete them.

use std::sync::Arc;
use std::time::Duration;

use pgherd::cluster::operations::running::{Run, RunOutcome, RunResult};
use pgherd::cluster::sites::SiteRecord;
use pgherd::cluster::sites::contact::SiteState;
use pgherd::cluster::{ClusterView, Member};
use pgherd::dcs::Dcs;
use pgherd::operations::pairing::adoption::{NewSite, SiteAdoption};
use pgherd::operations::pairing::removal::SiteRemoval;
use pgherd::operations::pairing::{PairingPorts, SiteRole};
use pgherd::operations::record::{RunOrigin, RunRecord, RunStore};
use pgherd::operations::runner;
use pgherd::operations::sites::SiteHost as _;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::link::Processes;
use super::{Ordered, Pair, PairResult, TTL, site};
use crate::member::SimClock;
use crate::seeds::in_paused_time;
use crate::servers::Servers;
use crate::simulation::CONFIG;

/// The procedures that this file disturbs, for the check that none is missing.
pub(crate) const PROCEDURES: [&str; 3] = ["WriterChange", "SiteAdoption", "SiteRemoval"];

const DELAY: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Command {
    Switchover,
    /// The writer has no power.
    Takeover,
    Leave,
    Adopt,
    /// At the first attempt, the agents of the sites do not reach each other.
    AdoptInVain,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The agent of this site's leader is killed.
    Agent(usize),
    Host(usize),
    /// No member of this site reaches its DCS.
    Dcs(usize),
    Link,
    /// `pgherdctl` is killed.
    Client,
}

/// The model of `pgherdctl` for both sites.
struct Operator {
    stores: [Arc<dyn Dcs>; 2],
    sites: [(Arc<Servers>, Processes); 2],
}

impl PairingPorts for Operator {
    type Error = String;

    async fn read(&mut self, site: SiteRole) -> Result<ClusterView, String> {
        Ok(Arc::unwrap_or_clone(self.stores[site as usize].load().await.unwrap()))
    }

    async fn write(&mut self, site: SiteRole, view: &ClusterView, document: Map<String, Value>) -> Result<(), String> {
        sleep(DELAY).await;
        let version = view.config.as_ref().map(|config| config.version);
        let is_written = self.stores[site as usize].write_config(&document, version).await.unwrap();
        sleep(DELAY).await;
        if is_written { Ok(()) } else { Err("the settings have just changed".to_owned()) }
    }

    async fn state(&mut self, member: &Member) -> Result<Option<SiteState>, String> {
        sleep(DELAY).await;
        let find = |(servers, processes): &(Arc<Servers>, Processes)| {
            Some(Arc::clone(&processes.lock()[servers.index(&member.name)?]))
        };
        let process = self.sites.iter().find_map(find).unwrap();
        Ok(process.shared.get().filter(|_| !process.is_over()).ok_or("it does not answer")?.sites.state())
    }

    /// The simulated servers have no replication slots.
    async fn has_slot(&mut self, writer: &ClusterView, _: &str) -> Option<bool> {
        let servers = &self.sites[0].0;
        let leader = servers.index(writer.leader_name()?)?;
        servers.state().servers[leader].is_up().then_some(false)
    }
}

impl Operator {
    async fn carry_out(mut self, command: Command, record: &RunRecord) -> RunOutcome {
        let (writer, standby) =
            (self.read(SiteRole::Writer).await.unwrap(), self.read(SiteRole::Standby).await.unwrap());
        let (own, theirs, ports) = (SiteRecord::of(&writer), SiteRecord::of(&standby), &mut self);
        if command == Command::Leave {
            let standby = theirs.map(|theirs| (&standby, theirs));
            let mut removal = SiteRemoval { ports, cluster: "sim", writer: &writer, record: &own.unwrap(), standby };
            return runner::run(&mut removal, record, || true).await.outcome;
        }
        let new = || SiteRecord::pair(&record.state().run.id, site(0, 3), site(1, 3));
        let [own, theirs] = own.zip(theirs).map_or_else(new, Into::into);
        let (writer, standby) = (NewSite { before: writer, record: own }, NewSite { before: standby, record: theirs });
        runner::run(&mut SiteAdoption { ports, cluster: "sim", writer, standby }, record, || true).await.outcome
    }
}

impl Pair {
    /// Returns the outcome, and the process of `pgherdctl` if that carries the command out.
    fn give(&mut self, command: Command) -> (Ordered, Option<AbortOnDropHandle<()>>) {
        match command {
            Command::Switchover => return (self.switch_over(), None),
            Command::Takeover => return (self.take_over(1, false), None),
            Command::Leave | Command::Adopt | Command::AdoptInVain => self.orders += 1,
        }
        let operator = Operator {
            stores: self.sites.each_ref().map(|sim| -> Arc<dyn Dcs> { sim.store.handle("sim", None) }),
            sites: self.sites.each_ref().map(|sim| (Arc::clone(&sim.servers), Arc::clone(&sim.members[0].processes))),
        };
        let clock = Arc::new(SimClock { began: self.sites[0].servers.began, off_by_ms: Arc::default() });
        let store = RunStore { dcs: Arc::clone(&operator.stores[0]), clock, stop: CancellationToken::new() };
        let run = Run { id: self.orders.to_string(), ..Run::default() };
        let (record, outcome) = (Arc::new(RunRecord::new(store, run, RunOrigin::Local, false)), Ordered::default());
        self.last_run = Some(Arc::clone(&record));
        let result = Arc::clone(&outcome);
        let task = tokio::spawn(async move {
            let outcome = operator.carry_out(command, &record).await;
            *result.lock() = Some(outcome);
        });
        (outcome, Some(AbortOnDropHandle::new(task)))
    }

    fn phase(&self) -> Value {
        self.last_run.as_ref().unwrap().state().run.position["last"][0].clone()
    }

    fn has_record(&self, site: usize) -> bool {
        SiteRecord::read(&serde_json::from_str(&self.sites[site].store.get(CONFIG).unwrap()).unwrap()).is_some()
    }

    fn is_reached(&self, command: Command) -> bool {
        match command {
            Command::Switchover | Command::Takeover => self.writer() == 1,
            Command::Leave => !self.has_record(0) && !self.has_record(1),
            Command::Adopt | Command::AdoptInVain => self.has_record(0) && self.has_record(1),
        }
    }

    /// A standby cluster that is no site follows only the member that its settings name.
    async fn settle(&mut self) -> PairResult {
        self.end_faults();
        let have_leaders =
            |pair: &Self| pair.has_record(0) || (pair.sites[0].is_settled() && pair.sites[1].leader().is_some());
        self.run_until("two leaders", 10 * TTL, have_leaders).await?;
        if self.has_record(0) && self.has_record(1) { self.repair().await } else { Ok(()) }
    }

    async fn before(command: Command) -> PairResult<Self> {
        let mut pair = Self::new(1, 3, &json!({"synchronous_mode": "quorum"}), None).await?;
        pair.run_for(Duration::from_secs(2)).await?;
        match command {
            Command::Switchover | Command::Leave => {}
            Command::Takeover => pair.power_off(0),
            Command::Adopt | Command::AdoptInVain => {
                let (left, _process) = pair.give(Command::Leave);
                assert_eq!(pair.outcome(&left).await?.result, RunResult::Done);
                pair.run_for(TTL / 2).await?;
            }
        }
        if command == Command::AdoptInVain {
            pair.block_agents();
        }
        Ok(pair)
    }
}

/// The phases of an undisturbed run, each with its duration.
async fn phases(command: Command) -> PairResult<Vec<(Value, Duration)>> {
    let mut pair = Pair::before(command).await?;
    let ((ordered, _process), mut found) = (pair.give(command), Vec::new());
    pair.run_until("a phase", 6 * TTL, |pair| !pair.phase().is_null()).await?;
    while ordered.lock().is_none() {
        let (present, began) = (pair.phase(), Instant::now());
        pair.run_until("the next phase", 6 * TTL, |pair| pair.phase() != present || ordered.lock().is_some()).await?;
        found.push((present, began.elapsed()));
    }
    let succeeds = command != Command::AdoptInVain;
    let outcome = pair.outcome(&ordered).await?;
    assert_eq!([outcome.result == RunResult::Done, pair.is_reached(command)], [succeeds; 2], "{outcome:?}");
    assert!(succeeds || !(pair.has_record(0) || pair.has_record(1)), "a record is left");
    Ok(found)
}

async fn disturb(command: Command, phase: &Value, after: Duration, fault: Fault) -> PairResult {
    let mut pair = Pair::before(command).await?;
    let (ordered, mut process) = pair.give(command);
    pair.run_until("the phase", 6 * TTL, |pair| pair.phase() == *phase).await?;
    pair.run_for(after).await?;
    match fault {
        Fault::Agent(site) => pair.sites[site].leader().into_iter().for_each(|it| pair.sites[site].kill_agent(it)),
        Fault::Host(site) => {
            pair.sites[site].leader().into_iter().for_each(|it| pair.sites[site].members[it].power_off())
        }
        Fault::Dcs(site) => (0..3).for_each(|member| pair.sites[site].set_dcs_reachable(member, false)),
        Fault::Link => pair.cut(true),
        Fault::Client => process = None,
    }
    pair.run_for(if matches!(fault, Fault::Agent(_) | Fault::Client) { DELAY } else { 2 * TTL }).await?;
    if command == Command::Takeover {
        (0..3).for_each(|member| pair.sites[1].set_dcs_reachable(member, true));
        pair.power_on(1);
        pair.run_for(3 * TTL).await?;
    } else {
        pair.settle().await?;
    }
    let first = if process.is_some() { Some(pair.outcome(&ordered).await?) } else { ordered.lock().clone() };
    let has_changed = if command == Command::Leave { !pair.has_record(0) } else { pair.is_reached(command) };
    let is_true = first.as_ref().is_none_or(|outcome| match outcome.result {
        RunResult::Done => pair.is_reached(command),
        RunResult::Failed | RunResult::Cancelled => !has_changed,
        RunResult::Partly => has_changed,
        RunResult::Unknown => true,
    });
    if !is_true {
        return Err(pair.failure(&format!("{first:?} is not true")));
    }
    if !pair.is_reached(command) || (command != Command::Switchover && command != Command::Leave) {
        let (again, _process) = pair.give(command);
        let outcome = pair.outcome(&again).await?;
        if outcome.result != RunResult::Done || !pair.is_reached(command) {
            return Err(pair.failure(&format!("after {first:?}, the repeated command ends as {outcome:?}")));
        }
    }
    pair.settle().await
}

/// `skipped`: the number of phases that another command of this file has disturbed.
fn survives_every_fault_in_every_phase(command: Command, count: usize, skipped: usize) {
    let phases = in_paused_time(phases(command)).unwrap();
    assert_eq!(phases.len(), count, "{phases:?}");
    let of_site = |site| [Fault::Agent(site), Fault::Host(site), Fault::Dcs(site)];
    let faults = match command {
        Command::Takeover => of_site(1).to_vec(),
        Command::Switchover => [&of_site(0)[..], &of_site(1), &[Fault::Link]].concat(),
        Command::Leave | Command::Adopt | Command::AdoptInVain => {
            [&of_site(0)[..], &of_site(1), &[Fault::Link, Fault::Client]].concat()
        }
    };
    let mut wrong = Vec::new();
    for (phase, duration) in &phases[skipped..] {
        for (tenths, fault) in [1, 8].into_iter().flat_map(|tenths| faults.iter().map(move |fault| (tenths, *fault))) {
            if let Err(why) = in_paused_time(disturb(command, phase, *duration * tenths / 10, fault)) {
                wrong.push(format!("{fault:?} at {tenths}/10 of {phase}: {}", why.lines().next().unwrap_or_default()));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_switchover_survives_every_fault() {
    survives_every_fault_in_every_phase(Command::Switchover, 1, 0);
}

#[test]
fn a_takeover_survives_every_fault() {
    survives_every_fault_in_every_phase(Command::Takeover, 1, 0);
}

#[test]
fn a_removal_survives_every_fault() {
    survives_every_fault_in_every_phase(Command::Leave, 2, 0);
}

#[test]
fn an_adoption_survives_every_fault() {
    survives_every_fault_in_every_phase(Command::Adopt, 3, 0);
}

#[test]
fn an_adoption_that_is_taken_back_survives_every_fault() {
    survives_every_fault_in_every_phase(Command::AdoptInVain, 5, 3);
}
