//! The WAL archive and the backups.

use serde::{Deserialize, Serialize};

use crate::archive::Condition;
use crate::simulation::{SimResult, Simulation};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Archive {
    /// The first of these events gives the servers an `archive_command` and a `restore_command`.
    Becomes(Condition),
    Backup,
    /// The primary's last archived segment is deleted.
    LostSegment,
    /// A copy of the primary is promoted, and archives its WAL.
    ForeignTimeline,
}

impl Archive {
    pub(super) fn apply(self, sim: &Simulation) -> SimResult {
        {
            let (primary, state) = (sim.writable(), &mut *sim.servers.state());
            let archive = state.archive.get_or_insert_default();
            match (self, primary.map(|primary| &state.servers[primary])) {
                (Self::Becomes(condition), _) => archive.condition = condition,
                (Self::Backup, Some(primary)) => archive.back_up(primary.timeline()),
                (Self::LostSegment, Some(primary)) => archive.lose_last_segment(primary.timeline()),
                (Self::ForeignTimeline, Some(primary)) => archive.add_foreign_timeline(primary),
                (Self::Backup | Self::LostSegment | Self::ForeignTimeline, None) => {}
            }
        }
        sim.check_restorable()
    }
}
