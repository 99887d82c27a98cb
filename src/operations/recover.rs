//! `recover`: copies lost tables from a backup into the running cluster.
//!
//! Phases: check that the name of the copy is free; restore a backup beside the cluster, and copy the tables, all or
//! nothing. None is repeated after a crash, because the operator would not get the report. Elsewhere:
//! `agent/backups/work.rs`, `postgres/staging/recovered_tables.rs`, `ctl/commands/recover.rs`.

use serde::{Deserialize, Serialize};

use super::host::{LEADER_LIMIT, OperationHost, OwnMember, PUBLISH_LIMIT, discard_copy};
use super::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use super::record::RunRecord;
use pgherd_cluster::operations::order::RecoverOrder;
use pgherd_cluster::operations::running::RunResult;

pub(super) struct TableRecovery<'a> {
    pub host: &'a dyn OperationHost,
    pub order: &'a RecoverOrder,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RecoverPhase {
    Check,
    Copy,
}

pub(super) struct SeenTables {
    own: OwnMember,
    /// Whether the cluster has the complete copy, or why that is not known.
    has_copy: Result<bool, String>,
}

impl TableRecovery<'_> {
    fn place(&self) -> String {
        let selection = &self.order.selection;
        match (&selection.into_database, &selection.dbname) {
            (Some(name), _) => format!("database {name}"),
            (None, name) => format!("schema {} of database {}", selection.into, name.as_deref().unwrap_or_default()),
        }
    }
}

impl Procedure for TableRecovery<'_> {
    type Phase = RecoverPhase;
    type Notes = ();
    type Seen = SeenTables;
    type Error = String;

    async fn observe(&mut self, _: &Position<Self>) -> Result<SeenTables, String> {
        let own = self.host.member();
        // A former leader may have commits that the cluster has lost, until it follows the next one.
        let has_copy = match own.is_primary || own.is_streaming {
            true => self.host.backups().has_tables(&self.order.selection).await,
            false => Err(format!("{} neither leads nor streams", own.name)),
        };
        Ok(SeenTables { own, has_copy })
    }

    fn next(&self, at: &Position<Self>, _: &SeenTables) -> Next<RecoverPhase> {
        match at.last {
            None => Next::Do(RecoverPhase::Check),
            Some((RecoverPhase::Check, PhaseEnd::Complete)) => Next::Do(RecoverPhase::Copy),
            Some(_) => Next::Conclude,
        }
    }

    fn describe(&self, phase: &RecoverPhase) -> PhaseFacts {
        PhaseFacts::of(match phase {
            RecoverPhase::Check => "opening the repository".to_owned(),
            RecoverPhase::Copy => format!("copying tables from a backup into {}", self.place()),
        })
    }

    async fn perform(&mut self, phase: &RecoverPhase, (): &mut (), record: &RunRecord) -> Result<(), String> {
        let backups = self.host.backups();
        match phase {
            // The order may have waited for another one with the same name.
            RecoverPhase::Check if backups.has_tables(&self.order.selection).await? => {
                Err(format!("there is a {} already", self.place()))
            }
            RecoverPhase::Check => backups.open(record).await,
            RecoverPhase::Copy => backups.copy_tables(self.order, record).await.map(|found| record.report(&found)),
        }
    }

    fn postcondition(&self, at: &Position<Self>, seen: &SeenTables) -> Result<String, Shortfall> {
        let failure = seen.own.failure("no table was copied");
        let Some((RecoverPhase::Copy, end)) = at.last else { return Err(failure) };
        // Only a primary whose agent lives can drop what it has begun.
        let failure = match end == PhaseEnd::Open || !seen.own.is_primary {
            true => failure.next("try again, which also replaces an incomplete copy that may have been left"),
            false => failure,
        };
        let unknown = Shortfall::unknown("it is not known whether the tables were copied");
        let unknown = unknown.next(format!("look for them in {}", self.place()));
        match (&seen.has_copy, end) {
            (Ok(true), PhaseEnd::Open | PhaseEnd::Complete) => Ok(format!("the tables are in {}", self.place())),
            // The last commit was not acknowledged, so a failover may still undo it; or another client took the name.
            (Ok(true), PhaseEnd::Failed) => Err(unknown.after(LEADER_LIMIT)),
            (Ok(false), PhaseEnd::Failed) => Err(failure),
            (Ok(false), PhaseEnd::Open) => Err(failure.after(PUBLISH_LIMIT)),
            (Ok(false), PhaseEnd::Complete) => {
                Err(failure.because("the copy is gone, perhaps with a failover".to_owned()).after(PUBLISH_LIMIT))
            }
            (Err(why), _) => Err(unknown.because(why.clone()).after(LEADER_LIMIT)),
        }
    }

    async fn clean_up(&mut self, _: RunResult) {
        discard_copy(self.host).await;
    }
}
