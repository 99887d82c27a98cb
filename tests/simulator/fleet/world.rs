//! Machines, their clusters and the record. A tick is one beat. In it, each machine looks, reports, decides and
//! executes, in random turns with the others; a fault can come between any two of these.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pgherd::cluster::etcd_state::wanted_voters;
use pgherd::cluster::fleet::{DataOrigin, FleetRecord, FleetState, Generation, HostPhase, HostReport};
use pgherd::cluster::{Lsn, Timeline};
use pgherd::config::fleet::FleetPolicy;
use pgherd::ha::fleet::{FleetSight, FleetStep, OwnFacts, Silences, decide};
use pgherd::operations::generation::{FounderState, GenerationPhase, GenerationPlan};

use pgherd_testing::rng::SeededRng;

/// What an invariant must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Defect {
    UnitsStartAtBoot,
    StateAndBackupsHidden,
    ReportsAreCached,
    KeyCountsAsNew,
}

/// What outlasts a boot, and the machine's network.
#[derive(Clone, Debug, Default)]
pub(super) struct Machine {
    address: u32,
    pub(super) side: u64,
    pub(super) reaches_repository: bool,
    generation: Option<u64>,
    /// The generation whose etcd its member uses.
    cluster: Option<u64>,
    pub(super) wal: Option<u64>,
    is_removed: bool,
    /// Authorities and the keys that follow from them have the same numbers. The first key follows from none.
    authority: u64,
    key: u64,
    confirmed_at: Option<u32>,
    /// When it has last written a report other than a farewell.
    wrote_at: Option<u32>,
    /// `None`: it is off.
    process: Option<Process>,
}

/// What `pgherd up` has in its memory.
#[derive(Clone, Debug, Default)]
struct Process {
    is_started: bool,
    /// It has started its member without the record when a later generation had begun.
    has_started_late: bool,
    is_superseded: bool,
    invited: BTreeSet<String>,
    silences: Silences,
    unread: u32,
    /// The last phase of its recovery.
    recovery: Option<GenerationPhase>,
    stage: Stage,
}

#[derive(Clone, Debug, Default)]
enum Stage {
    #[default]
    Idle,
    Reported(Box<(HostReport, OwnFacts)>),
    /// With the latest generation that it has read.
    Decided(Box<FleetStep>, u64),
}

#[derive(Debug, Default)]
struct Cluster {
    hosts: BTreeSet<String>,
    voters: BTreeSet<String>,
    leader: Option<String>,
    awaits_promotion: bool,
    /// An external DCS has the keys of a later generation.
    is_deleted: bool,
}

pub(super) struct World {
    policy: FleetPolicy,
    rng: SeededRng,
    defect: Option<Defect>,
    tick: u32,
    counter: u64,
    machines: BTreeMap<String, Machine>,
    launched: u32,
    free_addresses: Vec<u32>,
    clusters: BTreeMap<u64, Cluster>,
    generations: Vec<Generation>,
    record: FleetRecord,
    /// That of the record, and the last one of an authority.
    key: u64,
    last_authority: u64,
    /// The operator gives the present key to the machines that lack it.
    pub(super) hands_out_key: bool,
    cached: BTreeMap<String, HostReport>,
    pub(super) is_ordered: bool,
    pub(super) is_paused: bool,
    /// A member has run on into a later generation without the repository: the risk to which the owner has consented.
    is_at_risk: bool,
    log: Vec<String>,
}

impl World {
    pub(super) fn new(policy: FleetPolicy, seed: u64, defect: Option<Defect>) -> Self {
        Self {
            policy,
            rng: SeededRng::new(seed),
            defect,
            tick: 0,
            counter: 0,
            machines: BTreeMap::new(),
            launched: 0,
            free_addresses: Vec::new(),
            clusters: BTreeMap::new(),
            generations: Vec::new(),
            record: FleetRecord::default(),
            key: 0,
            last_authority: 0,
            hands_out_key: false,
            cached: BTreeMap::new(),
            is_ordered: false,
            is_paused: false,
            is_at_risk: false,
            log: Vec::new(),
        }
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.machines.keys().cloned().collect()
    }

    pub(super) fn machine(&mut self, name: &str) -> &mut Machine {
        self.machines.get_mut(name).unwrap()
    }

    pub(super) fn origins(&self) -> Vec<DataOrigin> {
        self.generations.iter().map(|generation| generation.origin.clone()).collect()
    }

    pub(super) fn founder(&self) -> &str {
        &self.generations.last().unwrap().founder
    }

    pub(super) fn is_listed(&self, name: &str) -> bool {
        self.record.hosts.contains_key(name)
    }

    pub(super) fn has_leader(&self) -> bool {
        self.clusters.values().any(|cluster| cluster.leader.is_some())
    }

    fn note(&mut self, name: &str, what: impl std::fmt::Debug) {
        self.log.push(format!("{} {name} {what:?}", self.tick));
    }

    pub(super) fn launch(&mut self, reuses_address: bool) {
        self.launched += 1;
        let address = self.free_addresses.pop().filter(|_| reuses_address).unwrap_or(self.launched);
        let name = format!("m{:02}", self.launched);
        self.machines
            .insert(name.clone(), Machine { address, reaches_repository: true, key: self.key, ..Machine::default() });
        self.boot(&name);
    }

    /// Launches machines until `size` are on.
    pub(super) fn fill_up(&mut self, reuses_addresses: bool) {
        let running = self.machines.values().filter(|machine| machine.process.is_some()).count();
        (running..self.policy.size).for_each(|_| self.launch(reuses_addresses));
    }

    pub(super) fn boot(&mut self, name: &str) {
        let is_started = self.defect == Some(Defect::UnitsStartAtBoot) && self.machines[name].cluster.is_some();
        self.machine(name).process.get_or_insert(Process { is_started, ..Process::default() });
        self.note(name, "on");
    }

    pub(super) fn switch_off(&mut self, name: &str, says_farewell: bool) {
        if self.machines.get(name).is_none_or(|machine| machine.process.is_none()) {
            return;
        }
        if says_farewell && self.opens_record(name) {
            let report = HostReport { phase: HostPhase::Farewell, sees_leader: false, ..self.look(name).0 };
            self.record.hosts.insert(name.to_owned(), HostReport { has_majority: false, invitation: None, ..report });
            self.machine(name).wrote_at = None;
        }
        self.machine(name).process = None;
        self.note(name, ("off", says_farewell));
    }

    pub(super) fn terminate(&mut self, name: &str, says_farewell: bool) {
        self.switch_off(name, says_farewell);
        self.terminate_if_off(name);
    }

    pub(super) fn terminate_if_off(&mut self, name: &str) {
        if self.machines[name].process.is_none() {
            self.free_addresses.extend(self.machines.remove(name).map(|machine| machine.address));
            self.note(name, "terminated");
        }
    }

    pub(super) fn reconnect(&mut self, name: &str) {
        let machine = self.machine(name);
        (machine.side, machine.reaches_repository) = (0, true);
    }

    fn opens_record(&self, name: &str) -> bool {
        let machine = &self.machines[name];
        machine.reaches_repository && (self.hands_out_key || [machine.key, machine.authority].contains(&self.key))
    }

    fn authority_of_record(&self) -> u64 {
        self.record.state.as_ref().and_then(FleetState::authority_key).map_or(0, |number| number.parse().unwrap())
    }

    /// `rotate authority`, which needs all hosts, and the end of the last replacement of the key.
    pub(super) fn rotate_authority(&mut self) {
        let number = self.record.number();
        let Some(cluster) = self.clusters.get(&number).filter(|_| self.record.is_established()) else { return };
        let is_there = |name: &String| {
            let has_key = |it: &Machine| (it.authority, it.key) == (self.authority_of_record(), self.key);
            self.majority(name) == Some(number) && has_key(&self.machines[name])
        };
        if cluster.leader.is_some() && cluster.hosts.iter().all(is_there) {
            self.last_authority += 1;
            for name in cluster.hosts.clone() {
                self.machine(&name).authority = self.last_authority;
                self.note(&name, "new authority");
            }
        }
    }

    pub(super) fn runs(&self, name: &str) -> Option<&Machine> {
        self.machines.get(name).filter(|machine| machine.process.as_ref().is_some_and(|process| process.is_started))
    }

    /// The cluster in which this host reaches a majority.
    fn majority(&self, name: &str) -> Option<u64> {
        self.majority_for(self.runs(name)?)
    }

    /// The cluster in which this machine reaches a majority, also while its own programs do not run.
    fn majority_for(&self, machine: &Machine) -> Option<u64> {
        let own = Some(machine).filter(|machine| !machine.is_removed)?;
        let Cluster { voters, is_deleted, .. } = &self.clusters[&own.cluster?];
        if !self.policy.has_own_etcd {
            return own.cluster.filter(|_| own.side == 0 && !is_deleted);
        }
        let is_reached = |other: &Machine| other.side == own.side && other.cluster == own.cluster && !other.is_removed;
        let reached = voters.iter().filter(|voter| self.runs(voter).is_some_and(is_reached)).count();
        own.cluster.filter(|_| 2 * reached > voters.len())
    }

    /// What etcd and the agents do by themselves.
    fn run_clusters(&mut self) {
        for number in Vec::from_iter(self.clusters.keys().copied()) {
            let together = Vec::from_iter(self.names().into_iter().filter(|name| self.majority(name) == Some(number)));
            if !self.policy.has_own_etcd {
                self.clusters.get_mut(&number).unwrap().hosts.extend(together.clone());
            }
            let (listed, removed): (Vec<String>, Vec<String>) =
                together.into_iter().partition(|name| self.clusters[&number].hosts.contains(name));
            removed.iter().for_each(|name| self.machine(name).is_removed = true);
            let cluster = self.clusters.get_mut(&number).unwrap();
            let has_data = |name: &&String| self.machines[*name].wal.is_some() && !cluster.awaits_promotion;
            let leader = cluster.leader.take().filter(|leader| listed.contains(leader));
            cluster.leader = leader.or_else(|| listed.iter().find(has_data).cloned());
            let wanted = wanted_voters(cluster.hosts.len());
            if listed.len() >= wanted && self.policy.has_own_etcd {
                cluster.voters = listed[..wanted].iter().cloned().collect();
            }
            if cluster.leader.is_some() {
                self.counter += 1;
                listed.iter().for_each(|name| self.machines.get_mut(name).unwrap().wal = Some(self.counter));
            }
            let leader = self.clusters[&number].leader.as_ref();
            if leader.is_some_and(|name| self.machines[name].reaches_repository) && self.rng.one_in(3) {
                self.record.has_backup = true;
            }
        }
    }

    fn look(&self, name: &str) -> (HostReport, OwnFacts) {
        let (machine, majority) = (&self.machines[name], self.majority(name));
        let process = machine.process.as_ref().unwrap();
        let cluster = majority.map(|number| &self.clusters[&number]);
        let phase = match cluster.and_then(|cluster| cluster.leader.as_deref()) {
            _ if machine.cluster.is_none() => HostPhase::New,
            _ if process.is_superseded => HostPhase::Superseded,
            _ if machine.is_removed => HostPhase::Forgotten,
            Some(leader) if leader == name => HostPhase::Leads,
            Some(_) => HostPhase::Streams,
            None => HostPhase::NotReady,
        };
        let leads = phase == HostPhase::Leads;
        let reached = self.majority_for(machine).filter(|_| !process.is_superseded).map(|it| &self.clusters[&it]);
        let state = cluster.filter(|_| leads).map(|cluster| FleetState {
            generation: machine.generation.unwrap(),
            hosts: cluster.hosts.iter().cloned().collect(),
            voters: cluster.voters.iter().filter(|_| self.policy.has_own_etcd).cloned().collect(),
            files: [("tls/ca.key".to_owned(), machine.authority.to_string())].into(),
            config: [("pause".to_owned(), self.is_paused.into())].into_iter().collect(),
            ..FleetState::default()
        });
        let report = HostReport {
            counter: self.counter,
            beat_ms: self.policy.beat().as_secs() * 1000,
            api: machine.cluster.map(|_| machine.address.to_string()),
            generation: machine.generation,
            wal: machine.wal.map(|end| (Timeline(1), Lsn(end))),
            has_majority: cluster.is_some(),
            sees_leader: reached.is_some_and(|cluster| cluster.leader.is_some()),
            invitation: (leads && !process.invited.is_empty()).then(|| name.to_owned()),
            recovered: (process.recovery == Some(GenerationPhase::Record)).then(String::new),
            phase,
            ..HostReport::default()
        };
        let confirmed = machine.confirmed_at.map(|tick| (self.tick - tick) * self.policy.beat());
        let (is_started, invited) = (process.is_started, process.invited.clone());
        let is_vouched_for = reached.is_some_and(|cluster| cluster.hosts.contains(name));
        (report, OwnFacts { is_started, confirmed, is_vouched_for, state, invited, ..OwnFacts::default() })
    }

    fn read(&mut self, name: &str) -> FleetRecord {
        let mut record = self.record.clone();
        record.has_key_of_authority = self.key > 0 && self.machines[name].authority == self.key;
        self.machine(name).key = self.key;
        match self.defect {
            Some(Defect::KeyCountsAsNew) => record.has_key_of_authority = true,
            Some(Defect::StateAndBackupsHidden) if self.machines[name].cluster.is_none() && !self.has_leader() => {
                (record.state, record.has_backup) = (None, false);
            }
            Some(Defect::ReportsAreCached) => {
                let mut cache = |(name, report): (&String, &mut HostReport)| {
                    *report = self.cached.entry(name.clone()).or_insert_with(|| report.clone()).clone();
                };
                record.hosts.iter_mut().filter(|(_, it)| it.phase == HostPhase::Streams).for_each(&mut cache);
            }
            Some(_) | None => {}
        }
        record
    }

    fn decide(&mut self, name: &str, report: &HostReport, own: &OwnFacts) -> Result<Stage, String> {
        let (side, beat, tick) = (self.machines[name].side, self.policy.beat(), self.tick);
        let record = self.opens_record(name).then(|| self.read(name));
        let is_shut_out = record.is_some() && self.machines[name].authority < self.authority_of_record();
        let own = &OwnFacts { is_shut_out, ..own.clone() };
        let has_other_key = record.is_none() && self.machines[name].reaches_repository;
        let answers = |other: &String| self.runs(other).is_some_and(|machine| machine.side == side);
        let is_cached = self.defect == Some(Defect::ReportsAreCached);
        let answering = self.names().into_iter().filter(|other| answers(other) && !is_cached).collect();
        let machine = self.machines.get_mut(name).unwrap();
        let process = machine.process.as_mut().unwrap();
        if let Some(record) = &record {
            process.silences.observe(record, &answering, if process.unread > 0 { Duration::ZERO } else { beat });
            machine.confirmed_at = (report.generation >= Some(record.number())).then_some(tick);
        }
        process.unread = if record.is_some() {
            0
        } else if has_other_key {
            1
        } else {
            process.unread + 1
        };
        let (number, record) =
            (record.as_ref().map_or(0, FleetRecord::number), record.as_ref().ok_or(process.unread * beat));
        let step = decide(&FleetSight { policy: &self.policy, name, report, own, record, silences: &process.silences });
        let writes =
            |name: &&String| self.machines.get(*name).and_then(|it| it.wrote_at).is_some_and(|at| tick - at <= 2);
        if let FleetStep::Forget(names) = &step
            && let Some(lost) = names.iter().find(writes)
        {
            return Err(format!("{name} forgets {lost}, which still writes its reports"));
        }
        Ok(Stage::Decided(Box::new(step), number))
    }

    fn replace_key(&mut self, name: &str) -> Result<(), String> {
        if self.machines[name].authority < self.key {
            return Err(format!("{name} brings an earlier key back"));
        }
        (self.key, self.record.has_earlier_key) = (self.machines[name].authority, true);
        Ok(())
    }

    fn process(&mut self, name: &str) -> &mut Process {
        self.machine(name).process.as_mut().unwrap()
    }

    /// Gives a host the files of a generation. It keeps its data if they are of that one.
    fn enter(&mut self, name: &str, number: u64, keeps_data: bool) {
        let machine = self.machine(name);
        machine.wal.take_if(|_| !keeps_data && machine.generation != Some(number));
        (machine.generation, machine.is_removed) = (Some(number), false);
        (self.process(name).is_superseded, self.process(name).recovery) = (false, None);
    }

    /// One phase of the procedure. Without one, its patience is over, and it begins anew.
    fn recover(&mut self, name: &str, number: u64) {
        let majority = self.majority(name);
        let seen = match majority.map(|it| self.clusters[&it].leader.as_deref()) {
            None => FounderState::WithoutDcs,
            Some(None) => FounderState::Candidate,
            Some(Some(leader)) if leader == name => FounderState::Leads,
            Some(Some(_)) => FounderState::Waiting,
        };
        let is_restored = self.generations[usize::try_from(number).unwrap() - 1].origin == DataOrigin::Backups;
        let phase = GenerationPlan { is_restored, has_own_etcd: self.policy.has_own_etcd }
            .due(self.process(name).recovery, seen);
        self.process(name).recovery = phase;
        match phase {
            Some(GenerationPhase::RecoverEtcd) => self.begin_cluster(name, number, true),
            Some(GenerationPhase::Promote) => {
                majority.iter().for_each(|it| self.clusters.get_mut(it).unwrap().awaits_promotion = false);
            }
            Some(GenerationPhase::Configure | GenerationPhase::Record) | None => {}
        }
    }

    fn begin_cluster(&mut self, name: &str, number: u64, awaits_promotion: bool) {
        let own = BTreeSet::from([name.to_owned()]);
        self.clusters.values_mut().for_each(|earlier| earlier.is_deleted = true);
        self.clusters
            .insert(number, Cluster { hosts: own.clone(), voters: own, awaits_promotion, ..Cluster::default() });
        let machine = self.machine(name);
        (machine.cluster, machine.wal) = (Some(number), machine.wal.or(Some(0)));
    }

    /// `read`: the latest generation that the host has read; 0 without the record.
    fn start(&mut self, name: &str, read: u64) {
        let is_late = read == 0 && self.machines[name].generation < Some(self.record.number());
        self.process(name).is_started = true;
        self.process(name).has_started_late = is_late;
    }

    fn execute(&mut self, name: &str, step: FleetStep, number: u64) -> Result<(), String> {
        let (reaches_repository, majority) = (self.opens_record(name), self.majority(name));
        let is_external = !self.policy.has_own_etcd;
        let is_dcs_silent = is_external && self.machines[name].side != 0;
        let has_members = self.names().iter().any(|other| self.majority(other).is_some());
        if !matches!(step, FleetStep::Wait(_)) {
            self.note(name, &step);
        }
        match step {
            FleetStep::Start => self.start(name, number),
            FleetStep::GiveWay => {
                *self.process(name) = Process { is_started: false, is_superseded: true, ..self.process(name).clone() }
            }
            FleetStep::Withdraw => (self.process(name).is_started, self.machine(name).is_removed) = (false, true),
            FleetStep::Enter => {
                self.enter(name, number, true);
                if is_external {
                    self.begin_cluster(name, number, true);
                }
            }
            FleetStep::Claim(_) if is_dcs_silent || (is_external && self.has_leader()) => {}
            FleetStep::Create | FleetStep::Restore if is_dcs_silent || (is_external && has_members) => {}
            FleetStep::Create if self.record.state.is_some() => {
                return Err(format!("{name} creates an empty cluster beside backups"));
            }
            FleetStep::Create | FleetStep::Restore => {
                self.enter(name, number, false);
                (self.process(name).is_started, self.machine(name).authority) = (false, self.authority_of_record());
                self.begin_cluster(name, number, false);
            }
            FleetStep::Recover => self.recover(name, number),
            FleetStep::Join { token: inviter, .. } => {
                let is_reached = self.runs(&inviter).is_some_and(|other| other.side == self.machines[name].side);
                if let Some(cluster) = self.majority(&inviter).filter(|_| is_reached) {
                    self.enter(name, number, false);
                    (self.process(name).is_started, self.machine(name).cluster) = (false, Some(cluster));
                    self.machine(name).authority = self.machines[&inviter].authority;
                    self.clusters.get_mut(&cluster).unwrap().hosts.insert(name.to_owned());
                }
            }
            FleetStep::Invite(names) => self.process(name).invited = names,
            FleetStep::Enlist { name, .. } => unreachable!("{name} runs `pgherd up`, as all machines do"),
            FleetStep::Wait(_) => {}
            FleetStep::Claim(_) | FleetStep::Publish(_) | FleetStep::Forget(_) if !reaches_repository => {}
            FleetStep::ReplaceKey | FleetStep::EndEarlierKey if !reaches_repository => {}
            FleetStep::ReplaceKey => self.replace_key(name)?,
            FleetStep::EndEarlierKey => self.record.has_earlier_key = false,
            FleetStep::Claim(generation) if generation.number > self.record.number() => {
                self.generations.push(generation.clone());
                self.record.generation = Some(generation);
            }
            FleetStep::Publish(state)
                if self.record.state.as_ref().is_none_or(|it| it.generation <= state.generation) =>
            {
                self.record.state = Some(state);
                if self.authority_of_record() > self.key {
                    return Err("an earlier key opens the new secrets".to_owned());
                }
            }
            FleetStep::Claim(_) | FleetStep::Publish(_) => {}
            // `pgherdctl forget` refuses a member that has its key in the DCS.
            FleetStep::Forget(names) => {
                for lost in names {
                    let Some(cluster) = majority.filter(|_| self.majority(&lost) != majority) else { continue };
                    let cluster = self.clusters.get_mut(&cluster).unwrap();
                    cluster.hosts.remove(&lost);
                    cluster.voters.remove(&lost);
                    self.record.hosts.remove(&lost);
                }
            }
        }
        Ok(())
    }

    fn advance(&mut self, name: &str) -> Result<(), String> {
        let next = match std::mem::take(&mut self.process(name).stage) {
            Stage::Idle => {
                self.counter += 1;
                let (report, own) = self.look(name);
                if self.opens_record(name) {
                    self.record.hosts.insert(name.to_owned(), report.clone());
                    self.machine(name).wrote_at = Some(self.tick);
                } else if report.generation < Some(self.record.number()) {
                    self.is_at_risk |= own.is_started && !self.process(name).has_started_late;
                }
                Stage::Reported(Box::new((report, own)))
            }
            Stage::Reported(seen) => self.decide(name, &seen.0, &seen.1)?,
            Stage::Decided(step, number) => self.execute(name, *step, number).map(|()| Stage::Idle)?,
        };
        self.process(name).stage = next;
        Ok(())
    }

    /// No client has the passwords of a cluster before the first state is written.
    fn check_writers(&self) -> Result<(), String> {
        let first = self.generations.iter().rfind(|it| it.origin == DataOrigin::New).map_or(0, |it| it.number);
        let writing = self.clusters.range(first..).filter(|(_, cluster)| cluster.leader.is_some());
        match writing.count() > 1 && !self.is_at_risk {
            true => Err("two generations write".to_owned()),
            false => Ok(()),
        }
    }

    fn run_tick(&mut self) -> Result<(), String> {
        self.tick += 1;
        if self.is_ordered {
            self.record.order = Some(self.tick.into());
        }
        let on = self.machines.iter().filter(|(_, machine)| machine.process.is_some());
        let mut turns = Vec::from_iter(on.flat_map(|(name, _)| [name; 3]).cloned());
        // Now and then a turn is missed, so that rounds reach across ticks.
        turns.retain(|_| !self.rng.one_in(20));
        while !turns.is_empty() {
            let name = turns.swap_remove(self.rng.index(turns.len()));
            self.advance(&name)?;
        }
        self.run_clusters();
        self.check_writers()
    }

    fn failure(&self, what: &str) -> String {
        let reports = self.record.hosts.iter().map(|(name, report)| format!("\n{name}: {report:?}"));
        format!("{what}\n{:?}\n{}\n{:?}{}", self.policy, self.log.join("\n"), self.clusters, String::from_iter(reports))
    }

    pub(super) fn run(&mut self, ticks: u32) -> Result<(), String> {
        (0..ticks).try_for_each(|_| self.run_tick()).map_err(|what| self.failure(&what))
    }

    /// Until all machines are ready in the latest generation, and no other host is left.
    pub(super) fn run_until_whole(&mut self, ticks: u32) -> Result<(), String> {
        for _ in 0..ticks {
            self.run(1)?;
            let are_ready = self.machines.keys().all(|name| self.record.is_ready(&self.look(name).0));
            let is_written = self.record.state.as_ref().is_some_and(|state| state.hosts == self.names());
            if are_ready
                && is_written
                && self.record.is_established()
                && self.record.hosts.keys().eq(self.machines.keys())
            {
                return Ok(());
            }
        }
        Err(self.failure("the fleet does not become whole"))
    }
}
