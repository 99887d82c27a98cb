//! `group rebalance` and `group drain`. Citus moves the shards in a job of its own, which outlasts the agent and a
//! change of the leader; this procedure starts that job, follows it, and removes a group that it has emptied.

use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::procedure::{Next, PhaseFacts, Position, Procedure, Shortfall};
use super::record::{RunOrigin, RunRecord};
use pgherd_cluster::citus::shards::{DatabaseShards, MoveJob, MoveOrder};
use pgherd_cluster::citus::{is_released, is_removed};
use pgherd_cluster::{ClusterView, Member, MemberName};

pub mod restore;
#[cfg(test)]
mod tests;

/// The time between two looks at a job, and between two attempts.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long the coordinator may be out of reach: a lease ends, and a server recovers from a crash.
const COORDINATOR_LIMIT: Duration = Duration::from_secs(180);

/// How long a change is tried again. Citus refuses it for some seconds after each change of a leader.
const CHANGE_LIMIT: Duration = Duration::from_secs(30);

/// How long the members of a group may take to stop.
const LEAVE_LIMIT: Duration = Duration::from_secs(90);

/// The time between two searches for a move that cannot go on. Each asks all groups.
const STALL_INTERVAL: Duration = Duration::from_secs(5);

/// How many jobs in a row may stall without a moved shard.
const MAX_STALLS: u32 = 3;

/// Into how many steps the progress of a job is divided for the operator.
const PROGRESS_STEPS: u64 = 10;

/// The coordinator, and the keys of the groups. Errors are sentences for the operator.
#[async_trait]
pub trait ShardHost: Send + Sync {
    /// The databases with Citus.
    fn databases(&self) -> Vec<String>;

    /// Reads where the shards are, without their sizes.
    async fn shards(&self, database: &str) -> Result<DatabaseShards, String>;

    /// Reads a job; without an ID, the last one.
    async fn job(&self, database: &str, id: Option<i64>) -> Result<Option<MoveJob>, String>;

    /// Starts a job; `None`: no shard has to move.
    async fn start_job(&self, database: &str, order: &MoveOrder) -> Result<Option<i64>, String>;

    /// The replication slots that moving shards wait for, and that no group has: their source has got another leader.
    async fn lost_slots(&self, _database: &str) -> Result<Vec<String>, String> {
        Ok(Vec::new())
    }

    /// Tells a job to end.
    async fn cancel_job(&self, database: &str, id: i64) -> Result<(), String>;

    /// Sets whether shards may be placed in a group.
    async fn set_takes_shards(&self, database: &str, group: u32, takes: bool) -> Result<(), String>;

    /// Removes the rows of a group. Citus refuses that while it has shards.
    async fn unregister(&self, database: &str, group: u32) -> Result<(), String>;

    /// Ends the transactions that the leader of a removed group has begun in other groups, and lets it begin no more.
    async fn retire(&self, database: &str, group: u32, leader: &Member) -> Result<(), String>;

    /// Counts the prepared transactions that a group has begun in the others.
    async fn prepared_by(&self, database: &str, group: u32) -> Result<u64, String>;

    /// Reads the keys of a group.
    async fn group(&self, group: u32) -> Result<ClusterView, String>;

    /// Notes in the configuration of a group that it is not to be registered again.
    async fn mark_removed(&self, group: u32) -> Result<(), String>;

    /// Notes there that the hosts of its members have left, too. Without that, a repeated drain releases them again.
    async fn mark_released(&self, _group: u32) -> Result<(), String> {
        Ok(())
    }

    /// Takes the host of a member out of the cluster's own etcd, after which its agent ends. `false`: it is not in one.
    async fn release_host(&self, group: u32, name: &str) -> Result<bool, String>;

    /// Tells a member to stop its server and its agent. It keeps its data.
    async fn dismiss(&self, member: &Member) -> Result<(), String>;
}

/// A phase. All but the first belong to `group drain`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum MovePhase {
    /// Move the shards of this database.
    Move(String),
    /// Mark the group as removed, and remove its rows.
    Remove,
    /// End its transactions in the other groups, and let its members leave.
    Dismiss,
}

/// The phases that are complete. None is repeated: under load, the sizes would call for another move each time.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct MoveNotes {
    moved: BTreeSet<String>,
    /// The shards that the jobs have moved.
    shards: u64,
    /// The members of the drained group that have not been told to leave. At the end, those that did not run.
    absent: Vec<String>,
    is_removed: bool,
    is_dismissed: bool,
    /// An earlier drain was complete.
    #[serde(default)]
    was_released: bool,
}

/// A member without a key may be known only by its replication slot.
fn is_same_member(one: &str, other: &str) -> bool {
    MemberName::from(one).slot_name() == MemberName::from(other).slot_name()
}

impl MoveNotes {
    /// Remembers the members, because the key of a lost one may end before it is told to leave.
    fn note_members(&mut self, group: &ClusterView) {
        self.was_released = is_released(group);
        let lost = if self.was_released { Vec::new() } else { group.expected_names() };
        for name in group.members.iter().map(|member| member.name.to_string()).chain(lost) {
            if !self.absent.iter().any(|known| is_same_member(known, &name)) {
                self.absent.push(name);
            }
        }
    }
}

pub(super) struct ShardsSeen {
    databases: Vec<DatabaseShards>,
    /// The keys of the group that is drained.
    group: ClusterView,
    /// The prepared transactions that this group has left in the others, if it has no leader that could end them.
    abandoned: u64,
}

impl ShardsSeen {
    fn left_in(&self, group: u32) -> u64 {
        self.databases.iter().filter_map(|database| database.group(group)).map(|it| it.shards).sum()
    }

    fn is_removed(&self, group: u32) -> bool {
        is_removed(&self.group) && self.databases.iter().all(|database| database.group(group).is_none())
    }
}

/// How a job has ended without an error.
struct JobEnd {
    /// The shards that it has moved.
    moved: u64,
    /// It was cancelled because a move could not go on.
    has_stalled: bool,
}

pub(super) struct ShardMove<'a> {
    pub(super) host: &'a dyn ShardHost,
    pub(super) order: &'a MoveOrder,
    pub(super) cluster: String,
    pub(super) origin: RunOrigin,
}

/// Repeats an attempt until it succeeds, the limit is over, or the run is cancelled.
async fn persist<T, F>(limit: Duration, record: &RunRecord, attempt: impl Fn() -> F) -> Result<T, String>
where
    F: Future<Output = Result<T, String>>,
{
    let end = Instant::now() + limit;
    loop {
        match attempt().await {
            Err(why) if Instant::now() < end && record.interruption().is_none() => {
                record.with_run(|run| run.activity = format!("trying again, because of: {why}"));
                sleep(INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// `5 of 16 shards moved, about 6 min left`. `first`: the number that was moved `elapsed` ago.
fn progress(job: &MoveJob, first: u64, elapsed: Duration) -> String {
    let left = (elapsed.as_secs() * job.shards.saturating_sub(job.moved)).checked_div(job.moved.saturating_sub(first));
    let left = match left.filter(|_| job.moved < job.shards) {
        Some(seconds @ ..120) => format!(", about {seconds} s left"),
        Some(seconds) => format!(", about {} min left", seconds / 60),
        None => String::new(),
    };
    let error = job.error.as_ref().map(|why| format!("; Citus repeats a move after: {why}")).unwrap_or_default();
    format!("{} of {} shards moved{left}{error}", job.moved, job.shards)
}

impl ShardMove<'_> {
    async fn look(&self) -> Result<ShardsSeen, String> {
        let mut seen = ShardsSeen { databases: Vec::new(), group: ClusterView::default(), abandoned: 0 };
        for database in self.host.databases() {
            seen.databases.push(self.host.shards(&database).await?);
        }
        if let Some(group) = self.order.drain {
            seen.group = self.host.group(group).await?;
            if seen.group.leader_member().is_none() {
                for database in &seen.databases {
                    seen.abandoned += self.host.prepared_by(&database.name, group).await?;
                }
            }
        }
        Ok(seen)
    }

    /// Follows the job that runs, if there is one, and then one of its own.
    async fn move_shards(&self, database: &str, notes: &mut MoveNotes, record: &RunRecord) -> Result<(), String> {
        let host = self.host;
        if let Some(job) =
            persist(COORDINATOR_LIMIT, record, || host.job(database, None)).await?.filter(MoveJob::is_open)
        {
            record.step(format!("job {} is moving shards in database {database}", job.id));
            notes.shards += self.follow(database, job.id, record).await?.moved;
        }
        if let Some(group) = self.order.drain {
            persist(CHANGE_LIMIT, record, || host.set_takes_shards(database, group, false)).await?;
        }
        let mut stalls = 0;
        while let Some(id) = persist(CHANGE_LIMIT, record, || self.start(database)).await? {
            let JobEnd { moved, has_stalled } = self.follow(database, id, record).await?;
            notes.shards += moved;
            if !has_stalled {
                break;
            }
            stalls = if moved == 0 { stalls + 1 } else { 0 };
            if stalls == MAX_STALLS {
                return Err(format!("the source of a move has lost its replication slot {MAX_STALLS} times in a row"));
            }
        }
        Ok(())
    }

    async fn start(&self, database: &str) -> Result<Option<i64>, String> {
        match self.host.job(database, None).await?.filter(MoveJob::is_open) {
            // The answer to an earlier attempt was lost.
            Some(job) => Ok(Some(job.id)),
            None => self.host.start_job(database, self.order).await,
        }
    }

    /// Cancels a job, and waits until it has ended.
    async fn end_job(&self, database: &str, id: i64) -> Result<(), String> {
        self.host.cancel_job(database, id).await?;
        let end = Instant::now() + CHANGE_LIMIT;
        while Instant::now() < end && self.host.job(database, None).await?.is_some_and(|job| job.is_open()) {
            sleep(INTERVAL).await;
        }
        Ok(())
    }

    /// Waits for the end of a job. Ends one whose move has lost its replication slot: Citus would wait for two hours,
    /// and hold its locks.
    async fn follow(&self, database: &str, id: i64, record: &RunRecord) -> Result<JobEnd, String> {
        let (began, mut first, mut told) = (Instant::now(), None, None);
        let (mut searched, mut lost, mut doubt) = (began, Vec::new(), None);
        loop {
            let job = persist(COORDINATOR_LIMIT, record, || self.host.job(database, Some(id))).await?;
            let job = job.ok_or_else(|| format!("job {id} is no longer known to the coordinator"))?;
            if job.state == "finished" {
                record.step(format!("{database}: {0} of {0} shards moved", job.shards));
                return Ok(JobEnd { moved: job.shards, has_stalled: false });
            }
            if !job.is_open() {
                let why = job.error.map(|why| format!(": {why}")).unwrap_or_default();
                return Err(format!("job {id} in database {database} has ended as `{}`{why}", job.state));
            }
            if searched.elapsed() >= STALL_INTERVAL {
                let found = self.host.lost_slots(database).await;
                doubt = found.as_ref().err().map(|why| format!("; it is not known whether the move can go on: {why}"));
                let before = std::mem::replace(&mut lost, found.unwrap_or_default());
                searched = Instant::now();
                // The groups answer one after the other, so one search can meet the regular end of a move.
                if lost.iter().any(|slot| before.contains(slot)) {
                    record.step(format!(
                        "{database}: the source of a move has got another leader; the move begins again"
                    ));
                    persist(COORDINATOR_LIMIT, record, || self.end_job(database, id)).await?;
                    return Ok(JobEnd { moved: job.moved, has_stalled: true });
                }
            }
            let progress = progress(&job, *first.get_or_insert(job.moved), began.elapsed());
            let text = format!("{database}: {progress}{}", doubt.as_deref().unwrap_or_default());
            let stage = Some(((job.moved * PROGRESS_STEPS).checked_div(job.shards), job.error, doubt.is_some()));
            if stage != told {
                told = stage;
                record.step(&text);
            }
            record.with_run(|run| run.activity = text);
            if record.cancellation().run_until_cancelled(sleep(INTERVAL)).await.is_none() {
                return Err("interrupted".to_owned());
            }
        }
    }

    /// After an operator has cancelled the run. If only its agent ends, the job goes on.
    async fn take_back(&self, database: &str) -> Result<(), String> {
        let host = self.host;
        if let Some(job) = host.job(database, None).await?.filter(MoveJob::is_open) {
            self.end_job(database, job.id).await?;
        }
        if let Some(group) = self.order.drain {
            for database in host.databases() {
                host.set_takes_shards(&database, group, true).await?;
            }
        }
        Ok(())
    }

    async fn remove(&self, group: u32, record: &RunRecord) -> Result<(), String> {
        persist(CHANGE_LIMIT, record, || self.host.mark_removed(group)).await?;
        for database in self.host.databases() {
            persist(CHANGE_LIMIT, record, || self.host.unregister(&database, group)).await?;
        }
        record.step(format!("group {group} is removed from the coordinator"));
        Ok(())
    }

    /// A group without a leader may leave if no transaction waits for it.
    async fn retire(&self, database: &str, group: u32) -> Result<(), String> {
        match self.host.group(group).await?.leader_member() {
            Some(leader) => self.host.retire(database, group, leader).await,
            None if self.host.prepared_by(database, group).await? == 0 => Ok(()),
            None => Err(format!("group {group} has no leader that ends its transactions")),
        }
    }

    async fn release_host(&self, group: u32, name: &str, record: &RunRecord) -> Result<bool, String> {
        let was_host = persist(CHANGE_LIMIT, record, || self.host.release_host(group, name)).await?;
        if was_host {
            record.step(format!("etcd does without {name}"));
        }
        Ok(was_host)
    }

    /// The leader leaves last, so that no other member takes over. Each host leaves etcd first: a repeated run would
    /// not find it without the key of its member.
    async fn dismiss(&self, group: u32, notes: &mut MoveNotes, record: &RunRecord) -> Result<(), String> {
        notes.note_members(&self.host.group(group).await?);
        for database in self.host.databases() {
            persist(CHANGE_LIMIT, record, || self.retire(&database, group)).await?;
        }
        let (mut end, mut told, mut lost) = (Instant::now() + LEAVE_LIMIT, BTreeSet::new(), BTreeSet::new());
        loop {
            let view = self.host.group(group).await?;
            for name in &notes.absent {
                if !view.members.iter().any(|it| is_same_member(&it.name, name)) && lost.insert(name.clone()) {
                    self.release_host(group, name, record).await?;
                }
            }
            let Some(member) = view.members.iter().min_by_key(|it| view.has_lock(&it.name)) else { return Ok(()) };
            if told.insert(member.name.clone()) {
                let ends_anyway = self.release_host(group, &member.name, record).await? && member.runs_pgherd();
                self.host.dismiss(member).await.or_else(|why| if ends_anyway { Ok(()) } else { Err(why) })?;
                notes.absent.retain(|name| !is_same_member(name, &member.name));
                end = Instant::now() + LEAVE_LIMIT;
                record.step(format!("{} leaves", member.name));
            }
            if Instant::now() >= end || record.interruption().is_some() {
                return Err(format!("{} still has its key", member.name));
            }
            sleep(INTERVAL / 5).await;
        }
    }

    fn repeat(&self) -> String {
        let group = self.order.drain.map(|group| format!(" --group {group}")).unwrap_or_default();
        let blocks = if self.order.block_writes { " --block-writes" } else { "" };
        format!("pgherdctl {} {}{group}{blocks}", self.order.command(), self.cluster)
    }
}

impl Procedure for ShardMove<'_> {
    type Phase = MovePhase;
    type Notes = MoveNotes;
    /// The coordinator may be changing its leader.
    type Seen = Result<ShardsSeen, String>;
    type Error = String;

    async fn observe(&mut self, _: &Position<Self>) -> Result<Self::Seen, String> {
        Ok(self.look().await)
    }

    fn next(&self, at: &Position<Self>, seen: &Self::Seen) -> Next<MovePhase> {
        let (Ok(seen), notes) = (seen, &at.notes) else {
            return self.postcondition(at, seen).map_or_else(Next::Wait, |_| Next::Conclude);
        };
        let has_work = |database: &&DatabaseShards| {
            let has_shards = |group| database.group(group).is_some_and(|it| it.shards > 0);
            !notes.moved.contains(&database.name) && self.order.drain.is_none_or(has_shards)
        };
        match (seen.databases.iter().find(has_work), self.order.drain) {
            (Some(database), _) => Next::Do(MovePhase::Move(database.name.clone())),
            (None, _) if seen.abandoned > 0 => Next::Conclude,
            (None, Some(group)) if seen.left_in(group) == 0 && !seen.is_removed(group) && !notes.is_removed => {
                Next::Do(MovePhase::Remove)
            }
            (None, Some(group)) if seen.is_removed(group) && !notes.is_dismissed => Next::Do(MovePhase::Dismiss),
            (None, _) => Next::Conclude,
        }
    }

    fn describe(&self, phase: &MovePhase) -> PhaseFacts {
        match phase {
            MovePhase::Move(database) => PhaseFacts::of(format!("moving the shards of database {database}")),
            MovePhase::Remove => PhaseFacts { is_irreversible: true, ..PhaseFacts::of("removing the group") },
            MovePhase::Dismiss => PhaseFacts::of("letting the members of the group leave"),
        }
    }

    async fn perform(&mut self, phase: &MovePhase, notes: &mut MoveNotes, record: &RunRecord) -> Result<(), String> {
        let group = || self.order.drain.ok_or("the order names no group");
        match phase {
            MovePhase::Move(database) => {
                let moved = self.move_shards(database, notes, record).await;
                if record.with_run(|run| run.cancel) {
                    self.take_back(database).await?;
                }
                moved?;
                notes.moved.insert(database.clone());
            }
            MovePhase::Remove => {
                let keys = self.host.group(group()?).await?;
                notes.note_members(&keys);
                for name in &keys.expected_names() {
                    self.release_host(group()?, name, record).await?;
                }
                self.remove(group()?, record).await?;
                notes.is_removed = true;
            }
            MovePhase::Dismiss => {
                let group = group()?;
                self.dismiss(group, notes, record).await?;
                persist(CHANGE_LIMIT, record, || self.host.mark_released(group)).await?;
                notes.is_dismissed = true;
            }
        }
        Ok(())
    }

    fn postcondition(&self, at: &Position<Self>, seen: &Self::Seen) -> Result<String, Shortfall> {
        let again = format!("to go on: {}", self.repeat());
        let seen = seen.as_ref().map_err(|why| {
            let unknown = Shortfall::unknown("it is not known where the shards are; a job of Citus goes on by itself");
            unknown.because(why.clone()).next(&again).after(COORDINATOR_LIMIT)
        })?;
        let moved = match self.origin {
            RunOrigin::Ordered | RunOrigin::Local => format!("shards moved: {}", at.notes.shards),
            // Jobs go on and end while no agent follows them.
            RunOrigin::Resumed | RunOrigin::Inherited => "the number of moved shards is not known".to_owned(),
        };
        let running = seen.databases.iter().find_map(|database| database.job.as_ref());
        let running =
            running.map(|job| format!("; job {} of Citus is still {}", job.id, job.state)).unwrap_or_default();
        let Some(group) = self.order.drain else {
            return match seen.databases.iter().all(|database| at.notes.moved.contains(&database.name)) {
                true => Ok(format!("the shards are balanced; {moved}")),
                false => {
                    Err(Shortfall::failed(format!("the shards are not balanced; none is lost{running}")).next(again))
                }
            };
        };
        let members = Vec::from_iter(seen.group.members.iter().map(|member| member.name.as_str())).join(", ");
        match seen.left_in(group) {
            left @ 1.. => {
                Err(Shortfall::failed(format!("group {group} still has shards: {left}{running}")).next(again))
            }
            0 if seen.abandoned > 0 => {
                let what = format!(
                    "group {group} has no leader, and prepared transactions in other groups: {}",
                    seen.abandoned
                );
                let next = format!("start one of its members, or see: pgherdctl runbook group-lost; {again}");
                Err(Shortfall::partly(what).next(next))
            }
            0 if !seen.is_removed(group) => {
                Err(Shortfall::partly(format!("group {group} has no shards, and is not removed")).next(again))
            }
            0 if !members.is_empty() => {
                let next = match seen.group.members.iter().all(Member::runs_pgherd) {
                    true => again,
                    false => format!(
                        "they still have the addresses of the other groups: stop Patroni and disable it; {again}"
                    ),
                };
                Err(Shortfall::partly(format!("group {group} is removed, and still has members: {members}")).next(next))
            }
            0 if !at.notes.is_dismissed => {
                Err(Shortfall::partly(format!("group {group} is removed, and its hosts may not be")).next(again))
            }
            0 if !at.notes.absent.is_empty() => Ok(format!(
                "group {group} is removed; {moved}; these members were not seen to leave, and must stay off: {}",
                at.notes.absent.join(", ")
            )),
            0 if at.notes.was_released => Ok(format!("group {group} was removed before")),
            0 => Ok(format!("group {group} is removed, and its members have left; {moved}")),
        }
    }
}
