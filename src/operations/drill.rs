//! `backup drill`: tests a backup by restoring it beside the cluster.
//!
//! Phases: restore the backup and read it; delete the copy. After a crash, the same member repeats the phase if it
//! still leads. Elsewhere: `agent/backups/work.rs`, `postgres/staging/staged_copy.rs`, `ctl/commands/backup.rs`.

use serde::{Deserialize, Serialize};

use super::host::{OperationHost, OwnMember, discard_copy};
use super::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use super::record::RunRecord;
use pgherd_cluster::operations::running::RunResult;
use pgherd_cluster::restore::RestoreOrder;

pub(super) struct BackupDrill<'a> {
    pub host: &'a dyn OperationHost,
    /// `None`: the newest.
    pub backup: Option<&'a str>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum DrillPhase {
    Test,
    Discard,
}

impl Procedure for BackupDrill<'_> {
    type Phase = DrillPhase;
    /// The backup whose copy has answered queries in every database.
    type Notes = Option<String>;
    type Seen = OwnMember;
    type Error = String;

    async fn observe(&mut self, _: &Position<Self>) -> Result<OwnMember, String> {
        Ok(self.host.member())
    }

    fn next(&self, at: &Position<Self>, own: &OwnMember) -> Next<DrillPhase> {
        match at.last {
            None => own.resume(DrillPhase::Test),
            Some((DrillPhase::Test, PhaseEnd::Complete)) => Next::Do(DrillPhase::Discard),
            Some((phase, PhaseEnd::Open)) => own.resume(phase),
            Some(_) => Next::Conclude,
        }
    }

    fn describe(&self, phase: &DrillPhase) -> PhaseFacts {
        PhaseFacts::of(match phase {
            DrillPhase::Test => "restoring a backup beside the cluster",
            DrillPhase::Discard => "deleting the restored copy",
        })
    }

    async fn perform(
        &mut self,
        phase: &DrillPhase,
        tested: &mut Self::Notes,
        record: &RunRecord,
    ) -> Result<(), String> {
        match phase {
            DrillPhase::Test => {
                self.host.backups().open(record).await?;
                let from = RestoreOrder::to_end(self.backup.map(str::to_owned));
                *tested = Some(self.host.backups().test(&from, record).await?);
                Ok(())
            }
            DrillPhase::Discard => self.host.discard_copy().await,
        }
    }

    fn postcondition(&self, at: &Position<Self>, own: &OwnMember) -> Result<String, Shortfall> {
        match (&at.notes, at.last) {
            (None, _) => Err(own.failure("no backup was tested successfully")),
            (Some(name), Some((_, PhaseEnd::Failed))) => {
                Err(own.failure(format!("backup {name} can be restored, but its copy was not deleted")))
            }
            (Some(name), _) => Ok(format!("backup {name} can be restored")),
        }
    }

    async fn clean_up(&mut self, _: RunResult) {
        discard_copy(self.host).await;
    }
}
