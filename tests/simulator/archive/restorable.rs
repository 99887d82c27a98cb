//! Every moment that is called restorable can be restored. The number of a record stands for its time.

use std::ops::RangeInclusive;

use pgherd::cluster::backup::{Backup, BackupKind, BackupState};
use pgherd::cluster::restore::{Branch, RestoreTarget};
use pgherd::cluster::{Lsn, Timeline, fixtures};
use pgherd::postgres::wal::restore_wal::{missing_segments, needed_segments};

use super::{SEGMENT, WalArchive};
use crate::sabotage::Sabotage;
use crate::server::{Server, end_of_records, records_before};
use crate::simulation::{SimResult, Simulation};

/// The retention.
const KEPT_BACKUPS: usize = 2;

fn name(timeline: u32, segment: u64) -> String {
    format!("{timeline:08X}{segment:016X}")
}

impl WalArchive {
    /// Adds a backup that ends in the last archived segment of this timeline.
    pub(crate) fn back_up(&mut self, timeline: u32) {
        let Some(archived) = self.timelines.get(&timeline) else { return };
        let Some(&last) = archived.segments.last() else { return };
        let records = records_before((last + 1) * SEGMENT);
        self.backups.push(Backup {
            wal: (name(timeline, last), name(timeline, last)),
            end_lsn: Lsn(end_of_records(records)),
            ..fixtures::backup(BackupKind::Full, archived.wal[records - 1].cast_signed())
        });
        self.backups.drain(..self.backups.len().saturating_sub(KEPT_BACKUPS));
    }

    /// What a leader concludes from a listing of the archive, with the functions of the agent.
    fn claim(&self, leader: &Server) -> Option<RangeInclusive<i64>> {
        let present = Timeline(leader.timeline());
        let branch = Branch { timeline: Some(present), lines: leader.history_lines() };
        let (own, abandoned): (Vec<_>, Vec<_>) = self.backups.iter().partition(|backup| backup.is_on(&branch));
        let ends = branch.lines.iter().map(|line| (line.timeline, line.switch)).chain([(present, Lsn(leader.lsn()))]);
        let needed = needed_segments(own.first()?, &RestoreTarget::End, &Vec::from_iter(ends), SEGMENT)?;
        let written = self.timelines.get(&present.0);
        let ready = (written.map_or(0, |it| it.next)..leader.lsn() / SEGMENT).map(|segment| name(present.0, segment));
        let listed = self.timelines.iter().flat_map(|(number, it)| it.segments.iter().map(|it| name(*number, *it)));
        let found = listed.chain(ready).map(|name| (name, 0)).collect();
        let state = BackupState {
            backups: Some(self.backups.clone()),
            last_gap: missing_segments(needed, &found, own.first()?, &RestoreTarget::End).pop(),
            abandoned: abandoned.iter().map(|backup| backup.name.clone()).collect(),
            archived_until: written.and_then(|it| Some(it.wal.last()?.cast_signed())),
            ..BackupState::default()
        };
        state.restorable(None)
    }

    /// Whether the leader has the first and the last moment, and the archive the leader's records between them.
    fn can_restore(&self, range: &RangeInclusive<i64>, leader: &Server) -> bool {
        let [Ok(first), Ok(last)] =
            [range.start(), range.end()].map(|it| leader.wal.binary_search(&it.cast_unsigned()))
        else {
            return false;
        };
        (first + 1..=last).all(|index| {
            let segment = (end_of_records(index + 1) - 1) / SEGMENT;
            let mut copies = leader.history.iter().filter(|(timeline, _)| self.has(*timeline, segment));
            copies.any(|(timeline, _)| self.timelines[timeline].wal[index] == leader.wal[index])
        })
    }
}

impl Simulation {
    pub(crate) fn check_restorable(&self) -> SimResult {
        let (leader, state) = (self.writable(), self.servers.state());
        let Some((archive, leader)) = state.archive.as_ref().zip(leader.map(|it| &state.servers[it])) else {
            return Ok(());
        };
        let claim = match self.has_sabotage(Sabotage::UnmeasuredRange) {
            true => archive.backups.first().map(|oldest| oldest.ended..=leader.wal.last().unwrap().cast_signed()),
            false => archive.claim(leader),
        };
        let wrong = claim.filter(|range| !archive.can_restore(range, leader));
        drop(state);
        wrong.map_or(Ok(()), |range| Err(self.failure(format!("a moment of {range:?} cannot be restored"))))
    }
}
