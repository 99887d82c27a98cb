//! `restore` of all groups to one consistent point.
//!
//! Each group's leader runs a *part*: an ordinary restore, which waits with its copy until this procedure's record
//! reaches its turn. Phases: wait for all copies; detach the present data from each other; let the coordinator replace
//! its data; then the workers. From the second one on, any leader of the coordinator goes on, and orders a part again
//! that was lost. Safety does not depend on that, see [`origin`](pgherd_cluster::citus::origin).

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{join_all, try_join_all};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{CHANGE_LIMIT, COORDINATOR_LIMIT, persist};
use crate::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use crate::record::RunRecord;
use pgherd_cluster::citus::COORDINATOR;
use pgherd_cluster::citus::origin::{Origins, RestorePart};
use pgherd_cluster::citus::points::{GroupsPlan, point_name};
use pgherd_cluster::operations::order::OrderTerms;
use pgherd_cluster::operations::running::{Run, RunOutcome, RunResult, Runs};

#[cfg(test)]
mod tests;

/// The time between two looks at the record of another run.
const LOOK_INTERVAL: Duration = Duration::from_millis(300);

/// How many parts a group is given.
const ATTEMPTS: usize = 3;

/// All groups, from the coordinator. A worker uses only the first two methods. Errors are sentences for the operator.
#[async_trait]
pub trait GroupsHost: Send + Sync {
    /// The group of this member, and the origin of its primary's data.
    async fn own_origin(&self) -> Result<(u32, Option<String>), String>;

    /// Reads the operations of a group.
    async fn runs(&self, group: u32) -> Result<Runs, String>;

    /// The origin of a group's data. Fails unless it has a primary.
    async fn origin(&self, group: u32) -> Result<Option<String>, String>;

    /// Gives a part to the leader of a group.
    async fn order(&self, group: u32, part: &RestorePart, terms: &OrderTerms) -> Result<(), String>;

    /// Detaches the present data of all groups. Returns the name of the point that leads back to them.
    async fn detach(&self, plan: &GroupsPlan) -> Result<Option<String>, String>;

    /// Lets the coordinator attach the present data again.
    async fn take_back(&self) -> Result<(), String>;

    /// Fails unless all groups reach each other, in all databases.
    async fn check_attached(&self) -> Result<(), String>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum GroupsPhase {
    Stage,
    Detach,
    /// It comes first: a failover to an asynchronous replica could undo its detachment.
    ReplaceCoordinator,
    ReplaceWorkers,
}

impl GroupsPhase {
    fn turn_of(group: u32) -> Self {
        if group == COORDINATOR { Self::ReplaceCoordinator } else { Self::ReplaceWorkers }
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct GroupsNotes {
    way_back: Option<String>,
    /// This agent has seen all copies. The next one gives up, so that no data are replaced later than expected.
    #[serde(skip)]
    is_staged: bool,
}

pub(crate) struct GroupsRestore<'a> {
    host: &'a dyn GroupsHost,
    cluster: String,
    /// As it was accepted.
    run: Run,
    plan: GroupsPlan,
}

/// Whether the record of this procedure lets a group replace its data.
fn is_turn(run: &Run, group: u32) -> bool {
    let at = Position::<GroupsRestore<'_>>::deserialize(&run.position).ok();
    at.and_then(|at| at.last).is_some_and(|(phase, _)| phase >= GroupsPhase::turn_of(group))
}

/// In a part: waits until the coordinator's operation lets this group replace its data.
pub(crate) async fn await_turn(host: &dyn GroupsHost, part: &RestorePart, record: &RunRecord) -> Result<(), String> {
    let (group, origin) = persist(CHANGE_LIMIT, record, || host.own_origin()).await?;
    // The groups may be attached, and clients may have written.
    if origin.as_ref() == Some(&part.origin) {
        return Err("an earlier attempt has restored this group".to_owned());
    }
    record.with_run(|run| run.awaits_go = true);
    record.write().await;
    // Without the DCS, the copy is kept: the others may be replacing their data.
    while !record.cancellation().is_cancelled() {
        if host.runs(COORDINATOR).await.is_ok_and(|runs| runs.get(&part.of).is_some_and(|run| is_turn(run, group))) {
            record.with_run(|run| run.awaits_go = false);
            return Ok(());
        }
        sleep(LOOK_INTERVAL).await;
    }
    Err("interrupted".to_owned())
}

/// Does the work of a part, and cancels it when the coordinator's operation has ended.
pub(crate) async fn while_wanted<T>(
    host: &dyn GroupsHost,
    part: &RestorePart,
    record: &RunRecord,
    work: impl Future<Output = T>,
) -> T {
    let watch = async {
        let has_ended = |runs: Runs| runs.get(&part.of).is_none_or(|run| run.outcome.is_some());
        while !host.runs(COORDINATOR).await.is_ok_and(has_ended) {
            sleep(LOOK_INTERVAL).await;
        }
        // A replacement goes on.
        let _ = record.cancel("the restore of all groups has ended");
        std::future::pending().await
    };
    tokio::select! {
        biased;
        result = work => result,
        never = watch => never,
    }
}

impl<'a> GroupsRestore<'a> {
    pub(crate) fn new(host: &'a dyn GroupsHost, cluster: String, record: &RunRecord) -> Result<Self, RunOutcome> {
        let run = record.state().run;
        let unread = |_| RunOutcome::new(RunResult::Unknown, "this version of pgherd cannot read its plan");
        Ok(Self { host, cluster, plan: GroupsPlan::deserialize(&run.plan).map_err(unread)?, run })
    }

    fn groups(&self) -> impl Iterator<Item = u32> + use<> {
        self.plan.point.groups.clone().into_iter()
    }

    /// Differs for each restore, also to the same point.
    fn origin(&self) -> String {
        format!("{} by run {}", point_name(self.plan.point.second), self.run.at_ms)
    }

    fn part_id(&self, attempt: usize) -> String {
        format!("{}-{attempt}", self.run.at_ms)
    }

    /// Orders a part unless that was done. Returns when it has ended, or `until_ready`, when it waits with its copy.
    async fn follow(&self, group: u32, attempt: usize, until_ready: bool, record: &RunRecord) -> Result<(), String> {
        let backup = self.plan.groups.get(&group).map(|plan| plan.backup.clone());
        let part = RestorePart {
            from: self.plan.point.order(group, backup),
            of: self.run.id.clone(),
            origin: self.origin(),
            groups: self.plan.point.groups.clone(),
        };
        let (id, Run { actor, reason, .. }) = (self.part_id(attempt), self.run.clone());
        // After the decision, no other operation may hold it up.
        let terms = OrderTerms { id: Some(id.clone()), actor, reason, force: !until_ready, ..OrderTerms::default() };
        let (mut renewed, mut since, mut why) = (None, Instant::now(), String::new());
        let limit = if until_ready { CHANGE_LIMIT } else { COORDINATOR_LIMIT };
        while since.elapsed() < limit && record.interruption().is_none() {
            match self.host.runs(group).await.map(|runs| runs.get(&id).cloned()) {
                Ok(Some(Run { outcome: Some(outcome), .. })) => return outcome.problem().map_or(Ok(()), Err),
                Ok(Some(run)) if run.awaits_go && until_ready => return Ok(()),
                Ok(Some(run)) if renewed.replace(run.renewed_ms) != Some(run.renewed_ms) => {
                    record.with_run(|own| own.activity = format!("group {group}: {}", run.activity));
                    (since, why) = (Instant::now(), "the agent of its leader is silent".to_owned());
                }
                Ok(Some(_)) => {}
                Ok(None) => why = self.host.order(group, &part, &terms).await.err().unwrap_or(why),
                Err(error) => why = error,
            }
            sleep(LOOK_INTERVAL).await;
        }
        Err(why)
    }

    async fn await_copies(&self, record: &RunRecord, is_news: bool) -> Result<(), String> {
        let copy = |group| async move {
            self.follow(group, 1, true, record).await.map_err(|why| format!("group {group}: {why}"))?;
            if is_news {
                record.step(format!("group {group} has restored its backup beside its data"));
            }
            Ok(())
        };
        try_join_all(self.groups().map(copy)).await.map(drop)
    }

    async fn replace(&self, group: u32, record: &RunRecord) -> Result<(), String> {
        let mut why = String::new();
        for attempt in 1..=ATTEMPTS {
            let ended = self.follow(group, attempt, false, record).await;
            let origin = persist(COORDINATOR_LIMIT, record, || self.host.origin(group)).await;
            if origin.map_err(|why| format!("group {group}: {why}"))? == Some(self.origin()) {
                record.step(format!("group {group} is restored"));
                return Ok(());
            }
            why = ended.err().unwrap_or_else(|| "a member with the old data leads".to_owned());
            record.step(format!("attempt {attempt} of {ATTEMPTS} has not restored group {group}: {why}"));
        }
        Err(format!("group {group}: {why}"))
    }

    async fn detach(&self, record: &RunRecord) -> Result<Option<String>, String> {
        // A copy may have been lost while the others were made.
        let detach = async {
            self.await_copies(record, false).await?;
            persist(COORDINATOR_LIMIT, record, || self.host.detach(&self.plan)).await
        };
        let result = detach.await;
        if result.is_err() && !self.plan.is_mixed {
            persist(COORDINATOR_LIMIT, record, || self.host.take_back()).await?;
        }
        result
    }

    fn command(&self, point: &str) -> String {
        format!("pgherdctl restore {} --to-name {point}", self.cluster)
    }
}

impl Procedure for GroupsRestore<'_> {
    type Phase = GroupsPhase;
    type Notes = GroupsNotes;
    /// With whether the groups are attached.
    type Seen = (Origins, Result<(), String>);
    type Error = String;

    async fn observe(&mut self, at: &Position<Self>) -> Result<Self::Seen, String> {
        let mut seen = (BTreeMap::new(), Ok(()));
        let is_over = !at.is_under_way || self.next(at, &seen) == Next::Conclude;
        if is_over && at.last.is_some_and(|(phase, _)| phase > GroupsPhase::Stage) {
            for group in self.groups() {
                seen.0.insert(group, self.host.origin(group).await);
            }
            seen.1 = self.host.check_attached().await;
        }
        Ok(seen)
    }

    fn next(&self, at: &Position<Self>, _: &Self::Seen) -> Next<GroupsPhase> {
        use GroupsPhase::{Detach, ReplaceCoordinator, ReplaceWorkers, Stage};
        match at.last {
            None if self.run.resumptions == 0 => Next::Do(Stage),
            Some((Stage, PhaseEnd::Complete)) if at.notes.is_staged => Next::Do(Detach),
            None | Some((Stage, _) | (_, PhaseEnd::Failed) | (ReplaceWorkers, PhaseEnd::Complete)) => Next::Conclude,
            Some((phase, PhaseEnd::Open)) => Next::Do(phase),
            Some((Detach, PhaseEnd::Complete)) => Next::Do(ReplaceCoordinator),
            Some((ReplaceCoordinator, PhaseEnd::Complete)) => Next::Do(ReplaceWorkers),
        }
    }

    fn describe(&self, phase: &GroupsPhase) -> PhaseFacts {
        let irreversible = |activity| PhaseFacts { is_irreversible: true, ..PhaseFacts::of(activity) };
        match phase {
            GroupsPhase::Stage => PhaseFacts::of("restoring a backup beside the data of each group"),
            GroupsPhase::Detach => PhaseFacts { awaits_go: true, ..irreversible("detaching the groups") },
            GroupsPhase::ReplaceCoordinator => irreversible("replacing the data of the coordinator"),
            GroupsPhase::ReplaceWorkers => irreversible("replacing the data of the workers"),
        }
    }

    async fn perform(
        &mut self,
        phase: &GroupsPhase,
        notes: &mut GroupsNotes,
        record: &RunRecord,
    ) -> Result<(), String> {
        match phase {
            GroupsPhase::Stage => {
                self.await_copies(record, true).await?;
                notes.is_staged = true;
            }
            GroupsPhase::Detach => {
                notes.way_back = self.detach(record).await?;
                record.step("the groups are detached from each other; statements for shards fail until the end");
                if let Some(name) = &notes.way_back {
                    record.step(format!("the way back: {}", self.command(name)));
                }
            }
            GroupsPhase::ReplaceCoordinator | GroupsPhase::ReplaceWorkers => {
                let groups = self.groups().filter(|group| GroupsPhase::turn_of(*group) == *phase);
                join_all(groups.map(|group| self.replace(group, record)))
                    .await
                    .into_iter()
                    .collect::<Result<(), _>>()?;
            }
        }
        Ok(())
    }

    fn postcondition(&self, at: &Position<Self>, (origins, attached): &Self::Seen) -> Result<String, Shortfall> {
        let cluster = &self.cluster;
        let again = format!("correct the cause, and repeat: {}", self.command(&self.plan.point.name()));
        let way_back = at.notes.way_back.as_ref().map(|name| format!("; to undo the restore: {}", self.command(name)));
        let way_back = way_back.unwrap_or_default();
        let is_replacing = at.last.is_some_and(|(phase, _)| phase > GroupsPhase::Detach);
        let others = origins.iter().filter(|(_, origin)| **origin != Ok(Some(self.origin())));
        let others = Vec::from_iter(others.map(|(group, _)| group.to_string())).join(", ");
        let runbook = "pgherdctl runbook group-lost";
        let patience = if matches!(at.last, Some((_, PhaseEnd::Complete))) { COORDINATOR_LIMIT } else { CHANGE_LIMIT };
        Err(match (is_replacing, others.is_empty(), attached) {
            (true, true, Ok(())) => {
                return Ok(format!("cluster {cluster} is {}{way_back}", self.plan.point.description()));
            }
            (true, true, Err(why)) => Shortfall::partly("all groups are restored, and do not reach each other yet")
                .because(why.clone())
                .next(runbook)
                .after(patience),
            (true, false, _) => {
                let text = format!("statements for shards fail: these groups are not known to be restored: {others}");
                Shortfall::partly(text).next(again + &way_back).after(patience)
            }
            (false, _, Ok(())) => {
                Shortfall::failed(format!("cluster {cluster} was not restored, and its data are unchanged")).next(again)
            }
            (false, _, Err(_)) => Shortfall::partly("no data were replaced, but the groups do not reach each other")
                .next(runbook)
                .after(CHANGE_LIMIT),
        })
    }
}
