//! `upgrade --rehearse`: upgrades a copy of the leader's data. A replica only tries to start the new version.
//!
//! One phase. It is not repeated after a crash: what it finds is only in its agent's memory, where the upgrade looks
//! for it. Elsewhere: `agent/upgrades.rs`, `postgres/staging/major_upgrade/rehearsal.rs`, `ctl/commands/upgrade.rs`.

use serde::{Deserialize, Serialize};

use super::host::{OperationHost, OwnMember};
use super::procedure::{Next, PhaseFacts, Position, Procedure, Shortfall};
use super::record::RunRecord;
use pgherd_cluster::upgrade::{Rehearsal, UpgradeOrder};

pub(super) struct UpgradeRehearsal<'a> {
    pub host: &'a dyn OperationHost,
    pub order: &'a UpgradeOrder,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RehearsalPhase {
    Rehearse,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct RehearsalNotes {
    #[serde(skip)]
    found: Option<Rehearsal>,
}

impl Procedure for UpgradeRehearsal<'_> {
    type Phase = RehearsalPhase;
    type Notes = RehearsalNotes;
    type Seen = OwnMember;
    type Error = String;

    async fn observe(&mut self, _: &Position<Self>) -> Result<OwnMember, String> {
        Ok(self.host.member())
    }

    fn next(&self, at: &Position<Self>, _: &OwnMember) -> Next<RehearsalPhase> {
        if at.last.is_none() { Next::Do(RehearsalPhase::Rehearse) } else { Next::Conclude }
    }

    fn describe(&self, _: &RehearsalPhase) -> PhaseFacts {
        PhaseFacts::of(format!("rehearsing the upgrade to PostgreSQL {} on a copy", self.order.to))
    }

    async fn perform(
        &mut self,
        _: &RehearsalPhase,
        notes: &mut RehearsalNotes,
        record: &RunRecord,
    ) -> Result<(), String> {
        record.report(notes.found.insert(self.host.upgrades().rehearse(self.order, record).await?));
        Ok(())
    }

    fn postcondition(&self, at: &Position<Self>, own: &OwnMember) -> Result<String, Shortfall> {
        let Some(found) = &at.notes.found else {
            return Err(own.failure("the rehearsal was not completed; the cluster has the old version"));
        };
        if found.obstacles.is_empty() {
            return Ok(format!("the rehearsal on {} has found no obstacle to PostgreSQL {}", own.name, self.order.to));
        }
        let obstacles: Vec<String> = found.obstacles.iter().map(ToString::to_string).collect();
        Err(Shortfall::failed("the rehearsal has found obstacles").because(obstacles.join("; ")))
    }
}
