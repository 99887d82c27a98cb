//! `restore`: returns the running cluster to an earlier time (point-in-time recovery).
//!
//! Phases: restore a backup beside the data, while the cluster stays in service; create the restore point that leads
//! back; replace the data. A failure before the last one changes only the copy. The loop does the replacement, and
//! completes it after a crash; no phase is repeated, so that no data are replaced later than the operator expects.
//! Elsewhere: `agent/backups/work.rs`, `postgres/staging/staged_copy.rs`, `ha/requests.rs`,
//! `ctl/commands/restore.rs`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::citus::restore::{GroupsHost, await_turn};
use super::host::{LEADER_LIMIT, OperationHost, OwnMember, PUBLISH_LIMIT, discard_copy};
use super::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use super::record::RunRecord;
use pgherd_cluster::citus::origin::RestorePart;
use pgherd_cluster::operations::running::RunResult;
use pgherd_cluster::restore::{RestoreOrder, RestoreReport};
use pgherd_cluster::{ClusterView, History, Lsn, Timeline};

pub(super) struct ClusterRestore<'a> {
    pub host: &'a dyn OperationHost,
    pub order: &'a RestoreOrder,
    /// This is one of several groups. Their coordinator creates the way back, and says when the data are replaced.
    pub part: Option<(&'a dyn GroupsHost, &'a RestorePart)>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ReplacementPhase {
    Stage,
    MarkWayBack,
    AwaitGroups,
    Replace,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct RestoreNotes {
    /// A timeline and its end that only the history of the restored data has.
    mark: Option<(Timeline, Lsn)>,
    /// See [`RestoreReport::way_back`].
    way_back: Option<String>,
    /// The way back leads to the last commit. Otherwise it leads to the restore point, after which clients still wrote.
    is_way_back_whole: bool,
    /// The cluster's timeline when this agent began the copy. The next agent deletes the copy.
    #[serde(skip)]
    copied_on: Option<Timeline>,
}

const NO_ANSWER: &str = "the leader's PostgreSQL does not answer";

fn unchanged(own: &OwnMember) -> Shortfall {
    own.failure(format!("cluster {} was not restored, and its data are unchanged", own.scope))
}

impl Procedure for ClusterRestore<'_> {
    type Phase = ReplacementPhase;
    type Notes = RestoreNotes;
    type Seen = (OwnMember, Option<Arc<ClusterView>>);
    type Error = String;

    async fn observe(&mut self, at: &Position<Self>) -> Result<Self::Seen, String> {
        let is_needed = matches!(at.last, Some((ReplacementPhase::Replace, _)));
        Ok((self.host.member(), if is_needed { self.host.cluster().await } else { None }))
    }

    fn next(&self, at: &Position<Self>, (own, _): &Self::Seen) -> Next<ReplacementPhase> {
        let phase = match (at.last, at.notes.copied_on) {
            (None, _) => ReplacementPhase::Stage,
            (Some((ReplacementPhase::Stage, _)), Some(_)) if self.part.is_some() => ReplacementPhase::AwaitGroups,
            (Some((ReplacementPhase::Stage, _)), Some(_)) => ReplacementPhase::MarkWayBack,
            (Some((ReplacementPhase::MarkWayBack | ReplacementPhase::AwaitGroups, _)), Some(_)) => {
                ReplacementPhase::Replace
            }
            (Some(_), _) => return Next::Conclude,
        };
        if own.timeline.is_some() || own.is_deposed {
            return Next::Do(phase);
        }
        Next::Wait(unchanged(own).because(NO_ANSWER.to_owned()).after(LEADER_LIMIT))
    }

    fn describe(&self, phase: &ReplacementPhase) -> PhaseFacts {
        match phase {
            ReplacementPhase::Stage => PhaseFacts::of("restoring a backup beside the data"),
            // The point is the way back if the agent dies, so few commits should follow it.
            ReplacementPhase::MarkWayBack => {
                PhaseFacts { awaits_go: true, ..PhaseFacts::of("creating the restore point that leads back") }
            }
            ReplacementPhase::AwaitGroups => PhaseFacts::of("waiting for the other groups"),
            ReplacementPhase::Replace => PhaseFacts { is_irreversible: true, ..PhaseFacts::of("replacing the data") },
        }
    }

    async fn perform(
        &mut self,
        phase: &ReplacementPhase,
        notes: &mut RestoreNotes,
        record: &RunRecord,
    ) -> Result<(), String> {
        let backups = self.host.backups();
        match phase {
            ReplacementPhase::Stage => {
                notes.copied_on = Some(self.host.member().timeline.ok_or(NO_ANSWER)?);
                backups.open(record).await?;
                let line = backups.stage(self.order, self.part.map(|(_, part)| part), record).await?;
                notes.mark = Some((line.timeline, line.switch));
            }
            // The old data directory is kept in any case.
            ReplacementPhase::MarkWayBack => match backups.mark_way_back(record).await {
                Ok(options) => notes.way_back = Some(options),
                Err(why) => record.step(format!("no restore point could be created before the restore: {why}")),
            },
            ReplacementPhase::AwaitGroups => {
                let (groups, part) = self.part.ok_or("the order names no other groups")?;
                await_turn(groups, part, record).await?;
            }
            ReplacementPhase::Replace => {
                // The copy has taken the next numbers, so two different timelines would have the same one.
                if self.host.member().timeline.is_some_and(|now| Some(now) != notes.copied_on) {
                    return Err("the cluster has begun another timeline since the backup was restored".to_owned());
                }
                let RestoreReport { way_back, kept } = backups.replace_data(record).await?;
                notes.is_way_back_whole = way_back.is_some();
                notes.way_back = way_back.or(notes.way_back.take()).filter(|_| self.part.is_none());
                if !notes.is_way_back_whole {
                    record.step("keep the old data: only they are known to have the last commits before the stop");
                }
                record.report(&RestoreReport { way_back: notes.way_back.clone(), kept });
            }
        }
        Ok(())
    }

    fn postcondition(&self, at: &Position<Self>, (own, view): &Self::Seen) -> Result<String, Shortfall> {
        let cluster = &own.scope;
        let unchanged = unchanged(own);
        let (Some((ReplacementPhase::Replace, end)), Some(mark)) = (at.last, at.notes.mark) else {
            return Err(unchanged);
        };
        if end == PhaseEnd::Failed && !own.is_replacing {
            return Err(unchanged);
        }
        let unknown = Shortfall::unknown(format!("it is not known whether cluster {cluster} is restored"));
        let Some(view) = view.as_ref().filter(|view| own.sees_writes(view)) else {
            let stands = Shortfall::partly(format!("{} has the restored data, and accepts no writes", own.name));
            let shortfall = if own.is_replacing && !own.is_primary { stands } else { unknown };
            return Err(shortfall.because(own.trouble.clone()).next(own.explain()).after(LEADER_LIMIT));
        };
        let history = view.history.as_ref().map(History::lines).unwrap_or_default();
        if history.iter().any(|line| (line.timeline, line.switch) == mark) {
            let loss = if at.notes.is_way_back_whole { "" } else { ", without the last commits before it" };
            let way_back = |options| format!("; to undo the restore{loss}: pgherdctl restore {cluster} {options}");
            let way_back = at.notes.way_back.as_ref().map(way_back).unwrap_or_default();
            return Ok(format!("cluster {cluster} is {}{way_back}", self.order.target.description()));
        }
        // `max_timelines_history` may have removed the line.
        let is_cut = history.first().is_some_and(|line| line.timeline > mark.0);
        if is_cut || (end == PhaseEnd::Complete && own.is_primary) {
            return Err(unknown.next(format!("pgherdctl history {cluster}")).after(PUBLISH_LIMIT));
        }
        Err(unchanged.after(PUBLISH_LIMIT))
    }

    async fn clean_up(&mut self, result: RunResult) {
        if matches!(result, RunResult::Failed | RunResult::Cancelled) {
            discard_copy(self.host).await;
        }
    }
}
