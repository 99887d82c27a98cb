//! Asks all groups of one database at intervals, takes the steps that concern all of them, and notes their problems.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::database::KeptDatabase;
use crate::serving::gateway::Gateway;
use pgherd_cluster::citus::{self, COORDINATOR, GroupProblem};
use pgherd_ha::citus::{GroupTrouble, RoutingFacts, Upkeep, addresses_to_ask};
use pgherd_postgres::PgError;
use pgherd_postgres::citus::CitusSession;

/// The time between two rounds while nothing is wrong.
const CALM_PERIOD: Duration = Duration::from_secs(10);

/// The same after a change, and while something is wrong.
const ALERT_PERIOD: Duration = Duration::from_secs(1);

/// For how long after a change. A prepared transaction counts as left behind only after a second.
const ALERT_TIME: Duration = Duration::from_secs(3);

/// A problem that solves itself within this time is not reported, and a failed step is not repeated earlier.
const PATIENCE: Duration = Duration::from_secs(2);

/// How long Citus may take to update the workers before it is told again. It repeats a failed attempt after 5 s.
const SYNC_TIME: Duration = Duration::from_secs(10);

/// Time limit for the recovery of prepared transactions. It waits 2 s for each lost worker.
const RECOVERY_LIMIT: Duration = Duration::from_secs(30);

pub(super) struct DatabaseUpkeep {
    database: Arc<KeptDatabase>,
    gateway: Arc<Gateway>,
    alert_until: Instant,
    /// `None`: the metadata are in sync.
    syncing_since: Option<Instant>,
    /// Since when each problem has lasted.
    troubles: BTreeMap<(Option<u32>, GroupTrouble), Instant>,
    /// The steps that have failed and are still due: when, and why.
    failures: Vec<(Upkeep, Instant, String)>,
}

fn describe(step: &Upkeep) -> String {
    match step {
        Upkeep::Announce(_) => "sending the addresses to the workers".to_owned(),
        Upkeep::Recover => "recovering prepared transactions".to_owned(),
        Upkeep::Register(group, address) => format!("registering {address} as the primary of group {group}"),
        Upkeep::AddReplica(group, address) => format!("registering {address} as a replica in group {group}"),
        Upkeep::RemoveReplica(group, address) => format!("removing the replica {address} from group {group}"),
    }
}

impl DatabaseUpkeep {
    pub(super) fn new(database: Arc<KeptDatabase>, gateway: Arc<Gateway>) -> Self {
        let alert_until = Instant::now() + ALERT_TIME;
        Self { database, gateway, alert_until, syncing_since: None, troubles: BTreeMap::new(), failures: Vec::new() }
    }

    /// Runs until the task is dropped.
    pub(super) async fn run(mut self) {
        let database = Arc::clone(&self.database);
        let (mut wanted, mut state) = (database.wanted.clone(), database.state.subscribe());
        loop {
            wanted.mark_unchanged();
            // A round would take no step during a pause, and would only compete with it.
            let _ = timeout(CALM_PERIOD, state.wait_for(|state| state.paused.is_empty())).await.map(drop);
            let round = self.round().await;
            if let Err(error) = &round {
                let text = format!("the groups are not known, because the metadata of Citus cannot be read: {error}");
                let problem = GroupProblem { group: None, is_outage: false, text };
                self.report(vec![(GroupTrouble::Unregistered, problem)]);
            }
            let is_calm = self.troubles.is_empty() && self.failures.is_empty() && Instant::now() >= self.alert_until;
            let period = match round {
                // The step may have made way for the next one.
                Ok(true) => ALERT_PERIOD / 10,
                Ok(false) if is_calm => CALM_PERIOD,
                Ok(false) | Err(_) => ALERT_PERIOD,
            };
            tokio::select! {
                () = sleep(period) => continue,
                () = database.upkeep_due.notified() => {}
                Ok(()) = wanted.changed() => {}
            }
            self.alert_until = Instant::now() + ALERT_TIME;
        }
    }

    /// Returns whether a row was changed.
    async fn round(&mut self) -> Result<bool, PgError> {
        let database = Arc::clone(&self.database);
        let session = database.connect().await?;
        let shards = session.shard_counts().await?;
        database.update(|state| state.shards = shards);
        let (metadata, wanted) = (database.read_metadata(&session).await?, database.wanted.borrow().clone());
        let mut answers = BTreeMap::new();
        for (group, address) in addresses_to_ask(&metadata, &wanted.groups) {
            answers.insert(group, session.ask(group, &address).await.map_err(|error| error.to_string()));
        }
        let state = database.state.borrow().clone();
        // A route has overtaken this round, and begins the next one.
        if state.metadata.as_ref().is_some_and(|now| now.digest != metadata.digest) {
            return Ok(true);
        }
        let facts = RoutingFacts {
            metadata: &metadata,
            wanted: &wanted.groups,
            answers: &answers,
            shards: &state.shards,
            paused: &state.paused,
        };
        self.syncing_since = (!metadata.is_synced()).then(|| self.syncing_since.unwrap_or_else(Instant::now));
        let is_overdue = self.syncing_since.is_some_and(|since| since.elapsed() >= SYNC_TIME);
        let steps = if wanted.is_resting { Vec::new() } else { facts.upkeep(is_overdue) };
        self.failures.retain(|(step, ..)| steps.contains(step));
        let mut troubles = facts.troubles();
        for (kind, problem) in
            troubles.iter_mut().filter(|(kind, _)| !matches!(kind, GroupTrouble::Unusable | GroupTrouble::Empty))
        {
            let failure = problem.group.and_then(|group| state.route_failures.get(&group));
            if wanted.is_resting {
                problem.text += "; in maintenance mode, the coordinator does not repair that";
            } else if let Some(why) = failure.filter(|_| *kind == GroupTrouble::Misrouted) {
                problem.text += &format!(": {why}");
            }
        }
        self.report(troubles);
        drop(session);
        Ok(self.take(steps).await)
    }

    /// Publishes the problems that are certain or have lasted, and the steps that fail.
    fn report(&mut self, found: Vec<(GroupTrouble, GroupProblem)>) {
        let present: BTreeSet<_> = found.iter().map(|(kind, problem)| (problem.group, *kind)).collect();
        self.troubles.retain(|key, _| present.contains(key));
        let mut problems = Vec::new();
        for (kind, problem) in found {
            let since = self.troubles.entry((problem.group, kind)).or_insert_with(Instant::now);
            if since.elapsed() >= PATIENCE || !matches!(kind, GroupTrouble::Unusable | GroupTrouble::Prepared) {
                problems.push(problem);
            }
        }
        problems.extend(self.failures.iter().map(|(step, _, why)| GroupProblem {
            group: None,
            is_outage: false,
            text: format!("{} fails: {why:.300}", describe(step)),
        }));
        self.database.update(|state| state.problems = Some(problems));
    }

    /// A step that fails does not keep the others from being taken.
    async fn take(&mut self, steps: Vec<Upkeep>) -> bool {
        let mut has_changed = false;
        for step in steps {
            let earlier = self.failures.iter().position(|(failed, ..)| *failed == step);
            let is_paused = !self.database.state.borrow().paused.is_empty();
            if is_paused || earlier.is_some_and(|index| self.failures[index].1.elapsed() < PATIENCE) {
                continue;
            }
            let result = self.perform(&step).await.map_err(|error| error.to_string());
            let earlier = earlier.map(|index| self.failures.remove(index).2);
            let (what, database) = (describe(&step), &self.database.name);
            match result {
                Ok(()) => {
                    info!("Citus: {what} in database {database} is done");
                    has_changed |= !matches!(step, Upkeep::Recover | Upkeep::Announce(_));
                    self.alert_until = Instant::now() + ALERT_TIME;
                    self.syncing_since = None;
                }
                Err(why) => {
                    if earlier.as_ref() != Some(&why) {
                        warn!("Citus: {what} in database {database} has failed, and is repeated: {why}");
                    }
                    self.failures.push((step, Instant::now(), why));
                }
            }
        }
        has_changed
    }

    async fn perform(&self, step: &Upkeep) -> Result<(), PgError> {
        let session: CitusSession = self.database.connect().await?;
        match step {
            Upkeep::Announce(row) => session.announce(row).await,
            Upkeep::Recover => session.recover(RECOVERY_LIMIT).await,
            Upkeep::Register(group, address) => {
                self.check_not_drained(*group).await?;
                session.add(*group, address, true).await
            }
            Upkeep::AddReplica(group, address) => session.add(*group, address, false).await,
            Upkeep::RemoveReplica(_, address) => session.remove(address).await,
        }
    }

    /// `group drain` marks a group and then removes its row. The loop's view may be older than both.
    async fn check_not_drained(&self, group: u32) -> Result<(), PgError> {
        let view = async { self.gateway.dcs().await?.load().await }.await;
        let view = view.map_err(|error| PgError::Refused(error.to_string()))?;
        match group != COORDINATOR && view.workers.get(&group).is_none_or(citus::is_removed) {
            true => Err(PgError::Refused("it has just been removed".to_owned())),
            false => Ok(()),
        }
    }
}
